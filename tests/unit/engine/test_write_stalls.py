"""How long a writer waits when compaction has fallen behind."""

import threading
from random import Random

import pytest

import nokv
from nokv.engine.access import is_held
from nokv.env.files import OsFiles
from tests.support.fakes.executor import StepExecutor
from tests.support.waiting import until


def test_a_writer_waits_for_level_0_and_not_for_the_levels_below(tmp_path):
    executor, random = StepExecutor(), Random(1)
    sizes = {"write_buffer_bytes": 1 << 16, "table_bytes": 4096, "level_base_bytes": 8192}
    with nokv.open(tmp_path, executor=executor, l0_files_trigger=2, l0_files_slow=4, **sizes) as db:
        while not db.stats()["write"]["waits"]:
            db.put_many({random.randbytes(8): random.randbytes(100) for _ in range(200)})
            db.flush()
        assert db.stats()["compaction"]["count"] == 1
        executor.run_all()
        assert db.stats()["compaction"]["count"] > 10


def test_a_flush_waits_for_the_one_before_it_without_stopping_writers(tmp_path, monkeypatch):
    with nokv.open(tmp_path, executor=StepExecutor(), write_buffer_bytes=1 << 16) as db:
        background, locked = db._writable(), []
        while not db._view.immutables:
            db.put(b"%d" % db.sequence, bytes(1000))
        write = background.flusher._write

        def observed_write(*arguments):
            locked.append(is_held(background.access.write))
            write(*arguments)

        monkeypatch.setattr(background.flusher, "_write", observed_write)
        db.flush()
        assert locked == [False, False]


def test_a_program_that_never_fills_a_memtable_does_not_pile_up_tables(tmp_path):
    random, model = Random(1), {}
    for _ in range(9):
        with nokv.open(tmp_path, l0_files_trigger=2, l0_files_slow=4) as db:
            assert db.stats()["lsm"]["l0_files"] < 4
            db.put_many(pairs := {random.randbytes(8): random.randbytes(100) for _ in range(1000)})
            model |= pairs
    with nokv.open(tmp_path) as db:
        assert dict(db) == model


def test_writers_are_paced_before_level_0_is_full(tmp_path):
    with nokv.open(tmp_path, write_buffer_bytes=1 << 20, l0_files_trigger=2, l0_files_slow=4) as db:
        background = db._writable()
        background.compactor.rate = 1.0  # compaction looks very slow
        with background.access.compaction:  # and gets nothing done
            worker = threading.Thread(target=lambda: [(db.put(b"k", b"v"), db.flush()) for _ in range(2)])
            worker.start()
            worker.join()
            worker = threading.Thread(target=lambda: [db.put(b"%04d" % n, bytes(1000)) for n in range(25)])
            worker.start()
            worker.join()
        write = db.stats()["write"]
        assert write["pauses"] >= 2 and write["paused_ms"] >= 100 and not write["waits"]


def test_level_0_is_compacted_between_the_steps_of_a_manual_compaction(tmp_path, monkeypatch):
    rng, model, reasons = Random(2), {}, []

    def write():
        db.put_many(pairs := {rng.randbytes(8): rng.randbytes(100) for _ in range(300)})
        model.update(pairs)
        db.flush()

    def run(compaction, *args, **kwargs):
        reasons.append(compaction.reason)
        if reasons.count("asked for") == 2 and compaction.reason == "asked for":
            writer = threading.Thread(target=lambda: (write(), write()))
            writer.start()
            writer.join()
            until(background.compactor._next_in_line.locked, "the compaction of level 0 waits")
        return real(compaction, *args, **kwargs)

    with nokv.open(tmp_path, l0_files_trigger=2, table_bytes=8192, level_base_bytes=16384, level_growth=100) as db:
        background = db._writable()
        for _ in range(5):
            write()
            background.compactor.executor.drain()
        real = db._versions.run
        monkeypatch.setattr(db._versions, "run", run)
        db.compact()
        last = len(reasons) - 1 - reasons[::-1].index("asked for")
        assert any(reason != "asked for" for reason in reasons[:last]), reasons
        assert dict(db) == model


def test_a_compaction_removes_its_inputs_without_the_lock_that_a_flush_needs(tmp_path, monkeypatch):
    executor, locked, remove = StepExecutor(), [], OsFiles.remove

    def watch(files, path):
        if path.endswith(".sst"):
            locked.append(db._versions.lock._is_owned())
        remove(files, path)

    with nokv.open(tmp_path, executor=executor, l0_files_trigger=3) as db:
        monkeypatch.setattr(OsFiles, "remove", watch)
        for _ in range(3):
            db.put(b"key", b"value")
            db.flush()
        executor.run_all()
        assert locked == [False] * 3


def test_an_idle_store_merges_a_large_level_0(tmp_path):
    with nokv.open(tmp_path, durability="process") as db:
        for part in range(2):
            db.put_many({b"%04d-%d" % (n, part): Random(n).randbytes(30_000) for n in range(150)})
            db.flush()
        until(lambda: not db.stats()["lsm"]["l0_files"], "level 0 is merged")
        assert len(db) == 300


def test_level_0_is_merged_for_scans_that_outnumber_the_writes(tmp_path, monkeypatch):
    def merged():
        db.put(b"counter", b"")
        assert all(len(list(db.scan(limit=1, values=False))) == 1 for _ in range(3))
        return not db.stats()["lsm"]["l0_files"]

    monkeypatch.setattr("nokv.engine.compaction.cleanup.LEVEL0_PATIENCE", 10**9)  # no rate of writes is low enough
    with nokv.open(tmp_path, durability="process") as db:
        for part in range(2):
            db.put_many({b"%04d-%d" % (n, part): Random(n).randbytes(30_000) for n in range(150)})
            db.flush()
        until(merged, "level 0 is merged")
        assert len(db) == 301


@pytest.mark.long(ci=True)
def test_for_scans_level_0_becomes_one_table_above_a_larger_level_1(tmp_path):
    """The merge is not at the bottom, so it must keep the deletes, and the versions that a snapshot sees."""

    def merged():
        db.put(b"counter", b"")
        assert all(len(list(db.scan(limit=1, values=False))) == 1 for _ in range(3))
        return db.stats()["lsm"]["l0_files"] == 1

    model = {b"%04d" % n: Random(n).randbytes(30_000) for n in range(400)} | {b"counter": b""}
    with nokv.open(tmp_path, durability="process", l0_load_factor=1, table_garbage_percent=100) as db:
        db.put_many(model)
        db.compact()
        for part in range(3):
            snapshot, before = db.snapshot(), dict(model)
            written = {b"%04d" % n: Random(n - part).randbytes(30_000) for n in range(10 + part, 400, 4)}
            db.put_many(written)
            db.delete(b"%04d" % part)
            db.delete_range(b"%04d" % (4 + part), b"%04d" % (5 + part))
            model |= written
            del model[b"%04d" % part], model[b"%04d" % (4 + part)]
            db.flush()
        until(merged, "level 0 is one table")
        assert dict(snapshot.scan()) == before and dict(db.scan()) == model
    with nokv.open(tmp_path, read_only=True) as db:
        assert dict(db.scan()) == model
