"""A bulk load lets level 0 grow, and everything else keeps it small."""

import shutil
from random import Random

import pytest

import nokv
from nokv.engine.background.bulk_load import FLUSH_GAP_NS
from nokv.engine.background.compactor import Compactor
from nokv.engine.background.reclaim import Reclaimer
from nokv.engine.options import make_options
from nokv.env.clock import SystemClock
from nokv.env.files import OsFiles
from tests.support.waiting import until

OPTIONS = {
    "durability": "process",
    "write_buffer_bytes": 64 << 10,
    "l0_files_trigger": 2,
    "l0_files_slow": 4,
    "l0_load_factor": 4,
    "level_base_bytes": 64 << 10,
    "level_growth": 100,
}


class StoppedClock(SystemClock):
    now_ns = 0

    def monotonic_ns(self):
        return self.now_ns


class Loader:
    """Writes one table at a time, and waits for the compactions that it starts."""

    def __init__(self, path, **options):
        self.clock, self.random, self.model = StoppedClock(), Random(1), {}
        self.db = nokv.open(path, clock=self.clock, **OPTIONS | options)

    def table(self, keys=None):
        keys = keys or [self.random.randbytes(8) for _ in range(300)]
        self.db.put_many(pairs := {key: self.random.randbytes(100) for key in keys})
        self.model |= pairs
        self.db.flush()
        for thread in self.db._writable().threads:  # the flush thread comes first, and submits the compaction
            thread.drain()

    def files(self):
        return [level["files"] for level in self.db.stats()["lsm"]["levels"][:3]]


@pytest.fixture
def loader(tmp_path, monkeypatch):
    monkeypatch.setattr(OsFiles, "free_bytes", lambda *_: 1 << 40)
    monkeypatch.setattr(Compactor, "advance", lambda *_: None)  # it starts compactions at any time
    loader = Loader(tmp_path / "db")
    with loader.db:
        for _ in range(6):
            loader.table()
        assert loader.files() == [6, 0, 0] and not loader.db.stats()["write"]["waits"]
        yield loader


@pytest.mark.parametrize("step", [1, -1])
def test_keys_that_come_in_order_are_never_rewritten(tmp_path, step):
    loader = Loader(tmp_path / "db", table_bytes=64 << 10)
    with loader.db:
        for table in range(20)[::step]:
            loader.table([b"%02d-%03d" % (table, number) for number in range(300)])
        assert loader.files()[2] and loader.db.stats()["compaction"]["bytes_written"] == 0
        loader.db._versions.check()
    with nokv.open(tmp_path / "db") as db:
        assert dict(db) == loader.model and db.get_many(list(loader.model)) == list(loader.model.values())


def test_a_load_is_merged_once_into_the_level_that_has_room(loader):
    loader.table()
    assert loader.files() == [7, 0, 0]
    loader.table()
    assert loader.files() == [0, 0, 1] and loader.db.stats()["compaction"]["count"] == 1
    assert dict(loader.db) == loader.model


@pytest.mark.sample(1)
@pytest.mark.parametrize("cause", ["gets", "scans", "overwrites", "delete", "range delete", "full disk", "small flush"])
def test_a_load_ends(loader, monkeypatch, cause):
    db, keys = loader.db, None
    if cause == "gets":
        db.get_many(list(loader.model)[:20])
    elif cause == "scans":
        list(db.scan(limit=1))
    elif cause == "overwrites":
        keys = list(loader.model)[:300]
    elif cause == "delete":
        db.delete(b"absent")
    elif cause == "range delete":
        db.delete_range(b"absent", b"absent!")
    elif cause == "full disk":
        monkeypatch.setattr(OsFiles, "free_bytes", lambda *_: 300_000)
    else:
        keys = [b"one"]
    loader.table(keys)
    assert loader.files() == [0, 0, 1] and dict(db) == loader.model


def test_a_load_ends_when_no_memtable_is_filled(loader):
    loader.clock.now_ns += FLUSH_GAP_NS
    until(lambda: loader.files() == [0, 0, 1], "level 0 is merged")


def test_writers_do_not_wait_for_the_merge_of_a_load_that_has_ended(loader):
    background = loader.db._writable()
    background.compactor.load.running = False
    assert background.compactor.load.tables_for_compaction == 6
    loader.table([b"one"])
    assert not loader.db.stats()["write"]["waits"]


class Backlog:
    """A directory whose level 0 has tables that no compaction removes, as during a long merge."""

    def __init__(self, loader, monkeypatch):
        self.loader, self.load = loader, loader.db._writable().compactor.load
        monkeypatch.setattr(Compactor, "submit", lambda *_: None)

    def add_keys(self, tables):
        for _ in range(tables):
            self.loader.table()

    def overwrite(self, tables):
        for _ in range(tables):
            self.loader.table(list(self.loader.model)[:300])

    def merge(self):
        db = self.loader.db
        db._writable().compactor._step(db)

    @property
    def waits(self):
        return self.loader.db.stats()["write"]["waits"]


