"""The leader's record of one member's replication progress, which also limits what the leader may send to it.

    PROBE       `next` is a guess, so only one MsgApp is sent until a response or a heartbeat response arrives
    REPLICATE   `match` is known, so appends are pipelined up to the in-flight limits on messages and bytes
    SNAPSHOT    the needed entries are compacted, so a snapshot is in flight and nothing else is sent

Waiting for each response before sending more would limit a member to one batch for each round trip. Sending without
waiting is wasteful while the leader does not know where the logs agree, because one rejection dooms all messages behind
it. So the leader probes until an append is accepted, and then pipelines until one is rejected (thesis, section 10.2.2).

The transitions are:

    PROBE --accepted--> REPLICATE --rejected, unreachable--> PROBE
    PROBE, REPLICATE --entries compacted--> SNAPSHOT --applied--> REPLICATE,  --reported done or failed--> PROBE
"""

import copy
import enum
from collections import deque

from nokv.errors import InvariantError


class ProgressState(enum.IntEnum):
    PROBE = 0
    REPLICATE = 1
    SNAPSHOT = 2

    @property
    def label(self) -> str:
        return _LABELS[self]


_LABELS = {
    ProgressState.PROBE: "StateProbe",
    ProgressState.REPLICATE: "StateReplicate",
    ProgressState.SNAPSHOT: "StateSnapshot",
}
_PROBE, _REPLICATE, _SNAPSHOT = ProgressState

PROGRESS_TRANSITIONS: dict[tuple[ProgressState, ProgressState], str] = {
    (_PROBE, _REPLICATE): "an append was accepted, or this is the leader itself",
    (_PROBE, _SNAPSHOT): "the entries that it needs were compacted",
    (_REPLICATE, _PROBE): "rejected, or unreachable",
    (_REPLICATE, _SNAPSHOT): "the entries that it needs were compacted",
    (_SNAPSHOT, _PROBE): "reported as done or failed, or it has caught up with the log (and goes on to replicate)",
}
"""The legal state transitions and their causes. A table in docs/internals/raft.md is generated from this."""


class Inflights:
    """The sliding window of unacknowledged MsgApp, with the last index and the size of each.

    It keeps the leader from flooding the transport's queue for a slow member, where the messages would be dropped.
    Responses are cumulative, so a lost one does no harm: the next one frees its message too.
    """

    __slots__ = ("_window", "bytes", "bytes_max", "full", "messages_max")

    def __init__(self, messages_max: int, bytes_max: int) -> None:
        self.messages_max = messages_max
        self.bytes_max = bytes_max
        self.bytes = 0
        self.full = False
        """The last message may exceed the byte limit. It fills the window instead of being truncated."""
        self._window: deque[tuple[int, int]] = deque()

    def add(self, last_index: int, size_bytes: int) -> None:
        """Record a MsgApp that was just sent. The caller must have checked that the window is not `full`."""
        self._window.append((last_index, size_bytes))
        self.bytes += size_bytes
        self.full = len(self._window) >= self.messages_max or self.bytes >= self.bytes_max

    def free_to(self, index: int) -> None:
        """Remove the messages that are acknowledged up to and including `index`."""
        window = self._window
        while window:
            last_index, size_bytes = window[0]
            if last_index > index:
                break
            window.popleft()
            self.bytes -= size_bytes
        if self.full:
            self.full = len(window) >= self.messages_max or self.bytes >= self.bytes_max

    def __len__(self) -> int:
        return len(self._window)

    def clear(self) -> None:
        self._window.clear()
        self.bytes = 0
        self.full = False

    def copy(self) -> Inflights:
        other = Inflights(self.messages_max, self.bytes_max)
        other.bytes, other.full = self.bytes, self.full
        other._window = self._window.copy()
        return other


