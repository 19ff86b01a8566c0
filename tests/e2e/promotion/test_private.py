"""The local cluster of a private directory refuses other users, and its owner needs no option to use it."""

import asyncio
import os
import stat
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

import nokv
from nokv.local.cluster import LocalCluster
from nokv.rpc import keyring
from nokv.rpc.tls import split_address
from tests.e2e.helpers.commands import call, ok
from tests.support.umask import umask_of

SMALL = ("--meta-roots", 1, "--replicas", 1)
RUN = ("migrate", "run", "--db", "data", "--dir", "c", *SMALL)


@pytest.fixture(autouse=True)
def data(shared_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Work in a folder that is open to all, which has the private database `data`."""
    monkeypatch.chdir(shared_path)
    with umask_of(0o022):
        with nokv.open("data") as db:
            db.put(b"salary:ada", b"90000")
        os.chmod("data", 0o700)
        yield
    if Path("c/cluster.json").exists():
        LocalCluster.load("c").stop_all()


def check_private() -> None:
    """Check that the owner reads the cluster by folder and by address, and that a client without its files cannot."""
    cluster = LocalCluster.load("c")
    (address,) = cluster.coordinator_addresses
    for target in ("./c", address, address.replace("127.0.0.1", "localhost")):
        with nokv.connect(target, timeout_s=30) as db:
            assert db.get(b"salary:ada") == b"90000"
    assert stat.S_IMODE(os.stat("c/certificates").st_mode) == 0o700
    with pytest.MonkeyPatch.context() as stranger:
        stranger.setenv("XDG_STATE_HOME", os.path.abspath("another home"))
        with nokv.connect(address, timeout_s=30) as db, pytest.raises(nokv.NotTrusted, match="speaks TLS"):
            db.put(b"salary:ada", b"0")
        store = call("migrate", "status", "--addr", cluster.get("store-1").address)
        assert "speaks TLS" in store.stdout + store.stderr


def test_a_promotion_stays_private_and_easy() -> None:
    os.mkdir("c")  # A prepared folder keeps its mode, so each file has to protect itself.
    ok(*RUN, "--keep")
    check_private()
    cluster = LocalCluster.load("c")
    (address,) = cluster.coordinator_addresses
    ok("region", "split", "--key", "salary:ada", "--db", address)
    for record in cluster.records:
        assert stat.S_IMODE(os.stat(record.log).st_mode) == 0o600
        with urllib.request.urlopen(f"http://{record.metrics_address}/debug/vars") as page:
            text = page.read().decode()
        assert "salary" not in text and b"salary".hex() not in text

    async def read_across_a_restart() -> None:
        async with nokv.connect_async(address, timeout_s=30) as db:
            cluster.stop("store-1")
            with pytest.raises(nokv.Unavailable):  # The client learns of the store while that has no keyring entry.
                await db.get(b"salary:ada", timeout_s=0.3)
            cluster.start("store-1")
            assert await db.get(b"salary:ada") == b"90000"

    asyncio.run(read_across_a_restart())
    ok("migrate", "collapse", "--db", "c", "--workdir", "back")
    with nokv.open("back") as db:
        assert db.get(b"salary:ada") == b"90000"


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("way", ["stop and start", "single steps", "guide", "restore", "after a rollback"])
def test_every_way_to_a_local_cluster_is_private(way: str) -> None:
    up = ("cluster", "up", "--db", "c", "--detach")
    if way == "stop and start":
        ok(*RUN)
        ok(*up, "--stores", 2, "--dashboard")
    elif way == "single steps":
        ok("migrate", "init", "--db", "data")
        ok(*up, "--seed", "data", "--meta-roots", 1, "--stores", 2, "--replicas", 2)
    elif way == "guide":
        ok("migrate", "guide", "--db", "data", "--dir", "c", "--confirm", "data", *SMALL)
    elif way == "restore":
        ok("backup", "create", "backups", "--db", "data")
        ok("backup", "restore", "backups", "--dir", "c", "--stores", 1, "--meta-roots", 1)
    else:
        ok(*RUN, "--no-tls")
        ok("migrate", "rollback", "--db", "data", "--confirm", "data")
        ok(*RUN, "--keep")
    check_private()


@pytest.mark.long(ci=True)
def test_the_owner_can_open_and_close_the_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    ok(*RUN, "--keep")
    assert "--no-tls" in call(*RUN, "--no-tls").stderr.partition("next:")[2]
    ok("cluster", "up", "--db", "c", "--no-tls", "--detach")
    with monkeypatch.context() as stranger:
        stranger.setenv("XDG_STATE_HOME", os.path.abspath("another home"))
        assert ok("get", "salary:ada", "--db", LocalCluster.load("c").coordinator_addresses[0]).strip() == "90000"
    ok("cluster", "up", "--db", "c", "--tls-dir", "c/certificates", "--detach")
    check_private()


@pytest.mark.parametrize(
    ("path", "mode", "is_private"),
    [("data", 0o755, False), ("data", 0o750, True), ("data/CURRENT", 0o640, True), (".", 0o700, True)],
)
def test_which_directories_are_private(path: str, mode: int, is_private: bool) -> None:
    os.chmod("data", 0o755)
    os.chmod(path, mode)
    assert LocalCluster.create("c", seed="data").is_private == is_private
    assert not LocalCluster.create("empty").tls_dir
    assert not LocalCluster.create("open", seed="data", no_tls=True).tls_dir


@pytest.mark.long(ci=True)
def test_a_user_without_a_keyring_is_told_a_target_that_works(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", os.devnull)
    said = call(*RUN, "--keep").stderr
    target = said.partition('may connect now: nokv.connect("')[2].partition('"')[0]
    with nokv.connect(target, timeout_s=30) as db:
        assert db.get(b"salary:ada") == b"90000"


@pytest.mark.long(ci=True)
def test_an_open_cluster_works_on_the_ports_of_a_private_one_that_has_crashed() -> None:
    LocalCluster.create("earlier", seed="data")
    cluster = LocalCluster.create("c", meta_roots=1, stores=0)
    (address,) = cluster.coordinator_addresses
    for record in cluster.records:  # After a restart of the machine, other processes have the recorded pids.
        keyring.add_entry(*split_address(record.address), os.getpid(), os.path.abspath("earlier/certificates/admin"))
    cluster.start_all()
    ok("coordinator", "status", "--db", address)
