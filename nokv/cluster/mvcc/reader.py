"""Reads at a timestamp over the MVCC families, with the fallback that makes promoted data readable.

A key's newest commit record at or below the reader's timestamp decides what the reader sees, unless a newer range
tombstone hides it. If there is neither, the record from before the promotion counts as committed before every
timestamp. A lock whose `min_commit_ts` is at or before the timestamp stops the reader with KeyLocked, because the
commit may turn out to be older than the reader. `passing` names transactions that are known to commit later.

A value with a time to live is absent for each reader whose timestamp is at or after its end. A reader without a
timestamp takes the time from its `lifetimes` (docs/reference/guarantees.md).

The view may be over a DB only where nothing is written between two calls, as on the store's event loop. Elsewhere use a
snapshot. docs/internals/formats/mvcc.md has the layout.

*Promoted* data is what a directory held before it became a store. The *floor* of a key is the commit timestamp of the
newest range tombstone over it that the reader sees, or 0.
"""

from collections.abc import Container, Iterator, Sequence
from typing import Any

from nokv._ext.cluster.command import PackedPairs
from nokv._ext.cluster.mvcc import (
    TS_MAX,
    Budget,
    Lifetimes,
    committed_many,
    decode_key,
    encode_key,
    lock_start_ts,
    resolve,
    scan_visible,
    versioned_key,
)
from nokv._ext.db.db import Core
from nokv.cluster.keyspace import KeyRange, intersection, outside_area
from nokv.cluster.mvcc.dead_runs import DeadRuns
from nokv.cluster.mvcc.locks import LockedKeys, blocks_reader
from nokv.cluster.mvcc.ranges import Piece
from nokv.cluster.mvcc.sources import Sources
from nokv.cluster.mvcc.view import (
    FAMILY_DEFAULT,
    FAMILY_LOCK,
    FAMILY_PLAIN,
    FAMILY_WRITE,
    MVCC_FAMILIES,
    FamilyView,
    Pair,
    ReadView,
    RegionView,
)
from nokv.cluster.timestamps import physical_ms
from nokv.errors import KeyLocked

__all__ = [
    "FAMILY_DEFAULT",
    "FAMILY_LOCK",
    "FAMILY_PLAIN",
    "FAMILY_WRITE",
    "MVCC_FAMILIES",
    "TS_MAX",
    "FamilyView",
    "MvccReader",
    "ReadView",
]

# Rollback and lock records may precede the commit that a reader looks for, so it reads one record and then more.
_VERSIONS_FIRST = 1
_VERSIONS_MORE = 32
LOCK_ROWS = 4
"""Checking a lock costs a scan as much as reading this many rows."""


