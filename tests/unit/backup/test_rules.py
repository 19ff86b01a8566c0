"""The guarantees of a backup about damage, sources, privacy and the directories that it is restored into."""

import json
import os
import random
import shutil
import time
from datetime import datetime

import pytest

import nokv
from nokv.backup.changes import Source
from nokv.backup.create import create_from_database, create_from_open_directory
from nokv.backup.listing import Backup
from nokv.backup.objects import parse_url
from nokv.backup.placement import Sighting
from nokv.backup.prune import prune, retained
from nokv.backup.repository import open_storage
from nokv.backup.restore import restore, verify
from nokv.backup.times import parse_timestamp
from nokv.backup.upload import Upload
from nokv.engine.directory.history import Identity
from tests.e2e.helpers.commands import call, ok


def make(path, value=b"1"):
    with nokv.open(path) as db:
        db.put(b"key", value)
        db.flush()
    return path


def test_a_damaged_source_gives_no_backup(tmp_path):
    (table,) = make(tmp_path / "db").glob("*.sst")
    table.write_bytes(b"\xff" + table.read_bytes()[1:])
    with pytest.raises(nokv.Corruption):
        create_from_open_directory(tmp_path / "db", tmp_path / "place")
    with pytest.raises(nokv.NotFound):
        verify(tmp_path / "place")


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("table_format", [2, 4])
def test_no_damaged_byte_of_a_source_reaches_a_backup(tmp_path, table_format):
    """Damage is an error, unless it is in a part that holds no live rows, such as a filter."""
    rng, source, place, refused = random.Random(table_format), tmp_path / "db", tmp_path / "place", 0
    with nokv.open(source, table_format=table_format, value_file_threshold=200) as db:
        for _ in range(2):
            db.put_many({b"%03d" % rng.randrange(90): rng.randbytes(rng.choice([9, 9, 40])) * 6 for _ in range(40)})
            db.delete_range(b"040", b"045")
            db.flush()
        keys = len(db)
    intact = create_from_open_directory(source, place).backup
    assert intact.keys == keys
    for path in sorted([*source.glob("*.sst"), *source.glob("*.val")]):
        content = path.read_bytes()
        for at in rng.sample(range(len(content)), 8):
            path.write_bytes(content[:at] + bytes([content[at] ^ 1 << rng.randrange(8)]) + content[at + 1 :])
            try:
                made = create_from_open_directory(source, place)
                assert (made.copied_bytes, made.backup.keys) == (0, keys), (path.name, at)
            except nokv.Corruption as error:
                refused += "no backup was made" in error.hint
            for folder in set(place.iterdir()) - {place / intact.id}:
                shutil.rmtree(folder)
        path.write_bytes(content)
    assert refused > 10


def test_a_lost_list_is_not_passed_over(tmp_path):
    place = tmp_path / "place"
    ids = [create_from_open_directory(make(tmp_path / "db", value), place).backup.id for value in (b"1", b"2")]
    (place / ids[1] / "BACKUP.json").unlink()
    assert list(verify(place).damaged) == ids[1:]
    for refused in (lambda: restore(place, tmp_path / "new"), lambda: prune(place, keep_last=1)):
        with pytest.raises(nokv.Corruption):
            refused()
    prune(place, remove=ids[1:])
    assert restore(place, tmp_path / "new").id == ids[0]


def test_two_sources_need_a_choice_and_are_pruned_separately(tmp_path):
    place = tmp_path / "place"
    ids = [create_from_open_directory(make(tmp_path / name), place).backup.id for name in "aab"]
    with pytest.raises(nokv.UsageError):
        restore(place, tmp_path / "new")
    assert prune(place, keep_last=1).removed == ids[:1]
    assert restore(place, tmp_path / "new", source="a").id == ids[1]


