"""Planted bugs for Raft. The simulator must find each one, which proves its checks.

A mutant is a part of the state machine with one rule broken, a driver that breaks the contract of Ready, or a storage
that omits a step. Most are bugs that real systems have had.
"""

from collections.abc import Iterable, Mapping

from nokv.cluster.raft import ConfState, Entry, Message, MessageType, NodeRole, RaftSnapshot, RawNode, Ready
from nokv.cluster.raft.core import RaftCore
from nokv.cluster.raft.elections import Elections
from nokv.cluster.raft.lease import ReadLease
from nokv.cluster.raft.membership import MembershipChanges
from nokv.cluster.raft.progress import ProgressMap
from nokv.cluster.raft.quorum import Configuration, VoteResult
from nokv.cluster.raft.readindex import ReadIndex
from nokv.cluster.raft.replication import Replication
from nokv.cluster.raft.snapshots import Snapshots
from nokv.cluster.raft.types import NO_LIMIT, Activity
from tests.sim.values import Bugs


# -- votes ------------------------------------------------------------------------------------------------------------
class _VoteTwice(Elections):
    """Forgets that it voted in this term."""

    __slots__ = ()

    def _can_vote(self, message: Message) -> bool:
        return True


class _VoteForShorterLog(Elections):
    """Votes without comparing logs."""

    __slots__ = ()

    def handle_vote(self, message: Message) -> None:
        message.log_term, message.index = 1 << 40, 1 << 40
        super().handle_vote(message)


# -- what is committed ------------------------------------------------------------------------------------------------
class _CommitOldTerm(Replication):
    """Counts replicas of entries of earlier terms (figure 8)."""

    __slots__ = ()

    def _advance_commit(self) -> bool:
        state = self._state
        matches = {node_id: one.match for node_id, one in state.progress.items()}
        index = state.membership.committed(matches)
        if index <= state.log.committed or index > state.log.last_index():
            return False
        state.log.commit_to(index)
        return True