class Progress:
    """The replication progress of one member, as the leader knows it.

    The member's log is known to equal the leader's up to `match`, which never decreases within a term. `next` is the
    first entry to send, and is always greater than `match`. Only `match` counts towards a commit, so a wrong `next`
    costs time but not safety.

    `sent_commit` is the highest usable commit index that the member was sent. A caller on that member is waiting for
    the entries up to `awaited` to commit.
    """

    __slots__ = (
        "awaited",
        "flow_paused",
        "inflights",
        "is_learner",
        "match",
        "next",
        "pending_snapshot",
        "recent_active",
        "restoring",
        "sent_commit",
        "silent_ticks",
        "state",
        "was_active",
    )

    def __init__(
        self,
        *,
        match: int,
        next: int,
        inflights: Inflights,
        is_learner: bool = False,
        recent_active: bool = False,
    ) -> None:
        self.match = match
        self.next = next
        self.sent_commit = 0
        self.awaited = 0
        self.silent_ticks = 0  # since the member last answered; they are counted only with `appends_as_heartbeats`
        self.state = _PROBE
        self.pending_snapshot = 0  # in SNAPSHOT, the index of the snapshot in flight
        self.restoring = False  # True from a snapshot until the member accepts entries, or the transfer fails
        self.recent_active = recent_active  # True if the member has answered since the last quorum check
        self.was_active = False  # the value of `recent_active` at the last quorum check
        self.flow_paused = False  # True while a probe is unanswered or the window is full
        self.inflights = inflights
        self.is_learner = is_learner

    def copy(self) -> Progress:
        other = copy.copy(self)
        other.inflights = self.inflights.copy()
        return other

    # -- transitions ---------------------------------------------------------------------------------------------------
    def become_probe(self) -> None:
        """Stop pipelining, and go back to the last entry that the member is known or expected to have."""
        # That is the end of a snapshot that was just sent. If it did not arrive, the caller has cleared the field.
        snapshot_index = self.pending_snapshot
        if self.state is _SNAPSHOT:
            self.restoring = snapshot_index > 0
        self._reset(_PROBE)
        self.next = max(self.match, snapshot_index) + 1
        # Messages beyond `next` may have been lost, and with them the commit index that they carried.
        self.sent_commit = min(self.sent_commit, self.next - 1)

    def become_replicate(self) -> None:
        """Start pipelining after `match`, where the logs are now known to agree."""
        self._reset(_REPLICATE)
        self.next = self.match + 1
        self.restoring = False

    def become_snapshot(self, index: int) -> None:
        """Pause replication while a snapshot that ends at `index` is on its way."""
        self._reset(_SNAPSHOT)
        self.pending_snapshot = index
        self.restoring = True
        self.next = index + 1
        self.sent_commit = index

    def _reset(self, state: ProgressState) -> None:
        if (self.state, state) not in PROGRESS_TRANSITIONS:
            raise InvariantError(f"the progress of a member cannot go from {self.state.name} to {state.name}")
        self.flow_paused = False
        self.pending_snapshot = 0
        self.state = state
        self.inflights.clear()

    # -- events --------------------------------------------------------------------------------------------------------
    def can_bump_commit(self, commit: int) -> bool:
        """Return True if sending `commit` could advance the member's commit index, which is limited to next - 1."""
        return commit > self.sent_commit and self.sent_commit < self.next - 1

    def maybe_update(self, index: int) -> bool:
        """Record that the member has all entries up to `index`. Return False if that was already known."""
        if index <= self.match:
            return False
        self.match = index
        self.silent_ticks = 0
        # `next` may be behind, if the leader has gone back to probing while this response was on its way.
        if self.next <= index:
            self.next = index + 1
        self.flow_paused = False
        return True

    def maybe_decrease(self, rejected: int, hint: int) -> bool:
        """Lower `next` after the member rejected the MsgApp that follows index `rejected`.

        `hint` is the highest index that may match. Returns False if the rejection is stale.
        """
        if self.state is _REPLICATE:
            # The member has acknowledged this entry since, so the rejection was overtaken by a later response.
            if rejected <= self.match:
                return False
            # `match` is known to be good, so the hint is not needed.
            self.next = self.match + 1
            self.sent_commit = min(self.sent_commit, self.next - 1)
            return True

        # Probes are sent one at a time, so a rejection of any other index answers an earlier message.
        if self.next - 1 != rejected:
            return False
        # Go back by at least one entry, and further if the hint allows it, but never into what is known to match.
        self.next = max(min(rejected, hint + 1), self.match + 1)
        self.sent_commit = min(self.sent_commit, self.next - 1)
        self.flow_paused = False
        return True

    @property
    def is_paused(self) -> bool:
        """True if the leader must send no MsgApp to this member for now."""
        return self.flow_paused or self.state is _SNAPSHOT

    def __str__(self) -> str:
        """Describe the progress in the format of etcd-io/raft, which its test scripts compare."""
        text = f"{self.state.label} match={self.match} next={self.next}"
        if self.is_learner:
            text += " learner"
        if self.is_paused:
            text += " paused"
        if self.pending_snapshot:
            text += f" pendingSnap={self.pending_snapshot}"
        if not self.recent_active:
            text += " inactive"
        if self.inflights:
            text += f" inflight={len(self.inflights)}"
            if self.inflights.full:
                text += "[full]"
        return text


class ProgressMap(dict[int, Progress]):
    """Maps member ids to their progress. It is copied on a membership change, and sorted wherever order matters."""

    __slots__ = ()
