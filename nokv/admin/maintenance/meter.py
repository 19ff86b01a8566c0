"""Measures how much of a copy has arrived at its targets, so that a command waits for as long as it advances."""

import json
import math
from collections.abc import Sequence

from nokv.admin.core.admin import Admin
from nokv.errors import NoKVError

INTERVAL_S = 0.5
CALL_S = 1.0


class CopyMeter:
    """Follows a copy of `total_bytes` in all to the stores at `addresses`."""

    def __init__(self, admin: Admin, addresses: Sequence[str], total_bytes: int) -> None:
        self._admin = admin
        self._addresses = addresses
        self._total_bytes = total_bytes
        self._counters: dict[str, int] = {}  # the bytes of snapshots that each store had received when it last answered
        self._arrived = 0
        self._due = -math.inf  # the time from which the stores may be asked again

    async def arrived(self) -> int:
        """Return and show the bytes that have arrived since the first call. The stores are asked only now and then."""
        admin = self._admin
        if admin.now_s() >= self._due:
            self._arrived += sum(await admin.each(map(self._arrived_at, self._addresses)))
            self._due = admin.now_s() + INTERVAL_S
            admin.show("replicated", self._arrived, self._total_bytes)
        return self._arrived

    async def _arrived_at(self, address: str) -> int:
        """Return the bytes that one store has received since it was last asked."""
        try:
            stats = await self._admin.store(address, CALL_S).stats()
        except NoKVError:
            return 0  # The caller's own requests report a store that does not answer.
        counter: int = json.loads(stats.json)["transport"].get("snapshot_bytes_received", 0)
        before = self._counters.get(address, counter)
        self._counters[address] = counter
        return counter - before if counter >= before else counter  # A restart resets the counter.
