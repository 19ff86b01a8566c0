"""Garbage collection: runs the sweeps of a store, and limits how far back readers may look.

Every write leaves an older version behind, which is garbage once no reader can ask for it. The coordinator names the
safe point below which that is so, `plans/sweeps.py` decides which keys are worth a sweep, and `_ext/cluster/sweep.pyx`
decides which of their versions can go. This module does the work, under three invariants:

1. A reader at or above a region's collected timestamp sees the same before and after a sweep, and an older reader is
   refused. The deletes and the new collected timestamp are therefore one atomic write.
2. No step on the store's thread grows with the data or waits for a disk.
3. The sweeps of a store share one budget, however many regions it has, so they run one at a time.

The first invariant lets every replica sweep by itself, without a Raft entry, as TiKV's GC in compactions does. For the
second, a sweep walks the commit records in *slices* of bounded work.
In a search slice, a background thread searches a snapshot, without the GIL, for the next key that has
garbage, and loads the entries after it into memory. In the delete slice that follows, the store's thread reads from
that key again, where no write can come in between, and deletes.

See docs/internals/execution.md.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import NamedTuple
from weakref import WeakKeyDictionary

from nokv._ext.base.batch import WriteBatch
from nokv._ext.cluster.mvcc import encode_key
from nokv._ext.cluster.sweep import sample_keys, sweep
from nokv.cluster.control import RangeSafePoints
from nokv.cluster.keyspace import intersection
from nokv.cluster.mvcc import FAMILY_LOCK, FAMILY_WRITE
from nokv.cluster.mvcc.promoted import Segment
from nokv.cluster.mvcc.view import RegionView
from nokv.cluster.raftstore.data.sizes import user_key
from nokv.cluster.raftstore.meta.collected import collected_records
from nokv.cluster.raftstore.meta.range_safe_points import divide, from_pieces, lowest_in
from nokv.cluster.raftstore.plans.sweeps import COOLDOWN_MIN_NS, MARK_NS, Section, SectionSweep, SweepPlan
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.cluster.raftstore.replica.timestamps import HeardTimestamps
from nokv.cluster.raftstore.runtime import Runtime
from nokv.cluster.raftstore.storage import Storage
from nokv.cluster.timestamps import physical_ms
from nokv.errors import Busy, ReadOnly
from nokv.rpc.region import Region

SEARCH_ENTRIES = 25_000
"""A search slice does at most the work of reading this many entries."""
DELETE_ENTRIES = 5_000
"""A delete slice does the work of reading this many entries, which takes about a millisecond.

An event loop that applies large batches of writes has few iterations left for slices. There a delete slice may take as
long as the largest recent batch did. The next two constants estimate that time.
"""
APPLY_ENTRIES = 20
"""Applying one write takes about as long as reading this many entries."""
APPLY_WRITES_MAX = 10_000
"""A batch of more writes than this does not lengthen a delete slice any further."""
WRITE_BYTES = 4096
"""Every WRITE_BYTES of written data count as one more write, so that large values cause sweeps sooner."""
PROMOTED_TS = 1
"""The timestamp of all data from before the promotion."""
SAMPLE_KEY_BYTES = 512
"""Written keys are sampled to find the sections that get garbage. A sampled key is cut off at this length."""
WHOLE_REGION = (b"", b"")

SHARE = 10
"""A slice costs SHARE times its duration in the budget, so sweeps run for 1 / SHARE of the time."""
TOMBSTONE_SHARE = 2
"""Replaces SHARE for the sweeps of deleted ranges. They get more time, because the other sweeps wait for them."""
SAVED_NS = 2_000_000_000
"""The capacity of the budget's time bucket, and also its largest debt."""
PACE = 6
"""Each write lets the sweeps read this many entries or promoted records, however long that takes.

While a pass reads N keys, W overwrites add W entries. The pass ends when PACE * W = N + W, so W = N / (PACE - 1): at
most about a fifth of the keys are overwritten during one pass.
"""
PACE_ENTRIES_MAX = 250_000
"""The capacity of the budget's entry bucket, and also its largest debt."""


class _SliceResult(NamedTuple):
    """The result of one call of the compiled `sweep`."""

    next_key: bytes | None
    """The encoded key to continue at, or None at the end of the range."""
    collected_ts: int
    """Readers below this timestamp would miss a version that is garbage. It is 0 if the slice has found no garbage."""
    entries_seen: int
    expires_ms: int
    """The time at which the next value expires, or 0."""
    entries_removed: int
    promoted_lookups: int


