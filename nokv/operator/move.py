"""`nokv region move`, which moves the replicas of a region to the given stores.

Each step is chosen from the region's current state, so repeating an interrupted move continues it. With
cluster-v4 the coordinator takes the same steps, so it finishes the move even without the command.
"""

from __future__ import annotations

from collections.abc import Set
from dataclasses import replace
from functools import partial

from nokv.admin.blocking import AdminClient, CoordinatorAdmin, first_answer
from nokv.admin.store import RegionStatus
from nokv.coordinator.disks import Disk
from nokv.coordinator.moves import (
    ADD_LEARNER,
    PROMOTE,
    REMOVE_PEER,
    SWAP_VOTERS,
    TRANSFER_LEADER,
    ReplicaStep,
    next_step,
)
from nokv.errors import (
    Busy,
    EpochNotMatch,
    NotFound,
    NotLeader,
    PreconditionFailed,
    RegionNotFound,
    Unavailable,
    UsageError,
)
from nokv.operator.facts import Facts, gather
from nokv.operator.leader import Waiter, find_leader
from nokv.operator.meter import CopyMeter, ShowProgress
from nokv.region import PeerRole, Region
from nokv.rpc.tls import Tls

__all__ = ["ELECTION_S", "RegionMove", "check_room", "disk_of", "gather_led", "led_region", "move_region", "take_step"]

ELECTION_S = 10.0
"""How long a command waits for its regions to elect leaders before it begins."""


def move_region(
    coordinators: list[str],
    region_id: int,
    stores: Set[int],
    waiter: Waiter,
    tls: Tls | None = None,
    show: ShowProgress = lambda *_: None,
) -> Region:
    """Move the region until it has a voter on each of `stores` and no other replica, and return it."""
    facts = gather_led(coordinators, {region_id}, waiter, tls)
    _check_stores(facts, led_region(facts, region_id), stores, tls)
    move = RegionMove(coordinators, facts, region_id, stores, tls)
    targets = [facts.stores[number].address for number in stores - move.region.voter_stores()]
    meter = CopyMeter(targets, len(targets) * facts.leaders[region_id].used_bytes, show, tls)
    replace(waiter, progress=meter.arrived).until(lambda: move.advance(waiter.left()))
    return move.region


class RegionMove:
    """The move of one region to `stores`. `region` is the descriptor that its leader has reported last."""

    def __init__(
        self, coordinators: list[str], facts: Facts, region_id: int, stores: Set[int], tls: Tls | None = None
    ) -> None:
        self.region = led_region(facts, region_id)
        self._coordinators = coordinators
        self._stores = stores
        self._tls = tls
        self._addresses = {number: store.address for number, store in facts.stores.items()}
        self._leader_address = facts.leaders[region_id].address

    def advance(self, timeout_s: float) -> str:
        """Take the next step if that is possible now. Return what the move waits for, or "" if it has finished."""
        try:
            leader, status = self._leader()
            with leader:
                return self._advance(leader, status, timeout_s)
        except (NotLeader, Busy, EpochNotMatch, RegionNotFound, Unavailable) as error:
            return str(error)

    def _advance(self, leader: AdminClient, status: RegionStatus, timeout_s: float) -> str:
        assert status.region is not None
        self._leader_address = status.address
        self.region = status.region
        inactive = {one.peer_id for one in status.progress if not one.active}
        silent = {peer.store_id for peer in self.region.peers if peer.peer_id in inactive}
        step = next_step(self.region, status.leader_store_id, self._stores, can_swap=status.format_v4, silent=silent)
        if step is None:
            return ""
        if step.kind == ADD_LEARNER:
            step = replace(step, peer_id=first_answer(self._coordinators, self._new_id))
        try:
            take_step(leader, self.region, step, timeout_s, self._addresses.get(step.store_id, ""))
        except PreconditionFailed as error:
            if leader.region_status(self.region.region_id).region == self.region:
                raise
            return str(error)  # A coordinator has changed the members since the step was chosen.
        return step.reason

    def _leader(self) -> tuple[AdminClient, RegionStatus]:
        members = [
            self._addresses[one] for one in sorted(self.region.stores() | self._stores) if one in self._addresses
        ]
        ask = partial(find_leader, region_id=self.region.region_id, tls=self._tls)
        try:
            return first_answer([self._leader_address, *members], ask)
        except PreconditionFailed as error:  # The last store that was asked is still waiting for its replica.
            raise Unavailable(str(error)) from error

    def _new_id(self, address: str) -> int:
        with CoordinatorAdmin(address, tls=self._tls) as coordinator:
            return coordinator.alloc_id()


