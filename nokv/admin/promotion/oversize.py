"""Finds the records that a directory accepts and a cluster does not.

Records that a cluster can still read cause a warning. Those that it cannot read block a promotion. This is the only
pass over the data while the application is down. It reads keys and sizes, never a large value.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from nokv._ext.base.batch import KEY_BYTES_LIMIT
from nokv._ext.cluster.command import VALUE_MAX, WRITE_KEY_MAX
from nokv.cluster.keyspace import PLAIN_NAME, PREFIX_BYTES
from nokv.cluster.mvcc.walks import walks

if TYPE_CHECKING:
    from nokv.engine.db import DB

NAMED_MAX = 10
"""A message names this many keys. One more is collected, which shows that the list is incomplete."""
READ_MAX = 128 << 20
"""The largest value that a store reads. It builds the answer at once, with several copies of the value in memory."""


def check_sizes(db: DB, families: Sequence[str] = ()) -> tuple[str, list[str]]:
    """Check the plain family and `families`. Return the reason that blocks a promotion, or "", and the warnings."""
    unreadable_values: list[str] = []
    unreadable_keys: list[str] = []
    large_values: list[str] = []
    long_keys: list[str] = []
    for family in (PLAIN_NAME, *families):
        # In a cluster, the keys of a named family get a prefix, which counts towards the limits.
        prefix = 0 if family == PLAIN_NAME else PREFIX_BYTES
        # `larger` returns the records beyond the lowest limits. Each is then listed under all limits that it exceeds.
        for walk in walks(db, db.sequence, db.family(family).id):
            for key, value_size in walk.larger(WRITE_KEY_MAX - prefix, min(VALUE_MAX, READ_MAX)):
                for named, size, limit in (
                    (unreadable_values, value_size, READ_MAX),
                    (unreadable_keys, len(key), KEY_BYTES_LIMIT - prefix),
                    (large_values, value_size, VALUE_MAX),
                    (long_keys, len(key), WRITE_KEY_MAX - prefix),
                ):
                    if size > limit and len(named) <= NAMED_MAX:
                        named.append(f"{_name(key, family)} ({size:,} bytes)")
    return _blocker(unreadable_values, unreadable_keys), _warnings(large_values, long_keys, families)


def _blocker(values: list[str], keys: list[str]) -> str:
    """Describe the unreadable values, or else the unreadable keys. Return "" if there are none."""
    if values:
        return f"a cluster reads values up to {READ_MAX >> 20} MiB; too large: {_list(values)}"
    if keys:
        key_max = KEY_BYTES_LIMIT - PREFIX_BYTES
        return f"a cluster reads keys up to {key_max:,} bytes in a named family; too long: {_list(keys)}"
    return ""


def _warnings(values: list[str], keys: list[str], families: Sequence[str]) -> list[str]:
    """Return a warning for the values, and one for the keys, that a cluster can read but not write."""
    value_limit = f"values above {VALUE_MAX >> 20} MiB can be read in a cluster, but not written"
    key_limit = f"keys above {WRITE_KEY_MAX:,} bytes can be read in a cluster, but not written or deleted"
    if families:
        key_limit += f" (in a named family, above {WRITE_KEY_MAX - PREFIX_BYTES:,})"
    return [f"{limit}: {_list(named)}" for limit, named in ((value_limit, values), (key_limit, keys)) if named]


def _list(named: list[str]) -> str:
    return ", ".join(named[:NAMED_MAX]) + (", and more" if len(named) > NAMED_MAX else "")


def _name(key: bytes, family: str) -> str:
    shown = repr(key) if len(key) <= 80 else f"{key[:80]!r}..."
    return shown if family == PLAIN_NAME else f"{shown} in {family!r}"
