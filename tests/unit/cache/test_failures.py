"""A failure of the cache never fails a memoized function, and never makes a write happen twice or look undone."""

# ruff: noqa: S301
import asyncio
import errno
import os
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor

import cloudpickle
import pytest

import nokv
from nokv.cache import sweeper
from nokv.compat import diskcache
from nokv.engine.shared.db import SharedDB
from nokv.engine.shared.writer import SharedWriter
from nokv.env.files import MappedLogFile
from tests.support.addresses import free_addresses
from tests.support.waiting import until

FAILURES = [nokv.Unavailable, nokv.Indeterminate, nokv.Busy, nokv.ReadOnly, nokv.Corruption]
WRITES = {
    "incr": (lambda cache: cache.incr("n", 1), lambda cache: cache["n"] == 2),
    "add": (lambda cache: cache.add("new", 1), lambda cache: cache["new"] == 1),
    "pop": (lambda cache: cache.pop("n"), lambda cache: "n" not in cache),
    "push": (lambda cache: cache.push("c"), lambda cache: len(cache) == 4),
    "pull": (lambda cache: cache.pull(), lambda cache: cache.peek()[1] == "b"),
}


def raising(error):
    def fail(*_arguments, **_options):
        raise error

    return fail


@pytest.fixture
def filled(tmp_path, request):
    with diskcache.Cache(tmp_path, **getattr(request, "param", {})) as cache:
        cache["n"] = 1
        cache.push("a"), cache.push("b")
        yield cache


@pytest.mark.parametrize("name", WRITES)
def test_a_write_whose_answer_is_lost_is_not_repeated(filled, monkeypatch, name):
    write, happened_once = WRITES[name]
    run = SharedDB.run
    with monkeypatch.context() as patch, pytest.raises(nokv.Indeterminate):
        patch.setattr(SharedDB, "run", lambda *call: (run(*call), raising(nokv.Indeterminate("lost"))()), False)
        write(filled)
    assert happened_once(filled)


@pytest.mark.parametrize("filled", [{"durability": "sync"}], indirect=True)
@pytest.mark.parametrize("name", WRITES)
def test_a_write_whose_sync_fails_is_not_repeated(filled, monkeypatch, name):
    write, happened_once = WRITES[name]
    with monkeypatch.context() as patch, pytest.raises(nokv.Indeterminate):
        patch.setattr(MappedLogFile, "sync", raising(OSError(errno.EIO, "the disk failed")))
        write(filled)
    assert happened_once(filled)


@pytest.mark.parametrize("failure", FAILURES)
def test_a_failed_eviction_does_not_make_a_write_look_undone(cache, monkeypatch, failure, caplog):
    monkeypatch.setattr(sweeper.Sweeper, "pay", raising(failure(os.strerror(errno.EMFILE))))
    monkeypatch.setattr(type(cache._store), "recover", lambda *_: False)
    for number in range(1, 4):
        cache._store.sweeper.credit = 0
        assert cache.incr("n") == number
    assert len(caplog.records) == 1


async def test_a_memoized_function_runs_while_its_cluster_is_unreachable(tmp_path, caplog):
    pytest.importorskip("grpc")
    with nokv.Cache(free_addresses(1)[0], timeout_s=0.05) as cache:

        @cache.memoize()
        async def later(n):
            return n

        assert cache.memoize()(abs)(-1) == await later(1) == 1 and len(caplog.records) == 2
        for call in (lambda: cache.get(1), lambda: cache.add(1, 1), lambda: 1 in cache):
            with pytest.raises(nokv.Unavailable):  # a miss would be taken for proof that a write did not happen
                call()


def test_a_memoized_function_runs_on_a_full_disk(tmp_path, monkeypatch):
    full = raising(nokv.Unavailable(os.strerror(errno.ENOSPC)))
    with monkeypatch.context() as patch:
        patch.setattr(nokv, "open", full)
        cache = nokv.Cache(tmp_path)
        assert cache.memoize()(abs)(-1) == 1 and cache.get("a") is None
        with pytest.raises(nokv.Unavailable):
            cache["a"] = 1
    monkeypatch.setattr("nokv.cache.directory.REOPEN_S", 0)
    with cache:
        cache["a"] = 1
        monkeypatch.setattr(SharedWriter, "make_room", raising(nokv.ReadOnly(os.strerror(errno.ENOSPC))))
        assert cache.memoize()(bytes)(1 << 20) == bytes(1 << 20) and dict(cache) == {"a": 1}


def test_a_result_that_cannot_be_stored_or_loaded_is_returned(cache, caplog):
    make = cache.memoize(name="make")(lambda n: range(n))
    assert make(2) == range(2) and "cannot be stored" in caplog.text
    with nokv.Cache(cache.location, serializer="pickle") as trusting:
        trusting[make.__cache_key__(3)] = range(1)
    assert make(3) == range(3)


@pytest.mark.parametrize("outcome", [TimeoutError("the service does not answer"), bytes(1 << 20)], ids=type)
def test_waiters_go_on_side_by_side_after_a_call_without_a_result(cache, outcome):
    first, together = threading.Lock(), threading.Barrier(4, timeout=30)

    @cache.memoize(ignore="waiting")
    def rates():
        if not first.acquire(blocking=False):
            together.wait()  # in a line, they would never meet
        else:
            until(lambda: len(waiting) == 4)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    take, waiting = cache._leases.take, set()
    cache._leases.take = lambda name: take(name) or waiting.add(threading.get_ident())
    with ThreadPoolExecutor(5) as pool:
        calls = [pool.submit(rates) for _ in range(5)]
    assert all((call.exception() or call.result()) == outcome for call in calls)


@pytest.mark.parametrize("wait", [0, 0.05])
async def test_a_wait_has_a_limit(cache, wait):
    double = cache.memoize(wait=wait)(lambda n: 2 * n)

    @cache.memoize(wait=wait)
    async def triple(n):
        return 3 * n

    assert cache._leases.take(double.__cache_key__(1)) and cache._leases.take(triple.__cache_key__(1))
    assert double(1) == 2 and await asyncio.wait_for(triple(1), 30) == 3


@pytest.mark.parametrize("kind", [nokv.Cache, diskcache.Cache])
def test_a_cache_that_is_sent_to_another_machine_keeps_its_limit(tmp_path, kind):
    with kind(tmp_path, size_limit=None) as cache:
        sent = pickle.dumps(cache)
    nokv.destroy(tmp_path)
    with pickle.loads(sent) as cache:
        assert cache.size_limit is None


@pytest.mark.parametrize("kind", [nokv.Cache, diskcache.Cache, diskcache.FanoutCache])
def test_a_memoized_function_is_sent_to_workers(tmp_path, kind):
    with kind(tmp_path) as cache:
        token = cache.memoize()(lambda n: os.urandom(8))
        task = cloudpickle.dumps(token)
        assert pickle.loads(task)(7) == pickle.loads(task)(7) == token(7) != token(8)
    from nokv.cache.memoize.memo import _received

    assert len(_received) == 1
    _received.popitem()[1].close()
