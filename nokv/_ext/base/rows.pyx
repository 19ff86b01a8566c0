"""The loops of a backup over its rows. nokv/backup uses them, and docs/formats/backup.md has the formats.

A row is (key, value, expires_at_ms or None), and its key begins with the id of its family. Among the entries of a run
there are also deletes of consecutive keys, which are (first key, None, last key, number of keys).
"""

from bisect import bisect_left, bisect_right

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcpy

from nokv._ext.base.codec cimport get_fixed32, get_fixed64, put_fixed32, put_fixed64
from nokv._ext.base.crc32c cimport crc32c

from nokv.errors import UsageError

cdef enum:
    PUT = 1
    EXPIRING_PUT = 2
    ROW_HEADER_BYTES = 16
    FINGERPRINT_BYTES = 8
    RANGE_DELETE_KEYS_MIN = 3

cdef bytes DELETED = bytes(FINGERPRINT_BYTES)  # the item of a delete is this, followed by its last key

cdef struct Sip:
    uint64_t v0, v1, v2, v3


def take_rows(uint8_t family, source, list rows not None, bytes high not None, Py_ssize_t size, Py_ssize_t rows_max, Py_ssize_t bytes_max):
    """Move (key, value) or (key, value, expiry) of a family from the iterator `source` to `rows`, which have `size` bytes.

    Return the first row that is not below `high` or finds `rows` full, or None at the end, and the new size."""
    cdef bytes own, key, value
    cdef tuple item
    for item in source:
        own, value = item[0], item[1]
        key = PyBytes_FromStringAndSize(NULL, len(own) + 1)
        PyBytes_AS_STRING(key)[0] = <char>family
        memcpy(PyBytes_AS_STRING(key) + 1, PyBytes_AS_STRING(own), len(own))
        row = key, value, item[2] if len(item) > 2 else None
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
    cdef bytes part, lengths = PyBytes_FromStringAndSize(NULL, 4 * len(parts))
    cdef Py_ssize_t at
    for at in range(len(lengths) // 4):
        part = parts[at]
        put_fixed32(<uint8_t*>PyBytes_AS_STRING(lengths) + 4 * at, len(part))
    return lengths + b"".join(parts)


def split_parts(bytes data not None, size_t count):
    """Return the `count` parts that `join_parts` has joined, or None if `data` is anything else."""
    cdef const char* p = PyBytes_AS_STRING(data)
    cdef size_t at, size, total = len(data), offset = 4 * count
    cdef list parts = []
    if count > total // 4:
        return None
    for at in range(count):
        size = get_fixed32(<const uint8_t*>p + 4 * at)
        if size > total - offset:
            return None
        parts.append(PyBytes_FromStringAndSize(p + offset, size))
        offset += size
    return parts if offset == total else None


def pack_rows(list rows not None):
    """Return the rows as the digest of a range hashes them."""
    cdef bytes key, value
    cdef Py_ssize_t total = 0
    cdef tuple frozen = tuple(rows)
    for row in frozen:
        key, value, _ = <tuple?>row
        total += ROW_HEADER_BYTES + len(key) + len(value)
    cdef bytes packed = PyBytes_FromStringAndSize(NULL, total)
    cdef uint8_t* p = <uint8_t*>PyBytes_AS_STRING(packed)
    for row in frozen:
        key, value, expiry = <tuple?>row
        put_fixed64(p, <uint64_t>len(key) | <uint64_t>len(value) << 32)
        put_fixed64(p + 8, expiry or 0)
        memcpy(p + ROW_HEADER_BYTES, PyBytes_AS_STRING(key), len(key))
        memcpy(p + ROW_HEADER_BYTES + len(key), PyBytes_AS_STRING(value), len(value))
        p += ROW_HEADER_BYTES + len(key) + len(value)
    return packed


def changed_rows(list rows not None, dict old not None, bytes salt not None):
    """Return the rows whose fingerprints differ from those in `old`, and their new fingerprints.

    The keys of all `rows` are removed from `old`, which leaves the keys that have been deleted."""
    cdef list changed = [], fingerprints = []
    cdef bytes value, fingerprint
    cdef uint8_t[8] out
    if len(salt) != 16:
        raise UsageError("a salt has 16 bytes")
    for row in rows:
        key, value, expiry = <tuple?>row
        put_fixed64(out, _siphash(<const uint8_t*>PyBytes_AS_STRING(salt), expiry or 0, <const uint8_t*>PyBytes_AS_STRING(value), len(value)))
        fingerprint = PyBytes_FromStringAndSize(<const char*>out, 8)
        if old.pop(key, None) != fingerprint:
            changed.append(row)
            fingerprints.append(fingerprint)
    return changed, fingerprints


def apply_entries(dict fingerprints not None, list keys not None, list items not None, bytes low not None):
    """Change `fingerprints`, which has no key below `low`, as these entries of one run's blocks do."""
    cdef bytes key, item, last
    cdef list known = None
    cdef Py_ssize_t at
    for key, item in zip(keys, items):
        if len(item) == FINGERPRINT_BYTES:
            if key >= low:
                fingerprints[key] = item
            continue
        last = item[FINGERPRINT_BYTES:]
        if last == key:
            fingerprints.pop(key, None)
        else:
            if known is None:
                known = sorted(fingerprints)
            for at in range(bisect_left(known, key), bisect_right(known, last)):
                fingerprints.pop(known[at], None)


def add_deletes(list rows not None, list changed not None, list fingerprints not None, list gone not None, tuple pending):
    """Merge the result of `changed_rows` with the sorted keys that are `gone`, and return a run's entries and items.

    Keys of one family that no row separates become one delete. A delete after the last row may go on in the next call,
    so it is not among the entries: it is the third result, or None, and that call takes it as `pending`."""
    cdef list entries = [], items = []
    cdef bytes first = None, last = None, key
    cdef Py_ssize_t count = 0, row_at = 0, changed_at = 0, gone_at = 0
    cdef bint is_gone
    if pending is not None:
        first, _, last, count = pending
    while row_at < len(rows) or gone_at < len(gone):
        is_gone = gone_at < len(gone) and (row_at == len(rows) or <bytes?>gone[gone_at] < <bytes?>rows[row_at][0])
        key = gone[gone_at] if is_gone else rows[row_at][0]
        if count and (not is_gone or PyBytes_AS_STRING(key)[0] != PyBytes_AS_STRING(first)[0]):
            entries.append((first, None, last, count))
            items.append(DELETED + last)
            count = 0
        if is_gone:
            if not count:
                first = key
            last = key
            count += 1
            gone_at += 1
            continue
        if changed_at < len(changed) and changed[changed_at] is rows[row_at]:
            entries.append(changed[changed_at])
            items.append(fingerprints[changed_at])
            changed_at += 1
        row_at += 1
    return entries, items, (first, None, last, count) if count else None


def delete_item(bytes last not None):
    """Return the item of a delete that ends at this key."""
    return DELETED + last


def add_rows(add, list ranges not None, list entries not None, Py_ssize_t start, sequence, uint64_t size, tuple table_bytes not None):
    """Pass the entries from `start` on to `TableBuilder.add` until its table, which has `size` bytes, should end.
    Range deletes are appended to `ranges` instead.

    Return the index of the next entry, the new size, and True if the table ends. `table_bytes` is (minimum, average
    excess, maximum). Above the minimum, an entry's key and size decide whether it is the last one."""
    cdef uint64_t least, more, most, row_bytes
    cdef bytes key, value
    cdef tuple entry
    cdef Py_ssize_t at
    least, more, most = table_bytes
    for at in range(start, len(entries)):
        entry = entries[at]
        key, value, expiry = entry[0], entry[1], entry[2]
        if value is None:
            value = entry[2]  # the last key counts towards the size of the table
            if entry[3] >= RANGE_DELETE_KEYS_MIN:
                ranges.append((key, value, sequence))
            elif entry[3] > 1:
                add(key, None, sequence)
            add(value, None, sequence)
        elif expiry is None:
            add(key, value, sequence, PUT)
        else:
            add(key, expiry.to_bytes(8, "little") + value, sequence, EXPIRING_PUT)
        row_bytes = len(key) + len(value)
        size += row_bytes
        if size >= most or (size >= least and crc32c(0, <const uint8_t*>PyBytes_AS_STRING(key), len(key)) * more < row_bytes << 32):
            return at + 1, size, True
    return len(entries), size, False


cdef inline uint64_t _load(const uint8_t* p, size_t n) noexcept nogil:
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
    cdef uint64_t k0 = get_fixed64(key), k1 = get_fixed64(key + 8)
    cdef Sip s = Sip(k0 ^ 0x736F6D6570736575ULL, k1 ^ 0x646F72616E646F6DULL, k0 ^ 0x6C7967656E657261ULL, k1 ^ 0x7465646279746573ULL)
    cdef size_t i
    _absorb(&s, first)
    for i in range(n >> 3):
        _absorb(&s, get_fixed64(p + 8 * i))
    _absorb(&s, _load(p + (n & ~<size_t>7), n & 7) | <uint64_t>(n + 8) << 56)
    s.v2 ^= 0xFF
    for i in range(4):
        _round(&s)
    return s.v0 ^ s.v1 ^ s.v2 ^ s.v3
