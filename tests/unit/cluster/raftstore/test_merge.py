"""Tests of region merges: in both directions, with crashes at each step, by snapshot, and under reads and writes."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from nokv._ext.cluster import command
from nokv.cluster.raftstore.plans.membership import MembersMissing
from nokv.cluster.raftstore.plans.merge import MergeStep, decode_merge_entry
from nokv.errors import Busy, EpochNotMatch, PreconditionFailed, UsageError
from nokv.rpc.region import RegionEpoch
from tests.counts import sampled
from tests.unit.cluster.raftstore.three_stores import MIDDLE, three

from .sim import Sim, SimStore


@pytest.fixture
def sim(tmp_path: Path) -> Iterator[Sim]:
    sim = Sim(tmp_path)
    yield sim
    sim.check()
    sim.close()


def agree(sim: Sim, region_id: int, values: dict[bytes, bytes]) -> None:
    """Assert that the region contains `values`, that all its replicas are equal, and that no replica is
    marked as lost.
    """
    assert sim.get(list(values), region_id=region_id) == list(values.values())
    sim.settle(region_id)
    assert len({store.digest(region_id) for store in sim.stores.values()}) == 1
    for store in sim.stores.values():
        assert not len(store.store.storage.lost)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("left", [True, False])
def test_a_merge_keeps_everything(sim: Sim, left: bool) -> None:
    three(sim)
    _, child = sim.split(MIDDLE)
    low = sim.put({b"key-0001": b"low"})
    high = sim.put({b"key-0150": b"high"}, region_id=child.region_id)
    target, source = (1, child.region_id) if left else (child.region_id, 1)
    before = sim.loop.clock.monotonic_ns()
    region = sim.merge(target, source)
    assert (sim.loop.clock.monotonic_ns() - before) / 1e6 < 500
    assert (region.region_id, region.start_key, region.end_key) == (target, b"", b"")
    assert region.epoch == RegionEpoch(5, 4)
    agree(sim, target, {b"key-0001": b"low", b"key-0150": b"high", b"key-0002": b"value-2"})
    assert sim.put({b"key-0001": b"later"}, region_id=target) > max(low, high)
    sim.loop.run_until(lambda: not any(store.hosts(source) for store in sim.stores.values()))
    for store in sim.stores.values():
        assert [peer.region_id for peer in store.store.hosted()] == [target]


def test_who_knows_the_old_region_is_told_of_the_new_one(sim: Sim) -> None:
    three(sim)
    _, child = sim.split(MIDDLE)
    region = sim.merge(1, child.region_id)
    for restarted in (False, True):
        if restarted:
            sim.leader().restart()
        with pytest.raises(EpochNotMatch) as caught:
            sim.call(
                sim.leader(),
                write=False,
                commands=command.pack_gets([b"k"]),
                epoch=child.epoch,
                region_id=child.region_id,
            )
        assert caught.value.regions == (region,)


def test_a_replica_that_does_not_follow_calls_the_merge_off(sim: Sim) -> None:
    three(sim)
    _, child = sim.split(MIDDLE)
    at = sim.lead_both(1, child.region_id)
    plan, ended = sim.plan_merge(at, 1, child.region_id), []
    away = next(store_id for store_id in sim.stores if store_id != at.store_id)
    sim.network.partition([away], [store_id for store_id in sim.stores if store_id != away])
    at.store.topology.propose(plan, plan.target.region_id, 10_000, lambda error, region: ended.append(error))
    sim.loop.run_until(lambda: at.peer(child.region_id).applier.frozen is not None)
    with pytest.raises(Busy, match="become a part"):
        sim.call(at, write=True, commands=command.pack_puts([(b"key-0150", b"x")]), region_id=child.region_id)
    sim.loop.run_until(lambda: bool(ended))
    assert f"region {child.region_id} on {away} do not follow" in str(ended[0])
    sim.loop.run_until(lambda: at.peer(child.region_id).applier.frozen is None)
    assert sim.put({b"key-0150": b"new"}, region_id=child.region_id)
    sim.network.heal()
    assert sim.merge(1, child.region_id).end_key == b""
    agree(sim, 1, {b"key-0150": b"new"})


def freeze_apart(sim: Sim, *, target_is_quiet: bool = False):
    """Return the leader of a frozen source, and the store that leads its target and needs the source's snapshot."""
    three(sim)
    _, child = sim.split(MIDDLE)
    at = sim.lead_both(1, child.region_id)
    source, plan, ended = at.peer(child.region_id), sim.plan_merge(at, 1, child.region_id), []
    away = next(store for store in sim.stores.values() if store is not at)
    sim.network.partition([away.store_id], [store_id for store_id in sim.stores if store_id != away.store_id])
    with pytest.MonkeyPatch.context() as held:
        held.setattr("nokv.cluster.raftstore.topology.merges.Merges._resolve_frozen", lambda *_: None)
        at.store.topology.propose(plan, 1, 10_000, lambda error, region: ended.append(error))
        sim.loop.run_until(lambda: bool(ended))
        at.db.flush()
        source.log.compact(source.applied.index)
        sim.network.heal()
        sim.put({b"key-0050": b"low"})
        sim.settle()
        source.host.transfer_leader(1, away.peer().peer_id)
        sim.loop.run_until(lambda: away.peer().serves_own_term and at.peer().raw.quiet == target_is_quiet)
    assert source.is_leader and source.applier.frozen is not None
    return source, away


