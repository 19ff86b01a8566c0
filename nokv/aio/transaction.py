"""Transactions of a directory for asyncio. Writes are only collected in memory, so they are plain methods."""

from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future
from contextlib import AbstractContextManager
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, overload

from nokv._ext.base.scopes import Outside, Scope
from nokv._ext.db.inline import DEFERRED, blocking_family
from nokv._ext.typed.within import TransactionFamily
from nokv.aio.beginning import awaiting_begun
from nokv.aio.scan import AsyncScan
from nokv.aio.threads import Host
from nokv.aio.transaction_calls import TransactionCalls
from nokv.api.arguments import copied
from nokv.api.derived import DONE, MISSING, Change, Done
from nokv.api.typed_method import async_transaction_typed
from nokv.api.types import BytesLike, FamilyLike, Ttl
from nokv.engine.transaction import Transaction
from nokv.env.ports import Buffer

if TYPE_CHECKING:
    from nokv._ext.typed.kinds import Kind
    from nokv._ext.typed.queries import IndexQuery
    from nokv.api.zones import ZoneCheck


class AsyncTransaction:
    """A transaction that `async with` commits, or rolls back if the block raises. Its calls run one at a time.

    A cancelled commit may or may not have happened."""

    _kind = "transaction"
    _can_summarize = False
    _block: Scope | None = None  # the scope of `async with`

    def __init__(self, host: Host, inner: Transaction) -> None:
        self._host = host
        self._home = host.database._home  # see `check_same_database`
        self._inner = inner
        self._calls = TransactionCalls(host)

    async def contains(self, key: Buffer, *, family: FamilyLike = None) -> bool:
        """Return True if there is a value under `key`."""
        return await self.get(key, family=family) is not None

    typed = async_transaction_typed

    def family(self, name: FamilyLike) -> TransactionFamily:
        """Return a handle that reads and writes the family `name` in this transaction."""
        return TransactionFamily(self, name)

    # -- for typed views (nokv/api/view.py) and declarations ----------------------------------------------------------
    def _for_class(self, known: Kind) -> TransactionFamily:
        return TransactionFamily(self, None, known)

    def _written_by(self, known: Kind, family: FamilyLike) -> None:
        self._inner._written_by(known, blocking_family(family))

    def _notes(self, family: FamilyLike = None) -> Any:
        return self._inner._notes(family)

    def _write_as_is(self) -> None:
        self._inner._write_as_is()

    async def _stored_expiries(self, keys: list[bytes], family: FamilyLike) -> list[int | None]:
        return await self._host.call(self._calls.locked, self._inner._stored_expiries, keys, blocking_family(family))

    async def _modify[T](self, key: bytes | None, change: Change[T], *, family: FamilyLike = None, **options: Any) -> T:
        family = blocking_family(family)
        found: T = await self._calls.change(family, key, self._inner._modify, key, change, family=family, **options)
        return found

    def _scan_index(self, query: IndexQuery, *, family: FamilyLike) -> AsyncScan[Any]:
        family = blocking_family(family)
        return AsyncScan(self._host, self._calls.scan(family, partial(self._inner._scan_index, query, family=family)))

    def _checked_scan[T](self, begin: Callable[[Any], T]) -> T:
        return begin(self)

    def _check_zones(
        self, begin: Callable[[Any], ZoneCheck | None], _writer: object, family: FamilyLike = None
    ) -> Done:
        """The delete of a range need not be awaited, so the seek that checks it is made on the event loop."""

        def run_check() -> None:
            if (check := begin(self._inner.family(blocking_family(family)))) is not None:
                check.run()

        self._calls.locked(run_check)
        return DONE

    @property
    def sequence(self) -> int:
        """The sequence of the snapshot that it reads."""
        return self._inner.sequence

    def delete_range(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        family: FamilyLike = None,
        *,
        prefix: Buffer | None = None,
    ) -> Done:
        """Delete a range at the commit. The result may be awaited, but need not be."""
        self._calls.locked(self._inner.delete_range, start, end, prefix=prefix, family=blocking_family(family))
        return DONE

    def clear(self, family: FamilyLike = None) -> Done:
        return self.delete_range(prefix=b"", family=family)

    def outside(self) -> AbstractContextManager[None]:
        """Return a `with` block for deliberate writes outside this transaction, which stay after a rollback."""
        return Outside(self._inner)

    @property
    def closed(self) -> bool:
        return self._inner.closed

    async def __aenter__(self) -> AsyncTransaction:
        self._calls.put_off_pauses()
        self._block = self._block or Scope(self._host.database, self._inner).__enter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._block is not None:
            self._block.close()
        if kind is None and not self._inner.closed:
            await self.commit()
        elif not self._inner.closed:
            await self.rollback()

    # The rest of this class is generated by scripts/dev/gen_api.py. Do not edit it.
    @overload
    async def get(self, key: Buffer, default: None = None, *, family: FamilyLike = None) -> bytes | None: ...
    @overload
    async def get[D](self, key: Buffer, default: D, *, family: FamilyLike = None) -> bytes | D: ...
    async def get(self, key: Buffer, default: Any = None, *, family: FamilyLike = None) -> Any:
        """Return the value of `key` as this transaction sees it, or `default`.

        The commit checks that it is unchanged."""
        found = self._calls.attempt(
            blocking_family(family), self._host.try_call, self._inner.get, key, default, family=blocking_family(family)
        )
        if found is DEFERRED:
            found = await self._host.call(
                self._calls.locked, self._inner.get, copied(key), default, family=blocking_family(family)
            )
        elif self._host.must_pause:
            await self._host.pause()
        return found

    async def get_many(self, keys: Iterable[Buffer], *, family: FamilyLike = None) -> list[bytes | None]:
        """Return the values of `keys` in their order, with None for a missing key."""
        keys = list(map(copied, keys))
        found: list[bytes | None] = self._calls.attempt(
            blocking_family(family), self._host.try_get_many, self._inner.get_many, keys, family=blocking_family(family)
        )
        if found is DEFERRED:
            found = await self._host.call(
                self._calls.locked, self._inner.get_many, keys, family=blocking_family(family)
            )
        elif self._host.must_pause:
            await self._host.pause()
        return found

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
    ) -> AsyncScan[Any]:
        """Iterate over pairs in key order, including this transaction's writes so far.

        The commit checks the part of the range that was read, including the gaps between its keys."""
        begin = partial(
            self._inner.scan,
            start,
            end,
            prefix=prefix,
            after=after,
            reverse=reverse,
            limit=limit,
            keys=keys,
            values=values,
            family=blocking_family(family),
        )
        return AsyncScan(self._host, self._calls.scan(blocking_family(family), begin))

    async def count(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        *,
        prefix: Buffer | None = None,
        family: FamilyLike = None,
    ) -> int:
        """Return the number of keys with start <= key < end and this prefix. This scans them."""
        found: int = await self._host.call(
            self._calls.locked,
            self._inner.count,
            copied(start),
            copied(end),
            prefix=copied(prefix),
            family=blocking_family(family),
        )
        return found

    async def ttl(self, key: Buffer, *, family: FamilyLike = None) -> int | None:
        """Return the milliseconds until `key` expires, or None if it does not. Raise NotFound if it is missing."""
        found: int | None = self._calls.attempt(
            blocking_family(family), self._host.try_call, self._inner.ttl, key, family=blocking_family(family)
        )
        if found is DEFERRED:
            found = await self._host.call(
                self._calls.locked, self._inner.ttl, copied(key), family=blocking_family(family)
            )
        elif self._host.must_pause:
            await self._host.pause()
        return found

    def put(
        self,
        key: Buffer,
        value: BytesLike,
        family: FamilyLike = None,
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        expires_at_ms: int | None = None,
    ) -> None:
        """Store `value` under `key` at the commit. The transaction itself sees it at once.

        `ttl` (a `timedelta`) or `ttl_ms` counts from this call. `expires_at_ms` gives a Unix time instead."""
        with self._calls.writing(key):
            self._inner.put(
                key, value, ttl=ttl, ttl_ms=ttl_ms, expires_at_ms=expires_at_ms, family=blocking_family(family)
            )

    def put_many(
        self,
        pairs: Iterable[tuple[Buffer, BytesLike]] | Mapping[bytes, bytes],
        family: FamilyLike = None,
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
    ) -> None:
        """Store all pairs at the commit. If one is malformed, raise UsageError and store none."""
        with self._calls.writing(None):
            self._inner.put_many(pairs, ttl=ttl, ttl_ms=ttl_ms, family=blocking_family(family))

    def delete(self, key: Buffer, family: FamilyLike = None) -> None:
        """Delete `key` at the commit. It need not exist."""
        with self._calls.writing(key):
            self._inner.delete(key, family=blocking_family(family))

    @overload
    async def pop(self, key: Buffer, *, family: FamilyLike = None) -> bytes: ...
    @overload
    async def pop[D](self, key: Buffer, default: D, *, family: FamilyLike = None) -> bytes | D: ...
    async def pop(self, key: Buffer, default: Any = MISSING, *, family: FamilyLike = None) -> Any:
        """Delete `key` and return its value. If it is missing, return `default` or raise NotFound (a KeyError)."""
        return await self._calls.change(
            blocking_family(family), key, self._inner.pop, copied(key), default, family=blocking_family(family)
        )

    async def popitem(self, *, family: FamilyLike = None) -> tuple[bytes, bytes]:
        """Delete the first key and return it with its value. Raise NotFound if there is none."""
        found: tuple[bytes, bytes] = await self._calls.change(
            blocking_family(family), None, self._inner.popitem, family=blocking_family(family)
        )
        return found

    async def setdefault(
        self,
        key: Buffer,
        default: BytesLike | None = None,
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        family: FamilyLike = None,
    ) -> bytes:
        """Return the value of `key`. If it is missing, store `default` with this time to live and return that."""
        found: bytes = await self._calls.change(
            blocking_family(family),
            key,
            self._inner.setdefault,
            copied(key),
            copied(default),
            ttl=ttl,
            ttl_ms=ttl_ms,
            family=blocking_family(family),
        )
        return found

    async def increment(
        self, key: Buffer, by: float = 1, *, ttl: Ttl = None, ttl_ms: int | None = None, family: FamilyLike = None
    ) -> Any:
        """Add `by` to the number at `key`, and return the sum. A missing key counts as 0.

        `ttl` or `ttl_ms` applies only to a new counter. One that exists keeps its expiry."""
        return await self._calls.change(
            blocking_family(family),
            key,
            self._inner.increment,
            copied(key),
            by,
            ttl=ttl,
            ttl_ms=ttl_ms,
            family=blocking_family(family),
        )

    async def touch(
        self, key: Buffer, *, ttl: Ttl = None, ttl_ms: int | None = None, family: FamilyLike = None
    ) -> bool:
        """Give `key` a new time to live, or none if neither is given. Return False if it is missing."""
        found: bool = await self._calls.change(
            blocking_family(family),
            key,
            self._inner.touch,
            copied(key),
            ttl=ttl,
            ttl_ms=ttl_ms,
            family=blocking_family(family),
        )
        return found

    def delete_many(self, keys: Iterable[Buffer], family: FamilyLike = None) -> None:
        """Delete these keys at the commit. If one is malformed, raise UsageError and delete none."""
        with self._calls.writing(None):
            self._inner.delete_many(list(map(copied, keys)), family=blocking_family(family))

    async def commit(self) -> None:
        """Apply the writes atomically. Raise Conflict, and write nothing, if anything that was read has changed.

        Also raises ReadOnly, Closed, and NotFound if it writes to a dropped family. Any error ends the transaction."""
        if self._calls.end(self._host.try_commit, self._inner) is DEFERRED:
            await self._host.write(None, self._calls.locked, self._inner.commit)
        elif self._host.must_pause:
            await self._host.pause()

    async def rollback(self) -> None:
        """Discard the writes and end the transaction. This does nothing if it has ended already."""
        if self._calls.end(self._host.try_call, self._inner.rollback) is DEFERRED:
            await self._host.call(self._calls.locked, self._inner.rollback)
        elif self._host.must_pause:
            await self._host.pause()


@awaiting_begun
class PendingTransaction(AsyncTransaction):
    """A transaction that a thread is beginning. Until it is entered or a call is awaited, its plain methods block."""

    def __init__(self, host: Host, begun: Future[Transaction]) -> None:
        self._host = host
        self._home = host.database._home
        self._begun = begun
        self._calls = TransactionCalls(host)

    @property
    def _inner(self) -> Transaction:  # type: ignore[override]
        return self._begun.result()
