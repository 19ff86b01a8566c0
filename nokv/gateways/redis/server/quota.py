"""Keeps the data of a cluster below `maxmemory`.

A cluster frees disk space only when it collects old versions, so the limit applies to the size of the live keys. Every
transaction records its growth (`storage/sizes.py`). A gateway reads the total once a second, and whenever its own
writes have changed it by a hundredth of the limit. When the total nears the limit, one gateway takes a lease and
evicts. Writes wait while the total exceeds the limit, and are refused once that has lasted too long.

Only data that was written without its size has to be counted: before there was a limit, or by an import. The
leaseholder does that on a snapshot, beside the writers.

A *row* is a key of the store, and a *head* is the row that describes one Redis key. The *size rows* hold the recorded
growth of a database, and the *trash* lists the removed keys whose rows are still to be deleted.
"""

import asyncio
import zlib
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from msgspec.structs import replace

from nokv._ext.redis.heads import Space
from nokv.gateways.redis.core.call import Call
from nokv.gateways.redis.core.relay import Relay
from nokv.gateways.redis.server.cluster import ClusterDatabase
from nokv.gateways.redis.server.database import SnapshotReader, read_each
from nokv.gateways.redis.server.eviction import EVICT_TO, RECLAIM_FROM, Eviction, Victim, track_uses
from nokv.gateways.redis.server.sampling import Index, Sampler, evictable, used_spaces
from nokv.gateways.redis.server.sweeper import Sweeper
from nokv.gateways.redis.storage import layout, sizes
from nokv.gateways.redis.storage.layout import STRING, span
from nokv.gateways.redis.storage.sizes import OUT_OF_MEMORY, Quota

LEASE_MS = 6000
RENEW_S = LEASE_MS / 1000 / 3
REFRESH_S = 1.0
REFRESHES_PER_LIMIT = 100
"""A gateway reads the total again when its own writes have changed it by the limit divided by this."""
POLL_S = 0.02
"""How often a gateway whose writes wait checks whether another one has made room."""
WAIT_S_MAX = 15.0
"""How long writes wait for an eviction, which may not finish while a region is down."""
COUNTED_AT_ONCE_MAX = 2048
EVICTED_PER_SNAPSHOT_MAX = 100_000
NO_SPACE_YET = (
    f"TRYAGAIN the data exceeds 'maxmemory', and has not been evicted within {WAIT_S_MAX:g} seconds; "
    "nokv status shows whether a region is down"
)


@dataclass(slots=True)
class Usage:
    """The limit and the size of the keys in one snapshot."""

    quota: Quota
    now_ms: int
    spaces: tuple[Space, ...]
    used_bytes: int
    started_gateways: int
    """The number of gateways that have ever started on this cluster."""
    indexes: list[Index]
    """The evictable keys. They are only looked up if space is short."""

    def is_full(self) -> bool:
        """Return True if the data exceeds the limit and no key can be evicted."""
        return 0 < self.quota.bytes_max < self.used_bytes and not self.indexes


def read_usage(call: Call) -> Usage:
    """Read the limit and the recorded size, and the evictable keys if space is short."""
    quota = call.load_quota()
    started_gateways = Relay(call, call.state).started_gateways()
    spaces = tuple(used_spaces(call).values())
    used_bytes = sum(read_each([partial(sizes.recorded_bytes, space) for space in spaces], call))
    is_space_short = quota.bytes_max > 0 and used_bytes > quota.bytes_max * RECLAIM_FROM
    indexes = evictable(quota.policy, call) if is_space_short else []
    return Usage(quota, call.now_ms, spaces, used_bytes, started_gateways, indexes)


