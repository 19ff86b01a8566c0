"""Reads of data that is not in memory."""

from __future__ import annotations

import ctypes
import mmap
import os
import platform
import resource
import subprocess
import sys
import time
from collections.abc import Iterable
from pathlib import Path
from random import Random
from threading import Event, Thread

import pytest

import nokv
from nokv._ext.read.fetcher import Fetcher
from nokv._ext.read.readahead import read_ahead

DATA = {b"%05d" % number: Random(number).randbytes(500) for number in range(8000)}
KEYS = list(DATA)


@pytest.fixture
def db(tmp_path):
    with nokv.open(tmp_path, compression="none", table_bytes=1 << 20) as db:
        db.put_many(DATA)
        db.compact()
        yield db


@pytest.mark.parametrize("helped", [False, True])
def test_hints_for_tables_that_go_away_harm_nothing(db, helped):
    fetcher, random = Fetcher(), Random(1)
    thread = Thread(target=fetcher.run if helped else None)
    thread.start()
    try:
        for _ in range(5):
            keys, before = random.sample(KEYS, 3000), fetcher.posted
            read_ahead(db, [b"", b"\xff" * 70_000, *keys], fetcher)
            assert 2700 < fetcher.posted - before <= 3002
            db.put_many({key: DATA[key] for key in keys})
            db.compact()
            fetcher.hurry(fetcher.posted)
            assert db.get_many(keys) == [DATA[key] for key in keys]
    finally:
        fetcher.stop()
        thread.join()


@pytest.mark.parametrize("bloom_bits", [0, 2, 24])
@pytest.mark.parametrize("seed", range(3))
def test_hints_change_no_answer(tmp_path, seed, bloom_bits):
    random, fetcher, model, past = Random(seed), Fetcher(), {}, []
    keys = [b"", *(b"%03d" % number + b"x" * random.choice([0, 50, 100, 101]) for number in range(600))]
    sizes = {"block_bytes": 128, "table_bytes": 4096, "level_base_bytes": 8192, "l0_files_trigger": 5}
    with nokv.open(tmp_path, compression="lz4", bloom_bits=bloom_bits, block_cache_bytes=4096, **sizes) as db:
        for _ in range(24):
            for key in random.sample(keys, 100):
                model[key] = db[key] = random.randbytes(20)
            for key in random.sample(keys, 20):
                db.delete(key)
                model.pop(key, None)
            past = [*past[-2:], (db.snapshot(), dict(model))]
            at = random.randrange(len(keys) - 30)
            db.delete_range(keys[at], keys[at + 30])
            model = {key: value for key, value in model.items() if not keys[at] <= key < keys[at + 30]}
            if random.random() < 0.8:
                db.flush()
            read_ahead(db, random.choices(keys, k=1500), fetcher)
            for reader, expected in [(db, model), *past]:
                assert [reader.get(key) for key in keys] == [expected.get(key) for key in keys]


@pytest.mark.parametrize(("bloom_bits", "blocks"), [(10, 3), (24, 1)])
def test_overwritten_values_are_not_fetched_if_the_filters_seldom_err(tmp_path, bloom_bits, blocks):
    with nokv.open(tmp_path, bloom_bits=bloom_bits) as db:
        for _ in range(3):
            db.put_many(DATA)
            db.flush()
        fetcher = Fetcher()
        read_ahead(db, KEYS, fetcher)
        assert fetcher.posted == blocks * len(KEYS)


def test_a_hint_does_not_lead_past_a_table_with_a_damaged_filter_or_index(tmp_path):
    with nokv.open(tmp_path) as db:
        for value in (b"old", b"new"):
            db.put(b"key", value)
            db.flush()
    newer = max(tmp_path.glob("*.sst"))
    whole = newer.read_bytes()
    for at in range(0, len(whole), 3):
        newer.write_bytes(whole[:at] + bytes([whole[at] ^ 255]) + whole[at + 1 :])
        with pytest.raises(nokv.NoKVError, match=newer.name), nokv.open(tmp_path, read_only=True) as db:
            read_ahead(db, [b"key"], Fetcher())
            assert db.get(b"key") == b"new"
            db.check()  # a get does not need every byte of the table


@pytest.mark.skipif(sys.platform != "linux", reason="finds the maps of the tables in /proc, which only Linux has")
def test_a_compaction_does_not_wait_for_each_page_where_the_kernel_reads_nothing_ahead(db, tmp_path):
    for line in Path("/proc/self/maps").read_text().splitlines():
        if str(tmp_path) in line and line.endswith(".sst"):
            start, end = (int(word, 16) for word in line.split()[0].split("-"))
            for advice in (mmap.MADV_RANDOM, mmap.MADV_DONTNEED):
                assert ctypes.CDLL(None).madvise(ctypes.c_void_p(start), ctypes.c_size_t(end - start), advice) == 0
    for path in tmp_path.glob("*.sst"):
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    before = resource.getrusage(resource.RUSAGE_SELF).ru_majflt
    db.compact()
    assert resource.getrusage(resource.RUSAGE_SELF).ru_majflt - before < 300  # of 1,000 pages


