"""A model of a cluster for the tests of placement."""

import random
from dataclasses import dataclass, field

from nokv.cluster.control import LeaderReport, OperationOutcome, StoreReport
from nokv.cluster.coordinator.disks import Disk
from nokv.cluster.coordinator.scheduler import Operation, Scheduler
from nokv.cluster.coordinator.view import ClusterView
from nokv.cluster.metaroot.events import (
    ClusterNamed,
    RegionBootstrapped,
    RootEvent,
    StoreJoined,
)
from nokv.cluster.raftstore.plans import membership
from nokv.rpc.region import Peer, PeerRole, Region, RegionEpoch, Store

MB = 1_000_000


def region_of(text: str) -> Region:
    """`1 2 3l`: voters on stores 1 and 2, a learner on store 3. The peer on store N is peer 10 + N."""
    peers = [
        Peer(10 + int(word.rstrip("l")), int(word.rstrip("l")), PeerRole.LEARNER if "l" in word else PeerRole.VOTER)
        for word in text.split()
    ]
    return Region(7, peers=tuple(peers))


@dataclass
class PlacementWorld:
    """Stores and regions that usually obey the scheduler. Each step of the world is one second."""

    rng: random.Random
    wanted: int = 3
    zones: tuple[str, ...] = ()
    stores: dict[int, str] = field(default_factory=dict)  # id -> zone
    hosts: tuple[str, ...] = ("s",)
    disks: dict[int, int] = field(default_factory=dict)  # store -> the size of its disk, if it reports that
    dead: set[int] = field(default_factory=set)
    drains: set[int] = field(default_factory=set)
    sizes: dict[int, int] = field(default_factory=dict)
    leaders: dict[int, int] = field(default_factory=dict)
    behind: dict[int, int] = field(default_factory=dict)  # peer -> seconds until it has its data
    terms: dict[int, int] = field(default_factory=dict)
    outcomes: dict[int, list[OperationOutcome]] = field(default_factory=dict)
    now: int = 1
    era: int = 1
    index: int = 0
    peer_ids: int = 1_000
    moves: int = 0
    automatic: bool = True
    copy_s: tuple[int, int] = (1, 10)

    def __post_init__(self) -> None:
        self.view = ClusterView()
        self.truth(ClusterNamed.newest("c"))
        self.forget()

    def forget(self) -> None:
        """Hand the lease to a new coordinator, which has the same metadata but no heartbeats yet."""
        view = ClusterView()
        view.reset(self.view.truth.copy())
        self.view, self.era = view, self.era + 1
        self.scheduler = Scheduler(replicas=self.wanted * self.automatic, grace_ms=30_000)

    def truth(self, *events: RootEvent) -> None:
        self.index += 1
        self.view.advance(self.view.truth.copy().apply(events, term=1, index=self.index))

    def store(self, number: int) -> Store:
        return Store(number, f"{self.hosts[(number - 1) % len(self.hosts)]}:{number}")

    def disk(self, store_id: int) -> Disk:
        """Return the store's disk. A learner's data arrives all at once, at the end of its transfer."""
        if store_id not in self.disks:
            return Disk()
        used = sum(
            self.sizes[region.region_id]
            for region in self.regions()
            if (peer := region.peer_on(store_id)) is not None and peer.peer_id not in self.behind
        )
        return Disk(self.disks[store_id] - used, self.disks[store_id], used)

    def join(self) -> None:
        number = len(self.stores) + 1
        self.stores[number] = self.zones[number % len(self.zones)] if self.zones else ""
        self.truth(StoreJoined(self.store(number)))

    def bootstrap(self, count: int, size: int) -> None:
        for number in range(1, count + 1):
            homes = list(self.stores)[: self.wanted]
            peers = tuple(Peer(number * 10_000 + store, store) for store in homes)
            start = b"%06d" % number if number > 1 else b""
            end = b"%06d" % (number + 1) if number < count else b""
            self.truth(RegionBootstrapped(Region(number, start, end, RegionEpoch(), peers)))
            self.sizes[number] = int(size * self.rng.uniform(0.7, 1.3))
            self.leaders[number], self.terms[number] = self.rng.choice(homes), 1

    def regions(self) -> list[Region]:
        return list(self.view.truth.ranges.overlapping(b"", b""))

    def has_majority(self, region: Region, away: set[int]) -> bool:
        """Return True if a majority of the region's voters are not in `away`."""
        return region.has_majority(region.stores() - away)

    def kill(self) -> bool:
        living = [s for s in self.stores if s not in self.dead | self.drains]
        victim = self.rng.choice(living)
        away = self.dead | {victim}
        if len(living) <= self.wanted or not all(self.has_majority(region, away) for region in self.regions()):
            return False
        self.dead.add(victim)
        return True

    def second(self) -> None:
        self.now += 1
        now_ns = self.now * 1_000_000_000
        for region in self.regions():
            assert self.has_majority(region, self.dead), f"region {region.region_id} lost its majority"
            if self.leaders[region.region_id] not in region.voter_stores() - self.dead:
                voters = [p.store_id for p in region.peers if p.role is PeerRole.VOTER and p.store_id not in self.dead]
                self.leaders[region.region_id] = self.rng.choice(voters)
                self.terms[region.region_id] += 1
            if region.former_voters:
                self.change(region, membership.plan_swap_end(region, region.peers[0].peer_id))
        for store_id in self.stores:
            if store_id in self.dead:
                continue
            disk = self.disk(store_id)
            assert disk.free_bytes >= 0, f"the disk of store {store_id} is full"
            report = StoreReport(
                self.store(store_id),
                labels={"zone": self.stores[store_id]} if self.stores[store_id] else {},
                drains=store_id in self.drains,
                used_bytes=disk.used_bytes,
                disk_free_bytes=disk.free_bytes,
                disk_size_bytes=disk.size_bytes,
            )
            self.view.store_heartbeat(self.with_load(report), now_ns=now_ns, now_ms=0)
            for region in self.regions():
                if self.leaders[region.region_id] == store_id:
                    self.report(region, store_id, now_ns)
            self.scheduler.begin(self.era, now_ns)
            self.scheduler.outcomes_reported(self.outcomes.pop(store_id, []), now_ns)
            for operation in self.scheduler.operations_for(store_id, self.view, now_ns, 0):
                if self.rng.random() < 0.8:  # else the answer was lost
                    self.carry_out(operation, store_id)
        self.behind = {peer: left - 1 for peer, left in self.behind.items() if left > 1}

    def with_load(self, report: StoreReport) -> StoreReport:
        """Add the store's load to its report. This world has none."""
        return report

    def report(self, region: Region, store_id: int, now_ns: int) -> None:
        leader = region.peer_on(store_id)
        assert leader is not None
        size = (self.sizes[region.region_id], 1)
        term = self.terms[region.region_id]
        self.view.region_heartbeat(LeaderReport(region, leader, term, 0, *size), now_ns)
        self.scheduler.leader_reported(region.region_id, store_id, now_ns)

    def carry_out(self, operation: Operation, store_id: int) -> None:
        """Execute an operation as a store would, refusing anything that would cost the region its majority."""
        region = self.view.truth.region(operation.region_id)
        assert region is not None
        assert region.region_id in self.leaders
        if self.leaders[region.region_id] != store_id:
            outcome = OperationOutcome(operation.operation_id, "refused", "this store does not lead it")
            self.outcomes.setdefault(store_id, []).append(outcome)
            return
        there, target = region.peer_on(operation.target_store), operation.target_store
        if operation.kind == "transfer-leader":
            if there is not None and there.role is PeerRole.VOTER and target not in self.dead:
                self.leaders[region.region_id] = target
                self.terms[region.region_id] += 1
        elif operation.conf_version != region.epoch.conf_version:
            return
        elif operation.kind == "add-learner":
            if target not in self.dead:
                self.add_learner(region, target, operation.step.destination)
        elif operation.kind == "remove-peer":
            leader = region.peer_on(store_id)
            self.change(
                region, membership.plan_removal(region, operation.target_peer_id, leader_peer_id=leader.peer_id)
            )
        elif operation.kind == "promote":
            if there.peer_id not in self.behind:
                self.change(region, membership.plan_promotion(region, there.peer_id))
        elif not any(peer.peer_id in self.behind for peer in region.peers):
            self.change(region, membership.plan_swap(region, operation.step.destination, region.peers[0].peer_id))

    def add_learner(self, region: Region, store_id: int, destination: tuple[int, ...] = ()) -> None:
        self.peer_ids += 1
        self.moves += 1
        self.behind[self.peer_ids] = self.rng.randint(*self.copy_s)
        self.change(region, membership.plan_addition(region, Peer(self.peer_ids, store_id), "", destination))

    def change(self, region: Region, change: membership.MembershipChange) -> None:
        if self.has_majority(changed := change.apply_to(region), self.dead):
            self.truth(change.event(changed))

    def run(self, seconds: int) -> int:
        """Let time pass, and return the number of operations that the scheduler has issued in it."""
        issued = self.scheduler.issued
        for _ in range(seconds):
            self.second()
        return self.scheduler.issued - issued

    def loads(self) -> dict[int, int]:
        found = {store: 0 for store in self.stores if store not in self.dead | self.drains}
        for region in self.regions():
            for peer in region.peers:
                found[peer.store_id] += self.sizes[region.region_id]
        return found

    def settle(self, limit: int) -> None:
        """Run until the scheduler has issued no operation for 100 seconds."""
        quiet, issued = 0, self.scheduler.issued
        for _ in range(limit):
            self.second()
            quiet = quiet + 1 if self.scheduler.issued == issued and not self.scheduler.pending else 0
            issued = self.scheduler.issued
            if quiet >= 100:
                return
        raise AssertionError(f"not quiet after {limit} s: {self.scheduler.pending[:3]}")

    def check(self) -> None:
        staying = {store for store in self.stores if store not in self.dead | self.drains}
        for region in self.regions():
            homes = [peer.store_id for peer in region.peers]
            assert len(homes) == self.wanted, region
            assert set(homes) <= staying, region
            assert all(peer.role is PeerRole.VOTER for peer in region.peers), region
            zones = {self.stores[store] for store in staying}
            if self.zones:
                assert len({self.stores[store] for store in homes}) == min(self.wanted, len(zones)), region
        loads = self.loads()
        if not self.zones:  # else a zone with one store may have to hold everything
            assert max(loads.values()) <= 1.2 * min(loads.values()), loads
