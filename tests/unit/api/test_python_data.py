"""Composite keys, records and buffers, through the public methods."""

import contextlib
import math
import pickle
import sqlite3
import sys
import tracemalloc
from array import array
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import numpy
import pydantic
import pytest

import nokv
import nokv.aio
from nokv.api.arguments import as_bytes
from tests.project.typing.shop import Order, async_shop, shop


@pytest.fixture
def db(tmp_path):
    with nokv.open(tmp_path / "db", families=["f"]) as db:
        yield db


@dataclass
class Reading:
    value: float | None
    note: str | None = None
    raw: bytes = b""
    more: dict[str, Any] = field(default_factory=dict)


class Point(msgspec.Struct):
    readings: list[Reading]
    price: Decimal


class User(pydantic.BaseModel):
    id: UUID = pydantic.Field(alias="ID")
    born: date
    score: float | None = None
    password: pydantic.SecretStr | None = None


class Cell(NamedTuple):
    sheet: str
    row: int


@pytest.mark.parametrize("shared", [False, True])
async def test_a_typical_program(tmp_path, shared):
    with nokv.open(tmp_path / "db", shared=shared) as db:
        shop(db)
    async with nokv.aio.open(tmp_path / "db", shared=shared) as db:
        await async_shop(db)


def test_ranges_take_leading_parts(db):
    view = db.typed(key=(str, int, float), value=str)
    keys = [("a", -1, 0.5), ("a", 2, -math.inf), ("a", 2, 3.0), ("a", 10, 0.0), ("a\0", 0, 0.0), ("ab", 0, 0.0)]
    view.update(dict.fromkeys(reversed(keys), ""))
    assert list(view) == keys == list(reversed(view))[::-1]
    assert [key for key, _ in view.scan(prefix=("a", 2), reverse=True)] == [keys[2], keys[1]]
    assert [key for key, _ in view.scan(("a", 2), ("a", 10))] == keys[1:3]
    assert view.count(prefix=("a",)) == view.count(prefix="a") == 4
    assert ("a", numpy.int8(10), -0.0) in view
    for wrong in (("a", 2), ("a", 2, 3.0, 4), "abc", (2, "a", 3.0)):
        with pytest.raises(nokv.UsageError, match="kind of key"):
            view[wrong] = ""
    with pytest.raises(nokv.Corruption, match="more parts"):
        list(db.typed(key=(str, int), value=str))


@pytest.mark.parametrize(
    ("kind", "keys"),
    [
        (float, [-1.5, 0.0, 1e-300, 2.0]),
        (date, [date(999, 1, 1), date(2026, 1, 1)]),
        (datetime, [datetime(1969, 1, 1, tzinfo=UTC), datetime(2026, 1, 1, tzinfo=UTC)]),
        (UUID, [UUID(int=1), UUID(int=1 << 127)]),
        (Cell, [Cell("a", 9), Cell("a", 10)]),
        ((bytes, bytes), [(b"a", b"z"), (b"ab", b"")]),
        ((bytes, bytes), [b"a", b"b"]),  # as a pair of functions
        ((str.encode, bytes.decode), ["a", "b"]),
    ],
)
def test_kinds_of_keys(db, kind, keys):
    view = db.typed(key=kind, value=int)
    view.update(dict.fromkeys(reversed(keys), 1))
    assert [(key, type(key)) for key in view] == [(key, type(key)) for key in keys]


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Reading, Reading(math.nan, "null", b"\xff")),
        (Reading, Reading(None, "nan", more={"a": [1, None]})),
        (Point, Point([Reading(-math.inf)], Decimal("1.10"))),
        (User, User(ID=UUID(int=1), born=date(1815, 12, 10), score=0.1)),
        (pydantic.RootModel[list[int]], pydantic.RootModel[list[int]]([1])),
        (list[Cell], [Cell("a", 1)]),
        (float, math.inf),
        ((str, int), ("a", 1)),
    ],
)
def test_values_come_back_as_they_were(db, kind, value):
    view = db.typed(key=int, value=kind)
    view[1] = value
    assert repr(view[1]) == repr(value)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Reading, {"value": 1.0}),
        (Reading, Reading("high")),
        (Reading, Reading(1.0, more={"a": math.nan})),
        (Reading, Reading(1.0, more={"a": object()})),
        (User, User(ID=UUID(int=1), born=date.min, password="secret")),
        (User, User(ID=UUID(int=1), born=date.min, score=math.nan)),
        (User, Reading(1.0)),
    ],
)
def test_a_value_that_would_not_come_back_is_refused_at_the_put(db, kind, value):
    with pytest.raises(nokv.UsageError, match="kind of value"):
        db.typed(key=int, value=kind)[1] = value
    assert not len(db)


@dataclass(eq=False)
class Visit:
    at: datetime
    weights: set[float]


