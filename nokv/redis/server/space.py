"""Manages the disk space of a directory: `maxmemory` with its eviction policies, and a reserve for a full disk.

An LSM tree holds deleted data until a compaction. So when the data nears `maxmemory`, the directory is first compacted,
which shows how much is live. If that is still too much, keys are evicted (`eviction.py`), and it is compacted again.
That measures what the eviction has freed, and both steps are repeated until it is enough.

Such a round takes time in proportion to the data, so writers do not wait for its end. They get the room that is left
below the limit piece by piece, at a rate that makes it last for the round. Heavy writers would get little room and
wait long, so a round also evicts what they are expected to write during it.

Writers are also held back while the engine is about to stall, because a stalled write would stop the event loop.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import shutil
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import IO

from nokv._ext.base.disk import allocate
from nokv._ext.redis.keyspace import SPACES
from nokv.redis.core.call import Call
from nokv.redis.server.database import DirectoryDatabase
from nokv.redis.server.eviction import (
    EVICT_TO,
    FULL_FROM,
    RECLAIM_FROM,
    Eviction,
    needs_eviction,
    next_threshold,
    track_uses,
)
from nokv.redis.server.sweeper import Sweeper
from nokv.redis.storage.sizes import OUT_OF_MEMORY

logger = logging.getLogger("nokv.redis")

DISK_FULL = "MISCONF the disk is full: only reads and commands that delete data are allowed"
CHECKS_PER_LIMIT = 256
CHECKED_BYTES_MAX = 256 << 10
PACED_BYTES_MAX = 64 << 10
"""During a round, the fast path reports its writes after this many bytes."""
PACED_WAIT_S = 0.002
STALL_WAIT_S = 0.01
"""While the engine is about to stall, each writer runs one command at this interval."""
PACED_BYTES_PER_S_MIN = 5 << 20
"""Writers get this rate even if little room is left, so that their waits stay short."""
ROOM_SHARE_MIN, EVICTING_ROOM_SHARE_MIN = 0.03, 0.2
"""The share of the limit that writers may add during a round, even if less room is left."""
EVICTED_AHEAD_SHARE_MAX = 0.15
ROUND_S_PER_BYTE, ROUND_S_PER_KEY = 1e-8, 2e-6
"""A guess of a round's processor time. It is corrected by what the last round took."""
RESERVE_BYTES_MAX = 160 << 20
"""Enough for a flush of both memtables and a few log segments."""
RESERVE_BELOW_FREE_BYTES = 8 << 30


@dataclass(slots=True)
class _Round:
    """Its clock is the processor time of the process, which stands still while a busy machine holds the round up."""

    room_bytes: float
    expected_s: float
    written_bytes: int = 0
    began_s: float = field(default_factory=time.process_time)

    def progress(self) -> float:
        return (time.process_time() - self.began_s) / self.expected_s

    def expected_bytes(self, limit: int) -> int:
        """Return how much the next round should evict for the writes that arrive during it."""
        return min(self.written_bytes, int(limit * EVICTED_AHEAD_SHARE_MAX))

    def is_ahead(self) -> bool:
        """Return True if writers must wait. A round that takes too long grants room more and more slowly."""
        share = progress if (progress := self.progress()) < 1 else 1 + math.log(progress)
        return self.written_bytes >= max(self.room_bytes * share, PACED_BYTES_PER_S_MIN * self.expected_s * progress)


def _share_to_evict(excess_bytes: float, stored_bytes: int, counted_bytes: int, stretch: int) -> float:
    """Return the share of the counted keys whose eviction should free `excess_bytes` of the stored ones.

    Tables also compress what values have in common, so they can be much smaller than the count. It is unknown which
    keys gain from that. The evicted keys may gain nothing, so they count at most `stretch` times the excess."""
    return min(excess_bytes / stored_bytes, stretch * excess_bytes / max(counted_bytes, 1))


