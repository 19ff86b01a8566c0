"""Import and export of JSON arrays and Parquet, and keys that are made from columns."""

import csv
import io
import json
import math
import sys
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from unittest import mock

import pyarrow
import pyarrow.parquet
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

import nokv
from nokv.backup.transfer import json_array, parquet_writing
from nokv.backup.transfer.rows import Layout, read_rows, write_rows
from tests.e2e.helpers.commands import call, ok


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def stored(key=bytes, value=bytes, path="db"):
    with nokv.open(path, read_only=True) as db:
        return dict(db.typed(key=key, value=value))


def array_rows(text, chunk, **layout):
    with mock.patch.object(json_array, "CHUNK_CHARACTERS", chunk):
        return list(read_rows(io.StringIO(text), "json", "f", Layout(**layout)))


TEXT = st.text('ab{}[],"\\ \né\U0001f600', max_size=5)
VALUES = st.recursive(
    TEXT | st.integers() | st.booleans() | st.none() | st.floats(allow_nan=False, allow_infinity=False),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(TEXT, inner, max_size=2),
    max_leaves=3,
)


@given(st.lists(st.tuples(TEXT, TEXT | VALUES), max_size=5), st.integers(1, 80), st.sampled_from([None, 2]), st.data())
def test_an_array_is_read_as_json_loads_reads_it_wherever_its_chunks_end(pairs, chunk, indent, data):
    text = json.dumps([{"key": key, "value": value} for key, value in pairs], indent=indent)
    for (key, value), row in zip(pairs, array_rows(text, chunk), strict=True):
        assert (row[0].decode(), row[1].decode() if isinstance(value, str) else json.loads(row[1])) == (key, value)
    assert [json.loads(row[1]) for row in array_rows(text, chunk, number_rows=True)] == json.loads(text)
    at = data.draw(st.integers(0, len(text) - 1))
    for damaged in (text[:at], text[:at] + text[at + 1 :], text[:at] + "," + text[at:], text + text):
        try:
            found = array_rows(damaged, chunk)
        except nokv.UsageError:
            continue
        assert [row[0].decode() for row in found] == [row["key"] for row in json.loads(damaged)]


def test_an_error_in_an_array_names_its_line_without_reading_on():
    good = '{"key": "a", "value": "b"},\n' * 20_000
    stream = io.StringIO(f'[\n{good}{{"key": oops}},\n{good}]')
    with pytest.raises(nokv.UsageError, match=r"f:20002: Expecting value: 'oops"):
        list(read_rows(stream, "json", "f"))
    assert stream.tell() < 1.6 * len(good)


@dataclass
class Sale:
    shop: str
    year: int
    share: float


SALES = [{"shop": "a:b", "year": 2000, "share": 0.5}, {"shop": "a:b", "year": 999, "share": 1.0}]


@pytest.mark.sample(1)
@pytest.mark.parametrize("name", ["f.csv", "f.json", "f.jsonl", "f.parquet"])
def test_every_format_gives_the_same_typed_keys(name):
    Path("f.csv").write_text("shop,year,share\na:b,2000,0.5\na:b,999,1.0\n")
    Path("f.json").write_text(json.dumps(SALES, indent=2))
    Path("f.jsonl").write_text("\n".join(map(json.dumps, SALES)))
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(SALES), "f.parquet")
    late, early = (Sale(**sale) for sale in SALES)
    assert "--key-column" in call("import", name, "--db", "none").stderr
    for path, options, kind, expected in [
        ("1", "--key-column shop --key-column year:int", (str, int), {("a:b", 999): early, ("a:b", 2000): late}),
        ("2", "--key-column share", str, {"0.5": late, "1.0": early}),
        ("3", "--number-rows", int, {0: late, 1: early}),
        ("4", "--key-column shop --number-rows", (str, int), {("a:b", 0): late, ("a:b", 1): early}),
    ]:
        ok("import", name, "--workdir", path, *options.split())
        assert list(stored(kind, Sale, path).items()) == list(expected.items())
    assert "not of the type int" in call("import", name, "--workdir", "5", "--key-column", "share:int").stderr
    assert "'shop', 'year'" in call("import", name, "--workdir", "5", "--key-column", "nr").stderr


