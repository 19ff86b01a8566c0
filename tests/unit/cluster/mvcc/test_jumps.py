"""Scans that jump over old versions return what a reader of every row does, and read few rows."""

import random

import pytest

from nokv._ext.base.batch import WriteBatch
from nokv._ext.cluster.mvcc import TS_MAX, Budget, Lifetimes, encode_write, versioned_key
from nokv.cluster.mvcc import MvccReader
from nokv.cluster.mvcc.dead_runs import DeadRuns
from nokv.cluster.mvcc.locks import KIND_DELETE, KIND_PUT, Lock, LockedKeys, encode_lock, lock_key
from nokv.cluster.mvcc.ranges import RangeKind, RangeRecord, encode_range
from nokv.cluster.mvcc.view import RegionView
from nokv.cluster.raftstore.data.scans import REVERSE, run_scan
from nokv.cluster.timestamps import compose, physical_ms
from nokv.errors import KeyLocked
from tests.support.knobs import knobs
from tests.unit.cluster.mvcc.dict_view import DictView

ROLLBACK = 3
WRITE_FAMILY = 2
BOTH_WAYS = pytest.mark.parametrize("reverse", [False, True])


class History:
    """The records of a region, which report each commit to its runs. A commit takes one millisecond."""

    def __init__(self, promoted=()):
        self.engine = DictView({"plain": dict.fromkeys(promoted, b"promoted")})
        self.view = RegionView(self.engine)
        self.dead = DeadRuns()
        self.reader = MvccReader(self.view, LockedKeys(), self.dead)
        self.ts = compose(1)

    def commit(self, keys, kind, *, ttl_ms=0):
        self.ts += compose(1)
        batch, expires_ms = WriteBatch(), ttl_ms and physical_ms(self.ts) + ttl_ms
        record = encode_write(kind, self.ts, b"%d" % self.ts if kind == KIND_PUT else None, expires_ms=expires_ms)
        for key in keys:
            self.engine.family("write").rows[versioned_key(key, self.ts)] = record
            batch.put(versioned_key(key, self.ts), record, WRITE_FAMILY)
        if self.dead.needs_writes:
            self.dead.written(batch, WRITE_FAMILY)
        self.view.ranges.written(keys, self.ts - 1)

    def finish(self, keys):
        self.commit(keys, KIND_PUT)
        self.commit(keys, KIND_DELETE)

    def delete_range(self, low, high):
        self.ts += compose(1)
        record = RangeRecord(RangeKind.TOMBSTONE, low, high, self.ts - 1, self.ts)
        self.engine.family("lock").rows[record.key] = encode_range(record)
        self.view.ranges.apply(record.key, encode_range(record))
        self.view.ranges.written([], self.ts - 1)

    def snapshot(self):
        """Return a reader of a copy of the records, with the fork that it uses."""
        copy, fork = DictView({name: dict(rows) for name, rows in self.engine.families.items()}), self.dead.fork()
        return MvccReader(self.view.at(copy), LockedKeys(), fork), fork

    def head(self, reverse, ts=TS_MAX, reader=None):
        """Return the first key of a scan, and the number of rows that it has read."""
        budget, lifetimes = Budget(10**6), Lifetimes(physical_ms(min(ts, self.ts)))
        options = {"limit": 1, "reverse": reverse, "lifetimes": lifetimes, "budget": budget}
        ((key, _),), _ = (reader or self.reader).scan(ts=ts, **options)
        return key, 10**6 - budget.rows


def jobs(count, reverse):
    """Return keys in the order in which a scan meets them."""
    return sorted((b"%05d" % number for number in range(count)), reverse=reverse)


@BOTH_WAYS
@pytest.mark.parametrize("end", ["deleted", "expired"])
def test_the_head_of_a_queue_is_found_without_reading_the_finished_jobs(reverse, end):
    history = History()
    *finished, head = jobs(2000, reverse)
    if end == "deleted":
        history.finish(finished)
    else:
        history.commit(finished, KIND_PUT, ttl_ms=1)
    history.commit([head], KIND_PUT)
    assert history.head(reverse)[1] >= 2000
    key, rows = history.head(reverse)
    assert key == head and rows < 100


@BOTH_WAYS
def test_a_reader_that_is_older_than_the_last_deletes_jumps_too_and_sees_their_keys(reverse):
    history = History()
    *finished, first, second, third = jobs(2000, reverse)
    history.finish(finished)
    history.commit([first, second, third], KIND_PUT)
    earlier_ts = history.ts
    history.commit([first, second], KIND_DELETE)
    assert history.head(reverse)[0] == third
    key, rows = history.head(reverse, earlier_ts)
    assert key == first and rows < 100