class DiskSpace:
    def __init__(self, database: DirectoryDatabase, on_resume: Callable[[], None]) -> None:
        self._database = database
        self._db = database.db
        self._state = database.state
        self._sweeper = Sweeper(database)
        self._on_resume = on_resume
        self._over_limit = False  # nothing more can be freed
        self._reclaim_from = 0  # bytes
        self._reclaim_due = asyncio.Event()
        # Ages count up to the last time that writes ran. After a long wait, all keys would look equally old.
        self._active_ms = 0
        self._compacted_sequence = -1
        self._round: _Round | None = None
        self._round_factor = 1.0
        self._granted_bytes = self._state.room_bytes
        self._timer: asyncio.TimerHandle | None = None
        self._reserve: IO[bytes] | None = None
        self._released_bytes = 0  # not 0 while the disk counts as full
        database.free_space = self._release_reserve

    def used_bytes(self) -> int:
        """Return the size of the tables, plus that of the data which is not in a table yet."""
        view = self._db._view
        return self._db.table_bytes() + sum(table.used_bytes for table in (view.mem, *view.immutables) if len(table))

    def configure(self) -> None:
        """Apply the current settings."""
        settings = self._state.settings
        track_uses(self._state, settings.disk_bytes_max, settings.eviction_policy)
        self._reclaim_from = int(settings.disk_bytes_max * RECLAIM_FROM)
        self._over_limit, self._compacted_sequence, self._active_ms = False, -1, time.time_ns() // 1_000_000
        self._check_size()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._close_reserve()

    def _close_reserve(self) -> None:
        if self._reserve is not None:
            self._reserve.close()
            self._reserve = None

    # -- maxmemory ----------------------------------------------------------------------------------------------------
    def committed(self, call: Call) -> None:
        if call.changed and not self._state.throttled:
            self._active_ms = call.now_ms
        self._check_size()

    def _check_size(self) -> None:
        state, limit = self._state, self._state.settings.disk_bytes_max
        used = self.used_bytes() if limit else 0
        self._over_limit &= used > limit * FULL_FROM
        state.refusal = DISK_FULL if self._released_bytes else OUT_OF_MEMORY if self._over_limit else None
        room, must_wait = min((limit or 1 << 62) // CHECKS_PER_LIMIT, CHECKED_BYTES_MAX), used > limit
        if self._round is not None and limit:
            self._round.written_bytes += self._granted_bytes - state.room_bytes
            room, must_wait = min(room, PACED_BYTES_MAX), self._round.is_ahead()
            if must_wait and self._timer is None:
                self._timer = asyncio.get_running_loop().call_later(PACED_WAIT_S, self._check_again)
        lacks_room, nears_stall = must_wait and state.refusal is None, self._db._nears_stall()
        if nears_stall and not lacks_room and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(STALL_WAIT_S, self._admit_a_few)
        was_throttled, state.throttled = state.throttled, lacks_room or nears_stall
        state.room_bytes = self._granted_bytes = 0 if state.refusal else room
        has_changed = self._db.sequence != self._compacted_sequence
        if lacks_room or ((used > self._reclaim_from or state.refusal) and has_changed):
            self._reclaim_due.set()
        if was_throttled and not state.throttled:
            self._on_resume()

    def _check_again(self) -> None:
        self._timer = None
        self._check_size()

    def _admit_a_few(self) -> None:
        self._check_again()
        self._on_resume()

    async def _begin_round(self, limit: int, policy: str) -> _Round:
        used = self.used_bytes()
        share_min = ROOM_SHARE_MIN if policy == "noeviction" else EVICTING_ROOM_SHARE_MIN
        expected_s = (0.01 + used * ROUND_S_PER_BYTE) * self._round_factor
        self._round = current = _Round(max(limit - used, limit * share_min), expected_s)
        self._check_size()  # Writers that wait above the limit get their share from now on.
        async with self._database.snapshot() as read:
            keys = await read(lambda call: sum(call.counts(space)[0] for space in call.spaces))
        current.expected_s += keys * ROUND_S_PER_KEY * self._round_factor
        return current

    async def reclaim(self) -> bool:
        """Wait until space is short, and then compact and evict until there is enough."""
        await self._reclaim_due.wait()
        settings, began_s = self._state.settings, time.monotonic()
        limit, policy = settings.disk_bytes_max, settings.eviction_policy
        try:
            current = await self._begin_round(limit, policy)
            live = await self._compact()
            evicts = needs_eviction(live, limit, policy)
            stretch = 1
            while evicts and settings is self._state.settings:
                target = limit * EVICT_TO - current.expected_bytes(limit)
                current, evicted = await self._begin_round(limit, policy), self._state.evicted_keys
                async with self._database.snapshot() as read:
                    eviction = Eviction(self._database, read, policy, self._active_ms)
                    await eviction.count()
                    stretch *= 2
                    share = _share_to_evict(live - target, live, eviction.live_bytes, stretch)
                    await eviction.evict(share, lambda _call: settings is self._state.settings)
                if self._state.evicted_keys == evicted:
                    break
                live = await self._compact()
                self._round_factor = min(max(self._round_factor * (1 + current.progress()) / 2, 0.1), 10)
                is_full = live * eviction.kept_bytes > limit * FULL_FROM * eviction.live_bytes
                evicts = not is_full and needs_eviction(live + current.expected_bytes(limit), limit, policy)
        except Exception:
            self._over_limit = settings is self._state.settings  # writes must not wait for space that will not come
            self._compacted_sequence = -1  # try again: a compaction of the engine may have taken the room for a moment
            raise
        else:
            if settings is self._state.settings:
                self._over_limit = bool(limit) and live > limit * FULL_FROM
                self._reclaim_from = next_threshold(live, limit)
        finally:
            self._round = None
            self._reclaim_due.clear()
            self._check_size()
        if self._state.refusal:  # compacting for a few deletes may take at most half of the time
            await asyncio.sleep(time.monotonic() - began_s)
        return True

    async def _compact(self) -> int:
        """Drop all deleted data, and return the size of the tables afterwards."""
        for job in (self._sweeper.empty_trash, self._sweeper.remove_unused_parts):
            while await job():
                await asyncio.sleep(0)
        self._compacted_sequence = self._db.sequence
        has_room = not self._released_bytes or shutil.disk_usage(self._db.path).free > self._db.table_bytes()
        # On a full disk, rewriting all tables would use up the room that deletes need. The engine rewrites single ones.
        has_keys = any(self._db.scan(prefix=SPACES, limit=1, values=False))
        await asyncio.to_thread(self._db.compact if has_room or not has_keys else self._db.flush)
        return self._db.table_bytes()

    # -- a full disk --------------------------------------------------------------------------------------------------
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
