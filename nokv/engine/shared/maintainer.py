"""The maintainer has the engine open, and does the work that only one process can do. It usually runs in a helper
process (helper.py).

It creates and syncs log segments, flushes, compacts and writes the manifest. Its engine receives the members' writes by
reading the log, as a recovery does. No user reads or writes that engine. A takeover is therefore an ordinary open that
postpones the replay of the log.

The end of the log is *lent* to the members (log.py). The few operations that the engine must order among the writes,
such as an ingest, take it back for their duration. The `on_` methods answer the members' requests, each on a thread of
its own. Two more threads replay the log and create the next segment ahead of time, so that members rarely wait.
"""

import contextlib
import os
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

from nokv._ext.read.view import View
from nokv._ext.shared.controlpage import ControlPage
from nokv.api.hidden import RECORDS_FAMILY
from nokv.engine.access import lacks_space
from nokv.engine.background.tasks import Step, StepQueue
from nokv.engine.db import DB, _open_databases
from nokv.engine.directory.ancestry import Recorder
from nokv.engine.directory.checks import typed_os_errors
from nokv.engine.directory.contents import SHARED_DIRECTORY, WAL_DIRECTORY
from nokv.engine.directory.mode import STANDALONE, check_open, read_mode
from nokv.engine.shared.arguments import MaintainerKind, Setup
from nokv.engine.shared.folder import WATCHING_BYTE, Folder, Word
from nokv.engine.shared.garbage import remove_garbage
from nokv.engine.shared.log import LentWal, check_end
from nokv.engine.shared.pace import pace_ns_per_kib
from nokv.engine.shared.requests import Server
from nokv.engine.tree.recovery import check_new
from nokv.engine.wal.reserve import Reserve
from nokv.env.executor import ThreadExecutor
from nokv.errors import Corruption, NoKVError, NotSupported, ReadOnly

if TYPE_CHECKING:
    from nokv.api.stats import Stats

READ_BYTES = 256 << 10  # how much of the log is replayed before other threads may run
LEAVING_S = 2.0  # how long a close waits for a member that is stopped with the control page's lock


class _Engine(DB):
    _log_type = LentWal
    _wal: LentWal


class _MembersLock:
    """A lock that does nothing. The directory stays locked when the engine closes, because every member has its own
    lock."""

    def release(self) -> None:
        pass


