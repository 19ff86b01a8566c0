"""The requests for the steps of transactions: one class for all kinds, its encoding, and the dispatch to each step.

`steps.py` describes what each step does. The layout of the bytes is in docs/formats/command.md.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from dataclasses import dataclass, field
from enum import Enum
from hashlib import blake2b
from typing import ClassVar

from nokv._ext.base.batch import EXPIRY_MS_LIMIT
from nokv._ext.cluster.mvcc import TS_MAX, Lifetimes
from nokv._ext.cluster.steps import GroupRun
from nokv._ext.cluster.transaction import COUNTS_VERSIONS, pack_answer, pack_step, unpack_answer, unpack_step
from nokv._ext.db.db import Core
from nokv.errors import KeyLocked, UsageError
from nokv.mvcc import range_steps, steps
from nokv.mvcc.locks import decode_lock
from nokv.mvcc.reader import FAMILY_DEFAULT, FAMILY_LOCK, FAMILY_WRITE, MvccReader, ReadView
from nokv.mvcc.steps import Answer, Mutation, Outcome
from nokv.mvcc.view import RegionView
from nokv.timestamps import physical_ms

__all__ = [
    "GROUPED_KINDS",
    "LOCKS_AT_ONCE",
    "STEP_RECORDS_BYTES_MAX",
    "Records",
    "Step",
    "StepKind",
    "check_step",
    "decode_answer",
    "decode_step",
    "digest_of",
    "encode_answer",
    "encode_step",
]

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
    """Commit the transaction's locks in the region at `ts`, or roll them back if `ts` is 0.

    If the step has a key, it starts at that key.
    """
    CHECK_STATUS = 6
    HEARTBEAT = 7
    FORGET = 8
    PUT_IF_VERSION = 9
    """Write or delete one key if it has the version `ts`. From then on the region counts versions."""
    LOCK_RANGES = 10
    """Each mutation is a range to delete, as (low, high). RESOLVE finishes the locks. `flag` drops their family."""
    GROUP = 11
    """Each mutation is the first key of another step, with that step as its value. The results are their answers."""
    CHECK_KEYS = 12
    """Find out whether a parallel commit has locked these keys. With `flag`, a missing lock rolls it back."""


@dataclass(slots=True)
class Step:
    """A client's request to carry out one step of a transaction in one region.

    `mutations` holds the keys of the step. Their values are used by the kinds that write them: COMMIT_AT_ONCE, PREWRITE
    and PUT_IF_VERSION. CHECK_STATUS, HEARTBEAT and FORGET name only the primary key.
    """

    kind: StepKind
    start_ts: int
    mutations: Sequence[Mutation]
    primary: bytes = b""
    """The transaction's primary key, for the steps that take locks."""
    ts: int = 0
    """The commit timestamp. CHECK_STATUS: the current timestamp. PUT_IF_VERSION: the expected version.

    COMMIT_AT_ONCE with `checks`: a time to live in milliseconds for all values, or 0.
    """
    reader_ts: int = 0
    """CHECK_STATUS: the timestamp of the blocked reader. PUT_IF_VERSION: the expected stamp (counting.py)."""
    ttl_ms: int = 0
    flag: bool = False
    """A flag whose meaning depends on the kind.

    - COMMIT: keep a record of the outcome.
    - CHECK_STATUS: the lock that the reader met has expired.
    - COMMIT_AT_ONCE and PREWRITE: the transaction has read nothing. With `checks`: the step waits behind a lock.
    - PUT_IF_VERSION: compare the stamp instead of the version.
    """
    expiries: dict[bytes, int] = field(default_factory=dict)
    """For each written key that has a time to live, the Unix time in milliseconds at which its value expires."""
    checks: dict[bytes, bytes] | None = None
    """COMMIT_AT_ONCE and PREWRITE: the `digest_of` the value that each key must have.

    Unless it is None, only these checks can conflict. `start_ts` then merely identifies the transaction, and
    `reader_ts` is a timestamp that the cluster had reached before the first attempt.
    """
    secondaries: list[bytes] | None = None
    """PREWRITE of a parallel commit: all keys of the transaction except the primary key, if the step locks that."""
    members: Sequence[Step] = ()
    """GROUP: the decoded steps."""

    @property
    def keys(self) -> list[bytes]:
        """The keys that the step writes or checks. FORGET has none, because no other step depends on it."""
        keys: list[bytes] = []
        for step in self.members or (self,):
            if step.kind is not _FORGET:
                for key, _ in step.mutations:
                    keys.append(key)
                if step.checks:
                    keys += step.checks
        return keys

    @property
    def is_dated(self) -> bool:
        """True if the step needs a timestamp that is later than all that were handed out before it arrived."""
        if self.members:
            return any(member.is_dated for member in reversed(self.members))  # dated members tend to come last
        return self.kind in _DATED or self.secondaries is not None

    def first_key(self, default: bytes) -> bytes:
        return self.mutations[0][0] if self.mutations else default


