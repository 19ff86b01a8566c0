"""The methods of a database, a family and a snapshot, as coroutines.

Each call runs on a thread (`threads.py`), because it cannot be known in advance whether it will touch the disk.
`get_many`, `put_many` and scans pay for the thread switch once for many keys.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from types import TracebackType
from typing import Any, Literal, TypeVar, cast, overload

from nokv._ext.db.db import Family, Snapshot, SnapshotFamily
from nokv.aio.scan import AsyncIterator, AsyncScan
from nokv.aio.threads import Host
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

    async def _blocking(self, function: Callable[[Any], T]) -> T:
        return await self._host.call(function, self._target)

    async def get_versioned(self, key: Buffer) -> tuple[bytes | None, int]:
        """Return the value of `key` and its version, which `expect` takes. A missing key gives (None, 0)."""
        return cast("tuple[bytes | None, int]", await self._host.call(self._target.get_versioned, key))

    async def ttl(self, key: Buffer) -> int | None:
        """Return the milliseconds until `key` expires, or None if it does not. Raise NotFound if it is missing."""
        return cast("int | None", await self._host.call(self._target.ttl, key))

    async def popitem(self, *, sync: bool | None = None) -> tuple[bytes, bytes]:
        """Atomically delete the first key and return it with its value. Raise NotFound if there is none."""
        return cast("tuple[bytes, bytes]", await self._host.call(self._target.popitem, sync=sync))

    async def update(self, other: Any = (), /) -> None:
        """Store the items of a mapping or an iterable of pairs, in batches. Only `put_many` is atomic as a whole."""
        await self._host.call(self._target.update, other)

    @overload
    async def pop(self, key: Buffer, *, sync: bool | None = None) -> bytes: ...
    @overload
    async def pop(self, key: Buffer, default: D, *, sync: bool | None = None) -> bytes | D: ...
    async def pop(self, key: Buffer, default: Any = MISSING, *, sync: bool | None = None) -> Any:
        """Atomically delete `key` and return its value. If it is missing, return `default` or raise NotFound."""
        return await self._host.call(self._target.pop, key, default, sync=sync)

    async def setdefault(
        self, key: Buffer, default: Buffer | None = None, *, ttl: Ttl = None, sync: bool | None = None
    ) -> bytes:
        """Return the value of `key`. If it is missing, atomically store `default` with `ttl` and return that."""
        return cast(bytes, await self._host.call(self._target.setdefault, key, default, ttl=ttl, sync=sync))

    async def clear(self, *, sync: bool | None = None) -> None:
        """Delete every key atomically. The cost does not depend on their number."""
        await self._host.call(self._target.clear, sync=sync)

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

    async def delete(self, key: Buffer, *, expect: int | None = None, sync: bool | None = None) -> None:
        """Delete `key`, which need not exist. With `expect`, raise Conflict unless it has that version."""
        await self._host.call(self._target.delete, key, expect=expect, sync=sync)

    async def delete_range(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        *,
        prefix: Buffer | None = None,
        sync: bool | None = None,
    ) -> None:
        """Delete every key with start <= key < end, or with this prefix, atomically. None means no bound."""
        await self._host.call(self._target.delete_range, start, end, prefix=prefix, sync=sync)

    async def compact(self, start: bytes | None = None, end: bytes | None = None) -> None:
        """Rewrite the tables that overlap start <= key < end without overwritten, deleted and expired values."""
        await self._host.call(self._target.compact, start, end)

    async def put_many(self, pairs: Pairs, *, ttl: Ttl = None, atomic: bool = True, sync: bool | None = None) -> None:
        """Store all pairs atomically."""
        await self._host.call(self._target.put_many, pairs, ttl=ttl, sync=sync)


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
