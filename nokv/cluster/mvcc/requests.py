"""The requests for the steps of transactions: a class for each kind, their encoding, and the dispatch to each step.

A *step* is one command of a transaction for one region, such as a prewrite, a commit or a rollback. A *commit by value*
is one that conflicts only if the values that the transaction has read have changed (`WriteStep.checks`).

A client builds a step and sends `encode_step` of it. The store passes the bytes through `decode_step` and `check_step`
when it admits the request. Later the leader calls `carry_out`, which turns the step into `Records` for the Raft log
and an `Answer` for the client.

`steps.py` describes what each step does. All kinds share one layout (docs/internals/formats/command.md), which has
three operands: `flag`, `first` and `second`. Each class states in `encode` and `decode` which of its fields they hold.

A step is *dated* if it needs a fresh timestamp. A *parallel commit* counts as committed once all its keys are locked.
"""

from collections.abc import Container, Sequence
from dataclasses import KW_ONLY, dataclass, field
from enum import Enum
from hashlib import blake2b
from typing import ClassVar, Self

from nokv._ext.base.batch import EXPIRY_MS_LIMIT
from nokv._ext.cluster.mvcc import TS_MAX, Lifetimes, decode_write, write_extras
from nokv._ext.cluster.steps import GroupRun
from nokv._ext.cluster.transaction import (
    COUNTS_VERSIONS,
    StepFields,
    pack_answer,
    pack_step,
    unpack_answer,
    unpack_step,
)
from nokv._ext.db.db import Core
from nokv.cluster.keyspace import KeyRange
from nokv.cluster.mvcc import addition, fences, range_steps, steps
from nokv.cluster.mvcc.locks import KIND_PUT, decode_lock
from nokv.cluster.mvcc.promoted import PromotedData
from nokv.cluster.mvcc.ranges import RangeDeletes
from nokv.cluster.mvcc.reader import FAMILY_DEFAULT, FAMILY_LOCK, FAMILY_WRITE, MvccReader, ReadView
from nokv.cluster.mvcc.steps import Answer, Mutation, Outcome
from nokv.cluster.mvcc.view import RegionView, versions_of
from nokv.cluster.timestamps import physical_ms
from nokv.errors import KeyLocked, UsageError

DIGEST_BYTES = 32
LOCKS_AT_ONCE = 1024
"""Maximum number of locks that one RESOLVE finishes."""
TIMESTAMP_LIMIT = 1 << 63
"""A step's timestamps must be below this, so that the later ones that are derived from them fit into 64 bits."""
STEP_RECORDS_BYTES_MAX = 24 << 20
"""Maximum size of the records of one request. With those of other requests they must fit into a Raft entry."""


class StepKind(Enum):
    """The kinds of step. The numbers are sent over the network and must never change."""

    COMMIT_AT_ONCE = 1
    PREWRITE = 2
    COMMIT = 3
    ROLL_BACK = 4
    RESOLVE = 5
    CHECK_STATUS = 6
    HEARTBEAT = 7
    FORGET = 8
    PUT_IF_VERSION = 9
    LOCK_RANGES = 10
    GROUP = 11
    CHECK_KEYS = 12
    ADD = 13
    FENCE = 14
    CHECK_LOCKS = 15


GROUPED_KINDS = (
    StepKind.COMMIT_AT_ONCE,
    StepKind.PREWRITE,
    StepKind.COMMIT,
    StepKind.FORGET,
    StepKind.PUT_IF_VERSION,
    StepKind.ADD,
)
"""The kinds of step that a `StepGroup` may hold."""


