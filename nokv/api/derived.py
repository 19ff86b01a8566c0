"""The methods that every store builds from its `get`, `put`, `delete`, `scan` and `transaction`. Pure.

A store's own `pop`, `popitem`, `setdefault`, `increment` and `touch` run those of a transaction, and so are atomic.
"""

import functools
import itertools
from collections.abc import Awaitable, Callable, Generator, Iterable, Iterator, Mapping
from types import CoroutineType
from typing import Any, NoReturn, cast, overload

from nokv.api.arguments import as_bytes, copied, copied_pair, missing_key
from nokv.api.encodings import NotesNeeded
from nokv.api.numeric import addition
from nokv.api.ttl import milliseconds
from nokv.api.types import Buffer, BytesLike, FamilyLike, Ttl
from nokv.errors import AmbiguousTimestamp, Conflict, NotFound, UsageError

COUNTED_AT_ONCE = 4096
"""`count` fetches this many keys at a time."""
UPDATE_BYTES = 4 << 20
"""`update` writes in batches of about this size."""
PAIR_BYTES = 64
"""Each pair counts with this much more than its value, which also bounds a batch of empty values."""
MISSING: Any = object()
"""The default of `pop`, which makes it raise for a missing key."""

type Change[T] = Callable[[bytes, bytes | None], tuple[bytes | None, T]]
"""Gets a key and its stored value, or None, and returns the next value and the result of the call.

A next value of None deletes the key, and the stored object itself leaves it alone. A value that is replaced keeps its
expiry. Every handle applies such a function atomically with `_modify(key, change)`, where the key None stands for the
first one. It may call the function more than once."""


def insert(value: bytes, _key: bytes, stored: bytes | None) -> tuple[bytes, bool]:
    """With its first argument bound by `partial`, this is the `Change` of `add`. It returns False if the key exists."""
    return (value, True) if stored is None else (stored, False)


def rewrite[T](
    function: Callable[[bytes, bytes], tuple[bytes, T]], shown_key: object, key: bytes, stored: bytes | None
) -> tuple[bytes, T]:
    """With its first two arguments bound by `partial`, this is the `Change` of `patch`. The key must exist."""
    if stored is None:
        raise NotFound(f"no key {shown_key!r}")
    return function(key, stored)


def purpose_of(change: Change[Any]) -> object:
    """Return `insert` or `rewrite` if a change is one of those. A client saves requests if it knows that."""
    return change.func if isinstance(change, functools.partial) else None


def _take_value(_key: bytes, stored: bytes | None) -> tuple[None, bytes | None]:
    return None, stored


def _take_pair(key: bytes, stored: bytes | None) -> tuple[None, tuple[bytes, bytes | None]]:
    return None, (key, stored)


def _keep_or_store(default: Any, _key: bytes, stored: bytes | None) -> tuple[bytes, bytes]:
    value = as_bytes(default, "value") if stored is None else stored  # raises for None
    return value, value


