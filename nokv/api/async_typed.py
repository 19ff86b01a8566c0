"""The asyncio form of `nokv.api.typed`, for directories and clusters.

The writes of an asyncio transaction are plain methods, while those of a store are coroutines. So there are two views,
`AsyncTyped` and `TransactionTyped`, and their base class has the methods that are awaited in both. The views of a
directory are subclasses of these two, in `nokv/aio/typed.py`.
"""

from __future__ import annotations  # noqa: TID251 - public signatures name types that are imported on demand

from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Literal, Protocol, Self, Unpack, cast, overload

from nokv.api.arguments import copied
from nokv.api.changes import AsyncTypedWatcher
from nokv.api.derived import DONE, MISSING, Done, TransactionHooks, popped
from nokv.api.typed import FamilyWithin, Leading, Range, View, is_batch, updated_pairs
from nokv.api.types import UNREAD, FamilyLike, Ttl
from nokv.errors import NotFound, UsageError

if TYPE_CHECKING:
    from nokv.api.options import (
        DeleteOptions,
        IncrementOptions,
        PutManyOptions,
        PutOptions,
        ScanOptions,
        TouchOptions,
        WriteOptions,
    )
    from nokv.api.zones import ZoneCheck


Step = Callable[[Any, Any], Awaitable[Any]]
"""A function of a transaction and a family."""


class _CollectsWrites(Protocol):
    """A transaction or a batch."""

    @property
    def put(self) -> object: ...


