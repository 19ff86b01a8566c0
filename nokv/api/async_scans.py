"""What the scans of asyncio share: each can be awaited for a list, and a view decodes its items.

A scan hands out its items in pages with `_next_page`, so that one compiled loop can work on the rows of any handle.
"""

import sys
from collections import deque
from collections.abc import AsyncIterator, Callable, Generator
from typing import TYPE_CHECKING, Any, Self

from nokv.api.encodings import NotesNeeded, with_notes

if TYPE_CHECKING:
    from nokv.api.zones import ZoneCheck


class BlockingTwin:
    """The base class of an asyncio handle that works by calling a blocking one, as those of a directory do."""

    async def _read_blocking[T](self, read: Callable[[Any, Callable[[], bool]], T]) -> T:
        """Return `read(blocking handle, is_cancelled)`, without blocking the event loop.

        The function may be given up and called again on a thread. It should end early once it is cancelled."""
        raise NotImplementedError


class PagedScan[T]:
    """The base class of a scan that `await` turns into a list."""

    __slots__ = ()

    def _take_ready(self) -> list[T]:
        """Return some of the next items, or none, without waiting."""
        return []

    def _take_whole(self) -> list[T] | None:
        """Return all items that are left, or else None and take none, without waiting."""
        return None

    def _has_ended(self) -> bool:
        """Return True if it is known that no item is left."""
        return False

    async def _next_page(self) -> list[T]:
        """Return some of the next items, in a list that belongs to the caller. It is empty only at the end."""
        raise NotImplementedError

    async def fetch(self, count: int) -> list[T]:
        """Return the next `count` items, or fewer at the end of the scan."""
        raise NotImplementedError

    async def _pages(self) -> AsyncIterator[list[T]]:
        while page := await self._next_page():
            yield page

    def __await__(self) -> Generator[Any, None, list[T]]:
        """Return a list of all items that have not been taken yet. If this is cancelled, the scan keeps them."""
        items = self._take_whole()
        return (yield from self.fetch(sys.maxsize).__await__()) if items is None else items


class DecodedScan[T](PagedScan[T], AsyncIterator[T]):
    """Decodes the items of a scan. It is not a generator, so it can be continued after a cancellation.

    An item that cannot be decoded raises, and the scan goes on with all the others."""

    def __init__(self, scan: Any, decode: Callable[[Any], T] | None, check: ZoneCheck | None = None) -> None:
        self._scan = scan
        self._decode = decode
        self._check = check  # None once it has passed
        self._fetched: list[Any] = []  # those that have been taken from the scan, and not decoded yet
        self._decoded: deque[T] | None = None  # those that an unfinished `await` has collected; they come first

    def __aiter__(self) -> Self:
        return self

    async def _pass_check(self, check: ZoneCheck) -> None:
        await check.run_async()
        self._check = None

    async def __anext__(self) -> T:
        if self._decoded:
            return self._decoded.popleft()
        if self._check is not None:
            await self._pass_check(self._check)
        item: T
        if self._fetched:
            item = self._fetched.pop(0)
        else:
            item = await anext(self._scan)
            self._fetched += self._scan._take_ready()  # This saves a coroutine for each of them.
        try:
            return item if self._decode is None else self._decode(item)
        except NotesNeeded:
            self._fetched.insert(0, item)
            return (await with_notes(lambda: self._take(1)))[0]

    async def fetch(self, count: int) -> list[T]:
        """Return the next `count` items, or fewer at the end of the scan."""
        if self._check is not None:
            await self._pass_check(self._check)
        missing = max(count - len(self._decoded or ()), 0)
        self._fetched += await self._scan.fetch(max(missing - len(self._fetched), 0))
        items = await with_notes(lambda: self._take(missing))
        if decoded := self._decoded:
            items[:0] = [decoded.popleft() for _ in range(count - missing)]
        return items

    def __await__(self) -> Generator[Any, None, list[T]]:
        # Most scans are short, and need none of the coroutines below.
        is_fresh = self._check is None and not self._fetched and not self._decoded
        if is_fresh and (items := self._scan._take_whole()) is not None:
            self._fetched = items
            try:
                return self._take(len(items))
            except NotesNeeded:
                pass  # The items are still there.
        return (yield from self._rest().__await__())

    async def _rest(self) -> list[T]:
        """Decode all items, one page at a time, so that other tasks run in between."""
        while (page := await self._next_page()) and not self._scan._has_ended():
            self._decoded = self._decoded or deque()
            self._decoded += page
        decoded, self._decoded = self._decoded, None
        return [*decoded, *page] if decoded else page

    async def _next_page(self) -> list[T]:
        if self._check is not None:
            await self._pass_check(self._check)
        self._fetched = self._fetched or await self._scan._next_page()
        try:
            return self._take(len(self._fetched))
        except NotesNeeded:
            return await with_notes(lambda: self._take(len(self._fetched)))

    def _take(self, count: int) -> list[T]:
        items = self._fetched[:count]
        if self._decode is not None:
            decoded: list[T] = []
            try:
                decoded.extend(map(self._decode, items))
            except NotesNeeded:
                raise
            except Exception:
                del self._fetched[len(decoded)]
                raise
            items = decoded
        del self._fetched[:count]
        return items

    async def close(self) -> None:
        """Release what the scan holds."""
        self._check, self._fetched, self._decoded = None, [], None
        await self._scan.close()

    aclose = close

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.close()
