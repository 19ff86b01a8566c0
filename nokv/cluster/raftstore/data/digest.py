"""The digest of a region's visible data. Replicas at the same applied index have the same digest."""

import hashlib
from dataclasses import dataclass

from nokv._ext.cluster.mvcc import Lifetimes, pack_pairs_for_digest
from nokv.cluster.keyspace import HISTORY_KEY
from nokv.cluster.mvcc import MvccReader
from nokv.cluster.mvcc.locks import LockedKeys
from nokv.cluster.mvcc.view import ReadView
from nokv.cluster.raftstore.data.views import region_view
from nokv.cluster.timestamps import physical_ms
from nokv.rpc.region import Region

_PAGE_BYTES = 128 << 10
"""A page is read under the GIL, for which the store's event loop waits."""


@dataclass(frozen=True, slots=True)
class RegionDigest:
    digest: str
    keys: int
    bytes: int


def region_digest(view: ReadView, region: Region, max_ts: int) -> RegionDigest:
    """Hash every visible pair of the region, of all families (docs/internals/formats/region_digest.md).

    `view` must not change during the call. `max_ts` comes from the apply state, and decides what has expired.
    """
    reader, lifetimes = MvccReader(region_view(view, region), LockedKeys()), Lifetimes(physical_ms(max_ts))
    state = hashlib.sha256()
    keys = size = 0
    start, more = region.start_key, True
    while more:
        pairs, more = reader.scan(
            start, region.end_key, bytes_max=_PAGE_BYTES, committed_only=True, families=True, lifetimes=lifetimes
        )
        state.update(pack_pairs_for_digest(pairs))
        sizes = [len(key) + len(value) for key, value in pairs if key != HISTORY_KEY]  # No program has written it.
        keys += len(sizes)
        size += sum(sizes)
        if pairs:
            start = pairs[-1][0] + b"\x00"
    return RegionDigest(f"sha256:{state.hexdigest()}", keys, size)
