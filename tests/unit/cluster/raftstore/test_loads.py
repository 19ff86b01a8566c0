"""Tests of measuring a region's request rate, and of which changes in it are reported."""

from types import SimpleNamespace

import pytest

from nokv.cluster.raftstore.hosting.loads import CHECK_TICKS, IDLE, RegionLoad, RegionLoads, rate_to_report


@pytest.mark.parametrize(
    ("told", "rate", "expected"),
    [
        (0, 9.0, 0),  # too low to report
        (0, 10.4, 10),
        (1000, 1200.0, 1000),  # a change of less than a quarter
        (1000, 1260.0, 1260),
        (1000, 740.0, 740),
        (30, 22.0, 30),
        (8, 1.0, 8),
        (8, 0.0, 0),  # becoming idle is always reported
    ],
)
def test_what_is_told_of_a_rate(told: int, rate: float, expected: int) -> None:
    assert rate_to_report(told, rate) == expected


class LoadedStore:
    """A fake store with a clock and one region that it leads."""

    def __init__(self) -> None:
        self.ns = 0
        self.requests = SimpleNamespace(reads_taken=7_000, writes_taken=0)  # reads that it answered as a follower
        self.peers = [SimpleNamespace(region_id=1, requests=self.requests)]
        self.leaders = SimpleNamespace(led=lambda: self.peers)
        self.host = SimpleNamespace(group_ticks=0, checked_reads=0)  # a read does not wake its region
        self.loads = RegionLoads(self.leaders, self.host, self.now_ns)

    def now_ns(self) -> int:
        return self.ns

    def second(self, *, reads: int = 0, writes: int = 0) -> RegionLoad:
        self.ns += 1_000_000_000
        self.requests.reads_taken += reads
        self.requests.writes_taken += writes
        self.host.group_ticks += writes > 0
        self.host.checked_reads += reads
        for _ in range(CHECK_TICKS):
            self.loads.tick()
        return self.loads.of(1)


@pytest.mark.parametrize("rate", [1, 2, 9, 1_000])
def test_an_operator_sees_a_rate_without_steps(rate: int) -> None:
    store = LoadedStore()
    for _ in range(14):
        store.second(writes=rate)
    assert store.loads.measured(1) == RegionLoad(0, rate)
    for _ in range(12):
        store.second()
    assert store.loads.measured(1) == IDLE


def test_a_steady_load_is_told_and_then_no_news() -> None:
    store = LoadedStore()
    assert store.second() == IDLE and store.loads.changes == 0
    for _ in range(10):
        found = store.second(reads=1_000, writes=200)
    assert 750 < found.reads_per_s <= 1_000 and 150 < found.writes_per_s <= 200
    assert store.loads.busy(1_150) == {1} and store.loads.busy(1_201) == set()
    changes = store.loads.changes
    for extra in (50, -50, 100, -100):
        assert store.second(reads=1_000 + extra, writes=200) == found
    assert store.loads.changes == changes
    for _ in range(12):
        found = store.second()
    assert found == IDLE and store.loads.busy(0) == set()
    changes = store.loads.changes
    store.second()
    assert store.loads.changes == changes


def test_a_region_that_is_led_elsewhere_has_no_load_here() -> None:
    store = LoadedStore()
    for _ in range(5):
        store.second(writes=500)
    store.peers = []
    assert store.second() == IDLE and store.loads.busy(0) == set()
