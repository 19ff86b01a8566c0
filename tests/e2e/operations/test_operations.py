"""A local cluster with three of everything and TLS everywhere, run by the commands an operator types."""

import json
import os
import re
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest

import nokv
from nokv._ext.cluster.command import pack_writes
from nokv.cli.main import run
from nokv.client import AsyncClusterClient
from nokv.client.routing.attempt import Again
from nokv.cluster.mvcc.requests import (
    CommitLocks,
    Prewrite,
    Resolve,
    encode_step,
)
from nokv.errors import NotTrusted, UsageError
from nokv.local import processes
from nokv.local.cluster import LocalCluster, free_ports
from nokv.rpc.blocking import open_blocking_channel
from nokv.rpc.roles import RULES
from nokv.rpc.tls import load_tls, refusal
from nokv.rpc.transport import is_oversize
from tests.e2e.helpers.commands import ROOT, call, call_alone, ok
from tests.support.waiting import async_until, until

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]


def answer(*arguments: str | Path) -> Any:
    return json.loads(ok(*arguments, "--json"))


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    root = tmp_path_factory.mktemp("operations")
    ok("cluster", "up", "--dir", root / "c", "--meta-roots", "3", "--coordinators", "3", "--stores", "2",
       "--tls-dir", root / "ca", "--detach")  # fmt: skip
    try:
        yield root / "c"
    finally:
        LocalCluster.load(root / "c").stop_all()


@pytest.fixture
def cluster(directory: Path) -> LocalCluster:
    return LocalCluster.load(directory)


@pytest.mark.long(ci=True)
def test_every_plane_insists_on_tls(cluster: LocalCluster) -> None:
    assert len(cluster.records) == 8
    for record in cluster.records:
        error = refusal(record.address, None, "failed to connect", timeout_s=30)
        assert error is not None and "speaks TLS" in str(error), record.name
        assert refusal(record.address, load_tls(cluster.client_tls_dir), "failed to connect") is None, record.name


@pytest.mark.long(ci=True)
def test_verbs_work_over_tls_and_are_refused_without(directory: Path, cluster: LocalCluster) -> None:
    status = answer("cluster", "status", "--dir", directory)
    assert {p["state"] for p in status["processes"]} == {"running"}
    members = answer("regions", "--dir", directory)["regions"][0]["peers"]
    assert [p["store_id"] for p in members] == [1, 2]  # expanded while it started
    ok("put", "greeting", "hello", "--dir", directory)
    assert ok("get", "greeting", "--dir", directory) == "hello\n"

    coordinators = cluster.coordinator_addresses
    with nokv.connect(coordinators, tls_dir=cluster.client_tls_dir, timeout_s=30.0) as db:
        assert db.get(b"greeting") == b"hello"
        db.put_many({b"k%03d" % n: b"v" for n in range(100)})
        assert sum(1 for _ in db.scan(prefix=b"k")) == 100
    with nokv.connect(coordinators, timeout_s=30.0) as db, pytest.raises(NotTrusted, match="speaks TLS"):
        db.get(b"greeting")
    refused = call("get", "greeting", "--coordinator", coordinators[0])
    assert refused.returncode == 7 and "--tls-dir" in refused.stderr and "Traceback" not in refused.stderr

    store = cluster.get("store-1").address
    for arguments in (
        ["migrate", "transfer-leader", "--addr", store, "--peer", "201"],
        ["migrate", "transfer-leader", "--addr", store, "--peer", "101"],
        ["execution", "--addr", store],
        ["root", "status", "--addr", cluster.get("meta-root-2").address],
        ["coordinator", "status", "--db", cluster.get("coordinator-2").address],
    ):
        assert call(*arguments).returncode == 7, arguments
        ok(*arguments, "--tls-dir", str(cluster.client_tls_dir))


@pytest.mark.long(ci=True)
def test_the_log_says_who_asked_and_holds_no_value(directory: Path, cluster: LocalCluster) -> None:
    canary = "canary-7f3a91"
    ok("put", "secret", canary, "--dir", directory)
    ok("migrate", "transfer-leader", "--addr", cluster.get("store-2").address, "--peer", "101",
       "--tls-dir", str(cluster.client_tls_dir))  # fmt: skip
    logs = "".join(Path(record.log).read_text("utf-8", "replace") for record in cluster.records)
    assert re.search(r"TransferLeader\(region_id=1, peer_id=101\), asked by admin \(admin\) at \S+: done", logs)
    assert canary not in logs and canary not in (directory / "cluster.json").read_text()
    for record in cluster.records:
        assert "BEGIN" not in Path(f"/proc/{record.pid}/cmdline").read_text()