def test_a_short_row_is_refused_with_that_cause_or_is_padded():
    Path("f.csv").write_text("id,name,note\n1,Ada\n")
    error = call("import", "f.csv", "--workdir", "db", "--key-column", "id").stderr
    assert "f.csv:2" in error and "shorter than the header" in error and "--pad-rows" in error
    ok("import", "f.csv", "--workdir", "db", "--key-column", "id", "--pad-rows")
    assert stored(str, json) == {"1": {"id": "1", "name": "Ada", "note": ""}}


@pytest.mark.sample(3)
@pytest.mark.parametrize("name", ["f.parquet", "f.json", "f.json.gz"])
@pytest.mark.parametrize("pairs", [{}, {b"": b"", "é".encode(): b"text"}, {b"a": b"1", b"b": b"2", b"\xff": b"\0\xfe"}])
def test_an_export_reads_back(name, pairs, monkeypatch):
    monkeypatch.setattr(parquet_writing, "GROUP_ROWS_MAX", 2)
    with nokv.open("db") as db:
        db.put_many(pairs, ttl=timedelta(hours=1) if len(pairs) == 3 else None)
    ok("export", name, "--db", "db")
    ok("import", name, "--workdir", "copy")
    assert stored(path="copy") == pairs and ok("export", "-", "--db", "copy") == ok("export", "-", "--db", "db")
    if name == "f.json":
        assert len(json.loads(Path(name).read_text())) == len(pairs)
    elif name == "f.parquet":
        kinds = ["binary", "binary", "int64"] if len(pairs) == 3 else ["string", "string"]
        assert list(map(str, pyarrow.parquet.read_schema(name).types)) == kinds


@dataclass
class Cells:
    day: date
    at: datetime
    price: Decimal
    raw: bytes
    took: timedelta
    scores: list[float]


def test_the_types_of_parquet_reach_a_dataclass():
    at = datetime(2026, 1, 2, 3, tzinfo=UTC)
    cells = Cells(at.date(), at, Decimal("1.10"), b"\xff", timedelta(seconds=1.5), [math.inf])
    columns = {name: [cell] for name, cell in vars(cells).items()}
    columns["at"] = pyarrow.array([at], pyarrow.timestamp("ns", "Asia/Tokyo"))
    pyarrow.parquet.write_table(pyarrow.table(columns), "f.parquet")
    ok("import", "f.parquet", "--workdir", "db", "--key-column", "day:date", "--key-column", "at:datetime")
    assert stored((date, datetime), Cells) == {(at.date(), at): cells}


@dataclass
class Person:
    name: str
    note: str | None
    children: int | None
    died: date | None


class PersonModel(pydantic.BaseModel):
    name: str
    note: str | None
    children: int | None
    died: date | None


@pytest.mark.parametrize("kind", [Person, PersonModel])
def test_an_empty_cell_is_none_in_an_optional_field_that_takes_no_text(kind):
    Path("f.csv").write_text("id,name,note,children,died\n1,Ada,x,3,1852-11-27\n2,,,,\n")
    ok("import", "f.csv", "--workdir", "db", "--key-column", "id:int")
    assert stored(int, kind) == {
        1: kind(name="Ada", note="x", children=3, died=date(1852, 11, 27)),
        2: kind(name="", note="", children=None, died=None),
    }
    Path("f.csv").write_text("shop,year,share\na,,0.5\n")
    ok("import", "f.csv", "--workdir", "sales", "--number-rows")
    with pytest.raises(nokv.Corruption, match="year"):
        stored(int, Sale, "sales")


@pytest.mark.parametrize("separator", [",", ";", "\t", "|"])
@pytest.mark.parametrize("above", ["Sales\n", "Sales@@\n", "Sales\nMarch\n@@\n", "Sales, March\n\n"])
def test_a_title_is_not_taken_for_the_header(separator, above):
    above = above.replace(separator, "")
    text = (above + 'id@name@cents\n1@Ada@"4,50"\n2@Grace@2\n').replace("@", separator)
    with pytest.raises(nokv.UsageError) as refused:
        list(read_rows(io.StringIO(text), "csv", "f", Layout(number_rows=True, pad_rows=True)))
    assert f"--skip-lines {above.count(chr(10))};" in refused.value.hint


