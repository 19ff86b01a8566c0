"""The engine's log records: recovery, background errors and stalls."""

import errno
import logging
import threading

import pytest

import nokv
from nokv.engine import events
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.faults import FaultFiles
from tests.support.fakes.files import CrashFiles


def fill(db, count):
    for number in range(count):
        db.put(b"%06d" % number, bytes(1000))


def logged(caplog):
    return [(record.levelname, record.getMessage()) for record in caplog.records if record.name == "nokv.engine"]


def test_recovery_is_reported(caplog):
    caplog.set_level(logging.INFO)
    files = CrashFiles()
    with nokv.open("db", files=files, executor=StepExecutor(), durability="sync") as db:
        fill(db, 3)
        assert not logged(caplog)
        nokv.open("db", files=files.crash_clone(), executor=StepExecutor()).close()
    assert logged(caplog) == [("INFO", "db: recovered 3 writes from the write-ahead log")]


@pytest.mark.parametrize(
    ("error", "level", "text"), [(errno.ENOSPC, "WARNING", "No space"), (errno.EIO, "ERROR", "read-only")]
)
def test_a_failed_flush_is_reported_once(caplog, error, level, text):
    files, executor = FaultFiles(CrashFiles()), StepExecutor()
    with nokv.open("db", files=files, executor=executor, write_buffer_bytes=64 << 10) as db:
        files.fail("create", path=".sst", error=error, times=None)
        for _ in range(3):
            with pytest.raises(nokv.ReadOnly):
                fill(db, 1000)
        files.heal()
    (record,) = [each for each in logged(caplog) if "flush failed" in each[1]]
    assert record[0] == level and text in record[1]


def test_a_failed_sync_of_the_log_is_reported(caplog):
    files = FaultFiles(CrashFiles())
    with nokv.open("db", files=files, executor=StepExecutor()) as db:
        fill(db, 1)
        files.fail("sync", path=".wal")
        with pytest.raises(nokv.ReadOnly):
            db.sync()
    assert [level for level, text in logged(caplog) if "sync failed" in text] == ["ERROR"]


def test_stalls_are_reported_once_a_minute_with_their_number(caplog, monkeypatch):
    with nokv.open("db", files=CrashFiles(), executor=StepExecutor(), write_buffer_bytes=64 << 10) as db:
        fill(db, 500)
        waits = db.stats()["write"]["waits"]
        assert waits > 1 and logged(caplog) == [("WARNING", "db: writes are stalled: they wait for a flush")]
        monkeypatch.setattr(events, "REPEAT_S", 0)
        fill(db, 300)
        assert logged(caplog)[1][1].endswith(f"({waits - 1} more since the last report)")


def test_a_handler_that_waits_for_the_engine_does_not_deadlock_it(monkeypatch):
    monkeypatch.setattr(events, "HANDLER_WAIT_S", 0.01)
    stored = threading.Event()

    class IntoTheDatabase(logging.Handler):
        def emit(self, record):
            db.put(b"log", record.getMessage().encode())
            stored.set()

    handler = IntoTheDatabase()
    monkeypatch.setattr(logging.getLogger("nokv.engine"), "handlers", [handler])
    with nokv.open("db", files=CrashFiles(), executor=StepExecutor(), write_buffer_bytes=64 << 10) as db:
        with handler.lock:  # as a thread does that stalls inside `emit`
            fill(db, 500)
            assert not stored.is_set()
        assert stored.wait(30) and b"stalled" in db[b"log"]
