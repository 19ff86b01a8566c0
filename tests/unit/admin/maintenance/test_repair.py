"""The stores that `nokv store replace` and `nokv region replicate` choose for each region."""

from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from nokv.admin.core.admin import Admin
from nokv.admin.core.state import ClusterState
from nokv.admin.maintenance.facts import Facts, StoreFacts
from nokv.admin.maintenance.repair import IDLE_S, Goal, assess, default_replicas, repair
from nokv.cluster.coordinator.disks import Disk
from nokv.cluster.coordinator.placement import Candidate, needed_move
from nokv.cluster.coordinator.repairs import RepairRequest
from nokv.cluster.coordinator.view import Route
from nokv.errors import DeadlineExceeded, PreconditionFailed
from nokv.pb.coordinator_pb2 import CoordinatorStatusResponse, StoreView
from nokv.rpc.region import EPOCH_JUMP, Region, RegionEpoch
from tests.support.admin import FakeAdminClock
from tests.unit.cluster.coordinator.placement_world import region_of

MB = 1_000_000
SIZE = 100 * MB
ROOMY = Disk(9_000 * MB, 10_000 * MB)


def plan(members, goal, running, *, disks=None, emptied=None):
    """Repair regions with these members among the stores 1 to 6. Return the changed ones, and the first obstacle."""
    regions = [Region(number, peers=region_of(text).peers) for number, text in enumerate(members, 1)]
    state = ClusterState("c:1", CoordinatorStatusResponse(), {}, [Route(one, None, (), (SIZE, 1)) for one in regions])
    candidates = {}
    for number in range(1, 7):
        disk = (disks or {}).get(number, ROOMY)
        candidates[number] = Candidate(number, live=number in running, leaves=number == goal.leaving, disk=disk)
        state.stores[number] = StoreView(
            store={"store_id": number, "address": f"host-{number}:1"},
            liveness="up" if number in running else "down",
            last_heartbeat_ms=1,
            stats={"disk_free_bytes": disk.free_bytes, "disk_size_bytes": disk.size_bytes},
        )
    for region in regions if emptied else ():
        state.stores[emptied].problems.add(region_id=region.region_id, peer_id=region.peer_on(emptied).peer_id)
    request = RepairRequest(goal.replicas or default_replicas(state, goal.leaving), goal.successor)
    progress = assess(state, goal.leaving, request)
    moves = {one.region.region_id: stores_after(one.region, candidates, request) for one in progress.possible}
    return moves, str(next(iter(progress.obstacles.values()), ""))


def test_a_running_store_with_a_new_disk_gives_a_region_no_majority():
    assert plan(["1 2 3"], Goal(3, 4), [1, 2, 4], emptied=2) == (
        {},
        "region 1 has no leader, so its replicas cannot be changed",
    )


@pytest.mark.parametrize("is_adopted", [False, True])
def test_a_repair_does_not_wait_for_a_region_whose_recovery_was_interrupted(monkeypatch, is_adopted):
    before = Region(1, peers=region_of("1 2 3").peers)
    recovered = replace(before, peers=before.peers[:1], epoch=RegionEpoch(EPOCH_JUMP, EPOCH_JUMP))
    state = ClusterState("c:1", CoordinatorStatusResponse(), {}, [Route(recovered, None, (), (SIZE, 1))])
    for number in (1, 4, 5):
        store = {"store_id": number, "address": f"host-{number}:1"}
        state.stores[number] = StoreView(store=store, liveness="up", last_heartbeat_ms=1)
    stores = {1: StoreFacts(1, regions={1: recovered if is_adopted else before})}
    facts = Facts(0, stores=stores, regions=[recovered])
    monkeypatch.setattr(Admin, "state", AsyncMock(return_value=state))
    monkeypatch.setattr("nokv.admin.maintenance.repair.gather", AsyncMock(return_value=facts))
    admin = Admin(Mock(coordinator=Mock(return_value=AsyncMock())), FakeAdminClock(), wait_s=2 * IDLE_S)

    # A store that has adopted the region may still elect itself, so the repair keeps waiting for that one.
    with pytest.raises(DeadlineExceeded if is_adopted else PreconditionFailed):
        admin.run(repair, Goal(replicas=3))
    assert (admin.now_s() >= admin.wait_s) == is_adopted


