"""The commands on declared families: they need none of the program's classes, and guess nothing."""

import json
import shlex
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

import nokv
from nokv._ext.typed.rows import encode_int
from nokv.api.hidden import RECORDS_FAMILY, index_prefix
from nokv.api.schema import procedures
from nokv.api.schema.driving import finish
from nokv.api.schema.layouts import key_layout, layout_codec, value_layout
from nokv.api.schema.model import Declaration, Schema
from nokv.cli.declared import DeclaredTypes
from nokv.cli.notation import key_word
from nokv.cli.tree import context_of, every_command
from nokv.cli.words import tokenize
from nokv.cluster.keyspace import Keyspace
from nokv.cluster.keytext import format_raw_key
from tests.e2e.helpers.commands import call, ok
from tests.unit.records.issues import INDEXES, Issue, Status, declare, fill, issue, write_as_is

AT = ("--db", "data")
ISSUES = ("--family", "issues", *AT)


@pytest.fixture
def data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with nokv.open("data") as db:
        fill(db)


def refusal(*words, code=2):
    done = call(*words)
    assert done.returncode == code, done
    return done.stderr


def numbers(*words):
    return list(map(int, ok("scan", "--keys", *words).split()))


@pytest.fixture(params=["directory", "shared", "cluster"])
def store(request, tmp_path):
    """Yield a function that opens a filled database, and the options that name it. A shared one stays open."""
    if request.param == "cluster":
        address = ",".join(request.getfixturevalue("nokv_cluster")(stores=1).coordinators)
        opened, at = lambda: nokv.connect(address, timeout_s=60), ("--db", address, "--timeout", 60)
    else:
        opened, at = lambda: nokv.open(tmp_path / "db", shared=request.param == "shared"), ("--db", tmp_path / "db")
    with opened() as db:
        fill(db)
        if request.param == "directory":
            db.close()
        yield opened, at


@pytest.mark.sample(1)
def test_a_session_on_each_kind_of_store(store):
    opened, at = store
    issues = ("--family", "issues", *at)
    with opened() as db:
        declare(db).put(20, issue(20), ttl=timedelta(hours=1))
        with db.family("issues").iterator(prefix=encode_int(20)) as cursor:
            expiry = cursor.seek_first() and cursor.expires_at_ms

    ok("patch", 20, "status=closed", "assignee=4", 'labels=["b"]', "updated=2026-05-01", *issues)
    assert numbers("--index", "board", '("web", "closed")', *issues) == [20]
    assert numbers("--index", "board", "web", "--reverse", "--limit", 2, *issues) == [11, 9]
    bounds = ("--start", '("app", "open", "2026-01-05")', "--end", '("app", "open", "2026-01-09", 9)')
    assert numbers("--index", "board", *bounds, *issues) == [4, 6, 8]
    assert ok("count", "--index", "assignee", "None", *issues) == "12\n"
    assert "unique index 'title'" in refusal("patch", 3, "title=ISSUE 5", *issues, code=4)

    ok("index", "add", "issues", "points", "points", *at)
    ok("index", "drop", "issues", "assignee", *at)
    (described,) = json.loads(ok("describe", "--json", *at))["families"]
    sizes = {index["name"]: (index["state"], index["entries"]) for index in described["indexes"]}
    assert sizes == dict.fromkeys(("board", "label", "title", "points"), ("ready", 13))
    assert ok("check", "--indexes", *at) == "issues: the records and indexes agree\n"

    with opened() as db:
        with db.family("issues").iterator(prefix=encode_int(20)) as cursor:
            assert cursor.seek_first() and cursor.expires_at_ms == expiry
        changed = issue(20, status=Status.CLOSED, assignee=4, labels=["b"], updated=datetime(2026, 5, 1))
        assert db.family("issues").typed(key=int, value=Issue)[20] == changed
        finish(write_as_is(db, {2: {"points": 7}}))
    failed = call("check", "--indexes", *at)
    assert failed.returncode == 6 and "missing: the index 'points' of 'issues' lacks" in failed.stdout
    ok(*shlex.split(failed.stderr.partition("next: nokv ")[2]), *at)
    assert numbers("--index", "points", 7, *issues) == [2]
    ok("check", "--indexes", *at)


