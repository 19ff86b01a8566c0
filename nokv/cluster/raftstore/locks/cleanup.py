"""Removes the locks of the parallel commits whose regions this store leads, so that their clients need not.

A *step* is a command of a transaction, and a key's *outcome* is a record that tells readers how its transaction ended.

Once all its keys are locked, a parallel commit is committed. The steps that are left are *piggybacked*: they share the
log entry of the next steps in their region, or go alone after a few ticks. Each key is committed with an outcome of its
own, so the keys need no order, and the outcomes are forgotten when all keys are committed.

A request for a key that is still locked has these steps sent at once, and waits for them. That costs a round of
consensus, which the next transaction on the key is spared: a get takes the value from the lock (`value_in`), and a
prewrite follows the key's commit in the same entry (`may_follow`).

Nothing here is needed for safety. If the store dies, readers find all locks and finish the commit. One thread.
"""

import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial

from nokv._ext.cluster.command import unpack_results
from nokv._ext.cluster.mvcc import SHORT_VALUE_MAX
from nokv._ext.cluster.transaction import done_ts
from nokv.cluster.mvcc.locks import KIND_PUT, decode_lock
from nokv.cluster.mvcc.requests import CommitLocks, Forget, LockRanges, Prewrite, Step, decode_answer
from nokv.cluster.mvcc.steps import Answer, Outcome
from nokv.cluster.raftstore.request import KvRequest, ReadRequest, Reply, StepRequest, WriteRequest
from nokv.errors import NoKVError

logger = logging.getLogger("nokv.raftstore")

SendStep = Callable[[Step], Awaitable[Answer]]
"""Sends a step to the region of its key, wherever that is led, and repeats it until it is answered."""

PIGGYBACK_TICKS = 4
"""A step waits this many ticks for another entry to share. Sending it sooner adds entries to rarely written logs."""


@dataclass(slots=True, eq=False)
class LocalCommit:
    """A parallel commit whose prewrites have all come to this store in one request."""

    start_ts: int
    regions: dict[bytes, int]
    """The region of each key."""
    prewrites: Sequence[Prewrite] = ()
    commit_ts: int = 0
    """The timestamp at which the transaction has committed. It is 0 until all keys are locked."""
    locks: int = 0
    """The number of keys that are not committed yet. It is 0 until all are locked."""
    urgent: bool = False
    """True if another request needs one of the keys."""
    waiters: list[Callable[[], None]] = field(default_factory=list)

    @property
    def is_readable(self) -> bool:
        """True if the transaction has committed, and its locks hold values that are short and never expire."""
        values = (value for step in self.prewrites for _, value in step.mutations if value is not None)
        expires = any(step.expiries for step in self.prewrites)
        return self.commit_ts != 0 and not expires and all(len(value) <= SHORT_VALUE_MAX for value in values)


Piggyback = tuple[Step, LocalCommit]
"""A piggybacked step, and the commit that it cleans up."""


