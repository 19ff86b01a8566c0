"""The read side of a database: the current view, the sequences and times that readers hold, point reads and cursors.

A `View` is the active memtable, the immutable ones and a version of the tables, like RocksDB's SuperVersion. It never changes:
a flush or a compaction installs a new one. Any thread may read. A read takes one reference to the current view and works on
that, which keeps the view's memory and files alive without a lock.

A reader also has a sequence, and sees only entries up to it. The writer overwrites a version in the memtable if no reader needs
it, and compactions drop such versions. So a reader that may let other threads run must first *hold* its sequence, which enters
it in the snapshot list. An ordinary get need not, because it copies a value from the memtable before it releases the GIL. In
the same way, a reader pins the time at which it judges expiry.

A read of many keys works in batches of BATCH_KEYS. It prefetches in stages for a whole batch, so that the cache misses of its keys
overlap. If the tables are not in memory, it also requests the pages of many keys from the disk at once.

Writes are in db/apply.pyx and scans in scan.pyx. The owner of a store supplies the clock and the names of families as
functions. A `prefix` is an internal key without its trailer: family || user key.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc, realloc
from libc.string cimport memcpy, memset

from nokv._ext.base.batch cimport KEY_BYTES_MAX, as_bytes
from nokv._ext.base.budget cimport UNCOUNTED_BYTES_MAX, spend
from nokv._ext.runtime.ownership cimport disown
from nokv._ext.sst.blockcache cimport CachedBlock, hold_block, release_block
from nokv._ext.sst.cachedvalue cimport shared_value
from nokv._ext.base.cursor cimport (
    CURSOR_OK,
    EXPIRY_SIZE,
    KIND_PUT,
    TRAILER_SIZE,
    Cursor,
    Slice,
    kind_expires,
    kind_is_reference,
    kind_of,
    live_value,
    read_expiry,
    read_trailer,
    sequence_of,
)
from nokv._ext.base.skipcache cimport pass_free, skip_cache_check, skip_cache_new, skip_cache_release, skip_cache_retain
from nokv._ext.base.filter cimport filter_hash, key_hash
from nokv._ext.base.guard cimport check_read
from nokv._ext.memtable.snapshotlist cimport (
    snapshots_add,
    snapshots_new,
    snapshots_newest,
    snapshots_oldest,
    snapshots_release,
    snapshots_remove,
    snapshots_retain,
)
from nokv._ext.memtable.hashindex cimport prefetch_node, prefetch_slot
from nokv._ext.read.rangetombstones cimport range_tombstone_cursor
from nokv._ext.memtable.memtable cimport MemTable
from nokv._ext.base.merge cimport OwnedCursor, merge_cursors
from nokv._ext.sst.block cimport TableData
from nokv._ext.sst.pointread cimport find_records, missing_extent
from nokv._ext.sst.records cimport prefetch_lines
from nokv._ext.sst.residency cimport EXTENTS_MAX, Extent, block_extent, is_known, is_missing_pages, may_wait, read_clock, wait_for_all
from nokv._ext.sst.tablecursor cimport find_block
from nokv._ext.sst.tableparts cimport PART_DICTIONARY, PART_INDEX, need, preload
from nokv._ext.base.ranges cimport RangeList, RangeSource, ranges_written
from nokv._ext.sst.valuefile cimport get_value, read_value
from nokv._ext.read.version cimport Hint, Level, Version, find_table

from nokv._ext.sst.valuefile import request_values
from nokv.api import types
from nokv.errors import Closed, Corruption, NotFound

cdef object UNREAD = types.UNREAD   # as the default of a read: return True for a value, without copying it

cdef enum:
    KEY_ON_STACK = 264              # a prefix up to this size needs no allocation
    BATCH_KEYS = 16                 # a read of many keys prefetches for this many at a time
    VALUES_AHEAD = 128              # this many values in value files are requested from the disk together
    FETCH_ROUNDS = 3                # a cold get needs filters, then slots of the hash index, and then a group

cdef enum:                          # the outcome of a search for a key, unless it is a negative CursorStatus
    NOT_FOUND = 0
    FOUND = 1                       # there is an entry, which may be a delete

cdef size_t KEY_KEPT_MAX = 4096     # a walker with a larger key buffer is freed rather than kept
_KNOBS = {"KEY_KEPT_MAX": <size_t>&KEY_KEPT_MAX}

SEQUENCE_MAX = (1 << 56) - 1

cdef uint64_t walkers_made = 0


def count_walkers():
    """Return how often a scan of this process could not reuse the cursors of an earlier one. This is for tests."""
    return walkers_made


@cython.no_gc_clear          # what a cursor points into must outlive it, even when a cycle is collected
cdef class View:
    def __cinit__(self, MemTable mem not None, tuple immutables not None, Version version not None):
        for item in immutables:
            if not isinstance(item, MemTable):
                raise TypeError("immutables must be memtables")
        self.mem = mem
        self.immutables = immutables
        self.version = version
        attach_skip_cache(self)
        disown(self)

    def __dealloc__(self):
        if self.idle != NULL:
            free_walker(self.idle)
        skip_cache_release(self.runs)

    cdef void give_back(self, Walker* walker) noexcept:
        """Keep the walker of a finished scan for the next scan, or free it. The GIL guards `idle`."""
        if self.idle != NULL or not walker.kept or walker.c.status != CURSOR_OK or walker.key_room > KEY_KEPT_MAX:
            free_walker(walker)
            return
        walker.c.ops.reset(walker.c)
        self.idle = walker


cdef int attach_skip_cache(View view) except -1:
    """Give the view its tombstone skip cache.

    The cache remembers *runs* of deleted keys, which scans jump over, and a put *cuts* the run that contains its key. An empty
    memtable shares the cache of the one before it. A writer may still add to that one, and both must cut the same runs."""
    cdef uint64_t written = view.mem.t.largest_sequence
    for item in view.immutables:
        written = max(written, (<MemTable>item).t.largest_sequence)
    if view.mem.t.runs == NULL:
        if view.immutables and view.mem.t.largest_sequence == 0:
            view.mem.t.runs = skip_cache_retain((<MemTable>view.immutables[0]).t.runs)
        if view.mem.t.runs == NULL:
            view.mem.t.runs = skip_cache_new()
        if view.mem.t.runs == NULL:
            raise MemoryError()
    skip_cache_check(view.mem.t.runs, view.version.newest_sequence, written)
    view.runs = skip_cache_retain(view.mem.t.runs)
    return 0


cdef int freeze(View view) except -1:
    """Give the view a skip cache of its own, because its memtables get writes that its readers do not see and that cut no run."""
    cdef SkipCache* own = skip_cache_new()
    if own == NULL:
        raise MemoryError()
    skip_cache_release(view.runs)
    view.runs = own
    view.frozen = True
    return 0


cdef void free_walker(Walker* walker) noexcept:
    walker.c.ops.destroy(walker.c)
    pass_free(&walker.passage)
    free(walker.key)
    free(walker)


cdef inline int settle_all(View view) except -1:
    """Link the pending keys of all memtables, so that cursors see them. This may release the GIL."""
    view.mem.settle()
    for item in view.immutables:
        (<MemTable>item).settle()
    return 0


cdef int add_range_sources(MemTable mem, RangeSource* sources, RangeList** lists, int n) noexcept:
    """Append each list of a memtable's range deletes as a source of its own, after the first `n`. Return the new number."""
    cdef int i
    for i in range(mem.t.piece_count):
        lists[n] = mem.t.pieces[i]
        sources[n].lists = &lists[n]
        sources[n].count = 1
        n += 1
    return n


