# cython: boundscheck=True, wraparound=True
"""The rows of sets and sorted sets, and the most frequent commands on them.

Both are ordered *items*, one row each. An item of a set is its member. An item of a sorted set is eight bytes that sort
like the score, followed by the member; a second row leads from the member to those eight bytes.

A set of more than `run_max` items has a B-tree of counts, whose leaves count runs of neighbouring items. Finding a rank
costs one path through the tree and a scan of one run. Nodes are split when they are full and removed when they are empty.
A node is the MessagePack array [separators, counts, children]. Lookups and count updates work on these bytes directly.
Child `i` holds `counts[i]` items, from `separators[i - 1]` up to but excluding `separators[i]`. A leaf lists no children.
`Ranked.check` states the invariants.

Redis finds ranks with the spans of a skip list. This is the same idea as a counted B-tree, whose nodes are rows. The items
themselves stay out of the tree, so a lookup of a member and a range by score never read it. These rows follow a key's prefix:

    o ITEM      empty               one for each item
    s MEMBER    the encoded score   only in a sorted set
    n NUMBER    a node              the root has the number 1
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.math cimport isnan
from libc.stdint cimport UINT8_MAX, UINT16_MAX, UINT32_MAX, int64_t, uint8_t, uint64_t
from libc.string cimport memcmp, memcpy, memset

from nokv._ext.redis.heads cimport SET, ZSET, Entry
from nokv._ext.redis.integers cimport index_range, parse_integer
from nokv._ext.redis.keyspace cimport Keyspace
from nokv._ext.redis.rows cimport after, is_word, joined, load_number, numbered, part, store_number
from nokv._ext.redis.unit cimport UnitOfWork
from nokv._ext.redis.text cimport read_integer

from itertools import accumulate

from msgspec.msgpack import decode as unpack, encode as pack

from nokv._ext.redis.replies import CommandError
from nokv._ext.redis.text import to_float
from nokv.errors import Corruption, InvariantError

cdef enum:
    ROOT = 1
    NO_NODE = 0                         # the child of a leaf, and the root of a set without a tree
    DEPTH_MAX = 32                      # only a damaged tree, such as one with a cycle, is deeper
    RUN_ITEMS_MAX = 128
    CHILDREN_MAX = 48
    BOUND_BYTES = 255                   # a bound keeps this much of its item, so that its length fits into one byte
    SCORE_BYTES = 8
    LAST_NODE = 0                       # `Entry.numbers[LAST_NODE]` is the number of the newest node, or 0 without a tree

cdef enum:                              # the first bytes of MessagePack values
    FIXINT_MAX = 0x7F                   # up to here, the byte is the number itself
    FIXARRAY = 0x90                     # the low four bits are the length
    BIN8 = 0xC4                         # from here to BIN32, a length of 1, 2 or 4 bytes follows
    BIN32 = 0xC6
    UINT8 = 0xCC                        # from here to UINT64, a number of 1, 2, 4 or 8 bytes follows
    UINT16 = 0xCD
    UINT32 = 0xCE
    UINT64 = 0xCF
    ARRAY16 = 0xDC

cdef uint64_t COUNT_MASK = 0xFFFFFFFFFFFFULL    # keeps damaged counts from being negative
cdef uint64_t SIGN_BIT = 1ULL << 63

ITEMS = b"o"
SCORES = b"s"

cdef struct Reader:                     # a position in an encoded node
    const uint8_t* start
    const uint8_t* at
    const uint8_t* end

cdef struct Branch:                     # the child of a node that a path takes
    uint64_t node, child                # the numbers of the node and of the child, which is NO_NODE in a leaf
    Py_ssize_t index                    # the position of the child in the node
    int64_t before, count               # the items in earlier children, and in this one
    Py_ssize_t count_start, count_end   # where `count` is encoded in the node
    Py_ssize_t low_start, low_end       # where the separator before this child is; both 0 for the first child

cdef struct ZaddOptions:
    bint nx, xx                         # only add new members; only update existing ones
    bint gt, lt                         # update only to a greater score; only to a lower one
    bint ch                             # the reply also counts the updated members
    bint incr                           # add to the score, and reply with the result


# -- encoded nodes ----------------------------------------------------------------------------------------------------
cdef int damaged() except -1:
    raise Corruption("a node in the index of a Redis set is missing or damaged")


cdef inline uint64_t read_number(Reader* reader, int size) except? 0xFFFFFFFFFFFFFFFF:
    """Move past a big-endian number of `size` bytes and return it."""
    if reader.end - reader.at < size:
        damaged()
    reader.at += size
    return load_number(<const char*>reader.at - size, size)


cdef inline Py_ssize_t read_array(Reader* reader) except -1:
    """Move past the header of an array and return its length."""
    cdef uint64_t first = read_number(reader, 1)
    if first & 0xF0 == FIXARRAY:
        return first & 0x0F
    if first != ARRAY16:
        damaged()
    return read_number(reader, 2)


cdef inline int expect_array(Reader* reader, Py_ssize_t length) except -1:
    if read_array(reader) != length:
        damaged()
    return 0


cdef inline int64_t read_count(Reader* reader) except -1:
    """Move past an unsigned MessagePack integer and return it."""
    cdef uint64_t first = read_number(reader, 1)
    if first <= FIXINT_MAX:
        return first
    if first < UINT8 or first > UINT64:
        damaged()
    return read_number(reader, 1 << (first - UINT8)) & COUNT_MASK


cdef inline Py_ssize_t skip_bytes(Reader* reader) except -1:
    """Move past a byte string and return its length."""
    cdef uint64_t first = read_number(reader, 1)
    if first < BIN8 or first > BIN32:
        damaged()
    cdef Py_ssize_t size = read_number(reader, 1 << (first - BIN8))
    if reader.end - reader.at < size:
        damaged()
    reader.at += size
    return size


cdef inline Py_ssize_t open_node(Reader* reader, bytes node) except -1:
    """Point the reader at the node's first separator, and return the number of separators."""
    reader.start = <const uint8_t*>PyBytes_AS_STRING(node)
    reader.at = reader.start
    reader.end = reader.start + len(node)
    expect_array(reader, 3)             # separators, counts and children
    return read_array(reader)


