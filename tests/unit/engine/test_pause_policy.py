"""Writers are slowed down in small steps. These tests cover the pure rule and its effect on a writer."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from hypothesis import given
from hypothesis import strategies as st

import nokv
from nokv.engine.background.signal import Signal
from nokv.engine.sst import encoding
from nokv.engine.write.pause_policy import (
    LEVEL0_PAUSE_S_MAX,
    OVERSHOOT,
    PAUSE_S_MAX,
    PAUSE_S_MIN,
    PAUSE_S_SHORT,
    RARE_PAUSE_S,
    SLICES,
    SLICES_AT_ONCE,
    due_s,
    level0_pause_s,
    overshoot_bytes,
    overshoot_pause_s,
    pause_s,
    slice_bytes,
)
from nokv.env.files import OsFiles, OsWritableFile
from tests.support.fakes.clock import FakeClock
from tests.support.fakes.executor import StepExecutor

CAPACITY = 28 << 20


SLICE = CAPACITY // SLICES


def pause(used: int = CAPACITY // 2, took_s: float = 0.0001, left: float = 0.0, written: int = SLICE) -> float:
    return pause_s(
        capacity=CAPACITY,
        used=used,
        written=written,
        took_s=took_s,
        flush_left_s=left,
    )


seconds = st.floats(0, 100)


@given(st.integers(0, 2 * CAPACITY), seconds, st.floats(-100, 100), st.integers(0, CAPACITY))
def test_a_pause_is_bounded(used: int, took_s: float, left: float, written: int) -> None:
    longest = PAUSE_S_MAX * min(max(written / SLICE, 1), SLICES_AT_ONCE)
    assert 0 <= pause(used, took_s, left, written) <= longest * 1.000001


@given(seconds, seconds, seconds)
def test_more_to_wait_for_is_never_a_shorter_pause(took_s: float, one: float, other: float) -> None:
    assert pause(took_s=took_s, left=min(one, other)) <= pause(took_s=took_s, left=max(one, other))


def test_who_is_slow_enough_does_not_pause() -> None:
    rest_s = SLICES // 2 * 0.0001  # the time for the slices that are left
    assert pause(left=rest_s * 0.99, took_s=0.0001) == 0
    assert pause(left=2 * rest_s, took_s=0.0001) == pytest.approx(0.0001, rel=0.01)
    assert pause(left=2 * rest_s, took_s=0.0002, written=2 * SLICE) == pytest.approx(0.0002, rel=0.01)


@pytest.mark.parametrize("error", [0.5, 1, 2])
def test_a_writer_outlasts_a_compaction_of_level_0_in_short_pauses(error: float) -> None:
    now, room, pauses = 0.0, 16 * CAPACITY, []
    while now < 3.0 * error:  # the compaction was expected to take three seconds
        room -= SLICE
        pauses.append(level0_pause_s(capacity=CAPACITY, room=room, written=SLICE, took_s=0.0003, compaction_s=3.0))
        now += 0.0003 + pauses[-1]
    assert 0 < room < 8 * CAPACITY
    assert pauses == sorted(pauses) and pauses[-1] <= LEVEL0_PAUSE_S_MAX
    assert level0_pause_s(capacity=CAPACITY, room=16 * CAPACITY, written=SLICE, took_s=0.01, compaction_s=3.0) == 0


@pytest.mark.parametrize("flush_s", [0.02, 0.1, 0.2])
@pytest.mark.parametrize("slice_s", [0.00015, 0.0005, 0.0015])
@pytest.mark.parametrize("slices", [1, 3])
def test_a_writer_meets_the_flush_without_a_stall(flush_s: float, slice_s: float, slices: int) -> None:
    now, used, owed, pauses = 0.0, 0, 0.0, []
    while used < CAPACITY:
        now += slices * slice_s
        used += slices * SLICE
        wanted = pause(used, slices * slice_s, flush_s - now, written=slices * SLICE)
        owed += wanted
        due = due_s(owed, wanted)
        owed -= due
        now += due
        if due:
            pauses.append(due)
    stall = max(0.0, flush_s - now)  # the remaining wait, in one piece
    assert stall <= SLICES // OVERSHOOT * PAUSE_S_SHORT + 3 * PAUSE_S_MAX  # which the memtable overshoots by
    assert min(pauses, default=1) >= PAUSE_S_MIN
    assert owed < PAUSE_S_MIN
    assert now <= max(flush_s, SLICES * slice_s) + 6 * PAUSE_S_MAX  # and it did not wait longer than it had to


def test_a_database_that_flushes_counts_its_pauses(tmp_path: object) -> None:
    with nokv.open(f"{tmp_path}/db", write_buffer_bytes=1 << 20) as db:
        for n in range(60_000):
            db.put(b"%08d" % (n * 7919 % 60_000), b"v" * 100)
        write = db.stats()["write"]
        assert write["paused_ms"] <= 1000 * RARE_PAUSE_S * write["pauses"] + 1
        assert len(db) == 60_000


class GatedFiles(OsFiles):
    """Creating a table blocks until the gate is open."""

    __slots__ = ("gate",)

    def __init__(self) -> None:
        self.gate = threading.Event()

    def create(self, path: str) -> OsWritableFile:
        if path.endswith(".sst"):
            assert self.gate.wait(60)
        return super().create(path)


def test_a_late_flush_finds_a_memtable_a_little_larger_not_a_stalled_writer(tmp_path: object) -> None:
    files, capacity = GatedFiles(), 1 << 20
    with nokv.open(f"{tmp_path}/db", write_buffer_bytes=capacity, files=files) as db:
        executor = db._writable().flusher.executor
        drain, sizes = executor.drain, []

        def drained() -> None:  # a writer waits for the flush in one piece
            sizes.append(db._view.mem.used_bytes)
            files.gate.set()
            drain()

        executor.drain = drained  # type: ignore[method-assign]
        n = 0
        while not sizes:
            db.put(b"%08d" % n, b"v" * 100)
            n += 1
        assert capacity * (1 + 1 / OVERSHOOT) <= sizes[0] <= capacity * (1 + 1 / OVERSHOOT) + capacity / 64
        assert db.stats()["write"]["pauses"] >= SLICES // OVERSHOOT // 2
        assert len(db) == n


class Paced:
    """A database whose writer is paced on a manual clock. Background steps run on request, and a flush takes 0.1 s."""

    CAPACITY, FLUSH_MS = 256 << 10, 100

    def __init__(self, path, monkeypatch):
        self.clock, self.executor, self.count = FakeClock(), StepExecutor(), 0
        self.db = nokv.open(
            path, write_buffer_bytes=self.CAPACITY, l0_files_trigger=2, clock=self.clock, executor=self.executor
        )
        self.parts = self.db._writable()
        self.parts.pacer._has_threads = True
        self.during_pause = lambda: None
        write_level0 = self.parts.versions.write_level0

        def slow_write(*arguments, **options):
            self.clock.advance_ms(self.FLUSH_MS)
            return write_level0(*arguments, **options)

        monkeypatch.setattr(self.parts.versions, "write_level0", slow_write)
        monkeypatch.setattr(Signal, "wait", lambda _signal, _seconds: self.during_pause())

    def write_until(self, done):
        while not done():
            self.count += 1
            self.db.put(b"%08d" % (self.count * 7919 % 100_003), b"value %08d " % self.count * 8)

    def fill_memtable(self):
        self.write_until(lambda: self.db._view.immutables)

    def pauses_in_half_a_memtable(self):
        before = self.parts.pacer.pauses
        self.write_until(lambda: self.db._view.mem.used_bytes >= self.CAPACITY // 2)
        return self.parts.pacer.pauses - before


@pytest.fixture
def paced(tmp_path, monkeypatch):
    paced = Paced(tmp_path, monkeypatch)
    with paced.db:
        yield paced


def on_another_thread(work):
    """Return the result of `work`. On the calling thread, a write inside a background step would not be paced."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(work).result()


