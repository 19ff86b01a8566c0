"""Carries out the steps of a group for as long as nothing is in their way, which is how most transactions end.

nokv/cluster/mvcc/steps.py defines what every step does. This loop handles only the success of COMMIT_AT_ONCE, PREWRITE, COMMIT
and FORGET, with the same records and answers. It stops without any effect at a step that meets a lock, a conflict, a
rollback record, a fence or its own earlier attempt, and leaves that step to the caller. The region must have no other range
records than fences, and must not count versions. docs/internals/formats/mvcc.md has the records.

A step that this loop completes is called *usual* here, and any other *unusual*. A key is *overtaken* if another transaction
has committed it since the step's `start_ts`.

A step does not see the records of earlier steps of its group, with one exception: a PREWRITE may lock a key that a COMMIT
has just released. One transaction after another can thus write the same key, with one log entry each.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.list cimport PyList_Append
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.string cimport memcmp

from nokv._ext.base.cursor cimport KIND_DELETE, KIND_PUT, TRAILER_SIZE, Cursor, Slice, kind_of, put_trailer, read_trailer, sequence_of
from nokv._ext.cluster.mvcc cimport (
    LOGICAL_BITS,
    RECORD_VERSION, SHORT_VALUE_BYTES_MAX, TIMESTAMP_BYTES, WRITE_DELETE, WRITE_PUT, encoded_key, encoded_size,
    get_big_endian, get_timestamp, is_write_record, put_encoded, put_timestamp, write_expires_ms, write_header_size,
    write_is_inline, write_kind, write_record, write_start_ts,
)
from nokv._ext.read.view cimport Store, View, Walker

from nokv._ext.base.batch import EXPIRY_MS_LIMIT
from nokv._ext.cluster.transaction import pack_answer

cdef enum:                          # the values of `StepKind` that this module handles
    COMMIT_AT_ONCE = 1
    PREWRITE = 2
    COMMIT = 3
    FORGET = 8

cdef enum:
    OUTCOME_DONE = 1                # the outcome in the answer to a step that has succeeded
    PREFIX_BYTES = 16               # the start of a raw key, which names its family (nokv/cluster/keyspace.py)
    SEEK_KIND = 255                 # a trailer with this kind sorts before all entries with the same sequence

cdef enum:                          # the families, as `pack_records` numbers them
    LOCK = 1
    WRITE = 2
    DEFAULT = 3

cdef enum:                          # the first byte of a record has its version above its kind
    KIND_BITS = 4
    KIND_MASK = 15

cdef enum:                          # the flags of a lock
    LOCK_LONG = 1                   # the value is in the family `default`
    LOCK_EXPIRES = 2                # an expiry time follows the primary key

cdef enum:                          # an outcome record, in the family `lock`: its kind, its offsets and its header's size
    KIND_OUTCOME = 8
    OUTCOME_START_TS = 1
    OUTCOME_COMMIT_TS = 9
    OUTCOME_BYTES = 17

cdef enum:                          # the offsets in a lock record, after the byte with its version and kind
    LOCK_START_TS = 1
    LOCK_FLAGS = 9
    LOCK_TTL_MS = 10
    LOCK_MIN_COMMIT_TS = 14
    LOCK_PRIMARY_SIZE = 22
    LOCK_HEADER_BYTES = 26

cdef enum:                          # the states of a key, which `state_of` returns
    UNUSUAL = 0                     # the step is left to Python
    FREE = 1                        # it has no lock, and no commit since the transaction's start_ts
    OVERTAKEN = 2                   # it was committed since the transaction's start_ts

cdef uint64_t TS_MAX = 0xFFFFFFFFFFFFFFFF
cdef uint64_t UNUSUAL_STEP = TS_MAX     # `run_step` returns this in place of a timestamp
cdef uint64_t TIMESTAMP_LIMIT = 0x8000000000000000
cdef uint64_t EXPIRY_LIMIT = EXPIRY_MS_LIMIT


@cython.final
cdef class GroupRun:
    """The state of one group while its steps are carried out. The caller updates it for the steps that it runs itself.

    `records` is the list to which the steps add. `newest_ts` is the largest timestamp that was committed or read.
    """

    cdef readonly object records
    cdef readonly list results      # the packed answer of each step so far
    cdef readonly set written
    cdef readonly set exclusive     # the written keys that no later step may overwrite
    cdef readonly dict released     # key -> (commit_ts, commit record), if the last step that wrote the key was a COMMIT
    cdef public uint64_t newest_ts
    cdef public uint64_t commit_ts  # the earliest timestamp at which a record becomes visible, or 0
    # These are valid during `run_usual`.
    cdef Store core
    cdef Cursor* cursor
    cdef uint64_t sequence
    cdef uint8_t lock_family, write_family, default_family
    cdef object locked, promoted_get, digest_of
    cdef dict fenced

    def __init__(self, records, uint64_t newest_ts):
        if not isinstance(records, list):
            raise TypeError("records must be a list")
        self.records = records
        self.results = []
        self.written = set()
        self.exclusive = set()
        self.released = {}
        self.newest_ts = newest_ts

    def run_usual(self, steps not None, Store core not None, tuple families not None, locked not None, promoted_get,
                  digest_of, uint64_t collected_ts, uint64_t now_ms, dict fenced=None):
        """Carry out the steps from the first one without a result on, until one is unusual.

        `families` has the engine's ids of lock, write and default. `locked` holds every encoded key that has a lock, and
        `promoted_get(key)` returns the value of a key without commit records. `fenced` has the timestamp of each fence,
        by the prefix of its family.
        """
        cdef Py_ssize_t at = len(self.results), count = len(steps)
        cdef Walker* walker
        cdef View view
        cdef uint64_t ts
        if self.records is None:
            raise TypeError("the run is not initialized")
        core.check_open()
        self.lock_family, self.write_family, self.default_family = families
        self.core = core
        self.locked = locked
        self.fenced = fenced
        self.promoted_get = promoted_get
        self.digest_of = digest_of
        view = core._view
        self.sequence = core.sequence
        core.hold(self.sequence)
        try:
            walker = core.take_walker(view, self.sequence)
            self.cursor = walker.c
            try:
                while at < count:
                    ts = self.run_step(steps[at], collected_ts, now_ms)
                    if ts == UNUSUAL_STEP:
                        break
                    self.results.append(pack_answer(OUTCOME_DONE, ts, b"", b"", 0))    # no key, lock or version
                    at += 1
            finally:
                self.cursor = NULL
                view.give_back(walker)
        finally:
            core.let_go(self.sequence)

    cdef uint64_t run_step(self, step, uint64_t collected_ts, uint64_t now_ms) except? 0:
        """Add the records of a step, and return the timestamp of its answer. Return UNUSUAL_STEP to leave it to the caller."""
        cdef int kind = step.kind._value_
        cdef uint64_t start_ts = step.start_ts, after_ts = 0, value_ttl_ms = 0, ts
        cdef bint visible = True    # False for locks whose commit timestamp a later step chooses
        mutations = step.mutations
        if not mutations or start_ts >= TIMESTAMP_LIMIT:
            return UNUSUAL_STEP
        if kind == FORGET:
            first_key = mutations[0][0]     # the outcome record is stored under this key
            self.add(LOCK, key_at(first_key, start_ts), None)
            self.newest_ts = max(self.newest_ts, start_ts)
            return 0

        # 1. The engine does not have the records of the earlier steps yet, so their keys cannot be checked here.
        for key, _ in mutations:
            if key in self.written and not (kind == PREWRITE and key in self.released):
                return UNUSUAL_STEP

        # 2. Check the keys, and add the records.
        if kind == COMMIT:
            ts = step.commit_ts
            if ts >= TIMESTAMP_LIMIT or not self.commit(mutations, start_ts, ts, step.records_outcome):
                return UNUSUAL_STEP
        elif (kind == COMMIT_AT_ONCE or kind == PREWRITE) and start_ts >= collected_ts:
            if self.fenced and self.is_fenced(mutations, step.declared_ts):
                return UNUSUAL_STEP
            checks = step.checks
            if checks is not None:
                after_ts = step.after_ts or 1
                if kind == COMMIT_AT_ONCE:
                    value_ttl_ms = step.value_ttl_ms
                if after_ts >= TIMESTAMP_LIMIT or value_ttl_ms >= TIMESTAMP_LIMIT:
                    return UNUSUAL_STEP
            ts = max(self.newest_ts, start_ts, after_ts) + 1
            overtaken = self.check(mutations, checks, start_ts, after_ts, ts)
            # A commit since `start_ts` is a conflict, unless the step is blind (`WriteStep.is_blind`).
            if overtaken is None or (overtaken and checks is None and not step.waits_for_locks):
                return UNUSUAL_STEP
            if kind == PREWRITE:
                visible = self.prewrite(step, start_ts, ts, overtaken)
                if checks:
                    self.exclusive.update(checks)
            else:
                expires_ms = min(max(now_ms, ts >> LOGICAL_BITS) + 1 + value_ttl_ms, EXPIRY_LIMIT) if value_ttl_ms else 0
                self.commit_at_once(step, start_ts, ts, expires_ms, overtaken)
        else:
            return UNUSUAL_STEP

        # 3. Note what the later steps of the group, and the reads beside it, must respect.
        for key, _ in mutations:
            self.written.add(key)
            if kind != COMMIT_AT_ONCE:
                self.exclusive.add(key)
            if kind == PREWRITE:
                self.released.pop(key, None)
        self.newest_ts = max(self.newest_ts, start_ts, ts if visible else 0)
        if visible and ts and (self.commit_ts == 0 or ts < self.commit_ts):
            self.commit_ts = ts
        return ts

    cdef inline int add(self, int family, bytes key, bytes value) except -1:
        return PyList_Append(self.records, (family, key, value))

    # -- checks -------------------------------------------------------------------------------------------------------
    cdef bint is_fenced(self, mutations, declared_ts) except -1:
        """Return True if one of the keys belongs to a family that is fenced above `declared_ts`."""
        cdef bytes key
        for key, _ in mutations:
            if self.fenced.get(key[:PREFIX_BYTES], 0) > declared_ts:
                return True
        return False

    cdef list check(self, mutations, dict checks, uint64_t start_ts, uint64_t after_ts, uint64_t commit_ts):
        """Return the written keys that are overtaken, or None if a key is unusual or has another value than in `checks`."""
        cdef list overtaken = []
        cdef dict unchecked = checks.copy() if checks else None
        cdef int state
        for key, _ in mutations:
            digest = unchecked.pop(key, None) if unchecked else None
            state = self.state_of(key, digest, start_ts, after_ts, commit_ts)
            if state == UNUSUAL:
                return None
            if state == OVERTAKEN:
                overtaken.append(key)
        if unchecked:                    # These keys were only read, so only their values matter.
            for key, digest in unchecked.items():
                if key in self.written or self.state_of(key, digest, start_ts=TS_MAX, after_ts=0, commit_ts=commit_ts) == UNUSUAL:
                    return None
        return overtaken

    cdef int state_of(self, bytes key, bytes digest, uint64_t start_ts, uint64_t after_ts, uint64_t commit_ts) except -1:
        """Examine the commit records of a key since `start_ts`, and compare its value with `digest` unless that is None.

        The search ends at a commit at or below `after_ts`, as in `_refuse` of nokv/cluster/mvcc/steps.py.
        """
        cdef Cursor* c = self.cursor
        cdef size_t prefix_size = 1 + encoded_size(len(key)), size = prefix_size + TIMESTAMP_BYTES + TRAILER_SIZE
        cdef bytes target_bytes = PyBytes_FromStringAndSize(NULL, size)
        cdef uint8_t* target = <uint8_t*>PyBytes_AS_STRING(target_bytes)
        cdef Slice sought
        cdef uint64_t trailer, ts, last_ts = 0
        cdef bint seen_entry = False, ended_early = False
        cdef int state = FREE, kind
        cdef bytes newest = None    # the key's newest commit record, if there is one and its value is needed

        # 1. Seek to the key's newest record in the engine, unless it is locked. If this group has released it, the
        # engine still has that lock, and lacks the newest commit.
        target[0] = self.write_family
        put_encoded(target + 1, <const uint8_t*>PyBytes_AS_STRING(key), PyBytes_GET_SIZE(key))
        if key in self.released:
            ts, newest = self.released[key]
            if ts == start_ts or write_start_ts(<const uint8_t*>PyBytes_AS_STRING(newest)) == start_ts:
                return UNUSUAL
            if ts > start_ts:
                state = OVERTAKEN
        elif self.locked and target_bytes[1:prefix_size] in self.locked:
            return UNUSUAL
        put_timestamp(target + prefix_size, TS_MAX)
        put_trailer(target + prefix_size + TIMESTAMP_BYTES, self.sequence, SEEK_KIND)
        sought.data = target
        sought.size = size
        c.ops.seek(c, sought)

        # 2. Go through its records, newest first, down to `start_ts`. The first one has the present value.
        while c.valid and c.key.size == size and memcmp(c.key.data, target, prefix_size) == 0:
            trailer = read_trailer(c.key.data + size - TRAILER_SIZE)
            ts = get_timestamp(c.key.data + prefix_size)
            # Only the newest entry of a versioned key counts. Those after it are older copies of the same record.
            if sequence_of(trailer) <= self.sequence and not (seen_entry and ts == last_ts):
                seen_entry = True
                last_ts = ts
                if kind_of(trailer) != KIND_DELETE:
                    if kind_of(trailer) != KIND_PUT or not is_write_record(c.value.data, c.value.size):
                        return UNUSUAL
                    kind = write_kind(c.value.data)
                    if kind != WRITE_PUT and kind != WRITE_DELETE:
                        return UNUSUAL
                    if newest is None and digest is not None:
                        newest = c.value.data[:c.value.size]
                    if ts < start_ts:
                        break
                    if ts == start_ts or write_start_ts(c.value.data) == start_ts:
                        return UNUSUAL      # It is the step's own earlier attempt, or has the key of its rollback record.
                    state = OVERTAKEN
                    if ts <= after_ts:
                        ended_early = True
                        break
            c.ops.next(c)
        if c.status < 0:
            return UNUSUAL          # the caller reads the key again, and reports the error
        # The search has not come as far as `start_ts`, where the transaction's rollback record would be.
        if ended_early and self.read(self.write_family, key_at(key, start_ts)) is not None:
            return UNUSUAL

        # 3. Compare the value.
        return state if digest is None or self.has_digest(key, newest, digest, commit_ts) else UNUSUAL

    cdef bint has_digest(self, bytes key, bytes newest, bytes digest, uint64_t commit_ts) except -1:
        """Compare the key's value at `commit_ts`. It is in its `newest` commit record, in `default`, or among the promoted data."""
        if newest is None:
            return self.digest_of(self.promoted_get(key)) == digest
        cdef const uint8_t* record = <const uint8_t*>PyBytes_AS_STRING(newest)
        if write_kind(record) == WRITE_DELETE or 0 < write_expires_ms(record) <= commit_ts >> LOGICAL_BITS:
            return self.digest_of(None) == digest
        if write_is_inline(record):
            return self.digest_of(newest[write_header_size(record):]) == digest
        value = self.read(self.default_family, key_at(key, write_start_ts(record))) if write_start_ts(record) else None
        return value is not None and self.digest_of(value) == digest

    cdef inline object read(self, uint8_t family, bytes key):
        return self.core.read(family, key, self.sequence, None, 0)

    # -- records ------------------------------------------------------------------------------------------------------
    cdef int commit_at_once(self, step, uint64_t start_ts, uint64_t commit_ts, uint64_t expires_ms, list overtaken) except -1:
        """Add the commit records. Unless `expires_ms` is 0, it replaces the expiries of the step."""
        cdef dict expiries = None if expires_ms else step.expiries
        cdef bytes key, value, record
        for key, value in step.mutations:
            if expiries:
                expires_ms = expiries.get(key, 0)
            if value is None:
                record = write_record(WRITE_DELETE, start_ts, inline_value=False, value=NULL, size=0)
            elif self.add_if_long(key, value, start_ts, overtaken):
                record = write_record(WRITE_PUT, start_ts, inline_value=False, value=NULL, size=0, expires_ms=expires_ms)
            else:
                record = write_record(WRITE_PUT, start_ts, True, <const uint8_t*>PyBytes_AS_STRING(value), len(value), expires_ms)
            self.add(WRITE, key_at(key, commit_ts), record)
        return 0

    cdef bint add_if_long(self, bytes key, bytes value, uint64_t start_ts, list overtaken) except -1:
        """Add a long value to the family `default`, and return True in that case."""
        if len(value) <= SHORT_VALUE_BYTES_MAX or key in overtaken:
            return False
        self.add(DEFAULT, key_at(key, start_ts), value)
        return True

    cdef bint prewrite(self, step, uint64_t start_ts, uint64_t min_commit_ts, list overtaken) except -1:
        """Add the locks. Return True if they belong to a parallel commit."""
        cdef dict expiries = step.expiries
        cdef bytes key, value, primary = step.primary
        cdef uint32_t ttl_ms = step.lock_ttl_ms
        cdef uint64_t expires_ms
        cdef uint8_t[LOCK_HEADER_BYTES] head
        cdef uint8_t[8] expiry
        cdef bint is_long
        secondaries = step.secondaries
        put_number(head + LOCK_START_TS, start_ts, size=8)
        put_number(head + LOCK_TTL_MS, ttl_ms, size=4)
        put_number(head + LOCK_MIN_COMMIT_TS, min_commit_ts, size=8)
        put_number(head + LOCK_PRIMARY_SIZE, len(primary), size=4)
        for key, value in step.mutations:
            expires_ms = expiries.get(key, 0) if expiries else 0
            is_long = value is not None and self.add_if_long(key, value, start_ts, overtaken)
            head[0] = (RECORD_VERSION << KIND_BITS) | (WRITE_DELETE if value is None else WRITE_PUT)
            head[LOCK_FLAGS] = (LOCK_LONG if is_long else 0) | (LOCK_EXPIRES if expires_ms else 0)
            put_number(expiry, expires_ms, size=8)
            pieces = (head[:LOCK_HEADER_BYTES], primary, expiry[:8 if expires_ms else 0], b"" if is_long or value is None else value)
            self.add(LOCK, lock_key(key), b"".join(pieces))
            if secondaries is not None and key == primary:
                self.add(LOCK, key_at(key, start_ts), outcome_record(start_ts, commit_ts=0, secondaries=secondaries))
        return secondaries is not None

    cdef bint commit(self, mutations, uint64_t start_ts, uint64_t commit_ts, bint records_outcome) except -1:
        """Turn the locks into commit records. Return False, and add nothing, unless every key has a lock that allows it."""
        cdef list records = []
        cdef bytes key, record
        for key, _ in mutations:
            lock = self.read(self.lock_family, lock_key(key))
            record = None if lock is None else committed_lock(lock, start_ts, commit_ts)
            if record is None:
                return False
            records.append((key, record))
        for key, record in records:
            self.add(WRITE, key_at(key, commit_ts), record)
            self.add(LOCK, lock_key(key), None)
            self.released[key] = (commit_ts, record)
        if records_outcome:
            first_key = mutations[0][0]
            self.add(LOCK, key_at(first_key, start_ts), outcome_record(start_ts, commit_ts, secondaries=()))
        return True


