"""Holds back new transactions once a commit has failed at an overloaded store. It belongs to one event loop.

A transaction that is refused at its commit has cost the stores its reads, and perhaps locks. So the excess waits before
its first read instead, and is refused there. Only reads and commits take room. The program's own code between them
takes none, so transactions that are slow, or that wait for each other, hold nobody up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable

from nokv.client.routing.throttle import Throttle

__all__ = ["Pacing"]

SIZE = 0
"""A transaction counts as an empty request, so the smallest window holds eight. Fewer would not share messages."""
USUAL_S = 0.25
"""A commit may take this long without waiting for anything, if the stores are far apart."""
CALM_S = 5.0
"""The pacing ends when no transaction has had to wait for this long."""


class Pacing:
    """A throttle for whole transactions, whose window follows the time of their commits."""

    def __init__(self, address: str) -> None:
        self._throttle = Throttle(address, write=True)
        self._throttle.answered(0, 0, 0)  # The store is known to be overloaded, and refusals should say so.
        self._loop = asyncio.get_running_loop()
        self._held_s = self._loop.time()
        self._commits = 0

    @property
    def is_needed(self) -> bool:
        return self._loop.time() - self._held_s < CALM_S

    async def admit(self, deadline: float) -> None:
        """Wait for the turn of a transaction's first read. Call `has_read` when that has ended."""
        if await self._throttle.enter(SIZE, deadline):
            self._held_s = self._loop.time()

    def has_read(self) -> None:
        self._loop.call_soon(self._end_read)  # A commit that follows at once takes the room over.

    def _end_read(self) -> None:
        if not self._commits:  # Transactions that only read must widen the window too.
            self._throttle.answered(SIZE, 0, 0)
        self._throttle.leave(SIZE)

    async def commit(self, commit: Awaitable[None]) -> None:
        began_s = self._loop.time()
        with self._throttle.overtaken(SIZE):
            self._commits += 1
            try:
                await commit
            finally:
                self._commits -= 1
                self._throttle.answered(SIZE, max(self._loop.time() - began_s - USUAL_S, 0), 0)
