"""Hands out the keys of `add`, from blocks that a counter in the hidden family reserves.

The counter is raised outside the caller's transaction, so numbers cause no conflicts and are never given twice. Blocks
grow with the numbers that a process has used, so a short program leaves no gap, and a busy one rarely asks.
"""

import os
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any, cast

from nokv._ext.typed.rows import decode_int
from nokv.api.hidden import RECORDS_FAMILY, counter_key
from nokv.api.numeric import Addition, AtLeast, addition, apply_all
from nokv.api.schema.driving import finish, listed, resolved

BLOCK_MAX = 1024
USED_PER_RESERVED = 8
"""A block has one number for this many that the process has used. On a cluster, where reserving takes a
request, it has one for each."""
NUMBER_MAX = (1 << 63) - 1

type _Additions = Callable[[int], list[Addition]]
"""Returns the additions that reserve a block above a number."""


class Numbers:
    """The numbers of one family. Any thread or task may take them."""

    def __init__(self, db: Any, family: Any) -> None:
        self._db = db
        self._family = family
        self._key = counter_key(family.name)
        self._hidden: Any = None
        self._blocks: deque[Iterator[int]] = deque()
        self._pid = os.getpid()
        self._used = 0
        self._is_cluster = getattr(db, "mode", "") == "cluster"
        self._used_per_reserved = 1 if self._is_cluster else USED_PER_RESERVED
        self._joined: Callable[[], Awaitable[None]] | None = None
        self._waiting = 0  # the tasks in `reserve`
        self._given = 0  # the highest key that the program has chosen itself
        self._stride = 0  # its distance from the highest one before it
        self.reserved = 0
        """The counter is known to have at least this value."""

    def take(self) -> int | None:
        """Return the next number, or None if `reserve` must be called first."""
        if self._pid != os.getpid():  # The parent of a fork keeps its blocks.
            self._blocks, self._pid = deque(), os.getpid()
        blocks = self._blocks
        while blocks:
            try:
                block = blocks[0]
                for number in block:
                    if number > self._given:
                        self._used += 1
                        return number
                blocks.remove(block)
            except IndexError, ValueError:  # Another thread has removed the block.
                continue
        return None

    def note(self, number: int) -> bool:
        """Note a key that the program has chosen. Return True if `reserve` must be called, to raise the counter above
        it."""
        if number > self._given:
            self._stride = number - (self._given or number)
            self._given = number
        self._used += 1
        return number > self.reserved

    def reserve_blocking(self) -> None:
        """Add a block above all keys that the family has."""
        with self._db._outside():
            finish(self._reserve())

    async def reserve(self) -> None:
        """Like `reserve_blocking`. The tasks that call this together share one block."""
        if self._joined is None:
            self._joined = self._db._joined(self._reserve)
        self._waiting += 1
        try:
            with self._db._outside():
                await self._joined()
        finally:
            self._waiting -= 1

    async def _reserve(self) -> None:
        given, wanted = self._given, max(self._waiting, 1)
        size = min(wanted + self._used // self._used_per_reserved, BLOCK_MAX)
        # Keys such as timestamps rise in wide steps, and would otherwise pass the counter at each call.
        expected = given + min(self._stride * (size - 1), given // 8, (NUMBER_MAX - given) // 8)

        def additions_above(floor: int) -> list[Addition]:
            return [AtLeast(floor), addition(size), AtLeast(expected)]

        raise_counter = self._raise_in_store if self._is_cluster else self._raise_after_scan
        before, last, top = await raise_counter(additions_above, given)
        self._blocks.append(iter(range(before + 1, last + 1)))
        self.reserved = max(self.reserved, top)

    async def _raise_in_store(self, additions_above: _Additions, floor: int) -> list[int]:
        """Like `_raise_after_scan`, but read the last key meanwhile. That takes one round of requests, unless a put
        has gone beyond the counter."""
        for is_repeated in (False, True):
            additions = additions_above(floor)
            stored, last_keys = await resolved(self._db._reserve(self._family, additions))
            if stored is None:
                break
            _, sums = apply_all(additions, self._key, stored or None)
            floor = max([sums[0], *map(decode_int, last_keys)])
            if floor == sums[0] or is_repeated:  # A key that has appeared since the first round need not count.
                return sums
        return await self._raise_after_scan(additions_above, floor)

    async def _raise_after_scan(self, additions_above: _Additions, floor: int) -> list[int]:
        """Make the additions above `floor` and above the last key, and return the counter after each."""
        self._hidden = self._hidden or await resolved(self._db.family(RECORDS_FAMILY))
        last_keys = await listed(self._family.scan(reverse=True, limit=1, values=False))
        change = partial(apply_all, additions_above(max([floor, *map(decode_int, last_keys)])))
        return cast("list[int]", await resolved(self._hidden._modify(self._key, change)))