def test_the_newest_data_wins_after_the_clock_was_set_back(tmp_path, monkeypatch):
    create_from_open_directory(make(tmp_path / "db"), tmp_path / "place")
    monkeypatch.setattr("time.time_ns", lambda: 1_700_000_000 * 10**9)
    newest = create_from_open_directory(make(tmp_path / "db", b"2"), tmp_path / "place").backup
    assert restore(tmp_path / "place", tmp_path / "new") == newest


def test_private_data_is_restored_privately_into_a_prepared_directory(tmp_path):
    make(tmp_path / "db").chmod(0o700)
    create_from_open_directory(tmp_path / "db", tmp_path / "place")
    (tmp_path / "disk/lost+found").mkdir(parents=True)
    (tmp_path / "link").symlink_to("disk")
    restore(tmp_path / "place", tmp_path / "link")
    files = [path for top in ("place", "disk") for path in (tmp_path / top).rglob("*") if path.is_file()]
    assert files and not any(path.stat().st_mode & 0o077 for path in files)
    assert (tmp_path / "link").is_symlink() and "lost+found" in os.listdir(tmp_path / "disk")


def test_unlogged_writes_are_in_the_backup(tmp_path):
    with nokv.open(tmp_path / "db") as db:
        for key, log in ((b"a", True), (b"b", False), (b"c", True)):
            batch = nokv.WriteBatch()
            batch.put(key, b"")
            db.write(batch, log=log)
        assert create_from_database(db, tmp_path / "place").backup.keys == 3


def test_days_and_weeks_count_only_if_they_have_a_backup():
    days = [(2, 9), (3, 9), (10, 9), (10, 12), (20, 9)]
    backups = [Backup(f"{d}.{h}", int(datetime(2026, 3, d, h).timestamp() * 1000), "directory", ()) for d, h in days]
    assert retained(backups, last=0, daily=2, weekly=0) == {"20.9", "10.12"}
    assert retained(backups, last=3, daily=0, weekly=3) == {"20.9", "10.12", "10.9", "3.9"}


def test_spellings_of_a_time():
    texts = ("1772375400", "@1772375400.0", "1772375400000", "2026-03-01 14:30 UTC", "Sun, 01 Mar 2026 15:30:00 +0100")
    assert {parse_timestamp(text) >> 18 for text in texts} == {1772375400000}
    assert parse_timestamp(str(1772375400000 << 18)) == 1772375400000 << 18


def test_urls():
    assert parse_url("gs://bucket/a/") == ("gs://bucket/a", {})
    assert parse_url("az://container/a?account_name=me") == ("az://container/a", {"account_name": "me"})
    for url in ("sftp://host/a", "file:///a", "s3:/bucket", "s3://key:hidden@bucket", "s3://bucket?key=hidden"):
        with pytest.raises(nokv.UsageError) as refused:
            open_storage(url)
        assert "hidden" not in str(refused.value)


def test_months_count_only_if_they_have_a_backup():
    days = [(1, 5), (1, 31), (4, 1), (4, 2), (5, 9)]
    backups = [Backup(f"{m}.{d}", int(datetime(2026, m, d).timestamp() * 1000), "directory", ()) for m, d in days]
    assert retained(backups, last=0, daily=0, weekly=0, monthly=3) == {"5.9", "4.2", "1.31"}


def test_an_unmounted_repository_is_refused_on_request(tmp_path):
    create = ("backup", "create", tmp_path / "disk", "--workdir", make(tmp_path / "db"))
    assert call(*create, "--must-exist").returncode == 3 and not (tmp_path / "disk").exists()
    (tmp_path / "disk/lost+found").mkdir(parents=True)
    assert call(*create, "--must-exist").returncode == 3 and os.listdir(tmp_path / "disk") == ["lost+found"]
    ok(*create)
    ok(*create, "--must-exist")
    assert len(json.loads(ok("backup", "prune", tmp_path / "disk", "--keep-monthly", 1, "--json"))["kept"]) == 1
    assert (
        call("backup", "restore", tmp_path / "disk", "--workdir", tmp_path / "new", "--bump-revision", 5).returncode
        == 2
    )