class Maintainer:
    """Opens the engine and serves the members. `page` must have claimed the maintainer's role.

    The constructor raises the errors of an open, and releases the claim in that case."""

    def __init__(self, setup: Setup, folder: Folder, page: ControlPage, kind: MaintainerKind) -> None:
        self._setup = setup
        self._page = page
        self._folder = folder
        self._member_page = folder.page  # the same page, with the slot that this process has as a member
        self.retiring = False  # another helper should take over
        self._synced_sequence = -1  # the control page's SYNC_WANTED at the last sync
        self._is_open = False  # the constructor has succeeded
        self._rotating = threading.Lock()  # held during a requested change of the segment
        self._compacting = threading.Lock()  # held during a requested compaction
        # Held while reading the log or while it is taken back from the members. Acquire it before the engine's locks.
        self._log_lock = threading.RLock()
        self._open_ended = threading.Event()  # requests wait until the open has succeeded or failed
        reader, preparer = ThreadExecutor("nokv-read-log"), ThreadExecutor("nokv-next-log")
        self._threads = (reader, preparer)
        self._reading = StepQueue(reader)
        self._preparing = StepQueue(preparer)

        with contextlib.ExitStack() as undo:
            undo.callback(page.descriptor.close)
            check_open(setup.path, STANDALONE, read_mode(setup.path, setup.files))
            if not setup.files.exists(f"{setup.path}/CURRENT"):
                may_create = not page[Word.SEGMENT]  # once the members have a log, a missing CURRENT is a loss
                check_new(setup.files, setup.path, may_create, read_only=False)
            check_end(setup.files, setup.path, page)

            # 1. Stop the members' appends, so that the recovery finds the end of the log standing still.
            page.timeout_s = LEAVING_S
            page[Word.MAINTAINER] = os.getpid()
            page[Word.HELPER] = kind
            with page:
                page[Word.OPEN] = 0
                page.count(Word.EPOCH)
                page.count(Word.TERM)
            if folder.has_lost_page:  # The members have not seen these stores, so raise.
                folder.check_page()

            # 2. Listen already, so that members see heartbeats during the recovery.
            reserve = Reserve(setup.files, f"{setup.path}/{WAL_DIRECTORY}")  # even a socket needs room
            self._server = reserve.spend(partial(Server, folder, self._answer, self._heartbeat))
            undo.callback(self._server.stop)
            undo.callback(self._open_ended.set)

            # 3. Recover, and lend the log to the members again.
            recorder = None if page[Word.SEGMENT] else Recorder(setup.files, setup.path, setup.clock).look()
            self._engine = engine = _open_engine(setup)
            undo.callback(engine.close)
            self._wal = engine._wal
            self._has_inherited_work = len(self._wal.segments()) > 1 or engine._versions.pick() is not None
            page[Word.FAILED] = 0
            self._wal.is_watched = partial(page.descriptor.is_marked, WATCHING_BYTE)
            if recorder is not None:  # No member has opened the log yet.
                recorder.begin(max(engine.sequence, self._wal.found_sequence))
            self._wal.attach(page, engine.sequence)
            self._is_open = True
            undo.pop_all()

    def begin(self) -> None:
        """Start answering requests."""
        self._open_ended.set()
        background = self._engine._background
        if background is not None:
            background.cleaner.measures_at_close = True  # The members' writes may be older than this maintainer.
            if background.cleaner.may_have_waste():  # the unread log may hold deletes
                background.reclaimer.start(self._engine)
        if self._has_inherited_work:  # most opens need no more threads
            self._soon(self._reading, self._resume_work)

    # -- in the background --------------------------------------------------------------------------------------------
    def tick(self) -> bool:
        """Replay and sync the members' writes. Return True if another call is needed even without further writes.

        The member's thread calls this once in each `sync_interval_ms` while members write."""
        page = self._page
        is_paced = self._heartbeat()  # the pace must be lifted again, even if the members stop writing
        if self._engine._access.refusal:
            page[Word.FAILED] = 1
        if page[Word.HELPER] and self._server.is_unreachable():  # the next helper creates a new socket
            self.retiring = True
        if page[Word.SEQUENCE] != self._engine.sequence:
            self._soon(self._reading, self._keep_up)
        if (wanted := page[Word.SYNC_WANTED]) != self._synced_sequence:
            self._synced_sequence = wanted
            with contextlib.suppress(ReadOnly):  # the control page records the failure, and the next write raises it
                self._wal.sync_all(background=True)
        return is_paced

    def _heartbeat(self) -> bool:
        """Count a heartbeat and set the write pace. Return True if writers are slowed. This method must not block."""
        self._page.count(Word.HEARTBEAT)
        if self._is_open:
            self._page[Word.PACE] = self._pace()
        return bool(self._page[Word.PACE])

    def _pace(self) -> int:
        """Return the delay in nanoseconds for each KiB that the members write."""
        view, setup = self._engine._view, self._setup
        if self._engine._access.last_error is not None:  # a compaction that has failed is not worth waiting for
            return 0
        unflushed = sum(mem.used_bytes for mem in (view.mem, *view.immutables))
        return pace_ns_per_kib(view.version.files(), unflushed, setup.options, setup.lsm_options)

    def _soon(self, steps: StepQueue, step: Step) -> None:
        """Run `step` on the thread of this queue."""
        with contextlib.suppress(RuntimeError):  # there is no thread: `on_room` does the work when it is needed
            steps.submit(self._engine, step)

    def _resume_work(self, _engine: object) -> None:
        """Resume the flushes and compactions that earlier maintainers have left."""
        with contextlib.suppress(OSError, ReadOnly, RuntimeError):  # the next flush tries again
            background = self._engine._writable()
            background.compactor.submit(self._engine)
            with self._log_lock:
                self._read_log()
                background.shorten_log(self._engine)

    def _keep_up(self, _engine: object) -> None:
        """Replay the members' new records, and begin the next segment before they run out of room."""
        with contextlib.suppress(OSError, ReadOnly):  # a member that runs out of room gets the same error
            self._read_log_for_deletes()
            epoch = self._page[Word.EPOCH]
            if self._wal.is_nearly_full():
                self._wal.move_on(epoch, size=0)

    def _prepare(self, _engine: object) -> None:
        """Create the file of the next segment ahead of time."""
        with contextlib.suppress(OSError, ReadOnly):  # as above
            self._wal.prepare(rapid=True)

    def _read_log_for_deletes(self) -> None:
        """Like `_read_log`, but overfill the memtable if the disk is full. The log may end in deletes that free it."""
        try:
            self._read_log()
        except ReadOnly as error:
            if not lacks_space(error.__cause__):
                raise
            self._read_log(flushes=False)

    def _read_log(self, *, sealed_only: bool = False, flushes: bool = True) -> None:
        """Replay the members' records into the engine's memtables. Like a writer, this may wait for flushes."""
        engine, buffer_bytes = self._engine, self._setup.options.write_buffer_bytes
        with self._log_lock, engine._access.write:
            writer = engine._writable().writer
            for reader, end, path in self._wal.unread(sealed_only=sealed_only):
                if flushes and len(engine._view.mem) and writer._log_is_long(engine._view.mem):
                    writer.replace_memtable(engine)
                while reader.offset < end:  # in pieces, between which a full memtable is replaced
                    stop = min(end, reader.offset + min(READ_BYTES, buffer_bytes))
                    try:
                        engine._replay_segment(reader, stop, engine.sequence, path)
                        if reader.offset < stop:
                            raise Corruption("a record of the log is damaged", path=path, offset=reader.offset)
                    except (Corruption, MemoryError) as error:
                        engine._access.refuse_writes(engine, f"the log cannot be read: {error!r}")
                        engine._writable()  # this raises the refusal
                    if flushes and engine._view.mem.used_bytes >= buffer_bytes:
                        writer.replace_memtable(engine)
            writer.on_write(engine)

    @contextlib.contextmanager
    def _alone(self) -> Iterator[DB]:
        """Let the engine write to the log itself. It has replayed all records, and the members wait until the block
        ends."""
        engine = self._engine
        with self._log_lock:
            self._read_log()  # most of it, while the members can still append
            self._wal.take_back()
            try:
                self._read_log()
            except BaseException:
                self._wal.lend_again()
                raise
            self._wal.all_read()
            try:
                yield engine
            finally:
                with engine._access.write:  # a flush must not begin a memtable in between
                    self._wal.lend(engine.sequence)

    # -- requests -----------------------------------------------------------------------------------------------------
    def _answer(self, operation: str, *arguments: Any) -> object:
        """Run the `on_` method of a request. ConnectionAbortedError makes the member send it again."""
        self._open_ended.wait()
        if not self._is_open:
            raise ConnectionAbortedError  # the open has failed: the member asks the next maintainer, or becomes it
        method: Callable[..., object] | None = getattr(self, f"on_{operation}", None)
        if method is None:
            raise NotSupported(f"the helper of {self._setup.path} does not know the request {operation!r}")
        try:
            with self._admit(operation), typed_os_errors(self._setup.path, "written"):
                return method(*arguments)
        finally:
            if self._folder.has_lost_page:  # any other answer would be wrong, and the member might ask forever
                self._folder.check_page()

    @contextlib.contextmanager
    def _admit(self, operation: str) -> Iterator[None]:
        """Run requested compactions one at a time, and refuse them while the maintainer is leaving."""
        if not operation.startswith("compact"):
            yield
            return
        with self._compacting:
            if self._wal.leaving:
                raise ConnectionAbortedError  # the member asks the next maintainer
            yield

    def on_wait(self) -> None:
        """Return when members may append, or raise the reason why they may not."""
        # While the log is taken back, `_log_lock` is held until it is lent again. While it is lent, only a replay holds
        # that lock, and members need not wait for a replay.
        until_lent = contextlib.nullcontext() if self._wal.lent else self._log_lock
        with until_lent:
            self._wal.segments()  # this reads the control page, which may record a failure
            self._engine._writable()
        if self._wal.active is not None and not self._wal.active.fits(0):  # a full segment keeps them out too
            self.on_room(self._page[Word.EPOCH], size=0)

    def on_room(self, epoch: int, size: int) -> None:
        """Begin a segment with room for `size` bytes, unless another member's request has ended the `epoch` already."""
        with self._rotating:
            if self._page[Word.EPOCH] != epoch:
                return
            if self._wal.is_far_ahead():  # this bounds the log that the engine has yet to replay
                self._read_log(sealed_only=True)
            self._move_on(epoch, size)
        self._soon(self._preparing, self._prepare)
        self._soon(self._reading, self._keep_up)

    def on_room_for_deletes(self, epoch: int, size: int) -> None:
        """Begin a segment that may take the reserve of a full disk. A member asks after `on_room` has failed."""
        with self._rotating, self._log_lock, self._engine._access.write:
            if self._page[Word.EPOCH] != epoch:
                return
            self._read_log(flushes=False)
            self._engine._writable().writer.prepare_for_deletes(self._engine)
            self._move_on(epoch, size, deletes=True)

    def _move_on(self, epoch: int, size: int, *, deletes: bool = False) -> None:
        try:
            self._wal.move_on(epoch, size, deletes=deletes)
        except OSError as error:
            message = f"{self._setup.path}: no new WAL segment: {error}"
            raise ReadOnly(message, cause=str(error), hint="free some space, then retry") from error

    def on_sync(self) -> None:
        self._wal.sync_all(background=False)

    def on_flush(self) -> None:
        self._read_log_for_deletes()
        self._engine.flush()

    def on_compact(self) -> None:
        self._read_log_for_deletes()
        self._engine.compact()

    def on_compact_range(self, family: int, *bounds: str | None) -> None:
        self._read_log_for_deletes()
        self._engine._compact_family(family, *(None if key is None else bytes.fromhex(key) for key in bounds))

    def on_compact_garbage(self, size: int) -> None:
        """Flush, and free about `size` bytes in steps that need little room. A cache waits for this when it is full."""
        epoch = self._page[Word.EPOCH]
        if self._page[Word.END] > self._setup.options.wal_segment_bytes:
            # The segment was made for a large record, and a flush cannot free it while it is the active one.
            with self._rotating, contextlib.suppress(OSError):  # on a full disk, go on without a new segment
                self._wal.move_on(epoch, size=0)
        self._read_log_for_deletes()
        self._engine._compact_now(partial(remove_garbage, self._engine._versions, size))

    def on_make_families(self, names: list[str]) -> None:
        with self._alone() as engine:
            engine._make_families(names)

    def on_make_hidden_family(self) -> None:
        """Release 0.10.0 lacks this request, so it never names that family in a manifest that it can read itself."""
        self.on_make_families([RECORDS_FAMILY])

    def on_drop_family(self, name: str) -> None:
        with self._alone() as engine:
            engine.drop_family(name)

    def on_ingest(self, groups: list[list[str]]) -> None:
        """Ingest tables that the member has placed in `shared/`. Its own paths may mean something else in this
        process."""
        folder = f"{self._setup.path}/{SHARED_DIRECTORY}"
        with self._alone() as engine:
            engine.ingest_sst([[f"{folder}/{os.path.basename(name)}" for name in group] for group in groups])

    def on_retire(self) -> None:
        self.retiring = True
        self._page.wake()

    def on_stats(self) -> Stats:
        return self._engine.stats()

    # -- closing ------------------------------------------------------------------------------------------------------
    def hurry(self) -> None:
        """Announce that a close is coming, so that waits for stopped members end. Any thread may call this."""
        self._wal.leaving = True

    def may_close(self) -> bool:
        """Return False during a requested compaction. It cannot be handed over and may take minutes, during which
        members still need new segments and syncs."""
        return not self._compacting.locked()

    def close(self) -> None:
        """Close the engine and release the maintainer's role. Without other members, the result is that of an ordinary
        close."""
        engine = self._engine
        try:
            self.hurry()
            # Other members have to wait for this close, so stop the compaction. The next maintainer resumes it.
            if self._page.has_others(self._member_page):
                engine._versions.runner.stop()
            self._server.stop()
            for thread in self._threads:
                thread.close()
            with contextlib.suppress(NoKVError, OSError):  # records that were not replayed stay in the log
                self._wal.take_back()
                self._read_log()
                self._wal.all_read()
            engine.close()
            # A member that closes now needs no other maintainer for its sync.
            if engine._closed_synced and self._wal.failure is None and not self._wal.lent:
                self._page[Word.CLOSED] = self._page[Word.EPOCH]
        finally:
            self._page.descriptor.close()

    def forked(self) -> None:
        """Release the engine in the child of a fork, which is not the maintainer."""
        self._server.close_sockets()
        engine = self._engine
        engine._forked()
        # The frames of the parent's threads keep the engine alive here. It must not keep removed tables on the disk.
        engine._versions.failure = "forked"  # so the close removes no file
        engine._versions.close()
        engine._view = View(engine._view.mem, engine._view.immutables, engine._versions.current)


def _open_engine(setup: Setup) -> _Engine:
    engine = _Engine(
        setup.path,
        files=setup.files,
        clock=setup.clock,
        executor=None,
        durability="process",  # `tick` syncs for the members that want it
        mode=STANDALONE,
        # Up to `l0_files_slow`, the pace slows the members. Only batches that are too large for pacing reach this
        # limit. The maintainer does not see the members' reads, so it cannot recognise a bulk load.
        options=setup.options._replace(l0_files_slow=2 * setup.options.l0_files_slow, l0_load_factor=1),
        lsm_options=setup.lsm_options,
        lock=_MembersLock(),
        read_only=False,
    )
    _open_databases.discard(engine)  # the maintainer closes it when the program ends
    return engine
