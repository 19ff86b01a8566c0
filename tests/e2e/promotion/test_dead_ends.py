"""Every state of a moving directory meets every state of the cluster (docs/reference/promotion.md).

In each pair the move finishes, or its error names commands, which these tests run. One move is stopped in each of its
states, and the directory is saved there. The other clusters then meet these copies, so that few clusters are needed.
"""

import json
import os
import re
import shlex
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from unittest import mock

import pytest

import nokv
from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance.facts import gather
from nokv.local.cluster import LocalCluster, free_ports
from tests.e2e.helpers.commands import call, ok
from tests.support.waiting import until

pytestmark = [pytest.mark.e2e, pytest.mark.long(ci=True), pytest.mark.timeout(900)]

BEFORE = {b"key %03d" % number: b"value %d" % number for number in range(200)}
WRITTEN = {**BEFORE, b"key 000": b"changed", b"new": b"1" * 1000}
UNSERVED = ("standalone", "preparing", "seeded", "rolled-back")


class Site:
    """A machine with a whole cluster of two stores, and the directory `data` in the current directory."""

    def __init__(self) -> None:
        root, self.to, *stores = (f"127.0.0.1:{port}" for port in free_ports(4))
        topology = {
            "meta_root": {"peers": [{"node_id": 1, "addr": root}]},
            "coordinator": {"addr": self.to},
            "stores": [{"store_id": number, "addr": address} for number, address in enumerate(stores, 1)],
        }
        Path("topology.json").write_text(json.dumps(topology))
        self.move = ["migrate", "run", "--db", "data", "--to", self.to, "--leave"]
        with nokv.open("data") as db:
            db.put_many(BEFORE)

    def start_new_cluster(self) -> None:
        stop("machine")
        shutil.rmtree("machine", ignore_errors=True)
        ok("cluster", "up", "--db", "machine", "--config", "topology.json", "--host", "127.0.0.1", "--detach")
        until(lambda: call("status", "--db", self.to).stdout.startswith("healthy"), "the cluster runs", limit_s=180)

    def move_until(self, failpoint: str) -> None:
        with mock.patch.dict(os.environ, NOKV_FAILPOINT=f"{failpoint}:error"):
            assert f"failpoint {failpoint}" in (errors := call(*self.move).stderr), errors

    def content(self) -> dict[bytes, bytes]:
        with nokv.connect(self.to, timeout_s=60) as db:
            return dict(db.scan())


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.chdir(tmp_path)
    try:
        yield Site()
    finally:
        for description in tmp_path.glob("*/cluster.json"):
            stop(str(description.parent))


def stop(directory: str) -> None:
    with suppress(nokv.NotFound):
        LocalCluster.load(directory).stop_all()


def save(state: str) -> None:
    stop("data.cluster")
    for name in filter(os.path.exists, ("data", "data.cluster")):
        shutil.copytree(name, f"saved/{state}/{name}")


def restore(state: str) -> None:
    for path in Path().glob("data*"):
        shutil.rmtree(path)
    shutil.copytree(f"saved/{state}", ".", dirs_exist_ok=True)


def files() -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path("data").rglob("*") if path.is_file()}


def follow(*words: str, ends_with: str, more: tuple[str, ...] = ()) -> str:
    """Run a command that must fail, then the commands in its error up to `nokv ENDS_WITH`. Return their messages."""
    failed = call(*words)
    found = re.search(rf"((?:nokv [^&`\n]*&& )*nokv {ends_with} [^`#\n]*)", failed.stderr.rpartition("nokv: error")[2])
    assert failed.returncode and found, failed.stderr
    said = ""
    for command in found[1].split("&&"):
        done = call(*shlex.split(command)[1:], *more * (ends_with in command))
        assert done.returncode == 0, (command, done.stderr)
        said += done.stderr
    return said


def gives_back(*words: str) -> tuple[dict[bytes, bytes], str]:
    """Follow the refusal of a command. Return the data that this gives back, and what is said about it."""
    said = follow(*words, ends_with="migrate collapse")
    with nokv.open("data.plain", create=False) as db:
        data = dict(db.scan())
    shutil.rmtree("data.plain")
    return data, said


def save_unserved(site: Site) -> None:
    save("standalone")
    site.move_until("local-catalog-persisted")
    save("preparing")
    site.move_until("init")
    save("seeded")
    for _ in range(2):  # Each start raises the Raft term, and the rollback resets it.
        site.move_until("serve")
        stop("data.cluster")
    save("serving")
    ok("migrate", "rollback", "--db", "data", "--confirm", "data")
    save("rolled-back")


