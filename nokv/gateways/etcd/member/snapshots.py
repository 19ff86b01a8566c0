"""Truncates the Raft log, and sends snapshots to members that need entries that are no longer in it.

A snapshot is the engine's export of the shared rows, which are those that all members have in common. The receiver
stages its tables in `snapshots/`, and ingests them together with tables that delete its own rows. That is atomic, so a
crash leaves either the old or the new state.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from itertools import count
from typing import Any

from nokv.cluster.multiraft.ports import SnapshotOffer, SnapshotPayload
from nokv.cluster.multiraft.retention import needed_index
from nokv.cluster.multiraft.snapshot_files import IncomingFiles
from nokv.cluster.raft.errors import SnapshotTemporarilyUnavailable
from nokv.cluster.raft.state import MemberState
from nokv.cluster.raft.types import RaftSnapshot, SnapshotMetadata
from nokv.engine.directory.contents import remove_copies
from nokv.env.ownership import PARTIAL, make_folder
from nokv.env.ports import Buffer, Files
from nokv.errors import Corruption, Unavailable
from nokv.gateways.etcd.core.commands import decode
from nokv.gateways.etcd.core.machine import APPLIED_ROW, Applied
from nokv.gateways.etcd.member.directory import SHARED_ROWS, Directory

log = logging.getLogger("nokv.etcd")

HELD_LOG_FACTOR = 8
"""While a member catches up, the log may grow to this multiple of its limit."""
LOG_ENTRIES_MAX = 20_000
"""The limit on the number of entries. Small entries cost more memory and restart time than their size suggests."""
RETRY_S = 1.0
"""After an export has failed, no new one starts for this long."""


@dataclass(slots=True)
class _Export:
    """The snapshot that is offered to members which are behind, with its mapped tables by name."""

    metadata: SnapshotMetadata
    tables: dict[str, memoryview]


def _paths(files: Files, folder: str) -> list[str]:
    return [f"{folder}/{name}" for name in files.listdir(folder)]


class _Staging:
    """Receives the tables of one snapshot into a folder, and calls `finished` when they are durable."""

    def __init__(self, files: Files, folder: str, finished: Callable[[], None]) -> None:
        self._files = files
        self._folder = folder
        self._finished = finished
        self._incoming = IncomingFiles(files, folder, self._sync)

    def write(self, name: str, data: Buffer, /) -> None:
        self._incoming.write(name, data)

    def _sync(self, name: str) -> None:
        self._files.sync_file(f"{self._folder}/{name}")

    def verify(self, done: Callable[[BaseException | None], None], /) -> None:
        done(None)  # the tables are verified when they are installed

    def finish(self) -> None:
        self._incoming.close()
        last_table = next(reversed(self._incoming.written))
        self._sync(last_table)  # Each earlier table was synced when the next one began.
        self._finished()

    def abort(self) -> None:
        self._incoming.close()
        remove_copies(self._files, self._folder)


class Snapshots:
    """Manages the log's length and the snapshots. `spawn` runs work that must end before the directory is closed."""

    def __init__(
        self, directory: Directory, files: Files, log_bytes_max: int, spawn: Callable[[Coroutine[Any, Any, None]], None]
    ) -> None:
        self._directory = directory
        self._files = files
        self._log_bytes_max = log_bytes_max
        self._spawn = spawn
        self._root = f"{directory.db.path}/snapshots"
        self._numbers = count(1)
        self._export: _Export | None = None
        self._busy = False  # True while a flush or an export is running
        self._staged: dict[str, int] = {}  # the index of the snapshot in each complete folder
        make_folder(files, self._root)
        for folder in _paths(files, self._root):
            remove_copies(files, folder)

    def _new_folder(self) -> str:
        folder = f"{self._root}/{PARTIAL}{next(self._numbers)}"
        self._files.makedirs(folder)
        return folder

    # -- the log ------------------------------------------------------------------------------------------------------
    def maintain(self, raft: MemberState) -> None:
        """Truncate the log if needed. Call this on each tick."""
        directory, entries = self._directory, self._directory.log
        applied = directory.machine.applied

        # 1. Remove the received snapshots that are installed or out of date.
        for folder in [folder for folder, index in self._staged.items() if index <= applied.index]:
            del self._staged[folder]
            remove_copies(self._files, folder)

        # 2. Find the entries that other members still need. Keep the export only while one of them may need it too.
        # `fill` is the log's size as a multiple of its limit, in bytes or in entries, whichever is larger.
        fill = max(entries.live_bytes / self._log_bytes_max, (applied.index - entries.first_index()) / LOG_ENTRIES_MAX)
        exported = None if self._export is None else self._export.metadata.index
        needed = needed_index(raft, entries.first_index(), exported) if fill < HELD_LOG_FACTOR else None
        if exported is not None and (needed is None or all(peer.match >= exported for peer in raft.progress.values())):
            self._export = None

        # 3. Cut a log that is over its limit to half of it. Entries whose rows are not flushed must stay.
        if fill <= 1 or self._busy:
            return
        first_kept = entries.suffix_start(self._log_bytes_max // 2)
        index = max(first_kept - 1, applied.index - LOG_ENTRIES_MAX // 2)  # the last entry to remove
        if needed is not None:
            index = min(index, needed)
            if index < entries.first_index():
                return
        flushed = directory.flushed_index()
        was_cut = entries.compact(min(index, flushed), applied.membership)
        if not was_cut and flushed < applied.index:  # A flush lets a later tick cut it.
            self._busy = True
            self._spawn(self._flush())

    async def _flush(self) -> None:
        await asyncio.to_thread(self._directory.db.flush)
        self._busy = False

    # -- sending ------------------------------------------------------------------------------------------------------
    def source(self) -> RaftSnapshot:
        """Return the current snapshot, or start an export and raise SnapshotTemporarilyUnavailable.

        An export is reused only while the membership is unchanged, because a member accepts only one that includes it.
        """
        export = self._export
        if export is not None and export.metadata.conf_state == self._directory.machine.applied.membership:
            return RaftSnapshot(export.metadata)
        if not self._busy:
            self._busy = True
            self._spawn(self._make_export())
        raise SnapshotTemporarilyUnavailable

    async def _make_export(self) -> None:
        db, snapshot, files = self._directory.db, self._directory.snapshot(), self._files
        applied = decode(snapshot.get(APPLIED_ROW) or b"", Applied)
        metadata = SnapshotMetadata(applied.index, applied.term, applied.membership)
        folder = self._new_folder()
        try:
            made = await asyncio.to_thread(db.export_sst, folder, SHARED_ROWS, snapshot=snapshot)
            # A mapping outlives the file's name, so the space is freed when the last sender is done.
            tables = {table.name: memoryview(files.map_file(f"{folder}/{table.name}")) for table in made}
            self._export = _Export(metadata, tables)
        except (Unavailable, OSError) as error:
            log.warning("cannot make a snapshot for another member: %s", error)
            await asyncio.sleep(RETRY_S)
        remove_copies(files, folder)
        self._busy = False

    def payload(self, metadata: SnapshotMetadata) -> SnapshotPayload | None:
        """Return the tables of the snapshot with this `metadata`, or None if that export has been dropped."""
        export = self._export
        if export is None or export.metadata.index != metadata.index:
            return None  # The receiver will refuse it, and Raft will ask again.
        tables = export.tables
        return SnapshotPayload(total_bytes=sum(map(len, tables.values())), contents=tables.items)

    # -- receiving ----------------------------------------------------------------------------------------------------
    def begin(self, offer: SnapshotOffer, /) -> _Staging:
        """Begin to receive the offered snapshot into a new folder."""
        if not offer.total_bytes or offer.message.snapshot is None:
            raise Corruption("the snapshot has no tables")
        index, folder = offer.message.snapshot.metadata.index, self._new_folder()
        return _Staging(self._files, folder, lambda: self._staged.update({folder: index}))

    async def install(self, index: int, wanted: Callable[[], bool]) -> bool:
        """Install the staged snapshot `index`, unless `wanted()` has become false. Return True if it was installed.

        Nothing else may write rows meanwhile.
        """
        directory, files = self._directory, self._files
        staged = next(folder for folder, staged_index in self._staged.items() if staged_index == index)
        deletions = self._new_folder()
        directory.expect_snapshot(index)
        await asyncio.to_thread(directory.db.export_sst, deletions, SHARED_ROWS, tombstones=True)

        installs = wanted()
        if installs:
            directory.install([_paths(files, deletions), _paths(files, staged)])
            if (found := directory.machine.applied.index) != index:
                raise Corruption("the snapshot has another index than announced", expected=index, found=found)
            log.info("installed the leader's snapshot of revision %d", directory.machine.keyspace.revision)
        remove_copies(files, deletions)
        return installs
