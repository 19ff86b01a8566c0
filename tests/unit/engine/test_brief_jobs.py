"""A program that ends before the cleaner's first measurement still gets the space of its garbage back."""

import errno
from random import Random

import pytest

import nokv
from nokv.engine.compaction.survey import Survey
from nokv.engine.shared.tail import Tail
from nokv.engine.tree.versions import VersionSet
from tests.support.fakes.clock import FakeClock
from tests.support.knobs import knobs

MB = 1_000_000
DAY_MS = 86_400_000
LONG = pytest.mark.long(ci=True)


@pytest.fixture(autouse=True)
def no_timer():
    with knobs({"engine.background.reclaim.TICK_S": 3600.0}):
        yield


def stored_bytes(path):
    return sum(file.stat().st_size for file in path.iterdir() if file.suffix in (".sst", ".val"))


def documents(day, count, size):
    rng = Random(day)
    return {b"%02d:%04d" % (day, number): rng.randbytes(size) for number in range(count)}


def fill(path, count=20):
    with nokv.open(path) as db:
        db.put_many(documents(0, count, 100_000))
        return list(db)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize(("shared", "size"), [(False, 100_000), pytest.param(True, 2000, marks=LONG)])
@pytest.mark.parametrize("way", ["range", *(pytest.param(way, marks=LONG) for way in ("keys", "overwrite", "expiry"))])
def test_a_nightly_job_stays_near_its_live_data(memory_path, way, shared, size):
    clock = FakeClock()
    for day in range(8):
        today = documents(0 if way == "overwrite" else day, MB // size, size)
        with nokv.open(memory_path, shared=shared, clock=clock) as db:
            if way == "range":
                db.delete_range(None, min(today))
            for key in list(db) if way == "keys" else ():
                db.delete(key)
            for key, value in today.items():
                db.put(key, value, ttl_ms=DAY_MS // 2 if way == "expiry" else None)
        assert stored_bytes(memory_path) < 3.5 * MB
        with nokv.open(memory_path, read_only=True, clock=clock) as db:
            assert dict(db) == today
        clock.advance_ms(DAY_MS)


@pytest.mark.sample(1)
@pytest.mark.parametrize("shared", [False, pytest.param(True, marks=LONG)])
@pytest.mark.parametrize("in_batch", [False, True])
def test_a_job_that_only_deletes_frees_the_space(memory_path, shared, in_batch):
    *old, newest = fill(memory_path, 90)
    with nokv.open(memory_path, shared=shared) as db:
        if in_batch:
            db.run(lambda txn: [txn.delete(key) for key in old])
        else:
            db.delete_range(None, newest)
    assert stored_bytes(memory_path) < MB
    with nokv.open(memory_path) as db:
        assert list(db) == [newest]


@pytest.mark.parametrize("shared", [False, pytest.param(True, marks=LONG)])
def test_a_watcher_resumes_after_a_close_that_has_cleaned_up(memory_path, shared):
    newest = fill(memory_path, 90)[-1]
    with nokv.open(memory_path, shared=shared) as db:
        position = db.sequence
        db.put(b"order", b"new")
        db.delete_range(None, newest)
    assert stored_bytes(memory_path) < MB
    with nokv.open(memory_path, shared=shared) as db, db.watch(prefix=b"order", after=position) as changes:
        assert changes.poll().value == b"new"
        assert list(db) == [newest, b"order"]


@pytest.mark.sample(1)
@pytest.mark.parametrize("flushes", [False, True])
@pytest.mark.parametrize("way", ["delete", "overwrite", "range"])
def test_many_jobs_that_each_remove_little_free_the_space(memory_path, way, flushes):
    with nokv.open(memory_path) as db:
        db.put_many(documents(0, 200, 20_000) | documents(1, 2000, 10))
    for job in range(20):
        keys = [b"00:%04d" % number for number in range(10 * job, 10 * job + 10)]
        with nokv.open(memory_path, durability="process") as db:
            if way == "range":
                db.delete_range(keys[0], keys[-1] + b"\0")
            for key in keys if way != "range" else ():
                db.delete(key) if way == "delete" else db.put(key, b"done")
            if flushes:
                db.put(b"state", bytes(70_000))
    assert stored_bytes(memory_path) < 1.3 * MB  # Less than 1 MiB of garbage stays.


@LONG
@pytest.mark.parametrize("jobs", [1, 10])
def test_shared_jobs_that_only_overwrite_free_the_space(memory_path, jobs):
    keys = fill(memory_path, 200)
    for job in range(jobs):
        with nokv.open(memory_path, shared=True) as db:
            db.put_many(dict.fromkeys(keys[job::jobs], b"done"))
    assert stored_bytes(memory_path) < 8.4 * MB  # A smaller directory starts no helper.


def test_jobs_do_not_measure_the_garbage_of_an_earlier_one_again(memory_path, monkeypatch):
    keys, surveys = fill(memory_path, 40), []
    with nokv.open(memory_path) as db:
        db.delete_range(None, keys[10])
    monkeypatch.setattr(Survey, "measure", lambda *arguments: surveys.append(arguments))
    for rows in (documents(1, 1, 10), documents(1, 1, 20), {}):
        with nokv.open(memory_path) as db:
            db.put_many(rows)
    assert not surveys


def test_a_flush_makes_the_close_measure_only_if_it_hides_much(memory_path, monkeypatch):
    keys, surveys = fill(memory_path, 40), []
    with monkeypatch.context() as patch:
        patch.setattr(Survey, "measure", lambda *arguments: surveys.append(arguments))
        with nokv.open(memory_path) as db:
            db.put(b"job", b"done")
            db.flush()
    assert not surveys
    with nokv.open(memory_path) as db:
        db.put_many(dict.fromkeys(keys, b"done"))
        db.flush()
    assert stored_bytes(memory_path) < 1.3 * MB


def test_a_close_after_small_changes_does_not_measure(memory_path, monkeypatch):
    keys, surveys = fill(memory_path), []
    with nokv.open(memory_path) as db:
        db.put_many({b"archive": Random(0).randbytes(MB), b"temporary:1": b"1", b"z": b"1"})
    monkeypatch.setattr(Survey, "measure", lambda *arguments: surveys.append(arguments))
    with nokv.open(memory_path) as db:
        db.put(b"small", b"1")
        db.delete(keys[0])
        db.delete_range(prefix=b"temporary:")
    assert not surveys


@pytest.mark.sample(1)
@pytest.mark.parametrize("obstacle", ["CLOSE_BYTES_MAX", "CLOSE_STEP_BYTES_MAX", "full disk"])
def test_a_close_that_cannot_clean_up_leaves_that_to_a_later_one(memory_path, monkeypatch, obstacle):
    def refuse(*_arguments, **_options):
        raise OSError(errno.ENOSPC, "No space left on device")

    newest = fill(memory_path)[-1]
    with monkeypatch.context() as patch, nokv.open(memory_path) as db:
        if obstacle != "full disk":
            patch.setattr(f"nokv.engine.background.compactor.{obstacle}", 1)
        else:
            patch.setattr(VersionSet, "run", refuse)
        db.delete_range(None, newest)
    assert stored_bytes(memory_path) > 2 * MB
    with nokv.open(memory_path) as db:
        assert list(db) == [newest]
        db.put_many(documents(1, 11, 100_000))
    assert stored_bytes(memory_path) < 1.5 * MB


def test_a_flush_of_many_keys_leaves_the_measuring_to_the_close(memory_path, monkeypatch):
    keys, examined = fill(memory_path, 40), []
    monkeypatch.setattr("nokv.engine.background.cleaner.earns_survey", lambda *given, **_: examined.append(given))
    with nokv.open(memory_path) as db:
        db.put_many(dict.fromkeys([*keys, *(b"new %d" % number for number in range(2000))], b"done"))
        db.flush()
    assert not examined
    assert stored_bytes(memory_path) < 1.3 * MB


def overwrite_large(db, run):
    db.put_many(dict.fromkeys([b"large:%03d" % number for number in range(run, 100, 20)], b"done"))


def delete_large(db, run):
    db.delete_range(b"large:%03d" % (5 * run), b"large:%03d" % (5 * run + 5))


def delete_locks(db, _run):
    for number in range(32):
        db.delete(b"lock:%d" % number)


def put_one(db, run):
    db.put(b"new:%d" % run, b"1")


def delete_small(db, run):
    db.delete(b"small:%04d" % run)


# Which values have expired, the job, its runs, and whether it must free the large values. If not, it must not measure.
CLOSES = {
    "a new key": (None, put_one, 12, False),
    "a small delete": (None, delete_small, 12, False),
    "missing keys": (None, delete_locks, 12, False),
    "only reads of an expired directory": ("both", lambda db, _: db.get(b"small:0001"), 2, False),
    "small overwrites of large values": (None, overwrite_large, 20, True),
    "range deletes of large values": (None, delete_large, 20, True),
    "one write after everything has expired": ("both", put_one, 1, True),
    "a few writes after the large values have expired": ("large", delete_locks, 1, True),
}


@pytest.mark.sample(2)
@pytest.mark.parametrize("shared", [False, pytest.param(True, marks=LONG)])
@pytest.mark.parametrize("case", CLOSES)
def test_a_close_pays_in_proportion_to_its_own_writes(memory_path, monkeypatch, case, shared):
    expired, job, runs, frees = CLOSES[case]
    with nokv.open(memory_path, clock=FakeClock()) as db:  # Its time is long past.
        large = {b"large:%03d" % number: Random(number).randbytes(100_000) for number in range(100)}
        db.put_many(large, ttl_ms=DAY_MS if expired else None)
        small = {b"small:%04d" % number: b"1" for number in range(1000)}
        db.put_many(small, ttl_ms=DAY_MS if expired == "both" else None)
    if not frees:
        monkeypatch.setattr(Survey, "measure", lambda *_: pytest.fail("the close has measured"))
    for run in range(runs):
        with nokv.open(memory_path, shared=shared) as db:
            job(db, run)
    assert stored_bytes(memory_path) < (8.4 if shared else 1.3) * MB if frees else stored_bytes(memory_path) > 10 * MB


def test_a_shared_close_does_not_read_what_earlier_runs_have_logged(memory_path, monkeypatch):
    fill(memory_path, 90)
    with nokv.open(memory_path, shared=True) as db:
        db.put_many(documents(1, 1000, 1))
    monkeypatch.setattr(Tail, "reach", lambda *_: pytest.fail("the close has read the log"))
    with nokv.open(memory_path, shared=True) as db:
        db.put(b"new", b"1")