# -- the kinds of step ------------------------------------------------------------------------------------------------
@dataclass(slots=True)
class Step:
    """A client's request to carry out one step of a transaction in one region. Each kind is a subclass."""

    kind: ClassVar[StepKind]
    start_ts: int
    """The timestamp at which the transaction began, which also identifies it."""
    mutations: Sequence[Mutation]
    """The keys of the step, each with a value or None. The kinds that write no values ignore them."""

    @property
    def parts(self) -> Sequence[Step]:
        """The members of a group, or else this step alone."""
        return (self,)

    @property
    def keys(self) -> list[bytes]:
        """The keys that the step writes or checks. `Forget` has none, because no other step depends on it."""
        keys: list[bytes] = []
        for step in self.parts:
            if type(step) is Forget:
                continue
            for key, _ in step.mutations:
                keys.append(key)
            if isinstance(step, WriteStep) and step.checks:
                keys += step.checks
        return keys

    @property
    def is_parallel(self) -> bool:
        """True if the step takes locks of a parallel commit."""
        return False

    @property
    def is_dated(self) -> bool:
        """True if the step needs a timestamp that is later than all that were handed out before it arrived."""
        if isinstance(self, StepGroup):
            return any(member.is_dated for member in reversed(self.members))  # dated members tend to come last
        return self.kind in _DATED or self.is_parallel

    def first_key(self, default: bytes) -> bytes:
        """Return the first key of the step, or `default` if it has no key."""
        if not self.mutations:
            return default
        key, _ = self.mutations[0]
        return key

    def encode(self) -> bytes:
        """Return the bytes of the step. A kind with fields of its own overrides this and `decode`."""
        return pack_step(self.kind._value_, self.start_ts, self.mutations)

    @classmethod
    def decode(cls, fields: StepFields) -> Self:
        """Return the step with these fields. Those that its kind does not use are ignored.

        The frequent kinds assign their fields one by one, because a constructor call with keywords costs more than all
        the rest of the decoding.
        """
        return cls(fields.start_ts, fields.mutations)


@dataclass(slots=True)
class WriteStep(Step):
    """The fields of the two steps that bring a transaction's values and check it for conflicts."""

    _: KW_ONLY
    waits_for_locks: bool = False
    """True if the step queues behind another transaction's lock instead of being refused.

    Commits since `start_ts` are then no conflict, so the transaction must have read nothing, or have `checks`.
    """
    expiries: dict[bytes, int] = field(default_factory=dict)
    """For each written key that has a time to live, the Unix time in milliseconds at which its value expires."""
    checks: dict[bytes, bytes] | None = None
    """For a commit by value, the `digest_of` the value that each key must have, perhaps `with_expiry`.

    Unless it is None, only these checks can conflict, and `start_ts` merely identifies the transaction.
    """
    after_ts: int = 0
    """For a commit by value, a timestamp that the cluster had reached before the first attempt."""
    declared_ts: int = 0
    """The timestamp at which the client has read the declarations of the families (fences.py), or 0."""

    @property
    def is_blind(self) -> bool:
        """True if a commit of one of the keys since `start_ts` is no conflict."""
        return self.waits_for_locks or self.checks is not None


@dataclass(slots=True, kw_only=True)
class CommitAtOnce(WriteStep):
    """Commit a transaction whose keys are all in this region, without taking locks."""

    kind = StepKind.COMMIT_AT_ONCE
    value_ttl_ms: int = 0
    """For a commit by value, a time to live for all values that counts from the commit and replaces `expiries`."""

    def encode(self) -> bytes:
        return pack_step(
            self.kind._value_,
            self.start_ts,
            self.mutations,
            flag=self.waits_for_locks,
            first=self.value_ttl_ms,
            second=self.after_ts,
            expiries=self.expiries,
            checks=self.checks,
            declared_ts=self.declared_ts,
        )

    @classmethod
    def decode(cls, fields: StepFields) -> Self:
        step = cls.__new__(cls)
        step.start_ts = fields.start_ts
        step.mutations = fields.mutations
        step.waits_for_locks = fields.flag
        step.value_ttl_ms = fields.first
        step.after_ts = fields.second
        step.expiries = fields.expiries
        step.checks = fields.checks
        step.declared_ts = fields.declared_ts
        return step


@dataclass(slots=True, kw_only=True)
class Prewrite(WriteStep):
    """Lock keys, and store their new values with the locks."""

    kind = StepKind.PREWRITE
    primary: bytes
    """The key whose region records the outcome of the transaction."""
    lock_ttl_ms: int
    """The locks expire this long after the time of `start_ts`."""
    secondaries: list[bytes] | None = None
    """None unless the commit is parallel. Then the step that locks `primary` lists all other keys, and any other step
    has an empty list."""

    @property
    def is_parallel(self) -> bool:
        return self.secondaries is not None

    def encode(self) -> bytes:
        return pack_step(
            self.kind._value_,
            self.start_ts,
            self.mutations,
            flag=self.waits_for_locks,
            second=self.after_ts,
            expiries=self.expiries,
            checks=self.checks,
            declared_ts=self.declared_ts,
            primary=self.primary,
            lock_ttl_ms=self.lock_ttl_ms,
            secondaries=self.secondaries,
        )

    @classmethod
    def decode(cls, fields: StepFields) -> Self:
        step = cls.__new__(cls)
        step.start_ts = fields.start_ts
        step.mutations = fields.mutations
        step.waits_for_locks = fields.flag
        step.after_ts = fields.second
        step.expiries = fields.expiries
        step.checks = fields.checks
        step.declared_ts = fields.declared_ts
        step.primary = fields.primary
        step.lock_ttl_ms = fields.lock_ttl_ms
        step.secondaries = fields.secondaries
        return step


