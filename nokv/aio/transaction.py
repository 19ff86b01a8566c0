"""Transactions of a directory for asyncio. Writes are only collected in memory, so they are plain methods."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from types import CoroutineType, TracebackType
from typing import Any, Concatenate, ParamSpec, TypeVar, cast, overload

from nokv.aio.handles import AsyncFamily
from nokv.aio.scan import AsyncScan
from nokv.aio.threads import Host, copy_signature
from nokv.api.derived import DONE, Done
from nokv.api.typed_method import async_transaction_typed
from nokv.api.types import BytesLike, FamilyLike, Pairs, Ttl
from nokv.engine.transaction import Transaction
from nokv.env.ports import Buffer

__all__ = ["AsyncTransaction"]

T = TypeVar("T")
D = TypeVar("D")
P = ParamSpec("P")


def _threaded(method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], CoroutineType[Any, Any, T]]:
    """Derive a coroutine method from a method of `Transaction`."""

    async def call(self: AsyncTransaction, /, *args: P.args, **kwargs: P.kwargs) -> T:
        found: T = await self._blocking(lambda txn: getattr(txn, method.__name__)(*args, **_plain_options(kwargs)))
        return found

    copy_signature(method, call)
    return cast("Callable[Concatenate[Any, P], CoroutineType[Any, Any, T]]", call)


def _scanning(method: Callable[Concatenate[Any, P], object]) -> Callable[Concatenate[Any, P], AsyncScan[Any]]:
    """Derive the asyncio form of `Transaction.scan`."""

    def call(self: AsyncTransaction, /, *args: P.args, **kwargs: P.kwargs) -> AsyncScan[Any]:
        # A scan sorts the pending writes, which another scan may be reading.
        walk = self._locked(getattr(self._inner, method.__name__), *args, **_plain_options(kwargs))
        return AsyncScan(self._host, lambda count: self._locked(walk.fetch, count), walk.close)

    copy_signature(method, call)
    return call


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
    async def get(self, key: Buffer, default: None = None, *, family: FamilyLike = None) -> bytes | None: ...
    @overload
    async def get(self, key: Buffer, default: D, *, family: FamilyLike = None) -> bytes | D: ...
    async def get(self, key: Buffer, default: Any = None, *, family: FamilyLike = None) -> Any:
        return await self._host.call(self._locked, self._inner.get, key, default, family=_plain(family))

    async def get_many(self, keys: Iterable[Buffer], *, family: FamilyLike = None) -> list[bytes | None]:
        return await self._host.call(self._locked, self._inner.get_many, list(keys), family=_plain(family))

    async def _blocking(self, function: Callable[[Transaction], T]) -> T:
        return await self._host.call(self._locked, function, self._inner)

    async def contains(self, key: Buffer, *, family: FamilyLike = None) -> bool:
        """Return True if there is a value under `key`."""
        return await self.get(key, family=family) is not None

    @overload
    async def pop(self, key: Buffer, *, family: FamilyLike = None) -> bytes: ...
    @overload
    async def pop(self, key: Buffer, default: D, /, *, family: FamilyLike = None) -> bytes | D: ...
    async def pop(self, key: Buffer, *default: Any, family: FamilyLike = None) -> Any:
        """Delete `key` and return its value. If there is none, return the default, or raise NotFound."""
        return await self._blocking(lambda txn: txn.pop(key, *default, family=_plain(family)))

    scan = _scanning(Transaction.scan)
    count = _threaded(Transaction.count)
    ttl = _threaded(Transaction.ttl)
    popitem = _threaded(Transaction.popitem)
    setdefault = _threaded(Transaction.setdefault)
    rollback = _threaded(Transaction.rollback)
    typed = async_transaction_typed

    @property
    def sequence(self) -> int:
        """The sequence of the snapshot that it reads."""
        return self._inner.sequence

    def put(
        self,
        key: Buffer,
        value: BytesLike,
        family: FamilyLike = None,
        *,
        ttl: Ttl = None,
        expires_at_ms: int | None = None,
    ) -> None:
        self._inner.put(key, value, family=_plain(family), ttl=ttl, expires_at_ms=expires_at_ms)

    def put_many(self, pairs: Pairs, family: FamilyLike = None, *, ttl: Ttl = None) -> None:
        self._inner.put_many(pairs, ttl=ttl, family=_plain(family))

    def delete(self, key: Buffer, family: FamilyLike = None) -> None:
        self._inner.delete(key, family=_plain(family))

    def delete_range(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        family: FamilyLike = None,
        *,
        prefix: Buffer | None = None,
    ) -> Done:
        """Delete a range at the commit. The result may be awaited, but need not be."""
        self._locked(self._inner.delete_range, start, end, prefix=prefix, family=_plain(family))
        return DONE

    def clear(self, family: FamilyLike = None) -> Done:
        return self.delete_range(family=family)

    async def commit(self) -> None:
        """Apply the writes, or raise Conflict and write nothing. A cancelled commit may or may not have happened."""
        await self._host.call(self._locked, self._inner.commit)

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


def _plain(family: FamilyLike) -> FamilyLike:
    """Return the blocking handle of an asyncio family. Names and ids are returned as they are."""
    return family._family if isinstance(family, AsyncFamily) else family


def _plain_options(options: dict[str, Any]) -> dict[str, Any]:
    return {**options, "family": _plain(options["family"])} if "family" in options else options
