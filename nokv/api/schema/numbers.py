"""Hands out the keys of `add`, from blocks that a counter in the hidden family reserves.

The counter is raised outside the caller's transaction, so numbers cause no conflicts and are never given twice. Blocks
grow with the numbers that a process has used, so a short program leaves no gap, and a busy one rarely asks.
"""

import os
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, cast

from nokv._ext.typed.rows import decode_int
from nokv.api.hidden import RECORDS_FAMILY, counter_key
from nokv.api.schema.driving import finish, listed, resolved, run

BLOCK_MAX = 1024
USED_PER_RESERVED = 8
"""A block has one number for this many that the process has used. On a cluster, where reserving takes several
requests, it has one for each."""
NUMBER_MAX = (1 << 63) - 1


class Numbers:
    """The numbers of one family. Any thread or task may take them."""

    def __init__(self, db: Any, family: Any) -> None:
        self._db = db
        self._family = family
        self._hidden: Any = None
        self._blocks: deque[Iterator[int]] = deque()
        self._pid = os.getpid()
        self._used = 0
        self._is_cluster = getattr(db, "mode", "") == "cluster"
        self._used_per_reserved = 1 if self._is_cluster else USED_PER_RESERVED
        self._joined: Callable[[], Awaitable[None]] | None = None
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
        """Like `reserve_blocking`. On a cluster, the tasks that call this together share one block, because their
        transactions would conflict with each other."""
        if self._joined is None:
            self._joined = self._db._joined(self._reserve) if self._is_cluster else self._reserve
        with self._db._outside():
            await self._joined()

    async def _reserve(self) -> None:
        self._hidden = self._hidden or await resolved(self._db.family(RECORDS_FAMILY))
        last_keys = await listed(self._family.scan(reverse=True, limit=1, values=False))
        given, size = self._given, min(1 + self._used // self._used_per_reserved, BLOCK_MAX)
        floor = max(given, *map(decode_int, last_keys), 0)
        # Keys such as timestamps rise in wide steps, and would otherwise pass the counter at each call.
        expected = given + min(self._stride * (size - 1), given // 8, (NUMBER_MAX - given) // 8)

        def raised(_key: bytes, stored: bytes | None) -> tuple[bytes, tuple[int, int]]:
            first = max(int(stored or 0), floor) + 1
            top = max(first + size - 1, expected)
            return b"%d" % top, (first, top)

        first, top = await self._change_counter(raised)
        self._blocks.append(iter(range(first, first + size)))
        self.reserved = max(self.reserved, top)

    async def _change_counter[T](self, change: Callable[[bytes, bytes | None], tuple[bytes, T]]) -> T:
        key = counter_key(self._family.name)
        if not self._is_cluster:  # A directory does this in one call, so that tasks do not conflict.
            return cast(T, await resolved(self._hidden._modify(key, change)))

        async def step(txn: Any) -> T:
            """Unlike `_modify`, this needs no requests for the counter's time to live."""
            data, result = change(key, await resolved(txn.get(key, family=self._hidden)))
            txn.put(key, data, family=self._hidden)
            return result

        return await run(self._db, step)
