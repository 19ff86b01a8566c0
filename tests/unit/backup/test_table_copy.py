"""A copy into an empty directory takes whole tables, but only those that hold nothing else than live rows."""

import json
import os
from pathlib import Path

import pytest

import nokv
from nokv.backup.copy import Copy
from nokv.backup.transfer.digest import ContentDigest
from nokv.backup.transfer.directory import DirectoryRows
from nokv.engine.tools.table_copy import copy_tables
from tests.e2e.helpers.commands import call, ok

ROWS = {b"k%04d" % n: b"value %d" % n for n in range(3000)}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def contents(path):
    with nokv.open(path, read_only=True) as db:
        return {name: list(DirectoryRows(db, name).rows()) for name in db.families()}


def tables_taken(into="probe"):
    with nokv.open("source", read_only=True) as source, nokv.open(into) as target:
        for name in source.families():
            target.family(name, create=True)
        return copy_tables(source, target, lambda _done, _total: None)


def overwrite_under_snapshot(db):
    with db.snapshot():
        db.put(b"k0005", b"new")
        db.compact()


def drop_family(db):
    db.family("dropped", create=True).put_many(ROWS)
    db.compact()
    db.drop_family("dropped")


# Each change follows the flush of ROWS. The number is that of the tables which can be taken afterwards.
CHANGES = {
    "none": (lambda db: None, 1),
    "a later key": (lambda db: db.put(b"z", b"1"), 1),
    "a later table": (lambda db: (db.family("f", create=True).put_many(ROWS), db.flush()), 2),
    "an unflushed delete": (lambda db: db.delete(b"k0005"), 0),
    "an unflushed range delete": (lambda db: db.delete_range(b"a", b"k0005"), 0),
    "a flushed delete": (lambda db: (db.delete(b"k0005"), db.flush()), 0),
    "a flushed range delete": (lambda db: (db.delete_range(b"a", b"k0005"), db.flush()), 0),
    "a flushed overwrite": (lambda db: (db.put(b"k0005", b"new"), db.flush()), 0),
    "an expiry": (lambda db: (db.put(b"k0005", b"new", ttl_ms=10**7), db.compact()), 0),
    "two versions": (overwrite_under_snapshot, 0),
    "a dropped family": (drop_family, 0),
}


@pytest.mark.sample(2)
@pytest.mark.parametrize("name", CHANGES)
def test_a_copy_equals_its_source_whichever_tables_it_takes(name):
    change, tables = CHANGES[name]
    with nokv.open("source") as db:  # It stays open, so that nothing is flushed unasked.
        db.put_many(ROWS)
        db.flush()
        change(db)
        db.sync()
        assert tables_taken() == tables
        result = json.loads(ok("copy", "source", "target", "--json"))
    assert contents("target") == contents("source")
    keys = sum(map(len, contents("source").values()))
    assert (result["added"], result["unchanged"], result["keys"]) == (keys, 0, keys)
    assert result["digest"] == ok("digest", "--db", "target").split()[0]
    assert all(os.stat(file).st_nlink == 1 for file in Path("target").glob("*.sst"))

    # A copy that was interrupted after the tables loses nothing when it resumes, and the target takes newer writes.
    ok("copy", "source", "probe")
    with nokv.open("probe") as db:
        db.put(b"k0007", b"newer")
        db.compact()
        assert db.get(b"k0007") == b"newer" and not db.verify().damaged


@pytest.mark.sample(1)
@pytest.mark.parametrize("unflushed", [None, b"a", b"k1500+", b"z"])
def test_pages_are_compared_whole_up_to_the_first_row_that_no_table_has_brought(unflushed, monkeypatch):
    monkeypatch.setattr("nokv.backup.transfer.directory.PACKED_PAGE_BYTES", 2000)
    rows = sorted(ROWS.items())
    with nokv.open("source") as db:
        for part in (rows[:1501], rows[1501:]):
            db.put_many(part)
            db.flush()
        if unflushed:
            db.put(unflushed, b"1")
        db.sync()
        with DirectoryRows(nokv.open("source", read_only=True)) as source, DirectoryRows(nokv.open("target")) as target:
            reported = []
            job = Copy(source, prefix=None, drop_ttl=False, say=print, progress=lambda *stage: reported.append(stage))
            changes, digest = job.run(target, replace=False)
            expected = ContentDigest()
            expected.add(list(source.pairs()))
    assert contents("target") == contents("source")
    assert (digest.digest, digest.keys, digest.bytes) == (expected.digest, expected.keys, expected.bytes)
    assert (changes.added, changes.unchanged) == (expected.keys, 0)
    assert [done for action, done, _ in reported if action == "copied"][-1] == expected.bytes


def test_a_damaged_table_is_reported_and_not_copied():
    with nokv.open("source") as db:
        db.put_many(ROWS)
        db.flush()
    (table,) = Path("source").glob("*.sst")
    data = bytearray(table.read_bytes())
    data[len(data) // 4] ^= 1
    table.write_bytes(data)
    assert tables_taken() == 0
    assert call("copy", "source", "target").returncode == 6


def test_a_table_that_the_writer_has_removed_is_left_to_the_rows():
    with nokv.open("source") as db:
        db.put_many(ROWS)
        db.flush()
    with nokv.open("source", read_only=True) as source, nokv.open("target") as target:
        for table in Path("source").glob("*.sst"):
            table.unlink()
        assert copy_tables(source, target, lambda _done, _total: None) == 0
        assert dict(source.scan()) == ROWS
