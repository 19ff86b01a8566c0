"""`RaftCore`: the consensus state machine of one member of one group. Time and messages come in here.

                     election timeout                    quorum of votes
    FOLLOWER ----------------------------> CANDIDATE ----------------------> LEADER
       ^  \\--pre-vote--> PRE_CANDIDATE --quorum--/  |                          |
       |                        |                   |                          |
       +---- a leader, a higher term, a lost vote --+-- a higher term, no quorum within an election timeout

This file says who handles what, as figure 2 of the Raft paper does. The parts do the work:

    state.py          what this member knows, and the way out for its messages; all parts share it
    elections.py      votes, and what a member becomes
    replication.py    proposals, appends, their answers, and what is committed
    thrift.py         which members a busy leader sends to at once
    snapshots.py      for members that need more than the log still has
    membership.py     which changes may enter the log, and what the group is after one
    readindex.py      linearizable reads
    lease.py          what a leader knows for a while without asking
    quiet.py          the rest of a group that has nothing to do

`RawNode` wraps the machine; nobody else should hold it. One thread; every entry point runs to completion. Messages to
others gather in `state.messages`. Those that promise something about stable storage (answers to votes and appends, also
the machine's answers to itself) gather in `state.after_append`, and may leave only when the state and entries of that
moment are durable. The behaviour, down to its log lines, follows etcd-io/raft, whose interaction cases it passes;
sections of the Raft paper and of Ongaro's thesis are named where they explain a rule.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NoReturn

from nokv.raft.confchange import ConfChangeV2
from nokv.raft.config import RaftConfig
from nokv.raft.elections import CAMPAIGN_TRANSFER, Elections
from nokv.raft.errors import LogLost, ProposalDropped
from nokv.raft.membership import MembershipChanges
from nokv.raft.quiet import Quiescence
from nokv.raft.readindex import ReadIndex
from nokv.raft.replication import Replication
from nokv.raft.snapshots import Snapshots
from nokv.raft.state import MemberState
from nokv.raft.storage import LogStorage, entry_size_bytes
from nokv.raft.types import (
    NO_NODE,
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

__all__ = ["RaftCore"]

# Module names are found faster than attributes of a class, and these are compared on every message.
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
    __slots__ = ("changes", "elections", "quiescence", "reads", "replication", "snapshots", "state")

    # The simulator replaces one of these classes by one with a planted bug.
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
        """Go on from what storage holds. Raises LogLost if that is less than this member has acknowledged."""
        state, log, config = self.state, self.state.log, self.state.config
        self.changes.restore(conf_state)
        floor_term = config.vote_floor[2]
        state.term = max(hard_state.term, floor_term)
        state.vote = hard_state.vote if hard_state.term >= floor_term else NO_NODE
        # A commit index need not be synced, so the one stored may be older than what was applied or compacted since.
        commit = max(hard_state.commit, config.applied, log.committed)
        if commit > log.last_index():
            raise LogLost(
                f"{state.id:x} stored commit {commit} is behind the last index {log.last_index()}: the log lost entries"
            )
        log.committed = commit
        if config.applied:
            log.applied_to(config.applied, 0)
        self.elections.become_follower(state.term, NO_NODE)
        if state.logger is not None:
            peers = ",".join(f"{node_id:x}" for node_id in sorted(state.membership.voters))
            last_term, last_index = log.last_id()
            state.logger.info(
                f"newRaft {state.id:x} [peers: [{peers}], term: {state.term}, commit: {log.committed}, "
                f"applied: {log.applied}, lastindex: {last_index}, lastterm: {last_term}]"
            )

    def check(self) -> None:
        """Invariants that hold between any two calls."""
        state = self.state
        state.log.check()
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
        state = self.state
        if state.activity is not _AWAKE:
            return
        if state.role is _LEADER:
            self._tick_leader()
        else:
            self.elections.tick()

    def _tick_leader(self) -> None:
        state = self.state
        state.heartbeat_elapsed += 1
        state.election_elapsed += 1
        if state.election_elapsed >= state.config.election_ticks:
            state.election_elapsed = 0
            if state.config.check_quorum:
                self.elections.check_quorum()
                if state.role is not _LEADER:
                    return
            # A transfer had a whole election timeout to succeed. The leader takes proposals again.
            state.lead_transferee = NO_NODE
        if self.replication.thrift.busy:
            self.replication.pause()
        if self.quiescence.tick():
            return
        untold = state.config.skip_bcast_commit and self.replication.commit_untold()
        if self.reads.overdue() or untold or state.heartbeat_elapsed >= state.config.heartbeat_ticks:
            state.heartbeat_elapsed = 0
            self.reads.broadcast_heartbeat()

    def wake(self, unheard_ticks: int = 0) -> None:
        """End the rest of a quiet member. `RawNode.wake` explains `unheard_ticks`."""
        self.quiescence.wake(unheard_ticks)

    # -- one message ---------------------------------------------------------------------------------------------------
    def step(self, message: Message) -> None:
        """Handle a message, or a request of the driver. Raises ProposalDropped if a proposal reaches no leader."""
        state = self.state
        if state.activity is not _AWAKE and self.quiescence.ends_with(message):
            self.wake()
        term = message.term
        if term != state.term and term != 0:
            if term < state.term:
                self._step_lower_term(message)
                return
            if not self._step_higher_term(message):
                return
        kind = message.type
        if kind is _HUP:
            self.elections.campaign()
        elif kind is _STORAGE_APPEND_RESP:
            self._appended(message)
        elif kind is _STORAGE_APPLY_RESP:
            self.applied(message.entries, sum(map(entry_size_bytes, message.entries)))
        elif kind in _VOTES:
            self.elections.handle_vote(message)
        elif state.role is _LEADER:
            self._step_leader(message)
        elif state.role is _FOLLOWER:
            self._step_follower(message)
        else:
            self._step_candidate(message)

    def _step_leader(self, message: Message) -> None:
        kind = message.type
        state = self.state
        if kind is _PROP:
            state.idle_ticks = 0
            self.replication.propose(message)
        elif kind is _READ_INDEX:
            state.idle_ticks = 0
            if message.sender != NO_NODE and state.config.skip_bcast_commit:
                self.replication.tell_commit((message.sender,), state.log.committed)
            self.reads.request(message)
        elif kind is _BEAT:
            self.reads.broadcast_heartbeat()
        elif kind is _CHECK_QUORUM:
            self.elections.check_quorum()
        elif kind is _FORGET_LEADER:
            pass  # only followers forget
        elif (progress := state.progress.get(message.sender)) is None:
            if state.logger is not None:
                state.logger.debug(f"{state.id:x} no progress available for {message.sender:x}")
        elif kind is _APP_RESP:
            progress.recent_active = True
            if message.reject:
                self.replication.handle_rejected(message, progress)
            else:
                self.replication.handle_accepted(message, progress)
        elif kind is _HEARTBEAT_RESP:
            self.replication.handle_heartbeat_response(message, progress)
        elif kind is _SNAP_STATUS:
            self.snapshots.handle_status(message, progress)
        elif kind is _UNREACHABLE:
            self.replication.handle_unreachable(message, progress)
        elif kind is _TRANSFER_LEADER:
            self.replication.transfer_leader(message, progress)

    def _step_follower(self, message: Message) -> None:
        kind = message.type
        state = self.state
        if kind in _FROM_LEADER:
            state.election_elapsed = 0
            state.leader = message.sender
            self._follow(message)
        elif kind is _PROP:
            self._forward_proposal(message)
        elif kind is _READ_INDEX or kind is _TRANSFER_LEADER:
            self._forward_to_leader(message)
        elif kind is _READ_INDEX_RESP:
            state.read_states.append(ReadState(message.index, message.context))
        elif kind is _FORGET_LEADER:
            self.elections.forget_leader()
        elif kind is _TIMEOUT_NOW:
            self.elections.handle_timeout_now(message)

    def _step_candidate(self, message: Message) -> None:
        kind = message.type
        state = self.state
        if kind in _FROM_LEADER:
            self.elections.become_follower(message.term, message.sender)
            self._follow(message)
        elif kind is (_PRE_VOTE_RESP if state.role is _PRE_CANDIDATE else _VOTE_RESP):
            self.elections.handle_vote_response(message)
        elif kind is _PROP:
            self._drop_without_leader()
        elif kind is _TIMEOUT_NOW:
            self.elections.handle_timeout_now(message)

    def _follow(self, message: Message) -> None:
        """Handle a message that only the leader of this term sends."""
        if message.type is _APP:
            self.replication.handle_append(message)
        elif message.type is _HEARTBEAT:
            self.state.log.commit_to(message.commit)
            if message.index:
                self.quiescence.handle_notice(message)
            else:
                promise_ns = self.reads.lease.promise(message) if message.context else 0
                answer = Message(_HEARTBEAT_RESP, to=message.sender, context=message.context, index=promise_ns)
                self.state.send(answer)
        else:
            self.snapshots.handle_snapshot(message)

    # -- messages of another term --------------------------------------------------------------------------------------
    def _step_higher_term(self, message: Message) -> bool:
        """Enter the term of the message, unless that would disturb a leader. False: ignore the message."""
        kind = message.type
        state, logger = self.state, self.state.logger
        if kind in _VOTES and message.context != CAMPAIGN_TRANSFER and self._in_lease():
            # Within the leader's lease no election is needed: the sender has lost touch (thesis, section 4.2.3).
            if logger is not None:
                last_term, last_index = state.log.last_id()
                logger.info(
                    f"{state.id:x} [logterm: {last_term}, index: {last_index}, vote: {state.vote:x}] ignored "
                    f"{kind.label} from {message.sender:x} [logterm: {message.log_term}, index: {message.index}] at "
                    f"term {state.term}: lease is not expired (remaining ticks: "
                    f"{state.config.election_ticks - state.election_elapsed})"
                )
            return False
        # A pre-vote asks about a term that nobody has entered. A granted answer to it carries that term back.
        if kind is _PRE_VOTE or (kind is _PRE_VOTE_RESP and not message.reject):
            return True
        if logger is not None:
            logger.info(
                f"{state.id:x} [term: {state.term}] received a {kind.label} message with higher term from "
                f"{message.sender:x} [term: {message.term}]"
            )
        self.elections.become_follower(message.term, message.sender if kind in _FROM_LEADER else NO_NODE)
        return True

    def _in_lease(self) -> bool:
        """May a leader count on this member not to vote?"""
        state = self.state
        if state.promised:
            return True
        if not state.config.check_quorum:
            return False
        return state.leader != NO_NODE and state.election_elapsed < state.config.election_ticks

    def _step_lower_term(self, message: Message) -> None:
        kind = message.type
        state, logger = self.state, self.state.logger
        if kind in _FROM_LEADER and kind is not _SNAP and (state.config.check_quorum or state.config.pre_vote):
            # The sender led an earlier term. With pre-vote or check-quorum it ignores our campaigns, so it would never
            # learn of our term from them, and this member would stay outside. This answer tells it.
            state.send(Message(_APP_RESP, to=message.sender))
        elif kind is _PRE_VOTE:
            # Without an answer, two nodes of different versions could wait for each other's vote forever.
            self.elections.log_vote(message, granted=False)
            state.send(Message(_PRE_VOTE_RESP, to=message.sender, term=state.term, reject=True))
        elif kind is _STORAGE_APPEND_RESP:
            if message.index and logger is not None:
                # Another term may have replaced these entries, so this does not prove that the present ones are stable.
                logger.info(
                    f"{state.id:x} [term: {state.term}] ignored entry appends from a {kind.label} message with lower "
                    f"term [term: {message.term}]"
                )
            if message.snapshot is not None:
                self._applied_snapshot(message.snapshot)  # it holds committed state, which is true in any term
        elif logger is not None:
            logger.info(
                f"{state.id:x} [term: {state.term}] ignored a {kind.label} message with lower term from "
                f"{message.sender:x} [term: {message.term}]"
            )

    # -- requests to a member that does not lead -----------------------------------------------------------------------
    def _forward_proposal(self, message: Message) -> None:
        state = self.state
        if state.leader == NO_NODE:
            self._drop_without_leader()
        if state.config.disable_proposal_forwarding:
            if state.logger is not None:
                state.logger.info(
                    f"{state.id:x} not forwarding to leader {state.leader:x} at term {state.term}; dropping proposal"
                )
            raise ProposalDropped
        message.to = state.leader
        state.send(message)

    def _drop_without_leader(self) -> NoReturn:
        state = self.state
        if state.logger is not None:
            state.logger.info(f"{state.id:x} no leader at term {state.term}; dropping proposal")
        raise ProposalDropped

    def _forward_to_leader(self, message: Message) -> None:
        state = self.state
        if state.leader == NO_NODE:
            if state.logger is not None:
                what = "index reading" if message.type is _READ_INDEX else "leader transfer"
                state.logger.info(f"{state.id:x} no leader at term {state.term}; dropping {what} msg")
            return
        message.to = state.leader
        state.send(message)

    # -- what the driver has done --------------------------------------------------------------------------------------
    def _appended(self, message: Message) -> None:
        """Entries up to `message.index` are durable, and the snapshot is applied."""
        if message.index:
            self.state.log.unstable.stable_to(message.index, message.log_term)
        if message.snapshot is not None:
            self._applied_snapshot(message.snapshot)

    def _applied_snapshot(self, snapshot: RaftSnapshot) -> None:
        self.snapshots.applied(snapshot)
        self._applied_to(snapshot.metadata.index, 0)

    def applied(self, entries: list[Entry], size_bytes: int) -> None:
        if entries:
            self._applied_to(entries[-1].index, size_bytes)
            self.replication.reduce_uncommitted(entries)

    def _applied_to(self, index: int, size_bytes: int) -> None:
        state = self.state
        applied = max(index, state.log.applied)
        state.log.applied_to(applied, size_bytes)
        if state.membership.auto_leave and state.role is _LEADER and applied >= state.pending_conf_index:
            self._leave_joint()

    def _leave_joint(self) -> None:
        """Propose the second half of a membership change."""
        state = self.state
        # It was not proposed before, or pending_conf_index would be ahead. The entry has no data, so no size limit can
        # refuse it. A transfer of the leadership can. Then the next leader proposes it.
        try:
            self.step(Message(_PROP, sender=state.id, entries=[Entry(0, 0, EntryKind.CONF_CHANGE_V2)]))
        except ProposalDropped as error:
            if state.logger is not None:
                state.logger.debug(
                    f"not initiating automatic transition out of joint configuration {state.membership}: {error}"
                )
        else:
            if state.logger is not None:
                state.logger.info(f"initiating automatic transition out of joint configuration {state.membership}")

    def apply_conf_change(self, change: ConfChangeV2) -> ConfState:
        """Raises ConfChangeError, having changed nothing, if the change is impossible from here."""
        state = self.state
        self.wake()
        conf_state = self.changes.apply(change)
        if state.role is _LEADER:
            self.reads.lease.end()  # the quorum behind it was one of the old configuration
            own = state.progress.get(state.id)
            if own is None or own.is_learner:
                # A removed leader leads until the others elect one (thesis, section 4.2.2), or steps down if told to.
                if state.config.step_down_on_removal:
                    self.elections.become_follower(state.term, NO_NODE)
            elif conf_state.voters:
                self.replication.membership_changed()
        return conf_state
