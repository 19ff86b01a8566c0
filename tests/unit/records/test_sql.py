"""`nokv sql` answers from one snapshot, reads only what it needs, and reaches nothing but the database."""

import json
import signal
import threading
from datetime import UTC, date, datetime

import pytest

from nokv.cli.main import run
from tests.unit.records.everything import Everything, samples
from tests.unit.records.issues import Issue, issue
from tests.unit.records.places import Place

pytest.importorskip("duckdb")

from nokv.api.schema import columns
from nokv.cli import sql_tables

ENDLESS = "select count(*) from issues, range(1000000000000) where hash(range + id) = 1"


@pytest.fixture
def place(request, memory_path):
    place = Place(getattr(request, "param", "directory"), request, memory_path / "db")
    with place.issues() as issues:
        issues.put_many(
            {n: issue(n, "web" if n % 2 else "app", points=n, assignee=n % 3 or None) for n in range(1, 401)}
        )
    with place.open() as db:
        hours = db.declare("team hours", key=(int, date), value=float)
        hours.put_many({(1, date(2026, 1, 1)): 7.5, (2, date(2026, 1, 1)): 8.0})
    return place


@pytest.fixture
def ask(place, capsys):
    def ask(query):
        assert run(["sql", query, "--db", place.address, "--json"]) == 0, capsys.readouterr().err
        return [tuple(row.values()) for row in json.loads(capsys.readouterr().out)["rows"]]

    return ask


@pytest.mark.sample(1)
@pytest.mark.parametrize("place", ["directory", "shared", "cluster"], indirect=True)
def test_groups_and_joins(ask, monkeypatch):
    monkeypatch.setattr(columns, "BATCH_ROWS", 10)
    assert ask("select project, sum(points) from issues group by 1 order by 1") == [("app", 40200), ("web", 40000)]
    pairs = ask("select a.id, b.id from issues a, issues b where a.id = 2 * b.points and b.project = 'web' order by 1")
    assert pairs == [(2 * n, n) for n in range(1, 200, 2)]
    assert ask("pivot (select project, points from issues) on project using sum(points)") == [(40200, 40000)]
    joined = (
        'select "key.1", value, count(*) from issues join "team hours" on assignee = "key.0" group by all order by 2'
    )
    assert ask(joined) == [("2026-01-01", 7.5, 134), ("2026-01-01", 8.0, 133)]


def test_only_the_named_columns_are_read_and_all_from_one_snapshot(place, monkeypatch):
    select, selected = columns.Columns.select, []
    with place.open() as db, db.snapshot() as snapshot:

        def noting(self, names):
            selected.append(sorted(names))
            db.family("issues").delete_range(prefix=b"")
            return select(self, names)

        monkeypatch.setattr(columns.Columns, "select", noting)
        query = "select sum(points), (select max(id) from issues) from issues where project = 'web'"
        with sql_tables.answer(snapshot, query, memory_mib=64) as (_, batches):
            assert [list(row.values()) for batch in batches for row in batch.to_pylist()] == [[40000, 400]]
    assert sorted(selected) == [["id"], ["points", "project"]]


def test_every_type_is_printed(place, ask, capsys):
    with place.open() as db:
        db.declare("all", key="id", value=Everything).put_many({record.id: record for record in samples(40)})
    assert ask("show tables") == [("all",), ("issues",), ("team hours",)]
    assert [row[1] for row in ask('from "all"')] == [record.text for record in samples(40)]
    assert run(["sql", 'from "all"', "--db", place.address]) == 0
    lines = capsys.readouterr().out.split("\n")
    assert len(lines) == 42 and all(map(str.isprintable, lines))
    assert run(["sql", "select 1 as kind", "--db", place.address, "--output", "jsonl"]) == 0
    assert json.loads(capsys.readouterr().out) == {"schema_version": 1, "kind": "sql", "row": {"kind": 1}}


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    "query, problem",
    [
        ("delete from issues", "only a SELECT"),
        ("copy issues to '{file}'", "only a SELECT"),
        ("explain analyze copy issues to '{file}'", "reads only the database"),
        ("set enable_external_access = true", "only a SELECT"),
        ("create table t as pivot issues on project using count(*)", "only a SELECT"),
        ("select 1; select 2", "one statement"),
        ("from read_text('{place}/CURRENT')", "reads only the database"),
        ("from people", "the tables are the declared families: issues, team hours"),
        ("select pionts from issues", "pionts"),
        ("select title::int from issues", "Could not convert"),
        ("selec 1", "syntax error"),
    ],
)
def test_what_is_refused(place, capsys, memory_path, query, problem):
    query = query.format(file=memory_path / "out.csv", place=place.address)
    assert run(["sql", query, "--db", place.address]) == 2
    assert problem in capsys.readouterr().err
    assert not (memory_path / "out.csv").exists()


@pytest.mark.timeout(60, method="thread")
@pytest.mark.parametrize("receiver", [threading.main_thread, threading.current_thread])
def test_ctrl_c_ends_a_query(place, monkeypatch, receiver):
    """A signal for another thread does not wake the main one, and neither does one that comes just before its wait."""
    batches = columns.Columns.batches

    def interrupting(self, pages):
        signal.pthread_kill(receiver().ident, signal.SIGINT)
        return batches(self, pages)

    monkeypatch.setattr(columns.Columns, "batches", interrupting)
    assert run(["sql", ENDLESS, "--db", place.address]) == 130


def test_ctrl_c_ends_a_query_that_has_begun_before_its_thread_is_known(place, monkeypatch):
    batches, start, has_begun, workers = columns.Columns.batches, threading.Thread.start, threading.Event(), []

    def noting(self, pages):
        has_begun.set()
        return batches(self, pages)

    def interrupted_start(thread):
        start(thread)
        if thread.name.startswith("nokv-sql"):
            workers.append(thread)
            assert has_begun.wait(60)
            raise KeyboardInterrupt

    monkeypatch.setattr(columns.Columns, "batches", noting)
    monkeypatch.setattr(threading.Thread, "start", interrupted_start)
    assert run(["sql", ENDLESS, "--db", place.address]) == 130
    (worker,) = workers
    worker.join(60)
    assert not worker.is_alive()


def test_no_extension_is_fetched(ask):
    names = ("autoinstall_known_extensions", "autoload_known_extensions", "enable_external_access")
    assert ask(f"select {', '.join(f'current_setting({name!r})' for name in names)}") == [(False, False, False)]


def test_the_error_of_a_scan_is_reported_as_it_is(place, capsys):
    with place.issues() as issues:
        issues.put(400, issue(400, updated=datetime.now(UTC)))
    assert run(["sql", "select max(updated) from issues", "--db", place.address]) == 2
    assert capsys.readouterr().err.startswith("nokv: error: the field 'updated' has datetimes with and without")


def test_what_a_query_does_not_read_cannot_stop_it(place, ask, capsys):
    def stop(_done):
        raise InterruptedError

    with place.issues() as issues:
        issues.put(1, issue(1, updated=datetime.now(UTC)))
    with place.open() as db:
        db.declare("table", key=int, value=int)
        db.declare("project", key="id", value=Issue).put(1, issue(1))
        with pytest.raises(InterruptedError):
            db.declare("project", key="id", value=Issue, version=2, upgrade={2: dict}, progress=stop)
    assert ask("select count(distinct project) from issues") == [(2,)]
    assert ask("show tables") == [("issues",), ("table",), ("team hours",)]
    assert run(["sql", "from project", "--db", place.address]) != 0
    assert "upgrade" in capsys.readouterr().err
