"""The multi-version key store. A change is identified by its position: a revision and an index within it.

The current metadata of a key is called its head. There are five kinds of row:

    r position               the record of a change, with key and value    read in order by watches
    k key                    the head of an existing key                   read by ranges
    o length key position    the head that the change replaced             for reads of past revisions
    d key                    the position of the key's last deletion       for ranges at past revisions
    a lease key              marks the key as attached to the lease

A head starts with its position, so a byte comparison shows whether it is older than a revision. Nothing is kept in
memory per key. A compaction only advances `compacted`. Each member then removes rows at its own pace (`sweep`), and no
response depends on its progress.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice, repeat
from operator import itemgetter
from struct import Struct

from nokv._ext.cluster.etcdrows import add_deletions
from nokv._ext.cluster.etcdwire import key_value, nested, number
from nokv.errors import Corruption
from nokv.etcd import errors
from nokv.etcd.core.rows import Rows, Source
from nokv.etcd.core.steps import Steps

__all__ = [
    "HEAD",
    "OPEN_END",
    "POSITION",
    "RECORD",
    "Event",
    "Heads",
    "Keyspace",
    "is_deletion",
    "slice_cost",
    "value_of",
]

POSITION = Struct(">QI")
HEAD = Struct(">QIQQq")
"""Revision, index within the revision, create revision, version and lease."""
RECORD = Struct(">12sQQqH")
"""The header of a record, which the key and value follow.

