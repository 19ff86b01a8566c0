"""Backups and other copies of a directory in each of its states, and the files around them that are not ours."""

import itertools
import os
import subprocess
import sys

import pytest

import nokv
from nokv.admin.promotion.failpoints import FailpointHit, parse_failpoints
from nokv.admin.promotion.init import init
from nokv.admin.promotion.rollback import STEPS, rollback
from nokv.backup.building import MAGIC, building
from nokv.backup.create import create_from_database, create_from_open_directory
from nokv.backup.restore import restore
from nokv.engine.directory.mode import ModeRecord, write_mode
from nokv.env.files import OsFiles
from tests.e2e.helpers.commands import call, ok

INIT_STEPS = ("mode-preparing-written", "local-catalog-persisted", "seed-snapshot-exported", "raft-seed-initialized")


def fill(path):
    with nokv.open(path) as db:
        db.put_many({b"user:%d" % n: b"x" for n in range(100)})
        db.flush()
        db.family("more", create=True).put(b"a", b"1", ttl_ms=1 << 30)
        db.family("empty", create=True)
    return str(path)


def interrupted(work, path, step):
    with pytest.raises(FailpointHit):
        work(path, failpoints=parse_failpoints(f"{step}:error"))


def killed(path):
    program = "import nokv, os, sys; db = nokv.open(sys.argv[1], shared=True); db.put(b'user:1', b'x'); os._exit(0)"
    subprocess.run([sys.executable, "-c", program, path], check=True)


READABLE = {
    "standalone": lambda path: None,
    "killed while shared": killed,
    "seeded": init,
    "rolled back": lambda path: (init(path), rollback(path)),
    **{s: lambda path, s=s: (init(path), interrupted(rollback, path, s)) for s in (STEPS[0], STEPS[-1])},
}
REFUSED = {
    **{step: lambda path, step=step: interrupted(init, path, step) for step in INIT_STEPS},
    **{s: lambda path, s=s: (init(path), interrupted(rollback, path, s)) for s in STEPS[1:-1]},
    "served": lambda path: (init(path), write_mode(path, ModeRecord("cluster", 1, 1, 101), OsFiles())),
    "meta-root": lambda path: write_mode(path, ModeRecord("cluster", role="meta-root"), OsFiles()),
}


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("state", READABLE)
def test_every_copy_of_a_readable_directory_is_the_users_data(tmp_path, monkeypatch, state):
    monkeypatch.chdir(tmp_path)
    data = fill("data")
    digest, rows = ok("digest", "--workdir", data), ok("export", "-", "--family", "plain", "--workdir", data)
    READABLE[state](data)
    assert create_from_open_directory(data, "place").backup.keys == 101
    restore("place", "restored")
    ok("copy", data, "copied")
    for directory in (data, "restored", "copied"):
        assert ok("digest", "--workdir", directory) == digest
        assert ok("export", "-", "--family", "plain", "--workdir", directory) == rows
    for directory in ("restored", "copied"):
        with nokv.open(directory) as db:
            assert {"more", "empty"} <= db.families().keys() and db.family("more").ttl(b"a") > 0
        assert init(directory).outcome == "promoted"


@pytest.mark.sample(2)
@pytest.mark.parametrize("state", REFUSED)
def test_a_directory_that_is_not_a_whole_database_is_refused(tmp_path, monkeypatch, state):
    monkeypatch.chdir(tmp_path)
    REFUSED[state](fill("data"))
    for words in ("backup create place --db data", "copy data copied", "export out --db data", "digest --db data"):
        done = call(*words.replace("--db", "--workdir").split())
        assert done.returncode == 4 and "next: " in done.stderr, (words, done.stderr)
    assert os.listdir() == ["data"]


@pytest.mark.sample(1)
@pytest.mark.parametrize("options", [{}, {"shared": True}, {"read_only": True}])
def test_a_handle_is_backed_up_after_a_change_of_the_current_directory(tmp_path, monkeypatch, options):
    monkeypatch.chdir(tmp_path)
    first = create_from_open_directory(fill("data"), "place").backup
    nokv.open("elsewhere/data").close()
    with nokv.open("data", **options) as db:
        os.chdir("elsewhere")
        second = create_from_database(db, "../place", progress=lambda *_: os.chdir("/")).backup
    assert (second.name, second.keys) == (first.name, 101)
    assert restore(tmp_path / "place", tmp_path / "restored").id == second.id


