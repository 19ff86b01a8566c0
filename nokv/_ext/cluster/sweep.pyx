"""Finds the versions that no reader can see any more, and builds the deletes that remove them.

For each user key, the newest put or delete at or below the safe point decides what readers see. Older versions and the promoted
record are hidden from all of them. If the deciding record is a delete, has expired or is covered by a range tombstone, it is
removed as well, and so are rollback records. Adjacent garbage is removed with one range delete, which readers skip and compactions
drop unread. A *promoted* record is the unversioned value that a key had before its directory was promoted into a cluster.

A sweep walks the family `write` without the GIL. `_examine_key` describes the versions of one key in a `Sweep`, and most keys have
no garbage, so the GIL is taken only for those that have. Their deletes are gathered in a `Run`.

A promoted record in a table is never read, because that would cost each replica a random read from the disk for every overwritten
key. It is deleted if the table's filter says that it may exist. A needless delete changes no value, and a compaction drops it.
As after any other delete of a sweep, the region then refuses reads at timestamps before that key's commit.

`sweep` only reads. If it is given a batch, nothing may be written between the call and the write of that batch.

`find_commits` is another pass over stored records, which deletes nothing. `index_batch` does for a batch what
`find_commits` does for the stored records. `sample_keys` tells the collector where a batch writes.

See docs/internals/formats/mvcc.md.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport uint8_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcmp, memcpy, memmove, memset

from nokv._ext.cluster.mvcc cimport (
    KEY_GROUP, LOGICAL_BITS, TIMESTAMP_BYTES, WRITE_DELETE, WRITE_LOCK, WRITE_PUT, WRITE_ROLLBACK, get_decoded, get_timestamp,
    is_write_record, put_timestamp, write_expires_ms, write_is_inline, write_kind, write_start_ts,
)
from nokv._ext.base.batch cimport BATCH_HEADER_SIZE, WriteBatch
from nokv._ext.base.buffer cimport Buffer, append, reserve
from nokv._ext.base.codec cimport Reader, read_byte, read_bytes, reader
from nokv._ext.base.cursor cimport (
    CURSOR_OK, KIND_DELETE, KIND_PUT, TRAILER_SIZE, Cursor, Slice, compare_bytes, put_trailer, read_trailer,
)
from nokv._ext.sst.table cimport Table
from nokv._ext.read.version cimport Version
from nokv._ext.read.view cimport Store, View

from nokv._ext.read.view import SEQUENCE_MAX
from nokv.errors import Corruption

cdef enum:
    VERSIONS_MAX = 4                    # after this many versions of a key, seek instead of stepping
    LOOKUP_ENTRIES = 16                 # looking for a promoted record takes as long as reading this many entries
    DROP_ENTRIES = 2                    # deleting the garbage of a key takes as long as reading this many entries
    ENCODED_GROUP = KEY_GROUP + 1       # an encoded key consists of groups of this many bytes, each with its marker
    RANGE_KEY_REST = 1                  # the key of a range record is this many bytes longer than a whole number of groups
    UNDECIDED = 0                       # for `Sweep.kind`: no put or delete at or below the safe point has been found
    KIND_BITS = 8                       # an entry's trailer is its sequence, followed by its kind in the low bits
    KIND_MASK = 255

cdef enum:                              # the status of a step of the walk; errors are negative
    FOUND = 1                           # there was a record or a key, and more may follow
    AT_END = 0
    BAD_RECORD = -1
    BAD_CURSOR = -2
    NO_MEMORY = -3

cdef Py_ssize_t POINTS_MAX = 8  # up to this many records are deleted one by one, and more as a range
_KNOBS = {"POINTS_MAX": <size_t>&POINTS_MAX}

cdef uint64_t NEVER = 0xFFFFFFFFFFFFFFFF
cdef uint64_t GOLDEN_RATIO = 0x9E3779B97F4A7C15     # 2**64 divided by the golden ratio; its multiples spread evenly

cdef struct OldVersion:                 # a version to delete
    uint64_t commit_ts
    uint64_t start_ts
    bint long_value

cdef struct Sweep:
    # the arguments
    uint8_t family
    uint64_t sequence
    uint64_t safe                       # the safe point
    uint64_t deleted_below              # a range tombstone has deleted the versions below it
    uint8_t plain_family                # holds the promoted record of a key, under the key without its bytes [keep, skip)
    size_t keep
    size_t skip
    void* tables                        # the Version whose tables may hold promoted records; borrowed
    uint64_t now_ms                     # values that have expired by then are absent for every reader
    uint64_t next_ms                    # the earliest expiry among the other values
    const uint8_t* high                 # encoded; size 0: to the end of the family
    size_t high_size
    # the work so far
    uint64_t seen                       # the number of entries read
    uint64_t lookups                    # the number of searches for a promoted record
    uint64_t dropped_keys
    uint64_t swept_ts                   # an earlier sweep has removed the promoted records behind the puts up to it
    # Family || versioned key of the last entry examined; later entries with this key are older.
    Buffer last
    Buffer key                          # family || the encoded user key that was examined last
    Buffer target                       # scratch space for building a key
    Buffer commits                      # `find_commits` and `index_batch`: the versioned keys that get a row, concatenated
    # what was found out about `key`
    bint stays                          # a record of it stays
    int kind                            # the kind of the record that decides, or UNDECIDED
    OldVersion decided
    uint64_t needed_below               # readers below it need the deciding record or those that it hides
    OldVersion older[VERSIONS_MAX]
    int older_count                     # VERSIONS_MAX + 1 means that there are more than fit
    uint64_t rollbacks[VERSIONS_MAX]    # rollback records newer than the one that decides
    int rollback_count
    bint hides_promoted                 # the deciding record may hide a promoted one


cdef inline bint _assign(Buffer* buffer, const uint8_t* data, size_t size, size_t more) noexcept nogil:
    """Replace the contents of `buffer`, and leave room for `more` bytes after them. Return False if there is no memory."""
    buffer.size = 0
    return reserve(buffer, size + more) and append(buffer, data, size)


cdef inline bint _equals(const Buffer* buffer, const uint8_t* data, size_t size) noexcept nogil:
    return buffer.size == size and memcmp(buffer.data, data, size) == 0


cdef int _check_status(View view, const Cursor* c, const Sweep* s, int status) except -1:
    """Raise the error for a negative `status`."""
    if status == BAD_RECORD:
        raise Corruption(f"malformed write record at {s.last.data[:min(s.last.size, <size_t>64)].hex()} (docs/internals/formats/mvcc.md)")
    if status == NO_MEMORY:
        raise MemoryError()
    if status == BAD_CURSOR:
        view.version.raise_status(c.status)
        raise Corruption("a cursor failed without a reason")
    return 0


cdef void _free_buffers(Sweep* s) noexcept:
    free(s.last.data)
    free(s.key.data)
    free(s.target.data)
    free(s.commits.data)


cdef int _find_visible(Cursor* c, Sweep* s) noexcept nogil:
    """Advance to the first record that is visible at the sequence, which may be the current one. Return a status."""
    cdef size_t n
    cdef uint64_t trailer
    while c.valid:
        s.seen += 1
        n = c.key.size - TRAILER_SIZE
        if c.key.data[0] != s.family:
            return AT_END
        if s.high_size and compare_bytes(c.key.data + 1, n - 1, s.high, s.high_size) >= 0:
            return AT_END
        trailer = read_trailer(c.key.data + n)
        if (trailer >> KIND_BITS) <= s.sequence and not _equals(&s.last, c.key.data, n):
            if not _assign(&s.last, c.key.data, n, 0):
                return NO_MEMORY
            if (trailer & KIND_MASK) == KIND_PUT:
                if n < 1 + ENCODED_GROUP + TIMESTAMP_BYTES or not is_write_record(c.value.data, c.value.size):
                    return BAD_RECORD
                return FOUND
        c.ops.next(c)
    return AT_END if c.status == CURSOR_OK else BAD_CURSOR


cdef bint _seek_version(Cursor* c, Sweep* s, uint64_t ts) noexcept nogil:
    """Seek to the first version of the current key at or below `ts`, or past all of them if `ts` is 0."""
    cdef Slice target
    cdef size_t n = s.key.size
    if not _assign(&s.target, s.key.data, n, TIMESTAMP_BYTES + TRAILER_SIZE):
        return False
    put_timestamp(s.target.data + n, ts)
    memset(s.target.data + n + TIMESTAMP_BYTES, 255 if ts == 0 else 0, TRAILER_SIZE)
    target.data = s.target.data
    target.size = n + TIMESTAMP_BYTES + TRAILER_SIZE
    c.ops.seek(c, target)
    return True


cdef inline void _note_version(OldVersion* old, const Cursor* c, uint64_t commit_ts) noexcept nogil:
    old.commit_ts = commit_ts
    old.start_ts = write_start_ts(c.value.data)
    old.long_value = write_kind(c.value.data) == WRITE_PUT and not write_is_inline(c.value.data)


cdef inline bint _has_expired(const Cursor* c, const Sweep* s, uint64_t ts) noexcept nogil:
    """Return True if the value of this put has expired for every reader."""
    cdef uint64_t expires_ms = write_expires_ms(c.value.data)
    return expires_ms != 0 and expires_ms <= s.now_ms and ts <= s.safe


cdef inline void _note_expiry(const Cursor* c, Sweep* s, uint64_t ts) noexcept nogil:
    """Lower `s.next_ms` to the time at which this put, which is still visible, can become garbage by expiring."""
    cdef uint64_t expires_ms = write_expires_ms(c.value.data)
    if expires_ms != 0:
        s.next_ms = min(s.next_ms, max(expires_ms, (ts >> LOGICAL_BITS) + 1))


cdef int _examine_key(Cursor* c, Cursor* plain, Sweep* s) noexcept nogil:
    """Examine all versions of the user key at the cursor, and move past them. Return a status."""
    cdef uint64_t ts
    cdef size_t n
    cdef bint was_swept = False
    cdef int kind, newer = 0, status = _find_visible(c, s)
    if status != FOUND:
        return status
    n = s.last.size - TIMESTAMP_BYTES
    if not _assign(&s.key, s.last.data, n, 0):
        return NO_MEMORY
    s.stays = s.hides_promoted = False
    s.kind = UNDECIDED
    s.older_count = s.rollback_count = 0
    while True:
        ts = get_timestamp(c.key.data + n)
        kind = write_kind(c.value.data)
        if ts > s.safe:
            # 1. Versions above the safe point stay. Only their expiry times are noted, unless there are many.
            s.stays = True
            if kind == WRITE_PUT:
                _note_expiry(c, s, ts)
            newer += 1
            if newer < VERSIONS_MAX:
                c.ops.next(c)
            elif not _seek_version(c, s, s.safe):
                return NO_MEMORY
        else:
            if kind == WRITE_PUT and ts <= s.swept_ts:
                was_swept = True
            if s.kind == UNDECIDED:
                # 2. The first put or delete decides. A put counts as a delete if no reader can see it any more.
                if kind == WRITE_PUT or kind == WRITE_DELETE:
                    _note_version(&s.decided, c, ts)
                    s.needed_below = ts
                    if ts < s.deleted_below:
                        kind = WRITE_DELETE
                        s.needed_below = s.deleted_below
                    elif kind == WRITE_PUT and _has_expired(c, s, ts):
                        kind = WRITE_DELETE
                        s.needed_below = max(ts, write_expires_ms(c.value.data) << LOGICAL_BITS)
                    elif kind == WRITE_PUT:
                        _note_expiry(c, s, ts)
                    s.kind = kind
                if (kind == WRITE_ROLLBACK or kind == WRITE_LOCK) and ts < s.safe and s.rollback_count < VERSIONS_MAX:
                    s.rollbacks[s.rollback_count] = ts
                    s.rollback_count += 1
                elif kind != WRITE_DELETE:
                    s.stays = True
            elif s.older_count == VERSIONS_MAX:
                # 3. All older versions are garbage. If they do not fit into `older`, a range delete removes them unread.
                s.older_count += 1
                if not _seek_version(c, s, 0):
                    return NO_MEMORY
                break
            else:
                _note_version(&s.older[s.older_count], c, ts)
                s.older_count += 1
            c.ops.next(c)
        status = _find_visible(c, s)
        if status < 0:
            return status
        if status == AT_END or s.last.size != n + TIMESTAMP_BYTES or memcmp(s.last.data, s.key.data, n) != 0:
            if status == FOUND:
                s.seen -= 1             # the next call counts the next key's record
            break
    s.last.size = 0                     # the cursor may be on a record that has not been examined
    # A delete is always checked: once it is removed, a promoted record that was overlooked would be visible again.
    if plain != NULL and (s.kind == WRITE_DELETE or (s.kind == WRITE_PUT and not was_swept)):
        s.lookups += 1
        return _find_promoted(plain, s)
    return FOUND


cdef Py_ssize_t _promoted_key(Sweep* s, uint8_t* out) noexcept nogil:
    """Write the key of the current key's promoted record to `out`, and return its length. Return -1 if the key is malformed."""
    cdef size_t used = 0
    cdef Py_ssize_t n = get_decoded(out, s.key.data + 1, s.key.size - 1, &used)
    if n < <Py_ssize_t>s.skip:
        return -1
    memmove(out + s.keep, out + s.skip, <size_t>n - s.skip)
    return n - <Py_ssize_t>(s.skip - s.keep)