cdef inline bint has_range_deletes(View view) noexcept:
    """Return True if the view has a range delete."""
    if view.mem.t.piece_count or view.version.range_source_count:
        return True
    for item in view.immutables:
        if (<MemTable>item).t.piece_count:
            return True
    return False


cdef inline bint _search_memory(View view, const uint8_t* prefix, size_t size, uint64_t hash, uint64_t sequence, Slice* value,
                                int* kind):
    """Return True if a memtable has an entry for the key, which may be a delete. `hash` is its key_hash."""
    cdef MemTable table
    if view.mem.get(prefix, size, hash, sequence, value, kind):
        return True
    for item in view.immutables:
        table = <MemTable>item
        if table.get(prefix, size, hash, sequence, value, kind):
            return True
    return False


cdef inline void mirror_snapshots(Store core) noexcept:
    """Update the store's copies of facts about the snapshot list, which the write path reads."""
    core.live = core.held.values + core.held.first
    core.live_count = core.held.count
    core._newest_snapshot = snapshots_newest(core.held)


cdef inline void copy_key(uint8_t* out, const char* key, size_t size) noexcept:
    """Copy a short key word by word. The last word overlaps the one before it.

    GCC would turn a memcpy of a bounded size into a string instruction, which is slow to start."""
    cdef size_t done = 0
    if size < 8:
        for done in range(size):
            out[done] = key[done]
        return
    while done + 8 < size:
        memcpy(out + done, key + done, 8)
        done += 8
    memcpy(out + size - 8, key + size - 8, 8)


