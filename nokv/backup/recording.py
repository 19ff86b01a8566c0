"""Stores one base and the chain of changes that follows it.

A `Recording` is a state machine that the follower's thread drives. That thread reads the source, and puts the changes
of about a second into the outbox as one object. All requests to the repository are background work, so that neither a
long base nor a slow bucket keeps it from reading:

    prepare   connects, lists the repository, and takes the snapshot, or resumes an earlier chain (resuming.py)
    send      stores the objects of the outbox in order. It is repeated until that succeeds
    base      stores the snapshot, once the first object is there
    clean up  removes a base that has failed

The outbox is bounded. While it is full, nothing is read. The source then either still has the changes afterwards, or
the chain ends with a named gap.
"""

import math
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from nokv.backup.background import Ports
from nokv.backup.catalog import FOLLOWED, PRUNED, Catalog, read_catalog
from nokv.backup.chain import END, HEARTBEAT_S, Ending, Entry, Link, delete_chain, encode_changes, why_blurred
from nokv.backup.create import open_repository
from nokv.backup.listing import BACKUP_FILE, Backup
from nokv.backup.prune import discard
from nokv.backup.resuming import Resumable, claim, find_resumable
from nokv.backup.storage import CHANGES, Storage, write_once
from nokv.backup.tail import Broken, Reading, Start, Tail
from nokv.backup.upload import Say, Upload
from nokv.cluster.timestamps import physical_ms
from nokv.engine.directory.ancestry import Stretch
from nokv.errors import Busy, NoKVError, NotAllowed, NotFound, NotSupported, PreconditionFailed, RetryError, Unavailable

OBJECT_S = 0.95  # a little less than a second, so that each poll of a cluster makes an object
OBJECT_BYTES = 4 << 20  # an object ends early at this size, before compression
ENTRY_BYTES = 100  # the memory of an entry beside its content
OUTBOX_BYTES_MAX = 64 << 20
RETRY_S = 1.0
CHECK_S = 10.0  # a busy sender checks this often that its base is still there, and an idle one with each heartbeat
BEHIND_S = 10.0  # a recording is behind if it has not reached the end of its source's changes for this long


class ChainWriter:
    """Cuts readings into objects. It uses neither a clock nor a repository.

    `add` collects entries, and `cut` turns them into the next object. An object holds the changes between two positions
    of the source, and restores a span of time. Normally both begin where those of the previous object have ended. A
    reading is *blurred* if the times of its writes are unknown. The next span then begins only at the next time that is
    known exactly, which leaves a gap.
    """

    def __init__(self, base_id: str, start: Start) -> None:
        self.objects = self.total_bytes = self.pending_bytes = 0
        self.base_id = base_id
        self._before = self._position = start.position  # the positions at which the next object begins and ends
        self._families = start.families
        self._first_families = start.families  # as they are before the next object
        self._entries: list[Entry] = []
        self._written = 0  # the time of the chain's last entry, if it has one
        # The next object's span. It has no beginning while the times of the last writes are unknown.
        self._since: int | None = start.timestamp
        self._until = start.timestamp
        self._newest = start.timestamp  # the time of the last entry
        self._covered = start.timestamp  # the end of the last object's span
        self._ends_in_gap = False  # the last object restores no time
        self._stretches: tuple[Stretch, ...] = ()  # the source's last ones, as of its last write

    @classmethod
    def resuming(cls, found: Resumable) -> ChainWriter:
        """Return a writer whose objects follow those of an earlier one."""
        chain, last = found.chain, found.last
        writer = cls(chain.base.id, Start(chain.until, last.after, found.families))
        writer.objects, writer.total_bytes = len(chain.links), sum(link.size for link in chain.links)
        writer._written, writer._stretches = last.entries[0].timestamp, last.stretches
        return writer

    @property
    def has_news(self) -> bool:
        """True if another object is needed to restore the newest entry.

        That is also the case if the entry has been stored, but in an object whose span ends before its time, or within
        a gap that has ended since."""
        has_gap_ended = self._ends_in_gap and self._since is not None
        return self.pending_bytes > 0 or self._covered < self._newest or has_gap_ended

    @property
    def until(self) -> int:
        """The last time that the chain can restore, once its objects are stored."""
        return self._until

    def must_cut_before(self, reading: Reading) -> bool:
        """Return True if this reading begins a gap. It then needs a new object, because each covers one span."""
        return reading.is_blurred and self._since is not None

    def add(self, reading: Reading) -> None:
        for entry in reading.entries:
            if isinstance(entry.content, dict):
                self._families = entry.content
            self.pending_bytes += ENTRY_BYTES + len(entry.content)
            self._newest = self._written = entry.timestamp
        self._entries += reading.entries
        self._position = reading.position
        if reading.stretches is not None:
            self._stretches = reading.stretches
        if reading.is_blurred:
            self._since = None
        if reading.until is not None:
            self._until = reading.until
            if not reading.ends_blurred:
                self._since = self._since or reading.until

    def cut(self, ending: Ending | None = None, until: int | None = None) -> tuple[str, bytes]:
        """Return the path and the bytes of the next object. The last one has an `ending`, and may lower `until`."""
        self.objects += 1
        since = self._since or self._until + 1  # A span that begins after its end restores no time.
        self._until = until or self._until
        link = Link(self.objects, since, self._until, ending)
        path = link.path(self.base_id)
        # The first entry repeats the families, and tells a reader of this object alone when the last write was.
        entries = [Entry(self._written, self._first_families), *self._entries]
        data = encode_changes(path, self._before, self._position, entries, self._stretches)

        # The next object begins where this one ends.
        self._before = self._position
        self._covered = self._until
        self._ends_in_gap = self._since is None
        if self._since:
            self._since = self._until
        self._first_families = self._families
        self._entries = []
        self.total_bytes += self.pending_bytes
        self.pending_bytes = 0
        return path, data


