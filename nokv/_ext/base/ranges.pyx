"""Builds, merges, cuts and stores the fragments of range deletes (docs/internals/formats/sst.md).

The cursor that skips the deleted entries is in read/rangetombstones.pyx.

The bounds of all ranges are the *points*, and the keys between two neighbouring points are a *piece*. A *fragment* is a run of
pieces that the same sequences cover. A list is a sorted array of fragments, which do not overlap.

Overlapping ranges are cut at each other's bounds. A "stripe" is a set of sequences that the same snapshots see. Of the
sequences that cover one piece, only the newest in each stripe matters. So n ranges make at most 2n - 1 fragments, each
with at most one sequence per stripe. Each stripe is painted onto the pieces from its newest range to its oldest. Pieces
that are already painted are skipped with union-find, so nested ranges cost no more than others.

A list never changes and its references are counted atomically, so any thread may use it.
"""

from libc.stdint cimport INT32_MAX, UINT64_MAX, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc, qsort, realloc
from libc.string cimport memcpy, memset

from nokv._ext.base.codec cimport VARINT_SIZE_MAX, Reader, left, put_varint, read_bytes, read_varint, reader
from nokv._ext.base.cursor cimport Slice, compare_bytes

from nokv.errors import Corruption, UsageError

cdef extern from *:
    """
    static inline int nokv_add_reference(int* counter, int by) { return __atomic_add_fetch(counter, by, __ATOMIC_ACQ_REL); }
    """
    int nokv_add_reference(int* counter, int by) noexcept nogil

cdef uint64_t SEQUENCE_LIMIT = <uint64_t>1 << 56


cdef struct Span:                       # a range delete that covers the pieces [low, high)
    uint64_t sequence
    uint64_t stripe
    uint32_t low
    uint32_t high

cdef struct Paint:                      # the newest sequence of one stripe that covers one piece
    uint64_t sequence
    uint32_t piece

cdef struct Paints:                     # a growing array
    Paint* items
    size_t count
    size_t room


# -- lists ------------------------------------------------------------------------------------------------------------
cdef RangeList* ranges_retain(RangeList* list) noexcept nogil:
    if list != NULL:
        nokv_add_reference(&list.references, 1)
    return list


cdef void ranges_release(RangeList* list) noexcept nogil:
    if list != NULL and nokv_add_reference(&list.references, -1) == 0:
        free(list)


cdef RangeList* new_list(size_t fragments, size_t sequences, size_t key_bytes, uint8_t** keys) noexcept nogil:
    """Allocate a list in one block, and set *keys to the room for its key bytes. Return NULL if there is no memory."""
    cdef size_t slices = fragments * sizeof(Slice)
    cdef size_t size = sizeof(RangeList) + 2 * slices + sequences * sizeof(uint64_t) + (fragments + 1) * sizeof(uint32_t) + key_bytes
    cdef uint8_t* p
    cdef RangeList* list
    if fragments > <size_t>INT32_MAX or sequences > <size_t>INT32_MAX:
        return NULL
    p = <uint8_t*>malloc(size)
    if p == NULL:
        return NULL
    list = <RangeList*>p
    memset(list, 0, sizeof(RangeList))
    list.references = 1
    list.count = <uint32_t>fragments
    list.sequence_count = <uint32_t>sequences
    list.size = size
    p += sizeof(RangeList)
    list.starts = <Slice*>p
    p += slices
    list.ends = <Slice*>p
    p += slices
    list.sequences = <uint64_t*>p
    p += sequences * sizeof(uint64_t)
    list.first = <uint32_t*>p
    list.first[fragments] = <uint32_t>sequences
    keys[0] = p + (fragments + 1) * sizeof(uint32_t)
    return list


cdef void note_sequences(RangeList* list) noexcept nogil:
    """Set the smallest and the largest sequence of a list that has just been filled."""
    cdef uint32_t i
    list.smallest_sequence = UINT64_MAX if list.sequence_count else 0
    for i in range(list.sequence_count):
        if list.sequences[i] > list.largest_sequence:
            list.largest_sequence = list.sequences[i]
        if list.sequences[i] < list.smallest_sequence:
            list.smallest_sequence = list.sequences[i]


cdef int compare_points(const void* a, const void* b) noexcept nogil:
    return compare_bytes((<Slice*>a).data, (<Slice*>a).size, (<Slice*>b).data, (<Slice*>b).size)


