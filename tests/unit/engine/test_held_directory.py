"""A database stays bound to the directory that was opened, whatever its path refers to later.

Users change the working directory, move a database aside and create a new one at its path, repoint a link, or remove a
directory that is in use. No file may ever be written to a directory that was not opened.
"""

import asyncio
import contextlib
import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

import nokv
from nokv.env.files import OsFiles, hold
from nokv.env.platform import LINUX
from tests.support.fakes.faults import FaultFiles
from tests.unit.engine.programs import run

BUSY = {"write_buffer_bytes": 1 << 16, "wal_segment_bytes": 1 << 16}  # creates many files quickly


def contents(path: Path) -> dict[str, bytes]:
    return {str(file.relative_to(path)): file.read_bytes() for file in sorted(path.rglob("*")) if file.is_file()}


def work(db: nokv.DB, name: str) -> None:
    """Create and remove every kind of file: log segments, tables, value files and the manifest."""
    family = db.family(name, create=True)
    for i in range(3000):
        family.put(b"%s-%06d" % (name.encode(), i % 1000), bytes(100))
    db.put(name.encode(), bytes(20_000))
    db.flush()
    db.compact()


def check(path: Path, *names: str) -> None:
    with nokv.open(path) as db:
        db.check()
        assert set(db.families()) == {"plain", *names}
        for name in names:
            assert len(list(db.family(name).scan())) == 1000
            assert db[name.encode()] == bytes(20_000)


@pytest.fixture
def bystander(tmp_path: Path) -> Path:
    """Return a folder whose `data` is a database that the test never opens."""
    folder = tmp_path / "two"
    with nokv.open(folder / "data") as db:
        db.put(b"owner", b"two")
    return folder


