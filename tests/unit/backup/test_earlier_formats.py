"""Repositories of earlier releases, and their replicas."""

import hashlib
import json
import shutil
import subprocess
import sys
from dataclasses import asdict, replace
from pathlib import Path

import pytest

import nokv
from nokv.admin.promotion.init import init
from nokv.backup.create import create_from_open_directory
from nokv.backup.history import Histories, History, Tip
from nokv.backup.listing import EARLIER, Backup, BackupFile
from nokv.backup.placement import Sighting
from nokv.backup.placement import place as place_backup
from nokv.backup.prune import prune
from nokv.backup.restore import restore, verify
from nokv.engine.directory.history import Identity
from nokv.env.whole import json_checksum
from tests.e2e.helpers.commands import ok
from tests.support.archives import extract

RELEASED = Path(__file__).parents[2] / "data" / "released"


def unpacked(release, into):
    extract(RELEASED / release / "backup.tar.xz", into)
    return into / "backup"


@pytest.mark.sample(1)
@pytest.mark.parametrize("release", ["48beb85", "a534cec", "df4a954", "f9b6f63a", "d869539e", "8039cb04", "e118e813"])
def test_new_backups_join_the_old_ones_and_replace_them(tmp_path, release):
    place = unpacked(release, tmp_path)
    old = restore(place, tmp_path / "data")
    new = create_from_open_directory(tmp_path / "data", place, source=old.name or None).backup
    assert {old.id, new.id} <= set(verify(place).whole)
    prune(place, remove=set(verify(place).whole) - {new.id})
    assert restore(place, tmp_path / "again") == new
    assert {folder.name for folder in place.iterdir()} == {new.id, *(file.path.split("/")[0] for file in new.files)}
    assert ok("digest", "--workdir", tmp_path / "again") == ok("digest", "--workdir", tmp_path / "data")


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    "archive",
    sorted([*RELEASED.glob("*/*backup.tar.xz"), *RELEASED.glob("*/followed.tar.xz")]),
    ids=lambda path: f"{path.parent.name}-{path.name}",
)
def test_each_released_repository_is_listed_and_pruned(tmp_path, archive):
    extract(archive, tmp_path)
    place = tmp_path / archive.name.removesuffix(".tar.xz")
    options = ("--key-file", place / "key") if (place / "key").exists() else ()
    repository = (place / "repository" if options else place, *options)
    assert json.loads(ok("backup", "list", *repository, "--json"))["backups"]
    ok("backup", "restore", *repository, "--workdir", tmp_path / "before")
    ok("backup", "prune", *repository, "--keep-last", 1)
    ok("backup", "restore", *repository, "--workdir", tmp_path / "after")
    assert ok("digest", "--workdir", tmp_path / "after") == ok("digest", "--workdir", tmp_path / "before")


@pytest.mark.long(ci=True)
def test_the_core_install_backs_up_and_restores(tmp_path):
    program = (
        "import sys; sys.modules.update(dict.fromkeys(['grpc', 'google.protobuf', 'click', 'obstore']))\n"
        "from nokv.backup.create import create_from_open_directory; from nokv.backup.restore import restore\n"
        "restore(sys.argv[1], 'data'); create_from_open_directory('data', 'new'); restore('new', 'again')"
    )
    subprocess.run([sys.executable, "-c", program, unpacked("a534cec", tmp_path)], cwd=tmp_path, check=True)


def test_a_replica_that_kept_the_markers_of_release_0_3_0(tmp_path):
    place = unpacked("a534cec", tmp_path)
    whole, newest = verify(place).whole, restore(place, tmp_path / "first")
    for folder in place.iterdir():
        (folder / "RUNNING").write_text("{}")
    assert verify(place).whole == whole and restore(place, tmp_path / "second") == newest
    assert prune(place, keep_last=1).kept == verify(place).whole == [newest.id]
    shutil.copytree(place, tmp_path / "behind")
    (tmp_path / "behind" / newest.files[0].path).unlink()
    assert list(json.loads(ok("backup", "list", tmp_path / "behind", "--json"))["not_whole"]) == [newest.id]
    assert prune(tmp_path / "behind", keep_last=1).removed == []


