"""One region's data as readers and the steps of transactions see it. Pure.

Steps look at one key at a time, and know nothing of ranges or promoted families. `RegionView` shows them a range lock
as a lock on each key that it covers, and a range tombstone as a delete record. So conflict detection and versions treat
a deleted range exactly like deleted keys.

A *step* is one command of a transaction, such as a prewrite. *Promoted* families hold what the directory had before it
became a store. The *floor* of a key is the commit timestamp of the newest range tombstone over it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from copy import copy
from typing import Protocol

from nokv._ext.cluster.mvcc import TS_MAX, decode_key, encode_key, encode_write, split_versioned_key, versioned_key
from nokv.cluster.mvcc.locks import KIND_DELETE
from nokv.cluster.mvcc.promoted import PromotedData
from nokv.cluster.mvcc.ranges import RangeDeletes, encode_range

__all__ = [
    "FAMILY_DEFAULT",
    "FAMILY_LOCK",
    "FAMILY_PLAIN",
    "FAMILY_WRITE",
    "MVCC_FAMILIES",
    "FamilyView",
    "NamedView",
    "Pair",
    "ReadView",
    "RegionView",
]

FAMILY_PLAIN = "plain"
FAMILY_LOCK = "lock"
FAMILY_WRITE = "write"
FAMILY_DEFAULT = "default"
MVCC_FAMILIES = (FAMILY_LOCK, FAMILY_WRITE, FAMILY_DEFAULT)

Pair = tuple[bytes, bytes]
_GROUP_BYTES = 9  # the length of an encoded key is a multiple of this


class FamilyView(Protocol):
    def get(self, key: bytes, /) -> bytes | None: ...
    def get_many(self, keys: list[bytes], /) -> list[bytes | None]: ...
    def scan(
        self, start: bytes | None = None, end: bytes | None = None, *, reverse: bool = False, limit: int | None = None
    ) -> Iterator[Pair]: ...


class NamedView(FamilyView, Protocol):
    @property
    def id(self) -> int: ...


class ReadView(Protocol):
    """A DB, a snapshot or a `RegionView`. `get` returns a promoted value, and `family` one of the MVCC families."""

    def get(self, key: bytes, /) -> bytes | None: ...
    def family(self, name: str, /) -> NamedView: ...


class RegionView:
    """The region [start, end) in `engine`, a DB or a snapshot. `promoted` names the store's promoted families.

    The range records are loaded once. The owner of a view over a DB keeps `ranges` up to date."""

    __slots__ = ("_families", "_own_ts", "engine", "promoted", "ranges")

    def __init__(self, engine: ReadView, start: bytes = b"", end: bytes = b"", promoted: Iterable[str] = ()) -> None:
        self.engine = engine
        self.promoted = PromotedData(engine, promoted)
        self._families = {name: engine.family(name) for name in MVCC_FAMILIES}
        self._own_ts = 0  # the transaction whose range locks this view leaves out, or 0 for none
        stored = self._families[FAMILY_LOCK].scan(encode_key(start), encode_key(end) if end else None)
        self.ranges = RangeDeletes(stored)

    @property
    def family_ids(self) -> tuple[int, int, int]:
        """The engine's ids of the families lock, write and default."""
        families = self._families
        return families[FAMILY_LOCK].id, families[FAMILY_WRITE].id, families[FAMILY_DEFAULT].id

    def get(self, key: bytes, /) -> bytes | None:
        """Return the promoted value of a key, even if a later commit has replaced it."""
        return self.promoted.get(key)

    def family(self, name: str, /) -> NamedView:
        """Return an MVCC family, together with the locks or deletes that the range records imply."""
        stored = self._families[name]
        if name == FAMILY_WRITE and self.ranges.tombstones:
            return _Writes(stored, self.ranges)
        if name == FAMILY_LOCK and self.ranges.locks:
            return _Locks(stored, self.ranges, self._own_ts)
        return stored

    def at(self, snapshot: ReadView) -> RegionView:
        """Return this view of a DB as of `snapshot`, which must be of the DB's current state. It reads no records."""
        view = copy(self)
        view.engine, view.promoted = snapshot, PromotedData(snapshot, self.promoted.families)
        view._families = {name: snapshot.family(name) for name in MVCC_FAMILIES}
        view.ranges = RangeDeletes((key, encode_range(record)) for key, record in self.ranges.records.items())
        view.ranges.rewrites = self.ranges.rewrites  # It is shared: keys that are added later only cost a scan a seek.
        return view

    def for_transaction(self, start_ts: int) -> RegionView:
        """Return the view for a step of this transaction, which is not blocked by its own range locks."""
        if not self.ranges.locks:
            return self
        view = copy(self)
        view._own_ts = start_ts
        return view


class _Overlay:
    """A stored family, to which a subclass adds what the range records imply."""

    def __init__(self, stored: NamedView, ranges: RangeDeletes) -> None:
        self.id = stored.id
        self._stored = stored
        self._ranges = ranges

    def get(self, key: bytes, /) -> bytes | None:
        return self._stored.get(key)

    def get_many(self, keys: list[bytes], /) -> list[bytes | None]:
        return [self.get(key) for key in keys]

    def scan(
        self, start: bytes | None = None, end: bytes | None = None, *, reverse: bool = False, limit: int | None = None
    ) -> Iterator[Pair]:
        return self._stored.scan(start, end, reverse=reverse, limit=limit)


class _Locks(_Overlay):
    """The family `lock`. A key without a lock of its own has that of the range that covers it."""

    def __init__(self, stored: NamedView, ranges: RangeDeletes, own_ts: int) -> None:
        super().__init__(stored, ranges)
        self._own = (own_ts,)

    def get(self, key: bytes, /) -> bytes | None:
        record = self._stored.get(key)
        if record is not None or len(key) % _GROUP_BYTES:  # A key of another length is that of an outcome.
            return record
        raw = decode_key(key)
        found = self._ranges.lock_in(raw, raw + b"\0", TS_MAX, self._own)
        if found is None:
            return None
        _, range_lock = found
        return range_lock


class _Writes(_Overlay):
    """The family `write`. A scan of the versions of one key includes the newest tombstone among them."""

    def scan(
        self, start: bytes | None = None, end: bytes | None = None, *, reverse: bool = False, limit: int | None = None
    ) -> Iterator[Pair]:
        # The scan is of one key if `start` is a versioned key, and `end` has the same encoded key before its
        # timestamp of 8 bytes and one zero byte.
        if start is not None and end is not None and len(start) % _GROUP_BYTES and start[:-8] == end[:-9]:
            key, newest_ts = split_versioned_key(start)
            floor = self._ranges.floor(key, newest_ts)
            place = versioned_key(key, floor)
            if floor and place < end:
                assert not reverse, "versions are read newest first"
                return self._with_delete(start, end, place, floor)
        return self._stored.scan(start, end, reverse=reverse, limit=limit)

    def _with_delete(self, start: bytes, end: bytes, place: bytes, floor: int) -> Iterator[Pair]:
        """Yield the stored versions in [start, end), with a delete record for the tombstone at `place` among them."""
        # A put with the tombstone's own timestamp was made after the delete, in the same transaction.
        yield from self._stored.scan(start, place + b"\0")
        yield place, encode_write(KIND_DELETE, floor)
        yield from self._stored.scan(place + b"\0", end)
