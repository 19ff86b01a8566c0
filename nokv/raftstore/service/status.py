"""A store's statistics, for callers that poll several times a second. Nothing is read from disk."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Any

from nokv._platform import resident_bytes
from nokv.pb import admin_pb2

if TYPE_CHECKING:
    from nokv.raftstore.store import RegionStore

__all__ = ["store_metrics"]

LAGS_MAX = 1_000


def store_metrics(store: RegionStore) -> admin_pb2.StoreFigures:
    """Return the store's current statistics."""
    meter, engine = store.meter, store.db.stats()
    return admin_pb2.StoreFigures(
        reads=meter.reads,
        writes=meter.writes,
        latencies_us=meter.latencies_us,
        compacted_bytes=engine["compaction"]["bytes_written"],
        disk_bytes=store.db.table_bytes() + engine["wal"]["bytes"],
        lags=islice(_lags(store), LAGS_MAX),
        **_resources(store.db.path),
    )


def _resources(directory: str) -> dict[str, Any]:
    """Return free disk space and resident memory, each if the system reports it. The kernel answers from memory."""
    found: dict[str, int] = {}
    with suppress(OSError):  # a simulated store has no real directory
        disk = shutil.disk_usage(directory)
        found |= {"disk_free_bytes": disk.free, "disk_size_bytes": disk.total}
    if memory_bytes := resident_bytes():
        found["memory_bytes"] = memory_bytes
    return found


def _lags(store: RegionStore) -> Iterator[admin_pb2.ReplicaLag]:
    """Yield the replicas that lack committed entries. Hibernated regions are skipped, as no live replica lags there."""
    for peer in store.leaders.led():
        if peer.raw.quiet:
            continue
        state = peer.raw.state
        for member in peer.region.peers:
            progress = state.progress.get(member.peer_id)
            if progress is not None and progress.match < state.log.committed:
                entries = state.log.committed - progress.match
                yield admin_pb2.ReplicaLag(region_id=peer.region_id, store_id=member.store_id, entries=entries)