def test_an_old_backup_of_a_promoted_directory_can_be_promoted_again(tmp_path):
    data, folder = tmp_path / "data", tmp_path / "place" / "20260301T143000000Z-abcd0123"
    with nokv.open(data) as db:
        db.family("more", create=True).put(b"a", b"1")
    before = ok("digest", "--workdir", data)
    init(str(data))
    with nokv.open(data, mode="seeded") as db:
        db.flush()
    (data / "MODE.json").unlink()
    with nokv.open(data) as db:
        db.checkpoint(folder)
    shutil.rmtree(folder / "wal")
    files = [
        BackupFile(file.name, f"{folder.name}/{file.name}", len(content), hashlib.sha256(content).hexdigest())
        for file in folder.iterdir()
        for content in [file.read_bytes()]
    ]
    body = {"id": folder.name, "created_ms": 1, "source": "directory", "name": "a", "files": [*map(asdict, files)]}
    listed = {"format": 2, "crc32c": f"{json_checksum(body):08x}", "backup": body}
    (folder / "BACKUP.json").write_text(json.dumps(listed))
    restore(folder.parent, tmp_path / "again")
    assert ok("digest", "--workdir", tmp_path / "again") == before
    assert init(str(tmp_path / "again")).outcome == "promoted"


@pytest.mark.sample(1)
@pytest.mark.parametrize("repaired_at", [None, "start", "end"])
def test_a_new_database_does_not_continue_the_backups_of_release_0_9_0(tmp_path, repaired_at):
    extract(RELEASED / "61831c5a" / "directory_backup.tar.xz", tmp_path)
    place, data = tmp_path / "directory_backup", tmp_path / "data"
    old = restore(place, tmp_path / "before")
    for moment, count in (("start", 1), ("end", old.position)):
        with nokv.open(data) as db:
            db.put_many((b"%d" % number, b"unrelated") for number in range(count))
        if moment == repaired_at:
            (data / "CURRENT").unlink()
            nokv.repair(data)
    new = create_from_open_directory(data, place, source=old.name).backup
    assert new.position > old.position and old.id in prune(place, keep_last=1).kept
    with pytest.raises(nokv.PreconditionFailed, match="several databases"):
        restore(place, tmp_path / "after")
    assert restore(place, tmp_path / "after", history=EARLIER) == old


@pytest.mark.parametrize(
    ("kind", "identity", "facts", "continues"),
    [
        ("directory", Identity(position=200), {}, True),
        ("cluster", Identity(position=200), {"founded_ms": 5}, True),
        ("cluster", Identity(position=50), {"founded_ms": 5}, True),  # a backup with --at
        ("cluster", Identity(position=200), {"founded_ms": 15}, False),
        ("cluster", Identity(7, position=200), {"seed": Identity(7, position=5)}, False),
        ("cluster", Identity(position=200), {"seed": Identity(position=5)}, False),  # 0.9.0 has recorded no seed.
        ("etcd", Identity(position=200), {}, True),
        ("etcd", Identity(position=50), {}, False),
        ("etcd", Identity(7, position=200), {}, False),
    ],
)
def test_which_sources_continue_backups_without_a_history(kind, identity, facts, continues):
    old = Backup("20260301T143000000Z-abcd0123", 10, kind, (), name="shop", sequence=100, format=3)
    histories = Histories([History([old], Tip(100, 10, 10))])
    lineage = place_backup(histories, Sighting(kind, identity._replace(location="somewhere"), 20, **facts))
    new = replace(old, id="20260302T143000000Z-abcd0123", format=4, history=lineage)
    assert (lineage.id == EARLIER, len(histories.with_backup(new).current())) == (continues, 1 if continues else 2)
