"""Gets of zstd through the block cache agree with a model, beside evictions, threads, forks and damage."""

import contextlib
import os
import random
import struct
import subprocess
import sys
import sysconfig
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor

import pytest
import zstandard

import nokv
from nokv._ext.base.crc32c import crc32c
from nokv._ext.sst.blockcache import BlockCache
from nokv._ext.sst.table import Table
from nokv.env.platform import LINUX
from tests.counts import count
from tests.fuzz.references import Pieces
from tests.support.knobs import knobs
from tests.support.sanitizer import own_allocator
from tests.support.waiting import until
from tests.unit.engine.tables import MAX, build, order

ADMIT_EVERY = "_ext.sst.blockcache.ADMIT_EVERY"
ZSTD = {"compression": "zstd", "upper_compression": "zstd", "value_file_threshold": 2000, "durability": "process"}
CAPACITY = 48 << 10
SHAPES = {"deltas": (12_000, 2), "records": (1000, 30), "value files": (120, 300)}
"""The number of keys, and the words in each value. Every shape decodes to several times CAPACITY."""
every_shape = pytest.mark.parametrize("shape", SHAPES)


def fill(db, shape, version=0):
    keys, words = SHAPES[shape]
    model = {b"%06d" % n: b"%d:%07d " % (version, n * 7919 % 10**7) * words for n in range(keys)}
    db.put_many(model)
    db.compact()
    return model


def stat(db, name):
    return db.stats()["cache"][name]


def misses_of(db, model, keys):
    """Check gets of these keys, and return how many frames they decoded."""
    before = stat(db, "misses")
    assert [db.get(key) for key in keys] == [model[key] for key in keys]
    return stat(db, "misses") - before


def zstd_table(entries, **options):
    return build(entries, "zstd", version=4, deltas=True, block_bytes=8192, restart_interval=16, **options)


@pytest.mark.counted
@pytest.mark.parametrize("seed", range(count(4, 40, 400)))
def test_every_version_is_found_in_a_cached_group(seed):
    """Keys are prefixes of each other, and their versions span restarts and groups."""
    rng = random.Random(seed)
    stem = b"\0" + b"s" * (0, 9, 248, 249)[seed % 4]
    keys = sorted({stem + bytes(rng.choices(b"\0ab\xff", k=rng.randrange(7))) for _ in range(500)})
    versions = {key: rng.sample(range(400), rng.choices([0, 1, 3, 40, 300], [30, 60, 9, 2, 0.3])[0]) for key in keys}
    entries = {(key, at): (1, b"v%d" % (at % 3)) if at % 7 else (0, b"") for key in keys for at in versions[key]}
    data = zstd_table(sorted((where + what for where, what in entries.items()), key=order), bloom_bits=0)
    cache = BlockCache()
    table = Table(data, "t.sst", cache)
    for key in keys:
        for sequence in (MAX, rng.randrange(400), *versions[key]):
            visible = max((at for at in versions[key] if at <= sequence), default=None)
            assert table.get(key, sequence) == entries.get((key, visible))
    assert cache.stats()["hits"] > cache.stats()["misses"] > 0


@every_shape
def test_a_frame_is_decoded_once_and_leaves_with_its_file(tmp_path, shape):
    with nokv.open(tmp_path, **ZSTD) as db:
        for version in range(2):
            model = fill(db, shape, version)
            until(lambda: stat(db, "used_bytes") == 0, limit_s=10)  # A background thread may hold the old files.
            assert misses_of(db, model, model) > 0
            assert misses_of(db, model, model) == 0
            assert stat(db, "used_bytes") > 3 * CAPACITY


@every_shape
def test_popular_keys_enter_a_full_cache_and_outlast_scans(tmp_path, shape):
    with nokv.open(tmp_path, block_cache_bytes=CAPACITY, **ZSTD) as db:
        model = fill(db, shape)
        misses_of(db, model, model)
        popular = random.Random(1).sample(list(model), 4)
        assert misses_of(db, model, popular * 200) > 0
        before = stat(db, "used_bytes")
        assert dict(db.scan()) == dict(db.scan(reverse=True)) == model
        assert stat(db, "used_bytes") == before
        assert misses_of(db, model, popular) == 0
        assert CAPACITY // 2 < stat(db, "used_bytes") <= CAPACITY


