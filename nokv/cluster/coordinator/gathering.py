"""Decides whether leaders spread over the stores or gather on few of them. Pure.

A store syncs, sends and confirms once for all the regions that it leads, so busy leaders cost least on one store. They
spread only when a store's processor is the limit. Three rules keep them from moving back and forth: saturation must
last for some seconds, leaders then stay spread for minutes, and gathering stops well below saturation.
"""

from collections.abc import Collection, Mapping

from nokv.cluster.coordinator.loads import Handover, Led, handover, voter_on

SATURATED_PERCENT = 80
SATURATED_NS = 5_000_000_000
"""A store is saturated when its event loop has been busy for SATURATED_PERCENT of this time (env/processor.py)."""
SPREAD_NS = 300_000_000_000
"""Leaders are kept spread for this long after a store was last saturated."""
GATHERED_PERCENT = 60
"""A store gets the leaders of other stores only while its expected use of the processor stays within this."""


class Saturation:
    """Follows the processor use that the stores report."""

    __slots__ = ("_high_since_ns", "_spread_until_ns")

    def __init__(self) -> None:
        self._high_since_ns: dict[int, int] = {}  # store -> since when all its reports have been high
        self._spread_until_ns = 0

    def report(self, store_id: int, cpu_percent: int, busy_regions: int, now_ns: int) -> None:
        """Note a heartbeat. A store with a single busy region has nothing to share, so it does not start a spread."""
        if cpu_percent < SATURATED_PERCENT or (busy_regions < 2 and not self.spreads(now_ns)):
            self._high_since_ns.pop(store_id, None)
            return
        high_since_ns = self._high_since_ns.setdefault(store_id, now_ns)
        if now_ns - high_since_ns >= SATURATED_NS:
            self._spread_until_ns = now_ns + SPREAD_NS

    def spreads(self, now_ns: int) -> bool:
        """Return True while leaders are to be spread, because a store has been saturated within SPREAD_NS."""
        return now_ns < self._spread_until_ns


def gather_steps(
    source: int, led: Collection[Led], loads: Mapping[int, int], cpu_percent: Mapping[int, int], limit: int
) -> list[Handover]:
    """Return up to `limit` transfers of the busy regions `led` from `source` to stores that have more load.

    `loads` and `cpu_percent` describe the stores that may take leaders. A region is expected to cost its new leader its
    share of the source's whole processor use. That is too much, because it includes the work of a follower.
    """
    steps: list[Handover] = []
    expected = {store_id: float(percent) for store_id, percent in cpu_percent.items()}
    # The targets are the stores with more load than the source, the busiest first.
    ranked = sorted(loads, key=lambda store_id: (-loads[store_id], store_id))
    targets = ranked[: ranked.index(source)]

    # Each region, the busiest first, goes to the first target that has a voter of it and can bear its cost.
    for busy in sorted(led, key=lambda busy: (-busy.load, busy.region.region_id)):
        cost = cpu_percent[source] * busy.load / loads[source]
        for target in targets:
            if len(steps) < limit and expected[target] + cost <= GATHERED_PERCENT and voter_on(busy.region, target):
                expected[target] += cost
                reason = f"store {target} leads more load, and uses only {cpu_percent[target]} % of its processor"
                steps.append(handover(busy.region, source, target, reason))
                break
    return steps
