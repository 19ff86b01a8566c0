"""Views of a store with text, numbers or objects instead of bytes: `db.typed(key=str, value=json)`.

A codec is `str`, `bytes`, `int` (eight bytes that sort in numeric order), a module with `dumps` and `loads` such as
`json`, or a pair of functions (encode, decode). Text is stored as UTF-8, which sorts as the text does.
"""

from __future__ import annotations

import importlib
import itertools
from collections.abc import Callable, ItemsView, Iterable, Iterator, KeysView, MutableMapping, ValuesView
from datetime import timedelta
from types import ModuleType
from typing import Any, Generic, Protocol, TypeVar, cast, overload

from nokv.api.derived import MISSING
from nokv.api.scans import WrappedScan
from nokv.engine.mapping_views import keys_of, merged_pair
from nokv.errors import Corruption, NotFound, UsageError

__all__ = ["Codec", "Typed", "codec_of"]

K = TypeVar("K")
V = TypeVar("V")
D = TypeVar("D")
INT_OFFSET = 1 << 63


class DumpsLoads(Protocol):
    """A module with `dumps` and `loads`, such as `json`."""

    def dumps(self, value: Any, /) -> str | bytes: ...
    def loads(self, data: Any, /) -> Any: ...


Codec = tuple[Callable[[Any], bytes], Callable[[bytes], Any]]


def _same(value: Any) -> bytes:
    return cast(bytes, value)


def _encode_text(text: str) -> bytes:
    return text.encode()


def _encode_int(number: int) -> bytes:
    return (number + INT_OFFSET).to_bytes(8, "big")


def _decode_int(data: bytes) -> int:
    if len(data) != 8:
        raise ValueError(f"{len(data)} bytes, not 8")
    return int.from_bytes(data, "big") - INT_OFFSET


def codec_of(kind: Any) -> Codec:
    """Return the functions (encode, decode) for an argument of `typed`. Raise UsageError if it is not a codec."""
    if kind is bytes:
        return _same, bytes
    if kind is str:
        return _encode_text, bytes.decode
    if kind is int:
        return _encode_int, _decode_int
    if isinstance(kind, tuple) and len(kind) == 2 and all(map(callable, kind)):
        return kind
    if callable(getattr(kind, "dumps", None)) and callable(getattr(kind, "loads", None)):

        def dump(value: Any) -> bytes:
            data = kind.dumps(value)
            return data.encode() if isinstance(data, str) else data

        return dump, kind.loads
    raise UsageError(f"{kind!r} is not a codec", hint="str, bytes, int, json, or a pair of functions (encode, decode)")


def _restored(raw: Any, *kinds: Any) -> Typed[Any, Any]:
    return Typed(raw, *(importlib.import_module(kind) if isinstance(kind, str) else kind for kind in kinds))


class _Items(ItemsView[K, V]):
    __slots__ = ()
    _mapping: Typed[K, V]

    def __iter__(self) -> Iterator[tuple[K, V]]:
        return self._mapping.scan()


class _Values(ValuesView[V]):
    __slots__ = ()
    _mapping: Typed[Any, V]

    def __iter__(self) -> Iterator[V]:
        return (value for _, value in self._mapping.scan())


