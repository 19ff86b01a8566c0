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
from nokv._ext.redis.heads import SPACES
from nokv._ext.redis.unit import PART_OWNERS, PARTS
from nokv.engine.tree.live_size import LiveSize, merge_level_0
from nokv.gateways.redis.core.call import Call
from nokv.gateways.redis.core.settings import Settings
from nokv.gateways.redis.server.database import DirectoryDatabase, SnapshotReader
from nokv.gateways.redis.server.eviction import EVICT_TO, RECLAIM_FROM, Eviction, Victim, track_uses
from nokv.gateways.redis.server.sampling import Index, Sampler, evictable
from nokv.gateways.redis.server.sweeper import Sweeper
from nokv.gateways.redis.storage.layout import (
    EXPIRIES,
    HEADS,
    ID_BYTES,
    KEY_ROWS_BYTES,
    MEMBERS,
    SECTION_AT,
    TIME_BYTES,
)
from nokv.gateways.redis.storage.positions import holds_positions
from nokv.gateways.redis.storage.sizes import OUT_OF_MEMORY

logger = logging.getLogger("nokv.redis")

DISK_FULL = "MISCONF the disk is full: only reads and commands that delete data are allowed"
CHECKS_PER_LIMIT = 256
CHECKED_BYTES_MAX = 256 << 10
"""The size is checked whenever clients have written this many bytes, or `maxmemory / CHECKS_PER_LIMIT` if less."""
SHARES_PER_LIMIT = 1024
"""A measurement divides a full directory into about this many samples."""
BATCHES_PER_MEASUREMENT = 64
"""After this many batches of an eviction, the sizes count as out of date and are measured again."""
NEVER_MEASURED = -1
OWNER_BYTES_MAX = 4096
"""Keys are told apart by this many bytes, because the store cuts very long ones."""

# The following constants are shares of `maxmemory`.
FLUSHED_MIN = 0.03
"""A measurement flushes the memtable first only if the new writes are at least this large."""
FLUSHED_WHEN_FULL_MIN = 0.001
"""Replaces FLUSHED_MIN when the measurement decides whether writes are refused."""
EVICT_FROM = 0.90
"""Eviction starts when the live data exceeds this, and then keeps the data at EVICT_TO."""
EVICT_UNTIL = 0.80
"""Eviction ends when a measurement finds that the live data has fallen to this."""
FULL_FROM = 0.995
"""Writes are refused if the live data exceeds this and no key can be evicted."""
CLEAN_UP_FROM = 1.5
"""When the tables exceed this, the engine is asked to reclaim their dead space at once."""
EXCESS_MAX = 0.2
"""Above the limit, the rate of writers falls along a line that would reach zero at this excess."""
PACED_PER_S = 0.4
"""Writers may write this much each second just above the limit."""

PACED_BYTES_PER_S_MAX = 32 << 20
PACED_FACTOR_MIN = 0.05
"""The lowest rate of writers, as a share of their rate just above the limit."""
PAUSE_S_MIN, PAUSE_S_MAX = 0.002, 1.0
"""A shorter pause is carried over to the next write, and a longer one is cut."""
STALL_WAIT_S = 0.01
"""While the engine is about to stall, each writer runs one command at this interval."""
RESERVE_BYTES_MAX = 160 << 20
"""Enough for a flush of both memtables and a few log segments."""
RESERVE_BELOW_FREE_BYTES = 8 << 30
"""A disk with more free space than this gets no reserve."""


def _owners(victim: Victim) -> list[bytes]:
    """Return the names under which a measurement counts the rows of a key."""
    head = victim.row[:OWNER_BYTES_MAX]
    return [head, victim.entry.rows] if victim.entry.rows else [head]


def paced_bytes_per_s(used_bytes: int, bytes_max: int) -> float:
    """Return the rate that writers get above the limit."""
    excess = used_bytes / bytes_max - 1
    factor = max(1 - excess / EXCESS_MAX, PACED_FACTOR_MIN)
    return factor * min(bytes_max * PACED_PER_S, PACED_BYTES_PER_S_MAX)