class _AsyncView[K, V](View[K, V]):
    """The methods that are awaited in a transaction too."""

    async def __aiter__(self) -> AsyncIterator[K]:
        async for key in self.raw.scan(values=False):
            yield self._codec.key_of(key)

    async def contains(self, key: K) -> bool:
        """Return True if there is a value under `key`."""
        stored = self._key_if_possible(key)
        return stored is not None and await self.raw.get(stored, UNREAD) is not UNREAD

    @overload
    async def pop(self, key: K) -> V: ...
    @overload
    async def pop[D](self, key: K, default: V | D) -> V | D: ...
    async def pop(self, key: K, default: Any = MISSING) -> Any:
        """Atomically delete `key` and return its value, or `default`. A value that cannot be decoded is not deleted."""
        stored = self._codec.key_bytes(key)

        async def take(txn: Any, **family: Any) -> Any:
            data = self._latest(stored, await txn.get(stored, **family))
            if data is None:
                return popped(key, value=None, default=default)
            value = self._codec.value_at(stored, data)
            txn.delete(stored, **family)
            return value

        return await self._atomically(take)

    async def popitem(self) -> tuple[K, V]:
        """Atomically delete the first key and return it with its value. Raise NotFound if there is none."""

        async def take(txn: Any, **family: Any) -> Any:
            # If another task has deleted the first key during the scan, the next one is tried.
            while first := await txn.scan(limit=1, **family).fetch(1):
                ((stored, data),) = first
                if (data := self._latest(stored, data)) is not None:
                    decoded = self._codec.pair_of((stored, data))  # first, so that a pair that cannot be decoded stays
                    txn.delete(stored, **family)
                    return decoded
            raise NotFound("there is no key left")

        return cast("tuple[K, V]", await self._atomically(take))

    async def setdefault(self, key: K, default: Any = None, *, ttl: Ttl = None, ttl_ms: int | None = None) -> V:
        """Return the value of `key`. If it is missing, atomically store `default` and return that."""
        stored = self._codec.key_bytes(key)
        try:
            encoded = copied(self._codec.value_bytes(default))  # now, because other tasks may change `default` later
        except UsageError:  # As in a blocking view, a default that cannot be stored matters only for a missing key.
            data = await self.raw.get(stored)
            if data is None:
                raise
            return self._codec.value_at(stored, data)
        data = await self.raw.setdefault(stored, encoded, ttl=ttl, ttl_ms=ttl_ms)
        return cast(V, default) if data is encoded else self._codec.value_at(stored, data)

    async def _atomically(self, step: Callable[..., Awaitable[Any]]) -> Any:
        """Await `step(transaction, family=...)`. By default the handle is a transaction, and knows its family."""
        return await step(self.raw)

    def _latest(self, _stored: bytes, data: bytes | None) -> bytes | None:
        """Return the `data` that a step has read for a key, or what another task has written there meanwhile."""
        return data

    async def count(
        self, start: K | Leading | None = None, end: K | Leading | None = None, *, prefix: K | Leading | None = None
    ) -> int:
        """Return the number of keys with start <= key < end and this prefix. This scans them."""
        wanted = await self._checked_range(start, end, prefix, {})
        found: int = await self.raw.count(wanted.start, wanted.end, prefix=wanted.prefix)
        return found

    async def _checked_range(self, start: object, end: object, prefix: object, options: Mapping[str, Any]) -> Range:
        """Encode a range. Raise UsageError if it would compare datetimes with and without a time zone."""
        wanted = self._range(start, end, prefix)
        if (check := self._zone_check(self.raw, wanted, options)) is not None:
            await check.run_async()
        return wanted

    def _scan(
        self, start: object, end: object, prefix: object, after: K | None, options: Mapping[str, Any]
    ) -> TypedScan[K, V]:
        decode, options = self._item_decoder(options)
        found, check = self._checked_scan(self._range(start, end, prefix, after), options)
        return TypedScan(found, decode, check)

    def _checked_scan(self, wanted: Range, options: Mapping[str, Any]) -> tuple[Any, ZoneCheck | None]:
        """Return the handle's scan, and the check that has to pass before its first item."""
        check = self._zone_check(self.raw, wanted, options)
        return wanted.scan(self.raw, options), check

    # The rest of this class is generated by scripts/dev/gen_api.py. Do not edit it.
    @overload
    async def get(self, key: K) -> V | None: ...
    @overload
    async def get[D](self, key: K, default: V | D) -> V | D: ...
    async def get(self, key: K, default: Any = None) -> Any:
        """Return the value of `key`, or `default` if it is missing."""
        stored = self._codec.key_bytes(key)
        found = await self.raw.get(stored)
        return default if found is None else self._codec.value_at(stored, found)

    async def get_many(self, keys: Iterable[K]) -> list[V | None]:
        """Return the values of `keys` in their order, with None for a missing key. All come from one snapshot."""
        stored = self._codec.keys_bytes(keys)
        found = await self.raw.get_many(stored)
        return self._codec.values_at(stored, found)

    @overload
    def scan(
        self,
        start: K | Leading | None = None,
        end: K | Leading | None = None,
        *,
        prefix: K | Leading | None = None,
        after: K | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: Literal[True] = True,
        values: Literal[True] = True,
        **options: Unpack[ScanOptions],
    ) -> TypedScan[K, V]: ...
    @overload
    def scan(
        self,
        start: K | Leading | None = None,
        end: K | Leading | None = None,
        *,
        prefix: K | Leading | None = None,
        after: K | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: Literal[True] = True,
        values: Literal[False],
        **options: Unpack[ScanOptions],
    ) -> DecodedScan[K]: ...
    @overload
    def scan(
        self,
        start: K | Leading | None = None,
        end: K | Leading | None = None,
        *,
        prefix: K | Leading | None = None,
        after: K | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: Literal[False],
        values: Literal[True] = True,
        **options: Unpack[ScanOptions],
    ) -> DecodedScan[V]: ...
    def scan(
        self,
        start: K | Leading | None = None,
        end: K | Leading | None = None,
        *,
        prefix: K | Leading | None = None,
        after: K | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: bool = True,
        values: bool = True,
        **options: Unpack[ScanOptions],
    ) -> Any:
        """Iterate over the (key, value) pairs with start <= key < end and this prefix, as they are at the call.

        `after` continues behind that key, such as the last one of a page.
        `values=False` yields only keys, and `keys=False` only values."""
        passed = dict(options, reverse=reverse, limit=limit, keys=keys, values=values)
        return self._scan(start, end, prefix, after, passed)

    async def ttl(self, key: K) -> int | None:
        """Return the milliseconds until `key` expires, or None if it does not. Raise NotFound if it is missing."""
        found: int | None = await self.raw.ttl(self._codec.key_bytes(key))
        return found

    async def increment(self, key: K, by: V | int = 1, **options: Unpack[IncrementOptions]) -> V:
        """Add `by` to the number at `key`, and return the sum. A missing key counts as 0.

        `ttl` or `ttl_ms` applies only to a new counter. One that exists keeps its expiry."""
        found: V = await self.raw.increment(self._codec.key_bytes(key), self._addition(by), **options)
        return found

    async def touch(self, key: K, **options: Unpack[TouchOptions]) -> bool:
        """Give `key` a new time to live, or none if neither is given. Return False if it is missing."""
        found: bool = await self.raw.touch(self._codec.key_bytes(key), **options)
        return found


