"""Databases across forks, interpreter exit and a missing close."""

from pathlib import Path

import pytest

import nokv
from tests.support.fakes.executor import StepExecutor
from tests.unit.engine.programs import run


def test_a_write_at_exit_is_kept_though_no_thread_can_be_had(tmp_path: Path) -> None:
    """Python 3.12 cannot start threads while exit functions run, and raises the error that is simulated here."""
    program = """
import atexit, sys, threading, nokv
db = nokv.open(sys.argv[1])
def last():
    def start(self): raise RuntimeError("can't create new thread at interpreter shutdown")
    threading.Thread.start = start
    db.put(b"last", b"1")
    db.put(b"very last", b"2")
atexit.register(last)
"""
    done = run(program, tmp_path / "db")
    assert (done.returncode, done.stderr) == (0, "")
    with nokv.open(tmp_path / "db") as db:
        assert dict(db) == {b"last": b"1", b"very last": b"2"}


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("ending", ["db.close()", "del db", "pass", "sys.exit(0)"])
def test_whatever_a_child_does_its_parent_goes_on(tmp_path: Path, ending: str) -> None:
    program = f"""
import gc, os, sys, nokv
db = nokv.open(sys.argv[1])
db.put_many([(b"%05d" % n, b"v" * 100) for n in range(5000, 0, -1)])
pid = os.fork()
if pid == 0:
    assert len(db) == 5000 and db[b"00001"] == b"v" * 100
    {ending}
    gc.collect()
    sys.exit(0)
assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
try: nokv.open(sys.argv[1])
except nokv.Locked as error: assert "this process" in str(error)
else: sys.exit("a second writer")
db.put(b"after", b"1")
db.flush()
"""
    done = run(program, tmp_path / "db")
    assert (done.returncode, done.stderr) == (0, "")
    with nokv.open(tmp_path / "db") as db:
        assert len(db) == 5001
        assert db.check()


def test_a_childs_write_is_refused_without_waiting_for_a_call_with_priority_in_its_parent(tmp_path: Path) -> None:
    program = """
import os, signal, sys, nokv
from contextvars import Context
from nokv._ext.base.scopes import current_rank
from nokv.api import losses

losses.WASTED_S, losses.HOLD_S = 0, 300
db = nokv.open(sys.argv[1], durability="process")

def write_in_child():
    if pid := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    signal.alarm(20)
    try: db.put(b"k", b"child")
    except nokv.Forked: os._exit(0)
    os._exit(1)

def lose_until_it_has_priority(txn):
    txn.get(b"k")
    txn.put(b"result", b"")
    return Context().run(write_in_child) if current_rank(db) else Context().run(db.put, b"k", b"1")

assert db.run(lose_until_it_has_priority, attempts_max=40) == 0
"""
    done = run(program, tmp_path / "db")
    assert (done.returncode, done.stderr) == (0, "")


def test_a_child_of_plyvels_face_reads_and_cannot_write(tmp_path: Path) -> None:
    program = """
import os, sys
import nokv.compat.plyvel as plyvel
db = plyvel.DB(sys.argv[1], create_if_missing=True)
db.put(b"k", b"v")
pid = os.fork()
if pid == 0:
    assert db.get(b"k") == b"v" and list(db) == [(b"k", b"v")]
    try: db.put(b"k", b"w")
    except plyvel.IOError as error: assert "fork" in str(error)
    else: os._exit(1)
    db.close()
    os._exit(0)
assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
db.put(b"k", b"w")
"""
    done = run(program, tmp_path / "db")
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("late", [False, True])
def test_overwriting_does_not_fill_the_disk(tmp_path: Path, late: bool) -> None:
    """This also holds with a snapshot, with large values, in a family, and if each flush is as `late` as possible."""
    segment = 1 << 18
    options = {
        "write_buffer_bytes": segment,
        "wal_segment_bytes": segment,
        "durability": "process",  # a running sync holds what it writes
        "executor": StepExecutor() if late else None,
    }
    with nokv.open(tmp_path / "db", families=["f"], **options) as db:  # type: ignore[arg-type]
        snapshot, most = db.snapshot(), 0
        for value in (b"s" * 100, b"l" * 100_000, b"h" * 140_000):  # Only one of the last fits into a segment.
            for handle in (db, db.family("f")):
                for i in range(20_000_000 // (len(value) + 900)):
                    handle.put(b"state", value)
                    if i % 100 == 0 or len(value) > 100:
                        most = max(most, db.stats()["wal"]["bytes"])
        assert db.stats()["flush"]["count"] >= 5
        assert most <= 2 * 4 * segment + segment
        assert snapshot.get(b"state") is None
