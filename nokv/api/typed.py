"""Views of a store with text, numbers, tuples or objects instead of bytes: `db.typed(key=(str, int), value=Order)`.

A view keeps no data of its own. It encodes the arguments of a call, passes the call to its handle `raw`, and decodes
the result. The handle may be a directory, a client, a family, a snapshot or a transaction. Those are classes of higher
layers, so a view tells them apart by their methods: a store or a family has `get_versioned`, only a family has a
`name`, of the others only a snapshot lacks `put`, and only a batch has both `put` and a length. A view calls only
public methods of its handle. The handle's `typed` passes in anything else that the view needs (`typed_method.py`).

`View` has the codecs, which are compiled (nokv/_ext/typed). `Typed` adds the blocking methods, and `async_typed.py`
those of asyncio.
"""

from __future__ import annotations  # noqa: TID251 - public signatures name types that are imported on demand

import contextlib
import importlib
import itertools
import weakref
from collections.abc import Callable, ItemsView, Iterable, Iterator, KeysView, Mapping, MutableMapping, ValuesView
from types import ModuleType
from typing import TYPE_CHECKING, Any, Literal, Self, Unpack, cast, overload

from nokv._ext.typed.rows import RowCodec
from nokv._ext.typed.scans import WrappedScan
from nokv.api.aliases import without_alias
from nokv.api.arguments import IN_MEMORY, as_bytes, check_same_database, copied, several
from nokv.api.codecs import key_codec, value_codec
from nokv.api.derived import MISSING
from nokv.api.merging import CopyableKeys, copies, drop_copy, pair_for_copy
from nokv.api.numeric import Addition, CounterFormat, converted, whole_number
from nokv.api.refusals import Refusals
from nokv.api.types import UNREAD, Ttl
from nokv.errors import NotFound, UsageError

if TYPE_CHECKING:
    from nokv.api.changes import ChangeCodec, TypedWatcher
    from nokv.api.options import (
        DeleteOptions,
        IncrementOptions,
        PutManyOptions,
        PutOptions,
        ScanOptions,
        TouchOptions,
        WriteOptions,
    )
    from nokv.api.zones import ZoneCheck, ZoneRule


Leading = tuple[object, ...]
"""The first parts of a composite key, as a prefix or a bound of a range."""


class Range:
    """The encoded arguments that select a range of keys."""

    __slots__ = ("after", "end", "prefix", "start")

    def __init__(self, start: bytes | None, end: bytes | None, prefix: bytes | None, after: bytes | None) -> None:
        self.start = start
        self.end = end
        self.prefix = prefix
        self.after = after

    def scan(self, handle: Any, options: Mapping[str, Any]) -> Any:
        """Begin a scan of this range of a handle."""
        return handle.scan(self.start, self.end, prefix=self.prefix, after=self.after, **options)


class _Codecs:
    """The codecs for one type of keys and one of values. They have no state, so any views may share them."""

    def __init__(self, key: Any, value: Any) -> None:
        self.kinds = key, value
        keys = key_codec(key)
        refusals = Refusals(keys.decode, without_alias(value))
        self.rows: RowCodec[Any, Any] = RowCodec(keys, value_codec(value), refusals, copied)
        self.zones: ZoneRule | None = None
        if keys.find_times is not None:
            from nokv.api import zones

            self.zones = zones.ZoneRule(keys.find_times, keys.decode)


_codecs_in_use: weakref.WeakValueDictionary[tuple[int, int], _Codecs] = weakref.WeakValueDictionary()
"""By the ids of the two types, which each entry keeps alive. A view in a transaction thus finds those of its origin."""