cdef int _find_promoted(Cursor* c, Sweep* s) noexcept nogil:
    """Set `s.hides_promoted` if the current key may have a promoted record. The cursor has only the memtables."""
    cdef Slice target
    cdef Py_ssize_t n
    cdef uint64_t trailer
    if not _assign(&s.target, s.key.data, s.key.size, TRAILER_SIZE):
        return NO_MEMORY
    n = _promoted_key(s, s.target.data + 1)
    if n < 0:
        return BAD_RECORD
    s.target.data[0] = s.plain_family
    put_trailer(s.target.data + 1 + n, s.sequence, 255)
    target.data = s.target.data
    target.size = <size_t>n + 1 + TRAILER_SIZE
    c.ops.seek(c, target)
    if c.valid and c.key.size == target.size and memcmp(c.key.data, target.data, <size_t>n + 1) == 0:
        trailer = read_trailer(c.key.data + n + 1)
        s.hides_promoted = (trailer & KIND_MASK) != KIND_DELETE
    else:
        s.hides_promoted = (<Version>s.tables).may_hold(target.data, <size_t>n + 1)
    return FOUND if c.status == CURSOR_OK else BAD_CURSOR


cdef inline uint64_t _work(const Sweep* s) noexcept nogil:
    """Return the work so far, as the number of entries that could be read in the same time."""
    return s.seen + LOOKUP_ENTRIES * s.lookups + DROP_ENTRIES * s.dropped_keys


