"""Reads a snapshot of a source and every later change, for a *follower*, which is a running `nokv backup follow`.

A *tail* is one connection that delivers these, as `tail -f` does for a file. The follower stores the snapshot as a
backup, its *base*, and then the changes (chain.py). This module has the protocol, and the tail of a directory.

All times are cluster timestamps. A *position* is a directory's sequence or a cluster's timestamp. A *hole* is a
sequence that has no record in the log, so that the tail cannot deliver its write.
"""

import os
import shlex
from contextlib import ExitStack
from typing import NamedTuple, Protocol

import nokv
from nokv.backup.catalog import Catalog
from nokv.backup.chain import BATCH_HEADER, Ending, Entry, end_of_ms
from nokv.backup.create import has_holes, name_of_directory, sight_directory, upload_snapshot
from nokv.backup.history import CLOCK_STEP_MS, last_shared
from nokv.backup.placement import place
from nokv.backup.resuming import Resumable
from nokv.backup.storage import Storage
from nokv.backup.upload import Created, Upload
from nokv.cluster.timestamps import physical_ms
from nokv.engine.compaction.values import value_name
from nokv.engine.directory.ancestry import Stretch, clipped, make_durable, read_stretches
from nokv.engine.directory.contents import WAL_DIRECTORY, require_directory
from nokv.engine.directory.history import read_identity
from nokv.engine.directory.mode import STANDALONE, read_mode
from nokv.engine.directory.privacy import is_private
from nokv.engine.manifest.log import CURRENT
from nokv.engine.opening import open_frozen
from nokv.engine.reader import LiveManifest
from nokv.engine.sst.options import LsmOptions
from nokv.engine.sst.table import table_name
from nokv.engine.tree.versions import VersionSet
from nokv.engine.wal.tail import LogTail, Stop
from nokv.env.files import OsFiles, disk_space
from nokv.env.ports import Clock
from nokv.errors import Busy, ModeError, NoKVError, NotSupported

READ_BYTES = 4 << 20  # the changes that one read returns, unless a single batch is larger
POLL_S = 0.025  # a program may create a segment and remove it again within little more than this
BLUR_MS_MAX = 1000  # writes whose time is known less precisely than this leave a gap
CHAINED_STRETCHES = 16  # an object of changes has this many of the newest stretches
FREE_SHARE_MAX = 0.5  # removed files that are held beyond this share of the free space are given up, with a gap


class Broken(NoKVError):
    """A tail cannot deliver the next change, so only a new base can continue the backup.

    If `until` is set, the times after it were claimed in error."""

    def __init__(self, ending: Ending, detail: object = "", until: int | None = None) -> None:
        super().__init__(f"{ending.value}: {detail}" if detail else ending.value)
        self.ending = ending
        self.until = until


class Start(NamedTuple):
    """The snapshot at which a tail begins."""

    timestamp: int
    position: int
    families: dict[str, int]


class Reading(NamedTuple):
    """The next changes of a source.

    The entries so far that are not later than `until` are the source's state at that time, and every later entry is
    later. `until` is None if this reading has not moved it."""

    entries: list[Entry]
    position: int
    until: int | None
    is_current: bool
    """True if it has everything that was written before the read began."""
    is_blurred: bool = False
    """True if its writes may have been made at quite other times than their timestamps say."""
    ends_blurred: bool = False
    """True if even the state at `until` is unknown. All writes up to it then only belong to the newest state."""
    stretches: tuple[Stretch, ...] | None = None
    """The last ones of a directory, if it has had writes."""


