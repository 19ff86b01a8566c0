"""Backups of a directory are atomic, store only changes, and need only plain writes in the repository."""

import json
import os
import random
import shutil
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv.backup.bulk import write_database
from nokv.backup.catalog import read_catalog
from nokv.backup.create import create_from_database
from nokv.backup.listing import Backup, BackupFile, Lineage, decode_backup, encode_backup
from nokv.backup.prune import prune
from nokv.backup.restore import restore, verify
from nokv.backup.storage import FolderStorage
from nokv.cli.main import run
from nokv.env.files import OsFiles
from nokv.env.whole import json_checksum
from nokv.errors import Corruption, NotFound, PreconditionFailed
from tests.support.waiting import until

DATA = {b"key %03d" % n: b"value %d" % n * 9 for n in range(300)}


@pytest.fixture
def db(tmp_path: Path) -> Iterator[nokv.DB]:
    with nokv.open(tmp_path / "db") as db:
        db.put_many(DATA)
        db.family("more", create=True).put(b"a", b"1")
        db.put(b"large", b"x" * 100_000)
        yield db


def contents(directory: Path) -> dict[bytes, bytes]:
    with nokv.open(directory, create=False) as db:
        assert db.family("more").get(b"a") == b"1"
        return dict(db.scan())


def test_a_second_backup_stores_only_the_changes(db: nokv.DB, tmp_path: Path) -> None:
    to = str(tmp_path / "place")
    db.flush()
    first = create_from_database(db, to)
    assert first.copied_files == len(first.backup.files)
    before = dict(db.scan())
    db.put(b"new", b"1")
    second = create_from_database(db, to)
    assert set(first.backup.files) < set(second.backup.files) and second.copied_bytes < first.copied_bytes / 5
    assert restore(to, str(tmp_path / "newest")).id == second.backup.id
    assert contents(tmp_path / "newest") == dict(db.scan()) == {**before, b"new": b"1"}
    restore(to, str(tmp_path / "first"), first.backup.id)
    assert contents(tmp_path / "first") == before
    assert not [name for name in os.listdir(db.path) if name.endswith(".tmp")]


def test_a_restored_directory_refuses_the_positions_of_its_source(db: nokv.DB, tmp_path: Path) -> None:
    to = str(tmp_path / "place")
    create_from_database(db, to)
    for name in ("restored", "restored again"):
        with db.watch() as changes:
            db.put(b"lost", b"")
            position = next(changes).sequence
        restore(to, str(tmp_path / name))
        db.close()
        db = nokv.open(tmp_path / name)
        with db.watch() as changes:
            own_position = changes.sequence
        for number in range(10):
            db.put(b"new", b"%d" % number)
        with pytest.raises(nokv.FellBehind), db.watch(after=position) as changes:
            changes.poll()
        with db.watch(after=own_position) as changes:
            assert changes.poll().value == b"0"
    db.close()


def test_a_restored_directory_is_backed_up_to_the_same_repository(db: nokv.DB, tmp_path: Path) -> None:
    """Both directories give their next table the same number."""
    to = str(tmp_path / "place")
    create_from_database(db, to)
    restore(to, str(tmp_path / "other"))
    db.put(b"who", b"one")
    first = create_from_database(db, to)
    with nokv.open(tmp_path / "other") as other:
        other.put(b"who", b"two")
        second = create_from_database(other, to)
    for backup, expected in ((first.backup, b"one"), (second.backup, b"two")):
        restore(to, str(tmp_path / backup.id), backup.id)
        assert contents(tmp_path / backup.id)[b"who"] == expected


@pytest.mark.long(ci=True)
def test_every_changed_file_is_found(db: nokv.DB, tmp_path: Path) -> None:
    to = str(tmp_path / "place")
    backup = create_from_database(db, to).backup
    assert verify(to).whole == [backup.id]
    for file in backup.files:
        path = Path(to, backup.id, file.name)
        good = path.read_bytes()
        for bad in (good[:-1], good + b"x", bytes([good[0] ^ 1]) + good[1:], None):
            path.unlink()
            if bad is not None:
                path.write_bytes(bad)
            assert file.name in verify(to).damaged[backup.id]
            if file.name.endswith(".sst"):
                with pytest.raises(Corruption):
                    restore(to, str(tmp_path / "restored"), backup.id)
            else:  # only later backups read the other files
                restore(to, str(tmp_path / "restored"), backup.id)
                assert contents(tmp_path / "restored") == dict(db.scan())
                shutil.rmtree(tmp_path / "restored")
            assert sorted(os.listdir(tmp_path)) == ["db", "place"]  # nothing is left
        path.write_bytes(good)
    assert run(["backup", "verify", to]) == 0


