"""Read-only access to a directory that another process may be writing: `nokv.open(path, read_only=True)`.

    open, refresh    read the log up to its first incomplete record -> read the manifest -> map every table -> publish

A reader sees what a crash of the writer at that time would leave: every write that has returned, and only whole
batches. Each refresh shows a state that is at least as new as the previous one. Between refreshes nothing changes,
because mapped files stay readable after the writer removes them.

A handle *follows* the writer: a read begins with a refresh if the last one is older than a few milliseconds
(`ReadOnlyPort.follow`). Other reads only look at a coarse clock. A thread would spare them that, but would wake idle
processes, and be lost in a fork. Tools that need one state throughout use `open_frozen`, which refreshes only when it
is told to.

The order matters. The writer frees a log segment only after the manifest says that its content is in tables, so reading
the log first misses nothing. If the writer removes a table or a segment between its being listed and being opened, the
reader tries again.

A reader takes no lock, writes nothing and needs no write permission. Writers may come and go beside it.

Records from the log are kept in layers (memtables), newest first, until tables hold them. A layer that overlaps the
tables is correct as long as no sequence is missing inside it. Otherwise, after an ingest or unlogged writes, the log is
read again.
"""

import os
import weakref
from functools import partial
from typing import TYPE_CHECKING, Any

from nokv._ext.base.budget import refuse_inline
from nokv._ext.db.apply import WritableStore
from nokv._ext.db.db import coarse_ns
from nokv._ext.memtable.memtable import MemTable
from nokv._ext.read.version import Version
from nokv._ext.read.view import Store, View
from nokv._ext.sst.table import Table
from nokv.engine.access import Access, is_held
from nokv.engine.directory.checks import typed_os_errors
from nokv.engine.directory.contents import WAL_DIRECTORY
from nokv.engine.manifest.log import CURRENT, DecodedPrefix, read_current
from nokv.engine.sst.options import LsmOptions
from nokv.engine.stats import Work, engine_stats
from nokv.engine.tree.versions import VersionSet
from nokv.engine.wal import ReadOnlyWal
from nokv.engine.wal.follow import Follower
from nokv.env.files import let_go
from nokv.env.ports import Clock, Files
from nokv.errors import Busy, Closed, NoKVError, Unavailable

if TYPE_CHECKING:
    from nokv.api.stats import Stats

ATTEMPTS_MAX = 1000  # consecutive attempts that may lose a race with the writer
ATTEMPTS_SURE = 3  # from this attempt on, an error is raised if the directory has not changed during the attempt
LAYER_BYTES = 8 << 20  # a new layer begins when the newest one reaches this size

Signature = tuple[object, ...]
"""A summary of some files, which is only compared: it differs after the writer has changed them."""


def replaced_error(path: str) -> Unavailable:
    """Return the error of a reader that cannot catch up, because another database has taken the place of its own."""
    return Unavailable(
        f"the database {path} was replaced or repaired after this handle was opened", hint="open it again"
    )


class NoLock:
    """Takes the place of a reader's lock. It only keeps the directory open, unless another handle does that."""

    def __init__(self, files: Files | None) -> None:
        self._files = files

    def release(self) -> None:
        if self._files is not None:
            let_go(self._files)


class _Layer:
    """A memtable with a consecutive part of the log."""

    def __init__(self, mem: MemTable) -> None:
        self.mem = mem
        self.first = 0  # its oldest sequence, or 0 while it is empty
        self.gap = False  # sequences are missing between its first and its last


class _SnapshotStore(Store):
    """The store behind a reader's snapshot. It keeps one view, regardless of later refreshes."""

    def __init__(self, store: Store) -> None:
        self._store = store  # stays open as long as a snapshot of it exists


class ReadOnlyPort:
    """The port of a read-only database. Every write is refused here, and reads come here to catch up."""

    def __init__(self, access: Access) -> None:
        self._access = access

    def make_room(self, store: WritableStore, _size: int, _deletes: bool) -> None:
        self._access.check_writable(store)

    def write_kept(self, store: WritableStore, *_arguments: object) -> None:
        self._access.check_writable(store)

    def follow(self, db: Any) -> None:
        """Catch up with the writer if that is due. After an error, the next read tries again."""
        # A signal handler or a finalizer that has interrupted a refresh reads the state before it.
        if not _is_follow_due(db) or is_held(self._access.manifest):
            return
        refuse_inline()
        try:
            with self._access.following:
                if _is_follow_due(db):  # unless another thread has just done it
                    db._catch_up_with_writer()
        except NoKVError:
            if db.closed or not db._is_destroyed():
                raise
            if os.path.exists(f"{db._absolute_path}/{CURRENT}"):
                raise replaced_error(db.path) from None
            db._start_following()  # No write can be missed, and the mapped files stay readable.


