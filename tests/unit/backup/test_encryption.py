"""Encrypted repositories."""

import json
import random
import stat
import subprocess
from functools import partial

import pytest
import zstandard

import nokv
from nokv.backup import encryption
from nokv.backup.create import create_from_database
from nokv.backup.repository import open_storage
from nokv.backup.restore import verify
from nokv.backup.storage import FolderStorage
from nokv.errors import Busy, Corruption
from tests.e2e.helpers.commands import call, ok
from tests.support.bucket import own_aws_settings, stand_in
from tests.support.following import content, following, hurry, restored
from tests.support.releases import PREVIOUS, environment_of
from tests.unit.backup.buckets import damage_in_each_way

SECRET = random.Random(1).randbytes(12).hex().encode()


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """The working directory, with the database `data` and the keys `key` and `other`."""
    monkeypatch.chdir(tmp_path)
    hurry(monkeypatch)
    with nokv.open("data") as db:
        db.family(SECRET.decode(), create=True).put(SECRET, SECRET)
    for name in ("key", "other"):
        encryption.make_key_file(name)
    return tmp_path


def files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def follow_some_writes(place):
    with following("data", place) as running, nokv.open("data") as db:
        db.put(b"followed " + SECRET, SECRET)
        running.catch_up()
        return content(db)


def test_keygen_warns_and_never_replaces_a_key(folder):
    assert "Nobody can recover" in ok("backup", "keygen", "new")
    before = (folder / "new").read_text()
    assert call("backup", "keygen", "new").returncode == 4 and (folder / "new").read_text() == before
    assert stat.S_IMODE((folder / "new").stat().st_mode) == 0o600
    digits = before.split()[-2]
    for wrong in ("a password", before.replace(digits, digits[::-1])):
        (folder / "wrong").write_text(wrong)
        refused = call("backup", "create", "place", "--db", "data", "--key-file", "wrong")
        assert refused.returncode == 2 and digits[::-1] not in refused.stderr and not (folder / "place").exists()


def test_no_key_or_value_can_be_found(folder):
    def reveals(data):
        start = data.find(zstandard.FRAME_HEADER)
        return SECRET in data or (
            start >= 0 and SECRET in zstandard.ZstdDecompressor().stream_reader(data[start:]).read(999)
        )

    ok("backup", "create", "secret", "--db", "data", "--key-file", "key")
    expected = follow_some_writes(open_storage("secret", key_file="key"))
    assert restored(open_storage("secret", key_file="key")) == expected
    for path, data in files(folder / "secret").items():
        assert SECRET not in data + bytes(path) and b"NoKVCHG" not in data and b"crc32c" not in data
    follow_some_writes("plain")
    assert all(
        any(map(reveals, map(type(folder).read_bytes, folder.glob(part))))
        for part in ("plain/2*/*.json", "plain/c*/*/*")
    )


def test_a_missing_or_wrong_key_changes_nothing_and_is_no_damage(folder):
    for _ in range(2):
        ok("backup", "create", "place", "--db", "data", "--key-file", "key")
    before = files(folder)
    commands = "create --db data,follow --db data,list,verify,metrics,prune --keep-last 1,restore --workdir new"
    for name, *options in map(str.split, [*commands.split(","), "restore --workdir new --if-missing"]):
        for key, message in (([], "is encrypted"), (["--key-file", "other"], "does not unlock")):
            refused = call("backup", name, "place", *options, *key)
            assert refused.returncode not in (0, 3, 6) and message in refused.stderr and "--key-file" in refused.stderr
    assert files(folder) == before


def test_a_key_does_not_encrypt_a_plain_repository(folder):
    ok("backup", "create", "place", "--db", "data")
    before = files(folder)
    refused = call("backup", "create", "place", "--db", "data", "--key-file", "key")
    assert refused.returncode == 2 and "is not encrypted" in refused.stderr and files(folder) == before


def test_the_variable_gives_the_key_to_every_command(folder, monkeypatch):
    monkeypatch.setenv("NOKV_BACKUP_KEY_FILE", "key")
    ok("backup", "create", "place", "--db", "data")
    assert list(folder.glob("place/KEY-*"))
    assert json.loads(ok("status", "--db", "data", "--backups", "place", "--json"))["backup_age_s"]


def test_changing_the_key_replaces_one_object_beside_a_running_follower(folder):
    with following("data", storage := open_storage("place", key_file="key")), nokv.open("data") as db:
        before = files(folder / "place")
        ok("backup", "rekey", "place", "--key-file", "key", "--new-key-file", "other")
        after = files(folder / "place")
        assert [path.name[:4] for path, _ in before.items() ^ after.items()] == ["KEY-"] * 2
        db.put(b"later", b"1")
        create_from_database(db, storage)
        expected = content(db)
    assert restored(open_storage("place", key_file="other")) == expected
    assert "does not unlock" in call("backup", "list", "place", "--key-file", "key").stderr


@pytest.mark.long(ci=True)
def test_every_damaged_file_fails_verify_and_restore(folder):
    follow_some_writes(open_storage("place", key_file="key"))
    needed = [*folder.glob("place/2*/*.sst"), *folder.glob("place/2*/*.json"), *folder.glob("place/changes/*/0*")]
    for what in damage_in_each_way(needed):
        storage = open_storage("place", key_file="key")
        assert verify(storage).damaged, what
        with pytest.raises(Corruption):
            restored(storage)
    for what in damage_in_each_way([*folder.glob("place/KEY-*"), needed[0]]):
        if what.startswith("KEY-"):
            refused = call("backup", "verify", "place", "--key-file", "key")
            assert refused.returncode == 6 and "key object" in refused.stderr, what


