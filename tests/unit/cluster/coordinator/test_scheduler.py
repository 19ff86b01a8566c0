"""Leader balancing without real stores: which operations are proposed, and how they end."""

import random

import pytest

from nokv.cluster.control import LeaderReport, OperationOutcome, StoreReport
from nokv.cluster.coordinator.scheduler import Operation, Scheduler
from nokv.cluster.coordinator.view import ClusterView
from nokv.cluster.metaroot.events import (
    PeerRemovalPlanned,
    RegionBootstrapped,
    RegionTombstoned,
    RootEvent,
    StoreJoined,
    StoreLeft,
)
from nokv.rpc.region import Peer, PeerRole, Region, RegionEpoch, Store
from tests import counts
from tests.counts import sampled

SECOND = 1_000_000_000


class HeartbeatCluster:
    """A view with simulated heartbeats, which carries out the scheduler's operations on request."""

    def __init__(self, stores: int, regions: int, *, replicas: int = 3, **options: int) -> None:
        self.view = ClusterView()
        self.scheduler = Scheduler(**options)
        self.scheduler.begin(7)
        self.now = SECOND
        self.stores = range(1, stores + 1)
        self.index = 0
        self.truth(*(StoreJoined(Store(s, f"s:{s}")) for s in self.stores))
        for r in range(1, regions + 1):
            peers = tuple(Peer(r * 100 + s, s) for s in list(self.stores)[:replicas])
            self.truth(RegionBootstrapped(Region(r, b"%04d" % r, b"%04d" % (r + 1), RegionEpoch(), peers)))
        self.lead = dict.fromkeys(range(1, regions + 1), 1)
        self.loads: dict[int, int] = {}
        self.moved_ns: dict[int, int] = {}
        self.us_per_op: int | None = None
        self.term = 1
        self.report()

    def truth(self, *events: RootEvent) -> None:
        self.index += 1
        records = self.view.truth.copy().apply(events, term=1, index=self.index)
        self.view.advance(records)

    def store_report(self, store_id: int) -> StoreReport:
        """Without `us_per_op` the stores report no processor use, so leaders spread."""
        if self.us_per_op is None:
            return StoreReport(Store(store_id, ""))
        work = sum(load if self.lead[region] == store_id else load / 4 for region, load in self.loads.items())
        return StoreReport(Store(store_id, ""), cpu_percent=min(100, round(work * self.us_per_op / 10_000)))

    def heartbeat(self, store_id: int) -> list[Operation]:
        self.view.store_heartbeat(self.store_report(store_id), now_ns=self.now, now_ms=0)
        operations = self.scheduler.operations_for(store_id, self.view, self.now, 5_000)
        self.scheduler.check()
        return operations

    def report(self) -> None:
        for store in self.stores:
            self.view.store_heartbeat(self.store_report(store), now_ns=self.now, now_ms=0)
        for region_id, store in self.lead.items():
            region = self.view.truth.region(region_id)
            if region is not None:
                leader = region.peer_on(store)
                assert leader is not None
                settled = self.now - self.moved_ns.get(region_id, 0) > 6 * SECOND  # a new leader has to count first
                load = (self.loads.get(region_id, 0) if settled else 0, 0)
                self.view.region_heartbeat(LeaderReport(region, leader, self.term, 0, 0, 0, *load), self.now)
                self.scheduler.leader_reported(region_id, store, self.now)

    def carry_out(self, operations: list[Operation]) -> None:
        for operation in operations:
            self.lead[operation.region_id] = operation.target_store
            self.moved_ns[operation.region_id] = self.now
        self.term += 1
        self.report()

    def counts(self) -> list[int]:
        return [sum(store == s for store in self.lead.values()) for s in self.stores]


@pytest.mark.long(ci=True)
@pytest.mark.parametrize(("stores", "regions"), [(3, 9), (3, 10), (5, 101), (2, 1)])
def test_all_leaders_on_one_store_spread_to_within_one(stores: int, regions: int) -> None:
    cluster = HeartbeatCluster(stores, regions, replicas=stores)
    for _ in range(regions * 3):
        for store in cluster.stores:
            cluster.carry_out(cluster.heartbeat(store))
        cluster.now += SECOND
    assert max(cluster.counts()) - min(cluster.counts()) <= 1
    issued = cluster.scheduler.issued
    assert issued == cluster.scheduler.ended.get("done", 0)
    assert issued <= regions  # no leader moves twice
    for store in cluster.stores:  # balanced: nothing more to do
        cluster.now += 100 * SECOND
        cluster.report()
        assert cluster.heartbeat(store) == []


def test_bursts_and_what_is_under_way_are_bounded() -> None:
    cluster = HeartbeatCluster(3, 90, burst=4, pending_max=6)
    first = cluster.heartbeat(1)
    assert len(first) == 4
    assert cluster.heartbeat(1)[:4] == first  # sent again until it has ended
    assert len(cluster.heartbeat(1)) == 6
    assert len({o.operation_id for o in cluster.scheduler.pending}) == 6
    assert all(o.operation_id >> 32 == o.era == 7 for o in cluster.scheduler.pending)
    assert cluster.heartbeat(2) == [] == cluster.heartbeat(3)


