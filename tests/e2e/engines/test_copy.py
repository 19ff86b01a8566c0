"""`nokv copy` between all kinds of stores, interrupted, and beside other writers."""

import json
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv.backup.transfer.cluster import ClusterRows
from nokv.backup.transfer.digest import ContentDigest
from nokv.backup.transfer.directory import DirectoryRows
from nokv.local.cluster import LocalCluster
from tests.e2e.engines.servers import ask_etcd, connect
from tests.e2e.helpers.commands import call, ok

pytestmark = pytest.mark.e2e
DATA = {bytes([n % 256]) + b"%d" % n: b"\xff\0" * (n % 9) for n in range(1100)}
FIRST, LAST = min(DATA), max(DATA)


def copy(*arguments: object) -> dict[str, Any]:
    return json.loads(ok("copy", *arguments, "--json"))


def digest(pairs: Any) -> str:
    content = ContentDigest()
    content.add(sorted(pairs.items()))
    return content.digest


def content(address: object) -> dict[bytes, bytes]:
    with connect(f"file:{address}" if isinstance(address, Path) else address) as db:
        return dict(db)


def fill(address: str, pairs: dict[bytes, bytes], ttl: int | None = None) -> None:
    with connect(address) as db:
        db.put_many(pairs, atomic=False)
        for key in pairs if ttl else ():
            db.put(key, pairs[key], ttl_ms=ttl)


@contextmanager
def after_each_page(event: Callable[[], object]) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        for kind in (ClusterRows, DirectoryRows):
            patch.setattr(kind, "put_many", lambda store, rows, put=kind.put_many: (put(store, rows), event()))
        yield


def interrupted_copy(*arguments: object) -> None:
    def interrupt() -> None:
        raise KeyboardInterrupt

    with after_each_page(interrupt):
        done = call("copy", *arguments)
    assert done.returncode == 130 and "the same command resumes" in done.stderr


@pytest.mark.long(ci=True)
def test_around_the_circle(
    directory: str, cluster: str, running_cluster: LocalCluster, etcd: str, tmp_path: Path
) -> None:
    fill(directory, DATA)
    fill(directory, {b"session": b"s"}, ttl=3_600_000)
    expected, ends_ms = digest(content(directory)), time.time() * 1000 + 3_600_000
    for source, target in pairwise([directory, running_cluster.directory, etcd, tmp_path / "back"]):
        assert copy(source, target)["digest"] == expected
    assert {digest(content(address)) for address in (cluster, etcd, tmp_path / "back")} == {expected}
    with nokv.open(tmp_path / "back") as db, db.iterator(prefix=b"session") as position:
        assert position.seek_first() and abs(position.expires_at_ms - ends_ms) < 20_000


def test_to_tikv_and_back(directory: str, tikv: str, tmp_path: Path) -> None:
    fill(directory, {b"a": b"1", b"z": b""}, ttl=3_600_000)
    for flags in (["--dry-run"], []):
        refused = call("copy", directory, tikv, *flags)
        assert refused.returncode == 4 and "--drop-ttl" in refused.stderr
    assert copy(directory, tikv, "--drop-ttl")["digest"] == copy(tikv, tmp_path / "back")["digest"]
    assert content(tmp_path / "back") == content(directory)


