"""Evicts keys by a `maxmemory-policy`, in small steps, for a directory and for a cluster.

As in Redis, each step draws a sample of keys (`sampling.py`) and removes those that the policy ranks lowest. The caller
knows the size of the data, says what each key frees, and asks for steps until there is enough room.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from operator import itemgetter

from nokv._ext.redis.keyspace import Entry, Space, UseTable, decode_head, eviction_ranks
from nokv.redis.core.call import Call
from nokv.redis.core.state import GatewayState
from nokv.redis.server.database import Database, SnapshotReader
from nokv.redis.server.sampling import Candidate, Index, Sampler
from nokv.redis.storage.layout import STRING, Pair

# These are shares of `maxmemory`.
RECLAIM_FROM = 0.95
EVICT_TO = 0.85

EVICTED_SHARE_MIN, EVICTED_SHARE_MAX = 1 / 64, 1 / 4
"""The share of a sample that one step may evict."""
RANKS_ALIKE = 3
"""Beyond the smallest share, a step takes only keys whose rank is at most this much higher, which is a quarter of their
age. So a sample that has mostly hit busy keys costs none of them."""
MEMBERS_PER_STEP_MAX = 4096
STRING_BYTES_PER_MEMBER = 2048
MEASURED_AT_ONCE_MAX = 32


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
class Victim:
    """A key that was chosen for eviction, as the sample has it."""

    db: int
    row: bytes
    entry: Entry


@dataclass(slots=True, kw_only=True)
class Eviction:
    """A series of steps under one policy."""

    database: Database
    sampler: Sampler
    indexes: list[Index]
    policy: str
    now_ms: int
    """Ages count up to this time."""
    sizes_of: Callable[[SnapshotReader, list[Victim]], Awaitable[list[int]]]
    """Returns how much the removal of each key frees."""
    is_wanted: Callable[[Call], bool]
    """Returns False once the settings have changed."""
    peer_ranks: Sequence[bytes] = ()
    """The uses of keys at other gateways."""

    async def step(self, wanted_bytes: float) -> list[Victim]:
        """Evict some keys, but none after `wanted_bytes` are freed. Return the evicted keys."""
        # A key that has been written since the sample stays. If that leaves none, a second sample spares no key.
        for spares_written in (True, False):
            async with self.database.snapshot() as read:
                in_order = self.policy == "volatile-ttl"
                sample = await self.sampler.draw(read, self.indexes, self._ranks, in_order=in_order)
                victims = await self._enough(read, _choose(sample), wanted_bytes)
            if evicted := await self._remove(victims, spares_written=spares_written):
                return evicted
        return []

    def _ranks(self, space: Space, heads: list[Pair]) -> list[int]:
        return eviction_ranks(space, heads, self.policy, self.now_ms, self.database.state.uses, self.peer_ranks)

    async def _enough(self, read: SnapshotReader, victims: list[Victim], wanted_bytes: float) -> list[Victim]:
        """Return the first victims that together free `wanted_bytes`, or all of them.

        The size of the last one decides nothing. It is not asked for, because only that key can have many members."""
        measured = victims[:-1]
        for first in range(0, len(measured), MEASURED_AT_ONCE_MAX):
            sizes = await self.sizes_of(read, measured[first : first + MEASURED_AT_ONCE_MAX])
            for count, size in enumerate(sizes, first + 1):
                wanted_bytes -= size
                if wanted_bytes <= 0:
                    return victims[:count]
        return victims

    async def _remove(self, victims: list[Victim], *, spares_written: bool) -> list[Victim]:
        def remove(group: list[Victim], call: Call) -> list[Victim]:
            if not self.is_wanted(call):
                return []
            return [victim for victim in group if self._remove_key(call, victim, spares_written)]

        # A cluster gets a job for each key. It joins jobs into rounds, and can divide a round that is too large.
        groups = [[victim] for victim in victims] if self.database.state.has_peers else [victims]
        results = await self.database.run_all([partial(remove, group) for group in groups])
        removed = [victim for result in results for victim in result]
        self.database.state.evicted_keys += len(removed)
        return removed

    def _remove_key(self, call: Call, victim: Victim, spares_written: bool) -> bool:
        call.select(victim.db)
        call.step.moved_bytes = 0  # The limit for one command does not apply to all keys of a step together.
        is_flushed_or_swapped = not victim.row.startswith(call.space.heads)
        if is_flushed_or_swapped or (head := call.step.get(victim.row)) is None:
            return False
        entry = decode_head(call.space, victim.entry.key, head)
        if spares_written and entry.stamp != victim.entry.stamp:
            return False
        if not entry.expires_ms and self.policy.startswith("volatile"):
            return False
        call.remove(entry)
        call.notify("e", b"evicted", entry.key)
        return True


def _choose(sample: list[Candidate]) -> list[Victim]:
    """Return the keys of a sample that one step may evict, the lowest rank first."""
    if not sample:
        return []
    ranked = sorted(sample, key=itemgetter(0))
    low_rank, _, _ = ranked[int(len(ranked) * EVICTED_SHARE_MIN)]
    victims = []
    members = 0
    for rank, index, (row, head) in ranked[: int(len(ranked) * EVICTED_SHARE_MAX) + 1]:
        if rank > low_rank + RANKS_ALIKE or members > MEMBERS_PER_STEP_MAX:
            break
        entry = decode_head(index.space, row.removeprefix(index.space.heads), head)
        victims.append(Victim(index.db, row, entry))
        members += entry.size // STRING_BYTES_PER_MEMBER if entry.kind == STRING else entry.size
    return victims
