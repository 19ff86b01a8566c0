"""Answers the requests of watchers with pages of changes, in the order of their commits.

A request names a range and its *position*, the timestamp after which it wants changes. There are two kinds:

- An *open-ended* request has the `read_ts` 0. It waits here until there is a change.
- A *bounded* request waits until the range is *resolved* up to its `read_ts`, so that nothing more can commit there.

A range is resolved up to the *region's time*, which is its largest applied timestamp, except that a lock may still
commit at its `min_commit_ts`. Both are replicated, so an answer needs no confirmation of the leader and stays true
after an election. To resolve a quiet region, its leader advances that time with an entry without writes (`pass_time`).
A request that has waited for its longest time is *hurried*: it is answered with whatever is known, even with nothing.

All pages are read from the replica's index (data/commit_index.py), however far behind the watcher is.
docs/internals/execution.md has the whole design. One thread.
"""

from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import chain, islice
from operator import attrgetter
from typing import NamedTuple, cast

from nokv._ext.cluster.mvcc import decode_key, encode_key, versioned_key, write_extras
from nokv._ext.sst.residency import NotInMemory, without_waiting
from nokv.cluster.keyspace import intersection
from nokv.cluster.mvcc import FAMILY_LOCK, FAMILY_WRITE
from nokv.cluster.mvcc.changes import EXPIRY, INDEXING, WITH_EXPIRIES, WITH_UNDATED, ChangePage, RawChange, encode_page
from nokv.cluster.mvcc.locks import decode_lock, is_lock
from nokv.cluster.mvcc.view import RegionView
from nokv.cluster.raftstore.activity.clients import WatchClients
from nokv.cluster.raftstore.data.changes import range_deletes, value_of
from nokv.cluster.raftstore.data.commit_index import CommitIndex, IndexedRange
from nokv.cluster.raftstore.locks.cleanup import CommitCleanup
from nokv.cluster.raftstore.meta import undated
from nokv.cluster.raftstore.meta.range_safe_points import highest_in
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.cluster.raftstore.request import Scan, WatchRequest
from nokv.cluster.raftstore.runtime import Runtime
from nokv.cluster.raftstore.watch.indexes import CommitIndexes
from nokv.errors import Busy, Corruption, EpochNotMatch, KeyLocked, NoKVError, NotLeader, PreconditionFailed

WAIT_NS = 2_000_000_000
"""A request is answered after this time even if nothing has changed, so that its client notices a dead store."""
LOCK_WAIT_NS = 50_000_000
"""A bounded request waits this long for a lock. Then its client checks whether the lock's owner is alive."""
INDEXING_WAIT_NS = 200_000_000
"""A request waits this long for the index. Then its client is told that the store is at work, and asks again."""
WAITING_MAX = 65_536
"""At most this many requests wait in one region, which may have been joined from many. Others get Busy."""
READERS_MAX = 2
"""At most this many pages are read by other threads of one store. Other requests wait."""
PAGE_BYTES_MAX = 1 << 20
"""A page ends with the change that reaches this size, or the smaller size that its client asks for."""
CHANGE_BYTES = 32
"""A change counts this much towards the size of a page, in addition to its key and value."""
PAGE_ROWS_MAX = 32_768
"""A page also ends after this many rows of the index, which may be those of other ranges."""
AT_ONCE_ROWS_MAX = 256
"""A page of more rows than this is left to another thread."""
RANGE_LOCKS_MAX = 256
"""If its range has more locked keys than this, a request is left to another thread."""

_READ_TS = attrgetter("request.read_ts")
_Locks = Iterable[tuple[bytes, bytes | None]]
"""Encoded keys with their records in the family `lock`."""


@dataclass(slots=True, eq=False)
class _Waiter:
    """A request for the changes of [low, high) after `after_ts`, which has been here since `since_ns`."""

    request: WatchRequest
    low: bytes
    high: bytes
    after_ts: int
    since_ns: int
    with_expiries: bool
    with_undated: bool
    needs: IndexedRange | None = None
    """The range of the index that must first be filled with older commits, or None if it reaches back far enough."""
    has_nothing_in: CommitIndex | None = None
    """The index that was last searched without finding a change. Until a write touches the range, it is not searched
    again."""


class _Row(NamedTuple):
    commit_ts: int
    key: bytes


class _Found(NamedTuple):
    """The puts and deletes of a page. `next_row` is the first row that was not read, or None if there is none."""

    changes: list[RawChange]
    next_row: _Row | None