def test_a_writer_is_paced_however_long_a_flush_trains_its_dictionary(paced, monkeypatch):
    best, pauses = encoding._best, []

    def slow_training(*arguments, **options):
        paced.clock.advance_ms(10_000)
        pauses.append(on_another_thread(paced.pauses_in_half_a_memtable))
        return best(*arguments, **options)

    paced.fill_memtable()
    with monkeypatch.context() as patch:
        patch.setattr(encoding, "_best", slow_training)
        paced.executor.run_all()
    assert len(pauses) == 1 and pauses[0] >= SLICES // 8
    flusher = paced.parts.flusher
    assert flusher.rate == pytest.approx(flusher.bytes * 1000 / paced.FLUSH_MS)  # without the time of the training


def test_a_writer_is_paced_while_the_previous_flush_frees_its_log(paced):
    flusher, pauses = paced.parts.flusher, []

    def after_the_table(_store):
        flusher.on_table = lambda _: None
        paced.clock.advance_ms(10_000)
        on_another_thread(paced.fill_memtable)
        pauses.append(on_another_thread(paced.pauses_in_half_a_memtable))

    paced.fill_memtable()
    flusher.on_table = after_the_table
    paced.executor.run_all()
    assert len(pauses) == 1 and pauses[0] >= SLICES // 8


