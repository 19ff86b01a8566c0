"""Stores one base and the chain of changes that follows it.

Three threads work on a recording, so that neither a long base nor a slow bucket keeps it from reading its source:

    base     takes the snapshot, starts the other two, and stores the base
    reader   polls the tail, and puts the changes of about a second into the outbox as one object
    sender   stores the objects in order, and repeats each one until that succeeds

The outbox is bounded. While it is full, the reader waits. The source then either still has the changes afterwards, or
the chain ends with a named gap.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import closing
from typing import NamedTuple

from nokv.backup.background import in_background
from nokv.backup.catalog import FOLLOWED, PRUNED
from nokv.backup.chain import END, HEARTBEAT_S, Ending, Entry, Link, delete_chain, encode_changes
from nokv.backup.listing import BACKUP_FILE, Backup
from nokv.backup.storage import CHANGES, Storage
from nokv.backup.tail import Broken, Reading, Start, Tail
from nokv.backup.upload import Upload
from nokv.errors import NoKVError, NotSupported, PreconditionFailed, RetryError, Unavailable

__all__ = ["ChainWriter", "Recording"]

OBJECT_S = 0.95  # a little less than a second, so that each poll of a cluster makes an object
OBJECT_BYTES = 4 << 20  # an object ends early at this size, before compression
ENTRY_BYTES = 100  # the memory of an entry beside its content
OUTBOX_BYTES_MAX = 64 << 20
RETRY_S = 1.0
_NO_TIMESTAMP = 0  # for the first entry of each object, which only repeats the families
CHECK_S = 10.0  # a busy sender checks this often that its base is still there, and an idle one with each heartbeat


class ChainWriter:
    """Cuts readings into objects. It uses neither a clock nor a repository.

    `add` collects entries, and `cut` turns them into the next object. An object holds the changes between two positions
    of the source, and restores a span of time. Normally both begin where those of the previous object have ended. A
    reading is *blurred* if its writes may be much older than their timestamps say. The next span then begins only at
    the next time that is known exactly, which leaves a gap.
    """

    def __init__(self, base_id: str, start: Start) -> None:
        self.objects = self.total_bytes = self.pending_bytes = 0
        self.base_id = base_id
        self._before = self._position = start.position  # the positions at which the next object begins and ends
        self._families = start.families
        self._entries = [Entry(_NO_TIMESTAMP, start.families)]
        # The next object's span. It has no beginning while the times of the last writes are unknown.
        self._since: int | None = start.timestamp
        self._until = start.timestamp
        self._newest = start.timestamp  # the time of the last entry
        self._covered = start.timestamp  # the end of the last object's span

    @property
    def has_news(self) -> bool:
        """True if another object is needed to restore the newest entry.

        That is also the case if the entry has been stored, but in an object whose span ends before its time."""
        return self.pending_bytes > 0 or self._covered < self._newest

    def must_cut_before(self, reading: Reading) -> bool:
        """Return True if this reading begins a gap. It then needs a new object, because each covers one span."""
        return reading.is_blurred and self._since is not None

    def add(self, reading: Reading) -> None:
        for entry in reading.entries:
            if isinstance(entry.content, dict):
                self._families = entry.content
            self.pending_bytes += ENTRY_BYTES + len(entry.content)
            self._newest = entry.timestamp
        self._entries += reading.entries
        self._position = reading.position
        if reading.is_blurred:
            self._since = None
        if reading.until is not None:
            self._until = reading.until
            self._since = self._since or reading.until

    def cut(self, ending: Ending | None = None, until: int | None = None) -> tuple[str, bytes]:
        """Return the path and the bytes of the next object. The last one has an `ending`, and may lower `until`."""
        self.objects += 1
        since = self._since or self._until + 1  # A span that begins after its end restores no time.
        link = Link(self.objects, since, until or self._until, ending)
        path = link.path(self.base_id)
        data = encode_changes(path, self._before, self._position, self._entries)

        # The next object begins where this one ends, and first repeats the families.
        self._before = self._position
        self._covered = self._until
        if self._since:
            self._since = self._until
        self._entries = [Entry(_NO_TIMESTAMP, self._families)]
        self.total_bytes += self.pending_bytes
        self.pending_bytes = 0
        return path, data


class _Object(NamedTuple):
    path: str
    data: bytes
    current_s: float  # once it is stored, the repository has every write from before this monotonic time


class _Cancelled(Exception):
    """Unwinds the base of a recording that has been given up."""


class Recording:
    """A running recording. It owns `tail`. Any thread may use the public members.

    `finished` ends when all threads have, with the error that kept the base from being committed."""

    def __init__(self, storage: Storage, tail: Tail, name: str, keep_s: int, say: Callable[[str], None]) -> None:
        self.name = name
        self.base: Backup | None = None
        """Set when the base has been committed. Nothing can be restored before."""
        self.chain: ChainWriter | None = None
        self.began_s = time.monotonic()
        self.is_reading = True
        self.problems: dict[str, NoKVError | OSError] = {}
        """The errors that the reader and the sender are retrying."""
        self._storage = storage
        self._tail = tail
        self._say = say
        self._outbox: deque[_Object] = deque()
        self._outbox_bytes = 0
        self._changed = threading.Condition()  # guards the outbox, and announces changes of it and of the two below
        self._ending: Ending | None = None
        self._is_cancelled = False
        self._read_s = self.began_s  # every write from before this time has been read
        self._stored_s = self.began_s  # every write from before this time has been stored
        self.finished = in_background(lambda: self._run(keep_s))

    @property
    def stored_s(self) -> float | None:
        """The monotonic time before which every write can be restored, or None without a base."""
        return None if self.base is None or self._is_cancelled else self._stored_s

    def end(self, ending: Ending) -> None:
        """Read the source once more, store everything, and finish."""
        with self._changed:
            self._ending = self._ending or ending
            self._changed.notify_all()

    def cancel(self) -> None:
        """Finish without storing anything more."""
        with self._changed:
            self._is_cancelled = True
            self._changed.notify_all()

    # -- the base -----------------------------------------------------------------------------------------------------
    def _run(self, keep_s: int) -> None:
        def check_cancelled(_done: int, _total: int) -> None:
            if self._is_cancelled:
                raise _Cancelled

        tail = self._tail
        threads = []
        with closing(tail):
            try:
                with Upload(
                    self._storage, self.name, private=tail.private, full=False, say=self._say, progress=check_cancelled
                ) as upload:
                    upload.mark(f"{FOLLOWED}{keep_s}")
                    self._read_s = self._stored_s = time.monotonic()
                    chain = ChainWriter(upload.id, tail.begin())
                    self.chain = chain
                    first = chain.cut()  # every committed base has this object, so an empty chain is a lost one
                    threads.append(self._start(lambda: self._read(chain)))
                    self._storage.write(*first, private=tail.private)
                    threads.append(self._start(self._send))
                    self.base = tail.store_base(upload).backup
            except BaseException as error:
                self.cancel()
                if not isinstance(error, _Cancelled):
                    raise
            finally:
                errors = [thread.exception() for thread in threads]
                self.is_reading = False
        for failure in errors:
            if failure is not None:
                raise failure

    def _start(self, work: Callable[[], None]) -> Future[None]:
        """Start a thread whose failure ends the others."""
        future = in_background(work)
        future.add_done_callback(lambda done: self.cancel() if done.exception() else None)
        return future

    # -- the reader ---------------------------------------------------------------------------------------------------
    def _read(self, chain: ChainWriter) -> None:
        try:
            self._poll(chain)
            self._enqueue(*chain.cut(self._ending))
        except Broken as error:
            self._say(f"a gap begins, because {error}")
            self._enqueue(*chain.cut(error.ending, error.until))
        with self._changed:
            self._enqueue(f"{CHANGES}/{chain.base_id}/{END}", b"")
            self.is_reading = False

    def _poll(self, chain: ChainWriter) -> None:
        """Read until the recording ends. Raises Broken."""
        cut_s = time.monotonic()
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._outbox_bytes < OUTBOX_BYTES_MAX or self._is_cancelled)
                if self._is_cancelled:
                    return

            # 1. Read. Only a read that has begun after `end` is sure to have the last writes.
            began_s = time.monotonic()
            is_last = self._ending is not None
            reading = self._read_once()
            if reading is not None:
                if chain.must_cut_before(reading):
                    self._enqueue(*chain.cut())
                chain.add(reading)
                if reading.is_current:
                    self._read_s = began_s

            # 2. Cut an object. While the sender is busy, changes gather, so a slow bucket gets fewer and larger ones.
            # No heartbeat is stored while the source is unavailable, because it would cover no further time.
            is_due = began_s - cut_s >= (OBJECT_S if chain.has_news else HEARTBEAT_S) and not self._outbox
            has_changes_or_heartbeat = chain.pending_bytes > 0 or reading is not None
            if (is_due and has_changes_or_heartbeat) or chain.pending_bytes >= OBJECT_BYTES:
                self._enqueue(*chain.cut())
                cut_s = began_s
            elif not chain.has_news and not self._outbox:
                self._stored_s = self._read_s  # The source is idle, so the repository is current without an object.

            # 3. Wait for the next poll, unless the source has more changes already.
            if reading is not None and not reading.is_current:
                continue
            if is_last:
                return
            with self._changed:
                pause_s = began_s + self._tail.poll_s - time.monotonic()
                self._changed.wait_for(lambda: self._ending is not None or self._is_cancelled, pause_s)

    def _read_once(self) -> Reading | None:
        """Return None if the source is unavailable for now."""
        try:
            reading = self._tail.read()
        except (Unavailable, RetryError) as error:
            self.problems["reader"] = error
            return None
        except (Broken, NotSupported):
            raise
        except (NoKVError, OSError) as error:
            raise Broken(Ending.FAILED, error) from error
        self.problems.pop("reader", None)
        return reading

    def _enqueue(self, path: str, data: bytes) -> None:
        with self._changed:
            self._outbox.append(_Object(path, data, self._read_s))
            self._outbox_bytes += len(data)
            self._changed.notify_all()

    # -- the sender ---------------------------------------------------------------------------------------------------
    def _send(self) -> None:
        """Store the objects of the outbox in order. Raises PreconditionFailed if the base disappears."""
        checked_s = time.monotonic()
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._outbox or not self.is_reading or self._is_cancelled)
                if self._is_cancelled or not self._outbox:
                    return
                path, data, current_s = self._outbox[0]
            try:
                if self.base is not None and time.monotonic() - checked_s >= CHECK_S:
                    if not self._is_in_repository(self.base):
                        break
                    checked_s = time.monotonic()
                self._storage.write(path, data, private=self._tail.private)
            except (NoKVError, OSError) as error:
                self.problems["sender"] = error
                with self._changed:
                    self._changed.wait_for(lambda: self._is_cancelled, RETRY_S)
                continue
            self.problems.pop("sender", None)
            with self._changed:
                self._stored_s = current_s
                self._outbox_bytes -= len(self._outbox.popleft().data)
                self._changed.notify_all()

        # The base is gone, so its chain is useless, and no prune would find the objects that were stored since.
        self.cancel()
        delete_chain(self._storage, self.base.id)
        raise PreconditionFailed(f"the base {self.base.id} has been removed from {self._storage.name}")

    def _is_in_repository(self, base: Backup) -> bool:
        """Return False if the base has been pruned, or the repository has been emptied or unmounted."""
        names = {stored.path.partition("/")[2] for stored in self._storage.list(base.id)}
        return BACKUP_FILE in names and PRUNED not in names