@pytest.mark.sample(1)
def test_one_moment_while_the_source_is_written(
    address: str, db: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    db.put_many(DATA, atomic=False)
    monkeypatch.setattr("nokv.backup.copy.SAY_EVERY_S", 0.0)

    def write() -> None:
        db.put_many({FIRST: b"new", LAST: b"new"})
        if isinstance(db, nokv.DB):
            db.compact()  # the files that the copy reads are deleted

    if isinstance(db, nokv.DB):
        db.flush()
    with after_each_page(write):
        done = call("copy", address, tmp_path / "to")
    assert digest(DATA) in done.stdout and "copied 1,000 keys" in done.stderr and "\0" not in done.stderr
    assert content(tmp_path / "to") == DATA


@pytest.mark.sample(1)
@pytest.mark.parametrize("address", ["cluster", "etcd", "tikv"], indirect=True)
def test_an_interrupted_copy_goes_on_at_its_moment(address: str, db: Any, tmp_path: Path) -> None:
    db.put_many(DATA, atomic=False)
    interrupted_copy(address, tmp_path / "to")
    db.put_many({FIRST: b"new", LAST: b"new"})
    done = copy(address, tmp_path / "to")
    assert (done["unchanged"], done["added"]) == (1000, 100) and content(tmp_path / "to") == DATA
    assert "overwrite 2 keys" in call("copy", address, tmp_path / "to").stderr  # A new copy takes a new snapshot.


def test_a_moment_that_is_gone_is_never_mixed_with_a_newer_one(etcd: str, tmp_path: Path) -> None:
    with connect(etcd) as db:
        db.put_many(DATA, atomic=False)
        interrupted_copy(etcd, tmp_path / "to")
        db.delete(FIRST)
        ask_etcd(etcd, "Compact", revision=db.timestamp())
    refused = call("copy", etcd, tmp_path / "to")
    assert refused.returncode == 4 and "no longer has the snapshot" in refused.stderr
    assert copy(etcd, tmp_path / "to", "--replace", "--confirm", "to")["unchanged"] == 999
    assert content(tmp_path / "to") == content(etcd)


@pytest.mark.sample(1)
def test_nothing_is_lost_without_consent(address: str, tmp_path: Path) -> None:
    source, theirs = f"file:{tmp_path}/from", {b"p2": b"theirs", b"p3": b"", b"other": b""}
    fill(source, {b"p1": b"", b"p2": b"ours", b"q": b""})
    fill(address, theirs)
    words = (source, address, "--prefix", "p")
    for flags in ([], ["--dry-run"], ["--replace", "--confirm", "wrong"]):
        assert call("copy", *words, *flags).returncode == 4
    planned = copy(*words, "--replace", "--dry-run")
    assert content(address) == theirs
    done = copy(*words, "--replace", "--confirm", address.rpartition("/")[2])
    assert all(planned[name] == done[name] == 1 for name in ("added", "overwritten", "deleted"))
    assert content(address) == {b"p1": b"", b"p2": b"ours", b"other": b""}


@pytest.mark.parametrize("ttl", [None, 3_600_000])
def test_reading_back_notices_a_difference(directory: str, cluster: str, ttl: int | None) -> None:
    fill(directory, {b"k": b"v"}, ttl=ttl)
    with after_each_page(lambda: fill(cluster, {b"k": b"other"}, ttl=ttl)):
        done = call("copy", directory, cluster)
    assert (done.returncode, done.stdout) == (4, "") and "the target differs" in done.stderr


def test_families_and_slips(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with nokv.open("a") as db:
        db.family("f", create=True).put(b"k", b"v")
    for words, why in (
        (["a", "./a"], "both"),
        (["a", "localhost:1"], "looks like an address"),
        (["missing", "b"], "missing"),
        (["a", "b", "--at", "5"], "keeps no old versions"),
    ):
        done = call("copy", *words)
        assert done.returncode and why in done.stderr
    assert copy("a", "b", "--family", "f", "--dry-run")["added"] == 1 and not Path("b").exists()
    copy("a", "b", "--family", "f")
    assert copy("a", "b", "--family", "plain")["keys"] == 0
    with nokv.open("b") as db:
        assert dict(db.family("f")) == {b"k": b"v"}
    assert copy("a", "all")["digest"] == copy("b", "all")["digest"] != copy("a", "one", "--family", "f")["digest"]
    with nokv.open("all") as db:
        assert dict(db.family("f")) == {b"k": b"v"} and dict(db) == {}


@pytest.mark.long(ci=True)
def test_a_copy_sees_that_a_refused_value_was_removed(cluster: str, etcd: str) -> None:
    with connect(cluster) as db:
        db.put_many({b"a": b"", b"large": bytes(1_600_000)})
        assert "too large" in call("copy", cluster, etcd).stderr
        db.delete(b"large")
    assert copy(cluster, etcd)["digest"] == digest({b"a": b""})
