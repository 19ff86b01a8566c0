"""The parts of families and transactions that differ in a shared directory."""

from __future__ import annotations

from itertools import zip_longest
from typing import Any

from nokv._ext.db import db as compiled
from nokv._ext.shared.db import PointTransaction
from nokv.engine.handles import Family, Snapshot
from nokv.engine.transaction import Range, Transaction, split_range

__all__ = ["SharedFamily", "SharedTransaction"]


class SharedFamily(Family):
    """One family of a shared database. It has the same methods as the database."""

    __slots__ = ()
    _db: Any  # a SharedDB

    def _number(self) -> int:
        """Return the id. Raises NotFound if any process has dropped the family."""
        self._db._see_families()
        return self.id

    def _reads(self) -> compiled.Family:
        """Return this family in a tail that is up to date."""
        return compiled.Family(self._db._fresh(), self.name, self._number())

    def get(self, key: Any, default: Any = None) -> Any:
        value = self._db._get_in(self.id, key, default)
        self._number()  # afterwards, because the id may have been another family's by the time of the read
        return value

    def get_many(self, keys: Any) -> list[bytes | None]:
        return self._reads().get_many(keys)

    def scan(self, start: Any = None, end: Any = None, **options: Any) -> Any:
        return self._reads().scan(start, end, **options)

    def iterator(self, start: Any = None, end: Any = None, *, prefix: Any = None) -> Any:
        return self._reads().iterator(start, end, prefix=prefix)


class SharedTransaction(PointTransaction, Transaction):
    """A transaction that is serializable among all processes that share the directory."""

    _compared: list[Range] | None = None  # the ranges of the last call of `_changed`

    def _begin_general(self, db: Any, sync: bool | None, snapshot: Snapshot | None) -> None:
        """Set up the state of `Transaction`, so that it continues at the snapshot of the compiled transaction."""
        Transaction.__init__(self, db, sync)
        if snapshot is not None:
            self._snapshot = snapshot

    def _unchanged(self) -> list[Range] | None:  # type: ignore[override]
        """Raise Conflict, or return the ranges that were read. Return None if nothing at all has been written."""
        super()._unchanged()
        self._db._see_families()  # type: ignore[attr-defined]
        self._check_not_dropped()
        return self._compared

    def _changed(self, db: Any, sequence: int, ranges: list[Range], _tables: bool) -> Range | None:
        """Return one of the ranges that has changed since `sequence`, or None."""
        self._compared = ranges
        tail = db._fresh()
        if tail.versions.last_sequence <= sequence:
            return super()._changed(tail, sequence, ranges, False)

        # Newer writes have been flushed, and the maintainer may have dropped their sequence numbers and tombstones.
        # Compare the values instead: a transaction that would read the same again is equivalent to one that runs now.
        for lower, upper in ranges:
            family, start, end = split_range((lower, upper))
            then, now = self._reader(family).scan(start, end), compiled.Family(tail, "", family).scan(start, end)
            if any(old != new for old, new in zip_longest(then, now)):
                return lower, upper
        return None
