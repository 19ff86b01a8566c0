"""Directories of earlier releases open with all their data.

tests/data/released/COMMIT holds small directories that the release of that commit wrote, and the digest of what must be
read from each (expected.json).
"""

import hashlib
import json
import re
import shlex
import shutil
import socket
import tomllib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import UTC, date, datetime
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

import nokv
from nokv.admin.promotion.rollback import rollback
from nokv.cluster.control import FORMATS
from nokv.compat import plyvel
from nokv.local.cluster import LocalCluster, _reserve
from nokv.local.site import decode_site
from tests.compat.released_directories import CASES, RELEASES, unpack
from tests.e2e.helpers.commands import ROOT, call, ok
from tests.support.waiting import until

DIRECTORIES = [case for case in CASES if case.values[2]["shape"] == "standalone"]
BACKUPS = [case for case in CASES if case.values[2]["shape"] == "backup"]
CLUSTERS = [
    pytest.param(*case.values, id=case.id, marks=() if case.id == "803c394-seeded" else pytest.mark.long(ci=True))
    for case in CASES
    if case.values[2]["shape"] in ("seeded", "cluster")
]


def digest(pairs: Iterable[tuple[bytes, bytes]]) -> dict[str, Any]:
    hasher, count = hashlib.sha256(), 0
    for key, value in pairs:
        hasher.update(len(key).to_bytes(4, "big") + key + len(value).to_bytes(4, "big") + value)
        count += 1
    return {"pairs": count, "sha256": hasher.hexdigest()}


@pytest.mark.sample(3)
@pytest.mark.parametrize(("release", "name", "want"), DIRECTORIES)
def test_a_directory_opens_whole_and_again_after_a_write(
    release: Path, name: str, want: dict[str, Any], tmp_path: Path
) -> None:
    path = unpack(release, name, tmp_path)
    for _ in range(2):
        with nokv.open(path, **want.get("options", {})) as db:
            assert digest(db.scan()) == want["plain"]
            assert digest(db.family("users").scan()) == want["users"]
            db.put(b"zz", b"1")
            db.flush()
            db.delete(b"zz")
            db.compact()
    assert nokv.check(path).healthy


@pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.name)
def test_a_directory_of_plyvels_face(release: Path, tmp_path: Path) -> None:
    want = json.loads((release / "expected.json").read_text())["directories"]["plyvel"]
    db = plyvel.DB(str(unpack(release, "plyvel", tmp_path)))
    assert digest(db.iterator()) == want["plain"]
    db.close()


@pytest.mark.sample(1)
@pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.name)
def test_a_promotion_of_an_earlier_release_is_undone(release: Path, tmp_path: Path) -> None:
    want = json.loads((release / "expected.json").read_text())["directories"]["seeded"]
    seeded, cluster = (unpack(release, name, tmp_path) for name in ("seeded", "cluster"))
    rollback(str(seeded))
    with nokv.open(seeded, create=False) as db:
        assert digest(db.scan()) == want["plain"]
    for part in ("seed", "store-2", "meta-root-1"):
        with pytest.raises(nokv.PreconditionFailed):
            rollback(str(cluster / part))


@pytest.mark.sample(1)
@pytest.mark.parametrize(("release", "name", "want"), BACKUPS)
def test_a_backup_is_verified_and_restored(release: Path, name: str, want: dict[str, Any], tmp_path: Path) -> None:
    path = unpack(release, name, tmp_path)
    ok("backup", "verify", path)
    ok("backup", "restore", path, "--workdir", tmp_path / "restored")
    with nokv.open(tmp_path / "restored") as db:
        assert digest(db.scan()) == want["plain"]
        if "users" in want:
            assert digest(db.family("users").scan()) == want["users"]


