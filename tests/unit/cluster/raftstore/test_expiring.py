"""Tests of TTLs on real stores. The coordinator's timestamps decide expiry, and an expired value never reappears."""

import random
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from nokv._ext.cluster.command import pack_gets
from nokv.cluster.mvcc import FAMILY_DEFAULT, FAMILY_WRITE
from nokv.cluster.mvcc.requests import StepKind
from nokv.cluster.mvcc.steps import Outcome
from nokv.errors import KeyLocked, NotLeader
from tests.counts import sampled
from tests.support.knobs import drawn_from
from tests.support.knobs.table import CLUSTER
from tests.unit.cluster.raftstore.steps import do
from tests.unit.cluster.raftstore.wall_time import START_MS, tell_time

from .sim import Sim

SECOND_MS = 1000
START = START_MS << 18
LONG = b"L" * 3000


@pytest.fixture
def sim(tmp_path: Path) -> Iterator[Sim]:
    sim = Sim(tmp_path)
    sim.seed({b"plain": b"old"})
    for store_id in (2, 3):
        sim.empty(store_id)
        sim.expand(store_id, 100 + store_id)
    tell_time(sim, START_MS)
    yield sim
    sim.check()
    sim.close()


def put(sim: Sim, key: bytes, expires_ms: int, value: bytes = b"v", start_ts: int = START) -> None:
    answer = do(sim, StepKind.COMMIT_AT_ONCE, start_ts, key, value=value, expiries={key: expires_ms})
    assert answer.outcome is Outcome.DONE


def test_a_reader_with_a_timestamp_goes_by_it(sim: Sim) -> None:
    end_ms = START_MS + 5 * SECOND_MS
    put(sim, b"plain", end_ms)
    put(sim, b"long", end_ms, LONG)
    tell_time(sim, end_ms + 60 * SECOND_MS)
    for ts, wanted in (((end_ms << 18) - 1, [b"v", LONG]), (end_ms << 18, [None, None])):
        assert sim.get([b"plain", b"long"], ts=ts) == wanted  # no older value becomes visible
    assert sim.get([b"plain", b"long"], ts=(end_ms << 18) - 1) == [b"v", LONG]
    assert sim.scan() == ([], False)


def test_a_value_expires_without_further_writes(sim: Sim) -> None:
    put(sim, b"k", START_MS + 60 * SECOND_MS)
    assert sim.get([b"k"]) == [b"v"]
    before = sim.leader().peer().applied.max_ts
    tell_time(sim, START_MS + 60 * SECOND_MS)
    assert sim.get([b"k"]) == [None]
    assert sim.leader().peer().applied.max_ts > before  # so every later leader knows the time


def test_a_reader_waits_for_the_coordinators_time(sim: Sim) -> None:
    """When the store's own clock says that a value has expired, the store asks the coordinator instead of deciding."""
    put(sim, b"k", START_MS + 100)
    asked: list[int] = []
    for store in sim.stores.values():
        store.store.timestamps.ask = lambda: asked.append(1)
    sim.loop.run_for(0.2)
    leader = sim.leader()
    answer = sim.submit(leader, write=False, commands=pack_gets([b"k"]))
    sim.loop.run_for(0.1)
    assert asked and not answer
    tell_time(sim, START_MS + 150)
    sim.loop.run_until(lambda: bool(answer))
    assert sim.get([b"k"]) == [None]


def test_without_a_coordinator_nothing_more_expires(sim: Sim) -> None:
    put(sim, b"k", START_MS + 100)
    sim.loop.run_for(1.0)
    began = sim.loop.clock.monotonic_ns()
    assert sim.get([b"k"]) == [b"v"]
    assert 400e6 < sim.loop.clock.monotonic_ns() - began < 1000e6  # it asked for the time and waited
    began = sim.loop.clock.monotonic_ns()
    assert sim.get([b"k"]) == [b"v"]
    assert sim.loop.clock.monotonic_ns() - began < 300e6  # it waits only once
    tell_time(sim, START_MS + 100)
    assert sim.get([b"k"]) == [None]


def test_what_is_gone_stays_gone_after_a_change_of_the_leader(sim: Sim) -> None:
    """The next leader has received no timestamp since it started."""
    put(sim, b"k", START_MS + 60 * SECOND_MS)
    old = sim.leader()
    old.store.timestamps.heard((START_MS + 61 * SECOND_MS) << 18, old.store.runtime.now_ns())
    assert sim.get([b"k"]) == [None]
    old.crash()
    assert sim.get([b"k"]) == [None]
    assert sim.leader() is not old


def test_a_follower_leaves_doubts_to_the_leader(sim: Sim) -> None:
    put(sim, b"k", START_MS + 60 * SECOND_MS)
    sim.settle()
    follower = next(store for store in sim.stores.values() if store is not sim.leader())
    packed = pack_gets([b"k"])
    assert sim.call(follower, write=False, commands=packed, follower=True)
    tell_time(sim, START_MS + 60 * SECOND_MS)
    with pytest.raises(NotLeader):
        sim.call(follower, write=False, commands=packed, follower=True)


def test_two_phases_keep_the_time(sim: Sim) -> None:
    keys = {b"a": b"v", b"b": LONG}
    for at, (key, value) in enumerate(keys.items()):
        do(sim, StepKind.PREWRITE, START + 1, key, value=value, expiries={key: START_MS + 60 * SECOND_MS})
        assert isinstance(sim.get([key])[0], KeyLocked), at
    assert do(sim, StepKind.COMMIT, START + 1, *keys, ts=START + 999).outcome is Outcome.DONE
    assert sim.get(list(keys)) == list(keys.values())
    tell_time(sim, START_MS + 60 * SECOND_MS)
    assert sim.get(list(keys)) == [None, None]


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("seed", sampled(range(4), 4))
@drawn_from(CLUSTER)
@mock.patch("nokv.cluster.raftstore.replica.reads.ANSWER_BYTES_MAX", 1 << 20)
def test_expired_values_are_removed_and_replicas_stay_equal(sim: Sim, seed: int) -> None:
    """Each store sweeps on its own schedule, and what readers see depends only on the log.

    All keys are read in one answer, because no coordinator tells the time during the pauses between several requests.
    """
    print(f"seed {seed}")
    rng = random.Random(seed)
    now_ms, ends = START_MS, dict[bytes, int]()
    for turn in range(60):
        key = b"session%02d" % rng.randrange(30)
        ends[key] = now_ms + rng.randrange(1, 3000)
        put(sim, key, ends[key], rng.choice([b"v", LONG]), now_ms << 18)
        now_ms += rng.randrange(200)
        tell_time(sim, now_ms)
        if rng.random() < 0.3:
            store = rng.choice(list(sim.stores.values()))
            store.store.timestamps.safe_point = max(store.store.timestamps.safe_point, (now_ms - 500) << 18)
            sim.loop.run_for(1.5)
        if turn % 20 == 19:
            sim.settle()
            assert len({store.digest() for store in sim.stores.values()}) == 1
        names = sorted(ends)
        assert [value is not None for value in sim.get(names)] == [ends[name] > now_ms for name in names]
    tell_time(sim, now_ms + 10_000)
    for store in sim.stores.values():
        store.store.timestamps.safe_point = (now_ms + 9_000) << 18
    sim.loop.run_for(700.0)  # no more writes
    for store in sim.stores.values():
        assert [list(store.db.family(name).scan()) for name in (FAMILY_WRITE, FAMILY_DEFAULT)] == [[], []]
