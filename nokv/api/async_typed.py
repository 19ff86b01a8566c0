"""The asyncio form of `nokv.api.typed`, for directories and clusters.

The writes of an asyncio transaction are plain methods, while those of a store are coroutines. So there are two views,
`AsyncTyped` and `TransactionTyped`, and their base class has the methods that are awaited in both. Besides the private
methods that `view.py` lists, their handles have these:

    _checked_scan(begin)          begins a scan and the check of its time zones, which `begin(reader)` returns
    _check_zones(begin, writer)   sees to it that `writer` commits only if the check from `begin(reader)` passes
    _put_stream(pairs)            a `put_many` that reads an iterator on the event loop's thread
"""

from __future__ import annotations  # noqa: TID251 - public signatures name types that are imported on demand

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Literal, Protocol, Self, Unpack, cast, overload

from nokv.api.async_scans import DecodedScan
from nokv.api.changes import AsyncTypedWatcher
from nokv.api.derived import DONE, MISSING, Done
from nokv.api.encodings import NotesNeeded, with_notes
from nokv.api.index_views import AsyncIndexView
from nokv.api.questions import AsyncQuestions
from nokv.api.types import UNREAD, FamilyLike, Ttl
from nokv.api.view import INT_BYTES, Leading, View, updated_pairs

if TYPE_CHECKING:
    from nokv._ext.typed.rows import Range
    from nokv.api.options import (
        AddOptions,
        DeleteOptions,
        IncrementOptions,
        PutManyOptions,
        PutOptions,
        ScanOptions,
        TouchOptions,
        WriteOptions,
    )
    from nokv.api.schema.reading import Names, SummaryPlan


class _CollectsWrites(Protocol):
    """A transaction or a batch."""

    @property
    def put(self) -> object: ...


