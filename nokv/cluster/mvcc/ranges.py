"""Range locks and range tombstones: how one record deletes all keys of a range. Pure.

A transaction that deletes a range first locks it in each region. Its primary key decides the outcome, as for any other
lock. A committed range lock becomes a tombstone, which hides every older version in the range from readers at or after
its commit timestamp. The newest such timestamp that applies to a key is the key's *floor*.

The records are stored in the family `lock` under their lower bound, and never reach beyond their region. So snapshots
and merges carry them like any other key, and only a split has to cut them. `RangeDeletes` is their index in memory.
The fences of declared families (fences.py) are such records too.

See docs/internals/formats/families.md.
"""

import re
import struct
from bisect import bisect_left, bisect_right
from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass, replace
from enum import IntEnum
from hashlib import blake2b

from nokv._ext.cluster.mvcc import TS_MAX, decode_key, encode_key
from nokv.cluster.keyspace import PREFIX_BYTES, RESERVED, intersection
from nokv.cluster.mvcc.locks import KIND_DELETE, Lock, encode_lock
from nokv.errors import Corruption, NotFound

Piece = tuple[bytes, bytes, int]
"""(low, high, floor): keys that share one floor. An empty `high` means no bound, and floor 0 means no tombstone."""

REWRITES_MAX = 1024
"""Maximum number of keys in `Rewrites`. Beyond it they are forgotten, and scans read the hidden records again."""
_TAG = 0x19
"""The first byte of a range record. Its high four bits are the version 1, and its low four bits the kind 9."""
_TAG_BYTE = bytes([_TAG])
_HASH_BYTES = 10
"""A record's key ends with a hash. Its length keeps the key distinct from those of locks and of outcomes."""
_VALUE = struct.Struct(">BBQQII")  # tag, kind, start_ts, commit_ts, ttl_ms, length of the upper bound
_FAMILY_IDS = re.compile(re.escape(RESERVED) + b"(?=(....))", re.DOTALL)
"""Finds the four bytes of a family's id after each RESERVED prefix. The lookahead lets matches overlap."""


class RangeKind(IntEnum):
    """The numbers are stored and never change."""

    LOCK = 1
    DROP_LOCK = 2
    """The lock of a transaction that drops the family to which the range belongs."""
    TOMBSTONE = 3
    DROPPED = 4
    """Marks a dropped family forever, so that stale handles of it are refused."""
    FENCE = 5
    """Refuses the writes of clients that have read the declarations before `commit_ts` (fences.py)."""


@dataclass(slots=True)
class RangeRecord:
    """A record about the keys of [low, high). A lock has `primary` and `ttl_ms`; the other kinds have `commit_ts`."""

    kind: RangeKind
    low: bytes
    high: bytes
    start_ts: int
    commit_ts: int = 0
    primary: bytes = b""
    ttl_ms: int = 0

    @property
    def key(self) -> bytes:
        """The record's key in the family `lock`. The upper bound is hashed, because two keys may not fit into one."""
        identity = struct.pack(">BQ", self.kind, self.start_ts) + self.high
        return encode_key(self.low) + blake2b(identity, digest_size=_HASH_BYTES).digest()

    def as_lock(self) -> bytes:
        """Return the lock record that stands for this range lock on a single key.

        Its `min_commit_ts` is the lowest possible one, just after `start_ts`.
        """
        return encode_lock(Lock(self.start_ts, self.primary, self.ttl_ms, self.start_ts + 1, KIND_DELETE, None))


def is_range_record(value: bytes) -> bool:
    """Return True if this value of the family `lock` belongs to a range record."""
    return value[:1] == _TAG_BYTE


def encode_range(record: RangeRecord) -> bytes:
    head = _VALUE.pack(_TAG, record.kind, record.start_ts, record.commit_ts, record.ttl_ms, len(record.high))
    return head + record.high + record.primary


