"""The keys of a cache, as an object that behaves like a database. placement.py decides where they are.

Every key of a cache begins with `MARK`, which keeps it apart from the program's keys in any family.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

MARK = b"\xffcache\xc1\x02"  # it is not UTF-8, and its last byte is the version of the layout
KEY_METHODS = ("get", "get_many", "scan", "count", "put", "put_many", "delete", "delete_range")


def key_prefix(namespace: str) -> bytes:
    """Return the bytes with which all keys of a cache begin."""
    return MARK + f"{namespace}/".encode()


class FamilyKeys:
    """Stands for `handle`, which is a database or a transaction. The methods in KEY_METHODS work on `family`."""

    key_bytes_added = 16  # a cluster puts the id of the family before each key

    def __init__(self, handle: Any, family: Any) -> None:
        self.handle = handle
        self._family = family
        keys = family if handle._kind == "store" else handle.family(family)
        for name in KEY_METHODS:
            setattr(self, name, getattr(keys, name))
        if hasattr(handle, "_get_in"):  # In a shared directory, this saves each hit a call of Python code.
            self.get = partial(handle._get_in, family)

    def within(self, txn: Any) -> FamilyKeys:
        """Return the same keys as a transaction sees them."""
        return FamilyKeys(txn, self._family)

    def run[T](self, operation: Callable[[Any], T], **options: Any) -> T:
        answer: T = self.handle.run(lambda txn: operation(self.within(txn)), **options)
        return answer

    def transaction(self, **options: Any) -> FamilyKeys:
        return self.within(self.handle.transaction(**options))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.handle, name)


def database_of(keyspace: Any) -> Any:
    """Return the whole database of which `keyspace` is a part."""
    return keyspace.handle if isinstance(keyspace, FamilyKeys) else keyspace
