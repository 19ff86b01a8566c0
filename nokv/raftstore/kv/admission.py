"""Checks each client request and queues it at the replica of its region.

The checks run in this order: store id, region, epoch, leader, encoding and keys, and finally the timestamp. A write may
then have to wait for its turn (backlog.py). Everything runs on the store's thread.
"""

from __future__ import annotations

from functools import partial

from nokv._ext.cluster.command import check_writes, unpack_reads
from nokv._ext.cluster.protowire import RegionCommands
from nokv._ext.cluster.transaction import is_step
from nokv.errors import Busy, DeadlineExceeded, KeyNotInRegion, NoKVError, NotLeader, StoreNotMatch, UsageError
from nokv.mvcc.changes import SCAN_CHANGES
from nokv.mvcc.guards import Guard
from nokv.mvcc.requests import Step, StepGroup, check_step, decode_step
from nokv.raftstore.activity.clients import lock_clients
from nokv.raftstore.data.scans import SCAN_GROUP_MAX
from nokv.raftstore.diagnostics import AdmissionKind, AdmissionOutcome, admission_outcome
from nokv.raftstore.kv.backlog import WriteBacklog
from nokv.raftstore.kv.checked_reads import CheckedReads, RegionRead
from nokv.raftstore.locks.cleanup import CommitCleanup
from nokv.raftstore.replica.parts import BATCH_BYTES_MAX
from nokv.raftstore.replica.peer import StorePeer
from nokv.raftstore.replica.request_queue import KvRequest, Outlet, Reply
from nokv.raftstore.runtime import StoreContext
from nokv.raftstore.watch.watchers import Watchers

__all__ = ["Admission"]

STEP_BYTES_MAX = 16 << 20
# Module globals are faster to look up than enum members, and every request needs these.
_READ, _WRITE, _ACCEPTED = AdmissionKind.READ, AdmissionKind.WRITE, AdmissionOutcome.ACCEPTED