def test_an_operation_ends_in_one_of_five_ways() -> None:
    cluster = HeartbeatCluster(3, 9, burst=1, deadline_ms=10_000, cooldown_ms=30_000)
    (one,) = cluster.heartbeat(1)
    assert one.deadline_ms == 15_000
    cluster.now += 10 * SECOND
    cluster.report()
    (again,) = cluster.heartbeat(1)  # It expired and is issued again with a new id.
    assert again.operation_id != one.operation_id
    assert cluster.scheduler.ended == {"expired": 1}
    reported = [OperationOutcome(again.operation_id, "applied"), OperationOutcome(1, "refused")]
    cluster.scheduler.outcomes_reported(reported, cluster.now)
    assert cluster.scheduler.pending == [again]
    cluster.scheduler.outcomes_reported([OperationOutcome(again.operation_id, "refused")], cluster.now)
    (third,) = cluster.heartbeat(1)
    assert third.region_id != again.region_id  # That region is in its cool-down.
    other = next(s for s in (2, 3) if s != third.target_store)
    cluster.lead[third.region_id] = other
    cluster.term += 1
    cluster.report()
    (fourth,) = cluster.heartbeat(1)
    cluster.truth(RegionTombstoned(cluster.view.truth.regions[fourth.region_id]))
    cluster.heartbeat(1)
    assert cluster.scheduler.ended == {"expired": 1, "refused": 1, "overtaken": 2}
    cluster.now += 31 * SECOND
    cluster.report()
    assert cluster.heartbeat(1)


def test_only_voters_on_living_stores_are_asked_to_lead() -> None:
    cluster = HeartbeatCluster(3, 6, burst=1)
    cluster.now += 30 * SECOND  # stores 2 and 3 fall silent
    assert cluster.heartbeat(1) == []
    cluster.heartbeat(2)
    (operation,) = cluster.heartbeat(1)
    assert operation.target_store == 2
    lonely = HeartbeatCluster(3, 0)
    for r in range(1, 5):
        learners = [Peer(r * 100 + s, s, PeerRole.LEARNER) for s in (2, 3)]
        region = Region(r, b"%d" % r, b"%d" % (r + 1), peers=(Peer(r * 100 + 1, 1), *learners))
        lonely.truth(RegionBootstrapped(region))
        lonely.lead[r] = 1
    lonely.report()
    assert lonely.heartbeat(1) == []


def test_a_leaving_store_hands_everything_over_and_gets_nothing() -> None:
    cluster = HeartbeatCluster(3, 6)
    for r, store in zip(range(1, 7), (1, 1, 2, 2, 3, 3), strict=True):
        cluster.lead[r] = store
    cluster.term += 1
    cluster.report()
    assert cluster.heartbeat(1) == []
    cluster.truth(StoreLeft(1))
    for _ in range(10):
        for store in cluster.stores:
            cluster.carry_out(cluster.heartbeat(store))
        cluster.now += SECOND
    assert cluster.counts() == [0, 3, 3]


def test_a_region_under_change_is_left_alone() -> None:
    cluster = HeartbeatCluster(3, 2)
    for region in list(cluster.view.truth.regions.values()):
        after = region.with_peers(region.peers[:2])
        cluster.truth(PeerRemovalPlanned(f"t{region.region_id}", region.peers[2], after))
    assert cluster.heartbeat(1) == []


def test_a_new_era_starts_from_nothing() -> None:
    cluster = HeartbeatCluster(3, 9)
    before = {o.operation_id for o in cluster.heartbeat(1)}
    cluster.scheduler.begin(8)
    assert cluster.scheduler.pending == []
    after = cluster.heartbeat(1)
    assert all(o.era == 8 and o.operation_id not in before for o in after)


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(5))
def test_random_placements_settle(seed: int) -> None:
    rng = random.Random(seed)
    cluster = HeartbeatCluster(4, 40, replicas=4)
    for region in cluster.lead:
        cluster.lead[region] = rng.choice(list(cluster.stores))
    cluster.term += 1
    cluster.report()
    for _ in range(60):
        for store in cluster.stores:
            operations = cluster.heartbeat(store)
            cluster.carry_out([o for o in operations if rng.random() < 0.7])  # the others are lost or refused
        cluster.now += 5 * SECOND
    assert max(cluster.counts()) - min(cluster.counts()) <= 1, f"seed {seed}"


def work(cluster: HeartbeatCluster) -> list[int]:
    return [sum(cluster.loads.get(r, 0) for r, s in cluster.lead.items() if s == store) for store in cluster.stores]


