"""The `DB` of one process in a shared directory.

An LSM engine normally belongs to one process, because its memtable and its list of tables are in that process's memory.
Python programs use processes where others use threads, so the workers of a web server all want the same directory.
Sending each call to a server process would cost a round trip and that server's GIL, and a call that is in flight when
the server dies has an unknown outcome.

So the processes share the write-ahead log instead. Each open handle is a *member*, and maps the log's last segment and
a small *control page*, which has a lock, the end of the log and the newest sequence number. SQLite's WAL mode
coordinates its processes in a similar way. Reads work like those of a RocksDB secondary instance, which tails the log
and the manifest, except that every read catches up first:

    put, write, commit    this process appends to the log, under the control page's lock (_ext/shared/db.pyx)
    get, scan, snapshot   this process follows the log to its end, and then reads its own tail (tail.py)
    flush, compact, ...   requests to the maintainer (member.py, maintainer.py), as is the next segment of the log

Three invariants hold:

1. The log is the only order of writes. A write has happened once the control page's sequence includes it, and every
   read that begins later sees it, in any process.
2. No write passes through another process. So none is in flight when that process dies, and none is sent twice.
3. Only one process at a time changes the manifest, the tables or the list of segments. That role is the *maintainer*.

The maintainer is normally a helper process, so that no member waits for another member's GIL. Starting one costs more
than a short program takes in all, so there is none until there is work for it. Until then, a process with few writes
syncs each of them itself. The files have the formats of any other directory, so a takeover after the maintainer's death
is an ordinary recovery. docs/internals/formats/shared.md describes the control page and the locks.
"""

from __future__ import annotations  # noqa: TID251 - public signatures name types that are imported on demand

import contextlib
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import nokv
from nokv._ext.base.batch import StaleBatch, WriteBatch
from nokv._ext.memtable.memtable import MemTable
from nokv._ext.read.iterator import family_bounds
from nokv._ext.read.version import Version
from nokv._ext.read.view import View
from nokv._ext.shared.controlpage import ControlPage
from nokv._ext.shared.db import SharedCore
from nokv._ext.wal.segment import LiveSegmentReader
from nokv.api.hidden import RECORDS_FAMILY
from nokv.engine.access import Access
from nokv.engine.compaction.cleanup import is_due_at_close
from nokv.engine.db import DB
from nokv.engine.directory.cache_only import revoke_cache_only
from nokv.engine.directory.checks import directory_name, typed_os_errors
from nokv.engine.directory.contents import WAL_DIRECTORY
from nokv.engine.handles import Family, Snapshot
from nokv.engine.reader import LiveManifest
from nokv.engine.shared import writer
from nokv.engine.shared.arguments import Setup
from nokv.engine.shared.claims import SharedClaims
from nokv.engine.shared.files import PinnedFiles, staged
from nokv.engine.shared.folder import PAUSE_S, TIMEOUT_S, WATCHING_BYTE, Word, retire
from nokv.engine.shared.handles import SharedFamily, SharedValidator
from nokv.engine.shared.member import Member, sleep_on
from nokv.engine.shared.reader import SharedReader
from nokv.engine.shared.tail import STATE_CLOSED, STATE_OPEN, Tail, Tails
from nokv.engine.shared.writer import SharedWriter, is_reserved_by_this_thread
from nokv.engine.tree.versions import VersionSet
from nokv.engine.wal.end import NO_END
from nokv.engine.wal.recovery import segment_name
from nokv.env.exit import after_atexit
from nokv.env.locks import collector_paused, interrupt_safe
from nokv.env.ports import Buffer, Files
from nokv.errors import Busy, Closed, Forked, NoKVError, NotSupported, PreconditionFailed, ReadOnly

if TYPE_CHECKING:
    from nokv.api.stats import Stats
    from nokv.engine.copies import Ticket
    from nokv.engine.sst.external import CheckedTable, ExportedFile


_shared_databases: weakref.WeakSet[SharedDB] = weakref.WeakSet()