_TAKES_KEYS = frozenset((StepKind.COMMIT_AT_ONCE, StepKind.PREWRITE, StepKind.PUT_IF_VERSION, StepKind.LOCK_RANGES))
_DATED = (StepKind.COMMIT_AT_ONCE, StepKind.PUT_IF_VERSION, StepKind.CHECK_KEYS)
_PREWRITE, _COMMIT_AT_ONCE, _FORGET = StepKind.PREWRITE, StepKind.COMMIT_AT_ONCE, StepKind.FORGET
_PUT_IF_VERSION = StepKind.PUT_IF_VERSION
_ABOUT_THE_PRIMARY = (StepKind.CHECK_STATUS, StepKind.HEARTBEAT, StepKind.FORGET)
_ON_LOCKS = (StepKind.PREWRITE, StepKind.COMMIT, StepKind.ROLL_BACK)
GROUPED_KINDS = (StepKind.COMMIT_AT_ONCE, StepKind.PREWRITE, StepKind.COMMIT, StepKind.FORGET, StepKind.PUT_IF_VERSION)
"""The kinds of step that a GROUP may hold."""
_KINDS = {kind.value: kind for kind in StepKind}
_OUTCOMES = {outcome.value: outcome for outcome in Outcome}


def digest_of(value: bytes | None) -> bytes:
    """Return the bytes that stand for a value in `Step.checks`. They are empty for a missing key."""
    return b"" if value is None else blake2b(value, digest_size=32).digest()


def encode_step(step: Step) -> bytes:
    return pack_step(
        step.kind._value_,
        step.flag,
        step.start_ts,
        step.ts,
        step.reader_ts,
        step.ttl_ms,
        step.primary,
        step.mutations,
        step.expiries,
        step.checks,
        step.secondaries,
    )


def decode_step(group: bytes, start: bytes, end: bytes) -> Step:
    """Decode a step. Raises UsageError if it is malformed, and KeyNotInRegion if a key is outside [start, end)."""
    step = _decoded(group, start, end)
    if step.kind is StepKind.GROUP:
        step.members = [_decoded(packed or b"", start, end) for _, packed in step.mutations]
        if not step.members or [
            member for member in step.members if member.kind not in GROUPED_KINDS or not member.mutations
        ]:
            raise UsageError("malformed step: a group is empty, or holds a step that must be sent alone")
    return step


def _decoded(group: bytes, start: bytes, end: bytes) -> Step:
    kind, flag, start_ts, ts, reader_ts, ttl_ms, primary, mutations, expiries, checks, secondaries = unpack_step(
        group, start, end
    )
    step = Step(_KINDS[kind], start_ts, mutations, primary, ts, reader_ts, ttl_ms, flag, expiries, checks, secondaries)
    if step.kind is not _PREWRITE and (
        secondaries is not None or (checks is not None and step.kind is not _COMMIT_AT_ONCE)
    ):
        raise UsageError("malformed step: this kind has no checks or secondary keys")
    return step


