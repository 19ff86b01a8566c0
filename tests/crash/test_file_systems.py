"""Real file systems that are full, read-only or unmounted. The tests are skipped without root, loop devices and mkfs.

In each case the process must survive, a write that cannot be stored must raise a typed error, and reads must continue.
Every acknowledged write must be present afterwards, and writes must resume once the disk has recovered.
"""

import contextlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import nokv
from nokv.env.platform import LINUX
from tests.crash import file_systems
from tests.crash.file_systems import MIB, Mount, system

mount = file_systems.mount


def fill(folder: Path) -> Path:
    """Fill the file system to its last block, and return the filler file."""
    filler = folder / "filler"
    descriptor = os.open(filler, os.O_CREAT | os.O_WRONLY)
    size = MIB
    while size >= 4096:
        try:
            os.write(descriptor, os.urandom(size))
            os.fsync(descriptor)
        except OSError:
            size //= 2
    os.close(descriptor)
    return filler


def write_until_refused(db: nokv.DB, acknowledged: dict[bytes, bytes], most: int = 60_000) -> nokv.NoKVError:
    for i in range(most):
        key, value = b"%08d" % len(acknowledged), os.urandom(1000)
        try:
            db.put(key, value)
        except nokv.NoKVError as error:
            return error
        acknowledged[key] = value
        if i % 1000 == 0:
            assert db[key] == value
    pytest.fail("a full disk took everything")


@pytest.mark.long(ci=True)
@pytest.mark.parametrize(("kind", "size"), [("tmpfs", 64 * MIB), ("ext4", 64 * MIB), ("btrfs", 200 * MIB)])
def test_a_full_disk(mount: Mount, kind: str, size: int) -> None:
    folder = mount(kind, size)
    acknowledged: dict[bytes, bytes] = {}
    with nokv.open(folder / "db") as db:
        for i in range(2000):
            acknowledged[b"%08d" % i] = bytes(1000)
            db.put(b"%08d" % i, bytes(1000))
        filler = fill(folder)
        error = write_until_refused(db, acknowledged)
        assert isinstance(error, nokv.ReadOnly), error
        assert "space" in str(error) or "space" in error.hint
        assert dict(db.scan()) == acknowledged  # reads go on
    filler.unlink()
    with nokv.open(folder / "db") as db:
        assert dict(db.scan()) == acknowledged
        db.put(b"again", b"1", sync=True)
        db.check()


def test_a_disk_that_turns_read_only(mount: Mount) -> None:
    """The kernel remounts a file system read-only when it has errors."""
    folder = mount("ext4", 200 * MIB)
    acknowledged: dict[bytes, bytes] = {}
    refused = False
    with contextlib.suppress(nokv.ReadOnly), nokv.open(folder / "db") as db:  # close reports a failed sync
        for i in range(100):
            acknowledged[b"%08d" % i] = bytes(1000)
            db.put(b"%08d" % i, bytes(1000))
        db.sync()
        system("mount", "-o", "remount,abort", folder)
        assert isinstance(write_until_refused(db, dict(acknowledged)), nokv.ReadOnly)
        assert db[b"%08d" % 5] == bytes(1000)
        refused = True
    assert refused
    with pytest.raises(nokv.ReadOnly, match="cannot be written"):
        nokv.open(folder / "db")


def test_a_directory_on_a_read_only_mount(mount: Mount) -> None:
    folder = mount("ext4", 32 * MIB)
    with nokv.open(folder / "db") as db:
        db.put(b"a", b"1")
    system("mount", "-o", "remount,ro", folder)
    with pytest.raises(nokv.ReadOnly, match="cannot be written") as caught:
        nokv.open(folder / "db")
    assert "read_only=True" in caught.value.hint
    with pytest.raises(nokv.ReadOnly, match="cannot be written"):
        nokv.open(folder / "new")
    with nokv.open(folder / "db", read_only=True) as db:
        assert db[b"a"] == b"1"


