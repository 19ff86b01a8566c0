"""An immutable set of tables by level, like LevelDB's Version, with the point reads and the cursors over them.

The key ranges of level-0 tables may overlap, but their sequences do not: a flush covers a span of its own, and an ingested
group has one sequence to itself. Below level 0, the tables of a level are sorted and disjoint, and a deeper level never holds a
newer version of a key. So a get asks the tables from the top, and its first hit is the newest version.

Most of those tables do not have the key, and each of their Bloom filters is a cache miss. A get therefore first lists its
tables in a `Hint` and prefetches all their filters, and only then tests them one by one.

In this file, a `prefix` is an internal key without its trailer: the family byte and the user key.

A range read has one cursor for each table of level 0, and one for each level below, which moves from table to table.
"""

cimport cython
from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.errno cimport EIO
from libc.stdint cimport uint8_t, uint64_t
from libc.stdlib cimport calloc, free, malloc
from libc.string cimport memcpy

from nokv._ext.runtime.ownership cimport disown
from nokv._ext.sst.block cimport DIGEST_BYTES, TableData
from nokv._ext.sst.blockcache cimport CachedBlock
from nokv._ext.base.cursor cimport (
    CURSOR_CORRUPT,
    CURSOR_NO_MEMORY,
    CURSOR_OK,
    Cursor,
    CursorOps,
    Slice,
    TRAILER_SIZE,
    compare_bytes,
)
from nokv._ext.base.filter cimport filter_ask_for, filter_hash, filter_may_hold
from nokv._ext.base.merge cimport OwnedCursor, merge_cursors
from nokv._ext.sst.pointread cimport find_place, has_hash_index, table_get
from nokv._ext.base.ranges cimport RangeList, RangeSource, Ranges, ranges_retain
from nokv._ext.sst.records cimport prefetch_lines
from nokv._ext.sst.residency cimport CURSOR_NOT_IN_MEMORY
from nokv._ext.sst.table cimport Table
from nokv._ext.sst.tablecursor cimport table_cursor, table_cursor_keep_packed, table_cursor_reset
from nokv._ext.sst.tableparts cimport PART_FILTER, need, nokv_parts

from nokv._ext.sst.residency import NotInMemory
from nokv.errors import Corruption, InvariantError

cdef enum:                              # the results of a get; an error is a negative CursorStatus
    GET_ABSENT = 0
    GET_FOUND = 1                       # the entry may be a delete

cdef enum Direction:
    FORWARD
    BACKWARD


# -- a level below 0 as one cursor ------------------------------------------------------------------------------------
cdef struct LevelCursor:
    Cursor base
    TableData** tables
    const Slice* largest
    int count
    int current                         # the table that `inner` reads
    bint prefetched                     # level_prefetch_seek has already opened the table for the next seek
    Cursor* inner                       # one table cursor, which is reused for all tables


cdef inline void open_table(LevelCursor* lc, int index) noexcept nogil:
    lc.current = index
    table_cursor_reset(lc.inner, lc.tables[index])


cdef void settle_on_entry(LevelCursor* lc, Direction direction) noexcept nogil:
    """Take over the position of `inner`. If its table has ended, continue in the adjacent table in this direction."""
    while not lc.inner.valid and lc.inner.status == CURSOR_OK:
        if direction == FORWARD and lc.current + 1 < lc.count:
            open_table(lc, lc.current + 1)
            lc.inner.ops.seek_first(lc.inner)
        elif direction == BACKWARD and lc.current > 0:
            open_table(lc, lc.current - 1)
            lc.inner.ops.seek_last(lc.inner)
        else:
            break
    lc.base.valid = lc.inner.valid
    lc.base.status = lc.inner.status
    lc.base.key = lc.inner.key
    lc.base.value = lc.inner.value
    lc.base.packed_in = lc.inner.packed_in


cdef void level_seek_first(Cursor* self) noexcept nogil:
    cdef LevelCursor* lc = <LevelCursor*>self.impl
    open_table(lc, 0)
    lc.inner.ops.seek_first(lc.inner)
    settle_on_entry(lc, FORWARD)


cdef void level_seek_last(Cursor* self) noexcept nogil:
    cdef LevelCursor* lc = <LevelCursor*>self.impl
    open_table(lc, lc.count - 1)
    lc.inner.ops.seek_last(lc.inner)
    settle_on_entry(lc, BACKWARD)


