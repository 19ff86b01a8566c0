"""A read-only handle follows the writer, whichever way it is read. Snapshots and open scans do not."""

import copy
import json
import shutil

import pytest

import nokv
from nokv._ext.db.db import coarse_ns
from nokv.engine.db import FOLLOW_NS
from nokv.engine.directory.mode import PREPARING, ModeRecord, remove_mode, write_mode
from nokv.engine.opening import open_frozen
from nokv.env.files import OsFiles
from tests.support.waiting import until


def pass_the_interval():
    due_ns = coarse_ns() + FOLLOW_NS
    until(lambda: coarse_ns() >= due_ns)


def first_of(iterator):
    with iterator:
        return iterator.seek_first() and iterator.value


READS = [
    lambda handle: handle.get(b"key"),
    lambda handle: handle[b"key"],
    lambda handle: handle.get_many([b"key"])[0],
    lambda handle: next(handle.scan(keys=False)),
    lambda handle: dict(handle)[b"key"],
    lambda handle: first_of(handle.iterator()),
    lambda handle: b"%d" % handle.typed(key=str, value=json)["key"],
    lambda handle: b"%d" % next(iter(handle.typed(key=str, value=json).values())),
]


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("family", ["plain", "named"])
def test_the_first_read_after_the_interval_sees_the_write(tmp_path, shared, family):
    with nokv.open(tmp_path, shared=shared, families=["named"]) as db, nokv.open(tmp_path, read_only=True) as reader:
        handles = [each if family == "plain" else each.family(family) for each in (reader, copy.copy(reader))]
        for number, read in enumerate(READS):
            db.family(family)[b"key"] = b"%d" % number
            if number == 3:
                db.flush()
            pass_the_interval()
            assert list(map(read, handles)) == 2 * [b"%d" % number]


def test_snapshots_scans_and_frozen_handles_stay(tmp_path):
    with nokv.open(tmp_path) as db:
        db.put_many({b"a": b"old", b"b": b"old"})
        with nokv.open(tmp_path, read_only=True) as reader, open_frozen(tmp_path) as frozen:
            snapshot, scan = reader.snapshot(), reader.scan()
            db.put_many({b"a": b"new", b"b": b"new"})
            db.compact()
            pass_the_interval()
            assert dict(reader.snapshot()) == dict(db)
            assert dict(snapshot) == dict(scan) == dict(frozen) == {b"a": b"old", b"b": b"old"}
            assert reader.refresh() and not reader.refresh()


def test_families_come_and_go(tmp_path):
    with nokv.open(tmp_path, families=["old"]) as db, nokv.open(tmp_path, read_only=True) as reader:
        old = reader.family("old")
        db.drop_family("old")
        db.family("new", create=True)[b"key"] = b"1"
        pass_the_interval()
        assert reader.family("new")[b"key"] == b"1"
        with pytest.raises(nokv.NotFound):
            old.get(b"key")


async def test_an_asyncio_handle_follows(tmp_path):
    with nokv.open(tmp_path, families=["named"]) as db:
        async with nokv.aio.open(tmp_path, read_only=True) as reader:

            async def scanned():
                return next(iter([value async for _, value in reader.scan()]))

            async def in_snapshot():
                async with reader.snapshot() as snapshot:
                    return await snapshot.get(b"key")

            async def in_family():
                return await (await reader.family("named")).get(b"key")

            for number, read in enumerate([lambda: reader.get(b"key"), scanned, in_snapshot, in_family]):
                db[b"key"] = db.family("named")[b"key"] = b"%d" % number
                pass_the_interval()
                assert await read() == b"%d" % number


def test_a_read_raises_if_it_cannot_catch_up_unless_the_database_is_gone(tmp_path):
    with nokv.open(path := tmp_path / "db") as db:
        db[b"key"] = b"1"
    with nokv.open(path, read_only=True) as reader:
        shutil.rmtree(path / "wal")
        pass_the_interval()
        with pytest.raises(nokv.Corruption):
            reader.get(b"key")
        shutil.rmtree(path)
        assert reader[b"key"] == b"1"


@pytest.mark.parametrize("keeps_folder", [False, True])
def test_a_read_raises_once_another_database_has_taken_the_place(tmp_path, keeps_folder):
    with nokv.open(path := tmp_path / "db") as db:
        db[b"token"] = b"valid"
    with nokv.open(path, read_only=True) as reader:
        for each in list(path.iterdir()) if keeps_folder else [path]:
            shutil.rmtree(each) if each.is_dir() else each.unlink()
        with nokv.open(path) as db:
            db[b"token"] = b"spent"
        pass_the_interval()
        for _ in range(2):
            with pytest.raises(nokv.Unavailable, match="replaced"):
                reader.get(b"token")


def test_a_read_raises_while_the_directory_is_promoted(tmp_path):
    with nokv.open(tmp_path) as db:
        db[b"token"] = b"valid"
    with nokv.open(tmp_path, read_only=True) as reader:
        write_mode(str(tmp_path), ModeRecord(PREPARING, 1, 1, 1), OsFiles())
        pass_the_interval()
        for _ in range(2):
            with pytest.raises(nokv.ModeError):
                reader.get(b"token")
        remove_mode(str(tmp_path), OsFiles())
        assert reader[b"token"] == b"valid"
