"""Tests of an upgrade with responses from servers of several releases."""

from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

import nokv
from nokv.admin.core.admin import Admin
from nokv.admin.maintenance import upgrade
from nokv.admin.maintenance.facts import CoordinatorFacts, Facts, RootFacts, StoreFacts
from nokv.admin.maintenance.health import judge
from nokv.cluster.control import FORMATS
from nokv.errors import DeadlineExceeded, MemberRefused, NotFound
from nokv.pb.meta_pb2 import Release
from nokv.rpc.region import Peer, Region
from tests.support.admin import FakeAdminClock

REGION = Region(1, b"", b"", peers=(Peer(11, 1), Peer(12, 2)))


def reporting(version=nokv.__version__, enabled=()):
    return Release(version=version, formats=FORMATS, enabled=enabled)


NEW, CONVERTED = reporting(), reporting(enabled=FORMATS)


def admin_on(connect, clock=None):
    """Return an `Admin` that does not wait, and whose clients come from `connect(address, timeout_s)`."""
    network = SimpleNamespace(root=connect, coordinator=connect, store=connect, close=lambda: None)
    return Admin(network, clock or FakeAdminClock(), ["c"], wait_s=0)


@pytest.fixture
def conversions(monkeypatch):
    """Return the list that gets the ids of the lost meta-roots of each conversion."""
    found = []
    monkeypatch.setattr(
        upgrade, "convert", AsyncMock(side_effect=lambda _admin, _addresses, without: found.append(list(without)))
    )
    return found


@pytest.fixture
def cluster(monkeypatch, conversions):
    """Return a function that builds an `Admin` from the release of each store and meta-root.

    None stands for a process that does not answer. Only the stores 1 and 2 have a replica.
    """

    def make(*stores, roots=(NEW,), heard=(), coordinator=NEW):
        releases = {f"s{number}": one for number, one in enumerate(stores, 1)} | {"c": coordinator}
        releases |= {f"r{number}": one for number, one in enumerate(roots, 1)}

        def connect(address, _timeout_s):
            if (release := releases[address]) is None:
                raise nokv.Unavailable("no answer")
            status = SimpleNamespace(release=CONVERTED if conversions else release, coordinator_id="c")
            ask = AsyncMock(return_value=status)
            return SimpleNamespace(status=ask, status_message=ask, execution_status=ask)

        def error(address):
            return "no answer" if releases[address] is None else ""

        facts = Facts(0, [CoordinatorFacts("c", awaits_conversion=True)], regions=[REGION])
        facts.meta_roots = [RootFacts(n, f"r{n}", error(f"r{n}")) for n in range(1, len(roots) + 1)]
        for n in range(1, len(stores) + 1):
            facts.stores[n] = StoreFacts(n, f"s{n}", error(f"s{n}"), silent_ms=100 if n in heard else None)
        monkeypatch.setattr(upgrade, "gather", AsyncMock(return_value=facts))
        return admin_on(connect)

    return make


def test_the_status_names_each_release_and_what_a_conversion_waits_for(cluster):
    status = cluster(Release(), None, reporting("7.1"), None).run(upgrade.upgrade_status)
    assert [one["release"] for one in status["processes"][2:]] == ["0.2.0 or earlier", None, "7.1", None]
    assert (status["format"], status["enabled"], status["missing"]) == ("cluster-v5", False, ["store-2"])
    assert status["blockers"] == ["store-1 runs release 0.2.0 or earlier", "store-2 does not answer"]


@pytest.mark.parametrize("earlier", [Release(), reporting("0.3.0.dev0"), reporting("0.9.0.dev0", FORMATS)])
def test_nothing_is_upgraded_beside_a_release_before_the_previous_one(cluster, conversions, earlier):
    both = cluster(NEW, earlier)
    enable = partial(both.run, upgrade.enable_format, "cluster-v5", without=["store-2"])
    for action in (
        partial(both.run, upgrade.finish_upgrade),
        enable,
        lambda: both.run(upgrade.prepare_restart, "store-1"),
    ):
        with pytest.raises(MemberRefused, match=r"store-2 runs an earlier release than 0.10.0[^$]*stop every process"):
            action()
    assert not conversions


def test_a_cluster_is_converted_once_every_store_with_a_replica_answers(cluster, conversions):
    with pytest.raises(nokv.PreconditionFailed, match="store-2 does not answer at s2"):
        cluster(NEW, None, NEW).run(upgrade.finish_upgrade)
    assert not conversions
    cluster(NEW, reporting("0.10.0.dev0"), None).run(upgrade.finish_upgrade)
    cluster(NEW, None).run(upgrade.finish_upgrade)  # A converted cluster waits for nobody.
    assert conversions == [[]]


