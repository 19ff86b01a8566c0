"""Reads of data that is not in memory."""

import contextlib
import ctypes
import mmap
import os
import platform
import resource
import subprocess
import sys
import sysconfig
import time
from collections import Counter
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from random import Random
from threading import Event, Thread

import pytest

import nokv
from nokv._ext.sst.residency import NotInMemory
from nokv.engine.opening import open_frozen
from nokv.env.platform import LINUX
from tests.support.knobs import knobs
from tests.support.slow_file import slow_file
from tests.unit.engine import cold_reads
from tests.unit.engine.cold_reads import (
    DATA,
    KEYS,
    PIECE_BYTES,
    READS,
    address_of,
    bytes_read_by,
    evict,
    linux,
    outcome_without_waiting,
)

cold = cold_reads.cold


@pytest.fixture(autouse=True, params=["page cache", "page table"])
def source(request):
    """Run each test with both ways of learning what is in memory. A system call filter leaves only the second."""
    with knobs({} if request.param == "page cache" else {"_ext.sst.residency.ASKS_PAGE_CACHE": 0}):
        yield


@pytest.fixture
def db(tmp_path):
    with nokv.open(tmp_path, compression="none", table_bytes=1 << 20) as db:
        db.put_many(DATA)
        db.compact()
        yield db


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("source", ["page table"], indirect=True)  # new tables then count as being on the disk
@pytest.mark.parametrize("seed", range(6))
def test_a_read_that_must_not_wait_gives_the_right_answer_or_none(tmp_path, seed):
    """Reads are interrupted in every kind of table and cursor. That must not leave wrong skip caches behind."""
    random, model, outcomes = Random(seed), {}, Counter()
    keys = [b"%04d" % number + b"x" * random.choice([0, 50]) for number in range(3000)]
    options = {
        "table_format": [2, 4, 4][seed % 3],
        "compression": ["lz4", "zstd"][seed // 3],
        "value_file_threshold": 4000,
    }
    sizes = {
        "table_bytes": 1 << 16,
        "level_base_bytes": 1 << 17,
        "compressed_block_bytes": 2048,
        "block_cache_bytes": 0,
    }

    def scan(low, high, reverse):
        return list(db.scan(low, high, reverse=reverse))

    def pairs(low, high, reverse):
        return sorted(((key, value) for key, value in model.items() if low <= key < high), reverse=reverse)

    for _ in range(4):
        with nokv.open(tmp_path, durability="process", l0_files_trigger=5, **options, **sizes) as db:
            for _ in range(3):
                written = {
                    key: random.randbytes(random.choice([8] * 9 + [300, 5000])) for key in random.sample(keys, 500)
                }
                db.put_many(written)
                first, second = random.sample(range(len(keys) - 200), 2)
                db.delete_range(keys[first], keys[first + 50])
                for key in keys[second : second + 200]:
                    db.delete(key)
                deleted = {*keys[first : first + 50], *keys[second : second + 200]}
                model = {key: value for key, value in (model | written).items() if key not in deleted}
                db.flush()
                for _ in range(12):
                    some, at, back = random.sample(keys, 3), random.randrange(len(keys) - 400), random.random() < 0.5
                    for read, expected in (
                        (partial(db.get, keys[at]), model.get(keys[at])),
                        (partial(db.get_many, some), [model.get(key) for key in some]),
                        (
                            partial(scan, keys[at], keys[at + 400], back),
                            pairs(keys[at], keys[at + 400], back),
                        ),
                    ):
                        outcome = outcome_without_waiting(read)
                        outcomes[outcome is NotInMemory] += 1
                        assert outcome in (NotInMemory, expected)
                        assert random.random() < 0.5 or read() == expected
            assert dict(db.scan()) == model
    assert outcomes[True] > 20 and outcomes[False] > 20


@pytest.mark.sample(1)
@pytest.mark.skipif(not LINUX, reason="finds the maps of the tables in /proc, which only Linux has")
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


def resident_pages(directory: Path, size: int) -> int:
    """Return how many pages of the first `size` bytes of the only table are in memory.

    A thread's count of bytes read cannot show that it left the table alone. That count includes the pages of program
    code that run for the first time, such as those which raise an error, if the kernel has reclaimed them."""
    (path,) = directory.glob("*.sst")
    flags = ctypes.create_string_buffer(size // mmap.PAGESIZE)
    assert ctypes.CDLL(None).mincore(ctypes.c_void_p(address_of(path)), ctypes.c_size_t(size), flags) == 0
    return sum(flag & 1 for flag in flags.raw)


@pytest.mark.sample(1)
@linux
@pytest.mark.parametrize(("cold", "read"), [*((4, read) for read in READS), (2, "get")], indirect=["cold"])
def test_a_read_that_misses_the_page_cache_takes_only_its_own_pages_from_the_disk(cold, read):
    keys = KEYS[100:6000:400]
    assert bytes_read_by(READS[read](cold, key) for key in keys) <= len(keys) * (32 << 10)


@pytest.mark.sample(1)
@linux
def test_a_piece_that_keeps_missing_is_read_as_a_whole(cold):
    assert all(map(cold.get, KEYS[0:900:50]))
    assert bytes_read_by(map(cold.get, KEYS[:900])) < PIECE_BYTES // 4


@pytest.mark.long(ci=True)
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


@pytest.mark.long(ci=True)
@linux
@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("cold", [2, 4], indirect=True)
def test_other_threads_run_while_a_read_waits_for_the_disk(cold, tmp_path, read):
    """That also holds for pages which were read before and have been evicted since."""
    keys = Random(1).sample(KEYS[:6000], 400)
    assert turns_during(READS[read](cold, key) for key in keys)
    for turn in range(20):  # an eviction is noticed at the next tick of the clock, so this can take several rounds
        evict(tmp_path, 6 * PIECE_BYTES)
        if turns_during(READS[read](cold, key) for key in KEYS[turn:6000:20]):
            return
    pytest.fail("the reads hold the GIL after an eviction")


@pytest.mark.long(ci=True)
@linux
@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("cold", [2, 4], indirect=True)
def test_a_read_that_must_not_wait_leaves_the_disk_alone_and_succeeds_after_another_has_waited(cold, tmp_path, read):
    for key in KEYS[100:6000:1500]:
        attempt = partial(READS[read], cold, key)
        before = resident_pages(tmp_path, 6 * PIECE_BYTES)
        assert all(outcome_without_waiting(attempt) is NotInMemory for _ in range(2))
        assert resident_pages(tmp_path, 6 * PIECE_BYTES) <= before
        assert any(attempt() and outcome_without_waiting(attempt) is True for _ in range(3))  # a fault resets the bits


WARM_READS = """
import sys, threading, time
from nokv.engine.opening import open_frozen
def other():
    global turns
    while True:
        turns += 1
        time.sleep(0)
turns = 0
sys.setswitchinterval(1000)
threading.Thread(target=other, daemon=True).start()
with open_frozen(sys.argv[1]) as db:  # Following a writer lists the directory every 20 ms, without the GIL.
    before = turns
    began = time.monotonic()
    while time.monotonic() < began + 0.03:  # This is what a slow machine does to the loop below.
        pass
    for number in range(0, 8000, 20):
        key = b"%05d" % number
        assert {read}
    print(turns - before)
"""


@pytest.mark.sample(1)
@linux
@pytest.mark.skipif(bool(sysconfig.get_config_var("Py_GIL_DISABLED")), reason="other threads run at any time")
@pytest.mark.parametrize("source", ["page cache"], indirect=True)
@pytest.mark.parametrize(
    "read", ["db[key]", "all(db.get_many([key]))", "next(db.scan(key))", "next(db.scan(end=key + b'x', reverse=True))"]
)
def test_the_first_reads_of_cached_tables_keep_the_gil(memory_path, read):
    """Beside a busy thread, it takes milliseconds to get the GIL back. The pages of a tmpfs are never evicted."""
    with nokv.open(memory_path / "db", table_bytes=1 << 16) as db:
        db.put_many(DATA)
        db.compact()
    command = [sys.executable, "-c", WARM_READS.format(read=read), memory_path / "db"]
    assert int(subprocess.check_output(command, env=os.environ | {"NOKV_ALL_SYSCALLS": "1"})) == 0


@linux
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file to another user")
def test_the_page_cache_is_not_trusted_for_the_table_of_another_user(cold, tmp_path):
    """Linux tells a user who can only read a file that all its pages are cached."""
    os.chown(next(tmp_path.glob("*.sst")), 12345, -1)
    assert all(map(cold.get, KEYS))
    with open_frozen(tmp_path) as db:
        assert db.get(KEYS[0])  # reads the filter and the index
        assert outcome_without_waiting(partial(db.get, KEYS[4000])) is NotInMemory


def let_the_clock_tick() -> None:
    time.sleep(0.1)  # a page is checked once per epoch, which ends with time


@pytest.mark.long(ci=True)
@linux
@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("cold", [2, 4], indirect=True)
def test_the_first_read_of_an_evicted_page_knows_that_it_needs_the_disk(cold, tmp_path, read):
    evicted, kept = (partial(READS[read], cold, key) for key in (KEYS[1000], KEYS[7500]))
    assert all(attempt() for attempt in (evicted, kept) * 3)
    evict(tmp_path, 4 * PIECE_BYTES)
    let_the_clock_tick()
    assert outcome_without_waiting(evicted) is NotInMemory
    assert outcome_without_waiting(kept) is True
    assert bytes_read_by(evicted() for _ in range(1)) > 0  # its pages were still on the disk


@pytest.mark.sample(1)
@linux
def test_an_iterator_that_has_rested_knows_that_its_block_was_evicted(cold, tmp_path):
    with cold.iterator() as iterator:
        assert iterator.seek(KEYS[0])
        evict(tmp_path, 4 * PIECE_BYTES)
        let_the_clock_tick()
        assert outcome_without_waiting(iterator.next) is NotInMemory
        assert resident_pages(tmp_path, 4 * PIECE_BYTES) == 0
    assert cold.get(KEYS[1]) and resident_pages(tmp_path, 4 * PIECE_BYTES) > 0


@pytest.mark.sample(1)
@linux
@pytest.mark.parametrize("start", [0, 3])  # a chunk that ends with its block would prove nothing
def test_a_scan_that_has_rested_between_two_chunks_knows_that_its_block_was_evicted(cold, tmp_path, start):
    with cold.scan(KEYS[start]) as scan:
        assert scan.fetch(scan.__length_hint__())  # exactly the first chunk
        evict(tmp_path, 4 * PIECE_BYTES)
        let_the_clock_tick()
        assert outcome_without_waiting(scan.__next__) is NotInMemory
        assert resident_pages(tmp_path, 4 * PIECE_BYTES) == 0


@pytest.mark.sample(1)
@linux
def test_reading_a_whole_table_does_not_take_its_pages_from_other_readers(cold):
    """A check and a compaction unmap the pages behind them, unless gets or scans use the table."""

    def stays_known(key):
        assert cold.get(key) == DATA[key]
        cold.verify()
        return outcome_without_waiting(partial(cold.get, key)) == DATA[key]

    assert any(map(stays_known, KEYS[1000:4000:1000]))  # the kernel may evict a page at any time


@linux
def test_an_evicted_large_value_is_known_to_need_the_disk(tmp_path):
    value = Random(1).randbytes(300_000)
    with nokv.open(tmp_path, block_cache_bytes=0) as db:
        db.put(b"k", value)
        db.flush()
        assert db.get(b"k") == value == outcome_without_waiting(partial(db.get, b"k"))
        evict(tmp_path, next(tmp_path.glob("*.val")).stat().st_size, "*.val")
        let_the_clock_tick()
        assert outcome_without_waiting(partial(db.get, b"k")) is NotInMemory and db.get(b"k") == value


DAEMON = """
import os, sys, time, nokv.engine.opening
from nokv._ext.sst.residency import without_waiting
os.closerange(3, 100)
others = [os.open(os.devnull, os.O_RDONLY) for _ in range(8)]
if child := os.fork():
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
assert all(os.path.samestat(os.fstat(fd), os.stat(os.devnull)) for fd in others)
with nokv.engine.opening.open_frozen(sys.argv[1]) as db:
    value = db.get(b"07500")
    time.sleep(0.1)
    assert without_waiting(db.get, b"07500") == value
"""


@pytest.mark.sample(1)
@linux
def test_a_daemon_that_closes_all_descriptors_and_forks_keeps_its_files_and_its_cached_pages(cold, tmp_path):
    subprocess.run([sys.executable, "-c", DAEMON, tmp_path], check=True)


@pytest.mark.sample(1)
@linux
def test_get_many_waits_for_its_pages_together(cold):
    """The disk gets the requests for all keys before the read reaches one that is no key."""
    keys = KEYS[100:6000:400]
    with pytest.raises(TypeError):
        cold.get_many([keys[0], keys[1], 5, *keys[2:]])
    assert bytes_read_by(map(cold.get, keys)) == 0


@linux
@pytest.mark.long
def test_on_a_slow_file_system_get_many_waits_a_fifth_as_often_as_gets(tmp_path):
    """FUSE drops requests to read ahead while nine are pending, and those pages would then be read one by one."""
    data = {b"%05d" % number: Random(number).randbytes(1000) for number in range(30_000)}
    with nokv.open(tmp_path, compression="none", table_bytes=1 << 26) as db:
        db.put_many(data)
        db.compact()
    (path,) = tmp_path.glob("*.sst")
    keys = Random(1).sample(list(data)[::100], 200)
    with contextlib.ExitStack() as stack:
        try:
            rounds = stack.enter_context(slow_file(path))
        except PermissionError, FileNotFoundError:
            pytest.skip("this process cannot mount FUSE")
        db = stack.enter_context(open_frozen(tmp_path))
        assert db.get(b"00050") == data[b"00050"]  # reads the filter
        began = rounds()
        assert list(map(db.get, keys[:100])) == list(map(data.get, keys[:100]))
        singly = rounds() - began
        assert db.get_many(keys[100:]) == list(map(data.get, keys[100:]))
        assert 0 < 5 * (rounds() - began - singly) <= singly


@pytest.mark.sample(1)
@linux
def test_large_values_are_requested_exactly_and_together(tmp_path):
    large = {b"%02d" % number: Random(number).randbytes(70_000) for number in range(60)}
    with nokv.open(tmp_path) as db:
        for number, (key, value) in enumerate(large.items()):
            db.put(key, value, ttl_ms=1 << 40 if number % 2 else None)
        db.flush()
    (path,) = tmp_path.glob("*.val")
    with path.open("r+b") as file:
        file.seek(10 * 70_000 + 35_000)
        file.write(b"damage")
        file.flush()
        os.fsync(file.fileno())
    with open_frozen(tmp_path) as db:
        evict(tmp_path, path.stat().st_size, "*.val")
        assert 0 < bytes_read_by(db.get(key) == large[key] for key in [b"03"]) <= 70_000 + 2 * mmap.PAGESIZE
        keys = list(large)[10::7]
        with pytest.raises(nokv.Corruption):  # at the first key, and the disk has been asked for the others before
            db.get_many(keys)
        assert bytes_read_by(db.get(key) == large[key] for key in keys[1:]) == 0
        assert db.get_many([*keys[:0:-1], b"absent"]) == [*map(large.get, keys[:0:-1]), None]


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


@pytest.mark.sample(1)
@linux
def test_reads_work_where_mincore_kills_the_process(cold, tmp_path):
    """The usual system call filter of systemd does that."""
    number = {"x86_64": 27, "aarch64": 232}[platform.machine()]
    subprocess.run([sys.executable, "-c", FILTERED, tmp_path, str(number)], check=True)
