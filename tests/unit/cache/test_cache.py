"""`nokv.Cache` and its Django backend."""

import asyncio
import contextlib
import functools
import http.client
import math
import os
import pickle
import random
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import nokv
from nokv.cache import codec, sweeper
from nokv.cache.eviction import Census
from nokv.cache.keyspace import database_of
from nokv.cache.memoize import leases
from nokv.engine.options import make_options
from tests.support.waiting import until
from tests.unit.cache.objects import OBJECTS
from tests.unit.engine.shared.hosts import running
from tests.unit.engine.shared.processes import ENVIRONMENT

VALUES = [b"", "é\ud800", -(10**30), 1.5, None, True, [1, (2, b"3")], {"a": {1: {2}}, "": frozenset()}]


def test_values_keys_and_methods(cache):
    keys = ["1", b"1", 1, 1.5, None, (1, "a"), "\ud800", ""]
    cache.update(zip(keys, VALUES, strict=True))
    assert [repr(cache[key]) for key in keys] == list(map(repr, VALUES)) and set(cache) == set(keys)
    assert cache.add("n", 1, 1000, tag="t") and not cache.add("n", 5) and cache.incr("n", 2) == 3
    assert cache.peek("n")[1] and cache.touch("n") and cache.peek("n") == (3, None, "t")
    assert cache.evict("t") == 1 and not cache.touch("n") and cache.setdefault("n", 7) == cache.pop("n") == 7
    cache.set("1", 1, expire=0)
    for missing in (lambda: cache["1"], lambda: cache.pop("1"), lambda: cache.incr("1", default=None)):
        with pytest.raises(KeyError):
            missing()
    assert not cache.set(1, bytes(1 << 20)) and 1 not in cache
    cache.clear()
    assert not len(cache)


def test_keys_come_back_hashable_and_equal(cache):
    keys = [frozenset(), frozenset([1, frozenset("a")]), (-1, -math.inf, b"\0"), math.inf, 1e300, True]
    cache.update(dict.fromkeys(keys, 1))
    assert dict(cache.items()) == dict.fromkeys(keys, 1)
    cache[key := [{frozenset(): None}, {2}]] = 2
    assert key in list(cache) and sum(cache.popitem()[1] for _ in range(len(cache))) == len(keys) + 2
    for damaged in (b"r(", b"ros", b"rf()", b"r-''", b"r{**1}", b"r{[]}"):
        with pytest.raises(nokv.Corruption):
            codec.decode_key(damaged)


def test_an_iteration_survives_the_removal_of_entries(cache):
    cache.update(a=1, b=2)
    items, values = iter(cache.items()), iter(cache.values())
    assert next(items) == ("a", 1) and next(values) == 1
    del cache["b"]
    assert list(items) == [("b", 2)] and list(values) == [2]


def test_pickle_is_used_only_when_asked_for(cache):
    with pytest.raises(nokv.UsageError):
        cache["a"] = range(3)
    with nokv.Cache(cache.location, serializer="pickle") as trusting:
        trusting["a"] = range(3)
        assert trusting["a"] == range(3)
    with pytest.raises(nokv.UsageError, match="pickle"):
        cache["a"]


def test_damaged_entries_raise_typed_errors():
    rng = random.Random(1)
    for _ in range(5000):
        value = rng.choice([*VALUES, *OBJECTS, codec.Record(4, b"x")])
        entry = bytearray(codec.encode_entry(value, 1, rng.randrange(2), b"", None, rng.choice([b"", b"slong"])))
        entry[rng.randrange(len(entry))] = rng.randrange(256)
        with contextlib.suppress(nokv.Corruption, nokv.UsageError):
            codec.decode_value(bytes(entry[: rng.randrange(2 * len(entry))]), None)