class _AsyncView[K, V](View[K, V], AsyncQuestions):
    """The methods that are awaited in a transaction too."""

    async def __aiter__(self) -> AsyncIterator[K]:
        async for key in self.scan(values=False):
            yield key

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
        return await self.raw._modify(self._codec.key_bytes(key), self._taking(key, default))

    async def popitem(self) -> tuple[K, V]:
        """Atomically delete the first key and return it with its value. Raise NotFound if there is none."""
        return cast("tuple[K, V]", await self.raw._modify(None, self._take_item))

    async def setdefault(self, key: K, default: Any = None, *, ttl: Ttl = None, ttl_ms: int | None = None) -> V:
        """Return the value of `key`. If it is missing, atomically store `default` and return that."""
        stored, change = self._codec.key_bytes(key), self._keeping(default, encodes_now=True)
        return cast(V, await self.raw._modify(stored, change, ttl=ttl, ttl_ms=ttl_ms))

    async def add(self, record: V, **options: Unpack[AddOptions]) -> K:
        """Store a new record in a declared family, and return its key. Raise Duplicate if that key exists.

        An `int` key that is 0 or None, or is not a field, gets the next free number."""
        declared = self._declaration("add")
        self._check_can_read("add")
        own_key, data = declared.prepared(record)
        while True:
            if (attempt := declared.attempt(own_key, data)) is None:
                await declared.numbers.reserve()
                continue
            key: K
            key, stored, change = attempt
            if await self._writes._modify(stored, change, **options):
                return key
            declared.check_retry(own_key)

    async def patch(self, key: K, /, **fields: Any) -> V:
        """Change these fields of a record atomically, and return it. It keeps its expiry. Raise NotFound."""
        return cast(V, await self._writes._modify(self._codec.key_bytes(key), self._patching(key, fields)))

    def index(self, name: str) -> AsyncIndexView[K, V]:
        """Return a read-only view of a declared family in the order of this index."""
        return AsyncIndexView(self, self._declaration("index").index(name))

    async def count(
        self, start: K | Leading | None = None, end: K | Leading | None = None, *, prefix: K | Leading | None = None
    ) -> int:
        """Return the number of keys with start <= key < end and this prefix. This scans them."""
        wanted = await self._checked_range(start, end, prefix, {})
        found: int = await self.raw.count(wanted.start, wanted.end, prefix=wanted.prefix)
        return found

    async def _checked_range(self, start: object, end: object, prefix: object, options: Mapping[str, Any]) -> Range:
        """Encode a range. Raise UsageError if it would compare datetimes with and without a time zone."""
        wanted = self._codec.range(start, end, prefix)
        if (check := self._zone_check(self.raw, wanted, options)) is not None:
            await check.run_async()
        return wanted

    def _scan(
        self, start: object, end: object, prefix: object, after: K | None, fields: Names | None, options: dict[str, Any]
    ) -> DecodedScan[Any]:
        decode = self._item_decoder(fields, options)
        return self._scan_of(self._codec.range(start, end, prefix, after), decode, options)

    async def _ask_stores(
        self, plan: SummaryPlan, start: Any, end: Any, prefix: Any, options: Mapping[str, Any]
    ) -> Any:
        if not self.raw._can_summarize:
            return None
        wanted = await self._checked_range(start, end, prefix, options)
        return await self.raw._summarize(plan, wanted.start, wanted.end, wanted.prefix, **options)

    def _stored_rows(self, start: Any, end: Any, prefix: Any, records: bool, options: Mapping[str, Any]) -> Any:
        return self._scan_of(self._codec.range(start, end, prefix), None, {**options, "values": records})

    def _scan_of(self, wanted: Range, decode: Callable[[Any], Any] | None, options: dict[str, Any]) -> DecodedScan[Any]:
        if self._zones is None:
            return DecodedScan(wanted.scan(self.raw, options), decode)
        check, scan = self.raw._checked_scan(
            lambda reader: (self._zone_check(reader, wanted, options), wanted.scan(reader, options))
        )
        return DecodedScan(scan, decode, check)

    # The rest of this class is generated by scripts/dev/gen_api.py. Do not edit it.
    @overload
    async def get(self, key: K) -> V | None: ...
    @overload
    async def get[D](self, key: K, default: V | D) -> V | D: ...
    async def get(self, key: K, default: Any = None) -> Any:
        """Return the value of `key`, or `default` if it is missing."""
        stored = self._codec.key_bytes(key)
        found = await self.raw.get(stored)
        try:
            return default if found is None else self._codec.value_at(stored, found)
        except NotesNeeded:
            return await with_notes(lambda: default if found is None else self._codec.value_at(stored, found))

    async def get_many(self, keys: Iterable[K]) -> list[V | None]:
        """Return the values of `keys` in their order, with None for a missing key. All come from one snapshot."""
        stored = self._codec.keys_bytes(keys)
        found = await self.raw.get_many(stored)
        try:
            return self._codec.values_at(stored, found)
        except NotesNeeded:
            return await with_notes(lambda: self._codec.values_at(stored, found))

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
        fields: None = None,
        **options: Unpack[ScanOptions],
    ) -> DecodedScan[tuple[K, V]]: ...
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
        fields: None = None,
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
        fields: None = None,
        **options: Unpack[ScanOptions],
    ) -> DecodedScan[V]: ...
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
        fields: Names,
        **options: Unpack[ScanOptions],
    ) -> DecodedScan[tuple[K, Any]]: ...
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
        fields: Names,
        **options: Unpack[ScanOptions],
    ) -> DecodedScan[Any]: ...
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
        fields: Names | None = None,
        **options: Unpack[ScanOptions],
    ) -> Any:
        """Iterate over the (key, value) pairs with start <= key < end and this prefix, as they are at the call.

        `after` continues behind that key, such as the last one of a page.
        `values=False` yields only keys, and `keys=False` only values.
        `fields` yields one field of each record, or a tuple of several, in its place."""
        view = self._chosen_by(options) if "family" in options else self
        passed = {"reverse": reverse, "limit": limit, "keys": keys, "values": values, **options}
        return view._scan(start, end, prefix, after, fields, passed)

    async def ttl(self, key: K) -> int | None:
        """Return the milliseconds until `key` expires, or None if it does not. Raise NotFound if it is missing."""
        found: int | None = await self.raw.ttl(self._codec.key_bytes(key))
        return found

    async def increment(self, key: K, by: V | int = 1, **options: Unpack[IncrementOptions]) -> V:
        """Add `by` to the number at `key`, and return the sum. A missing key counts as 0.

        `ttl` or `ttl_ms` applies only to a new counter. One that exists keeps its expiry."""
        if "family" in options:
            return await self._chosen_by(options).increment(key, by, **options)
        # Bytes that only look like an int must be refused before the family is noted to have ints.
        if self._codec.must_note and len(await self.raw.get(self.key_bytes(key), b"")) == INT_BYTES:
            await self.get(key)
        found: V = await self.raw.increment(self._codec.key_bytes(key), self._addition(by), **options)
        return found

    async def touch(self, key: K, **options: Unpack[TouchOptions]) -> bool:
        """Give `key` a new time to live, or none if neither is given. Return False if it is missing."""
        found: bool = await self.raw.touch(self._codec.key_bytes(key), **options)
        return found


