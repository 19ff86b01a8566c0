"""Data that was deleted long ago does not slow down any operation.

The tests count stored entries and the entries that reads step over (`DB.passed`). They never measure time.

See "What each method costs" in docs/reference/engine.md.
"""

import random
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import nokv
from tests.support.fakes.clock import FakeClock
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CrashFiles

A_FEW = 40  # the number of entries that a read may step over, however many were deleted


@pytest.fixture
def db() -> Iterator[nokv.DB]:
    """Yield a database whose background work runs only on request, so that nothing is cleaned up unnoticed."""
    with nokv.open("db", files=CrashFiles(), clock=FakeClock(), executor=StepExecutor(), families=["jobs"]) as db:
        yield db


def first(view: Any) -> object:
    return next(view.scan(prefix=b"job:", limit=1), None)


def last(view: Any) -> object:
    return next(view.scan(prefix=b"job:", limit=1, reverse=True), None)


def sought(view: Any) -> object:
    with view.iterator() as it:
        return it.item if it.seek(b"job:") else None


def sought_last(view: Any) -> object:
    with view.iterator(prefix=b"job:") as it:
        return it.item if it.seek_last() else None


def passed(db: nokv.DB, ask: Callable[[Any], object], view: Any = None) -> int:
    """Return the entries that a repeated read steps over. The first read may have to discover the deleted run."""
    answer = ask(view or db)
    before = db.passed
    assert ask(view or db) == answer
    return db.passed - before


ASKED = pytest.mark.parametrize("ask", [first, last, sought, sought_last])


def job(number: int) -> bytes:
    return b"job:%06d" % number


def worked_off(db: Any) -> None:
    for number in range(3000):
        db.put(job(number), b"x")
        db.delete(job(number))


def worked_off_later(db: Any) -> None:
    db.put_many([(job(number), b"x") for number in range(3000)])
    db.flush()
    for number in range(3000):
        db.delete(job(number))


def worked_off_and_flushed(db: Any) -> None:
    worked_off_later(db)
    db.flush()


def expired(db: Any) -> None:
    for number in range(3000):
        db.put(job(number), b"x", ttl_ms=5)
    db._clock.advance_ms(10)


def cleared(db: Any) -> None:
    db.put_many([(job(number), b"x") for number in range(3000)])
    db.delete_range(b"job:", b"job;")


def cleared_piece_by_piece(db: Any) -> None:
    for number in range(3000):
        db.put(job(number), b"x")
        if number % 3 == 2:
            db.delete_range(job(number - 2), job(number + 1))


def large_values(db: Any) -> None:
    db.put_many([(job(number), b"x" * 70_000) for number in range(100)])
    db.flush()
    for number in range(100):
        db.delete(job(number))


PASTS = [worked_off, worked_off_later, worked_off_and_flushed, expired, cleared, cleared_piece_by_piece, large_values]


@pytest.mark.long(ci=True)
@ASKED
@pytest.mark.parametrize("past", PASTS)
def test_asking_an_emptied_range(db: nokv.DB, past: Callable[[Any], None], ask: Callable[[Any], object]) -> None:
    past(db)
    assert passed(db, ask) <= A_FEW
    assert ask(db) is None


def test_an_emptied_family(db: nokv.DB) -> None:
    worked_off(db.family("jobs"))
    assert passed(db, first, db.family("jobs")) <= A_FEW


def test_counting_and_listing(db: nokv.DB) -> None:
    worked_off(db)
    db.put(b"live", b"1")
    assert passed(db, len) <= A_FEW
    assert passed(db, list) <= A_FEW


@pytest.mark.parametrize("reverse", [False, True])
def test_a_thousand_keys_that_have_moved_as_in_an_index(db: nokv.DB, reverse: bool) -> None:
    owners, moves = 1000, 50
    db.delete_many(job(owner) + b":%02d" % time for owner in range(owners) for time in range(moves))
    db.put_many({job(owner) + b":%02d" % moves: b"" for owner in range(owners)})
    assert passed(db, lambda db: list(db.scan(reverse=reverse))) <= owners * moves / 5


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("flushed", [False, True])
def test_a_known_run_is_found_at_the_first_look(db: nokv.DB, reverse: bool, flushed: bool) -> None:
    owners, moves = 20, 24
    db.delete_many(job(owner) + b":%02d" % time for owner in range(owners) for time in range(moves))
    db.put_many({job(owner) + b":%02d" % moves: b"" for owner in range(owners)})
    if flushed:
        db.flush()
    assert passed(db, lambda db: list(db.scan(reverse=reverse))) <= owners * (8 if flushed else 5)


@pytest.mark.parametrize("reverse", [False, True])
def test_a_scan_does_not_follow_deletes_far_beyond_its_bounds(db: nokv.DB, reverse: bool) -> None:
    worked_off(db)
    assert list(db.scan(job(1500), job(1510), reverse=reverse)) == []
    assert db.passed <= A_FEW


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("every", [1, 2, 5, 6, 37, 38, 100])
def test_deletes_in_memory_hide_their_own_keys_of_a_table_and_no_others(db: nokv.DB, reverse: bool, every: int) -> None:
    stored = {job(number): b"stored" for number in range(0, 400, every)}
    db.put_many(stored)
    db.flush()
    kept = dict(list(stored.items())[::2])
    db.put_many({job(number): b"early" for number in range(0, 400, 7) if job(number) not in kept})
    before = list(db.scan(reverse=reverse))
    with db.snapshot() as snapshot:
        db.delete_many(job(number) for number in range(400) if job(number) not in kept)
        for _ in range(2):  # The second round jumps over the runs that the first has found.
            assert list(db.scan(reverse=reverse)) == sorted(kept.items(), reverse=reverse)
            assert list(snapshot.scan(reverse=reverse)) == before