@dataclass(slots=True, kw_only=True)
class CommitLocks(Step):
    """Turn the transaction's locks on these keys into commit records."""

    kind = StepKind.COMMIT
    commit_ts: int
    records_outcome: bool = False
    """True if a record of the outcome stays at the first key, for the readers that meet the other locks."""

    def encode(self) -> bytes:
        return pack_step(
            self.kind._value_, self.start_ts, self.mutations, flag=self.records_outcome, first=self.commit_ts
        )

    @classmethod
    def decode(cls, fields: StepFields) -> Self:
        step = cls.__new__(cls)
        step.start_ts = fields.start_ts
        step.mutations = fields.mutations
        step.records_outcome = fields.flag
        step.commit_ts = fields.first
        return step


@dataclass(slots=True)
class RollBack(Step):
    """Remove the transaction's locks on these keys, and refuse those that arrive later."""

    kind = StepKind.ROLL_BACK


@dataclass(slots=True, kw_only=True)
class Resolve(Step):
    """Finish the locks of a decided transaction in the region. If the step has a key, it starts at that key."""

    kind = StepKind.RESOLVE
    commit_ts: int
    """The timestamp at which the transaction has committed, or 0 if it was rolled back."""

    def encode(self) -> bytes:
        return pack_step(self.kind._value_, self.start_ts, self.mutations, first=self.commit_ts)

    @classmethod
    def decode(cls, fields: StepFields) -> Self:
        return cls(fields.start_ts, fields.mutations, commit_ts=fields.first)


@dataclass(slots=True, kw_only=True)
class CheckStatus(Step):
    """Find out whether a transaction is alive, committed or rolled back. The only key is its primary key."""

    kind = StepKind.CHECK_STATUS
    now_ts: int
    """The current timestamp, which decides whether the primary key's lock has expired."""
    reader_ts: int = 0
    """The timestamp of the blocked reader, or 0. A live transaction is made to commit after it."""
    lock_expired: bool = False
    """True if the lock that the caller has met has expired."""

    def encode(self) -> bytes:
        return pack_step(
            self.kind._value_,
            self.start_ts,
            self.mutations,
            flag=self.lock_expired,
            first=self.now_ts,
            second=self.reader_ts,
        )

    @classmethod
    def decode(cls, fields: StepFields) -> Self:
        return cls(
            fields.start_ts, fields.mutations, lock_expired=fields.flag, now_ts=fields.first, reader_ts=fields.second
        )


@dataclass(slots=True, kw_only=True)
class Heartbeat(Step):
    """Extend the life of a transaction's lock on its primary key, which is the only key."""

    kind = StepKind.HEARTBEAT
    lock_ttl_ms: int

    def encode(self) -> bytes:
        return pack_step(self.kind._value_, self.start_ts, self.mutations, lock_ttl_ms=self.lock_ttl_ms)

    @classmethod
    def decode(cls, fields: StepFields) -> Self:
        return cls(fields.start_ts, fields.mutations, lock_ttl_ms=fields.lock_ttl_ms)


@dataclass(slots=True)
class Forget(Step):
    """Remove the record of a transaction's outcome from the only key, because no lock needs it any more."""

    kind = StepKind.FORGET


@dataclass(slots=True, kw_only=True)
class PutIfVersion(Step):
    """Write or delete one key if it has the expected version. From then on the region counts versions."""

    kind = StepKind.PUT_IF_VERSION
    expected_version: int
    expected_token: int | None = None
    """Unless it is None, the key's version token (counting.py) is compared instead of its version."""
    expiries: dict[bytes, int] = field(default_factory=dict)
    """If the key has a time to live, the Unix time in milliseconds at which its value expires."""

    def encode(self) -> bytes:
        return pack_step(
            self.kind._value_,
            self.start_ts,
            self.mutations,
            flag=self.expected_token is not None,
            first=self.expected_version,
            second=self.expected_token or 0,
            expiries=self.expiries,
        )

    @classmethod
    def decode(cls, fields: StepFields) -> Self:
        step = cls.__new__(cls)
        step.start_ts = fields.start_ts
        step.mutations = fields.mutations
        step.expected_version = fields.first
        step.expected_token = fields.second if fields.flag else None
        step.expiries = fields.expiries
        return step


