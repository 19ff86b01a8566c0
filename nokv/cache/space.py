"""Keeps the directory of a cache near its size limit, although its files also hold a log and garbage.

How much these take depends on the values, the number of writers and the speed of the disk, so writers measure the
directory. When it is full, they wait until garbage has been removed. Each such wait also takes a little room from the
entries, and each write gives some back. The entries therefore settle at a size at which waits are rare.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import threading
import time
from collections.abc import Iterator
from typing import Any

from nokv._ext.shared.controlpage import ControlPage
from nokv.api.arguments import successor
from nokv.cache.keyspace import MARK, Adapter, FamilyKeys, database_of
from nokv.cache.sweeper import STEPS_PER_LIMIT, Sweeper
from nokv.engine.directory.contents import WAL_DIRECTORY
from nokv.engine.shared.folder import Word

__all__ = ["DiskSpace"]

# Writers wait above this multiple of the size limit. What is left up to 1.3 is for the files that the engine is just
# writing, and for the writes of processes that have not measured yet.
FULL_FROM = 1.15
FREED_SHARE = 0.1  # a wait frees this share of the limit more than is needed, and takes half as much from the entries
MERGED_SHARE = 0.1  # a merge copies about this share of the tables before it frees any
TURN_S_MAX = 5.0  # the process with the turn is taken to be stopped if no table has changed for this long
TURN_PAUSE_S = 0.005


class DiskSpace:
    """One process's view of the directory's size. Any thread may call it."""

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix
        self._credit = 0  # the bytes that this process may write before it measures again
        self._unavoidable = 0  # the size of the directory when waiting and evicting last failed to make room
        self._waits_for_turn = True
        self._thread = threading.local()

    def pay(self, db: Any, sweeper: Sweeper, limit: int) -> None:
        """Call `sweeper.pay`, and then wait if the directory is full."""
        self._credit += sweeper.credit - sweeper.step_bytes
        sweeper.pay(db)
        if self._credit <= 0:  # a large cache has many files, so it is not measured with each step
            self._credit = limit // STEPS_PER_LIMIT
            if self._used_bytes(db) > self._ceiling(limit):
                with self.turn(db):
                    self.make_room(db, sweeper, limit, 0)

    def make_room(self, db: Any, sweeper: Sweeper, limit: int, size: int) -> None:
        """Make room for an entry of this size, if the directory has too little. The caller has the turn. Garbage is
        removed first, and entries are evicted only if that is not enough."""

        def excess() -> int:
            used = self._used_bytes(db)
            # The entry is in the log and in a value file until its segment is freed.
            return used + 2 * size - self._ceiling(limit) if used else 0

        margin = int(FREED_SHARE * limit)
        if (over := excess()) > 0:
            sweeper.withhold(db, margin // 2)
            database_of(db)._compact_garbage(over + margin)
            if (over := excess()) > 0 and sweeper.shrink(db, over):
                database_of(db)._compact_garbage(over + margin)
            if excess() > 0:
                self._unavoidable = self._used_bytes(db)

    def _ceiling(self, limit: int) -> int:
        """Return the size above which writers wait. If that was useless, as beside a helper with larger log segments,
        they wait again only when the directory has grown."""
        return int(max(FULL_FROM * limit, self._unavoidable + FREED_SHARE * limit))

    def _used_bytes(self, db: Any) -> int:
        """Return the size of the database's files, with the room that a merge of its tables needs. Return 0 if they
        hold other data, which the limit is not for."""
        used = _file_bytes(db.path) + _file_bytes(f"{db.path}/{WAL_DIRECTORY}")
        self._unavoidable = min(self._unavoidable, used)
        return used if self._is_alone(db) else 0

    def _is_alone(self, db: Any) -> bool:
        whole = database_of(db)
        if isinstance(db, FamilyKeys) or any(whole._versions.families.values()):
            return False
        prefix = self._prefix.removeprefix(MARK) if isinstance(db, Adapter) else self._prefix
        before = whole.scan(None, prefix, values=False, limit=1)
        after = whole.scan(successor(prefix), values=False, limit=1)
        return next(before, None) is None and next(after, None) is None

    @contextlib.contextmanager
    def turn(self, db: Any) -> Iterator[None]:
        """Keep other threads and processes from making room during the block, so that they neither evict for the same
        excess nor fill the same room. Only the size of the directory depends on this. So a caller that has waited in
        vain goes on without the turn, and does not wait again until it has had it once."""
        if getattr(self._thread, "has_turn", False):
            yield
            return
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(OSError):  # the write notices a directory that has been removed
                descriptor = os.open(f"{db.path}/{WAL_DIRECTORY}", os.O_RDONLY | os.O_DIRECTORY)
                stack.callback(os.close, descriptor)
                _, page = db._membership()
                self._waits_for_turn = _lock(descriptor, page, TURN_S_MAX if self._waits_for_turn else 0)
                stack.callback(fcntl.flock, descriptor, fcntl.LOCK_UN)  # the child of a fork may have the descriptor
            stack.callback(setattr, self._thread, "has_turn", False)
            self._thread.has_turn = True
            yield


def _lock(descriptor: int, page: ControlPage, timeout_s: float) -> bool:
    """Lock a file. Return False if it stays locked for `timeout_s`, during which the manifest does not change."""
    waited_s, manifest = 0.0, page[Word.MANIFEST]
    while True:
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True
        if waited_s >= timeout_s:
            return False
        time.sleep(TURN_PAUSE_S)
        waited_s = waited_s + TURN_PAUSE_S if manifest == page[Word.MANIFEST] else 0.0
        manifest = page[Word.MANIFEST]


def _file_bytes(folder: str) -> int:
    """Return the size of the files directly in a folder. A table counts with its share of the room for a merge."""
    total = 0
    with contextlib.suppress(OSError), os.scandir(folder) as entries:
        for entry in entries:
            with contextlib.suppress(FileNotFoundError):
                size = entry.stat(follow_symlinks=False).st_size
                total += int(size * (1 + MERGED_SHARE)) if entry.name.endswith(".sst") else size
    return total
