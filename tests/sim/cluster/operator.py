"""A simulated operator that splits and merges regions and moves replicas and leaders while the workload runs.

It sends each request to the leader's store, using the same calls as `nokv region` and the coordinator. A refusal is not
a failure: a later change simply tries again.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from nokv.cluster.clients.coordinator import CoordinatorClient
from nokv.errors import Busy, NoKVError
from nokv.pb import admin_pb2, admin_pb2_grpc
from nokv.rpc.http2.status import RpcError
from nokv.rpc.region import Peer, PeerRole, Region
from nokv.rpc.region_wire import peer_to_pb
from tests.sim.cluster.node import StoreProcess
from tests.sim.cluster.streams import StoreChannel

if TYPE_CHECKING:
    from nokv.cluster.raftstore.replica.peer import StorePeer
    from tests.sim.cluster.world import ClusterSim

TIMEOUT_S = 4.0
REGIONS_MAX = 9


class Operator:
    def __init__(self, sim: ClusterSim, rng: random.Random) -> None:
        self.sim = sim
        self.rng = rng
        self.done: Counter[str] = Counter()
        self.refused: Counter[str] = Counter()
        self.splits_for_copy = 0
        self.keeps_boundaries = True
        """If False, stores may remove the boundary of every split, as they do with their own."""
        self._ids = CoordinatorClient(
            sim.coordinator_addresses,
            timeout_s=TIMEOUT_S,
            rng=random.Random(rng.getrandbits(64)),
            dial=partial(sim.rpc.channel, sim.operator_life),
        )
        self._table: dict[str, Callable[[StoreProcess, StorePeer], Awaitable[None]]] = {
            "split": self._split,
            "merge": self._merge,
            "move": self._move,
            "transfer": self._transfer,
        }

    def leaders(self) -> list[tuple[StoreProcess, StorePeer]]:
        """Return the peers that believe that they lead, with their stores."""
        return [
            (store, peer)
            for store in self.sim.stores
            if store.serves and store.node is not None
            for peer in store.node.store.leaders.led()
        ]

    async def work(self, pause_s: float) -> None:
        """Request random changes until the task is cancelled."""
        while True:
            await asyncio.sleep(self.rng.uniform(0.3, 1.7) * pause_s)
            await self.change(self.rng.choice(list(self._table)))

    async def change(self, kind: str) -> bool:
        """Request a change of this kind for a random region, and return True if it succeeded."""
        leaders = self.leaders()
        if not leaders:
            return False
        store, peer = self.rng.choice(leaders)
        try:
            await self._table[kind](store, peer)
        except (NoKVError, RpcError) as error:
            self.refused[f"{kind}: {error}"[:150]] += 1
            return False
        self.done[kind] += 1
        return True

    async def call(self, store: StoreProcess, method: str, request: Any) -> Any:
        async with StoreChannel(self.sim.rpc, self.sim.operator_life, store.config.address) as channel:
            return await getattr(admin_pb2_grpc.AdminStub(channel), method)(request, timeout=TIMEOUT_S)

    # -- the changes --------------------------------------------------------------------------------------------------
    async def _split(self, store: StoreProcess, peer: StorePeer) -> None:
        if len(self.leaders()) < REGIONS_MAX:
            key = b"%d-" % self.rng.randrange(1, 10) + self.rng.choice((b"", b"b", b"n", b"z"))
            await self.split(store, peer.region, key if peer.region.contains(key) else b"")

    async def split(self, store: StoreProcess, region: Region, key: bytes) -> None:
        request = admin_pb2.SplitRegionRequest(region_id=region.region_id, key=key)
        request.for_copy = not self.keeps_boundaries or (self.sim.joins and self.rng.random() < 0.8)
        await self.call(store, "SplitRegion", request)
        self.splits_for_copy += request.for_copy

    async def _merge(self, store: StoreProcess, peer: StorePeer) -> None:
        """Merge the region with an adjacent one that is on the same stores."""
        region, places = peer.region, {each.store_id for each in peer.region.peers}
        for _, other in self.leaders():
            beside = region.end_key == other.region.start_key != b"" or other.region.end_key == region.start_key != b""
            if beside and {each.store_id for each in other.region.peers} == places:
                request = admin_pb2.MergeRegionsRequest(target_id=region.region_id, source_id=other.region_id)
                await self.call(store, "MergeRegions", request)
                return
        raise Busy("no neighbour lives on the same stores")

    async def _transfer(self, store: StoreProcess, peer: StorePeer) -> None:
        others = [each.peer_id for each in peer.region.peers if each.peer_id != peer.peer_id]
        if others:
            request = admin_pb2.TransferLeaderRequest(region_id=peer.region_id, peer_id=self.rng.choice(others))
            await self.call(store, "TransferLeader", request)

    async def _move(self, store: StoreProcess, peer: StorePeer) -> None:
        """Take the next step of a replica move: add a learner, swap it for a voter or promote it, or remove a voter."""
        region = peer.region
        learners = [each for each in region.peers if each.role is PeerRole.LEARNER]
        free = [each for each in self.sim.stores if each.serves and region.peer_on(each.node_id) is None]
        if learners and self.rng.random() < 0.6:
            voters = sorted(region.voter_stores())
            request = admin_pb2.SwapVotersRequest(
                region_id=region.region_id,
                store_ids=[learners[0].store_id, *self.rng.sample(voters, min(2, len(voters)))],
                conf_version=region.epoch.conf_version,
            )
            await self.call(store, "SwapVoters", request)
        elif learners:
            await self.promote(store, region, learners[0])
        elif len(region.peers) > 3 or (not free and len(region.peers) > 2 and self.rng.random() < 0.3):
            gone = self.rng.choice([each for each in region.peers if each.peer_id != peer.peer_id])
            request = admin_pb2.RemovePeerRequest(region_id=region.region_id, peer_id=gone.peer_id)
            await self.call(store, "RemovePeer", request)
        elif free:
            await self.add(store, region, self.rng.choice(free))

    async def add(self, store: StoreProcess, region: Region, target: StoreProcess) -> Peer:
        peer = Peer(await self._ids.alloc_id(), target.node_id, PeerRole.LEARNER)
        request = admin_pb2.AddPeerRequest(
            region_id=region.region_id, peer=peer_to_pb(peer), store_address=target.config.address
        )
        await self.call(store, "AddPeer", request)
        return peer

    async def promote(self, store: StoreProcess, region: Region, peer: Peer) -> None:
        request = admin_pb2.PromotePeerRequest(region_id=region.region_id, peer_id=peer.peer_id)
        await self.call(store, "PromotePeer", request)