def _is_follow_due(db: Any) -> bool:
    return bool(db._follow_due_ns) and coarse_ns() >= db._follow_due_ns and not db.closed


class LiveManifest:
    """The manifest of a directory that another process may be writing. One thread at a time."""

    def __init__(self, path: str, files: Files, clock: Clock, lsm_options: LsmOptions) -> None:
        self._path = path
        self._files = files
        self._clock = clock
        self._lsm_options = lsm_options
        self._opened: dict[int, Table] = {}  # the tables of `versions` by number, which the next read reuses
        self._seen: Signature = ()  # the manifest from which `versions` was read
        self._decoded = DecodedPrefix()
        self.versions = VersionSet(path, files, lsm_options, clock=clock, read_only=True)

    def read(self) -> VersionSet:
        """Return the manifest's current state, with its tables open. Retry while the writer keeps changing it."""
        for _ in range(ATTEMPTS_MAX):
            seen = self.signature()
            if seen == self._seen:
                return self.versions
            fresh = VersionSet(
                self._path,
                self._files,
                self._lsm_options,
                clock=self._clock,
                read_only=True,
                cache=self.versions.cache,
            )
            fresh.values.opened = self.versions.values.opened
            try:
                fresh.recover(create=False, opened=self._opened, decoded=self._decoded)
            except NoKVError, FileNotFoundError:
                if self.signature() == seen:  # the writer has changed nothing, so this was not a race
                    raise
                continue
            self.versions = fresh
            self._seen = seen
            self._opened = {table.meta.number: table for tables in fresh.current.levels for table in tables}
            return fresh
        raise Busy(f"{self._path} changes faster than it can be read", hint="try again")

    def signature(self) -> Signature:
        """Return a value that changes whenever a record is added to the manifest, or another file takes its name."""
        try:
            name = read_current(self._files, f"{self._path}/{CURRENT}")
            return (name, *self._files.identity(f"{self._path}/{name}"))
        except (NoKVError, OSError) as error:
            return (str(error),)

    def close(self) -> None:
        self.versions.close()
        self._opened = {}


