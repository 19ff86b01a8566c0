"""With a helper process, no member depends on another, and the cost of a read depends only on the data
that it reads.
"""

# ruff: noqa: S301
import contextlib
import json
import multiprocessing
import operator
import os
import pickle
import shutil
import signal
import subprocess
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pytest

import nokv
from nokv.engine.options import make_options
from nokv.engine.shared import folder, launch, tail
from nokv.engine.shared.maintainer import Setup
from nokv.engine.tree import ingest
from nokv.env.clock import SystemClock
from nokv.env.files import OsFiles
from tests.support.fakes.clock import FakeClock
from tests.support.waiting import until
from tests.unit.engine.shared.processes import ENVIRONMENT, SMALL, needs_proc

pytestmark = pytest.mark.e2e


def helper_of(db):
    return db.stats()["shared"]["holder_pid"]


def switches(pid):
    lines = (line for task in Path(f"/proc/{pid}/task").iterdir() for line in (task / "status").read_text().split("\n"))
    return sum(int(line.split()[1]) for line in lines if "ctxt_switches" in line)


def test_a_stopped_first_member_and_a_stopped_helper_hold_up_nobody(start, join, path):
    first, db = start(helper=True, **SMALL), join(helper=True)
    assert helper_of(db) not in (first.pid, os.getpid())
    first.stop()
    for n in range(1000):
        db.put(b"%d" % n, bytes(1000))
    db.compact()
    helper = helper_of(db)
    with db._page:
        os.kill(helper, signal.SIGSTOP)
    db.flush()
    first.kill()
    db.close()
    assert not (path / "shared").exists()
    with nokv.open(path) as alone:
        assert len(alone) == 1000


@needs_proc
def test_idle_processes_sleep_and_the_helper_ends_with_the_last_member(start, path):
    member = start(helper=True)
    helper = member.run("db[b'a'] = b'1'; answer = db.stats()['shared']['holder_pid']; db[b'a']")
    first_seen = {}

    def asleep():
        since = first_seen.setdefault(switches(helper) + switches(member.pid), time.monotonic())
        return time.monotonic() - since > 0.3  # three of the intervals at which a busy process wakes up

    until(asleep, retry_on=(FileNotFoundError, ProcessLookupError))  # a thread has ended while it was counted
    until(lambda: len(os.listdir(f"/proc/{member.pid}/task")) == 1)
    member.kill()
    with nokv.open(path) as alone:
        assert dict(alone) == {b"a": b"1"}


def test_an_error_of_the_helpers_open_is_raised(join, path):
    join().close()
    (path / "CURRENT").write_bytes(b"12345678")
    with pytest.raises(nokv.Corruption):
        join(helper=True)
    assert not (path / "shared").exists()


def test_without_an_interpreter_a_member_is_the_maintainer(join, monkeypatch):
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    with pytest.warns(RuntimeWarning, match="no helper process"):
        assert helper_of(join(helper=True)) == os.getpid()


def test_a_checkpoint_survives_a_compaction_of_its_tables(join, tmp_path):
    db = join()
    db.put_many({b"a": b"1", b"large": bytes(100_000)})
    with db._flushed() as versions:
        db.clear()
        db.compact()
        ingest.link_tables(versions, str(tmp_path / "linked"))
    assert len(os.listdir(tmp_path / "linked")) == 2


def test_shared_and_read_only_handles_are_pickled(join, path):
    db = join()
    with pickle.loads(pickle.dumps(db)) as copy:
        copy[b"a"] = b"1"
    with nokv.open(path, read_only=True) as reader, pickle.loads(pickle.dumps(reader)) as copy:
        assert dict(copy) == dict(db) == {b"a": b"1"}
        with pytest.raises(nokv.ReadOnly):
            copy[b"b"] = b""


def test_families_and_typed_views_are_pickled(join, path):
    jobs = join(families=["jobs"]).family("jobs").typed(key=str, value=json)
    pickle.loads(pickle.dumps(jobs))["a"] = [1]
    with nokv.open(path, read_only=True) as reader:
        assert dict(pickle.loads(pickle.dumps(reader.family("jobs")))) == {b"a": b"[1]"}


