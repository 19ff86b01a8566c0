"""Every call on a handle that was opened by a relative path works after a change of the current directory."""

import os
import pickle

import pytest

import nokv
import nokv.aio
from nokv.compat import plyvel


@pytest.fixture(autouse=True)
def folders(tmp_path, monkeypatch):
    """The test moves from `first` to `second`, where nothing may appear."""
    for name in ("first", "second"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "first")
    yield
    assert os.listdir(tmp_path / "second") == []


@pytest.mark.parametrize("shared", [False, True])
def test_a_database(tmp_path, shared):
    with nokv.open("data", shared=shared) as db, nokv.open("data", read_only=True) as reader:
        os.chdir("../second")
        with db.watch() as changes:
            version = db.put(b"a", b"1", expect=0)
            assert next(changes).key == b"a" and db.get_versioned(b"a") == (b"1", version)
        db.family("more", create=True).put(b"large", bytes(100_000), sync=True)
        db.flush()
        db.checkpoint(tmp_path / "checkpoint")
        tables = db.export_sst(tmp_path / "tables", [("plain", None, None)])
        db._link_tables(str(tmp_path / "links"))
        db.delete(b"a")
        db.ingest_sst([tmp_path / "tables" / table.name for table in tables])
        db.drop_family("more")
        db.compact()
        assert reader.refresh()
        for handle in (db, reader):
            assert handle.get(b"a") == b"1" and handle.mode == "standalone" and handle.stats() and handle.check().tables
        for handle in (db, reader) if shared else (reader,):
            with pickle.loads(pickle.dumps(handle)) as again:  # noqa: S301
                assert again.get(b"a") == b"1"


def test_a_cache_and_plyvel():
    with nokv.Cache("cache") as cache, plyvel.DB("level", create_if_missing=True) as level:
        os.chdir("../second")
        cache.set("a", 1)
        with pickle.loads(pickle.dumps(cache)) as again:  # noqa: S301
            assert again.get("a") == 1
        level.put(b"a", b"1")
        level.compact_range()
        assert (
            level.get(b"a") == b"1" and level.get_property(b"leveldb.stats") and level.approximate_size(b"a", b"b") >= 0
        )


async def test_an_asynchronous_database(tmp_path):
    async with await nokv.aio.open("data") as db:
        os.chdir("../second")
        await db.put(b"a", b"1")
        await db.flush()
        await db.checkpoint(tmp_path / "checkpoint")
        assert await db.get(b"a") == b"1"
