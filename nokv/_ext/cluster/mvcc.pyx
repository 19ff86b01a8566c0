"""The MVCC codec and its hot loops: keys, records, the merge of committed and plain records, apply of command batches.

The memcomparable key layout is the public one of MyRocks and TiKV: groups of eight bytes, each followed by a marker
255 - (number of padding zeros); a key whose length is a multiple of eight ends with an all-padding group. So the encoded
form orders like the key, and no encoded key is a prefix of another. docs/internals/formats/mvcc.md has the records.
A *plain* record is an unversioned value from before the directory was promoted into a cluster.

The functions are pure except `apply_batch`, which writes into the batch it is given.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free, malloc
from libc.string cimport memcmp, memcpy, memset

from nokv._ext.cluster.command cimport (
    BATCH_WRITE, COMMAND_DELETE, COMMAND_PUT, COMMANDS_MAX, GROUP_WRITES, VALUE_BYTES_MAX, WRITE_KEY_BYTES_MAX, PackedPairs,
    open_checked, open_packed,
)
from nokv._ext.base.batch cimport BATCH_HEADER_SIZE, WriteBatch
from nokv._ext.base.codec cimport Reader, left, read_byte, read_bytes, read_fixed64, read_varint, reader
from nokv._ext.base.cursor cimport (
    KIND_DELETE, KIND_PUT, TRAILER_SIZE, Cursor, Slice, kind_of, put_trailer, read_trailer, sequence_of,
)
from nokv._ext.read.view cimport Store, View, Walker
from nokv._ext.typed.packed cimport unpack_row
from nokv._ext.typed.tokens cimport Span

from bisect import bisect_right

from nokv.errors import BytesRequired, Corruption

TS_MAX = 0xFFFFFFFFFFFFFFFF
SHORT_VALUE_MAX = SHORT_VALUE_BYTES_MAX

cdef enum:
    FULL_GROUP = 255                # the marker of a group without padding; each padding zero lowers it by one
    LOCK_START_TS_END = 9           # a lock record begins with its version and kind in one byte, and its start_ts
    KIND_LAST = 255                 # as the kind in a seek target: it sorts before every entry with the same sequence

cdef enum:                          # what `_check_write` and `_seek_committed` return in place of the kind of a record
    NO_COMMIT = 0
    BAD_RECORD = -1
    BAD_CURSOR = -2


# -- keys -------------------------------------------------------------------------------------------------------------
cdef size_t put_encoded(uint8_t* out, const uint8_t* key, size_t size) noexcept nogil:
    """Write the encoded key to `out`, and return its length, encoded_size(size)."""
    cdef uint8_t* start = out
    while size >= KEY_GROUP:
        memcpy(out, key, KEY_GROUP)
        out[KEY_GROUP] = FULL_GROUP
        out += KEY_GROUP + 1
        key += KEY_GROUP
        size -= KEY_GROUP
    memset(out, 0, KEY_GROUP)
    if size:
        memcpy(out, key, size)
    out[KEY_GROUP] = <uint8_t>(FULL_GROUP - (KEY_GROUP - size))
    return <size_t>(out - start) + KEY_GROUP + 1


cdef Py_ssize_t get_decoded(uint8_t* out, const uint8_t* data, size_t size, size_t* used) noexcept nogil:
    """Decode the key at the start of `data` into `out`, which has room for `size` bytes. Return its length, or -1 if malformed."""
    cdef Py_ssize_t length = 0
    cdef size_t pos = 0
    cdef int key_bytes, i
    while size - pos >= KEY_GROUP + 1:
        key_bytes = <int>data[pos + KEY_GROUP] - (FULL_GROUP - KEY_GROUP)
        if key_bytes < 0:
            return -1
        memcpy(out + length, data + pos, key_bytes)
        length += key_bytes
        for i in range(key_bytes, KEY_GROUP):
            if data[pos + i] != 0:
                return -1
        pos += KEY_GROUP + 1
        if key_bytes < KEY_GROUP:
            used[0] = pos
            return length
    return -1


cdef bytes encoded_key(const uint8_t* key, size_t size, bint with_ts, uint64_t ts):
    cdef size_t n = encoded_size(size)
    cdef bytes out = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>(n + (TIMESTAMP_BYTES if with_ts else 0)))
    cdef uint8_t* p = <uint8_t*>PyBytes_AS_STRING(out)
    put_encoded(p, key, size)
    if with_ts:
        put_timestamp(p + n, ts)
    return out


def encode_key(bytes key not None):
    return encoded_key(<const uint8_t*>PyBytes_AS_STRING(key), PyBytes_GET_SIZE(key), with_ts=False, ts=0)


def versioned_key(bytes key not None, uint64_t ts):
    """Return the key for `write` (at commit_ts) or `default` (at start_ts). The newest version of a key sorts first."""
    return encoded_key(<const uint8_t*>PyBytes_AS_STRING(key), PyBytes_GET_SIZE(key), with_ts=True, ts=ts)


def decode_key(bytes encoded not None):
    return _decoded_key(<const uint8_t*>PyBytes_AS_STRING(encoded), PyBytes_GET_SIZE(encoded))


cdef bytes _decoded_key(const uint8_t* data, size_t size):
    cdef size_t groups = size // (KEY_GROUP + 1), used = 0
    cdef bytes out
    if groups and size % (KEY_GROUP + 1) == 0 and FULL_GROUP - KEY_GROUP <= data[size - 1] < FULL_GROUP:
        # The last marker gives the length. If an earlier group has padding too, the decoded key is shorter.
        out = PyBytes_FromStringAndSize(NULL, groups * KEY_GROUP - (FULL_GROUP - data[size - 1]))
        if get_decoded(<uint8_t*>PyBytes_AS_STRING(out), data, size, &used) >= 0 and used == size:
            return out
    raise Corruption(f"not a memcomparable key: {data[:min(size, <size_t>64)].hex()}")


def split_versioned_key(bytes encoded not None):
    """Return (key, timestamp). Raises Corruption if the bytes are not a versioned key."""
    if PyBytes_GET_SIZE(encoded) < KEY_GROUP + 1 + TIMESTAMP_BYTES:
        raise Corruption(f"not a versioned key: {encoded[:64].hex()}")
    cdef Py_ssize_t n = PyBytes_GET_SIZE(encoded) - TIMESTAMP_BYTES
    cdef const uint8_t* data = <const uint8_t*>PyBytes_AS_STRING(encoded)
    return _decoded_key(data, n), get_timestamp(data + n)


# -- records ----------------------------------------------------------------------------------------------------------
cdef inline uint8_t* _put_big_endian(uint8_t* p, uint64_t value) noexcept nogil:
    cdef int i
    for i in range(8):
        p[i] = <uint8_t>(value >> (56 - 8 * i))
    return p + 8


cdef bytes write_record(int kind, uint64_t start_ts, bint inline_value, const uint8_t* value, size_t size,
                        uint64_t expires_ms=0, uint64_t version=0):
    cdef size_t header = WRITE_HEADER_BYTES + (8 if expires_ms else 0) + (8 if version else 0)
    cdef bytes out = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>(header + (size if inline_value else 0)))
    cdef uint8_t* p = <uint8_t*>PyBytes_AS_STRING(out)
    p[0] = <uint8_t>((RECORD_VERSION << 4) | kind)
    p[1] = (WRITE_INLINE if inline_value else 0) | (WRITE_EXPIRES if expires_ms else 0) | (WRITE_COUNTED if version else 0)
    p = _put_big_endian(p + 2, start_ts)
    if expires_ms:
        p = _put_big_endian(p, expires_ms)
    if version:
        p = _put_big_endian(p, version)
    if inline_value and size:
        memcpy(p, value, size)
    return out


def encode_write(int kind, uint64_t start_ts, bytes short_value=None, *, uint64_t expires_ms=0, uint64_t version=0):
    """Encode a commit record.

    If `short_value` is None, the value of a put is stored in `default` at start_ts. `expires_ms` is the Unix time at which the
    value expires, and `version` the number of times the key was written. Both are 0 if they do not apply.
    """
    if kind < WRITE_PUT or kind > WRITE_LOCK:
        raise ValueError(f"unknown kind of write record: {kind}")
    if short_value is None:
        return write_record(kind, start_ts, inline_value=False, value=NULL, size=0, expires_ms=expires_ms, version=version)
    return write_record(
        kind, start_ts, inline_value=True, value=<const uint8_t*>PyBytes_AS_STRING(short_value),
        size=PyBytes_GET_SIZE(short_value), expires_ms=expires_ms, version=version,
    )


def decode_write(bytes record not None):
    """Return (kind, start_ts, inline value or None). Raises Corruption."""
    cdef uint64_t start_ts = 0
    cdef int kind = _check_write(record, &start_ts)
    if kind == BAD_RECORD:
        raise _bad_record(record)
    return kind, start_ts, _inline_value(record)


def write_extras(bytes record not None):
    """Return (expires_ms, version) of a commit record, each 0 if it has none. Raises Corruption."""
    cdef const uint8_t* p = <const uint8_t*>PyBytes_AS_STRING(record)
    if not is_write_record(p, PyBytes_GET_SIZE(record)):
        raise _bad_record(record)
    return write_expires_ms(p), _version_of(p)


cdef inline uint64_t _version_of(const uint8_t* record) noexcept nogil:
    return get_big_endian(record + write_header_size(record) - 8) if record[1] & WRITE_COUNTED else 0


cdef inline object _inline_value(bytes record):
    """Return the inline value, or None if the value is stored in `default`."""
    cdef const uint8_t* p = <const uint8_t*>PyBytes_AS_STRING(record)
    return record[write_header_size(p):] if write_is_inline(p) else None


cdef int _check_write(bytes record, uint64_t* start_ts) noexcept:
    """Return the record's kind and set `start_ts`, or return BAD_RECORD if it is malformed."""
    cdef const uint8_t* p
    if record is None:              # Cython accepts None for `bytes`
        return BAD_RECORD
    p = <const uint8_t*>PyBytes_AS_STRING(record)
    if not is_write_record(p, PyBytes_GET_SIZE(record)):
        return BAD_RECORD
    start_ts[0] = write_start_ts(p)
    return write_kind(p)


