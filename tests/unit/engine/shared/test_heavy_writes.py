"""Members that write faster than the maintainer compacts, and maintainers that end in the middle of that work."""

import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import nokv
from nokv.engine.manifest.edit import FileMeta
from nokv.engine.options import EngineOptions
from nokv.engine.shared.folder import Word
from nokv.engine.shared.maintainer import Maintainer
from nokv.engine.shared.pace import pace_ns_per_kib
from nokv.engine.sst.options import LsmOptions
from nokv.engine.tree.versions import VersionSet
from tests.counts import rest_at_night
from tests.support.machine_time import MachineTime
from tests.support.waiting import until
from tests.unit.engine.shared import takeover
from tests.unit.engine.shared.processes import SMALL

MIB = 1 << 20


def engine_of(db):
    return db._member.maintainer._engine


def write(db, kib):
    pairs = {os.urandom(16): os.urandom(1000) for _ in range(kib)}
    for pair in pairs.items():
        db.put(*pair)
    return pairs


# -- the pace ---------------------------------------------------------------------------------------------------------
def pace(l0_files, *deeper_mib, unflushed_mib=0):
    def table(mib):
        numbers = dict.fromkeys(("number", "level", "crc32c", "entries", "min_sequence", "max_sequence"), 0)
        return FileMeta(size=mib * MIB, smallest=b"a", largest=b"z", **numbers)

    levels = [[table(16)] * l0_files, *([table(mib)] for mib in deeper_mib), *[[]] * 6]
    return pace_ns_per_kib(levels, unflushed_mib * MIB, EngineOptions(), LsmOptions())


def test_the_pace_follows_the_room_in_level_0_and_the_work_that_is_due():
    assert pace(15, 5000, 5000) == 0
    assert 0 < pace(16) < pace(16, unflushed_mib=19) < pace(17) < pace(31) < pace(32)
    assert pace(20, 100) == pace(20, 100, 1000) < pace(20, 400) < pace(20, 400, 1000) < pace(20, 400, 2000)
    assert pace(40, 400, 2000, unflushed_mib=40) < 0.1e9  # more than ten KiB a second


def test_members_are_slowed_and_not_stopped_while_compaction_is_behind(join):
    maintainer, db = join(**SMALL, l0_files_slow=4), join()
    with engine_of(maintainer)._access.compaction:
        while db.stats()["lsm"]["l0_files"] < 6:
            write(db, 40)
            db.flush()
        until(lambda: db._page[Word.PACE])
        write(db, 20)
        assert db.stats()["write"]["pauses"] and not db.stats()["write"]["waits"]
    until(lambda: not db._page[Word.PACE])


def test_members_share_one_pace(join, monkeypatch):
    """The pace is fixed, or the maintainer would overwrite it. A slow machine cannot break a lower bound."""
    monkeypatch.setattr("nokv.engine.shared.maintainer.pace_ns_per_kib", lambda *_: 1_000_000)
    members = [join() for _ in range(3)]
    until(lambda: members[0]._page[Word.PACE])
    began = time.monotonic()
    with ThreadPoolExecutor() as pool:
        list(pool.map(write, members, [100] * 3))
    assert time.monotonic() - began > 0.25  # 300 KiB at a millisecond each


@pytest.mark.timeout(30)
def test_a_pause_is_short_whatever_the_board_says(join, monkeypatch):
    monkeypatch.setattr("nokv.engine.shared.maintainer.pace_ns_per_kib", lambda *_: (1 << 64) - 1)
    db = join()
    until(lambda: db._page[Word.PACE])
    db._page[Word.DUE] = 1 << 63  # by the clock of another time namespace
    db.put(b"a", bytes(MIB))
    assert db.stats()["write"]["paused_ms"] == 250


# -- takeovers --------------------------------------------------------------------------------------------------------
class Gate:
    """Makes a method of every `VersionSet` in this process wait until the gate is opened. A shared directory takes no
    executor through which a test could hold a step back."""

    def __init__(self, monkeypatch, name, passes=0):
        self.reached, self.opened, self.passes = threading.Event(), threading.Event(), passes
        real = getattr(VersionSet, name)

        def method(*arguments, **options):
            self.passes -= 1
            if self.passes < 0:
                self.reached.set()
                assert self.opened.wait(60)
            return real(*arguments, **options)

        monkeypatch.setattr(VersionSet, name, method)


def leave_a_long_log(start, kib):
    dead = start(wal_segment_bytes=64 << 10)
    dead.run(f"for n in range({kib}): db.put(b'%05d' % n, bytes(1000))")
    dead.run("db._ask('room', db._epoch, 0)")  # so that the next write finds room
    dead.kill()


