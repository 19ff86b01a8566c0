"""A member reads from a tail: the tables of one manifest, plus the newer part of the log in a private memtable.

A tail advances with the log, and a new manifest gets a new tail. Scans and snapshots keep the tail on which they began,
and with it the mapped tables. The maintainer therefore need not know about them when it compacts.

A *member* is an open handle of the shared directory, and the *maintainer* is the process that does the background
work for all members. The *control page* is the shared memory that has the newest sequence, and a count of the
manifest's changes. A tail is *retired* once it no longer follows the log.
"""

import contextlib
import threading
import weakref
from collections.abc import Callable

from nokv._ext.base.ranges import Ranges
from nokv._ext.memtable.memtable import MemTable
from nokv._ext.read.version import Version
from nokv._ext.read.view import View
from nokv._ext.shared.controlpage import ControlPage
from nokv._ext.shared.db import TailCore
from nokv._ext.wal.segment import LiveSegmentReader
from nokv.engine.directory.contents import WAL_DIRECTORY
from nokv.engine.reader import ATTEMPTS_MAX, ATTEMPTS_SURE, LiveManifest
from nokv.engine.shared.arguments import Setup
from nokv.engine.shared.files import scratch_path
from nokv.engine.shared.folder import Word
from nokv.engine.sst.table import open_table
from nokv.engine.tree.versions import VersionSet
from nokv.engine.wal.follow import Follower
from nokv.env.locks import interrupt_safe
from nokv.errors import Busy, Corruption, InvariantError, NoKVError, NotFound

STATE_OPEN, STATE_CLOSED = 0, 1  # the values of `_state`, as in _ext/read/view.pxd
LARGE_RECORD_BYTES = 4 << 20  # a record that exceeds this and a memtable is read from the tables, after its flush
RETIRED_BUFFERS_MAX = 3  # the memory that snapshots may keep in earlier tails, in write buffers


class _NoWrites:
    """The WritePort of a tail."""

    def make_room(self, _store: object, _size: int, _deletes: bool) -> None:
        raise InvariantError("a tail is only written by following the log")

    def refuse_writes(self, _store: object, _reason: str) -> None:
        """Do nothing. Memory ran out during a record, so the tail is broken and the next read creates a new one."""


class Tail(TailCore):
    """A read-only store with the tables of `versions`, whose memtable is filled from the log.

    The compiled base class keeps the state of following. `broken` says that the tail cannot advance any more.
    `oversized` says that it has stopped before a record above `record_bytes_max`, where 0 means no limit. `may_skip`
    allows missing sequences in the log, until a new tail has been confirmed, and `skipped` says that some were
    missing."""

    def __init__(self, setup: Setup, versions: VersionSet, find_family: Callable[[object], int]) -> None:
        self.versions = versions
        self._find_family = find_family
        self._view = View(MemTable(1), (), versions.current)
        self.sequence = self.flushed = versions.last_sequence
        self.record_bytes_max = max(setup.options.write_buffer_bytes, LARGE_RECORD_BYTES)
        self._expiring = versions.expiring
        self._family_count = max(versions.families.values(), default=0) + 1
        self._now_ms = setup.clock.time_ms
        self._family_id = versions.family_id
        self._port = _NoWrites()
        self._follower = Follower(setup.files, f"{setup.path}/{WAL_DIRECTORY}")
        self._follower.number = versions.log_number
        self._segment: LiveSegmentReader | None = None
        self._state = STATE_OPEN

    def _family_number(self, family: object) -> int:
        """Return the id of a family, which may have been created after this tail's manifest was read."""
        with contextlib.suppress(NotFound):
            return super()._family_number(family)
        return self._find_family(family)

    def reach(self, target: int) -> bool:
        """Follow the log across segments up to the sequence `target`. Return False if it cannot be reached."""
        if self._segment is not None:
            self._follower.number, self._follower.offset = self._segment.number, self._segment.offset
        self.oversized = False
        for segment, end, _ in self._follower.segments():
            self._segment = segment
            if self._follow(segment, end, target) or self.broken or self.oversized:
                break
        return self.sequence >= target

    def adopt(self, versions: VersionSet) -> bool:
        """Switch to the tables of a compaction, which hold the same data, so that the log need not be read again.
        Return False if that is not possible."""
        old = self.versions
        if (versions.last_sequence, versions.families) != (old.last_sequence, old.families):
            return False
        if self._expiring and self._snapshot_sequences():  # they may see values that the compaction has dropped
            return False
        self.versions, self._family_id = versions, versions.family_id
        self._view = View(self._view.mem, (), versions.current)
        return True

    def spill(self, setup: Setup) -> None:
        """Move the memtable of a retired tail into a table without a name, which the kernel can page out."""
        from nokv._ext.sst.versionfilter import VersionFilter
        from nokv.engine.sst.encoding import Encoding
        from nokv.engine.sst.writing import write_tables

        view = self._view
        path = scratch_path(setup.path)
        source = self._memtable_cursor(view.mem)
        snapshots = [*self._snapshot_sequences(), self.sequence]
        source.seek_first()
        ranges = Ranges.merged(view.mem.ranges(), snapshots) if view.mem.ranges() else None

        # This writes at most one table. It is mapped, its name is removed, and it replaces the memtable in the view.
        for written in write_tables(
            setup.files,
            source,
            VersionFilter(snapshots, now_ms=0, ranges=ranges),
            setup.lsm_options,
            next_file=lambda: (1, path),
            compression="none",
            encoding=Encoding(),
            created_ms=0,
            ranges=ranges,
        ):
            try:
                table = open_table(setup.files, path, self.versions.cache, written.meta(level=0))
            finally:
                setup.files.remove(path)
            level0, *deeper = view.version.levels
            version = Version([[table, *level0], *map(list, deeper)], view.version.values)
            version.families = view.version.families
            self._view = View(MemTable(1), (), version)

    def retire(self) -> None:
        """Stop following the log. Existing readers can continue."""
        self._forget_log()
        self._segment = None

    def close(self) -> None:
        self._state = STATE_CLOSED
        self.retire()
        self._view = View(MemTable(1), (), Version([]))
        self.versions.close()


