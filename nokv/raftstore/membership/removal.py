"""Keeps the tombstones of replicas that were removed from this store, and deletes their data in small batches.

A tombstone is permanent. Stopping the replica is the job of replicas.py. Everything runs on one thread.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from nokv._ext.base.batch import WriteBatch
from nokv.raftstore.kv.collected import removed_records
from nokv.raftstore.kv.views import region_ranges
from nokv.region import Peer, Region, RegionState

if TYPE_CHECKING:
    from nokv.engine.db import DB
    from nokv.raftstore.localmeta import LocalMeta

__all__ = ["RemovedReplicas"]

CLEAR_KEYS_PER_TICK = 5_000


class RemovedReplicas:
    def __init__(self, store_id: int, db: DB, meta: LocalMeta) -> None:
        self._store_id = store_id
        self._db = db
        self._meta = meta
        self._tombstones: dict[int, Region] = {}
        self._clearing: list[Region] = []

    def found(self, tombstone: Region, *, clear: bool) -> None:
        """Register a tombstone that is already stored.

        If `clear` is true, delete any data that is left in its range.
        """
        self._tombstones[tombstone.region_id] = tombstone
        if clear:
            self._clearing.append(tombstone)

    def add(self, region: Region, peer_id: int, *, clear: bool = True) -> None:
        """Write the tombstone of a removed replica durably.

        If `clear` is true, later calls of `tick` delete its data.
        """
        region_id = region.region_id
        tombstone = replace(region, state=RegionState.TOMBSTONE, peers=(Peer(peer_id, self._store_id),))
        with self._meta.durably() as batch:
            self._meta.put_region(batch, tombstone)
            self._meta.delete_applied(batch, region_id)
            self._meta.put_records(batch, removed_records(self._db, region_id))
        self.found(tombstone, clear=clear)

    def clear(self, region: Region) -> None:
        """Schedule the deletion of the data in the region's range, which belongs to no local replica."""
        if region not in self._clearing:
            self._clearing.append(region)

    def has(self, region_id: int, peer_id: int) -> bool:
        """Return True if this peer was removed from the store. A removed peer never comes back."""
        tombstone = self._tombstones.get(region_id)
        return tombstone is not None and tombstone.peer(peer_id) is not None

    def hosted_again(self, region: Region) -> None:
        """Stop deleting data in the region's range, because the store hosts it again."""
        self._tombstones.pop(region.region_id, None)
        self._clearing = [removed for removed in self._clearing if not removed.overlaps(region)]

    def tick(self) -> None:
        """Delete one batch of removed data."""
        if not self._clearing:
            return
        batch = WriteBatch()
        for name, start, end in region_ranges(self._db, self._clearing[0]):
            family = None if name == "plain" else self._db.family(name)
            source: Any = self._db if family is None else family
            keys: Iterator[bytes] = source.scan(start, end, values=False, limit=CLEAR_KEYS_PER_TICK - len(batch))
            for key in keys:
                batch.delete(key, family)
            if len(batch) >= CLEAR_KEYS_PER_TICK:
                break
        if len(batch):
            self._db.write(batch, log=False)
        else:
            self._clearing.pop(0)
