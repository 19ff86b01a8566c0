"""Runs the rare blocking steps of making a connection, such as resolving a name."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future

from nokv.env.threads import ShieldedThread


async def in_own_thread[T](work: Callable[[], T]) -> T:
    """Return the result of `work()`, which runs on a new thread.

    The executor of an event loop refuses all work once the main thread has returned, although other threads go on."""
    result: Future[T] = Future()

    def run() -> None:
        if result.set_running_or_notify_cancel():
            try:
                result.set_result(work())
            except Exception as error:  # the caller raises it
                result.set_exception(error)

    try:
        ShieldedThread(target=run, name="nokv-connect", daemon=True).start()
    except RuntimeError:  # The process is at its limit of threads, or is exiting.
        run()
    return await asyncio.wrap_future(result)
