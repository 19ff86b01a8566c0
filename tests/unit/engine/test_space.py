"""Disk space: a database keeps little garbage, a closed one little log, and deletes work on a full disk."""

import contextlib
import errno
import os
import random
from pathlib import Path

import pytest

import nokv
from nokv.engine.access import is_held
from nokv.engine.shared.folder import Word
from nokv.env.clock import SystemClock
from nokv.env.files import OsFiles
from nokv.env.platform import LINUX
from tests.support.fakes.clock import FakeClock
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.faults import FaultFiles
from tests.support.fakes.files import CrashFiles
from tests.support.knobs import knobs
from tests.support.waiting import until
from tests.unit.engine.stepped_db import SteppedDB

MB = 1 << 20


@pytest.fixture
def small_surveys(monkeypatch):
    monkeypatch.setattr("nokv.engine.compaction.cleanup.WASTE_BYTES_MIN", 10_000)


def rest(store):
    """Clean up all waste that is due in time, and return the size of the tables and value files."""
    store.db._reclaim()
    store.executor.drain()
    store.db._versions.check()
    return store.size()


def with_files(size, ttl=None):
    """Return a store with many small records, and 100 large values among them in a deep level."""
    store, rng = (
        SteppedDB(value_file_threshold=20_000, level_base_bytes=20_000, compressed_block_bytes=4096),
        random.Random(1),
    )
    store.db.put_many((b"%05d" % number, rng.randbytes(60)) for number in range(10_000))
    names = [b"%05d:file" % number for number in range(0, 10_000, 100)]
    for name in names:
        store.db.put(name, rng.randbytes(size), ttl_ms=ttl)
    store.settle()
    return store, names


@pytest.mark.long(ci=True)
@pytest.mark.usefixtures("small_surveys")
@pytest.mark.parametrize("size", [10_000, 30_000], ids=["in tables", "in value files"])
@pytest.mark.parametrize("share", [1, 0.4])
@pytest.mark.parametrize("how", ["delete", "delete_range", "overwrite", "ttl"])
def test_the_space_of_a_few_large_values_comes_back(how, share, size):
    store, names = with_files(size, ttl=1000 if how == "ttl" else None)
    gone = random.Random(2).sample(names, int(share * len(names)))
    for name in names:
        if name not in gone:
            store.db.put(name, store.db[name]) if how == "ttl" else None
        elif how == "delete":
            store.db.delete(name)
        elif how == "delete_range":
            store.db.delete_range(prefix=name)
        elif how == "overwrite":
            store.db.put(name, b"small")
    store.clock.advance_ms(2000)
    expected, at_rest = dict(store.db), rest(store)
    assert dict(store.db) == expected
    store.db.compact()
    assert at_rest <= 1.3 * store.size()


@pytest.mark.long(ci=True)
@pytest.mark.usefixtures("small_surveys")
def test_overwritten_small_values_go():
    store, rng = SteppedDB(write_buffer_bytes=200_000, level_base_bytes=MB, table_bytes=200_000), random.Random(1)
    for _ in range(12):
        store.db.put_many((b"%04d" % rng.randrange(3000), rng.randbytes(400)) for _ in range(1000))
        store.settle()
    by_itself = store.size()
    store.db.compact()
    assert by_itself <= 1.3 * store.size()


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("flushed", [False, True], ids=["in memory", "in level 0"])
@pytest.mark.parametrize("compacted", [False, True], ids=["over level 0", "over level 1"])
def test_scans_stop_paying_for_many_small_dead_entries(compacted, flushed):
    """A fifth of the rows of an index have moved. All of it compresses to far less than 8 MiB."""
    executor, keys = StepExecutor(), [b"rank:%08d" % number for number in range(200_000)]
    with nokv.open("db", files=CrashFiles(), executor=executor) as db:
        db.put_many(dict.fromkeys(keys, b""))
        db.compact() if compacted else db.flush()
        for key in keys[::5]:
            db.delete(key)
            db.put(key + b"+", b"")
        if flushed:
            db.flush()
        expected = list(db.scan(limit=1000))
        assert db.passed >= 400
        db._reclaim()
        executor.drain()
        before = db.passed
        assert list(db.scan(limit=1000)) == expected
        assert db.passed == before


@pytest.mark.usefixtures("small_surveys")
def test_nothing_is_rewritten_for_little_garbage_or_for_what_a_snapshot_sees():
    store, names = with_files(30_000)

    def compactions():
        rest(store)
        return store.db.stats()["compaction"]["count"] - before

    before = store.db.stats()["compaction"]["count"]
    for name in names[::20]:
        store.db.delete(name)
    store.db.flush()
    assert compactions() == 0
    with store.db.snapshot():
        store.db.put_many(dict.fromkeys(names, b"small"))
        assert compactions() == 0
    assert rest(store) < 900_000