class _SmallQuorum(Replication):
    """Treats half of the voters as a majority."""

    __slots__ = ()

    def _advance_commit(self) -> bool:
        state = self._state
        voters = sorted(state.progress[i].match for i in state.membership.incoming if i in state.progress)
        if not voters:
            return False
        return state.log.maybe_commit(state.term, voters[-(len(voters) // 2)] if len(voters) > 1 else voters[0])


class _LearnersCount(Replication):
    """Learners' copies are counted like those of voters."""

    __slots__ = ()

    def _advance_commit(self) -> bool:
        state = self._state
        counted = Configuration(state.membership.incoming | state.membership.learners, state.membership.outgoing)
        matches = {node_id: one.match for node_id, one in state.progress.items()}
        return state.log.maybe_commit(state.term, counted.committed(matches))


class _LeaderCountsUnstable(Replication):
    """Counts its own copy of an entry before that is durable."""

    __slots__ = ()

    def append(self, entries: list[Entry]) -> None:
        super().append(entries)
        state = self._state
        if state.id in state.progress:
            state.progress[state.id].maybe_update(state.log.last_index())


# -- the follower's log -----------------------------------------------------------------------------------------------
class _FollowerCommitsAll(Replication):
    """Commits up to the leader's index, beyond what the message proved to match."""

    __slots__ = ()

    def handle_append(self, message: Message) -> None:
        super().handle_append(message)
        log = self._state.log
        log.commit_to(min(message.commit, log.last_index()))


class _AlwaysTruncate(Replication):
    """Lets an old MsgApp truncate entries that were acknowledged after it."""

    __slots__ = ()

    def handle_append(self, message: Message) -> None:
        log = self._state.log
        if message.index >= log.committed and log.matches(message.index, message.log_term):
            log.append([entry for entry in message.entries if entry.index > log.committed])
        super().handle_append(message)


class _AppendWithoutCheck(Replication):
    """Appends entries although the preceding entry has a different term than on the leader."""

    __slots__ = ()

    def handle_append(self, message: Message) -> None:
        log = self._state.log
        if log.committed <= message.index <= log.last_index():
            message.log_term = log.term_or_zero(message.index)
        super().handle_append(message)


class _AcceptOldTerm(RaftCore):
    """Accepts appends from the leader of an earlier term."""

    __slots__ = ()

    def _step_lower_term(self, message: Message) -> None:
        if message.type == MessageType.APP and self.state.leader != self.state.id:
            self.replication.handle_append(message)
        else:
            super()._step_lower_term(message)


class _OldAcksCount(RaftCore):
    """Counts an acknowledgement from an earlier term, although the entries may have been replaced since."""

    __slots__ = ()

    def _step_lower_term(self, message: Message) -> None:
        if message.type == MessageType.APP_RESP and not message.reject and self.state.role is NodeRole.LEADER:
            message.index = min(message.index, self.state.log.last_index())
            self._step_leader(message)
        else:
            super()._step_lower_term(message)


# -- the shortcuts of a busy group ------------------------------------------------------------------------------------
class _ShortcutIgnoresTerm(RawNode):
    """Takes the shortcut for an append without comparing the terms."""

    __slots__ = ()

    def step(self, message: Message, now_ns: int = 0) -> None:
        if message.type is MessageType.APP and self.state.role is NodeRole.FOLLOWER and message.term < self.state.term:
            self.core.replication.handle_append(message)
        else:
            super().step(message, now_ns)


class _OwnAppendsCountEarly(RawNode):
    """Acknowledges the leader's own entries when it hands them out, not when they are durable."""

    __slots__ = ()

    def ready(self) -> Ready:
        ready, state = super().ready(), self.state
        if self._own_appends and state.id in state.progress:
            state.progress[state.id].maybe_update(self._own_appends[-1])
        return ready


# -- membership and snapshots -----------------------------------------------------------------------------------------
class _ConfChangeTooEarly(MembershipChanges):
    """Accepts a membership change while another one is in the log and not yet applied."""

    __slots__ = ()

    def _refusal(self, leaves_joint: bool) -> str:
        return ""


class _OneHalfOfJoint(Configuration):
    __slots__ = ()

    def committed(self, acked: Mapping[int, int]) -> int:
        return Configuration(incoming=self.incoming).committed(acked)

    def vote_result(self, votes: Mapping[int, bool]) -> VoteResult:
        return Configuration(incoming=self.incoming).vote_result(votes)


class _JointNeedsOneHalf(MembershipChanges):
    """Requires a majority only in the incoming half of a joint configuration."""

    __slots__ = ()

    def _switch_to(self, membership: Configuration, progress: ProgressMap) -> ConfState:
        half = _OneHalfOfJoint(
            membership.incoming,
            membership.outgoing,
            membership.learners,
            membership.learners_next,
            membership.auto_leave,
        )
        return super()._switch_to(half, progress)


class _SnapshotForgetsMembers(Snapshots):
    """Restores the state of a snapshot, and keeps the old membership."""

    __slots__ = ()

    def _restore(self, snapshot: RaftSnapshot) -> bool:
        state = self._state
        kept = state.membership, state.progress
        restored = super()._restore(snapshot)
        if restored:
            state.membership, state.progress = kept
        return restored


class _SnapshotGoesBack(Snapshots):
    """Restores a snapshot that is older than what it has committed."""

    __slots__ = ()

    def _restore(self, snapshot: RaftSnapshot) -> bool:
        log = self._state.log
        log.committed = min(log.committed, snapshot.metadata.index - 1)
        return super()._restore(snapshot)


# -- heartbeats, reads and the lease ----------------------------------------------------------------------------------
class _CommitPastMatch(ReadIndex):
    """Sends the commit index in heartbeats to followers whose log may differ at that index."""

    __slots__ = ()

    def _send_heartbeats(self, context: bytes, members: Iterable[int]) -> None:
        state = self._state
        for node_id in sorted(members):
            if node_id != state.id:
                state.send(Message(MessageType.HEARTBEAT, to=node_id, commit=state.log.committed, context=context))


class _ReadWithoutQuorum(ReadIndex):
    """Answers reads without confirming with a quorum that it still leads."""

    __slots__ = ()

    def _start(self, message: Message) -> None:
        self._answer(message, self._state.log.committed)


class _ReadBeforeOwnCommit(ReadIndex):
    """A new leader reads at its commit index before it knows what the last one committed."""

    __slots__ = ()

    def _has_committed_in_term(self) -> bool:
        return True


class _AnyAnswerConfirmsRead(ReadIndex):
    """Counts the reply to an old heartbeat for the newest one, although it does not prove current leadership."""

    __slots__ = ()

    def acknowledge(self, message: Message) -> None:
        message.context = self.rounds.newest_context()
        super().acknowledge(message)


class _FollowerReadsLocally(RaftCore):
    """A follower answers reads at its own commit index, without asking the leader."""

    __slots__ = ()

    def _step_follower(self, message: Message) -> None:
        if message.type == MessageType.READ_INDEX:
            self.reads._answer(message, self.state.log.committed)
        else:
            super()._step_follower(message)


class _LeaseWithoutEnd(ReadLease):
    """Keeps a lease until it hears of another leader."""

    __slots__ = ()

    def valid(self) -> bool:
        return bool(self._until)


class _LeaseAfterTransfer(ReadLease):
    """Keeps reading under a lease that a leader transfer has broken."""

    __slots__ = ()

    def valid(self) -> bool:
        state = self._state
        return 0 < state.now_ns < state.membership.committed({**self._until, state.id: NO_LIMIT})


class _LeaseFromTheAnswer(ReadLease):
    """Measures a lease from the arrival of the reply instead of from the request, although replies can be delayed."""

    __slots__ = ()

    def learn(self, answer: Message) -> None:
        if answer.index:
            answer.context = answer.context[:8] + self._state.now_ns.to_bytes(8, "big")
        super().learn(answer)


# -- quiet groups -----------------------------------------------------------------------------------------------------
class _QuietLeaderReads(RaftCore):
    """Assumes that no other leader was elected while the group was quiet."""

    __slots__ = ()

    def step(self, message: Message) -> None:
        if message.type is MessageType.READ_INDEX and self.state.activity is Activity.QUIET_LEADER:
            self.reads._answer(message, self.state.log.committed)
        else:
            super().step(message)


class _SleepsOn(RaftCore):
    """A quiet follower never wakes up, so it keeps refusing its vote in favour of a leader that may be gone."""

    __slots__ = ()

    def wake(self, unheard_ticks: int = 0) -> None:
        if self.state.role is NodeRole.LEADER:
            super().wake(unheard_ticks)

    def check(self) -> None:
        self.state.log.check()


def _core_with(part: type) -> type[RaftCore]:
    """Return a RaftCore subclass in which `part` replaces the component that it derives from."""
    if issubclass(part, ReadLease):
        part = type("ReadIndex", (ReadIndex,), {"__slots__": (), "lease_class": part})
    for name in ("changes_class", "elections_class", "reads_class", "replication_class", "snapshots_class"):
        if issubclass(part, getattr(RaftCore, name)):
            return type("RaftCore", (RaftCore,), {"__slots__": (), name: part})
    raise TypeError(f"{part.__name__} is no part of the state machine")


MUTANTS: dict[str, Bugs] = {
    "vote_twice": Bugs(core=_core_with(_VoteTwice)),
    "vote_for_shorter_log": Bugs(core=_core_with(_VoteForShorterLog)),
    "no_sync_before_vote": Bugs(never_sync_votes=True),
    "restart_forgets_vote": Bugs(restart_forgets_vote=True),
    "answer_before_sync": Bugs(answer_before_sync=True),
    "commit_old_term": Bugs(core=_core_with(_CommitOldTerm)),
    "small_quorum": Bugs(core=_core_with(_SmallQuorum)),
    "read_without_quorum": Bugs(core=_core_with(_ReadWithoutQuorum)),
    "read_before_own_commit": Bugs(core=_core_with(_ReadBeforeOwnCommit)),
    "conf_change_too_early": Bugs(core=_core_with(_ConfChangeTooEarly)),
    "joint_needs_one_half": Bugs(core=_core_with(_JointNeedsOneHalf), joint=True),
    "snapshot_forgets_members": Bugs(core=_core_with(_SnapshotForgetsMembers)),
    "commit_past_match": Bugs(core=_core_with(_CommitPastMatch)),
    "follower_commits_all": Bugs(core=_core_with(_FollowerCommitsAll)),
    "always_truncate": Bugs(core=_core_with(_AlwaysTruncate)),
    "accept_old_term": Bugs(core=_AcceptOldTerm, storm=True),
    "old_acks_count": Bugs(core=_OldAcksCount, echo=True),
    "any_answer_confirms_read": Bugs(core=_core_with(_AnyAnswerConfirmsRead), storm=True),
    "leader_counts_unstable": Bugs(core=_core_with(_LeaderCountsUnstable)),
    "shortcut_ignores_term": Bugs(node=_ShortcutIgnoresTerm, storm=True),
    "own_appends_count_early": Bugs(node=_OwnAppendsCountEarly),
    "append_without_check": Bugs(core=_core_with(_AppendWithoutCheck)),
    "snapshot_goes_back": Bugs(core=_core_with(_SnapshotGoesBack)),
    "learners_count": Bugs(core=_core_with(_LearnersCount), learners=True),
    "follower_reads_locally": Bugs(core=_FollowerReadsLocally),
    "restart_forgets_members": Bugs(restart_forgets_members=True),
    "forget_directory_sync": Bugs(lies=("sync_dir",)),
    "recover_without_sync": Bugs(recover_without_sync=True),
    "log_before_data": Bugs(log_before_data=True),
    "start_over_when_damaged": Bugs(start_over_when_damaged=True),
    "lease_without_end": Bugs(core=_core_with(_LeaseWithoutEnd), lease=True),
    "lease_after_transfer": Bugs(core=_core_with(_LeaseAfterTransfer), lease=True),
    "lease_from_the_answer": Bugs(core=_core_with(_LeaseFromTheAnswer), lease=True),
    "lease_counts_ticks": Bugs(clock_counts_ticks=True, lease=True),
    "lease_with_wild_clocks": Bugs(clocks_run_wild=True, lease=True),
    "restart_forgets_promise": Bugs(restart_forgets_promise=True, lease=True),
    "quiet_leader_reads": Bugs(core=_QuietLeaderReads, lease=True, quiet=True, left_behind=True),
    "quiet_follower_sleeps_on": Bugs(core=_SleepsOn, quiet=True),
    "quiet_host_is_deaf": Bugs(quiet=True, deaf_host=True),
}
