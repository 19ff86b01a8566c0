"""The key ranges that have left this store: removed replicas and gaps. Their data is deleted with range deletes.

The data of a removed replica becomes an outdated range, and is deleted only by `give_up`. Every other deletion here
clears what neither a replica nor an outdated range owns, and so merely completes one that a crash has interrupted.

A store usually learns of a split from the parent's log, which creates the child. Otherwise it is left with a *gap*:

- After a snapshot of the parent that was taken after the split, the rest of the parent's old range is a gap.
- If the parent's replica was removed before it reached the split, its whole range is a gap.

Replicas that belong in a gap are new, and get their own snapshot. Until then the old data stays as an outdated range
(outdated.py). The tombstone of a removed replica is permanent. Stopping the replica is the job of hosting/replicas.py.
Everything runs on one thread.

A *tombstone* is the stored descriptor of a removed replica, which keeps that peer from being created again.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from nokv._ext.base.batch import WriteBatch
from nokv.cluster.keyspace import KeyRange
from nokv.cluster.multiraft.raftlog import RaftLog
from nokv.cluster.raftstore.data.outdated import OutdatedChange, OutdatedRanges, key_ranges, without
from nokv.cluster.raftstore.data.views import region_ranges
from nokv.cluster.raftstore.meta.collected import removed_records
from nokv.cluster.raftstore.meta.localmeta import LocalMeta
from nokv.engine import server_api
from nokv.engine.db import DB
from nokv.rpc.region import Peer, Region, RegionState


class RemovedReplicas:
    """The tombstones of a store's replicas, and the ranges whose data is still to be deleted."""

    def __init__(self, store_id: int, db: DB, meta: LocalMeta, outdated: OutdatedRanges) -> None:
        self._store_id = store_id
        self._db = db
        self._meta = meta
        self._outdated = outdated
        self._tombstones: dict[int, Region] = {}  # by region id
        self._clearing: list[KeyRange] = []  # the ranges that the next `tick` deletes
        self.removals = 0
        """The number of replicas that were removed since the store started."""

    def found(self, tombstone: Region, *, clear: bool) -> None:
        """Register a tombstone that is already stored. With `clear`, also call that method for it."""
        self._tombstones[tombstone.region_id] = tombstone
        if clear:
            self.clear(tombstone)

    def add(self, region: Region, peer_id: int, kept: OutdatedChange, batch: WriteBatch) -> None:
        """Write `batch`, with the tombstone of a removed replica and the records that keep its data.

        Like that data, the batch is not logged, so a crash before the next flush brings the replica back.
        """
        region_id = region.region_id
        tombstone = replace(region, state=RegionState.TOMBSTONE, peers=(Peer(peer_id, self._store_id),))
        self._meta.put_region(batch, tombstone)
        self._meta.delete_applied(batch, region_id)
        self._meta.put_frozen(batch, region_id, None)  # This deletes the record of a merge in progress.
        self._meta.put_records(batch, removed_records(self._db, region_id))
        kept.add_to(batch)
        self._db.write(batch, log=False)
        self._outdated.commit(kept)
        self.found(tombstone, clear=False)
        self.removals += 1

    def give_up(self, ranges: list[KeyRange]) -> None:
        """Delete the outdated data in these ranges, because other stores have confirmed that they have them."""
        change = self._outdated.plan(given_up=ranges)
        if change.rows:
            before = key_ranges(outdated.region for outdated in self._outdated)
            batch = WriteBatch()
            change.add_to(batch)
            self._db.write(batch, log=False)  # A crash undoes this and the deletion together, or neither.
            self._outdated.commit(change)
            self._clearing += before
            self.tick()

    def clear(self, region: Region) -> None:
        """Schedule the deletion of the data in the region's range, except where it is owned or outdated by then."""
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
        kept = [*self._meta.regions(), *(outdated.region for outdated in self._outdated)]  # lost replicas too
        spans = without(self._clearing, key_ranges(kept))
        regions = (Region(region_id=0, start_key=low, end_key=high) for low, high in spans)
        server_api.clear_ranges(self._db, [one for region in regions for one in region_ranges(self._db, region)])
        self._clearing.clear()


class Gaps:
    """The ranges whose split this store has missed, by the id of the region that gave them up."""

    def __init__(self, meta: LocalMeta, raftlog: RaftLog, removed: RemovedReplicas) -> None:
        self._meta = meta
        self._raftlog = raftlog
        self._removed = removed
        self._gaps = {gap.region_id: gap for gap in meta.gaps()}
        self.awaited = set(self._gaps)
        """The ids of the regions whose replicas may still have to arrive in a gap. control/stale_peers.py finds out."""

    def after_snapshot(self, before: Sequence[Region], after: Region) -> Region | None:
        """Return the gap that results when a snapshot replaces the regions `before` with `after`.

        The result includes the region's earlier gap. Return None if no new range is given up. The gap is always above
        `after`, because a region keeps the lower part in a split.
        """
        if not before or not after.end_key:
            return None  # Nothing was here before, or no key is above `after`.
        end = _furthest(region.end_key for region in before)
        if end == after.end_key or (end and end < after.end_key):
            return None  # `after` reaches at least as far as the regions that it replaces.
        known = self._gaps.get(after.region_id)
        if known is not None:
            end = _furthest((end, known.end_key))
        return Region(after.region_id, after.end_key, end, after.epoch, state=RegionState.TOMBSTONE)

    def add_range(self, region: Region) -> None:
        """Durably record the range of a lagging replica as a gap, because the replica is no longer a member.

        `region` is the replica's own, outdated descriptor.
        """
        known = self._gaps.get(region.region_id)
        end = region.end_key if known is None else _furthest((region.end_key, known.end_key))
        gap = Region(region.region_id, region.start_key, end, region.epoch, state=RegionState.TOMBSTONE)
        self._meta.save_gap(gap)
        self._gaps[gap.region_id] = gap

    def add(self, gap: Region) -> None:
        """Register a gap whose record has just become durable."""
        self._gaps[gap.region_id] = gap
        self.awaited.add(gap.region_id)

    def clear(self) -> None:
        """Schedule the deletion of the data in the gaps that is neither owned nor outdated."""
        for gap in self._gaps.values():
            self._removed.clear(gap)

    def forget(self) -> None:
        """Forget all gaps, because this directory is an older copy and may not know of replicas created in them."""
        if self._gaps:
            self._meta.delete_gaps(list(self._gaps))
            self._gaps.clear()

    def is_new(self, region: Region) -> bool:
        """Return True if it is certain that no local replica of the region has forgotten a vote or an entry."""
        raftlog, region_id = self._raftlog, region.region_id
        # A log with entries, or a damaged one, shows that a replica has been here.
        if region_id in raftlog.damaged() or (raftlog.has_group(region_id) and raftlog.group(region_id).last_index()):
            return False
        return any(gap.contains(region.start_key) for gap in self._gaps.values())


def _furthest(ends: Iterable[bytes]) -> bytes:
    """Return the greatest of these range ends. An empty end is greater than every key."""
    found = list(ends)
    return b"" if b"" in found else max(found)