cdef object _bad_record(bytes record):
    if record is None:
        return BytesRequired("a write record must be bytes, not None")
    return Corruption(f"malformed write record: {record[:32].hex()} (docs/internals/formats/mvcc.md)")


def lock_start_ts(bytes record not None):
    """Return the start_ts of a lock record. Raises Corruption."""
    cdef const uint8_t* p = <const uint8_t*>PyBytes_AS_STRING(record)
    if PyBytes_GET_SIZE(record) < LOCK_START_TS_END or (p[0] >> 4) != RECORD_VERSION:
        raise Corruption(f"malformed lock record: {record[:32].hex()} (docs/internals/formats/mvcc.md)")
    return get_big_endian(p + 1)


# -- reads ------------------------------------------------------------------------------------------------------------
cdef class Lifetimes:
    """Decides which values have expired for a reader: those whose expiry is at or before `now_ms`.

    `next_ms` is the earliest expiry among the values that were found alive, or 2**64 - 1.
    """
    cdef readonly uint64_t now_ms
    cdef readonly uint64_t next_ms

    def __init__(self, uint64_t now_ms):
        self.now_ms = now_ms
        self.next_ms = 0xFFFFFFFFFFFFFFFF

    cdef bint has_expired(self, const uint8_t* record) noexcept nogil:
        """Return True if the value of this commit record has expired. Otherwise note its expiry in `next_ms`."""
        cdef uint64_t expires_ms = write_expires_ms(record)
        if expires_ms == 0:
            return False
        if expires_ms <= self.now_ms:
            return True
        if expires_ms < self.next_ms:
            self.next_ms = expires_ms
        return False