@BOTH_WAYS
def test_a_put_among_the_finished_jobs_is_found_even_if_it_comes_during_the_scan_of_a_snapshot(reverse):
    history = History()
    *finished, head = jobs(2000, reverse)
    history.finish(finished)
    history.commit([head], KIND_PUT)
    reader, fork = history.snapshot()
    history.commit([finished[1500]], KIND_PUT)
    assert history.head(reverse, reader=reader)[0] == head
    history.dead.join(fork)
    key, rows = history.head(reverse)
    assert key == finished[1500] and rows < 200
    history.commit([finished[700]], KIND_PUT)
    key, rows = history.head(reverse)
    assert key == finished[700] and rows < 200


@BOTH_WAYS
def test_a_scan_seeks_past_the_versions_of_a_hot_key(reverse):
    history = History()
    for _ in range(1000):
        history.commit([b"counter"], KIND_PUT)
    for ts in (history.ts, history.ts - compose(500)):
        budget = Budget(200)
        assert history.reader.scan(ts=ts, reverse=reverse, budget=budget) == ([(b"counter", b"%d" % ts)], False)
        assert budget.stopped_at is None


@pytest.mark.sample(8)
@pytest.mark.parametrize("seed", range(40))
def test_scans_that_jump_agree_with_gets(seed):
    rng = random.Random(seed)
    keys = [b"", b"\0", *(b"%02d" % number for number in range(14)), b"13\0"]
    limits = {
        "cluster.mvcc.sources.DEAD_ROWS_MIN": rng.choice((1, 2, 5)),
        "cluster.mvcc.sources.VERSIONS_MAX": rng.choice((1, 2, 4, 128)),
        "cluster.mvcc.dead_runs.DEATHS_MAX": rng.choice((1, 4, 4096)),
        "cluster.mvcc.dead_runs.RUNS_MAX": rng.choice((2, 4096, 4096)),
        "cluster.mvcc.dead_runs.MISSED_MAX": rng.choice((1, 4096)),
    }
    history = History(promoted=rng.sample(keys, 3))

    def compare(reader, newest_ts):
        ts = rng.choice((TS_MAX, newest_ts, newest_ts + compose(3), max(newest_ts - compose(rng.randrange(9)), 1)))
        now_ms = physical_ms(newest_ts if ts == TS_MAX else ts)
        low, high = rng.choice(((b"", b""), sorted(rng.sample(keys, 2))))
        reverse, limit = rng.random() < 0.5, rng.choice((0, 0, 1, 2))
        wanted = sorted((key for key in keys if low <= key and (not high or key < high)), reverse=reverse)
        values = reader.get_many(wanted, ts, lifetimes=Lifetimes(now_ms))
        expected = [(key, value) for key, value in zip(wanted, values, strict=True) if value is not None]
        found, _ = reader.scan(low, high, ts, reverse=reverse, limit=limit, lifetimes=Lifetimes(now_ms))
        assert found == expected[: limit or None]

    snapshots = []
    with knobs(limits):
        for _ in range(150):
            choice = rng.random()
            if choice < 0.02:
                history.delete_range(*sorted(rng.sample(keys[2:], 2)))
            elif choice < 0.15:
                snapshots.append((*history.snapshot(), history.ts))
            elif choice < 0.3 and snapshots:
                reader, fork, ts = snapshots.pop(rng.randrange(len(snapshots)))
                compare(reader, ts)
                history.dead.join(fork)
            else:
                kind = rng.choice((KIND_PUT, KIND_PUT, KIND_DELETE, KIND_DELETE, KIND_DELETE, ROLLBACK))
                count = 1 if kind == KIND_PUT else 4
                history.commit(rng.sample(keys, count), kind, ttl_ms=rng.choice((0, 2)) if kind == KIND_PUT else 0)
            compare(history.reader, history.ts)


@BOTH_WAYS
@pytest.mark.parametrize("is_snapshot", [False, True])
def test_a_scan_checks_the_locks_of_a_large_transaction_in_slices(reverse, is_snapshot):
    history = History()
    *own, last = jobs(1000, reverse)
    history.commit([last], KIND_PUT)
    locks = history.engine.family("lock").rows
    locks.update({lock_key(key): encode_lock(Lock(5, key, 0, 6, KIND_DELETE, None)) for key in own})

    def scan():
        locked = LockedKeys(locks)
        reader = MvccReader(history.view, locked.frozen() if is_snapshot else locked)
        slices, count = run_scan(history.view, reader, (b"", b"", 0, REVERSE * reverse), TS_MAX, [5], Lifetimes(0)), 1
        try:
            while True:
                next(slices)
                count += 1
        except StopIteration as end:
            return end.value, count

    with knobs({"cluster.raftstore.data.scans.ROWS_PER_SLICE": 400}):
        (pairs, more), slices = scan()
        assert [key for key, _ in pairs.unpacked()] == [last] and not more and slices == 10
        locks[lock_key(own[-1])] = encode_lock(Lock(7, b"", 0, 8, KIND_DELETE, None))
        error, _ = scan()
        assert isinstance(error, KeyLocked) and error.lock[0] == own[-1]
