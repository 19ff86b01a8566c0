"""Keeps a server's event loop from waiting for the disk in a read.

The loop tries each read inside `without_waiting`. If that raises NotInMemory, one of the threads here reads the same
data, which brings it into memory, and the loop then tries again. Meanwhile it serves other requests and sends its
heartbeats. nokv/_ext/sst/residency.pyx explains how the engine knows what is in memory.
"""

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from nokv._ext.sst.residency import NotInMemory, without_waiting
from nokv.errors import NoKVError

logger = logging.getLogger("nokv.server")
THREADS_MAX = 32
"""Maximum number of reads that wait for the disk at once. Further ones queue."""


class ColdReads:
    """The threads that wait for the disk on behalf of one server. They start when they are first needed."""

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(THREADS_MAX, "nokv-cold-read")
        self._used = self._closed = False

    async def read[T](self, read: Callable[[], T]) -> T:
        """Return `read()`. If it needs the disk, it is called again on a thread."""
        try:
            return without_waiting(read)
        except NotInMemory:
            return await self.on_thread(read)

    def on_thread[T](self, read: Callable[[], T]) -> asyncio.Future[T]:
        self._used = True
        return asyncio.get_running_loop().run_in_executor(self._threads, read)

    def load(self, read: Callable[[], object], retry: Callable[[], None]) -> None:
        """Call `read` on a thread, and then `retry` on the event loop. After `close`, neither is called."""
        loop = asyncio.get_running_loop()

        def loaded() -> None:
            if not self._closed:
                retry()

        def work() -> None:
            try:
                read()
            except Exception as error:  # the outermost loop of this thread
                # The retry meets an error of the engine again, and reports it to the client.
                level = logging.DEBUG if isinstance(error, NoKVError | OSError) else logging.ERROR
                logger.log(level, "a read from the disk has failed", exc_info=error)
            if not self._closed:
                loop.call_soon_threadsafe(loaded)

        if not self._closed:
            self._used = True
            self._threads.submit(work)

    async def close(self) -> None:
        """Drop the reads that have not begun, and wait for the others."""
        self._closed = True
        if self._used:
            await asyncio.to_thread(self._threads.shutdown, cancel_futures=True)
