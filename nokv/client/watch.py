"""`watch` on a cluster. It polls the leaders for the writes that have committed since its last timestamp.

The watcher holds that timestamp as a snapshot does, so the stores keep every newer version and no change is missed.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Self

from nokv.api.arguments import successor
from nokv.client.backend import Backend, RawChange
from nokv.client.keyspaces import Family, resolve
from nokv.client.loop_thread import LoopThread
from nokv.client.txn.holds import Hold
from nokv.client.txn.readpoint import ReadPoint
from nokv.engine.watch import Change
from nokv.errors import FellBehind, PreconditionFailed
from nokv.keyspace import AREA_END, AREA_START, Keyspace, own_ranges

__all__ = ["AsyncClusterWatcher", "ClusterWatcher"]

PAUSE_S_MIN, PAUSE_S_MAX = 0.01, 0.5
"""The pause between polls doubles while nothing changes."""


class AsyncClusterWatcher:
    """An asynchronous iterator of `Change`, whose `sequence` is the commit timestamp.

    A cancelled wait loses no change.
    """

    def __init__(self, backend: Backend, family: Family, prefix: bytes) -> None:
        self.ready: deque[Change] = deque()
        self.pause_s = PAUSE_S_MIN
        self._backend = backend
        self._family = family
        self._prefix = prefix
        self._point: ReadPoint | None = ReadPoint(backend, take=backend.snapshot).start()

    async def load(self) -> None:
        """Poll once, and add the changes to `ready`."""
        backend, point = self._backend, self._point
        if point is None:
            return
        after, deadline = await point.hold(), backend.deadlines.deadline(None)
        space = self._family = await resolve(backend, self._family, deadline, after.timestamp)
        until = await backend.snapshot(deadline)
        try:
            found = await self._changes(space, after, until, deadline)
        except FellBehind:
            # If `after` is still readable, then `until` was ambiguous, and a later poll finds the changes.
            until, found = after, await self._changes(space, after, after, deadline)
        if self._point is not None:
            self._point = ReadPoint(backend, hold=until)
            self.ready.extend(_in_order(found, space))
            self.pause_s = PAUSE_S_MIN if found else min(2 * self.pause_s, PAUSE_S_MAX)

    async def _changes(self, space: Keyspace, after: Hold, until: Hold, deadline: float) -> list[RawChange]:
        found: list[RawChange] = []
        try:
            for low, high in own_ranges(*space.bounds(self._prefix, successor(self._prefix) or b"")):
                found += await self._backend.changes(low, high, after, until, deadline)
        except PreconditionFailed as error:
            raise FellBehind(f"the changes are gone: {error}", hint="watch again, then scan") from None
        return found

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        while not self.ready:
            await self.load()
            if self.closed:
                raise StopAsyncIteration
            if not self.ready:
                await asyncio.sleep(self.pause_s)
        return self.ready.popleft()

    @property
    def closed(self) -> bool:
        return self._point is None

    def close(self) -> None:
        """End the iteration, and let the stores collect old versions."""
        self._point, self.ready = None, deque()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        self.close()


def _in_order(found: list[RawChange], space: Keyspace) -> list[Change]:
    """Sort the changes by commit, and join the parts of a range delete that spans regions."""
    merged: list[RawChange] = []
    ranges: list[RawChange] = []  # the current commit's range deletes, which precede its other writes
    for change in sorted(found, key=lambda change: (change.commit_ts, change.end is None, change.key)):
        if ranges and ranges[0].commit_ts != change.commit_ts:
            ranges = []
        if change.end is None:
            hidden = change.value is None and any(
                r.key <= change.key and (not r.end or change.key < r.end) for r in ranges
            )
            merged += [] if hidden else [change]
        elif ranges and (ranges[-1].end == change.key or (ranges[-1].end, change.key) == (AREA_START, AREA_END)):
            ranges[-1] = merged[-1] = ranges[-1]._replace(end=change.end)
        else:
            ranges.append(change)
            merged.append(change)
    last = space.bounds(b"", b"")[1]
    return [
        Change("delete" if value is None else "put", space.unwrap(key), value, ts)
        if end is None
        else Change("delete_range", space.unwrap(key), None, ts, None if end == last else space.unwrap(end))
        for ts, key, value, end in merged
    ]


class ClusterWatcher:
    """A blocking iterator of `Change`. One thread reads it, and any thread may close it."""

    def __init__(self, live: Callable[[], LoopThread], inner: AsyncClusterWatcher) -> None:
        self._live = live
        self._inner = inner
        self._closed = threading.Event()

    def poll(self, timeout_s: float | None = 0) -> Change | None:
        """Return the next change, or None after `timeout_s` seconds or a `close`. Raises FellBehind, Closed."""
        deadline = float("inf") if timeout_s is None else time.monotonic() + timeout_s
        while not self.closed:
            if not self._inner.ready:
                self._live().run(self._inner.load())
            if ready := self._inner.ready:
                return ready.popleft()
            if (left_s := deadline - time.monotonic()) <= 0:
                break
            self._closed.wait(min(left_s, self._inner.pause_s))
        return None

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        if (change := self.poll(None)) is None:
            raise StopIteration
        return change

    @property
    def closed(self) -> bool:
        return self._closed.is_set()

    def close(self) -> None:
        """End the iteration, even in a thread that is waiting."""
        self._closed.set()
        self._inner.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()
