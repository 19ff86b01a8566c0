"""The commands that change regions survive an election, a follower that lags, and a change by a coordinator."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from types import SimpleNamespace

import pytest

from nokv.admin.core.admin import Admin
from nokv.admin.maintenance import leader, merge, move, split
from nokv.admin.maintenance.facts import Facts, StoreFacts
from nokv.admin.maintenance.leader import NoLeader
from nokv.cluster.clients.store import RegionStatus
from nokv.cluster.raftstore.plans.split import RegionSplit
from nokv.errors import Indeterminate, PreconditionFailed, Unavailable
from nokv.rpc.region import Peer, Region
from tests.support.admin import FakeAdminClock

WHOLE = Region(1, peers=(Peer(101, 1), Peer(201, 2), Peer(301, 3)))
LEFT, RIGHT = RegionSplit.of(WHOLE, b"m", 7).apply_to(WHOLE)


@dataclass
class ElectingCluster:
    """Three stores, whose addresses are their ids. Store 1 leads every region, and the routes name store 2."""

    regions: list[Region] = field(default_factory=lambda: [WHOLE])
    behind: dict[int, list[Region]] = field(default_factory=dict)
    """The regions of the stores that differ from the leader."""
    dead: set[int] = field(default_factory=set)
    electing_s: float = 0.0
    error: Exception | None = None
    """The next change takes effect, and then raises this."""
    changes: int = 0
    now_s: float = 0.0

    def run(self, procedure: Callable[..., object], *arguments: object) -> object:
        network = SimpleNamespace(store=lambda address, _timeout_s: FakeStoreAdmin(self, address), close=lambda: None)
        return Admin(network, FakeAdminClock(self.sleep), poll_s=1.0).run(procedure, *arguments)

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds

    def change(self, *regions: Region) -> None:
        self.regions, self.changes = list(regions), self.changes + 1
        error, self.error = self.error, None
        if error is not None:
            raise error

    async def gather(self, _admin: Admin) -> Facts:
        statuses = [await FakeStoreAdmin(self, "1").region_status(region.region_id) for region in self.regions]
        leaders = {status.region.region_id: status for status in statuses if status.is_leader}
        stores = {number: StoreFacts(number, str(number)) for number in (1, 2, 3, 4)}
        return Facts(0, stores=stores, regions=self.regions, leaders=leaders)

    async def route(self, _admin: Admin, key: bytes) -> tuple[Region, str]:
        return next(region for region in self.regions if region.contains(key)), "2"


@dataclass
class FakeStoreAdmin:
    cluster: ElectingCluster
    address: str

    async def hosted_regions(self) -> list[Region]:
        if int(self.address) in self.cluster.dead:
            raise Unavailable(f"no store answers at {self.address}")
        return self.cluster.behind.get(int(self.address), self.cluster.regions)

    async def region_status(self, region_id: int) -> RegionStatus:
        region = next((one for one in await self.hosted_regions() if one.region_id == region_id), None)
        mine = region and region.peer_on(int(self.address))
        if not mine:
            return RegionStatus(self.address, False, None, 0, 0, 0, "", 0, 0, 0, 0, (), "cluster")
        leads = region.peer_on(1).peer_id if self.cluster.now_s >= self.cluster.electing_s else 0
        return RegionStatus(self.address, True, region, mine.peer_id, leads, 1, "1", 6, 9, 9, 6, (), "cluster")

    async def split_region(self, region_id: int, key: bytes, _timeout_s: float) -> tuple[Region, Region]:
        self.cluster.change(LEFT, RIGHT)
        return LEFT, RIGHT

    async def merge_regions(self, target_id: int, source_id: int, _timeout_s: float) -> Region:
        self.cluster.change(WHOLE)
        return WHOLE

    async def remove_peer(self, region_id: int, peer_id: int, _timeout_s: float) -> None:
        self.cluster.change(WHOLE)

    promote = transfer_leader = None


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> ElectingCluster:
    made = ElectingCluster()
    for module in (split, merge):
        monkeypatch.setattr(module, "route_of", made.route)
    monkeypatch.setattr(move, "gather", made.gather)
    return made


def test_a_split_does_not_ask_a_lagging_follower_for_the_new_region(cluster: ElectingCluster) -> None:
    cluster.behind[2] = [WHOLE]
    assert cluster.run(split.split_region, b"m", 0)["child"]["id"] == RIGHT.region_id


@pytest.mark.parametrize("key", [b"m", b""])
def test_a_split_with_an_unknown_outcome_happens_once(cluster: ElectingCluster, key: bytes) -> None:
    cluster.error = Indeterminate("the leader has changed")
    assert cluster.run(split.split_region, key, 0)["split_key"] == b"m"
    assert cluster.changes == 1


def test_a_merge_with_an_unknown_outcome_happens_once(cluster: ElectingCluster) -> None:
    cluster.regions, cluster.error = [LEFT, RIGHT], Indeterminate("the leader has changed")
    assert cluster.run(merge.merge_regions, 1, RIGHT.region_id)["region"]["end_key"] == b""
    assert cluster.changes == 1


@pytest.mark.parametrize(
    "command",
    [
        pytest.param((split.split_region, b"", 0), id="split"),
        pytest.param((merge.merge_regions, 1, RIGHT.region_id), id="merge"),
        pytest.param((move.move_region, 1, {1, 2, 3}), id="move"),
        pytest.param((leader.leader_soon, "2", 1), id="status"),
    ],
)
def test_an_election_is_waited_for(cluster: ElectingCluster, command: tuple) -> None:
    cluster.regions, cluster.electing_s = [LEFT, RIGHT], 3.0
    cluster.run(*command)
    assert cluster.now_s == 3.0


def test_a_move_does_not_wait_long_for_a_region_without_a_majority(cluster: ElectingCluster) -> None:
    cluster.electing_s = float("inf")
    with pytest.raises(PreconditionFailed, match="no leader of region 1 answers"):
        cluster.run(move.move_region, 1, {1, 2, 3})
    assert cluster.now_s == move.ELECTION_S


def test_a_move_goes_on_if_a_coordinator_has_taken_its_step(cluster: ElectingCluster) -> None:
    cluster.regions = [replace(WHOLE, peers=(*WHOLE.peers, Peer(401, 4)))]
    cluster.error = PreconditionFailed("peer 401 is not a member of region 1")
    assert cluster.run(move.move_region, 1, {1, 2, 3}) == WHOLE


def test_a_step_that_is_refused_ends_a_move(cluster: ElectingCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(*_: object) -> None:
        raise PreconditionFailed("no majority would be left")

    cluster.regions = [replace(WHOLE, peers=(*WHOLE.peers, Peer(401, 4)))]
    monkeypatch.setattr(FakeStoreAdmin, "remove_peer", refuse)
    with pytest.raises(PreconditionFailed, match="no majority"):
        cluster.run(move.move_region, 1, {1, 2, 3})


def test_a_hint_at_a_lost_leader_means_that_an_election_is_due(cluster: ElectingCluster) -> None:
    cluster.behind[1] = []
    with pytest.raises(NoLeader, match="no longer hosts it"):
        cluster.run(leader.leader_status, "2", 1)
    cluster.dead = {1}
    with pytest.raises(NoLeader, match="no store answers at 1"):
        cluster.run(leader.leader_status, "2", 1)
    with pytest.raises(Unavailable) as caught:  # A wrong address is not worth waiting for.
        cluster.run(leader.leader_status, "1", 1)
    assert not isinstance(caught.value, NoLeader)
