"""Frees a store's disk space when a client calls `compact()`. It runs on the store's event loop."""

from collections.abc import Callable
from functools import partial

from nokv.cluster.raftstore.data.views import region_ranges
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.cluster.raftstore.runtime import ThreadPool
from nokv.cluster.raftstore.store import RegionStore
from nokv.cluster.raftstore.tasks import outcome_of
from nokv.engine.db import DB
from nokv.rpc.region import Region

PASSES_MAX = 3
"""Regions that change in each of these passes are left to the sweeps in the background."""


async def compact(store: RegionStore, start: bytes, end: bytes) -> None:
    """Sweep the replicas that overlap the raw range [start, end) up to the safe point, then compact its tables."""
    span = Region(0, start, end)
    swept: set[tuple[int, int]] = set()  # A split or a merge ends a sweep early, and changes the range's version.
    for _ in range(PASSES_MAX):
        for peer in store.hosted():
            version = (peer.region_id, peer.region.epoch.version)
            if peer.hosted and peer.region.overlaps(span) and version not in swept:
                swept.add(version)
                await outcome_of(partial(_sweep, store, peer))
    work = partial(_compact, store.storage.db, span)
    await outcome_of(
        lambda done: store.runtime.background(work, lambda result, error: done(error, result), ThreadPool.JOBS)
    )
    store.cut_logs()


def _sweep(store: RegionStore, peer: StorePeer, done: Callable[[None, None], None]) -> None:
    store.garbage.sweep_now(peer, partial(done, None, None))


def _compact(db: DB, span: Region) -> None:
    if not span.start_key and not span.end_key:
        db.compact()
        return
    for name, low, high in region_ranges(db, span):
        db.family(name).compact(low, high)