def stores_after(region, candidates, request):
    move = needed_move(region, candidates, request.replicas, weight=SIZE, successor=request.successor, automatic=False)
    for store_id in move.stores - region.stores():
        candidates[store_id].receive(SIZE)
    return sorted(move.stores)


@pytest.mark.parametrize(
    ("members", "goal", "running", "moves"),
    [
        (["1 2 3", "1 2 5"], Goal(3, 4), [1, 2, 4, 5], {1: [1, 2, 4]}),
        (["1 2 3", "1 2 3"], Goal(3), [1, 2, 4, 5], {1: [1, 2, 4], 2: [1, 2, 5]}),
        (["1 4 3"], Goal(3, 4), [1, 2, 4], {1: [1, 2, 4]}),  # Store 4 has the region already.
        (["1 2 3 4l"], Goal(3), [1, 2, 4, 5], {1: [1, 2, 4]}),  # It was interrupted after each of the steps.
        (["1 2 3 4"], Goal(3), [1, 2, 4, 5], {1: [1, 2, 4]}),
        (["1 2 4"], Goal(3), [1, 2, 4, 5], {}),
        (["1 2 3 4l"], Goal(3, 5), [1, 2, 5], {1: [1, 2, 5]}),  # The first successor was lost too.
        (["1 2"], Goal(3, 4), [1, 2, 4], {1: [1, 2, 4]}),  # The peer was removed by hand.
        (["1 2 3 4 5"], Goal(3, 6), [1, 2, 4, 6], {1: [1, 2, 4, 5, 6]}),  # Store 5 may come back.
        (["3"], Goal(3, 4), [3, 4], {1: [4]}),  # The leaving store still runs, and leads.
        (["1"], Goal(3), [1, 4, 5], {1: [1, 4, 5]}),  # The region was recovered without store 3.
        (["1 2 3"], Goal(3, 4), [1, 3, 4], {1: [1, 2, 4]}),  # Store 2 is silent, but only store 3 leaves.
        (["1", "1 2"], Goal(), [1, 2, 3], {1: [1, 2, 3], 2: [1, 2, 3]}),
        (["1 2 3"], Goal(replicas=5), [1, 2, 3, 4, 5], {1: [1, 2, 3, 4, 5]}),
    ],
)
def test_each_region_gets_its_full_number_of_replicas(members, goal, running, moves):
    assert plan(members, goal, running) == (moves, "")


def test_a_region_without_a_majority_does_not_stop_the_others():
    moves, found = plan(["1 2 3", "1 3 5"], Goal(3, 4), [1, 2, 4])
    assert moves == {1: [1, 2, 4]}
    assert "region 2 has no leader" in found


@pytest.mark.parametrize(
    ("goal", "options", "obstacle"),
    [
        (Goal(3, 4), {"disks": {4: Disk(420 * MB, 10_000 * MB)}}, "store 4 has no room for region 2"),
        (Goal(3), {"disks": {4: Disk(800 * MB, 10_000 * MB)}}, "no other running store has room"),
    ],
)
def test_an_obstacle_in_one_region_does_not_stop_the_others(goal, options, obstacle):
    moves, found = plan(["1 2 3", "1 2 3"], goal, [1, 2, 4], **options)
    assert moves == {1: [1, 2, 4]}
    assert obstacle in found


def test_a_successor_that_does_not_run_is_named():
    moves, found = plan(["1 2 3"], Goal(3, 9), [1, 2, 4])
    assert not moves
    assert "store 9 does not run" in found
