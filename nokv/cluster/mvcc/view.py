"""One region's data as readers and the steps of transactions see it. Pure.

Steps look at one key at a time, and know nothing of ranges or promoted families. `lock_record` shows them a range lock
as a lock on each key that it covers, and `versions_of` a range tombstone as a delete record. So conflict detection and
versions treat a deleted range exactly like deleted keys.

A *step* is one command of a transaction, such as a prewrite. *Promoted* families hold what the directory had before it
became a store. The *floor* of a key is the commit timestamp of the newest range tombstone over it.
"""

from collections.abc import Iterable, Iterator
from copy import copy
from typing import Protocol

from nokv._ext.cluster.mvcc import TS_MAX, encode_key, encode_write, versioned_key
from nokv.cluster.mvcc.locks import KIND_DELETE, lock_key
from nokv.cluster.mvcc.promoted import PromotedData
from nokv.cluster.mvcc.ranges import RangeDeletes, encode_range

FAMILY_PLAIN = "plain"
FAMILY_LOCK = "lock"
FAMILY_WRITE = "write"
FAMILY_DEFAULT = "default"
MVCC_FAMILIES = (FAMILY_LOCK, FAMILY_WRITE, FAMILY_DEFAULT)

Pair = tuple[bytes, bytes]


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
        """Return an MVCC family as it is stored."""
        return self._families[name]

    def range_lock_on(self, key: bytes) -> bytes | None:
        """Return the record of another transaction's range lock that covers the key, or None."""
        found = self.ranges.lock_in(key, key + b"\0", TS_MAX, (self._own_ts,))
        if found is None:
            return None
        _, record = found
        return record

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


def lock_record(view: ReadView, key: bytes) -> bytes | None:
    """Return the record of the lock on a key, or None. A key without its own lock has that of a range around it."""
    record = view.family(FAMILY_LOCK).get(lock_key(key))
    if record is None and isinstance(view, RegionView) and view.ranges.locks:
        return view.range_lock_on(key)
    return record


def versions_of(view: ReadView, key: bytes, newest_ts: int = TS_MAX, oldest_ts: int = 0) -> Iterator[Pair]:
    """Return the key's commit and rollback records from `newest_ts` back to `oldest_ts`, with their versioned keys.

    The newest range tombstone over the key in that period is among them, as a delete record."""
    writes = view.family(FAMILY_WRITE)
    start, end = versioned_key(key, newest_ts), versioned_key(key, oldest_ts) + b"\0"
    floor = view.ranges.floor(key, newest_ts) if isinstance(view, RegionView) and view.ranges.tombstones else 0
    if not floor or floor < oldest_ts:
        return writes.scan(start, end)
    return _with_delete(writes, start, end, versioned_key(key, floor), floor)


def _with_delete(writes: FamilyView, start: bytes, end: bytes, place: bytes, floor: int) -> Iterator[Pair]:
    """Yield the stored records in [start, end), with a delete record for the tombstone at `place` among them."""
    # A put with the tombstone's own timestamp was made after the delete, in the same transaction.
    yield from writes.scan(start, place + b"\0")
    yield place, encode_write(KIND_DELETE, floor)
    yield from writes.scan(place + b"\0", end)
