"""Versions of keys in a directory, for `get_versioned` and `expect`.

A version is derived from the sequence number of the write, so plain writes need no extra work and a version never comes
back. Compaction normally sets the sequence numbers of old entries to zero. The first use of versions therefore creates
the hidden family `VERSIONS_FAMILY`, whose existence turns that off, and then writes one marker key into it. Entries
that are older than the marker have version 1, whether or not they have lost their sequence numbers.

After a restore, the versions count from a new marker. A restore therefore gives the directory an *origin*, which is
added to all versions and lifts them above those that were returned before. The origin is in the name of an empty file,
so it can be made durable before the directory becomes a database.
"""

import contextlib
import re
from typing import Any

from nokv._ext.base.budget import refuse_inline
from nokv._ext.base.scopes import Outside, check_write
from nokv.api.arguments import check_version, wrong_version
from nokv.env.ports import Files
from nokv.errors import Conflict

VERSIONS_FAMILY = "nokv:versions"
MARKER = b"since"
_ORIGIN_FILE = r"ORIGIN-([0-9]{1,18})"  # the origin in decimal; 18 digits always fit into 63 bits


def get_versioned(db: Any, keyspace: Any, key: bytes) -> tuple[bytes | None, int]:
    """Return the value and version of `key` in `keyspace`, which is `db` or one of its families."""
    base, origin = _marker(db)
    scan = keyspace.scan(key, key + b"\0", limit=1, keys=False)
    for value in scan:
        return value, origin + max(scan._written_at - base, 1)  # entries before the marker count as 1
    return None, 0  # a missing key has the version 0


def write_expecting(
    db: Any, family: Any, key: bytes, value: bytes | None, ttl_ms: int | None, expected: int, sync: bool | None
) -> int:
    """Put or delete `key` if it has the expected version, and return its new version. Otherwise raise Conflict.

    A `value` of None deletes the key. The version 0 stands for a missing key, in `expected` and in the result."""
    db._check_open()
    check_write(db)
    expected = check_version(expected)
    batch = db._new_batch()
    if value is None:
        batch.delete(key, family)
    else:
        batch.put(key, value, family, ttl_ms=ttl_ms)

    base, origin = _marker(db)
    previous = db.sequence  # the batch's one operation is the next to be written

    def current_version() -> int:
        found = _written_at(db if family is None else family, key)
        return 0 if found is None else origin + max(found - base, 1)

    def check() -> None:
        nonlocal previous
        if (version := current_version()) != expected:
            raise wrong_version(key, version, expected)
        previous = db.sequence

    # Other writers need to be held back only if one of them has come in between.
    if current_version() != expected or not db._write_after(batch, previous, None, None, sync):
        refuse_inline()
        db.write_if(batch, check, sync=sync)
    return 0 if value is None else origin + previous + 1 - base


def write_origin(files: Files, directory: str, now_us: int) -> None:
    """Durably give all keys of a closed directory versions that its source has never returned.

    The clock in microseconds is ahead of any count of writes.
    """
    files.create(f"{directory}/ORIGIN-{now_us}").close()
    files.sync_dir(directory)


def origin_number(name: str) -> int | None:
    """Return the origin that a file of this name stands for, or None if it is another file."""
    match = re.fullmatch(_ORIGIN_FILE, name)
    return None if match is None else int(match[1])


def _written_at(keyspace: Any, key: bytes) -> int | None:
    """Return the sequence number of the value of `key`, or None if it is missing."""
    scan = keyspace.scan(key, key + b"\0", limit=1, values=False)
    return scan._written_at if scan.fetch(1) else None


def _marker(db: Any) -> tuple[int, int]:
    """Return the number to subtract from a sequence number, and the origin. Write the marker if there is none yet."""
    marker: tuple[int, int] | None = db._version_marker
    if marker is None:
        refuse_inline()
        family = db.family(VERSIONS_FAMILY, create=True)
        while (marked := _written_at(family, MARKER)) is None:
            # Another process may be first. The caller may be reading inside the block of a transaction.
            with contextlib.suppress(Conflict), Outside(), db.transaction(sync=True) as txn:
                txn.setdefault(MARKER, b"", family=family)
        base = max(marked - 1, 1)  # version 1 is free if nothing was written before the marker
        origin = max(origin_number(name) or 0 for name in db._files.listdir(db.path))
        marker = db._version_marker = base, origin
    return marker