class Watchers:
    """The requests of one store that wait for changes."""

    def __init__(self, indexes: CommitIndexes, cleanup: CommitCleanup, runtime: Runtime) -> None:
        self.indexes = indexes
        self.clients = WatchClients()
        self._runtime = runtime
        self._cleanup = cleanup
        self._waiters: dict[StorePeer, list[_Waiter]] = {}
        self._readers = 0
        self._want_reader: dict[StorePeer, None] = {}  # the replicas whose waiters need a thread, in their order

    def submit(self, peer: StorePeer, request: WatchRequest) -> None:
        """Answer a checked request now or later. Raises Busy if too many wait."""
        if len(self._waiters.get(peer, ())) >= WAITING_MAX:
            raise Busy(f"region {peer.region_id}: {WAITING_MAX} watchers are waiting")
        low, high, after_ts, flags = cast("Scan", request.reads[0])
        if request.read_ts > peer.applied.max_ts:
            peer.pass_time(request.read_ts)  # Without writes, the region's time would never get there.
        now_ns = self._runtime.now_ns()
        if request.stream is not None:
            request.stream.watching += 1
            self.clients.note(request.stream.client, low, high, now_ns)
        waiter = _Waiter(request, low, high, after_ts, now_ns, bool(flags & WITH_EXPIRIES), bool(flags & WITH_UNDATED))
        self._serve_or_keep(peer, waiter)

    def applied(self, peer: StorePeer) -> None:
        """Serve the waiters whose range the last entries have touched."""
        index = peer.applier.index
        touched = None if index is None else index.take_touched()  # sorted keys, or None if any key may be touched
        touches_nothing = touched is not None and not touched
        # A bounded request also waits for the region's time, which any entry may advance.
        if touches_nothing and not any(map(_READ_TS, self._waiters.get(peer, ()))):
            return  # Idle watchers of other keys must not slow a write.
        for waiter in self._waiters.pop(peer, ()):
            is_touched = touched is None or _any_in(touched, waiter.low, waiter.high)
            if is_touched:
                waiter.has_nothing_in = None
            is_bounded = waiter.request.read_ts != 0
            self._serve_or_keep(peer, waiter, is_due=is_touched or is_bounded)

    def changed(self, peer: StorePeer) -> None:
        """Serve all waiters of a replica, which may have lost its leadership or a part of its range."""
        for waiter in self._waiters.pop(peer, ()):
            self._serve_or_keep(peer, waiter)

    @property
    def has_waiters(self) -> bool:
        return bool(self._waiters)

    def tick(self) -> None:
        """Answer the requests that have waited long enough, and those of replicas that no longer lead."""
        self.indexes.tick()
        now_ns = self._runtime.now_ns()
        for peer in list(self._waiters):
            for waiter in self._waiters.pop(peer, ()):
                wait_ns_max = WAIT_NS if waiter.needs is None else INDEXING_WAIT_NS
                hurried = now_ns - waiter.since_ns >= wait_ns_max
                is_bounded = waiter.request.read_ts != 0  # Its wait for a lock may have ended.
                is_due = hurried or is_bounded or not peer.is_leader
                self._serve_or_keep(peer, waiter, is_due=is_due, hurried=hurried)

    def close(self) -> None:
        """Refuse all waiting requests, because the store stops."""
        waiters, self._waiters = self._waiters, {}
        for peer, of_peer in waiters.items():
            for waiter in of_peer:
                _answer(waiter, NotLeader("the store stops", region_id=peer.region_id))

    def _filled(self, peer: StorePeer, indexed: IndexedRange, error: NoKVError | None) -> None:
        """Serve or refuse the requests that have waited for older commits to be added to this range of the index."""
        for waiter in self._waiters.pop(peer, ()):
            if waiter.needs is indexed and error is not None:
                _answer(waiter, error)
            else:
                self._serve_or_keep(peer, waiter, is_due=waiter.needs is indexed)

    # -- one request --------------------------------------------------------------------------------------------------
    def _serve_or_keep(self, peer: StorePeer, waiter: _Waiter, *, is_due: bool = True, hurried: bool = False) -> None:
        """Try to answer a request if it `is_due`, or else let it wait. A `hurried` one has waited long enough."""
        try:
            is_served = False
            if is_due:
                is_served = self._serve(peer, waiter, hurried=hurried)
            if not is_served:
                self._waiters.setdefault(peer, []).append(waiter)
        except NoKVError as error:
            _answer(waiter, error)

    def _serve(self, peer: StorePeer, waiter: _Waiter, *, hurried: bool) -> bool:
        """Answer the request if there is something to tell or it is `hurried`. Return False if it goes on waiting."""
        request, max_ts = waiter.request, peer.applied.max_ts
        self._check(peer, waiter)

        # 1. Wait until the index reaches back to the watcher's position, and the region up to the wanted timestamp.
        index = self.indexes.of(peer)
        indexed = index.range_for(waiter.low, waiter.high, waiter.after_ts, max_ts)
        waiter.needs = indexed if waiter.after_ts < indexed.floor else None
        if waiter.needs is not None:
            self.indexes.fill(peer, indexed, waiter.after_ts, self._filled)
            if hurried:
                _answer(waiter, encode_page(ChangePage([], waiter.high, INDEXING)))
                return True
            return False
        if request.read_ts > max_ts and not hurried:
            return False

        # 2. Read the page here if that is quick, and otherwise on another thread.
        at_once = self._page_at_once(peer, index, waiter)
        if at_once is None:
            return self._read_in_thread(peer, index, waiter)
        page, has_more = at_once

        # 3. Send it if it tells the watcher what it has asked for, or if a lock has been in the way for too long.
        is_bounded = request.read_ts != 0
        if page.lock is not None:
            is_ready = self._runtime.now_ns() - waiter.since_ns >= LOCK_WAIT_NS
        elif is_bounded:
            is_ready = has_more or page.resolved_ts >= request.read_ts
        else:
            is_ready = bool(page.changes)
        if is_ready or hurried:
            _answer(waiter, encode_page(page))
            return True

        # 4. Go on waiting. If the lock of a committed transaction holds the range back, have it removed soon.
        if not page.changes:
            waiter.has_nothing_in = index
        if self._cleanup.commits:
            self._cleanup.hurry(self._cleanup.keys_of(request))
        return False

    def _check(self, peer: StorePeer, waiter: _Waiter) -> None:
        """Raise the error with which the request must be refused now, if there is one."""
        request = waiter.request
        if not peer.is_leader:
            raise peer.not_leader()
        if peer.region.epoch.version != request.range_version:
            raise EpochNotMatch(f"the range of region {peer.region_id} has changed", regions=(peer.region,))
        collected_ts = peer.applier.collected_ts
        if waiter.after_ts < collected_ts:  # Garbage collection may have kept older versions of this range.
            collected_ts = highest_in(waiter.low, waiter.high, peer.applier.collected)
        if waiter.after_ts < collected_ts:
            raise PreconditionFailed(f"timestamp {waiter.after_ts} is too old: versions before {collected_ts} are gone")
        if request.stream is not None and request.stream.full:
            raise Busy("the client has not taken its earlier answers")

    def _page_at_once(self, peer: StorePeer, index: CommitIndex, waiter: _Waiter) -> tuple[ChangePage, bool] | None:
        """Return the page and whether more changes follow, or None if it needs the disk, many rows or many locks."""
        view, locked = peer.applier.view, peer.applier.locked_keys

        def read() -> tuple[ChangePage, bool] | None:
            locks = []
            if locked:
                in_range = locked.locks_in(view.family(FAMILY_LOCK), waiter.low, waiter.high)
                locks = list(islice(in_range, RANGE_LOCKS_MAX + 1))
            if len(locks) > RANGE_LOCKS_MAX:
                return None
            found = _Found(changes=[], next_row=None)
            if waiter.has_nothing_in is not index:
                found = _find(view, index, waiter, AT_ONCE_ROWS_MAX)
            if found.next_row is not None and _size_of(found.changes) < _page_bytes(waiter):
                return None  # The limit of rows was reached before the page was full.
            page = _page(view, waiter, found, locks, peer.applied.max_ts, peer.applied.undated)
            return page, found.next_row is not None

        try:
            return without_waiting(read)
        except NotInMemory:
            return None

    def _read_in_thread(self, peer: StorePeer, index: CommitIndex, waiter: _Waiter) -> bool:
        """Answer from a snapshot, on another thread. Return False if the request must wait for a free one."""
        if self._readers >= READERS_MAX:
            self._want_reader[peer] = None
            return False
        low, high = waiter.low, waiter.high
        max_ts, spans = peer.applied.max_ts, peer.applied.undated
        snapshot = peer.applier.db.snapshot()
        view = peer.applier.view.at(snapshot)
        outcome: bytes | NoKVError = Busy("the changes could not be read")

        def read() -> None:
            nonlocal outcome
            try:
                with snapshot:
                    found = _find(view, index, waiter, PAGE_ROWS_MAX)
                    locks = view.family(FAMILY_LOCK).scan(encode_key(low), encode_key(high) if high else None)
                    outcome = encode_page(_page(view, waiter, found, locks, max_ts, spans))
            except NoKVError as error:
                outcome = error

        def done() -> None:
            self._readers -= 1
            _answer(waiter, outcome)
            while self._want_reader and self._readers < READERS_MAX:
                first = next(iter(self._want_reader))
                del self._want_reader[first]
                self.changed(first)

        self._readers += 1
        self._runtime.load_pages(read, done)
        return True


