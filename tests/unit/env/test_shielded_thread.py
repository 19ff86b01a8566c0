"""Ctrl-C, signal handlers and finalizers during the start of a thread.

The moments that matter last microseconds, so a real signal rarely meets them. These tests reach them by replacing the
lock of Python's registry of threads, or `Thread.start`. tests/unit/engine/test_ctrl_c.py uses real timers instead.
"""

import gc
import os
import signal
import subprocess
import sys
import threading
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

import nokv
import nokv.aio
from nokv.backup.background import in_background
from nokv.cli import compaction
from nokv.env.threads import ShieldedThread
from nokv_shell.runner import run_interruptibly
from tests.unit.engine.ctrl_c import ROOT, ROWS, press_ctrl_c


@pytest.fixture(autouse=True)
def default_handler():
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


class InterruptingLock:
    """Wraps a lock, and presses Ctrl-C when a thread has first taken it, before the `with` block has begun."""

    def __init__(self, lock):
        self.lock = lock
        self.pressed = False
        self._is_owned = lock._is_owned

    def __enter__(self):
        self.lock.acquire()
        if not self.pressed:
            self.pressed = True
            press_ctrl_c()

    def __exit__(self, *_error):
        self.lock.release()


STARTERS = {
    "put": lambda db: db.put(b"k", b"v"),
    "flush": lambda db: db.flush(),
    "close": lambda db: db.close(),
    "family": lambda db: db.family("new", create=True),
    "backup": lambda db: in_background(lambda: None),
    "shell": lambda db: run_interruptibly(lambda: None),
}


@pytest.mark.parametrize("starter", STARTERS)
def test_an_interrupted_start_of_a_thread_leaves_the_registry_of_threads_unlocked(tmp_path, monkeypatch, starter):
    """Every thread takes this lock when it begins and ends, so a leaked one would hang the whole process."""
    registry = InterruptingLock(threading._active_limbo_lock)
    with nokv.open(tmp_path / "db") as db:
        db.put_many(ROWS)
    with nokv.open(tmp_path / "db") as db:
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr(threading, "_active_limbo_lock", registry)
            STARTERS[starter](db)
        if registry.lock._is_owned():
            registry.lock.release()
            pytest.fail("the interrupt has left the lock held")
    with nokv.open(tmp_path / "db") as again:
        assert {key: again[key] for key in ROWS} == ROWS


def test_a_signal_handler_can_wait_for_a_thread_during_the_start_of_another(monkeypatch):
    ran = threading.Event()

    def handler(*_):
        ShieldedThread(target=ran.set, daemon=True).start()
        assert ran.wait(20)

    signal.signal(signal.SIGINT, handler)
    monkeypatch.setattr(threading, "_active_limbo_lock", InterruptingLock(threading._active_limbo_lock))
    ShieldedThread(target=lambda: None).start()
    assert ran.is_set()


def test_a_finalizer_can_write_inside_the_registry_of_threads(tmp_path):
    """A finalizer or a signal handler may interrupt `threading.enumerate`, which holds the registry's lock."""
    program = f"""
import threading, nokv
with nokv.open({str(tmp_path / "db")!r}) as db:
    with threading._active_limbo_lock:
        db.put(b"k", b"v")
"""
    subprocess.run([sys.executable, "-c", program], env={**os.environ, "PYTHONPATH": str(ROOT)}, check=True, timeout=50)


def test_a_thread_starts_if_the_registry_has_a_plain_lock_as_under_gevent(monkeypatch):
    ran = threading.Event()
    monkeypatch.setattr(threading, "_active_limbo_lock", threading.Lock())
    ShieldedThread(target=ran.set).start()
    assert ran.wait(20)


@pytest.mark.parametrize(
    ("module", "name"), [("_thread", "start_joinable_thread"), ("threading", "_active_limbo_lock")]
)
def test_a_thread_starts_if_python_lacks_a_private_name(monkeypatch, module, name):
    others = {key: value for key, value in vars(sys.modules[module]).items() if key != name}
    monkeypatch.setattr(f"nokv.env.threads.{module}", SimpleNamespace(**others))
    ran = threading.Event()
    ShieldedThread(target=ran.set).start()
    assert ran.wait(20)


def test_no_finalizer_runs_on_the_thread_that_makes_a_start(monkeypatch):
    """It could wait for a lock of the caller, who waits for the start."""
    collects, start_thread = [], threading.Thread.start

    def start(thread):
        collects.append(gc.isenabled())
        start_thread(thread)

    monkeypatch.setattr(threading.Thread, "start", start)
    ShieldedThread().start()
    assert collects == [False]


def test_ctrl_c_ends_the_wait_for_a_start_that_stalls(monkeypatch):
    gate, ended = threading.Event(), threading.Event()

    def stall(_thread):
        for _ in range(400):  # A signal that arrives just before a wait does not interrupt it.
            press_ctrl_c()
            if gate.wait(0.05):
                break
        ended.set()

    def interrupt_once(*_):
        signal.signal(signal.SIGINT, lambda *_: None)
        raise KeyboardInterrupt

    signal.signal(signal.SIGINT, interrupt_once)
    monkeypatch.setattr(threading.Thread, "start", stall)
    with pytest.raises(KeyboardInterrupt):
        ShieldedThread().start()
    assert not ended.is_set()
    gate.set()
    assert ended.wait(20)


def test_the_shell_raises_nothing_in_a_thread_that_is_still_starting(monkeypatch):
    threads, commands, gate = [], [], threading.Event()

    def run_late(thread):
        threads.append(thread)
        press_ctrl_c()
        assert gate.wait(20)
        threading.Thread.run(thread)
        commands.append("the thread has ended normally")

    monkeypatch.setattr(ShieldedThread, "run", run_late)
    with pytest.raises(KeyboardInterrupt):
        run_interruptibly(lambda: commands.append("the command has run"))
    gate.set()
    threads[0].join(20)
    assert commands == ["the thread has ended normally"]


async def test_the_late_reader_of_an_interrupted_watch_leaves_its_successor_alone(tmp_path, monkeypatch):
    late = []

    def interrupt(thread):
        late.append(thread)
        raise KeyboardInterrupt

    async with nokv.aio.open(tmp_path / "db") as db:
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr(ShieldedThread, "start", interrupt)
            db.watch()
        before = set(threading.enumerate())
        async with db.watch():
            late[0].start()
            late[0].join(20)
            async with db.watch():
                readers = [thread for thread in set(threading.enumerate()) - before if thread.name == "nokv-watch"]
                assert len(readers) == 1


def test_an_interrupted_compaction_ends_the_follower_of_its_progress(monkeypatch):
    followers, start_thread = [], ShieldedThread.start

    def start_and_interrupt(thread):
        followers.append(thread)
        start_thread(thread)
        raise KeyboardInterrupt

    terminal_line = SimpleNamespace(shown=True, update=lambda *_: None)
    counters = SimpleNamespace(follow=lambda _line, ended: ended.wait(40))
    monkeypatch.setattr(compaction, "ProgressLine", lambda: nullcontext(terminal_line))
    monkeypatch.setattr(compaction, "_Counters", lambda *_: counters)
    monkeypatch.setattr(ShieldedThread, "start", start_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        compaction.compact_with_progress(None, SimpleNamespace(data=None), {})
    followers[0].join(20)
    assert not followers[0].is_alive()
