"""Tests of `expand`, `transfer-leader` and `remove-peer` against fake stores that can report wrong states.

They cover the order of the steps, reruns, checkpoints, and whether an error names the store that disagrees.
"""

import shlex
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nokv.admin.core.admin import Admin
from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance.leader import NoLeader
from nokv.admin.promotion.checkpoint import LEFT, Rollout, Stage, load_checkpoint
from nokv.admin.promotion.expand import expand
from nokv.admin.promotion.failpoints import FailpointHit, parse_failpoints
from nokv.admin.promotion.live_view import view_at
from nokv.admin.promotion.peer_changes import PeerRequest, remove_peer, transfer_leader
from nokv.admin.promotion.rollout import RolloutLog, Target, format_target, parse_target
from nokv.admin.promotion.status import report, status, with_view
from nokv.cluster.clients.coordinator import CoordinatorCalls
from nokv.engine.directory.mode import ModeRecord, write_mode
from nokv.env.files import OsFiles
from nokv.errors import DeadlineExceeded, NoKVError, PreconditionFailed, UsageError
from nokv.rpc.region import Peer, PeerRole, Region, Store
from tests.support.admin import FakeAdminClock


def operator(clock: FakeAdminClock | None = None, **settings: Any) -> Admin:
    return replace(connect_admin(poll_s=1.0, **settings), clock=clock or FakeAdminClock())


@pytest.fixture
def workdir(tmp_path: Path) -> str:
    (tmp_path / "CURRENT").write_text("")
    return str(tmp_path)


def targets(picture: Any) -> list[Target]:
    return [Target(n, n * 100 + 1, picture.stores[n].address) for n in (2, 3)]


def run_expand(
    picture: Any, chosen: list[Target] | None = None, admin: Admin | None = None, **options: object
) -> object:
    chosen = targets(picture) if chosen is None else chosen
    return (admin or operator()).run(expand, picture.stores[1].address, 1, chosen, command="again", **options)


# -- the grammar ------------------------------------------------------------------------------------------------------
@given(
    st.integers(1, 2**64 - 1), st.integers(1, 2**64 - 1), st.sampled_from(["", "127.0.0.1:1", "[::1]:20160", "h:65535"])
)
def test_target_round_trip(store_id: int, peer_id: int, address: str) -> None:
    target = Target(store_id, peer_id, address)
    assert parse_target(format_target(target)) == target


@pytest.mark.parametrize(
    "text",
    ["", "2", "2:", ":201", "2:201@", "2:201@host", "2:201@host:0", "2:201@:1", "0:1", "1:0", "a:1", "-1:2", "1:2:3",
     "2:201@h:99999", " 2:201", "2:201 ", "99999999999999999999:1", "²:1"],
)  # fmt: skip
def test_bad_target(text: str) -> None:
    with pytest.raises(UsageError):
        parse_target(text)


@given(st.text(max_size=40))
def test_any_text_is_a_target_or_a_usage_error(text: str) -> None:
    try:
        target = parse_target(text)
    except UsageError:
        return
    assert target.store_id > 0
    assert target.peer_id > 0


# -- expand -----------------------------------------------------------------------------------------------------------
def test_targets_run_one_after_the_other_through_a_learner(picture: Any, workdir: str) -> None:
    result = run_expand(picture, log=RolloutLog(workdir))
    assert picture.calls == ["add 201", "add 301", "promote 201 301"]
    assert [t["outcome"] for t in result.targets] == ["hosted", "hosted"]
    assert [m["peer_id"] for m in result.membership_before] == [101]
    assert [(m["peer_id"], m["role"]) for m in result.membership_after] == [
        (101, "voter"), (201, "voter"), (301, "voter")]  # fmt: skip
    checkpoint = load_checkpoint(workdir, OsFiles())
    assert checkpoint is not None
    assert checkpoint.rollout is not None
    assert checkpoint.rollout.stage == "expand-target-hosted"
    assert checkpoint.rollout.completed == 2
    assert not checkpoint.rollout.pending


def test_again_changes_nothing(picture: Any) -> None:
    run_expand(picture)
    picture.calls.clear()
    result = run_expand(picture)
    assert picture.calls == []
    assert [t["outcome"] for t in result.targets] == ["already", "already"]


