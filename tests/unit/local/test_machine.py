"""`nokv cluster init` writes the folders of machines, and `nokv cluster up` plans their processes at every start."""

import errno
import json
import logging
import shlex
import shutil
import socket
import subprocess
from itertools import count, pairwise
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from nokv.admin.core.admin import Admin
from nokv.admin.maintenance.conversion import convert_without
from nokv.admin.maintenance.health import FIND_STORES, FIRST_STORE, IF_LOST, NEW_STORE, START_IT
from nokv.api.hints import Hint
from nokv.client.address import locate
from nokv.errors import PreconditionFailed, UsageError
from nokv.local import processes
from nokv.local.cluster import LocalCluster, ProcessRecord
from nokv.local.machine import plan_machine
from nokv.local.status import cluster_status
from nokv.local.units import refresh_unit
from nokv.rpc import certificates
from nokv.rpc.tls import Tls
from nokv.server.options import DaemonOptions
from tests.e2e.helpers.commands import call, follow_hint, ok

INIT = ("cluster", "init", "site", "--host=10.0.0.1", "--host=10.0.0.2", "--host=10.0.0.3", "--source=10.0.0.9")
OWN_FILE = {"host": "10.0.0.1", "topology": "site/topology.json"}


@pytest.fixture(autouse=True)
def _in_a_new_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def keys() -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path("site").rglob("*.key")}


def planned(folder: str, **given: object) -> dict[str, dict[str, str]]:
    """Return the word after each flag, for each process."""
    found = plan_machine(folder, given, print)
    assert found.records == LocalCluster.load(folder).records
    return {record.name: dict(pairwise([*record.arguments, ""])) for record in found.records}


def test_each_folder_has_its_own_key_and_works_in_another_place() -> None:
    ok(*INIT)
    assert len(set(keys().values())) == 7 == len({path.parent for path in keys()})
    assert {path.stat().st_mode & 0o077 for key in keys() for path in (key, key.parent)} == {0}
    planned("site/node-2")
    Path("site").rename("moved")
    address = locate("moved/app")
    assert address.hosts == ("10.0.0.1:2379", "10.0.0.2:2379", "10.0.0.3:2379")
    assert address.tls_dir == str(Path("moved/app").absolute())
    store, folder = planned("moved/node-2")["store-2"], Path("moved/node-2").absolute()
    paths = [Path(store[flag]) for flag in ("--tls-dir", "--workdir", "--config")]
    assert paths == [folder, folder / "store-2", folder / "topology.json"]
    assert store["--metrics-addr"] == "127.0.0.1:9160"
    for command in ("cluster up --db moved/source", "cluster down --db moved/app", "upgrade restart --db moved/admin"):
        assert "no machine's folder" in call(*command.split()).stderr
    assert "several machines" in call("cluster", "up", "--db", "moved", "--detach").stderr


