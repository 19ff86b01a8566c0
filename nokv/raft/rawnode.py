"""`RawNode`: what a driver holds. Ticks and messages in, `Ready` out; docs/raft.md has the contract.

    node.tick() / step(message) / propose(data)
    if node.has_ready():
        ready = node.ready()
        storage.save(ready.snapshot, ready.entries, ready.hard_state, sync=...)   # durable first,
        send(ready.messages)                                                      # then tell the others,
        apply(ready.snapshot, ready.committed_entries)                            # then change the data,
        node.advance(ready)                                                       # then ask for more

One thread. Between `ready` and `advance` the node may be stepped, but `ready` must not be called again (unless with
`async_storage_writes`, where there is no `advance` at all: the storage threads answer by messages).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from nokv.errors import UsageError
from nokv.raft.confchange import ConfChange, ConfChangeV2, encode_conf_change
from nokv.raft.config import RaftConfig
from nokv.raft.core import RaftCore
from nokv.raft.errors import PeerNotFound, StepLocalMessage
from nokv.raft.progress import Progress
from nokv.raft.quorum import Configuration
from nokv.raft.storage import LogStorage, entry_size_bytes
from nokv.raft.types import (
    LOCAL_APPEND_THREAD,
    LOCAL_APPLY_THREAD,
    Activity,
    ConfState,
    Entry,
    EntryKind,
    Message,
    MessageType,
    NodeRole,
    Ready,
    SoftState,
)

__all__ = ["RaftStatus", "RawNode"]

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
# Module names are found much faster than members of an enum, and each turn needs these.
_AWAKE = Activity.AWAKE
_NORMAL = EntryKind.NORMAL
_PROP = MessageType.PROP
_STORAGE_APPEND_RESP = MessageType.STORAGE_APPEND_RESP
_STORAGE_APPLY_RESP = MessageType.STORAGE_APPLY_RESP
_LOCAL_THREADS = (LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD)


@dataclass(slots=True)
class RaftStatus:
    """A picture of one moment. `progress` is empty unless this node leads."""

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
    __slots__ = (
        "_applying",
        "_applying_bytes",
        "_async",
        "_on_advance",
        "_previous_hard_state",
        "_previous_leader",
        "_previous_role",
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
        """Start a member from what `storage` holds. `randrange(n)` gives an int in [0, n). The simulator passes another
        `core_class`, with a planted bug."""
        self.core = core_class(config, storage, randrange)
        self.state = state = self.core.state
        """What this member knows. Callers read it and never change it."""
        self._async = config.async_storage_writes
        self._previous_leader = state.leader
        self._previous_role = state.role
        self._previous_hard_state = state.hard_state()
        self._on_advance: list[Message] = []
        self._applying: list[Entry] = []
        self._applying_bytes = 0

    @property
    def id(self) -> int:
        return self.state.id

    @property
    def quiet(self) -> bool:
        """Hibernating: a tick does nothing, so a driver may leave it out."""
        return self.state.activity is not _AWAKE

    # -- in ------------------------------------------------------------------------------------------------------------
    # `now_ns` is what the driver's clock shows, read after the message or request has come in. Only members of groups
    # with read leases need it (lease.py).
    def tick(self, now_ns: int = 0) -> None:
        """One unit of abstract time has passed."""
        self.state.now_ns = now_ns
        self.core.tick()

    def pulse(self) -> bool:
        """With `thrifty`: call it every few milliseconds after a leader has appended entries, until it says False."""
        replication = self.core.replication
        if replication.thrift.busy and replication.thrift.pulse():
            replication.pause()
        return replication.thrift.busy

    def wake(self, unheard_ticks: int = 0) -> None:
        """Wake a quiet member, because the leader's process is silent, or those of a quorum are.

        `unheard_ticks` says for how many ticks it was silent. Count only ticks that would have come here since this
        member went quiet, because they count against the leader's lease."""
        self.core.wake(unheard_ticks)

    def step(self, message: Message, now_ns: int = 0) -> None:
        """A message arrived. Raises StepRejected (drop the message) or ProposalDropped (answer who proposed)."""
        self.state.now_ns = now_ns
        kind = message.type
        if kind in _RESPONSE_TYPES:
            if message.sender not in self.state.progress and message.sender not in _LOCAL_THREADS:
                raise PeerNotFound
        elif kind in _LOCAL_TYPES and message.sender not in _LOCAL_THREADS:
            raise StepLocalMessage
        self.core.step(message)

    def campaign(self) -> None:
        """Start an election now (a pre-vote first, if configured)."""
        self.core.step(Message(MessageType.HUP, sender=self.state.id))

    def tell_commit(self) -> None:
        """With `skip_bcast_commit`: tell the other members now what is committed, because somebody waits for that."""
        if self.state.role is NodeRole.LEADER:
            self.core.replication.tell_commit(self.state.progress, self.state.log.committed)

    def propose(self, data: bytes) -> None:
        """Append `data` to the log, here or at the leader. Raises ProposalDropped.

        No exception does not mean that it will commit: follow it by what is in `data`.
        """
        self.propose_many((data,))

    def propose_many(self, batch: tuple[bytes, ...] | list[bytes]) -> None:
        """Several entries in one step: all are taken or none, and they travel together."""
        entries = [Entry(0, 0, _NORMAL, data) for data in batch]
        self.core.step(Message(_PROP, sender=self.state.id, entries=entries))

    def propose_conf_change(self, change: ConfChange | ConfChangeV2) -> None:
        """Propose a membership change. If one may be pending, an empty entry takes its place.

        Raises ProposalDropped.
        """
        entry = Entry(0, 0, change.entry_kind, encode_conf_change(change))
        self.core.step(Message(_PROP, sender=self.state.id, entries=[entry]))

    def apply_conf_change(self, change: ConfChange | ConfChangeV2) -> ConfState:
        """Call for each committed configuration entry, when it is applied. Persist the answer with the index."""
        return self.core.apply_conf_change(change.as_v2())

    def read_index(self, context: bytes, now_ns: int = 0) -> None:
        """Ask for a linearizable read; the answer comes in `Ready.read_states` with this context, or never.

        Never: no leader, or it lost its leadership. Ask again with a *new* context, so that a late answer to the first
        question is not taken for one to the second.
        """
        self.state.now_ns = now_ns
        self.core.step(Message(MessageType.READ_INDEX, context=context))

    def transfer_leader(self, target: int) -> None:
        """Ask the leader to hand over. It refuses proposals meanwhile, for at most one election timeout."""
        self.core.step(Message(MessageType.TRANSFER_LEADER, sender=target))

    def forget_leader(self) -> None:
        """A follower forgets who leads, without a campaign: it may then vote although its lease has not expired."""
        self.core.step(Message(MessageType.FORGET_LEADER, sender=self.state.id))

    def report_unreachable(self, node_id: int) -> None:
        """The last messages to it were probably lost."""
        self.core.step(Message(MessageType.UNREACHABLE, sender=node_id))

    def report_snapshot(self, node_id: int, ok: bool) -> None:
        """The snapshot sent to it was received, or was not. Without a report nothing is sent to it until it answers."""
        self.core.step(Message(MessageType.SNAP_STATUS, sender=node_id, reject=not ok))

    # -- out -----------------------------------------------------------------------------------------------------------
    def has_ready(self) -> bool:
        state = self.state
        if state.messages or state.after_append or state.read_states:
            return True
        log, previous = state.log, self._previous_hard_state
        if log.committed != previous.commit or state.term != previous.term or state.vote != previous.vote:
            return True
        if state.leader != self._previous_leader or state.role is not self._previous_role:
            return True
        return log.has_next(not self._async)

    def ready(self) -> Ready:
        """What must happen next. Taking it is a promise to do it."""
        if self._on_advance or self._applying:
            raise UsageError("ready() before advance() of the one before")
        state = self.state
        log = state.log
        entries, snapshot = log.unstable.hand_out()
        committed = log.next_committed(not self._async) if log.applying < log.committed else []
        ready = Ready(None, None, entries, snapshot, committed, state.messages, state.read_states, bool(entries))
        if state.leader != self._previous_leader or state.role is not self._previous_role:
            self._previous_leader, self._previous_role = state.leader, state.role
            ready.soft_state = SoftState(state.leader, state.role)
        previous = self._previous_hard_state
        if state.term != previous.term or state.vote != previous.vote:
            ready.must_sync = True
            ready.hard_state = self._previous_hard_state = state.hard_state()
        elif log.committed != previous.commit:
            ready.hard_state = self._previous_hard_state = state.hard_state()
        size = 0
        for entry in committed:
            size += entry_size_bytes(entry)
        if committed:
            log.accept_applying(committed[-1].index, size, not self._async)
        if self._async:
            if entries or ready.hard_state or snapshot or state.after_append:
                ready.messages.append(self._storage_append(ready))
            if committed:
                ready.messages.append(self._storage_apply(committed))
        else:
            for message in state.after_append:
                (self._on_advance if message.to == state.id else ready.messages).append(message)
            if snapshot is not None or log.unstable.entries:
                self._on_advance.append(self._storage_append_response(ready))
            self._applying, self._applying_bytes = committed, size
        state.messages, state.after_append, state.read_states = [], [], []
        self.core.reads.rounds.open = False
        return ready

    def advance(self, ready: Ready) -> None:
        """Everything in `ready` is done: durable, sent, applied."""
        if self._async:
            raise UsageError("advance() does not exist with async_storage_writes")
        steps, self._on_advance = self._on_advance, []
        for message in steps:
            self.core.step(message)
        if self._applying:
            applied, self._applying = self._applying, []
            self.core.applied(applied, self._applying_bytes)

    def status(self) -> RaftStatus:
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
        """Persist this, then deliver the responses. An absent hard state is one of zeros."""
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
        """Tells that everything up to the present end of the log is stable.

        It names the end even if this Ready writes nothing itself: writes are done in order, so when this one is done
        the earlier ones are. The term makes it void if another term begins meanwhile: that term may have replaced
        entries, and put back the very same (index, term) only in memory (an ABA problem).
        """
        state = self.state
        message = Message(_STORAGE_APPEND_RESP, state.id, LOCAL_APPEND_THREAD, state.term)
        message.snapshot = ready.snapshot
        if unstable := state.log.unstable.entries:
            message.log_term, message.index = unstable[-1].term, unstable[-1].index
        return message

    def _storage_apply(self, entries: list[Entry]) -> Message:
        return Message(
            MessageType.STORAGE_APPLY,
            to=LOCAL_APPLY_THREAD,
            sender=self.state.id,
            entries=entries,
            responses=[Message(_STORAGE_APPLY_RESP, to=self.state.id, sender=LOCAL_APPLY_THREAD, entries=entries)],
        )
