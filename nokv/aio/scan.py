"""Scans and iterators of a directory for asyncio.

A scan fetches one chunk of items at a time, inline if it can and otherwise on a thread. A cancelled scan keeps the
chunk that was being fetched, so continuing it misses nothing. A cancelled move leaves an iterator where it was."""

import asyncio
import concurrent.futures
import functools
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from itertools import chain
from types import TracebackType
from typing import TYPE_CHECKING, Any

from nokv._ext.db.inline import DEFERRED, ChunkedScan
from nokv._ext.read.iterator import Iterator
from nokv.aio.threads import Host, outcome
from nokv.api.arguments import as_bytes
from nokv.api.async_scans import PagedScan
from nokv.env.ports import Buffer
from nokv.errors import NoKVError, UsageError

if TYPE_CHECKING:
    from nokv.api.zones import ZoneCheck

_Entry = tuple[tuple[bytes, bytes], int | None]
"""An item and its expiry time."""

CHUNK_FIRST = 32
CHUNK_MAX = 512
"""The number of items in a chunk begins small, because a program may leave a scan early, and grows up to this."""
MEASURED_ITEMS = 16
"""If the host limits the bytes of a chunk, its size is checked after this many items."""
AHEAD_BYTES = 256 << 10
"""An iterator stops reading ahead at this size."""


class AsyncScan[T](ChunkedScan, PagedScan[T]):
    """The result of `scan`. Use it with `async for`, from one task at a time, or await it for a list."""

    _host: Host
    # The fetch that has been started, until its items are taken. It outlives a cancelled wait.
    _pending: concurrent.futures.Future[tuple[list[T], bool]] | None = None
    _size = 0  # the number of items that a thread has fetched last

    if TYPE_CHECKING:

        def __aiter__(self) -> AsyncScan[T]: ...

    async def __anext__(self) -> T:
        # This is not compiled, because only a coroutine of Python returns its result without raising StopIteration.
        item: T
        while (item := self._next_item()) is DEFERRED:
            if self._ended:
                raise StopAsyncIteration
            if not self._take_inline():
                await self._next_chunk()
            elif self._host.must_pause:
                await self._host.pause()
        return item

    async def _next_chunk(self) -> None:
        """Add one more chunk from a thread. After an error, every later call raises UsageError."""
        if self._failed:
            raise UsageError(f"the scan ended with an error before ({self._failed})", hint="begin a new scan")
        if self._pending is None:
            size = min(self._size * 4, CHUNK_MAX) or CHUNK_FIRST
            self._pending = self._host.submit(_fetch_chunk, self._source.fetch, size, self._host.scan_bytes_max)
            self._size = size

        pending = self._pending
        try:
            items, ended = await outcome(pending)
        except asyncio.CancelledError:
            raise  # the fetch continues, and the next call takes its chunk
        except BaseException as error:
            self._pending = None
            self._failed = f"{type(error).__name__}: {error}"
            raise

        if self._pending is pending and not self._ended:  # The scan may have been closed meanwhile.
            self._pending = None
            self._ended = ended
            self._add(items)

    async def fetch(self, count: int) -> list[T]:
        """Return the next `count` items, or fewer at the end of the scan."""
        while self._buffered < count and not self._ended:
            if not self._take_inline():
                await self._next_chunk()
            elif self._host.must_pause:
                await self._host.pause()
        return self._take(min(count, self._buffered))

    def _take_ready(self) -> list[T]:
        return self._take(self._buffered)

    def _has_ended(self) -> bool:
        return self._ended and not self._buffered

    async def _next_page(self) -> list[T]:
        while not self._buffered and not self._ended:
            if not self._take_inline():
                await self._next_chunk()
            elif self._host.must_pause:
                await self._host.pause()
        return self._take(self._buffered)

    async def close(self) -> None:
        """Release the scan. This also happens at its end and when it is garbage collected."""
        self._take(self._buffered)
        self._ended = True
        if self._pending is not None:
            await asyncio.wait([asyncio.wrap_future(self._pending)])
            self._pending = None
        if not self._is_released:
            await self._host.call(self._source.close)

    async def __aenter__(self) -> AsyncScan[T]:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()


class CheckedScan:
    """A blocking scan that gives no item before the check of its time zones has passed."""

    def __init__(self, scan: Any, check: ZoneCheck) -> None:
        self._scan = scan
        self._check = check
        self.close = scan.close

    def fetch(self, count: int) -> list[Any]:
        self._check.run()
        items: list[Any] = self._scan.fetch(count)
        return items

    def _next_chunk(self) -> tuple[list[Any], bool]:
        self._check.run()
        chunk: tuple[list[Any], bool] = self._scan._next_chunk()
        return chunk