@pytest.mark.long(ci=True)
def test_a_new_maintainer_lends_the_log_first_and_flushes_it_in_pieces(start, join, monkeypatch):
    leave_a_long_log(start, 1000)
    flushes = Gate(monkeypatch, "write_level0", passes=2)
    db = join(**SMALL | {"l0_files_trigger": 100})
    assert flushes.reached.wait(30)
    assert 0 < db.stats()["lsm"]["last_sequence"] < 500  # the next maintainer would begin there
    db._ask("wait")
    db.put(b"meanwhile", b"1", sync=True)
    assert len(db) == 1001
    flushes.opened.set()
    db.flush()
    assert len(db) == 1001 and db.stats()["wal"]["segments"] <= 2


@pytest.mark.long(ci=True)
def test_the_first_segment_after_a_takeover_does_not_wait_for_the_replay(start, join, monkeypatch):
    """Otherwise a writer's wait could last across several maintainers, if each is killed before its replay ends."""
    leave_a_long_log(start, 1000)
    flushes = Gate(monkeypatch, "write_level0")
    # The maintainer's first periodic sync also begins a segment, and would let this test pass without the request.
    monkeypatch.setattr(Maintainer, "tick", lambda _: True)
    db = join(**SMALL)
    assert flushes.reached.wait(30)
    with ThreadPoolExecutor() as pool:
        try:
            pool.submit(db._ask, "room", db._page[Word.EPOCH], 0).result(20)
            assert db._member.maintainer._wal.is_far_ahead()  # the next segment does wait
        finally:
            flushes.opened.set()
    assert len(db) == 1000


def test_a_takeover_leaves_the_members_a_segment_that_is_not_smaller(start, join):
    """They write into it while the next helper starts, if this one is killed too."""
    dead = start(durability="process", sync_interval_ms=3_600_000, wal_segment_bytes=4 * MIB)
    capacity = dead.run(f"db.put(b'a', bytes(300_000)); answer = db._page[{Word.CAPACITY:d}]")
    dead.kill()
    db = join(wal_segment_bytes=4 * MIB)
    db.sync()
    assert db._page[Word.CAPACITY] >= capacity > 300_000


def test_a_new_maintainer_keeps_the_log_of_a_memtable_that_waits_for_its_flush(join, path, monkeypatch):
    db = join(wal_segment_bytes=64 << 10)
    write(db, 500)
    assert db.stats()["wal"]["segments"] > 5
    engine, flushes = engine_of(db), Gate(monkeypatch, "write_level0")
    db._member.maintainer._read_log()
    with engine._access.write:
        engine._parts.writer.replace_memtable(engine)
    engine._parts.shorten_log(engine)
    with nokv.open(path, read_only=True) as reader:
        found = len(reader)
    flushes.opened.set()
    assert found == 500


def test_a_maintainer_that_closes_hands_its_compaction_over(join, path, monkeypatch):
    options = {"table_bytes": 16 << 10, "l0_files_trigger": 4}
    maintainer, db, model = join(**options), join(**options), {}
    engine = engine_of(maintainer)
    with engine._access.compaction:
        for _ in range(4):
            model |= write(db, 100)
            db.flush()
        tables = Gate(monkeypatch, "new_file", passes=5)
    assert tables.reached.wait(30)
    made = sorted(path.glob("*.sst"))[4:]
    with ThreadPoolExecutor() as pool:
        closing = pool.submit(maintainer.close)
        until(lambda: engine._versions.runner.stopped)
        tables.opened.set()
        closing.result()
    assert engine._versions.compactions == 0
    until(lambda: db.stats()["lsm"]["l0_files"] == 0)
    assert len(made) == 5 and all(table.exists() for table in made)
    assert dict(db) == model


def test_the_last_member_finishes_its_compaction(join):
    db = join()
    engine = engine_of(db)
    db.close()
    assert not engine._versions.runner.stopped


def test_writes_go_on_while_a_closing_maintainer_finishes_a_compaction_that_was_asked_for(join, monkeypatch):
    maintainer, db = join(wal_segment_bytes=64 << 10), join()
    model, merge = write(db, 10), Gate(monkeypatch, "compact_all")
    with ThreadPoolExecutor() as pool:
        compacting = pool.submit(db.compact)
        assert merge.reached.wait(30)
        closing = pool.submit(maintainer.close)
        until(lambda: maintainer._member._leaving)
        try:
            model |= write(db, 300)
        finally:
            merge.opened.set()
        compacting.result()
        closing.result()
    assert dict(db) == model


@pytest.mark.alone
@pytest.mark.e2e
@pytest.mark.timeout(900)
@pytest.mark.parametrize("ending", rest_at_night(["kill", "close", "none"], in_gate=1))
def test_four_writers_at_full_speed_never_wait_two_seconds(memory_path, ending):
    with MachineTime() as clock:
        result = takeover.run(memory_path / "data", takeover.Load(ending, rounds=40), clock.now)
    assert result.whole and result.ended >= (0 if ending == "none" else 20)
    assert max(result.pauses_s) < 2
