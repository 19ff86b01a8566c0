"""One replica of the rooted log, which proposes events and answers once they are committed and applied.

`append` validates events against the applied state before it proposes them. If they would be rejected or change
nothing, it checks again after a read barrier, because this replica's state may be out of date. `changed` is an asyncio
event that is set, and then replaced, whenever entries are applied.

The node runs on the event loop and uses Raft only through `RaftGroup`, which `server.py` implements.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from typing import Protocol

from nokv.cluster.metaroot.events import RootEvent, RootRecord
from nokv.cluster.metaroot.machine import REFUSALS, AppliedBatch, RootMachine
from nokv.cluster.metaroot.ports import Appended, TailUpdate
from nokv.cluster.metaroot.state import RootState
from nokv.cluster.metaroot.wire import Assessment, RootBatch, decode_batch, encode_batch
from nokv.cluster.multiraft.membership.decide import node_of
from nokv.cluster.multiraft.ports import GroupCallbacks
from nokv.cluster.raft.errors import LogLost, ProposalDropped
from nokv.cluster.raft.rawnode import RaftStatus
from nokv.cluster.raft.types import ConfState, Entry, EntryKind, NodeRole, RaftSnapshot, ReadState, SoftState
from nokv.env.ports import Clock
from nokv.errors import Busy, DeadlineExceeded, Indeterminate, NoKVError, NotLeader, Unavailable

PENDING_MAX = 4096
"""Maximum number of waiting appends, and of waiting barriers. Further callers get Busy."""

LEADERLESS_HEARTBEATS_MAX = 3
"""`RootNode.follow` ends when its replica has had no leader at this many consecutive heartbeats."""

BARRIER_RETRY_S = 0.5
"""A ReadIndex request can be lost, so it is repeated with a new context after this many seconds."""


class RaftGroup(Protocol):
    """The operations that a node needs from its Raft group."""

    def propose(self, data: bytes) -> None: ...
    def read_index(self, context: bytes) -> None: ...
    def apply_conf_change(self, entry: Entry) -> ConfState: ...
    def status(self) -> RaftStatus: ...


class RootNode(GroupCallbacks):
    """A replica of the rooted log.

    `configured` maps node ids to the addresses in this process's options; the log may have newer ones. The high bits of
    `request_base` must differ between restarts of the process.
    """

    def __init__(
        self,
        node_id: int,
        configured: Mapping[int, str],
        machine: RootMachine,
        clock: Clock,
        request_base: int,
        *,
        on_applied: Callable[[], None] = lambda: None,
        on_install: Callable[[RaftSnapshot], None] = lambda snapshot: None,
        on_lost: Callable[[LogLost], None] | None = None,
    ) -> None:
        self.node_id = node_id
        self.configured = dict(configured)
        self.met: dict[int, str] = {}  # the addresses that other members have called or answered from
        self.membership = ConfState()
        self.machine = machine
        self.changed = asyncio.Event()
        self.leader_id = 0
        self.leads = False
        self.group: RaftGroup | None = None
        self.appends = 0
        self.refusals = 0
        self.discarded_logs = 0
        self._clock = clock
        self._request_id = request_base
        self._on_applied = on_applied
        self._on_install = on_install
        self._on_lost = on_lost
        self._dialled = 0  # `resolve` rotates through a member's addresses with this counter
        self._waiting_appends: dict[int, asyncio.Future[AppliedBatch]] = {}  # by request id
        self._reads: dict[bytes, asyncio.Future[None]] = {}  # the waiting barriers, by their ReadIndex contexts
        self._reads_at: list[tuple[int, asyncio.Future[None]]] = []  # reads that wait until this index is applied
        self._stopped = False

    # -- members ------------------------------------------------------------------------------------------------------
    @property
    def voters(self) -> tuple[int, ...]:
        """The peer ids, not the node ids, of the voters."""
        return self.membership.voters

    @property
    def peers(self) -> set[int]:
        """The peer ids of all voters and learners."""
        members = self.membership
        return {*members.voters, *members.learners, *members.voters_outgoing, *members.learners_next}

    @property
    def joint(self) -> bool:
        """True while the group is in a joint configuration, in the middle of a change of its voters."""
        return bool(self.membership.voters_outgoing)

    @property
    def members(self) -> dict[int, str]:
        """The address of each member, by node id."""
        nodes = sorted({node_of(peer_id) for peer_id in self.peers}) or sorted(self.configured)
        return {node_id: self.address(node_id) for node_id in nodes}

    def address(self, node_id: int) -> str:
        """Return the address recorded in the log, or else the one that this process was given."""
        return next(iter(self.addresses(node_id)), "")

    def addresses(self, node_id: int) -> list[str]:
        """Return all candidate addresses of a member: from the log, from the options, and from meeting it."""
        known = self.machine.state.roots.get(node_id)
        candidates = [
            known.address if known is not None else "",
            self.configured.get(node_id, ""),
            self.met.get(node_id, ""),
        ]
        return list(dict.fromkeys(address for address in candidates if address))

    def resolve(self, node_id: int) -> str | None:
        """Return an address to connect to. Successive calls try each candidate, because the member may have moved."""
        candidates = self.addresses(node_id)
        if len(candidates) > 1:
            self._dialled += 1
        return candidates[self._dialled % len(candidates)] if candidates else None

    def time_ms(self) -> int:
        """Return the time that a record gets if its author names none."""
        return self._clock.time_ms()

    # -- requests ------------------------------------------------------------------------------------------------------
    @property
    def leader_address(self) -> str:
        return self.address(self.leader_id) if self.leader_id else ""

    def not_leader(self) -> NotLeader:
        who = f"meta-root {self.leader_id} does" if self.leader_id else "no leader is known"
        return NotLeader(f"meta-root {self.node_id} does not lead; {who}", address=self.leader_address)

    async def append(
        self, events: Sequence[RootEvent], *, expected_revision: int = 0, author: str = "", time_ms: int = 0
    ) -> Appended:
        """Append `events` atomically, and return once they are applied.

        Raises one of `REFUSALS` if the state rejects them, NotLeader or Busy if nothing was appended, and Indeterminate
        if the outcome is unknown.
        """
        self._check_leads()

        # 1. Keep a batch out of the log if it would be rejected or change nothing. That is certain only when the state
        # is known to be current, so such a verdict is checked again after a barrier.
        try:
            is_change = self.machine.state.validate(events, expected_revision=expected_revision)
        except REFUSALS:
            is_change = False
        if not is_change:
            await self.barrier()
            try:
                if not self.machine.state.validate(events, expected_revision=expected_revision):
                    return Appended([], self.machine.state.summary())
            except REFUSALS:
                self.refusals += 1
                raise
            self._check_leads()

        # 2. Propose the batch. It is checked again when it is applied, because other entries may come before it.
        if len(self._waiting_appends) >= PENDING_MAX:
            raise Busy(f"{PENDING_MAX} appends are waiting")
        self._request_id += 1
        batch = RootBatch(
            self.node_id, self._request_id, list(events), expected_revision, time_ms or self._clock.time_ms(), author
        )
        data = encode_batch(batch)
        future: asyncio.Future[AppliedBatch] = asyncio.get_running_loop().create_future()
        self._waiting_appends[batch.request_id] = future
        try:
            assert self.group is not None
            self.group.propose(data)
            outcome = await future
        finally:
            self._waiting_appends.pop(batch.request_id, None)
        if outcome.error is not None:
            self.refusals += 1
            raise outcome.error
        self.appends += 1
        return Appended(outcome.records, self.machine.state.summary())

    async def assess(self, events: Sequence[RootEvent], *, expected_revision: int = 0) -> Assessment:
        """Report whether `append` would accept `events` now, without writing. Only the leader can answer."""
        await self.barrier()
        state = self.machine.state
        try:
            is_change = state.validate(events, expected_revision=expected_revision)
        except REFUSALS as error:
            return Assessment("refused", state.last, error)
        return Assessment("admitted" if is_change else "already", state.last)

    async def barrier(self) -> None:
        """Wait until everything acknowledged before the call is applied here (ReadIndex). Raises NotLeader."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        contexts: list[bytes] = []  # An answer to any attempt counts, because distant members answer late.
        try:
            while not future.done():
                self._check_leads()
                if len(self._reads) >= PENDING_MAX:
                    raise Busy(f"{PENDING_MAX} reads are waiting")
                self._request_id += 1
                contexts.append(self._request_id.to_bytes(8, "big"))
                self._reads[contexts[-1]] = future
                assert self.group is not None
                self.group.read_index(contexts[-1])
                await asyncio.wait([future], timeout=BARRIER_RETRY_S)
            future.result()
        except ProposalDropped as error:
            raise self.not_leader() from error
        finally:
            had_ended = not future.cancel()
            if had_ended:
                future.exception()  # mark it as retrieved
            for context in contexts:
                self._reads.pop(context, None)

    async def follow(self, revision: int, *, heartbeat_s: float, batch: int = 500) -> AsyncIterator[TailUpdate]:
        """Yield the updates after `revision` forever.

        Revisions never go back: a replica that is behind waits until it has caught up. An idle log yields an empty
        update every `heartbeat_s` seconds. A yielded state is a copy that the caller may keep.
        """
        machine = self.machine
        leaderless = 0  # the number of consecutive heartbeats without a leader
        bootstraps = revision == 0  # True until a new subscriber has got its first state
        discarded_logs = self.discarded_logs
        while True:
            if self.discarded_logs != discarded_logs:  # After a recovery, the new log does not continue the old one.
                raise Unavailable(f"meta-root {self.node_id} has discarded its log")
            changed = self.changed
            if machine.last.revision > revision or bootstraps:
                # A new subscriber gets the whole state, and so does one whose next record is no longer retained.
                needs_state = bootstraps or revision + 1 < machine.first_revision
                records = [] if needs_state else machine.read(revision + 1, batch)
                if not records:
                    state = machine.state.copy()
                    revision = state.last.revision
                    yield TailUpdate("bootstrap" if bootstraps else "reload", records=[], state=state, last=state.last)
                    bootstraps = False
                else:
                    revision = records[-1].token.revision
                    yield TailUpdate("advance", records, state=None, last=machine.last)
                continue

            # There is nothing new, so wait for an entry or send a heartbeat.
            try:
                async with asyncio.timeout(heartbeat_s):
                    await changed.wait()
            except TimeoutError:
                # A replica without a leader cannot tell how far behind it is, so the subscriber should use another.
                leaderless = leaderless + 1 if self.leader_id == 0 else 0
                if leaderless >= LEADERLESS_HEARTBEATS_MAX:
                    raise Unavailable(f"meta-root {self.node_id} has lost its leader") from None
                if machine.last.revision >= revision:
                    yield TailUpdate("advance", records=[], state=None, last=machine.last)

    def _check_leads(self) -> None:
        if self._stopped:
            raise Unavailable("this meta-root is stopping")
        if not self.leads:
            raise self.not_leader()

    def raft_status(self) -> RaftStatus | None:
        """Return Raft's status, or None while this meta-root is not taking part in the group."""
        return self.group.status() if self.group is not None else None

    def stepped_down(self) -> None:
        """Note that the local Raft group has been stopped."""
        self.on_soft_state(SoftState(0, NodeRole.FOLLOWER))

    def stop(self) -> None:
        self._stopped = True
        self._fail_waiting(Unavailable("this meta-root is stopping"))

    # -- GroupCallbacks -----------------------------------------------------------------------------------------------
    def apply(self, entries: list[Entry]) -> None:
        """Apply committed entries, and answer the appends that this process has proposed."""
        for entry in entries:
            if entry.kind is not EntryKind.NORMAL:
                assert self.group is not None
                self.membership = self.group.apply_conf_change(entry)
                # The entry has no events, but the applied index must pass it.
                self.machine.apply_entry(entry.term, entry.index, b"")
                continue
            outcome = self.machine.apply_entry(entry.term, entry.index, entry.data)
            if outcome is not None and outcome.batch.proposer == self.node_id:
                future = self._waiting_appends.pop(outcome.batch.request_id, None)
                if future is not None and not future.done():
                    future.set_result(outcome)
        self._wake()

    def on_snapshot(self, snapshot: RaftSnapshot) -> bool:
        self._on_install(snapshot)
        self.membership = snapshot.metadata.conf_state
        self._wake()
        return True

    def on_log_lost(self, error: LogLost) -> None:
        if self._on_lost is None:
            raise error
        self._on_lost(error)

    def on_soft_state(self, state: SoftState) -> None:
        self.leader_id = node_of(state.leader)
        led = self.leads
        self.leads = state.role is NodeRole.LEADER
        if led and not self.leads:
            # The proposed entries may have reached the next leader, which would commit them.
            self._fail_waiting(Indeterminate("the leader changed during the append, which may still take effect"))
        self._notify()

    def on_read_states(self, states: list[ReadState]) -> None:
        """End each confirmed barrier, or let it wait until its read index is applied."""
        for state in states:
            future = self._reads.get(state.context)
            if future is None or future.done():
                continue
            if state.index <= self.machine.applied_index:
                future.set_result(None)
            else:
                self._reads_at.append((state.index, future))

    def on_dropped(self, proposals: list[bytes]) -> None:
        """Fail the appends that Raft did not accept. They are in no log, so their callers can safely retry."""
        for data in proposals:
            future = self._waiting_appends.pop(decode_batch(data).request_id, None)
            if future is not None and not future.done():
                future.set_exception(self.not_leader() if not self.leads else Busy("too many appends are in flight"))

    # -- internals -----------------------------------------------------------------------------------------------------
    def _wake(self) -> None:
        """End the barriers whose index has been applied, and tell the server and the subscribers of the new state."""
        applied = self.machine.applied_index
        for index, future in self._reads_at:
            if index <= applied and not future.done():
                future.set_result(None)
        self._reads_at = [(index, future) for index, future in self._reads_at if not future.done()]
        self._on_applied()
        self._notify()

    def _notify(self) -> None:
        """Wake the tasks that wait for `changed`, and replace it with an event that is not set."""
        changed, self.changed = self.changed, asyncio.Event()
        changed.set()

    def _fail_waiting(self, append_error: NoKVError) -> None:
        """Fail all waiting appends with `append_error`, and all barriers with NotLeader."""
        appends, self._waiting_appends = self._waiting_appends, {}
        for future in appends.values():
            if not future.done():
                future.set_exception(append_error)
        for read in self._reads.values():
            if not read.done():
                read.set_exception(self.not_leader())
        self._notify()