cdef bytes committed_lock(bytes lock, uint64_t start_ts, uint64_t commit_ts):
    """Return the commit record for a lock, or None unless it is a well-formed lock of this transaction that may commit."""
    cdef const uint8_t* p = <const uint8_t*>PyBytes_AS_STRING(lock)
    cdef size_t size = PyBytes_GET_SIZE(lock), at
    cdef uint64_t expires_ms = 0
    cdef int kind
    cdef bint is_inline
    if size < LOCK_HEADER_BYTES or p[0] >> KIND_BITS != RECORD_VERSION or p[LOCK_FLAGS] & ~(LOCK_LONG | LOCK_EXPIRES):
        return None
    kind = p[0] & KIND_MASK
    if kind != WRITE_PUT and (kind != WRITE_DELETE or p[LOCK_FLAGS]):
        return None
    if get_big_endian(p + LOCK_START_TS) != start_ts or get_big_endian(p + LOCK_MIN_COMMIT_TS) > commit_ts:
        return None
    # Skip the primary key. Its size is the last four of the header's last eight bytes.
    at = LOCK_HEADER_BYTES + (get_big_endian(p + LOCK_HEADER_BYTES - 8) & 0xFFFFFFFFu)
    if at > size:
        return None
    if p[LOCK_FLAGS] & LOCK_EXPIRES:
        if size - at < 8:
            return None
        expires_ms = get_big_endian(p + at)
        at += 8
        if not expires_ms:
            return None
    is_inline = kind == WRITE_PUT and not p[LOCK_FLAGS] & LOCK_LONG
    if size > at and not is_inline:
        return None
    return write_record(kind, start_ts, is_inline, p + at, size - at, expires_ms)


