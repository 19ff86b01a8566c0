"""The store's clean-up after parallel commits, and the reaper of expired locks, without a store around them."""

import asyncio
import logging
from functools import partial
from types import SimpleNamespace

import pytest

from nokv._ext.cluster.command import pack_results
from nokv.cluster.mvcc.locks import KIND_DELETE, KIND_PUT, Lock, LockedKeys, encode_lock, lock_key
from nokv.cluster.mvcc.ranges import RangeKind, RangeRecord, encode_range
from nokv.cluster.mvcc.requests import (
    CommitLocks,
    StepKind,
    encode_answer,
)
from nokv.cluster.mvcc.steps import Answer, Outcome
from nokv.cluster.mvcc.view import RegionView
from nokv.cluster.raftstore.locks import reaper
from nokv.cluster.raftstore.locks.cleanup import PIGGYBACK_TICKS, CommitCleanup, LocalCommit
from nokv.cluster.raftstore.request import ReadRequest, StepRequest
from nokv.errors import NotLeader, Unavailable
from nokv.rpc.region import Region
from tests.sim.control.host import VirtualLoop
from tests.support.steps import decoded_step
from tests.unit.cluster.mvcc.dict_view import DictView

COMMIT_TS = 50


class CleaningStore:
    def __init__(self):
        self.sent, self.scheduled, self.forwarded, self.leads = [], [], [], True
        self.cleanup = CommitCleanup(self.submit, self.scheduled.append)
        self.cleanup.forward = self.forwarded.append

    def submit(self, region_id, steps, reply):
        if not self.leads:
            raise NotLeader("moved")
        self.sent.append((region_id, steps, reply))

    def locked(self, start_ts=10, keys=(b"a", b"z")):
        commit = LocalCommit(start_ts, {key: 1 + (key > b"m") for key in keys})
        self.cleanup.begin(commit)
        self.cleanup.end(commit, COMMIT_TS)
        return commit

    def answer(self, count=9, answer=Answer(Outcome.DONE, COMMIT_TS)):  # noqa: B008
        """Answer the first requests, and return (region, kind, key) for each of their steps."""
        taken, self.sent[:count] = self.sent[:count], []
        for _, steps, reply in taken:
            reply(None, None, pack_results([encode_answer(answer)] * len(steps)), 0)
        return [(region, step.kind.name, step.mutations[0][0]) for region, steps, _ in taken for step in steps]

    def run_scheduled(self):
        while self.scheduled:
            self.scheduled.pop(0)()


def test_keys_are_committed_with_outcomes_that_go_when_all_are_committed():
    store = CleaningStore()
    assert store.cleanup.flush()
    store.locked()
    assert store.sent == [] and not store.cleanup.flush()
    assert [(step.start_ts, step.commit_ts, step.records_outcome) for _, (step,), _ in store.sent] == [
        (10, COMMIT_TS, True)
    ] * 2
    assert store.answer(1) == [(1, "COMMIT", b"a")]
    assert not store.cleanup.flush() and len(store.sent) == 1 and set(store.cleanup.commits) == {b"a", b"z"}
    assert store.answer() == [(2, "COMMIT", b"z")] and store.cleanup.commits == {}
    assert not store.cleanup.flush()
    assert store.answer() == [(1, "FORGET", b"a"), (2, "FORGET", b"z")]
    assert store.cleanup.flush()


def test_piggybacks_wait_a_few_ticks_from_the_oldest_one_of_their_region():
    store = CleaningStore()
    store.locked()
    for _ in range(PIGGYBACK_TICKS - 1):
        store.cleanup.tick()
    assert store.sent == [] and len(store.cleanup.take(2)) == 1
    store.locked(11, (b"b", b"y"))
    store.cleanup.tick()
    assert store.answer() == [(1, "COMMIT", b"a"), (1, "COMMIT", b"b")]
    for _ in range(PIGGYBACK_TICKS - 1):
        assert store.sent == []
        store.cleanup.tick()
    assert store.answer() == [(2, "COMMIT", b"y")]


