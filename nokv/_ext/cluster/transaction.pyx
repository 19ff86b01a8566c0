"""Packs and unpacks the steps of transactions, their answers, and the records that they write.

A client sends a step as one group. The leader computes the records that it writes (nokv/cluster/mvcc/steps.py). They pass through the Raft
log unchanged, and `apply_records` adds them to the engine's batch. All bytes are untrusted until they are checked here. The
functions are pure, except that `apply_records` changes its arguments.

See docs/internals/formats/command.md.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from libc.stdint cimport uint8_t, uint64_t

from nokv._ext.cluster.command cimport (
    COMMAND_DELETE, COMMAND_PUT, COMMAND_PUT_EXPIRING, COMMAND_VERSION, COMMANDS_MAX, GROUP_WRITES, VALUE_BYTES_MAX,
    WRITE_KEY_BYTES_MAX, Packer, is_outside, open_packed,
)
from nokv._ext.base.batch cimport WriteBatch
from nokv._ext.base.codec cimport Reader, left, read_byte, read_bytes, read_fixed64, read_varint
from nokv._ext.base.cursor cimport KIND_DELETE, KIND_PUT

from nokv.errors import BytesRequired, KeyNotInRegion, UsageError

cdef enum:
    GROUP_STEP = 4
    GROUP_ANSWER = 5
    BATCH_RECORDS = 19
    STEP_COMMIT_AT_ONCE = 1
    STEP_PREWRITE = 2
    STEP_LAST = 15                  # the greatest kind of step that this release knows
    FLAG_OF_KIND = 1                # each kind of step has its own meaning for it (nokv/cluster/mvcc/requests.py)
    FLAG_BY_VALUE = 2               # the step has checks
    FLAG_PARALLEL = 4               # the step has a list of secondary keys
    FLAG_DECLARED = 8               # the step ends with its declared_ts
    FLAGS_KNOWN = 15
    OUTCOME_DONE = 1
    OUTCOME_LAST = 8
    RECORD_KEY_MAX = 65536          # the longest key that the engine accepts
    SHOWN_KEY_BYTES = 64            # an error message shows this much of a key
    KEY_GROUP_BYTES = 9             # the length of an encoded key is a multiple of this
    RANGE_KEY_REST = 1              # the length of a range record's key, modulo KEY_GROUP_BYTES

# A record begins with a tag. Its lowest bit is TAG_DELETE, and the others are its place: a family, or the region itself.
cdef enum:
    PLACE_SHIFT = 1
    TAG_DELETE = 1
    PLACE_LOCK = 1
    PLACE_WRITE = 2
    PLACE_DEFAULT = 3
    PLACE_REGION = 4

COUNTS_VERSIONS = b"counts versions"


cdef Packer _new_packer(uint8_t kind):
    cdef Packer packer = Packer()
    packer.byte(COMMAND_VERSION)
    packer.byte(kind)
    return packer


cdef int _pack_bytes(Packer packer, bytes data) except -1:
    if data is None:                # Cython accepts None for `bytes`
        raise BytesRequired("bytes are needed here, not None")
    packer.sized(<const uint8_t*>PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data))
    return 0


def is_step(bytes group not None):
    """Return True if the header says that the group is a step. It may still be malformed."""
    return PyBytes_GET_SIZE(group) > 1 and PyBytes_AS_STRING(group)[1] == GROUP_STEP


@cython.final
@cython.no_gc
@cython.freelist(4)
cdef class StepFields:
    """The result of `unpack_step`. Its attributes are the arguments of `pack_step`."""

    cdef readonly int kind
    cdef readonly bint flag
    cdef readonly uint64_t start_ts, first, second, lock_ttl_ms, declared_ts
    cdef readonly bytes primary
    cdef readonly list mutations, secondaries
    cdef readonly dict expiries, checks


def pack_step(int kind, uint64_t start_ts, mutations not None, *, bint flag=False, uint64_t first=0, uint64_t second=0,
              uint64_t lock_ttl_ms=0, bytes primary not None=b"", dict expiries=None, dict checks=None, list secondaries=None,
              uint64_t declared_ts=0):
    """Pack a step. `mutations` is a sized iterable of (key, value or None). `expiries` maps keys to Unix milliseconds.

    `checks` maps keys to the digests of their expected values. `flag`, `first` and `second` are operands, which only the
    class of the step's kind interprets (nokv/cluster/mvcc/requests.py).
    """
    cdef Packer packer = _new_packer(GROUP_STEP)
    cdef bytes key, value
    cdef uint64_t expires_ms
    packer.byte(kind)
    packer.byte(flag | (0 if checks is None else FLAG_BY_VALUE) | (0 if secondaries is None else FLAG_PARALLEL)
                | (FLAG_DECLARED if declared_ts else 0))
    packer.fixed64(start_ts)
    packer.fixed64(first)
    packer.fixed64(second)
    packer.varint(lock_ttl_ms)
    _pack_bytes(packer, primary)
    packer.varint(len(mutations))
    for key, value in mutations:
        expires_ms = expiries.get(key, 0) if value is not None and expiries else 0
        if value is None:
            packer.byte(COMMAND_DELETE)
        else:
            packer.byte(COMMAND_PUT_EXPIRING if expires_ms else COMMAND_PUT)
        _pack_bytes(packer, key)
        if value is not None:
            _pack_bytes(packer, value)
        if expires_ms:
            packer.fixed64(expires_ms)
    if checks is not None:
        packer.varint(len(checks))
        for key, value in checks.items():
            _pack_bytes(packer, key)
            _pack_bytes(packer, value)
    if secondaries is not None:
        packer.varint(len(secondaries))
        for key in secondaries:
            _pack_bytes(packer, key)
    if declared_ts:
        packer.fixed64(declared_ts)
    return packer.seal()


def unpack_step(bytes group not None, bytes start not None, bytes end not None):
    """Return the `StepFields` of a step.

    Raises UsageError if the step is malformed, and KeyNotInRegion if a key is outside [start, end).
    """
    cdef Reader r
    cdef uint8_t group_kind = 0, kind = 0, flags = 0, command = 0
    cdef uint64_t count = 0, expires_ms = 0, i
    cdef const uint8_t* key = NULL
    cdef const uint8_t* value = NULL
    cdef size_t key_size = 0, value_size = 0
    cdef StepFields step = StepFields.__new__(StepFields)
    cdef list mutations = []
    cdef dict expiries = {}
    cdef dict checks = None
    cdef list secondaries = None

    # 1. The fields that every step has.
    if not open_packed(<const uint8_t*>PyBytes_AS_STRING(group), PyBytes_GET_SIZE(group), &r, &group_kind):
        raise _malformed("step")
    if group_kind != GROUP_STEP or not (read_byte(&r, &kind) and read_byte(&r, &flags) and read_fixed64(&r, &step.start_ts)
                                        and read_fixed64(&r, &step.first) and read_fixed64(&r, &step.second)
                                        and read_varint(&r, &step.lock_ttl_ms) and read_bytes(&r, &key, &key_size)
                                        and read_varint(&r, &count)):
        raise _malformed("step")
    if kind == 0 or kind > STEP_LAST or flags & ~FLAGS_KNOWN or step.start_ts == 0 or step.lock_ttl_ms > 0xFFFFFFFF:
        raise _malformed("step")
    if key_size > WRITE_KEY_BYTES_MAX or count > COMMANDS_MAX:
        raise _malformed("step")
    step.kind = kind
    step.flag = flags & FLAG_OF_KIND != 0
    step.primary = key[:key_size]

    # 2. The mutations.
    for i in range(count):
        if not read_byte(&r, &command) or not read_bytes(&r, &key, &key_size) or key_size > WRITE_KEY_BYTES_MAX:
            raise _malformed("step")
        if is_outside(key, key_size, start, end):
            raise KeyNotInRegion(f"key {key[:min(key_size, <size_t>SHOWN_KEY_BYTES)]!r} is not in the region's range")
        if command == COMMAND_PUT or command == COMMAND_PUT_EXPIRING:
            if not read_bytes(&r, &value, &value_size) or value_size > VALUE_BYTES_MAX:
                raise _malformed("step")
            mutations.append((key[:key_size], value[:value_size]))
            if command == COMMAND_PUT_EXPIRING:
                if not read_fixed64(&r, &expires_ms) or expires_ms == 0:
                    raise _malformed("step")
                expiries[key[:key_size]] = expires_ms
        elif command == COMMAND_DELETE:
            mutations.append((key[:key_size], None))
        else:
            raise _malformed("step")

    # 3. The optional fields. Secondary keys may belong to other regions.
    if flags & FLAG_BY_VALUE:
        checks = {}
        if not read_varint(&r, &count) or count > COMMANDS_MAX:
            raise _malformed("step")
        for i in range(count):
            if not read_bytes(&r, &key, &key_size) or key_size > WRITE_KEY_BYTES_MAX or not read_bytes(&r, &value, &value_size):
                raise _malformed("step")
            if is_outside(key, key_size, start, end):
                raise KeyNotInRegion(f"key {key[:min(key_size, <size_t>SHOWN_KEY_BYTES)]!r} is not in the region's range")
            checks[key[:key_size]] = value[:value_size]
    if flags & FLAG_PARALLEL:
        secondaries = []
        if not read_varint(&r, &count) or count > COMMANDS_MAX:
            raise _malformed("step")
        for i in range(count):
            if not read_bytes(&r, &key, &key_size) or key_size > WRITE_KEY_BYTES_MAX:
                raise _malformed("step")
            secondaries.append(key[:key_size])
    if flags & FLAG_DECLARED and not (read_fixed64(&r, &step.declared_ts) and step.declared_ts):
        raise _malformed("step")
    if left(&r):
        raise _malformed("step")
    if expiries and len(dict(mutations)) < len(mutations):
        raise _malformed("step")        # with a duplicate key it would be unclear which value expires
    if kind != STEP_PREWRITE and (secondaries is not None or (checks is not None and kind != STEP_COMMIT_AT_ONCE)):
        raise UsageError("malformed step: this kind has no checks or secondary keys")
    step.mutations = mutations
    step.expiries = expiries
    step.checks = checks
    step.secondaries = secondaries
    return step


def pack_answer(int outcome, uint64_t ts, bytes key not None, bytes lock not None, uint64_t version):
    """Pack the answer to a step. `lock` is a lock record, or empty."""
    cdef Packer packer = _new_packer(GROUP_ANSWER)
    packer.byte(outcome)
    packer.fixed64(ts)
    _pack_bytes(packer, key)
    _pack_bytes(packer, lock)
    packer.varint(version)
    return packer.seal()


def unpack_answer(bytes data not None):
    """Return (outcome, ts, key, lock record, version). Raises UsageError if the bytes are not the answer to a step."""
    cdef Reader r
    cdef uint8_t group_kind = 0, outcome = 0
    cdef uint64_t ts = 0, version = 0
    cdef const uint8_t* key = NULL
    cdef const uint8_t* lock = NULL
    cdef size_t key_size = 0, lock_size = 0
    if not open_packed(<const uint8_t*>PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data), &r, &group_kind):
        raise _malformed("answer")
    if group_kind != GROUP_ANSWER or not (read_byte(&r, &outcome) and read_fixed64(&r, &ts) and read_bytes(&r, &key, &key_size)
                                          and read_bytes(&r, &lock, &lock_size) and read_varint(&r, &version)):
        raise _malformed("answer")
    if outcome == 0 or outcome > OUTCOME_LAST or left(&r):
        raise _malformed("answer")
    return outcome, ts, key[:key_size], lock[:lock_size], version


def done_ts(bytes data not None):
    """Return the timestamp of a packed answer if its outcome is "done", and otherwise 0."""
    cdef Reader r
    cdef uint8_t group_kind = 0, outcome = 0
    cdef uint64_t ts = 0
    if not open_packed(<const uint8_t*>PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data), &r, &group_kind):
        return 0
    if group_kind != GROUP_ANSWER or not read_byte(&r, &outcome) or outcome != OUTCOME_DONE or not read_fixed64(&r, &ts):
        return 0
    return ts


def written_keys(bytes group not None):
    """Return the keys of a well-formed group of writes."""
    cdef Reader r
    cdef uint8_t kind = 0, command = 0
    cdef uint64_t count = 0, i
    cdef const uint8_t* key = NULL
    cdef const uint8_t* value = NULL
    cdef size_t key_size = 0, value_size = 0
    cdef set out = set()
    if not open_packed(<const uint8_t*>PyBytes_AS_STRING(group), PyBytes_GET_SIZE(group), &r, &kind):
        raise _malformed("writes")
    if kind != GROUP_WRITES or not read_varint(&r, &count):
        raise _malformed("writes")
    for i in range(count):
        if not read_byte(&r, &command) or not read_bytes(&r, &key, &key_size):
            raise _malformed("writes")
        if command == COMMAND_PUT and not read_bytes(&r, &value, &value_size):
            raise _malformed("writes")
        out.add(key[:key_size])
    return out


# -- what steps write -------------------------------------------------------------------------------------------------
def pack_records(uint64_t proposal_id, uint64_t max_ts, records not None):
    """Pack the payload of a Raft entry that holds records.

    Each record is (family, key, value or None to delete), where the family is 1 for lock, 2 for write and 3 for default. The record
    (4, COUNTS_VERSIONS, b"") makes the region count versions. Every later commit of the region gets a timestamp above `max_ts`.
    """
    cdef Packer packer = _new_packer(BATCH_RECORDS)
    cdef bytes key, value
    cdef int family
    packer.fixed64(proposal_id)
    packer.fixed64(max_ts)
    packer.varint(len(records))
    for family, key, value in records:
        packer.byte((family << PLACE_SHIFT) | (TAG_DELETE if value is None else 0))
        _pack_bytes(packer, key)
        if value is not None:
            _pack_bytes(packer, value)
    return packer.seal()


def holds_records(bytes payload not None):
    """Return True if the header says that the payload comes from `pack_records`. It may still be malformed."""
    return PyBytes_GET_SIZE(payload) > 1 and PyBytes_AS_STRING(payload)[1] == BATCH_RECORDS


def apply_records(bytes payload not None, WriteBatch batch not None, int lock_family, int write_family, int default_family,
                  locked_keys not None, on_range=None):
    """Add the records of one Raft entry to `batch`, and keep `locked_keys` (encoded) up to date.

    `on_range(key, value)` is called for each range record, with None as the value of a deleted one. Returns (proposal_id, number
    of records, max_ts, whether the region counts versions from here on). Returns None if the payload is malformed; nothing has
    been added then, on any replica.
    """
    cdef Reader r, start
    cdef uint8_t kind = 0, tag = 0, place
    cdef uint64_t proposal_id = 0, max_ts = 0, count = 0, i
    cdef const uint8_t* key = NULL
    cdef const uint8_t* value = NULL
    cdef size_t key_size = 0, value_size = 0
    cdef int[PLACE_REGION] families     # the engine's id of each family, by its place
    cdef bytes record_key, record_value
    cdef uint64_t region_records = 0
    if not open_packed(<const uint8_t*>PyBytes_AS_STRING(payload), PyBytes_GET_SIZE(payload), &r, &kind):
        return None
    if kind != BATCH_RECORDS or not (read_fixed64(&r, &proposal_id) and read_fixed64(&r, &max_ts) and read_varint(&r, &count)):
        return None

    # 1. Check all records first, so that a malformed entry changes nothing.
    start = r
    for i in range(count):
        if not read_byte(&r, &tag) or not read_bytes(&r, &key, &key_size) or key_size > RECORD_KEY_MAX:
            return None
        place = tag >> PLACE_SHIFT
        if not PLACE_LOCK <= place <= PLACE_REGION:
            return None
        if not tag & TAG_DELETE and not read_bytes(&r, &value, &value_size):
            return None
        if place == PLACE_REGION and (tag & TAG_DELETE or value_size or key[:key_size] != COUNTS_VERSIONS):
            return None
    if left(&r):
        return None

    # 2. Read them again, and add them.
    families[PLACE_LOCK] = lock_family
    families[PLACE_WRITE] = write_family
    families[PLACE_DEFAULT] = default_family
    r = start
    for i in range(count):
        read_byte(&r, &tag)
        read_bytes(&r, &key, &key_size)
        place = tag >> PLACE_SHIFT
        record_key = key[:key_size]
        record_value = None
        if not tag & TAG_DELETE:
            read_bytes(&r, &value, &value_size)
            record_value = value[:value_size]
        if place == PLACE_REGION:
            region_records += 1
            continue
        batch.add(KIND_DELETE if record_value is None else KIND_PUT, families[place], record_key, record_value)
        if place != PLACE_LOCK:
            continue
        # In the family `lock`, the length of a key tells locks from outcomes and range records, which have a suffix.
        if record_value is None:
            locked_keys.discard(record_key)
        elif key_size % KEY_GROUP_BYTES == 0:
            locked_keys.add(record_key)
        if key_size % KEY_GROUP_BYTES == RANGE_KEY_REST and on_range is not None:
            on_range(record_key, record_value)
    return proposal_id, count - region_records, max_ts, region_records > 0


cdef object _malformed(str what):
    return UsageError(f"malformed {what}: not the encoding of docs/internals/formats/command.md")