cdef int _read_ahead(Cursor* c, Cursor* plain, Sweep* s, uint64_t entries) noexcept nogil:
    """Bring about this many entries into memory. Keep the counts and `next_ms` unchanged, and return the last status."""
    cdef uint64_t seen = s.seen, next_ms = s.next_ms, lookups = s.lookups, end = _work(s) + entries
    cdef int status = FOUND
    while status == FOUND and _work(s) < end:
        status = _examine_key(c, plain, s)
    s.seen, s.next_ms, s.lookups = seen, next_ms, lookups
    return status


cdef uint64_t _needed_below(Sweep* s) noexcept:
    """Return the timestamp below which readers would miss something once the current key's garbage is gone.

    A transaction that began earlier may not take new locks, so it does not need the rollback records.
    """
    cdef uint64_t floor = s.needed_below if s.kind != UNDECIDED else 0
    if s.rollback_count and s.rollbacks[0] >= floor:
        floor = s.rollbacks[0] + 1
    return floor


cdef bytes _versioned(Sweep* s, uint64_t ts):
    """Return the current key at `ts`, without its family byte."""
    cdef size_t n = s.key.size - 1
    cdef bytes out = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>(n + TIMESTAMP_BYTES))
    memcpy(PyBytes_AS_STRING(out), s.key.data + 1, n)
    put_timestamp(<uint8_t*>PyBytes_AS_STRING(out) + n, ts)
    return out