class SharedDB(SharedCore, DB):
    """A directory that is open in several processes, as returned by `nokv.open(path, shared=True)`.

    Any thread may use it, and it keeps working in the child of a fork."""

    _port: SharedWriter
    _read_port: SharedReader
    _family_type = SharedFamily
    _validator = SharedValidator()
    _copies = 0  # see copies.py
    if TYPE_CHECKING:  # the stub of the compiled class cannot name the Python subclass

        def _fresh(self) -> Tail: ...

    def __init__(self, setup: Setup, durability: str) -> None:
        self.path = setup.path
        self._absolute_path = setup.path if os.path.isabs(setup.path) else setup.files.absolute(setup.path)
        self._home = self._location = frozenset([os.path.realpath(self._absolute_path)])
        self.durability = durability
        self._view = View(MemTable(1), (), Version([]))  # stays empty
        self._setup = setup
        self._files = setup.files
        self._now_ms = setup.clock.time_ms
        self._access = Access(setup.path, read_only=False, calls=None)
        self._family_handles = weakref.WeakValueDictionary()
        self._claims = SharedClaims()
        self._families: dict[str, int] = {}
        self._family_id = partial(_family_id, weakref.ref(self))
        self._mutex = interrupt_safe(threading.RLock())  # guards joining and catching up
        self._tails = Tails(setup, partial(_family_number, weakref.ref(self)))
        self._earlier_gets = self._earlier_scans = 0  # counted by earlier tails
        self._reserved_timeout_s = TIMEOUT_S  # how long a write waits while the log is reserved

        self._member: Member | None = None  # None before the first use, and after a fork
        self._joined_sequence = 0  # the newest sequence when this process joined
        self._joined_end = NO_END  # the end of the log at that time

        self._port = SharedWriter()
        self._read_port = SharedReader()
        self._closed_synced = False  # the close has synced everything, so a late `sync` has nothing to do

        self._state = STATE_OPEN
        _shared_databases.add(self)

    def _membership(self) -> tuple[Member, ControlPage]:
        """Return this process's member and control page. Join first if necessary, which is at the open and after a
        fork."""
        member, page = self._member, self._page
        if member is not None and page is not None and page.descriptor.fileno() >= 0:
            return member, page
        if member is not None and member.pid != os.getpid():  # forked by C code that runs no hooks of Python
            self._forked()
        with self._mutex:
            self._check_open()
            if self._member is None or self._page is None or self._page.descriptor.fileno() < 0:
                self._forget_page()
                if self._member is not None:
                    self._member.leave()
                self._member = Member(self._setup, partial(_unmap_removed, weakref.ref(self)))
                page = self._member.join()
                if not self._setup.for_cache:
                    with typed_os_errors(self.path, "written"):
                        revoke_cache_only(self._files, self.path)
                self._page = page
                self._joined_sequence = self._page[Word.SEQUENCE]
                self._joined_end = self._page[Word.SEGMENT], self._page[Word.END]
            return self._member, self._page

    def _forget_page(self) -> None:
        """Drop the state that depends on the control page. The tail stays, but is compared with the manifest before its
        next use."""
        if self._tail is not None:
            self._tail.manifest = 0
        self._append_to(None, 0)
        self._names = 0  # the compiled code then reloads the families
        self._check_at_ns = self._delete_check_at_ns = self._queued_until_ns = 0

    @property
    def _has_log_failed(self) -> bool:
        """Whether a write or a sync has failed in any process, after which all members are read-only."""
        page = self._page
        return page is not None and bool(page[Word.FAILED])

    def _ask(self, operation: str, *arguments: object) -> Any:
        """Send a request to the maintainer, and return its answer. See `Member.ask`."""
        self._check_open()
        member, page = self._membership()
        page.check_outside()
        try:
            return member.ask(operation, *arguments)
        except ReadOnly:
            self._note_refusal()
            raise

    def _note_refusal(self) -> None:
        """Call this when the program gets ReadOnly. If the log has failed, the close then need not report that."""
        if self._has_log_failed:
            self._access.has_refused = True

    # -- reads --------------------------------------------------------------------------------------------------------
    def _catch_up_alone(self) -> bool:
        """Catch up, unless that means waiting for another process. Return True if it has been done."""
        self._check_open()
        page = self._page
        is_joined = page is not None and page.descriptor.fileno() >= 0
        if not is_joined or self._read_port.advance_tail(self, has_flushed=False) is None:
            return False
        self._see_families()
        return True

    def _see_declarations(self) -> None:
        self._read_port.read_families(self)

    def _announce(self, family: Family, *, outlasts_readers: bool) -> None:
        """Make every member reload the declarations before its next call on a family."""
        _, page = self._membership()
        with page:
            page.count(Word.NAMES)
        self._see_families()

    def _set_tail(self, tail: Tail | None) -> None:
        """Make reads use `tail`. The previous one stops following the log, and its counts are kept."""
        old, self._tail = self._tail, tail
        if old is not None and old is not tail:
            old.retire()
            self._earlier_gets += old._gets
            self._earlier_scans += old._scans

    @property
    def _versions(self) -> VersionSet:
        return self._fresh().versions

    @property
    def sequence(self) -> int:  # type: ignore[override]
        return self._fresh().sequence

    @property
    def _expiring(self) -> bool:  # type: ignore[override]
        return self._fresh()._expiring

    def refresh(self) -> bool:
        """Return False, because a shared database is always up to date."""
        self._check_open()
        return False

    # -- writes -------------------------------------------------------------------------------------------------------
    @contextlib.contextmanager
    def _reserved(self) -> Iterator[None]:
        """Let only this thread write during the block, so that its transactions cannot conflict. Reads and background
        work continue. Other writers raise Busy after `_reserved_timeout_s`."""
        _, page = self._membership()
        # `unreserve` ends any reservation of this thread, and otherwise does nothing. So it is also called after a
        # failed wait, which an interrupt may have ended just after it reserved. The exception is a thread that has the
        # reservation already, in another greenlet: a failed wait must leave that one alone.
        must_unreserve = not is_reserved_by_this_thread(page)
        try:
            self._port.await_turn(self, page, reserve=True)
            must_unreserve = True
            yield
        finally:
            if must_unreserve:
                page.unreserve()

    def _segment_path(self, number: int) -> str:
        return f"{self.path}/{WAL_DIRECTORY}/{segment_name(number)}"

    def sync(self) -> None:
        """Write to disk everything that any process has written so far."""
        if not self._closed_synced:
            self._check_open()
            self._port.sync_log(self)

    def _write_if(self, batch: WriteBatch, check: Callable[[], None], sync: bool | None) -> None:
        self._port.admit(self, batch)
        self._fresh()  # so that little is left to follow while the others wait
        while True:
            with collector_paused:
                if self._write_checked(batch, check, sync):
                    return
            self._check_open()
            self._port.make_room(self, batch.size_bytes, batch._only_deletes)

    def _commit(self, batch: WriteBatch, check: Callable[[], Any], *, sync: bool | None = None) -> None:
        """Commit a transaction. `check` runs without the lock, and returns the ranges that were read if it had to
        compare them. Compiled code then checks them against the few writes that came in between."""
        while True:
            # While another process drops a family, the tail gets the deletion before `check` can see the drop.
            # The control page's sequence advances only after both, so a commit during a drop is checked again.
            _, page = self._membership()
            sequence = page[Word.SEQUENCE]
            if self._write_after(batch, sequence, None, check(), sync):
                return
            if self._must_keep(batch):
                raise StaleBatch("a family was declared while this write was waiting", hint="run it again")

    def _watch_source(self) -> _SharedLog:
        return _SharedLog(self)

    # -- families -----------------------------------------------------------------------------------------------------
    def family(self, name: str, *, create: bool = False) -> Family:
        """Return the family with this name. Raise NotFound if it does not exist, unless `create` is true."""
        self._see_families()
        return super().family(name, create=create)

    def _family_number(self, family: object) -> int:
        self._see_families()
        return super()._family_number(family)

    def _name_families(self, names: list[str]) -> None:
        if RECORDS_FAMILY in names:
            self._make_hidden_family()
        self._ask("make_families", names)

    def _make_hidden_family(self) -> None:
        """Create the family of declarations. Processes of release 0.10.0 cannot read the manifest after that."""
        for _ in range(int(TIMEOUT_S / PAUSE_S)):
            self._refuse_earlier_members()
            try:
                self._ask("make_hidden_family")
                return
            except NotSupported:  # The helper is of that release, and has outlived the member that started it.
                self._ask("retire")
                time.sleep(PAUSE_S)
        raise Busy(f"the helper of {self.path} is of release 0.10.0, and does not end", hint="end that process")

    def _hidden_family(self) -> Family:
        hidden = super()._hidden_family()
        # A process that has joined just before the creation knows the ids of the families, and can write with them.
        self._refuse_earlier_members()
        return hidden

    def _refuse_earlier_members(self) -> None:
        _, page = self._membership()
        if page.descriptor.sees_earlier_members():
            raise PreconditionFailed(
                f"{self.path} is open in a process of release 0.10.0, which does not know declarations",
                hint="upgrade or end all such processes first; they cannot open the directory afterwards",
            )

    def _drop_family(self, name: str) -> None:
        self._ask("drop_family", name)
        self._see_families()

    # -- the maintainer's work ----------------------------------------------------------------------------------------
    def _flush_now(self) -> None:
        self._ask("flush")

    def compact(self, start: bytes | None = None, end: bytes | None = None) -> None:
        """Have the maintainer compact the database or a range of it. See `DB.compact`."""
        if start is None and end is None:
            self._ask("compact")
        else:
            self._compact_family(0, start, end)

    def _compact_garbage(self, size: int) -> None:
        """Have the maintainer free about `size` bytes, if there is that much garbage. Unlike `compact`, this needs
        little additional room."""
        self._ask("compact_garbage", size)

    def _compact_family(self, number: int, start: Buffer | None, end: Buffer | None) -> None:
        family_bounds(number, start, end)  # validates the bounds
        self._ask("compact_range", number, *(None if key is None else bytes(key).hex() for key in (start, end)))

    # -- work with the caller's paths, which only this process can resolve --------------------------------------------
    @contextlib.contextmanager
    def _flushed(self) -> Iterator[VersionSet]:
        """Flush, and yield the version set. Its tables can be linked or copied even if a compaction removes them
        meanwhile."""
        self.flush()
        files = cast(Files, PinnedFiles(self._setup.files))
        manifest = LiveManifest(self.path, files, self._setup.clock, self._setup.lsm_options)
        with contextlib.closing(manifest):
            yield manifest.read()

    def _write_checkpoint(self, target: str) -> None:
        with self._flushed() as versions:
            self._write_checkpoint_of(versions, target)

    def _link_tables(self, directory: str) -> list[ExportedFile]:
        """Flush, and hard-link every table into `directory`. See `DB._link_tables`."""
        from nokv.engine.tree.ingest import link_tables

        directory = directory_name(directory)
        with typed_os_errors(directory, "linked to"), self._flushed() as versions:
            return link_tables(versions, directory)

    def _ingest(self, groups: list[list[str | CheckedTable]]) -> None:
        paths = [[each if isinstance(each, str) else each.table.path for each in group] for group in groups]
        self._check_open()
        with typed_os_errors(self.path, "written"), staged(self._setup.files, self.path, paths) as names:
            self._ask("ingest", names)

    def _export(
        self,
        directory: str,
        ranges: Sequence[tuple[str, bytes | None, bytes | None]],
        snapshot: Snapshot | None,
        tombstones: bool,
    ) -> list[ExportedFile]:
        from nokv.engine.tree.ingest import export_tables

        if snapshot is not None:
            raise NotSupported("a shared database cannot export an earlier snapshot", hint="leave snapshot= out")
        self.flush()
        versions = self._versions
        files = self._files_for_copy(versions)
        return export_tables(versions, directory, ranges, versions.last_sequence, files=files, tombstones=tombstones)

    def _call_after_flush(self, callback: Callable[[], None]) -> None:
        raise NotSupported("a shared database cannot report its flushes, because another process may do them")

    def stats(self) -> Stats:
        """Return the maintainer's counters and gauges. The reads, the writes and the cache are this handle's."""
        stats: dict[str, Any] = self._ask("stats")
        tail = self._fresh()
        member, page = self._membership()
        with self._mutex:
            snapshots = sum(len(each._snapshot_sequences()) for each in self._tails.live)
        stats["entries"].update(memtable=len(tail._view.mem), sequence=tail.sequence, snapshots=snapshots)
        stats["write"].update(puts=self._puts, deletes=self._deletes, range_deletes=self._range_deletes)
        stats["write"].update(batches=self._batches, bytes=self._written_bytes)
        stats["write"].update(pauses=page.pauses, paused_ms=int(page.paused_s * 1000))
        stats["read"] = {"gets": self._earlier_gets + tail._gets, "scans": self._earlier_scans + tail._scans}
        stats["cache"].update(tail.versions.cache.stats())
        stats["shared"] = {  # These keys call the maintainer the holder.
            "holder_pid": page[Word.MAINTAINER],
            "is_holder": member.maintainer is not None,
            "takeovers": page[Word.TERM] - 1,
        }
        return cast("Stats", stats)

    @property
    def _is_removed(self) -> bool:
        """Whether the directory's control page has been removed, so that no other process can join this one."""
        return self._member is not None and self._member.has_entered and self._member.folder.is_removed

    def _retire(self) -> bool:
        """Make all reads and writes of all members fail from now on, and end the helper without a close. This is for a
        cache that replaces its database. Return True if no process is changing the files any more."""
        member, page = self._member, self._page
        return member is not None and page is not None and member.pid == os.getpid() and retire(page)

    def __reduce__(self) -> Any:
        """Pickle the path and the options. The copies that one process unpickles are one handle."""
        from nokv.engine.copies import ticket_of

        self._check_open()
        self._mark_sent()
        options = self._setup.options._asdict() | self._setup.lsm_options._asdict()
        arguments = {"create": False, "shared": True, "durability": self.durability, **options}
        return _unpickled, (ticket_of(self), self._absolute_path, arguments)

    def _mark_sent(self) -> None:
        """Let the receivers of a pickle keep the directory open until this handle closes."""
        with contextlib.suppress(NoKVError):  # the child of a fork cannot join, and the receiver's open will show why
            member, _ = self._membership()
            member.folder.mark_sent()

    def _keep_while_sent(self, copy: object) -> None:
        """Keep `copy` only until its sender closes. It is this handle or a cache on it, from another process."""
        from nokv.engine.shared.workers import keep_while_sent

        member, _ = self._membership()
        keep_while_sent(member.folder, copy)

    def __repr__(self) -> str:
        return f"<nokv.DB {self.path!r} shared, {'closed' if self.closed else 'open'}>"

    # -- closing ------------------------------------------------------------------------------------------------------
    def close(self) -> None:
        """Sync this process's writes and leave the directory. If it is the maintainer, another one takes over.

        Closing twice is harmless. An interrupt (Ctrl-C) ends the wait, but the close continues in the background."""
        if self._member is not None and self._member.pid != os.getpid():
            self._forked()
        if self._page is not None:
            self._page.check_outside()

        # 1. All copies that this process has unpickled are one handle, which stays open until the last one closes.
        if self._copies:
            from nokv.engine.copies import is_last_copy

            if not is_last_copy(self):
                if self._dirty and not self._has_log_failed:
                    self.sync()
                self._report_failure()
                return
        self._withdraw_ticket()

        try:
            # 2. Make this handle's writes durable. A maintainer in this process does that when it closes, below.
            self._report_failure()
            if not self.closed and not self._has_log_failed:
                if self._dirty and self._member is not None and self._member.maintainer is None:
                    with contextlib.suppress(Closed):  # by another thread
                        self._port.sync_log(self)
                self._closed_synced = True
                self._await_cleaning_helper()
                self._port.record_end(self)
        finally:
            # 3. Unmap everything and leave, even after an error.
            with self._mutex:
                self._state = STATE_CLOSED
                self._set_tail(None)
                self._forget_page()
                self._tails.close()
            self._claims.end_waits()
            if self._member is not None:
                self._member.leave()
            self._setup.files.let_go()
            _shared_databases.discard(self)

    def _report_failure(self) -> None:
        """Raise ReadOnly if the log has failed before this handle synced its writes, and no call has said so."""
        member, page = self._member, self._page
        if self.closed or member is None or page is None or not page[Word.FAILED] or page[Word.RETIRED]:
            return
        if self._port.may_lose_writes(self) and not self._access.has_refused and not member.folder.is_removed:
            self._note_refusal()
            cause, hint = "a write or a sync failed", "check the disk, close it in all processes and reopen"
            raise ReadOnly(f"{self.path}: the last writes may not be on the disk: {cause}", cause=cause, hint=hint)

    def _await_cleaning_helper(self) -> None:
        """Start a maintainer and wait for it, if its close would remove garbage and this is the last member.

        The wait is needed, because a helper that arrives after the last member has left does nothing."""
        member, page = self._member, self._page
        if member is None or page is None or page[Word.SEQUENCE] == self._joined_sequence:
            return
        # If no maintainer can start, for example while Python shuts down, the garbage stays for a later program.
        with contextlib.suppress(NoKVError, OSError, ImportError, RuntimeError):
            if page.descriptor.sees_members() or page.has_maintainer():
                return
            versions = self._tails.manifest.read()
            if versions.current.stored_bytes() < writer.CLEANED_BYTES_MIN or not self._earns_survey(versions, page):
                return
            from nokv.engine.compaction.survey import Survey

            tail = self._fresh()
            view = tail._view
            garbage = Survey().measure(view.version, [view.mem], (), self._now_ms()).homes.total()
            garbage += sum(tail.versions.values.dead_bytes().values())
            if is_due_at_close(garbage, view.version.stored_bytes(), self._setup.lsm_options.table_garbage_percent):
                member.await_maintainer()

    def _earns_survey(self, versions: VersionSet, page: ControlPage) -> bool:
        """Apply the rule of background/closing.py to the writes since this process joined.

        They are read from the log, because the tail would first have to read what all earlier runs have left there."""
        from nokv.engine.background.closing import earns_survey, written_in, written_to

        number, offset = self._joined_end
        if number == page[Word.SEGMENT] and offset:
            segment = LiveSegmentReader(self._files.map_file(self._segment_path(number)), number, offset)
            written = written_to(segment, page[Word.END])
        else:  # The log is new, or this run has filled a segment.
            written = written_in(self._fresh()._view.mem, self._joined_sequence)
        return earns_survey(versions, written, page[Word.SEQUENCE], self._now_ms())

    def __del__(self) -> None:
        """Leave the directory if the handle was dropped without a close. Its scans and snapshots stay readable."""
        if self.closed or sys.is_finalizing():  # then no other thread runs any more
            return
        if (member := self._member) is not None and member.pid == os.getpid():
            with contextlib.suppress(NoKVError):  # there is no caller to report to
                # The collector may run this on one of the engine's threads, for which the close would wait in turn.
                member.leave(wait=not threading.current_thread().name.startswith("nokv-"))

    def _leave_until_used(self) -> None:
        """Leave the directory, and join it again at the next use, as the child of a fork does."""
        member = self._member
        if member is None or member.pid != os.getpid():
            return
        if self._dirty:
            self._port.sync_log(self)
        self._port.record_end(self)
        with self._mutex:
            self._set_tail(None)
            self._forget_page()
            self._member = self._page = None
            self._dirty = False
        member.leave()

    def _forked(self) -> None:
        """Reset the handle in the child of a fork. The child joins the directory when it first uses the handle."""
        member = self._member
        self._member = self._page = None
        if not self._mutex.acquire(blocking=False):  # another thread of the parent was moving the tail
            self._set_tail(None)
        self._mutex = interrupt_safe(threading.RLock())
        self._access = Access(self.path, read_only=False, calls=None)
        self._forget_page()
        self._tails.forked()
        self._claims = SharedClaims()
        self._dirty = False
        if member is not None and member.maintainer is not None:
            member.maintainer.forked()


