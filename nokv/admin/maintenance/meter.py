"""Measures how much of a copy has arrived at its targets, so that a command waits for as long as it advances."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Sequence

from nokv.cluster.clients.blocking import AdminClient
from nokv.errors import NoKVError
from nokv.rpc.tls import Tls

__all__ = ["CopyMeter", "ShowProgress"]

ShowProgress = Callable[[str, int, int], None]
"""Receives the name of some work, the bytes that are done, and the estimated total or 0. Any thread may call it."""

INTERVAL_S = 0.5
CALL_S = 1.0


class CopyMeter:
    """Follows a copy of `total_bytes` in all to the stores at `addresses`. Any thread may use it."""

    def __init__(self, addresses: Sequence[str], total_bytes: int, show: ShowProgress, tls: Tls | None) -> None:
        self._addresses = addresses
        self._total_bytes = total_bytes
        self._show = show
        self._tls = tls
        self._lock = threading.Lock()
        self._counters: dict[str, int] = {}  # the bytes of snapshots that each store had received when it last answered
        self._arrived = 0
        self._due = 0.0  # the time from which the stores may be asked again

    def arrived(self) -> int:
        """Return and show the bytes that have arrived since the first call. The stores are asked only now and then."""
        with self._lock:
            if time.monotonic() >= self._due:
                self._arrived += sum(map(self._arrived_at, self._addresses))
                self._due = time.monotonic() + INTERVAL_S
                self._show("replicated", self._arrived, self._total_bytes)
            return self._arrived

    def _arrived_at(self, address: str) -> int:
        """Return the bytes that one store has received since it was last asked."""
        try:
            with AdminClient(address, timeout_s=CALL_S, tls=self._tls) as store:
                counter: int = json.loads(store.stats().json)["transport"].get("snapshot_bytes_received", 0)
        except NoKVError:
            return 0  # The caller's own requests report a store that does not answer.
        before = self._counters.get(address, counter)
        self._counters[address] = counter
        return counter - before if counter >= before else counter  # A restart resets the counter.