cdef class Run:
    """Adjacent records that are deleted together."""
    cdef WriteBatch batch
    cdef int write_family, default_family
    cdef list points                    # (family, key) pairs, or None if there are too many
    cdef bytes start, default_start, end

    cdef int add(self, Sweep* s) except -1:
        """Add the garbage of the current key."""
        cdef int i
        if self.start is None or s.stays:       # A range delete must not reach across a record that stays.
            self.close()
            self.points = []
            if s.kind == WRITE_DELETE:
                self.start = self.default_start = _versioned(s, s.decided.commit_ts)
            else:                       # the value of the remaining record is stored at its start_ts
                self.start = _versioned(s, s.decided.commit_ts - 1)
                # A short value may have a start_ts before that of an older version.
                self.default_start = _versioned(s, s.decided.start_ts - 1 if s.decided.long_value else s.decided.commit_ts)
        self.end = _versioned(s, 0) + b"\0"
        if self.points is None:
            return 0
        if s.older_count > VERSIONS_MAX or len(self.points) > POINTS_MAX:
            self.points = None
            return 0
        if s.kind == WRITE_DELETE:
            self.points.append((self.write_family, _versioned(s, s.decided.commit_ts)))
            if s.decided.long_value:    # of a put that has expired
                self.points.append((self.default_family, _versioned(s, s.decided.start_ts)))
        for i in range(s.older_count):
            self.points.append((self.write_family, _versioned(s, s.older[i].commit_ts)))
            if s.older[i].long_value:
                self.points.append((self.default_family, _versioned(s, s.older[i].start_ts)))
        return 0

    cdef int close(self) except -1:
        if self.start is None:
            return 0
        if self.points is None:
            self.batch.add_range(self.write_family, self.start, self.end)
            self.batch.add_range(self.default_family, self.default_start, self.end)
        else:
            for family, key in self.points:
                self.batch.add(KIND_DELETE, family, key, None)
        self.start = None
        return 0


