"""A member opens the log by itself, so that a directory without background work needs no maintainer.

It takes the maintainer's role for that time only. The first member syncs what an earlier process has left, and creates
a new database. A member that has no room for its record adds a segment. Afterwards the control page is as a maintainer
would leave it, and members append until the segment is full.

A *member* is an open handle of the shared directory, and the *maintainer* is the process that does the background
work for all members. The *control page* is the shared memory that tells members where to append. Its *epoch* rises
whenever they must map the active segment again.
"""

from __future__ import annotations

import errno
from types import SimpleNamespace
from typing import cast

from nokv._ext.base.arena import ArenaPool
from nokv._ext.db.apply import WritableStore
from nokv._ext.shared.controlpage import ControlPage
from nokv.engine.options import DURABILITY_SYNC
from nokv.engine.shared.arguments import Setup
from nokv.engine.shared.folder import Word
from nokv.engine.shared.log import LentWal, check_end
from nokv.engine.tree.recovery import check_new, recover
from nokv.engine.tree.versions import VersionSet
from nokv.env.locks import interrupt_safe
from nokv.errors import ReadOnly

__all__ = ["resume_log"]

# Without a maintainer nothing is flushed, and each open reads the whole log. It may grow as long as that costs far less
# than starting a helper.
LOG_BYTES_MAX = 8 << 20
LOG_WRITES_MAX = 2048


def resume_log(setup: Setup, page: ControlPage, room: int | None = None) -> bool:
    """Recover the log, and let members append. Return True if a maintainer has work, because the log is long.

    `page` has claimed the maintainer's role. With `room`, members continue in a new segment that takes a record of that
    size. Raises the errors of an open."""
    check_end(setup.files, setup.path, page)

    # 1. If the log is in use, stop the members' appends.
    if room is not None:
        with interrupt_safe(page):  # as at a takeover, so members wait for a maintainer if this process dies
            page[Word.OPEN] = 0
            page.count(Word.EPOCH)
        if not page[Word.SEGMENT]:  # a full disk has refused those stores, so the members have not been stopped
            raise OSError(errno.ENOSPC, "the control page cannot be written", setup.path)

    # 2. Recover as an open does, but without replaying a record.
    if not setup.files.exists(f"{setup.path}/CURRENT"):
        check_new(setup.files, setup.path, create=True, read_only=False)
    versions = VersionSet(setup.path, setup.files, setup.lsm_options, clock=setup.clock)
    store = cast(WritableStore, SimpleNamespace(_durability=DURABILITY_SYNC))  # a LentWal replays nothing into it
    try:
        arena = ArenaPool(0, 0)  # it keeps no memory, because the memtable stays empty
        log = recover(store, versions, setup.files, setup.options, arena, prefaulter=None, log_type=LentWal)
        wal = cast(LentWal, log)
        sequence = max(versions.last_sequence, wal.found_sequence)
        if room is not None:
            # Always, because the recovery may have replaced the last segment by a copy, and readers map the original.
            wal.add_segment(room)
        else:
            wal.record_end()  # the last writer may have been killed, and a member that only reads records nothing

        # 3. Tell the members where to append.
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

        # 4. Decide whether the log is long. One that is still a single segment of the initial size never is.
        if not wal.grown and len(wal.segments()) == 1:
            return False
        bytes_max = min(setup.options.write_buffer_bytes, LOG_BYTES_MAX)
        unflushed_writes = sequence - versions.last_sequence
        return wal.used_bytes() + (room or 0) > bytes_max or unflushed_writes > LOG_WRITES_MAX
    except ReadOnly:
        if room is not None:  # a sync has failed, on which the members' earlier writes may depend
            page[Word.FAILED] = 1
        raise
    finally:
        if hasattr(store, "_wal"):  # `recover` sets it once the log is open, and may have failed later
            cast(LentWal, store._wal).close(sync=False)
        versions.close()
