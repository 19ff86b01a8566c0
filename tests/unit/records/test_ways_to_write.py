"""Every way to write keeps the indexes, or is refused before it writes. A new public method fails this file until it is
listed here."""

import inspect
import time
from datetime import timedelta
from functools import partial

import pytest

import nokv
from nokv.api.schema.checking import check_indexes
from tests.unit.records.issues import entered, listed, resolved

HOUR = timedelta(hours=1)
BEFORE = {"a": 1, "b": 2, "c": 3}


def stream():
    yield b"a", b"7"
    yield b"d", b"1"


async def put_expecting(handle):
    _, version = await resolved(handle.get_versioned(b"a"))
    await resolved(handle.put(b"a", b"7", expect=version))


async def delete_expecting(handle):
    _, version = await resolved(handle.get_versioned(b"a"))
    await resolved(handle.delete(b"a", expect=version))


# The family has text keys, and numbers in JSON, which `increment` can change. Each way has the changes that it makes.
WAYS = {
    "put": (lambda h: h.put(b"a", b"7"), {"a": 7}),
    "put with ttl": (lambda h: h.put(b"a", b"1", ttl=HOUR), {}),
    "put_many": (lambda h: h.put_many([(b"a", b"2"), (b"b", b"1")]), {"a": 2, "b": 1}),
    "delete": (lambda h: h.delete(b"a"), {"a": None}),
    "delete_many": (lambda h: h.delete_many([b"a", b"x"]), {"a": None}),
    "delete_range": (lambda h: h.delete_range(b"b", b"c"), {"b": None}),
    "clear": (lambda h: h.clear(), dict.fromkeys(BEFORE)),
}
READING_WAYS = {
    "pop": (lambda h: h.pop(b"b"), {"b": None}),
    "popitem": (lambda h: h.popitem(), {"a": None}),
    "setdefault": (lambda h: h.setdefault(b"d", b"9"), {"d": 9}),
    "increment": (lambda h: h.increment(b"c", 5), {"c": 8}),
    "touch": (lambda h: h.touch(b"c", ttl=HOUR), {}),
}
WAYS_OF_FAMILIES = {
    "put with expect": (put_expecting, {"a": 7}),
    "delete with expect": (delete_expecting, {"a": None}),
    "put_many with ttl": (lambda h: h.put_many({b"a": b"7", b"c": b"3"}, ttl=HOUR), {"a": 7}),
    "put_many of a stream": (lambda h: h.put_many(stream(), atomic=False), {"a": 7, "d": 1}),
    "put_many in bulk": (lambda h: h.put_many(stream(), atomic=False, bulk=True), {"a": 7, "d": 1}),
    "update": (lambda h: h.update({b"e": b"5"}), {"e": 5}),
    "__setitem__": (lambda h: h.__setitem__(b"a", b"7"), {"a": 7}),
    "__delitem__": (lambda h: h.__delitem__(b"a"), {"a": None}),
}
TESTED_BELOW = {"write", "write_if", "write_batch", "transaction", "run", "commit", "ingest_sst"}
TESTED_ELSEWHERE = {"declare", "drop_family", "add", "patch", "drop_index"}  # in test_interface.py
WRITE_NO_RECORD = """
    at backend begin check checkpoint close closed columns commit_ts compact contains coordinators count durability
    export_sst families family flush forget get get_many get_versioned gives_way_on id index items iterator
    keeps_ttl key_bytes keys keyspace knows lost_on lost_ranges lost_writes
    mode name now_ms outdated outside pair_of passed
    path payload raw reads refresh rollback scan seen_ts sequence size_bytes snapshot snapshot_ms start stats
    stored_expiries stored_versions summary sync t table_bytes timeout_s timestamp ttl typed value_bytes value_of
    values verify watch whole within
"""


async def declared(db):
    indexes = {"plain": "value", "unique": nokv.Index("value", unique=True)}
    return await resolved(db.declare("numbers", key=str, value=int | None, indexes=indexes))


