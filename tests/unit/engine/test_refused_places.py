"""The names, folders and mounts in which no call opens a database for writing."""

import asyncio
import copy
import json
import os

import pytest

import nokv
import nokv.aio
from nokv.compat import diskcache, plyvel
from nokv.env import mounts
from nokv.env.mounts import find_mount


def open_with_asyncio(path, **options):
    async def main():
        async with nokv.aio.open(path, **options):
            pass

    asyncio.run(main())


OPENERS = {
    "open": lambda path, **options: nokv.open(path, **options).close(),
    "shared": lambda path, **options: nokv.open(path, shared=True, **options).close(),
    "asyncio": open_with_asyncio,
    "cache": lambda path, **options: nokv.Cache(path, **options).close(),
}
WITHOUT_OPTIONS = {
    "connect": lambda path: nokv.connect(f"file:{path}").close(),
    "diskcache": lambda path: diskcache.Cache(path).close(),
    "plyvel": lambda path: plyvel.DB(path, create_if_missing=True).close(),
}
EVERY_WAY = OPENERS | WITHOUT_OPTIONS
REFUSALS = (nokv.UsageError, nokv.NotSupported, plyvel.Error)


# -- :memory: ---------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("name", [":memory:", ":memory:?cache=shared"])
@pytest.mark.parametrize("way", EVERY_WAY)
def test_there_is_no_database_in_memory(tmp_path, monkeypatch, way, name):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(REFUSALS, match="no database in memory"):
        EVERY_WAY[way](name)
    assert os.listdir() == []


def test_a_folder_named_memory_opens_only_by_a_longer_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with nokv.open("./:memory:") as db:
        db.put(b"k", b"v")
    with pytest.raises(nokv.UsageError, match="no database in memory"):
        nokv.open(":memory:")
    with nokv.open(tmp_path / ":memory:") as db:
        assert db[b"k"] == b"v"


# -- the folder of a cluster ------------------------------------------------------------------------------------------
@pytest.mark.parametrize("way", ["open", "shared", "asyncio", "plyvel"])  # the others connect to the cluster
@pytest.mark.parametrize(
    "files",
    [
        {"cluster.json": json.dumps({"format": 1, "processes": []})},
        {"cluster.json": json.dumps({"format": 1, "outside": {"coordinators": []}})},
        {"cluster.json": "{", "cluster.lock": ""},
    ],
)
def test_no_database_is_made_in_the_folder_of_a_cluster(tmp_path, way, files):
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    with pytest.raises(REFUSALS, match="folder of a cluster"):
        EVERY_WAY[way](str(tmp_path))
    assert sorted(os.listdir(tmp_path)) == list(files)


@pytest.mark.parametrize("way", EVERY_WAY)
@pytest.mark.parametrize("name", ["store-2", "data/orders"])
def test_no_directory_is_made_inside_the_folder_of_a_cluster(tmp_path, way, name):
    (tmp_path / "cluster.json").write_text(json.dumps({"format": 1, "processes": []}))
    with pytest.raises(REFUSALS, match="folder of a cluster"):
        EVERY_WAY[way](str(tmp_path / name))
    assert os.listdir(tmp_path) == ["cluster.json"]


def test_a_directory_that_was_prepared_inside_the_folder_of_a_cluster_is_used(tmp_path):
    (tmp_path / "cluster.json").write_text(json.dumps({"format": 1, "processes": []}))
    (tmp_path / "redis").mkdir()
    nokv.open(tmp_path / "redis").close()


def test_a_users_own_cluster_json_is_no_obstacle(tmp_path):
    (tmp_path / "cluster.json").write_text('{"centres": [1, 2]}')
    nokv.open(tmp_path).close()


# -- mounts -----------------------------------------------------------------------------------------------------------
def table_with(device, file_system):
    other = "22 1 259:999 / / rw,relatime shared:1 - ext4 /dev/sda1 rw"
    return f"{other}\n90 22 {os.major(device)}:{os.minor(device)} / /mnt/a\\040b rw shared:7 - {file_system}\n"


