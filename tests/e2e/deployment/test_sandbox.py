"""The library and every server work under a real system call filter, which kills for any call outside its list."""

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from nokv.env.platform import LINUX
from nokv.local.cluster import LocalCluster
from tests.e2e.helpers.commands import ok
from tests.support.addresses import free_address, free_addresses
from tests.support.sandbox import SANDBOX
from tests.support.waiting import until

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd")]
ROOT = Path(__file__).resolve().parents[3]
NOKV = [*SANDBOX, sys.executable, "-m", "nokv.cli"]

# This reaches the hints to the kernel in the prefault thread, flushes, new segments, and reads of cold tables.
LIBRARY = """
import glob, os, nokv
keys, value = [b"%06d" % n for n in range(3000)], os.urandom(3000)
for path, shared in (("own", False), ("shared", True)):
    with nokv.open(path, shared=shared, write_buffer_bytes=4 << 20) as db:
        for key in keys:
            db.put(key, value)
        db.put(b"large", value * 100, sync=True)
        db.compact()
        db.checkpoint(path + "-copy")
        assert not shared or db.stats()["shared"]["takeovers"] == 0
    for name in glob.glob(path + "/**/*.sst", recursive=True):
        with open(name) as table:
            os.posix_fadvise(table.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    with nokv.open(path, read_only=True) as db:
        assert db.get_many(keys[::50]) == [value] * 60 and len(list(db.scan())) == 3001
    assert nokv.check(path).healthy
with nokv.Cache("cache") as cache:
    cache["a"] = 1
    assert cache["a"] == 1
"""
# The directories belong to another user and group, so without a filter new files would be given to them.
AS_GUEST = """
import os, sys, nokv.engine.shared.opening, nokv.engine.opening, nokv.engine.shared.resume
import nokv.engine.shared.maintainer
import nokv.engine.shared.launch, nokv.engine.shared.asking, nokv.engine.directory.checks, nokv.engine.reader
from nokv.env.clock import SystemClock
from tests.support.sandbox import install
os.chdir(sys.argv[1])
def work(path):
    for options in ({}, {"shared": True, "clock": SystemClock()}):
        with nokv.open(path, **options) as db:
            db.put(b"a", b"1")
            db.flush()
work("as-root")  # imports what the guest may not be able to read
os.setgid(65534), os.setuid(65534)
install()
work("guest")
"""


def sandboxed(program, cwd, **environment):
    command = [*SANDBOX, sys.executable, "-W", "error::RuntimeWarning", "-c", program]
    return subprocess.run(command, cwd=cwd, env=os.environ | environment).returncode


@pytest.mark.long(ci=True)
def test_the_library(tmp_path):
    assert sandboxed(LIBRARY, tmp_path) == 0


@pytest.mark.long(ci=True)
@pytest.mark.skipif(not LINUX, reason="only the code for Linux makes such calls")
def test_all_calls_can_be_allowed_and_this_filter_kills_for_them(tmp_path):
    program = "from nokv.local import checkup; list(checkup.clock())"
    assert sandboxed(program, tmp_path, NOKV_ALL_SYSCALLS="1") == -signal.SIGSYS


@pytest.mark.long(ci=True)
def test_the_doctor(tmp_path):
    done = subprocess.run([*NOKV, "doctor"], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode >= 0 and "synchronisation unknown" in done.stdout


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_a_directory_of_another_user(tmp_path):
    (tmp_path / "guest").mkdir()
    (tmp_path / "guest").chmod(0o777)
    tmp_path.chmod(0o755)
    subprocess.run([sys.executable, "-c", AS_GUEST, tmp_path], cwd=ROOT, check=True)


ENGINE = [f"tests/unit/engine/test_{name}.py" for name in ("db", "scan", "transaction", "ttl", "wal", "cold_reads")]


@pytest.mark.parametrize(
    "tests",
    [
        pytest.param(ENGINE[:1], marks=pytest.mark.long(ci=True)),
        pytest.param([*ENGINE[1:], "tests/model", "tests/unit/engine/shared/test_methods.py"], marks=pytest.mark.long),
    ],
    ids=["few", "many"],
)
def test_the_tests_of_the_engine(tests):
    command = [*SANDBOX, sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "-m", "not long", *tests]
    command += ["-k", "not (keep_the_gil or another_user or has_rested)"]  # These call mincore or chown themselves.
    subprocess.run(command, cwd=ROOT, env=os.environ | {"PYTEST_ADDOPTS": "", "NOKV_TEST_COUNTS": "few"}, check=True)


def serves(words, client):
    """Start a server, call `client` until it gets an answer, and check that the server then ends in order."""
    with subprocess.Popen([*NOKV, *words], stdout=subprocess.PIPE, text=True) as server:
        try:
            assert any(line.startswith("ready") for line in server.stdout), server.wait()
            until(lambda: server.poll() is not None or client())
            server.terminate()
            assert server.wait(60) == 0
        finally:
            server.kill()


@pytest.mark.long(ci=True)
def test_the_redis_server(tmp_path):
    import redis

    host, port = free_address().split(":")

    def client():
        with redis.Redis(host, int(port)) as db:
            return all(db.set(f"k{n}", os.urandom(100_000)) for n in range(50)) and db.save()

    serves(["redis", "--workdir", tmp_path, "--addr", f"{host}:{port}"], client)


@pytest.mark.long(ci=True)
def test_the_etcd_server(tmp_path):
    (address,) = free_addresses(1)

    def client():
        put = ["etcdctl", "--endpoints", address, "put", "k"]
        return all(subprocess.run(put, input=b"v" * 500_000).returncode == 0 for _ in range(4))

    serves(["etcd", "--workdir", tmp_path, "--addr", address], client)


@pytest.mark.long(ci=True)
def test_the_servers_of_a_cluster(tmp_path):
    sizes = ["--meta-roots", "1", "--coordinators", "1", "--stores", "1"]
    subprocess.run([*NOKV, "cluster", "up", "--dir", tmp_path / "c", *sizes, "--detach"], check=True)
    try:
        for n in range(20):
            ok("put", n, "v" * 200_000, "--db", tmp_path / "c")
        assert json.loads(ok("cluster", "status", "--dir", tmp_path / "c", "--json"))["healthy"]
    finally:
        LocalCluster.load(tmp_path / "c").stop_all()