def tree(top):
    return {path: (path.lstat().st_mode, path.is_file() and path.read_bytes()) for path in top.rglob("*")}


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    "names",
    [
        ["new/PARTIAL"],
        ["new/PARTIAL", "new/wal/notes.txt", "new/000001.sst", "new/MODE.json", "new/LOCK"],
        ["new/PARTIAL/UNFINISHED", "new/PARTIAL/work/notes.txt"],
        ["new.partial"],
        ["new.partial/"],
        ["new.partial/PARTIAL", "new.partial/notes.txt"],
        ["new.partial/UNFINISHED", "new.partial/work/notes.txt"],
    ],
)
def test_a_restore_leaves_files_with_the_names_of_its_own_alone(tmp_path, names):
    create_from_open_directory(fill(tmp_path / "data"), tmp_path / "place")
    for name in names:
        os.makedirs(os.path.dirname(f"{tmp_path}/{name}"), exist_ok=True)
        if not name.endswith("/"):
            (tmp_path / name).write_text("mine")
    before = tree(tmp_path)
    with pytest.raises(nokv.PreconditionFailed):
        restore(tmp_path / "place", tmp_path / "new")
    assert tree(tmp_path) == before


def test_a_link_is_not_a_staging_folder(tmp_path):
    (tmp_path / "other/work").mkdir(parents=True)
    (tmp_path / "other/UNFINISHED").write_text(MAGIC)
    (tmp_path / "new.partial").symlink_to("other")
    with pytest.raises(nokv.PreconditionFailed), building(str(tmp_path / "new"), OsFiles()):
        pass
    assert (tmp_path / "other/work").exists()


def test_a_file_that_arrives_during_a_restore_stays(tmp_path):
    create_from_open_directory(fill(tmp_path / "data"), tmp_path / "place")
    (tmp_path / "new").mkdir()
    with pytest.raises(nokv.PreconditionFailed):
        restore(tmp_path / "place", tmp_path / "new", progress=lambda *_: (tmp_path / "new/LOCK").write_text("mine"))
    assert [(path.name, path.read_text()) for path in (tmp_path / "new").iterdir()] == [("LOCK", "mine")]


@pytest.mark.long(ci=True)
def test_a_restore_in_place_may_be_killed_at_every_rename(tmp_path):
    create_from_open_directory(fill(tmp_path / "data"), tmp_path / "place")
    program = (
        "import os, sys; from nokv.backup.restore import restore\n"
        "left = [0] * int(sys.argv[3])\n"
        "def hook(event, arguments):\n"
        "    if event == 'os.rename' and os.path.dirname(arguments[1]) == sys.argv[2]:\n"
        "        left.pop() if left else os._exit(9)\n"
        "sys.addaudithook(hook); restore(sys.argv[1], sys.argv[2])"
    )
    for number in itertools.count():
        (target := tmp_path / f"new-{number}").mkdir()
        code = subprocess.run([sys.executable, "-c", program, tmp_path / "place", target, str(number)]).returncode
        if not code:
            break
        assert code == 9
        with pytest.raises(nokv.NoKVError):
            nokv.open(target)
        restore(tmp_path / "place", target)
        assert ok("digest", "--workdir", target) == ok("digest", "--workdir", tmp_path / "data")
        assert "PARTIAL" not in os.listdir(target)
    assert number > 3


def test_no_copy_is_more_readable_than_the_umask_allows(shared_path, monkeypatch):
    monkeypatch.chdir(shared_path)
    old = os.umask(0o022)
    try:
        fill("data")
        ok("backup", "create", "public", "--workdir", "data")
        os.mkdir("prepared")
        (shared_path / "old.csv").write_text("old")
        before = {path for path in shared_path.rglob("*") if path.name != "old.csv"}
        os.umask(0o077)
        ok("backup", "create", "place", "--workdir", "data")
        ok("backup", "restore", "public", "--workdir", "restored")
        ok("backup", "restore", "public", "--workdir", "prepared")
        ok("copy", "data", "copied")
        ok("export", "new.csv", "--family", "plain", "--workdir", "data")
        ok("export", "old.csv", "--family", "plain", "--workdir", "data", "--force")
    finally:
        os.umask(old)
    assert [path for path in set(shared_path.rglob("*")) - before if path.stat().st_mode & 0o077] == []


def test_a_tilde_is_the_home_directory_and_an_address_is_no_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    create_from_open_directory(fill("data"), "~/place")
    restore("~/place", "~/restored")
    ok("copy", "~/restored", "~/copied")
    for words in ("backup create localhost:9000 --workdir data", "backup restore ~/place --workdir nokv://host:2379"):
        assert call(*words.split()).returncode == 2
    assert sorted(os.listdir("home")) == ["copied", "place", "restored"] and sorted(os.listdir()) == ["data", "home"]