def decode_range(key: bytes, value: bytes) -> RangeRecord:
    """Decode a key and value of the family `lock`. Raises Corruption."""
    try:
        tag, number, start_ts, commit_ts, ttl_ms, high_bytes = _VALUE.unpack_from(value)
        kind = RangeKind(number)
    except struct.error, ValueError:
        raise _malformed(value) from None
    low = decode_key(key[:-_HASH_BYTES])
    body = value[_VALUE.size :]
    high, primary = body[:high_bytes], body[high_bytes:]
    record = RangeRecord(kind, low, high, start_ts, commit_ts, primary, ttl_ms)

    # The record must be complete, be stored under its own key, and cover a range that is not empty.
    if tag != _TAG or len(high) < high_bytes or record.key != key or (high and high <= low):
        raise _malformed(value)
    is_lock = kind in (RangeKind.LOCK, RangeKind.DROP_LOCK)
    if is_lock != (commit_ts == 0):  # Locks have no commit timestamp, and all other kinds have one.
        raise _malformed(value)
    if kind is RangeKind.FENCE and not (low.startswith(RESERVED) and len(low) >= PREFIX_BYTES):
        raise _malformed(value)
    return record


def stale_declaration() -> NotFound:
    """Return the error for a write that a fence refuses. The wire has no field for a hint, so it is in the message."""
    return NotFound(
        "the family is declared or holds declarations, and this client does not know its newest declaration; "
        "write to it with the Python client of release 0.11.0 or later"
    )


def _malformed(value: bytes) -> Corruption:
    return Corruption(f"malformed range record: {value[:32].hex()} (docs/internals/formats/families.md)")


class _Floors:
    """The floor of every key, as sorted intervals: `_floors[i]` applies from `_starts[i]` up to the next start.

    A newer tombstone replaces the intervals that it covers, so the lists stay small under repeated deletes of
    overlapping ranges, as at the head of a queue.
    """

    __slots__ = ("_floors", "_starts")

    def __init__(self, tombstones: Iterable[RangeRecord] = ()) -> None:
        self._starts = [b""]
        self._floors = [0]
        for tombstone in sorted(tombstones, key=lambda record: record.commit_ts):
            self.add(tombstone)

    def add(self, tombstone: RangeRecord) -> None:
        """Raise the floors in the tombstone's range, and join the intervals there that become equal."""
        first = self._cut(tombstone.low)
        last = self._cut(tombstone.high) if tombstone.high else len(self._starts)
        starts: list[bytes] = []
        floors: list[int] = []
        for index in range(first, last):
            floor = max(self._floors[index], tombstone.commit_ts)
            if not floors or floors[-1] != floor:
                starts.append(self._starts[index])
                floors.append(floor)
        self._starts[first:last] = starts
        self._floors[first:last] = floors

    def at(self, key: bytes) -> int:
        return self._floors[bisect_right(self._starts, key) - 1]

    def pieces(self, low: bytes, high: bytes, *, reverse: bool) -> Iterator[Piece]:
        """Yield the intervals that overlap [low, high), clipped to that range."""
        starts = self._starts
        first = bisect_right(starts, low) - 1
        last = bisect_left(starts, high) if high else len(starts)
        for index in reversed(range(first, last)) if reverse else range(first, last):
            end = starts[index + 1] if index + 1 < last else high
            yield max(low, starts[index]), end, self._floors[index]

    def _cut(self, key: bytes) -> int:
        """Make an interval begin at `key`, and return its position."""
        index = bisect_left(self._starts, key)
        if index == len(self._starts) or self._starts[index] != key:
            self._starts.insert(index, key)
            self._floors.insert(index, self._floors[index - 1])
        return index


class Rewrites:
    """The keys that were written under range records, so that a scan can jump over everything else that they hide.

    It is kept only in memory. A floor is *known* if every commit at or above it, within its tombstones, is of a key in
    `keys`. That holds if the tombstones, or their locks, were noted before the region had reached their timestamp.
    """

    __slots__ = ("_known", "_since", "keys")

    def __init__(self, unknown: Iterable[RangeRecord] = ()) -> None:
        self.keys: list[bytes] = []  # sorted
        self._known = {tombstone.commit_ts: False for tombstone in unknown}  # for each floor, whether it is known
        # For each range lock, as (start_ts, low, high), the region's timestamp when the lock was first noted.
        self._since: dict[tuple[int, bytes, bytes], int] = {}

    @property
    def has_locks(self) -> bool:
        return bool(self._since)

    @property
    def useful(self) -> bool:
        """True if the keys are worth noting, because a floor is known or a lock may still become such a tombstone."""
        return self.has_locks or any(self._known.values())

    def knows(self, floor: int) -> bool:
        return self._known.get(floor, False)

    def between(self, low: bytes, high: bytes) -> list[bytes]:
        """Return the noted keys in [low, high). An empty `high` means no bound."""
        return self.keys[bisect_left(self.keys, low) : bisect_left(self.keys, high) if high else None]

    def note(self, added: Iterable[RangeRecord], ranges: RangeDeletes, ts_before: int) -> None:
        """Note the records that were `added` to `ranges` when no commit of the region was above `ts_before`."""
        # Commits under a tombstone may begin at its timestamp. All are noted if its lock was noted before that.
        for record in added:
            since = self._since.setdefault((record.start_ts, record.low, record.high), ts_before)
            if record.kind is RangeKind.TOMBSTONE:
                self._known[record.commit_ts] = self._known.get(record.commit_ts, True) and since < record.commit_ts

        # Forget the locks that have ended, and now and then the tombstones that have been removed.
        locked = {(lock.start_ts, lock.low, lock.high) for lock in ranges.locks.values()}
        self._since = {lock: since for lock, since in self._since.items() if lock in locked}
        if len(self._known) > 2 * len(ranges.tombstones):
            self._known = {kept.commit_ts: self.knows(kept.commit_ts) for kept in ranges.tombstones.values()}

    def add(self, key: bytes) -> None:
        index = bisect_left(self.keys, key)
        if index == len(self.keys) or self.keys[index] != key:
            self.keys.insert(index, key)


