"""Keeps the tombstones of replicas that were removed from this store, and deletes their data with range deletes.

A tombstone is permanent. Stopping the replica is the job of replicas.py. Everything runs on one thread.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from nokv.keyspace import KeyRange, complement
from nokv.raftstore.data.views import region_ranges
from nokv.raftstore.meta.collected import removed_records
from nokv.region import Peer, Region, RegionState

if TYPE_CHECKING:
    from nokv.engine.db import DB
    from nokv.raftstore.meta.localmeta import LocalMeta

__all__ = ["RemovedReplicas"]


class RemovedReplicas:
    def __init__(self, store_id: int, db: DB, meta: LocalMeta) -> None:
        self._store_id = store_id
        self._db = db
        self._meta = meta
        self._tombstones: dict[int, Region] = {}
        self._clearing: list[KeyRange] = []

    def found(self, tombstone: Region, *, clear: bool) -> None:
        """Register a tombstone that is already stored. With `clear`, also call that method for it."""
        self._tombstones[tombstone.region_id] = tombstone
        if clear:
            self.clear(tombstone)

    def add(self, region: Region, peer_id: int) -> None:
        """Write the tombstone of a removed replica durably. The next `tick` deletes its data."""
        region_id = region.region_id
        tombstone = replace(region, state=RegionState.TOMBSTONE, peers=(Peer(peer_id, self._store_id),))
        with self._meta.durably() as batch:
            self._meta.put_region(batch, tombstone)
            self._meta.delete_applied(batch, region_id)
            self._meta.put_records(batch, removed_records(self._db, region_id))
        self.found(tombstone, clear=True)

    def clear(self, region: Region) -> None:
        """Schedule the deletion of the data in the region's range, except where a local replica owns it by then."""
        self._clearing.append((region.start_key, region.end_key))

    def has(self, region_id: int, peer_id: int) -> bool:
        """Return True if this peer was removed from the store. A removed peer never comes back."""
        tombstone = self._tombstones.get(region_id)
        return tombstone is not None and tombstone.peer(peer_id) is not None

    def hosted_again(self, region: Region) -> None:
        """Forget the region's tombstone, because the store hosts it again."""
        self._tombstones.pop(region.region_id, None)

    def tick(self) -> None:
        """Delete the removed data. If a crash undoes that, the tombstones and gaps schedule it again."""
        if not self._clearing:
            return
        owned = [(region.start_key, region.end_key) for region in self._meta.regions()]  # with those of lost replicas
        spans = _without(self._clearing, owned)
        self._db._clear_ranges([one for span in spans for one in region_ranges(self._db, Region(0, *span))])
        self._clearing.clear()


def _without(ranges: list[KeyRange], others: list[KeyRange]) -> list[KeyRange]:
    """Return the parts of `ranges` that are in none of `others`."""
    return complement([*complement(ranges), *others])
