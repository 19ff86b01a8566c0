"""Tracks the replicas that have not caught up since the store started, so that a rolling restart can wait for them.

A follower cannot tell from heartbeats that it is behind, because they carry no more than it has. So it asks its leader
for the commit index, with a ReadIndex request. One thread.
"""

from collections import OrderedDict
from collections.abc import Iterable

from nokv.cluster.raftstore.replica.peer import StorePeer

CHECKS_PER_TICK = 64
ASK_AGAIN_TICKS = 20
"""A question or its answer may be lost, so it is repeated after this many ticks."""


class CatchingUp:
    def __init__(self) -> None:
        self._ticks = 0
        self._peers: OrderedDict[StorePeer, int] = OrderedDict()  # each with the tick of its next question

    def add(self, peers: Iterable[StorePeer]) -> None:
        self._peers.update(dict.fromkeys(peers, 0))

    def regions(self) -> list[int]:
        return sorted(peer.region_id for peer in self._peers if _is_behind(peer))

    def tick(self) -> None:
        """Check the next few replicas in rotation, and forget those that have caught up."""
        self._ticks += 1
        for _ in range(min(len(self._peers), CHECKS_PER_TICK)):
            peer, due = self._peers.popitem(last=False)
            if not _is_behind(peer):
                continue
            if due <= self._ticks and not peer.leader_commit and peer.can_ask_leader and not peer.is_leader:
                peer.ask_leader_commit()
                due = self._ticks + ASK_AGAIN_TICKS
            self._peers[peer] = due


def _is_behind(peer: StorePeer) -> bool:
    """Return True if the peer is a voter that may lack committed entries. A learner does not count for a quorum."""
    if not peer.hosted or peer.serves_own_term or peer.raw.state.is_learner:
        return False
    return not 0 < peer.leader_commit <= peer.applier.readable_index
