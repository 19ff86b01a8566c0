"""From a cluster back to a directory that `nokv.open` opens."""

import json
import os
import re
import shutil
import subprocess
import sys
import threading
from pathlib import Path

import pytest

import nokv
from nokv.admin.promotion.init import init
from nokv.local.cluster import LocalCluster
from tests.e2e.applications.examples import program
from tests.e2e.helpers.commands import ROOT, call, ok

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]

DATA = {b"key %04d" % n: b"value %d" % n * 5 for n in range(2000)}


@pytest.mark.long(ci=True)
def test_a_served_directory_goes_back_until_it_is_written(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with nokv.open(data) as db:
        db.put_many(DATA)
    init(str(data))
    cluster = LocalCluster.create(tmp_path / "cluster", meta_roots=1, coordinators=1, stores=1, seed=data)
    try:
        cluster.start_all()
        with nokv.connect(cluster.coordinator_addresses, timeout_s=30) as client:
            assert dict(client.scan()) == DATA
            assert client.snapshot().get(b"key 0000") == DATA[b"key 0000"]
        assert "another process" in call("migrate", "rollback", "--workdir", data, "--dry-run").stderr
        cluster.kill("store-1")
        ok("migrate", "rollback", "--workdir", data, "--dry-run")
        cluster.start("store-1")
        with nokv.connect(cluster.coordinator_addresses, timeout_s=30) as client:
            client.put(b"new", b"1")
            client.delete(b"new")
        cluster.kill("store-1")  # Its writes are only in its Raft log.
        refused = call("migrate", "rollback", "--workdir", data, "--confirm", "data")
        assert refused.returncode == 4 and "not applied yet" in refused.stderr
        assert "nokv migrate collapse" in refused.stderr
        cluster.start("store-1")
        with nokv.connect(cluster.coordinator_addresses, timeout_s=30) as client:
            assert client.get(b"new") is None  # A read waits until the log is applied.
        cluster.stop("store-1")
        refused = call("migrate", "rollback", "--workdir", data, "--confirm", "data")
        assert refused.returncode == 4 and "has written to it" in refused.stderr
    finally:
        cluster.stop_all()


@pytest.mark.long(ci=True)
def test_a_directory_that_was_only_read_goes_back(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with nokv.open(data) as db:
        db.put_many(DATA)
    init(str(data))
    cluster = LocalCluster.create(tmp_path / "cluster", meta_roots=1, coordinators=1, stores=1, seed=data)
    try:
        cluster.start_all()
        with nokv.connect(cluster.coordinator_addresses, timeout_s=30) as client:
            assert dict(client.scan()) == DATA
        cluster.stop("store-1")
        ok("migrate", "rollback", "--workdir", data, "--confirm", "data")
        with nokv.open(data, create=False) as db:
            assert dict(db.scan()) == DATA
            db.put(b"new", b"1")
        init(str(data))
        cluster.start("store-1")  # the meta-root remembers it
        with nokv.connect(cluster.coordinator_addresses, timeout_s=30) as client:
            assert dict(client.scan()) == {**DATA, b"new": b"1"}
    finally:
        cluster.stop_all()


@pytest.mark.long(ci=True)
def test_a_grown_cluster_becomes_a_directory_and_a_backup(tmp_path: Path) -> None:
    """Fill, promote, expand, split, write; collapse and back up under load; lose everything; restore; promote again."""
    data, later = tmp_path / "data", 1 << 45
    with nokv.open(data) as db:
        db.put_many(DATA)
        with db.write_batch() as batch:
            batch.put(b"otp", b"123456", expires_at_ms=later)
    init(str(data))
    cluster = LocalCluster.create(tmp_path / "cluster", meta_roots=1, coordinators=1, stores=2, seed=data)
    try:
        cluster.start_all()
        first, second = (record.address for record in cluster.role("store"))
        ok("migrate", "expand", "--addr", first, "--region", 1, "--target", f"2:201@{second}")
        at = ["--coordinator", cluster.coordinator_addresses[0]]
        with nokv.connect(cluster.coordinator_addresses, timeout_s=30) as client:
            client.put_many({b"key %04d" % n: b"from the cluster" for n in range(1000, 3000)})
            client.delete_range(b"key 0100", b"key 0200")
            client.put(b"session", b"1", ttl_ms=86400)
            ok("region", "split", "--region", 1, "--key", "key 1500", *at)
            before = json.loads(ok("digest", *at, "--json"))
            moment = client.timestamp()
            stop = threading.Event()
            writer = threading.Thread(target=_write_until, args=(stop, client))
            writer.start()
            try:
                _a_further_write(client)
                copied = json.loads(ok("migrate", "collapse", *at, "--workdir", tmp_path / "one", "--json"))
                _a_further_write(client)
                saved = json.loads(ok("backup", "create", tmp_path / "place", *at, "--json"))
            finally:
                stop.set()
                writer.join()
            for found in (copied, saved):
                seen = json.loads(ok("digest", *at, "--at", found["timestamp"], "--json"))
                assert seen["digest"] == found["digest"] != before["digest"]
            assert saved["digest"] != copied["digest"]
            past = json.loads(ok("migrate", "collapse", *at, "--at", moment, "--workdir", tmp_path / "past", "--json"))
            assert (past["timestamp"], past["digest"]) == (moment, before["digest"])
            future = ["--at", moment << 1, "--workdir", tmp_path / "late"]
            for dry_run in (["--dry-run"], []):
                refused = call("migrate", "collapse", *at, *future, *dry_run)
                assert refused.returncode == 2 and "in the future" in refused.stderr, refused
            assert not list(tmp_path.glob("late*"))
    finally:
        cluster.stop_all()
    shutil.rmtree(tmp_path / "cluster")
    shutil.rmtree(data)
    assert json.loads(ok("digest", "--workdir", tmp_path / "one", "--json"))["digest"] == copied["digest"]
    with nokv.open(tmp_path / "one", create=False) as db:
        assert db.get(b"key 1000") == b"from the cluster" and b"key 0150" not in db
        with db.iterator(b"otp") as position:
            assert position.seek_first() and position.expires_at_ms == later
            assert position.seek(b"session") and position.expires_at_ms
    restored = tmp_path / "restored"
    ok("backup", "restore", tmp_path / "place", "--workdir", restored)
    assert json.loads(ok("digest", "--workdir", restored, "--json"))["digest"] == saved["digest"]

    smaller = ["--dir", tmp_path / "smaller"]  # a new cluster, of another size
    ok("backup", "restore", tmp_path / "place", *smaller, "--stores", 1, "--meta-roots", 1)
    try:
        assert json.loads(ok("digest", *smaller, "--json"))["digest"] == saved["digest"]
    finally:
        ok("cluster", "down", *smaller)


def _a_further_write(client: nokv.ClusterClient) -> None:
    """Wait for another write, because a copy of this few keys may finish before the writer has run."""
    seen = client.get(b"a counter")
    while client.get(b"a counter") == seen:
        pass


def _write_until(stop: threading.Event, client: nokv.ClusterClient) -> None:
    """Write batches that span both regions until `stop` is set."""
    number = 0
    while not stop.is_set():
        number += 1
        client.put_many(dict.fromkeys((b"a counter", b"the counter"), b"%d" % number))


@pytest.mark.long(ci=True)
def test_the_page_on_backups_runs(tmp_path: Path) -> None:
    """Run each code block of docs/guide/backup.md unchanged."""
    page = (ROOT / "docs/guide/backup.md").read_text()
    programs = tmp_path / "bin"
    programs.mkdir()
    program(programs, "nokv", "nokv.cli")
    environment = {**os.environ, "PATH": f"{programs}:{os.environ['PATH']}", "PYTHONPATH": str(ROOT)}
    printed = []
    try:
        for language, block in re.findall(r"^```(sh|python)\n(.*?)^```$", page, re.DOTALL | re.MULTILINE):
            words = ["bash", "-euo", "pipefail", "-c"] if language == "sh" else [sys.executable, "-c"]
            done = subprocess.run([*words, block], cwd=tmp_path, env=environment, capture_output=True, text=True)
            assert done.returncode == 0, done.stdout + done.stderr
            printed.append(done.stdout.splitlines())
    finally:
        if (tmp_path / "c").exists():
            call("cluster", "down", "--dir", tmp_path / "c")
    assert printed[0][-1] == printed[0][-2] and printed[0][-1].startswith("sha256:")
    assert printed[2][-1] == "Ada"
