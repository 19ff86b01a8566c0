"""A sweep drops exactly the versions that no reader at or above the safe point can see."""

from pathlib import Path
from random import Random
from typing import Any

import pytest

import nokv
from nokv import WriteBatch
from nokv._ext.cluster.mvcc import encode_key, encode_write, split_versioned_key, versioned_key, write_extras
from nokv._ext.cluster.sweep import sample_keys, sweep
from nokv._ext.cluster.walk import Walk
from nokv.cluster.mvcc import FAMILY_DEFAULT, FAMILY_WRITE, MVCC_FAMILIES, MvccReader
from nokv.errors import Corruption
from tests.counts import count
from tests.support.fakes.executor import StepExecutor
from tests.support.knobs import drawn_from
from tests.support.knobs.table import ENGINE, STORE

PUT, DELETE, ROLLBACK, LOCK = 1, 2, 3, 4
MS = 1 << 18  # a millisecond of timestamps


class Versions:
    def __init__(self, path: Path) -> None:
        # A sweep's result depends on what has been flushed, so no thread may change that between two sweeps.
        self.db = nokv.open(path, executor=StepExecutor(inline=True))
        for name in MVCC_FAMILIES:
            self.db.family(name, create=True)
        self.write = self.db.family(FAMILY_WRITE)
        self.default = self.db.family(FAMILY_DEFAULT)

    def put(self, key: bytes, ts: int, value: bytes, start_ts: int | None = None, expires_ms: int = 0) -> None:
        start = ts if start_ts is None else start_ts
        if len(value) > 1024:
            self.default.put(versioned_key(key, start), value)
            self.write.put(versioned_key(key, ts), encode_write(PUT, start, expires_ms=expires_ms))
        else:
            self.write.put(versioned_key(key, ts), encode_write(PUT, start, value, expires_ms=expires_ms))

    def mark(self, key: bytes, ts: int, kind: int) -> None:
        self.write.put(versioned_key(key, ts), encode_write(kind, ts))

    def sweep(self, safe: int, limit: int = 1 << 40, low: bytes = b"", high: bytes = b"") -> int:
        """Sweep as a store does, by searching first and then deleting from the key found. Return the floor."""
        go_on: bytes | None = low
        floor = 0
        while go_on is not None:
            families = self.write.id, self.default.id
            how: Any = {"promoted": True, "limit": limit, "now_ms": safe >> 18}
            search = (self.db, self.db.sequence, go_on, high, safe, *families)
            found, timestamp, *_ = result = sweep(*search, **how)
            assert sweep(*search, **how, read_ahead=5) == result
            if found is not None and timestamp:
                batch = WriteBatch()
                found, timestamp, *_ = sweep(
                    self.db, self.db.sequence, found, high, safe, *families, **how, batch=batch
                )
                assert len(batch)
                self.db.write(batch)
                floor = max(floor, timestamp)
            go_on = found
        return floor

    def image(self, ts: int) -> list[tuple[bytes, bytes]]:
        pairs, more = MvccReader(self.db).scan(ts=ts)
        assert not more
        return pairs


@pytest.fixture
def versions(tmp_path: Path) -> Versions:
    return Versions(tmp_path / "db")


@pytest.mark.sample(2)
@pytest.mark.counted
@pytest.mark.parametrize("seed", range(count(10, 60, 600)))
@drawn_from(ENGINE, STORE)
def test_readers_above_the_safe_point_see_no_difference(versions: Versions, seed: int) -> None:
    print(f"seed {seed}")
    random = Random(seed)
    keys = [random.randbytes(random.choice([0, 1, 3, 8, 9, 20])) for _ in range(40)]
    keys += [b"queue%04d" % number for number in range(60)]
    for key in keys:
        if random.random() < 0.4:
            versions.db.put(key, b"plain")
    ts = 10 * MS
    for _ in range(900):
        ts += random.randrange(1, 4) * MS
        key = random.choice(keys if random.random() < 0.7 else keys[:3])
        kind = random.choice([PUT, PUT, PUT, DELETE, DELETE, ROLLBACK, LOCK])
        if kind == PUT:
            expires_ms = (ts >> 18) + random.randrange(1, 900) if random.random() < 0.3 else 0
            value = random.randbytes(random.choice([0, 5, 1025]))
            start_ts = (
                ts - random.randrange(30) * MS if len(value) <= 1024 else ts
            )  # a transaction that has read nothing
            versions.put(key, ts, value, max(start_ts, 1), expires_ms)
        else:
            versions.mark(key, ts, kind)
        if random.random() < 0.01:
            versions.db.flush()
    for key in keys[40:]:
        if random.random() < 0.9:
            ts += MS
            versions.mark(key, ts, DELETE)
    for safe in sorted(random.sample(range(1, ts + 5), 4)):
        looks = sorted({safe, ts + 900 * MS, *(random.randrange(safe, ts + 900 * MS) for _ in range(9))})
        before = {look: versions.image(look) for look in looks}
        floor = versions.sweep(safe, limit=random.choice([1, 7, 100, 1 << 40]))
        assert floor <= safe
        assert {look: versions.image(look) for look in looks} == before
        if random.random() < 0.5:
            versions.db.compact()
            assert {look: versions.image(look) for look in looks} == before
    # Exactly the versions that the definition requires must remain.
    newest: dict[bytes, int] = {}
    for encoded, record in versions.write.scan():
        key, commit_ts = split_versioned_key(encoded)
        if commit_ts <= safe and record[0] & 15 in (PUT, DELETE):
            assert key not in newest
            assert record[0] & 15 == PUT
            assert not 0 < write_extras(record)[0] <= safe >> 18
            newest[key] = commit_ts
    long_values = {split_versioned_key(encoded) for encoded, _ in versions.default.scan()}
    wanted = {
        split_versioned_key(encoded)
        for encoded, record in versions.write.scan()
        if record[0] & 15 == PUT and not record[1] & 1
    }
    assert long_values == wanted
    assert not {key for key, _ in versions.db.scan()} & set(newest)  # hidden by a commit
    versions.db.close()


