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

etcd keeps an index of all keys and their revisions in memory, and only the records on disk. Here the `k`, `o` and `d`
rows take the place of that index, so the number of keys is not limited by the memory and a start reads none of them.

A method that returns `Steps` is a generator that can be paused. Each `yield` gives the cost of the work since the
last one, in units of about one key (`steps.py`). A *slice* is the part of a range that is read between two pauses.
"""

from collections.abc import Iterable, Iterator
from itertools import islice, repeat
from operator import itemgetter
from struct import Struct

from nokv._ext.cluster.etcdrows import add_deletions
from nokv._ext.cluster.etcdwire import key_value, nested, number
from nokv.errors import Corruption
from nokv.gateways.etcd import errors
from nokv.gateways.etcd.core.rows import Rows, Source
from nokv.gateways.etcd.core.steps import Steps

POSITION = Struct(">QI")
HEAD = Struct(">QIQQq")
"""Revision, index within the revision, create revision, version and lease."""
RECORD = Struct(">12sQQqH")
"""The header of a record, which the key and value follow.

Its fields are the previous version's position, create revision, version (0 for a deletion), lease and key length.
"""
_COUNTERS = Struct(">Qq12sQQ")
"""The revision, the compacted revision, the position of the sweep, the number of keys and the size of the records."""
_COUNTERS_ROW = b"mcounters"
_LEASE = Struct(">q")

# The fields that are compared or copied as bytes, without unpacking. Big-endian numbers sort like their bytes.
_POSITION_BYTES = POSITION.size  # A head begins with its own position, and a record with that of the previous version.
_REVISION_BYTES = 8  # A position begins with its revision.
_CREATED = slice(12, 20)  # in a head and in a record
_VERSION = slice(20, 28)  # in both, too
_LEASE_OF_HEAD = slice(28, 36)
_NO_POSITION = bytes(POSITION.size)
_NO_VERSION = bytes(8)
_head_of = itemgetter(1)

# The protobuf fields of an Event, and those of a KeyValue that a deletion has.
_TYPE_FIELD, _KV_FIELD, _PREVIOUS_KV_FIELD = 1, 2, 3
_KEY_FIELD, _MOD_REVISION_FIELD = 1, 3
_DELETE_TYPE = number(_TYPE_FIELD, 1)

SLICE_KEYS = 100
"""The number of keys in one slice of a range read."""
COUNTED_PER_UNIT = 8
"""Counting this many keys costs as much as reading one."""
COUNTS_MAX = 256
"""Maximum number of lists whose remaining keys are remembered for their next page."""
DELETED_TOGETHER_MIN = 8
"""From this many keys on, a deletion uses the compiled loop."""
OPEN_END = b"\0"
"""The range end that means all keys from the start on. An empty end means only the start key."""

Event = tuple[int, bytes, bytes]
"""Revision, key, record."""
Heads = list[tuple[bytes, bytes]]
"""(row key, head) pairs in key order. A row key is the key with a one-byte prefix."""


def is_deletion(record: bytes) -> bool:
    return record[_VERSION] == _NO_VERSION


def value_of(key: bytes, record: bytes) -> bytes:
    return record[RECORD.size + len(key) :]


def _key_of(record: bytes) -> bytes:
    _, _, _, _, key_length = RECORD.unpack_from(record)
    return record[RECORD.size : RECORD.size + key_length]


def _key_after(rows: list[tuple[bytes, bytes]]) -> bytes:
    """Return the lowest key above that of the last of these `k` or `d` rows."""
    row, _ = rows[-1]
    return row[1:] + b"\0"


def _bounds(kind: bytes, key: bytes, end: bytes) -> tuple[bytes, bytes]:
    """Return the start and the end of the rows of one kind for a range of keys."""
    return kind + key, bytes([kind[0] + 1]) if end == OPEN_END else kind + end


def _replaced(key: bytes, position: bytes) -> bytes:
    """Return the key of the `o` row for a change. The length in it keeps the rows of each key together."""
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
        self._swept = _NO_POSITION  # the sweep has processed all records before this position
        # The number of keys that a list has left, by the (key, end, revision) of the request for its next page.
        self._counts: dict[tuple[bytes, bytes, int], int] = {}
        self._saved = rows.get(_COUNTERS_ROW)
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
        rows.pending[_COUNTERS_ROW] = self._saved
        other = Keyspace(rows)
        other._counts = self._counts
        return other

    def save(self) -> None:
        """Add the counters to the pending rows."""
        counters = self.revision, self.compacted, self._swept, self.key_count, self.size_bytes
        self._saved = self.rows.pending[_COUNTERS_ROW] = _COUNTERS.pack(*counters)

    # -- reading ------------------------------------------------------------------------------------------------------
    def check_revision(self, revision: int) -> None:
        """Raise etcd's error if `revision` is in the future, or has been compacted."""
        if revision > self.revision:
            raise errors.FUTURE_REVISION()
        if revision < self.compacted:
            raise errors.COMPACTED()

    def head(self, key: bytes) -> bytes | None:
        """Return the current head of `key`, or None if it does not exist."""
        return self.rows.get(b"k" + key)

    def head_at(self, key: bytes, revision: int) -> bytes | None:
        """Return the head that `key` had at `revision`, or None if it did not exist then."""
        later = POSITION.pack(revision + 1, 0)
        head = self.head(key)
        if head is not None and head < later:
            return head
        # The first change after the revision has replaced the wanted head. If what it replaced is later too, the key
        # was created in between.
        for _, old in self.rows.scan(_replaced(key, later), _replaced(key, b"\xff"), limit=1):
            return old if old < later else None
        return None

    def heads(self, key: bytes, end: bytes, revision: int = 0) -> Heads:
        """Return the heads of all keys in a range. Revision 0 means the current state."""
        if end:
            return [pair for heads in self.slices(key, end, revision) for pair in heads]
        head = self.head_at(key, revision) if self._is_past(revision) else self.head(key)
        return [] if head is None else [(b"k" + key, head)]

    def _is_past(self, revision: int) -> bool:
        """Return True if there are changes after `revision`, which may be those of the unfinished revision."""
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
        while True:
            heads = list(self.rows.scan(*_bounds(b"k", key, end), size))
            following = _key_after(heads) if len(heads) == size else b""  # where the next slice begins, if there is one
            if past:
                # Keys that were deleted since have only a `d` row. If there are many, they end the slice earlier.
                deleted = list(self.rows.scan(*_bounds(b"d", key, following or end), size))
                if len(deleted) == size:
                    following = _key_after(deleted)
                    heads = [(row, head) for row, head in heads if row[1:] < following]
                heads = self._rewind(heads, deleted, revision, names_only=names_only)
            yield heads
            if not following:
                return
            key = following
            size = max(size, min(2 * size, size_max))

    def _rewind(self, heads: Heads, deleted: list[tuple[bytes, bytes]], revision: int, *, names_only: bool) -> Heads:
        """Return the heads of a slice at a past revision, given its current heads and its `d` rows."""
        later = POSITION.pack(revision + 1, 0)
        changed = {b"k" + row[1:] for row, position in deleted if position >= later}
        if max(map(_head_of, heads), default=b"") >= later:
            # A key that was created later existed at the revision only if it has been deleted in between.
            next_revision = later[:_REVISION_BYTES]
            heads = [(row, head) for row, head in heads if head[_CREATED] < next_revision]
            if not names_only:
                changed.update(row for row, head in heads if head >= later)
        if changed:
            heads = [(row, head) for row, head in heads if row not in changed]
            heads += [(row, old) for row in changed if (old := self.head_at(row[1:], revision))]
            heads.sort()
        return heads

    def count(self, key: bytes, end: bytes, revision: int) -> Steps[int]:
        """Return the number of keys in a range."""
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
        # One key beyond the limit shows that there are more. At a past revision, a small slice might often be empty.
        size = min(limit + 1, SLICE_KEYS) if revision <= 0 else SLICE_KEYS
        page: Heads = []
        for heads in self.slices(key, end, revision, size=size):
            page += heads
            if len(page) > limit:
                break
            yield slice_cost(heads, revision)
        else:  # The whole range fits into the page.
            return page, len(page)
        del page[limit:]

        following = _key_after(page)
        read_revision = revision if revision > 0 else self.revision + bool(self.changes)
        count = self._counts.get((key, end, read_revision))
        if not count:
            count = limit + (yield from self.count(following, end, revision))
        if read_revision <= self.revision:  # The unfinished revision may still change, so its count is not kept.
            self._counts[following, end, read_revision] = count - limit
            if len(self._counts) > COUNTS_MAX:
                # Drop the oldest count. A read on another thread may change the dict too, so this iterates a copy.
                self._counts.pop(next(iter(self._counts.copy())), None)
        return page, count

    def record(self, head: bytes) -> bytes:
        """Return the record at the position with which `head` starts."""
        record = self.rows.get(b"r" + head[:_POSITION_BYTES])
        if record is None:
            raise Corruption(f"the record of revision {POSITION.unpack_from(head)[0]} is missing")
        return record

    def encode(self, key: bytes, head: bytes, *, keys_only: bool = False) -> bytes:
        """Encode a key as a KeyValue message."""
        modified, _, created, version, lease = HEAD.unpack(head)
        value = b"" if keys_only else value_of(key, self.record(head))
        return key_value(key, created, modified, version, lease, value)

    def encode_event(self, event: Event, *, with_previous: bool) -> bytes:
        """Encode a change as an Event message. Its previous value is the one before its revision."""
        revision, key, record = event
        before, created, version, lease, _ = RECORD.unpack_from(record)
        if version:
            data = nested(_KV_FIELD, key_value(key, created, revision, version, lease, value_of(key, record)))
        else:
            data = _DELETE_TYPE + nested(_KV_FIELD, nested(_KEY_FIELD, key) + number(_MOD_REVISION_FIELD, revision))
        # Follow the key's earlier records back to the newest one of an earlier revision.
        while with_previous and before != _NO_POSITION:
            modified, _ = POSITION.unpack(before)
            record = self.record(before)
            before, created, version, lease, _ = RECORD.unpack_from(record)
            if modified < revision:  # Otherwise the same transaction wrote it.
                previous = key_value(key, created, modified, version, lease, value_of(key, record))
                return data + nested(_PREVIOUS_KV_FIELD, previous)
        return data

    def history(self, start: bytes, limit: int | None = None) -> Iterator[tuple[bytes, bytes, bytes]]:
        """Yield (position, key, record) for the changes from the position `start` on."""
        for row, record in self.rows.scan(b"r" + start, b"s", limit):
            yield row[1:], _key_of(record), record

    def event_at(self, position: bytes) -> Event:
        record = self.record(position)
        revision, _ = POSITION.unpack(position)
        return revision, _key_of(record), record

    def attached(self, lease: int) -> Iterator[list[bytes]]:
        """Yield the keys of a lease in slices. The caller may delete keys that were yielded."""
        start = prefix = b"a" + _LEASE.pack(lease)
        end = (int.from_bytes(prefix) + 1).to_bytes(len(prefix))  # the next prefix of the same length
        while rows := list(self.rows.scan(start, end, SLICE_KEYS)):
            yield [row[len(prefix) :] for row, _ in rows]
            if len(rows) < SLICE_KEYS:
                return
            last_row, _ = rows[-1]
            start = last_row + b"\0"

    # -- writing ------------------------------------------------------------------------------------------------------
    def put(self, key: bytes, value: bytes, lease: int, old: bytes | None) -> None:
        """Write a new version of `key`. `old` is its current head, or None."""
        if old is None:
            created, version = self.revision + 1, 1  # the first version, in the unfinished revision
            self.write(key, value, created, version, lease, old)
        else:
            _, _, created, version, _ = HEAD.unpack(old)
            self.write(key, value, created, version + 1, lease, old)

    def delete(self, heads: Heads) -> None:
        """Delete keys. A compiled loop builds the rows if there are many."""
        if len(heads) < DELETED_TOGETHER_MIN:
            for row, old in heads:
                self.write(row[1:], value=b"", created=0, version=0, lease=0, old=old)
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
        position = head[:_POSITION_BYTES]

        # 1. Keep the old head for past reads, and detach the key from a lease that it leaves.
        before = _NO_POSITION
        if old is not None:
            before = old[:_POSITION_BYTES]
            pending[_replaced(key, position)] = old
            old_lease = old[_LEASE_OF_HEAD]
            if old_lease != head[_LEASE_OF_HEAD] and any(old_lease):
                pending[b"a" + old_lease + key] = None
            self.key_count -= 1

        # 2. Store the new head, or the deletion.
        if version:
            pending[b"k" + key] = head
            if lease:
                pending[b"a" + head[_LEASE_OF_HEAD] + key] = b""
            self.key_count += 1
        else:
            pending[b"k" + key] = None
            pending[b"d" + key] = position

        # 3. Append the change to the history.
        pending[b"r" + position] = record = RECORD.pack(before, created, version, lease, len(key)) + key + value
        self.size_bytes += len(record)
        self.changes += 1
        self.events.append((revision, key, record))

    def finish(self) -> None:
        """Make the unfinished revision current. A request that has changed nothing gets no revision."""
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
            # Restore the head that the change replaced, or None, and delete the change's own rows.
            old = pending[b"k" + key] = self.rows.get(replaced)
            pending[row] = pending[replaced] = None
            # Move the key from the change's lease back to the old head's.
            if lease:
                pending[b"a" + _LEASE.pack(lease) + key] = None
            if old is not None and any(old[_LEASE_OF_HEAD]):
                pending[b"a" + old[_LEASE_OF_HEAD] + key] = b""
        return len(rows)

    def abandon(self, key_count: int, size_bytes: int) -> Steps[None]:
        """Roll back the unfinished revision, before which the keyspace had these totals."""
        while self.changes:
            # The last events are the changes of this revision, and have their records.
            count = min(self.changes, SLICE_KEYS)
            rows = [
                (b"r" + POSITION.pack(self.revision + 1, index), record)
                for index, (_, _, record) in enumerate(self.events[-count:], self.changes - count)
            ]
            self.changes -= self.undo(reversed(rows))
            del self.events[-count:]
            yield count
        self.key_count = key_count
        self.size_bytes = size_bytes

    # -- compaction ---------------------------------------------------------------------------------------------------
    def compact(self, revision: int) -> None:
        """Refuse reads below `revision` from now on. The rows are removed later, by `sweep`."""
        if revision <= self.compacted:
            raise errors.COMPACTED()
        self.check_revision(revision)
        # The last sweep kept all records of its own revision, because a watch could still start there.
        self._swept = min(self._swept, POSITION.pack(max(self.compacted, 0), 0))
        self.compacted = revision

    def is_swept(self, revision: int) -> bool:
        """Return True if the sweep has processed all records up to and including `revision`."""
        return self._swept >= POSITION.pack(revision + 1, 0)

    def sweep(self, records_max: int, bytes_max: int) -> None:
        """Process the next batch of compacted records, and delete the rows that no read or watch can reach.

        If a read raises, the call can be repeated."""
        # The records of the compacted revision itself are processed but kept, because a watch may start there.
        kept = POSITION.pack(max(self.compacted, 0), 0)
        end = POSITION.pack(self.compacted + 1, 0)
        pending = self.rows.pending
        for count, (position, key, record) in enumerate(self.history(self._swept, records_max + 1)):
            if position >= end:
                break
            if count == records_max or bytes_max <= 0:
                self._swept = position
                return
            bytes_max -= len(record)

            # No read can see the version that this change has replaced.
            before = record[:_POSITION_BYTES]
            if before != _NO_POSITION:
                pending[_replaced(key, position)] = None
                if before < kept:
                    bytes_max -= self._remove(before)

            # No later change refers to a deletion, so it removes its own record. The `d` row may be a later one's.
            if is_deletion(record) and position < kept:
                if self.rows.get(b"d" + key) == position:
                    pending[b"d" + key] = None
                self._remove(position)
        self._swept = end

    def _remove(self, position: bytes) -> int:
        """Delete a record, and return its size, which is 0 if it is gone already."""
        size = len(self.rows.get(b"r" + position) or b"")
        self.rows.pending[b"r" + position] = None
        self.size_bytes -= size
        return size
