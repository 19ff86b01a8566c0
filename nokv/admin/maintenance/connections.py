"""The port through which the status of a cluster is collected, and its implementation on blocking clients.

The collecting code is written as coroutines, so that the simulator can run it on its event loop. In a command they
never suspend: each call blocks inside grpcio, and concurrent calls run on threads.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Protocol, TypeVar

from nokv.cluster.clients.blocking import AdminClient, CoordinatorAdmin, RootAdmin, run_blocking
from nokv.cluster.clients.coordinator import CoordinatorCalls
from nokv.cluster.clients.store import StoreCalls
from nokv.cluster.metaroot.client import RootCalls
from nokv.rpc.tls import Tls

__all__ = ["TIMEOUT_S", "Connections", "connected"]

TIMEOUT_S = 1.5
"""A process that takes longer to answer counts as silent."""
CALLS_MAX = 16
INTERRUPT_S = 0.1
"""A wait ends this often, because the shell can interrupt a command only while that runs Python code."""

_T = TypeVar("_T")


class Connections(Protocol):
    """Opens a client of the process at one address. A client never retries, and its calls have a timeout."""

    def root(self, address: str) -> AbstractContextManager[RootCalls]: ...

    def coordinator(self, address: str, timeout_s: float | None = None) -> AbstractContextManager[CoordinatorCalls]: ...

    def store(self, address: str) -> AbstractContextManager[StoreCalls]: ...

    async def each(self, work: Iterable[Coroutine[Any, Any, _T]]) -> list[_T]:
        """Run the coroutines concurrently, and return their results in order. They must not call `each` themselves."""
        ...


def connected(work: Callable[[Connections], Coroutine[Any, Any, _T]], tls: Tls | None, timeout_s: float) -> _T:
    """Run `work` on real connections, and return its result. This blocks, so do not call it on an event loop."""
    with ThreadPoolExecutor(CALLS_MAX, thread_name_prefix="health") as pool:
        return run_blocking(work(_BlockingConnections(pool, tls, timeout_s)))


class _BlockingConnections:
    def __init__(self, pool: ThreadPoolExecutor, tls: Tls | None, timeout_s: float) -> None:
        self._pool = pool
        self._tls = tls
        self._timeout_s = timeout_s
        self._stores: set[AdminClient] = set()  # the open ones, whose calls may take a minute

    @contextmanager
    def root(self, address: str) -> Iterator[RootCalls]:
        with RootAdmin(address, timeout_s=self._timeout_s, tls=self._tls) as client:
            yield client.calls

    @contextmanager
    def coordinator(self, address: str, timeout_s: float | None = None) -> Iterator[CoordinatorCalls]:
        with CoordinatorAdmin(address, timeout_s=timeout_s or self._timeout_s, tls=self._tls) as client:
            yield client.calls

    @contextmanager
    def store(self, address: str) -> Iterator[StoreCalls]:
        with AdminClient(address, timeout_s=self._timeout_s, tls=self._tls) as client:
            self._stores.add(client)
            try:
                yield client.calls
            finally:
                self._stores.discard(client)

    async def each(self, work: Iterable[Coroutine[Any, Any, _T]]) -> list[_T]:
        futures = [self._pool.submit(run_blocking, coroutine) for coroutine in work]
        try:
            while wait(futures, INTERRUPT_S).not_done:
                pass
        except KeyboardInterrupt:
            self._pool.shutdown(wait=False, cancel_futures=True)
            for client in list(self._stores):
                client.close()  # This cancels its call, and with it a sample of hot keys.
            raise
        return [future.result() for future in futures]
