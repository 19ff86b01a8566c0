"""Reads the families of a cluster in order, while the next region is already being scanned."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Iterable, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

from nokv.backup.transfer.cluster import AsyncClusterRows
from nokv.cluster.keyspace import Keyspace, in_area

if TYPE_CHECKING:
    from nokv.api.types import Row

REGIONS_AT_ONCE = 2  # the one that is being read, and the next
PAGES_AHEAD_MAX = 4  # per region, of at most about 2 MiB each; at this limit the region's scan waits

Page = tuple[str, "Sequence[Row]"]
"""The name of a family, and some of its rows."""
_PageQueue = asyncio.Queue["Sequence[Row] | Exception"]


class KeyRange(NamedTuple):
    """The keys of a family from `low` up to `high`. None means no bound."""

    family: str
    low: bytes | None
    high: bytes | None


class _Scan(NamedTuple):
    """The task that reads one region's part of a family, and the pages that it has read ahead."""

    family: str
    task: asyncio.Task[None]
    queue: _PageQueue


def divide(family: str, space: Keyspace, region_starts: Iterable[bytes]) -> list[KeyRange]:
    """Cut a family's keys into one range for each region, given the raw keys at which the regions begin."""
    # The raw keys of a family begin with its prefix. The plain family, with the id 0, has those of no other family.
    inside = (key for key in region_starts if (key.startswith(space.prefix) if space.id else not in_area(key)))
    cuts = sorted({key for key in map(space.unwrap, inside) if key})
    return [KeyRange(family, low, high) for low, high in pairwise([None, *cuts, None])]


async def read_ahead(store: AsyncClusterRows, ranges: Iterable[KeyRange]) -> AsyncGenerator[Page]:
    """Yield the pages of all ranges in order."""
    waiting = deque(ranges)
    scans: deque[_Scan] = deque()
    try:
        while waiting or scans:
            while waiting and len(scans) < REGIONS_AT_ONCE:
                keys = waiting.popleft()
                queue: _PageQueue = asyncio.Queue(PAGES_AHEAD_MAX)
                scans.append(_Scan(keys.family, asyncio.create_task(_scan(store, keys, queue)), queue))

            # Only the oldest scan is read. It delivers a page, an error, or an empty page at its end.
            oldest = scans[0]
            page = await oldest.queue.get()
            if isinstance(page, Exception):
                raise page
            if page:
                yield oldest.family, page
            else:
                scans.popleft()
    finally:
        for scan in scans:
            scan.task.cancel()


async def _scan(store: AsyncClusterRows, keys: KeyRange, queue: _PageQueue) -> None:
    """Put the pages of one range into `queue`. An empty page marks its end."""
    try:
        family = await store.family(keys.family)
        async for page in family.rows(keys.low, keys.high):
            await queue.put(page)
        await queue.put(())
    except Exception as error:  # the reader raises it
        await queue.put(error)