class Reader:
    """The counterpart of `Background` for a read-only database. It is thread-safe, and `refresh` may run during
    reads."""

    idle = True  # a reader has no threads

    def __init__(
        self, store: WritableStore, access: Access, *, files: Files, clock: Clock, lsm_options: LsmOptions
    ) -> None:
        self.access = access
        self._path = access.path
        self._files = files
        self._snapshots: set[weakref.ref[_SnapshotStore]] = set()  # each operation on it is an atomic C call
        self._layers: list[_Layer] = []  # newest first
        self._follower: Follower | None = None  # None makes the next attempt read the log from its beginning
        self._flushed = 0  # batches up to this sequence were skipped, because tables hold them
        self._last = 0  # newest sequence in the layers
        self._database_id: int | None = None  # known after the first read of the manifest
        self._is_refreshing = False  # a refresh has begun, and has not succeeded yet
        self._refreshes = 0
        self._restarts = 0
        self._manifest = LiveManifest(self._path, files, clock, lsm_options)
        self.versions = self._manifest.versions
        # This creates an empty VersionSet. A `Borrower` takes one at its close, to release our tables.
        self.no_versions = partial(VersionSet, self._path, files, lsm_options, clock=clock, read_only=True)
        self._catch_up(store)

    def family_id(self, name: str) -> int:
        return self.versions.family_id(name)

    def refresh(self, store: WritableStore) -> bool:
        """Catch up with the writer. Return False if nothing has changed. Open iterators, scans and snapshots are not
        affected."""
        self.access.check_not_inside()
        with self.access.manifest:
            store._check_open()
            before = (store.sequence, self.versions.families)
            self._is_refreshing = True
            with typed_os_errors(self._path, "read"):
                self._catch_up(store)
            self._is_refreshing = False
            self._refreshes += 1
            return before != (store.sequence, self.versions.families)

    def snapshot_store(self, store: Store) -> Store:
        """Return the store that a new snapshot reads."""
        snapshot = _SnapshotStore(store)
        # Register it first, so that refreshes keep what it sees.
        self._snapshots.add(weakref.ref(snapshot, self._snapshots.discard))
        snapshot._stand_at(store)
        return snapshot

    def _live_snapshots(self) -> list[_SnapshotStore]:
        """Return the stores of the snapshots that the program still has."""
        snapshots = [snapshot() for snapshot in tuple(self._snapshots)]
        return [snapshot for snapshot in snapshots if snapshot is not None]

    def _catch_up(self, store: WritableStore) -> None:
        """Read what the writer has added, and publish it in `store`. Try again after losing a race."""
        restarts = self._restarts
        for attempt in range(1, ATTEMPTS_MAX + 1):
            # 1. Read the log, and then the manifest. An error is real if it recurs although no file has changed.
            before = self._signature() if attempt >= ATTEMPTS_SURE else None
            try:
                if self._follower is None:
                    self._start_over(store)
                self._read_log(store)
                versions = self._manifest.read()
            except NoKVError, FileNotFoundError:
                self._follower = None
                if before is not None and self._signature() == before:
                    raise
                continue
            except BaseException:
                self._follower = None  # an interrupt may have left the layers and the position out of step
                raise
            if self._database_id not in (None, versions.database_id):
                raise replaced_error(self._path)
            self._database_id = versions.database_id

            # 2. Drop the layers that tables hold by now. In a layer with a gap, an old write could hide a newer one
            # that is only in a table, so start again and skip what has been flushed.
            flushed = versions.last_sequence
            self._layers = [layer for layer in self._layers if layer.mem.largest_sequence > flushed]
            if any(layer.gap and layer.first <= flushed for layer in self._layers):
                self._follower = None
                continue

            # 3. Publish the layers and the tables as one view.
            if versions is not self.versions:  # `expiring` visits every table, so it is asked only after a change
                store._expiring = store._expiring or versions.expiring
            self.versions = versions
            store._family_count = max(store._family_count, *(number + 1 for number in versions.families.values()))
            mems = [layer.mem for layer in self._layers] or [MemTable(1)]
            newest, *older = mems
            sequence = max(store.sequence, flushed, self._last)
            view = store._view  # Keeping it keeps the cursors and the runs of deleted keys that scans have left there.
            if restarts != self._restarts or sequence != store.sequence or view.version is not versions.current:
                store._publish(View(newest, tuple(older), versions.current), sequence)
            return
        raise Busy(f"{self._path} changes faster than it can be read", hint="try again")

    def _start_over(self, store: WritableStore) -> None:
        """Discard the layers, and restart at the beginning of the log.

        This also checks the whole log for damage."""
        self._layers = []
        self._last = 0
        self._restarts += 1
        path = f"{self._path}/{WAL_DIRECTORY}"
        versions = self._manifest.read()
        self._flushed = versions.last_sequence
        wal = ReadOnlyWal(self._files, path)  # finds damage that reading forward alone would not
        store._wal = wal
        wal.check_beginning(versions.log_number)
        self._follower = Follower(self._files, path)

    def _read_log(self, store: WritableStore) -> None:
        """Add the log's new batches to the newest layer, and begin a new layer whenever that one is full."""
        assert self._follower is not None
        # The layers must keep the values that snapshots see. One that is taken later is at the store's own sequence,
        # whose values are kept anyway.
        snapshots = [snapshot.sequence for snapshot in self._live_snapshots()]
        for reader, end, path in self._follower.segments():
            while True:
                if not self._layers or self._layers[0].mem.used_bytes >= LAYER_BYTES:
                    # The memtable's argument is only the seed of its skiplist.
                    self._layers.insert(0, _Layer(MemTable(self._last + 1)))
                layer = self._layers[0]
                known = layer.mem.largest_sequence
                # Insert batches until the layer is full or the segment ends. This returns the range of the inserted
                # sequences, and whether any is missing in between. `first` is 0 if nothing was inserted.
                first, last, gap = store._hold_and_follow(
                    reader, layer.mem, end, self._flushed, known, LAYER_BYTES, snapshots, path
                )
                layer.first = layer.first or first
                layer.gap = layer.gap or gap
                if last:
                    self._last = last
                if layer.mem.used_bytes < LAYER_BYTES:  # so it was the end of the segment that stopped the read
                    break

    def _signature(self) -> Signature:
        """Return a value that changes with the manifest, and whenever a segment is added or removed."""
        try:
            log = tuple(self._files.listdir(f"{self._path}/{WAL_DIRECTORY}"))
        except OSError as error:
            log = (str(error),)
        return (*self._manifest.signature(), *log)

    def stats(self, db: WritableStore) -> Stats:
        stats = engine_stats(db, self.versions, Work())
        follower = self._follower
        stats["entries"]["snapshots"] += sum(len(each._snapshot_sequences()) for each in self._live_snapshots())
        stats["reader"] = {
            "refreshes": self._refreshes,
            "restarts": self._restarts,
            "segment": follower.number if follower is not None else 0,
            "offset": follower.offset if follower is not None else 0,
            "layers": len(self._layers),
        }
        return stats

    def forked(self) -> None:
        self.versions.lock = self.access.manifest
        if self._is_refreshing:  # Another thread of the parent may have left the layers and the position out of step.
            self._follower = None

    # -- closing ------------------------------------------------------------------------------------------------------
    def stop_threads(self) -> None:
        """Do nothing, because a reader has no threads."""

    def close(self, store: WritableStore) -> None:
        self.versions.close()
        with self.access.view:
            store._view = View(MemTable(1), (), self.versions.current)
        self.end_snapshots(store)
        with self.access.manifest:
            self._manifest.close()
            self._layers = []
            self._follower = None

    def end_snapshots(self, store: Store) -> None:
        """Make all snapshots raise Closed from now on."""
        for snapshot in self._live_snapshots():
            snapshot._state = store._state

    def abandon(self) -> None:
        """Do nothing, because a reader keeps no file open."""


