"""No process of the previous release writes past an index, and it still opens a database that has no declaration."""

import contextlib
import subprocess

import pytest

import nokv
from nokv.backup.create import create_from_database
from nokv.engine.shared.folder import Word
from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start
from tests.support.declared import assert_carried, fill
from tests.support.following import following, hurry
from tests.support.releases import PREVIOUS, environment_of

pytestmark = [pytest.mark.e2e, pytest.mark.long(ci=True)]

INTERPRETER = """
import sys, nokv

for line in sys.stdin:
    try:
        exec(line)
    except nokv.NoKVError as error:
        print(type(error).__name__, repr(str(error)), flush=True)
    else:
        print("ok", flush=True)
"""
WRITES = [
    "people.put(b'k', b'v')",
    "people.put(b'k', b'v', ttl_ms=60_000)",
    "people.put_many({b'k': b'v', b'l': b'v'})",
    "people.increment(b'k')",
    "people.delete(bytes(8))",
    "people.clear()",
    "db.run(lambda txn: txn.put(b'k', b'v', family=people))",
    "db.write(batch)",
    "db.drop_family('people')",
]


@contextlib.contextmanager
def previous_release(folder):
    """Yield a function that runs one line in a process of that release, and returns "ok" or the error."""
    command = [environment_of(PREVIOUS) / "bin/python", "-I", "-c", INTERPRETER]
    with subprocess.Popen(command, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def run(line):
            print(line, file=process.stdin, flush=True)
            return process.stdout.readline().strip()

        yield run


@pytest.fixture
def old(tmp_path):
    with previous_release(tmp_path) as run:
        yield run


@pytest.mark.parametrize("shared", [False, True])
def test_it_opens_a_directory_only_until_the_first_declaration(old, tmp_path, shared):
    with nokv.open(tmp_path / "data", shared=shared) as db:
        db.family("typed", create=True).typed(key=int, value=str).put(1, "one")
    assert old(f"nokv.open('data', shared={shared}).close()") == "ok"

    with nokv.open(tmp_path / "data", shared=shared) as db:
        fill(db)
        db.checkpoint(tmp_path / "checkpoint")
        if shared:
            assert old("nokv.open('data', shared=True).family('people').put(b'k', b'v')").startswith("NotSupported")
    for name in ("data", "checkpoint"):
        for call in ("open({!r})", "open({!r}, shared=True).put(b'k', b'v')", "repair({!r})"):
            assert old(f"nokv.{call.format(name)}").startswith("NotSupported"), call
        with nokv.open(tmp_path / name) as db:
            assert_carried(db)


@pytest.mark.parametrize("follows", [False, True])
def test_it_restores_no_declaration(old, tmp_path, monkeypatch, follows):
    hurry(monkeypatch)
    with nokv.open(tmp_path / "data") as db:
        if follows:
            with following(db.path, tmp_path / "backups"):
                fill(db)
        else:
            fill(db)
            create_from_database(db, tmp_path / "backups")
    assert "unknown format" in old("from nokv.backup.restore import restore; restore('backups', 'restored')")
    assert not (tmp_path / "restored").exists()


def test_declare_is_refused_beside_a_member_and_replaces_its_helper(old, tmp_path):
    assert old("db = nokv.open('data', shared=True, families=['people']); db.flush()") == "ok"
    with nokv.open(tmp_path / "data", shared=True) as db:
        helper = db._page[Word.MAINTAINER]
        with pytest.raises(nokv.PreconditionFailed, match=r"release 0\.10\.0"):
            fill(db)
        assert old("db.put(b'k', b'v'); db.close()") == "ok"
        assert db._page.has_maintainer() and db._page[Word.MAINTAINER] == helper
        fill(db)
        assert db._page[Word.MAINTAINER] != helper
    assert old("nokv.open('data')").startswith("NotSupported")


def test_a_member_that_joins_during_the_first_declaration_prevents_it(old, tmp_path, monkeypatch):
    with nokv.open(tmp_path / "data", shared=True, families=["people"]) as db:
        db.flush()
        ask = db._ask

        def join_first(operation, *arguments):
            if operation == "make_hidden_family":
                assert old("db = nokv.open('data', shared=True); people_id = db.family('people').id") == "ok"
            return ask(operation, *arguments)

        monkeypatch.setattr(db, "_ask", join_first)
        for _ in range(2):
            with pytest.raises(nokv.PreconditionFailed, match=r"release 0\.10\.0"):
                fill(db)
        old("db.close()")
        fill(db)

        # One that joins later cannot learn the ids.
        assert old("batch = nokv.WriteBatch(); batch.put(b'k', b'v', people_id)") == "ok"
        assert old("nokv.open('data', shared=True).write(batch)").startswith("NotSupported")
        assert_carried(db)


def test_a_client_cannot_write_to_a_declared_family(old, tmp_path):
    cluster = LocalCluster.create(tmp_path / "cluster", meta_roots=1, coordinators=1, stores=1)
    try:
        first_start(cluster, [(1, 101)])
        (address,) = cluster.coordinator_addresses
        assert old(f"db = nokv.connect({address!r}); people = db.family('people', create=True)") == "ok"
        assert old("batch = nokv.WriteBatch(); batch.put(b'k', b'v', people)") == "ok"
        with nokv.connect(address, timeout_s=30) as db:
            fill(db)
            for write in WRITES:
                assert "newest declaration" in old(write), write
            assert old("db.put(b'k', b'v'); db.close()") == "ok"
            assert_carried(db)
    finally:
        cluster.stop_all()