@pytest.mark.long(ci=True)
def test_every_plane_refuses_every_call_above_a_reader(directory: Path, cluster: LocalCluster) -> None:
    tls = load_tls(answer("cert", "issue", directory.parent / "ca", "looker", "--role", "reader")["directory"])
    refused = set()
    above = {name for name, rule in RULES.items() if rule.role != "reader"}
    for process in ("store-1", "coordinator-1", "meta-root-1"):
        with open_blocking_channel(cluster.get(process).address, [], tls) as channel:
            for name in above:
                with pytest.raises(grpc.RpcError) as raised:
                    channel.unary_unary(f"/nokv.v1.{name}")(b"", timeout=30.0)
                if raised.value.code() is not grpc.StatusCode.UNIMPLEMENTED:
                    assert raised.value.code() is grpc.StatusCode.PERMISSION_DENIED, (process, name)
                    refused.add(name)
    assert refused == above


@pytest.mark.long(ci=True)
def test_what_each_role_may_do(directory: Path, cluster: LocalCluster) -> None:
    ca, coordinators = directory.parent / "ca", cluster.coordinator_addresses
    for role in ("reader", "writer"):
        assert answer("cert", "issue", ca, f"a-{role}", "--role", role)["role"] == role
        there = ("--coordinator", coordinators[0], "--tls-dir", ca / f"a-{role}")
        ok("cluster", "status", *there)
        for act in (["region", "split", "--key", "m"], ["store", "drain", "2"]):
            refused = call(*act, *there)
            assert refused.returncode == 7 and "needs the role admin" in refused.stderr, refused.stderr
    with (
        nokv.connect(coordinators, tls_dir=ca / "a-writer", timeout_s=30.0) as writer,
        nokv.connect(coordinators, tls_dir=ca / "a-reader", timeout_s=30.0) as reader,
    ):
        writer.run(lambda txn: txn.put(b"role", b"kept"))
        for write in (
            lambda: reader.put(b"role", b"x"),
            lambda: reader.put(b"role", bytes(5 << 20)),  # is sent in pieces
            lambda: reader.put(b"role", b"x", ttl_ms=1000),
            lambda: reader.put(b"role", b"x", expect=1),
            lambda: reader.delete(b"role"),
            lambda: reader.pop(b"role"),
        ):
            with pytest.raises(nokv.ReadOnly, match="needs the role writer"):
                write()
            assert dict(reader.scan(prefix=b"role")) == {b"role": b"kept"}
    logs = "".join(Path(record.log).read_text("utf-8", "replace") for record in cluster.records)
    assert "a write, asked by a-reader (reader)" in logs and "SplitRegion, asked by a-writer (writer)" in logs


