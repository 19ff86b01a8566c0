"""The key order of a memtable: the skiplist, the sort of keys that wait to be linked, and the cursors.

Scans and flushes need a memtable's keys in order. LevelDB and RocksDB insert each key into a skiplist (Pugh, 1990) as it is
written, and every step of that search is a likely cache miss. Here a write goes only to the hash index, and its key stays
*pending* until a reader needs the order. memtable.pyx makes that decision and owns the memory. This file sorts the pending
keys, links them, and walks the list. skiplist.pxd shows the layout of a node.

Three invariants let cursors run without a lock, as in LevelDB. Only one thread links nodes at a time. A node is complete before
the release store that links it. No node is unlinked or freed before the whole table. So a reader may miss a node that is being
linked, but it never sees a broken list. It does not need that node either, because all keys that are older than the reader were
linked before its cursor was made.

Everything else here serves to avoid cache misses, or to make them overlap.

A search usually skips the upper levels. It begins in the table's *Order*, a sorted array of the nodes that reach ORDER_LEVEL.
The array has the *head* of each key: the eight bytes after the prefix that all of them share, as a number. A binary search of
the heads touches no node. The Order is only a sample, so a stale one is still correct. It is rebuilt when the table has grown
by half, and a search that meets too many newer nodes starts again from the top of the list. The Order also remembers where
recent seeks have ended, because programs and the skip cache repeat many of them, and heads do not help among keys of an index.

Pending keys are sorted by their heads too, and are then linked in one of two ways. If they lie close together, each search
continues from the place of the key before it, which is known as a finger search. If they are scattered, INTERLEAVED searches
take turns. Each prefetches its next node, and then lets the others run while that node arrives.

A long scan of keys that were written in another order would wait for one node after the other. Its cursor therefore sends out
*scouts*, which walk the stretches between the next nodes of level 1 side by side, and so bring them into the cache. A memtable
that fits into the processor's cache has no scouts, because they would only slow its scans.

There are two cursors. The ordinary one follows the links. The flush cursor walks a sorted array of all nodes, so a memtable
that was never scanned is flushed without being linked at all.
"""

from libc.stdint cimport UINT64_MAX, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc, realloc
from libc.string cimport memcmp, memcpy, memset

from nokv._ext.base.cursor cimport (
    CACHE_LINE,
    CURSOR_NO_MEMORY,
    KIND_DELETE,
    TRAILER_SIZE,
    Cursor,
    CursorOps,
    Slice,
    compare_bytes,
    kind_of,
    put_trailer,
    read_trailer,
    sequence_of,
)
from nokv._ext.base.filter cimport filter_hash
from nokv._ext.threads.scheduling cimport nokv_pass

cdef enum:
    YIELD_EVERY = 1024              # a sort yields the processor after this many items
    FLUSH_AHEAD = 6                 # a flush prefetches this many nodes ahead
    INTERLEAVED = 16                # searches that take turns, so that their cache misses overlap
    LINK_AHEAD = 4                  # a finger search prefetches this many nodes ahead
    MEMCMP_WIDTH = 32               # memcmp may read this many bytes at once, even of a shorter key
    NOT_PREFETCHED = -1             # a value of CursorState.prefetched_level
    SAMPLE_NODES = 4                # `_are_scattered` judges the new keys by this many successive ones
    LINK_BYTES = 8                  # the size of one of the next pointers that precede a node
    KEY_PREFETCH_BYTES = 16         # a search prefetches this much of a node's key
    ENTRY_PREFETCH_LINES = 4        # a cursor prefetches this many cache lines of the next node
    SCOUTS = 8                      # the number of stretches that are prefetched side by side
    SCOUTS_LEAD = 48                # the scouts stay this many nodes ahead of their cursor
    NEAR_BYTES = 1024               # the processor prefetches a node by itself if it follows within this distance
    RADIX_DEPTH_MAX = 8             # keys whose heads are still equal after this many radix sorts go to the merge sort
    INSERTION_RUN = 8               # the merge sort begins with runs of this length

cdef uint64_t RADIX_MIN = 512           # minimum number of keys for a radix sort of their heads
cdef Py_ssize_t ORDER_STEPS_MAX = 8     # a search gives up on the Order after passing this many nodes that are newer than it
cdef uint64_t ORDER_MIN = 256           # minimum number of keys for an Order; a search among fewer is short
cdef uint64_t JUMPS_BEFORE_SCOUTS = 24  # a cursor sends out scouts after this many moves to a distant node since its seek
cdef uint64_t SCOUTED_BYTES_MIN = 4 << 20   # minimum size of a memtable whose cursors have scouts
_KNOBS = {
    "RADIX_MIN": <size_t>&RADIX_MIN,
    "ORDER_STEPS_MAX": <size_t>&ORDER_STEPS_MAX,
    "ORDER_MIN": <size_t>&ORDER_MIN,
    "JUMPS_BEFORE_SCOUTS": <size_t>&JUMPS_BEFORE_SCOUTS,
    "SCOUTED_BYTES_MIN": <size_t>&SCOUTED_BYTES_MIN,
}


# -- search -----------------------------------------------------------------------------------------------------------
cdef struct Search:
    Node* node                      # the last one known to be smaller than the key
    Node* after                     # its successor, at the level that was walked last
    Node* bound                     # a node that is not smaller than the key; a lower level that reaches it need not compare it again

