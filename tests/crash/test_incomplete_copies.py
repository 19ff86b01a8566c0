"""A copy of a closed directory that lacks the end of its log is refused, and does not show older values."""

import random
import shutil

import pytest

import nokv
from nokv.engine.wal import ReadOnlyWal, Wal
from nokv.engine.wal.end import END_NAME, NO_END, decode_end, encode_end, read_end
from nokv.env.files import OsFiles

KINDS = {"plain": {}, "shared": {"shared": True}, "store": {"wal_retainers": ("raft",)}}


def last_segment(path):
    return max(path.glob("wal/*.wal"))


def assert_refused(path, options):
    assert not nokv.check(path).healthy
    for arguments in (options, {"read_only": True}):
        with pytest.raises(nokv.Corruption):
            nokv.open(path, **arguments)


@pytest.mark.sample(3)
@pytest.mark.parametrize("damage", ["missing", "empty", "zeros"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_copy_without_the_last_segment_is_refused(tmp_path, kind, damage):
    for run in range(3):
        with nokv.open(tmp_path, **KINDS[kind]) as db:
            db.put(b"key", bytes([run]) * 100_000)
    segment = last_segment(tmp_path)
    if damage == "missing":
        segment.unlink()
    else:
        segment.write_bytes(bytes(segment.stat().st_size if damage == "zeros" else 0))
    assert_refused(tmp_path, KINDS[kind])


@pytest.mark.parametrize("kind", KINDS)
def test_a_mirror_whose_last_segment_was_not_updated_is_refused_until_a_repair(tmp_path, kind):
    with nokv.open(tmp_path, **KINDS[kind]) as db:
        db.put(b"key", b"old")
    old = last_segment(tmp_path).read_bytes()
    with nokv.open(tmp_path, **KINDS[kind]) as db:
        db.put(b"key", b"new")
    last_segment(tmp_path).write_bytes(old)
    assert_refused(tmp_path, KINDS[kind])
    assert nokv.repair(tmp_path).lost_elsewhere
    with nokv.open(tmp_path, **KINDS[kind]) as db:
        assert db[b"key"] == b"old"


def test_after_older_files_are_put_back_the_error_names_the_file_to_remove(tmp_path):
    with nokv.open(path := tmp_path / "db") as db:
        db.put(b"key", b"old")
    shutil.copytree(path, tmp_path / "committed", ignore=shutil.ignore_patterns(END_NAME))
    with nokv.open(path) as db:
        db.put(b"key", b"new")
    shutil.copytree(tmp_path / "committed", path, dirs_exist_ok=True)
    with pytest.raises(nokv.Corruption, match="incomplete copy, or older files") as caught:
        nokv.open(path)
    assert f"remove {path}/wal/{END_NAME};" in caught.value.hint
    (path / "wal" / END_NAME).unlink()
    with nokv.open(path) as db:
        assert db[b"key"] == b"old"


def test_a_log_without_an_engine_records_its_end(tmp_path):
    wal = Wal(OsFiles(), f"{tmp_path}/wal", 1024, ("raft",))
    wal.append_many([(16, bytes(600))] * 3)
    wal.close()
    last_segment(tmp_path).unlink()
    for opener in (Wal, ReadOnlyWal):
        with pytest.raises(nokv.Corruption, match="incomplete"):
            opener(OsFiles(), f"{tmp_path}/wal")


def test_a_new_database_ignores_the_end_of_a_removed_one(tmp_path):
    with nokv.open(tmp_path / "old") as db:
        db.put(b"key", bytes(1000))
    (tmp_path / "new/wal").mkdir(parents=True)
    shutil.copy(tmp_path / "old/wal" / END_NAME, tmp_path / "new/wal")
    nokv.open(tmp_path / "new").close()
    assert nokv.check(tmp_path / "new").healthy


def test_a_users_file_of_that_name_stays(tmp_path):
    with nokv.open(tmp_path) as db:
        (tmp_path / "wal" / END_NAME).write_text("mine")
        db.put(b"key", b"value")
    assert (tmp_path / "wal" / END_NAME).read_text() == "mine"
    assert read_end(OsFiles(), f"{tmp_path}/wal") == NO_END


def test_fuzzed_records_name_no_end():
    rng = random.Random(0)
    for _ in range(500):
        end = rng.getrandbits(64), rng.getrandbits(64)
        data = encode_end(end)
        start = rng.randrange(len(data) + 1)
        damaged = data[:start] + rng.randbytes(rng.randrange(4)) + data[start + rng.choice((0, 1, 2, 3, 32)) :]
        assert decode_end(damaged) == (end if damaged == data else NO_END)