@pytest.mark.long(ci=True)
async def test_a_reader_gets_past_locks_and_decides_nothing(directory: Path, cluster: LocalCluster) -> None:
    ca, coordinators = directory.parent / "ca", cluster.coordinator_addresses
    ok("cert", "issue", ca, "report", "--role", "reader")
    async with (
        AsyncClusterClient(coordinators, tls_dir=cluster.client_tls_dir, timeout_s=30.0) as writer,
        AsyncClusterClient(coordinators, tls_dir=ca / "report", timeout_s=30.0) as reader,
    ):
        deadline = writer.backend.deadlines.deadline(120.0)
        # The stores roll back an expired transaction by themselves, so only the dead one may have a short life.
        for name, ttl_ms in ((b"tx/committed", 600_000), (b"tx/dead", 1), (b"tx/alive", 600_000)):
            start_ts, writes = await writer.timestamp(), [(name, b"v"), (name + b"2", b"v")]
            await writer.backend.steps.one(name, Prewrite(start_ts, writes, primary=name, lock_ttl_ms=ttl_ms), deadline)
            if name == b"tx/committed":
                commit = CommitLocks(start_ts, [(name, None)], commit_ts=await writer.timestamp(), records_outcome=True)
                await writer.backend.steps.one(name, commit, deadline)
        resolve = Resolve(start_ts, [], commit_ts=await reader.timestamp())
        with pytest.raises(nokv.ReadOnly):
            await reader.backend.steps.one(name, resolve, deadline)

        async def send_as_read(commands: bytes) -> object:
            await reader.get(b"tx/absent")  # finds the leader
            route = reader.backend.sender.cache.find(name)
            return await reader.backend.sender.attempt(route, commands, write=False, read_ts=0, deadline=deadline)

        for commands in (encode_step(resolve), pack_writes([(b"tx/as-a-read", b"v")])):
            with pytest.raises(UsageError):
                await async_until(partial(send_as_read, commands), retry_on=Again)
        assert [key async for key, _ in reader.scan(prefix=b"tx/")] == [b"tx/committed", b"tx/committed2"]
        commit = CommitLocks(start_ts, writes, commit_ts=await writer.timestamp())
        await writer.backend.steps.one(name, commit, deadline)
        assert await reader.get(b"tx/alive2") == b"v"


@pytest.mark.long(ci=True)
def test_the_death_of_the_lease_holder(directory: Path, cluster: LocalCluster) -> None:
    def events() -> list[str]:
        rows = answer("root", "log", "--kind", "lease", "--dir", directory)["rows"]
        return [row["kind"] for row in rows if row["kind"] not in ("lease-renewed", "handoff-reattached")]

    def lease_holder() -> str | None:
        return answer("cluster", "status", "--dir", directory)["lease_holder"]

    def handed_over() -> bool:
        """On a busy machine the lease may also change hands before and after this hand-over."""
        return "lease-sealed lease-granted handoff-confirmed handoff-closed" in " ".join(events()[earlier:])

    earlier = len(events())
    holder = until(lease_holder)
    ok("cluster", "kill", holder, "--dir", directory)
    with nokv.connect(cluster.coordinator_addresses, tls_dir=cluster.client_tls_dir, timeout_s=30.0) as db:
        assert db.timestamp() > 0  # only a holder of the lease gives out timestamps
    assert until(lease_holder) != holder
    ok("cluster", "start", holder, "--dir", directory)
    until(handed_over)
    audit = until(lambda: call("root", "audit", "--dir", directory, "--json").stdout, "the meta-roots have a leader")
    assert all(g["holds"] for g in json.loads(audit)["guarantees"])


@pytest.mark.long(ci=True)
def test_status_begins_with_what_a_lost_process_costs(directory: Path, cluster: LocalCluster) -> None:
    asked = (["--dir", str(directory)], ["--coordinator", ",".join(cluster.coordinator_addresses), "--tls-dir",
             str(cluster.client_tls_dir)])  # fmt: skip

    def check_reported(problem: str, target: list[str]) -> bool:
        """The text differs while another process is slow to answer, or an election is under way."""
        found = answer("cluster", "status", *target)
        assert not found["healthy"] and any(said.startswith(problem) for said in found["problems"]), found
        assert ok("cluster", "status", *target).startswith("PROBLEM  ")
        return True

    gone = cluster.get("coordinator-3").address
    for name, problem in (
        ("meta-root-3", "meta-root-3 does not answer: one more loss stops scans, snapshots and changes"),
        ("coordinator-3", f"the coordinator at {gone} does not answer: 2 others do the work"),
        ("store-2", "region 1 has no majority and cannot be written: peer 201 on store 2 is not there"),
    ):
        ok("cluster", "kill", name, "--dir", directory)
        for target in asked:
            until(partial(check_reported, problem, target), retry_on=AssertionError)
        ok("cluster", "up", "--dir", directory, "--detach")  # it starts what is missing
        until(lambda: answer("cluster", "status", "--dir", directory)["healthy"])


