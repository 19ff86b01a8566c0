"""Generates load on a cluster, and measures how much of each operation's time is spent in the client.

Each caller does one operation at a time on a random key. A `ClientTimer` reads the wall clock and the processor clock
when an operation begins, when its message is submitted, when the answer arrives, and when it ends.
"""

import asyncio
import random
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING

from nokv._ext.cluster.command import check_writes, unpack_reads
from nokv.client.aio import AsyncClusterClient
from nokv.env.stopwatch import Instant, Passed, now

if TYPE_CHECKING:
    from nokv._ext.cluster.protowire import RegionCommands, RegionReply

DELETED_AT_ONCE = 256


class ClientTimer:
    """A `StreamTracer` that times the operations of `client`, which must not have made a call yet.

    `whole` is the time of entire operations, and `away` the time from each request to its answer.
    """

    def __init__(self, client: AsyncClusterClient) -> None:
        self.reset()
        self._sent: dict[tuple[str, int], tuple[int, Instant]] = {}  # (store, request id) -> (operations, send time)
        client.backend.sender.pool.tracer = self

    def reset(self) -> None:
        self.whole, self.away = Passed(), Passed()

    def submitted(self, address: str, request: RegionCommands) -> None:
        """Note when a request leaves, and how many operations it has."""
        commands = request.commands
        # Both functions also check the keys against a range, and empty bounds allow every key.
        if request.write:
            count = check_writes(commands, b"", b"")
        else:
            reads, _ = unpack_reads(commands, b"", b"")
            count = len(reads)
        self._sent[address, request.request_id] = count, now()

    def received(self, address: str, replies: list[RegionReply]) -> None:
        """Add the time since its request for each reply. One that comes in pieces counts at its last piece."""
        arrived = now()
        for reply in replies:
            sent = None if reply.more else self._sent.pop((address, reply.request_id), None)
            if sent is not None:
                operations, submitted = sent
                self.away.add(operations, submitted, arrived)


class ClusterLoad:
    """Runs puts and gets of `keys`."""

    def __init__(self, client: AsyncClusterClient, keys: Sequence[bytes], value: bytes) -> None:
        self._client = client
        self._keys = keys
        self._value = value

    async def fill(self) -> None:
        """Store the value under every key, so that each get finds it."""
        await self._client.put_many(dict.fromkeys(self._keys, self._value), atomic=False)

    async def clear(self) -> None:
        """Delete every key."""
        for start in range(0, len(self._keys), DELETED_AT_ONCE):
            await asyncio.gather(*(self._client.delete(key) for key in self._keys[start : start + DELETED_AT_ONCE]))

    async def run(self, operation: str, callers: int, seconds: float, timer: ClientTimer | None = None) -> list[float]:
        """Run the load, and return the seconds that each operation took. Raise if one fails or reads a wrong value."""
        took: list[float] = []
        client, clock, keys, value = self._client, time.perf_counter, self._keys, self._value
        end = clock() + seconds

        async def caller(rng: random.Random) -> None:
            last = clock()
            while last < end:
                key = rng.choice(keys)
                began = now() if timer is not None else (0, 0)  # Without a timer, the clocks are not read.
                if operation == "put":
                    await client.put(key, value)
                elif await client.get(key) != value:
                    raise RuntimeError("a get has the wrong answer")
                if timer is not None:
                    timer.whole.add(1, began, now())
                before, last = last, clock()
                took.append(last - before)

        async with asyncio.TaskGroup() as group:
            for number in range(callers):
                group.create_task(caller(random.Random(number)))
        return took
