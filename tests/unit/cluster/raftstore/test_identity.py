"""Tests of two pure decisions: which directory may act as a store, and how a replica that lost its log is rebuilt."""

from dataclasses import replace

import pytest

from nokv.cluster.control import StoreRecord
from nokv.cluster.raftstore.meta.localmeta import decode_identity, decode_lost, encode_identity, encode_lost
from nokv.cluster.raftstore.plans.identity import StartVerdict, StoreIdentity, judge, owner_may_live
from nokv.cluster.raftstore.plans.membership import MemberProgress, check_majority, plan_removal, successor
from nokv.cluster.raftstore.plans.rebuild import LossReason, LostReplica, RebuildStep, next_step
from nokv.errors import Corruption, PreconditionFailed
from nokv.rpc.region import Peer, PeerRole, Region

GO, FORGOT, WRONG = StartVerdict.GO, StartVerdict.FORGOT, StartVerdict.WRONG_CLUSTER
EMPTY = StoreIdentity()
NEWEST = StoreIdentity("c1", 3, "t3")


@pytest.mark.parametrize(
    ("identity", "record", "expected"),
    [
        (EMPTY, StoreRecord("c1"), GO),  # a new store, or the first start with an identity
        (NEWEST, StoreRecord("c1", 3, "t3"), GO),
        # granted, but the response was lost.
        (replace(NEWEST, next_token="t4"), StoreRecord("c1", 4, "t4"), GO),
        (EMPTY, StoreRecord("c1", 3, "t3"), FORGOT),  # an empty disk
        (StoreIdentity("c1", 2, "t2"), StoreRecord("c1", 3, "t3"), FORGOT),  # an old backup
        (NEWEST, StoreRecord("c2", 3, "t3"), WRONG),
        (NEWEST, StoreRecord("c2"), WRONG),
        (NEWEST, StoreRecord("c1", 3, "t3", heartbeat_number=1), FORGOT),  # a snapshot of the running store
    ],
)
def test_verdicts(identity: StoreIdentity, record: StoreRecord, expected: StartVerdict) -> None:
    assert judge(identity, record) is expected


def test_a_crash_at_any_step_of_a_start_leaves_the_owner_the_owner() -> None:
    record = StoreRecord("c1")
    identity = EMPTY
    for crash in ("before the truth was asked", "before the answer was written", "never") * 3:
        identity = identity.asking(f"token-{record.incarnation}-{crash}")
        assert judge(identity, record) is GO
        if crash != "before the truth was asked":
            number = record.incarnation + (record.token != identity.next_token)
            record = StoreRecord("c1", number, identity.next_token)
        if crash == "never":
            identity = identity.granted("c1", record.incarnation)


def test_an_owner_that_may_live_keeps_its_id() -> None:
    record = StoreRecord("c1", 3, "t3", "a:1", heard_ms=500)
    assert owner_may_live(record, "b:1", True)
    assert not owner_may_live(record, "b:1", False)
    assert owner_may_live(record, "b:1", None)
    assert not owner_may_live(replace(record, heard_ms=60_000), "b:1", None)
    assert not owner_may_live(record, "a:1", None)


THREE = Region(1, peers=(Peer(101, 1), Peer(201, 2), Peer(301, 3)))


def test_the_steps_of_a_rebuild_in_order() -> None:
    lost = LostReplica(1, 301, LossReason.EMPTY)
    assert next_step(THREE, 3, lost, hosted_peer=0) is RebuildStep.REMOVE
    two = THREE.with_peers(THREE.peers[:2])
    assert next_step(two, 3, lost, hosted_peer=0) is RebuildStep.LEFT  # this store did not ask for the removal
    lost = replace(lost, asked=True)
    assert next_step(two, 3, lost, hosted_peer=0) is RebuildStep.JOIN
    learner = two.with_peers((*two.peers, Peer(302, 3, PeerRole.LEARNER)))
    assert next_step(learner, 3, lost, hosted_peer=0) is RebuildStep.WAIT
    assert next_step(learner, 3, lost, hosted_peer=302) is RebuildStep.PROMOTE
    assert next_step(two.with_peers((*two.peers, Peer(302, 3))), 3, lost, hosted_peer=302) is RebuildStep.DONE
    alone = Region(1, peers=(Peer(301, 3),))
    assert next_step(alone, 3, lost, hosted_peer=0) is RebuildStep.STUCK


def members(*ready: int, learner: int = 0) -> list[MemberProgress]:
    return [MemberProgress(p, p != learner, p in ready, 0) for p in (101, 201, 301)]


def test_a_change_that_takes_the_majority_away_is_refused_and_names_who_is_missing() -> None:
    healthy = plan_removal(THREE, 201, leader_peer_id=101)
    dead = plan_removal(THREE, 301, leader_peer_id=101)
    check_majority(THREE, healthy, members(101, 201, 301))
    check_majority(THREE, dead, members(101, 201))
    with pytest.raises(PreconditionFailed, match="peer 301 on store 3 does not answer") as caught:
        check_majority(THREE, healthy, members(101, 201))
    assert "peer 301" in caught.value.hint
    behind = [MemberProgress(101, True, True, 0), MemberProgress(301, True, True, 50_000)]
    with pytest.raises(PreconditionFailed):
        check_majority(THREE, healthy, behind)


def test_the_successor_is_alive_a_voter_and_close() -> None:
    assert successor(members(101, 301), 101) == 301
    assert successor(members(101), 101) == 0
    assert successor(members(101, 201, 301, learner=201), 101) == 301


def test_records_come_back_and_damage_is_found() -> None:
    identity = StoreIdentity("cluster", 1 << 40, "token", "next")
    assert decode_identity(encode_identity(identity)) == identity
    lost = LostReplica(7, 301, LossReason.DIVERGED, "why, in words: é", True)
    data = encode_lost(lost)
    assert decode_lost(7, data) == lost
    for at in range(len(data)):
        with pytest.raises(Corruption):
            decode_lost(7, data[:at] + bytes((data[at] ^ 1,)) + data[at + 1 :])
