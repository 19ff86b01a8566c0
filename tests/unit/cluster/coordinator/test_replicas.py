"""Automatic replica placement: a table of the rules for one region, and whole clusters in a simulated world."""

import random
from dataclasses import dataclass, field, replace

import pytest

from nokv.cluster.control import LeaderReport, StoreReport
from nokv.cluster.coordinator.disks import Disk
from nokv.cluster.coordinator.placement import Candidate, Move, balancing_move, needed_move
from nokv.cluster.coordinator.repairs import RepairRequest
from nokv.cluster.coordinator.replicas import DORMANT_NS
from nokv.cluster.coordinator.scheduler import Scheduler
from nokv.cluster.metaroot.events import (
    RegionPublished,
    StoreLeft,
    StoreLost,
    StoreStarted,
)
from nokv.rpc.region import EPOCH_JUMP, PeerRole, Region, RegionEpoch
from tests import counts
from tests.counts import sampled
from tests.unit.cluster.coordinator.placement_world import MB, PlacementWorld, region_of


def candidates_of(text: str) -> dict[int, Candidate]:
    """`1a100 2b50!`: store 1 in zone a with 100 MB, store 2 in zone b with 50 MB. `!` gone, `?` silent, `>` leaving."""
    candidates = {}
    for word in text.split():
        number, rest = int(word[0]), word[1:]
        zone = rest[0] if rest[:1].isalpha() else ""
        size = "".join(c for c in rest if c.isdigit()) or "0"
        candidates[number] = Candidate(
            number, zone, live=not set("!?") & set(rest), gone="!" in rest, leaves=">" in rest, load=int(size) * MB
        )
    return candidates


def stores_of(move: Move | None) -> str | None:
    return move and " ".join(map(str, sorted(move.stores)))


@pytest.mark.parametrize(
    ("members", "stores", "wanted"),
    [
        ("1 2 3", "1 2 3", None),
        ("1 2 3", "1 2 3 4", None),
        ("1 2 3", "1 2 3! 4", "1 2 4"),  # a store is gone
        ("1 2 3", "1 2 3? 4", None),  # silent, and may come back
        ("1 2 3", "1 2 3> 490 510", "1 2 5"),  # the emptiest takes over
        ("1 2 3", "1 2 3> 4> 5?", None),  # No store can take it.
        ("1 2 3", "1 2! 3> 4", "1 3 4"),
        ("1 2 3", "1> 2> 3> 4 5 6", "4 5 6"),
        ("1 2 3 4l", "1 2 3! 4", "1 2 4"),
        ("1 2 3 4", "1 2 3! 4", "1 2 4"),
        ("1 2 3 4", "150 260 370 410", "1 2 4"),  # the fullest
        ("1 2 3 4", "150 2? 370 410", "1 3 4"),
        ("1 2 3 4l", "1 2 3 4!", "1 2 3"),
        ("1 2 3 4l", "1 2 3 4?", "1 2 3"),
        ("1", "1 2 3", None),  # a promotion is still to begin
        ("1 2l", "1 2 3", None),
        ("1 2", "1 2 3", "1 2 3"),
        ("1 2 3", "1a10 2a90 3b 4c", "1 3 4"),  # one replica a zone
        ("1 2 3 4", "1a10 2a90 3b99 4c", "1 3 4"),
        ("1 2 3", "1a 2a 3b 4b", None),  # two zones for three replicas
        ("1 2 3", "1a 2b 3c> 4a0 5c90", "1 2 5"),
    ],
)
def test_the_stores_that_a_region_needs(members: str, stores: str, wanted: str | None) -> None:
    assert stores_of(needed_move(region_of(members), candidates_of(stores), 3)) == wanted


@pytest.mark.parametrize(
    ("members", "stores", "settled", "abandoned", "acts"),
    [
        ("1 2 3l", "1 2 3", True, False, False),  # `nokv migrate expand` is on its way to three
        ("1 2", "1 2 3", True, False, False),
        ("1 2", "1 2 3", True, True, True),
        ("1 2 3 4l", "1 2 3 4", False, False, False),  # An operator has just added it.
        ("1 2 3 4", "1 2 3 4", False, False, False),
        ("1 2 3 4", "1 2 3 4", True, False, True),
        ("1 2 3", "1 2 3! 4", False, False, True),
    ],
)
def test_a_person_who_types_commands_is_left_alone(
    members: str, stores: str, settled: bool, abandoned: bool, acts: bool
) -> None:
    candidates = candidates_of(stores)
    move = needed_move(region_of(members), candidates, 3, settled=settled, abandoned=abandoned)
    assert (move is not None) is acts


