"""RaftCore, the consensus state machine of one member of one group. It receives ticks and messages.

The members of a group must agree on one sequence of entries, although any minority of them may crash, and although
messages may be lost, delayed, duplicated or reordered. Raft solves this by electing one leader for each numbered *term*
and copying that leader's log. Four invariants make it safe (Ongaro's thesis, chapter 3):

- A term has at most one leader, because a member votes once in a term and any two majorities share a member.
- Two logs that have an entry with the same index and term are equal up to that entry, because a follower appends only
  after an entry that it shares with the leader.
- A new leader has every committed entry, because a member votes only for a log that is as up to date as its own.
- A member never forgets a vote or an entry that it has acknowledged, because it answers only after the sync.

None of them mentions time. Ticks only decide when a member tries something again, so this class needs no clock, and
the same inputs always give the same outputs. The optional read lease is the one exception that trusts clocks.

Terms also expose members that are out of date, so `step` compares terms before anything else. A message of a lower term
is stale, and one of a higher term turns the receiver into a follower. The roles change like this:

                     election timeout                    quorum of votes
    FOLLOWER ----------------------------> CANDIDATE ----------------------> LEADER
       ^  \\--pre-vote--> PRE_CANDIDATE --quorum--/  |                          |
       |                        |                   |                          |
       +---- a leader, a higher term, a lost vote --+-- a higher term, no quorum within an election timeout

This file dispatches each message by role and type, like figure 2 of the Raft paper. Other modules do the work:

    state.py          the state that all parts share, and the outgoing messages
    elections.py      votes and role changes
    replication.py    proposals, appends and the commit index
    thrift.py         the choice of members that a busy leader sends to immediately
    snapshots.py      snapshots for members that need compacted entries
    membership.py     validating and applying membership changes
    readindex.py      linearizable reads
    lease.py          the read lease
    quiet.py          hibernation of idle groups

Only `RawNode` should hold a RaftCore. It is single-threaded, and every call runs to completion. Outgoing messages
collect in `state.messages`. Responses to votes and appends, including a member's responses to itself, collect in
`state.after_append` instead, and may be sent only when the state and entries that they acknowledge are durable.

The behaviour follows etcd-io/raft, and passes its interaction tests. Comments cite the Raft paper and
Ongaro's thesis where these explain a rule.
"""

from collections.abc import Callable
from typing import NoReturn

from nokv.cluster.raft.confchange import ConfChangeV2
from nokv.cluster.raft.config import RaftConfig
from nokv.cluster.raft.elections import CAMPAIGN_TRANSFER, Elections
from nokv.cluster.raft.errors import LogLost, ProposalDropped
from nokv.cluster.raft.membership import MembershipChanges
from nokv.cluster.raft.quiet import Quiescence
from nokv.cluster.raft.readindex import ReadIndex
from nokv.cluster.raft.replication import Replication
from nokv.cluster.raft.snapshots import Snapshots
from nokv.cluster.raft.state import MemberState
from nokv.cluster.raft.storage import LogStorage, entry_size_bytes
from nokv.cluster.raft.types import (
    NO_NODE,
    TERM_JUMP,
    Activity,
    ConfState,
    Entry,
    EntryKind,
    HardState,
    Message,
    MessageType,
    NodeRole,
    RaftSnapshot,
    ReadState,
)

