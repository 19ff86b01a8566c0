"""`put_many(atomic=False, bulk=True)`: it bypasses the log, is durable at its end, and leaves a prefix if it fails."""

import asyncio
import contextlib
import random
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

import nokv
import nokv.aio
from nokv.engine.opening import open_frozen
from nokv.engine.write import bulk
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CRASH_MODES, CrashFiles, CrashPoint
from tests.unit.engine.stepped_db import SteppedDB

BULK = {"atomic": False, "bulk": True}
SMALL = {"write_buffer_bytes": 8192, "table_bytes": 8192, "l0_files_trigger": 3, "value_file_threshold": 500}
PAIRS = [(b"%03d" % number, random.Random(number).randbytes(100 if number % 3 else 700)) for number in range(120)]


@pytest.fixture(autouse=True)
def small_slices(monkeypatch):
    monkeypatch.setattr(bulk, "SLICE_PAIRS", 5)


@pytest.fixture(params=[False, True], ids=["alone", "shared"])
def db(request, memory_path):
    with nokv.open(memory_path, shared=request.param, **SMALL) as opened:
        yield opened


def after_power_loss(files, mode="drop"):
    with nokv.open("db", files=files.crash_clone(mode, seed=1), executor=StepExecutor(), **SMALL) as db:
        assert not db.verify().damaged
        return list(db.scan())


def test_the_pairs_are_durable_without_the_log():
    stepped = SteppedDB(**SMALL)
    stepped.db.put_many(iter(PAIRS), sync=False, **BULK)
    assert stepped.db.stats()["wal"]["appended_bytes"] == 0
    assert list(stepped.db.scan()) == after_power_loss(stepped.files) == PAIRS


@pytest.mark.sample(1)
@pytest.mark.parametrize("mode", CRASH_MODES)
def test_a_crash_at_any_disk_operation_leaves_a_prefix(mode):
    pairs, lengths = random.Random(1).sample(PAIRS, 70), []
    while not lengths or lengths[-1] < len(pairs):
        files = CrashFiles(crash_at=len(lengths) + 1)
        with contextlib.suppress(CrashPoint):
            db = nokv.open("db", files=files, executor=StepExecutor(), **SMALL)
            db.put_many(iter(pairs), **BULK)
        found = after_power_loss(files, mode)
        assert found == sorted(pairs[: len(found) if files.crashed else None])
        lengths.append(len(found))
    assert len(set(lengths)) > 2


KILLED = """
import os, sys, nokv

def pairs():
    for number in range(3000):
        if number % 700 == 0:
            db.put(b"logged", b"%d" % number)
        yield b"%05d" % number, b"%05d" % number * 1000
    os.kill(os.getpid(), 9)

db = nokv.open(sys.argv[1], write_buffer_bytes=1 << 20)
db.put_many(pairs(), atomic=False, bulk=True)
"""


def test_a_killed_process_leaves_a_prefix_and_its_logged_writes(tmp_path):
    assert subprocess.run([sys.executable, "-c", KILLED, tmp_path], check=False).returncode == -9
    with nokv.open(tmp_path) as db:
        found = list(db.scan(prefix=b"0"))
        assert db[b"logged"] == b"2800" and 2000 < len(found) < 3000
        assert found == [(b"%05d" % number, b"%05d" % number * 1000) for number in range(len(found))]


@pytest.mark.parametrize("error", [OSError, KeyboardInterrupt, nokv.UsageError])
def test_a_generator_that_fails_leaves_a_durable_prefix(error):
    def pairs():
        yield from PAIRS[:12]
        if error is not nokv.UsageError:
            raise error
        yield b"key", "text"

    stepped = SteppedDB()
    with pytest.raises(error):
        stepped.db.put_many(pairs(), **BULK)
    assert list(stepped.db.scan()) == after_power_loss(stepped.files) == PAIRS[:10]


def test_a_generator_may_reuse_its_buffers(db):
    def pairs():
        key, value = bytearray(), bytearray()
        for key[:], value[:] in PAIRS:
            yield key, value

    db.put_many(pairs(), **BULK)
    assert list(db.scan()) == PAIRS


def test_the_last_value_of_a_key_wins_in_any_order(db):
    rng = random.Random(1)
    pairs = [(rng.choice(PAIRS)[0], value) for _, value in PAIRS * 3]
    db.put_many({b"000": b"older", b"other": b"older"})
    db.put_many(pairs, **BULK)
    assert dict(db) == {b"000": b"older", b"other": b"older"} | dict(pairs)


def test_a_family_and_a_time_to_live():
    stepped = SteppedDB(families=["images"], **SMALL)
    stepped.db.family("images").put_many(dict(PAIRS), ttl=timedelta(seconds=10), **BULK)
    images = stepped.crash().family("images")
    assert list(images.scan()) == PAIRS and images.ttl(b"000") == 10_000 and not len(stepped.db)
    stepped.clock.advance_ms(10_001)
    assert not len(images)