cdef inline uint64_t _head(const uint8_t* key, size_t size, size_t start) noexcept nogil:
    """Return eight bytes of a key from `start` on, padded with zeros, as a number that sorts like them."""
    cdef uint64_t head = 0
    cdef size_t i
    if start + 8 <= size:
        memcpy(&head, key + start, 8)
        return nokv_big_endian(head)
    for i in range(start, start + 8):
        head = (head << 8) | (key[i] if i < size else 0)
    return head

cdef inline bint _is_below(Node* node, const uint8_t* key, size_t size) noexcept nogil:
    """Return True if the node's key is smaller than `key`.

    Short keys are compared word by word, because the wide loads of memcmp could touch one more cache line."""
    cdef const uint8_t* node_bytes = node_key(node)
    cdef size_t offset = 0, shorter = min(node_key_size(node), size)
    cdef uint64_t node_word, key_word
    if shorter >= MEMCMP_WIDTH:
        return compare_bytes(node_bytes, node_key_size(node), key, size) < 0
    while offset + 8 < shorter and memcmp(node_bytes + offset, key + offset, 8) == 0:  # compiles to one comparison
        offset += 8
    if shorter >= 8:                # the last word overlaps bytes that are known to be equal
        offset = min(offset, shorter - 8)
    node_word = _head(node_bytes, shorter, offset)
    key_word = _head(key, shorter, offset)
    return node_word < key_word if node_word != key_word else node_key_size(node) < size

cdef inline void _prefetch_node(Node* node) noexcept nogil:
    """Prefetch what a search reads: the two lowest links, and the start of the key. `node` may be NULL."""
    nokv_prefetch(<void*>(<size_t>node - 2 * LINK_BYTES))
    nokv_prefetch(<void*>(<size_t>node + sizeof(Node) + KEY_PREFETCH_BYTES - 1))