def _answer(waiter: _Waiter, outcome: bytes | NoKVError) -> None:
    request = waiter.request
    if request.stream is not None:
        request.stream.watching -= 1
    if isinstance(outcome, NoKVError):
        request.reply(request, outcome, b"", 0)
    else:
        request.reply(request, None, outcome, 0)


# -- one page ---------------------------------------------------------------------------------------------------------
def _page_bytes(waiter: _Waiter) -> int:
    return min(waiter.request.answer_bytes_max or PAGE_BYTES_MAX, PAGE_BYTES_MAX)


def _size_of(changes: list[RawChange]) -> int:
    return sum(CHANGE_BYTES + len(change.key) + len(change.value or b"") for change in changes)


def _find(view: RegionView, index: CommitIndex, waiter: _Waiter, rows_max: int) -> _Found:
    """Read the first puts and deletes after the waiter's position, by timestamp and then by key."""
    low, high = waiter.low, waiter.high
    room = _page_bytes(waiter)
    get_record = view.engine.family(FAMILY_WRITE).get
    changes: list[RawChange] = []
    for count, (commit_ts, key) in enumerate(index.rows(view.engine, waiter.after_ts, low)):
        if count >= rows_max or room <= 0:
            return _Found(changes, _Row(commit_ts, key))
        if low <= key and (not high or key < high):
            record = get_record(versioned_key(key, commit_ts))
            if record is None:
                raise Corruption(f"the commit record of {key[:64]!r} at {commit_ts} is missing")
            value = value_of(view, key, record)
            if waiter.with_expiries and value is not None:
                expires_ms, _version = write_extras(record)
                value = EXPIRY.pack(expires_ms) + value
            changes.append(RawChange(commit_ts, key, value, None))
            room -= CHANGE_BYTES + len(key) + len(value or b"")
    return _Found(changes, None)


