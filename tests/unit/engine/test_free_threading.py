"""Threads that share objects with which compiled code works. On a free-threaded Python they really run at once."""

import contextlib
import os
import random
import subprocess
import sys
import sysconfig
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import nokv
from nokv.env.platform import LINUX
from tests.counts import count
from tests.support.sanitizer import without_leaks
from tests.support.waiting import until

FREE_THREADED = bool(sysconfig.get_config_var("Py_GIL_DISABLED"))
ROUNDS = count(3000, 30_000, 1_000_000) // (1 if FREE_THREADED else 3)
SMALL = {"write_buffer_bytes": 1 << 17, "wal_segment_bytes": 1 << 17}
pytestmark = pytest.mark.counted

LIBRARY = """
import asyncio, sys, sysconfig, nokv
for shared in (False, True):
    with nokv.open(f"data-{shared}", shared=shared, compression="zstd") as db:
        db.put_many([(b"%d" % n, b"value %d" % n * 20) for n in range(2000)])
        db.compact()
        db.run(lambda txn: txn.put(b"a", txn.get(b"1")))
        db.iterator().close()
with nokv.Cache("cache") as cache:
    cache["a"] = cache.get("a", 1)
async def main():
    async with nokv.aio.open("aio") as db:
        await db.put(b"a", b"1")
asyncio.run(main())
assert not (sysconfig.get_config_var("Py_GIL_DISABLED") and sys._is_gil_enabled())
"""


@pytest.fixture(autouse=True)
def _switch_often():
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-4)
    yield
    sys.setswitchinterval(before)


def together(*works):
    start = threading.Barrier(len(works))
    with ThreadPoolExecutor(len(works)) as pool:
        return list(pool.map(lambda number: (start.wait(), works[number](number))[1], range(len(works))))


@pytest.mark.long(ci=True)
def test_the_library_leaves_the_gil_as_it_is(tmp_path):
    environment = {name: value for name, value in without_leaks().items() if name != "PYTHON_GIL"}
    environment["PYTHONPATH"] = os.path.dirname(nokv.__path__[0])
    subprocess.run(
        [sys.executable, "-W", "error::RuntimeWarning", "-c", LIBRARY], cwd=tmp_path, env=environment, check=True
    )


