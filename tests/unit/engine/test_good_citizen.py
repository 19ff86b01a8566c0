"""The engine inside a program and on a machine: exit, finalizers, signal handlers, permissions, and disk space."""

import gc
import os
import stat
import subprocess
import sys
import threading
import time
import weakref

import pytest

import nokv
from nokv.engine.opening import open_frozen
from tests.support.umask import umask_of

PROGRAM = """
import atexit, faulthandler, os, signal, sys
atexit.register(lambda: db.put(b"atexit", b""))
faulthandler.register(signal.SIGINT)
import nokv
db = nokv.open(sys.argv[1], shared=sys.argv[2] == "True")
os.kill(os.getpid(), signal.SIGINT)
class Late:
    def __del__(self, db=db):
        db.put(b"late", bytes(1 << 20))
late = sys.argv[2] == "False" and Late()
"""


@pytest.mark.sample(1)
@pytest.mark.parametrize("shared", [False, True])
def test_late_writes_and_a_signal_handler_of_c_code_are_kept(tmp_path, shared):
    subprocess.run([sys.executable, "-c", PROGRAM, tmp_path, str(shared)], check=True, timeout=120)
    with nokv.open(tmp_path) as db:
        assert list(db) == ([b"atexit"] if shared else [b"atexit", b"late"])


@pytest.mark.long(ci=True)
def test_finalizers_write_wherever_the_collector_runs(tmp_path):
    class Upload:
        def __init__(self, key, remove):
            self.cycle = self
            db.put(key, bytes(2000))
            weakref.finalize(self, remove, key)

    threshold = gc.get_threshold()
    with nokv.open(tmp_path, write_buffer_bytes=200_000, wal_segment_bytes=200_000) as db:
        gc.set_threshold(20, 2)
        try:
            for number in range(2000):
                Upload(b"%d" % number, db.pop if number % 2 else db.delete)
        finally:
            gc.set_threshold(*threshold)
        gc.collect()
        deadline = time.monotonic() + 60  # a background thread may be in the middle of a collection
        while len(db) and time.monotonic() < deadline:
            gc.collect()
        assert len(db) == 0


def write_every_kind_of_file(path, **options):
    with nokv.open(path, **options) as db:
        db.put(b"large", bytes(100_000))
        db.put_many((b"%d" % number, bytes(1000)) for number in range(600))  # fills the first segment of the log
        db.compact()


def modes(path):
    """Return the modes of the files and of the folders below `path`."""
    found = [(each.is_dir(), each.stat().st_mode & 0o777) for each in path.rglob("*")]
    return {mode for is_dir, mode in found if not is_dir}, {mode for is_dir, mode in found if is_dir}


@pytest.mark.sample(4)
@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize(
    ("directory", "umask", "file", "folder"),
    [
        (0o755, 0o077, 0o600, 0o700),
        (0o755, 0o027, 0o640, 0o750),
        (0o755, 0o022, 0o644, 0o755),
        (0o777, 0o077, 0o600, 0o700),  # a container's volume
        (0o1777, 0o077, 0o600, 0o700),
        (0o700, 0, 0o600, 0o700),
        (0o770, 0o077, 0o660, 0o770),  # set up for a group
        (0o2775, 0o077, 0o660, 0o770),
        (0o2775, 0o022, 0o664, 0o775),
    ],
    ids=oct,
)
def test_a_new_database_follows_the_umask(tmp_path, directory, umask, file, folder, shared):
    owner = (65534, 65533) if os.geteuid() == 0 and not directory & stat.S_ISVTX else (os.geteuid(), os.getegid())
    os.chown(tmp_path, *owner)
    tmp_path.chmod(directory)
    with umask_of(umask):
        write_every_kind_of_file(tmp_path, shared=shared)
    assert modes(tmp_path) == ({file}, {folder})
    assert {(each.stat().st_uid, each.stat().st_gid) for each in tmp_path.rglob("*")} == {owner}


@pytest.mark.sample(1)
@pytest.mark.parametrize(("mode", "umask"), [(0o600, 0), (0o660, 0o077), (0o644, 0o077)], ids=oct)
def test_new_files_have_the_mode_of_the_existing_ones(tmp_path, mode, umask):
    path = tmp_path / "db"
    with umask_of(0o022):
        write_every_kind_of_file(path)
        with nokv.open(path) as db:
            exported = db.export_sst(tmp_path / "tables")
    for table in exported:  # They are private, because other users cannot reach the database in `tmp_path`.
        (tmp_path / "tables" / table.name).chmod(0o644)
    (path / "LOCK").unlink()
    for each in path.rglob("*"):
        if each.is_file():
            each.chmod(mode)
    with umask_of(umask):
        write_every_kind_of_file(path)
        with nokv.open(path) as db:
            db.ingest_sst([tmp_path / "tables" / table.name for table in exported])
    assert modes(path)[0] == {mode}
    assert modes(tmp_path / "tables")[0] == {0o644}


@pytest.mark.parametrize("idle", [False, True])
def test_the_space_of_a_deleted_range_comes_back(tmp_path, monkeypatch, idle):
    def size():
        return len(list(tmp_path.glob("*.sst"))), db.table_bytes() < 1_000_000

    monkeypatch.setattr("nokv.engine.background.reclaim.TICK_S", 0.01)
    with nokv.open(tmp_path, durability="process") as db:
        db.put_many((b"%04d" % number, os.urandom(1000)) for number in range(2000))
        db.compact()
        db.delete_range(b"0200", b"1600")
        if not idle:
            db.compact(b"0200", b"1600")
        deadline = time.monotonic() + 60 * idle
        while size() != (1, True) and time.monotonic() < deadline:
            time.sleep(0.01)
        assert size() == (1, True) and len(db) == 600


def test_a_reader_checks_tables_that_the_writer_has_compacted_away(tmp_path):
    with nokv.open(tmp_path) as db:
        db.put(b"k", b"v")
        db.flush()
        with open_frozen(tmp_path) as reader:
            db.compact()
            assert reader.check().entries == 1
            reader.refresh()
            next(tmp_path.glob("*.sst")).unlink()
            with pytest.raises(nokv.Unavailable):
                reader.check()


def test_no_finalizer_runs_on_a_background_thread_before_it_has_started(tmp_path, monkeypatch):
    """The thread's starter may hold the write lock, and waits for it. A finalizer that writes would wait for both."""
    bootstrap, ran_early = threading.Thread._bootstrap_inner, {}

    class Garbage:
        pass

    def bootstrap_with_garbage(thread):
        garbage = Garbage()
        garbage.cycle, finalizer = garbage, weakref.finalize(garbage, int)
        del garbage
        allocated = [[] for _ in range(10 * gc.get_threshold()[0])]  # enough to start a collection
        ran_early[thread.name] = not finalizer.alive
        del allocated
        bootstrap(thread)

    monkeypatch.setattr(threading.Thread, "_bootstrap_inner", bootstrap_with_garbage)
    with nokv.open(tmp_path) as db:
        db.put(b"key", b"value")
        db.flush()
    ours = [early for name, early in ran_early.items() if name in ("nokv-sync", "nokv-call")]
    assert ours == [False, False]
