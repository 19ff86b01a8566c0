"""`db.watch`, on a directory of one process and on a shared one."""

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

import nokv
from nokv.engine.wal import index
from tests.unit.engine.shared.processes import SMALL


@pytest.fixture(params=["alone", "shared"])
def handles(request, join, path, monkeypatch):
    monkeypatch.setattr("nokv.engine.watch.WAIT_S", 600)  # only a wake-up ends a wait
    if request.param == "shared":
        yield join(**SMALL), join(**SMALL)
    else:
        with nokv.open(path, **SMALL) as db:
            yield db, db


@pytest.mark.sample(1)
def test_changes_come_in_order_over_flushes(handles):
    writer, db = handles
    writer.put(b"a:before", b"")
    with db.watch(prefix=b"a:") as watcher, ThreadPoolExecutor() as pool:
        for n in range(12):
            waiting = pool.submit(next, watcher)
            writer.put_many({b"other": bytes(40_000), b"a:%d" % n: b"1"})
            writer.flush()
            assert waiting.result().key == b"a:%d" % n
        writer.put(b"a:ttl", b"2", ttl_ms=1000)
        writer.delete(b"a:1")
        writer.delete_range(prefix=b"b")
        writer.clear()
        found = [(c.kind, c.key, c.value, c.end) for c in iter(watcher.poll, None)]
        assert found == [
            ("put", b"a:ttl", b"2", None),
            ("delete", b"a:1", None, None),
            ("delete_range", b"a:", None, b"a;"),
        ]
        waiting = pool.submit(list, watcher)
        watcher.close()
        assert waiting.result() == []


@pytest.mark.sample(1)
def test_a_watcher_may_lag_up_to_the_bound(handles):
    writer, db = handles

    def write(count):
        for _ in range(count):
            writer.put(b"a", bytes(1000))
        writer.sync()  # otherwise a running interval sync could keep the old segments beyond the flush
        writer.flush()

    with db.watch() as watcher:
        write(220)
        assert len(list(iter(watcher.poll, None))) == 220
        write(1000)
        with pytest.raises(nokv.FellBehind):
            list(iter(watcher.poll, None))


async def test_asyncio_loses_nothing_to_a_cancelled_wait(path):
    async with nokv.aio.open(path) as db, db.watch() as watcher:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(watcher), 0.01)
        await db.put_many([(b"a", b"1"), (b"b", b"2")])
        assert [(await anext(watcher)).key for _ in range(2)] == [b"a", b"b"]


@pytest.mark.sample(3)
@pytest.mark.parametrize("lags", [False, True])
@pytest.mark.parametrize("named", [lambda family: family, lambda family: family.name, lambda family: family.id])
def test_a_watcher_ends_with_its_family_and_sees_nothing_of_the_next_one(handles, named, lags):
    writer, db = handles
    writer._make_families(f"filler {number}" for number in range(239))  # so that the next family gets the same id
    old = writer.family("old", create=True)
    number = old.id
    with db.watch(prefix=b"k", family=named(db.family("old"))) as watcher:
        old.put(b"k", b"old")
        writer.drop_family("old")
        found = [] if lags else [next(watcher), next(watcher)]
        new = writer.family("new", create=True)
        new.put(b"k", b"new")
        with pytest.raises(nokv.NotFound, match="'old' was dropped"):
            found.extend(iter(watcher.poll, None))
        assert new.id == number and [(c.kind, c.value) for c in found] == [("put", b"old"), ("delete_range", None)]
        with pytest.raises(nokv.NotFound):
            watcher.poll()


def test_a_drop_wakes_a_waiting_watcher(handles):
    writer, db = handles
    writer.family("jobs", create=True)
    with db.watch(family="jobs") as watcher, ThreadPoolExecutor() as pool:
        waiting = pool.submit(list, watcher)
        writer.drop_family("jobs")
        with pytest.raises(nokv.NotFound):
            waiting.result()


def test_a_resumed_watcher_learns_that_its_family_was_dropped(handles):
    writer, db = handles
    with db.watch() as keeps_the_log:
        writer.family("jobs", create=True).put(b"old", b"")
        position = db.watch(family="jobs").sequence
        writer.drop_family("jobs")
        writer.family("other", create=True)
        writer.family("jobs", create=True).put(b"new", b"")
        with db.watch(family="jobs", after=position) as watcher:
            changes = [(change.kind, change.key) for change in iter(watcher.poll, None)]
        assert changes == [("delete_range", b""), ("put", b"new")]
        assert keeps_the_log.poll() is None


@pytest.mark.parametrize("is_written", [False, True])
def test_the_deletion_that_announces_a_new_family_is_no_conflict(handles, is_written):
    other, db = handles
    db.family("jobs", create=True).put(b"old", b"")
    db.drop_family("jobs")
    with pytest.raises(nokv.Conflict) if is_written else contextlib.nullcontext(), db.transaction() as txn:
        jobs = db.family("jobs", create=True)
        assert list(txn.scan(family=jobs)) == []
        txn.setdefault(b"next", b"own", family=jobs)
        if is_written:
            with txn.outside():
                other.family("jobs").put(b"next", b"other")
    assert dict(jobs) == {b"next": b"other" if is_written else b"own"}


