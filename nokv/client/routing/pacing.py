"""Holds back the new transactions of an overloaded store, once a commit has failed there. It belongs to one event loop.

A transaction that is refused at its commit has cost the stores its reads, and perhaps locks. So the excess waits before
its first read instead, and is refused there. Only reads and commits take room. The program's own code between them
takes none, so transactions that are slow, or that wait for each other, hold nobody up.

Room is a share of a throttle's window, which is the number of bytes that may be under way to a store (`throttle.py`).
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Iterable, Iterator

from nokv.client.routing.sender import Sender
from nokv.client.routing.throttle import STALLED_S, Throttle
from nokv.client.wait_clock import WaitClock
from nokv.errors import Overloaded

SIZE = 0
"""A transaction counts as an empty request, so the smallest window holds eight. Fewer would not share messages."""
USUAL_S = 0.25
"""A commit may take this long without waiting for anything, if the stores are far apart."""
CALM_S = 5.0
"""The pacing of a store ends when no transaction has had to wait for this long."""


class Pacing:
    """The stores whose transactions are held back. A transaction waits for the store of the first key that it reads."""

    def __init__(self, sender: Sender) -> None:
        self.stores: dict[str, PacedStore] = {}
        self._sender = sender

    def commit_failed(self, keys: Iterable[bytes]) -> None:
        """Begin to pace the stores of these keys that are overloaded."""
        for address in self._leaders_of(keys):
            throttle = self._sender.throttles.get((address, True))  # the throttle for its writes
            if throttle is not None and throttle.has_answered and address not in self.stores:
                self.stores[address] = PacedStore(address, self._sender.pool.clock)

    def store_of(self, key: bytes) -> PacedStore | None:
        """Return the store that leads the region of `key`, if it is paced."""
        if not self.stores:
            return None
        self.stores = {address: store for address, store in self.stores.items() if store.is_needed}
        (address,) = self._leaders_of([key])
        return self.stores.get(address)

    async def commit(self, keys: Iterable[bytes], commit: Awaitable[None]) -> None:
        """Await the commit of these keys, which takes room at each of their paced stores.

        It takes none if another of its stores is silent, because its time then says nothing about the paced ones.
        """
        pool = self._sender.pool
        addresses = self._leaders_of(keys) if self.stores else []
        others = [address for address in addresses if address not in self.stores]
        with contextlib.ExitStack() as stack:
            if all(address and not pool.stream(address).is_stalled(STALLED_S) for address in others):
                for address in addresses:
                    if address in self.stores:
                        stack.enter_context(self.stores[address].committing())
            await commit

    def _leaders_of(self, keys: Iterable[bytes]) -> list[str]:
        """Return the addresses of the leaders of these keys, with "" for one that is unknown."""
        routes = map(self._sender.cache.find, keys)
        return sorted({"" if route is None else route.leader_address for route in routes})


class PacedStore:
    """A throttle for the whole transactions of one store, whose window follows the time of their commits."""

    def __init__(self, address: str, clock: WaitClock) -> None:
        self._clock = clock
        self._throttle = Throttle(address, write=True)
        # The store is known to be overloaded, and refusals say so only after a first answer.
        self._throttle.answered(SIZE, waited_s=0, delay_s=0)
        self._loop = asyncio.get_running_loop()
        self._held_s = self._loop.time()  # when a transaction last had to wait
        self._commits = 0  # the number that are under way

    @property
    def is_needed(self) -> bool:
        """False once no transaction has had to wait for CALM_S."""
        return self._loop.time() - self._held_s < CALM_S

    async def admit(self, deadline: float) -> None:
        """Wait for the turn of a transaction's first read. Call `has_read` when that has ended."""
        try:
            if await self._throttle.enter(SIZE, deadline):
                self._held_s = self._loop.time()
        except Overloaded:
            self._held_s = self._loop.time()
            raise

    def has_read(self) -> None:
        """Give back the room that `admit` has taken, in the next iteration of the event loop."""
        self._loop.call_soon(self._end_read)  # A commit that follows at once takes the room over.

    def _end_read(self) -> None:
        if not self._commits:  # Transactions that only read must widen the window too.
            self._throttle.answered(SIZE, waited_s=0, delay_s=0)
        self._throttle.leave(SIZE)

    @contextlib.contextmanager
    def committing(self) -> Iterator[None]:
        """Take room for one commit, without waiting. Its time beyond USUAL_S counts as a wait at the store."""
        began_s = self._clock.now()
        with self._throttle.overtaken(SIZE):
            self._commits += 1
            try:
                yield
            finally:
                self._commits -= 1
                waited_s = max(self._clock.now() - began_s - USUAL_S, 0)
                self._throttle.answered(SIZE, waited_s, delay_s=0)
