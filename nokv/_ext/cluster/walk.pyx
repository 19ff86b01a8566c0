"""Passes over all records of a key range: their sizes, their expiry times, their checksum, and the input of a digest.

A pass may cover a whole region, so it must not stall the rest of the process or evict the data that requests use. It therefore
reads one page at a time, without the GIL and past the block cache. The cursor shows every entry that the engine still has, so
`Walk._next` skips those that are newer than the snapshot, overwritten, deleted or expired.
docs/internals/formats/region_digest.md defines the results.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport uint8_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcmp

from nokv._ext.base.buffer cimport Buffer, append
from nokv._ext.base.codec cimport get_fixed32, get_fixed64, put_fixed64
from nokv._ext.base.cursor cimport (
    CURSOR_OK, TRAILER_SIZE, Cursor, Slice, compare_bytes, kind_expires, kind_is_reference, kind_of, live_value, read_expiry,
    read_trailer, sequence_of,
)
from nokv._ext.base.filter cimport key_hash
from nokv._ext.cluster.mvcc cimport (
    KEY_GROUP, TIMESTAMP_BYTES, WRITE_DELETE, WRITE_PUT, get_timestamp, is_write_record, write_expires_ms, write_header_size,
    write_is_inline, write_kind, write_start_ts,
)
from nokv._ext.read.view cimport Store, View
from nokv._ext.sst.valuefile cimport FORM_PLAIN, Reference, ValueFile, read_reference

from nokv._ext.base.disk import FileMap
from nokv._ext.cluster.mvcc import decode_key, versioned_key
from nokv.errors import Corruption

cdef extern from "pages.h":
    void nokv_unmap_pages(void* p, size_t size) noexcept nogil

cdef enum:                              # `expiring` gathers each record as its expiry, the size of its key, and the key
    KEY_SIZE_AT = 8
    ROW_HEAD_BYTES = 16

cdef struct Sum:
    uint64_t checksum
    uint64_t keys
    uint64_t size


@cython.final
@cython.no_gc_clear                     # the view must outlive the cursor
cdef class Walk:
    """One pass over the records of [start, end) in a family. Call one of its methods, once.

    The caller holds a snapshot at `sequence`, or does not write. Values that expire by `expired_ms` are left out. The pass stops
    after about `bytes_max`. `next_key` is then the start of the next one, and is None if the range is finished.
    """

    cdef readonly bytes next_key
    cdef readonly uint64_t read_bytes
    cdef Store core
    cdef View view
    cdef Cursor* c
    cdef uint8_t family
    cdef uint64_t sequence, expired_ms, bytes_max
    cdef bytes end_owner, value_owner   # these keep the memory of `end` and `value` alive
    cdef Slice end                      # its data is NULL if there is no bound
    cdef size_t suffix                  # keys that differ only in this many last bytes stay in one page
    # the current record
    cdef Buffer last                    # family || key; later entries with this key are older
    cdef Slice key, value
    cdef int kind
    cdef uint64_t expires_ms

    def __cinit__(self, Store core not None, uint64_t sequence, uint8_t family, bytes start, bytes end, *,
                  uint64_t bytes_max, uint64_t expired_ms=0):
        cdef bytes first = bytes((family,)) + (start or b"") + bytes(TRAILER_SIZE)
        cdef Slice target = _slice(first)
        core.check_open()
        self.core = core
        self.view = core._view
        self.family = family
        self.sequence = sequence
        self.expired_ms = expired_ms
        self.bytes_max = bytes_max
        if end is not None:
            self.end_owner = end
            self.end = _slice(end)
        self.c = core.open_cursor(self.view, sequence, cached=False)
        with nogil:
            self.c.ops.seek(self.c, target)

    def __dealloc__(self):
        if self.c != NULL:
            self.c.ops.destroy(self.c)
        free(self.last.data)

    def larger(self, uint64_t key_max, uint64_t value_max):
        """Return (key, size of the value) for the records that exceed one of the limits. No large value is read."""
        cdef list found = []
        cdef uint64_t size
        with nogil:
            while self._next():
                size = self._referenced_size() if kind_is_reference(self.kind) else self.value.size
                if size > value_max or self.key.size > key_max:
                    with gil:
                        found.append((self.key.data[:self.key.size], size))
        return found

    def expiring(self, uint64_t rows_max, uint64_t found_max):
        """Return (key, expires_at_ms) for the records that expire.

        The page also ends after `rows_max` records were read, or `found_max` were found."""
        cdef Buffer out = Buffer(NULL, 0, 0)
        cdef uint8_t[ROW_HEAD_BYTES] head
        cdef uint64_t rows = 0, count = 0
        cdef size_t at = 0, end
        cdef list found = []
        try:
            with nogil:
                while self._next():
                    if self.expires_ms:
                        put_fixed64(head, self.expires_ms)
                        put_fixed64(head + KEY_SIZE_AT, self.key.size)
                        if not (append(&out, head, sizeof(head)) and append(&out, self.key.data, self.key.size)):
                            raise MemoryError()
                        count += 1
                    rows += 1
                    if rows == rows_max or count == found_max:
                        self.bytes_max = 0      # This ends the page at the next key.
            # The rows were gathered as bytes, because Python objects need the GIL.
            while at < out.size:
                end = at + sizeof(head) + get_fixed64(out.data + at + KEY_SIZE_AT)
                found.append((out.data[at + sizeof(head):end], get_fixed64(out.data + at)))
                at = end
            return found
        finally:
            free(out.data)

    def packed(self):
        """Return the records as `pack_pairs_for_digest` does, and their number."""
        cdef Buffer out = Buffer(NULL, 0, 0)
        cdef uint64_t count = 0
        try:
            with nogil:
                while self._next():
                    if kind_is_reference(self.kind):
                        self._load_referenced()
                    if not (_append_sized(&out, self.key) and _append_sized(&out, self.value)):
                        raise MemoryError()
                    count += 1
            return PyBytes_FromStringAndSize(<const char*>out.data, <Py_ssize_t>out.size), count
        finally:
            free(out.data)

    def checksums(self, list hidden not None):
        """Return (checksum, keys, bytes) of all records, and the same of those whose keys are not in the sorted list `hidden`."""
        cdef Sum whole = Sum(0, 0, 0), shown = Sum(0, 0, 0)
        cdef Slice next_hidden = Slice(NULL, 0)
        cdef bytes owner
        cdef uint64_t checksum
        cdef int order
        cdef bint has_more = True
        keys = iter(hidden)
        with nogil:
            while self._next():
                if kind_is_reference(self.kind):
                    self._load_referenced()
                # Advance in `hidden` to the first key that is not before this one. `order` is 0 if they are equal.
                order = -1
                while has_more:
                    if next_hidden.data != NULL:
                        order = compare_bytes(next_hidden.data, next_hidden.size, self.key.data, self.key.size)
                    if order >= 0:
                        break
                    with gil:
                        owner = next(keys, None)
                        has_more = owner is not None
                        if has_more:
                            next_hidden = _slice(owner)
                checksum = _checksum(self.family, self.key, self.value, self.expires_ms)
                _add(&whole, checksum, self.key.size + self.value.size)
                if order != 0:
                    _add(&shown, checksum, self.key.size + self.value.size)
        return (whole.checksum, whole.keys, whole.size), (shown.checksum, shown.keys, shown.size)

    def commits(self, uint64_t ts, uint64_t floor, uint8_t default_family, bytes uncounted not None):
        """Read the family `write` as a reader at `ts` does. A range tombstone has deleted the commits below `floor`.

        Return (checksum, keys, bytes) of the values, and the keys that have a put or a delete. Keys that begin with
        `uncounted` add only to the checksum. `next_key` is an encoded key without a timestamp.
        """
        cdef Sum total = Sum(0, 0, 0)
        cdef list decided_keys = []
        cdef bytes key, encoded = None
        cdef const uint8_t* record
        cdef uint64_t commit_ts, expires_ms, checksum
        cdef size_t size
        self.suffix = TIMESTAMP_BYTES
        while True:
            with nogil:
                if not self._next():
                    break
            record = self.value.data
            if self.key.size <= KEY_GROUP + TIMESTAMP_BYTES or not is_write_record(record, self.value.size):
                raise Corruption("malformed write record (docs/internals/formats/mvcc.md)")
            size = self.key.size - TIMESTAMP_BYTES
            commit_ts = get_timestamp(self.key.data + size)
            # The versions of a key come newest first, so the first put or delete at or below `ts` decides.
            if commit_ts > ts or write_kind(record) not in (WRITE_PUT, WRITE_DELETE) or self.key.data[:size] == encoded:
                continue
            encoded = self.key.data[:size]
            key = decode_key(encoded)
            decided_keys.append(key)
            expires_ms = write_expires_ms(record)
            if write_kind(record) == WRITE_DELETE or commit_ts < floor or 0 < expires_ms <= self.expired_ms:
                continue
            if write_is_inline(record):
                self.value = Slice(record + write_header_size(record), self.value.size - write_header_size(record))
            else:
                self._load_long(default_family, key, write_start_ts(record))
            checksum = _checksum(self.family, _slice(key), self.value, expires_ms)
            if key.startswith(uncounted):
                total.checksum += checksum
            else:
                _add(&total, checksum, len(key) + self.value.size)
        return (total.checksum, total.keys, total.size), decided_keys

    cdef int _next(self) except -1 nogil:
        """Advance to the next record that has a value. Return 0 at the end of the page."""
        cdef Cursor* c = self.c
        cdef uint64_t trailer
        cdef size_t size
        cdef int live
        if self.last.size and c.valid:
            c.ops.next(c)
        while c.valid and c.key.data[0] == self.family:
            size = c.key.size - TRAILER_SIZE
            if self.end.data != NULL and compare_bytes(c.key.data + 1, size - 1, self.end.data, self.end.size) >= 0:
                break
            trailer = read_trailer(c.key.data + size)
            if sequence_of(trailer) <= self.sequence and not self._is_last_key(size, suffix=0):
                # A full page ends before this record, unless it is another version of the last key.
                if self.read_bytes >= self.bytes_max and size > self.suffix and not self._is_last_key(size, self.suffix):
                    with gil:
                        self.next_key = c.key.data[1:size - self.suffix]
                    break
                self.last.size = 0
                if not append(&self.last, c.key.data, size):
                    raise MemoryError()
                self.read_bytes += c.key.size + c.value.size
                self.key = Slice(c.key.data + 1, size - 1)
                self.value = c.value
                self.kind = kind_of(trailer)
                live = live_value(self.kind, &self.value, self.expired_ms)
                if live < 0:
                    with gil:
                        raise Corruption("a stored value is malformed", found=self.kind)
                if live:
                    self.expires_ms = read_expiry(c.value.data) if kind_expires(self.kind) else 0
                    return 1
            c.ops.next(c)
        if c.status != CURSOR_OK:
            with gil:
                self.view.version.raise_status(c.status)
        return 0

    cdef inline bint _is_last_key(self, size_t size, size_t suffix) noexcept nogil:
        """Return True if the cursor's key of `size` bytes equals the last one, apart from its last `suffix` bytes."""
        return self.last.size == size and memcmp(self.last.data, self.c.key.data, size - suffix) == 0

    cdef int _load_referenced(self) except -1 with gil:
        return self._take_value(self.core.user_value(self.view, self.kind, &self.value))

    cdef int _load_long(self, uint8_t family, bytes key, uint64_t start_ts) except -1:
        value = self.core.read(family, versioned_key(key, start_ts), self.sequence, None, 0)
        if value is None:
            raise Corruption(f"the value of {key[:64]!r} at start_ts {start_ts} is missing from the family default")
        return self._take_value(value)

    cdef int _take_value(self, bytes value) except -1:
        self.value_owner = value
        self.value = _slice(value)
        self.read_bytes += self.value.size
        return 0

    cdef uint64_t _referenced_size(self) except? 0 with gil:
        """Return the size of a value in a value file, or 0 if the reference is wrong. A compressed value begins with its size."""
        cdef Reference reference
        cdef ValueFile file
        if not read_reference(&self.value, &reference):
            return 0
        self.read_bytes += reference.size
        if reference.form == FORM_PLAIN:
            return reference.size
        file = self.view.version.values.get(reference.number)
        return 0 if file is None or reference.offset > file.size - 4 else get_fixed32(file.base + reference.offset)


