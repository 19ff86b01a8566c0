"""The writes of one transaction to one family, until its commit. Directories and clusters use the same buffer.

A dict holds the writes. They are put in order only when a scan or a range delete asks for that, so a transaction that only gets
and puts never pays for it. From then on each write costs log n.

A scan shows the writes that came before it. That view of them is a *walk*. The order is therefore a persistent treap (Seidel and
Aragon, "Randomized search trees", 1996): a change copies the nodes on its path, and a walk just keeps the root. A change that
fails leaves the old root intact. Ranges are kept in the same kind of tree, by their first key.

A transaction that takes the first rows and deletes them would pass all its earlier deletes with each scan. Two things prevent
that. Each node knows whether there is a put below it, so a walk can skip deletes. And a scan reports the ranges in which the
transaction has written every stored key. Later scans jump over these *hidden* ranges, as they do over deleted ones.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from libc.stdint cimport uint8_t, uint64_t

from nokv._ext.base.cursor cimport compare_bytes

from functools import partial

cdef object absent = object()
ABSENT = absent                     # returned instead of a value if the transaction has not written the key

cdef uint64_t current_change = 0    # each change of a tree begins by raising this


cdef class PendingWrites:
    """The writes of a transaction that has not committed. A key in `values` was written after the ranges in `erased`."""

    def __cinit__(self):
        self.values = {}
        self.expiries = {}

    @property
    def erased(self):
        """The deleted ranges, in order and disjoint."""
        cdef list ranges = []
        collect(self.erased_ranges, ranges)
        return ranges

    cpdef object get(self, bytes key):
        """Return the value that was written, None if the key was deleted, and otherwise ABSENT."""
        value = self.values.get(key, absent) if self.values else absent
        if value is absent and covering(self.erased_ranges, key) is not None:
            return None
        return value

    cpdef write(self, bytes key, bytes value, expiry=None):
        """Put a value, or delete the key if `value` is None."""
        if self.classes is not None and value is not None:
            value = self.over_earlier(key, value)
        if self.fresh is not None:
            self.fresh.append(key)
        if self.written is not None:
            self.written.append(key)
        self.values[key] = value
        if expiry is not None:
            self.expiries[key] = expiry
        elif self.expiries:
            self.expiries.pop(key, None)

    def write_many(self, list pairs not None, expiry=None):
        """Like `write`, for each (key, value)."""
        for key, value in pairs:
            self.write(key, value, expiry)

    cpdef written_by(self, known):
        """Note that a view writes with this class, so that the commit keeps the stored fields which the class lacks."""
        if self.classes is None:
            self.classes = [known]
        elif known not in self.classes:
            self.classes.append(known)

    cdef bytes over_earlier(self, bytes key, bytes value):
        """Return a value with the fields that the transaction has written to its key before, and that a class lacks."""
        earlier = self.get(key)
        if earlier is None:
            if self.reborn is None:
                self.reborn = set()
            self.reborn.add(key)
        elif earlier is not absent:
            for known in self.classes:
                if known.has_unknown(earlier):
                    from nokv.api.schema.unknown import keep_unknown

                    value = keep_unknown(known, value, earlier)
        return value

    def completer(self, keeper):
        """Return the function `complete(key, value, stored)`, or None if the commit will store the values as they are.

        It adds the stored fields that the commit will keep. A read of a pending value must show them, because a newer class
        would otherwise write its defaults over them. `keeper` is None unless the family is declared."""
        cdef list lacking = None
        for known in self.classes or ():
            if known.is_behind if keeper is None else not keeper.is_covered_by(known):
                lacking = [*(lacking or ()), known]
        return None if lacking is None else partial(completed, self, lacking)

    def journal(self):
        """Return the keys that have been written, in order. The list grows with each write from now on."""
        if self.written is None:
            self.written = list(self.values)
        return self.written

    @property
    def previews(self):
        """A dict in which the scans of indexes keep what they have derived from the journal (nokv/engine/own_entries.py)."""
        if self.index_previews is None:
            self.index_previews = {}
        return self.index_previews

    def erase(self, bytes first not None, bytes last):
        """Delete first <= key < last, which is not empty. None as `last` means no upper bound."""
        cdef list dropped = []
        self.put_in_order()
        begin_change()
        ordered = without(self.ordered, first, last, dropped)
        erased = with_range(self.erased_ranges, first, last)
        hidden = with_range(self.hidden_ranges, first, last)
        self.ordered, self.erased_ranges, self.hidden_ranges = ordered, erased, hidden
        if self.written is not None:
            self.written += dropped
        for key in dropped:
            del self.values[key]
            self.expiries.pop(key, None)

    cpdef Walk walk(self, bytes first, bytes last, bint reverse):
        """Return the writes up to now in first <= key < last. None as `last` means no upper bound."""
        cdef Walk walk = Walk.__new__(Walk)
        self.put_in_order()
        walk.owner, walk.ordered, walk.hidden_ranges = self, self.ordered, self.hidden_ranges
        walk.first, walk.last, walk.reverse = first, last, reverse
        return walk

    cdef int put_in_order(self) except -1:
        """Bring `ordered` up to date. The keys are sorted first, so that consecutive inserts follow the same path."""
        cdef list keys = list(self.values) if self.fresh is None else self.fresh, nothing = []
        cdef Node root = self.ordered
        keys.sort()
        begin_change()
        for key in keys:
            if key in self.values:      # it is missing if its write ran out of memory
                root = with_item(root, key, self.values[key])
        self.ordered, self.fresh = root, nothing
        return 0


def completed(PendingWrites pending not None, list lacking not None, bytes key not None, bytes value not None, bytes stored):
    from nokv.api.schema.unknown import keep_unknown

    if stored is not None and (pending.reborn is None or key not in pending.reborn):
        for known in lacking:
            value = keep_unknown(known, value, stored)
    return value


@cython.final
cdef class Walk:
    """The pending writes of a range, as they were when a scan began. It yields the (key, value) of each put."""

    def __iter__(self):
        return self

    def __next__(self):
        cdef Node node = self.advance(puts_only=True)
        if node is None:
            raise StopIteration
        return node.key, node.value

    cdef Node advance(self, bint puts_only):
        """Return the next write of the range, or None after the last one."""
        cdef Node node
        if self.current is not None:
            node = nearest(self.ordered, self.current.key, self.reverse, False, puts_only)
        else:
            node = nearest(self.ordered, self.last if self.reverse else self.first, self.reverse, not self.reverse, puts_only)
        if node is None or not is_within(node.key, self.first, self.last):
            return None
        self.current = node
        return node

    cdef bint has_written(self, bytes key) noexcept:
        """Return True if the transaction had put or deleted this very key when the walk began."""
        cdef Node node = self.ordered
        cdef int order
        while node is not None:
            order = compare(key, node.key)
            if order == 0:
                return True
            node = node.left if order < 0 else node.right
        return False

    def has_replaced(self, bytes key not None):
        """Like `has_written`, for Python."""
        return self.has_written(key)

    def has_put(self, bytes key not None):
        """Return True if the transaction's latest write to this key is a put, also if that came after the walk began."""
        return self.owner.values.get(key) is not None

    def hidden_before(self, bytes end):
        """Like `hidden_around`, for a range that has the keys just below `end`. None as `end` means no bound."""
        cdef Node node = nearest(self.hidden_ranges, end, reverse=True, inclusive=False, puts_only=False)
        if node is None or (node.value is not None and (end is None or compare(node.value, end) < 0)):
            return None
        return node.key, node.value

    cpdef tuple hidden_around(self, bytes key):
        """Return a range around `key` in which the scan shows no stored key, or None if none is known."""
        cdef Node node = covering(self.hidden_ranges, key)
        return None if node is None else (node.key, node.value)

    cpdef hide(self, bytes first, bytes last):
        """Tell later walks that the transaction has written or deleted every stored key with first <= key < last."""
        begin_change()
        self.owner.hidden_ranges = with_range(self.owner.hidden_ranges, first, last)


