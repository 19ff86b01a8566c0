"""Tests of per-stage timing: every stage is recorded, no time is counted twice, and no state is left behind."""

import asyncio
import itertools
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from nokv.cluster.raftstore.service.explain import explain_get
from nokv.cluster.raftstore.service.stages import STAGES, StageClock
from nokv.errors import Busy
from tests.unit.cluster.raftstore.sim import Sim


def stage_clock(store, *clock):
    return StageClock(store.router, store.runtime.tracers, *clock)


@pytest.fixture
def sim(tmp_path: Path) -> Iterator[Sim]:
    """Store 1 leads, and 2 and 3 follow."""
    sim = Sim(tmp_path)
    sim.seed({b"k": b"0"})
    for store_id in (2, 3):
        sim.empty(store_id)
        sim.expand(store_id, store_id * 100 + 1)
    sim.settle()
    yield sim
    sim.check()
    sim.close()


def test_every_operation_passes_every_stage(sim: Sim) -> None:
    looks = itertools.count()
    clock = stage_clock(sim.stores[1].store, lambda: (next(looks), 0))
    clock.start()
    sim.put({b"a": b"1", b"b": b"2", b"c": b"3"})
    sim.put({b"d": b"4"})
    assert sim.get([b"a", b"d"]) == [b"1", b"4"]
    found = clock.stop()
    looked = next(looks)
    assert list(found) == [(operation, stage) for operation, stages in STAGES.items() for stage in stages]
    for (operation, stage), passed in found.items():
        assert passed.operations == {"put": 4, "get": 2}[operation], (operation, stage)
        assert passed.elapsed_ns >= passed.operations, (operation, stage)
    # No time is counted twice. The load was three concurrent writes, one more write, and two sequential reads.
    assert sum(passed.elapsed_ns for passed in found.values()) <= 3 * looked


def test_what_fails_is_not_counted_and_nothing_stays(sim: Sim) -> None:
    leader, follower = sim.stores[1], sim.stores[2]
    clocks = [stage_clock(leader.store), stage_clock(follower.store)]
    for clock in clocks:
        clock.start()
    with pytest.raises(Busy):
        clocks[0].start()
    sim.submit(follower, write=True, commands=b"no commands")
    assert all(not passed.operations for clock in clocks for passed in clock.stop().values())
    sim.put({b"k": b"1"})
    assert all(not passed.operations for passed in clocks[0].stop().values())
    assert not leader.store.runtime.tracers and not follower.store.runtime.tracers


async def test_gets_are_explained_beside_each_other_and_beside_a_profile(sim: Sim) -> None:
    store = sim.stores[1].store
    clock = stage_clock(store)
    clock.start()
    explain = partial(explain_get, store.router, store.admission, store.runtime.tracers)
    gets = asyncio.gather(*(explain(sim.stores[1].peer().region_id, key) for key in (b"k", b"missing")))
    await asyncio.sleep(0)
    sim.get([b"k"])  # runs the store until this later get is answered
    answers = await gets
    assert [answer.found for answer in answers] == [True, False]
    for answer in answers:
        names = [step.name for step in answer.steps]
        assert names[:3] == ["read index", "apply", "memtable"] and names[-1] == "read"
    assert clock.stop()["get", "queue"].operations == 3 and not store.runtime.tracers
