"""Measures the reads and writes per second of the regions that a store leads, and its use of the processor.

The queue of each region counts its requests, and the counts are sampled periodically. The reported
rates change only in steps, so a region under a steady load causes no new reports. Everything runs on one thread.
"""

from collections.abc import Callable
from typing import NamedTuple

from nokv.cluster.multiraft.host import MultiRaftHost
from nokv.cluster.raftstore.hosting.leaders import Leaders

SAMPLE_NS = 500_000_000
"""The use of the processor is measured over at least this time, however often heartbeats are sent."""
CHECK_TICKS = 20
"""The number of Raft ticks between two samples of the regions' counts."""
STEP = 10
"""The reported rate stays the same if the real rate differs from it by less than this, or by less than a quarter."""


class RegionLoad(NamedTuple):
    reads_per_s: int = 0
    writes_per_s: int = 0


IDLE = RegionLoad()


def rate_to_report(reported: int, rate: float) -> int:
    """Return the rate to report, given the measured `rate` and the rate `reported` that was reported last."""
    if not rate:
        return 0
    change = abs(rate - reported)
    return reported if change < STEP or 4 * change < reported else round(rate)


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
        self._reported: dict[int, RegionLoad] = {}
        self._sampled_ns = now_ns()
        self._activity = -1  # the host's count of group ticks and checked reads at the last sample
        self._ticks = 0

    def of(self, region_id: int) -> RegionLoad:
        """Return the load of a region as it is reported to the coordinators."""
        return self._reported.get(region_id, IDLE)

    def measured(self, region_id: int) -> RegionLoad:
        """Return the load of a region for an operator. It has no steps, and is 0 only if the region is unused."""
        return RegionLoad(*(max(round(rate), 1) if rate else 0 for rate in self._rates.get(region_id, IDLE)))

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
        """Take a sample. It costs nothing while all regions are quiet and none is read."""
        activity = self._host.group_ticks + self._host.checked_reads
        is_idle = activity == self._activity and not self._rates and not self._reported
        now_ns = self._now_ns()
        seconds = (now_ns - self._sampled_ns) / 1e9
        self._activity = activity
        self._sampled_ns = now_ns
        if not is_idle and seconds > 0:
            self._measure_rates(seconds)
            self._update_reported()

    def _measure_rates(self, seconds: float) -> None:
        """Update the smoothed rates from the requests of the last `seconds`."""
        counts, rates = {}, {}
        for peer in self._leaders.led():
            region_id = peer.region_id
            reads, writes = peer.requests.reads_taken, peer.requests.writes_taken
            counts[region_id] = (reads, writes)
            # A new leader begins at its present counts, because it may have answered reads as a follower.
            reads_before, writes_before = self._counts.get(region_id, (reads, writes))
            read_rate, write_rate = self._rates.get(region_id, (0.0, 0.0))
            read_rate = _smooth(read_rate, (reads - reads_before) / seconds)
            write_rate = _smooth(write_rate, (writes - writes_before) / seconds)
            if read_rate or write_rate:
                rates[region_id] = (read_rate, write_rate)
        self._counts, self._rates = counts, rates

    def _update_reported(self) -> None:
        """Let the reported loads follow the rates that have moved far enough, and count those changes."""
        reported = {}
        for region_id in self._reported.keys() | self._rates.keys():
            reads, writes = self._rates.get(region_id, (0.0, 0.0))
            old = self.of(region_id)
            load = RegionLoad(rate_to_report(old.reads_per_s, reads), rate_to_report(old.writes_per_s, writes))
            if load != old:
                self.changes += 1
            if load != IDLE:
                reported[region_id] = load
        self._reported = reported


class ProcessorUse:
    """Measures how busy the store's event loop is. `cpu_clock` returns its busy time (env/processor.py)."""

    def __init__(self, now_ns: Callable[[], int], cpu_clock: Callable[[], int]) -> None:
        self._now_ns = now_ns
        self._cpu_clock = cpu_clock
        self._sampled_ns = now_ns()
        self._used_ns = cpu_clock()
        self._percent = 0

    def percent(self) -> int:
        """Return the share of the time since the previous sample in which the loop was busy."""
        now_ns = self._now_ns()
        if now_ns - self._sampled_ns >= SAMPLE_NS:
            used_ns = self._cpu_clock()
            self._percent = min(100, 100 * (used_ns - self._used_ns) // (now_ns - self._sampled_ns))
            self._sampled_ns, self._used_ns = now_ns, used_ns
        return self._percent


def _smooth(before: float, now: float) -> float:
    """Return the mean of the previous and the current rate.

    Without new requests, a rate below 1 becomes 0, so an unused region turns idle.
    """
    rate = (before + max(now, 0.0)) / 2
    return rate if rate >= 1 or now > 0 else 0.0
