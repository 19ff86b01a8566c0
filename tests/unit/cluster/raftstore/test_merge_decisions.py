"""Tests of the pure merge decisions: the merged descriptor, which entries take effect, and abandoned merges."""

from dataclasses import replace

import pytest

from nokv.admin.maintenance.check import diverging_stores
from nokv.cluster.raftstore.plans.merge import (
    AbandonedMergeAction,
    Frozen,
    MergeEntry,
    MergePlan,
    MergeStep,
    abandoned_merge_action,
    after_merge,
    decode_frozen,
    encode_frozen,
    has_passed,
    renewed,
)
from nokv.errors import PreconditionFailed, UsageError
from nokv.rpc.region import Peer, PeerRole, Region, RegionEpoch

LEFT = Region(1, b"", b"m", RegionEpoch(5, 2), (Peer(11, 1), Peer(12, 2)))
RIGHT = Region(2, b"m", b"", RegionEpoch(4, 7), (Peer(21, 1), Peer(22, 2)))
MERGE = MergePlan(LEFT, RIGHT).merge


@pytest.mark.parametrize(("target", "source", "version"), [(LEFT, RIGHT, 9), (RIGHT, LEFT, 8)])
def test_the_target_covers_both_and_is_newer_than_either(target: Region, source: Region, version: int) -> None:
    whole = after_merge(target, renewed(source))
    assert (whole.region_id, whole.peers) == (target.region_id, target.peers)
    assert (whole.start_key, whole.end_key) == (b"", b"")
    assert whole.epoch == RegionEpoch(target.epoch.conf_version, version)
    assert MergePlan(target, source).planned(target).target == whole


def test_plans_that_are_refused() -> None:
    with pytest.raises(UsageError, match="not neighbours"):
        MergePlan(LEFT, replace(RIGHT, start_key=b"n"))
    with pytest.raises(UsageError, match="itself"):
        MergePlan(LEFT, LEFT)
    with pytest.raises(PreconditionFailed, match="region 1 lives on stores 1, 2, and region 2 on stores 1, 3"):
        MergePlan(LEFT, replace(RIGHT, peers=(Peer(21, 1), Peer(23, 3))))
    with pytest.raises(PreconditionFailed, match="region 2 is getting a replica"):
        MergePlan(LEFT, replace(RIGHT, peers=(Peer(21, 1), Peer(22, 2, PeerRole.LEARNER))))


FROZEN = Frozen(MERGE, 40, 3)
OTHER = Frozen(replace(MERGE, source_epoch=RegionEpoch(4, 9)), 50, 3)


@pytest.mark.parametrize(
    ("step", "region", "state", "fits"),
    [
        (MergeStep.FREEZE, RIGHT, None, True),
        (MergeStep.FREEZE, renewed(RIGHT), FROZEN, False),  # repeated
        (MergeStep.FREEZE, renewed(RIGHT), None, False),  # another change came first
        (MergeStep.FREEZE, LEFT, None, False),
        (MergeStep.MERGE, LEFT, None, True),
        (MergeStep.MERGE, renewed(LEFT), None, False),  # declined
        (MergeStep.MERGE, replace(LEFT, epoch=RegionEpoch(6, 2)), None, False),  # has other members
        (MergeStep.DECLINE, LEFT, None, True),
        (MergeStep.DECLINE, after_merge(LEFT, RIGHT), None, False),  # too late, already merged
        (MergeStep.THAW, renewed(RIGHT), FROZEN, True),
        (MergeStep.THAW, renewed(RIGHT), OTHER, False),  # of an earlier attempt
        (MergeStep.THAW, renewed(RIGHT), None, False),
    ],
)
def test_which_entries_have_an_effect(step: MergeStep, region: Region, state: Frozen | None, fits: bool) -> None:
    assert MergeEntry(step, MERGE).fits(region, state) is fits


@pytest.mark.parametrize(
    ("epoch", "passed"),
    [((5, 2), False), ((5, 3), True), ((6, 2), True), ((4, 2), False), ((5, 1), False), ((4, 1), False)],
)
def test_when_the_target_has_gone_on(epoch: tuple[int, int], passed: bool) -> None:
    assert has_passed(MERGE, RegionEpoch(*epoch)) is passed


@pytest.mark.parametrize(
    ("epoch", "hosted", "leads", "leader_known", "what"),
    [
        ((5, 3), True, False, False, AbandonedMergeAction.THAW),
        ((6, 2), False, False, False, AbandonedMergeAction.THAW),  # the target's epoch advanced, then its replica left
        ((5, 2), True, True, True, AbandonedMergeAction.DECLINE),
        ((5, 2), True, False, True, AbandonedMergeAction.FOLLOW_TARGET),
        ((5, 2), True, False, False, AbandonedMergeAction.WAIT),
        ((4, 2), True, False, True, AbandonedMergeAction.FOLLOW_TARGET),
        ((5, 2), False, False, False, AbandonedMergeAction.HAND_OVER),
        (None, False, False, False, AbandonedMergeAction.HAND_OVER),
    ],
)
def test_a_merge_that_is_left_behind(
    epoch: tuple[int, int] | None, hosted: bool, leads: bool, leader_known: bool, what: AbandonedMergeAction
) -> None:
    known = None if epoch is None else RegionEpoch(*epoch)
    assert abandoned_merge_action(MERGE, known, hosted=hosted, leads=leads, leader_known=leader_known) is what


def test_the_record_of_a_merge() -> None:
    assert decode_frozen(encode_frozen(FROZEN)) == FROZEN
    for body in (b"", encode_frozen(FROZEN)[:-1], bytes(64)):
        with pytest.raises(ValueError, match="merge"):
            decode_frozen(body)


@pytest.mark.parametrize(
    ("digests", "odd"),
    [
        ("", []),
        ("a", []),
        ("aa", []),
        ("ab", [1, 2]),
        ("aab", [3]),
        ("abc", [1, 2, 3]),
        ("baaa", [1]),
        ("abab", [1, 2, 3, 4]),
    ],
)
def test_which_replica_differs(digests: str, odd: list[int]) -> None:
    assert diverging_stores(dict(enumerate(digests, 1))) == odd
