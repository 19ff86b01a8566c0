"""Packs and unpacks the messages between clients, stores and the Raft log (docs/internals/formats/command.md).

Every message is `version, kind, body, crc32c`. Its bytes are untrusted until `open_packed` and the bounded reads of codec.pxd have
checked them. A malformed message raises UsageError, because it is the sender's mistake and no stored data is damaged. All functions
are pure.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free, realloc
from libc.string cimport memcpy

from nokv._ext.base.codec cimport (
    VARINT_SIZE_MAX, Reader, get_fixed32, get_fixed64, left, put_fixed32, put_fixed64, put_varint, read_byte, read_bytes,
    read_fixed64, read_varint, reader, take,
)
from nokv._ext.base.crc32c cimport crc32c
from nokv._ext.typed.packed cimport pack_row, packed_size
from nokv._ext.typed.tokens cimport Span

from nokv.errors import BytesRequired, KeyLocked, KeyNotInRegion, UsageError

cdef extern from "Python.h":
    void PyObject_GC_UnTrack(void* item)

VALUE_MAX = VALUE_BYTES_MAX
WRITE_KEY_MAX = WRITE_KEY_BYTES_MAX

cdef enum:
    PAGE_BYTES = 32768                  # the memory of a much larger page would come from the kernel each time
    SCAN_ASKS = 64                      # a flag of a scan, which a question follows (nokv/cluster/mvcc/summaries.py)


cdef class Packer:
    def __dealloc__(self):
        free(self.data)

    cdef bint reserve(self, size_t more) noexcept nogil:
        cdef size_t room
        cdef void* grown
        if self.failed:
            return 0
        if more <= self.room - self.size:
            return 1
        room = self.room * 2 if self.room else 256
        while room - self.size < more:
            room *= 2
        grown = realloc(self.data, room)
        if grown == NULL:
            self.failed = True
            return 0
        self.data = <uint8_t*>grown
        self.room = room
        return 1

    cdef void byte(self, uint8_t value) noexcept nogil:
        if self.reserve(1):
            self.data[self.size] = value
            self.size += 1

    cdef void varint(self, uint64_t value) noexcept nogil:
        if self.reserve(VARINT_SIZE_MAX):
            self.size += put_varint(self.data + self.size, value)

    cdef void fixed64(self, uint64_t value) noexcept nogil:
        if self.reserve(8):
            put_fixed64(self.data + self.size, value)
            self.size += 8

    cdef void raw(self, const uint8_t* data, size_t size) noexcept nogil:
        if self.reserve(size):
            memcpy(self.data + self.size, data, size)
            self.size += size

    cdef void sized(self, const uint8_t* data, size_t size) noexcept nogil:
        self.varint(size)
        self.raw(data, size)

    cdef bytes seal(self):
        if self.reserve(CRC_BYTES):
            put_fixed32(self.data + self.size, crc32c(0, self.data, self.size))
            self.size += CRC_BYTES
        return self.take_bytes()

    cdef bytes take_bytes(self):
        if self.failed:
            raise MemoryError("packing a message")
        return PyBytes_FromStringAndSize(<const char*>self.data, <Py_ssize_t>self.size)


cdef class PackedPairs(Packer):
    """The pairs of a scan, encoded as in its result, so that a store needs no objects for them.

    `last` is the last key, and `total` the size of all keys and values. With `keys_only` the values are left out.
    """

    def __init__(self, pairs=(), *, bint keys_only=False):
        cdef bytes key, value
        self.keys_only = keys_only
        for key, value in pairs:
            self.append(key, value)

    def __len__(self):
        return self.count

    def append(self, bytes key, bytes value):
        if key is None or value is None:
            raise BytesRequired("a pair must be bytes, not None")
        self.add(key, <const uint8_t*>PyBytes_AS_STRING(value), PyBytes_GET_SIZE(value))

    cdef int add(self, bytes key, const uint8_t* value, size_t size) except -1:
        self.sized(<const uint8_t*>PyBytes_AS_STRING(key), PyBytes_GET_SIZE(key))
        if not self.keys_only:
            self.sized(value, size)
            self.total += size
        if self.failed:
            raise MemoryError("packing a message")
        self.last = key
        self.count += 1
        self.total += PyBytes_GET_SIZE(key)
        return 0

    def unpacked(self):
        """Return a list of (key, value). With `keys_only` the values are empty."""
        if not self.count:
            return []
        cdef Reader r = reader(self.data, self.size)
        return read_pairs(&r, self.count, self.keys_only)

    def feed(self, take, size_t skipped):
        """Call `take` with the pairs as packed pages for the reader of fields, without the first `skipped` bytes of each key."""
        cdef Reader r = reader(self.data, self.size)
        cdef const uint8_t* key = NULL
        cdef const uint8_t* value = NULL
        cdef size_t key_size = 0, value_size = 0, start
        cdef Span key_span, value_span
        cdef Packer out = Packer()
        for _ in range(self.count):
            if out.size >= PAGE_BYTES:
                take(out.take_bytes())
                out.size = 0
            if not read_bytes(&r, &key, &key_size) or not (self.keys_only or read_bytes(&r, &value, &value_size)):
                raise _malformed("results")
            start = min(skipped, key_size)
            key_span, value_span = Span(<const char*>key + start, key_size - start), Span(<const char*>value, value_size)
            if out.reserve(packed_size(key_span, value_span)):
                pack_row(<char*>out.data + out.size, key_span, value_span)
                out.size += packed_size(key_span, value_span)
        take(out.take_bytes())


cdef list read_pairs(Reader* r, uint64_t count, bint keys_only):
    cdef const uint8_t* key = NULL
    cdef const uint8_t* value = NULL
    cdef size_t key_size = 0, value_size = 0
    cdef list pairs = []
    for _ in range(count):
        if not read_bytes(r, &key, &key_size) or not (keys_only or read_bytes(r, &value, &value_size)):
            raise _malformed("results")
        pair = (key[:key_size], value[:value_size] if value_size else b"")
        PyObject_GC_UnTrack(<void*>pair)    # Bytes form no cycle, and the collector need not find that out.
        pairs.append(pair)
    return pairs


cdef Packer new_packer(uint8_t kind):
    cdef Packer packer = Packer()
    packer.byte(COMMAND_VERSION)
    packer.byte(kind)
    return packer


cdef bint open_packed(const uint8_t* data, size_t size, Reader* r, uint8_t* kind) noexcept nogil:
    if size < 2 + CRC_BYTES or data[0] != COMMAND_VERSION:
        return 0
    if get_fixed32(data + size - CRC_BYTES) != crc32c(0, data, size - CRC_BYTES):
        return 0
    return open_checked(data, size, r, kind)


cdef bint open_checked(const uint8_t* data, size_t size, Reader* r, uint8_t* kind) noexcept nogil:
    kind[0] = data[1]
    r[0] = reader(data + 2, size - 2 - CRC_BYTES)
    return 1


cdef inline void pack_key(Packer packer, bytes key, Py_ssize_t limit) except *:
    if key is None:                 # Cython accepts None for `bytes`
        raise BytesRequired("a key must be bytes, not None")
    if PyBytes_GET_SIZE(key) > limit:
        raise UsageError(f"a key has at most {limit} bytes here, not {len(key)}")
    packer.sized(<const uint8_t*>PyBytes_AS_STRING(key), PyBytes_GET_SIZE(key))


cdef inline void pack_bytes(Packer packer, bytes data) except *:
    if data is None:
        raise BytesRequired("bytes are needed here, not None")
    packer.sized(<const uint8_t*>PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data))


def check_sizes(writes not None):
    """Raise UsageError if a key or value of these (key, value or None) is too long for a cluster."""
    for key, value in writes:
        if len(key) > WRITE_KEY_BYTES_MAX:
            raise UsageError(f"a key has at most {WRITE_KEY_MAX:,} bytes in a cluster, not {len(key):,}: {key[:40]!r}...")
        if value is not None and len(value) > VALUE_BYTES_MAX:
            raise UsageError(
                f"a value has at most {VALUE_MAX >> 20} MiB in a cluster, not {len(value):,} bytes: key {key[:40]!r}",
                hint="split it over several keys",
            )


def pack_writes(operations not None):
    """Pack a group of writes. `operations` is a sized iterable of (key, value), where a value of None deletes the key.

    All of them commit at one timestamp. If a key occurs twice, the last write wins.
    """
    cdef Packer packer = new_packer(GROUP_WRITES)
    cdef bytes key, value
    _check_count(len(operations))
    packer.varint(len(operations))
    for key, found in operations:
        if found is None:
            packer.byte(COMMAND_DELETE)
            pack_key(packer, key, WRITE_KEY_BYTES_MAX)
        else:
            value = found
            if PyBytes_GET_SIZE(value) > VALUE_BYTES_MAX:
                raise UsageError(f"a value has at most {VALUE_BYTES_MAX} bytes, not {len(value)}")
            packer.byte(COMMAND_PUT)
            pack_key(packer, key, WRITE_KEY_BYTES_MAX)
            pack_bytes(packer, value)
    return packer.seal()


def pack_puts(pairs not None):
    """Pack a group of puts. `pairs` is a sized iterable of (key, value)."""
    return pack_writes(pairs)


def pack_deletes(keys not None):
    return pack_writes([(key, None) for key in keys])


def pack_gets(keys not None):
    """Pack a group of point reads. The results come in the order of `keys`."""
    cdef Packer packer = new_packer(GROUP_READS)
    cdef bytes key
    _check_count(len(keys))
    packer.varint(len(keys))
    for key in keys:
        packer.byte(COMMAND_GET)
        pack_key(packer, key, KEY_BYTES_MAX)
    return packer.seal()


def pack_scan(bytes start not None, bytes end not None, uint64_t limit, *, bint reverse=False, bint keys_only=False,
              bint versions=False, bint locks=False, bint families=False):
    """Pack a group with one scan of [start, end). An empty `end` means no bound, and `limit` 0 as much as one answer holds.

    With `versions`, each value begins with the version of its key, in eight bytes. With `families`, the scan includes the keys
    of named families.
    """
    flags = (SCAN_REVERSE if reverse else 0) | (SCAN_KEYS_ONLY if keys_only else 0) | (SCAN_VERSIONS if versions else 0)
    if families:
        flags |= SCAN_FAMILIES
    return pack_reads([(start, end, limit, SCAN_LOCKS if locks else flags)])


def pack_reads(commands not None, bytes question=None):
    """Pack a group of reads. Each command is a key to get, or (start, end, limit, flags) to scan.

    A group has a `question` exactly if it is a single scan with the flag SCAN_ASKS."""
    cdef Packer packer = new_packer(GROUP_READS)
    cdef bytes key, start, end
    _check_count(len(commands))
    packer.varint(len(commands))
    for command in commands:
        if isinstance(command, bytes):
            packer.byte(COMMAND_GET)
            pack_key(packer, command, KEY_BYTES_MAX)
            continue
        start, end, limit, flags = command
        if len(start) > KEY_BYTES_MAX or len(end) > KEY_BYTES_MAX:
            raise UsageError(f"a key has at most {KEY_BYTES_MAX} bytes")
        if end and start > end:
            raise UsageError("scan: start is after end")
        packer.byte(COMMAND_SCAN)
        packer.byte(flags)
        packer.varint(limit)
        pack_bytes(packer, start)
        pack_bytes(packer, end)
    if question is not None:
        pack_bytes(packer, question)
    return packer.seal()


cdef void _check_count(Py_ssize_t n) except *:
    if n > COMMANDS_MAX:
        raise UsageError(f"a group has at most {COMMANDS_MAX} commands, not {n}")


def check_writes(bytes group not None, bytes start not None, bytes end not None):
    """Return the number of writes in the group.

    Raises UsageError if it is malformed, and KeyNotInRegion if a key is outside [start, end).
    """
    cdef Reader r
    cdef uint8_t kind = 0, command = 0
    cdef uint64_t count = 0, i
    cdef const uint8_t* key = NULL
    cdef const uint8_t* value = NULL
    cdef size_t key_size = 0, value_size = 0
    if not open_packed(<const uint8_t*>PyBytes_AS_STRING(group), PyBytes_GET_SIZE(group), &r, &kind):
        raise _malformed("writes")
    if kind != GROUP_WRITES or not read_varint(&r, &count) or count > COMMANDS_MAX:
        raise _malformed("writes")
    for i in range(count):
        if not read_byte(&r, &command) or not read_bytes(&r, &key, &key_size):
            raise _malformed("writes")
        if key_size > WRITE_KEY_BYTES_MAX:
            raise _malformed("writes")
        if command == COMMAND_PUT:
            if not read_bytes(&r, &value, &value_size) or value_size > VALUE_BYTES_MAX:
                raise _malformed("writes")
        elif command != COMMAND_DELETE:
            raise _malformed("writes")
        if is_outside(key, key_size, start, end):
            raise KeyNotInRegion(f"key {key[:min(key_size, <size_t>64)]!r} is not in the region's range")
    if left(&r):
        raise _malformed("writes")
    return count


def unpack_writes(bytes group not None):
    """Return the writes of a group as (key, value or None). The fast apply path does not build this list."""
    cdef Reader r
    cdef uint8_t kind = 0, command = 0
    cdef uint64_t count = 0, i
    cdef const uint8_t* key = NULL
    cdef const uint8_t* value = NULL
    cdef size_t key_size = 0, value_size = 0
    cdef list out = []
    check_writes(group, b"", b"")
    open_packed(<const uint8_t*>PyBytes_AS_STRING(group), PyBytes_GET_SIZE(group), &r, &kind)
    read_varint(&r, &count)
    for i in range(count):
        read_byte(&r, &command)
        read_bytes(&r, &key, &key_size)
        if command == COMMAND_PUT:
            read_bytes(&r, &value, &value_size)
            out.append((key[:key_size], value[:value_size]))
        else:
            out.append((key[:key_size], None))
    return out


def unpack_reads(bytes group not None, bytes start not None, bytes end not None):
    """Return (commands, all_gets). Each command is a key, or (start, end, limit, flags) clipped to [start, end).

    Raises UsageError if the group is malformed, and KeyNotInRegion if a key or a whole scan is outside the range.
    """
    return read_group(group, start, end, None)


def question_of(bytes group not None):
    """Return the question of a group whose scan has the flag SCAN_ASKS."""
    cdef list questions = []
    read_group(group, b"", b"", questions)
    (question,) = questions
    return question


cdef tuple read_group(bytes group, bytes start, bytes end, list questions):
    cdef Reader r
    cdef uint8_t kind = 0, command = 0, flags = 0
    cdef uint64_t count = 0, limit = 0, i
    cdef const uint8_t* key = NULL
    cdef const uint8_t* stop = NULL
    cdef size_t key_size = 0, stop_size = 0
    cdef list out = []
    cdef bint all_gets = True
    cdef bytes low, high
    if not open_packed(<const uint8_t*>PyBytes_AS_STRING(group), PyBytes_GET_SIZE(group), &r, &kind):
        raise _malformed("reads")
    if kind != GROUP_READS or not read_varint(&r, &count) or count > COMMANDS_MAX:
        raise _malformed("reads")
    for i in range(count):
        if not read_byte(&r, &command):
            raise _malformed("reads")
        if command == COMMAND_GET:
            if not read_bytes(&r, &key, &key_size) or key_size > KEY_BYTES_MAX:
                raise _malformed("reads")
            if is_outside(key, key_size, start, end):
                raise KeyNotInRegion(f"key {key[:min(key_size, <size_t>64)]!r} is not in the region's range")
            out.append(key[:key_size])
        elif command == COMMAND_SCAN:
            if not (read_byte(&r, &flags) and read_varint(&r, &limit) and read_bytes(&r, &key, &key_size)
                    and read_bytes(&r, &stop, &stop_size)) or key_size > KEY_BYTES_MAX or stop_size > KEY_BYTES_MAX:
                raise _malformed("reads")
            if flags & ~(SCAN_REVERSE | SCAN_KEYS_ONLY | SCAN_VERSIONS | SCAN_LOCKS | SCAN_FAMILIES | SCAN_CHANGES | SCAN_ASKS):
                raise _malformed("reads")
            low, high = key[:key_size], stop[:stop_size]
            if flags & SCAN_ASKS:
                if count != 1 or flags & ~(SCAN_ASKS | SCAN_KEYS_ONLY | SCAN_FAMILIES) or not read_bytes(&r, &key, &key_size):
                    raise _malformed("reads")
                if questions is not None:
                    questions.append(key[:key_size])
            # An empty or reversed scan is not refused for lying below the range, because it reads no key there.
            if (end and low >= end) or (high and high <= start and high > low):
                raise KeyNotInRegion("the scan does not touch the region's range")
            low = max(low, start)
            high = min(high, end) if high and end else (high or end)    # An empty bound is the greatest.
            out.append((low, high, limit, flags))
            all_gets = False
        else:
            raise _malformed("reads")
    if left(&r):
        raise _malformed("reads")
    return out, all_gets


def pack_results(results not None):
    """Pack results in the order of their commands.

    Each is None (absent), bytes (a value), an int (the number of writes done), (PackedPairs, more) for a scan, or a KeyLocked
    whose `lock` is (key, lock record).
    """
    cdef Packer packer = new_packer(GROUP_RESULTS)
    cdef bytes key, value
    cdef PackedPairs pairs
    packer.varint(len(results))
    for result in results:
        if result is None:
            packer.byte(RESULT_ABSENT)
        elif type(result) is bytes:
            packer.byte(RESULT_VALUE)
            pack_bytes(packer, result)
        elif type(result) is int:
            packer.byte(RESULT_DONE)
            packer.varint(result)
        elif type(result) is tuple:
            pairs, more = result
            if pairs is None:
                raise TypeError("the result of a scan has no pairs")
            packer.byte(RESULT_PAIRS)
            packer.byte((PAIRS_MORE if more else 0) | (PAIRS_KEYS_ONLY if pairs.keys_only else 0))
            packer.varint(pairs.count)
            if pairs.size:
                packer.raw(pairs.data, pairs.size)
        elif isinstance(result, KeyLocked):
            key, value = result.lock
            packer.byte(RESULT_LOCKED)
            pack_bytes(packer, key)
            pack_bytes(packer, value)
        else:
            raise TypeError(f"not a result: {type(result).__name__}")
    return packer.seal()


def pack_done(uint64_t count):
    """Pack the result of a group of writes."""
    cdef Packer packer = new_packer(GROUP_RESULTS)
    packer.varint(1)
    packer.byte(RESULT_DONE)
    packer.varint(count)
    return packer.seal()


def unpack_results(bytes data not None):
    """Return the results in the order of their commands. Raises UsageError if they are malformed.

    Each is None, bytes, an int (the number of writes done), (pairs, more) for a scan, or a KeyLocked, which is not raised. The
    values in `pairs` are empty if only keys were requested. `more` is True if the scan stopped before the end of its range in this
    region.
    """
    cdef Reader r
    cdef uint8_t kind = 0, result = 0, flags = 0
    cdef uint64_t count = 0, n = 0, i
    cdef const uint8_t* key = NULL
    cdef const uint8_t* value = NULL
    cdef size_t key_size = 0, value_size = 0
    cdef list out = []
    if not open_packed(<const uint8_t*>PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data), &r, &kind):
        raise _malformed("results")
    if kind != GROUP_RESULTS or not read_varint(&r, &count) or count > left(&r):
        raise _malformed("results")
    for i in range(count):
        if not read_byte(&r, &result):
            raise _malformed("results")
        if result == RESULT_ABSENT:
            out.append(None)
        elif result == RESULT_VALUE:
            if not read_bytes(&r, &value, &value_size):
                raise _malformed("results")
            out.append(value[:value_size])
        elif result == RESULT_DONE:
            if not read_varint(&r, &n):
                raise _malformed("results")
            out.append(n)
        elif result == RESULT_PAIRS:
            if not read_byte(&r, &flags) or not read_varint(&r, &n) or n > left(&r):
                raise _malformed("results")
            out.append((read_pairs(&r, n, flags & PAIRS_KEYS_ONLY), bool(flags & PAIRS_MORE)))
        elif result == RESULT_LOCKED:
            if not (read_bytes(&r, &key, &key_size) and read_bytes(&r, &value, &value_size)):
                raise _malformed("results")
            out.append(KeyLocked("the key is locked by a transaction", lock=(key[:key_size], value[:value_size])))
        else:
            raise _malformed("results")
    if left(&r):
        raise _malformed("results")
    return out


def pack_batch(uint64_t proposal_id, uint64_t floor_ts, groups not None):
    """Pack the payload of a Raft entry. `groups` is a sized iterable of (commit_ts, packed group of writes)."""
    cdef Packer packer = new_packer(BATCH_WRITE)
    cdef bytes group
    cdef uint64_t commit_ts
    packer.fixed64(proposal_id)
    packer.fixed64(floor_ts)
    packer.varint(len(groups))
    for commit_ts, group in groups:
        packer.fixed64(commit_ts)
        pack_bytes(packer, group)
    return packer.seal()


def pack_parts(uint64_t proposal_id, uint64_t floor_ts, uint64_t commit_ts, bytes group not None, size_t part_bytes):
    """Yield a batch with one group as the payloads of consecutive Raft entries.

    The batch may be large, so it is never copied as a whole.
    """
    cdef Packer head = new_packer(BATCH_WRITE)
    cdef Packer tail = Packer()
    cdef Packer packer
    cdef const uint8_t* data = <const uint8_t*>PyBytes_AS_STRING(group)
    cdef size_t size = PyBytes_GET_SIZE(group), total, at, n, skip, end
    cdef uint64_t number = 0, count
    if part_bytes == 0:
        raise ValueError("a part has at least one byte")

    # 1. The batch is `head`, then `group`, then the checksum in `tail`, exactly as `pack_batch` would pack it.
    head.fixed64(proposal_id)
    head.fixed64(floor_ts)
    head.varint(1)
    head.fixed64(commit_ts)
    head.varint(size)
    if not tail.reserve(CRC_BYTES) or head.failed:
        raise MemoryError("packing a message")
    put_fixed32(tail.data, crc32c(crc32c(0, head.data, head.size), data, size))
    tail.size = CRC_BYTES

    # 2. Each part holds the bytes [at, end) of that sequence, and takes them from whichever of the three they are in.
    total = head.size + size + CRC_BYTES
    count = (total + part_bytes - 1) // part_bytes
    for at in range(0, total, part_bytes):
        end = min(at + part_bytes, total)
        packer = new_packer(BATCH_PART)
        packer.fixed64(proposal_id)
        packer.varint(number)
        packer.varint(count)
        packer.varint(end - at)
        if at < head.size:
            n = min(end, head.size)
            packer.raw(head.data + at, n - at)
            at = n
        if at < end and at < head.size + size:
            skip = at - head.size
            n = min(end, head.size + size) - at
            packer.raw(data + skip, n)
            at += n
        if at < end:
            packer.raw(tail.data + (at - head.size - size), end - at)
        yield packer.seal()
        number += 1


def is_part(bytes payload not None):
    return PyBytes_GET_SIZE(payload) > 2 and PyBytes_AS_STRING(payload)[1] == BATCH_PART


def unpack_part(bytes payload not None):
    """Return (proposal_id, number, count, bytes) for a part, or None if the payload is not one."""
    cdef Reader r
    cdef uint8_t kind = 0
    cdef uint64_t proposal_id = 0, number = 0, count = 0
    cdef const uint8_t* data = NULL
    cdef size_t size = 0
    if not open_packed(<const uint8_t*>PyBytes_AS_STRING(payload), PyBytes_GET_SIZE(payload), &r, &kind):
        return None
    if kind != BATCH_PART or not (read_fixed64(&r, &proposal_id) and read_varint(&r, &number) and read_varint(&r, &count)):
        return None
    if number >= count or not read_bytes(&r, &data, &size) or left(&r):
        return None
    return proposal_id, number, count, data[:size]


def batch_proposal_id(bytes payload not None):
    """Return the proposal_id of a batch, or of a part, that this process packed."""
    if PyBytes_GET_SIZE(payload) < 10:
        raise _malformed("command batch")
    return get_fixed64(<const uint8_t*>PyBytes_AS_STRING(payload) + 2)     # after the version and the kind


def unpack_batch(bytes payload not None):
    """Return (proposal_id, floor_ts, [(commit_ts, packed group)]). Raises UsageError if the payload is not a batch."""
    cdef Reader r
    cdef uint8_t kind = 0
    cdef uint64_t proposal_id = 0, floor_ts = 0, count = 0, commit_ts = 0, i
    cdef const uint8_t* group = NULL
    cdef size_t group_size = 0
    cdef list groups = []
    if not open_packed(<const uint8_t*>PyBytes_AS_STRING(payload), PyBytes_GET_SIZE(payload), &r, &kind):
        raise _malformed("command batch")
    if kind != BATCH_WRITE or not (read_fixed64(&r, &proposal_id) and read_fixed64(&r, &floor_ts)
                                   and read_varint(&r, &count)):
        raise _malformed("command batch")
    for i in range(count):
        if not read_fixed64(&r, &commit_ts) or not read_bytes(&r, &group, &group_size):
            raise _malformed("command batch")
        groups.append((commit_ts, group[:group_size]))
    if left(&r):
        raise _malformed("command batch")
    return proposal_id, floor_ts, groups


cdef object _malformed(str what):
    return UsageError(f"malformed {what}: not the encoding of docs/internals/formats/command.md")
