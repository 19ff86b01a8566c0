"""The pending writes of a transaction: scans against a dict, their cost, counters, and commits that need no Python."""

import random
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import nokv
from nokv._ext.base.pending import ABSENT, PendingWrites
from nokv.api.numeric import addition
from nokv.engine.transaction import Transaction
from nokv.engine.validation import Validator
from tests.support.knobs import knobs

KEYS = [b"", *(b"%02d" % number + tail for number in range(40) for tail in (b"", b"\0")), b"\xff"]


@pytest.fixture(params=[False, True], ids=["plain", "shared"])
def db(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[nokv.DB]:
    with nokv.open(tmp_path / "db", durability="process", families=["other"], shared=request.param) as db:
        yield db


def random_range(rng: random.Random) -> tuple[bytes, bytes | None]:
    first, last = sorted(rng.sample(KEYS, 2))
    return rng.choice([first, first, b""]), rng.choice([last, last, None])


def inside(key: bytes, first: bytes, last: bytes | None) -> bool:
    return first <= key and (last is None or key < last)


@pytest.mark.parametrize("seed", range(4))
def test_deleted_ranges_are_merged_and_drop_earlier_writes(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(30):
        pending, model = PendingWrites(), {}
        for number in range(12):
            key, at = rng.choice(KEYS), rng.randrange(len(KEYS))
            model[key] = rng.choice([None, b"%d" % number])
            pending.write(key, model[key], number + 1)
            first, last = KEYS[at], [*KEYS, None][min(at + rng.randint(1, 12), len(KEYS))]
            pending.erase(first, last)
            model |= {key: None for key in KEYS if inside(key, first, last)}
            assert [pending.get(key) for key in KEYS] == [model.get(key, ABSENT) for key in KEYS]
            assert list(pending.walk(b"", None, False)) == sorted(pair for pair in pending.values.items() if pair[1])
            assert pending.expiries.keys() == pending.values.keys()
            bounds = [bound for erased in pending.erased for bound in erased if bound is not None]
            assert bounds == sorted(set(bounds))


@pytest.mark.parametrize("seed", range(3))
def test_open_scans_show_the_writes_that_came_before_them(db: nokv.DB, seed: int) -> None:
    rng = random.Random(seed)
    with knobs({"_ext.db.transaction.HIDDEN_ROWS_MIN": (1, 2, 8)[seed]}):
        for _ in range(25):
            db.put_many(dict.fromkeys(rng.sample(KEYS, 60), b"stored"))
            model, scans = dict(db.scan()), []
            with db.transaction() as txn:
                for number in range(120):
                    key, action = rng.choice(KEYS), rng.random()
                    if action < 0.2:
                        txn[key] = model[key] = b"%d" % number
                    elif action < 0.4:
                        for doomed in KEYS[KEYS.index(key) :][: rng.randint(1, 10)]:
                            txn.delete(doomed)
                            model.pop(doomed, None)
                    elif action < 0.42:
                        first, last = random_range(rng)
                        txn.delete_range(first, last)
                        model = {key: value for key, value in model.items() if not inside(key, first, last)}
                    elif action < 0.65 or not scans:
                        first, last = random_range(rng)
                        reverse, limit = rng.random() < 0.5, rng.choice([None, None, 1, 5])
                        keys, values = rng.choice([(True, True), (True, False), (False, True)])
                        rows = sorted((row for row in model.items() if inside(row[0], first, last)), reverse=reverse)
                        expected = [row if keys and values else row[values] for row in rows[:limit]]
                        scan = txn.scan(first, last, reverse=reverse, limit=limit, keys=keys, values=values)
                        scans.append((scan, expected))
                    else:
                        (scan, expected), count = rng.choice(scans[-5:]), rng.choice([1, 3, 100])
                        assert scan.fetch(count) == expected[:count]
                        del expected[:count]
                assert txn.count() == len(model)
            assert dict(db.scan()) == model == dict(db.scan(limit=db.count()))


def test_a_range_that_scans_jump_over_was_still_read(db: nokv.DB) -> None:
    db.put_many((b"%03d" % number, b"") for number in range(100))
    for written, conflicts in ((b"0305", True), (b"0505", False)):
        txn = db.transaction()
        for _ in range(50):
            txn.popitem()
        db.put(written, b"")
        if conflicts:
            with pytest.raises(nokv.Conflict):
                txn.commit()
            db.delete(written)
        else:
            txn.commit()
    assert db.count() == 51


def take_stored(txn: Transaction, count: int, *, reverse: bool = False) -> None:
    for _ in range(count):
        (key,) = txn.scan(limit=1, values=False, reverse=reverse)
        txn.delete(key)


def take_stored_backwards(txn: Transaction, count: int) -> None:
    take_stored(txn, count, reverse=True)


def take_overwritten(txn: Transaction, count: int) -> None:
    txn.put_many(list(txn.scan()))
    take_stored(txn, count)


def erase_one_by_one(txn: Transaction, count: int) -> None:
    for _ in range(count):
        (key,) = txn.scan(limit=1, values=False)
        txn.delete_range(prefix=key)


def scan_between_writes(txn: Transaction, count: int) -> None:
    for number in range(count):
        assert not list(txn.scan(prefix=b"new%06d" % number, limit=1))
        txn.put_many((b"new%06d%02d" % (number, item), b"") for item in range(20))


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    "work", [take_stored, take_stored_backwards, take_overwritten, erase_one_by_one, scan_between_writes]
)
def test_a_step_costs_the_same_in_a_long_transaction(db: nokv.DB, work: Callable[[Transaction, int], None]) -> None:
    def cost_s(count: int) -> float:
        db.clear()
        db.put_many((b"%06d" % number, b"") for number in range(count))
        began = time.thread_time()
        with db.transaction() as txn:
            work(txn, count)
            with txn.outside():
                db.family("other").put(b"key", b"")  # Now the commit has to check the ranges that were read.
        return (time.thread_time() - began) / count

    short = min(cost_s(100) for _ in range(2))
    assert any(cost_s(3000) < 5 * short for _ in range(3))


NUMBERS = [0, 1, -1, 9, -10, 10**18 - 1, 1 - 10**18, 10**18, -(10**18), 2**63 - 1, -(2**63), 2**64, 0.5]


def test_an_increment_agrees_with_the_general_arithmetic(db: nokv.DB) -> None:
    for stored in [None, b"007", b"-0", b"+5", b"1e3", *(repr(number).encode() for number in NUMBERS)]:
        for by in NUMBERS:
            db.delete(b"n") if stored is None else db.put(b"n", stored)
            total = db.increment(b"n", by)
            data, expected = addition(by).apply(b"n", stored)
            assert (db[b"n"], total, type(total)) == (data, expected, type(expected))
    for stored, by in [(b"", 1), (b"-", 1), (b"1-", 1), (b" 1", 1), (b"1:", 1), (b"1", True)]:
        db.put(b"n", stored)
        with pytest.raises(nokv.UsageError):
            db.increment(b"n", by)
        assert db[b"n"] == stored


@pytest.mark.parametrize("in_transaction", [False, True])
def test_an_int_view_adds_exactly_or_refuses(db: nokv.DB, in_transaction: bool) -> None:
    counters, integers = db.typed(key=str, value=int), [number for number in NUMBERS if type(number) is int]

    def add(by):
        return (
            db.run(lambda txn: counters.within(txn).increment("n", by))
            if in_transaction
            else counters.increment("n", by)
        )

    for stored in [None, *(number for number in integers if -(2**63) <= number < 2**63)]:
        for by in integers:
            counters.delete("n") if stored is None else counters.put("n", stored)
            if -(2**63) <= (total := (stored or 0) + by) < 2**63:
                assert add(by) == total == counters["n"]
            else:
                with pytest.raises(nokv.UsageError):
                    add(by)
                assert counters.get("n") == stored
    db.put(b"n", b"42")
    with pytest.raises(nokv.SchemaMismatch):
        add(1)


def test_a_counter_keeps_its_expiry_in_memory_and_in_tables(db: nokv.DB) -> None:
    family = db.family("other")
    family.increment(b"expires", ttl_ms=10**9)
    family.increment(b"stays")
    for settle in (db.sync, db.flush, db.compact):
        settle()
        for key in (b"expires", b"stays"):
            family.increment(key, ttl_ms=1)
        assert 10**9 - 10**6 < family.ttl(b"expires") <= 10**9
        assert family.ttl(b"stays") is None


def test_a_commit_without_other_writes_needs_no_general_check(db: nokv.DB, monkeypatch: pytest.MonkeyPatch) -> None:
    other = db.family("other")
    db.put(b"a", b"1")  # The first write prepares the log.
    monkeypatch.delattr(Validator, "commit")
    with db.transaction() as txn:
        txn.put(b"b", txn.popitem()[1], family=other, ttl_ms=10**9)
    assert (other.increment(b"b"), other.pop(b"b"), db.count(), other.count()) == (2, b"2", 0, 0)


def test_a_commit_keeps_old_values_only_for_other_readers(tmp_path: Path) -> None:
    with nokv.open(tmp_path) as db:
        db.put(b"a", b"00")
        used = db._view.mem.used_bytes
        for number in range(1, 50):
            with db.transaction() as txn:
                txn[b"a"] = b"%02d" % (int(txn[b"a"]) + 1)
            assert db[b"a"] == b"%02d" % number
        assert db._view.mem.used_bytes == used
        with db.snapshot() as snapshot, db.transaction() as txn:
            txn[b"a"] = b"50"
            txn.commit()
            assert (snapshot[b"a"], db._snapshot_sequences()) == (b"49", [snapshot.sequence])