def test_a_pausing_writer_does_not_keep_the_inputs_of_a_compaction(paced):
    versions, kept = paced.parts.versions, []

    def compact():
        on_another_thread(paced.executor.run_all)
        kept.append(versions.remove_obsolete())

    for _ in range(2):
        paced.fill_memtable()
        paced.parts.flusher.flush_all(paced.db)  # the compaction stays queued
    assert versions.compactions == 0
    paced.during_pause = compact
    paced.write_until(lambda: kept or paced.count > 10_000)
    assert versions.compactions > 0 and kept == [0]


@pytest.mark.parametrize(
    ("write_bytes", "pause_s_per_write", "writes"),
    [
        (50, 1e-6, 4369),  # the smallest slice holds enough of them
        (1100, 0, 3000),
        (1100, 3e-6, 3000),
        (3000, 3e-6, 1165),  # the memtable limits the slice
        (1100, 16e-6, 750),  # the pause limits the slice
        (1100, 50e-6, 198),  # rare pauses would be too long
        (10_000, 5e-6, 21),  # or would need too much of the memtable
    ],
)
def test_pauses_are_rare_or_else_short(write_bytes, pause_s_per_write, writes):
    size = slice_bytes(capacity=20 << 20, write_bytes=write_bytes, pause_s_per_byte=pause_s_per_write / write_bytes)
    assert size / write_bytes == pytest.approx(writes, abs=1)


@pytest.mark.parametrize("write_bytes", [400, 1100, 10_000])
@pytest.mark.parametrize("compaction_s", [2, 10, 1000])
def test_a_slow_pace_is_kept_with_short_pauses(write_bytes, compaction_s):
    def pause_after(written):
        return level0_pause_s(
            capacity=CAPACITY, room=CAPACITY // 2, written=written, took_s=0, compaction_s=compaction_s
        )

    pace = pause_after(SLICE) / SLICE
    size = slice_bytes(capacity=CAPACITY, write_bytes=write_bytes, pause_s_per_byte=pace)
    assert pause_after(SLICE) > RARE_PAUSE_S >= pause_after(size)
    assert pause_after(size) / size == pytest.approx(pace)


def test_a_flush_may_be_most_of_a_second_late_before_a_writer_of_1_kb_values_stalls():
    capacity, pauses = 20 << 20, []
    room, written = capacity // OVERSHOOT, capacity // SLICES
    while room > 0:
        pauses.append(overshoot_pause_s(capacity, written, len(pauses)))
        written = max(overshoot_bytes(capacity, room), 1100)
        room -= written
    assert pauses[0] == PAUSE_S_MAX and max(pauses) == RARE_PAUSE_S and sum(pauses) >= 0.8


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("batches", [False, True])
def test_fewer_than_one_put_of_1_kb_in_a_thousand_pauses(tmp_path, monkeypatch, batches):
    pauses = []
    with nokv.open(tmp_path, clock=FakeClock(), executor=StepExecutor(), durability="process") as db:
        pacer = db._writable().pacer
        pacer._has_threads = True
        monkeypatch.setattr(pacer, "_pause", lambda seconds, _until: pauses.append(seconds))
        count = 0
        while not db._view.immutables or db._view.mem.used_bytes < 19 << 20:
            count += 1
            db.put_many({b"%08d" % count: bytes(1000)}) if batches else db.put(b"%08d" % count, bytes(1000))
        assert sum(pauses) > 0.1 and max(pauses) <= (PAUSE_S_MAX * 1.1 if batches else RARE_PAUSE_S)
        assert batches or len(pauses) < len(db._view.mem) / 1000