class Tails:
    """Creates the tails of one member. Only one thread at a time may use it."""

    def __init__(self, setup: Setup, find_family: Callable[[object], int]) -> None:
        self._setup = setup
        self._find_family = find_family
        self.manifest = LiveManifest(setup.path, setup.files, setup.clock, setup.lsm_options)
        self._seen = 0  # the control page's MANIFEST when the manifest was last read
        self.live: weakref.WeakSet[Tail] = weakref.WeakSet()

    def newest(self, tail: Tail | None, page: ControlPage, *, has_flushed: bool) -> Tail | None:
        """Return `tail` or a new one, with every write that has returned.

        Return None if the caller should first have a very large record flushed, unless it `has_flushed` already."""
        # The maintainer flushes and frees segments at any time, without regard to readers. So this reads
        # optimistically, and starts again from the newer manifest if a part of the log has gone.
        failures = 0  # consecutive errors during which the manifest has not changed
        for _ in range(ATTEMPTS_MAX):
            # 1. Keep the tail if its tables still have the data of the manifest, and otherwise begin a new one.
            target, manifest = page[Word.SEQUENCE], page[Word.MANIFEST]
            versions = self.manifest.read()
            # `adopt` switches the tail to the new tables if it can.
            if tail is None or tail.broken or not (tail.versions is versions or tail.adopt(versions)):
                tail = Tail(self._setup, versions, self._find_family)
                tail.may_skip = True  # a program may have lost writes that it did not log
                self.live.add(tail)

            # 2. Follow the log. Every member would copy a very large record, so first try to get it into a table.
            try:
                if not tail.reach(target) and tail.oversized:
                    if not has_flushed:
                        return None
                    bytes_max, tail.record_bytes_max = tail.record_bytes_max, 0  # a flush has been tried already
                    tail.reach(target)
                    tail.record_bytes_max = bytes_max
                if tail.sequence < target:
                    raise Corruption(
                        "the log ends too early", path=self._setup.path, expected=target, found=tail.sequence
                    )
            except Corruption, FileNotFoundError:
                # This is no error if the maintainer has flushed and freed a segment meanwhile.
                failures = failures + 1 if self.manifest.read() is versions else 0
                if failures >= ATTEMPTS_SURE:
                    raise
            else:
                # 3. Missing sequences were never logged if the manifest is unchanged. Otherwise they may be flushed.
                if not tail.skipped or self.manifest.read() is versions:
                    tail.may_skip = False
                    tail.manifest = self._seen = manifest
                    return tail
            tail = None
        raise Busy(f"{self._setup.path} changes faster than it can be read", hint="try again")

    def spill(self, current: Tail) -> None:
        """Bound the memory of the earlier tails that snapshots and transactions keep alive."""
        retired = [tail for tail in self.live if tail is not current and tail._newest_snapshot and len(tail._view.mem)]
        room = RETIRED_BUFFERS_MAX * max(self._setup.options.write_buffer_bytes, LARGE_RECORD_BYTES)
        # The newest tails keep their memtables. Those beyond the bound move theirs to disk.
        for tail in sorted(retired, key=lambda tail: -tail.sequence):
            room -= tail._view.mem.used_bytes
            if room < 0:
                with contextlib.suppress(OSError):  # on a full disk the data stays in memory
                    tail.spill(self._setup)

    def is_outdated(self, page: ControlPage) -> bool:
        """Return True if the manifest has changed since this member last read it."""
        return self._seen != page[Word.MANIFEST]

    def drop_removed_tables(self, page: ControlPage) -> None:
        """Read the manifest again, which unmaps the tables that it no longer names."""
        self._seen = page[Word.MANIFEST]
        if any(self.manifest.versions.current.levels):  # a member that only writes has none, and should map none
            with contextlib.suppress(NoKVError, OSError):  # the next read gets the same error
                self.manifest.read()

    def forked(self) -> None:
        """Replace the locks in the child of a fork, because a thread of the parent may have held them."""
        for versions in (self.manifest.versions, *(tail.versions for tail in self.live)):
            versions.lock = interrupt_safe(threading.RLock())

    def close(self) -> None:
        for tail in list(self.live):
            tail.close()
        self.manifest.close()
