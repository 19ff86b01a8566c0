"""The parts of families and transactions that differ in a shared directory.

Each process reads from its own *tail*: the tables of one manifest, plus the newer part of the log in a private
memtable. `db._fresh()` returns a tail with every write that has returned in any process. The *maintainer* is the one
process that flushes and compacts for all of them.
"""

from itertools import zip_longest
from typing import Any

from nokv._ext.db import db as compiled
from nokv.engine.handles import Family
from nokv.engine.transaction import Range, Transaction, split_range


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
        return self._db._get_in(self, key, default)

    def get_many(self, keys: Any) -> list[bytes | None]:
        return self._reads().get_many(keys)

    def scan(self, start: Any = None, end: Any = None, **options: Any) -> Any:
        return self._reads().scan(start, end, **options)

    def iterator(self, start: Any = None, end: Any = None, *, prefix: Any = None) -> Any:
        return self._reads().iterator(start, end, prefix=prefix)


class SharedTransaction(Transaction):
    """A transaction that is serializable among all processes that share the directory.

    A commit that the compiled code cannot decide has two checks. `_unchanged` runs without the lock that blocks other
    writers, and returns the ranges that were read. `SharedDB._commit` then checks those again under that lock, against
    the writes in between."""

    # The ranges that were read. `Transaction._unchanged` builds this list and passes it only to `_changed`, which keeps
    # it here for our `_unchanged` to return. It is None until `_changed` has been called.
    _compared: list[Range] | None = None

    def _unchanged(self) -> list[Range] | None:  # type: ignore[override]
        """Raise Conflict if anything that was read has changed, and otherwise return the ranges that were read.

        Return None if no process has written to the database since the transaction's snapshot. No list of ranges is
        built then, and the caller checks again after any write at all."""
        super()._unchanged()  # if there are newer writes, this calls `_changed`, which sets `_compared`

        # Another process may have dropped a family that was read, so reload the families and check them again.
        self._db._see_families()
        self._check_not_dropped()
        return self._compared

    def _changed(self, db: Any, sequence: int, ranges: list[Range], _tables: bool) -> Range | None:
        """Return one of the ranges that has changed since `sequence`, or None. Also store them in `_compared`.

        `_tables` is the base class's answer to whether newer writes may be in tables. It is ignored, because only
        the tail that is searched here can tell, and the maintainer may flush at any time."""
        self._compared = ranges
        tail = db._fresh()
        if tail.versions.last_sequence <= sequence:  # all newer writes are still in the tail's memtable
            return super()._changed(tail, sequence, ranges, tables=False)

        # Newer writes have been flushed, and the maintainer may have dropped their sequence numbers and tombstones.
        # Compare the values instead: a transaction that would read the same again is equivalent to one that runs now.
        for lower, upper in ranges:
            family, start, end = split_range((lower, upper))
            then = self._reader(family).scan(start, end)
            now = compiled.Family(tail, "", family).scan(start, end)  # a scan needs only the id, and no name
            if any(old != new for old, new in zip_longest(then, now)):
                return lower, upper
        return None