def test_a_repeated_seek_finds_keys_that_were_put_since(db: nokv.DB) -> None:
    """The memtable remembers where a seek has ended, which is wrong as soon as a key is put before that place."""
    db.put_many({job(number * 10): b"" for number in range(1000)})
    for last_digit in range(9, 0, -1):
        for number in range(0, 10_000, 500):
            assert next(db.scan(job(number + 1), values=False)) == job(number + last_digit + 1)
            db.put(job(number + last_digit), b"")


@pytest.mark.sample(1)
@pytest.mark.parametrize("order", ["queue", "stack", "by priority"])
def test_a_worker_pays_for_its_own_jobs_only(db: nokv.DB, order: str) -> None:
    """Each round finds a job, deletes it and puts a new one."""
    rng = random.Random(1)
    numbers = [rng.randrange(10**6) for _ in range(500)] if order == "by priority" else list(range(500))
    for number in numbers:
        db.put(job(number), b"x")
    following, rounds = 500, 3000
    ask = last if order == "stack" else first
    for _ in range(rounds):
        found: Any = ask(db)
        db.delete(found[0])
        db.put(job(rng.randrange(10**6) if order == "by priority" else following), b"x")
        following += 1
    assert db.passed <= A_FEW * rounds


def test_a_run_survives_the_switch_of_the_memtable(db: nokv.DB) -> None:
    worked_off(db)
    first(db)
    before = db.passed
    with db._access.write:
        db._writable().writer.replace_memtable(db)
    assert first(db) is None
    db.put(job(17), b"back")
    assert first(db) == (job(17), b"back")
    assert db.passed - before <= 2 * A_FEW


def versions(db: nokv.DB) -> int:
    return len(db._scan_all(db._view))


def test_a_counter_in_transactions(db: nokv.DB) -> None:
    """Each transaction's snapshot keeps one version, and only until the first write after the transaction ends."""

    def add(txn: Any) -> None:
        txn.put(b"count", str(int(txn.get(b"count", b"0")) + 1).encode())

    before = db.snapshot()
    for _ in range(300):
        db.run(add)
    assert before.get(b"count") is None
    assert versions(db) <= 3
    with db.snapshot() as now:
        for _ in range(300):
            db.run(add)
        assert now.get(b"count") == b"300"
        assert versions(db) <= 4
    before.close()
    assert db.get(b"count") == b"600"


def test_versions_of_views_that_ended(db: nokv.DB) -> None:
    """Later writes gradually remove the versions that many closed snapshots kept."""
    views = []
    for number in range(200):
        db.put(b"count", b"%d" % number)
        views.append(db.snapshot())
    for number, view in enumerate(views):
        assert view.get(b"count") == b"%d" % number
    assert versions(db) == 200
    kept = views[50]
    for view in views:
        if view is not kept:
            view.close()
    for _ in range(200):
        db.put(b"count", b"new")
        assert kept.get(b"count") == b"50"
    assert versions(db) <= 3


# -- views ------------------------------------------------------------------------------------------------------------
def test_closing_views_in_any_order(db: nokv.DB) -> None:
    """The amount of memory that closing moves must grow at most linearly with the number of snapshots."""
    rng = random.Random(1)
    for order in ("oldest first", "newest first", "any"):
        views = []
        for number in range(5000):
            db.put(b"k", b"%d" % number)
            views.append(db.snapshot())
        if order == "newest first":
            views.reverse()
        elif order == "any":
            rng.shuffle(views)
        before = db._held_moved
        for view in views:
            view.close()
        assert db._held_moved - before <= 100 * len(views)
        assert db._snapshot_sequences() == []


@pytest.mark.sample(5)
@pytest.mark.parametrize("seed", range(20))
def test_what_is_held(db: nokv.DB, seed: int) -> None:
    """Compare the snapshot list with a Counter, opening and closing snapshots in random order."""
    rng = random.Random(seed)
    held: Counter[int] = Counter()
    views: list[nokv.Snapshot] = []
    for _ in range(1500):
        draw = rng.random()
        if draw < 0.3:
            db.put(b"k", b"v")
        if draw < (0.6 if len(views) < 400 else 0.3) or not views:
            views.append(db.snapshot())
            held[views[-1].sequence] += 1
        else:
            at = min(len(views) - 1, int(rng.expovariate(0.02))) if seed % 2 else rng.randrange(len(views))
            view = views.pop(at)
            view.close()
            held[view.sequence] -= 1
        if views and rng.random() < 0.2:
            next(rng.choice(views).scan(), None)  # an older sequence is taken once more, for a moment
        if rng.random() < 0.1:
            assert db._snapshot_sequences() == sorted(held.elements())
            assert db._newest_snapshot == max(held.elements(), default=0)


@pytest.mark.parametrize("flushed", [False, True])
def test_many_views_of_one_key(db: nokv.DB, flushed: bool) -> None:
    """Each snapshot sees its own version of the key, in both directions, among the versions of all others."""
    views = []
    db.put(b"a", b"below")
    db.put(b"c", b"above")
    for number in range(60):
        if number % 10:
            db.put(b"b", b"%d" % number)
        else:
            db.delete(b"b")
        views.append(db.snapshot())
        if flushed and number == 40:
            db.flush()
    for number, view in enumerate(views):
        expected = [(b"a", b"below"), (b"b", b"%d" % number), (b"c", b"above")]
        if number % 10 == 0:
            del expected[1]
        assert list(view.scan()) == expected
        assert list(view.scan(reverse=True)) == expected[::-1]
        with view.iterator() as it:
            assert it.seek_last()
            found = [it.item]
            while it.prev():
                found.append(it.item)
        assert found == expected[::-1]
