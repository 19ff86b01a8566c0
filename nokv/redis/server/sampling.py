"""Draws the samples of keys from which an eviction chooses. The work for a sample does not grow with the data.

Rows are ordered and not numbered, so no key can be drawn with equal chances. Instead a number of *hands* point into
each database, and a sample has the next page of every hand. A new hand is placed by a random descent through the
bytes of the names. That favours rare prefixes, which often belong to a few busy keys. So the hands whose pages were
least worth evicting are replaced, and the others go on.

The volatile policies read the index of expiry times instead of the heads, and so see only keys that they may evict.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import chain, repeat
from operator import itemgetter
from random import Random

from nokv._ext.redis.keyspace import SPACES, Space
from nokv._ext.redis.ranks import shared_length
from nokv.redis.core.call import Call
from nokv.redis.server.database import SnapshotReader, read_each
from nokv.redis.storage import layout
from nokv.redis.storage.layout import Pair, span

HANDS = 32
REPLACED_SHARE = 1 / 8
PAGE_KEYS_MIN, PAGE_KEYS_MAX = 4, 32
PAGE_BYTES = 64 << 10
"""A head contains a short string, so pages of large strings get fewer keys."""
DESCENT_STEPS_MAX = 12
SKIPS_MAX = 3


@dataclass(slots=True)
class Index:
    """The rows that name the evictable keys of one database."""

    db: int
    space: Space
    prefix: bytes
    keys: int
    bounds: tuple[bytes, bytes] | None = None
    """The first and the last row. They are read once, because many deleted rows may lie outside of them."""


Candidate = tuple[int, Index, Pair]
"""The rank, the index, and the (row, head) of a key. A class would make a sample much more expensive."""


def used_spaces(call: Call) -> dict[int, Space]:
    """Return the spaces that may have rows, by database.

    Most databases are empty, and one scan skips all of those that are neighbours. Each skip costs a cluster a round
    trip, so after a few of them the remaining spaces count as used."""
    spaces = layout.decode_catalog(call.step.get(layout.CATALOG))
    used = {}
    next_row, skips = b"", 0
    for db, space in sorted(enumerate(spaces), key=lambda item: item[1].number):
        if next_row < space.prefix and skips < SKIPS_MAX:
            skips += 1
            if not (rows := call.step.scan(space.prefix, span(SPACES)[1], limit=1)):
                break
            next_row, _ = rows[0]
        if next_row < span(space.prefix)[1]:
            used[db] = space
    return used


def evictable(policy: str, call: Call) -> list[Index]:
    """Return the index of each database that has keys which the policy may evict."""
    if policy == "noeviction":
        return []
    spaces = used_spaces(call)
    counts = read_each([partial(Call.stored_counts, space=space) for space in spaces.values()], call)
    indexes = []
    for (db, space), (keys, expiring) in zip(spaces.items(), counts, strict=False):
        if policy.startswith("volatile"):
            indexes.append(Index(db, space, space.expiries, expiring))
        else:
            indexes.append(Index(db, space, space.heads, keys))
    return [index for index in indexes if index.keys > 0]


class Sampler:
    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._hands: dict[bytes, list[bytes]] = {}  # the rows at which they go on, by the prefix of their index
        self._page_keys = 2 * PAGE_KEYS_MIN

    async def draw(
        self,
        read: SnapshotReader,
        indexes: list[Index],
        rank: Callable[[Space, list[Pair]], list[int]],
        *,
        in_order: bool,
    ) -> list[Candidate]:
        """Return a sample of distinct keys. With `in_order`, these are the first ones of each index."""
        all_keys = sum(index.keys for index in indexes)
        old_hands, self._hands = self._hands, {}
        sample: dict[bytes, Candidate] = {}  # by row, because pages may overlap
        read_keys = read_bytes = 0
        for index in indexes:
            if index.bounds is None:
                index.bounds = await read(partial(_bounds, *span(index.prefix)))
            if index.bounds is None:
                continue
            count = max(HANDS * index.keys // all_keys, 1)
            if in_order or index.keys <= count * self._page_keys:
                hands, page_keys = [index.bounds[0]], count * self._page_keys
            else:
                hands, page_keys = old_hands.get(index.prefix, [])[:count], self._page_keys
                hands += await self._place_hands(read, index.bounds, count - len(hands))
            pages = await read(partial(read_each, [partial(_page, index, hand, page_keys) for hand in hands]))
            lowest_ranks: dict[bytes, int] = {}
            for heads, next_row in pages:
                ranks = rank(index.space, heads)
                candidates = zip(ranks, repeat(index), heads)
                sample.update(zip(map(itemgetter(0), heads), candidates, strict=True))
                read_keys += len(heads)
                read_bytes += sum(map(len, chain.from_iterable(heads)))
                if next_row is not None and ranks:
                    lowest_ranks[next_row] = min(ranks)
            kept = int(count * (1 - REPLACED_SHARE))
            self._hands[index.prefix] = sorted(lowest_ranks, key=lowest_ranks.__getitem__)[:kept]
        if sample:
            self._page_keys = min(max(PAGE_BYTES * read_keys // read_bytes, PAGE_KEYS_MIN), PAGE_KEYS_MAX)
        return list(sample.values())

    async def _place_hands(self, read: SnapshotReader, bounds: tuple[bytes, bytes], count: int) -> list[bytes]:
        ranges = [bounds] * count
        for _ in range(DESCENT_STEPS_MAX):
            if all(first == last for first, last in ranges):
                break
            # A read may run several times, so its random choices are made beforehand.
            steps = [partial(_descend, first, last, self._rng.getrandbits(32)) for first, last in ranges]
            ranges = await read(partial(read_each, steps))
        return [first for first, _ in ranges]


def _bounds(start: bytes, end: bytes, call: Call) -> tuple[bytes, bytes] | None:
    if not (first := call.step.scan(start, end, limit=1)):
        return None
    return first[0][0], call.step.scan(start, end, reverse=True, limit=1)[0][0]


def _descend(first: bytes, last: bytes, choice: int, call: Call) -> tuple[bytes, bytes]:
    """Narrow the rows from `first` to `last` down to those that share one more byte, and return their bounds.

    `choice` selects a byte, and whether the nearest row before or after it decides."""
    if first == last:
        return first, last
    shared = shared_length(first, last)
    lowest = first[shared] if shared < len(first) else -1
    offset, backwards = divmod(choice, 2)
    pivot = last[:shared] + bytes([lowest + 1 + offset % (last[shared] - lowest)])
    start, end = (first, pivot) if backwards else (pivot, last + b"\0")
    nearest = call.step.scan(start, end, reverse=bool(backwards), limit=1)
    if not nearest:  # The rows on this side have been evicted since the bounds were read.
        return start, start
    row, _ = nearest[0]
    group_start, group_end = span(row[: shared + 1])
    ((other, _),) = call.step.scan(max(start, group_start), min(end, group_end), reverse=not backwards, limit=1)
    return min(row, other), max(row, other)


def _page(index: Index, start: bytes, count: int, call: Call) -> tuple[list[Pair], bytes | None]:
    """Return the heads of the keys from a row of the index on, and where the next page begins unless none follows."""
    rows = call.step.scan(start, span(index.prefix)[1], limit=count)
    next_row = rows[-1][0] + b"\0" if len(rows) == count else None
    if index.prefix == index.space.heads:
        return rows, next_row
    head_rows = [index.space.heads + row[len(index.prefix) + 8 :] for row, _ in rows]
    heads = zip(head_rows, call.step.get_many(head_rows), strict=True)
    return [(row, head) for row, head in heads if head is not None], next_row