@pytest.mark.sample(1)
@pytest.mark.parametrize("writes", [0, 1, 2, 3, 4, 19])
def test_an_interrupted_init_continues(writes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    def write(path: Path, data: bytes) -> None:
        if next(numbers) == writes:
            raise KeyboardInterrupt
        original(path, data)

    numbers, original = count(), certificates._write
    monkeypatch.setattr(certificates, "_write", write)
    assert call(*INIT).returncode == 130
    in_use = {path: key for path, key in keys().items() if path.name == "ca.key" or path.with_suffix(".crt").exists()}
    ok(*INIT)
    assert in_use.items() <= keys().items()
    for name in ("node-1", "node-2", "node-3", "source", "app", "admin"):
        Tls(LocalCluster.load(f"site/{name}").client_tls_dir)
        assert Path(f"site/{name}/ca.crt").read_bytes() == Path("site/ca.crt").read_bytes()


def test_machines_are_added_and_replaced_under_new_numbers() -> None:
    ok(*INIT)
    before = keys()
    shutil.copytree("site/node-3", "copy")
    assert "member add" not in ok(*INIT, "--host=10.0.0.4,zone=b,advertise=10.1.0.4")
    added = planned("site/node-4")
    assert list(added) == ["coordinator-4", "store-4"]
    store = [added["store-4"][flag] for flag in ("--addr", "--advertise-addr", "--label")]
    assert store == ["10.0.0.4:20160", "10.1.0.4:20160", "zone=b"]

    replace = ("cluster", "init", "site", "--host=10.0.0.5", "--replace=10.0.0.2")
    assert ok(*replace) == ok(*replace)
    assert list(planned("site/node-5")) == ["meta-root-5", "coordinator-5", "store-5"]
    assert list(planned("site/node-3")) == list(planned("copy")) == ["meta-root-3", "coordinator-3", "store-3"]
    assert locate("site/app").hosts == ("10.0.0.1:2379", "10.0.0.3:2379", "10.1.0.4:2379", "10.0.0.5:2379")
    assert before.items() < keys().items()

    follow_hint("cluster", "init", "site", "--source=10.0.0.8")
    ok("cluster", "init", "site", "--source=10.0.0.8", "--host=10.0.0.1,zone=a")
    assert LocalCluster.load("site/source").machine.host == "10.0.0.8"
    assert planned("site/node-1")["store-1"]["--label"] == "zone=a"


@pytest.mark.parametrize(
    "options",
    [
        "",
        "--host a:2379",
        "--host a,b",
        "--host a --host a",
        "--host a --host A",
        "--host 10.0.0.256",
        "--host fe80::1%eth0",
        "--host 0.0.0.0",
        "--host a,zone=",
        "--host a --source b,zone=c",
        "--host a --replace b",
    ],
)
def test_a_refused_init_writes_nothing(options: str) -> None:
    assert call("cluster", "init", "site", *options.split()).returncode == 2
    assert not Path("site").exists()


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        ('"format": 1', '"format": 2, "more": 0', "format 2 is not 1"),
        ('"replaced_by": 0', '"replaced_by": 9', "replaced_by"),
        ('"has_meta_root": true', '"has_meta_root": false', "must have a meta-root"),
        ('"10.0.0.1"', '"10.0.0.2"', "the same host"),
        ('"10.0.0.1"', '"10.0.0.7"', "does not name 10.0.0.7"),
        ('"topology.json"', '""', "should be"),
    ],
)
def test_a_wrong_edit_of_the_site_changes_nothing(old: str, new: str, error: str) -> None:
    ok(*INIT)
    file = Path("site/site.json")
    file.write_text(file.read_text().replace(old, new, 1))
    assert error in call("cluster", "init", "site", "--host=10.0.0.4").stderr
    assert not Path("site/node-4").exists()


def test_a_repeated_init_says_what_it_keeps() -> None:
    ok(*INIT)
    Path("site/node-1/topology.json").write_text("mine")
    warnings = call(*INIT[:5], "--host=10.0.0.33").stderr
    assert "also keeps 10.0.0.3." in warnings and "node-1/topology.json was edited" in warnings
    assert [path.read_text() for path in Path("site").rglob("topology.json.*")] == ["mine"]
    assert not call("cluster", "init", "site", "--host=10.0.0.5", "--replace=10.0.0.1").stderr
    assert "already" in call("cluster", "init", "site", "--host=10.0.0.6", "--replace=10.0.0.1").stderr


def test_the_first_machine_is_updated_when_regions_get_more_replicas() -> None:
    ok(*INIT[:4])
    assert planned("site/node-1")["coordinator-1"]["--replicas"] == "1"
    assert "cluster up --db node-1" in ok(*INIT)
    assert planned("site/node-1")["coordinator-1"]["--replicas"] == "3"


def test_the_status_of_a_site_advises_machines_instead_of_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    ok(*INIT)
    start = Hint("serve --store-id 3 ...", note=START_IT)
    hints = [start, Hint("store replace 3", condition=IF_LOST), NEW_STORE, FIRST_STORE, FIND_STORES]
    advice = {"next": hints, "meta_roots": [], "stores": [], "regions": []}
    monkeypatch.setattr("nokv.local.status.cluster", AsyncMock(return_value=advice))
    commands = cluster_status(LocalCluster.load("site/admin"))["next"]
    assert [command.split()[2] for command in commands] == ["up", "replace", "add", "recover"]
    assert commands[-1].condition == FIND_STORES.condition  # A new site knows no store either, and has lost nothing.