def settle(cluster: HeartbeatCluster, rounds: int) -> int:
    """Run `rounds` rounds of heartbeats, and return the number of leaders that moved."""
    before = cluster.scheduler.issued
    for _ in range(rounds):
        for store in cluster.stores:
            cluster.carry_out(cluster.heartbeat(store))
        cluster.now += 5 * SECOND
        cluster.report()
    return cluster.scheduler.issued - before


def test_busy_leaders_do_not_share_a_store() -> None:
    cluster = HeartbeatCluster(3, 6)
    cluster.lead = {1: 1, 2: 1, 3: 2, 4: 2, 5: 3, 6: 3}
    cluster.loads = {1: 4_000, 2: 4_000, 5: 10}
    cluster.term += 1
    cluster.report()
    assert cluster.heartbeat(1) == []  # the lease holder is new: loads may not be known yet
    settle(cluster, 20)
    assert (work(cluster), cluster.counts()) == ([4_000, 4_000, 10], [2, 2, 2])
    assert cluster.scheduler.issued == 2  # an exchange


def test_one_busy_region_stays_where_it_is() -> None:
    cluster = HeartbeatCluster(3, 4)
    cluster.lead = {1: 1, 2: 1, 3: 2, 4: 3}
    cluster.loads = {1: 9_000}
    cluster.term += 1
    cluster.report()
    assert settle(cluster, 50) == 0


def measured(regions: int, load: int, **options: int) -> HeartbeatCluster:
    """Return a cluster whose leaders are all on store 1, where 10,000 operations per second saturate the processor."""
    cluster = HeartbeatCluster(3, regions, **options)
    cluster.us_per_op = 100
    cluster.loads = dict.fromkeys(cluster.lead, load)
    cluster.report()
    return cluster


def test_leaders_stay_together_until_the_processor_is_the_limit_and_gather_again() -> None:
    cluster = measured(9, 800)
    assert settle(cluster, 100) == 0
    cluster.loads = dict.fromkeys(cluster.lead, 1_000)
    assert settle(cluster, 1) == 0, "a peak is not saturation"
    settle(cluster, 2)
    assert cluster.counts() == [3, 3, 3]
    settle(cluster, 100)
    assert settle(cluster, 200) == 0, "the same load moves nothing back and forth"
    assert min(cluster.counts()) >= 2

    cluster.loads = dict.fromkeys(cluster.lead, 200)
    settle(cluster, 40)
    assert sorted(cluster.counts()) == [0, 0, 9]
    assert settle(cluster, 100) == 0


def test_leaders_stay_spread_for_minutes_after_a_saturation() -> None:
    cluster = measured(9, 1_000)
    settle(cluster, 4)
    cluster.loads = dict.fromkeys(cluster.lead, 100)
    assert settle(cluster, 50) == 0 and cluster.counts() == [3, 3, 3]
    assert settle(cluster, 30) == 6


def test_idle_leaders_are_left_where_they_are() -> None:
    cluster = measured(6, 0)
    cluster.lead = {1: 1, 2: 1, 3: 1, 4: 1, 5: 2, 6: 3}
    cluster.loads = {1: 9_000}  # saturated, but with nothing to share
    cluster.term += 1
    cluster.report()
    assert settle(cluster, 100) == 0


def test_spreading_can_be_forced() -> None:
    cluster = measured(9, 100, spread_leaders=True)
    assert settle(cluster, 100) == 6 and cluster.counts() == [3, 3, 3]


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("seed", range(8))
def test_leaders_come_to_rest_under_any_steady_load(seed: int) -> None:
    rng = random.Random(seed)
    cluster = measured(12, 0)
    cluster.lead = {region: rng.choice(cluster.stores) for region in cluster.lead}
    cluster.loads = {region: rng.randrange(300 * (seed + 1)) for region in cluster.lead}
    cluster.term += 1
    settle(cluster, 200)
    assert settle(cluster, 130) == 0


@pytest.mark.long(ci=True)
@pytest.mark.counted
@pytest.mark.parametrize("seed", sampled(range(counts.count(10, 40, 400)), 10))
def test_random_loads_come_nearer_to_each_other_and_then_rest(seed: int) -> None:
    rng = random.Random(seed)
    stores = rng.randint(2, 5)
    cluster = HeartbeatCluster(stores, rng.randint(1, 30), replicas=stores)
    for region in cluster.lead:
        cluster.lead[region] = rng.choice(list(cluster.stores))
    cluster.term += 1
    cluster.report()
    settle(cluster, 40)
    cluster.loads = {region: int(10_000 * rng.random() ** 5) for region in cluster.lead if rng.random() < 0.7}
    cluster.report()
    before = work(cluster)
    settle(cluster, 400)
    after = work(cluster)
    assert sum(load * load for load in after) <= sum(load * load for load in before)
    assert max(cluster.counts()) - min(cluster.counts()) <= 1
    assert settle(cluster, 100) == 0, f"seed {seed}: {before} {after}"