class TransactionMethods:
    """The derived methods of a blocking transaction.

    The subclass provides the basic ones, and `_replace`, which gives a key a new value and keeps its expiry."""

    def _modify[T](
        self: Any,
        key: bytes | None,
        change: Change[T],
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        family: FamilyLike = None,
    ) -> T:
        """Apply a `Change`. The time to live is for a key that did not exist."""
        if key is not None:
            stored = self.get(key, family=family)
        elif first := self.scan(limit=1, family=family).fetch(1):
            ((key, stored),) = first
        else:
            raise NotFound("there is no key left")
        value, result = change(key, stored)
        if value is stored:
            pass
        elif value is None:
            self.delete(key, family=family)
        elif stored is None:
            self.put(key, value, ttl=ttl, ttl_ms=ttl_ms, family=family)
        else:
            self._replace(key, value, family)
        return result

    def count(
        self: Any,
        start: Buffer | None = None,
        end: Buffer | None = None,
        *,
        prefix: Buffer | None = None,
        family: FamilyLike = None,
    ) -> int:
        """Return the number of keys with start <= key < end and this prefix. This scans them."""
        return count_rows(self.scan(start, end, prefix=prefix, values=False, family=family))

    @overload
    def pop(self, key: Buffer, *, family: FamilyLike = None) -> bytes: ...
    @overload
    def pop[D](self, key: Buffer, default: D, *, family: FamilyLike = None) -> bytes | D: ...
    def pop(self: Any, key: Buffer, default: Any = MISSING, *, family: FamilyLike = None) -> Any:
        """Delete `key` and return its value. If it is missing, return `default` or raise NotFound (a KeyError)."""
        return popped(key, self._modify(as_bytes(key), _take_value, family=family), default)

    def popitem(self: Any, *, family: FamilyLike = None) -> tuple[bytes, bytes]:
        """Delete the first key and return it with its value. Raise NotFound if there is none."""
        return cast("tuple[bytes, bytes]", self._modify(None, _take_pair, family=family))

    def setdefault(
        self: Any,
        key: Buffer,
        default: BytesLike | None = None,
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        family: FamilyLike = None,
    ) -> bytes:
        """Return the value of `key`. If it is missing, store `default` with this time to live and return that."""
        change = functools.partial(_keep_or_store, default)
        return cast(bytes, self._modify(as_bytes(key), change, ttl=ttl, ttl_ms=ttl_ms, family=family))

    def increment(
        self: Any, key: Buffer, by: float = 1, *, ttl: Ttl = None, ttl_ms: int | None = None, family: FamilyLike = None
    ) -> Any:
        """Add `by` to the number at `key`, and return the sum. A missing key counts as 0.

        `ttl` or `ttl_ms` applies only to a new counter. One that exists keeps its expiry."""
        key, ttl_ms = as_bytes(key), milliseconds(ttl, ttl_ms)
        stored = self.get(key, family=family)
        data, total = addition(by).apply(key, stored)
        if stored is None:
            self.put(key, data, ttl_ms=ttl_ms, family=family)
        else:
            self._replace(key, data, family)
        return total

    def touch(self: Any, key: Buffer, *, ttl: Ttl = None, ttl_ms: int | None = None, family: FamilyLike = None) -> bool:
        """Give `key` a new time to live, or none if neither is given. Return False if it is missing."""
        key, ttl_ms = as_bytes(key), milliseconds(ttl, ttl_ms)
        value = self.get(key, family=family)
        if value is not None:
            self.put(key, value, ttl_ms=ttl_ms, family=family)
        return value is not None

    def __getitem__(self: Any, key: Buffer) -> bytes:
        return cast(bytes, popped(key, self.get(key), default=MISSING))

    def __setitem__(self: Any, key: Buffer, value: BytesLike) -> None:
        self.put(key, value)

    def __delitem__(self: Any, key: Buffer) -> None:
        self.pop(key)

    def __contains__(self: Any, key: object) -> bool:
        return self.get(key) is not None

    def keys(self: Any) -> Iterator[bytes]:
        """Iterate over the keys. Without this method, `dict(txn)` would take each key for a pair."""
        return cast("Iterator[bytes]", iter(self.scan(values=False)))

    __iter__ = keys


def never() -> bool:
    return False


def count_rows(scan: Any, is_cancelled: Callable[[], bool] = never) -> int:
    """Return the number of rows in a scan, which this consumes. A directory's scan can skip them without a copy."""
    skip = getattr(scan, "_skip", None) or (lambda count: len(scan.fetch(count)))
    total = 0
    while not is_cancelled() and (passed := skip(COUNTED_AT_ONCE)):
        total += passed
    return total


def run_transaction[T](begin: Callable[[], Any], function: Callable[[Any], T], lost: Callable[[Conflict], None]) -> T:
    """Call `function` with a transaction from `begin`, and commit. After a Conflict, try again unless `lost` raises."""
    while True:
        with begin() as transaction:
            # While the function runs, only a refused snapshot is retried, because any other Conflict comes from the
            # function's own calls. From the commit on, every Conflict is.
            retried: type[Conflict] = AmbiguousTimestamp
            try:
                answer = function(transaction)
                if isinstance(answer, CoroutineType):
                    refuse_coroutine(answer)
                retried = Conflict
                if not transaction.closed:
                    transaction.commit()
                return answer
            except retried as error:
                transaction.rollback()
                lost(error)


