"""Tests of region splits: through the log, by snapshot, across crashes, and under reads and writes."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from nokv._ext.cluster import command
from nokv.errors import EpochNotMatch
from nokv.rpc.region import RegionEpoch
from tests.unit.cluster.raftstore.three_stores import MIDDLE, PLAIN, three

from .sim import Sim


@pytest.fixture
def sim(tmp_path: Path) -> Iterator[Sim]:
    sim = Sim(tmp_path)
    yield sim
    sim.check()
    sim.close()


def test_a_split_moves_no_data_and_serves_at_once(sim: Sim) -> None:
    three(sim)
    ts = sim.put({b"key-0001": b"low", b"key-0150": b"high"})
    before = sim.loop.clock.monotonic_ns()
    parent, child = sim.split(MIDDLE)
    assert (parent.start_key, parent.end_key, child.start_key, child.end_key) == (b"", MIDDLE, MIDDLE, b"")
    assert parent.epoch == child.epoch == RegionEpoch(5, 2)
    leader = sim.leader(child.region_id)
    assert (sim.loop.clock.monotonic_ns() - before) / 1e6 < 200, "nobody waits for an election timeout"
    assert leader is sim.leader()
    assert sim.get([b"key-0001", b"key-0099"]) == [b"low", b"value-99"]
    assert sim.get([b"key-0150", b"key-0100"], region_id=child.region_id) == [b"high", b"value-100"]
    assert sim.put({b"key-0150": b"new"}, region_id=child.region_id) > ts
    sim.settle()
    sim.settle(child.region_id)
    for region_id in (1, child.region_id):
        assert len({store.digest(region_id) for store in sim.stores.values()}) == 1


def test_every_store_restarts_from_before_the_split(sim: Sim) -> None:
    """The split was not flushed. Replaying the parent's log creates the child again, which continues
    with its own log.
    """
    three(sim)
    for store in sim.stores.values():
        store.db.flush()
    _, child = sim.split(MIDDLE)
    sim.put({b"key-0150": b"after"}, region_id=child.region_id)
    sim.put({b"key-0050": b"after"})
    for store in sim.stores.values():
        store.crash()
    for store in sim.stores.values():
        store.start()
    assert sim.get([b"key-0150", b"key-0151"], region_id=child.region_id) == [b"after", b"value-151"]
    assert sim.get([b"key-0050"]) == [b"after"]
    sim.settle(child.region_id)
    for store in sim.stores.values():
        assert not len(store.store.storage.lost)
        assert store.digest(child.region_id) == sim.leader(child.region_id).digest(child.region_id)
        assert not store.store.runtime.diagnostics.topology, "`nokv execution` would date the split at the restart"


@pytest.mark.sample(1)
@pytest.mark.parametrize("introduces", [False, True])
@pytest.mark.parametrize("by_snapshot", [False, True])
def test_a_replica_that_was_away(sim: Sim, introduces: bool, by_snapshot: bool) -> None:
    sim.introduces = introduces
    three(sim)
    away = sim.stores[3]
    away.crash()
    _, child = sim.split(MIDDLE)
    _, grandchild = sim.split(b"key-0150", child.region_id)
    for region_id, key in ((1, b"key-0001"), (child.region_id, b"key-0120"), (grandchild.region_id, b"key-0199")):
        sim.put({key: b"new"}, region_id=region_id)
    if by_snapshot:
        for store in (sim.stores[1], sim.stores[2]):
            store.db.flush()
            for peer in store.store.hosted():
                peer.log.compact(peer.applied.index)
    away.start()
    for region_id in (1, child.region_id, grandchild.region_id):
        sim.settle(region_id)
        assert away.digest(region_id) == sim.leader(region_id).digest(region_id), region_id
        assert away.peer(region_id).peer_id == sim.leader(region_id).peer(region_id).region.peer_on(3).peer_id
    assert not len(away.store.storage.lost)
    sim.loop.run_for(5)
    assert dict(away.db.scan()) == dict(sim.stores[1].db.scan()), "what lay in a gap is still there"
    away.restart()
    sim.settle(child.region_id)


def test_writes_and_reads_that_wait_learn_where_their_keys_are(sim: Sim) -> None:
    three(sim)
    leader = sim.leader()
    split, ended = sim.start_split(MIDDLE)
    answers: dict[bytes, list[Any]] = {}
    for key in (b"key-0001", b"key-0150"):
        answers[key] = sim.submit(leader, write=True, commands=command.pack_puts([(key, b"new")]))
    scan = sim.submit(leader, write=False, commands=command.pack_scan(b"", b"", 0))
    sim.loop.run_until(lambda: bool(ended) and all(answers.values()) and bool(scan))
    assert ended == [None]
    for key in answers:  # none had been proposed, and the error tells the client where to retry
        error = answers[key][0][0]
        assert isinstance(error, EpochNotMatch)
        assert [region.region_id for region in error.regions] == [1, split.child_id]
    error, results, _ = scan[0]  # all or nothing, as the caller continues after the range that it knew
    assert isinstance(error, EpochNotMatch) or len(command.unpack_results(results)[0][0]) == len(PLAIN)
    assert sim.get([b"key-0150"], region_id=split.child_id) == [b"value-150"]


@pytest.mark.parametrize("restarted", [False, True])
def test_who_knows_an_old_region_is_told_of_all_its_parts(sim: Sim, restarted: bool) -> None:
    three(sim)
    old = sim.leader().peer().region.epoch
    _, child = sim.split(MIDDLE)
    _, grandchild = sim.split(b"key-0150", child.region_id)
    _, lower = sim.split(b"key-0050")
    if restarted:
        sim.settle()
        for store in sim.stores.values():
            store.restart()
    with pytest.raises(EpochNotMatch) as caught:
        sim.call(sim.leader(), write=False, commands=command.pack_gets([b"k"]), epoch=old)
    assert {region.region_id for region in caught.value.regions} == {
        1,
        child.region_id,
        grandchild.region_id,
        lower.region_id,
    }
