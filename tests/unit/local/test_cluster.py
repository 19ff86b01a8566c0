import json
import os
import socket
from pathlib import Path

import pytest

from nokv.cluster.clients.store import StoreCalls
from nokv.cluster.control import FORMATS
from nokv.errors import NotFound, PreconditionFailed, Unavailable, UsageError
from nokv.local.cluster import LocalCluster, free_ports
from nokv.local.first_start import first_start
from nokv.local.processes import identify
from nokv.pb import admin_pb2, meta_pb2


def test_description(tmp_path: Path) -> None:
    cluster = LocalCluster.create(tmp_path / "c", meta_roots=3, coordinators=1, stores=2)
    names = [record.name for record in cluster.records]
    assert names == ["meta-root-1", "meta-root-2", "meta-root-3", "coordinator-1", "store-1", "store-2"]
    addresses = {a for r in cluster.records for a in (r.address, r.metrics_address)}
    assert len(addresses) == 12
    again = LocalCluster.load(tmp_path / "c")
    assert again.records == cluster.records
    assert again.coordinator_addresses == [cluster.get("coordinator-1").address]
    assert {p["state"] for p in again.describe()} == {"stopped"}
    added = again.add_store()
    assert added.name == "store-3"
    assert again.get("coordinator-1").address in added.arguments


def test_refusals(tmp_path: Path) -> None:
    LocalCluster.create(tmp_path / "c", stores=0)
    with pytest.raises(PreconditionFailed, match="already holds a cluster"):
        LocalCluster.create(tmp_path / "c")
    with pytest.raises(UsageError):
        LocalCluster.create(tmp_path / "d", meta_roots=2)
    with pytest.raises(NotFound):
        LocalCluster.load(tmp_path / "d")
    found = LocalCluster.load(tmp_path / "c")
    with pytest.raises(NotFound, match="store-9"):
        found.kill("store-9")
    with pytest.raises(PreconditionFailed, match="does not run"):
        found.kill("coordinator-1")
    assert found.stop_all() == []


@pytest.mark.parametrize("text", ["", "{}", "[]", '{"format": 1}', '{"format": 9, "processes": []}', "\x00"])
def test_a_damaged_description_is_one_error(tmp_path: Path, text: str) -> None:
    (tmp_path / "cluster.json").write_text(text)
    with pytest.raises(UsageError, match=r"cluster\.json"):
        LocalCluster.load(tmp_path)


def test_one_command_at_a_time(tmp_path: Path) -> None:
    cluster = LocalCluster.create(tmp_path / "c", stores=0)
    with cluster.locked(), pytest.raises(PreconditionFailed, match="another command"), cluster.locked():
        pass


def test_a_process_that_dies_while_starting_is_reported_with_its_log(tmp_path: Path) -> None:
    cluster = LocalCluster.create(tmp_path / "c", meta_roots=1, stores=0)
    record = cluster.get("meta-root-1")
    record.arguments = ["no-such-command"]
    with pytest.raises(Unavailable, match="no such command"):
        cluster.start("meta-root-1")
    document = json.loads((tmp_path / "c" / "cluster.json").read_text())
    assert document["processes"][0]["pid"] == record.pid
    assert record.state == "dead"


def test_a_stranger_with_the_recorded_pid_is_left_alone(tmp_path: Path) -> None:
    cluster = LocalCluster.create(tmp_path / "c", meta_roots=1, stores=0)
    record = cluster.get("meta-root-1")
    record.pid, record.identity = 1, "another boot:1"
    assert record.state == "dead"
    with pytest.raises(PreconditionFailed):
        cluster.kill("meta-root-1")
    assert cluster.stop("meta-root-1")


def test_ports_are_distinct() -> None:
    assert len(set(free_ports(20))) == 20


def test_clusters_that_start_together_get_different_ports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("random.randrange", lambda _: 0)  # both searches begin at the same port
    ports = free_ports(3) + free_ports(3)
    assert len(set(ports)) == 6
    socket.create_server(("127.0.0.1", ports[0])).close()


def test_who_died_is_named_and_not_who_waits_for_it(tmp_path: Path) -> None:
    cluster = LocalCluster.create(tmp_path / "c", meta_roots=3, stores=0)
    cluster = LocalCluster(cluster.directory, cluster.records, lambda role, address: "no leader elected yet")
    waiting = cluster.get("meta-root-1")
    waiting.pid, waiting.identity = os.getpid(), identify(os.getpid())
    cluster.get("meta-root-2").pid = 1
    with pytest.raises(Unavailable, match="meta-root-2 stopped while starting"):
        cluster.wait_ready(["meta-root-1", "meta-root-2"])


def test_the_lock_brings_what_other_commands_have_changed(tmp_path: Path) -> None:
    waiting = LocalCluster.create(tmp_path)
    LocalCluster.load(tmp_path).add_store()
    with waiting.locked():
        assert len(waiting.role("store")) == 4


def test_a_new_cluster_is_ready_when_every_store_has_joined_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = LocalCluster.create(tmp_path / "c", meta_roots=1, stores=2)
    answers = {store.address: [[], [], list(FORMATS)] for store in cluster.role("store")}

    async def status(store: StoreCalls, **_options: object) -> admin_pb2.ExecutionStatusResponse:
        return admin_pb2.ExecutionStatusResponse(release=meta_pb2.Release(enabled=answers[store.address].pop(0)))

    monkeypatch.setattr(StoreCalls, "execution_status", status)
    monkeypatch.setattr(cluster, "start", lambda name, wait: None)
    monkeypatch.setattr(cluster, "wait_ready", lambda names: None)
    first_start(cluster, [])
    assert not any(answers.values())