@dataclass(slots=True, kw_only=True)
class Add(Step):
    """Add numbers to the counter at the only key. Its value in `mutations` lists them in decimal, between spaces."""

    kind = StepKind.ADD
    is_int64: bool = False
    """True if the counter has the eight bytes of `typed(value=int)`, instead of decimal text."""
    value_ttl_ms: int = 0
    """The time to live of a new counter, or 0."""
    after_ts: int = 0
    """A timestamp that the cluster had reached before the first attempt."""
    declared_ts: int = 0
    """See `WriteStep.declared_ts`."""

    @property
    def addends(self) -> list[bytes]:
        _, listed = self.mutations[0]
        return (listed or b"").split(b" ", addition.ADDENDS_MAX)

    def encode(self) -> bytes:
        return pack_step(
            self.kind._value_,
            self.start_ts,
            self.mutations,
            flag=self.is_int64,
            first=self.value_ttl_ms,
            second=self.after_ts,
            declared_ts=self.declared_ts,
        )

    @classmethod
    def decode(cls, fields: StepFields) -> Self:
        step = cls.__new__(cls)
        step.start_ts = fields.start_ts
        step.mutations = fields.mutations
        step.is_int64 = fields.flag
        step.value_ttl_ms = fields.first
        step.after_ts = fields.second
        step.declared_ts = fields.declared_ts
        return step


@dataclass(slots=True, kw_only=True)
class LockRanges(Step):
    """Lock ranges in order to delete them. Each mutation is a range, as (low, high). `Resolve` finishes the locks."""

    kind = StepKind.LOCK_RANGES
    primary: bytes
    lock_ttl_ms: int
    drops_family: bool = False
    """True if the commit marks the family of the ranges as dropped."""
    declared_ts: int = 0
    """See `WriteStep`."""

    def encode(self) -> bytes:
        return pack_step(
            self.kind._value_,
            self.start_ts,
            self.mutations,
            flag=self.drops_family,
            declared_ts=self.declared_ts,
            primary=self.primary,
            lock_ttl_ms=self.lock_ttl_ms,
        )

    @classmethod
    def decode(cls, fields: StepFields) -> Self:
        return cls(
            fields.start_ts,
            fields.mutations,
            drops_family=fields.flag,
            declared_ts=fields.declared_ts,
            primary=fields.primary,
            lock_ttl_ms=fields.lock_ttl_ms,
        )


@dataclass(slots=True, kw_only=True)
class CheckKeys(Step):
    """Find out whether a parallel commit has locked these keys."""

    kind = StepKind.CHECK_KEYS
    lock_expired: bool = False
    """True if the transaction's locks have expired, so that a missing lock rolls it back."""

    def encode(self) -> bytes:
        return pack_step(self.kind._value_, self.start_ts, self.mutations, flag=self.lock_expired)

    @classmethod
    def decode(cls, fields: StepFields) -> Self:
        return cls(fields.start_ts, fields.mutations, lock_expired=fields.flag)


@dataclass(slots=True)
class Fence(Step):
    """Raise the fence of a family to `start_ts`. The only mutation is a range of that family, as (low, high)."""

    kind = StepKind.FENCE


@dataclass(slots=True)
class CheckLocks(Step):
    """Look for a lock whose transaction began before `start_ts`. The only mutation is a range, as in a `Fence`."""

    kind = StepKind.CHECK_LOCKS


@dataclass(slots=True)
class StepGroup(Step):
    """Steps of any number of transactions that share one request. Its results are their answers."""

    kind = StepKind.GROUP
    start_ts: int = field(default=1, init=False)  # a group has none, but the encoding does not allow 0
    mutations: Sequence[Mutation] = field(default=(), init=False)
    members: Sequence[Step]

    @property
    def parts(self) -> Sequence[Step]:
        return self.members

    def encode(self) -> bytes:
        """Each mutation of an encoded group is the first key of a member, and that member in encoded form."""
        members = [(member.first_key(b""), member.encode()) for member in self.members]
        return pack_step(self.kind._value_, self.start_ts, members)


