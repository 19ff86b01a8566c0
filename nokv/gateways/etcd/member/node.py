"""One replica, which submits requests to Raft, applies them in log order and replies to their callers.

Any member can `submit` a write. Raft forwards it to the leader, and the member replies once it has applied the entry
itself. A `read` runs when the member has applied everything that the leader had committed after the read arrived. A
periodic tick handles timeouts, lease expiry, the sweep after a compaction, and log truncation.

The state advances in three stages. Raft hands over committed entries (`apply`). The applier runs them through the state
machine, in slices if they are long. When whole entries have been written to the directory, `_written` answers their
callers, publishes their events and runs the reads that waited for them. Clients see only this last stage, so they never
see a part of an entry. etcd's `EtcdServer` has the same structure, with an apply loop and a wait list.

Everything runs on the event loop's thread, except what has to wait for the disk.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, NamedTuple

from nokv._ext.cluster.etcdwire import number, varint
from nokv._ext.sst.residency import NotInMemory, without_waiting
from nokv.cluster.metaroot.server import ServerPorts
from nokv.cluster.multiraft.history import step_logger
from nokv.cluster.multiraft.host import MultiRaftHost
from nokv.cluster.multiraft.membership.decide import NO_FLOOR, Floor, node_of
from nokv.cluster.multiraft.ports import GroupCallbacks, SnapshotPayload
from nokv.cluster.raft.confchange import decode_conf_change
from nokv.cluster.raft.config import RaftConfig
from nokv.cluster.raft.errors import LogLost
from nokv.cluster.raft.rawnode import RawNode
from nokv.cluster.raft.types import Entry, EntryKind, Message, NodeRole, RaftSnapshot, ReadState, SoftState
from nokv.gateways.etcd import errors
from nokv.gateways.etcd.calls import Reply
from nokv.gateways.etcd.config import EtcdConfig
from nokv.gateways.etcd.core.commands import Op, arguments
from nokv.gateways.etcd.core.dump import Dump
from nokv.gateways.etcd.core.keyspace import Keyspace
from nokv.gateways.etcd.core.machine import Outcome
from nokv.gateways.etcd.core.watches import Watches
from nokv.gateways.etcd.member.applier import Applier
from nokv.gateways.etcd.member.directory import GROUP_ID, Directory
from nokv.gateways.etcd.member.expiries import Expiries
from nokv.gateways.etcd.member.requests import TIMEOUT_S, Reads, Writes
from nokv.gateways.etcd.member.snapshots import Snapshots
from nokv.rpc.http2.status import RpcError
from nokv.server.cold_reads import ColdReads

STALL_S = 0.5
"""A longer pause of the process counts as only this long for leases, because no client could renew one meanwhile."""
LEASE_GRACE_S = 2.0
"""A new leader expires no lease for this long after its first entry, so that clients can find a working member."""
SWEEP_RECORDS = 200
SWEEP_BYTES = 1 << 20
"""The size of the sweep's batch in one event-loop iteration."""
SWEEP_WAIT_S_MAX = 30.0
"""The sweep waits this long for watchers that were up to date (`core/watches.py`). Then they are cancelled."""
HISTORY_INDEX_S = 30.0
"""The history index is dropped at this interval, unless a watcher is behind."""
POLL_S = 0.01
INFLIGHT_BYTES_MAX = 16 << 20
"""Maximum size of the entries that the leader has sent to one follower without an acknowledgement."""
ORPHANED_ELECTION_TIMEOUTS = 3
"""As in etcd, the streams that require a leader end after this many election timeouts without one."""

# The protobuf fields of a ResponseHeader, which is field 1 of each response.
_CLUSTER_ID_FIELD, _MEMBER_ID_FIELD, _TERM_FIELD = 1, 2, 4
_REVISION_TAG = b"\x18"  # begins field 3, a varint


class _RevisionSample(NamedTuple):
    time_s: float
    revision: int


def ignore(response: bytes | RpcError) -> None:
    """Discard the result of a command that is resubmitted for as long as it is needed."""


def _read_nothing() -> bytes:
    """Serve as the read of a caller that only waits for the read index."""
    return b""