class Typed(MutableMapping[K, V], Generic[K, V]):
    """A database, family, snapshot or transaction with keys of K and values of V. `raw` is the handle itself."""

    def __init__(self, raw: Any, key: Any, value: Any) -> None:
        self.raw = raw
        self._kinds = key, value
        self._encode_key, self._decode_key = codec_of(key)
        self._encode_value, self._decode_value = codec_of(value)

    def __reduce__(self) -> Any:
        """Pickle the view with its handle. A module such as `json` is pickled by its name."""
        return _restored, (self.raw, *(kind.__name__ if isinstance(kind, ModuleType) else kind for kind in self._kinds))

    def _in(self, encode: Callable[[Any], bytes], item: Any, what: str) -> bytes:
        try:
            return encode(item)
        except (TypeError, ValueError, AttributeError, OverflowError) as error:
            raise UsageError(
                f"{item!r:.100} cannot be stored as this kind of {what}: {error}", hint="see what typed() was given"
            ) from error

    def key_bytes(self, key: Any) -> bytes:
        """Encode a key. Raise UsageError if the codec does not accept it."""
        return self._in(self._encode_key, key, "key")

    def value_bytes(self, value: Any) -> bytes:
        """Encode a value. Raise UsageError if the codec does not accept it."""
        return self._in(self._encode_value, value, "value")

    def value_of(self, data: bytes) -> V:
        """Decode a value. Raise Corruption if the codec does not accept it."""
        return cast(V, self._out(self._decode_value, data, "value"))

    def _bound(self, item: Any) -> bytes | None:
        return None if item is None else self._in(self._encode_key, item, "key")

    def _out(self, decode: Callable[[bytes], Any], data: bytes, what: str) -> Any:
        try:
            return decode(data)
        except (TypeError, ValueError) as error:
            raise Corruption(
                f"a stored {what} is something else than typed() was told: {data[:40]!r} ({error})",
                hint="`raw` reads it as bytes; keep different kinds in different families",
            ) from error

    def pair_of(self, pair: tuple[bytes, bytes]) -> tuple[K, V]:
        return self._out(self._decode_key, pair[0], "key"), self._out(self._decode_value, pair[1], "value")

    @overload
    def get(self, key: K) -> V | None: ...
    @overload
    def get(self, key: K, default: V | D) -> V | D: ...
    def get(self, key: K, default: Any = None) -> Any:
        data = self.raw.get(self.key_bytes(key))
        return default if data is None else self._out(self._decode_value, data, "value")

    def get_many(self, keys: Iterable[K]) -> list[V | None]:
        """Return the values of `keys` in their order, with None for a missing key. All come from one snapshot."""
        found = self.raw.get_many([self.key_bytes(key) for key in keys])
        return [None if data is None else self._out(self._decode_value, data, "value") for data in found]

    def get_versioned(self, key: K) -> tuple[V | None, int]:
        """Return the value of `key` and its version, which `expect` takes. A missing key gives (None, 0)."""
        data, version = self.raw.get_versioned(self.key_bytes(key))
        return None if data is None else self.value_of(data), version

    def ttl(self, key: K) -> int | None:
        """Return the milliseconds until `key` expires, or None if it does not. Raise NotFound if it is missing."""
        return cast("int | None", self.raw.ttl(self.key_bytes(key)))

    def put(self, key: K, value: V, *, ttl: int | timedelta | None = None, **options: Any) -> int | None:
        """Store `value` under `key`. See `DB.put` for `ttl` and `expect`."""
        encoded = self.key_bytes(key), self.value_bytes(value)
        return cast("int | None", self.raw.put(*encoded, ttl=ttl, **options))

    def put_many(self, pairs: Iterable[tuple[K, V]] | dict[K, V], **options: Any) -> None:
        """Store all pairs, or none."""
        items: Any = pairs.items() if isinstance(pairs, dict) else pairs
        encoded = [(self.key_bytes(k), self.value_bytes(v)) for k, v in items]
        self.raw.put_many(encoded, **options)

    def delete(self, key: K, **options: Any) -> None:
        """Delete `key`, which need not exist."""
        self.raw.delete(self.key_bytes(key), **options)

    def scan(
        self,
        start: K | None = None,
        end: K | None = None,
        *,
        prefix: K | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> WrappedScan[tuple[K, V]]:
        """Iterate over the pairs with start <= key < end and this prefix, in the order of the encoded keys."""
        found = self.raw.scan(
            self._bound(start), self._bound(end), prefix=self._bound(prefix), reverse=reverse, limit=limit
        )
        return WrappedScan(map(self.pair_of, found), found)

    def count(self, start: K | None = None, end: K | None = None, *, prefix: K | None = None) -> int:
        """Return the number of keys in start <= key < end, or with this prefix, by scanning."""
        return int(self.raw.count(self._bound(start), self._bound(end), prefix=self._bound(prefix)))

    def delete_range(
        self, start: K | None = None, end: K | None = None, *, prefix: K | None = None, **options: Any
    ) -> None:
        """Delete every key with start <= key < end, or with this prefix. None means no bound."""
        self.raw.delete_range(self._bound(start), self._bound(end), prefix=self._bound(prefix), **options)

    def clear(self) -> None:
        """Delete every key, as the handle's `delete_range` does."""
        self.raw.delete_range(None, None)

    def family(self, name: str, **options: Any) -> Typed[K, V]:
        """Return a view of the family `name` with the same codecs."""
        return Typed(self.raw.family(name, **options), *self._kinds)

    def __getitem__(self, key: K) -> V:
        pair = merged_pair(key)
        if pair is not None:
            return cast(V, pair[1])
        data = self.raw.get(self.key_bytes(key))
        if data is None:
            raise NotFound(f"no key {key!r}")
        return cast(V, self._out(self._decode_value, data, "value"))

    def __setitem__(self, key: K, value: V) -> None:
        self.put(key, value)

    def __delitem__(self, key: K) -> None:
        if key not in self:
            raise NotFound(f"no key {key!r}")
        self.delete(key)

    def __contains__(self, key: object) -> bool:
        return self.raw.get(self.key_bytes(key)) is not None

    def __iter__(self) -> Iterator[K]:
        return (cast(K, self._out(self._decode_key, key, "key")) for key, _ in self.raw.scan())

    def __len__(self) -> int:
        return int(self.raw.count())

    def __bool__(self) -> bool:
        return True

    def keys(self) -> KeysView[K]:
        return cast("KeysView[K]", keys_of(self))

    def items(self) -> ItemsView[K, V]:
        return _Items(self)

    def values(self) -> ValuesView[V]:
        return _Values(self)

    def pop(self, key: K, default: Any = MISSING) -> Any:
        """Atomically delete `key` and return its value, or `default`. A value that cannot be decoded is not deleted."""
        stored = self.key_bytes(key)

        def take(txn: Any, **family: Any) -> Any:
            data = txn.get(stored, **family)
            if data is None:
                return default
            value = self.value_of(data)
            txn.delete(stored, **family)
            return value

        value = self._atomically(take)
        if value is MISSING:
            raise NotFound(f"no key {key!r}")
        return value

    def popitem(self) -> tuple[K, V]:
        """Atomically delete the first key and return it with its value. Raise NotFound if there is none."""

        def take(txn: Any, **family: Any) -> tuple[K, V]:
            for pair in txn.scan(limit=1, **family):
                decoded = self.pair_of(pair)
                txn.delete(pair[0], **family)
                return decoded
            raise NotFound("there is no key left")

        return self._atomically(take)

    def setdefault(self, key: K, default: Any = None, *, ttl: int | timedelta | None = None) -> V:
        """Return the value of `key`. If it is missing, atomically store `default` and return that."""
        stored = self.key_bytes(key)

        def keep(txn: Any, **family: Any) -> V:
            data = txn.get(stored, **family)
            if data is not None:
                return self.value_of(data)
            txn.put(stored, self.value_bytes(default), ttl=ttl, **family)
            return cast(V, default)

        return self._atomically(keep)

    def _atomically(self, step: Callable[..., D]) -> D:
        """Call `step(transaction, family=...)` in a new transaction, or in the one that `raw` is."""
        atomically = getattr(type(self.raw), "_atomically", None)
        if atomically is None:
            return step(self.raw)
        return cast(D, atomically(self.raw, lambda txn, family: step(txn, family=family)))

    def update(self, other: Any = (), /, **more: Any) -> None:
        """Store the items of a mapping or an iterable of pairs atomically."""
        pairs = other.items() if hasattr(other, "items") else other
        self.put_many(itertools.chain(pairs, cast(Any, more.items())))

    def close(self) -> None:
        """Close the handle."""
        self.raw.close()

    def __enter__(self) -> Typed[K, V]:
        self.raw.__enter__()
        return self

    def __exit__(self, *error: Any) -> None:
        self.raw.__exit__(*error)

    def __repr__(self) -> str:
        return f"<typed {self.raw!r}>"
