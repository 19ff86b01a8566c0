"""Writes that belong together, awaited: batches and transactions. What only collects in memory is a plain method."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from datetime import timedelta
from types import TracebackType
from typing import Any, ParamSpec, TypeVar, overload

from nokv.aio.handles import AsyncFamily, Pairs
from nokv.aio.scan import AsyncScan
from nokv.aio.threads import Host
from nokv.aio.typed import TransactionTyped
from nokv.engine.transaction import Transaction
from nokv.env.ports import Buffer

__all__ = ["AsyncTransaction"]

T = TypeVar("T")
D = TypeVar("D")
P = ParamSpec("P")


class AsyncTransaction:
    """Optimistic: `async with` commits at the end of the block, or rolls back if it raises. `put` and `delete` only
    collect and are plain methods. Its calls run one after another, whoever makes them."""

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
        """Pairs in key order, with this transaction's own writes up to now."""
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

    async def pop(self, key: Buffer, *default: Any, family: Any = None) -> Any:
        """Delete `key` and return its value. If there is none, return the default, or raise NotFound."""
        return await self._blocking(lambda txn: txn.pop(key, *default, family=_plain(family)))

    async def popitem(self, *, family: Any = None) -> tuple[bytes, bytes]:
        """Delete the first key, and return it with its value. Raises NotFound if there is none."""
        return await self._blocking(lambda txn: txn.popitem(family=_plain(family)))

    async def setdefault(self, key: Buffer, default: Buffer, *, family: Any = None) -> bytes:
        """Return the value under `key`. If there is none, store `default` and return that."""
        return await self._blocking(lambda txn: txn.setdefault(key, default, family=_plain(family)))

    def typed(self, *, key: Any, value: Any) -> TransactionTyped:
        """The plain keyspace with other keys and values than bytes, as `nokv.DB.typed` says."""
        return TransactionTyped(self, key, value)

    @property
    def sequence(self) -> int:
        """The sequence of the snapshot that it reads."""
        return self._inner.sequence

    def put(self, key: Buffer, value: Buffer, family: Any = None, *, ttl: int | timedelta | None = None) -> None:
        self._inner.put(key, value, family=_plain(family), ttl=ttl)

    def put_many(self, pairs: Pairs, family: Any = None) -> None:
        self._inner.put_many(pairs, family=_plain(family))

    def delete(self, key: Buffer, family: Any = None) -> None:
        self._inner.delete(key, family=_plain(family))

    def delete_range(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        family: Any = None,
        *,
        prefix: Buffer | None = None,
    ) -> None:
        self._locked(self._inner.delete_range, start, end, prefix=prefix, family=_plain(family))

    def clear(self, family: Any = None) -> None:
        self.delete_range(family=family)

    async def commit(self) -> None:
        """Conflict: nothing was written; run it again. If this is cancelled, it may or may not have been committed."""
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
    """What the engine calls this family."""
    return family._target if isinstance(family, AsyncFamily) else family
