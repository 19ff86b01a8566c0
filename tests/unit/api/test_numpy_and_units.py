"""numpy's scalars stand for their Python equals, arrays keep their type and shape, and sizes may have units."""

import json
import time
from collections import Counter, defaultdict
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from typing import NamedTuple

import msgspec
import numpy
import pydantic
import pytest
from numpy.typing import NDArray

import nokv
from nokv.api.units import byte_count
from nokv.compat import diskcache

SCALARS = [
    (numpy.int64(7), 7),
    (numpy.uint8(7), 7),
    (numpy.float64(0.1), 0.1),
    (numpy.float32(0.5), 0.5),
    (numpy.longdouble(0.5), 0.5),
    (numpy.bool_(True), True),
    (numpy.str_("text"), "text"),
    (numpy.bytes_(b"data"), b"data"),
    (numpy.datetime64("2026-01-02"), date(2026, 1, 2)),
    (numpy.datetime64("2026-01-02T03:04:05", "ns"), datetime(2026, 1, 2, 3, 4, 5)),
]


@dataclass(frozen=True)
class Reading:
    sensor: int
    values: list[float]


class Struct(msgspec.Struct, frozen=True):
    sensor: int


class Point(NamedTuple):
    x: int


class Model(pydantic.BaseModel):
    extras: dict


@pytest.fixture
def db(memory_path):
    with nokv.open(memory_path, durability="process") as db:
        yield db


def test_a_view_takes_scalars_as_keys_and_values(db):
    for scalar, plain in SCALARS:
        for kind, given, key in ((type(plain), scalar, plain), ((str, type(plain)), ("a", scalar), ("a", plain))):
            view = db.typed(key=kind, value=type(plain))
            view[given] = scalar
            assert given in view and list(view.scan(given)) == [(key, plain)] and type(view.pop(key)) is type(plain)


def test_a_view_takes_scalars_inside_values(db):
    one = numpy.int32(1)
    for kind, given, plain in [
        (json, {"a": [one], one: numpy.bool_(False)}, {"a": [1], "1": False}),
        (json, [Counter(a=one), defaultdict(int, b=one)], [{"a": 1}, {"b": 1}]),
        (Model, Model(extras={"a": one}), Model(extras={"a": 1})),
        (Reading, Reading(one, [numpy.float32(0.5)]), Reading(1, [0.5])),
        (Struct, Struct(one), Struct(1)),
        (Point, Point(one), Point(1)),
    ]:
        view, before = db.typed(key=str, value=kind), repr(given)
        view["k"] = given
        assert view["k"] == plain and repr(given) == before
    counts = db.typed(key=str, value=float)
    assert repr(counts.increment("n", one)) == "1.0" and db.increment(b"raw", numpy.float32(0.5)) == 0.5
    with pytest.raises(nokv.UsageError):  # A datetime has no nanoseconds.
        db.typed(key=datetime, value=str)[numpy.datetime64(1, "ns")] = ""


def test_a_view_contains_what_a_dict_contains(db):
    numbers, pairs = db.typed(key=int, value=str), db.typed(key=(str, int), value=str)
    numbers[2] = pairs["a", 2] = ""
    for key in (2.0, numpy.float32(2), Decimal(2), Fraction(2), 2.5, 3.0, "2", None, float("nan"), float("inf")):
        assert (key in numbers) == (("a", key) in pairs) == (key in {2: ""}), key
        assert ((key, "") in numbers.items()) == (key in {2: ""}) and (key, "other") not in numbers.items(), key


@pytest.mark.parametrize("kind", [numpy.ndarray, NDArray[numpy.float32]])
def test_a_view_keeps_the_type_and_the_shape_of_an_array(db, kind):
    view, grid = db.typed(key=int, value=kind), numpy.arange(12, dtype=">i2").reshape(3, 4)
    records = numpy.zeros(2, [("name", "U3"), ("at", "M8[s]")])
    for array in (grid, grid.T, grid[::2, 1:], numpy.array(1.5), numpy.zeros((0, 3)), records):
        view[0] = array
        found = view[0]
        assert (found.dtype, found.shape) == (array.dtype, array.shape) and (found == array).all()
        assert found.flags.writeable
    for refused in (numpy.array([{}]), numpy.ma.masked_array([1], [True]), [1]):
        with pytest.raises(nokv.UsageError):
            view[1] = refused
    data = view.value_bytes(grid)
    for damaged in (b"", data[:-1], data[:20], data.replace(b"(3, 4)", b"(3, 4 "), data.replace(b">i2", b"|O ")):
        with pytest.raises(nokv.Corruption):
            view.value_of(damaged)