def test_every_pair_of_states(site: Site) -> None:
    # The cluster of the move: each run continues the one before.
    site.start_new_cluster()
    assert "has no region yet" in ok("migrate", "status", "--db", site.to)
    save_unserved(site)
    site.move_until("serve")
    with nokv.connect(site.to, timeout_s=60) as db:
        db.put_many({key: value for key, value in WRITTEN.items() if BEFORE.get(key) != value})
    for target in ("data", "data.cluster", site.to):
        assert json.loads(ok("migrate", "report", "--db", target, "--json"))["cluster"]["leader_store"] == 100
    assert "has begun with --addr" in call(*site.move, "--addr", f"127.0.0.1:{free_ports(1)[0]}").stderr
    assert "has begun without --tls-dir" in call(*site.move, "--tls-dir", "certificates").stderr
    LocalCluster.load("data.cluster").kill("store-100")  # The write is only in the Raft log.
    save("written")
    site.move_until("expand")
    save("copied")
    ok(*site.move)
    save("left")
    assert site.content() == WRITTEN and "no longer needs" in call(*site.move).stderr
    assert "serving with 2 replicas" in ok("migrate", "status", "--db", site.to)
    assert "region replicate --replicas 3" in call(*site.move, "--replicas", "3").stderr

    # A cluster with other data, as far as these directories know.
    for state in UNSERVED:
        restore(state)
        follow(*site.move, ends_with="copy", more=("--replace", "--dry-run"))

    served = {
        "serving": (BEFORE, "every write"),
        "written": (WRITTEN, "every write"),
        "copied": (WRITTEN, "may have had newer writes"),
        "left": (BEFORE, "may have had newer writes"),
    }

    def each_served_directory_comes_back() -> None:
        for state, (expected, verdict) in served.items():
            restore(state)
            before = files()
            data, said = gives_back(*site.move, "--wait", "1")
            assert (data, verdict in said, files() == before) == (expected, True, True), (state, said)

    # No cluster answers.
    stop("machine")
    each_served_directory_comes_back()
    for state in UNSERVED:
        restore(state)
        if state in ("preparing", "seeded"):
            follow(*site.move, ends_with="migrate rollback", more=("--confirm", "data"))
        assert call(*site.move).returncode
        with nokv.open("data") as db:
            assert dict(db.scan()) == BEFORE
    restore("written")
    for refused in (
        "migrate rollback --db data",
        "copy data copied",
        "export --db data x",
        "backup create b --db data",
    ):
        assert gives_back(*refused.split())[0] == WRITTEN

    # A new cluster at the same address, first empty and then with data.
    site.start_new_cluster()
    each_served_directory_comes_back()
    restore("rolled-back")
    ok(*site.move)
    assert site.content() == BEFORE
    each_served_directory_comes_back()


@pytest.mark.long(ci=False)
def test_a_directory_that_has_not_served_moves_to_a_new_cluster(site: Site) -> None:
    site.start_new_cluster()
    save_unserved(site)
    for state in UNSERVED[:-1]:
        site.start_new_cluster()
        restore(state)
        ok(*site.move)
        assert site.content() == BEFORE


@pytest.mark.long(ci=False)
def test_the_place_of_a_stopped_seed_is_taken_only_on_request(site: Site) -> None:
    site.start_new_cluster()
    save_unserved(site)
    shutil.rmtree("data.cluster")
    follow(*site.move, ends_with="migrate run")
    assert site.content() == BEFORE


@pytest.mark.long(ci=False)
def test_a_member_outlives_its_cluster(site: Site) -> None:
    stay = site.move[:-1]
    site.start_new_cluster()
    ok(*stay)
    with nokv.connect(site.to, timeout_s=60) as db:
        db.put_many(WRITTEN)
    ok("region", "split", "--key", "key 100", "--db", site.to)
    stop("data.cluster")
    site.start_new_cluster()
    data, said = gives_back(*stay)
    assert data == WRITTEN and "may have had newer writes" in said


@pytest.mark.long(ci=False)
def test_a_local_promotion_can_be_rolled_back_and_made_again(site: Site) -> None:
    move = ["migrate", "run", "--db", "data", "--meta-roots", "1", "--keep"]
    ok(*move, "--replicas", "1")
    assert "was created with --meta-roots 1" in call(*move, "--meta-roots", "3").stderr
    follow("migrate", "rollback", "--db", "data", ends_with="migrate rollback", more=("--confirm", "data"))
    with nokv.open("data") as db:
        db.put_many(WRITTEN)
    ok(*move, "--replicas", "2")
    with nokv.connect("./data.cluster", timeout_s=60) as db:
        assert dict(db.scan()) == WRITTEN

    # Another database takes the name. The old replica on store 2 must not replace its data.
    follow("migrate", "collapse", "--db", "data", "--workdir", "plain", ends_with="migrate collapse")
    shutil.rmtree("data")
    with nokv.open("data") as db:
        db.put(b"other", b"1")
    follow(*move, "--replicas", "1", ends_with="migrate run")
    with nokv.connect("./data.cluster-2", timeout_s=60) as db:
        assert dict(db.scan()) == {b"other": b"1"}


@pytest.mark.long(ci=False)
def test_more_replicas_reach_the_coordinator_too(site: Site) -> None:
    for replicas in (1, 2):
        ok("migrate", "guide", "--db", "data", "--confirm", "data", "--meta-roots", 1, "--replicas", replicas)
        (coordinator,) = connect_admin(LocalCluster.load("data.cluster").coordinator_addresses).run(gather).coordinators
        assert coordinator.replicas == replicas
