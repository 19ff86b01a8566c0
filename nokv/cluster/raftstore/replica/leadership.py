"""A leader's view of the members of its region, and the transfer of its leadership to one of them. One thread."""

from collections.abc import Container

from nokv.cluster.raftstore.plans.membership import MemberProgress, MembersMissing, successor
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.errors import PreconditionFailed


def members_seen_by(leader: StorePeer) -> list[MemberProgress]:
    """Return the progress of each member of the region, as `leader` sees it."""
    last = leader.log.last_index()
    return [
        MemberProgress(
            peer_id,
            voter=not progress.is_learner,
            active=(
                peer_id == leader.peer_id or _is_active(leader, peer_id, progress.recent_active or progress.was_active)
            ),
            behind=0 if peer_id == leader.peer_id else last - progress.match,
        )
        for peer_id, progress in leader.raw.status().progress.items()
    ]


def _is_active(leader: StorePeer, peer_id: int, recent: bool) -> bool:
    """Return whether a member counts as alive. `recent` says whether Raft has recorded it as active.

    The leader of a hibernated (`quiet`) region has not contacted its members recently, so in that case the answer also
    depends on whether the member's process is known to be running.
    """
    return recent and (not leader.raw.quiet or leader.host.hears(leader.region_id, peer_id))


def hand_over(peer: StorePeer, reason: str, stores: Container[int] | None = None) -> bool:
    """Start a leader transfer to the best successor, on one of `stores` if given. Return False if there is none."""
    if not peer.is_leader:
        return False
    eligible = {other.peer_id for other in peer.region.peers if stores is None or other.store_id in stores}
    target = successor([member for member in members_seen_by(peer) if member.peer_id in eligible], peer.peer_id)
    if target:
        peer.host.transfer_leader(peer.region_id, target, reason)
    return bool(target)


def transfer_leader(leader: StorePeer, peer_id: int, reason: str) -> None:
    """Start a transfer from `leader` to this peer. Raises PreconditionFailed if the peer cannot lead now."""
    region_id, target = leader.region_id, leader.region.peer(peer_id)
    if target is None:
        raise PreconditionFailed(f"peer {peer_id} is not a member of region {region_id}")
    if peer_id not in leader.applied.conf_state.voters:
        raise PreconditionFailed(f"peer {peer_id} is a learner: promote it first")
    if peer_id == leader.peer_id:
        return
    member = next((member for member in members_seen_by(leader) if member.peer_id == peer_id), None)
    if member is None or not member.ready:
        raise MembersMissing(
            f"peer {peer_id} on store {target.store_id} does not answer or lags behind: it cannot lead region "
            f"{region_id} now",
            hint="choose another voter, or start that store",
        )
    leader.host.transfer_leader(region_id, peer_id, reason)
