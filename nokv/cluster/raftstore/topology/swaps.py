"""Finishes the swaps of voters in the regions that this store leads. Everything runs on one thread.

A swap has three entries in the region's log:

1. BEGIN_SWAP enters Raft's joint configuration. The descriptor gets the new roles, and names the former voters.
2. An empty configuration change leaves it. The former voters that go are learners now, but still answer candidates.
3. END_SWAP removes them. A replica that stores this entry learns that the second one is committed, so a majority of
   the new voters no longer needs them.

Only the first entry is requested. Any leader that finds a swap in its descriptor proposes the others, so a swap
outlasts the loss of its leader and needs no coordinator. Raft could propose the second entry itself, but might then
put it between the parts of a large write, or depose a leader that has not handed over yet.
"""

import logging

from nokv.cluster.raft import ConfChangeV2, ProposalDropped
from nokv.cluster.raftstore.plans.membership import plan_swap_end
from nokv.cluster.raftstore.replica.leadership import hand_over
from nokv.cluster.raftstore.replica.peer import StorePeer

logger = logging.getLogger("nokv.raftstore")


class Swaps:
    """The running swaps in the regions that the store `store_id` leads."""

    def __init__(self, store_id: int) -> None:
        self._store_id = store_id
        self._leaders: dict[int, StorePeer] = {}  # by region

    def follow(self, peer: StorePeer) -> None:
        """Note that a replica has become the leader, or has applied a change of the members."""
        if _leads_swap(peer):
            self._leaders[peer.region_id] = peer

    def tick(self) -> None:
        for peer in list(self._leaders.values()):
            if _leads_swap(peer):
                self._advance(peer)
            else:
                del self._leaders[peer.region_id]

    def _advance(self, peer: StorePeer) -> None:
        """Propose the next entry of the swap, or first hand over if this leader is one of the voters that go."""
        region, state = peer.region, peer.raw.state
        # Raft takes one change of the members at a time, and none before the leader has committed in its term.
        if not peer.serves_own_term or state.pending_conf_index > state.log.applied:
            return
        if state.lead_transferee or peer.requests.writes.sends_parts:
            return
        if self._store_id not in region.voter_stores():
            hand_over(peer, f"store {self._store_id} gives its replica up", region.voter_stores())
            return
        entry = ConfChangeV2() if state.membership.is_joint else plan_swap_end(region, peer.peer_id).entry(region)
        try:
            peer.host.propose_conf_change(peer.region_id, entry)
        except ProposalDropped as error:
            logger.debug("region %d: the next tick continues the swap: %s", peer.region_id, error)


def _leads_swap(peer: StorePeer) -> bool:
    return peer.is_leader and peer.hosted and bool(peer.region.former_voters)
