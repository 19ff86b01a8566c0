"""The Kv and Admin services of one store. They translate between gRPC messages and the store's callbacks.

Kv has one bidirectional stream per client, and uses no task, future or thread hop per command. The groups of a message
go to the store, the answers come back through a callback, and all answers that are ready at the end of an event-loop
iteration are sent in one message.

Admin has unary calls. Errors become status codes with the trailers `nokv-error` and, if known, `nokv-leader`.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import AsyncIterator, Callable, Iterable
from dataclasses import asdict
from enum import Enum
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn, Protocol, TypeVar

import grpc

from nokv._ext.base.crc32c import crc32c
from nokv._ext.cluster.command import pack_gets
from nokv._ext.cluster.protowire import RegionCommands, decode_request, encode_response
from nokv._ext.rpc.metering import TimedReply
from nokv.control import Horizon
from nokv.errors import (
    Busy,
    DeadlineExceeded,
    NoKVError,
    NotLeader,
    NotSupported,
    PreconditionFailed,
    ReadOnly,
    UsageError,
)
from nokv.mvcc import TS_MAX
from nokv.mvcc.locks import decode_lock, lock_key
from nokv.mvcc.reader import FAMILY_LOCK
from nokv.pb import admin_pb2, admin_pb2_grpc, diagnostics_pb2, kv_pb2, kv_pb2_grpc, raft_pb2
from nokv.raftstore.control.cut_off import hand_over_all
from nokv.raftstore.data.changes import changes
from nokv.raftstore.data.digest import region_digest
from nokv.raftstore.data.expiries import expiries
from nokv.raftstore.data.sizes import region_size
from nokv.raftstore.kv.spanning_read import SpanningRead
from nokv.raftstore.kv.spanning_steps import SpanningSteps
from nokv.raftstore.locks.reaper import FinishLock
from nokv.raftstore.meta.horizons import highest_in
from nokv.raftstore.operations.members import CHANGE_TIMEOUT_S
from nokv.raftstore.peer_stores import PeerStores
from nokv.raftstore.replica.request_queue import KvRequest
from nokv.raftstore.request import commands_for
from nokv.raftstore.runtime import Lane
from nokv.raftstore.service.activity import blockers, hot_keys, slow_requests
from nokv.raftstore.service.checksum import range_checksum
from nokv.raftstore.service.compaction import compact
from nokv.raftstore.service.explain import explain_get
from nokv.raftstore.service.reply_buffer import Outbox
from nokv.raftstore.service.stages import StageClock
from nokv.raftstore.service.status import store_metrics
from nokv.raftstore.service.usage import estimate_usage
from nokv.raftstore.tasks import outcome_of
from nokv.raftstore.topology.snapshots import encode_manifest, export_region
from nokv.region import PeerRole, Region
from nokv.rpc.access import Caller, caller_of, client_of
from nokv.rpc.errors import store_error_form
from nokv.rpc.latencies import REQUESTS
from nokv.rpc.regions import peer_from_pb, region_from_pb, region_to_pb
from nokv.rpc.release import formats_on, own_release
from nokv.rpc.roles import Role
from nokv.rpc.service import reports_errors, stats_to_pb

if TYPE_CHECKING:
    from nokv.engine.handles import Snapshot
    from nokv.env import Files
    from nokv.raftstore.control.link import ControlLink
    from nokv.raftstore.meta.localmeta import ApplyState
    from nokv.raftstore.operations.members import MemberChanges
    from nokv.raftstore.operations.merger import Merger
    from nokv.raftstore.operations.splitter import Splitter
    from nokv.raftstore.replica.peer import StorePeer
    from nokv.raftstore.store import RegionStore
    from nokv.rpc.tls import Tls
    from nokv.server.stats import ServerStats

__all__ = ["AdminService", "KvService"]

UPLOAD_BYTES_MAX = 80 << 20
"""Maximum number of bytes that one stream may buffer for groups whose pieces are still arriving."""
LAST_READ = "nokv-last-read"
"""The trailer that holds the id of a stream's last request. Requests with a greater id never reached the store."""
PIECES = (("nokv-pieces", "1"),)  # clients of 0.2.0 and 0.3.0 send a large group in pieces only if they see this
CHUNK_BYTES = 1 << 20
logger = logging.getLogger("nokv.raftstore")
MORE_KEYS_MAX = 4096
MEASURE_S_MAX = 60.0
"""A measurement stops after this time, because the client that started it may be gone."""