@pytest.mark.sample(1)
@pytest.mark.parametrize("shared", [False, True])
def test_no_write_is_lost(tmp_path, shared):
    with nokv.open(tmp_path, shared=shared, **SMALL) as db:

        def write(me):
            for n in range(ROUNDS):
                db.put(b"%d:%d" % (me, n), b"%d" % n)
                assert db.get(b"%d:%d" % (me, n // 2)) == b"%d" % (n // 2)

        together(*[write] * 4)
        assert db.stats()["write"]["puts"] == 4 * ROUNDS
    with nokv.open(tmp_path) as db:
        assert dict(db.scan()) == {b"%d:%d" % (me, n): b"%d" % n for me in range(4) for n in range(ROUNDS)}


@pytest.mark.skipif(not LINUX, reason="only Linux lists the mapped files in /proc/self/maps")
def test_files_are_freed_although_the_thread_that_opened_them_is_idle(tmp_path):
    """Without the GIL, an object is normally freed only when the thread that has made it runs again."""

    def mapped():
        lines = Path("/proc/self/maps").read_text().splitlines()
        return {line.split(maxsplit=5)[5] for line in lines if str(tmp_path) in line and ".wal" not in line}

    def replace_values():
        db.put_many({b"large": os.urandom(1 << 20), b"small": b"1"})
        db.compact()

    with nokv.open(tmp_path) as db, ThreadPoolExecutor(1) as first, ThreadPoolExecutor(1) as second:
        first.submit(replace_values).result()
        old = mapped()
        assert {Path(name).suffix for name in old} == {".sst", ".val"}
        second.submit(replace_values).result()
        until(lambda: not any(name.removesuffix(" (deleted)") in old for name in mapped()), limit_s=10)
        until(lambda: not any(map(os.path.exists, old)), limit_s=10)


def value_of(key, version=0):
    return b"%s is %04d, " % (key, version) * (400 if int(key) % 50 == 0 else 1 + int(key) % 9)


@pytest.mark.sample(1)
@pytest.mark.parametrize(("table_format", "compression"), [(2, "zstd"), (4, "lz4"), (4, "zstd")])
def test_readers_share_tables(tmp_path, table_format, compression):
    keys = [b"%06d" % n for n in range(3000)]
    model = {key: value_of(key) for key in keys}
    options = {"table_format": table_format, "compression": compression, "block_cache_bytes": 1 << 16}
    with nokv.open(tmp_path, **options) as db:
        db.put_many(model)
        db.compact()
    with nokv.open(tmp_path, **options) as db:  # no page of the tables is known yet
        for key in keys[700::701]:
            db.delete(key)
            del model[key]
        db.put(keys[2500], model[keys[2500]], ttl_ms=1 << 40)
        pairs = list(model.items())

        def get(me):
            for key in random.Random(me).choices(keys, k=ROUNDS):
                assert db.get(key, "missing") == model.get(key, "missing")

        def scan(me):
            rng = random.Random(me)
            for _ in range(ROUNDS // 1000):
                start, end, limit = rng.randrange(300), rng.randrange(2000, len(pairs)), rng.randrange(1, 4000)
                found = db.scan(pairs[start][0], pairs[end][0], limit=limit)
                found = list(found) if me else found  # a list keeps the pairs, and holds a lock of its own meanwhile
                assert all(pair == wanted for pair, wanted in zip(found, pairs[start:end][:limit], strict=True))

        together(scan, get, scan, get)
        assert db.stats()["read"]["gets"] == 2 * ROUNDS


@pytest.mark.long(ci=True)
def test_readers_beside_a_writer_that_overwrites_flushes_and_closes(tmp_path):
    keys = [b"%06d" % n for n in range(600)]
    db = nokv.open(tmp_path, **SMALL)
    family = db.family("other", create=True)
    for store in (db, family):
        store.put_many({key: value_of(key) for key in keys})
    snapshot = db.snapshot()

    def version_of(key, value):
        version = int(value[10:14])
        assert value == value_of(key, version)
        return version

    def write(_):
        with db:
            for n in range(ROUNDS):
                key = keys[n * 7 % len(keys)]
                (db if n % 3 else family).put(key, value_of(key, n * 9999 // ROUNDS))
                db.put(b"new %d" % n, b"")

    def get(me):
        store, rng, seen = (db, family)[me % 2], random.Random(me), dict.fromkeys(keys, 0)
        with contextlib.suppress(nokv.Closed):
            while key := rng.choice(keys):
                before, seen[key] = seen[key], version_of(key, store.get(key))
                assert before <= seen[key] and snapshot.get(key) == value_of(key)

    def scan(_):
        with contextlib.suppress(nokv.Closed):
            while True:
                assert [key for key, value in db.scan(end=b"new") if version_of(key, value) >= 0] == keys

    together(write, get, get, scan)


def test_a_closed_snapshot_and_a_dropped_family_answer_no_get(tmp_path):
    with nokv.open(tmp_path) as db:
        family = db.family("other", create=True)
        family.put(b"a", b"1")
        with db.snapshot() as snapshot:
            db.drop_family("other")
        with pytest.raises(nokv.Closed):
            snapshot.get(b"a")
        with pytest.raises(nokv.NotFound):
            family.get(b"a")


def test_a_list_changes_during_put_many(tmp_path):
    pairs, done = [], threading.Event()
    with nokv.open(tmp_path) as db:

        def change(_):
            n = 0
            while not done.is_set():
                n += 1
                pairs[:] = [(b"%d" % key, b"%d," % key * (n % 90)) for key in range(n % 50)]

        def write(_):
            try:
                for _ in range(ROUNDS):
                    db.put_many(pairs)
            finally:
                done.set()

        together(change, write)
    with nokv.open(tmp_path) as db:
        assert all(not value.replace(key + b",", b"") for key, value in db.scan())


def test_scans_reuse_no_pair_that_another_thread_holds(tmp_path):
    pairs, seen = [(b"%04d" % n, b"value %04d" % n) for n in range(300)], [(b"0000", b"value 0000")]
    with nokv.open(tmp_path) as db:
        db.put_many(pairs)

        def scan(_):
            for _ in range(ROUNDS // 100):
                for n, pair in enumerate(db.scan()):
                    key, value = seen[0]
                    seen[0] = pair
                    assert pair == pairs[n] and value == b"value " + key

        together(*[scan] * 3)


def test_threads_share_a_batch_and_a_scan(tmp_path):
    batch, keys = nokv.WriteBatch(), sorted(b"%d:%d" % (me, n) for me in range(3) for n in range(ROUNDS))
    together(*[lambda me: [batch.put(b"%d:%d" % (me, n), b"") for n in range(ROUNDS)]] * 3)
    with nokv.open(tmp_path) as db:
        db.write(batch)
        scan = db.scan()
        first, _ = next(scan)  # this sorts the memtable, during which other threads would be refused
        parts = together(*[lambda _: [key for key, _ in scan]] * 3)
        assert sorted([first, *(key for part in parts for key in part)]) == keys


def test_a_cache_counts_every_increment(tmp_path):
    with nokv.Cache(tmp_path) as cache:

        def work(me):
            for n in range(ROUNDS // 20):
                cache.incr("count")
                cache[f"{me}:{n}"] = n
                assert cache[f"{me}:{n // 2}"] == n // 2

        together(*[work] * 3)
        assert cache["count"] == 3 * (ROUNDS // 20)


def test_a_child_reads_although_other_threads_were_reading_at_its_fork(tmp_path):
    done = threading.Event()
    with nokv.open(tmp_path) as db:
        db.put(b"a", b"1")

        def read(_):
            while not done.is_set():
                db.get_many([b"a"] * 1000)

        def fork(_):
            try:
                for _ in range(ROUNDS // 300 if FREE_THREADED else 1):
                    if (child := os.fork()) == 0:
                        os._exit(db.get(b"a") != b"1")
                    assert os.waitpid(child, 0)[1] == 0
            finally:
                done.set()

        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # about a fork beside threads
            together(read, read, fork)