def test_a_daemon_without_standard_streams_starts_a_helper(path):
    program = "import nokv, os, sys; os.closerange(0, 3); nokv.open(sys.argv[1], shared=True).flush()"
    subprocess.run([sys.executable, "-W", "error", "-c", program, path], env=ENVIRONMENT, check=True)


@pytest.mark.long(ci=True)
def test_handles_reach_spawned_workers(join, path, tmp_path):
    db, spawn = join(helper=True), multiprocessing.get_context("spawn")
    keys = [b"%d" % n for n in range(8)]
    with ProcessPoolExecutor(2, spawn) as pool, nokv.Cache(tmp_path / "cache") as cache:
        list(pool.map(operator.setitem, [db] * 8, keys, keys))
        with nokv.open(path, read_only=True) as reader:
            assert list(pool.map(operator.getitem, [reader] * 8, keys)) == keys
        assert sorted(pool.map(cache.incr, ["n"] * 8)) == list(range(1, 9))
    process = spawn.Process(target=operator.delitem, args=(db, b"0"))
    process.start()
    process.join()
    assert list(db) == keys[1:]


@pytest.mark.long(ci=True)
def test_others_keep_writing_while_the_first_member_is_stopped_for_a_minute(start, join):
    """The minute is twice the time after which a call that waits for another process raises Busy."""
    first, db = start(helper=True, **SMALL), join(helper=True, **SMALL)
    first.run("db[b'first'] = b'1'; snapshot = db.snapshot(); txn = db.transaction(); txn.get(b'n')")
    first.stop()
    end, rounds = time.monotonic() + 60, 0
    while time.monotonic() < end:
        rounds += 1
        db.put_many((b"%d" % n, bytes(1000)) for n in range(100))
        db.run(lambda txn: txn.put(b"n", b"%d" % (int(txn.get(b"n", b"0")) + 1)), sync=True)
    stats = db.stats()
    assert stats["shared"]["takeovers"] == 0 and stats["flush"]["count"] >= rounds // 4
    first.process.send_signal(signal.SIGCONT)
    assert first.run("answer = int(db[b'n']), list(snapshot)") == (rounds, [b"first"])


def test_a_helper_that_starts_after_the_last_member_died_touches_nothing(start, path):
    start().kill()
    files = OsFiles().hold(str(path))
    setup = Setup(str(path), files, SystemClock(), *make_options({}))
    (path / "LOCK").unlink()
    before = {name: name.stat().st_mtime_ns for name in path.rglob("*") if name.name != "board"}
    with pytest.raises(nokv.Closed):
        launch.start_helper(setup)
    assert {name: name.stat().st_mtime_ns for name in path.rglob("*") if name.name != "board"} == before
    shutil.rmtree(path / "shared")
    with pytest.raises(nokv.NoKVError):
        launch.start_helper(setup)
    assert not (path / "shared").exists() and not (path / "LOCK").exists()
    files.let_go()


def test_processes_with_another_control_page_are_not_joined_but_their_directory_opens_after_them(start, join, path):
    old = start()
    old.run("db[b'old'] = b'1'; db.sync()")
    with (path / "shared" / "board").open("r+b", buffering=0) as page:
        page.write(folder._header(1))
    with pytest.raises(nokv.NotSupported, match=r"cannot run beside this one[^$]*close the directory in all processes"):
        join()
    old.kill()
    assert join()[b"old"] == b"1"


def test_readers_copy_neither_large_records_nor_the_log_after_a_compaction(join, monkeypatch):
    monkeypatch.setattr(tail, "LARGE_RECORD_BYTES", 0)
    # A slow compaction must not make the reader look idle.
    monkeypatch.setattr("nokv.engine.shared.reader.UNMAP_S", 3600)
    writer, db = join(**SMALL), join(**SMALL)
    writer[b"large"] = bytes(1 << 20)
    assert b"small" not in db and not len(db._tail._view.mem)
    before = db._fresh()
    writer.compact()
    assert db._fresh() is before and len(db[b"large"]) == 1 << 20


