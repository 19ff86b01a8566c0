"""The write-ahead log that the engine and the Raft log share.

    append   the record survives kill -9 afterwards; it is a store into a mapped segment, without a system call
    sync     all earlier records survive a power loss afterwards; concurrent callers share one fdatasync
    retain   a segment is freed only when no registered retainer needs it

A system call for each record would cost more than all the rest of a put. So the log is a chain of files, its
*segments*, which are allocated at their full size and mapped. A file's size then does not show where its records end,
and the kernel may write its pages in any order. Recovery finds the end from the records themselves (recovery.py), which
works because of these invariants:

1. A segment's header names its predecessor, and is durable with the file's name before the segment is used.
2. The first record after the header, the *link*, says where the predecessor ended. Only the last segment grows.
3. A sync that succeeds has made everything durable on which the earlier records depend: all older segments, the removal
   of any that were freed without a sync, and what an earlier process has left (`Takeover`).
4. A *sync mark* is appended only after such a sync. So damage before a marked position is corruption, and never the
   torn tail of a crash.

A log is open, failed or closed. After a failed sync, the kernel may have dropped the unwritten pages, and a second sync
would succeed without them. Appends and syncs therefore raise ReadOnly from then on. PostgreSQL stops for this reason.

As in etcd's log, the next segment is prepared in the background. As in RocksDB's, the files of freed segments may be
recycled, and a record's checksum covers its segment's number, so that old content is never taken for new.

The compiled base class `WalCore` (_ext/wal/segment.pyx) has the fields that a compiled put uses: the `active` segment,
the counters `appended` and `appended_bytes`, the `soft_limit` at which `attend` is due, and the log's `failure`.

Any thread may call the methods. `append` to a mapped log needs no lock, because it holds the GIL from the check for
room until it has moved the end. Rotation, retention and the unmapped path hold `_lock`. Syncs are a group commit: one
caller becomes the leader and syncs for all, and holds no lock while it waits for the disk.
"""

import contextlib
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Protocol

from nokv._ext.base.prefault import Prefaulter
from nokv._ext.threads.groupcommit import GroupCommit
from nokv._ext.threads.process import QuietLock
from nokv._ext.wal.segment import (
    DATA_START,
    HEADER_SIZE,
    PAYLOAD_BYTES_MAX,
    TYPE_DURABILITY_MARKER,
    TYPE_LINK,
    TYPE_SEGMENT,
    TYPE_SYNCED,
    SegmentWriter,
    WalCore,
)
from nokv.engine.events import ERROR, report
from nokv.engine.wal.end import END_NAME, NO_END, record_end
from nokv.engine.wal.found import NO_SPACE, FoundSegment, renew, store_again
from nokv.engine.wal.recovery import (
    FREE_SUFFIX,
    LINK_RECORD_BYTES,
    RecoveredLog,
    SegmentInfo,
    Walk,
    check_age,
    check_beginning,
    encode_link,
    encode_segment_header,
    is_hard_linked,
    missing_log,
    recover,
    segment_name,
    skip,
)
from nokv.engine.wal.replay import LogPosition, replay_segments
from nokv.engine.wal.reserve import RESERVE_NAME, Reserve
from nokv.env.files import file_mode
from nokv.env.locks import collector_paused, interrupt_safe
from nokv.env.ports import Files
from nokv.errors import Closed, Corruption, InvariantError, ReadOnly, UsageError

__all__ = ["LogPosition", "Wal"]

SEGMENT_BYTES_MIN = 1024
FIRST_SEGMENT_BYTES = 256 << 10  # a log starts small and grows to segment_bytes: an empty directory stays cheap
GROWTH = 4  # each segment is this many times as large as the one before
# The growth after a first segment that filled rapidly. It skips the small sizes, which are slow to create (zeroed).
RAPID_GROWTH = 16
FREE_SEGMENTS_MAX = 1  # the files that are kept for recycling; further ones are removed
RECYCLE_SYNCS = 1000  # minimum number of syncs during a segment's life for its file to be recycled
PAGE = 4096
# If this many bytes are unsynced, a background sync writes only the used pages, and appends move on to the next page.
MUCH_BYTES = 256 << 10
# The bytes that a segment with one record needs besides the payload.
OVERHEAD = DATA_START + LINK_RECORD_BYTES + HEADER_SIZE
PREFAULTED_BYTES = 256 << 10  # the part of the next segment that is faulted in before its first append
AHEAD_BYTES = 8 << 20  # the next segment is created when this much room is left
# Writes are *rapid* if they append this much for each sync, or an eighth of the segment if that is less.
RAPID_BYTES = 1 << 20
# For rapid writes the whole next segment is zeroed in advance, once this many times its size has been appended.
SUSTAINED_SEGMENTS = 2
LINK_SYNCS = 64  # one in this many foreground syncs checks whether a backup has hard-linked the active segment
WATCHED_SEGMENTS = 4  # how many full-size segments a watcher may lag behind
# The *reserve* is disk space that is set aside for getting out of a full disk (reserve.py). This part is for logging
# deletes, and comes in addition to `Reserve.step_bytes`.
RESERVE_BYTES = 4 << 20
SCARCE_SEGMENT_BYTES = 64 << 10  # the size of a segment whose disk space may be taken from the reserve
NEVER = (1 << 64) - 1  # an offset or a segment number that is never reached
NO_SEGMENT = 0  # the numbers of segments begin at 1
ALL_SEGMENTS = 0  # as the oldest segment that is needed, this keeps every segment
# Two special counts of the appends that syncs have covered. The count begins at each open.
NOTHING_SYNCED = -1  # not even the records that the open has found are known to be durable
FOUND_SYNCED = 0  # those records are durable, but no append of this process is

