"""Structural types for code that works with any NoKV store. They name only what every implementation has.

A new store method is declared here, in a blocking protocol, and implemented in the engine and in the asyncio client.
`scripts/dev/gen_api.py` then writes its other forms. The annotations `Key`, `Keys`, `Value`, `Bound`, `Pairs`, `Number`
and `Sum` tell it what a typed view encodes and decodes.
"""

from __future__ import annotations  # noqa: TID251 - public signatures name types that are imported on demand

from collections.abc import AsyncIterable, Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import TYPE_CHECKING, Any, Protocol, Self, overload, runtime_checkable

from nokv.api.types import FamilyLike, Pairs, Timeout, Ttl

if TYPE_CHECKING:
    from nokv._ext.typed.within import TransactionFamily
    from nokv.api.changes import Change
    from nokv.api.declare_method import AsyncDeclareMethod, DeclareMethod
    from nokv.api.typed_method import AsyncTypedMethod, TransactionTypedMethod, TypedMethod


Key = bytes
Value = bytes
Bound = bytes | None
Keys = Iterable[Key]
Number = float
Sum = Any  # an int, unless a float is stored or added


class Batch(Protocol):
    """Writes that are collected in memory and then applied together, in their order."""

    if TYPE_CHECKING:

        def family(self, name: Any, /) -> TransactionFamily:
            """Return a handle whose calls all work on this family."""

    def put(self, key: Key, value: Value, family: Any = None, /, *, ttl: Ttl = None, ttl_ms: int | None = None) -> None:
        """Add a put."""

    def delete(self, key: Key, family: Any = None, /) -> None:
        """Add a delete."""

    def delete_many(self, keys: Keys, family: Any = None, /) -> None:
        """Add a delete for each key."""

    def delete_range(self, start: Bound = None, end: Bound = None, *, prefix: Bound = None) -> object:
        """Add a delete of start <= key < end, or of every key with this prefix."""

    def clear(self) -> object:
        """Discard what has been collected."""

    def __len__(self) -> int: ...


class _Watching(Protocol):
    @property
    def sequence(self) -> int:
        """Every change up to this sequence has been returned. `watch(after=sequence)` continues from here."""

    @property
    def closed(self) -> bool:
        """True after `close`."""

    def close(self) -> None:
        """End the iteration, even if a caller is waiting."""


class Watcher(_Watching, Protocol):
    """A blocking iterator of changes, which a `with` block closes."""

    def poll(self, timeout_s: Timeout = 0) -> Change | None:
        """Return the next change, or None after `timeout_s` seconds or a `close`."""

    def __iter__(self) -> Self: ...
    def __next__(self) -> Change: ...
    def __enter__(self) -> Self: ...
    def __exit__(self, *error: object) -> None: ...


class AsyncWatcher(_Watching, Protocol):
    """An asynchronous iterator of changes, which an `async with` block closes."""

    async def poll(self, timeout_s: Timeout = 0) -> Change | None:
        """Return the next change, or None after `timeout_s` seconds or a `close`."""

    def __aiter__(self) -> Self: ...
    async def __anext__(self) -> Change: ...
    async def __aenter__(self) -> Self: ...
    async def __aexit__(self, *error: object) -> None: ...