@cython.final
cdef class Budget:
    """Limits the number of stored rows that scans read, whether or not these are visible.

    A scan that has used it up ends early, and sets `stopped_at` to the first key that it has not decided.
    """
    cdef public Py_ssize_t rows
    cdef public bytes stopped_at

    def __init__(self, Py_ssize_t rows):
        self.rows = rows


cdef object _long_value(object default_get, bytes key, uint64_t start_ts):
    value = default_get(versioned_key(key, start_ts))
    if value is None:
        raise Corruption(f"the value of {key[:64]!r} at start_ts {start_ts} is missing from the family default")
    return value


def resolve(bytes key not None, list versions not None, object default_get not None, Lifetimes lifetimes not None):
    """Find the value of `key` in `versions`, its visible (versioned key, record) pairs, newest first.

    Returns (True, value), (True, None) if it is deleted or has expired, or (False, None) if there is no put or delete.
    """
    cdef uint64_t start_ts = 0
    cdef bytes record
    cdef int kind
    for _, record in versions:
        kind = _check_write(record, &start_ts)
        if kind == BAD_RECORD:
            raise _bad_record(record)
        if kind == WRITE_DELETE:
            return True, None
        if kind == WRITE_PUT:
            if lifetimes.has_expired(<const uint8_t*>PyBytes_AS_STRING(record)):
                return True, None
            value = _inline_value(record)
            return True, _long_value(default_get, key, start_ts) if value is None else value
    return False, None