@pytest.mark.parametrize(
    ("stores", "move"),
    [
        ("190 290 390 40", (1, 4)),
        ("1100 290 390 40", (1, 4)),
        ("115 220 320 410", None),  # the way back would be as good
        ("190 290 390 480", None),
        ("190 290 390 4>", None),
        ("190 290 390 4?", None),
        ("1a50 2b90 3c70 4a0", (1, 4)),  # only within its zone
    ],
)
def test_a_move_brings_two_stores_nearer_to_each_other(stores: str, move: tuple[int, int] | None) -> None:
    found = balancing_move(region_of("1 2 3"), 10 * MB, candidates_of(stores), 0)
    assert (found and tuple(sorted(found.stores ^ {1, 2, 3}))) == move


ROOMY, TIGHT, FULL = (Disk(free * MB, 10_000 * MB) for free in (9_000, 600, 200))


@pytest.mark.parametrize(
    ("members", "disks", "wanted"),
    [
        ("1 2 3", {3: FULL}, "1 2 4"),
        ("1 2 3", {3: FULL, 4: TIGHT}, None),  # The region would nearly fill store 4 too.
        ("1 2 3", {3: TIGHT}, None),
        ("1 2 3 4l", {3: FULL}, "1 2 4"),
        ("1 2 3 4", {2: FULL}, "1 3 4"),
        ("1 2 3 4l", {4: FULL}, "1 2 3"),
        ("1 2 3 4l", {4: Disk(300 * MB, 10_000 * MB)}, "1 2 3"),  # Store 4 refuses the snapshot.
    ],
)
def test_replicas_leave_full_disks_and_go_only_where_they_fit(members, disks, wanted):
    candidates = {number: Candidate(number, disk=disks.get(number, ROOMY)) for number in (1, 2, 3, 4)}
    found = needed_move(region_of(members), candidates, 3, weight=100 * MB)
    assert stores_of(found) == wanted


@pytest.mark.parametrize(
    ("hosts", "zones", "wanted"),
    [
        ("aabc", "    ", "2 3 4"),
        ("aabb", "    ", None),
        ("aaaa", "    ", None),
        ("aaaa", "xxyz", "2 3 4"),  # Labels count, also on one machine.
        ("aabc", "xxyy", "2 3 4"),  # Where zones must be shared, machines need not be.
        ("aabc", "xyzx", "2 3 4"),
    ],
)
def test_the_machine_is_the_default_zone(hosts, zones, wanted):
    candidates = {
        number: Candidate(number, zone.strip(), host=host)
        for number, (host, zone) in enumerate(zip(hosts, zones, strict=True), 1)
    }
    found = needed_move(region_of("1 2 3"), candidates, 3)
    assert stores_of(found) == wanted


def test_a_recovered_region_gets_replicas_again():
    recovered = replace(region_of("1"), epoch=RegionEpoch(1_005, 1))
    assert stores_of(needed_move(recovered, candidates_of("1 2 3"), 3)) == "1 2 3"


# -- whole clusters ---------------------------------------------------------------------------------------------------


@pytest.mark.long(ci=True)
@pytest.mark.counted
@pytest.mark.parametrize("seed", sampled(range(counts.count(4, 12, 120)), 4))
def test_a_cluster_comes_to_rest_with_everything_in_its_place(seed: int) -> None:
    """Stores join, die and drain, data grows, coordinators are replaced, and messages are lost."""
    rng = random.Random(seed)
    world = PlacementWorld(rng, wanted=rng.choice([3, 3, 5]), zones=() if seed % 3 else ("a", "b", "c", "d", "e"))
    for _ in range(world.wanted):
        world.join()
    world.bootstrap(rng.randint(40, 60), 60 * MB)
    events = 0
    for _ in range(rng.randint(3, 6)):
        event = rng.choice(["join", "join", "kill", "drain", "undo", "grow", "forget"])
        if event == "join":
            world.join()
        elif event == "kill":
            world.kill()
        elif event == "drain" and len(world.stores) - len(world.dead | world.drains) > world.wanted:
            world.drains.add(rng.choice([s for s in world.stores if s not in world.dead | world.drains]))
        elif event == "undo" and world.drains:
            world.drains.pop()
        elif event == "grow":
            for region_id in world.sizes:
                world.sizes[region_id] = int(world.sizes[region_id] * rng.uniform(1.0, 1.3))
        elif event == "forget":
            world.forget()
        events += 1
        for _ in range(rng.randint(0, 200)):
            world.second()
    world.settle(4_000)
    world.check()
    assert world.moves <= (events + 1) * world.wanted * len(world.sizes)