class CommitCleanup:
    """The clean-up of a store's local commits.

    `submit(region_id, steps, reply)` queues a group of steps, or raises if this store cannot serve it.
    `schedule(callback)` runs the callback at the end of the event-loop iteration.
    """

    def __init__(
        self, submit: Callable[[int, list[Step], Reply], None], schedule: Callable[[Callable[[], None]], object]
    ) -> None:
        self.commits: dict[bytes, LocalCommit] = {}
        """Maps a key to the commit that is taking or holding its lock."""
        self.forward: Callable[[Piggyback], None] = lambda piggyback: None
        """Called with a piggyback whose region has moved or changed. It must schedule `send_elsewhere`."""
        self._submit = submit
        self._schedule = schedule
        self._piggybacks: dict[int, list[Piggyback]] = {}  # by region id
        self._waited: dict[int, int] = {}  # by region id: the ticks for which its oldest piggyback has waited
        self._under_way = 0  # the number of piggybacks that were sent and are not answered yet

    # -- the life of a commit -----------------------------------------------------------------------------------------
    def begin(self, commit: LocalCommit) -> None:
        """Note a commit whose prewrites are being submitted. `end` must follow."""
        for key in commit.regions:
            if key not in self.commits or self.may_follow(key):
                self.commits[key] = commit
            else:
                commit.urgent = True  # others may queue behind it unnoticed

    def end(self, commit: LocalCommit, commit_ts: int) -> None:
        """Take over a commit that has locked all its keys. If `commit_ts` is 0, it is left to its client."""
        if not commit_ts:
            self._release(commit)
            return
        commit.commit_ts = commit_ts
        commit.locks = len(commit.regions)
        for key, region_id in commit.regions.items():
            self.commits[key] = commit
            step = CommitLocks(commit.start_ts, ((key, None),), commit_ts=commit_ts, records_outcome=True)
            self._piggybacks.setdefault(region_id, []).append((step, commit))
        if commit.urgent:
            self._hurry(commit)

    def _committed(self, commit: LocalCommit) -> None:
        """Note that one key is committed. After the last, the outcomes are not needed any more."""
        commit.locks -= 1
        if not commit.locks:
            self._release(commit)
            for key, region_id in commit.regions.items():
                self._piggybacks.setdefault(region_id, []).append((Forget(commit.start_ts, ((key, None),)), commit))

    def _release(self, commit: LocalCommit) -> None:
        """Stop holding back the requests for the keys of a commit."""
        for key in commit.regions:
            if self.commits.get(key) is commit:
                del self.commits[key]
        while commit.waiters:
            self._schedule(commit.waiters.pop(0))

    # -- requests for locked keys -------------------------------------------------------------------------------------
    def may_follow(self, key: bytes) -> bool:
        """Return True if the commit that holds `key` has all its locks, and no other request waits for it."""
        commit = self.commits[key]
        return commit.commit_ts != 0 and not commit.urgent

    def unreadable(self, keys: Collection[bytes]) -> list[bytes]:
        """Return those of the keys that a commit holds, and for which `value_in` will have no value."""
        return [key for key in keys if key in self.commits and not self.commits[key].is_readable]

    def value_in(self, key: bytes, record: bytes) -> tuple[bytes | None, int] | None:
        """Return the value in the key's lock and its commit timestamp, or None unless it is known to be committed."""
        commit, lock = self.commits.get(key), decode_lock(record)
        if commit is None or not commit.commit_ts or commit.start_ts != lock.start_ts:
            return None
        if lock.value_expires_ms or (lock.kind == KIND_PUT and lock.value is None):
            return None
        return lock.value, commit.commit_ts

    def defer(self, keys: Collection[bytes], resume: Callable[[], None]) -> bool:
        """Arrange to call `resume` when the finished commits have released `keys`. Return False if none holds one."""
        if self.commits.keys().isdisjoint(keys):
            return False
        met = self._commits_of(keys)
        # The request waits only for commits that have all their locks, because only those are sure to end soon.
        committed = [commit for commit in met if commit.locks]
        left = len(committed)

        def released() -> None:
            nonlocal left
            left -= 1
            if not left:
                self.hurry(keys)  # other commits took the keys during the wait
                resume()

        for commit in committed:
            commit.waiters.append(released)
        for commit in met:
            self._hurry(commit)
        return bool(committed)

    def hurry(self, keys: Iterable[bytes]) -> None:
        """Commit these keys as soon as their transactions have all their locks."""
        for commit in self._commits_of(keys):
            self._hurry(commit)

    def keys_of(self, request: ReadRequest | WriteRequest) -> Collection[bytes]:
        """Return the keys of a request for `defer`. A scan has those of its range that a commit is locking."""
        if isinstance(request, WriteRequest):
            if isinstance(request, StepRequest) and isinstance(request.step, LockRanges):
                return list(self.commits)
            return request.touched_keys()
        keys: list[bytes] = []
        for read in request.reads:
            if isinstance(read, bytes):
                keys.append(read)
            else:
                low, high, _limit, _flags = read
                keys += [key for key in self.commits if low <= key and (not high or key < high)]
        return keys

    def _commits_of(self, keys: Iterable[bytes]) -> list[LocalCommit]:
        return list(dict.fromkeys(self.commits[key] for key in keys if key in self.commits))

    def _hurry(self, commit: LocalCommit) -> None:
        commit.urgent = True
        if commit.locks:
            for region_id in commit.regions.values():
                self._send(region_id)

    # -- piggybacked steps ---------------------------------------------------------------------------------------------
    def take(self, region_id: int) -> list[Piggyback]:
        """Remove the piggybacks of a region. The caller submits them, and passes their results to `answered`."""
        piggybacks = self._piggybacks.pop(region_id, [])
        self._waited.pop(region_id, None)
        self._under_way += len(piggybacks)
        return piggybacks

    def answered(self, piggybacks: Sequence[Piggyback], results: Sequence[object]) -> None:
        """Handle the packed answer of each piggyback, or None if it was not carried out. Extra results are ignored."""
        self._under_way -= len(piggybacks)
        for piggyback, result in zip(piggybacks, results, strict=False):
            step, commit = piggyback
            if not isinstance(result, bytes):
                self._release(commit)
                self.forward(piggyback)
            elif isinstance(step, CommitLocks):
                if done_ts(result) == step.commit_ts:
                    self._committed(commit)
                else:
                    self._refused(piggyback, decode_answer(result))

    @property
    def has_piggybacks(self) -> bool:
        return bool(self._piggybacks)

    def tick(self) -> None:
        """Send the piggybacks that have waited long enough."""
        for region_id in list(self._piggybacks):
            waited = self._waited[region_id] = self._waited.get(region_id, 0) + 1
            if waited >= PIGGYBACK_TICKS:
                self._send(region_id)

    def flush(self) -> bool:
        """Send all piggybacks now. Return True if there is nothing left to do."""
        for region_id in list(self._piggybacks):
            self._send(region_id)
        return not self._under_way and not self._piggybacks

    def _send(self, region_id: int) -> None:
        piggybacks = self.take(region_id)
        if piggybacks:
            try:
                self._submit(region_id, [step for step, _ in piggybacks], partial(self._replied, piggybacks))
            except NoKVError:
                self.answered(piggybacks, [None] * len(piggybacks))

    def _replied(
        self, piggybacks: list[Piggyback], _request: KvRequest, error: NoKVError | None, packed: bytes, _ts: int
    ) -> None:
        self.answered(piggybacks, unpack_results(packed) if error is None else [None] * len(piggybacks))

    async def send_elsewhere(self, send: SendStep, piggyback: Piggyback) -> None:
        """Send a piggyback as a client would."""
        step, commit = piggyback
        self._under_way += 1
        try:
            answer = await send(step)
        except NoKVError as error:  # a reader or the reaper finishes the lock
            logger.debug("transaction %d is not cleaned up: %s", commit.start_ts, error)
            return
        finally:
            self._under_way -= 1
        if isinstance(step, CommitLocks):
            if answer.outcome is Outcome.DONE and answer.ts == step.commit_ts:
                self._committed(commit)
            else:
                self._refused(piggyback, answer)

    def _refused(self, piggyback: Piggyback, answer: Answer) -> None:
        step, commit = piggyback
        assert isinstance(step, CommitLocks)
        logger.error(
            "transaction %d committed at %d, but one of its keys is %s", commit.start_ts, step.commit_ts, answer
        )
        self._release(commit)