@cython.final
cdef class VisibleKeys:
    """Walks the `write` family in either direction, one user key at a time, and picks the version visible at `ts`.

    `key` is None at the end. `record` is the deciding put or delete, or NULL if the key has no visible one. Once the
    budget is used up, `record` means nothing. `sources` is that of `scan_visible`.

    A forward scan of the engine gives its rows in packed pages, so a row is two spans. Each points into an *owner*, which is its
    page, or its pair if the source is any other iterator.
    """
    cdef Budget budget
    cdef object source, sources
    cdef Py_ssize_t versions_max    # the rows of one key after which the source is replaced, or 0 if it never is
    cdef uint64_t ts
    cdef bint reverse
    cdef object next_packed         # the source's method that returns its next page, or None
    cdef Span page                  # the rows of the current page that follow the pending one
    cdef object pending_owner       # that of the source's next row, or None at its end
    cdef Span pending_key, pending_record
    cdef object key_owner, record_owner
    cdef bytes key
    cdef const uint8_t* record
    cdef size_t record_size
    cdef int kind
    cdef uint64_t commit_ts
    cdef Py_ssize_t rows            # the rows of `key` that were read
    cdef bint has_later             # True if `key` has a put or a delete after `ts`

    def __init__(self, source, uint64_t ts, bint reverse, Budget budget=None, sources=None):
        self.budget = budget
        self.sources = sources
        self.versions_max = 0 if sources is None else sources.versions_max
        self.ts = ts
        self.reverse = reverse
        self.read_from(source)

    cdef int read_from(self, source) except -1:
        self.next_packed = None if self.reverse else getattr(source, "_next_packed", None)
        self.source = iter(source) if self.next_packed is None else None
        self.page.size = 0
        return self._pull()

    cdef int _pull(self) except -1:
        """Read the source's next row into `pending_key` and `pending_record`."""
        if self.next_packed is None:
            self._pull_pair()
        elif not unpack_row(&self.page, &self.pending_key, &self.pending_record):
            self._pull_page()
        if self.pending_owner is not None and self.pending_key.size < KEY_GROUP + 1 + TIMESTAMP_BYTES:
            raise Corruption(f"not a versioned key: {self.pending_key.start[:self.pending_key.size].hex()}")
        return 0

    cdef int _pull_pair(self) except -1:
        cdef bytes key, record
        pair = next(self.source, None)
        if pair is None:
            self.pending_owner = None
            return 0
        key, record = pair
        if key is None or record is None:
            raise BytesRequired("a versioned key and its write record must be bytes, not None")
        self.pending_owner = pair if type(pair) is tuple else (key, record)
        self.pending_key = Span(PyBytes_AS_STRING(key), PyBytes_GET_SIZE(key))
        self.pending_record = Span(PyBytes_AS_STRING(record), PyBytes_GET_SIZE(record))
        return 0

    cdef int _pull_page(self) except -1:
        cdef bytes page
        while True:
            page, has_ended = self.next_packed()
            self.pending_owner, self.page = page, Span(PyBytes_AS_STRING(page), PyBytes_GET_SIZE(page))
            if unpack_row(&self.page, &self.pending_key, &self.pending_record):
                return 0
            if has_ended:
                self.pending_owner = None
                return 0

    cdef int step(self) except -1:
        """Advance to the next user key."""
        cdef Py_ssize_t n
        cdef uint64_t commit_ts
        cdef const char* current
        cdef const uint8_t* record
        cdef int kind
        self.record = NULL
        self.kind = NO_COMMIT
        self.rows = 0
        self.has_later = False
        if self.pending_owner is None:
            self.key = None
            return 0
        self.key_owner, current = self.pending_owner, self.pending_key.start
        n = self.pending_key.size - TIMESTAMP_BYTES
        self.key = _decoded_key(<const uint8_t*>current, n)
        while True:
            if self.budget is not None:
                self.budget.rows -= 1
                if self.budget.rows < 0:
                    return 0
            commit_ts = get_timestamp(<const uint8_t*>self.pending_key.start + n)
            # Forward, versions come newest first: the first visible one decides. In reverse: the last visible one.
            if self.reverse or self.record == NULL:
                record = <const uint8_t*>self.pending_record.start
                kind = write_kind(record) if is_write_record(record, self.pending_record.size) else BAD_RECORD
                if commit_ts > self.ts:
                    self.has_later = self.has_later or kind != WRITE_ROLLBACK
                elif kind == BAD_RECORD:
                    raise _bad_record(record[:self.pending_record.size])
                elif kind == WRITE_PUT or kind == WRITE_DELETE:
                    self.record_owner, self.record, self.record_size = self.pending_owner, record, self.pending_record.size
                    self.kind = kind
                    self.commit_ts = commit_ts
            self.rows += 1
            if self.rows == self.versions_max:
                self.read_from(self.sources.from_deciding(self.key))
            else:
                self._pull()
            if (
                self.pending_owner is None
                or self.pending_key.size != n + TIMESTAMP_BYTES
                or memcmp(self.pending_key.start, current, n) != 0
            ):
                return 0

    cdef uint64_t dead_since(self, Lifetimes lifetimes) noexcept:
        """Return the timestamp from which on the current key, which is not visible, has no value. A floor is ignored."""
        cdef uint64_t expires_ms
        if self.record == NULL:
            return 0
        expires_ms = write_expires_ms(self.record)
        return max(self.commit_ts, expires_ms << LOGICAL_BITS) if expires_ms <= lifetimes.now_ms else self.commit_ts

    cdef int add_to(self, PackedPairs out, object default_get) except -1:
        """Add the current key, which has a put, with its value."""
        cdef size_t header = write_header_size(self.record)
        if out.keys_only or write_is_inline(self.record):
            return out.add(self.key, self.record + header, self.record_size - header)
        out.append(self.key, _long_value(default_get, self.key, write_start_ts(self.record)))
        return 0