linux = pytest.mark.skipif(sys.platform != "linux", reason="counts the bytes that Linux reads from the disk")
PIECE_BYTES = 512 << 10


def evict(directory: Path, size: int) -> None:
    """Drop the first `size` bytes of the only table from memory, although it is mapped."""
    (path,) = directory.glob("*.sst")
    line = next(line for line in Path("/proc/self/maps").read_text().splitlines() if line.endswith(str(path.resolve())))
    start = int(line.partition("-")[0], 16)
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


@linux
@pytest.mark.parametrize(("cold", "read"), [*((4, read) for read in READS), (3, "get"), (2, "get")], indirect=["cold"])
def test_a_read_that_misses_the_page_cache_takes_only_its_own_pages_from_the_disk(cold, read):
    keys = KEYS[100:6000:400]
    assert bytes_read_by(READS[read](cold, key) for key in keys) <= len(keys) * (32 << 10)


@linux
def test_a_piece_that_keeps_missing_is_read_as_a_whole(cold):
    assert all(map(cold.get, KEYS[0:900:50]))
    assert bytes_read_by(map(cold.get, KEYS[:900])) < PIECE_BYTES // 4


@linux
def test_no_more_pieces_are_read_once_one_has_been_evicted(cold, tmp_path):
    for _ in range(100):
        assert all(map(cold.get, KEYS[0:900:150]))
        evict(tmp_path, 4 * PIECE_BYTES)
    keys = KEYS[2200:6000:100]
    assert bytes_read_by(map(cold.get, keys)) <= len(keys) * (16 << 10)


def turns_during(reads: Iterable[object]) -> int:
    """Return the number of reads from the disk during which another thread ran, although Python forces no switch."""
    turns, shared, done, interval = 0, 0, Event(), sys.getswitchinterval()

    def other() -> None:
        nonlocal turns
        while not done.is_set():
            turns += 1
            time.sleep(0)  # releases the GIL

    thread = Thread(target=other)
    sys.setswitchinterval(1000)
    thread.start()
    try:
        before = turns, resource.getrusage(resource.RUSAGE_THREAD).ru_inblock
        for right in reads:
            assert right
            after = turns, resource.getrusage(resource.RUSAGE_THREAD).ru_inblock
            shared += after[0] > before[0] and after[1] > before[1]
            before = after
    finally:
        done.set()
        thread.join()
        sys.setswitchinterval(interval)
    return shared


@linux
@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("cold", [2, 3, 4], indirect=True)
def test_other_threads_run_while_a_read_waits_for_the_disk(cold, tmp_path, read):
    """That also holds for pages which were read before and have been evicted since."""
    keys = Random(1).sample(KEYS[:6000], 400)
    assert turns_during(READS[read](cold, key) for key in keys)
    for turn in range(20):  # an eviction is noticed at the next tick of the clock, so this can take several rounds
        evict(tmp_path, 6 * PIECE_BYTES)
        if turns_during(READS[read](cold, key) for key in KEYS[turn:6000:20]):
            return
    pytest.fail("the reads hold the GIL after an eviction")


@linux
def test_get_many_waits_for_its_pages_together(cold):
    """The disk gets the requests for all keys before the read reaches one that is no key."""
    keys = KEYS[100:6000:400]
    with pytest.raises(TypeError):
        cold.get_many([keys[0], keys[1], 5, *keys[2:]])
    assert bytes_read_by(map(cold.get, keys)) == 0


FILTERED = """
import ctypes, struct, sys
steps = [(0x20, 0, 0, 0), (0x15, 0, 1, int(sys.argv[2])), (0x06, 0, 0, 0x80000000), (0x06, 0, 0, 0x7FFF0000)]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
prctl, word = ctypes.CDLL(None).prctl, ctypes.c_ulong
assert prctl(38, word(1), word(0), word(0), word(0)) == 0
assert prctl(22, word(2), struct.pack("HP", len(steps), ctypes.addressof(code)), word(0), word(0)) == 0
import nokv
with nokv.open(sys.argv[1], read_only=True) as db:
    assert all(map(db.get, (b"%05d" % n for n in range(0, 8000, 99)))) and len(list(db.scan())) == 8000
"""


@linux
def test_reads_work_where_mincore_kills_the_process(cold, tmp_path):
    """The usual system call filter of systemd does that."""
    number = {"x86_64": 27, "aarch64": 232}[platform.machine()]
    subprocess.run([sys.executable, "-c", FILTERED, tmp_path, str(number)], check=True)