def _resolved(view: RegionView, waiter: _Waiter, stored: _Locks, max_ts: int) -> tuple[int, KeyLocked | None]:
    """Return the timestamp up to which the range is resolved, and a lock that keeps it below `read_ts`."""
    request = waiter.request
    resolved_ts = max_ts
    blocking = None
    range_locks = []
    for range_lock in view.ranges.locks.values():
        if common := intersection(waiter.low, waiter.high, range_lock.low, range_lock.high):
            first_key, _ = common
            range_locks.append((first_key, range_lock.as_lock()))
    key_locks = ((decode_key(key), record) for key, record in stored if record and is_lock(record))
    for key, record in chain(range_locks, key_locks):
        lock = decode_lock(record)
        below_ts = lock.min_commit_ts - 1
        # In `passing`, the client lists the transactions that it knows cannot commit at or below `read_ts`.
        if lock.start_ts in request.passing:
            below_ts = max(below_ts, request.read_ts)
        if below_ts < request.read_ts and blocking is None:
            blocking = KeyLocked("the key is locked by a transaction", lock=(key, record))
        resolved_ts = min(resolved_ts, below_ts)
    return resolved_ts, blocking


def _page(
    view: RegionView, waiter: _Waiter, found: _Found, locks: _Locks, max_ts: int, spans: undated.Spans | None
) -> ChangePage:
    """Return the page of these changes. `max_ts` and the `spans` of undated writes are of the same state as `view`.

    If more follow, it ends after its last whole commit. A commit that is larger than a page is divided by key, once the
    watcher's position is just before it. The rest of the range is then resolved up to that position.
    """
    resolved_ts, lock = _resolved(view, waiter, locks, max_ts)
    changes = found.changes
    # The page covers the keys below `end`, and the commits up to and including `until_ts`.
    end = waiter.high
    if found.next_row is None:
        until_ts = max_ts
    else:
        next_ts, next_key = found.next_row
        # Rows are ordered by key within a commit. If the next is beyond the range, the page has all of that commit.
        is_whole = bool(waiter.high) and next_key >= waiter.high
        is_just_before = next_ts == waiter.after_ts + 1
        if is_whole:
            until_ts = next_ts
        elif is_just_before and next_ts <= resolved_ts:  # Divide the commit by key.
            until_ts = next_ts
            end = next_key
        else:  # Leave the incomplete commit to a later page.
            until_ts = next_ts - 1
            # One later change remains if there is no other, so that the client asks for its timestamp.
            changes = [change for change in changes if change.commit_ts <= until_ts] or changes[:1]
        if waiter.after_ts < until_ts <= resolved_ts:
            lock = None  # it does not affect this page
        resolved_ts = min(resolved_ts, until_ts)
    deletes = range_deletes(view.ranges, waiter.low, end, waiter.after_ts, until_ts)
    own_spans = undated.within(spans, waiter.after_ts, resolved_ts) if waiter.with_undated else ()
    return ChangePage(changes + deletes, end, resolved_ts, lock, waiter.with_expiries, own_spans)


def _any_in(keys: list[bytes], low: bytes, high: bytes) -> bool:
    """Return True if one of the sorted `keys` is in [low, high)."""
    first = bisect_left(keys, low)
    return first < len(keys) and (not high or keys[first] < high)
