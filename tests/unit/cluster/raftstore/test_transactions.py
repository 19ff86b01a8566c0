"""Tests of transaction steps on real stores: waiting for locks, agreement between replicas, and rejections."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from nokv._ext.cluster import command
from nokv._ext.cluster.mvcc import encode_key
from nokv.cluster.mvcc.requests import (
    StepKind,
    decode_answer,
)
from nokv.cluster.mvcc.steps import Answer, Outcome
from nokv.errors import Corruption, KeyLocked, NotLeader, UsageError
from tests.unit.cluster.raftstore.steps import LONG, START, do, step

from .sim import Sim


@pytest.fixture
def sim(tmp_path: Path) -> Iterator[Sim]:
    sim = Sim(tmp_path)
    sim.seed({b"plain": b"old"})
    for store_id in (2, 3):
        sim.empty(store_id)
        sim.expand(store_id, 100 + store_id)
    yield sim
    sim.check()
    sim.close()


def test_two_phases(sim: Sim) -> None:
    keys = [b"a", b"plain", b"z"]
    earliest = do(sim, StepKind.PREWRITE, START, *keys, value=LONG).ts
    assert earliest > START
    assert isinstance(sim.get([b"a"])[0], KeyLocked)
    assert sim.get([b"plain"], ts=START - 1) == [b"old"]
    assert sim.get([b"other"]) == [None]
    assert isinstance(sim.scan(), KeyLocked)
    assert sim.scan(b"b", b"c") == ([], False)
    assert do(sim, StepKind.COMMIT, START, *keys, ts=earliest) == Answer(Outcome.DONE, earliest)
    assert sim.get(keys) == [LONG] * 3
    assert sim.get(keys, ts=earliest - 1) == [None, b"old", None]
    sim.settle()
    assert len({store.digest() for store in sim.stores.values()}) == 1
    for store in sim.stores.values():
        store.restart()
    assert sim.get(keys) == [LONG] * 3


def test_a_reader_passes_a_commit_that_comes_later(sim: Sim) -> None:
    do(sim, StepKind.PREWRITE, START, b"a", b"plain")
    read_ts = START + (1 << 18)
    alive = do(sim, StepKind.CHECK_STATUS, START, b"a", ts=read_ts, reader_ts=read_ts)
    assert alive == Answer(Outcome.ALIVE, read_ts + 1)
    assert sim.get([b"a"], ts=read_ts) == [None]  # the primary key's lock records the push itself
    for commands, wanted in (
        (command.pack_gets([b"plain"]), b"old"),
        (command.pack_scan(b"", b"", 0), ([(b"plain", b"old")], False)),
    ):
        for passing in ((), (START,)):
            packed, _ = sim.call(sim.leader(), write=False, commands=commands, read_ts=read_ts, passing=passing)
            (result,) = command.unpack_results(packed)
            assert result == wanted if passing else isinstance(result, KeyLocked)
    assert do(sim, StepKind.COMMIT, START, b"a", ts=read_ts).outcome is Outcome.TOO_EARLY
    do(sim, StepKind.COMMIT, START, b"a", b"plain", ts=read_ts + 1)
    assert sim.get([b"plain"], ts=read_ts) == [b"old"]


@pytest.mark.parametrize(("kind", "keys"), [(StepKind.COMMIT, [b"k"]), (StepKind.RESOLVE, [])])
def test_a_put_is_newer_than_a_commit_whoever_finished_it(sim: Sim, kind: StepKind, keys: list[bytes]) -> None:
    commit_ts = do(sim, StepKind.PREWRITE, START, b"k").ts + (5 << 18)
    do(sim, kind, START, *keys, ts=commit_ts)
    sim.put({b"k": b"later"})
    assert sim.get([b"k"]) == [b"later"]


def test_plain_writes_respect_locks(sim: Sim) -> None:
    do(sim, StepKind.PREWRITE, START, b"k")
    for writes in ([(b"k", b"1")], [(b"a", b"1"), (b"k", None)]):
        (result,) = command.unpack_results(sim.call(sim.leader(), write=True, commands=command.pack_writes(writes))[0])
        assert isinstance(result, KeyLocked)
        assert result.lock[0] == b"k"  # type: ignore[index]
    sim.put({b"a": b"2"})
    assert sim.get([b"a"]) == [b"2"]
    do(sim, StepKind.ROLL_BACK, START, b"k")
    sim.put({b"k": b"1"})
    assert sim.get([b"k"]) == [b"1"]
    assert do(sim, StepKind.PREWRITE, START, b"k").outcome is Outcome.ROLLED_BACK


def test_locks_are_known_after_a_restart_and_a_snapshot(sim: Sim) -> None:
    do(sim, StepKind.PREWRITE, START, b"k")
    for store in sim.stores.values():
        store.db.flush()
        store.restart()
    assert isinstance(sim.get([b"k"])[0], KeyLocked)
    sim.remove(sim.stores[3].peer().peer_id) if not sim.stores[3].peer().is_leader else None
    sim.empty(4)
    sim.expand(4, 400)
    assert sim.stores[4].store.storage.locked_keys == sim.leader().store.storage.locked_keys != set()
    do(sim, StepKind.COMMIT, START, b"k", ts=START + 100)
    sim.settle()
    assert not sim.stores[4].store.storage.locked_keys


def test_a_step_sees_what_is_under_way(sim: Sim) -> None:
    """All requests arrive in one loop iteration, and the steps conflict with a put that is not applied yet."""
    at = sim.leader()
    put = sim.submit(at, write=True, commands=command.pack_writes([(b"k", b"plain")]))
    once = sim.submit(at, write=True, commands=step(StepKind.COMMIT_AT_ONCE, START, b"k"))
    lock = sim.submit(at, write=True, commands=step(StepKind.PREWRITE, START + 1, b"k"))
    late = sim.submit(at, write=True, commands=command.pack_writes([(b"k", b"late")]))
    beside = sim.submit(at, write=True, commands=command.pack_writes([(b"other", b"1")]))
    sim.loop.run_until(lambda: all((put, once, lock, late, beside)))
    assert not any(answer[0][0] for answer in (put, once, lock, late, beside))
    outcomes = [decode_answer(answer[0][1]).outcome for answer in (once, lock)]
    values = sim.get([b"k", b"other"])
    assert values[1] == b"1"
    assert outcomes == [Outcome.DONE, Outcome.CONFLICT]
    assert values[0] == b"late"


def test_steps_on_one_key_one_after_the_other(sim: Sim) -> None:
    at = sim.leader()
    answers = [
        sim.submit(at, write=True, commands=step(StepKind.COMMIT_AT_ONCE, START - n, b"k", value=b"%d" % n))
        for n in range(5)
    ]
    sim.loop.run_until(lambda: all(answers))
    outcomes = [decode_answer(answer[0][1]).outcome for answer in answers]
    assert outcomes.count(Outcome.DONE) == 1


def test_leadership_lost_under_a_step(sim: Sim) -> None:
    leader = sim.leader()
    answer = sim.submit(leader, write=True, commands=step(StepKind.PREWRITE, START, b"k"))
    sim.loop.run_for(0.001)
    leader.may_die = True
    leader.crash()
    assert do(sim, StepKind.ROLL_BACK, START, b"k").outcome is Outcome.ROLLED_BACK
    assert do(sim, StepKind.PREWRITE, START, b"k").outcome is Outcome.ROLLED_BACK
    assert sim.get([b"k"]) == [None]
    assert not answer or answer[0][0] is not None
    leader.start()
    sim.settle()
    assert len({store.digest() for store in sim.stores.values()}) == 1


def test_a_stopped_leader_does_not_call_it_rolled_back(sim: Sim) -> None:
    """The stopped leader still believes that it leads, and has never seen the transaction, which commits meanwhile."""
    sim.settle()
    stopped = sim.leader()
    stopped.host._timer.cancel()  # type: ignore[union-attr]
    others = [store.store_id for store in sim.stores.values() if store is not stopped]
    sim.network.partition([stopped.store_id], others)
    sim.loop.run_until(lambda: any(sim.stores[number].peer().serves_own_term for number in others))
    new = sim.leader()
    assert new is not stopped
    earliest = do(sim, StepKind.PREWRITE, START, b"a", at=new).ts
    assert do(sim, StepKind.COMMIT, START, b"a", at=new, ts=earliest).outcome is Outcome.DONE
    assert stopped.peer().is_leader
    answer = sim.submit(stopped, write=True, commands=step(StepKind.COMMIT, START, b"a", ts=earliest))
    conflict = sim.submit(stopped, write=True, commands=step(StepKind.PUT_IF_VERSION, START, b"a", ts=1))
    sim.loop.run_for(0.2)
    assert not answer and not conflict
    sim.network.heal()
    sim.loop.run_until(lambda: bool(answer))
    assert isinstance(answer[0][0], NotLeader)


def test_a_malformed_step_is_refused(sim: Sim) -> None:
    with pytest.raises(UsageError, match="malformed"):
        sim.call(sim.leader(), write=True, commands=step(StepKind.PREWRITE, START, b"k")[:-1])


def test_a_damaged_lock_is_an_error_of_one_request(sim: Sim) -> None:
    at = sim.leader()
    at.db.family("lock").put(encode_key(b"k"), b"\x11" + START.to_bytes(8, "big") + b"no lock")
    at.store.storage.locked_keys.load(at.db)
    for kind in (StepKind.PREWRITE, StepKind.RESOLVE):
        with pytest.raises(Corruption, match="malformed lock"):
            do(sim, kind, START, *([b"k"] if kind is StepKind.PREWRITE else []), at=at)
    assert do(sim, StepKind.PREWRITE, START, b"other", at=at).outcome is Outcome.DONE
    at.db.family("lock").delete(encode_key(b"k"))
    do(sim, StepKind.ROLL_BACK, START, b"other", at=at)
