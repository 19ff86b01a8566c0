"""The typed views of a directory for asyncio.

Each has a blocking view of the same data beside its asyncio handle. A method that reads and then writes runs that of
the blocking view, inline or on one thread, so that no other task can come in between.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, cast

from nokv._ext.db.inline import DEFERRED
from nokv.aio.beginning import PendingScan
from nokv.aio.scan import AsyncScan
from nokv.aio.threads import Host
from nokv.aio.transaction_calls import TransactionCalls
from nokv.api.async_typed import AsyncTyped, TransactionTyped
from nokv.api.derived import DONE, MISSING, Done
from nokv.api.typed import FamilyWithin, Range, Typed
from nokv.api.types import FamilyLike

if TYPE_CHECKING:
    from nokv._ext.read.scan import Scan
    from nokv.api.zones import ZoneCheck


def blocking_family(family: Any) -> FamilyLike:
    """Return the blocking handle of an asyncio family, by the attribute that a `WriteBatch` looks for too.

    Names, ids and blocking handles are returned as they are."""
    return cast(FamilyLike, getattr(family, "_family", family))


class DirectoryTyped[K, V](AsyncTyped[K, V]):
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
        stored = self._codec.key_bytes(key)
        found = self._host.try_write(self._blocking.pop, (stored,), key, default)
        if found is DEFERRED:
            # mypy matches a ParamSpec only with the first overload of `pop`.
            found = await self._host.write(stored, self._blocking.pop, key, default)  # type: ignore[call-arg]
        elif self._host.must_pause:
            await self._host.pause()
        return found

    async def popitem(self) -> tuple[K, V]:
        """Atomically delete the first key and return it with its value. Raise NotFound if there is none."""
        found: tuple[K, V] = self._host.try_write(self._blocking.popitem, ())
        if found is DEFERRED:
            found = await self._host.write(None, self._blocking.popitem)
        elif self._host.must_pause:
            await self._host.pause()
        return found

    async def _put_encoded(self, pairs: Iterable[tuple[bytes, bytes]], options: Mapping[str, Any]) -> None:
        # The handle's own `put_many` would read an iterator on another thread.
        put_many = self.raw.put_many if isinstance(pairs, list) or self._put_stream is None else self._put_stream
        await put_many(pairs, **options)

    def _checked_scan(self, wanted: Range, options: Mapping[str, Any]) -> tuple[Any, None]:
        """Check the time zones in the call that fetches the first items, which may save a thread switch."""
        if self._zones is None:
            return wanted.scan(self.raw, options), None
        source = self._host.try_begin(self._begin_checked, wanted, options)
        if source is DEFERRED:
            source = PendingScan(self._host.begin(self._begin_checked, wanted, options))
        return AsyncScan(self._host, source), None

    def _begin_checked(self, wanted: Range, options: Mapping[str, Any]) -> Scan[Any] | _CheckedScan:
        check = self._zone_check(self._blocking.raw, wanted, options)
        scan: Scan[Any] = wanted.scan(self._blocking.raw, options)
        return scan if check is None else _CheckedScan(scan, check)

    def _within_batch(self, batch: Any) -> TransactionTyped[K, V]:
        blocking = self._blocking.within(batch)
        raw = self._counterpart(batch)
        return DirectoryTransactionTyped(raw, *self._kinds, blocking=blocking, calls=TransactionCalls(self._host))


class _CheckedScan:
    """A blocking scan that gives no item before the check of its time zones has passed."""

    def __init__(self, scan: Scan[Any], check: ZoneCheck) -> None:
        self._scan = scan
        self._check = check
        self.close = scan.close

    def fetch(self, count: int) -> list[Any]:
        self._check.run()
        return self._scan.fetch(count)

    def _next_chunk(self) -> tuple[list[Any], bool]:
        self._check.run()
        return self._scan._next_chunk()


class DirectoryTransactionTyped[K, V](TransactionTyped[K, V]):
    """A view of a transaction or a batch."""

    def __init__(self, raw: Any, key: Any, value: Any, *, blocking: Typed[K, V], calls: TransactionCalls) -> None:
        super().__init__(raw, key, value)
        self._blocking = blocking
        self._calls = calls

    def family(self, name: FamilyLike) -> TransactionTyped[K, V]:
        """Return a view of another family in the same transaction, with the same types."""
        blocking = self._blocking.family(cast(str, blocking_family(name)))
        raw = FamilyWithin.of(self.raw, name)
        return DirectoryTransactionTyped(raw, *self._kinds, blocking=blocking, calls=self._calls)

    async def pop(self, key: K, default: Any = MISSING) -> Any:
        """Delete `key` and return its value, or `default`. A value that cannot be decoded is not deleted."""
        return await self._calls.change(self._family(), self._codec.key_bytes(key), self._blocking.pop, key, default)

    async def popitem(self) -> tuple[K, V]:
        """Delete the first key and return it with its value. Raise NotFound if there is none."""
        return await self._calls.change(self._family(), None, self._blocking.popitem)

    def _family(self) -> FamilyLike:
        raw = self._blocking.raw
        return cast(FamilyLike, raw.family) if isinstance(raw, FamilyWithin) else None

    def delete_range(self, start: Any = None, end: Any = None, *, prefix: Any = None, **options: Any) -> Done:
        """Delete the keys that are in the range at the commit, except those that are put after this call.

        The call need not be awaited, so the seek that checks a datetime in a bound is made on the event loop."""
        if "family" in options:
            options["family"] = blocking_family(options["family"])
        self._calls.locked(self._blocking.delete_range, start, end, prefix=prefix, **options)
        return DONE
