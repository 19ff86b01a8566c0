"""Recovers a store from its directory: first the manifest, then the writes that are only in the log."""

from __future__ import annotations

from nokv._ext.base.arena import ARENA_CHUNK_BYTES, ArenaPool
from nokv._ext.base.prefault import Prefaulter
from nokv._ext.db.apply import WritableStore
from nokv._ext.memtable.memtable import MemTable
from nokv._ext.read.view import View
from nokv._ext.wal.segment import SegmentReader
from nokv.engine.directory.checks import STAGE, STAGE_MARK, absent_hint
from nokv.engine.directory.contents import WAL_DIRECTORY, refuse_foreign_files, refuse_other_store
from nokv.engine.events import INFO, report
from nokv.engine.options import DURABILITY_SYNC, EngineOptions
from nokv.engine.tree.versions import VersionSet
from nokv.engine.wal import Wal
from nokv.env.ports import Files
from nokv.errors import NotFound, PreconditionFailed

__all__ = ["ENGINE", "check_new", "recover"]

ENGINE = "engine"  # the engine's name among the log's retainers


def recover(
    store: WritableStore,
    versions: VersionSet,
    files: Files,
    options: EngineOptions,
    arena: ArenaPool,
    prefaulter: Prefaulter | None,
    log_type: type[Wal],
) -> Wal:
    """Load `store` and `versions` from the directory, or create a new database. Return the log, open for appends."""
    fresh = not files.exists(f"{versions.path}/CURRENT")
    if not fresh:
        versions.recover(create=False)
    log_number = versions.log_number
    flushed = versions.last_sequence  # everything up to here is in tables
    mem = MemTable(1, pool=arena)
    store._view = View(mem, (), versions.current)
    store.sequence = flushed
    store._expiring = versions.expiring
    store._family_count = max(versions.families.values(), default=0) + 1

    def replay(reader: SegmentReader, stop: int, path: str) -> None:
        if reader.number < log_number:
            reader.skip_valid(stop)
        else:
            # Page faults would take half of the replay. A segment that has not been filled ends in a hole.
            arena.reserve(min(stop, files.data_end(path)) if stop >= ARENA_CHUNK_BYTES else 0)
            store._replay_segment(reader, stop, flushed, path)

    # With "sync", reads must not show what a power loss could take back. Other users of the log, such as Raft, also
    # assume that the records they find are synced.
    sync_found = store._durability == DURABILITY_SYNC or bool(options.wal_retainers)
    wal = log_type(
        files,
        f"{versions.path}/{WAL_DIRECTORY}",
        options.wal_segment_bytes,
        (ENGINE, *options.wal_retainers),
        create=fresh,
        walk=replay,
        first_needed=log_number,
        sync_found=sync_found,
        prefaulter=prefaulter,
        companion=versions,
    )
    store._wal = wal
    versions.with_room = wal.reserve.spend
    arena.trim()
    if not fresh:
        wal.check_beginning(log_number)
        versions.remove_leftovers()
    segments = wal.segments()
    mem.first_segment = _first_segment(segments, log_number)
    if segments[0] < log_number:
        versions.make_durable()  # before the segments that it does not need are removed
    wal.retain(ENGINE, mem.first_segment)
    if fresh:  # after the log, as a manifest without a log means that the log was lost
        versions.recover()
        store._view = View(mem, (), versions.current)
    if sync_found and not wal.settled:
        wal.sync()
    if store.sequence > flushed:
        report(INFO, versions.path, f"recovered {store.sequence - flushed} writes from the write-ahead log")
    return wal


def _first_segment(segments: list[int], log_number: int) -> int:
    """Return the oldest segment that may hold a record of the memtable."""
    first = max(log_number, segments[0])
    if first in segments:
        return first
    # A power loss removed this segment. The log ended before it, and continued in a later one.
    return max(number for number in segments if number < log_number)


def check_new(files: Files, path: str, create: bool, read_only: bool) -> None:
    """Check a directory without CURRENT. Raise if it has files of a database or another store, or `create` is false.

    `read_only` only selects the hint of the error.
    """
    refuse_other_store(files, path)  # before a lock file or a log is created among its files
    if files.exists(f"{path}/{STAGE}/{STAGE_MARK}"):
        hint = "wait for that command, or run it again if it was interrupted"
        raise PreconditionFailed(f"{path} holds an unfinished restore or collapse", hint=hint)
    try:
        VersionSet(path, files, read_only=True).recover(create=False)  # Corruption if only CURRENT is gone
    except NotFound:
        if not create:
            raise NotFound(f"{path} holds no database", hint=absent_hint(read_only)) from None
        refuse_foreign_files(files, path)
