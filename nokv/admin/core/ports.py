"""The network and the clock of an `Admin`. All methods are called on its event loop."""

from collections.abc import Callable
from typing import Protocol

from nokv.cluster.clients.coordinator import CoordinatorCalls
from nokv.cluster.clients.store import StoreCalls
from nokv.cluster.metaroot.client import RootCalls
from nokv.rpc.tls import Tls


class Network(Protocol):
    """Makes clients of the process at one address, which are cheap and need not be closed.

    A client never retries, because only a procedure knows which steps are safe to repeat. It raises failures as
    `nokv.errors`, and a certificate problem as `NotTrusted`.
    """

    def root(self, address: str, timeout_s: float) -> RootCalls: ...

    def coordinator(self, address: str, timeout_s: float) -> CoordinatorCalls: ...

    def store(self, address: str, timeout_s: float) -> StoreCalls: ...

    async def certificate_expiry_s(self, address: str, timeout_s: float) -> float | None:
        """Return the Unix time at which the server's certificate expires, or None if that is unknown."""
        ...

    def with_tls(self, tls: Tls | None) -> Network:
        """Return a network that connects with another certificate. Closing either one closes both."""
        ...

    def close(self) -> None:
        """Close the open connections. A later call opens a new one."""
        ...


class Clock(Protocol):
    """The time, and the two ways to let it pass."""

    def now_s(self) -> float:
        """Return a monotonic time."""
        ...

    def time_ms(self) -> int:
        """Return the Unix time."""
        ...

    async def sleep(self, seconds: float) -> None: ...

    async def offload[T](self, work: Callable[[], T], stop: Callable[[], None]) -> T:
        """Return the result of a blocking function, while other tasks go on.

        A cancellation calls `stop`, and then waits until the function has returned.
        """
        ...
