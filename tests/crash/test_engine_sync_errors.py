"""Fails each of the engine's syncs in turn, either once or permanently.

After a failed sync the contents of the disk are unknown, and a second sync that succeeds proves nothing. The engine
must therefore not retry the sync or acknowledge any later write, while reads continue. A restart must find a state that
the workload passed through, including everything that was acknowledged as durable.
"""

import shutil
from collections import Counter

import pytest

import nokv
from tests.crash.workload import HISTORY, MAKES_DURABLE, OPERATIONS, OPTIONS, WORKLOAD, carry_out
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.faults import FaultFiles
from tests.support.fakes.files import CrashFiles

KINDS = ("sync", "sync_dir")


def open_db(files: CrashFiles | FaultFiles) -> nokv.DB:
    return nokv.open("db", files=files, executor=StepExecutor(inline=True), durability="process", **OPTIONS)


def sync_calls(kind: str) -> int:
    files = FaultFiles(CrashFiles())
    fault = files.fail(kind, at=1 << 30)
    db = open_db(files)
    for number in range(OPERATIONS):
        carry_out(db, number)
    db.close()
    return fault.calls


def check(kind: str, at: int, times: int | None) -> None:
    disk = CrashFiles(seed=at)
    files = FaultFiles(disk)
    files.fail(kind, at=at, times=times)
    done = durable = 0
    try:
        db = open_db(files)
    except nokv.NoKVError, OSError:
        assert files.struck
    else:
        refused = 0
        for number in range(OPERATIONS):
            struck_before = bool(files.struck)
            try:
                carry_out(db, number)
            except nokv.ReadOnly as error:
                assert files.struck and error.hint
                refused += 1
                continue
            assert not struck_before, f"operation {number} was acknowledged after the failed sync"
            done = number + 1
            if not files.struck and (WORKLOAD[number][2] or WORKLOAD[number][0] in MAKES_DURABLE):
                durable = done
        if refused:
            assert db.stats()["write"]["read_only"]
            assert dict(db.scan()) in HISTORY[done : done + 2]  # reads go on
        tried = Counter(files.struck)
        try:
            db.close()
        except nokv.ReadOnly:
            assert not refused, "close complained again"
        else:
            if not files.struck:
                durable = done
        if times is None and kind == "sync":
            assert max(tried.values(), default=0) <= 1, f"a failed sync was tried again: {tried}"
    files.heal()
    for mode in ("drop", "random"):
        after = open_db(disk.crash_clone(mode, seed=at))
        found = dict(after.scan())
        assert found in HISTORY[durable : done + 2], f"{mode}: no state between {durable} and {done + 1}"
        after.put(b"after", b"1", sync=True)
        after.close()


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("times", [None, 1])
@pytest.mark.parametrize("kind", KINDS)
def test_every_failed_sync_makes_it_read_only(kind: str, times: int | None) -> None:
    count = sync_calls(kind)
    assert count > 20
    for at in range(1, count + 1):
        try:
            check(kind, at, times)
        except (AssertionError, nokv.NoKVError) as error:
            raise AssertionError(f"kind={kind!r}, at={at}, times={times}: {error!r}") from error


@pytest.mark.parametrize("at", [1, 2])
def test_a_close_reports_a_failed_sync_before_its_flush(at: int) -> None:
    files = FaultFiles(CrashFiles())
    db = nokv.open("db", files=files, executor=StepExecutor(inline=True), durability="process")
    db.put(b"key", bytes(100_000))
    files.fail("sync", at=at, path=".wal")
    with pytest.raises(nokv.ReadOnly, match="sync failed"):
        db.close()


def close_after_a_failed_sync(files: FaultFiles, work: str, refused=None, close=nokv.DB.close) -> None:
    executor = StepExecutor()
    db = nokv.open("db", files=files, executor=executor, durability="process")
    db.put(b"key", bytes(200_000))
    files.fail("sync", path=".sst" if work == "flush_soon" else ".wal")
    getattr(db._parts.writer, work)(db)
    executor.run_all()
    assert files.struck and db.stats()["write"]["read_only"]
    if refused is not None:
        with pytest.raises(nokv.ReadOnly):
            refused(db)
    close(db)


@pytest.mark.parametrize("work", ["sync_interval", "prepare_segment"])
def test_a_close_reports_a_failed_sync_of_background_work(work: str) -> None:
    with pytest.raises(nokv.ReadOnly, match="may not be on the disk"):
        close_after_a_failed_sync(FaultFiles(CrashFiles()), work)


@pytest.mark.parametrize("call", [lambda db: db.put(b"next", b""), nokv.DB.sync, nokv.DB.flush])
def test_a_close_does_not_repeat_an_error_that_the_program_has_seen(call) -> None:
    close_after_a_failed_sync(FaultFiles(CrashFiles()), "sync_interval", call)


@pytest.mark.parametrize("close", [nokv.DB.close, lambda db: db._parts.exit(db)], ids=["close", "exit"])
def test_a_close_syncs_the_log_although_a_flush_has_failed(close) -> None:
    disk = CrashFiles()
    close_after_a_failed_sync(FaultFiles(disk), "flush_soon", close=close)
    with open_db(disk.crash_clone("drop", seed=0)) as after:
        assert b"key" in after


def test_a_directory_that_has_been_removed_closes_without_an_error(tmp_path) -> None:
    with nokv.open(tmp_path / "db", durability="process") as db:
        db.put(b"key", b"value")
        shutil.rmtree(tmp_path / "db")
        db._parts.writer.sync_interval(db)
