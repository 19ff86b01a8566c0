"""Hands out the keys of `add`, from blocks that a counter in the hidden family reserves.

The counter is raised outside the caller's transaction, so numbers cause no conflicts and are never given twice. Blocks
grow with the numbers that a process has used, so a short program leaves no gap, and a busy one rarely asks.
"""

import os
from collections import deque
from collections.abc import Iterator
from typing import Any

from nokv._ext.typed.rows import decode_int
from nokv.api.hidden import RECORDS_FAMILY, counter_key
from nokv.api.schema.driving import finish, listed, resolved

BLOCK_MAX = 1024
USED_PER_RESERVED = 8
"""A block has one number for this many that the process has used. On a cluster, where reserving takes two requests,
it has one for each."""


class Numbers:
    """The numbers of one family. Any thread or task may take them."""

    def __init__(self, db: Any, family: Any) -> None:
        self._db = db
        self._family = family
        self._hidden: Any = None
        self._blocks: deque[Iterator[int]] = deque()
        self._pid = os.getpid()
        self._used = 0
        self._used_per_reserved = 1 if getattr(db, "mode", "") == "cluster" else USED_PER_RESERVED
        self._given = 0  # the highest key that the program has chosen itself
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
        self._given = max(self._given, number)
        self._used += 1
        return number > self.reserved

    def reserve_blocking(self) -> None:
        finish(self.reserve())

    async def reserve(self) -> None:
        """Add a block above all keys that the family has."""
        with self._db._outside():
            await self._reserve()

    async def _reserve(self) -> None:
        self._hidden = self._hidden or await resolved(self._db.family(RECORDS_FAMILY))
        key, size = counter_key(self._family.name), min(1 + self._used // self._used_per_reserved, BLOCK_MAX)
        last_keys = await listed(self._family.scan(reverse=True, limit=1, values=False))
        floor = max(self._given, *map(decode_int, last_keys), 0)
        top = await resolved(self._hidden.increment(key, size))
        if top - size < floor:
            # Other processes may have reserved blocks above the floor meanwhile, so add at least a whole one.
            top = await resolved(self._hidden.increment(key, max(floor + size - top, size)))
        self._blocks.append(iter(range(max(top - size, floor) + 1, top + 1)))
        self.reserved = max(self.reserved, top)
