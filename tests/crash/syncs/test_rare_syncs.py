"""The syncs that no scenario reaches, and that no other test needs."""

import importlib
import os
from types import SimpleNamespace

import pytest

import nokv
from nokv.engine.directory.cache_only import revoke_cache_only
from nokv.engine.directory.contents import CACHE_ONLY, CACHE_ONLY_MAGIC
from nokv.engine.directory.mode import PREPARING, ModeRecord, remove_mode, write_mode
from nokv.engine.keyversions import write_origin
from nokv.engine.shared.folder import Word
from nokv.engine.wal import Wal
from nokv.engine.wal.found import store_again
from nokv.env.files import MappedLogFile
from nokv.env.whole import replace_file
from tests.crash.forgetful import ForgetfulFiles
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CrashFiles
from tests.support.waiting import until


def server_module(name):
    """Import a module of the servers, or skip the test. The library's tests also run without the extras."""
    pytest.importorskip("google.protobuf")
    return importlib.import_module(name)


def records(files):
    return [payload for _, _, payload in Wal(files, "wal", 1024).replay({16})]


def test_a_sync_inside_a_sync_is_durable():
    """The first segment is freed unsynced, so the log would end in it if its name came back."""
    files, disks = CrashFiles(), []
    wal = Wal(files, "wal", 1024, ("engine",))
    wal.append_many([(16, bytes(600))] * 2)
    wal.retain("engine", None)

    def interrupt(_background):
        wal.append(16, b"nested")
        wal.sync()
        disks.append(files.crash_clone("drop"))
        return -1

    wal._sync_now = interrupt
    wal.sync()
    assert records(disks[0])[-1:] == [b"nested"]


def test_a_write_during_the_sync_of_an_interval_gets_the_next_one(tmp_path, monkeypatch):
    def sync_and_write(wal, **options):
        monkeypatch.undo()
        wal.sync(**options)
        db.put(b"during", b"value")

    with nokv.open(tmp_path) as db:
        monkeypatch.setattr(Wal, "sync", sync_and_write)
        db.put(b"before", b"value")
        until(lambda: b"during" in db and not db._wal.stats()["unsynced_records"], limit_s=20)


def test_the_cut_before_a_damaged_record_is_durable_before_records_follow():
    files = CrashFiles()
    position = Wal(files, "wal", 4096).append(16, b"damaged")
    segment = files.reopen_log("wal/0000000001.wal", 4096)
    segment.write(position.offset + 16, b"D")
    segment.sync()
    Wal(files, "wal", 4096, sync_found=False).append_many([(16, b"x" * 100)] * 20)
    for seed in range(20):
        assert set(records(files.crash_clone("random", seed=seed))) <= {b"x" * 100}


def test_storing_again_ignores_the_error_of_an_earlier_write():
    files = ForgetfulFiles()
    files.makedirs("wal")
    files.open_log("wal/file", 1024).write(0, b"record")
    files.sync_dir("wal")
    files.refuse()
    store_again(files, "wal/file", 1024, 6)
    assert files.crash_clone("drop").read_file("wal/file").startswith(b"record")


def test_on_a_full_disk_the_name_of_the_manifest_is_synced():
    files = ForgetfulFiles()
    nokv.open("db", files=files, executor=StepExecutor(inline=True)).close()
    manifest = files.read_file("db/MANIFEST-000001")
    files.remove("db/MANIFEST-000001")
    files.sync_dir("db")
    files.create("db/MANIFEST-000001").write(manifest)  # as in a copy that was not synced
    files.full = True
    with nokv.open("db", files=files, executor=StepExecutor(inline=True)) as db:
        db.put(b"key", b"value", sync=True)
    with nokv.open("db", files=files.crash_clone("drop"), read_only=True) as db:
        assert db[b"key"] == b"value"


