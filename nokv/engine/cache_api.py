"""The operations of a shared directory that a cache needs, and applications do not.

A cache lets one thread write alone, notices when its files are removed, and measures and frees its disk space. As in
server_api.py, these are functions and not methods, because `nokv.DB` is public and they may change in any release.

Unless a function says otherwise, `db` was opened with `shared=True`, and Closed is raised once it has been closed.
"""

from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, cast

if TYPE_CHECKING:  # A cache in a cluster does not load the engine's shared mode.
    from nokv._ext.shared.controlpage import ControlPage
    from nokv.engine.db import DB
    from nokv.engine.shared.db import SharedDB
    from nokv.engine.transaction import Transaction


# -- writing alone ----------------------------------------------------------------------------------------------------
def reserved(db: SharedDB) -> AbstractContextManager[None]:
    """Return a context in which only this thread writes, so that its transactions cannot conflict."""
    return db._reserved()


def set_reserved_timeout(db: SharedDB, timeout_s: float) -> None:
    """Set how long a write of this handle waits for another thread's `reserved` before it raises Busy."""
    db._reserved_timeout_s = timeout_s


def control_page(db: SharedDB) -> ControlPage:
    """Return the memory that the processes of the directory share."""
    _, page = db._membership()
    return page


def writes_seen(txn: Transaction) -> int | None:
    """Return the number of writes that a transaction sees, or None if keys can also vanish by expiring."""
    return None if cast("SharedDB", txn._db)._expiring else txn.sequence


# -- the other processes ----------------------------------------------------------------------------------------------
def is_alone(db: SharedDB) -> bool:
    """Return True if no other handle has the directory open for writing."""
    return not control_page(db).descriptor.sees_members()


def has_earlier_members(db: SharedDB) -> bool:
    """Return True if a process of release 0.10.0 has the directory open for writing."""
    return control_page(db).descriptor.sees_earlier_members()


def mark_plain_cache(db: SharedDB) -> None:
    """Tell the other members, until `db` is closed, that it uses a cache in the plain family."""
    from nokv.engine.shared.folder import PLAIN_CACHE_BYTE

    control_page(db).descriptor.mark(PLAIN_CACHE_BYTE)


def others_use_plain_cache(db: SharedDB) -> bool:
    """Return True if another handle may be using a cache in the plain family."""
    from nokv.engine.shared.folder import PLAIN_CACHE_BYTE

    return has_earlier_members(db) or control_page(db).descriptor.is_marked(PLAIN_CACHE_BYTE)


# -- removed files ----------------------------------------------------------------------------------------------------
def check_open(db: DB) -> None:
    """Raise Closed if a database of any kind has been closed."""
    db._check_open()


def is_folder_removed(db: SharedDB) -> bool:
    """Return True if the directory has been removed, and not merely moved."""
    member, _ = db._membership()
    return member.folder.is_removed


def is_destroyed(db: DB) -> bool:
    """Return True if a read-only database has been removed. Its reads do not show that."""
    return db._is_destroyed()


def retire_if_removed(db: SharedDB) -> None:
    """If the directory has been removed, end its helper, and make the calls of all other processes fail at once."""
    if db._is_removed:
        db._retire()


# -- disk space -------------------------------------------------------------------------------------------------------
def family_names(db: DB) -> list[str]:
    """Return the names of the families besides the plain one, including hidden ones, in a database of any kind."""
    return [name for name, number in db._versions.families.items() if number]


def memtable_bytes(db: DB, *, is_shared: bool) -> int:
    """Return the size of the data that is only in the log, in a database of any kind."""
    reader = cast("SharedDB", db)._fresh() if is_shared else db
    mem = reader._view.mem
    return mem.used_bytes if len(mem) else 0


def compact_garbage(db: SharedDB, size: int) -> None:
    """Free about `size` bytes, if there is that much garbage. Unlike `compact`, this needs little additional room."""
    db._compact_garbage(size)


# -- pickles ----------------------------------------------------------------------------------------------------------
def mark_sent(db: SharedDB) -> None:
    """Note that an object which uses `db` has been pickled for another process."""
    db._mark_sent()


def keep_while_sent(db: SharedDB, copy: object) -> None:
    """Keep `copy`, which is an unpickled object that uses `db`, only until its sender closes."""
    db._keep_while_sent(copy)
