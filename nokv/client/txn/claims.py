"""Queues a call of `run` for its claim, or a refused write behind the claims, at the leaders of its keys.

nokv/api/losses.py explains claims. The leader answers a message when the wait is over, or else refuses it after
ANSWER_S, which shows that it is still there. A claim only advises, so a region that cannot take it is left out: its
leader may be unreachable. The attempt then meets that problem by itself, or at worst loses once more.
"""

import asyncio
import contextlib
from collections.abc import Sequence

from nokv._ext.base.scopes import Scope, current_rank
from nokv.api.fair_queue import NO_RANK
from nokv.api.losses import HOLD_S, HOLD_S_MAX
from nokv.api.ranges import coarsened, merged
from nokv.api.types import Range, Timeout
from nokv.client.arguments import Write
from nokv.client.backend import Commit
from nokv.client.routing.attempt import Again
from nokv.client.routing.deadlines import RETRY_S_MIN
from nokv.client.routing.routes import Route
from nokv.client.routing.sender import SILENCE_S, Sender
from nokv.client.txn.finishing import Finishing
from nokv.client.txn.oracle import UNREAD_MS, Oracle
from nokv.client.txn.ranges import in_each_region
from nokv.cluster.keyspace import KeyRange, own_ranges
from nokv.cluster.mvcc.claims import ANSWER_S, PASSING_RANKS, ClaimKind, ClaimMessage, encode_claim
from nokv.errors import Claimed, Conflict, Indeterminate, NoKVError, Unavailable, UsageError

RANGES_MAX, BYTES_MAX = 1024, 128 << 10
"""A larger set of keys is made coarser."""
QUEUED_KEYS_MAX = 4096
"""A larger write names only the range from its first key to its last."""
FRESH_S = 0.25
"""A claim of several regions that has taken longer than this is renewed once, so that all parts have nearly all of
their time."""
PASS_MS = 250
"""The next claims wait at most this long for a write whose wait is over."""
POLL_S = 0.02
"""The pause between two questions to a store of release 0.10.0, which lets no message wait."""
RELEASE_S = 1.0
"""The time limit for ending a claim, which otherwise expires."""


class ClusterClaim:
    """The claim of one call. The writes inside `scope` have its rank."""

    def __init__(self, sender: Sender, oracle: Oracle, finishing: Finishing, scope: Scope) -> None:
        self._sender = sender
        self._oracle = oracle
        self._finishing = finishing
        self._scope = scope
        self._routes: dict[str, Route] = {}  # by the address of each store that was asked: a region that it has led

    async def take(self, keys: list[Range], hold_s: float, timeout_s: Timeout) -> None:
        """Wait for the earlier claims of these raw keys, and claim them for `hold_s`."""
        deadlines, scope = self._sender.deadlines, self._scope
        await deadlines.on_loop()
        scope.rank = scope.rank or await self._oracle.timestamp(deadlines.deadline(timeout_s), UNREAD_MS)
        claim = ClaimMessage(scope.rank, int(hold_s * 1000), coarsened(keys, _fits))
        began_s = deadlines.now()
        regions = await _queue(self._sender, claim, deadlines.timeout(timeout_s), self._routes)
        if regions > 1 and deadlines.now() - began_s >= FRESH_S:
            await _queue(self._sender, claim, deadlines.timeout(timeout_s), self._routes)

    async def take_for(self, commit: Commit, cause: Conflict, deadline: float) -> None:
        """See `Claim.take_for`."""
        deadlines = self._sender.deadlines
        await deadlines.on_loop()
        hold_s = min(HOLD_S + 2 * (deadlines.now() - commit.began_s), HOLD_S_MAX)
        left_s = deadlines.left(deadline)
        try:
            async with asyncio.timeout(left_s):
                await self.take(merged(ranges_of(commit.writes, commit.cleared)), hold_s, left_s)
        except TimeoutError:
            raise deadlines.too_late(cause) from cause

    async def release(self) -> None:
        """End the claim in the background."""
        await self._sender.deadlines.on_loop()
        self.release_soon()

    def release_soon(self) -> None:
        """Like `release`, for a caller on the client's event loop."""
        if not self._sender.deadlines.closed:
            for address, route in self._routes.items():
                if address:
                    self._finishing.start(self._end_at(route))

    async def _end_at(self, route: Route) -> None:
        rank, deadline = self._scope.rank, self._sender.deadlines.now() + RELEASE_S
        ended = encode_claim(ClaimMessage(rank, 0, [], ClaimKind.POLL))  # Both releases know this kind.
        with contextlib.suppress(Again, NoKVError):
            await self._sender.attempt(route, ended, write=True, deadline=deadline, rank=rank)