@runtime_checkable
class Reader(Protocol):
    """Anything that can be read: a store, a family, a snapshot or a transaction."""

    if TYPE_CHECKING:

        @property
        def typed(self) -> TypedMethod: ...

    @overload
    def get(self, key: Key, /) -> Value | None: ...
    @overload
    def get[D](self, key: Key, default: D, /) -> Value | D:
        """Return the value of `key`, or `default` if it is missing."""

    def get_many(self, keys: Iterable[Key], /) -> list[Value | None]:
        """Return the values of `keys` in their order, with None for a missing key. All come from one snapshot."""

    def scan(
        self,
        start: Bound = None,
        end: Bound = None,
        *,
        prefix: Bound = None,
        after: Key | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> Iterable[tuple[Key, Value]]:
        """Iterate over the (key, value) pairs with start <= key < end and this prefix, as they are at the call.

        `after` continues behind that key, such as the last one of a page."""

    def count(self, start: Bound = None, end: Bound = None, *, prefix: Bound = None) -> int:
        """Return the number of keys with start <= key < end and this prefix. This scans them."""


@runtime_checkable
class Keyspace(Reader, Protocol):
    """A store or one of its families. Every method is atomic."""

    @overload
    def put(
        self, key: Key, value: Value, /, *, ttl: Ttl = None, ttl_ms: int | None = None, sync: bool | None = None
    ) -> None: ...
    @overload
    def put(
        self,
        key: Key,
        value: Value,
        /,
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        expect: int,
        sync: bool | None = None,
    ) -> int:
        """Store `value` under `key`. `ttl` (a `timedelta`) or `ttl_ms` makes it expire.

        With `expect`, raise Conflict unless the key has that version, and return the new version."""

    def put_many(
        self, pairs: Pairs, /, *, ttl: Ttl = None, ttl_ms: int | None = None, sync: bool | None = None
    ) -> None:
        """Store all pairs, or none."""

    def delete(self, key: Key, /, *, expect: int | None = None, sync: bool | None = None) -> None:
        """Delete `key`, which need not exist. With `expect`, raise Conflict unless it has that version."""

    def delete_range(
        self,
        start: Bound = None,
        end: Bound = None,
        *,
        prefix: Bound = None,
        sync: bool | None = None,
    ) -> None:
        """Delete every key with start <= key < end, or every key with this prefix."""

    def get_versioned(self, key: Key, /) -> tuple[Value | None, int]:
        """Return the value and its version, which `expect` takes. A missing key gives (None, 0)."""

    def ttl(self, key: Key, /) -> int | None:
        """Return the milliseconds until `key` expires, or None if it does not. Raise NotFound if it is missing."""

    @overload
    def pop(self, key: Key, /) -> Value: ...
    @overload
    def pop[D](self, key: Key, default: D, /) -> Value | D:
        """Delete `key` and return its value. If it is missing, return `default` or raise NotFound."""

    def popitem(self) -> tuple[Key, Value]:
        """Delete the first key and return it with its value. Raise NotFound if there is none."""

    def setdefault(self, key: Key, default: Value, /, *, ttl: Ttl = None, ttl_ms: int | None = None) -> Value:
        """Return the value of `key`. If it is missing, store `default` and return that."""

    def increment(
        self, key: Key, by: Number = 1, /, *, ttl: Ttl = None, ttl_ms: int | None = None, sync: bool | None = None
    ) -> Sum:
        """Add `by` to the number at `key`, and return the sum. A missing key counts as 0.

        `ttl` or `ttl_ms` applies only to a new counter. One that exists keeps its expiry."""

    def touch(self, key: Key, /, *, ttl: Ttl = None, ttl_ms: int | None = None, sync: bool | None = None) -> bool:
        """Give `key` a new time to live, or none if neither is given. Return False if it is missing."""

    def delete_many(self, keys: Keys, /, *, sync: bool | None = None) -> None:
        """Delete all these keys, or none. They need not exist."""

    def clear(self) -> None:
        """Delete every key."""

    def watch(self, *, prefix: Key = b"", after: int | None = None) -> Watcher:
        """Return an iterator of the changes to keys with this prefix, in order.

        It begins now, or `after` the `sequence` of an earlier watcher. It raises FellBehind if changes are gone."""


@runtime_checkable
class Transaction(Reader, Protocol):
    """Reads of one snapshot, and writes that take effect together at the commit. It is serializable."""

    if TYPE_CHECKING:

        def family(self, name: Any, /) -> TransactionFamily:
            """Return a handle whose calls all work on this family."""

    def ttl(self, key: Key, /) -> int | None:
        """Return the milliseconds until `key` expires, or None if it does not. Raise NotFound if it is missing."""

    def put(
        self, key: Key, value: Value, /, *, ttl: Ttl = None, ttl_ms: int | None = None, family: FamilyLike = None
    ) -> None:
        """Store `value` under `key` at the commit. The transaction itself sees it at once."""

    def put_many(
        self, pairs: Pairs, /, *, ttl: Ttl = None, ttl_ms: int | None = None, family: FamilyLike = None
    ) -> None:
        """Store all pairs at the commit."""

    def delete(self, key: Key, /, *, family: FamilyLike = None) -> None:
        """Delete `key` at the commit."""

    def delete_range(
        self,
        start: Bound = None,
        end: Bound = None,
        *,
        prefix: Bound = None,
        family: FamilyLike = None,
    ) -> object:
        """Delete the keys that are in the range at the commit, except those that are put after this call."""

    def clear(self, *, family: FamilyLike = None) -> object:
        """Delete every key at the commit."""

    @overload
    def pop(self, key: Key, /) -> Value: ...
    @overload
    def pop[D](self, key: Key, default: D, /) -> Value | D:
        """Delete `key` and return its value. If it is missing, return `default` or raise NotFound."""

    def popitem(self) -> tuple[Key, Value]:
        """Delete the first key and return it with its value. Raise NotFound if there is none."""

    def setdefault(self, key: Key, default: Value, /, *, ttl: Ttl = None, ttl_ms: int | None = None) -> Value:
        """Return the value of `key`. If it is missing, store `default` and return that."""

    def increment(
        self, key: Key, by: Number = 1, /, *, ttl: Ttl = None, ttl_ms: int | None = None, family: FamilyLike = None
    ) -> Sum:
        """Add `by` to the number at `key`, and return the sum. A missing key counts as 0.

        `ttl` or `ttl_ms` applies only to a new counter. One that exists keeps its expiry."""

    def touch(self, key: Key, /, *, ttl: Ttl = None, ttl_ms: int | None = None, family: FamilyLike = None) -> bool:
        """Give `key` a new time to live, or none if neither is given. Return False if it is missing."""

    def delete_many(self, keys: Keys, /, *, family: FamilyLike = None) -> None:
        """Delete these keys at the commit."""

    def outside(self) -> AbstractContextManager[None]:
        """Return a `with` block for deliberate writes outside this transaction, which stay after a rollback."""

    def commit(self) -> None:
        """Apply the writes. Raise Conflict, and write nothing, if anything that was read has changed."""

    def rollback(self) -> None:
        """Discard the writes and end the transaction."""


@runtime_checkable
class Store(Keyspace, Protocol):
    """The result of `nokv.open` or `nokv.connect`. As a keyspace it is the plain family."""

    if TYPE_CHECKING:

        @property
        def declare(self) -> DeclareMethod: ...

    def watch(self, *, prefix: Key = b"", family: FamilyLike = None, after: int | None = None) -> Watcher:
        """Return an iterator of the changes to the keys of `family` that have this prefix, in order."""

    def snapshot(self) -> AbstractContextManager[Reader]:
        """Return a view of the present state that later writes do not change."""

    def transaction(self, *, sync: bool | None = None) -> AbstractContextManager[Transaction]:
        """Begin a transaction. A `with` block commits it, or rolls it back if the block raises."""

    def run[T](self, function: Callable[[Transaction], T], /, *, attempts_max: int = 1000) -> T:
        """Call `function` in a transaction and commit, again after each Conflict. Return its result."""

    def write_batch(self) -> AbstractContextManager[Batch]:
        """Collect writes in a `with` block, and apply them atomically at its end."""

    def family(self, name: str, /, *, create: bool = False) -> Keyspace:
        """Return the family with this name. Raise NotFound if it does not exist, unless `create` is true."""

    def drop_family(self, name: str, /) -> None:
        """Delete a family and all its keys."""

    def close(self) -> None:
        """Release the store. Later calls raise Closed."""


@runtime_checkable
class AsyncReader(Protocol):
    """The asyncio form of `Reader`."""

    # The rest of this class is generated by scripts/dev/gen_api.py. Do not edit it.
    @overload
    async def get(self, key: Key, /) -> Value | None: ...
    @overload
    async def get[D](self, key: Key, default: D, /) -> Value | D: ...

    async def get_many(self, keys: Iterable[Key], /) -> list[Value | None]:
        """Return the values of `keys` in their order, with None for a missing key. All come from one snapshot."""

    def scan(
        self,
        start: Bound = None,
        end: Bound = None,
        *,
        prefix: Bound = None,
        after: Key | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> AsyncIterable[tuple[Key, Value]]:
        """Iterate over the (key, value) pairs with start <= key < end and this prefix, as they are at the call.

        `after` continues behind that key, such as the last one of a page."""

    async def count(self, start: Bound = None, end: Bound = None, *, prefix: Bound = None) -> int:
        """Return the number of keys with start <= key < end and this prefix. This scans them."""


@runtime_checkable
class AsyncKeyspace(AsyncReader, Protocol):
    """The asyncio form of `Keyspace`."""

    if TYPE_CHECKING:

        @property
        def typed(self) -> AsyncTypedMethod: ...

    def watch(self, *, prefix: Key = b"", after: int | None = None) -> AsyncWatcher:
        """Return an iterator of the changes to keys with this prefix, in order.

        It begins now, or `after` the `sequence` of an earlier watcher. It raises FellBehind if changes are gone."""

    # The rest of this class is generated by scripts/dev/gen_api.py. Do not edit it.
    @overload
    async def put(
        self, key: Key, value: Value, /, *, ttl: Ttl = None, ttl_ms: int | None = None, sync: bool | None = None
    ) -> None: ...
    @overload
    async def put(
        self,
        key: Key,
        value: Value,
        /,
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        expect: int,
        sync: bool | None = None,
    ) -> int: ...

    async def put_many(
        self, pairs: Pairs, /, *, ttl: Ttl = None, ttl_ms: int | None = None, sync: bool | None = None
    ) -> None:
        """Store all pairs, or none."""

    async def delete(self, key: Key, /, *, expect: int | None = None, sync: bool | None = None) -> None:
        """Delete `key`, which need not exist. With `expect`, raise Conflict unless it has that version."""

    async def delete_range(
        self, start: Bound = None, end: Bound = None, *, prefix: Bound = None, sync: bool | None = None
    ) -> None:
        """Delete every key with start <= key < end, or every key with this prefix."""

    async def get_versioned(self, key: Key, /) -> tuple[Value | None, int]:
        """Return the value and its version, which `expect` takes. A missing key gives (None, 0)."""

    async def ttl(self, key: Key, /) -> int | None:
        """Return the milliseconds until `key` expires, or None if it does not. Raise NotFound if it is missing."""

    @overload
    async def pop(self, key: Key, /) -> Value: ...
    @overload
    async def pop[D](self, key: Key, default: D, /) -> Value | D: ...

    async def popitem(self) -> tuple[Key, Value]:
        """Delete the first key and return it with its value. Raise NotFound if there is none."""

    async def setdefault(self, key: Key, default: Value, /, *, ttl: Ttl = None, ttl_ms: int | None = None) -> Value:
        """Return the value of `key`. If it is missing, store `default` and return that."""

    async def increment(
        self, key: Key, by: Number = 1, /, *, ttl: Ttl = None, ttl_ms: int | None = None, sync: bool | None = None
    ) -> Sum:
        """Add `by` to the number at `key`, and return the sum. A missing key counts as 0.

        `ttl` or `ttl_ms` applies only to a new counter. One that exists keeps its expiry."""

    async def touch(self, key: Key, /, *, ttl: Ttl = None, ttl_ms: int | None = None, sync: bool | None = None) -> bool:
        """Give `key` a new time to live, or none if neither is given. Return False if it is missing."""

    async def delete_many(self, keys: Keys, /, *, sync: bool | None = None) -> None:
        """Delete all these keys, or none. They need not exist."""

    async def clear(self) -> None:
        """Delete every key."""


@runtime_checkable
class AsyncTransaction(AsyncReader, Protocol):
    """The asyncio form of `Transaction`. Writes are only collected, so they are not awaited."""

    if TYPE_CHECKING:

        @property
        def typed(self) -> TransactionTypedMethod: ...

        def family(self, name: Any, /) -> TransactionFamily:
            """Return a handle whose calls all work on this family."""

    # The rest of this class is generated by scripts/dev/gen_api.py. Do not edit it.
    async def ttl(self, key: Key, /) -> int | None:
        """Return the milliseconds until `key` expires, or None if it does not. Raise NotFound if it is missing."""

    def put(
        self, key: Key, value: Value, /, *, ttl: Ttl = None, ttl_ms: int | None = None, family: FamilyLike = None
    ) -> None:
        """Store `value` under `key` at the commit. The transaction itself sees it at once."""

    def put_many(
        self, pairs: Pairs, /, *, ttl: Ttl = None, ttl_ms: int | None = None, family: FamilyLike = None
    ) -> None:
        """Store all pairs at the commit."""

    def delete(self, key: Key, /, *, family: FamilyLike = None) -> None:
        """Delete `key` at the commit."""

    def delete_range(
        self, start: Bound = None, end: Bound = None, *, prefix: Bound = None, family: FamilyLike = None
    ) -> object:
        """Delete the keys that are in the range at the commit, except those that are put after this call."""

    def clear(self, *, family: FamilyLike = None) -> object:
        """Delete every key at the commit."""

    @overload
    async def pop(self, key: Key, /) -> Value: ...
    @overload
    async def pop[D](self, key: Key, default: D, /) -> Value | D: ...

    async def popitem(self) -> tuple[Key, Value]:
        """Delete the first key and return it with its value. Raise NotFound if there is none."""

    async def setdefault(self, key: Key, default: Value, /, *, ttl: Ttl = None, ttl_ms: int | None = None) -> Value:
        """Return the value of `key`. If it is missing, store `default` and return that."""

    async def increment(
        self, key: Key, by: Number = 1, /, *, ttl: Ttl = None, ttl_ms: int | None = None, family: FamilyLike = None
    ) -> Sum:
        """Add `by` to the number at `key`, and return the sum. A missing key counts as 0.

        `ttl` or `ttl_ms` applies only to a new counter. One that exists keeps its expiry."""

    async def touch(
        self, key: Key, /, *, ttl: Ttl = None, ttl_ms: int | None = None, family: FamilyLike = None
    ) -> bool:
        """Give `key` a new time to live, or none if neither is given. Return False if it is missing."""

    def delete_many(self, keys: Keys, /, *, family: FamilyLike = None) -> None:
        """Delete these keys at the commit."""

    def outside(self) -> AbstractContextManager[None]:
        """Return a `with` block for deliberate writes outside this transaction, which stay after a rollback."""

    async def commit(self) -> None:
        """Apply the writes. Raise Conflict, and write nothing, if anything that was read has changed."""

    async def rollback(self) -> None:
        """Discard the writes and end the transaction."""


@runtime_checkable
class AsyncStore(AsyncKeyspace, Protocol):
    """The asyncio form of `Store`: the result of `nokv.aio.open`, or an `AsyncClusterClient`."""

    if TYPE_CHECKING:

        @property
        def declare(self) -> AsyncDeclareMethod: ...

    def watch(self, *, prefix: Key = b"", family: FamilyLike = None, after: int | None = None) -> AsyncWatcher:
        """Return an iterator of the changes to the keys of `family` that have this prefix, in order."""

    # The rest of this class is generated by scripts/dev/gen_api.py. Do not edit it.
    def snapshot(self) -> AbstractAsyncContextManager[AsyncReader]:
        """Return a view of the present state that later writes do not change."""

    def transaction(self, *, sync: bool | None = None) -> AbstractAsyncContextManager[AsyncTransaction]:
        """Begin a transaction. A `with` block commits it, or rolls it back if the block raises."""

    async def run[T](self, function: Callable[[AsyncTransaction], Awaitable[T]], /, *, attempts_max: int = 1000) -> T:
        """Call `function` in a transaction and commit, again after each Conflict. Return its result."""

    def write_batch(self) -> AbstractAsyncContextManager[Batch]:
        """Collect writes in a `with` block, and apply them atomically at its end."""

    async def family(self, name: str, /, *, create: bool = False) -> AsyncKeyspace:
        """Return the family with this name. Raise NotFound if it does not exist, unless `create` is true."""

    async def drop_family(self, name: str, /) -> None:
        """Delete a family and all its keys."""

    async def close(self) -> None:
        """Release the store. Later calls raise Closed."""
