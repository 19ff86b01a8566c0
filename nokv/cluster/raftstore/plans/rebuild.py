"""Decides how a replica that has lost its Raft state is rebuilt from the majority. Pure.

Raft is safe only if a voter never forgets a vote that it granted or an entry that it acknowledged. A replica whose log
is missing, outdated or damaged cannot guarantee that, so its peer id never votes again. A rebuild has four stages:

1. Lost: the peer is not started, and messages to it are dropped. Its old data stays in place.
2. Removed: the region's leader removes the old peer id, with the agreement of a majority of the others.
3. Joined: the store joins as a learner with a new peer id, and receives a snapshot. A learner is not counted in any
   majority.
4. Voter: the learner is promoted once it has caught up. Only then does the replica count again.

A region may split between the stages 2 and 4. The new region then has no voter on this store, and no lost one either.
The store therefore remembers the keys that it wants, and completes that region too.

The new id has never voted or acknowledged anything, so it can safely start empty. The region's own log decides whether
the removal is possible. Without a majority of intact members nothing happens here, and an operator has to decide (`nokv
region recover`).

meta/former_replicas.py keeps the list of lost replicas, and control/rebuilder.py carries out the steps.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import Enum

from nokv.rpc.region import PeerRole, Region


class LossReason(Enum):
    """Why a replica is lost. The numbers are stored on disk, so their meaning must never change."""

    EMPTY = 1  # the directory came back empty
    OLDER = 2  # the directory is an older copy
    SHORTER = 3  # its log ends before what it had acknowledged
    DAMAGED = 4  # its log has a hole
    DIVERGED = 5  # it holds committed entries that the present majority does not have

    @property
    def text(self) -> str:
        return _TEXTS[self]


_TEXTS = {
    LossReason.EMPTY: "its directory came back empty",
    LossReason.OLDER: "its directory is an older copy",
    LossReason.SHORTER: "its log ends before what it had acknowledged",
    LossReason.DAMAGED: "its log is damaged",
    LossReason.DIVERGED: "it holds committed entries that the region's leader does not have",
}


@dataclass(frozen=True, slots=True)
class LostReplica:
    """A replica that has lost its Raft state.

    `peer_id` is its old peer id. `asked` is True if it was still a member when the store checked, so the store wants a
    new replica in its place. `wanted` then has the keys for which it wants one, and the members at that time.
    """

    region_id: int
    peer_id: int
    reason: LossReason
    detail: str = ""
    asked: bool = False
    wanted: Region | None = None

    def wanting(self, region: Region) -> LostReplica:
        """Return the record of a store that also wants the keys of `region`, which touch those wanted so far."""
        wanted = self.wanted or region
        end_key = max(wanted.end_key, region.end_key) if wanted.end_key and region.end_key else b""
        wanted = replace(wanted, start_key=min(wanted.start_key, region.start_key), end_key=end_key)
        return replace(self, asked=True, wanted=wanted)

    @property
    def needs_rebuild(self) -> bool:
        """True if the majority's data may replace the local data, which then is not the last copy of any commit."""
        return self.reason is not LossReason.DIVERGED

    @property
    def text(self) -> str:
        what = f"peer {self.peer_id} of region {self.region_id} does not vote: {self.reason.text}"
        if self.needs_rebuild:
            return f"{what}; it is rebuilt from the others"
        return f"{what}; nothing of it is deleted. Which side to keep is your decision: nokv region recover"


class RebuildStep(Enum):
    REMOVE = "remove the old peer"
    JOIN = "join as a learner with a new id"
    WAIT = "wait for the data"
    PROMOTE = "become a voter"
    DONE = "rebuilt"
    LEFT = "removed by a coordinator or an operator"
    STUCK = "no other voter has the data"


def is_missed(region: Region, peer_id: int) -> bool:
    """Return True if the region would lack a replica without this peer. It can do without the learners of a move."""
    peer = region.peer(peer_id)
    is_moving = bool(region.destination or region.former_voters)
    return peer is not None and (peer.role is PeerRole.VOTER or not is_moving)


def split_off(wanted: Region, regions: Iterable[Region], store_id: int) -> list[Region]:
    """Return the regions that have got keys of `wanted` while the store had no vote, and still lack it."""
    lacking = (region for region in regions if region.overlaps(wanted) and store_id not in region.voter_stores())
    return [region for region in lacking if len(region.voters()) < len(wanted.voters())]


def next_step(region: Region, store_id: int, lost: LostReplica, *, hosted_peer: int) -> RebuildStep:
    """Return the next step in the rebuild of a lost replica.

    `region` is the leader's descriptor. `hosted_peer` is the id of the peer that this store hosts for the region, or 0.
    """
    mine = region.peer_on(store_id)
    if mine is None:
        # Do not bring back a replica that an operator has removed.
        return RebuildStep.JOIN if lost.asked else RebuildStep.LEFT
    if mine.peer_id == lost.peer_id:
        others = [peer for peer in region.voters() if peer.peer_id != mine.peer_id]
        return RebuildStep.REMOVE if others else RebuildStep.STUCK
    if mine.role is PeerRole.VOTER:
        return RebuildStep.DONE
    return RebuildStep.PROMOTE if hosted_peer == mine.peer_id else RebuildStep.WAIT
