"""The typed views of a directory for asyncio.

Each has a blocking view of the same data beside its asyncio handle. A method that reads and then writes runs that of
the blocking view on one thread, so that no other task can come in between, and it costs one thread switch.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, TypeVar, cast

from nokv.aio.scan import AsyncScan
from nokv.aio.threads import Host
from nokv.api.async_typed import AsyncTyped, TransactionTyped
from nokv.api.derived import DONE, MISSING, Done
from nokv.api.typed import FamilyWithin, Range, Typed
from nokv.api.types import FamilyLike

__all__ = ["DirectoryTransactionTyped", "DirectoryTyped", "blocking_family"]

K = TypeVar("K")
V = TypeVar("V")


def blocking_family(family: Any) -> FamilyLike:
    """Return the blocking handle of an asyncio family, by the attribute that a `WriteBatch` looks for too.

    Names, ids and blocking handles are returned as they are."""
    return cast(FamilyLike, getattr(family, "_family", family))


class DirectoryTyped(AsyncTyped[K, V]):
    """A view of a directory, a family or a snapshot.

    `put_stream` is a `put_many` that reads its pairs on the event loop's thread. A snapshot has none."""

    def __init__(
        self,
        raw: Any,
        key: Any,
        value: Any,
        *,
        host: Host,
        target: Any,
        put_stream: Callable[..., Awaitable[None]] | None,
    ) -> None:
        super().__init__(raw, key, value, atomically=None)
        self._host = host
        self._blocking: Typed[K, V] = target.typed(key=key, value=value)
        self._put_stream = put_stream

    async def pop(self, key: K, default: Any = MISSING) -> Any:
        """Atomically delete `key` and return its value, or `default`. A value that cannot be decoded is not deleted."""
        return await self._host.call(self._blocking.pop, key, default)

    async def popitem(self) -> tuple[K, V]:
        """Atomically delete the first key and return it with its value. Raise NotFound if there is none."""
        return await self._host.call(self._blocking.popitem)

    async def _put_encoded(self, pairs: Iterable[tuple[bytes, bytes]], options: Mapping[str, Any]) -> None:
        # The handle's own `put_many` would read an iterator on another thread.
        put_many = self.raw.put_many if isinstance(pairs, list) or self._put_stream is None else self._put_stream
        await put_many(pairs, **options)

    def _checked_scan(self, wanted: Range, options: Mapping[str, Any]) -> tuple[Any, None]:
        """Check the time zones in the call that fetches the first items, which may save a thread switch."""
        check = self._zone_check(self._blocking.raw, wanted, options)
        if check is None:
            return wanted.scan(self.raw, options), None
        found = wanted.scan(self._blocking.raw, options)

        def fetch(count: int) -> list[Any]:
            check.run()
            return cast("list[Any]", found.fetch(count))

        def fetch_inline() -> tuple[list[Any], bool]:
            check.run()
            return cast("tuple[list[Any], bool]", found._next_chunk())

        return AsyncScan(self._host, fetch, found.close, fetch_inline), None

    def _within_batch(self, batch: Any) -> TransactionTyped[K, V]:
        blocking = self._blocking.within(batch)
        raw = self._counterpart(batch)
        return DirectoryTransactionTyped(raw, *self._kinds, host=self._host, blocking=blocking, locked=_call)


class DirectoryTransactionTyped(TransactionTyped[K, V]):
    """A view of a transaction or a batch. `locked(function, ...)` calls a function while no other call of it runs."""

    def __init__(
        self, raw: Any, key: Any, value: Any, *, host: Host, blocking: Typed[K, V], locked: Callable[..., Any]
    ) -> None:
        super().__init__(raw, key, value)
        self._host = host
        self._blocking = blocking
        self._locked = locked

    def family(self, name: FamilyLike) -> TransactionTyped[K, V]:
        """Return a view of another family in the same transaction, with the same types."""
        blocking = self._blocking.family(cast(str, blocking_family(name)))
        raw = FamilyWithin.of(self.raw, name)
        return DirectoryTransactionTyped(raw, *self._kinds, host=self._host, blocking=blocking, locked=self._locked)

    async def pop(self, key: K, default: Any = MISSING) -> Any:
        """Delete `key` and return its value, or `default`. A value that cannot be decoded is not deleted."""
        return await self._host.call(self._locked, self._blocking.pop, key, default)

    async def popitem(self) -> tuple[K, V]:
        """Delete the first key and return it with its value. Raise NotFound if there is none."""
        return cast("tuple[K, V]", await self._host.call(self._locked, self._blocking.popitem))

    def delete_range(self, start: Any = None, end: Any = None, *, prefix: Any = None, **options: Any) -> Done:
        """Delete the keys that are in the range at the commit, except those that are put after this call.

        The call need not be awaited, so the seek that checks a datetime in a bound is made on the event loop."""
        if "family" in options:
            options["family"] = blocking_family(options["family"])
        self._locked(self._blocking.delete_range, start, end, prefix=prefix, **options)
        return DONE


def _call(function: Callable[..., Any], *args: Any, **options: Any) -> Any:
    return function(*args, **options)
