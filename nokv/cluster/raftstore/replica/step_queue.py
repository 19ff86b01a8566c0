"""The steps of transactions in one region and the plain writes beside them: which may go now, and which must wait.

A *step* is a command of a transaction, such as a prewrite or a commit, and a *plain* write is a put or delete outside
any transaction. A *flush* is the point at which a region hands its queued requests to Raft.

The leader carries a step out against what it has applied (nokv/cluster/mvcc/steps.py), and the log carries the
resulting records. Therefore nothing else on the same keys may be in flight, and requests for one key go in the order of
their arrival. A write that has read nothing cannot conflict, so it queues behind a lock instead of being refused.

TiKV's scheduler takes a latch for each key to the same end. Here no latch is kept: each flush collects the keys in
flight, and goes through the waiting requests in their order. Only the writes behind a lock are *parked* out of its
way, because they may wait for long. docs/internals/transactions.md explains why the replicas do not carry out steps
themselves. Everything runs on the store's thread.
"""

from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, islice
from operator import attrgetter
from typing import Any

from nokv._ext.cluster.command import pack_results
from nokv._ext.cluster.mvcc import TS_MAX, encode_key, lock_start_ts
from nokv._ext.cluster.steps import GroupRun
from nokv._ext.sst.residency import NotInMemory, without_waiting
from nokv.cluster.mvcc.requests import (
    LOCKS_AT_ONCE,
    STEP_RECORDS_BYTES_MAX,
    Add,
    CheckLocks,
    CheckStatus,
    CommitAtOnce,
    Fence,
    LockRanges,
    PutIfVersion,
    Records,
    Resolve,
    Step,
    StepGroup,
    StepKind,
    WriteStep,
    carry_out,
    carry_out_usual,
    encode_answer,
)
from nokv.cluster.mvcc.steps import Answer, Outcome, locks_of
from nokv.cluster.mvcc.view import lock_record
from nokv.cluster.raftstore.meta import undated
from nokv.cluster.raftstore.replica.applier import Applier
from nokv.cluster.raftstore.request import StepRequest, WriteRequest, WriteState
from nokv.errors import KeyLocked, NoKVError, NotFound, UsageError

_COMMITS = (StepKind.COMMIT_AT_ONCE, StepKind.COMMIT, StepKind.PUT_IF_VERSION, StepKind.ADD)
_NEW_WRITES = (StepKind.COMMIT_AT_ONCE, StepKind.PREWRITE, StepKind.PUT_IF_VERSION, StepKind.GROUP, StepKind.ADD)
RECORDS_BYTES_MAX = 4 << 20
"""The steps of one flush share an entry up to about this size."""
ANSWERS_BYTES_MAX = 24 << 20
"""A group of steps is refused at this size of its answers, each of which may hold a lock with a long value."""
FLUSH_KEYS_MAX = 1024
"""Once a flush has carried out steps with this many keys, large steps wait for the next. Raft gets its turn between."""
SMALL_STEP_KEYS_MAX = 256
"""A step with no more keys, such as a heartbeat, passes the large steps that wait."""
NEW_LEADER_GRACE_NS = 2_000_000_000
"""A new leader takes no client for dead during this time, because heartbeats had no leader to go to."""
_FRAMING_BYTES = 8
"""An entry needs at most this many bytes for each record, in addition to its key and value."""
_EVERY_KEY: Any = object()
"""Stands for the keys of a step that locks ranges or raises a fence. Such a step runs alone in its region."""
LOCK_WAIT_NS = 200_000_000
"""A write waits this long for one lock. Then its client is told, and checks whether the lock's owner is alive."""
PUSHES_MAX = 2
"""A blocked reader may *push* a transaction, which must then retry its commit at a later timestamp. After this many
retries, readers wait for the commit instead, so that it cannot starve."""
PUSHED_MAX = 1024
"""Maximum number of transactions whose pushes are counted. The one that was pushed longest ago is forgotten."""
_ARRIVAL = attrgetter("arrival")
# Module globals are faster to look up than enum members.
_QUEUED, _EARLIER_WRITE, _DISK = WriteState.QUEUED, WriteState.EARLIER_WRITE, WriteState.DISK


