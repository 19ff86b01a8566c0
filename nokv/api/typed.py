"""Views of a store with text, numbers, tuples or objects instead of bytes: `db.typed(key=(str, int), value=Order)`.

This file has the blocking view. `view.py` explains how views work, and `async_typed.py` has those of asyncio.
"""

from __future__ import annotations  # noqa: TID251 - public signatures name types that are imported on demand

import importlib
from collections.abc import Callable, ItemsView, Iterable, Iterator, KeysView, Mapping, MutableMapping, ValuesView
from types import ModuleType
from typing import TYPE_CHECKING, Any, Literal, Self, Unpack, cast, overload

from nokv._ext.typed.scans import WrappedScan
from nokv.api.derived import MISSING
from nokv.api.index_views import IndexView
from nokv.api.merging import CopyableKeys, copies, drop_copy, pair_for_copy
from nokv.api.questions import Questions
from nokv.api.types import UNREAD, Ttl
from nokv.api.view import INT_BYTES, Leading, View, updated_pairs
from nokv.errors import NotFound

if TYPE_CHECKING:
    from nokv._ext.typed.rows import Range
    from nokv.api.changes import TypedWatcher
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


def _restored(make_view: Callable[..., Typed[Any, Any]], *kinds: Any) -> Typed[Any, Any]:
    """Unpickle a view. A kind in a list is the name of a module."""
    key, value = (importlib.import_module(kind[0]) if isinstance(kind, list) else kind for kind in kinds)
    return make_view(key=key, value=value)


class _Items[K, V](ItemsView[K, V]):
    __slots__ = ("_has_item",)
    _mapping: Typed[K, V]

    def __init__(self, view: Typed[K, V], has_item: Callable[[object, object], bool]) -> None:
        super().__init__(view)
        self._has_item = has_item

    def __iter__(self) -> Iterator[tuple[K, V]]:
        return self._mapping.scan()

    def __contains__(self, item: object) -> bool:
        if not isinstance(item, tuple) or len(item) != 2:
            return False
        key, value = item
        return self._has_item(key, value)


class _Values[V](ValuesView[V]):
    __slots__ = ()
    _mapping: Typed[Any, V]

    def __iter__(self) -> Iterator[V]:
        return (value for _, value in self._mapping.scan())