def test_the_command_in_the_status_converts_a_cluster_that_has_lost_members(cluster, conversions):
    damaged = cluster(NEW, None, roots=(NEW, NEW, None))
    health = judge(upgrade.gather.return_value)
    assert "converted to the format cluster-v5, which waits for meta-root-3 and store-2" in health["problems"][0]
    assert health["next"][0].words[-4:] == ("--without", "meta-root-3", "--without", "store-2")

    with pytest.raises(nokv.PreconditionFailed, match="meta-root-3 does not answer") as refusal:
        damaged.run(upgrade.enable_format, "cluster-v5", without=["store-2"])
    assert refusal.value.hint.words == health["next"][0].words
    with pytest.raises(NotFound, match="store-9"):
        damaged.run(upgrade.enable_format, "cluster-v5", without=["store-9"])
    lost = ["store-2", "meta-root-3"]
    assert not damaged.run(upgrade.enable_format, "cluster-v5", lambda: False, lost)["enabled"] and not conversions
    assert damaged.run(upgrade.enable_format, "cluster-v5", without=lost)["enabled"] and conversions == [[3]]


@pytest.mark.parametrize("store_id", [2, 3], ids=["with a replica", "without"])
def test_a_store_that_sends_heartbeats_is_not_left_out(cluster, conversions, store_id):
    with pytest.raises(nokv.PreconditionFailed, match=f"store-{store_id} .* has just sent a heartbeat"):
        cluster(NEW, None, None, heard=[store_id]).run(
            upgrade.enable_format, "cluster-v5", without=["store-2", "store-3"]
        )
    assert not conversions


@pytest.mark.parametrize("name", ["store-1", "meta-root-1"])
def test_no_store_is_restarted_in_a_cluster_that_has_an_older_format(cluster, name):
    previous = reporting("0.10.0.dev0", FORMATS[:-1])
    with pytest.raises(DeadlineExceeded, match="does not have the format cluster-v5 yet"):  # It waits for that.
        cluster(previous, roots=[previous]).run(upgrade.prepare_restart, name)


def test_prepare_waits_for_meta_roots_that_are_silent_for_a_moment(cluster, monkeypatch):
    coordinator = {"name": "coordinator-1", "role": "coordinator", "release": "9", "formats_enabled": []}
    roots = [{**coordinator, "name": f"meta-root-{number}", "role": "meta-root"} for number in (1, 2, 3)]
    answers = [[coordinator], [coordinator, *roots]]
    monkeypatch.setattr(upgrade, "_check_settled", lambda _facts: None)
    monkeypatch.setattr(
        upgrade, "_status", AsyncMock(side_effect=lambda *_: {"enabled": True, "processes": answers.pop(0)})
    )
    assert cluster().using(wait_s=30).run(upgrade.prepare_restart, "meta-root-2") == []


@pytest.mark.parametrize("role", ["coordinator", "meta-root"])
@pytest.mark.parametrize(
    "refusal", [nokv.errors.DeadlineExceeded("no window"), nokv.errors.NotLeader("not the holder")]
)
def test_prepare_lets_the_calls_finish_that_have_waited_for_a_new_lease_holder(monkeypatch, role, refusal):
    """The servers are fakes, so that the order of events is exact. test_rolling_upgrade.py uses real ones."""
    events, refusals = [], [refusal] * 2
    processes = [{"name": f"{role}-{n}", "role": role, "release": "9", "formats_enabled": []} for n in (1, 2, 3)]
    standby = CoordinatorFacts("standby", holder="coordinator-2", holder_address="holder")

    def coordinator(address, _timeout_s):
        async def tso(hold_ms):
            if refusals:
                raise refusals.pop()
            events.append(f"a timestamp from the {address}")

        return SimpleNamespace(tso=tso)

    monkeypatch.setattr(upgrade, "gather", AsyncMock(return_value=Facts(0, [standby], [], {}, [])))
    monkeypatch.setattr(upgrade, "_status", AsyncMock(side_effect=lambda *_: {"enabled": True, "processes": processes}))
    assert (
        admin_on(coordinator, FakeAdminClock(events.append))
        .using(wait_s=30, poll_s=0.1)
        .run(upgrade.prepare_restart, f"{role}-1")
        == []
    )
    assert events == [0.1, 0.1, "a timestamp from the holder", upgrade.RESUME_S]
