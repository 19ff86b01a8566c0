"""A store removes the seed snapshot of its promotion, which neither it nor a rollback needs."""

import shutil
import subprocess
import sys

import pytest

import nokv
from nokv.admin.promotion.rollback import rollback
from nokv.local.cluster import free_ports
from tests.e2e.helpers.commands import ROOT, ok

pytestmark = [pytest.mark.e2e, pytest.mark.long(ci=True)]


def start_and_stop(workdir):
    address, coordinator = (f"127.0.0.1:{port}" for port in free_ports(2))
    words = ["serve", "--workdir", workdir, "--store-id", "1", "--addr", address, "--coordinator-addr", coordinator]
    with subprocess.Popen([sys.executable, "-m", "nokv.cli", *words], cwd=ROOT, stdout=subprocess.PIPE) as store:
        try:
            assert any(line.startswith(b"ready") for line in store.stdout)
        finally:
            store.terminate()
            store.communicate()


def test_every_start_removes_the_snapshot_but_no_foreign_file(tmp_path):
    workdir = tmp_path / "data"
    seed = workdir / "seed-snapshot"
    with nokv.open(workdir) as db:
        db.put(b"k", b"v")
    ok("migrate", "init", "--db", workdir)
    shutil.copytree(seed, tmp_path / "copy")
    start_and_stop(workdir)
    assert not seed.exists()

    shutil.copytree(tmp_path / "copy", seed)  # as an earlier release has left it
    (seed / "notes.txt").write_text("mine")
    start_and_stop(workdir)
    assert [path.name for path in seed.iterdir()] == ["notes.txt"]
    rollback(str(workdir))
    with nokv.open(workdir) as db:
        assert dict(db) == {b"k": b"v"}
