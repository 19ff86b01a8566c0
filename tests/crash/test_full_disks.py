"""Real file systems that run full at random (full_disk.py), or lose their power. These tests need root."""

import contextlib
import fcntl
import os
import random
import shutil
import struct
import subprocess
import sys
from pathlib import Path

import pytest

import nokv
from tests.counts import count
from tests.crash import full_disk
from tests.crash.file_systems import MIB, mount, system  # noqa: F401
from tests.support.sanitizer import without_leaks

pytestmark = pytest.mark.long(ci=True)

KINDS = ("ext4", "btrfs", "quota", "sparse")
ROOM_BYTES = 40 * MIB
SEEDS = count(16, 200, 2000)  # for all kinds together
FIRST_SEED = int(os.environ.get("NOKV_TEST_SEED", "0"))
# As on ZFS, allocating only sets the size of a file.
SPARSE = (
    "int ftruncate(int, long); int posix_fallocate64(int fd, long at, long size) { return -ftruncate(fd, at + size); }"
)
EXT4_IOC_SHUTDOWN, WITHOUT_FLUSHING = 0x8004587D, 2


@pytest.fixture
def small_disk(mount):  # noqa: F811
    """Return a function that makes a folder of this kind with about ROOM_BYTES free."""

    def make(kind):
        # tmpfs cannot stand for a sparse file system, because it needs room even to read a hole through a map.
        if kind in ("ext4", "sparse"):
            return mount("ext4", ROOM_BYTES * 5 // 4)
        folder = mount("btrfs", 250 * MIB)
        if kind == "btrfs":
            full_disk.take_space(folder / "ballast", shutil.disk_usage(folder).free - ROOM_BYTES)
        elif kind == "quota":
            system("btrfs", "quota", "enable", folder)
            folder /= "home"
            system("btrfs", "subvolume", "create", folder)
            system("btrfs", "qgroup", "limit", str(ROOM_BYTES), folder)
        return folder

    return make


@pytest.mark.counted
@pytest.mark.timeout(5000)
@pytest.mark.parametrize("kind", KINDS)
def test_nothing_is_lost_and_deleting_leads_out(small_disk, tmp_path, kind):
    folder, environment = small_disk(kind), dict(os.environ)
    if kind == "sparse":
        compiler = ["cc", "-shared", "-fPIC", "-o", tmp_path / "sparse.so", "-xc", "-"]
        subprocess.run(compiler, input=SPARSE.encode(), env=without_leaks(), check=True)
        environment["LD_PRELOAD"] = f"{environment.get('LD_PRELOAD', '')} {tmp_path}/sparse.so"
    seeds = range(FIRST_SEED + KINDS.index(kind), FIRST_SEED + SEEDS, len(KINDS))
    subprocess.run([sys.executable, full_disk.__file__, folder, *map(str, seeds)], env=environment, check=True)


def test_a_refused_write_costs_a_full_btrfs_few_transactions(small_disk):
    """It commits one for each page that it refuses. Trying every page of this value would write 100 MB."""
    folder = small_disk("btrfs")
    device = subprocess.check_output(["findmnt", "-no", "SOURCE", folder], text=True).strip()
    counters = Path("/sys/block", os.path.basename(device), "stat")
    with nokv.open(folder / "db") as db:
        for number in range(60):
            db.put(b"%d" % number, full_disk.NOISE[:100_000])
        db.sync()
        for _ in range(2):
            full_disk.settle(folder)
            full_disk.take_space(folder / "neighbour")
        with pytest.raises(nokv.ReadOnly):
            for _ in range(10):
                sectors = int(counters.read_text().split()[6])
                db.put(b"large", full_disk.NOISE * 2)
        written = (int(counters.read_text().split()[6]) - sectors) * 512
        (folder / "neighbour").unlink()
    assert written < 30 * MIB


@pytest.mark.parametrize("shared", [False, True])
def test_synced_writes_survive_when_ext4_loses_its_power(mount, tmp_path, shared):  # noqa: F811
    """The shutdown call of ext4 drops its journal's tail and all dirty pages."""
    folder, rng, synced = mount("ext4", 100 * MIB), random.Random(FIRST_SEED), {}
    for ending in ("sync", "flush", "compact", "close", "sync"):
        db = nokv.open(folder / "db", shared=shared)
        for _ in range(rng.randrange(1, 30)):
            synced[key := b"%d" % len(synced)] = rng.randbytes(rng.choice([100, 5000, 100_000]))
            db.put(key, synced[key])
        getattr(db, ending)()
        assert folder.is_mount()  # this must never reach the machine's own disk
        descriptor = os.open(folder, os.O_RDONLY)
        fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, struct.pack("I", WITHOUT_FLUSHING))
        os.close(descriptor)
        with contextlib.suppress(nokv.ReadOnly, nokv.Unavailable):
            db.close()
        # The dead file system may still have open files, so its successor gets a copy of the image.
        system("umount", "-l", folder)
        system("cp", "--sparse=always", tmp_path / "ext4.img", tmp_path / "copy.img")
        system("mount", "-o", "loop", (tmp_path / "copy.img").replace(tmp_path / "ext4.img"), folder)
        with nokv.open(folder / "db", read_only=True) as db:
            assert [key for key, value in synced.items() if db.get(key) != value] == [], f"after {ending}"