@pytest.mark.long(ci=True)
@pytest.mark.parametrize(
    "failpoint",
    ["before-expand-rollout-started", "expand-rollout-started", "before-expand-target-pending", "expand-target-pending",
     "before-expand-target-hosted", "expand-target-hosted"],
)  # fmt: skip
def test_a_rerun_continues_after_a_stop_anywhere(picture: Any, workdir: str, failpoint: str) -> None:
    log = RolloutLog(workdir, failpoints=parse_failpoints(f"{failpoint}:error"))
    with pytest.raises(FailpointHit):
        run_expand(picture, log=log)
    checkpoint = load_checkpoint(workdir, OsFiles())
    if failpoint == "before-expand-rollout-started":
        assert checkpoint is None
    else:
        assert checkpoint is not None
        assert checkpoint.rollout is not None
        assert checkpoint.rollout.pending
        assert checkpoint.rollout.command == "again"
    run_expand(picture, log=RolloutLog(workdir))
    assert sorted(picture.calls) == ["add 201", "add 301", "promote 201 301"]
    assert len(picture.region.peers) == 3


def test_the_checkpoint_is_written_before_the_call(picture: Any, workdir: str) -> None:
    log = RolloutLog(workdir, failpoints=parse_failpoints("expand-target-pending:error"))
    with pytest.raises(FailpointHit):
        run_expand(picture, log=log)
    assert picture.calls == []


@pytest.mark.long(ci=True)
def test_a_learner_that_never_arrives_is_not_promoted(picture: Any) -> None:
    picture.faults.add("snapshot-never-arrives")
    with pytest.raises(DeadlineExceeded, match="does not host"):
        run_expand(picture)
    assert picture.calls == ["add 201"]
    assert [p.role for p in picture.region.peers] == [PeerRole.VOTER, PeerRole.LEARNER]  # the quorum is still one
    picture.faults.clear()
    picture.stores[2].hosted = picture.region
    run_expand(picture)
    assert len(picture.region.peers) == 3


def test_a_learner_that_is_behind_is_waited_for(picture: Any) -> None:
    """Under load a learner lags until it catches up. The rejected promotion changed nothing, so it can be retried."""
    picture.faults.add("learner-lags-once")
    run_expand(picture)
    assert picture.calls == ["add 201", "add 301", "promote 201 301", "promote 201 301"]


@pytest.mark.long(ci=True)
@pytest.mark.parametrize(
    ("fault", "side"),
    [("promotion-is-lost", "the leader does not show"), ("target-misses-promotion", "the target does")],
)
def test_who_disagrees_is_named(picture: Any, fault: str, side: str) -> None:
    picture.faults.add(fault)
    with pytest.raises(DeadlineExceeded, match=side):
        run_expand(picture)


def test_a_target_that_is_not_empty_is_refused(picture: Any) -> None:
    picture.stores[2].hosted = Region(7, peers=(Peer(701, 2),))
    with pytest.raises(PreconditionFailed, match="not empty"):
        run_expand(picture)
    assert picture.calls == []


def test_a_wrong_store_id_is_refused(picture: Any) -> None:
    with pytest.raises(PreconditionFailed, match="is store 2, not 9"):
        run_expand(picture, [Target(9, 901, picture.stores[2].address)])
    assert picture.calls == []


def test_another_peer_id_on_the_same_store_is_refused(picture: Any) -> None:
    run_expand(picture)
    with pytest.raises(PreconditionFailed):
        run_expand(picture, [Target(2, 999, picture.stores[2].address)])


def test_two_targets_on_one_store_are_refused(picture: Any) -> None:
    twice = [Target(2, 201, picture.stores[2].address), Target(2, 202, picture.stores[2].address)]
    with pytest.raises(UsageError):
        run_expand(picture, twice)


def test_any_hosting_store_may_be_asked(picture: Any) -> None:
    run_expand(picture, targets(picture)[:1])
    operator().run(expand, picture.stores[2].address, 1, targets(picture)[1:], command="again")
    assert len(picture.region.peers) == 3