cdef int newest_first(const void* a, const void* b) noexcept nogil:
    cdef uint64_t x = (<Span*>a).sequence
    cdef uint64_t y = (<Span*>b).sequence
    return -1 if x > y else (1 if x < y else 0)


cdef uint32_t point_at(const Slice* points, uint32_t count, Slice wanted) noexcept nogil:
    """Return the index of `wanted` among the sorted points."""
    cdef uint32_t low = 0
    cdef uint32_t high = count
    cdef uint32_t middle
    while low < high:
        middle = low + (high - low) // 2
        if compare_bytes(points[middle].data, points[middle].size, wanted.data, wanted.size) < 0:
            low = middle + 1
        else:
            high = middle
    return low


cdef uint64_t stripe_of(uint64_t sequence, const uint64_t* snapshots, size_t count) noexcept nogil:
    """Return the number of snapshots that do not see `sequence`."""
    cdef size_t low = 0
    cdef size_t high = count
    cdef size_t middle
    while low < high:
        middle = low + (high - low) // 2
        if snapshots[middle] < sequence:
            low = middle + 1
        else:
            high = middle
    return low


cdef uint32_t unpainted(uint32_t* follow, uint32_t i) noexcept nogil:
    """Return the first piece >= i that no range of the current stripe has covered yet.

    `follow` leads from a painted piece to a later one, and from any other piece to itself. The second loop compresses the
    path."""
    cdef uint32_t root = i
    cdef uint32_t after
    while follow[root] != root:
        root = follow[root]
    while follow[i] != root:
        after = follow[i]
        follow[i] = root
        i = after
    return root


cdef uint32_t distinct_points(RangeItem* items, size_t n, Slice* points) noexcept nogil:
    """Fill `points` with the starts and ends of the ranges, sorted and each once. Return their number."""
    cdef uint32_t points_count = 0
    cdef size_t i
    for i in range(n):
        points[2 * i] = items[i].start
        points[2 * i + 1] = items[i].end
    qsort(points, 2 * n, sizeof(Slice), compare_points)
    for i in range(2 * n):
        if i == 0 or compare_points(&points[i], &points[points_count - 1]) != 0:
            points[points_count] = points[i]
            points_count += 1
    return points_count


cdef bint add_paint(Paints* paints, uint64_t sequence, uint32_t piece) noexcept nogil:
    """Append a Paint. Return False if there is no memory."""
    cdef Paint* larger
    if paints.count == paints.room:
        larger = <Paint*>realloc(paints.items, (paints.room * 2 + 16) * sizeof(Paint))
        if larger == NULL:
            return False
        paints.items = larger
        paints.room = paints.room * 2 + 16
    paints.items[paints.count] = Paint(sequence=sequence, piece=piece)
    paints.count += 1
    return True


cdef bint paint_spans(const Span* spans, size_t n, uint32_t points_count, bint bottom, Paints* paints) noexcept nogil:
    """Give each piece the newest sequence of each stripe. `spans` are sorted newest first. Return False if there is no memory."""
    cdef uint32_t* follow = <uint32_t*>malloc((<size_t>points_count + 1) * sizeof(uint32_t))        # see `unpainted`
    cdef bint enough_memory = follow != NULL
    cdef uint32_t piece, k
    cdef size_t i
    for i in range(n):
        if not enough_memory or (bottom and spans[i].stripe == 0):      # every snapshot sees this last stripe
            break
        if i == 0 or spans[i].stripe != spans[i - 1].stripe:            # a new stripe begins with all pieces unpainted
            for k in range(points_count):
                follow[k] = k
        piece = unpainted(follow, spans[i].low)
        while piece < spans[i].high and enough_memory:
            enough_memory = add_paint(paints, spans[i].sequence, piece)
            follow[piece] = piece + 1
            piece = unpainted(follow, piece + 1)
    free(follow)
    return enough_memory