class _Budget:
    """Limits the sweeps of the whole store to a share of the time, unless they would fall behind the writes.

    It consists of two token buckets, and a slice may run if either allows it. The time bucket fills as time passes, and
    holds `now_ns - _cooldown_until_ns`. The entry bucket gets PACE tokens for each write, and holds `_entries`. A slice
    is charged after it has run, so either bucket can be in debt.
    """

    def __init__(self, now_ns: int) -> None:
        self._cooldown_until_ns = now_ns - SAVED_NS
        self._entries = 0

    def allows(self, now_ns: int) -> bool:
        return now_ns >= self._cooldown_until_ns or self._entries > 0

    def earn(self, writes: int) -> None:
        self._entries = min(self._entries + PACE * writes, PACE_ENTRIES_MAX)

    def spend(self, entries: int, time_ns: int, now_ns: int) -> None:
        """Charge a slice to both buckets, so that sweeps get the larger of the two rates and not their sum."""
        self._entries = max(self._entries - entries, -PACE_ENTRIES_MAX)
        begins_ns = max(self._cooldown_until_ns, now_ns - SAVED_NS)
        self._cooldown_until_ns = min(begins_ns + time_ns, now_ns + SAVED_NS)


@dataclass(slots=True)
class _Tracked:
    """What the collector knows about a replica."""

    plan: SweepPlan
    tombstones_ts: int = 0
    """The range tombstones up to this timestamp need no further sweep of their unwatched keys."""
    tombstones_due_ns: int = 0
    """The earliest time of the next sweep of the ranges of tombstones."""
    plan_due_ns: int = 0
    """When to look next for a section that is due. A safe point that passes more writes brings this forward."""


class _SweptRange(NamedTuple):
    """A range to sweep. A range tombstone has deleted its versions below `floor`, unless that is 0."""

    segment: Segment
    floor: int
    safe: int


class _SweepKind(Enum):
    TOMBSTONES = auto()
    """Covers only the ranges that old range tombstones have deleted."""
    SECTION = auto()
    """Covers one section of the region, which its plan has found due."""
    ASKED = auto()
    """Was requested with `sweep_now`. It covers the whole region, and does not wait for the budget."""


@dataclass(slots=True, kw_only=True)
class _Sweep:
    """A sweep in progress. It is abandoned if a split, a merge or a snapshot gives the replica another view."""

    kind: _SweepKind
    peer: StorePeer
    tracked: _Tracked
    view: RegionView
    range_safe_points: RangeSafePoints
    findings: SectionSweep | None
    """What the sweep has learnt about its section. A TOMBSTONES sweep has no section."""
    ranges: deque[_SweptRange]
    """The ranges that are still to be swept, beginning with the current one."""
    tombstones: list[bytes]
    """The keys of the tombstones that are not needed any more when all ranges are done."""
    done: Callable[[], None] | None
    """The callback of an ASKED sweep."""
    paused_at: bytes | None = None
    """The key to continue at, while the sweep waits for the budget."""

    @property
    def is_outdated(self) -> bool:
        return not self.peer.hosted or self.peer.applier.view is not self.view


