"""Elections: when a member campaigns, how it votes, and how its role changes.

    tick -> campaign -> (pre-vote, then vote) -> handle_vote on the others -> handle_vote_response -> leader

A follower that hears no leader for an election timeout enters the next term, votes for itself and asks the others for
their votes (thesis, section 3.4). A member gives one vote in a term, and only to a candidate whose log is at least as
up to date as its own. A committed entry is on a majority, and the winner needs a majority, so one of its voters has the
entry. The winner therefore has it too (section 3.6.1).

A member that is cut off would raise its term with each attempt, and depose a healthy leader when it returns. With
*pre-vote* it first asks whether it could win, which changes no member's term or vote (section 9.6).
"""

from collections.abc import Callable

from nokv.cluster.raft.config import ReadMode
from nokv.cluster.raft.quorum import VoteResult
from nokv.cluster.raft.readindex import ReadIndex
from nokv.cluster.raft.replication import Replication
from nokv.cluster.raft.state import ElectionCause, MemberState
from nokv.cluster.raft.types import NO_NODE, ROLE_TRANSITIONS, Entry, Message, MessageType, NodeRole
from nokv.errors import InvariantError

_VOTE = MessageType.VOTE
_PRE_VOTE = MessageType.PRE_VOTE
_FOLLOWER = NodeRole.FOLLOWER
_CANDIDATE = NodeRole.CANDIDATE
_LEADER = NodeRole.LEADER
_PRE_CANDIDATE = NodeRole.PRE_CANDIDATE
_VOTE_ANSWER = {_VOTE: MessageType.VOTE_RESP, _PRE_VOTE: MessageType.PRE_VOTE_RESP}

CAMPAIGN_TRANSFER = b"CampaignTransfer"
"""The context of a MsgVote that the old leader requested. Members answer it even during the leader's lease."""