cdef RangeList* from_paints(const Slice* points, uint32_t points_count, const Paints* paints) noexcept nogil:
    """Build a list from the painted pieces. Return NULL if there is no memory."""
    # One allocation holds two arrays: where the sequences of each piece begin, and how many of them are in place.
    cdef uint32_t* begins = <uint32_t*>calloc(2 * (<size_t>points_count + 1), sizeof(uint32_t))
    cdef uint32_t* filled
    cdef uint64_t* sequences = <uint64_t*>malloc((paints.count + 1) * sizeof(uint64_t))
    cdef RangeList* list = NULL
    cdef uint32_t piece
    cdef size_t i
    if begins != NULL and sequences != NULL:
        filled = begins + points_count + 1
        # This is a counting sort by piece. It is stable, so the sequences of each piece stay newest first.
        for i in range(paints.count):
            begins[paints.items[i].piece + 1] += 1
        for i in range(points_count):
            begins[i + 1] += begins[i]
        for i in range(paints.count):
            piece = paints.items[i].piece
            sequences[begins[piece] + filled[piece]] = paints.items[i].sequence
            filled[piece] += 1
        list = from_pieces(points, points_count, begins, sequences)
    free(begins)
    free(sequences)
    return list


cdef RangeList* ranges_build(RangeItem* items, size_t n, const uint64_t* snapshots, size_t snapshot_count, bint bottom) noexcept nogil:
    cdef Paints paints = Paints(items=NULL, count=0, room=0)
    cdef RangeList* list = NULL
    cdef uint8_t* keys = NULL
    cdef uint32_t points_count
    cdef bint enough_memory
    cdef size_t i
    if n == 0:
        return new_list(0, 0, 0, &keys)
    if n > <size_t>INT32_MAX // 2:          # each range has two points, and points are counted in 32 bits
        return NULL
    cdef Slice* points = <Slice*>malloc(2 * n * sizeof(Slice))
    cdef Span* spans = <Span*>malloc(n * sizeof(Span))
    if points != NULL and spans != NULL:
        # 1. Cut the key space at all bounds, and express each range as the pieces between two of these points.
        points_count = distinct_points(items, n, points)
        for i in range(n):
            spans[i].sequence = items[i].sequence
            spans[i].stripe = stripe_of(items[i].sequence, snapshots, snapshot_count)
            spans[i].low = point_at(points, points_count, items[i].start)
            spans[i].high = point_at(points, points_count, items[i].end)
        qsort(spans, n, sizeof(Span), newest_first)

        # 2. Paint one stripe at a time. Within a stripe, a piece keeps the first sequence that reaches it.
        enough_memory = paint_spans(spans, n, points_count, bottom, &paints)

        # 3. Join adjacent pieces with equal sequences into fragments.
        if enough_memory:
            list = from_paints(points, points_count, &paints)
    free(points)
    free(spans)
    free(paints.items)
    return list


cdef bint same_sequences(const uint32_t* begins, const uint64_t* sequences, uint32_t a, uint32_t b) noexcept nogil:
    """Return True if the pieces `a` and `b` have the same sequences."""
    cdef uint32_t i
    if begins[a + 1] - begins[a] != begins[b + 1] - begins[b]:
        return False
    for i in range(begins[a + 1] - begins[a]):
        if sequences[begins[a] + i] != sequences[begins[b] + i]:
            return False
    return True


cdef RangeList* from_pieces(const Slice* points, uint32_t points_count, const uint32_t* begins, const uint64_t* sequences) noexcept nogil:
    """Build a list, joining equal adjacent pieces. Piece i is between points i and i + 1, and has sequences[begins[i]:begins[i + 1]]."""
    cdef size_t fragments = 0, total = 0, key_bytes = 0
    cdef uint32_t i, j
    cdef uint32_t pieces = points_count - 1
    cdef RangeList* list
    cdef uint8_t* keys = NULL

    # The first pass measures the list. Each fragment is a run [i, j) of equal pieces, and a piece without a sequence is a gap.
    i = 0
    while i < pieces:
        if begins[i + 1] == begins[i]:
            i += 1
            continue
        j = i + 1
        while j < pieces and same_sequences(begins, sequences, i, j):
            j += 1
        fragments += 1
        total += begins[i + 1] - begins[i]
        key_bytes += points[i].size + points[j].size
        i = j
    list = new_list(fragments, total, key_bytes, &keys)
    if list == NULL:
        return NULL

    # The second pass finds the same fragments, and writes them.
    fragments = total = 0
    i = 0
    while i < pieces:
        if begins[i + 1] == begins[i]:
            i += 1
            continue
        j = i + 1
        while j < pieces and same_sequences(begins, sequences, i, j):
            j += 1
        list.starts[fragments] = put_key(&keys, points[i])
        list.ends[fragments] = put_key(&keys, points[j])
        list.first[fragments] = <uint32_t>total
        memcpy(list.sequences + total, sequences + begins[i], (begins[i + 1] - begins[i]) * sizeof(uint64_t))
        total += begins[i + 1] - begins[i]
        fragments += 1
        i = j
    note_sequences(list)
    return list


