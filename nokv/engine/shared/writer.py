"""The slow steps of a write to a shared directory: making room in the log, waiting for a turn, and syncing.

The compiled write path (_ext/shared/db.pyx) calls them on its port, as that of a plain directory does with
write/writer.py. The port does not refer to the handle, which each call passes as `db`.
"""

import contextlib
import struct
import time
from typing import Any, cast

from nokv._ext.base.batch import WriteBatch
from nokv._ext.shared.controlpage import ControlPage
from nokv._ext.wal.segment import TYPE_SYNCED, SegmentWriter
from nokv.engine.compaction.cleanup import WASTE_BYTES_MIN
from nokv.engine.directory.checks import typed_os_errors
from nokv.engine.directory.contents import WAL_DIRECTORY
from nokv.engine.shared.folder import Word
from nokv.engine.shared.member import Member
from nokv.engine.wal.end import NO_END, record_end
from nokv.engine.write.kept import write_kept
from nokv.errors import Busy, Indeterminate, NoKVError, ReadOnly

CHECK_NS = 50_000_000  # the interval at which a writing process checks that there is a maintainer to sync for it
OWN_SYNCS_S = 0.05  # the capacity of a `_SyncBudget`, in seconds of syncing
OWN_SYNCS_SHARE = 0.01  # its refill rate, in seconds of syncing per second
SYNC_S_MIN = 0.001  # the least that one sync is charged
START_RETRY_S = 3.0  # the pause before a process starts another helper for its syncs
CLEANED_BYTES_MIN = 8 << 20  # in a smaller directory, garbage starts no helper
RESERVED_PAUSE_S = 0.001  # how often a writer looks whether a reservation of the log has ended


class _SyncBudget:
    """A token bucket for the time that a process spends on its own syncs. When it is empty, a helper is cheaper.

    It stores the time at which it will be full again, so that it needs no periodic refill."""

    def __init__(self) -> None:
        self._full_at = 0.0

    def is_empty(self, now: float) -> bool:
        missing_s = (self._full_at - now) * OWN_SYNCS_SHARE
        return missing_s >= OWN_SYNCS_S

    def charge(self, began: float, ended: float) -> None:
        cost_s = max(ended - began, SYNC_S_MIN)
        self._full_at = max(self._full_at, began) + cost_s / OWN_SYNCS_SHARE


