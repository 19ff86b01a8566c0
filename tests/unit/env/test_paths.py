"""Addresses and `~` in the paths that users give."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

import nokv
from nokv.compat import diskcache, plyvel
from nokv.env.paths import local_path
from nokv.local.cluster import LocalCluster
from tests.e2e.helpers.commands import call, ok

ADDRESSES = [
    "nokv://host:2379",
    "nokv://host",
    "NOKV://host:2379/",
    "etcd://user:secret@host:2379",
    "redis://localhost/0",
    "s3://bucket/data",
    "postgresql+asyncpg://host/db",
    "file:data",
    "file:///var/lib/data",
    "127.0.0.1:1",
    "localhost:80",
    "[::1]:2379",
    ":2379",
    "coordinator:2379",
    "db-1.example.org:2379",
    "a:1,b:2",
    Path("nokv://host:2379"),
    b"nokv://host:2379",
]


def with_db(use):
    def call(path):
        with nokv.open("source") as db:
            db.put(b"key", b"value")
            use(db, path)

    return call


async def open_async(path):
    async with nokv.aio.open(path):
        pass


MAKERS = {
    "open": lambda path: nokv.open(path).close(),
    "shared": lambda path: nokv.open(path, shared=True).close(),
    "aio": lambda path: asyncio.run(open_async(path)),
    "cache": lambda path: nokv.Cache(Path(path)).close(),
    "plyvel": lambda path: plyvel.DB(path, create_if_missing=True).close(),
    "checkpoint": with_db(nokv.DB.checkpoint),
    "export_sst": with_db(nokv.DB.export_sst),
    "link_tables": with_db(nokv.DB._link_tables),
}


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    return tmp_path / "home"


@pytest.mark.parametrize("address", ADDRESSES, ids=repr)
def test_an_address_is_not_a_path(address):
    with pytest.raises(nokv.UsageError, match="is an address") as caught:
        nokv.open(address)
    assert "nokv.connect" in caught.value.hint and "secret" not in str(caught.value)
    assert not os.listdir()


@pytest.mark.parametrize("name", ["shard:1", "at-19:30", "2026-01-02T03:04:05", "./host:2379", "a/b:2379", "~x~", "a~"])
def test_other_names_are_unchanged(name):
    assert local_path(name) == name


@pytest.mark.parametrize("maker", MAKERS)
def test_nothing_makes_a_folder_of_an_address_or_a_tilde(maker, home):
    with pytest.raises((nokv.UsageError, plyvel.Error), match="is an address"):
        MAKERS[maker]("nokv://host:2379")
    MAKERS[maker]("~/data")
    assert os.listdir(home / "data") and set(os.listdir()) <= {"source"}


def test_every_call_finds_a_database_in_the_home_directory(home):
    for kind in (nokv.Cache, diskcache.Cache):
        kind("~/data").close()
    with nokv.Cache("~/data") as cache:
        assert cache.location == str(home / "data")
    with nokv.connect("file:~/data") as db:
        db.put(b"key", b"value")
        db.ingest_sst([f"~/tables/{table.name}" for table in db.export_sst("~/tables")])
    nokv.check("~/data")
    nokv.repair("~/data")
    nokv.destroy("~/data")
    assert not os.listdir() and os.listdir(home) == ["tables"]


@pytest.mark.parametrize("name", ["nokv://host:2379", "127.0.0.1:1", "file:data", "~/data"])
def test_a_database_that_an_earlier_release_made_under_such_a_name_opens(name, home):
    with nokv.open(f"./{name}") as db:
        db.put(b"key", b"value")
    for options in ({}, {"read_only": True}, {"shared": True}):
        with nokv.open(name, **options) as db:
            assert db[b"key"] == b"value"
    assert nokv.destroy(name) == () and not home.exists()


def test_commands_expand_a_tilde_and_refuse_an_address(home, monkeypatch):
    nokv.open(home / "data").close()
    ok("put", "key", "value", "--db=~/data")
    ok("export", "~/rows.jsonl", "--db", "file:~/data")
    monkeypatch.setenv("NOKV_DB", "~/data")
    ok("backup", "create", "~/backups")
    ok("backup", "restore", "~/backups", "--workdir", "~/restored")
    ok("cert", "init", "~/ca")
    LocalCluster.create("~/cluster")
    assert sorted(os.listdir(home)) == ["backups", "ca", "cluster", "data", "restored", "rows.jsonl"]
    for words in (("etcd", "--workdir"), ("backup", "restore", "~/backups", "--workdir"), ("cluster", "up", "--dir")):
        assert "is an address" in call(*words, "nokv://127.0.0.1:1").stderr
    assert not os.listdir()


def test_a_folder_that_may_not_be_read_is_not_taken_for_an_empty_one(tmp_path):
    program = """if True:
        import os
        from nokv.rpc.tls import load_tls
        if os.getuid() == 0:
            os.setuid(65534)
        load_tls("certificates")
    """
    (tmp_path / "certificates").mkdir(mode=0)
    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True)
    (tmp_path / "certificates").chmod(0o700)
    assert "Permission denied" in done.stderr