@pytest.mark.parametrize(("release", "name", "want"), [case for case in CASES if case.values[2]["shape"] == "followed"])
def test_encrypted_changes_are_restored_to_a_second(release, name, want, tmp_path):
    folder = unpack(release, name, tmp_path)
    repository = folder / "repository", "--key-file", folder / "key"
    ok("backup", "verify", *repository)
    for number, (state, options) in enumerate([(want, ()), (want["earlier"], ("--at", want["earlier"]["at"]))]):
        ok("backup", "restore", *repository, "--workdir", tmp_path / str(number), *options)
        with nokv.open(tmp_path / str(number)) as db:
            assert (digest(db.scan()), digest(db.family("users").scan())) == (state["plain"], state["users"])


@pytest.mark.parametrize(("release", "name", "want"), [case for case in CASES if case.values[2]["shape"] == "typed"])
def test_typed_keys_are_found_in_their_order(release: Path, name: str, want: dict[str, Any], tmp_path: Path) -> None:
    def key(n: int) -> tuple[Any, ...]:
        day, hour = date(2020, 1, 9 + n), datetime(2020, 1, 1, 9 + n, tzinfo=UTC)
        return f"a\0{n}", n**21, n / 3, day, hour, UUID(int=n + 9), n > 0, b"\0\xff"

    pairs = sorted((key(n), [str(n)]) for n in range(-8, 9))
    with nokv.open(unpack(release, name, tmp_path)) as db:
        view = db.family("typed").typed(key=(str, int, float, date, datetime, UUID, bool, bytes), value=list[str])
        assert list(view.scan()) == pairs
        assert [(key, view[key]) for key, _ in pairs] == pairs


@pytest.mark.parametrize(("release", "name", "want"), [case for case in CASES if case.values[2]["shape"] == "cache"])
def test_a_cache_keeps_its_entries(release: Path, name: str, want: dict[str, Any], tmp_path: Path) -> None:
    entries = {"text": "wert", b"bytes": bytes(200_000), 7: 2**70, 1.5: None, ("a", 1): {"x": [1, (2, 3)], 4: {5}}}
    with nokv.Cache(unpack(release, name, tmp_path)) as cache:
        assert {key: cache.get(key, "missing") for key in entries} == entries
        assert cache.get("far") is True
        assert cache.memoize(name="square")(lambda x, unit=None: "computed again")(12, unit="m") == [144, "m"]
        assert cache.evict("tagged") == 1


def test_a_site_of_an_earlier_release_gets_another_machine(tmp_path: Path) -> None:
    site = tmp_path / "site"
    ok("cluster", "init", site, "--host", "10.0.0.1")  # The stored sample has no keys.
    shutil.copy(ROOT / "tests/data/released/e118e813/site.json", site)
    ok("cluster", "init", site, "--host", "10.0.0.5")
    stored = decode_site((site / "site.json").read_bytes(), "site.json")
    machines = {node.machine.number: (node.machine.host, node.machine.zone) for node in stored.active}
    assert machines == {1: ("10.0.0.1", "a"), 3: ("db3.example", "c"), 4: ("10.0.0.4", "b"), 5: ("10.0.0.5", "")}
    assert stored.source.host == "10.0.0.9"


def test_the_package_declares_the_version_that_it_reports() -> None:
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    assert declared == nokv.__version__


def wait_for_port(port: int) -> None:
    """Wait until no server of a concurrent test has this port, which a stored cluster cannot change, and reserve it."""

    def is_free() -> bool:
        socket.create_server(("127.0.0.1", port)).close()
        return True

    until(is_free, f"port {port} is free", limit_s=300, retry_on=OSError)
    _reserve(port)  # This fails if the port is reserved already.


def settle_in(folder: Path) -> None:
    """Tell a stored cluster its new folder, and wait until its ports are free."""
    description = folder / "cluster.json"
    description.write_text(description.read_text().replace("@DIR@", str(folder)))
    for port in set(re.findall(r"127\.0\.0\.1:(\d+)", description.read_text())):
        wait_for_port(int(port))