@pytest.mark.parametrize("target_is_quiet", [False, True])
def test_a_source_thaws_although_the_targets_leader_needs_its_snapshot(sim: Sim, target_is_quiet: bool) -> None:
    source, _ = freeze_apart(sim, target_is_quiet=target_is_quiet)
    sim.loop.run_until(lambda: source.applier.frozen is None)
    sim.put({b"key-0150": b"new"}, region_id=source.region_id)
    agree(sim, source.region_id, {b"key-0150": b"new"})


def test_requests_for_a_target_that_cannot_be_handed_over_seldom_stop_its_writes(sim: Sim) -> None:
    source, away = freeze_apart(sim)
    stopped = 0
    with pytest.MonkeyPatch.context() as held:
        held.setattr("nokv.cluster.raft.replication.Replication._send_timeout_now", lambda *_: None)
        for _ in range(200):
            sim.loop.run_for(0.1)
            stopped += bool(away.peer().raw.state.lead_transferee)
    assert 0 < stopped <= 30
    sim.loop.run_until(lambda: source.applier.frozen is None)


def test_what_cannot_be_merged(sim: Sim) -> None:
    three(sim)
    _, middle = sim.split(MIDDLE)
    _, high = sim.split(b"key-0150", middle.region_id)
    at = sim.lead_both(1, high.region_id)
    sim.lead_both(1, middle.region_id)
    topology = at.store.topology
    with pytest.raises(UsageError, match="not neighbours"):
        topology.plan_merge(1, high.region_id)
    with pytest.raises(UsageError, match="itself"):
        topology.plan_merge(1, 1)
    other = next(store for store in sim.stores.values() if store is not at)
    other.crash()
    sim.loop.run_for(3)
    with pytest.raises(MembersMissing, match=rf"do not answer, or lag behind: {other.store_id}"):
        topology.plan_merge(1, middle.region_id)
    other.start()
    sim.loop.run_for(3)
    sim.remove(sim.leader().peer().region.peer_on(other.store_id).peer_id)  # type: ignore[union-attr]
    with pytest.raises(PreconditionFailed, match=r"region 1 lives on stores .*, and region \d+ on stores 1, 2, 3"):
        topology.plan_merge(1, middle.region_id)
    assert len(sim.leader(middle.region_id).store.hosted()) == 3


def settled(sim: Sim) -> list[int]:
    """Wait until every store hosts the same regions, each with a leader and none frozen, and return their ids."""

    def same() -> bool:
        found = [
            {peer.region_id: peer.applier.frozen for peer in store.store.hosted()} for store in sim.stores.values()
        ]
        leaderless = any(store.store.leaders.leaderless() for store in sim.stores.values())
        return not leaderless and all(one == found[0] for one in found) and not any(found[0].values())

    sim.loop.run_until(same)
    return sorted(peer.region_id for peer in sim.stores[1].store.hosted())


def frozen_at(at: SimStore, source: int) -> bool:
    return not at.hosts(source) or at.peer(source).applier.frozen is not None


STEPS: dict[str, Callable[[Sim, SimStore, int], bool]] = {
    "proposed": lambda sim, at, source: True,
    "frozen": lambda sim, at, source: frozen_at(at, source),
    "frozen everywhere": lambda sim, at, source: all(frozen_at(store, source) for store in sim.stores.values()),
    "merged": lambda sim, at, source: not at.hosts(source),
    "merged everywhere": lambda sim, at, source: not any(store.hosts(source) for store in sim.stores.values()),
}