cdef int branch_of_item(bytes node, bytes item, Branch* branch) except -1:
    """Describe the child that holds `item` in `branch`, which must be zeroed."""
    cdef Reader reader
    cdef Py_ssize_t separator_count = open_node(&reader, node)
    cdef Py_ssize_t unread = separator_count
    cdef Py_ssize_t size, _
    while unread:
        size = skip_bytes(&reader)
        unread -= 1
        if sorts_after(reader.at - size, size, item):
            break
        pass_separator(branch, &reader, size)
    for _ in range(unread):             # the counts follow the last separator
        skip_bytes(&reader)
    return read_child(&reader, separator_count + 1, branch)


cdef int branch_of_rank(bytes node, int64_t rank, Branch* branch) except -1:
    """Describe the child that holds the node's item with this rank in `branch`, which must be zeroed."""
    cdef Reader separators
    cdef Py_ssize_t separator_count = open_node(&separators, node)
    # The counts decide which child it is, but they are stored behind the separators. So a second reader goes ahead.
    cdef Reader counts = separators
    cdef Py_ssize_t size, _
    for _ in range(separator_count):
        skip_bytes(&counts)
    cdef Py_ssize_t index = index_of_rank(counts, separator_count + 1, rank)
    for _ in range(index):
        size = skip_bytes(&separators)
        pass_separator(branch, &separators, size)
    return read_child(&counts, separator_count + 1, branch)


cdef inline bint sorts_after(const uint8_t* separator, Py_ssize_t size, bytes item) except -1:
    cdef Py_ssize_t item_size = len(item)
    cdef int order = memcmp(separator, PyBytes_AS_STRING(item), min(size, item_size))
    if order == 0:
        return size > item_size
    return order > 0


