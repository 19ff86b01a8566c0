"""Logs why the leaders of a process's Raft groups have changed, and keeps the latest changes for `nokv elections`.

The winner of an election always knows its reason, because the reason of a transfer travels with the leader's request to
take over. Its voters record what they know, which is all that remains once the winner's process has ended.
"""

import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from nokv.cluster.raft.config import RaftLogger
from nokv.cluster.raft.state import MemberState

logger = logging.getLogger("nokv.raft")

CHANGES_MAX = 1024
"""Maximum number of changes that are kept. The oldest one is dropped first."""
_NO_LEADER = (0, 0, 0)
"""The term, peer and process for a group of which this process has seen no leader yet."""


@dataclass(slots=True)
class LeaderChange:
    """One change. `previous` and `leader` are the ids of processes, or 0 for none. `reason` is empty if unknown."""

    time_ms: int
    group_id: int
    term: int
    previous: int
    leader: int
    reason: str


class LeaderHistory:
    """The leader changes that one process has seen. `noun` names such a process in a reason, as "store" does."""

    def __init__(self, noun: str = "member", time_ms: Callable[[], int] = lambda: 0) -> None:
        self.changes: deque[LeaderChange] = deque(maxlen=CHANGES_MAX)
        self._noun = noun
        self._time_ms = time_ms
        self._last: dict[int, tuple[int, int, int]] = {}  # group -> the term, peer and process of its last leader

    def elected(self, group_id: int, state: MemberState, process: int) -> None:
        """Record that the member with this `state` has learned of a leader, which runs in `process`."""
        last_term, last_peer, previous = self._last.get(group_id, _NO_LEADER)
        self._last[group_id] = (state.term, state.leader, process)
        leads = state.leader == state.id
        reason = ""
        # A follower that has just started, or that hears its leader again, has not seen a change.
        if leads or 0 < last_term < state.term:
            reason = self._reason(state, last_peer, previous)
            self.changes.append(LeaderChange(self._time_ms(), group_id, state.term, previous, process, reason))

        where = " (this process)" if leads else ""
        because = f", because {reason}" if reason else ""
        text = "group %d elected peer %d%s as leader in term %d%s"
        logger.info(text, group_id, state.leader, where, state.term, because)

    def lost(self, group_id: int, state: MemberState, peer_id: int) -> None:
        """Record that the member with this `state` no longer has `peer_id` as its leader."""
        because = ""
        # Only a leader that has stepped down for lack of a majority records a change, which is one to no leader.
        if peer_id == state.id and state.lost_quorum_term == state.term:
            _, _, process = self._last.get(group_id, _NO_LEADER)
            reason = f"no majority answered {self._noun} {process}"
            change = LeaderChange(self._time_ms(), group_id, state.term, previous=process, leader=0, reason=reason)
            self.changes.append(change)
            because = f", because {reason}"
        logger.info("group %d lost its leader, peer %d, in term %d%s", group_id, peer_id, state.term, because)

    def forget(self, group_id: int) -> None:
        """Forget the leader of a group that has left this process. Its changes are kept."""
        self._last.pop(group_id, None)

    def _reason(self, state: MemberState, last_peer: int, previous: int) -> str:
        """Return why the present leader was elected, or "" if this member took no part in that election.

        `last_peer` is the peer id of the leader before it, and `previous` the id of that one's process, or 0 for none.
        """
        cause = state.election_cause
        if cause.term != state.term:
            return ""
        if cause.reason:
            return cause.reason.decode(errors="replace")
        name = f"{self._noun} {previous}" if previous else "the leader"
        if cause.is_transfer:
            return f"{name} handed over"
        if not last_peer:
            return "no leader was heard after a start"
        if last_peer == state.leader:
            return f"{name} had lost contact with a majority, or was restarted"
        if last_peer not in state.progress:
            return f"{name} was removed from the group"
        return f"{name} was not heard for an election timeout"


class _StepLogger:
    """A `RaftLogger` that logs every line at the level `debug`. `LeaderHistory` logs what operators need."""

    def __init__(self, group_id: int) -> None:
        self._group_id = group_id

    def debug(self, text: str, /) -> None:
        logger.debug("group %d: %s", self._group_id, text)

    info = warning = error = debug


def step_logger(group_id: int) -> RaftLogger | None:
    """Return a logger for each vote and step of a group, or None unless the process logs at the level `debug`."""
    return _StepLogger(group_id) if logger.isEnabledFor(logging.DEBUG) else None
