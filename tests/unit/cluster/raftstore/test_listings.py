"""The lists that a store makes of a region's changes, expiry times and locks, and the region's digest."""

import random

import pytest

import nokv
from nokv._ext.cluster.mvcc import Lifetimes, encode_write, versioned_key
from nokv.cluster.keyspace import Keyspace
from nokv.cluster.mvcc import MVCC_FAMILIES, TS_MAX, MvccReader
from nokv.cluster.mvcc.locks import KIND_PUT, Lock, encode_lock, lock_key
from nokv.cluster.mvcc.ranges import RangeKind, RangeRecord, encode_range
from nokv.cluster.mvcc.view import RegionView
from nokv.cluster.raftstore.data import changes, digest, expiries, scans, views
from nokv.cluster.raftstore.meta import collected
from nokv.cluster.raftstore.meta.localmeta import FAMILY_LOCAL, encode_record
from nokv.errors import Corruption
from nokv.rpc.region import Region
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CrashFiles

PUT, DELETE, ROLLBACK = 1, 2, 3
FAR_MS = 4_000_000_000_000


@pytest.fixture
def db():
    with nokv.open("db", files=CrashFiles(), executor=StepExecutor(inline=True)) as db:
        for name in MVCC_FAMILIES:
            db.family(name, create=True)
        yield db


def record(db, key, ts, kind=PUT, value=b"v", **more):
    db.family("write").put(versioned_key(key, ts), encode_write(kind, ts - 1, value if kind == PUT else None, **more))


def lock(db, key, start_ts, min_commit_ts):
    db.family("lock").put(lock_key(key), encode_lock(Lock(start_ts, key, 1, min_commit_ts, KIND_PUT, b"")))


def ranged(db, *fields):
    db.family("lock").put(RangeRecord(*fields).key, encode_range(RangeRecord(*fields)))


def test_range_deletes_are_those_after_one_timestamp_and_up_to_another(db):
    for ts in (10, 11, 20, 21):
        ranged(db, RangeKind.TOMBSTONE, b"a", b"z", ts - 1, ts)
    deletes = RegionView(db).ranges
    assert sorted(changes.range_deletes(deletes, b"b", b"e", 10, 20)) == [(ts, b"b", None, b"e") for ts in (11, 20)]
    assert changes.range_deletes(deletes, b"z", b"", 10, 20) == []


def test_a_long_value_is_read_from_its_own_family_and_must_be_there(db):
    long_put = encode_write(PUT, 14)
    with pytest.raises(Corruption):
        changes.value_of(db, b"d", long_put)
    db.family("default").put(versioned_key(b"d", 14), b"long")
    records = long_put, encode_write(PUT, 14, b"short"), encode_write(DELETE, 14)
    assert [changes.value_of(db, b"d", one) for one in records] == [b"long", b"short", None]


def test_expiry_times_are_those_of_the_values_that_a_reader_sees(db):
    db.put_many({b"promoted": b"", b"rewritten": b"", b"rewritten later": b""}, ttl_ms=10**12)
    db.put(b"lasting", b"")
    record(db, b"rewritten", 20)
    record(db, b"rewritten later", 21, expires_ms=9)
    for key, kind in ((b"a", ROLLBACK), (b"b", DELETE), (b"c", PUT)):
        record(db, key, 10, expires_ms=7)
        record(db, key, 20, kind)
    record(db, b"d", 20, expires_ms=8)
    found, end = expiries.expiries(db, b"", b"", 20)
    assert [key for key, _ in found] == [b"promoted", b"rewritten later", b"a", b"d"] and end == b""
    assert found[1][1] > 10**12 and found[2:] == [(b"a", 7), (b"d", 8)]
    assert expiries.expiries(db, b"b", b"d", 20) == ([], b"d")


@pytest.mark.parametrize("limit", ["ROWS_MAX", "FOUND_MAX"])
def test_expiry_times_come_in_parts(db, limit, monkeypatch):
    monkeypatch.setattr(expiries, limit, 2)
    db.put_many(dict.fromkeys([b"a", b"b", b"c", b"z"], b""), ttl_ms=10**12)
    for key in (b"c", b"d", b"e", b"f"):
        record(db, key, 5, expires_ms=FAR_MS)
    parts, low = [], b""
    while low or not parts:
        found, low = expiries.expiries(db, low, b"", 20)
        parts.append(b"".join(key for key, _ in found))
    assert parts == [b"ab", b"cd", b"zef"]