@pytest.mark.sample(1)
@pytest.mark.parametrize("flushed", sampled(["never", "before", "then"], 3))
@pytest.mark.parametrize("who", ["leader", "follower", "all"])
@pytest.mark.parametrize("step", list(STEPS))
def test_a_store_dies_after_each_step(sim: Sim, step: str, who: str, flushed: str) -> None:
    """The engine restarts from its last flush, which was before the split, before the merge, or just
    before the crash.
    """
    three(sim)
    for store in sim.stores.values():
        store.db.flush()
        store.store.events._flush_soon = lambda: None  # type: ignore[method-assign]
    _, child = sim.split(MIDDLE)
    source = child.region_id
    values = {b"key-0050": b"low", b"key-0150": b"high"}
    sim.put({b"key-0050": b"low"})
    sim.put({b"key-0150": b"high"}, region_id=source)
    if flushed == "before":
        for store in sim.stores.values():
            store.db.flush()
    at = sim.lead_both(1, source)
    sim.start_merge(1, source)
    with pytest.MonkeyPatch.context() as held:
        if step == "frozen everywhere":  # otherwise followers see the merge before they apply the freeze
            held.setattr("nokv.cluster.raftstore.topology.merges.Merges._go_on", lambda *_: None)
        sim.loop.run_until(lambda: STEPS[step](sim, at, source))
    if step == "merged everywhere":
        values[b"key-0160"] = b"after"
        sim.put({b"key-0160": b"after"})
    others = [store for store in sim.stores.values() if store is not at]
    dying = {"leader": [at], "follower": others[:1], "all": [at, *others]}[who]
    for store in dying:
        if flushed == "then":
            store.db.flush()
            store.store.cut_logs()
        store.crash()
    if len(dying) == 1:
        sim.loop.run_for(2)
    for store in dying:
        store.start()
    regions = settled(sim)
    assert regions in ([1], [1, source])
    if step.startswith("merged"):
        assert regions == [1]
    for key, value in values.items():
        holder = 1 if regions == [1] or key < MIDDLE else source
        agree(sim, holder, {key: value})
    if regions != [1]:
        sim.merge(1, source)
        agree(sim, 1, values)


@pytest.mark.sample(1)
@pytest.mark.parametrize("left", [True, False])
def test_a_replica_that_is_behind_gets_a_snapshot_of_both_parts(sim: Sim, left: bool) -> None:
    """The store's replica of the source is removed in the same step, even if the region has been split again since."""
    three(sim)
    _, child = sim.split(MIDDLE)
    target, source = (1, child.region_id) if left else (child.region_id, 1)
    at = sim.lead_both(target, source)
    away = next(store for store in sim.stores.values() if store is not at)
    plan, ended = sim.plan_merge(at, target, source), []
    at.store.topology.propose(plan, plan.target.region_id, 10_000, lambda error, region: ended.append(error))
    with pytest.MonkeyPatch.context() as held:  # or followers see the merge before they apply the freeze
        held.setattr("nokv.cluster.raftstore.topology.merges.Merges._go_on", lambda *_: None)
        sim.loop.run_until(lambda: all(frozen_at(store, source) for store in sim.stores.values()))
    assert away.hosts(source)
    away.crash()
    sim.loop.run_until(lambda: bool(ended))
    assert ended == [None]
    sim.put({b"key-0050": b"low", b"key-0150": b"high"}, region_id=target)
    _, again = sim.split(b"key-0120", target)
    for store in sim.stores.values():
        if store is not away:
            store.db.flush()
            for peer in store.store.hosted():
                peer.log.compact(peer.applied.index)
    sim.introduces = True
    away.start()
    assert settled(sim) == sorted([target, again.region_id])
    agree(sim, target, {b"key-0050": b"low"})
    agree(sim, again.region_id, {b"key-0150": b"high"})
    assert away.store.snapshots.installs >= 2
    away.restart()
    assert settled(sim) == sorted([target, again.region_id])
    assert not away.raftlog.has_group(source)