_DATED = (StepKind.COMMIT_AT_ONCE, StepKind.PUT_IF_VERSION, StepKind.CHECK_KEYS, StepKind.ADD)
_CLASSES: dict[int, type[Step]] = {
    step_class.kind.value: step_class
    for step_class in (
        CommitAtOnce,
        Prewrite,
        CommitLocks,
        RollBack,
        Resolve,
        CheckStatus,
        Heartbeat,
        Forget,
        PutIfVersion,
        LockRanges,
        StepGroup,
        CheckKeys,
        Add,
        Fence,
        CheckLocks,
    )
}
_AT_ONCE = StepKind.COMMIT_AT_ONCE.value
_OUTCOMES = {outcome.value: outcome for outcome in Outcome}
_BAD_GROUP = "malformed step: a group is empty, or holds a step that must be sent alone"


def digest_of(value: bytes | None) -> bytes:
    """Return the bytes that stand for a value in `WriteStep.checks`. They are empty for a missing key."""
    return b"" if value is None else blake2b(value, digest_size=DIGEST_BYTES).digest()


def with_expiry(digest: bytes, expires_ms: int | None) -> bytes:
    """Return the check that an existing value has this digest, and expires at this Unix time or never."""
    return digest + (expires_ms or 0).to_bytes(8, "little")


# -- the encoding -----------------------------------------------------------------------------------------------------
def encode_step(step: Step) -> bytes:
    """Encode a step. The fields of the layout that its kind does not use are zero or empty."""
    return step.encode()


def encode_blind_commit(
    start_ts: int,
    mutations: Sequence[Mutation],
    checks: dict[bytes, bytes],
    value_ttl_ms: int,
    after_ts: int,
    declared_ts: int = 0,
) -> bytes:
    """Return the bytes of a `CommitAtOnce` by value that waits for locks, without the cost of building that step."""
    return pack_step(
        _AT_ONCE,
        start_ts,
        mutations,
        flag=True,
        first=value_ttl_ms,
        second=after_ts,
        checks=checks,
        declared_ts=declared_ts,
    )


def decode_step(data: bytes, start: bytes, end: bytes, *, in_group: bool = False) -> Step:
    """Decode a step. Raises UsageError if it is malformed, and KeyNotInRegion if a key is outside [start, end)."""
    fields = unpack_step(data, start, end)
    step_class = _CLASSES[fields.kind]
    if in_group and (step_class.kind not in GROUPED_KINDS or not fields.mutations):
        raise UsageError(_BAD_GROUP)
    if step_class is not StepGroup:
        return step_class.decode(fields)
    if not fields.mutations:
        raise UsageError(_BAD_GROUP)
    return StepGroup([decode_step(packed or b"", start, end, in_group=True) for _, packed in fields.mutations])


def check_step(step: Step) -> int:
    """Raise UsageError for a step that decodes but makes no sense. Return the largest timestamp that it names."""
    # 1. Check each part. Find the newest timestamp, and the bytes that the locks will spend on the primary key.
    newest_ts = primaries_bytes = 0
    for part in step.parts:
        count = len(part.mutations)
        if part.start_ts > newest_ts:  # Every commit passes here, and a comparison costs far less than `max`.
            newest_ts = part.start_ts
        if isinstance(part, WriteStep):
            if part.after_ts > newest_ts:
                newest_ts = part.after_ts
            if part.declared_ts > newest_ts:
                newest_ts = part.declared_ts
        elif isinstance(part, LockRanges):
            newest_ts = max(newest_ts, part.declared_ts)
        elif isinstance(part, (CommitLocks, Resolve)):
            newest_ts = max(newest_ts, part.commit_ts)
        elif isinstance(part, CheckStatus):
            newest_ts = max(newest_ts, part.now_ts, part.reader_ts)
        elif isinstance(part, Add):
            newest_ts = max(newest_ts, part.after_ts, part.declared_ts)
            addends = part.addends if count == 1 else []
            if not 0 < len(addends) <= addition.ADDENDS_MAX or max(map(len, addends)) > addition.NUMBER_BYTES_MAX:
                raise UsageError("malformed step: an addition has one key, and a limited number of short addends")
        elif isinstance(part, PutIfVersion) and (count != 1 or part.expected_version >= TIMESTAMP_LIMIT):
            raise UsageError("malformed step: a write that expects a version has one key and a version below 2**63")
        if isinstance(part, (Prewrite, LockRanges)):
            primaries_bytes += len(part.primary) * count
        # The step would write a lock or its value once for each mention, so a small request could make a huge entry.
        if count > 1 and isinstance(part, (Prewrite, CommitLocks, RollBack)) and len(dict(part.mutations)) < count:
            raise UsageError("malformed step: it names a key twice")

    # 2. Check the step as a whole.
    if not step.mutations and isinstance(step, (CheckStatus, Heartbeat, Forget)):
        raise UsageError("malformed step: the primary key is missing")
    if isinstance(step, (Fence, CheckLocks)) and len(step.mutations) != 1:
        raise UsageError("malformed step: a step for a fence has one range")
    if isinstance(step, Resolve) and 0 < step.commit_ts <= step.start_ts:
        raise UsageError("malformed step: a transaction cannot commit before it has begun")
    if newest_ts >= TIMESTAMP_LIMIT:
        raise UsageError("malformed step: a timestamp is out of range")
    if primaries_bytes > STEP_RECORDS_BYTES_MAX:
        raise UsageError(
            "the first key of this transaction is too long for so many keys, because each of their locks repeats it"
        )
    return newest_ts