def test_values_that_are_not_equal_to_their_own_copies_are_accepted(db):
    view = db.typed(key=int, value=Visit)
    view[1] = Visit(datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")), {1.5})
    assert view[1].at.isoformat() == "2026-10-25T02:30:00+01:00"
    visit = view[1]
    visit.outside = 1
    view[1] = visit
    assert vars(view[1]).keys() == {"at", "weights"}


def test_an_iterator_of_keys_may_refill_one_buffer(db):
    def keys():
        buffer = bytearray(1)
        for buffer[0] in b"ab":
            yield buffer

    db.put_many({b"a": b"1", b"b": b"2"})
    for handle in (db, db.typed(key=bytes, value=bytes)):
        assert handle.get_many(keys()) == [b"1", b"2"]


def test_records_are_json_and_may_gain_fields(db):
    db.put_many({b"old": b'{"value": "1.5", "gone": 1}', b"wrong": b'{"note": "a"}'})
    assert db.typed(key=str, value=Reading)["old"] == Reading(1.5)
    for kind in (Reading, User):
        with pytest.raises(nokv.Corruption, match="required"):
            db.typed(key=str, value=kind)["wrong"]


def test_wrong_kinds_are_named(db, monkeypatch):
    for key, value in ((Reading, str), ((str, list), str), ((), str), (str, type(db)), (str, "str")):
        with pytest.raises(nokv.UsageError, match="not a codec"):
            db.typed(key=key, value=value)
    with db.transaction() as txn, pytest.raises(nokv.UsageError, match="within"):
        txn.typed(key=str, value=str).within(txn)
    monkeypatch.setitem(sys.modules, "msgspec", None)
    with pytest.raises(nokv.UsageError, match="need msgspec"):
        db.typed(key=str, value=set[int])


def test_a_view_of_a_reader_is_pickled_with_its_types(db):
    order = Order("tea", 1, datetime(2026, 1, 1))
    db.family("f").typed(key=(str, int), value=Order)["a", 1] = order
    with nokv.open(db.path, read_only=True) as reader:
        copy = pickle.loads(pickle.dumps(reader.family("f").typed(key=(str, int), value=Order)))  # noqa: S301
        assert dict(copy) == {("a", 1): order}


def test_numpy_integers_are_keys(db):
    view = db.typed(key=int, value=int)
    view.update((n, n) for n in numpy.arange(-2, 3, dtype="int8"))
    assert [view[n] for n in numpy.arange(3, dtype="uint64")] == [0, 1, 2]


def test_every_write_takes_buffers(db):
    grid = numpy.arange(6, dtype="float32").reshape(2, 3)
    for value in (grid, grid.T, numpy.array([3]), array("H", [1, 2]), numpy.zeros(2, [("One", "i4")]), grid[:0]):
        db.put(b"put", value)
        db.put(b"ttl", value, ttl=timedelta(hours=1))
        db.put_many([(b"many", value)])
        db.typed(key=str, value=bytes)["typed"] = value
        with db.write_batch() as batch:
            batch.put(b"batch", value)
            batch.put_many([(b"batch many", value)])
        with db.transaction() as txn:
            txn.put(b"txn", value)
        assert list(db.values()) == [value.tobytes()] * 7 and as_bytes(value) == value.tobytes()
    for wrong in (numpy.int64(3), numpy.str_("a"), numpy.array([object()]), numpy.array([1], "datetime64[s]"), 3):
        with pytest.raises(nokv.BytesRequired):
            db.put(b"wrong", wrong)


@pytest.mark.parametrize("options", [{}, {"shared": True}])
def test_a_test_of_presence_does_not_copy_the_value(tmp_path, options):
    with nokv.open(tmp_path / "db", families=["f"], **options) as db:
        for handle in (db, db.family("f")):
            handle.put(b"plain", bytes(1 << 20))
            handle.put(b"expiring", bytes(1 << 20), ttl=timedelta(hours=1))
        for _ in ("in memory", "on disk"):
            with db.snapshot() as snapshot:
                handles = (db, db.family("f"), snapshot, db.typed(key=bytes, value=bytes))
                assert not any(b"none" in handle for handle in handles)
                tracemalloc.start()
                found = [key in handle for handle in handles for key in (b"plain", b"expiring")]
                peak = tracemalloc.get_traced_memory()[1]
                tracemalloc.stop()
            assert all(found) and peak < 1 << 19
            if not options:  # a shared directory would start its helper process
                db.flush()


@pytest.mark.parametrize(("kind", "key"), [(str, "a"), (bytes, b"a"), (int, 1), ((str, int), ("a", 1))])
async def test_a_key_of_another_type_is_not_in_a_view(memory_path, kind, key):
    with nokv.open(memory_path) as db:
        view = db.typed(key=kind, value=int)
        view[key] = 1
        assert key in view and (key, 1) in view.items()
        for other in (object(), None, 0.5, ("a",)):
            assert other not in view and (other, 1) not in view.items()
            assert not view.keys() & {other}
    async with nokv.aio.open(memory_path) as db:
        view = db.typed(key=kind, value=int)
        assert await view.contains(key) and not await view.contains(object())


async def test_a_view_reads_the_pairs_of_a_load_on_the_callers_thread(memory_path):
    async with nokv.aio.open(memory_path) as db:
        with contextlib.closing(sqlite3.connect(":memory:")) as source:
            await db.typed(key=int, value=str).put_many(source.execute("select 1, 'Ada'"), atomic=False)
        assert await db.typed(key=int, value=str).get(1) == "Ada"
