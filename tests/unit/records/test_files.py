"""`nokv export` writes the fields of a declared family as columns, and `nokv import` converts them back."""

import csv
import json
from dataclasses import dataclass
from datetime import UTC, date, datetime
from typing import NamedTuple

import pytest

from nokv.backup.transfer import reading
from nokv.cli.main import run
from tests.unit.records.everything import TEXTS, Everything, samples
from tests.unit.records.issues import Issue, Status, issue
from tests.unit.records.places import Place

FORMATS = ["csv", "tsv", "jsonl", "json", "parquet"]
HEADER = "id,project,title,updated"


@pytest.fixture
def place(request, memory_path):
    return Place(getattr(request, "param", "directory"), request, memory_path / "db")


@pytest.fixture
def load(place, memory_path):
    """Import a text into the issues, and return the exit code."""
    with place.issues():
        pass

    def load(text, *options, name="rows.csv"):
        (memory_path / name).write_text(text, encoding="utf-8")
        return run(["import", str(memory_path / name), "--db", place.address, "--family", "issues", *options])

    return load


def stored(place):
    with place.issues() as issues:
        return list(issues.scan(keys=False))


def there_and_back(place, file, records, *options, **types):
    """Export the records, of which the first expires, and import them into another family of these types."""
    if file.suffix == ".parquet":
        pytest.importorskip("pyarrow")
    with place.open() as db:
        view = db.declare("one", **types)
        db.declare("two", **types)
        view.put_many(records)
        first = next(iter(records))
        view.put(first, records[first], ttl_ms=1 << 40)
    assert run(["export", str(file), "--db", place.address, "--family", "one", *options]) == 0
    assert run(["import", str(file), "--db", place.address, "--family", "two"]) == 0
    with place.open() as db:
        view = db.declare("two", **types)
        assert dict(view.scan()) == records
        assert [key for key in records if view.ttl(key) is not None] == [first]
    assert not place.faults("two")


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "place, kind",
    [*(("directory", kind) for kind in FORMATS), ("shared", "csv"), ("cluster", "csv")],
    indirect=["place"],
)
def test_every_type_comes_back(place, memory_path, kind):
    records = {record.id: record for record in samples(60)}
    indexes = {"labels": "labels", "city": ("home.city", "day")}
    there_and_back(place, memory_path / f"rows.{kind}", records, key="id", value=Everything, indexes=indexes)


class Usage(NamedTuple):
    user: str
    day: date


@dataclass
class Keyed:
    key: str
    expires_at_ms: int = 0


@pytest.mark.parametrize("kind", ["csv", "jsonl", "parquet"])
@pytest.mark.parametrize(
    "key, value, records",
    [
        (Usage, int, {Usage(text, date(2026, 3, 1)): -5 for text in TEXTS}),
        (str, str, dict(zip(TEXTS, reversed(TEXTS), strict=True))),
        (bytes, bytes, {b"\xff": b"", b"": b"text", b"b64:": b"\0\xfe", b" ": b" "}),
        ((int | None, bytes), (float, bool), {(None, b""): (1.5, True), (1, b"\xff"): (-0.25, False)}),
        (int, json, dict(enumerate([{"a": 1}, "5", 5, None, "", [], {"b64": "AA=="}]))),
        (datetime, list[int], {datetime(2026, 1, 1, tzinfo=UTC): [1, 2]}),
        (int | None, str | None, {1: None, None: "a", 2: ""}),
        ("key", Keyed, {"a": Keyed("a", 5), "b": Keyed("b")}),
        (int, Keyed, {1: Keyed("a"), 2: Keyed("b")}),
    ],
)
def test_other_keys_and_values_come_back(place, memory_path, kind, key, value, records):
    there_and_back(place, memory_path / f"rows.{kind}", records, key=key, value=value)


@pytest.mark.parametrize("kind", ["csv", "jsonl", "parquet"])
def test_stored_keys_and_values_are_imported_too(place, memory_path, kind):
    records = {1: issue(1), 2: issue(2)}
    there_and_back(place, memory_path / f"rows.{kind}", records, "--raw", key="id", value=Issue, indexes={"a": "title"})


def test_parquet_has_the_columns_of_the_view(place, memory_path):
    parquet = pytest.importorskip("pyarrow.parquet")
    with place.open() as db:
        view = db.declare("all", key="id", value=Everything)
        view.put_many({record.id: record for record in samples(30)})
        expected = view.columns().read_all()
    assert run(["export", str(memory_path / "rows.parquet"), "--db", place.address, "--family", "all"]) == 0
    assert parquet.read_table(memory_path / "rows.parquet").equals(expected)


