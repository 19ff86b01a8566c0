"""The scan that the asyncio client returns. `pages.py` fetches its pairs."""

from collections.abc import Iterator
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Self

from nokv.api.async_scans import PagedScan
from nokv.client.backend import Pair
from nokv.client.txn.overlay import OverlaidPages
from nokv.client.txn.pages import PAUSE, Pages

if TYPE_CHECKING:
    from nokv.client.txn.index_pages import IndexPages

PAGE_ITEMS = 1024


def selected(pairs: Iterator[Pair], *, keys: bool, values: bool) -> Iterator[Any]:
    """Reduce the pairs to their keys or values, and pass PAUSE on."""
    if keys and values:
        return pairs
    part = itemgetter(0 if keys else 1)
    return (pair if pair is PAUSE else part(pair) for pair in pairs)


class AsyncClusterScan(PagedScan[Any]):
    """The result of `scan`. Use it with `async for`, from one task at a time, or await it for a list."""

    def __init__(self, pages: Pages | OverlaidPages | IndexPages, items: Iterator[Any]) -> None:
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

    async def _next_page(self) -> list[Any]:
        return await self.fetch(PAGE_ITEMS)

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
