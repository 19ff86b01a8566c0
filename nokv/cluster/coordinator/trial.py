"""Finds out whether spreading the leaders has paid off, and undoes it if it has not. Pure.

Spread leaders use more processors, but they also divide each batch of a client, and every store then syncs and sends
for itself. The outcome depends on the clients, so it is measured. Spreading has failed if the cluster serves fewer
operations with at least as much processor time. A load that has merely ended would have lowered both.

A *trial* runs from the first transfer (`moves`) until `judge`. If it has failed, `returns` says where the leaders go
back to, and spreading pauses.
"""

from collections.abc import Iterable
from typing import NamedTuple

from nokv.cluster.control import StoreReport

LOSS_MAX = 0.1
"""Spreading is kept if the rate has fallen by no more than this fraction."""
PAUSE_NS, PAUSE_NS_MAX = 600_000_000_000, 3_600_000_000_000
"""The pause after a failed trial. It doubles with each consecutive failure."""


class _Totals(NamedTuple):
    operations_per_s: int
    cpu_percent: int


class SpreadTrial:
    """Compares a cluster before and after a series of leader transfers."""

    def __init__(self) -> None:
        self.returns: dict[int, int] = {}
        """The store to which each leader of a failed trial must go back. The caller removes the entries."""
        self._origins: dict[int, int] = {}  # region -> the store that led it before; empty unless a trial runs
        self._before: _Totals | None = None  # at the start of the last trial; None if a store did not report them
        self._pause_ns = PAUSE_NS  # the pause that the next failure causes
        self._paused_until_ns = 0

    def allows_spreading(self, now_ns: int) -> bool:
        """Return False during the pause after a failed trial."""
        return now_ns >= self._paused_until_ns

    def moves(self, region_id: int, source: int, reports: Iterable[StoreReport]) -> None:
        """Note that a busy leader is about to leave `source`. The first one begins a trial."""
        if not self._origins:
            self._before = _totals(reports)
            self.returns.clear()
        self._origins.setdefault(region_id, source)

    def judge(self, reports: Iterable[StoreReport], now_ns: int) -> None:
        """End the trial, if there is one. Call this when the reports show the effect of the last transfer."""
        origins, self._origins = self._origins, {}
        before = self._before
        if not origins or before is None or (after := _totals(reports)) is None:
            return  # no trial was running, or there is nothing to compare

        is_slower = after.operations_per_s < (1 - LOSS_MAX) * before.operations_per_s
        if is_slower and after.cpu_percent >= before.cpu_percent:
            self.returns = origins
            self._paused_until_ns = now_ns + self._pause_ns
            self._pause_ns = min(2 * self._pause_ns, PAUSE_NS_MAX)
        else:
            self._pause_ns = PAUSE_NS


def _totals(reports: Iterable[StoreReport]) -> _Totals | None:
    """Add up the reports. Return None if a store has not measured its load yet."""
    operations_per_s = cpu_percent = 0
    for report in reports:
        if report.operations_per_s is None or report.cpu_percent is None:
            return None
        operations_per_s += report.operations_per_s
        cpu_percent += report.cpu_percent
    return _Totals(operations_per_s, cpu_percent)
