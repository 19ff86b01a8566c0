"""`nokv migrate transfer-leader` moves a region's leadership, and waits until both sides confirm it."""

from __future__ import annotations

from collections.abc import Callable

from nokv.admin.blocking import AdminClient
from nokv.admin.store import RegionStatus
from nokv.errors import PreconditionFailed
from nokv.migrate.checkpoint import Rollout
from nokv.migrate.remaining import StoreRegions
from nokv.migrate.reports import PeerChange
from nokv.migrate.rollout import RolloutLog, checked_status, members_of, with_address
from nokv.operator.leader import Waiter, leader_status, with_leader
from nokv.raftstore.plans.membership import MembersMissing
from nokv.region import PeerRole
from nokv.rpc.tls import Tls

__all__ = ["check_transfer", "transfer_leader"]


def check_transfer(status: RegionStatus, peer_id: int) -> str:
    """Describe what a transfer to the peer would do now.

    Raises PreconditionFailed if the peer is not a voter, and MembersMissing if it is silent or lags behind.
    """
    assert status.region is not None
    region, members = status.region, {member.peer_id: member for member in members_of(status)}
    peer = region.peer(peer_id)
    if peer is None or peer.role is not PeerRole.VOTER:
        voters = ", ".join(str(p.peer_id) for p in region.peers if p.role is PeerRole.VOTER)
        raise PreconditionFailed(
            f"peer {peer_id} is not a voter of region {region.region_id}", hint=f"one of: {voters}"
        )
    if status.leader_peer_id == peer_id:
        return f"nothing: peer {peer_id} leads region {region.region_id}"
    if members and not (peer_id in members and members[peer_id].ready):
        able = ", ".join(str(m.peer_id) for m in members.values() if m.voter and m.ready)
        raise MembersMissing(
            f"peer {peer_id} on store {peer.store_id} does not answer or lags behind: it cannot lead region "
            f"{region.region_id} now",
            hint=f"start that store, or choose a peer that is up: {able}",
        )
    return (
        f"peer {status.leader_peer_id} hands region {region.region_id} over to peer {peer_id} on store {peer.store_id}"
    )


def transfer_leader(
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
    """Make the peer the leader. It is safe to repeat.

    With `target_address`, the target itself must confirm that it leads. With `dry_run`, only `effect` is filled in.
    `cluster` is the value of --db in advice.
    """
    waiter = waiter or Waiter()
    log = log or RolloutLog(None)
    with log.checking("transfer-leader"):
        before, effect = checked_status(
            address, region_id, lambda status: check_transfer(status, peer_id), waiter, say, tls, dry_run=dry_run
        )
    if dry_run:
        return {"region_id": region_id, "peer_id": peer_id, "dry_run": True, "effect": effect, "command": command}
    address = before.address
    log.write(Rollout("transfer-leader-started", region_id, with_address(command, address), current=str(peer_id)))

    def transfer(leader: AdminClient, status: RegionStatus) -> None:
        if status.leader_peer_id == peer_id:
            say(f"region {region_id}: peer {peer_id} leads")
            return
        say(f"region {region_id}: peer {status.leader_peer_id} hands over to peer {peer_id}")
        leader.transfer_leader(region_id, peer_id, waiter.left())

    with_leader(address, region_id, waiter, transfer, tls)
    result: PeerChange = {
        "region_id": region_id,
        "leader_before": before.leader_peer_id,
        "leader": 0,
        "outcome": "started",
    }
    if not waiter.wait_s:
        return result

    def waits_for() -> str:
        status = leader_status(address, region_id, tls)
        if status.leader_peer_id != peer_id:
            return f"the elected leader is still peer {status.leader_peer_id}"
        if target_address:
            with AdminClient(target_address, tls=tls) as target:
                seen = target.region_status(region_id)
            if not seen.is_leader or seen.local_peer_id != peer_id:
                return f"the target disagrees: at {target_address} peer {seen.leader_peer_id} leads"
        return ""

    waiter.until(waits_for)
    log.advance(stage="transfer-leader-finished", last_finished=f"transfer-leader {peer_id}")
    peer = None if before.region is None else before.region.peer(peer_id)
    if peer and (remaining := StoreRegions.at(address, cluster, tls).after_transfer(peer.store_id)):
        result["remaining"] = remaining
    return {**result, "leader": peer_id, "outcome": "already" if before.leader_peer_id == peer_id else "transferred"}
