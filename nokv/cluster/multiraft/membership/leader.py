"""Decides how the leader of a single Raft group changes its membership. Pure: it does no IO.

A server first records in its own log which peers the group should have. The leader then compares that with Raft's
membership. For a member that has lost its disk, this gives three changes: its old peer is removed, its new peer is
added as a learner, and the learner becomes a voter once it has caught up.
"""

from collections.abc import Collection, Mapping

from nokv.cluster.raft.confchange import ConfChangeKind, SingleChange
from nokv.cluster.raft.progress import Progress, ProgressState
from nokv.cluster.raft.types import ConfState

BEHIND_MAX = 100
"""A peer has caught up if it lacks at most this many committed entries. In a busy group it always lacks a few."""


def has_caught_up(index: int, commit_index: int) -> bool:
    """Return True if a peer whose log ends at `index` has entries, and is at most BEHIND_MAX behind."""
    return index >= max(1, commit_index - BEHIND_MAX)


def needed_changes(wanted: Collection[int], present: ConfState) -> list[SingleChange]:
    """Return the removals, and then the additions, after which the group has exactly the `wanted` peer ids.

    New peers are added as learners, so that they never endanger the quorum. The only voter is not removed. The changes
    may be proposed together, or one at a time.
    """
    peers = {*present.voters, *present.learners, *present.voters_outgoing, *present.learners_next}
    removed = [peer_id for peer_id in sorted(peers.difference(wanted)) if present.voters != (peer_id,)]
    return [
        *(SingleChange(ConfChangeKind.REMOVE, peer_id) for peer_id in removed),
        *(SingleChange(ConfChangeKind.ADD_LEARNER, peer_id) for peer_id in sorted(set(wanted) - peers)),
    ]


def promotable(learners: Collection[int], progress: Mapping[int, Progress], commit_index: int) -> list[int]:
    """Return those of `learners` that have caught up and have answered recently, and so may become voters."""
    return [peer_id for peer_id in _caught_up(learners, progress, commit_index) if _answers(progress[peer_id])]


def successor(candidates: Collection[int], progress: Mapping[int, Progress], commit_index: int) -> int:
    """Return the best of `candidates` to take over the leadership, or 0 if none has caught up.

    A recent answer is preferred but not required, because Raft forgets answers once per election timeout.
    """
    ready = _caught_up(candidates, progress, commit_index)
    return max(ready, key=lambda peer_id: (progress[peer_id].recent_active, progress[peer_id].match), default=0)


def _caught_up(peers: Collection[int], progress: Mapping[int, Progress], commit_index: int) -> list[int]:
    """Return those of `peers` that follow the log closely, in the order of their ids."""
    return [peer_id for peer_id in sorted(peers) if peer_id in progress and _follows(progress[peer_id], commit_index)]


def _answers(progress: Progress) -> bool:
    """Return True if the peer has answered in this election timeout or in the previous one.

    The previous one counts too, because a periodic caller may always come just after Raft has reset the flag.
    """
    return progress.recent_active or progress.was_active


def _follows(progress: Progress, commit_index: int) -> bool:
    return progress.state is ProgressState.REPLICATE and has_caught_up(progress.match, commit_index)
