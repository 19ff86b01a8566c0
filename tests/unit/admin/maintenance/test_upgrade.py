"""Tests of `Upgrade.status` and `enable` with responses from stores of several releases."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

import nokv
from nokv.admin.maintenance import upgrade
from nokv.admin.maintenance.facts import CoordinatorFacts, Facts, RootFacts, StoreFacts
from nokv.admin.maintenance.leader import Waiter
from nokv.pb.admin_pb2 import ExecutionStatusResponse, StoreFigures
from nokv.pb.meta_pb2 import Release
from nokv.pb.root_pb2 import RootStatusResponse
from nokv.rpc.region import Peer, Region

REGION = Region(1, b"", b"", peers=(Peer(11, 1), Peer(12, 2)))
BOTH = ["cluster-v2", "later"]
FIRST = ExecutionStatusResponse()
SECOND = ExecutionStatusResponse(figures=StoreFigures())
SECOND_ON = ExecutionStatusResponse(figures=StoreFigures(), cluster_id="c")


def reporting(version, formats, enabled=()):
    return ExecutionStatusResponse(release=Release(version=version, formats=formats, enabled=enabled))


@pytest.fixture
def cluster(monkeypatch):
    """Return a function that builds an `Upgrade` from one meta-root and one response per store.

    A response of None stands for a store that does not answer.
    """

    def make(*answers):
        def store(address, tls):
            if (answer := answers[int(address) - 1]) is None:
                raise nokv.Unavailable("no answer")
            return nullcontext(SimpleNamespace(execution_status=lambda brief: answer))

        root = SimpleNamespace(status=lambda: RootStatusResponse(release=Release(version="9", formats=BOTH)))
        stores = {number: StoreFacts(number, str(number)) for number in range(1, len(answers) + 1)}
        monkeypatch.setattr(upgrade, "FORMATS", {"cluster-v2": "0.1.0", "later": "0.2.0"})
        monkeypatch.setattr(upgrade, "gather", lambda *_, **__: Facts(0, [], [RootFacts(1, "root")], stores, [REGION]))
        monkeypatch.setattr(upgrade, "RootAdmin", lambda address, tls: nullcontext(root))
        monkeypatch.setattr(upgrade, "AdminClient", store)
        return upgrade.Upgrade([])

    return make


def test_reported_versions_are_shown_and_silent_releases_are_recognised(cluster):
    status = cluster(FIRST, SECOND, reporting("7.1", [*BOTH, "future"]), None).status()
    assert [(one["release"], one["formats"]) for one in status["processes"][1:]] == [
        ("0.1.0", []),
        ("0.2.0", ["cluster-v2"]),
        ("7.1", [*BOTH, "future"]),
        (None, []),
    ]
    assert (status["format"], status["enabled"]) == ("cluster-v2", False)
    assert status["blockers"] == ["store-1 runs release 0.1.0", "store-4 does not answer"]


def test_release_0_2_0_blocks_only_the_formats_after_its_own(cluster):
    status = cluster(SECOND_ON, reporting("9", BOTH, ["cluster-v2"])).status()
    assert status["formats"] == [
        {"format": "cluster-v2", "enabled": True, "blockers": []},
        {"format": "later", "enabled": False, "blockers": ["store-1 runs release 0.2.0"]},
    ]
    assert (status["format"], status["enabled"]) == ("later", False)


def test_the_reported_formats_decide_and_not_the_version(cluster):
    with pytest.raises(nokv.PreconditionFailed, match=r"later stays off: store-2 runs release 9\n"):
        cluster(reporting("9", BOTH, ["cluster-v2"]), reporting("9", ["cluster-v2"])).enable("later", Waiter(0))


def test_formats_are_switched_on_in_order(cluster):
    with pytest.raises(nokv.PreconditionFailed, match="cluster-v2 has to be switched on first"):
        cluster(reporting("9", BOTH)).enable("later", Waiter(0))


def test_prepare_waits_for_meta_roots_that_are_silent_for_a_moment(cluster, monkeypatch):
    coordinator = {"name": "coordinator-1", "role": "coordinator", "release": "9", "formats_enabled": []}
    roots = [{**coordinator, "name": f"meta-root-{number}", "role": "meta-root"} for number in (1, 2, 3)]
    answers = [[coordinator], [coordinator, *roots]]
    monkeypatch.setattr(upgrade, "_obstacle", lambda _facts: "")
    monkeypatch.setattr(upgrade.Upgrade, "status", lambda _self: {"processes": answers.pop(0)})
    assert cluster().prepare("meta-root-2", Waiter(sleep=lambda _: None)) == []


@pytest.mark.parametrize("role", ["coordinator", "meta-root"])
@pytest.mark.parametrize(
    "refusal", [nokv.errors.DeadlineExceeded("no window"), nokv.errors.NotLeader("not the holder")]
)
def test_prepare_lets_the_calls_finish_that_have_waited_for_a_new_lease_holder(monkeypatch, role, refusal):
    """The servers are fakes, so that the order of events is exact. test_rolling_upgrade.py uses real ones."""
    events, refusals = [], [refusal] * 2
    processes = [{"name": f"{role}-{n}", "role": role, "release": "9", "formats_enabled": []} for n in (1, 2, 3)]
    standby = CoordinatorFacts("standby", holder="coordinator-2", holder_address="holder")

    def coordinator(address, tls):
        def tso(hold_ms):
            if refusals:
                raise refusals.pop()
            events.append(f"a timestamp from the {address}")

        return nullcontext(SimpleNamespace(tso=tso))

    monkeypatch.setattr(upgrade, "CoordinatorAdmin", coordinator)
    monkeypatch.setattr(upgrade, "gather", lambda *_, **__: Facts(0, [standby], [], {}, []))
    monkeypatch.setattr(upgrade.Upgrade, "status", lambda _self: {"processes": processes})
    assert upgrade.Upgrade([]).prepare(f"{role}-1", Waiter(poll_interval_s=0.1, sleep=events.append)) == []
    assert events == [0.1, 0.1, "a timestamp from the holder", upgrade.RESUME_S]


@pytest.mark.parametrize(
    "earlier", [FIRST, SECOND_ON, reporting("0.3.0.dev0", [*BOTH, "cluster-v3"], [*BOTH, "cluster-v3"])]
)
def test_nothing_is_upgraded_beside_a_release_before_0_4(cluster, earlier):
    both = cluster(reporting("9", BOTH), earlier)
    for step in (both.finish, lambda: both.prepare("store-1", Waiter(0))):
        with pytest.raises(nokv.errors.MemberRefused, match=r"store-2 runs an earlier release[^$]*stop every process"):
            step()


def test_the_formats_go_on_once_every_store_with_a_replica_answers(cluster, monkeypatch):
    enabled, new = [], reporting("9", BOTH)
    monkeypatch.setattr(upgrade, "enable_format", lambda _roots, name, _tls: enabled.append(name))
    assert cluster(new, None, new).finish() == "store-2 does not answer at 2" and not enabled
    assert cluster(new, new, None).finish() == "" and enabled == ["cluster-v2", "cluster-v3"]
