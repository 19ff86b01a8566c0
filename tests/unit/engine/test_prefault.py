"""The thread that faults memory in ahead of the writer: which pages it may touch, and when it must release them."""

import gc
import mmap
import os
import random
import resource
import threading
from pathlib import Path

import pytest

import nokv
from nokv._ext.base.arena import ArenaPool
from nokv._ext.base.prefault import Prefaulter
from nokv.engine.wal import Wal
from nokv.env.files import OsFiles
from nokv.env.platform import LINUX
from tests.support.fakes.files import CrashFiles
from tests.support.sanitizer import own_allocator
from tests.support.waiting import until

linux_only = pytest.mark.skipif(not LINUX, reason="there is no such thread elsewhere")
SEGMENT = 16 << 20


class RecordingPrefaulter(Prefaulter):
    offered_s = 0.0

    def work(self, seconds: float) -> float:
        self.offered_s += seconds
        return super().work(seconds)


def faults() -> int:
    """Return this thread's page faults, including major ones, which occur for file pages that were never cached."""
    usage = resource.getrusage(resource.RUSAGE_THREAD)
    return usage.ru_minflt + usage.ru_majflt


def resident_bytes(name: str) -> int:
    """Return the resident size of the mappings of this file."""
    total, ours = 0, False
    with open("/proc/self/smaps") as smaps:
        for line in smaps:
            first = line.split(maxsplit=1)[0]
            if not first.endswith(":"):
                ours = line.rstrip().endswith(name)
            elif ours and first == "Rss:":
                total += int(line.split()[1]) << 10
    return total


@linux_only
@own_allocator  # A sanitizer's allocator retains freed memory, so each record touches new pages.
def test_stores_of_a_writer_meet_few_page_faults(tmp_path: Path) -> None:
    """Some faults are unavoidable, because the kernel write-protects a page when it writes it to disk."""
    prefaulter = Prefaulter(ArenaPool(0))
    wal = Wal(OsFiles(), str(tmp_path / "wal"), SEGMENT, prefaulter=prefaulter)
    payload = b"p" * 1000
    while wal.active is None or wal.active.capacity < SEGMENT:
        wal.append(16, payload)
    assert prefaulter.running
    met: list[int] = []
    while wal.active.end < SEGMENT - (1 << 20):
        until(lambda: prefaulter.ahead > 120_000)  # bytes, of which the next records take less
        before = faults()
        for _ in range(100):
            wal.append(16, payload)
        met.append(faults() - before)
    assert len(met) > 100 and met.count(0) > len(met) // 10, met
    name = f"{wal.active_segment:06d}"
    assert any(name in entry for entry in os.listdir(tmp_path / "wal"))
    wal.close()
    prefaulter.close()
    assert not prefaulter.running


@linux_only
@pytest.mark.parametrize(("payload_bytes", "prefaults"), [(1000, True), (1 << 20, False)])
def test_a_pausing_writer_prefaults_only_for_small_payloads(
    tmp_path: Path, payload_bytes: int, prefaults: bool
) -> None:
    """The result of one call cannot show this, because it is also zero while the thread holds the lock."""
    prefaulter = RecordingPrefaulter(ArenaPool(0))
    wal = Wal(OsFiles(), str(tmp_path / "wal"), SEGMENT, prefaulter=prefaulter)
    while wal.active is None or wal.active.capacity < SEGMENT or wal.active.end < SEGMENT // 4:
        wal.append(16, bytes(payload_bytes))
    wal.prefault(1)
    assert prefaulter.offered_s == (1 if prefaults else 0)
    if prefaults:
        until(lambda: wal.prefault(1) > 0, "the writer gets the lock once the thread is idle")
    wal.close()
    prefaulter.close()


@linux_only
def test_pages_that_were_written_leave_the_mapping_and_stay_in_the_file(tmp_path: Path) -> None:
    prefaulter = Prefaulter(ArenaPool(0))
    wal = Wal(OsFiles(), str(tmp_path / "wal"), SEGMENT, prefaulter=prefaulter)
    records = []
    rng = random.Random(1)
    while wal.active is None or wal.active.capacity < SEGMENT or wal.active.end < SEGMENT * 3 // 4:
        records.append(rng.randbytes(3000))
        wal.append(16, records[-1])
    path = wal._segments[-1].path
    until(lambda: prefaulter.work(1) < 1 and resident_bytes(path) < 4 << 20)
    assert [payload for _, _, payload in wal.replay({16})] == records
    wal.close()
    prefaulter.close()
    again = Wal(OsFiles(), str(tmp_path / "wal"), SEGMENT)
    assert [payload for _, _, payload in again.replay({16})] == records
    again.close()


@pytest.mark.long(ci=True)
@linux_only
def test_a_mapping_is_let_go_before_it_is_closed(tmp_path: Path) -> None:
    """The prefaulter must not touch a later mapping at the same address, because anonymous memory would be zeroed."""
    prefaulter = Prefaulter(ArenaPool(0))
    for turn in range(30):
        wal = Wal(OsFiles(), str(tmp_path / f"wal{turn}"), 4 << 20, ("test",), prefaulter=prefaulter)
        for number in range(4000):
            wal.append(16, b"%08d" % number * 100)
            if number % 1000 == 0:
                wal.sync()
                wal.retain("test", wal.active_segment)
        wal.close(sync=False)
        memory = [mmap.mmap(-1, 4 << 20) for _ in range(4)]  # They may reuse the addresses of the segments.
        for block in memory:
            block[:] = b"\xa5" * len(block)
        prefaulter.synced()
        prefaulter.work(0.001)
        assert all(block[:] == b"\xa5" * len(block) for block in memory)
        for block in memory:
            block.close()
    prefaulter.close()


