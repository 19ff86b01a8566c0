"""A busy writer hands the GIL to background threads, so that they never wait for CPython's switch interval."""

import contextlib
import itertools
import os
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import nokv
from nokv._ext.base.disk import FileMap
from nokv._ext.threads import gilhandoff
from nokv.env.executor import ThreadExecutor

WAIT_S = 60.0


@pytest.fixture(autouse=True)
def balanced() -> Iterator[None]:
    assert gilhandoff.needed() == 0
    yield
    assert gilhandoff.needed() == 0


@pytest.fixture
def no_switching() -> Iterator[None]:
    """Prevent CPython itself from switching threads."""
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1000.0)
    yield
    sys.setswitchinterval(interval)


@pytest.fixture
def executor() -> Iterator[ThreadExecutor]:
    executor = ThreadExecutor("step")
    yield executor
    executor.close()


def test_a_step_runs_beside_a_writer_that_never_lets_go(
    tmp_path: Path, no_switching: None, executor: ThreadExecutor
) -> None:
    turns: list[int] = []

    def step() -> None:
        for n in range(20):
            os.stat(tmp_path)  # lets go of the GIL
            turns.append(n)

    with nokv.open(f"{tmp_path}/db", durability="process") as db:
        executor.submit(step)
        puts = 0
        while len(turns) < 20:
            db.put(b"key", b"value")
            puts += 1
            assert puts < 100_000_000
        assert puts >= 1
    executor.drain()


def test_flushes_go_on_beside_a_writer_that_never_lets_go(tmp_path: Path, no_switching: None) -> None:
    with nokv.open(f"{tmp_path}/db", write_buffer_bytes=1 << 20, compression="zstd") as db:
        n = 0
        while db._writable().flusher.count < 3 and n < 100_000_000:
            db.put(b"%016d" % (n * 7919 % 1_000_003), b"v" * 100)
            n += 1
        assert db._writable().flusher.count >= 3
        assert db.stats()["write"]["waits"] <= 3
    assert gilhandoff.needed() == 0


@contextlib.contextmanager
def waiting_step(executor: ThreadExecutor) -> Iterator[None]:
    """During the block, a background step declares that it needs the GIL but waits for something else."""
    gate, entered = threading.Event(), threading.Event()

    def step() -> None:
        entered.set()
        assert gate.wait(WAIT_S)

    executor.submit(step)
    assert entered.wait(WAIT_S)
    try:
        yield
    finally:
        gate.set()
        executor.drain()


def test_a_step_that_waits_for_something_else_does_not_hold_the_writer_up(
    tmp_path: Path, executor: ThreadExecutor
) -> None:
    with nokv.open(f"{tmp_path}/db", durability="process") as db, waiting_step(executor):
        assert gilhandoff.needed() >= 1
        began = time.thread_time()
        for n in range(20_000):
            db.put(b"%d" % n, b"value")
        assert time.thread_time() - began < 2  # 4 s would be spent if each of them waited for the step
        assert gilhandoff.needed() >= 1


def test_a_writer_that_was_kept_waiting_goes_on_resting(tmp_path: Path, executor: ThreadExecutor) -> None:
    """Otherwise, during a long background step, each slice of a memtable would begin with another wait."""
    with nokv.open(f"{tmp_path}/db", durability="process") as db, waiting_step(executor):
        spent = 0
        for n in range(2_000):
            gilhandoff.hold_on()
            until = time.monotonic_ns() + 60_000
            while time.monotonic_ns() < until:
                pass
            began = time.thread_time_ns()
            db.put(b"%d" % n, b"value")
            spent += time.thread_time_ns() - began
    assert spent < 150_000_000  # It would be 400 ms if each put waited for the step.


def test_a_writer_that_lost_the_gil_to_a_busy_thread_does_not_yield_again_at_once(tmp_path, no_switching, executor):
    """Otherwise a writer beside a busy reader would make one put per switch interval while a task needs the GIL."""
    go, done, turns = threading.Semaphore(0), threading.Event(), []

    def keep_the_gil():
        while go.acquire() and not done.is_set():
            until = time.monotonic() + 0.006
            while time.monotonic() < until:
                pass
            turns.append(puts)

    puts = 0
    with nokv.open(tmp_path, durability="process") as db, waiting_step(executor):
        (thread := threading.Thread(target=keep_the_gil)).start()
        try:
            for turn in range(21):
                go.release()
                while len(turns) == turn:
                    db.put(b"key", b"value")
                    puts += 1
        finally:
            done.set()
            go.release()
            thread.join()
    assert statistics.median(after - before for before, after in itertools.pairwise(turns)) > 1


def test_a_step_that_raises_has_ended(executor: ThreadExecutor, monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[object] = []
    monkeypatch.setattr(threading, "excepthook", seen.append)

    def step() -> None:
        raise ValueError("a bug")

    for _ in range(3):
        executor.submit(step)
    executor.drain()
    executor.close()
    assert len(seen) == 3


def test_an_end_without_a_beginning_changes_nothing() -> None:
    gilhandoff.end()
    assert gilhandoff.needed() == 0


@pytest.mark.sample(1)
@pytest.mark.parametrize("compression", ["none", "lz4", "zstd"])
def test_all_kinds_of_work_leave_nothing_behind(tmp_path: Path, compression: str) -> None:
    with nokv.open(
        f"{tmp_path}/db",
        write_buffer_bytes=1 << 20,
        compression=compression,
        upper_compression=compression,
        value_file_threshold=2000,
    ) as db:
        for n in range(20_000):
            db.put(
                b"%016d" % (n * 7919 % 20_000),
                os.urandom(3000) if n % 50 == 0 else b"v" * 100,
                ttl_ms=10**9 if n % 3 else None,
            )
        db.delete_range(b"%016d" % 5, b"%016d" % 500)
        db.compact()
        db.checkpoint(f"{tmp_path}/copy")
        for executor in db._writable().threads:
            executor.drain()
    assert gilhandoff.needed() == 0


@pytest.mark.skipif(not hasattr(os, "fork"), reason="fork")
def test_in_the_child_of_a_fork_no_step_runs(tmp_path: Path) -> None:
    program = """
import os, sys, threading
from nokv._ext.threads import gilhandoff
gilhandoff.expect()
gilhandoff.begin(True)
child = os.fork()
if child == 0:
    before = gilhandoff.needed()
    gilhandoff.end()       # of the parent's step
    os._exit(0 if before == gilhandoff.needed() == 0 else 1)
gilhandoff.end()
sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) or gilhandoff.needed())
"""
    assert subprocess.run([sys.executable, "-c", program], timeout=WAIT_S, check=False).returncode == 0


def test_other_threads_run_while_a_large_file_is_unmapped(tmp_path, no_switching) -> None:
    (path := tmp_path / "table").write_bytes(bytes(16 << 20))
    go, done, turns = threading.Semaphore(0), threading.Event(), []

    def take_turns() -> None:
        while go.acquire() and not done.is_set():
            turns.append(None)

    (thread := threading.Thread(target=take_turns)).start()
    try:
        for _ in range(500):  # On a busy machine, the other thread often gets no processor in time.
            mapped, before = FileMap(str(path)), len(turns)
            go.release()
            assert not any(memoryview(mapped)[::4096])
            del mapped
            if len(turns) > before:
                return
        pytest.fail("the GIL was held")
    finally:
        done.set()
        go.release()
        thread.join()