@pytest.mark.parametrize("options", [{"value_file_threshold": 2000}, ZSTD])
@pytest.mark.parametrize("shape", ["records", "value files"])
def test_nothing_is_cached_without_room(tmp_path, shape, options):
    with nokv.open(tmp_path, block_cache_bytes=0, **options) as db:
        model = fill(db, shape)
        misses_of(db, model, [*model, *model])
        assert stat(db, "used_bytes") == stat(db, "hits") == 0


def test_frames_share_the_capacity_with_old_blocks_and_hash_indexes():
    entries = [(b"\0%06d" % n, 0, 1, b"%d" % (n * 7919) * 3) for n in range(4000)]
    tiny = [(key, 0, 1, b"") for key, *_ in entries[:500]]
    cache = BlockCache(CAPACITY)
    files = [(zstd_table(entries), entries), (build(entries, block_bytes=1024), entries)] * 2
    files.append((build(tiny, "lz4", version=4, deltas=True, block_bytes=4096, restart_interval=16), tiny))
    tables = []
    for data, stored in files:
        tables.append(Table(data, "t.sst", cache))
        assert all(tables[-1].get(key) == (kind, value) for key, _, kind, value in stored)
        assert CAPACITY // 2 < cache.stats()["used_bytes"] <= CAPACITY
    del tables[:-1]
    assert cache.stats()["used_bytes"] > 4 * len(tiny), "the full cache has left no room for a hash index"
    del tables[:]
    assert cache.stats()["used_bytes"] == 0


@pytest.mark.sample(1)
@pytest.mark.counted
@pytest.mark.parametrize(
    ("shape", "options"),
    [*((shape, ZSTD) for shape in SHAPES), ("value files", {"durability": "process"})],
    ids=[*SHAPES, "single values"],
)
def test_threads_and_forked_children_read_while_frames_and_files_are_replaced(tmp_path, shape, options):
    done = threading.Event()

    def read(rng):
        some = rng.choices(keys, k=20) * 2
        return [db.get(key) for key in some] == db.get_many(some) == [model[key] for key in some]

    def keep_reading(seed):
        rng = random.Random(seed)
        while not done.is_set():
            assert read(rng)

    def read_in_child(seed):
        if (child := os.fork()) == 0:
            status = 1
            try:
                status = int(not read(random.Random(seed)))
            finally:
                os._exit(status)
        assert os.waitpid(child, 0)[1] == 0

    with contextlib.ExitStack() as stack:
        stack.enter_context(warnings.catch_warnings(action="ignore", category=DeprecationWarning))  # about the fork
        stack.enter_context(knobs({ADMIT_EVERY: 2, "_ext.sst.blockcache.SHARED_BYTES_MIN": 2900}))
        stack.callback(sys.setswitchinterval, sys.getswitchinterval())
        sys.setswitchinterval(1e-4)
        db = stack.enter_context(nokv.open(tmp_path, block_cache_bytes=CAPACITY, **options))
        model = fill(db, shape)
        keys = list(model)
        pool = stack.enter_context(ThreadPoolExecutor(3))
        stack.callback(done.set)
        readers = [pool.submit(keep_reading, seed) for seed in range(3)]
        for seed in range(count(2, 20, 500)):
            for key in keys[seed % 9 :: len(keys) // 20]:
                db.put(key, model[key], ttl_ms=1 << 40)  # A get of such a key calls the clock, so other threads run.
            db.compact()
            read_in_child(seed)
        done.set()
        for reader in readers:
            reader.result()
        assert stat(db, "hits") > 0 and stat(db, "used_bytes") <= CAPACITY


def test_a_group_stays_valid_if_it_is_evicted_while_a_get_reads_the_clock(tmp_path):
    with nokv.open(tmp_path, block_cache_bytes=CAPACITY, **ZSTD) as db, knobs({ADMIT_EVERY: 1}):
        db.put(b"", b"expires" * 50, ttl_ms=1 << 40)
        model = fill(db, "records")
        assert db.get(b"") == b"expires" * 50
        clock = db._now_ms

        def evicting_clock():
            db._now_ms = clock
            misses_of(db, model, model)
            return clock()

        db._now_ms = evicting_clock
        assert db.get(b"") == b"expires" * 50
        assert misses_of(db, {b"": b"expires" * 50}, [b""]) == 1


@every_shape
def test_damage_is_never_cached_and_the_cache_hides_none_from_verify(tmp_path, shape):
    with nokv.open(tmp_path, **ZSTD) as db:
        model = fill(db, shape)
    (path,) = tmp_path.glob("*.val" if shape == "value files" else "*.sst")
    data, key = path.read_bytes(), min(model)
    at = data.index(zstandard.FRAME_HEADER) + 15
    with nokv.open(tmp_path, read_only=True) as db, path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes([data[at] ^ 1]), at)
        for _ in range(2):
            with pytest.raises(nokv.Corruption):
                db.get(key)
        os.pwrite(file.fileno(), data[at : at + 1], at)
        assert db.get(key) == model[key]
        os.pwrite(file.fileno(), bytes([data[at] ^ 1]), at)
        assert db.get(key) == model[key]
        assert db.verify().damaged