def stored_cluster(commit: str, into: Path) -> tuple[Path, dict[str, Any]]:
    """Unpack the cluster of a release. Return its folder, and what must be read from it."""
    release = ROOT / "tests/data/released" / commit
    folder = unpack(release, "cluster", into)
    settle_in(folder)
    return folder, json.loads((release / "expected.json").read_text())["directories"]["cluster"]


@contextmanager
def served(path: Path, want: dict[str, Any], top: Path) -> Iterator[list[str]]:
    """Start a local cluster on the unpacked data, and yield its coordinators' addresses."""
    if want["shape"] == "seeded":
        directory = top / "c"
        start = ("cluster", "up", "--dir", directory, "--seed", path, "--stores", "1", "--detach")
    else:
        directory = path
        settle_in(directory)
        start = ("cluster", "up", "--dir", directory, "--detach")
    try:
        ok(*start)
        status = json.loads(ok("cluster", "status", "--dir", directory, "--json"))
        yield [process["address"] for process in status["processes"] if process["role"] == "coordinator"]
    finally:
        ok("cluster", "down", "--dir", directory)


@pytest.mark.e2e
@pytest.mark.parametrize(("release", "name", "want"), CLUSTERS)
def test_a_cluster_starts_and_keeps_its_data(release: Path, name: str, want: dict[str, Any], tmp_path: Path) -> None:
    with served(unpack(release, name, tmp_path), want, tmp_path) as coordinators:
        with nokv.connect(coordinators, timeout_s=30) as db:
            assert digest(db.scan()) == want["plain"]
            db.put(b"zz", b"1")
            assert db.get(b"zz") == b"1"
            db.family("new", create=True).put(b"k", b"v")
            db.put(b"zz", b"2", ttl_ms=60)
        status = json.loads(ok("upgrade", "status", "--json", "--coordinator", coordinators[0]))
        assert {one["role"] for one in status["processes"]} == {"coordinator", "meta-root", "store"}
        for one in status["processes"]:
            assert (one["release"], one["formats"]) == (nokv.__version__, list(FORMATS))
        assert status["enabled"]


@pytest.mark.e2e
@pytest.mark.long(ci=True)
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("commit", "lost"), [("f9b6f63a", "store-3"), ("803c394", "meta-root-3")], ids=["0.5.0", "0.1.0"]
)
def test_a_cluster_with_a_lost_member_is_converted_by_the_command_that_it_names(
    commit: str, lost: str, tmp_path: Path
) -> None:
    """These tests are in this file because a stored cluster has fixed ports, which only one worker can use."""
    folder, want = stored_cluster(commit, tmp_path)
    cluster = LocalCluster.load(folder)
    target = ("--db", cluster.coordinator_addresses[0])
    try:
        for record in cluster.records:
            if record.name != lost:
                cluster.start(record.name, wait=False)

        def named_command() -> str | None:
            lines = call("status", *target).stdout.splitlines()
            commands = (line[line.index("nokv ") :] for line in lines if "nokv upgrade enable" in line)
            return next((one for one in commands if re.findall(r"--without (\S+)", one) == [lost]), None)

        command = until(named_command, "the status names the way out", limit_s=120)
        until(lambda: f"--without {lost}" in Path(cluster.get("coordinator-1").log).read_text())
        until(lambda: "`nokv status` names the missing ones" in Path(cluster.get("store-1").log).read_text())
        with pytest.raises(nokv.Unavailable), nokv.connect(cluster.coordinator_addresses, timeout_s=1) as db:
            db.put(b"zz", b"too early")

        ok(*shlex.split(command, comments=True)[1:])
        with nokv.connect(cluster.coordinator_addresses, timeout_s=60) as db:
            assert digest(db.scan()) == want["plain"]
            db.put(b"zz", b"1")
        if lost == "meta-root-3":
            ok("root", "member", "remove", 3, "--db", folder)
        else:  # It was not lost after all.
            cluster.start(lost)
            until(lambda: call("status", *target).returncode == 0, "the cluster is healthy", limit_s=120)
    finally:
        ok("cluster", "down", "--db", folder)
