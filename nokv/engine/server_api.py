"""The operations of a database that servers, tools and the asyncio handles need, and applications do not.

A store or an etcd member keeps its state machine in a `DB`, and its Raft log in the write-ahead log of that database.
Entries are applied without being logged a second time, so a flush is what makes them durable. A store also moves whole
key ranges between directories. These functions are the engine's interface for that work. They are not methods, because
`nokv.DB` is public and they are not: they may change in any release.

Except for `new_batch` and `now_ms`, the database must not have been opened with `shared=True`. The functions that
change it raise ReadOnly and Closed as its methods do. Any thread may call them, but those that flush wait for the disk,
and do not belong on an event loop.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial

from nokv._ext.base.batch import WriteBatch
from nokv.api.hidden import RECORDS_FAMILY, declaration_key
from nokv.engine.db import DB
from nokv.engine.directory.checks import typed_os_errors
from nokv.engine.handles import Snapshot
from nokv.engine.keyversions import VERSIONS_FAMILY
from nokv.engine.sst.external import CheckedTable, ExportedFile
from nokv.engine.tree import ingest, size_estimates
from nokv.engine.tree.ingest import FamilyRanges
from nokv.engine.tree.verify import VerifyReport, verify
from nokv.engine.wal import Wal


def new_batch(db: DB) -> WriteBatch:
    """Return an empty batch that knows the database's families by name, and takes expiry times from its clock."""
    return db._new_batch()


def now_ms(db: DB) -> int:
    """Return the Unix time in milliseconds on the clock by which this database's values expire."""
    return db._now_ms()


# -- the log and durability -------------------------------------------------------------------------------------------
def wal_of(db: DB) -> Wal:
    """Return the database's log. A caller that appends to it must be among the `wal_retainers` of the open."""
    return db._wal


def write_failure(db: DB) -> str | None:
    """Return the reason why the database refuses all writes, or None if it does not."""
    return db._access.refusal or db._wal.failure


def flushed_get(db: DB, family: int | str, key: bytes) -> bytes | None:
    """Return the value that `key` has in the tables alone. A crash keeps that one, even if its write was not logged."""
    return db._flushed_get(family, key)


def call_after_flush(db: DB, callback: Callable[[], None]) -> None:
    """Register `callback()` to run on the thread that finishes a flush, after its manifest edit is durable."""
    db._call_after_flush(callback)


# -- settings ---------------------------------------------------------------------------------------------------------
def enable_cleanup(db: DB) -> None:
    """Let a directory with `wal_retainers` flush and compact for its waste, as all others do.

    That is off after the open, because tools open such directories too. A server's writes wait for syncs, so from now
    on the compactions also leave the disk free at intervals (background/cooldown.py)."""
    background = db._writable()
    background.reclaimer.enabled = background.timers.can_wait
    background.reclaimer.start(db)
    background.compactor.leave_disk_to_log()


def may_expire(db: DB) -> bool:
    """Return False if no value of the database has a time to live. The database may be shared."""
    return db._expiring


def expired_ms(db: DB) -> int:
    """Return a time such that the values that had expired by then are absent for all readers, or 0."""
    return db._expired_ms()


def outline(db: DB, ranges: FamilyRanges, pieces: int = 1, *, quick: bool = False) -> list[size_estimates.Piece]:
    """Estimate the size and key distribution of the tables in these ranges, in about `pieces` for each table.

    Only tables that refer to value files may be read, and with `quick` only small ones."""
    return db._outline(ranges, pieces, quick=quick)


def unflushed_size(db: DB, family: str, start: bytes | None, end: bytes | None) -> tuple[int, int]:
    """Estimate the number of keys and the bytes that the memtables have in this range. `outline` leaves those out."""
    view = db._view
    low, high = size_estimates.engine_bounds(db._versions.families[family], start, end)
    estimates = [mem.estimate(low, high) for mem in (view.mem, *view.immutables)]
    return sum(keys for keys, _ in estimates), sum(size for _, size in estimates)


def has_entries(db: DB, ranges: FamilyRanges) -> bool:
    """Return True if these ranges have a value, a range delete, or a delete in a table.

    Linked tables are refused there."""
    view = db._view
    unflushed = [deletes for mem in (view.mem, *view.immutables) for deletes in mem.ranges()]
    if ingest.has_entries(db._versions, unflushed, ranges):
        return True
    return any(list(db.family(name).scan(start, end, values=False, limit=1)) for name, start, end in ranges)


def has_key_versions(db: DB) -> bool:
    """Return True if the database records the versions of its keys, in a family that `DB.families` does not list."""
    return VERSIONS_FAMILY in db._versions.families


# -- long work that reports its progress ------------------------------------------------------------------------------
def compact_reporting(db: DB, progress: Callable[[int, int], None]) -> None:
    """Like `DB.compact`, but call `progress(done_bytes, total_bytes)` after each compaction."""
    db._compact_reporting(progress)


def verify_reporting(db: DB, progress: Callable[[int, int], None]) -> VerifyReport:
    """Like `DB.verify`, but call `progress(done_bytes, total_bytes)` while the files are read."""
    with typed_os_errors(db.path, "read"):
        return verify(db._versions, progress)


# -- moving key ranges ------------------------------------------------------------------------------------------------
def export_linked(db: DB, directory: str, ranges: FamilyRanges, snapshot: Snapshot) -> list[ExportedFile]:
    """Like `DB.export_sst`, but hard-link the tables that can travel as they are, and write only the other data.

    The receiver opens the linked tables with `open_linked`, and ingests them in a group before the written ones."""
    db.flush()
    with typed_os_errors(directory, "exported to"):
        version = db._view.version
        return ingest.export_tables(db._versions, directory, ranges, snapshot.sequence, version=version, link=True)


def prepare_ingest(db: DB, tables: int) -> None:
    """Compact and flush on this thread, so that an ingest of this many tables is quick and stalls no writer."""
    db._writable().writer.room_for_tables(db, tables)
    db.flush()


def replace_ranges(db: DB, ranges: FamilyRanges, groups: Sequence[Sequence[str | CheckedTable]]) -> None:
    """Like `DB.ingest_sst`, and delete the older contents of `ranges` in the same atomic step."""
    # The empty first group gives the deletes a sequence below those of the tables.
    db._access.undisturbed(partial(db._ingest_clearing, [[], *groups], ranges))


def clear_ranges(db: DB, ranges: FamilyRanges) -> None:
    """Delete the contents of these ranges without logging that, and start the flush that frees their tables."""
    batch = db._new_batch()
    for name, start, end in ranges:
        if has_entries(db, [(name, start, end)]):  # a needless range delete would keep linked tables out
            batch.delete_range(start or b"", end, db.family(name))
    if len(batch):
        db.write(batch, log=False)
        db._writable().writer.flush_soon(db)


def declared_families(db: DB, families: Iterable[str]) -> list[str]:
    """Return those of `families` that have a declaration."""
    if RECORDS_FAMILY not in db._stored_families():
        return []
    hidden = db.family(RECORDS_FAMILY)
    return [name for name in families if hidden.get(declaration_key(name)) is not None]
