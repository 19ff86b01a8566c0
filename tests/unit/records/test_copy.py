"""`nokv copy` carries declarations, and leaves no index that disagrees with its records."""

from dataclasses import dataclass

import pytest

import nokv
from nokv.api.schema import procedures
from nokv.api.schema.driving import finish
from nokv.backup.transfer import bulk
from nokv.backup.transfer.directory import DirectoryRows
from nokv.cli.main import run
from tests.unit.records.issues import INDEXES, Issue, issue
from tests.unit.records.places import Place


@pytest.fixture
def place(request, memory_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(memory_path / "state"))
    return lambda name, kind="directory": Place(kind, request, memory_path / name)


def copy(source, target, *options):
    return run(["copy", source.address, target.address, *options])


def replace(source, target, *options):
    name = target.address.rpartition("/")[2]
    return copy(source, target, "--replace", "--confirm", name, *options)


def fill(place, numbers=range(1, 7)):
    with place.issues() as issues:
        issues.put_many({number: issue(number, labels=["a", str(number)]) for number in numbers})


def index_names(place, name="issues"):
    with place.open() as db:
        declaration = finish(procedures.read_declaration(db, name))
    return declaration and {index.definition.name for index in declaration.indexes if index.state == "ready"}


def records(place, name="issues"):
    with place.open() as db:
        return dict(db.family(name).typed(key=int, value=Issue).scan())


@pytest.mark.sample(1)
@pytest.mark.parametrize("kinds", [("directory", "directory"), ("directory", "cluster"), ("cluster", "directory")])
@pytest.mark.parametrize("options", [(), ("--family", "issues"), ("--family", "issues", "--to-family", "old")])
def test_the_declaration_the_indexes_and_the_counter_arrive(place, kinds, options):
    source, target = place("a", kinds[0]), place("b", kinds[1])
    name = "old" if "old" in options else "issues"
    fill(source)
    with source.issues() as issues:
        issues.put(7, issue(7), ttl_ms=1 << 30)
        deleted = issues.add(issue(0))
        issues.delete(deleted)

    assert copy(source, target, *options) == 0
    assert records(target, name) == records(source)
    assert index_names(target, name) == set(INDEXES) and not target.faults(name)
    with target.open() as db, pytest.raises(nokv.UsageError, match="does not fit"):
        db.family(name).put(b"k", b"v")  # A new client of a cluster learns of the declaration only from the fence.
    with target.issues(name) as issues:
        assert issues.add(issue(0)) > deleted
        assert issues.ttl(7)


def test_an_empty_shared_directory_that_a_program_has_open_gets_everything(place):
    source, target = place("a", "directory"), place("b", "shared")
    pairs = {b"%06d" % number: b"value" for number in range(5000)}
    with source.open() as db:
        db.put_many(pairs)
        db.compact()  # Any other empty directory would take these tables as files.
    with target.open() as db:
        assert copy(source, target) == 0
        assert dict(db.scan()) == pairs


@pytest.mark.parametrize("kind", ["directory", "shared", "cluster"])
def test_a_family_is_copied_within_its_database(place, kind):
    both = place("a", kind)
    fill(both)
    assert copy(both, both, "--family", "issues", "--to-family", "old") == 0
    assert records(both, "old") == records(both) and not both.faults("old")


@pytest.mark.parametrize("kind", ["directory", "cluster"])
def test_unique_values_may_have_moved_between_pages(place, kind, monkeypatch):
    source, target = place("a"), place("b", kind)
    fill(source)
    fill(target, range(1, 9))
    with source.issues() as issues:
        issues.put_many({1: issue(1, title="Issue 6"), 6: issue(6, title="Issue 1"), 2: issue(2, title="Issue 8")})
    monkeypatch.setattr(bulk, "PAGE_ROWS", 2)
    assert replace(source, target) == 0
    assert records(target) == records(source) and not target.faults()


def test_a_range_gets_its_own_entries_and_joins_the_records_of_the_target(place):
    source, target = place("a"), place("b")
    fill(source, [1, 2, 256, 257])
    with target.open() as db:
        db.family("issues", create=True).typed(key=int, value=Issue).put(9, issue(9))
    assert copy(source, target, "--family", "issues", "--decode", "--prefix", "hex:80000000000001") == 0
    assert list(records(target)) == [9, 256, 257]
    assert index_names(target) == set(INDEXES) and not target.faults()


def test_the_target_gains_the_fields_of_the_source_and_keeps_its_own_indexes(place):
    @dataclass
    class Newer(Issue):
        votes: int = 0

    source, target = place("a"), place("b")
    with target.issues(indexes={"points": "points"}):
        pass
    with source.open() as db:
        db.declare("issues", key="id", value=Newer, indexes={"votes": "votes"}).add(Newer(**vars(issue(1)), votes=3))
    assert copy(source, target) == 0
    assert index_names(target) == {"points", "votes"} and not target.faults()


def test_what_does_not_fit_is_refused_before_the_first_write(place, capsys):
    declared, plain, other = place("a"), place("b"), place("c")
    fill(declared)
    with plain.open() as db:
        db.put(b"first", b"1")
        db.family("issues", create=True).put(b"z", b"no record")
    with other.open() as db:
        db.declare("issues", key=str, value=int)

    assert replace(plain, declared) == 4
    assert copy(declared, plain, "--family", "issues", "--decode", "--prefix", "hex:80") == 4
    assert capsys.readouterr().err.count("does not fit") == 2
    assert copy(declared, other) == copy(declared, other, "--dry-run") == 4
    assert "another declaration" in capsys.readouterr().err
    assert copy(declared, other, "--family", "nokv:records") == 2
    with declared.open() as one, plain.open() as two, other.open() as three:
        assert [one.count(), *(db.family("issues").count() for db in (one, two, three))] == [0, 6, 1, 0]


def test_whole_tables_do_not_bypass_the_indexes_of_the_target(place):
    source, target = place("a"), place("b")
    for side in (source, target):
        with side.open() as db:
            db.family("issues", create=True)
    with source.open() as db:
        db.family("issues").typed(key=int, value=Issue).put(1, issue(1))
        db.flush()
    fill(target, [])
    assert copy(source, target) == 0
    assert list(records(target)) == [1] and not target.faults()


@pytest.mark.parametrize("owner, method", [(DirectoryRows, "put_many"), (procedures._Work, "_rows")])
def test_an_interrupted_copy_leaves_no_wrong_index_and_continues(place, monkeypatch, owner, method):
    source, target = place("a"), place("b")
    fill(source)
    monkeypatch.setattr(bulk, "PAGE_ROWS", 2)
    monkeypatch.setattr(procedures, "STEP_ROWS_MAX", 2)
    original, calls = getattr(owner, method), []

    def interrupted(*arguments):
        calls.append(arguments)
        if len(calls) == 2:
            raise KeyboardInterrupt
        return original(*arguments)

    monkeypatch.setattr(owner, method, interrupted)
    assert copy(source, target) == 130
    assert not index_names(target)
    assert copy(source, target) == 0
    assert records(target) == records(source)
    assert index_names(target) == set(INDEXES) and not target.faults()
