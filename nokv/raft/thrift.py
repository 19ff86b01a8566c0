"""Thrifty replication: chooses the members that get new entries later, in batches (docs/raft.md, "A busy leader").

A commit needs only a quorum, and a member handles several small entries at nearly the cost of one. Raft tolerates any
delay of a message, so this does not affect safety.
"""

from __future__ import annotations

from collections.abc import Collection

from nokv.raft.progress import ProgressState
from nokv.raft.state import MemberState

__all__ = ["Thrift"]

_REPLICATE = ProgressState.REPLICATE

HELD_BYTES_MAX = 128 << 10
"""After this much data, the next entry and all held-back ones are sent to every member."""


class Thrift:
    __slots__ = ("_held_bytes", "_proposed", "_pulsed_index", "_pulses", "_state", "busy", "released", "spared")

    def __init__(self, state: MemberState) -> None:
        self._state = state
        self.spared: Collection[int] = ()
        """The members that the last commit did not need. The others therefore form the fastest quorum."""
        self.released = 0
        """Entries up to this index are sent to every member."""
        self.busy = False
        """True from a proposal until the next pause in proposals."""
        self._proposed = False  # True if there was a proposal since the last pulse
        self._pulsed_index = 0  # the last index at the last pulse
        self._pulses = self._held_bytes = 0

    def reset(self) -> None:
        self.spared, self.busy = (), False

    def hold_back(self, size_bytes: int, proposer_id: int) -> Collection[int]:
        """Return the members that should not be sent the entries of this proposal yet."""
        state = self._state
        was_busy, self.busy, self._proposed = self.busy, True, True
        self._held_bytes += size_bytes
        due = self._pulses >= state.config.held_pulses_max or self._held_bytes > HELD_BYTES_MAX
        if due or not was_busy or state.pending_conf_index > state.log.applied:
            self.release()
            return ()
        if proposer_id not in self.spared:
            return self.spared
        proposer = state.progress.get(proposer_id)
        if proposer is None or proposer.state is not _REPLICATE:
            return self.spared
        # The proposing member waits for its entry anyway. With three voters, it and the leader already form a quorum.
        suffices = state.membership.committed({state.id: 1, proposer_id: 1})
        return {*(state.progress if suffices else self.spared)} - {proposer_id}

    def note_commit(self) -> None:
        committed = self._state.log.committed
        self.spared = spared = []
        for node_id, progress in self._state.progress.items():
            if progress.match < committed:
                spared.append(node_id)

    def release(self) -> None:
        """Let every member have the entries that were held back so far."""
        self.released = self._state.log.last_index()
        self._pulses = self._held_bytes = 0

    def pulse(self, *, others_busy: bool) -> bool:
        """Count one pulse, and return True if the proposals have paused.

        With many groups, each one's proposals are rare even on a busy driver. A group therefore stays busy with the
        others, unless it waits for a commit, which a member that was spared could complete.

        If a commit has taken a whole pulse, the next proposal is sent to every member.
        """
        state = self._state
        stalled, self._pulsed_index = state.log.committed < self._pulsed_index, state.log.last_index()
        if self._proposed:
            self._proposed = False
            self._pulses = state.config.held_pulses_max if stalled else self._pulses + 1
            return False
        return stalled or not others_busy
