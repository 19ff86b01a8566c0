"""Counts the bytes of all keys and evicts by a `maxmemory-policy`, for a directory and for a cluster.

There are two walks over one snapshot, as in `nokv.Cache`: one counts the bytes by how soon the policy would evict them,
and one evicts. A key that has been written since the snapshot is kept.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial

from nokv._ext.redis.keyspace import Entry, Space, UseTable, decode_head, survey
from nokv._ext.redis.snapshot import RowsMissing
from nokv.eviction import Census
from nokv.redis.core.call import Call
from nokv.redis.core.state import GatewayState
from nokv.redis.server.database import Database, SnapshotReader
from nokv.redis.storage import layout
from nokv.redis.storage.layout import Pair
from nokv.redis.storage.sizes import HEAD_BYTES, estimated_bytes

EVICT_FROM, EVICT_TO, FULL_FROM = 0.85, 0.75, 0.95  # shares of `maxmemory`
KEYS_AT_ONCE = 512
SAMPLES = 5
KEPT = -1  # the rank of a key that the policy never evicts


def track_uses(state: GatewayState, bytes_max: int, policy: str) -> None:
    """Give the gateway a table of key uses if the policy needs one."""
    bits = min(max((bytes_max // 64).bit_length(), 16), 23)
    if not bytes_max or not policy.endswith(("lru", "lfu")):
        state.uses = None
    elif state.uses is None or len(state.uses) < 1 << bits >> 4:
        state.uses = UseTable(bits)


def needs_eviction(live_bytes: int, bytes_max: int, policy: str) -> bool:
    return policy != "noeviction" and 0 < bytes_max * (EVICT_TO + 0.05) < live_bytes


def next_threshold(live_bytes: int, bytes_max: int) -> int:
    """Return the size at which space is reclaimed next."""
    return min(bytes_max, max(int(bytes_max * EVICT_FROM), live_bytes + bytes_max // 20))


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
        self._census = Census()
        self.live_bytes = 0
        """The estimated size of all keys before compression, without those that were evicted."""
        self.kept_bytes = 0
        """The part of that which the policy never evicts."""

    async def count(self) -> None:
        async for _, space, page, ranks, sizes in self._pages():
            totals = defaultdict[int, int](int)
            for rank, size in zip(ranks, await self._sizes(space, page, sizes), strict=True):
                totals[rank] += size
            self.live_bytes += sum(totals.values())
            self.kept_bytes += totals.pop(KEPT, 0)
            for rank, size in totals.items():
                self._census.add(rank, size)

    async def evict(self, share: float, is_wanted: Callable[[Call], bool]) -> None:
        """Evict this share of the counted bytes, as far as the policy allows, and as long as `is_wanted` agrees."""

        def remove(chosen: list[Entry], call: Call) -> list[bool]:
            return [_remove_unchanged(call, entry) for entry in chosen] if is_wanted(call) else [False] * len(chosen)

        if not self._census.sizes:
            return
        cutoff = self._census.cutoff(max(sum(self._census.sizes.values()) - int(self.live_bytes * share), 0))
        cutoff.owed = 1 - 1e-9  # round up, or a key that holds most of the data would never go
        async for db, space, page, ranks, known in self._pages():
            places = [at for at, rank in enumerate(ranks) if KEPT < rank <= cutoff.stamp and cutoff.evicts(rank)]
            if not places:
                continue
            chosen = [_entry(space, page[at]) for at in places]
            sizes = await self._sizes(space, [page[at] for at in places], [known[at] for at in places])
            # A cluster joins jobs into rounds, and takes a round apart again if it is too large.
            groups = [[entry] for entry in chosen] if self._database.state.has_peers else [chosen]
            results = await self._database.run_all([partial(remove, group) for group in groups], db=db)
            for size, removed in zip(sizes, (each for result in results for each in result), strict=True):
                self.live_bytes -= size * removed
                self._database.state.evicted_keys += removed

    async def _sizes(self, space: Space, page: list[Pair], known: list[int | None]) -> list[int]:
        """Return the estimated size of each key, given the sizes of the strings."""
        collections = [_entry(space, pair) for pair, size in zip(page, known, strict=True) if size is None]
        sampled = iter(await self._read(partial(_sampled_sizes, collections)) if collections else ())
        return [next(sampled) if size is None else HEAD_BYTES + size for size in known]

    async def _pages(self) -> AsyncIterator[tuple[int, Space, list[Pair], list[int], list[int | None]]]:
        """Yield the heads of all keys in pages, each with its database and the results of `survey`."""
        for db, space in enumerate(await self._read(lambda call: layout.decode_catalog(call.step.get(layout.CATALOG)))):
            start, end = layout.span(space.heads)
            while page := await self._read(partial(_page, start, end)):
                uses = self._database.state.uses
                yield db, space, page, *survey(space, page, self._policy, self._now_ms, uses, self._peer_ranks)
                start = page[-1][0] + b"\0"


def _page(start: bytes, end: bytes, call: Call) -> list[Pair]:
    return call.step.scan(start, end, limit=KEYS_AT_ONCE)


def _entry(space: Space, pair: Pair) -> Entry:
    return decode_head(space, pair[0][len(space.heads) :], pair[1])


def _sampled_sizes(entries: list[Entry], call: Call) -> list[int]:
    sizes = []
    for entry in entries:
        call.step.moved_bytes = 0
        try:
            sizes.append(estimated_bytes(call, entry, SAMPLES))
        except RowsMissing:  # a dry run goes on, so that the samples of all collections are fetched together
            sizes.append(0)
    return sizes


def _remove_unchanged(call: Call, seen: Entry) -> bool:
    call.step.moved_bytes = 0
    if (head := call.step.get(call.space.heads + seen.key)) is None:
        return False
    if (entry := decode_head(call.space, seen.key, head)).stamp != seen.stamp:
        return False
    call.remove(entry)
    call.notify("e", b"evicted", entry.key)
    return True