@pytest.mark.sample(1)
@pytest.mark.parametrize("lost", ["*.sst", "BACKUP.json", "[!C]*"])
@pytest.mark.parametrize("days_ahead", [0, 30])
def test_a_committed_backup_is_passed_over_only_on_request(tmp_path, monkeypatch, lost, days_ahead):
    place, moved, ahead_ns = tmp_path / "place", tmp_path / "moved", time.time_ns() + days_ahead * 86400 * 10**9
    with monkeypatch.context() as patch:
        patch.setattr("time.time_ns", lambda: ahead_ns)
        older = create_from_open_directory(make(tmp_path / "db", b"1"), place).backup.id
    newer = create_from_open_directory(make(tmp_path / "db", b"2"), place).backup.id
    for path in (place / newer).glob(lost):
        path.unlink()
    shutil.copytree(place, moved)
    for repository in (place, moved):
        assert list(verify(repository).damaged) == [newer]
        for options in ([], ["--source", "db"]):
            done = call("backup", "restore", repository, "--workdir", tmp_path / "new", *options)
            assert done.returncode == 6 and newer in done.stderr and f"--backup {older}" in done.stderr
    assert restore(moved, tmp_path / "new", older).id == older


def test_a_backup_that_arrives_late_in_a_replica_does_not_replace_those_made_there(tmp_path):
    place, replica = tmp_path / "place", tmp_path / "replica"
    create_from_open_directory(make(tmp_path / "db"), place, source="shop")
    shutil.copytree(place, replica)
    for value in (b"2", b"3", b"4"):
        make(tmp_path / "db", value)
    late = create_from_open_directory(tmp_path / "db", place, source="shop").backup
    restore(replica, tmp_path / "rescued")
    newest = create_from_open_directory(make(tmp_path / "rescued", b"5"), replica, source="shop").backup
    shutil.copytree(place, replica, dirs_exist_ok=True)
    assert prune(replica, keep_last=1).kept == [late.id, newest.id]
    lines = []
    assert restore(replica, tmp_path / "new", say=lines.append) == newest and late.history_id in lines[0]


def test_the_order_of_a_clusters_backups(tmp_path):
    def back_up(timestamp, now):
        storage = open_storage(tmp_path / "place")
        with Upload(storage, "shop", private=True, full=True, say=print, progress=None) as upload:
            upload.add_rows({"plain": 0}, Source(list, lambda *_: None), lambda: 0)
            seen = Sighting("cluster", Identity(location="cluster:1", position=timestamp), 1)
            return upload.commit(seen, 1, cluster_now=now).backup.id

    first, of_an_earlier_time = back_up(900, now=901), back_up(800, now=902)
    after_a_rebuild = [back_up(100, now=101), back_up(200, now=201)]  # the new cluster's clock is behind
    assert verify(tmp_path / "place").whole == [of_an_earlier_time, first, *after_a_rebuild]


def test_a_prune_deletes_only_the_files_of_backups(tmp_path):
    place = tmp_path / "place"
    first = create_from_open_directory(make(tmp_path / "db"), place).backup.id
    create_from_open_directory(tmp_path / "db", place, full=True)
    mine = [place / "notes.txt", place / first / "notes.txt", place / first / "wal/notes.txt"]
    mine.append(place / "20200101T000000000Z-abcd/000001.sst")
    for path in mine:
        path.parent.mkdir(exist_ok=True)
        path.write_text("mine")
        os.utime(path, (0, 0))
    (place / first / "run07.digests").symlink_to(mine[0])
    pruned = prune(place, keep_last=1)
    assert pruned.removed == [first] and not pruned.deferred and not list((place / first).glob("*.sst"))
    assert all(path.read_text() == "mine" for path in [*mine, place / first / "run07.digests"])