@dataclass(slots=True)
class Write:
    """The records of some steps, which become one entry."""

    requests: list[WriteRequest] = field(default_factory=list)
    records: Records = field(default_factory=Records)
    keys: set[bytes] = field(default_factory=set)
    ts: int = 0
    """The largest timestamp in the records."""
    size: int = 0


@dataclass(slots=True)
class Decisions:
    """The decisions that the step queue has made in one flush."""

    newest_ts: int
    now_ms: int
    """The store's estimate of the coordinator's time."""
    writes: list[Write] = field(default_factory=list)
    unchanged: list[WriteRequest] = field(default_factory=list)
    """The requests that wrote nothing. Their `results` may be sent once a quorum has confirmed the leader."""
    failed: list[tuple[WriteRequest, NoKVError]] = field(default_factory=list)
    missed: list[WriteRequest] = field(default_factory=list)
    """The steps that need data from the disk. Each waits in the state DISK until its keys are loaded."""
    is_cut_short: bool = False
    """True if large steps wait only for the next flush."""


class StepQueue:
    """Orders the transaction steps and plain writes of one region that touch the same keys.

    Only a leader that has applied an entry of its own term may call `run` and `sort`.
    """

    def __init__(self, applier: Applier) -> None:
        self.waiting: list[StepRequest] = []
        """The steps that the next flush tries to carry out."""
        self.waiting_plain: list[WriteRequest] = []
        """Plain writes that wait for a step on the same key."""
        self.counts = False
        """True if the log says that the region counts versions, even if that entry is not applied yet."""
        self._locked = applier.locked_keys
        self._applier = applier
        self._taken: dict[int, set[bytes]] = {}  # by the id of a proposal: the keys that its records touch
        self._parked: dict[bytes, list[WriteRequest]] = {}  # by a locked key: the writes that wait for it
        self._pushes: dict[int, int] = {}  # by start_ts: how often a commit was too early
        self._grace_until_ns = 0

    @property
    def has_requests(self) -> bool:
        return bool(self.waiting or self.waiting_plain or self._parked)

    @property
    def is_compiled(self) -> bool:
        """True if the compiled loop carries out the usual steps of this region."""
        return not (self.counts or self._applier.counts_versions or self._applier.view.ranges.records)

    def concerns(self, plain: list[WriteRequest]) -> bool:
        """Return True if steps wait, or if these plain writes may meet a step, a lock, a drop or a fence."""
        ranges = self._applier.view.ranges
        if self.waiting or self.waiting_plain or self._taken or self._locked or ranges.locks:
            return True
        return bool(ranges.records or ranges.fences) and ranges.may_refuse(request.commands for request in plain)

    def requests(self) -> Iterator[WriteRequest]:
        return chain(self.waiting, self.waiting_plain, *self._parked.values())

    def check(self) -> None:
        """Test that each write is in the queue that its state names."""
        for request in self.requests():
            assert not request.answered
        for request in self.waiting:
            assert request.state in (_QUEUED, _EARLIER_WRITE, _DISK), request.state
        for request in self.waiting_plain:
            assert request.state in (_QUEUED, _EARLIER_WRITE), request.state
            assert not isinstance(request, StepRequest)
        for parked in self._parked.values():
            assert parked
            for request in parked:
                assert request.state is WriteState.LOCK, request.state

    def proposed(self, proposal_id: int, write: Write) -> None:
        self._taken[proposal_id] = write.keys

    def ended(self, proposal_id: int) -> None:
        """Free the keys of a proposal that is applied or never will be."""
        keys = self._taken.pop(proposal_id, None)
        if keys is not None and self._parked:
            # A proposal without keys may have ended range locks, behind which any of the writes may be parked.
            self._unpark(keys & self._parked.keys() if keys else list(self._parked))

    def clear(self) -> None:
        """Forget all proposals, because the leadership is lost."""
        self._taken.clear()
        self.counts = False  # the entry that said so may be lost

    def begin_term(self, now_ns: int) -> None:
        """Note that this replica has begun to lead, so that the owners of its locks get time to find it."""
        if self._locked:
            self._grace_until_ns = now_ns + NEW_LEADER_GRACE_NS

    def release(self) -> list[WriteRequest]:
        """Remove and return the held plain writes, so that they try again."""
        held, self.waiting_plain = self.waiting_plain, []
        for request in held:
            request.state = _QUEUED
        return sorted(held, key=_ARRIVAL) if held else held

    def take_all(self) -> list[WriteRequest]:
        requests = list(self.requests())
        self.waiting, self.waiting_plain, self._parked = [], [], {}
        return requests

    # -- waiting for a lock -------------------------------------------------------------------------------------------
    def _try_to_park(self, request: WriteRequest, key: bytes, lock_ts: int, now_ns: int) -> bool:
        """Queue a write behind a lock. Return False if it has waited long enough for this one."""
        if request.lock_ts != lock_ts:
            request.lock_ts = lock_ts
            # Leave the client half of its remaining time to deal with the lock itself.
            request.lock_until_ns = now_ns + min(LOCK_WAIT_NS, (request.deadline_ns - now_ns) // 2)
        if now_ns >= request.lock_until_ns:
            return False
        request.state = WriteState.LOCK
        self._parked.setdefault(key, []).append(request)
        return True

    def wake_overdue(self, now_ns: int) -> bool:
        """Requeue the writes that have waited long enough for a lock. Return True if there were any."""
        keys = [key for key, parked in self._parked.items() if any(each.lock_until_ns <= now_ns for each in parked)]
        self._unpark(keys)
        return bool(keys)

    def _unpark(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            for request in self._parked.pop(key):
                request.state = _QUEUED
                if isinstance(request, StepRequest):
                    self.waiting.append(request)
                else:
                    self.waiting_plain.append(request)

    # -- one flush ----------------------------------------------------------------------------------------------------
    def run(self, in_log: Iterable[WriteRequest], plain: list[WriteRequest], decided: Decisions, now_ns: int) -> None:
        """Carry out the steps that may go. Their commits get timestamps above `decided.newest_ts`.

        `in_log` are the writes that are proposed and not applied, and `plain` the plain writes that are not proposed.
        """
        waiting = sorted(self.waiting, key=_ARRIVAL)
        self.waiting = []
        in_flight: set[bytes] = set().union(*self._taken.values())
        for proposed in in_log:
            if not isinstance(proposed, StepRequest):  # The keys of proposed steps are in `_taken`.
                in_flight |= proposed.touched_keys()
        first_plain = _first_arrivals(plain) if plain else {}
        reserved: set[bytes] = set()  # the keys of steps that must wait, so that later steps do not overtake them
        keys_left = FLUSH_KEYS_MAX

        for request in waiting:
            step = request.step
            try:
                # 1. Find the keys of the step. A Resolve and the steps for ranges do not list their keys.
                busy = in_flight
                if isinstance(step, Resolve):
                    request.keys = self._locks_of(step)
                elif isinstance(step, LockRanges):
                    request.keys = {_EVERY_KEY}
                    busy = in_flight - {step.primary}  # the transaction's own lock orders the writes of that key
                elif isinstance(step, Fence):
                    request.keys = {_EVERY_KEY}
                elif isinstance(step, CheckLocks):
                    request.keys = set()  # The locks that it looks for were applied before the fence.
                keys = request.touched_keys()

                # 2. Let it wait if an earlier request has one of them. A step that only finishes a transaction may
                #    overtake a queued plain write, which is likely to wait for that transaction's lock.
                behind_plain = (
                    first_plain
                    and step.kind in _NEW_WRITES
                    and any(first_plain.get(key, request.arrival) < request.arrival for key in keys)
                )
                is_behind = behind_plain or (busy and _overlap(busy, keys)) or (reserved and _overlap(reserved, keys))
                if keys_left <= 0 and len(keys) > SMALL_STEP_KEYS_MAX:
                    is_behind = decided.is_cut_short = True
                if is_behind or request.state is _DISK:
                    if request.state is not _DISK:
                        request.state = _EARLIER_WRITE
                    self.waiting.append(request)
                    reserved |= keys
                    continue

                # 3. Carry it out. Only a step whose keys have been loaded once may wait for the disk.
                keys_left -= len(keys)
                if request.missed:
                    has_written = self._carry_out(request, step, decided, now_ns)
                else:
                    has_written = without_waiting(self._carry_out, request, step, decided, now_ns)
                if has_written:
                    in_flight |= keys
            except NotInMemory:
                request.missed = True
                request.state = _DISK
                decided.missed.append(request)
                self.waiting.append(request)
                reserved |= request.touched_keys()
            except NoKVError as error:
                decided.failed.append((request, error))

    def _carry_out(self, request: StepRequest, step: Step, decided: Decisions, now_ns: int) -> bool:
        """Add the step to `decided`, or park it. Return True if it wrote records."""
        if request.guard is not None:
            request.guard(self._applier.view.for_transaction(step.start_ts))

        # 1. Compute the records and the answer. The compiled loop goes first. It stops at an *unusual* step, such as
        #    one that meets a lock or a conflict, and leaves that to Python. `run.results` grows by one for each step
        #    that is done, so its length is the position of the next.
        records = Records()
        newest_ts = decided.newest_ts
        run = GroupRun(records, newest_ts)
        parts = step.parts
        is_group = isinstance(step, StepGroup)
        self._run_usual(run, parts, decided)
        is_single_unusual = not is_group and not run.results  # Only such a step may be parked.
        if not is_single_unusual:
            answers_bytes = 0
            while len(run.results) < len(parts):
                self._run_member(run, parts[len(run.results)], decided)
                answers_bytes += len(run.results[-1] or b"")
                if answers_bytes > ANSWERS_BYTES_MAX:
                    raise UsageError(f"the answers to a group of steps have at most {ANSWERS_BYTES_MAX:,} bytes")
                self._run_usual(run, parts, decided)
            request.results = pack_results(run.results) if is_group else (run.results[0] or b"")
            request.commit_ts = run.commit_ts  # the earliest one, so that a read waits if it may see any member
            newest_ts = run.newest_ts
        else:
            if now_ns < self._grace_until_ns and isinstance(step, CheckStatus):
                step = replace(step, now_ts=step.start_ts, lock_expired=False)
            answer = self._answer_of(step, records, newest_ts + 1, decided.now_ms)
            may_wait = answer.outcome is Outcome.LOCKED and _waits_for_locks(step, records)
            if may_wait:
                is_parked = self._try_to_park(request, answer.key, answer.ts, now_ns)
                if is_parked:
                    return False
            request.results = encode_answer(answer)
            if records:
                request.commit_ts = _commit_ts(step, answer)
                resolved_ts = step.commit_ts if isinstance(step, Resolve) else 0  # no later write may hide below it
                newest_ts = max(newest_ts, request.commit_ts, resolved_ts, step.start_ts)
        if not records:
            decided.unchanged.append(request)
            return False

        # 2. Add the records to the last entry of this flush, or begin another if that is full.
        size = 0
        for _, key, value in records:
            size += len(key) + len(value) if value else len(key)
        if size + _FRAMING_BYTES * len(records) > STEP_RECORDS_BYTES_MAX:
            raise UsageError(f"a step of a transaction writes at most {STEP_RECORDS_BYTES_MAX:,} bytes, not {size:,}")
        decided.newest_ts = newest_ts
        if not decided.writes or decided.writes[-1].size >= RECORDS_BYTES_MAX:
            decided.writes.append(Write())
        write = decided.writes[-1]
        write.requests.append(request)
        write.keys |= request.touched_keys()
        write.records.extend(records)
        write.size += size
        write.ts = decided.newest_ts
        return True

    def _run_usual(self, run: GroupRun, steps: Sequence[Step], decided: Decisions) -> None:
        """Carry out the next steps of `run` in the compiled loop, which stops at a lock or a conflict."""
        applier = self._applier
        if len(run.results) < len(steps) and self.is_compiled:
            oldest_ts = applier.collected_ts
            spans = applier.state.undated  # the periods of writes without a coordinator (meta/undated.py)
            if spans:  # `_answer_of` decides about the transactions that began before the last span had ended
                _, last_end_ts = spans[-1]
                oldest_ts = min(max(oldest_ts, last_end_ts + 1), TS_MAX)
            carry_out_usual(run, steps, applier.view, self._locked, collected_ts=oldest_ts, now_ms=decided.now_ms)

    def _run_member(self, run: GroupRun, step: Step, decided: Decisions) -> None:
        """Carry out the next step of a group.

        A step does not see the records of the earlier ones. If it shares a key with them, it is left out, and its
        client sends it again by itself. The exception is a commit by value, which has `checks` of the values that it
        has read. After other one-step commits, it conflicts if it has read such a key, and otherwise overwrites it.
        """
        keys, written = step.keys, run.written
        if not written.isdisjoint(keys):
            checks = step.checks if isinstance(step, WriteStep) else None
            for key in checks or ():
                if key in written and key not in run.released:  # It may have read the released value.
                    run.results.append(encode_answer(Answer(Outcome.CONFLICT, key=key)))
                    return
            overwrites = checks is not None and isinstance(step, CommitAtOnce)
            # A counted write needs the version of the earlier one, which is not applied yet.
            if not overwrites or self.counts or self._applier.counts_versions or not run.exclusive.isdisjoint(keys):
                run.results.append(None)  # None tells the client that the step was left out.
                return

        own = Records()
        try:
            answer = self._answer_of(step, own, run.newest_ts + 1, decided.now_ms, written)
        except NotFound:  # Its family is dropped or fenced. Its client learns that when it sends the step by itself.
            run.results.append(None)
            return
        run.results.append(encode_answer(answer))
        if own:
            run.records.extend(own)
            if keys:  # A Forget has none, because no other step depends on it.
                written.update([key for key, _ in step.mutations])
            if not isinstance(step, CommitAtOnce):
                run.exclusive.update(keys)
            commit_ts = _commit_ts(step, answer)
            if commit_ts and (not run.commit_ts or commit_ts < run.commit_ts):
                run.commit_ts = commit_ts
            run.newest_ts = max(run.newest_ts, commit_ts, step.start_ts)

    def _answer_of(
        self, step: Step, records: Records, next_ts: int, now_ms: int, written: Container[bytes] = ()
    ) -> Answer:
        """Carry out one step in Python, add its writes to `records`, and return its answer."""
        applier = self._applier
        region, collected_ts = applier.hosted_region, applier.collected_ts

        # Around undated writes, a step is made to look too old. Its client then begins again at a new timestamp.
        if spans := applier.state.undated:
            by_time = isinstance(step, WriteStep) and not step.is_blind
            if by_time and undated.covers(spans, step.start_ts):
                collected_ts = max(collected_ts, step.start_ts + 1)  # an undated write could hide below its start_ts
            if step.is_parallel and undated.is_open(spans):
                collected_ts = max(collected_ts, step.start_ts + 1)  # its lock could not be dated
        if isinstance(step, CheckStatus) and self._pushes.get(step.start_ts, 0) >= PUSHES_MAX:
            step = replace(step, reader_ts=0)  # The reader must wait, instead of pushing the commit once more.

        answer = carry_out(
            step,
            self._applier.view,
            records,
            next_ts=next_ts,
            collected_ts=collected_ts,
            start=region.start_key,
            end=region.end_key,
            counts=self.counts or applier.counts_versions,
            reader=applier.reader,
            now_ms=now_ms,
            written=written,
        )

        if isinstance(step, PutIfVersion):
            if self.counts and not applier.counts_versions:
                records.count_versions()  # Raft may have dropped the entry that said so first
            self.counts = True
        elif answer.outcome is Outcome.TOO_EARLY:
            self._pushes[step.start_ts] = self._pushes.pop(step.start_ts, 0) + 1  # This also moves it to the end.
            if len(self._pushes) > PUSHED_MAX:
                del self._pushes[next(iter(self._pushes))]
        return answer

    def _locks_of(self, step: Step) -> set[bytes]:
        """Return the keys that a RESOLVE would finish now."""
        region = self._applier.hosted_region
        locks = locks_of(self._applier.view, step.first_key(region.start_key), region.end_key, step.start_ts)
        return {key for key, _ in islice(locks, LOCKS_AT_ONCE)}

    def sort(self, writes: list[WriteRequest], decided: Decisions, now_ns: int) -> list[WriteRequest]:
        """Return the plain writes that may go. The others wait here, or are refused in `decided`."""
        if not writes:
            return []
        taken = set().union(*self._taken.values())
        first_step = _first_arrivals(self.waiting)
        free: list[WriteRequest] = []
        for request in writes:
            keys, arrival = request.touched_keys(), request.arrival
            behind_step = first_step and any(first_step.get(key, arrival) < arrival for key in (_EVERY_KEY, *keys))
            if behind_step or _overlap(taken, keys):
                request.state = _EARLIER_WRITE
                self.waiting_plain.append(request)
                continue
            try:
                self._applier.view.ranges.check_not_dropped(keys, TS_MAX)
                self._applier.view.ranges.check_not_fenced(keys, declared_ts=0)
            except NotFound as error:
                decided.failed.append((request, error))
                continue
            lock = self._lock_on(keys)
            if lock is None:
                free.append(request)
                continue
            locked_key, record = lock
            is_parked = self._try_to_park(request, locked_key, lock_start_ts(record), now_ns)
            if not is_parked:
                request.results = pack_results([KeyLocked("the key is locked by a transaction", lock=lock)])
                decided.unchanged.append(request)
        return free

    def _lock_on(self, keys: set[bytes]) -> tuple[bytes, bytes] | None:
        """Return one of the keys that is locked, with its lock record."""
        view = self._applier.view
        if not self._locked and not view.ranges.locks:
            return None
        for key in keys:
            if view.ranges.locks or encode_key(key) in self._locked:
                record = lock_record(view, key)
                if record is not None:
                    return key, record
        return None


def _waits_for_locks(step: Step, records: Records) -> bool:
    """Return True if a step that has met a lock queues behind it, instead of reporting it to its client."""
    if isinstance(step, LockRanges):
        # Without records, it has met the lock of another range. Otherwise it has taken its own, which must be stored.
        return not records
    return isinstance(step, (PutIfVersion, Add)) or (isinstance(step, WriteStep) and step.waits_for_locks)


def _commit_ts(step: Step, answer: Answer) -> int:
    """Return the earliest timestamp at which the records of this step become visible, or 0 if a later step decides."""
    commits = step.kind in _COMMITS or step.is_parallel
    return answer.ts if commits and answer.outcome is Outcome.DONE else 0


def _overlap(busy: set[bytes], keys: set[bytes]) -> bool:
    """Return True if the sets share a key. `_EVERY_KEY` matches any."""
    return _EVERY_KEY in busy or (_EVERY_KEY in keys and bool(busy)) or not busy.isdisjoint(keys)


def _first_arrivals(requests: Sequence[WriteRequest]) -> dict[bytes, int]:
    """Return for each key the arrival of its first request. `requests` are in the order of their arrival."""
    return {key: request.arrival for request in reversed(requests) for key in request.touched_keys()}
