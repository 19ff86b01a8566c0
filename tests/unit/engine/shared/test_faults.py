"""Processes of a shared directory that die, stop, fork or are interrupted, and outside changes to the directory."""

import contextlib
import mmap
import os
import random
import shutil
import signal
import struct
import subprocess
import sys
from pathlib import Path

import pytest

import nokv
from nokv.engine.shared import folder
from nokv.engine.shared import reader as shared_reader
from nokv.engine.shared.folder import Word
from nokv.env.files import MappedLogFile
from tests.counts import count
from tests.support.waiting import until
from tests.unit.engine.shared.processes import ENVIRONMENT, SMALL, both_maintainers, needs_proc

WORKER = """
import itertools, mmap, struct
with open({acks!r}, "r+b") as file:
    acks = memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")
def step(txn):
    txn.put(b"total", b"%d" % (int(txn.get(b"total", b"0")) + 1))
    txn.put(b"row:{me}:%08d" % n, bytes(200))
for n in itertools.count(1):
    db.run(step, sync=n % 100 == 0)
    db.put(b"filler:%d" % (n % 50), os.urandom(n % 3000))
    acks[{me}] = n
"""


@pytest.mark.long(ci=True)
@pytest.mark.counted
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("helper", [True, False])
def test_kills_lose_nothing_and_repeat_nothing(start, path, tmp_path, helper):
    kills, rng = count(6, 100, 1000), random.Random(1)
    (tmp_path / "acks").write_bytes(bytes(8 * (kills + 3)))
    with (tmp_path / "acks").open("r+b") as file:
        acks = memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")
    running = {}
    for me in range(kills + 3):
        worker = start(**SMALL, helper=helper)
        maintainer = worker.run("answer = db.stats()['shared']['holder_pid']")
        worker.begin(WORKER.format(acks=str(tmp_path / "acks"), me=me))
        running[worker.pid] = worker
        until(lambda me=me: acks[me] > 50)
        assert all(each.process.poll() is None for each in running.values())
        if len(running) > 3:
            if helper and me % 3:
                os.kill(maintainer, signal.SIGKILL)
            running.pop(maintainer if me % 3 and not helper else rng.choice(list(running))).kill()
    for worker in running.values():
        worker.kill()
    with nokv.open(path) as db:
        assert int(db[b"total"]) == db.count(prefix=b"row:")
        for me, acknowledged in enumerate(acks):
            assert db.count(prefix=b"row:%d:" % me) - acknowledged in (0, 1)
        db.check()
    assert nokv.destroy(path) == ()