cdef inline void pass_separator(Branch* branch, const Reader* reader, Py_ssize_t size) noexcept:
    """Move `branch` to the next child. The reader has just passed the `size` bytes of the separator before that child."""
    branch.index += 1
    branch.low_end = reader.at - reader.start
    branch.low_start = branch.low_end - size


cdef inline Py_ssize_t index_of_rank(Reader counts, Py_ssize_t child_count, int64_t rank) except -1:
    """Return the index of the child that holds the item with this rank, or of the last child if none does."""
    cdef Py_ssize_t index
    cdef int64_t total = 0
    expect_array(&counts, child_count)
    for index in range(child_count):
        total += read_count(&counts)
        if rank < total:
            return index
    return child_count - 1


cdef inline int read_child(Reader* reader, Py_ssize_t child_count, Branch* branch) except -1:
    """Fill in the counts and the node number of the child `branch.index`. The reader is at the array of counts."""
    cdef Py_ssize_t _
    expect_array(reader, child_count)
    for _ in range(branch.index):
        branch.before += read_count(reader)
    branch.count_start = reader.at - reader.start
    branch.count = read_count(reader)
    branch.count_end = reader.at - reader.start
    for _ in range(branch.index + 1, child_count):
        read_count(reader)

    cdef bint is_leaf = read_array(reader) == 0
    if is_leaf:
        return 0
    for _ in range(branch.index):
        read_count(reader)
    branch.child = read_count(reader)
    return 0


cdef inline int write_count(char* out, uint64_t count) noexcept:
    """Write the shortest encoding of `count`, which has at most nine bytes, and return its size."""
    cdef int first
    if count <= FIXINT_MAX:
        out[0] = <char>count
        return 1
    if count <= UINT8_MAX:
        first = UINT8
    elif count <= UINT16_MAX:
        first = UINT16
    elif count <= UINT32_MAX:
        first = UINT32
    else:
        first = UINT64
    cdef int size = 1 << (first - UINT8)
    out[0] = <char>first
    store_number(out + 1, count, size)
    return 1 + size


cdef bytes with_count(bytes node, Branch* branch, uint64_t count):
    """Return a copy of the node in which the branch has this count."""
    cdef char[9] code
    cdef int size = write_count(code, count)
    cdef Py_ssize_t behind = len(node) - branch.count_end
    cdef bytes result = PyBytes_FromStringAndSize(NULL, branch.count_start + size + behind)
    cdef char* out = PyBytes_AS_STRING(result)
    memcpy(out, PyBytes_AS_STRING(node), branch.count_start)
    memcpy(out + branch.count_start, code, size)
    memcpy(out + branch.count_start + size, PyBytes_AS_STRING(node) + branch.count_end, behind)
    return result


cdef bytes without_child(bytes node, Py_ssize_t index):
    """Return a copy of the node without this child, or None if it has no other. A neighbour takes over the child's range."""
    separators, counts, children = unpack(node)
    del counts[index]
    if not counts:
        return None
    del separators[max(index - 1, 0)]   # the one before the child, or for the first child the one after it
    if children:
        del children[index]
    return pack([separators, counts, children])


# -- the tree ---------------------------------------------------------------------------------------------------------
cdef int require(bint holds, str invariant) except -1:
    if not holds:
        raise InvariantError(f"the index of a Redis set breaks an invariant: {invariant}")
    return 0


cdef bytes prefix_end(bytes prefix):
    """Return the lowest row above all rows with this prefix."""
    cdef bytes stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1])


cpdef Py_ssize_t shared_length(bytes left, bytes right) except -1:
    """Return the length of the common prefix."""
    cdef Py_ssize_t at = 0, size = min(len(left), len(right))
    while at < size and left[at] == right[at]:
        at += 1
    return at


