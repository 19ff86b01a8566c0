"""Finishes the transactions of dead clients, so that no reader has to wait for that. One event loop.

Beside locks, the family `lock` holds *outcomes*, the records that tell how a transaction has ended. They are skipped.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from itertools import count

from nokv._ext.cluster.mvcc import decode_key
from nokv.cluster.mvcc.locks import Lock, LockedKeys, decode_lock, is_lock, lock_key
from nokv.cluster.mvcc.view import FAMILY_LOCK, Pair
from nokv.cluster.raftstore.hosting.leaders import Leaders
from nokv.cluster.raftstore.replica.applier import Applier
from nokv.cluster.raftstore.tasks import next_period
from nokv.errors import NoKVError

logger = logging.getLogger("nokv.raftstore")

FinishLock = Callable[[bytes, Lock, int], Awaitable[int]]
"""Called with a key, its lock and a reader's timestamp. If the lock's client is dead, it finishes this lock and the
next ones of the transaction, and returns 0. Otherwise it returns the earliest timestamp of the commit."""

_NO_READER_TS = 0
"""The timestamp for `FinishLock` when no reader waits for the lock."""
CHECK_S = 1.0
RANGE_CHECKS = 10
"""A store without locked keys checks its regions for range locks once in this many rounds."""
LOCKS_PER_CHECK = 256
"""Maximum number of live locks that one round skips in a region. The next round continues after them."""
RECORDS_PER_CHECK = 8192
"""The same limit for all records, because outcomes pile up between the locks while any region is down."""


class LockReaper:
    """Periodically finishes the expired locks in the regions that this store leads.

    `time_ms()` estimates the coordinator's time.
    """

    def __init__(self, locked: LockedKeys, leaders: Leaders, time_ms: Callable[[], int], finish: FinishLock) -> None:
        self._locked = locked
        self._leaders = leaders
        self._time_ms = time_ms
        self._finish = finish
        self._cursors: dict[Applier, bytes] = {}  # for each region, the stored key at which the next round goes on

    async def run(self) -> None:
        """Run forever, and check the regions once in CHECK_S."""
        clock = asyncio.get_running_loop().time
        for check in count(1):
            slept_from_s = clock()
            await next_period(CHECK_S)
            if clock() - slept_from_s > 2 * CHECK_S:
                continue  # The store has stood still, so the heartbeats of live clients may be waiting for it.
            cursors, self._cursors = self._cursors, {}
            if not self._locked and check % RANGE_CHECKS != 0:
                continue
            for applier in [peer.applier for peer in self._leaders.led()]:
                try:
                    await self._finish_ranges(applier)
                    if self._locked:
                        await self._check(applier, cursors.get(applier, b""))
                except NoKVError as error:  # the next round, or a reader, tries again
                    logger.debug("expired locks stay for now: %s", error)

    async def _finish_ranges(self, applier: Applier) -> None:
        """Finish the transactions whose range locks in this region have expired."""
        one_per_transaction = {record.start_ts: record for record in applier.view.ranges.locks.values()}
        for record in one_per_transaction.values():
            lock = decode_lock(record.as_lock())
            if lock.expires_ms() < self._time_ms():
                await self._finish(record.low, lock, _NO_READER_TS)

    async def _check(self, applier: Applier, cursor: bytes) -> None:
        """Finish the expired locks from `cursor` on. Finishing one may end many, so they are read again each time."""
        alive: set[int] = set()  # the transactions that have turned out to be alive although a lock has expired
        while (region := applier.region) is not None:
            high = lock_key(region.end_key) if region.end_key else None
            stored = applier.view.family(FAMILY_LOCK).scan(max(cursor, lock_key(region.start_key)), high)
            locks, next_cursor = _first_locks(stored)
            now_ms = self._time_ms()
            expired = [(key, lock) for key, lock in locks if lock.expires_ms() < now_ms and lock.start_ts not in alive]
            if not expired:
                if next_cursor is not None:
                    self._cursors[applier] = next_cursor
                return
            key, lock = expired[0]
            min_commit_ts = await self._finish(key, lock, _NO_READER_TS)
            if min_commit_ts:
                alive.add(lock.start_ts)
            cursor = lock_key(key) + b"\0"


def _first_locks(stored: Iterable[Pair]) -> tuple[list[tuple[bytes, Lock]], bytes | None]:
    """Return the locks for one check, and the stored key at which the next begins, or None if there are no more."""
    locks = []
    for seen, (stored_key, record) in enumerate(stored, 1):
        if is_lock(record):
            locks.append((decode_key(stored_key), decode_lock(record)))
        if len(locks) == LOCKS_PER_CHECK or seen == RECORDS_PER_CHECK:
            return locks, stored_key + b"\0"
    return locks, None
