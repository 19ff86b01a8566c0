"""Answers the requests of watchers from the applied log, as soon as their range has changed.

A request names a range and the timestamp after which it wants changes. It waits here until there is one, or until the
range is *resolved* up to the request's `read_ts`. A range is resolved up to the region's largest applied timestamp,
except that a lock may still commit at its `min_commit_ts`. Both are replicated, so an answer needs no confirmation of
the leader and stays true after an election. To resolve a quiet region, its leader proposes an entry without writes.
docs/transactions.md has the whole design. One thread.
"""

from __future__ import annotations

import sys
from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import chain
from operator import attrgetter
from typing import cast

from nokv._ext.cluster.mvcc import decode_key, encode_key
from nokv._ext.sst.residency import NotInMemory, without_waiting
from nokv.errors import Busy, EpochNotMatch, KeyLocked, NoKVError, NotLeader, PreconditionFailed
from nokv.keyspace import intersection
from nokv.mvcc import FAMILY_LOCK
from nokv.mvcc.changes import ChangePage, RawChange, encode_page
from nokv.mvcc.locks import decode_lock, is_lock
from nokv.mvcc.view import RegionView
from nokv.raftstore.context import StoreContext
from nokv.raftstore.kv.calls import KvRequest
from nokv.raftstore.kv.changes import BYTES_MAX, changes, range_deletes, value_of
from nokv.raftstore.kv.cleanup import CommitCleanup
from nokv.raftstore.kv.recent import LOOK_BACK_ENTRIES, Commit, RecentCommits
from nokv.raftstore.kv.scans import Scan
from nokv.raftstore.peer import StorePeer

__all__ = ["Watchers"]

WAIT_NS = 2_000_000_000
"""A request is answered after this time even if nothing has changed, so that its client notices a dead store."""
LOCK_WAIT_NS = 50_000_000
"""A request with a timestamp waits this long for a lock. Then its client checks whether the lock's owner is alive."""
UNWATCHED_NS = 30_000_000_000
"""A region stops indexing its commits this long after its last request."""
WAITING_MAX = 4096
SEARCHES_MAX = 4
"""At most this many requests wait in one region, and are served by other threads of one store. Others get Busy."""
STORE_LOCKS_MAX, RANGE_LOCKS_MAX = 4096, 256
"""With more locked keys than this in the store or in its range, a request is left to another thread."""

_Locks = Iterable[tuple[bytes, bytes | None]]
"""Encoded keys with their records in the family `lock`."""


@dataclass(slots=True, eq=False)
class _Waiter:
    request: KvRequest
    low: bytes
    high: bytes
    after_ts: int
    since_ns: int


@dataclass(slots=True)
class _WatchedRegion:
    waiters: list[_Waiter] = field(default_factory=list)
    asked_ns: int = 0