@cython.final
@cython.freelist(4)
cdef class Ranked:
    """The items of one set or sorted set. It keeps `entry.size` up to date, and the caller saves the entry."""

    cdef UnitOfWork unit
    cdef Entry entry
    cdef bytes prefix
    cdef dict changed                   # nodes that `change` has not written yet, by number; None is a removed one
    cdef bint bounded                   # the entry keeps bounds of its items; see Keyspace.load_bounds
    cdef Branch[DEPTH_MAX] path         # the branches that the last `descend` has taken, beginning at the root
    cdef int depth                      # their number
    cdef bytes low                      # the lower bound of the run at the end of the path
    cdef public Py_ssize_t run_max, children_max        # tests lower them to get deep trees

    def __cinit__(self, Keyspace call not None, Entry entry not None):
        self.unit = call.unit
        self.entry = entry
        self.prefix = joined(entry.rows, b"o", 1, b"")
        self.run_max = RUN_ITEMS_MAX
        self.children_max = CHILDREN_MAX
        self.bounded = entry.kind == ZSET and call.state.has_peers
        if self.bounded:
            call.load_bounds(entry)

    cpdef list between(self, bytes low=b"", bytes high=None, bint reverse=False, limit=None, Py_ssize_t skip=0):
        """Return the items with low <= item < high, without their first `skip` bytes."""
        if not self.entry.size:
            return []
        cdef bytes end
        if high is None:
            end = joined(self.entry.rows, b"p", 1, b"")     # the tag after that of the items
        else:
            end = self.prefix + high
        if self.bounded and self.entry.highest:         # an empty `highest` means that the bounds are unknown
            low = max(low, self.entry.lowest)
            end = min(end, prefix_end(self.prefix + self.entry.highest))
        return self.unit.scan_names(self.prefix + low, end, reverse, limit, len(self.prefix) + skip)

    def rank(self, bytes item not None):
        """Return the number of items that are smaller."""
        cdef int64_t before = self.descend(item, rank=0)
        return before + len(self.between(self.low, item))

    cpdef list slice(self, int64_t start, int64_t stop, Py_ssize_t skip=0):
        """Return the items with start <= rank < stop, without their first `skip` bytes."""
        cdef int64_t count = stop - start
        if count <= 0:
            return []
        # A slice at either end needs no tree. Any other is read from the beginning of the run in which it starts.
        if not start:
            return self.between(low=b"", high=None, reverse=False, limit=count, skip=skip)
        if stop == self.entry.size:
            return self.between(low=b"", high=None, reverse=True, limit=count, skip=skip)[::-1]
        cdef int64_t before = self.descend(item=None, rank=start)
        cdef list from_run_start = self.between(self.low, high=None, reverse=False, limit=stop - before, skip=skip)
        return from_run_start[start - before:]

    def pick(self, ranks):
        """Return the items with these ranks."""
        # Each rank costs a scan of half a run on average, so for many ranks one scan of all items is cheaper.
        if len(ranks) * self.run_max // 2 > self.entry.size:
            items = self.between()
            return [items[rank] for rank in ranks]
        return [self.slice(rank, rank + 1)[0] for rank in ranks]

    cpdef int change(self, added=(), removed=()) except -1:
        """Remove items that exist, and then add items that are new."""
        self.changed = {}
        for item in removed:
            self.remove(item)
        if len(added) > 1:
            added = sorted(added)
        for item in added:
            self.add(item)
        for number, node in self.changed.items():
            self.unit.put(self.row(number), node)
        self.changed = None
        if self.bounded and removed and self.entry.size:
            self.tighten_bounds(min(removed)[:BOUND_BYTES], max(removed)[:BOUND_BYTES])
        return 0

    cdef int tighten_bounds(self, bytes lowest_removed, bytes highest_removed) except -1:
        """Read each bound from the items again if it is unknown, or if its item may have been removed."""
        cdef bytes lowest = self.entry.lowest
        cdef bytes highest = self.entry.highest
        if not highest or lowest_removed <= lowest:
            lowest = self.between(low=b"", high=None, reverse=False, limit=1)[0][:BOUND_BYTES]
        if not highest or highest_removed >= highest:
            highest = self.between(lowest, high=None, reverse=True, limit=1)[0][:BOUND_BYTES]
        self.entry.lowest = lowest
        self.entry.highest = highest
        return 0

    cdef int add(self, bytes item) except -1:
        """Store an item that is new, count it in the tree, and split its run if that is full."""
        cdef Entry entry = self.entry
        if self.bounded and entry.highest:
            entry.lowest = min(entry.lowest, item[:BOUND_BYTES])
            entry.highest = max(entry.highest, item[:BOUND_BYTES])
        if entry.size == self.run_max and not self.has_tree():
            self.new_node([[], [entry.size], []])       # the root, as a leaf that counts all items as one run
        self.unit.put(joined(self.prefix, b"", 0, item), b"")
        entry.size += 1
        self.descend(item, rank=0, change=1)
        if self.depth and self.path[self.depth - 1].count >= self.run_max:      # this count is without the new item
            self.split_run(&self.path[self.depth - 1])
        return 0

    cdef int remove(self, bytes item) except -1:
        """Delete an item that exists, subtract it in the tree, and remove the children that have become empty."""
        cdef Branch* branch
        cdef int level
        self.unit.put(joined(self.prefix, b"", 0, item), None)
        self.entry.size -= 1
        self.descend(item, rank=0, change=-1)
        for level in range(self.depth):
            branch = &self.path[level]
            if branch.count == 1:       # the item was the child's last one
                self.changed[branch.node] = without_child(self.changed[branch.node], branch.index)
        if not self.entry.size:         # the root is gone too, so a new tree would begin with the number ROOT
            self.entry.numbers[LAST_NODE] = 0
        return 0

    cdef int64_t descend(self, bytes item, int64_t rank, int change=0) except -1:
        """Set `path` and `low` for the run of `item`, or of `rank` if `item` is None. Return the number of items before it.

        `change` is added to the counts in the nodes. `path` has the counts from before."""
        cdef uint64_t number = ROOT if self.has_tree() else NO_NODE
        cdef int64_t before = 0
        cdef Branch* branch
        cdef bytes node
        self.depth = 0
        self.low = b""
        while number != NO_NODE:
            node = self.read_node(number)
            if node is None and change and self.is_dry_run():
                self.depth = 0          # its result is discarded anyway, and an exception costs more than the command
                break
            if node is None or self.depth == DEPTH_MAX:
                damaged()
            branch = &self.path[self.depth]
            memset(branch, 0, sizeof(Branch))
            branch.node = number
            if item is None:
                branch_of_rank(node, rank - before, branch)
            else:
                branch_of_item(node, item, branch)
            if branch.index:            # a first child has the lower bound of its parent
                self.low = part(node, branch.low_start, branch.low_end)
            if change:
                self.changed[number] = with_count(node, branch, branch.count + change)
            before += branch.before
            number = branch.child
            self.depth += 1
        return before

    cdef inline bint has_tree(self) noexcept:
        return self.entry.numbers[LAST_NODE] != 0

    cdef inline bytes read_node(self, uint64_t number):
        """Return the node with the changes so far, or None if it is missing."""
        cdef bytes node = self.changed.get(number) if self.changed else None
        if node is None:
            node = self.unit.get(self.row(number))
        return node

    cdef bint is_dry_run(self) except -1:
        """Return True if a cluster's dry run has lacked a row, so that a missing node may merely be unfetched."""
        return self.unit.source_prefetch is not None and self.unit.source.lacks_rows

    cdef int split_run(self, Branch* branch) except -1:
        """Halve the run at the end of the path, to which an item has just been added."""
        cdef int64_t size = branch.count + 1
        cdef int64_t half = size // 2
        last_left, first_right = self.between(self.low, high=None, reverse=False, limit=half + 1)[-2:]
        # The shortest prefix of the right item that is above the left one keeps the nodes small.
        separator = first_right[:shared_length(last_left, first_right) + 1]
        separators, counts, children = unpack(self.changed[branch.node])
        separators.insert(branch.index, separator)
        counts[branch.index] = half
        counts.insert(branch.index + 1, size - half)
        return self.store_or_split(self.depth - 1, separators, counts, children)

    cdef int store_or_split(self, int level, list separators, list counts, list children) except -1:
        """Replace the node at this level of the path. If it has too many children, halve it and update its parent."""
        cdef uint64_t number = self.path[level].node
        if len(counts) <= self.children_max:
            self.changed[number] = pack([separators, counts, children])
            return 0
        cdef Py_ssize_t half = len(counts) // 2
        middle = separators[half - 1]
        left = [separators[:half - 1], counts[:half], children[:half]]
        right = [separators[half:], counts[half:], children[half:]]
        totals = [sum(counts[:half]), sum(counts[half:])]
        if level == 0:                  # the root keeps its number, so both halves move to new nodes
            left_number = self.new_node(left)
            right_number = self.new_node(right)
            self.changed[number] = pack([[middle], totals, [left_number, right_number]])
            return 0
        self.changed[number] = pack(left)
        right_number = self.new_node(right)
        cdef Branch* parent = &self.path[level - 1]
        parent_separators, parent_counts, parent_children = unpack(self.changed[parent.node])
        parent_separators.insert(parent.index, middle)
        parent_counts[parent.index:parent.index + 1] = totals
        parent_children.insert(parent.index + 1, right_number)
        return self.store_or_split(level - 1, parent_separators, parent_counts, parent_children)

    cdef bytes row(self, uint64_t number):
        """Return the key of the row that holds this node."""
        cdef char[9] name               # the tag and the number
        name[0] = c'n'
        store_number(&name[1], number, 8)
        return joined(self.entry.rows, name, 9, b"")

    cdef object new_node(self, list node):
        """Add a node and return its number."""
        self.entry.numbers[LAST_NODE] += 1
        number = self.entry.numbers[LAST_NODE]
        self.changed[number] = pack(node)
        return number

    def check(self):
        """Raise InvariantError unless the entry, the tree and the items agree. This reads all rows, and is for tests."""
        cdef bytes nodes_prefix = self.entry.rows + b"n"
        cdef dict unvisited = dict(self.unit.scan(nodes_prefix, prefix_end(nodes_prefix)))
        cdef list items = self.unit.scan_names(self.prefix, prefix_end(self.prefix), False, None, len(self.prefix))
        require(len(items) == self.entry.size, "the entry's size is the number of items")
        require(items == self.between(), "the bounds include every item")
        if self.has_tree():
            self.check_node(ROOT, items, unvisited)
        else:
            require(len(items) <= self.run_max, "a set of several runs has a tree")
        require(not unvisited, "every node is reachable")

    cdef int check_node(self, uint64_t number, list items, dict unvisited) except -1:
        """Check the subtree that should hold `items`, remove its rows from `unvisited`, and return its height."""
        node = unvisited.pop(self.row(number), None)
        require(node is not None, "every child exists, and has one parent")
        require(number <= self.entry.numbers[LAST_NODE], "the numbers of future nodes are unused")
        separators, counts, children = unpack(node)
        require(len(separators) == len(counts) - 1, "there is one separator between two children")
        require(len(counts) <= self.children_max, "a full node is split")
        require(min(counts) > 0, "an empty child is removed")
        require(sum(counts) == len(items), "the counts add up")
        starts = list(accumulate(counts, initial=0))
        for separator, start in zip(separators, starts[1:]):
            require(items[start - 1] < separator <= items[start], "the separators divide the items as the counts do")
        if not children:
            require(max(counts) <= self.run_max, "a full run is split")
            return 1
        require(len(children) == len(counts), "every child has a count")
        heights = set()
        for child, start, stop in zip(children, starts, starts[1:]):
            heights.add(self.check_node(child, items[start:stop], unvisited))
        require(len(heights) == 1, "all leaves have the same depth")
        return 1 + heights.pop()


