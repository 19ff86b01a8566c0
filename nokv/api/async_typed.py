"""The asyncio form of `nokv.api.typed`, for directories and clusters."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Protocol, Self, TypeVar, Unpack, cast, overload

from nokv.api.derived import DONE, MISSING, Done, popped
from nokv.api.typed import Leading, Typed, View
from nokv.api.types import UNREAD, Ttl
from nokv.errors import NotFound

if TYPE_CHECKING:
    from nokv.api.options import DeleteOptions, PutManyOptions, PutOptions, ScanOptions, WriteOptions

__all__ = ["AsyncTyped", "TransactionTyped"]

K = TypeVar("K")
V = TypeVar("V")
D = TypeVar("D")


class _CollectsWrites(Protocol):
    """A transaction or a batch."""

    @property
    def put(self) -> object: ...


class _AsyncView(View[K, V]):
    """The methods that are awaited in a transaction too."""

    @overload
    async def get(self, key: K) -> V | None: ...
    @overload
    async def get(self, key: K, default: V | D) -> V | D: ...
    async def get(self, key: K, default: Any = None) -> Any:
        """Return the value of `key`, or `default` if it is missing."""
        return self._value_or(await self.raw.get(self.key_bytes(key)), default)

    async def get_many(self, keys: Iterable[K]) -> list[V | None]:
        """Return the values of `keys` in their order, with None for a missing key."""
        return [self._value_or(data, None) for data in await self.raw.get_many([self.key_bytes(key) for key in keys])]

    def scan(
        self,
        start: K | Leading | None = None,
        end: K | Leading | None = None,
        *,
        prefix: K | Leading | None = None,
        reverse: bool = False,
        limit: int | None = None,
        **options: Unpack[ScanOptions],
    ) -> TypedScan[K, V]:
        """Iterate over the pairs with start <= key < end and this prefix, in the order of the keys."""
        return TypedScan(
            self.raw.scan(**self._range(start, end, prefix), reverse=reverse, limit=limit, **options), self
        )

    async def __aiter__(self) -> AsyncIterator[K]:
        async for key in self.raw.scan(values=False):
            yield self._key_of(key)

    async def contains(self, key: K) -> bool:
        """Return True if there is a value under `key`."""
        return await self.raw.get(self.key_bytes(key), UNREAD) is not UNREAD

    async def count(
        self, start: K | Leading | None = None, end: K | Leading | None = None, *, prefix: K | Leading | None = None
    ) -> int:
        """Return the number of keys in start <= key < end, or with this prefix, by scanning."""
        return int(await self.raw.count(**self._range(start, end, prefix)))

    async def ttl(self, key: K) -> int | None:
        """Return the milliseconds until `key` expires, or None if it does not. Raise NotFound if it is missing."""
        return cast("int | None", await self.raw.ttl(self.key_bytes(key)))

    @overload
    async def pop(self, key: K) -> V: ...
    @overload
    async def pop(self, key: K, default: V | D) -> V | D: ...
    async def pop(self, key: K, default: Any = MISSING) -> Any:
        """Atomically delete `key` and return its value, or `default`. A value that cannot be decoded is not deleted."""
        stored = self.key_bytes(key)

        async def take(txn: Any, family: Any) -> Any:
            data = await txn.get(stored, family=family)
            if data is None:
                return popped(key, None, default)
            value = self.value_of(data)
            txn.delete(stored, family=family)
            return value

        return await self._atomically(take, lambda view: view.pop(key, default))

    async def popitem(self) -> tuple[K, V]:
        """Atomically delete the first key and return it with its value. Raise NotFound if there is none."""

        async def take(txn: Any, family: Any) -> Any:
            for pair in await txn.scan(limit=1, family=family).fetch(1):
                decoded = self.pair_of(pair)
                txn.delete(pair[0], family=family)
                return decoded
            raise NotFound("there is no key left")

        return cast("tuple[K, V]", await self._atomically(take, Typed.popitem))

    async def setdefault(self, key: K, default: Any = None, *, ttl: Ttl = None) -> V:
        """Return the value of `key`. If it is missing, atomically store `default` and return that."""
        stored = self.key_bytes(key)

        async def keep(txn: Any, family: Any) -> Any:
            data = await txn.get(stored, family=family)
            if data is not None:
                return self.value_of(data)
            txn.put(stored, self.value_bytes(default), ttl=ttl, family=family)
            return default

        return cast(V, await self._atomically(keep, lambda view: view.setdefault(key, default, ttl=ttl)))

    async def _atomically(self, step: Callable[[Any, Any], Awaitable[Any]], blocking: Callable[[Any], Any]) -> Any:
        """Run `step` in a transaction of a cluster. A directory runs `blocking` instead, with one thread switch."""
        if hasattr(self.raw, "_blocking"):
            return await self.raw._blocking(lambda raw: blocking(self._over(raw)))
        return await (self.raw._atomically(step) if hasattr(self.raw, "_atomically") else step(self.raw, None))

    def _over(self, raw: Any) -> Typed[K, V]:
        return Typed(raw, *self._kinds)


class AsyncTyped(_AsyncView[K, V]):
    """The asyncio form of `Typed`, for a store, a family or a snapshot."""

    @overload
    def within(self, handle: _CollectsWrites) -> TransactionTyped[K, V]: ...  # type: ignore[overload-overlap]
    @overload
    def within(self, handle: object) -> AsyncTyped[K, V]: ...
    def within(self, handle: object) -> _AsyncView[K, V]:
        """Return this view, with its family and its types, as a transaction, a batch or a snapshot sees it."""
        if hasattr(handle, "put"):
            return TransactionTyped(self._counterpart(handle), *self._kinds)
        return AsyncTyped(self._counterpart(handle), *self._kinds)

    async def get_versioned(self, key: K) -> tuple[V | None, int]:
        """Return the value of `key` and its version, which `expect` takes. A missing key gives (None, 0)."""
        data, version = await self.raw.get_versioned(self.key_bytes(key))
        return self._value_or(data, None), version

    async def put(self, key: K, value: V, **options: Unpack[PutOptions]) -> int | None:
        """Store `value` under `key`. See `DB.put` for `ttl` and `expect`."""
        return cast("int | None", await self.raw.put(self.key_bytes(key), self.value_bytes(value), **options))

    async def put_many(self, pairs: Iterable[tuple[K, V]] | Mapping[K, V], **options: Unpack[PutManyOptions]) -> None:
        """Store all pairs, or none."""
        await self.raw.put_many(self._pairs(pairs), **options)

    async def delete(self, key: K, **options: Unpack[DeleteOptions]) -> None:
        """Delete `key`, which need not exist."""
        await self.raw.delete(self.key_bytes(key), **options)

    async def delete_range(
        self,
        start: K | Leading | None = None,
        end: K | Leading | None = None,
        *,
        prefix: K | Leading | None = None,
        **options: Unpack[WriteOptions],
    ) -> None:
        """Delete every key with start <= key < end, or with this prefix. None means no bound."""
        await self.raw.delete_range(**self._range(start, end, prefix), **options)

    async def clear(self, **options: Unpack[WriteOptions]) -> None:
        """Delete every key."""
        await self.raw.delete_range(None, None, **options)


class TransactionTyped(_AsyncView[K, V]):
    """A typed view of an asyncio transaction. Its writes are collected at once, and need not be awaited."""

    def put(self, key: K, value: V, **options: Unpack[PutOptions]) -> Done:
        """Store `value` under `key` at the commit."""
        self.raw.put(self.key_bytes(key), self.value_bytes(value), **options)
        return DONE

    def put_many(self, pairs: Iterable[tuple[K, V]] | Mapping[K, V], **options: Unpack[PutManyOptions]) -> Done:
        """Store all pairs at the commit."""
        self.raw.put_many(self._pairs(pairs), **options)
        return DONE

    def delete(self, key: K, **options: Unpack[DeleteOptions]) -> Done:
        """Delete `key` at the commit."""
        self.raw.delete(self.key_bytes(key), **options)
        return DONE

    def delete_range(
        self,
        start: K | Leading | None = None,
        end: K | Leading | None = None,
        *,
        prefix: K | Leading | None = None,
        **options: Unpack[WriteOptions],
    ) -> Done:
        """Delete every key with start <= key < end, or with this prefix, at the commit."""
        self.raw.delete_range(**self._range(start, end, prefix), **options)
        return DONE

    def clear(self, **options: Unpack[WriteOptions]) -> Done:
        """Delete every key at the commit."""
        return self.delete_range(**options)


class TypedScan(AsyncIterator[tuple[K, V]]):
    """Decodes the pairs of a scan. It is not a generator, so it can be continued after a cancellation."""

    def __init__(self, scan: Any, codec: View[K, V]) -> None:
        self._scan = scan
        self._codec = codec

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> tuple[K, V]:
        return self._codec.pair_of(await anext(self._scan))

    async def fetch(self, count: int) -> list[tuple[K, V]]:
        """Return the next `count` pairs, or fewer at the end of the scan."""
        return [self._codec.pair_of(pair) for pair in await self._scan.fetch(count)]

    async def close(self) -> None:
        """Release what the scan holds."""
        await self._scan.close()

    aclose = close

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.close()
