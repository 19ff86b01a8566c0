"""Measures the reads and writes per second of the regions that a store leads, and its use of the processor.

The queue of each region counts its requests, and the counts are sampled periodically. The reported
rates change only in steps, so a region under a steady load causes no new reports. Everything runs on one thread.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from nokv.multiraft.host import MultiRaftHost
from nokv.raftstore.hosting.leaders import Leaders

__all__ = ["IDLE", "ProcessorUse", "RegionLoad", "RegionLoads", "told_rate"]

SAMPLE_NS = 500_000_000
"""The use of the processor is measured over at least this time, however often heartbeats are sent."""
CHECK_TICKS = 20
STEP = 10
"""The reported rate stays the same if the real rate differs from it by less than this, or by less than a quarter."""


class RegionLoad(NamedTuple):
    reads_per_s: int = 0
    writes_per_s: int = 0


IDLE = RegionLoad()


def told_rate(told: int, rate: float) -> int:
    """Return the rate to report, given the measured `rate` and the rate `told` that was reported last."""
    if not rate:
        return 0
    change = abs(rate - told)
    return told if change < STEP or 4 * change < told else round(rate)


class RegionLoads:
    """The load of each region that a store leads. Call `tick` once per Raft tick."""

    def __init__(self, leaders: Leaders, host: MultiRaftHost, now_ns: Callable[[], int]) -> None:
        self.changes = 0
        """A counter that increases whenever the reported load of a region changes."""
        self._leaders = leaders
        self._host = host
        self._now_ns = now_ns
        self._counts: dict[int, tuple[int, int]] = {}  # region -> (reads, writes) at the last sample
        self._rates: dict[int, tuple[float, float]] = {}  # smoothed rates of the regions that are not idle
        self._told: dict[int, RegionLoad] = {}
        self._looked_ns = now_ns()
        self._awake = -1  # the host's activity at the last sample
        self._ticks = 0

    def of(self, region_id: int) -> RegionLoad:
        """Return the load of a region as it is reported to the coordinators."""
        return self._told.get(region_id, IDLE)

    def total(self) -> int:
        """Return the operations per second of all regions together. Unlike `of`, this does not change in steps."""
        return round(sum(map(sum, self._rates.values())))

    def busy(self, above: float) -> set[int]:
        """Return the ids of the regions with more than `above` operations per second."""
        return {region_id for region_id, rates in self._rates.items() if sum(rates) > above}

    def tick(self) -> None:
        self._ticks += 1
        if self._ticks % CHECK_TICKS == 0:
            self._check()

    def _check(self) -> None:
        host = self._host
        awake, before_awake = host.group_ticks + host.checked_reads, self._awake
        self._awake = awake
        if awake == before_awake and not self._rates and not self._told:
            self._looked_ns = self._now_ns()
            return  # all regions are hibernated, and none was read
        now_ns = self._now_ns()
        seconds, self._looked_ns = (now_ns - self._looked_ns) / 1e9, now_ns
        if seconds <= 0:
            return
        counts, rates = {}, {}
        for peer in self._leaders.led():
            region_id, requests = peer.region_id, peer.requests
            count = counts[region_id] = (requests.reads_taken, requests.writes_taken)
            before = self._counts.get(region_id, count)  # a new leader may have answered reads as a follower
            known = self._rates.get(region_id)
            if count == before and known is None:
                continue
            reads, writes = known or (0.0, 0.0)
            reads = _smooth(reads, (count[0] - before[0]) / seconds)
            writes = _smooth(writes, (count[1] - before[1]) / seconds)
            if reads or writes:
                rates[region_id] = (reads, writes)
        self._counts, self._rates = counts, rates
        told = {}
        for region_id in self._told.keys() | rates.keys():
            reads, writes = rates.get(region_id, (0.0, 0.0))
            old = self.of(region_id)
            load = RegionLoad(told_rate(old.reads_per_s, reads), told_rate(old.writes_per_s, writes))
            self.changes += load != old
            if load != IDLE:
                told[region_id] = load
        self._told = told


class ProcessorUse:
    """Measures how busy the store's event loop is. `cpu_clock` returns its busy time (env/processor.py)."""

    def __init__(self, now_ns: Callable[[], int], cpu_clock: Callable[[], int]) -> None:
        self._now_ns = now_ns
        self._cpu_clock = cpu_clock
        self._sample = (now_ns(), cpu_clock())
        self._percent = 0

    def percent(self) -> int:
        """Return the share of the time since the previous sample in which the loop was busy."""
        now_ns, (sampled_ns, used_ns) = self._now_ns(), self._sample
        if now_ns - sampled_ns >= SAMPLE_NS:
            self._sample = (now_ns, self._cpu_clock())
            self._percent = min(100, 100 * (self._sample[1] - used_ns) // (now_ns - sampled_ns))
        return self._percent


def _smooth(before: float, now: float) -> float:
    """Return the mean of the previous and the current rate.

    A rate below 1 becomes 0, so an unused region turns idle.
    """
    rate = (before + max(now, 0.0)) / 2
    return rate if rate >= 1 else 0.0