# -- sorted sets ------------------------------------------------------------------------------------------------------
cpdef bytes item_of(double score, bytes member):
    """Return the item of a member. Its first bytes are those of the score, changed so that they sort like the number."""
    cdef uint64_t bits = 0
    if score != 0:                      # -0 is stored as 0
        memcpy(&bits, &score, SCORE_BYTES)
    # A double is a sign and a magnitude. Setting the sign bit moves the positive scores above the negative ones, and
    # inverting a negative score puts the larger magnitudes first.
    if bits & SIGN_BIT:
        bits = ~bits
    else:
        bits |= SIGN_BIT
    return numbered(b"", bits, member)


cpdef double score_of(bytes item) except? -1:
    """Return the score with which an item begins. This undoes the encoding of `item_of`."""
    cdef double score
    if len(item) < SCORE_BYTES:
        raise Corruption("a score of a Redis sorted set is damaged")
    cdef uint64_t bits = load_number(item, SCORE_BYTES)
    if bits & SIGN_BIT:
        bits ^= SIGN_BIT
    else:
        bits = ~bits
    memcpy(&score, &bits, SCORE_BYTES)
    return score


cdef inline bytes score_row(Entry entry, bytes member):
    return joined(entry.rows, b"s", 1, member)


def scored(items):
    """Return (member, score) for each item."""
    return [(after(item, SCORE_BYTES), score_of(item)) for item in items]