def check_step(step: Step) -> int:
    """Raise UsageError for a step that decodes but makes no sense. Return the largest timestamp that it names."""
    newest_ts = primaries_bytes = 0
    for one in step.members or (step,):
        kind = one.kind
        if kind is _COMMIT_AT_ONCE:  # its `ts` is a time to live
            newest_ts = max(newest_ts, one.start_ts, one.reader_ts)
        elif kind is _PUT_IF_VERSION:  # its other numbers are the caller's version
            if len(one.mutations) != 1 or one.ts >= TIMESTAMP_LIMIT:
                raise UsageError("malformed step: a write that expects a version has one key and a version below 2**63")
            newest_ts = max(newest_ts, one.start_ts)
        else:
            newest_ts = max(newest_ts, one.start_ts, one.ts, one.reader_ts)
            count = len(one.mutations)
            primaries_bytes += len(one.primary) * count
            if count > 1 and kind in _ON_LOCKS and len(dict(one.mutations)) < count:  # each mention would copy the lock
                raise UsageError("malformed step: it names a key twice")
    if step.kind in _ABOUT_THE_PRIMARY and not step.mutations:
        raise UsageError("malformed step: the primary key is missing")
    if step.kind is StepKind.RESOLVE and 0 < step.ts <= step.start_ts:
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


