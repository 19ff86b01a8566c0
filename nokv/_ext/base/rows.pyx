"""The loops of a backup over its rows. nokv/backup uses them, and docs/internals/formats/backup.md has the formats.

A row is (key, value, expires_at_ms or None), and its key begins with the id of its family. Among the entries of a run
there are also instances of `Delete`.

A *fingerprint* is a salted hash of a row's value and expiry, by which the next backup recognises an unchanged row. Each entry has
an *item*, which is stored with its key: the fingerprint of a row, or DELETED and the last key of a delete.
"""

from bisect import bisect_left, bisect_right

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcpy

from nokv._ext.base.codec cimport get_fixed32, get_fixed64, put_fixed32, put_fixed64
from nokv._ext.base.crc32c cimport crc32c

from nokv.errors import UsageError

cdef enum:
    PUT = 1
    EXPIRING_PUT = 2
    LENGTH_BYTES = 4
    ROW_HEADER_BYTES = 16   # the lengths of the key and the value as u32, and the expiry as u64
    SALT_BYTES = 16
    FINGERPRINT_BYTES = 8
    RANGE_DELETE_KEYS_MIN = 3

cdef bytes DELETED = bytes(FINGERPRINT_BYTES)  # the item of a delete is this, followed by its last key

cdef struct Sip:            # the state of SipHash
    uint64_t v0, v1, v2, v3


cdef inline uint8_t* _data(bytes string) noexcept:
    return <uint8_t*>PyBytes_AS_STRING(string)


cdef inline bytes _with_family(uint8_t family, bytes user_key):
    cdef bytes key = PyBytes_FromStringAndSize(NULL, 1 + len(user_key))
    cdef uint8_t* out = _data(key)
    out[0] = family
    memcpy(out + 1, _data(user_key), len(user_key))
    return key


cdef inline uint8_t _family_of(bytes key) noexcept:
    return _data(key)[0]


@cython.final
@cython.no_gc
cdef class Delete:
    """An entry of a run that deletes `count` consecutive keys of one family, from `first` to `last` inclusive."""

    cdef bytes first, last
    cdef Py_ssize_t count

    def __cinit__(self, bytes key not None):
        self.first = self.last = key
        self.count = 1

    cpdef bytes item(self):
        return DELETED + self.last


cdef inline bytes _key_of(entry):
    return (<Delete>entry).first if type(entry) is Delete else (<tuple?>entry)[0]


def entry_keys(list entries not None):
    """Return the key of each row, and the first key of each delete."""
    return [_key_of(entry) for entry in entries]


def take_rows(uint8_t family, source, list rows not None, bytes high not None, Py_ssize_t size, Py_ssize_t rows_max,
              Py_ssize_t bytes_max):
    """Move (key, value) or (key, value, expiry) of a family from the iterator `source` to `rows`, which have `size` bytes.

    Stop at the first row whose key is not below `high`, or for which `rows` has no room. Return (that row, the new size).
    The row is None if `source` has ended."""
    cdef bytes key, value
    cdef tuple item
    for item in source:
        key = _with_family(family, item[0])
        value = item[1]
        expiry = item[2] if len(item) > 2 else None
        row = (key, value, expiry)
        if key >= high or len(rows) >= rows_max or size >= bytes_max:
            return row, size
        rows.append(row)
        size += len(key) + len(value)
    return None, size


def rows_size(list rows not None):
    """Return the size of the keys and values."""
    cdef bytes key, value
    cdef Py_ssize_t total = 0
    for row in rows:
        key, value, _ = <tuple?>row
        total += len(key) + len(value)
    return total


def join_parts(list parts not None):
    """Return the length of each part as a u32, followed by the parts."""
    cdef Py_ssize_t count = len(parts)
    cdef bytes lengths = PyBytes_FromStringAndSize(NULL, LENGTH_BYTES * count)
    cdef bytes part
    cdef Py_ssize_t at
    for at in range(count):
        part = parts[at]
        put_fixed32(_data(lengths) + LENGTH_BYTES * at, len(part))
    return lengths + b"".join(parts)


def split_parts(bytes data not None, size_t count):
    """Return the `count` parts that `join_parts` has joined, or None if `data` is anything else."""
    cdef const char* p = PyBytes_AS_STRING(data)
    cdef size_t total = len(data)
    cdef size_t offset = LENGTH_BYTES * count
    cdef size_t at, size
    cdef list parts = []
    if count > total // LENGTH_BYTES:
        return None
    for at in range(count):
        size = get_fixed32(<const uint8_t*>p + LENGTH_BYTES * at)
        if size > total - offset:
            return None
        parts.append(PyBytes_FromStringAndSize(p + offset, size))
        offset += size
    return parts if offset == total else None


