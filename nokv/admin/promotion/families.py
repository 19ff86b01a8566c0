"""Moves a family's data to a family with another name, because a store needs some names for itself."""

import os
from typing import Any

import nokv
from nokv.admin.promotion.plan import store_regions
from nokv.cluster.keyspace import PLAIN_NAME, check_family_name
from nokv.engine.tree.versions import RESERVED_FAMILIES
from nokv.errors import PreconditionFailed, UsageError

BATCH_BYTES_MAX = 1 << 20


def rename_family(workdir: str | os.PathLike[str], old: str, new: str) -> int:
    """Move all keys of the family `old` to the family `new`, with their expiry times, and return their number.

    `old` keeps its keys until all copies are durable, so an interrupted call can be repeated. Raises NotFound,
    UsageError, the errors of `nokv.open`, and PreconditionFailed if `new` holds other data.
    """
    check_family_name(new)
    if old == PLAIN_NAME or new == old or new in RESERVED_FAMILIES:
        hint = f"give a named family, and a new name other than {', '.join(RESERVED_FAMILIES)}"
        raise UsageError(f"the family {old!r} cannot be renamed to {new!r}", hint=hint)
    with nokv.open(workdir, create=False) as db:
        if store_regions(db):
            raise PreconditionFailed(f"{workdir} has the records of a store", hint="restore its MODE.json")
        source, target = db.family(old), db.family(new, create=True)
        # An interrupted call has left either some copies in `new`, or all of them and nothing in `old`.
        if any(source.scan(limit=1)) and any(source.get(key) != value for key, value in target.scan()):
            raise PreconditionFailed(f"the family {new!r} holds other data", hint="choose another name")
        count = _copy(db, source, target)
        db.sync()
        if old in RESERVED_FAMILIES:  # these cannot be dropped
            source.clear()
        else:
            db.drop_family(old)
        db.sync()
    return count


def _copy(db: nokv.DB, source: Any, target: Any) -> int:
    """Copy all keys in batches, and return their number."""
    batch = nokv.WriteBatch()
    size = count = 0
    with source.iterator() as entry:
        is_valid = entry.seek_first()
        while is_valid:
            key, value = entry.key, entry.value
            batch.put(key, value, target, expires_at_ms=entry.expires_at_ms)
            size += len(key) + len(value)
            count += 1
            is_valid = entry.next()
            if size >= BATCH_BYTES_MAX or not is_valid:
                db.write(batch)
                batch, size = nokv.WriteBatch(), 0
    return count
