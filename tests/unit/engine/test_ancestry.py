"""The stretches of writing that a directory records."""

import os
import shutil
import subprocess
import sys

import pytest

import nokv
from nokv.backup.create import create_from_open_directory
from nokv.engine.directory.ancestry import clipped, read_stretches
from nokv.engine.directory.contents import ANCESTRY_FILE
from nokv.engine.wal.recovery import WITNESS_NAME
from nokv.env.files import OsFiles


def stretches(path):
    with nokv.open(path, read_only=True) as db:
        return clipped(read_stretches(OsFiles(), str(path), db.sequence), db.sequence)


def ranges(path):
    return [(stretch.start, stretch.end) for stretch in stretches(path)]


def write(path, count, **options):
    with nokv.open(path, **options) as db:
        for _ in range(count):
            db.put(b"key", b"value")


def crash(path, shared=False):
    program = f"import nokv, os, sys; db = nokv.open(sys.argv[1], shared={shared}); db.put(b'a', b'1'); os._exit(0)"
    subprocess.run([sys.executable, "-c", program, path], check=True)


@pytest.fixture
def synced(monkeypatch):
    """The names of the files and folders that are synced by their path."""
    names = []

    def recording(real):
        return lambda files, path: (names.append(os.path.basename(path)), real(files, path))[1]

    for method in ("sync_file", "sync_dir"):
        monkeypatch.setattr(OsFiles, method, recording(getattr(OsFiles, method)))
    return names


@pytest.mark.parametrize("shared", [False, True])
def test_each_run_with_writes_is_a_stretch(tmp_path, shared):
    write(tmp_path, 2, shared=shared)
    before = (tmp_path / ANCESTRY_FILE).read_bytes()
    write(tmp_path, 0, shared=shared)
    assert (tmp_path / ANCESTRY_FILE).read_bytes() == before
    crash(tmp_path, shared)
    with nokv.open(tmp_path, shared=shared) as db:
        db.put(b"key", b"value")
        if shared:
            write(tmp_path, 1, shared=True)
        else:
            db.put_many({b"key": b"unlogged"}, bulk=True, atomic=False)
            db.flush()
        *ended, running = stretches(tmp_path)
        assert all(stretch.written_ms for stretch in ended) and not running.written_ms
    assert ranges(tmp_path) == [(0, 2), (2, 3), (3, 5)]
    assert len({stretch.id for stretch in stretches(tmp_path)}) == 3


def test_the_list_is_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr("nokv.engine.directory.ancestry.STRETCHES_MAX", 8)
    for count in range(1, 30):
        write(tmp_path, 1)
        found = ranges(tmp_path)
        assert (
            min(count, 6) <= len(found) <= 9 and found == [(end - 1, end) for end in range(1, count + 1)][-len(found) :]
        )


def test_an_unfinished_stretch_claims_nothing_without_its_witness(tmp_path):
    write(tmp_path, 1)
    crash(tmp_path)
    (tmp_path / "wal" / WITNESS_NAME).unlink()
    assert ranges(tmp_path) == [(0, 1)]
    write(tmp_path, 1)
    assert ranges(tmp_path) == [(0, 1), (2, 3)]


def test_a_copy_by_hard_links_keeps_its_list(tmp_path):
    write(tmp_path / "a", 1)
    shutil.copytree(tmp_path / "a", tmp_path / "b", copy_function=os.link)
    before = (tmp_path / "b" / ANCESTRY_FILE).read_bytes()
    write(tmp_path / "a", 1)
    assert (tmp_path / "b" / ANCESTRY_FILE).read_bytes() == before and ranges(tmp_path / "a") == [(0, 1), (1, 2)]


def test_damage_costs_only_the_records_that_it_hits(tmp_path):
    for _ in range(3):
        write(tmp_path, 1)
    data = bytearray((tmp_path / ANCESTRY_FILE).read_bytes())
    data[20] ^= 1
    (tmp_path / ANCESTRY_FILE).write_bytes(data[:-3])
    write(tmp_path, 1)
    assert ranges(tmp_path) == [(1, 2), (3, 4)]


@pytest.mark.parametrize("content", [b"my notes", b"NoKV ancestry 2\n"])
def test_another_file_of_that_name_stays(tmp_path, content):
    (tmp_path / ANCESTRY_FILE).write_bytes(content)
    write(tmp_path, 1)
    assert (tmp_path / ANCESTRY_FILE).read_bytes() == content and ranges(tmp_path) == []


def test_only_an_open_after_a_crash_syncs_the_list(tmp_path, synced):
    write(tmp_path, 1)
    write(tmp_path, 1)
    assert ANCESTRY_FILE not in synced
    crash(tmp_path)
    write(tmp_path, 1)
    assert synced.count(ANCESTRY_FILE) == 1


def test_a_backup_syncs_what_it_stores(tmp_path, synced):
    with nokv.open(tmp_path / "data", durability="process") as db:
        db.put(b"key", b"value")
        synced.clear()
        create_from_open_directory(tmp_path / "data", tmp_path / "place")
        assert {ANCESTRY_FILE, "data", "wal", *(path.name for path in tmp_path.glob("data/wal/*.wal"))} <= set(synced)
