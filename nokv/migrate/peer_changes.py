"""`nokv migrate remove-peer` removes one replica from a region, and waits until neither side lists it."""

from __future__ import annotations

from collections.abc import Callable

from nokv.admin.blocking import AdminClient
from nokv.admin.store import RegionStatus
from nokv.errors import PreconditionFailed, Unavailable
from nokv.migrate.checkpoint import Rollout
from nokv.migrate.remaining import StoreRegions
from nokv.migrate.reports import PeerChange, membership
from nokv.migrate.rollout import RolloutLog, checked_status, members_of, with_address
from nokv.operator.leader import Waiter, leader_status, with_leader
from nokv.raftstore.plans.membership import check_majority, plan_removal, successor
from nokv.region import PeerRole
from nokv.rpc.tls import Tls

__all__ = ["check_removal", "remove_peer"]


def check_removal(status: RegionStatus, peer_id: int) -> str:
    """Describe what removing the peer would do now. Raises PreconditionFailed if the leader would refuse."""
    assert status.region is not None
    region, members = status.region, members_of(status)
    peer = region.peer(peer_id)
    if peer is None:
        return f"nothing: region {region.region_id} has no peer {peer_id}"
    if status.leader_peer_id == peer_id:
        others = [p.peer_id for p in region.peers if p.peer_id != peer_id and p.role is PeerRole.VOTER]
        if not others:
            raise PreconditionFailed(f"peer {peer_id} is the only replica of region {region.region_id} that votes")
        new_leader = successor(members, peer_id) or others[0]
        command = (
            f"nokv migrate transfer-leader --addr {status.address} --region {region.region_id} --peer {new_leader}"
        )
        raise PreconditionFailed(
            f"peer {peer_id} leads the region: it cannot be removed", hint=f"{command}, then this command again"
        )
    change = plan_removal(region, peer_id, leader_peer_id=status.leader_peer_id)
    if members:
        check_majority(region, change, members)
    voters = ", ".join(str(p.peer_id) for p in change.apply_to(region).peers if p.role is PeerRole.VOTER)
    return f"remove peer {peer_id} on store {peer.store_id}; the voters {voters} go on"


def remove_peer(
    address: str,
    region_id: int,
    peer_id: int,
    *,
    command: str,
    target_address: str = "",
    waiter: Waiter | None = None,
    log: RolloutLog | None = None,
    say: Callable[[str], None] = lambda _line: None,
    tls: Tls | None = None,
    dry_run: bool = False,
    cluster: str = "COORDINATOR",
) -> PeerChange:
    """Remove a peer. It is safe to repeat, and `address` may be the store that loses its replica.

    With `dry_run`, only `effect` is filled in. Raises PreconditionFailed, with nothing changed, for the leader, for the
    last voter, and if no majority of the remaining voters is available. `cluster` is the value of --db in advice.
    """
    waiter = waiter or Waiter()
    log = log or RolloutLog(None)
    with log.checking("remove-peer"):
        before, effect = checked_status(
            address, region_id, lambda status: check_removal(status, peer_id), waiter, say, tls, dry_run=dry_run
        )
    assert before.region is not None
    result: PeerChange = {"region_id": region_id, "peer_id": peer_id, "membership_before": membership(before.region)}
    if dry_run:
        return {**result, "dry_run": True, "effect": effect, "command": command}
    peer = before.region.peer(peer_id)
    address = before.address  # the leader stays; the store that was named may be the one that leaves
    log.write(Rollout("remove-peer-started", region_id, with_address(command, address), current=str(peer_id)))

    def remove(leader: AdminClient, status: RegionStatus) -> None:
        assert status.region is not None
        if status.region.peer(peer_id) is not None:
            say(f"region {region_id}: removing peer {peer_id}")
            leader.remove_peer(region_id, peer_id, waiter.left())

    with_leader(address, region_id, waiter, remove, tls)
    if not waiter.wait_s:
        return {**result, "outcome": "started"}
    after = before

    def waits_for() -> str:
        nonlocal after
        after = leader_status(address, region_id, tls)
        assert after.region is not None
        if after.region.peer(peer_id) is not None:
            return f"the leader still shows peer {peer_id}"
        return _kept_by_target(target_address, region_id, peer_id, say, tls) if target_address else ""

    waiter.until(waits_for)
    log.advance(stage="remove-peer-finished", last_finished=f"remove-peer {peer_id}")
    others = StoreRegions.at(after.address, cluster, tls)
    if remaining := others.replicas_on(peer.store_id) if peer else others.after_removal(region_id):
        result["remaining"] = remaining
    return {**result, "membership_after": membership(after.region), "outcome": "removed" if peer else "already"}


def _kept_by_target(address: str, region_id: int, peer_id: int, say: Callable[[str], None], tls: Tls | None) -> str:
    """Return why the removed peer's store does not agree yet, or "" if it agrees or does not answer."""
    try:
        with AdminClient(address, tls=tls) as target:
            seen = target.region_status(region_id)
    except Unavailable:  # a dead store is the usual reason to remove its peer
        say(f"{address} does not answer: it will remove its replica when it is back")
        return ""
    if seen.hosted and seen.local_peer_id == peer_id:
        return f"the target disagrees: {address} still hosts peer {peer_id}"
    return ""