def pack_rows(list rows not None):
    """Return the rows as the digest of a range hashes them."""
    cdef bytes key, value
    cdef Py_ssize_t total = 0
    cdef tuple frozen = tuple(rows)     # both passes must see the same rows
    for row in frozen:
        key, value, _ = <tuple?>row
        total += ROW_HEADER_BYTES + len(key) + len(value)
    cdef bytes packed = PyBytes_FromStringAndSize(NULL, total)
    cdef uint8_t* p = _data(packed)
    for row in frozen:
        key, value, expiry = <tuple?>row
        put_fixed32(p, len(key))
        put_fixed32(p + LENGTH_BYTES, len(value))
        put_fixed64(p + 2 * LENGTH_BYTES, expiry or 0)
        p += ROW_HEADER_BYTES
        memcpy(p, _data(key), len(key))
        p += len(key)
        memcpy(p, _data(value), len(value))
        p += len(value)
    return packed


def changed_rows(list rows not None, dict old not None, bytes salt not None):
    """Return the rows whose fingerprints differ from those in `old`, and their new fingerprints.

    The keys of all `rows` are removed from `old`, which leaves the keys that have been deleted."""
    cdef list changed = [], fingerprints = []
    cdef bytes value, fingerprint
    if len(salt) != SALT_BYTES:
        raise UsageError("a salt has 16 bytes")
    for row in rows:
        key, value, expiry = <tuple?>row
        fingerprint = _fingerprint(salt, value, expiry or 0)
        old_fingerprint = old.pop(key, None)
        if fingerprint != old_fingerprint:
            changed.append(row)
            fingerprints.append(fingerprint)
    return changed, fingerprints


cdef inline bytes _fingerprint(bytes salt, bytes value, uint64_t expiry):
    """Return the salted hash of a value and its expiry, by which the next backup recognises an unchanged row."""
    cdef uint8_t[FINGERPRINT_BYTES] out
    cdef uint64_t digest = _siphash(_data(salt), expiry, _data(value), len(value))
    put_fixed64(out, digest)
    return PyBytes_FromStringAndSize(<const char*>out, FINGERPRINT_BYTES)


def apply_entries(dict fingerprints not None, list keys not None, list items not None, bytes low not None):
    """Change `fingerprints`, which has no key below `low`, as these entries of one run's blocks do."""
    cdef bytes key, item, last
    cdef list sorted_keys = None        # of `fingerprints`; made when the first delete of a range needs them
    cdef Py_ssize_t at
    for key, item in zip(keys, items):
        # An item is either a fingerprint, or DELETED and the last key of a delete.
        if len(item) == FINGERPRINT_BYTES:
            if key >= low:
                fingerprints[key] = item
            continue
        last = item[FINGERPRINT_BYTES:]
        if last == key:
            fingerprints.pop(key, None)
        else:
            if sorted_keys is None:
                sorted_keys = sorted(fingerprints)
            for at in range(bisect_left(sorted_keys, key), bisect_right(sorted_keys, last)):
                fingerprints.pop(sorted_keys[at], None)


@cython.final
cdef class _RunBuilder:
    """Collects the entries and items of a run in key order, and joins consecutive deleted keys into one delete."""

    cdef list entries, items
    cdef Delete pending         # the delete that the next key may extend, or None

    def __cinit__(self, Delete pending):
        self.entries = []
        self.items = []
        self.pending = pending

    cdef inline int add(self, entry, item) except -1:
        self.entries.append(entry)
        self.items.append(item)
        return 0

    cdef inline int delete_key(self, bytes key) except -1:
        if self.pending is not None and _family_of(key) == _family_of(self.pending.first):
            self.pending.last = key
            self.pending.count += 1
        else:
            self.end_delete()
            self.pending = Delete.__new__(Delete, key)
        return 0

    cdef inline int end_delete(self) except -1:
        if self.pending is not None:
            self.add(self.pending, self.pending.item())
            self.pending = None
        return 0


def add_deletes(list rows not None, list changed not None, list fingerprints not None, list gone not None, Delete pending):
    """Merge the result of `changed_rows` with the sorted keys that are `gone`, and return a run's entries and items.

    Keys of one family that no row separates become one delete. A delete after the last row may go on in the next call,
    so it is not among the entries: it is the third result, or None, and that call takes it as `pending`."""
    cdef _RunBuilder run = _RunBuilder(pending)
    cdef Py_ssize_t changed_at = 0, gone_at = 0
    cdef bytes key
    for row in rows:
        key = row[0]
        while gone_at < len(gone) and <bytes?>gone[gone_at] < key:
            run.delete_key(gone[gone_at])
            gone_at += 1
        run.end_delete()
        if changed_at < len(changed) and changed[changed_at] is row:
            run.add(row, fingerprints[changed_at])
            changed_at += 1
    for key in gone[gone_at:]:
        run.delete_key(key)
    return run.entries, run.items, run.pending