def test_a_census_keeps_the_newest_bytes():
    census = Census()
    for access_time in range(100):
        census.add(access_time // 10, 10)
    cutoff = census.cutoff(250)
    assert sum(not cutoff.evicts(access_time // 10) for access_time in range(100)) == 25 and not cutoff.evicts(8)
    assert not census.cutoff(1000).evicts(0)


@pytest.mark.long(ci=True)
def test_the_least_recently_used_entries_are_evicted(cache):
    for n in range(8000):
        cache[n] = bytes(1000)
        assert cache.get(0) is not None
        if n > 4000 and n % 50 == 0:
            # The entries always have room for half of the limit, in which each counts with about 60 bytes more.
            assert 0.45 < len(cache) * 1000 / cache.size_limit < 1
    assert 1 not in cache and all(n in cache for n in range(7500, 8000))
    until(lambda: database_of(cache._store.db).table_bytes() < 1.5 * cache.size_limit)


def test_a_larger_size_limit_does_not_make_new_entries_look_old(tmp_path):
    with nokv.open(tmp_path) as db:
        before, after = sweeper.Sweeper(b"cache/", 1 << 20), sweeper.Sweeper(b"cache/", 2 << 20)
        for each in (before, after):
            each.credit = -(8 << 20)
            each.pay(db)
        assert (before.access_time, after.access_time) == (8 * 64, 8 * 64 + 4 * 64)


@pytest.mark.parametrize("size_limit", [1 << 20, 1 << 30, 1 << 40, None])
def test_every_size_limit_gives_valid_engine_options(size_limit):
    make_options(sweeper.engine_options(size_limit))


def test_the_size_limit_is_stored_and_running_processes_follow_it(tmp_path):
    with nokv.Cache(tmp_path, size_limit=1 << 20) as running:
        nokv.Cache(tmp_path, size_limit=None).close()
        with nokv.Cache(tmp_path) as later, nokv.Cache(tmp_path, namespace="other") as other:
            assert later.size_limit is None and other.size_limit == 1 << 30
        running.update({n: bytes(50_000) for n in range(60)})
        assert len(running) == 60 and running.size_limit is None
    (tmp_path / "NOKV-CACHE").unlink()
    with nokv.Cache(tmp_path) as cache, pickle.loads(pickle.dumps(cache)) as copy:  # noqa: S301
        assert cache.size_limit is copy.size_limit is None


@pytest.mark.sample(1)
@pytest.mark.e2e
@pytest.mark.parametrize("ending", ["cache.close()", "del cache", "pass"])
def test_the_reads_of_a_short_program_count_as_uses(cache, ending):
    cache.update(a=1, b=2)
    program = f"import nokv; cache = nokv.Cache({cache.location!r}); cache['a'], cache['b']; {ending}"
    subprocess.run([sys.executable, "-c", program], env=ENVIRONMENT, check=True)
    notes = cache._store.prefix + b"u"
    assert list(cache._store.db.scan(prefix=notes, values=False)) == [notes + b"sa", notes + b"sb"]


def test_a_read_only_cache_changes_nothing_and_follows_writers(tmp_path):
    def files():
        return {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}

    with pytest.raises(nokv.NotFound):
        nokv.Cache(tmp_path, read_only=True)
    with nokv.Cache(tmp_path) as writer:
        writer["a"] = 1
    before = files()
    with nokv.Cache(tmp_path, read_only=True, size_limit=1 << 20) as reader:
        assert dict(reader) == {"a": 1} and reader.memoize()(abs)(-1) == 1
        for write in (lambda: reader.set("a", 2), lambda: reader.incr("a"), reader.clear, lambda: reader.pop("b", 0)):
            with pytest.raises(nokv.ReadOnly):
                write()
        assert files() == before
        with nokv.Cache(tmp_path) as writer:
            writer["b"] = 2
        until(lambda: reader.get("b") == 2)


def test_a_closed_cache_raises(cache):
    cache.close()
    for call in (lambda: cache.get(1), lambda: cache.set(1, 1), lambda: cache.incr(1), lambda: list(cache)):
        with pytest.raises(nokv.Closed):
            call()


def test_one_caller_computes_and_a_dead_one_is_replaced(cache, monkeypatch):
    calls, together = [], threading.Barrier(4)

    @cache.memoize()
    def double(n, **_):
        calls.append(n)
        return (n, n)

    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(lambda _: (together.wait(), double(1))[1], range(4))) == {(1, 1)}
    assert double.__cache_key__({"a", "b"}, x=1, y=2) == double.__cache_key__({"b", "a"}, x=1, y=2)
    monkeypatch.setattr(leases, "LEASE_MS", 50)
    assert cache._leases.take(double.__cache_key__(2))
    cache._leases.forked()  # nothing renews the lease any more
    assert double(2) == (2, 2) and calls == [1, 2]


async def test_coroutines_are_memoized(cache):
    calls = []

    @cache.memoize(expire=1000)
    async def fetch(n):
        calls.append(n)

    assert await asyncio.gather(*(fetch(1) for _ in range(5))) == [None] * 5 and calls == [1]


async def test_a_nested_call_with_the_same_key_does_not_wait_for_itself(cache):
    @cache.memoize(key=lambda n, attempt: n)
    def fetch(n, attempt):
        return fetch(n, attempt + 1) if attempt < 2 else attempt

    @cache.memoize(key=lambda n, attempt: n)
    async def fetch_async(n, attempt):
        return await fetch_async(n, attempt + 1) if attempt < 2 else attempt

    assert fetch(1, 0) == fetch(1, 7) == await fetch_async(1, 0) == await fetch_async(1, 7) == 2


def test_other_callables_are_memoized(cache):
    assert cache.memoize()(functools.cache(lambda n: n + 1))(1) == 2
    power = functools.partial(pow, 2)
    assert cache.memoize(name="power")(power)(3) == 8
    with pytest.raises(nokv.UsageError, match="no name"):
        cache.memoize()(power)


SITE = """
import os
from django.conf import settings
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

settings.configure(
    SECRET_KEY="test", ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__,
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
    CACHES={"default": {"BACKEND": "nokv.cache.django.Backend", "LOCATION": "cache"}},
)

def visit(request):
    request.session["visits"] = request.session.get("visits", 0) + 1
    cache.add("total", 0, None)
    return HttpResponse(f"{os.getpid()} {request.session['visits']} {cache.incr('total')}")

urlpatterns = [path("", visit)]
app = get_wsgi_application()
"""


@pytest.mark.e2e
@pytest.mark.long(ci=True)
def test_django_under_gunicorn_while_workers_are_killed(tmp_path):
    (tmp_path / "shop.py").write_text(SITE)

    def visitor(kills):
        headers, visits, totals = {}, 0, []
        while len(totals) < 300:
            with contextlib.closing(http.client.HTTPConnection(*listener.getsockname(), timeout=60)) as connection:
                try:
                    connection.request("GET", "/", headers=headers)
                    response = connection.getresponse()
                    body = response.read()
                except ConnectionError, http.client.IncompleteRead:  # its worker was killed
                    continue
            assert response.status == 200
            pid, count, total = map(int, body.split())
            assert count > visits
            headers, visits = {"Cookie": response.headers["Set-Cookie"].partition(";")[0]}, count
            totals.append(total)
            if kills and len(totals) % 30 == 0:
                os.kill(pid, signal.SIGKILL)
        return totals

    with socket.create_server(("127.0.0.1", 0)) as listener:
        fd = listener.fileno()
        words = ["gunicorn", "-w", "4", "-b", f"fd://{fd}", "--no-control-socket", "shop:app"]
        with running(tmp_path, *words, pass_fds=[fd]), ThreadPoolExecutor(4) as pool:
            totals = [total for found in pool.map(visitor, [True, False, False, False]) for total in found]
    assert len(set(totals)) == 1200


@pytest.mark.e2e
@pytest.mark.long
def test_a_cache_in_a_cluster(nokv_cluster):
    with nokv.Cache(nokv_cluster(stores=1).coordinators[0], size_limit=1 << 20, timeout_s=60) as cache:
        assert cache.add("a", [1], 1000, tag="t") and cache["a"] == [1] and cache.incr("n") == cache.pop("n") == 1
        assert cache.memoize(tag="t")(lambda n: n + 1)(1) == 2 and cache.evict("t") == 2
        for n in range(150):
            cache[n] = bytes(20_000)
        assert 0 not in cache and 149 in cache and 20 < len(cache) < 53
        cache["x" * 60_000] = 1
        assert "x" * 60_000 in list(cache)
        with nokv.Cache(cache.location, timeout_s=60) as other:
            assert other.size_limit == 1 << 20
        cache.clear()
        assert not list(cache)
