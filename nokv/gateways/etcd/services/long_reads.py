"""Schedules reads that need several slices. They run in rotation, one slice per event-loop iteration.

A read is a generator (`Steps`), and a *slice* is as much of its work as SLICE_COST allows, where one unit is about one
key. A read that needs the disk begins again on its snapshot, and its slices then run on other threads.
"""

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack, closing
from functools import partial

from nokv._ext.sst.residency import NotInMemory, without_waiting
from nokv.gateways.etcd.calls import Reply, is_abandoned
from nokv.gateways.etcd.core.steps import Steps, advance
from nokv.rpc.http2.status import RpcError, StatusCode
from nokv.server.cold_reads import ColdReads
from nokv.server.cooldowns import Cooldowns

SLICE_COST = 100
"""The budget of a slice. A short request needs a few loop iterations, and waits for one slice in each."""
LARGE_SLICES = 200
"""A read counts as large from this many slices on."""
LARGE_READS_MAX = 2
"""Maximum number of reads that continue beyond LARGE_SLICES slices. This bounds the memory of partial responses."""
INLINE_BYTES_MAX = 1 << 20
"""A larger answer is joined on a thread. `bytes.join` releases the GIL from this size on."""


class LongReads:
    """Finishes the long reads of one member. `cold_reads` has the threads that may wait for the disk."""

    def __init__(self, cold_reads: ColdReads) -> None:
        self._cold_reads = cold_reads
        self._slice_lock = asyncio.Lock()
        self._large = asyncio.Semaphore(LARGE_READS_MAX)

    async def finish(
        self, header: bytes, steps: Steps[list[bytes]] | None, begin: Callable[[], Steps[list[bytes]]], reply: Reply
    ) -> bytes:
        """Finish a read that was started on a snapshot, and return its response. Abort if the client has gone.

        `steps` is None if the read has needed the disk already. `begin()` starts it again."""
        async with AsyncExitStack() as stack:
            if steps is not None:
                stack.enter_context(closing(steps))
            on_threads = begin()  # This generator does nothing unless the read turns out to need the disk.
            cooldowns = Cooldowns()
            parts = None  # `advance` returns the encoded parts of the response after the last slice.
            slices = 0
            while parts is None:
                slices += 1
                if slices == LARGE_SLICES:
                    await stack.enter_async_context(self._large)

                # Once the read has needed the disk, each slice runs on a thread.
                if steps is None:
                    _check_caller(reply)
                    parts = await self._cold_reads.on_thread(partial(advance, on_threads, SLICE_COST))
                    continue

                # Until then it runs on the event loop, after other requests and threads have had time to run.
                async with self._slice_lock:  # The lock is fair, which makes the reads take turns.
                    await asyncio.sleep(0)
                    await cooldowns.take()
                    _check_caller(reply)
                    try:
                        parts = without_waiting(advance, steps, SLICE_COST)
                    except NotInMemory:
                        steps = None

            if sum(map(len, parts)) <= INLINE_BYTES_MAX:
                return b"".join([header, *parts])
            return await asyncio.to_thread(b"".join, [header, *parts])


def _check_caller(reply: Reply) -> None:
    if is_abandoned(reply):
        raise RpcError(StatusCode.CANCELLED, "context canceled")
