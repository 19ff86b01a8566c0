"""The block cache keeps values that are read again, and never returns one that a reader should not see."""

import random
import sys

import pytest

import nokv
from nokv._ext.sst.blockcache import BlockCache
from nokv._ext.sst.table import Table
from tests.counts import count
from tests.support.fakes.clock import FakeClock
from tests.support.knobs import knobs
from tests.support.waiting import until
from tests.unit.engine.tables import build

SEED_TEXT = b"".join(b"%d is %x, " % (n, n) for n in range(60))
CAPACITY = 1 << 20
SIZES = {"copied": 1000, "unpacked by a scan": 5000, "shared": 40_000, "in a value file": 70_000}
LONG_SIZES = {name: size for name, size in SIZES.items() if size >= 4096}


def sizes(named):
    return pytest.mark.parametrize("size", named.values(), ids=named)


def text(number, size):
    """Return a value that compresses, and differs from that of any other number."""
    return ((b"%d:" % number + SEED_TEXT) * (size // len(SEED_TEXT) + 1))[:size]


def fill(db, size, total):
    model = {b"%05d" % n: text(n, size) for n in range(total // size)}
    db.put_many(model)
    db.compact()
    return model


def stat(db, name):
    return db.stats()["cache"][name]


def hits_of(db, model, keys):
    """Check gets of these keys, and return how many of them the cache answered."""
    before = stat(db, "hits")
    assert all(db.get(key) == model[key] for key in keys)
    return stat(db, "hits") - before


@sizes(SIZES)
def test_the_second_get_admits_a_value_and_it_leaves_with_its_file(tmp_path, size):
    with nokv.open(tmp_path) as db:
        model = fill(db, size, CAPACITY // 2)
        assert hits_of(db, model, model) == 0
        assert stat(db, "used_bytes") < size
        assert hits_of(db, model, model) == 0
        assert hits_of(db, model, model) == len(model)
        assert size * len(model) < stat(db, "used_bytes") < 1.3 * size * len(model)
        db.clear()
        db.compact()
        until(lambda: stat(db, "used_bytes") == 0, limit_s=10)  # A background thread may hold the old files.


@pytest.mark.parametrize(
    ("value", "kept"),
    [
        (text(0, 511), None),
        (text(0, 512), "copy"),
        (text(0, 32767), "copy"),
        (text(0, 32768), "object"),
        (random.Random(0).randbytes(32767), None),
        (random.Random(0).randbytes(32768), "object"),
        (text(0, 4 << 20), "object"),
        (text(0, (4 << 20) + 1), None),
    ],
    ids=lambda item: len(item) if isinstance(item, bytes) else item,
)
def test_the_size_and_the_packing_decide_how_a_value_is_kept(tmp_path, value, kept):
    with nokv.open(tmp_path) as db:
        db.put_many({b"%d" % n: text(n, 600) for n in range(100)} | {b"key": value})
        db.flush()
        assert hits_of(db, {b"key": value}, [b"key"] * 3) == (kept is not None)
        assert (db.get(b"key") is db.get_many([b"key"])[0]) == (kept == "object")


@sizes({name: SIZES[name] for name in ("shared", "in a value file")})
def test_a_program_keeps_its_value_when_the_cache_drops_it(tmp_path, size):
    with nokv.open(tmp_path, block_cache_bytes=CAPACITY) as db, knobs({"_ext.sst.blockcache.ADMIT_EVERY": 1}):
        model = fill(db, size, 3 * CAPACITY)
        hits_of(db, model, [b"00000"] * 2)
        value = db.get(b"00000")
        references = sys.getrefcount(value)
        hits_of(db, model, sorted([*model, *model])[2:])
        assert sys.getrefcount(value) == references - 1
        assert value == model[b"00000"]


@sizes(SIZES)
def test_passes_over_much_more_data_admit_little_and_popular_keys_get_in(tmp_path, size):
    with nokv.open(tmp_path, block_cache_bytes=CAPACITY) as db:
        model = fill(db, size, 3 * CAPACITY)
        hits_of(db, model, [*model, *model])
        assert stat(db, "used_bytes") < CAPACITY // 10
        hits_of(db, model, sorted([*model, *model]))
        assert CAPACITY * 0.9 < stat(db, "used_bytes") <= CAPACITY
        popular = list(model)[len(model) // 2 :][:3]
        hits_of(db, model, popular * 200)
        assert dict(db.scan()) == dict(db.scan(reverse=True)) == model
        assert hits_of(db, model, popular) == len(popular)


@sizes(LONG_SIZES)
@pytest.mark.parametrize("reverse", [False, True])
def test_repeated_scans_fill_free_room_and_evict_nothing(tmp_path, size, reverse):
    with nokv.open(tmp_path, block_cache_bytes=CAPACITY) as db:
        model = fill(db, size, 2 * CAPACITY)
        keys = list(model)
        quarters = [keys[at : at + len(keys) // 4] for at in range(0, len(keys), len(keys) // 4)]

        def scan(part):
            before = stat(db, "hits")
            assert dict(db.scan(part[0], part[-1] + b"\0", reverse=reverse)) == {key: model[key] for key in part}
            return stat(db, "hits") - before

        assert [scan(quarters[0]) for _ in range(3)] == [0, 0, len(quarters[0])]
        for part in sorted(quarters * 3):
            scan(part)
        assert CAPACITY * 0.9 < stat(db, "used_bytes") <= CAPACITY
        assert hits_of(db, model, quarters[0]) == len(quarters[0])


@sizes(SIZES)
@pytest.mark.parametrize("first", ["get", "scan", "reverse scan"])
def test_versions_in_one_table_are_not_mistaken_for_each_other(tmp_path, size, first):
    """The oldest reader comes first, so that its version would be the one to enter the cache."""

    def read(reader, how):
        return reader.get(b"key") if how == "get" else dict(reader.scan(b"key", reverse=how != "scan"))[b"key"]

    with nokv.open(tmp_path) as db:
        db.put_many({b"%d" % n: text(n, 600) for n in range(100)})
        snapshots = []
        for version in range(3):
            db.put(b"key", text(version, size))
            snapshots.append(db.snapshot())
        db.flush()
        for how in (first, "get", "scan", "reverse scan"):
            for version, snapshot in enumerate(snapshots):
                assert [read(snapshot, how) for _ in range(3)] == [text(version, size)] * 3
        assert stat(db, "used_bytes") > size


def test_a_scan_does_not_cache_an_older_version_from_the_middle_of_a_group(tmp_path):
    with nokv.open(tmp_path) as db:
        db.put(b"key", b"o" * 9000)  # This packs into so few bytes that it shares a group with the newer version.
        with db.snapshot() as snapshot:
            db.put(b"key", b"n" * 9000)
            db.flush()
            assert [dict(snapshot.scan()) for _ in range(3)] == [{b"key": b"o" * 9000}] * 3
            assert db.get(b"key") == b"n" * 9000


@sizes(SIZES)
def test_a_cached_value_expires(tmp_path, size):
    clock = FakeClock()
    with nokv.open(tmp_path, clock=clock) as db:
        model = {b"%d" % n: text(n, size) for n in range(40)}
        db.put_many(model, ttl_ms=1000)
        db.flush()
        assert hits_of(db, model, [*model] * 3) == len(model)
        assert dict(db.scan()) == model
        clock.advance_ms(1000)
        assert db.get_many(model) == [None] * len(model)


@sizes(SIZES)
@pytest.mark.parametrize("shared", [False, True], ids=["read-only", "shared"])
def test_another_handle_sees_each_change_of_a_cached_value(tmp_path, size, shared):
    with nokv.open(tmp_path, shared=shared) as db:
        model = fill(db, size, 40 * size)
        with nokv.open(tmp_path, shared=shared, read_only=not shared) as reader:
            assert reader.get_many([*model] * 3) == [*model.values()] * 3
            assert (reader.get(b"00000") is reader.get(b"00000")) == (size >= SIZES["shared"])
            db.put(b"00000", text(-1, size))
            db.delete(b"00001")
            db.delete_range(b"00002", b"00003")
            for step in (db.sync, db.flush, db.compact):
                step()
                if not shared:
                    reader.refresh()
                for _ in range(3):
                    assert reader.get_many(list(model)[:4]) == [text(-1, size), None, None, model[b"00003"]]


@sizes(SIZES)
def test_a_damaged_value_is_never_cached_and_verify_reads_the_file(tmp_path, size):
    with nokv.open(tmp_path) as db:
        model = fill(db, size, 40 * size)
    (path,) = tmp_path.glob("*.val" if size > 65536 else "*.sst")
    at = 70 if size > 65536 else 20  # within the first value
    sound = path.read_bytes()[at]
    with nokv.open(tmp_path, read_only=True) as db, path.open("r+b", buffering=0) as file:

        def store(byte):
            file.seek(at)
            file.write(bytes([byte]))

        store(sound ^ 1)
        for read in [lambda: db.get(b"00000"), lambda: next(db.scan())] * 3:
            with pytest.raises(nokv.Corruption):
                read()
        store(sound)
        assert hits_of(db, model, [b"00000"] * 3) == 1
        store(sound ^ 1)
        assert db.get(b"00000") == model[b"00000"]
        assert db.verify().damaged


def test_tables_with_the_same_keys_keep_their_own_values():
    cache = BlockCache()
    options = {"version": 4, "block_bytes": 8192, "restart_interval": 16}
    tables = [Table(build([(b"\0key", 1, 1, text(n, 9000))], "lz4", **options), "t.sst", cache) for n in range(2)]
    for _ in range(3):
        assert [table.get(b"\0key") for table in tables] == [(1, text(0, 9000)), (1, text(1, 9000))]
    assert cache.stats()["hits"] == 2


@pytest.mark.sample(1)
@pytest.mark.counted
@pytest.mark.parametrize("seed", range(count(2, 40, 2000)))
def test_reads_agree_with_a_model_while_values_of_all_sizes_come_and_go(tmp_path, seed):
    rng, model, keys = random.Random(seed), {}, [b"%02d" % n for n in range(30)]
    options = {"block_cache_bytes": 200_000, "value_file_threshold": 16_000, "durability": "process"}
    lowered = {"_ext.sst.blockcache.ADMIT_EVERY": 1 + seed % 2, "_ext.sst.blockcache.SHARED_BYTES_MIN": 8192}
    with knobs(lowered), nokv.open(tmp_path, **options) as db:
        readers = [(db, model)]
        for step in range(400):
            key, size = rng.choice(keys), rng.choice([10, 600, 5000, 9000, 15_000, 20_000])
            if rng.random() < 0.1:
                db.delete(key)
                model.pop(key, None)
            else:
                model[key] = rng.randbytes(size) if rng.random() < 0.2 else text(step, size)
                db.put(key, model[key], ttl_ms=rng.choice([None, None, 1 << 40]))
            if rng.random() < 0.05:
                readers[1:] = [*readers[1:][-2:], (db.snapshot(), dict(model))]
            if rng.random() < 0.05:
                rng.choice([db.flush, db.flush, db.compact])()
            reader, expected = rng.choice(readers)
            some = rng.choices(keys, k=4) * 2
            assert [reader.get(key) for key in some] == reader.get_many(some) == [expected.get(key) for key in some]
            low, high = sorted(some[:2])
            wanted = {key: value for key, value in expected.items() if low <= key < high}
            assert dict(reader.scan(low, high, reverse=rng.random() < 0.5)) == wanted
            assert stat(db, "used_bytes") <= options["block_cache_bytes"]
        assert stat(db, "hits") > 400
