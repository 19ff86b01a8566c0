"""Evicts keys by a `maxmemory-policy`, for a directory and for a cluster.

No list of all keys fits into memory, so an eviction walks over one snapshot twice:

1. `Eviction.count` gives each key a rank and measures its size. The rank is a number from 0 to 255, and the policy
   evicts lower ranks first. Only the total size of each rank is kept.
2. `Eviction.evict` computes from these totals the rank up to which keys have to go, and removes them. A key that has
   been written since the snapshot stays.

A size is never extrapolated from some members of a collection, because one large member would then count as thousands.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from functools import partial

from nokv._ext.redis.keyspace import Entry, Space, UseTable, decode_head, survey
from nokv.eviction import Census, Cutoff
from nokv.redis.core.call import Call
from nokv.redis.core.state import GatewayState
from nokv.redis.server.database import Database, SnapshotReader
from nokv.redis.server.measuring import Measurer
from nokv.redis.storage import layout
from nokv.redis.storage.layout import Pair

# These are shares of `maxmemory`.
RECLAIM_FROM = 0.85  # a cycle begins at this size
EVICT_FROM = 0.80  # it evicts if it finds more live data than this
EVICT_TO = 0.75  # and leaves this much
FULL_FROM = 0.95  # writes are refused if this much cannot be evicted

KEYS_AT_ONCE = 512
KEPT = -1  # the rank of a key that the policy never evicts


def needs_eviction(live_bytes: int, bytes_max: int, policy: str) -> bool:
    if not bytes_max or policy == "noeviction":
        return False
    return live_bytes > bytes_max * EVICT_FROM


def next_threshold(live_bytes: int, bytes_max: int) -> int:
    """Return the size at which the next cycle begins. It leaves room for some writes, even if little was freed."""
    usual = int(bytes_max * RECLAIM_FROM)
    after_some_writes = live_bytes + bytes_max // 20
    return min(max(usual, after_some_writes), bytes_max)


def track_uses(state: GatewayState, bytes_max: int, policy: str) -> None:
    """Give the gateway a table of key uses if the policy needs one."""
    if not bytes_max or not policy.endswith(("lru", "lfu")):
        state.uses = None
        return
    keys_max = bytes_max // 64
    bits = min(max(keys_max.bit_length(), 16), 23)
    # A new table knows no uses, so an existing one is replaced only if it is far too small.
    if state.uses is None or 16 * len(state.uses) < 1 << bits:
        state.uses = UseTable(bits)


@dataclass(slots=True)
class _Page:
    """Consecutive keys of one database. The three lists have an item for each key."""

    db: int
    space: Space
    heads: list[Pair]
    ranks: list[int]
    string_sizes: list[int | None]
    """The length of a string together with its key, or None for a collection."""

    def up_to_rank(self, rank_max: int) -> _Page:
        """Return the keys that the policy may evict, and whose rank is at most this."""
        places = [place for place, rank in enumerate(self.ranks) if KEPT < rank <= rank_max]
        heads = [self.heads[place] for place in places]
        ranks = [self.ranks[place] for place in places]
        string_sizes = [self.string_sizes[place] for place in places]
        return _Page(self.db, self.space, heads, ranks, string_sizes)


@dataclass(slots=True)
class _Candidate:
    """A key as the snapshot has it."""

    db: int
    entry: Entry
    size: int


class _Choice:
    """Chooses the keys to evict, one after the other, so that their sizes add up to what a cutoff asks for.

    All keys below the cutoff's rank go. Of those with that very rank, a share of the bytes goes, evenly spread over the
    walk: each such key adds its share to a debt, and is chosen if that brings the debt nearer to zero."""

    def __init__(self, cutoff: Cutoff) -> None:
        self._cutoff = cutoff
        self.owed_bytes = 0.0
        self.largest_spared: _Candidate | None = None

    def takes(self, key: _Candidate, rank: int) -> bool:
        if rank < self._cutoff.stamp:
            return True
        self.owed_bytes += self._cutoff.share * key.size
        if self.owed_bytes >= key.size / 2:
            self.owed_bytes -= key.size
            return True
        if self.largest_spared is None or key.size > self.largest_spared.size:
            self.largest_spared = key
        return False


class Eviction:
    """One cycle of counting and evicting. Ages count up to `now_ms`. `peer_ranks` are the uses at other gateways."""

    def __init__(
        self, database: Database, read: SnapshotReader, policy: str, now_ms: int, peer_ranks: Sequence[bytes] = ()
    ) -> None:
        self._database = database
        self._read = read
        self._policy = policy
        self._now_ms = now_ms
        self._peer_ranks = peer_ranks
        # A directory's limit applies to its compressed files, and a cluster's to the keys before compression.
        self._measurer = Measurer(read, compressed=not database.state.has_peers)
        self._census = Census()
        self.live_bytes = 0
        """The size of all keys, without those that were evicted."""
        self.kept_bytes = 0
        """The part of `live_bytes` that the policy never evicts."""

    async def count(self) -> None:
        """Measure all keys."""
        async for page in self._pages():
            sizes = await self._measurer.sizes(page.space, page.heads, page.string_sizes)
            bytes_by_rank = defaultdict[int, int](int)
            for rank, size in zip(page.ranks, sizes, strict=True):
                bytes_by_rank[rank] += size
            self.live_bytes += sum(sizes)
            self.kept_bytes += bytes_by_rank.pop(KEPT, 0)
            for rank, size in bytes_by_rank.items():
                self._census.add(rank, size)

    async def evict(self, share: float, is_wanted: Callable[[Call], bool]) -> None:
        """Evict this share of the counted bytes, as far as the policy allows, and as long as `is_wanted` agrees."""
        evictable_bytes = self.live_bytes - self.kept_bytes
        wanted_bytes = min(int(self.live_bytes * share), evictable_bytes)
        if wanted_bytes <= 0:
            return
        cutoff = self._census.cutoff(keep_bytes=evictable_bytes - wanted_bytes)
        choice = _Choice(cutoff)
        async for whole_page in self._pages():
            page = whole_page.up_to_rank(cutoff.stamp)
            sizes = await self._measurer.sizes(page.space, page.heads, page.string_sizes)
            chosen = []
            for (row, head), rank, size in zip(page.heads, page.ranks, sizes, strict=True):
                entry = decode_head(page.space, row.removeprefix(page.space.heads), head)
                key = _Candidate(page.db, entry, size)
                if choice.takes(key, rank):
                    chosen.append(key)
            await self._remove(chosen, is_wanted)
        # A key that is much larger than its share is spared at first. It goes if the others could not make up for it.
        if choice.largest_spared is not None and choice.owed_bytes > wanted_bytes / 2:
            await self._remove([choice.largest_spared], is_wanted)

    async def _remove(self, keys: list[_Candidate], is_wanted: Callable[[Call], bool]) -> None:
        """Remove those of these keys that are unchanged. They all belong to one database."""

        def remove(group: list[_Candidate], call: Call) -> list[_Candidate]:
            if not is_wanted(call):
                return []
            return [key for key in group if _remove_unchanged(call, key.entry)]

        if not keys:
            return
        # A cluster gets a job for each key. It joins jobs into rounds, and can divide a round that is too large.
        groups = [[key] for key in keys] if self._database.state.has_peers else [keys]
        jobs = [partial(remove, group) for group in groups]
        for removed in await self._database.run_all(jobs, db=keys[0].db):
            self.live_bytes -= sum(key.size for key in removed)
            self._database.state.evicted_keys += len(removed)

    async def _pages(self) -> AsyncIterator[_Page]:
        """Yield all keys of the snapshot with their ranks."""
        for db, space in enumerate(await self._read(_spaces)):
            start, end = layout.span(space.heads)
            while heads := await self._read(partial(_first_heads, start, end)):
                uses = self._database.state.uses
                ranks, string_sizes = survey(space, heads, self._policy, self._now_ms, uses, self._peer_ranks)
                yield _Page(db, space, heads, ranks, string_sizes)
                last_row, _ = heads[-1]
                start = last_row + b"\0"


def _spaces(call: Call) -> tuple[Space, ...]:
    return layout.decode_catalog(call.step.get(layout.CATALOG))


def _first_heads(start: bytes, end: bytes, call: Call) -> list[Pair]:
    return call.step.scan(start, end, limit=KEYS_AT_ONCE)


def _remove_unchanged(call: Call, seen: Entry) -> bool:
    """Remove a key unless it has been written or removed since it was seen. Return True if it was removed."""
    call.step.moved_bytes = 0  # the limit for one command does not apply to all keys of a page together
    head = call.step.get(call.space.heads + seen.key)
    if head is None:
        return False
    entry = decode_head(call.space, seen.key, head)
    if entry.stamp != seen.stamp:
        return False
    call.remove(entry)
    call.notify("e", b"evicted", entry.key)
    return True