@pytest.fixture
def backlog(loader, monkeypatch):
    return Backlog(loader, monkeypatch)


@pytest.mark.parametrize("tables", [0, 5, 9])
def test_the_writes_after_a_load_have_room_however_full_it_has_left_level_0(backlog, tables):
    backlog.add_keys(tables)
    backlog.overwrite(3)
    assert backlog.loader.files()[0] == 6 + tables + 3 and not backlog.waits


def test_the_pace_slows_down_before_the_writes_after_a_load_have_to_wait(backlog):
    room = []
    while not backlog.waits:
        backlog.overwrite(1)
        room.append(backlog.load.flushes_left)
    assert room == [3, 2, 1, 0, -1]


def test_a_load_that_resumes_in_a_full_level_0_does_not_stop_its_writer(backlog):
    backlog.add_keys(9)
    backlog.overwrite(1)
    backlog.add_keys(2)
    assert backlog.load.running and backlog.loader.files()[0] == 18 and not backlog.waits


def test_the_limit_returns_to_the_ordinary_one_under_steady_overwrites(backlog):
    backlog.add_keys(9)
    most = []
    for _ in range(8):
        backlog.merge()
        backlog.overwrite(2)  # this reaches the trigger, so a compaction is due
        most.append(backlog.load.tables_for_writers)
    assert most[-1] == backlog.loader.files()[0] and not backlog.waits


def test_the_limit_returns_at_once_when_the_compactions_have_caught_up(backlog):
    backlog.add_keys(9)
    backlog.merge()
    backlog.overwrite(1)
    assert backlog.load.tables_for_writers == 1 and backlog.load.tables_for_compaction is None


def test_a_close_merges_the_tables_of_a_load(loader, tmp_path):
    loader.db.put_many(pairs := {b"%d" % n: bytes(1000) for n in range(70)})
    loader.db.close()
    with nokv.open(tmp_path / "db", read_only=True) as db:
        assert db.stats()["lsm"]["l0_files"] == 0 and dict(db) == loader.model | pairs


def test_an_open_merges_the_tables_of_a_load_that_was_killed(loader, tmp_path, monkeypatch):
    monkeypatch.setattr(Reclaimer, "start", lambda _reclaimer, _store: None)
    shutil.copytree(tmp_path / "db", tmp_path / "copy")
    reopened = Loader(tmp_path / "copy")
    with reopened.db as db:
        db._writable().compactor.executor.drain()
        assert reopened.files() == [0, 0, 1] and dict(db) == loader.model


@pytest.mark.long
def test_merges_past_level_1_keep_what_readers_see(tmp_path, monkeypatch):
    monkeypatch.setattr(OsFiles, "free_bytes", lambda *_: 1 << 40)
    monkeypatch.setattr(Compactor, "advance", lambda *_: None)
    loader, rng, steps = Loader(tmp_path, level_growth=3, table_bytes=32 << 10), Random(2), []
    with loader.db as db:
        run, model = db._versions.run, loader.model
        monkeypatch.setattr(db._versions, "run", lambda step, *a, **k: (steps.append(step), run(step, *a, **k))[1])
        for _ in range(6):
            for _ in range(rng.randrange(3, 7)):
                loader.table()
            seen = dict(model)
            with db.snapshot() as snapshot:
                keys = sorted(model)
                start = rng.randrange(len(keys) - 50)
                db.delete_range(keys[start], keys[start + 50])
                for key in rng.sample(keys, 50):
                    db.delete(key)
                    del model[key]
                for key in keys[start : start + 50]:
                    model.pop(key, None)
                loader.table(rng.sample(keys, 100))
                assert dict(snapshot.scan()) == seen
            assert dict(db) == model
            db._versions.check()
    assert any(step.inputs[0].level == 0 and step.inputs[-1].level >= 2 for step in steps)


def test_a_program_that_sets_the_bounds_of_level_0_keeps_them():
    assert make_options({"bloom_bits": 8})[0].l0_load_factor == 8
    assert make_options({"l0_files_slow": 8})[0].l0_load_factor == 1
    assert make_options({"l0_files_trigger": 8})[0].l0_load_factor == 1


def test_the_free_space_is_that_of_the_directory(tmp_path):
    assert 0 < OsFiles().free_bytes(str(tmp_path)) <= shutil.disk_usage(tmp_path).total
    assert OsFiles().free_bytes(str(tmp_path / "absent")) == 0


def test_overwrites_of_large_values_are_no_load(tmp_path, monkeypatch):
    """Their tables hold only references, and have a single block."""
    monkeypatch.setattr(OsFiles, "free_bytes", lambda *_: 1 << 40)
    loader = Loader(tmp_path / "db", value_file_threshold=100)
    with loader.db:
        for _ in range(6):
            loader.table([b"%03d" % number for number in range(300)])
        assert loader.files()[0] < 2