@pytest.mark.long(ci=True)
def test_a_fourth_store_gets_its_share_and_no_replica_moves_twice() -> None:
    world = PlacementWorld(random.Random(1))
    for _ in range(3):
        world.join()
    world.bootstrap(40, 60 * MB)
    world.settle(1_000)
    assert world.moves == 0
    world.join()
    world.settle(2_000)
    world.check()
    assert world.moves <= 32  # 30 of 120 replicas are its share
    assert world.scheduler.ended.keys() <= {"done", "expired", "overtaken"}  # A swap may move the leader.


@pytest.mark.sample(1)
@pytest.mark.parametrize("zones", [(), ("a", "b", "c")])
def test_small_idle_neighbours_come_together_and_stay(zones: tuple[str, ...]) -> None:
    def homes() -> set[frozenset[int]]:
        return {frozenset(peer.store_id for peer in region.peers) for region in world.regions()}

    world = PlacementWorld(random.Random(1), zones=zones)
    for _ in range(6):
        world.join()
    world.bootstrap(8, MB)
    world.settle(1_000)
    assert len(homes()) > 1
    world.now += DORMANT_NS // 1_000_000_000
    world.settle(1_000)
    (stores,) = homes()
    assert not zones or {world.stores[store] for store in stores} == set(zones)


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(3))
def test_a_small_disk_takes_what_fits_and_gives_it_away_when_the_data_grows(seed):
    rng = random.Random(seed)
    world = PlacementWorld(rng)
    for _ in range(3):
        world.join()
    world.bootstrap(20, 100 * MB)
    world.disks[4] = rng.randrange(900, 1_400) * MB
    world.join()
    world.settle(1_000)
    assert world.disk(4).used_bytes > 0
    assert not world.disk(4).nearly_full
    for _ in range(40):
        world.sizes = {region_id: int(size * 1.04) for region_id, size in world.sizes.items()}
        for _ in range(5):
            world.second()
    world.settle(1_000)
    assert not world.disk(4).nearly_full
    assert all(len(region.peers) == 3 for region in world.regions())


@pytest.mark.sample(1)
@pytest.mark.parametrize("hosts", ["aab", "aabbcc"])
def test_stores_that_share_machines_are_spread_and_still_balanced(hosts):
    world = PlacementWorld(random.Random(1), hosts=tuple(hosts))
    for _ in range(6):
        world.join()
    world.bootstrap(20, 60 * MB)
    world.settle(2_000)
    for region in world.regions():
        assert {world.store(peer.store_id).address[0] for peer in region.peers} == set(hosts)
    loads = world.loads()
    assert min(loads.values()) > 0.6 * max(loads.values()), loads


def test_a_store_that_has_left_in_the_truth_is_emptied_too() -> None:
    world = PlacementWorld(random.Random(2))
    for _ in range(4):
        world.join()
    world.bootstrap(10, 60 * MB)
    world.truth(StoreLeft(1))
    world.drains.add(1)
    world.settle(2_000)
    assert all(region.peer_on(1) is None for region in world.regions())


def test_a_lost_store_is_replaced_without_a_grace_period() -> None:
    world = PlacementWorld(random.Random(2))
    world.scheduler = Scheduler(replicas=3, grace_ms=3_600_000)
    for _ in range(4):
        world.join()
    world.bootstrap(2, 60 * MB)
    world.dead.add(1)
    world.truth(StoreStarted(1, 1, "token", world.store(1).address), StoreLost(1, 2))
    world.settle(500)
    assert all({peer.store_id for peer in region.peers} == {2, 3, 4} for region in world.regions())


def test_a_recovered_region_is_replicated_at_once_when_the_lost_stores_have_returned() -> None:
    world = PlacementWorld(random.Random(2))
    world.scheduler = Scheduler(replicas=3, grace_ms=3_600_000)
    for _ in range(3):
        world.join()
    world.bootstrap(1, 60 * MB)
    (region,) = world.regions()
    epoch = RegionEpoch(1 + EPOCH_JUMP, 1 + EPOCH_JUMP)
    world.truth(RegionPublished(replace(region, peers=region.peers[:1], epoch=epoch)))
    for number in (2, 3):
        address = world.store(number).address
        world.truth(StoreStarted(number, 1, "old", address), StoreLost(number, 2))
        world.truth(StoreStarted(number, 3, "new", address))
    world.settle(500)
    assert world.regions()[0].voter_stores() == {1, 2, 3}


def manual_world() -> PlacementWorld:
    """Return a world with one region on three of five stores, whose coordinator runs without `--replicas`."""
    world = PlacementWorld(random.Random(1), automatic=False, copy_s=(20, 20))
    for _ in range(5):
        world.join()
    world.bootstrap(1, 60 * MB)
    return world