def test_the_current_directory_may_change(tmp_path: Path, bystander: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    before = contents(bystander)
    (tmp_path / "one").mkdir()
    monkeypatch.chdir(tmp_path / "one")
    with nokv.open("data", **BUSY) as db, nokv.open("data", read_only=True) as reader:
        work(db, "first")
        os.chdir(bystander)
        work(db, "second")
        assert reader.refresh()
        assert len(list(reader.family("second").scan())) == 1000
        db.checkpoint("copy")  # A new path is resolved against the current directory.
        db.export_sst("tables")
        assert db.mode == "standalone"
        assert db.check().damaged == ()
    check(tmp_path / "one" / "data", "first", "second")
    check(bystander / "copy", "first", "second")
    shutil.rmtree("copy")
    shutil.rmtree("tables")
    assert contents(bystander) == before


def move_aside(path: Path) -> Path:
    return path.rename(path.with_name("data.old"))


def link_elsewhere(path: Path) -> Path:
    target = path.with_name("data.old")
    path.rename(target)
    path.symlink_to("other")
    return target


@pytest.mark.sample(1)
@pytest.mark.parametrize("change", [move_aside, link_elsewhere])
def test_another_directory_gets_the_name(tmp_path: Path, change: Callable[[Path], Path]) -> None:
    path = tmp_path / "data"
    with nokv.open(path, **BUSY) as old, nokv.open(path, read_only=True) as reader:
        work(old, "first")
        moved = change(path)
        (tmp_path / "other").mkdir()
        with nokv.open(path) as new:
            new.put(b"new", b"1")
            work(old, "second")
            reader.refresh()
            assert reader.get(b"new") is None
            assert len(list(reader.family("second").scan())) == 1000
            work(new, "third")
    check(moved, "first", "second")
    check(path, "third")


def test_a_link_that_was_opened_may_lead_elsewhere(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("one")
    (tmp_path / "one").mkdir()
    with nokv.open(tmp_path / "link", **BUSY) as db:
        work(db, "first")
        (tmp_path / "link").unlink()
        (tmp_path / "two").mkdir()
        (tmp_path / "link").symlink_to("two")
        work(db, "second")
    check(tmp_path / "one", "first", "second")
    assert contents(tmp_path / "two") == {}


def test_asyncio_and_plyvel_hold_it_too(tmp_path: Path, bystander: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from nokv import aio
    from nokv.compat import plyvel

    before = contents(bystander)
    (tmp_path / "one").mkdir()
    monkeypatch.chdir(tmp_path / "one")

    async def run() -> None:
        async with await aio.open("data") as db:
            await db.put(b"a", b"1")
            os.chdir(bystander)
            await db.flush()

    asyncio.run(run())
    os.chdir(tmp_path / "one")
    level = plyvel.DB("level", create_if_missing=True)
    os.chdir(bystander)
    for i in range(1000):
        level.put(b"%06d" % i, bytes(100))
    level.compact_range()
    level.close()
    assert contents(bystander) == before
    with nokv.open(tmp_path / "one" / "data") as db, nokv.open(tmp_path / "one" / "level") as other:
        assert db[b"a"] == b"1"
        assert len(other) == 1000


def test_writes_into_a_removed_directory_are_refused(tmp_path: Path) -> None:
    """Such writes could never be read again."""
    path = tmp_path / "data"
    with nokv.open(path) as db:
        db.put(b"a", b"1")
        shutil.rmtree(path)
        with pytest.raises(nokv.ReadOnly, match="removed"):
            db.put(b"b", b"2", sync=True)
        with pytest.raises(nokv.ReadOnly, match="removed"):
            db.put(b"c", b"3")
        assert db[b"a"] == b"1"
    assert not path.exists()
    with nokv.open(path) as db:  # and the name is free
        assert len(db) == 0


def test_a_flush_into_a_removed_directory_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "data"
    with nokv.open(path, durability="process") as db:
        db.put(b"a", b"1")
        shutil.rmtree(path)
        path.mkdir()
        with pytest.raises(nokv.ReadOnly):
            db.flush()
    assert contents(path) == {}


@pytest.mark.skipif(not LINUX, reason="counts descriptors in /proc")
def test_no_descriptor_is_left(tmp_path: Path) -> None:
    """This runs in its own process, because descriptors that other tests left here may be closed at any time."""
    program = """
import os, sys, nokv
path = sys.argv[1]

def count():
    return len(os.listdir("/proc/self/fd"))

def refused(error, *arguments, **options):
    try: nokv.open(*arguments, **options)
    except error: return
    sys.exit(f"no {error.__name__}")

with nokv.open(path):
    pass
before = count()
for _ in range(3):
    db = nokv.open(path)
    reader = nokv.open(path, read_only=True)
    refused(nokv.Locked, path)
    assert count() > before
    reader.close()
    db.close()
    assert count() == before, "while the closed handles live"
    refused(nokv.NotFound, os.path.dirname(path), create=False)
    assert count() == before
"""
    done = run(program, tmp_path / "db")
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("durability", ["process", "interval"])
def test_a_backup_that_is_copied_over_an_open_database_stays_whole(tmp_path: Path, durability: str) -> None:
    """The operator who restores the backup has forgotten to stop the program."""
    path, backup = tmp_path / "db", tmp_path / "backup"
    with nokv.open(path) as db:
        db.put_many([(b"%06d" % i, b"old") for i in range(1000)])
    shutil.copytree(path, backup)
    with contextlib.suppress(nokv.ReadOnly), nokv.open(path, durability=durability, **BUSY) as db:
        for i in range(100):
            db.put(b"%06d" % i, bytes(100))
        db.flush()  # A running flush would leave a table behind while the other files are removed.
        for item in path.iterdir():  # rm -r db/*; cp -r backup/* db
            shutil.rmtree(item) if item.is_dir() else item.unlink()
        shutil.copytree(backup, path, dirs_exist_ok=True)
        for call in (db.flush, db.compact, lambda: db.put(b"a", b"1", sync=True)):
            with pytest.raises(nokv.ReadOnly):
                db.put(b"more", b"1")
                call()
    assert contents(path) == contents(backup)
    with nokv.open(path) as db:
        assert dict(db.scan()) == {b"%06d" % i: b"old" for i in range(1000)}


def test_a_removed_lock_file_lets_nobody_in(tmp_path: Path) -> None:
    """Users remove the file to unlock a database that is in use, and clean-up jobs remove lock files."""
    with nokv.open(tmp_path / "db") as db:
        (tmp_path / "db" / "LOCK").unlink()
        for _ in range(2):
            with pytest.raises(nokv.Locked):
                nokv.open(tmp_path / "db")
        db.put(b"a", b"1")
    with nokv.open(tmp_path / "db") as db:
        assert db[b"a"] == b"1"


def test_a_copy_by_hard_links_has_a_lock_of_its_own(tmp_path: Path) -> None:
    with nokv.open(tmp_path / "db") as db:
        db.put(b"a", b"1")
    shutil.copytree(tmp_path / "db", tmp_path / "copy", copy_function=os.link)
    with nokv.open(tmp_path / "db") as db, nokv.open(tmp_path / "copy") as copy:
        db.put(b"a", b"2")
        assert copy[b"a"] == b"1"
        for name in ("db", "copy"):
            with pytest.raises(nokv.Locked):
                nokv.open(tmp_path / name)


# -- the port ---------------------------------------------------------------------------------------------------------
class Counting(OsFiles):
    """A subclass such as a test or a user would write. Its constructor does not call that of the base class."""

    def __init__(self) -> None:
        self.created: list[str] = []

    def create(self, path: str):  # type: ignore[no-untyped-def]
        self.created.append(path)
        return super().create(path)


def test_a_subclass_stays_one(tmp_path: Path) -> None:
    files = Counting()
    with nokv.open(tmp_path / "db", files=files) as db:
        db.put(b"a", b"1")
        db.flush()
    assert any(path.endswith(".sst") for path in files.created)


@pytest.mark.parametrize("make", [OsFiles, lambda: FaultFiles(OsFiles())])
def test_names_below_a_held_directory(
    tmp_path: Path, make: Callable[[], OsFiles], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    outer = make()
    outer.makedirs("a/b")
    outer.makedirs("ab")
    files = hold(outer, "a")
    inner = hold(files, "a/b")
    os.rename("a", "moved")
    os.mkdir("a")
    for each, path in (
        (files, "a/x"),
        (files, "a/b/y"),
        (inner, "a/b/z"),
        (inner, "a/w"),
        (files, "ab/v"),
        (outer, "a/u"),
    ):
        each.create(path).close()
    files.rename("a/x", "a/b/x")
    files.link("a/b/x", "ab/x")
    files.open_log("a/1.wal", 4096).close()
    assert files.listdir("a") == ["1.wal", "b", "w"]
    assert files.listdir("a/b") == ["x", "y", "z"]
    assert files.listdir("ab") == ["v", "x"]
    assert sorted(os.listdir("a")) == ["u"]
    assert sorted(os.listdir("moved")) == ["1.wal", "b", "w"]
    for call in (
        files.read_file,
        files.map_file,
        files.remove,
        files.listdir,
        files.size,
        files.sync_dir,
        files.sync_file,
    ):
        with pytest.raises(FileNotFoundError) as caught:
            call("a/none")
        assert caught.value.filename == "a/none", call