def test_a_received_table_is_synced_before_its_ingest(monkeypatch):
    """The ingest runs on the store's event loop, so it must not wait for the disk once for each table."""
    files, snapshot = CrashFiles(), server_module("nokv.cluster.raftstore.topology.snapshots")
    with nokv.open("sender", files=files, executor=StepExecutor(inline=True)) as db:
        db.put(b"key", b"value")
        (table,) = db.export_sst("export", [("plain", None, None)])
    files.makedirs("staging")
    storage = SimpleNamespace(db=None, files=files, raftlog=SimpleNamespace(syncs=0))
    staging = snapshot.Staging(SimpleNamespace(files=[table]), "staging", storage, None, None)
    staging.write(table.name, files.read_file(f"export/{table.name}"))
    staging._incoming.close()
    tables = staging._open_tables()
    with nokv.open("db", files=files, executor=StepExecutor(inline=True)) as db, monkeypatch.context() as patch:
        patch.setattr(files, "sync_file", lambda path: pytest.fail(f"{path} was synced again"))
        db.ingest_sst([tables])
        disk = files.crash_clone("drop")
    with nokv.open("db", files=disk, read_only=True) as db:
        assert db[b"key"] == b"value"


def test_the_checkpoints_of_a_discarded_log_stay_aside():
    files, name = CrashFiles(), f"checkpoint-{1:020d}.ckpt"
    checkpoints = server_module("nokv.cluster.metaroot.checkpoints").CheckpointFiles("root", files)
    replace_file(f"root/{name}", b"old", files)
    checkpoints.set_aside()
    assert files.crash_clone("drop").listdir("root") == [f"{name}.old"]


def test_a_member_that_leaves_its_cluster_forgets_its_identity_first(monkeypatch):
    files, disks = CrashFiles(), []
    module = server_module("nokv.gateways.etcd.member.directory")
    directory = module.Directory("member", 1, files, StepExecutor(inline=True), {})
    path = f"member/{module.MEMBER_FILE}"
    files.makedirs(os.path.dirname(path))
    replace_file(path, b"identity", files)
    monkeypatch.setattr(directory, "write", lambda: disks.append(files.crash_clone("drop")))
    directory.leave_cluster(1)
    directory.db.close()
    assert not disks[0].exists(path)


def test_the_torn_record_of_a_dead_writer_is_erased_durably(tmp_path, monkeypatch):
    synced = []
    with nokv.open(tmp_path, shared=True, durability="process") as db:
        db.put(b"before", b"value")
        end = db._page[Word.END]
        db._writer.file.write(end + 16, b"torn" * 100)
        db._page[Word.PENDING] = end + 416
        monkeypatch.setattr(MappedLogFile, "sync", lambda file: synced.append(bytes(file.map)[end : end + 416]))
        db.put(b"after", b"value")
        monkeypatch.undo()
    assert synced == [bytes(416)]


STEPS = {
    "link_tables": lambda db, _: db._link_tables("db/linked"),
    "export_seed": lambda db, files: server_module("nokv.admin.promotion.seed").export_seed(db, "db", 1, 101, files),
    "remove_mode": lambda _, files: remove_mode("db", files),
    "write_origin": lambda _, files: write_origin(files, "db", 1),
}


@pytest.mark.parametrize("step", STEPS)
def test_a_step_is_durable_before_the_next(step):
    """A later step syncs the same directory, but the disk may store the names of both in any order."""
    files = CrashFiles()
    with nokv.open("db", files=files, executor=StepExecutor(inline=True)) as db:
        db.put(b"key", b"value")
        db.flush()
        write_mode("db", ModeRecord(PREPARING, 1, 1, 101), files)
        STEPS[step](db, files)
        for folder in filter(files.exists, ("db", "db/linked")):
            assert files.crash_clone("drop").listdir(folder) == files.listdir(folder)


def test_the_record_of_a_cache_is_gone_for_good_before_another_writer_begins():
    files = CrashFiles()
    files.makedirs("db")
    replace_file(f"db/{CACHE_ONLY}", CACHE_ONLY_MAGIC, files)
    assert files.crash_clone("drop").exists(f"db/{CACHE_ONLY}")
    revoke_cache_only(files, "db")
    assert not files.crash_clone("drop").exists(f"db/{CACHE_ONLY}")
