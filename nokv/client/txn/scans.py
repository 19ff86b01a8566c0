"""Scans and iterators of a client.

Only the fetching of a page waits for the network. Everything else is a plain iterator, which yields `PAUSE` when it
needs the next page, so that a cancelled step loses nothing. A blocking scan sets `Pages.run`, and the same iterator
then waits for the page instead.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator
from itertools import chain
from operator import itemgetter
from typing import Any, Self

from nokv.api.arguments import as_bytes
from nokv.api.buffer import PAUSE
from nokv.api.types import Buffer, Range, Row, Timeout
from nokv.client.backend import Backend, Pair, Scan
from nokv.client.hold import Hold
from nokv.client.keyspaces import Family, raw_range, resolve
from nokv.client.readset import RangeRead, ReadSet
from nokv.client.txn.readpoint import ReadPoint
from nokv.cluster.keyspace import RESERVED, Keyspace
from nokv.errors import Closed, UsageError

__all__ = ["AsyncClusterIterator", "AsyncClusterScan", "Pages", "selected"]

STEP_MAX = 4096
"""Maximum number of pairs that a growing request asks for."""
ITERATOR_STEP_FIRST = 16
"""The number of pairs that an iterator reads ahead after a seek or a change of direction."""
SCAN_GROWTH, ITERATOR_GROWTH = 8, 4
"""Each further request asks for this many times more pairs than the last."""
FIRST_BYTES = 64 << 10
"""The intended size of a small first page. Reading this much costs about as much as the request itself."""
FIRST_ROWS_MIN = 8
"""Minimum number of rows in a small first page. The size of a row is estimated from this many."""
FIRST_ROWS = 512
"""Maximum number of rows in a small first page, and the number before the size of the rows is known."""


class Pages:
    """Fetches the stored pairs of one range of one family, a page at a time.

    `options` gives the direction and the limit; its bounds are ignored. With `grows` the limit is only the size of the
    first request. Pairs that are consumed are recorded in `reads`. `lookup` finds the family, in place of the catalog
    at the scan's timestamp. Without a `point`, the scan shows the data of its creation.

    A program may leave a scan after a few rows, so the requests of a long scan begin small and grow. That would add
    requests to every scan of a program that reads them all. So the first request is large if the program has finished
    the last large first page of this family."""

    run: Callable[[Callable[[], Coroutine[Any, Any, None]]], None] | None = None
    """The function that `make_blocking` was given. It is None in a scan of the asyncio client."""

    def __init__(
        self,
        backend: Backend,
        point: ReadPoint | None,
        family: Family,
        keys: Range,
        options: Scan,
        timeout_s: Timeout,
        *,
        grows: bool = False,
        reads: ReadSet | None = None,
        lookup: Callable[[], Awaitable[Keyspace]] | None = None,
    ) -> None:
        self.deadlines = backend.deadlines
        self._backend = backend
        self._lookup = lookup
        point = point or ReadPoint(backend, timeout_s, take=self._read_whole).start()
        self._point: ReadPoint | None = point  # None once the last page has arrived
        self._family = family
        self._keys = keys
        self._scan = options._replace(limit=None) if grows else options  # what is left to read
        self._timeout_s = timeout_s
        self._step = (options.limit or 0) if grows else 0  # the limit of the current request, or 0 for none
        self._received = 0  # the pairs of that request so far
        # A long scan takes the size of its first page from `Backend.first_rows`, and updates that once.
        self._adapts = options.limit is None or options.limit > STEP_MAX
        self._reads = reads
        self._range_read: RangeRead | None = None
        self._space = backend.plain
        self._has_bounds = False  # `_begin` has put the raw bounds into `_scan`
        self._reached_end = False  # the range has no further pairs, as opposed to the limit being reached
        self._source: AsyncIterator[list[Pair]] | None = None  # the pages of the current request
        self._page: list[Pair] | None = None  # fetched, and not yet handed out

    async def load(self) -> None:
        """Fetch the next page. After an error or a cancellation, another call continues at the same key."""
        if self._point is None or self._page is not None:
            return
        hold = await self._point.hold()
        if self._point is None:  # `_read_whole` has fetched everything, or the scan was closed meanwhile
            return
        if not self._has_bounds:
            has_keys = await self._begin(hold.timestamp)
            if not has_keys:
                self._point = None
                return

        # 1. Fetch a page. An error ends the generator, so `_source` is given back only after a success.
        scan = self._scan
        source, self._source = self._source, None
        if source is None:
            limit = min(self._step, scan.limit or self._step) if self._step else scan.limit
            source = self._backend.pages(scan._replace(limit=limit), hold, self._timeout_s)
            self._received = 0
        page = await anext(source, None)

        # 2. Narrow the scan to what is left.
        if page is not None and scan.limit is not None:
            del page[scan.limit :]
            scan = scan._replace(limit=scan.limit - len(page))
        if page:
            self._received += len(page)
            last, _ = page[-1]
            scan = scan._replace(high=last) if scan.reverse else scan._replace(low=last + b"\0")

        # 3. End the scan, begin a larger request, or go on with this one. An empty `high` means no bound, except in a
        # reverse scan that has just returned the empty key.
        is_bounded = bool(scan.high) or scan.reverse
        self._reached_end = page is None or (bool(page) and is_bounded and scan.low >= scan.high)
        if self._reached_end or scan.limit == 0:
            self._point = None
        elif 0 < self._step <= self._received:  # This request has reached its own limit.
            self._step = min(SCAN_GROWTH * self._step, STEP_MAX) if self._step < STEP_MAX else 0
        else:
            self._source = source
        self._scan = scan
        self._page = page

    async def count(self) -> int:
        """Return the number of pairs, in place of `pairs`."""
        self._adapts = False
        total = 0
        while self._page is not None or self._point is not None:
            await self.load()
            total += len(self._page or ())
            self._page = None
        return total

    def _first_step(self, space: Keyspace) -> int:
        """Return the limit of the first request, or 0 for none."""
        if not self._adapts:
            return self._step
        return min(self._backend.first_rows.get((space.id, self._scan.values), FIRST_ROWS), STEP_MAX)

    async def _read_whole(self, deadline: float) -> Hold:
        """Fetch the whole result in one request if it is short, which needs no timestamp. Otherwise return one."""
        space, scan = self._family, self._scan
        if scan.limit != 0 and isinstance(space, Keyspace) and (bounds := raw_range(space, self._keys)) is not None:
            low, high = bounds
            page = await self._backend.scan_newest(scan._replace(low=low, high=high), deadline, self._first_step(space))
            if page is not None:
                self._space = space
                self._page = page
                self._point = None
                return Hold(0)  # nothing is read at it
        return await self._backend.hold(deadline)

    async def _begin(self, timestamp: int) -> bool:
        """Find the raw bounds. Return False if there is nothing to read."""
        deadline = self._backend.deadlines.deadline(self._timeout_s)
        self._space = await (
            self._lookup() if self._lookup else resolve(self._backend, self._family, deadline, timestamp)
        )
        bounds = raw_range(self._space, self._keys)
        self._has_bounds = True
        self._step = self._first_step(self._space)
        if bounds is None or self._scan.limit == 0:
            return False
        low, high = bounds
        self._scan = self._scan._replace(low=low, high=high)
        if self._reads is not None:
            self._range_read = RangeRead(*bounds, reverse=self._scan.reverse, values=self._scan.values)
            self._reads.ranges.append(self._range_read)
        return True

    def pairs(self) -> Iterator[Pair]:
        """Yield the pairs, and PAUSE whenever `load` must be awaited first."""
        return chain.from_iterable(self._pages())

    def make_blocking(self, run: Callable[[Callable[[], Coroutine[Any, Any, None]]], None]) -> None:
        """Make `pairs` call `run(load)`, which must wait for the next page, where it would otherwise yield PAUSE."""
        self.run = run

    def _pages(self) -> Iterator[Iterable[Pair]]:
        while self._page is not None or self._point is not None:
            page, self._page = self._page, None
            if page is None and self.run is not None:
                self.run(self.load)
            elif page is None:
                yield (PAUSE,)
            elif self._adapts and len(page) >= min(_small_page_rows(page), self._first_step(self._space)):
                # The next scan begins with a small page, unless the program comes back here after reading all of this.
                self._adapts = False
                kind = (self._space.id, self._scan.values)
                self._backend.first_rows[kind] = _small_page_rows(page)
                yield self._unwrapped(page)
                self._backend.first_rows[kind] = STEP_MAX
            else:
                yield self._unwrapped(page)
        if self._range_read is not None:
            self._range_read.complete = self._reached_end

    def _unwrapped(self, page: list[Pair]) -> Iterable[Pair]:
        """Return the pairs with the program's keys. In the plain family, keys below RESERVED are stored unchanged."""
        if self._range_read is not None:
            return self._recorded(page, self._range_read)
        if not page:
            return page
        first_key, _ = page[0]
        last_key, _ = page[-1]
        if self._space.id or max(first_key, last_key) >= RESERVED:
            return ((self._space.unwrap(key), value) for key, value in page)
        return page

    def _recorded(self, page: list[Pair], read: RangeRead) -> Iterator[Pair]:
        for key, value in page:
            read.add(key, value)
            yield self._space.unwrap(key), value

    def close(self) -> None:
        self._point = self._source = self._page = None