@pytest.mark.usefixtures("data")
def test_keys_and_values_have_the_declared_types_even_in_an_empty_family():
    with nokv.open("data") as db:
        db.declare("takings", key=(str, date, Decimal | None), value=int)
        db.declare("notes", key=str, value=str)
    takings, notes = ("--family", "takings", *AT), ("--family", "notes", *AT)
    for key, value in (('("tea", "2026-03-01", None)', "450"), ('("tea", date("2026-03-02"), 1.50)', "int(-3)")):
        assert call("put", key, value, *takings).stderr == ""
    ok("put", "int(5)", "(1, 2)", *notes)
    with nokv.open("data") as db:
        stored = dict(db.declare("takings", key=(str, date, Decimal | None), value=int))
        assert stored == {("tea", date(2026, 3, 1), None): 450, ("tea", date(2026, 3, 2), Decimal("1.5")): -3}
        assert dict(db.declare("notes", key=str, value=str)) == {"int(5)": "(1, 2)"}

    first, second = '("tea", date("2026-03-01"), None)', '("tea", date("2026-03-02"), Decimal("1.5"))'
    assert ok("scan", "tea", *takings) == f"{first}  450\n{second}  -3\n" and ok("scan", "te", *takings) == ""
    assert ok("get", first, *takings) == "450\n"
    assert json.loads(ok("get", second, "--json", *takings))["typed_value"] == "-3"
    assert ok("txn", f"expect {first} 450", f"get {second}", *takings).startswith(f"{second}  -3\n")
    assert "key.1 must be date" in refusal("put", '("tea", "March", None)', 1, *takings)
    assert "it has 2 parts" in refusal("get", '("tea", "2026-03-01")', *takings)
    assert "needs quotes" in refusal("del", "--prefix", "(tea,)", *takings)
    assert "value must be int" in refusal("put", first, "many", *takings)

    assert ok("keys", "1?", *ISSUES).split() == ["10", "11", "12"]
    ok("del", "--start", 2, "--end", 11, *ISSUES)
    assert numbers(*ISSUES) == [1, 11, 12]
    stored_form = ok("keys", "--no-typed", "--limit", 1, *ISSUES).strip()
    assert stored_form.startswith('b"') and ok("get", "--decode", stored_form, *ISSUES) == ok("get", 1, *ISSUES)
    ok("copy", "data", "other", "--family", "issues", "--prefix", 11)
    assert numbers("--family", "issues", "--db", "other") == [11]


TEXTS = st.text(max_size=6) | st.sampled_from(["None", "7", '("a",)', "-x", "0x1f", "hex:00", "int(5)"])
TIMES = st.datetimes(timezones=st.none() | st.just(UTC))
KEYS = [
    (int, st.integers(-(2**63), 2**63 - 1)),
    (str, TEXTS),
    (str | None, st.none() | TEXTS),
    (bytes | None, st.none() | st.binary(max_size=4)),
    (UUID, st.uuids()),
    (datetime, TIMES),
    (float, st.floats(allow_nan=False)),
    (Decimal, st.decimals(allow_nan=False)),
    ((str, bool, date, float), st.tuples(TEXTS, st.booleans(), st.dates(), st.floats(allow_nan=False))),
    ((Decimal | None, datetime, bytes), st.tuples(st.none() | st.decimals(allow_nan=False), TIMES, st.binary())),
]


@given(st.one_of([st.tuples(st.just(kind), keys) for kind, keys in KEYS]))
def test_a_printed_key_is_one_harmless_word_that_names_it(example):
    kind, key = example
    layout = key_layout(kind)
    types = DeclaredTypes("f", Declaration(Schema(layout, value_layout(bytes))))
    stored = layout_codec(layout).encode(key)
    text = types.key_text(stored)
    _, token = tokenize(f"get {text}")
    assert text.isprintable()
    for argument in (text, token.argument(), token.argument(prompt=True)):
        word = key_word(argument, "f")
        assert (word.plain if word.is_bytes else types.key(word.plain)) == stored


