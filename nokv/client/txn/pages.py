"""Fetches the stored pairs of a scan, a page at a time.

Only the fetching of a page waits for the network. Everything else is a plain iterator, which yields `PAUSE` when it
needs the next page, so that a cancelled wait loses nothing. A blocking scan calls `Pages.make_blocking`, and the same
iterator then waits for the page instead.

A program may leave a scan after a few rows, so the requests of a long scan begin small and grow. That would add
requests to every scan of a program that reads them all. So the first request is large if the program has finished the
last large first page of this family. `Backend.first_rows` remembers that.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator
from dataclasses import dataclass
from enum import Enum
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any

from nokv.api.types import Range, Timeout
from nokv.client.backend import Backend, Pair, Scan
from nokv.client.hold import Hold
from nokv.client.keyspaces import Family, raw_range, resolve
from nokv.client.readset import RangeRead, ReadSet
from nokv.client.txn.readpoint import FixedRead, ReadPoint
from nokv.cluster.keyspace import RESERVED, Keyspace

if TYPE_CHECKING:
    from nokv.client.txn.tallies import Tally

PAUSE: Any = object()
"""In the place of a stored pair: the reader must fetch the next page from the cluster before it continues."""
REQUEST_ROWS_MAX = 4096
"""Maximum number of pairs that a growing request asks for. The request after such a one has no limit."""
GROWTH = 8
"""Each further request asks for this many times more pairs than the last."""
FIRST_BYTES = 64 << 10
"""The intended size of a small first page. Reading this much costs about as much as the request itself."""
FIRST_ROWS_MIN = 8
"""Minimum number of rows in a small first page. The size of a row is estimated from this many."""
FIRST_ROWS = 512
"""Maximum number of rows in a small first page, and the number before the size of the rows is known."""

_Run = Callable[[Callable[[], Coroutine[Any, Any, None]]], None]


class Sizing(Enum):
    """The way to choose the limit of a scan's first request without a number from the caller."""

    LEARNT = "the program's earlier scans of the family tell how many rows it will take"


def sizing_for(limit: int | None) -> Sizing | int:
    """Return the sizing of a scan from which the program takes at most `limit` rows."""
    return Sizing.LEARNT if limit is None or limit > REQUEST_ROWS_MAX else limit


def unwrapped(space: Keyspace, pairs: list[Pair]) -> Iterable[Pair]:
    """Return a page with the program's keys. In the plain family, keys below RESERVED are stored unchanged."""
    if not pairs:
        return pairs
    first_key, _ = pairs[0]
    last_key, _ = pairs[-1]
    if space.id or max(first_key, last_key) >= RESERVED:
        return ((space.unwrap(key), value) for key, value in pairs)
    return pairs


@dataclass(slots=True)
class Query:
    """The rows that a caller wants from one range of one family. It does not change."""

    family: Family
    keys: Range
    options: Scan
    """The direction, the limit and the kind of read. Its bounds are ignored."""
    timeout_s: Timeout
    sizing: Sizing | int
    """How the first request is limited, or the number of rows that it asks for."""
    reads: ReadSet | None = None
    """The record of a transaction, to which the pairs are added as they are consumed."""
    lookup: Callable[[], Awaitable[Keyspace]] | None = None
    """Finds the family, in place of the catalog at the scan's timestamp."""
    confirm: Callable[[], Awaitable[None]] | None = None
    """Raises if the family has been upgraded. It is awaited once it is certain which state the scan reads."""

    def first_rows(self, backend: Backend, space: Keyspace) -> int:
        """Return the limit of the first request."""
        if self.sizing is Sizing.LEARNT:
            return self.learnt_rows(backend, space)
        return self.sizing

    def learnt_rows(self, backend: Backend, space: Keyspace) -> int:
        """Return the size of a first page that suits the program's earlier scans of this kind."""
        return min(backend.first_rows.get((space.id, self.options.values), FIRST_ROWS), REQUEST_ROWS_MAX)