cdef inline Slice put_key(uint8_t** keys, Slice key) noexcept nogil:
    """Copy a key to *keys, advance that pointer, and return the copy."""
    cdef Slice copy
    copy.data = keys[0]
    copy.size = key.size
    memcpy(keys[0], key.data, key.size)
    keys[0] += key.size
    return copy


cdef RangeList* ranges_merge(RangeList** lists, int n, const uint64_t* snapshots, size_t snapshot_count, bint bottom) noexcept nogil:
    cdef size_t total = 0, filled = 0
    cdef int i
    cdef uint32_t fragment, s
    cdef RangeItem* items
    cdef RangeList* merged
    # Turn each sequence of each fragment into a range again, and build a list from those.
    for i in range(n):
        total += lists[i].sequence_count
    items = <RangeItem*>malloc((total + 1) * sizeof(RangeItem))
    if items == NULL:
        return NULL
    for i in range(n):
        for fragment in range(lists[i].count):
            for s in range(lists[i].first[fragment], lists[i].first[fragment + 1]):
                items[filled].start = lists[i].starts[fragment]
                items[filled].end = lists[i].ends[fragment]
                items[filled].sequence = lists[i].sequences[s]
                filled += 1
    merged = ranges_build(items, total, snapshots, snapshot_count, bottom)
    free(items)
    return merged


cdef RangeList* ranges_cut(RangeList* list, const Slice* lower, const Slice* upper) noexcept nogil:
    """Return the part of the list in lower <= key < upper. A NULL bound is open."""
    cdef uint32_t begin = 0
    cdef uint32_t end = list.count
    cdef uint32_t i
    cdef size_t key_bytes = 0
    cdef uint8_t* keys = NULL
    cdef Slice start, stop
    cdef RangeList* part
    if lower != NULL:
        begin = ranges_find(list, lower.data, lower.size)
    while end > begin and upper != NULL and compare_points(&list.starts[end - 1], upper) >= 0:
        end -= 1
    if end < begin:
        end = begin
    for i in range(begin, end):
        key_bytes += list.starts[i].size + list.ends[i].size
    # The bounds may replace the first start and the last end, and may be longer than those.
    if end > begin:
        key_bytes += (lower.size if lower != NULL else 0) + (upper.size if upper != NULL else 0)
    part = new_list(end - begin, list.first[end] - list.first[begin], key_bytes, &keys)
    if part == NULL:
        return NULL
    for i in range(begin, end):
        start = list.starts[i]
        stop = list.ends[i]
        if lower != NULL and compare_points(&start, lower) < 0:
            start = lower[0]
        if upper != NULL and compare_points(&stop, upper) > 0:
            stop = upper[0]
        part.starts[i - begin] = put_key(&keys, start)
        part.ends[i - begin] = put_key(&keys, stop)
        part.first[i - begin] = list.first[i] - list.first[begin]
    memcpy(part.sequences, list.sequences + list.first[begin], (list.first[end] - list.first[begin]) * sizeof(uint64_t))
    note_sequences(part)
    return part


cdef bint ranges_written(RangeList* list, Slice lower, const Slice* upper, uint64_t after) noexcept nogil:
    """Return True if a range delete after the sequence `after` overlaps lower <= key < upper. `upper` may be NULL."""
    cdef uint32_t i = ranges_find(list, lower.data, lower.size)
    while i < list.count and (upper == NULL or compare_points(&list.starts[i], upper) < 0):
        if list.sequences[list.first[i]] > after:
            return True
        i += 1
    return False


# -- for Python -------------------------------------------------------------------------------------------------------
cdef bytes as_bytes(Slice key):
    return key.data[:key.size]


cdef Slice slice_of(bytes key):
    cdef Slice s
    s.data = <const uint8_t*><const char*>key
    s.size = <size_t>len(key)
    return s


