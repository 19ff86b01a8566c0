"""With three real stores, six regions and a real coordinator, leaders that start on one store are spread out."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from typing import cast

import pytest

import nokv
from nokv.cluster.clients.coordinator import CoordinatorClient
from nokv.cluster.coordinator.server import CoordinatorConfig, CoordinatorServer
from nokv.cluster.metaroot.events import RegionBootstrapped
from nokv.cluster.multiraft.raftlog import RaftLog, WalPort
from nokv.cluster.mvcc import MVCC_FAMILIES
from nokv.cluster.raft import ConfState
from nokv.cluster.raftstore.control.cut_off import CutOffLeaders
from nokv.cluster.raftstore.meta.localmeta import RAFT_INIT_INDEX, RAFT_INIT_TERM, ApplyState, LocalMeta, StoreIdent
from nokv.cluster.raftstore.node import StoreConfig, StoreNode
from nokv.engine.directory.mode import CLUSTER, ModeRecord, write_mode
from nokv.env.files import OsFiles
from nokv.rpc.region import Peer, Region
from tests.sim.cluster.clients import connect
from tests.sim.cluster.world import ClusterSim
from tests.support.addresses import free_addresses
from tests.unit.cluster.metaroot.harness import eventually, healthy_services

STORES = (1, 2, 3)
REGIONS = [
    Region(
        n,
        b"" if n == 1 else b"%d" % n,
        b"" if n == 6 else b"%d" % (n + 1),
        peers=tuple(Peer(n * 10 + s, s) for s in STORES),
    )
    for n in range(1, 7)
]


def lay_out(workdir: Path, store_id: int) -> None:
    """Create a store that hosts a replica of every region, as if each had been installed from an empty snapshot."""
    with nokv.open(workdir, wal_retainers=("raft",)) as db:
        for name in MVCC_FAMILIES:
            db.family(name, create=True)
        meta, log = LocalMeta(db, create=True), RaftLog.open(cast(WalPort, db._wal))
        meta.save_ident(StoreIdent(store_id, ""))
        meta.save_converted()
        with meta.durably() as batch:
            for region in REGIONS:
                conf = ConfState(voters=tuple(p.peer_id for p in region.peers))
                state = ApplyState(RAFT_INIT_INDEX, RAFT_INIT_TERM, 1, True, conf)
                meta.put_region(batch, region)
                meta.put_applied(batch, region.region_id, state)
        for region in REGIONS:
            conf = ConfState(voters=tuple(p.peer_id for p in region.peers))
            log.group(region.region_id).initialise(RAFT_INIT_INDEX, RAFT_INIT_TERM, conf)
    write_mode(str(workdir), ModeRecord(CLUSTER, store_id), OsFiles())


async def test_leaders_of_one_store_are_balanced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # On a slow machine, a store may connect to the late coordinator seconds after the others. It would count as cut
    # off, and hand its regions over before the coordinator balances them.
    monkeypatch.setattr(CutOffLeaders, "_is_cut_off", lambda self: False)
    addresses = dict(zip(STORES, free_addresses(3), strict=True))
    (control,) = free_addresses(1)
    async with AsyncExitStack() as stack, asyncio.timeout(60):
        nodes: dict[int, StoreNode] = {}
        for store_id in STORES:
            lay_out(tmp_path / f"s{store_id}", store_id)
            config = StoreConfig(
                workdir=str(tmp_path / f"s{store_id}"),
                store_id=store_id,
                address=addresses[store_id],
                store_addresses=addresses,
                heartbeat_interval_s=0.1,
            )
            node = nodes[store_id] = StoreNode(config, CoordinatorClient([control]))
            await node.start()
            stack.push_async_callback(node.stop)
        for address in addresses.values():
            assert {"nokv.v1.Kv", "nokv.v1.Admin", "grpc.health.v1.Health"} <= await healthy_services(address)

        def led() -> list[int]:
            return [len(node.store.leaders.led()) for node in nodes.values()]

        def all_on_the_first() -> bool:
            for store_id in (2, 3):
                for peer in nodes[store_id].store.leaders.led():
                    nodes[store_id].store.topology.transfer_leader(peer.region_id, peer.region_id * 10 + 1)
            return led() == [6, 0, 0]

        await eventually(all_on_the_first, "store 1 leads everything")
        coordinator = CoordinatorServer(
            CoordinatorConfig("c1", control, workdir=str(tmp_path / "c"), spread_leaders=True)
        )
        await coordinator.start()
        stack.push_async_callback(coordinator.stop)
        client = CoordinatorClient([control])
        stack.push_async_callback(client.close)

        async def registered() -> bool:
            return len((await client.stores_message()).stores) == 3

        await eventually(registered, "the stores are known")
        await client.publish_all([RegionBootstrapped(region) for region in REGIONS])
        await eventually(lambda: led() == [2, 2, 2], "two leaders on each store")
        assert coordinator.node is not None
        scheduler = coordinator.node.scheduler
        await eventually(lambda: not scheduler.pending, "every operation has ended")
        assert scheduler.ended.get("done") == 4
        assert nodes[1].stats()["operations"]["applied"] == 4
        figures = coordinator.stats()
        assert figures["operations_issued"] == sum(figures["operations_ended"].values())


@pytest.mark.long(ci=True)
def test_leaders_spread_when_their_store_is_saturated() -> None:
    sim = ClusterSim(3)  # this seed does not force the leaders apart
    sim.borders = [b"2", b"4"]

    def led() -> list[int]:
        return [sum(peer.is_leader for peer in store.hosted()) for store in sim.stores]

    async def program() -> None:
        db = connect(sim.rpc, sim.judge, sim.coordinator_addresses, sim._rng())

        async def read_for(seconds: int) -> None:
            for _ in range(10 * seconds):
                await asyncio.gather(*(db.get(key) for key in (b"1", b"3", b"5") * 4), asyncio.sleep(0.1))

        await read_for(6)
        assert max(led()) == 3
        busy = sim.stores[led().index(3)]
        began_ns = busy.clock.monotonic_ns()
        busy.cpu_clock = lambda: busy.clock.monotonic_ns() - began_ns
        await read_for(10)
        assert max(led()) == 1

    with sim.founded():
        sim.finish("the reads", program(), 60)