def test_a_restore_that_fails_before_the_move_has_no_summary(monkeypatch: pytest.MonkeyPatch) -> None:
    ok(*INIT)
    before = sorted(Path("site/source").iterdir())
    monkeypatch.setattr(Admin, "state", AsyncMock(return_value=Mock(routes=[])))
    result = call("cluster", "restore", "mistyped", "--db", "site/source")
    assert result.returncode != 0 and "mistyped" in result.stderr
    assert result.stdout == ""
    assert sorted(Path("site/source").iterdir()) == before


def test_the_status_names_the_conversion_although_a_process_is_dead(monkeypatch: pytest.MonkeyPatch) -> None:
    ok(*INIT)
    local = LocalCluster.load("site/admin")
    local.records += [ProcessRecord(f"store-{number}", "store", number, "127.0.0.1:9", "", "", "") for number in (1, 3)]
    monkeypatch.setattr(ProcessRecord, "state", property(lambda record: "dead" if record.id == 3 else "running"))
    advice = {"next": [convert_without(["store-3"]), Hint("regions")], "meta_roots": [], "stores": [], "regions": []}
    monkeypatch.setattr("nokv.local.status.cluster", AsyncMock(return_value=advice))
    commands = cluster_status(local)["next"]
    assert [command.words[:2] for command in commands] == [("cluster", "start"), ("upgrade", "enable")]


def test_init_leaves_a_folder_with_other_files_alone() -> None:
    Path("site").mkdir()
    Path("site/topology.json").write_text("mine")
    assert call(*INIT).returncode == 4
    assert [path.read_text() for path in Path("site").iterdir()] == ["mine"]


@pytest.mark.e2e
@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd")
def test_systemd_accepts_the_unit_wherever_the_folder_is() -> None:
    ok(*INIT)
    folder = Path('my 100%n "$HOME"\n\\é').absolute()
    shutil.copytree("site/node-1", folder)
    unit = refresh_unit(LocalCluster.load(folder))
    assert unit.read_text().count(r'/my 100%%n \x22$$HOME\x22\x0a\x5c\xc3\xa9"') == 1
    units = [shutil.copy(unit, "."), "site/node-2/nokv-node-2.service"]
    done = subprocess.run(["systemd-analyze", "verify", *units], capture_output=True, text=True, check=False)
    # A unit names the user who runs the tests, and systemd advises against the user `nobody`.
    remarks = [line for line in done.stderr.splitlines() if "nokv-" in line and "Special user nobody" not in line]
    assert done.returncode == 0 and not remarks, done.stderr
    unit.write_text("mine")
    assert refresh_unit(LocalCluster.load(folder)).read_text() == "mine"


@pytest.mark.parametrize("is_of_0_7", [False, True])
def test_a_second_start_follows_its_options_and_the_edited_topology(is_of_0_7: bool) -> None:
    ok(*INIT)
    planned("m", **OWN_FILE, insecure_listen=True, auto_split=64, read_lease=True)
    if is_of_0_7:
        found = LocalCluster.load("m")
        found.machine = None
        found.save()
    topology = Path("site/topology.json")
    topology.write_text(topology.read_text().replace("10.0.0.3", "10.0.0.4"))
    second = planned("m", tls_dir="site/node-1", read_lease=False, replicas=2)
    assert all("--tls-dir" in flags and "--insecure-listen" not in flags for flags in second.values())
    assert second["store-1"]["--auto-split"] == "64" and "--read-lease" not in second["store-1"]
    assert second["store-1"]["--coordinator-addr"] == "10.0.0.1:2379,10.0.0.2:2379,10.0.0.4:2379"
    assert second["coordinator-1"]["--replicas"] == "2"
    Path("m/store-1/wal").mkdir(parents=True)
    for wrong in ({"host": "10.0.0.2"}, {"host": "10.0.0.7"}, {"tls_dir": "missing"}):
        with pytest.raises(UsageError):
            planned("m", **wrong)
    assert planned("m") == second


