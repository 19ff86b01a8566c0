"""After a Ctrl-C at any point, the handle keeps working and the directory still has at most one writer.

The signal is sent from inside one of the engine's file operations, on whichever thread performs it, because those
points can be counted and chosen by a seed. Python then raises KeyboardInterrupt on the main thread.
"""

import contextlib
import os
import random
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv.env.files import OsFiles
from tests.unit.engine.ctrl_c import ROOT, ROWS, press_ctrl_c

SEED = 12
OPERATIONS = (
    "create",
    "open_log",
    "rename",
    "remove",
    "sync_dir",
    "sync_file",
    "link",
    "listdir",
    "makedirs",
    "map_file",
)


def interrupting(base: Any) -> Any:
    """Return a variant of `base` that presses Ctrl-C just before its `at`-th operation."""

    class Interrupting(base):  # type: ignore[misc]
        at = -1
        count = 0

    def wrapped(name: str) -> Callable[..., Any]:
        def operation(self: Any, *args: Any, **options: Any) -> Any:
            self.count += 1
            if self.count == self.at:
                press_ctrl_c()
            return getattr(base, name)(self, *args, **options)

        return operation

    for name in OPERATIONS:
        setattr(Interrupting, name, wrapped(name))
    return Interrupting()


@pytest.fixture(autouse=True)
def ctrl_c() -> Iterator[None]:
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


VERBS: dict[str, Callable[[nokv.DB, Path], Any]] = {
    "flush": lambda db, path: db.flush(),
    "compact": lambda db, path: db.compact(),
    "checkpoint": lambda db, path: db.checkpoint(path / "copy"),
    "family": lambda db, path: db.family(f"new{len(db.families())}", create=True),
    "ingest": lambda db, path: db.ingest_sst([*map(str, (path / "tables").glob("*.sst"))]),
    "sync": lambda db, path: db.sync(),
    "transaction": lambda db, path: db.run(lambda txn: txn.put(b"t", (txn.get(b"t") or b"") + b"x" * 70_000)),
    "puts": lambda db, path: [db.put(b"p%d" % n, b"x" * 9_000) for n in range(30)],
}


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("verb", VERBS)
def test_the_handle_goes_on_working(tmp_path: Path, verb: str) -> None:
    with nokv.open(tmp_path / "other") as other:
        other.put(b"ingested", b"1")
        other.export_sst(tmp_path / "tables")
    rng, interrupted = random.Random(f"{SEED} {verb}"), 0
    files = interrupting(OsFiles)
    path = tmp_path / "db"
    for attempt in range(12):
        rows = {key: b"%d" % attempt + value for key, value in ROWS.items()}
        with nokv.open(path, files=files, write_buffer_bytes=1 << 16, wal_segment_bytes=1 << 16) as db:
            db.put_many(rows)
            files.count, files.at = 0, rng.randrange(1, 4)
            try:
                VERBS[verb](db, tmp_path / str(attempt) if verb == "checkpoint" else tmp_path)
            except KeyboardInterrupt:
                interrupted += 1
            with contextlib.suppress(KeyboardInterrupt):  # from a step that continued in the background
                db.put(b"after", b"%d" % attempt, sync=True)
                db.flush()
            with contextlib.suppress(KeyboardInterrupt):
                files.at = -1
            db.put(b"after", b"%d" % attempt, sync=True)
            db.flush()
            db.compact()
            assert not db.stats()["write"]["read_only"]
            assert {key: db[key] for key in rows} == rows
        with nokv.open(path) as again:
            assert {key: again[key] for key in rows} == rows
            assert again[b"after"] == b"%d" % attempt
            assert again.check()
    assert interrupted or verb == "sync", "no interrupt came in time: choose other moments"