@dataclass
class Address:
    city: str = "Bonn"
    zip: int | None = None


@dataclass
class Person:
    name: str
    note: str | None = None
    photo: bytes = b""
    credit: Decimal = Decimal(0)
    address: Address | None = None
    scores: dict[str, float] = field(default_factory=dict)


@pytest.mark.usefixtures("data")
@pytest.mark.parametrize("library", ["dataclasses", "pydantic"])
def test_no_command_stores_a_duration_or_a_time_that_the_program_cannot_read(library):
    if library == "pydantic":
        kind = pytest.importorskip("pydantic").create_model("Shift", begins=time, lasts=timedelta)
    else:
        kind = make_dataclass("Shift", [("begins", time), ("lasts", timedelta)])
    shifts = ("--family", "shifts", *AT)
    durations = timedelta.min, timedelta.max, timedelta(days=400, seconds=3700, microseconds=5), timedelta(seconds=-1.5)
    records = {number: kind(begins=time(1, tzinfo=UTC), lasts=lasts) for number, lasts in enumerate(durations)}
    with nokv.open("data") as db:
        db.declare("shifts", key=int, value=kind).put_many(records)
    ok("export", "shifts.csv", *shifts)
    assert "2,01:00:00+00:00,P400DT3700.000005S\n" in Path("shifts.csv").read_text()
    ok("import", "shifts.csv", "--confirm", "data", *shifts)

    assert "must be duration, such as PT1H30M" in refusal("patch", 0, "lasts=5m", *shifts)
    assert "must be time" in refusal("patch", 0, "begins=noon", *shifts)
    assert "'lasts'" in refusal("put", 0, '{"begins": "09:00:00", "lasts": "P1DT"}', *shifts)
    Path("shifts.csv").write_text("key,begins,lasts\n4,9:30,90\n")
    assert "such as PT90S" in refusal("import", "shifts.csv", "--confirm", "data", *shifts)
    Path("shifts.csv").write_text("key,begins,lasts\n4,9:30,PT1H\n")
    ok("import", "shifts.csv", "--confirm", "data", *shifts)
    ok("patch", 4, "begins=10:15", "lasts=PT90M", *shifts)
    with nokv.open("data") as db:
        changed = kind(begins=time(10, 15), lasts=timedelta(minutes=90))
        assert dict(db.declare("shifts", key=int, value=kind)) == {**records, 4: changed}


@pytest.mark.usefixtures("data")
def test_none_finds_the_records_whose_optional_text_is_empty():
    with nokv.open("data") as db:
        people = db.declare("people", key=int, value=Person, indexes={"note": "note"})
        people.put_many({1: Person("Ada"), 2: Person("Bob", note="None")})
    by_note = ("--index", "note", "--family", "people", *AT)
    assert numbers("None", *by_note) == [1] and numbers('("None",)', *by_note) == [2]


@pytest.mark.usefixtures("data")
def test_an_import_names_a_repeated_key_by_its_type():
    Path("rows.csv").write_text("id,project,title,updated\n" + "77,web,A,2026-01-02\n" * 2)
    assert "several rows have the key 77\n" in refusal("import", "rows.csv", *ISSUES)
    assert "such as 77, which" in ok("import", "rows.csv", "--keep-last", *ISSUES)


@pytest.mark.usefixtures("data")
def test_patch_converts_each_value_and_leaves_the_other_bytes_alone():
    people = ("--family", "people", *AT)
    with nokv.open("data") as db:
        db.declare("people", key=str, value=Person)
    ok("put", "ada", '{"name": "A\\u0064a", "credit": 1.10}', *people)
    assert "set 'address' as a whole" in refusal("patch", "ada", "address.zip=5", *people)
    ok("patch", "ada", "address={}", "address.zip=5", "note=450", "photo=xy", "scores.go=2", *people)
    assert ok("get", "ada", *people).startswith('{"name":"A\\u0064a","credit":1.10,')
    with nokv.open("data") as db:
        expected = Person("Ada", "450", b"xy", Decimal("1.10"), Address(zip=5), {"go": 2})
        assert db.declare("people", key=str, value=Person)["ada"] == expected

    assert json.loads(ok("patch", "ada", "note=None", "name=None", *people)).items() >= {
        ("note", None),
        ("name", "None"),
    }
    assert json.loads(ok("patch", "ada", "note=None", "--text", *people))["note"] == "None"
    assert "would store" in ok("patch", "ada", "name=Grace", "--dry-run", *people)
    assert "Grace" not in ok("get", "ada", *people)