def test_the_next_prune_removes_a_failed_backup(db: nokv.DB, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    to = tmp_path / "place"

    real = FolderStorage.write

    def full(self, path, data, *, private):
        real(self, path, data, private=private)
        if path.endswith("BACKUP.json"):
            raise OSError(28, "No space left on device", path)

    monkeypatch.setattr(FolderStorage, "write", full)
    with pytest.raises(OSError, match="No space"):
        create_from_database(db, str(to))
    assert not read_catalog(FolderStorage(str(to))).backups
    assert prune(to, keep_last=1).freed_bytes and os.listdir(to) == []
    assert not [name for name in os.listdir(db.path) if name.endswith(".tmp")]


def test_a_repository_may_be_a_bucket(db: nokv.DB, tmp_path: Path) -> None:
    """No file in the repository is renamed, linked, written twice or removed."""
    to = str(tmp_path / "place")
    seen: list[tuple[str, Any]] = []
    watching = True

    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        watched = watching and event in ("open", "os.rename", "os.link", "os.symlink", "os.remove", "os.truncate")
        if watched and any(isinstance(argument, str) and argument.startswith(to) for argument in arguments):
            seen.append((event, arguments))

    sys.addaudithook(hook)
    try:
        create_from_database(db, to)
        db.put(b"new", b"1")
        create_from_database(db, to)
        restore(to, str(tmp_path / "restored"))
    finally:
        watching = False
    assert all(event == "open" for event, _ in seen)
    written = [
        arguments[0] for event, arguments in seen if event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)
    ]
    assert len(written) == len(set(written)) > 4


@pytest.mark.long(ci=True)
def test_a_killed_restore_starts_over(db: nokv.DB, tmp_path: Path) -> None:
    to, target = str(tmp_path / "place"), tmp_path / "restored"
    create_from_database(db, to)
    program = (
        "import os, sys; from nokv.backup.restore import restore\n"
        "restore(sys.argv[1], sys.argv[2], say_file=lambda line: os.kill(os.getpid(), 9))"
    )
    assert subprocess.run([sys.executable, "-c", program, to, target], check=False).returncode == -9
    assert not target.exists() and Path(f"{target}.partial").exists()
    restore(to, str(target))
    assert contents(target) == dict(db.scan())
    assert not Path(f"{target}.partial").exists()


def has_changed(reader: nokv.DB, before: bytes) -> bool:
    reader.refresh()
    return reader[b"0"] != before


@pytest.mark.long(ci=True)
def test_one_moment_of_a_directory_that_a_program_writes(tmp_path: Path) -> None:
    """Each of the writer's batches is in the backup entirely or not at all, while tables are created and removed."""
    data, to = tmp_path / "data", str(tmp_path / "place")
    program = (
        "import nokv, sys\n"
        "db = nokv.open(sys.argv[1], write_buffer_bytes=1 << 16)\n"
        "late = 1 << 45\n"
        "for number in range(10**9):\n"
        "    with db.write_batch() as batch:\n"
        "        for key in range(300):\n"
        "            batch.put(b'%d' % key, b'%d' % number * 9, expires_at_ms=late if key == 7 else None)\n"
        "        batch.put(b'n', b'%d' % number * 9, db.family('more', create=True))\n"
        "    if number == 50: print('writes', flush=True)\n"
    )
    with subprocess.Popen([sys.executable, "-c", program, data], stdout=subprocess.PIPE, text=True) as writer:
        try:
            assert writer.stdout is not None and writer.stdout.readline() == "writes\n"
            for _ in range(3):
                assert run(["backup", "create", to, "--workdir", str(data)]) == 0
                with nokv.open(data, read_only=True) as reader:
                    until(partial(has_changed, reader, reader[b"0"]), "the writer goes on")
        finally:
            writer.kill()
    found = []
    for backup in read_catalog(FolderStorage(to)).backups:
        restore(to, str(tmp_path / backup.id), backup.id)
        with nokv.open(tmp_path / backup.id, create=False) as db:
            values = set(db.values()) | set(db.family("more").values())
            assert len(values) == 1 and len(list(db.scan())) == 300
            found.append(values.pop())
            with db.iterator(b"7") as position:
                assert position.seek_first() and position.expires_at_ms == 1 << 45
    assert len(set(found)) == 3