cdef class Ranges:
    def __cinit__(self):
        cdef uint8_t* keys = NULL
        self.list = new_list(0, 0, 0, &keys)        # an instance created from Python covers nothing
        if self.list == NULL:
            raise MemoryError()

    def __dealloc__(self):
        ranges_release(self.list)

    @staticmethod
    cdef Ranges make(RangeList* list):
        if list == NULL:
            raise MemoryError()
        cdef Ranges made = Ranges.__new__(Ranges)
        ranges_release(made.list)
        made.list = list
        return made

    @staticmethod
    def of(items, snapshots=(), *, bint bottom=False):
        """Build the fragments of (start, end, sequence) ranges, whose keys are family || user key. See `merged` for the options."""
        cdef list triples = [(start, end, sequence) for start, end, sequence in items]
        cdef RangeItem* c_items = <RangeItem*>malloc((len(triples) + 1) * sizeof(RangeItem))
        cdef uint64_t* c_snapshots = NULL
        cdef Py_ssize_t count = 0, i = 0
        cdef bytes start, end
        if c_items == NULL:
            raise MemoryError()
        try:
            for start, end, sequence in triples:
                if not start < end or not 0 < sequence < SEQUENCE_LIMIT:
                    raise UsageError(f"no range delete: {start!r} to {end!r} at {sequence}")
                c_items[i].start = slice_of(start)
                c_items[i].end = slice_of(end)
                c_items[i].sequence = sequence
                i += 1
            c_snapshots = sequences_of(snapshots, &count)
            return Ranges.make(ranges_build(c_items, i, c_snapshots, count, bottom))
        finally:
            free(c_items)
            free(c_snapshots)

    @staticmethod
    def merged(parts, snapshots=(), *, bint bottom=False):
        """Merge several Ranges into one, keeping only the newest of the sequences that the same snapshots see.

        With `bottom`, drop the sequences that every snapshot sees, because no older entry is left for them to hide."""
        cdef list inputs = list(parts)
        cdef RangeList** lists = <RangeList**>malloc((len(inputs) + 1) * sizeof(RangeList*))
        cdef uint64_t* c_snapshots = NULL
        cdef Py_ssize_t count = 0
        cdef Ranges part
        cdef int n = 0
        if lists == NULL:
            raise MemoryError()
        try:
            for part in inputs:
                if part is None:
                    raise UsageError("None is no list of ranges")
                lists[n] = part.list
                n += 1
            c_snapshots = sequences_of(snapshots, &count)
            return Ranges.make(ranges_merge(lists, n, c_snapshots, count, bottom))
        finally:
            free(lists)
            free(c_snapshots)

    def cut(self, bytes lower, bytes upper):
        """Return the part in lower <= key < upper. A bound of None is open."""
        cdef Slice low, high
        if lower is not None:
            low = slice_of(lower)
        if upper is not None:
            high = slice_of(upper)
        return Ranges.make(ranges_cut(self.list, NULL if lower is None else &low, NULL if upper is None else &high))

    def cover(self, bytes key not None, uint64_t sequence=(1 << 56) - 1):
        """Return the sequence of the newest range delete of `key` (family || user key) that a reader at `sequence` sees, or 0."""
        return ranges_cover(self.list, <const uint8_t*><const char*>key, len(key), sequence)

    def fragments(self):
        """Return (start, end, sequences from newest to oldest) for each fragment."""
        cdef uint32_t i, s
        cdef RangeList* ranges = self.list
        fragments = []
        for i in range(ranges.count):
            sequences = tuple([ranges.sequences[s] for s in range(ranges.first[i], ranges.first[i + 1])])
            fragments.append((as_bytes(ranges.starts[i]), as_bytes(ranges.ends[i]), sequences))
        return fragments

    @property
    def smallest(self):
        """The first covered key, or None if there are no fragments."""
        return as_bytes(self.list.starts[0]) if self.list.count else None

    @property
    def largest(self):
        """The tightest upper bound of the covered keys, or None if there are no fragments."""
        cdef bytes end
        if not self.list.count:
            return None
        end = as_bytes(self.list.ends[self.list.count - 1])
        # The end is exclusive. If it is "x\0", the largest key below it is "x". Any other end has no largest key below it.
        return end[:len(end) - 1] if end.endswith(b"\0") else end

    @property
    def smallest_sequence(self):
        return self.list.smallest_sequence

    @property
    def largest_sequence(self):
        return self.list.largest_sequence

    @property
    def size_bytes(self):
        return self.list.size

    def __len__(self):
        return self.list.count

    def encode(self):
        """Return the payload of a table's range block."""
        cdef RangeList* ranges = self.list
        cdef size_t room = VARINT_SIZE_MAX, size = 0
        cdef uint32_t i, s
        cdef uint8_t* out
        for i in range(ranges.count):
            room += 3 * VARINT_SIZE_MAX + ranges.starts[i].size + ranges.ends[i].size
        room += VARINT_SIZE_MAX * <size_t>ranges.sequence_count
        out = <uint8_t*>malloc(room)
        if out == NULL:
            raise MemoryError()
        size += put_varint(out, ranges.count)
        for i in range(ranges.count):
            size += put_varint(out + size, ranges.starts[i].size)
            memcpy(out + size, ranges.starts[i].data, ranges.starts[i].size)
            size += ranges.starts[i].size
            size += put_varint(out + size, ranges.ends[i].size)
            memcpy(out + size, ranges.ends[i].data, ranges.ends[i].size)
            size += ranges.ends[i].size
            size += put_varint(out + size, ranges.first[i + 1] - ranges.first[i])
            for s in range(ranges.first[i], ranges.first[i + 1]):
                size += put_varint(out + size, ranges.sequences[s])
        try:
            return (<const char*>out)[:size]
        finally:
            free(out)