class _Object(NamedTuple):
    path: str
    data: bytes
    current_s: float  # once it is stored, the repository has every write from before this monotonic time


class _Cancelled(Exception):
    """Unwinds the base of a recording that has been given up."""


class _BaseRemoved(PreconditionFailed):
    """The base of a running chain is gone."""


@dataclass(slots=True)
class Session:
    """The settings of a follower, and the knowledge that each of its recordings passes on to the next."""

    connect: Callable[[], Tail]
    storage: Storage
    ports: Ports
    say: Say
    source: str | None
    keep_s: int
    must_exist: bool
    catalog: Catalog | None = None  # the last one that was read, so that its lists are not read again
    has_lost_writes: bool = False  # the source has lost writes, and no chain has followed it since
    history_id: str = ""  # the history of its newest base
    may_resume: bool = True  # no recording has begun yet
    read_position: int = 0  # the furthest position that one of its chains has reached
    failed_bases: list[str] = field(default_factory=list)  # the ids of those that are still in the repository


class Recording:
    """One thread calls `step` until `is_finished`, and uses all other members.

    `error` is then what has kept the base from being committed, or has made it useless."""

    def __init__(self, session: Session) -> None:
        self.base: Backup | None = None
        """Set when the base has been committed. Nothing can be restored before."""
        self.chain: ChainWriter | None = None
        """Set when the snapshot has been taken."""
        self.since = 0
        """The time of the snapshot."""
        self.began_s = session.ports.monotonic_s()
        self.earlier_s = 0.0
        """The age that a resumed chain had when this recording began."""
        self.is_reading = True
        self.is_cancelled = self.is_finished = False
        self.error: BaseException | None = None
        self.problems: dict[str, NoKVError | OSError] = {}
        """The errors of reading and of sending that are being retried."""
        self.held_bytes = 0
        """The size of the unread changes that the source has removed."""
        self._session = session
        self._now_s = session.ports.monotonic_s
        self._resources = ExitStack()
        self._upload: Upload | None = None
        self._lost_from = session.history_id if session.has_lost_writes else ""
        self._resumed: Backup | None = None  # the base of the chain that it has resumed
        self._end_name = END
        self._ending: Ending | None = None
        self._reach: int | None = None  # the timestamp at which a chain that is continued may end

        # The sender removes objects from the outbox, and is the only one to count them as sent.
        self._outbox: deque[_Object] = deque()
        self._queued_bytes = self._sent_bytes = 0

        # Monotonic times.
        self._read_s = self.began_s  # every write from before this time has been read
        self._stored_s = self.began_s  # every write from before this time has been stored
        self._cut_s = self._checked_s = self.began_s  # of the last object, and of the last look at the base
        self._poll_s = self._retry_s = self.began_s  # of the next read, and of the next attempt to send

        # The background work. `_work` runs one after the other: prepare, base, clean up.
        self._sending: Future[None] | None = None
        self._work: Future[Callable[[], None]] | None = session.ports.start(self._prepare)
        self._is_base_begun = False

    @property
    def stored_s(self) -> float | None:
        """The monotonic time before which every write can be restored, or None without a base."""
        return None if self.base is None or self.is_cancelled else self._stored_s

    @property
    def is_open(self) -> bool:
        """True if it reads the source, and has not been told to end."""
        return self.is_reading and self._ending is None

    @property
    def is_behind(self) -> bool:
        return self._now_s() - self._read_s > BEHIND_S

    @property
    def has_more(self) -> bool:
        """True if the next step can read more at once."""
        return self.is_reading and self.chain is not None and not self._is_full and self._poll_s <= self._now_s()

    @property
    def _is_full(self) -> bool:
        return self._queued_bytes - self._sent_bytes >= OUTBOX_BYTES_MAX

    def end(self, ending: Ending, reach: int | None = None) -> None:
        """Read the source up to the present or to the timestamp `reach`, store everything, and finish."""
        if self._ending is None:
            self._ending, self._reach, self._poll_s = ending, reach, self._now_s()

    def cancel(self, error: BaseException | None = None) -> None:
        """Finish without storing anything more."""
        if not self.is_cancelled:
            self.is_cancelled, self.error = True, error
            self._stop_reading()

    def close(self) -> None:
        """Give up without a further step. The source is released as soon as no background work uses it."""
        self.cancel()
        if self._work is None:
            self._resources.close()
        else:
            self._work.add_done_callback(lambda _: self._resources.close())

    def step(self) -> None:
        """Take the results of the background work, read the source if that is due, and start further work."""
        self._collect()
        if self.is_reading and self.chain is not None:
            try:
                self._poll(self.chain)
            except Broken as error:
                self._session.say(f"a gap begins, because {error}")
                self._session.has_lost_writes |= error.ending is Ending.REPLACED
                self._end_chain(self.chain, error.ending, error.until)
            except NotSupported as error:
                self.cancel(error)

        if self.base is None and self._resumed is not None and self._stored_s >= self.began_s:
            self.base = self._resumed  # It has caught up.

        start = self._session.ports.start
        is_idle = self._work is None and self._sending is None
        if self.is_cancelled:
            if is_idle and not self.is_finished:
                self._work = start(self._clean_up)
        elif self._outbox and self._sending is None and self._now_s() >= self._retry_s:
            self._sending = start(partial(self._send, len(self._outbox)))
        elif is_idle and (self.base or self._resumed) and not self.is_reading and not self._outbox:
            self._finish()
        # Every committed base has its first object, so that a chain without one is known to be lost.
        if self._sent_bytes and not self._is_base_begun and not self.is_cancelled:
            self._is_base_begun = True
            self._work = start(self._store_base)

    def _collect(self) -> None:
        """Take the results of the background work. That of `_work` is a function which this thread has to call."""
        if self._work is not None and self._work.done():
            work, self._work = self._work, None
            if (error := work.exception()) is None:
                work.result()()
            elif self.is_cancelled and not isinstance(error, _Cancelled | NoKVError | OSError):
                raise error
            else:
                self.cancel(error)
        if self._sending is not None and self._sending.done():
            error, self._sending = self._sending.exception(), None
            self.problems.pop("sender", None)
            if isinstance(error, NoKVError | OSError) and self._is_base_begun and not isinstance(error, _BaseRemoved):
                self.problems["sender"] = error
                self._retry_s = self._now_s() + RETRY_S
            elif error is not None:
                self.cancel(error)

    def _finish(self) -> None:
        self.is_finished = True
        self._resources.close()

    # -- the base -----------------------------------------------------------------------------------------------------
    def _prepare(self) -> Callable[[], None]:
        def may_go_on(_done: int, _total: int) -> None:
            if self.is_cancelled:
                raise _Cancelled
            self._tail.check_base()

        session = self._session
        self._tail = tail = self._resources.enter_context(closing(session.connect()))
        open_repository(session.storage, must_exist=session.must_exist)
        self._discard_failed_bases()
        name = session.source
        if not name:
            name, session.catalog = tail.default_name(session.storage, session.catalog)
        if session.may_resume and (go_on := self._resume(name)) is not None:
            return go_on
        upload = Upload(
            session.storage,
            name,
            private=tail.private,
            full=False,
            say=session.say,
            progress=may_go_on,
            earlier=session.catalog,
            ports=session.ports,
        )
        self._upload = upload
        upload.lost_from, upload.read_position = self._lost_from, session.read_position
        upload.begin()
        upload.mark(f"{FOLLOWED}{session.keep_s}")
        snapshot_s, start = self._now_s(), tail.begin()

        def begin_chain() -> None:
            session.catalog = upload.catalog
            self._read_s = self._stored_s = self._cut_s = snapshot_s
            self.since = start.timestamp
            self.chain = ChainWriter(upload.id, start)
            self._enqueue(*self.chain.cut())

        return begin_chain

    def _resume(self, name: str) -> Callable[[], None] | None:
        """Take over the chain of an earlier follower. Return None if a base is needed."""
        session, now_ms = self._session, self._session.ports.clock.time_ms()
        try:
            session.catalog = read_catalog(session.storage, session.catalog)
        except NotFound:  # The first base creates the repository.
            return None
        found = find_resumable(session.storage, session.catalog, name, session.keep_s, now_ms)
        session.may_resume = False
        if found is None or found.chain.base.private != self._tail.private or not self._tail.resume(found):
            return None
        if (suffix := claim(session.storage, found.chain, private=self._tail.private)) is None:
            raise Busy("another follower has gone on with the last chain")

        def go_on() -> None:
            self._resumed, self._is_base_begun, self._end_name = found.chain.base, True, END + suffix
            session.history_id = found.chain.base.history_id
            self.since, self.chain = found.chain.until, ChainWriter.resuming(found)
            self.earlier_s = max(now_ms - physical_ms(found.chain.since), 0) / 1000
            # The writes since the chain's end are not stored yet, and an object is due at once.
            self._read_s = self._stored_s = math.nextafter(self.began_s, -math.inf)
            self._cut_s = -math.inf

        return go_on

    def _store_base(self) -> Callable[[], None]:
        assert self._upload is not None
        created = self._tail.store_base(self._upload)

        def announce() -> None:
            self.base = created.backup
            self._session.history_id = created.backup.history_id

        return announce

    def _clean_up(self) -> Callable[[], None]:
        """Remove what a cancelled recording has stored needlessly."""
        self._resources.close()
        if self._upload is not None and not self._upload.may_be_committed:
            self._upload.wait_for_files()
            self._session.failed_bases.append(self._upload.id)
        try:
            if isinstance(self.error, _BaseRemoved) and self.base is not None:
                delete_chain(self._session.storage, self.base.id)  # No prune would find the objects stored since.
            if not isinstance(self.error, Unavailable):
                self._discard_failed_bases()
        except (NoKVError, OSError) as error:
            self._session.say(f"could not remove an unfinished base yet: {error}")
        return self._finish

    def _discard_failed_bases(self) -> None:
        failed = self._session.failed_bases
        while failed:
            try:
                discard(self._session.storage, failed[-1])
            except (NotAllowed, PermissionError) as error:
                self._session.say(f"the unfinished backup {failed[-1]} stays until a prune: {error}")
            failed.pop()

    # -- reading ------------------------------------------------------------------------------------------------------
    def _poll(self, chain: ChainWriter) -> None:
        """Read the source once, if that is due. Raises Broken."""
        began_s = self._now_s()
        if self._ending is Ending.CONTINUED and self.is_behind and not self._tail.knows_times:
            raise Broken(Ending.BEHIND)  # The new base has the rest, whose times are lost in any case.
        if self._is_full:
            self.held_bytes = self._tail.held_bytes()
        if self._is_full or began_s < self._poll_s:
            return

        # 1. Read. The next read follows at once if the source has more changes already.
        reading = self._read_once()
        has_more = reading is not None and not reading.is_current
        self._poll_s = began_s if has_more else began_s + self._tail.poll_s
        if reading is not None:
            if chain.must_cut_before(reading):
                self._session.say(f"a gap begins, because {why_blurred(is_cluster=self._tail.knows_times)}")
                self._enqueue(*chain.cut())
            chain.add(reading)
            self._session.read_position = max(self._session.read_position, reading.position)
            if self.base is not None:  # This read proves that nothing was lost since the base.
                self._session.has_lost_writes = False
            if reading.is_current:
                self._read_s = began_s
        self.held_bytes = self._tail.held_bytes() if has_more else 0

        # 2. End the chain, if it has all that it needs.
        if self._ending is not None:
            has_reached = self._reach is not None and chain.until >= self._reach
            if has_reached or (reading.is_current if reading else self._ending is Ending.STOPPED):
                self._end_chain(chain, self._ending)
                return

        # 3. Cut an object. While the sender is busy, changes gather, so a slow bucket gets fewer and larger ones.
        # No heartbeat is stored while the source is unavailable, because it would cover no further time.
        is_due = began_s - self._cut_s >= (OBJECT_S if chain.has_news else HEARTBEAT_S) and not self._outbox
        has_changes_or_heartbeat = chain.pending_bytes > 0 or reading is not None
        if (is_due and has_changes_or_heartbeat) or chain.pending_bytes >= OBJECT_BYTES:
            self._enqueue(*chain.cut())
            self._cut_s = began_s
        elif not chain.has_news and not self._outbox:
            self._stored_s = self._read_s  # The source is idle, so the repository is current without an object.

    def _read_once(self) -> Reading | None:
        """Return None if the source is unavailable for now."""
        try:
            reading = self._tail.read()
        except (Unavailable, RetryError) as error:
            self.problems["reader"] = error
            return None
        except Broken, NotSupported:
            raise
        except (NoKVError, OSError) as error:
            raise Broken(Ending.FAILED, error) from error
        self.problems.pop("reader", None)
        return reading

    def _end_chain(self, chain: ChainWriter, ending: Ending, until: int | None = None) -> None:
        self._enqueue(*chain.cut(ending, until))
        self._enqueue(f"{CHANGES}/{chain.base_id}/{self._end_name}", b"")
        self._stop_reading()

    def _stop_reading(self) -> None:
        if self.is_reading and self.chain is not None:
            self._tail.stop_reading()
        self.is_reading = False

    def _enqueue(self, path: str, data: bytes) -> None:
        self._queued_bytes += len(data)
        self._outbox.append(_Object(path, data, self._read_s))

    # -- sending ------------------------------------------------------------------------------------------------------
    def _send(self, count: int) -> None:
        """Store the first objects of the outbox. Raises _BaseRemoved, and the errors of the repository."""
        storage = self._session.storage
        self._tail.make_durable()
        for _ in range(count):
            if self.is_cancelled:
                return
            if self.base is not None and self._now_s() - self._checked_s >= CHECK_S:
                names = {stored.path.partition("/")[2] for stored in storage.list(self.base.id)}
                if BACKUP_FILE not in names or PRUNED in names:  # The repository may also be emptied or unmounted.
                    raise _BaseRemoved(f"the base {self.base.id} has been removed from {storage.name}")
                self._checked_s = self._now_s()
            path, data, current_s = self._outbox[0]
            write_once(storage, path, data, private=self._tail.private)
            self._stored_s = current_s
            self._outbox.popleft()
            self._sent_bytes += len(data)
