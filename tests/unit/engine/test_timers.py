"""With a clock that calls back, a directory on an injected executor does the timed work of one with threads."""

import queue
import threading
import weakref
from random import Random

import pytest

import nokv
from nokv.engine.background.timers import ThreadTimer, TimedAction
from tests.support.fakes.clock import FakeClock, FakeSchedulingClock
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CrashFiles
from tests.support.knobs import knobs


class Machine:
    def __init__(self):
        self.files = CrashFiles()
        self.clock = FakeSchedulingClock()
        self.executor = StepExecutor(inline=True)

    def open(self, **options):
        return nokv.open("db", files=self.files, clock=self.clock, executor=self.executor, **options)

    def rows_after_power_loss(self):
        files = self.files.crash_clone("drop")
        with nokv.open("db", files=files, clock=self.clock, executor=StepExecutor(inline=True)) as db:
            return dict(db)

    def stored_bytes(self):
        names = [name for name in self.files.listdir("db") if name.endswith((".sst", ".val"))]
        return sum(self.files.size(f"db/{name}") for name in names)


@pytest.fixture
def machine():
    return Machine()


def test_the_clock_calls_back_in_order_and_at_the_time_that_was_asked():
    clock, calls = FakeSchedulingClock(monotonic_ns=0), []

    def repeat():
        calls.append(clock.monotonic_ns())
        clock.call_after_ns(10, repeat)

    clock.call_after_ns(20, lambda: calls.append("other"))
    clock.call_after_ns(10, repeat)
    clock.advance_ns(35)
    assert calls == [10, "other", 20, 30]
    assert clock.monotonic_ns() == 35


def test_the_log_is_synced_one_interval_after_the_first_write(machine):
    with machine.open() as db:
        for value in (b"1", b"2"):
            synced = dict(db)
            db.put(b"first", value)
            machine.clock.advance_ms(99)
            db.put(b"second", value)
            assert machine.rows_after_power_loss() == synced
            machine.clock.advance_ms(1)
            assert machine.rows_after_power_loss() == {b"first": value, b"second": value}


def test_with_a_clock_that_cannot_call_back_the_sync_is_submitted_at_once(machine):
    machine.clock = FakeClock()
    with machine.open() as db:
        db.put(b"key", b"value")
        assert machine.rows_after_power_loss() == {b"key": b"value"}


def test_expired_values_are_removed_without_a_write(machine):
    with machine.open() as db:
        for number in range(50):
            db.put(b"%d" % number, Random(number).randbytes(30_000), ttl_ms=20_000)
        db.flush()
        machine.clock.advance_ms(19_000)
        assert machine.stored_bytes() > 1_500_000
        machine.clock.advance_ms(60_000)
        assert machine.stored_bytes() == 0


def test_a_bulk_load_survives_a_power_loss_and_ends_after_a_pause(machine, monkeypatch):
    monkeypatch.setattr(CrashFiles, "free_bytes", lambda *_: 1 << 40, raising=False)  # a load needs known free space
    rng, expected = Random(1), {}
    with machine.open(write_buffer_bytes=64 << 10, l0_files_trigger=2, l0_files_slow=4, l0_load_factor=4) as db:
        for _ in range(6):
            pairs = {rng.randbytes(8): rng.randbytes(100) for _ in range(300)}
            db.put_many(pairs)
            db.flush()
            expected |= pairs
        machine.clock.advance_ms(1000)
        assert db.stats()["lsm"]["l0_files"] == 6
        assert machine.rows_after_power_loss() == expected
        machine.clock.advance_ms(2000)
        assert db.stats()["lsm"]["l0_files"] == 0
        assert machine.rows_after_power_loss() == expected


@pytest.mark.parametrize("closed", [True, False])
def test_the_timers_end_with_their_database(machine, closed):
    db = machine.open()
    db.put(b"flushed", b"")
    db.flush()
    db.put(b"logged", b"")
    if closed:
        db.close()
    else:
        reference = weakref.ref(db)
        del db
        assert reference() is None
    ran = machine.executor.ran
    machine.clock.advance_ms(10_000)
    assert machine.executor.ran == ran


@knobs({"engine.background.timers.IDLE_S": 0.0})
def test_the_threads_of_interrupted_starts_swallow_neither_a_start_nor_the_stop(machine, monkeypatch):
    waiting, runners, threads = threading.Semaphore(0), queue.SimpleQueue(), []
    start_thread = threading.Thread.start

    def start_and_interrupt(thread):
        threads.append(thread)
        start_thread(thread)
        assert waiting.acquire(timeout=30)
        if len(threads) < 4:
            raise KeyboardInterrupt

    action = TimedAction("timer", 0, lambda _: runners.put(threading.current_thread()), on_idle=waiting.release)
    with machine.open() as db, monkeypatch.context() as patch:
        timer = ThreadTimer(weakref.ref(db), action)
        patch.setattr(threading.Thread, "start", start_and_interrupt)
        for _ in range(3):
            with pytest.raises(KeyboardInterrupt):
                timer.start()
        timer.start()
        runner = runners.get(timeout=30)
        timer.stop()
    assert runner is threads[-1]
    for thread in threads:
        thread.join(30)
        assert not thread.is_alive()