@pytest.mark.usefixtures("data")
@pytest.mark.parametrize(
    ("words", "problem"),
    [
        (("patch", 1, "points=many"), "the field 'points' must be int"),
        (("patch", 1, "points=None"), "the field 'points' cannot be None"),
        (("patch", 1, "status=done"), "the field 'status' must be 'open' | 'closed'"),
        (("patch", 1, "labels=a"), "the field 'labels' must be list[str] in JSON"),
        (("patch", 1, "labels=[1]", "--dry-run"), "the field 'labels' is 1"),
        (("patch", 1, "id=2"), "its key must be made of its own fields"),
        (("patch", 1, "pionts=2"), "there is no field 'pionts'"),
        (("patch", 1, "points"), "is not FIELD=VALUE"),
        (("put", 1, '{"id": 1}', "--dry-run"), "the field 'project' is missing"),
        (("put", 1, '{"id": 1, "points": "many"}', "--no-typed"), "the field 'points'"),
        (("txn", "del 2", 'put 1 {"id": 1, "age": 3}'), "the field 'age' is not declared"),
        (("get", "one"), "id must be int"),
        (("scan", "--index", "board", '("web", "opn")'), "status must be 'open' | 'closed'"),
    ],
)
def test_a_word_that_does_not_fit_is_refused_with_its_field(words, problem):
    before = ok("scan", *ISSUES)
    assert problem in refusal(*words, *ISSUES)
    assert ok("scan", *ISSUES) == before


@pytest.mark.usefixtures("data")
def test_edit_checks_the_record(monkeypatch):
    monkeypatch.setenv("EDITOR", "sed -i.old s/open/done/")
    monkeypatch.setattr("tempfile.tempdir", ".")
    assert "the field 'status'" in refusal("edit", 1, *ISSUES)
    with nokv.open("data") as db:
        db.declare("counts", key=str, value=int)["a"] = 41
    monkeypatch.setenv("EDITOR", "sed -i.old s/^41$/42/")
    ok("edit", "a", "--family", "counts", *AT)
    assert ok("get", "a", "--family", "counts", *AT) == "42\n"