def test_an_older_start_of_the_value_that_stays(versions: Versions) -> None:
    """The value is stored at its start_ts, below the commit timestamp. The deleted range must end before the value."""
    long = bytes(2000)
    for ts in range(1, 9):
        versions.put(b"k", 10 * ts, long, start_ts=10 * ts - 5)
    versions.sweep(85)
    assert MvccReader(versions.db).get(b"k", 85) == long
    assert len(list(versions.default.scan())) == 1


def test_only_the_region_is_swept(versions: Versions) -> None:
    for key in (b"a", b"b", b"c"):
        versions.put(key, 1, b"1")
        versions.put(key, 2, b"2")
    versions.sweep(9, low=encode_key(b"b"), high=encode_key(b"c"))
    assert [versions.image(1), versions.image(2)] == [
        [(b"a", b"1"), (b"c", b"1")],
        [(k, b"2") for k in (b"a", b"b", b"c")],
    ]


def test_consumed_items_go_as_one_range(versions: Versions) -> None:
    for number in range(2000):
        versions.put(b"%05d" % number, 2 * number + 1, b"item")
        versions.mark(b"%05d" % number, 2 * number + 2, DELETE)
    batch = WriteBatch()
    db, write, default = versions.db, versions.write, versions.default
    _, floor, _, _, removed, _ = sweep(
        db, db.sequence, b"", b"", 9999, write.id, default.id, promoted=False, limit=1 << 40, batch=batch
    )
    assert (len(batch), floor, removed) == (2, 4000, 4000)  # one range in each family


def test_a_step_counts_the_search_for_promoted_records_and_does_not_repeat_it_for_puts(versions: Versions) -> None:
    db, families = versions.db, (versions.write.id, versions.default.id)
    for number in range(100):
        db.put(b"%03d" % number, b"promoted")
        versions.put(b"%03d" % number, 5, b"new")
    versions.mark(b"007", 6, DELETE)

    def removed(swept_ts: int) -> int:
        how: Any = {"promoted": True, "limit": 400, "batch": (batch := WriteBatch()), "swept_ts": swept_ts}
        before = db.count()
        sweep(db, db.sequence, b"", b"", 9, *families, **how)
        db.write(batch)
        return before - db.count()

    assert removed(swept_ts=9) == 1 and db.get(b"007") is None
    assert 5 < removed(swept_ts=4) < 25


