"""Rebuilds a region from a surviving replica, when a majority of its voters is permanently lost.

Raft cannot make this decision, because it is unknown what the lost voters had acknowledged. An operator makes it, and
the rooted log records it (`nokv/operator/recovery.py`). This module then makes the directory match that record. The old
replicas apply their whole logs, committed or not, so that as little as possible is lost. Each recovered region starts a
new log on the resulting data. Its range may differ from theirs, because this store may have missed splits and merges.

The functions are synchronous, and work on the directory of a stopped store.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import reduce

from nokv._ext.base.batch import WriteBatch
from nokv.engine.db import DB
from nokv.errors import Corruption
from nokv.multiraft.raftlog import RaftLog
from nokv.mvcc import MvccReader
from nokv.mvcc.locks import LockedKeys
from nokv.raftstore.data.views import region_view
from nokv.raftstore.meta import undated
from nokv.raftstore.meta.collected import collected_key, encode_collected, kept_key
from nokv.raftstore.meta.former_replicas import LostReplicas
from nokv.raftstore.meta.localmeta import ApplyState, LocalMeta, versions_record
from nokv.raftstore.plans.merge import MergeEntry
from nokv.raftstore.plans.rebuild import LossReason, LostReplica
from nokv.raftstore.plans.split import members_of
from nokv.raftstore.replica.applier import Applier
from nokv.region import Peer, Region, RegionState

__all__ = ["RegionLeft", "Replayed", "adopt_regions", "regions_left", "replay_logs"]

TERM_JUMP = 1_000_000
"""The increase of the Raft term. Coordinators ignore a leader whose term is below that of the lost one."""
REPLAY_BYTES = 4 << 20
PROBE_BYTES = 64 << 10


@dataclass(frozen=True, slots=True)
class RegionLeft:
    """A replica as it is stored in a directory.

    `last_index` is the end of its log, from which a recovered region continues. `forgot` is the reason why the replica
    does not vote, or "" if it does.
    """

    region: Region
    peer: Peer
    applied_index: int
    last_index: int
    last_term: int
    forgot: str = ""


def _log_end(log: RaftLog, region_id: int, applied: ApplyState) -> tuple[int, int] | None:
    """Return the (index, term) of the last entry, or None if the log is damaged or does not continue the data."""
    if not log.has_group(region_id):
        return None
    try:
        group = log.group(region_id)
    except Corruption:
        return None
    last = group.last_index()
    if not group.first_index() - 1 <= applied.index <= last or group.term(applied.index) != applied.term:
        return None
    return last, group.term(last)


def regions_left(db: DB, store_id: int) -> list[RegionLeft]:
    """Return every replica in the directory, including lost ones."""
    meta = LocalMeta.find(db)
    if meta is None:
        return []
    log = RaftLog.open(db._wal)
    lost = {replica.region_id: replica for replica in meta.lost_replicas()}
    found = []
    for region in meta.regions():
        own, applied = region.peer_on(store_id), meta.applied(region.region_id)
        if own is None or applied is None:
            continue
        end = _log_end(log, region.region_id, applied) or (applied.index, applied.term)
        why = lost.get(region.region_id)
        forgot = why.reason.text if why is not None and why.peer_id == own.peer_id else ""
        found.append(RegionLeft(region, own, applied.index, *end, forgot))
    return found


def adopt_regions(
    db: DB, store_id: int, regions: Sequence[Region], neighbours: Sequence[Region], lost_starts: Mapping[int, int]
) -> None:
    """Replace the local replicas in the ranges of `regions` with these, whose only peers are on this store.

    `neighbours` are the other regions in the replaced replicas, which the store rebuilds from their leaders.
    `lost_starts` has the incarnations below which stores are refused. The change is durable on return, and safe to
    repeat. Raises Corruption if a region cannot be read afterwards.
    """
    meta = LocalMeta(db)
    for lost_store, incarnation in lost_starts.items():
        meta.save_start(lost_store, incarnation)
    # A replica that applies uncommitted entries must never vote again, even if this function is interrupted.
    used = [one.region for one in regions_left(db, store_id) if any(map(one.region.overlaps, regions))]
    for region in (*used, *neighbours):
        if (own := region.peer_on(store_id)) is not None:
            LostReplicas(meta).add(LostReplica(region.region_id, own.peer_id, LossReason.OLDER))
    log = RaftLog.open(db._wal)
    replayed = _Replay(db, log, store_id, regions).run(used)
    for region, applier in replayed:
        _cut_range_records(db, applier, [one for one in regions if one.overlaps(region)])
    db.flush()
    for region in (*regions, *(region for region, _ in replayed)):
        log.remove(region.region_id)
    rebuilt = {region.region_id for region in neighbours if region.peer_on(store_id) is not None}
    with meta.durably() as batch:
        for region, _ in replayed:
            _end_replica(meta, batch, region)
        for region_id in {region.region_id for region in (*used, *regions)} - rebuilt:
            meta.forget_lost(batch, region_id)
        for region in regions:
            _begin_replica(meta, batch, region, [applier for old, applier in replayed if old.overlaps(region)])
    db.flush()
    for region in regions:
        reader = MvccReader(region_view(db, region), LockedKeys())
        reader.scan(region.start_key, region.end_key, bytes_max=PROBE_BYTES, committed_only=True, families=True)


@dataclass(frozen=True, slots=True)
class Replayed:
    """The replicas of a directory once their whole logs are applied, and the newest timestamp in them."""

    regions: list[Region]
    max_ts: int
    was_alone: bool
    """True if every log is intact and no other store had a vote, so that nothing can have been committed elsewhere."""


def replay_logs(db: DB, store_id: int) -> Replayed:
    """Apply all logs to their ends. The store must never run on the result, because some entries may be uncommitted."""
    meta = LocalMeta(db)
    log, before = RaftLog.open(db._wal), meta.regions()
    states = {region.region_id: meta.applied(region.region_id) for region in before}
    is_intact = all(state is not None and _log_end(log, region_id, state) for region_id, state in states.items())
    replayed = _Replay(db, log, store_id, [Region(0)]).run(before)
    regions = [region for region, _ in replayed]
    has_others = any(region.voter_stores() != {store_id} or region.former_voters for region in (*before, *regions))
    max_ts = max((applier.state.max_ts for _, applier in replayed), default=0)
    return Replayed(regions, max_ts, is_intact and not has_others and not meta.lost_replicas())


class _SourceMissing(Exception):
    """A log merges a region that is not a part of the recovery, so the rest of that log cannot be applied."""


class _Replay:
    """Applies the logs of replicas to their ends, and those of the children that their splits create in `wanted`."""

    def __init__(self, db: DB, log: RaftLog, store_id: int, wanted: Sequence[Region]) -> None:
        self._db = db
        self._meta = LocalMeta(db)
        self._log = log
        self._store_id = store_id
        self._wanted = wanted
        self._locked_keys = LockedKeys()
        self._locked_keys.load(db)
        self._waiting: list[int] = []
        self._appliers: dict[int, Applier] = {}

    def run(self, replicas: Sequence[Region]) -> list[tuple[Region, Applier]]:
        """Return the replicas that exist afterwards, with their appliers."""
        self._waiting = [region.region_id for region in replicas]
        self._apply_waiting()
        return [(applier.region, applier) for applier in self._appliers.values() if applier.region is not None]

    def _apply_waiting(self) -> None:
        while self._waiting:
            with suppress(_SourceMissing):
                self._apply_log(self._waiting.pop())

    def _apply_log(self, region_id: int) -> None:
        region, state = self._meta.region(region_id), self._meta.applied(region_id)
        own = None if region is None else region.peer_on(self._store_id)
        if own is None or state is None or region_id in self._appliers:
            return
        applier = self._appliers[region_id] = Applier(
            self._db,
            self._meta,
            region_id,
            own.peer_id,
            region,
            state,
            lambda _: state.conf_state,
            self._locked_keys,
            self._source_of,
        )
        last_index, _ = _log_end(self._log, region_id, state) or (0, 0)
        index = state.index + 1
        while index <= last_index:
            entries = self._log.group(region_id).entries(index, last_index + 1, REPLAY_BYTES)
            done = applier.apply(list(entries))
            index += len(entries) - len(done.rest)
            self._waiting += [one.child.region_id for one in done.splits if any(map(one.child.overlaps, self._wanted))]

    def _source_of(self, step: MergeEntry) -> Applier:
        source_id = step.merge.source_id
        if source_id in self._waiting:
            self._waiting.remove(source_id)
            self._apply_log(source_id)
        elif source_id not in self._appliers:
            self._apply_waiting()  # A split in another log may create the source.
        if source_id not in self._appliers or self._appliers[source_id].frozen is None:
            raise _SourceMissing
        return self._appliers.pop(source_id)


def _cut_range_records(db: DB, applier: Applier, regions: Sequence[Region]) -> None:
    """Cut the replica's range deletes and range locks at the borders of `regions`, as a split does."""
    batch = WriteBatch()
    for border in sorted({key for region in regions for key in (region.start_key, region.end_key) if key}):
        applier.cut_ranges(border, batch)
    if len(batch):
        db.write(batch, log=False)