# -- searching a tree -------------------------------------------------------------------------------------------------
@cython.final
@cython.no_gc
cdef class Node:
    """A node of a treap. None is the empty tree."""


cdef inline int compare(bytes a, bytes b) noexcept:
    return compare_bytes(<const uint8_t*>PyBytes_AS_STRING(a), PyBytes_GET_SIZE(a), <const uint8_t*>PyBytes_AS_STRING(b), PyBytes_GET_SIZE(b))


cdef inline bint is_within(bytes key, bytes first, bytes last) noexcept:
    return compare(key, first) >= 0 and (last is None or compare(key, last) < 0)


cdef Node nearest(Node node, bytes bound, bint reverse, bint inclusive, bint puts_only):
    """Return the first node after `bound` in the given direction, or None. Without a bound, every node counts."""
    cdef Node found
    cdef int order = 1
    if node is None or (puts_only and not node.has_puts):
        return None
    if bound is not None:
        order = compare(bound, node.key) if reverse else compare(node.key, bound)
    if order > 0 or (order == 0 and inclusive):
        found = nearest(node.right if reverse else node.left, bound, reverse, inclusive, puts_only)
        if found is not None:
            return found
        if not puts_only or node.value is not None:
            return node
    return nearest(node.left if reverse else node.right, bound, reverse, inclusive, puts_only)


