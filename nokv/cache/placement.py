"""Finds the part of a database in which a cache keeps its keys, or gives a new cache one.

A cache lives in the family of the caches, so that the program's scans do not meet it. Only a server without families
keeps it among the plain keys. The key with the settings shows that a cache exists. conversion.py moves the caches that
earlier releases have left in the plain family.

See docs/internals/formats/cache.md.

A cache's `prefix` begins all its keys. It consists of the *mark* (keyspace.py), the namespace and a slash. "The keys"
of a cache, or its *keyspace*, is that family, or the database itself.
"""

from collections.abc import Callable
from typing import Any

from nokv.cache.keyspace import MARK, within
from nokv.errors import NotSupported

FAMILY = "nokv.cache"
SETTINGS, SWEEP_STATE = b"c", b"s"  # two rows of a cache, after its prefix


def find_keyspace(db: Any, prefix: bytes) -> Any:
    """Return the keys of an existing cache, or None."""
    # The plain family is read first, so that a cache which is just moving from there is found in one of the two.
    is_plain = db.get(prefix + SETTINGS) is not None
    keyspace = new_keyspace(db, create=False)
    if keyspace is not None and keyspace.get(prefix + SETTINGS) is not None:
        return keyspace
    return db if is_plain else None


def new_keyspace(db: Any, *, create: bool) -> Any:
    """Return the keys in the family of the caches, or None if it is missing. A server without families gives `db`."""
    try:
        return db.family(FAMILY, create=create) if create or FAMILY in db.families() else None
    except NotSupported:
        return db


def unless_created(db: Any, keyspace: Any, prefix: bytes, write: Callable[[Any, Any], None]) -> bool:
    """Call `write(transaction, its view of keyspace)` and commit. Return False instead if the cache exists there."""

    def operation(txn: Any) -> bool:
        target = within(txn, keyspace)
        if target.get(prefix + SETTINGS) is not None:
            return False
        write(txn, target)
        return True

    return bool(db.run(operation))


def make_keyspace(db: Any, prefix: bytes, settings: bytes) -> Any:
    """Create a cache with these encoded settings, unless another process does that first. Return its keys."""
    keyspace = new_keyspace(db, create=True)

    def create(txn: Any, target: Any) -> None:
        if txn.get(prefix + SETTINGS) is None:  # Release 0.10.0 may just have created it in the plain family.
            txn.delete(prefix + SETTINGS)  # This conflicts with a process that is about to.
            target.put(prefix + SETTINGS, settings)

    unless_created(db, keyspace, prefix, create)
    found = find_keyspace(db, prefix)
    return keyspace if found is None else found


def has_unmarked_keys(db: Any, prefix: bytes) -> bool:
    """Return True if there are keys where releases 0.3.0 and 0.4.0 kept this cache. They may be the program's."""
    return bool(list(db.scan(prefix=prefix.removeprefix(MARK), values=False, limit=1)))