class Borrower:
    """The parts of a read-only database that shows one state of another one, its lender, as a snapshot would.

    It is made, refreshed and closed independently, but maps no table and copies no log. The lender is never closed, and
    lives as long as one of its borrowers is open."""

    idle = True

    def __init__(self, store: WritableStore, access: Access, lender: WritableStore, reader: Reader) -> None:
        self._access = access
        self._no_versions = reader.no_versions
        self._lender: tuple[WritableStore, Reader] | None = lender, reader
        self._snapshots: weakref.WeakSet[Store] = weakref.WeakSet()
        self._catch_up(store)

    def _lent(self) -> tuple[WritableStore, Reader]:
        """Return the lender's store and its parts. Raise Closed after this database has been closed."""
        lent = self._lender
        if lent is None:
            raise Closed("the database is closed")
        return lent

    def _catch_up(self, store: WritableStore) -> None:
        """Refresh the lender, and show its present state."""
        lender, reader = self._lent()
        reader.refresh(lender)
        with reader.access.manifest:  # all three must be of the same refresh
            state = reader.snapshot_store(lender)
            self.versions = reader.versions
            store._wal = lender._wal
        store._family_count = state._family_count
        store._expiring = state._expiring
        store._publish(state._view, state.sequence)
        self._state: Store | None = state  # while it exists, the lender keeps the values that it shows

    def family_id(self, name: str) -> int:
        return self.versions.family_id(name)

    def refresh(self, store: WritableStore) -> bool:
        self._access.check_not_inside()
        with self._access.manifest:
            before = (store.sequence, self.versions.families)
            self._catch_up(store)
            return before != (store.sequence, self.versions.families)

    def snapshot_store(self, store: Store) -> Store:
        with self._access.manifest:  # a refresh would let the lender drop what the snapshot is about to show
            _, reader = self._lent()
            snapshot = reader.snapshot_store(store)
            self._snapshots.add(snapshot)
        return snapshot

    def stats(self, db: WritableStore) -> Stats:
        stats = engine_stats(db, self.versions, Work())
        stats["entries"]["snapshots"] += sum(len(each._snapshot_sequences()) for each in list(self._snapshots))
        _, reader = self._lent()
        stats["reader"] = reader.stats(db)["reader"]
        return stats

    def forked(self) -> None:
        """Do nothing, because the lender replaces its own locks."""

    def stop_threads(self) -> None:
        """Do nothing, because a reader has no threads."""

    def close(self, store: WritableStore) -> None:
        with self._access.manifest:
            store._view = View(MemTable(1), (), Version([]))
            self.end_snapshots(store)
            self._lender = self._state = None
            self.versions = self._no_versions()

    def end_snapshots(self, store: Store) -> None:
        for snapshot in list(self._snapshots):
            snapshot._state = store._state

    def abandon(self) -> None:
        """Do nothing, because a reader keeps no file open."""