cdef inline Node floor(Node root, bytes key):
    """Return the last node that is not above `key`, or None."""
    return nearest(root, key, reverse=True, inclusive=True, puts_only=False)


cdef Node covering(Node ranges, bytes key):
    """Return the range that holds `key`, or None."""
    cdef Node node = floor(ranges, key)
    return node if node is not None and is_within(key, node.key, node.value) else None


cdef int collect(Node node, list items) except -1:
    """Append each (key, value) of a tree, in order."""
    if node is not None:
        collect(node.left, items)
        items.append((node.key, node.value))
        collect(node.right, items)
    return 0


# -- changing a tree --------------------------------------------------------------------------------------------------
cdef inline void begin_change() noexcept:
    """Make all existing nodes immutable. The functions below modify only the nodes that were made after this call."""
    global current_change
    current_change += 1


cdef Node writable(Node node):
    """Return the node if the current change has made it, and otherwise a copy."""
    if node.change == current_change:
        return node
    cdef Node copy = Node.__new__(Node)
    copy.key, copy.value, copy.left, copy.right = node.key, node.value, node.left, node.right
    copy.priority, copy.change = node.priority, current_change
    return copy


cdef Node summarized(Node node):
    """Set `has_puts` after the value or the children of a node have changed, and return the node."""
    node.has_puts = (node.value is not None or (node.left is not None and node.left.has_puts)
                     or (node.right is not None and node.right.has_puts))
    return node


cdef Node with_item(Node node, bytes key, bytes value):
    """Return the tree in which `key` has this value."""
    cdef Node child
    if node is None:
        node = Node.__new__(Node)
        node.key, node.value, node.priority, node.change = key, value, hash(key), current_change
        return summarized(node)
    node = writable(node)
    cdef int order = compare(key, node.key)
    if order == 0:
        node.value = value
        return summarized(node)

    # Insert below, and rotate the child up if it has the higher priority.
    child = with_item(node.left if order < 0 else node.right, key, value)
    if child.priority <= node.priority:
        if order < 0:
            node.left = child
        else:
            node.right = child
        return summarized(node)
    if order < 0:
        node.left, child.right = child.right, node
    else:
        node.right, child.left = child.left, node
    summarized(node)
    return summarized(child)


cdef Node without(Node node, bytes first, bytes last, list dropped):
    """Return the tree without first <= key < last, and append those keys to `dropped`."""
    if node is None:
        return None
    if is_within(node.key, first, last):
        dropped.append(node.key)
        return joined(without(node.left, first, last, dropped), without(node.right, first, last, dropped))
    node = writable(node)
    if compare(node.key, first) < 0:
        node.right = without(node.right, first, last, dropped)
    else:
        node.left = without(node.left, first, last, dropped)
    return summarized(node)


cdef Node joined(Node low, Node high):
    """Return the union of two trees. All keys of `low` are below those of `high`."""
    if low is None or high is None:
        return high if low is None else low
    if low.priority > high.priority:
        low = writable(low)
        low.right = joined(low.right, high)
        return summarized(low)
    high = writable(high)
    high.left = joined(low, high.left)
    return summarized(high)


cdef Node with_range(Node ranges, bytes first, bytes last):
    """Return the ranges together with first <= key < last, which absorbs those that it overlaps or touches."""
    cdef Node node = floor(ranges, first)
    if node is not None and (node.value is None or compare(node.value, first) >= 0):
        first = node.key
    node = None if last is None else floor(ranges, last)
    if node is not None and (node.value is None or compare(node.value, last) > 0):
        last = node.value
    return with_item(without(ranges, first, last, []), first, last)