@pytest.mark.e2e
def test_only_the_processes_that_an_option_concerns_are_stopped() -> None:
    ok(*INIT)
    found = plan_machine("site/node-1", {}, print)
    with subprocess.Popen(["cat"], stdin=-1) as root, subprocess.Popen(["cat"], stdin=-1) as store:
        for name, process in (("meta-root-1", root), ("store-1", store)):
            found.get(name).pid, found.get(name).identity = process.pid, processes.identify(process.pid)
        found.save()
        for given, state in (({}, "running"), ({"auto_split": 64}, "dead")):
            states = [record.state for record in plan_machine("site/node-1", given, print).records]
            assert states == ["running", "stopped", state]
        assert not processes.identify(store.pid)


def test_a_folder_that_is_copied_again_keeps_its_processes_and_options() -> None:
    ok(*INIT)
    shutil.copytree("site/node-1", "m")
    found = plan_machine("m", {"auto_split": 64}, print)
    found.get("store-1").pid = 1 << 30
    found.save()
    ok(*INIT, "--host=10.0.0.4")
    shutil.copytree("site/node-1", "m", dirs_exist_ok=True)
    assert LocalCluster.load("m").records == found.records
    store = planned("m")["store-1"]
    assert store["--auto-split"] == "64" and "10.0.0.4:2379" in store["--coordinator-addr"]


def test_the_folder_of_another_machine_starts_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address")

    ok(*INIT)
    monkeypatch.setattr(socket, "create_server", refuse)
    monkeypatch.setattr(LocalCluster, "start", lambda *_, **__: pytest.fail("a process was started"))
    assert "is another machine" in call("cluster", "up", "--db=site/node-1", "--host=10.0.0.2").stderr
    assert "10.0.0.1, which is not an address of this" in call("cluster", "up", "--db=site/node-1", "--detach").stderr
    planned("m", **OWN_FILE, insecure_listen=True)
    assert "store-2" in planned("m", host="10.0.0.2")


@pytest.mark.parametrize("part", [{"machine": {"host": "10.0.0.1", "topology": 3}}, {"options": [1]}])
def test_a_wrong_edit_of_a_folder_is_named(part: dict[str, object]) -> None:
    ok(*INIT)
    file = Path("site/node-1/cluster.json")
    file.write_text(json.dumps(json.loads(file.read_text()) | part))
    with pytest.raises(UsageError, match="is not a cluster description"):
        planned("site/node-1")


def test_a_new_data_directory_is_refused_until_the_data_is_there() -> None:
    ok(*INIT)
    planned("m", **OWN_FILE, insecure_listen=True)
    Path("m/store-1").mkdir()
    Path("m/store-1/CURRENT").touch()
    topology = json.loads(Path("site/topology.json").read_text())
    topology["stores"][0]["work_dir"] = str(Path("disk").absolute())
    Path("site/topology.json").write_text(json.dumps(topology))
    with pytest.raises(PreconditionFailed) as refusal:
        planned("m")
    Path.rename(*map(Path, shlex.split(refusal.value.hint.partition("mv -T ")[2])))
    assert Path(planned("m")["store-1"]["--workdir"], "CURRENT").exists()


def test_a_name_that_is_loopback_on_its_own_machine(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    addresses = {"db1": "127.0.1.1", "db2": "192.0.2.2"}
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, *_, **__: [(0, 0, 0, "", (addresses[host], 0))])
    monkeypatch.setattr("nokv.server.logs.configure_logging", lambda _level: None)
    ok("cluster", "init", "site", "--host=db1", "--host=db2")
    store = planned("site/node-1")["store-1"]
    assert (store["--addr"], store["--advertise-addr"]) == ("0.0.0.0:20160", "db1:20160")
    assert planned("site/node-2")["store-2"]["--addr"] == "db2:20160"
    addresses["db2"] = "2001:db8::2"
    assert planned("site/node-1")["store-1"]["--addr"] == "[::]:20160"
    assert planned("site/node-1", insecure_listen=True)["store-1"]["--addr"] == "db1:20160"
    assert "warning  db1 is the loopback address 127.0.1.1" in capsys.readouterr().out
    with caplog.at_level(logging.WARNING):
        DaemonOptions.settle("db1:20160", metrics_addr=None, insecure_listen=True, log_level="info")
    assert "db1 is the loopback address 127.0.1.1" in caplog.text