class Admission:
    """Admits or refuses the requests that reach a store."""

    def __init__(self, store: StoreContext, cleanup: CommitCleanup, checked: CheckedReads, watchers: Watchers) -> None:
        self.closed = False
        self.lock_clients = lock_clients()
        self.backlog = WriteBacklog(store.schedule, store.now_ns, store.busy_clock)
        self._store = store
        self._cleanup = cleanup
        self._checked = checked
        self._watchers = watchers

    def submit(
        self, group: RegionCommands, reply: Reply, outlet: Outlet | None = None, guard: Guard | None = None
    ) -> None:
        """Check one group of commands and queue it at its region.

        This never raises a NoKVError. Every outcome, including a refusal, is passed to `reply`.
        """
        store = self._store
        deadline_ns = store.now_ns() + (group.deadline_ms or store.options.deadline_ms_default) * 1_000_000
        for tracer in store.tracers:
            reply = tracer.submitted(group.region_id, reply)
        request = KvRequest(
            group.request_id, group.write, group.commands, reply, deadline_ns, group.read_ts, group.answer_bytes_max
        )
        request.outlet, request.range_version = outlet, group.version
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
                self._checked.add(RegionRead(store, peer, request, partial(self._resume, request, group)))
                return
            self._queue(request, peer)
        except NoKVError as error:
            self.refuse(request, group.region_id, error)

    def _route(self, group: RegionCommands) -> StorePeer:
        if self.closed:
            raise NotLeader("the store stops", region_id=group.region_id)
        follower = group.follower and not group.write
        return self._store.router.check(group.region_id, group.store_id, group, follower=follower)

    def _decode_write(self, request: KvRequest, peer: StorePeer) -> None:
        commands, region = request.commands, peer.region
        if len(commands) > BATCH_BYTES_MAX:
            raise UsageError(
                f"a group of writes has at most {BATCH_BYTES_MAX:,} bytes, not {len(commands):,}",
                hint="smaller values, or fewer at once",
            )
        if not is_step(commands):
            request.count = check_writes(commands, region.start_key, region.end_key)
            return
        if len(commands) > STEP_BYTES_MAX:
            raise UsageError(f"a step of a transaction has at most {STEP_BYTES_MAX:,} bytes")
        step = request.step = decode_step(commands, region.start_key, region.end_key)
        request.count = len(step.members) if isinstance(step, StepGroup) else 0
        self._store.timestamps.check_read(check_step(step), peer.applied.max_ts)
        self.lock_clients.note(step, request.outlet)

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
        store = self._store
        if store.gate is not None and not group.ts_reached and not self._has_reached(request.read_ts, peer):
            if not request.write:
                store.gate.wait(partial(self._resume_dated, request, group))
                return True
            request.read_ts = 0  # for a write it is only a hint
        store.timestamps.check_read(request.read_ts, peer.applied.max_ts)
        return False

    def _has_reached(self, timestamp: int, peer: StorePeer) -> bool:
        return timestamp <= max(peer.applied.max_ts, self._store.timestamps.newest)

    def _waits_for_cleanup(self, request: KvRequest, group: RegionCommands) -> bool:
        """Defer a request whose keys are still locked by a committed transaction. Return True if it was deferred."""
        return self._cleanup.defer(self._cleanup.keys_of(request), partial(self._resume, request, group))

    def _resume_write(self, request: KvRequest, group: RegionCommands, refusal: NoKVError | None) -> None:
        """Resume a write that has waited in the backlog."""
        if refusal is not None or not (self._cleanup.commits and self._waits_for_cleanup(request, group)):
            self._resume(request, group, refusal=refusal)

    def _resume_dated(self, request: KvRequest, group: RegionCommands) -> None:
        """Resume a read that has waited for a timestamp."""
        assert self._store.gate is not None
        peer = self._store.router.find(group.region_id)
        if not self.closed and peer and not self._has_reached(request.read_ts, peer):
            error: NoKVError = UsageError(f"timestamp {request.read_ts} is in the future of this cluster")
            if self._store.gate.unreachable:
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
            if request.deadline_ns <= self._store.now_ns():
                raise DeadlineExceeded("the deadline passed while the store waited for a coordinator or a lock")
            self._queue(request, peer)
        except NoKVError as error:
            self.refuse(request, group.region_id, error)

    def _queue(self, request: KvRequest, peer: StorePeer) -> None:
        if request.watches:
            self._watchers.submit(peer, request)
        else:
            peer.requests.submit(request)
            self._store.flush_soon(peer)
        self._store.diagnostics.admit(_WRITE if request.write else _READ, _ACCEPTED, peer.region_id)

    def refuse(self, request: KvRequest, region_id: int, error: NoKVError) -> None:
        """Answer a request with `error`, and count the refusal."""
        kind = _WRITE if request.write else _READ
        self._store.diagnostics.admit(kind, admission_outcome(error), region_id, str(error))
        request.reply(request, error, b"", 0)

    # -- steps for several regions ------------------------------------------------------------------------------------
    def decode_spanning(self, request: KvRequest, store_id: int, *, ts_reached: bool) -> Step:
        """Check a request with steps for several regions, and return them. `submit_part` takes those of each region."""
        store = self._store
        if store_id != store.store_id:
            raise StoreNotMatch(f"this is store {store.store_id}, not {store_id}")
        if len(request.commands) > STEP_BYTES_MAX:
            raise UsageError(f"a step of a transaction has at most {STEP_BYTES_MAX:,} bytes")
        if not ts_reached and request.read_ts > store.timestamps.newest:
            request.read_ts = 0  # it is only a hint
        store.timestamps.check_read(request.read_ts, store.timestamps.newest)
        group = decode_step(request.commands, b"", b"")
        store.timestamps.check_read(check_step(group), store.timestamps.newest)
        self.lock_clients.note(group, request.outlet)
        return group

    def submit_part(self, region_id: int, request: KvRequest) -> None:
        """Queue a decoded step at the region's leader. Raise a NoKVError if this store cannot serve it."""
        store, step = self._store, request.step
        assert step is not None
        if self.closed:
            raise NotLeader("the store stops", region_id=region_id)
        peer = store.router.hosted(region_id)
        if not peer.is_leader:
            raise peer.not_leader()
        region = peer.region
        members = step.members if isinstance(step, StepGroup) else ()
        keys = request.touched_keys().union([member.mutations[0][0] for member in members])
        if min(keys) < region.start_key or (region.end_key and max(keys) >= region.end_key):
            raise KeyNotInRegion(f"a key is not in the range of region {region_id}")
        request.count, request.range_version = len(members), region.epoch.version
        self._queue(request, peer)

    def submit_group(self, region_id: int, steps: list[Step], reply: Reply) -> None:
        """Like `submit_part`, for steps of the store itself."""
        deadline_ns = self._store.now_ns() + self._store.options.deadline_ms_default * 1_000_000
        self.submit_part(region_id, KvRequest(region_id, True, b"", reply, deadline_ns, step=StepGroup(steps)))
