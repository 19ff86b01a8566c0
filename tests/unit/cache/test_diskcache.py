"""`nokv.compat.diskcache`, beside diskcache itself where both should agree."""

# ruff: noqa: S301
import collections
import contextlib
import functools
import io
import pickle
import random
import shutil
import sqlite3
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import diskcache as peer
import pytest

import nokv
from nokv.compat import diskcache
from tests.counts import count
from tests.support.knobs import drawn_from
from tests.support.knobs.table import CACHE, ENGINE, SHARED
from tests.support.waiting import until
from tests.unit.engine.shared.processes import ENVIRONMENT


@pytest.fixture
def cache(tmp_path):
    with diskcache.Cache(tmp_path / "cache") as cache:
        yield cache


def outcome(call, *arguments):
    try:
        return call(*arguments)
    except (KeyError, IndexError, ValueError) as error:
        return next(kind for kind in (KeyError, IndexError, ValueError) if isinstance(error, kind))


@pytest.mark.counted
@pytest.mark.parametrize("seed", range(2, 2 + count(1, 10, 200)))
@drawn_from(CACHE, ENGINE, SHARED)
def test_random_calls_agree_with_diskcache(tmp_path, seed):
    rng = random.Random(seed)
    calls = [
        lambda c, k, n: c.set(k, n, tag=n % 2),
        lambda c, k, n: c.add(k, n),
        lambda c, k, n: c.get(k, "none", tag=True, expire_time=True),
        lambda c, k, n: c.incr(k, n, default=n % 2 or None),
        lambda c, k, n: c.pop(k, tag=True),
        lambda c, k, n: (c.touch(k), c.delete(k), len(c)),
        lambda c, k, n: c.push(n, "q" if n % 2 else None, "front" if n % 3 else "back"),
        lambda c, k, n: c.pull("q" if n % 2 else None, side="front" if n % 3 else "back", tag=True),
        lambda c, k, n: c.peek("q" if n % 2 else None, side="front" if n % 3 else "back"),
        lambda c, k, n: list(c.iterkeys(reverse=n % 2)),
        lambda c, k, n: c.evict(1) if n < 9 else c.stats(reset=n < 20),
    ]
    with diskcache.Cache(tmp_path / "cache") as cache, peer.Cache(tmp_path / "peer", sqlite_synchronous=0) as theirs:
        for _ in range(800):
            call, key, number = rng.choice(calls), rng.choice([-2, -10, -1.5, "a", "b", b"a"]), rng.randrange(99)
            assert outcome(call, cache, key, number) == outcome(call, theirs, key, number)


@pytest.mark.long(ci=True)
def test_a_deque_and_an_index_agree_with_their_models(tmp_path):
    rng = random.Random(1)
    deque, index = diskcache.Deque(directory=tmp_path / "deque", maxlen=7), diskcache.Index(str(tmp_path / "index"))
    of_deque = [
        *(
            lambda d, n, name=name: getattr(d, name)(n)
            for name in ("append", "appendleft", "rotate", "remove", "count")
        ),
        *(lambda d, n, name=name: getattr(d, name)() for name in ("pop", "popleft", "reverse", "__len__")),
        lambda d, n: (d.extend([n, 1]), d[n], d.__setitem__(-n, n), d.__delitem__(n)),
    ]
    of_index = [
        lambda m, n: m.__setitem__((n,), n),
        lambda m, n: m.setdefault(n, [n]),
        lambda m, n: m.pop(n),
        lambda m, n: m.popitem(last=n > 0),
        lambda m, n: list(reversed(m)),
    ]
    for ours, model, calls in (
        (deque, collections.deque(maxlen=7), of_deque),
        (index, collections.OrderedDict(), of_index),
    ):
        for _ in range(400):
            call, number = rng.choice(calls), rng.randrange(-4, 5)
            assert outcome(call, ours, number) == outcome(call, model, number) and ours == model
        copy = pickle.loads(pickle.dumps(ours))
        assert list(copy) == list(model)
        ours.cache.close(), copy.cache.close()


def test_a_transaction_runs_once_and_keeps_other_writers_out(cache):
    def move(_):
        with cache.transact():
            seen = cache.get("n", 0)
            time.sleep(0)
            with cache.transact():
                cache["n"] = seen + 1

    with diskcache.Cache(cache.directory, timeout=0.01) as other, ThreadPoolExecutor(4) as pool:
        mixed = [pool.submit(move if n % 2 else lambda _: other.incr("n", retry=True), n) for n in range(200)]
        assert not any(call.exception() for call in mixed) and cache["n"] == 200
        with pytest.raises(ZeroDivisionError), cache.transact():
            cache.clear()
            cache.push(1)
            assert len(cache) == 1 and other["n"] == pool.submit(cache.get, "n").result() == 200
            with pytest.raises(diskcache.Timeout):
                other.set("n", 0)
            pool.submit(cache.close).result()
            cache["n"] = 1 / 0
        assert list(cache) == ["n"] and other.set("n", 0)


