"""`nokv cluster up` applies or refuses each option, and Ctrl-C stops what the command started."""

import json
import socket
import subprocess
import sys

import pytest

from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance.facts import gather
from nokv.admin.maintenance.health import IF_RETIRED
from nokv.errors import UsageError
from nokv.local import processes
from nokv.local.cluster import LocalCluster, free_ports
from nokv.local.plan import check_unchanged
from nokv.local.topology import load_topology, process_specs
from tests.e2e.helpers.commands import ROOT, call, ok
from tests.support.waiting import until


@pytest.mark.e2e
@pytest.mark.parametrize(("was_running", "options"), [(False, []), (False, ["--detach"]), (True, ["--detach"])])
def test_ctrl_c_while_the_cluster_settles(tmp_path, monkeypatch, was_running, options):
    def start_all(cluster, **_options):
        record = cluster.get("meta-root-1")
        record.pid, record.identity = server.pid, processes.identify(server.pid)
        cluster.save()

    def interrupt(_cluster):
        raise KeyboardInterrupt

    cluster = LocalCluster.create(tmp_path / "c", meta_roots=1, stores=0)
    monkeypatch.setattr(LocalCluster, "start_all", start_all)
    monkeypatch.setattr("nokv.local.status.settled_status", interrupt)
    with subprocess.Popen(["sleep", "100"]) as server:
        try:
            if was_running:
                start_all(cluster)
            assert call("cluster", "up", "--db", cluster.directory, *options).returncode == 130
            state = LocalCluster.load(cluster.directory).get("meta-root-1").state
        finally:
            server.kill()
    assert state == ("running" if was_running else "stopped")


@pytest.mark.parametrize(
    "options",
    [
        ["--meta-roots", 3],
        ["--stores", 1],
        ["--coordinators", 0],
        ["--replicas", 3],
        ["--seed", "other"],
        ["--config", ROOT / "raft_config.example.json"],
    ],
    ids=lambda options: options[0],
)
def test_a_change_that_an_existing_cluster_cannot_make_is_refused(tmp_path, options):
    cluster = LocalCluster.create(tmp_path / "c", meta_roots=1, stores=2)
    refused = call("cluster", "up", "--db", cluster.directory, "--detach", "--read-lease", *options)
    assert refused.returncode == 2 and options[0] in refused.stderr
    assert LocalCluster.load(cluster.directory).records == cluster.records


@pytest.mark.parametrize("is_of_0_7", [False, True])
def test_the_first_command_still_starts_a_cluster_that_has_grown(tmp_path, is_of_0_7):
    cluster, lines = LocalCluster.create(tmp_path / "c", meta_roots=1, stores=2), []
    if is_of_0_7:
        cluster.first_counts = {}
    cluster.add_store()
    check_unchanged(LocalCluster.load(cluster.directory), {"meta_roots": 1, "stores": 2}, lines.append)
    assert lines == ["warning  the cluster has 3 stores by now, and --stores 2 removes none"]


@pytest.mark.e2e
@pytest.mark.long(ci=True)
def test_the_hint_removes_a_coordinator_that_was_stopped_for_good(tmp_path):
    folder = tmp_path / "c"
    ok("cluster", "up", "--db", folder, "--meta-roots=1", "--coordinators=2", "--stores=1", "--detach")
    try:
        first, second = LocalCluster.load(folder).coordinator_addresses

        def status(db):
            return json.loads(ok("cluster", "status", "--db", db, "--json"))

        until(lambda: len(connect_admin([second]).run(gather).coordinators[0].peers) == 2, "they know each other")
        ok("cluster", "stop", "coordinator-1", "--db", folder)
        assert any(first in problem for problem in status(second)["problems"])
        (hint,) = (hint for hint in status(folder)["hints"] if hint["condition"] == IF_RETIRED)
        ok(*hint["words"], *hint["target"])
        assert first not in (folder / "cluster.json").read_text()
        until(lambda: status(folder)["healthy"] and status(second)["healthy"], "the cluster is healthy")
    finally:
        ok("cluster", "down", "--db", folder)


def test_options_that_would_have_no_effect_are_refused(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(UsageError, match="has no store, and --auto-split"):
        check_unchanged(LocalCluster.describe_new(tmp_path / "etcd", []), {"auto_split": 64}, print)
    file = tmp_path / "t.json"
    file.write_text((ROOT / "raft_config.example.json").read_text())
    cluster = LocalCluster.describe_new(tmp_path / "c", process_specs(load_topology(file)))
    monkeypatch.chdir(cluster.directory)
    check_unchanged(cluster, {"topology": file}, print)
    topology = json.loads(file.read_text())
    topology["stores"][0]["work_dir"] = "other/disk"
    file.write_text(json.dumps(topology))
    with pytest.raises(UsageError, match="keeps store-1 in"):
        check_unchanged(cluster, {"topology": file}, print)


@pytest.mark.e2e
@pytest.mark.long(ci=False)
def test_a_running_cluster_gets_tls_and_more_replicas(tmp_path):
    up = ("cluster", "up", "--db", tmp_path / "c", "--meta-roots", 1, "--stores", 2, "--detach", "--json")
    try:
        address = json.loads(ok(*up, "--replicas", 1))["coordinators"][0]
        ok("put", "key", "value", "--db", address)
        again = (*up, "--replicas", 2, "--tls-dir", tmp_path / "ca")
        status = json.loads(ok(*again))
        assert [len(region["peers"]) for region in status["regions"]] == [2]
        assert "TLS" in call("status", "--db", address).stderr
        assert ok("get", "key", "--db", tmp_path / "c").strip() == "value"
        assert json.loads(ok(*again))["processes"] == status["processes"]
    finally:
        ok("cluster", "down", "--db", tmp_path / "c")


@pytest.mark.e2e
@pytest.mark.long(ci=False)
def test_a_machine_keeps_running_while_its_store_cannot_start(tmp_path):
    root, coordinator, store = (f"127.0.0.1:{port}" for port in free_ports(3))
    topology = {"meta_root": {"peers": [{"node_id": 1, "addr": root}]}, "coordinator": {"addr": coordinator}}
    (tmp_path / "t.json").write_text(json.dumps({**topology, "stores": [{"store_id": 1, "addr": store}]}))
    up = [sys.executable, "-m", "nokv.cli", "cluster", "up", "--db", "m", "--config", "t.json", "--host", "127.0.0.1"]
    with (
        socket.create_server(("127.0.0.1", int(store.partition(":")[2]))) as other,
        subprocess.Popen(up, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as machine,
    ):
        try:
            assert any("store-1 died again" in line and "cannot listen" in line for line in machine.stderr)
            other.close()
            until(lambda: call("execution", "--addr", store).returncode == 0, "the store runs")
        finally:
            machine.terminate()
            machine.communicate()
    assert machine.returncode == 0
