"""Manages the disk space of a directory: `maxmemory` with its eviction policies, and a reserve for a full disk.

The limit applies to compressed data, whose size is known once it is in a table. So each write first counts with its
full size. When the sum nears `maxmemory`, the memtable is flushed, and `LiveSize` tells how much of the tables is
alive, and which keys that belongs to. If it is too much, keys are evicted (`eviction.py`). An evicted key stops
counting at once, even if a snapshot keeps it on the disk. The engine's own compactions give the space back.

Writers go on meanwhile. Above the limit they get a rate that falls as the excess grows. If no key can be evicted,
an excess would stay, and a client would have to delete all of it to end the refusals. So writers then wait at the
limit for the measurement. They are not slowed before, because their writes may only replace other data.

Writers are also held back while the engine is about to stall, because a stalled write would stop the event loop.
"""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import IO

from nokv._ext.base.disk import allocate
from nokv._ext.redis.keyspace import SPACES
from nokv._ext.redis.step import PART_OWNERS, PARTS
from nokv.engine.tree.live_size import LiveSize, merge_level_0
from nokv.redis.core.call import Call
from nokv.redis.core.settings import Settings
from nokv.redis.server.database import DirectoryDatabase, SnapshotReader
from nokv.redis.server.eviction import EVICT_TO, RECLAIM_FROM, Eviction, Victim, track_uses
from nokv.redis.server.sampling import Index, Sampler, evictable
from nokv.redis.server.sweeper import Sweeper
from nokv.redis.storage.layout import EXPIRIES, HEADS, ID_BYTES, KEY_ROWS_BYTES, MEMBERS, SECTION_AT
from nokv.redis.storage.positions import holds_positions
from nokv.redis.storage.sizes import OUT_OF_MEMORY

logger = logging.getLogger("nokv.redis")

DISK_FULL = "MISCONF the disk is full: only reads and commands that delete data are allowed"
CHECKS_PER_LIMIT = 256
CHECKED_BYTES_MAX = 256 << 10
SHARES_PER_LIMIT = 1024
STEPS_PER_MEASUREMENT = 64
OWNER_BYTES_MAX = 4096
"""Keys are told apart by this many bytes, because the store cuts very long ones."""

# These are shares of `maxmemory`.
FLUSHED_MIN = 0.03  # Fewer new writes are not worth a flush,
FLUSHED_WHEN_FULL_MIN = 0.001  # unless it decides whether writes are refused.
EVICT_FROM = 0.90  # This much live data starts the eviction,
EVICT_UNTIL = 0.80  # which then keeps it at EVICT_TO, until it falls below this by itself.
FULL_FROM = 0.995  # Writes are refused if this much cannot be evicted.
CLEAN_UP_FROM = 1.5  # With tables of this size, the engine is asked not to put off its clean-up.
EXCESS_MAX = 0.2  # At this excess, writers have their lowest rate.
PACED_PER_S = 0.4  # This is their rate just above the limit.

PACED_BYTES_PER_S_MAX = 32 << 20
PACED_FACTOR_MIN = 0.05
PAUSE_S_MIN, PAUSE_S_MAX = 0.002, 1.0
STALL_WAIT_S = 0.01
"""While the engine is about to stall, each writer runs one command at this interval."""
RESERVE_BYTES_MAX = 160 << 20
"""Enough for a flush of both memtables and a few log segments."""
RESERVE_BELOW_FREE_BYTES = 8 << 30


def paced_bytes_per_s(used_bytes: int, bytes_max: int) -> float:
    """Return the rate that writers get above the limit."""
    factor = max(1 - (used_bytes / bytes_max - 1) / EXCESS_MAX, PACED_FACTOR_MIN)
    return factor * min(bytes_max * PACED_PER_S, PACED_BYTES_PER_S_MAX)


