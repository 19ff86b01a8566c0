"""Keeps the data of a cluster below `maxmemory`.

A cluster frees disk space only when it collects old versions, so the limit applies to the size of the live keys. One
row, which every round reads, holds the limit and an upper bound of that size: the result of the last count, plus what
all gateways have written since. Each gateway adds its writes to the row in steps of a hundredth of the limit.

When the bound nears the limit, one gateway takes a lease, counts again and evicts. Writes wait while the bound exceeds
the limit, and are refused once that has lasted too long. Two cycles that overlap after a lost lease only do the same
work twice.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Awaitable, Callable
from typing import Any

from msgspec.structs import replace

from nokv._ext.redis.keyspace import SPACES
from nokv.redis.core.call import Call
from nokv.redis.server.cluster import ClusterDatabase
from nokv.redis.server.eviction import EVICT_TO, FULL_FROM, Eviction, needs_eviction, next_threshold, track_uses
from nokv.redis.storage.sizes import OUT_OF_MEMORY, ROW_BYTES, Quota

LEASE_MS = 6000
POLL_S = 0.02
"""How often a gateway whose writes wait checks whether another one has finished its cycle."""
WAIT_S_MAX = 15.0
"""How long writes wait for a cycle. It reads every key, so it cannot finish while any region is down."""
NO_SPACE_YET = (
    f"TRYAGAIN the data may exceed 'maxmemory', and has not been counted and evicted within {WAIT_S_MAX:g} seconds; "
    "nokv status shows whether a region is down"
)


class ClusterQuota:
    def __init__(
        self,
        database: ClusterDatabase,
        ask_peers: Callable[[list[bytes]], Awaitable[list[Any]]],
        on_resume: Callable[[], None],
    ) -> None:
        self._database = database
        self._state = database.state
        self._ask_peers = ask_peers
        self._on_resume = on_resume
        self._quota = Quota()  # as this gateway has seen it last
        self._unreported_bytes = self._unreported_requests = 0
        self._active_ms = 0  # Ages count up to this time. After a long wait, all keys would look equally old.
        self._report_due, self._reclaim_due = asyncio.Event(), asyncio.Event()
        self._wait_timer: asyncio.TimerHandle | None = None  # set while writes are throttled
        self.is_overdue = False
        """True while writes have been throttled for longer than WAIT_S_MAX. They are then refused at once."""

    def used_bytes(self, quota: Quota) -> int:
        return quota.used_bytes + self._unreported_bytes

    def committed(self, call: Call) -> None:
        if call.quota.bytes_max and call.step.writes:
            rows = [(row, value) for row, value in call.step.writes.items() if value is not None]
            size = sum(ROW_BYTES + len(row) + len(value) for row, value in rows if row.startswith(SPACES))
            self._unreported_bytes += size
            flushed = any(key is None for _, key in call.changed)
            self._unreported_requests += flushed or (call.quota.is_full and bool(call.changed or call.expired))
        self._observe(call.quota, call.now_ms)

    def _observe(self, quota: Quota, now_ms: int) -> None:
        state, limit = self._state, quota.bytes_max
        if (limit, quota.policy) != (self._quota.bytes_max, self._quota.policy):
            track_uses(state, limit, quota.policy)
        if quota != self._quota and not state.throttled:
            self._active_ms = now_ms
        self._quota, state.refusal = quota, OUT_OF_MEMORY if quota.is_full else None
        self._throttle(0 < limit < self.used_bytes(quota) and not quota.is_full)
        if limit and (self._unreported_requests or self._unreported_bytes > (0 if state.throttled else limit // 100)):
            self._report_due.set()
        if state.throttled or _is_due(quota, now_ms):
            self._reclaim_due.set()

    def _throttle(self, throttled: bool) -> None:
        self._state.throttled = throttled
        if throttled and self._wait_timer is None:
            self._wait_timer = asyncio.get_running_loop().call_later(WAIT_S_MAX, self._stop_waiting)
        elif not throttled and self._wait_timer is not None:
            self._wait_timer.cancel()
            self._wait_timer, self.is_overdue = None, False
            self._on_resume()

    def _stop_waiting(self) -> None:
        self.is_overdue = True
        self._on_resume()

    async def _update(
        self, change: Callable[[Quota, int], Quota], size: int = 0, requests: int = 0
    ) -> tuple[Quota, Quota]:
        """Change the row, given its value and the time, and return the old value and the new one.

        `size` and `requests` are how much of this gateway's writes and requests the change reports."""

        def run(call: Call) -> tuple[Quota, Quota, int]:
            old = call.load_quota()
            if old.bytes_max:
                call.store_quota(change(old, call.now_ms))
            return old, call.quota, call.now_ms

        try:
            old, new, now_ms = await self._database.run_alone(run)
        except Exception:
            self._throttle(False)  # the waiting writes get the cluster's error themselves
            raise
        self._unreported_bytes -= size
        self._unreported_requests -= requests
        self._observe(new, now_ms)
        return old, new

    async def report(self) -> bool:
        """Wait until this gateway has written enough, and then add that to the row."""
        await self._report_due.wait()
        self._report_due.clear()
        size, recounts = self._unreported_bytes, self._unreported_requests

        def add(quota: Quota, _now_ms: int) -> Quota:
            return replace(quota, written_bytes=quota.written_bytes + size, requests=quota.requests + recounts)

        await self._update(add, size, recounts)
        return True

    async def reclaim(self) -> bool:
        """Wait until space is short, and then count and evict, unless another gateway does."""
        await self._reclaim_due.wait()
        self._reclaim_due.clear()
        old, quota = await self._update(_claimed)
        if quota == old:
            await asyncio.sleep(POLL_S)
            return True
        cycle = asyncio.ensure_future(self._count_and_evict(quota))
        try:
            while not (await asyncio.wait([cycle], timeout=LEASE_MS / 3000))[0]:
                await self._update(lambda latest, now_ms: replace(latest, leased_until_ms=now_ms + LEASE_MS))
        finally:
            cycle.cancel()
            await asyncio.wait([cycle])
        live_bytes, is_full = cycle.result()

        def finish(latest: Quota, now_ms: int) -> Quota:
            full = is_full and _settings(latest) == _settings(quota)
            spent_ms = now_ms - (quota.leased_until_ms - LEASE_MS)
            # Counting again after a few deletes may take at most half of the time.
            counted = replace(
                latest, live_bytes=live_bytes, counted_bytes=quota.written_bytes, counted_requests=quota.requests
            )
            return replace(counted, is_full=full, leased_until_ms=now_ms + spent_ms if full else 0)

        await self._update(finish)
        return True

    async def ranks_for_peer(self, now_ms: int, policy: bytes) -> bytes | None:
        """Return this gateway's uses of keys, for another one that evicts. Their size grows with `maxmemory`."""
        if (uses := self._state.uses) is None:
            return None
        return await asyncio.to_thread(lambda: zlib.compress(uses.ranks(now_ms, policy.endswith(b"lfu")), 1))

    async def _count_and_evict(self, quota: Quota) -> tuple[int, bool]:
        """Return the size of the keys that are left, and whether they stay at the limit after the eviction."""
        limit, policy, now_ms = quota.bytes_max, quota.policy, self._active_ms
        async with self._database.snapshot() as read:
            request = [b"uses", b"%d" % now_ms, policy.encode()]
            answers = [] if self._state.uses is None else await self._ask_peers(request)
            peer_ranks = [await asyncio.to_thread(zlib.decompress, answer) for answer in answers]
            eviction = Eviction(self._database, read, policy, now_ms, peer_ranks)
            await eviction.count()
            if needs_eviction(eviction.live_bytes, limit, policy):
                share = 1 - limit * EVICT_TO / eviction.live_bytes
                await eviction.evict(share, lambda call: _settings(call.quota) == _settings(quota))
        return eviction.live_bytes, eviction.kept_bytes > limit * FULL_FROM


def _settings(quota: Quota) -> tuple[int, str]:
    return quota.bytes_max, quota.policy


def _is_due(quota: Quota, now_ms: int) -> bool:
    is_short = not quota.is_full and quota.used_bytes > next_threshold(quota.live_bytes, quota.bytes_max)
    return (
        quota.bytes_max > 0
        and quota.leased_until_ms <= now_ms
        and (quota.requests > quota.counted_requests or is_short)
    )


def _claimed(quota: Quota, now_ms: int) -> Quota:
    return replace(quota, leased_until_ms=now_ms + LEASE_MS) if _is_due(quota, now_ms) else quota
