"""The first member recovers the log by itself, so that a directory without background work needs no holder.

It takes the holder's role for that time only. It syncs what an earlier process has left, and creates a new database.
Afterwards the control page is as a holder would leave it, and members append until the segment is full.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import cast

from nokv._ext.base.arena import ArenaPool
from nokv._ext.db.apply import WritableStore
from nokv._ext.shared.controlpage import ControlPage
from nokv.engine.directory.checks import check_new
from nokv.engine.directory.recovery import recover
from nokv.engine.options import DURABILITY_SYNC
from nokv.engine.shared.arguments import Setup
from nokv.engine.shared.folder import Word
from nokv.engine.shared.log import LentWal
from nokv.engine.tree.versions import VersionSet

__all__ = ["resume_log"]


def resume_log(setup: Setup, page: ControlPage) -> bool:
    """Recover the log, and let members append. Return True if a holder has work, because the log is long.

    `page` has claimed the holder's role, and names no segment yet. Raises the errors of an open."""
    if not setup.files.exists(f"{setup.path}/CURRENT"):
        check_new(setup.files, setup.path, True, False)
    versions = VersionSet(setup.path, setup.files, setup.lsm_options, clock=setup.clock)
    store = cast(WritableStore, SimpleNamespace(_durability=DURABILITY_SYNC))  # a LentWal replays nothing into it
    try:
        wal = cast(LentWal, recover(store, versions, setup.files, setup.options, ArenaPool(0, 0), None, LentWal))
        assert wal.active is not None
        with page:
            page[Word.SEQUENCE] = max(versions.last_sequence, wal.found_sequence)
            page[Word.END] = page[Word.PENDING] = wal.active.end
            page[Word.CAPACITY], page[Word.OPEN] = wal.active.capacity, wal.active.fits(0)
            for word in (Word.MANIFEST, Word.NAMES, Word.EPOCH):
                page.count(word)
            page[Word.SETTLED] = page[Word.EPOCH]
            page[Word.SEGMENT] = wal.active.number  # last, because joining members wait for it
        return wal.grown or len(wal.segments()) > 1
    finally:
        if hasattr(store, "_wal"):
            cast(LentWal, store._wal).close(sync=False)
        versions.close()
