"""Tracks the write leases, during which a store dates its writes with one timestamp. Pure.

To *date* a write is to give it its commit timestamp. A *recall* asks a store to end its lease early.

No client may get a timestamp while a store uses a lease. A client's request therefore recalls all leases, and waits
until each store has released its lease or the lease has expired. A recall costs about as much as a few timestamps, so a
store gets a lease only after it has asked several times without any client asking in between.

Writes under the leases of different stores get timestamps in no particular order. Readers cannot notice that, but a
watcher would, so no lease is granted while there is one.
"""

from collections.abc import Callable
from dataclasses import dataclass

WRITE_LEASE_MS = 20
"""The shortest lease, counted from the store's request. A store may ask for a longer one."""
LONG_LEASE_MS_MAX = 1_200
"""The longest lease that is granted."""
_WAIT_NS_PER_MS = 1_250_000
"""The coordinator waits 1.25 ms for each millisecond of a lease. The margin allows for a store whose clock is slow."""
WRITE_LEASE_WAIT_NS = WRITE_LEASE_MS * _WAIT_NS_PER_MS
"""The shortest lease blocks clients for this long if it is not released."""
LONG_LEASE_WAIT_NS = LONG_LEASE_MS_MAX * _WAIT_NS_PER_MS
REQUESTS_MIN = 4
"""The number of requests in a row that earns a store a lease."""


@dataclass(slots=True, eq=False)
class Lessee:
    """One stream from a store. `recall()` asks the store to release its lease, and the message may be lost."""

    recall: Callable[[], object]
    requests: int = 0
    """The number of its requests since a client last asked."""
    client_requests: int = 0
    """The value of `WriteLeases.client_requests` at its last request."""
    wanted_ms: int = 0
    """The lease that its last request has asked for."""
    recalled: bool = False
    """True from a recall until the release. No lease is granted meanwhile, so the release covers every lease."""


class WriteLeases:
    """The write leases that one coordinator has granted. Times are those of its monotonic clock."""

    def __init__(self) -> None:
        self.client_requests = 0
        """The number of calls of `recall`. A change tells `grant` that a client has asked in between."""
        self.clients_waiting = 0
        """The number of clients that wait for a timestamp. No lease is granted until they have it."""
        self._until_ns: dict[Lessee, int] = {}  # when each lease has certainly ended
        self._suspended_until_ns = 0

    def suspend(self, until_ns: int) -> None:
        """Grant no lease before this time."""
        self._suspended_until_ns = max(self._suspended_until_ns, until_ns)

    def grant(self, lessee: Lessee, now_ns: int, serving_ns: int = 0) -> int:
        """Return the lease in milliseconds, or 0, for the timestamp that was just allocated for this store.

        A successor waits only for leases of WRITE_LEASE_MS. A longer one therefore ends within `serving_ns`, the time
        for which this coordinator is sure to have no successor.
        """
        if lessee.client_requests != self.client_requests:  # a client has asked, so the count begins again
            lessee.client_requests, lessee.requests = self.client_requests, 0
        lessee.requests += 1
        has_earned_lease = lessee.requests >= REQUESTS_MIN and not lessee.recalled
        if not has_earned_lease or self.clients_waiting or now_ns < self._suspended_until_ns:
            return 0

        self._expire(now_ns)
        lease_ms = max(WRITE_LEASE_MS, min(lessee.wanted_ms, LONG_LEASE_MS_MAX, serving_ns // _WAIT_NS_PER_MS))
        self._until_ns[lessee] = max(self._until_ns.get(lessee, 0), now_ns + lease_ms * _WAIT_NS_PER_MS)
        return lease_ms

    def recall(self, now_ns: int) -> int:
        """Recall all leases because a client asks. Return when the last one expires, or 0 if there is none."""
        self.client_requests += 1
        if not self._until_ns:
            return 0
        self._expire(now_ns)
        for lessee in self._until_ns:
            if not lessee.recalled:
                lessee.recalled = True
                lessee.recall()
        return max(self._until_ns.values(), default=0)

    def release(self, lessee: Lessee) -> None:
        """Note that the store has answered a recall."""
        lessee.recalled = False
        self._until_ns.pop(lessee, None)

    def _expire(self, now_ns: int) -> None:
        self._until_ns = {lessee: until_ns for lessee, until_ns in self._until_ns.items() if until_ns > now_ns}
