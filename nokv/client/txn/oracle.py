"""The client's side of the timestamp oracle."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator

from nokv.client.hold import HOLD_MS, SNAPSHOT_HOLD_MS, Hold, Holds
from nokv.client.routing.sender import Sender
from nokv.client.transport import FOR_IDS
from nokv.client.txn.timestamps import AHEAD, Timestamps
from nokv.errors import DeadlineExceeded, NotTrusted, Unavailable
from nokv.keyspace import KeyRange

__all__ = ["IDS_S", "Oracle"]

IDS_S = 2.0
"""How long the timestamps of one range serve as ids. It bounds the versions that a store searches for a commit."""
IDS_MIN, IDS_MAX = 256, 32_768
"""The size of such a range. It doubles whenever one is used up in time."""


class Oracle:
    """Gets timestamps from the coordinators, with retries, and renews the holds on them."""

    def __init__(self, sender: Sender) -> None:
        self._sender = sender
        self._deadlines = sender.deadlines
        self._holds = Holds(sender.control)
        self._timestamps = Timestamps(sender.control)
        self._ids: tuple[Iterator[int], float] = (iter(()), -IDS_S)  # with the time of their request
        self._ids_count = IDS_MIN
        self._refilling = asyncio.Lock()

    async def hold(self, deadline: float, hold_ms: int = HOLD_MS) -> Hold:
        """Return a new timestamp to read at. Its versions are kept while the caller refers to the hold."""
        hold = Hold(await self.timestamp(deadline, hold_ms))
        self._holds.keep(hold)
        return hold

    async def timestamp(self, deadline: float, hold_ms: int) -> int:
        """Return a new timestamp. The stores keep the versions that are visible at it for `hold_ms`."""
        await self._deadlines.on_loop()
        timestamp = await self._retried(lambda left_s: self._timestamps.take(left_s, hold_ms), deadline)
        self._sender.seen_ts = timestamp
        return timestamp

    async def watch_timestamp(self, ranges: list[KeyRange], deadline: float) -> int:
        """Return a new timestamp for a watcher. The coordinator grants no write leases while it is held."""
        await self._deadlines.on_loop()
        control = self._sender.control
        first = await self._retried(
            lambda left_s: control.hold_for_watcher(ranges, SNAPSHOT_HOLD_MS, left_s, count=AHEAD + 1), deadline
        )
        self._sender.seen_ts = first + AHEAD
        return first + AHEAD

    async def commit_id(self, deadline: float) -> tuple[Hold, float]:
        """Return a recent timestamp that no other transaction has, and the time at which it was requested.

        It identifies a commit by value. Its versions are kept for some seconds, and for longer after `keep`.
        """
        while True:
            ids, requested_s = stock = self._ids
            fresh = self._deadlines.now() - requested_s < IDS_S
            if fresh and (timestamp := next(ids, 0)):
                return Hold(timestamp), requested_s
            await self._deadlines.on_loop()
            try:
                async with asyncio.timeout(self._deadlines.left(deadline)):
                    await self._refilling.acquire()
            except TimeoutError:
                raise DeadlineExceeded("the deadline passed while a coordinator was asked for timestamps") from None
            try:
                if self._ids is stock:
                    return await self._refill(deadline, used_up=fresh)
            finally:
                self._refilling.release()

    async def _refill(self, deadline: float, *, used_up: bool) -> tuple[Hold, float]:
        count = self._ids_count = min(2 * self._ids_count, IDS_MAX) if used_up else self._ids_count
        requested_s = 0.0

        def ask(left_s: float) -> Awaitable[int]:
            nonlocal requested_s
            requested_s = self._deadlines.now()
            return self._sender.control.timestamps(AHEAD + count, left_s, HOLD_MS, FOR_IDS)

        first = await self._retried(ask, deadline) + AHEAD
        self._sender.seen_ts = first + count - 1  # so no commit of this client gets one of the ids as its timestamp
        self._ids = (iter(range(first + 1, first + count)), requested_s)
        return Hold(first), requested_s

    async def _retried(self, ask: Callable[[float], Awaitable[int]], deadline: float) -> int:
        backoff = self._deadlines.backoff()
        while True:
            try:
                return await ask(self._deadlines.left(deadline))
            except NotTrusted:
                raise
            except Unavailable as error:
                if isinstance(error, DeadlineExceeded) and backoff.cause is None:
                    raise
                await self._deadlines.pause(backoff, deadline, error)

    def keep(self, hold: Hold) -> None:
        self._holds.keep(hold)

    async def close(self) -> None:
        await self._holds.close()
        await self._timestamps.close()