class View[K, V]:
    """A handle with the codecs of its keys and values. `raw` is the handle itself."""

    def __init__(self, raw: Any, key: Any, value: Any) -> None:
        self.raw = raw
        codecs = _codecs_in_use.get((id(key), id(value)))
        if codecs is None:
            codecs = _codecs_in_use[id(key), id(value)] = _Codecs(key, value)
        self._codecs = codecs  # keeps the entry
        self._codec: RowCodec[K, V] = codecs.rows
        self._kinds, self._zones = codecs.kinds, codecs.zones

    def key_bytes(self, key: K) -> bytes:
        """Encode a key. Raise UsageError if the codec does not accept it."""
        return self._codec.key_bytes(key)

    def _keys(self, keys: Iterable[K]) -> list[bytes]:
        return self._codec.keys_bytes(several(keys))

    def _key_if_possible(self, key: object) -> bytes | None:
        """Encode a key, or return None if the view cannot have such a key. As in a dict, 2.0 finds the key 2."""
        try:
            return as_bytes(self._codec.key_bytes(cast(K, key)))
        except UsageError:
            if type(key) in (str, bytes, int):  # It has no other form.
                return None
        with contextlib.suppress(UsageError, RecursionError):
            return as_bytes(self._codec.key_bytes(converted(key, whole_number)))
        return None

    def value_bytes(self, value: V) -> bytes:
        """Encode a value. Raise UsageError if the codec does not accept it."""
        return self._codec.value_bytes(value)

    def _addition(self, by: object) -> Addition:
        """Return an increment that reads and writes its counter with the codec of the values."""
        codec, (_, kind) = self._codec, self._kinds
        known = CounterFormat.INT64 if without_alias(kind) is int else None
        return Addition(by, codec.value_at, lambda total: as_bytes(codec.value_bytes(total), "value"), known)

    def value_of(self, data: bytes) -> V:
        """Decode a value. Raise SchemaMismatch if the codec does not accept it."""
        return self._codec.value_at(None, data)

    def pair_of(self, pair: tuple[bytes, bytes]) -> tuple[K, V]:
        """Decode a key and its value."""
        return self._codec.pair_of(pair)

    def _pairs(
        self, pairs: Iterable[tuple[K, V]] | Mapping[K, V], options: Mapping[str, object]
    ) -> Iterable[tuple[bytes, bytes]]:
        """Encode the pairs: all at once, or as they are needed if `options` says that they are a non-atomic stream."""
        encoded = self._pair_stream(pairs)
        return list(encoded) if options.get("atomic", True) and type(encoded) is not list else encoded

    def _pair_stream(self, pairs: Iterable[tuple[K, V]] | Mapping[K, V]) -> Iterable[tuple[bytes, bytes]]:
        """Encode the pairs of a list or a dict at once, and those of any other iterable as they are needed."""
        items: Any = pairs.items() if isinstance(pairs, Mapping) else pairs
        encoded = map(self._codec.pair_bytes, items)
        return list(encoded) if isinstance(items, IN_MEMORY) else encoded

    def _range(self, start: object, end: object, prefix: object, after: K | None = None) -> Range:
        codec = self._codec
        after_key = None if after is None else codec.key_bytes(after)
        return Range(codec.bound_bytes(start), codec.bound_bytes(end), codec.bound_bytes(prefix), after_key)

    def _zone_check(self, reader: Any, wanted: Range, options: Mapping[str, Any]) -> ZoneCheck | None:
        """Return the check that a range must pass against the keys of `reader`, or None if it has no datetime."""
        if self._zones is None:
            return None
        return self._zones.begin(reader, (wanted.start, wanted.end, wanted.after), wanted.prefix, options)

    def _item_decoder(self, options: Mapping[str, Any]) -> tuple[Callable[[Any], Any], Mapping[str, Any]]:
        """Return the function that decodes the items of a scan with these options, and the options for the handle."""
        if options["values"] and not options["keys"]:  # The error for a value that cannot be decoded names its key.
            return self._codec.value_of_pair, {**options, "keys": True}
        return self._codec.pair_of if options["values"] else self._codec.key_of, options

    def _watched_range(self, prefix: object) -> Range:
        """Return the range for a watcher. Raise UsageError if the handle has none."""
        if not hasattr(type(self.raw), "watch"):
            raise UsageError("a transaction, a batch or a snapshot cannot be watched", hint="watch a store or a family")
        return self._range(None, None, prefix)

    def _change_codec(self) -> ChangeCodec[K, V]:
        from nokv.api.changes import ChangeCodec

        return ChangeCodec(self._codec.key_bytes, self._codec.key_of, self._codec.value_at)

    def _counterpart(self, handle: Any) -> Any:
        """Return the part of a transaction, a batch or a snapshot that holds the family of this view."""
        # Only a store or a family has `get_versioned`. `raw` must be one, and `handle` must not.
        if not hasattr(self.raw, "get_versioned") or hasattr(handle, "get_versioned"):
            raise UsageError(
                "within() takes a view of a store or a family into a transaction, a batch or a snapshot",
                hint="db.typed(...).within(txn)",
            )
        check_same_database(self.raw, handle)
        if not hasattr(self.raw, "name"):  # the plain family
            return handle
        # A transaction or a batch takes the family with each call. A snapshot has a handle for it.
        return FamilyWithin(handle, self.raw) if hasattr(handle, "put") else handle.family(self.raw.name)

    def __repr__(self) -> str:
        return f"<typed {self.raw!r}>"