class SharedWriter:
    """The write port of one `SharedDB`.

    A write reaches the disk through `sync_log` if the caller waits for that. Otherwise `after_write` leaves the sync
    to a maintainer, or does it itself. The compiled code sets the handle's `_dirty` with each write. Only the sync in
    `after_write` and a fork clear it, so it means that the close has to sync. If the log has failed, the close cannot
    do that. It then raises if `may_lose_writes`, unless the program has already been told (`Access.has_refused`)."""

    def __init__(self) -> None:
        self._sync_budget = _SyncBudget()
        self._next_start_at = 0.0  # no helper is started for syncs before this time
        self._synced_end = NO_END  # the segment and offset up to which it has synced the log without a maintainer
        self._synced_writes = 0  # the number of writes that the handle had made before the last successful `sync_log`

    # -- room in the log ----------------------------------------------------------------------------------------------
    def make_room(self, db: Any, size: int, deletes: bool) -> None:
        """Remove one obstacle to appending a record of `size` bytes. The compiled code calls this until the append
        succeeds. `deletes` says that the record only deletes."""
        try:
            self._remove_obstacle(db, size, deletes)
        except ReadOnly as error:
            from copy import copy

            db._note_refusal()
            refusal = copy(error)  # A sync on another thread may raise the same object.
            refusal.wrote_nothing = True
            raise refusal from error.__cause__

    def _remove_obstacle(self, db: Any, size: int, deletes: bool) -> None:
        member, page = db._membership()
        member.folder.check_page()
        self.await_turn(db, page)
        usable, epoch, number, capacity = page.position()
        writer, mapped_epoch = db._writer, db._epoch

        # Either the log has moved to a segment that this process has not mapped yet,
        if usable and (writer is None or mapped_epoch != epoch):
            with typed_os_errors(db.path, "written"):
                try:
                    file = db._files.reopen_log(db._segment_path(number), capacity)
                    db._append_to(SegmentWriter(file, number), epoch)
                except OSError:
                    if page[Word.EPOCH] == epoch:  # else the segment has been filled and freed meanwhile
                        raise
            return

        # or the segment is full, or the maintainer has taken the log for itself.
        lacks_room = not usable or (writer is not None and not writer.fits(size))
        if lacks_room and not member.make_room_alone(epoch, size):
            self._ask_for_room(member, epoch, size, usable=usable, deletes=deletes)

    @staticmethod
    def _ask_for_room(member: Member, epoch: int, size: int, *, usable: bool, deletes: bool) -> None:
        """Wait until the maintainer lets members append. On a full disk, deletes may use the reserve."""
        try:
            if usable:
                member.ask("room", epoch, size)
            else:
                member.await_maintainer()
        except ReadOnly:
            if not deletes:
                raise
            member.ask("room_for_deletes", epoch, size)

    def await_turn(self, db: Any, page: ControlPage, *, reserve: bool = False) -> None:
        """Wait while another thread or process has reserved the log, and with `reserve` reserve it. Raises Busy."""
        waited_s = 0.0
        while True:
            try:
                if not page.is_reserved() and (not reserve or page.reserve()):
                    return
            except OSError:
                db._check_open()  # another thread has closed the descriptor
                raise
            if waited_s >= db._reserved_timeout_s:
                raise Busy(f"{db.path} is locked by a transaction of another thread or process", hint="try again")
            time.sleep(RESERVED_PAUSE_S)
            waited_s += RESERVED_PAUSE_S

    def admit(self, db: Any, batch: WriteBatch, arrival: int = 0) -> int:
        """Wait for the transactions with priority that `batch` would defeat. See `Claims.admit`."""
        _, page = db._membership()
        if not page[Word.CLAIMS] or is_reserved_by_this_thread(page):  # then the claims' owners wait for this thread
            return arrival
        return cast(int, db._claims.admit(db, batch, arrival))

    write_kept = staticmethod(write_kept)

    # -- syncs --------------------------------------------------------------------------------------------------------
    def sync_log(self, db: Any) -> None:
        """Make all writes so far durable, with the maintainer's help if necessary."""
        writes = self._count_writes(db)  # first, because another thread may write during the sync
        self._sync_or_ask_maintainer(db)
        self._synced_writes = writes

    def _sync_or_ask_maintainer(self, db: Any) -> None:
        member, page = db._membership()
        if page[Word.CLOSED] == page[Word.EPOCH] and not page[Word.FAILED]:
            if not page[Word.EPOCH]:  # a page that has been lost reads as zeros
                member.folder.check_page()
            return  # a maintainer has synced everything and closed, and nothing can be appended before the next one
        try:
            if db._writer is None and not page[Word.MAINTAINER]:
                self._remove_obstacle(db, 0, deletes=False)  # map the segment, so that the sync needs no helper
            if self._sync_alone(db, page):
                return
        except ReadOnly:
            db._note_refusal()
            raise
        try:
            db._ask("sync")
        except Busy as error:
            raise Indeterminate(f"{error}; what was written may not be on disk yet", hint=error.hint) from None

    def _sync_alone(self, db: Any, page: ControlPage) -> bool:
        """Sync the log without the maintainer. Return False if that is not possible."""
        # 1. Syncing the mapped segment suffices only if it is the active one, and all earlier ones are on disk. These
        # words are read without the lock, so the epoch is read before and after the end.
        settled = page[Word.SETTLED]
        if settled != page[Word.EPOCH]:
            return False
        epoch, writer, end = db._epoch, db._writer, page[Word.END]
        if writer is None or epoch != settled:
            return False
        if page[Word.EPOCH] != epoch:  # `end` may be that of the next segment
            return False

        # 2. Sync. The kernel may drop the pages after a failure, so no member may write again.
        try:
            writer.file.sync()
        except OSError as error:
            if isinstance(error, FileNotFoundError) and page[Word.EPOCH] != epoch:  # flushed and freed
                return False
            page[Word.FAILED] = 1
            message = f"{db.path} is read-only: sync failed: {error}"
            raise ReadOnly(message, cause=str(error), hint="close it in all processes and reopen") from error

        # 3. Record how far the log is on disk. If another process's sync has failed, this one's success proves nothing.
        if not page[Word.FAILED]:
            self._synced_end = max(self._synced_end, (writer.number, end))
        if not page[Word.MAINTAINER]:  # without this mark, the next open would have to copy the segment
            with contextlib.suppress(Busy):
                db._mark(epoch, TYPE_SYNCED, struct.pack("<QQ", writer.number, end))
        return not page[Word.FAILED]

    def _count_writes(self, db: Any) -> int:
        return cast(int, db._puts + db._deletes + db._range_deletes)

    def may_lose_writes(self, db: Any) -> bool:
        """Return True if this handle has made writes that none of its own syncs has covered."""
        return bool(db._dirty) and self._synced_writes != self._count_writes(db)

    def record_end(self, db: Any) -> None:
        """Record how far this process has synced the log, because there may be no maintainer to do that."""
        end = self._synced_end
        segment, _offset = end
        if end != NO_END and db._files.exists(db._segment_path(segment)):
            record_end(db._files, f"{db.path}/{WAL_DIRECTORY}", end)

    def after_write(self, db: Any) -> None:
        """See to it that the last write is synced in time. The compiled code calls this when `_check_at_ns` has passed.

        The write has happened, so no error is raised. After a failed sync, the next write raises one."""
        member, page = db._member, db._page
        now = time.monotonic()
        if member is None or page is None:
            return
        with contextlib.suppress(NoKVError, OSError):
            if not _has_syncing_maintainer(page):
                self._start_maintainer_for_syncs(db, member, page, now)
                # A helper takes a while to start. This process syncs meanwhile, and comes here with each write.
                if not member.in_process and not _has_syncing_maintainer(page):
                    self._sync_and_charge(db, page, now)
                    return
            self._next_start_at = 0.0
            db._check_at_ns = time.monotonic_ns() + CHECK_NS

    def _start_maintainer_for_syncs(self, db: Any, member: Member, page: ControlPage, now: float) -> None:
        """Start a maintainer, unless it is cheaper that this process goes on syncing its own writes."""
        # A maintainer that has ended may have left work for the next one.
        never_had_maintainer = not page[Word.MAINTAINER] and not member.in_process
        goes_on_alone = never_had_maintainer and not self._sync_budget.is_empty(now) and self._may_sync_alone(db)
        if goes_on_alone or now < self._next_start_at:
            return
        self._next_start_at = now + START_RETRY_S
        with contextlib.suppress(NoKVError, ImportError):  # the caller then syncs by itself
            member.provide_maintainer_soon()

    def _sync_and_charge(self, db: Any, page: ControlPage, began: float) -> None:
        """Sync without a maintainer, and charge the time since `began` to the budget."""
        db._dirty = False  # first, because another thread may write during the sync
        is_synced = False
        try:
            is_synced = self._sync_alone(db, page)
        finally:
            if not is_synced:
                db._dirty = True
        self._sync_budget.charge(began, time.monotonic())

    def _may_sync_alone(self, db: Any) -> bool:
        """Return False if the segment is hard-linked into a backup, so that a maintainer should begin a new one."""
        if (writer := db._writer) is None:
            return False
        _device, _inode, links, *_ = db._files.identity(db._segment_path(writer.number))
        return bool(links == 1)

    def after_delete(self, db: Any) -> None:
        """Start a helper if the deletes may have made enough garbage, because only a maintainer cleans up.

        The compiled code calls this when `_delete_check_at_ns` has passed. The write has happened, so no error is
        raised."""
        member, page = db._member, db._page
        if member is None or page is None:
            return
        with contextlib.suppress(NoKVError, OSError, ImportError):
            if not page.has_maintainer() and db.table_bytes() >= CLEANED_BYTES_MIN:
                # Without range deletes and value files, a delete frees at most one value that fits into a table.
                is_bounded = not db._range_deletes and not db._fresh()._view.version.values
                value_bytes_max = db._setup.lsm_options.value_file_threshold
                if is_bounded and 0 < db._deletes * value_bytes_max < WASTE_BYTES_MIN:
                    return
                member.provide_maintainer_soon()
        db._delete_check_at_ns = time.monotonic_ns() + CHECK_NS


def is_reserved_by_this_thread(page: ControlPage) -> bool:
    """Return True if this thread has reserved the log. `is_reserved` is True only for another thread or member."""
    return page[Word.RESERVED] == page.slot and not page.is_reserved()


def _has_syncing_maintainer(page: ControlPage) -> bool:
    """Return True if there is a maintainer, and not just a member that has claimed the role to add a segment."""
    return bool(page[Word.MAINTAINER]) and page.has_maintainer()