@pytest.mark.parametrize(
    ("first", "last", "says"),
    [("", "", ""), ("0,,\n", "4,Sum of all,\n", ""), (",,kg\n", "", "units"), ("", "Total,,9\n", "totals")],
)
def test_rows_of_units_and_totals_are_imported_with_a_warning(first, last, says):
    Path("f.csv").write_text(f"id,name,weight\n{first}1,a,2.5\n2,b,\n3,c,6.5\n{last}")
    done = call("import", "f.csv", "--workdir", "db", "--number-rows")
    assert done.stderr.count("warning") == bool(says) and says in done.stderr
    assert len(stored(int, json)) == 3 + bool(first) + bool(last)


def test_a_table_of_one_column():
    def cells(text, **layout):
        found = read_rows(io.StringIO(text), "csv", "f", Layout(number_rows=True, **layout))
        return [json.loads(row[1])["note"] for row in found]

    assert cells('note\na\n"b, c"\nd;e\n') == ["a", "b, c", "d;e"]
    with pytest.raises(nokv.UsageError) as refused:
        cells("note\na;b\n")
    assert "--separator tab" in refused.value.hint and cells("note\na;b\n", separator="\t") == ["a;b"]


@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", ["csv", "tsv"])
@given(st.lists(st.sampled_from([*',;\t" a', "=a", "+a", "-a", "@a", "\n=a", "-1"]), max_size=5).map("".join))
def test_no_choice_of_separators_gives_a_formula(kind, text):
    stream, row = io.StringIO(), (text.encode(), text.encode(), None)
    write_rows([row], stream, kind)
    assert list(read_rows(io.StringIO(stream.getvalue()), kind, "f", Layout(quoted=True))) == [row]
    for separator in ",;\t":
        cells = [cell for line in csv.reader(io.StringIO(stream.getvalue()), delimiter=separator) for cell in line]
        assert not [cell for cell in cells if cell.startswith(("=", "+a", "-a", "@", "-1+", "-1-"))]


def test_a_damaged_parquet_file_is_refused():
    with nokv.open("db") as db:
        db.put_many({b"%d" % n: b"value %d" % n for n in range(100)})
    ok("export", "f.parquet", "--db", "db")
    data = Path("f.parquet").read_bytes()
    for damaged in (data[:-20], data[:100] + bytes([data[100] ^ 1]) + data[101:], b"key,value\n"):
        Path("g.parquet").write_bytes(damaged)
        assert "cannot be read as Parquet" in call("import", "g.parquet", "--workdir", "copy").stderr
    assert not stored(path="copy")


def test_parquet_without_pyarrow_says_what_to_install(monkeypatch):
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    monkeypatch.delitem(sys.modules, "nokv.backup.transfer.parquet_writing", raising=False)
    nokv.open("db").close()
    assert "install pyarrow" in call("export", "f.parquet", "--db", "db").stderr and not Path("f.parquet").exists()


def test_a_key_column_matches_in_another_case_unless_that_is_ambiguous():
    def first(text, column):
        return next(read_rows(io.StringIO(text), "csv", "f", Layout(key_column=column)))[:2]

    assert first("ID,Name\n7,Ada\n", "id") == (b"7", b'{"ID": "7", "Name": "Ada"}')
    assert first("ID,id\n7,8\n", "id")[0] == b"8"
    with pytest.raises(nokv.UsageError, match="no column 'Id'"):
        first("ID,id\n7,8\n", "Id")


@pytest.mark.parametrize(
    ("line", "problem"),
    [('{"key": "a', "Unterminated string starting at column 9"), ('{"key": "\t"}', "character at column 10")],
)
def test_an_error_in_a_string_of_json_lines_names_its_column_once(line, problem):
    with pytest.raises(nokv.UsageError, match=problem):
        list(read_rows(io.StringIO(line), "jsonl", "f"))
