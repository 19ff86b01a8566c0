"""Which members get a new entry later, together with those that follow it (docs/raft.md, "A busy leader").

A commit needs only a quorum, and a member takes several small entries for nearly the price of one. Raft allows any
message to be late, so nothing here bears on safety.
"""

from __future__ import annotations

from collections.abc import Collection

from nokv.raft.progress import ProgressState
from nokv.raft.state import MemberState
from nokv.raft.types import Message

__all__ = ["Thrift"]

_REPLICATE = ProgressState.REPLICATE

PULSES_MAX = 3
HELD_BYTES_MAX = 128 << 10
"""After so many pulses, or with so much data, an entry goes to all members and takes the held ones along."""


class Thrift:
    __slots__ = ("_held_bytes", "_proposed", "_pulses", "_state", "busy", "released", "spared")

    def __init__(self, state: MemberState) -> None:
        self._state = state
        self.spared: Collection[int] = ()
        """The last commit did without these members. So the others are a quorum, and the fastest one."""
        self.released = 0
        """All members are to get the entries up to this index."""
        self.busy = False
        """There was a proposal, and no pause since."""
        self._proposed = False  # since the last pulse
        self._pulses = self._held_bytes = 0

    def reset(self) -> None:
        self.spared, self.busy = (), False

    def hold_back(self, proposal: Message) -> Collection[int]:
        """The members that do not get the entries of this proposal now."""
        state = self._state
        was_busy, self.busy, self._proposed = self.busy, True, True
        for entry in proposal.entries:
            self._held_bytes += len(entry.data)
        due = self._pulses >= PULSES_MAX or self._held_bytes > HELD_BYTES_MAX
        if due or not was_busy or state.pending_conf_index > state.log.applied:
            self.released = state.log.last_index()
            self._pulses = self._held_bytes = 0
            return ()
        proposer = state.progress.get(proposal.sender)
        if proposal.sender not in self.spared or proposer is None or proposer.state is not _REPLICATE:
            return self.spared
        # The proposer waits for its entry in any case. Of three voters it is the only other one that is needed.
        suffices = state.membership.committed({state.id: 1, proposal.sender: 1})
        return {*(state.progress if suffices else self.spared)} - {proposal.sender}

    def note_commit(self) -> None:
        state = self._state
        self.spared = [node_id for node_id, one in state.progress.items() if one.match < state.log.committed]

    def pulse(self) -> bool:
        """True if no proposal has come since the last pulse."""
        self._pulses += 1
        proposed, self._proposed = self._proposed, False
        return not proposed
