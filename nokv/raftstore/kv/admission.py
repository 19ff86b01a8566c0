"""Checks each client request and queues it at the replica of its region.

The checks run in this order: store id, region, epoch, leader, encoding and keys, and finally the timestamp. A write may
then have to wait for its turn (backlog.py). Everything runs on the store's thread.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import cast

from nokv._ext.cluster.command import check_writes, unpack_reads
from nokv._ext.cluster.protowire import RegionCommands
from nokv._ext.cluster.transaction import is_step
from nokv.errors import Busy, DeadlineExceeded, NoKVError, NotLeader, StoreNotMatch, UsageError
from nokv.mvcc.changes import SCAN_CHANGES
from nokv.mvcc.guards import Guard
from nokv.mvcc.requests import Step, StepGroup, check_step, decode_step
from nokv.raftstore.activity.clients import lock_clients
from nokv.raftstore.data.scans import SCAN_GROUP_MAX
from nokv.raftstore.diagnostics import AdmissionKind, AdmissionOutcome, admission_outcome
from nokv.raftstore.hosting.router import Router
from nokv.raftstore.kv.backlog import WriteBacklog
from nokv.raftstore.kv.checked_reads import CheckedReads, RegionRead
from nokv.raftstore.kv.spanning_read import SpanningRead
from nokv.raftstore.kv.spanning_steps import SpanningSteps
from nokv.raftstore.locks.cleanup import CommitCleanup
from nokv.raftstore.replica.parts import BATCH_BYTES_MAX
from nokv.raftstore.replica.peer import StorePeer
from nokv.raftstore.replica.timestamps import HeardTimestamps
from nokv.raftstore.request import KvRequest, Reply, ReplyStream
from nokv.raftstore.runtime import Runtime
from nokv.raftstore.watch.watchers import Watchers

__all__ = ["Admission"]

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
        self._router = router
        self._timestamps = timestamps
        self._runtime = runtime
        self._diagnostics = runtime.diagnostics
        self._cleanup = cleanup
        self._checked = checked
        self._watchers = watchers

    def submit(
        self, group: RegionCommands, reply: Reply, stream: ReplyStream | None = None, guard: Guard | None = None
    ) -> None:
        """Check one group of commands and queue it at its region.

        This never raises a NoKVError. Every outcome, including a refusal, is passed to `reply`.
        """
        deadline_ns = self._runtime.deadline_ns(group.deadline_ms)
        for tracer in self._runtime.tracers:
            reply = tracer.submitted(group.region_id, reply)
        request = KvRequest(
            group.request_id, group.write, group.commands, reply, deadline_ns, group.read_ts, group.answer_bytes_max
        )
        request.stream, request.range_version = stream, group.version
        try:
            peer = self._route(group)
            if request.write:
                request.guard = guard
                self._decode_write(request, peer)
            else:
                self._decode_read(request, peer, group)
            if request.read_ts and self._waits_for_timestamp(request, peer, group):
                return
            if request.write and not self.backlog.admit(request):
                self.backlog.hold(request, partial(self._resume_write, request, group))
                return
            if self._cleanup.commits and self._waits_for_cleanup(request, group):
                return
            if not (request.write or request.read_ts) and request.all_gets and self._checked.takes(peer):
                self._checked.add(RegionRead(peer, request, self._diagnostics, partial(self._resume, request, group)))
                return
            self._queue(request, peer)
        except NoKVError as error:
            self._refuse(request, group.region_id, error)

    def _route(self, group: RegionCommands) -> StorePeer:
        if self._router.closed:
            raise NotLeader("the store stops", region_id=group.region_id)
        follower = group.follower and not group.write
        return self._router.check(group.region_id, group.store_id, group, follower=follower)

    def _decode_write(self, request: KvRequest, peer: StorePeer) -> None:
        commands, region = request.commands, peer.region
        if len(commands) > BATCH_BYTES_MAX:
            raise UsageError(
                f"a group of writes has at most {BATCH_BYTES_MAX:,} bytes, not {len(commands):,}",
                hint="smaller values, or fewer at once",
            )
        if is_step(commands):
            self._decode_step(request, region.start_key, region.end_key, peer.applied.max_ts)
        else:
            request.count = check_writes(commands, region.start_key, region.end_key)

    def _decode_step(self, request: KvRequest, start_key: bytes, end_key: bytes, reached_ts: int) -> Step:
        if len(request.commands) > STEP_BYTES_MAX:
            raise UsageError(f"a step of a transaction has at most {STEP_BYTES_MAX:,} bytes")
        step = request.step = decode_step(request.commands, start_key, end_key)
        request.count = len(step.members) if isinstance(step, StepGroup) else 0
        self._timestamps.check_read(check_step(step), reached_ts)
        self.lock_clients.note(step, request.stream)
        return step

    def _decode_read(self, request: KvRequest, peer: StorePeer, group: RegionCommands) -> None:
        region = peer.region
        request.passing = group.passing if request.read_ts else ()
        request.reads, request.all_gets = unpack_reads(request.commands, region.start_key, region.end_key)
        if request.all_gets:
            return
        request.watches = any(not isinstance(read, bytes) and read[3] & SCAN_CHANGES for read in request.reads)
        if request.watches and len(request.reads) > 1:
            raise UsageError("a request for changes has no other commands")
        if len(request.reads) > SCAN_GROUP_MAX:
            raise UsageError(f"a group with a scan has at most {SCAN_GROUP_MAX} commands")

    def _waits_for_timestamp(self, request: KvRequest, peer: StorePeer, group: RegionCommands) -> bool:
        """Defer a read until the store knows that the cluster has reached its timestamp. Return True if it does so."""
        gate = self._timestamps.gate
        if gate is not None and not group.ts_reached and not self._has_reached(request.read_ts, peer):
            if not request.write:
                gate.wait(partial(self._resume_dated, request, group))
                return True
            request.read_ts = 0  # for a write it is only a hint
        self._timestamps.check_read(request.read_ts, peer.applied.max_ts)
        return False

    def _has_reached(self, timestamp: int, peer: StorePeer) -> bool:
        return timestamp <= max(peer.applied.max_ts, self._timestamps.newest)

    def _waits_for_cleanup(self, request: KvRequest, group: RegionCommands) -> bool:
        """Defer a request whose keys are still locked by a committed transaction. Return True if it was deferred."""
        return self._cleanup.defer(self._cleanup.keys_of(request), partial(self._resume, request, group))

    def _resume_write(self, request: KvRequest, group: RegionCommands, refusal: NoKVError | None) -> None:
        """Resume a write that has waited in the backlog."""
        if refusal is not None or not (self._cleanup.commits and self._waits_for_cleanup(request, group)):
            self._resume(request, group, refusal=refusal)

    def _resume_dated(self, request: KvRequest, group: RegionCommands) -> None:
        """Resume a read that has waited for a timestamp."""
        assert self._timestamps.gate is not None
        peer = self._router.find(group.region_id)
        if not self._router.closed and peer and not self._has_reached(request.read_ts, peer):
            error: NoKVError = UsageError(f"timestamp {request.read_ts} is in the future of this cluster")
            if self._timestamps.gate.unreachable:
                error = Busy("no coordinator answers, so this store cannot check the timestamp")
            self._resume(request, group, refusal=error)
        elif not self._waits_for_cleanup(request, group):
            self._resume(request, group)

    def _resume(self, request: KvRequest, group: RegionCommands, *, refusal: NoKVError | None = None) -> None:
        """Admit a request that has waited, unless there is a `refusal`. Its region may have changed meanwhile."""
        try:
            peer = self._route(group)
            if refusal is not None:
                raise refusal
            if request.deadline_ns <= self._runtime.now_ns():
                raise DeadlineExceeded("the deadline passed while the store waited for a coordinator or a lock")
            self._queue(request, peer)
        except NoKVError as error:
            self._refuse(request, group.region_id, error)

    def _queue(self, request: KvRequest, peer: StorePeer) -> None:
        if request.watches:
            self._watchers.submit(peer, request)
        else:
            peer.submit(request)
        self._diagnostics.admit(_WRITE if request.write else _READ, _ACCEPTED, peer.region_id)

    def _refuse(self, request: KvRequest, region_id: int, error: NoKVError) -> None:
        """Answer a request with `error`, and count the refusal."""
        kind = _WRITE if request.write else _READ
        self._diagnostics.admit(kind, admission_outcome(error), region_id, str(error))
        request.reply(request, error, b"", 0)

    # -- requests for several regions ---------------------------------------------------------------------------------
    def submit_spanning(self, group: RegionCommands, reply: Reply, stream: ReplyStream) -> None:
        """Like `submit`, for gets or transaction steps in several regions, which `group.key_regions` names."""
        deadline_ns, regions = self._runtime.deadline_ns(group.deadline_ms), list(group.key_regions)
        request = KvRequest(group.request_id, group.write, group.commands, reply, deadline_ns)
        request.answer_bytes_max = group.answer_bytes_max
        try:
            if group.store_id != self._router.store_id:
                raise StoreNotMatch(f"this is store {self._router.store_id}, not {group.store_id}")
            if group.write:
                request.stream = stream
                steps = self._decode_spanning_steps(request, group)
            else:
                keys = self._decode_spanning_read(request, regions)
        except NoKVError as error:
            request.reply(request, error, b"", 0)
            return
        if not group.write:
            read = SpanningRead(self._router, self._diagnostics, request, stream, regions)
            if not (self._cleanup.commits and self._cleanup.defer(keys, partial(self._checked.add, read))):
                self._checked.add(read)
            return
        spanning = SpanningSteps(self._router, self._cleanup, request, steps, regions)
        if self.backlog.admit(request):
            self._begin_spanning(request, spanning, regions[0], None)
        else:
            self.backlog.hold(request, partial(self._begin_spanning, request, spanning, regions[0]))

    def _decode_spanning_read(self, request: KvRequest, regions: list[int]) -> list[bytes]:
        if self._router.closed:
            raise NotLeader("the store stops", region_id=regions[0])
        request.reads, all_gets = unpack_reads(request.commands, b"", b"")
        if not all_gets or len(request.reads) != len(regions):
            raise UsageError("a read over several regions has only gets, and names the region of each")
        return cast("list[bytes]", request.reads)

    def _decode_spanning_steps(self, request: KvRequest, group: RegionCommands) -> Sequence[Step]:
        timestamps = self._timestamps
        if group.ts_reached or group.read_ts <= timestamps.newest:  # Otherwise it is left out, as it is only a hint.
            request.read_ts = group.read_ts
        timestamps.check_read(request.read_ts, timestamps.newest)
        step = self._decode_step(request, b"", b"", timestamps.newest)
        if not isinstance(step, StepGroup) or len(step.members) != len(group.key_regions):
            raise UsageError("a write over several regions is a group of steps, and names the region of each")
        return step.members

    def _begin_spanning(
        self, request: KvRequest, spanning: SpanningSteps, region_id: int, refusal: NoKVError | None
    ) -> None:
        """Start steps that have left the backlog, once the committed transactions have released their keys."""

        def resume() -> None:
            if request.deadline_ns > self._runtime.now_ns():
                spanning.submit()
            else:
                request.reply(request, DeadlineExceeded("the deadline passed before anything was proposed"), b"", 0)

        assert request.step is not None
        if refusal is not None:
            self._refuse(request, region_id, refusal)
        elif not (self._cleanup.commits and self._cleanup.defer(request.step.keys, resume)):
            spanning.submit()