def updated_pairs(other: Any, more: Mapping[str, Any]) -> Iterable[Any]:
    """Return the pairs that the arguments of a view's `update` stand for."""
    items = other.items() if hasattr(other, "items") else other
    return [*items, *more.items()] if isinstance(items, IN_MEMORY) else itertools.chain(items, more.items())


def is_batch(handle: object) -> bool:
    """Tell a batch from the other handles that `within` takes."""
    return hasattr(handle, "put") and hasattr(handle, "__len__")


class FamilyWithin:
    """One family of a transaction or a batch: each call passes `family=`."""

    def __init__(self, whole: Any, family: object) -> None:
        self.whole = whole
        self.family = family

    @classmethod
    def of(cls, handle: Any, family: object) -> FamilyWithin:
        """Return a family of the transaction that `handle` is, or is a part of."""
        return cls(handle.whole if isinstance(handle, cls) else handle, family)

    # `__getattr__` would serve these three methods too, at several times the cost of the call itself.
    def get(self, key: bytes, default: object = None) -> Any:
        return self.whole.get(key, default, family=self.family)

    def put(self, key: bytes, value: bytes, **options: Any) -> Any:
        if not options:
            return self.whole.put(key, value, family=self.family)
        return self.whole.put(key, value, **options | {"family": self.family})

    def delete(self, key: bytes, **options: Any) -> Any:
        if not options:
            return self.whole.delete(key, family=self.family)
        return self.whole.delete(key, **options | {"family": self.family})

    def __getattr__(self, name: str) -> Any:
        if name[0] == "_" or name in ("commit", "rollback") or not callable(getattr(self.whole, name, None)):
            raise AttributeError(f"a family within a transaction has no {name!r}")
        method = getattr(self.whole, name)
        return lambda *args, **options: method(*args, **options | {"family": self.family})

    def __repr__(self) -> str:
        return f"{self.family!r} within {self.whole!r}"


def _restored(raw: Any, *kinds: Any) -> Typed[Any, Any]:
    """Unpickle a view. A kind that is a string is the name of a module."""
    key, value = (importlib.import_module(kind) if isinstance(kind, str) else kind for kind in kinds)
    return cast("Typed[Any, Any]", raw.typed(key=key, value=value))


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