class AsyncTyped[K, V](_AsyncView[K, V]):
    """The asyncio form of `Typed`, for a store, a family or a snapshot."""

    @overload
    def within(self, handle: _CollectsWrites) -> TransactionTyped[K, V]: ...  # type: ignore[overload-overlap]
    @overload
    def within(self, handle: object) -> AsyncTyped[K, V]: ...
    def within(self, handle: object) -> _AsyncView[K, V]:
        """Return this view, with its family and its types, as a transaction, a batch or a snapshot sees it."""
        return self._inside(AsyncTyped if getattr(handle, "_kind", None) == "snapshot" else TransactionTyped, handle)

    async def drop_index(self, name: str) -> None:
        """Remove an index with its entries. A later `declare` that names it builds it again."""
        await self._whole_declaration("drop_index").drop_index(name)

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
        encoded = self._pair_stream(pairs)
        await (self._writes.put_many if isinstance(encoded, list) else self._writes._put_stream)(encoded, **options)

    async def update(self, other: Any = (), /, **more: Any) -> None:
        """Store the items of a mapping or an iterable of pairs atomically."""
        await self.put_many(updated_pairs(other, more))

    async def family(self, name: str, **options: Any) -> AsyncTyped[K, V]:
        """Return a view of the family `name` with the same types."""
        family = self.raw.family(name, **options)  # A snapshot has nothing to wait for.
        return self._beside(await family if isinstance(family, Awaitable) else family)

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
        if not options:  # Passing on even none would take a tenth of the time.
            await self._writes.put(self._codec.key_bytes(key), self._codec.value_bytes(value))
            return None
        if "family" in options:
            return await self._chosen_by(options).put(key, value, **options)
        found: int | None = await self._writes.put(
            self._codec.key_bytes(key), self._codec.value_bytes(value), **options
        )
        return found

    async def delete(self, key: K, **options: Unpack[DeleteOptions]) -> None:
        """Delete `key`, which need not exist. With `expect`, raise Conflict unless it has that version."""
        await self.raw.delete(self._codec.key_bytes(key), **options)

    async def get_versioned(self, key: K) -> tuple[V | None, int]:
        """Return the value and its version, which `expect` takes. A missing key gives (None, 0)."""
        stored = self._codec.key_bytes(key)
        found = await self.raw.get_versioned(stored)
        try:
            return (None if found[0] is None else self._codec.value_at(stored, found[0]), found[1])
        except NotesNeeded:
            return await with_notes(
                lambda: (None if found[0] is None else self._codec.value_at(stored, found[0]), found[1])
            )

    async def delete_many(self, keys: Iterable[K], **options: Unpack[WriteOptions]) -> None:
        """Delete all these keys, or none. They need not exist."""
        await self.raw.delete_many(self._keys(keys), **options)


class TransactionTyped[K, V](_AsyncView[K, V]):
    """A typed view of an asyncio transaction. Its writes are collected at once, and need not be awaited."""

    def family(self, name: FamilyLike) -> TransactionTyped[K, V]:
        """Return a view of another family in the same transaction, with the same types."""
        return self._beside(self._whole().family(name))

    def delete_range(
        self,
        start: K | Leading | None = None,
        end: K | Leading | None = None,
        *,
        prefix: K | Leading | None = None,
        **options: Unpack[WriteOptions],
    ) -> Done:
        """Delete the keys that are in the range at the commit, except those that are put after this call."""
        wanted = self._codec.range(start, end, prefix)
        result: Done = DONE
        if self._zones is not None:  # first, because the deletion hides the keys
            result = self._reader._check_zones(lambda reader: self._zone_check(reader, wanted, options), self._whole())
        self.raw.delete_range(wanted.start, wanted.end, prefix=wanted.prefix, **options)
        return result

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
        if "family" in options:
            return self._chosen_by(options).put(key, value, **options)
        self._writes.put(self._codec.key_bytes(key), self._codec.value_bytes(value), **options)
        return DONE

    def put_many(self, pairs: Iterable[tuple[K, V]] | Mapping[K, V], **options: Unpack[PutManyOptions]) -> Done:
        """Store all pairs at the commit."""
        if "family" in options:
            return self._chosen_by(options).put_many(pairs, **options)
        self._writes.put_many(self._pairs(pairs, options), **options)
        return DONE

    def delete(self, key: K, **options: Unpack[DeleteOptions]) -> Done:
        """Delete `key` at the commit."""
        self.raw.delete(self._codec.key_bytes(key), **options)
        return DONE

    def delete_many(self, keys: Iterable[K], **options: Unpack[WriteOptions]) -> Done:
        """Delete these keys at the commit."""
        self.raw.delete_many(self._keys(keys), **options)
        return DONE
