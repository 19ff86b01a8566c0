"""Garbage collection: schedules the sweeps of a store, and limits how far back readers may look.

The coordinator names the safe point, and `_ext/cluster/sweep.pyx` decides which versions can go. This module schedules
the sweeps of one store, and records the timestamp below which a region's versions may be gone.

A sweep walks a region's commit records in steps. A background thread searches a snapshot, without the GIL, for the next
key that has garbage. The store's thread then reads from that key again, where no write can come in between, and
deletes. Every replica sweeps by itself, which does not change what readers see.

Watched ranges may have older safe points than the other keys. A write then becomes due twice: when the safe point of
the unwatched keys has passed it, and again when that of all keys has.

See docs/internals/execution.md.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, field
from typing import NamedTuple

from nokv._ext.base.batch import WriteBatch
from nokv._ext.cluster.mvcc import encode_key
from nokv._ext.cluster.sweep import sweep
from nokv.control import Horizon
from nokv.errors import Busy, ReadOnly
from nokv.mvcc import FAMILY_LOCK
from nokv.mvcc.promoted import Segment
from nokv.mvcc.view import RegionView
from nokv.raftstore.meta.collected import collected_records
from nokv.raftstore.meta.horizons import divide, from_pieces, lowest_in
from nokv.raftstore.replica.peer import StorePeer
from nokv.raftstore.replica.timestamps import HeardTimestamps
from nokv.raftstore.runtime import Runtime
from nokv.raftstore.storage import Storage
from nokv.timestamps import physical_ms

__all__ = ["GarbageCollector"]

SEARCH_ENTRIES = 200_000
"""Maximum number of entries that one background step reads."""
DELETE_ENTRIES = 10_000
"""Maximum number of entries that one step on the store's thread reads. That takes a few milliseconds."""
WORTH = 50
"""A sweep is due when the writes below the safe point amount to 1/WORTH of the region's entries."""
WRITE_BYTES = 4096
"""A larger write counts as several entries of this size."""
REST = 10
"""After a sweep, the next one waits this many times as long as the sweep took, and at least REST_MIN_NS."""
STRETCH_NS = 2_000_000_000
"""Maximum time that a sweep works before it rests, so that a large region does not occupy the disk for minutes."""
REST_MIN_NS = 1_000_000_000
REST_MAX_NS = 600_000_000_000
"""After this time a sweep is due if anything at all was written."""
MARK_NS = 500_000_000
MARKS_MAX = 64


@dataclass(slots=True)
class _Backlog:
    """Counts the writes of a region that one safe point has passed."""

    old: int = 0
    """The number of entries that were written before the safe point."""
    swept: int = 0
    """The value of `old` when the last sweep began."""
    marks: list[tuple[int, int]] = field(default_factory=list)
    """Samples of (newest timestamp, entries written), which tell how much is older than a safe point."""
    marked_ns: int = 0

    def mark(self, timestamp: int, written: int, now_ns: int) -> None:
        if now_ns - self.marked_ns >= MARK_NS and (not self.marks or self.marks[-1][1] != written):
            self.marked_ns = now_ns
            self.marks.append((timestamp, written))
            if len(self.marks) > MARKS_MAX:
                del self.marks[1::2]

    def unswept(self, safe: int) -> int:
        """Advance to this safe point, and return the number of entries that it has passed since the last sweep."""
        while self.marks and self.marks[0][0] <= safe:
            self.old = self.marks.pop(0)[1]
        return self.old - self.swept


@dataclass(slots=True)
class _Region:
    """The write statistics from which the collector decides when to sweep a region."""

    written: int = 0
    """The number of entries written since the store started."""
    all_keys: _Backlog = field(default_factory=_Backlog)
    unwatched: _Backlog = field(default_factory=_Backlog)
    tombstones_ts: int = 0
    """The range tombstones up to this timestamp need no further sweep of their unwatched keys."""
    seen: int = 0
    """The number of entries that the last sweep examined."""
    rests_until_ns: int = 0
    due_ns: int = 0
    expires_ms: int = 0
    """The earliest expiry among the values that the last sweep met, or 0."""

    def mark(self, timestamp: int, now_ns: int) -> None:
        self.all_keys.mark(timestamp, self.written, now_ns)
        self.unwatched.mark(timestamp, self.written, now_ns)

    def note(self, seen: int, expires_ms: int) -> None:
        """Record the result of one step of a sweep. `seen` is negative for entries that a tombstone has removed."""
        self.seen = max(0, self.seen + seen)
        self.expires_ms = min(filter(None, (self.expires_ms, expires_ms)), default=0)

    def is_due(self, safe: int, unwatched_safe: int, now_ns: int) -> bool:
        more = max(self.all_keys.unswept(safe), self.unwatched.unswept(unwatched_safe))
        if now_ns >= self.due_ns and 0 < self.expires_ms <= physical_ms(unwatched_safe):
            return True
        return more > 0 and now_ns >= self.rests_until_ns and (more * WORTH >= self.seen or now_ns >= self.due_ns)


