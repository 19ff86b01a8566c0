"""The forms of addresses that `connect`, `connect_async` and `Cache` take."""

import copy
import json
from pathlib import Path

import pytest

import nokv
from nokv.client import connect_async
from nokv.client.address import Address, locate
from nokv.local.cluster import LocalCluster


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("names_are_paths", [False, True])
def test_the_forms(names_are_paths):
    Path("there").mkdir()
    for given, found in [
        ("file:data", "data"),
        ("file:///var/data", "/var/data"),
        ("./data", "./data"),
        ("/var/a:1", "/var/a:1"),
        ("var/data", "var/data"),
        ("there", "there"),
        (Path("data"), "data"),
        ("a:1,b:2", Address("nokv", ("a:1", "b:2"))),
        (["a:1", "b:2"], Address("nokv", ("a:1", "b:2"))),
        ("file:2379", Address("nokv", ("file:2379",))),
        ("etcd://u:p@a:1", Address("etcd", ("a:1",), "u:p")),
    ]:
        assert locate(given, names_are_paths=names_are_paths) == found
        if isinstance(found, Address):
            assert locate(found.url) == found


@pytest.mark.parametrize("connect", [nokv.connect, connect_async])
@pytest.mark.parametrize("wrong", ["localhost", "", "a:1/", "a:1/data", "a,b", "a:port", "a:²", Path("a:2379")])
def test_a_mistyped_address_does_not_become_a_directory(connect, wrong):
    with pytest.raises(nokv.UsageError):
        connect(wrong, shared=True)
    assert not list(Path().iterdir())


@pytest.mark.parametrize("connect", [nokv.connect, connect_async])
@pytest.mark.parametrize("shared", [False, True])
def test_a_missing_cluster_does_not_become_a_database(connect, shared):
    Path("mount").mkdir()
    for path in ("./c", "site/app", str(Path("c").absolute()), Path("c"), "mount", "./mount/c"):
        with pytest.raises(nokv.UsageError, match="no database and no cluster") as raised:
            connect(path, shared=shared)
        assert "file:" in raised.value.hint
    assert list(Path().rglob("*")) == [Path("mount")]


def test_every_path_opens_a_database_that_exists():
    with nokv.connect("file:data") as db:
        db.put(b"a", b"1")
    for path in ("data", "./data", str(Path("data").absolute()), Path("data")):
        with nokv.connect(path) as db:
            assert db[b"a"] == b"1"


async def test_a_directory_is_shared_on_request():
    with nokv.connect("file:data", shared=True, timeout_s=1) as db:
        async with connect_async("data", shared=True) as other:
            await other.put(b"a", b"1")
        assert db[b"a"] == b"1"
        with pytest.raises(nokv.Locked):
            nokv.connect("file:data")


def test_a_cache_takes_the_same_addresses_and_ignores_the_options_of_the_other_kind():
    options = {"shared": True, "timeout_s": 30, "durability": "process", "write_buffer_bytes": 1 << 20}
    for count, form in enumerate(("file:data", f"file://{Path('data').absolute()}", "data", Path("data")), 1):
        with nokv.Cache(form, **options) as cache:
            assert cache.incr("opened") == count
    local = LocalCluster.create("c", tls_dir="ca")
    for form in ("c", "file:c", Path("c")):
        with nokv.Cache(form, **options) as cache, copy.copy(cache) as other:
            assert list(other._store._client.coordinators) == local.coordinator_addresses
            assert other._store._client._inner.tls.directory == Path(local.client_tls_dir)
    for form in ("data", ["a:1", "b:2"]):
        with pytest.raises((TypeError, nokv.UsageError), match="timeuot"):
            nokv.Cache(form, timeuot_s=1)


def test_the_folder_of_a_local_cluster_gives_its_coordinators_and_its_certificate():
    local = LocalCluster.create("c", coordinators=2, tls_dir="ca")
    for form in ("c", "./c/", "file:c", Path("c")):
        with nokv.connect(form, shared=True) as db:
            for client in (db._inner, connect_async(form)):
                assert list(client.coordinators) == local.coordinator_addresses
                assert client.tls.directory == Path(local.client_tls_dir)


@pytest.mark.parametrize("content", ["", "[]", {"format": 2}, {"format": 1}, {"format": 1, "processes": []}])
def test_a_bad_description_is_refused(content):
    Path("cluster.json").write_text(content if isinstance(content, str) else json.dumps(content))
    with pytest.raises(nokv.UsageError, match="cluster"):
        nokv.connect("./")


def test_a_database_that_holds_a_file_of_that_name_stays_a_database():
    nokv.open("data").close()
    Path("data/cluster.json").write_text("{}")
    assert locate("file:data") == "data"