class AsyncTyped[K, V](_AsyncView[K, V]):
    """The asyncio form of `Typed`, for a store, a family or a snapshot."""

    def __init__(self, raw: Any, key: Any, value: Any, *, atomically: Callable[[Step], Awaitable[Any]] | None) -> None:
        """`atomically(step)` runs a step in a new transaction, and commits. A snapshot does not have it."""
        super().__init__(raw, key, value)
        self._run_atomically = atomically

    async def _atomically(self, step: Callable[..., Awaitable[Any]]) -> Any:
        if self._run_atomically is None:
            return await super()._atomically(step)
        return await self._run_atomically(lambda txn, family: step(txn, family=family))

    def _view_of(self, handle: Any) -> Any:
        """Return the view of another handle with the same types."""
        key, value = self._kinds
        return handle.typed(key=key, value=value)

    @overload
    def within(self, handle: _CollectsWrites) -> TransactionTyped[K, V]: ...  # type: ignore[overload-overlap]
    @overload
    def within(self, handle: object) -> AsyncTyped[K, V]: ...
    def within(self, handle: object) -> _AsyncView[K, V]:
        """Return this view, with its family and its types, as a transaction, a batch or a snapshot sees it."""
        if is_batch(handle):
            return self._within_batch(handle)
        part = self._counterpart(handle)
        view = self._view_of(handle).family(self.raw) if isinstance(part, FamilyWithin) else self._view_of(part)
        return cast("_AsyncView[K, V]", view)

    def _within_batch(self, batch: Any) -> TransactionTyped[K, V]:
        raw = self._counterpart(batch)
        if not hasattr(batch, "typed"):  # a plain `WriteBatch`
            return TransactionTyped(raw, *self._kinds)
        # If the batch read the keys itself, it could conflict.
        return ClusterTransactionTyped(raw, *self._kinds, hooks=self._view_of(batch).hooks, reader=self.raw)

    async def delete_range(
        self,
        start: K | Leading | None = None,
        end: K | Leading | None = None,
        *,
        prefix: K | Leading | None = None,
        **options: Unpack[WriteOptions],
    ) -> None:
        """Delete every key with start <= key < end, or every key with this prefix."""
        wanted = await self._checked_range(start, end, prefix, options)
        await self.raw.delete_range(wanted.start, wanted.end, prefix=wanted.prefix, **options)

    async def clear(self, **options: Unpack[WriteOptions]) -> None:
        """Delete every key."""
        await self.raw.delete_range(prefix=b"", **options)

    async def put_many(self, pairs: Iterable[tuple[K, V]] | Mapping[K, V], **options: Unpack[PutManyOptions]) -> None:
        """Store all pairs, or none. Other tasks run while an iterator is being read."""
        await self._put_encoded(self._pair_stream(pairs), options)

    async def _put_encoded(self, pairs: Iterable[tuple[bytes, bytes]], options: Mapping[str, Any]) -> None:
        await self.raw.put_many(pairs, **options)

    async def update(self, other: Any = (), /, **more: Any) -> None:
        """Store the items of a mapping or an iterable of pairs atomically."""
        await self.put_many(updated_pairs(other, more))

    async def family(self, name: str, **options: Any) -> AsyncTyped[K, V]:
        """Return a view of the family `name` with the same types."""
        family = self.raw.family(name, **options)  # A snapshot has nothing to wait for.
        return cast("AsyncTyped[K, V]", self._view_of(await family if isinstance(family, Awaitable) else family))

    async def close(self) -> None:
        """Close the handle."""
        await self.raw.close()

    async def __aenter__(self) -> Self:
        await self.raw.__aenter__()
        return self

    async def __aexit__(self, *error: Any) -> None:
        await self.raw.__aexit__(*error)

    def watch(self, *, prefix: K | Leading | None = None, after: int | None = None) -> AsyncTypedWatcher[K, V]:
        """Return an iterator of the changes to keys with this prefix, in order, with decoded keys and values.

        It begins now, or `after` the `sequence` of an earlier watcher. It raises FellBehind if changes are gone."""
        wanted = self._watched_range(prefix)
        check = self._zone_check(self.raw, wanted, {})
        watcher = self.raw.watch(prefix=wanted.prefix or b"", after=after)
        return AsyncTypedWatcher(watcher, self._change_codec(), None if check is None else check.run_async)

    # The rest of this class is generated by scripts/dev/gen_api.py. Do not edit it.
    async def put(self, key: K, value: V, **options: Unpack[PutOptions]) -> int | None:
        """Store `value` under `key`. `ttl` (a `timedelta`) or `ttl_ms` makes it expire.

        With `expect`, raise Conflict unless the key has that version, and return the new version."""
        found: int | None = await self.raw.put(self._codec.key_bytes(key), self._codec.value_bytes(value), **options)
        return found

    async def delete(self, key: K, **options: Unpack[DeleteOptions]) -> None:
        """Delete `key`, which need not exist. With `expect`, raise Conflict unless it has that version."""
        await self.raw.delete(self._codec.key_bytes(key), **options)

    async def get_versioned(self, key: K) -> tuple[V | None, int]:
        """Return the value and its version, which `expect` takes. A missing key gives (None, 0)."""
        stored = self._codec.key_bytes(key)
        found = await self.raw.get_versioned(stored)
        return (None if found[0] is None else self._codec.value_at(stored, found[0]), found[1])

    async def delete_many(self, keys: Iterable[K], **options: Unpack[WriteOptions]) -> None:
        """Delete all these keys, or none. They need not exist."""
        await self.raw.delete_many(self._keys(keys), **options)