async def replied(start: Callable[[Reply], None]) -> bytes:
    """Call `start` with a reply callback, and return the response that it receives or raise the error."""
    future: asyncio.Future[bytes | RpcError] = asyncio.get_running_loop().create_future()
    start(lambda response: None if future.done() else future.set_result(response))
    response = await future
    if isinstance(response, RpcError):
        raise response
    return response


class EtcdNode(GroupCallbacks):
    """The Raft group of one member, with its state machine, its waiting requests and its watches."""

    def __init__(self, config: EtcdConfig, directory: Directory, host: MultiRaftHost, ports: ServerPorts) -> None:
        self.config = config
        self.directory = directory
        self.host = host
        self.ports = ports
        self.machine = directory.machine
        self.watches = Watches(self.machine.keyspace, self.header)
        self.snapshots = Snapshots(directory, ports.files, config.log_bytes_max, self.spawn)
        self.raft: RawNode | None = None
        """The Raft node, or None while this member is not taking part."""
        self.lost: LogLost | None = None
        """The error with which Raft stopped this member, if any."""
        self.leader_id = 0  # the member id of the leader, or 0 if none is known
        self.leads = False
        self.is_learner = False
        self.installing = False  # a snapshot is replacing the state, so nothing is proposed or swept
        self.stopped = False
        self.leader_changes = 0
        self.ranges = 0  # the number of Range requests so far
        self.cold_reads = ColdReads()
        self.streams: dict[Callable[[], None], bool] = {}
        """Maps a callback that wakes each open stream, so that it can end, to whether the stream requires a leader."""
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()

        # The requests that wait, and the entries that they wait for.
        # As in etcd, the timeout includes two election timeouts. TIMEOUT_S has them for a scale of 1, at 1 s each.
        self._timeout_s = TIMEOUT_S + 2 * (config.timeout_scale - 1)
        grace_s = LEASE_GRACE_S * config.timeout_scale
        self.expiries = Expiries(partial(self.read, _read_nothing), ports.clock.monotonic_ns, grace_s)
        session = ports.rng.getrandbits(63)  # It tells this process's proposals and reads from all others.
        self._writes = Writes(session)
        self._reads = Reads(session)
        self._applier = Applier(directory, self._writes, config.apply_slice_cost, self._written)
        self._written_index = self.machine.applied.index  # the last entry that readers can see
        self._flush_scheduled = False
        self._reads_scheduled = False

        # The time as `read_clock` saw it last, and the last times at which some things happened.
        self._now_s = ports.clock.monotonic_ns() / 1e9
        self._leader_changed_s = self._now_s
        self._written_s = self._now_s  # the applier began to work, or finished an entry
        self._index_dropped_s = self._now_s  # see HISTORY_INDEX_S
        self._compacted_s = self._now_s  # a compaction by count was considered

        # Compaction.
        self._sweeping = False  # the sweep's next batch is scheduled
        self._sweep_wait_ends_s = math.inf  # finite while the sweep waits for watchers
        self._revisions: deque[_RevisionSample] = deque()  # sampled ten times per `keep_s`

        # The encoded header before and after its revision, and the (cluster id, term) for which it was built.
        self._header_start = self._header_end = b""
        self._header_of: tuple[int, int] | None = None
        self._follow_state()
        self._timer = self._loop.call_later(config.tick_interval_s, self._guarded, self._tick)

    # -- start and stop ------------------------------------------------------------------------------------------------
    def begin(self, peer_id: int, floor: Floor = NO_FLOOR) -> None:
        """Start Raft as `peer_id`, with the directory's log."""
        config = RaftConfig(
            id=peer_id,
            logger=step_logger(GROUP_ID),
            election_ticks=self.config.election_ticks,
            heartbeat_ticks=self.config.heartbeat_ticks,
            applied=self.machine.applied.index,
            vote_floor=(floor.log_term, floor.index, floor.term),
            max_inflight_bytes=INFLIGHT_BYTES_MAX,
            reads_ask_quorum=True,
            skip_bcast_commit=True,
            thrifty=True,
            tell_commit_in_pauses=True,  # every member may have watchers
            step_down_on_removal=True,
        )
        self._written_index = self.machine.applied.index
        self.directory.log.snapshot_source = self.snapshots.source
        self.raft = RawNode(config, self.directory.log, self.ports.rng.randrange)
        self.lost = None
        self.host.add_group(GROUP_ID, self.raft, self)
        if self.machine.applied.membership.voters == (peer_id,):  # A sole voter need not wait for a timeout.
            self.host.campaign(GROUP_ID)

    def leave(self) -> None:
        """Stop Raft. Requests go on waiting, in case this member begins again before they time out."""
        self.host.remove_group(GROUP_ID)
        self.raft = None
        self.on_soft_state(SoftState(0, NodeRole.FOLLOWER))

    async def stop(self) -> None:
        """Stop for good: fail the waiting requests, end the streams, and wait for the background work."""
        self.stopped = True
        self._timer.cancel()
        self.leave()
        self._flush()
        for wake in self.streams:
            wake()
        if self._tasks:
            await asyncio.wait(self._tasks)
        await self.cold_reads.close()

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run background work on the directory. `stop` waits for it, and its failure ends the process."""
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: None if task.cancelled() else self._guarded(task.result))

    def _guarded(self, work: Callable[[], None]) -> None:
        """Run a callback of the event loop, and end the process if it fails."""
        try:
            work()
        except Exception as error:  # The state in memory may now differ from that on disk.
            self.host.stop()
            self.ports.on_fatal(error)

    # -- requests -----------------------------------------------------------------------------------------------------
    def submit(self, op: Op, user: str, data: bytes, reply: Reply) -> None:
        """Queue a write. `reply` receives its response once this member has applied it, or an error."""
        self._writes.add((op, user, data), reply, self._now_s)
        self._flush_soon()

    def read(self, read: Callable[[], bytes | None], reply: Reply) -> None:
        """Queue a linearizable read: `read` will see every write that was acknowledged before this call."""
        self._reads.add(read, reply)
        self._flush_soon()

    async def command(self, op: Op, *values: Any, user: str = "") -> bytes:
        return await replied(partial(self.submit, op, user, arguments(*values)))

    async def barrier(self) -> None:
        """Wait until this member has applied every write that was acknowledged before this call."""
        await replied(partial(self.read, _read_nothing))

    async def until(self, condition: Callable[[], object], timeout_s: float | None = None) -> None:
        """Poll until `condition()` is true, or raise etcd's timeout error. This is meant for rare requests."""
        deadline = self._loop.time() + (self._timeout_s if timeout_s is None else timeout_s)
        while not condition():
            if self.stopped or self._loop.time() > deadline:
                raise errors.STOPPED() if self.stopped else errors.TIMEOUT()
            await asyncio.sleep(POLL_S)

    def header(self, revision: int = 0) -> bytes:
        """Return the encoded header, which is the first field of every response."""
        middle = varint(revision or self.directory.keyspace.revision)
        start, end = self._header_start, self._header_end
        # The tag of field 1, and a length. A header has at most 44 bytes, so one byte holds its length.
        return b"\x0a%c%b%b%b" % (len(start) + len(middle) + len(end), start, middle, end)

    def dump(self) -> AbstractContextManager[Dump]:
        return self.directory.dump()

    def load(self, read: Callable[[Keyspace], object], retry: Callable[[], None]) -> None:
        """Call `read` with a snapshot on a thread that may wait for the disk, and then `retry` on the event loop."""
        keyspace, snapshot = self.directory.keyspace, self.directory.snapshot()
        self.cold_reads.load(lambda: read(keyspace.on(snapshot)), partial(self._guarded, retry))

    def _flush_soon(self) -> None:
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self.host.run_with_cycle, self._flush)

    def _flush(self) -> None:
        """Hand the queued writes and reads to Raft. Without a leader they stay queued, and a later call does it."""
        self._flush_scheduled = False
        context = self._reads.question(self._now_s)
        if self.stopped:
            self._writes.fail_older(math.inf, errors.STOPPED)
            self._reads.fail_older(math.inf, errors.STOPPED)
        elif self.raft is not None and self.leader_id and not self.installing:
            for data in self._writes.proposals(self.raft.state.term, self._now_s):
                self.host.propose(GROUP_ID, data)
            if context is not None:
                self.host.read_index(GROUP_ID, context)

    # -- Raft callbacks ------------------------------------------------------------------------------------------------
    def apply(self, entries: list[Entry]) -> None:
        assert self.raft is not None
        self.read_clock()
        was_idle = not self.applying  # Otherwise `_apply_remaining` is running, and takes these entries too.
        for entry in entries:
            membership = None
            if entry.kind is not EntryKind.NORMAL:  # Raft considers the entry applied, so this part cannot wait.
                membership = self.raft.apply_conf_change(decode_conf_change(entry.kind, entry.data))
                self.directory.raftlog.sync()  # After a power loss, it must not wait for a member that has left.
            self._applier.add(entry, membership)
        if was_idle:
            self._written_s = self._now_s
            self._apply_slice()
            if self.applying:
                self.spawn(self._apply_remaining())

    @property
    def applying(self) -> bool:
        """True while committed entries wait to be applied. Keys must then be read from `directory.keyspace`."""
        return bool(self._applier.waiting)

    @property
    def owns_leases(self) -> bool:
        """True if this member leads and has applied an entry of its term, so that it knows every lease's deadline."""
        return self.leads and self.raft is not None and self.raft.state.term == self.machine.applied.term

    def _apply_slice(self) -> None:
        self._applier.run()
        self.watches.keyspace = self.directory.keyspace

    async def _apply_remaining(self) -> None:
        while self.applying:
            if self.machine.needs_disk:
                await asyncio.to_thread(self._applier.run_beside)
            else:
                await asyncio.sleep(0)
            self.read_clock()
            self._apply_slice()

    def _written(self, done: list[tuple[Reply, Outcome]]) -> None:
        """Make the entries that the applier has written visible. `done` has the outcomes for this member's clients."""
        machine, writes = self.machine, self._writes
        self._written_index = machine.applied.index
        self._written_s = self._now_s
        self._follow_state()
        for reply, outcome in done:
            if isinstance(outcome, tuple):
                revision, body = outcome
                reply(self.header(revision) + body)
            else:
                reply(outcome)
        self.watches.publish(machine.keyspace)  # Publish after replying, so that writers do not wait for many watchers.
        self._run_reads()
        # A proposal of an earlier term can no longer be applied, so its commands are proposed again.
        writes.void_before(machine.applied.term)
        if writes.queue:
            self._flush_soon()

    def _follow_state(self) -> None:
        """Update what is derived from the roster and the term of the last applied entry."""
        roster, term = self.machine.roster, self.machine.applied.term
        member = roster.members.get(self.config.node_id)
        self.is_learner = member is not None and member.learner
        if self._header_of != (roster.cluster_id, term):
            self._header_of = roster.cluster_id, term
            self.expiries.begin_term()
            ids = number(_CLUSTER_ID_FIELD, roster.cluster_id) + number(_MEMBER_ID_FIELD, self.config.node_id)
            self._header_start = ids + _REVISION_TAG
            self._header_end = number(_TERM_FIELD, term)
            self.ports.cluster.learn(f"{roster.cluster_id:x}" if roster.cluster_id else "")

    def on_read_states(self, states: list[ReadState]) -> None:
        for state in states:
            self._reads.confirm(state.context, state.index)
        self._run_reads()

    def _run_reads(self) -> None:
        """Run the reads whose index is written. If they take long, go on in the next event-loop iteration."""
        if self._reads_scheduled or not self._reads.waiting:
            return
        has_finished = self._reads.run(self._written_index, self.ports.clock.monotonic_ns)
        if not has_finished:
            self._reads_scheduled = True
            self._loop.call_soon(self._guarded, self._resume_reads)

    def _resume_reads(self) -> None:
        self._reads_scheduled = False
        self._run_reads()

    def on_soft_state(self, state: SoftState) -> None:
        self.read_clock()
        self.leads = state.role is NodeRole.LEADER
        if node_of(state.leader) != self.leader_id:
            self.leader_id = node_of(state.leader)
            self._leader_changed_s = self._now_s
            if state.leader:
                self.leader_changes += 1
            self._reads.ask_again()  # The former leader may never answer.
            self._flush_soon()

    def on_log_lost(self, error: LogLost) -> None:
        self.leave()
        self.lost = error

    def snapshot_payload(self, message: Message) -> SnapshotPayload | None:
        assert message.snapshot is not None
        return self.snapshots.payload(message.snapshot.metadata)

    def on_snapshot(self, snapshot: RaftSnapshot) -> bool:
        self.installing = True
        self.spawn(self._install(snapshot.metadata.index))
        return False  # It is not installed yet. `_install` tells the host when it is.

    async def _install(self, index: int) -> None:
        """Replace the state with the received snapshot of entry `index`, once the earlier entries are applied."""
        while self.applying:
            await asyncio.sleep(POLL_S)
        self._writes.fail_proposed()
        if await self.snapshots.install(index, lambda: self.raft is not None):
            self.directory.machine.counts = self.machine.counts  # The metrics continue in the new machine.
            self.machine = self.directory.machine
            self._written_index = self.machine.applied.index
            self._follow_state()
            self.watches.replace(self.machine.keyspace)
            self._run_reads()
            self.host.snapshot_installed(GROUP_ID)
        self.installing = False

    # -- time ---------------------------------------------------------------------------------------------------------
    def read_clock(self) -> None:
        """Update the clocks. Lease time advances only while a leader is known and renewals can be applied."""
        before = self._now_s
        self._now_s = self.ports.clock.monotonic_ns() / 1e9
        is_stalled = self._applier.paused and before > self._written_s + STALL_S  # A long entry holds renewals up.
        if self.leader_id and not is_stalled:
            self.machine.leases.now_s += min(self._now_s - before, self.config.tick_interval_s + STALL_S)

    @property
    def orphaned(self) -> bool:
        """True if this member has known no leader for ORPHANED_ELECTION_TIMEOUTS."""
        limit_s = ORPHANED_ELECTION_TIMEOUTS * self.config.election_ticks * self.config.tick_interval_s
        return not self.leader_id and self._now_s > self._leader_changed_s + limit_s

    def _tick(self) -> None:
        self._timer = self._loop.call_later(self.config.tick_interval_s, self._guarded, self._tick)
        self.read_clock()

        # 1. Do what is due even without Raft. A long entry must not make requests time out, including its own.
        if not (self._applier.paused and self.leader_id):
            self._writes.fail_older(self._now_s - self._timeout_s, errors.TIMEOUT)
            self._reads.fail_older(self._now_s - self._timeout_s, errors.TIMEOUT)
        if self._now_s > self._index_dropped_s + HISTORY_INDEX_S:
            self._index_dropped_s = self._now_s
            if not any(stream.behind for stream in self.watches.streams):
                self.watches.history.clear()
        if self.orphaned:
            for wake, requires_leader in self.streams.items():
                if requires_leader:
                    wake()
        if self.raft is None or self.installing:
            return

        # 2. Propose the expiries and compactions that are due, and repeat the requests to Raft that seem lost.
        if self.owns_leases and not self._applier.paused:
            for expiry in self.expiries.due(self.machine.leases):
                self.submit(Op.EXPIRE, "", arguments(*expiry), ignore)
            if self.config.keep_revisions:
                self._compact_by_count()
        if self.config.keep_s:
            self._compact_by_age()
        self._flush()

        # 3. Free the disk space of old entries and of compacted revisions.
        self.snapshots.maintain(self.raft.state)
        if not self._sweeping:
            self._sweep()

    def _compact_by_count(self) -> None:
        """Compact all but the last `keep_revisions` revisions, at most once in the configured interval."""
        keyspace, keep = self.machine.keyspace, self.config.keep_revisions
        interval_s = self.config.keep_revisions_interval_s
        if self._now_s >= max(self._compacted_s, self._leader_changed_s) + interval_s:
            self._compacted_s = self._now_s
            slack = 0 if interval_s else keep // 10  # Without an interval, every tick could compact a few revisions.
            if keyspace.revision - max(keyspace.compacted, 0) > keep + slack:
                self.submit(Op.COMPACT, "", arguments(keyspace.revision - keep), ignore)

    def _compact_by_age(self) -> None:
        """Compact revisions older than `keep_s`. Every member samples them, so a new leader can continue at once."""
        keyspace, keep_s, samples = self.directory.keyspace, self.config.keep_s, self._revisions
        if not samples or self._now_s >= samples[-1].time_s + keep_s / 10:
            samples.append(_RevisionSample(self._now_s, keyspace.revision))
        oldest_s, revision = samples[0]
        if self._now_s >= oldest_s + keep_s:
            samples.popleft()
            if self.leads and revision > max(keyspace.compacted, 1):
                self.submit(Op.COMPACT, "", arguments(revision), ignore)

    def _sweep(self, *, loaded: bool = False) -> None:
        """Sweep compacted rows, one batch per event-loop iteration, so that requests continue meanwhile.

        A batch that needs the disk is first run on a snapshot by a thread. It then runs here with `loaded`, and may
        wait for any row that is still missing, so that the sweep always advances."""
        keyspace = self.machine.keyspace
        idle = self.stopped or self.installing or self._applier.paused or keyspace.is_swept(keyspace.compacted)
        self._sweeping = not idle and not self._wait_for_watchers()
        if not self._sweeping:
            return
        try:
            sweep = partial(keyspace.sweep, SWEEP_RECORDS, SWEEP_BYTES)
            if loaded:
                sweep()
            else:
                without_waiting(sweep)
        except NotInMemory:
            self.directory.write()  # The snapshot must have the part of the batch that is done.
            self.load(lambda copy: copy.sweep(SWEEP_RECORDS, SWEEP_BYTES), partial(self._sweep, loaded=True))
        else:
            self.directory.write()
            self._loop.call_soon(self._guarded, self._sweep)

    def _wait_for_watchers(self) -> bool:
        """Begin, continue or end the sweep's wait for excused watchers, and return True while it lasts.

        It lasts while they need the compacted history, but at most SWEEP_WAIT_S_MAX. Then they lose their excuse."""
        if self.watches.needs_compacted():
            self._sweep_wait_ends_s = min(self._sweep_wait_ends_s, self._now_s + SWEEP_WAIT_S_MAX)
            if self._now_s < self._sweep_wait_ends_s:
                return True
            self.watches.excused.clear()
        self._sweep_wait_ends_s = math.inf
        return False

    # -- statistics ----------------------------------------------------------------------------------------------------
    def stats(self) -> dict[str, int]:
        machine, keyspace, streams = self.machine, self.directory.keyspace, self.watches.streams
        return {
            "has_leader": int(bool(self.leader_id)),
            "is_leader": int(self.leads),
            "is_learner": int(self.is_learner),
            "leader_changes": self.leader_changes,
            "proposals_committed": self.raft.state.log.committed if self.raft is not None else machine.applied.index,
            "proposals_applied": machine.applied.index,
            "proposals_pending": self._writes.waiting,
            "proposals_failed": self._writes.failed,
            "revision": keyspace.revision,
            "compact_revision": keyspace.compacted,
            "keys": keyspace.key_count,
            "db_bytes": max(self.directory.db.table_bytes(), keyspace.size_bytes),
            "db_bytes_in_use": keyspace.size_bytes,
            "quota_bytes": self.config.quota_bytes,
            "puts": machine.counts[Op.PUT],
            "deletes": machine.counts[Op.DELETE],
            "ranges": self.ranges,
            "txns": machine.counts[Op.TXN],
            "watch_streams": len(streams),
            "watchers": sum(len(stream.watchers) for stream in streams),
            "slow_watchers": sum(len(stream.behind) for stream in streams),
            "events": self.watches.events_sent,
            "leases": len(machine.leases.live),
            "leases_expired": machine.counts[Op.EXPIRE],
            "alarms": len(machine.roster.alarms),
        }
