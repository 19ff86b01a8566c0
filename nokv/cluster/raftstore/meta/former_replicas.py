"""The replicas of a store that do not run any more: those that are lost, and those that were merged away.

A replica is *lost* if its Raft state is missing, outdated or damaged (plans/rebuild.py). In a merge, the *target* takes
over the keys of the *source*. A `Frozen` names both, and the entry at which the source stopped serving.

data/removal.py has the replicas that were removed, and the deletion of their data. Everything runs on one thread.
"""

from collections.abc import Iterator

from nokv._ext.base.batch import WriteBatch
from nokv.cluster.raftstore.meta.localmeta import LocalMeta
from nokv.cluster.raftstore.plans.merge import Frozen
from nokv.cluster.raftstore.plans.rebuild import LostReplica
from nokv.rpc.region import Region

LISTED_MERGES_MAX = 64
"""Maximum number of earlier merges that a snapshot lists."""


class LostReplicas:
    """The lost replicas of one store, by region. Changes are durable on return."""

    def __init__(self, meta: LocalMeta) -> None:
        self._meta = meta
        self._lost = {replica.region_id: replica for replica in meta.lost_replicas()}

    def __len__(self) -> int:
        return len(self._lost)

    def __iter__(self) -> Iterator[LostReplica]:
        return iter(list(self._lost.values()))

    def find(self, region_id: int) -> LostReplica | None:
        return self._lost.get(region_id)

    def is_lost(self, region_id: int, peer_id: int) -> bool:
        """Return True if this peer id is lost, so that it must never vote or answer again."""
        found = self._lost.get(region_id)
        return found is not None and found.peer_id == peer_id

    def add(self, *replicas: LostReplica) -> None:
        """Record lost replicas. A replica that is already lost keeps its first reason, which caused the later ones."""
        news = [replica for replica in replicas if not self.is_lost(replica.region_id, replica.peer_id)]
        if news:
            self._meta.save_lost(news)
            self._lost.update({replica.region_id: replica for replica in news})

    def asked(self, region_id: int, wanted: Region) -> None:
        """Record, before the old peer is removed, that this store wants a new replica of the keys of `wanted`."""
        found = self._lost[region_id]
        if (asked := found.wanting(wanted)) != found:
            self._meta.save_lost([asked])
            self._lost[region_id] = asked

    def settled(self, region_id: int) -> None:
        """Forget a lost replica that needs no further action."""
        if self._lost.pop(region_id, None) is not None:
            self._meta.delete_lost(region_id)

    def settled_by(self, batch: WriteBatch, region_id: int) -> None:
        """Like `settled`, but the change is part of `batch`, and is durable only when that is."""
        if self._lost.pop(region_id, None) is not None:
            self._meta.forget_lost(batch, region_id)


class MergedRegions:
    """The regions that this store has seen being merged into a neighbour."""

    def __init__(self, meta: LocalMeta) -> None:
        self._meta = meta
        self._merged = meta.merged()  # by source: the merge that ended it

    def add(self, merged: Frozen) -> None:
        """Register a merge whose record has been written."""
        self._merged[merged.merge.source_id] = merged

    def target_of(self, source_id: int) -> int:
        return self._merged[source_id].merge.target_id

    def into(self, region_id: int) -> tuple[Frozen, ...]:
        """Return the newest merges into this region. A replica that has missed them learns them from its snapshot."""
        found = [merge for merge in self._merged.values() if merge.merge.target_id == region_id]
        found.sort(key=lambda merge: merge.merge.target_epoch.version)
        return tuple(filter(self.stands, found[-LISTED_MERGES_MAX:]))

    def stands(self, merged: Frozen) -> bool:
        """Return False if this store knows that a recovery has brought the source of the merge back.

        A recovery follows the rooted log, so it undoes a merge that stores had applied but not published. Those stores
        still have its record, and pass it on.
        """
        source = self._meta.region(merged.merge.source_id)
        return source is None or not source.epoch.is_recovered_since(merged.merge.source_epoch)

    def end_of(self, region_id: int) -> tuple[Region, int] | None:
        """Return the last descriptor of a region that was merged away and the id of its target, or None."""
        region = self._meta.region(region_id) if self.has_ended(region_id) else None
        return None if region is None else (region, self.target_of(region_id))

    def has_ended(self, region_id: int) -> bool:
        """Return True if the region was merged away, and no recovery has brought it back."""
        return region_id in self._merged and self.stands(self._merged[region_id])

    def successor_of(self, region_id: int) -> int:
        """Follow the merges that start at this region, and return the id of the last target.

        Return 0 if this store has not seen the region being merged away.
        """
        successor = 0
        while self.has_ended(region_id):
            successor = region_id = self.target_of(region_id)
        return successor