cdef struct BatchedGet:             # one of several point reads that are made together
    bint batched                    # False if the key is long or not bytes; it is then read by itself, and the rest is unset
    size_t size                     # the size of `prefix`
    uint64_t hash
    Hint hint
    TableData* table                # the first table that may hold the key, or NULL
    uint8_t[KEY_ON_STACK] prefix


cdef void _prefetch_batch(View view, uint8_t family, list items, Py_ssize_t first, int count, BatchedGet* gets) noexcept:
    """Prefetch the memory that gets of these keys will read, so that their cache misses overlap."""
    cdef BatchedGet* get
    cdef object key
    cdef int i
    cdef MemTable mem = view.mem
    cdef Version version = view.version

    # 1. Hash each key, and prefetch its slot in the memtable and its lines in the filters.
    for i in range(count):
        get = &gets[i]
        key = items[first + i]
        get.batched = type(key) is bytes and PyBytes_GET_SIZE(key) < KEY_ON_STACK
        if not get.batched:
            continue
        get.size = <size_t>PyBytes_GET_SIZE(key) + 1
        get.prefix[0] = family
        copy_key(get.prefix + 1, PyBytes_AS_STRING(key), get.size - 1)
        get.hash = key_hash(family, <const uint8_t*>PyBytes_AS_STRING(key), get.size - 1)
        if mem.t.nodes:
            prefetch_slot(&mem.t, get.hash)
        version.prefetch_filters(get.prefix, get.size, get.hash, &get.hint)

    # 2. Prefetch its node. Find the first table whose filter passes it, and prefetch that table's hash index or directory.
    for i in range(count):
        get = &gets[i]
        if get.batched:
            if mem.t.nodes:
                prefetch_node(&mem.t, get.hash)
            get.table = version.find_lead(get.prefix, get.size, get.hash, &get.hint)
    _prefetch_leads(gets, count)

    # 3. Read those, and prefetch the group that they name.
    read_clock()
    for i in range(count):
        get = &gets[i]
        if get.batched and get.table != NULL:
            find_records(get.table, Slice(&get.prefix[0], get.size), get.hash, &get.hint.lead)
    _prefetch_leads(gets, count)


cdef inline void _prefetch_leads(const BatchedGet* gets, int count) noexcept:
    """Prefetch the cache lines that the next stage of each get will read.

    A prefetch that misses the TLB holds up the instructions after it, so such misses overlap only in a short loop. The first
    loop therefore asks for just one line of each get."""
    cdef int i
    for i in range(count):
        if gets[i].batched and gets[i].hint.lead.lines:
            prefetch_lines(gets[i].hint.lead.next, 1)
    for i in range(count):
        if gets[i].batched:
            prefetch_lines(gets[i].hint.lead.next, gets[i].hint.lead.lines)


cdef bytes _prefix(uint8_t family, bytes key):
    return PyBytes_FromStringAndSize(<const char*>&family, 1) + key


cdef int _fetch_together(Version version, list prefixes) except -1:
    """Wait for the pages that gets of up to EXTENTS_MAX keys will read. The disk receives all requests before the first wait."""
    cdef Extent[EXTENTS_MAX] extents
    cdef bytes prefix
    cdef TableData* table
    cdef Hint hint
    cdef uint64_t hash
    cdef int count, round
    # The pages of one round say which ones the next round needs.
    for round in range(FETCH_ROUNDS):
        count = 0
        for prefix in prefixes:
            hash = filter_hash(prefix, len(prefix))
            version.prefetch_filters(prefix, len(prefix), hash, &hint)
            table = version.find_lead(prefix, len(prefix), hash, &hint)
            if table != NULL:
                extents[count] = missing_extent(table, prefix, len(prefix), hash)
                if extents[count].size:
                    count += 1
        if count:
            wait_for_all(extents, count)
        elif round:                     # the first round may only have loaded filters, so it never ends the loop
            break
    return 0


def fetch_for_gets(Store core not None, list rows not None):
    """Bring into memory what gets of these (family, key) pairs read from tables. Return the set of those that need a value file too.

    It is left to the gets to report damage."""
    core.check_open()
    cdef View view = core._view
    cdef list prefixes = [_prefix(family, key) for family, key in rows]
    cdef set referring = set()
    cdef bytes prefix
    cdef Slice value
    cdef CachedBlock* pin
    cdef Py_ssize_t i
    cdef uint64_t hash, newest = SEQUENCE_MAX
    cdef int kind = 0, found
    read_clock()
    for i, (prefix, row) in enumerate(zip(prefixes, rows)):
        if i % EXTENTS_MAX == 0:
            _fetch_together(view.version, prefixes[i:i + EXTENTS_MAX])
        hash = filter_hash(prefix, len(prefix))
        found = _search_memory(view, prefix, len(prefix), hash, newest, &value, &kind)
        if not found:                       # this waits for the few pages that were not foreseen
            found = view.version.get(prefix, len(prefix), hash, newest, &value, &kind, &pin)
        if found == FOUND and kind_is_reference(kind):
            referring.add(row)
    return referring


