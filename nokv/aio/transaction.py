"""Writes that belong together, awaited: batches and transactions. What only collects in memory is a plain method."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Iterable
from datetime import timedelta
from types import TracebackType
from typing import Any, ParamSpec, TypeVar, overload

from nokv.aio.handles import AsyncFamily, Pairs
from nokv.aio.scan import AsyncScan
from nokv.aio.threads import Host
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
        family: Any = None,
    ) -> AsyncScan[tuple[bytes, bytes]]:
        """Pairs in key order, with this transaction's own writes up to now."""
        walk = self._inner.scan(start, end, prefix=prefix, reverse=reverse, limit=limit, family=_plain(family))

        def fetch(count: int) -> list[tuple[bytes, bytes]]:
            return self._locked(list, itertools.islice(walk, count))

        return AsyncScan(self._host, fetch)

    def put(self, key: Buffer, value: Buffer, family: Any = None, *, ttl: int | timedelta | None = None) -> None:
        self._inner.put(key, value, family=_plain(family), ttl=ttl)

    def put_many(self, pairs: Pairs, family: Any = None) -> None:
        self._inner.put_many(pairs, family=_plain(family))

    def delete(self, key: Buffer, family: Any = None) -> None:
        self._inner.delete(key, family=_plain(family))

    def delete_range(self, start: Buffer | None, end: Buffer | None, family: Any = None) -> None:
        self._inner.delete_range(start, end, family=_plain(family))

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
