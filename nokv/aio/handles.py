"""The methods of a database, a family and a snapshot, as coroutines.

Each call runs on a thread (`threads.py`), because it cannot be known in advance whether it will touch the disk.
`get_many`, `put_many` and scans pay for the thread switch once for many keys.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from types import TracebackType
from typing import Any, Literal, TypeVar, overload

from nokv._ext.db.db import Family, Snapshot, SnapshotFamily
from nokv.aio.scan import AsyncIterator, AsyncScan
from nokv.aio.threads import Host, threaded
from nokv.api.derived import MISSING, count_rows
from nokv.api.typed_method import async_typed
from nokv.api.types import UNREAD, BytesLike, Pairs, Ttl
from nokv.engine.db import DB
from nokv.env.ports import Buffer

__all__ = ["AsyncFamily", "AsyncSnapshot", "AsyncSnapshotFamily", "Pairs", "Reads", "Writes"]

T = TypeVar("T")
D = TypeVar("D")


class Reads:
    _host: Host
    _target: Any  # a DB, Family, Snapshot or SnapshotFamily

    @overload
    async def get(self, key: Buffer) -> bytes | None: ...
    @overload
    async def get(self, key: Buffer, default: D) -> bytes | D: ...
    async def get(self, key: Buffer, default: Any = None) -> Any:
        """Return the value of `key`, or `default` if it is missing."""
        return await self._host.call(self._target.get, key, default)

    async def get_many(self, keys: Iterable[Buffer]) -> list[bytes | None]:
        """Return the values of `keys` in their order, with None for a missing key. All come from one snapshot."""
        found: list[bytes | None] = await self._host.call(self._target.get_many, list(keys))
        return found

    async def contains(self, key: Buffer) -> bool:
        """Return True if `key` has a value."""
        return await self._host.call(self._target.get, key, UNREAD) is not UNREAD

    async def count(
        self, start: Buffer | None = None, end: Buffer | None = None, *, prefix: Buffer | None = None
    ) -> int:
        """Return the number of keys with start <= key < end and this prefix. This scans them."""
        return await self._host.call(count_rows, self._target.scan(start, end, prefix=prefix, values=False))

    def __aiter__(self) -> AsyncScan[bytes]:
        """Iterate over the keys."""
        return self.scan(values=False)

    @overload
    def scan(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        *,
        prefix: Buffer | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: Literal[True] = True,
        values: Literal[True] = True,
    ) -> AsyncScan[tuple[bytes, bytes]]: ...
    @overload
    def scan(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        *,
        prefix: Buffer | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: Literal[True] = True,
        values: Literal[False],
    ) -> AsyncScan[bytes]: ...
    @overload
    def scan(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        *,
        prefix: Buffer | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: Literal[False],
        values: Literal[True] = True,
    ) -> AsyncScan[bytes]: ...
    def scan(self, start: Buffer | None = None, end: Buffer | None = None, **options: Any) -> Any:
        """Iterate with `async for` over the pairs as they are at the call. See `DB.scan`."""
        inner = self._target.scan(start, end, **options)
        return AsyncScan(self._host, inner.fetch, inner.close)

    async def iterator(
        self, start: Buffer | None = None, end: Buffer | None = None, *, prefix: Buffer | None = None
    ) -> AsyncIterator:
        return AsyncIterator(self._host, await self._host.call(self._target.iterator, start, end, prefix=prefix))

    typed = async_typed


class Writes:
    _host: Host
    _target: Any  # a DB or a Family

    get_versioned = threaded(DB.get_versioned)
    ttl = threaded(DB.ttl)
    popitem = threaded(DB.popitem)
    update = threaded(DB.update)
    setdefault = threaded(DB.setdefault)
    clear = threaded(DB.clear)
    delete = threaded(DB.delete)
    delete_range = threaded(DB.delete_range)
    compact = threaded(DB.compact)
    put_many = threaded(DB.put_many)

    async def _blocking(self, function: Callable[[Any], T]) -> T:
        return await self._host.call(function, self._target)

    @overload
    async def pop(self, key: Buffer, *, sync: bool | None = None) -> bytes: ...
    @overload
    async def pop(self, key: Buffer, default: D, *, sync: bool | None = None) -> bytes | D: ...
    async def pop(self, key: Buffer, default: Any = MISSING, *, sync: bool | None = None) -> Any:
        """Atomically delete `key` and return its value. If it is missing, return `default` or raise NotFound."""
        return await self._host.call(self._target.pop, key, default, sync=sync)

    @overload
    async def put(self, key: Buffer, value: BytesLike, *, ttl: Ttl = None, sync: bool | None = None) -> None: ...
    @overload
    async def put(
        self, key: Buffer, value: BytesLike, *, ttl: Ttl = None, expect: int, sync: bool | None = None
    ) -> int: ...
    async def put(
        self, key: Buffer, value: BytesLike, *, ttl: Ttl = None, expect: int | None = None, sync: bool | None = None
    ) -> Any:
        """Store `value` under `key`. See `DB.put` for `ttl` and `expect`."""
        return await self._host.call(self._target.put, key, value, ttl=ttl, expect=expect, sync=sync)


class AsyncFamily(Reads, Writes):
    """One keyspace of a database."""

    def __init__(self, host: Host, db: DB, inner: Family) -> None:
        self._host = host
        self._db = db
        self._target = self._family = inner  # a batch looks for `_family`
        self.name = inner.name

    @property
    def id(self) -> int:
        return self._family.id


class AsyncSnapshotFamily(Reads):
    def __init__(self, host: Host, inner: SnapshotFamily) -> None:
        self._host = host
        self._target = inner


class AsyncSnapshot(Reads):
    """A consistent read view; `async with` closes it."""

    def __init__(self, host: Host, inner: Snapshot) -> None:
        self._host = host
        self._target = inner
        self.sequence = inner.sequence

    def family(self, name: str | int) -> AsyncSnapshotFamily:
        return AsyncSnapshotFamily(self._host, self._target.family(name))

    async def close(self) -> None:
        self._target.close()

    @property
    def closed(self) -> bool:
        return bool(self._target.closed)

    def __await__(self) -> Generator[Any, None, AsyncSnapshot]:
        """Allow `await db.snapshot()`, as on a cluster."""
        return self.__aenter__().__await__()

    async def __aenter__(self) -> AsyncSnapshot:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()
