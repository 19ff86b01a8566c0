"""A cache that an earlier release has left in the plain family moves into its own, once and whole."""

import itertools

import pytest

import nokv
from nokv.cache import codec, conversion, keyspace, placement
from nokv.cache.settings import encode_settings
from nokv.engine import cache_api
from nokv.engine.directory.cache_only import is_cache_only
from tests.support.waiting import until

MARKED, UNMARKED = keyspace.key_prefix("cache"), b"cache/"
ENTRIES = {f"key {number}": number for number in range(5)}


def leave_cache(path, prefix):
    rows = {b"es" + key.encode(): codec.encode_entry(value, 0, 0, b"", None) for key, value in ENTRIES.items()}
    rows[b"c"] = encode_settings({"size_limit": None})
    with nokv.open(path) as db:
        db.put_many({prefix + name: value for name, value in rows.items()})


def plain_keys(path):
    with nokv.open(path, read_only=True) as db:
        return list(db)


@pytest.mark.parametrize("prefix", [MARKED, UNMARKED])
@pytest.mark.parametrize("program", ["none", "open", "data"])
def test_a_cache_moves_and_is_recorded_only_if_it_is_alone(tmp_path, prefix, program):
    leave_cache(tmp_path, prefix)
    with nokv.open(tmp_path, shared=True) as db:
        if program == "data":
            db[b"cache/emma"] = b"a record"
        if program != "open":
            db.close()
        with nokv.Cache(tmp_path) as cache:
            assert dict(cache.items()) == ENTRIES and cache.size_limit is None
    assert plain_keys(tmp_path) == [b"cache/emma"] * (program == "data")
    assert is_cache_only(str(tmp_path)) == (program == "none")


@pytest.mark.sample(1)
@pytest.mark.parametrize("prefix", [MARKED, UNMARKED])
def test_an_interrupted_move_leaves_a_whole_cache(tmp_path, monkeypatch, prefix):
    monkeypatch.setattr(conversion, "BATCH_ROWS_MAX", 3)
    run = nokv.DB.run
    for stop in itertools.count():
        leave_cache(path := tmp_path / str(stop), prefix)
        commits = itertools.count()

        def interrupted(*arguments, commits=commits, stop=stop, **options):
            if next(commits) == stop:
                raise KeyboardInterrupt
            return run(*arguments, **options)

        with monkeypatch.context() as patch:
            patch.setattr(nokv.DB, "run", interrupted)
            try:
                nokv.Cache(path).close()
                break
            except KeyboardInterrupt:
                pass
        with nokv.open(path) as db:  # Release 0.10.0 goes on with the cache, wherever it is now.
            moved = placement.find_keyspace(db, MARKED)
            db.delete(prefix + b"eskey 0") if moved is None or moved is db else moved.delete(MARKED + b"eskey 0")
        with nokv.Cache(path) as cache:
            assert dict(cache.items()) | {"key 0": 0} == ENTRIES and "key 0" not in cache
        assert not plain_keys(path)
    assert stop >= 4


def test_a_cache_stays_while_another_process_uses_the_old_place(tmp_path, monkeypatch):
    leave_cache(tmp_path, MARKED)
    with nokv.Cache(tmp_path, read_only=True) as reader:
        with monkeypatch.context() as patch:
            patch.setattr(cache_api, "has_earlier_members", lambda _: True)
            first = nokv.Cache(tmp_path)
        with first, nokv.Cache(tmp_path) as second:
            assert first.incr("n") + second.incr("n") == 3 and plain_keys(tmp_path)
        with nokv.Cache(tmp_path) as cache:
            assert cache.incr("n") == 3 and not plain_keys(tmp_path)
        until(lambda: reader.get("n") == 3)


def test_the_oldest_layout_is_refused_where_it_cannot_be_converted(tmp_path, monkeypatch):
    leave_cache(tmp_path, UNMARKED)
    monkeypatch.setattr(cache_api, "has_earlier_members", lambda _: True)
    for read_only in (False, True):
        with pytest.raises(nokv.PreconditionFailed, match="layout of release"):
            nokv.Cache(tmp_path, read_only=read_only)
    assert len(plain_keys(tmp_path)) == len(ENTRIES) + 1
