"""Tests of `migrate plan`: each kind of broken directory gets its own blocker, and a good one is not modified."""

import hashlib
import json
import os
import shlex
from pathlib import Path

import pytest

import nokv
from nokv.admin.promotion.families import rename_family
from nokv.admin.promotion.plan import plan
from nokv.cli.main import run
from nokv.cluster.raftstore.data.views import promoted_families
from nokv.compat import plyvel
from nokv.engine.directory.mode import ModeRecord, write_mode
from nokv.env.files import OsFiles
from nokv.errors import NotFound, PreconditionFailed, UsageError


@pytest.fixture
def workdir(tmp_path: Path) -> str:
    path = tmp_path / "db"
    with nokv.open(str(path)) as db:
        db.put_many([(b"key %d" % n, b"value %d" % n) for n in range(500)])
        db.flush()
        db.put_many([(b"later %d" % n, b"x") for n in range(50)])
    return str(path)


def picture(workdir: str) -> dict[str, tuple[int, int, str]]:
    found = {}
    for folder, _, files in os.walk(workdir):
        for name in files:
            path = os.path.join(folder, name)
            status = os.stat(path)
            found[path] = (status.st_size, status.st_mtime_ns, hashlib.sha256(Path(path).read_bytes()).hexdigest())
    return found


def test_a_good_directory_is_eligible_and_untouched(workdir: str) -> None:
    before = picture(workdir)
    found = plan(workdir)
    assert found.eligible, found
    assert found.mode == "standalone"
    assert found.blockers == []
    assert "migrate init" in found.next
    assert picture(workdir) == before
    assert {"workdir", "mode", "eligible", "blockers", "warnings", "next", "local_catalog_regions"} <= set(
        found.as_dict()
    )


def test_families_are_left_behind_by_name_only(workdir: str, capsys: pytest.CaptureFixture[str]) -> None:
    with nokv.open(workdir) as db:
        db.family("orders", create=True).put(b"k", b"v")
        db.family("empty", create=True)
    before = picture(workdir)
    found = plan(workdir)
    assert found.eligible and found.families == ["empty", "orders"] and not found.families_left_behind
    assert picture(workdir) == before
    assert run(["migrate", "plan", "--workdir", workdir, "--leave-behind", "orders", "--json"]) == 0
    document = json.loads(capsys.readouterr().out)
    assert document["families_left_behind"] == ["orders"] and "left behind" in document["warnings"][0]
    assert run(shlex.split(document["next"])[1:]) == 0  # the command that the plan suggests works
    assert "seeded" in capsys.readouterr().out
    with nokv.open(workdir, read_only=True, mode="seeded") as db:
        assert promoted_families(db) == ["empty"]


def test_a_comparator_is_a_blocker(tmp_path: Path) -> None:
    path = str(tmp_path / "ordered")
    with plyvel.DB(
        path, create_if_missing=True, comparator=lambda a, b: (a < b) - (a > b), comparator_name=b"rev"
    ) as db:
        db.put(b"a", b"1")
    found = plan(path)
    assert [b.name for b in found.blockers] == ["comparator"]
    assert plan(path, leave_behind=["plyvel.order"]).eligible


def damage_table(workdir: str) -> None:
    table = next(p for p in sorted(Path(workdir).iterdir()) if p.suffix == ".sst")
    table.write_bytes(table.read_bytes()[:-10])