def refuse_coroutine(answer: CoroutineType[Any, Any, Any]) -> NoReturn:
    """Raise the error of a blocking `run` whose function has returned a coroutine, and so has done nothing yet."""
    answer.close()
    raise UsageError(
        "the run of a blocking handle cannot await an async function; nothing was written",
        hint="pass a plain function, or use nokv.aio.open or nokv.connect_async",
    )


class AsyncTransactionMethods:
    """The derived methods of an asyncio transaction. The subclass provides the basic ones.

    Several tasks may share a transaction, as in `asyncio.gather`, so one may write a key while another waits to read
    it. Each method therefore passes what it has read through `_latest`, and does not wait again before it writes.

    The subclass also provides `_latest`, which returns the transaction's own write of a key if there is one,
    `_expiry_of`, which reads the expiry of a key, and `_replace`, which writes a value with that expiry. Its commit
    begins with `_run_checks`."""

    _checks: tuple[Callable[[], Awaitable[None]], ...] = ()

    def _check_at_commit(self, check: Callable[[], Awaitable[None]]) -> None:
        """Make the commit depend on `check`, for a write that is not awaited and so cannot read anything itself."""
        self._checks = (*self._checks, check)

    async def _run_checks(self: Any) -> None:
        """Run the checks of the writes. If one raises, the transaction is rolled back."""
        try:
            while self._checks:  # Another task may add one meanwhile.
                await self._checks[0]()
                self._checks = self._checks[1:]
        except BaseException:
            await self.rollback()
            raise

    async def _modify[T](
        self: Any,
        key: bytes | None,
        change: Change[T],
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        family: FamilyLike = None,
    ) -> T:
        """Apply a `Change`. The time to live is for a key that did not exist."""
        asked = key
        if key is None:
            key, stored = await self._first_pair(family)
        else:
            stored = self._latest(key, await self.get(key, family=family), family)
        try:
            value, result = change(key, stored)
        except NotesNeeded as need:
            await need.load()
            return cast(T, await self._modify(asked, change, ttl=ttl, ttl_ms=ttl_ms, family=family))
        expiry = None
        if stored is not None and value is not None and value is not stored:
            expiry = await self._expiry_of(key, family)
            if (latest := self._latest(key, stored, family)) is not stored:
                stored = latest
                value, result = change(key, stored)
        if value is stored:
            pass
        elif value is None:
            self.delete(key, family=family)
        elif stored is None:
            self.put(key, value, ttl=ttl, ttl_ms=ttl_ms, family=family)
        else:
            self._replace(key, value, family, expiry)
        return result

    async def _first_pair(self: Any, family: FamilyLike) -> tuple[bytes, bytes]:
        # If another task has deleted the first key during the scan, the next one is tried.
        while first := await self.scan(limit=1, family=family).fetch(1):
            ((key, value),) = first
            if self._latest(key, value, family) != value:  # Only a get adds the stored fields to a pending value.
                value = self._latest(key, await self.get(key, family=family), family)
            if value is not None:
                return key, value
        raise NotFound("there is no key left")

    async def count(
        self: Any,
        start: Buffer | None = None,
        end: Buffer | None = None,
        *,
        prefix: Buffer | None = None,
        family: FamilyLike = None,
    ) -> int:
        """Return the number of keys with start <= key < end and this prefix. This scans them."""
        return await count_async_rows(self.scan(start, end, prefix=prefix, values=False, family=family))

    @overload
    async def pop(self, key: Buffer, *, family: FamilyLike = None) -> bytes: ...
    @overload
    async def pop[D](self, key: Buffer, default: D, *, family: FamilyLike = None) -> bytes | D: ...
    async def pop(self: Any, key: Buffer, default: Any = MISSING, *, family: FamilyLike = None) -> Any:
        """Delete `key` and return its value. If it is missing, return `default` or raise NotFound (a KeyError)."""
        key = as_bytes(key)
        return popped(key, await self._modify(key, _take_value, family=family), default)

    async def popitem(self: Any, *, family: FamilyLike = None) -> tuple[bytes, bytes]:
        """Delete the first key and return it with its value. Raise NotFound if there is none."""
        return cast("tuple[bytes, bytes]", await self._modify(None, _take_pair, family=family))

    async def setdefault(
        self: Any,
        key: Buffer,
        default: Any = None,
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        family: FamilyLike = None,
    ) -> bytes:
        """Return the value of `key`. If it is missing, store `default` with this time to live and return that."""
        change = functools.partial(_keep_or_store, copied(default))
        return cast(bytes, await self._modify(as_bytes(key), change, ttl=ttl, ttl_ms=ttl_ms, family=family))

    async def increment(
        self: Any, key: Buffer, by: float = 1, *, ttl: Ttl = None, ttl_ms: int | None = None, family: FamilyLike = None
    ) -> Any:
        """Add `by` to the number at `key`, and return the sum. A missing key counts as 0.

        `ttl` or `ttl_ms` applies only to a new counter. One that exists keeps its expiry."""
        key, ttl_ms = as_bytes(key), milliseconds(ttl, ttl_ms)
        stored = await self.get(key, family=family)
        expiry = None if stored is None else await self._expiry_of(key, family)
        stored = self._latest(key, stored, family)
        data, total = addition(by).apply(key, stored)
        if stored is None:
            self.put(key, data, ttl_ms=ttl_ms, family=family)
        else:
            self._replace(key, data, family, expiry)
        return total

    async def touch(
        self: Any, key: Buffer, *, ttl: Ttl = None, ttl_ms: int | None = None, family: FamilyLike = None
    ) -> bool:
        """Give `key` a new time to live, or none if neither is given. Return False if it is missing."""
        key, ttl_ms = as_bytes(key), milliseconds(ttl, ttl_ms)
        value = self._latest(key, await self.get(key, family=family), family)
        if value is not None:
            self.put(key, value, ttl_ms=ttl_ms, family=family)
        return value is not None