def take_step(leader: AdminClient, region: Region, step: ReplicaStep, timeout_s: float, address: str = "") -> None:
    """Make the region's leader take a step. A new peer must have its id already, and `address` is that of its store."""
    region_id = region.region_id
    if step.kind == ADD_LEARNER:
        leader.add_learner(region_id, step.peer_id, step.store_id, address, timeout_s, destination=step.destination)
    elif step.kind == SWAP_VOTERS:
        leader.swap_voters(region, step.destination, timeout_s)
    elif step.kind == PROMOTE:
        leader.promote(region_id, step.peer_id, timeout_s)
    elif step.kind == REMOVE_PEER:
        leader.remove_peer(region_id, step.peer_id, timeout_s)
    elif step.kind == TRANSFER_LEADER:
        leader.transfer_leader(region_id, step.peer_id, timeout_s, reason="an operator moves the region")


def disk_of(store: AdminClient) -> Disk:
    """Return the present state of a store's disk."""
    figures = store.execution_status(brief=True).figures
    return Disk(figures.disk_free_bytes, figures.disk_size_bytes, figures.disk_bytes)


def check_room(store: AdminClient, store_id: int, size: int) -> None:
    """Raise PreconditionFailed if the store would refuse replicas of `size` bytes."""
    disk = disk_of(store)
    if not disk.holds(size):
        raise PreconditionFailed(
            f"store {store_id} has no room: it needs {(size + disk.working_bytes) / 1e6:,.0f} MB, and its disk has "
            f"{disk.free_bytes / 1e6:,.0f} MB free",
            hint="give it a larger disk, or choose another store",
        )


def gather_led(coordinators: list[str], region_ids: Set[int] | None, waiter: Waiter, tls: Tls | None) -> Facts:
    """Return the cluster's status once these regions, or all if None, have leaders, or after ELECTION_S."""
    deadline = waiter.monotonic() + min(waiter.wait_s, ELECTION_S)
    while True:
        facts = gather(coordinators, tls=tls)
        leaderless = {region.region_id for region in facts.regions} - facts.leaders.keys()
        if region_ids is not None:
            leaderless &= region_ids
        if not leaderless or waiter.monotonic() >= deadline:
            return facts
        waiter.sleep(waiter.poll_interval_s)


def led_region(facts: Facts, region_id: int) -> Region:
    """Return the region's descriptor as its leader has it. Raises if the region is unknown or has no leader."""
    if not any(region.region_id == region_id for region in facts.regions):
        raise NotFound(f"the cluster has no region {region_id}", hint="nokv regions")
    leader = facts.leaders.get(region_id)
    if leader is None or leader.region is None:
        raise PreconditionFailed(f"no leader of region {region_id} answers", hint="nokv regions")
    return leader.region


def _check_stores(facts: Facts, region: Region, stores: Set[int], tls: Tls | None) -> None:
    if unknown := stores - facts.stores.keys():
        raise NotFound(f"the cluster has no store {min(unknown)}", hint="nokv stores")
    voters = sum(peer.role is PeerRole.VOTER for peer in region.peers)
    # A move without a swap may stop at an even number of voters, and one voter fewer tolerates as many failures.
    if len(stores) < voters - (voters > 2 and voters % 2 == 0):
        raise UsageError(
            f"region {region.region_id} has {voters} replicas, and would be left with {len(stores)}",
            hint="name all stores that are to have one; nokv migrate remove-peer takes a replica away",
        )
    for number in sorted(stores):  # Do not give up a working replica while a target store is unreachable.
        with AdminClient(facts.stores[number].address, tls=tls) as store:
            store.region_status(region.region_id)
            if region.peer_on(number) is None:
                check_room(store, number, facts.leaders[region.region_id].used_bytes)
