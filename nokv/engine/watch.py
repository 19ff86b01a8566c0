"""`db.watch`: the changes of a directory, read from its log.

A watcher is a position in the log, so it costs the writers neither memory nor time. While there are watchers, the log
keeps its newest segments after a flush (`WATCHED_SEGMENTS` in wal/log.py).
"""

import contextlib
import time
import weakref
from collections import deque
from collections.abc import Callable
from functools import partial
from operator import itemgetter
from typing import Any, Protocol, Self

from nokv._ext.db.apply import WritableStore
from nokv._ext.shared.db import read_changes
from nokv._ext.wal.segment import LiveSegmentReader
from nokv.api.arguments import successor
from nokv.api.changes import Change
from nokv.api.types import Timeout
from nokv.api.units import seconds
from nokv.engine.background.signal import Signal
from nokv.engine.directory.contents import WAL_DIRECTORY
from nokv.engine.wal import Wal
from nokv.engine.wal.follow import Follower
from nokv.engine.wal.index import LogIndex
from nokv.engine.write.writer import Writer
from nokv.env.ports import Files
from nokv.errors import Corruption, FellBehind, NotFound

__all__ = ["Change", "LogCursor", "LogRecord", "OwnLog", "Source", "Watcher", "watch_read_only"]

WAIT_S = 1.0  # after this time a waiting watcher notices a closed database, or a writer that died before its wake-up
POLL_S = 0.02  # the pause between two looks at a log that another process writes
ATTEMPTS = 3  # attempts to list the log while its files are being replaced
OLDEST_SEGMENT = 0  # a cursor at this segment searches the log from its beginning
_RESUME_HINT = "watch again, then scan for the current state"

LogRecord = tuple[int, bytes, bytes | None, bytes | None]
"""The sequence, the key after its family's id, the value of a put, and the end of a deleted range."""
LogEnd = tuple[int, int]
"""The number of a segment, and an offset in it."""
_sequence_of = itemgetter(0)  # the compiled reader makes plain tuples


class Source(Protocol):
    """The end of a log that is being written. The log is kept for the watcher until `close`."""

    def position(self) -> tuple[int, int]:
        """Return the active segment, and then the newest sequence. Raises Closed."""
        ...

    def log_end(self) -> LogEnd | None:
        """Return the place at which the next record will probably begin, or None if that is not known."""

    def wait(self, ready: Callable[[], bool], timeout_s: float) -> None:
        """Sleep until a write or a `wake`, unless `ready()` returns True. This may return early."""

    def wake(self) -> None: ...
    def close(self) -> None: ...