@cython.final
cdef class DeadStreak:
    """Follows the consecutive keys of a scan that have no value at present, and reports long streaks to `sources`."""

    cdef object sources
    cdef Py_ssize_t rows_min            # the rows that make a streak worth reporting, and worth a jump
    cdef Py_ssize_t rows, next_jump     # the rows of the streak, and their number at which to try the next jump
    cdef uint64_t horizon_ts
    cdef bytes first, last
    cdef list deaths                    # (timestamp, key) for the keys that have lost their values after `horizon_ts`

    def __cinit__(self, sources):
        self.sources = sources
        self.rows_min = self.next_jump = sources.dead_rows_min
        self.horizon_ts = sources.horizon_ts
        self.deaths = []

    cdef object add(self, bytes key, Py_ssize_t rows, uint64_t dead_since):
        """Extend the streak by a key. Return the two sources to go on with after a jump, or None."""
        if self.first is None:
            self.first = key
        self.last = key
        self.rows += rows
        if dead_since > self.horizon_ts:
            self.deaths.append((dead_since, key))
        if self.rows < self.next_jump:
            return None
        self.next_jump = self.rows + self.rows_min
        return self.sources.past_dead(key)

    cdef int end(self) except -1:
        if self.first is not None:
            if self.rows >= self.rows_min:
                self.sources.found_dead(self.first, self.last, self.deaths)
            self.first = None
            self.rows = 0
            self.next_jump = self.rows_min
            self.deaths = []
        return 0