def encode_answer(answer: Answer) -> bytes:
    return pack_answer(answer.outcome.value, answer.ts, answer.key, answer.lock, answer.version)


def decode_answer(data: bytes) -> Answer:
    """Decode the answer to a step. Raises UsageError if it is malformed."""
    outcome, ts, key, lock, version = unpack_answer(data)
    return Answer(_OUTCOMES[outcome], ts, key, lock, version)


# -- carrying steps out ------------------------------------------------------------------------------------------------
class Records(list[tuple[int, bytes, bytes | None]]):
    """The puts and deletes of steps, in the form that a region's log carries.

    Families have fixed numbers here, because their engine ids differ from store to store.
    """

    FAMILIES: ClassVar = {FAMILY_LOCK: 1, FAMILY_WRITE: 2, FAMILY_DEFAULT: 3}
    REGION: ClassVar = 4
    """Takes the place of the family in a record that is about the region itself."""

    def put(self, key: bytes, value: bytes, family: str, /) -> None:
        self.append((self.FAMILIES[family], key, value))

    def delete(self, key: bytes, family: str, /) -> None:
        self.append((self.FAMILIES[family], key, None))

    @property
    def changes_data(self) -> bool:
        """True if there is a record of a family, and not just one about the region."""
        return any(family != self.REGION for family, _, _ in self)

    def count_versions(self) -> None:
        """Add the record that makes the region count versions from now on."""
        self.append((self.REGION, COUNTS_VERSIONS, b""))


def carry_out(
    step: Step,
    view: ReadView,
    records: Records,
    *,
    next_ts: int,
    collected_ts: int,
    start: bytes,
    end: bytes,
    counts: bool = False,
    reader: MvccReader | None = None,
    now_ms: int = 0,
    written: Container[bytes] = (),
) -> Answer:
    """Run a step against `view`, add its writes to the empty list `records`, and return its answer.

    The step must have passed `check_step`.

    `next_ts` must be later than everything that was committed or read in the region [start, end). `counts` says that
    the region counts versions. `reader` reads the same view for the checks of a step. A time to live counts from
    `now_ms`, or from the commit if that is later. See `steps.commit_at_once` for `written`.

    Raises NotFound if the step writes to a family that is dropped, or fenced against it. Its `records` are then void.
    """
    answer = _dispatch(step, view, records, next_ts, collected_ts, (start, end), counts, reader, now_ms, written)
    # The fence comes last. A step that an earlier attempt has carried out writes nothing, and so gets its usual answer.
    if isinstance(view, RegionView) and view.ranges.fenced and records.changes_data:
        _check_fences(step, view.ranges)
    return answer


def _check_fences(step: Step, ranges: RangeDeletes) -> None:
    """Raise NotFound if the step brings a new write to a family that is fenced against it."""
    if isinstance(step, LockRanges):
        fenced_keys = (fence.low for low, high in step.mutations for fence in ranges.fences_in(low, high or b""))
        ranges.check_not_fenced(fenced_keys, step.declared_ts)
    elif isinstance(step, (WriteStep, PutIfVersion, Add)):
        declared_ts = 0 if isinstance(step, PutIfVersion) else step.declared_ts
        ranges.check_not_fenced((key for key, _ in step.mutations), declared_ts)


