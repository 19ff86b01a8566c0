"""The Admin service of one store: the calls with which operators and other stores change and inspect regions.

The methods only translate between messages and the parts that do the work: operations/ for the changes of a region,
data/ for digests and listings, and the other modules of this folder for reports. They run on the store's event loop.
A read that grows with the data moves to another thread, so that it delays no request.
"""

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Callable
from dataclasses import asdict
from typing import Any

from nokv._ext.base.crc32c import crc32c
from nokv._ext.cluster.command import pack_gets
from nokv.cluster.keyspace import intersection
from nokv.cluster.mvcc import TS_MAX
from nokv.cluster.raftstore.control.link import ControlLink
from nokv.cluster.raftstore.data.checksum import ChecksumPage, ChecksumReader
from nokv.cluster.raftstore.data.digest import region_digest
from nokv.cluster.raftstore.data.expiries import expiries
from nokv.cluster.raftstore.data.snapshot import encode_manifest, export_region
from nokv.cluster.raftstore.data.views import region_view
from nokv.cluster.raftstore.meta.localmeta import ApplyState
from nokv.cluster.raftstore.meta.range_safe_points import highest_in
from nokv.cluster.raftstore.operations.publisher import CHANGE_TIMEOUT_S
from nokv.cluster.raftstore.operations.regions import RegionOperations
from nokv.cluster.raftstore.peer_stores import PeerStores
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.cluster.raftstore.request import commands_for
from nokv.cluster.raftstore.runtime import ThreadPool
from nokv.cluster.raftstore.service.activity import blockers, hot_keys, slow_requests
from nokv.cluster.raftstore.service.errors import abort
from nokv.cluster.raftstore.service.explain import explain_get
from nokv.cluster.raftstore.service.stages import StageClock
from nokv.cluster.raftstore.service.status import execution_status, region_status
from nokv.cluster.raftstore.service.usage import estimate_usage
from nokv.cluster.raftstore.store import RegionStore
from nokv.cluster.raftstore.tasks import StoreTasks, outcome_of, wait_until
from nokv.engine.handles import Snapshot
from nokv.errors import (
    Busy,
    DeadlineExceeded,
    EpochNotMatch,
    NoKVError,
    PreconditionFailed,
    UsageError,
)
from nokv.pb import admin_pb2, admin_pb2_grpc, diagnostics_pb2, raft_pb2
from nokv.rpc.access import client_of
from nokv.rpc.region import PeerRole, Region
from nokv.rpc.region_wire import peer_from_pb, region_from_pb, region_to_pb
from nokv.rpc.service import reports_errors, stats_to_pb
from nokv.rpc.tls import Tls
from nokv.server.stats import ServerStats

logger = logging.getLogger("nokv.raftstore")

CHUNK_BYTES = 1 << 20
MORE_KEYS_MAX = 4096
"""Maximum number of single keys that a call of `Expiries` may name beside its range."""
DIGEST_WAIT_MS = 10_000
"""The default time for which `RegionDigest` waits until the replica has applied the requested index."""
TRANSFER_WAIT_SHARE = 0.9
"""`TransferLeader` waits for this share of its time, so that its own error arrives before the call's deadline."""
MEASURE_S_MAX = 60.0
"""A measurement stops after this time, because the client that started it may be gone."""


def _timeout_s(context: Any) -> float:
    """Return the timeout in seconds for a change of a region, limited by the call's deadline."""
    remaining: float | None = context.time_remaining()
    return CHANGE_TIMEOUT_S if remaining is None else min(remaining, CHANGE_TIMEOUT_S)


def _membership(region: Region) -> admin_pb2.MembershipResponse:
    return admin_pb2.MembershipResponse(region=region_to_pb(region))