def unmap_pages(Store core not None):
    """Take the pages of a database's files out of this process's resident memory. They stay in the page cache."""
    cdef const uint8_t[::1] pages
    core.check_open()
    version = core._view.version
    for files in (*version.levels, version.values.values()):
        for file in files:
            if isinstance(file.mapping, FileMap):
                pages = file.mapping
                nokv_unmap_pages(<void*>&pages[0], <size_t>pages.shape[0])


cdef inline Slice _slice(bytes data) noexcept:
    return Slice(<const uint8_t*>PyBytes_AS_STRING(data), <size_t>PyBytes_GET_SIZE(data))


cdef inline uint64_t _checksum(uint8_t family, Slice key, Slice value, uint64_t expires_ms) noexcept nogil:
    cdef uint8_t[24] parts
    put_fixed64(parts, key_hash(family, key.data, key.size))
    put_fixed64(parts + 8, key_hash(family, value.data, value.size))
    put_fixed64(parts + 16, expires_ms)
    return key_hash(family, parts, sizeof(parts))


cdef inline void _add(Sum* total, uint64_t checksum, size_t size) noexcept nogil:
    total.checksum += checksum
    total.keys += 1
    total.size += size


cdef inline bint _append_sized(Buffer* out, Slice item) noexcept nogil:
    """Append the size of `item` as four big-endian bytes, and then `item`. Return False if memory runs out."""
    cdef uint8_t[4] length
    cdef int i
    for i in range(4):
        length[i] = <uint8_t>(item.size >> (24 - 8 * i))
    return append(out, length, 4) and append(out, item.data, item.size)
