"""Keeps the directory of a cache near its size limit, although its files also hold a log and garbage.

How much these take depends on the values, the number of writers and the speed of the disk, so writers measure the
directory. When it is full, they wait until garbage has been removed. In a cache that evicts anyway, each such wait also
takes a little room from the entries, and each write gives some back. The entries therefore settle at a size at which
waits are rare.

The *sweeper* evicts entries, and a writer *pays* it: it records what it has written, and evicts as much (sweeper.py).
One thread of all processes makes room at a time, which is called having the *turn*. A *namespace* is one of several
caches in a directory. Throughout, `limit` is the size limit of this one in bytes.
"""

import contextlib
import fcntl
import os
import re
import threading
import time
from collections.abc import Iterator
from typing import Any

from nokv._ext.shared.controlpage import ControlPage
from nokv.cache.keyspace import database_of
from nokv.cache.layout import holds_only_marked, marked_keyspaces, marked_prefixes
from nokv.cache.settings import decode_settings, limit_of
from nokv.cache.sweeper import QUANTA_PER_LIMIT, Sweeper, stored_size
from nokv.engine import cache_api
from nokv.engine.directory.contents import WAL_DIRECTORY
from nokv.engine.shared.folder import Word
from nokv.env.ownership import PARTIAL

# Writers wait above this multiple of the size limit. What is left up to 1.3 is for the files that the engine is just
# writing, and for the writes of processes that have not measured yet.
FULL_FROM = 1.15
SPARE_SHARE = 0.13  # of the limit; a large entry may use this much more while it is written, if that avoids an eviction
FREED_SHARE = 0.1  # a wait frees this share of the limit more than is needed, and takes half as much from the entries
MERGED_SHARE = 0.1  # a merge copies about this share of the tables before it frees any
TURN_S_MAX = 5.0  # the process with the turn is taken to be stopped if no table has changed for this long
TURN_PAUSE_S = 0.005
OTHERS_S = 1.0  # the room of other namespaces is looked up this often, and before each wait
OWN_NAME = rf"\d{{6,}}\.(sst|val|wal|free)|MANIFEST-\d+|{PARTIAL}.*"  # the names of the engine's files


class _Turn(threading.local):
    """The state of a thread during its turn."""

    has_turn = False
    replaced = 0  # the size of the entry that the thread overwrites
    is_rewriting = False  # the write replaces more than it adds


