"""Reads at one timestamp, and what keeps the old versions for them in the cluster."""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from collections.abc import AsyncIterator, Generator, Iterable
from types import TracebackType
from typing import TYPE_CHECKING, Any, TypeVar

from nokv.client.arguments import ReadFrom, as_bytes, from_follower, key_range
from nokv.client.transport import Coordinators
from nokv.client.verbs import DerivedReads
from nokv.errors import NoKVError

if TYPE_CHECKING:
    from nokv.client.base import AsyncClient

__all__ = ["HOLD_MS", "AsyncClusterSnapshot", "Hold", "Holds", "SnapshotOpening"]

HOLD_MS = 15_000
"""A coordinator keeps versions for so long after it was told that somebody reads them. It is told three times as
often."""

_D = TypeVar("_D")


class Hold:
    """As long as it is referred to, the versions that are visible at its timestamp stay."""

    renew_ms = HOLD_MS

    def __init__(self, timestamp: int, time_ms: int = 0) -> None:
        """`time_ms` is the Unix time of a timestamp that does not contain it, such as a revision of etcd."""
        self.timestamp = timestamp
        self.time_ms = time_ms or timestamp >> 18


class Holds:
    """Of one client: renews each as long as somebody refers to it."""

    def __init__(self, control: Coordinators) -> None:
        self._control = control
        self._holds: weakref.WeakSet[Hold] = weakref.WeakSet()
        self._renewing: asyncio.Task[None] | None = None

    def keep(self, hold: Hold) -> None:
        self._holds.add(hold)
        if self._renewing is None or self._renewing.done():
            self._renewing = asyncio.get_running_loop().create_task(self._renew())

    def end(self, hold: Hold) -> None:
        self._holds.discard(hold)

    async def _renew(self) -> None:
        pause_s = HOLD_MS / 3000
        while True:
            await asyncio.sleep(pause_s)
            timestamps = {(hold.timestamp, hold.renew_ms) for hold in self._holds}
            if not timestamps:
                return
            for timestamp, renew_ms in timestamps:
                with contextlib.suppress(NoKVError):  # the next time, or a store will say that it is too old
                    await self._control.renew(timestamp, renew_ms, pause_s)

    async def close(self) -> None:
        if self._renewing is not None:
            self._renewing.cancel()
            await asyncio.gather(self._renewing, return_exceptions=True)


class AsyncClusterSnapshot(DerivedReads):
    """Reads at one timestamp. As long as somebody refers to it, the cluster keeps what it sees."""

    def __init__(self, client: AsyncClient, hold: Hold) -> None:
        self._client = client
        self._hold = hold
        self.timestamp = hold.timestamp

    def forget(self) -> None:
        """The cluster need not keep anything for it any more."""
        self._client._release(self._hold)

    async def get(
        self, key: bytes, default: _D | None = None, *, timeout_s: float | None = None, read: ReadFrom | None = None
    ) -> bytes | _D | None:
        values = await self.get_many([key], timeout_s=timeout_s, read=read)
        return default if values[0] is None else values[0]

    async def get_many(
        self, keys: Iterable[bytes], *, timeout_s: float | None = None, read: ReadFrom | None = None
    ) -> list[bytes | None]:
        client = self._client
        follower = from_follower(read, client.reads_from_follower)
        wanted = [as_bytes(key) for key in keys]
        client._keep(self._hold)
        return await client._read_keys(wanted, self.timestamp, client._deadline(timeout_s), follower)

    def scan(
        self,
        start: bytes | None = None,
        end: bytes | None = None,
        *,
        prefix: bytes | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: bool = True,
        values: bool = True,
        timeout_s: float | None = None,
        read: ReadFrom | None = None,
    ) -> AsyncIterator[Any]:
        low, high = key_range(start, end, prefix)
        follower = from_follower(read, self._client.reads_from_follower)
        return self._client._scan(low, high, reverse, limit, keys, values, self._hold, timeout_s, follower)


class SnapshotOpening:
    """What `db.snapshot()` answers: `await` it, or use it with `async with`, as that of a directory."""

    def __init__(self, client: AsyncClient, timeout_s: float | None) -> None:
        self._client = client
        self._timeout_s = timeout_s
        self._snapshot: AsyncClusterSnapshot | None = None

    async def open(self) -> AsyncClusterSnapshot:
        client = self._client
        return AsyncClusterSnapshot(client, await client._hold(client._deadline(self._timeout_s)))

    def __await__(self) -> Generator[Any, None, AsyncClusterSnapshot]:
        return self.open().__await__()

    async def __aenter__(self) -> AsyncClusterSnapshot:
        self._snapshot = await self.open()
        return self._snapshot

    async def __aexit__(
        self, _t: type[BaseException] | None, _v: BaseException | None, _tb: TracebackType | None
    ) -> None:
        if self._snapshot is not None:
            self._snapshot.forget()
