"""RawNode, the interface that a driver uses. It takes ticks and messages and produces `Ready` values.

Raft is safe only if its writes, messages and state changes happen in a certain order. If the algorithm did this IO
itself, it could not share one sync among a thousand groups, and a simulator could not replay it. So, as in
etcd-io/raft, it does none. Inputs only change memory. The work that they cause accumulates until the *driver*, the code
that owns the disk and the network, collects it as one `Ready`:

    node.tick() / step(message) / propose(data)
    if node.has_ready():
        ready = node.ready()
        storage.save(ready.snapshot, ready.entries, ready.hard_state, sync=...)   # first persist,
        send(ready.messages)                                                      # then send,
        apply(ready.snapshot, ready.committed_entries)                            # then apply,
        node.advance(ready)                                                       # then acknowledge

The order protects three invariants:

- No other member hears of a vote or of stored entries before they are durable. `ready` puts those responses among the
  messages that the driver sends after its sync.
- This member does not count its own vote or entries before they are durable either. `ready` keeps the responses that
  the member owes to itself, and `advance` delivers them.
- Each entry is handed out for applying in order, and only after it is committed.

Batching needs no code of its own: the longer a sync takes, the more inputs the next Ready covers.

A RawNode is not thread-safe. Between `ready` and `advance` the node may be stepped, but `ready` must not be called
again. The term may therefore have changed by the time of `advance`, which then must not trust what was written. With
`async_storage_writes` there is no `advance`, and the storage threads respond with messages instead.

See docs/internals/raft.md.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass

from nokv.cluster.raft.confchange import ConfChange, ConfChangeV2, encode_conf_change
from nokv.cluster.raft.config import RaftConfig, ReadMode
from nokv.cluster.raft.core import RaftCore
from nokv.cluster.raft.errors import PeerNotFound, StepLocalMessage
from nokv.cluster.raft.progress import Progress
from nokv.cluster.raft.quorum import Configuration
from nokv.cluster.raft.storage import LogStorage
from nokv.cluster.raft.types import (
    LOCAL_APPEND_THREAD,
    LOCAL_APPLY_THREAD,
    Activity,
    ConfState,
    Entry,
    EntryKind,
    HardState,
    Message,
    MessageType,
    NodeRole,
    ReadState,
    Ready,
    SoftState,
)
from nokv.errors import UsageError

URGENT_TYPES = frozenset(
    {MessageType.HEARTBEAT, MessageType.HEARTBEAT_RESP, MessageType.READ_INDEX, MessageType.READ_INDEX_RESP}
)
"""The messages that say nothing about what their sender has stored."""
_LOCAL_TYPES = frozenset(
    {
        MessageType.HUP,
        MessageType.BEAT,
        MessageType.UNREACHABLE,
        MessageType.SNAP_STATUS,
        MessageType.CHECK_QUORUM,
        MessageType.FORGET_LEADER,
        MessageType.STORAGE_APPEND,
        MessageType.STORAGE_APPEND_RESP,
        MessageType.STORAGE_APPLY,
        MessageType.STORAGE_APPLY_RESP,
    }
)
_RESPONSE_TYPES = frozenset(
    {
        MessageType.APP_RESP,
        MessageType.VOTE_RESP,
        MessageType.HEARTBEAT_RESP,
        MessageType.PRE_VOTE_RESP,
        MessageType.READ_INDEX_RESP,
    }
)
# A module global is much faster to look up than an enum member, and every Ready needs these.
_APP = MessageType.APP
_APP_RESP = MessageType.APP_RESP
_AWAKE = Activity.AWAKE
_FOLLOWER = NodeRole.FOLLOWER
_LEADER = NodeRole.LEADER
_LEASE = ReadMode.LEASE
_NORMAL = EntryKind.NORMAL
_PROP = MessageType.PROP
_STORAGE_APPEND_RESP = MessageType.STORAGE_APPEND_RESP
_STORAGE_APPLY_RESP = MessageType.STORAGE_APPLY_RESP
_LOCAL_THREADS = (LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD)


@dataclass(slots=True)
class RaftStatus:
    """A copy of a node's status. `progress` is empty unless the node is the leader."""

    id: int
    term: int
    vote: int
    commit: int
    applied: int
    last_index: int
    first_index: int
    leader: int
    role: NodeRole
    is_learner: bool
    lead_transferee: int
    membership: Configuration
    progress: dict[int, Progress]
    quiet: bool = False