class DiskSpace:
    def __init__(self, database: DirectoryDatabase, on_resume: Callable[[], None]) -> None:
        self._database = database
        self._db = database.db
        self._state = database.state
        self._sweeper = Sweeper(database)
        self._on_resume = on_resume
        self._sampler = Sampler(self._state.random)
        self._limit = 0
        self._live_size = LiveSize(0)
        self._live_bytes = 0  # in the tables at the last measurement, without what was evicted since
        self._bytes_by_owner: Counter[bytes] = Counter()  # the same by key; see `_owner_of`
        self._unmeasured_bytes = 0  # what clients have written since the flush before a measurement
        self._measured_sequence = -1
        self._is_at_limit = False
        self._can_evict = False
        self._is_full = False  # nothing more can be freed
        self._reclaim_due = asyncio.Event()
        # Ages count up to the last time that writes ran. After a long wait, all keys would look equally old.
        self._active_ms = 0
        self._paused_until_s = 0.0
        self._granted_bytes = self._state.room_bytes
        self._timer: asyncio.TimerHandle | None = None
        self._reserve: IO[bytes] | None = None
        self._released_bytes = 0  # not 0 while the disk counts as full
        database.free_space = self._release_reserve

    def used_bytes(self) -> int:
        """Return an upper bound of the live data's size. It is close to that size when space is short."""
        if not self._limit:
            return self._stored_bytes()
        unchecked_bytes = self._granted_bytes - self._state.room_bytes
        return min(self._stored_bytes(), self._live_bytes + self._unmeasured_bytes + unchecked_bytes)

    def _stored_bytes(self) -> int:
        """Return the size of the tables, plus that of the data which is not in a table yet."""
        view = self._db._view
        return self._db.table_bytes() + sum(table.used_bytes for table in (view.mem, *view.immutables) if len(table))

    def configure(self) -> None:
        """Apply the current settings."""
        settings = self._state.settings
        track_uses(self._state, settings.disk_bytes_max, settings.eviction_policy)
        if settings.disk_bytes_max != self._limit:
            self._limit = settings.disk_bytes_max
            self._live_size = LiveSize(self._limit // SHARES_PER_LIMIT)
            self._unmeasured_bytes += self._stored_bytes()
            self._is_at_limit = self._is_full = False
        self._can_evict = settings.eviction_policy != "noeviction"
        if self._can_evict:
            self._is_full = False
        self._active_ms = time.time_ns() // 1_000_000
        if 0 < self._limit * RECLAIM_FROM < self.used_bytes():
            self._reclaim_due.set()
        self._check_size()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._close_reserve()

    def _close_reserve(self) -> None:
        if self._reserve is not None:
            self._reserve.close()
            self._reserve = None

    # -- the writers --------------------------------------------------------------------------------------------------
    def committed(self, call: Call) -> None:
        if self._state.room_bytes != self._granted_bytes:
            self._active_ms = call.now_ms
        self._check_size()

    def _check_size(self) -> None:
        """Count the latest writes, and decide whether writers go on, wait or are refused."""
        state, limit = self._state, self._limit
        used = self.used_bytes() if limit else 0
        written_bytes = self._granted_bytes - state.room_bytes
        self._unmeasured_bytes += written_bytes
        self._is_full &= used > limit * FULL_FROM
        state.refusal = DISK_FULL if self._released_bytes else OUT_OF_MEMORY if self._is_full else None
        room = min((limit or 1 << 62) // CHECKS_PER_LIMIT, CHECKED_BYTES_MAX)
        state.room_bytes = self._granted_bytes = 0 if state.refusal else room

        if state.refusal:
            is_due = self._db.sequence != self._measured_sequence
        else:
            is_due = used > limit * RECLAIM_FROM and self._unmeasured_bytes >= limit * FLUSHED_MIN
        awaits_measurement = used > limit and not self._can_evict and not state.refusal
        if is_due or awaits_measurement:
            self._reclaim_due.set()

        pause_s = self._pause_s(used, written_bytes)
        nears_stall = self._db._nears_stall()
        if self._timer is None and pause_s:
            self._timer = asyncio.get_running_loop().call_later(min(pause_s, STALL_WAIT_S), self._check_again)
        elif self._timer is None and nears_stall:
            self._timer = asyncio.get_running_loop().call_later(STALL_WAIT_S, self._admit_a_few)
        was_throttled, state.throttled = state.throttled, pause_s > 0 or nears_stall or awaits_measurement
        if was_throttled and not state.throttled:
            self._on_resume()

    def _pause_s(self, used_bytes: int, written_bytes: int) -> float:
        """Charge the writers for these bytes, and return how long they must wait."""
        if used_bytes <= self._limit or not self._can_evict or self._state.refusal:
            self._paused_until_s = 0.0
            return 0.0
        now_s = asyncio.get_running_loop().time()
        rate = paced_bytes_per_s(used_bytes, self._limit)
        pause_s = min(max(self._paused_until_s - now_s, 0) + written_bytes / rate, PAUSE_S_MAX)
        self._paused_until_s = now_s + pause_s
        return pause_s if pause_s >= PAUSE_S_MIN else 0.0

    def _check_again(self) -> None:
        self._timer = None
        self._check_size()

    def _admit_a_few(self) -> None:
        self._check_again()
        self._on_resume()

    # -- maxmemory ----------------------------------------------------------------------------------------------------
    async def reclaim(self) -> bool:
        """Wait until space is short, and then measure the live data and evict some of it."""
        await self._reclaim_due.wait()
        settings, began_s = self._state.settings, time.monotonic()
        has_more = False
        try:
            self._measured_sequence = self._db.sequence
            if self._released_bytes:
                await self._compact_on_full_disk()
            if self._limit:
                has_more = await self._make_room(settings)
        except Exception:
            self._is_full = settings is self._state.settings  # writes must not count on space that will not come
            self._measured_sequence = -1  # try again: a compaction of the engine may have taken the room for a moment
            raise
        finally:
            if not has_more and settings is self._state.settings:
                self._reclaim_due.clear()
            self._check_size()
        if self._state.refusal:  # measuring for a few deletes may take at most half of the time
            await asyncio.sleep(time.monotonic() - began_s)
        return True

    async def _empty_trash(self) -> None:
        for job in (self._sweeper.empty_trash, self._sweeper.remove_unused_parts):
            while await job():
                await asyncio.sleep(0)

    async def _make_room(self, settings: Settings) -> bool:
        """Measure and evict. Return True if that has to be repeated."""
        limit = settings.disk_bytes_max
        await self._find_evictable()  # This sets the pace of writers during the measurement.
        await self._measure()
        indexes = await self._find_evictable()
        too_much = limit * (EVICT_FROM if indexes else FULL_FROM)
        is_at_limit = self._is_at_limit and self._live_bytes > limit * EVICT_UNTIL
        if not is_at_limit and self._live_bytes > too_much and settings is self._state.settings:
            # Small tables compress worse. Before data is first given up or refused, it gets the chance to fit.
            await asyncio.to_thread(self._db._compact_with, partial(merge_level_0, self._db._versions))
            await self._measure()
            indexes = await self._find_evictable()
            is_at_limit = self._live_bytes > too_much
        if settings is not self._state.settings:
            return False
        self._forget_flushed_databases()
        self._is_at_limit = is_at_limit
        self._is_full = (self._is_full or not indexes) and self._live_bytes > limit * FULL_FROM
        self._check_size()
        has_more = False
        if is_at_limit and indexes:
            async with self._database.snapshot() as read:
                has_more = await self._evict(read, settings, indexes)
        if self._db.table_bytes() > limit * CLEAN_UP_FROM:
            await asyncio.to_thread(self._db._reclaim)
        return has_more

    async def _find_evictable(self) -> list[Index]:
        indexes = await self._database.run(partial(evictable, self._state.settings.eviction_policy), writes=False)
        self._can_evict = bool(indexes)
        return indexes

    async def _measure(self) -> None:
        may_be_full = not self._can_evict and self.used_bytes() > self._limit * FULL_FROM
        flushed_min = self._limit * (FLUSHED_WHEN_FULL_MIN if may_be_full else FLUSHED_MIN)
        flushed_bytes = self._unmeasured_bytes if self._unmeasured_bytes >= flushed_min else 0
        if flushed_bytes:
            await asyncio.to_thread(self._db.flush)
        await self._empty_trash()
        self._bytes_by_owner = await self._database.read_on_thread(self._live_bytes_by_owner)
        self._live_bytes = self._bytes_by_owner.total()
        self._unmeasured_bytes -= flushed_bytes

    def _forget_flushed_databases(self) -> None:
        """Take databases out of the measurement if they were flushed during it, or other keys would pay for them."""
        prefixes = tuple(space.prefix for space in self._state.spaces)
        for owner in list(self._bytes_by_owner):
            if owner.startswith(SPACES) and not owner.startswith(prefixes):
                self._live_bytes -= self._bytes_by_owner.pop(owner)

    def _live_bytes_by_owner(self) -> Counter[bytes]:
        found: Counter[bytes] = Counter()
        for share in self._live_size.measure(self._db, self._db._versions):
            row = share.key[1:] if share.key.startswith(b"\0") else b""  # Other families hold no Redis data.
            if not holds_positions(row):
                found[self._owner_of(row)] += round(share.size)
        return found

    def _owner_of(self, row: bytes) -> bytes:
        """Return the head with which this row is removed, or else the prefix of its collection or long string."""
        if row.startswith(PARTS):
            row = self._db.get(PART_OWNERS + row[len(PARTS) :][:ID_BYTES]) or b""
        if row.startswith(MEMBERS, SECTION_AT):
            return row[:KEY_ROWS_BYTES]
        if row.startswith(EXPIRIES, SECTION_AT):
            row = row[:SECTION_AT] + HEADS + row[SECTION_AT + 1 + 8 :]
        return row[:OWNER_BYTES_MAX]

    async def _evict(self, read: SnapshotReader, settings: Settings, indexes: list[Index]) -> bool:
        """Evict keys while the last measurement is recent. Return True if that was not enough."""

        def take_size(victim: Victim, take: Callable[[bytes, int], int]) -> int:
            rows_bytes = take(victim.entry.rows, 0) if victim.entry.rows else 0
            return take(victim.row[:OWNER_BYTES_MAX], 0) + rows_bytes

        async def sizes_of(_read: SnapshotReader, victims: list[Victim]) -> list[int]:
            return [take_size(victim, self._bytes_by_owner.get) for victim in victims]

        eviction = Eviction(
            database=self._database,
            read=read,
            sampler=self._sampler,
            indexes=indexes,
            policy=settings.eviction_policy,
            now_ms=self._active_ms,
            sizes_of=sizes_of,
            is_wanted=lambda _call: settings is self._state.settings,
        )
        target_bytes = settings.disk_bytes_max * EVICT_TO
        keys_left = sum(index.keys for index in indexes)
        for _ in range(STEPS_PER_MEASUREMENT):
            if self._live_bytes <= target_bytes:
                return False
            eviction.now_ms = self._active_ms
            if not (evicted := await eviction.step(self._live_bytes - target_bytes)):
                break
            self._live_bytes -= sum(take_size(victim, self._bytes_by_owner.pop) for victim in evicted)
            keys_left -= len(evicted)
            if keys_left <= 0 and settings.eviction_policy.startswith("volatile"):
                # A steady supply of new keys that expire must not let the others grow beyond the limit.
                self._is_full = self._live_bytes > settings.disk_bytes_max * FULL_FROM
            self._check_size()
        return True

    # -- a full disk --------------------------------------------------------------------------------------------------
    async def _compact_on_full_disk(self) -> None:
        await self._empty_trash()
        # Rewriting all tables may use up the room that deletes need. After a flush, the engine rewrites single ones.
        has_room = shutil.disk_usage(self._db.path).free > self._db.table_bytes()
        has_keys = any(self._db.scan(prefix=SPACES, limit=1, values=False))
        await asyncio.to_thread(self._db.compact if has_room or not has_keys else self._db.flush)

    async def keep_reserve(self) -> bool:
        """On a disk with little free space, hold some in a file without a name. Deleting needs room for its log."""
        if not os.path.isdir(self._db.path) or not hasattr(os, "posix_fallocate"):
            return False
        total, _, free = shutil.disk_usage(self._db.path)
        if self._released_bytes and free < self._released_bytes * 5 // 4:
            return False
        self._released_bytes = 0
        self._check_size()
        held = 0 if self._reserve is None else os.fstat(self._reserve.fileno()).st_size
        if free < RESERVE_BELOW_FREE_BYTES and (size := min(RESERVE_BYTES_MAX, total // 4, (free + held) // 2)) > held:
            self._reserve = self._reserve or tempfile.TemporaryFile(dir=self._db.path)  # noqa: SIM115
            await asyncio.to_thread(allocate, self._reserve.fileno(), size)
        return False

    def _release_reserve(self) -> bool:
        if self._reserve is None or not os.path.isdir(self._db.path):
            return False
        if shutil.disk_usage(self._db.path).free > RESERVE_BYTES_MAX:  # the write has failed for another reason
            return False
        logger.warning("the disk is full: writes that need space are refused until some is free again")
        self._released_bytes = os.fstat(self._reserve.fileno()).st_size or 1
        self._close_reserve()
        self._check_size()
        return True