def fetch_value(Store core not None, uint8_t family, bytes key not None):
    """Bring a value into memory, and return its size."""
    return len(core.read(family, key, core.sequence, default=b"", now_ms=0))


def stored_expiry(Store core not None, bytes prefix not None, uint64_t sequence):
    """Return the time at which the newest entry of a key up to `sequence` expires, or None. It may have expired already."""
    core.check_open()
    cdef View view = core._view
    cdef uint64_t hash = filter_hash(prefix, len(prefix)), expiry
    cdef Slice value
    cdef CachedBlock* pin = NULL
    cdef int kind = 0, found = _search_memory(view, prefix, len(prefix), hash, sequence, &value, &kind)
    if not found:
        found = view.version.get(prefix, len(prefix), hash, sequence, &value, &kind, &pin)
    if found < 0:
        view.version.raise_status(found)
    if found == NOT_FOUND or not kind_expires(kind) or value.size < EXPIRY_SIZE:
        return None
    expiry = read_expiry(value.data)
    check_read(value.data, EXPIRY_SIZE)
    return expiry


def fetch_for_seeks(Store core not None, list rows not None):
    """Bring into memory the blocks in which seeks to these (family, key) pairs begin. It is left to the seeks to report damage."""
    core.check_open()
    cdef Version version = core._view.version
    cdef list prefixes = sorted([_prefix(family, key) for family, key in rows])
    cdef Extent[EXTENTS_MAX] extents
    cdef Extent extent, last = Extent(NULL, 0, 0)
    cdef Level* level
    cdef bytes prefix
    cdef int depth, run, run_count, table_index, count = 0
    read_clock()
    for depth in range(version.level_count):
        level = &version.data[depth]
        # Each table of level 0 is a sorted run of its own. The tables of a deeper level form one run together.
        run_count = level.count if depth == 0 else min(level.count, 1)
        for run in range(run_count):
            for prefix in prefixes:
                table_index = find_table(level.largest, level.count, prefix, len(prefix)) if depth else run
                if table_index == level.count:
                    break
                extent = _missing_block(level.tables[table_index], prefix)
                # The keys are sorted, so those that need the same block follow each other.
                if extent.size and (extent.table != last.table or extent.offset != last.offset):
                    extents[count] = last = extent
                    count += 1
                if count == EXTENTS_MAX:
                    wait_for_all(extents, count)
                    count = 0
    wait_for_all(extents, count)


cdef Extent _missing_block(TableData* t, bytes prefix) noexcept:
    """Return the block in which a seek to `prefix` begins. The extent is empty if there is none, or if it is in memory."""
    cdef uint8_t[TRAILER_SIZE] newest
    cdef Extent extent, nothing = Extent(t, 0, 0)
    if preload(t, PART_INDEX | PART_DICTIONARY) != CURSOR_OK or need(t, PART_INDEX) != CURSOR_OK or t.blocks == 0:
        return nothing
    memset(newest, 0, TRAILER_SIZE)
    cdef uint32_t block = find_block(t, <const uint8_t*>PyBytes_AS_STRING(prefix), PyBytes_GET_SIZE(prefix), newest)
    if block >= t.blocks:
        return nothing
    extent = block_extent(t, block)
    return nothing if is_known(t, extent.offset, extent.size) else extent


cdef inline bytes copy_value(const Slice* value):
    """Copy a value. Raise Unreadable if it is in a mapped file that the disk could not read."""
    if value.size > UNCOUNTED_BYTES_MAX:
        spend(value.size)
    cdef bytes copy = PyBytes_FromStringAndSize(<const char*>value.data, <Py_ssize_t>value.size)
    check_read(value.data, value.size)
    return copy


