"""The commands that the status and the errors suggest work as printed, on a real cluster with TLS."""

import json
import shlex
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv.local import processes
from nokv.local.cluster import LocalCluster
from tests.e2e.helpers.commands import call, call_alone, follow_hint, ok
from tests.support.waiting import until

pytestmark = [pytest.mark.e2e, pytest.mark.long(ci=True), pytest.mark.timeout(300)]


class Cluster:
    """The local cluster `my c`. `options` name it as another machine would, by its address and a certificate."""

    def __init__(self, *options: object) -> None:
        ok("cluster", "up", "--db", "my c", "--tls-dir", "my ca", "--detach", *options)
        self.local = LocalCluster.load("my c")
        (self.address,) = self.local.coordinator_addresses
        self.options = ("--db", self.address, "--tls-dir", "my ca/admin")

    def control(self, action: str, *names: str) -> None:
        for name in names:
            ok("cluster", action, name, "--db", "my c", *["--no-wait"] * (action == "start"))

    def status(self) -> dict[str, Any]:
        return json.loads(ok("status", "--json", *self.options))

    def wait_until_healthy(self) -> None:
        until(lambda: self.status()["healthy"], "the cluster is healthy", limit_s=90)

    def hint(self, *words: str) -> tuple[str, dict[str, Any]]:
        """Wait until the status suggests this command, and return its line and its parts."""

        def find() -> tuple[str, dict[str, Any]] | None:
            found = self.status()
            hints = zip(found["next"], found["hints"], strict=True)
            return next((pair for pair in hints if pair[1]["words"][: len(words)] == list(words)), None)

        return until(find, f"the status suggests {words}", limit_s=90)

    def connect(self) -> Any:
        return nokv.connect(self.address, tls_dir="my ca/admin", timeout_s=30)


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    yield
    LocalCluster.load("my c").stop_all()


def run(line: str, *more: str, **filled: str) -> str:
    """Run a hint as a POSIX shell would, with its placeholders filled in."""
    return ok(*(filled.get(word, word) for word in shlex.split(line, comments=True)[1:]), *more)


def test_errors_and_the_shell_keep_the_cluster_and_its_certificate() -> None:
    cluster = Cluster("--meta-roots", 1, "--stores", 1)
    Path("config/nokv").mkdir(parents=True)
    connection = f'[prod]\naddress = "{cluster.address}"\ntls_dir = "{Path("my ca/admin").absolute()}"\n'
    Path("config/nokv/connections.toml").write_text(connection)
    for target in (cluster.options, ("--db", "my c"), ("--db", "@prod")):
        follow_hint("region", "show", 999, *target)
        follow_hint("region", "move", 1, 9, *target)
    store = cluster.local.get("store-1").address
    for line in (f"execution --addr {store}", f"regions --db {cluster.address}"):
        done = call_alone("nokv_shell.main", "@prod", "-c", line)
        assert done.returncode == 0 and "store" in done.stdout, done.stderr

    child = json.loads(ok("region", "split", "--key", "m", "--json", *cluster.options))["child"]["id"]
    ok("region", "merge", child, 1, *cluster.options)
    report = ("migrate", "report", "--db", "my c/store-1", "--addr", store, "--tls-dir", "my ca/admin", "--json")
    found = json.loads(ok(*report))
    assert (found["cluster"]["region_id"], found["cluster"]["local_hosted"]) == (child, True)
    assert "drain" not in str(found["next_steps"])

    with cluster.connect() as db:
        db.family("jobs", create=True).put(b"k", b"v")
        ok("region", "split", "--family", "jobs", *cluster.options)
        db.drop_family("jobs")
    cluster.wait_until_healthy()


def test_the_status_leads_out_of_a_region_without_a_majority() -> None:
    cluster = Cluster("--meta-roots", 1)
    with cluster.connect() as db:
        db.put(b"k", b"v")
    cluster.wait_until_healthy()

    hanging = cluster.local.get("store-3")
    processes.send_signal(hanging.pid, hanging.identity, signal.SIGSTOP)
    try:
        stats = json.loads(ok("stats", "--db", "my c", "--json"))
    finally:
        processes.send_signal(hanging.pid, hanging.identity, signal.SIGCONT)
    assert "store-1" in stats["stats"] and [text.split(":")[0] for text in stats["missing"]] == ["store-3"]

    cluster.wait_until_healthy()
    cluster.control("kill", "store-2", "store-3")
    assert "no majority" in run(cluster.hint("regions")[0])
    line, parts = cluster.hint("region", "recover")
    assert parts["loses_data"] and line.endswith(f"# {parts['condition']}; this can lose data")
    cluster.control("kill", "store-1")
    words = ["my c/store-1" if word == "STOPPED_STORE" else word for word in shlex.split(line, comments=True)[1:]]
    until(lambda: not call(*words, "--confirm", "recover all").returncode, "the others count as lost", limit_s=90)
    run(json.loads(ok("status", "--db", "my c", "--json"))["next"][0], "--no-wait")
    assert ok("get", "k", "--timeout", 60, *cluster.options).strip() == "v"


def test_the_status_leads_out_of_two_lost_meta_roots() -> None:
    cluster = Cluster("--stores", 1)
    ok("put", "k", "v", *cluster.options)
    lost = ("meta-root-1", "meta-root-2")
    cluster.control("kill", *lost)
    for name in lost:
        shutil.rmtree(f"my c/{name}")
    cluster.control("start", *lost)
    until(lambda: "".join(cluster.status()["problems"]).count("directory is empty") == 2, "both are lost", limit_s=90)
    assert "lost" in run(cluster.hint("root", "status")[0])
    line, _ = cluster.hint("root", "recover")
    cluster.control("kill", *lost, "meta-root-3")
    plan = json.loads(run(line, "--dry-run", "--json", STOPPED_META_ROOT="my c/meta-root-3"))
    run(line, "--confirm", plan["plan"]["cluster_id"], STOPPED_META_ROOT="my c/meta-root-3")
    cluster.control("start", "meta-root-3")
    until(lambda: call("scan", *cluster.options).stdout.split()[-2:] == ["k", "v"], "scans work again", limit_s=90)


def test_an_idle_client_finds_split_regions_after_a_restart_without_a_coordinator() -> None:
    cluster = Cluster("--meta-roots", 1, "--stores", 1)
    keys = [b"%d" % number for number in range(8)]
    with cluster.connect() as db:
        db.put_many(dict.fromkeys(keys, b"v"))
        for key in "426":
            ok("region", "split", "--key", key, *cluster.options)
        cluster.control("kill", "coordinator-1", "store-1")
        cluster.control("start", "store-1")
        assert [db.get(key) for key in reversed(keys)] == [b"v"] * 8
