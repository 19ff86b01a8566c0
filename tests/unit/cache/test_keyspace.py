"""A cache never changes the program's keys or families, wherever it keeps its own."""

import random
import string
import threading
from importlib.util import find_spec

import pytest

import nokv
from nokv.cache import codec, keyspace, placement
from nokv.cache.settings import encode_settings
from nokv.cache.sweeper import engine_options
from nokv.compat import diskcache
from tests.support.another_writer import as_another_writer
from tests.support.waiting import until

LIMIT = 1 << 20
ENTRY = codec.encode_entry("old", 0, 0, b"", None)
NAMES = [first + rest for first in string.ascii_lowercase for rest in ("", "sther", "rika", "ba", "2345678_")]


def foreign_rows(rng, *, lookalikes):
    """Return keys under the cache's namespace, with the values that programs store."""
    values = [b"the record", b'{"name": "Ada"}', b"\x12\x03Ada", b"1815", b"", b"\x80" + bytes(7)]
    if lookalikes:
        values += [ENTRY, bytes(4), bytes(8)]
    return {f"users/{name}".encode(): rng.choice(values) for name in NAMES}


def exercise(cache, rng):
    """Call every method that writes, compare the cache with a dict, and then make it evict."""
    model = dict(cache.items())
    for _ in range(120):
        key, number = f"key {rng.randrange(12)}", rng.randrange(9)
        match rng.randrange(12):
            case 0:
                assert cache.delete(key) == (model.pop(key, None) is not None)
            case 1:
                model[key] = model.get(key, 0) + 1
                assert cache.incr(key) == model[key]
            case 2:
                assert cache.setdefault(key, number) == model.setdefault(key, number)
            case 3:
                assert cache.touch(key, 1000) == (key in model)
            case 4 if not number:
                cache.clear()
                model.clear()
            case 5:
                cache.set("tagged", 1, tag="tag")
                assert cache.evict("tag") == 1
            case 6:
                assert cache.get("ther") is cache.pop("ther", None) is None
            case _:
                cache[key] = model[key] = number
        assert dict(cache.items()) == model and len(cache) == len(model)
    assert cache.memoize(name="double")(lambda number: 2 * number)(2) == 4
    for number in range(150):
        cache[number] = bytes(20_000)
        cache.get(number - 1)
    assert 0 not in cache and 149 in cache
    cache.clear()
    assert not len(cache)


def check_beside_foreign_data(db, location, arrangement):
    rng = random.Random(arrangement)
    rows = foreign_rows(rng, lookalikes=arrangement == "cache first")
    if arrangement == "earlier release":
        rows = {key: value for key, value in rows.items() if key not in (b"users/c", b"users/s")}
        db.put_many({b"users/c": encode_settings({"size_limit": LIMIT}), b"users/esold": ENTRY})
    if arrangement == "cache first":
        nokv.Cache(location, namespace="users").close()
    families = [db.family(name, create=True) for name in ("users", "cache", placement.FAMILY)]
    for handle in (db, *families):
        handle.put_many(rows)
    with nokv.Cache(location, namespace="users", size_limit=LIMIT) as cache:
        assert dict(cache.items()) == ({"old": "old"} if arrangement == "earlier release" else {})
        exercise(cache, rng)
    for handle in (db, *families):
        assert handle.get_many(list(rows)) == list(rows.values())
    assert dict(db.scan()) == rows


ARRANGEMENTS = ["data first", "cache first", "earlier release"]


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("arrangement", ARRANGEMENTS)
def test_foreign_keys_and_families_stay_in_a_directory(tmp_path, arrangement):
    with nokv.open(tmp_path, shared=True, **engine_options(LIMIT)) as db:
        check_beside_foreign_data(db, tmp_path, arrangement)


@pytest.mark.e2e
@pytest.mark.long(ci=True)
@pytest.mark.parametrize("arrangement", ARRANGEMENTS)
def test_foreign_keys_and_families_stay_in_a_cluster(nokv_cluster, arrangement):
    cluster = nokv_cluster(stores=1)
    check_beside_foreign_data(cluster.connect(timeout_s=60), cluster.coordinators[0], arrangement)


def test_rows_without_settings_are_copied_and_never_removed(tmp_path):
    rows = {b"cache/esold": ENTRY, b"cache/emma": b"a record"}
    with nokv.open(tmp_path) as db:
        db.put_many(rows)
    with nokv.Cache(tmp_path, read_only=True) as reader:
        with nokv.Cache(tmp_path) as cache:
            assert dict(cache.items()) == {"old": "old"}
            until(lambda: "old" in reader)
            cache.clear()
        until(lambda: "old" not in reader)
    with nokv.Cache(tmp_path) as cache:
        assert not len(cache)
    with nokv.open(tmp_path) as db:
        assert dict(db.scan()) == rows


@pytest.mark.parametrize("earlier", [False, True])
def test_the_containers_of_diskcache_beside_other_keys(tmp_path, earlier):
    rows = {b"cache/olga": b"a record", b"cache/paul": b"a record", b"cache/xs": b"a record"}
    with nokv.open(tmp_path) as db:
        db.put_many(rows | ({b"cache/c": encode_settings({"size_limit": None})} if earlier else {}))
    index = diskcache.Index(tmp_path, b=1, a=2)
    with index.transact():
        index["c"] = index.pop("b")
    assert list(index.items()) == [("a", 2), ("c", 1)]
    with index.transact():
        index.clear()
    assert not len(index)
    index.cache.close()
    with nokv.open(tmp_path) as db:
        assert db.get_many(list(rows)) == list(rows.values())


def test_a_cache_whose_family_is_dropped_starts_again(tmp_path):
    with nokv.open(tmp_path, shared=True) as db:
        db[b"own"] = b"1"
        with nokv.Cache(tmp_path) as cache:
            cache["a"] = 1
            db.drop_family(placement.FAMILY)
            assert cache.get("a") is None and cache.set("a", 2) and cache["a"] == 2


def test_processes_that_choose_differently_agree_on_one_keyspace(tmp_path):
    prefix = keyspace.key_prefix("cache")

    class Overtaken:
        """A database in which release 0.10.0 creates the cache in the plain family, just before the first commit."""

        def __getattr__(self, name):
            return getattr(db, name)

        def run(self, step):
            def overtaken(txn):
                answer = step(txn)
                as_another_writer(lambda: db.put(prefix + b"c", b"theirs"))
                return answer

            return db.run(overtaken)

    with nokv.open(tmp_path) as db:
        assert placement.make_keyspace(Overtaken(), prefix, b"ours").get(prefix + b"c") == b"theirs"
        assert not len(db.family(placement.FAMILY))


@pytest.mark.e2e
@pytest.mark.long(ci=True)
def test_a_hit_on_a_cluster_leaves_the_notes_to_a_thread(nokv_cluster, monkeypatch):
    cluster = nokv_cluster(stores=1)
    with nokv.Cache(cluster.coordinators[0], timeout_s=60) as cache:
        cache["a"] = 1
        store, threads = cache._store, set()
        attend = store.attend
        monkeypatch.setattr(store, "attend", lambda: threads.add(threading.current_thread()) or attend())
        store.due = 0.0
        assert cache["a"] == 1
        until(lambda: store.db.get(store.prefix + b"usa") is not None)
        assert threads and threading.current_thread() not in threads


@pytest.mark.skipif(find_spec("hpack") is None, reason="needs the extra `server`")
def test_a_cache_on_a_server_without_families(nokv_etcd):
    with nokv.Cache(f"etcd://{nokv_etcd.address}", timeout_s=60) as cache:
        cache["a"] = 1
        assert cache.incr("a") == 2