@dataclass(slots=True)
class _Page:
    """Pairs with raw keys, as they have come from a store."""

    pairs: list[Pair]
    space: Keyspace
    record: RangeRead | None = None
    ends_range: bool = False
    """True if the range has no further pairs, as opposed to the scan's limit being reached."""

    def unwrapped(self) -> Iterable[Pair]:
        """Return the pairs with the program's keys, and record them as they are consumed."""
        return unwrapped(self.space, self.pairs) if self.record is None else self._recorded(self.record)

    def _recorded(self, record: RangeRead) -> Iterator[Pair]:
        for key, value in self.pairs:
            record.add(key, value)
            yield self.space.unwrap(key), value
        record.complete = self.ends_range


@dataclass(slots=True)
class _Request:
    """One call of `Backend.pages` that has not ended."""

    pages: AsyncIterator[list[Pair]]
    received: int = 0


@dataclass(slots=True)
class _Fetcher:
    """Fetches the pages of a raw range at one timestamp, with requests that grow."""

    hold: Hold
    space: Keyspace
    record: RangeRead | None
    left: Scan
    """The part of the range and of the limit that has not been fetched."""
    request_rows: int | None
    """The limit of the current request, or None if it asks for all that is left."""
    request: _Request | None = None

    async def next_page(self, backend: Backend, timeout_s: Timeout) -> _Page:
        """Fetch the next page. After an error or a cancellation, another call continues at the same key."""
        # 1. Fetch a page. An error ends the request, so it is given back only after a success.
        left, rows = self.left, self.request_rows
        request, self.request = self.request, None
        if request is None:
            scan = left if rows is None else left._replace(limit=min(rows, left.limit or rows))
            request = _Request(backend.pages(scan, self.hold, timeout_s))
        pairs = await anext(request.pages, None)
        if pairs is None:
            return _Page([], self.space, self.record, ends_range=True)

        # 2. Narrow the scan to what is left.
        if left.limit is not None:
            del pairs[left.limit :]
            left = left._replace(limit=left.limit - len(pairs))
        if pairs:
            last, _ = pairs[-1]
            left = left._replace(high=last) if left.reverse else left._replace(low=last + b"\0")
        self.left = left

        # 3. Go on with this request, or with a larger one if it has reached its own limit.
        request.received += len(pairs)
        if rows is None or request.received < rows:
            self.request = request
        else:
            self.request_rows = min(GROWTH * rows, REQUEST_ROWS_MAX) if rows < REQUEST_ROWS_MAX else None

        # An empty `high` means no bound, except in a reverse scan that has just returned the empty key.
        is_bounded = bool(left.high) or left.reverse
        return _Page(pairs, self.space, self.record, ends_range=bool(pairs) and is_bounded and left.low >= left.high)