cdef int _seek_first(Cursor* c, Sweep* s, bytes low) except -1:
    cdef Slice target
    if not _assign(&s.target, <const uint8_t*>PyBytes_AS_STRING(low), PyBytes_GET_SIZE(low), 1 + TRAILER_SIZE):
        raise MemoryError()
    s.target.data[0] = s.family
    memcpy(s.target.data + 1, PyBytes_AS_STRING(low), PyBytes_GET_SIZE(low))
    memset(s.target.data + 1 + PyBytes_GET_SIZE(low), 0, TRAILER_SIZE)
    target.data = s.target.data
    target.size = 1 + PyBytes_GET_SIZE(low) + TRAILER_SIZE
    with nogil:
        c.ops.seek(c, target)
    return 0


cdef int _drop(Run run, Sweep* s, bint locks) except -1:
    """Delete the garbage of the current key."""
    cdef bytes user_key
    cdef int i
    if s.older_count or s.kind == WRITE_DELETE:
        if locks:
            run.close()
        run.add(s)
    if s.hides_promoted:
        user_key = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>s.key.size)
        n = _promoted_key(s, <uint8_t*>PyBytes_AS_STRING(user_key))
        run.batch.add(KIND_DELETE, s.plain_family, user_key[:n], None)
    for i in range(s.rollback_count):
        run.batch.add(KIND_DELETE, run.write_family, _versioned(s, s.rollbacks[i]), None)
    return 0


