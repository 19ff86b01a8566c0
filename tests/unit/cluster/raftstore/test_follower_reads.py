"""A follower either answers a read with data as fresh as the leader's or rejects it."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from nokv._ext.cluster import command
from nokv.cluster.raftstore.replica import reads, request_queue
from nokv.errors import Busy, DeadlineExceeded, EpochNotMatch, NotLeader
from nokv.rpc.region import Peer, PeerRole, RegionEpoch
from tests.unit.cluster.raftstore.sim import Sim, SimStore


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


def read(sim: Sim, at: SimStore, key: bytes = b"k", **more: Any) -> Any:
    answer = sim.call(at, write=False, commands=command.pack_gets([key]), follower=True, **more)
    return command.unpack_results(answer[0])[0]


def questions(store: SimStore) -> list[bytes]:
    """Return a list that collects the contexts of the ReadIndex requests that this store makes from now on."""
    asked: list[bytes] = []
    ask = store.store.host.read_index

    def count(region_id: int, context: bytes) -> None:
        asked.append(context)
        ask(region_id, context)

    store.store.host.read_index = count  # type: ignore[method-assign]
    return asked


def test_a_follower_sees_every_write_that_had_returned(sim: Sim) -> None:
    for n in range(30):
        sim.put({b"k": b"%d" % n})
        assert read(sim, sim.stores[2 + n % 2]) == b"%d" % n


def test_reads_of_one_iteration_ask_once(sim: Sim) -> None:
    follower = sim.stores[2]
    asked = questions(follower)
    get = command.pack_gets([b"k"])
    answers = [sim.submit(follower, write=False, commands=get, follower=True) for _ in range(20)]
    sim.loop.run_until(lambda: all(answers))
    assert [command.unpack_results(answer[0][1]) for answer in answers] == [[b"0"]] * 20
    assert len(asked) == 1


def test_only_who_asked_for_it_is_answered_by_a_follower(sim: Sim) -> None:
    with pytest.raises(NotLeader) as caught:
        sim.get([b"k"], at=sim.stores[2])
    assert caught.value.leader == Peer(101, 1)
    with pytest.raises(NotLeader):
        sim.call(sim.stores[2], write=True, commands=command.pack_puts([(b"k", b"1")]), follower=True)
    assert read(sim, sim.stores[1]) == b"0"  # the leader answers these, too


def test_a_learner_refuses(sim: Sim) -> None:
    store = sim.empty(4)
    addresses = {n: f"store-{n}" for n in (1, 2, 3)}
    peer = Peer(401, 4, PeerRole.LEARNER)
    store.store.new_replicas.prepare_target(sim.leader().peer().region, peer, addresses)
    sim.add_learner(peer, "store-4")
    sim.loop.run_until(store.hosts)
    sim.settle()
    with pytest.raises(NotLeader):
        read(sim, store)


def test_a_quiet_group_wakes_for_it(sim: Sim) -> None:
    sim.loop.run_until(lambda: all(store.peer().raw.quiet for store in sim.stores.values()))
    assert read(sim, sim.stores[3]) == b"0"
    sim.loop.run_until(lambda: all(store.peer().raw.quiet for store in sim.stores.values()))


def test_a_follower_that_is_cut_off_refuses_in_time(sim: Sim) -> None:
    sim.network.partition([3], [1, 2])
    sim.put({b"k": b"1"})
    began = sim.loop.clock.monotonic_ns()
    with pytest.raises(DeadlineExceeded):
        read(sim, sim.stores[3])
    assert sim.loop.clock.monotonic_ns() - began < 2 * request_queue.FOLLOWER_WAIT_NS
    sim.loop.run_until(lambda: sim.stores[3].peer().leader is None)
    with pytest.raises(NotLeader):
        read(sim, sim.stores[3])
    sim.network.heal()
    sim.loop.run_until(lambda: sim.stores[3].peer().leader is not None)
    assert read(sim, sim.stores[3]) == b"1"


def test_a_follower_that_is_far_behind_refuses_at_once(sim: Sim, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reads, "FOLLOWER_LAG_MAX", -1)
    with pytest.raises(Busy, match="0 entries behind"):
        read(sim, sim.stores[2])
    assert sim.get([b"k"]) == [b"0"]


def test_another_leader_does_not_answer_the_questions_to_the_last(sim: Sim) -> None:
    sim.network.partition([1], [2, 3])
    answer = sim.submit(sim.stores[2], write=False, commands=command.pack_gets([b"k"]), follower=True)
    sim.stores[3].host.campaign(1)
    sim.loop.run_until(lambda: bool(answer))
    assert isinstance(answer[0][0], (NotLeader, DeadlineExceeded))
    sim.network.heal()
    sim.loop.run_until(lambda: sim.stores[1].peer().leader is not None)
    assert read(sim, sim.stores[1]) == b"0"


def test_a_timestamp_that_no_leader_has_fixed(sim: Sim) -> None:
    """A write may still commit below that timestamp, and a second read would then see more than the first."""
    later = sim.put({b"k": b"1"}) + 1000
    with pytest.raises(NotLeader):
        read(sim, sim.stores[2], read_ts=later)
    assert sim.get([b"k"], ts=later) == [b"1"]
    assert read(sim, sim.stores[2], read_ts=later) == b"1"
    assert sim.put({b"k": b"2"}) > later
    assert read(sim, sim.stores[3], read_ts=later) == b"1"
    assert read(sim, sim.stores[3]) == b"2"


def test_the_range_changes_before_the_answer(sim: Sim) -> None:
    """Another region, on other stores, may have written the key in the meantime."""
    follower = sim.stores[2]
    answer = sim.submit(follower, write=False, commands=command.pack_gets([b"k"]), follower=True)
    applier = follower.peer().applier
    before = applier.region
    assert before is not None
    applier.region = replace(before, epoch=RegionEpoch(before.epoch.conf_version, before.epoch.version + 1))
    sim.loop.run_until(lambda: bool(answer))
    applier.region = before
    assert isinstance(answer[0][0], EpochNotMatch)
