"""Answers the call RangeChecksum."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import asdict
from typing import TYPE_CHECKING

from nokv.errors import Busy, EpochNotMatch
from nokv.keyspace import intersection
from nokv.pb import admin_pb2
from nokv.raftstore.data.checksum import ChecksumPage, ChecksumReader
from nokv.raftstore.data.views import region_view

if TYPE_CHECKING:
    from nokv.raftstore.store import RegionStore

__all__ = ["range_checksum"]


async def range_checksum(
    store: RegionStore,
    request: admin_pb2.RangeChecksumRequest,
    in_thread: Callable[[Callable[[], ChecksumPage]], Awaitable[ChecksumPage]],
) -> admin_pb2.RangeChecksumResponse:
    """Return the checksums of the range's first page. Raises Busy if the replica is behind."""
    peer, bounds = store.router.hosted(request.region_id), (request.start_key, request.end_key)
    region, index, collected_ts = peer.region, peer.applied.index, peer.applier.collected_ts
    if index < request.at_least_applied_index:
        raise Busy(f"region {region.region_id} has applied {index} of {request.at_least_applied_index} entries")
    if intersection(*bounds, region.start_key, region.end_key) != bounds:
        raise EpochNotMatch(f"region {region.region_id} does not cover the range")
    snapshot = store.db.snapshot()

    def read() -> ChecksumPage:
        with snapshot:
            view = region_view(snapshot, region)
            return ChecksumReader(store.db, snapshot.sequence, view, request.read_ts, request.expired_ms).page(*bounds)

    page = await in_thread(read)
    return admin_pb2.RangeChecksumResponse(
        **asdict(page), applied_index=index, collected_ts=collected_ts, time_ms=store.clock.time_ms()
    )