def test_an_interrupted_close_keeps_the_lock_until_nobody_writes(tmp_path: Path) -> None:
    entered, gate = threading.Event(), threading.Event()

    class Slow(OsFiles):
        armed = False

        def create(self, path: str) -> Any:
            if self.armed:
                entered.set()
                assert gate.wait(60)
            return super().create(path)

    files = Slow()
    db = nokv.open(tmp_path / "db", files=files)
    db.put_many(ROWS)
    db.flush()
    db.put_many(ROWS)
    files.armed = True
    compaction = threading.Thread(target=db.compact)
    compaction.start()
    assert entered.wait(60)
    stop = db._stop_threads

    def interrupted() -> None:
        press_ctrl_c()
        stop()

    db._stop_threads = interrupted  # type: ignore[method-assign]
    with pytest.raises(KeyboardInterrupt):
        db.close()
    assert db.closed
    with pytest.raises(nokv.Locked):
        nokv.open(tmp_path / "db")
    gate.set()
    db.close()  # waits for the rest
    compaction.join()
    with nokv.open(tmp_path / "db") as again:
        assert dict(again.scan()) == ROWS
        assert again.check()


def test_the_thread_of_an_interrupted_close_ends_by_itself(tmp_path):
    closers, gate = [], threading.Event()
    db = nokv.open(tmp_path / "db")
    db.put_many(ROWS)
    stop = db._stop_threads

    def interrupted():
        closers.append(threading.current_thread())
        press_ctrl_c()
        assert gate.wait(60)
        stop()

    db._stop_threads = interrupted
    with pytest.raises(KeyboardInterrupt):
        db.close()
    gate.set()
    closers[0].join(20)
    assert not closers[0].is_alive()
    with nokv.open(tmp_path / "db") as again:
        assert dict(again.scan()) == ROWS


def test_interrupts_at_any_bytecode(tmp_path: Path) -> None:
    """Use a timer to interrupt between any two bytecodes of the main thread.

    The points differ between runs, and the checks must hold for all of them.
    """
    program = f"""
import contextlib, random, signal, nokv
armed = False
def handler(*_):
    global armed
    if armed:
        armed = False
        raise KeyboardInterrupt
signal.signal(signal.SIGALRM, handler)
rng = random.Random({SEED})
path = {str(tmp_path / "db")!r}
written = 0
for again in range(3):
    db = nokv.open(path, write_buffer_bytes=1 << 16, wal_segment_bytes=1 << 16)
    assert written == 0 or int(db[b"n"]) >= written, (db[b"n"], written)
    for attempt in range(60):
        with contextlib.suppress(KeyboardInterrupt):
            armed = True
            signal.setitimer(signal.ITIMER_REAL, rng.uniform(0.00005, 0.003))
            for n in range(200):
                db.put(b"n", b"%09d" % (written + 1))
                written += 1
                db.put(b"k%d" % n, b"v" * 500)
            db.flush()
            rng.choice([db.sync, db.compact, lambda: db.run(lambda txn: txn.put(b"t", b"t" * 500))])()
            armed = False
    with contextlib.suppress(KeyboardInterrupt):
        armed = True
        signal.setitimer(signal.ITIMER_REAL, rng.uniform(0.00005, 0.003))
        db.close()
        armed = False
    db.close()
with nokv.open(path) as db:
    assert db.check() and int(db[b"n"]) >= written
"""
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    subprocess.run([sys.executable, "-X", "faulthandler", "-c", program], env=environment, check=True, timeout=100)


@pytest.mark.long(ci=True)
def test_an_interrupted_open_gives_the_directory_back(tmp_path: Path) -> None:
    """Interrupt many opens and closes at random points. The next open must neither be refused nor fail."""
    program = f"""
import random, signal, nokv
def handler(*_):
    if armed:  # on a busy machine an alarm can arrive after the timer was stopped
        raise KeyboardInterrupt
signal.signal(signal.SIGALRM, handler)
rng, interrupted, path = random.Random({SEED}), 0, {str(tmp_path / "db")!r}
for attempt in range(400):
    db, armed = None, True
    try:
        signal.setitimer(signal.ITIMER_REAL, rng.uniform(0.00001, 0.0015))
        db = nokv.open(path)
        db.close()
        db = nokv.open(path)
        signal.setitimer(signal.ITIMER_REAL, 0)
    except KeyboardInterrupt:
        interrupted += 1
    finally:
        armed = False
        signal.setitimer(signal.ITIMER_REAL, 0)
        if db is not None:
            db.close()
    assert signal.getsignal(signal.SIGALRM) is handler
    with nokv.open(path) as db:
        db.put(b"n", b"%d" % attempt)
assert interrupted > 20, interrupted
"""
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    subprocess.run([sys.executable, "-X", "faulthandler", "-c", program], env=environment, check=True, timeout=100)