def test_a_large_record_is_flushed_for_readers_only_once(join, monkeypatch):
    db, requests = join(), []
    db.put(b"large", bytes(10_000))
    db.flush()
    ask, begin = db._ask, tail.Tail.__init__

    def with_small_limit(new_tail, *arguments):
        begin(new_tail, *arguments)
        new_tail.record_bytes_max = 1000

    monkeypatch.setattr(tail.Tail, "__init__", with_small_limit)
    monkeypatch.setattr(db, "_ask", lambda *request: requests.append(request) or ask(*request))
    for n in range(5):
        db.put(b"step", b"%d" % n)
        assert db.get(b"step") == b"%d" % n
    assert not requests


def test_old_snapshots_keep_their_data_in_files(join, monkeypatch):
    monkeypatch.setattr(tail, "RETIRED_BUFFERS_MAX", 0)
    db, snapshots = join(), []
    for n in range(4):
        for step in (b"x", b"y"):
            db.delete_range(prefix=b"r" + step)
            db.put_many({b"r" + step + b"%d" % n: b"", b"a": step * n, b"%d" % n: step})
            db.delete(b"%d" % (n - 1))
            snapshots.append((db.snapshot(), dict(db)))
        db.compact()
    assert len(db) == 4 and not any(len(each._view.mem) for each in db._tails.live)
    for snapshot, seen in snapshots:
        assert dict(snapshot.scan()) == seen and all(snapshot.get(key) == seen.get(key) for key in (b"a", b"0", b"rx0"))


AS_USER = """
import os, sys, nokv
from nokv.engine.shared import asking, helper, maintainer, opening  # these users may not be able to read Python's files
os.setgroups([4000]); os.setgid(int(sys.argv[1])); os.setuid(int(sys.argv[1]))
with nokv.open("data", shared=True) as db:
    db.put(sys.argv[1].encode(), bytes(1 << 20))
    db.flush()
    print(len(db), flush=True)
    sys.stdin.read()
"""


@pytest.mark.long
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_users_of_one_group_share_a_directory(shared_path):
    (shared_path / "data").mkdir()
    os.chown(shared_path / "data", 0, 4000)
    (shared_path / "data").chmod(0o770)
    with contextlib.ExitStack() as stack:
        users = []
        for number in (1, 2):
            line = [sys.executable, "-c", AS_USER, str(4000 + number)]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            users.append(stack.enter_context(subprocess.Popen(line, cwd=shared_path, env=ENVIRONMENT, **pipes)))
            assert users[-1].stdout.readline() == b"%d\n" % number
    assert [user.returncode for user in users] == [0, 0] and not (shared_path / "data" / "shared").exists()


def test_a_transaction_keeps_its_snapshot_when_it_leaves_the_compiled_path(join, monkeypatch):
    monkeypatch.setattr(tail, "RETIRED_BUFFERS_MAX", 0)
    clock = FakeClock()
    db = join(clock=clock, families=["jobs"])
    db.family("jobs")[b"j"] = b"old"
    db.put(b"a", b"old", ttl_ms=1000)
    txn = db.transaction()
    assert txn.get(b"a") == b"old"
    clock.advance_ms(2000)
    db.drop_family("jobs")
    db.family("others", create=True)[b"j"] = db[b"b"] = b"new"
    db.compact()
    assert list(db) == [b"b"] and txn.get(b"a") == b"old"
    assert list(txn.scan()) == [(b"a", b"old")] and txn.get(b"j", family="others") is None
    txn.rollback()
    db.transaction().get(b"b")  # dropped without a rollback
    assert db.stats()["entries"]["snapshots"] == 0


FILLS_WITH_A_POOL = """
import multiprocessing, nokv

db, cache = nokv.open("data", shared=True), nokv.Cache("data")

def store(number):
    db[b"%d" % number] = b"%d" % cache.incr("stored")

if __name__ == "__main__":
    pool = multiprocessing.get_context("forkserver").Pool(1)
    pool.map(store, range(3))
    pool.close(), pool.join(), db.close(), cache.close()
    with nokv.open("data") as alone:
        print(len(alone))
"""


def test_a_fork_server_that_has_imported_the_script_does_not_keep_its_directory(tmp_path):
    (tmp_path / "fill.py").write_text(FILLS_WITH_A_POOL)
    assert subprocess.check_output([sys.executable, "fill.py"], cwd=tmp_path, env=ENVIRONMENT) == b"3\n"
