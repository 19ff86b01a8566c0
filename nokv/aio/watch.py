"""`AsyncDB.watch`: the changes of a directory as an asynchronous iterator."""

import asyncio
import contextlib
import weakref
from copy import copy
from functools import partial
from typing import Self

from nokv.api.changes import Change
from nokv.api.types import Timeout
from nokv.api.units import seconds
from nokv.engine.watch import Watcher
from nokv.engine.watch_hub import WatchHub

BATCH_MAX = 256
"""Other tasks get to run after this many changes, even if more are ready."""
CATCH_UP_S = 0.001
"""The interval at which a `poll` whose time is over looks whether the hub has read the earlier writes."""


class AsyncWatcher:
    """An asynchronous iterator of changes, for one task. A cancelled wait loses no change. `async with` closes it."""

    def __init__(self, inner: Watcher, hub: WatchHub | None = None) -> None:
        """`hub` has the thread that reads the log for the watchers of one database. By default this gets its own."""
        self._subscription = (hub or WatchHub()).subscribe(inner)
        self._taken = 0  # the number of calls of `__anext__`
        # A cancelled wait ends only when its task runs again, and the next wait may have begun by then.
        self._waits: dict[asyncio.Event, asyncio.AbstractEventLoop] = {}
        self._subscription.notify = partial(_wake, self._waits)
        weakref.finalize(self, self._subscription.close).atexit = False

    @property
    def sequence(self) -> int:
        """Every change up to this sequence has been returned. `watch(after=sequence)` continues from here."""
        return self._subscription.sequence

    async def poll(self, timeout_s: Timeout = 0) -> Change | None:
        """Return the next change, or None after `timeout_s` seconds or a `close`."""
        try:
            async with asyncio.timeout(None if timeout_s is None else seconds(timeout_s, "timeout_s")):
                return await anext(self, None)
        except TimeoutError:
            pass
        # As a blocking watcher does, return a change that was written before, even if the hub has yet to read it.
        newest = 0 if self._is_ready() else self._subscription.newest_sequence()
        while not self._is_ready() and self.sequence < newest:
            self._subscription.ask()
            await asyncio.sleep(CATCH_UP_S)
        return await anext(self, None) if self._is_ready() else None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        subscription = self._subscription
        self._taken += 1
        if self._taken % BATCH_MAX == 0:
            await asyncio.sleep(0)

        # Wait until the hub's thread has something to report.
        while not self._is_ready():
            woken = asyncio.Event()
            self._waits[woken] = asyncio.get_running_loop()
            try:
                if not self._is_ready():  # A notification may have come too early.
                    subscription.ask()
                    await woken.wait()
            finally:
                del self._waits[woken]

        # The changes that came before an error are returned first.
        if subscription.closed:
            raise StopAsyncIteration
        if subscription.error is not None and not subscription.changes:
            raise copy(subscription.error)  # A traceback in the subscription would keep this watcher alive.
        return subscription.changes.popleft()

    def _is_ready(self) -> bool:
        """Return True if `__anext__` need not wait, because there is a change, an error, or the end."""
        subscription = self._subscription
        return bool(subscription.changes) or subscription.closed or subscription.error is not None

    @property
    def closed(self) -> bool:
        """True after `close`."""
        return self._subscription.closed

    def close(self) -> None:
        self._subscription.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        self.close()


def _wake(waits: dict[asyncio.Event, asyncio.AbstractEventLoop]) -> None:
    """Wake the waiting tasks. Any thread may call this."""
    for event, loop in waits.copy().items():
        with contextlib.suppress(RuntimeError):  # The loop was closed while the task waited.
            loop.call_soon_threadsafe(event.set)