class MvccReader:
    """Reads raw keys from one view.

    The writer of the view keeps `locked` and `dead` up to date. By default the locks are loaded once, and scans
    remember no runs.
    """

    __slots__ = ("_core", "_dead", "_default", "_lock", "_locked_keys", "_promoted", "_ranges", "_view", "_write")

    def __init__(self, view: ReadView, locked: LockedKeys | None = None, dead: DeadRuns | None = None) -> None:
        if not isinstance(view, RegionView):
            view = RegionView(view)
        engine = view.engine
        if locked is None:
            locked = LockedKeys()
            locked.load(engine)
        self._view = view
        self._locked_keys = locked
        self._dead = dead
        self._core = engine if isinstance(engine, Core) else None
        self._promoted = view.promoted
        self._ranges = view.ranges
        self._lock = engine.family(FAMILY_LOCK)
        self._write = engine.family(FAMILY_WRITE)
        self._default = engine.family(FAMILY_DEFAULT)

    def get(self, key: bytes, ts: int = TS_MAX) -> bytes | None:
        """Return the value that is visible at `ts`, or None. Raises KeyLocked if a lock is in the way."""
        locked = self._locked([key], ts, (), 0)  # No transaction is passing, and the size has no limit.
        if locked:
            raise locked[0]
        return self._value_of(key, ts, _lifetimes_at(ts))

    def rewritten(self, key: bytes, ts: int) -> bool:
        """Return True if a reader at `ts` sees a commit or delete of the key instead of its promoted record."""
        decided, _ = self._committed(key, ts, _lifetimes_at(ts))
        return decided

    def get_many(
        self,
        keys: Sequence[bytes],
        ts: int = TS_MAX,
        *,
        bytes_max: int = 0,
        passing: Container[int] = (),
        lifetimes: Lifetimes | None = None,
    ) -> list[bytes | KeyLocked | None]:
        """Return one answer per key, in order. The answer for a locked key is its KeyLocked.

        With `bytes_max` the list ends with the value or lock that reaches this size, and may be shorter than `keys`.
        Raises NotFound for a key of a dropped family.
        """
        ranges = self._ranges
        ranges.check_not_dropped(keys, ts)
        locked = self._locked(keys, ts, passing, bytes_max)
        if locked and 0 < bytes_max <= sum(map(_lock_bytes, locked.values())):
            keys = keys[: max(locked) + 1]  # The locks alone fill the answer, and later keys were not checked for one.
        lifetimes = lifetimes or _lifetimes_at(ts)
        # The compiled loop needs the engine itself, and knows nothing of range tombstones.
        if self._core is not None and not (ranges.tombstones and any(ranges.floor(key, ts) for key in keys)):
            answers = self._get_many_compiled(self._core, keys, ts, lifetimes, bytes_max)
        else:
            answers = self._get_each(keys, ts, lifetimes, bytes_max)
        for position, error in locked.items():
            if position < len(answers):
                answers[position] = error
        return answers

    def _get_each(
        self, keys: Sequence[bytes], ts: int, lifetimes: Lifetimes, bytes_max: int
    ) -> list[bytes | KeyLocked | None]:
        """Read key by key, and stop at the value that reaches `bytes_max`, unless that is 0."""
        out: list[bytes | KeyLocked | None] = []
        size = 0
        for key in keys:
            value = self._value_of(key, ts, lifetimes)
            out.append(value)
            size += len(value or b"")
            if 0 < bytes_max <= size:
                break
        return out

    def _value_of(self, key: bytes, ts: int, lifetimes: Lifetimes) -> bytes | None:
        decided, value = self._committed(key, ts, lifetimes)
        return value if decided else self._promoted.get(key)

    def _get_many_compiled(
        self, core: Core, keys: Sequence[bytes], ts: int, lifetimes: Lifetimes, bytes_max: int
    ) -> list[bytes | KeyLocked | None]:
        """Like `_get_each`, in a compiled loop. `missing` has the positions of the keys that no commit decides."""
        with core.snapshot() as view:  # all families are read from one snapshot
            families = self._write.id, self._default.id
            values, missing = committed_many(core, view.sequence, keys, ts, *families, lifetimes, bytes_max)
            out: list[bytes | KeyLocked | None] = list(values)
            if missing and not bytes_max:
                promoted = self._promoted.get_many([keys[position] for position in missing], view)
                for position, value in zip(missing, promoted, strict=True):
                    out[position] = value
            elif missing:
                left = bytes_max
                for position in missing:  # one by one, because their sizes are unknown
                    value = out[position] = self._promoted.get(keys[position], view)
                    left -= len(value or b"")
                    if left <= 0:
                        del out[position + 1 :]
                        break
        return out

    def scan(self, start: bytes = b"", end: bytes = b"", ts: int = TS_MAX, **options: Any) -> tuple[list[Pair], bool]:
        """Like `scan_packed`, but return a list."""
        pairs, more = self.scan_packed(start, end, ts, **options)
        return pairs.unpacked(), more

    def scan_packed(
        self,
        start: bytes = b"",
        end: bytes = b"",
        ts: int = TS_MAX,
        *,
        limit: int = 0,
        bytes_max: int = 0,
        reverse: bool = False,
        keys_only: bool = False,
        passing: Container[int] = (),
        committed_only: bool = False,
        families: bool = False,
        lifetimes: Lifetimes | None = None,
        budget: Budget | None = None,
    ) -> tuple[PackedPairs, bool]:
        """Return the pairs of [start, end) at `ts`, and whether more are left. An empty `end` means no bound.

        `limit` and `bytes_max` stop the scan early, unless they are 0. The keys of named families are left out unless
        `families` is set. Raises KeyLocked if the part that was read has a lock, even on a key that does not exist yet,
        and NotFound in a dropped family. With `committed_only` neither is raised: the result is what is committed in
        this view, which need not be a snapshot of the whole cluster.

        A scan that uses up its `budget` says that more are left, even if it has no pair. It has then decided the keys
        up to and including `budget.stopped_at`.
        """
        lifetimes = lifetimes or _lifetimes_at(ts)
        if families and not committed_only:
            self._ranges.check_not_dropped((start,), ts)
        spans = _spans(start, end, families=families)
        pairs = PackedPairs(keys_only=keys_only)
        more = False
        locks_max = 0 if budget is None else max(budget.rows // LOCK_ROWS, 1)
        stop = None  # the key at which the budget ran out, if that happened before any pair

        # 1. Merge the commit records with the promoted data, in pieces that each lie under one range tombstone or none.
        for piece in self._pieces(spans, ts, reverse):
            low, high, floor = piece
            sources = Sources(self._view, self._dead, piece, ts, lifetimes, reverse=reverse, values=not keys_only)
            commits, promoted = sources.between(low, high)
            more = scan_visible(
                pairs,
                commits,
                promoted,
                self._default.get,
                ts,
                lifetimes,
                reverse=reverse,
                limit=limit,
                bytes_max=bytes_max,
                floor=floor,
                budget=budget,
                sources=sources,
            )
            if budget is not None and not pairs and (stop := budget.stopped_at) is not None:
                # The budget ended within a key, before any pair. The next scan would begin at the same key, so decide
                # it now. This seeks, however many versions the key has.
                value = self._value_of(stop, ts, lifetimes)
                if value is not None:
                    pairs.append(stop, value)
            if more:
                break

        # 2. Look for locks, but only in the part of the range that the result covers.
        if not committed_only and (self._locked_keys or self._ranges.locks):
            if more:
                last = pairs.last if stop is None else stop
                start, end = (last, end) if reverse else (start, last + b"\0")
            spans = _spans(start, end, families=families)
            checked = self._check_spans(spans, ts, passing, reverse=reverse, rows_max=locks_max)
            if budget is not None and checked is not None:  # The locks beyond this key are left to the next scan.
                budget.stopped_at = checked
                kept = [pair for pair in pairs.unpacked() if (pair[0] >= checked if reverse else pair[0] <= checked)]
                return PackedPairs(kept, keys_only=keys_only), True
        return pairs, more

    def lock_owners(self, start: bytes, end: bytes) -> Iterator[int]:
        """Yield the start_ts of each lock on a key in [start, end), and of each range lock of the region."""
        for range_lock in self._ranges.locks.values():
            yield range_lock.start_ts
        for _, record in self._locked_keys.locks_in(self._lock, start, end):
            yield lock_start_ts(record)

    def _pieces(self, spans: list[KeyRange], ts: int, reverse: bool) -> Iterator[Piece]:
        """Divide `spans` into pieces with one floor each, in the order of the scan."""
        for low, high in reversed(spans) if reverse else spans:
            yield from self._ranges.pieces(low, high, ts, reverse=reverse)

    def _committed(self, key: bytes, ts: int, lifetimes: Lifetimes) -> tuple[bool, bytes | None]:
        """Return whether a commit or a range tombstone decides about the key, and the value if one does."""
        floor = self._ranges.floor(key, ts)
        low, high = versioned_key(key, ts), versioned_key(key, floor) + b"\0"
        count = _VERSIONS_FIRST
        while True:
            versions = list(self._write.scan(low, high, limit=count))
            found, value = resolve(key, versions, self._default.get, lifetimes)
            # Without a commit at or above the floor, a tombstone decides that the key has no value.
            if found or len(versions) < count:
                return found or floor > 0, value
            last_key, _ = versions[-1]
            low = last_key + b"\0"
            count = _VERSIONS_MORE

    def _locked(self, keys: Sequence[bytes], ts: int, passing: Container[int], bytes_max: int) -> dict[int, KeyLocked]:
        """Return the locks that are in the way, by the position of their key.

        A lock may hold a long value, so the search ends with the lock that reaches `bytes_max`, unless that is 0.
        """
        locked: dict[int, KeyLocked] = {}
        ranges = self._ranges
        locked_keys = self._locked_keys
        size = 0
        if not ranges.locks and (not locked_keys or locked_keys.isdisjoint(map(encode_key, keys))):
            return locked
        for position, key in enumerate(keys):
            lock = ranges.lock_in(key, key + b"\0", ts, passing) if ranges.locks else None
            if lock is None and (encoded := encode_key(key)) in locked_keys:
                record = self._lock.get(encoded)
                if record is not None and blocks_reader(record, ts, passing):
                    lock = key, record
            if lock is not None:
                locked[position] = _key_locked(*lock)
                size += _lock_bytes(locked[position])
                if 0 < bytes_max <= size:
                    break
        return locked

    def _check_spans(
        self, spans: list[KeyRange], ts: int, passing: Container[int], *, reverse: bool, rows_max: int
    ) -> bytes | None:
        """Raise KeyLocked if a lock in these spans is in the way of a reader at `ts`.

        Unless `rows_max` is 0, the search ends at that many locks, and then returns the key of the last one.
        """
        rows = 0
        for low, high in reversed(spans) if reverse else spans:
            if lock := self._ranges.lock_in(low, high, ts, passing):
                raise _key_locked(*lock)
            for key, record in self._locked_keys.locks_in(self._lock, low, high, reverse=reverse):
                if blocks_reader(record, ts, passing):
                    raise _key_locked(decode_key(key), record)
                rows += 1
                if rows == rows_max:
                    return decode_key(key)
        return None


def _spans(start: bytes, end: bytes, *, families: bool) -> list[KeyRange]:
    """Return the parts of [start, end) that a scan reads. None of them is empty."""
    if not families:
        return outside_area(start, end)
    whole = intersection(start, end, b"", b"")
    return [] if whole is None else [whole]


def _lifetimes_at(ts: int) -> Lifetimes:
    """Return the expiry state for a reader at `ts`. Nothing has expired for a reader without a timestamp."""
    return Lifetimes(0 if ts == TS_MAX else physical_ms(ts))


def _key_locked(key: bytes, record: bytes) -> KeyLocked:
    return KeyLocked("the key is locked by a transaction", lock=(key, record))


def _lock_bytes(error: KeyLocked) -> int:
    assert isinstance(error.lock, tuple)
    _, record = error.lock
    return len(record)