def add_rows(add, list ranges not None, list entries not None, Py_ssize_t start, sequence, uint64_t size,
             tuple table_bytes not None):
    """Pass the entries from `start` on to `TableBuilder.add` until its table, which has `size` bytes, should end.
    Range deletes are appended to `ranges` instead.

    Return the index of the next entry, the new size, and True if the table ends. `table_bytes` is (minimum, average
    excess, maximum). Above the minimum, an entry's key and size decide whether it is the last one."""
    cdef uint64_t size_min, average_excess, size_max, entry_bytes
    cdef Py_ssize_t at
    size_min, average_excess, size_max = table_bytes
    for at in range(start, len(entries)):
        entry = entries[at]
        if type(entry) is Delete:
            entry_bytes = _add_delete(add, ranges, entry, sequence)
        else:
            entry_bytes = _add_put(add, entry, sequence)
        size += entry_bytes
        if size >= size_max:
            return at + 1, size, True
        if size >= size_min and _is_boundary(_key_of(entry), entry_bytes, average_excess):
            return at + 1, size, True
    return len(entries), size, False


cdef inline Py_ssize_t _add_put(add, tuple row, sequence) except -1:
    """Add a row to a table, and return the bytes that count towards the table's size."""
    cdef bytes key, value
    key, value, expiry = row
    if expiry is None:
        add(key, value, sequence, PUT)
    else:
        add(key, expiry.to_bytes(8, "little") + value, sequence, EXPIRING_PUT)
    return len(key) + len(value)


cdef inline Py_ssize_t _add_delete(add, list ranges, Delete delete, sequence) except -1:
    """Add a delete of consecutive keys to a table, and return the bytes that count towards the table's size."""
    cdef bytes first = delete.first, last = delete.last
    if delete.count >= RANGE_DELETE_KEYS_MIN:
        ranges.append((first, last, sequence))
    elif delete.count > 1:      # two keys take two point deletes
        add(first, None, sequence)
    add(last, None, sequence)   # the last key always needs a point delete, because a range excludes its end
    return len(first) + len(last)


cdef inline bint _is_boundary(bytes key, uint64_t entry_bytes, uint64_t average_excess) except -1:
    """Return True with a chance of `entry_bytes / average_excess`. The key decides, so equal data is cut at equal keys."""
    cdef uint64_t drawn = crc32c(0, _data(key), len(key))   # a fraction of 2 ** 32
    return drawn * average_excess < entry_bytes << 32


# -- SipHash ----------------------------------------------------------------------------------------------------------
cdef inline uint64_t _load(const uint8_t* p, size_t n) noexcept nogil:
    """Read `n` bytes, at most eight, as a little-endian number."""
    cdef uint64_t number = 0
    cdef size_t i
    for i in range(n):
        number |= <uint64_t>p[i] << 8 * i
    return number


cdef inline uint64_t _rotated(uint64_t number, int bits) noexcept nogil:
    return number << bits | number >> (64 - bits)


cdef inline void _round(Sip* s) noexcept nogil:
    s.v0 += s.v1
    s.v2 += s.v3
    s.v1 = _rotated(s.v1, 13) ^ s.v0
    s.v3 = _rotated(s.v3, 16) ^ s.v2
    s.v0 = _rotated(s.v0, 32) + s.v3
    s.v2 += s.v1
    s.v1 = _rotated(s.v1, 17) ^ s.v2
    s.v3 = _rotated(s.v3, 21) ^ s.v0
    s.v2 = _rotated(s.v2, 32)


cdef inline void _absorb(Sip* s, uint64_t word) noexcept nogil:
    s.v3 ^= word
    _round(s)
    _round(s)
    s.v0 ^= word


cdef uint64_t _siphash(const uint8_t* key, uint64_t first, const uint8_t* p, size_t n) noexcept nogil:
    """Return SipHash-2-4 of the word `first` followed by `n` bytes. Without `key`, no client can choose two values with
    one fingerprint, which would hide a change from the backup."""
    cdef uint64_t k0 = get_fixed64(key)
    cdef uint64_t k1 = get_fixed64(key + 8)
    cdef size_t words = n // 8
    cdef size_t i
    cdef Sip s
    # These constants and the steps below are those of the SipHash paper (Aumasson and Bernstein, 2012).
    s.v0 = k0 ^ 0x736F6D6570736575ULL
    s.v1 = k1 ^ 0x646F72616E646F6DULL
    s.v2 = k0 ^ 0x6C7967656E657261ULL
    s.v3 = k1 ^ 0x7465646279746573ULL
    _absorb(&s, first)
    for i in range(words):
        _absorb(&s, get_fixed64(p + 8 * i))
    cdef uint64_t last_bytes = _load(p + 8 * words, n % 8)
    cdef uint64_t message_bytes = 8 + n
    _absorb(&s, message_bytes << 56 | last_bytes)
    s.v2 ^= 0xFF
    for i in range(4):
        _round(&s)
    return s.v0 ^ s.v1 ^ s.v2 ^ s.v3