def test_a_family_that_is_dropped_meanwhile_ends_the_write(db):
    def pairs():
        yield from PAIRS[:10]
        db.drop_family("images")
        db.family("other", create=True)
        yield from PAIRS[10:]

    with pytest.raises(nokv.NotFound):
        db.family("images", create=True).put_many(pairs(), **BULK)
    assert not len(db.family("other"))


def test_a_slow_generator_holds_up_no_other_thread(db):
    def pairs(pool):
        for number, pair in enumerate(PAIRS):
            if number % 40 == 0:
                pool.submit(db.increment, b"other").result(timeout=60)
                pool.submit(db.flush).result(timeout=60)
            yield pair

    with ThreadPoolExecutor(1) as pool:
        db.put_many(pairs(pool), **BULK)
    assert list(db.scan()) == [*PAIRS, (b"other", b"3")]


def test_several_writers_at_once(db):
    def write(name):
        db.put_many(((name + key, value) for key, value in PAIRS), atomic=False, bulk=name != b"c")

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(write, [b"a", b"b", b"c"]))
    assert list(db.scan()) == [(name + key, value) for name in (b"a", b"b", b"c") for key, value in PAIRS]


def test_snapshots_and_transactions_from_before_do_not_see_it(db):
    db.put(b"000", b"older")
    with db.snapshot() as snapshot:
        touched, untouched = db.transaction(), db.transaction()
        touched.put(b"copy", touched.get(b"000"))
        untouched.put(b"copy", untouched.get(b"other", b"absent"))
        db.put_many(PAIRS, **BULK)
        assert dict(snapshot) == {b"000": b"older"} and touched.get(b"001") is None
        with pytest.raises(nokv.Conflict):
            touched.commit()
        untouched.commit()
    assert list(db.scan()) == [*PAIRS, (b"copy", b"absent")]


def test_a_reader_sees_a_prefix_and_in_the_end_all(db):
    def pairs(reader):
        for pair in PAIRS:
            reader.refresh()
            found = list(reader.scan())
            assert found == PAIRS[: len(found)]
            yield pair

    with open_frozen(db.path) as reader:
        db.put_many(pairs(reader), **BULK)
        reader.refresh()
        assert list(reader.scan()) == PAIRS


def test_a_watcher_is_told_of_the_gap(memory_path):
    with nokv.open(memory_path) as db, db.watch() as watcher:
        db.put(b"before", b"1")
        db.put_many(PAIRS, **BULK)
        db.put(b"after", b"1")
        assert watcher.poll().key == b"before"
        with pytest.raises(nokv.FellBehind):
            watcher.poll()


def test_a_watcher_of_a_shared_directory_gets_the_pairs(memory_path):
    with nokv.open(memory_path, shared=True) as db, db.watch() as watcher:
        db.put_many(PAIRS, **BULK)
        assert [(change.key, change.value) for change in iter(watcher.poll, None)] == PAIRS


def test_refusals_write_nothing(db):
    with pytest.raises(nokv.UsageError, match="cannot be atomic"):
        db.put_many(PAIRS, bulk=True)
    with pytest.raises(nokv.UsageError, match="time to live"):
        db.put_many([], ttl_ms=0, **BULK)
    with nokv.open(db.path, read_only=True) as reader, pytest.raises(nokv.ReadOnly):
        reader.put_many(PAIRS, **BULK)
    db.put_many([], **BULK)
    assert not len(db)
    db.close()
    with pytest.raises(nokv.Closed):
        db.put_many([], **BULK)


def test_a_cancelled_call_leaves_no_pair_that_a_close_would_lose(memory_path, monkeypatch):
    """A typed view hands each slice to a thread. A cancellation does not stop that one, so it runs after the flush."""
    begun, cancelled, ended = threading.Event(), threading.Event(), threading.Event()
    write = bulk.BulkWrite.write

    def delay_second_slice(self, pairs):
        if not self._has_written:
            return write(self, pairs)
        begun.set()
        assert cancelled.wait(30)
        write(self, pairs)
        ended.set()

    async def load_and_cancel():
        async with nokv.aio.open(memory_path) as db:
            rows = ((number, "row") for number in range(10))
            task = asyncio.create_task(db.typed(key=int, value=str).put_many(rows, **BULK))
            assert await asyncio.to_thread(begun.wait, 30)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            cancelled.set()
            assert await asyncio.to_thread(ended.wait, 30)
            return [pair async for pair in db.scan()]

    monkeypatch.setattr(bulk.BulkWrite, "write", delay_second_slice)
    seen = asyncio.run(load_and_cancel())
    with nokv.open(memory_path) as db:
        assert list(db.scan()) == seen and len(seen) == 5


async def test_other_tasks_run_within_a_slice_of_an_asyncio_view(tmp_path, monkeypatch):
    monkeypatch.setattr("nokv.env.pacing.STEP_S", -1)  # every pair has taken too long
    turns = []

    def pairs():
        for number in range(3):
            assert len(turns) == number
            asyncio.get_running_loop().call_soon(turns.append, number)
            yield number, "text"

    async with nokv.aio.open(tmp_path) as db:
        view = db.typed(key=int, value=str)
        await view.put_many(pairs(), **BULK)
        assert await view.count() == 3
