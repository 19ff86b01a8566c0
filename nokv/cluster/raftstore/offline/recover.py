"""Rebuilds a region from a surviving replica, when a majority of its voters is permanently lost.

Raft cannot make this decision, because it is unknown what the lost voters had acknowledged. An operator makes it, and
the rooted log records it (`nokv/admin/maintenance/recovery.py`). This module then makes the directory match that
record. The old replicas apply their whole logs, committed or not, so that as little as possible is lost. Each recovered
region starts a new log on the resulting data. Its range may differ from theirs, because this store may have missed
splits and merges. Where the store has no replica any more, an *outdated range* may still supply the data. That is the
data which a former replica has left in the directory (data/outdated.py).

The functions are synchronous, and work on the directory of a stopped store.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import reduce

from nokv._ext.base.batch import WriteBatch
from nokv._ext.cluster.mvcc import encode_write
from nokv.cluster.keyspace import AREA_END, CATALOG_KEY, ID_MAX, Catalog, encode_catalog
from nokv.cluster.multiraft.raftlog import RaftLog
from nokv.cluster.mvcc import FAMILY_LOCK, FAMILY_WRITE, MvccReader
from nokv.cluster.mvcc.locks import KIND_PUT, LockedKeys
from nokv.cluster.raft.types import TERM_JUMP
from nokv.cluster.raftstore.data.outdated import OutdatedRange, OutdatedRanges, key_ranges, without
from nokv.cluster.raftstore.data.views import promoted_families, region_ranges, region_view
from nokv.cluster.raftstore.meta import undated
from nokv.cluster.raftstore.meta.collected import collected_key, encode_collected, has_kept, kept_key
from nokv.cluster.raftstore.meta.former_replicas import LostReplicas
from nokv.cluster.raftstore.meta.localmeta import (
    RAFT_INIT_INDEX,
    RAFT_INIT_TERM,
    ApplyState,
    LocalMeta,
    versions_record,
)
from nokv.cluster.raftstore.offline.bootstrap import SEED_FAMILIES_KEY, SEED_TS
from nokv.cluster.raftstore.plans.merge import MergeEntry
from nokv.cluster.raftstore.plans.rebuild import LossReason, LostReplica
from nokv.cluster.raftstore.plans.split import members_of
from nokv.cluster.raftstore.replica.applier import Applier
from nokv.cluster.raftstore.replica.leftover import REPLAY_BYTES, as_outdated, log_end
from nokv.engine import server_api
from nokv.engine.db import DB
from nokv.rpc.region import EPOCH_JUMP, Peer, Region, RegionState

FAMILY_ID_JUMP = 1 << 22
"""A catalog that is recreated skips this many ids for each recovery, which is more than a cluster uses up."""
PROBE_BYTES = 64 << 10
"""This much of each recovered region is read, so that damage shows before the store starts."""


@dataclass(frozen=True, slots=True)
class RegionLeft:
    """A replica or an outdated range (data/outdated.py) as it is stored in a directory.

    `last_index` is the end of its log, from which a recovered region continues. `forgot` is the reason why the replica
    does not vote, or "" if it does.
    """

    region: Region
    peer: Peer
    applied_index: int
    last_index: int
    last_term: int
    forgot: str = ""
    outdated_ts: int | None = None
    """For an outdated range, which has no log and no vote, the timestamp of the newest commit that it can have."""

    @property
    def is_outdated(self) -> bool:
        return self.outdated_ts is not None


def regions_left(db: DB, store_id: int) -> list[RegionLeft]:
    """Return every replica in the directory, including lost ones, and then its outdated ranges."""
    meta = LocalMeta.find(db)
    if meta is None:
        return []
    log = RaftLog.open(server_api.wal_of(db))
    lost = {replica.region_id: replica for replica in meta.lost_replicas()}
    found = []
    for region in meta.regions():
        own, applied = region.peer_on(store_id), meta.applied(region.region_id)
        if own is None or applied is None:
            continue
        last_index, last_term = log_end(log, region.region_id, applied) or (applied.index, applied.term)
        why = lost.get(region.region_id)
        forgot = why.reason.text if why is not None and why.peer_id == own.peer_id else ""
        found.append(RegionLeft(region, own, applied.index, last_index, last_term, forgot))
    for outdated in OutdatedRanges(db, meta):
        region, state = outdated.region, outdated.state
        own = region.peer_on(store_id) or Peer(peer_id=0, store_id=store_id)
        found.append(RegionLeft(region, own, state.index, state.index, state.term, outdated_ts=state.max_ts))
    return found


def adopt_regions(
    db: DB, store_id: int, regions: Sequence[Region], neighbours: Sequence[Region], lost_starts: Mapping[int, int]
) -> None:
    """Replace what the directory has in the ranges of `regions` with replicas of these, which have no other peers.

    Keys of which the directory has nothing are empty afterwards. `neighbours` are the other regions in the replaced
    replicas, which the store rebuilds from their leaders. `lost_starts` has the incarnations below which stores are
    refused. The change is durable on return, and safe to repeat. Raises Corruption if a region cannot be read
    afterwards.
    """
    meta = LocalMeta(db)
    for lost_store, incarnation in lost_starts.items():
        meta.save_start(lost_store, incarnation)

    # 1. Apply the logs. A replica with uncommitted entries must never vote again, even if this is interrupted.
    replicas = [left.region for left in regions_left(db, store_id) if not left.is_outdated]
    used = [region for region in replicas if any(map(region.overlaps, regions))]
    for region in (*used, *neighbours):
        if (own := region.peer_on(store_id)) is not None:
            LostReplicas(meta).add(LostReplica(region.region_id, own.peer_id, LossReason.OLDER))
    log = RaftLog.open(server_api.wal_of(db))
    replayed = [as_outdated(applier) for _, applier in _Replay(db, log, store_id, regions).run(used)]

    # 2. Give each region exactly its own data. Where there is none, an unfinished deletion may have left some.
    outdated = OutdatedRanges(db, meta)
    sources = [*replayed, *outdated]
    for source in sources:
        _cut_range_records(db, source.region, [region for region in regions if region.overlaps(source.region)])
    missing = without(key_ranges(regions), key_ranges(source.region for source in sources))
    holes = [Region(region_id=0, start_key=low, end_key=high) for low, high in missing]
    if _may_tear_families(regions, [source.region for source in sources], holes):
        meta.save_must_reindex(True)
    server_api.clear_ranges(db, [stored for hole in holes for stored in region_ranges(db, hole)])
    if any(hole.contains(CATALOG_KEY) for hole in holes):
        _write_new_catalog(db, max(map(_recoveries, regions)))
    db.flush()

    # 3. Replace the records. The data of the neighbours stays as outdated ranges, until it has been rebuilt.
    for region in (*regions, *(source.region for source in replayed)):
        log.remove(region.region_id)
    rebuilt = {region.region_id for region in neighbours if region.peer_on(store_id) is not None}
    with meta.durably() as batch:
        for source in replayed:
            _end_replica(meta, batch, source.region)
        outdated.plan(added=replayed, given_up=key_ranges(regions)).add_to(batch)
        for region_id in {region.region_id for region in (*used, *regions)} - rebuilt:
            meta.forget_lost(batch, region_id)
        for region in regions:
            _begin_replica(meta, batch, region, [source for source in sources if source.region.overlaps(region)])
            if has_kept(db, region.region_id):  # The record may name keys that another source has swept further.
                batch.delete(kept_key(region.region_id), meta.family)
    db.flush()

    # 4. Check that the regions can be read.
    for region in regions:
        reader = MvccReader(region_view(db, region), LockedKeys())
        reader.scan(region.start_key, region.end_key, bytes_max=PROBE_BYTES, committed_only=True, families=True)


def _may_tear_families(regions: Sequence[Region], sources: Sequence[Region], holes: Sequence[Region]) -> bool:
    """Return True if some keys of the named families may go back to an earlier state than others."""
    area = Region(region_id=0, start_key=CATALOG_KEY, end_key=AREA_END)
    if not any(map(area.overlaps, regions)):
        return False
    is_recovered_whole = not without(key_ranges([area]), key_ranges(regions))
    return not is_recovered_whole or sum(map(area.overlaps, sources)) > 1 or any(map(area.overlaps, holes))


@dataclass(frozen=True, slots=True)
class Replayed:
    """The outdated ranges and the replicas of a directory once their logs are applied, and their newest timestamp."""

    regions: list[Region]
    max_ts: int
    was_alone: bool
    """True if every log is intact and no other store had a vote, so that nothing can have been committed elsewhere."""


def replay_logs(db: DB, store_id: int) -> Replayed:
    """Apply all logs to their ends. The store must never run on the result, because some entries may be uncommitted."""
    meta = LocalMeta(db)
    log, before = RaftLog.open(server_api.wal_of(db)), meta.regions()
    states = {region.region_id: meta.applied(region.region_id) for region in before}
    is_intact = all(state is not None and log_end(log, region_id, state) for region_id, state in states.items())
    all_keys = Region(0, start_key=b"", end_key=b"")
    replayed = _Replay(db, log, store_id, wanted=[all_keys]).run(before)
    outdated = list(OutdatedRanges(db, meta))
    regions = [*(region for region, _ in replayed), *(left.region for left in outdated)]
    has_others = any(region.voter_stores() != {store_id} or region.former_voters for region in (*before, *regions))
    last_states = [*(applier.state for _, applier in replayed), *(left.state for left in outdated)]
    max_ts = max((state.max_ts for state in last_states), default=0)
    has_lost_data = not is_intact or bool(outdated or meta.lost_replicas())
    return Replayed(regions, max_ts, was_alone=not has_others and not has_lost_data)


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
        """Apply the whole log of one replica, unless it is not on this store or has been applied already."""
        region, state = self._meta.region(region_id), self._meta.applied(region_id)
        own = None if region is None else region.peer_on(self._store_id)
        if own is None or state is None or region_id in self._appliers:
            return
        applier = self._appliers[region_id] = Applier(
            db=self._db,
            meta=self._meta,
            region_id=region_id,
            peer_id=own.peer_id,
            region=region,
            state=state,
            apply_conf_change=lambda _: state.conf_state,  # No Raft node runs that could be told.
            locked_keys=self._locked_keys,
            source_of=self._source_of,
        )
        last_index, _ = log_end(self._log, region_id, state) or (0, 0)
        index = state.index + 1
        while index <= last_index:
            entries = self._log.group(region_id).entries(index, last_index + 1, REPLAY_BYTES)
            done = applier.apply(list(entries))
            index += len(entries) - len(done.rest)
            children = [split.child for split in done.splits]
            self._waiting += [child.region_id for child in children if any(map(child.overlaps, self._wanted))]

    def _source_of(self, step: MergeEntry) -> Applier:
        """Return the frozen source of a merge, after applying its log. The source ends with the merge."""
        source_id = step.merge.source_id
        if source_id in self._waiting:
            self._waiting.remove(source_id)
            self._apply_log(source_id)
        elif source_id not in self._appliers:
            self._apply_waiting()  # A split in another log may create the source.
        if source_id not in self._appliers or self._appliers[source_id].frozen is None:
            raise _SourceMissing
        return self._appliers.pop(source_id)


def _cut_range_records(db: DB, source: Region, regions: Sequence[Region]) -> None:
    """Cut the range deletes and range locks of `source` at the borders of `regions`, as a split does."""
    borders = sorted({key for region in regions for key in (region.start_key, region.end_key) if key})
    if not borders:
        return
    ranges = region_view(db, source).ranges
    locks = db.family(FAMILY_LOCK)
    batch = WriteBatch()
    for border in borders:
        for key, value in ranges.cut(border):
            ranges.apply(key, value)
            if value is None:
                batch.delete(key, locks)
            else:
                batch.put(key, value, locks)
    if len(batch):
        db.write(batch, log=False)


def _recoveries(region: Region) -> int:
    """Return at least the number of recoveries that the region has had, each of which has left a jump in its epoch."""
    return region.epoch.conf_version // EPOCH_JUMP


def _write_new_catalog(db: DB, recoveries: int) -> None:
    """Replace a lost catalog of families. Only the names of the promoted ones are still known.

    Other regions may still hold keys of the forgotten families, so a new family must not get one of their ids.
    """
    ids = {name: db.family(name).id for name in promoted_families(db)}
    catalog = Catalog(ids, next_id=min(recoveries * FAMILY_ID_JUMP, ID_MAX - FAMILY_ID_JUMP))
    db.family(FAMILY_WRITE).put(SEED_FAMILIES_KEY, encode_write(KIND_PUT, SEED_TS, encode_catalog(catalog)))


def _end_replica(meta: LocalMeta, batch: WriteBatch, region: Region) -> None:
    """Add the records that turn a replica into a tombstone, and delete its unpublished events."""
    meta.put_region(batch, replace(region, state=RegionState.TOMBSTONE))
    meta.delete_applied(batch, region.region_id)
    meta.put_frozen(batch, region.region_id, None)
    for epoch, _ in meta.events(region.region_id):
        meta.delete_event(batch, region.region_id, epoch)


def _begin_replica(meta: LocalMeta, batch: WriteBatch, region: Region, sources: Sequence[OutdatedRange]) -> None:
    """Add the records of a replica that keeps all promises which its `sources`, if any, have made to readers."""
    states = [source.state for source in sources] or [ApplyState(RAFT_INIT_INDEX, RAFT_INIT_TERM, SEED_TS)]
    # Coordinators ignore a leader below a term that they know. The sources may be older than an earlier recovery.
    state = ApplyState(
        index=max(old.index for old in states) + 1,
        term=max(max(old.term for old in states) + TERM_JUMP, _recoveries(region) * TERM_JUMP),
        max_ts=max(old.max_ts for old in states),
        from_snapshot=True,
        conf_state=members_of(region),
        undated=reduce(undated.joined, (old.undated for old in states)),
    )
    meta.put_region(batch, region)
    meta.forget_merge(batch, region.region_id)  # The directory may have a merge that the rooted log has missed.
    meta.put_applied(batch, region.region_id, state)
    if collected_ts := max((source.collected_ts for source in sources), default=0):
        batch.put(collected_key(region.region_id), encode_collected(collected_ts), meta.family)
    if any(source.counts_versions for source in sources):
        key, record = versions_record(region.region_id, counts=True)
        batch.put(key, record, meta.family)
