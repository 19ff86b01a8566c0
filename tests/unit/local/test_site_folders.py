"""The folders of a site belong to one cluster, only the first machines found it, and their units make no other."""

import datetime
import re
import shutil
import socket
import subprocess
import time
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from nokv.admin.maintenance.facts import CoordinatorFacts, Facts, expiring_clients
from nokv.admin.maintenance.health import RECOVER_REGIONS, RECOVER_ROOT, RECREATE_REGIONS, START_IT
from nokv.api.hints import Hint, Needs, Target, aimed
from nokv.errors import UsageError, WrongCluster
from nokv.local import restart, status, systemd, units
from nokv.local.cluster import LocalCluster, ProcessRecord
from nokv.local.machine import plan_machine
from nokv.rpc import expiries
from nokv.rpc.certificates import issue
from nokv.rpc.folder import SiteFolder, Standing, read_members, write_members
from nokv.rpc.tls import Tls
from nokv.rpc.transport import bind_own_name
from tests.e2e.helpers.commands import ROOT, call, ok

INIT = ("cluster", "init", "site", "--host=10.0.0.1", "--host=10.0.0.2", "--host=10.0.0.3")
DAY_S = 86400


@pytest.fixture(autouse=True)
def _in_a_new_site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(systemd, "UNITS_FOLDER", tmp_path)
    ok(*INIT)


def learned_options(folder: str, role: str) -> list[str]:
    found = plan_machine(folder, {}, print)
    return found._learned_arguments(found.role(role)[0])


def test_every_later_folder_joins_and_looks_for_the_former_machines() -> None:
    assert learned_options("site/node-2", "meta-root") == []
    for old in (1, 2, 3):
        ok("cluster", "init", "site", f"--host=10.0.0.{old + 3}", f"--replace=10.0.0.{old}")
    ok("cluster", "init", "site", "--host=10.0.0.7")
    assert {read_members(Path(f"site/node-{number}")).standing for number in (4, 5, 6, 7)} == {Standing.JOINS}
    assert {"--join", "--contact=1=10.0.0.1:2380"} <= set(learned_options("site/node-4", "meta-root"))
    assert "--coordinator-addr=10.0.0.3:2379" in learned_options("site/node-7", "store")
    assert "10.0.0.2:2379" in LocalCluster.load("site/app").coordinator_addresses


def test_a_folder_keeps_its_first_cluster_and_tells_its_site() -> None:
    shutil.copytree("site/app", "app")
    assert SiteFolder.of(Tls("app"), ["10.0.0.9:2379"]) is None
    SiteFolder.of(Tls("app"), ["10.0.0.1:2379"]).learn("first", ["10.0.0.8:2379"])
    folder = SiteFolder.of(Tls("app"), ["10.0.0.8:2379"])
    assert folder.coordinators()[:2] == ["10.0.0.8:2379", "10.0.0.1:2379"]
    with pytest.raises(WrongCluster, match="belongs to cluster first"):
        folder.learn("second")
    assert learned_options("site/node-1", "store") == []

    SiteFolder.of(Tls("site/admin"), ["10.0.0.1:2379"]).learn("first")
    ok(*INIT, "--host=10.0.0.4")
    for name in ("node-1", "node-4"):
        assert learned_options(f"site/{name}", "coordinator")[:2] == ["--cluster-id", "first"]
    ok("cluster", "reset", "--db=site", "--confirm=site")
    assert learned_options("site/node-1", "meta-root") == []


def overview(hints: list[Hint], **more: object) -> dict[str, object]:
    return {"next": hints, "meta_roots": [], "stores": [], "regions": [], **more}


def test_the_status_suggests_to_start_only_the_server_that_was_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    serve = [Hint("serve --store-id {} ...", number, needs=Needs.NOTHING, note=START_IT) for number in (1, 2)]
    roots = [{"id": 1, "address": "10.0.0.1:2380", "state": "up", "leads": True, "votes": True}]
    monkeypatch.setattr(status, "cluster", AsyncMock(return_value=overview(serve, meta_roots=roots, problems=["p"])))
    suggested = status.cluster_status(LocalCluster.load("site/admin"))["next"]
    assert [" ".join(hint.words) for hint in suggested] == [
        "cluster start store-1 --db node-1",
        "cluster up --db node-2",
    ]

    monkeypatch.setattr(ProcessRecord, "state", property(lambda one: "stopped" if one.role == "store" else "running"))
    suggested = status.cluster_status(plan_machine("site/node-1", {}, print))["next"]
    assert [hint.words for hint in suggested] == [("cluster", "start", "store-1")]