cdef void level_seek(Cursor* self, Slice internal_key) noexcept nogil:
    cdef LevelCursor* lc = <LevelCursor*>self.impl
    cdef int index
    if lc.prefetched:
        lc.prefetched = False
    else:
        index = find_table(lc.largest, lc.count, internal_key.data, internal_key.size - TRAILER_SIZE)
        if index == lc.count:
            self.valid = False
            return
        open_table(lc, index)
    lc.inner.ops.seek(lc.inner, internal_key)
    settle_on_entry(lc, FORWARD)


cdef void level_prefetch_seek(Cursor* self, Slice internal_key, int step) noexcept nogil:
    """Do one step of prefetching for a coming seek (CursorOps.ask). Step 0 opens the table that the seek will read."""
    cdef LevelCursor* lc = <LevelCursor*>self.impl
    cdef int index
    if step == 0:
        index = find_table(lc.largest, lc.count, internal_key.data, internal_key.size - TRAILER_SIZE)
        if index < lc.count:
            open_table(lc, index)
        lc.prefetched = index < lc.count
    if lc.prefetched:
        lc.inner.ops.ask(lc.inner, internal_key, step)


cdef void level_next(Cursor* self) noexcept nogil:
    cdef LevelCursor* lc = <LevelCursor*>self.impl
    lc.inner.ops.next(lc.inner)
    settle_on_entry(lc, FORWARD)


cdef void level_prev(Cursor* self) noexcept nogil:
    cdef LevelCursor* lc = <LevelCursor*>self.impl
    lc.inner.ops.prev(lc.inner)
    settle_on_entry(lc, BACKWARD)


cdef void level_reset(Cursor* self) noexcept nogil:
    cdef LevelCursor* lc = <LevelCursor*>self.impl
    self.valid = False
    lc.inner.ops.reset(lc.inner)


cdef void level_destroy(Cursor* self) noexcept nogil:
    cdef LevelCursor* lc = <LevelCursor*>self.impl
    lc.inner.ops.destroy(lc.inner)
    free(lc)


cdef uint64_t level_newest(Cursor* self, Slice low, Slice high) noexcept nogil:
    """Return the newest sequence of the tables that overlap low <= key < high (CursorOps.newest)."""
    cdef LevelCursor* lc = <LevelCursor*>self.impl
    cdef uint64_t newest = 0
    cdef int i = find_table(lc.largest, lc.count, low.data, low.size)
    while i < lc.count and compare_bytes(lc.tables[i].smallest.data, lc.tables[i].smallest.size, high.data, high.size) < 0:
        if lc.tables[i].newest_sequence > newest:
            newest = lc.tables[i].newest_sequence
        i += 1
    return newest


cdef CursorOps LEVEL_OPS
LEVEL_OPS.newest = level_newest
LEVEL_OPS.ask = level_prefetch_seek
LEVEL_OPS.seek_first = level_seek_first
LEVEL_OPS.seek_last = level_seek_last
LEVEL_OPS.seek = level_seek
LEVEL_OPS.next = level_next
LEVEL_OPS.prev = level_prev
LEVEL_OPS.reset = level_reset
LEVEL_OPS.destroy = level_destroy


cdef Cursor* level_cursor(const Level* level, bint cached) noexcept nogil:
    """Return a cursor over a level below 0 that has tables, or NULL if there is no memory."""
    if level.count == 1:
        return table_cursor(level.tables[0], cached)
    cdef LevelCursor* lc = <LevelCursor*>calloc(1, sizeof(LevelCursor))
    if lc == NULL:
        return NULL
    lc.inner = table_cursor(level.tables[0], cached)
    if lc.inner == NULL:
        free(lc)
        return NULL
    lc.base.impl = lc
    lc.base.ops = &LEVEL_OPS
    lc.tables = level.tables
    lc.largest = level.largest
    lc.count = level.count
    return &lc.base


cdef int copy_largest(Level* level) except -1:
    """Copy the largest keys of a level's tables into one allocation, so that a binary search touches few cache lines."""
    cdef size_t size = level.count * sizeof(Slice)
    cdef int i
    for i in range(level.count):
        size += level.tables[i].largest.size
    level.largest = <Slice*>malloc(size)
    if level.largest == NULL:
        raise MemoryError
    cdef uint8_t* key = <uint8_t*>(level.largest + level.count)
    for i in range(level.count):
        size = level.tables[i].largest.size
        memcpy(key, level.tables[i].largest.data, size)
        level.largest[i] = Slice(key, size)
        key += size
    return 0


cdef inline bint can_filter(const TableData* t) noexcept nogil:
    """Return True if the filter alone can exclude a key: its checksum is verified, and the table has no range deletes."""
    return t.ranges == NULL and nokv_parts(&t.parts) & PART_FILTER


