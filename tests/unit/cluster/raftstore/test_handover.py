"""When store 1 may delete the outdated data that its replica of region 1 has left."""

from dataclasses import replace

import pytest

from nokv.cluster.raftstore.plans import handover
from nokv.cluster.raftstore.plans.handover import confirming_stores, plan_handovers
from nokv.rpc.region import EPOCH_JUMP, Peer, PeerRole, Region, RegionEpoch


def voters(*store_ids: int) -> tuple[Peer, ...]:
    return tuple(Peer(100 + store_id, store_id) for store_id in store_ids)


OLD = Region(1, b"c", b"t", RegionEpoch(5, 5), voters(1, 2, 3))
MOVED = replace(OLD, epoch=RegionEpoch(8, 5), peers=voters(2, 3, 4))
LOWER = Region(1, b"c", b"m", RegionEpoch(8, 6), voters(2, 3, 4))
UPPER = Region(2, b"m", b"t", RegionEpoch(8, 6), voters(2, 3, 4))
RECOVERED = RegionEpoch(8 + EPOCH_JUMP, 6 + EPOCH_JUMP)

PLANS = {
    "moved": ([MOVED], (), {1: [(b"c", b"t")]}),
    "reduced to two replicas": ([replace(MOVED, peers=voters(2, 3))], (), {1: [(b"c", b"t")]}),
    "split and moved": ([LOWER, UPPER], (), {1: [(b"c", b"m")], 2: [(b"m", b"t")]}),
    "one half has stayed": ([LOWER, replace(UPPER, peers=voters(1, 2, 3))], (), {1: [(b"c", b"m")]}),
    "one half lacks a voter": ([LOWER, replace(UPPER, peers=voters(2, 3))], (), {1: [(b"c", b"m")]}),
    "one half was recovered": ([replace(UPPER, epoch=RECOVERED, peers=voters(2))], (), {2: [(b"m", b"t")]}),
    "merged into a neighbour": ([replace(UPPER, start_key=b"", end_key=b"")], (), {2: [(b"c", b"t")]}),
    "only neighbours": (
        [replace(UPPER, start_key=b"t", end_key=b""), replace(UPPER, end_key=b"c", start_key=b"")],
        (),
        {},
    ),
    "the old region is rebuilt": ([LOWER, UPPER], (1,), {}),
    "the new region is rebuilt": ([LOWER, UPPER], (2,), {1: [(b"c", b"m")]}),
    "the rooted log is behind": ([replace(MOVED, epoch=RegionEpoch(4, 5))], (), {}),
}


@pytest.mark.parametrize("case", PLANS)
def test_each_part_of_an_outdated_range_is_handed_over_on_its_own(case: str) -> None:
    rooted, rebuilt_ids, expected = PLANS[case]
    assert {one.region.region_id: one.ranges for one in plan_handovers(1, [OLD], rooted, rebuilt_ids)} == expected


BACK_HERE = MOVED.with_peers((*MOVED.peers, Peer(201, 1, PeerRole.LEARNER)))
ANSWERS = {
    "all voters": ({2: MOVED, 3: MOVED, 4: MOVED}, [2, 3, 4]),
    "a majority": ({2: MOVED, 4: MOVED}, [2, 4]),
    "a later membership": (dict.fromkeys((2, 3), MOVED.with_peers(voters(2, 3, 5))), [2, 3]),
    "no store": ({}, []),
    "a minority": ({2: MOVED}, []),
    "stores that are no members": ({2: MOVED, 5: MOVED, 6: MOVED}, []),
    "a voter that has missed the move": ({2: MOVED, 3: OLD}, []),
    "voters that have only a part of the range": ({2: LOWER, 3: LOWER}, []),
    "voters that have added this store again": ({2: BACK_HERE, 3: BACK_HERE}, []),
}


@pytest.mark.parametrize("case", ANSWERS)
def test_a_majority_of_the_voters_must_confirm_the_whole_region(case: str) -> None:
    answers, expected = ANSWERS[case]
    assert confirming_stores(1, MOVED, {store_id: {1: held} for store_id, held in answers.items()}) == expected


def test_stores_with_empty_disks_and_learners_confirm_nothing() -> None:
    assert not confirming_stores(1, MOVED, {2: {}, 3: {}, 4: {}})
    region = replace(MOVED, peers=(*voters(2), Peer(104, 4, PeerRole.LEARNER)))
    assert not confirming_stores(1, region, {4: {1: region}})


def test_a_region_is_compared_only_with_the_outdated_ranges_near_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """The plan is made on the event loop, and a drained store may have an outdated range for each of its regions."""
    compared = []
    monkeypatch.setattr(handover, "_replaces", lambda _region, old: compared.append(old) or True)
    rooted = [Region(number, bytes([number]), bytes([number + 1]), peers=voters(2, 3, 4)) for number in range(1, 101)]
    assert len(plan_handovers(1, rooted, rooted, ())) == len(compared) == 100