@reports_errors(abort)
class AdminService(admin_pb2_grpc.AdminServicer):
    """The Admin service. `stats()` returns the statistics of the store's process."""

    def __init__(
        self,
        store: RegionStore,
        operations: RegionOperations,
        link: ControlLink,
        tasks: StoreTasks,
        *,
        tls: Tls | None,
        stats: Callable[[], ServerStats],
    ) -> None:
        self._store = store
        self._router = store.router
        self._db = store.storage.db
        self._clock = store.runtime.clock
        self._operations = operations
        self._members = operations.members
        self._link = link
        self._in_thread = tasks.in_thread
        self._tls = tls
        self._stats = stats
        self._stages = StageClock(store.router, store.runtime.tracers)
        self._measure_timer: asyncio.TimerHandle | None = None

    # -- membership ---------------------------------------------------------------------------------------------------
    # A change holds the region's lock, so that a concurrent one is planned on its result.
    async def AddPeer(self, request: admin_pb2.AddPeerRequest, context: Any) -> admin_pb2.MembershipResponse:
        peer = peer_from_pb(request.peer)
        if peer.role is not PeerRole.LEARNER:
            raise PreconditionFailed(
                "a peer joins as a learner, and is promoted when it has the data (a new voter without data would "
                "count for the quorum)",
                hint="add it as a learner, then promote it",
            )
        async with self._members.lock(request.region_id):
            region = await self._members.add(
                request.region_id, peer, request.store_address, _timeout_s(context), destination=request.destination
            )
        return _membership(region)

    async def PromotePeer(self, request: admin_pb2.PromotePeerRequest, context: Any) -> admin_pb2.MembershipResponse:
        async with self._members.lock(request.region_id):
            return _membership(await self._members.promote(request.region_id, request.peer_id, _timeout_s(context)))

    async def SwapVoters(self, request: admin_pb2.SwapVotersRequest, context: Any) -> admin_pb2.MembershipResponse:
        async with self._members.lock(request.region_id):
            region = await self._members.swap(
                request.region_id, request.store_ids, request.conf_version, _timeout_s(context)
            )
        return _membership(region)

    async def RemovePeer(self, request: admin_pb2.RemovePeerRequest, context: Any) -> admin_pb2.MembershipResponse:
        async with self._members.lock(request.region_id):
            return _membership(await self._members.remove(request.region_id, request.peer_id, _timeout_s(context)))

    async def TransferLeader(
        self, request: admin_pb2.TransferLeaderRequest, context: Any
    ) -> admin_pb2.MembershipResponse:
        timeout_s = _timeout_s(context)
        transfer = self._store.topology.transfer_leader
        reason = request.reason or f"{client_of(context)} asked for a transfer"
        await self._members.heard(lambda: transfer(request.region_id, request.peer_id, reason), timeout_s)
        peer = self._router.hosted(request.region_id)
        await wait_until(
            self._clock,
            lambda: peer.leader is not None and peer.leader.peer_id == request.peer_id,
            timeout_s * TRANSFER_WAIT_SHARE,
            f"peer {request.peer_id} did not become the leader of region {request.region_id}",
        )
        return _membership(peer.region)

    async def DrainStore(self, request: admin_pb2.DrainStoreRequest, context: Any) -> admin_pb2.DrainStoreResponse:
        store = self._store
        drains = not request.undo
        if store.storage.drains != drains:
            store.storage.drain(drains)
            self._link.registrar.record_drain()
            logger.info("the store %s", "keeps its replicas after all" if request.undo else "gives its replicas away")
        return admin_pb2.DrainStoreResponse(
            drains=store.storage.drains, regions=len(store.hosted()), used_bytes=self._db.table_bytes()
        )

    async def SplitRegion(self, request: admin_pb2.SplitRegionRequest, context: Any) -> admin_pb2.SplitRegionResponse:
        splitter = self._operations.splitter
        split = splitter.split_for_copy if request.for_copy else splitter.split
        async with self._members.lock(request.region_id):
            region, child = await split(request.region_id, request.key, _timeout_s(context))
        return admin_pb2.SplitRegionResponse(region=region_to_pb(region), child=region_to_pb(child))

    async def MergeRegions(self, request: admin_pb2.MergeRegionsRequest, context: Any) -> admin_pb2.MembershipResponse:
        async with self._members.lock(request.target_id):
            region = await self._operations.merger.merge(request.target_id, request.source_id, _timeout_s(context))
        return _membership(region)

    async def MeetCoordinator(
        self, request: admin_pb2.MeetCoordinatorRequest, context: Any
    ) -> admin_pb2.MeetCoordinatorResponse:
        await self._link.meet_coordinator(
            request.coordinator_id, request.address, request.cluster_id, request.store_incarnation
        )
        return admin_pb2.MeetCoordinatorResponse()

    async def PrepareTarget(
        self, request: admin_pb2.PrepareTargetRequest, context: Any
    ) -> admin_pb2.PrepareTargetResponse:
        addresses = {store.store_id: store.address for store in request.stores}
        self._store.new_replicas.prepare_target(region_from_pb(request.region), peer_from_pb(request.peer), addresses)
        return admin_pb2.PrepareTargetResponse()

    # -- inspection ---------------------------------------------------------------------------------------------------
    async def RegionStatus(
        self, request: admin_pb2.RegionStatusRequest, context: Any
    ) -> admin_pb2.RegionStatusResponse:
        return region_status(self._store, request.region_id, self._link.mode)

    async def RegionDigest(
        self, request: admin_pb2.RegionDigestRequest, context: Any
    ) -> admin_pb2.RegionDigestResponse:
        peer = self._router.hosted(request.region_id)
        timeout_s = (request.timeout_ms or DIGEST_WAIT_MS) / 1000
        if request.at_index:
            region, applied, view = await self._view_at_index(peer, request.at_index, timeout_s)
        else:
            await wait_until(
                self._clock,
                lambda: peer.applied.index >= request.at_least_applied_index,
                timeout_s,
                f"region {request.region_id} has not applied index {request.at_least_applied_index}",
            )
            region, applied, view = peer.region, peer.applied, self._db.snapshot()
        try:
            digest = await self._in_thread(lambda: region_digest(view, region, applied.max_ts), ThreadPool.JOBS)
        finally:
            view.close()
        return admin_pb2.RegionDigestResponse(
            digest=digest.digest, keys=digest.keys, bytes=digest.bytes, applied_index=applied.index
        )

    async def RangeChecksum(
        self, request: admin_pb2.RangeChecksumRequest, context: Any
    ) -> admin_pb2.RangeChecksumResponse:
        """Return the checksums of the range's first page. Raises Busy if the replica is behind."""
        peer = self._router.hosted(request.region_id)
        bounds = (request.start_key, request.end_key)
        region = peer.region
        index = peer.applied.index
        collected_ts = peer.applier.collected_ts
        if index < request.at_least_applied_index:
            raise Busy(f"region {region.region_id} has applied {index} of {request.at_least_applied_index} entries")
        if intersection(*bounds, region.start_key, region.end_key) != bounds:
            raise EpochNotMatch(f"region {region.region_id} does not cover the range")
        snapshot = self._db.snapshot()

        def read() -> ChecksumPage:
            with snapshot:
                view = region_view(snapshot, region)
                reader = ChecksumReader(self._db, snapshot.sequence, view, request.read_ts, request.expired_ms)
                return reader.page(*bounds)

        page = await self._in_thread(read, ThreadPool.JOBS)
        return admin_pb2.RangeChecksumResponse(
            **asdict(page), applied_index=index, collected_ts=collected_ts, time_ms=self._clock.time_ms()
        )

    async def ReachStore(self, request: admin_pb2.ReachStoreRequest, context: Any) -> admin_pb2.ReachStoreResponse:
        """Check that this store can connect to another one at the given address."""
        async with PeerStores(tls=self._tls).at(request.address) as other:
            store_id = (await other.execution_status(brief=True)).store_id
        if store_id != request.store_id:
            raise PreconditionFailed(f"store {store_id} answers at {request.address}")
        return admin_pb2.ReachStoreResponse()

    async def Usage(self, request: admin_pb2.UsageRequest, context: Any) -> admin_pb2.UsageResponse:
        regions = [self._router.hosted(region_id).region for region_id in request.region_ids]
        now_ms = self._store.timestamps.now_ms()
        return await self._in_thread(lambda: estimate_usage(self._db, regions, request, now_ms), ThreadPool.CLIENTS)

    async def _view_at_index(
        self, peer: StorePeer, index: int, timeout_s: float
    ) -> tuple[Region, ApplyState, Snapshot]:
        """Wait until the log is applied exactly up to `index`. Return the region, its apply state and a snapshot."""
        reached: asyncio.Future[tuple[Region, ApplyState, Snapshot]] = asyncio.get_running_loop().create_future()

        def look() -> None:
            if not reached.done():
                reached.set_result((peer.region, peer.applied, self._db.snapshot()))

        peer.at_index(index, look)
        try:
            async with asyncio.timeout(timeout_s):
                return await reached
        except TimeoutError:
            raise DeadlineExceeded(f"region {peer.region_id} has not come to entry {index}") from None

    async def Expiries(self, request: admin_pb2.ExpiriesRequest, context: Any) -> admin_pb2.ExpiriesResponse:
        """List the keys with a time to live in one page of a range, and among some single keys."""
        if len(request.more_keys) > MORE_KEYS_MAX:
            raise UsageError(f"a request has at most {MORE_KEYS_MAX:,} single keys, not {len(request.more_keys):,}")
        region, low, high = await self._readable(request)
        ranges = [(low, high), *((key, key + b"\0") for key in request.more_keys if region.contains(key))]
        listed = await self._in_thread(
            lambda: [expiries(self._db, *bounds, request.read_ts or TS_MAX) for bounds in ranges], ThreadPool.CLIENTS
        )
        _, end_of_page = listed[0]  # The first listing is that of the range, and the others are of the single keys.
        response = admin_pb2.ExpiriesResponse(next_key=end_of_page, covers_more_keys=True)
        for (first, _), (found, next_key) in zip(ranges, listed, strict=True):
            self._check_kept(request.region_id, first, next_key, request.read_ts)
            response.found.extend(admin_pb2.Expiry(key=key, expires_at_ms=at_ms) for key, at_ms in found)
        return response

    def _check_kept(self, region_id: int, low: bytes, high: bytes, timestamp: int) -> None:
        """Refuse a listing of [low, high) at `timestamp` if garbage collection may have removed versions that it needs.

        The get in `_readable` checks only the first key, whose versions may have been kept longer for a watcher.
        """
        applier = self._router.hosted(region_id).applier
        collected_ts = highest_in(low, high, applier.collected)
        if 0 < timestamp < collected_ts:
            raise PreconditionFailed(f"timestamp {timestamp} is too old: versions before {collected_ts} may be gone")

    async def ExplainGet(self, request: admin_pb2.ExplainGetRequest, context: Any) -> admin_pb2.ExplainGetResponse:
        return await explain_get(
            self._router, self._store.admission, self._store.runtime.tracers, request.region_id, request.key
        )

    async def Measure(self, request: admin_pb2.MeasureRequest, context: Any) -> admin_pb2.MeasureResponse:
        """Start a profile if `for_ms` is set. Otherwise stop it, and return its times."""
        if request.for_ms:
            self._stages.start()
            for_s = min(request.for_ms / 1000, MEASURE_S_MAX)
            self._measure_timer = asyncio.get_running_loop().call_later(for_s, self._stages.stop)
            return admin_pb2.MeasureResponse()
        if self._measure_timer is not None:
            self._measure_timer.cancel()
        response = admin_pb2.MeasureResponse()
        for (verb, name), stage in self._stages.stop().items():
            response.stages.add(
                verb=verb,
                stage=name,
                operations=stage.operations,
                elapsed_ns=stage.elapsed_ns,
                processor_ns=stage.processor_ns,
            )
        return response

    async def _readable(self, request: admin_pb2.ExpiriesRequest) -> tuple[Region, bytes, bytes]:
        """Return the region and its part of the range, once nothing more can commit there at or below `read_ts`."""
        region = self._router.hosted(request.region_id).region
        low = max(request.start_key, region.start_key)
        # An ordinary get gives that guarantee: it waits for the earlier writes, and makes later ones commit above it.
        group = commands_for(region, self._router.store_id, pack_gets([low]))
        group.read_ts = request.read_ts
        group.answer_bytes_max = 1  # The value is not needed.
        await outcome_of(
            lambda done: self._store.admission.submit(group, lambda _request, error, *_: done(error, None))
        )
        ends = [end for end in (request.end_key, region.end_key) if end]  # An empty end means no bound.
        return region, low, min(ends, default=b"")

    async def Stats(self, request: diagnostics_pb2.StatsRequest, context: Any) -> diagnostics_pb2.StatsResponse:
        return stats_to_pb(self._stats())

    async def HotKeys(self, request: diagnostics_pb2.HotKeysRequest, context: Any) -> diagnostics_pb2.HotKeysResponse:
        return await hot_keys(self._store.activity, self._router, request)

    async def SlowRequests(
        self, request: diagnostics_pb2.SlowRequestsRequest, context: Any
    ) -> diagnostics_pb2.SlowRequestsResponse:
        return slow_requests(self._store.activity, self._store.meter)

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
        return execution_status(self._store, self._link, self._tls, request)

    async def ExportSnapshot(
        self, request: admin_pb2.ExportSnapshotRequest, context: Any
    ) -> AsyncIterator[raft_pb2.SnapshotChunk]:
        """Stream the snapshot that Raft would send.

        It comes from the leader, and is consistent at its applied index.
        """
        store = self._store
        try:
            peer = self._router.leading(request.region_id)
            directory = store.exports.folder.new_path(peer.region_id, peer.applied.index)
            view, region, applied = self._db.snapshot(), peer.region, peer.applied
            try:
                manifest = await self._in_thread(
                    lambda: export_region(self._db, store.storage.files, directory, view, region, applied),
                    ThreadPool.JOBS,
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
                data = memoryview(store.storage.files.map_file(os.path.join(directory, file.name)))
                for offset in range(0, file.size, CHUNK_BYTES):
                    chunk = bytes(data[offset : offset + CHUNK_BYTES])
                    yield raft_pb2.SnapshotChunk(file=file.name, data=chunk, crc32c=crc32c(chunk))
        finally:
            store.exports.folder.remove(directory)