cdef inline TableData* table_for_key(const Level* level, const uint8_t* prefix, size_t size) noexcept nogil:
    """Return the only table of a level below 0 that may hold the key, or NULL."""
    if level.count == 1:                # skip the search: the table's filter rejects other keys just as fast
        return level.tables[0]
    cdef int index = find_table(level.largest, level.count, prefix, size)
    return level.tables[index] if index < level.count else NULL


cdef bint table_may_hold(TableData* t, const uint8_t* prefix, size_t size, uint64_t hash) noexcept nogil:
    """Return False if the key is outside the table's range, or its filter excludes it. A damaged filter excludes nothing."""
    if compare_bytes(prefix, size, t.smallest.data, t.smallest.size) < 0:
        return False
    if compare_bytes(prefix, size, t.largest.data, t.largest.size) > 0:
        return False
    return need(t, PART_FILTER) != CURSOR_OK or filter_may_hold(t.filter, t.filter_lines, hash)


cdef inline void find_tables(Version version, const uint8_t* prefix, size_t size, uint64_t hash, Hint* hint) noexcept nogil:
    """Find the tables that a get has to ask and prefetch their filters, so that these cache misses overlap."""
    cdef TableData* t
    cdef int i
    for i in range(version.data[0].count):
        t = version.data[0].tables[i]
        filter_ask_for(t.filter, t.filter_lines, hash)
    hint.count = 0
    hint.lead.table = NULL
    hint.lead.lines = 0
    hint.next_level = min(version.filled_count, <int>SORTED_RUNS_MAX)
    for i in range(hint.next_level):
        t = table_for_key(version.filled_levels[i], prefix, size)
        if t != NULL:
            filter_ask_for(t.filter, t.filter_lines, hash)
            hint.tables[hint.count] = t
            hint.count += 1


cdef inline TableData* candidate_table(Version version, const Hint* hint, int i) noexcept nogil:
    """Return the i-th table that a get asks: first all of level 0, and then those of the hint."""
    return version.data[0].tables[i] if i < version.data[0].count else hint.tables[i - version.data[0].count]


cdef inline int search(Version version, const uint8_t* prefix, size_t size, uint64_t hash, uint64_t sequence, Slice* value, int* kind,
                       CachedBlock** pin, const Hint* hint) noexcept nogil:
    """Ask the tables from the newest to the oldest, and return the first answer. The result is that of `Version.get`."""
    cdef int i, found
    cdef bint uses_filter
    cdef TableData* t
    for i in range(version.data[0].count + hint.count):
        t = candidate_table(version, hint, i)
        uses_filter = can_filter(t)
        if not uses_filter or filter_may_hold(t.filter, t.filter_lines, hash):
            found = table_get(t, prefix, size, hash, sequence, value, kind, pin, &hint.lead, passed_filter=uses_filter)
            if found != GET_ABSENT:
                return found
    # A hint has room for SORTED_RUNS_MAX levels. Any deeper ones are asked without prefetching.
    for i in range(hint.next_level, version.filled_count):
        t = table_for_key(version.filled_levels[i], prefix, size)
        if t != NULL:
            found = table_get(t, prefix, size, hash, sequence, value, kind, pin, &hint.lead, passed_filter=False)
            if found != GET_ABSENT:
                return found
    return GET_ABSENT