cdef inline object _result(Store core, View view, int found, int kind, Slice* value, CachedBlock* pin, object default,
                           uint64_t sequence, uint64_t now_ms):
    """Turn the outcome of a search into the result of a get. If `now_ms` is 0, read the clock when the value can expire.

    `found` is FOUND, NOT_FOUND or a negative CursorStatus, and `pin` is the borrowed block that holds `value`, or NULL."""
    cdef int alive
    if found == FOUND and kind == KIND_PUT:
        if default is UNREAD:
            return True
        if shared_value(pin) == NULL:
            return copy_value(value)
        spend(value.size)                   # a server goes on to copy the value
        return <object>shared_value(pin)
    if found == NOT_FOUND:
        return default
    if found < 0:
        view.version.raise_status(found)
    hold_block(pin)                         # other threads may run during the calls below
    try:
        if now_ms == 0 and kind_expires(kind):
            now_ms = core.now_ms_at(sequence)
        alive = live_value(kind, value, now_ms)
        if alive < 0:
            raise Corruption("a stored value is malformed", found=kind)
        if not alive:
            return default
        if default is UNREAD:
            return True
        return get_value(view.version.values, value) if kind_is_reference(kind) else copy_value(value)
    finally:
        release_block(pin)


cdef int _read_referenced(Store core, View view, list referenced, list results, uint64_t sequence, uint64_t now_ms) except -1:
    """Read values from value files into `results`. `referenced` has the index, the kind and the stored entry of each."""
    cdef Slice value
    cdef bytes stored
    cdef Py_ssize_t i
    for i in range(len(referenced)):
        core.check_open()
        if i % VALUES_AHEAD == 0:
            request_values(view.version.values, [entry for _, _, entry in referenced[i:i + VALUES_AHEAD]])
        index, kind, stored = referenced[i]
        value = Slice(<const uint8_t*>PyBytes_AS_STRING(stored), len(stored))
        results[index] = _result(core, view, FOUND, kind, &value, pin=NULL, default=None, sequence=sequence, now_ms=now_ms)
    return 0


