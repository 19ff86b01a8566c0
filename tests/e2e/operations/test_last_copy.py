"""Real stores are lost while the last one has only an outdated copy of some keys, and nothing of the others."""

import json
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

import nokv
from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start
from tests.e2e.helpers.commands import call, ok
from tests.support.admin import AdminClient
from tests.support.waiting import until

pytestmark = [pytest.mark.e2e, pytest.mark.long(ci=True)]

LOWER, UPPER = {b"a": b"old", b"b": b"old"}, {b"x": b"old", b"y": b"old"}


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalCluster]:
    """Store 3 misses a split at "m", and the move of the lower half.

    It returns when the other stores of the upper half are lost, and deletes the lower half, whose stores are lost next.
    """
    monkeypatch.chdir(tmp_path)
    cluster = LocalCluster.create(tmp_path / "c", meta_roots=1, coordinators=1, stores=5)
    try:
        first_start(cluster, [(number, number * 100 + 1) for number in (1, 2, 3)])
        with nokv.connect(cluster.coordinator_addresses, timeout_s=30) as db:
            db.put_many(LOWER | UPPER)
            db.family("users", create=True).put(b"ada", b"old")
            ok("backup", "create", "backups", "--db", "c")
            ok("region", "check", "--db", "c")  # Every replica has applied these writes afterwards.
            cluster.kill("store-3")
            db.put(b"x", b"new")
        ok("region", "split", "--key", "m", "--db", "c")
        ok("region", "move", 1, 2, 4, 5, "--db", "c")
        for number in (1, 2):
            cluster.kill(f"store-{number}")
        cluster.start("store-3")
        with AdminClient(cluster.role("store")[2].address) as store:
            until(lambda: [one.start_key for one in store.execution_status().unserved] == [b"m"])
            assert not store.hosted_regions()
        log = Path(cluster.role("store")[2].log)
        until(lambda: "deleted the outdated copy of [-, m), because these stores have confirmed" in log.read_text())
        cluster.stop("store-3")  # A crash before the next flush would undo the deletion.
        for number in (4, 5):
            cluster.kill(f"store-{number}")
        yield cluster
    finally:
        cluster.stop_all()


def words_of(line: str) -> list[str]:
    return shlex.split(line, comments=True)[1:]


def test_outdated_keys_are_recovered_and_lost_ones_are_filled_from_a_backup(cluster: LocalCluster) -> None:
    recover = ("region", "recover", "--db", cluster.role("store")[2].workdir, "--all")
    said = ok(*recover, "--confirm", "recover all")
    assert "keeps: the outdated copy of store 3, whose last write is from" in said and " s ago" in said
    assert "region 1 stays unavailable: no running store has [-, m)" in said
    (recreate,) = [words_of(line) for line in said.splitlines() if "--recreate-empty" in line]

    cluster.start("store-3")
    with nokv.connect(cluster.coordinator_addresses, timeout_s=30) as db:
        assert dict(db.scan(b"m")) == UPPER
        assert db.family("users").get(b"ada") == b"old"
        db.put(b"y", b"new")
    status = json.loads(call("cluster", "status", "--db", cluster.coordinator_addresses[0], "--json").stdout)
    assert any("region 1 has no majority, and no copy on any store" in problem for problem in status["problems"])
    assert any("--recreate-empty" in step for step in status["next"])
    cluster.stop("store-3")
    again = call(*recover, "--confirm", "recover all")
    assert again.returncode == 4 and "has no replica of region 1" in again.stderr
    assert words_of(again.stderr.partition("next: ")[2]) == recreate
    assert "--confirm 'recreate 1'" in call(*recreate, "--confirm", "recover 1").stderr

    result = json.loads(ok(*recreate, "--confirm", "recreate 1", "--json"))
    assert "all keys in [-, m), which is empty afterwards" in result["plan"][0]["loses"]
    cluster.start("store-3")
    with nokv.connect(cluster.coordinator_addresses, timeout_s=30) as db:
        assert dict(db.scan()) == {b"x": b"old", b"y": b"new"}
        for step in result["fill"]:
            ok(*words_of(step.replace("BACKUP", "backups")))
        assert dict(db.scan()) == {**LOWER, b"x": b"old", b"y": b"new"}


def test_a_collapse_takes_the_outdated_keys_too(cluster: LocalCluster) -> None:
    ok("migrate", "collapse", "--db", cluster.role("store")[2].workdir, "--workdir", "back", "--partial")
    with nokv.open("back") as db:
        assert dict(db.scan()) == UPPER