cdef uint64_t* sequences_of(snapshots, Py_ssize_t* count) except NULL:
    """Return the snapshots as a sorted array, which the caller frees, and set `count`."""
    ordered = sorted(snapshots)
    cdef uint64_t* out = <uint64_t*>malloc((len(ordered) + 1) * sizeof(uint64_t))
    cdef Py_ssize_t i
    if out == NULL:
        raise MemoryError()
    for i in range(len(ordered)):
        out[i] = ordered[i]
    count[0] = len(ordered)
    return out


def decode_ranges(const uint8_t[::1] payload not None, *, str path="", uint64_t offset=0):
    """Parse the payload of a range block. Raise Corruption with `path` and `offset` if `encode` could not have written it."""
    cdef const uint8_t* data = &payload[0] if payload.shape[0] else NULL
    return Ranges.make(ranges_decode(data, <size_t>payload.shape[0], path, offset))


cdef RangeList* ranges_decode(const uint8_t* data, size_t size, str path, uint64_t offset) except NULL:
    """Like `decode_ranges`. The first pass checks and measures the payload, and the second fills the list."""
    cdef Reader r = reader(data, size)
    cdef Reader second_pass
    cdef uint64_t count = 0, n = 0, sequence = 0, newer
    cdef size_t total = 0, key_bytes = 0
    cdef uint64_t i, s
    cdef Slice start, end, last
    cdef RangeList* list
    cdef uint8_t* keys = NULL
    last.data = NULL
    last.size = 0
    if not read_varint(&r, &count) or count > size:
        raise Corruption("the range deletes state a wrong count", path=path, offset=offset)
    second_pass = r
    for i in range(count):
        if not (read_bytes(&r, &start.data, &start.size) and read_bytes(&r, &end.data, &end.size) and read_varint(&r, &n)):
            raise Corruption("a range delete is cut off", path=path, offset=offset)
        if start.size == 0 or compare_points(&start, &end) >= 0 or (i and compare_points(&last, &start) > 0):
            raise Corruption("the range deletes are not in order", path=path, offset=offset)
        if n == 0 or n > left(&r):
            raise Corruption("a range delete states a wrong number of sequences", path=path, offset=offset)
        newer = SEQUENCE_LIMIT
        for s in range(n):
            if not read_varint(&r, &sequence) or sequence == 0 or sequence >= newer:
                raise Corruption("the sequences of a range delete are not in order", path=path, offset=offset)
            newer = sequence
        total += n
        key_bytes += start.size + end.size
        last = end
    if left(&r):
        raise Corruption("there is something after the last range delete", path=path, offset=offset)
    list = new_list(count, total, key_bytes, &keys)
    if list == NULL:
        raise MemoryError()
    total = 0
    for i in range(count):
        read_bytes(&second_pass, &start.data, &start.size)
        read_bytes(&second_pass, &end.data, &end.size)
        read_varint(&second_pass, &n)
        list.starts[i] = put_key(&keys, start)
        list.ends[i] = put_key(&keys, end)
        list.first[i] = <uint32_t>total
        for s in range(n):
            read_varint(&second_pass, &list.sequences[total])
            total += 1
    note_sequences(list)
    return list