def test_the_status_of_a_site_suggests_its_own_recovery(monkeypatch: pytest.MonkeyPatch) -> None:
    by_hand = aimed([RECOVER_ROOT, RECOVER_REGIONS, RECREATE_REGIONS], Target("site/admin", "site/admin"))
    monkeypatch.setattr(status, "cluster", AsyncMock(return_value=overview(by_hand)))
    suggested = status.cluster_status(LocalCluster.load("site/admin"))["next"]
    assert [(" ".join(hint.words), hint.loses_data) for hint in suggested] == [
        ("cluster recover --db FOLDER", True),
        ("cluster recover --db FOLDER --recreate-empty", True),
    ]


def test_the_status_of_a_machine_that_has_left_suggests_no_start(monkeypatch: pytest.MonkeyPatch) -> None:
    found = plan_machine("site/node-1", {}, print)
    write_members(found.directory, replace(read_members(found.directory), standing=Standing.LEFT))
    monkeypatch.setattr(status, "cluster", AsyncMock(return_value=overview([])))
    assert status.cluster_status(found)["next"] == []

    monkeypatch.setattr(ProcessRecord, "state", property(lambda one: "dead" if one.role == "store" else "running"))
    assert [hint.words for hint in status.cluster_status(found)["next"]] == [("cluster", "down")]


def test_an_edited_record_is_refused() -> None:
    file = Path("site/app/members.json")
    file.write_text(file.read_text().replace("10.0.0.1", "10.0.0.7"))
    with pytest.raises(UsageError, match="checksum"):
        read_members(file.parent)


def test_a_removed_address_comes_back_under_a_new_number() -> None:
    assert "no other machine can take over" in call("cluster", "init", "site", "--remove=10.0.0.1").stderr
    ok(*INIT, "--host=10.0.0.4", "--host=10.0.0.5")
    ok("cluster", "init", "site", "--remove=10.0.0.5")
    ok("cluster", "init", "site", "--remove=10.0.0.1")
    assert "meta-root-4" in [record.name for record in plan_machine("site/node-4", {}, print).records]
    assert "node-6" in ok("cluster", "init", "site", "--host=10.0.0.5")


def test_a_mistyped_successor_is_replaced_in_its_turn() -> None:
    ok("cluster", "init", "site", "--host=10.0.0.44", "--replace=10.0.0.3")
    ok("cluster", "init", "site", "--host=10.0.0.4", "--replace=10.0.0.44")
    assert "store replace 3 --with 5" in ok("cluster", "init", "site", "--host=10.0.0.4", "--replace=10.0.0.3")


def test_a_machine_that_has_left_starts_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LocalCluster, "start", lambda *_, **__: pytest.fail("a process was started"))
    write_members(Path("site/node-1"), replace(read_members(Path("site/node-1")), standing=Standing.LEFT))
    done = call("cluster", "up", "--db=site/node-1")
    assert done.returncode == 0 and "has left" in done.stderr


@pytest.mark.parametrize("words", [["disk/node-1"], ["disk/data", "--machine"], ["disk/of an old unit"]])
def test_a_missing_folder_of_a_machine_is_not_created(words: list[str]) -> None:
    Path("nokv-node-1.service").write_text(f'ExecStart=python cluster up --db "{Path.cwd()}/disk/of an old unit"\n')
    done = call("cluster", "up", "--detach", "--db", *words)
    assert done.returncode == 3 and "mount its disk" in done.stderr
    assert not Path("disk").exists()