@pytest.mark.parametrize(
    ("file_system", "has_local_locks"),
    [
        ("nfs server:/data rw,vers=3,nolock,proto=tcp,local_lock=all", True),
        ("nfs4 server:/data rw,vers=4.1,local_lock=flock", True),
        ("nfs4 server:/data rw,vers=4.1,local_lock=posix", False),
        ("nfs4 server:/data rw,vers=4.1,local_lock=none", False),
        ("cifs //server/share rw,vers=3.0,nobrl", True),
        ("cifs //server/share rw,vers=3.0", False),
        ("lustre 10.0.0.1@tcp:/fs rw,localflock", True),
        ("lustre 10.0.0.1@tcp:/fs rw,flock", False),
        ("fuse.sshfs me@host:/data rw,user_id=0", True),
        ("fuse sshfs\\043me@host: rw,user_id=0", True),
        ("fuse mountpoint-s3 rw,user_id=0", True),
        ("fuse https://host/dav rw,user_id=0", True),
        ("fuse.gcsfuse bucket rw,user_id=0", True),
        ("fuse shop-data rw,user_id=0,group_id=0,default_permissions,allow_other", True),  # Kubernetes on Google
        ("fuse /srv/data rw,user_id=0", False),
        ("fuse glusterfs\\043host:volume rw,user_id=0", False),
        ("fuse.juicefs JuiceFS:volume rw,user_id=0", False),
        ("fuse.grpcfuse grpcfuse rw,user_id=0", False),  # Docker Desktop
        ("fakeowner /run/host_mark/Users rw,fakeowner", False),  # Docker Desktop
        ("virtiofs  rw", False),
        ("9p C:\\134 rw,aname=drvfs;path=C:\\;uid=1000", False),  # WSL
        ("fuseblk /dev/sdb1 rw,user_id=0", False),
    ],
)
def test_the_mounts_that_keep_their_locks(file_system, has_local_locks):
    device = os.makedev(0, 57)
    assert find_mount(table_with(device, file_system), device).has_local_locks is has_local_locks
    assert find_mount(table_with(device, file_system), os.makedev(0, 5)) is None


@pytest.fixture
def sshfs(tmp_path, monkeypatch):
    """Return a folder that the system seems to report as a mount of sshfs."""
    table = tmp_path / "mountinfo"
    table.write_text(table_with(tmp_path.stat().st_dev, "fuse.sshfs me@host:/data rw"))
    monkeypatch.setattr(mounts, "MOUNT_TABLE", str(table))
    monkeypatch.setattr(mounts, "NETWORK_MAGICS", {mounts.file_system_magic(str(tmp_path))})
    monkeypatch.delenv("NOKV_SINGLE_MACHINE", raising=False)
    return tmp_path


@pytest.mark.parametrize("way", EVERY_WAY)
def test_a_writer_needs_somebody_to_vouch_for_such_a_mount(sshfs, monkeypatch, way):
    path = str(sshfs / "new" / "data")
    with pytest.raises(REFUSALS, match="sshfs that does not share its locks"):
        EVERY_WAY[way](path)
    assert not os.path.exists(f"{path}/LOCK")
    if way in OPENERS:
        OPENERS[way](path, single_machine=True)
    monkeypatch.setenv("NOKV_SINGLE_MACHINE", "1")
    EVERY_WAY[way](path)


def test_readers_and_the_copies_of_a_vouched_handle_open_there(sshfs):
    with nokv.open(sshfs / "data", shared=True, single_machine=True) as db:
        db.put(b"k", b"v")
        with copy.copy(db) as second, nokv.open(sshfs / "data", read_only=True) as reader:
            assert second[b"k"] == reader[b"k"] == b"v"


@pytest.mark.parametrize("tool", [nokv.repair, nokv.destroy])
def test_the_tools_that_change_a_directory_are_writers(sshfs, tool):
    nokv.open(sshfs / "data", single_machine=True).close()
    with pytest.raises(nokv.NotSupported, match="does not share its locks"):
        tool(sshfs / "data")
    assert nokv.check(sshfs / "data").problems == ()
    tool(sshfs / "data", single_machine=True)


def test_a_vouched_cache_replaces_its_damaged_database_there(sshfs):
    with nokv.Cache(sshfs / "cache", size_limit="10MB", single_machine=True) as cache:
        cache["k"] = 1
    (sshfs / "cache" / "CURRENT").write_bytes(b"nokv damaged")
    with nokv.Cache(sshfs / "cache", size_limit="10MB", single_machine=True) as cache:
        assert cache["k"] == 1


def test_only_a_bool_vouches(tmp_path):
    with pytest.raises(nokv.UsageError, match="True or False"):
        nokv.open(tmp_path, single_machine="0")