class Watchers:
    """The watched regions of one store, and the requests that wait for their changes."""

    def __init__(self, store: StoreContext, cleanup: CommitCleanup) -> None:
        self._store = store
        self._cleanup = cleanup
        self._regions: dict[StorePeer, _WatchedRegion] = {}
        self._searches = 0

    def submit(self, peer: StorePeer, request: KvRequest) -> None:
        """Answer a checked request now or later. Raises Busy if too many wait."""
        region = self._regions.get(peer) or self._regions.setdefault(peer, _WatchedRegion())
        if len(region.waiters) >= WAITING_MAX:
            raise Busy(f"region {peer.region_id}: {WAITING_MAX} watchers are waiting")
        low, high, after_ts, _ = cast("Scan", request.reads[0])
        region.asked_ns = self._store.now_ns()
        if request.read_ts > peer.applied.max_ts:
            peer.requests.pass_time(request.read_ts)
            self._store.flush_soon(peer)
        waiter = _Waiter(request, low, high, after_ts, region.asked_ns)
        if not self._serve(peer, waiter):
            region.waiters.append(waiter)

    def applied(self, peer: StorePeer) -> None:
        """Serve the waiters whose range the last entries have touched."""
        region, recent = self._regions.get(peer), peer.applier.recent
        if region is None:
            return
        touched = None if recent is None else recent.take_touched()
        is_full = recent is not None and recent.is_full
        waiters, region.waiters = region.waiters, []
        for waiter in waiters:
            is_due = touched is None or is_full or waiter.request.read_ts or _any_in(touched, waiter.low, waiter.high)
            if not (is_due and self._serve(peer, waiter, hurried=is_full)):
                region.waiters.append(waiter)
        if recent is not None:
            recent.trim()

    def changed(self, peer: StorePeer) -> None:
        """Redirect the waiters of a replica that may have lost its leadership or a part of its range."""
        if (region := self._regions.get(peer)) is not None:
            waiters, region.waiters = region.waiters, []
            region.waiters += [waiter for waiter in waiters if not self._serve(peer, waiter)]

    def tick(self) -> None:
        now_ns = self._store.now_ns()
        for peer, region in list(self._regions.items()):
            waiters, region.waiters = region.waiters, []
            for waiter in waiters:
                is_late = now_ns - waiter.since_ns >= WAIT_NS
                is_due = is_late or waiter.request.read_ts or not peer.is_leader
                if not (is_due and self._serve(peer, waiter, hurried=is_late)):
                    region.waiters.append(waiter)
            if not region.waiters and now_ns - region.asked_ns >= UNWATCHED_NS:
                peer.applier.recent = None
                del self._regions[peer]

    def close(self) -> None:
        for peer, region in self._regions.items():
            waiters, region.waiters = region.waiters, []
            for waiter in waiters:
                waiter.request.reply(waiter.request, NotLeader("the store stops", region_id=peer.region_id), b"", 0)

    # -- one request --------------------------------------------------------------------------------------------------
    def _serve(self, peer: StorePeer, waiter: _Waiter, *, hurried: bool = False) -> bool:
        """Answer the request if there is something to tell or it is `hurried`. Return False if it goes on waiting."""
        request = waiter.request
        try:
            self._check(peer, waiter)
            recent = peer.applier.recent or _start_index(peer)
            is_indexed = waiter.after_ts >= recent.floor
            commits = recent.since(waiter.after_ts, waiter.low, waiter.high) if is_indexed else None
            if commits is None or (page := self._page_at_once(peer, waiter, commits)) is None:
                self._search(peer, waiter, commits)
                return True
        except NoKVError as error:
            request.reply(request, error, b"", 0)
            return True
        if not request.read_ts:
            is_ready = bool(page.changes)
        elif page.lock is not None:
            is_ready = self._store.now_ns() - waiter.since_ns >= LOCK_WAIT_NS
        else:
            is_ready = page.resolved_ts >= request.read_ts
        if is_ready or hurried:
            request.reply(request, None, encode_page(page), 0)
        elif self._cleanup.commits:
            self._cleanup.hurry(self._cleanup.keys_of(request))
        return is_ready or hurried

    def _check(self, peer: StorePeer, waiter: _Waiter) -> None:
        request, collected_ts = waiter.request, peer.applier.collected_ts
        if not peer.is_leader:
            raise peer.not_leader()
        if peer.region.epoch.version != request.range_version:
            raise EpochNotMatch(f"the range of region {peer.region_id} has changed", regions=(peer.region,))
        if waiter.after_ts < collected_ts:
            raise PreconditionFailed(f"timestamp {waiter.after_ts} is too old: versions before {collected_ts} are gone")
        if request.outlet is not None and request.outlet.full:
            raise Busy("the client has not taken its earlier answers")

    def _page_at_once(self, peer: StorePeer, waiter: _Waiter, commits: list[Commit]) -> ChangePage | None:
        """Return the page of these commits, or None if that needs the disk or a look at many locks."""
        view, locked, high = peer.applier.view, self._store.locked_keys, waiter.high
        if len(locked) > STORE_LOCKS_MAX:
            return None
        keys = list(locked.between(encode_key(waiter.low), encode_key(high) if high else None)) if locked else []
        if len(keys) > RANGE_LOCKS_MAX:
            return None
        locks = ((key, view.family(FAMILY_LOCK).get(key)) for key in keys)
        try:
            return without_waiting(_page, view, waiter, commits, locks, peer.applied.max_ts)
        except NotInMemory:
            return None

    def _search(self, peer: StorePeer, waiter: _Waiter, commits: list[Commit] | None) -> None:
        """Answer from a snapshot, on another thread. Without `commits` from the index, it reads the stored versions."""
        if self._searches >= SEARCHES_MAX:
            raise Busy(f"{SEARCHES_MAX} watchers are catching up on this store")
        request, low, high, max_ts, db = waiter.request, waiter.low, waiter.high, peer.applied.max_ts, self._store.db
        snapshot, bounds = db.snapshot(), (peer.region.start_key, peer.region.end_key)
        view = peer.applier.view.at(snapshot)
        outcome: bytes | NoKVError = Busy("the search for changes has failed")

        def search() -> None:
            nonlocal outcome
            try:
                with snapshot:
                    locks = view.family(FAMILY_LOCK).scan(encode_key(low), encode_key(high) if high else None)
                    page = _page(view, waiter, commits or [], locks, max_ts)
                if commits is None:
                    found = changes(db, bounds, low, high, waiter.after_ts, max_ts)
                    page = page._replace(changes=found.found, end=found.next_key)
                outcome = encode_page(page)
            except NoKVError as error:
                outcome = error

        def done() -> None:
            self._searches -= 1
            try:
                self._check(peer, waiter)  # the versions were not removed during the search
                if isinstance(outcome, NoKVError):
                    raise outcome
            except NoKVError as error:
                request.reply(request, error, b"", 0)
            else:
                request.reply(request, None, outcome, 0)

        self._searches += 1
        self._store.load_pages(search, done)