class Tail(Protocol):
    """One connection to a source. Creating it raises the errors that would prevent a base, and stores nothing.

    `begin` or `resume` comes first. Then one thread may call `store_base` while another calls the other methods."""

    private: bool  # only the owner may read the backups
    poll_s: float  # the interval between reads
    knows_times: bool  # a change has its own time, so that even one that is read late can be restored

    def default_name(self, storage: Storage, earlier: Catalog | None) -> tuple[str, Catalog]:
        """Return the name of the source, if the user has given none, and the catalog as of `read_catalog`."""
        ...

    def begin(self) -> Start:
        """Take the snapshot, after which the changes begin."""
        ...

    def resume(self, found: Resumable) -> bool:
        """Begin where a chain has ended. Return False, and begin nothing, unless the source has all later changes."""
        ...

    def make_durable(self) -> None:
        """Keep a power cut from taking the changes that have been read. Any thread may call this."""
        ...

    def store_base(self, upload: Upload) -> Created:
        """Store and commit that snapshot as a backup."""
        ...

    def check_base(self) -> None:
        """Raise Busy if the program needs the disk space that the snapshot holds. Only `store_base` calls this."""
        ...

    def read(self) -> Reading:
        """Raises Broken. After Unavailable or a RetryError, the next call continues without a loss."""
        ...

    def held_bytes(self) -> int:
        """Return the size of the source's removed files that this keeps for later reads.

        Raises Broken if the program may need their space."""
        ...

    def stop_reading(self) -> None:
        """Release what only `read` needs."""
        ...

    def close(self) -> None: ...


class _Clocks(NamedTuple):
    """The wall clock between two looks at the monotonic one. A pause between the looks is then not taken for a step."""

    before_ms: int
    wall_ms: int
    after_ms: int


