"""`nokv region move`, which moves the replicas of a region to the given stores, one at a time.

Each step is chosen from the region's current state, so repeating an interrupted move continues it.
"""

from __future__ import annotations

from collections.abc import Set

from nokv.admin.blocking import AdminClient, CoordinatorAdmin, first_answer
from nokv.admin.store import RegionStatus
from nokv.coordinator.placement import ADD_LEARNER, PROMOTE, REMOVE_PEER, ReplicaStep, step_towards
from nokv.errors import Busy, EpochNotMatch, NotFound, NotLeader, PreconditionFailed, Unavailable, UsageError
from nokv.operator.facts import Facts, gather
from nokv.operator.leader import Waiter, find_leader
from nokv.region import PeerRole, Region
from nokv.rpc.tls import Tls

__all__ = ["gather_led", "led_region", "move_region"]

ELECTION_S = 10.0
"""How long a command waits for its regions to elect leaders before it begins."""


def move_region(
    coordinators: list[str], region_id: int, stores: Set[int], waiter: Waiter, tls: Tls | None = None
) -> Region:
    """Move the region until it has a voter on each of `stores` and no other replica, and return it."""
    facts = gather_led(coordinators, {region_id}, waiter, tls)
    region = led_region(facts, region_id)
    _check_stores(facts, region, stores, tls)
    addresses = {number: store.address for number, store in facts.stores.items()}
    address = facts.leaders[region_id].address

    def new_id(at: str) -> int:
        with CoordinatorAdmin(at, tls=tls) as coordinator:
            return coordinator.alloc_id()

    def take(leader: AdminClient, step: ReplicaStep) -> None:
        if step.kind == ADD_LEARNER:
            peer_id = first_answer(coordinators, new_id)
            leader.add_learner(region_id, peer_id, step.store_id, addresses[step.store_id], waiter.left())
        else:
            method = {PROMOTE: leader.promote, REMOVE_PEER: leader.remove_peer}.get(step.kind, leader.transfer_leader)
            method(region_id, step.peer_id, waiter.left())

    def leader_now() -> tuple[AdminClient, RegionStatus]:
        members = [addresses[peer.store_id] for peer in region.peers if peer.store_id in addresses]
        try:
            return first_answer([address, *members], lambda at: find_leader(at, region_id, tls))
        except PreconditionFailed as error:  # The last store that was asked is still waiting for its replica.
            raise Unavailable(str(error)) from error

    def waits_for() -> str:
        nonlocal address, region
        leader, status = leader_now()
        assert status.region is not None
        address, region = status.address, status.region
        with leader:
            step = step_towards(region, status.leader_store_id, stores)
            if step is None:
                return ""
            try:
                take(leader, step)
            except (NotLeader, Busy, EpochNotMatch) as error:
                return str(error)
            except PreconditionFailed as error:
                if leader.region_status(region_id).region == region:
                    raise
                return str(error)  # A coordinator has changed the members since the step was chosen.
        return step.reason

    waiter.until(waits_for)
    return region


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
    # An interrupted move leaves an even number of voters, and one voter fewer tolerates as many failures.
    if len(stores) < voters - (voters > 2 and voters % 2 == 0):
        raise UsageError(
            f"region {region.region_id} has {voters} replicas, and would be left with {len(stores)}",
            hint="name all stores that are to have one; nokv migrate remove-peer takes a replica away",
        )
    for number in sorted(stores):  # Do not give up a working replica while a target store is unreachable.
        with AdminClient(facts.stores[number].address, tls=tls) as store:
            store.region_status(region.region_id)
