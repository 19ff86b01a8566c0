"""The changes that a watcher returns, and the watchers of typed views, which decode them."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, Self

from nokv.api.encodings import NotesNeeded
from nokv.api.types import Timeout


@dataclass(slots=True)
class Change:
    """A put, a delete (`value` is None), or a range delete, which removes `key` <= k < `end`.

    An `end` of None means that there is no upper bound."""

    kind: str  # "put", "delete" or "delete_range"
    key: bytes
    value: bytes | None
    sequence: int
    end: bytes | None = None

    def covers(self, key: bytes) -> bool:
        """Return True if this change has put or deleted `key`."""
        if self.kind != "delete_range":
            return key == self.key
        return self.key <= key and (self.end is None or key < self.end)


@dataclass(slots=True)
class TypedChange[K, V]:
    """A `Change` with the types of a view. `raw` is the change in bytes.

    A bound of a range delete stays bytes if it is not a whole key, as after `clear` or a delete by a prefix. `covers`
    works with every kind of bound."""

    kind: str
    key: K
    value: V | None
    sequence: int
    end: K | None
    raw: Change = field(repr=False)
    _key_bytes: Callable[[K], bytes] = field(repr=False, compare=False)

    def covers(self, key: K) -> bool:
        """Return True if this change has put or deleted `key`."""
        return self.raw.covers(self._key_bytes(key))


@dataclass(slots=True, frozen=True)
class ChangeCodec[K, V]:
    """The functions of a view that its watchers need. `value_at` takes the stored key, which its errors name."""

    key_bytes: Callable[[K], bytes]
    key_of: Callable[[bytes], K]
    value_at: Callable[[bytes, bytes], V]


class _Decoding[K, V]:
    """A watcher of bytes, `raw`, with the codecs of a view."""

    def __init__(self, raw: Any, codec: ChangeCodec[K, V]) -> None:
        self.raw = raw
        self._codec = codec

    @property
    def sequence(self) -> int:
        """Every change up to this sequence has been returned. `watch(after=sequence)` continues from here."""
        return int(self.raw.sequence)

    @property
    def closed(self) -> bool:
        """True after `close`."""
        return bool(self.raw.closed)

    def close(self) -> None:
        """End the iteration, even if a caller is waiting."""
        self.raw.close()

    def _decoded(self, change: Change) -> TypedChange[K, V]:
        codec = self._codec
        is_range = change.kind == "delete_range"
        key = self._bound_of(change.key) if is_range else codec.key_of(change.key)
        end = self._bound_of(change.end) if is_range and change.end is not None else None
        value = None if change.value is None else codec.value_at(change.key, change.value)
        return TypedChange(change.kind, key, value, change.sequence, end, change, codec.key_bytes)

    def _bound_of(self, data: bytes) -> Any:
        """Decode a bound of a range delete if it is exactly the encoding of a key, and otherwise return its bytes."""
        try:
            key = self._codec.key_of(data)
            return key if self._codec.key_bytes(key) == data else data
        except Exception:  # the program's own codec may raise anything for bytes that it has not made
            return data


class TypedWatcher[K, V](_Decoding[K, V]):
    """A blocking iterator of `TypedChange`. One thread reads it, and any thread may close it.

    A change that cannot be decoded raises Corruption, and the next call continues after it."""

    def poll(self, timeout_s: Timeout = 0) -> TypedChange[K, V] | None:
        """Return the next change, or None after `timeout_s` seconds or a `close`."""
        change = self.raw.poll(timeout_s)
        return None if change is None else self._decoded(change)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> TypedChange[K, V]:
        return self._decoded(next(self.raw))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()


class AsyncTypedWatcher[K, V](_Decoding[K, V]):
    """An asynchronous iterator of `TypedChange`. A cancelled wait loses no change. `async with` closes it."""

    def __init__(self, raw: Any, codec: ChangeCodec[K, V], check: Callable[[], Awaitable[None]] | None = None) -> None:
        """`check` is awaited before each change, and raises if the prefix is refused."""
        super().__init__(raw, codec)
        self._check = check
        self._undecoded: Change | None = None  # it has waited for the family's notes, and that wait has failed

    async def poll(self, timeout_s: Timeout = 0) -> TypedChange[K, V] | None:
        """Return the next change, or None after `timeout_s` seconds or a `close`."""
        if self._check is not None:
            await self._check()
        change = self._undecoded or await self.raw.poll(timeout_s)
        return None if change is None else await self._decoded_with_notes(change)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> TypedChange[K, V]:
        if self._check is not None:
            await self._check()
        return await self._decoded_with_notes(self._undecoded or await anext(self.raw))

    async def _decoded_with_notes(self, change: Change) -> TypedChange[K, V]:
        while True:
            self._undecoded = None
            try:
                return self._decoded(change)
            except NotesNeeded as need:
                self._undecoded = change
                await need.load()

    async def __aenter__(self) -> Self:
        await self.raw.__aenter__()
        try:
            if self._check is not None:
                await self._check()
        except BaseException:
            self.close()
            raise
        return self

    async def __aexit__(self, *_error: object) -> None:
        self.close()