class LocalRoot:
    """A `RootLog` backed by a node in this process, for a coordinator with its own work directory."""

    def __init__(self, node: RootNode, *, timeout_s: float = 5.0, heartbeat_s: float = 0.5) -> None:
        self._node = node
        self._timeout_s = timeout_s
        self._heartbeat_s = heartbeat_s

    async def append(
        self,
        events: Sequence[RootEvent],
        *,
        expected_revision: int = 0,
        author: str = "",
        time_ms: int = 0,
        timeout_s: float | None = None,
    ) -> Appended:
        return await self._leading(
            lambda: self._node.append(events, expected_revision=expected_revision, author=author, time_ms=time_ms),
            timeout_s,
            Indeterminate("the append was not committed in time, but may still take effect"),
        )

    async def assess(
        self, events: Sequence[RootEvent], *, expected_revision: int = 0, timeout_s: float | None = None
    ) -> Assessment:
        return await self._leading(
            lambda: self._node.assess(events, expected_revision=expected_revision), timeout_s, _LATE
        )

    async def snapshot(
        self, *, linearizable: bool = True, without_catalog: bool = False, timeout_s: float | None = None
    ) -> RootState:
        if linearizable:
            await self._leading(self._node.barrier, timeout_s, _LATE)
        state = self._node.machine.state
        return state.summary() if without_catalog else state.copy()

    async def read(self, from_revision: int, limit: int, *, timeout_s: float | None = None) -> list[RootRecord]:
        return self._node.machine.read(from_revision, limit)

    def tail(self, from_revision: int = 0) -> AsyncIterator[TailUpdate]:
        return self._node.follow(from_revision, heartbeat_s=self._heartbeat_s)

    async def close(self) -> None:
        """Do nothing, because the node belongs to its server."""

    async def _leading[T](self, call: Callable[[], Awaitable[T]], timeout_s: float | None, late: NoKVError) -> T:
        """Run `call`, retrying while the sole voter has not elected itself yet. Raise `late` on timeout."""
        try:
            async with asyncio.timeout(self._timeout_s if timeout_s is None else timeout_s):
                while True:
                    changed = self._node.changed
                    try:
                        return await call()
                    except NotLeader:
                        await changed.wait()
        except TimeoutError:
            raise late from None


_LATE = DeadlineExceeded("the rooted log of this process did not answer in time")