def _dispatch(
    step: Step,
    view: ReadView,
    records: Records,
    next_ts: int,
    collected_ts: int,
    region: KeyRange,
    counts: bool,
    reader: MvccReader | None,
    now_ms: int,
    written: Container[bytes],
) -> Answer:
    """Call the function for the kind of the step. The arguments are those of `carry_out`."""
    start, end = region
    start_ts = step.start_ts
    # The functions in steps.py know only single keys, so dropped families and range locks are handled here.
    if isinstance(view, RegionView):
        view = view.for_transaction(start_ts)
        if isinstance(step, (WriteStep, PutIfVersion, LockRanges, Add, Fence)):
            view.ranges.check_not_dropped((key for key, _ in step.mutations), TS_MAX)
        elif isinstance(step, Resolve):
            range_steps.resolve_ranges(view, records, start_ts=start_ts, commit_ts=step.commit_ts)

    # A commit must be later than the start of its transaction and than `after_ts`, hence each `+ 1` below.
    match step:
        case CommitAtOnce():
            after_ts = _after_ts(step)
            commit_ts = max(next_ts, start_ts + 1, after_ts + 1)
            answer = steps.commit_at_once(
                view,
                records,
                step.mutations,
                start_ts=start_ts,
                commit_ts=commit_ts,
                collected_ts=collected_ts,
                expiries=_expiries(step, commit_ts, now_ms),
                counts=counts,
                blind=step.is_blind,
                after_ts=after_ts,
                written=written,
            )
            if step.checks and records:  # Without records, the step was refused or had been carried out before.
                return _checked(step, answer, records, view, reader or MvccReader(view))
            return answer
        case PutIfVersion():
            commit_ts = max(next_ts, start_ts + 1)
            return _put_if_version(step, view, records, commit_ts, collected_ts, counts)
        case Add():
            return addition.add(
                view,
                records,
                step.first_key(b""),
                step.addends,
                is_int64=step.is_int64,
                ttl_ms=step.value_ttl_ms,
                now_ms=now_ms,
                start_ts=start_ts,
                after_ts=step.after_ts,
                commit_ts=max(next_ts, start_ts + 1, step.after_ts + 1),
                collected_ts=collected_ts,
                counts=counts,
            )
        case Prewrite():
            answer = steps.prewrite(
                view,
                records,
                step.mutations,
                start_ts=start_ts,
                primary=step.primary,
                ttl_ms=step.lock_ttl_ms,
                min_commit_ts=next_ts,
                collected_ts=collected_ts,
                expiries=step.expiries,
                blind=step.is_blind,
                after_ts=_after_ts(step),
                secondaries=step.secondaries,
            )
            if step.checks and records:  # Without records, the step was refused or had been carried out before.
                return _checked(step, answer, records, view, reader or MvccReader(view))
            return answer
        case CommitLocks():
            return steps.commit(
                view,
                records,
                step.keys,
                start_ts=start_ts,
                commit_ts=step.commit_ts,
                collected_ts=collected_ts,
                recorded=step.records_outcome,
                counts=counts,
            )
        case Forget():
            return steps.forget(records, step.first_key(b""), start_ts=start_ts)
        case RollBack():
            return steps.roll_back(view, records, step.keys, start_ts=start_ts, collected_ts=collected_ts)
        case Resolve():
            finished_locks, has_more = steps.resolve(
                view,
                records,
                step.first_key(start),
                end,
                start_ts=start_ts,
                commit_ts=step.commit_ts,
                limit=LOCKS_AT_ONCE,
                counts=counts,
            )
            return Answer(Outcome.ALIVE if has_more else Outcome.DONE, finished_locks)
        case CheckStatus():
            return steps.check_status(
                view,
                records,
                step.first_key(b""),
                start_ts=start_ts,
                now_ts=step.now_ts,
                reader_ts=step.reader_ts,
                expired=step.lock_expired,
            )
        case Heartbeat():
            return steps.heartbeat(view, records, step.first_key(b""), start_ts=start_ts, ttl_ms=step.lock_ttl_ms)
        case CheckKeys():
            return steps.check_keys(view, records, step.keys, start_ts=start_ts, expired=step.lock_expired)
        case LockRanges():
            assert isinstance(view, RegionView)
            return range_steps.lock_ranges(
                view,
                records,
                range_steps.checked_ranges(step.mutations, end, drops=step.drops_family),
                start_ts=start_ts,
                primary=step.primary,
                ttl_ms=step.lock_ttl_ms,
                min_commit_ts=next_ts,
                collected_ts=collected_ts,
                drops=step.drops_family,
            )
        case Fence():
            low, _ = _family_range(step, end)
            assert isinstance(view, RegionView)
            return fences.raise_fence(view, records, low, region, fence_ts=start_ts)
        case CheckLocks():
            keys = _family_range(step, end)
            assert isinstance(view, RegionView)
            return fences.find_earlier_lock(view, keys, before_ts=start_ts)
        case _:
            raise UsageError("the members of a group are carried out one by one")