@pytest.mark.e2e
def test_the_transaction_of_a_killed_process_ends(cache):
    program = (
        "import os, sys; from nokv.compat.diskcache import Cache; cache = Cache(sys.argv[1])\n"
        "with cache.transact(): cache['a'] = 1; os.kill(os.getpid(), 9)"
    )
    assert subprocess.run([sys.executable, "-c", program, cache.directory], env=ENVIRONMENT).returncode == -9
    assert cache.add("a", 2)


def test_close_closes_and_the_next_call_opens(cache, tmp_path):
    for key in "abc":
        cache[key] = 1
    keys = iter(cache)
    assert next(keys) == "a"
    cache.close()
    shutil.copytree(cache.directory, tmp_path / "copy")
    assert nokv.check(cache.directory).healthy and list(keys) == ["b", "c"] and cache.incr("a") == 2


def test_settings_are_stored(tmp_path):
    diskcache.Cache(tmp_path, eviction_policy="none", size_limit=5, statistics=1, sqlite_mmap_size=0).close()
    with diskcache.Cache(tmp_path) as cache, nokv.Cache(tmp_path) as native:
        assert (cache.eviction_policy, cache.size_limit, cache.cull_limit, native.size_limit) == ("none", 5, 10, None)
        assert cache.get(1) is None and cache.stats() == (0, 1) and cache.cull() == 0
        cache.reset("eviction_policy", "least-recently-used")
        until(lambda: native.size_limit == 1 << 20)
    with diskcache.FanoutCache(tmp_path, shards=4, size_limit=8 << 20) as fanout:
        fanout.deque("a/b").append(1)
        assert fanout.size_limit == 2 << 20 and fanout.deque("a/b").pop() == 1 and fanout.cache("c").add(1, 1)


def test_with_a_cull_limit_of_0_entries_leave_only_on_request(tmp_path):
    with diskcache.Cache(tmp_path, size_limit=1 << 20, cull_limit=0) as cache:
        for number in range(40):
            cache.set(number, random.randbytes(50_000), expire=0 if number < 3 else 1000 if number < 5 else None)
        del cache[3]
        assert len(cache) == 39 and cache.get(0) is None and list(cache)[:4] == [0, 1, 2, 4]
        assert cache.expire() == 3 and cache.expire(time.time() + 2000) == 1 and len(cache) == 35
        assert cache.cull() > 20 and cache.volume() < 1 << 20 and 39 in cache and not cache.check()


class Upper(diskcache.Disk):
    def store(self, value, read, key=diskcache.UNKNOWN):
        return (0, -1, None, value.upper()) if isinstance(value, str) else super().store(value, read, key)

    def fetch(self, mode, filename, value, read):
        if value == "GONE":
            raise FileNotFoundError
        return value.lower() if mode == -1 else super().fetch(mode, filename, value, read)


def test_disks_are_serializer_hooks_and_pickle_stays_opt_in(tmp_path, monkeypatch):
    with diskcache.Cache(tmp_path / "json", disk=diskcache.JSONDisk, disk_compress_level=6) as cache:
        cache[{"a": 1}] = (1, 2)
        assert cache[{"a": 1}] == [1, 2] and list(cache) == [{"a": 1}] and cache.disk.compress_level == 6
        assert cache.incr("n") == 1 and cache.incr("n") == 2 and cache[cache.push([3])] == cache.pull()[1] == [3]
    with diskcache.Cache(tmp_path, disk=Upper) as cache:
        cache["a"], cache["b"] = "Text", "gone"
        assert cache["a"] == "text" and cache.get("b") is None
        cache.set("file", io.BytesIO(b"data"), read=True)
        assert cache.read("file").read() == Path(cache.read("file").name).read_bytes() == b"data"
        with pytest.raises(nokv.UsageError):
            cache["c"] = range(3)
        monkeypatch.setattr(diskcache.Cache, "serializer", "pickle")
        with diskcache.Cache(tmp_path, disk=Upper) as trusting:
            trusting["c"] = trusting[range(1)] = range(3)
            assert trusting["c"] == trusting[range(1)] == range(3) and range(1) in list(trusting)
        for read in (lambda: cache["c"], lambda: cache.pop("c"), lambda: list(cache)):
            with pytest.raises(nokv.UsageError, match="pickle"):
                read()
        assert "c" in cache


