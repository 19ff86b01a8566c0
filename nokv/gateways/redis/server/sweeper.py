"""Removes expired keys and rows that are no longer in use, in the background.

Each method is one attempt that `repeat` runs again and again. It returns True if there is more to do at once.

The store may hold a program's own keys, and one of those may begin like a row of ours, as a hash sometimes does. So a
row is removed only if it has the exact shape that we write.

A *row* is a key of the store. The *trash* has a row for each prefix whose rows are to be dropped, ordered by the time
at which that is due. A large value is stored in *parts*, and a further row names the *owner* of these.
"""

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable
from functools import partial

from nokv._ext.redis.heads import SPACES
from nokv._ext.redis.keyspace import TRASH, WATCH_MARKERS
from nokv._ext.redis.unit import PART_OWNERS, PARTS, points_to
from nokv.errors import NoKVError, NotSupported, UsageError
from nokv.gateways.redis.core.call import Call
from nokv.gateways.redis.server.database import Database
from nokv.gateways.redis.storage.layout import CURSORS, ID_BYTES, MAIL, ROOT, SCRIPTS, TIME_BYTES, Pair, span, u64

logger = logging.getLogger("nokv.redis")

HOUR_MS = 3_600_000
EXPIRED_AT_ONCE_MAX = 512
EXPIRED_IN_A_ROUND_MAX = 4096
"""On a cluster, writers get several rounds for each of the sweeper's."""
EXPIRED_COLLECTIONS_MAX = 32
DROPPED_AT_ONCE_MAX = 64
LAG_MS_MAX = 1500
"""Cleaning lags if a whole page of the trash has been due for longer than this."""
TRASH_REVISIT_S = 10.0
AFTER_FAILURE_S = 0.5
SLICE_S_MAX = 0.01
"""The longest time for which `repeat` runs a busy job without yielding to the event loop."""
_DISCARDED = re.compile(b"%b.{4}|(%b|%b).{%d}" % (SPACES, MAIL, SCRIPTS, ID_BYTES), re.DOTALL)
"""Matches the start of every prefix that goes into the trash.

That is a database's prefix with its number of four bytes, or the prefix of mail or scripts with an id.
"""


async def repeat(job: Callable[[], Awaitable[bool]], pause_s: float) -> None:
    """Run `job` forever. While it has more to do, it gets as much time as the rest of the event loop, up to a limit."""
    clock = asyncio.get_running_loop().time
    failing = False  # Only the first of several failures in a row is logged.
    busy_until_s = 0.0
    while True:
        try:
            has_more = await job()
            failing = False
        except Exception as error:  # the outermost loop of this task
            if not failing:
                expected = isinstance(error, NoKVError | OSError)
                logger.warning("%s failed and will be retried: %s", job.__name__, error, exc_info=not expected)
            has_more, failing = False, True
        if not has_more:
            await asyncio.sleep(AFTER_FAILURE_S if failing else pause_s)
        elif clock() >= busy_until_s:
            # Yield, and then stay busy for as long as the other tasks have taken.
            paused_s = clock()
            await asyncio.sleep(0)
            busy_until_s = clock() + min(clock() - paused_s, SLICE_S_MAX)