class TransactionTyped[K, V](_AsyncView[K, V]):
    """A typed view of an asyncio transaction. Its writes are collected at once, and need not be awaited."""

    def family(self, name: FamilyLike) -> TransactionTyped[K, V]:
        """Return a view of another family in the same transaction, with the same types."""
        return TransactionTyped(FamilyWithin.of(self.raw, name), *self._kinds)

    def delete_range(
        self,
        start: K | Leading | None = None,
        end: K | Leading | None = None,
        *,
        prefix: K | Leading | None = None,
        **options: Unpack[WriteOptions],
    ) -> Done:
        """Delete the keys that are in the range at the commit, except those that are put after this call."""
        wanted = self._range(start, end, prefix)
        result = self._require_zones(wanted, options)  # first, because the deletion hides the keys
        self.raw.delete_range(wanted.start, wanted.end, prefix=wanted.prefix, **options)
        return result

    def _require_zones(self, wanted: Range, options: Mapping[str, Any]) -> Done:
        """See to it that a range is deleted only if it passes the check of its time zones."""
        self._zone_check(None, wanted, options)  # This class cannot read, so it refuses a range that needs the check.
        return DONE

    def clear(self, **options: Unpack[WriteOptions]) -> Done:
        """Delete every key at the commit."""
        self.raw.delete_range(prefix=b"", **options)
        return DONE

    def update(self, other: Any = (), /, **more: Any) -> Done:
        """Store the items of a mapping or an iterable of pairs at the commit."""
        return self.put_many(updated_pairs(other, more))

    # The rest of this class is generated by scripts/dev/gen_api.py. Do not edit it.
    def put(self, key: K, value: V, **options: Unpack[PutOptions]) -> Done:
        """Store `value` under `key` at the commit. The transaction itself sees it at once."""
        self.raw.put(self._codec.key_bytes(key), self._codec.value_bytes(value), **options)
        return DONE

    def put_many(self, pairs: Iterable[tuple[K, V]] | Mapping[K, V], **options: Unpack[PutManyOptions]) -> Done:
        """Store all pairs at the commit."""
        self.raw.put_many(self._pairs(pairs, options), **options)
        return DONE

    def delete(self, key: K, **options: Unpack[DeleteOptions]) -> Done:
        """Delete `key` at the commit."""
        self.raw.delete(self._codec.key_bytes(key), **options)
        return DONE

    def delete_many(self, keys: Iterable[K], **options: Unpack[WriteOptions]) -> Done:
        """Delete these keys at the commit."""
        self.raw.delete_many(self._keys(keys), **options)
        return DONE