@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", [diskcache.Lock, diskcache.RLock, diskcache.BoundedSemaphore])
def test_locks_exclude(cache, kind):
    inside = threading.Lock()

    @diskcache.barrier(cache, kind)
    def work(number):
        assert inside.acquire(blocking=False)
        diskcache.Averager(cache, "average").add(number)
        inside.release()

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(work, range(21)))
    assert diskcache.Averager(cache, "average").pop() == 10
    with contextlib.nullcontext() if kind is diskcache.Lock else pytest.raises(AssertionError):
        kind(cache, "free").release()


def test_throttle_and_early_recomputation(cache):
    now = [0.0]
    clock = {"time_func": lambda: now[0], "sleep_func": lambda pause: now.append(now.pop() + pause)}
    times = diskcache.throttle(cache, 2, 1, **clock)(lambda: now[0])
    assert [times() for _ in range(4)] == [0, 0, 0.5, 1]
    counter = iter(range(1000))
    eager = diskcache.memoize_stampede(cache, 1000, beta=1e15)(lambda: next(counter))
    assert eager() == 0 and until(eager)
    until(lambda: not any("_compute" in thread.name for thread in threading.enumerate()))


class Bomb:
    def __reduce__(self):
        return pytest.fail, ("it was unpickled",)


def square(number):
    return number * number


@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", [peer.Cache, peer.FanoutCache])
def test_a_directory_of_diskcache_is_imported_on_request(tmp_path, kind):
    plain = {"text": "x" * 40_000, b"bytes": bytes(40_000), 1: 1.5}
    with kind(tmp_path, eviction_policy="none", cull_limit=0) as theirs:
        for key, value in (plain | {"bomb": Bomb(), "list": [1]}).items():
            theirs.set(key, value, expire=1000, tag="t")
        theirs.set("expired", 1, expire=-1)
        theirs[theirs.memoize()(square).__cache_key__(3)] = "the old result"
    before = {file: file.read_bytes() for file in tmp_path.rglob("*") if file.is_file()}
    with diskcache.Cache(tmp_path) as cache, pytest.raises(nokv.UsageError, match="pickle"):
        assert cache.import_diskcache() == (5, 2) and cache.eviction_policy == "none"
        assert {key: cache[key] for key in plain} == plain and all(cache.get(1, expire_time=True, tag=True))
        cache["bomb"]
    with diskcache.Cache(tmp_path, serializer="pickle") as cache:
        assert cache.import_diskcache() == (1, 6) and cache["list"] == [1]
        assert cache.memoize()(square)(3) == "the old result" and cache.memoize()(square)(4) == 16
        edited = functools.wraps(square)(lambda number: -number)
        assert cache.memoize()(edited)(3) == -3
    assert all(file.read_bytes() == content for file, content in before.items())


def test_a_folder_is_refused_until_the_entries_of_diskcache_are_imported(tmp_path):
    peer.Deque(["first", "second"], tmp_path / "jobs").cache.close()
    peer.Index(str(tmp_path / "numbers"), invoice=41).cache.close()
    with peer.FanoutCache(tmp_path / "shards") as theirs:
        theirs[3] = "in a later shard"
    before = set(tmp_path.rglob("*"))
    jobs, numbers = diskcache.Deque(directory=tmp_path / "jobs"), diskcache.Index(tmp_path / "numbers")
    with jobs.cache, numbers.cache, diskcache.FanoutCache(tmp_path / "shards") as shards:
        calls = [jobs.popleft, jobs.__len__, lambda: list(jobs), lambda: jobs.append(1), lambda: numbers.get("invoice")]
        calls += [
            lambda: shards.get(3),
            lambda: 3 in shards,
            lambda: shards.incr(1),
            lambda: list(shards),
            shards.clear,
        ]
        calls += [lambda: shards.import_diskcache(tmp_path / "jobs"), lambda: nokv.Cache(tmp_path / "jobs")]
        calls += [lambda: nokv.Cache(tmp_path / "shards", read_only=True)]
        for call in calls:
            with pytest.raises(nokv.UsageError, match="import_diskcache"):
                call()
        assert set(tmp_path.rglob("*")) == before
        assert [each.import_diskcache() for each in (jobs, numbers, shards)] == [(2, 0), (1, 0), (1, 0)]
        assert (list(jobs), dict(numbers), shards[3]) == (["first", "second"], {"invoice": 41}, "in a later shard")
    with nokv.Cache(tmp_path / "numbers") as cache:
        assert cache["invoice"] == 41


def test_a_folder_stays_refused_after_an_import_that_has_failed(tmp_path, monkeypatch):
    peer.Index(str(tmp_path), a=1).cache.close()
    with diskcache.Cache(tmp_path) as cache:
        with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
            patch.setattr(cache, "_import_row", lambda *_: 1 / 0)
            cache.import_diskcache()
        with pytest.raises(nokv.UsageError, match="import_diskcache"):
            cache.get("a")
        assert cache.import_diskcache() == (1, 0) and cache["a"] == 1


