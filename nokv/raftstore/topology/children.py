"""Starts the replicas of the regions that splits create, and tracks the ranges whose split this store has missed.

A store can learn of a split in three ways:

- From the log. Applying the split creates the child, in one batch with the parent's new range (applier.py).
- From a snapshot of the parent that was taken after the split. The rest of the parent's old range is then a *gap* on
  this store. Replicas that belong in a gap are new, and get their own snapshot.
- Not at all, because the parent's replica was removed before it reached the split. Its whole range is then a gap.

This module also keeps the vote requests that arrive before a child has started. plan.py computes the descriptors.
Everything runs on one thread.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from nokv.errors import Busy, ReadOnly
from nokv.raft import Message
from nokv.region import Region, RegionState

if TYPE_CHECKING:
    from nokv.raftstore.garbage import GarbageCollector
    from nokv.raftstore.hosting.replicas import Replicas
    from nokv.raftstore.replica.peer import StorePeer
    from nokv.raftstore.runtime import StoreContext

__all__ = ["Children"]

logger = logging.getLogger("nokv.raftstore")

EARLY_MAX = 256


class Children:
    def __init__(
        self,
        store: StoreContext,
        replicas: Replicas,
        garbage: GarbageCollector,
        *,
        has_ended: Callable[[int], bool],
        settled: Callable[[int], None],
    ) -> None:
        self._store = store
        self._replicas = replicas
        self._garbage = garbage
        self._has_ended = has_ended
        self._settled = settled
        self._early: dict[int, Message] = {}  # region id -> the newest vote request for it
        self._gaps = {gap.region_id: gap for gap in store.meta.gaps()}

    def begin(self, parent: StorePeer, child: Region) -> None:
        """Start the local replica of `child`, which a split in the parent's log has just created."""
        store, own = self._store, child.peer_on(self._store.store_id)
        early = self._early.pop(child.region_id, None)
        store.router.came_out(parent.region_id, child.region_id)
        if own is None or self._has_ended(child.region_id):
            return
        if store.removed.has(child.region_id, own.peer_id):  # this is a replay, and the replica was removed later
            store.removed.clear(child)
            return
        found = store.router.find(child.region_id)
        if found is not None and found.hosted:
            return
        self._replicas.drop_empty_peer(child.region_id)  # a message may have created it before the split was applied
        self._settled(child.region_id)
        self._replicas.open_peer(child)
        peer = store.router.find(child.region_id)
        if peer is None:
            return
        self._garbage.split(parent, peer)
        if parent.is_leader and len(child.peers) > 1:
            store.host.tell_commit(parent.region_id)  # the child's other replicas can vote once they apply the split
            # Its clients need not wait for an election timeout.
            store.host.campaign(child.region_id, "a split has created the region")
        if early is not None and early.to == peer.peer_id:
            store.host.step(child.region_id, early)
        self.save_soon()

    def save_soon(self) -> None:
        """Flush the engine in the background after a split or a merge.

        Until a split is flushed, the child can be recovered only from the parent's log. In the same way, a merge
        depends on the logs of both regions.
        """

        def done(_result: object, error: BaseException | None) -> None:
            if isinstance(error, (Busy, ReadOnly)):
                logger.warning("the store cannot flush after a split or merge: %s", error)
            elif error is not None:
                raise error

        self._store.background(self._store.db.flush, done)

    def depend_on(self, region_id: int) -> bool:
        """Return True if this region has children that only its log could recreate after a crash now."""
        store = self._store
        return any(store.meta.flushed_applied(child.region_id) is None for child in store.router.out_of(region_id))

    def vote_asked(self, region_id: int, message: Message) -> None:
        """Keep a vote request for a replica that does not exist yet, because a split may be about to create it."""
        self._early.pop(region_id, None)
        self._early[region_id] = message
        if len(self._early) > EARLY_MAX:
            del self._early[next(iter(self._early))]

    # -- gaps ---------------------------------------------------------------------------------------------------------
    def gap_after(self, before: Sequence[Region], after: Region) -> Region | None:
        """Return the gap that results when a snapshot replaces the regions `before` with `after`.

        The result includes the region's earlier gap. Return None if no new range is given up. The gap is always above
        `after`, because a region keeps the lower part in a split.
        """
        if not before or not after.end_key:
            return None
        end = _furthest(region.end_key for region in before)
        if end == after.end_key or (end and end < after.end_key):
            return None
        known = self._gaps.get(after.region_id)
        if known is not None:
            end = _furthest((end, known.end_key))
        return Region(after.region_id, after.end_key, end, after.epoch, state=RegionState.TOMBSTONE)

    def leaves(self, region: Region) -> None:
        """Durably record the range of a lagging replica as a gap, because the replica is no longer a member.

        `region` is the replica's own, outdated descriptor.
        """
        known = self._gaps.get(region.region_id)
        end = region.end_key if known is None else _furthest((region.end_key, known.end_key))
        gap = Region(region.region_id, region.start_key, end, region.epoch, state=RegionState.TOMBSTONE)
        self._store.meta.save_gap(gap)
        self._gaps[gap.region_id] = gap

    def gap_made(self, gap: Region) -> None:
        """Register a gap whose record has just become durable, and delete the data in it."""
        self._gaps[gap.region_id] = gap
        self.clear_gaps()

    def clear_gaps(self) -> None:
        """Schedule the deletion of the data in the gaps that belongs to no local replica."""
        for gap in self._gaps.values():
            self._store.removed.clear(gap)

    def forget_gaps(self) -> None:
        """Forget all gaps, because this directory is an older copy and may not know of replicas created in them."""
        if self._gaps:
            self._store.meta.delete_gaps(list(self._gaps))
            self._gaps.clear()

    def is_new(self, region: Region) -> bool:
        """Return True if it is certain that no local replica of the region has forgotten a vote or an entry."""
        raftlog, region_id = self._store.raftlog, region.region_id
        if region_id in raftlog.damaged() or (raftlog.has_group(region_id) and raftlog.group(region_id).last_index()):
            return False
        return any(gap.contains(region.start_key) for gap in self._gaps.values())


def _furthest(ends: Iterable[bytes]) -> bytes:
    """Return the greatest of these range ends. An empty end is greater than every key."""
    found = list(ends)
    return b"" if b"" in found else max(found)
