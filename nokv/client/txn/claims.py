"""Takes and ends the claim of one call of `run` at the leaders of its keys. nokv/api/losses.py explains claims.

A claim only advises, so a region that cannot take it is left out: its leader may be unreachable, or of a release that
knows no claims. The attempt then meets that problem by itself, or at worst loses once more.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence

from nokv._ext.base.scopes import Scope, current_rank
from nokv.api.ranges import coarsened
from nokv.api.types import Range, Timeout
from nokv.client.routing.attempt import Again
from nokv.client.routing.routes import Route
from nokv.client.routing.sender import Sender
from nokv.client.txn.finishing import Finishing
from nokv.client.txn.oracle import UNREAD_MS, Oracle
from nokv.client.txn.ranges import in_each_region
from nokv.cluster.keyspace import KeyRange
from nokv.cluster.mvcc.claims import ClaimMessage, encode_claim
from nokv.errors import Claimed, Indeterminate, NoKVError, Unavailable, UsageError

__all__ = ["ClusterClaim"]

RANGES_MAX, BYTES_MAX = 1024, 128 << 10
"""A larger claim is made coarser."""
FRESH_S = 0.25
"""A claim that has taken longer than this is renewed once, so that the attempt has nearly all of its time."""
PAUSE_SHARE, PAUSE_S_MIN, PAUSE_S_MAX = 1 / 32, 0.002, 0.05
"""A claim that must wait asks again after this share of its wait so far. Its keys may be idle for that long."""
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
        ranges = [(first, end or b"") for first, end in coarsened(keys, _fits)]
        first_s = deadlines.now()
        may_renew = True
        while True:
            began_s = deadlines.now()
            if await self._ask(ranges, hold_s, deadlines.deadline(timeout_s)):
                if deadlines.now() - began_s < FRESH_S or not may_renew:
                    return
                may_renew = False
            await asyncio.sleep(min(max((deadlines.now() - first_s) * PAUSE_SHARE, PAUSE_S_MIN), PAUSE_S_MAX))

    async def _ask(self, ranges: Sequence[KeyRange], hold_s: float, deadline: float) -> bool:
        """Send each region its part of the claim. Return False if one of them lets it wait."""
        holds = True

        async def ask(route: Route, parts: list[KeyRange]) -> None:
            nonlocal holds
            claim = ClaimMessage(self._scope.rank, int(hold_s * 1000), [(low, high or None) for low, high in parts])
            try:
                await self._send(route, claim, deadline)
            except Again as again:
                if not isinstance(again.cause, Claimed):
                    raise
                holds = False
            except Indeterminate as error:  # A claim may be repeated.
                raise Again(error) from None
            except UsageError:  # The store knows no claims.
                return
            finally:
                route = self._sender.cache.by_id(route.region.region_id) or route
                self._routes[route.leader_address] = route

        with contextlib.suppress(Unavailable):
            await in_each_region(self._sender, ranges, ask, deadline)
        return holds

    async def _send(self, route: Route, claim: ClaimMessage, deadline: float) -> None:
        rank = current_rank(self._sender.resolver) or claim.rank  # The scope has ended before a release is sent.
        await self._sender.attempt(route, encode_claim(claim), write=True, read_ts=0, deadline=deadline, rank=rank)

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
        ended = ClaimMessage(self._scope.rank, 0, [])
        with contextlib.suppress(Again, NoKVError):
            await self._send(route, ended, self._sender.deadlines.now() + RELEASE_S)


def _fits(keys: list[Range]) -> bool:
    return len(keys) <= RANGES_MAX and sum(len(first) + len(end or b"") for first, end in keys) <= BYTES_MAX
