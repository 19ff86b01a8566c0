"""Real store nodes in one process, with a coordinator in memory."""

from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest

import nokv
from nokv._ext.cluster import command
from nokv.client.transport import BATCH_HEADERS
from nokv.cluster.control import LeaderReport, RangeSafePoints, StoreOperation, StoreRecord, StoreReport
from nokv.cluster.metaroot.changes import Transition, transitions
from nokv.cluster.metaroot.events import (
    ClusterNamed,
    RootEvent,
    StoreDrainSet,
    StoreStarted,
    TransitionPhase,
)
from nokv.cluster.metaroot.state import RootState
from nokv.cluster.raftstore.control_port import ControlPort
from nokv.cluster.raftstore.node import StoreConfig, StoreNode
from nokv.cluster.raftstore.offline import bootstrap
from nokv.engine.directory.mode import ModeRecord, write_mode
from nokv.env.files import OsFiles
from nokv.errors import Unavailable
from nokv.pb import admin_pb2, admin_pb2_grpc, kv_pb2, kv_pb2_grpc, meta_pb2
from nokv.rpc.region import Peer, Region, Store
from tests.support.addresses import free_address

PLAIN = {b"key-%05d" % i: b"value-%d" % i for i in range(2000)}


class MemoryControl:
    """A `ControlPort` backed by a real `RootState` in memory. Set `down` to make it unreachable."""

    def __init__(self) -> None:
        self.state = RootState()
        self.events: list[RootEvent] = []
        self.leaders: dict[int, Peer] = {}
        self.operations: list[StoreOperation] = []
        self.down = False
        self.timestamp = 1_000_000 << 18
        self.safe_point = self.timestamp_fence = 0
        self.lost_starts = {}
        self.has_holes = False
        self.range_safe_points = RangeSafePoints()
        self.views = {"": "1"}
        self.addresses: dict[int, str] = {}
        self.heartbeat_numbers: dict[tuple[int, int], int] = {}  # by (store, incarnation)
        self.hidden = False  # the regions are not known yet
        self.formats = {"is_converted": True}
        self.ids = 1000
        self.state.apply([ClusterNamed.newest("c1")], term=1, index=1)

    def _check(self) -> None:
        if self.down:
            raise Unavailable("the coordinator is down")

    def _append(self, event: RootEvent) -> None:
        is_new = self.state.apply([event], term=1, index=self.state.last.index + 1)
        if is_new and not isinstance(event, (StoreStarted, StoreDrainSet)):
            self.events.append(event)

    async def put_store(self, store: Store) -> None:
        self._check()
        self.state.stores[store.store_id] = store

    async def get_store(self, store_id: int) -> Store | None:
        self._check()
        return self.state.stores.get(store_id)

    async def slow_stores(self) -> set[int]:
        self._check()
        return set()

    async def store_heartbeat(self, report: StoreReport) -> tuple[int, list[StoreOperation]]:
        self._check()
        self.timestamp += 1 << 18
        self.heartbeat_numbers[report.store.store_id, report.incarnation] = report.number
        self.addresses = {number: store.address for number, store in self.state.stores.items()}
        mine, self.operations = self.operations, []
        return self.timestamp, mine

    async def region_heartbeat(self, reports: Sequence[LeaderReport]) -> None:
        self._check()
        self.leaders.update({report.region.region_id: report.leader for report in reports})

    async def publish(self, event: RootEvent) -> None:
        self._check()
        self._append(event)

    async def publish_all(self, events: Sequence[RootEvent]) -> None:
        for event in events:
            await self.publish(event)

    async def planned_changes(self, region_id: int) -> list[Transition]:
        self._check()
        return [
            t for t in transitions(self.state) if t.phase is TransitionPhase.PLANNED and region_id in (0, t.region_id)
        ]

    async def store_identity(self, store_id: int) -> StoreRecord:
        self._check()
        started, store = self.state.incarnations.get(store_id), self.state.stores.get(store_id)
        if started is None or store is None:
            return StoreRecord("c1", **self.formats)
        record = StoreRecord("c1", started.number, started.token, store.address, 60_000, **self.formats)
        return replace(record, heartbeat_number=self.heartbeat_numbers.get((store_id, started.number), 0))

    async def all_regions(self) -> list[Region]:
        self._check()
        return [] if self.hidden else list(self.state.regions.values())

    async def region_known(self, region_id: int) -> Region | None:
        return self.state.regions.get(region_id)

    async def alloc_id(self, count: int = 1) -> int:
        self.ids += count
        return self.ids

    async def write_timestamp(self, timeout_s: float) -> tuple[int, int]:
        self._check()
        self.timestamp += 1 << 18
        return self.timestamp, 0

    def on_recall(self, end_lease) -> None:
        return

    async def close(self) -> None:
        return


