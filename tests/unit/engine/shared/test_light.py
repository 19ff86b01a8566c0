"""A member that only reads and writes a little has no thread and starts no process. A helper comes and goes cleanly."""

import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

import nokv
from nokv.engine.shared import log as shared_log
from nokv.engine.shared import reader as shared_reader
from nokv.engine.shared import writer
from nokv.engine.shared.folder import Word
from nokv.env.files import MappedLogFile
from tests.support.waiting import until
from tests.unit.engine.shared.processes import ENVIRONMENT, SMALL, has_ended, needs_proc

pytestmark = pytest.mark.e2e

SHORT_PROGRAM = """
import os, sys
def refuse(event, _):
    if event in ("subprocess.Popen", "os.fork", "os.posix_spawn", "socket.__new__", "_thread.start_new_thread"):
        os._exit(3)
sys.addaudithook(refuse)
before = set(sys.modules)
from nokv.env.platform import LINUX
from nokv.compat.diskcache import Cache
with Cache(sys.argv[1]) as cache:
    cache["runs"] = cache.get("runs", 0) + 1
    threads = os.listdir("/proc/self/task") if LINUX else sys._current_frames()
    print(cache["runs"], len(threads), *set(sys.modules) - before)
"""
UNNEEDED = {"socket", "subprocess", "hashlib", "pickle", "logging", "random", "nokv.engine.shared.maintainer"}
UNNEEDED |= {"dataclasses", "inspect"}
UNNEEDED |= {"nokv.engine.background.compactor", "nokv.engine.sst.external", "nokv.engine.tree.verify"}


@pytest.mark.long(ci=True)
def test_a_short_program_needs_no_process_no_thread_and_few_modules(memory_path):
    """A member starts a helper if its own syncs take long, as they do on a disk that other tests use."""
    path = memory_path / "data"
    for run in (1, 2):
        words = subprocess.check_output([sys.executable, "-c", SHORT_PROGRAM, path], env=ENVIRONMENT, text=True).split()
        assert words[:2] == [str(run), "1"] and not UNNEEDED & set(words)


def test_without_a_maintainer_each_write_is_synced_and_marked(join, path, monkeypatch):
    monkeypatch.setattr(writer, "OWN_SYNCS_S", 3600)
    db, other, synced, real = join(helper=True), join(helper=True, durability="process"), [], MappedLogFile.sync
    monkeypatch.setattr(MappedLogFile, "sync", lambda file, *part: (real(file, *part), synced.append(file.path)))
    for number in range(3):
        db.put(b"%d" % number, b"")
        other.put(b"other", b"")
    assert len(synced) == 3 and not db._page.has_maintainer()
    db.close(), other.close()
    segment = next(path.glob("wal/*.wal")).stat()
    assert len(join(helper=True)) == 4
    assert os.path.samestat(segment, next(path.glob("wal/*.wal")).stat())  # a segment without the mark is copied


def test_a_failed_sync_without_a_maintainer_ends_the_writes(join, monkeypatch):
    db = join(helper=True)
    with monkeypatch.context() as patch:
        patch.setattr(MappedLogFile, "sync", lambda *_: os.fsync(1 << 20))
        db.put(b"a", b"1")
    with pytest.raises(nokv.ReadOnly):
        db.put(b"b", b"1")


def test_many_writes_start_a_helper_and_replace_one_that_was_killed(join):
    threads, db = threading.active_count(), join(helper=True)
    for term in (1, 2):
        until(lambda term=term: db.put(b"a", b"1") or (db._page[Word.TERM] == term and db._page.has_maintainer()))
        with db._page:
            os.kill(db._page[Word.MAINTAINER], signal.SIGKILL)
    assert threading.active_count() <= threads


@pytest.mark.long(ci=True)
def test_the_first_member_recovers_what_killed_processes_left(start, join):
    for number in range(2):
        other = start(helper=True, durability="process")
        other.run(f"db[b'{number}'] = b''")
        other.kill()
    db = join(helper=True)
    assert list(db) == [b"0", b"1"] and not db._page[Word.MAINTAINER]


