"""Commands that can lose data have an accurate dry run, and do nothing until the user confirms by name."""

import json
from pathlib import Path

import pytest

import nokv
from nokv.local.cluster import LocalCluster
from tests.e2e.helpers.commands import call, ok


@pytest.fixture
def data(tmp_path: Path) -> Path:
    with nokv.open(tmp_path / "data") as db:
        db.put_many({b"a": b"1", b"b": b"2", b"large": bytes(range(256)) * 1000})
        db.flush()
        db.put(b"c", b"3")
    return tmp_path / "data"


def files(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def damage(path: Path) -> None:
    with path.open("r+b") as file:
        file.seek(min(20, path.stat().st_size // 2))
        file.write(b"\xff" * 8)


@pytest.mark.sample(1)
@pytest.mark.parametrize("pattern", ["*.sst", "*.val", "MANIFEST-*", "CURRENT", "wal/*.wal"])
def test_the_dry_run_of_a_repair_is_its_report(data: Path, pattern: str) -> None:
    damage(min(data.glob(pattern)))
    before = files(data)
    plan = json.loads(ok("repair", "--workdir", data, "--dry-run", "--json"))
    assert call("repair", "--workdir", data, "--confirm", "another").returncode == 4
    assert plan["changed"] and files(data) == before
    assert json.loads(ok("repair", "--workdir", data, "--json")) == {**plan, "dry_run": False}


def test_dry_runs_of_writes(data: Path, tmp_path: Path) -> None:
    rows, at = tmp_path / "rows.csv", ("--workdir", data)
    rows.write_text("key,value\na,1\nb,other\nnew,1\n")
    before = ok("digest", *at)
    assert json.loads(ok("import", rows, *at, "--dry-run", "--json"))["replaced"] == 1
    assert call("import", rows, *at, "--confirm", "another").returncode == 4
    assert ok("put", "a", "x", *at, "--dry-run") == "would replace 1\n"
    assert ok("del", "b", *at, "--dry-run") == "would delete 2\n"
    assert ok("txn", "del a", "get a", *at, "--dry-run") == "a  (not there)\nwould commit 1 write\n"
    ok("import", rows, "--workdir", tmp_path / "new", "--dry-run")
    ok("migrate", "guide", *at, "--dry-run")
    assert call("migrate", "guide", *at, "--confirm", "another").returncode == 4
    assert ok("digest", *at) == before and sorted(tmp_path.iterdir()) == [data, rows]


def test_the_guide_records_a_failure_but_replaces_no_foreign_summary(data: Path, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    summary = tmp_path / "summary.json"
    guide = ("migrate", "guide", "--workdir", data, "--dir", tmp_path / "file" / "c", "--confirm", "data")
    assert call(*guide, "--artifacts", tmp_path).returncode != 0
    assert "Not a directory" in json.loads(summary.read_text())["error"]
    summary.write_text("mine")
    assert "the summary was not written" in call(*guide, "--artifacts", tmp_path).stderr
    assert summary.read_text() == "mine"


def test_no_other_cluster_is_taken_over(data: Path, tmp_path: Path) -> None:
    LocalCluster.create(tmp_path / "c")
    ok("backup", "create", tmp_path / "place", "--workdir", data)
    before = files(tmp_path)
    assert call("migrate", "guide", "--workdir", data, "--dir", tmp_path / "c", "--confirm", "data").returncode == 4
    assert call("backup", "restore", tmp_path / "place", "--dir", tmp_path / "c").returncode == 4
    assert files(tmp_path) == before


def test_a_full_backup_leaves_a_damaged_file_behind(data: Path, tmp_path: Path) -> None:
    create = ("backup", "create", tmp_path / "place", "--workdir", data)
    ok(*create)
    damage(min((tmp_path / "place").rglob("*.sst")))
    ok(*create, "--full")
    ok(*create)
    assert len(json.loads(call("backup", "verify", tmp_path / "place", "--json").stdout)["whole"]) == 2


def test_restore_by_time(data: Path, tmp_path: Path) -> None:
    first, second = (json.loads(ok("backup", "create", tmp_path / "place", "--workdir", data, "--json")) for _ in "12")
    restore = ("backup", "restore", tmp_path / "place", "--json", "--at")
    for moment, backup in ((first["created_ms"] << 18, first), ("2999-01-01T00:00", second)):
        assert json.loads(ok(*restore, moment, "--workdir", tmp_path / backup["id"]))["id"] == backup["id"]
    assert [call(*restore, moment, "--workdir", tmp_path / "x").returncode for moment in ("2001-01-01", "noon")] == [
        3,
        2,
    ]