class LogCursor:
    """A position in the log, and the records of one prefix that have been read up to it. One thread at a time.

    `prefix` begins with the id of the family. `check_family` raises NotFound once the family has been dropped.
    `start` is where the log ended shortly before `sequence` was read. It saves reading the segment from its beginning,
    and is only a hint: if the records there do not continue `sequence`, the cursor searches for those that do.
    Without `start`, the first read takes such a hint from `index`, if there is one.
    """

    def __init__(
        self,
        files: Files,
        log: str,
        prefix: bytes,
        check_family: Callable[[], object],
        segment: int,
        sequence: int,
        start: LogEnd | None,
        index: LogIndex | None = None,
    ) -> None:
        self.prefix = prefix
        self.wanted = [prefix]  # the sorted prefixes whose records `read` keeps
        self.segment = segment
        self.sequence = sequence
        self.pending: deque[LogRecord] = deque()
        self.emptied = False  # the last record has deleted the whole family, as the first step of a drop does
        self._files = files
        self._log = log  # the path of its directory
        self._check_family = check_family
        self._start = start  # None after the first read
        self._index = index  # the same
        self._reader: tuple[LiveSegmentReader, int] | None = None  # the mapped current segment, and its end

    def at_the_end(self, source: Source) -> LogCursor:
        """Return a cursor for all families at the end of the same log."""
        start = source.log_end()
        segment, sequence = source.position()
        return LogCursor(
            self._files,
            self._log,
            prefix=b"",
            check_family=lambda: None,
            segment=segment,
            sequence=sequence,
            start=start,
        )

    def read(self, target: int) -> None:
        """Advance by about a megabyte, and at most to the sequence `target`. Raises FellBehind and NotFound."""
        if self._start is None and self._index is not None:
            self._start = self._index.find(self.sequence + 1)
        if self._start is not None:
            self._map_at(*self._start)
        self._start = self._index = None
        mapped = self._reader
        if mapped is not None:
            segment, end = mapped
            has_moved = self._advance(segment, end, target)
            if has_moved:
                return
        # The current segment has no more, so list the log again. If no segment has the next sequence, it is lost.
        for _ in range(ATTEMPTS):
            follower = Follower(self._files, self._log)
            follower.number = self.segment
            try:
                for segment, end, _path in follower.segments():
                    self.segment = segment.number
                    self._reader = (segment, end)
                    has_moved = self._advance(segment, end, target)
                    if has_moved:
                        return
            except Corruption, FileNotFoundError:  # a segment was freed meanwhile
                continue
        self._check_family()
        raise FellBehind(
            f"the changes after sequence {self.sequence} are not in the log",
            hint=f"the watcher was too slow, or tables were ingested: {_RESUME_HINT}",
        )

    def _map_at(self, number: int, offset: int) -> None:
        """Make reads begin at this offset of a segment. If the segment is gone, `read` finds out what that means."""
        follower = Follower(self._files, self._log)
        follower.number, follower.offset = number, offset
        with contextlib.suppress(Corruption, FileNotFoundError):
            segment, end, _path = next(follower.segments())
            self._reader = (segment, end)
            self.segment = self.segment or segment.number

    def _advance(self, segment: LiveSegmentReader, end: int, target: int) -> bool:
        """Read one piece of a segment into `pending`. Return False if that has not moved the position."""
        before = self.sequence
        self.sequence = read_changes(segment, end, before, target, self.wanted, self.pending)
        return self.sequence > before

    def feed(self, records: list[LogRecord]) -> None:
        """Add records that another cursor has read, except those before this position."""
        self.pending.extend(record for record in records if _sequence_of(record) > self.sequence)

    def skip_to(self, segment: int, sequence: int) -> None:
        """Move forward to this position without reading."""
        if sequence > self.sequence:
            self.segment = segment
            self.sequence = sequence
            self._reader = self._start = self._index = None

    def release(self) -> None:
        """Unmap the current segment, whose disk space would otherwise stay in use."""
        self._reader = None

    def take(self) -> Change | None:
        """Return the next pending change, or None. Raise NotFound if the family has been dropped at this position."""
        while True:
            if self.is_over():
                self.pending.clear()
                self._check_family()  # raises NotFound
            if not self.pending:
                return None
            change = self._change(*self.pending.popleft())
            if change is not None:
                return change

    def is_over(self) -> bool:
        """Return True if the family is gone and the next record may be of another one that has got its id."""
        if self.emptied:
            try:
                self._check_family()
            except NotFound:
                return True
        return False

    def _change(self, sequence: int, key: bytes, value: bytes | None, end: bytes | None) -> Change | None:
        """Return a record as a change, without the family's id. Return None if it deletes nothing of the prefix.

        This also sets `emptied`, if the record deletes from the family's first key to beyond its last one."""
        family = self.prefix[:1]
        self.emptied = end is not None and key == family and end > family + b"\xff"
        if end is None:
            return Change("delete" if value is None else "put", key[1:], value, sequence)
        # Cut a deleted range to the prefix. An end that is only the next family's id means no bound.
        key, end = max(key, self.prefix), min(end, successor(self.prefix) or end)
        return Change("delete_range", key[1:], None, sequence, end[1:] or None) if key < end else None