class Sweeper:
    """The background jobs that clean a gateway's store, with the positions at which they go on."""

    def __init__(self, database: Database) -> None:
        self._database = database
        # The number of expired keys in one job. It is halved when the store refuses a transaction, and grows again.
        self._at_once = self._at_once_max = EXPIRED_IN_A_ROUND_MAX if database.state.has_peers else EXPIRED_AT_ONCE_MAX
        self._page_keys = self._at_once_max  # a second limit: twice what the last attempt could remove
        self._positions: dict[bytes, bytes] = {}  # where the walk over each prefix goes on
        self._revisit_s = 0.0  # when the walk over the trash next returns to its start

    async def remove_expired(self) -> bool:
        """Remove a page of the expired keys and hash fields of each database."""
        limit, more = min(self._at_once, self._page_keys), False
        overdue = await self._database.run(partial(_overdue, limit), writes=False)
        for db, keys in overdue.items():
            try:
                remove = partial(Call.remove_overdue, keys=keys, collections_max=EXPIRED_COLLECTIONS_MAX)
                more |= await self._database.run(remove, db=db, likely_keys=keys)
            except UsageError, NotSupported:  # etcd takes only small transactions
                if len(keys) == 1:
                    raise
                self._at_once = len(keys) // 2
                return True

        self._at_once = min(self._at_once + 1, self._at_once_max)
        # A unit removes only a few collections, so reading many more keys for the next one would be wasted.
        self._page_keys = 2 * EXPIRED_COLLECTIONS_MAX if more else 2 * limit
        return more or any(len(keys) == limit for keys in overdue.values())

    async def empty_trash(self) -> bool:
        """Drop the rows of removed keys and flushed databases."""
        database, now_s = self._database, asyncio.get_running_loop().time()
        # A cluster's scan has to step over the deleted rows, so it returns to the start only to find late commits.
        if now_s >= self._revisit_s or not database.state.has_peers:
            self._positions[TRASH] = TRASH
            self._revisit_s = now_s + TRASH_REVISIT_S
        lags = False
        try:
            rows, prefixes, lag_ms = await database.run(partial(_trash, self._positions[TRASH]), writes=False)
            await database.drop_all(prefixes, rows)
            lags = len(rows) == DROPPED_AT_ONCE_MAX and lag_ms > LAG_MS_MAX
        finally:
            database.cleaning_lags = lags
        if rows:
            self._positions[TRASH] = rows[0]
        return len(rows) == DROPPED_AT_ONCE_MAX

    async def remove_unused_parts(self) -> bool:
        """Remove the parts of large values that were overwritten or deleted."""

        def unused(call: Call, page: list[Pair]) -> list[bytes]:
            page = [(row, owner) for row, owner in page if _is_owner(row, owner)]
            values = call.unit.source.get_many([owner for _, owner in page])
            pairs = zip(page, values, strict=True)
            return [row for (row, _), value in pairs if not points_to(value, row.removeprefix(PART_OWNERS))]

        rows = await self._next_page(PART_OWNERS, unused)
        await self._database.drop_all([PARTS + row.removeprefix(PART_OWNERS) for row in rows], rows)
        return bool(rows)

    async def remove_watch_markers(self) -> bool:
        """Remove the markers of watched absent keys whose time is over. A marker is an id and that time."""

        def stale(call: Call, page: list[Pair]) -> list[bytes]:
            markers = [(row, marker) for row, marker in page if len(marker) == ID_BYTES + TIME_BYTES]
            return [row for row, marker in markers if int.from_bytes(marker[ID_BYTES:]) < call.now_ms]

        rows = await self._next_page(WATCH_MARKERS, stale)
        await self._database.drop_all([], rows)
        return bool(rows)

    async def _next_page(self, prefix: bytes, choose: Callable[[Call, list[Pair]], list[bytes]]) -> list[bytes]:
        """Read the next page of a prefix, and return the rows that `choose` picks. After the last page, begin again."""

        def read(call: Call) -> tuple[bytes, list[bytes]]:
            """Return the position of the following page, and the chosen rows of this one."""
            _, end = span(prefix)
            page = call.unit.scan(self._positions.get(prefix, prefix), end, limit=DROPPED_AT_ONCE_MAX)
            if len(page) < DROPPED_AT_ONCE_MAX:
                return prefix, choose(call, page)
            last_row, _ = page[-1]
            return last_row + b"\0", choose(call, page)

        self._positions[prefix], chosen = await self._database.run(read, writes=False)
        return chosen


def _is_owner(row: bytes, value: bytes) -> bool:
    """Return True if this row has the shape of one that names the owner of a large value's parts."""
    return len(row) == len(PART_OWNERS) + ID_BYTES and value.startswith(ROOT)


def _overdue(limit: int, call: Call) -> dict[int, list[bytes]]:
    """Return the keys of each database that have expired or have an expired field."""
    found: dict[int, list[bytes]] = {}
    first = b""  # the first row that exists from the present index on
    _, end_of_spaces = span(SPACES)
    spaces = call.spaces
    for db in sorted(range(len(spaces)), key=lambda db: spaces[db].number):  # in the order of their rows
        space = spaces[db]
        for index in (space.expiries, space.field_expiries):
            if first < index:  # most databases are empty, and one scan skips all of those that are neighbours
                if not (rows := call.unit.scan(index, end_of_spaces, limit=1)):
                    return found
                first, _ = rows[0]
            if first < index + u64(call.now_ms):  # An index is ordered by time, so it has an overdue row.
                found[db] = (found.get(db, []) + call.overdue(index, limit))[:limit]
    return found


def _trash(start: bytes, call: Call) -> tuple[list[bytes], list[bytes], int]:
    """Return the trash rows that are due, the prefixes to drop, and how long the last of these rows has been due.

    Each trash row names one prefix. If there are rows of old SCAN cursors, the prefix of their first hour is added."""
    skip = len(TRASH) + TIME_BYTES  # The prefix to drop follows the time at which it is due.
    end = TRASH + u64(call.now_ms + 1)  # an eviction measures its success at once, possibly in the same millisecond
    rows = _first_rows(call, start, end, DROPPED_AT_ONCE_MAX, lambda row: _DISCARDED.match(row, skip))
    lag_ms = call.now_ms - int.from_bytes(rows[-1][len(TRASH) : skip]) if rows else 0

    # A cursor's row ends with a hash of four bytes. Without it, the row is the prefix of all cursors of its hour.
    this_hour = CURSORS + u64(call.now_ms // HOUR_MS << 32)
    cursors = _first_rows(call, CURSORS, this_hour, count=1, is_ours=lambda row: len(row) == len(this_hour))
    return rows, [row[skip:] for row in rows] + [row[:-4] for row in cursors], lag_ms


def _first_rows(call: Call, start: bytes, end: bytes, count: int, is_ours: Callable[[bytes], object]) -> list[bytes]:
    """Return the keys of the first `count` rows of ours in a range."""
    rows: list[bytes] = []
    while True:
        page = call.unit.scan(start, end, limit=count)
        rows += [row for row, _ in page if is_ours(row)]
        if len(rows) >= count or len(page) < count:
            return rows[:count]
        last_row, _ = page[-1]
        start = last_row + b"\0"
