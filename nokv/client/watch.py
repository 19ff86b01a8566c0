"""The iterators that `watch` returns on a cluster. `txn/feed.py` fetches their changes."""

import asyncio
import contextlib
import weakref
from collections.abc import Callable
from typing import Any, Self

from nokv.api.arguments import as_bytes, check_sequence
from nokv.api.changes import Change
from nokv.api.types import Buffer, FamilyLike, Timeout
from nokv.api.units import seconds
from nokv.client.backend import Backend
from nokv.client.forks import notice_fork
from nokv.client.keyspaces import family_of
from nokv.client.loop_thread import LoopThread
from nokv.client.txn.feed import ChangeFeed


def new_feed(backend: Backend, prefix: Buffer, family: FamilyLike, after: int | None) -> ChangeFeed:
    """Check the arguments of `watch`, and return a feed that has not been started."""
    backend.deadlines.check_open()
    after = check_sequence(after)
    return ChangeFeed(backend, family_of(backend, family), as_bytes(prefix, "prefix"), after)


async def open_feed(feed: ChangeFeed) -> None:
    """Wait until a feed has begun. It is closed if that fails or is cancelled."""
    try:
        await feed.open()
    except BaseException:
        feed.close()
        raise


def never_resume(client: Any) -> None:
    """Declare that no watcher of this blocking client will be resumed.

    The cluster then keeps the changes after a watcher's position only briefly, and not for the whole retention."""
    if client.mode == "cluster":
        client._inner.backend.sender.control.watchers_resume = False


class AsyncClusterWatcher:
    """An asynchronous iterator of `Change`, whose `sequence` is the commit timestamp.

    A cancelled wait loses no change. `async with` waits until the watcher has begun, and closes it.
    """

    def __init__(self, feed: ChangeFeed) -> None:
        self._feed = feed
        weakref.finalize(self, feed.close).atexit = False
        with contextlib.suppress(RuntimeError):  # without a running loop, the first wait starts it
            asyncio.get_running_loop()
            feed.start()

    @property
    def sequence(self) -> int:
        """Every change up to this sequence has been returned. `watch(after=sequence)` continues from here."""
        return self._feed.sequence

    async def poll(self, timeout_s: Timeout = 0) -> Change | None:
        """Return the next change, or None after `timeout_s` seconds or a `close`."""
        feed = self._feed
        feed.deadlines.check_process()
        if not feed.ready and not feed.closed:
            await feed.wait(None if timeout_s is None else seconds(timeout_s, "timeout_s"))
        return feed.ready.popleft() if feed.ready and not feed.closed else None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        self._feed.deadlines.check_process()
        if not self._feed.ready:
            await self._feed.wait(None)
        if self.closed:
            raise StopAsyncIteration
        return self._feed.ready.popleft()

    @property
    def closed(self) -> bool:
        return self._feed.closed

    def close(self) -> None:
        """End the iteration, and let the stores collect old versions."""
        self._feed.close()

    async def __aenter__(self) -> Self:
        await open_feed(self._feed)
        return self

    async def __aexit__(self, *_error: object) -> None:
        self.close()


class ClusterWatcher:
    """A blocking iterator of `Change`. One thread reads it, and any thread may close it.

    `live()` returns the thread that runs the client's event loop."""

    def __init__(self, live: Callable[[], LoopThread], feed: ChangeFeed) -> None:
        self._live = live
        self._feed = feed
        weakref.finalize(self, feed.close).atexit = False

    @property
    def sequence(self) -> int:
        """Every change up to this sequence has been returned. `watch(after=sequence)` continues from here."""
        return self._feed.sequence

    def poll(self, timeout_s: Timeout = 0) -> Change | None:
        """Return the next change, or None after `timeout_s` seconds or a `close`. Raises FellBehind, Closed."""
        feed = self._feed
        # Raise Forked if this process has inherited the watcher from its parent.
        notice_fork()
        feed.deadlines.check_process()
        if not feed.ready and not feed.closed:
            self._live().run(feed.wait(None if timeout_s is None else seconds(timeout_s, "timeout_s")))
        return feed.ready.popleft() if feed.ready and not feed.closed else None

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        if (change := self.poll(timeout_s=None)) is None:
            raise StopIteration
        return change

    @property
    def closed(self) -> bool:
        return self._feed.closed

    def close(self) -> None:
        """End the iteration, even in a thread that is waiting."""
        self._feed.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()