def test_later_backups_store_only_changes_and_can_be_pruned(folder, monkeypatch):
    storage, rng = open_storage("place", key_file="key"), random.Random(2)
    with nokv.open("data") as db:
        db.put_many({b"%05d" % number: rng.randbytes(50) for number in range(5000)})
        first = create_from_database(db, storage)
        db.put(b"02500", b"changed")
        assert create_from_database(db, storage).copied_bytes < first.copied_bytes / 50
        ok("backup", "create", "place", "--db", "data", "--key-file", "key", "--full")
        ok("backup", "prune", "place", "--key-file", "key", "--keep-last", 1)
        assert len(list(folder.glob("place/*.encrypted"))) == 1 and restored(storage) == content(db)


@pytest.mark.parametrize("size", [0, 1, 16383, 16384, 16385, 32768, 300_000])
def test_a_listing_has_the_plain_sizes(folder, size):
    storage, path = open_storage("place", key_file="key"), "20270101T000000000Z-00000001/file"
    storage.write(path, data := random.Random(size).randbytes(size), private=True)
    assert [stored[:2] for stored in storage.list()] == [(path, size)]
    assert b"".join(storage.read(path)) == data and storage.read_part(path, size // 2, 9) == data[size // 2 :][:9]


def test_a_part_of_a_file_needs_only_its_own_chunks(folder):
    class Counting(FolderStorage):
        downloaded = 0

        def read_part(self, path, offset, size):
            self.downloaded += size
            return super().read_part(path, offset, size)

    storage, path = open_storage(inner := Counting("place"), key_file="key"), "20270101T000000000Z-00000001/file"
    storage.write(path, data := random.Random(1).randbytes(1 << 20), private=True)
    assert storage.read_part(path, 500_000, 20_000) == data[500_000:520_000] and 0 < inner.downloaded < 50_000
    (stored,) = folder.glob("place/*/file")
    intact = stored.read_bytes()
    for wrong in (intact[:56] + intact[56 + 16_400 :], b"x" * 56 + intact[56:], intact[:505_000]):
        stored.write_bytes(wrong)
        with pytest.raises(nokv.Corruption):
            open_storage("place", key_file="key").read_part(path, 500_000, 20_000)


def test_of_two_founders_only_one_key_stays(folder):
    class Overtaken(FolderStorage):
        def write(self, path, data, *, private):
            if path.startswith("KEY-"):
                ok("backup", "create", "place", "--db", "data", "--key-file", "key")
            super().write(path, data, private=private)

    with nokv.open("data", read_only=True) as db, pytest.raises(Busy):
        create_from_database(db, open_storage(Overtaken("place"), key_file="key"))
    assert len(list(folder.glob("place/KEY-*"))) == 1 and verify(open_storage("place", key_file="key")).whole


def test_plain_rows_of_an_interrupted_backup_are_pointed_out(folder):
    ok("backup", "create", "secret", "--db", "data", "--key-file", "key")
    ok("backup", "create", "plain", "--db", "data")
    (backup,) = (folder / "plain").iterdir()
    (backup / "COMMITTED").unlink()
    moved = backup.rename(folder / "secret" / backup.name)
    assert f"{moved.name} without encryption" in call("backup", "list", "secret", "--key-file", "key").stderr
    for path in moved.iterdir():
        if path.name != "STARTED":
            path.unlink()
    assert not call("backup", "list", "secret", "--key-file", "key").stderr


def backup_of(release, *words):
    """Run `nokv backup` of an earlier release, and return its exit code."""
    program = environment_of(release) / "bin" / "nokv"
    return subprocess.run([program, "backup", *words], capture_output=True, text=True, check=False).returncode


@pytest.mark.long(ci=True)
def test_what_the_previous_release_does_with_the_new_repositories(folder, monkeypatch):
    old = partial(backup_of, PREVIOUS)
    monkeypatch.delenv("PYTHONPATH", raising=False)
    # It cannot read the ancestry, so it must neither choose nor remove a backup that has one.
    expected = follow_some_writes("plain")
    assert old("restore", "plain", "--workdir", "old") == old("prune", "plain", "--keep-last", "1") == 6
    assert restored("plain") == expected


@pytest.mark.long(ci=False)
def test_what_a_release_without_encryption_does_with_an_encrypted_repository(folder, monkeypatch):
    old = partial(backup_of, "0.8.0")
    monkeypatch.delenv("PYTHONPATH", raising=False)
    own_aws_settings(monkeypatch, folder)
    with stand_in() as bucket:
        for place in ("secret", bucket.url):
            expected = follow_some_writes(open_storage(place, key_file="key"))
            assert old("verify", place) and old("restore", place, "--workdir", "new")
            assert old("prune", place, "--keep-last", "1") and old("create", place, "--db", "data", "--must-exist")
            # Nothing in a bucket can stop its plain `create`, so the result is pointed out.
            is_refused = old("create", place, "--db", "data") != 0
            warning = call("backup", "verify", place, "--key-file", "key").stderr
            assert (is_refused, "without encryption" in warning) == (place == "secret", place != "secret")
            assert restored(open_storage(place, key_file="key")) == expected
    assert not any(SECRET in data for data in files(folder / "secret").values())
