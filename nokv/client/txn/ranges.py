"""The range locks of one transaction: taking them in every region, and resolving them.

A transaction that deletes a range locks it as a whole. Resolving such a lock turns it into a range tombstone, or
removes it after a rollback. An empty upper bound means no bound. See docs/internals/transactions.md.
"""

from collections.abc import Awaitable, Callable, Sequence

from nokv._ext.cluster.command import WRITE_KEY_MAX
from nokv.client.backend import too_old
from nokv.client.routing.attempt import Again
from nokv.client.routing.routes import Route, known_parts
from nokv.client.routing.sender import Sender
from nokv.client.txn.steps import Steps
from nokv.cluster.keyspace import KeyRange, intersection
from nokv.cluster.mvcc.requests import LockRanges, Resolve
from nokv.cluster.mvcc.steps import Outcome
from nokv.errors import NoKVError, UsageError

RegionAction = Callable[[Route, list[KeyRange]], Awaitable[None]]


class RangeLocks:
    """The range locks of one transaction.

    `ranges` are disjoint raw ranges. With `drops`, the commit marks their family as dropped. `declared_ts` is that
    of the `Commit`.
    """

    def __init__(
        self, sender: Sender, steps: Steps, ranges: Sequence[KeyRange], *, drops: bool = False, declared_ts: int = 0
    ) -> None:
        longest = max(len(bound) for part in ranges for bound in part)
        if longest > WRITE_KEY_MAX:
            raise UsageError(f"a bound of a range has at most {WRITE_KEY_MAX:,} bytes in a cluster, not {longest:,}")
        self._sender = sender
        self._steps = steps
        self._ranges = ranges
        self._drops = drops
        self._declared_ts = declared_ts

    async def lock(
        self,
        start_ts: int,
        primary: bytes,
        ttl_ms: Callable[[], int],
        give_way: Callable[[NoKVError], None],
        deadline: float,
    ) -> int:
        """Lock the ranges, and return the earliest commit timestamp.

        `ttl_ms()` returns the current time to live of the transaction's locks. `give_way(cause)` is called before each
        retry, and raises Conflict if the transaction must not wait."""
        earliest = 0

        async def act(route: Route, parts: list[KeyRange]) -> None:
            nonlocal earliest
            step = LockRanges(
                start_ts,
                parts,
                primary=primary,
                lock_ttl_ms=ttl_ms(),
                drops_family=self._drops,
                declared_ts=self._declared_ts,
            )
            try:
                answer = await self._steps.ask(route, step, deadline)
            except Again as again:
                give_way(again.cause)
                raise
            if answer.outcome is not Outcome.DONE:
                raise too_old(answer.key)
            earliest = max(earliest, answer.ts)

        await in_each_region(self._sender, self._ranges, act, deadline)
        return earliest

    async def resolve(self, start_ts: int, commit_ts: int, deadline: float) -> None:
        """Turn the locks into tombstones, or remove them if `commit_ts` is 0. The primary key must be decided."""

        async def act(route: Route, _: list[KeyRange]) -> None:
            await self._steps.ask(route, Resolve(start_ts, [], commit_ts=commit_ts), deadline)

        await in_each_region(self._sender, self._ranges, act, deadline)


async def in_each_region(sender: Sender, ranges: Sequence[KeyRange], act: RegionAction, deadline: float) -> None:
    """Call `act(route, parts)` until it has succeeded for all parts of `ranges`. Regions are visited concurrently."""
    left = list(ranges)
    while left:
        parts = await _divided(sender, left, deadline)
        left = await _visit(sender, parts, act, deadline)


async def _visit(sender: Sender, parts: list[KeyRange], act: RegionAction, deadline: float) -> list[KeyRange]:
    """Call `act` on the region in which each part begins. Return the ranges that a split has moved beyond its end."""
    beyond: list[KeyRange] = []

    async def visit(route: Route, positions: list[int]) -> None:
        end = route.region.end_key
        of_region = [parts[position] for position in positions]
        # Cut each part at the end of the region. What lies before it is handled now, and the rest in the next round.
        await act(route, [inside for part in of_region if (inside := intersection(*part, b"", end))])
        if end:
            beyond.extend(outside for part in of_region if (outside := intersection(*part, end, b"")))

    # `everywhere` routes each (low, high) by its first item.
    await sender.everywhere(parts, visit, deadline)
    return beyond


async def _divided(sender: Sender, ranges: list[KeyRange], deadline: float) -> list[KeyRange]:
    """Cut the ranges at the region boundaries that the client knows. Unknown routes are fetched in bulk."""

    async def nothing(route: Route) -> None:
        """Routing a request to the end of a range looks up all routes on the way."""

    parts: list[KeyRange] = []
    for low, high in ranges:
        await sender.at(low, nothing, deadline, before=high)
        parts += known_parts(sender.cache.find, low, high)
    return parts