def test_locks_are_listed_up_to_a_number_and_a_size(db, monkeypatch):
    def locks(low, high, limit):
        with pytest.raises(StopIteration) as end:
            next(scans.run_scan(db, MvccReader(db), (low, high, limit, scans.LOCKS), TS_MAX, (), Lifetimes(0)))
        pairs, more = end.value.value
        return b"".join(key for key, _ in pairs.unpacked()), more, pairs.keys_only

    for key in (b"a", b"b", b"c"):
        lock(db, key, 5, 6)
    assert [locks(b"", b"", limit) for limit in (0, 1, 3)] == [
        (b"abc", False, False),
        (b"a", True, False),
        locks(b"", b"", 0),
    ]
    assert [locks(*bounds, 0)[0] for bounds in ((b"b", b""), (b"a", b"c"), (b"c", b"a"))] == [b"bc", b"ab", b""]
    size = 1 + len(db.family("lock").get(lock_key(b"a")))
    for most, keys in ((2 * size, b"ab"), (2 * size + 1, b"abc")):
        monkeypatch.setattr(scans, "ANSWER_BYTES_MAX", most)
        assert locks(b"", b"", 0)[0] == keys


def test_a_digest_covers_the_visible_pairs_of_all_families_in_pages_of_any_size(db, monkeypatch):
    family = Keyspace("users", 300)
    for key in (b"a", b"b", family.wrap(b"c")):
        record(db, key, 5, value=b"value")
    record(db, b"expired", 5, expires_ms=2)
    record(db, b"expiring", 5, expires_ms=3)
    lock(db, b"a", 1, 2)
    ranged(db, RangeKind.LOCK, b"b", b"c", 1)
    whole = digest.region_digest(db, Region(1), 2 << 18)
    assert (whole.keys, whole.bytes) == (4, 6 + 6 + len(family.wrap(b"c")) + 5 + 9)
    monkeypatch.setattr(digest, "_PAGE_BYTES", 1)
    assert digest.region_digest(db, Region(1), 2 << 18) == whole
    record(db, b"b", 6, value=b"other")
    assert digest.region_digest(db, Region(1), 2 << 18).digest != whole.digest


def test_local_records_are_absent_at_first_and_refused_if_malformed(db):
    assert (collected.read_collected(db, 1), views.promoted_families(db)) == (0, [])
    local = db.family(FAMILY_LOCAL, create=True)
    assert (collected.read_collected(db, 1), views.promoted_families(db)) == (0, [])
    local.put(b"collected/" + bytes(7) + b"\1", collected.encode_collected(7))
    local.put(*views.promoted_record(["b", "a"]))
    assert (collected.read_collected(db, 1), views.promoted_families(db)) == (7, ["a", "b"])
    with pytest.raises(Corruption, match="malformed"):
        collected.decode_collected(encode_record(16, bytes(7)))
    with pytest.raises(Corruption, match="malformed"):
        views.decode_promoted(encode_record(18, b"\xff"))


@pytest.mark.parametrize("reverse", [False, True])
def test_a_scan_of_keys_reads_no_promoted_value(reverse):
    files, options = CrashFiles(), {"executor": StepExecutor(inline=True), "value_file_threshold": 1000}
    with nokv.open("db", files=files, **options) as db:
        for name in (*MVCC_FAMILIES, FAMILY_LOCAL, "users"):
            db.family(name, create=True)
        db.family(FAMILY_LOCAL).put(*views.promoted_record(["users"]))
        for name in ("plain", "users"):
            db.family(name).put(b"a", noise := random.Random(1).randbytes(5000))
        db.flush()
        (path,) = (file.path for file in db._view.version.values.values())
    files.rot(path, files.read_file(path).replace(noise[100:110], bytes(10)))
    with nokv.open("db", files=files, read_only=True) as db:
        reader = MvccReader(views.region_view(db, Region(1)))
        for end, keys in ((b"b", 1), (b"", 2)):
            assert len(reader.scan(b"", end, reverse=reverse, families=True, keys_only=True)[0]) == keys
            with pytest.raises(Corruption):
                reader.scan(b"", end, reverse=reverse, families=True)


def test_expiry_times_do_not_step_over_the_history_of_a_hot_key(db, monkeypatch):
    monkeypatch.setattr(expiries, "ROWS_MAX", 50)
    for ts in range(2, 500):
        record(db, b"hot", ts, expires_ms=FAR_MS + ts)
    for key in (b"hot\0", b"later"):
        record(db, key, 7, expires_ms=FAR_MS)
    assert expiries.expiries(db, b"", b"", 490) == (
        [(b"hot", FAR_MS + 490), (b"hot\0", FAR_MS), (b"later", FAR_MS)],
        b"",
    )
