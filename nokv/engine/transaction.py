"""Optimistic, serializable transactions on a directory.

A transaction reads one snapshot, records every key and range that it reads, and buffers its writes. The commit blocks
other writers briefly, checks that nothing it read has been written since (`changed` in _ext/read/iterator.pyx), and
writes one batch. A committed transaction therefore acts as if it ran alone at its commit, and a read-only one as if it
ran at its start. Of several conflicting transactions at least one commits, so retrying makes progress.

This is the serial validation of Kung and Robinson, "On optimistic methods for concurrency control" (1981).
A transaction belongs to one thread at a time. Any number of them may be open.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from operator import itemgetter
from types import TracebackType
from typing import Any, NoReturn, Protocol, TypeVar, overload

from nokv._ext.base.batch import (
    KEY_BYTES_LIMIT,
    VALUE_BYTES_LIMIT,
    FamilyRef,
    WriteBatch,
    checked_pairs,
    expiry_after,
)
from nokv._ext.db.handles import Family
from nokv._ext.read.iterator import changed
from nokv._ext.typed.scans import WrappedScan
from nokv.api.arguments import as_bytes, deleted_range, is_empty, missing_key, range_after, scan_range, several
from nokv.api.buffer import ABSENT, PendingWrites, Walk, merge
from nokv.api.derived import TransactionMethods
from nokv.api.ttl import milliseconds
from nokv.api.typed_method import blocking_typed
from nokv.api.types import BytesLike, FamilyLike, Ttl
from nokv.engine.handles import Snapshot, refuse_copy
from nokv.engine.manifest.edit import FAMILIES_MAX
from nokv.engine.tree.versions import FIRST_FREE_FAMILY
from nokv.env.ports import Buffer
from nokv.errors import Closed, Conflict, UsageError

__all__ = ["Range", "Transaction", "split_range"]

D = TypeVar("D")
Range = tuple[bytes, bytes | None]
"""A range lower <= key < upper of stored keys, which begin with the id of their family. None means no bound."""
_RUN_AGAIN = "run it again: db.run(function) does"


class _Scanned:
    """The part first <= key < end of a family that a scan has read so far. An `end` of None means no bound."""

    __slots__ = ("end", "family", "first")

    def __init__(self, family: int, start: bytes | None) -> None:
        """Begin as the empty range at `start`. That is None for a reverse scan from the end of the family."""
        self.family = family
        self.first = self.end = start


class Database(Protocol):
    """The methods that a transaction needs from its `DB`."""

    sequence: int
    _now_ms: Callable[[], int]

    @property
    def _stored_sequence(self) -> int: ...
    def snapshot(self) -> Snapshot: ...
    def _check_open(self) -> None: ...
    def _family_number(self, family: object) -> int: ...
    def _find_family(self, family: str | int) -> FamilyRef | None: ...
    def _commit(self, batch: WriteBatch, check: Callable[[], None], *, sync: bool | None = None) -> None: ...


class Transaction(TransactionMethods):
    """A transaction from `db.transaction()`. A `with` block commits it, or rolls it back if the block raises."""

    _lost_on: bytes | None = None
    """The family byte and start of the range on which the commit has conflicted, if the transaction writes there too.

    Only such transactions conflict with each other when they are repeated, so only they gain by taking turns."""

    def __init__(self, db: Database, sync: bool | None) -> None:
        self._db = db
        self._sync = sync
        self._snapshot = db.snapshot()
        self._keys: set[tuple[int, bytes]] = set()  # the (family id, key) pairs that were read from the snapshot
        self._ranges: list[_Scanned] = []
        self._writes: dict[int, PendingWrites[int]] = {}  # by family id
        self._named: dict[str | int, FamilyRef] = {}  # the families that the caller has given by a name or an id
        self._families: dict[int, FamilyRef] = {}  # every family that was used and could be dropped, by id
        self._readers: dict[int, Any] = {}  # the snapshot's view of each named family that was read, by id
        self._open = True

    # -- reads --------------------------------------------------------------------------------------------------------
    @overload
    def get(self, key: Buffer, default: None = None, *, family: FamilyLike = None) -> bytes | None: ...
    @overload
    def get(self, key: Buffer, default: D, *, family: FamilyLike = None) -> bytes | D: ...
    def get(self, key: Buffer, default: Any = None, *, family: FamilyLike = None) -> Any:
        """Return the value of `key` as this transaction sees it, or `default`.

        The commit checks that it is unchanged.
        """
        self._check()
        number = self._family(family)
        key = as_bytes(key, "key")
        written = self._writes.get(number)
        if written is not None and (value := written.get(key)) is not ABSENT:
            return default if value is None else value
        self._keys.add((number, key))
        return self._reader(number).get(key, default)

    def get_many(self, keys: Iterable[Buffer], *, family: FamilyLike = None) -> list[bytes | None]:
        """Return the values of `keys` in their order, with None for a missing key."""
        return [self.get(key, family=family) for key in keys]

    def ttl(self, key: Buffer, *, family: FamilyLike = None) -> int | None:
        """Return the milliseconds until `key` expires, or None if it does not. Raise NotFound if it is missing."""
        if self.get(key, family=family) is None:
            raise missing_key(key)
        expires_at_ms = self._expires_at_ms(as_bytes(key), family)
        return None if expires_at_ms is None else max(expires_at_ms - self._db._now_ms(), 1)

    def _expires_at_ms(self, key: bytes, family: FamilyLike) -> int | None:
        self._check()
        number = self._family(family)
        written = self._writes.get(number)
        if written is not None and key in written.values:
            return written.expiries.get(key)
        with self._reader(number).iterator(key, key + b"\0") as entry:
            return entry.expires_at_ms if entry.seek_first() else None

    def scan(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        *,
        prefix: Buffer | None = None,
        after: Buffer | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: bool = True,
        values: bool = True,
        family: FamilyLike = None,
    ) -> WrappedScan[Any]:
        """Iterate over pairs in key order, including this transaction's writes so far.

        The commit checks the part of the range that was read, including the gaps between its keys."""
        self._check()
        number = self._family(family)
        if after is not None:
            start, end = range_after(start, end, after, reverse)
        first, last = scan_range(start, end, prefix, limit, keys=keys, values=values)
        if limit == 0 or is_empty(first, last):
            return WrappedScan(iter(()))
        own = self._writes[number].walk(first, last, reverse) if number in self._writes else None
        pairs = self._walk(number, first, last, reverse, limit, own)
        return WrappedScan(pairs if keys and values else map(itemgetter(0 if keys else 1), pairs), pairs)

    def _walk(
        self, number: int, first: bytes, last: bytes | None, reverse: bool, limit: int | None, own: Walk | None
    ) -> Generator[tuple[bytes, bytes], None, None]:
        """Yield the snapshot's pairs merged with the transaction's `own` writes, and record how far the caller gets."""
        self._check()
        scanned = _Scanned(number, last if reverse else first)
        left = -1 if limit is None else limit  # a negative count never reaches 0
        self._ranges.append(scanned)
        reader = self._reader(number)
        pairs: Iterator[tuple[bytes, bytes | None]]
        if own is None:
            pairs = reader.scan(first, last, reverse=reverse, limit=limit)
        else:
            pairs = merge(_not_erased(reader, first, last, reverse, own), iter(own), reverse)
        for key, value in pairs:
            if reverse:
                scanned.first = key
            else:
                scanned.end = key + b"\0"
            if value is None:  # this transaction has deleted the key
                continue
            yield key, value
            self._check()
            left -= 1
            if left == 0:
                return
        scanned.first, scanned.end = first, last  # the caller has also learned that no further key follows

    # -- writes -------------------------------------------------------------------------------------------------------
    def put(
        self,
        key: Buffer,
        value: BytesLike,
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        expires_at_ms: int | None = None,
        family: FamilyLike = None,
    ) -> None:
        """Store `value` under `key` at the commit. The transaction itself sees it at once.

        `ttl` (a `timedelta`) or `ttl_ms` counts from this call. `expires_at_ms` gives a Unix time instead."""
        self._check()
        if expires_at_ms is not None:
            # This batch is discarded. It only raises if the arguments are invalid.
            WriteBatch().put(b"", b"", ttl=ttl, ttl_ms=ttl_ms, expires_at_ms=expires_at_ms)
        elif ttl is not None or ttl_ms is not None:
            expires_at_ms = self._expiry(milliseconds(ttl, ttl_ms))
        self._write(key, as_bytes(value, "value"), family, expires_at_ms)

    def delete(self, key: Buffer, *, family: FamilyLike = None) -> None:
        """Delete `key` at the commit. It need not exist."""
        self._check()
        self._write(key, None, family)

    def delete_many(self, keys: Iterable[Buffer], *, family: FamilyLike = None) -> None:
        """Delete these keys at the commit. If one is malformed, raise UsageError and delete none."""
        checked = checked_pairs((key, b"") for key in several(keys))
        self._check()
        for key, _ in checked:
            self._write(key, None, family)

    def _replace(self, key: bytes, value: bytes, family: FamilyLike) -> None:
        """Give a key that has been read a new value. It keeps the time at which it expires."""
        self._write(key, value, family, self._expires_at_ms(key, family))

    def delete_range(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        *,
        prefix: Buffer | None = None,
        family: FamilyLike = None,
    ) -> None:
        """Delete every key with start <= key < end, or with this prefix. None means no bound.

        This includes the keys that others write before the commit.
        """
        self._check()
        first, last = deleted_range(start, end, prefix)
        number = self._family(family)
        WriteBatch().delete_range(first, last, number)  # checks the lengths of the bounds
        if first == last:
            return
        self._pending(number).erase(first, last)

    def clear(self, *, family: FamilyLike = None) -> None:
        """Delete every key, as `delete_range()` does."""
        self.delete_range(family=family)

    def put_many(
        self,
        pairs: Iterable[tuple[Buffer, BytesLike]] | dict[bytes, bytes],
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        family: FamilyLike = None,
    ) -> None:
        """Store all pairs at the commit. If one is malformed, raise UsageError and store none."""
        self._check()
        expires_at_ms = self._expiry(milliseconds(ttl, ttl_ms))
        checked = checked_pairs(pairs)
        self._check()  # the iterator of the pairs may have ended the transaction
        for key, value in checked:
            self._write(key, value, family, expires_at_ms)

    def _expiry(self, ttl_ms: int | None) -> int | None:
        return None if ttl_ms is None else expiry_after(self._db._now_ms(), ttl_ms)

    def _write(self, key: Buffer, value: bytes | None, family: FamilyLike, expires_at_ms: int | None = None) -> None:
        key = as_bytes(key, "key")
        if len(key) > KEY_BYTES_LIMIT:
            raise UsageError(
                f"a key of {len(key)} bytes is too long", hint=f"keys have at most {KEY_BYTES_LIMIT} bytes"
            )
        if value is not None and len(value) > VALUE_BYTES_LIMIT:
            raise UsageError(f"a value of {len(value)} bytes is too long", hint="values have at most 1 GiB - 1 bytes")
        self._pending(self._family(family)).write(key, value, expires_at_ms)

    def _pending(self, number: int) -> PendingWrites[int]:
        pending = self._writes.get(number)
        if pending is None:
            pending = self._writes[number] = PendingWrites()
        return pending

    # -- commit and rollback ------------------------------------------------------------------------------------------
    def commit(self) -> None:
        """Apply the writes atomically. Raise Conflict, and write nothing, if anything that was read has changed.

        Also raises ReadOnly, Closed, and NotFound if it writes to a dropped family. Any error ends the transaction."""
        self._check()
        try:
            if self._writes:
                self._db._commit(self._batch(), self._unchanged, sync=self._sync)
        finally:
            self.rollback()

    def _batch(self) -> WriteBatch:
        """Return the pending writes as one batch."""
        batch = WriteBatch()
        for number, pending in self._writes.items():
            # A batch that has a family's handle is refused if that family has been dropped. None is the plain family.
            family = self._families.get(number, number) if number else None
            for first, last in pending.erased:  # range deletes go first, so that later puts in them stay
                batch.delete_range(first, last, family)
            for key, value in pending.values.items():
                if value is None:
                    batch.delete(key, family)
                else:
                    batch.put(key, value, family, expires_at_ms=pending.expiries.get(key))
        return batch

    def _unchanged(self) -> None:
        """Raise Conflict if anything that was read has been written since. The caller blocks other writers."""
        self._check_not_dropped()
        sequence = self._snapshot.sequence
        if self._db.sequence == sequence:
            return
        reads: list[Range] = [(_stored(family, key), _stored(family, key + b"\0")) for family, key in self._keys]
        for scanned in self._ranges:
            if scanned.first is None or scanned.first == scanned.end:
                continue  # no part of this range was read
            upper = _family_end(scanned.family) if scanned.end is None else _stored(scanned.family, scanned.end)
            reads.append((_stored(scanned.family, scanned.first), upper))
        reads.sort()
        # Newer writes are in tables only if there has been a flush or an ingest since the snapshot.
        in_tables = self._db._stored_sequence > sequence
        conflict = self._changed(self._db, sequence, reads, in_tables)
        if conflict is not None:
            lower, upper = conflict
            if self._writes_within(conflict):
                self._lost_on = lower
            message = "something that this transaction read was written meanwhile"
            raise Conflict(message, first=lower[1:], end=None if upper is None else upper[1:], hint=_RUN_AGAIN)

    def _writes_within(self, stored: Range) -> bool:
        """Return True if this transaction puts or deletes a key of the range."""
        family, first, end = split_range(stored)
        pending = self._writes.get(family)
        return pending is not None and any(first <= key and (end is None or key < end) for key in pending.values)

    def _changed(self, store: Any, sequence: int, ranges: list[Range], tables: bool) -> Range | None:
        """Return the first of the ranges that was written after `sequence`, or None.

        `tables` says whether the tables must be searched too, or only the memtables."""
        while (written := changed(store, sequence, ranges, tables)) is not None:
            family = _family_of(written)
            if not self._is_new(family):
                return written
            # Creating a family may log a deletion of all its keys for watchers, which changes nothing that was read. So
            # in a new family, only a range with keys counts.
            for read in ranges:
                if _family_of(read) == family and self._has_keys(store, read):
                    return read
            ranges = [read for read in ranges if _family_of(read) != family]
        return None

    def _is_new(self, family: int) -> bool:
        """Return True if the family was created after the snapshot."""
        return family in self._families and not self._snapshot._has_family(self._families[family].name, family)

    def _has_keys(self, store: Any, stored: Range) -> bool:
        """Return True if the range has a key in the snapshot, or has one now."""
        family, start, end = split_range(stored)
        readers = self._reader(family), Family(store, "", family)
        return any(list(reader.scan(start, end, limit=1, values=False)) for reader in readers)

    def _check_not_dropped(self) -> None:
        """Raise Conflict if a family that was read is gone, because its name may now have keys under another id."""
        if any(handle._dropped and number in self._readers for number, handle in self._families.items()):
            raise Conflict("a family that this transaction read was dropped meanwhile", hint=_RUN_AGAIN)

    def rollback(self) -> None:
        """Discard the writes and end the transaction. This does nothing if it has ended already."""
        if self._open:
            self._open = False
            self._snapshot.close()
            self._keys.clear()
            self._ranges.clear()
            self._writes.clear()
            self._readers.clear()

    @property
    def closed(self) -> bool:
        """True after a commit, a rollback or a failed commit."""
        return not self._open

    @property
    def sequence(self) -> int:
        """The sequence number of the snapshot that the transaction reads."""
        return self._snapshot.sequence

    def _check(self) -> None:
        if not self._open:
            raise Closed("the transaction has ended", hint="begin another: db.transaction()")
        self._db._check_open()

    def _family(self, family: FamilyLike) -> int:
        """Return the id of `family`.

        Within one transaction an id stands for one family, even if it is given to a new family meanwhile.
        """
        if family is None:
            return 0
        handle: FamilyRef | None
        if not isinstance(family, (str, int)):
            handle = family if isinstance(family, FamilyRef) else self._find(self._db._family_number(family))
        elif (handle := self._named.get(family)) is None:
            handle = self._find(family)
        if handle is None:  # an id without a name, which the database accepts or refuses
            return self._db._family_number(family)
        number = handle.id
        if number < FIRST_FREE_FAMILY:  # a reserved family cannot be dropped, so it needs no record
            return number
        known = self._families.setdefault(number, handle)
        if known is not handle:
            return known.id  # this raises if `known` is the dropped family that had the id before
        return number

    def _find(self, family: str | int) -> FamilyRef | None:
        """Look up the handle for a name or an id, and remember it for the rest of the transaction."""
        handle = self._db._find_family(family)
        if handle is not None:
            self._named[family] = handle
        return handle

    def _reader(self, number: int) -> Any:
        """Return the snapshot's view of a family."""
        if number == 0:
            return self._snapshot
        reader = self._readers.get(number)
        if reader is None:
            handle = self._families.get(number)
            stored = self._snapshot._family_number(number if handle is None else handle)
            reader = self._readers[number] = self._snapshot.family(stored)
        return reader

    def __enter__(self) -> Transaction:
        self._check()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is None and self._open:
            self.commit()
        else:
            self.rollback()

    typed = blocking_typed

    def __reduce__(self) -> NoReturn:
        refuse_copy(self)

    def __repr__(self) -> str:
        return f"<Transaction at {self._snapshot.sequence}, {'open' if self._open else 'ended'}>"