cpdef int zset_change(Keyspace call, Entry entry, list added, list removed) except -1:
    """Remove and add items of a sorted set. The caller saves the entry."""
    cdef bytes item
    Ranked(call, entry).change(added, removed)
    for item in removed:
        call.unit.put(score_row(entry, after(item, SCORE_BYTES)), None)
    for item in added:
        call.unit.put(score_row(entry, after(item, SCORE_BYTES)), part(item, 0, SCORE_BYTES))
    return 0


# -- commands ---------------------------------------------------------------------------------------------------------
def sadd(Keyspace call not None, bytes key not None, *members):
    cdef Entry entry = call.open_key(key, SET)
    if len(members) == 1:               # the usual case builds no set and no dict
        new = members
        if entry.size and call.unit.get(joined(entry.rows, b"o", 1, members[0])) is not None:
            return 0
    else:
        new = set(members).difference(call.present(entry, b"o", members))
    if new:
        Ranked(call, entry).change(new)
        call.save_key(entry, b"sadd", new_version=True)
    return len(new)


cdef Py_ssize_t parse_zadd_options(tuple words, ZaddOptions* options) except -1:
    """Fill in `options`, check that pairs of score and member follow, and return the index of the first score."""
    cdef Py_ssize_t first = 0
    cdef bytes word
    memset(options, 0, sizeof(ZaddOptions))
    for word in words:
        if is_word(word, b"nx"):
            options.nx = True
        elif is_word(word, b"xx"):
            options.xx = True
        elif is_word(word, b"gt"):
            options.gt = True
        elif is_word(word, b"lt"):
            options.lt = True
        elif is_word(word, b"ch"):
            options.ch = True
        elif is_word(word, b"incr"):
            options.incr = True
        else:
            break
        first += 1
    cdef Py_ssize_t remaining = len(words) - first
    if not remaining or remaining % 2:
        raise CommandError("ERR syntax error")
    if options.nx and options.xx:
        raise CommandError("ERR XX and NX options at the same time are not compatible")
    if <int>options.nx + <int>options.gt + <int>options.lt > 1:
        raise CommandError("ERR GT, LT, and/or NX options at the same time are not compatible")
    if options.incr and remaining > 2:
        raise CommandError("ERR INCR option supports a single increment-element pair")
    return first


