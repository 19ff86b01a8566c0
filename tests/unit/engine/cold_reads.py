"""A store whose files are not in the page cache, and the reads that meet them."""

import ctypes
import mmap
import os
import resource
from collections.abc import Iterable
from pathlib import Path
from random import Random

import pytest

import nokv
from nokv._ext.sst.residency import NotInMemory, without_waiting
from nokv.env.platform import LINUX

DATA = {b"%05d" % number: Random(number).randbytes(500) for number in range(8000)}
KEYS = list(DATA)


def outcome_without_waiting(read):
    try:
        return without_waiting(read)
    except NotInMemory:
        return NotInMemory


linux = pytest.mark.skipif(not LINUX, reason="counts the bytes that Linux reads from the disk")
PIECE_BYTES = 512 << 10


def address_of(path: Path) -> int:
    line = next(line for line in Path("/proc/self/maps").read_text().splitlines() if line.endswith(str(path.resolve())))
    return int(line.partition("-")[0], 16)


def evict(directory: Path, size: int, pattern: str = "*.sst") -> None:
    """Drop the first `size` bytes of the only matching file from memory, although it is mapped."""
    (path,) = directory.glob(pattern)
    start = address_of(path)
    assert ctypes.CDLL(None).madvise(ctypes.c_void_p(start), ctypes.c_size_t(size), mmap.MADV_DONTNEED) == 0
    with path.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, size, os.POSIX_FADV_DONTNEED)


def bytes_read_by(reads: Iterable[object]) -> int:
    before = resource.getrusage(resource.RUSAGE_THREAD).ru_inblock
    assert all(reads)
    return 512 * (resource.getrusage(resource.RUSAGE_THREAD).ru_inblock - before)


@pytest.fixture
def cold(tmp_path, request):
    """A store of one table, whose first six pieces are not in memory. They hold more than 6,000 keys."""
    options = {"compression": "none", "table_format": getattr(request, "param", 4), "compressed_block_bytes": 8192}
    options["block_cache_bytes"] = 0
    with nokv.open(tmp_path, **options) as db:
        db.put_many(DATA)
        db.compact()
    with nokv.open(tmp_path, **options) as db:
        db.verify()  # reads the filter and the index
        evict(tmp_path, 6 * PIECE_BYTES)
        yield db


READS = {
    "get": lambda db, key: db.get(key) == DATA[key],
    "get_many": lambda db, key: db.get_many([key]) == [DATA[key]],
    "scan": lambda db, key: next(db.scan(key, limit=3)) == (key, DATA[key]),
    "reverse scan": lambda db, key: next(db.scan(end=key + b"\0", limit=3, reverse=True)) == (key, DATA[key]),
}