class Pages:
    """The stored pairs that a query finds at `point`, or without a `point` at the creation of this object.

    `_source` is where the next page comes from. It goes through these states, and may skip the second:

    1. A `FixedRead`, which gives the timestamp to read at, or the whole result of a short scan.
    2. A `_Fetcher`.
    3. None, once the last page has arrived or the scan is closed.
    """

    def __init__(self, backend: Backend, query: Query, point: ReadPoint | None) -> None:
        self.deadlines = backend.deadlines
        self._backend = backend
        self._query = query
        self._source: ReadPoint | FixedRead[Hold | _Page] | _Fetcher | None
        self._source = point or FixedRead(backend, query.timeout_s, partial(_whole_or_hold, backend, query)).start()
        self._page: _Page | None = None  # fetched, and not yet handed out
        self._run: _Run | None = None

    def make_blocking(self, run: _Run) -> None:
        """Make `pairs` call `run(load)`, which must wait for the next page, where it would otherwise yield PAUSE."""
        self._run = run

    def pairs(self) -> Iterator[Pair]:
        """Yield the pairs, and PAUSE whenever `load` must be awaited first."""
        return chain.from_iterable(self._pages())

    async def summarize(self, tally_for: Callable[[Keyspace], Tally]) -> Tally | None:
        """Add all pairs to the tally for their family, in place of `pairs`. Return None if the range is empty."""
        assert isinstance(self._source, FixedRead)
        start = await self._source.result()
        if self._query.confirm is not None:
            await self._query.confirm()
        if isinstance(start, _Page):
            tally = tally_for(start.space)
            tally.add_pairs(start.pairs)
            return tally
        if (fetcher := await self._fetcher_at(start)) is None:
            return None
        tally = tally_for(fetcher.space)
        await tally.add_scan(self._backend, fetcher.left, start, self._query.timeout_s)
        return tally

    def close(self) -> None:
        self._source = self._page = None

    async def load(self) -> None:
        """Fetch the next page. After an error or a cancellation, another call continues at the same key."""
        source = self._source
        if source is None or self._page is not None:
            return
        if isinstance(source, _Fetcher):
            await self.deadlines.on_loop()
            self._backend.keep(source.hold)
            await self._load_from(source)
            return

        start = await source.result()
        if self._query.confirm is not None:
            await self._query.confirm()
        if isinstance(start, _Page):
            self._source, self._page = None, start
            return
        fetcher = await self._fetcher_at(start)
        if self._source is not None:  # The scan may have been closed meanwhile.
            self._source = fetcher
            if fetcher is not None:
                await self._load_from(fetcher)

    async def _load_from(self, fetcher: _Fetcher) -> None:
        page = await fetcher.next_page(self._backend, self._query.timeout_s)
        if page.ends_range or fetcher.left.limit == 0:
            self._source = None
        self._page = page

    async def _fetcher_at(self, hold: Hold) -> _Fetcher | None:
        """Find the family and the raw bounds. Return None if there is nothing to read."""
        backend, query = self._backend, self._query
        deadline = backend.deadlines.deadline(query.timeout_s)
        space = await (query.lookup() if query.lookup else resolve(backend, query.family, deadline, hold.timestamp))
        bounds = raw_range(space, query.keys)
        if bounds is None or query.options.limit == 0:
            return None
        low, high = bounds
        scan = query.options._replace(low=low, high=high)
        record = None
        if query.reads is not None:
            record = RangeRead(low, high, reverse=scan.reverse, values=scan.values)
            query.reads.ranges.append(record)
        return _Fetcher(hold, space, record, scan, query.first_rows(backend, space))

    def _pages(self) -> Iterator[Iterable[Pair]]:
        backend, query = self._backend, self._query
        may_learn = query.sizing is Sizing.LEARNT  # One page of the scan shows what the next scan should begin with.
        while self._page is not None or self._source is not None:
            page, self._page = self._page, None
            if page is None and self._run is not None:
                self._run(self.load)
            elif page is None:
                yield (PAUSE,)
            elif may_learn and len(page.pairs) >= min(_small_rows(page), query.learnt_rows(backend, page.space)):
                # The next scan begins with a small page, unless the program comes back here after reading all of this.
                may_learn = False
                kind = (page.space.id, query.options.values)
                backend.first_rows[kind] = _small_rows(page)
                yield page.unwrapped()
                backend.first_rows[kind] = REQUEST_ROWS_MAX
            else:
                yield page.unwrapped()


async def _whole_or_hold(backend: Backend, query: Query, deadline: float) -> Hold | _Page:
    """Return the whole result if one request can get it, which needs no timestamp. Otherwise return a timestamp."""
    space, options = query.family, query.options
    if options.limit != 0 and isinstance(space, Keyspace) and (bounds := raw_range(space, query.keys)) is not None:
        low, high = bounds
        rows_max = query.first_rows(backend, space)
        pairs = await backend.scan_newest(options._replace(low=low, high=high), deadline, rows_max)
        if pairs is not None:
            return _Page(pairs, space)
    return await backend.hold(deadline)


def _small_rows(page: _Page) -> int:
    """Return the number of rows in a small first page, if they are as large as the first rows of this one."""
    size = sum(len(key) + len(value) for key, value in page.pairs[:FIRST_ROWS_MIN])
    rows_that_fit = FIRST_ROWS_MIN * FIRST_BYTES // (size + 1)
    return min(max(rows_that_fit, FIRST_ROWS_MIN), FIRST_ROWS)
