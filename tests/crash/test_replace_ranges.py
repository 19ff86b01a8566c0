"""A store replaces or clears a region's ranges by whole tables. A crash at any file operation leaves no mixture."""

import contextlib
import itertools
import random

import pytest

import nokv
from nokv.engine import server_api
from nokv.engine.sst.external import open_linked
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CRASH_MODES, CrashFiles, CrashPoint

RANGES = [("plain", b"020", b"180"), ("write", b"020", None)]
OPTIONS = {"table_bytes": 2048, "wal_retainers": ("raft",), "wal_segment_bytes": 64 << 10}


def fill(db, seed: int, step: int) -> None:
    rng = random.Random(seed)
    for name, _, _ in RANGES:
        db.family(name, create=True).put_many((b"%03d" % number, rng.randbytes(60)) for number in range(0, 200, step))


def contents(db) -> dict[tuple[str, bytes], bytes]:
    found = {(name, key): value for name, _, _ in RANGES for key, value in db.family(name).scan()}
    for (name, _, _), number in itertools.product(RANGES, range(200)):
        assert db.family(name).get(b"%03d" % number) == found.get((name, b"%03d" % number))
    return found


def prepared(*, linked: bool = False):
    """Return a disk with a directory and the tables of a snapshot, the snapshot's rows, and the other rows."""
    files = CrashFiles()
    with nokv.open("leader", files=files, executor=StepExecutor(), **OPTIONS) as db:
        fill(db, 1, 2 if linked else 7)
        if linked:
            db.compact()
            with db.snapshot() as view:
                tables = server_api.export_linked(db, "out", RANGES, view)
            assert any(file.linked for file in tables)
        else:
            tables = [f"out/{file.name}" for file in db.export_sst("out", RANGES)]
        new = {(name, key): value for name, *bounds in RANGES for key, value in db.family(name).scan(*bounds)}
    with nokv.open("db", files=files, executor=StepExecutor(), **OPTIONS) as db:
        fill(db, 2, 1)
        db.compact()
        inside = {(name, key) for name, *bounds in RANGES for key, _ in db.family(name).scan(*bounds)}
        others = {place: value for place, value in contents(db).items() if place not in inside}
    files.sync_dir(".")
    return files, tables, new, others


def renumbered(files, exported):
    """Return the groups for the ingest of a linking export."""
    linked = [open_linked(files, f"out/{file.name}", file.crc32c, renumber=True) for file in exported if file.linked]
    return [linked, [f"out/{file.name}" for file in exported if not file.linked]]


def test_the_covered_tables_go_unread_when_no_snapshot_needs_them() -> None:
    (files, tables, new, others), executor = prepared(), StepExecutor()
    with nokv.open("db", files=files, executor=executor, **OPTIONS) as db:
        old, size = contents(db), db.table_bytes()
        with db.snapshot() as earlier:
            server_api.replace_ranges(db, RANGES, [tables])
            executor.drain()
            assert contents(earlier) == old and contents(db) == others | new
        server_api.clear_ranges(db, RANGES)
        executor.drain()
        assert contents(db) == others and not db.verify().damaged
        assert db.table_bytes() < size / 2 and not db._versions.compacted_bytes_read


def test_many_snapshots_in_a_row_stall_no_writer() -> None:
    files, tables, new, others = prepared()
    with nokv.open("db", files=files, executor=StepExecutor(), **OPTIONS) as db, db.snapshot():
        for _ in range(15):
            server_api.prepare_ingest(db, len(tables))
            db.put(b"100", b"replaced")
            server_api.replace_ranges(db, RANGES, [tables])
        assert contents(db) == others | new and not db._writable().writer.waits


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("steps", [("clear", "replace"), ("replace",), ("replace", "linked"), ("clear",)], ids="-".join)
def test_a_crash_leaves_the_state_before_or_after_a_step(steps: tuple[str, ...]) -> None:
    disk, tables, new, others = prepared(linked="linked" in steps)
    for operation in itertools.count(1):
        files, executor = disk.crash_clone(), StepExecutor()
        db = nokv.open("db", files=files, executor=executor, **OPTIONS)
        allowed = [contents(db)]
        files.crash_at = files.operation_count + operation
        with contextlib.suppress(CrashPoint):
            if "clear" in steps:
                allowed.append(others)
                server_api.clear_ranges(db, RANGES)
            if "replace" in steps:
                allowed.append(others | new)
                server_api.replace_ranges(db, RANGES, renumbered(files, tables) if "linked" in steps else [tables])
                del allowed[:-1]
            executor.drain()
            del allowed[:-1]
        for mode in CRASH_MODES:
            with nokv.open(
                "db", files=files.crash_clone(mode, seed=operation), executor=StepExecutor(), **OPTIONS
            ) as found:
                assert contents(found) in allowed, (operation, mode)
        crashed = files.crashed
        with contextlib.suppress(CrashPoint):
            db.close()
        if not crashed:
            break
    assert operation > 10