def _small_page_rows(page: list[Pair]) -> int:
    """Return the number of rows in a small first page, if they are as large as the first rows of this one."""
    size = sum(len(key) + len(value) for key, value in page[:FIRST_ROWS_MIN])
    rows_that_fit = FIRST_ROWS_MIN * FIRST_BYTES // (size + 1)
    return min(max(rows_that_fit, FIRST_ROWS_MIN), FIRST_ROWS)


def selected(pairs: Iterator[Pair], *, keys: bool, values: bool) -> Iterator[Any]:
    """Reduce the pairs to their keys or values, and pass PAUSE on."""
    if keys and values:
        return pairs
    part = itemgetter(0 if keys else 1)
    return (pair if pair is PAUSE else part(pair) for pair in pairs)


class AsyncClusterScan:
    """The result of `scan`. Use it with `async for`, from one task at a time."""

    def __init__(self, pages: Pages, items: Iterator[Any]) -> None:
        self.pages = pages
        self.items = items

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        if self.pages.deadlines.forked:
            self.pages.deadlines.check_process()
        while (item := next(self.items, None)) is not None:  # A cancelled `fetch` may replace `items` meanwhile.
            if item is not PAUSE:
                return item
            await self.pages.load()
        raise StopAsyncIteration

    async def fetch(self, count: int) -> list[Any]:
        """Return the next `count` items, or fewer at the end of the scan."""
        self.pages.deadlines.check_process()
        fetched: list[Any] = []
        while len(fetched) < count and (item := next(self.items, None)) is not None:
            if item is not PAUSE:
                fetched.append(item)
                continue
            try:
                await self.pages.load()
            except BaseException:
                self.items = _chained(fetched, self.items)  # so that the next call returns them
                raise
        return fetched

    async def close(self) -> None:
        """Release the scan. This also happens at its end and when it is garbage collected."""
        self.items = iter(())
        self.pages.close()

    aclose = close

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.close()


