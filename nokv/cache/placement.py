"""Finds the part of a database in which a cache keeps its keys, or gives a new cache one.

In a cluster, and in a directory with other data, a new cache goes into a family, so that the program's scans do not
meet it. A directory that holds only caches uses its plain family, which is faster there. A cache of an earlier release
stays where it is. The key with the settings records the choice.

See docs/internals/formats/cache.md.

A cache's `prefix` begins all its keys. It consists of the *mark* (keyspace.py), the namespace and a slash. "The keys"
of a cache, or its *keyspace*, is an object with the methods of a database that reaches them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from nokv.cache.keyspace import MARK, FamilyKeys
from nokv.errors import NotSupported

__all__ = ["FAMILY", "find_keyspace", "make_keyspace"]

FAMILY = "nokv.cache"
SETTINGS, SWEEP_STATE = b"c", b"s"  # two rows of a cache, after its prefix


def find_keyspace(db: Any, prefix: bytes, txn: Any = None) -> Any:
    """Return the keys of an existing cache, or None. With `txn`, that transaction does the reading."""
    reader = db if txn is None else txn
    if reader.get(prefix + SETTINGS) is not None:  # it is in the plain family
        return db
    family = _family(db, create=False)
    if family is not None and FamilyKeys(reader, family).get(prefix + SETTINGS) is not None:
        return FamilyKeys(db, family)

    # An earlier release has written its keys without the mark. Such rows may also be the program's, which EarlierKeys
    # tells by their content. Its module is imported only if there are any.
    unmarked = prefix.removeprefix(MARK)
    if any(reader.get_many([unmarked + SETTINGS, unmarked + SWEEP_STATE])):
        from nokv.cache.earlier import EarlierKeys

        if any(EarlierKeys(reader, prefix).get_many([prefix + SETTINGS, prefix + SWEEP_STATE])):
            return EarlierKeys(db, prefix)
    return None


def make_keyspace(db: Any, prefix: bytes, settings: bytes, *, holds_only_caches: bool) -> Any:
    """Create a cache with these encoded settings, unless another process does that first. Return its keys.

    It goes into the plain family if the database `holds_only_caches`, or has no families."""
    family = None if holds_only_caches else _family(db, create=True)
    keyspace = db if family is None else FamilyKeys(db, family)

    def unless_created(write: Callable[[Any], None]) -> Any:
        """Call `write` in a transaction of the new keyspace. If the cache exists, return its keys instead."""

        def operation(txn: Any) -> Any:
            if (found := find_keyspace(db, prefix, txn)) is not None:
                return found
            if family is None:
                write(txn)
            else:
                txn.delete(prefix + SETTINGS)  # this conflicts with a process that has chosen the plain family
                write(FamilyKeys(txn, family))
            return None

        return db.run(operation)

    # Copy any entries of an earlier release first. The settings come last, because they make the cache exist.
    if list(db.scan(prefix=prefix.removeprefix(MARK), values=False, limit=1)):
        from nokv.cache.earlier import copying_steps

        for copy in copying_steps(db, prefix):
            if (found := unless_created(copy)) is not None:
                return found
    found = unless_created(lambda txn: txn.put(prefix + SETTINGS, settings))
    return keyspace if found is None else found


def _family(db: Any, *, create: bool) -> Any:
    """Return the family of the caches. Return None if it is missing, or if the server has no families, as etcd."""
    try:
        return db.family(FAMILY, create=create) if create or FAMILY in db.families() else None
    except NotSupported:
        return None