HALF_A_WRITE = """
from nokv.engine.shared.folder import Word
db.put(b"before", b"1")
batch, page, writer = nokv.WriteBatch(), db._page, db._writer
batch.put(b"doubtful", b"x" * 5000)
with page:
    page.recover_end(writer)
    at = writer.append(1, batch.payload(page[Word.SEQUENCE] + 1))
    page[Word.PENDING] = writer.end
    if not {whole}:
        writer.file.write(at, bytes(16))
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.sample(1)
@pytest.mark.parametrize("holds", [False, True])
@pytest.mark.parametrize("whole", [False, True])
@both_maintainers
def test_a_writer_dies_with_the_lock(start, join, path, whole, holds):
    if not holds:
        join()
    victim, db = start(), join()
    victim.begin(HALF_A_WRITE.format(whole=whole))
    assert victim.process.wait() == -signal.SIGKILL
    db.put(b"after", b"2", sync=True)
    expected = [b"after", b"before", b"doubtful"][: 2 + whole]
    with nokv.open(path, read_only=True) as reader:
        assert list(db) == list(reader) == expected
    for segment in (path / "wal").glob("*.wal"):  # a writer erases the torn record; a new maintainer leaves its segment
        with contextlib.suppress(FileNotFoundError):  # a new maintainer has flushed it
            data = segment.read_bytes()
            assert whole or b"after" not in data or b"x" * 100 not in data
    db.flush()
    assert list(db) == expected


def die_inside_a_record(victim):
    victim.begin(HALF_A_WRITE.format(whole=False))
    assert victim.process.wait() == -signal.SIGKILL


def test_a_power_loss_after_a_writer_died_inside_a_record(start, join, path, tmp_path, monkeypatch):
    """The partial record reaches the disk. Later records overwrite it, but one of their sectors is lost."""
    db = join(durability="process", sync_interval_ms=3_600_000)
    db.put(b"synced", b"1", sync=True)
    die_inside_a_record(start(durability="process"))
    segment, sector = Path(db._writer.file.path), (db._page[Word.END] // 512 + 3) * 512
    on_disk, real = [segment.read_bytes()], MappedLogFile.sync
    assert on_disk[0][sector:][:512] == b"x" * 512
    with monkeypatch.context() as patch:
        patch.setattr(MappedLogFile, "sync", lambda *call: (real(*call), on_disk.append(segment.read_bytes())))
        for n in range(50):
            db.put(b"later:%02d" % n, b"y" * 100)
    copy = shutil.copytree(path, tmp_path / "copy", ignore=shutil.ignore_patterns("socket"))
    with (copy / "wal" / segment.name).open("r+b") as file:
        os.pwrite(file.fileno(), on_disk[-1][sector:][:512], sector)
    with nokv.open(copy) as recovered:
        kept = recovered.count(prefix=b"later:")
        assert 0 < kept < 50 and list(recovered) == [b"before", *(b"later:%02d" % n for n in range(kept)), b"synced"]


def test_nothing_is_written_over_half_a_record_that_may_be_on_the_disk(start, join, monkeypatch):
    db = join(durability="process", sync_interval_ms=3_600_000)
    db.put(b"synced", b"1", sync=True)
    die_inside_a_record(start(durability="process"))
    with monkeypatch.context() as patch:
        patch.setattr(MappedLogFile, "sync", lambda *_: os.fsync(1 << 20))
        with pytest.raises(nokv.ReadOnly, match="sync failed"):
            db.put(b"after", b"2")
    assert list(db) == [b"before", b"synced"]


def test_a_failed_sync_is_reported_once_to_each_member_that_has_written(join, monkeypatch):
    syncs, writes, closes, reads = (join(durability="process") for _ in range(4))
    for db in (writes, closes, syncs):
        db.put(b"key", b"value")
    with monkeypatch.context() as patch, pytest.raises(nokv.ReadOnly):
        patch.setattr(MappedLogFile, "sync", lambda *_: os.fsync(1 << 20))
        syncs.sync()
    with pytest.raises(nokv.ReadOnly):
        writes.put(b"next", b"")
    with pytest.raises(nokv.ReadOnly, match="may not be on the disk"):
        closes.close()
    for db in (closes, reads, writes, syncs):
        db.close()


@pytest.mark.parametrize("later", [None, ("put", b"", b""), ("delete", b"key"), ("delete_range", b"a", b"z")])
def test_a_failed_sync_is_not_reported_to_a_member_that_has_synced_all_its_writes(join, monkeypatch, later):
    fails, syncs, always_syncs = (join(durability=durability) for durability in ("process", "process", "sync"))
    for db in (always_syncs, syncs):
        db.put(b"key", b"value")
    syncs.sync()
    if later:
        getattr(syncs, later[0])(*later[1:])
    with monkeypatch.context() as patch, pytest.raises(nokv.ReadOnly):
        patch.setattr(MappedLogFile, "sync", lambda *_: os.fsync(1 << 20))  # This fails with a real OSError.
        fails.put(b"key", b"other", sync=True)
    always_syncs.close()
    with pytest.raises(nokv.ReadOnly, match="may not be on the disk") if later else contextlib.nullcontext():
        syncs.close()


def test_a_member_takes_over_after_the_next_write(start, join):
    maintainer, db = start(), join()
    maintainer.run("db.put(b'a', b'1')")
    maintainer.kill()
    db.put(b"b", b"2")
    until(lambda: db._page[Word.MAINTAINER] == os.getpid())
    assert db.stats()["shared"]["is_holder"] and db[b"a"] == b"1"


def test_a_stopped_maintainer_is_missed_only_when_the_segment_is_full(start, join):
    maintainer, db = start(), join()
    db.sync()
    with db._page:
        maintainer.stop()
    db._page.timeout_s = 0.3
    db.put(b"a", b"1", sync=True)
    assert join().pop(b"a") == b"1"
    with pytest.raises(nokv.Busy, match=f"process {maintainer.pid} holds it"):
        db.put(b"large", bytes(1 << 20))
    db._page.timeout_s = 30
    maintainer.process.send_signal(signal.SIGCONT)
    db.flush()
    assert b"large" not in db
    db.put(b"large", bytes(1 << 20))


@pytest.mark.parametrize("call", ["put", "flush"])
def test_a_removed_newest_segment_is_reported_and_no_write_is_undone(path, call):
    db = nokv.open(path, shared=True, durability="process")
    db.put(b"key", b"old")
    db.put(b"filler", bytes(300_000))  # this needs a second segment
    db.put(b"key", b"new")
    assert db[b"key"] == b"new"
    max(path.glob("wal/*.wal")).unlink()
    with pytest.raises(nokv.Corruption, match="segment 2 has been removed"):
        db.put(b"more", bytes(3 << 20)) if call == "put" else db.flush()
    assert db[b"key"] == b"new"
    with contextlib.suppress(nokv.ReadOnly):
        db.close()


def test_a_member_that_stops_with_the_lock_is_named(start, join):
    db, other = join(), start()
    db.put(b"a", b"1")
    other.begin("db.write_if(nokv.WriteBatch(), lambda: os.kill(os.getpid(), signal.SIGSTOP))")
    other.wait_until_stopped()
    db._page.timeout_s = db._member.maintainer._page.timeout_s = 0.1
    with pytest.raises(nokv.Busy, match=f"process {other.pid} has stopped"):
        db.put(b"b", b"2")
    assert dict(db) == {b"a": b"1"}
    with pytest.raises(nokv.ReadOnly):
        db.close()  # It cannot sync, and must not wait forever.
    other.process.send_signal(signal.SIGCONT)
    other.answer()
    assert other.run("db.flush(); answer = dict(db)") == {b"a": b"1"}


@both_maintainers
def test_a_request_does_not_wait_for_ever_behind_a_stopped_member(start, join):
    join()
    db, other = join(), start()
    other.begin("db.write_if(nokv.WriteBatch(), lambda: os.kill(os.getpid(), signal.SIGSTOP))")
    other.wait_until_stopped()
    db._page.timeout_s = 0.5
    with pytest.raises(nokv.Busy, match=f"process {other.pid} has stopped"):
        db.flush()


def test_a_request_that_must_not_be_repeated_is_not(start, join):
    maintainer, db = start(), join()
    maintainer.run("db._member.maintainer.on_drop_family = lambda _: os.kill(os.getpid(), signal.SIGKILL)")
    db.family("jobs", create=True)
    with pytest.raises(nokv.Indeterminate):
        db.drop_family("jobs")
    db.drop_family("jobs")


@both_maintainers
def test_a_child_outlives_the_maintainer_that_forked_it(start, join):
    maintainer = start()
    maintainer.run("db.put(b'parent', b'1'); jobs = db.family('jobs', create=True); before = db.snapshot()")
    maintainer.run("if os.fork(): os.kill(os.getpid(), signal.SIGKILL)")  # the child goes on reading our lines
    maintainer.process.wait()
    with join() as db:  # the child has inherited no lock
        db.put(b"between", b"2")
        db.flush()
    found = maintainer.run("jobs.put(b'child', b'3'); answer = list(db), list(before)")
    assert found == ([b"between", b"parent"], [b"parent"])
    assert join().family("jobs")[b"child"] == b"3"


@needs_proc
def test_a_child_does_not_keep_the_tables_of_its_parent(start, join):
    maintainer = start()
    maintainer.run("nokv.engine.shared.reader.UNMAP_S = 0; db.put(b'a', b'1'); db.flush()")
    until(lambda: maintainer.run("answer = not db._tails.is_outdated(db._page)"))  # its thread has seen the new table
    child = "os.fork() or os._exit('.sst' in open('/proc/self/maps').read()); answer = os.wait()[1]"
    until(lambda: maintainer.run(child) == 0)  # a thread that is using the tables at the fork keeps them in that child


def test_a_maintainer_that_gets_no_threads_still_answers(start, join):
    maintainer, db = start(), join()
    maintainer.run("import threading\ndef refuse(_): raise RuntimeError\nthreading.Thread.start = refuse")
    db.put(b"large", bytes(1 << 20), sync=True)
    assert db.stats()["shared"]["holder_pid"] == maintainer.pid


def test_writes_go_on_when_a_full_disk_has_room_again(start, join):
    maintainer, db = start(), join()
    maintainer.run("import resource; resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 19, -1))")
    with pytest.raises(nokv.ReadOnly, match="no new WAL segment"):
        db.put(b"large", bytes(1 << 20))
    maintainer.run("resource.setrlimit(resource.RLIMIT_FSIZE, (-1, -1))")
    db.put(b"later", bytes(1 << 20))
    assert list(db) == [b"later"]


INTERRUPTED = """
import random
armed = False
def interrupt(*_):
    if armed:
        raise KeyboardInterrupt