def test_a_database_of_sorted_rows_accepts_writes_like_any_other(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("nokv.backup.bulk.TABLE_BYTES", 100_000)
    rng = random.Random(17)
    rows = [(0, b"%08d" % number, rng.randbytes(rng.randrange(4000)), None) for number in range(500)]
    write_database(OsFiles(), str(tmp_path), {"plain": 0}, rows)
    assert len(list(tmp_path.glob("*.sst"))) > 5
    with nokv.open(tmp_path, create=False) as db:
        assert list(db.scan()) == [row[1:3] for row in rows]
        db.put(b"00000007", b"later")
        db.delete(b"00000008")
        db.compact()
        assert db.get(b"00000007") == b"later" and b"00000008" not in db
    assert nokv.check(tmp_path).healthy


def test_what_is_in_the_way_stays(db: nokv.DB, tmp_path: Path) -> None:
    to = str(tmp_path / "place")
    create_from_database(db, to)
    for name in ("there", "other.partial"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "mine.txt").write_text("mine")
    for name in ("there", "other"):
        with pytest.raises(PreconditionFailed):
            restore(to, str(tmp_path / name))
    assert (tmp_path / "there/mine.txt").exists() and (tmp_path / "other.partial/mine.txt").exists()
    with pytest.raises(NotFound):
        restore(str(tmp_path / "nowhere"), str(tmp_path / "new"))
    with pytest.raises(NotFound):
        restore(to, str(tmp_path / "new"), "20200101T000000000Z-0000")


def test_the_commands(db: nokv.DB, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    to = str(tmp_path / "place")
    db.close()
    assert run(["backup", "create", to, "--workdir", db.path, "--json"]) == 0
    made = json.loads(capsys.readouterr().out)
    shutil.copytree(f"{to}/{made['id']}", f"{to}/20990101T000000000Z-0000")  # a copy under another name
    assert run(["backup", "list", to, "--json"]) == 0
    listed = json.loads(capsys.readouterr().out)
    assert [backup["id"] for backup in listed["backups"]] == [made["id"]] and len(listed["not_whole"]) == 1
    assert run(["backup", "restore", to, "--workdir", str(tmp_path / "new")]) == 6  # the damaged one looks newer
    assert run(["backup", "restore", to, "--workdir", str(tmp_path / "new"), "--backup", made["id"]]) == 0
    capsys.readouterr()
    for directory in (db.path, str(tmp_path / "new")):
        assert run(["digest", "--workdir", directory]) == 0
    first, second = capsys.readouterr().out.splitlines()
    assert first == second and first.endswith("302 keys")  # of both families


# -- the format -------------------------------------------------------------------------------------------------------
ID = "20261222T203000123Z-9f2c"
LIST = Backup(
    ID,
    5,
    "cluster",
    (
        BackupFile("000002.sst", f"{ID}/000001.sst", 7, "ab" * 32),
        BackupFile("wal/1.wal", f"{ID}/wal/1.wal", 0, "0" * 64),
    ),
    9,
    history=Lineage("a"),
)


def test_the_list_survives_its_encoding() -> None:
    assert decode_backup(encode_backup(LIST), "list") == LIST


@pytest.mark.parametrize("name", ["../x", "/etc/x", "wal/../x", "a/b", "", "..", "x\0", "wal/", ".x"])
def test_no_name_leads_out_of_the_directory(name: str) -> None:
    for bad in (BackupFile(name, f"{ID}/x", 1, "0" * 64), BackupFile("x", f"{ID}/{name}", 1, "0" * 64)):
        with pytest.raises(Corruption):
            decode_backup(encode_backup(Backup(ID, 5, "directory", (bad,), history=Lineage("a"))), "list")


def test_damaged_lists_are_corruption() -> None:
    good = encode_backup(LIST)
    for end in range(len(good)):
        with pytest.raises(Corruption):
            decode_backup(good[:end], "list")
    rng = random.Random(17)
    for _ in range(3000):
        bad = bytearray(good)
        for _ in range(rng.randrange(1, 4)):
            bad[rng.randrange(len(bad))] = rng.randrange(256)
        try:
            found = decode_backup(bytes(bad), "list")
        except Corruption:
            continue
        assert found == LIST  # white space or the case of a digit changed
    body = json.loads(good)["backup"]
    for name in body:
        for value in (None, -1, "x", [], {}, 1.5, [1], [{}], True):
            changed = {**body, name: value}
            data = {"format": 4, "crc32c": f"{json_checksum(changed):08x}", "backup": changed}
            try:
                decode_backup(json.dumps(data).encode(), "list")
            except Corruption:
                continue
            assert (name, value) in [
                ("files", []),
                ("files", {}),
                ("private", True),
                ("families", {}),
                *((n, "x") for n in ("id", "source", "digest", "name")),
            ]