cdef bytes outcome_record(uint64_t start_ts, uint64_t commit_ts, secondaries):
    cdef uint8_t[OUTCOME_BYTES] head
    cdef uint8_t[4] length
    cdef bytes key
    head[0] = (RECORD_VERSION << KIND_BITS) | KIND_OUTCOME
    put_number(head + OUTCOME_START_TS, start_ts, size=8)
    put_number(head + OUTCOME_COMMIT_TS, commit_ts, size=8)
    cdef list pieces = [head[:OUTCOME_BYTES]]
    for key in secondaries:
        put_number(length, len(key), size=4)
        pieces.append(length[:4])
        pieces.append(key)
    return b"".join(pieces)


cdef inline bytes lock_key(bytes key):
    cdef size_t size = len(key)     # raises for None
    return encoded_key(<const uint8_t*>PyBytes_AS_STRING(key), size, with_ts=False, ts=0)


cdef inline bytes key_at(bytes key, uint64_t ts):
    cdef size_t size = len(key)
    return encoded_key(<const uint8_t*>PyBytes_AS_STRING(key), size, with_ts=True, ts=ts)


cdef inline void put_number(uint8_t* out, uint64_t value, int size) noexcept:
    """Write the low `size` bytes of `value`, big-endian."""
    cdef int i
    for i in range(size):
        out[i] = <uint8_t>(value >> (8 * (size - 1 - i)))