def step(txn):
    n = int(txn.get(b"a", b"0")) + 1
    txn.put_many({b"a": b"%d" % n, b"b": b"%d" % n, b"%d" % (n % 99): bytes(2000)})
signal.signal(signal.SIGALRM, interrupt)
for _ in range(300):
    try:
        try:
            armed = True
            signal.setitimer(signal.ITIMER_REAL, random.uniform(1e-5, 3e-3), 0.05)
            while True:
                db.run(step)
                db.write_if(nokv.WriteBatch(), lambda: db.get(b"a"))
        finally:
            armed = False
    except KeyboardInterrupt:
        assert db.get(b"a") == db.get(b"b")
answer = db[b"a"]
"""


@both_maintainers
def test_ctrl_c_at_any_moment_leaves_the_handle_usable(start, join):
    other, db = start(**SMALL), join()
    last = other.run(INTERRUPTED)
    db.put(b"c", b"", sync=True)
    assert db[b"a"] == db[b"b"] == last


def test_writes_are_synced_as_their_own_process_asked(join, monkeypatch):
    maintainer, db = join(durability="process"), join()
    db.put(b"a", b"1", sync=True)
    db.put(b"b", b"1")
    end = db._writer.end
    until(lambda: maintainer._member.maintainer._wal.active.synced >= end)
    synced, real = [], MappedLogFile.sync
    monkeypatch.setattr(MappedLogFile, "sync", lambda file, *part: (real(file, *part), synced.append(file.path)))
    maintainer.put(b"c", b"1")
    old = maintainer._writer.file.path
    maintainer.put(b"large", bytes(1 << 20), sync=True)
    assert old in synced and maintainer._writer.file.path in synced[synced.index(old) :]


def test_a_sync_beside_a_maintainer_that_closes(join, monkeypatch):
    monkeypatch.setattr("nokv.engine.shared.member.WATCH_S", 5)
    maintainer, db = join(), join()
    db.put(b"a", bytes(1 << 20), sync=True)
    maintainer.close()  # it removes the segment that `db` has mapped
    db.sync()


def test_a_failed_sync_ends_the_writes_of_all(join, monkeypatch):
    maintainer, db = join(durability="process"), join(durability="process")
    db.put(b"a", b"1", sync=True)
    with monkeypatch.context() as patch:
        patch.setattr(MappedLogFile, "sync", lambda *_: os.fsync(1 << 20))
        with pytest.raises(nokv.ReadOnly):
            db.sync()
    for write in (db.sync, lambda: db.put(b"b", b""), lambda: maintainer.put(b"b", b"")):
        with pytest.raises(nokv.ReadOnly):
            write()
    assert list(db) == [b"a"]


@needs_proc
def test_an_idle_member_lets_go_of_removed_files(start, join, path, monkeypatch):
    monkeypatch.setattr(shared_reader, "UNMAP_S", 0)
    maintainer, db = start(**SMALL), join()
    maintainer.run("db.put(b'a', b'1'); db.flush()")
    db.put(b"b", db[b"a"])
    maintainer.run("db.put(b'c', bytes(1 << 20)); db.compact()")

    def removed():
        with open("/proc/self/maps") as maps:
            return [line for line in maps if str(path) in line and "(deleted)" in line]

    until(lambda: not removed())
    assert len(db) == 3


@both_maintainers
def test_shared_and_unshared_keep_each_other_out(join, path, monkeypatch):
    monkeypatch.setattr(folder, "DYING_S", 0.05)
    with nokv.open(path):
        with pytest.raises(nokv.Locked, match="every process must open it with shared=True"):
            join()
        assert not (path / "shared").exists()
    maintainer, db = join(), join()
    maintainer.close()
    with pytest.raises(nokv.Locked, match="open it with shared=True here, too"):
        nokv.open(path)
    for command in (nokv.check, nokv.repair, nokv.destroy):
        with pytest.raises(nokv.Locked):
            command(path)
    (path / "LOCK").unlink()
    with pytest.raises(nokv.Locked):
        nokv.open(path)
    with join() as writer:  # Its close may need the maintainer's socket, which is removed below.
        writer.put(b"a", b"1")
    db.flush()
    shutil.rmtree(path / "shared")  # A second control page would let two processes append at the same offset.
    with pytest.raises(nokv.Locked):
        join()
    with pytest.raises(nokv.ReadOnly, match="removed while it was open"):
        db.flush()


def test_a_long_path_that_is_moved_and_copied(tmp_path, monkeypatch):
    deep = tmp_path / ("x" * 200) / ("ü" * 100)
    deep.mkdir(parents=True)
    monkeypatch.chdir(deep)
    with nokv.open("data", shared=True) as one, nokv.open("data", shared=True) as two:
        monkeypatch.chdir(tmp_path)
        (deep / "data").rename("moved")
        one.close()
        two.put(b"a", b"1", sync=True)
        subprocess.run(["cp", "-al", "moved", "copy"], check=True)
        with nokv.open("moved", shared=True) as three, nokv.open("copy", shared=True) as copy:
            copy.put(b"b", b"2")
            assert list(three) == [b"a"] and list(copy) == [b"a", b"b"]


def test_a_dropped_handle_leaves(path):
    nokv.open(path, shared=True).put(b"a", b"1")
    until(lambda: not (path / "shared").exists())


def test_a_damaged_directory_is_reported_and_given_back(join, path):
    with pytest.raises(nokv.NotFound):
        join(create=False)
    join().close()
    (path / "CURRENT").write_bytes(struct.pack("<Q", 7))
    with pytest.raises(nokv.Corruption):
        join()
    assert not (path / "shared").exists()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_no_other_user_gets_in(shared_path):
    # The first open imports the modules, which the other user may not be allowed to read.
    program = "import nokv, os; nokv.open('.', shared=True).close(); os.setuid(65534); nokv.open('.', shared=True)"
    with nokv.open(shared_path, shared=True):
        shared_path.chmod(0o777)
        assert (shared_path / "shared").stat().st_mode & 0o777 == 0o700
        done = subprocess.run([sys.executable, "-c", program], cwd=shared_path, env=ENVIRONMENT, capture_output=True)
    assert b"Locked: . is shared by processes of another user" in done.stderr
