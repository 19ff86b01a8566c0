"""The parts of families and transactions that differ in a shared directory.

Each process reads from its own *tail*: the tables of one manifest, plus the newer part of the log in a private
memtable. `db._fresh()` returns a tail with every write that has returned in any process. The *maintainer* is the one
process that flushes and compacts for all of them.
"""

from typing import Any

from nokv._ext.db import db as compiled
from nokv._ext.db.transaction import TransactionCore
from nokv._ext.shared.db import family_get
from nokv.engine.handles import Family
from nokv.engine.validation import Range, Validator, check_not_dropped, first_different_key, first_written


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

    get = family_get

    def get_many(self, keys: Any) -> list[bytes | None]:
        return self._reads().get_many(keys)

    def scan(self, start: Any = None, end: Any = None, **options: Any) -> Any:
        return self._reads().scan(start, end, **options)

    def iterator(self, start: Any = None, end: Any = None, *, prefix: Any = None) -> Any:
        return self._reads().iterator(start, end, prefix=prefix)


class SharedValidator(Validator):
    """Makes transactions serializable among all processes that share the directory.

    A commit has two checks. `check` runs without the lock that blocks other writers. `SharedDB._commit` then checks the
    ranges that it returns again under that lock, against the writes in between."""

    def check(self, txn: Any) -> list[Range] | None:
        reads = super().check(txn)

        # Another process may have dropped a family that was read, so reload the families and check them again.
        txn._db._see_families()
        check_not_dropped(txn)
        return reads

    def find_changed(self, txn: TransactionCore, reads: list[Range]) -> Range | None:
        tail = txn._db._fresh()
        if tail.versions.last_sequence <= txn.sequence:  # all newer writes are still in the tail's memtable
            return first_written(txn, tail, reads, in_tables=False)

        # Newer writes have been flushed, and the maintainer may have dropped their sequence numbers and tombstones.
        # Compare the values instead: a transaction that would read the same again is equivalent to one that runs now.
        return next((read for read in reads if first_different_key(txn, tail, read) is not None), None)