def test_a_row_that_an_import_would_skip_is_not_exported(place, capsys):
    with place.open() as db:
        db.declare("odd", key=int | None, value=int | None).put(None, None)
    assert run(["export", "-", "--format", "csv", "--db", place.address, "--family", "odd"]) == 2
    assert "only None" in capsys.readouterr().err


def test_a_spreadsheet_finds_no_formula(place, memory_path):
    with place.issues() as issues:
        issues.add(issue(1, "@web", title="=1+1", points=-2, labels=["a"]))
    assert run(["export", str(memory_path / "rows.csv"), "--db", place.address, "--family", "issues"]) == 0
    assert list(csv.reader((memory_path / "rows.csv").read_text().splitlines())) == [
        ["id", "project", "title", "updated", "status", "assignee", "points", "labels"],
        ["1", "text:@web", "text:=1+1", "2026-01-02T00:00:00", "open", "", "-2", '["a"]'],
    ]


@pytest.mark.parametrize("place", ["cluster"], indirect=True)
def test_the_hidden_family_is_neither_exported_nor_imported(place, load, capsys):
    assert load(f"{HEADER}\n1,web,A,2026-01-02\n") == 0
    assert run(["export", "-", "--db", place.address]) == 2
    assert "have keys too: issues\n" in capsys.readouterr().err
    assert run(["export", "-", "--db", place.address, "--family", "nokv:records"]) == 2
    assert load("key,value\na,b\n", "--family", "nokv:records") == 2


def test_cells_are_stored_as_a_program_would_store_them(place, load):
    header = "\ufeffTitle;ID;Project;Updated;Assignee;Points;Status\r\n"
    assert load(f"{header}Issue 1; 01 ;web;2026/1/2 0:00;7.0;;closed\r\n;;;;;;\r\n") == 0
    with place.issues() as issues:
        imported = list(issues.raw.scan())
        issues.put(1, issue(1, assignee=7, status=Status.CLOSED))
        assert imported == list(issues.raw.scan())


@pytest.mark.parametrize(
    "column, cell, problem",
    [
        ("points", "many", "row 2 below the header: the field 'points' is 'many', and not int"),
        ("points", "1.000", "without grouping the digits"),
        ("points", "1.23457E+11", "the field 'points' cannot be read: '1.23457E+11' is a long number"),
        ("status", "done", "the field 'status' is 'done', and not 'open' | 'closed'"),
        ("labels", "a b", "write it as JSON"),
        ("labels", "[null]", "the field 'labels' is empty, and not str"),
        ("colour", "red", "the column 'colour' is not a field"),
    ],
)
def test_a_cell_that_does_not_fit_is_named_and_nothing_is_stored(place, load, capsys, column, cell, problem):
    assert load(f"{HEADER},{column}\n1,web,A,2026-01-02,\n2,web,B,2026-01-02,{cell}\n") == 2
    assert problem in capsys.readouterr().err and not stored(place)


@pytest.mark.parametrize(
    "text, name, problem",
    [
        (f"{HEADER}\n1,web,A,01/02/2026\n", "rows.csv", "the order of day and month"),
        ("id,project\n1,web\n", "rows.csv", "the field 'title' is missing"),
        ('{"id": 1.5, "project": "", "title": "", "updated": "2026-01-02"}', "rows.jsonl", "row 1: the field 'id'"),
        ('{"key": "a", "value": "b"}', "rows.jsonl", "row 1: the record"),
    ],
)
def test_other_rows_that_do_not_fit(load, capsys, text, name, problem):
    assert load(text, name=name) == load(text, "--dry-run", name=name) == 2
    assert capsys.readouterr().err.count(problem) == 2


@pytest.mark.parametrize("batch_characters", [10, 1000])
def test_duplicates_within_the_file_store_nothing(place, load, capsys, monkeypatch, batch_characters):
    monkeypatch.setattr(reading, "BATCH_CHARACTERS", batch_characters)
    assert load(f"{HEADER}\n1,web,Same,2026-01-02\n2,web,B,2026-01-02\n3,web,SAME,2026-01-02\n") == 4
    assert "same" in capsys.readouterr().err.lower() and not stored(place)