class _Part(NamedTuple):
    """A range to sweep. A range tombstone has deleted its versions below `floor`, unless that is 0."""

    segment: Segment
    floor: int
    safe: int


@dataclass(slots=True)
class _Sweep:
    """A sweep in progress. It is abandoned if a split, a merge or a snapshot gives the replica another view."""

    peer: StorePeer
    stats: _Region
    view: RegionView
    horizon: Horizon
    began_ns: int
    """The time at which it began, or continued after its last rest."""
    whole: bool
    """False if it covers only the ranges of tombstones."""
    parts: deque[_Part]
    tombstones: list[bytes]
    """The keys of the tombstones that are not needed any more when all parts are done."""
    done: Callable[[], None] | None = None


class GarbageCollector:
    """Runs one sweep at a time. `tick` begins one when it is due, and costs nothing for regions without writes."""

    def __init__(self, storage: Storage, timestamps: HeardTimestamps, runtime: Runtime) -> None:
        self._storage = storage
        self._timestamps = timestamps
        self._runtime = runtime
        self._regions: dict[StorePeer, _Region] = {}
        self._unknown: deque[StorePeer] = deque()  # replicas whose data was written before the statistics began
        self._unknown_due_ns = 0
        self._asked: deque[tuple[StorePeer, Callable[[], None]]] = deque()
        self._sweep: _Sweep | None = None
        self._resting: dict[StorePeer, tuple[_Sweep, bytes]] = {}  # unfinished sweeps, and the keys to continue at
        self.sweeps = 0
        self.deletes = 0

    def opened(self, peer: StorePeer) -> None:
        """Sweep this replica once, because a restart or a snapshot may have brought garbage with it."""
        self._unknown.append(peer)

    def sweep_now(self, peer: StorePeer, done: Callable[[], None]) -> None:
        """Sweep this replica before any that is merely due, and call `done` afterwards."""
        self._asked.append((peer, done))
        self._begin_asked()

    def written(self, peer: StorePeer, commands: int, size: int) -> None:
        region = self._regions.get(peer)
        if region is None:
            region = self._regions[peer] = _Region(due_ns=self._runtime.now_ns() + REST_MAX_NS)
        region.written += commands + size // WRITE_BYTES

    def split(self, parent: StorePeer, child: StorePeer) -> None:
        """Give the child the parent's statistics, because the garbage may be in either half."""
        region = self._regions.get(parent)
        if region is not None:
            self._regions[child] = deepcopy(region)
        if parent in self._resting:
            self.opened(child)

    def merged(self, target: StorePeer, source: StorePeer) -> None:
        """Add the source's unswept writes to the statistics of the target."""
        region = self._regions.pop(source, None)
        if region is not None:
            self.written(target, region.written - region.all_keys.swept, 0)
        if self._resting.pop(source, None) or source in self._unknown:
            self.opened(target)

    def writes_kept(self) -> int:
        """Return the number of entries written after the safe point of the unwatched keys."""
        return sum(region.written - region.unwatched.old for region in self._regions.values())

    def tick(self) -> None:
        if not self._regions and not self._unknown:
            return
        now_ns = self._runtime.now_ns()
        safe, (unwatched_safe, _) = self._timestamps.collectable()
        if self._unknown and safe and self._sweep is None and now_ns >= self._unknown_due_ns:
            peer = self._unknown.popleft()  # one at a time, so that a restart does not read the whole store at once
            if peer.hosted and peer.applied.max_ts > 1:  # otherwise the cluster has never written to it
                self.written(peer, max(1, self._regions.get(peer, _Region()).seen), 0)
        for peer, stats in list(self._regions.items()):
            if not peer.hosted:
                del self._regions[peer]
                self._resting.pop(peer, None)
                continue
            stats.mark(peer.applied.max_ts, now_ns)
            if self._sweep is not None or not safe:
                continue
            whole = stats.is_due(safe, unwatched_safe, now_ns)
            if peer in self._resting:
                if now_ns >= stats.rests_until_ns:
                    self._sweep, low = self._resting.pop(peer)
                    self._sweep.began_ns = now_ns
                    self._search(self._sweep, low)
                    return
            elif whole and _time_of(peer) < stats.expires_ms <= physical_ms(unwatched_safe):
                if peer.is_leader:  # an idle region must advance its time
                    peer.pass_time()
            elif whole or (now_ns >= stats.rests_until_ns and _has_old_tombstone(peer, stats, safe, unwatched_safe)):
                self._begin(peer, stats, whole=whole)
                return

    def _begin_asked(self) -> None:
        while self._asked and self._sweep is None:
            peer, done = self._asked.popleft()
            if self._timestamps.collectable()[0] and peer.hosted:
                self.written(peer, 0, 0)
                self._resting.pop(peer, None)
                self._begin(peer, self._regions[peer], whole=True, done=done)
            else:
                done()

    # -- one sweep ----------------------------------------------------------------------------------------------------
    def _begin(self, peer: StorePeer, stats: _Region, *, whole: bool, done: Callable[[], None] | None = None) -> None:
        view, region = peer.applier.view, peer.region
        if whole:
            stats.seen = stats.expires_ms = 0
            for backlog in (stats.all_keys, stats.unwatched):
                backlog.swept = backlog.old
        safe, named = self._timestamps.collectable()
        pieces = divide(region.start_key, region.end_key, named, Horizon(safe))
        horizon = Horizon(named.timestamp, tuple(piece for piece in pieces if piece.after_ts < named.timestamp))
        parts = deque(
            _Part(segment, floor, piece.after_ts)
            for piece in pieces
            for low, high, floor in view.ranges.pieces(*piece)
            if whole or floor
            for segment in view.promoted.joined_segments(low, high)
        )
        tombstones = [
            key for key, one in view.ranges.tombstones.items() if one.commit_ts <= lowest_in(one.low, one.high, horizon)
        ]
        stats.tombstones_ts = horizon.timestamp
        self._sweep = _Sweep(peer, stats, view, horizon, self._runtime.now_ns(), whole, parts, tombstones, done)
        self._next_part(self._sweep)

    def _next_part(self, run: _Sweep) -> None:
        try:
            if not run.parts:
                self._remove_tombstones(run)
                self._end(run)
                return
            segment, floor, _ = run.parts[0]
            if floor and segment.space is not None:
                batch = WriteBatch()
                batch.delete_range(*segment.engine_range(), segment.space.id)
                self._write(run, batch, floor)
        except (Busy, ReadOnly):  # the engine has no room for deletes now; the next sweep finds them again
            self._end(run, finished=False)
            return
        self._search(run, encode_key(segment.low) if segment.low else b"")

    def _step(
        self, run: _Sweep, sequence: int, low: bytes, now_ms: int, batch: WriteBatch | None
    ) -> tuple[bytes | None, int, int, int]:
        """Sweep the current part from `low` on. Without a batch it only searches. Any thread may call this."""
        segment, floor, safe = run.parts[0]
        _, write_family, default_family = run.view.family_ids
        return sweep(
            self._storage.db,
            sequence,
            low,
            encode_key(segment.high) if segment.high else b"",
            safe,
            write_family,
            default_family,
            promoted=segment.space is not None and not floor,
            limit=SEARCH_ENTRIES if batch is None else DELETE_ENTRIES,
            now_ms=now_ms,
            batch=batch,
            locks=batch is not None and bool(self._storage.locked_keys),
            deleted_below=floor,
            plain_family=0 if segment.space is None else segment.space.id,
            keep=segment.keep,
            skip=segment.skip,
            read_ahead=DELETE_ENTRIES,  # so that `_delete` waits for no disk
        )

    def _search(self, run: _Sweep, low: bytes) -> None:
        """Find the next key that has garbage in the background, delete from there on, and continue."""
        snapshot, now_ms, peer = self._storage.db.snapshot(), _time_of(run.peer), run.peer

        def work() -> tuple[bytes | None, int, int, int]:
            with snapshot:
                return self._step(run, snapshot.sequence, low, now_ms, None)

        def done(found: tuple[bytes | None, int, int, int] | None, error: BaseException | None) -> None:
            if found is None or not peer.hosted or peer.applier.view is not run.view:
                self._end(run, finished=False)
                if error is not None:
                    raise error
                return
            go_on, timestamp, seen, expires_ms = found
            run.stats.note(seen if run.whole else 0, expires_ms)
            if go_on is not None and timestamp:
                try:
                    go_on = self._delete(run, go_on)
                except (Busy, ReadOnly):  # the engine has no room for deletes now; the next sweep finds them again
                    self._end(run, finished=False)
                    return
            if go_on is None:
                run.parts.popleft()
                self._next_part(run)
            elif run.whole and run.done is None and self._runtime.now_ns() - run.began_ns >= STRETCH_NS:
                self._resting[peer] = run, go_on
                self._rest(run)
                self._begin_asked()
            else:
                self._search(run, go_on)

        self._runtime.background(work, done)

    def _delete(self, run: _Sweep, low: bytes) -> bytes | None:
        """Read and delete on the store's thread, so that a key that was written since the search is seen."""
        batch = WriteBatch()
        go_on, timestamp, seen, expires_ms = self._step(run, self._storage.db.sequence, low, _time_of(run.peer), batch)
        run.stats.note(0 if run.whole else -seen, expires_ms)
        if len(batch):
            self._write(run, batch, timestamp)
        return go_on

    def _remove_tombstones(self, run: _Sweep) -> None:
        """Remove the tombstones whose hidden versions are all gone."""
        if not run.tombstones:
            return
        batch, ranges = WriteBatch(), run.view.ranges
        for key in run.tombstones:
            batch.delete(key, self._storage.db.family(FAMILY_LOCK))
        self._write(run, batch, max(ranges.tombstones[key].commit_ts for key in run.tombstones))
        for key in run.tombstones:
            ranges.apply(key, None)

    def _write(self, run: _Sweep, batch: WriteBatch, timestamp: int) -> None:
        """Write deletes together with the new collected timestamp, so that a crash undoes both or neither."""
        applier, region, count = run.peer.applier, run.peer.region, len(batch)
        before = Horizon(applier.collected_ts, applier.kept)
        pieces = divide(region.start_key, region.end_key, before, Horizon(timestamp, run.horizon.kept))
        collected = from_pieces(max(timestamp, before.timestamp), pieces)
        self._storage.meta.put_records(
            batch, collected_records(region.region_id, collected, had_kept=bool(before.kept))
        )
        self._storage.db.write(batch, log=False)
        applier.collected_ts, applier.kept = collected
        self.deletes += count

    def _rest(self, run: _Sweep) -> None:
        self._sweep, now_ns = None, self._runtime.now_ns()
        self._unknown_due_ns = now_ns + REST * (now_ns - run.began_ns)
        run.stats.rests_until_ns = max(self._unknown_due_ns, now_ns + REST_MIN_NS)

    def _end(self, run: _Sweep, *, finished: bool = True) -> None:
        self._rest(run)
        self.sweeps += 1
        stats, now_ns = run.stats, self._runtime.now_ns()
        if run.whole:
            stats.due_ns = max(stats.rests_until_ns, now_ns + REST_MAX_NS)
        if not finished:
            self.opened(run.peer)
        is_swept = stats.all_keys.swept == stats.written
        if is_swept and not stats.expires_ms and not run.peer.applier.view.ranges.tombstones:
            self._regions.pop(run.peer, None)  # nothing is left that a later safe point could free
        if run.done is not None:
            run.done()
        self._begin_asked()


def _has_old_tombstone(peer: StorePeer, stats: _Region, safe: int, unwatched_safe: int) -> bool:
    """Return True if the first range tombstone is at or below `safe`, or if `unwatched_safe` has just passed one.

    The first is the oldest, unless they were just loaded.
    """
    tombstones = peer.applier.view.ranges.tombstones.values()
    if tombstones and next(iter(tombstones)).commit_ts <= safe:
        return True
    if unwatched_safe <= max(safe, stats.tombstones_ts):
        return False
    checked_ts, stats.tombstones_ts = stats.tombstones_ts, unwatched_safe
    return any(checked_ts < one.commit_ts <= unwatched_safe for one in tombstones)


def _time_of(peer: StorePeer) -> int:
    """Return the time by which a value has expired for every later reader of the region, on every replica.

    The safe point alone is not enough, because readers without a timestamp go by the region's newest timestamp."""
    return physical_ms(peer.applied.max_ts)