class ClusterQuota:
    """One gateway's share in keeping the limit: it estimates the size, throttles its writers, and may evict.

    `refresh` and `reclaim` are background jobs. `on_resume` is called when throttled writers should try again."""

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
        self._sweeper = Sweeper(database)
        self._sampler = Sampler(self._state.random)
        self._quota = Quota()  # as this gateway has seen it last
        self._read_bytes = 0  # the total of the size rows when they were read last
        self._grown_before_read = 0  # the database's `grown_bytes` at that time
        self._reading = asyncio.Lock()
        # The last time that writes ran. Eviction measures the ages of keys at this time rather than now, because
        # after a long wait all keys would look equally old.
        self._active_ms = 0
        self._refresh_due = asyncio.Event()
        self._reclaim_due = asyncio.Event()
        self._wait_timer: asyncio.TimerHandle | None = None  # set while writes are throttled
        self.is_overdue = False
        """True while writes have been throttled for longer than WAIT_S_MAX. They are then refused at once."""
        database.on_growth = self._check_size

    # -- the size, and the writers ------------------------------------------------------------------------------------
    def used_bytes(self) -> int:
        """Return the total that was read last, plus what this gateway has added since."""
        return max(self._read_bytes + self._database.grown_bytes - self._grown_before_read, 0)

    def committed(self, call: Call) -> None:
        """Learn the present settings from a committed transaction, and note that writes are running."""
        if call.changed and not self._state.throttled:
            self._active_ms = call.now_ms
        if call.quota.bytes_max and any(key is None for _, key in call.changed):  # a database was flushed
            self._refresh_due.set()
        self._observe(call.quota, call.now_ms)

    def _observe(self, quota: Quota, now_ms: int) -> None:
        """Adopt the limit and the refusal that a transaction has read. Any gateway may have changed them."""
        if _settings(quota) != _settings(self._quota):
            track_uses(self._state, quota.bytes_max, quota.policy)
            self._active_ms = now_ms
            self._refresh_due.set()
        self._quota = quota
        self._state.refusal = OUT_OF_MEMORY if quota.is_full else None
        self._check_size()

    def _check_size(self) -> None:
        """Throttle the writers while the estimate exceeds the limit, and ask for the total if it may be off."""
        limit, used = self._quota.bytes_max, self.used_bytes()
        # If the cluster is full, writes are refused, so they have nothing to wait for.
        self._throttle(0 < limit < used and not self._quota.is_full)
        has_changed_much = abs(self._database.grown_bytes - self._grown_before_read) > limit // REFRESHES_PER_LIMIT
        contradicts_refusal = (used > limit) != self._quota.is_full
        if limit and (has_changed_much or contradicts_refusal):
            self._refresh_due.set()

    def _throttle(self, throttled: bool) -> None:
        """Make the writers wait, or let them go on. Their wait is limited to WAIT_S_MAX."""
        self._state.throttled = throttled
        if throttled and self._wait_timer is None:
            self._wait_timer = asyncio.get_running_loop().call_later(WAIT_S_MAX, self._stop_waiting)
        elif not throttled and self._wait_timer is not None:
            self._wait_timer.cancel()
            self._wait_timer = None
            self.is_overdue = False
            self._on_resume()

    def _stop_waiting(self) -> None:
        self.is_overdue = True
        self._on_resume()

    async def refresh(self) -> bool:
        """Wait until the size may have changed, and then read it."""
        with suppress(TimeoutError):
            async with asyncio.timeout(REFRESH_S if self._quota.bytes_max else None):
                await self._refresh_due.wait()
        self._refresh_due.clear()
        usage = await self._read_usage()
        if self._needs_lease(usage):
            self._reclaim_due.set()
        await asyncio.sleep(POLL_S)  # While writers wait, each read makes the next one due.
        return True

    async def _read_usage(self) -> Usage:
        """Read the total from the cluster, and base the estimate and the throttling on it."""
        async with self._reading:
            # This is taken before the read. A commit in between then counts twice for a while, but is never missed.
            grown_bytes = self._database.grown_bytes
            try:
                usage = await self._database.run_alone(read_usage)
            except Exception:
                self._throttle(throttled=False)  # the waiting writes get the cluster's error themselves
                raise
        if usage.used_bytes > self.used_bytes():  # Another gateway is writing.
            self._active_ms = usage.now_ms
        self._read_bytes = usage.used_bytes
        self._grown_before_read = grown_bytes
        self._observe(usage.quota, usage.now_ms)
        return usage

    def _is_complete(self, usage: Usage) -> bool:
        """Return True if the size rows cover all writes."""
        quota = usage.quota
        # The numbers differ if a gateway that records no sizes has written data since the count.
        return quota.counted_ms > self._database.unrecorded_ms and quota.recording_gateways == usage.started_gateways

    def _needs_lease(self, usage: Usage) -> bool:
        """Return True if the lease is free and there is work: to evict, to begin or end the refusal, or to count."""
        if not usage.quota.bytes_max or usage.quota.leased_until_ms > usage.now_ms:
            return False
        if usage.indexes or usage.is_full() != usage.quota.is_full:
            return True
        return not self._is_complete(usage)

    # -- under the lease ----------------------------------------------------------------------------------------------
    async def reclaim(self) -> bool:
        """Wait until space is short or the size is incomplete, and then correct that unless another gateway does."""
        await self._reclaim_due.wait()
        self._reclaim_due.clear()
        if not await self._database.run_alone(_take_lease):
            return True

        # Make room, and keep renewing the lease until that is done.
        work = asyncio.ensure_future(self._make_room())
        try:
            while not work.done():
                await asyncio.wait([work], timeout=RENEW_S)
                if not work.done():
                    await self._database.run_alone(_renew_lease)
        finally:
            work.cancel()
            await asyncio.wait([work])

        work.result()  # If the work has failed, this raises its error, and the lease runs out by itself.
        await self._database.run_alone(_release_lease)
        self._refresh_due.set()
        return True

    async def _make_room(self) -> None:
        """Empty the trash, count the keys if their size is incomplete, and evict if space is still short."""
        await self._empty_trash()
        usage = await self._read_usage()
        if usage.quota.bytes_max and not self._is_complete(usage):
            await self._count()
            usage = await self._read_usage()
        if usage.indexes:
            async with self._database.snapshot() as read:
                await self._evict(read)

    async def _empty_trash(self) -> None:
        """Delete the rows of large keys that were removed, because they count until then."""
        while await self._sweeper.empty_trash():
            pass

    async def _evict(self, read: SnapshotReader) -> None:
        """Evict keys of one snapshot until the data has fallen to EVICT_TO of the limit."""
        usage = await read(read_usage)  # This fixes the snapshot's time before the peers are asked.
        if not usage.indexes:
            return
        quota, now_ms = usage.quota, self._active_ms

        # Each gateway knows only its own clients' uses of keys, so those of the others are collected first.
        request = [b"uses", b"%d" % now_ms, quota.policy.encode()]
        answers = [] if self._state.uses is None else await self._ask_peers(request)
        eviction = Eviction(
            database=self._database,
            read=read,
            sampler=self._sampler,
            indexes=usage.indexes,
            policy=quota.policy,
            now_ms=now_ms,
            sizes_of=_sizes_of,
            is_wanted=lambda call: _settings(call.quota) == _settings(quota),
            peer_ranks=[await asyncio.to_thread(zlib.decompress, answer) for answer in answers],
        )

        # Heavy writers could keep this loop going until the times of use are out of date, so one snapshot serves to
        # evict at most a quarter of the keys.
        keys_left = min(sum(index.keys for index in usage.indexes) // 4 + 1, EVICTED_PER_SNAPSHOT_MAX)
        while keys_left > 0 and (excess_bytes := self.used_bytes() - quota.bytes_max * EVICT_TO) > 0:
            evicted = await eviction.remove_batch(excess_bytes)
            if not evicted:
                break
            keys_left -= len(evicted)
            if any(victim.entry.rows for victim in evicted):
                await self._empty_trash()
                await self._read_usage()  # Another gateway's sweeper may have deleted the rows.

    async def ranks_for_peer(self, now_ms: int, policy: bytes) -> bytes | None:
        """Return this gateway's uses of keys, for another one that evicts. Their size grows with `maxmemory`."""
        if (uses := self._state.uses) is None:
            return None
        return await asyncio.to_thread(lambda: zlib.compress(uses.ranks(now_ms, policy.endswith(b"lfu")), level=1))

    async def _count(self) -> None:
        """Store what the size rows of a snapshot lack. Later writes record themselves, so the sum is then right."""
        async with self._database.snapshot() as read:
            usage = await read(read_usage)
            missing = {space.number: await _unrecorded_bytes(read, space) for space in usage.spaces}

        def store(call: Call) -> None:
            quota = call.load_quota()
            for space in layout.decode_catalog(call.unit.get(layout.CATALOG)):
                size = missing.get(space.number, 0)
                call.unit.put(sizes.size_row(space.prefix), sizes.encode_size(size) if size else None)
            # The count is complete only if the limit was not changed meanwhile.
            if quota.bytes_max and quota.requests == usage.quota.requests:
                call.store_quota(replace(quota, counted_ms=usage.now_ms, recording_gateways=usage.started_gateways))

        await self._database.run_alone(store)


def _settings(quota: Quota) -> tuple[int, str]:
    """Return the parts of a quota that an operator sets."""
    return quota.bytes_max, quota.policy


def _take_lease(call: Call) -> bool:
    """Take the lease and return True, unless it is held."""
    is_free = call.load_quota().leased_until_ms <= call.now_ms
    if is_free:
        _renew_lease(call)
    return is_free


def _renew_lease(call: Call) -> None:
    call.store_quota(replace(call.load_quota(), leased_until_ms=call.now_ms + LEASE_MS))


def _release_lease(call: Call) -> None:
    """Give up the lease, and store whether writes are refused now that the eviction has done what it can."""
    usage = read_usage(call)
    call.store_quota(replace(usage.quota, is_full=usage.is_full(), leased_until_ms=0))


async def _unrecorded_bytes(read: SnapshotReader, space: Space) -> int:
    """Return the size of a database's keys, minus what the slots of its size rows have recorded."""
    size = await read(lambda call: sizes.decode_size(call.unit.get(sizes.size_row(space.prefix))))
    size -= await read(partial(sizes.recorded_bytes, space))
    start: bytes | None = space.heads
    _, end = span(space.members)  # This section follows the heads.
    while start is not None:
        rows, start = await read(partial(sizes.read_piece, start, end, COUNTED_AT_ONCE_MAX))
        size += sizes.total_bytes(rows)
    return size


async def _sizes_of(read: SnapshotReader, victims: list[Victim]) -> list[int]:
    """Return about how much the eviction of each key frees."""

    def size_of(victim: Victim, call: Call) -> int:
        entry = victim.entry
        if entry.kind == STRING:
            return sizes.HEAD_BYTES + len(entry.key) + entry.size
        return sizes.HEAD_BYTES + len(entry.key) + sizes.total_bytes(call.unit.walk(*span(entry.rows)))

    return await read(partial(read_each, [partial(size_of, victim) for victim in victims]))