class ClusterTransactionTyped[K, V](TransactionTyped[K, V]):
    """A view of a transaction or a batch of a cluster, which several tasks may share.

    The ranges that it deletes are checked against the keys of `reader`, which by default is the transaction."""

    def __init__(self, raw: Any, key: Any, value: Any, *, hooks: TransactionHooks, reader: Any = None) -> None:
        super().__init__(raw, key, value)
        self.hooks = hooks
        self._reader = raw if reader is None else reader

    def family(self, name: FamilyLike) -> TransactionTyped[K, V]:
        """Return a view of another family in the same transaction, with the same types."""
        return ClusterTransactionTyped(FamilyWithin.of(self.raw, name), *self._kinds, hooks=self.hooks)

    def _latest(self, stored: bytes, data: bytes | None) -> bytes | None:
        return self.hooks.latest(stored, data, self.raw.family if isinstance(self.raw, FamilyWithin) else None)

    def _require_zones(self, wanted: Range, options: Mapping[str, Any]) -> Done:
        check = self._zone_check(self._reader, wanted, options)
        if check is None:
            return DONE
        self.hooks.check_at_commit(check.run_async)
        return _Checked(check)


class _Checked(Done):
    """The result of a call whose check runs at the commit, or earlier if the result is awaited."""

    def __init__(self, check: ZoneCheck) -> None:
        self._check = check

    def __await__(self) -> Generator[Any]:
        return self._check.run_async().__await__()


class DecodedScan[T](AsyncIterator[T]):
    """Decodes the items of a scan. It is not a generator, so it can be continued after a cancellation.

    An item that cannot be decoded raises, and the scan goes on with all the others."""

    def __init__(self, scan: Any, decode: Callable[[Any], T], check: ZoneCheck | None = None) -> None:
        self._scan = scan
        self._decode = decode
        self._check = check  # None once it has passed
        self._fetched: list[Any] = []  # the other items of a `fetch` that has met such an item

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        if self._check is not None:
            await self._check.run_async()
            self._check = None
        return self._decode(self._fetched.pop(0) if self._fetched else await anext(self._scan))

    async def fetch(self, count: int) -> list[T]:
        """Return the next `count` items, or fewer at the end of the scan."""
        if self._check is not None:
            await self._check.run_async()
            self._check = None
        self._fetched += await self._scan.fetch(max(count - len(self._fetched), 0))
        decoded: list[T] = []
        try:
            decoded.extend(map(self._decode, self._fetched[: max(count, 0)]))
        except Exception:
            del self._fetched[len(decoded)]
            raise
        del self._fetched[: len(decoded)]
        return decoded

    async def close(self) -> None:
        """Release what the scan holds."""
        self._check, self._fetched = None, []
        await self._scan.close()

    aclose = close

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.close()


class TypedScan[K, V](DecodedScan[tuple[K, V]]):
    """The scan of a view, which yields pairs by default."""