# A module global is faster to look up than a class attribute, and these are compared for every message.
_HUP = MessageType.HUP
_BEAT = MessageType.BEAT
_PROP = MessageType.PROP
_APP = MessageType.APP
_APP_RESP = MessageType.APP_RESP
_VOTE = MessageType.VOTE
_VOTE_RESP = MessageType.VOTE_RESP
_SNAP = MessageType.SNAP
_HEARTBEAT = MessageType.HEARTBEAT
_HEARTBEAT_RESP = MessageType.HEARTBEAT_RESP
_PRE_VOTE = MessageType.PRE_VOTE
_PRE_VOTE_RESP = MessageType.PRE_VOTE_RESP
_READ_INDEX = MessageType.READ_INDEX
_CHECK_QUORUM = MessageType.CHECK_QUORUM
_FORGET_LEADER = MessageType.FORGET_LEADER
_TRANSFER_LEADER = MessageType.TRANSFER_LEADER
_SNAP_STATUS = MessageType.SNAP_STATUS
_UNREACHABLE = MessageType.UNREACHABLE
_TIMEOUT_NOW = MessageType.TIMEOUT_NOW
_READ_INDEX_RESP = MessageType.READ_INDEX_RESP
_STORAGE_APPEND_RESP = MessageType.STORAGE_APPEND_RESP
_STORAGE_APPLY_RESP = MessageType.STORAGE_APPLY_RESP
_FOLLOWER = NodeRole.FOLLOWER
_PRE_CANDIDATE = NodeRole.PRE_CANDIDATE
_LEADER = NodeRole.LEADER
_AWAKE = Activity.AWAKE
_FROM_LEADER = frozenset({_APP, _HEARTBEAT, _SNAP})
_VOTES = frozenset({_VOTE, _PRE_VOTE})