T = TypeVar("T")
_Batch = tuple[list[RegionCommands], list[int]]
"""A decoded KvBatchRequest: its groups, and the ids of the requests that the client has dropped."""
_Submit = Callable[[RegionCommands, Outbox], None]


async def abort(context: Any, error: NoKVError) -> NoReturn:
    """End the call with the error's status code. The error's name and the leader's address are sent as trailers."""
    name, status = store_error_form(error)
    trailers = [("nokv-error", name)]
    if isinstance(error, NotLeader) and error.address:
        trailers.append(("nokv-leader", error.address))
    details = str(error) + (f" ({error.hint})" if error.hint else "")
    await context.abort(grpc.StatusCode[status], details, tuple(trailers))
    raise AssertionError("abort returned")


@reports_errors(abort)
class KvService(kv_pb2_grpc.KvServicer):
    """The Kv service. `stores` is used to pass a request on to another store."""

    def __init__(
        self, store: RegionStore, stores: PeerStores | None = None, finish_lock: FinishLock | None = None
    ) -> None:
        self._stores = stores
        self._finish_lock = finish_lock
        self._store = store
        self._streams: dict[Outbox, asyncio.Task[None]] = {}
        self._ended = False
        store.on_close = self.end_streams

    def register(self, server: Any) -> None:
        """Add the service to `server`. Its stream uses the compiled codec instead of the generated one."""
        kv_pb2_grpc.add_KvServicer_to_server(self, server)
        batch: Any = grpc.stream_stream_rpc_method_handler(self.Batch, decode_request, bytes)
        server.add_registered_method_handlers("nokv.v1.Kv", {"Batch": batch})

    def end_streams(self) -> None:
        """Stop reading from all streams, because the store stops.

        The requests that were read are still answered, and each client is told which ones were not read. A stream that
        is opened later ends at once.
        """
        self._ended = True
        for outbox, reading in self._streams.items():
            reading.cancel()
            outbox.finished = True
            outbox.wake()

    async def About(self, request: kv_pb2.AboutRequest, context: Any) -> kv_pb2.AboutResponse:
        """Return the newest timestamp, and the kinds of log entries that a store of release 0.3.0 asks about."""
        return kv_pb2.AboutResponse(
            entry_parts=True,
            transactions=True,
            region_splits=True,
            region_merges=True,
            range_deletes=True,
            heard_timestamp=self._store.timestamps.newest,
        )

    async def ClearLock(self, request: kv_pb2.ClearLockRequest, context: Any) -> kv_pb2.ClearLockResponse:
        """Finish a transaction's lock for a reader.

        This trusts only the stored lock, not the caller's account of it.
        """
        if self._finish_lock is None:
            raise NotSupported("this store cannot finish transactions for a reader")
        self._store.timestamps.check_read(request.read_ts, 0)
        views = (peer.applier.view for peer in self._store.hosted() if peer.region.contains(request.key))
        record = next(views, self._store.db).family(FAMILY_LOCK).get(lock_key(request.key))
        if record is None or (lock := decode_lock(record)).start_ts != request.start_ts:
            return kv_pb2.ClearLockResponse()
        return kv_pb2.ClearLockResponse(min_commit_ts=await self._finish_lock(request.key, lock, request.read_ts))

    async def Compact(self, request: kv_pb2.CompactRequest, context: Any) -> kv_pb2.CompactResponse:
        if request.end_key and request.start_key >= request.end_key:
            raise UsageError("the range to compact is empty")
        await compact(self._store, request.start_key, request.end_key)
        return kv_pb2.CompactResponse()

    async def HandOver(self, request: kv_pb2.HandOverRequest, context: Any) -> kv_pb2.HandOverResponse:
        store = self._store
        if request.from_store_id == store.store_id:
            if store.admission.backlog.is_overloaded:
                raise Busy(f"store {store.store_id} is slow to answer because it is overloaded")
            hand_over_all(store, {request.to_store_id}, "a client cannot reach this store")
        elif request.to_store_id == store.store_id and (address := store.address_of(request.from_store_id)):
            if self._stores is not None:
                await self._stores.call_kv(address, "HandOver", request)
        else:
            raise PreconditionFailed(f"store {store.store_id} cannot pass this on to store {request.from_store_id}")
        return kv_pb2.HandOverResponse()

    async def Batch(self, request_iterator: AsyncIterator[_Batch], context: Any) -> AsyncIterator[bytes]:
        await context.send_initial_metadata(PIECES)
        if self._ended:
            context.set_trailing_metadata(((LAST_READ, "0"),))
            return
        outbox = Outbox(lambda replies: context.write_now(encode_response(replies, True)))
        outbox.client = client_of(context)
        reading = self._streams[outbox] = asyncio.create_task(self._read(request_iterator, outbox, context))
        try:
            while replies := await outbox.take():
                yield encode_response(replies, True)
            context.set_trailing_metadata(((LAST_READ, str(outbox.last_read)),))
        finally:
            del self._streams[outbox]
            outbox.is_gone = True
            reading.cancel()

    async def _read(self, requests: AsyncIterator[_Batch], outbox: Outbox, context: Any) -> None:
        uploads = _Uploads()
        caller = caller_of(context)
        submit = self._submit if caller.may(Role.WRITER) else _ReadsOnly(caller, self._submit)
        context.take_directly(partial(self._take_directly, submit, outbox, uploads))
        try:
            async for groups, dropped in requests:
                for group in groups:
                    if group.more or uploads.begun:
                        whole = uploads.take(group)
                        if whole is None:
                            continue
                        group.commands = whole
                    submit(group, outbox)
                if dropped:
                    uploads.drop(dropped)
                    outbox.drop(dropped)
                await outbox.room()
        finally:
            outbox.finished = True
            outbox.wake()

    def _take_directly(self, submit: _Submit, outbox: Outbox, uploads: _Uploads, message: _Batch) -> bool:
        """Submit a message at once if it needs no waiting, as is usual. Return False to leave it to `_read`."""
        groups, dropped = message
        if uploads.begun or dropped or outbox.crowded:
            return False
        for group in groups:
            if group.more:
                return False
        for group in groups:
            submit(group, outbox)
        return True

    def _submit(self, group: RegionCommands, outbox: Outbox) -> None:
        outbox.unanswered += 1
        if group.request_id > outbox.last_read:  # a group in pieces may end after a later one
            outbox.last_read = group.request_id
        timed_reply = TimedReply(outbox.reply, self._store.meter, REQUESTS, group, outbox.client)
        if group.key_regions:
            deadline_ms = group.deadline_ms or self._store.options.deadline_ms_default
            deadline_ns = self._store.now_ns() + deadline_ms * 1_000_000
            request = KvRequest(group.request_id, group.write, group.commands, timed_reply, deadline_ns)
            request.answer_bytes_max, regions = group.answer_bytes_max, list(group.key_regions)
            if group.write:
                request.read_ts = group.read_ts
                request.outlet = outbox
                SpanningSteps(self._store, request, regions).start(group.store_id, ts_reached=group.ts_reached)
            else:
                SpanningRead(self._store, request, outbox, regions).start(group.store_id)
            return
        self._store.submit(group, timed_reply, outbox)