class Typed[K, V](View[K, V], MutableMapping[K, V]):
    """A database, family, snapshot or transaction with keys of K and values of V. `raw` is the handle itself.

    The `prefix`, `start` and `end` of a range may be the first parts of a composite key, such as `("ada",)`. Further
    options, such as `sync` and `timeout_s`, go to the handle."""

    def __init__(
        self, raw: Any, key: Any, value: Any, *, atomically: Callable[..., Any] | None, reader: Any = None
    ) -> None:
        """`atomically(step)` calls `step(transaction, family)` and commits. Only a store or a family has it.

        A batch cannot read, so its view needs the `reader` that it will be written to."""
        super().__init__(raw, key, value)
        self._run_atomically = atomically
        self._reader = raw if reader is None else reader

    def __reduce__(self) -> Any:
        """Pickle the view with its handle. A module such as `json` is pickled by its name."""
        return _restored, (self.raw, *(kind.__name__ if isinstance(kind, ModuleType) else kind for kind in self._kinds))

    def within(self, handle: object) -> Typed[K, V]:
        """Return this view, with its family and its types, as a transaction, a batch or a snapshot sees it."""
        raw = self._counterpart(handle)
        return self._view_inside(raw, self.raw if is_batch(handle) else raw)

    def _view_inside(self, raw: Any, reader: Any) -> Typed[K, V]:
        """Return a view of a transaction, a batch or a snapshot that shares the codecs of this one."""
        view: Typed[K, V] = object.__new__(Typed)
        view.raw, view._reader, view._run_atomically = raw, reader, None
        view._kinds, view._codec, view._zones = self._kinds, self._codec, self._zones
        return view

    def family(self, name: str, **options: Any) -> Typed[K, V]:
        """Return a view of the family `name` with the same types."""
        whole = self.raw.whole if isinstance(self.raw, FamilyWithin) else self.raw
        if hasattr(whole, "commit"):
            family = FamilyWithin(whole, name)
            return self._view_inside(family, family)
        key, value = self._kinds
        return cast("Typed[K, V]", whole.family(name, **options).typed(key=key, value=value))

    def _checked_range(
        self, start: object, end: object, prefix: object, after: K | None, options: Mapping[str, Any]
    ) -> Range:
        """Encode a range. Raise UsageError if it would compare datetimes with and without a time zone."""
        wanted = self._range(start, end, prefix, after)
        if (check := self._zone_check(self._reader, wanted, options)) is not None:
            check.run()
        return wanted

    def _scan(
        self, start: object, end: object, prefix: object, after: K | None, options: Mapping[str, Any]
    ) -> WrappedScan[Any]:
        decode, options = self._item_decoder(options)
        found = self._checked_range(start, end, prefix, after, options).scan(self.raw, options)
        return WrappedScan(iter(found), found, decode)

    def count(
        self, start: K | Leading | None = None, end: K | Leading | None = None, *, prefix: K | Leading | None = None
    ) -> int:
        """Return the number of keys with start <= key < end and this prefix. This scans them."""
        wanted = self._checked_range(start, end, prefix, None, {})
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
        wanted = self._checked_range(start, end, prefix, None, options)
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
        self.raw.put(self._codec.key_bytes(key), self._codec.value_bytes(value))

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
        stored = self._codec.key_bytes(key)

        def take(txn: Any, **family: Any) -> Any:
            data = txn.get(stored, **family)
            if data is None:
                return default
            value = self._codec.value_at(stored, data)
            txn.delete(stored, **family)
            return value

        value = self._atomically(take)
        if value is MISSING:
            raise NotFound(f"no key {key!r}")
        return value

    def popitem(self) -> tuple[K, V]:
        """Atomically delete the first key and return it with its value. Raise NotFound if there is none."""

        def take(txn: Any, **family: Any) -> tuple[K, V]:
            for stored, data in txn.scan(limit=1, **family):
                decoded = self._codec.pair_of((stored, data))  # first, so that a pair that cannot be decoded stays
                txn.delete(stored, **family)
                return decoded
            raise NotFound("there is no key left")

        return self._atomically(take)

    def setdefault(self, key: K, default: Any = None, *, ttl: Ttl = None, ttl_ms: int | None = None) -> V:
        """Return the value of `key`. If it is missing, atomically store `default` and return that."""
        stored = self._codec.key_bytes(key)

        def keep(txn: Any, **family: Any) -> V:
            data = txn.get(stored, **family)
            if data is not None:
                return self._codec.value_at(stored, data)
            txn.put(stored, self._codec.value_bytes(default), ttl=ttl, ttl_ms=ttl_ms, **family)
            return cast(V, default)

        return self._atomically(keep)

    def _atomically[D](self, step: Callable[..., D]) -> D:
        """Call `step(transaction, family=...)` in a new transaction, or in the one that `raw` is."""
        if self._run_atomically is None:
            return step(self.raw)
        return cast(D, self._run_atomically(lambda txn, family: step(txn, family=family)))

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
        **options: Unpack[ScanOptions],
    ) -> WrappedScan[V]: ...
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

    def put(self, key: K, value: V, **options: Unpack[PutOptions]) -> int | None:
        """Store `value` under `key`. `ttl` (a `timedelta`) or `ttl_ms` makes it expire.

        With `expect`, raise Conflict unless the key has that version, and return the new version."""
        found: int | None = self.raw.put(self._codec.key_bytes(key), self._codec.value_bytes(value), **options)
        return found

    def put_many(self, pairs: Iterable[tuple[K, V]] | Mapping[K, V], **options: Unpack[PutManyOptions]) -> None:
        """Store all pairs, or none."""
        self.raw.put_many(self._pairs(pairs, options), **options)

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
        found: V = self.raw.increment(self._codec.key_bytes(key), self._addition(by), **options)
        return found

    def touch(self, key: K, **options: Unpack[TouchOptions]) -> bool:
        """Give `key` a new time to live, or none if neither is given. Return False if it is missing."""
        found: bool = self.raw.touch(self._codec.key_bytes(key), **options)
        return found

    def delete_many(self, keys: Iterable[K], **options: Unpack[WriteOptions]) -> None:
        """Delete all these keys, or none. They need not exist."""
        self.raw.delete_many(self._keys(keys), **options)
