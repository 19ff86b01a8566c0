"""Runs the background work of a store's process: permanent loops, one-off tasks, and worker threads.

No failure goes unnoticed. A store whose loop has ended would look ready but not work, so the owner of the tasks is told
and ends the process. Everything except the workers runs on one event loop.
"""

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any, cast

from nokv.cluster.raftstore.runtime import ThreadPool
from nokv.env import Clock
from nokv.env.clock import aligned_delay_s
from nokv.errors import DeadlineExceeded, InvariantError
from nokv.server.cold_reads import ColdReads

POLL_S = 0.005
CLIENT_THREADS = 8
"""The threads of `ThreadPool.CLIENTS`. Every other pool has one, and does its work in order."""


async def next_period(period_s: float) -> None:
    """Sleep for about one period, and wake up together with the other periodic work."""
    await asyncio.sleep(aligned_delay_s(asyncio.get_running_loop().time(), period_s))


async def wait_until(clock: Clock, condition: Callable[[], bool], timeout_s: float, otherwise: str) -> None:
    """Wait for `condition()`, or raise DeadlineExceeded with the text `otherwise`.

    This polls, so use it only for operator calls.
    """
    deadline = clock.monotonic_ns() + int(timeout_s * 1e9)
    while not condition():
        if clock.monotonic_ns() >= deadline:
            raise DeadlineExceeded(f"{otherwise} within {timeout_s:g} s")
        await asyncio.sleep(POLL_S)


async def outcome_of[T](start: Callable[[Callable[[BaseException | None, T | None], None]], object]) -> T:
    """Call `start(done)`, and wait for it to call `done(error, result)`."""
    ended = asyncio.get_running_loop().create_future()

    def done(error: BaseException | None, result: T | None) -> None:
        if ended.done():
            return  # The caller has given up.
        if error is None:
            ended.set_result(result)
        else:
            ended.set_exception(error)

    start(done)
    return cast("T", await ended)


class StoreTasks:
    """The background tasks of a store. `on_failure(error)` is called if a loop ends or a one-off task raises."""

    def __init__(self, thread_name: str, on_failure: Callable[[BaseException], None]) -> None:
        self._on_failure = on_failure
        self._pools = {
            pool: ThreadPoolExecutor(CLIENT_THREADS if pool is ThreadPool.CLIENTS else 1, f"{thread_name}-{pool.value}")
            for pool in ThreadPool
        }
        self.cold_reads = ColdReads()
        self._running: set[asyncio.Task[None]] = set()
        self._stopped = False

    # -- on the loop --------------------------------------------------------------------------------------------------
    def loop(self, work: Coroutine[Any, Any, None]) -> None:
        """Start a task that must run until the store stops. If it ends earlier for any reason, that is a failure."""
        self._start(work).add_done_callback(self._loop_ended)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a one-off task. It counts as a failure only if it raises an exception."""
        task = self._start(work)
        task.add_done_callback(self._spawned_ended)
        return task

    def _start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return task

    def _loop_ended(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        self._fail(error or InvariantError("a background loop of the store ended"))

    def _spawned_ended(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        if not self._stopped:
            self._on_failure(error)

    # -- on the worker threads ----------------------------------------------------------------------------------------
    def background(
        self,
        work: Callable[[], Any],
        done: Callable[[Any, BaseException | None], None],
        pool: ThreadPool = ThreadPool.UPKEEP,
    ) -> Callable[[], object]:
        """Run `work()` on a thread of the pool, and then call `done(result, error)` on the event loop.

        Return a function that blocks until `work` has ended.
        """
        loop = asyncio.get_running_loop()

        def finished(future: Any) -> None:
            if self._stopped:
                return
            error = future.exception()
            loop.call_soon_threadsafe(done, None if error else future.result(), error)

        future = self._pools[pool].submit(work)
        future.add_done_callback(finished)
        return future.exception

    async def in_thread[T](self, work: Callable[[], T], pool: ThreadPool = ThreadPool.UPKEEP) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._pools[pool], work)

    # -- shutdown -----------------------------------------------------------------------------------------------------
    async def stop(self) -> None:
        """Cancel all tasks on the event loop. No failure or result is reported after this."""
        self._stopped = True
        running = list(self._running)
        for task in running:
            task.cancel()
        await self.cold_reads.close()
        await asyncio.gather(*running, return_exceptions=True)

    async def join_thread(self) -> None:
        """Wait until the worker threads have finished all submitted work."""

        def join() -> None:
            for threads in self._pools.values():
                threads.shutdown()

        await asyncio.get_running_loop().run_in_executor(None, join)