class Watcher:
    """An iterator of `Change`, made by `db.watch`. One thread reads it, and any thread may close it."""

    def __init__(
        self,
        source: Source,
        files: Files,
        log: str,
        family: int,
        prefix: bytes,
        check_family: Callable[[], object],
        after: int | None = None,
        index: LogIndex | None = None,
    ) -> None:
        """`check_family` raises NotFound once the family has been dropped. `index` finds `after` in the log."""
        start = source.log_end()
        segment, sequence = source.position()
        if after is not None and after != sequence:
            if after > sequence:  # a crash may have lost writes that were not synced
                source.close()
                raise FellBehind(f"the database has no sequence {after}", hint=_RESUME_HINT)
            segment, sequence, start = OLDEST_SEGMENT, after, None
        self._source = source
        self._cursor = LogCursor(files, log, bytes([family]) + prefix, check_family, segment, sequence, start, index)
        self.closed = False

    @property
    def sequence(self) -> int:
        """Every change up to this sequence has been returned. `watch(after=sequence)` continues from here."""
        cursor = self._cursor
        return int(_sequence_of(cursor.pending[0])) - 1 if cursor.pending else cursor.sequence

    def poll(self, timeout_s: Timeout = 0) -> Change | None:
        """Return the next change, or None after `timeout_s` seconds or a `close`.

        Raises FellBehind, Closed, and NotFound if the family was dropped."""
        deadline = None if timeout_s is None else time.monotonic() + seconds(timeout_s, "timeout_s")
        cursor = self._cursor
        try:
            while not self.closed:
                change = cursor.take()
                if change is not None:
                    return change
                _, newest = self._source.position()
                if newest > cursor.sequence:
                    cursor.read(newest)
                    if deadline is not None and not cursor.pending and time.monotonic() > deadline + WAIT_S:
                        break  # other keys are written faster than we read
                    continue
                left_s = WAIT_S if deadline is None else deadline - time.monotonic()
                if left_s <= 0:
                    break
                self._source.wait(self._is_ready, min(left_s, WAIT_S))
        except FellBehind, NotFound:
            self._source.close()
            raise
        return None

    def _is_ready(self) -> bool:
        if self.closed or self._cursor.is_over():
            return True
        _, newest = self._source.position()
        return newest > self._cursor.sequence

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        if (change := self.poll(None)) is None:
            raise StopIteration
        return change

    def close(self) -> None:
        """End the iteration, even in a thread that is waiting."""
        self.closed = True
        self._cursor.release()
        self._source.wake()
        self._source.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()


class OwnLog:
    """The `Source` of a directory that this process alone writes."""

    def __init__(self, store: WritableStore, wal: Wal, writer: Writer, check: Callable[[], object]) -> None:
        self._store = store
        self._wal = wal
        self._watchers = writer.watchers
        self._check = check  # raises if the database cannot be written any more
        self._signal = Signal()
        self._reference = weakref.ref(self._signal, self._watchers.discard)
        self._watchers.add(self._reference)
        wal.is_watched = partial(bool, self._watchers)

    def position(self) -> tuple[int, int]:
        self._check()
        return self._wal.active_segment, self._store.sequence

    def log_end(self) -> LogEnd | None:
        active = self._wal.active
        return None if active is None else (active.number, active.end)

    def wait(self, ready: Callable[[], bool], timeout_s: float) -> None:
        self._signal.clear()
        self._store._dirty = False  # so the next write calls `Writer.log_is_dirty`
        if not ready():
            self._signal.wait(timeout_s)

    def wake(self) -> None:
        self._signal.set()

    def close(self) -> None:
        self._watchers.discard(self._reference)


def watch_read_only(db: Any, family: str | None, prefix: bytes) -> Watcher:
    """Watch a database that was opened with `read_only=True`, and refresh it while doing so.

    The writer does not know of this watcher and keeps no log for it, so a flush can make it fall behind."""
    check = partial(db._family_number, None if family is None else db.family(family))
    number = check()
    return Watcher(_PolledLog(db), db._files, f"{db.path}/{WAL_DIRECTORY}", number, prefix, check_family=check)


class _PolledLog:
    """The `Source` of a directory that another process writes."""

    def __init__(self, db: Any) -> None:
        self._db = db

    def position(self) -> tuple[int, int]:
        self._db.refresh()
        return OLDEST_SEGMENT, self._db.sequence

    def log_end(self) -> None:
        """Return None, because only the writer knows where its log ends."""

    def wait(self, ready: Callable[[], bool], timeout_s: float) -> None:
        time.sleep(min(timeout_s, POLL_S))

    def wake(self) -> None:
        """Do nothing, because every wait is short."""

    def close(self) -> None:
        """Do nothing, because no log is kept."""