def _start_index(peer: StorePeer) -> RecentCommits:
    applier, end = peer.applier, peer.applied.index + 1
    start = max(peer.log.first_index(), end - LOOK_BACK_ENTRIES)
    tail = peer.log.entries(start, end, sys.maxsize) if start < end <= peer.log.last_index() + 1 else []
    applier.recent = RecentCommits(applier.view.family_ids, applier.state.max_ts, reversed(tail))
    return applier.recent


def _resolved(view: RegionView, waiter: _Waiter, stored: _Locks, max_ts: int) -> tuple[int, KeyLocked | None]:
    """Return the timestamp up to which the range is resolved, and a lock that keeps it below `read_ts`."""
    request, resolved_ts, blocking = waiter.request, max_ts, None
    range_locks = [
        (common[0], record.as_lock())
        for record in view.ranges.locks.values()
        if (common := intersection(waiter.low, waiter.high, record.low, record.high))
    ]
    key_locks = ((decode_key(key), record) for key, record in stored if record and is_lock(record))
    for key, record in chain(range_locks, key_locks):
        lock = decode_lock(record)
        below_ts = lock.min_commit_ts - 1
        if lock.start_ts in request.passing:  # the client knows that it commits after `read_ts`
            below_ts = max(below_ts, request.read_ts)
        if below_ts < request.read_ts and blocking is None:
            blocking = KeyLocked("the key is locked by a transaction", lock=(key, record))
        resolved_ts = min(resolved_ts, below_ts)
    return resolved_ts, blocking


def _page(view: RegionView, waiter: _Waiter, commits: list[Commit], locks: _Locks, max_ts: int) -> ChangePage:
    """Return the changes of these commits. A page of more than BYTES_MAX ends before a key, or within its first key."""
    resolved_ts, lock = _resolved(view, waiter, locks, max_ts)
    end, size = waiter.high, 0
    found: list[RawChange] = []
    for commit_ts, key, record in sorted(commits, key=attrgetter("key")):
        if size >= BYTES_MAX and (commit_ts, key) != found[-1][:2]:
            end = key
            if key == found[0].key:
                end, resolved_ts = key + b"\0", min(resolved_ts, commit_ts - 1)
            break
        found.append(RawChange(commit_ts, key, value_of(view, key, record), None))
        size += len(key) + len(found[-1].value or b"")
    found += range_deletes(view.ranges, waiter.low, end, waiter.after_ts, max_ts)
    return ChangePage(found, end, resolved_ts, lock)


def _any_in(keys: list[bytes], low: bytes, high: bytes) -> bool:
    at = bisect_left(keys, low)
    return at < len(keys) and (not high or keys[at] < high)
