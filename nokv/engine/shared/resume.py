"""A member opens the log by itself, so that a directory without background work needs no maintainer.

It takes the maintainer's role for that time only. The first member syncs what an earlier process has left, and creates
a new database. A member that has no room for its record adds a segment. Afterwards the control page is as a maintainer
would leave it, and members append until the segment is full.

A *member* is an open handle of the shared directory, and the *maintainer* is the process that does the background
work for all members. The *control page* is the shared memory that tells members where to append. Its *epoch* rises
whenever they must map the active segment again.
"""

import errno
from typing import cast

from nokv._ext.base.arena import ArenaPool
from nokv._ext.db.apply import WritableStore
from nokv._ext.shared.controlpage import ControlPage
from nokv.engine.directory.ancestry import Recorder
from nokv.engine.manifest.edit import VersionEdit
from nokv.engine.options import DURABILITY_SYNC
from nokv.engine.shared.arguments import Setup
from nokv.engine.shared.folder import Word
from nokv.engine.shared.log import LentWal, check_end
from nokv.engine.tree.recovery import check_new, recover
from nokv.engine.tree.versions import VersionSet
from nokv.env.locks import interrupt_safe
from nokv.errors import ReadOnly

# Without a maintainer nothing is flushed, and each open reads the whole log. It may grow as long as that costs far less
# than starting a helper.
LOG_BYTES_MAX = 8 << 20
LOG_WRITES_MAX = 2048


def resume_log(setup: Setup, page: ControlPage, room: int | None = None) -> bool:
    """Recover the log, and let members append. Return True if a maintainer has work, because the log is long.

    `page` has claimed the maintainer's role. With `room`, members continue in a new segment that takes a record of that
    size. Raises the errors of an open."""
    check_end(setup.files, setup.path, page)
    if room is None:
        return _open_log(setup, page)
    return _extend_log(setup, page, room)


def _open_log(setup: Setup, page: ControlPage) -> bool:
    """Open the log for the first member, while no member appends. Return True if the log is long."""
    recovery, recorder = _Recovery(setup), Recorder(setup.files, setup.path, setup.clock).look()
    try:
        wal = recovery.run()
        recorder.begin(recovery.sequence)
        wal.record_end()  # the last writer may have been killed, and a member that only reads records nothing
        _allow_appends(page, wal, recovery.sequence)
        return recovery.is_long(wal, coming_bytes=0)
    finally:
        recovery.close()


def _extend_log(setup: Setup, page: ControlPage, room: int) -> bool:
    """Add a segment for a record of `room` bytes to a log that members are using. Return True if the log is long."""
    _stop_appends(page, setup.path)
    recovery = _Recovery(setup)
    try:
        wal = recovery.run()
        # Add one even if the last segment has room: the recovery may have replaced it by a copy, and readers map the
        # original.
        wal.add_segment(room)
        _allow_appends(page, wal, recovery.sequence)
        return recovery.is_long(wal, coming_bytes=room)
    except ReadOnly:  # a sync has failed, on which the members' earlier writes may depend
        page[Word.FAILED] = 1
        raise
    finally:
        recovery.close()


def _stop_appends(page: ControlPage, path: str) -> None:
    """Close the log to the members. Raise OSError if the control page cannot be written."""
    with interrupt_safe(page):  # as at a takeover, so members wait for a maintainer if this process dies
        page[Word.OPEN] = 0
        page.count(Word.EPOCH)

    # A write to a mapped file can fail on a full disk. The SIGBUS handler then gives this process a page of zeros in
    # its place, and the members never see the write. A log in use has a segment, so the number 0 reveals that case.
    if page[Word.SEGMENT] == 0:
        raise OSError(errno.ENOSPC, "the control page cannot be written", path)


def _allow_appends(page: ControlPage, wal: LentWal, sequence: int) -> None:
    """Tell the members where to append. `sequence` is the newest sequence number in the database."""
    assert wal.active is not None
    with interrupt_safe(page):
        page[Word.SEQUENCE] = sequence
        page[Word.END] = page[Word.PENDING] = wal.active.end
        page[Word.CAPACITY] = wal.active.capacity
        page[Word.OPEN] = wal.active.fits(0)  # unless the segment cannot take even an empty record
        # Make them read the manifest and the families, and map the segment, again.
        for word in (Word.MANIFEST, Word.NAMES, Word.EPOCH):
            page.count(word)
        page[Word.SETTLED] = page[Word.EPOCH]  # all older segments are on disk
        page[Word.SEGMENT] = wal.active.number  # last, because joining members wait for it


class _Recovery:
    """Recovers the manifest and the log as an open does, but without replaying a record. Call `run`, then `close`.

    `recover` fills in a store. A `LentWal` inserts no record into that store, so `recover` only reads and assigns its
    attributes, and this object can receive them in place of a real store."""

    _durability = DURABILITY_SYNC  # makes `recover` sync the records that it finds
    _wal: LentWal | None = None
    """The log. `recover` assigns it as soon as it is open, so that `close` finds it even if a later step raises."""
    sequence = 0
    """After `run`, the newest sequence number in the tables and the log."""

    def __init__(self, setup: Setup) -> None:
        self._is_new = not setup.files.exists(f"{setup.path}/CURRENT")
        if self._is_new:
            check_new(setup.files, setup.path, create=True, read_only=False)
        self._setup = setup
        self._versions = VersionSet(setup.path, setup.files, setup.lsm_options, clock=setup.clock)

    def run(self) -> LentWal:
        """Recover the directory, or create a new database. Return the log, open for appends."""
        setup, versions = self._setup, self._versions
        store = cast(WritableStore, self)
        arena = ArenaPool(0, 0)  # it keeps no memory, because the memtable stays empty
        log = recover(store, versions, setup.files, setup.options, arena, prefaulter=None, log_type=LentWal)
        wal = cast(LentWal, log)
        if self._is_new and setup.families:
            versions.apply(VersionEdit(families=versions.free_family_ids(setup.families)))
        self.sequence = max(versions.last_sequence, wal.found_sequence)
        return wal

    def is_long(self, wal: LentWal, *, coming_bytes: int) -> bool:
        """Return True if the log, with a further record of `coming_bytes`, is long enough to need a flush."""
        if not wal.grown and len(wal.segments()) == 1:  # still a single segment of the initial size
            return False
        bytes_max = min(self._setup.options.write_buffer_bytes, LOG_BYTES_MAX)
        unflushed_writes = self.sequence - self._versions.last_sequence
        return wal.used_bytes() + coming_bytes > bytes_max or unflushed_writes > LOG_WRITES_MAX

    def close(self) -> None:
        """Close the log and the manifest, whether or not `run` has succeeded."""
        if self._wal is not None:
            self._wal.close(sync=False)
        self._versions.close()