def _end_replica(meta: LocalMeta, batch: WriteBatch, region: Region) -> None:
    meta.put_region(batch, replace(region, state=RegionState.TOMBSTONE))
    meta.delete_applied(batch, region.region_id)
    meta.put_frozen(batch, region.region_id, None)
    for epoch, _ in meta.events(region.region_id):
        meta.delete_event(batch, region.region_id, epoch)


def _begin_replica(meta: LocalMeta, batch: WriteBatch, region: Region, sources: Sequence[Applier]) -> None:
    """Add the records of a replica that keeps all promises which its `sources` have made to readers."""
    state = ApplyState(
        index=max(one.state.index for one in sources) + 1,
        term=max(one.state.term for one in sources) + TERM_JUMP,
        max_ts=max(one.state.max_ts for one in sources),
        from_snapshot=True,
        conf_state=members_of(region),
        undated=reduce(undated.joined, (one.state.undated for one in sources)),
    )
    meta.put_region(batch, region)
    meta.forget_merge(batch, region.region_id)  # The directory may have a merge that the rooted log has missed.
    meta.put_applied(batch, region.region_id, state)
    if collected_ts := max(one.collected_ts for one in sources):
        batch.put(collected_key(region.region_id), encode_collected(collected_ts), meta.family)
    if any(one.kept for one in sources):  # The record may name keys that another source has swept further.
        batch.delete(kept_key(region.region_id), meta.family)
    if any(one.counts_versions for one in sources):
        batch.put(*versions_record(region.region_id, True), meta.family)
