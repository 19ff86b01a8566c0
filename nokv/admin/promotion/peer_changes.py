"""`nokv migrate transfer-leader` and `remove-peer`, which each change one peer of a region.

Both check the request, record it, make the leader take the step, and wait until the leader and the peer's store agree.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from nokv.admin.core.admin import Admin, NotYet
from nokv.admin.maintenance.leader import leader_soon, with_leader
from nokv.admin.promotion.checkpoint import Rollout, Stage
from nokv.admin.promotion.remaining import StoreRegions
from nokv.admin.promotion.reports import PeerChange, membership
from nokv.admin.promotion.rollout import RolloutLog, checked_status, members_of, with_address
from nokv.cluster.clients.store import RegionStatus, StoreCalls
from nokv.cluster.raftstore.plans.membership import MembersMissing, check_majority, plan_removal, successor
from nokv.errors import PreconditionFailed, Unavailable
from nokv.rpc.region import PeerRole


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerRequest:
    """The arguments of a command. `address` is any store that hosts the region, even the one that loses its replica."""

    address: str
    region_id: int
    peer_id: int
    command: str
    """The command line that repeats the request."""
    target_address: str = ""
    """The peer's own store, if that has to confirm the result."""
    dry_run: bool = False
    cluster: str = "COORDINATOR"
    """The value of --db in advice."""
    log: RolloutLog = field(default_factory=lambda: RolloutLog(None))


async def transfer_leader(admin: Admin, request: PeerRequest) -> PeerChange:
    """Make the peer the leader. It is safe to repeat. A dry run fills in only `effect`."""
    region_id, peer_id = request.region_id, request.peer_id

    async def transfer(leader: StoreCalls, status: RegionStatus) -> None:
        if status.leader_peer_id == peer_id:
            admin.say(f"region {region_id}: peer {peer_id} leads")
            return
        admin.say(f"region {region_id}: peer {status.leader_peer_id} hands over to peer {peer_id}")
        await leader.transfer_leader(region_id, peer_id, admin.commit_s)

    async def check_done(status: RegionStatus) -> None:
        if status.leader_peer_id != peer_id:
            raise NotYet(f"the elected leader is still peer {status.leader_peer_id}")
        if (seen := await _ask_target(admin, request)) is not None and not (
            seen.is_leader and seen.local_peer_id == peer_id
        ):
            raise NotYet(f"the target disagrees: at {request.target_address} peer {seen.leader_peer_id} leads")

    # 1. Check the request against the present state of the region.
    before, preview = await _check(admin, Stage.TRANSFER_STARTED, request, check_transfer)
    if request.dry_run:
        return preview

    # 2. Transfer. `after` is None if the caller does not want to wait.
    result: PeerChange = {"region_id": region_id, "leader_before": before.leader_peer_id}
    after = await _change(
        admin, Stage.TRANSFER_STARTED, Stage.TRANSFER_FINISHED, request, before.address, transfer, check_done
    )
    if after is None:
        return {**result, "leader": 0, "outcome": "started"}

    # 3. Tell the operator about other regions that the old leader still leads.
    peer = None if before.region is None else before.region.peer(peer_id)
    others = await StoreRegions.at(admin.store(before.address), request.cluster)
    if peer and (remaining := others.after_transfer(peer.store_id)):
        result["remaining"] = remaining
    return {**result, "leader": peer_id, "outcome": "already" if before.leader_peer_id == peer_id else "transferred"}