@pytest.mark.usefixtures("small_surveys")
def test_large_values_are_freed_while_writes_go_on():
    store, names = with_files(30_000)
    store.db.put_many(dict.fromkeys(names, b"small"))
    for number in range(16):  # until level 0 is merged
        store.db.put(b"%05d" % number, b"y")
        store.settle()
    assert store.size() < 900_000


@pytest.mark.sample(1)
@pytest.mark.parametrize("shared", [False, True])
@knobs({"engine.background.reclaim.TICK_S": 0.1})
def test_a_reopened_database_frees_space_by_itself(tmp_path, shared):
    for value in (os.urandom(100_000), b"small"):
        with nokv.open(tmp_path, table_garbage_percent=100) as db:
            db.put_many((b"%03d" % number, value) for number in range(100))
            db.flush()
    with nokv.open(tmp_path, shared=shared) as db:
        if shared:
            db.flush()  # starts the helper
        until(lambda: not list(tmp_path.glob("*.val")))


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("by_range", [False, True])
@knobs({"engine.background.reclaim.TICK_S": 0.1})
def test_a_few_deletes_start_the_helper_that_frees_their_space(tmp_path, by_range):
    keys = [b"%03d" % number for number in range(300)]
    with nokv.open(tmp_path) as db:
        db.put_many((key, os.urandom(30_000)) for key in keys)
        db.compact()
    with nokv.open(tmp_path, shared=True, durability="process") as db:
        db.delete(keys[0])
        assert not db._page[Word.STARTING] and not db._page.has_maintainer()
        if by_range:
            db.delete_range(None, keys[-1])
        else:
            for key in keys[:-1]:
                db.delete(key)
        until(lambda: db.table_bytes() < MB)


def disk_bytes(path):
    total = 0
    for each in path.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            total += each.stat().st_size
    return total


@pytest.mark.parametrize("records", [10, 1000, 1900, 60_000])
def test_a_closed_database_keeps_one_small_segment(tmp_path, records):
    with nokv.open(tmp_path, executor=StepExecutor(inline=True), durability="process", wal_segment_bytes=4 * MB) as db:
        for number in range(records):
            db.put(b"%09d" % number, bytes(90))
        db.flush()
    assert [file.stat().st_size for file in tmp_path.glob("wal/*.wal")] == [256 << 10]
    assert disk_bytes(tmp_path / "wal") < 600 << 10  # with the smallest reserve


class SmallDisk(OsFiles):
    """A disk of `capacity` bytes that holds only the directory `path`."""

    def __init__(self, path=None, capacity=0):
        self.path, self.capacity = path, capacity
        self.spares_manifest = False

    def free_bytes(self, _directory=None):
        return self.capacity - disk_bytes(self.path)

    def take(self, size):
        if size > self.free_bytes():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def open_log(self, path, capacity, *, recycle=None):
        self.take(0 if recycle else capacity)
        return super().open_log(path, capacity, recycle=recycle)

    def reserve(self, path, size, piece_bytes):
        most = self.reserved_bytes(path) + max(self.free_bytes(), 0) // piece_bytes * piece_bytes
        if most:
            super().reserve(path, min(size, most), piece_bytes)
        if size > most:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def create(self, path):
        disk, file = self, super().create(path)

        class Counted:
            sync, close = file.sync, file.close

            def write(self, data):
                if not (disk.spares_manifest and "MANIFEST" in os.path.basename(path)):
                    disk.take(memoryview(data).nbytes)
                return file.write(data)

        return Counted()


def fill_the_disk(db, size):
    """Write until the disk is full to the last byte, and return the keys."""
    keys, disk = [], db._files
    disk.spares_manifest = True  # a manifest that cannot be written would end all writes until the next open
    for _ in range(2):
        with pytest.raises(nokv.ReadOnly, match="No space"):
            while True:
                db.put(key := b"%06d" % len(keys), os.urandom(size))
                keys.append(key)
        for executor in db._writable().threads * 2:  # one thread's last task may start another's
            executor.drain()
        disk.capacity -= disk.free_bytes()  # another program takes the rest
    disk.spares_manifest = False
    return keys


def delete_in_a_transaction(db, keys):
    with db.transaction() as txn:
        for key in keys:
            txn.delete(key)


