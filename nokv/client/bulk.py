"""Writes the pairs of `put_many(atomic=False)` in slices, so that a load of any size needs little memory.

A blocking caller takes the pairs from its iterable on its own thread, while the event loop writes the earlier slices.
The iterable of an asyncio caller blocks the loop instead, for any length of time, so it takes turns with the slices.
Other tasks also get a turn while a slow iterable fills one slice.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Coroutine, Iterator, Mapping
from itertools import chain, islice
from typing import Any, NamedTuple

from nokv._ext.base.batch import checked_pairs, checked_slices, expiry_after
from nokv._ext.base.scopes import check_write
from nokv.api.derived import update_batches
from nokv.api.types import Pairs, Timeout
from nokv.client.backend import Backend, Pair
from nokv.client.family_writes import FamilyWrites
from nokv.client.txn.readpoint import fix_read_points
from nokv.cluster.keyspace import Keyspace
from nokv.errors import Indeterminate, NoKVError

SLICE_PAIRS, SLICE_BYTES = 2048, 256 << 10
"""A slice ends at one of these sizes. A store applies it without a pause, while the calls of other clients wait."""
SLICES_UNDER_WAY_MAX = 4
# Each region gets a request of its own, so a slice whose keys are scattered makes many small requests. Such slices are
# joined: one for every REGIONS_FOR_A_SLICE regions that the first SAMPLED_KEYS keys are in, and at most JOINED_MAX.
SAMPLED_KEYS = 32
REGIONS_FOR_A_SLICE = 3
JOINED_MAX = 8
STEP_S = 0.05  # other tasks run after an iterable has spent this long on one slice
_IN_MEMORY = (list, tuple, dict)


def _slices_of(pairs: Pairs) -> Iterator[list[Pair]]:
    """Divide the pairs. A list or a dict is checked and copied first, so the program may change it meanwhile."""
    items = pairs.items() if isinstance(pairs, Mapping) else pairs
    return checked_slices(checked_pairs(items) if isinstance(pairs, _IN_MEMORY) else items, SLICE_PAIRS, SLICE_BYTES)


def update_pairs(other: Any, more: Mapping[str, Any]) -> tuple[Iterator[Any], bool]:
    """Return the pairs for these arguments of `update`, and True if they are few enough for one atomic write."""
    batches = update_batches(other, more)
    first = list(islice(batches, 2))  # A second batch shows that the pairs do not fit into one.
    return chain.from_iterable(chain(first, batches)), len(first) < 2


class _Slice(NamedTuple):
    values: dict[bytes, bytes]
    pairs: int
    """The number of pairs in the input, where a key may repeat."""
    written: asyncio.Task[None]


class BulkLoad:
    """The slices of one call that are under way.

    `timeout_s` bounds the whole load. If it is None, each slice gets the client's timeout."""

    def __init__(
        self,
        backend: Backend,
        space: Keyspace,
        ttl_ms: int | None,
        timeout_s: Timeout,
        writes: FamilyWrites | Backend | None = None,
    ) -> None:
        if ttl_ms is not None:
            expiry_after(0, ttl_ms)  # raises for an invalid ttl
        check_write(backend)
        self._backend = backend
        self._writes = writes or backend
        self._space = space
        self._ttl_ms = ttl_ms
        deadline = backend.deadlines.deadline(timeout_s)
        self._deadline = None if timeout_s is None else deadline
        self._under_way: deque[_Slice] = deque()
        self._joined: list[list[Pair]] = []  # these are sent together with the next slice
        self._has_begun = False  # True if the deadline of a slice in `_under_way` may be running
        self._stored = 0  # this many pairs at the beginning of the input have been written

    async def run(self, pairs: Pairs) -> None:
        """Write the pairs. An exception says how many of them are stored."""
        slices = _slices_of(pairs) if isinstance(pairs, _IN_MEMORY) else None
        try:
            if slices is None:
                await self._add_stream(pairs.items() if isinstance(pairs, Mapping) else pairs)
            else:
                for part in slices:
                    await self._add(part)
            await self._finish()
        except (Exception, asyncio.CancelledError) as error:
            await self._fail(error)
            raise

    async def _add_stream(self, pairs: Pairs) -> None:
        """Add the pairs of an iterable in slices. No deadline may run while the iterable is in control."""
        part: list[Pair] = []
        size, due = 0, time.monotonic() + STEP_S
        for ((key, value),) in checked_slices(pairs, 1, SLICE_BYTES):
            part.append((key, value))
            size += len(key) + len(value)
            if len(part) >= SLICE_PAIRS or size >= SLICE_BYTES:
                await self._add(part)
                part, size = [], 0
                if self._has_begun:  # A few slices gather before their tasks first run.
                    await self._finish_under_way()
            elif time.monotonic() > due:
                await self._finish_under_way()
                await asyncio.sleep(0)
            else:
                continue
            due = time.monotonic() + STEP_S
        if part:
            await self._add(part)

    def run_blocking(self, pairs: Pairs, wait: Callable[[Coroutine[Any, Any, None]], None]) -> None:
        """Like `run`, on another thread. `wait` runs a coroutine on the event loop."""
        slices = _slices_of(pairs)
        try:
            for part in slices:
                wait(self._add(part))
            wait(self._finish())
        except BaseException as error:
            wait(self._fail(error))
            raise

    async def _add(self, pairs: list[Pair]) -> None:
        """Start to write a slice, or keep it to join the next one if its keys are scattered over many regions."""
        pairs = self._space.wrap_pairs(pairs)
        self._joined.append(pairs)
        regions = self._backend.regions_of(key for key, _ in pairs[:SAMPLED_KEYS]) if self._ttl_ms is None else 1
        if len(self._joined) >= min(regions // REGIONS_FOR_A_SLICE, JOINED_MAX):
            await self._start()

    async def _start(self) -> None:
        """Start to write a slice. It waits for earlier slices with one of its keys, so that the last value wins."""
        joined, self._joined = self._joined, []
        pairs = list(chain.from_iterable(joined))
        values, under_way = dict(pairs), self._under_way
        under_way_max = SLICES_UNDER_WAY_MAX if len(joined) == 1 else 2  # Joined slices are larger.
        # Wait for the oldest slice while too many are under way, while it has ended, or while any shares a key.
        while (
            len(under_way) >= under_way_max
            or (under_way and under_way[0].written.done())  # so that its error ends the load early
            or not all(earlier.values.keys().isdisjoint(values.keys()) for earlier in under_way)
        ):
            await self._finish_oldest()
        if self._backend.unfixed:
            await fix_read_points(self._backend)
        under_way.append(_Slice(values, len(pairs), asyncio.create_task(self._write(list(values.items())))))

    async def _finish(self) -> None:
        """Wait until all slices are written."""
        if self._joined:
            await self._start()
        await self._finish_under_way()

    async def _finish_under_way(self) -> None:
        while self._under_way:
            await self._finish_oldest()
        self._has_begun = False

    async def _fail(self, error: BaseException) -> None:
        """End the slices that are under way, and make `error` say how far the load got.

        If `error` is a slice's refusal, and the outcome of another slice is unknown, raise that one's error instead."""
        # 1. Wait for the slices. The outcome of each is None if it was written, and otherwise its error.
        tasks = [pending.written for pending in self._under_way]
        if not isinstance(error, Exception):  # Ctrl-C and cancellation do not wait for the stores.
            for task in tasks:
                task.cancel()
        outcomes = await asyncio.gather(*tasks, return_exceptions=True)

        # 2. The pairs before the first failed slice are surely stored. Any later one may be.
        for outcome in outcomes:
            if outcome is not None:
                break
            self._stored += self._under_way.popleft().pairs
        text = f"the first {self._stored:,} pairs are stored"
        if uncertain := sum(pending.pairs for pending in self._under_way):
            text += f", and any of the next {uncertain:,} may be"

        # 3. An error from elsewhere, such as the iterable, gets a note. That of a slice gets a longer message.
        if not (isinstance(error, NoKVError) and error in outcomes):
            error.add_note(f"put_many: {text}")
            return
        worst = next((outcome for outcome in outcomes if isinstance(outcome, Indeterminate)), error)
        worst.args = (f"{worst} ({text})", *worst.args[1:])
        if worst is not error:
            raise worst

    async def _finish_oldest(self) -> None:
        await self._under_way[0].written
        self._stored += self._under_way.popleft().pairs

    async def _write(self, pairs: list[Pair]) -> None:
        backend, ttl_ms = self._backend, self._ttl_ms
        self._has_begun = True
        deadline = backend.deadlines.deadline(None) if self._deadline is None else self._deadline
        writes = self._writes
        await (writes.write(pairs, deadline) if ttl_ms is None else writes.put_expiring(pairs, ttl_ms, deadline))
