"""Optimistic, serializable transactions on a directory.

A transaction reads one snapshot, records every key and range that it reads, and buffers its writes. The commit blocks
other writers briefly, checks that nothing it read has been written since (`changed` in _ext/read/iterator.pyx), and
writes one batch. A committed transaction therefore acts as if it ran alone at its commit, and a read-only one as if it
ran at its start. Of several conflicting transactions at least one commits. attempts.py sees to it that each does.

This is the serial validation of Kung and Robinson, "On optimistic methods for concurrency control" (1981).
A transaction belongs to one thread at a time. Any number of them may be open.

The compiled base class (_ext/db/transaction.pyx) has the state and the frequent methods. It also commits, unless other
writes have come in between or the write has to wait. Those commits go to the database's validator (validation.py).
"""

from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, NoReturn

from nokv._ext.base.batch import WriteBatch, checked_pairs, expiry_after
from nokv._ext.base.scopes import Outside
from nokv._ext.db.transaction import TransactionCore
from nokv.api.arguments import as_bytes, deleted_range, missing_key, several
from nokv.api.derived import TransactionMethods
from nokv.api.ttl import milliseconds
from nokv.api.typed_method import blocking_typed
from nokv.api.types import BytesLike, FamilyLike, Ttl
from nokv.engine.handles import refuse_copy
from nokv.engine.validation import Loss
from nokv.env.ports import Buffer

if TYPE_CHECKING:
    from nokv._ext.typed.queries import IndexQuery


class Transaction(TransactionCore, TransactionMethods):
    """A transaction from `db.transaction()`. A `with` block commits it, or rolls it back if the block raises."""

    _loss = Loss()
    """The validator leaves the details of a conflict here."""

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
        pending.write_many(checked, expires_at_ms)

    typed = blocking_typed

    def __reduce__(self) -> NoReturn:
        refuse_copy(self)

    def __repr__(self) -> str:
        return f"<Transaction at {self.sequence}, {'ended' if self.closed else 'open'}>"