class GarbageCollector:
    """Runs one sweep at a time. `tick` begins one when it is due, and costs nothing for regions without writes."""

    def __init__(self, storage: Storage, timestamps: HeardTimestamps, runtime: Runtime) -> None:
        self._storage = storage
        self._timestamps = timestamps
        self._runtime = runtime
        self._budget = _Budget(runtime.now_ns())
        # A replica is in at most one of the next three collections.
        # The replicas that every tick looks at, in the order in which they may begin a sweep.
        self._regions: dict[StorePeer, _Tracked] = {}
        # Replicas without garbage that have several sections, which are remembered for their next write.
        self._clean: WeakKeyDictionary[StorePeer, _Tracked] = WeakKeyDictionary()
        # An ordered set of the replicas that were opened with data whose writes this collector has not counted.
        self._unknown: dict[StorePeer, None] = {}
        self._asked: deque[tuple[StorePeer, Callable[[], None]]] = deque()
        self._sweep: _Sweep | None = None
        self._writes = 0
        self._largest_batch = 0  # the most writes that were applied at once since the last slice
        self.sweeps = 0
        self.deletes = 0

    def opened(self, peer: StorePeer) -> None:
        """Sweep this replica once, because a restart or a snapshot may have brought garbage with it."""
        self._regions.pop(peer, None)
        self._clean.pop(peer, None)
        self._unknown[peer] = None

    def sweep_now(self, peer: StorePeer, done: Callable[[], None]) -> None:
        """Sweep this replica before any that is merely due, and call `done` afterwards."""
        self._asked.append((peer, done))
        self._begin_asked()

    def written(self, peer: StorePeer, commands: int, size: int, batch: WriteBatch) -> None:
        """Note that the replica has applied this many commands of `size` bytes, with the records in `batch`."""

        def sample(count: int) -> list[bytes]:
            view = peer.applier.view
            _, write_family, _ = view.family_ids
            keys = sample_keys(batch, write_family, count, self._writes, SAMPLE_KEY_BYTES)
            return [user_key(FAMILY_WRITE, key, view.promoted) for key in keys]

        writes = commands + size // WRITE_BYTES
        self._writes += writes
        if commands > self._largest_batch:
            self._largest_batch = commands
        self._budget.earn(writes)
        tracked = self._regions.get(peer) or self._track(peer)
        tracked.plan.written(writes, sample)

    def split(self, parent: StorePeer, child: StorePeer) -> None:
        """Give the child what is known about its keys. It has just been opened, but has brought no new garbage."""
        if parent not in self._unknown:
            self._unknown.pop(child, None)
            self._regions[child] = _Tracked(self._track(parent).plan.split_off(child.region.start_key))

    def merged(self, target: StorePeer, source: StorePeer, source_region: Region) -> None:
        """Add what is known about the source, whose last descriptor was `source_region`, to the target."""
        target_plan = self._track(target).plan
        source_plan = self._track(source).plan
        if source_region.start_key == target.region.start_key:  # The source was the lower neighbour.
            source_plan.append(target_plan, source_region.end_key)
            self._regions[target] = _Tracked(source_plan)
        else:
            target_plan.append(source_plan, source_region.start_key)
            self._regions[target] = _Tracked(target_plan)
        del self._regions[source]

    def writes_kept(self) -> int:
        """Return the number of entries written after the safe point of the unwatched keys."""
        return sum(tracked.plan.writes_kept() for tracked in self._regions.values())

    def tick(self) -> None:
        """Continue a sweep that waits for the budget, count the writes below the safe points, and begin a sweep."""
        if not self._regions and not self._unknown and self._sweep is None:
            return
        now_ns = self._runtime.now_ns()
        collectable = self._timestamps.collectable()
        safe, unwatched_safe = collectable.all_keys, collectable.by_key.timestamp
        if self._sweep is not None and self._sweep.paused_at is not None:
            self._search(self._sweep, self._sweep.paused_at)
        may_begin = bool(safe) and self._budget.allows(now_ns)
        if self._unknown and may_begin and self._sweep is None:
            self._track(next(iter(self._unknown)))  # one at a time, because each tracked replica costs every tick
        for peer, tracked in list(self._regions.items()):
            if not peer.hosted:
                del self._regions[peer]
                continue
            tracked.plan.mark(peer.applied.max_ts, now_ns)
            has_passed_writes = tracked.plan.advance(safe, unwatched_safe, now_ns)
            if has_passed_writes:
                tracked.plan_due_ns = now_ns
            if may_begin and self._sweep is None:
                self._begin_if_due(peer, tracked, safe, unwatched_safe, now_ns)

    def _begin_if_due(self, peer: StorePeer, tracked: _Tracked, safe: int, unwatched_safe: int, now_ns: int) -> None:
        """Sweep the ranges of the replica's old tombstones if it has any, and otherwise follow its plan."""
        if now_ns >= tracked.tombstones_due_ns:
            if _has_old_tombstone(peer, safe, unwatched_safe, checked_ts=tracked.tombstones_ts):
                self._begin(_SweepKind.TOMBSTONES, peer, tracked)
                return
            if unwatched_safe > max(safe, tracked.tombstones_ts):
                tracked.tombstones_ts = unwatched_safe  # The next tick need not search these tombstones again.
        if now_ns >= tracked.plan_due_ns:
            self._follow_plan(peer, tracked, physical_ms(unwatched_safe), now_ns)

    def _track(self, peer: StorePeer) -> _Tracked:
        """Return what is known about the replica, and look at it in every tick from now on."""
        tracked = self._regions.get(peer) or self._clean.pop(peer, None) or _Tracked(SweepPlan(self._runtime.now_ns()))
        self._regions[peer] = tracked
        if peer in self._unknown:
            del self._unknown[peer]
            if peer.applied.max_ts > PROMOTED_TS:  # Otherwise the cluster has never written to it.
                tracked.plan.written(1, lambda _count: [])  # One write without sampled keys makes a sweep due.
        return tracked

    def _follow_plan(self, peer: StorePeer, tracked: _Tracked, safe_ms: int, now_ns: int) -> None:
        """Sweep the region's most urgent section. If none is due, stop tracking a region that has no garbage left."""
        plan = tracked.plan
        expired_ms = min(safe_ms, _time_of(peer))
        if (section := plan.most_urgent(expired_ms, now_ns)) is not None:
            self._begin(_SweepKind.SECTION, peer, tracked, section)
            return
        tracked.plan_due_ns = now_ns + MARK_NS
        if plan.is_clean() and not peer.applier.view.ranges.tombstones:
            del self._regions[peer]
            if len(plan.sections) > 1:  # Without its sections, the next write would cause a sweep of all of it.
                self._clean[peer] = tracked
        elif peer.is_leader and expired_ms < safe_ms and plan.most_urgent(safe_ms, now_ns) is not None:
            peer.pass_time()  # An idle region must advance its time before its values can go.

    def _begin_asked(self) -> None:
        while self._asked and self._sweep is None:
            peer, done = self._asked.popleft()
            if self._timestamps.collectable().all_keys and peer.hosted:
                tracked = self._track(peer)
                self._begin(_SweepKind.ASKED, peer, tracked, tracked.plan.join_all(), done)
            else:
                done()

    # -- one sweep ----------------------------------------------------------------------------------------------------
    def _begin(
        self,
        kind: _SweepKind,
        peer: StorePeer,
        tracked: _Tracked,
        section: Section | None = None,
        done: Callable[[], None] | None = None,
    ) -> None:
        """Begin a sweep. Every kind except TOMBSTONES needs a `section`."""
        view = peer.applier.view
        now_ns = self._runtime.now_ns()
        collectable = self._timestamps.collectable()
        safe, unwatched_safe = collectable.all_keys, collectable.by_key.timestamp

        # 1. Divide the region into pieces with one safe point each. Watchers hold some of them back.
        pieces = divide(peer.region.start_key, peer.region.end_key, collectable.by_key, RangeSafePoints(safe))
        held_back = tuple(piece for piece in pieces if piece.after_ts < unwatched_safe)
        safe_points = RangeSafePoints(unwatched_safe, held_back)

        # 2. Divide those further at the borders of range tombstones and of promoted families.
        bounds = WHOLE_REGION if section is None else tracked.plan.bounds(section)
        ranges: deque[_SweptRange] = deque()
        for piece in pieces:
            inside = intersection(piece.low, piece.high, *bounds)
            if inside is None:
                continue
            for low, high, floor in view.ranges.pieces(*inside, piece.after_ts):
                if floor or kind is not _SweepKind.TOMBSTONES:
                    segments = view.promoted.joined_segments(low, high)
                    ranges.extend(_SweptRange(segment, floor, piece.after_ts) for segment in segments)

        # 3. A tombstone can go only after a sweep of all its keys, which a single section need not contain.
        tombstones = [
            key
            for key, tombstone in view.ranges.tombstones.items()
            if bounds == WHOLE_REGION and tombstone.commit_ts <= lowest_in(tombstone.low, tombstone.high, safe_points)
        ]

        findings = None
        if kind is _SweepKind.TOMBSTONES:
            tracked.tombstones_ts = unwatched_safe
        else:
            assert section is not None
            section_safe = min((swept.safe for swept in ranges), default=safe)
            # A replica that lags may still apply commits below the safe point.
            findings = SectionSweep(section, section.unswept, now_ns, min(section_safe, peer.applied.max_ts))
        self._regions[peer] = self._regions.pop(peer)  # The other regions have their turns first.
        self._sweep = _Sweep(
            kind=kind,
            peer=peer,
            tracked=tracked,
            view=view,
            range_safe_points=safe_points,
            findings=findings,
            ranges=ranges,
            tombstones=tombstones,
            done=done,
        )
        self._next_range(self._sweep)

    def _next_range(self, run: _Sweep) -> None:
        """Begin the first range that is left, or finish the sweep if there is none."""
        try:
            if run.ranges:
                self._delete_promoted(run, run.ranges[0])
            else:
                self._remove_tombstones(run)
        except Busy, ReadOnly:  # The engine has no room for deletes now. The next sweep finds them again.
            self._abandon(run)
            return
        if run.ranges:
            low = run.ranges[0].segment.low
            self._search(run, encode_key(low) if low else b"")
            return
        if run.findings is not None:
            run.tracked.plan.swept(run.findings)
        self._end(run)

    def _delete_promoted(self, run: _Sweep, swept: _SweptRange) -> None:
        """Delete the promoted records under a range tombstone at once, because all of them are older than it."""
        if swept.floor and swept.segment.space is not None:
            batch = WriteBatch()
            start, end = swept.segment.engine_range()
            batch.delete_range(start or b"", end, swept.segment.space.id)
            self._write(run, batch, swept.floor)

    def _slice(
        self, run: _Sweep, sequence: int, low: bytes, now_ms: int, delete_entries: int, batch: WriteBatch | None
    ) -> _SliceResult:
        """Run one slice in the current range, from the encoded key `low` on. Any thread may call this.

        With a batch it is a delete slice, which reads about `delete_entries` entries and adds its deletes to the batch.
        Without one it is a search slice. That stops at the first key with garbage, and then loads the next
        `delete_entries` entries into memory, so that the delete slice does not wait for the disk.
        """
        segment, floor, safe = run.ranges[0]
        _, write_family, default_family = run.view.family_ids
        result = sweep(
            self._storage.db,
            sequence,
            low,
            encode_key(segment.high) if segment.high else b"",
            safe,
            write_family,
            default_family,
            promoted=segment.space is not None and not floor,
            limit=SEARCH_ENTRIES if batch is None else delete_entries,
            now_ms=now_ms,
            batch=batch,
            locks=batch is not None and bool(self._storage.locked_keys),
            deleted_below=floor,
            plain_family=0 if segment.space is None else segment.space.id,
            keep=segment.keep,
            skip=segment.skip,
            read_ahead=delete_entries,
            swept_ts=0 if run.findings is None else run.findings.section.swept_ts,
        )
        return _SliceResult(*result)

    def _search(self, run: _Sweep, low: bytes) -> None:
        """Find the next key that has garbage in the background, delete from there on, and continue."""
        now_ns = self._runtime.now_ns
        if run.is_outdated:
            self._abandon(run)
            return
        is_awaited = run.kind is _SweepKind.ASKED or bool(self._asked)  # An asked sweep may be queued behind this one.
        if not is_awaited and not self._budget.allows(now_ns()):
            run.paused_at = low
            return
        run.paused_at = None
        delete_entries = max(DELETE_ENTRIES, APPLY_ENTRIES * min(self._largest_batch, APPLY_WRITES_MAX))
        self._largest_batch = 0
        snapshot = self._storage.db.snapshot()
        now_ms = _time_of(run.peer)

        def search() -> tuple[_SliceResult, int]:
            began_ns = now_ns()
            with snapshot:
                found = self._slice(run, snapshot.sequence, low, now_ms, delete_entries, batch=None)
                return found, now_ns() - began_ns

        self._runtime.background(search, partial(self._searched, run, delete_entries))

    def _searched(
        self, run: _Sweep, delete_entries: int, result: tuple[_SliceResult, int] | None, error: BaseException | None
    ) -> None:
        """Take the result and the duration of a search slice, on the store's thread, and delete what it has found."""
        if result is None or run.is_outdated:
            self._abandon(run)
            if error is not None:
                raise error
            return
        found, took_ns = result
        self._count(run, found, took_ns)
        next_key = found.next_key
        if next_key is not None and found.collected_ts:
            try:
                next_key = self._delete(run, next_key, delete_entries)
            except Busy, ReadOnly:  # The engine has no room for deletes now. The next sweep finds them again.
                self._abandon(run)
                return
        self._continue(run, next_key)

    def _delete(self, run: _Sweep, low: bytes, delete_entries: int) -> bytes | None:
        """Run a delete slice, which also sees the writes since the search. Return the key to continue at."""
        batch = WriteBatch()
        began_ns = self._runtime.now_ns()
        found = self._slice(run, self._storage.db.sequence, low, _time_of(run.peer), delete_entries, batch)
        if len(batch):
            self._write(run, batch, found.collected_ts)
        self._count(run, found, self._runtime.now_ns() - began_ns)
        return found.next_key

    def _count(self, run: _Sweep, found: _SliceResult, took_ns: int) -> None:
        """Charge a slice to the budget, and note what it has found."""
        share = TOMBSTONE_SHARE if run.kind is _SweepKind.TOMBSTONES else SHARE
        self._budget.spend(found.entries_seen + found.promoted_lookups, share * took_ns, self._runtime.now_ns())
        if run.findings is not None:
            run.findings.note(found.entries_seen, found.expires_ms, found.entries_removed)

    def _continue(self, run: _Sweep, next_key: bytes | None) -> None:
        """Take the next slice at `next_key`, or in the next range. A section that has become long enough ends here."""
        if next_key is None:
            run.ranges.popleft()
            self._next_range(run)
            return
        key = user_key(FAMILY_WRITE, next_key, run.view.promoted)
        if run.findings is not None and run.findings.may_cut(key):
            run.findings = run.tracked.plan.cut(run.findings, key)
            if run.kind is _SweepKind.SECTION:  # The rest stays due, but another section may be more urgent.
                self._end(run)
                return
        self._search(run, next_key)

    def _remove_tombstones(self, run: _Sweep) -> None:
        """Remove the tombstones whose hidden versions are all gone."""
        if not run.tombstones:
            return
        batch = WriteBatch()
        ranges = run.view.ranges
        for key in run.tombstones:
            batch.delete(key, self._storage.db.family(FAMILY_LOCK))
        self._write(run, batch, max(ranges.tombstones[key].commit_ts for key in run.tombstones))
        for key in run.tombstones:
            ranges.apply(key, None)

    def _write(self, run: _Sweep, batch: WriteBatch, timestamp: int) -> None:
        """Write deletes together with the new collected timestamp, so that a crash undoes both or neither."""
        applier, region = run.peer.applier, run.peer.region
        deletes = len(batch)
        before = RangeSafePoints(applier.collected_ts, applier.kept)
        swept = RangeSafePoints(timestamp, run.range_safe_points.kept)
        pieces = divide(region.start_key, region.end_key, before, swept)
        collected = from_pieces(max(timestamp, before.timestamp), pieces)
        self._storage.meta.put_records(
            batch, collected_records(region.region_id, collected, had_kept=bool(before.kept))
        )
        self._storage.db.write(batch, log=False)
        applier.collected_ts, applier.kept = collected
        self.deletes += deletes

    def _abandon(self, run: _Sweep) -> None:
        """End a sweep early. What it has not reached stays due."""
        run.tracked.plan_due_ns = self._runtime.now_ns() + COOLDOWN_MIN_NS
        run.tracked.tombstones_ts = 0
        self._end(run)

    def _end(self, run: _Sweep) -> None:
        self._sweep = None
        self.sweeps += 1
        if run.kind is _SweepKind.TOMBSTONES:
            run.tracked.tombstones_due_ns = self._runtime.now_ns() + COOLDOWN_MIN_NS
        if run.done is not None:
            run.done()
        self._begin_asked()


def _has_old_tombstone(peer: StorePeer, safe: int, unwatched_safe: int, *, checked_ts: int) -> bool:
    """Return True if a range tombstone is at or below `safe`, or if `unwatched_safe` has passed one since `checked_ts`.

    Only the first tombstone is compared with `safe`. It is the oldest, unless the tombstones were just loaded.
    """
    tombstones = peer.applier.view.ranges.tombstones.values()
    if tombstones and next(iter(tombstones)).commit_ts <= safe:
        return True
    if unwatched_safe <= max(safe, checked_ts):
        return False
    return any(checked_ts < one.commit_ts <= unwatched_safe for one in tombstones)


def _time_of(peer: StorePeer) -> int:
    """Return the time by which a value has expired for every later reader of the region, on every replica.

    The safe point alone is not enough, because readers without a timestamp go by the region's newest timestamp."""
    return physical_ms(peer.applied.max_ts)
