"""Decides when an idle group goes quiet (hibernates), and when it wakes up.

A leader goes quiet when it has been idle for `quiet_after_ticks` and every member that answers has its whole log. It
announces this with a MsgHeartbeat that names its last entry, and each member that has applied exactly that log goes
quiet too. A quiet member ignores ticks, so there are no heartbeats and no election timeouts. Any activity wakes it.

Safety does not depend on this, because a quiet member behaves like one whose ticks are delayed. A read lease still
expires by the clock. For liveness, the driver must call `RawNode.wake` when the leader's process has been silent for an
election timeout or no longer confirms the group (`nokv/cluster/multiraft/liveness.py`).

This follows CockroachDB's quiescence and TiKV's hibernated regions, with one heartbeat per pair of processes.
"""

from nokv.cluster.raft.progress import Progress, ProgressState
from nokv.cluster.raft.quorum import VoteResult
from nokv.cluster.raft.readindex import ReadIndex
from nokv.cluster.raft.state import MemberState
from nokv.cluster.raft.types import NO_NODE, Activity, Message, MessageType
from nokv.errors import InvariantError

QUIET_TRANSITIONS: dict[tuple[Activity, Activity], str] = {
    (Activity.AWAKE, Activity.QUIET_LEADER): "idle for a while, and every member that answers has the whole log",
    (Activity.AWAKE, Activity.QUIET_FOLLOWER): "the leader is quiet, and this member has applied the same log",
    (Activity.QUIET_LEADER, Activity.AWAKE): "a request, a refusal, any other message, or too few stores are heard",
    (Activity.QUIET_FOLLOWER, Activity.AWAKE): "a request, any message, or the leader's store is silent or disagrees",
}
"""The legal transitions and their causes. A table in docs/internals/raft.md is generated from this."""

_HEARTBEAT = MessageType.HEARTBEAT
_HEARTBEAT_RESP = MessageType.HEARTBEAT_RESP
_ANSWERS = (_HEARTBEAT_RESP, MessageType.APP_RESP)
_AWAKE = Activity.AWAKE


class Quiescence:
    """The leader's and the follower's side of going quiet and waking up."""

    __slots__ = ("_reads", "_state")

    def __init__(self, state: MemberState, reads: ReadIndex) -> None:
        self._state = state
        self._reads = reads

    # -- leader --------------------------------------------------------------------------------------------------------
    def tick(self) -> bool:
        """Handle a tick on the leader, and return True if it has gone quiet."""
        state = self._state
        quiet_after = state.config.quiet_after_ticks
        if not quiet_after:
            return False
        state.idle_ticks += 1
        if state.idle_ticks < quiet_after or not self._leader_may_go_quiet():
            return False
        self._go_quiet()
        return True

    def _leader_may_go_quiet(self) -> bool:
        """Return True if no entry, read, membership change or transfer is pending, and a quorum has the whole log.

        The other members must be absent. Otherwise a process that is down would keep all of its groups awake.
        """
        state = self._state
        if state.lead_transferee != NO_NODE or not self._reads.idle:
            return False
        # The leader must be a voter of a final configuration, and must have applied an entry of its own term.
        own = state.progress.get(state.id)
        if own is None or own.is_learner or state.membership.is_joint or not self._log_is_settled():
            return False
        last = state.log.last_index()
        if state.log.term_or_zero(last) != state.term:
            return False

        follows = {node_id: node_id == state.id or self._follows(peer) for node_id, peer in state.progress.items()}
        # Waking up forgets who has answered, so a member counts as absent only after a whole election timeout.
        waited = state.idle_ticks >= state.config.election_ticks
        if not all(follows[node_id] or (waited and _is_absent(peer)) for node_id, peer in state.progress.items()):
            return False
        return state.membership.vote_result(follows) is VoteResult.WON

    def _follows(self, progress: Progress) -> bool:
        """Return True if the member has the leader's whole log and has answered recently."""
        has_all = progress.state is ProgressState.REPLICATE and progress.match == self._state.log.last_index()
        return has_all and progress.recent_active and not progress.is_paused

    def _go_quiet(self) -> None:
        """Notify the members and go quiet.

        A member that misses the notice times out and sends a message, which wakes the leader.
        """
        state = self._state
        self._enter(Activity.QUIET_LEADER)
        last_term, last_index = state.log.last_id()
        for node_id, progress in sorted(state.progress.items()):
            if node_id != state.id and self._follows(progress):  # The notice commits entries that the others may lack.
                state.send(Message(_HEARTBEAT, to=node_id, index=last_index, log_term=last_term, commit=last_index))

    # -- follower ------------------------------------------------------------------------------------------------------
    def handle_notice(self, notice: Message) -> None:
        """Go quiet with the leader if this member has applied exactly the leader's log, and otherwise refuse."""
        state = self._state
        if (
            not state.config.quiet_after_ticks
            or (notice.log_term, notice.index) != state.log.last_id()
            or not self._log_is_settled()
        ):
            state.send(Message(_HEARTBEAT_RESP, to=notice.sender, reject=True))
        elif state.activity is _AWAKE:
            self._enter(Activity.QUIET_FOLLOWER)

    # -- both ----------------------------------------------------------------------------------------------------------
    def _log_is_settled(self) -> bool:
        """Return True if the whole log is durable, committed and applied."""
        log = self._state.log
        return (
            log.applied == log.committed == log.last_index()
            and not log.unstable.entries
            and not log.has_unstable_snapshot()
        )

    def is_woken_by(self, message: Message) -> bool:
        """Return True if `message` wakes this member. Only a repeated notice or a late positive response does not."""
        state = self._state
        if message.term != state.term:
            return True
        if state.activity is Activity.QUIET_LEADER:
            # A member that was absent has returned, and may need entries.
            sender = state.progress.get(message.sender)
            return message.type not in _ANSWERS or message.reject or (sender is not None and _is_absent(sender))
        return message.type is not _HEARTBEAT or (message.log_term, message.index) != state.log.last_id()

    def wake(self, unheard_ticks: int) -> None:
        """Wake this member if it is quiet. The leader has not been heard from for `unheard_ticks` local ticks.

        A follower that began its election timeout only now would add a whole timeout to the outage, after the driver
        has already waited that long for the leader's process.
        """
        state = self._state
        if state.activity is _AWAKE:
            return
        leads = state.activity is Activity.QUIET_LEADER
        self._enter(_AWAKE)
        state.idle_ticks = 0

        if not leads:
            # These ticks count towards the election timeout. The randomized part still decides which member campaigns
            # first.
            limit = max(state.election_elapsed, state.config.election_ticks + state.grace_ticks())
            state.election_elapsed = min(state.election_elapsed + unheard_ticks, limit)
            return

        state.election_elapsed = 0
        state.heartbeat_elapsed = state.config.heartbeat_ticks - 1  # The next tick sends heartbeats.
        for node_id, progress in state.progress.items():
            if node_id != state.id:
                progress.recent_active = False  # A quorum must respond within one election timeout.

    def _enter(self, activity: Activity) -> None:
        state = self._state
        if (state.activity, activity) not in QUIET_TRANSITIONS:
            raise InvariantError(f"a member cannot go from {state.activity.name} to {activity.name}")
        state.activity = activity


def _is_absent(progress: Progress) -> bool:
    """Return True if the member has been silent for at least an election timeout, and gets no snapshot."""
    return not (progress.recent_active or progress.was_active or progress.restoring)