def scan_visible(PackedPairs out not None, write_pairs, plain_pairs, default_get, uint64_t ts, Lifetimes lifetimes not None, *,
                 bint reverse=False, Py_ssize_t limit=0, Py_ssize_t bytes_max=0, uint64_t floor=0, Budget budget=None,
                 sources=None):
    """Merge commit records and plain records into what a reader at `ts` sees, and add that to `out`.

    Both sources are iterators in the direction of the scan, `write_pairs` over versioned keys. A plain record counts as
    committed before every timestamp: it shows where no commit record is visible. A range tombstone at `floor` hides the
    commits below it; the caller then passes no plain records. `limit` and `bytes_max` bound all of `out`, unless they are 0.
    Return True if one of them stopped the scan and something is left, or if the `budget` did.

    With `sources` (nokv/cluster/mvcc/sources.py), the scan jumps over old versions and over keys without a value.
    """
    cdef VisibleKeys committed = VisibleKeys(write_pairs, ts, reverse, budget, sources)
    cdef DeadStreak streak = None if sources is None else DeadStreak(sources)
    cdef bytes key, plain_key
    cdef bint from_plain, from_committed, decided, visible, more = False
    plain = iter(plain_pairs)
    pair = next(plain, None)
    committed.step()
    while pair is not None or committed.key is not None:
        # 1. Take the next key from the source that is behind, or from both if they have the same one.
        if pair is None:
            from_plain = False
            from_committed = True
        else:
            plain_key = pair[0]
            if committed.key is None:
                from_plain = True
                from_committed = False
            elif reverse:
                from_plain = plain_key >= committed.key
                from_committed = plain_key <= committed.key
            else:
                from_plain = plain_key <= committed.key
                from_committed = plain_key >= committed.key
        key = plain_key if from_plain else committed.key
        if key is None:
            raise BytesRequired("a key must be bytes, not None")
        if budget is not None:
            if from_plain:              # `committed` counts its own rows
                budget.rows -= 1
            if budget.rows < 0:
                budget.stopped_at = key
                more = True
                break

        # 2. A visible commit record decides about the key. Without one, the plain record shows.
        decided = from_committed and committed.record != NULL
        if decided:
            visible = (
                committed.kind == WRITE_PUT
                and committed.commit_ts >= floor
                and not lifetimes.has_expired(committed.record)
            )
        else:
            visible = from_plain

        # 3. The limits are tested only when there is another pair, so that True really means that something is left.
        if visible:
            if 0 < limit <= out.count or 0 < bytes_max <= out.total:
                more = True
                break
            if decided:
                committed.add_to(out, default_get)
            else:
                out.append(key, pair[1])

        # 4. Go on to the next key, or beyond keys that are known to have no value.
        if streak is not None:
            if visible or committed.has_later:
                streak.end()
            elif (jump := streak.add(key, committed.rows, committed.dead_since(lifetimes))) is not None:
                committed.read_from(jump[0])
                plain = iter(jump[1])
                from_plain = from_committed = True
        if from_plain:
            pair = next(plain, None)
        if from_committed:
            committed.step()
    if streak is not None:
        streak.end()
    return more


def keys_put(WriteBatch batch not None, int write_family, list bounds=None):
    """Return the user keys for which `batch` has the commit record of a put.

    If `bounds` is given, only keys in [bounds[0], bounds[1]), [bounds[2], bounds[3]) and so on are returned.
    """
    cdef Reader r = reader(batch.data + BATCH_HEADER_SIZE, batch.size - BATCH_HEADER_SIZE)
    cdef Slice stored, record
    cdef uint8_t kind = 0
    cdef list keys = []
    while read_byte(&r, &kind) and read_bytes(&r, &stored.data, &stored.size):    # a WriteBatch is well formed
        if kind == KIND_DELETE or not read_bytes(&r, &record.data, &record.size) or stored.data[0] != write_family:
            continue
        if stored.size > 1 + TIMESTAMP_BYTES and record.size and write_kind(record.data) == WRITE_PUT:
            key = _decoded_key(stored.data + 1, stored.size - 1 - TIMESTAMP_BYTES)
            if bounds is None or bisect_right(bounds, key) % 2:
                keys.append(key)
    return keys


