"""The common part of the Watch and LeaseKeepAlive streams, which read requests while they write responses."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable

from nokv.gateways.etcd import errors
from nokv.gateways.etcd.calls import Caller
from nokv.gateways.etcd.member.node import EtcdNode


class Duplex:
    """Reads requests in a separate task, and passes each to `handle`.

    It stops reading while `full()` is true, which slows down a client that does not read its responses.
    """

    def __init__(
        self,
        node: EtcdNode,
        caller: Caller,
        requests: AsyncIterator[bytes],
        handle: Callable[[bytes], Awaitable[None]],
        full: Callable[[], bool],
    ) -> None:
        self._node = node
        self._caller = caller
        # `_news` wakes the task that writes the responses, and `_room` the one that reads the requests.
        self._news, self._room = asyncio.Event(), asyncio.Event()
        node.streams[self.wake] = caller.needs_leader
        self._reader = asyncio.create_task(self._read(requests, handle, full))
        self._reader.add_done_callback(lambda _: self.wake())

    async def _read(
        self, requests: AsyncIterator[bytes], handle: Callable[[bytes], Awaitable[None]], full: Callable[[], bool]
    ) -> None:
        async for data in requests:
            await handle(data)
            while full():
                self._room.clear()
                await self._room.wait()

    def wake(self) -> None:
        self._news.set()

    @property
    def is_reading(self) -> bool:
        return not self._reader.done()

    def requests_ended(self) -> bool:
        """Return True if the client has ended its requests. Re-raises any exception from `handle`."""
        if self._reader.done():
            self._reader.result()
        return self._reader.done()

    async def wait(self) -> None:
        """Wait for `wake`, or raise the error that ends the call. Call this after sending all responses."""
        self.requests_ended()  # This raises the error of a failed request.
        if self._node.stopped:
            raise errors.STOPPED()
        if self._caller.needs_leader and self._node.orphaned:
            raise errors.NO_LEADER()
        self._room.set()
        await self._news.wait()
        self._news.clear()

    def close(self) -> None:
        del self._node.streams[self.wake]
        self._reader.cancel()