class _ReadsOnly:
    """Refuses the writes on the stream of a client with the reader role. Other roles submit to the store directly."""

    def __init__(self, caller: Caller, submit: _Submit) -> None:
        self._caller = caller
        self._submit = submit
        self._logged = False

    def __call__(self, group: RegionCommands, outbox: Outbox) -> None:
        if not group.write:  # the store decodes such a group as reads, whatever its bytes say
            self._submit(group, outbox)
            return
        if not self._logged:
            self._logged = True
            self._caller.refused("a write", Role.WRITER)
        outbox.unanswered += 1
        refusal = ReadOnly(self._caller.lacks("a write", Role.WRITER))
        outbox.reply(KvRequest(group.request_id, True, b"", outbox.reply, 0), refusal, b"", 0)


class _Uploads:
    """Collects the groups of one stream that arrive in pieces."""

    def __init__(self) -> None:
        self.begun: dict[int, list[bytes]] = {}
        self._bytes = 0

    def take(self, group: RegionCommands) -> bytes | None:
        """Add a piece. Return the group's commands if it is complete, and None if more pieces follow.

        If the client exceeds UPLOAD_BYTES_MAX, the pieces so far are returned, and the store refuses them as malformed.
        """
        pieces = self.begun.get(group.request_id)
        if pieces is None:
            if not group.more:
                return group.commands
            pieces = self.begun[group.request_id] = []
        pieces.append(group.commands)
        self._bytes += len(group.commands)
        if group.more and self._bytes <= UPLOAD_BYTES_MAX:
            return None
        self.drop([group.request_id])
        return b"".join(pieces)

    def drop(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            self._bytes -= sum(map(len, self.begun.pop(number, ())))


def _timeout_s(context: Any) -> float:
    """Return the timeout in seconds for a change of a region, limited by the call's deadline."""
    remaining: float | None = context.time_remaining()
    return CHANGE_TIMEOUT_S if remaining is None else min(remaining, CHANGE_TIMEOUT_S)


def _values_of(record: Any) -> dict[str, Any]:
    """Return the fields of a diagnostic record for the message with the same fields."""
    return {name: value.value if isinstance(value, Enum) else value for name, value in asdict(record).items()}


def _membership(region: Region) -> admin_pb2.MembershipResponse:
    return admin_pb2.MembershipResponse(region=region_to_pb(region))


class AdminNode(Protocol):
    """The parts of a store's process that the Admin service uses."""

    store: RegionStore
    link: ControlLink
    changes: MemberChanges
    splitter: Splitter
    merger: Merger
    files: Files
    tls: Tls | None
    mode: str

    def stats(self) -> ServerStats: ...
    async def in_thread(self, work: Callable[[], T], lane: Lane = Lane.JOBS) -> T: ...
    async def wait_until(self, condition: Callable[[], bool], timeout_s: float, otherwise: str) -> None: ...


@reports_errors(abort)
class AdminService(admin_pb2_grpc.AdminServicer):
    def __init__(self, node: AdminNode) -> None:
        self._node = node
        self._store = node.store
        self._stages = StageClock(node.store)
        self._measures: asyncio.TimerHandle | None = None

    # -- membership ---------------------------------------------------------------------------------------------------
    # A change holds the region's lock, so that a concurrent one is planned on its result.
    async def AddPeer(self, request: admin_pb2.AddPeerRequest, context: Any) -> admin_pb2.MembershipResponse:
        changes, peer = self._node.changes, peer_from_pb(request.peer)
        if peer.role is not PeerRole.LEARNER:
            raise PreconditionFailed(
                "a peer joins as a learner, and is promoted when it has the data (a new voter without data would "
                "count for the quorum)",
                hint="add it as a learner, then promote it",
            )
        async with changes.lock(request.region_id):
            return _membership(
                await changes.add(
                    request.region_id, peer, request.store_address, _timeout_s(context), destination=request.destination
                )
            )

    async def PromotePeer(self, request: admin_pb2.PromotePeerRequest, context: Any) -> admin_pb2.MembershipResponse:
        async with (changes := self._node.changes).lock(request.region_id):
            return _membership(await changes.promote(request.region_id, request.peer_id, _timeout_s(context)))

    async def SwapVoters(self, request: admin_pb2.SwapVotersRequest, context: Any) -> admin_pb2.MembershipResponse:
        async with (changes := self._node.changes).lock(request.region_id):
            region = await changes.swap(request.region_id, request.store_ids, request.conf_version, _timeout_s(context))
        return _membership(region)

    async def RemovePeer(self, request: admin_pb2.RemovePeerRequest, context: Any) -> admin_pb2.MembershipResponse:
        async with (changes := self._node.changes).lock(request.region_id):
            return _membership(await changes.remove(request.region_id, request.peer_id, _timeout_s(context)))

    async def TransferLeader(
        self, request: admin_pb2.TransferLeaderRequest, context: Any
    ) -> admin_pb2.MembershipResponse:
        timeout_s, transfer = _timeout_s(context), self._store.topology.transfer_leader
        reason = request.reason or f"{client_of(context)} asked for a transfer"
        await self._node.changes.heard(lambda: transfer(request.region_id, request.peer_id, reason), timeout_s)
        peer = self._store.router.hosted(request.region_id)
        await self._node.wait_until(
            lambda: peer.leader is not None and peer.leader.peer_id == request.peer_id,
            timeout_s * 0.9,
            f"peer {request.peer_id} did not become the leader of region {request.region_id}",
        )
        return _membership(peer.region)

    async def DrainStore(self, request: admin_pb2.DrainStoreRequest, context: Any) -> admin_pb2.DrainStoreResponse:
        store = self._store
        if store.drains is request.undo:
            store.drain(not request.undo)
            self._node.link.registrar.record_drain()
            logger.info("the store %s", "keeps its replicas after all" if request.undo else "gives its replicas away")
        return admin_pb2.DrainStoreResponse(
            drains=store.drains, regions=len(store.hosted()), used_bytes=self._store.db.table_bytes()
        )

    async def SplitRegion(self, request: admin_pb2.SplitRegionRequest, context: Any) -> admin_pb2.SplitRegionResponse:
        async with self._node.changes.lock(request.region_id):
            region, child = await self._node.splitter.split(request.region_id, request.key, _timeout_s(context))
        return admin_pb2.SplitRegionResponse(region=region_to_pb(region), child=region_to_pb(child))

    async def MergeRegions(self, request: admin_pb2.MergeRegionsRequest, context: Any) -> admin_pb2.MembershipResponse:
        async with self._node.changes.lock(request.target_id):
            region = await self._node.merger.merge(request.target_id, request.source_id, _timeout_s(context))
        return _membership(region)

    async def MeetCoordinator(
        self, request: admin_pb2.MeetCoordinatorRequest, context: Any
    ) -> admin_pb2.MeetCoordinatorResponse:
        await self._node.link.meet_coordinator(
            request.coordinator_id, request.address, request.cluster_id, request.store_incarnation
        )
        return admin_pb2.MeetCoordinatorResponse()

    async def PrepareTarget(
        self, request: admin_pb2.PrepareTargetRequest, context: Any
    ) -> admin_pb2.PrepareTargetResponse:
        addresses = {store.store_id: store.address for store in request.stores}
        self._store.uninitialized.prepare_target(region_from_pb(request.region), peer_from_pb(request.peer), addresses)
        return admin_pb2.PrepareTargetResponse()

    # -- inspection ---------------------------------------------------------------------------------------------------
    async def RegionStatus(
        self, request: admin_pb2.RegionStatusRequest, context: Any
    ) -> admin_pb2.RegionStatusResponse:
        peer = self._store.router.find(request.region_id)
        if peer is None or not peer.hosted:
            answer = admin_pb2.RegionStatusResponse(hosted=False, mode=self._node.mode)
            if (end := self._store.merges.end_of(request.region_id)) is not None:
                answer.region.CopyFrom(region_to_pb(end[0]))
                answer.merged_into = end[1]
            return answer
        status = peer.raw.status()
        size = region_size(self._store.db, peer.region, quick=True)
        leader = peer.leader
        response = admin_pb2.RegionStatusResponse(
            hosted=True,
            region=region_to_pb(peer.region),
            local_peer_id=peer.peer_id,
            leader_peer_id=leader.peer_id if leader else 0,
            leader_store_id=leader.store_id if leader else 0,
            leader_address=peer.address_of(leader),
            term=status.term,
            commit_index=status.commit,
            applied_index=peer.applied.index,
            applied_term=peer.applied.term,
            mode=self._node.mode,
            used_bytes=size.used_bytes,
            keys=size.keys,
            format_v4=self._store.meta.format_v4(),
        )
        active = {member.peer_id: member.active for member in self._store.topology.members(peer)}
        for peer_id, progress in status.progress.items():
            response.progress.add(
                peer_id=peer_id,
                state=progress.state.name.lower(),
                match_index=progress.match,
                next_index=progress.next,
                learner=progress.is_learner,
                active=active[peer_id],
            )
        return response

    async def RegionDigest(
        self, request: admin_pb2.RegionDigestRequest, context: Any
    ) -> admin_pb2.RegionDigestResponse:
        peer = self._store.router.hosted(request.region_id)
        timeout_s = (request.timeout_ms or 10_000) / 1000
        if request.at_index:
            region, applied, view = await self._view_at_index(peer, request.at_index, timeout_s)
        else:
            await self._node.wait_until(
                lambda: peer.applied.index >= request.at_least_applied_index,
                timeout_s,
                f"region {request.region_id} has not applied index {request.at_least_applied_index}",
            )
            region, applied, view = peer.region, peer.applied, self._store.db.snapshot()
        try:
            digest = await self._node.in_thread(lambda: region_digest(view, region, applied.max_ts))
        finally:
            view.close()
        return admin_pb2.RegionDigestResponse(
            digest=digest.digest, keys=digest.keys, bytes=digest.bytes, applied_index=applied.index
        )

    async def RangeChecksum(
        self, request: admin_pb2.RangeChecksumRequest, context: Any
    ) -> admin_pb2.RangeChecksumResponse:
        return await range_checksum(self._store, request, self._node.in_thread)

    async def ReachStore(self, request: admin_pb2.ReachStoreRequest, context: Any) -> admin_pb2.ReachStoreResponse:
        async with PeerStores(tls=self._node.tls).at(request.address) as other:
            found = (await other.execution_status(brief=True)).store_id
        if found != request.store_id:
            raise PreconditionFailed(f"store {found} answers at {request.address}")
        return admin_pb2.ReachStoreResponse()

    async def Usage(self, request: admin_pb2.UsageRequest, context: Any) -> admin_pb2.UsageResponse:
        regions = [self._store.router.hosted(region_id).region for region_id in request.region_ids]
        now_ms = self._store.time_ms()
        return await self._node.in_thread(
            lambda: estimate_usage(self._store.db, regions, request, now_ms), Lane.CLIENTS
        )

    async def _view_at_index(
        self, peer: StorePeer, index: int, timeout_s: float
    ) -> tuple[Region, ApplyState, Snapshot]:
        """Wait until the log is applied exactly up to `index`. Return the region, its apply state and a snapshot."""
        reached: asyncio.Future[tuple[Region, ApplyState, Snapshot]] = asyncio.get_running_loop().create_future()

        def look() -> None:
            if not reached.done():
                reached.set_result((peer.region, peer.applied, self._store.db.snapshot()))

        peer.at_index(index, look)
        try:
            async with asyncio.timeout(timeout_s):
                return await reached
        except TimeoutError:
            raise DeadlineExceeded(f"region {peer.region_id} has not come to entry {index}") from None

    async def Expiries(self, request: admin_pb2.ExpiriesRequest, context: Any) -> admin_pb2.ExpiriesResponse:
        if len(request.more_keys) > MORE_KEYS_MAX:
            raise UsageError(f"a request has at most {MORE_KEYS_MAX:,} single keys, not {len(request.more_keys):,}")
        region, low, high = await self._readable(request)
        ranges = [(low, high), *((key, key + b"\0") for key in request.more_keys if region.contains(key))]
        listed = await self._node.in_thread(
            lambda: [expiries(self._store.db, *bounds, request.read_ts or TS_MAX) for bounds in ranges], Lane.CLIENTS
        )
        response = admin_pb2.ExpiriesResponse(next_key=listed[0][1], covers_more_keys=True)
        for (first, _), (found, next_key) in zip(ranges, listed, strict=True):
            self._check_kept(request.region_id, first, next_key, request.read_ts)
            response.found.extend(admin_pb2.Expiry(key=key, expires_at_ms=at_ms) for key, at_ms in found)
        return response

    async def Changes(self, request: admin_pb2.ChangesRequest, context: Any) -> admin_pb2.ChangesResponse:
        region, low, high = await self._readable(request)
        bounds = region.start_key, region.end_key
        found = await self._node.in_thread(
            lambda: changes(self._store.db, bounds, low, high, request.after_ts, request.read_ts), Lane.CLIENTS
        )
        self._check_kept(request.region_id, low, high, request.after_ts)
        listed = [
            admin_pb2.KeyChange(commit_ts=ts, key=key, value=value, range_end=end)
            for ts, key, value, end in found.found
        ]
        return admin_pb2.ChangesResponse(found=listed, next_key=found.next_key, locked=found.locked)

    def _check_kept(self, region_id: int, low: bytes, high: bytes, timestamp: int) -> None:
        """Refuse a listing that may lack versions. A client checks only the first key, which may be a watched one."""
        applier = self._store.router.hosted(region_id).applier
        if 0 < timestamp < (collected_ts := highest_in(low, high, Horizon(applier.collected_ts, applier.kept))):
            raise PreconditionFailed(f"timestamp {timestamp} is too old: versions before {collected_ts} may be gone")

    async def ExplainGet(self, request: admin_pb2.ExplainGetRequest, context: Any) -> admin_pb2.ExplainGetResponse:
        return await explain_get(self._store, request.region_id, request.key)

    async def Measure(self, request: admin_pb2.MeasureRequest, context: Any) -> admin_pb2.MeasureResponse:
        if request.for_ms:
            self._stages.start()
            for_s = min(request.for_ms / 1000, MEASURE_S_MAX)
            self._measures = asyncio.get_running_loop().call_later(for_s, self._stages.stop)
            return admin_pb2.MeasureResponse()
        if self._measures is not None:
            self._measures.cancel()
        found = admin_pb2.MeasureResponse()
        for (verb, name), stage in self._stages.stop().items():
            found.stages.add(
                verb=verb,
                stage=name,
                operations=stage.operations,
                elapsed_ns=stage.elapsed_ns,
                processor_ns=stage.processor_ns,
            )
        return found

    async def _readable(
        self, request: admin_pb2.ExpiriesRequest | admin_pb2.ChangesRequest
    ) -> tuple[Region, bytes, bytes]:
        """Return the region and its part of the range, once nothing more can commit there at or below `read_ts`."""
        region = self._store.router.hosted(request.region_id).region
        low = max(request.start_key, region.start_key)
        group = commands_for(region, self._store.store_id, pack_gets([low]))
        group.read_ts, group.answer_bytes_max = request.read_ts, 1
        await outcome_of(lambda done: self._store.submit(group, lambda _request, error, *_: done(error, None)))
        return region, low, min(filter(None, (request.end_key, region.end_key)), default=b"")

    async def Stats(self, request: diagnostics_pb2.StatsRequest, context: Any) -> diagnostics_pb2.StatsResponse:
        return stats_to_pb(self._node.stats())

    async def HotKeys(self, request: diagnostics_pb2.HotKeysRequest, context: Any) -> diagnostics_pb2.HotKeysResponse:
        return await hot_keys(self._store, request)

    async def SlowRequests(
        self, request: diagnostics_pb2.SlowRequestsRequest, context: Any
    ) -> diagnostics_pb2.SlowRequestsResponse:
        return slow_requests(self._store)

    async def Blockers(
        self, request: diagnostics_pb2.BlockersRequest, context: Any
    ) -> diagnostics_pb2.BlockersResponse:
        return await blockers(self._store)

    async def Elections(
        self, request: diagnostics_pb2.ElectionsRequest, context: Any
    ) -> diagnostics_pb2.ElectionsResponse:
        return diagnostics_pb2.ElectionsResponse(changes=map(asdict, self._store.host.history.changes))

    async def ExecutionStatus(
        self, request: admin_pb2.ExecutionStatusRequest, context: Any
    ) -> admin_pb2.ExecutionStatusResponse:
        store, diagnostics = self._store, self._store.diagnostics
        response = admin_pb2.ExecutionStatusResponse(store_id=store.store_id, mode=self._node.mode)
        response.cluster_id = self._node.link.cluster_id
        enabled = formats_on(
            self._node.link.cluster_id, v3=self._store.meta.format_v3(), v4=self._store.meta.format_v4()
        )
        response.release.CopyFrom(own_release(enabled))
        response.leader_region_ids.extend(peer.region_id for peer in store.leaders.led())
        response.problems.extend(filter(None, [*self._node.link.problems(), self._node.link.heartbeats.problem]))
        if (tls := self._node.tls) is not None:
            response.problems.extend(tls.problems(time.time()))
        response.overloaded = store.admission.backlog.is_overloaded
        if request.brief:
            response.figures.CopyFrom(store_metrics(store))
            return response
        for admission in (*diagnostics.last_admission.values(), *diagnostics.last_refusal.values()):
            if request.region_id in (0, admission.region_id):
                message = admin_pb2.Admission(**_values_of(admission))
                if message not in response.last_admission:
                    response.last_admission.append(message)
        for topology in diagnostics.topology.values():
            if request.region_id in (0, topology.region_id) and request.transition_id in ("", topology.transition_id):
                response.topology.add(**_values_of(topology))
        posture = diagnostics.restart
        response.restart.state = posture.state
        response.restart.region_count = posture.region_count
        response.restart.raft_group_count = posture.raft_group_count
        response.restart.missing_raft_pointers.extend(posture.missing_raft_pointers)
        response.restart.pending_root_events = len(store.publisher)
        response.regions.extend(region_to_pb(peer.region) for peer in store.hosted())
        response.leaderless_region_ids.extend(peer.region_id for peer in store.leaders.leaderless())
        response.incarnation = self._node.link.incarnation
        response.waiting.extend(map(region_to_pb, store.waiting))
        response.token = self._node.link.claim.identity.token
        response.newest_timestamp = max((peer.applied.max_ts for peer in store.hosted()), default=0)
        response.starts_known.update(store.other_stores.starts_known)
        return response

    async def ExportSnapshot(
        self, request: admin_pb2.ExportSnapshotRequest, context: Any
    ) -> AsyncIterator[raft_pb2.SnapshotChunk]:
        """Stream the snapshot that Raft would send.

        It comes from the leader, and is consistent at its applied index.
        """
        store = self._store
        try:
            peer: StorePeer = store.router.hosted(request.region_id)
            if not peer.is_leader:
                raise peer.not_leader()
            directory = store.snapshots.export_directory(peer)
            view, region, applied = store.db.snapshot(), peer.region, peer.applied
            try:
                manifest = await self._node.in_thread(
                    lambda: export_region(store.db, self._node.files, directory, view, region, applied)
                )
            finally:
                view.close()
        except NoKVError as error:
            await abort(context, error)
        try:
            yield raft_pb2.SnapshotChunk(
                header=raft_pb2.SnapshotHeader(
                    group_id=peer.region_id,
                    manifest=encode_manifest(manifest),
                    total_bytes=manifest.total_bytes,
                )
            )
            for file in manifest.files:
                data = memoryview(self._node.files.map_file(os.path.join(directory, file.name)))
                for at in range(0, file.size, CHUNK_BYTES):
                    chunk = bytes(data[at : at + CHUNK_BYTES])
                    yield raft_pb2.SnapshotChunk(file=file.name, data=chunk, crc32c=crc32c(chunk))
        finally:
            store.snapshots.discard(directory)