def test_a_replica_whose_neighbour_is_damaged_is_lost_and_the_others_go_on(sim: Sim) -> None:
    three(sim)
    _, child = sim.split(MIDDLE)
    source = child.region_id
    sim.put({b"key-0150": b"old"}, region_id=source)
    sim.settle(source)
    for store in sim.stores.values():
        store.db.flush()
        store.store.events._flush_soon = lambda: None  # type: ignore[method-assign]
    sim.put({b"key-0150": b"high"}, region_id=source)
    sim.merge(1, source)
    sim.loop.run_until(lambda: not any(store.hosts(source) for store in sim.stores.values()))
    hurt = next(store for store in sim.stores.values() if store is not sim.leader())
    hurt.raftlog.remove(source)
    hurt.restart()
    sim.put({b"key-0160": b"after"})
    sim.loop.run_until(lambda: len(hurt.store.storage.lost) == 2)
    assert not hurt.store.hosted()
    assert sim.get([b"key-0150", b"key-0160"]) == [b"high", b"after"]
    for lost in list(hurt.store.storage.lost):
        hurt.store.replicas.leave(lost)
    hurt.delete_outdated()
    sim.loop.run_for(2)
    assert not len(hurt.store.storage.lost) and not list(hurt.db.scan())


def test_a_replica_that_was_removed_before_the_merge_finds_out(sim: Sim) -> None:
    three(sim)
    _, child = sim.split(MIDDLE)
    at = sim.lead_both(1, child.region_id)
    away = next(store for store in sim.stores.values() if store is not at)
    away.crash()
    sim.loop.run_for(3)
    for region_id in (1, child.region_id):
        at = sim.leader(region_id)
        topology, ended = at.store.topology, []
        gone = at.peer(region_id).region.peer_on(away.store_id)
        assert gone is not None
        change = topology.plan_removal(region_id, gone.peer_id)
        topology.propose(change, region_id, 5_000, lambda error, region, ended=ended: ended.append(error))
        sim.loop.run_until(lambda ended=ended: bool(ended))
        assert ended == [None]
    sim.merge(1, child.region_id)
    away.start()
    other = sim.leader().store
    end = other.storage.merged.end_of(child.region_id)
    assert end is not None and end[1] == 1
    away.store.replicas.peer_was_merged(*end)
    assert not away.hosts(child.region_id) and away.hosts(1)
    away.store.replicas.peer_was_removed(sim.leader().peer().region)
    assert not away.store.hosted()
    sim.loop.run_for(2)
    assert away.store.storage.outdated and list(away.db.scan())
    away.delete_outdated()
    assert not list(away.db.scan())


def test_a_merge_that_is_in_the_log_comes_although_its_maker_has_died(sim: Sim) -> None:
    """The source gets a new leader before the target does. It must accept no writes, because they would be lost."""
    three(sim)
    _, child = sim.split(MIDDLE)
    source = child.region_id
    at = sim.lead_both(1, source)
    others = [store for store in sim.stores.values() if store is not at]
    sim.start_merge(1, source)

    def has_merge(store: SimStore) -> bool:
        log = store.raftlog.group(1)
        found = decode_merge_entry(log.entries(log.last_index(), log.last_index() + 1, 1 << 20)[0].data)
        return found is not None and found.step is MergeStep.MERGE

    sim.loop.run_until(lambda: all(has_merge(store) for store in others))
    assert all(store.hosts(source) for store in others)
    at.crash()
    written: dict[bytes, bytes] = {}
    led = 0
    for number in range(500):
        sim.loop.run_for(0.01)
        for store in others:
            if not store.hosts(source):
                continue
            if number < 300:
                store.peer(1).raw.state.election_elapsed = 0  # delay the target's election
            peer = store.peer(source)
            led += peer.serves_own_term
            if peer.serves_own_term:
                key = b"key-%04d" % (100 + number % 100)
                answer = sim.submit(store, write=True, commands=command.pack_puts([(key, b"new")]), region_id=source)
                sim.loop.run_for(0.01)
                if answer and answer[0][0] is None:
                    written[key] = b"new"
    assert led > 10
    at.start()
    assert settled(sim) == [1]
    agree(sim, 1, {b"key-0150": b"value-150"} | written)


def test_a_busy_region_does_not_stay_frozen_until_a_tick(sim: Sim, monkeypatch: pytest.MonkeyPatch) -> None:
    three(sim)
    _, child = sim.split(MIDDLE)
    at = sim.lead_both(1, child.region_id)
    plan, ended = sim.plan_merge(at, 1, child.region_id), []
    monkeypatch.setattr("nokv.cluster.raftstore.topology.merges.Merges.tick", lambda _: None)  # no tick may help
    sim.put({b"key-0150": b"new"}, region_id=child.region_id)
    at.store.topology.propose(plan, plan.target.region_id, 10_000, lambda error, region: ended.append(error))
    sim.loop.run_for(0.05)
    assert ended == [None]
