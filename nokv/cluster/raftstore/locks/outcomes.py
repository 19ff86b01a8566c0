"""Removes the outcome records that no lock needs any more. One event loop.

A client that knows all keys of its transaction removes the outcome itself. That leaves the outcomes of clients that
have died, and those of `KvCommit`, whose caller may have locked keys that it never names.

A transaction has all its locks before it has an outcome. So if an outcome is in a snapshot, and afterwards no region
has a lock of its transaction, it is never needed again. Nothing is removed while any region does not answer.
"""

import asyncio
import logging
from bisect import bisect_right
from collections.abc import Awaitable, Callable
from functools import partial
from operator import attrgetter

from nokv._ext.cluster.mvcc import split_versioned_key
from nokv.cluster.mvcc.locks import decode_outcome, is_outcome, is_pending
from nokv.cluster.mvcc.requests import Forget
from nokv.cluster.mvcc.view import FAMILY_LOCK, ReadView
from nokv.cluster.raftstore.hosting.leaders import Leaders
from nokv.cluster.raftstore.locks.cleanup import SendStep
from nokv.cluster.raftstore.runtime import Background
from nokv.cluster.raftstore.tasks import outcome_of
from nokv.cluster.timestamps import physical_ms
from nokv.engine.db import DB
from nokv.errors import NoKVError
from nokv.rpc.region import Region

logger = logging.getLogger("nokv.raftstore")

ROUND_S = 15.0
"""The pause between two rounds."""
AGE_MIN_MS = 5_000
"""A younger outcome is left to its client, so that ordinary commits never cause a request to every region."""
PAGE_RECORDS = 256

_START_KEY = attrgetter("start_key")
_LockOwners = Callable[[], Awaitable[set[int]]]
"""Asks every region of the cluster, and returns the start_ts of each transaction that has a lock."""
_Page = tuple[list[Forget], bytes | None]


class OutcomeCollector:
    """Collects the outcomes in the regions that a store leads. `time_ms()` estimates the coordinator's time."""

    def __init__(self, db: DB, leaders: Leaders, time_ms: Callable[[], int], background: Background) -> None:
        self._db = db
        self._leaders = leaders
        self._time_ms = time_ms
        self._background = background

    async def run(self, lock_owners: _LockOwners, send: SendStep) -> None:
        while True:
            await asyncio.sleep(ROUND_S)
            try:
                await self._collect(lock_owners, send)
            except (NoKVError, OSError) as error:  # The next round tries again.
                logger.debug("the outcomes of transactions stay for now: %s", error)

    async def _collect(self, lock_owners: _LockOwners, send: SendStep) -> None:
        led = sorted((peer.region for peer in self._leaders.led()), key=_START_KEY)
        if not led:
            return
        before_ms = self._time_ms() - AGE_MIN_MS
        owners: set[int] | None = None
        cursor: bytes | None = b""
        with self._db.snapshot() as snapshot:
            while cursor is not None:
                steps, cursor = await self._in_thread(partial(_read_page, snapshot, cursor, led, before_ms))
                if not steps:
                    continue
                if owners is None:  # One answer serves all pages, because it is newer than the snapshot.
                    owners = await lock_owners()
                await asyncio.gather(*(send(step) for step in steps if step.start_ts not in owners))

    async def _in_thread(self, read: Callable[[], _Page]) -> _Page:
        return await outcome_of(lambda done: self._background(read, lambda page, error: done(error, page)))


def _read_page(view: ReadView, cursor: bytes, regions: list[Region], before_ms: int) -> _Page:
    """Return the steps that remove the next outcomes of these regions, and the next cursor, or None at the end."""
    records = list(view.family(FAMILY_LOCK).scan(cursor, limit=PAGE_RECORDS))
    steps = []
    for stored_key, record in records:
        if is_outcome(record) and not is_pending(record) and physical_ms(decode_outcome(record)) < before_ms:
            key, start_ts = split_versioned_key(stored_key)
            # For a key before all regions this picks the last one, which does not contain it either.
            if regions[bisect_right(regions, key, key=_START_KEY) - 1].contains(key):
                steps.append(Forget(start_ts, [(key, None)]))
    return steps, records[-1][0] + b"\0" if len(records) == PAGE_RECORDS else None
