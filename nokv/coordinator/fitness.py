"""Decides when a coordinator lets its lease expire, because it can still renew it but serves badly. Pure.

That is the case if its process runs only for moments, or if it has lost contact with all stores. It steps aside only if
a store has reported a standby, and only once for each such report, so a single coordinator never does. Safety does not
depend on this.
"""

from __future__ import annotations

__all__ = ["CHECK_NS", "Fitness"]

CHECK_NS = 250_000_000
"""The interval at which the owner calls `check`."""
STALL_NS = 750_000_000
"""A check that comes this much too late is a stall. A store waits a second for a timestamp."""
STALLS_MAX = 3
"""Maximum number of consecutive stalls."""
STORES_SILENT_NS = 4_000_000_000


class Fitness:
    """All times are the coordinator's monotonic clock. `rest_ns` must be long enough for a standby to take over."""

    def __init__(self, now_ns: int, rest_ns: int) -> None:
        self._rest_ns = rest_ns
        self._checked_ns = now_ns
        self._stalls = 0
        self._silent_ns = 0  # how long this process has served without contact to a store
        self._has_standby = False
        self._rests_until_ns = 0

    def heard_store(self, *, standbys: int, missed_holder: bool) -> None:
        """Note the heartbeat of a store, which says who has answered its previous one."""
        self._has_standby = standbys > 0
        if not missed_holder:
            self._silent_ns = 0

    def check(self, now_ns: int, *, holds_lease: bool, serves: bool) -> str:
        """Return the reason if the coordinator begins to rest now, and otherwise ""."""
        passed_ns, self._checked_ns = now_ns - self._checked_ns, now_ns
        self._stalls = self._stalls + 1 if passed_ns > CHECK_NS + STALL_NS else 0
        self._silent_ns = self._silent_ns + min(passed_ns, CHECK_NS) if serves else 0
        if not (holds_lease and self._has_standby) or self.rests(now_ns):
            return ""
        if self._stalls < STALLS_MAX and self._silent_ns < STORES_SILENT_NS:
            return ""
        self._has_standby, self._rests_until_ns = False, now_ns + self._rest_ns
        return "its process keeps stalling" if self._stalls >= STALLS_MAX else "it has no contact with any store"

    def rests(self, now_ns: int) -> bool:
        """Return True while the coordinator must neither renew the lease nor ask for it."""
        return now_ns < self._rests_until_ns