# -- version ----------------------------------------------------------------------------------------------------------
# The garbage collector must not clear what __dealloc__ still needs.
@cython.no_gc_clear
@cython.final
cdef class Version:
    """The tables of a directory at one time. `levels[0]` goes from newest to oldest. The other levels are sorted and disjoint."""

    def __init__(self, levels, dict values=None):
        cdef Table table
        cdef int i, j
        self.levels = tuple(tuple(level) for level in levels)
        self.values = {} if values is None else values
        self.data = <Level*>calloc(len(self.levels) + 1, sizeof(Level))
        self.filled_levels = <Level**>calloc(len(self.levels) + 1, sizeof(Level*))
        if self.data == NULL or self.filled_levels == NULL:
            raise MemoryError
        self.level_count = <int>len(self.levels)
        for i in range(self.level_count):
            tables = self.levels[i]
            self.data[i].tables = <TableData**>calloc(len(tables) + 1, sizeof(TableData*))
            if self.data[i].tables == NULL:
                raise MemoryError
            self.data[i].count = <int>len(tables)
            for j in range(self.data[i].count):
                table = tables[j]
                self.data[i].tables[j] = &table.t
                self.newest_sequence = max(self.newest_sequence, table.t.newest_sequence)
                # Every search below level 0 relies on this order.
                if i > 0 and j > 0 and compare_bytes(self.data[i].tables[j - 1].largest.data, self.data[i].tables[j - 1].largest.size,
                                                     table.t.smallest.data, table.t.smallest.size) >= 0:
                    raise InvariantError(f"level {i}: {tables[j - 1].path} and {table.path} overlap")
            if i > 0 and tables:
                copy_largest(&self.data[i])
                self.filled_levels[self.filled_count] = &self.data[i]
                self.filled_count += 1
        self._gather_ranges()
        for part in (self, self.levels, self.values, *self.levels):
            disown(part)

    cdef int _gather_ranges(self) except -1:
        """Group the tables' range deletes into sources, whose lists are sorted and disjoint."""
        cdef int i, j, lists = 0
        cdef bint begins_source
        cdef RangeSource* source = NULL
        for i in range(self.level_count):
            for j in range(self.data[i].count):
                lists += self.data[i].tables[j].ranges != NULL
        if lists == 0:
            return 0
        self.range_lists = <RangeList**>malloc(lists * sizeof(RangeList*))
        self.range_sources = <RangeSource*>malloc(lists * sizeof(RangeSource))
        if self.range_lists == NULL or self.range_sources == NULL:
            raise MemoryError
        lists = 0
        for i in range(self.level_count):
            begins_source = True
            for j in range(self.data[i].count):
                if self.data[i].tables[j].ranges == NULL:
                    continue
                if begins_source:
                    source = &self.range_sources[self.range_source_count]
                    source.lists = self.range_lists + lists
                    source.count = 0
                    self.range_source_count += 1
                self.range_lists[lists] = self.data[i].tables[j].ranges
                source.count += 1
                lists += 1
                begins_source = i == 0      # tables of level 0 overlap, so each is a source of its own
        return 0

    def __dealloc__(self):
        cdef int i
        if self.data != NULL:
            for i in range(self.level_count):
                free(self.data[i].tables)
                free(self.data[i].largest)
            free(self.data)
        free(self.filled_levels)
        free(self.range_lists)
        free(self.range_sources)

    cdef int get(self, const uint8_t* prefix, size_t prefix_size, uint64_t hash, uint64_t sequence, Slice* value, int* kind,
                 CachedBlock** pin) noexcept nogil:
        cdef Hint hint
        pin[0] = NULL
        if self.level_count == 0:
            return GET_ABSENT
        find_tables(self, prefix, prefix_size, hash, &hint)
        # Most keys are in the oldest table, so prefetch the key's place there while the filters arrive. That guess is less
        # certain if the table is in level 0, and then it pays only with a hash index, which needs no search.
        cdef int count = self.data[0].count + hint.count
        if hint.count or (count and has_hash_index(candidate_table(self, &hint, count - 1))):
            find_place(candidate_table(self, &hint, count - 1), Slice(prefix, prefix_size), hash, &hint.lead)
            prefetch_lines(hint.lead.next, hint.lead.lines)
        return search(self, prefix, prefix_size, hash, sequence, value, kind, pin, &hint)

    cdef int get_hinted(self, const uint8_t* prefix, size_t prefix_size, uint64_t hash, uint64_t sequence, Slice* value, int* kind,
                        CachedBlock** pin, const Hint* hint) noexcept nogil:
        pin[0] = NULL
        return search(self, prefix, prefix_size, hash, sequence, value, kind, pin, hint)

    cdef void prefetch_filters(self, const uint8_t* prefix, size_t prefix_size, uint64_t hash, Hint* hint) noexcept nogil:
        find_tables(self, prefix, prefix_size, hash, hint)

    cdef TableData* find_lead(self, const uint8_t* prefix, size_t prefix_size, uint64_t hash, Hint* hint) noexcept nogil:
        cdef TableData* t
        cdef int i
        for i in range(self.data[0].count + hint.count):
            t = candidate_table(self, hint, i)
            if not can_filter(t) or filter_may_hold(t.filter, t.filter_lines, hash):
                find_place(t, Slice(prefix, prefix_size), hash, &hint.lead)
                return t
        return NULL

    cdef bint may_hold(self, const uint8_t* prefix, size_t prefix_size) noexcept nogil:
        cdef uint64_t hash = filter_hash(prefix, prefix_size)
        cdef TableData* t
        cdef int i
        for i in range(self.data[0].count):
            if table_may_hold(self.data[0].tables[i], prefix, prefix_size, hash):
                return True
        for i in range(self.filled_count):
            t = table_for_key(self.filled_levels[i], prefix, prefix_size)
            if t != NULL and table_may_hold(t, prefix, prefix_size, hash):
                return True
        return False

    cdef int cursor_count(self) noexcept nogil:
        return self.data[0].count + self.filled_count if self.level_count else 0

    cdef int add_cursors(self, Cursor** out, int max, bint cached) noexcept nogil:
        cdef int i
        cdef int n = 0
        if self.cursor_count() > max:
            return CURSOR_NO_MEMORY
        if self.level_count:
            for i in range(self.data[0].count):
                out[n] = table_cursor(self.data[0].tables[i], cached)
                if out[n] == NULL:
                    return self._destroy_cursors(out, n)
                n += 1
        for i in range(self.filled_count):
            out[n] = level_cursor(self.filled_levels[i], cached)
            if out[n] == NULL:
                return self._destroy_cursors(out, n)
            n += 1
        return n

    cdef int _destroy_cursors(self, Cursor** out, int n) noexcept nogil:
        """Destroy the `n` cursors that were made before an allocation failed. Return CURSOR_NO_MEMORY."""
        cdef int i
        for i in range(n):
            out[i].ops.destroy(out[i])
        return CURSOR_NO_MEMORY

    cpdef raise_status(self, int status):
        """Raise the error for the CursorStatus of a read of this version. Do nothing for CURSOR_OK."""
        if status == CURSOR_OK:
            return
        if status == CURSOR_NO_MEMORY:
            raise MemoryError
        if status == CURSOR_NOT_IN_MEMORY:
            raise NotInMemory
        # The status does not say which table is damaged. That table has recorded it, and raises the error with its path.
        for tables in self.levels:
            for table in tables:
                if status == CURSOR_CORRUPT:
                    (<Table>table).raise_status(status)
        if status == CURSOR_CORRUPT:
            raise Corruption("damaged data under a cursor")
        raise OSError(EIO, "a block could not be decoded")

    # -- for Python: the engine's steps, offline tools, tests -----------------------------------------------------------
    def lookup(self, bytes prefix not None, uint64_t sequence=(1 << 56) - 1):
        """Return (kind, value) of the newest entry of `prefix` (family || user key) with a sequence <= `sequence`, or None."""
        cdef Slice value
        cdef int kind = 0
        cdef CachedBlock* pin = NULL
        cdef const uint8_t* p = <const uint8_t*><const char*>prefix
        cdef int found = self.get(p, len(prefix), filter_hash(p, len(prefix)), sequence, &value, &kind, &pin)
        if found < 0:
            self.raise_status(found)
        if found != GET_FOUND:
            return None
        return kind, PyBytes_FromStringAndSize(<const char*>value.data, <Py_ssize_t>value.size)

    def cursor(self, bytes keep_packed=None, size_t size_max=0):
        """Return a cursor over every version of every key, for reading them once. It does not use the block cache.

        `keep_packed` is the digest of a dictionary, or zeros for none: see table_cursor_keep_packed in sst/tablecursor.pxd."""
        if keep_packed is not None and len(keep_packed) != DIGEST_BYTES:
            raise InvariantError("the digest of a dictionary has a wrong size")
        cdef int room = self.cursor_count()
        cdef Cursor** children = <Cursor**>calloc(room + 1, sizeof(Cursor*))
        cdef Cursor* merged
        cdef Cursor* reader
        cdef int n
        cdef int i
        if children == NULL:
            raise MemoryError
        n = self.add_cursors(children, room, cached=False)
        if n < 0:
            free(children)
            raise MemoryError
        if keep_packed is not None:
            for i in range(n):
                # A level cursor reads all of its tables through one table cursor.
                reader = (<LevelCursor*>children[i].impl).inner if children[i].ops == &LEVEL_OPS else children[i]
                table_cursor_keep_packed(reader, <const uint8_t*><const char*>keep_packed, size_max)
        merged = merge_cursors(children, n)
        if merged == NULL:
            for i in range(n):
                children[i].ops.destroy(children[i])
        free(children)
        return OwnedCursor.make(merged, self)

    def ranges(self):
        """Return the range deletes as a list of Ranges."""
        cdef list found = []
        cdef int i, j
        for i in range(self.range_source_count):
            for j in range(self.range_sources[i].count):
                found.append(Ranges.make(ranges_retain(self.range_sources[i].lists[j])))
        return found

    def stored_bytes(self):
        """Return the size of the tables and value files."""
        tables = sum([table.meta.size for level in self.levels for table in level])
        return tables + sum([value.size for value in self.values.values()])

    def files(self):
        """Return the FileMeta of every table, by level."""
        return [[table.meta for table in tables] for tables in self.levels]