cdef inline bint may_replace(const ZaddOptions* options, double old, double score) noexcept:
    """Return True unless GT or LT forbids this change of a score."""
    if options.gt:
        return score > old
    if options.lt:
        return score < old
    return True


def zadd(Keyspace call not None, bytes key not None, *words):
    cdef ZaddOptions options
    cdef Py_ssize_t first = parse_zadd_options(words, &options)
    cdef Py_ssize_t at, added = 0, updated = 0
    cdef double score, old
    cdef bytes member, current

    # 1. Parse all scores, so that an invalid one is reported before a wrong type of key.
    cdef list scores = []
    for at in range(first, len(words), 2):
        scores.append(to_float(words[at]))
    if None in scores:
        raise CommandError("ERR value is not a valid float")

    cdef Entry entry = call.open_key(key, ZSET)
    if len(scores) > 1 and entry.size and call.state.has_peers:
        call.unit.prefetch([score_row(entry, member) for member in words[first + 1::2]])

    # 2. Decide for each member whether it is added, moved or left alone. `current` begins with its encoded score.
    cdef dict new = {}                  # the items to add, by member; a member may be named twice
    cdef list removed = []
    accepted_score = None
    for at in range(len(scores)):
        score = scores[at]
        member = words[first + 2 * at + 1]
        current = new.get(member)
        if current is None and entry.size:
            current = call.unit.get(score_row(entry, member))
        if current is None:
            if not options.xx:
                accepted_score = score
                new[member] = item_of(score, member)
                added += 1
            continue
        if options.nx:
            continue
        old = score_of(current)
        if options.incr:
            score += old
            if isnan(score):
                raise CommandError("ERR resulting score is not a number (NaN)")
        if not may_replace(&options, old, score):
            continue
        accepted_score = score
        if score != old:
            if member not in new:       # otherwise `current` is an item of this command, which is not stored yet
                removed.append(current + member)
            new[member] = item_of(score, member)
            updated += 1

    # 3. Store the changes together, so that each node of the tree is written once.
    if new:
        zset_change(call, entry, list(new.values()), removed)
        call.save_key(entry, b"zincr" if options.incr else b"zadd", new_version=True)
    if options.incr:
        return accepted_score
    if options.ch:
        return added + updated
    return added


