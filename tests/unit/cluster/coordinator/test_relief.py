"""Placement by load, in a simulated world whose clients go as fast as the busiest store allows."""

import random
from collections import Counter
from dataclasses import dataclass, field, replace

import pytest

from nokv.cluster.control import LeaderReport, StoreReport
from nokv.cluster.raftstore.hosting.loads import rate_to_report
from nokv.rpc.region import Region
from tests import counts
from tests.counts import sampled
from tests.unit.cluster.coordinator.placement_world import MB, PlacementWorld

CAPACITY = 10_000
"""The operations per second of a store that does nothing but lead."""


@dataclass
class LoadedWorld(PlacementWorld):
    shares: dict[int, float] = field(default_factory=dict)  # region -> its share of the operations
    demand: float = 1e9
    follower_cost: float = 0.45
    batching: float = 0.0
    """Each further store with busy leaders adds this fraction to the cost of an operation."""
    rate: float = 0.0
    costs: Counter[int] = field(default_factory=Counter)
    measured: dict[tuple[int, int], float] = field(default_factory=dict)  # (region, leader) -> its smoothed rate
    told: dict[int, int] = field(default_factory=dict)

    def leading(self) -> int:
        return len({self.leaders[region_id] for region_id in self.shares})

    def second(self) -> None:
        self.costs, factor = Counter(), 1 + self.batching * (self.leading() - 1)
        for region_id, share in self.shares.items():
            for peer in self.view.truth.region(region_id).peers:
                leads = peer.store_id == self.leaders[region_id]
                self.costs[peer.store_id] += factor * share * (1 if leads else self.follower_cost)
        self.rate = min(self.demand, CAPACITY / max(self.costs.values()))
        self.measured = {
            led: 0.7 * self.measured.get(led, 0) + 0.3 * self.rate * self.shares[led[0]] * self.rng.uniform(0.8, 1.2)
            for led in self.leaders.items()
            if led[0] in self.shares
        }
        super().second()

    def with_load(self, report: StoreReport) -> StoreReport:
        store_id = report.store.store_id
        led = sum(rate for (_, leader), rate in self.measured.items() if leader == store_id)
        percent = 100 * self.rate * self.costs[store_id] / CAPACITY
        return replace(report, cpu_percent=round(percent), operations_per_s=round(led))

    def report(self, region: Region, store_id: int, now_ns: int) -> None:
        number = region.region_id
        load = self.told[number] = rate_to_report(self.told.get(number, 0), self.measured.get((number, store_id), 0))
        report = LeaderReport(region, region.peer_on(store_id), self.terms[number], 0, self.sizes[number], 1, 0, load)
        self.view.region_heartbeat(report, now_ns)
        self.scheduler.leader_reported(number, store_id, now_ns)

    def grow(self, stores: int) -> None:
        while len(self.stores) < stores:
            self.join()
            self.run(2)


def three_stores(regions: int = 1, seed: int = 0, **options) -> LoadedWorld:
    """Return a world in which store 1 leads all regions, which have equal loads."""
    world = LoadedWorld(random.Random(seed), **options)
    for _ in range(3):
        world.join()
    world.bootstrap(regions, 10 * MB)
    world.leaders = dict.fromkeys(world.leaders, 1)
    world.shares = dict.fromkeys(world.leaders, 1 / regions)
    return world


def test_a_single_saturated_region_is_left_alone() -> None:
    world = three_stores()
    world.grow(6)
    assert world.run(200) == 0


def test_a_short_peak_moves_no_data() -> None:
    world = two_small_busy_regions()
    moves = world.moves
    for world.demand, seconds in ((1e9, 10), (1_000, 30)):
        world.run(seconds)
    assert world.moves == moves


def two_small_busy_regions() -> LoadedWorld:
    world = three_stores(4)
    world.sizes = {1: MB, 2: MB, 3: 500 * MB, 4: 500 * MB}
    world.shares, world.demand = {1: 0.5, 2: 0.5}, 1_000
    for _ in range(3):
        world.join()
    world.run(100)
    assert len(world.costs) == 3
    return world


def test_small_busy_regions_move_although_the_bytes_are_even() -> None:
    world = two_small_busy_regions()
    world.demand = 1e9
    world.run(150)
    assert (len(world.costs), len(world.regions())) == (6, 4)


def test_replicas_stay_in_different_zones() -> None:
    world = three_stores(2, zones=("a", "b", "c"))
    world.zones = ("a",)
    world.grow(9)
    world.run(100)
    assert all({world.stores[store] for store in region.stores()} == {"a", "b", "c"} for region in world.regions())


def test_leaders_spread_although_a_copy_does_not_end() -> None:
    world = three_stores(2)
    world.grow(6)
    for _ in range(150):
        world.behind = dict.fromkeys(range(1_000, 1_010), 10)
        world.second()
    assert world.moves > 0 and world.leading() == 2


def test_leaders_stay_spread_where_that_pays() -> None:
    world = three_stores(6)
    world.run(100)
    assert world.leading() == 3 and world.rate > 1.5 * CAPACITY


def test_leaders_go_back_if_spreading_lowers_the_rate_and_try_less_and_less_often() -> None:
    world = three_stores(3, batching=0.8)
    assert world.run(40) == 4 and world.leading() == 1
    assert world.run(550) == 0
    assert world.run(80) == 4 and world.leading() == 1
    assert world.run(700) == 0


def test_a_load_that_ends_is_no_failure_of_spreading() -> None:
    world = three_stores(3)
    world.run(14)
    world.demand = 1_000
    assert world.run(60) == 0 and world.leading() == 3


@pytest.mark.long(ci=True)
@pytest.mark.counted
@pytest.mark.parametrize("seed", sampled(range(counts.count(4, 8, 400)), 4))
def test_any_cluster_that_triples_gets_faster_and_comes_to_rest(seed: int) -> None:
    rng = random.Random(seed)
    regions, zones = rng.choice((1, 2, 3, 5, 12)), rng.choice(((), ("a", "b", "c")))
    world = three_stores(regions, seed, follower_cost=rng.uniform(0.2, 0.7), zones=zones)
    weights = {region_id: rng.random() ** rng.choice((0, 1, 4)) for region_id in world.shares}
    world.shares = {region_id: weight / sum(weights.values()) for region_id, weight in weights.items()}
    world.run(60)
    before = world.rate
    world.grow(9)
    world.run(rng.randrange(100))
    world.forget()
    world.settle(900)
    assert world.rate >= min(1.4 * before, 0.75 * CAPACITY / max(world.shares.values()))  # One region has one leader.
    moves = world.moves
    world.run(300)
    assert world.moves == moves
