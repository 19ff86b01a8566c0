"""Directories that were changed by editors, clean-up jobs, sync programs or partial restores.

An open must return the right data, or raise an error that names the file and the next step. It must never lose data
silently.
"""

import errno
import gzip
import re
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

import nokv
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.faults import FaultFiles
from tests.support.fakes.files import CrashFiles


def make(path: Path) -> dict[bytes, bytes]:
    """Create a database with tables, a value file and a log whose first segments are freed. Return its contents."""
    with nokv.open(path, value_file_threshold=1000, wal_segment_bytes=1 << 18) as db:
        for number in range(3000):
            db.put(b"a%05d" % number, b"x" * 100)
        db.put(b"large", b"y" * 5000)
    with nokv.open(path) as db:
        db.put(b"in the log", b"1")
        return dict(db.scan())


def content(path: Path) -> dict[bytes, bytes]:
    with nokv.open(path, create=False) as db:
        assert not db.verify().damaged
        return dict(db.scan())


def manifest(path: Path) -> Path:
    return path / (path / "CURRENT").read_text().split()[2]


def edit_current(path: Path) -> None:
    (path / "CURRENT").write_bytes((path / "CURRENT").read_bytes().replace(b"\n", b"\r\n"))


def strip_current(path: Path) -> None:
    (path / "CURRENT").write_bytes((path / "CURRENT").read_bytes().strip())


def add_a_line(path: Path) -> None:
    with manifest(path).open("ab") as file:
        file.write(b"\n")


def add_copies(path: Path) -> None:
    """Add copies of files with the names that Dropbox, iCloud and file managers give them."""
    segment = next(path.glob("wal/*.wal"))
    for file in (path / "CURRENT", manifest(path), next(path.glob("*.sst")), segment):
        for name in (f"{file.stem} (conflicted copy){file.suffix}", f"{file.stem} 2{file.suffix}", f"{file.name}~"):
            shutil.copy(file, file.with_name(name))


@pytest.mark.sample(1)
@pytest.mark.parametrize("harmless", [edit_current, strip_current, add_a_line, add_copies])
def test_harmless(tmp_path: Path, harmless: Callable[[Path], None]) -> None:
    expected = make(tmp_path)
    harmless(tmp_path)
    assert content(tmp_path) == expected
    assert content(tmp_path) == expected


def save_as_text(path: Path) -> None:
    manifest(path).write_bytes(manifest(path).read_bytes().decode("latin-1").encode())


def compress_log(path: Path) -> None:
    for file in list((path / "wal").iterdir()):
        file.with_name(file.name + ".gz").write_bytes(gzip.compress(file.read_bytes()))
        file.unlink()


def remove_current(path: Path) -> None:
    (path / "CURRENT").unlink()


def leave_the_log(path: Path) -> None:
    for file in [file for file in path.iterdir() if file.is_file()]:
        file.unlink()


def take_a_table(path: Path) -> None:
    table = next(path.glob("*.sst"))
    table.rename(path / f".{table.name}.icloud")


HARM = {
    save_as_text: ("MANIFEST", "nokv repair"),
    compress_log: ("wal", r"unpack 0\d+.wal.gz"),
    remove_current: ("CURRENT", "nokv repair"),
    leave_the_log: ("wal", "backup"),
    take_a_table: (".sst", "restore the file"),
}


@pytest.mark.sample(3)
@pytest.mark.parametrize("harm", HARM)
@pytest.mark.parametrize("options", [{}, {"create": False}, {"read_only": True}])
def test_harm_is_an_error_with_a_next_step(
    tmp_path: Path, harm: Callable[[Path], None], options: dict[str, bool]
) -> None:
    make(tmp_path)
    harm(tmp_path)
    if harm is leave_the_log and options:
        with pytest.raises(nokv.NotFound):  # Without its manifest, the directory holds no database to open.
            nokv.open(tmp_path, **options)
        return
    before = {file: file.read_bytes() for file in tmp_path.rglob("*") if file.is_file() and file.name != "LOCK"}
    where, hint = HARM[harm]
    with pytest.raises(nokv.Corruption, match=where) as caught:
        nokv.open(tmp_path, **options)
    assert re.search(hint, caught.value.hint)
    assert before == {file: file.read_bytes() for file in tmp_path.rglob("*") if file.is_file() and file.name != "LOCK"}


@pytest.mark.sample(1)
@pytest.mark.parametrize("older", ["wal", "all but wal", "CURRENT", "manifest and CURRENT"])
def test_a_backup_that_came_back_in_part_is_refused(tmp_path: Path, older: str) -> None:
    data, backup = tmp_path / "data", tmp_path / "backup"
    with nokv.open(data) as db:
        db.put(b"first", b"1")
    shutil.copytree(data, backup)
    make(data)
    if older == "CURRENT":
        shutil.copy(backup / "CURRENT", data)
    elif older == "manifest and CURRENT":
        shutil.copy(backup / "CURRENT", data)
        shutil.copy(manifest(backup), data)
    else:
        kept, other = (data, backup) if older == "wal" else (backup, data)
        shutil.rmtree(kept / "wal")
        shutil.copytree(other / "wal", kept / "wal")
        data = kept
    with pytest.raises(nokv.Corruption) as caught:
        nokv.open(data)
    assert "repair" in caught.value.hint or "restore" in caught.value.hint


@pytest.mark.sample(2)
@pytest.mark.parametrize("kind", ["create", "open_log", "write", "sync", "makedirs", "rename", "link", "sync_dir"])
def test_a_repair_on_a_full_disk_can_be_done_again(kind: str) -> None:
    disk = CrashFiles()
    options = {"executor": StepExecutor(inline=True), "write_buffer_bytes": 8192, "table_bytes": 4096}
    with nokv.open("db", files=disk, **options) as db:
        for number in range(200):
            db.put(b"%03d" % number, b"x" * 100)
        db.flush()
        db.put(b"tail", b"1")
        expected = dict(db.scan())
        lost = disk.crash_clone("process")
    lost.rot("db/CURRENT", b"")
    segment = "db/wal/" + lost.listdir("db/wal")[-1]
    lost.rot(segment, bytes(64) + lost.read_file(segment)[64:])  # without its header
    for at in range(1, 1000):
        image = lost.crash_clone("process")
        files = FaultFiles(image)
        files.fail(kind, at=at, times=None, error=errno.ENOSPC)
        try:
            nokv.repair("db", files=files)
        except nokv.NoKVError as error:
            assert error.hint and "No space" in str(error)
        if not files.struck:
            break
        files.heal()
        nokv.repair("db", files=files)
        with nokv.open("db", files=files, **options) as db:
            assert dict(db.scan()) == expected, at
    assert at > 1
