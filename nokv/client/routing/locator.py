"""Finds the region of a key in the route cache, or else asks a coordinator."""

import asyncio
from collections.abc import Iterable, Sequence

from nokv._ext.base.batch import KEY_BYTES_LIMIT
from nokv._ext.cluster.routing import Partition
from nokv.client.arguments import Write
from nokv.client.routing.coordinators import Coordinators
from nokv.client.routing.deadlines import Deadlines
from nokv.client.routing.retry import Backoff
from nokv.client.routing.routes import Route, RouteCache
from nokv.errors import Corruption, DeadlineExceeded, NotTrusted, Unavailable

GROUP_BYTES_MAX = 1 << 20
GROUP_COMMANDS_MAX = 4096
LOOKUP_BYTES = KEY_BYTES_LIMIT + 1
"""No border of a region is this long, so a coordinator needs no more of a key. The key is checked when it is packed."""


class Locator:
    """Looks up the routes of one client, and adds them to its cache."""

    def __init__(self, cache: RouteCache, control: Coordinators, deadlines: Deadlines, stats: dict[str, int]) -> None:
        self._cache = cache
        self._control = control
        self._deadlines = deadlines
        self._stats = stats
        self._lookup = asyncio.Lock()

    async def partition(
        self,
        items: Sequence[Write],
        positions: Iterable[int],
        deadline: float,
        backoff: Backoff,
        before: bytes | None,
        group_max: int = 0,
    ) -> list[tuple[Route, list[int]]]:
        """Divide the positions by region, into groups that fit into one message. See `Sender.everywhere`.

        With `before`, as in a reverse scan, the item goes to the region just below that key.
        """
        commands_max = min(group_max or GROUP_COMMANDS_MAX, GROUP_COMMANDS_MAX)
        partition, cache = Partition(items, positions, commands_max, GROUP_BYTES_MAX), self._cache
        while (key := partition.next_unrouted()) is not None:
            route = cache.find(key) if before is None else cache.find_before(before)
            partition.route(route or await self._locate(key, before, deadline, backoff))
        return partition.groups

    async def _locate(self, key: bytes, before: bytes | None, deadline: float, backoff: Backoff) -> Route:
        """Look up a route, and repeat that until a coordinator knows one or the deadline has passed."""
        while True:
            try:
                if before is not None:
                    route = await self._look_up_before(key, before, deadline)
                else:
                    route = await self._look_up(key, deadline)
                if route is not None:
                    return route
                cause = Unavailable("no region serves this key yet")
            except NotTrusted:
                raise
            except Unavailable as error:
                self._cache.restore()  # The stores serve without a coordinator, and refuse an outdated route.
                if isinstance(error, DeadlineExceeded) and backoff.cause is None:
                    raise  # No earlier attempt has a cause that would say more.
                cause = error
            await self._deadlines.pause(backoff, deadline, cause)

    async def _look_up(self, key: bytes, deadline: float) -> Route | None:
        """Ask a coordinator for one route.

        Lookups run one at a time, because those that wait usually find their key in the cache afterwards.
        """
        try:
            async with asyncio.timeout(self._deadlines.left(deadline)):
                await self._lookup.acquire()
        except TimeoutError:
            coordinators = ", ".join(self._deadlines.servers)
            raise DeadlineExceeded(f"the deadline passed while a route was looked up at {coordinators}") from None
        try:
            self._deadlines.check_open()
            if (known := self._cache.find(key)) is not None:
                return known
            self._stats["route_lookups"] += 1
            route = await self._control.route(key[:LOOKUP_BYTES], self._deadlines.left(deadline))
        finally:
            self._lookup.release()
        if route is not None and not self._cache.insert(route):
            return self._cache.find(key) or route  # a store has told us something newer
        return route

    async def _look_up_before(self, low: bytes, before: bytes, deadline: float) -> Route | None:
        """Return the route of the keys just below `before`. Coordinators list routes only forwards, from `low`."""
        if (known := self._cache.find_before(before)) is not None:
            return known
        self._stats["route_lookups"] += 1

        # List the routes from `low` on, a page at a time, until one reaches `before` or the end of all keys.
        position = low
        while True:
            # The upper bound keeps one more byte, so that it stays above the lower one when both are cut.
            bounds = position[:LOOKUP_BYTES], before[: LOOKUP_BYTES + 1]
            routes = await self._control.routes(*bounds, self._deadlines.left(deadline))
            for route in routes:
                self._cache.insert(route)
            end = routes[-1].region.end_key if routes else b""
            if not end or (before and end >= before):
                break
            if end <= position:
                raise Corruption("the coordinator's routes do not advance")
            position = end
        return self._cache.find_before(before) or (routes[-1] if routes else None)