def seed(workdir: Path, pairs: dict[bytes, bytes], *, store_id: int = 1, peer_id: int = 101) -> None:
    with nokv.open(workdir) as db:
        db.put_many(pairs.items())
    region = Region(1, peers=(Peer(peer_id, store_id),))
    with nokv.open(workdir, wal_retainers=("raft",)) as db:
        bootstrap.write_seed_catalog(db, region, store_id)
        bootstrap.init_raft_seed(db, region)
    write_mode(str(workdir), ModeRecord("seeded", store_id, 1, peer_id), OsFiles())


def node(workdir: Path, store_id: int, control: ControlPort | None, address: str = "127.0.0.1:0") -> StoreNode:
    def fatal(error: BaseException) -> None:
        raise error

    config = StoreConfig(
        workdir=str(workdir),
        store_id=store_id,
        address=address,
        tick_interval_s=0.02,
        heartbeat_interval_s=0.05,
    )
    return StoreNode(config, control or MemoryControl(), on_fatal=fatal)


class Client:
    """A minimal client of one store that uses the real stub and the real codec."""

    def __init__(self, address: str) -> None:
        self.channel = grpc.aio.insecure_channel(address, options=(("grpc.use_local_subchannel_pool", 1),))
        self.admin = admin_pb2_grpc.AdminStub(self.channel)
        self._kv = kv_pb2_grpc.KvStub(self.channel)

    async def batch(self, *groups: kv_pb2.RegionCommands) -> dict[int, kv_pb2.RegionReply]:
        replies: dict[int, kv_pb2.RegionReply] = {}
        call = self._kv.Batch(metadata=BATCH_HEADERS)
        await call.write(kv_pb2.KvBatchRequest(groups=groups))
        await call.done_writing()
        async for response in call:
            replies.update({reply.request_id: reply for reply in response.replies})
        return replies

    def group(self, region: meta_pb2.Region, store_id: int, commands: bytes, *, write: bool, id: int = 1) -> Any:
        context = kv_pb2.RegionContext(region_id=region.region_id, epoch=region.epoch, store_id=store_id)
        return kv_pb2.RegionCommands(request_id=id, context=context, write=write, deadline_ms=8000, commands=commands)

    async def status(self) -> admin_pb2.RegionStatusResponse:
        return await self.admin.RegionStatus(admin_pb2.RegionStatusRequest(region_id=1))

    async def put(self, store_id: int, pairs: dict[bytes, bytes | None]) -> kv_pb2.RegionReply:
        region = (await self.status()).region
        commands = command.pack_writes(list(pairs.items()))
        return (await self.batch(self.group(region, store_id, commands, write=True)))[1]

    async def get(self, store_id: int, keys: list[bytes]) -> list[Any]:
        region = (await self.status()).region
        reply = (await self.batch(self.group(region, store_id, command.pack_gets(keys), write=False)))[1]
        assert not reply.HasField("error"), reply.error
        return command.unpack_results(reply.results)

    async def digest(self, at_least: int) -> admin_pb2.RegionDigestResponse:
        request = admin_pb2.RegionDigestRequest(region_id=1, at_least_applied_index=at_least, timeout_ms=10_000)
        return await self.admin.RegionDigest(request)


class NodeCluster:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.control = MemoryControl()
        self.nodes: dict[int, StoreNode] = {}
        self.clients: dict[int, Client] = {}

    async def start(self, store_id: int, address: str = "") -> StoreNode:
        started = node(self.directory / f"store-{store_id}", store_id, self.control, address or free_address())
        await started.start()
        self.nodes[store_id] = started
        self.clients[store_id] = Client(started.address)
        return started

    async def stop(self, store_id: int) -> str:
        stopped = self.nodes.pop(store_id)
        await self.clients.pop(store_id).channel.close()
        await stopped.stop()
        return stopped.address

    async def close(self) -> None:
        for store_id in list(self.nodes):
            await self.stop(store_id)

    async def leads(self, store_id: int) -> None:
        def leading() -> bool:
            found = self.nodes[store_id].store.router.find(1)
            return found is not None and found.serves_own_term

        await self.nodes[store_id].wait_until(leading, 10, f"store {store_id} does not lead")

    async def expand(self, store_id: int, peer_id: int, leader: int = 1) -> None:
        target = self.nodes[store_id]
        admin = self.clients[leader].admin
        peer = meta_pb2.Peer(peer_id=peer_id, store_id=store_id, role=meta_pb2.PEER_ROLE_LEARNER)
        request = admin_pb2.AddPeerRequest(region_id=1, peer=peer, store_address=target.address)
        await admin.AddPeer(request, timeout=10)
        await target.wait_until(lambda: bool(target.regions()), 10, "the target hosts nothing")
        mine = self.nodes[leader].store.router.hosted(1)
        await target.wait_until(
            lambda: mine.raw.status().progress[peer_id].match >= mine.applied.index, 10, "the learner lags"
        )
        await admin.PromotePeer(admin_pb2.PromotePeerRequest(region_id=1, peer_id=peer_id), timeout=10)


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[NodeCluster]:
    cluster = NodeCluster(tmp_path)
    yield cluster
    await cluster.close()