class Records(list[tuple[int, bytes, bytes | None]]):
    """The puts and deletes of steps, in the form that a region's log carries.

    Families have fixed numbers here, because their engine ids differ from store to store.
    """

    FAMILIES: ClassVar = {FAMILY_LOCK: 1, FAMILY_WRITE: 2, FAMILY_DEFAULT: 3}

    def put(self, key: bytes, value: bytes, family: str, /) -> None:
        self.append((self.FAMILIES[family], key, value))

    def delete(self, key: bytes, family: str, /) -> None:
        self.append((self.FAMILIES[family], key, None))

    def count_versions(self) -> None:
        """Add the record that makes the region count versions from now on."""
        self.append((4, COUNTS_VERSIONS, b""))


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
    """
    start_ts, by_value = step.start_ts, step.checks is not None
    after_ts = max(step.reader_ts, 1) if by_value else 0
    primary = step.mutations[0][0] if step.mutations else b""
    if isinstance(view, RegionView):
        view = view.for_transaction(start_ts)
        if step.kind in _TAKES_KEYS:
            view.ranges.check_not_dropped((key for key, _ in step.mutations), TS_MAX)
        elif step.kind is StepKind.RESOLVE:
            range_steps.resolve_ranges(view, records, start_ts=start_ts, commit_ts=step.ts)
    match step.kind:
        case StepKind.LOCK_RANGES:
            assert isinstance(view, RegionView)
            return range_steps.lock_ranges(
                view,
                records,
                range_steps.checked_ranges(step.mutations, end, drops=step.flag),
                start_ts=start_ts,
                primary=step.primary,
                ttl_ms=step.ttl_ms,
                min_commit_ts=next_ts,
                collected_ts=collected_ts,
                drops=step.flag,
            )
        case StepKind.COMMIT_AT_ONCE:
            commit_ts, expiries = max(next_ts, start_ts + 1, after_ts + 1), step.expiries
            if by_value and step.ts:
                expires_ms = min(max(now_ms, physical_ms(commit_ts)) + 1 + step.ts, EXPIRY_MS_LIMIT)
                expiries = {key: expires_ms for key, _ in step.mutations}
            answer = steps.commit_at_once(
                view,
                records,
                step.mutations,
                start_ts=start_ts,
                commit_ts=commit_ts,
                collected_ts=collected_ts,
                expiries=expiries,
                counts=counts,
                blind=step.flag or by_value,
                after_ts=after_ts,
                written=written,
            )
            return _checked(step, answer, records, reader or MvccReader(view)) if step.checks and records else answer
        case StepKind.PUT_IF_VERSION:
            return _put_if_version(step, view, records, max(next_ts, start_ts + 1), collected_ts, counts)
        case StepKind.PREWRITE:
            answer = steps.prewrite(
                view,
                records,
                step.mutations,
                start_ts=start_ts,
                primary=step.primary,
                ttl_ms=step.ttl_ms,
                min_commit_ts=next_ts,
                collected_ts=collected_ts,
                expiries=step.expiries,
                blind=step.flag or by_value,
                after_ts=after_ts,
                secondaries=step.secondaries,
            )
            return _checked(step, answer, records, reader or MvccReader(view)) if step.checks and records else answer
        case StepKind.COMMIT:
            return steps.commit(
                view,
                records,
                step.keys,
                start_ts=start_ts,
                commit_ts=step.ts,
                collected_ts=collected_ts,
                recorded=step.flag,
                counts=counts,
            )
        case StepKind.ROLL_BACK:
            return steps.roll_back(view, records, step.keys, start_ts=start_ts, collected_ts=collected_ts)
        case StepKind.RESOLVE:
            first = step.first_key(start)
            done, more = steps.resolve(
                view, records, first, end, start_ts=start_ts, commit_ts=step.ts, limit=LOCKS_AT_ONCE, counts=counts
            )
            return Answer(Outcome.ALIVE if more else Outcome.DONE, done)
        case StepKind.CHECK_STATUS:
            return steps.check_status(
                view,
                records,
                primary,
                start_ts=start_ts,
                now_ts=step.ts,
                reader_ts=step.reader_ts,
                expired=step.flag,
            )
        case StepKind.HEARTBEAT:
            return steps.heartbeat(view, records, primary, start_ts=start_ts, ttl_ms=step.ttl_ms)
        case StepKind.FORGET:
            return steps.forget(records, primary, start_ts=start_ts)
        case StepKind.CHECK_KEYS:
            return steps.check_keys(view, records, step.keys, start_ts=start_ts, expired=step.flag)
        case StepKind.GROUP:
            raise UsageError("the members of a group are carried out one by one")


def carry_out_usual(
    run: GroupRun, steps: Sequence[Step], view: RegionView, locked: Container[bytes], *, collected_ts: int, now_ms: int
) -> None:
    """Carry out the next steps of `run` like `carry_out`, in a compiled loop. Stop at the first unusual step.

    A step is unusual if, for example, it meets a lock or a conflict. The caller passes that step to `carry_out`.
    The region must not count versions. `locked` holds every encoded key that has a lock.
    """
    if isinstance(view.engine, Core) and not view.ranges.records:
        run.run_usual(steps, view.engine, view.family_ids, locked, view.promoted.get, digest_of, collected_ts, now_ms)


def _checked(step: Step, answer: Answer, records: Records, reader: MvccReader) -> Answer:
    """Return `answer` if every checked key has the expected value. Otherwise discard the records and say why."""
    assert step.checks is not None
    keys, lifetimes = list(step.checks), Lifetimes(physical_ms(answer.ts))
    for key, value in zip(keys, reader.get_many(keys, passing=(step.start_ts,), lifetimes=lifetimes), strict=True):
        if isinstance(value, KeyLocked):
            assert isinstance(value.lock, tuple)
            records.clear()
            return Answer(Outcome.LOCKED, decode_lock(value.lock[1]).start_ts, key, value.lock[1])
        if digest_of(value) != step.checks[key]:
            records.clear()
            return Answer(Outcome.CONFLICT, key=key)
    return answer


def _put_if_version(
    step: Step, view: ReadView, records: Records, commit_ts: int, collected_ts: int, counts: bool
) -> Answer:
    if not counts:
        records.count_versions()
    return steps.put_if_version(
        view,
        records,
        step.mutations[0],
        start_ts=step.start_ts,
        commit_ts=commit_ts,
        expected=step.ts,
        expected_stamp=step.reader_ts if step.flag else None,
        collected_ts=collected_ts,
        expires_ms=step.expiries.get(step.mutations[0][0], 0),
    )