def test_a_cache_takes_scalars_as_keys_values_and_arguments(memory_path):
    with nokv.Cache(memory_path) as cache:
        for scalar, plain in SCALARS:
            cache.clear()
            cache[scalar], cache[scalar, 1] = scalar, {"in": [scalar]}
            assert cache[plain] == plain and type(cache[plain]) is type(plain) and cache[plain, 1] == {"in": [plain]}
            runs = []
            function = cache.memoize(name="f")(lambda *args, runs=runs, **_: runs.append(args))
            for argument in (scalar, plain):
                function(argument)
                function(1, [argument], named=argument)
            assert len(runs) == 4  # A function can tell a scalar from its Python equal.


def test_a_cache_takes_scalars_as_steps_and_times(memory_path):
    with nokv.Cache(memory_path) as cache:
        assert cache.decr("n", numpy.uint8(1), expire=numpy.timedelta64(60 * 10**9, "ns")) == -1
        assert 50 < cache.peek("n")[1] - time.time() < 61
        with pytest.raises(nokv.UsageError, match="is not a time"):
            cache.set("k", 1, expire=numpy.timedelta64(1, "ns"))
        with pytest.raises(nokv.UsageError, match="cannot be stored"):
            cache["k"] = numpy.longdouble("nan")


def test_a_watcher_and_a_batch_take_integers(db):
    before = numpy.int64(db.sequence)
    with db.write_batch() as batch:
        batch.put(b"k", b"", expires_at_ms=numpy.int64(2**45))
    with db.watch(after=before) as changes:
        assert changes.poll(numpy.timedelta64(1, "m")).key == b"k"


def test_sizes_and_times_in_options(memory_path):
    assert [byte_count(text, "size") for text in ("1GB", "1.5 kb", "64MiB", "100")] == [10**9, 1500, 64 << 20, 100]
    for text in ("", "GB", "1G", "-1MB", "1e3", "1.2.3MB", "nan", "9" * 400):
        with pytest.raises(nokv.UsageError, match="is not a size"):
            byte_count(text, "size")
    options = {"write_buffer_bytes": "1MiB", "block_cache_bytes": numpy.int64(1 << 20), "value_file_threshold": "4kB"}
    with nokv.open(memory_path / "db", sync_interval_ms=timedelta(seconds=1), **options) as db:
        assert db._versions.options.value_file_threshold == 4000
    with nokv.Cache(memory_path / "cache", size_limit="1GB") as cache:
        assert cache.size_limit == 10**9 and cache.memoize(wait=timedelta(seconds=1), name="f")(abs)(-1) == 1
        with pytest.raises(nokv.UsageError, match="is not a time"):
            cache.set("k", 1, expire="5m")
    with diskcache.FanoutCache(memory_path / "fanout", shards=2, size_limit="1GB") as cache:
        assert cache.size_limit == 10**9 // 2 and cache.reset("size_limit", "2GB") == 2 * 10**9


WIDE = [(f"feature_{number}", "f4") for number in range(600)]


@pytest.mark.parametrize(
    "dtype", [WIDE, [("a", WIDE, (2,))], ">i2", "M8[ns]", "U3", "V2", numpy.dtype("i1,f8", align=True)]
)
def test_an_array_comes_back_with_its_dtype(tmp_path, dtype):
    array = numpy.zeros((2, 3), dtype)
    with nokv.open(tmp_path) as db:
        arrays = db.typed(key=int, value=numpy.ndarray)
        arrays[1] = array
        assert arrays[1].dtype == array.dtype and numpy.array_equal(arrays[1], array)


@pytest.mark.parametrize("shape", ["alone", "as a field", "with a title"])
def test_an_array_whose_dtype_would_not_come_back_is_refused(tmp_path, shape):
    from numpy._core._rational_tests import rational  # it is registered as the dtypes of other packages are

    dtype = {"alone": rational, "as a field": [("x", rational)], "with a title": [((object(), "x"), "i4")]}[shape]
    with nokv.open(tmp_path) as db:
        arrays = db.typed(key=int, value=numpy.ndarray)
        with pytest.raises(nokv.UsageError, match="cannot name the dtype"):
            arrays[1] = numpy.zeros(3, dtype)
        assert 1 not in arrays
