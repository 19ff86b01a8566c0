"""The keys of a cache, which are a family or the plain keys of a database. placement.py decides which.

Every key of a cache begins with `MARK`, which keeps it apart from the program's keys in any family.
"""

from collections.abc import Callable
from typing import Any

MARK = b"\xffcache\xc1\x02"  # it is not UTF-8, and its last byte is the version of the layout
FAMILY_KEY_BYTES = 16  # a cluster puts the id of the family before each key


def key_prefix(namespace: str) -> bytes:
    """Return the bytes with which all keys of a cache begin."""
    return MARK + f"{namespace}/".encode()


def is_family(keyspace: Any) -> bool:
    return bool(keyspace._kind == "family")


def database_of(keyspace: Any) -> Any:
    """Return the whole database of which `keyspace` is a part."""
    return keyspace._db if is_family(keyspace) else keyspace


def within(txn: Any, keyspace: Any) -> Any:
    """Return the keyspace as a transaction of its database sees it."""
    return txn.family(keyspace) if is_family(keyspace) else txn


def run_in[T](keyspace: Any, operation: Callable[[Any], T], **options: Any) -> T:
    """Like `db.run`, but `operation` gets only this keyspace of the transaction."""
    answer: T = database_of(keyspace).run(lambda txn: operation(within(txn, keyspace)), **options)
    return answer
