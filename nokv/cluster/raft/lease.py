"""The read lease, during which a leader knows without asking that no other leader exists.

Each heartbeat carries the time at which the leader sent it. A follower responds with a promise not to vote for
a given duration. Once a quorum has promised, no other leader can be elected until the promises expire.

This is the thesis's alternative to a round of heartbeats for each read (section 6.4.1). It saves a round trip, but
unlike the rest of Raft it is safe only while the clocks run at nearly the same rate.

The leader measures a promise on its own clock from when it sent the heartbeat, and shortens it by the allowed clock
drift. The follower measures it on its own clock from when the heartbeat arrived, which is later. Readings of different
clocks are never compared, so the clocks need not be synchronized.

The driver passes a clock reading (in nanoseconds, never 0) with each tick, message and read. It must read the clock
after the message or request has arrived, so that any time during which the process was paused is counted. Without a
reading, a member makes no promise and serves no read under a lease. The lease does not depend on ticks.
"""

from nokv.cluster.raft.config import ReadMode
from nokv.cluster.raft.state import MemberState
from nokv.cluster.raft.types import NO_LIMIT, NO_NODE, Message

# A heartbeat's context is the 8-byte number of a read round. To ask for a promise, 8 bytes of send time follow.
_SENT_TIME_OFFSET = 8
_TIMED_CONTEXT_BYTES = 16


class ReadLease:
    """The leader's and the follower's side of the lease. `_until` has each promise's expiry on the leader's clock."""

    __slots__ = ("_state", "_until")

    def __init__(self, state: MemberState) -> None:
        self._state = state
        self._until: dict[int, int] = {}

    # -- leader --------------------------------------------------------------------------------------------------------
    def end(self) -> None:
        """Forget all promises, so that reads need a quorum round until new ones arrive."""
        self._until = {}

    def with_send_time(self, context: bytes) -> bytes:
        """Return `context` with the current time appended, if leases are in use."""
        state = self._state
        if state.config.read_mode is not ReadMode.LEASE or not state.now_ns:
            return context
        # Without a read round the number is 0, which keeps the time at its offset.
        return (context or bytes(_SENT_TIME_OFFSET)) + state.now_ns.to_bytes(8, "big")

    def learn(self, answer: Message) -> None:
        """Record the promise in a heartbeat response, whose `index` is the duration in nanoseconds."""
        if answer.index and len(answer.context) == _TIMED_CONTEXT_BYTES:
            sent_ns = int.from_bytes(answer.context[_SENT_TIME_OFFSET:], "big")
            # If the follower's clock runs faster by the allowed drift, its promise ends this early on the leader's.
            until_ns = sent_ns + answer.index * 100 // (100 + self._state.config.clock_drift_percent)
            self._until[answer.sender] = max(until_ns, self._until.get(answer.sender, 0))

    def valid(self) -> bool:
        """Return True if a read may be answered now without a quorum round. A leader transfer voids the lease."""
        state = self._state
        # The members vote for the target of a transfer despite their promises. A MsgTimeoutNow may arrive arbitrarily
        # late, so once one was sent, the lease stays void for the rest of the term.
        if not self._until or state.transfer_sent or state.lead_transferee != NO_NODE:
            return False
        # The lease lasts until the latest time that a quorum has promised. That is the same calculation as for the
        # commit index, with times in place of indexes. The leader's own promise never ends.
        return 0 < state.now_ns < state.membership.committed({**self._until, state.id: NO_LIMIT})

    # -- follower ------------------------------------------------------------------------------------------------------
    def promise(self, heartbeat: Message) -> int:
        """Promise not to vote if the heartbeat asks for it. Return the duration in nanoseconds, or 0 for none."""
        state = self._state
        promise_ns = state.config.vote_promise_ns
        if not promise_ns or not state.now_ns or len(heartbeat.context) != _TIMED_CONTEXT_BYTES:
            return 0
        state.promised_until_ns = max(state.promised_until_ns, state.now_ns + promise_ns)
        return promise_ns
