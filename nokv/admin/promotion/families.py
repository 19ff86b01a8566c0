"""Moves a family's data to a family with another name, because a store needs some names for itself."""

import os
from typing import Any

import nokv
from nokv.admin.promotion.plan import store_regions
from nokv.api.hidden import RECORDS_FAMILY, check_not_hidden, declaration_key, ranges_of
from nokv.cluster.keyspace import PLAIN_NAME, check_family_name
from nokv.engine.tree.versions import RESERVED_FAMILIES
from nokv.errors import PreconditionFailed, UsageError

BATCH_BYTES_MAX = 1 << 20


def rename_family(workdir: str | os.PathLike[str], old: str, new: str) -> int:
    """Move all keys of the family `old` to the family `new`, with their expiry times, and return their number.

    A declaration moves with them, and so do its indexes. `old` keeps its keys until all copies are durable, so an
    interrupted call can be repeated. Raises NotFound, UsageError, the errors of `nokv.open`, and PreconditionFailed if
    `new` holds other data.
    """
    check_family_name(new)
    check_not_hidden(old)
    check_not_hidden(new)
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
        declaration = _declaration(db, old)
        if declaration is not None and _declaration(db, new) not in (None, declaration):
            raise PreconditionFailed(f"the family {new!r} has another declaration", hint="choose another name")
        count = _copy(db, source.iterator(), target, as_is=declaration is not None)
        if declaration is not None:
            hidden = db.family(RECORDS_FAMILY)
            # The declaration goes last, so that it never describes a part of the entries.
            for (start, end), (new_start, _) in reversed(list(zip(ranges_of(old), ranges_of(new), strict=True))):
                _copy(db, hidden.iterator(start, end), hidden, prefixes=(start, new_start), as_is=True)
        db.sync()
        if old in RESERVED_FAMILIES:  # these cannot be dropped
            source.clear()
        else:
            db.drop_family(old)
        db.sync()
    return count


def _declaration(db: nokv.DB, family: str) -> bytes | None:
    return db.family(RECORDS_FAMILY).get(declaration_key(family)) if RECORDS_FAMILY in db._stored_families() else None


def _copy(db: nokv.DB, entry: Any, target: Any, *, prefixes: tuple[bytes, bytes] = (b"", b""), as_is: bool) -> int:
    """Copy the keys of the iterator `entry` in batches, and return their number. The second prefix replaces the first.

    With `as_is`, the batches are not held to the target's declaration."""
    old_prefix, new_prefix = prefixes
    batch = nokv.WriteBatch()
    size = count = 0
    with entry:
        is_valid = entry.seek_first()
        while is_valid:
            key, value = new_prefix + entry.key.removeprefix(old_prefix), entry.value
            batch.put(key, value, target, expires_at_ms=entry.expires_at_ms)
            size += len(key) + len(value)
            count += 1
            is_valid = entry.next()
            if size >= BATCH_BYTES_MAX or not is_valid:
                batch._as_is = as_is
                db.write(batch)
                batch, size = nokv.WriteBatch(), 0
    return count
