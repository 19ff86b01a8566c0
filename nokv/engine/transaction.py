"""Optimistic, serializable transactions on a directory.

A transaction reads one snapshot, records every key and range that it reads, and buffers its writes. The commit blocks
other writers briefly, checks that nothing it read has been written since (`changed` in _ext/read/iterator.pyx), and
writes one batch. A committed transaction therefore acts as if it ran alone at its commit, and a read-only one as if it
ran at its start. Of several conflicting transactions at least one commits. attempts.py sees to it that each does.

This is the serial validation of Kung and Robinson, "On optimistic methods for concurrency control" (1981).
A transaction belongs to one thread at a time. Any number of them may be open.

The compiled base class (_ext/db/transaction.pyx) has the state and the frequent methods. It also commits, unless other
writes have come in between or the write has to wait. Those commits come here, to `_commit_checked`.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from itertools import islice, zip_longest
from operator import itemgetter
from typing import TYPE_CHECKING, Any, NoReturn

from nokv._ext.base.batch import WriteBatch, checked_pairs, expiry_after
from nokv._ext.base.budget import refuse_inline
from nokv._ext.base.scopes import Outside, current_rank
from nokv._ext.db.handles import Family
from nokv._ext.db.transaction import TransactionCore
from nokv._ext.read.iterator import changed
from nokv.api.arguments import as_bytes, deleted_range, missing_key, several
from nokv.api.derived import TransactionMethods
from nokv.api.ttl import milliseconds
from nokv.api.typed_method import blocking_typed
from nokv.api.types import BytesLike, FamilyLike, Ttl
from nokv.engine.handles import refuse_copy
from nokv.env.ports import Buffer
from nokv.env.waiting import CONTENDED_KEYS_MAX
from nokv.errors import Conflict

if TYPE_CHECKING:
    from nokv._ext.typed.entries import IndexQuery

Range = tuple[bytes, bytes | None]
"""A range lower <= key < upper of stored keys, which begin with the id of their family. None means no bound."""
_RUN_AGAIN = "run it again: db.run(function) does"


class Transaction(TransactionCore, TransactionMethods):
    """A transaction from `db.transaction()`. A `with` block commits it, or rolls it back if the block raises."""

    _contended: list[bytes] = []  # noqa: RUF012  (it is replaced, and never changed)
    """The start of the stored range on which the commit has conflicted, if the transaction writes there too, and other
    keys that it has read and written.

    Only such transactions conflict with each other when they are repeated, so only they gain by taking turns."""
    _lost_reads: list[Range] = []  # noqa: RUF012  (it is replaced, and never changed)
    """Everything that the transaction had read, once its commit has conflicted."""
    _changed_range: Range | None = None

    def ttl(self, key: Buffer, *, family: FamilyLike = None) -> int | None:
        """Return the milliseconds until `key` expires, or None if it does not. Raise NotFound if it is missing."""
        if self.get(key, family=family) is None:
            raise missing_key(key)
        expires_at_ms = self._expires_at_ms(as_bytes(key), family)
        return None if expires_at_ms is None else max(expires_at_ms - self._db._now_ms(), 1)

    def delete_many(self, keys: Iterable[Buffer], *, family: FamilyLike = None) -> None:
        """Delete these keys at the commit. If one is malformed, raise UsageError and delete none."""
        checked = checked_pairs((key, b"") for key in several(keys))
        pending = self._use(family)
        for key, _ in checked:
            pending.write(key, None)

    def delete_range(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        *,
        prefix: Buffer | None = None,
        family: FamilyLike = None,
    ) -> None:
        """Delete every key with start <= key < end, or with this prefix. One bound may be None.

        This includes the keys that others write before the commit.
        """
        pending = self._use(family)
        first, last = deleted_range(start, end, prefix)
        WriteBatch().delete_range(first, last, pending.number)  # checks the lengths of the bounds
        if first != last:
            pending.erase(first, last)

    def clear(self, *, family: FamilyLike = None) -> None:
        """Delete every key at the commit."""
        self.delete_range(prefix=b"", family=family)

    def _replace(self, key: bytes, value: bytes, family: FamilyLike) -> None:
        """Store a new value for a key that has been read, and keep its expiry."""
        self.put(key, value, expires_at_ms=self._expires_at_ms(key, family), family=family)

    def _notes(self, family: FamilyLike = None) -> Any:
        name = "plain" if family is None else getattr(family, "name", family)
        if not isinstance(name, str):
            name = next((each for each, number in self._db.families().items() if number == name), None)
        return None if name is None else self._db._notebook.of(name)

    def _scan_index(self, query: IndexQuery, *, family: FamilyLike) -> Any:
        from nokv.engine.declarations import scan_transaction

        return scan_transaction(self, self._db._own_family(family), query)

    def outside(self) -> AbstractContextManager[None]:
        """Return a `with` block for deliberate writes outside this transaction, which stay after a rollback."""
        return Outside(self)

    def put_many(
        self,
        pairs: Iterable[tuple[Buffer, BytesLike]] | Mapping[bytes, bytes],
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        family: FamilyLike = None,
    ) -> None:
        """Store all pairs at the commit. If one is malformed, raise UsageError and store none."""
        self._check()
        ttl_ms = milliseconds(ttl, ttl_ms)
        expires_at_ms = None if ttl_ms is None else expiry_after(self._db._now_ms(), ttl_ms)
        checked = checked_pairs(pairs)
        pending = self._use(family)  # last, because the iterator of the pairs may have ended the transaction
        for key, value in checked:
            pending.write(key, value, expires_at_ms)

    # -- the commit beside other writes -------------------------------------------------------------------------------
    def _commit_checked(self, batch: WriteBatch) -> None:
        refuse_inline()
        try:
            self._db._commit(batch, self._unchanged, sync=self._sync)
        except Conflict as error:
            # The bounds of a long scan would not tell the user of a call with priority which writer is in its way.
            if self._changed_range is not None and current_rank(self._db):
                self._narrow(error, self._changed_range)
            raise

    def _narrow(self, error: Conflict, stored: Range) -> None:
        """Make `error` name the first key of the range that has another value now, if there is one."""
        family, start, end = split_range(stored)
        then, now = self._reader(family).scan(start, end), Family(self._db._fresh(), "", family).scan(start, end)
        for old, new in zip_longest(then, now):
            if old != new:
                error.first = min(key for key, _ in filter(None, (old, new)))
                error.end = error.first + b"\0"
                return

    def _unchanged(self) -> None:
        """Raise Conflict if anything that was read has been written since. The caller blocks other writers."""
        self._check_not_dropped()
        sequence = self.sequence
        if self._db.sequence == sequence:
            return
        reads: list[Range] = [(key, key + b"\0") for key in self._keys]
        reads += self._scanned()
        reads.sort(key=itemgetter(0))
        # Newer writes are in tables only if there has been a flush or an ingest since the snapshot.
        in_tables = self._db._stored_sequence > sequence
        conflict = self._changed(self._db, sequence, reads, in_tables)
        if conflict is not None:
            self._lost_reads, self._changed_range = reads, conflict
            lower, upper = conflict
            if self._writes_within(conflict):
                self._contended = [lower, *islice(self._updated_keys(), CONTENDED_KEYS_MAX)]
            message = "something that this transaction read was written meanwhile"
            raise Conflict(message, first=lower[1:], end=None if upper is None else upper[1:], hint=_RUN_AGAIN)

    def _updated_keys(self) -> Iterator[bytes]:
        """Yield the stored keys that this transaction has read singly, and writes."""
        used = self._used()
        return (key for key in self._keys if key[1:] in used[key[0]].values)

    def _writes_within(self, stored: Range) -> bool:
        """Return True if this transaction puts or deletes a key of the range."""
        family, first, end = split_range(stored)
        return any(first <= key and (end is None or key < end) for key in self._used()[family].values)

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
        handle = self._used()[family].handle
        return handle is not None and not self._snapshot._has_family(handle.name, family)

    def _has_keys(self, store: Any, stored: Range) -> bool:
        """Return True if the range has a key in the snapshot, or has one now."""
        family, start, end = split_range(stored)
        readers = self._reader(family), Family(store, "", family)
        return any(list(reader.scan(start, end, limit=1, values=False)) for reader in readers)

    def _check_not_dropped(self) -> None:
        """Raise Conflict if a family that was read is gone, because its name may now have keys under another id."""
        if self._has_read_dropped():
            raise Conflict("a family that this transaction read was dropped meanwhile", hint=_RUN_AGAIN)

    typed = blocking_typed

    def __reduce__(self) -> NoReturn:
        refuse_copy(self)

    def __repr__(self) -> str:
        return f"<Transaction at {self.sequence}, {'ended' if self.closed else 'open'}>"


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


def contended_keys(txn: Transaction) -> list[bytes]:
    """Return the keys for which a transaction should queue after its conflict. There are none if it would not help."""
    return txn._contended