def test_a_request_waits_for_every_commit_that_holds_one_of_its_keys():
    store, resumed = CleaningStore(), []
    store.locked()
    store.locked(11, (b"b", b"y"))
    assert not store.cleanup.defer([b"c"], pytest.fail) and store.sent == []
    assert store.cleanup.defer([b"a", b"z", b"y"], partial(resumed.append, 1))
    assert store.cleanup.defer([b"a"], partial(resumed.append, 2))
    assert store.cleanup.defer([b"z"], partial(resumed.append, 3))
    assert [len(steps) for _, steps, _ in store.sent] == [2, 2]
    store.answer()
    later = store.locked(12, (b"y", b"c"))
    store.scheduled.pop(0)()
    assert resumed == [] and not later.urgent
    store.run_scheduled()
    assert resumed == [2, 3, 1] and later.urgent and (2, "COMMIT", b"y") in store.answer()


@pytest.mark.parametrize("met_by", ["a request", "another commit"])
def test_a_commit_that_was_met_while_it_took_its_locks_is_cleaned_up_at_once(met_by):
    store, commit = CleaningStore(), LocalCommit(10, {b"a": 1, b"z": 2})
    if met_by == "another commit":
        store.cleanup.begin(LocalCommit(9, {b"a": 1}))
    store.cleanup.begin(commit)
    if met_by == "a request":
        assert not store.cleanup.defer([b"a"], pytest.fail)
    assert store.sent == []
    store.cleanup.end(commit, COMMIT_TS)
    assert len(store.sent) == 2 and store.cleanup.commits == {b"a": commit, b"z": commit}


def test_only_a_short_lasting_value_of_a_committed_transaction_is_taken_from_its_lock():
    def record(start_ts=10, kind=KIND_PUT, value=b"v", expires_ms=0):
        return encode_lock(Lock(start_ts, b"a", 1, 11, kind, value, expires_ms))

    cleanup, commit = CleaningStore().cleanup, LocalCommit(10, {b"a": 1})
    cleanup.begin(commit)
    assert cleanup.value_in(b"a", record()) is None and cleanup.unreadable([b"a", b"b"]) == [b"a"]
    cleanup.end(commit, COMMIT_TS)
    assert cleanup.value_in(b"a", record()) == (b"v", COMMIT_TS) and cleanup.unreadable([b"a"]) == []
    assert cleanup.value_in(b"a", record(kind=KIND_DELETE, value=None)) == (None, COMMIT_TS)
    for key, other in ((b"b", record()), (b"a", record(9)), (b"a", record(value=None)), (b"a", record(expires_ms=1))):
        assert cleanup.value_in(key, other) is None


def test_a_commit_follows_another_only_while_no_request_waits_for_that():
    store = CleaningStore()
    store.locked()
    store.cleanup.take(1)
    second = store.locked(11, (b"a", b"y"))
    assert not second.urgent and store.cleanup.commits[b"a"] is second and store.cleanup.may_follow(b"y")
    assert store.cleanup.defer([b"a"], pytest.fail)
    assert not store.cleanup.may_follow(b"y")


def test_a_commit_that_failed_releases_only_its_own_keys():
    store, failed = CleaningStore(), LocalCommit(11, {b"a": 1, b"y": 2})
    first = store.locked()
    first.urgent = True  # so the other commit cannot follow it
    store.cleanup.begin(failed)
    store.cleanup.end(failed, 0)
    assert store.cleanup.commits == {b"a": first, b"z": first} and store.sent == []


@pytest.mark.parametrize("answer", [Answer(Outcome.DONE, COMMIT_TS + 1), Answer(Outcome.ROLLED_BACK, COMMIT_TS)])
@pytest.mark.parametrize("elsewhere", [False, True])
def test_a_refused_commit_is_logged_and_keeps_its_outcomes(answer, elsewhere, caplog):
    async def send(step):
        return answer

    store = CleaningStore()
    store.locked()
    with caplog.at_level(logging.ERROR):
        if elsewhere:
            for piggyback in store.cleanup.take(1) + store.cleanup.take(2):
                store.cleanup._under_way -= 1
                VirtualLoop().run(store.cleanup.send_elsewhere(send, piggyback), 1)
        else:
            store.cleanup.flush()
            store.answer(answer=answer)
    assert len(caplog.records) == 2 and store.cleanup.commits == {} and store.cleanup.flush()