cdef inline uint64_t _heads_below(const Order* order, uint64_t head) noexcept nogil:
    """Return the number of the Order's heads that are below `head`.

    This binary search has no branch that depends on the heads, so the processor mispredicts nothing. Each round prefetches both
    places that the next one may probe."""
    cdef uint64_t low = 0, remaining = order.count, half
    while remaining > 1:
        half = remaining // 2
        nokv_prefetch(&order.heads[low + half // 2])
        nokv_prefetch(&order.heads[low + half + half // 2])
        low += half * (order.heads[low + half - 1] < head)
        remaining -= half
    return low + (order.heads[low] < head)

cdef uint64_t _count_below(const Order* order, const uint8_t* key, size_t size) noexcept nogil:
    """Return the number of the Order's nodes that are smaller than the key."""
    cdef uint64_t low, high, middle, head
    cdef int difference = memcmp(key, order.prefix, min(size, order.common))
    # A key without the common prefix is below or above all of the nodes.
    if difference != 0 or size < order.common:
        return order.count if difference > 0 else 0
    head = _head(key, size, order.common)
    low = _heads_below(order, head)
    if low == order.count or order.heads[low] != head:
        return low
    # The nodes in [low, high) have the same head as the key, so only their whole keys can decide.
    high = order.count if head == UINT64_MAX else _heads_below(order, head + 1)
    while low < high:
        middle = low + (high - low) // 2
        if _is_below(order.nodes[middle], key, size):
            low = middle + 1
        else:
            high = middle
    return low

cdef inline void _start_from_order(Table* t, Search* s, const Order* order, const uint8_t* key, size_t size) noexcept nogil:
    """Start a search between the two nodes of the Order that surround the key."""
    cdef uint64_t below = _count_below(order, key, size)
    s.node = order.nodes[below - 1] if below else t.head
    s.bound = order.nodes[below] if below < order.count else NULL
    s.after = NULL
    _prefetch_node(s.node)

cdef inline bint _try_walk_order(Search* s, const uint8_t* key, size_t size) noexcept nogil:
    """Like `_walk_level`, for the top level of a search that began in the Order.

    Return False if too many nodes were linked here since the Order was built. A search from the top of the list is faster
    then."""
    cdef int steps
    s.after = node_next(s.node, ORDER_LEVEL)
    for steps in range(ORDER_STEPS_MAX):
        if s.after == NULL or s.after == s.bound:
            return True
        _prefetch_node(s.after)
        _prefetch_node(node_next(s.node, ORDER_LEVEL - 1))
        if not _is_below(s.after, key, size):
            s.bound = s.after
            return True
        s.node = s.after
        s.after = node_next(s.node, ORDER_LEVEL)
    return False

cdef inline void _walk_level(Search* s, const uint8_t* key, size_t size, int level) noexcept nogil:
    """Advance on one level until `s.node` is its last node below the key, and `s.after` the next one or NULL."""
    s.after = node_next(s.node, level)
    while s.after != NULL and s.after != s.bound:
        _prefetch_node(s.after)
        if level > 0:               # prefetch the next level too, so that two cache misses overlap
            _prefetch_node(node_next(s.node, level - 1))
        if not _is_below(s.after, key, size):
            s.bound = s.after
            break
        s.node = s.after
        s.after = node_next(s.node, level)

cdef Node* _find(Table* t, const uint8_t* key, size_t size) noexcept nogil:
    """Return the first node >= key, or NULL.

    A *landing* is the address of the node that an earlier search has found, below some bits of its target's hash. It is only a
    guess, which two comparisons confirm. So writers need not know of it, and any reader may replace it."""
    cdef const Order* order = <Order*>nokv_load_acquire(<void**>&t.order)
    if order == NULL:
        return _search(t, order, key, size)
    cdef uint64_t hash = filter_hash(key, size), tag = hash & ~POINTER_MASK
    cdef void** place = <void**>&order.landings[<uint32_t>hash * order.count >> 32]
    cdef size_t landing = <size_t>nokv_load_acquire(place)
    cdef Node* node = <Node*>(landing & POINTER_MASK)
    if landing & ~POINTER_MASK == tag and node != NULL and not _is_below(node, key, size) \
            and _is_below(<Node*>nokv_load_acquire(<void**>&node.previous), key, size):
        return node
    node = _search(t, order, key, size)
    nokv_store_release(place, <void*>(tag | <size_t>node))
    return node

cdef inline Node* _search(Table* t, const Order* order, const uint8_t* key, size_t size) noexcept nogil:
    """Like `_find`, without the landings. `order` may be NULL."""
    cdef Search s
    cdef int level = ORDER_LEVEL        # the lowest level that has been walked
    if order != NULL:
        _start_from_order(t, &s, order, key, size)
    if order == NULL or not _try_walk_order(&s, key, size):
        level = t.height
        s.node = t.head
        s.bound = s.after = NULL
    while level > 0:
        level -= 1
        _walk_level(&s, key, size, level)
    return s.after

cdef void renew_order(Table* t, uint64_t linked) noexcept nogil:
    cdef uint64_t count = 0, i
    cdef Node* node
    cdef Order* order
    # Rebuilding only after a growth by half bounds both the total work and the memory of the old Orders.
    if linked < ORDER_MIN or (t.order != NULL and linked < t.order.made + t.order.made // 2):
        return
    node = node_next(t.head, ORDER_LEVEL)
    while node != NULL:
        count += 1
        node = node_next(node, ORDER_LEVEL)
    if count == 0:
        return

    # One allocation holds the struct and its arrays. Without memory, searches just keep using the old Order.
    cdef size_t size = sizeof(Order) + count * (sizeof(uint64_t) + sizeof(Node*) + sizeof(size_t))
    order = <Order*>malloc(size)
    if order == NULL:
        return
    order.size = size
    order.older = t.order
    order.made = linked
    order.count = count
    order.heads = <uint64_t*>(<uint8_t*>order + sizeof(Order))
    order.nodes = <Node**>(order.heads + count)
    order.landings = <size_t*>memset(order.nodes + count, 0, count * sizeof(size_t))
    node = t.head
    for i in range(count):
        node = node_next(node, ORDER_LEVEL)
        order.nodes[i] = node

    # The nodes are sorted, so all share the common prefix of the first and the last.
    order.common = _common_prefix(order.nodes[0], node, ORDER_PREFIX)
    memcpy(order.prefix, node_key(node), order.common)
    for i in range(count):
        order.heads[i] = _head(node_key(order.nodes[i]), node_key_size(order.nodes[i]), order.common)
    nokv_store_release(<void**>&t.order, order)


# -- linking ----------------------------------------------------------------------------------------------------------
cdef inline bint _precedes(Node* node, Node* other) noexcept nogil:
    """Return True if `node` sorts before `other`. NULL, the end of a level, sorts after every node."""
    return node != NULL and _is_below(node, node_key(other), node_key_size(other))

cdef void _link_sorted(Table* t, SortItem* items, uint64_t count) noexcept nogil:
    """Link sorted nodes with a finger search: each search starts where the previous one ended."""
    cdef Node* before[HEIGHT_MAX]   # on each level, the last node that is known to be smaller
    cdef Node* node
    cdef Node* after
    cdef Node* bound                # compared already, and not smaller
    cdef int level
    cdef bint moved
    cdef uint64_t i
    for level in range(HEIGHT_MAX):
        before[level] = t.head
    for i in range(count):
        node = items[i].node
        if i + LINK_AHEAD < count:
            nokv_prefetch(items[i + LINK_AHEAD].node)
            nokv_prefetch(<uint8_t*>items[i + LINK_AHEAD].node + CACHE_LINE)

        # 1. Climb to the first level whose next node is not smaller. From there up, `before` is still right. The first search
        # has no finger yet, and starts at the top.
        level = 0 if i else t.height
        bound = NULL
        while level < t.height:
            after = node_next(before[level], level)
            if not _precedes(after, node):
                bound = after
                break
            level += 1

        # 2. Descend. Once a level has advanced, its node is a better start for the levels below than their own.
        moved = False
        while level > 0:
            level -= 1
            if moved:
                before[level] = before[level + 1]
            after = node_next(before[level], level)
            while after != NULL and after != bound:
                if level > 0:
                    nokv_prefetch(<uint8_t*>node_next(before[level], level - 1) + sizeof(Node))
                if not _precedes(after, node):
                    bound = after
                    break
                before[level] = after
                after = node_next(after, level)
                moved = True
        link_node(t, node, before)

cdef struct Insertion:              # the search for the place of one new node
    Search search                   # `after` has been prefetched and is compared next, unless it is NULL
    Node* node                      # the new node
    int level                       # the level being walked, or -1 at the end
    Node* before[HEIGHT_MAX]        # its predecessor on each level that has been walked

cdef inline bint _compare_once(Insertion* insertion) noexcept nogil:
    """Make one comparison, and prefetch the node for the next one. Return False if the search has ended."""
    cdef Search* s = &insertion.search
    if _precedes(s.after, insertion.node):
        s.node = s.after
    elif s.after != NULL:
        s.bound = s.after
    # Descend past the levels whose next node needs no comparison.
    while insertion.level >= 0:
        s.after = node_next(s.node, insertion.level)
        if s.after != NULL and s.after != s.bound:
            _prefetch_node(s.after)
            return True
        insertion.before[insertion.level] = s.node
        insertion.level -= 1
    return False

cdef bint _are_scattered(const Order* order, SortItem* items, uint64_t count) noexcept nogil:
    """Return True if the sorted nodes lie so far apart that interleaved searches beat a finger search.

    The new nodes count as close together if they outnumber the Order's nodes, or if no node of the Order falls within a sample
    of successive new nodes."""
    if count > order.count:
        return False
    if count < 2 * SAMPLE_NODES:
        return True
    cdef SortItem* run = items + count // 4
    cdef uint64_t below = _count_below(order, node_key(run.node), node_key_size(run.node))
    return below < order.count and _precedes(order.nodes[below], run[SAMPLE_NODES - 1].node)

cdef bint _try_link_scattered(Table* t, SortItem* items, int count) noexcept nogil:
    """Link up to INTERLEAVED sorted nodes, whose searches begin in the Order and take turns.

    Return False, and link nothing, if a search passes too many nodes that are newer than the Order."""
    cdef Insertion[INTERLEAVED] insertions
    cdef Insertion* running[INTERLEAVED]
    cdef Insertion* insertion
    cdef int i, continuing, unfinished = count, rounds = 0

    # 1. Start all searches.
    for i in range(count):
        insertion = running[i] = &insertions[i]
        insertion.node = items[i].node
        if node_height(insertion.node) > ORDER_LEVEL + 1:  # it needs predecessors on levels that the Order skips
            insertion.search = Search(node=t.head, after=NULL, bound=NULL)
            insertion.level = HEIGHT_MAX - 1
        else:
            _start_from_order(t, &insertion.search, t.order, node_key(insertion.node), node_key_size(insertion.node))
            insertion.level = ORDER_LEVEL

    # 2. In each round, every search makes one comparison. Those that have not ended move to the front of `running`.
    while unfinished:
        continuing = 0
        for i in range(unfinished):
            insertion = running[continuing] = running[i]
            # Give up if a search that began in the Order is still on its first level.
            if rounds > ORDER_STEPS_MAX and insertion.level == ORDER_LEVEL and node_height(insertion.node) <= ORDER_LEVEL + 1:
                return False
            continuing += _compare_once(insertion)      # adds 1 unless the search has ended
        unfinished = continuing
        rounds += 1

    # 3. Link from the greatest node down, because a greater node does not change the predecessors of a smaller one.
    for i in reversed(range(count)):
        link_node(t, insertions[i].node, insertions[i].before)
    return True


# -- sorting ----------------------------------------------------------------------------------------------------------
cdef inline bint _sorts_before(SortItem* a, SortItem* b) noexcept nogil:
    if a.head != b.head:
        return a.head < b.head
    return compare_bytes(node_key(a.node), node_key_size(a.node), node_key(b.node), node_key_size(b.node)) < 0

cdef SortItem* _sort(SortItem* items, SortItem* spare, uint64_t count) noexcept nogil:
    """Sort with a bottom-up merge sort, using `spare` as the second buffer. Return the buffer that has the result."""
    cdef SortItem* merged
    cdef SortItem item
    cdef uint64_t width = INSERTION_RUN, low, middle, high, i, j, out

    # 1. Sort short runs by insertion.
    low = 0
    while low < count:
        high = min(low + <uint64_t>INSERTION_RUN, count)
        for i in range(low + 1, high):
            item = items[i]
            j = i
            while j > low and _sorts_before(&item, &items[j - 1]):
                items[j] = items[j - 1]
                j -= 1
            items[j] = item
        low = high

    # 2. Merge pairs of runs into the other buffer, until one run is left.
    while width < count:
        low = 0
        while low < count:
            if low % YIELD_EVERY == 0 and count >= YIELD_EVERY:
                nokv_pass()
            middle = min(low + width, count)
            high = min(middle + width, count)
            if middle == high or not _sorts_before(&items[middle], &items[middle - 1]):
                # There is only one run, or the two are in order already, as they are after ascending writes.
                memcpy(spare + low, items + low, (high - low) * sizeof(SortItem))
            else:
                i = low
                j = middle
                out = low
                while i < middle and j < high:
                    if _sorts_before(&items[j], &items[i]):
                        spare[out] = items[j]
                        j += 1
                    else:
                        spare[out] = items[i]
                        i += 1
                    out += 1
                memcpy(spare + out, items + i, (middle - i) * sizeof(SortItem))
                out += middle - i
                memcpy(spare + out, items + j, (high - j) * sizeof(SortItem))
            low = high
        merged = spare
        spare = items
        items = merged
        width *= 2
    return items

cdef struct Counts:                 # for a radix sort; all levels of the recursion share one
    uint32_t counts[8][256]

cdef SortItem* _sort_by_head(SortItem* items, SortItem* spare, uint64_t count, Counts* scratch) noexcept nogil:
    """Sort by the heads alone, with a radix sort that uses `spare` as the second buffer. Return the buffer that has the result."""
    cdef uint64_t i, differing = 0
    cdef uint32_t total, bucket_size
    cdef int byte, digit
    cdef SortItem* sorted_items

    # 1. Count the values of each byte, and find the bits in which the heads differ.
    memset(scratch, 0, sizeof(Counts))
    for i in range(count):
        differing |= items[i].head ^ items[0].head
        for byte in range(8):
            scratch.counts[byte][(items[i].head >> (8 * byte)) & 255] += 1

    # 2. Distribute the items by each byte, least significant first. A byte that all heads share needs no pass.
    for byte in range(8):
        if ((differing >> (8 * byte)) & 255) == 0:
            continue
        total = 0                       # each count becomes the index at which its bucket begins
        for digit in range(256):
            bucket_size = scratch.counts[byte][digit]
            scratch.counts[byte][digit] = total
            total += bucket_size
        for i in range(count):
            if i % YIELD_EVERY == 0:
                nokv_pass()
            digit = (items[i].head >> (8 * byte)) & 255
            spare[scratch.counts[byte][digit]] = items[i]
            scratch.counts[byte][digit] += 1
        sorted_items = spare
        spare = items
        items = sorted_items
    return items

cdef size_t _common_prefix(Node* a, Node* b, size_t most) noexcept nogil:
    """Return the length of the common prefix of both keys, up to `most`."""
    cdef size_t k = 0
    most = min(most, min(node_key_size(a), node_key_size(b)))
    while k + 8 <= most and memcmp(node_key(a) + k, node_key(b) + k, 8) == 0:    # compiles to one comparison
        k += 8
    while k < most and node_key(a)[k] == node_key(b)[k]:
        k += 1
    return k

cdef void _set_heads(SortItem* items, uint64_t count) noexcept nogil:
    """Set the head of each item, after the prefix that all their keys share."""
    cdef Node* first = items[0].node
    cdef Node* node
    cdef uint64_t i = 0
    # Guess the common prefix from the first and the last key, which saves a pass over the nodes. The loop corrects it.
    cdef size_t common = _common_prefix(first, items[count - 1].node, node_key_size(first))
    while i < count:
        if i % YIELD_EVERY == YIELD_EVERY - 1:
            nokv_pass()
        node = items[i].node
        if node_key_size(node) < common or memcmp(node_key(node), node_key(first), common) != 0:
            # The guess was too long. Find the true prefix, and compute the heads again. This happens at most once.
            for i in range(count):
                common = _common_prefix(first, items[i].node, common)
            i = 0
            node = first
        items[i].head = _head(node_key(node), node_key_size(node), common)
        i += 1

cdef SortItem* _sort_by_key(SortItem* items, SortItem* spare, uint64_t count, int depth, Counts* scratch) noexcept nogil:
    """Like `_sort`, for items whose heads need not be set. `depth` is the level of the recursion.

    Keys with equal heads, such as paths or the entries of an index, get new heads after the longer prefix that they share, and are
    sorted in the same way. That visits each node once for each such step, where a comparison of whole keys visits two."""
    cdef SortItem* run
    cdef uint64_t first = 0, end
    _set_heads(items, count)
    if count < RADIX_MIN or depth == RADIX_DEPTH_MAX:
        return _sort(items, spare, count)
    if _sort_by_head(items, spare, count, scratch) == spare:
        items, spare = spare, items
    while first < count:
        end = first + 1
        while end < count and items[end].head == items[first].head:
            end += 1
        if end - first > 1:
            run = _sort_by_key(items + first, spare + first, end - first, depth + 1, scratch)
            if run != items + first:
                memcpy(items + first, run, (end - first) * sizeof(SortItem))
        first = end
    return items

cdef SortItem* sort_nodes(Node* latest, uint64_t count, SortItem* items) noexcept nogil:
    """Sort the `count` pending nodes from `latest` on, and return them within `items`, which has room for twice as many."""
    cdef uint64_t i = count
    cdef Node* node = latest
    cdef Counts scratch
    while i > 0:                        # in insertion order, which may be sorted already
        i -= 1
        if i % YIELD_EVERY == YIELD_EVERY - 1:
            nokv_pass()
        items[i].node = node
        node = node_before(node)
    return _sort_by_key(items, items + count, count, 0, &scratch)

cdef void settle_nodes(Table* t, Node* latest, uint64_t count, SortItem* items) noexcept nogil:
    """Sort the `count` pending nodes from `latest` on and link them. `items` has room for twice as many."""
    cdef int batch
    items = sort_nodes(latest, count, items)
    if t.order != NULL and _are_scattered(t.order, items, count):
        while count:
            batch = <int>min(count, <uint64_t>INTERLEAVED)
            if not _try_link_scattered(t, items, batch):
                break
            items += batch
            count -= batch
    # This links whatever the interleaved searches have left.
    _link_sorted(t, items, count)


# -- cursors ----------------------------------------------------------------------------------------------------------
cdef struct Scouts:
    uint64_t jumps                  # the cursor's moves to a distant node since its seek
    uint64_t steps                  # the nodes that the scouts have passed, or 0 until they are sent out
    Node* frontier                  # the next node of level 1 whose stretch has no scout yet, or NULL at the end
    Node* nodes[SCOUTS]             # the node that each scout has prefetched, or NULL

cdef struct CursorState:            # the state of a cursor; it follows the Cursor in one allocation
    Table* table
    Node* node
    Entry* entry
    uint64_t packed                 # the entry's version when the cursor reached it; an overwrite may have changed it since
    uint64_t newest                 # the table's newest sequence when the cursor was created
    uint8_t* key                    # prefix || trailer
    size_t capacity
    Search search                   # the prefetching search for the next seek
    int prefetched_level            # the level that this search has reached, or NOT_PREFETCHED
    bint has_scouts
    Scouts scouts
    Node** nodes                    # flush cursors only: all nodes, in order
    uint64_t count
    uint64_t index                  # of the current node in `nodes`

cdef Cursor* new_cursor(Table* t) noexcept nogil:
    """Return a cursor over the linked nodes, or NULL if memory runs out. It shows every version of every key."""
    cdef Cursor* c = <Cursor*>calloc(1, sizeof(Cursor) + sizeof(CursorState))
    cdef CursorState* w
    if c == NULL:
        return NULL
    w = <CursorState*>(<uint8_t*>c + sizeof(Cursor))
    w.table = t
    w.newest = t.largest_sequence
    w.has_scouts = t.used >= SCOUTED_BYTES_MIN
    w.prefetched_level = NOT_PREFETCHED
    c.impl = w
    c.ops = &_ops
    return c

cdef Cursor* new_flush_cursor(Table* t, Node** nodes, uint64_t count) noexcept nogil:
    """Return a cursor over `nodes`, which are all nodes of the table in order. This takes ownership of the array, even if it
    fails."""
    cdef Cursor* c = new_cursor(t)
    if c == NULL:
        free(nodes)
        return NULL
    c.ops = &_flush_ops
    (<CursorState*>c.impl).nodes = nodes
    (<CursorState*>c.impl).count = count
    return c

cdef inline void _prefetch_entry(Node* node) noexcept nogil:
    """Prefetch a node from its lowest link to the end of a short value."""
    cdef size_t line
    for line in range(ENTRY_PREFETCH_LINES):
        nokv_prefetch(<void*>(<size_t>node - LINK_BYTES + CACHE_LINE * line))

cdef void _set_position(Cursor* c, Node* node, Entry* entry) noexcept nogil:
    """Set the cursor's position to (node, entry). NULL makes the cursor invalid."""
    cdef CursorState* w = <CursorState*>c.impl
    cdef size_t size, key_size
    cdef uint8_t* larger
    if node == NULL or entry == NULL:
        c.valid = False
        return
    key_size = node_key_size(node)
    size = key_size + TRAILER_SIZE
    if size > w.capacity:
        larger = <uint8_t*>realloc(w.key, size * 2)
        if larger == NULL:
            c.valid = False
            c.status = CURSOR_NO_MEMORY
            return
        w.key = larger
        w.capacity = size * 2
    # A node stores its key without a trailer, so the cursor assembles the internal key. Between two versions of one key, only
    # the trailer changes.
    if node != w.node or c.key.size != size or not c.valid:
        memcpy(w.key, node_key(node), key_size)
        _prefetch_entry(node_next(node, 0))         # for the next move
    w.node = node
    w.entry = entry
    w.packed = entry.packed
    put_trailer(w.key + key_size, sequence_of(entry.packed), kind_of(entry.packed))
    c.key.data = w.key
    c.key.size = size
    c.value.data = entry_value(entry)
    c.value.size = entry.value_size
    c.valid = True

cdef inline Entry* _oldest(Node* node) noexcept nogil:
    cdef Entry* entry = <Entry*>nokv_load_acquire(<void**>&node.newest)
    while entry_older(entry) != NULL:
        entry = entry_older(entry)
    return entry

cdef void _go_to_newest(Cursor* c, Node* node) noexcept nogil:
    """Enter a node going forward. NULL, the end of the list, makes the cursor invalid."""
    _set_position(c, node, <Entry*>nokv_load_acquire(<void**>&node.newest) if node != NULL else NULL)

cdef void _go_to_oldest(Cursor* c, Node* node) noexcept nogil:
    """Enter a node going backward. The sentinel at the head of the list makes the cursor invalid."""
    if node == NULL or node == (<CursorState*>c.impl).table.head:
        c.valid = False
    else:
        _set_position(c, node, _oldest(node))

cdef inline void _recall_scouts(CursorState* w) noexcept nogil:
    w.scouts.jumps = w.scouts.steps = 0

cdef inline void _step_scout(Scouts* s) noexcept nogil:
    """Let the next scout pass one node. At the end of its stretch, it takes the first one that has no scout."""
    cdef Node** place = &s.nodes[s.steps % SCOUTS]
    cdef Node* node = place[0]
    s.steps += 1
    if node == NULL or node_height(node) > 1:
        node = s.frontier
        if node == NULL:
            return
        s.frontier = node_next(node, 1)
        _prefetch_scouted(s.frontier)
    place[0] = node_next(node, 0)
    _prefetch_scouted(place[0])

cdef inline void _prefetch_scouted(Node* node) noexcept nogil:
    """Prefetch the two lowest links of a node, and the start of its key."""
    nokv_prefetch(<void*>(<size_t>node - 2 * LINK_BYTES))
    nokv_prefetch(<void*>(<size_t>node - 2 * LINK_BYTES + CACHE_LINE))

cdef inline void _scout_ahead(Scouts* s, Node* node, Node* following) noexcept nogil:
    """Account for a move from `node` to `following`. The scouts take two steps for each move until they have their lead."""
    if s.steps == 0:
        s.jumps += <size_t>following - <size_t>node > NEAR_BYTES
        if s.jumps < JUMPS_BEFORE_SCOUTS or node_height(node) == 1:
            return
        s.frontier = node_next(node, 1)
        memset(s.nodes, 0, sizeof(s.nodes))
    _step_scout(s)
    if s.steps < 2 * SCOUTS_LEAD:
        _step_scout(s)

cdef void _seek_first(Cursor* c) noexcept nogil:
    _recall_scouts(<CursorState*>c.impl)
    _go_to_newest(c, node_next((<CursorState*>c.impl).table.head, 0))

cdef void _seek_last(Cursor* c) noexcept nogil:
    _go_to_oldest(c, (<CursorState*>c.impl).table.tails[0])

cdef void _seek(Cursor* c, Slice target) noexcept nogil:
    cdef CursorState* w = <CursorState*>c.impl
    cdef size_t size = target.size - TRAILER_SIZE
    cdef uint64_t packed = read_trailer(target.data + size)
    # If `_prefetch_seek` has come down to level 0, it has already found the node.
    cdef Node* node = w.search.after if w.prefetched_level == 0 else _find(w.table, target.data, size)
    cdef Entry* entry
    w.prefetched_level = NOT_PREFETCHED
    _recall_scouts(w)
    _prefetch_entry(node)
    if node != NULL and node_key_size(node) == size and memcmp(node_key(node), target.data, size) == 0:
        # This is the target's own key. Pass its newer versions, and go on to the next key if no other version is left.
        entry = <Entry*>nokv_load_acquire(<void**>&node.newest)
        while entry != NULL and entry.packed > packed:
            entry = entry_older(entry)
        if entry != NULL:
            _set_position(c, node, entry)
            return
        node = node_next(node, 0)
    _go_to_newest(c, node)

cdef void _prefetch_seek(Cursor* c, Slice target, int step) noexcept nogil:
    """Advance the search for a coming seek by one level, and prefetch what the next call needs (CursorOps.ask).

    Step 0 searches the Order, and steps 1 to 3 walk the levels from ORDER_LEVEL down to 0."""
    cdef CursorState* w = <CursorState*>c.impl
    cdef Search* s = &w.search
    cdef size_t size = target.size - TRAILER_SIZE
    cdef int level = ORDER_LEVEL + 1 - step
    cdef const Order* order
    if step == 0:
        w.prefetched_level = NOT_PREFETCHED
        order = <Order*>nokv_load_acquire(<void**>&w.table.order)      # it may be replaced without the GIL
        if order != NULL:
            w.prefetched_level = level
            _start_from_order(w.table, s, order, target.data, size)
            nokv_prefetch(<uint8_t*>s.node - LINK_BYTES * level)
        return
    # The search has not begun if there is no Order, and it may have given up. The seek then searches by itself.
    if w.prefetched_level != level + 1:
        return
    if level == ORDER_LEVEL:
        if not _try_walk_order(s, target.data, size):
            w.prefetched_level = NOT_PREFETCHED
            return
    else:
        _walk_level(s, target.data, size, level)
    w.prefetched_level = level
    if level > 0:
        s.after = node_next(s.node, level - 1)
    if s.after != NULL:
        nokv_prefetch(s.after)
        nokv_prefetch(<uint8_t*>s.after + CACHE_LINE)

cdef void _move_next(Cursor* c) noexcept nogil:
    cdef CursorState* w = <CursorState*>c.impl
    cdef Entry* older = entry_older(w.entry)
    if older != NULL:
        _set_position(c, w.node, older)
    else:
        if w.has_scouts:
            _scout_ahead(&w.scouts, w.node, node_next(w.node, 0))
        _go_to_newest(c, node_next(w.node, 0))

cdef void _move_prev(Cursor* c) noexcept nogil:
    """Move to the next newer version of the key, or else to the oldest version of the key before it.

    A chain only leads to older versions, so this walks it from the front. It compares versions and not pointers, because a
    writer may have replaced or unlinked the current entry."""
    cdef CursorState* w = <CursorState*>c.impl
    cdef Entry* entry = <Entry*>nokv_load_acquire(<void**>&w.node.newest)
    cdef Entry* newer = NULL
    while entry != NULL and entry.packed > w.packed:
        newer = entry
        entry = entry_older(entry)
    if newer != NULL:
        _set_position(c, w.node, newer)
    else:
        _go_to_oldest(c, <Node*>nokv_load_acquire(<void**>&w.node.previous))

cdef inline bint _is_deleted(Node* node, uint64_t sequence) noexcept nogil:
    """Return True if the node has a delete, or nothing, for a reader at `sequence`."""
    cdef Entry* entry = <Entry*>nokv_load_acquire(<void**>&node.newest)
    while entry != NULL and sequence_of(entry.packed) > sequence:
        entry = entry_older(entry)
    return entry == NULL or kind_of(entry.packed) == KIND_DELETE

cdef inline bint _comes_before(Node* node, Slice rival, bint backward) noexcept nogil:
    """Return True if a walk in this direction leaves the node's key before it reaches that of the internal key `rival`."""
    cdef int order = compare_bytes(node_key(node), node_key_size(node), rival.data, rival.size - TRAILER_SIZE)
    return order > 0 if backward else order < 0

cdef size_t pass_deletes(Cursor* c, uint64_t sequence, Slice rival, size_t most, bint backward) noexcept nogil:
    if c.ops != &_ops:
        return 0
    cdef CursorState* w = <CursorState*>c.impl
    cdef Node* node = w.node
    cdef Node* end = w.table.head if backward else NULL
    cdef Node* following
    cdef size_t count = 0
    while count < most and _is_deleted(node, sequence) and (rival.size == 0 or _comes_before(node, rival, backward)):
        following = <Node*>nokv_load_acquire(<void**>&node.previous) if backward else node_next(node, 0)
        if following == end:
            break
        if w.has_scouts and not backward:
            _scout_ahead(&w.scouts, node, following)
        node = following
        count += 1
    if count and backward:
        _go_to_oldest(c, node)
    elif count:
        _go_to_newest(c, node)
    return count

cdef void _flush_go_to(Cursor* c, uint64_t index) noexcept nogil:
    """Move a flush cursor to the newest version of the node at this index, and prefetch a later node."""
    cdef CursorState* w = <CursorState*>c.impl
    cdef uint8_t* ahead
    w.index = index
    if index + FLUSH_AHEAD < w.count:
        ahead = <uint8_t*>w.nodes[index + FLUSH_AHEAD]
        nokv_prefetch(ahead)
        nokv_prefetch(ahead + CACHE_LINE)
        nokv_prefetch(ahead + 2 * CACHE_LINE)
    _go_to_newest(c, w.nodes[index] if index < w.count else NULL)

cdef void _flush_seek_first(Cursor* c) noexcept nogil:
    _flush_go_to(c, 0)

cdef void _flush_next(Cursor* c) noexcept nogil:
    cdef CursorState* w = <CursorState*>c.impl
    cdef Entry* older = entry_older(w.entry)
    if older != NULL:
        _set_position(c, w.node, older)
    else:
        _flush_go_to(c, w.index + 1)

cdef void _flush_seek(Cursor* c, Slice target) noexcept nogil:
    cdef CursorState* w = <CursorState*>c.impl
    cdef uint64_t low = 0, high = w.count, middle
    cdef size_t size = target.size - TRAILER_SIZE
    while low < high:
        middle = low + (high - low) // 2
        if compare_bytes(node_key(w.nodes[middle]), node_key_size(w.nodes[middle]), target.data, size) < 0:
            low = middle + 1
        else:
            high = middle
    _flush_go_to(c, low)
    if c.valid and node_key_size(w.node) == size and memcmp(node_key(w.node), target.data, size) == 0:
        # This is the target's own key, so pass its newer versions.
        while c.valid and w.node == w.nodes[low] and w.packed > read_trailer(target.data + size):
            _flush_next(c)

cdef void _flush_seek_last(Cursor* c) noexcept nogil:
    cdef CursorState* w = <CursorState*>c.impl
    w.index = w.count - 1           # a flush cursor is never empty
    _go_to_oldest(c, w.nodes[w.index])

cdef void _flush_prev(Cursor* c) noexcept nogil:
    """Like `_move_prev`. The table takes no more writes, so the current entry is still in its chain."""
    cdef CursorState* w = <CursorState*>c.impl
    cdef Entry* entry = w.node.newest
    cdef Entry* newer = NULL
    while entry != w.entry:
        newer = entry
        entry = entry_older(entry)
    if newer != NULL:
        _set_position(c, w.node, newer)
    elif w.index == 0:
        c.valid = False
    else:
        w.index -= 1
        _go_to_oldest(c, w.nodes[w.index])

cdef void _reset(Cursor* c) noexcept nogil:
    cdef CursorState* w = <CursorState*>c.impl
    c.valid = False
    w.newest = UINT64_MAX           # the next scan will also see entries that are added meanwhile
    w.has_scouts = w.table.used >= SCOUTED_BYTES_MIN

cdef void _destroy(Cursor* c) noexcept nogil:
    free((<CursorState*>c.impl).nodes)
    free((<CursorState*>c.impl).key)
    free(c)

cdef uint64_t _newest(Cursor* c, Slice low, Slice high) noexcept nogil:
    cdef CursorState* w = <CursorState*>c.impl
    return w.table.largest_sequence if w.newest == UINT64_MAX else w.newest

cdef CursorOps _ops
_ops.newest = _newest
_ops.ask = _prefetch_seek
_ops.seek_first = _seek_first
_ops.seek_last = _seek_last
_ops.seek = _seek
_ops.next = _move_next
_ops.prev = _move_prev
_ops.reset = _reset
_ops.destroy = _destroy

cdef CursorOps _flush_ops
_flush_ops.newest = _newest
_flush_ops.seek_first = _flush_seek_first
_flush_ops.seek_last = _flush_seek_last
_flush_ops.seek = _flush_seek
_flush_ops.next = _flush_next
_flush_ops.prev = _flush_prev
_flush_ops.reset = _reset
_flush_ops.destroy = _destroy
