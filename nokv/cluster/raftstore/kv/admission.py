"""Checks each client request, gives it the type of its kind (request.py), and queues it at the replica of its region.

A request arrives as a `RegionCommands` *message*, which holds reads, plain puts and deletes, or a *step*. A step is a
command of a transaction, such as a prewrite, a commit or a rollback (nokv/cluster/mvcc/requests.py). A `StepGroup`
packs the steps of several transactions into one request. A *spanning* request has keys in several regions of this
store.

The checks run in this order: store id, region, epoch, leader, encoding and keys, and finally the timestamp. A request
that has passed them may have to wait before it reaches its replica:

- a write, for its turn on a busy store (backlog.py);
- a read, until the store knows that the cluster has reached its timestamp (replica/timestamp_gate.py);
- both, until the store has removed the locks that a committed transaction has on their keys (locks/cleanup.py).

A write of a key that a transaction with priority has claimed is refused, and its client queues (claims.py).

The region may change during such a wait, so the request is routed again afterwards. Everything runs on the store's
thread.

Requests are constructed with positional arguments, because keywords would slow down every put and get. The first eight
are the fields of `KvRequest`, and are the same for all kinds.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from typing import cast

from nokv._ext.cluster.command import check_writes, pack_results, unpack_reads
from nokv._ext.cluster.protowire import RegionCommands
from nokv._ext.cluster.transaction import is_step
from nokv.api.fair_queue import NO_RANK
from nokv.cluster.mvcc.changes import SCAN_CHANGES
from nokv.cluster.mvcc.claims import decode_claim, is_claim
from nokv.cluster.mvcc.guards import Guard
from nokv.cluster.mvcc.requests import StepGroup, check_step, decode_step
from nokv.cluster.raftstore.activity.clients import lock_clients
from nokv.cluster.raftstore.data.scans import SCAN_GROUP_MAX
from nokv.cluster.raftstore.diagnostics import AdmissionKind, AdmissionOutcome, admission_outcome
from nokv.cluster.raftstore.hosting.router import Router
from nokv.cluster.raftstore.kv.backlog import WriteBacklog
from nokv.cluster.raftstore.kv.checked_reads import CheckedReads, RegionRead
from nokv.cluster.raftstore.kv.claims import StoreClaims
from nokv.cluster.raftstore.kv.spanning_read import SpanningRead
from nokv.cluster.raftstore.kv.spanning_steps import SpanningSteps
from nokv.cluster.raftstore.locks.cleanup import CommitCleanup
from nokv.cluster.raftstore.replica.parts import BATCH_BYTES_MAX
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.cluster.raftstore.replica.timestamp_gate import TimestampGate
from nokv.cluster.raftstore.replica.timestamps import HeardTimestamps
from nokv.cluster.raftstore.request import (
    KvRequest,
    ReadCommand,
    ReadRequest,
    Reply,
    ReplyStream,
    StepRequest,
    WatchRequest,
    WriteRequest,
    WriteState,
)
from nokv.cluster.raftstore.runtime import Runtime
from nokv.cluster.raftstore.watch.watchers import Watchers
from nokv.errors import Busy, DeadlineExceeded, NoKVError, NotLeader, StoreNotMatch, UsageError

STEP_BYTES_MAX = 16 << 20
# Module globals are faster to look up than enum members, and every request needs these.
_READ, _WRITE, _ACCEPTED = AdmissionKind.READ, AdmissionKind.WRITE, AdmissionOutcome.ACCEPTED


class Admission:
    """Admits or refuses the requests that reach a store."""

    def __init__(
        self,
        router: Router,
        timestamps: HeardTimestamps,
        runtime: Runtime,
        cleanup: CommitCleanup,
        watchers: Watchers,
        checked: CheckedReads,
    ) -> None:
        self.lock_clients = lock_clients()
        self.backlog = WriteBacklog(runtime.schedule, runtime.now_ns, runtime.busy_clock)
        self._claims = StoreClaims(runtime, self.waiting_writes)
        self._router = router
        self._timestamps = timestamps
        self._runtime = runtime
        self._diagnostics = runtime.diagnostics
        self._cleanup = cleanup
        self._checked = checked
        self._watchers = watchers
        self._behind_cleanup: set[WriteRequest] = set()

    def waiting_writes(self) -> Iterator[WriteRequest]:
        """Yield every write that waits for its answer on this store, here or at a replica."""
        yield from self.backlog.waiting()
        yield from self._behind_cleanup
        for peer in self._router:
            yield from peer.requests.waiting_writes()

    def submit(
        self, message: RegionCommands, reply: Reply, stream: ReplyStream | None = None, guard: Guard | None = None
    ) -> None:
        """Check the commands of one message, and queue them as a request at their region.

        This never raises a NoKVError. Every outcome, including a refusal, is passed to `reply`.
        """
        for tracer in self._runtime.tracers:
            reply = tracer.submitted(message.region_id, reply)
        request: ReadRequest | WriteRequest | None = None
        try:
            if message.rank and is_claim(message.commands):
                self._take_claim(message, reply, stream)
                return
            peer = self._route(message)
            if message.write:
                request = self._decode_write(message, peer, reply, stream, guard)
                if self._claims.is_active:
                    self._claims.check(request, _rank_of(message))
                self._admit_write(request, peer, message)
            else:
                request = self._decode_read(message, peer, reply, stream)
                self._admit_read(request, peer, message)
        except NoKVError as error:
            self._refuse(request or undecoded(message, reply), error)

    def _route(self, message: RegionCommands) -> StorePeer:
        if self._router.closed:
            raise NotLeader("the store stops", region_id=message.region_id)
        follower = message.follower and not message.write
        return self._router.check(message.region_id, message.store_id, message, follower=follower)

    # -- writes -------------------------------------------------------------------------------------------------------
    def _take_claim(self, message: RegionCommands, reply: Reply, stream: ReplyStream | None) -> None:
        """Queue a claim or a refused write. Only the leader of its region takes it, but any store ends it."""
        claim = decode_claim(message.commands)
        request = undecoded(message, reply)
        request.stream = stream
        if claim.hold_ms:
            self._route(message)
            self._claims.take(claim, request, _rank_of(message))
        else:
            self._claims.end(claim)
            reply(request, None, pack_results([]), 0)

    def _decode_write(
        self, message: RegionCommands, peer: StorePeer, reply: Reply, stream: ReplyStream | None, guard: Guard | None
    ) -> WriteRequest:
        commands = message.commands
        region = peer.region
        if len(commands) > BATCH_BYTES_MAX:
            raise UsageError(
                f"a group of writes has at most {BATCH_BYTES_MAX:,} bytes, not {len(commands):,}",
                hint="smaller values, or fewer at once",
            )
        if is_step(commands):
            request = self._decode_step(message, region.start_key, region.end_key, peer.applied.max_ts, reply, stream)
            request.guard = guard
            return request
        seen_ts = message.seen_ts
        write_count = check_writes(commands, region.start_key, region.end_key)
        return WriteRequest(
            message.request_id,
            commands,
            reply,
            self._runtime.deadline_ns(message.deadline_ms),
            message.region_id,
            message.version,
            stream,
            message.answer_bytes_max,
            seen_ts,
            write_count,
        )

    def _decode_step(
        self,
        message: RegionCommands,
        start: bytes,
        end: bytes,
        reached_ts: int,
        reply: Reply,
        stream: ReplyStream | None,
    ) -> StepRequest:
        """Decode a step for the keys in [start, end). Its timestamps may not be far beyond `reached_ts`."""
        commands = message.commands
        if len(commands) > STEP_BYTES_MAX:
            raise UsageError(f"a step of a transaction has at most {STEP_BYTES_MAX:,} bytes")
        step = decode_step(commands, start, end)
        largest_ts = check_step(step)
        self._timestamps.check_read(largest_ts, reached_ts)
        self.lock_clients.note(step, stream)
        seen_ts = message.seen_ts
        member_count = len(step.members) if isinstance(step, StepGroup) else 0  # Only a StepGroup has members.
        return StepRequest(
            message.request_id,
            commands,
            reply,
            self._runtime.deadline_ns(message.deadline_ms),
            message.region_id,
            message.version,
            stream,
            message.answer_bytes_max,
            seen_ts,
            member_count,
            step=step,
        )

    def _admit_write(self, request: WriteRequest, peer: StorePeer, message: RegionCommands) -> None:
        if request.seen_ts:
            is_verified = (
                self._timestamps.gate is None or message.ts_reached or self._has_reached(request.seen_ts, peer)
            )
            if is_verified:
                self._timestamps.check_read(request.seen_ts, peer.applied.max_ts)
            else:
                request.seen_ts = 0  # It is only a hint, which is not worth a call to the coordinator.
        may_start = self.backlog.admit(request)
        if not may_start:
            self.backlog.hold(request, partial(self._leave_backlog, request, message))
            return
        if self._cleanup.commits:
            is_deferred = self._defer_write(request, message)
            if is_deferred:
                return
        peer.submit(request)
        self._diagnostics.admit(_WRITE, _ACCEPTED, peer.region_id)

    def _leave_backlog(self, request: WriteRequest, message: RegionCommands, refusal: NoKVError | None) -> None:
        """Go on with a write whose turn has come, or that the backlog has refused."""
        if refusal is None and self._cleanup.commits:
            is_deferred = self._defer_write(request, message)
            if is_deferred:
                return
        self._resume(request, message, refusal=refusal, waited_for="other writes to finish")

    def _defer_write(self, request: WriteRequest, message: RegionCommands) -> bool:
        """Put off a write until committed transactions have released its keys. Return False if they hold none."""
        keys = self._cleanup.keys_of(request)
        return self._defer_until_released(request, keys, partial(self._resume, request, message))

    def _defer_until_released(self, request: WriteRequest, keys: Collection[bytes], resume: Callable[[], None]) -> bool:
        """Like `_defer_write`, but wait for these `keys` and then call `resume`."""

        def released() -> None:
            self._behind_cleanup.remove(request)
            request.state = WriteState.ADMISSION
            resume()

        is_deferred = self._cleanup.defer(keys, released)
        if is_deferred:
            request.state = WriteState.CLEANUP
            self._behind_cleanup.add(request)
        return is_deferred

    # -- reads --------------------------------------------------------------------------------------------------------
    def _decode_read(
        self, message: RegionCommands, peer: StorePeer, reply: Reply, stream: ReplyStream | None
    ) -> ReadRequest:
        commands = message.commands
        region = peer.region
        read_ts = message.read_ts
        reads, all_gets = unpack_reads(commands, region.start_key, region.end_key)
        request_type = ReadRequest if all_gets else _type_of_scans(reads)
        passing = message.passing if read_ts else ()  # Only a read at a timestamp may ignore locks.
        return request_type(
            message.request_id,
            commands,
            reply,
            self._runtime.deadline_ns(message.deadline_ms),
            message.region_id,
            message.version,
            stream,
            message.answer_bytes_max,
            read_ts,
            reads,
            all_gets,
            passing,
        )

    def _admit_read(self, request: ReadRequest, peer: StorePeer, message: RegionCommands) -> None:
        if request.read_ts:
            gate = self._timestamps.gate
            if gate is not None and not message.ts_reached and not self._has_reached(request.read_ts, peer):
                gate.wait(partial(self._leave_gate, request, message, gate))
                return
            self._timestamps.check_read(request.read_ts, peer.applied.max_ts)
        is_checked = not request.read_ts and request.all_gets and self._checked.takes(peer)
        if self._cleanup.commits:
            keys = self._cleanup.keys_of(request)
            blocked = self._cleanup.unreadable(keys) if is_checked else keys
            is_deferred = self._cleanup.defer(blocked, partial(self._resume, request, message))
            if is_deferred:
                return
        if is_checked:
            self._checked.add(RegionRead(peer, request, self._diagnostics, partial(self._queue_read, request, message)))
        else:
            self._queue(request, peer)

    def _leave_gate(self, request: ReadRequest, message: RegionCommands, gate: TimestampGate) -> None:
        """Resume a read that has waited for the coordinator, or refuse it if its timestamp is still ahead."""
        peer = self._router.find(message.region_id)
        if not self._router.closed and peer and not self._has_reached(request.read_ts, peer):
            error: NoKVError = UsageError(f"timestamp {request.read_ts} is in the future of this cluster")
            if gate.unreachable:
                error = Busy("no coordinator answers, so this store cannot check the timestamp")
            self._resume(request, message, refusal=error)
            return
        self._queue_read(request, message)

    def _queue_read(self, request: ReadRequest, message: RegionCommands) -> None:
        """Pass a read that has waited to its region, once committed transactions have released its keys."""
        is_deferred = self._cleanup.defer(self._cleanup.keys_of(request), partial(self._resume, request, message))
        if not is_deferred:
            self._resume(request, message)

    # -- both ---------------------------------------------------------------------------------------------------------
    def _has_reached(self, timestamp: int, peer: StorePeer) -> bool:
        """Return True if this store knows that the cluster has reached `timestamp`."""
        return timestamp <= max(peer.applied.max_ts, self._timestamps.newest)

    def _resume(
        self,
        request: ReadRequest | WriteRequest,
        message: RegionCommands,
        *,
        refusal: NoKVError | None = None,
        waited_for: str = "a coordinator or a lock",
    ) -> None:
        """Admit a request that has waited, unless there is a `refusal`. Its region may have changed meanwhile."""
        try:
            peer = self._route(message)
            if refusal is not None:
                raise refusal
            if request.deadline_ns <= self._runtime.now_ns():
                raise DeadlineExceeded(f"the deadline passed while the store waited for {waited_for}")
            self._queue(request, peer)
        except NoKVError as error:
            self._refuse(request, error)

    def _queue(self, request: ReadRequest | WriteRequest, peer: StorePeer) -> None:
        if isinstance(request, WatchRequest):
            self._watchers.submit(peer, request)
        else:
            peer.submit(request)
        self._diagnostics.admit(_WRITE if request.write else _READ, _ACCEPTED, peer.region_id)

    def _refuse(self, request: KvRequest, error: NoKVError) -> None:
        """Answer a request with `error`, and count the refusal."""
        kind = _WRITE if request.write else _READ
        self._diagnostics.admit(kind, admission_outcome(error), request.region_id, str(error))
        request.reply(request, error, b"", 0)

    # -- requests for several regions ---------------------------------------------------------------------------------
    def submit_spanning(self, message: RegionCommands, reply: Reply, stream: ReplyStream) -> None:
        """Like `submit`, for gets or transaction steps in several regions, which `message.key_regions` names."""
        regions = list(message.key_regions)
        request: ReadRequest | StepRequest
        try:
            if message.store_id != self._router.store_id:
                raise StoreNotMatch(f"this is store {self._router.store_id}, not {message.store_id}")
            if message.write:
                request = self._decode_spanning_steps(message, regions, reply, stream)
                if self._claims.is_active:
                    self._claims.check(request, _rank_of(message))
            else:
                request = self._decode_spanning_read(message, regions, reply)
        except NoKVError as error:
            reply(undecoded(message, reply), error, b"", 0)
            return

        if isinstance(request, ReadRequest):
            read = SpanningRead(self._router, self._diagnostics, request, stream, regions)
            keys = cast("list[bytes]", request.reads)
            if self._cleanup.commits:
                is_deferred = self._cleanup.defer(self._cleanup.unreadable(keys), partial(self._checked.add, read))
                if is_deferred:
                    return
            self._checked.add(read)
            return

        may_start = self.backlog.admit(request)
        if may_start:
            self._begin_spanning(request, regions, None)
        else:
            self.backlog.hold(request, partial(self._begin_spanning, request, regions))

    def _decode_spanning_read(self, message: RegionCommands, regions: list[int], reply: Reply) -> ReadRequest:
        if self._router.closed:
            raise NotLeader("the store stops", region_id=regions[0])
        keys, all_gets = unpack_reads(message.commands, b"", b"")
        if not all_gets or len(keys) != len(regions):
            raise UsageError("a read over several regions has only gets, and names the region of each")
        deadline_ns = self._runtime.deadline_ns(message.deadline_ms)
        request = ReadRequest(message.request_id, message.commands, reply, deadline_ns, regions[0])
        request.answer_bytes_max = message.answer_bytes_max
        request.reads = keys
        return request

    def _decode_spanning_steps(
        self, message: RegionCommands, regions: list[int], reply: Reply, stream: ReplyStream
    ) -> StepRequest:
        newest_ts = self._timestamps.newest
        # As in `_admit_write`, the client's timestamp is left out if the store cannot verify it.
        seen_ts = message.seen_ts if message.ts_reached or message.seen_ts <= newest_ts else 0
        self._timestamps.check_read(seen_ts, newest_ts)
        request = self._decode_step(message, b"", b"", newest_ts, reply, stream)
        if not isinstance(request.step, StepGroup) or len(request.step.members) != len(regions):
            raise UsageError("a write over several regions is a group of steps, and names the region of each")
        request.region_id = regions[0]
        request.seen_ts = seen_ts
        return request

    def _begin_spanning(self, request: StepRequest, regions: list[int], refusal: NoKVError | None) -> None:
        """Start steps that have left the backlog, once the committed transactions have released their keys."""
        if refusal is not None:
            self._refuse(request, refusal)
            return
        spanning = SpanningSteps(self._router, self._cleanup, request, regions)

        def resume() -> None:
            if request.deadline_ns > self._runtime.now_ns():
                self._cleanup.hurry(spanning.blocked_keys())  # Other commits may have taken further keys meanwhile.
                spanning.submit()
            else:
                request.reply(request, DeadlineExceeded("the deadline passed before anything was proposed"), b"", 0)

        if self._cleanup.commits:
            is_deferred = self._defer_until_released(request, spanning.blocked_keys(), resume)
            if is_deferred:
                return
        spanning.submit()


def undecoded(message: RegionCommands, reply: Reply) -> KvRequest:
    """Return the request to pass to `reply` if `message` is refused before its commands are decoded."""
    request_type = WriteRequest if message.write else ReadRequest
    return request_type(message.request_id, message.commands, reply, deadline_ns=0, region_id=message.region_id)


def _rank_of(message: RegionCommands) -> int:
    return message.rank or NO_RANK


def _type_of_scans(reads: Sequence[ReadCommand]) -> type[ReadRequest]:
    """Return the type of a request that has scans. Raises UsageError if it has too many commands."""
    for command in reads:
        if not isinstance(command, bytes):
            _, _, _, flags = command
            if flags & SCAN_CHANGES:
                if len(reads) > 1:
                    raise UsageError("a request for changes has no other commands")
                return WatchRequest
    if len(reads) > SCAN_GROUP_MAX:
        raise UsageError(f"a group with a scan has at most {SCAN_GROUP_MAX} commands")
    return ReadRequest