class Typed[K, V](View[K, V], Questions, MutableMapping[K, V]):
    """A database, family, snapshot or transaction with keys of K and values of V. `raw` is the handle itself.

    The `prefix`, `start` and `end` of a range may be the first parts of a composite key, such as `("ada",)`. Further
    options, such as `sync` and `timeout_s`, go to the handle."""

    def __reduce__(self) -> Any:
        """Pickle the view with its handle. A module such as `json` is pickled by its name."""
        make_view, kinds = self.raw.typed, self._codecs.kinds
        if self._declared is not None and self.raw._kind == "family":
            make_view, kinds = self._declared.repetition()
        return _restored, (make_view, *([kind.__name__] if isinstance(kind, ModuleType) else kind for kind in kinds))

    def within(self, handle: object) -> Typed[K, V]:
        """Return this view, with its family and its types, as a transaction, a batch or a snapshot sees it."""
        return self._inside(Typed, handle)

    def family(self, name: str, **options: Any) -> Typed[K, V]:
        """Return a view of the family `name` with the same types."""
        if self.raw._kind in ("transaction", "batch"):  # These take no options, and create no family.
            return self._beside(self._whole().family(name))
        return self._beside(self.raw.family(name, **options))

    def add(self, record: V, **options: Unpack[AddOptions]) -> K:
        """Store a new record in a declared family, and return its key. Raise Duplicate if that key exists.

        An `int` key that is 0 or None, or is not a field, gets the next free number."""
        declared = self._declaration("add")
        self._check_can_read("add")
        own_key, data = declared.prepared(record)
        while True:
            if (attempt := declared.attempt(own_key, data)) is None:
                declared.numbers.reserve_blocking()
                continue
            key: K
            key, stored, change = attempt
            if self._writes._modify(stored, change, **options):
                return key
            declared.check_retry(own_key)

    def patch(self, key: K, /, **fields: Any) -> V:
        """Change these fields of a record atomically, and return it. It keeps its expiry. Raise NotFound."""
        return cast(V, self._writes._modify(self._codec.key_bytes(key), self._patching(key, fields)))

    def index(self, name: str) -> IndexView[K, V]:
        """Return a read-only view of a declared family in the order of this index."""
        return IndexView(self, self._declaration("index").index(name))

    def drop_index(self, name: str) -> None:
        """Remove an index with its entries. A later `declare` that names it builds it again."""
        from nokv.api.schema.driving import finish

        finish(self._whole_declaration("drop_index").drop_index(name))

    def _checked_range(self, start: object, end: object, prefix: object, options: Mapping[str, Any]) -> Range:
        """Encode a range. Raise UsageError if it would compare datetimes with and without a time zone."""
        wanted = self._codec.range(start, end, prefix)
        if (check := self._zone_check(self._reader, wanted, options)) is not None:
            check.run()
        return wanted

    def _scan(
        self, start: object, end: object, prefix: object, after: K | None, fields: Names | None, options: dict[str, Any]
    ) -> WrappedScan[Any]:
        decode = self._item_decoder(fields, options)
        found = self._blocking_scan(self._codec.range(start, end, prefix, after), options, self.raw)
        return WrappedScan(iter(found), found, decode)

    def _ask_stores(self, plan: SummaryPlan, start: Any, end: Any, prefix: Any, options: Mapping[str, Any]) -> Any:
        if not self.raw._can_summarize:
            return None
        wanted = self._checked_range(start, end, prefix, options)
        return self.raw._summarize(plan, wanted.start, wanted.end, wanted.prefix, **options)

    def count(
        self, start: K | Leading | None = None, end: K | Leading | None = None, *, prefix: K | Leading | None = None
    ) -> int:
        """Return the number of keys with start <= key < end and this prefix. This scans them."""
        wanted = self._checked_range(start, end, prefix, {})
        found: int = self.raw.count(wanted.start, wanted.end, prefix=wanted.prefix)
        return found

    def delete_range(
        self,
        start: K | Leading | None = None,
        end: K | Leading | None = None,
        *,
        prefix: K | Leading | None = None,
        **options: Unpack[WriteOptions],
    ) -> None:
        """Delete every key with start <= key < end, or every key with this prefix."""
        wanted = self._checked_range(start, end, prefix, options)
        self.raw.delete_range(wanted.start, wanted.end, prefix=wanted.prefix, **options)

    def clear(self) -> None:
        """Delete every key, as the handle's `clear` does."""
        self.raw.delete_range(prefix=b"")  # A batch has this too, while its `clear` discards its writes.

    def __getitem__(self, key: K) -> V:
        # `dict(view)` asks for each key that a scan has just yielded, so the scan's value is used (`merging.py`).
        if copies and (pair := pair_for_copy(self, key)) is not None:
            _, value = pair
            return cast(V, value)
        stored = self._codec.key_bytes(key)
        data = self.raw.get(stored)
        if data is None:
            raise NotFound(f"no key {key!r}")
        return self._codec.value_at(stored, data)

    def __setitem__(self, key: K, value: V) -> None:
        if copies:  # After a write, the pairs that were scanned for `dict(view)` are out of date.
            drop_copy()
        self._writes.put(self._codec.key_bytes(key), self._codec.value_bytes(value))

    def __delitem__(self, key: K) -> None:
        if copies:
            drop_copy()
        # With UNREAD as its default, `get` only tests whether the key exists.
        if self.raw.get(self._codec.key_bytes(key), UNREAD) is UNREAD:
            raise NotFound(f"no key {key!r}")
        self.delete(key)

    def __contains__(self, key: object) -> bool:
        stored = self._key_if_possible(key)
        return stored is not None and self.raw.get(stored, UNREAD) is not UNREAD

    def __iter__(self) -> Iterator[K]:
        return map(self._codec.key_of, self.raw.scan(values=False))

    def __reversed__(self) -> Iterator[K]:
        return map(self._codec.key_of, self.raw.scan(values=False, reverse=True))

    def __len__(self) -> int:
        return int(self.raw.count())

    def __bool__(self) -> bool:
        return True  # Otherwise `if view:` would count all keys.

    def keys(self) -> KeysView[K]:
        """Return a view of the keys, in their order."""
        return CopyableKeys(self)

    def items(self) -> ItemsView[K, V]:
        """Return a view of the pairs, in the order of the keys."""
        return _Items(self, self._has_item)

    def _has_item(self, key: object, value: object) -> bool:
        stored = self._key_if_possible(key)
        data = None if stored is None else self.raw.get(stored)
        return data is not None and bool(self._codec.value_at(stored, data) == value)

    def values(self) -> ValuesView[V]:
        """Return a view of the values, in the order of the keys."""
        return _Values(self)

    @overload
    def pop(self, key: K) -> V: ...
    @overload
    def pop[D](self, key: K, default: V | D) -> V | D: ...
    def pop(self, key: K, default: Any = MISSING) -> Any:
        """Atomically delete `key` and return its value, or `default`. A value that cannot be decoded is not deleted."""
        return self.raw._modify(self._codec.key_bytes(key), self._taking(key, default))

    def popitem(self) -> tuple[K, V]:
        """Atomically delete the first key and return it with its value. Raise NotFound if there is none."""
        return cast("tuple[K, V]", self.raw._modify(None, self._take_item))

    def setdefault(self, key: K, default: Any = None, *, ttl: Ttl = None, ttl_ms: int | None = None) -> V:
        """Return the value of `key`. If it is missing, atomically store `default` and return that."""
        stored, change = self._codec.key_bytes(key), self._keeping(default, encodes_now=False)
        return cast(V, self.raw._modify(stored, change, ttl=ttl, ttl_ms=ttl_ms))

    def update(self, other: Any = (), /, **more: Any) -> None:
        """Store the items of a mapping or an iterable of pairs atomically."""
        self.put_many(updated_pairs(other, more))

    def close(self) -> None:
        """Close the handle."""
        self.raw.close()

    def __enter__(self) -> Self:
        self.raw.__enter__()
        return self

    def __exit__(self, *error: Any) -> None:
        self.raw.__exit__(*error)

    def watch(self, *, prefix: K | Leading | None = None, after: int | None = None) -> TypedWatcher[K, V]:
        """Return an iterator of the changes to keys with this prefix, in order, with decoded keys and values.

        It begins now, or `after` the `sequence` of an earlier watcher. It raises FellBehind if changes are gone."""
        from nokv.api.changes import TypedWatcher

        wanted = self._watched_range(prefix)
        if (check := self._zone_check(self.raw, wanted, {})) is not None:
            check.run()
        return TypedWatcher(self.raw.watch(prefix=wanted.prefix or b"", after=after), self._change_codec())

    # The rest of this class is generated by scripts/dev/gen_api.py. Do not edit it.
    @overload
    def get(self, key: K) -> V | None: ...
    @overload
    def get[D](self, key: K, default: V | D) -> V | D: ...
    def get(self, key: K, default: Any = None) -> Any:
        """Return the value of `key`, or `default` if it is missing."""
        stored = self._codec.key_bytes(key)
        found = self.raw.get(stored)
        return default if found is None else self._codec.value_at(stored, found)

    def get_many(self, keys: Iterable[K]) -> list[V | None]:
        """Return the values of `keys` in their order, with None for a missing key. All come from one snapshot."""
        stored = self._codec.keys_bytes(keys)
        found = self.raw.get_many(stored)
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
        fields: None = None,
        **options: Unpack[ScanOptions],
    ) -> WrappedScan[tuple[K, V]]: ...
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
    ) -> WrappedScan[K]: ...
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
    ) -> WrappedScan[V]: ...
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
    ) -> WrappedScan[tuple[K, Any]]: ...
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
    ) -> WrappedScan[Any]: ...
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

    def put(self, key: K, value: V, **options: Unpack[PutOptions]) -> int | None:
        """Store `value` under `key`. `ttl` (a `timedelta`) or `ttl_ms` makes it expire.

        With `expect`, raise Conflict unless the key has that version, and return the new version."""
        if not options:  # Passing on even none would take a tenth of the time.
            self._writes.put(self._codec.key_bytes(key), self._codec.value_bytes(value))
            return None
        if "family" in options:
            return self._chosen_by(options).put(key, value, **options)
        found: int | None = self._writes.put(self._codec.key_bytes(key), self._codec.value_bytes(value), **options)
        return found

    def put_many(self, pairs: Iterable[tuple[K, V]] | Mapping[K, V], **options: Unpack[PutManyOptions]) -> None:
        """Store all pairs, or none."""
        if "family" in options:
            return self._chosen_by(options).put_many(pairs, **options)
        self._writes.put_many(self._pairs(pairs, options), **options)

    def delete(self, key: K, **options: Unpack[DeleteOptions]) -> None:
        """Delete `key`, which need not exist. With `expect`, raise Conflict unless it has that version."""
        self.raw.delete(self._codec.key_bytes(key), **options)

    def get_versioned(self, key: K) -> tuple[V | None, int]:
        """Return the value and its version, which `expect` takes. A missing key gives (None, 0)."""
        stored = self._codec.key_bytes(key)
        found = self.raw.get_versioned(stored)
        return (None if found[0] is None else self._codec.value_at(stored, found[0]), found[1])

    def ttl(self, key: K) -> int | None:
        """Return the milliseconds until `key` expires, or None if it does not. Raise NotFound if it is missing."""
        found: int | None = self.raw.ttl(self._codec.key_bytes(key))
        return found

    def increment(self, key: K, by: V | int = 1, **options: Unpack[IncrementOptions]) -> V:
        """Add `by` to the number at `key`, and return the sum. A missing key counts as 0.

        `ttl` or `ttl_ms` applies only to a new counter. One that exists keeps its expiry."""
        if "family" in options:
            return self._chosen_by(options).increment(key, by, **options)
        # Bytes that only look like an int must be refused before the family is noted to have ints.
        if self._codec.must_note and len(self.raw.get(self.key_bytes(key), b"")) == INT_BYTES:
            self.get(key)
        found: V = self.raw.increment(self._codec.key_bytes(key), self._addition(by), **options)
        return found

    def touch(self, key: K, **options: Unpack[TouchOptions]) -> bool:
        """Give `key` a new time to live, or none if neither is given. Return False if it is missing."""
        found: bool = self.raw.touch(self._codec.key_bytes(key), **options)
        return found

    def delete_many(self, keys: Iterable[K], **options: Unpack[WriteOptions]) -> None:
        """Delete all these keys, or none. They need not exist."""
        self.raw.delete_many(self._keys(keys), **options)