def sweep(Store core not None, uint64_t sequence, bytes low not None, bytes high not None, uint64_t safe, int write_family,
          int default_family, *, bint promoted, uint64_t limit, uint64_t now_ms=0, WriteBatch batch=None, bint locks=False,
          uint64_t deleted_below=0, uint8_t plain_family=0, size_t keep=0, size_t skip=0, uint64_t read_ahead=0,
          uint64_t swept_ts=0):
    """Find the garbage among the encoded keys [low, high) at `sequence`, and add its deletes to `batch`.

    An empty `high` means no bound. The sweep stops after about as much work as reading `limit` entries. Without a batch it only
    searches: it stops at the first key that has garbage, and the next call begins with that key. Before it returns, a search reads
    what a call with the limit `read_ahead` would read after that key, so that the next call finds it in memory.

    Values that have expired by `now_ms` are absent for every reader. A range tombstone has deleted the versions below
    `deleted_below`. `promoted` says that `plain_family` may hold promoted records, each under its key without the bytes
    [keep, skip). An earlier sweep has removed those behind the puts up to `swept_ts`. `locks` says that transactions may have
    uncommitted values here, so no range delete may span several keys.

    Return a tuple of:
      - the key to continue at, or None at the end
      - the timestamp below which readers would miss something, or 0
      - the number of entries seen
      - the time at which the next value expires, or 0
      - the number of entries seen that were deleted
      - the number of promoted records looked for
    """
    cdef Sweep s
    cdef Cursor* c
    cdef Cursor* plain = NULL
    cdef Run run = Run()
    cdef uint64_t floor = 0, dropped = 0
    cdef int status = FOUND
    cdef bint drops = False, passed_clean_key = False
    cdef bytes next_key = None
    if keep > skip or deleted_below > safe:
        raise ValueError("sweep: keep must not exceed skip, nor deleted_below the safe point")
    core.check_open()
    cdef View view = core._view, memtables
    memset(&s, 0, sizeof(Sweep))
    s.family = <uint8_t>write_family
    s.sequence = sequence
    s.safe = safe
    s.swept_ts = swept_ts
    s.deleted_below = deleted_below
    s.plain_family = plain_family
    s.keep = keep
    s.skip = skip
    s.tables = <void*>view.version
    s.now_ms = min(now_ms, safe >> LOGICAL_BITS)
    s.next_ms = NEVER
    s.high, s.high_size = <const uint8_t*>PyBytes_AS_STRING(high), <size_t>PyBytes_GET_SIZE(high)
    run.batch = batch
    run.write_family = write_family
    run.default_family = default_family
    c = core.open_cursor(view, sequence, cached=False)
    try:
        if promoted:
            memtables = _newer_than(view, SEQUENCE_MAX)
            plain = core.open_cursor(memtables, sequence, cached=False)
        _seek_first(c, &s, low)
        while status == FOUND:
            # 1. Pass the keys without garbage.
            with nogil:
                while True:
                    status = _examine_key(c, plain, &s)
                    if status != FOUND:
                        break
                    drops = s.older_count > 0 or s.hides_promoted or s.kind == WRITE_DELETE or s.rollback_count > 0
                    if drops or _work(&s) >= limit:
                        break
                    passed_clean_key = True
            if status != FOUND:
                break

            # 2. A search ends at the first garbage.
            if drops and batch is None:
                next_key = (<char*>s.key.data)[1:s.key.size]
                floor = _needed_below(&s)
                with nogil:
                    status = _read_ahead(c, plain, &s, read_ahead)
                break

            # 3. Add the garbage to the current run, or begin another if a record that stays lies in between.
            if passed_clean_key or s.stays or not drops:
                run.close()
            if drops:
                _drop(run, &s, locks)
                floor = max(floor, _needed_below(&s))
                dropped += s.older_count + s.rollback_count + (s.kind == WRITE_DELETE)
                s.dropped_keys += 1
            passed_clean_key = False
            if _work(&s) >= limit:
                next_key = _versioned(&s, 0) + b"\0"
                break
        _check_status(view, c, &s, status)
        run.close()
    finally:
        c.ops.destroy(c)
        if plain != NULL:
            plain.ops.destroy(plain)
        _free_buffers(&s)
    return next_key, floor, s.seen, 0 if s.next_ms == NEVER else s.next_ms, dropped, s.lookups


