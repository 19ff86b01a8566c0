"""Many keys at once, counters that expire, hits and misses, and the options of `memoize`."""

import pickle
import time
from dataclasses import dataclass

import cloudpickle
import pytest

import nokv
from nokv.compat import diskcache
from tests.support.waiting import until


def test_many_keys_at_once(cache):
    assert cache.set_many({"a": 1, ("b", 2): None}, 3600, tag="t") and cache.set_many(iter([([3], b"x")]))
    assert cache.get_many([[3], "missing", ("b", 2), "a"], "none") == [b"x", "none", None, 1]
    assert cache.peek("a")[1] > time.time() + 3000 and cache.evict("t") == 2
    assert not cache.set_many([("a", 1), ([3], bytes(1 << 20)), ("z", 2)])
    assert cache.get_many(["a", [3], "z"]) == [1, None, 2] and cache.get_many([]) == []
    with pytest.raises(nokv.UsageError):
        cache.get_many("az")


@pytest.mark.long(ci=True)
def test_set_many_keeps_the_size_limit(cache):
    cache.set_many((number, bytes(10_000)) for number in range(600))
    assert 50 < len(cache) < 260 and 599 in cache


def test_only_a_new_counter_gets_the_expiry(cache):
    cache["old"] = 1
    assert (cache.incr("new", expire=60), cache.decr("old", expire=60)) == (1, 0)
    expiry = cache.peek("new")[1]
    assert cache.incr("new", expire=3600) == 2 and cache.peek("new")[1] == expiry < time.time() + 61
    assert cache.peek("old")[1] is None


async def test_each_lookup_counts_once(cache):
    async def awaited(number):
        return number

    cache["a"] = None
    assert (cache.get("a"), cache["a"], cache.get(1), cache.get_many(["a", "b"])) == (None, None, None, [None, None])
    assert cache.stats() == {"hits": 3, "misses": 2}
    plain, coroutine = cache.memoize(name="plain")(abs), cache.memoize()(awaited)
    assert [plain(1), plain(1), plain(1), await coroutine(1), await coroutine(1)] == [1] * 5
    assert cache.stats() == {"hits": 6, "misses": 4}


@pytest.mark.parametrize("ignore", [["session", "verbose"], {0, "verbose"}])
def test_ignored_arguments_may_come_by_position_or_by_name(cache, ignore):
    runs = []

    @cache.memoize(ignore=ignore)
    def load(session, number=0, *, verbose=False):
        runs.append(number)

    load(object(), 1)
    load(object(), 1, verbose=True)
    load(object(), 2)
    load(session=object(), number=3)
    load(object(), number=3)
    assert runs == [1, 2, 3]


def test_ignore_may_be_one_position(cache):
    key = cache.memoize(ignore=0)(lambda session, number: None).__cache_key__
    assert key("a", 1) == key("b", 1) != key("a", 2)


def test_mistakes_in_ignore_are_refused(cache):
    for options in ({"ignore": ["sesion"]}, {"ignore": [1]}, {"ignore": "session", "key": str}):
        with pytest.raises(nokv.UsageError):
            cache.memoize(**options)(lambda session: None)
    assert cache.memoize(ignore=[3, "any"])(lambda *args, **kwargs: len(args))(1, any=object()) == 1


def test_cache_clear_removes_the_results_of_one_function(cache, monkeypatch):
    monkeypatch.setattr("nokv.cache.memoize.memo._received", {})
    first, longer = cache.memoize(name="f")(len), cache.memoize(name="f2")(len)
    keyed = cache.memoize(name="f", key=str)(len)
    cache["f"] = 1
    for function in (first, longer, keyed):
        function("short")
        function("long" * 100)
    pickle.loads(cloudpickle.dumps(first)).cache_clear()  # noqa: S301
    assert sorted(key[:2] for key in cache) == ["f", "f2", "f2"]


class Document:
    def __init__(self, words):
        self.words = words


@dataclass
class Page:
    words: set[str]


@pytest.mark.parametrize("kind", [Document, Page])
@pytest.mark.parametrize("count", [10, 100])
def test_a_set_that_many_objects_share_is_sorted_once(tmp_path, monkeypatch, kind, count):
    sizes = []
    counting = lambda items: sizes.append(len(found := sorted(items))) or found  # noqa: E731
    monkeypatch.setattr("nokv.cache.memoize.fingerprint.sorted", counting, raising=False)
    words = {f"word{number}" for number in range(100)}
    with nokv.Cache(tmp_path, serializer="pickle") as cache:
        key = cache.memoize(name="f")(len).__cache_key__
        shared = key([kind(words) for _ in range(count)])
        assert sizes.count(100) == 1
        assert shared != key([kind(words - {"word1"}) for _ in range(count)])


def test_set_many_counts_each_expiry_from_its_write(cache, monkeypatch):
    now_ns = time.time_ns

    def pairs():
        yield "small", 1
        yield "large", bytes(200_000)
        monkeypatch.setattr(time, "time_ns", lambda: now_ns() + 100 * 10**9)
        yield "late", 2

    began = time.time()
    assert cache.set_many(pairs(), expire=60, tag="t")
    value, expiry, tag = cache.peek("late")
    assert (value, tag) == (2, "t") and expiry >= began + 159


@pytest.mark.parametrize("kind", [nokv.Cache, diskcache.Cache, diskcache.FanoutCache])
def test_a_cache_closes_only_the_folder_that_it_creates(tmp_path, kind):
    def mode(path):
        return path.stat().st_mode & 0o777

    own, given = tmp_path / "above/own", tmp_path / "given"
    given.mkdir()
    given.chmod(0o775)
    with kind(own) as cache, kind(given):
        assert (mode(own), mode(given)) == (0o700, 0o775)
        own.rename(tmp_path / "moved")
        until(lambda: cache.set("a", 1) and own.exists())
        assert mode(own) == 0o700
