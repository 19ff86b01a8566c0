"""Applies the committed entries of one region as one engine batch, which also holds the new apply state.

This is the state machine of the region's Raft group. It owns the region's local state: its descriptor, its apply state
and its view of the data. Only entries and installed snapshots change them. Two invariants shape the code.

First, the data and the apply state change together. Applied data bypasses the engine's log, because the Raft log has it
already, so a crash loses everything since the last flush. Since the applied index is in the same batch as the data, it
falls back by just as much, and the restart replays exactly the missing entries. TiKV's apply state and etcd's
consistent index are stored with the data for the same reason.

Second, every replica gets the same result from the same entries. The applier reads no clock, and does not decide about
conflicts, which would depend on the old versions that this replica has already removed. The leader has put the
timestamps and the records of transactions into the entries. An entry that is malformed, or that was planned for another
epoch, is rejected by every replica alike: it changes no data, but still counts as applied.

Most entries hold plain writes, and a compiled loop applies those (nokv/_ext/cluster/applying.pyx). The others are the
records of transactions, the parts of a large batch (parts.py), membership changes, splits and the steps of merges. The
applier only writes, and returns what has happened in an `Applied`. request_queue.py then answers the requests, and
peer.py acts on the changes of the region. Everything runs on the store's thread.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from nokv._ext.base.batch import WriteBatch, decode_batch
from nokv._ext.cluster.applying import AppliedWrites, apply_plain
from nokv._ext.cluster.command import is_part
from nokv._ext.cluster.mvcc import apply_batch, split_versioned_key
from nokv._ext.cluster.transaction import apply_records, holds_records
from nokv._ext.sst.residency import NotInMemory, without_waiting
from nokv.cluster.control import RangeSafePoints
from nokv.cluster.metaroot.events import RegionMergeCommitted, RegionPublished, RootEvent
from nokv.cluster.mvcc import FAMILY_DEFAULT, FAMILY_LOCK, FAMILY_WRITE, MvccReader
from nokv.cluster.mvcc.counting import write_counted
from nokv.cluster.mvcc.dead_runs import DeadRuns
from nokv.cluster.mvcc.locks import LockedKeys
from nokv.cluster.raft import ConfChange, ConfChangeV2, ConfState, Entry, EntryKind, decode_conf_change
from nokv.cluster.raftstore.data.commit_index import CommitIndex
from nokv.cluster.raftstore.data.views import region_view
from nokv.cluster.raftstore.meta import undated
from nokv.cluster.raftstore.meta.collected import collected_records, read_collected, read_kept, removed_records
from nokv.cluster.raftstore.meta.localmeta import (
    RAFT_INIT_INDEX,
    RAFT_INIT_TERM,
    ApplyState,
    LocalMeta,
    applied_key,
    counts_versions,
    encode_applied,
    versions_record,
)
from nokv.cluster.raftstore.meta.range_safe_points import divide, from_pieces
from nokv.cluster.raftstore.plans.membership import MembershipChange, decode_change
from nokv.cluster.raftstore.plans.merge import (
    Frozen,
    MergeEntry,
    MergeStep,
    after_merge,
    decode_merge_entry,
    gone,
    renewed,
)
from nokv.cluster.raftstore.plans.split import RegionSplit, decode_split, is_admin, members_of
from nokv.cluster.raftstore.replica.parts import PartJoiner
from nokv.engine.db import DB
from nokv.errors import InvariantError
from nokv.rpc.region import Region, RegionState

__all__ = ["Applied", "AppliedChange", "AppliedMerge", "AppliedSplit", "AppliedWrites", "Applier"]

_NO_KEYS = Region(0, start_key=b"", end_key=b"\0")
"""A placeholder for the region of a replica that waits for its first snapshot and serves nothing."""


@dataclass(slots=True)
class AppliedChange:
    """An applied membership change.

    `region` is the descriptor after the change. It is a tombstone if the change removed this replica.
    """

    change: MembershipChange
    region: Region
    event: RootEvent


@dataclass(slots=True)
class AppliedSplit:
    """An applied split. `parent` and `child` are the descriptors after the split."""

    split: RegionSplit
    parent: Region
    child: Region
    event: RootEvent


@dataclass(slots=True)
class AppliedMerge:
    """An applied step of a merge.

    `region` is the descriptor after the step. `source` is the last descriptor of the region that was merged away.
    """

    entry: MergeEntry
    region: Region
    event: RootEvent | None = None
    source: Region | None = None


@dataclass(slots=True)
class Applied:
    """The effects of one call of `Applier.apply`. They have been written to the engine."""

    writes: list[AppliedWrites] = field(default_factory=list)
    batch: WriteBatch = field(default_factory=WriteBatch)
    """The records that were written last. Only a region that counts versions writes more than one batch."""
    parts: int = 0
    """The number of entries that held a part of a large batch."""
    changes: tuple[AppliedChange, ...] = ()
    changes_without_effect: int = 0
    splits: tuple[AppliedSplit, ...] = ()
    merges: tuple[AppliedMerge, ...] = ()
    admins_without_effect: int = 0
    """The number of splits and merge steps that were rejected."""
    rest: Sequence[Entry] = ()
    """Entries that are not applied yet, because the caller must first act on a merge or a removal before them."""

    @property
    def removes_replica(self) -> bool:
        return bool(self.changes) and self.changes[-1].region.state is RegionState.TOMBSTONE


class Applier:
    """Applies the log of one replica.

    `region` is None until a replica that another store created has received its first snapshot. `apply_conf_change`
    tells Raft about new members. `source_of` returns the applier of a merge's source, caught up to its freeze.
    """

    def __init__(
        self,
        db: DB,
        meta: LocalMeta,
        region_id: int,
        peer_id: int,
        region: Region | None,
        state: ApplyState,
        apply_conf_change: Callable[[ConfChange | ConfChangeV2], ConfState],
        locked_keys: LockedKeys,
        source_of: Callable[[MergeEntry], Applier],
    ) -> None:
        self.db = db
        self.locked_keys = locked_keys
        self.region_id = region_id
        self.peer_id = peer_id
        self.region = region
        self.state = state
        self.collected_ts = read_collected(db, region_id)
        """Versions below this timestamp may have been collected, so older reads are refused."""
        self.kept = read_kept(db, region_id)
        """The ranges whose changes are complete from an earlier timestamp on, because they were kept for watchers."""
        self.frozen: Frozen | None = meta.frozen(region_id)
        """Set while the region waits to be merged into its neighbour."""
        self.counts_versions = counts_versions(db, region_id)
        """True once a client has asked for a version in this region. From then on every write records one."""
        self.index: CommitIndex | None = None
        """The index of commits for watchers, if there are any. A merge or a snapshot discards it, as it would lack
        the commits that they bring."""
        self.rejected_entries = 0
        self._meta = meta
        self._applied_key = applied_key(region_id)
        self._apply_conf_change = apply_conf_change
        self._source_of = source_of
        self._write_family: int = db.family(FAMILY_WRITE).id
        self._default_family: int = db.family(FAMILY_DEFAULT).id
        self._lock_family: int = db.family(FAMILY_LOCK).id
        self._parts = PartJoiner()
        self._part_index = 0  # the newest entry that held a part of a batch without completing it
        self._loaded_index = 0  # the newest entry whose keys were loaded; each is loaded only once
        self._load_view()

    @property
    def hosted_region(self) -> Region:
        """The descriptor, for code that runs only after the first snapshot, such as the application of an entry."""
        if self.region is None:
            raise InvariantError(f"region {self.region_id} is used before its first snapshot")
        return self.region

    @property
    def collected(self) -> RangeSafePoints:
        """The timestamp of each key below which its versions may be gone."""
        return RangeSafePoints(self.collected_ts, self.kept)

    @property
    def readable_index(self) -> int:
        """The newest read index that this replica can serve.

        It includes the parts of an incomplete batch. They have changed nothing, and the rest may never follow.
        """
        return max(self.state.index, self._part_index)

    def apply(self, entries: list[Entry]) -> Applied:
        """Write these entries to the engine together with the apply state, except for `Applied.rest`."""
        before = self.state
        part_index = self._part_index
        batch = WriteBatch()
        done = Applied([], batch)
        # Copy the state, with `from_snapshot` cleared. Keywords or `replace` would slow down every write.
        state = ApplyState(before.index, before.term, before.max_ts, False, before.conf_state, before.undated)

        # 1. The compiled loop takes the leading entries that hold plain writes, which usually are all.
        if not self.counts_versions:
            taken = apply_plain(entries, state, batch, self._write_family, self._default_family, done.writes)
            if taken:
                self._parts.clear()
                entries = entries[taken:]

        # 2. Add the other entries one by one. Any entry that is not a part ends an incomplete batch (parts.py).
        for entry in entries:
            if entry.index <= state.index:
                continue
            if entry.kind is not EntryKind.NORMAL:
                self._parts.clear()
                self._apply_membership(entry, batch, state, done)
                if done.removes_replica:
                    done.rest = [later for later in entries if later.index > entry.index]
                    break
            elif entry.data and is_part(entry.data):
                done.parts += 1
                whole = self._parts.take(entry.data)
                if whole is None:
                    part_index = entry.index
                    continue  # the rest follows; the apply state stays before the first part
                self._apply_writes(whole, batch, state, done)
            else:
                self._parts.clear()
                if is_admin(entry.data):
                    step = decode_merge_entry(entry.data)
                    # Apply a merge step in its own batch, as it may need a region that an earlier entry creates.
                    if step is not None:
                        is_first_in_batch = state.index == before.index
                        if is_first_in_batch:
                            self._apply_merge_step(step, entry, batch, state, done)
                            state.index, state.term = entry.index, entry.term
                        done.rest = [later for later in entries if later.index > state.index]
                        break
                    self._apply_split(entry.data, batch, state, done)
                elif entry.data:  # A new leader's first entry is empty.
                    self._apply_writes(entry.data, batch, state, done)
            state.index, state.term = entry.index, entry.term

        # 3. Write the batch, and only then advance the state in memory.
        self._write(batch, state)
        self.state = state
        self._part_index = part_index
        if done.splits or done.merges:
            self._load_view()
        return done

    def first_load(self, entries: list[Entry]) -> tuple[int, Callable[[], None]] | None:
        """Find the first entry whose keys are not in memory. Return its position, and a function that reads them.

        Only a region that counts versions reads while it applies, to find the present version of each written key. This
        tries those reads without waiting, and throws the resulting records away.
        """
        families = (self._write_family, self._default_family)
        parts = self._parts.copy()
        for position, entry in enumerate(entries):
            data = entry.data if entry.kind is EntryKind.NORMAL else None
            if data and is_part(data):
                data = parts.take(data)
            if entry.index <= self._loaded_index or not data:
                continue
            if is_admin(data) or holds_records(data) or not apply_batch(data, WriteBatch(), *families):
                continue  # It is not a well-formed batch of plain writes, so applying it reads no versions.
            try:
                without_waiting(write_counted, data, self.view, WriteBatch(), *families)
            except NotInMemory:
                self._loaded_index = entry.index
                return position, partial(write_counted, data, self.view.at(self.db.snapshot()), WriteBatch(), *families)
        return None

    def _load_view(self) -> None:
        """Replace `view`, `dead_runs` and `reader`, because the region's range or all of its data has changed."""
        self.view = region_view(self.db, self.region or _NO_KEYS)
        self.dead_runs = DeadRuns()
        self.reader = MvccReader(self.view, self.locked_keys, self.dead_runs)

    def _apply_writes(self, payload: bytes, batch: WriteBatch, state: ApplyState, done: Applied) -> None:
        """Add an entry with plain writes or with the records of transactions to `batch`."""
        if holds_records(payload):
            families = self._lock_family, self._write_family, self._default_family
            records = apply_records(payload, batch, *families, self.locked_keys, self.view.ranges.apply)
            outcome = None
            if records is not None:
                proposal_id, count, max_ts, begins_counting = records
                outcome = (proposal_id, [count], max_ts)
                if begins_counting:
                    self._count_versions(batch)
        elif self.counts_versions:
            outcome = self._apply_counted(payload, batch, state)
        else:
            outcome = apply_batch(payload, batch, self._write_family, self._default_family)
        if outcome is None:
            self.rejected_entries += 1  # the same on every replica
            return
        proposal_id, counts, max_ts = outcome
        state.max_ts = max(state.max_ts, max_ts)
        if proposal_id in (undated.OPEN_ID, undated.CLOSE_ID):
            state.undated = undated.after_marker(state.undated, proposal_id, max_ts)
        done.writes.append(AppliedWrites(proposal_id, sum(counts), len(payload)))

    def _count_versions(self, batch: WriteBatch) -> None:
        self.counts_versions = True
        batch.put(*versions_record(self.region_id, counts=True), self._meta.family)

    def _apply_counted(self, payload: bytes, batch: WriteBatch, state: ApplyState) -> tuple[int, list[int], int] | None:
        """Apply a batch in a region that counts versions, and return the same as `apply_batch`.

        That is the proposal id, the number of writes of each request, and the largest timestamp, or None if the entry
        is malformed. Each write needs the current version of its key, so earlier writes are sent to the engine first.
        """
        outcome = apply_batch(payload, WriteBatch(), self._write_family, self._default_family)  # only to validate it
        if outcome is not None:
            if len(batch):
                self._write(batch, state)
                self.state = replace(state)  # if a later entry fails, these are not applied again
                batch.clear()
            write_counted(payload, self.view, batch, self._write_family, self._default_family)
        return outcome

    def _write(self, batch: WriteBatch, state: ApplyState) -> None:
        """Write `batch` with the apply state, and update the indexes of watchers, range deletes and dead runs."""
        batch.put(self._applied_key, encode_applied(state), self._meta.family)
        if self.index is not None:
            self.index.add_rows(batch)
        self.db.write(batch, log=False)
        if self.dead_runs.needs_writes:
            self.dead_runs.written(batch, self._write_family)
        if self.view.ranges.records:
            self.view.ranges.written(self._committed_keys(batch), self.state.max_ts)

    def _committed_keys(self, batch: WriteBatch) -> Iterator[bytes]:
        """Yield the user key of each commit record in `batch`."""
        _, records = decode_batch(batch.payload(first_sequence=1))  # Any sequence number will do.
        for _kind, family, versioned, _value in records:
            if family == self._write_family:
                key, _commit_ts = split_versioned_key(versioned)
                yield key

    def _apply_split(self, payload: bytes, batch: WriteBatch, state: ApplyState, done: Applied) -> None:
        """Give the upper part of the range to a new region. No data moves, but range records are cut in two."""
        split = decode_split(self.region_id, payload)
        halves = split.apply_to(self.hosted_region) if split is not None else None
        if split is None or halves is None:
            self.rejected_entries += 1  # the same on every replica
            done.admins_without_effect += 1
            return
        parent, child = halves
        event = split.event(parent, child)
        self.region = parent
        self._cut_ranges(split.key, batch)
        self._meta.put_region(batch, parent)
        self._meta.put_event(batch, parent, event)
        if self._meta.region(child.region_id) is None:  # otherwise a replayed log repeats this split
            # Commits of the child come after everything that the parent has promised to its readers.
            first = ApplyState(
                index=RAFT_INIT_INDEX,
                term=RAFT_INIT_TERM,
                max_ts=state.max_ts,
                from_snapshot=True,
                conf_state=members_of(child),
                undated=state.undated,
            )
            self._meta.put_region(batch, child)
            self._meta.put_applied(batch, child.region_id, first)
            self._meta.put_event(batch, child, event)  # the child's leader publishes it before any change of the child
            if self.collected_ts:
                self._meta.put_records(batch, collected_records(child.region_id, self.collected, had_kept=False))
            if self.counts_versions:
                batch.put(*versions_record(child.region_id, counts=True), self._meta.family)
        done.splits += (AppliedSplit(split, parent, child, event),)

    def _cut_ranges(self, border: bytes, batch: WriteBatch) -> None:
        """Cut the range deletes and range locks at `border`, in the view and in `batch`."""
        for key, value in self.view.ranges.cut(border):
            self.view.ranges.apply(key, value)
            if value is None:
                batch.delete(key, self._lock_family)
            else:
                batch.put(key, value, self._lock_family)

    def _apply_merge_step(
        self, step: MergeEntry, entry: Entry, batch: WriteBatch, state: ApplyState, done: Applied
    ) -> None:
        """Freeze or thaw this region as the source of a merge, or merge or decline as its target."""
        region = self.hosted_region
        if not step.fits(region, self.frozen):
            self.rejected_entries += 1  # the same on every replica
            done.admins_without_effect += 1
            return
        event: RootEvent | None = None
        source: Region | None = None
        if step.step is MergeStep.MERGE:
            region, source, event = self._take_in(step, region, batch, state)
        elif step.step is MergeStep.FREEZE:
            region = renewed(region)  # reads that were admitted earlier now fail the epoch check
            self.frozen = Frozen(step.merge, entry.index, entry.term)
            self._meta.put_frozen(batch, region.region_id, self.frozen)
        else:
            if step.step is MergeStep.DECLINE:
                region = renewed(region)  # The merge needs the planned epoch, so no replica can apply it any more.
            else:
                self.frozen = None
                self._meta.put_frozen(batch, region.region_id, None)
            event = RegionPublished(region)  # no other event records this version
        self.region = region
        self._meta.put_region(batch, region)
        if event is not None:
            self._meta.put_event(batch, region, event)
        done.merges += (AppliedMerge(step, region, event, source),)

    def _take_in(
        self, step: MergeEntry, region: Region, batch: WriteBatch, state: ApplyState
    ) -> tuple[Region, Region, RootEvent]:
        """Take over the source's range. Return the merged region, the source as it was, and the event."""
        source = self._source_of(step)
        source_region = source.hosted_region
        whole = after_merge(region, source_region)
        self.index = None
        state.max_ts = max(state.max_ts, source.state.max_ts)  # stay above what was read in either region
        state.undated = undated.joined(state.undated, source.state.undated)

        # End the source in the same batch, so that a restart finds either both regions or the merged one.
        ended = self._meta.end_records(gone(source_region), Frozen(step.merge, step.index, step.term))
        self._meta.put_records(batch, ended)
        self._meta.put_records(batch, removed_records(self.db, source_region.region_id))

        # Each key keeps the safe point that its region had, and the whole counts versions if either half did.
        if collected_ts := max(self.collected_ts, source.collected_ts):
            pieces = divide(region.start_key, region.end_key, self.collected)
            pieces += divide(source_region.start_key, source_region.end_key, source.collected)
            collected = from_pieces(collected_ts, pieces)
            self._meta.put_records(batch, collected_records(region.region_id, collected, had_kept=bool(self.kept)))
            self.collected_ts, self.kept = collected
        versions_key, _ = versions_record(source_region.region_id, counts=False)
        batch.delete(versions_key, self._meta.family)
        if source.counts_versions and not self.counts_versions:
            self._count_versions(batch)
        return whole, source_region, RegionMergeCommitted(step.transition_id, whole, source_region)

    def _apply_membership(self, entry: Entry, batch: WriteBatch, state: ApplyState, done: Applied) -> None:
        conf_change = decode_conf_change(entry.kind, entry.data)
        change = decode_change(conf_change.context) if conf_change.context else None
        region = self.hosted_region
        if conf_change.as_v2().leaves_joint and state.conf_state.voters_outgoing:
            # The second entry of a swap of voters concerns only Raft, and leaves the descriptor as it is.
            state.conf_state = self._apply_conf_change(conf_change)
            return
        if change is None or change.conf_version != region.epoch.conf_version or self.frozen is not None:
            # This is an empty entry in place of a refused change, or a change that was decided on an older membership.
            # It has no effect, on every replica alike.
            self.rejected_entries += 1
            done.changes_without_effect += 1
            return
        conf_state = state.conf_state
        for raft_change in (conf_change, *change.removals(region)):
            conf_state = self._apply_conf_change(raft_change)
        region = self.region = change.apply_to(region)
        event = change.event(region)
        if region.peer(self.peer_id) is None:
            # The store writes the tombstone, in one batch with the record that keeps the data (hosting/replicas.py).
            # Until then the stored state stays before this entry, so that a restart applies it again.
            done.changes += (AppliedChange(change, replace(region, state=RegionState.TOMBSTONE), event),)
            return
        state.conf_state = conf_state
        self._meta.put_region(batch, region)
        self._meta.put_event(batch, region, event)
        if change.address:
            self._meta.put_address(batch, change.peer.store_id, change.address)
        done.changes += (AppliedChange(change, region, event),)

    def installed(self, region: Region, state: ApplyState) -> None:
        """Reload the applier's state after a snapshot has replaced the region's data and records."""
        self.locked_keys.load(self.db)
        self._parts.clear()
        self.region = region
        self.state = state
        self.frozen = None
        self.index = None
        self.collected_ts = read_collected(self.db, self.region_id)
        self.kept = read_kept(self.db, self.region_id)
        self.counts_versions = counts_versions(self.db, self.region_id)
        self._load_view()
