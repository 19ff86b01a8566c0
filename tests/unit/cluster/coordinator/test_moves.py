"""The steps of a move, and the number of replicas that the lease holder records."""

from collections.abc import Iterator
from itertools import combinations

import pytest

from nokv.cluster.coordinator import moves
from nokv.cluster.coordinator.placement import Candidate
from nokv.cluster.coordinator.repairs import ReplicaCount, wanted_replicas
from nokv.cluster.raftstore.plans import membership
from nokv.rpc.region import Peer, Region
from tests.unit.cluster.coordinator.placement_world import region_of

SUBSETS = [frozenset(one) for size in range(1, 6) for one in combinations(range(1, 7), size)]
MEMBERS = ["1", "1 2", "1 2 3", "1 2 3 4l", "1 2 3 4", "1 2 3 4 5"]


def walk(region: Region, stores: frozenset[int]) -> Iterator[Region]:
    """Yield the descriptor after each change of a move, which begins with the leader on store 1."""
    leader_store = 1
    for _ in range(20):
        step = moves.next_step(region, leader_store, stores)
        if step is None:
            assert region.stores() == region.voter_stores() == stores and not region.destination
            return
        leader = region.peer_on(leader_store).peer_id
        match step.kind:
            case moves.ADD_LEARNER:
                learner = Peer(100 + step.store_id, step.store_id)
                change = membership.plan_addition(region, learner, "", step.destination)
            case moves.PROMOTE:
                change = membership.plan_promotion(region, step.peer_id)
            case moves.REMOVE_PEER:
                change = membership.plan_removal(region, step.peer_id, leader_peer_id=leader)
            case moves.SWAP_VOTERS:
                change = membership.plan_swap(region, step.destination, leader)
            case moves.WAIT:
                change = membership.plan_swap_end(region, leader)
            case _:
                assert step.store_id in region.voter_stores()
                leader_store = step.store_id
                continue
        encoded = membership.encode_change(change)
        region = membership.decode_change(encoded).apply_to(region)
        yield region
    raise AssertionError(f"the steps of {region} do not end")


@pytest.mark.parametrize("members", MEMBERS)
def test_every_step_survives_each_failure_that_both_ends_survive(members: str) -> None:
    before = region_of(members)
    enough_before = [alive for alive in SUBSETS if before.has_majority(alive)]
    for stores in SUBSETS:
        enough = [alive for alive in enough_before if 2 * len(alive & stores) > len(stores)]
        for region in walk(before, stores):
            assert all(map(region.has_majority, enough)), (stores, region)


def test_a_leader_that_leaves_does_not_hand_over_to_a_silent_voter() -> None:
    assert moves.next_step(region_of("1 2 3 4"), 1, {2, 3, 4}, silent={4}).store_id == 3


def test_a_change_that_leads_elsewhere_takes_the_move_back() -> None:
    _, moving, *_ = walk(region_of("1 2 3"), frozenset({1, 4, 5}))
    assert moving.destination == (1, 4, 5)
    assert membership.plan_removal(moving, 104, leader_peer_id=11).apply_to(moving).destination == (1, 2, 3)
    expanded = membership.plan_addition(moving, Peer(106, 6)).apply_to(moving)
    assert membership.plan_removal(expanded, 104, leader_peer_id=11).apply_to(expanded).destination == (1, 2, 3, 6)


@pytest.mark.parametrize(
    ("history", "recorded"),
    [
        ("1 13 3", 3),  # a promotion
        ("3 4", 3),  # a replica is being moved by hand
        ("3 35", 3),
        ("3 35 5", 5),
        ("5 35 3", 3),
        ("5 4! 4", 5),  # a lost replica was removed
        ("5 1! 1 3", 5),  # a recovery
        ("3 3?5 3", 5),  # an interrupted `region replicate --replicas 5`
        ("5 3! 3?3 3", 3),
        ("3 3?1 3", 3),
    ],
)
def test_the_recorded_number_follows_decisions_and_no_accidents(history: str, recorded: int) -> None:
    """Each word has the regions' numbers of voters. `!` marks an unhealthy cluster, and `?N` a command's request."""
    count = ReplicaCount(0)
    for word in history.split():
        counts, _, asked = word.rstrip("!").partition("?")
        count.observe(set(map(int, counts)), int(asked or 0), 0, healthy="!" not in word)
    assert count.decided == recorded


def test_a_recovered_region_is_to_have_the_rooted_number() -> None:
    candidates = {number: Candidate(number) for number in range(1, 6)}
    assert [wanted_replicas(option, 5, {1}, candidates)[0] for option in (0, 3)] == [5, 3]