def carry_out_usual(
    run: GroupRun, steps: Sequence[Step], view: RegionView, locked: Container[bytes], *, collected_ts: int, now_ms: int
) -> None:
    """Carry out the next steps of `run` like `carry_out`, in a compiled loop. Stop at the first unusual step.

    A step is unusual if, for example, it meets a lock or a conflict. The caller passes that step to `carry_out`.
    The region must not count versions. `locked` holds every encoded key that has a lock.
    """
    if isinstance(view.engine, Core) and not view.ranges.records:
        families, fenced = view.family_ids, view.ranges.fenced
        run.run_usual(steps, view.engine, families, locked, view.promoted.get, digest_of, collected_ts, now_ms, fenced)


def _family_range(step: Fence | CheckLocks, region_end: bytes) -> KeyRange:
    """Return the range of the step. Raises UsageError or KeyNotInRegion unless it is in one family and the region."""
    (keys,) = range_steps.checked_ranges(step.mutations, region_end, drops=False)
    fences.check_in_one_family(keys)
    return keys


def _after_ts(step: WriteStep) -> int:
    """Return the `after_ts` for steps.py, which is 0 unless the commit is by value."""
    return 0 if step.checks is None else max(step.after_ts, 1)


def _expiries(step: CommitAtOnce, commit_ts: int, now_ms: int) -> dict[bytes, int]:
    """Return the times at which the values of a one-step commit expire."""
    if step.checks is None or not step.value_ttl_ms:
        return step.expiries
    # Round up to the next millisecond, so that a value never expires early.
    committed_ms = max(now_ms, physical_ms(commit_ts)) + 1
    expires_ms = min(committed_ms + step.value_ttl_ms, EXPIRY_MS_LIMIT)
    return {key: expires_ms for key, _ in step.mutations}


def _checked(step: WriteStep, answer: Answer, records: Records, view: ReadView, reader: MvccReader) -> Answer:
    """Return `answer` if every checked key has the expected value. Otherwise discard the records and say why."""
    checks = step.checks or {}
    keys = list(checks)
    lifetimes = Lifetimes(physical_ms(answer.ts))
    for key, value in zip(keys, reader.get_many(keys, passing=(step.start_ts,), lifetimes=lifetimes), strict=True):
        if isinstance(value, KeyLocked):
            assert isinstance(value.lock, tuple)
            _, lock = value.lock
            records.clear()
            return Answer(Outcome.LOCKED, decode_lock(lock).start_ts, key, lock)
        found = digest_of(value)
        if found and len(checks[key]) > DIGEST_BYTES:
            found = with_expiry(found, _stored_expiry(view, key))
        if found != checks[key]:
            records.clear()
            return Answer(Outcome.CONFLICT, key=key)
    return answer


def _stored_expiry(view: ReadView, key: bytes) -> int | None:
    """Return the expiry of a key that has a value. It is 0 or None if that never expires."""
    for _, record in versions_of(view, key):
        kind, _, _ = decode_write(record)
        if kind == KIND_PUT:
            expires_ms, _ = write_extras(record)
            return expires_ms
    return (view.promoted if isinstance(view, RegionView) else PromotedData(view)).expiry(key)


def _put_if_version(
    step: PutIfVersion, view: ReadView, records: Records, commit_ts: int, collected_ts: int, counts: bool
) -> Answer:
    """Carry out the step. Unless the region `counts` versions already, it begins to do so."""
    if not counts:
        records.count_versions()
    return steps.put_if_version(
        view,
        records,
        step.mutations[0],
        start_ts=step.start_ts,
        commit_ts=commit_ts,
        expected=step.expected_version,
        expected_token=step.expected_token,
        collected_ts=collected_ts,
        expires_ms=step.expiries.get(step.first_key(b""), 0),
    )


def only_finishes(step: Step) -> bool:
    """Return True if the step brings no new write. Delaying it would keep locks in the way of other requests."""
    return not any(isinstance(part, (WriteStep, PutIfVersion, LockRanges, Add)) for part in step.parts)