def ranges_of(writes: Sequence[Write], cleared: Sequence[KeyRange]) -> list[Range]:
    """Return ranges that cover these writes and range deletes."""
    keys: list[Range] = [(low, high or None) for bounds in cleared for low, high in own_ranges(*bounds)]
    if len(writes) <= QUEUED_KEYS_MAX:
        return keys + [(key, key + b"\0") for key, _ in writes]
    # Sorting them all would hold the event loop up.
    return [*keys, (min(key for key, _ in writes), max(key for key, _ in writes) + b"\0")]


async def wait_for_claims(sender: Sender, keys: list[Range], deadline: float, cause: NoKVError) -> Scope | None:
    """See `Backend.wait_for_claims`. `keys` is a set in the sense of api/ranges.py."""
    deadlines = sender.deadlines
    await deadlines.on_loop()
    rank = 1 + deadlines.randrange(PASSING_RANKS - 1)
    write = ClaimMessage(rank, PASS_MS, coarsened(keys, _fits), ClaimKind.WRITE)
    left_s = deadline - deadlines.now()
    try:
        async with asyncio.timeout(left_s - min(left_s / 4, RETRY_S_MIN)):  # The write itself needs some time too.
            await _queue(sender, write, max(left_s, 0), {})
    except UsageError:  # A store of release 0.10.0 lets no write queue.
        return None
    except TimeoutError:
        raise deadlines.too_late(cause) from cause
    scope = Scope(sender.resolver).__enter__()
    scope.rank = rank
    return scope


async def _queue(sender: Sender, message: ClaimMessage, timeout_s: float, routes: dict[str, Route]) -> int:
    """Send each region its part of the message until all are ready, and return the number of parts.

    `timeout_s` limits the search for the leaders, but not the wait. `routes` gets the stores that were asked."""
    deadlines = sender.deadlines
    ranges = [(first, end or b"") for first, end in message.keys]
    parts = 0
    is_ready = False

    async def ask(route: Route, of_region: Sequence[KeyRange]) -> None:
        nonlocal parts, is_ready
        parts += 1
        part = message._replace(keys=[(low, high or None) for low, high in of_region])
        try:
            await _send(sender, route, part, timeout_s)
        except Again as again:
            if not isinstance(again.cause, Claimed):
                raise
            is_ready = False
        except Indeterminate as error:  # The message may be repeated.
            raise Again(error) from None
        finally:
            route = sender.cache.by_id(route.region.region_id) or route
            routes[route.leader_address] = route

    while not is_ready:
        parts, is_ready = 0, True
        with contextlib.suppress(Unavailable):
            await in_each_region(sender, ranges, ask, deadlines.now() + timeout_s)
    return parts


async def _send(sender: Sender, route: Route, message: ClaimMessage, timeout_s: float) -> None:
    """Send one message, and return when its wait is over. Raise Again with Claimed if it must be sent again."""
    deadline = sender.deadlines.now() + ANSWER_S + max(timeout_s, SILENCE_S)
    rank = current_rank(sender.resolver) or NO_RANK - 1

    async def attempt(sent: ClaimMessage) -> None:
        commands = encode_claim(sent)
        await sender.attempt(route, commands, write=True, deadline=deadline, waits_s=ANSWER_S, rank=rank)

    try:
        await attempt(message)
    except UsageError:  # The store is of release 0.10.0.
        if message.kind is ClaimKind.WRITE:
            raise
        try:
            with contextlib.suppress(UsageError):  # The attempt does without this region's part.
                await attempt(message._replace(kind=ClaimKind.POLL))
        except Again:
            await asyncio.sleep(POLL_S)
            raise


def _fits(keys: list[Range]) -> bool:
    return len(keys) <= RANGES_MAX and sum(len(first) + len(end or b"") for first, end in keys) <= BYTES_MAX