@pytest.mark.long(ci=True)
def test_health_and_readiness(cluster: LocalCluster) -> None:
    def asked(address: str, path: str) -> tuple[int, bytes]:
        try:
            with urllib.request.urlopen(f"http://{address}/{path}", timeout=30) as found:
                return found.status, found.read()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read()

    deadline = time.monotonic() + 30
    for record in cluster.records:
        assert asked(record.metrics_address, "healthz") == (200, b"ok\n"), record.name
        while (found := asked(record.metrics_address, "readyz")) != (200, b"ok\n"):
            # On a busy machine a region may be without a leader for a moment, and then this is the right answer.
            assert found[0] == 503 and time.monotonic() < deadline, (record.name, found)
    coordinator = cluster.role("coordinator")[0].metrics_address
    until(lambda: asked(coordinator, "readyz?cluster") == (200, b"ok\n"), "the cluster is healthy")
    cluster.kill("store-2")
    code, text = asked(coordinator, "readyz?cluster")
    assert code == 503 and b"store 2 at" in text
    until(lambda: asked(coordinator, "readyz") == (200, b"ok\n"), "a stopped store makes no coordinator unready")
    cluster.start("store-2")


@pytest.mark.long(ci=True)
@pytest.mark.parametrize(
    ("name", "method"),
    [
        ("meta-root-1", "/nokv.v1.Root/Append"),
        ("coordinator-1", "/nokv.v1.Coordinator/PublishRootEvent"),
        ("store-1", "/nokv.v1.Admin/AddPeer"),
    ],
)
def test_a_huge_message_is_refused_before_it_is_read(cluster: LocalCluster, name: str, method: str) -> None:
    address = cluster.get(name).address
    unlimited = [("grpc.max_send_message_length", -1)]
    with open_blocking_channel(address, unlimited, load_tls(cluster.client_tls_dir)) as channel:
        with pytest.raises(grpc.RpcError) as failed:
            channel.unary_unary(method)(b"\0" * (81 << 20), timeout=30.0)
    assert isinstance(failed.value, grpc.Call)
    assert failed.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert is_oversize(str(failed.value.details()))


@pytest.mark.long(ci=True)
def test_a_second_process_cannot_share_a_port(directory: Path, cluster: LocalCluster, tmp_path: Path) -> None:
    root, coordinator, store = (cluster.get(f"{role}-1") for role in ("meta-root", "coordinator", "store"))
    for arguments in (
        ["meta-root", "--workdir", str(tmp_path / "r"), "--addr", root.address],
        ["coordinator", "--root-peer", f"1={root.address}", "--addr", coordinator.address],
        ["serve", "--workdir", str(tmp_path / "s"), "--store-id", "9", "--addr", store.address,
         "--coordinator-addr", coordinator.address],
    ):  # fmt: skip
        done = call_alone("nokv.cli", *arguments, "--tls-dir", str(Path(cluster.tls_dir) / "store-1"))
        assert done.returncode == 5 and "cannot listen" in done.stderr, (arguments, done.stderr)


def test_only_its_own_processes_are_touched(tmp_path: Path) -> None:
    stranger = subprocess.Popen([sys.executable, "-c", "import sys; sys.stdin.read()"], stdin=subprocess.PIPE)
    try:
        found = LocalCluster.create(tmp_path / "c", meta_roots=1, stores=0)
        found.get("meta-root-1").pid = stranger.pid  # a matching pid with another start time
        found.get("meta-root-1").identity = "an earlier boot:1"
        found.get("coordinator-1").pid = stranger.pid  # a matching pid without a start time
        found.save()
        for name in ("meta-root-1", "coordinator-1"):
            assert call("cluster", "kill", name, "--dir", tmp_path / "c").returncode == 4
        ok("cluster", "down", "--dir", tmp_path / "c")
        assert processes.identify(stranger.pid)
    finally:
        stranger.communicate()


# -- a topology file ---------------------------------------------------------------------------------------------------
@pytest.fixture
def topology(tmp_path: Path) -> Path:
    root, coordinator, store = free_ports(3)
    document = {
        "meta_root": {"peers": [{"node_id": 1, "addr": f"127.0.0.1:{root}", "work_dir": str(tmp_path / "root")}]},
        "coordinator": {"addr": f"127.0.0.1:{coordinator}", "docker_addr": "coordinator-1:2379"},
        "stores": [{"store_id": 7, "addr": f"127.0.0.1:{store}", "work_dir": str(tmp_path / "store")}],
        "regions": [{"id": 1, "peers": [{"store_id": 7, "peer_id": 701}]}],
    }
    path = tmp_path / "topology.json"
    path.write_text(json.dumps(document))
    return path


