"""`db.watch`: the changes of a directory, read from its log.

A watcher is a position in the log, so it costs the writers neither memory nor time. While there are watchers, the log
keeps its newest segments after a flush (`WATCHED_SEGMENTS` in wal/log.py).
"""

from __future__ import annotations

import time
import weakref
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol, Self

from nokv._ext.db.apply import WritableStore
from nokv._ext.shared.db import read_changes
from nokv._ext.wal.segment import LiveSegmentReader
from nokv.api.arguments import successor
from nokv.api.changes import Change
from nokv.engine.background.signal import Signal
from nokv.engine.directory.contents import WAL_DIRECTORY
from nokv.engine.wal import Wal
from nokv.engine.wal.follow import Follower
from nokv.engine.write.writer import Writer
from nokv.env.ports import Files
from nokv.errors import Corruption, FellBehind, NotFound

__all__ = ["Change", "OwnLog", "Source", "Watcher", "watch_read_only"]

WAIT_S = 1.0  # after this time a waiting watcher notices a closed database, or a writer that died before its wake-up
POLL_S = 0.02  # the pause between two looks at a log that another process writes
ATTEMPTS = 3  # attempts to list the log while its files are being replaced
_RESUME_HINT = "watch again, then scan for the current state"


class Source(Protocol):
    """The end of a log that is being written. The log is kept for the watcher until `close`."""

    def position(self) -> tuple[int, int]:
        """Return the active segment, and then the newest sequence. Raises Closed."""
        ...

    def wait(self, ready: Callable[[], bool], timeout_s: float) -> None:
        """Sleep until a write or a `wake`, unless `ready()` returns True. This may return early."""

    def wake(self) -> None: ...
    def close(self) -> None: ...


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
    ) -> None:
        """`check_family` raises NotFound once the family has been dropped."""
        self._source, self._files, self._log = source, files, log
        self._check_family = check_family
        self.emptied = False  # the last record has deleted the whole family, as the first step of a drop does
        self._prefix = bytes([family]) + prefix
        self._number, self._sequence = source.position()
        if after is not None and after != self._sequence:
            if after > self._sequence:  # a crash may have lost writes that were not synced
                source.close()
                raise FellBehind(f"the database has no sequence {after}", hint=_RESUME_HINT)
            self._number, self._sequence = 0, after
        self._segment: tuple[LiveSegmentReader, int] | None = None
        self._pending: deque[tuple[int, bytes, bytes | None, bytes | None]] = deque()
        self.closed = False

    @property
    def sequence(self) -> int:
        """Every change up to this sequence has been returned. `watch(after=sequence)` continues from here."""
        return self._pending[0][0] - 1 if self._pending else self._sequence

    def poll(self, timeout_s: float | None = 0) -> Change | None:
        """Return the next change, or None after `timeout_s` seconds or a `close`.

        Raises FellBehind, Closed, and NotFound if the family was dropped."""
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        while not self.closed:
            if self._is_over():
                self._pending.clear()
                self._source.close()
                self._check_family()
            elif self._pending:
                if (change := self._change(*self._pending.popleft())) is not None:
                    return change
            elif (target := self._source.position()[1]) > self._sequence:
                self._read(target)
                if deadline is not None and not self._pending and time.monotonic() > deadline + WAIT_S:
                    break  # other keys are written faster than we read
            elif (left_s := WAIT_S if deadline is None else deadline - time.monotonic()) > 0:
                self._source.wait(self._is_ready, min(left_s, WAIT_S))
            else:
                break
        return None

    def _is_ready(self) -> bool:
        return self.closed or self._is_over() or self._source.position()[1] > self._sequence

    def _is_over(self) -> bool:
        """Return True if the family is gone and the next record may be of another one that has got its id."""
        if self.emptied:
            try:
                self._check_family()
            except NotFound:
                return True
        return False

    def _read(self, target: int) -> None:
        if self._segment is not None and self._advance(*self._segment, target):
            return
        for _ in range(ATTEMPTS):
            follower = Follower(self._files, self._log)
            follower.number = self._number
            try:
                for segment, end, _path in follower.segments():
                    self._number, self._segment = segment.number, (segment, end)
                    if self._advance(segment, end, target):
                        return
            except (Corruption, FileNotFoundError):  # a segment was freed meanwhile
                continue
        self._source.close()
        self._check_family()
        raise FellBehind(
            f"the changes after sequence {self._sequence} are not in the log",
            hint=f"the watcher was too slow, or tables were ingested: {_RESUME_HINT}",
        )

    def _advance(self, segment: LiveSegmentReader, end: int, target: int) -> bool:
        before = self._sequence
        self._sequence = read_changes(segment, end, before, target, self._prefix, self._pending)
        return self._sequence > before

    def _change(self, sequence: int, key: bytes, value: bytes | None, end: bytes | None) -> Change | None:
        self.emptied = end is not None and key == self._prefix[:1] and end > key + b"\xff"
        if end is None:
            return Change("delete" if value is None else "put", key[1:], value, sequence)
        key, end = max(key, self._prefix), min(end, successor(self._prefix) or end)
        return Change("delete_range", key[1:], None, sequence, end[1:] or None) if key < end else None

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        if (change := self.poll(None)) is None:
            raise StopIteration
        return change

    def close(self) -> None:
        """End the iteration, even in a thread that is waiting."""
        self.closed, self._segment = True, None
        self._source.wake()
        self._source.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()


class OwnLog:
    """The `Source` of a directory that this process alone writes."""

    def __init__(self, store: WritableStore, wal: Wal, writer: Writer, check: Callable[[], object]) -> None:
        self._store, self._wal, self._watchers, self._check = store, wal, writer.watchers, check
        self._signal = Signal()
        self._reference = weakref.ref(self._signal, self._watchers.discard)
        self._watchers.add(self._reference)
        wal.is_watched = partial(bool, self._watchers)

    def position(self) -> tuple[int, int]:
        self._check()
        return self._wal.active_segment, self._store.sequence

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
    return Watcher(_PolledLog(db), db._files, f"{db.path}/{WAL_DIRECTORY}", check(), prefix, check)


class _PolledLog:
    """The `Source` of a directory that another process writes."""

    def __init__(self, db: Any) -> None:
        self._db = db

    def position(self) -> tuple[int, int]:
        self._db.refresh()
        return 0, self._db.sequence  # The watcher searches the log from its oldest segment.

    def wait(self, ready: Callable[[], bool], timeout_s: float) -> None:
        time.sleep(min(timeout_s, POLL_S))

    def wake(self) -> None:
        """Do nothing, because every wait is short."""

    def close(self) -> None:
        """Do nothing, because no log is kept."""
