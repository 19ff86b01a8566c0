"""Stores the positions of scans after their replies, so that a scan neither waits for a write nor fails with it."""

import asyncio
import logging

from nokv.gateways.redis.core.call import Call
from nokv.gateways.redis.server.database import Database, Job
from nokv.gateways.redis.storage.positions import Advance, store_advances

logger = logging.getLogger("nokv.redis")

SAVED_AT_ONCE_MAX = 48
"""Each advance writes up to two rows, and a transaction of etcd has at most 128."""
DELAY_S = 0.5
"""The positions that a scan passes within this time are never stored."""


class PositionSaver:
    def __init__(self, database: Database) -> None:
        self._loop = asyncio.get_running_loop()
        self._database = database
        self._state = database.state
        self._is_scheduled = False
        self._is_closed = False
        self._state.positions.on_unsaved = self._schedule

    def close(self) -> None:
        """Submit what is left. Closing the database then waits for it."""
        self._save()
        self._is_closed = True

    def _schedule(self) -> None:
        """Have `_save` run soon. Any thread may call this."""
        if self._is_scheduled:
            return
        self._is_scheduled = True
        self._loop.call_soon_threadsafe(self._loop.call_later, DELAY_S, self._save)

    def _save(self) -> None:
        self._is_scheduled = False
        advances = [] if self._is_closed else self._state.positions.take_unsaved()
        for first in range(0, len(advances), SAVED_AT_ONCE_MAX):
            self._submit(advances[first : first + SAVED_AT_ONCE_MAX])

    def _submit(self, advances: list[Advance]) -> None:
        def store(call: Call) -> None:
            # A database that was flushed meanwhile has a new space, and its old one must get no more rows.
            unflushed = {space.number for space in call.spaces}
            store_advances(call.unit, [advance for advance in advances if advance.space.number in unflushed])

        def done(error: Exception | None, _db: int) -> None:
            if error is not None:  # Clients learn of a failed disk or cluster from their own writes.
                logger.debug("the positions of some scans are only kept in memory: %s", error)

        self._database.submit(Job(store, 0, True, (), done, is_background=True))