def test_without_a_thread_the_log_is_the_same(tmp_path: Path) -> None:
    """There is no thread after close, for files that are not mapped, and for segments too small to benefit."""
    closed = Prefaulter(ArenaPool(0))
    closed.close()
    closed.close()
    for files, directory in ((OsFiles(), str(tmp_path / "wal")), (CrashFiles(), "wal")):
        wal = Wal(files, directory, 4 << 20, prefaulter=closed)
        for number in range(3000):
            wal.append(16, b"%08d" % number * 200)
        assert wal.stats()["rotations"] >= 2
        assert not closed.running and closed.work(1.0) == 0
        wal.close()
    small = Prefaulter(ArenaPool(0))
    wal = Wal(OsFiles(), str(tmp_path / "small"), 1 << 20, prefaulter=small)
    for number in range(3000):
        wal.append(16, b"%08d" % number * 200)
    assert not small.running
    wal.close()
    small.close()


@pytest.mark.long(ci=True)
@linux_only
@pytest.mark.skipif(not hasattr(os, "fork"), reason="no fork")
def test_the_child_of_a_fork_has_no_such_thread_and_does_not_wait_for_it(tmp_path: Path) -> None:
    db = nokv.open(str(tmp_path / "db"), durability="process")
    for number in range(30_000):
        db.put(b"%08d" % number, b"v" * 200)
    prefaulter = db._writable().prefaulter
    assert prefaulter is not None and prefaulter.running
    child = os.fork()
    if child == 0:
        code = 1
        try:
            code = 2 if prefaulter.running else 0
            db.close()
            del db
            gc.collect()
        finally:
            os._exit(code)
    assert os.waitpid(child, 0)[1] == 0
    assert prefaulter.running
    db.close()
    assert not prefaulter.running


@pytest.mark.long(ci=True)
@linux_only
def test_a_database_that_is_dropped_ends_its_threads(tmp_path: Path) -> None:
    before = set(os.listdir("/proc/self/task"))  # Threads of earlier tests may still be exiting, so a count would fall.
    for turn in range(3):
        db = nokv.open(str(tmp_path / str(turn)), durability="interval")
        for number in range(30_000):
            db.put(b"%08d" % number, b"v" * 200)
        assert set(os.listdir("/proc/self/task")) - before
        if turn == 2:
            db.close()
        del db
        gc.collect()
    until(lambda: set(os.listdir("/proc/self/task")) <= before)


def test_making_a_segment_holds_up_neither_appends_nor_syncs(tmp_path: Path) -> None:
    """Creating the file may be slow. Only a writer that has no room left waits for it."""
    made, go_on = threading.Event(), threading.Event()

    class SlowFiles(OsFiles):
        def open_log(self, path: str, capacity: int, recycle: str | None = None):  # type: ignore[no-untyped-def]
            if threading.current_thread() is not threading.main_thread():
                made.set()
                assert go_on.wait(60)
            return super().open_log(path, capacity, recycle=recycle)

    wal = Wal(SlowFiles(), str(tmp_path / "wal"), 256 << 10)
    wal.append(16, b"before")
    thread = threading.Thread(target=wal.prepare)
    thread.start()
    assert made.wait(60)
    wal.append(16, b"meanwhile")
    wal.make_room(100)
    wal.sync()
    assert wal._spare is None
    go_on.set()
    thread.join()
    assert wal._spare is not None
    number = wal.active_segment
    wal.append(16, b"x" * (200 << 10))
    wal.append(16, b"y" * (200 << 10))
    assert wal.active_segment == number + 1 and wal._spare is None
    assert [payload[:9] for _, _, payload in wal.replay({16})] == [b"before", b"meanwhile", b"x" * 9, b"y" * 9]
    wal.close()


@pytest.mark.parametrize("synced", [False, True])
def test_removing_a_segment_holds_up_no_append(tmp_path: Path, synced: bool) -> None:
    """It does not delay a switch of segments either. A sync waits only for the removal of an unsynced segment."""
    removing, go_on = threading.Event(), threading.Event()

    class SlowFiles(OsFiles):
        def remove(self, path: str) -> None:
            removing.set()
            assert go_on.wait(60)
            super().remove(path)

    wal = Wal(SlowFiles(), str(tmp_path / "wal"), 64 << 10, retainers=("test",))
    for number in range(3):
        wal.append(16, b"%d" % number * (60 << 10))
    if synced:
        wal.sync()
    first = wal.segments()
    thread = threading.Thread(target=wal.retain, args=("test", first[-1]))
    thread.start()
    assert removing.wait(60)
    for number in range(3):
        wal.append(16, b"%d" % number * (60 << 10))
    assert wal.segments() == [first[-1] + number for number in range(4)] and wal.stats()["freed"] == 0
    syncing = threading.Thread(target=wal.sync)
    syncing.start()
    syncing.join(30 if synced else 0.1)
    waited = syncing.is_alive()
    go_on.set()
    syncing.join()
    assert waited is not synced
    thread.join()
    wal.sync()
    assert wal.stats()["freed"] == 2
    wal.close()
