"""Recovers a store from its directory: first the manifest, then the writes that are only in the log.

The order of the steps in `recover` matters, because a crash may come between any two. No table is removed before the
log has been checked against the manifest, and a new database gets its log before its manifest.

A *retainer* is a user of the write-ahead log, such as the engine or Raft, that names the oldest segment it still
needs. The log frees the segments that no retainer needs.
"""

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
    """Load `store` and `versions` from the directory, or create a new database. Return the log, open for appends.

    `arena` supplies the memtable's memory, and `prefaulter` touches the log's pages ahead of the appends. `log_type`
    is `Wal`, or the subclass that a shared directory uses."""
    # 1. Read the manifest. A new database has none until step 6.
    fresh = not files.exists(f"{versions.path}/CURRENT")
    if not fresh:
        versions.recover(create=False)
    log_number = versions.log_number  # the oldest segment that may have writes which are not in tables
    flushed = versions.last_sequence  # everything up to here is in tables

    # 2. Give the store the tables, and an empty memtable for the replay. The 1 is the seed of its skiplist.
    mem = MemTable(1, pool=arena)
    store._view = View(mem, (), versions.current)
    store.sequence = flushed
    store._expiring = versions.expiring
    store._family_count = max(versions.families.values(), default=0) + 1

    def replay(reader: SegmentReader, stop: int, path: str) -> None:
        """Read one segment up to the offset `stop`, and insert the writes that are not in tables."""
        if reader.number < log_number:  # all its writes are in tables, so only check the records
            reader.skip_valid(stop)
        else:
            # Get the memory in advance, because page faults would take half of the replay. The arena reserves only
            # whole chunks, so a smaller segment gets none. `data_end` leaves out the segment's unwritten part.
            fills_a_chunk = stop >= ARENA_CHUNK_BYTES
            arena.reserve(min(stop, files.data_end(path)) if fills_a_chunk else 0)
            store._replay_segment(reader, stop, flushed, path)

    # 3. Open the log, which calls `replay` for each segment. With durability "sync", the records that it finds must be
    # synced, because reads must not show what a power loss could take back. Other retainers assume that too.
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
        companion=versions,  # the log's first sync also makes the manifest and its tables durable
    )
    store._wal = wal
    # From now on, a write of the manifest that finds the disk full frees some of the space that the log keeps in
    # reserve, and tries again.
    versions.with_room = wal.reserve.spend
    arena.trim()  # free the memory that the replay has not used

    # 4. Remove the files that the manifest does not name, which is safe because the log begins where it says.
    # Otherwise the manifest may have lost its last edits, and those files would hold the only copy of some writes.
    if not fresh:
        versions.remove_leftovers()

    # 5. Let the log free the segments before the memtable's first one. The manifest which says that their writes are in
    # tables must be durable before that.
    segments = wal.segments()
    mem.first_segment = _first_segment(segments, log_number)
    if segments[0] < log_number:
        versions.make_durable()
    wal.retain(ENGINE, mem.first_segment)

    # 6. Create the manifest of a new database. It comes after the log, because the next open would take a manifest
    # without a log to mean that the log was lost.
    if fresh:
        versions.recover(create=True)  # it finds no CURRENT, so it writes the first manifest
        store._view = View(mem, (), versions.current)

    # 7. Finish the sync that step 3 asked for. The log is `settled` if its open left nothing to be synced.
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
    # The result is not needed. This raises NotFound if there is no database, and Corruption if only CURRENT is gone.
    try:
        VersionSet(path, files, read_only=True).recover(create=False)
    except NotFound:
        if not create:
            raise NotFound(f"{path} holds no database", hint=absent_hint(read_only)) from None
        refuse_foreign_files(files, path)