def test_an_address_is_looked_up(picture: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def get_store(_coordinator: object, store_id: int) -> Store | None:
        return Store(store_id, picture.stores[store_id].address) if store_id in picture.stores else None

    monkeypatch.setattr(CoordinatorCalls, "get_store", get_store)
    admin = operator().using(coordinators=["127.0.0.1:1"])
    assert run_expand(picture, [Target(2, 201)], admin).targets[0]["outcome"] == "hosted"
    with pytest.raises(NoKVError, match="knows no store 9"):
        run_expand(picture, [Target(9, 901)], admin)


def test_wait_zero_starts_and_returns(picture: Any, workdir: str) -> None:
    result = run_expand(picture, targets(picture)[:1], operator(wait_s=0.0), log=RolloutLog(workdir))
    assert result.targets[0]["outcome"] == "started"
    checkpoint = load_checkpoint(workdir, OsFiles())
    assert checkpoint is not None
    assert checkpoint.rollout is not None
    assert checkpoint.rollout.stage == "expand-target-pending"


# -- transfer-leader, remove-peer -------------------------------------------------------------------------------------
def three(picture: Any) -> None:
    run_expand(picture)
    picture.calls.clear()


def request(address: str, peer_id: int, **options: Any) -> PeerRequest:
    return PeerRequest(address=address, region_id=1, peer_id=peer_id, **{"command": "again"} | options)


def transfer(picture: Any, admin: Admin | None = None, **options: object) -> dict[str, object]:
    return (admin or operator()).run(
        transfer_leader, request(picture.stores[1].address, 201, target_address=picture.stores[2].address, **options)
    )


def test_transfer(picture: Any, workdir: str) -> None:
    three(picture)
    assert transfer(picture, log=RolloutLog(workdir))["outcome"] == "transferred"
    assert picture.leader_peer == 201
    checkpoint = load_checkpoint(workdir, OsFiles())
    assert checkpoint is not None
    assert checkpoint.rollout is not None
    assert checkpoint.rollout.stage == "transfer-leader-finished"
    said: list[str] = []
    assert transfer(picture, operator(say=said.append))["outcome"] == "already"
    assert said == ["region 1: peer 201 leads"]
    assert picture.calls == ["transfer 201"]


@pytest.mark.long(ci=True)
@pytest.mark.parametrize(
    ("fault", "says"),
    [("transfer-fails", "still peer 101"), ("target-sees-old-leader", "disagree")],
)
def test_transfer_that_does_not_converge(picture: Any, fault: str, says: str) -> None:
    three(picture)
    picture.faults.add(fault)
    with pytest.raises((DeadlineExceeded, PreconditionFailed), match=says):
        transfer(picture)


def test_transfer_to_an_unknown_peer_is_refused(picture: Any, workdir: str) -> None:
    with pytest.raises(PreconditionFailed, match="not a voter"):
        transfer(picture, log=RolloutLog(workdir))
    assert load_checkpoint(workdir, OsFiles()) is None


@pytest.mark.sample(1)
@pytest.mark.parametrize("verb", ["transfer-leader", "remove-peer"])
def test_started_is_written_before_the_call(picture: Any, workdir: str, verb: str) -> None:
    three(picture)
    log = RolloutLog(workdir, failpoints=parse_failpoints(f"{verb}-started:error"))
    with pytest.raises(FailpointHit):
        if verb == "transfer-leader":
            transfer(picture, log=log)
        else:
            remove(picture, 301, log=log)
    assert picture.calls == []
    checkpoint = load_checkpoint(workdir, OsFiles())
    assert checkpoint is not None
    assert checkpoint.rollout is not None
    assert checkpoint.rollout.stage == f"{verb}-started"
    assert checkpoint.rollout.pending


def remove(picture: Any, peer_id: int, **options: object) -> dict[str, object]:
    target = picture.stores[peer_id // 100].address
    return operator().run(remove_peer, request(picture.stores[1].address, peer_id, target_address=target, **options))


def test_remove(picture: Any, workdir: str) -> None:
    three(picture)
    found = remove(picture, 301, log=RolloutLog(workdir))
    assert found["outcome"] == "removed"
    assert [m["peer_id"] for m in found["membership_after"]] == [101, 201]
    assert remove(picture, 301)["outcome"] == "already"
    assert picture.calls == ["remove 301"]


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("fault", "says"), [("removal-is-lost", "leader still shows"), ("target-keeps-it", "still hosts")]
)
def test_remove_that_does_not_converge(picture: Any, fault: str, says: str) -> None:
    three(picture)
    picture.faults.add(fault)
    with pytest.raises(DeadlineExceeded, match=says):
        remove(picture, 301)


def test_the_leader_and_the_last_replica_are_not_removed(picture: Any) -> None:
    with pytest.raises(PreconditionFailed, match="only replica"):
        remove(picture, 101)
    three(picture)
    with pytest.raises(PreconditionFailed, match="leads the region") as caught:
        remove(picture, 101)
    assert "transfer-leader" in caught.value.hint
    assert picture.calls == []


def test_a_region_without_a_leader_says_where_to_look(picture: Any) -> None:
    three(picture)
    picture.faults.add("electing")
    with pytest.raises(NoLeader, match="region 1 has no leader now") as caught:
        remove(picture, 201)
    assert "nokv regions" in caught.value.hint
    with pytest.raises(NoLeader):
        run_expand(picture, dry_run=True)


@pytest.mark.sample(1)
@pytest.mark.parametrize("dry_run", [True, False])
def test_a_removal_that_takes_the_majority_is_refused(picture: Any, workdir: str, dry_run: bool) -> None:
    """The dry run reports the same error as the real command, and neither changes anything."""
    three(picture)
    picture.silent = {301}
    with pytest.raises(PreconditionFailed, match="no majority without peer 201: peer 301 on store 3"):
        remove(picture, 201, dry_run=dry_run, log=RolloutLog(workdir))
    with pytest.raises(PreconditionFailed, match="301 on store 3 does not answer"):
        operator().run(transfer_leader, request(picture.stores[1].address, 301, dry_run=dry_run))
    assert picture.calls == [] and load_checkpoint(workdir, OsFiles()) is None
    assert "voters 101, 201" in remove(picture, 301, dry_run=True)["effect"]
    assert picture.calls == []
    picture.stores[3].stop()  # a dead replica can be removed, although it cannot confirm
    assert remove(picture, 301)["outcome"] == "removed"


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("verb", [transfer_leader, remove_peer])
@pytest.mark.parametrize("electing", [False, True])
def test_a_leader_and_the_members_that_it_has_not_heard_yet_are_waited_for(
    picture: Any, verb: Any, electing: bool
) -> None:
    three(picture)
    picture.silent = {201, 301}
    picture.faults |= {"electing"} if electing else set()
    said = []

    def after_sleep(_seconds: float) -> None:
        picture.faults.discard("electing")
        if clock.now >= 5:
            picture.silent.clear()

    clock = FakeAdminClock(after_sleep)
    found = operator(clock, say=said.append).run(verb, request(picture.stores[1].address, 201))
    assert found["outcome"] in ("transferred", "removed") and len(picture.calls) == 1
    assert ["waiting for up to 30 s" in line for line in said] == [True, False]


def test_a_peer_leaves_through_its_own_store(picture: Any, workdir: str) -> None:
    three(picture)
    transfer(picture)
    command = f"nokv migrate remove-peer --addr {picture.stores[1].address} --peer 101"
    log = RolloutLog(workdir, failpoints=parse_failpoints("before-remove-peer-finished:error"))
    options = {"target_address": picture.stores[1].address}
    with pytest.raises(FailpointHit):
        operator().run(remove_peer, request(picture.stores[1].address, 101, command=command, log=log, **options))
    assert picture.stores[1].hosted is None and len(picture.region.peers) == 2
    checkpoint = load_checkpoint(workdir, OsFiles())
    assert checkpoint is not None and checkpoint.rollout is not None and checkpoint.rollout.pending
    words = shlex.split(checkpoint.rollout.command)  # the command that `status` suggests names a remaining store
    address = words[words.index("--addr") + 1]
    assert address == picture.stores[2].address
    again = request(address, 101, command=command, log=RolloutLog(workdir), **options)
    assert operator().run(remove_peer, again)["outcome"] == "already"
    assert not status(workdir).rollout["pending"]


def test_status_of_a_finished_rollout_tells_a_region_without_a_leader(picture: Any, workdir: str) -> None:
    write_mode(workdir, ModeRecord("cluster", 1, 1, 101), OsFiles())
    run_expand(picture, log=RolloutLog(workdir))
    picture.faults.add("electing")
    ask = partial(operator().run, view_at, picture.stores[1].address, 1, "", "COORDINATOR")
    assert "region 1 has no leader" in with_view(status(workdir), ask()).resume_hint


def test_the_report_of_a_store_that_has_left_does_not_offer_to_serve_it(workdir: str) -> None:
    write_mode(workdir, ModeRecord("cluster", 1, 1, 101), OsFiles())
    RolloutLog(workdir).write(Rollout(Stage.REMOVAL_FINISHED, 0, "again", last_finished=LEFT))
    found = report(status(workdir))
    assert not found.ready_for_serve and "has left" in found.summary
    assert found.next_steps == [found.resume_hint]


def test_status_does_not_repeat_what_was_refused_or_is_done(picture: Any, workdir: str) -> None:
    three(picture)
    write_mode(workdir, ModeRecord("cluster", 1, 1, 101), OsFiles())
    with pytest.raises(FailpointHit):
        remove(picture, 301, log=RolloutLog(workdir, failpoints=parse_failpoints("remove-peer-started:error")))
    ask = partial(operator().run, view_at, picture.stores[1].address, 1, "", "COORDINATOR")
    view = ask()
    assert "run `again` again" in with_view(status(workdir), view).resume_hint
    picture.region = picture.region.with_peers(picture.region.peers[:2])  # the removal took effect after all
    picture.stores[1].hosted = picture.region
    assert "is done" in with_view(status(workdir), ask()).resume_hint
    with pytest.raises(FailpointHit):
        transfer(picture, log=RolloutLog(workdir, failpoints=parse_failpoints("transfer-leader-started:error")))
    assert "run `again` again" in status(workdir).resume_hint
    picture.silent = {201}
    with pytest.raises(PreconditionFailed, match="does not answer"):
        transfer(picture, log=RolloutLog(workdir))
    assert "again" not in status(workdir).resume_hint


def test_a_store_with_data_of_its_own_is_left_as_it_is(picture: Any) -> None:
    """The store may even hold region 1 with the requested peer id, if it was promoted separately with the same ids."""
    picture.stores[2].hosted = Region(1, peers=(Peer(201, 2),))
    for dry_run in (True, False):
        with pytest.raises(PreconditionFailed, match="data of its own"):
            run_expand(picture, dry_run=dry_run)
    assert picture.calls == [] and len(picture.region.peers) == 1


@pytest.mark.long(ci=True)
def test_a_removed_replica_that_comes_back_is_waited_for(picture: Any) -> None:
    three(picture)
    picture.faults.add("target-keeps-it")
    picture.stores[3].hosted = picture.region
    with pytest.raises(DeadlineExceeded):
        remove(picture, 301)
    with pytest.raises(DeadlineExceeded, match="still removing its old replica"):
        run_expand(picture, [Target(3, 302, picture.stores[3].address)])
    picture.stores[3].hosted = None
    run_expand(picture, [Target(3, 302, picture.stores[3].address)])
    assert [p.peer_id for p in picture.region.peers] == [101, 201, 302]


def test_expand_says_what_it_would_do(picture: Any) -> None:
    run_expand(picture, targets(picture)[:1])
    picture.calls.clear()
    found = run_expand(picture, dry_run=True)
    assert [t["outcome"] for t in found.targets] == ["already", "would be added"]
    assert picture.calls == []


def test_failpoint_grammar() -> None:
    for text in ("x", "x:y", ":kill", "x:kill,y"):
        with pytest.raises(UsageError):
            parse_failpoints(text)
    parse_failpoints("").hit("anything")
    parse_failpoints(" a:error , b:kill ").hit("c")