@pytest.mark.long(ci=True)
def test_daemons_read_the_topology_file(topology: Path, tmp_path: Path) -> None:
    nokv.open(tmp_path / "store").close()
    ok("migrate", "init", "--workdir", tmp_path / "store", "--store", "7", "--peer", "701")
    started: list[subprocess.Popen[str]] = []
    try:
        for arguments in (["meta-root"], ["coordinator"], ["serve", "--store-id", "7"]):
            process = subprocess.Popen(
                [sys.executable, "-m", "nokv.cli", *arguments, "--config", str(topology)],
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                text=True,
                env={**os.environ, "PYTHONPATH": str(ROOT)},
            )
            started.append(process)
            assert process.stdout is not None
            assert any(line.startswith("ready ") for line in process.stdout), arguments
        address = json.loads(topology.read_text())["coordinator"]["addr"]
        with nokv.connect(address, timeout_s=30.0) as db:
            db.put(b"k", b"v")
            assert db.get(b"k") == b"v"
    finally:
        for process in reversed(started):
            process.terminate()
            process.communicate(timeout=30)
    assert [process.returncode for process in started] == [0, 0, 0]


@pytest.mark.parametrize(
    ("arguments", "code", "says"),
    [
        (["meta-root", "--node-id", "2"], 3, "lists no meta-root 2"),
        (["serve", "--store-id", "8"], 3, "lists no store 8"),
        (["serve", "--store-id", "7", "--scope", "docker"], 2, "has no docker_addr"),
        (["cluster", "up", "--dir", "never", "--stores", "0"], 2, "lives on store 7"),
        (["cluster", "up", "--dir", "never", "--meta-roots", "2"], 2, "1, 3 or 5"),
    ],
)
def test_what_a_topology_file_does_not_say(
    topology: Path, tmp_path: Path, arguments: list[str], code: int, says: str, capsys: pytest.CaptureFixture[str]
) -> None:
    given = [str(tmp_path / a) if a == "never" else a for a in arguments]
    assert run([*given, "--config", str(topology)]) == code
    assert says in capsys.readouterr().err
    assert not (tmp_path / "never").exists()


@pytest.mark.long(ci=True)
def test_options_override_the_file(topology: Path, tmp_path: Path) -> None:
    ok("cluster", "up", "--dir", tmp_path / "c", "--config", topology, "--coordinators", "2", "--detach")
    found = LocalCluster.load(tmp_path / "c")
    try:
        assert [r.name for r in found.records] == ["meta-root-1", "coordinator-1", "coordinator-2", "store-7"]
        assert found.get("store-7").workdir == str(tmp_path / "store")
        again = call("cluster", "up", "--dir", tmp_path / "c", "--coordinators", "3", "--stores", "2", "--detach")
        assert again.returncode == 0 and "adding coordinator-3, store-8" in again.stderr
        found = LocalCluster.load(tmp_path / "c")
        assert [r.name for r in found.role("store")] == ["store-7", "store-8"]
    finally:
        assert found.stop_all() == []


def test_an_address_that_others_reach_needs_tls(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    workdir, (port, metrics_port) = str(tmp_path / "r"), free_ports(2)

    def refusal_of(host: str, metrics_host: str, *options: str) -> str:
        addresses = ["--addr", f"{host}:{port}", "--metrics-addr", f"{metrics_host}:{metrics_port}"]
        assert run(["meta-root", "--workdir", workdir, *addresses, *options]) == 2
        for refused in (port, metrics_port):  # The command ran in this process, so a listener would outlive it.
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(("127.0.0.1", refused), timeout=10).close()
        return capsys.readouterr().err

    for found in (refusal_of("0.0.0.0", "127.0.0.1"), refusal_of("127.0.0.1", "0.0.0.0")):
        assert "in plain text" in found and "--insecure-listen" in found
    assert "has no ca.crt" in refusal_of("127.0.0.1", "127.0.0.1", "--tls-dir", str(tmp_path))
    assert not Path(workdir).exists()
    with pytest.raises(UsageError):
        nokv.connect(f"127.0.0.1:{port}", tls_dir=tmp_path)
