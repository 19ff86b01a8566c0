"""Carries out changes of a region's members, for operators and for the coordinator.

1. Ask the store that is to get a replica whether it can take it.
2. Publish the plan to the meta-root, if a coordinator answers.
3. Propose the entry to the region's Raft log, which decides the outcome (replica/applier.py).

The changes of one region run one at a time. topology/changes.py and plans/membership.py decide which changes are
allowed. Everything runs on one event loop.
"""

import asyncio
from collections.abc import Callable, Collection
from weakref import WeakValueDictionary

from nokv.cluster.control import StoreOperation
from nokv.cluster.raftstore.control_port import ControlPort
from nokv.cluster.raftstore.diagnostics import Diagnostics, TopologyOutcome
from nokv.cluster.raftstore.hosting.router import Router
from nokv.cluster.raftstore.meta.other_stores import OtherStores
from nokv.cluster.raftstore.operations.publisher import CHANGE_TIMEOUT_S, ON_REQUEST, EventPublisher
from nokv.cluster.raftstore.peer_stores import PeerStores
from nokv.cluster.raftstore.plans.membership import HEARD_WITHIN_S, MembershipChange, MembersMissing
from nokv.cluster.raftstore.topology.changes import RegionTopology
from nokv.errors import NoKVError, PreconditionFailed, Unavailable
from nokv.rpc.region import Peer, PeerRole, Region

HEARD_POLL_S = 0.1


def _now() -> float:
    return asyncio.get_running_loop().time()


class MemberChanges:
    """Adds, promotes, swaps and removes the members of the regions that this store leads."""

    def __init__(
        self,
        router: Router,
        topology: RegionTopology,
        other_stores: OtherStores,
        diagnostics: Diagnostics,
        peers: PeerStores,
        ids: ControlPort,
        publisher: EventPublisher,
    ) -> None:
        self._router = router
        self._topology = topology
        self._other_stores = other_stores
        self._diagnostics = diagnostics
        self._peers = peers
        self._ids = ids
        self._publisher = publisher
        self._region_locks: WeakValueDictionary[int, asyncio.Lock] = WeakValueDictionary()  # by region

    def lock(self, region_id: int) -> asyncio.Lock:
        """Return the lock to hold during a change of the region, so that the next change is planned on its result."""
        return self._region_locks.setdefault(region_id, asyncio.Lock())

    async def add(
        self,
        region_id: int,
        peer: Peer,
        address: str = "",
        timeout_s: float = CHANGE_TIMEOUT_S,
        *,
        destination: Collection[int] = (),
        reason: str = ON_REQUEST,
    ) -> Region:
        """Add `peer` to the region as a learner, and return the new descriptor, as `promote` and `remove` do.

        `address` is the address of the peer's store, in case this store does not know it. Failures are raised as
        NoKVError.
        """
        deadline = _now() + timeout_s
        change = self._topology.plan_addition(region_id, peer, address, destination)
        address = address or self._other_stores.address_of(peer.store_id)
        try:
            await self._ask_target(self._router.hosted(region_id).region, change.peer, address)
        except NoKVError as error:
            self._diagnostics.transition(change.transition_id, outcome=TopologyOutcome.REJECTED, detail=str(error))
            raise
        return await self._carry_out(change, region_id, deadline, reason)

    async def promote(
        self, region_id: int, peer_id: int, timeout_s: float = CHANGE_TIMEOUT_S, *, reason: str = ON_REQUEST
    ) -> Region:
        region = self._router.hosted(region_id).region
        peer = region.peer(peer_id)
        if peer is not None and peer.role is PeerRole.VOTER:
            return region  # the coordinator or an operator has already promoted it
        plan, deadline = self._topology.plan_promotion, _now() + timeout_s
        change = await self.heard(lambda: plan(region_id, peer_id), timeout_s)
        return await self._carry_out(change, region_id, deadline, reason)

    async def remove(
        self, region_id: int, peer_id: int, timeout_s: float = CHANGE_TIMEOUT_S, *, reason: str = ON_REQUEST
    ) -> Region:
        plan, deadline = self._topology.plan_removal, _now() + timeout_s
        change = await self.heard(lambda: plan(region_id, peer_id), timeout_s)
        return await self._carry_out(change, region_id, deadline, reason)

    async def swap(
        self,
        region_id: int,
        store_ids: Collection[int],
        conf_version: int,
        timeout_s: float = CHANGE_TIMEOUT_S,
        *,
        reason: str = ON_REQUEST,
    ) -> Region:
        """Begin to make the replicas on these stores the only voters, if the region still has this `conf_version`."""
        plan, deadline = self._topology.plan_swap, _now() + timeout_s
        change = await self.heard(lambda: plan(region_id, store_ids, conf_version), timeout_s)
        return await self._carry_out(change, region_id, deadline, reason)

    async def step(self, operation: StoreOperation) -> None:
        """Carry out a membership operation of the coordinator.

        This does nothing if the members have changed since the step was chosen, because the operation was resent or
        an operator made a change first.
        """
        region_id, store_id, peer_id = operation.region_id, operation.target_store, operation.target_peer_id
        async with self.lock(region_id):
            region = self._router.hosted(region_id).region
            if 0 < operation.conf_version < region.epoch.conf_version:
                return
            peer = region.peer_on(store_id)
            match operation.kind:
                case "add-learner" if peer is None:
                    if not self._other_stores.address_of(store_id):
                        raise Unavailable(f"the address of store {store_id} has not come yet")
                    learner = Peer(await self._ids.alloc_id(), store_id, PeerRole.LEARNER)
                    await self.add(region_id, learner, destination=operation.destination, reason=operation.reason)
                case "swap-voters":
                    await self.swap(region_id, operation.destination, operation.conf_version, reason=operation.reason)
                case "promote" if peer is None or peer.role is PeerRole.LEARNER:
                    await self.promote(region_id, peer_id, reason=operation.reason)
                case "remove-peer" if peer is not None and peer.peer_id == peer_id:
                    await self.remove(region_id, peer_id, reason=operation.reason)

    async def heard[T](self, ask: Callable[[], T], timeout_s: float) -> T:
        """Return `ask()`. While it raises MembersMissing, retry for a short time.

        A new leader needs that time until it has heard from the other members.
        """
        deadline = _now() + min(HEARD_WITHIN_S, timeout_s / 2)
        while True:
            try:
                return ask()
            except MembersMissing:
                if _now() >= deadline:
                    raise
            await asyncio.sleep(HEARD_POLL_S)

    async def _ask_target(self, region: Region, peer: Peer, address: str) -> None:
        """Ask the store at `address` to prepare for `peer`, and tell it where the other members are."""
        if not address:
            raise PreconditionFailed(f"the address of store {peer.store_id} is not known", hint="give store_address")
        addresses = {member.store_id: self._other_stores.address_of(member.store_id) for member in region.peers}
        addresses = {number: where for number, where in addresses.items() if where}
        async with self._peers.at(address) as target:
            await target.prepare_target(region, peer, addresses)
        self._other_stores.learn_address(peer.store_id, address)

    async def _carry_out(self, change: MembershipChange, region_id: int, deadline: float, reason: str) -> Region:
        return await self._publisher.carry_out(change, self._router.hosted(region_id).region, deadline - _now(), reason)