def split_range(stored: Range) -> tuple[int, bytes, bytes | None]:
    """Return the family id of a range, and its start and end within that family."""
    lower, upper = stored
    family = lower[0]
    if upper is None or upper[0] != family:  # the range reaches the end of the family
        return family, lower[1:], None
    return family, lower[1:], upper[1:]


def _family_of(stored: Range) -> int:
    lower, _ = stored
    return lower[0]


def _stored(family: int, key: bytes) -> bytes:
    return bytes((family,)) + key


def _family_end(family: int) -> bytes | None:
    """Return the first stored key after those of the family, or None for the last family."""
    return bytes((family + 1,)) if family < FAMILIES_MAX else None


def _not_erased(
    reader: Any, first: bytes, last: bytes | None, reverse: bool, own: Walk
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the stored pairs of the range, and skip the ranges that the transaction has deleted."""
    while last is None or first < last:
        for key, value in reader.scan(first, last, reverse=reverse):
            if (erased := own.erased_around(key)) is not None:
                break
            yield key, value
        else:
            return
        # Continue beyond the deleted range, without reading its keys.
        erased_first, erased_end = erased
        if reverse:
            last = erased_first
        elif erased_end is None:
            return
        else:
            first = erased_end


def contended_key(txn: Transaction) -> bytes | None:
    """Return the key for which a transaction should queue after its conflict, or None if queueing would not help."""
    return txn._lost_on