async def count_async_rows(scan: Any) -> int:
    """Return the number of rows in a scan, which this consumes."""
    total = 0
    while fetched := len(await scan._next_page()):
        total += fetched
    return total


async def run_async_transaction[T](
    begin: Callable[[], Any], function: Callable[[Any], Awaitable[T]], lost: Callable[[Conflict], Awaitable[object]]
) -> T:
    """Like `run_transaction`, for asyncio."""
    while True:
        async with begin() as transaction:
            retried: type[Conflict] = AmbiguousTimestamp
            try:
                answer = await function(transaction)
                retried = Conflict
                if not transaction.closed:
                    await transaction.commit()
                return answer
            except retried as error:
                await transaction.rollback()
                await lost(error)


def popped(key: object, value: Any, default: Any) -> Any:
    """Return the result of a `pop` that found `value`."""
    if value is None and default is MISSING:
        raise missing_key(key)
    return default if value is None else value


def update_pairs(other: Any) -> Iterable[Any]:
    """Return the pairs of the first argument of `update`, which may be a mapping."""
    if isinstance(other, Mapping):
        return other.items()
    if hasattr(other, "keys"):
        return ((key, other[key]) for key in list(other.keys()))
    return cast("Iterable[Any]", other)


def update_batches(other: Any, more: Mapping[str, Any]) -> Iterator[list[Any]]:
    """Divide the arguments of `update`, which are those of `dict.update`, into lists of pairs.

    Each buffer is copied before the next pair is taken, because an iterator may refill it."""
    batch: list[Any] = []
    size = 0
    for pair in map(copied_pair, itertools.chain(update_pairs(other), more.items())):
        batch.append(pair)
        size += PAIR_BYTES
        if len(pair) == 2 and hasattr(pair[1], "__len__"):  # The write reports a malformed pair.
            size += len(pair[1])
        if size >= UPDATE_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


class Done:
    """The result of a call that has finished already. Unlike a coroutine, it may be awaited or not."""

    def __await__(self) -> Generator[None]:
        yield from ()


DONE = Done()