def committed_many(Store core not None, uint64_t sequence, keys not None, uint64_t ts, uint8_t write_family,
                   uint8_t default_family, Lifetimes lifetimes not None, uint64_t bytes_max=0, list unread=None):
    """Read the committed values of `keys` at `ts`, at the sequence of a snapshot that the caller holds.

    Returns the values (None if absent), and the positions of the keys that have no visible commit record. All keys share one
    cursor, and no Python object is created for a version. With `bytes_max`, the list ends with the value that reaches this size.
    With `unread`, a value in the family `default` is returned as None, and its (family, key) is added to that list.
    """
    cdef View view
    cdef Walker* walker
    cdef Cursor* c
    cdef uint8_t* target = NULL
    cdef size_t room = 0, size, prefix
    cdef uint64_t start_ts, total = 0
    cdef list out = [], missing = []
    cdef bytes key
    cdef object value
    cdef int kind
    core.check_open()
    view = core._view
    walker = core.take_walker(view, sequence)
    c = walker.c
    try:
        for key in keys:
            if key is None:
                raise BytesRequired("a key must be bytes, not None")

            # 1. Build the engine's internal key for the newest version that the reader may see.
            prefix = 1 + encoded_size(PyBytes_GET_SIZE(key))
            size = prefix + TIMESTAMP_BYTES + TRAILER_SIZE
            if size > room:
                free(target)
                room = size * 2
                target = <uint8_t*>malloc(room)
                if target == NULL:
                    raise MemoryError()
            target[0] = write_family
            put_encoded(target + 1, <const uint8_t*>PyBytes_AS_STRING(key), PyBytes_GET_SIZE(key))
            put_timestamp(target + prefix, ts)
            put_trailer(target + prefix + TIMESTAMP_BYTES, sequence, KIND_LAST)

            # 2. Find the record that decides, and take the value from it or from the family `default`.
            value = None
            start_ts = 0
            kind = _seek_committed(c, target, size, prefix, sequence, &start_ts)
            if kind == BAD_CURSOR:
                view.version.raise_status(c.status)
                raise Corruption("a cursor failed without a reason")
            if kind == BAD_RECORD:
                raise _bad_record(c.value.data[:c.value.size])
            if kind == NO_COMMIT:
                missing.append(len(out))
            elif kind == WRITE_PUT and not lifetimes.has_expired(c.value.data):
                if write_is_inline(c.value.data):
                    value = c.value.data[write_header_size(c.value.data):c.value.size]
                elif unread is not None:
                    unread.append((default_family, versioned_key(key, start_ts)))
                else:
                    value = core.read(default_family, versioned_key(key, start_ts), sequence, None, 0)
                    if value is None:
                        raise Corruption(f"the value of {key[:64]!r} at start_ts {start_ts} is missing from default")
            out.append(value)
            if value is not None:
                total += <uint64_t>PyBytes_GET_SIZE(value)
                if bytes_max and total >= bytes_max:
                    break
    finally:
        view.give_back(walker)
        free(target)
    return out, missing


cdef int _seek_committed(Cursor* c, const uint8_t* target, size_t size, size_t prefix, uint64_t sequence,
                         uint64_t* start_ts) noexcept nogil:
    """Move the cursor to the newest visible put or delete at or after `target`, and return its kind.

    Return NO_COMMIT if there is none, or BAD_RECORD or BAD_CURSOR. The first `prefix` bytes of `target` name the user key.
    """
    cdef uint8_t last_timestamp[TIMESTAMP_BYTES]
    cdef bint has_last = False, is_older_copy
    cdef uint64_t trailer
    cdef int kind
    c.ops.seek(c, Slice(target, size))
    while c.valid:
        if c.key.size != size or memcmp(c.key.data, target, prefix) != 0:
            return NO_COMMIT
        trailer = read_trailer(c.key.data + size - TRAILER_SIZE)
        # Only the newest entry of a versioned key counts. The entries after it are older copies of the same record.
        is_older_copy = has_last and memcmp(last_timestamp, c.key.data + prefix, TIMESTAMP_BYTES) == 0
        if sequence_of(trailer) <= sequence and not is_older_copy:
            memcpy(last_timestamp, c.key.data + prefix, TIMESTAMP_BYTES)
            has_last = True
            if kind_of(trailer) == KIND_PUT:     # Otherwise a sweep has deleted the record.
                if not is_write_record(c.value.data, c.value.size):
                    return BAD_RECORD
                kind = write_kind(c.value.data)
                if kind == WRITE_PUT or kind == WRITE_DELETE:
                    start_ts[0] = write_start_ts(c.value.data)
                    return kind
        c.ops.next(c)
    return BAD_CURSOR if c.status < 0 else NO_COMMIT


