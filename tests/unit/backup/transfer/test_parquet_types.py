"""Tables that pyarrow, pandas and DuckDB write are imported, and compared with what DuckDB reads from them."""

import json
import math
import random
import re
from dataclasses import make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import nokv
from nokv.backup.transfer import parquet
from tests.e2e.helpers.commands import call, ok

ROWS = 12
EPOCH = datetime(1970, 1, 1)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(parquet, "READ_ROWS_MAX", 5)


@pytest.fixture
def duck():
    duckdb = pytest.importorskip("duckdb")
    with duckdb.connect(config={"autoinstall_known_extensions": False, "threads": 1}) as connection:
        yield connection


def stored(kind):
    with nokv.open("db", read_only=True) as db:
        return list(db.typed(key=int, value=kind).values())


def scalar_types(rng):
    """Return (Arrow type, annotation, maker of a value) for each type that is not nested."""

    def between(low, high):
        return rng.choice([low, high, rng.randint(low, high), rng.randint(low, high)])

    def text():
        return "".join(rng.choices('a"\\\n é\U0001f600', k=rng.randrange(4)))

    def moment(unit):
        step = {"s": 10**6, "ms": 1000}.get(unit, 1)
        low, high = (-(9 * 10**15), 9 * 10**15) if unit == "ns" else (-62135596800 * 10**6, 253402300800 * 10**6 - 1)
        return EPOCH + timedelta(microseconds=between(low, high) // step * step)

    found = [(pa.null(), None, lambda: None), (pa.bool_(), bool, lambda: rng.random() < 0.5)]
    for bits in (8, 16, 32, 64):
        found.append((getattr(pa, f"int{bits}")(), int, lambda n=bits - 1: between(-(2**n), 2**n - 1)))
        found.append((getattr(pa, f"uint{bits}")(), int, lambda n=bits: between(0, 2**n - 1)))
    for kind in (pa.float16(), pa.float32(), pa.float64()):
        found.append((kind, float, lambda: rng.choice([math.inf, -math.inf, rng.uniform(-9, 9), 0.0])))
    for kind in (pa.decimal32(9, 2), pa.decimal64(18, 9), pa.decimal128(28, 10), pa.decimal256(20, 0)):
        found.append((kind, Decimal, lambda k=kind: Decimal(between(0, 10**k.precision - 1)).scaleb(-k.scale)))
    for kind in (pa.string(), pa.large_string(), pa.string_view(), pa.dictionary(pa.int8(), pa.string())):
        found.append((kind, str, text))
    for kind in (pa.binary(), pa.large_binary(), pa.binary_view(), pa.binary(12)):
        found.append((kind, bytes, lambda: rng.randbytes(12)))
    for kind in (pa.date32(), pa.date64()):
        found.append((kind, date, lambda: moment("s").date()))
    for unit in ("s", "ms", "us", "ns"):
        found.append((pa.timestamp(unit), datetime, lambda u=unit: moment(u)))
        found.append((pa.timestamp(unit, "Asia/Tokyo"), datetime, lambda u=unit: moment(u).replace(tzinfo=UTC)))
        found.append(((pa.time32 if unit in ("s", "ms") else pa.time64)(unit), time, lambda u=unit: moment(u).time()))
        found.append((pa.duration(unit), timedelta, lambda u=unit: moment(u) - EPOCH))
    return found


def nested(rng, kind, annotation, make):
    def maybe():
        return None if rng.random() < 0.2 else make()

    item = None if annotation is None else annotation | None
    record = make_dataclass("Record", [("x", item), ("y", int)])
    return rng.choice(
        [
            (
                rng.choice([pa.list_, pa.large_list])(kind),
                list[item],
                lambda: [maybe() for _ in range(rng.randrange(3))],
            ),
            (pa.list_(kind, 2), list[item], lambda: [maybe(), maybe()]),
            (pa.struct({"x": kind, "y": pa.int8()}), record, lambda: {"x": maybe(), "y": 1}),
            (pa.map_(pa.string(), kind), dict[str, item], lambda: [(k, maybe()) for k in "ab"[: rng.randrange(3)]]),
            (pa.map_(pa.int32(), kind), dict[int, item], lambda: [(-5, maybe())]),
        ]
    )


def comparable(value, kind):
    """Return a value of a typed view or of DuckDB in one form. `kind` is the Arrow type that was written."""
    if value is None:
        return None
    if pa.types.is_struct(kind):
        fields = value if isinstance(value, dict) else vars(value)
        return {field.name: comparable(fields[field.name], field.type) for field in kind}
    if pa.types.is_map(kind):
        return {key: comparable(item, kind.item_type) for key, item in dict(value).items()}
    if pa.types.is_nested(kind):
        return [comparable(item, kind.value_type) for item in value]
    if pa.types.is_duration(kind) and isinstance(value, int):  # DuckDB returns the number of units
        return timedelta(microseconds=value * {"s": 10**9, "ms": 10**6, "us": 1000, "ns": 1}[kind.unit] // 1000)
    if isinstance(value, datetime) and value.tzinfo:
        return value - EPOCH.replace(tzinfo=UTC)
    return value.replace(tzinfo=None) if isinstance(value, time) else value


def in_utc(kind):
    """Return the type with UTC for each zone, in which Python can hold all the generated times."""
    if pa.types.is_struct(kind):
        return pa.struct({field.name: in_utc(field.type) for field in kind})
    if pa.types.is_map(kind):
        return pa.map_(kind.key_type, in_utc(kind.item_type))
    if pa.types.is_nested(kind):
        return pa.list_(in_utc(kind.value_type))
    return pa.timestamp("us", kind.tz and "UTC") if pa.types.is_timestamp(kind) else kind


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("writer", ["pyarrow", "spark", "pandas", "duckdb"])
@pytest.mark.parametrize("seed", range(3))
def test_a_table_of_every_type_reads_as_in_duckdb(duck, writer, seed):
    rng = random.Random(seed)
    columns = scalar_types(rng)
    if writer == "duckdb":  # it does not write these types as they are
        columns = [column for column in columns if not re.match("halffloat|decimal256|duration", str(column[0]))]
    once = [nested(rng, *column) for column in columns if not re.search("dictionary|_view", str(column[0]))]
    inner = [column for column in once if not pa.types.is_fixed_size_list(column[0])]
    columns += once + [nested(rng, *column) for column in rng.sample(inner, 8)]

    def cells(kind, make):
        may_be_null = not pa.types.is_fixed_size_list(kind)  # pyarrow fails if such a list or its parent is null
        return [None if may_be_null and rng.random() < 0.2 else make() for _ in range(ROWS)]

    table = pa.table({f"c{at}": pa.array(cells(kind, make), kind) for at, (kind, _, make) in enumerate(columns)})
    if writer == "pandas":
        import pandas

        table.to_pandas(types_mapper=pandas.ArrowDtype).to_parquet("f.parquet")
    elif writer == "duckdb":
        duck.from_arrow(table).write_parquet("f.parquet")
    else:
        pq.write_table(table, "f.parquet", row_group_size=7, use_deprecated_int96_timestamps=writer == "spark")
    ok("import", "f.parquet", "--number-rows", "--workdir", "db")
    record = make_dataclass("Row", [(f"c{at}", hint and hint | None) for at, (_, hint, _) in enumerate(columns)])
    ok("export", "out.jsonl", "--db", "db")
    lines = Path("out.jsonl").read_text().split("\n")[:-1]
    exported = [msgspec.json.decode(json.loads(line)["value"], type=record, strict=False) for line in lines]
    read, typed = duck.read_parquet("f.parquet").to_arrow_table(), stored(record)
    for name, kind in zip(table.column_names, table.schema.types, strict=True):
        column = read[name].cast(in_utc(read[name].type))
        expected = [comparable(cell, kind) for cell in column.to_pylist()]
        for rows in (typed, exported):
            assert [comparable(getattr(row, name), kind) for row in rows] == expected, (name, kind)


@pytest.mark.long(ci=True)
def test_duckdbs_own_types(duck):
    number = UUID(int=5)
    columns = {
        "span": ("interval 27 hours", timedelta, timedelta(hours=27)),
        "spans": ("[interval 1 day, null]", list[timedelta | None], [timedelta(1), None]),
        "document": (
            """'{"a": 0.12345678901234567890123}'::json""",
            dict[str, Decimal],
            {"a": Decimal("0.12345678901234567890123")},
        ),
        "documents": ("map {date '2024-01-02': '[1]'::json}", dict[date, Any], {date(2024, 1, 2): [1]}),
        "pairs": ("map {[1]: 2}", list[tuple[list[int], int]], [([1], 2)]),
        "ids": (f"{{'a': '{number}'::uuid}}", dict[str, UUID], {"a": number}),
        "choice": ("'b'::enum('a', 'b')", str, "b"),
    }
    duck.sql("select " + ", ".join(f"{text} as {name}" for name, (text, _, _) in columns.items())).write_parquet("f")
    ok("import", "f", "--number-rows", "--workdir", "db")
    record = make_dataclass("Row", [(name, hint) for name, (_, hint, _) in columns.items()])
    assert stored(record) == [record(*(value for _, _, value in columns.values()))]


@pytest.mark.long(ci=True)
@pytest.mark.parametrize(
    "cell",
    [
        "'infinity'::date",
        "['-infinity'::timestamp]",
        "'infinity'::timestamp_ns",
        "{'a': date '10000-01-01'}",
        "time '24:00:00'",
        "interval 1 month",
        "1::variant",
    ],
)
def test_a_value_that_cannot_be_held_is_refused_with_its_column(duck, cell):
    duck.sql(f"select n, case when n = 7 then {cell} end as odd from range(9) as t(n)").write_parquet("f.parquet")
    error = call("import", "f.parquet", "--key-column", "n", "--workdir", "db").stderr
    assert "column 'odd'" in error and "complete" not in error and ("row 8," in error or "VARIANT" in error)


@pytest.mark.long(ci=True)
def test_the_index_and_the_periods_of_pandas():
    import pandas

    pandas.DataFrame({"a": [1, 2]}, pandas.RangeIndex(5, 7, name="id")).to_parquet("f.parquet")
    ok("import", "f.parquet", "--key-column", "id:int", "--workdir", "db")
    assert stored(json) == [{"a": 1, "id": 5}, {"a": 2, "id": 6}]
    pandas.DataFrame({"month": pandas.period_range("2024-01", periods=2, freq="M")}).to_parquet("f.parquet")
    assert "column 'month'" in call("import", "f.parquet", "--number-rows", "--workdir", "db").stderr


@pytest.mark.long(ci=True)
def test_nanoseconds_and_distant_years_keep_every_digit():
    columns = {
        "fine": pa.array([[1_704_067_200_123_456_789]], pa.list_(pa.timestamp("ns"))),
        "far": pa.array([datetime(9999, 12, 31)], pa.timestamp("us")),
        "took": pa.array([[1_234_567_891, -(10**17) - 1]], pa.list_(pa.duration("ns"))),
    }
    for int96 in (False, True):
        pq.write_table(pa.table(columns), "f.parquet", use_deprecated_int96_timestamps=int96)
        ok("import", "f.parquet", "--number-rows", "--workdir", "db")
        assert stored(json) == [
            {
                "fine": ["2024-01-01T00:00:00.123456789"],
                "far": "9999-12-31T00:00:00",
                "took": [1.234567891, "-PT100000000.000000001S"],
            }
        ]


def write_part(path, **columns):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    pq.write_table(pa.table(columns), path)


def test_a_folder_is_one_table():
    write_part("t/year=2023/zip=007/part-10.parquet", n=[2], later=["x"])
    write_part("t/year=2023/zip=007/part-2.parquet", n=[0, 1])
    write_part("t/year=__HIVE_DEFAULT_PARTITION__/zip=a%2Fb/0", n=[3])
    for name in ("_SUCCESS", ".part.crc"):
        Path("t", name).write_text("no rows")
    ok("import", "t", "--number-rows", "--workdir", "db")
    assert [(row["n"], row["year"], row["zip"], row["later"]) for row in stored(json)] == [
        (0, 2023, "007", None),
        (1, 2023, "007", None),
        (2, 2023, "007", "x"),
        (3, None, "a/b", None),
    ]
    assert "'year'" in call("import", "t/year=2023", "--key-column", "n", "--workdir", "part").stderr
    for name, says in (("more.csv", "t/more.csv"), ("_delta_log", "Delta Lake")):
        Path("t", name).write_text("no rows")
        done = call("import", "t", "--number-rows", "--workdir", "none")
        assert done.returncode == 2 and says in done.stderr and "rows are stored" not in done.stderr


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("writer", ["pyarrow", "duckdb"])
def test_a_partitioned_table_reads_as_in_duckdb(duck, writer):
    table = pa.table({"n": range(6), "year": [2023, 2024, None] * 2, "shop": ["a/b c", "é=%"] * 3})
    if writer == "duckdb":
        duck.from_arrow(table).write_parquet("t", partition_by=["year", "shop"])
    else:
        pq.write_to_dataset(table, "t", partition_cols=["year", "shop"])
    ok("import", "t", "--key-column", "n:int", "--workdir", "db")
    assert (
        stored(json) == duck.sql("from 't/**/*.parquet' order by n").to_arrow_table().to_pylist() == table.to_pylist()
    )