def _fetch_chunk(fetch: Callable[[int], list[Any]], count: int, bytes_max: int) -> tuple[list[Any], bool]:
    """Return the next items, and whether the scan has ended. A `bytes_max` of 0 means that only `count` limits them."""
    if not bytes_max:
        chunk = fetch(count)
        return chunk, len(chunk) < count
    chunk = []
    size = 0
    while len(chunk) < count and size < bytes_max:
        items = fetch(MEASURED_ITEMS)
        chunk += items
        if len(items) < MEASURED_ITEMS:
            return chunk, True
        # An item is a pair, or only a key or a value.
        size += sum(map(len, chain.from_iterable(items) if isinstance(items[0], tuple) else items))
    return chunk, False


class AsyncIterator:
    """A cursor that can seek and step in both directions. Each move returns True if it has found an entry."""

    def __init__(self, host: Host, inner: Iterator) -> None:
        self._host = host
        self._inner = inner
        self._mutex = threading.Lock()  # guards `inner`, because a cancelled move may still be running
        # The position is `_entry`, which only the event loop changes. `inner` may be further, after reading ahead.
        self._entry: _Entry | None = None
        self._ahead: deque[_Entry] = deque()
        self._ahead_max = 0  # grows while the steps keep their direction
        self._reverse = False  # the direction in which `_ahead` was read

    def _read(self, move: Callable[[], bool], step: Callable[[], bool], ahead_max: int) -> deque[_Entry]:
        """Return the entry that `move` finds, and up to `ahead_max` more that `step` finds from there."""
        inner = self._inner
        with self._mutex:
            if not move():
                return deque()
            key, value = inner.item
            entries = deque([((key, value), inner.expires_at_ms)])
            size = len(value)
            with suppress(NoKVError, OSError):  # `inner` raises it again, after the readable entries are taken.
                while len(entries) <= ahead_max and size < AHEAD_BYTES and step():
                    key, value = inner.item
                    entries.append(((key, value), inner.expires_at_ms))
                    size += len(key) + len(value)
            return entries

    async def _move(
        self, move: Callable[[], bool], step: Callable[[], bool] = lambda: False, ahead_max: int = 0
    ) -> bool:
        """Run `_read` on a thread, and make its first entry the current one. Return False if there is none."""
        try:
            self._ahead = await self._host.call(self._read, move, step, ahead_max)
        except Exception:
            self._entry = None
            self._ahead = deque()
            raise
        self._entry = self._ahead.popleft() if self._ahead else None
        self._ahead_max = 0
        return self._entry is not None

    def _step_ahead(self, *, reverse: bool) -> bool:
        """Move to the adjacent entry and return True, if that has been read already. This needs no thread."""
        if not self._ahead or reverse != self._reverse:
            return False
        if self._host.closing is not None or not self._mutex.acquire(blocking=False):
            return False
        try:
            _ = self._inner.valid  # raises if the iterator or its snapshot is closed
        finally:
            self._mutex.release()
        self._entry = self._ahead.popleft()
        return True

    async def _step(self, *, reverse: bool) -> bool:
        """Step on a thread, and read ahead. `inner` may have run ahead before, so it first returns to this entry."""
        inner = self._inner
        key = self.key if self.valid else None
        step = inner.prev if reverse else inner.next
        count = self._ahead_max if reverse == self._reverse else 0

        def move() -> bool:
            if key is not None and not (inner.valid and inner.key == key):
                inner.seek(key)
            return step()

        found = await self._move(move, step, count)
        self._ahead_max = min(2 * count + 1, CHUNK_MAX)  # 1, 3, 7 and so on
        self._reverse = reverse
        return found

    async def seek_first(self) -> bool:
        return await self._move(self._inner.seek_first)

    async def seek_last(self) -> bool:
        return await self._move(self._inner.seek_last)

    async def seek(self, key: Buffer) -> bool:
        """Move to the first entry whose key is >= `key`."""
        return await self._move(functools.partial(self._inner.seek, as_bytes(key)))

    async def seek_for_prev(self, key: Buffer) -> bool:
        """Move to the last entry whose key is <= `key`."""
        return await self._move(functools.partial(self._inner.seek_for_prev, as_bytes(key)))

    async def next(self) -> bool:
        return self._step_ahead(reverse=False) or await self._step(reverse=False)

    async def prev(self) -> bool:
        return self._step_ahead(reverse=True) or await self._step(reverse=True)

    def _current(self) -> _Entry:
        if self._entry is None:
            raise UsageError("the iterator stands on no entry")
        return self._entry

    @property
    def valid(self) -> bool:
        """True if the iterator is positioned on an entry."""
        return self._entry is not None

    @property
    def item(self) -> tuple[bytes, bytes]:
        item, _ = self._current()
        return item

    @property
    def key(self) -> bytes:
        return self.item[0]

    @property
    def value(self) -> bytes:
        return self.item[1]

    @property
    def expires_at_ms(self) -> int | None:
        """The Unix time in milliseconds at which this entry expires, or None."""
        _, expires_at_ms = self._current()
        return expires_at_ms

    @property
    def closed(self) -> bool:
        return self._inner.closed

    def _end(self) -> None:
        with self._mutex:
            self._inner.close()

    async def close(self) -> None:
        self._entry = None
        self._ahead = deque()
        await self._host.call(self._end)

    async def __aenter__(self) -> AsyncIterator:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()
