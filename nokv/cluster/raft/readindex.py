"""Linearizable reads: the leader confirms its leadership with heartbeats, or relies on its lease.

A leader cannot simply read its own data, because it may have been deposed without knowing it, and its successor may
have committed newer writes. Putting each read into the log would be correct, but would cost a sync. Instead the leader
notes its commit index as the *read index*, and checks that a quorum still follows it. Any member that has applied the
read index may then serve the read (Ongaro's thesis, section 6.4).

`reads.py` tracks the heartbeat rounds, and `lease.py` the lease.
"""

from collections.abc import Iterable

from nokv.cluster.raft.lease import ReadLease
from nokv.cluster.raft.quorum import VoteResult
from nokv.cluster.raft.reads import ReadRounds
from nokv.cluster.raft.state import MemberState
from nokv.cluster.raft.types import NO_NODE, Message, MessageType, ReadState

_HEARTBEAT = MessageType.HEARTBEAT


class ReadIndex:
    """The leader's pending reads. It also sends all periodic heartbeats, because these can confirm reads."""

    __slots__ = ("_asked", "_silent", "_state", "lease", "rounds", "waiting")

    lease_class: type[ReadLease] = ReadLease  # the simulator replaces it

    def __init__(self, state: MemberState) -> None:
        self._state = state
        self.waiting: list[Message] = []  # reads that wait for the first commit of this term
        self.rounds = ReadRounds(state.id)
        self.lease = self.lease_class(state)
        self._asked: list[int] = []  # the members that the newest round asked, if not all
        self._silent: set[int] = set()  # members that did not respond when they were last asked

    def reset(self) -> None:
        """Discard the pending reads after a change of term or role. Their callers will retry."""
        if len(self.rounds):
            self.rounds = ReadRounds(self._state.id)
        self.waiting = []
        self._asked = []
        self._silent.clear()
        self.lease.end()

    @property
    def idle(self) -> bool:
        """True if no read is pending."""
        return not self.waiting and not self.rounds.waiting

    # -- requests ------------------------------------------------------------------------------------------------------
    def request(self, message: Message) -> None:
        """Accept a MsgReadIndex of this member, or one that a follower has forwarded."""
        if self._has_committed_in_term():
            self._start(message)
        else:
            # Until it commits an entry in its term, a leader may not know the full commit index (thesis, section 6.4).
            # This also applies to a sole voter, which may have restarted with an outdated commit index.
            self.waiting.append(message)

    def start_waiting(self) -> None:
        """Start the waiting reads if an entry of this term has now been committed."""
        if self.waiting and self._has_committed_in_term():
            requests, self.waiting = self.waiting, []
            for request in requests:
                self._start(request)

    def _has_committed_in_term(self) -> bool:
        log = self._state.log
        return log.term_or_zero(log.committed) == self._state.term

    def _start(self, message: Message) -> None:
        """Answer a read at once if no other leader can exist, and otherwise add it to a round of heartbeats."""
        state = self._state
        # Every write that was acknowledged before this read arrived is at or below this index, provided that no other
        # leader has been elected. The rest of this method establishes that.
        commit = state.log.committed
        alone = state.membership.is_singleton and state.id in state.membership.incoming
        if alone or self.lease.valid():
            self._answer(message, commit)
            return
        rounds = self.rounds
        # Only heartbeats that leave after the read has arrived can confirm it. An open round's have not left yet.
        if not rounds.open:
            context = rounds.begin()
            if context is None:
                state.logger.warning(f"member {state.id} discards a read, because too many already wait for a majority")
                return
            self._send_heartbeats(context, self._choose())
        rounds.add(message, commit)

    def _answer(self, request: Message, index: int) -> None:
        """Give the read index to the member on which the read was requested."""
        state = self._state
        if request.sender in (NO_NODE, state.id):
            state.read_states.append(ReadState(index, request.context))
        else:
            if state.config.skip_bcast_commit:
                self._tell_commit(request.sender)
            state.send(
                Message(MessageType.READ_INDEX_RESP, to=request.sender, index=index, context=request.context),
            )

    def _tell_commit(self, node_id: int) -> None:
        """Send the commit index to a member that is about to wait until it has applied that index."""
        state = self._state
        progress = state.progress.get(node_id)
        if progress is not None and (commit := min(progress.match, state.log.committed)) > progress.sent_commit:
            state.send(Message(_HEARTBEAT, to=node_id, commit=commit))
            progress.sent_commit = commit

    # -- rounds of heartbeats ------------------------------------------------------------------------------------------
    def broadcast_heartbeat(self) -> None:
        """Send a heartbeat to every member, which keeps it from campaigning and tells it the commit index."""
        self._send_heartbeats(self.rounds.newest_context(), self._state.progress)

    def _choose(self) -> Iterable[int]:
        """Return the members that the next read round should ask.

        Any quorum confirms a read, so with `reads_ask_quorum` the other members do not get the message. If one of the
        chosen does not answer, `overdue` has all members asked at the next tick.
        """
        state = self._state
        membership, progress = state.membership, state.progress
        if not state.config.reads_ask_quorum or membership.is_joint or state.id not in membership.incoming:
            return progress
        voters = [node_id for node_id in membership.incoming if node_id != state.id and node_id not in self._silent]
        needed = len(membership.incoming) // 2  # a majority together with the leader
        if len(voters) < needed:
            return progress
        # The most up-to-date member will respond soonest.
        voters.sort(key=lambda node_id: (-progress[node_id].match, node_id))
        self._asked = voters[:needed]
        return self._asked

    def overdue(self) -> bool:
        """Handle a tick. Return True if a round still waits for its minimal quorum, so that all must be asked."""
        if not self._asked or not self.rounds.waiting:
            return False
        self._silent.update(self._asked)
        self._asked = []
        return True

    def _send_heartbeats(self, context: bytes, members: Iterable[int]) -> None:
        """Send a heartbeat with `context` to each of `members` except this leader."""
        state = self._state
        context = self.lease.with_send_time(context)
        committed = state.log.committed
        for node_id in sorted(members):
            if node_id == state.id:
                continue
            progress = state.progress[node_id]
            # It must not exceed `match`, because a follower accepts this index without checking its log.
            commit = min(progress.match, committed)
            state.send(Message(_HEARTBEAT, to=node_id, commit=commit, context=context))
            progress.sent_commit = commit

    def acknowledge(self, message: Message) -> None:
        """Handle a heartbeat response, which shows that its sender was still in this term after the heartbeat left.

        A newer leader would need the vote of some member of each quorum. So once a quorum has answered a round, no
        newer leader existed when that round's reads arrived.
        """
        self._silent.discard(message.sender)
        if not message.context:
            return
        self.lease.learn(message)
        if len(self.rounds):
            for request, index in self.rounds.acknowledge(message.sender, message.context, self._is_quorum):
                self._answer(request, index)

    def recheck(self) -> None:
        """After a membership change, answer the reads whose acknowledgements now form a quorum."""
        for request, index in self.rounds.recheck(self._is_quorum):
            self._answer(request, index)

    def _is_quorum(self, acks: dict[int, bool]) -> bool:
        return self._state.membership.vote_result(acks) is VoteResult.WON