async def check_way(db, numbers, name, write, changes):
    await resolved(numbers.clear())
    await resolved(numbers.put_many(BEFORE))
    await resolved(write())
    expected = {key: value for key, value in (BEFORE | changes).items() if value is not None}
    assert dict(await listed(numbers.scan())) == expected, name
    for index in ("plain", "unique"):
        assert await listed(numbers.index(index).scan(values=False)) == sorted(expected, key=expected.get), name
    assert await check_indexes(db, "numbers") == [], name


async def inside(begin, way):
    async with entered(begin()) as writes:
        await resolved(way(writes.family("numbers")))


async def test_each_way_keeps_the_indexes(stores):
    db = await stores.open()
    family = await resolved(db.family("numbers", create=True))  # before the declaration
    numbers = await declared(await stores.open())
    for name, (way, changes) in (WAYS | READING_WAYS | WAYS_OF_FAMILIES).items():
        if hasattr(family, name.split()[0]):
            await check_way(db, numbers, name, partial(way, family), changes)
    for name, (way, changes) in (WAYS | READING_WAYS).items():
        await check_way(db, numbers, f"{name} in a transaction", partial(inside, db.transaction, way), changes)
    for name, (way, changes) in WAYS.items():
        await check_way(db, numbers, f"{name} in a batch", partial(inside, db.write_batch, way), changes)
        batch = nokv.WriteBatch(now_ms=lambda: time.time_ns() // 1_000_000)
        way(batch.family(family))
        await check_way(db, numbers, f"{name} in a WriteBatch", partial(db.write, batch), changes)
        await check_way(db, numbers, f"{name} without a log", partial(db.write, batch, log=False), changes)
        if hasattr(db, "write_if"):
            await check_way(db, numbers, f"{name} in write_if", partial(db.write_if, batch, lambda: None), changes)
    run = partial(db.run, lambda txn: txn.pop(b"b", family="numbers"))
    await check_way(db, numbers, "run", run, {"b": None})


async def test_each_way_refuses_a_duplicate_and_a_misfit(stores):
    db = await stores.open()
    family = await resolved(db.family("numbers", create=True))
    numbers = await declared(await stores.open())
    await resolved(numbers.put_many(BEFORE))
    for value, error in ((b"2", nokv.Duplicate), (b'"many"', nokv.UsageError)):
        ways = [
            lambda h, value=value: h.put(b"d", value),
            lambda h, value=value: h.put(b"d", value, ttl=HOUR),
            lambda h, value=value: h.put_many([(b"e", b"9"), (b"d", value)]),
        ]
        for way in ways:
            for write in (
                partial(way, family),
                *(partial(inside, each, way) for each in (db.transaction, db.write_batch)),
            ):
                with pytest.raises(error):
                    await resolved(write())
    with pytest.raises(nokv.Duplicate):
        await resolved(family.increment(b"a"))
    assert dict(await listed(numbers.scan())) == BEFORE and await check_indexes(db, "numbers") == []


@pytest.mark.parametrize("shared", [False, True])
def test_tables_are_not_ingested_into_a_declared_family(tmp_path, shared):
    with nokv.open(tmp_path / "db", families=["numbers"], shared=shared) as db:
        db.family("numbers").put(b"a", b"1")
        tables = [f"{tmp_path}/tables/{each.name}" for each in db.export_sst(tmp_path / "tables")]
        db.family("numbers").clear()
        numbers = db.declare("numbers", key=str, value=int | None, indexes={"plain": "value"})
        with pytest.raises(nokv.PreconditionFailed, match="numbers"):
            db.ingest_sst(tables)
        assert not len(numbers)


async def test_every_public_method_is_accounted_for(db):
    numbers = await declared(db)
    async with entered(db.transaction()) as txn, entered(db.write_batch()) as batch:
        handles = [db, numbers, numbers.raw, numbers.within(txn), txn, txn.family("numbers"), batch, nokv.WriteBatch()]
        public = {name for handle in handles for name, _ in inspect.getmembers_static(type(handle)) if name[0] != "_"}
    ways = {name.split()[0] for name in WAYS | READING_WAYS | WAYS_OF_FAMILIES}
    assert public - ways - TESTED_BELOW - TESTED_ELSEWHERE - set(WRITE_NO_RECORD.split()) == set()