class _SharedLog:
    """The `Source` of a watcher. Its lock on a byte of the control page's file tells the maintainer to keep the log."""

    def __init__(self, db: SharedDB) -> None:
        self._db = db
        member, self._page = db._membership()
        with typed_os_errors(db.path, "read"):
            self._mark = member.folder.open_page()
            self._mark.mark(WATCHING_BYTE)

    def position(self) -> tuple[int, int]:
        self._db._check_open()
        if self._db._page is not self._page:
            raise Forked("the watcher was made before a fork", hint="call watch again in this process")
        return self._page[Word.SEGMENT], self._page[Word.SEQUENCE]

    def log_end(self) -> tuple[int, int]:
        return self._page[Word.SEGMENT], self._page[Word.END]

    def wait(self, ready: Callable[[], bool], timeout_s: float) -> None:
        ticket = self._page.arm()
        if not ready():
            sleep_on(self._page, ticket, timeout_s)

    def wake(self) -> None:
        self._page.wake()

    def close(self) -> None:
        self._mark.close()


def _unpickled(ticket: Ticket, path: str, arguments: dict[str, Any]) -> DB:
    from nokv.engine.copies import directory_identity, is_foreign, shared_copy

    copy = shared_copy((path, "shared"), ticket, directory_identity(path), partial(nokv.open, path, **arguments))
    if is_foreign(ticket):
        cast(SharedDB, copy)._keep_while_sent(copy)
    return copy