def zscore(Keyspace call not None, bytes key not None, bytes member not None):
    cdef Entry entry = call.lookup_key(key, ZSET)
    if entry is None:
        return None
    cdef bytes score = call.unit.get(score_row(entry, member))
    if score is None:
        return None
    return score_of(score)


def zrange_shortcut(Keyspace call not None, bytes key not None, bytes first not None, bytes last not None, *options):
    """Run ZRANGE without options. Return NotImplemented if it has any."""
    if options:
        return NotImplemented
    cdef int64_t start = parse_integer(first)
    cdef int64_t stop = parse_integer(last)
    cdef Entry entry = call.open_key(key, ZSET)
    index_range(&start, &stop, entry.size)
    return Ranked(call, entry).slice(start, stop, SCORE_BYTES)


cpdef bytes score_bound(bytes word, bint upper):
    """Return the lowest item of a range of scores that begins with this word, or the first one beyond its `upper` end."""
    cdef bint excluded = word.startswith(b"(")
    if excluded:
        word = after(word, 1)
    score = to_float(word, False)
    if score is None:
        raise CommandError("ERR min or max is not a float")
    cdef bytes item = item_of(score, b"")
    cdef uint64_t bound = load_number(item, SCORE_BYTES)
    if upper != excluded:               # an included upper end and an excluded lower end are both just above the score
        bound += 1
    return numbered(b"", bound, b"")


def zrangebyscore_shortcut(Keyspace call not None, bytes key not None, bytes first not None, bytes last not None, *words):
    """Run `ZRANGEBYSCORE key min max [LIMIT 0 count]`. Return NotImplemented for other options."""
    cdef int64_t count = -1
    if words:
        if len(words) != 3 or not is_word(words[0], b"limit") or words[1] != b"0":
            return NotImplemented
        if not read_integer(<bytes?>words[2], len(words[2]), &count):
            return NotImplemented
    cdef bytes low = score_bound(first, upper=False)
    cdef bytes high = score_bound(last, upper=True)
    cdef Entry entry = call.lookup_key(key, ZSET)
    if entry is None:
        return []
    if count < 0:
        count = entry.size
    return Ranked(call, entry).between(low, high, reverse=False, limit=count, skip=SCORE_BYTES)
