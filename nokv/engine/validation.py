"""Decides the commits of transactions that the compiled code cannot, and describes their conflicts.

Each database has one validator, which has no state. transaction.py explains what is validated.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice, zip_longest
from operator import itemgetter
from typing import Any, NamedTuple

from nokv._ext.base.batch import WriteBatch
from nokv._ext.base.budget import refuse_inline
from nokv._ext.base.scopes import current_rank
from nokv._ext.db.handles import Family
from nokv._ext.db.transaction import TransactionCore
from nokv._ext.read.iterator import changed
from nokv.env.waiting import CONTENDED_KEYS_MAX
from nokv.errors import Conflict

Range = tuple[bytes, bytes | None]
"""A range lower <= key < upper of stored keys, which begin with the id of their family. None means no bound."""
_RUN_AGAIN = "run it again: db.run(function) does"


class Loss(NamedTuple):
    """The details of a conflict, by which attempts.py plans the next attempt."""

    reads: Sequence[Range] = ()
    """Everything that the transaction had read."""
    changed: Range | None = None
    """The range on which it has conflicted."""
    contended: Sequence[bytes] = ()
    """The start of that range, if the transaction writes there too, and other keys that it has read and written.

    Only such transactions conflict with each other when they are repeated, so only they gain by taking turns."""


class Validator:
    """The validator of a directory with one writing process."""

    def commit(self, txn: Any, batch: WriteBatch) -> None:
        """Write the batch unless something that the transaction has read has changed. This may wait."""
        refuse_inline()
        try:
            txn._db._commit(batch, partial(self.check, txn), sync=txn._sync)
        except Conflict as error:
            # The bounds of a long scan would not tell the user of a call with priority which writer is in its way.
            if txn._loss.changed is not None and current_rank(txn._db):
                _narrow(txn, error, txn._loss.changed)
            raise

    def check(self, txn: Any) -> list[Range] | None:
        """Raise Conflict if anything that was read has been written since. The caller blocks other writers.

        Return the ranges that were read, or None if nothing at all has been written since the snapshot."""
        check_not_dropped(txn)
        if txn._db.sequence == txn.sequence:
            return None
        reads: list[Range] = [(key, key + b"\0") for key in txn._keys]
        reads += txn._scanned()
        reads.sort(key=itemgetter(0))
        conflict = self.find_changed(txn, reads)
        if conflict is None:
            return reads
        lower, upper = conflict
        contended = [lower, *islice(_updated_keys(txn), CONTENDED_KEYS_MAX)] if _writes_within(txn, conflict) else []
        txn._loss = Loss(reads, conflict, contended)
        message = "something that this transaction read was written meanwhile"
        raise Conflict(message, first=lower[1:], end=None if upper is None else upper[1:], hint=_RUN_AGAIN)

    def find_changed(self, txn: TransactionCore, reads: list[Range]) -> Range | None:
        """Return one of the ranges that has changed since the transaction's snapshot, or None."""
        # Newer writes are in tables only if there has been a flush or an ingest since the snapshot.
        return first_written(txn, txn._db, reads, in_tables=txn._db._stored_sequence > txn.sequence)


def first_written(txn: TransactionCore, store: Any, ranges: list[Range], *, in_tables: bool) -> Range | None:
    """Return the first of the ranges to which `store` has a write from after the snapshot, or None.

    `in_tables` says whether the tables must be searched too, or only the memtables."""
    while (written := changed(store, txn.sequence, ranges, in_tables)) is not None:
        family = _family_of(written)
        if not _is_new(txn, family):
            return written
        # Creating a family may log a deletion of all its keys for watchers, which changes nothing that was read. So
        # in a new family, only a range with keys counts.
        for read in ranges:
            if _family_of(read) == family and _has_keys(txn, store, read):
                return read
        ranges = [read for read in ranges if _family_of(read) != family]
    return None


def first_different_key(txn: TransactionCore, store: Any, stored: Range) -> bytes | None:
    """Return the first key of the range that has another value in `store` than in the snapshot, or None."""
    family, start, end = _split_range(stored)
    then, now = txn._reader(family).scan(start, end), Family(store, "", family).scan(start, end)
    for old, new in zip_longest(then, now):
        if old != new:
            return min(key for key, _ in filter(None, (old, new)))
    return None


def check_not_dropped(txn: TransactionCore) -> None:
    """Raise Conflict if a family that was read is gone, because its name may now have keys under another id."""
    if txn._has_read_dropped():
        raise Conflict("a family that this transaction read was dropped meanwhile", hint=_RUN_AGAIN)


def _narrow(txn: TransactionCore, error: Conflict, stored: Range) -> None:
    """Make `error` name the first key of the range that has another value now, if there is one."""
    if (key := first_different_key(txn, txn._db._fresh(), stored)) is not None:
        error.first, error.end = key, key + b"\0"


def _updated_keys(txn: TransactionCore) -> Iterator[bytes]:
    """Yield the stored keys that the transaction has read singly, and writes."""
    used = txn._used()
    return (key for key in txn._keys if key[1:] in used[key[0]].values)


def _writes_within(txn: TransactionCore, stored: Range) -> bool:
    """Return True if the transaction puts or deletes a key of the range."""
    family, first, end = _split_range(stored)
    return any(first <= key and (end is None or key < end) for key in txn._used()[family].values)


def _is_new(txn: TransactionCore, family: int) -> bool:
    """Return True if the family was created after the snapshot."""
    handle = txn._used()[family].handle
    return handle is not None and not txn._snapshot._has_family(handle.name, family)


def _has_keys(txn: TransactionCore, store: Any, stored: Range) -> bool:
    """Return True if the range has a key in the snapshot, or has one now."""
    family, start, end = _split_range(stored)
    readers = txn._reader(family), Family(store, "", family)
    return any(list(reader.scan(start, end, limit=1, values=False)) for reader in readers)


def _split_range(stored: Range) -> tuple[int, bytes, bytes | None]:
    """Return the family id of a range, and its start and end within that family."""
    lower, upper = stored
    family = lower[0]
    if upper is None or upper[0] != family:  # the range reaches the end of the family
        return family, lower[1:], None
    return family, lower[1:], upper[1:]


def _family_of(stored: Range) -> int:
    lower, _ = stored
    return lower[0]
