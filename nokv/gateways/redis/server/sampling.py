"""Finds the keys that an eviction removes. The names of the keys have no influence on that.

Rows are ordered and not numbered, so no key can be drawn with equal chances: a random position favours rare prefixes.
Instead, one walk passes all keys in *laps*, a page at a time, and only as far as keys are needed. Each lap leaves an
even sample of the keys. The next lap ranks that sample to get a *cutoff*, and chooses the keys below it. So a chosen
key is among the lowest eighth of all keys, and about eight keys are read for it.

By count of uses or by expiry, a new key can rank lowest at once, and would have little time to be read. Those policies
therefore spare about half of the keys by chance, and choose among more of them, as the small samples of Redis do.

The volatile policies read the index of expiry times instead of the heads, and so see only keys that they may evict.

A *row* is a key of the store, and a *head* is the row that describes one Redis key. A *space* is the prefix of all rows
of one database.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from math import ceil
from operator import itemgetter
from random import Random

from nokv._ext.redis.heads import SPACES, Space
from nokv.gateways.redis.core.call import Call
from nokv.gateways.redis.server.database import SnapshotReader, read_each
from nokv.gateways.redis.storage import layout
from nokv.gateways.redis.storage.layout import TIME_BYTES, Pair, span

EVICTED_SHARE = 1 / 8
SAMPLE_KEYS = 512
PAGE_KEYS_MIN, PAGE_KEYS_MAX = 32, 1024
PAGE_BYTES = 1 << 20
"""A head contains a short string, so pages of large strings get fewer keys."""
PAGES_MAX = 64
"""If this many pages have no key below the cutoff, as in the first lap, the lowest keys of one of them are chosen.
Writers therefore never wait for a whole lap over a large database."""
EXPIRY_PAGE_KEYS_MAX = 512
EXPIRY_LAP_SHARE, EXPIRY_CHANCE = 0.2, 0.63
"""A lap in the order of expiry covers this share of the keys, and chooses each with this chance."""
FEW_KEYS = 256
"""Among at most this many keys, none is spared."""
SKIPS_MAX = 3
"""Maximum number of scans with which `used_spaces` skips empty databases."""


@dataclass(slots=True)
class Index:
    """The range of rows that name the evictable keys of one database, during one eviction."""

    db: int
    space: Space
    start: bytes
    end: bytes
    keys: int
    chosen: set[bytes] = field(default_factory=set)
    """The heads' rows that the walk has chosen. The eviction's snapshot still has them in the next lap."""


Candidate = tuple[Index, bytes]
"""The index of a key, and the row of its head."""
Ranking = Callable[[list[bytes]], list[int]]
"""Returns the rank of each head's row. Lower ranks are evicted first."""


def used_spaces(call: Call) -> dict[int, Space]:
    """Return the spaces that may have rows, by database.

    Most databases are empty, and one scan skips all of those that are neighbours. Each skip costs a cluster a round
    trip, so after a few of them the remaining spaces count as used."""
    spaces = layout.decode_catalog(call.unit.get(layout.CATALOG))
    used = {}
    _, end_of_spaces = span(SPACES)
    next_row = b""  # the first row that the latest scan has found
    skips = 0
    for db in sorted(range(len(spaces)), key=lambda db: spaces[db].number):  # in the order of their rows
        space = spaces[db]
        if next_row < space.prefix and skips < SKIPS_MAX:
            skips += 1
            if not (rows := call.unit.scan(space.prefix, end_of_spaces, limit=1)):
                break
            next_row, _ = rows[0]
        _, end_of_space = span(space.prefix)
        if next_row < end_of_space:
            used[db] = space
    return used