@pytest.mark.sample(1)
@pytest.mark.parametrize("compacted", [False, True])
def test_promoted_records_in_tables_go_without_being_read(tmp_path: Path, compacted: bool) -> None:
    """Most blocks of the promoted table are damaged, so a sweep that read them would raise."""
    rng = Random(0)
    keys = [b"%05d" % number for number in range(0, 10_000, 2)]
    versions = Versions(tmp_path / "db")
    with versions.db as db:
        db.put_many((key, rng.randbytes(200)) for key in keys)
        db.compact() if compacted else db.flush()
    table = max((tmp_path / "db").rglob("*.sst"), key=lambda path: path.stat().st_size)
    size = table.stat().st_size
    with table.open("r+b") as file:
        file.seek(size // 10)
        file.write(bytes(size * 7 // 10))

    versions = Versions(tmp_path / "db")
    with versions.db as db:
        overwritten, deleted, untouched = keys[1000:1500], keys[1500:2000], keys[2000]
        new = [b"%05d" % number for number in range(2001, 4000, 2)]
        for key in overwritten + new:
            versions.put(key, 5, b"new")
        for key in deleted:
            versions.mark(key, 5, DELETE)
        before = db.sequence
        assert versions.sweep(9) == 5
        assert db.get_many(overwritten + deleted) == [None] * 1000
        with pytest.raises(Corruption):
            db.get(untouched)
        assert db.sequence - before < len(overwritten) + 2 * len(deleted) + len(new) // 20


def test_a_key_that_is_written_again_gets_no_second_delete_of_its_promoted_record(versions: Versions) -> None:
    db, families = versions.db, (versions.write.id, versions.default.id)
    db.put(b"key", b"promoted")
    db.flush()
    versions.put(b"key", 5, b"first")
    versions.sweep(9)
    db.flush()
    versions.put(b"key", 15, b"second")
    batch = WriteBatch()
    sweep(db, db.sequence, b"", b"", 19, *families, promoted=True, limit=400, batch=batch, swept_ts=9)
    assert len(batch) == 1 and db.get(b"key") is None


def test_a_sample_of_a_batch_has_only_keys_of_commit_records_and_no_bias(versions: Versions) -> None:
    batch, write = WriteBatch(), versions.write.id
    batch.put(b"a long value", b"", versions.default.id)
    batch.delete(b"deleted", write)
    assert sample_keys(batch, write, 3, 0, 5) == []
    for key in (b"counter", b"job"):
        batch.put(key, b"record", write)
    assert set(sample_keys(batch, write, 4, 0, 5)) == {b"count", b"job"}
    assert 45 < [sample_keys(batch, write, 1, 128 * turn, 5) for turn in range(100)].count([b"job"]) < 55


def test_a_damaged_record_is_corruption(versions: Versions) -> None:
    versions.write.put(versioned_key(b"k", 5), b"\x77" * 20)
    with pytest.raises(Corruption):
        versions.sweep(9)


def test_a_search_reads_as_far_ahead_as_it_is_told(versions: Versions) -> None:
    for number in range(100):
        versions.mark(b"%03d" % number, 1, DELETE)
    versions.write.put(versioned_key(b"last", 5), b"\x77" * 20)  # reading this record raises
    search = (versions.db, versions.db.sequence, b"", b"", 9, versions.write.id, versions.default.id)
    assert sweep(*search, promoted=False, limit=1000, read_ahead=50)[0] == encode_key(b"000")
    with pytest.raises(Corruption):
        sweep(*search, promoted=False, limit=1000, read_ahead=1000)


@pytest.mark.parametrize("locks", [True, False])
def test_values_of_a_transaction_that_is_not_committed_stay(versions: Versions, locks: bool) -> None:
    """The value lies between keys that are deleted as one range. Only `locks` tells the sweep about it."""
    keys = [b"queue%04d" % number for number in range(30)]
    for number, key in enumerate(keys):
        versions.put(key, 10 + number, b"x" * 2000)
        versions.mark(key, 50 + number, DELETE)
    pending = versioned_key(keys[15], 200)
    versions.default.put(pending, b"pending")
    batch = WriteBatch()
    families = versions.write.id, versions.default.id
    sweep(
        versions.db,
        versions.db.sequence,
        b"",
        b"",
        100,
        *families,
        promoted=False,
        limit=1 << 40,
        batch=batch,
        locks=locks,
    )
    versions.db.write(batch)
    assert list(versions.write.scan()) == []
    assert versions.default.get(pending) == (b"pending" if locks else None)


def test_rollback_records_go(versions: Versions) -> None:
    """This includes keys that were never committed. The floor then rejects the late prewrites in their place."""
    versions.put(b"a", 10, b"1")
    for key, ts in ((b"a", 20), (b"b", 30), (b"b", 31), (b"c", 60)):
        versions.mark(key, ts, ROLLBACK)
    assert versions.sweep(60) == 32
    left = [split_versioned_key(encoded) for encoded, _ in versions.write.scan()]
    assert left == [(b"a", 10), (b"c", 60)]
    assert versions.image(100) == [(b"a", b"1")]


def test_searches_without_the_gil_leave_the_block_cache_alone(versions: Versions) -> None:
    """Only the GIL protects the cache, and the store's thread reads from it during the search."""
    db = versions.db
    db.put(b"key", b"plain")
    versions.put(b"key", MS, b"old")
    versions.put(b"key", 2 * MS, b"new")
    db.flush()
    before = db.stats()["cache"]
    assert Walk(db, db.sequence, 0, None, None, bytes_max=100).larger(10, 1) == [(b"key", 5)]
    assert versions.sweep(3 * MS) == 2 * MS
    assert db.stats()["cache"] == before