def sample_keys(WriteBatch batch not None, int write_family, size_t count, uint64_t seed, size_t key_bytes_max):
    """Return the beginnings of `count` versioned keys that the batch puts into the family `write`, or none if it puts none.

    The keys are scattered over the batch, and may repeat. Their choice depends only on `seed`.
    """
    cdef Reader r = reader(batch.data + BATCH_HEADER_SIZE, batch.size - BATCH_HEADER_SIZE)
    cdef Buffer candidates = Buffer(NULL, 0, 0)
    cdef Slice key, value
    cdef uint8_t kind = 0
    cdef uint64_t i, scattered
    cdef list keys = []
    try:
        while read_byte(&r, &kind) and read_bytes(&r, &key.data, &key.size):    # a WriteBatch is well formed
            if kind != KIND_DELETE and read_bytes(&r, &value.data, &value.size) and key.data[0] == write_family:
                if not append(&candidates, <const uint8_t*>&key, sizeof(Slice)):
                    raise MemoryError()
        for i in range(count if candidates.size else 0):
            # Fibonacci hashing gives a fraction of 2**32, which is then scaled to the number of candidates.
            scattered = ((seed + i) * GOLDEN_RATIO) >> 32
            key = (<Slice*>candidates.data)[(scattered * (candidates.size // sizeof(Slice))) >> 32]
            keys.append(key.data[1:min(key.size, 1 + key_bytes_max)])
        return keys
    finally:
        free(candidates.data)


cdef View _newer_than(View view, uint64_t sequence):
    """Return the view without the tables whose entries are all at or below `sequence`."""
    cdef Version version
    cdef list levels = []
    for level in view.version.levels:
        levels.append([table for table in level if (<Table>table).t.newest_sequence > sequence])
    version = Version(levels, view.version.values)
    version.newest_sequence = view.version.newest_sequence      # the views share a skip cache, which depends on this
    return View(view.mem, view.immutables, version)


cdef int _collect_commits(Cursor* c, Sweep* s, uint64_t after_ts, uint64_t until_ts, uint64_t entries_max,
                          size_t bytes_max) noexcept nogil:
    """Append the versioned keys of the puts and deletes between the timestamps to `s.commits`.

    Return FOUND if a limit has stopped it after the key in `s.last`, and otherwise AT_END or an error."""
    cdef uint64_t commit_ts
    cdef int status, kind
    while True:
        status = _find_visible(c, s)
        if status != FOUND:
            return status
        kind = write_kind(c.value.data)
        commit_ts = get_timestamp(s.last.data + s.last.size - TIMESTAMP_BYTES)
        if (kind == WRITE_PUT or kind == WRITE_DELETE) and after_ts < commit_ts <= until_ts:
            if not append(&s.commits, s.last.data + 1, s.last.size - 1):
                return NO_MEMORY
        if s.seen >= entries_max or s.commits.size >= bytes_max:
            return FOUND
        c.ops.next(c)


cdef bint _add_rows(Sweep* s, WriteBatch batch, int family, bytes prefix) except -1:
    """Add a row for each of the versioned keys in `s.commits`. Return False if one of them is malformed."""
    cdef size_t at = 0, used = 0, head = PyBytes_GET_SIZE(prefix) + TIMESTAMP_BYTES
    cdef Py_ssize_t key_size
    if not _assign(&s.target, <const uint8_t*>PyBytes_AS_STRING(prefix), PyBytes_GET_SIZE(prefix),
                   TIMESTAMP_BYTES + s.commits.size):
        raise MemoryError()
    while at < s.commits.size:
        key_size = get_decoded(s.target.data + head, s.commits.data + at, s.commits.size - at, &used)
        if key_size < 0 or s.commits.size - at - used < TIMESTAMP_BYTES:
            return False
        put_timestamp(s.target.data + s.target.size, ~get_timestamp(s.commits.data + at + used))    # the oldest comes first
        batch.add(KIND_PUT, family, (<char*>s.target.data)[:head + key_size], b"")
        at += used + TIMESTAMP_BYTES
    return True


def find_commits(Store core not None, uint64_t sequence, bytes low not None, bytes high not None, int write_family,
                 WriteBatch batch not None, int row_family, bytes row_prefix not None, *, uint64_t after_ts, uint64_t until_ts,
                 uint64_t old_sequence, uint64_t entries_max, size_t bytes_max):
    """Add a row to `batch` for each put and delete among the versioned keys [low, high) with after_ts < commit_ts <= until_ts.

    A row's key is `row_prefix`, the commit timestamp in big-endian order, and the user key. An empty `high` means no bound. The
    tables without an entry after `old_sequence` are not read, unless that is 0. Return the key to continue at after about
    `entries_max` entries or `bytes_max` bytes of keys, or None at the end.
    """
    cdef Sweep s
    cdef Cursor* c
    cdef int status
    core.check_open()
    cdef View view = _newer_than(core._view, old_sequence) if old_sequence else core._view
    memset(&s, 0, sizeof(Sweep))
    s.family = <uint8_t>write_family
    s.sequence = sequence
    s.high, s.high_size = <const uint8_t*>PyBytes_AS_STRING(high), <size_t>PyBytes_GET_SIZE(high)
    c = core.open_cursor(view, sequence, cached=False)
    try:
        _seek_first(c, &s, low)
        with nogil:
            status = _collect_commits(c, &s, after_ts, until_ts, entries_max, bytes_max)
        _check_status(view, c, &s, status)
        if not _add_rows(&s, batch, row_family, row_prefix):
            _check_status(view, c, &s, BAD_RECORD)
        return None if status == AT_END else (<char*>s.last.data)[1:s.last.size] + b"\0"
    finally:
        c.ops.destroy(c)
        _free_buffers(&s)


cdef bint _is_between(list borders, const uint8_t* key, size_t size) except -1:
    """Return True if an odd number of the sorted borders is at or below the key."""
    cdef Py_ssize_t low = 0, high = len(borders), middle
    cdef bytes border
    while low < high:
        middle = (low + high) // 2
        border = borders[middle]
        if compare_bytes(<const uint8_t*>PyBytes_AS_STRING(border), PyBytes_GET_SIZE(border), key, size) <= 0:
            low = middle + 1
        else:
            high = middle
    return low % 2 == 1


def index_batch(WriteBatch batch not None, int write_family, int lock_family, int row_family, bytes row_prefix not None,
                list borders not None, Py_ssize_t touched_max):
    """Add a row to `batch` for each of its puts and deletes in the ranges that begin and end at `borders`, which are encoded keys.

    The rows are those of `find_commits`. Return the encoded keys in these ranges that the batch commits or locks. Return None
    instead if they are more than `touched_max`, or if the batch has a range record.
    """
    cdef Sweep s
    cdef Reader r = reader(batch.data + BATCH_HEADER_SIZE, batch.size - BATCH_HEADER_SIZE)
    cdef const uint8_t* key = NULL
    cdef const uint8_t* value = NULL
    cdef size_t key_size = 0, value_size = 0
    cdef uint8_t kind = 0, family
    cdef list touched = []
    memset(&s, 0, sizeof(Sweep))
    try:
        while read_byte(&r, &kind) and read_bytes(&r, &key, &key_size):     # a WriteBatch is well formed
            if kind == KIND_DELETE or not read_bytes(&r, &value, &value_size) or value_size == 0:
                continue
            family = key[0]
            key += 1
            key_size -= 1
            if family == lock_family and key_size % ENCODED_GROUP == RANGE_KEY_REST:
                touched = None          # A range record may concern any key.
            if family == write_family and key_size > TIMESTAMP_BYTES and _is_between(borders, key, key_size):
                if write_kind(value) in (WRITE_PUT, WRITE_DELETE) and not append(&s.commits, key, key_size):
                    raise MemoryError()
                key_size -= TIMESTAMP_BYTES
            elif family != lock_family or key_size % ENCODED_GROUP != 0 or not _is_between(borders, key, key_size):
                continue                # It is neither a commit record nor a lock in the ranges.
            if touched is not None and len(touched) < touched_max:
                touched.append(key[:key_size])
            else:
                touched = None
        if not _add_rows(&s, batch, row_family, row_prefix):
            raise Corruption("a batch has a malformed key in the family write (docs/internals/formats/mvcc.md)")
    finally:
        _free_buffers(&s)
    return touched