class DirectoryTail:
    """Reads a directory's log. A write gets the time at which it was read, so it never counts as older than it is."""

    def __init__(self, path: str, clock: Clock) -> None:
        self.knows_times = False
        self._clock = clock
        self.private = is_private(path)
        self.poll_s = POLL_S
        self._is_catching_up = False  # it has resumed a chain, and not yet read the writes since its end
        self._path = path
        self._files = OsFiles()
        self._open_snapshot().close()  # raises now if the directory cannot be followed
        self._manifest = LiveManifest(path, self._files, clock, LsmOptions())
        with ExitStack() as stack:
            # While the folder is open, no other one can get its inode.
            self._folder = os.open(f"{path}/{WAL_DIRECTORY}", os.O_RDONLY | os.O_CLOEXEC)
            stack.callback(os.close, self._folder)
            stack.callback(self._manifest.close)
            self._log = LogTail(self._files, f"{path}/{WAL_DIRECTORY}")
            stack.callback(self._log.close)
            self._resources = stack.pop_all()

    def default_name(self, storage: Storage, earlier: Catalog | None) -> tuple[str, Catalog]:
        return name_of_directory(storage, self._path, earlier)

    def _open_snapshot(self) -> nokv.DB:
        """Open the directory for reading. Raise unless it is a standalone database whose log has no hole."""
        names = set(self._files.listdir(self._path)) - {"lost+found"}
        # An empty directory may be a missing mount, and one with a log or a lock is just being created.
        if CURRENT not in names and (not names or names & {WAL_DIRECTORY, "LOCK"}):
            raise Busy(f"{self._path} holds no database yet", hint="start the program, or check the mount")
        require_directory(self._files, self._path)
        record, quoted = read_mode(self._path, self._files), shlex.quote(self._path)
        if record.role == "etcd":
            message = f"{self._path} belongs to nokv etcd, whose writes do not pass through the engine's log"
            raise NotSupported(message, hint=f"run this regularly instead: nokv backup create REPOSITORY --db {quoted}")
        if record.mode != STANDALONE:
            hint = "go on with its cluster, and the same --source: nokv backup follow REPOSITORY --db HOST:PORT"
            raise ModeError(f"{self._path} is in mode {record.mode}, not standalone", mode=record.mode, hint=hint)
        snapshot = open_frozen(self._path, block_cache_bytes=0)
        if has_holes(snapshot):
            snapshot.close()
            # The hole in the log outlasts the program that has left it, until the next flush.
            hint = f"let the program call flush() after such writes. If it has ended: nokv compact --db {quoted}"
            raise Busy(f"{self._path} has had writes with log=False, and no flush since", hint=hint)
        return snapshot

    def begin(self) -> Start:
        self._snapshot = snapshot = self._resources.enter_context(self._open_snapshot())
        self._look_at(snapshot)
        self._snapshot_sizes = _sizes(snapshot._versions)
        start = Start(end_of_ms(self._seen.data_ms), snapshot.sequence, dict(snapshot._versions.families))
        self._start_at(snapshot, start, snapshot.stats()["reader"]["segment"])
        return start

    def resume(self, found: Resumable) -> bool:
        history, position = found.histories.get(found.chain.base.history_id), found.last.after
        assert history is not None
        with self._open_snapshot() as snapshot:
            self._look_at(snapshot)
            # Its records must prove that it has the chain's last write, and its log must have all later ones.
            last, stretches = history.tip.stretch, clipped(self._seen.stretches, snapshot.sequence)
            is_proven = last is not None and last_shared([last], stretches) == position == history.tip.position
            if not is_proven or snapshot._versions.last_sequence > position:
                return False
            if place(found.histories, self._seen).id != history.id:
                return False
            # The writes since the chain's end may be in any segment of the log.
            self._start_at(snapshot, Start(found.chain.until, position, found.families), snapshot._wal.segments()[0])
        self._is_catching_up = True
        return True

    def _look_at(self, snapshot: nokv.DB) -> None:
        seen = sight_directory(self._files, self._path, snapshot.sequence)
        self._clocks = self._read_clocks()
        self._seen = seen._replace(data_ms=self._clocks.wall_ms, is_followed=True)

    def _start_at(self, snapshot: nokv.DB, start: Start, segment: int) -> None:
        self._log.start(segment, start.position)
        self._versions = snapshot._versions
        self._families = start.families
        # These are the times of the last read, of the last read that was current, and of the last one with entries.
        self._latest = self._until = self._written = start.timestamp

    def make_durable(self) -> None:
        make_durable(self._files, self._path)

    def store_base(self, upload: Upload) -> Created:
        with self._snapshot:
            return upload_snapshot(upload, self._snapshot, self._seen)

    def check_base(self) -> None:
        free, capacity = disk_space(self._files, self._path)
        sizes = self._snapshot_sizes
        if capacity and sum(sizes.values()) > free and self._removed_bytes(sizes) > free:
            raise Busy(f"the disk of {self._path} has no room to keep a snapshot", hint="free some space there")

    def read(self) -> Reading:
        # 1. Read the log, and then the manifest.
        began_ms = self._clock.monotonic_ns() // 1_000_000
        first_sequence = self._log.sequence + 1
        earlier = self._versions
        try:
            operations, stop = self._log.read(READ_BYTES)
            stretches = self._read_stretches() if operations else None
            self._versions = self._manifest.read()  # after the log, so that it names every family that the log uses
        finally:
            self._check_directory()  # this also explains most errors

        # 2. Check that this continues the history that was read before.
        # If the manifest has changed meanwhile, it may be ahead of what was read. The next read settles that.
        is_current = stop is Stop.END and self._versions is earlier
        if stop is Stop.REWRITTEN or self._versions.last_sequence < earlier.last_sequence:
            raise Broken(Ending.REPLACED)
        # A repair may have lost older writes, and continue with the same sequences.
        database = read_identity(self._files, self._path, 0).database if self._versions is not earlier else 0
        if database not in (0, self._seen.identity.database):
            raise Broken(Ending.REPLACED)
        # A manifest that is ahead of the whole log reveals writes that have gone straight to the tables.
        if stop is Stop.HOLE or (is_current and earlier.last_sequence > self._log.sequence):
            raise self._explain_hole()

        # 3. Make the entries, all with the present time. New families come before the writes that may use them.
        now = self._tick()
        entries = []
        if self._versions.families != self._families:
            self._families = dict(self._versions.families)
            entries.append(Entry(now, self._families))
        if operations:
            header = BATCH_HEADER.pack(first_sequence, self._log.sequence - first_sequence + 1)
            entries.append(Entry(now, header + operations))
        is_blurred = bool(entries) and (self._is_catching_up or physical_ms(now - self._until) > BLUR_MS_MAX)
        self._written = now if entries else self._written

        # 4. Claim the state up to now only if no earlier write can be missing.
        # If this process was held up, writes may have come between the read and the look at the clock.
        if not is_current or self._clocks.after_ms - began_ms > BLUR_MS_MAX / 2:
            return Reading(
                entries, self._log.sequence, until=None, is_current=False, is_blurred=is_blurred, stretches=stretches
            )
        self._until, self._is_catching_up = now, False
        return Reading(
            entries, self._log.sequence, until=now, is_current=True, is_blurred=is_blurred, stretches=stretches
        )

    def _read_stretches(self) -> tuple[Stretch, ...]:
        sequence = self._log.sequence
        return tuple(clipped(read_stretches(self._files, self._path, sequence, CHAINED_STRETCHES), sequence))

    def _tick(self) -> int:
        """Return the present time, which is later than every earlier result. Raises Broken if the clock was stepped.

        After a small step back, the time stands still until the clock has caught up."""
        earlier, self._clocks = self._clocks, self._read_clocks()
        passed_ms, now = self._clocks.wall_ms - earlier.wall_ms, end_of_ms(self._clocks.wall_ms)
        if passed_ms > self._clocks.after_ms - earlier.before_ms + CLOCK_STEP_MS:
            raise Broken(Ending.JUMPED)
        lost_ms = max(self._clocks.before_ms - earlier.after_ms - passed_ms, physical_ms(self._latest - now))
        if lost_ms > CLOCK_STEP_MS:
            raise Broken(Ending.CLOCK)
        self._latest = max(now, self._latest + 1)
        return self._latest

    def _read_clocks(self) -> _Clocks:
        clock = self._clock
        return _Clocks(clock.monotonic_ns() // 1_000_000, clock.time_ms(), clock.monotonic_ns() // 1_000_000)

    def held_bytes(self) -> int:
        log_bytes = self._log.removed_bytes()
        size = log_bytes + self._removed_bytes(_sizes(self._versions))
        free, capacity = disk_space(self._files, self._path)
        if capacity and size > free * FREE_SHARE_MAX:
            raise Broken(
                Ending.BEHIND, f"it has given up {size >> 20} MiB of removed files, as the disk is getting full"
            )
        return log_bytes

    def _removed_bytes(self, sizes: dict[str, int]) -> int:
        return sum(size for name, size in sizes.items() if not self._files.exists(f"{self._path}/{name}"))

    def stop_reading(self) -> None:
        self._log.close()
        self._manifest.close()
        del self._versions  # It keeps the tables mapped.

    def _check_directory(self) -> None:
        """Raise Broken if the directory has been replaced or promoted."""
        try:
            is_same = os.path.samestat(os.fstat(self._folder), os.stat(f"{self._path}/{WAL_DIRECTORY}"))
        except FileNotFoundError, NotADirectoryError:
            is_same = False
        if not is_same:
            raise Broken(Ending.REPLACED)
        if read_mode(self._path, self._files).mode != STANDALONE:
            raise Broken(Ending.PROMOTED)

    def _explain_hole(self) -> Broken:
        """Return the error for writes that have a sequence but no record in the log."""
        tables = (meta for level in self._versions.current.files() for meta in level)
        if any(meta.global_sequence == self._log.sequence + 1 for meta in tables):
            return Broken(Ending.INGESTED)
        if self._log.has_missed:
            return Broken(Ending.MISSED)
        # Such a write leaves no trace at first, so it may have come at any time after the last logged one.
        return Broken(Ending.UNLOGGED, until=min(self._written, self._until))

    def close(self) -> None:
        self._resources.close()


def _sizes(versions: VersionSet) -> dict[str, int]:
    """Return the size of each table and value file that `versions` keeps open, by its name."""
    tables = {table_name(meta.number): meta.size for level in versions.current.files() for meta in level}
    return tables | {value_name(meta.number): meta.size for meta in versions.values.metas.values()}
