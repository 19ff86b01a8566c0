"""The size of a cache: entries may fill the limit, the directory stays near it, and an eviction removes about what it
must. The seeded test runs the engine in this process, on a clock of its own."""

import contextlib
import itertools
import json
import multiprocessing
import os
from random import Random
from types import SimpleNamespace

import pytest

import nokv
from nokv.cache import space
from nokv.cache.keyspace import database_of
from nokv.cache.sweeper import Sweeper, _State
from tests.support.fakes.clock import FakeClock
from tests.support.knobs import knobs

LIMIT = 4 << 20
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.long(ci=seed < 4)) for seed in range(1, 60))]


def directory_bytes(path):
    total = 0
    for folder, _, names in os.walk(path):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                total += os.path.getsize(f"{folder}/{name}")
    return total


@pytest.mark.parametrize("seed", SEEDS)
def test_space_follows_a_mix_of_writes(memory_path, seed):
    rng, clock, path = Random(seed), FakeClock(), memory_path / "cache"
    written = 0
    with nokv.Cache(path, size_limit=LIMIT, clock=clock) as cache:
        while written < 3 * LIMIT:
            size = rng.choice([400, 2000, 30_000, LIMIT // 20, LIMIT // 8])
            random_bytes = int(size * rng.choice([1, 0.1]))
            pause_ms, expire = rng.choice([0, 10, 1000]), rng.choice([None, None, 20])
            keys, is_sequential = rng.choice([10, 1 << 40, 1 << 40]), rng.random() < 0.5
            for _ in range(LIMIT // 3 // size):
                key = written if is_sequential else rng.randrange(keys)
                value = rng.randbytes(random_bytes).ljust(size)
                cache.set(key, value, expire)
                assert cache[key] == value
                if rng.random() < 0.05:
                    cache.delete(key)
                clock.advance_ms(pause_ms)
                written += size
                if written % (LIMIT // 50) < size:
                    assert directory_bytes(path) < 1.35 * LIMIT
            if rng.random() < 0.1:
                cache.clear()

        # After an overflow, the newest entries are there, and the entries fill most of the limit.
        for number in range(130):
            cache["last", number] = rng.randbytes(LIMIT // 100)
        assert all(("last", number) in cache for number in range(100, 130))
        assert 0.5 * LIMIT < sum(map(len, cache.values())) <= 1.05 * LIMIT
        stats = database_of(cache._store.db).stats()
        assert stats["compaction"]["bytes_written"] < 15 * written


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("before", ["nothing", "other entries", "data of the program"])
def test_entries_that_fit_the_limit_stay(memory_path, before):
    path, size, rng = memory_path / "cache", 20_000, Random(0)
    if before == "data of the program":
        with nokv.open(path) as db:
            db.put(b"own", rng.randbytes(2 * LIMIT))
    with nokv.Cache(path, size_limit=LIMIT, clock=FakeClock()) as cache:
        if before == "other entries":
            cache.update({-number: rng.randbytes(size) for number in range(1, 250)})
        for _ in range(8):
            missing = [number for number in range(int(0.9 * LIMIT / size)) if cache.get(number) is None]
            for number in missing:
                cache[number] = rng.randbytes(size)
            if not missing:
                break
            cache._store.note_reads()
        assert not missing
        if before == "other entries":  # their cutoff lasts until the end of the next round
            return
        for _ in range(LIMIT // 2 // 2000):  # overwriting one key adds nothing
            cache["heartbeat"] = bytes(2000)
        assert all(number in cache for number in range(int(0.9 * LIMIT / size)))


LONG = pytest.mark.long(ci=True)


@pytest.mark.parametrize(
    ("filled", "part", "method"),
    [
        (0.55, 6, "set"),
        pytest.param(0.65, 4.1, "set", marks=LONG),
        pytest.param(0.65, 4.1, "add", marks=LONG),
        pytest.param(0.85, 12, "set", marks=LONG),
        pytest.param(0.9, 300, "set", marks=LONG),
    ],
)
def test_rewriting_a_value_evicts_nothing_that_fits(memory_path, filled, part, method):
    rng, count = Random(0), int(filled * LIMIT / 10_100)
    with nokv.Cache(memory_path, size_limit=LIMIT, clock=FakeClock()) as cache:
        for number in range(count):
            cache[number] = rng.randbytes(10_000)
        for _ in range(int(2 * part)):
            if method == "add":
                cache.delete("model")
            assert getattr(cache, method)("model", rng.randbytes(int(LIMIT / part)))
        assert len(cache) == count + 1
    assert directory_bytes(memory_path) < 1.35 * LIMIT


@LONG
def test_rewriting_a_large_value_does_not_drain_a_full_cache(memory_path):
    rng = Random(0)
    with nokv.Cache(memory_path, size_limit=LIMIT, clock=FakeClock()) as cache:
        for number in range(600):
            cache[number] = rng.randbytes(10_000)
        cache["model"] = rng.randbytes(LIMIT // 6)
        before = len(cache)
        for _ in range(10):
            cache["model"] = rng.randbytes(LIMIT // 6)
        assert len(cache) > 0.9 * before


def test_files_of_others_do_not_count(memory_path):
    with nokv.Cache(memory_path, size_limit=LIMIT, clock=FakeClock()) as cache:
        for name in ("cache.db", "export.sst", "wal/notes.txt"):
            (memory_path / name).write_bytes(bytes(LIMIT))
        for number in range(30):
            cache[number] = os.urandom(LIMIT // 40)
        assert len(cache) == 30


@LONG
@pytest.mark.parametrize(("busy", "size"), [(1, 5000), (1, LIMIT // 10), (3, LIMIT // 10)])
def test_the_directory_of_several_namespaces_stays_near_their_limits(memory_path, busy, size):
    rng, clock = Random(0), FakeClock()
    with contextlib.ExitStack() as stack:
        *caches, quiet = (
            stack.enter_context(nokv.Cache(memory_path, namespace=f"n{number}", size_limit=LIMIT, clock=clock))
            for number in range(busy + 1)
        )
        for number in range(3 * LIMIT // size):
            quiet[number % 10] = number
            for cache in caches:
                cache[rng.random()] = rng.randbytes(size)
            if number * size % (LIMIT // 20) < size:
                assert directory_bytes(memory_path) < 1.4 * busy * LIMIT
        assert len(quiet) == 10
        assert all(0.45 * LIMIT < len(cache) * size < 1.15 * LIMIT for cache in caches)


def test_a_cache_evicts_before_the_first_flush_of_a_program_with_default_options(memory_path):
    path = memory_path / "data"
    with nokv.open(path, shared=True, clock=FakeClock()), nokv.Cache(path, size_limit=1 << 20) as cache:
        cache.update({number: bytes(20_000) for number in range(150)})
        assert 0 not in cache and 149 in cache and 20 < len(cache) < 55


@pytest.mark.long(ci=True)
def test_each_write_to_a_full_cache_evicts_about_its_size(tmp_path):
    with nokv.open(tmp_path) as db:
        sweeper, rng, counts = Sweeper(b"cache/", 1 << 20), Random(0), []
        for _ in range(500):
            db.put(b"cache/eb" + rng.randbytes(8), b"\x10" + sweeper.access_time.to_bytes(4, "little") + bytes(8000))
            sweeper.credit -= 8037
            sweeper.pay(db)
            counts.append(db.count(prefix=b"cache/e"))
        assert min(counts[150:]) > 122 and max(counts) < 145  # 130 entries fit


def test_the_state_keeps_the_form_that_release_0_4_reads():
    state = _State()
    state.held, state.withheld = 5, 7
    state.census.add(3, 100)
    _, _, _, _, pairs = json.loads(state.encode())
    assert all(type(access_time) is type(size) is int for access_time, size in pairs)
    again = _State.decode(state.encode())
    assert (again.held, again.withheld, again.census.sizes) == (5, 7, {3: 100})
    assert _State.decode(b'[9, "", -1, 0.0, []]').held > 1 << 50  # so its entries are counted first


@knobs({"cache.space.TURN_S_MAX": 0.05})
def test_a_stopped_process_with_the_turn_holds_a_writer_up_only_once(cache, monkeypatch):
    pauses = []
    monkeypatch.setattr(space.time, "sleep", pauses.append)
    with space.DiskSpace(b"").turn(cache._store.db):
        assert all(cache.set(number, bytes(20_000)) for number in range(3))
    assert pauses.count(space.TURN_PAUSE_S) < 20


def test_a_wait_does_not_count_as_useless_because_others_have_refilled_the_room(tmp_path, monkeypatch):
    """Otherwise each process would raise its bound in turn, and the directory would keep growing."""
    limit, numbers, disk = 1000, itertools.count(), space.DiskSpace(b"")

    def refill(size=None):
        for file in sorted(tmp_path.iterdir())[: 3 if size else 0]:
            file.unlink()
        while directory_bytes(tmp_path) < 1.3 * limit:
            (tmp_path / f"{next(numbers):06}.val").write_bytes(bytes(100))

    monkeypatch.setattr(disk, "_room_of_others", lambda *_: 0)
    sweeper = SimpleNamespace(overflows=lambda _: False, shrink=lambda *_: False)
    refill()
    for compact, bound in [(refill, space.FULL_FROM), (lambda _: None, 1.3 + space.FREED_SHARE)]:
        disk.make_room(SimpleNamespace(_kind="store", path=tmp_path, _compact_garbage=compact), sweeper, limit, 0, 0)
        assert disk._ceiling(limit) == pytest.approx(bound * limit, abs=1)


def write(path, size, count):
    with nokv.Cache(path) as cache:
        for _ in range(count):
            assert cache.set(os.urandom(8), os.urandom(size))


@pytest.mark.e2e
@pytest.mark.parametrize(
    "size",
    [pytest.param(3_000_000, marks=pytest.mark.long(ci=True)), pytest.param(1000, marks=pytest.mark.long(ci=False))],
)
def test_sixteen_writers_keep_the_directory_near_the_limit(memory_path, size):
    path, limit, largest = memory_path / "cache", 32 << 20, 0
    nokv.Cache(path, size_limit=limit).close()
    context = multiprocessing.get_context("forkserver")
    writers = [context.Process(target=write, args=(path, size, 3 * limit // 16 // size)) for _ in range(16)]
    for writer in writers:
        writer.start()
    for writer in writers:
        while writer.is_alive():
            largest = max(largest, directory_bytes(path))
            writer.join(0.02)
    assert [writer.exitcode for writer in writers] == [0] * 16
    assert limit / 2 < largest < 1.35 * limit
