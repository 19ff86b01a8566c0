"""Power loss after files were copied in without a sync. Everything that was acknowledged must survive."""

import pytest

import nokv
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CrashFiles, CrashMode


def opened(files: CrashFiles, path: str, **more: object) -> nokv.DB:
    return nokv.open(path, files=files, executor=StepExecutor(), durability="sync", **more)


def copy(files: CrashFiles, source: str, target: str) -> None:
    """Copy a file without syncing it, as `cp` does."""
    file = files.create(target)
    file.write(files.read_file(source))
    file.close()


@pytest.mark.parametrize("mode", ["drop", "names", "random"])
def test_unsynced_tables_are_taken_in(mode: CrashMode) -> None:
    files = CrashFiles()
    with opened(files, "source") as source:
        for number in range(100):
            source.put(b"k%03d" % number, b"v" * 100)
        tables = source.export_sst("exported")
    files.makedirs("copied")
    for table in tables:
        copy(files, f"exported/{table.name}", f"copied/{table.name}")
    with opened(files, "data") as db:
        db.put(b"before", b"1")
        db.ingest_sst([f"copied/{table.name}" for table in tables])
        db.put(b"after", b"1")
        after = files.crash_clone(mode)
    with opened(after, "data") as db:
        assert (db.get(b"before"), db.get(b"after"), len(db)) == (b"1", b"1", 102)
        assert not db.verify().damaged