class RaftCore:
    """Dispatches ticks and messages to the parts of the state machine, which share one `MemberState`."""

    __slots__ = ("changes", "elections", "quiescence", "reads", "replication", "snapshots", "state")

    # The simulator replaces one of these classes with a subclass that has a planted bug.
    changes_class: type[MembershipChanges] = MembershipChanges
    elections_class: type[Elections] = Elections
    reads_class: type[ReadIndex] = ReadIndex
    replication_class: type[Replication] = Replication
    snapshots_class: type[Snapshots] = Snapshots

    def __init__(self, config: RaftConfig, storage: LogStorage, randrange: Callable[[int], int]) -> None:
        config.validate()
        hard_state, conf_state = storage.initial_state()
        self.state = state = MemberState(config, storage)
        self.changes = self.changes_class(state)
        self.reads = self.reads_class(state)
        self.snapshots = self.snapshots_class(state, self.changes)
        self.replication = self.replication_class(state, self.changes, self.reads, self.snapshots)
        self.elections = self.elections_class(state, self.reads, self.replication, randrange)
        self.quiescence = Quiescence(state, self.reads)
        self._restart(hard_state, conf_state)

    def _restart(self, hard_state: HardState, conf_state: ConfState) -> None:
        """Resume from the stored state. Raises LogLost if the log ends before the commit index.

        Raft needs only the term, the vote and the log to survive a crash (thesis, section 3.8). A state machine that is
        durable also passes its applied index in the options, so that it is not handed any entry twice.
        """
        state, log, config = self.state, self.state.log, self.state.config
        self.changes.restore(conf_state)

        # A member that may have lost data starts in the term of `RaftConfig.vote_floor`. An earlier vote is void there.
        _, _, floor_term = config.vote_floor
        state.term = max(hard_state.term, floor_term)
        state.vote = hard_state.vote if hard_state.term >= floor_term else NO_NODE

        # The commit index is not always synced, so the stored one may be below what was applied or compacted.
        commit = max(hard_state.commit, config.applied, log.committed)
        if commit > log.last_index():
            raise LogLost(
                f"member {state.id} has lost entries: it had committed {commit}, but its log ends at {log.last_index()}"
            )
        log.committed = commit
        if config.applied:
            log.applied_to(config.applied, 0)

        # The role is not stored. Even a former leader starts as a follower, and must win a new term to lead again.
        self.elections.become_follower(state.term, NO_NODE)
        last_term, last_index = log.last_id()
        state.logger.info(
            f"member {state.id} starts in term {state.term}: its log ends at entry {last_index} of term "
            f"{last_term}, is committed up to {log.committed}, and is applied up to {log.applied}"
        )

    def check(self) -> None:
        """Assert the invariants that hold between any two calls."""
        state = self.state
        state.log.check()
        self.replication.thrift.check()
        assert state.role is not _LEADER or state.leader == state.id
        assert state.role is not _FOLLOWER or state.leader != state.id
        if state.activity is Activity.QUIET_LEADER:
            assert state.role is _LEADER
        if state.activity is Activity.QUIET_FOLLOWER:
            assert state.role is _FOLLOWER
            assert state.leader != NO_NODE
        for progress in state.progress.values():
            assert progress.match < progress.next

    # -- time ----------------------------------------------------------------------------------------------------------
    def tick(self) -> None:
        """Advance time by one tick. A quiet member ignores it."""
        state = self.state
        if state.activity is not _AWAKE:
            return
        if state.role is _LEADER:
            self._tick_leader()
        else:
            self.elections.tick()

    def _tick_leader(self) -> None:
        """Run the leader's two timers: the quorum check of each election timeout, and the heartbeats."""
        state = self.state
        state.heartbeat_elapsed += 1
        state.election_elapsed += 1

        # 1. A leader that is cut off from its quorum steps down, so that its clients look for the new leader instead of
        # waiting here (thesis, section 6.2).
        if state.election_elapsed >= state.config.election_ticks:
            state.election_elapsed = 0
            if state.config.check_quorum:
                self.elections.check_quorum()
                if state.role is not _LEADER:
                    return
            # A leader transfer has had a whole election timeout to succeed, so abort it and accept proposals again.
            state.lead_transferee = NO_NODE

        # 2. A busy leader whose members all answer needs no heartbeat. Any other leader sends what it has held back, so
        # that no entry waits for longer than a tick.
        if state.config.appends_as_heartbeats and self.replication.stays_busy():
            return
        if self.replication.thrift.busy:
            self.replication.pause()

        # 3. A leader that goes quiet has just sent its last heartbeat.
        went_quiet = self.quiescence.tick()
        if went_quiet:
            return

        # 4. Heartbeats leave before they are due if a read still lacks its quorum, or if no append has carried the
        # latest commit index.
        unsent_commit = state.config.skip_bcast_commit and self.replication.has_unsent_commit()
        if self.reads.overdue() or unsent_commit or state.heartbeat_elapsed >= state.config.heartbeat_ticks:
            state.heartbeat_elapsed = 0
            self.reads.broadcast_heartbeat()

    def wake(self, unheard_ticks: int = 0) -> None:
        """Wake a quiet member. `RawNode.wake` describes `unheard_ticks`."""
        self.quiescence.wake(unheard_ticks)

    # -- one message ---------------------------------------------------------------------------------------------------
    def step(self, message: Message) -> None:
        """Handle a message or a local request. Raises ProposalDropped if a proposal cannot reach a leader.

        A message may be old, duplicated or out of order, so no handler assumes that it answers the latest request. Each
        one checks the message against the current state, and ignores it if it brings nothing new.
        """
        state = self.state
        if state.activity is not _AWAKE and self.quiescence.is_woken_by(message):
            self.wake()

        # 1. Compare the terms. Local requests, and forwarded proposals and reads, have term 0 and are valid in any.
        term = message.term
        if term != state.term and term != 0:
            if term < state.term:
                self._step_lower_term(message)
                return
            is_accepted = self._step_higher_term(message)
            if not is_accepted:
                return

        # 2. Handle the messages that mean the same in every role, and leave the others to the current role.
        kind = message.type
        if kind is _HUP:
            self.elections.campaign(reason=message.context)
        elif kind is _STORAGE_APPEND_RESP:
            self._appended(message)
        elif kind is _STORAGE_APPLY_RESP:
            self._applied(message.entries)
        elif kind in _VOTES:
            # A leader or candidate answers too. In its own term it refuses, because it has voted for itself.
            self.elections.handle_vote(message)
        elif state.role is _LEADER:
            self._step_leader(message)
        elif state.role is _FOLLOWER:
            self._step_follower(message)
        else:
            self._step_candidate(message)

    def _step_leader(self, message: Message) -> None:
        """Handle a request, or a response of a member. Messages of other types are ignored."""
        kind = message.type
        state = self.state
        if kind is _PROP:
            self.replication.handle_proposal(message)
        elif kind is _READ_INDEX:
            # A read is work too, so it keeps the group from going quiet.
            state.idle_ticks = 0
            if message.sender != NO_NODE and state.config.skip_bcast_commit:
                # The follower that forwarded this read cannot serve it before it knows that the read index is
                # committed.
                self.replication.tell_commit((message.sender,), state.log.committed)
            self.reads.request(message)
        elif kind is _BEAT:
            self.reads.broadcast_heartbeat()
        elif kind is _CHECK_QUORUM:
            self.elections.check_quorum()
        elif kind is _FORGET_LEADER:
            pass  # This applies only to followers.
        elif (progress := state.progress.get(message.sender)) is None:
            # All remaining types concern one member. This one may have been removed since the message was sent.
            state.logger.debug(f"member {state.id} ignores {kind.label} from {message.sender}, which is not a member")
        elif kind is _APP_RESP:
            if message.reject:
                # A rejection still proves that the member is alive, and follows this leader.
                progress.recent_active = True
                self.replication.handle_rejected(message, progress)
            else:
                self.replication.handle_accepted(message.sender, message.index, progress)
        elif kind is _HEARTBEAT_RESP:
            self.replication.handle_heartbeat_response(message, progress)
        elif kind is _SNAP_STATUS:
            self.snapshots.handle_status(message, progress)
        elif kind is _UNREACHABLE:
            self.replication.handle_unreachable(message, progress)
        elif kind is _TRANSFER_LEADER:
            self.replication.transfer_leader(message, progress)

    def _step_follower(self, message: Message) -> None:
        """Follow the leader's messages, and forward requests to it."""
        kind = message.type
        state = self.state
        if kind in _FROM_LEADER:
            # The term has at most one leader, so the sender is that leader, and it is alive.
            state.election_elapsed = 0
            state.leader = message.sender
            self._follow(message)
        elif kind is _PROP:
            self._forward_proposal(message)
        elif kind is _READ_INDEX or kind is _TRANSFER_LEADER:
            self._forward_to_leader(message)
        elif kind is _READ_INDEX_RESP:
            # The leader has confirmed a read that this member forwarded. The driver serves it from the local data once
            # it has applied the index, which spreads the cost of reads over the members (thesis, section 6.4).
            state.read_states.append(ReadState(message.index, message.context))
        elif kind is _FORGET_LEADER:
            self.elections.forget_leader()
        elif kind is _TIMEOUT_NOW:
            self.elections.handle_timeout_now(message)

    def _step_candidate(self, message: Message) -> None:
        """Handle a message as a candidate or pre-candidate."""
        kind = message.type
        state = self.state
        if kind in _FROM_LEADER:
            # Another member has won this term (thesis, section 3.4).
            self.elections.become_follower(message.term, message.sender)
            self._follow(message)
        elif kind is (_PRE_VOTE_RESP if state.role is _PRE_CANDIDATE else _VOTE_RESP):
            # Only responses to the current phase count. A candidate may still get late pre-votes, which bind no voter.
            self.elections.handle_vote_response(message)
        elif kind is _PROP:
            self._drop_without_leader()
        elif kind is _TIMEOUT_NOW:
            self.elections.handle_timeout_now(message)

    def _follow(self, message: Message) -> None:
        """Handle a message that only the leader of this term sends."""
        if message.type is _APP:
            # The response says whether the logs match, and so also tells the leader that this member is alive.
            self.replication.handle_append(message)
        elif message.type is _HEARTBEAT:
            # No check of the log is needed, because the leader limits this index to what this member has acknowledged.
            self.state.log.commit_to(message.commit)
            if message.index:  # Only a quiet notice names an entry.
                self.quiescence.handle_notice(message)
            else:
                # The response echoes the context, which tells the leader which reads it confirms.
                promise_ns = self.reads.lease.promise(message) if message.context else 0
                answer = Message(_HEARTBEAT_RESP, to=message.sender, context=message.context, index=promise_ns)
                self.state.send(answer)
        else:
            self.snapshots.handle_snapshot(message)

    # -- messages of another term --------------------------------------------------------------------------------------
    def _step_higher_term(self, message: Message) -> bool:
        """Advance to the message's term, unless that would disrupt a leader. Return False to ignore the message."""
        kind = message.type
        state = self.state
        if kind in _VOTES and message.context != CAMPAIGN_TRANSFER and self._in_lease():
            # The leader is still active, so the sender must have lost contact with it (thesis, section 4.2.3).
            state.logger.info(
                f"member {state.id} does not answer member {message.sender}, which wants votes for term "
                f"{message.term}, because the leader of term {state.term} may still be alive"
            )
            return False

        # A pre-vote, and a granted response to it, carry a future term that no member has entered yet.
        if kind is _PRE_VOTE or (kind is _PRE_VOTE_RESP and not message.reject):
            return True

        # Any other message proves that its term has begun. The sender is known to lead that term only if it has sent
        # something that only leaders send.
        state.logger.info(
            f"member {state.id} leaves term {state.term}, because member {message.sender} is in term {message.term}"
        )
        self.elections.become_follower(message.term, message.sender if kind in _FROM_LEADER else NO_NODE)
        return True

    def _in_lease(self) -> bool:
        """Return True if a current leader may be relying on this member not to vote.

        A member that was removed from the group gets no heartbeats, and keeps campaigning with ever higher terms. If
        the others answered, each attempt would depose their leader. So a member ignores candidates while it has heard
        from a leader within the minimum election timeout (thesis, section 4.2.3). That hardly delays a real election,
        because the candidate has waited at least as long for the same leader.
        """
        state = self.state
        if state.promised:
            return True
        # Without check-quorum a leader that has lost its majority never steps down, so it deserves no protection.
        if not state.config.check_quorum:
            return False
        return state.leader != NO_NODE and state.election_elapsed < state.config.election_ticks

    def _step_lower_term(self, message: Message) -> None:
        """Handle a message of an earlier term. Most are dropped, but some senders must be told of the newer term."""
        kind = message.type
        state = self.state
        is_remote = kind is not _STORAGE_APPEND_RESP
        if is_remote and state.term - message.term >= TERM_JUMP // 2:
            # The sender is from before a recovery. If its group learnt this term, it could overrule the recovered one.
            return
        if kind in _FROM_LEADER and kind is not _SNAP and (state.config.check_quorum or state.config.pre_vote):
            # The sender led an earlier term. With pre-vote or check-quorum it ignores this member's campaigns, so it
            # would never learn the newer term and this member would stay isolated. The response carries that term.
            state.send(Message(_APP_RESP, to=message.sender))
        elif kind is _PRE_VOTE:
            # Without an answer, two nodes of different versions could wait for each other's vote forever.
            self.elections.log_vote(message, granted=False)
            state.send(Message(_PRE_VOTE_RESP, to=message.sender, term=state.term, reject=True))
        elif kind is _STORAGE_APPEND_RESP:
            if message.index:
                # A later term may have replaced these entries, so this does not prove that the current ones are stable.
                state.logger.info(
                    f"member {state.id} does not count a write from term {message.term} as durable, because term "
                    f"{state.term} may have replaced its entries"
                )
            if message.snapshot is not None:
                self._applied_snapshot(message.snapshot)  # A snapshot is committed state, which is valid in any term.
        else:
            state.logger.info(
                f"member {state.id} discards {kind.label} from member {message.sender}, because it is from term "
                f"{message.term} and the current term is {state.term}"
            )

    # -- forwarding requests to the leader -----------------------------------------------------------------------------
    def _forward_proposal(self, message: Message) -> None:
        """Pass a proposal on to the leader. Raises ProposalDropped if there is none, or if forwarding is off."""
        state = self.state
        if state.leader == NO_NODE:
            # The election may take long or fail, so the proposer is told at once instead of being queued.
            self._drop_without_leader()
        if state.config.disable_proposal_forwarding:
            state.logger.info(
                f"member {state.id} refuses a proposal, because member {state.leader} leads and forwarding is off"
            )
            raise ProposalDropped
        message.to = state.leader
        state.send(message)

    def _drop_without_leader(self) -> NoReturn:
        state = self.state
        state.logger.info(f"member {state.id} refuses a proposal, because it knows no leader in term {state.term}")
        raise ProposalDropped

    def _forward_to_leader(self, message: Message) -> None:
        """Pass a read or a transfer request on to the leader, or drop it if there is none."""
        state = self.state
        if state.leader == NO_NODE:
            what = "a read" if message.type is _READ_INDEX else "a request to change the leader"
            state.logger.info(f"member {state.id} discards {what}, because it knows no leader in term {state.term}")
            return
        message.to = state.leader
        state.send(message)

    # -- acknowledgements from the driver ------------------------------------------------------------------------------
    def _appended(self, message: Message) -> None:
        """Note that the entries up to `message.index` are durable, and that its snapshot, if any, is applied."""
        if message.index:
            self.state.log.unstable.stable_to(message.index, message.log_term)
        if message.snapshot is not None:
            self._applied_snapshot(message.snapshot)

    def _applied_snapshot(self, snapshot: RaftSnapshot) -> None:
        self.snapshots.applied(snapshot)
        self.applied_to(snapshot.metadata.index, 0)

    def _applied(self, entries: list[Entry]) -> None:
        """Note that the apply thread has applied `entries`, which frees their share of both size limits."""
        if entries:
            self.applied_to(entries[-1].index, sum(map(entry_size_bytes, entries)))
            self.replication.reduce_uncommitted(entries)

    def applied_to(self, index: int, size_bytes: int) -> None:
        """Note that the entries up to `index` are applied, and end a joint configuration that was waiting for that."""
        state = self.state
        # A snapshot may have overtaken the entries that the driver was applying, so the index must not go back.
        applied = index if index > state.log.applied else state.log.applied
        state.log.applied_to(applied, size_bytes)
        if state.membership.auto_leave and state.role is _LEADER and applied >= state.pending_conf_index:
            self._leave_joint()

    def _leave_joint(self) -> None:
        """Propose the entry that leaves the joint configuration.

        Joint consensus takes two entries (thesis, section 4.3). The leader proposes the second only after it has
        applied the first, so majorities of both the old and the new voters must commit it. The new voters decide alone
        only on a member that has applied it.
        """
        state = self.state
        # It has not been proposed yet, or pending_conf_index would be higher. The entry is empty, so no size limit can
        # reject it. A leader transfer can, and then the next leader proposes it.
        try:
            self.step(Message(_PROP, sender=state.id, entries=[Entry(0, 0, EntryKind.CONF_CHANGE_V2)]))
        except ProposalDropped as error:
            state.logger.debug(
                f"member {state.id} cannot propose the end of the joint membership {state.membership}: {error}"
            )
        else:
            state.logger.info(f"member {state.id} proposes the end of the joint membership {state.membership}")

    def apply_conf_change(self, change: ConfChangeV2) -> ConfState:
        """Apply a committed membership change. If it is invalid, raise ConfChangeError and change nothing."""
        state = self.state
        self.wake()
        conf_state = self.changes.apply(change)
        if state.role is _LEADER:
            self.reads.lease.end()  # The lease was granted by a quorum of the old configuration.
            own = state.progress.get(state.id)
            if own is None or own.is_learner:
                # A removed leader continues until another is elected (thesis, section 4.2.2), unless configured
                # otherwise.
                if state.config.step_down_on_removal:
                    self.elections.become_follower(state.term, NO_NODE)
            elif conf_state.voters:
                # The quorums have changed, so the commit index and the pending reads may advance without any new
                # response.
                self.replication.membership_changed()
        return conf_state