def _chained(first: list[Any], rest: Iterator[Any]) -> Iterator[Any]:
    yield from first
    yield from rest


class AsyncClusterIterator:
    """A cursor that can seek and step in both directions. Each move returns True if it has found an entry.

    It reads ahead in the direction of the last move. `owner` is the snapshot that it ends with, if any."""

    def __init__(
        self, backend: Backend, point: ReadPoint, family: Family, keys: Range, timeout_s: Timeout, owner: Any
    ) -> None:
        self._backend = backend
        self._point: ReadPoint | None = point
        self._family = family
        self._keys = keys
        self._timeout_s = timeout_s
        self._owner = owner
        self._rows: list[Row] = []  # the last page, in the order in which it was read
        self._position = 0
        self._reverse = False
        self._step = ITERATOR_STEP_FIRST

    async def seek_first(self) -> bool:
        """Move to the first entry."""
        return await self._fill(b"", None, reverse=False)

    async def seek_last(self) -> bool:
        """Move to the last entry."""
        return await self._fill(b"", None, reverse=True)

    async def seek(self, key: Buffer) -> bool:
        """Move to the first entry whose key is >= `key`."""
        return await self._fill(as_bytes(key), None, reverse=False)

    async def seek_for_prev(self, key: Buffer) -> bool:
        """Move to the last entry whose key is <= `key`."""
        return await self._fill(b"", as_bytes(key) + b"\0", reverse=True)

    async def next(self) -> bool:
        """Move to the next entry. Raise UsageError if the iterator is not positioned on one."""
        if self._step_in_page(reverse=False):
            return True
        return await self._fill(self.key + b"\0", None, reverse=False, continues=True)

    async def prev(self) -> bool:
        """Move to the previous entry. Raise UsageError if the iterator is not positioned on one."""
        if self._step_in_page(reverse=True):
            return True
        return await self._fill(b"", self.key, reverse=True, continues=True)

    def _step_in_page(self, *, reverse: bool) -> bool:
        """Move to the adjacent entry and return True, if that has been fetched. This does not need the event loop."""
        self._check()
        position = self._position + (1 if reverse == self._reverse else -1)
        if not 0 <= position < len(self._rows):
            return False
        self._position = position
        return True

    async def _fill(self, first: bytes, last: bytes | None, *, reverse: bool, continues: bool = False) -> bool:
        """Fetch a page of [first, last), and move to its first entry in this direction. Return False if it is empty.

        `continues` says that this is a step from the current entry, and not a seek.
        """
        backend = self._backend
        hold = await self._check().hold()
        deadline = backend.deadlines.deadline(self._timeout_s)
        space = self._family = await resolve(backend, self._family, deadline, hold.timestamp)
        own_first, own_last = self._keys
        ends = [end for end in (last, own_last) if end is not None]
        bounds = raw_range(space, (max(first, own_first), min(ends, default=None)))
        grows = continues and reverse == self._reverse
        step = min(ITERATOR_GROWTH * self._step, STEP_MAX) if grows else ITERATOR_STEP_FIRST
        rows: list[Row] = []
        if bounds is not None:
            async for page in backend.pages(Scan(*bounds, reverse=reverse, limit=step), hold, self._timeout_s):
                if page:
                    low, high = sorted(key for key, _ in (page[0], page[-1]))
                    deadline = backend.deadlines.deadline(self._timeout_s)  # Many empty pages may have come first.
                    expiries = await backend.expiries(low, high + b"\0", hold, deadline)
                    rows = [(space.unwrap(key), value, expiries.get(key)) for key, value in page]
                    break
        behind = [self._current()] if rows and continues else []  # for a step back
        self._rows = behind + rows
        self._position = len(behind)
        self._reverse = reverse
        self._step = step
        return bool(rows)

    def _check(self) -> ReadPoint:
        self._backend.deadlines.check_open()
        if self._point is None:
            raise Closed("the iterator is closed")
        if self._owner is not None and self._owner.closed:
            raise Closed("the iterator's snapshot is closed")
        return self._point

    def _current(self) -> Row:
        rows = self._rows  # before the check, because another thread may close the iterator
        self._check()
        if not rows:
            raise UsageError("the iterator stands on no entry", hint="seek first, and look at `valid`")
        return rows[self._position]

    @property
    def valid(self) -> bool:
        """True if the iterator is positioned on an entry."""
        self._check()
        return bool(self._rows)

    @property
    def key(self) -> bytes:
        key, _, _ = self._current()
        return key

    @property
    def value(self) -> bytes:
        _, value, _ = self._current()
        return value

    @property
    def item(self) -> Pair:
        key, value, _ = self._current()
        return key, value

    @property
    def expires_at_ms(self) -> int | None:
        """The Unix time in milliseconds at which this entry expires, or None."""
        _, _, expires_at_ms = self._current()
        return expires_at_ms

    @property
    def closed(self) -> bool:
        return self._point is None

    def forget(self) -> None:
        """Close the iterator, from any thread."""
        self._point = None
        self._rows = []

    async def close(self) -> None:
        self.forget()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        self.forget()