@cython.no_gc_clear          # what a cursor points into must outlive it, even when a cycle is collected
cdef class Store:
    def __cinit__(self, *args, **kwargs):
        self.held = snapshots_new()
        self.read_times = snapshots_new()
        if self.held == NULL or self.read_times == NULL:
            raise MemoryError()
        self._state = STATE_CLOSED
        self._family_count = 1

    def __dealloc__(self):
        snapshots_release(self.held)
        snapshots_release(self.read_times)

    # -- time ---------------------------------------------------------------------------------------------------------
    cdef uint64_t now_ms(self) except? 0:
        return self._now_ms()

    cdef uint64_t now_ms_at(self, uint64_t sequence) except? 0:
        """Return the time. Writers may run during that call, so `sequence` is held to keep them from overwriting what was
        found."""
        self.hold(sequence)
        try:
            return self.now_ms()
        finally:
            self.let_go(sequence)

    cdef uint64_t view_time(self) except? 0:
        """Return the time at which a new view judges expiry. Return 0 without reading the clock if no value can expire."""
        cdef uint64_t now_ms
        if not self._expiring:
            return 0
        # Meanwhile, keep compactions from dropping values that may be alive for this view.
        self.pin_read_time(0)
        try:
            now_ms = self._now_ms()
        finally:
            self.unpin_read_time(0)
        return now_ms

    cdef int pin_read_time(self, uint64_t now_ms) except -1:
        """Keep compactions from dropping values that are alive at `now_ms`, until unpin_read_time is called."""
        if not snapshots_add(self.read_times, now_ms):
            raise MemoryError()
        return 0

    cdef void unpin_read_time(self, uint64_t now_ms) noexcept:
        snapshots_remove(self.read_times, now_ms)

    def _expired_ms(self):
        """Return a time such that values that had expired by then are absent for all present and future readers, or 0."""
        cdef uint64_t now_ms
        if not self._expiring:
            return 0
        now_ms = self._now_ms()
        return min(now_ms, snapshots_oldest(self.read_times)) if self.read_times.count else now_ms

    cdef inline object user_value(self, View view, int kind, const Slice* value):
        """Return the user's bytes of a value that `live_value` found alive."""
        if kind_is_reference(kind):
            return read_value(view.version.values, value)
        return copy_value(value)

    cdef int check_open(self) except -1:
        """Raise Closed unless the store is open in this process."""
        if self._state == STATE_OPEN:
            return 0
        if self._state == STATE_FORKED:
            raise Closed("the process forked after this database was opened", hint="open it in one process only")
        raise Closed("the database is closed", hint="open it again with nokv.open")

    def _check_open(self):
        self.check_open()

    # -- reads --------------------------------------------------------------------------------------------------------
    cdef object read(self, uint8_t family, object key, uint64_t sequence, object default, uint64_t now_ms):
        """Return the value of a key as of `sequence` in the current view, or `default` if it has none."""
        return self.read_in(self._view, family, key, sequence, default, now_ms)

    cdef object read_in(self, View view, uint8_t family, object key, uint64_t sequence, object default, uint64_t now_ms):
        """Like `read`, in the given view. The memtables are searched first, because their entries are newer."""
        cdef uint8_t small[KEY_ON_STACK]
        cdef uint8_t* prefix = small
        cdef size_t size
        cdef uint64_t hash
        cdef Slice value
        cdef int kind = 0, found
        cdef CachedBlock* pin = NULL
        if self._state != STATE_OPEN:
            self.check_open()
        if type(key) is not bytes:
            key = as_bytes(key, "key")
        size = <size_t>PyBytes_GET_SIZE(key) + 1
        if size > KEY_ON_STACK:
            if size > KEY_BYTES_MAX + 1:
                return default                      # such a key cannot be stored
            prefix = <uint8_t*>malloc(size)
            if prefix == NULL:
                raise MemoryError()
        prefix[0] = family
        memcpy(prefix + 1, PyBytes_AS_STRING(key), size - 1)
        hash = key_hash(family, <const uint8_t*>PyBytes_AS_STRING(key), size - 1)
        self._gets += 1
        try:
            found = _search_memory(view, prefix, size, hash, sequence, &value, &kind)
            if not found:
                found = view.version.get(prefix, size, hash, sequence, &value, &kind, &pin)
            return _result(self, view, found, kind, &value, pin, default, sequence, now_ms)
        finally:
            if prefix != small:
                free(prefix)

    cdef list read_many(self, uint8_t family, object keys, uint64_t sequence, uint64_t now_ms):
        """Return the value of each key as of `sequence`, with None for those that have none."""
        # Take the view before anything else. It belongs to `sequence`, and the refresh of a read-only store replaces both.
        cdef View view = self._view
        cdef list items, results, referenced = []
        cdef Py_ssize_t count, i = 0, fetched = 0
        cdef BatchedGet[BATCH_KEYS] gets
        cdef Slice value
        cdef int batch_size, j, kind = 0, found
        cdef CachedBlock* pin
        # Converting the keys or reading a block may let writers run. They must not overwrite in place what this read
        # sees.
        self.hold(sequence)
        try:
            if type(keys) is list:
                items = list(keys)          # a copy, because another thread may change the caller's list
            else:                           # an iterator may refill one buffer for each key
                items = [key if type(key) is bytes else as_bytes(key, "key") for key in keys]
            count = len(items)
            results = [None] * count
            while i < count:
                batch_size = <int>min(BATCH_KEYS, count - i)
                _prefetch_batch(view, family, items, i, batch_size, gets)
                for j in range(batch_size):
                    if not gets[j].batched:
                        results[i + j] = self.read_in(view, family, items[i + j], sequence, None, now_ms)
                        continue
                    # In a cold store, request the pages of the next keys together. `fetched` is where the last such request
                    # ended.
                    if gets[j].table != NULL and is_missing_pages(gets[j].table) and fetched <= i + j < count - 1 and may_wait():
                        fetched = i + j + EXTENTS_MAX
                        _fetch_together(view.version, [_prefix(family, key) for key in items[i + j:fetched] if type(key) is bytes])
                    if self._state != STATE_OPEN:
                        self.check_open()
                    self._gets += 1
                    pin = NULL
                    found = _search_memory(view, gets[j].prefix, gets[j].size, gets[j].hash, sequence, &value, &kind)
                    if not found:
                        found = view.version.get_hinted(gets[j].prefix, gets[j].size, gets[j].hash, sequence, &value, &kind, &pin,
                                                        &gets[j].hint)
                    if found == FOUND and kind_is_reference(kind):
                        # Values in value files are read at the end, so that the disk gets their requests together too.
                        referenced.append((i + j, kind, copy_value(&value)))
                    else:
                        results[i + j] = _result(self, view, found, kind, &value, pin, None, sequence, now_ms)
                i += batch_size
            _read_referenced(self, view, referenced, results, sequence, now_ms)
        finally:
            self.let_go(sequence)
        return results

    def _flushed_get(self, family, key):
        """Return the key's value in the tables, ignoring the memtables, or None if it has none there."""
        cdef bytes prefix
        cdef Slice value
        cdef int kind = 0, found
        cdef CachedBlock* pin = NULL
        cdef View view
        cdef uint64_t now_ms
        self.check_open()
        prefix = bytes([self._family_number(family)]) + as_bytes(key, "key")
        now_ms = self.view_time()
        view = self._view
        found = view.version.get(prefix, len(prefix), filter_hash(prefix, len(prefix)), <uint64_t>SEQUENCE_MAX, &value, &kind, &pin)
        return _result(self, view, found, kind, &value, pin, None, self.sequence, now_ms)

    def _family_number(self, family):
        """Return the id of a family that is given as None (the first one), an id, a name or a handle."""
        if family is None:
            return 0
        if isinstance(family, int):
            if not 0 <= family < self._family_count:
                raise NotFound(f"family {family} does not exist")
            return family
        if isinstance(family, str):
            return self._family_id(family)
        return family.id

    def _publish(self, View view not None, uint64_t sequence):
        """Replace the view and the sequence of a read-only store together, so that no read sees one without the other."""
        cdef View old = self._view           # released last, because that may run other threads
        freeze(view)
        self.sequence = sequence
        self._view = view

    def _stand_at(self, Store other not None):
        """Make this store show what `other` shows now."""
        self._now_ms = other._now_ms
        self._family_id = other._family_id
        self._view = other._view
        self.sequence = other.sequence
        self._family_count = other._family_count
        self._expiring = other._expiring
        self._state = other._state

    def _memtable_cursor(self, MemTable mem not None):
        """Return a cursor over every entry of a memtable that takes no more writes, for its flush."""
        return OwnedCursor.make(mem.flush_cursor(), mem)

    # -- snapshots ----------------------------------------------------------------------------------------------------
    # The snapshot list is a C array, because the garbage collector empties the lists in a cycle before its last members
    # release their sequences.
    cdef int hold(self, uint64_t sequence) except -1:
        """Keep the versions that a reader at `sequence` sees, until let_go is called."""
        cdef SnapshotList* previous
        cdef SnapshotList* snapshots = self.held
        cdef Py_ssize_t end = snapshots.first + snapshots.count
        cdef bint is_newest = snapshots.count == 0 or snapshots.values[end - 1] < sequence
        if is_newest and end < snapshots.capacity and self._view is not None and self._view.mem.t.held == snapshots:
            snapshots.values[end] = sequence    # the common case, which needs no call into another module
            snapshots.pins[end] = 1
            snapshots.count += 1
            self.live_count = snapshots.count
            self._newest_snapshot = sequence
            return 0
        if not snapshots_add(self.held, sequence):
            raise MemoryError()
        # Give the active memtable the list, so that its writer can drop the versions between two snapshots.
        if self._view is not None and not self._view.frozen and self._view.mem.t.held != self.held:
            previous = self._view.mem.t.held
            self._view.mem.t.held = snapshots_retain(self.held)
            snapshots_release(previous)
        mirror_snapshots(self)
        return 0

    cdef void let_go(self, uint64_t sequence) noexcept:
        """Undo one call of `hold`. The two common cases are handled here, without a call into another module."""
        cdef SnapshotList* snapshots = self.held
        cdef Py_ssize_t last = snapshots.first + snapshots.count - 1
        if snapshots.count and snapshots.values[last] == sequence and snapshots.pins[last] > 1:
            snapshots.pins[last] -= 1
            return
        if snapshots.count == 1 and snapshots.values[last] == sequence:
            snapshots.count = self.live_count = 0
            self._newest_snapshot = 0
            return
        snapshots_remove(self.held, sequence)
        mirror_snapshots(self)

    def _snapshot_sequences(self):
        """Return the sequence of each live snapshot and scan, in rising order."""
        cdef Py_ssize_t i
        cdef list sequences = []
        for i in range(self.held.first, self.held.first + self.held.count):
            sequences += [self.held.values[i]] * self.held.pins[i]
        return sequences

    @property
    def _held_moved(self):
        """For tests: how many entries of the list of held sequences were moved in memory."""
        return self.held.moved

    # -- cursors ------------------------------------------------------------------------------------------------------
    cdef Walker* take_walker(self, View view, uint64_t sequence) except NULL:
        """Return a walker, which is a cursor with the buffers of a scan. The caller returns it with `View.give_back`.

        It applies the range deletes up to `sequence`, so a reader that can meet none passes 0."""
        global walkers_made
        cdef Walker* walker
        settle_all(view)
        walker, view.idle = view.idle, NULL
        if walker == NULL:
            walker = <Walker*>calloc(1, sizeof(Walker))
            if walker == NULL:
                raise MemoryError()
        try:
            if walker.c == NULL:
                walkers_made += 1
                walker.c = self.open_raw_cursor(view)
            # A cursor that applies range deletes is made for one sequence, so it cannot be reused.
            walker.kept = sequence == 0 or not has_range_deletes(view)
            if not walker.kept:
                walker.c = self.hide(view, walker.c, sequence)
        except BaseException:
            pass_free(&walker.passage)
            free(walker.key)
            free(walker)
            raise
        return walker

    cdef Cursor* open_cursor(self, View view, uint64_t sequence, bint cached=True) except NULL:
        """Return a cursor over a view that skips the entries which a range delete hides from a reader at `sequence`.

        The GIL guards the block cache, so a cursor that moves without the GIL must not be `cached`."""
        cdef Cursor* inner = self.open_raw_cursor(view, cached)
        return self.hide(view, inner, sequence) if has_range_deletes(view) else inner

    cdef Cursor* hide(self, View view, Cursor* inner, uint64_t sequence) except NULL:
        """Wrap `inner` in a cursor that applies the range deletes. Take ownership of `inner` even on failure."""
        cdef Cursor* filtered
        cdef RangeSource* sources
        cdef RangeList** lists
        cdef MemTable mem
        cdef int count = view.mem.t.piece_count, n = 0, i
        for item in view.immutables:                    # this allocates no Python object, so no other thread can add a piece
            count += (<MemTable>item).t.piece_count
        sources = <RangeSource*>malloc((count + view.version.range_source_count + 1) * sizeof(RangeSource))
        lists = <RangeList**>malloc((count + 1) * sizeof(RangeList*))
        filtered = NULL
        if sources != NULL and lists != NULL:
            n = add_range_sources(view.mem, sources, lists, 0)
            for item in view.immutables:
                n = add_range_sources(<MemTable>item, sources, lists, n)
            for i in range(view.version.range_source_count):
                sources[n] = view.version.range_sources[i]
                n += 1
            filtered = range_tombstone_cursor(inner, sources, n, sequence)
        free(sources)
        free(lists)
        if filtered == NULL:
            inner.ops.destroy(inner)
            raise MemoryError()
        return filtered

    cdef bint range_written(self, View view, Slice lower, const Slice* upper, uint64_t after) except *:
        """Return True if a range delete after the sequence `after` overlaps lower <= key < upper. `upper` may be NULL."""
        cdef MemTable mem
        cdef RangeSource* source
        cdef int i, j
        if not has_range_deletes(view):
            return False
        for item in (view.mem, *view.immutables):
            mem = <MemTable>item
            for i in range(mem.t.piece_count):
                if ranges_written(mem.t.pieces[i], lower, upper, after):
                    return True
        for i in range(view.version.range_source_count):
            source = &view.version.range_sources[i]
            for j in range(source.count):
                if ranges_written(source.lists[j], lower, upper, after):
                    return True
        return False

    cdef Cursor* open_raw_cursor(self, View view, bint cached=True) except NULL:
        """Return a merge of the view's memtables and tables. It shows every entry, even those that range deletes hide."""
        cdef Cursor** children
        cdef Cursor* merged
        cdef int count = 0, tables, most, i
        cdef bint ok = True
        settle_all(view)
        tables = view.version.cursor_count()
        most = 1 + <int>len(view.immutables) + tables
        children = <Cursor**>malloc(sizeof(Cursor*) * most)
        if children == NULL:
            raise MemoryError()
        # After a failure, `count` is the number of cursors that were made and have to be destroyed.
        children[0] = view.mem.cursor()
        ok = children[0] != NULL
        count = 1 if ok else 0
        for item in view.immutables:
            if ok:
                children[count] = (<MemTable>item).cursor()
                ok = children[count] != NULL
                count += 1 if ok else 0
        if ok and tables:
            i = view.version.add_cursors(children + count, tables, cached)
            ok = i >= 0
            count += i if ok else 0
        merged = NULL
        if ok:
            merged = children[0] if count == 1 else merge_cursors(children, count)
        if merged == NULL:
            for i in range(count):
                children[i].ops.destroy(children[i])
        free(children)
        if merged == NULL:
            raise MemoryError()
        return merged

    def _scan_all(self, View view not None):
        """Return every entry, visible or not, as (prefix, sequence, kind, value). Tests and checks use this."""
        cdef Cursor* c = self.open_raw_cursor(view)
        cdef uint64_t packed
        cdef list entries = []
        try:
            c.ops.seek_first(c)
            while c.valid:
                packed = read_trailer(c.key.data + c.key.size - TRAILER_SIZE)
                prefix = <bytes>c.key.data[:c.key.size - TRAILER_SIZE]
                entries.append((prefix, sequence_of(packed), kind_of(packed), c.value.data[:c.value.size]))
                c.ops.next(c)
            if c.status < 0:
                view.version.raise_status(c.status)
        finally:
            c.ops.destroy(c)
        return entries