class DiskSpace:
    """Decides when the writers of a directory go on, wait or are refused, and makes room for them.

    The decision is published in the gateway's state: `throttled` makes writers wait until `on_resume` is called, and
    `refusal` makes them fail. `room_bytes` is a budget that each commit reduces, and the fast path calls `committed`
    when it is used up. So the bytes written since the last check are the budget that was granted, less what is left of
    it."""

    def __init__(self, database: DirectoryDatabase, on_resume: Callable[[], None]) -> None:
        self._database = database
        self._db = database.db
        self._state = database.state
        self._sweeper = Sweeper(database)
        self._on_resume = on_resume
        self._sampler = Sampler(self._state.random)
        self._limit = 0  # `maxmemory`; 0 means no limit

        # The size of the data.
        self._live_size = LiveSize(0)
        self._live_bytes = 0  # in the tables at the last measurement, without what was evicted since
        self._bytes_by_owner: Counter[bytes] = Counter()  # the same by key; see `_owner_of`
        self._unmeasured_bytes = 0  # what clients have written since the flush before a measurement
        self._measured_sequence = NEVER_MEASURED  # the engine's sequence number when the last measurement began

        # The eviction. These three facts are independent of each other.
        self._is_at_limit = False  # the live data has grown too large, and has not fallen below EVICT_UNTIL since
        self._can_evict = False  # the policy allows some of the present keys to be evicted
        self._is_full = False  # nothing more can be freed, so writes are refused
        self._reclaim_due = asyncio.Event()
        # The last time that writes ran. Eviction measures the ages of keys at this time rather than now, because
        # after a long wait all keys would look equally old.
        self._active_ms = 0

        # The pace of the writers.
        self._paused_until_s = 0.0
        self._granted_bytes = self._state.room_bytes  # the value of `room_bytes` after the last check
        self._timer: asyncio.TimerHandle | None = None  # checks again while writers wait

        # The reserve for a full disk.
        self._reserve: IO[bytes] | None = None
        self._is_disk_full = False
        self._released_bytes = 0  # the size that the reserve had when the disk became full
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
        if self._limit > 0 and self.used_bytes() > self._limit * RECLAIM_FROM:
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
        # The budget has changed only if a client has written.
        if self._state.room_bytes != self._granted_bytes:
            self._active_ms = call.now_ms
        self._check_size()

    def _check_size(self) -> None:
        """Count the latest writes, and decide whether writers go on, wait or are refused."""
        # 1. Count the writes, decide on a refusal, and grant the next budget.
        state, limit = self._state, self._limit
        used = self.used_bytes() if limit else 0
        written_bytes = self._granted_bytes - state.room_bytes
        self._unmeasured_bytes += written_bytes
        if used <= limit * FULL_FROM:
            self._is_full = False
        if self._is_disk_full:
            state.refusal = DISK_FULL
        else:
            state.refusal = OUT_OF_MEMORY if self._is_full else None
        room = min(limit // CHECKS_PER_LIMIT, CHECKED_BYTES_MAX) if limit else CHECKED_BYTES_MAX
        self._granted_bytes = 0 if state.refusal else room
        state.room_bytes = self._granted_bytes

        # 2. Ask for a measurement. While writes are refused, any commit may be a delete that ends the refusal.
        if state.refusal:
            is_due = self._db.sequence != self._measured_sequence
        else:
            is_due = used > limit * RECLAIM_FROM and self._unmeasured_bytes >= limit * FLUSHED_MIN
        awaits_measurement = used > limit and not self._can_evict and not state.refusal
        if is_due or awaits_measurement:
            self._reclaim_due.set()

        # 3. Make the writers wait, or let them go on. They commit nothing while they wait, so a timer checks again.
        pause_s = self._pause_s(used, written_bytes)
        nears_stall = self._db._nears_stall()
        if self._timer is None and pause_s:
            self._timer = asyncio.get_running_loop().call_later(min(pause_s, STALL_WAIT_S), self._check_again)
        elif self._timer is None and nears_stall:
            self._timer = asyncio.get_running_loop().call_later(STALL_WAIT_S, self._admit_a_few)
        was_throttled = state.throttled
        state.throttled = pause_s > 0 or nears_stall or awaits_measurement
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
        """Let each waiting writer run one command, even if the engine is still close to a stall."""
        self._check_again()
        self._on_resume()

    # -- maxmemory ----------------------------------------------------------------------------------------------------
    async def reclaim(self) -> bool:
        """Wait until space is short, and then measure the live data and evict some of it.

        CONFIG SET replaces the settings object. This method and its helpers compare it by identity after they have
        waited, and discard a conclusion that was drawn for earlier settings."""
        await self._reclaim_due.wait()
        settings, began_s = self._state.settings, time.monotonic()
        has_more = False
        try:
            self._measured_sequence = self._db.sequence
            if self._is_disk_full:
                await self._compact_on_full_disk()
            if self._limit:
                has_more = await self._make_room(settings)
        except Exception:
            # Refuse writes, because no room was made, unless the settings have changed meanwhile.
            self._is_full = settings is self._state.settings
            # Try again, because a compaction of the engine may have taken the room only for a moment.
            self._measured_sequence = NEVER_MEASURED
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
        # 1. Measure the live data, and decide whether it is too much.
        await self._find_evictable()  # This sets the pace of writers during the measurement.
        await self._measure()
        indexes = await self._find_evictable()
        too_much = limit * (EVICT_FROM if indexes else FULL_FROM)
        is_at_limit = self._is_at_limit and self._live_bytes > limit * EVICT_UNTIL
        if not is_at_limit and self._live_bytes > too_much and settings is self._state.settings:
            # Small tables compress worse. Merge them before the first eviction or refusal: the data may then fit.
            await asyncio.to_thread(self._db._compact_with, partial(merge_level_0, self._db._versions))
            await self._measure()
            indexes = await self._find_evictable()
            is_at_limit = self._live_bytes > too_much

        # 2. Tell the writers. A refusal begins if no key can be evicted, and ends only when the data has shrunk.
        if settings is not self._state.settings:
            return False
        self._forget_flushed_databases()
        self._is_at_limit = is_at_limit
        self._is_full = (self._is_full or not indexes) and self._live_bytes > limit * FULL_FROM
        self._check_size()

        # 3. Evict, and have the engine give the space back if its tables have become much larger than the limit.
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
        """Measure the live data in the tables. New writes are flushed first if they are enough to matter."""
        may_be_full = not self._can_evict and self.used_bytes() > self._limit * FULL_FROM
        flushed_min = self._limit * (FLUSHED_WHEN_FULL_MIN if may_be_full else FLUSHED_MIN)
        flushed_bytes = self._unmeasured_bytes if self._unmeasured_bytes >= flushed_min else 0
        if flushed_bytes:
            await asyncio.to_thread(self._db.flush)
        await self._empty_trash()
        self._bytes_by_owner = await self._database.read_on_thread(self._live_bytes_by_owner)
        self._live_bytes = self._bytes_by_owner.total()
        self._unmeasured_bytes -= flushed_bytes  # What clients have written meanwhile stays unmeasured.

    def _forget_flushed_databases(self) -> None:
        """Take databases out of the measurement if they were flushed during it, or other keys would pay for them."""
        prefixes = tuple(space.prefix for space in self._state.spaces)
        for owner in list(self._bytes_by_owner):
            if owner.startswith(SPACES) and not owner.startswith(prefixes):
                self._live_bytes -= self._bytes_by_owner.pop(owner)

    def _live_bytes_by_owner(self) -> Counter[bytes]:
        sizes: Counter[bytes] = Counter()
        for share in self._live_size.measure(self._db, self._db._versions):
            # A key of the default family is stored behind a zero byte. Other families hold no Redis data.
            row = share.key[1:] if share.key.startswith(b"\0") else b""
            if not holds_positions(row):
                sizes[self._owner_of(row)] += round(share.size)
        return sizes

    def _owner_of(self, row: bytes) -> bytes:
        """Return the head with which this row is removed, or else the prefix of its collection or long string."""
        # A part of a large value counts for the row that refers to it.
        if row.startswith(PARTS):
            value_id = row.removeprefix(PARTS)[:ID_BYTES]
            row = self._db.get(PART_OWNERS + value_id) or b""
        if row.startswith(MEMBERS, SECTION_AT):
            return row[:KEY_ROWS_BYTES]
        if row.startswith(EXPIRIES, SECTION_AT):
            key = row[SECTION_AT + len(EXPIRIES) + TIME_BYTES :]
            row = row[:SECTION_AT] + HEADS + key
        return row[:OWNER_BYTES_MAX]

    async def _evict(self, read: SnapshotReader, settings: Settings, indexes: list[Index]) -> bool:
        """Evict keys while the last measurement is recent. Return True if that was not enough."""

        async def sizes_of(_read: SnapshotReader, victims: list[Victim]) -> list[int]:
            return [sum(self._bytes_by_owner[owner] for owner in _owners(victim)) for victim in victims]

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
        for _ in range(BATCHES_PER_MEASUREMENT):
            if self._live_bytes <= target_bytes:
                return False
            eviction.now_ms = self._active_ms
            evicted = await eviction.remove_batch(self._live_bytes - target_bytes)
            if not evicted:
                break
            for victim in evicted:
                for owner in _owners(victim):
                    self._live_bytes -= self._bytes_by_owner.pop(owner, 0)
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
        """On a disk with little free space, hold some in a file without a name. Deleting needs room for its log.

        This is a background job. It returns False, which asks for a pause before its next run."""
        if not os.path.isdir(self._db.path) or not hasattr(os, "posix_fallocate"):
            return False
        total, _, free = shutil.disk_usage(self._db.path)
        # The disk counts as full until the reserve fits again, with a quarter of its size to spare.
        if self._is_disk_full and free < self._released_bytes * 5 // 4:
            return False
        self._is_disk_full = False
        self._check_size()

        # The reserve only grows. It takes at most a quarter of the disk, and half of the space that is not in use.
        reserved_bytes = 0 if self._reserve is None else os.fstat(self._reserve.fileno()).st_size
        size = min(RESERVE_BYTES_MAX, total // 4, (free + reserved_bytes) // 2)
        if free < RESERVE_BELOW_FREE_BYTES and size > reserved_bytes:
            self._reserve = self._reserve or tempfile.TemporaryFile(dir=self._db.path)  # noqa: SIM115
            await asyncio.to_thread(allocate, self._reserve.fileno(), size)
        return False

    def _release_reserve(self) -> bool:
        """Give up the reserve after a commit has failed. Return True if that has made room for another attempt."""
        if self._reserve is None or not os.path.isdir(self._db.path):
            return False
        if shutil.disk_usage(self._db.path).free > RESERVE_BYTES_MAX:  # the write has failed for another reason
            return False
        logger.warning("the disk is full: writes that need space are refused until some is free again")
        self._is_disk_full = True
        self._released_bytes = max(os.fstat(self._reserve.fileno()).st_size, 1)  # Some space must become free.
        self._close_reserve()
        self._check_size()
        return True