@pytest.mark.parametrize("failure", ["at once", "in the answer"])
def test_steps_for_a_region_that_has_moved_are_sent_as_a_client_would(failure):
    store = CleaningStore()
    store.locked()
    store.leads = failure != "at once"
    store.cleanup.flush()
    for _, _, reply in store.sent:
        reply(None, NotLeader("moved"), b"", 0)
    assert len(store.forwarded) == 2 and store.cleanup.commits == {} and store.cleanup.flush()

    async def send(step):
        assert not store.cleanup.flush()
        return Answer(Outcome.DONE, step.commit_ts if isinstance(step, CommitLocks) else 0)

    async def fail(step):
        raise Unavailable("no leader")

    store.leads, store.sent = True, []
    for sender, piggyback in ((fail, 0), (send, 0), (send, 1)):
        assert store.cleanup.flush()
        VirtualLoop().run(store.cleanup.send_elsewhere(sender, store.forwarded[piggyback]), 1)
    store.cleanup.flush()
    assert store.answer() == [(1, "FORGET", b"a"), (2, "FORGET", b"z")] and store.cleanup.flush()


def test_the_keys_for_which_a_request_waits():
    def keys(request_type=ReadRequest, **fields):
        return sorted(store.cleanup.keys_of(request_type(1, b"", None, 0, **fields)))

    store = CleaningStore()
    store.locked(keys=(b"a", b"c", b"z"))
    assert keys(reads=[b"q", (b"a", b"c", 0, 0)]) == [b"a", b"q"]
    assert keys(reads=[(b"b", b"", 0, 0)]) == [b"c", b"z"]
    assert keys(StepRequest, step=decoded_step(StepKind.LOCK_RANGES, 1, [(b"x", b"y")])) == [b"a", b"c", b"z"]
    assert keys(StepRequest, step=decoded_step(StepKind.PREWRITE, 1, [(b"x", b"y")])) == [b"x"]


# -- the reaper -------------------------------------------------------------------------------------------------------
NOW_MS = 1000


class Replica(SimpleNamespace):
    __hash__ = object.__hash__


def reaped(locks, seconds, *, ranges=(), alive=(), region=Region(1, b"b", b"y"), fails=()):  # noqa: B008
    """Return the second and the key of each call to finish a lock. `locks` maps keys to (start_ts, expiry)."""
    engine, locked, calls = DictView({}), LockedKeys(), []
    rows = engine.family("lock").rows
    for key, (start_ts, expires_ms) in locks.items():
        rows[lock_key(key)] = encode_lock(Lock(start_ts, key, expires_ms, 0, KIND_PUT, b""))
    locked.load(engine)
    for low, start_ts, expires_ms in ranges:
        record = RangeRecord(RangeKind.LOCK, low, low + b"z", start_ts, 0, low, expires_ms)
        rows[record.key] = encode_range(record)
    peer = SimpleNamespace(applier=Replica(region=region, view=RegionView(engine)))
    leaders = SimpleNamespace(led=lambda: [peer])

    async def finish(key, lock, read_ts):
        assert read_ts == 0
        calls.append((round(asyncio.get_running_loop().time() - 1), key))
        if key in fails:
            raise Unavailable("its primary key has no leader")
        if lock.start_ts in alive:
            return 7
        rows.pop(lock_key(key), None)
        return 0

    async def main():
        task = asyncio.create_task(reaper.LockReaper(locked, leaders, lambda: NOW_MS, finish).run())
        await asyncio.wait([task], timeout=seconds + 0.5)
        assert not task.done()

    VirtualLoop().run(main(), 60)
    return calls


def test_expired_locks_of_the_region_are_finished_once_a_second():
    locks = {b"a": (1, 5), b"c": (2, NOW_MS - 1), b"d": (3, NOW_MS), b"e": (4, 5), b"f": (4, 5), b"y": (5, 5)}
    assert reaped(locks, 2, alive={4}) == [(1, b"c"), (1, b"e"), (2, b"e")]
    assert reaped(locks, 2, fails={b"c"}) == [(1, b"c"), (2, b"c")]
    assert reaped(locks, 1, region=None) == []


def test_a_round_skips_a_limited_number_of_live_locks(monkeypatch):
    monkeypatch.setattr(reaper, "LOCKS_PER_CHECK", 2)
    locks = {b"c%d" % number: (number, NOW_MS) for number in range(4)} | {b"c3\0": (9, 5)}
    assert reaped(locks, 4) == [(3, b"c3\0")]


def test_range_locks_are_checked_less_often_unless_keys_are_locked():
    ranges = [(b"c", 1, NOW_MS - 1), (b"e", 1, NOW_MS - 1), (b"g", 2, NOW_MS)]
    assert reaped({}, 11, ranges=ranges) == [(10, b"e")]
    assert reaped({b"x": (3, NOW_MS)}, 1, ranges=ranges) == [(1, b"e")]
