"""Evicts keys by a `maxmemory-policy`, in small batches, for a directory and for a cluster.

Each batch removes some of the keys that the policy ranks lowest (`sampling.py`). The caller knows the size of the data,
says what each key frees, and asks for batches until there is enough room.

A *row* is a key of the store, and a *head* is the row that describes one Redis key. A *use* is an access to a key,
which the LRU and LFU policies record in a table in memory.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from nokv._ext.redis.heads import Entry, decode_head
from nokv._ext.redis.uses import UseTable
from nokv.gateways.redis.core.call import Call
from nokv.gateways.redis.core.state import GatewayState
from nokv.gateways.redis.server.database import Database, SnapshotReader
from nokv.gateways.redis.server.sampling import Candidate, Index, Sampler
from nokv.gateways.redis.storage.layout import STRING

# These are shares of `maxmemory`.
RECLAIM_FROM = 0.95  # From this size on, a gateway tries to make room,
EVICT_TO = 0.85  # and an eviction goes on until the data has fallen to this one.

KEYS_PER_BATCH_MAX = 256
MEMBERS_PER_BATCH_MAX = 4096
STRING_BYTES_PER_MEMBER = 2048
"""Removing this much of a string counts as much work as removing one member of a collection."""
MEASURED_AT_ONCE_MAX = 32
KEY_BYTES_MIN = 64
"""The table of uses has about one slot for each key of this size that fits into `maxmemory`."""
USE_TABLE_BITS_MIN, USE_TABLE_BITS_MAX = 16, 23


def track_uses(state: GatewayState, bytes_max: int, policy: str) -> None:
    """Give the gateway a table of key uses if the policy needs one."""
    if not bytes_max or not policy.endswith(("lru", "lfu")):
        state.uses = None
        return
    keys_max = bytes_max // KEY_BYTES_MIN
    bits = min(max(keys_max.bit_length(), USE_TABLE_BITS_MIN), USE_TABLE_BITS_MAX)
    # A new table knows no uses, so an existing one is replaced only if it is far too small.
    if state.uses is None or 16 * len(state.uses) < 1 << bits:
        state.uses = UseTable(bits)


@dataclass(slots=True)
class Victim:
    """A key that was chosen for eviction, as the snapshot has it."""

    db: int
    row: bytes
    entry: Entry


@dataclass(slots=True, kw_only=True)
class Eviction:
    """A series of batches under one policy, which choose among the keys of one snapshot."""

    database: Database
    read: SnapshotReader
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
    """The uses of keys at other gateways. They must be newer than the snapshot, or a new key would look unused."""
    _candidates: list[Candidate] = field(default_factory=list)
    _victims: list[Victim] = field(default_factory=list)  # the first candidates, whose heads have been read

    async def remove_batch(self, wanted_bytes: float) -> list[Victim]:
        """Evict some keys, but none after `wanted_bytes` are freed. Return the evicted keys."""
        # A key that has been written since the snapshot stays, unless two attempts find only such keys.
        victims: list[Victim] = []
        for _ in range(2):
            victims = await self._take_victims(wanted_bytes) or victims
            if evicted := await self._remove(victims, spares_written=True):
                return evicted
        return await self._remove(victims, spares_written=False)

    async def _take_victims(self, wanted_bytes: float) -> list[Victim]:
        """Return the keys for one batch, the lowest rank first."""
        if not self._victims:
            await self._read_victims()

        # Bound the work of the batch, and then stop at the key that frees enough.
        victims = []
        members = 0
        for victim in self._victims:
            victims.append(victim)
            entry = victim.entry
            members += entry.size // STRING_BYTES_PER_MEMBER if entry.kind == STRING else entry.size
            if members > MEMBERS_PER_BATCH_MAX:
                break
        victims = await self._enough(victims, wanted_bytes)

        del self._victims[: len(victims)]
        self.sampler.unused.difference_update(victim.row for victim in victims)
        return victims

    async def _read_victims(self) -> None:
        """Turn the next candidates into victims by reading their heads. Ask the sampler for more if there are none."""
        if not self._candidates and self.policy == "volatile-ttl":
            self._candidates = await self.sampler.expiring_soon(self.read, self.indexes)
        elif not self._candidates:
            self._candidates = await self.sampler.lowest_ranked(
                self.read, self.indexes, self._ranks, spares_half=self.policy.endswith("lfu")
            )

        first = self._candidates[:KEYS_PER_BATCH_MAX]
        del self._candidates[:KEYS_PER_BATCH_MAX]
        heads = await self.read(lambda call: call.unit.get_many([row for _, row in first]))
        for (index, row), head in zip(first, heads, strict=True):
            if head is not None:
                entry = decode_head(index.space, row.removeprefix(index.space.heads), head)
                self._victims.append(Victim(index.db, row, entry))

    def _ranks(self, rows: list[bytes]) -> list[int]:
        """Return the rank of each head under the policy. Lower ranks are evicted first."""
        uses = self.database.state.uses
        if uses is None or self.policy.endswith("random"):
            return [0] * len(rows)  # Chance decides among equal ranks.
        by_count = self.policy.endswith("lfu")
        return uses.key_ranks(rows, self.now_ms, by_count, self.peer_ranks)

    async def _enough(self, victims: list[Victim], wanted_bytes: float) -> list[Victim]:
        """Return the first victims that together free `wanted_bytes`, or all of them.

        The size of the last one decides nothing. It is not asked for, because only that key can have many members."""
        measured = victims[:-1]
        for first in range(0, len(measured), MEASURED_AT_ONCE_MAX):
            sizes = await self.sizes_of(self.read, measured[first : first + MEASURED_AT_ONCE_MAX])
            for count, size in enumerate(sizes, first + 1):
                wanted_bytes -= size
                if wanted_bytes <= 0:
                    return victims[:count]
        return victims

    async def _remove(self, victims: list[Victim], *, spares_written: bool) -> list[Victim]:
        """Remove the victims, and return those that are gone.

        `spares_written` keeps the keys that were written since the snapshot.
        """

        def remove(group: list[Victim], call: Call) -> list[Victim]:
            if not self.is_wanted(call):
                return []
            return [victim for victim in group if self._remove_key(call, victim, spares_written)]

        # A cluster gets a job for each key. It joins jobs into rounds, and can divide a round that is too large.
        groups = [[victim] for victim in victims] if self.database.state.has_peers else [victims]
        results = await self.database.run_all([partial(remove, group) for group in groups])
        removed = [victim for result in results for victim in result]
        self.database.state.evicted_keys += len(removed)
        if (uses := self.database.state.uses) is not None:
            for victim in removed:
                uses.forget_count(victim.row)
        return removed

    def _remove_key(self, call: Call, victim: Victim, spares_written: bool) -> bool:
        """Remove a victim from the present data, and return True, unless it has changed in a way that protects it."""
        call.select(victim.db)
        call.unit.moved_bytes = 0  # The limit for one command does not apply to all keys of a batch together.
        is_flushed_or_swapped = not victim.row.startswith(call.space.heads)
        if is_flushed_or_swapped or (head := call.unit.get(victim.row)) is None:
            return False
        entry = decode_head(call.space, victim.entry.key, head)
        if spares_written and entry.version_token != victim.entry.version_token:
            return False  # It has been written since the snapshot.
        if not entry.expires_ms and self.policy.startswith("volatile"):
            return False  # It no longer expires, so this policy must leave it.

        call.remove(entry)
        call.notify("e", b"evicted", entry.key)
        return True
