"""The stores that `nokv store replace` and `nokv region replicate` choose for each region."""

from types import SimpleNamespace

import pytest

from nokv.coordinator.disks import Disk
from nokv.operator.facts import CoordinatorFacts, Facts, StoreFacts
from nokv.operator.repair import Goal, plan_repair
from nokv.region import Region
from tests.unit.coordinator.test_replicas import region_of

MB = 1_000_000
ROOMY = Disk(9_000 * MB, 10_000 * MB)


def plan(members, goal, running, *, disks=None, coordinators_want=0, leaderless=()):
    """Plan for regions of 100 MB with these members, in a cluster of the stores 1 to 6."""
    regions = [Region(number, peers=region_of(text).peers) for number, text in enumerate(members, 1)]
    facts = Facts(
        0,
        coordinators=[CoordinatorFacts("c:1", replicas=coordinators_want)],
        stores={number: StoreFacts(number, f"host-{number}:1") for number in range(1, 7)},
        regions=regions,
        leaders={one.region_id: SimpleNamespace(region=one) for one in regions if one.region_id not in leaderless},
        sizes={one.region_id: (100 * MB, 1) for one in regions},
    )
    found = plan_repair(facts, dict.fromkeys(running, ROOMY) | (disks or {}), goal)
    return {region_id: sorted(stores) for region_id, stores in found.moves.items()}, str(found.obstacle or "")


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
        (["1", "1 2"], Goal(), [1, 2, 3], {1: [1, 2, 3], 2: [1, 2, 3]}),
        (["1 2 3"], Goal(replicas=5), [1, 2, 3, 4, 5], {1: [1, 2, 3, 4, 5]}),
    ],
)
def test_each_region_gets_its_full_number_of_replicas(members, goal, running, moves):
    assert plan(members, goal, running) == (moves, "")


def test_the_coordinators_number_of_replicas_counts():
    assert plan(["1 2 3"], Goal(3), [1, 2, 4, 5, 6], coordinators_want=5) == ({1: [1, 2, 4, 5, 6]}, "")


@pytest.mark.parametrize(
    ("goal", "options", "obstacle"),
    [
        (Goal(3, 4), {"leaderless": [2]}, "region 2 has no leader"),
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