@needs_proc
def test_a_member_that_maps_much_lets_go_of_removed_files(start, join, path, monkeypatch):
    monkeypatch.setattr(shared_reader, "UNMAP_S", 0)
    monkeypatch.setattr(shared_reader, "WATCHED_BYTES", 1)
    maintainer, db = start(**SMALL), join(helper=True)
    maintainer.run("db.put(b'a', b'1'); db.flush()")
    assert db[b"a"] == b"1"
    maintainer.run("db.put(b'a', b'2'); db.compact()")
    until(
        lambda: (
            not any(
                str(path) in line and "(deleted)" in line for line in Path("/proc/self/maps").read_text().split("\n")
            )
        )
    )


@pytest.mark.long(ci=True)
def test_a_helper_ends_on_sigterm_and_so_does_one_that_the_stopping_service_starts(start, join):
    stopping, db = start(helper=True), join(helper=True)
    ask = "db[b'a'] = b'1'; answer = db.stats()['shared']['holder_pid']"
    os.kill(first := stopping.run(ask), signal.SIGTERM)
    until(lambda: has_ended(first))
    db.sync()
    assert not db._page.has_maintainer()
    second = stopping.run(ask)
    stopping.kill()
    until(lambda: has_ended(second))
    db.put(b"b", b"2", sync=True)
    assert list(db) == [b"a", b"b"]


def log_bytes(path):
    return sum(file.stat().st_size for file in path.glob("wal/*.wal"))


def test_members_add_small_segments_themselves_until_the_log_is_long(join, path):
    db, other = join(helper=True, durability="process"), join(helper=True, durability="process")
    for number in range(12):
        (db, other)[number % 2].put(b"%d" % number, bytes(300_000))
        assert len(db) == len(other) == number + 1 and log_bytes(path) < 3 * 300_000 * (number + 2)
    db.close(), other.close()
    db = join(helper=True, durability="process")
    assert len(db) == 12 and not db._page[Word.MAINTAINER]
    for number in range(12, 60):
        db.put(b"%d" % number, bytes(300_000))
    assert db._page.has_maintainer() and len(db) == 60


@pytest.mark.long(ci=True)
def test_processes_that_add_segments_at_once_lose_no_write(start, join):
    others = [start(helper=True, durability="process") for _ in range(3)]
    write = "for n in range(8): db.put(b'%d-%%d' %% n, bytes(150_000)); assert db[b'%d-0']"
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda number: others[number].run(write % (number, number)), range(3)))
    for other in others:
        other.kill()
    assert len(join(helper=True)) == 24


def test_segments_follow_the_rate_of_writes(join, monkeypatch):
    clock = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr(shared_log, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    db, capacities = join(durability="process", wal_segment_bytes=2 << 20), []
    for pause_s, writes in ((1, 100), (0, 1000), (1, 700)):
        for _ in range(writes):
            clock.now_s += pause_s
            db.put(b"key", bytes(10_000))
        capacities.append(db._page[Word.CAPACITY])
    assert capacities == [256 << 10, 2 << 20, 256 << 10]


def test_a_helper_whose_socket_is_removed_is_replaced(join, path):
    db = join(helper=True)
    db.flush()
    (path / "shared" / "socket").unlink()
    assert db.stats()["shared"]["takeovers"] == 1


AS_PROCESS_1 = """
import ctypes, os, subprocess, sys, nokv
ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER: orphans come to us, as they do to process 1
own = subprocess.Popen(["false"])
for _ in range(2):
    with nokv.open(sys.argv[1], shared=True) as db:
        db.flush()
assert own.wait() == 1
try:
    sys.exit(f"a child is left: {os.waitpid(-1, os.WNOHANG)}")
except ChildProcessError:
    pass
"""


@needs_proc
def test_process_1_collects_its_helpers_and_no_other_child(path):
    subprocess.run([sys.executable, "-c", AS_PROCESS_1, path], env=ENVIRONMENT, check=True)