def test_a_folder_in_which_nothing_would_be_hidden_is_opened(tmp_path):
    with peer.Cache(tmp_path / "expired", cull_limit=0) as theirs:
        theirs.set("a", 1, expire=-1)
    for name in ("text", "tables"):
        (tmp_path / name).mkdir()
    (tmp_path / "text/cache.db").write_text("a file of the program" * 10)
    with contextlib.closing(sqlite3.connect(tmp_path / "tables/cache.db")) as own:
        own.execute("CREATE TABLE cache (name)")
    for name in ("expired", "text", "tables"):
        with nokv.Cache(tmp_path / name) as cache:
            assert cache.incr("n") == 1


def test_an_index_of_diskcache_keeps_its_order(tmp_path):
    peer.Index(str(tmp_path / "old"), b=1, a=2).cache.close()
    index = diskcache.Index(tmp_path / "new")
    with index.cache:
        assert index.import_diskcache(tmp_path / "old") == (2, 0) and list(index) == ["b", "a"]


def test_the_sql_of_key_lookups_and_raw_writes_agrees_with_diskcache(tmp_path):
    columns = "Cache (key, raw, store_time, expire_time, access_time, tag, mode, filename, value)"
    row = f"INTO {columns} VALUES (?, 1, 0, NULL, 0, NULL, 1, NULL, ?)"
    stores = f"INSERT OR REPLACE {row}", f"INSERT {row} ON CONFLICT (key, raw) DO UPDATE SET value = excluded.value"

    def answers(module):
        rng, keys = random.Random(1), ["a", "é/b", b"a", 7]
        with module.Cache(tmp_path / module.__name__, cull_limit=0) as cache:
            for _ in range(150):
                key, value, some = rng.choice(keys), rng.choice(["x", b"x", 1, 2.5]), rng.choices(keys, k=3)
                match rng.randrange(4):
                    case 0:
                        cache.set(key, value, tag="kept by an update")
                    case 1:
                        with contextlib.suppress(KeyError), cache.transact():
                            cache._con.executemany(rng.choice(stores), [(each, value) for each in some])
                            cache[rng.choice(keys)]  # a missing key discards the transaction
                    case _:
                        [cache.delete(each) for each in some]
                yield cache.get(key, tag=True), [*cache._sql("SELECT EXISTS (SELECT 1 FROM Cache)")]
                yield cache._sql("SELECT value FROM Cache WHERE key = ? AND raw = 1", (key,)).fetchone()
                found = cache._sql("SELECT key, value FROM Cache WHERE key IN (?, ?, ?) AND raw = 1", some).fetchall()
                yield sorted(found, key=repr)

    assert list(answers(diskcache)) == list(answers(peer))


@pytest.mark.parametrize(
    "statement", ["SELECT COUNT(*) FROM Cache", "SELECT value FROM Cache WHERE key = ? AND raw = 1 AND tag = 'a'"]
)
def test_other_sql_is_refused(cache, statement):
    with pytest.raises(nokv.NotSupported, match="not in SQLite"):
        cache._sql(statement, ["a"] * statement.count("?"))


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(2))
def test_handles_of_a_deque_with_maxlen_agree_with_a_model(memory_path, seed):
    rng, model = random.Random(seed), collections.deque(maxlen=12)
    with diskcache.Cache(memory_path / "deque", eviction_policy="none") as cache:
        handles = [diskcache.Deque.fromcache(cache, maxlen=12) for _ in range(2)]
        for number in range(400):
            name = rng.choices(["append", "appendleft", "pop", "popleft", "remove", "clear"], [30, 6, 2, 2, 2, 0.3])[0]
            arguments = [number] if name.startswith("append") else []
            if name == "remove" and model:
                arguments = [rng.choice(model)]
            if model or name.startswith("append"):
                assert getattr(rng.choice(handles), name)(*arguments) == getattr(model, name)(*arguments)
            assert list(handles[0]) == list(model)


def test_appends_to_a_full_deque_count_its_items_once(memory_path, monkeypatch):
    with diskcache.Cache(memory_path / "deque", eviction_policy="none") as cache:
        handles = [diskcache.Deque.fromcache(cache, range(10), maxlen=10) for _ in range(2)]
        for handle in handles:
            handle.append(0)
        with monkeypatch.context() as patch:
            patch.delattr(diskcache.Cache, "__len__")
            for number in range(30):
                handles[number % 2].append(number)
        assert list(handles[0]) == list(range(20, 30))