DELETES = {
    "clear": lambda db, _: db.clear(),
    "the older half": lambda db, keys: db.delete_range(None, keys[len(keys) // 2]),
    "each key": lambda db, keys: [db.delete(key) for key in keys],
    "transaction": delete_in_a_transaction,
}


@pytest.mark.long(ci=True)
@pytest.mark.parametrize(("size", "then"), [(30_000, "compact"), (100_000, "wait")])
@pytest.mark.parametrize("how", DELETES)
def test_deleting_on_a_full_disk_frees_space(tmp_path, monkeypatch, how, size, then):
    monkeypatch.setattr("nokv.engine.background.reclaim.TICK_S", 0.02)
    options = {"write_buffer_bytes": 6 * MB, "wal_segment_bytes": 4 * MB, "durability": "process"}
    with nokv.open(tmp_path, files=SmallDisk(tmp_path, 50 * MB), **options) as db:
        keys = fill_the_disk(db, size)
        full = disk_bytes(tmp_path)
        DELETES[how](db, keys)
        left = keys[len(keys) // 2 :] if how == "the older half" else []
        if then == "compact" and left:
            db.flush()  # a compaction of the rest would need as much room as it has
        elif then == "compact":
            db.compact()
        # If a merge held the room when the disk filled, there is less to delete. The log may grow by two segments.
        freed = min(12 * MB, (len(keys) - len(left)) * size - 2 * options["wal_segment_bytes"])
        until(lambda: disk_bytes(tmp_path) < full - max(freed, MB))
        db.put(b"later", bytes(size))
    with nokv.open(tmp_path) as db:
        assert list(db) == [*left, b"later"] and not db.verify().damaged


@pytest.mark.long(ci=True)
def test_deletes_that_need_a_new_log_segment_leave_the_reserve_to_their_flush(tmp_path):
    options = {"write_buffer_bytes": 6 * MB, "wal_segment_bytes": 4 * MB, "durability": "process"}
    with nokv.open(tmp_path, files=SmallDisk(tmp_path, 50 * MB), **options) as db:
        keys, segment = fill_the_disk(db, 30_000), db._wal.active_segment
        for executor in db._writable().threads:
            executor.drain()
        db._wal._drop_spare()  # with a segment that was prepared in time, the reserve would not be needed
        db._files.capacity -= db._files.free_bytes()
        while db._wal.active_segment == segment:
            db.delete(b"missing")
        assert db._wal.reserve.room_bytes() > MB
        DELETES["each key"](db, keys)
        db.compact()
        assert db.table_bytes() < MB


@contextlib.contextmanager
def reopened_on_a_full_disk(path, disk_mb, size, ttl_ms=None, **options):
    """Yield a database whose tables each hold keys that begin with every digit, and those keys.

    With `ttl_ms`, the keys from 1 to 8 have expired. Only the reserve is left, whichever thread met the full disk."""
    clock, keys, disk = FakeClock(), [], SmallDisk(path, disk_mb * MB)
    options |= {"write_buffer_bytes": 2 * MB, "wal_segment_bytes": MB, "durability": "process", "clock": clock}
    with knobs({"engine.wal.log.RESERVE_BYTES": MB // 4}):
        with nokv.open(path, files=disk, **options) as db, pytest.raises(nokv.ReadOnly, match="No space"):
            while True:
                key = b"%d:%06d" % (len(keys) % 10, len(keys))
                db.put(key, os.urandom(size), ttl_ms=None if key[:1] in b"09" else ttl_ms)
                keys.append(key)
        disk.capacity -= disk.free_bytes()
        with nokv.open(path, files=disk, **options) as db:
            while db._wal.active.fits(100):
                db.delete(b"missing")
            clock.advance_ms(2000)
            yield db, sorted(keys)
            assert db.table_bytes() < 6 * MB and not db.verify().damaged
            db._versions.check()


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("is_large", [False, True], ids=["in tables", "in value files"])
@pytest.mark.parametrize(("how", "small_size"), [("delete", 4000), ("delete_range", 1000), ("ttl", 1000)])
@pytest.mark.parametrize("disk_mb", [17, 24])
def test_deleting_a_part_of_every_table_leads_out_of_a_full_disk(tmp_path, how, small_size, is_large, disk_mb):
    """No table is wholly deleted, and no merge has room. The log of the deletes fits into its part of the reserve."""
    size = 100_000 if is_large else small_size
    with reopened_on_a_full_disk(tmp_path, disk_mb, size, 1000 if how == "ttl" else None) as (db, keys):
        left = [key for key in keys if key[:1] in b"09"]
        if how == "delete":
            for key in sorted(set(keys) - set(left)):
                db.delete(key)
        elif how == "delete_range":
            db.delete_range(b"1", b"9")
        db.compact()
        assert list(db) == left


@pytest.mark.long(ci=True)
def test_deleting_more_leads_out_when_the_log_of_the_deletes_has_taken_the_room_of_a_purge(tmp_path):
    """Without threads, the disk always fills at the same point."""
    with reopened_on_a_full_disk(tmp_path, 24, 1000, executor=StepExecutor(inline=True)) as (db, keys):
        for key in keys:
            if key[:1] not in b"0789":
                db.delete(key)
        with pytest.raises(nokv.ReadOnly, match="No space"):
            db.compact()
        db.delete_range(keys[100], None)
        db.compact()
        assert list(db) == keys[:100]


def test_no_flush_or_merge_can_take_the_room_while_a_delete_or_a_flush_frees_space(tmp_path):
    """Even a step that fails for lack of space fills the disk for a moment."""
    options = {"write_buffer_bytes": MB, "wal_segment_bytes": MB, "durability": "process", "l0_files_trigger": 30}
    disk, locks = SmallDisk(tmp_path, 100 * MB), set()
    with nokv.open(tmp_path, files=disk, executor=StepExecutor(inline=True), **options) as db:

        def create(path):
            if ".sst" in path:
                locks.add((is_held(db._access.flush), is_held(db._access.compaction)))
            return SmallDisk.create(disk, path)

        db.put_many((b"%04d" % number, os.urandom(1000)) for number in range(5000))
        db.flush()
        db.delete_range(b"0100", None)
        db._wal.reserve.close(0)
        disk.capacity -= disk.free_bytes() - MB // 2
        disk.create = create
        db._writable().writer.prepare_for_deletes(db)
        assert locks == {(True, True)}

        locks.clear()
        db.put(b"value", os.urandom(2000))
        disk.capacity -= disk.free_bytes()
        with pytest.raises(nokv.ReadOnly, match="No space"):
            db.flush()
        assert (True, True) in locks
        disk.capacity += 100 * MB


@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", range(8))
@knobs({"engine.compaction.cleanup.WASTE_BYTES_MIN": 1, "engine.compaction.purge.KEYS_AT_ONCE": 7})
def test_a_purge_changes_nothing_for_readers_or_after_a_power_loss(seed):
    rng, disk, model, views = random.Random(seed), CrashFiles(seed=seed), {}, []
    options = {"durability": "process", "value_file_threshold": 50, "table_garbage_percent": 100}
    with nokv.open("db", files=disk, executor=StepExecutor(), **options) as db:
        for part in range(6):
            for _ in range(60):
                key, chance = b"%02d" % rng.randrange(80), rng.random()
                if chance < 0.65:
                    db[key] = model[key] = rng.randbytes(rng.choice((5, 100)))
                elif chance < 0.97:
                    db.delete(key)
                    model.pop(key, None)
                else:
                    db.delete_range(prefix=key[:1])
                    model = {each: value for each, value in model.items() if each[0] != key[0]}
            if part >= 2 and rng.random() < 0.3:
                views.append((db.snapshot(), dict(model)))
            if part < 5:
                db.compact() if part == 0 else db.flush()
        before = db.table_bytes()
        assert db._writable().compactor.free_space(db) and db.table_bytes() < before
        db._versions.check()
        assert dict(db) == model and all(dict(view) == seen for view, seen in views)
        with nokv.open("db", files=disk.crash_clone("drop"), executor=StepExecutor()) as crashed:
            assert dict(crashed) == model


@pytest.mark.skipif(not LINUX, reason="only Linux lists the mapped files in /proc/self/maps")
def test_a_handle_whose_last_flush_has_failed_maps_no_file_after_the_close(tmp_path):
    disk = SmallDisk(tmp_path, 10 * MB)
    with nokv.open(tmp_path, files=disk, durability="process") as db:
        for key in (b"flushed", b"in the log"):
            db.flush()
            db.put(key, os.urandom(100_000))
        disk.capacity, disk.spares_manifest = 0, True
    assert db._access.last_error is not None and str(tmp_path) not in Path("/proc/self/maps").read_text()


def test_value_files_are_collected_together_and_each_table_is_rewritten_once():
    store, rng = SteppedDB(value_file_threshold=1000, value_file_bytes=20_000, table_bytes=20_000), random.Random(1)
    keys = [rng.randbytes(8) for _ in range(2000)]
    for first in range(0, len(keys), 200):
        store.db.put_many((key, rng.randbytes(rng.choice((100, 2000)))) for key in keys[first : first + 200])
        store.db.flush()
    store.db.compact()
    size, before = store.size(), store.db.stats()
    for key in rng.sample(keys, 800):
        store.db.delete(key)
    with knobs({"engine.compaction.cleanup.WASTE_BYTES_MIN": 10_000}):
        assert rest(store) < 0.7 * size
    written = store.db.stats()["compaction"]["bytes_written"] - before["compaction"]["bytes_written"]
    assert written < 2 * sum(level["bytes"] for level in before["lsm"]["levels"])


@pytest.mark.long(ci=True)
def test_a_family_is_dropped_on_a_full_disk(tmp_path):
    with nokv.open(
        tmp_path, files=SmallDisk(tmp_path, 50 * MB), write_buffer_bytes=6 * MB, wal_segment_bytes=4 * MB
    ) as db:
        family = db.family("large", create=True)
        with pytest.raises(nokv.ReadOnly):
            while True:
                family.put(os.urandom(8), os.urandom(30_000))
        db.drop_family("large")
        until(lambda: db.table_bytes() < MB)


@pytest.mark.parametrize("seed", range(5))
def test_covered_tables_go_only_after_their_delete_is_durable_and_no_snapshot_sees_them(seed):
    disk = CrashFiles(seed=seed)
    files = FaultFiles(disk)
    db = nokv.open("db", files=files, executor=StepExecutor(), durability="process", value_file_threshold=50)
    for keys in ((b"a", b"z"), (b"b", b"c"), (b"c", b"n")):
        db.put_many(dict.fromkeys(keys, keys[0] * 100))
        db.flush()
    files.fail("write", error=errno.ENOSPC, times=None, path=".sst")
    with db.snapshot():
        db.delete_range(b"b", b"c")
        db.delete_range(b"c", b"n")
        with pytest.raises(nokv.ReadOnly):
            db.flush()
        assert db.stats()["lsm"]["l0_files"] == 3
    with pytest.raises(nokv.ReadOnly):
        db.flush()
    assert db.stats()["lsm"]["l0_files"] == 2
    db._versions.check()
    with nokv.open("db", files=disk.crash_clone(), executor=StepExecutor()) as crashed:
        assert list(crashed) == list(db) == [b"a", b"n", b"z"]


def test_a_clear_frees_the_full_disk_of_a_shared_directory(tmp_path, monkeypatch):
    create = OsFiles.create

    def create_unless_full(files, path):
        """The first table fills the disk."""
        if path.endswith(".sst") and sum(map(os.path.getsize, tmp_path.glob("0*.sst"))) > 20_000:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return create(files, path)

    monkeypatch.setattr(OsFiles, "create", create_unless_full)
    # With a clock of the caller's, the maintainer runs in this process.
    with nokv.open(tmp_path, shared=True, clock=SystemClock(), write_buffer_bytes=64 << 10) as db:
        for number in range(1000):
            db.put(b"%04d" % number, os.urandom(1000))
        with pytest.raises(nokv.ReadOnly):
            db.flush()
        db.clear()
        # A table stays while any thread looks at it, such as the timer of the clean-up. The error then says to retry.
        until(lambda: db.compact() or True, limit_s=10, retry_on=(nokv.ReadOnly,))
        assert not list(db) and not db.table_bytes()


@pytest.mark.skipif(not LINUX, reason="only Linux lists the mapped files in /proc/self/maps")
def test_the_last_reader_leaves_the_freeing_of_dropped_files_to_the_engine(tmp_path):
    """That reader may be an event loop, and a file system can take 60 ms to free one file."""

    def mapped():
        lines = Path("/proc/self/maps").read_text().splitlines()
        return {line.split(maxsplit=5)[5] for line in lines if str(tmp_path) in line and ".wal" not in line}

    with nokv.open(tmp_path) as db:
        db.put(b"a", os.urandom(1 << 20))
        db.flush()
        old, view = mapped(), db._view
        assert {Path(name).suffix for name in old} == {".sst", ".val"}
        db.put(b"a", b"small")
        db.compact()
        with db._versions.lock:  # this keeps the engine's own threads from removing them meanwhile
            del view
            assert old <= mapped()
        db.compact()
        until(lambda: not old & mapped() and not any(map(os.path.exists, old)))
        assert not any("deleted" in name for name in mapped())


def test_a_flush_takes_the_room_of_a_segment_that_was_only_prepared(tmp_path):
    options = {"executor": StepExecutor(inline=True), "durability": "process"}
    with nokv.open(tmp_path, files=SmallDisk(tmp_path, 11 * MB // 2), **options) as db:
        for number in range(1000):
            db.put(b"%d" % number, os.urandom(1000), sync=number % 10 == 0)
        assert db._wal._spare.capacity == 4 << 20
        db.flush()
        assert db.table_bytes() > 1_000_000