Its fields are the previous version's position, create revision, version (0 for a deletion), lease and key length.
"""
_COUNTERS = Struct(">Qq12sQQ")
_LEASE = Struct(">q")
_NO_POSITION = bytes(POSITION.size)
_NO_VERSION = bytes(8)
_head_of = itemgetter(1)

SLICE_KEYS = 100
"""The number of keys in one slice of a range read."""
COUNTED_PER_UNIT = 8
"""Counting this many keys costs as much as reading one."""
COUNTS_MAX = 256
DELETED_TOGETHER_MIN = 8
OPEN_END = b"\0"
"""The range end that means all keys from the start on. An empty end means only the start key."""

Event = tuple[int, bytes, bytes]
"""Revision, key, record."""
Heads = list[tuple[bytes, bytes]]
"""(row key, head) pairs in key order. A row key is the key with a one-byte prefix."""


def is_deletion(record: bytes) -> bool:
    return record[20:28] == _NO_VERSION


def value_of(key: bytes, record: bytes) -> bytes:
    return record[RECORD.size + len(key) :]


def _bounds(kind: bytes, key: bytes, end: bytes) -> tuple[bytes, bytes]:
    return kind + key, bytes([kind[0] + 1]) if end == OPEN_END else kind + end


def _replaced(key: bytes, position: bytes) -> bytes:
    return b"o%b%b%b" % (len(key).to_bytes(2), key, position)


def slice_cost(heads: Heads, revision: int) -> int:
    """Return the cost of reading a slice. At a past revision it may be empty although a full slice was read."""
    return max(len(heads), SLICE_KEYS // 2 if revision > 0 else 1)


class Keyspace:
    """The keys and their history. `put` and `delete` add to the next revision, which `finish` makes current."""

    def __init__(self, rows: Rows) -> None:
        self.rows = rows
        self.revision = 1
        self.compacted = -1
        self.key_count = 0
        self.size_bytes = 0
        """The total size of the records that have not been swept."""
        self.changes = 0
        """The number of changes in the unfinished revision."""
        self.events: list[Event] = []
        """New events for the watches. The owner removes them."""
        self._swept = _NO_POSITION
        # remaining keys by (key, end, revision) of a list's next page
        self._counts: dict[tuple[bytes, bytes, int], int] = {}
        self._saved = rows.get(b"mcounters")
        if stored := self._saved:
            self.revision, self.compacted, self._swept, self.key_count, self.size_bytes = _COUNTERS.unpack(stored)

    def on(self, source: Source) -> Keyspace:
        """Return a read-only keyspace over `source`, a snapshot of the written rows."""
        other = Keyspace(Rows(source))
        other._counts = self._counts
        return other

    def as_saved(self, source: Source) -> Keyspace:
        """Like `on`, for a snapshot of the rows as of the last `save`. It reads nothing."""
        rows = Rows(source)
        rows.pending[b"mcounters"] = self._saved
        other = Keyspace(rows)
        other._counts = self._counts
        return other

    def save(self) -> None:
        counters = self.revision, self.compacted, self._swept, self.key_count, self.size_bytes
        self._saved = self.rows.pending[b"mcounters"] = _COUNTERS.pack(*counters)

    # -- reading ------------------------------------------------------------------------------------------------------
    def check_revision(self, revision: int) -> None:
        if revision > self.revision:
            raise errors.FUTURE_REVISION()
        if revision < self.compacted:
            raise errors.COMPACTED()

    def head(self, key: bytes) -> bytes | None:
        return self.rows.get(b"k" + key)

    def head_at(self, key: bytes, revision: int) -> bytes | None:
        """Return the head that `key` had at `revision`, or None if it did not exist then."""
        later = POSITION.pack(revision + 1, 0)
        head = self.head(key)
        if head is not None and head < later:
            return head
        for _, old in self.rows.scan(_replaced(key, later), _replaced(key, b"\xff"), 1):
            return old if old < later else None
        return None

    def heads(self, key: bytes, end: bytes, revision: int = 0) -> Heads:
        """Return the heads of all keys in a range. Revision 0 means the current state."""
        if end:
            return [pair for heads in self.slices(key, end, revision) for pair in heads]
        head = self.head_at(key, revision) if self._is_past(revision) else self.head(key)
        return [] if head is None else [(b"k" + key, head)]

    def _is_past(self, revision: int) -> bool:
        return 0 < revision < self.revision + bool(self.changes)

    def slices(
        self,
        key: bytes,
        end: bytes,
        revision: int = 0,
        *,
        size: int | None = None,
        size_max: int = 0,
        names_only: bool = False,
    ) -> Iterator[Heads]:
        """Yield the heads of a range in slices, which may be empty. The caller may delete keys that were yielded.

        With `names_only`, the heads may belong to later versions, which saves a lookup for each changed key.
        With `size_max`, each slice is twice as large as the last, up to that size.
        """
        if not end:
            yield self.heads(key, end, revision)
            return
        size = size or SLICE_KEYS
        past = self._is_past(revision)
        later = POSITION.pack(revision + 1, 0) if past else b""
        while True:
            found = list(self.rows.scan(*_bounds(b"k", key, end), size))
            following = found[-1][0][1:] + b"\0" if len(found) == size else b""
            if past:
                deleted = list(self.rows.scan(*_bounds(b"d", key, following or end), size))
                if len(deleted) == size:
                    following = deleted[-1][0][1:] + b"\0"
                    found = [pair for pair in found if pair[0][1:] < following]
                changed = {b"k" + row[1:] for row, position in deleted if position >= later}
                if max(map(_head_of, found), default=b"") >= later:
                    # A key that was created later existed at the revision only if it has been deleted in between.
                    found = [pair for pair in found if pair[1][12:20] < later[:8]]
                    if not names_only:
                        changed.update(row for row, head in found if head >= later)
                if changed:
                    found = [pair for pair in found if pair[0] not in changed]
                    found += [(row, old) for row in changed if (old := self.head_at(row[1:], revision))]
                    found.sort()
            yield found
            if not following:
                return
            key, size = following, max(size, min(2 * size, size_max))

    def count(self, key: bytes, end: bytes, revision: int) -> Steps[int]:
        total, size = 0, SLICE_KEYS * COUNTED_PER_UNIT
        for heads in self.slices(key, end, revision, size=size, names_only=True):
            total += len(heads)
            yield max(slice_cost(heads, revision) // COUNTED_PER_UNIT, slice_cost([], revision))
        return total

    def page(self, key: bytes, end: bytes, revision: int, limit: int) -> Steps[tuple[Heads, int]]:
        """Return the first `limit` keys of a range, and the total number of its keys.

        Every page of a list must report how many keys remain. That number is cached for the request that continues
        after this page, so only the first page has to count.
        """
        found: Heads = []
        for heads in self.slices(key, end, revision, size=min(limit + 1, SLICE_KEYS) if revision <= 0 else SLICE_KEYS):
            found += heads
            if len(found) > limit:
                break
            yield slice_cost(heads, revision)
        else:
            return found, len(found)
        del found[limit:]
        following, at = found[-1][0][1:] + b"\0", revision if revision > 0 else self.revision + bool(self.changes)
        count = self._counts.get((key, end, at)) or limit + (yield from self.count(following, end, revision))
        if at <= self.revision:
            self._counts[following, end, at] = count - limit
            if len(self._counts) > COUNTS_MAX:
                self._counts.pop(next(iter(self._counts.copy())), None)  # a read on another thread may change it too
        return found, count

    def record(self, head: bytes) -> bytes:
        """Return the record at the position with which `head` starts."""
        record = self.rows.get(b"r" + head[:12])
        if record is None:
            raise Corruption(f"the record of revision {POSITION.unpack_from(head)[0]} is missing")
        return record

    def encode(self, key: bytes, head: bytes, *, keys_only: bool = False) -> bytes:
        """Encode a key as a KeyValue message."""
        modified, _, created, version, lease = HEAD.unpack(head)
        value = b"" if keys_only else value_of(key, self.record(head))
        return key_value(key, created, modified, version, lease, value)

    def encode_event(self, event: Event, *, with_previous: bool) -> bytes:
        revision, key, record = event
        before, created, version, lease, _ = RECORD.unpack_from(record)
        if version:
            data = nested(2, key_value(key, created, revision, version, lease, value_of(key, record)))
        else:
            data = number(1, 1) + nested(2, nested(1, key) + number(3, revision))
        while with_previous and before != _NO_POSITION:
            modified, record = POSITION.unpack(before)[0], self.record(before)
            before, created, version, lease, _ = RECORD.unpack_from(record)
            if modified < revision:  # Otherwise the same transaction wrote it.
                return data + nested(3, key_value(key, created, modified, version, lease, value_of(key, record)))
        return data

    def history(self, start: bytes, limit: int | None = None) -> Iterator[tuple[bytes, bytes, bytes]]:
        """Yield (position, key, record) for the changes from the position `start` on."""
        for row, record in self.rows.scan(b"r" + start, b"s", limit):
            yield row[1:], record[RECORD.size : RECORD.size + RECORD.unpack_from(record)[4]], record

    def event_at(self, position: bytes) -> Event:
        record = self.record(position)
        return POSITION.unpack(position)[0], record[RECORD.size : RECORD.size + RECORD.unpack_from(record)[4]], record

    def attached(self, lease: int) -> Iterator[list[bytes]]:
        """Yield the keys of a lease in slices. The caller may delete keys that were yielded."""
        start = prefix = b"a" + _LEASE.pack(lease)
        end = (int.from_bytes(prefix) + 1).to_bytes(len(prefix))
        while rows := list(self.rows.scan(start, end, SLICE_KEYS)):
            yield [row[len(prefix) :] for row, _ in rows]
            if len(rows) < SLICE_KEYS:
                return
            start = rows[-1][0] + b"\0"

    # -- writing ------------------------------------------------------------------------------------------------------
    def put(self, key: bytes, value: bytes, lease: int, old: bytes | None) -> None:
        """Write a new version of `key`. `old` is its current head, or None."""
        if old is None:
            self.write(key, value, self.revision + 1, 1, lease, None)
        else:
            _, _, created, version, _ = HEAD.unpack(old)
            self.write(key, value, created, version + 1, lease, old)

    def delete(self, heads: Heads) -> None:
        """Delete keys. A compiled loop builds the rows if there are many."""
        if len(heads) < DELETED_TOGETHER_MIN:
            for row, old in heads:
                self.write(row[1:], b"", 0, 0, 0, old)
            return
        revision = self.revision + 1
        keys, records = add_deletions(self.rows.pending, heads, revision, self.changes)
        self.events += zip(repeat(revision), keys, records)
        self.key_count -= len(keys)
        self.size_bytes += sum(map(len, records))
        self.changes += len(keys)

    def write(self, key: bytes, value: bytes, created: int, version: int, lease: int, old: bytes | None) -> None:
        """Record one change. Version 0 deletes the key."""
        pending, revision = self.rows.pending, self.revision + 1
        head = HEAD.pack(revision, self.changes, created, version, lease)
        position, before = head[:12], _NO_POSITION
        if old is not None:
            before = old[:12]
            pending[_replaced(key, position)] = old
            if old[28:] != head[28:] and any(old[28:]):
                pending[b"a" + old[28:] + key] = None
            self.key_count -= 1
        if version:
            pending[b"k" + key] = head
            if lease:
                pending[b"a" + head[28:] + key] = b""
            self.key_count += 1
        else:
            pending[b"k" + key] = None
            pending[b"d" + key] = position
        pending[b"r" + position] = record = RECORD.pack(before, created, version, lease, len(key)) + key + value
        self.size_bytes += len(record)
        self.changes += 1
        self.events.append((revision, key, record))

    def finish(self) -> None:
        if self.changes:
            self.revision += 1
            self.changes = 0

    def undo(self, newest_first: Iterable[tuple[bytes, bytes]]) -> int:
        """Roll back the next slice of the `r` rows that an unfinished entry wrote, and return their number.

        A `d` row is kept. It only makes past reads check more carefully, and replaying the entry writes it again.
        """
        pending, rows = self.rows.pending, list(islice(newest_first, SLICE_KEYS))
        for row, record in rows:
            _, _, _, lease, length = RECORD.unpack_from(record)
            key = record[RECORD.size : RECORD.size + length]
            replaced = _replaced(key, row[1:])
            old = pending[b"k" + key] = self.rows.get(replaced)
            pending[row] = pending[replaced] = None
            if lease:
                pending[b"a" + _LEASE.pack(lease) + key] = None
            if old is not None and any(old[28:]):
                pending[b"a" + old[28:] + key] = b""
        return len(rows)

    def abandon(self, key_count: int, size_bytes: int) -> Steps[None]:
        """Roll back the unfinished revision, before which the keyspace had these totals."""
        while self.changes:
            newest = self.events[: -min(self.changes, SLICE_KEYS) - 1 : -1]
            rows = (b"r" + POSITION.pack(self.revision + 1, self.changes - 1 - at) for at in range(len(newest)))
            self.changes -= self.undo(zip(rows, (record for _, _, record in newest), strict=True))
            del self.events[-len(newest) :]
            yield len(newest)
        self.key_count, self.size_bytes = key_count, size_bytes

    # -- compaction ---------------------------------------------------------------------------------------------------
    def compact(self, revision: int) -> None:
        if revision <= self.compacted:
            raise errors.COMPACTED()
        self.check_revision(revision)
        # The last sweep kept all records of its own revision, because a watch could still start there.
        self._swept = min(self._swept, POSITION.pack(max(self.compacted, 0), 0))
        self.compacted = revision

    def is_swept(self, revision: int) -> bool:
        return self._swept >= POSITION.pack(revision + 1, 0)

    def sweep(self, records_max: int, bytes_max: int) -> None:
        """Process the next batch of compacted records, and delete the rows that no read or watch can reach.

        If a read raises, the call can be repeated."""
        kept, end = POSITION.pack(max(self.compacted, 0), 0), POSITION.pack(self.compacted + 1, 0)
        pending = self.rows.pending
        for count, (position, key, record) in enumerate(self.history(self._swept, records_max + 1)):
            if position >= end:
                break
            if count == records_max or bytes_max <= 0:
                self._swept = position
                return
            bytes_max -= len(record)
            before = record[:12]
            if before != _NO_POSITION:
                pending[_replaced(key, position)] = None
                if before < kept:
                    bytes_max -= self._remove(before)
            if is_deletion(record) and position < kept:
                if self.rows.get(b"d" + key) == position:
                    pending[b"d" + key] = None
                self._remove(position)
        self._swept = end

    def _remove(self, position: bytes) -> int:
        size = len(self.rows.get(b"r" + position) or b"")
        self.rows.pending[b"r" + position] = None
        self.size_bytes -= size
        return size
