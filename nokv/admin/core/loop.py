"""Runs a coroutine for a blocking caller, which Ctrl-C, SIGTERM or the shell may interrupt.

`asyncio.run` does not suffice. It turns Ctrl-C into a cancellation that blocking code does not notice, it drops the
notes that a procedure adds to the interrupt, and it fails inside a running event loop.
"""

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

WAKE_S = 0.1
"""The loop wakes this often, because the shell can interrupt a command only while that runs Python code."""
CLEAN_UP_S = 60.0
"""The time that interrupted work has to clean up. Another interrupt ends it earlier."""


def is_interrupt(error: BaseException) -> bool:
    """Return True if the operator has interrupted the procedure. One that was waiting sees that as a cancellation."""
    return isinstance(error, (KeyboardInterrupt, asyncio.CancelledError))


def run_to_end[T](work: Callable[[], Awaitable[T]]) -> T:
    """Return the result of `work()`, which runs on a new event loop."""
    if _is_on_a_loop():  # A coroutine has called a blocking function of the library.
        with ThreadPoolExecutor(1, "nokv-admin") as thread:
            return thread.submit(lambda: run_to_end(work)).result()

    notes: list[str] = []

    async def main() -> T:
        try:
            return await work()
        except asyncio.CancelledError as cancellation:
            notes.extend(getattr(cancellation, "__notes__", ()))
            raise

    def wake() -> None:
        loop.call_later(WAKE_S, wake)

    with closing(asyncio.new_event_loop()) as loop:
        task = loop.create_task(main())
        wake()
        try:
            return loop.run_until_complete(task)
        except KeyboardInterrupt as interrupt:
            # The procedure cleans up first, and cancels its own tasks. Unless it was interrupted itself, it still runs.
            if task.cancel():
                loop.run_until_complete(asyncio.wait([task], timeout=CLEAN_UP_S))
            for note in notes:
                interrupt.add_note(note)
            if task.done() and not task.cancelled():
                task.exception()  # Mark it as retrieved. The caller only learns of the interrupt.
            raise


def _is_on_a_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