async def remove_peer(admin: Admin, request: PeerRequest) -> PeerChange:
    """Remove the peer. It is safe to repeat. A dry run fills in only `effect`.

    Raises PreconditionFailed, with nothing changed, for the leader, for the last voter, and if no majority of the
    remaining voters is available.
    """
    region_id, peer_id = request.region_id, request.peer_id

    async def remove(leader: StoreCalls, status: RegionStatus) -> None:
        assert status.region is not None
        if status.region.peer(peer_id) is not None:
            admin.say(f"region {region_id}: removing peer {peer_id}")
            await leader.remove_peer(region_id, peer_id, admin.commit_s)

    async def check_done(status: RegionStatus) -> None:
        assert status.region is not None
        if status.region.peer(peer_id) is not None:
            raise NotYet(f"the leader still shows peer {peer_id}")
        try:
            seen = await _ask_target(admin, request)
        except Unavailable:  # a dead store is the usual reason to remove its peer
            admin.say(f"{request.target_address} does not answer: it will remove its replica when it is back")
            return
        if seen is not None and seen.hosted and seen.local_peer_id == peer_id:
            raise NotYet(f"the target disagrees: {request.target_address} still hosts peer {peer_id}")

    # 1. Check the request against the present state of the region.
    before, preview = await _check(admin, Stage.REMOVAL_STARTED, request, check_removal)
    assert before.region is not None
    result: PeerChange = {"region_id": region_id, "peer_id": peer_id, "membership_before": membership(before.region)}
    if request.dry_run:
        return {**result, **preview}

    # 2. Remove the peer. `after` is None if the caller does not want to wait.
    after = await _change(
        admin, Stage.REMOVAL_STARTED, Stage.REMOVAL_FINISHED, request, before.address, remove, check_done
    )
    if after is None:
        return {**result, "outcome": "started"}

    # 3. Tell the operator about the replicas of other regions that are still on the peer's store.
    peer = before.region.peer(peer_id)
    others = await StoreRegions.at(admin.store(after.address), request.cluster)
    # If an earlier run has removed the peer, only the other regions can tell which store it was on.
    remaining = others.replicas_on(peer.store_id) if peer else others.after_removal(region_id)
    if remaining:
        result["remaining"] = remaining
    return {**result, "membership_after": membership(after.region), "outcome": "removed" if peer else "already"}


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
    # `members` has what the leader knows about each peer. If it is empty, the transfer is simply tried.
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


def check_removal(status: RegionStatus, peer_id: int) -> str:
    """Describe what removing the peer would do now. Raises PreconditionFailed if the leader would refuse."""
    assert status.region is not None
    region, members = status.region, members_of(status)
    peer = region.peer(peer_id)
    if peer is None:
        return f"nothing: region {region.region_id} has no peer {peer_id}"

    # The leader must hand over first, so suggest a successor.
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

    # Any other peer may go if the remaining voters still have a majority.
    change = plan_removal(region, peer_id, leader_peer_id=status.leader_peer_id)
    if members:
        check_majority(region, change, members)
    voters = ", ".join(str(p.peer_id) for p in change.apply_to(region).peers if p.role is PeerRole.VOTER)
    return f"remove peer {peer_id} on store {peer.store_id}; the voters {voters} go on"


async def _check(
    admin: Admin, started: Stage, request: PeerRequest, check: Callable[[RegionStatus, int], str]
) -> tuple[RegionStatus, PeerChange]:
    """Return the leader's status and the result of a dry run. Raises what `check` raises."""
    region_id, peer_id = request.region_id, request.peer_id
    with request.log.checking(started):
        status, effect = await checked_status(
            admin,
            request.address,
            region_id,
            lambda status: check(status, peer_id),
            dry_run=request.dry_run,
        )
    preview: PeerChange = {"region_id": region_id, "peer_id": peer_id, "dry_run": True}
    return status, {**preview, "effect": effect, "command": request.command}


async def _change(
    admin: Admin,
    started: Stage,
    finished: Stage,
    request: PeerRequest,
    address: str,
    act: Callable[[StoreCalls, RegionStatus], Awaitable[None]],
    check_done: Callable[[RegionStatus], Awaitable[None]],
) -> RegionStatus | None:
    """Run `act` on the leader, and return its status once `check_done` accepts that, or None if nothing waits.

    `address` is the leader's, because the store that the user has named may be the one that leaves.
    """
    region_id, log = request.region_id, request.log
    log.write(Rollout(started, region_id, with_address(request.command, address), current=str(request.peer_id)))
    await with_leader(admin, address, region_id, act)
    if not admin.wait_s:
        return None
    after = await leader_soon(admin, address, region_id, check_done)
    log.advance(finished, last_finished=f"{finished.step} {request.peer_id}")
    return after


async def _ask_target(admin: Admin, request: PeerRequest) -> RegionStatus | None:
    """Return the region's status on the peer's own store, or None if the request does not name that store."""
    if not request.target_address:
        return None
    return await admin.store(request.target_address).region_status(request.region_id)