# -- apply ------------------------------------------------------------------------------------------------------------
cdef bint _is_write_batch(const uint8_t* data, size_t size) noexcept nogil:
    """Return True if the payload of a Raft entry is a well-formed write batch. This runs before anything is applied."""
    cdef Reader r, group
    cdef uint8_t kind = 0, command = 0
    cdef uint64_t proposal_id = 0, floor_ts = 0, commit_ts = 0, groups = 0, count = 0, i, j
    cdef const uint8_t* p = NULL
    cdef size_t n = 0
    if not open_packed(data, size, &r, &kind) or kind != BATCH_WRITE:
        return False
    if not (read_fixed64(&r, &proposal_id) and read_fixed64(&r, &floor_ts) and read_varint(&r, &groups)):
        return False
    for i in range(groups):
        if not read_fixed64(&r, &commit_ts) or commit_ts == 0 or not read_bytes(&r, &p, &n):
            return False
        if not open_packed(p, n, &group, &kind) or kind != GROUP_WRITES:
            return False
        if not read_varint(&group, &count) or count > COMMANDS_MAX:
            return False
        for j in range(count):
            if not read_byte(&group, &command) or not read_bytes(&group, &p, &n) or n > WRITE_KEY_BYTES_MAX:
                return False
            if command == COMMAND_PUT:
                if not read_bytes(&group, &p, &n) or n > VALUE_BYTES_MAX:
                    return False
            elif command != COMMAND_DELETE:
                return False
        if left(&group):
            return False
    return left(&r) == 0


def apply_batch(bytes payload not None, WriteBatch batch not None, int write_family, int default_family):
    """Add the commit records of one Raft entry to `batch`, and return (proposal_id, [commands per group], max_ts).

    Returns None if the payload is not a write batch. Nothing has been added then, on any replica.
    """
    cdef Reader r, group
    cdef uint8_t kind = 0, command = 0
    cdef uint64_t proposal_id = 0, max_ts = 0, commit_ts = 0, groups = 0, count = 0, i, j
    cdef const uint8_t* key = NULL
    cdef const uint8_t* value = NULL
    cdef size_t key_size = 0, value_size = 0
    cdef list counts = []
    cdef bytes versioned, record
    cdef const uint8_t* data = <const uint8_t*>PyBytes_AS_STRING(payload)
    cdef size_t size = PyBytes_GET_SIZE(payload)
    if not _is_write_batch(data, size):
        return None

    # The payload is well formed, so none of the following reads can fail.
    open_checked(data, size, &r, &kind)
    read_fixed64(&r, &proposal_id)
    read_fixed64(&r, &max_ts)
    read_varint(&r, &groups)
    for i in range(groups):
        read_fixed64(&r, &commit_ts)
        read_bytes(&r, &value, &value_size)
        open_checked(value, value_size, &group, &kind)
        read_varint(&group, &count)
        for j in range(count):
            read_byte(&group, &command)
            read_bytes(&group, &key, &key_size)
            versioned = encoded_key(key, key_size, with_ts=True, ts=commit_ts)
            if command == COMMAND_DELETE:
                record = write_record(WRITE_DELETE, commit_ts, inline_value=False, value=NULL, size=0)
            else:
                read_bytes(&group, &value, &value_size)
                if value_size <= SHORT_VALUE_BYTES_MAX:
                    record = write_record(WRITE_PUT, commit_ts, inline_value=True, value=value, size=value_size)
                else:
                    # A one-phase commit's start_ts is its commit_ts: unique for the key, as commit timestamps are.
                    batch.add(KIND_PUT, default_family, versioned, value[:value_size])
                    record = write_record(WRITE_PUT, commit_ts, inline_value=False, value=NULL, size=0)
            batch.add(KIND_PUT, write_family, versioned, record)
        counts.append(count)
        if commit_ts > max_ts:
            max_ts = commit_ts
    return proposal_id, counts, max_ts


def pack_pairs_for_digest(list pairs not None):
    """Return the pairs as the digest hashes them: each item after its 4-byte length.

    See docs/internals/formats/region_digest.md.
    """
    cdef bytes key, value
    cdef size_t total = 0, pos = 0, n
    for key, value in pairs:
        if key is None or value is None:
            raise BytesRequired("a pair must be bytes, not None")
        total += 8 + PyBytes_GET_SIZE(key) + PyBytes_GET_SIZE(value)
    cdef bytes out = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>total)
    cdef uint8_t* p = <uint8_t*>PyBytes_AS_STRING(out)
    for key, value in pairs:
        for item in (key, value):
            n = 0 if item is None else <size_t>PyBytes_GET_SIZE(item)
            if total - pos < 4 or total - pos - 4 < n:
                raise ValueError("the pairs changed while they were packed")
            pos += 4 + n
            p[0] = <uint8_t>(n >> 24)
            p[1] = <uint8_t>(n >> 16)
            p[2] = <uint8_t>(n >> 8)
            p[3] = <uint8_t>n
            memcpy(p + 4, <const char*>PyBytes_AS_STRING(item), n)
            p += 4 + n
    return out