@pytest.mark.parametrize("written", [b"a", b"b", b"c", b"d1", b"e"])
def test_in_a_new_family_only_a_write_to_what_was_read_conflicts(handles, written):
    other, db = handles
    db.family("old", create=True)
    db.drop_family("old")
    with pytest.raises(nokv.Conflict) if written in (b"a", b"c", b"d1") else contextlib.nullcontext():
        with db.transaction() as txn:
            users = db.family("users", create=True)
            with txn.outside():
                other.family("users").put(written, b"other")
            assert txn.get_many([b"a", b"c"], family=users) == [None, None]
            assert list(txn.scan(prefix=b"d", family=users)) == []
            txn.put(b"own", b"", family=users)


def test_a_transaction_that_reads_a_new_family_still_checks_the_others(handles):
    other, db = handles
    db.family("jobs", create=True)
    db.family("done", create=True).put(b"key", b"")
    db.drop_family("jobs")
    txn = db.transaction()
    txn.setdefault(b"next", b"", family=db.family("jobs", create=True))
    txn.get(b"key", family="done")
    other.family("done").clear()
    with pytest.raises(nokv.Conflict):
        txn.commit()


def test_a_transaction_conflicts_if_an_empty_family_that_it_read_is_replaced(handles):
    other, db = handles
    db.family("jobs", create=True)
    txn = db.transaction()
    assert txn.get(b"owner", family="jobs") is None
    txn.put(b"owner", b"first")
    other.drop_family("jobs")
    other.family("jobs", create=True).put(b"owner", b"second")
    with pytest.raises(nokv.Conflict):
        txn.commit()


def test_a_commit_that_is_checked_while_another_process_drops_a_family_conflicts(join, monkeypatch):
    """The two patches only fix the order of the threads. Each still calls the real method."""
    maintainer = join()
    maintainer.family("jobs", create=True)
    db = join()
    emptied, checked = threading.Event(), threading.Event()
    empty_family, make_room = nokv.DB._empty_family, db._port.make_room

    def empty_and_pause(*arguments, **options):
        empty_family(*arguments, **options)
        emptied.set()
        assert checked.wait(60)

    def replace_family():
        maintainer.drop_family("jobs")
        maintainer.family("jobs", create=True).put(b"owner", b"second")

    def make_room_late(handle, *arguments):
        if handle is db:
            checked.set()
            replacing.result()
            assert db.get(b"claim") is None  # Any read lets the handle catch up, as one of another thread would.
        make_room(handle, *arguments)

    txn = db.transaction()
    assert txn.get(b"owner", family="jobs") is None
    txn.put(b"claim", b"first")
    monkeypatch.setattr(nokv.DB, "_empty_family", empty_and_pause)
    monkeypatch.setattr(db._port, "make_room", make_room_late)
    with ThreadPoolExecutor(1) as thread:
        replacing = thread.submit(replace_family)
        assert emptied.wait(60)
        with pytest.raises(nokv.Conflict):
            txn.commit()
    assert checked.is_set()


def test_a_new_watcher_does_not_read_earlier_records(handles, monkeypatch):
    writer, db = handles
    for n in range(20):
        writer.put(b"%d" % n, b"")
    sizes, read_changes = [], nokv.engine.watch.read_changes

    def measured(segment, *arguments):
        began = segment.offset
        sequence = read_changes(segment, *arguments)
        sizes.append(segment.offset - began)
        return sequence

    monkeypatch.setattr("nokv.engine.watch.read_changes", measured)
    with db.watch() as watcher:
        writer.put(b"a", b"1")
        assert next(watcher).key == b"a"
    assert 0 < sum(sizes) < 200


def test_a_resumed_watcher_reads_the_earlier_writes_only_once(handles, monkeypatch):
    writer, db = handles
    first, sizes = writer.sequence, []
    for n in range(300):
        writer.put(b"%d" % n, b"")

    def measured(function, segment, *arguments):
        began = segment.offset
        result = function(segment, *arguments)
        sizes.append(segment.offset - began)
        return result

    monkeypatch.setattr(index, "GAP_BYTES", 200)
    monkeypatch.setattr(index, "mark_batches", partial(measured, index.mark_batches))
    monkeypatch.setattr("nokv.engine.watch.read_changes", partial(measured, nokv.engine.watch.read_changes))
    for is_indexed, n in [(False, 299), *((True, n) for n in (299, 298, 290, 295))]:
        sizes.clear()
        with db.watch(after=first + n) as watcher:
            assert next(watcher).key == b"%d" % n
        assert (sum(sizes) < 1000) == is_indexed
    for n in range(0, 300, 7):
        with db.watch(after=first + n) as watcher:
            assert [change.key for change in iter(watcher.poll, None)] == [b"%d" % each for each in range(n, 300)]


@pytest.mark.parametrize("error", [-8, 3, "one record", 1 << 40])
def test_a_watcher_misses_nothing_if_the_end_of_the_log_was_misjudged(handles, error):
    writer, db = handles
    writer.put(b"before", b"")
    with db.watch() as watcher:
        number, offset = watcher._source.log_end()
        writer.put(b"a", b"1")
        watcher._cursor._start = watcher._source.log_end() if error == "one record" else (number, offset + error)
        writer.put(b"b", b"2")
        assert [change.key for change in iter(watcher.poll, None)] == [b"a", b"b"]
