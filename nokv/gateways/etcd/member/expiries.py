"""Decides when the leader may expire leases: only while it could also renew them, and none whose renewal is waiting.

A leader can renew once it has applied an entry of its own term, and for as long as a majority confirms that term. It
therefore expires a lease only after a linearizable read that began when the lease's time was already up. If that read
was slow, renewals were held up too, so the leader waits as long again for them. A backlog thus delays expiries, but
does not prevent them.

The *lease clock* (`Leases.now_s`) is the time in which deadlines are counted. It stands still while there is no
leader. Fields that end in `_s` are on that clock, and those that end in `_ns` on the monotonic one.
"""

import math
from collections import Counter
from collections.abc import Callable
from functools import partial

from nokv.gateways.etcd.calls import Reply
from nokv.gateways.etcd.core.leases import Leases
from nokv.rpc.http2.status import RpcError

EXPIRIES_PER_TICK = 200


class Expiries:
    """Chooses the leases that the leader expires.

    `barrier(reply)` starts a linearizable read. `grace_s` is the longest wait for renewals that were held up."""

    def __init__(self, barrier: Callable[[Reply], None], clock_ns: Callable[[], int], grace_s: float) -> None:
        self._barrier = barrier
        self._clock_ns = clock_ns
        self._grace_ns = grace_s * 1e9
        self._renewing: Counter[int] = Counter()  # the number of waiting renewals of each lease
        self._terms = 0  # the number of calls of `begin_term`
        self._confirming = False  # a read is under way
        self._confirmed_s = -math.inf  # the lease clock at the start of the last successful read
        self._suspended_until_ns = math.inf  # no lease expires before this time, or before the first `begin_term`

    def begin_term(self) -> None:
        """Note that the first entry of a term is applied. Clients now get time to find a working member."""
        self._terms += 1
        self._confirmed_s = -math.inf
        self._suspended_until_ns = self._clock_ns() + self._grace_ns

    def hold(self, lease_id: int) -> None:
        """Keep a lease from expiring until `release`, because a renewal of it has arrived."""
        self._renewing[lease_id] += 1

    def release(self, leases: Leases, lease_id: int) -> None:
        """End a `hold`. Even if the renewal has failed, its client gets a full TTL to try again."""
        leases.spare(lease_id)
        self._renewing[lease_id] -= 1
        if not self._renewing[lease_id]:
            del self._renewing[lease_id]

    def due(self, leases: Leases) -> list[tuple[int, int]]:
        """Return the expiries to propose now. Only a leader that has applied an entry of its own term may call this.

        Each is a lease id and the index of the renewal that has run out."""
        if self._clock_ns() < self._suspended_until_ns:
            return []
        expiries = leases.due(EXPIRIES_PER_TICK, self._confirmed_s, self._renewing)
        # Further leases have run out since the last read, so they need a new one.
        if not self._confirming and leases.next_check_s <= leases.now_s:
            self._confirming = True
            self._barrier(partial(self._confirm, self._terms, leases.now_s, self._clock_ns()))
        return expiries

    def _confirm(self, terms: int, asked_s: float, asked_ns: int, response: bytes | RpcError) -> None:
        """Handle the end of a linearizable read. The first three arguments are from the time when it began."""
        self._confirming = False
        # A read from an earlier term proves nothing, and a snapshot may have restarted the lease clock since.
        if terms == self._terms and not isinstance(response, RpcError):
            self._confirmed_s = asked_s
        # Renewals were held up for as long as this read took, so they get that time again.
        now_ns = self._clock_ns()
        self._suspended_until_ns = max(self._suspended_until_ns, now_ns + min(now_ns - asked_ns, self._grace_ns))
