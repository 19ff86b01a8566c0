"""Transactions of a directory for asyncio. Writes are only collected in memory, so they are plain methods."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import Any, ParamSpec, TypeVar, overload

from nokv.aio.handles import AsyncFamily
from nokv.aio.scan import AsyncScan
from nokv.aio.threads import Host
from nokv.api.derived import DONE, Done
from nokv.api.typed_method import async_transaction_typed
from nokv.api.types import BytesLike, Pairs, Ttl
from nokv.engine.transaction import Transaction
from nokv.env.ports import Buffer

__all__ = ["AsyncTransaction"]

T = TypeVar("T")
D = TypeVar("D")
P = ParamSpec("P")


class AsyncTransaction:
    """A transaction that `async with` commits, or rolls back if the block raises. Its calls run one at a time."""

    def __init__(self, host: Host, inner: Transaction) -> None:
        self._host = host
        self._inner = inner
        self._mutex = threading.Lock()

    def _locked(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        with self._mutex:  # a cancelled call may still be running
            return function(*args, **kwargs)

    @overload
    async def get(self, key: Buffer, default: None = None, *, family: Any = None) -> bytes | None: ...
    @overload
    async def get(self, key: Buffer, default: D, *, family: Any = None) -> bytes | D: ...
    async def get(self, key: Buffer, default: Any = None, *, family: Any = None) -> Any:
        return await self._host.call(self._locked, self._inner.get, key, default, family=_plain(family))

    async def get_many(self, keys: Iterable[Buffer], *, family: Any = None) -> list[bytes | None]:
        return await self._host.call(self._locked, self._inner.get_many, list(keys), family=_plain(family))

    def scan(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        *,
        prefix: Buffer | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: bool = True,
        values: bool = True,
        family: Any = None,
    ) -> AsyncScan[Any]:
        """Iterate over pairs in key order, including this transaction's writes so far."""
        with self._mutex:  # it sorts the pending writes, which another scan may be reading
            walk = self._inner.scan(
                start, end, prefix=prefix, reverse=reverse, limit=limit, keys=keys, values=values, family=_plain(family)
            )
        return AsyncScan(self._host, lambda count: self._locked(walk.fetch, count), walk.close)

    async def _blocking(self, function: Callable[[Transaction], T]) -> T:
        return await self._host.call(self._locked, function, self._inner)

    async def contains(self, key: Buffer, *, family: Any = None) -> bool:
        """Return True if there is a value under `key`."""
        return await self.get(key, family=family) is not None

    async def count(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        *,
        prefix: Buffer | None = None,
        family: Any = None,
    ) -> int:
        """Return the number of keys in start <= key < end, or with this prefix, by scanning."""
        return await self._blocking(lambda txn: txn.count(start, end, prefix=prefix, family=_plain(family)))

    async def ttl(self, key: Buffer, *, family: Any = None) -> int | None:
        """Return the milliseconds until `key` expires, or None if it does not. Raise NotFound if it is missing."""
        return await self._blocking(lambda txn: txn.ttl(key, family=_plain(family)))

    async def pop(self, key: Buffer, *default: Any, family: Any = None) -> Any:
        """Delete `key` and return its value. If there is none, return the default, or raise NotFound."""
        return await self._blocking(lambda txn: txn.pop(key, *default, family=_plain(family)))

    async def popitem(self, *, family: Any = None) -> tuple[bytes, bytes]:
        """Delete the first key, and return it with its value. Raises NotFound if there is none."""
        return await self._blocking(lambda txn: txn.popitem(family=_plain(family)))

    async def setdefault(
        self, key: Buffer, default: Buffer | None = None, *, ttl: Ttl = None, family: Any = None
    ) -> bytes:
        """Return the value under `key`. If there is none, store `default` and return that."""
        return await self._blocking(lambda txn: txn.setdefault(key, default, ttl=ttl, family=_plain(family)))

    typed = async_transaction_typed

    @property
    def sequence(self) -> int:
        """The sequence of the snapshot that it reads."""
        return self._inner.sequence

    def put(
        self, key: Buffer, value: BytesLike, family: Any = None, *, ttl: Ttl = None, expires_at_ms: int | None = None
    ) -> None:
        self._inner.put(key, value, family=_plain(family), ttl=ttl, expires_at_ms=expires_at_ms)

    def put_many(self, pairs: Pairs, family: Any = None, *, ttl: Ttl = None) -> None:
        self._inner.put_many(pairs, ttl=ttl, family=_plain(family))

    def delete(self, key: Buffer, family: Any = None) -> None:
        self._inner.delete(key, family=_plain(family))

    def delete_range(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        family: Any = None,
        *,
        prefix: Buffer | None = None,
    ) -> Done:
        """Delete a range at the commit. The result may be awaited, but need not be."""
        self._locked(self._inner.delete_range, start, end, prefix=prefix, family=_plain(family))
        return DONE

    def clear(self, family: Any = None) -> Done:
        return self.delete_range(family=family)

    async def commit(self) -> None:
        """Apply the writes, or raise Conflict and write nothing. A cancelled commit may or may not have happened."""
        await self._host.call(self._locked, self._inner.commit)

    async def rollback(self) -> None:
        await self._host.call(self._locked, self._inner.rollback)

    @property
    def closed(self) -> bool:
        return self._inner.closed

    async def __aenter__(self) -> AsyncTransaction:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is None and not self._inner.closed:
            await self.commit()
        elif not self._inner.closed:
            await self.rollback()


def _plain(family: Any) -> Any:
    """Return the blocking handle of an asyncio family. Names and ids are returned as they are."""
    return family._target if isinstance(family, AsyncFamily) else family