class Elections:
    """The candidate's and the voter's side of an election, and all changes of role."""

    __slots__ = ("_randrange", "_reads", "_replication", "_state", "_votes", "timeout_ticks")

    def __init__(
        self, state: MemberState, reads: ReadIndex, replication: Replication, randrange: Callable[[int], int]
    ) -> None:
        self._state = state
        self._reads = reads
        self._replication = replication
        self._randrange = randrange
        self._votes: dict[int, bool] = {}
        self.timeout_ticks = 0
        """The election timeout. It is randomized in each term, so that two members rarely campaign at once."""

    # -- the election timeout ------------------------------------------------------------------------------------------
    def tick(self) -> None:
        """Handle a tick on a member that is not the leader.

        Each message of the leader and each granted vote resets `election_elapsed`. A member therefore campaigns only if
        it has seen neither a leader nor a promising candidate for its whole timeout. A candidate times out in the same
        way, which is how a split vote ends.
        """
        state = self._state
        state.election_elapsed += 1
        overdue_ticks = state.election_elapsed - self.timeout_ticks
        if overdue_ticks >= 0 and overdue_ticks >= state.grace_ticks() and self._is_promotable():
            state.election_elapsed = 0
            self.campaign()

    def _is_promotable(self) -> bool:
        """Return True if this member may become the leader.

        It must be a voter, must not be in the middle of installing a snapshot, and must have regained any entries that
        it may have lost (`RaftConfig.vote_floor`).
        """
        state = self._state
        own = state.progress.get(state.id)
        if own is None or own.is_learner or state.log.has_unstable_snapshot():
            return False
        floor_log_term, floor_index, _ = state.config.vote_floor
        return state.log.last_id() >= (floor_log_term, floor_index)

    # -- the candidate -------------------------------------------------------------------------------------------------
    def campaign(self, *, transfer: bool = False, reason: bytes = b"") -> None:
        """Start an election if this member is eligible. `transfer` means that the leader has asked for it."""
        state = self._state
        if state.role is _LEADER:
            state.logger.debug(f"member {state.id} needs no election, because it leads already")
            return
        if not self._is_promotable():
            state.logger.warning(
                f"member {state.id} cannot be elected, because it is not a voter or is still catching up"
            )
            return
        # A candidate votes for itself, which would break its promise. A leader that hands over has given up its lease,
        # and a sole voter has no other leader to protect.
        if state.promised and not transfer and not state.membership.is_singleton:
            state.logger.info(
                f"member {state.id} postpones its election, because it has promised the leader not to vote"
            )
            return
        if self._has_unapplied_conf_change():
            # This member would count votes under an outdated configuration.
            state.logger.warning(
                f"member {state.id} postpones its election until it has applied a change of the membership"
            )
            return

        state.logger.info(f"member {state.id} seeks election for term {state.term + 1}")
        # A pre-vote names the term that this member would enter, although it does not enter it yet.
        state.election_cause = ElectionCause(state.term + 1, transfer, reason)
        # A transfer needs no pre-vote, because the old leader is alive and has asked for the election.
        if state.config.pre_vote and not transfer:
            self._become_pre_candidate()
            self._request_votes(_PRE_VOTE, state.term + 1)
        else:
            self._become_candidate()
            self._request_votes(_VOTE, state.term, CAMPAIGN_TRANSFER if transfer else b"")

    def handle_timeout_now(self, message: Message) -> None:
        """Handle the leader's request that this member take over."""
        state = self._state
        if state.role is not _FOLLOWER:
            state.logger.debug(
                f"member {state.id} ignores the request of member {message.sender} to take over, because it is not "
                "a follower"
            )
            return
        state.logger.info(f"member {state.id} is asked by member {message.sender} to take over as the leader")
        self.campaign(transfer=True, reason=message.context)

    def _has_unapplied_conf_change(self) -> bool:
        """Return True if a membership change is committed but has not taken effect on this member yet."""
        log = self._state.log
        if log.applied >= log.committed:
            return False
        # During a sync, the driver may already have applied and truncated entries of the Ready in flight.
        first = max(log.applied + 1, log.first_index())
        return log.has_conf_change(first, log.committed + 1, self._state.config.max_size_per_msg)

    def _request_votes(self, kind: MessageType, term: int, context: bytes = b"") -> None:
        """Ask every voter, in both halves of a joint configuration, for its vote or pre-vote in `term`."""
        state = self._state
        last_term, last_index = state.log.last_id()
        for node_id in sorted(state.membership.voters):
            if node_id == state.id:
                # A member's own vote, like any other, counts only once it is durable.
                state.send(Message(_VOTE_ANSWER[kind], to=node_id, term=term))
                continue
            state.logger.info(
                f"member {state.id} asks member {node_id} for a {_ballot(kind)} in term {term}; its log ends at "
                f"entry {last_index} of term {last_term}"
            )
            request = Message(kind, to=node_id, term=term, index=last_index, log_term=last_term, context=context)
            state.send(self._with_commit(request))

    def _with_commit(self, message: Message) -> Message:
        """Add the commit index to a message of an election. `reject_hint` carries the term of that entry.

        Without a leader nothing else spreads the commit index. Members could then disagree forever on whether a
        membership change has taken effect, and so on whose votes count (`RaftConfig.commit_in_votes`).
        """
        if self._state.config.commit_in_votes:
            log = self._state.log
            message.commit, message.reject_hint = log.committed, log.term_or_zero(log.committed)
        return message

    def _learn_commit(self, message: Message) -> None:
        """Commit the entry that the sender has committed, if this log has it.

        This is safe although the sender is no leader. An entry with the same index and term is the same entry, and a
        committed entry is committed for every member.
        """
        state = self._state
        if state.role is _LEADER or not state.log.maybe_commit(message.reject_hint, message.commit):
            return
        if state.role is not _FOLLOWER and self._has_unapplied_conf_change():
            self.become_follower(state.term, NO_NODE)  # It has counted votes under an outdated configuration.

    def handle_vote_response(self, message: Message) -> None:
        """Count a vote or pre-vote, and move on if it decides the election."""
        state = self._state
        result = self._count(message)
        if result is VoteResult.WON:
            if state.role is _PRE_CANDIDATE:
                # A quorum would vote for this member, so the real election is worth a new term.
                self._become_candidate()
                self._request_votes(_VOTE, state.term)
            else:
                self._become_leader()
                # The first append announces the new leader, and starts the search for the end of each member's log.
                self._replication.broadcast()
                if state.config.tell_commit_in_pauses:
                    self._replication.tell_commit(state.progress, state.log.last_index())
        elif result is VoteResult.LOST:
            # Keep the current term, because a pre-vote rejection may carry the future term that was asked about.
            self.become_follower(state.term, NO_NODE)
        self._learn_commit(message)

    def _count(self, message: Message) -> VoteResult:
        """Record a member's response, and return the result so far. Only its first response counts."""
        state, kind, sender = self._state, message.type, message.sender
        self._votes.setdefault(sender, not message.reject)
        votes = [vote for node_id, vote in self._votes.items() if node_id in state.membership.voters]
        granted = sum(votes)
        verdict = "is denied" if message.reject else "gets"
        state.logger.info(
            f"member {state.id} {verdict} the {_ballot(kind)} of member {sender}, and now has {granted} for it and "
            f"{len(votes) - granted} against it"
        )
        return state.membership.vote_result(self._votes)

    def check_quorum(self) -> None:
        """Step down unless a quorum was active during the last election timeout, and reset the activity flags.

        Safety does not need this, because a leader without a quorum can commit nothing. But the followers that still
        hear it refuse to vote for any other member, and its clients would wait forever (thesis, section 6.2).
        """
        state = self._state
        active = {node_id: progress.recent_active for node_id, progress in state.progress.items()}
        if state.membership.vote_result(active) is not VoteResult.WON:
            state.logger.warning(
                f"member {state.id} stops leading, because no majority has answered for an election timeout"
            )
            state.lost_quorum_term = state.term
            self.become_follower(state.term, NO_NODE)

        # Each member must answer again before the next check. The leader always counts itself as active.
        for node_id, progress in state.progress.items():
            if node_id != state.id:
                progress.was_active = progress.recent_active
                progress.recent_active = False

    # -- the voter -----------------------------------------------------------------------------------------------------
    def handle_vote(self, message: Message) -> None:
        """Handle a MsgVote or MsgPreVote, in any role.

        The caller has compared the terms. For a MsgVote this member is therefore in the candidate's term, and its vote
        was cleared if that term is new. A pre-vote is judged by the same rules, so that it predicts the real election,
        but leaves no trace.
        """
        state = self._state
        # Learners vote too. A learner that is asked must be a voter in a newer configuration that it has not seen yet.
        granted = self._can_vote(message) and state.log.is_up_to_date(message.log_term, message.index)
        # A member that has lost data may have forgotten entries and a vote. It judges the candidate by the log that it
        # may have had, and stays out of the terms in which it may have voted.
        floor_log_term, floor_index, floor_term = state.config.vote_floor
        if (message.log_term, message.index) < (floor_log_term, floor_index) or message.term <= floor_term:
            granted = False
        if state.promised and message.context != CAMPAIGN_TRANSFER:
            granted = False  # Another message may already have advanced the term, which does not end the promise.
        self.log_vote(message, granted)

        answer = _VOTE_ANSWER[message.type]
        if not granted:
            # A refusal carries this member's term, from which an outdated candidate learns the current one.
            state.send(self._with_commit(Message(answer, to=message.sender, term=state.term, reject=True)))
            self._learn_commit(message)
            return

        # The response carries the request's term, because a pre-candidate ignores the term that it is about to leave.
        state.send(Message(answer, to=message.sender, term=message.term))
        if message.type is _VOTE:
            # Only a real vote is recorded. The timer restarts, to give the candidate time to win.
            state.election_elapsed = 0
            state.vote = message.sender
            is_transfer = message.context == CAMPAIGN_TRANSFER
            if (state.election_cause.term, state.election_cause.is_transfer) != (message.term, is_transfer):
                state.election_cause = ElectionCause(message.term, is_transfer)

    def _can_vote(self, message: Message) -> bool:
        """Return True if this member has neither voted for another nor seen a leader in this term.

        A repeated request gets the same vote again, because the response may have been lost. A pre-vote for a later
        term is always allowed, because it binds this member to nothing.
        """
        state = self._state
        return (
            state.vote == message.sender
            or (state.vote == NO_NODE and state.leader == NO_NODE)
            or (message.type is _PRE_VOTE and message.term > state.term)
        )

    def log_vote(self, message: Message, granted: bool) -> None:
        state = self._state
        last_term, last_index = state.log.last_id()
        verdict = "gives" if granted else "denies"
        state.logger.info(
            f"member {state.id} {verdict} member {message.sender} its {_ballot(message.type)} for term {message.term}; "
            f"their logs end at entry {last_index} of term {last_term} and at entry {message.index} of term "
            f"{message.log_term}"
        )

    def forget_leader(self) -> None:
        """Forget the current leader, so that this follower may vote before its election timeout has passed."""
        state = self._state
        if state.config.read_mode is ReadMode.LEASE:
            # A member without a leader would vote, but the leader may be serving reads on its promise not to.
            state.logger.error(
                f"member {state.id} cannot forget its leader, because the leader serves reads from a lease"
            )
            return
        if state.leader != NO_NODE:
            state.logger.info(
                f"member {state.id} no longer counts on member {state.leader} as the leader of term {state.term}"
            )
            state.leader = NO_NODE

    # -- roles ---------------------------------------------------------------------------------------------------------
    def become_follower(self, term: int, leader: int) -> None:
        """Become a follower in `term`, which may be the current one. `leader` is NO_NODE if it is not known."""
        state = self._state
        self._begin(term, _FOLLOWER)
        state.leader = leader
        state.logger.info(f"member {state.id} is a follower in term {state.term}")

    def _become_pre_candidate(self) -> None:
        state = self._state
        # A pre-vote changes neither the term nor the vote, so there is nothing to sync, and a failed one disturbs no
        # other member. Forgetting the leader lets this member grant the pre-votes of others.
        self._enter(_PRE_CANDIDATE)
        self._votes = {}
        state.leader = NO_NODE
        state.logger.info(f"member {state.id} is a pre-candidate in term {state.term}")

    def _become_candidate(self) -> None:
        """Enter the next term and vote for this member. The next Ready makes both durable."""
        state = self._state
        self._begin(state.term + 1, _CANDIDATE)
        state.vote = state.id
        state.logger.info(f"member {state.id} is a candidate in term {state.term}")

    def _become_leader(self) -> None:
        """Take over after winning the election.

        The new leader has every committed entry, but does not know which of its entries are committed. It never removes
        or rewrites any of them. It finds out by committing an entry of its own term, which commits all earlier ones.
        """
        state = self._state
        self._begin(state.term, _LEADER)
        state.leader = state.id
        # The leader tracks its own log like a follower's, but need not probe it.
        own = state.progress[state.id]
        own.become_replicate()
        own.recent_active = True
        # The uncommitted tail may contain a membership change. Waiting for the whole tail is cheaper than searching it.
        state.pending_conf_index = state.log.last_index()
        # Entries of earlier terms commit only through an entry of this term, so append one (paper, section 8).
        self._replication.append([Entry(0, 0)])
        state.logger.info(f"member {state.id} is the leader of term {state.term}")

    def _begin(self, term: int, role: NodeRole) -> None:
        """Enter `term` in `role`, and discard all state from being a leader or candidate."""
        state, config = self._state, self._state.config
        self._enter(role)
        # The vote is cleared only in a new term. Within a term it must stay, even if a candidate or leader steps down,
        # or this member could vote twice.
        if state.term != term:
            state.term = term
            state.vote = NO_NODE
        state.leader = NO_NODE
        state.election_elapsed = 0
        state.heartbeat_elapsed = 0
        state.idle_ticks = 0
        state.lead_transferee = NO_NODE
        state.transfer_sent = False
        state.pending_conf_index = 0
        self._votes = {}
        # After a split vote, a new random timeout lets one candidate start ahead of the others (thesis, section 3.4).
        self.timeout_ticks = config.election_ticks + self._randrange(config.election_ticks)
        self._reads.reset()
        self._replication.reset()

    def _enter(self, role: NodeRole) -> None:
        """Change the role. A transition that ROLE_TRANSITIONS does not list is a bug."""
        state = self._state
        if (state.role, role) not in ROLE_TRANSITIONS:
            raise InvariantError(f"a member cannot go from the role {state.role.name} to {role.name}")
        state.role = role


def _ballot(kind: MessageType) -> str:
    """Return the word for a request or response of this type in a log line."""
    return "pre-vote" if kind in (_PRE_VOTE, MessageType.PRE_VOTE_RESP) else "vote"