class DiskSpace:
    """One process's view of the directory's size. Any thread may call it."""

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix
        self._credit = 0  # the bytes that this process may write before it measures again
        self._unavoidable = 0  # the size of the files that stayed when waiting and evicting last failed to make room
        self._others_bytes = 0  # the room of the other namespaces
        self._others_due = 0.0  # the monotonic time after which that is looked up again
        self._waits_for_turn = True  # False after a wait has timed out, until this process gets the turn
        self._thread = _Turn()

    def pay(self, db: Any, sweeper: Sweeper, limit: int) -> None:
        """Call `sweeper.pay`, and then wait if the directory is full."""
        # Deduct about the bytes written since the last call: one step, and the amount by which that was overdrawn.
        self._credit += sweeper.credit - sweeper.quantum_bytes
        sweeper.pay(db, self._thread.replaced)
        if self._credit <= 0:  # a large cache has many files, so it is not measured with each step
            self._credit = limit // QUANTA_PER_LIMIT
            if self._excess(db, limit, more=0) > 0:
                with self.turn(db):
                    self.make_room(db, sweeper, limit, size=0, replaced=0)

    def make_room(self, db: Any, sweeper: Sweeper, limit: int, size: int, replaced: int) -> None:
        """Make room for an entry of `size` bytes that replaces one of `replaced` bytes, if the directory has too
        little. The caller has the turn. Garbage is removed first. Entries are evicted only if that is not enough, and
        only for the bytes that the write adds."""
        if size:  # `pay` follows in the same turn
            self._thread.replaced = replaced
            self._thread.is_rewriting = 2 * replaced > size  # it adds `size - replaced`

        # The entry counts twice, because it is in the log and in a value file until its segment is freed.
        if (over := self._excess(db, limit, 2 * size)) <= 0:
            return
        earlier = _file_sizes(database_of(db).path)
        total = limit + self._others_bytes
        margin = int(FREED_SHARE * total)
        share = limit / total  # this namespace's part of the directory

        # 1. A cache whose entries fit may borrow some room. One that evicts anyway gives up a little, to wait less.
        needed = 2 * max(size - replaced, 0)
        overflows = sweeper.overflows(db)
        if not overflows:
            needed = max(needed - int(SPARE_SHARE * total), 0)
        elif not self._thread.is_rewriting:
            sweeper.withhold(db, int(share * FREED_SHARE * limit / 2))

        # 2. Remove garbage.
        cache_api.compact_garbage(database_of(db), over + margin)
        if _log_bytes(db) > margin and self._excess(db, limit, needed) > 0:
            # The segment of a large entry may outlive its flush. Only another flush frees it, which needs a write.
            sweeper.withhold(db, size=0)
            database_of(db).flush()

        # 3. Evict for this namespace's share of what is still too much.
        may_evict = overflows or not self._others_bytes  # otherwise the excess may be that of another namespace
        if may_evict and (over := self._excess(db, limit, needed)) > 0:
            has_shrunk = sweeper.shrink(db, int(share * over))
            if has_shrunk:
                cache_api.compact_garbage(database_of(db), over + margin)

        # 4. If even that was not enough, remember it, so that the next writes do not wait needlessly.
        if self._excess(db, limit, needed) > 0:
            # Newer files do not count, because other processes may have filled the room that was made.
            stayed = sum(size for name, size in _file_sizes(database_of(db).path).items() if name in earlier)
            self._unavoidable = stayed + _log_bytes(db)

    def _excess(self, db: Any, limit: int, more: int) -> int:
        """Return the amount by which the database's files would be too large with `more` bytes. Return 0 if they hold
        data that no limit is for."""
        used = sum(_file_sizes(database_of(db).path).values()) + _log_bytes(db)
        self._unavoidable = min(self._unavoidable, used)
        if used + more > self._ceiling(limit) or time.monotonic() > self._others_due:
            if (others_bytes := self._room_of_others(db, limit)) is None:
                return 0
            self._others_bytes = others_bytes
            self._others_due = time.monotonic() + OTHERS_S
        return used + more - self._ceiling(limit)

    def _ceiling(self, limit: int) -> int:
        """Return the size above which writers wait. If that was useless, as beside a helper with larger log segments,
        they wait again only when the directory has grown."""
        total = limit + self._others_bytes
        return int(max(FULL_FROM * total, self._unavoidable + FREED_SHARE * total))

    def _room_of_others(self, db: Any, limit: int) -> int | None:
        """Return what the other namespaces add to the limit. Return None if the database holds data without a limit.

        A namespace that is far from its own limit gets room for its entries and as much garbage. The log may have been
        sized for that limit, so the namespaces also get the part of it that this cache does not explain."""
        whole = database_of(db)
        keyspaces, has_other_families = marked_keyspaces(whole)
        if has_other_families or not holds_only_marked(whole):
            return None

        # Add up the other caches. The row "c" has a cache's settings, and "s" the state of its sweeper.
        limits = room = 0
        for keyspace in keyspaces:
            for prefix in set(marked_prefixes(keyspace)) - {self._prefix}:
                settings = decode_settings(keyspace.get(prefix + b"c"))
                if settings is None or (other_limit := limit_of(settings)) is None:
                    return None
                limits += other_limit
                room += min(other_limit, 2 * stored_size(keyspace.get(prefix + b"s"), other_limit))
        if room < limits:
            room += max(_log_bytes(db) - limit // 4, 0)
        return min(room, limits)

    @contextlib.contextmanager
    def turn(self, db: Any) -> Iterator[None]:
        """Keep other threads and processes from making room during the block, so that they neither evict for the same
        excess nor fill the same room. Only the size of the directory depends on this. So a caller whose wait has
        timed out goes on without the turn, and does not wait again until it has had it once."""
        if self._thread.has_turn:
            yield
            return
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(OSError):  # the write notices a directory that has been removed
                descriptor = os.open(f"{database_of(db).path}/{WAL_DIRECTORY}", os.O_RDONLY | os.O_DIRECTORY)
                stack.callback(os.close, descriptor)
                page = cache_api.control_page(database_of(db))
                self._waits_for_turn = _lock(descriptor, page, TURN_S_MAX if self._waits_for_turn else 0)
                stack.callback(fcntl.flock, descriptor, fcntl.LOCK_UN)  # the child of a fork may have the descriptor
            stack.callback(vars(self._thread).clear)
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
        # A changed manifest shows that work goes on, so the time begins again.
        waited_s = waited_s + TURN_PAUSE_S if manifest == page[Word.MANIFEST] else 0.0
        manifest = page[Word.MANIFEST]


def _log_bytes(db: Any) -> int:
    return sum(_file_sizes(f"{database_of(db).path}/{WAL_DIRECTORY}").values())


def _file_sizes(folder: str) -> dict[str, int]:
    """Return the sizes of the engine's files in a folder. A table counts with its share of the room for a merge."""
    sizes = {}
    with contextlib.suppress(OSError), os.scandir(folder) as entries:
        for entry in entries:
            if not re.fullmatch(OWN_NAME, entry.name):
                continue
            with contextlib.suppress(FileNotFoundError):
                size = entry.stat(follow_symlinks=False).st_size
                sizes[entry.name] = int(size * (1 + MERGED_SHARE)) if entry.name.endswith(".sst") else size
    return sizes
