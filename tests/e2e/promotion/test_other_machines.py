"""A move with a topology file and TLS, on four loopback hosts, while the command and a target are killed."""

import json
import os
import random
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from datetime import timedelta
from pathlib import Path

import pytest

import nokv
from nokv.local.cluster import LocalCluster, free_ports
from scripts.demo.stages import Ledger, Writer, verify_entries
from tests.e2e.helpers.commands import call, ok
from tests.support.waiting import until

pytestmark = [pytest.mark.e2e, pytest.mark.long(ci=True), pytest.mark.timeout(900)]

NOKV = [sys.executable, "-m", "nokv.cli"]
HOSTS = {1: "127.0.0.11", 2: "127.0.0.12", 3: "127.0.0.13"}
SESSIONS = {b"session %d" % number: b"%d" % number for number in range(500)}


@pytest.fixture
def move(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Start three machines from a topology file, and yield the command that moves the directory."""
    monkeypatch.chdir(tmp_path)
    ok("cluster", "init", "ca", *(f"--host={host}" for host in HOSTS.values()), "--source", "127.0.0.1")
    ports = dict(zip(("2379", "2380", "20160"), free_ports(3), strict=True))
    topology = re.sub(r":(\d+)", lambda found: f":{ports[found[1]]}", Path("ca/topology.json").read_text())
    Path("topology.json").write_text(topology)
    with ExitStack() as stack:
        stack.callback(_stop, "data.cluster")
        for number, host in HOSTS.items():
            line = f"cluster up --db node-{number} --config topology.json --host {host} --tls-dir ca/node-{number}"
            stack.callback(_stop, f"node-{number}")
            machine = stack.enter_context(subprocess.Popen([*NOKV, *line.split()]))
            stack.callback(machine.terminate)
        to = ",".join(f"{host}:{ports['2379']}" for host in HOSTS.values())
        yield ["migrate", "run", "--db", "data", "--to", to, "--tls-dir", "ca/source", "--leave"]


def _stop(directory: str) -> None:
    with suppress(nokv.NotFound):
        LocalCluster.load(directory).stop_all()


def _fill() -> Ledger:
    ledger, rng = Ledger(), random.Random(1)
    with nokv.open("data") as db:
        for number in range(3000):
            key, value = b"key %d" % number, rng.randbytes(1000)
            db.put(key, value)
            ledger.acknowledged(key, value)
        db.family("sessions", create=True).put_many(SESSIONS, ttl=timedelta(days=1))
    return ledger


def _killed_at(failpoint: str, command: list[str]) -> str:
    environment = {**os.environ, "NOKV_FAILPOINT": f"{failpoint}:kill"}
    done = subprocess.run([*NOKV, *command], env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == -signal.SIGKILL, (failpoint, done.stderr)
    return done.stderr


def _kill_a_target_and_the_copy(command: list[str]) -> None:
    with subprocess.Popen([*NOKV, *command], stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        try:
            assert any("adds a learner" in line for line in process.stderr)
            LocalCluster.load("node-2").kill("store-2")  # Its machine's command restarts it.
            assert any("promoting to voter" in line for line in process.stderr)
        finally:
            process.kill()


def _mistakes_change_nothing(command: list[str]) -> None:
    before = {path: path.stat().st_mtime_ns for path in Path("data").rglob("*")}
    ok("cert", "issue", "ca", "reader", "--role", "reader")
    for options, expected in (
        (("--replicas", 4), "only 3 of the 4 stores"),
        (("--advertise-addr", f"127.0.0.1:{free_ports(1)[0]}"), "cannot call"),
        (("--addr", f"127.0.0.14:{free_ports(1)[0]}"), "certificate"),
        (("--tls-dir", "ca/reader"), "cannot use the certificate"),
    ):
        refused = call(*command, *options)
        assert refused.returncode == 4 and expected in refused.stderr, refused.stderr
    assert before == {path: path.stat().st_mtime_ns for path in Path("data").rglob("*")}
    assert not Path("data.cluster").exists()


def test_a_move_survives_a_kill_in_every_stage(move: list[str]) -> None:
    ledger, to = _fill(), move[move.index("--to") + 1]
    cluster = ("--db", to, "--tls-dir", "ca/app")
    digest = ok("digest", "--db", "data", "--family", "plain").split()[0]
    until(lambda: call(*move, "--dry-run").returncode == 0, "the machines run", limit_s=180)
    _mistakes_change_nothing(move)

    for failpoint in ("check", "plan", "local-catalog-persisted"):
        _killed_at(failpoint, move)
    with_one_coordinator = [word.partition(",")[0] for word in move]
    assert f'programs may connect now: nokv.connect("{to}"' in _killed_at("serve", with_one_coordinator)
    writer = Writer(to.split(","), ledger, sorted(ledger.expected), tls_dir="ca/app")
    writer.start()
    try:
        writer.wait_for(30, 120.0)
        _kill_a_target_and_the_copy(move)
        for failpoint in ("verify", "drained", "leave"):
            _killed_at(failpoint, move)
            writer.wait_for(10, 120.0)
        ok(*move)
    finally:
        writer.halt()
    writer.stop()

    summary = Path("artifacts/migration/summary.json").read_text()
    assert json.loads(summary)["ok"] and json.loads(summary)["digest_before"] == digest
    stages = {stage["name"] for stage in json.loads(summary)["stages"]}  # Each was finished by another run.
    assert stages >= {"serve", "resume", "expand", "verify", "leave"}
    assert [store["id"] for store in json.loads(ok("stores", *cluster, "--json"))["stores"]] == [1, 2, 3]
    assert not LocalCluster.load("data.cluster").records
    with nokv.connect(to, tls_dir="ca/app", timeout_s=60) as db:
        verify_entries(ledger, db.scan())
        assert dict(db.family("sessions").scan()) == SESSIONS
    assert "has left its cluster" in ok("migrate", "status", "--db", "data")
    assert "3 equal replicas" in ok("region", "check", *cluster)
    assert "finished already" in call(*move).stderr
    assert Path("artifacts/migration/summary.json").read_text() == summary

    nokv.open("other").close()
    refused = call(*[{"data": "other"}.get(word, word) for word in move])
    assert refused.returncode == 4 and "has data" in refused.stderr
    ok(*shlex.split(refused.stderr.rpartition("instead: nokv ")[2]), "--prefix", "other", "--dry-run")


@pytest.mark.long(ci=False)
def test_the_source_stays_a_member_and_leaves_later(move: list[str]) -> None:
    ledger, to = _fill(), move[move.index("--to") + 1]
    cluster = ("--db", to, "--tls-dir", "ca/app")
    stay, summary = [word for word in move if word != "--leave"], Path("artifacts/migration/summary.json")
    until(lambda: call(*move, "--dry-run").returncode == 0, "the machines run", limit_s=180)

    joined = call(*stay)
    assert joined.returncode == 0, joined.stderr
    first = json.loads(summary.read_text())
    assert len(first["digests"]) == 3 and "store-100" in first["digests"]
    assert "finished already" in call(*stay).stderr and not list(Path("data").glob("*original"))
    keep, leave = re.findall(r"(?:keep it running|or remove it): +nokv (.*?)(?:   |$)", joined.stderr, re.MULTILINE)

    ok("region", "split", "--key", "key 2", "--db", to, "--tls-dir", "ca/source")
    ok("cluster", "down", "--db", "data.cluster")
    with nokv.connect(to, tls_dir="ca/app", timeout_s=60) as db:
        db.put(b"key 1", b"changed")
        ledger.acknowledged(b"key 1", b"changed")
    with subprocess.Popen([*NOKV, *shlex.split(keep)], stderr=subprocess.PIPE, text=True) as service:
        try:
            assert service.stderr is not None and any("Ctrl-C" in line for line in service.stderr)
            ok(*shlex.split(leave))
            assert service.wait(60) == 0
        finally:
            service.terminate()

    assert json.loads(summary.read_text())["digest_before"] == first["digest_before"]
    assert [store["id"] for store in json.loads(ok("stores", *cluster, "--json"))["stores"]] == [1, 2, 3]
    with nokv.connect(to, tls_dir="ca/app", timeout_s=60) as db:
        verify_entries(ledger, db.scan())
        assert dict(db.family("sessions").scan()) == SESSIONS
    assert "3 equal replicas" in ok("region", "check", *cluster)