def damage_manifest(workdir: str) -> None:
    manifest = next(p for p in sorted(Path(workdir).iterdir()) if p.name.startswith("MANIFEST"))
    data = bytearray(manifest.read_bytes())
    data[len(data) // 2] ^= 0xFF
    manifest.write_bytes(bytes(data))


def set_mode(mode: str) -> object:
    return lambda workdir: write_mode(workdir, ModeRecord(mode, 1, 1, 101), OsFiles())


def add_catalog(workdir: str) -> None:
    with nokv.open(workdir) as db:
        db.family("local", create=True).put(b"region/" + (7).to_bytes(8, "big"), b"?")


def use_the_name_local(workdir: str) -> None:
    with nokv.open(workdir) as db:
        db.family("local", create=True).put(b"setting", b"a program's own")


def add_transactions(workdir: str) -> None:
    with nokv.open(workdir) as db:
        db.family("write", create=True).put(b"k", b"?")


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("damage", "blocker"),
    [
        (damage_table, "recovery-incoherent"),
        (damage_manifest, "recovery-incoherent"),
        (set_mode("preparing"), "mode-preparing"),
        (set_mode("seeded"), "mode-seeded"),
        (set_mode("cluster"), "mode-cluster"),
        (lambda workdir: Path(workdir, "MODE.json").write_text("{"), "incompatible-mode"),
        (add_catalog, "local-catalog"),
        (add_transactions, "incompatible-state"),
        (use_the_name_local, "incompatible-state"),
    ],
)
def test_broken_directories(workdir: str, damage: object, blocker: str) -> None:
    damage(workdir)
    before = picture(workdir)
    found = plan(workdir)
    assert not found.eligible
    assert [b.name for b in found.blockers] == [blocker]
    assert found.blockers[0].detail
    assert found.next
    assert picture(workdir) == before
    assert run(["migrate", "plan", "--workdir", workdir]) == 4
    assert run(["migrate", "init", "--workdir", workdir, "--store", "9"]) in (4, 6)
    assert {k: v for k, v in picture(workdir).items() if not k.endswith("LOCK")} == {
        k: v for k, v in before.items() if not k.endswith("LOCK")
    }


def test_the_printed_command_frees_the_names_that_a_store_needs(workdir: str) -> None:
    names, late = ["default", "local", "lock", "write"], 1 << 45
    with nokv.open(workdir, families=[*names, "app_lock"]) as db, db.write_batch() as batch:
        for name in names:
            batch.put(b"region/eu-west1", name.encode() * 300_000, db.family(name))
            batch.put(b"soon", b"", db.family(name), expires_at_ms=late)
    for command in plan(workdir).next.split(" && "):
        assert run(shlex.split(command)[1:]) == 0
    moved = ["app_default", "app_local", "app_lock_", "app_write"]
    with nokv.open(workdir) as db:
        for old, new in zip(names, moved, strict=True):
            assert dict(db.family(new).scan()) == {b"region/eu-west1": old.encode() * 300_000, b"soon": b""}
            with db.family(new).iterator(b"soon") as entry:
                assert entry.seek_first() and entry.expires_at_ms == late
    assert plan(workdir).families == sorted([*moved, "app_lock"])
    assert run(["migrate", "init", "--workdir", workdir]) == 0


def test_a_rename_goes_on_after_an_interrupt_and_overwrites_nothing(workdir: str) -> None:
    with nokv.open(workdir, families=["lock", "begun", "other"]) as db:
        db.family("lock").put_many({b"a": b"1", b"b": b"2"})
        db.family("begun").put(b"a", b"1")
        db.family("other").put(b"a", b"9")
    for new, refusal in (("other", PreconditionFailed), ("lock", UsageError), ("write", UsageError)):
        with pytest.raises(refusal):
            rename_family(workdir, "lock", new)
    assert [rename_family(workdir, "lock", "begun") for _ in range(2)] == [2, 0]
    assert rename_family(workdir, "begun", "last") == 2
    with nokv.open(workdir) as db:
        assert dict(db.family("last").scan()) == {b"a": b"1", b"b": b"2"} and "begun" not in db.families()
    add_catalog(workdir)
    with pytest.raises(PreconditionFailed, match="records of a store"):
        rename_family(workdir, "local", "mine")


def test_a_live_writer_blocks(workdir: str) -> None:
    with nokv.open(workdir) as db:
        assert [b.name for b in plan(workdir).blockers] == ["locked"]
        assert run(["migrate", "init", "--workdir", workdir]) == 4
        db.put(b"still", b"works")
    assert plan(workdir).eligible


def test_no_directory(tmp_path: Path) -> None:
    with pytest.raises(NotFound):
        plan(str(tmp_path / "none"))
    with pytest.raises(NotFound, match="not a NoKV directory"):
        plan(str(tmp_path))


@pytest.mark.skipif(os.geteuid() == 0, reason="root reads everything")
def test_an_unreadable_directory_is_an_error(workdir: str) -> None:
    os.chmod(workdir, 0)
    try:
        assert run(["migrate", "plan", "--workdir", workdir]) != 0
    finally:
        os.chmod(workdir, 0o755)