def roles(world: PlacementWorld) -> str:
    (region,) = world.regions()
    return " ".join(sorted(f"{peer.store_id}{'l' * (peer.role is PeerRole.LEARNER)}" for peer in region.peers))


def test_a_repair_begins_without_the_pause_of_an_idle_planner() -> None:
    for idle_s in range(10, 14):
        world = manual_world()
        world.run(idle_s)
        world.scheduler.request_repair("its own", RepairRequest(4), world.now * 10**9)
        assert world.run(1)


def test_two_repairs_keep_their_own_successors() -> None:
    world = manual_world()
    world.join()
    world.run(1)
    world.scheduler.request_repair("another", RepairRequest(3, successor=4, leaving=5), world.now * 10**9)
    world.scheduler.request_repair("its own", RepairRequest(3, successor=6, leaving=3), world.now * 10**9)
    world.scheduler.request_repair("a finished one", None, world.now * 10**9)
    world.truth(StoreLeft(3))
    world.run(100)
    assert roles(world) == "1 2 6"


def test_placement_pauses_until_each_owner_has_ended_its_pause_or_died() -> None:
    world = PlacementWorld(random.Random(1))
    for _ in range(3):
        world.join()
    world.bootstrap(8, 60 * MB)
    world.run(1)
    world.join()
    for _ in range(20):
        world.scheduler.pause_placement("one", world.now * 10**9, is_paused=True)
        world.scheduler.pause_placement("another", world.now * 10**9, is_paused=False)
        world.scheduler.request_repair("another", None, world.now * 10**9)
        world.run(10)
    assert world.moves == 0
    world.run(100)
    assert world.moves > 0


@pytest.mark.parametrize("forgets", [False, True])
@pytest.mark.parametrize(("dead", "result"), [(set(), "1 2 4"), ({4}, "1 2 3")])
def test_the_move_of_an_undone_drain_is_finished_or_taken_back(forgets, dead, result) -> None:
    world = manual_world()
    world.copy_s = (1_000, 1_000) if dead else world.copy_s
    world.drains.add(3)
    world.run(10)
    assert roles(world) == "1 2 3 4l"
    world.drains, world.dead = set(), dead
    if forgets:
        world.forget()
    world.run(60)
    assert roles(world) == result


@pytest.mark.parametrize(("destination", "result"), [((3, 4, 5), "3 4 5"), ((3, 4, 9), "1 2 3"), ((), "1 2 3 4l")])
def test_an_interrupted_move_ends_and_the_learner_of_an_expansion_is_left_alone(destination, result) -> None:
    world = manual_world()
    world.add_learner(world.regions()[0], 4, destination)
    world.run(60)
    assert roles(world) == result


@dataclass
class LargeWorld(PlacementWorld):
    """A world of large regions, whose copies and measurements take long, and whose replicas differ in size."""

    copy_s: tuple[int, int] = (10, 40)
    measure_s: int = 40
    spread: float = 0.1
    measured_at: dict[tuple[int, int], int] = field(default_factory=dict)  # by (region, term)
    targets: list[int] = field(default_factory=list)

    def report(self, region: Region, store_id: int, now_ns: int) -> None:
        number, term = region.region_id, self.terms[region.region_id]
        unmeasured = self.now < self.measured_at.setdefault(
            (number, term), self.now + self.rng.randint(0, self.measure_s)
        )
        factor = 1 + self.spread * ((number + store_id) % 3 - 1)
        size = (0, 0) if unmeasured else (int(self.sizes[number] * factor), 1)
        report = LeaderReport(region, region.peer_on(store_id), term, 0, *size, unmeasured=unmeasured)
        self.view.region_heartbeat(report, now_ns)
        self.scheduler.leader_reported(number, store_id, now_ns)

    def with_load(self, report: StoreReport) -> StoreReport:
        return replace(report, cpu_percent=10)

    def add_learner(self, region: Region, store_id: int, destination: tuple[int, ...] = ()) -> None:
        self.targets.append(store_id)
        super().add_learner(region, store_id, destination)


@pytest.mark.counted
@pytest.mark.parametrize("seed", sampled(range(counts.count(4, 8, 200)), 4))
def test_the_balancer_takes_no_move_of_a_large_region_back(seed: int) -> None:
    world = LargeWorld(random.Random(seed))
    for _ in range(3):
        world.join()
    world.bootstrap(20, 0)
    world.sizes = {number: world.rng.randint(100, 512) * MB for number in world.sizes}
    world.run(seed % 2 * 50)  # Without this pause, the regions are as unmeasured as after a split.
    world.join()
    world.settle(2_000)
    assert set(world.targets) == {4}
    assert max(world.loads().values()) <= 1.25 * min(world.loads().values())
