"""`columns` has the values of the records, with real types, and feeds DuckDB, Polars and pandas."""

import json
import random
from dataclasses import asdict, dataclass
from datetime import UTC, datetime, time

import pytest

import nokv
from tests.unit.records.everything import Everything, samples
from tests.unit.records.issues import Issue, issue

pytest.importorskip("pyarrow")

from nokv.api.schema import columns


def test_the_columns_equal_the_records(nokv_db, monkeypatch):
    monkeypatch.setattr(columns, "BATCH_ROWS", 50)
    records = samples(400)
    view = nokv_db.declare("all", key="id", value=Everything)
    view.put_many({record.id: record for record in records})
    table = view.columns().read_all()
    table.validate(full=True)
    assert len(table.to_batches()) > 1
    rows = table.to_pylist(maps_as_pydicts="strict")
    for row in rows:
        row["extra"] = None if row["extra"] is None else json.loads(row["extra"])
        row["alarm"] = row["alarm"] and time.fromisoformat(row["alarm"])
    assert rows == [{**asdict(record), "status": record.status.value} for record in records]
    assert view.columns(start=1 << 62).read_all().num_rows == 0


def test_a_row_that_only_the_class_can_read_replaces_what_was_read_of_it(nokv_db):
    @dataclass
    class Event:
        name: str
        tags: list[str]
        at: datetime

    nokv_db.put(b"a", b'{"name": "first", "tags": ["x"], "at": 1790000000}')
    nokv_db.put(b"b", b'{"name": "second", "tags": [], "at": "2026-01-01T00:00:00Z"}')
    view = nokv_db.typed(key=str, value=Event)
    assert view.columns().read_all().to_pylist() == [{"key": key, **asdict(event)} for key, event in view.scan()]


@pytest.mark.parametrize(
    "fields, problem",
    [({"points": 1 << 63}, "'points' does not fit"), ({"updated": datetime.now(UTC)}, "with and without a time zone")],
)
def test_a_value_that_its_column_cannot_hold_is_named(nokv_db, fields, problem):
    issues = nokv_db.declare("issues", key="id", value=Issue)
    issues.put_many({number: issue(number, **fields if number == 100 else {}) for number in range(1, 101)})
    with pytest.raises(nokv.UsageError, match=problem):
        issues.columns().read_all()


@pytest.mark.sample(1)
@pytest.mark.parametrize("library", ["duckdb", "polars", "pandas"])
def test_other_libraries_read_the_columns(nokv_db, library):
    module = pytest.importorskip(library)
    records = [record for record in samples(60) if 1900 < record.at.year < 2200]
    view = nokv_db.declare("all", key="id", value=Everything)
    view.put_many({record.id: record for record in records})
    rows = view.columns()
    if library == "duckdb":
        found = module.connect().sql('select id, text, at_ from (select *, "at" as at_ from rows)').fetchall()
    elif library == "polars":
        found = module.DataFrame(rows).select("id", "text", "at").rows()
    else:
        found = list(rows.read_pandas()[["id", "text", "at"]].itertuples(index=False, name=None))
    assert found == [(record.id, record.text, record.at) for record in records]


def test_numbers_are_rounded_as_python_rounds_them(nokv_db):
    rng = random.Random(1)
    texts = ["-0.0", "0", "-7"]
    for _ in range(2000):
        fraction = "".join(rng.choices("0123456789", k=rng.randint(1, 16)))
        texts.append(f"{rng.choice(['', '-'])}{rng.randrange(10 ** rng.randint(0, 12))}.{fraction}")
    view = nokv_db.declare("numbers", key=str, value=float)
    view.raw.put_many({b"%04d" % number: text.encode() for number, text in enumerate(texts)})
    expected = [float(text).hex() for text in texts]
    assert list(map(float.hex, view.columns("value").read_all()["value"].to_pylist())) == expected
    assert list(map(float.hex, view.scan(fields="value", keys=False))) == expected
