"""Long, partial and routine failures in virtual time: the liveness modes, and one scenario for each known kind."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from nokv.cluster.raft import Message, MessageType
from nokv.errors import Indeterminate, Unavailable
from nokv.gateways.etcd.member import snapshots
from nokv.pb.admin_pb2 import RemovePeerRequest
from nokv.rpc.http2.status import RpcError
from tests.counts import rest_at_night
from tests.sim import etcd_liveness
from tests.sim.cluster.clients import connect
from tests.sim.cluster.liveness import LIVENESS_MUTANTS, LivenessSim
from tests.sim.cluster.status import status
from tests.sim.control.disks import copied
from tests.sim.control.mutants import planted
from tests.sim.etcd_world import EtcdWorld
from tests.sim.outages import hold_snapshots, holder_and_standby, in_cluster, leaders, restart, transact
from tests.sim.outsiders import stutter
from tests.sim.values import Violation


def cut(sim: LivenessSim, ones: Any, others: Any) -> None:
    sim.links.blocked |= {
        pair for a in ones for b in others for pair in ((a.node_id, b.node_id), (b.node_id, a.node_id))
    }


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("timeout_s", [0.5, 5.0])
def test_old_and_new_clients_get_past_a_frozen_coordinator(timeout_s: float) -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        holder, standby = sorted(sim.coordinators, key=lambda each: not each.serving())
        holder.life.pause()
        while not standby.serving():
            await asyncio.gather(db.timestamp(timeout_s=timeout_s), return_exceptions=True)
        await asyncio.sleep(3)
        new = connect(sim.rpc, sim.judge, [holder.config.address, standby.config.address], sim._rng())
        for client in (db, new):
            await transact(client, timeout_s=timeout_s)

    in_cluster(script)


@pytest.mark.sample(1)
@pytest.mark.parametrize("call", ["get", "put", "transaction"])
def test_a_frozen_leader_costs_a_client_only_the_election(call: str) -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        now = asyncio.get_running_loop().time
        store = next(store for store, peer in sim.operator.leaders() if peer.region.contains(b"0-a"))
        async with db.transaction(timeout_s=30) as txn:
            txn.put(b"0-b", await txn.get(b"0-a"))
            if call == "transaction":
                began = store.life.pause() or now()
        if call != "transaction":
            began = store.life.pause() or now()
        if call == "put":
            with pytest.raises(Indeterminate, match="another store leads"):
                await db.put(b"0-b", b"2", timeout_s=30)
            await db.put(b"0-b", b"1")
        assert await db.get(b"0-b", timeout_s=30) == b"1"
        assert now() - began < 2.6

    in_cluster(script)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("call", ["get", "put", "new client"])
def test_a_client_that_cannot_reach_the_leader_has_the_leadership_moved(call: str) -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        now = asyncio.get_running_loop().time
        cut(sim, [sim.judge], [store for store, peer in sim.operator.leaders() if peer.region.contains(b"0-a")])
        began = now()
        if call == "new client":
            db = connect(sim.rpc, sim.judge, sim.coordinator_addresses, sim._rng())
        if call == "put":
            with pytest.raises(Indeterminate, match="another store leads"):
                await db.put(b"0-a", b"1", timeout_s=30)
        assert await db.get(b"0-a", timeout_s=30) == b"1"
        assert now() - began < 3
        await transact(db, timeout_s=5)

    in_cluster(script)


@pytest.mark.long(ci=True)
def test_a_client_that_cannot_reach_the_lease_holder_gets_timestamps_through_the_standby() -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        holder, standby = sorted(sim.coordinators, key=lambda each: not each.serving())
        cut(sim, [sim.judge], [holder])
        new = connect(sim.rpc, sim.judge, [standby.config.address, holder.config.address], sim._rng())
        for client in (db, new, db, new):
            await transact(client, timeout_s=2)
        assert holder.serving()
        sim.links.blocked.clear()
        standby.life.pause()
        await transact(db, timeout_s=0.2)  # The client has not got used to the detour.

    in_cluster(script)


def test_a_client_keeps_its_route_through_an_election_without_a_coordinator() -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        await db.put(b"key", b"before")
        leader = next(store for store, peer in sim.operator.leaders() if peer.region.contains(b"key"))
        for process in (*sim.coordinators, leader):
            process.kill()
        assert await db.get(b"key", timeout_s=20) == b"before"
        await db.put(b"key", b"after", timeout_s=20)

    in_cluster(script)


@pytest.mark.long(ci=True)
def test_a_write_waits_for_a_silent_store_that_still_leads() -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        for store in sim.stores:
            store.life.pause()
        write = asyncio.ensure_future(db.put(b"0-a", b"2", timeout_s=30))
        await asyncio.sleep(6)
        assert not write.done()
        for store in sim.stores:
            store.life.resume()
        await write

    in_cluster(script)


@pytest.mark.long(ci=True)
def test_a_client_waits_for_a_distant_coordinator_beside_a_frozen_one() -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        holder, standby = sorted(sim.coordinators, key=lambda each: not each.serving())
        standby.life.pause()
        new = connect(sim.rpc, sim.judge, [standby.config.address, holder.config.address], sim._rng())
        holder.life.pause()
        sim.loop.call_later(1.2, holder.life.resume)
        assert await new.timestamp(timeout_s=2.5)

    in_cluster(script)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("idle", [False, True])
def test_a_store_without_a_coordinator_hands_its_regions_over(idle: bool) -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        store = min(leaders(sim), key=lambda each: each.node_id)
        cut(sim, [store], sim.coordinators)
        for _ in range(14 if idle else 8):
            await asyncio.gather(*([] if idle else [db.put(b"0-a", b"1")]), asyncio.sleep(0.5))
        assert store not in leaders(sim)
        await transact(db)

    in_cluster(script)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("hidden", [0, 1])
def test_a_leadership_finds_the_store_that_reaches_both_the_clients_and_a_coordinator(hidden: int) -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        leading, peer = next(pair for pair in sim.operator.leaders() if pair[1].region.contains(b"0-a"))
        others = [store for store in sim.stores if store is not leading and peer.region.peer_on(store.node_id)]
        unreachable, fit = others[hidden], others[1 - hidden]
        cut(sim, [leading], sim.coordinators)
        cut(sim, [unreachable], [sim.judge, fit])  # so the client can only send the leadership back where it came from
        for _ in range(20):
            await asyncio.gather(transact(db), asyncio.sleep(1), return_exceptions=True)
        assert [store for store, peer in sim.operator.leaders() if peer.region.contains(b"0-a")] == [fit]
        await transact(db, timeout_s=20)

    in_cluster(script)


@pytest.mark.long(ci=True)
def test_no_leader_moves_while_no_store_has_a_coordinator() -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        before = {(peer.region_id, peer.term) for _, peer in sim.operator.leaders()}
        for coordinator in sim.coordinators:
            coordinator.life.pause()
        for _ in range(30):
            await asyncio.gather(db.put(b"0-a", b"1"), asyncio.sleep(0.5))
        for coordinator in sim.coordinators:
            coordinator.life.resume()
        await asyncio.sleep(15)
        assert {(peer.region_id, peer.term) for _, peer in sim.operator.leaders()} == before

    in_cluster(script)


@pytest.mark.long(ci=True)
def test_no_leader_moves_while_its_store_reconnects_after_an_outage() -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        before = {(peer.region_id, peer.term) for _, peer in sim.operator.leaders()}
        late = next(store for store, peer in sim.operator.leaders() if peer.region.contains(b"0-a"))
        gate, others = late.node.store.timestamps.gate, [store for store in sim.stores if store is not late]

        async def refuse(timeout_s: float) -> None:  # as a channel does between two attempts to connect
            raise Unavailable("connection refused")

        oracle, gate._oracle = gate._oracle, SimpleNamespace(write_timestamp=refuse)
        gate.probe()
        cut(sim, sim.stores, sim.coordinators)
        await asyncio.sleep(2.5)
        newest = max(store.node.store.timestamps.newest for store in others)
        sim.links.blocked -= {pair for pair in sim.links.blocked if late.node_id not in pair}
        while max(store.node.store.timestamps.newest for store in others) == newest:
            await asyncio.sleep(0.01)
        await asyncio.sleep(1.3)
        assert gate.unreachable
        sim.links.blocked.clear()
        gate._oracle = oracle
        await asyncio.sleep(5)
        assert {(peer.region_id, peer.term) for _, peer in sim.operator.leaders()} == before

    in_cluster(script)


@pytest.mark.long(ci=True)
def test_a_coordinator_that_cannot_reach_the_leading_meta_root_gets_the_lease() -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        cut(sim, [root for root in sim.roots if root.leads], sim.coordinators)
        await asyncio.sleep(12)
        await transact(db)

    in_cluster(script)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("trouble", ["deaf", "cut off from the stores", "unheard by the stores", "stalling"])
def test_a_lease_holder_that_can_only_renew_is_replaced(trouble: str) -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        holder, standby = sorted(sim.coordinators, key=lambda each: not each.serving())
        if trouble == "deaf":
            sim.links.blocked |= {(root.node_id, holder.node_id) for root in sim.roots}
        elif trouble == "unheard by the stores":
            sim.links.blocked |= {(holder.node_id, store.node_id) for store in sim.stores}
        elif trouble == "stalling":
            stutter(holder, 2.0, sim.random)
        else:
            cut(sim, [holder], sim.stores)
        await asyncio.sleep(12)
        assert standby.serving()
        await transact(db)

    in_cluster(script)


@pytest.mark.long(ci=True)
def test_a_lease_holder_that_sees_its_renewals_but_gets_no_answer_is_replaced() -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        holder, standby = sorted(sim.coordinators, key=lambda each: not each.serving())
        leader, mute, other = sorted(sim.roots, key=lambda root: not root.leads)
        cut(sim, [holder], [other])  # So the holder follows the log at `mute`, which cannot ask for the leadership.
        sim.links.blocked |= {(leader.node_id, holder.node_id), (mute.node_id, leader.node_id)}
        await asyncio.sleep(10)
        assert standby.serving()
        await transact(db)

    in_cluster(script)


@pytest.mark.long(ci=True)
def test_a_coordinator_leaves_a_meta_root_that_hears_the_leader_but_no_commit() -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        holder, standby = sorted(sim.coordinators, key=lambda each: not each.serving())
        stale = next(root for root in sim.roots if not root.leads)
        others = [root for root in sim.roots if root is not stale]
        cut(sim, [standby], others)
        await asyncio.sleep(6)  # The standby now follows the log at `stale`.
        sim.links.blocked.clear()
        sim.links.blocked |= {(stale.node_id, root.node_id) for root in others}
        leader, follower = sorted(others, key=lambda root: not root.leads)
        leader.transfer_leader(follower.node_id)  # A new leader does not know how far the log of `stale` reaches.
        await asyncio.sleep(1)
        holder.kill()
        await asyncio.sleep(12)
        await transact(db)

    in_cluster(script)


@pytest.mark.long(ci=True)
def test_a_coordinator_without_a_standby_keeps_its_lease() -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        holder, standby = sorted(sim.coordinators, key=lambda each: not each.serving())
        standby.kill()
        await asyncio.sleep(3)
        cut(sim, [holder], sim.stores)
        for _ in range(100):
            await asyncio.sleep(0.1)
            assert holder.serving()

    in_cluster(script)


@pytest.mark.long(ci=True)
def test_a_planned_hand_over_of_the_lease_hardly_pauses_transactions() -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        async def restart_both() -> None:
            for process in holder_and_standby(sim):  # The second stop comes as soon as the first one has started.
                await restart(sim, process)
                await asyncio.sleep(0.1)
            await asyncio.sleep(1)

        now, restarts = asyncio.get_running_loop().time, asyncio.create_task(restart_both())
        while not restarts.done():
            began = now()
            await transact(db)
            assert now() - began < 0.5
            await asyncio.sleep(0.1)

    in_cluster(script)


@pytest.mark.parametrize("pause_s", rest_at_night([0.5 + step / 8 for step in range(10)], in_gate=1))
def test_a_rolling_restart_of_all_processes_fails_no_call(pause_s: float) -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        async def restart_all() -> None:
            for process in sim.processes.values():
                await restart(sim, process)
                await asyncio.sleep(pause_s)
                while not (await status(sim, sim.coordinator_addresses))["healthy"]:
                    await asyncio.sleep(0.5)

        restarts = asyncio.create_task(restart_all())
        while not restarts.done():
            await transact(db)
            await asyncio.sleep(0.05)
        await restarts

    in_cluster(script)


@pytest.mark.long(ci=True)
def test_stores_date_their_writes_again_before_a_new_lease_holder_serves_clients() -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        async def write() -> None:
            while True:
                await db.put(b"0-a", b"2")
                await asyncio.sleep(0.05)

        holder, standby = holder_and_standby(sim)
        for store in sim.stores:  # With a third address, a store that avoids the new holder always has another choice.
            store.node.control.coordinators.append("stopped:2379")
        writing = asyncio.create_task(write())
        await asyncio.sleep(0)
        holder.kill()
        while not standby.serving():
            await asyncio.sleep(0.01)
        snapshot = await db.snapshot()
        assert await snapshot.get(b"0-a") == b"2"
        writing.cancel()

    in_cluster(script)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("way", ["firewall", "answers lost", "wrong address"])
def test_a_standby_that_the_stores_do_not_reach_leaves_the_lease_to_the_other(way: str, monkeypatch: Any) -> None:
    warnings: list[str] = []
    monkeypatch.setattr(
        "nokv.cluster.coordinator.campaign.log.warning", lambda text, *values: warnings.append(text % values)
    )

    async def script(sim: LivenessSim, db: Any) -> None:
        holder, standby = holder_and_standby(sim)
        if way == "wrong address":
            standby.config = replace(standby.config, advertise_address="nowhere:2379")
        else:
            pairs = {(store.node_id, standby.node_id) for store in sim.stores}
            sim.links.blocked |= pairs if way == "firewall" else {(b, a) for a, b in pairs}
        await restart(sim, standby)
        await asyncio.sleep(8)
        address = standby.node.lease.address
        assert warnings[-1].startswith(f"no store reaches this coordinator at {address}")
        (problem,) = (await status(sim, sim.coordinator_addresses))["problems"]
        assert problem.startswith(f"no store reaches the coordinator at {address}")
        holder.kill()
        while not standby.serving():  # It is better than no coordinator.
            await asyncio.sleep(0.1)
        holder.start()
        await asyncio.sleep(2)
        assert not (await status(sim, [holder.config.address]))["healthy"]
        await asyncio.sleep(12)
        assert holder.serving()
        await transact(db)

    in_cluster(script)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize(("to_holder", "to_standby"), [(0, 0), (1, 1), (2, 2), (1, 3), (0, 1)])
def test_the_lease_moves_once_if_the_standby_has_more_stores_and_otherwise_never(
    to_holder: int, to_standby: int
) -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        holder, standby = holder_and_standby(sim)
        era = holder.serving()
        cut(sim, [holder], sim.stores[to_holder:])
        cut(sim, [standby], sim.stores[: len(sim.stores) - to_standby])
        await asyncio.sleep(36)
        lease = sim.checker.state.lease
        assert (lease.holder, lease.era) == ((standby.name, era + 1) if to_standby > to_holder else (holder.name, era))

    in_cluster(script)


@pytest.mark.long(ci=True)
def test_after_a_restart_of_all_the_lease_leaves_a_coordinator_that_started_first_behind_a_firewall() -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        hidden, other = holder_and_standby(sim)
        for process in sim.processes.values():
            process.kill()
        cut(sim, [hidden], [*sim.stores, other, sim.judge])
        for process in (*sim.roots, hidden):
            process.start()
        await asyncio.sleep(19)  # Its offers have been declined so far.
        for process in (other, *sim.stores):
            process.start()
        await asyncio.sleep(20)
        assert other.serving()
        await transact(db)

    in_cluster(script)


@pytest.mark.long(ci=True)
def test_the_status_is_not_healthy_if_clients_get_timestamps_but_the_stores_do_not() -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        cut(sim, sim.stores, sim.coordinators)
        await asyncio.sleep(0.5)
        assert (await status(sim, sim.coordinator_addresses))["problems"][0].startswith("a read of region")
        await asyncio.sleep(10)
        assert all(store.node.waits_for() for store in sim.stores)

    in_cluster(script)


@pytest.mark.long(ci=True)
def test_a_store_catches_up_with_one_snapshot_beside_writes_and_is_not_ready_before() -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        leader, peer = next(pair for pair in sim.operator.leaders() if pair[1].region.contains(b"0-a"))
        store = leader.node.store
        store.runtime.options = type(store.runtime.options)(log_entries_max=20, log_entries_slack=2)
        late = next(each for each in sim.stores if each is not leader and peer.region.peer_on(each.node_id))

        async def write() -> None:
            for _ in range(25):
                await asyncio.gather(db.put(b"0-a", b"1"), asyncio.sleep(0.01))
            store.storage.db.flush()
            store.cut_logs()

        late.kill()
        for _ in range(8):
            await write()
        hold_snapshots(sim.network, 3.0)
        late.start()
        waited = set()
        for _ in range(24):
            await write()
            waited.add(late.node.waits_for().partition(":")[0])
        assert "it is catching up in 1 of its regions" in waited and not late.node.waits_for()
        assert late.node.store.snapshots.installs == 1
        assert peer.log.last_index() - peer.log.first_index() < 40

    in_cluster(script)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("older_copy", [False, True])
def test_a_store_that_missed_a_split_and_its_removal_keeps_its_vote_in_the_other_half(older_copy: bool) -> None:
    """A needless rebuild would leave the new region with two voters. Only an older copy may have forgotten a vote."""

    async def script(sim: LivenessSim, db: Any) -> None:
        leader, peer = next(pair for pair in sim.operator.leaders() if pair[1].region.contains(b"0-a"))
        late = next(each for each in sim.stores if each is not leader and peer.region.peer_on(each.node_id))
        late.kill()
        if older_copy:
            disk = copied(late.disk, 1)
            late.start()
            await asyncio.sleep(3)
            late.kill()
            late.disk = late.files.inner = disk
        await sim.operator.split(leader, peer.region, b"0-a")
        removal = RemovePeerRequest(region_id=peer.region_id, peer_id=peer.region.peer_on(late.node_id).peer_id)
        await sim.operator.call(leader, "RemovePeer", removal)
        await db.put(b"0-a", b"2")
        await asyncio.sleep(1)
        child = next(each for _, each in sim.operator.leaders() if each.region.contains(b"0-a"))
        before = child.region.peer_on(late.node_id)
        late.start()
        await asyncio.sleep(20)
        (own,) = [each for each in late.hosted() if each.region.contains(b"0-a")]
        assert (own.peer_id == before.peer_id) != older_copy

    in_cluster(script)


@pytest.mark.long(ci=True)
def test_a_store_that_missed_a_split_and_its_removal_helps_to_elect_a_leader_for_the_other_half() -> None:
    """It returns after that leader has failed, so only a candidate can tell it about its replica."""

    async def script(sim: LivenessSim, db: Any) -> None:
        leader, peer = next(pair for pair in sim.operator.leaders() if pair[1].region.contains(b"0-a"))
        late = next(each for each in sim.stores if each is not leader and peer.region.peer_on(each.node_id))
        late.kill()
        await sim.operator.split(leader, peer.region, b"0-a")
        removal = RemovePeerRequest(region_id=peer.region_id, peer_id=peer.region.peer_on(late.node_id).peer_id)
        await sim.operator.call(leader, "RemovePeer", removal)
        await db.put(b"0-a", b"2")
        await asyncio.sleep(1)  # This is virtual time, in which the other follower applies the split.
        next(store for store, each in sim.operator.leaders() if each.region.contains(b"0-a")).kill()
        late.start()
        assert await db.get(b"0-a", timeout_s=30) == b"2"
        await db.put(b"0-a", b"3", timeout_s=30)

        # In the half that it has hosted, an outdated candidate must not revive an earlier peer, which has lost its log.
        store, earlier_id = late.node.store, 999
        store.new_replicas.announced(peer.region_id, earlier_id)
        request = Message(type=MessageType.PRE_VOTE, to=earlier_id, sender=peer.peer_id, term=99)
        store.new_replicas.on_unknown_group(leader.node_id, peer.region_id, request)
        assert store.router.find(peer.region_id) is None

    in_cluster(script)


@pytest.mark.long(ci=True)
def test_a_meta_root_catches_up_with_one_snapshot_beside_writes_and_is_not_ready_before() -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        late = next(root for root in sim.roots if not root.leads)
        late.kill()
        for root in sim.roots:
            root.config.checkpoint_every = 4

        async def write() -> None:
            await sim.operator._ids.alloc_id(5000)  # Each call moves the fence.
            await asyncio.sleep(0.2)

        for _ in range(20):
            await write()
        hold_snapshots(sim.network, 3.0)
        late.start()
        waited = set()
        for _ in range(30):
            await write()
            waited.add(late.server.waits_for())
        assert "it is catching up" in waited and not late.server.waits_for()
        assert late.server._host.loop.snapshots_installed == 1

    in_cluster(script)


# -- etcd --------------------------------------------------------------------------------------------------------------
def in_etcd(script: Any, size: int = 3, **options: Any) -> None:
    async def prepared(world: EtcdWorld) -> None:
        await world.whole()
        await world.call(1, "Put", key=b"k", value=b"v")
        await asyncio.sleep(2)
        await script(world)

    EtcdWorld(0, size, **options).run(prepared)


async def stop(world: EtcdWorld, *node_ids: int) -> None:
    for node_id in node_ids:
        world.members[node_id].stop()
        await world.until(lambda node_id=node_id: not world.members[node_id].up)


@pytest.mark.long(ci=True)
def test_a_member_catches_up_with_one_snapshot_beside_writes_and_is_not_ready_before() -> None:
    async def script(world: EtcdWorld) -> None:
        leader = world.leader()
        late = world.members[leader % 3 + 1]
        late.kill()
        late.files = type(late.files)()
        hold_snapshots(world.network, 2.0)
        late.start()
        for _ in range(120):
            await asyncio.gather(world.call(leader, "Put", key=b"k", value=bytes(1000)), asyncio.sleep(0.05))
            node = late.server.node
            assert late.server.waits_for() or node.raft.id in node.machine.applied.membership.voters
        assert world.is_whole() and late.server.node.host.loop.snapshots_installed == 1

    in_etcd(script, log_bytes_max=10_000)


@pytest.mark.long(ci=True)
def test_the_log_that_is_kept_for_a_member_has_a_bound() -> None:
    async def script(world: EtcdWorld) -> None:
        leader = world.leader()
        world.members[leader % 3 + 1].life.pause()
        sizes = []
        for _ in range(150):
            await asyncio.gather(world.call(leader, "Put", key=b"k", value=bytes(1000)), asyncio.sleep(0.05))
            sizes.append(world.members[leader].server.node.directory.log.live_bytes)
        assert max(sizes) < (snapshots.HELD_LOG_FACTOR + 1) * 10_000 and sizes[-1] < 20_000

    in_etcd(script, log_bytes_max=10_000)


@pytest.mark.sample(1)
@pytest.mark.parametrize("clean", [False, True])
@pytest.mark.parametrize("others_run", [1, 2])
def test_a_member_that_was_moved_file_by_file_keeps_its_vote(others_run: int, clean: bool) -> None:
    async def script(world: EtcdWorld) -> None:
        await stop(world, *[3][: 2 - others_run], *[2][:clean])
        world.members[2].kill()
        world.members[2].files = copied(world.members[2].files, 1)
        world.members[2].start()
        await world.until(lambda: world.members[2].running and not world.members[2].server.waits_for(), 5)
        await world.call(2, "Put", key=b"k")
        assert world.members[2].server.node.raft.id == 2

    in_etcd(script)


@pytest.mark.sample(1)
@pytest.mark.parametrize("age", ["a restart", "a minute"])
def test_a_disk_that_was_rolled_back_as_a_whole_does_not_outvote_a_write(age: str) -> None:
    """Only the memory of member 3 reveals the copy."""

    async def script(world: EtcdWorld) -> None:
        second = world.members[2]
        if age == "a restart":
            await stop(world, 2)
        old = second.files.crash_clone("process", seed=1)
        await world.whole()
        if age != "a restart":
            for member in world.members.values():
                member.server.membership._driver._renew_at_s -= 60
        await asyncio.sleep(3)
        world.members[3].kill()
        await world.call(1, "Put", key=b"k", value=b"new")
        world.members[1].kill()
        second.kill()
        second.files = old
        second.start(), world.members[3].start()
        await asyncio.sleep(1)
        with pytest.raises(RpcError, match="timed out"):
            await world.call(3, "Range", key=b"k")
        await world.whole()
        assert (await world.call(2, "Range", key=b"k")).kvs[0].value == b"new"

    in_etcd(script)


@pytest.mark.parametrize("leader_runs", [False, True])
def test_a_copy_that_is_too_new_to_be_recognised_undoes_no_write_that_another_member_has(leader_runs: bool) -> None:
    async def script(world: EtcdWorld) -> None:
        leader = world.leader()
        restored, third = (world.members[one] for one in world.ids if one != leader)
        old = restored.files.crash_clone("process", seed=1)
        if leader_runs:
            third.kill()
        await world.call(leader, "Put", key=b"k", value=b"new")
        await asyncio.sleep(0.2)
        if not leader_runs:
            world.members[leader].kill()
        restored.kill()
        restored.files = old
        restored.start()
        if leader_runs:
            third.start()
        await world.until(lambda: restored.running and not restored.server.waits_for())
        await asyncio.sleep(3)
        assert (await world.call(restored.node_id, "Range", key=b"k")).kvs[0].value == b"new"

    in_etcd(script)


def test_all_disks_are_rolled_back_to_different_times() -> None:
    async def script(world: EtcdWorld) -> None:
        old = {}
        for node_id in world.ids:
            old[node_id] = copied(world.members[node_id].files, 1)
            await stop(world, node_id)
            await world.whole()
            await asyncio.sleep(2)
        for node_id, member in world.members.items():
            member.kill()
            member.files = old[node_id]
        await world.whole()
        assert (await world.call(2, "Range", key=b"k")).kvs[0].value == b"v"

    in_etcd(script)


@pytest.mark.parametrize(("tick_s", "one_way_s"), [(0.5, 2.0), (0.1, 0.6)])
def test_distant_members_form_a_cluster(tick_s: float, one_way_s: float) -> None:
    """A question takes several round trips on a new connection, which the delay of `links` stands for."""

    async def script(world: EtcdWorld) -> None:
        world.links.delay_s, world.network.delay_s = (one_way_s, one_way_s), (0.2, 0.2)
        await world.whole()
        await world.call(1, "Put", key=b"k")

    EtcdWorld(0, 3, tick_interval_s=tick_s).run(script)


# -- the liveness modes -----------------------------------------------------------------------------------------------
@pytest.mark.timeout(900)
@pytest.mark.parametrize("first", rest_at_night(range(0, 40, 10), in_gate=1))
def test_the_core_of_a_cluster_serves(first: int) -> None:
    for seed in range(first, first + 10):
        print(f"replay: python -m tests.sim liveness --seeds {seed}")
        LivenessSim(seed).run()


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("seed", [180, 229, 446, 798840002])
def test_a_seed_that_found_a_fault(seed: int) -> None:
    LivenessSim(seed).run()


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", LIVENESS_MUTANTS)
def test_the_liveness_mode_finds_a_planted_bug(name: str) -> None:
    with pytest.raises(Violation), planted(name, LIVENESS_MUTANTS):
        for seed in range(200):
            LivenessSim(seed).run()


@pytest.mark.timeout(900)
@pytest.mark.parametrize("first", rest_at_night(range(0, 100, 25), in_gate=1))
def test_the_majority_of_an_etcd_cluster_serves(first: int) -> None:
    for seed in range(first, first + 25):
        etcd_liveness.simulate(seed)