@pytest.mark.parametrize("place", ["directory", "shared", "cluster"], indirect=True)
def test_the_unique_value_of_a_stored_record_stores_nothing_unless_it_is_replaced(place, load, capsys, monkeypatch):
    monkeypatch.setattr(reading, "BATCH_CHARACTERS", 10)
    with place.issues() as issues:
        issues.put(9, issue(9))
    last = "3,web,ISSUE 9,2026-01-02\n"
    refused = f"{HEADER}\n1,web,A,2026-01-02\n2,web,B,2026-01-02\n{last}"
    assert load(refused, "--dry-run") == load(refused) == 4
    assert capsys.readouterr().err.count("the row 3 and the stored record 9 have the same values") == 2
    assert stored(place) == [issue(9)]
    assert load(f"{HEADER}\n9,web,A,2026-01-02\n{last}") == load(f"{HEADER}\n{last}") == 0
    assert [record.title for record in stored(place)] == ["ISSUE 9", "A"] and not place.faults()


def titled(*rows):
    return HEADER + "".join(f"\n{number},web,{title},2026-01-02" for number, title in rows)


def test_a_value_that_moves_to_an_earlier_page_stores_nothing(place, load, capsys, monkeypatch):
    assert load(titled((1, "A"), (2, "B"))) == load(titled((1, "B"), (2, "A"))) == 0
    before = stored(place)
    monkeypatch.setattr(reading, "BATCH_CHARACTERS", 10)
    assert load(titled((3, "C"), (1, "A"), (4, "D"), (2, "E"))) == 4
    assert "change that record in an earlier row" in capsys.readouterr().err and stored(place) == before
    assert load(titled((2, "E"), (3, "C"), (1, "A"))) == 0 and not place.faults()


def test_keep_last_stores_all_last_rows_or_nothing(place, load, capsys, monkeypatch):
    monkeypatch.setattr(reading, "BATCH_CHARACTERS", 10)
    assert load(titled((1, "A"), (2, "B"), (3, "A")), "--keep-last") == 4
    assert load(titled((1, "A"), (2, "B"), ("x", "C")), "--keep-last") == 2
    assert not stored(place)
    for _ in range(2):
        assert load(titled((1, "A"), (2, "A"), (3, "C"), (1, "B")), "--keep-last", "--json") == 0
        report = json.loads(capsys.readouterr().out)
        assert (report["rows"], report["keys"]) == (4, 3)
        assert [record.title for record in stored(place)] == ["B", "A", "C"] and not place.faults()


def test_options_name_and_drop_columns(place, load):
    assert load("1,x,web,Issue 1,2026-01-02\n", "--columns", "id,-,project,title,updated") == 0
    assert load(f"{HEADER},colour\n2,web,Issue 2,2026-01-03,red\n", "--drop-fields", "--key-column", "id:int") == 0
    assert load(f"{HEADER}\n3,web,Issue 3,2026-01-04\n", "--key-column", "title") == 2
    assert stored(place) == [issue(1), issue(2)]


def test_key_columns_make_a_key_that_is_not_a_field(place, memory_path):
    with place.open() as db:
        db.declare("log", key=(str, int), value=Issue)
    (memory_path / "rows.csv").write_text(f"{HEADER}\n1,web,Issue 1,2026-01-02\n")
    options = "--family", "log", "--key-column", "project", "--number-rows"
    assert run(["import", str(memory_path / "rows.csv"), "--db", place.address, *options]) == 0
    with place.open() as db:
        assert dict(db.declare("log", key=(str, int), value=Issue).scan()) == {("web", 0): issue(1)}


@dataclass
class Singer:
    name: str
    id: int = 0


@pytest.mark.parametrize("text", ["name\nAda\n", "id,name\n,Ada\n,Grace\n"])
def test_rows_without_a_number_do_not_share_the_default_as_their_key(place, memory_path, capsys, text):
    with place.open() as db:
        db.declare("singers", key="id", value=Singer)
    (memory_path / "rows.csv").write_text(text, encoding="utf-8")
    command = ["import", str(memory_path / "rows.csv"), "--db", place.address]
    assert run([*command, "--family", "singers", "--keep-last"]) == 2
    assert "gives no numbers" in capsys.readouterr().err
    assert run(command) == 2
    assert "--family NAME" in capsys.readouterr().err
    with place.open() as db:
        assert not db.family("singers").count()
