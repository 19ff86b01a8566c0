"""The slow steps of a read in a shared directory: moving to a new tail, and reloading the families.

The compiled read path (_ext/shared/db.pyx) calls them when the control page shows that its tail or its families are out
of date. The port does not refer to the handle, which each call passes as `db`.
"""

import contextlib
import time
from functools import partial
from typing import Any

from nokv.api.hidden import RECORDS_FAMILY
from nokv.engine.directory.checks import typed_os_errors
from nokv.engine.handles import mark_dropped
from nokv.engine.shared.folder import Word
from nokv.engine.shared.tail import Tail
from nokv.errors import NoKVError

UNMAP_S = 5.0  # a member that does not read unmaps removed tables after this time
WATCHED_BYTES = 32 << 20  # a member whose tables are this large starts a thread that unmaps the removed ones


class SharedReader:
    """The read port of one `SharedDB`."""

    def __init__(self) -> None:
        self._caught_up_at = 0.0  # the time of the last `advance_tail`
        self._announced_drops: object = None

    def catch_up(self, db: Any) -> Tail:
        """Return an up-to-date tail. The compiled code calls this when the log has moved to another segment or the
        manifest has changed."""
        has_flushed = False
        while (tail := self.advance_tail(db, has_flushed=has_flushed)) is None:
            # The mutex is free meanwhile, because an event loop may need it.
            with contextlib.suppress(NoKVError):  # then the record is copied from the log after all
                db._ask("flush")
            has_flushed = True
        return tail

    def advance_tail(self, db: Any, *, has_flushed: bool) -> Tail | None:
        """Make reads use an up-to-date tail, and return it. Return None if a very large record should be flushed."""
        member, page = db._membership()
        with db._mutex, typed_os_errors(db.path, "read"):
            db._check_open()
            member.folder.check_page()
            tail: Tail | None = db._tails.newest(db._tail, page, has_flushed=has_flushed)
            if tail is None:
                return None
            if not member.has_thread and tail.versions.current.stored_bytes() >= WATCHED_BYTES:
                member.watch()
            db._set_tail(tail)
            db._tails.spill(tail)
            self._caught_up_at = time.monotonic()
            return tail

    def read_families(self, db: Any) -> None:
        """Reload the families and their declarations. The compiled code calls this after any process has changed
        one."""
        _, page = db._membership()
        tail, caught_up_after = None, None
        while True:
            with db._mutex, typed_os_errors(db.path, "read"):
                db._check_open()
                names = page[Word.NAMES]  # first, so that a change during the read causes another one
                db._families = families = db._tails.manifest.read().families
                db._family_count = max(db._family_count, *(number + 1 for number in families.values()))
                mark_dropped(db._family_handles, families)
                if RECORDS_FAMILY in families and caught_up_after == names:
                    from nokv.engine.declarations import install_keepers

                    install_keepers(db, tail, families, partial(self._announce_drops, db))
                if RECORDS_FAMILY not in families or caught_up_after == names:
                    db._names = names
                    return
            tail, caught_up_after = db._fresh(), names  # This may wait for the maintainer, so the mutex is free.

    def _announce_drops(self, db: Any, drops: object) -> None:
        """Make the other members stop reading the indexes that this one is about to stop keeping.

        The process that has dropped them does so too, but it may be slow or dead."""
        if drops != self._announced_drops:
            self._announced_drops = drops
            assert db._page is not None
            db._page.count(Word.NAMES)

    def unmap_removed(self, db: Any) -> bool:
        """Unmap removed files, whose disk space an idle process would keep. Return True if some may be left."""
        if (page := db._page) is None or not db._mutex.acquire(blocking=False):
            return True
        try:
            if db._epoch != page[Word.EPOCH]:
                db._append_to(None, 0)
            if not db.closed and time.monotonic() - self._caught_up_at > UNMAP_S and db._tails.is_outdated(page):
                db._set_tail(None)
                db._tails.drop_removed_tables(page)
                self._caught_up_at = time.monotonic()
            return bool(db._tails.is_outdated(page))
        finally:
            db._mutex.release()