def evictable(policy: str, call: Call) -> list[Index]:
    """Return the index of each database that has keys which the policy may evict, in the order of their rows."""
    if policy == "noeviction":
        return []
    spaces = used_spaces(call)
    counts = read_each([partial(Call.stored_counts, space=space) for space in spaces.values()], call)
    indexes = []
    for (db, space), (keys, expiring) in zip(spaces.items(), counts, strict=False):
        if policy.startswith("volatile"):
            indexes.append(Index(db, space, *span(space.expiries), keys=expiring))
        else:
            indexes.append(Index(db, space, *span(space.heads), keys=keys))
    return [index for index in indexes if index.keys > 0]


class Sampler:
    """The position of the walk, and its samples. They last from one eviction to the next."""

    def __init__(self, rng: Random) -> None:
        self.unused: set[bytes] = set()
        """The chosen rows of the last page. An eviction removes those that it takes, and the next one gets the rest.

        Sparing them would favour large keys and their neighbours, because most evictions end among those."""
        self._rng = rng
        self._page_keys = PAGE_KEYS_MIN
        self._next_row = b""
        self._sample: list[bytes] = []  # the heads' rows of some keys that the previous lap has left
        self._next_sample: list[bytes] = []  # the same for this lap, so far
        self._lap_keys = 0  # the number of keys when this lap began
        self._next_expiry = b""  # the position in the indexes of expiry times, after their prefix
        self._passed_expiries = 0  # the keys that the lap in the order of expiry has passed

    async def expiring_soon(self, read: SnapshotReader, indexes: list[Index]) -> list[Candidate]:
        """Walk on in the order of expiry, and return some of the next keys."""
        # Begin a new lap if this one has covered its share. A page ends where the lap does.
        keys = sum(index.keys - len(index.chosen) for index in indexes)
        if keys <= FEW_KEYS or self._passed_expiries >= keys * EXPIRY_LAP_SHARE:
            self._next_expiry = b""
            self._passed_expiries = 0
        count = FEW_KEYS
        if keys > FEW_KEYS:
            count = min(ceil(keys * EXPIRY_LAP_SHARE) - self._passed_expiries, EXPIRY_PAGE_KEYS_MAX)

        # Read a page of each database's index, and take the earliest `count` of them all.
        chosen: list[Candidate] = []
        while not chosen:
            scans = [partial(_scan, index.start + self._next_expiry, index.end, count) for index in indexes]
            pages = zip(indexes, await read(partial(read_each, scans)), strict=True)
            found = [(row.removeprefix(index.start), index) for index, page in pages for row, _ in page]
            if not found:  # The walk has reached the end, so the next call begins a new lap.
                self._next_expiry = b""
                self._passed_expiries = 0
                break
            for expiry, index in sorted(found, key=itemgetter(0))[:count]:
                self._next_expiry = expiry + b"\0"
                if (row := index.space.heads + expiry[TIME_BYTES:]) not in index.chosen:
                    self._passed_expiries += 1
                    if keys <= FEW_KEYS or self._rng.random() < EXPIRY_CHANCE:
                        index.chosen.add(row)
                        chosen.append((index, row))
        return chosen

    async def lowest_ranked(
        self, read: SnapshotReader, indexes: list[Index], rank: Ranking, *, spares_half: bool
    ) -> list[Candidate]:
        """Walk on to the next keys that are below the cutoff, and return them, the lowest rank first."""
        keys = sum(index.keys for index in indexes)
        if not self._lap_keys / 2 <= keys <= self._lap_keys * 1.5:  # The samples describe other data.
            self._next_sample = []
            self._begin_lap(keys)
        chance = 1 / 2 if spares_half and keys > FEW_KEYS else 1

        # 1. Begin with the keys that the previous eviction has chosen and not needed.
        if self.unused and (chosen := self._choose_unused(indexes, rank, EVICTED_SHARE / chance)):
            return chosen

        # 2. Walk on until a page has keys below the cutoff.
        pages: list[tuple[float, Index, list[bytes]]] = []  # those without such a key, each with its own cutoff
        for _ in range(PAGES_MAX):
            index, rows = await self._next_page(read, indexes, keys)
            if not rows:
                continue
            ranks = rank(rows)
            chosen = self._choose(index, rows, ranks, _cutoff(rank(self._sample), EVICTED_SHARE / chance), chance)
            self._add_to_sample([row for row in rows if row not in index.chosen])
            if chosen:
                self.unused = {row for _, row in chosen}
                return chosen
            pages.append((_cutoff(ranks), index, rows))

        # 3. No page has any, so take the lowest keys of the lowest page.
        if not pages:
            return []
        _, index, rows = min(pages, key=itemgetter(0))
        ranks = rank(rows)
        return self._choose(index, rows, ranks, _cutoff(ranks))

    def _choose_unused(self, indexes: list[Index], rank: Ranking, share: float) -> list[Candidate]:
        """Choose the unused rows again, unless they have risen above the cutoff."""
        chosen, cutoff = [], ceil(_cutoff(rank(self._sample), share))
        for index in indexes:
            rows = sorted(row for row in self.unused - index.chosen if row.startswith(index.space.heads))
            chosen += self._choose(index, rows, rank(rows), cutoff)
        self.unused = {row for _, row in chosen}
        return chosen

    def _begin_lap(self, keys: int) -> None:
        self._sample = self._next_sample
        self._next_sample = []
        self._next_row = b""
        self._lap_keys = keys

    async def _next_page(self, read: SnapshotReader, indexes: list[Index], keys: int) -> tuple[Index, list[bytes]]:
        """Return the heads' rows of the next keys of one index, without those that have been chosen already."""
        if self._next_row >= indexes[-1].end:
            self._begin_lap(keys)
        index = next(index for index in indexes if self._next_row < index.end)
        page = await read(partial(_scan, max(self._next_row, index.start), index.end, self._page_keys))
        rows = [row for row, _ in page]
        # Go on right after a full page. A shorter one has reached the end of its index.
        self._next_row = rows[-1] + b"\0" if len(page) == self._page_keys else index.end

        # Give the next page as many keys as fit into PAGE_BYTES, judging by this one.
        if page:
            fitting = PAGE_BYTES * len(page) // sum(map(len, chain.from_iterable(page)))
            self._page_keys = min(max(fitting, PAGE_KEYS_MIN), PAGE_KEYS_MAX)

        if index.start != index.space.heads:  # These are rows of the expiry index.
            rows = [index.space.heads + row[len(index.start) + TIME_BYTES :] for row in rows]
        return index, [row for row in rows if row not in index.chosen]

    def _choose(
        self, index: Index, rows: list[bytes], ranks: list[int], cutoff: float, chance: float = 1
    ) -> list[Candidate]:
        """Choose the rows below the cutoff, each with this chance, and return them, the lowest rank first."""
        # A random fraction orders equal ranks, and lets the cutoff's own fraction admit that share of them.
        low = [(rank + self._rng.random(), row) for rank, row in zip(ranks, rows, strict=True) if rank < cutoff]
        chosen = [row for rank, row in sorted(low) if rank < cutoff and self._rng.random() < chance]
        index.chosen.update(chosen)
        return [(index, row) for row in chosen]

    def _add_to_sample(self, rows: list[bytes]) -> None:
        """Keep as many of a page's rows as give the whole lap about SAMPLE_KEYS. The count is rounded at random."""
        count = int(len(rows) * SAMPLE_KEYS / self._lap_keys + self._rng.random())
        self._next_sample += self._rng.sample(rows, min(count, len(rows)))


def _cutoff(ranks: list[int], share: float = EVICTED_SHARE) -> float:
    """Return the rank below which this share of these are, or at least one. Without any ranks, return 0.

    Many keys can have the same rank. The fraction of the result is the share of those that counts as below it."""
    if not ranks:
        return 0
    ranks = sorted(ranks)
    count = ceil(len(ranks) * share)
    last = ranks[count - 1]
    return last + (count - ranks.index(last)) / ranks.count(last)


def _scan(start: bytes, end: bytes, count: int, call: Call) -> list[Pair]:
    return call.unit.scan(start, end, limit=count)