@pytest.mark.usefixtures("data")
def test_describe_shows_unfinished_work_and_what_continues_it(monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(procedures, "STEP_ROWS_MAX", 4)
    with monkeypatch.context() as patch:
        patch.setattr(
            "nokv.cli.progress.ProgressLine.update", lambda _line, _label, done, *_, **__: done and interrupt()
        )
        assert "nokv index add issues n id --unique" in refusal(
            "index", "add", "issues", "n", "id", "--unique", *AT, code=130
        )
    work = json.loads(ok("describe", "issues", "--json", *AT))["families"][0]["unfinished"]
    assert (work["work"], work["records_done"]) == ("build", 4) and "building" in ok("describe", *AT)
    assert "no complete index" in refusal("scan", "--index", "n", *ISSUES, code=3)
    ok(*shlex.split(work["next"])[1:], *AT)
    assert ok("count", "--index", "n", *ISSUES) == "12\n"

    with nokv.open("data") as db, pytest.raises(KeyboardInterrupt):
        declare(db).put_many({n: issue(n) for n in range(13, 50)})  # The function is first tried on some records.
        upgrade = {2: lambda fields: fields if fields["id"] < 40 else interrupt()}
        db.declare("issues", key="id", value=Issue, indexes=INDEXES, version=2, upgrade=upgrade)
    assert "the upgrade from version 1 to 2 is unfinished" in ok("describe", "issues", *AT)
    assert "issues: not checked" in ok("check", *AT)


@pytest.mark.usefixtures("data")
def test_an_index_answers_and_stays_unique_beside_an_interrupted_rebuild(monkeypatch):
    def interrupt(_line, _label, done, *_, **__):
        if done:
            raise KeyboardInterrupt

    def described():
        return json.loads(ok("describe", "issues", "--json", *AT))["families"][0]

    monkeypatch.setattr(procedures, "STEP_ROWS_MAX", 4)
    with monkeypatch.context() as patch:
        patch.setattr("nokv.cli.progress.ProgressLine.update", interrupt)
        for records_done in (4, 8):
            assert "nokv index rebuild issues title" in refusal("index", "rebuild", "issues", "title", *AT, code=130)
            assert described()["unfinished"]["records_done"] == records_done
    assert ok("count", "--index", "title", *ISSUES) == "12\n"
    assert "unique index 'title'" in refusal("patch", 1, "title=issue 11", *ISSUES, code=4)
    ok("patch", 1, "title=new", *ISSUES)
    ok(*shlex.split(described()["unfinished"]["next"])[1:], *AT)
    assert sorted((row["name"], row["state"]) for row in described()["indexes"]) == [
        (name, "ready") for name in sorted(INDEXES)
    ]
    assert ok("check", *AT).endswith("agree\n")


@pytest.mark.usefixtures("data")
def test_check_names_the_repairs_in_the_order_in_which_they_work():
    with nokv.open("data") as db:
        finish(write_as_is(db, {1: None, 3: {"points": "many"}, 5: {"title": "issue 7"}}))
    report = nokv.check("data")
    assert not report.healthy and "nokv index rebuild issues board" in "".join(report.problems)
    assert nokv.check("data", indexes=False).healthy
    failed = call("check", *AT)
    repairs = [line for line in failed.stdout.splitlines() if line.startswith("to repair")]
    assert failed.returncode == 6 and "nokv patch" in repairs[0] and "one of the two" in repairs[1]

    # A rebuild that comes too early leaves the index as it was.
    ok("patch", 3, "points=2", *ISSUES)
    hint = refusal("index", "rebuild", *AT, code=4).partition("and then: nokv ")[2]
    assert hint.split() == ["index", "rebuild", "issues", "title"]
    assert ok("count", "--index", "title", *ISSUES) == "12\n"
    ok("del", 5, *ISSUES)
    ok("index", "rebuild", *AT)
    assert ok("check", *AT).endswith("agree\n") and ok("count", "--index", "title", *ISSUES) == "10\n"
    with nokv.open("data"):
        assert "--indexes" in refusal("check", *AT, code=4)
        ok("check", "--indexes", *AT)


@pytest.mark.usefixtures("data")
def test_no_command_shows_or_takes_the_hidden_family():
    for listing in ("families", "du", "status", "stats", "describe"):
        assert RECORDS_FAMILY not in ok(listing, "--json", *AT)
    assert json.loads(ok("stats", "--json", *AT))["stats"]["entries"]["families"] == 2
    _, row = json.loads(ok("families", "--json", *AT))["families"]
    indexes = json.loads(ok("describe", "--json", *AT))["families"][0]["indexes"]
    assert row["declared"] and row["index_bytes"] == sum(index["bytes"] for index in indexes)

    tried = set()
    for path, _ in every_command():
        parameters = context_of(path).command.params
        names = {parameter.name for parameter in parameters}
        if {"family", "workdir"} <= names and any("--family" in parameter.opts for parameter in parameters):
            required = ["a=1" for parameter in parameters if parameter.required]
            assert "holds the declarations" in call(*path, *required, "--family", RECORDS_FAMILY, *AT).stderr, path
            tried.add(path[0])
    assert tried >= {"put", "del", "scan", "tail", "txn", "export"}
    for command in (("family", "create"), ("family", "drop"), ("describe",), ("index", "rebuild")):
        assert "holds the declarations" in refusal(*command, RECORDS_FAMILY, *AT)
    assert "holds the declarations" in refusal("copy", "data", "other", "--family", RECORDS_FAMILY)

    bound = Keyspace(RECORDS_FAMILY, 9).wrap(index_prefix("issues", 1))
    assert format_raw_key(bound, {9: RECORDS_FAMILY}).startswith("(the indexes of issues): ")