_SYNCED = struct.Struct("<QQ")  # the segment and the offset up to which a sync has reached


class Companion(Protocol):
    """The rest of a directory's state. It must be durable too before a sync of the log reports success."""

    on_durable: Callable[[bytes], None] | None
    """Called whenever the state has become durable, with the durability marker that `recognise` will later get."""

    def recognise(self, marker: bytes) -> bool:
        """Return True if `marker` matches the directory's current state, which proves that the state is on disk."""
        ...

    def make_durable(self) -> None: ...


class Takeover:
    """The work that an open leaves to the first sync, because what it has found may be only in the page cache.

    The earlier process may have been killed or had a failed sync, or the directory may be a fresh copy. The sync does
    the two steps in this order, and either may be needless. Older segments are not listed here, but in `_unsynced`."""

    def __init__(self) -> None:
        self.companion: Companion | None = None
        """The companion, while it is not known to be durable."""
        self.resumed_segment = NO_SEGMENT
        """The segment in which appends have resumed, if its old records may not be on disk. The log must leave it,
        because only a copy makes them durable (found.py). The first sync that finds it left resets this."""

    @property
    def is_complete(self) -> bool:
        return self.companion is None and self.resumed_segment == NO_SEGMENT


class Wal(WalCore):
    """A write-ahead log in one directory. No segment is freed before each of `retainers` has called `retain`."""

    has_refused = False  # True once a caller, and not only background work, has been told that the log has failed

    def __init__(
        self,
        files: Files,
        directory: str,
        segment_bytes: int = 64 << 20,
        retainers: Iterable[str] = (),
        *,
        create: bool = True,
        recycle_syncs: int = RECYCLE_SYNCS,
        much_bytes: int = MUCH_BYTES,
        walk: Walk = skip,
        sync_found: bool = True,
        first_needed: int = 0,
        prefaulter: Prefaulter | None = None,
        companion: Companion | None = None,
    ) -> None:
        """Open the log, and pass its existing records to `walk`.

        With `sync_found`, those records are durable when this returns, and otherwise after the next `sync`. `companion`
        is durable after the next `sync` in both cases. Nothing is appended to a segment before `first_needed`, because
        the manifest tells recovery not to look there. `prefaulter` faults in pages ahead of the appends, and the caller
        closes it after the log."""
        if segment_bytes < SEGMENT_BYTES_MIN:
            raise UsageError(
                f"wal segments of {segment_bytes} bytes are too small", hint=f"at least {SEGMENT_BYTES_MIN}"
            )
        self.is_watched: Callable[[], bool] = lambda: False  # the owner replaces it if there may be watchers
        self._files = files
        self._directory = directory
        self._segment_bytes = segment_bytes
        self._recycle_syncs = recycle_syncs
        self._much_bytes = much_bytes
        self._prefaulter = prefaulter
        self.reserve = Reserve(files, directory, RESERVE_BYTES, segment_bytes)
        self._closed = False

        # The locks, in the order in which they are taken.
        self._freeing = interrupt_safe(QuietLock())  # held while segments are removed
        self._making = interrupt_safe(QuietLock())  # held while a segment is made, taken or dropped
        # A subclass may replace `_lock` by a wrapper. `is_locked` needs the lock itself.
        self._lock = self._unwrapped_lock = interrupt_safe(QuietLock())

        # What the next sync has to do.
        self._group_commit = GroupCommit(NOTHING_SYNCED)  # its `covered` counts the appends that are durable
        self._takeover = Takeover()
        self._unsynced: list[SegmentWriter | FoundSegment] = []  # rotated away, not synced yet, oldest first
        self._syncing_from = NEVER  # the oldest segment that a running sync uses
        # These count the removals of segments that were never synced. See `_sync_removals`.
        self._removals_running = 0  # those that `free_unneeded` is working on
        self._removals_done = 0  # all that have ended since the open
        self._removals_synced = 0  # those among them that a sync of the directory has made durable

        # Retention, and the files for later appends.
        # `_retained` has the oldest segment that each retainer needs, or None if it needs none.
        self._retained: dict[str, int | None] = dict.fromkeys(retainers, ALL_SEGMENTS)
        self._spare: SegmentWriter | None = None  # the *spare*: the next segment, if it was created in advance
        self._free: list[str] = []  # the paths of the files that wait to be recycled

        # Counters. The frequency of syncs decides how the next segment is prepared, and whether a file is recycled.
        self._sync_count = 0
        self._syncs_at_release = 0  # `_sync_count` when a segment was last freed
        self._syncs_at_switch = 0  # `_sync_count` when the active segment was begun
        self._rotations = 0
        self._freed = 0
        self._recycled = 0

        log = self._read(walk, first_needed, create=create, has_companion=companion is not None)
        self._segments: list[SegmentInfo] = log.segments  # oldest first; the last one is active
        self._highest = log.highest_number  # the highest number of any segment file, even outside the log
        self._recorded_end = log.closed_at if log.segments else NO_END  # what `record_end` last wrote (end.py)
        self._take_over(log, companion, sync_found=sync_found)
        self._remove_outside(log)

    # -- opening ------------------------------------------------------------------------------------------------------
    def _read(self, walk: Walk, first_needed: int, *, create: bool, has_companion: bool) -> RecoveredLog:
        """Recover the log, and raise Corruption if it does not fit the rest of the directory."""
        files, directory = self._files, self._directory
        if not files.exists(directory):
            if not create:
                raise missing_log(files, directory)
            files.makedirs(directory)
        log = recover(files, directory, walk, first_needed, to_write=True)
        if not create and not log.segments:
            raise missing_log(files, directory)
        check_age(directory, log.highest_number, first_needed)
        if has_companion and not create:
            check_beginning(log.segments, log.highest_number, first_needed)
        # With a companion, `create` means that the directory has no manifest. But a segment is freed only after a flush
        # has been recorded in the manifest. So if the oldest segment had a predecessor, the manifest has been lost.
        if create and has_companion and log.segments and log.segments[0].previous != NO_SEGMENT:
            raise Corruption(
                f"WAL segment {log.segments[0].previous} is missing, and all that a manifest would name",
                path=directory,
                hint="restore the whole directory from a backup, or keep what can be read: nokv repair",
            )
        return log

    def _take_over(self, log: RecoveredLog, companion: Companion | None, *, sync_found: bool) -> None:
        """Continue where an earlier process stopped. Its records have been read, and later ones will depend on them."""
        for path in log.free:
            if not path.endswith(f"/{RESERVE_NAME}"):
                self._files.remove(path)
        if log.closed_at != self._recorded_end:  # an end is recorded, but the log that it describes has been removed
            self._files.remove(f"{self._directory}/{END_NAME}")

        # 1. Find the segments that may not be on disk. If the companion does not recognise its marker, the directory
        # may be a copy, whose sync marks refer to the original. Then no record is known to be on disk.
        unsynced = log.unsynced
        if companion is not None:
            companion.on_durable = self.append_durability_marker
            if not companion.recognise(log.durability_marker):
                self._takeover.companion = companion
                unsynced = list(log.segments)
        if unsynced and unsynced[0] is log.segments[0] and unsynced[0].previous != NO_SEGMENT:
            self._removals_done = 1  # a killed process may have removed the oldest one's predecessor without a sync

        # 2. Make them durable now, or leave that to the first sync.
        if sync_found:
            for info in unsynced:
                self._renew(info)
            self._sync_removals()
            unsynced = []
        # `settled` is True if the open leaves nothing for the first sync to do.
        self.settled = not unsynced and self._takeover.is_complete
        self._synced_end = log.mark if self.settled else NO_END
        last = log.segments[-1] if log.segments else None
        resumed = last if log.may_resume else None
        self._unsynced = [FoundSegment(self._renew, info) for info in unsynced if info is not resumed]

        # 3. Resume in the last segment, or begin a new one.
        if resumed is not None:
            if resumed in unsynced:
                self._takeover.resumed_segment = resumed.number
            if self.settled:
                self._group_commit = GroupCommit(FOUND_SYNCED)  # a sync has nothing to do before the first append
            self._resume(resumed)
        else:
            self._switch(self._create_first(last), last)
            if last is not None:
                self._sync_cut()

    def _create_first(self, last: SegmentInfo | None) -> SegmentWriter:
        """Create the segment with which this process begins. A full disk must not keep the log from opening."""
        capacity = min(self._segment_bytes, FIRST_SEGMENT_BYTES)
        if last is None:
            return self._create(capacity, last)
        with _unless_full():
            return self._create(capacity, last)
        return self.reserve.spend(partial(self._create, min(capacity, SCARCE_SEGMENT_BYTES), last))

    def _renew(self, info: SegmentInfo) -> None:
        """Make a segment of an earlier process durable, with the reserve if the disk is full."""
        self.reserve.spend(partial(renew, self._files, info))

    def _remove_outside(self, log: RecoveredLog) -> None:
        """Remove the segments that are not part of the log. They stay outside: a new segment's header is durable and
        names its predecessor, and one that was never used is skipped by the next recovery too."""
        oldest = self._segments[0].number
        # `free_unneeded` removes the older ones, as soon as no retainer needs their numbers.
        self._older_leftovers = [(number, path) for number, path in log.leftovers if number < oldest]
        # Remove the newest first, and make each removal durable before the next. Each segment names its predecessor,
        # and if the log resumes in its last segment, no newer header excludes them from the log.
        newer = [path for number, path in reversed(log.leftovers) if number > oldest]
        for path in newer:
            self._files.remove(path)
            if path != newer[-1]:
                self._files.sync_dir(self._directory)

    # -- appending ----------------------------------------------------------------------------------------------------
    def append(self, record_type: int, payload: bytes) -> LogPosition:
        """Append a record, and return its position. It survives a power loss after the next `sync`."""
        if not 0 < record_type < 256:
            raise UsageError(f"record type {record_type} is out of range", hint="1..255; 16 and up are free for others")
        while True:  # another thread may take the room that `make_room` has made
            writer = self.active
            if self.failure is None and writer is not None and writer.mapped:
                offset = writer.try_append(record_type, payload)
                if offset >= 0:
                    self.count_append(len(payload))
                    return LogPosition(writer.number, offset)
            self.make_room(len(payload))
            with self._lock:
                writer = self.active
                if writer is not None and not writer.mapped and writer.fits(len(payload)):
                    position = LogPosition(writer.number, writer.append(record_type, payload))
                    self.count_append(len(payload))
                    return position

    def append_many(self, records: Sequence[tuple[int, bytes]]) -> list[LogPosition]:
        """Append the records in order. This is not atomic, so a crash may keep only the first ones."""
        return [self.append(record_type, payload) for record_type, payload in records]

    def make_room(self, payload_size: int, *, deletes: bool = False) -> None:
        """Rotate until the active segment takes a payload of this size. Raises if nothing may be written.

        `deletes` says that the payload frees space, so that it may use the reserve."""
        writer = self.active
        if writer is not None and self.failure is None and writer.fits(payload_size):
            return  # without a lock, which the creation of a segment holds while it waits for the disk
        try:
            self.count_waiting(1)  # this cuts short the preparation of a segment, which holds `_making`
            with self._making, self._lock:
                self._check_usable()
                if payload_size > PAYLOAD_BYTES_MAX:
                    raise UsageError(
                        f"a WAL record of {payload_size} bytes is too large", hint=f"at most {PAYLOAD_BYTES_MAX}"
                    )
                assert self.active is not None
                if self.active.fits(payload_size):  # another thread has rotated meanwhile
                    return
                if self._spare is not None and self._spare.capacity < OVERHEAD + payload_size:
                    self._drop_spare()
                spare, self._spare = self._spare, None
                self._rotate(spare or self._create_next(payload_size, deletes=deletes))
        except ReadOnly:
            self.has_refused = True
            raise
        finally:
            self.count_waiting(-1)

    def _rotate(self, writer: SegmentWriter) -> None:
        """Seal the active segment, leave it to the next sync, and continue in `writer`. The caller holds `_lock`."""
        assert self.active is not None
        current = self._segments[-1]
        self.active.seal()
        current.end = self.active.end
        # It is listed already if an earlier switch failed.
        if all(other.number != current.number for other in self._unsynced):
            needs_copy = current.number == self._takeover.resumed_segment
            self._unsynced.append(FoundSegment(self._renew, current, self.active) if needs_copy else self.active)
        self._group_commit.unfinished = True  # the next sync has work even if nothing is appended
        self._switch(writer, current)
        self._rotations += 1

    def shrink(self) -> None:
        """Switch to a segment of the smallest size and sync the earlier ones, so that the large one can be freed before
        a close."""
        with self._making, self._lock:
            self._check_usable()
            self._drop_spare()
            self._rotate(self._create(min(self._segment_bytes, FIRST_SEGMENT_BYTES), self._segments[-1]))
        self.sync()

    @property
    def grown(self) -> bool:
        """Whether the log uses more disk space than `shrink` would leave."""
        return self._segments[-1].capacity > FIRST_SEGMENT_BYTES

    def _drop_spare(self) -> None:
        spare, self._spare = self._spare, None
        if spare is not None:
            self._remove_unused(spare)

    def _remove_unused(self, writer: SegmentWriter) -> None:
        writer.close()
        self._files.remove(f"{self._directory}/{segment_name(writer.number)}")

    @contextlib.contextmanager
    def _removed_if_full(self, writer: SegmentWriter) -> Iterator[None]:
        """Remove a new segment if the disk has no room for its first records, although it has allocated the file."""
        try:
            yield
        except OSError as error:
            if error.errno in NO_SPACE:
                self._remove_unused(writer)
            raise

    def trim(self) -> None:
        """Remove the files that are only kept for later appends."""
        with self._freeing, self._making, self._lock:
            self._drop_spare()
            while self._free:
                self._files.remove(self._free.pop())

    def keep_reserve(self) -> None:
        """Hold a reserve for a database that has no large tables yet, once its log has grown to that size."""
        if self._segments[-1].capacity >= RESERVE_BYTES:
            self.reserve.fill_if_spare()

    def attend(self) -> None:
        """Prepare the next segment. This runs in the background when the active segment has been filled up to
        `soft_limit`."""
        writer = self.active
        if writer is None:
            return
        if writer.end > self._soft_limit(writer):
            sync_intervals = 1 + self._sync_count - self._syncs_at_switch
            stored_bytes = writer.end - writer.large_bytes  # large payloads need no prepared pages
            rapid_bytes_per_sync = min(RAPID_BYTES, writer.capacity // 8)
            self.prepare(rapid=stored_bytes >= rapid_bytes_per_sync * sync_intervals)
        with self._lock:
            if self.active is writer:
                self.soft_limit = self._soft_limit(writer)

    def _soft_limit(self, writer: SegmentWriter) -> int:
        """Return the offset at which `attend` is due."""
        if self._spare is not None:
            return NEVER
        if writer.capacity <= FIRST_SEGMENT_BYTES:
            return writer.capacity // 2
        # Early enough to finish in time, but not earlier, because a segment that is never used is wasted work.
        return max(writer.capacity - AHEAD_BYTES, writer.capacity // 8)

    def prefault(self, seconds: float) -> float:
        """Fault in the next pages of the log for up to `seconds`, on a writer's thread. Return the seconds spent.

        A segment that mostly has large payloads is left alone. Those are written with a system call, which allocates
        their pages at a fraction of the cost."""
        writer = self.active
        if self._prefaulter is None or writer is None or writer.large_bytes > writer.end // 2:
            return 0.0
        return self._prefaulter.work(seconds)

    def prepare(self, *, rapid: bool = False) -> None:
        """Create the next segment, so that the append that needs it does not wait. `rapid` says that it will fill up
        after few syncs."""
        with self._making:  # not `_lock`, so that appends and syncs continue
            if self._closed or self.failure is not None or self._spare is not None:
                return
            spare = self._create_next(0, rapid)  # no particular payload has to fit
            # Writing zeros over the whole segment speeds up a rapid writer's page faults. That work is wasted if the
            # writes stop, so it is done only when the log has taken more than that already.
            sustained = self.appended_bytes >= SUSTAINED_SEGMENTS * spare.capacity
            # A writer in a smaller segment would need the spare before it has been zeroed.
            grown = self._segments[-1].capacity >= spare.capacity
            zeroes = rapid and sustained and grown and spare.capacity >= RAPID_BYTES
            spare.make_ready(PREFAULTED_BYTES, zeros_for=self if zeroes else None)
            self._spare = spare

    def _create_next(self, payload_size: int, rapid: bool = False, *, deletes: bool = False) -> SegmentWriter:
        """Create the next segment at the size that the log has grown to, or on a nearly full disk at the smallest
        usable size. Only a segment for `deletes` may take a part of the reserve."""
        last = self._segments[-1]
        growth = RAPID_GROWTH if rapid and last.capacity == FIRST_SEGMENT_BYTES else GROWTH
        capacity = self._next_capacity(payload_size, growth)
        small_segment = SCARCE_SEGMENT_BYTES if deletes else FIRST_SEGMENT_BYTES
        needed = _whole_pages(OVERHEAD + payload_size)
        capacity_min = min(max(small_segment, needed), capacity)
        if deletes:
            return self.reserve.spend(partial(self._create, capacity_min, last))
        if capacity > capacity_min:
            with _unless_full():
                return self.reserve.allocate_beside(capacity, partial(self._create, capacity, last))
        return self.reserve.allocate_beside(capacity_min, partial(self._create, capacity_min, last))

    def _next_capacity(self, payload_size: int, growth: int) -> int:
        """Return the size of the next segment. Only one for a larger record exceeds `segment_bytes`."""
        capacity = min(self._segment_bytes, max(self._segments[-1].capacity * growth, FIRST_SEGMENT_BYTES))
        need = OVERHEAD + payload_size
        return capacity if need <= capacity else _whole_pages(need)

    def _create(self, capacity: int, previous: SegmentInfo | None) -> SegmentWriter:
        """Create an empty segment. Its header, which names its predecessor, and its file name are durable
        afterwards."""
        number = self._highest + 1
        self._highest = number
        recycle = None
        if capacity == self._segment_bytes and self._free:
            recycle = self._free.pop()
            self._recycled += 1
            # A power loss must not give the old name back to a file of zeros, which would look like a damaged segment.
            self._files.sync_dir(self._directory)
        path = f"{self._directory}/{segment_name(number)}"
        writer = SegmentWriter(self._files.open_log(path, capacity, recycle=recycle), number)
        header = encode_segment_header(capacity, previous.number if previous is not None else NO_SEGMENT)
        with self._removed_if_full(writer):
            writer.append(TYPE_SEGMENT, header)
        if writer.end != DATA_START:
            raise InvariantError(f"the header of segment {number} has a wrong size")
        removals = self._removals_done  # the sync of the directory covers these too
        try:
            writer.file.sync()
            self._files.sync_dir(self._directory)
        except OSError as error:
            raise self._sync_failed(error) from error
        self._removals_synced = max(self._removals_synced, removals)
        if writer.mapped:  # after a sync, a copy-on-write file system needs new room for the page that takes the link
            with self._removed_if_full(writer):
                writer.file.write(DATA_START, bytes(LINK_RECORD_BYTES))
        return writer

    def _switch(self, writer: SegmentWriter, previous: SegmentInfo | None) -> None:
        """Make `writer` the active segment. Its first record says where the segment before it ended."""
        previous_number = previous.number if previous is not None else NO_SEGMENT
        previous_end = previous.end if previous is not None else 0
        path = f"{self._directory}/{segment_name(writer.number)}"
        info = SegmentInfo(writer.number, path, writer.capacity, previous=previous_number)
        soft_limit = self._soft_limit(writer)
        with self._removed_if_full(writer):
            writer.append(TYPE_LINK, encode_link(previous_number, previous_end))
        # Nothing can fail after the append, even without memory, so the last of `_segments` is always the active one.
        self._segments.append(info)
        self.active = writer
        self.soft_limit = soft_limit
        self._syncs_at_switch = self._sync_count
        if self._prefaulter is not None:
            writer.keep_ahead(self._prefaulter)

    def _sync_cut(self) -> None:
        """Sync the link to a log that was cut before a damaged last record. New records will follow the damage, and
        without the link that marks the cut, a power loss would turn it into corruption."""
        assert self.active is not None
        try:
            self.active.file.sync()
        except OSError as error:
            raise self._sync_failed(error) from error

    def _resume(self, last: SegmentInfo) -> None:
        """Resume appending to the last segment of an earlier process."""
        writer = SegmentWriter(self._files.reopen_log(last.path, last.capacity), last.number)
        writer.resume(last.end)
        self.soft_limit = self._soft_limit(writer)
        self.active = writer
        if self._prefaulter is not None:
            writer.keep_ahead(self._prefaulter)

    def _check_usable(self) -> None:
        if self._closed:
            raise Closed("the WAL is closed")
        if self.failure is not None:
            raise ReadOnly(f"the WAL is read-only: {self.failure}", cause=str(self.failure), hint="close and reopen")

    # -- durability ---------------------------------------------------------------------------------------------------
    def sync(self, *, background: bool = False) -> None:
        """Make all earlier appends durable. Concurrent callers share the next fdatasync.

        `background` says that no caller is waiting for the result, so the sync should not disturb writers."""
        try:
            self._sync_with_others(background)
        except ReadOnly:
            if not background:
                self.has_refused = True
            raise

    def _sync_with_others(self, background: bool) -> None:
        """Wait until a leader's sync has covered the appends so far, or become the leader."""
        self._check_usable()
        # A nested sync can only sync files by name, which is not enough during a takeover. It is then refused below.
        if self._is_syncing() and self._takeover.is_complete:
            self._sync_nested()
            return
        self.check_outside_sync()
        target = self.appended
        covered = NOTHING_SYNCED
        try:
            is_leader = self._group_commit.enter(target, not background)  # a foreground leader waits for other callers
            if is_leader:
                self._check_usable()  # the log may have failed or been closed while we waited
                covered = self._sync_now(background)
                self._sync_count += 1
        except OSError as error:
            raise self._sync_failed(error) from error
        finally:
            self._group_commit.leave(covered)

    def _sync_nested(self) -> None:
        """Sync for a finalizer or a signal handler that has interrupted a sync of its own thread, and so cannot wait
        for the next one. This syncs the files by name, and leaves all state to the interrupted sync."""
        try:
            for info in list(self._segments):
                with contextlib.suppress(FileNotFoundError):  # tables hold its records by now
                    self._files.sync_file(info.path)
            self._files.sync_dir(self._directory)
        except OSError as error:
            raise self._sync_failed(error) from error

    def _is_syncing(self) -> bool:
        """Return True if this thread is in the middle of a sync."""
        try:
            self._group_commit.check()
        except UsageError:
            return True
        return False

    def is_locked(self) -> bool:
        """Return True if this thread holds a lock of the log."""
        return self._unwrapped_lock._is_owned() or self._making._is_owned() or self._freeing._is_owned()

    def is_interrupted(self) -> bool:
        """Return True if this thread is in the middle of a call of the log: the caller is a finalizer or a handler."""
        return self.is_locked() or self._is_syncing()

    def check_outside_sync(self) -> None:
        """Raise UsageError if this thread is in the middle of a sync, so the caller is a signal handler or a
        finalizer."""
        self._group_commit.check()

    def _sync_failed(self, error: OSError) -> ReadOnly:
        """Refuse all further writes, and return the error to raise. The disk's content is unknown now, and a later
        successful sync would not prove anything."""
        self.failure = f"sync failed: {error}"
        report(ERROR, self._directory, f"read-only until it is reopened: {self.failure}")
        return ReadOnly(f"the WAL is read-only: {self.failure}", cause=str(error), hint="close and reopen")

    def _sync_now(self, background: bool) -> int:
        """Sync the log as the leader, and return the number of appends that it covers.

        A sync writes a file's dirty pages and write-protects them, so the next store into one waits for the file
        system. A foreground sync also writes prepared pages that are still empty, which saves later syncs a journal
        commit. A background sync of a busy log writes only the used pages, and the writer continues after them."""
        # 1. Complete the takeover, and rotate away from a segment that a backup has hard-linked. Checking for a hard
        # link costs a system call, so only one in LINK_SYNCS foreground syncs does it.
        takeover = self._takeover
        if takeover.companion is not None:
            with collector_paused:  # a finalizer's sync would be refused here
                takeover.companion.make_durable()
                takeover.companion = None
        checks_hard_links = background or self._sync_count % LINK_SYNCS == LINK_SYNCS - 1
        if takeover.resumed_segment != NO_SEGMENT or checks_hard_links:
            self._leave()

        # 2. Determine what this sync covers. Appends continue meanwhile, and belong to the next one.
        with self._lock:
            active = self.active
            assert active is not None
            only_used_pages = background and active.end - active.synced >= self._much_bytes
            if only_used_pages:
                active.fill_page()
            covered = self.appended
            # After a failed rotation the active segment is listed too. It must stay listed, and must not be closed.
            older = [writer for writer in self._unsynced if writer.number != active.number]
            end = active.end
            self._syncing_from = older[0].number if older else active.number
        try:
            # 3. Wait for the disk, without a lock.
            for writer in older:
                if background and isinstance(writer, SegmentWriter):
                    writer.file.sync(0, writer.end)
                else:
                    writer.file.sync()
            if only_used_pages:
                active.file.sync(active.synced, end)
            else:
                active.file.sync()
            self._sync_removals()

            # 4. Record the result.
            active.synced = end
            self._synced_end = active.number, end
            active.unprotect()
            if self._prefaulter is not None:
                self._prefaulter.synced()
            with self._lock:
                for writer in older:
                    self._unsynced.remove(writer)
                if older:
                    self._group_commit.unfinished = bool(self._unsynced)
                # The mark lets recovery tell bit rot from a torn tail. It needs no sync of its own.
                self._append_if_room(TYPE_SYNCED, _SYNCED.pack(active.number, end))
        finally:
            self._syncing_from = NEVER
        for writer in older:
            writer.close()
        return covered

    def _leave(self) -> None:
        """Switch to a new segment if the active one has to be rewritten, or has been hard-linked, which makes it part
        of a backup. On a full disk, keep the same file."""
        with self._lock:
            last = self._segments[-1]
            needs_copy = last.number == self._takeover.resumed_segment
            if not needs_copy:  # if there was such a segment, a rotation has passed it to `_unsynced`
                self._takeover.resumed_segment = NO_SEGMENT
        if not needs_copy and not is_hard_linked(self._files, last.path):
            return
        with self._making, self._lock:
            if self._segments[-1] is not last:  # another thread has rotated meanwhile
                return
            spare, self._spare = self._spare, None
            try:
                self._rotate(spare or self._create(min(self._segment_bytes, FIRST_SEGMENT_BYTES), last))
                return
            except OSError as error:
                if error.errno not in NO_SPACE:
                    raise
            assert self.active is not None
            end = self.active.end
        if needs_copy:  # there is no room for a copy, so the old records are stored again in place
            self.reserve.spend(partial(store_again, self._files, last.path, last.capacity, end))
            self._takeover.resumed_segment = NO_SEGMENT

    def _sync_removals(self) -> None:
        """Make the removal of unsynced segments durable. This must happen before later records are reported as durable:
        if a power loss brought such a segment back, the log would end inside it."""
        if self._removals_running:
            with self._freeing:  # wait until the segments that were dropped are really removed
                pass
        removals = self._removals_done
        if self._removals_synced < removals:
            self._files.sync_dir(self._directory)
            self._removals_synced = max(self._removals_synced, removals)

    def append_durability_marker(self, marker: bytes) -> None:
        """Record that some state outside the log is on disk. The record is not synced, because an open that misses it
        only syncs that state again."""
        with self._lock:
            if self.failure is None:
                with _unless_full():
                    self._append_if_room(TYPE_DURABILITY_MARKER, marker)

    def _append_if_room(self, record_type: int, payload: bytes) -> None:
        """Append a record on which nothing depends, unless the segment is full. The caller holds `_lock`."""
        writer = self.active
        if writer is None:
            return
        if writer.mapped:  # Other threads append without the lock, so the check and the append must be one step.
            writer.try_append(record_type, payload)
        elif writer.fits(len(payload)):
            writer.append(record_type, payload)

    # -- reading back -------------------------------------------------------------------------------------------------
    def replay(self, types: set[int] | None) -> Iterator[tuple[LogPosition, int, bytes]]:
        """Yield the records of these types from all live segments, oldest first, up to the end at the time of the
        call."""
        return replay_segments(self._files, types, self._plan())

    def _plan(self) -> list[tuple[int, str, int]]:
        """Return the number, the path and the present end of each segment, oldest first."""
        with self._lock:
            if self._closed:
                raise Closed("the WAL is closed")
            assert self.active is not None
            self._segments[-1].end = self.active.end
            return [(info.number, info.path, info.end) for info in self._segments]

    # -- retention ----------------------------------------------------------------------------------------------------
    def retain(self, name: str, oldest_segment_needed: int | None) -> None:
        """Call `declare_needed`, and then `free_unneeded`."""
        self.declare_needed(name, oldest_segment_needed)
        self.free_unneeded()

    def declare_needed(self, name: str, oldest_segment_needed: int | None) -> None:
        """Declare that `name` needs this segment and all later ones, or none if it is None."""
        with self._lock:
            self._retained[name] = oldest_segment_needed

    def free_unneeded(self) -> None:
        """Free the segments that no retainer needs. Any thread may call this.

        Their content is durably stored and recorded elsewhere, so they need not have been synced."""
        with self._freeing:
            # 1. Take the segments before `floor` out of the log.
            with self._lock:
                if self._closed:
                    raise Closed("the WAL is closed")
                assert self.active is not None
                needed = [number for number in self._retained.values() if number is not None]
                floor = min(self.active.number, *needed, self._syncing_from, self._oldest_watched())
                segments = [info for info in self._segments if info.number < floor]
                unsynced = [writer for writer in self._unsynced if writer.number < floor]
                unsynced_count = len(unsynced)
                self._removals_running += unsynced_count
                del self._segments[: len(segments)]
                del self._unsynced[: len(unsynced)]
                self._group_commit.unfinished = bool(self._unsynced)

            # 2. Free their files, oldest first. This is outside `_lock`, so that appends and syncs continue.
            try:
                while segments:
                    self._release(segments[0])
                    number = segments.pop(0).number
                    if unsynced and unsynced[0].number == number:
                        self._removals_done += 1
                        unsynced.pop(0).close()
                leftovers = [(number, path) for number, path in self._older_leftovers if number < floor]
                for number, path in leftovers:
                    self._files.remove(path)
                    self._older_leftovers.remove((number, path))
            finally:
                if segments:  # they could not be removed, so they stay in the log
                    with self._lock:
                        self._segments[:0] = segments
                        self._unsynced[:0] = unsynced
                        self._group_commit.unfinished = bool(self._unsynced)
                self._removals_running -= unsynced_count

    def _oldest_watched(self) -> int:
        """Return the oldest segment that is kept for watchers, or NEVER if there are none."""
        if not self.is_watched():
            return NEVER
        behind = 0
        for info in reversed(self._segments[:-1]):
            behind += info.end
            if behind >= WATCHED_SEGMENTS * self._segment_bytes:
                return info.number
        return ALL_SEGMENTS

    def _release(self, info: SegmentInfo) -> None:
        """Remove a segment's file, or keep it for recycling.

        Its name may come back after a power loss. The segment is then outside the chain, or still a valid part of it.
        If it was not synced, the log ends inside it, and `_sync_removals` ensures that no synced record follows."""
        # A sync of a recycled file is cheaper, because the file system has no new extent to record. But zeroing the
        # file costs as much IO as the log itself, so it pays only if the log is synced often.
        syncs = self._sync_count - self._syncs_at_release
        self._syncs_at_release = self._sync_count
        recycling_pays = syncs >= self._recycle_syncs and info.capacity == self._segment_bytes
        target = info.path.removesuffix(".wal") + FREE_SUFFIX
        # `file_mode` is 0 if no file has that name.
        if recycling_pays and len(self._free) < FREE_SEGMENTS_MAX and not file_mode(self._files, target):
            self._files.rename(info.path, target)
            self._free.append(target)
        else:
            self._files.remove(info.path)
        self._freed += 1

    def segments(self) -> list[int]:
        with self._lock:
            return [info.number for info in self._segments]

    @property
    def disk_bytes(self) -> int:
        return sum(info.capacity for info in tuple(self._segments))

    def bytes_after(self, segment: int) -> int:
        """Return the disk space of the segments after this one, up to `active_segment`."""
        with self._lock:
            return sum(info.capacity for info in self._segments if segment < info.number <= self.active_segment)

    @property
    def active_segment(self) -> int:
        assert self.active is not None
        return self.active.number

    @property
    def retainers(self) -> dict[str, int | None]:
        with self._lock:
            return dict(self._retained)

    def stats(self) -> dict[str, int]:
        with self._lock:
            return {
                "segments": len(self._segments),
                "active_segment": self._segments[-1].number,
                "bytes": self.disk_bytes,
                "appended_records": self.appended,
                "appended_bytes": self.appended_bytes,
                "syncs": self._sync_count,
                "rotations": self._rotations,
                "freed": self._freed,
                "recycled": self._recycled,
                "unsynced_records": self.appended - max(self._group_commit.covered, FOUND_SYNCED),
            }

    def check(self) -> None:
        """Assert the invariants. The models and the simulators call this after every step, while no other call runs."""
        active, group_commit = self.active, self._group_commit
        assert self._closed == (active is None)
        if active is None:
            return

        # The segments form one chain, which ends in the active one.
        numbers = [info.number for info in self._segments]
        assert [info.previous for info in self._segments[1:]] == numbers[:-1]
        assert numbers[-1] == active.number <= self._highest
        assert self._spare is None or active.number < self._spare.number <= self._highest

        # The segments that wait for a sync are consecutive ones at the end. The active one is among them only after a
        # rotation has failed.
        unsynced = [writer.number for writer in self._unsynced if writer.number != active.number]
        sealed = numbers[:-1]
        assert unsynced == sealed[len(sealed) - len(unsynced) :]
        assert self._unsynced or not group_commit.unfinished

        # No sync has claimed more than exists, or has succeeded before the takeover was done.
        assert group_commit.covered <= self.appended
        assert self._synced_end <= (active.number, active.end)
        assert self._removals_synced <= self._removals_done
        if self._takeover.companion is not None or self._takeover.resumed_segment == active.number:
            assert group_commit.covered == NOTHING_SYNCED

    def forked(self) -> None:
        """Replace the lock in the child of a fork, where the thread that held it does not exist. The log stays
        readable."""
        self._lock = self._unwrapped_lock = interrupt_safe(QuietLock())

    # -- closing ------------------------------------------------------------------------------------------------------
    def record_end(self) -> None:
        """Record how far the log has been synced, so that an incomplete copy of the directory is refused."""
        if self._recorded_end < self._synced_end:
            self._recorded_end = self._synced_end
            record_end(self._files, self._directory, self._recorded_end)

    def close(self, *, sync: bool = True) -> None:
        """Sync the log unless it has failed, and close its files. A second call does nothing."""
        with self._lock:
            if self._closed:
                return
        self.check_outside_sync()
        try:
            if sync and self.failure is None:
                self.sync()
                self.record_end()
        finally:
            self._closed = True
            self._group_commit.settle()
            with self._freeing, self._making, self._lock:
                self.soft_limit = 0
                writers = list(self._unsynced)
                if self.active is not None:
                    writers.append(self.active)
                if self._spare is not None:
                    writers.append(self._spare)
                self.active = None
                self._spare = None
                self._unsynced = []
                for writer in writers:
                    writer.close()


@contextlib.contextmanager
def _unless_full() -> Iterator[None]:
    """Suppress the error of a full disk."""
    try:
        yield
    except OSError as error:
        if error.errno not in NO_SPACE:
            raise


def _whole_pages(size: int) -> int:
    return (size + PAGE - 1) // PAGE * PAGE