def test_the_unit_waits_for_its_disks_and_has_the_protection_of_the_examples() -> None:
    for example in ("meta-root", "coordinator", "store", "etcd", "grpc", "redis"):
        assert units.PROTECTION in (ROOT / f"examples/deploy/nokv-{example}.service").read_text()
    Path("disk").mkdir()
    Path("site/node-1/store-1").symlink_to(Path("disk").absolute())
    unit = units.refresh_unit(plan_machine("site/node-1", {}, print)).read_text()
    settings = dict(re.findall(r"^(\w+)=(.*)$", unit, re.MULTILINE))
    for name in ("RequiresMountsFor", "ReadWritePaths"):
        assert str(Path("site/node-1").resolve()) in settings[name] and str(Path("disk").resolve()) in settings[name]
    assert settings["ExecStart"].endswith(" --machine") and "HUP" in settings["ExecReload"]
    relaxed = {line.partition("=")[0] for line in units.PROTECTION.splitlines() if line not in unit.splitlines()}
    assert relaxed <= {"PrivateTmp", "ProtectHome", "CapabilityBoundingSet"}
    assert settings["PrivateTmp"] == "no" or not Path.cwd().is_relative_to("/tmp")


def test_a_rolling_restart_stops_no_server_that_only_the_unit_could_start(monkeypatch: pytest.MonkeyPatch) -> None:
    """The unit of release 0.9.0 runs the servers without a supervisor that starts one for another command."""
    unit = Path(shutil.copy(units.refresh_unit(plan_machine("site/node-1", {}, print)), "."))
    Path("multi-user.target.wants").mkdir()
    Path("multi-user.target.wants", unit.name).touch()
    for step in ("upgrade_status", "prepare_restart"):
        monkeypatch.setattr(restart, step, AsyncMock(return_value=[]))
    stopped: list[str] = []
    monkeypatch.setattr(LocalCluster, "stop", lambda _cluster, name: stopped.append(name))
    assert "systemctl restart nokv-node-1" in call("upgrade", "restart", "--db", "site/node-1").stderr
    assert stopped == []


@pytest.mark.e2e
@pytest.mark.long(ci=True)
@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd")
def test_the_exposure_of_the_unit_is_low() -> None:
    command = ["systemd-analyze", "security", "--offline=true", "--threshold=25", "site/node-1/nokv-node-1.service"]
    subprocess.run(command, check=True, capture_output=True)


def test_a_certificate_that_is_not_valid_yet_is_reported_at_once() -> None:
    issue("site", "node-1", renew=True, now=datetime.datetime.now(datetime.UTC) + datetime.timedelta(hours=2))
    assert "not yet valid" in Tls("site/node-1").problems(time.time())[0]
    said: list[str] = []
    plan_machine("site/node-1", {}, said.append)
    assert "not yet valid" in said[0] and "not yet valid" in call(*INIT).stderr


def test_the_certificate_of_a_client_is_announced_until_it_is_renewed(monkeypatch: pytest.MonkeyPatch) -> None:
    def seen(*connections: tuple[str, str, int]) -> CoordinatorFacts:
        monkeypatch.setattr(expiries, "_ends", {})
        for role, host, days in connections:
            subject = [[("organizationalUnitName", f"nokv:{role}")], [("commonName", "app")]]
            end = time.strftime("%b %d %H:%M:%S %Y GMT", time.gmtime(time.time() + days * DAY_S))
            expiries.note_client({"subject": subject, "notAfter": end}, f"ipv4:{host}:4711")
        return CoordinatorFacts("", client_expiries=expiries.client_expiries())

    def warnings(*coordinators: CoordinatorFacts) -> list[str]:
        return expiring_clients(Facts(int(time.time() * 1000), list(coordinators)))

    old = seen(("writer", "10.1.0.1", 20), ("writer", "10.1.0.2", 20), ("node", "10.0.0.1", 1))
    assert "app at 10.1.0.1 and 1 more expires in 20 days" in warnings(old)[0]
    assert "app at 10.1.0.2 expires" in warnings(old, seen(("writer", "10.1.0.1", 365)))[0]
    assert not warnings(seen(("writer", "10.1.0.1", 20), ("writer", "10.1.0.1", 365)))


@pytest.mark.parametrize(
    ("address", "resolved", "further"),
    [
        ("192.0.2.1:2379", "127.0.1.1", [("127.0.1.1", 2379)]),
        ("192.0.2.1:2379", "192.0.2.1", []),
        ("0.0.0.0:2379", "127.0.1.1", []),
    ],
)
def test_a_server_also_listens_where_its_machine_finds_its_name(
    address: str, resolved: str, further: list, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Listening(list):
        def listen(self, where: tuple[str, int], _context: None) -> None:
            self.append(where)

    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [(0, 0, 0, "", (resolved, 0))])
    bind_own_name(server := Listening(), address, "db1.example.com:2379", None)
    assert server == further
