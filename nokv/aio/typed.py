"""Text, numbers and objects instead of bytes, awaited: `db.typed(key=str, value=json)` of `nokv.aio`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Generator, Iterable
from typing import Any

from nokv.engine.typed import Typed
from nokv.errors import NotFound

__all__ = ["AsyncTyped", "TransactionTyped"]


class AsyncTyped:
    """The verbs of an asyncio handle with other keys and values than bytes. `raw` is the handle itself."""

    def __init__(self, raw: Any, key: Any, value: Any) -> None:
        self.raw = raw
        self._codec: Typed[Any, Any] = Typed(None, key, value)
        self._blocking = getattr(raw, "_blocking", None)  # of a directory: runs a function of the blocking handle

    async def get(self, key: Any, default: Any = None) -> Any:
        """The value under `key`, or `default`."""
        data = await self.raw.get(self._codec.key_bytes(key))
        return default if data is None else self._codec.value_of(data)

    async def get_many(self, keys: Iterable[Any]) -> list[Any]:
        """Values in the order of the keys, None where there is none."""
        found = await self.raw.get_many([self._codec.key_bytes(key) for key in keys])
        return [None if data is None else self._codec.value_of(data) for data in found]

    async def get_versioned(self, key: Any) -> tuple[Any, int]:
        """(value, version); (None, 0) if there is no value. In a cluster."""
        data, version = await self.raw.get_versioned(self._codec.key_bytes(key))
        return None if data is None else self._codec.value_of(data), version

    async def put(self, key: Any, value: Any, **options: Any) -> Any:
        """Store `value` under `key`. `ttl` in milliseconds, or a `timedelta`. With `expect=` the new version."""
        return await self.raw.put(self._codec.key_bytes(key), self._codec.value_bytes(value), **options)

    async def put_many(self, pairs: Iterable[tuple[Any, Any]] | dict[Any, Any], **options: Any) -> None:
        """Store all pairs, or none."""
        items = pairs.items() if isinstance(pairs, dict) else pairs
        encoded = [(self._codec.key_bytes(key), self._codec.value_bytes(value)) for key, value in items]
        await self.raw.put_many(encoded, **options)

    async def delete(self, key: Any, **options: Any) -> None:
        """Forget `key`, which need not exist."""
        await self.raw.delete(self._codec.key_bytes(key), **options)

    def _range(self, start: Any, end: Any, prefix: Any) -> dict[str, bytes | None]:
        bounds = {"start": start, "end": end, "prefix": prefix}
        return {name: None if bound is None else self._codec.key_bytes(bound) for name, bound in bounds.items()}

    def scan(
        self, start: Any = None, end: Any = None, *, prefix: Any = None, **options: Any
    ) -> AsyncIterator[tuple[Any, Any]]:
        """Pairs in key order, over the view that the handle's own `scan` has."""
        return TypedScan(self.raw.scan(**self._range(start, end, prefix), **options), self._codec)

    async def __aiter__(self) -> AsyncIterator[Any]:
        async for key, _ in self.scan():
            yield key

    async def contains(self, key: Any) -> bool:
        """Return True if there is a value under `key`."""
        return await self.raw.get(self._codec.key_bytes(key)) is not None

    async def count(self, start: Any = None, end: Any = None, *, prefix: Any = None) -> int:
        """Return the number of keys in start <= key < end, or with this prefix, by scanning."""
        return int(await self.raw.count(**self._range(start, end, prefix)))

    async def delete_range(self, start: Any = None, end: Any = None, *, prefix: Any = None, **options: Any) -> None:
        """Forget every key in start <= key < end (None: open), or with this prefix."""
        await self.raw.delete_range(**self._range(start, end, prefix), **options)

    async def clear(self, **options: Any) -> None:
        """Delete every key."""
        await self.raw.delete_range(None, None, **options)

    async def pop(self, key: Any, *default: Any) -> Any:
        """Forget `key`; the value that was under it, or the default: without one, NotFound (a KeyError). Atomic."""
        if self._blocking is not None:
            return await self._blocking(lambda raw: self._over(raw).pop(key, *default))
        data = await self.raw.pop(self._codec.key_bytes(key), None)
        if data is None and not default:
            raise NotFound(f"no key {key!r}")
        return default[0] if data is None else self._codec.value_of(data)

    async def popitem(self) -> tuple[Any, Any]:
        """Forget the first key, and return it with its value. Atomic. NotFound if there is none."""
        if self._blocking is None:
            return self._codec.pair_of(await self.raw.popitem())
        pair: tuple[Any, Any] = await self._blocking(lambda raw: self._over(raw).popitem())
        return pair

    async def setdefault(self, key: Any, default: Any = None) -> Any:
        """The value under `key`; if there is none, `default`, which is then stored. Atomic."""
        if self._blocking is not None:
            return await self._blocking(lambda raw: self._over(raw).setdefault(key, default))
        stored = await self.raw.setdefault(self._codec.key_bytes(key), self._codec.value_bytes(default))
        return self._codec.value_of(stored)

    def _over(self, raw: Any) -> Typed[Any, Any]:
        return Typed(raw, *self._codec._kinds)


class TransactionTyped(AsyncTyped):
    """Over a transaction of a directory. As there, a write is collected at once. Its result may be awaited, or not."""

    def put(self, key: Any, value: Any, **options: Any) -> Any:
        return _Done(self._over(self.raw).put(key, value, **options))

    def put_many(self, pairs: Iterable[tuple[Any, Any]] | dict[Any, Any], **options: Any) -> Any:
        self._over(self.raw).put_many(pairs, **options)
        return _Done(None)

    def delete(self, key: Any, **options: Any) -> Any:
        self._over(self.raw).delete(key, **options)
        return _Done(None)

    def delete_range(self, start: Any = None, end: Any = None, *, prefix: Any = None, **options: Any) -> Any:
        self._over(self.raw).delete_range(start, end, prefix=prefix, **options)
        return _Done(None)

    def clear(self, **options: Any) -> Any:
        return self.delete_range(**options)


class _Done:
    """An awaitable whose work is done. Unlike a coroutine, it need not be awaited."""

    def __init__(self, result: Any) -> None:
        self._result = result

    def __await__(self) -> Generator[None, None, Any]:
        yield from ()
        return self._result


class TypedScan:
    """Decodes the pairs of a scan. It is no generator, so it can be continued after a cancellation."""

    def __init__(self, scan: Any, codec: Typed[Any, Any]) -> None:
        self._scan = scan
        self._codec = codec

    def __aiter__(self) -> TypedScan:
        return self

    async def __anext__(self) -> tuple[Any, Any]:
        return self._codec.pair_of(await anext(self._scan))

    async def close(self) -> None:
        """Release what the scan holds."""
        await (self._scan.aclose() if hasattr(self._scan, "aclose") else self._scan.close())

    aclose = close

    async def __aenter__(self) -> TypedScan:
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.close()