def test_a_volume_that_is_unmounted_under_an_open_database(mount: Mount) -> None:
    """`umount -l` removes the mount point, but processes that have files open can still use the disk."""
    folder = mount("ext4", 64 * MIB)
    with nokv.open(folder / "db") as db:
        db.put(b"a", b"1")
        system("umount", "-l", folder)
        (folder / "db").mkdir()  # in the directory underneath the mount point
        for i in range(3000):
            db.put(b"%06d" % i, bytes(1000))
        db.flush()
        assert list((folder / "db").iterdir()) == []
    system("mount", "-o", "loop", folder.parent / "ext4.img", folder)
    try:
        with nokv.open(folder / "db") as db:
            assert len(db) == 3001
    finally:
        system("umount", "-l", folder)


@pytest.mark.long(ci=True)
def test_a_bad_sector(mount: Mount, tmp_path: Path) -> None:
    """btrfs returns EIO for a wrong checksum, as ext4 does when the device reports an error."""
    import mmap

    folder = mount("btrfs", 200 * MIB)
    with nokv.open(folder / "db", compression="none", upper_compression="none") as db:
        for i in range(20_000):
            db.put(b"k%05d" % i, os.urandom(40) + b"NEEDLE-%05d" % i)
        db.flush()
    system("umount", folder)
    with open(tmp_path / "btrfs.img", "r+b") as image, mmap.mmap(image.fileno(), 0) as disk:
        at = disk.find(b"NEEDLE-10000")
        assert at >= 0
        while at >= 0:
            disk[at] ^= 1
            at = disk.find(b"NEEDLE-10000", at + 1)
    system("mount", "-o", "loop", tmp_path / "btrfs.img", folder)
    with nokv.open(folder / "db") as db:
        for read in (lambda: db.get(b"k10000"), lambda: list(db.scan()), db.check, db.compact):
            with pytest.raises(nokv.errors.Unreadable) as caught:
                read()
            assert caught.value.path.endswith(".sst")
            assert caught.value.offset > 0
        assert db.get(b"k00001") is not None
        assert db.get(b"k19999") is not None


# -- without root -----------------------------------------------------------------------------------------------------
def test_a_directory_that_may_not_be_written(shared_path: Path) -> None:
    with nokv.open(shared_path / "db") as db:
        db.put(b"a", b"1")
    nokv.open(shared_path / "warm").close()
    code = f"""
import os, nokv
nokv.open({str(shared_path / "warm")!r}).close()  # what is imported later, another user may not be able to read
nokv.open({str(shared_path / "warm")!r}, read_only=True).close()
if os.geteuid() == 0:
    os.setgid(65534); os.setuid(65534)
for name in ("db", "new"):
    try:
        nokv.open({str(shared_path)!r} + "/" + name)
    except nokv.ReadOnly as error:
        print(error)
with nokv.open({str(shared_path / "db")!r}, read_only=True) as db:
    print(db[b"a"])
"""
    for folder in (shared_path / "db", shared_path):
        folder.chmod(0o555)
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    shared_path.chmod(0o755)
    assert done.stdout.count("cannot be written: Permission denied") == 2, done
    assert done.stdout.endswith("b'1'\n"), done


def test_a_log_is_made_while_signals_keep_arriving(tmp_path: Path) -> None:
    """Some file systems undo a partial allocation when a signal arrives, so the call must start again."""
    compiler = shutil.which("gcc") or shutil.which("cc")
    if not LINUX or compiler is None or "libasan" in os.environ.get("LD_PRELOAD", ""):
        pytest.skip("needs Linux and a C compiler")
    shim = tmp_path / "interrupted.so"
    system(compiler, "-shared", "-fPIC", "-o", shim, Path(__file__).with_name("interrupted_allocation.c"))
    done = subprocess.run(
        [sys.executable, "-c", f"import nokv; nokv.open({str(tmp_path / 'db')!r}).put(b'a', b'1'); print('made')"],
        env={**os.environ, "LD_PRELOAD": str(shim)},
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert done.stdout == "made\n", done.stderr