class RangeDeletes:
    """The range records of one region. The owner calls `apply` for every record that it writes or deletes.

    `fences` are kept apart from the other `records`, because they hide nothing, and so switch no fast path off.
    """

    __slots__ = ("_added", "_dropped", "_floors", "fenced", "fences", "locks", "records", "rewrites", "tombstones")

    def __init__(self, stored: Iterable[tuple[bytes, bytes]] = ()) -> None:
        """Load the range records from `stored`, the region's pairs in the family `lock`."""
        self.records: dict[bytes, RangeRecord] = {}
        self.locks: dict[bytes, RangeRecord] = {}
        self.tombstones: dict[bytes, RangeRecord] = {}
        self.fences: dict[bytes, RangeRecord] = {}
        self.fenced: dict[bytes, int] = {}  # prefix of a family -> timestamp of its highest fence
        self._dropped: dict[bytes, int] = {}  # prefix of a family -> commit_ts of its drop
        self._floors: _Floors | None = None  # rebuilt on demand after a tombstone has been removed
        self._added: list[RangeRecord] = []  # since the last call of `written`
        for key, value in stored:
            if is_range_record(value):
                self.apply(key, value)
        self._added.clear()
        self.rewrites = Rewrites(self.tombstones.values())

    def apply(self, key: bytes, value: bytes | None) -> None:
        """Add or replace the record with this key, or remove it if `value` is None."""
        self.records.pop(key, None)
        self.locks.pop(key, None)
        if self.tombstones.pop(key, None) is not None:
            self._floors = None
        if (fence := self.fences.pop(key, None)) is not None:
            self._index_fences(fence.low)
        if value is None:
            return
        record = decode_range(key, value)
        if record.kind is RangeKind.FENCE:
            self.fences[key] = record
            self._index_fences(record.low)
            return
        self.records[key] = record
        self._added.append(record)
        if record.kind is RangeKind.DROPPED:
            self._dropped[record.low[:PREFIX_BYTES]] = record.commit_ts
        elif record.kind is RangeKind.TOMBSTONE:
            self.tombstones[key] = record
            if self._floors is not None:
                self._floors.add(record)
        else:
            self.locks[key] = record

    def _index_fences(self, key: bytes) -> None:
        """Update `fenced` for the family of this raw key. After a merge, a family may have several fences."""
        prefix = key[:PREFIX_BYTES]
        timestamps = [fence.commit_ts for fence in self.fences.values() if fence.low.startswith(prefix)]
        if timestamps:
            self.fenced[prefix] = max(timestamps)
        else:
            del self.fenced[prefix]

    def stored(self) -> dict[bytes, RangeRecord]:
        """Return all records by their keys, including the fences."""
        return self.records | self.fences

    def written(self, keys: Iterable[bytes], ts_before: int) -> None:
        """Keep `rewrites` up to date. While there are `records`, the owner calls this after each batch of commits.

        `keys` are those of the batch, and no earlier commit is above `ts_before`."""
        if self._added:
            added, self._added = self._added, []
            has_only_new_records = self.records.keys() <= {record.key for record in added}
            if has_only_new_records and not self.rewrites.has_locks:
                self.rewrites = Rewrites()  # the keys under earlier tombstones would only take up room
            self.rewrites.note(added, self, ts_before)
        rewrites = self.rewrites
        if not rewrites.useful:
            return
        for key in keys:
            # Only keys under a tombstone or a range lock are noted.
            if self._newest().at(key) or (self.locks and self.lock_in(key, key + b"\0", TS_MAX, ())):
                if len(rewrites.keys) >= REWRITES_MAX:
                    self.rewrites = Rewrites(self.tombstones.values())  # a long scan may still use the old one
                    return
                rewrites.add(key)

    def cut(self, border: bytes) -> list[tuple[bytes, bytes | None]]:
        """Return the deletes and puts after which no record reaches across the key `border`."""
        changes: list[tuple[bytes, bytes | None]] = []
        for key, record in self.stored().items():
            if record.low < border and (not record.high or border < record.high):
                changes.append((key, None))
                halves = replace(record, high=border), replace(record, low=border)
                changes += [(half.key, encode_range(half)) for half in halves]
        return changes

    # -- for readers and writers --------------------------------------------------------------------------------------
    def may_refuse(self, groups: Iterable[bytes]) -> bool:
        """Return False if no key in these packed groups is of a dropped or fenced family. It does not unpack them."""
        if not self._dropped and not self.fenced:
            return False
        prefixes = {RESERVED + number for group in groups for number in _FAMILY_IDS.findall(group)}
        return any(prefix in self._dropped or prefix in self.fenced for prefix in prefixes)

    def fences_in(self, low: bytes, high: bytes) -> list[RangeRecord]:
        """Return the fences that overlap [low, high)."""
        return [fence for fence in self.fences.values() if intersection(low, high, fence.low, fence.high)]

    def check_not_fenced(self, keys: Iterable[bytes], declared_ts: int) -> None:
        """Raise NotFound if one of these raw keys belongs to a family that is fenced above `declared_ts`."""
        if self.fenced:
            for key in keys:
                if self.fenced.get(key[:PREFIX_BYTES], 0) > declared_ts:
                    raise stale_declaration()

    def lock_in(self, low: bytes, high: bytes, ts: int, passing: Container[int]) -> tuple[bytes, bytes] | None:
        """Return a range-locked key of [low, high) with its lock record, or None.

        Only transactions that began at or before `ts` and are not in `passing` count.
        """
        for lock in self.locks.values():
            if lock.start_ts <= ts and lock.start_ts not in passing:
                common = intersection(low, high, lock.low, lock.high)
                if common is not None:
                    first_key, _ = common
                    return first_key, lock.as_lock()
        return None

    def check_not_dropped(self, keys: Iterable[bytes], ts: int) -> None:
        """Raise NotFound if one of these raw keys belongs to a family that was dropped at or before `ts`."""
        if self._dropped:
            for key in keys:
                dropped_ts = self._dropped.get(key[:PREFIX_BYTES])
                if dropped_ts is not None and dropped_ts <= ts:
                    raise NotFound("the family was dropped", hint="db.family(name) returns a new handle")

    def floor(self, key: bytes, ts: int) -> int:
        """Return the commit timestamp below which a reader at `ts` sees no version of `key`, or 0."""
        if not self.tombstones:
            return 0
        floor = self._newest().at(key)
        return floor if floor <= ts else self._as_of(key, key + b"\0", ts).at(key)

    def pieces(self, low: bytes, high: bytes, ts: int, *, reverse: bool = False) -> Iterator[Piece]:
        """Divide [low, high), which must not be empty, by the floors that a reader at `ts` sees."""
        if not self.tombstones:
            yield low, high, 0
            return
        for start, end, floor in self._newest().pieces(low, high, reverse=reverse):
            if floor > ts:  # The reader does not see this tombstone, but may see an older one under it.
                remaining = (low, end) if reverse else (start, high)
                yield from self._as_of(*remaining, ts).pieces(*remaining, reverse=reverse)
                return
            yield start, end, floor

    def _newest(self) -> _Floors:
        if self._floors is None:
            self._floors = _Floors(self.tombstones.values())
        return self._floors

    def _as_of(self, low: bytes, high: bytes, ts: int) -> _Floors:
        """Build the floors of [low, high) as of `ts`. This is the slow path, for a reader older than a tombstone."""
        return _Floors(
            record
            for record in self.tombstones.values()
            if record.commit_ts <= ts and (not high or record.low < high) and (not record.high or low < record.high)
        )