# The handle gives the callbacks below to its own parts. They refer to it weakly, so that a handle that the program
# drops leaves the directory at once, and not at the next garbage collection.
def _alive(reference: weakref.ref[SharedDB]) -> SharedDB:
    db = reference()
    if db is None:
        raise Closed("the database is closed")
    return db


def _family_id(reference: weakref.ref[SharedDB], name: str) -> int:
    db = _alive(reference)
    db._see_families()
    number = db._families.get(name)
    if number is None:
        number = db._versions.family_id(name)
        db._read_port.read_families(db)  # the manifest lists a new family before the control page announces it
    return number


def _family_number(reference: weakref.ref[SharedDB], family: object) -> int:
    return _alive(reference)._family_number(family)


def _unmap_removed(reference: weakref.ref[SharedDB]) -> bool:
    db = reference()
    return db is not None and db._read_port.unmap_removed(db)


def _before_fork() -> None:
    """Finish sorting every memtable that a snapshot reads, because the child could not finish another thread's sort.

    The server of multiprocessing's "forkserver" imports the program's script, and then only forks until the program
    ends. It leaves the directories that the script has opened, which would otherwise stay in use."""
    caller = sys._getframe().f_back
    is_fork_server = caller is not None and caller.f_globals.get("__name__") == "multiprocessing.forkserver"
    for db in list(_shared_databases):
        if is_fork_server:
            with contextlib.suppress(NoKVError, OSError):  # it stays a member, and the workers' calls show the error
                db._leave_until_used()
        if db._tail is not None and db._member is not None:
            with contextlib.suppress(NoKVError):
                db._fresh()  # once here, and not once in each child
        for tail in list(db._tails.live):
            if tail._newest_snapshot:
                with contextlib.suppress(NoKVError):
                    next(tail.scan(limit=1), None)


def _after_fork_in_child() -> None:
    for db in list(_shared_databases):
        db._forked()


def _at_exit() -> None:
    for db in list(_shared_databases):
        with contextlib.suppress(NoKVError, OSError):  # the process is exiting, so there is no caller to report to
            db._copies = 0
            db.close()


os.register_at_fork(before=_before_fork, after_in_child=_after_fork_in_child)
after_atexit(_at_exit)