class RawNode:
    """One member of one group. It wraps a `RaftCore`, and remembers what the driver has been told so far."""

    __slots__ = (
        "_applying",
        "_async",
        "_committed_term",
        "_on_advance",
        "_own_appends",
        "_previous_hard_state",
        "_previous_leader",
        "_previous_role",
        "_saving",
        "core",
        "state",
    )

    def __init__(
        self,
        config: RaftConfig,
        storage: LogStorage,
        randrange: Callable[[int], int],
        *,
        core_class: type[RaftCore] = RaftCore,
    ) -> None:
        """Start a member from the contents of `storage`.

        `randrange(n)` must return an integer in [0, n). The simulator passes a `core_class` with a planted bug.
        """
        self.core = core_class(config, storage, randrange)
        self.state = state = self.core.state
        """The member's state. Callers may read it but must not modify it."""
        self._async = config.async_storage_writes
        self._committed_term = 0  # the term of the newest committed entry when `read_point` last looked
        # The state as of the last Ready. The next one reports only what differs.
        self._previous_leader = state.leader
        self._previous_role = state.role
        self._previous_hard_state = state.hard_state()
        # The work of the current Ready, which `advance` acknowledges. Its term is that of `_previous_hard_state`.
        self._on_advance: list[Message] = []  # responses of this member to itself
        self._own_appends: list[int] = []  # the last index of each append of this leader
        self._saving: Entry | None = None  # the last entry that is being saved
        self._applying: list[Entry] | None = None

    @property
    def id(self) -> int:
        return self.state.id

    @property
    def election_is_due(self) -> bool:
        """True if this member's election timeout ends at the next tick, or has ended."""
        state = self.state
        overdue_ticks = state.election_elapsed + 1 - self.core.elections.timeout_ticks
        return overdue_ticks >= 0 and state.role is not _LEADER and overdue_ticks >= state.grace_ticks()

    @property
    def busy(self) -> bool:
        """True if this is a `thrifty` leader whose proposals have not paused."""
        return self.core.replication.thrift.busy

    @property
    def quiet(self) -> bool:
        """True if the member is hibernating. It then ignores ticks, so a driver may skip them."""
        return self.state.activity is not _AWAKE

    # -- input ---------------------------------------------------------------------------------------------------------
    # `now_ns` is the driver's clock, read after the message or request arrived. Only groups with read leases need it
    # (lease.py).
    def tick(self, now_ns: int = 0) -> None:
        """Advance the logical clock by one tick.

        All timeouts are counted in ticks, so the driver chooses the time scale. Ticks that come late or not at all only
        delay heartbeats and elections, and never affect safety.
        """
        self.state.now_ns = now_ns
        self.core.tick()

    def fast_tick(self, *, others_busy: bool = False) -> bool:
        """With `thrifty`, call this every few milliseconds after a leader appends entries, until it returns False.

        A *thrifty* leader is *busy* while proposals keep coming, and then sends them only to a quorum (thrift.py).
        `others_busy` says that other groups of the driver have had proposals since the last fast tick.
        """
        thrift = self.core.replication.thrift
        if thrift.busy:
            has_paused = thrift.fast_tick(others_busy=others_busy)
            if has_paused:
                self.core.replication.pause()
        return thrift.busy

    def spare_instead(self, members: Collection[int]) -> None:
        """Ask a busy leader to spare these members instead, so that it sends to the same processes as other groups."""
        self.core.replication.thrift.spare_instead(members)

    def hear_leader(self, term: int) -> bool:
        """Report that the leader of `term` is alive. Return True if this member follows it, and is awake.

        This and `hear_member` let a driver send one heartbeat for many groups. Neither causes a Ready.
        """
        state = self.state
        if state.term != term or state.role is not _FOLLOWER or not state.leader or state.activity is not _AWAKE:
            return False
        state.election_elapsed = 0
        return True

    def hear_member(self, node_id: int, term: int) -> None:
        """Report that `hear_leader(term)` has returned True on that member."""
        state = self.state
        if state.term == term and state.role is _LEADER and (progress := state.progress.get(node_id)) is not None:
            progress.recent_active = True
            progress.silent_ticks = 0

    def wake(self, unheard_ticks: int = 0) -> None:
        """Wake a quiet member, because the process of its leader, or the processes of a quorum, are silent.

        `unheard_ticks` is the length of that silence. Count only ticks since this member went quiet, because they
        shorten the time for which it will not vote against the leader.
        """
        self.core.wake(unheard_ticks)

    def step(self, message: Message, now_ns: int = 0) -> None:
        """Handle an incoming message.

        Raises StepRejected if the message should be dropped, and ProposalDropped if its proposer should be told.
        """
        state, kind = self.state, message.type
        state.now_ns = now_ns
        if message.term == state.term and state.activity is _AWAKE:
            # Nearly all messages of a busy group are one of these two, so they skip the dispatch in `RaftCore.step`.
            sender = message.sender
            if kind is _APP_RESP and state.role is _LEADER and not message.reject and sender in state.progress:
                self.core.replication.handle_accepted(sender, message.index, state.progress[sender])
                return
            if kind is _APP and state.role is _FOLLOWER and sender == state.leader:
                state.election_elapsed = 0
                self.core.replication.handle_append(message)
                return

        # A response from a removed member must not count, and the network must not deliver local requests.
        if kind in _RESPONSE_TYPES:
            if message.sender not in state.progress and message.sender not in _LOCAL_THREADS:
                raise PeerNotFound
        elif kind in _LOCAL_TYPES and message.sender not in _LOCAL_THREADS:
            raise StepLocalMessage
        self.core.step(message)

    def campaign(self, reason: bytes = b"") -> None:
        """Start an election now, with a pre-vote first if that is configured. `reason` is only recorded."""
        self.core.step(Message(MessageType.HUP, sender=self.state.id, context=reason))

    def tell_commit(self) -> None:
        """Send the commit index to the other members now, although `skip_bcast_commit` would delay it."""
        if self.state.role is NodeRole.LEADER:
            self.core.replication.tell_commit(self.state.progress, self.state.log.committed)

    def propose(self, data: bytes) -> None:
        """Propose `data` as a new entry, forwarding it to the leader if necessary. Raises ProposalDropped.

        A normal return does not mean that the entry will commit. Recognize it by its data when it is applied.
        """
        self.propose_many((data,))

    def propose_many(self, batch: tuple[bytes, ...] | list[bytes]) -> None:
        """Propose several entries, which are accepted or dropped as a whole and are replicated together."""
        state = self.state
        entries = []
        for data in batch:
            entries.append(Entry(0, 0, _NORMAL, data))  # The leader fills in the term and the index.
        if state.role is _LEADER and state.activity is _AWAKE:
            self.core.replication.propose(entries, state.id)
        else:
            self.core.step(Message(_PROP, sender=state.id, entries=entries))

    def propose_conf_change(self, change: ConfChange | ConfChangeV2) -> None:
        """Propose a membership change. Raises ProposalDropped.

        The leader replaces the change with an empty entry if it is invalid, or if another one may be pending.
        """
        entry = Entry(0, 0, change.entry_kind, encode_conf_change(change))
        self.core.step(Message(_PROP, sender=self.state.id, entries=[entry]))

    def apply_conf_change(self, change: ConfChange | ConfChangeV2) -> ConfState:
        """Apply a committed configuration entry. Persist the returned membership together with the applied index."""
        return self.core.apply_conf_change(change.as_v2())

    def read_index(self, context: bytes, now_ns: int = 0) -> None:
        """Request a linearizable read. The result appears in `Ready.read_states` with this `context`.

        There is no result if there is no leader or the leader changes. Retry with a new context, so that a late
        response to the first request is not mistaken for one to the second.
        """
        self.state.now_ns = now_ns
        self.core.step(Message(MessageType.READ_INDEX, context=context))

    def read_point(self) -> int:
        """Return the read index for a read that arrives now, or 0 if the read needs `read_index`.

        The driver itself must then establish that a quorum of the current voters is still in this term.
        """
        state = self.state
        log = state.log
        # While a membership change may be pending, the driver could ask the wrong quorum.
        if state.role is not _LEADER or state.pending_conf_index > log.applied or state.config.read_mode is _LEASE:
            return 0
        # A new leader knows the full commit index only after it has committed an entry of its term (thesis, section
        # 6.4). That stays true for the rest of the term, so the lookup is cached.
        if self._committed_term != state.term:
            self._committed_term = log.term_or_zero(log.committed)
        return log.committed if self._committed_term == state.term else 0

    def transfer_leader(self, target: int, reason: bytes = b"") -> None:
        """Ask the leader to transfer leadership to `target`. It rejects proposals for up to one election timeout.

        `reason` is passed on to the target, which records it in `state.election_cause`.
        """
        self.core.step(Message(MessageType.TRANSFER_LEADER, sender=target, context=reason))

    def forget_leader(self) -> None:
        """Make a follower forget its leader without campaigning, so that it may vote before its election timeout."""
        self.core.step(Message(MessageType.FORGET_LEADER, sender=self.state.id))

    def report_unreachable(self, node_id: int) -> None:
        """Report that recent messages to `node_id` were probably lost."""
        self.core.step(Message(MessageType.UNREACHABLE, sender=node_id))

    def report_snapshot(self, node_id: int, ok: bool) -> None:
        """Report whether `node_id` received its snapshot.

        Replication to it is paused until this report or its response.
        """
        self.core.step(Message(MessageType.SNAP_STATUS, sender=node_id, reject=not ok))

    # -- output --------------------------------------------------------------------------------------------------------
    def has_ready(self) -> bool:
        """Return True if `ready` would return any work."""
        state = self.state
        # A leader's `own_appends` need no check, because they always come with entries to save.
        if state.messages or state.after_append or state.read_states:
            return True
        log, previous = state.log, self._previous_hard_state
        if log.committed != previous.commit or state.term != previous.term or state.vote != previous.vote:
            return True
        if state.leader != self._previous_leader or state.role is not self._previous_role:
            return True
        return log.has_next(not self._async)

    def ready(self) -> Ready:
        """Return the next batch of work. The caller must carry out all of it.

        The work is handed over, not copied, so a Ready that the driver drops is not offered again. A driver that cannot
        save one must stop this member, as if it had crashed.
        """
        if self._saving or self._applying or self._on_advance:
            raise UsageError("ready() was called before advance() of the previous Ready")
        state, previous = self.state, self._previous_hard_state
        log, messages = state.log, state.messages

        # 1. Collect what must be saved and what may be applied. The arguments are positional for speed: the two states
        # are filled in below, and the last one is `must_sync`.
        entries, snapshot = log.unstable.hand_out()
        if log.applying >= log.committed:
            committed = []
        else:
            committed = log.take_stable_committed() if self._async else log.take_committed()
        ready = Ready(None, None, entries, snapshot, committed, messages, state.read_states, bool(entries))

        # 2. Report changes of state. A new term or vote must be synced. A new commit index need not be, because a
        # member that forgets it learns it again from the leader (thesis, section 3.8).
        if state.leader != self._previous_leader or state.role is not self._previous_role:
            self._previous_leader, self._previous_role = state.leader, state.role
            ready.soft_state = SoftState(state.leader, state.role)
        if state.term != previous.term or state.vote != previous.vote:
            ready.must_sync = True
            ready.hard_state = self._previous_hard_state = state.hard_state()
        elif log.committed != previous.commit:
            ready.hard_state = self._previous_hard_state = HardState(state.term, state.vote, log.committed)

        # 3. Arrange for the responses that depend on the write. The append thread delivers them, or else the driver
        # sends those for other members after its sync, and `advance` delivers those for this member.
        if self._async:
            if entries or ready.hard_state or snapshot or state.after_append:
                messages.append(self._storage_append(ready))
            if committed:
                messages.append(self._storage_apply(committed))
            state.after_append = []
        else:
            if state.after_append:
                for message in state.after_append:
                    if message.to == state.id:
                        self._on_advance.append(message)
                    else:
                        messages.append(message)
                state.after_append = []
            if state.own_appends:
                self._own_appends, state.own_appends = state.own_appends, []
            if snapshot is not None:
                self._on_advance.append(self._storage_append_response(ready))
            elif log.unstable.entries:
                self._saving = log.unstable.entries[-1]
            self._applying = committed

        # 4. The heartbeats of the open read round leave with this Ready, so a later read needs a new round.
        state.messages, state.read_states = [], []
        self.core.reads.rounds.open = False
        return ready

    def advance(self, ready: Ready) -> None:
        """Acknowledge that everything in `ready` has been persisted, sent and applied.

        This may cause new work. A leader's own copy may complete a quorum, and a candidate's own vote may elect it, so
        the driver should ask `has_ready` again.
        """
        if self._async:
            raise UsageError("advance() does not exist with async_storage_writes")
        state = self.state
        core = self.core
        term = self._previous_hard_state.term  # the term in which this Ready was handed out

        # 1. This member's own vote, its snapshot and its own entries count now that they are durable.
        if self._on_advance:
            steps, self._on_advance = self._on_advance, []
            for message in steps:
                core.step(message)
        if self._own_appends:
            indexes, self._own_appends = self._own_appends, []
            # A later term may have replaced these entries.
            if state.term == term and state.role is _LEADER and state.id in state.progress:
                for index in indexes:
                    core.replication.handle_accepted(state.id, index, state.progress[state.id])

        # 2. Storage has the saved entries, so they can leave the unstable part of the log.
        if (saved := self._saving) is not None:
            self._saving = None
            if state.term == term:  # Otherwise the next Ready reports them, as `_storage_append_response` explains.
                state.log.unstable.stable_to(saved.index, saved.term)

        # 3. Record what was applied.
        if applied := self._applying:
            self._applying = None
            core.applied_to(applied[-1].index, 0)
            if state.role is _LEADER:
                core.replication.reduce_uncommitted(applied)

    def take_urgent(self) -> tuple[list[Message], list[ReadState]]:
        """Remove the messages of URGENT_TYPES and the confirmed reads from the next Ready, and return them.

        The caller may deliver them at once, even while it saves a Ready. Nothing is returned while the caller has not
        been told of a new term or leader, or while a heartbeat could announce the commit of a membership change.
        """
        state = self.state
        has_changed = state.term != self._previous_hard_state.term or state.leader != self._previous_leader
        if has_changed or state.log.applied < state.pending_conf_index <= state.log.committed:
            return [], []
        urgent = [message for message in state.messages if message.type in URGENT_TYPES]
        state.messages = [message for message in state.messages if message.type not in URGENT_TYPES]
        read_states, state.read_states = state.read_states, []
        self.core.reads.rounds.open = False  # A later read must not rely on heartbeats that have already left.
        return urgent, read_states

    def put_back(self, index: int) -> None:
        """Before `advance`: take back the committed entries from `index` on. They come again after `resume`.

        This lets a driver put off an entry that it cannot apply yet, without blocking its thread. The member keeps
        voting and replicating meanwhile.
        """
        assert self._applying, "only the entries of the Ready in flight can be put back"
        self._applying = [entry for entry in self._applying if entry.index < index]
        self.state.log.applying = index - 1
        self.state.log.pause_applying(True)

    def resume(self) -> None:
        """Hand out committed entries again after `put_back`."""
        self.state.log.pause_applying(False)

    def status(self) -> RaftStatus:
        """Return a copy of the member's state, which later steps do not change."""
        state = self.state
        progress = {}
        if state.role is NodeRole.LEADER:
            progress = {node_id: state.progress[node_id].copy() for node_id in sorted(state.progress)}
        return RaftStatus(
            id=state.id,
            term=state.term,
            vote=state.vote,
            commit=state.log.committed,
            applied=state.log.applied,
            last_index=state.log.last_index(),
            first_index=state.log.first_index(),
            leader=state.leader,
            role=state.role,
            is_learner=state.is_learner,
            lead_transferee=state.lead_transferee,
            membership=state.membership.copy(),
            progress=progress,
            quiet=self.quiet,
        )

    # -- the local storage threads -----------------------------------------------------------------------------------
    def _storage_append(self, ready: Ready) -> Message:
        """Build the message that asks the append thread to persist `ready` and then deliver the attached responses.

        If the hard state is unchanged, its fields are zero.
        """
        state = self.state
        message = Message(
            MessageType.STORAGE_APPEND,
            to=LOCAL_APPEND_THREAD,
            sender=state.id,
            entries=ready.entries,
            snapshot=ready.snapshot,
            responses=state.after_append,
        )
        if ready.hard_state is not None:
            message.term = ready.hard_state.term
            message.vote = ready.hard_state.vote
            message.commit = ready.hard_state.commit
        if ready.snapshot is not None or state.log.unstable.entries:
            message.responses.append(self._storage_append_response(ready))
        return message

    def _storage_append_response(self, ready: Ready) -> Message:
        """Build the message that reports the log as stable up to its current end.

        It names the end even if this Ready writes no entries, because writes complete in order. It carries the term so
        that it is ignored after a term change. A later term may have replaced the entries and then restored the same
        (index, term) only in memory, which is an ABA problem.
        """
        state = self.state
        message = Message(_STORAGE_APPEND_RESP, to=state.id, sender=LOCAL_APPEND_THREAD, term=state.term)
        message.snapshot = ready.snapshot
        if unstable := state.log.unstable.entries:
            message.log_term, message.index = unstable[-1].term, unstable[-1].index
        return message

    def _storage_apply(self, entries: list[Entry]) -> Message:
        """Build the message that asks the apply thread to apply `entries`, and then to report them as applied."""
        return Message(
            MessageType.STORAGE_APPLY,
            to=LOCAL_APPLY_THREAD,
            sender=self.state.id,
            entries=entries,
            responses=[Message(_STORAGE_APPLY_RESP, to=self.state.id, sender=LOCAL_APPLY_THREAD, entries=entries)],
        )