def test_a_cached_group_answers_for_all_its_keys():
    """A wrong restart would go unnoticed otherwise, because the get falls back to the file."""
    entries = sorted((b"\0%d" % n, 0, 1, b"%d" % (n % 3)) for n in range(250))
    data = bytearray(zstd_table(entries))
    table = Table(data, "t.sst", BlockCache())
    table.get(entries[0][0])
    data[:4] = bytes(4)
    assert [table.get(key) for key, *_ in entries] == [entry[2:] for entry in entries]


@pytest.mark.counted
def test_a_malformed_group_with_a_right_checksum_is_read_within_its_bounds():
    """The sanitizers are the judge. A skippable frame pads each changed group to the size of the original."""
    rng = random.Random(1)
    keys = [b"\0%03d" % n + b"k" * (n % 4) for n in range(200)]
    original = zstd_table([(key, 0, 1, rng.randbytes(2).hex().encode()) for key in keys])
    start, size = original.index(zstandard.FRAME_HEADER), Pieces(original[4:]).varint() >> 3
    plain = zstd_table([(key, 0, 1, b"v" * (key[3] % 3)) for key in keys])
    payload = zstandard.decompress(plain[plain.index(zstandard.FRAME_HEADER) :])
    cache, rounds = BlockCache(), count(300, 5000, 500_000)
    for _ in range(rounds):
        changed = bytearray(payload[: rng.choice([None, rng.randrange(30, len(payload))])])
        changed[rng.randrange(rng.choice([30, len(changed)]))] = rng.randrange(256)
        frame = zstandard.compress(changed)
        padding = size - len(frame) - 8
        group = original[4:start] + frame + struct.pack("<II", 0x184D2A50, padding) + bytes(padding)
        table = Table(struct.pack("<I", crc32c(group)) + group + original[start + size :], "t.sst", cache)
        for key in rng.sample(keys, 6):
            with contextlib.suppress(nokv.Corruption):
                table.get(key)
    assert cache.stats()["hits"] == 5 * rounds


THREADS_IN_TURN = """
import random, re, sys, nokv
from concurrent.futures import ThreadPoolExecutor
random.seed(0)
def own_bytes():
    return int(re.search(r"RssAnon:\\s*(\\d+)", open("/proc/self/status").read())[1]) << 10
def read(keys):
    for key in random.choices(keys, k=2 * len(keys)):
        db.get(key)
with nokv.open(sys.argv[1], read_only=True, block_cache_bytes=int(sys.argv[2])) as db:
    keys, threads = list(db), [ThreadPoolExecutor(1) for _ in range(4)]
    before = own_bytes()
    for thread in threads:
        thread.submit(read, keys).result()
    print(own_bytes() - before)
"""


def growth_of_readers(path, capacity):
    """Return the bytes by which a process grows while its threads read with a cache of this capacity."""
    command = [sys.executable, "-c", THREADS_IN_TURN, path, str(capacity)]
    return int(subprocess.check_output(command, env={**os.environ, "MIMALLOC_PURGE_DELAY": "0"}))


@own_allocator
@pytest.mark.long(ci=True)
@pytest.mark.skipif(not LINUX, reason="this reads /proc")
@pytest.mark.parametrize(
    ("keys", "words"),
    [(200, (9000, 25_000)), (500, (4096, 8192)), (2000, (1000, 2000))],
    ids=["large", "medium", "small"],
)
def test_threads_that_evict_each_others_frames_stay_within_the_capacity(tmp_path, keys, words):
    capacity, rng = 8 << 20, random.Random(0)
    with nokv.open(tmp_path, **ZSTD) as db:
        db.put_many({b"%d" % n: b"%7d " % n * rng.randint(*words) for n in range(keys)})
        db.flush()
    with knobs({ADMIT_EVERY: 1}):
        grown = growth_of_readers(tmp_path, capacity)
    if sysconfig.get_config_var("Py_GIL_DISABLED"):  # Its allocator keeps megabytes of freed values for each thread.
        grown -= growth_of_readers(tmp_path, 0)
    assert capacity / 2 < grown < 1.6 * capacity
