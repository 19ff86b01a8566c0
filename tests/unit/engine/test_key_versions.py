"""`get_versioned`, `expect` and `ttl` of a directory, across compactions, reopenings and processes' handles."""

import shutil
import threading

import pytest

import nokv
from nokv.backup.create import create_from_database
from nokv.backup.restore import restore
from nokv.env.files import OsFiles
from tests.support.fakes.clock import FakeClock


@pytest.mark.parametrize("shared", [False, True])
def test_a_version_survives_compaction_and_never_matches_a_later_life(tmp_path, shared):
    with nokv.open(tmp_path, shared=shared) as db:
        db.put_many({b"old": b"same", b"kept": b"same"})
        db.compact()
        db.put(b"recent", b"same")
        db.put(b"last", b"same")
        versions = {key: db.get_versioned(key)[1] for key in db}
        versions[b"new"] = db.put(b"new", b"same", expect=0)
        versions[b"lock"] = db.put(b"lock", b"same", expect=0)
        for key in (b"old", b"lock"):
            db.delete(key)
            db.put(key, b"same")
        db.compact()
        assert list(db.families()) == ["plain"]
    with nokv.open(tmp_path, shared=shared) as db:
        for key, version in versions.items():
            if key in (b"old", b"lock"):
                with pytest.raises(nokv.Conflict) as caught:
                    db.delete(key, expect=version)
                assert caught.value.version == db.get_versioned(key)[1] > version
            else:
                assert db.put(key, b"next", expect=version) == db.get_versioned(key)[1] > version
        db.check()


@pytest.mark.parametrize("shared", [False, True])
def test_compare_and_set_loses_no_update(tmp_path, shared):
    def add(family):
        for _ in range(25):
            while True:
                value, version = family.get_versioned(b"n")
                try:
                    family.put(b"n", (value or b"") + b".", expect=version)
                    break
                except nokv.Conflict:
                    continue

    with nokv.open(tmp_path, shared=shared) as db:
        family = db.family("counts", create=True)
        threads = [threading.Thread(target=add, args=(family,)) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert len(family[b"n"]) == 100


def test_remaining_time_to_live(tmp_path):
    clock = FakeClock()
    with nokv.open(tmp_path, clock=clock) as db:
        db.put_many({b"a": b"", b"b": b""}, ttl_ms=5000)
        db.setdefault(b"c", b"", ttl_ms=7000)
        db.put(b"b", b"")
        lock = db.put(b"lock", b"A", expect=0, ttl_ms=1000)
        clock.advance_ms(2000)
        assert [db.ttl(key) for key in (b"a", b"b", b"c")] == [3000, None, 5000]
        with pytest.raises(nokv.NotFound):
            db.ttl(b"lock")
        db.put(b"lock", b"B", expect=0)
        with pytest.raises(nokv.Conflict):
            db.delete(b"lock", expect=lock)


@pytest.mark.sample(1)
@pytest.mark.parametrize("used_before", [True, False])
def test_no_version_comes_back_after_a_restore(tmp_path, used_before):
    def take_lock(path):
        with nokv.open(path, shared=path.name == "second") as db:
            assert not db.family("new", create=True).count()  # it must not get the id of the marker's family
            return db.get_versioned(b"page")[1], db.put(b"lock", b"", expect=0)

    with nokv.open(tmp_path / "data") as db:
        db.put(b"page", b"", expect=0 if used_before else None)
        create_from_database(db, tmp_path / "backups")
    seen = take_lock(tmp_path / "data")
    for name in ("first", "second"):
        restore(tmp_path / "backups", tmp_path / name)
        seen += take_lock(tmp_path / name)
    assert list(seen) == sorted(set(seen))


@pytest.mark.parametrize("in_place", [False, True])
def test_a_restore_that_crashes_leaves_no_database_with_old_versions(tmp_path, monkeypatch, in_place):
    with nokv.open(tmp_path / "data") as db:
        db.put(b"lock", b"", expect=0)
        create_from_database(db, tmp_path / "backups")
        returned = db.put(b"lock", b"", expect=db.get_versioned(b"lock")[1])
    target, crashed, rename = tmp_path / "restored", [], OsFiles.rename

    def rename_and_copy(files, source, destination):
        rename(files, source, destination)
        if (target / "CURRENT").exists():
            crashed.append(shutil.copytree(target, tmp_path / f"crashed-{len(crashed)}"))

    if in_place:
        target.mkdir()
    with monkeypatch.context() as patch:
        patch.setattr(OsFiles, "rename", rename_and_copy)
        restore(tmp_path / "backups", target)
    with nokv.open(crashed[0]) as db:
        assert db.get_versioned(b"lock")[1] > returned
    assert nokv.destroy(target) == ()


def test_no_version_comes_back_after_a_repair_has_lost_writes(tmp_path):
    with nokv.open(tmp_path) as db:
        db.put(b"page", b"", expect=0)
        db.flush()
        lost = db.put(b"lock", b"A", expect=0)
    shutil.rmtree(tmp_path / "wal")
    nokv.repair(tmp_path)
    with nokv.open(tmp_path) as db:
        assert db.put(b"lock", b"B", expect=0) > lost
