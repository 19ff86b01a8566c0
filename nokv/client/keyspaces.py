"""Finds the family that a caller means by a handle, a name or an id.

A `Keyspace` translates the keys of one family to the raw keys that the cluster stores. The raw keys of all named
families are in one range, the area, and begin with the family's id (nokv/cluster/keyspace.py).
"""

import os
import threading
from collections.abc import Iterable
from weakref import WeakValueDictionary

from nokv._ext.base.batch import ForeignFamily
from nokv.api.arguments import check_same_database, is_empty
from nokv.api.types import FamilyLike, Range
from nokv.client.backend import Backend
from nokv.cluster.keyspace import (
    FIRST_PROMOTED_ID,
    PLAIN,
    PLAIN_NAME,
    PREFIX_BYTES,
    RESERVED,
    KeyRange,
    Keyspace,
    check_family_name,
    in_area,
    own_ranges,
)
from nokv.env.locks import interrupt_safe
from nokv.errors import Conflict, NotFound, PreconditionFailed, UsageError

Family = Keyspace | str | int
"""A family that is known, or a name or id that `resolve` must look up."""


class BatchFamily(ForeignFamily):
    """A family of a cluster in a `nokv.WriteBatch`, which has one byte for it although a cluster's ids are larger.

    The numbers are given out from the top, because the ids of promoted families begin at the bottom. A batch refers to
    this object, and the number is free again when no batch does."""

    space: Keyspace
    _home: frozenset[str]


_in_batches: WeakValueDictionary[int, BatchFamily] = WeakValueDictionary()  # by their one-byte numbers
_batch_mutex = interrupt_safe(threading.Lock())


def family_of(backend: Backend, family: FamilyLike) -> Family:
    """Interpret the argument `family=` of a transaction or batch."""
    if family is None or (isinstance(family, (str, int)) and family in (PLAIN_NAME, 0)):
        return backend.plain
    if isinstance(family, str):
        check_family_name(family)
    check_same_database(family, backend)
    space = getattr(family, "_space", family)  # A handle has its keyspace. A name or an id stays as it is.
    if not isinstance(space, (Keyspace, str, int)):
        raise UsageError(f"{family!r} is not a family of a cluster", hint="pass db.family(name), or the name")
    return space


async def resolve(backend: Backend, family: Family, deadline: float, read_ts: int = 0) -> Keyspace:
    """Return the keyspace of `family`, or raise NotFound. One that was created after `read_ts` is empty there.

    The newest catalog also serves if that of `read_ts` is gone, because watched keys keep their versions for longer.
    """
    if isinstance(family, Keyspace):
        return family
    try:
        space = (await backend.catalog(read_ts, deadline)).find(family)
    except (NotFound, PreconditionFailed) as error:
        # Give up if this was the newest catalog already. AmbiguousTimestamp is both a Conflict and a
        # PreconditionFailed, and does not mean that the catalog is gone.
        if not read_ts or isinstance(error, Conflict):
            raise
        return await resolve(backend, family, deadline)
    backend.family_names[space.id] = space.name
    return space


def raw_range(space: Keyspace, keys: Range) -> KeyRange | None:
    """Return the raw bounds of a range of `space`, or None if the range is empty."""
    first, last = keys
    return None if is_empty(first, last) else space.bounds(first, last or b"")


def stored_ranges(backend: Backend, bounds: Iterable[KeyRange]) -> list[Range]:
    """Return the raw keys of some results of `Keyspace.bounds`. The plain family's may enclose other families."""
    if backend.plain is PLAIN:
        bounds = [part for each in bounds for part in own_ranges(*each)]
    return [(low, high or None) for low, high in bounds]


def unwrap_conflict(backend: Backend, error: Conflict) -> None:
    """Replace the raw keys that `error` names by the keys of their family."""
    raw, end, space = error.first, error.end, backend.plain
    if space is PLAIN and in_area(raw):
        # Only the family's id matters for unwrapping, and the raw key contains it.
        space = Keyspace("", int.from_bytes(raw[len(RESERVED) : PREFIX_BYTES], "big"))
    error.first = space.unwrap(raw)
    _, family_end = space.bounds(b"", b"")
    error.end = None if end is None or end == family_end else space.unwrap(end)
    # The message shows the beginning of the key too.
    error.args = (error.args[0].replace(repr(raw[:64]), repr(error.first[:64])), *error.args[1:])


def batch_family(space: Keyspace, home: frozenset[str], version: int) -> BatchFamily:
    """Return the object that stands for `space` of the cluster at `home` in every `nokv.WriteBatch` of the process."""
    with _batch_mutex:
        for known in _in_batches.values():
            if (known.space.id, known.space.name, known._home, known._version) == (space.id, space.name, home, version):
                return known

        # Take the highest free number. The plain family has the id 0, and is always number 0.
        free = (number for number in range(255, FIRST_PROMOTED_ID - 1, -1) if number not in _in_batches)
        number = next(free, None) if space.id else 0
        if number is None:
            raise UsageError("the batches of this process refer to too many families", hint="use db.write_batch()")
        family = _in_batches[number] = BatchFamily(space.name, number)
        family.space, family._home, family._version = space, home, version
        return family


def family_of_batch_id(number: int) -> Family:
    """Return the family that a `nokv.WriteBatch` means by this number."""
    family = _in_batches.get(number)
    return number if family is None else family.space


def _after_fork_in_child() -> None:
    global _batch_mutex
    _batch_mutex = interrupt_safe(threading.Lock())  # another thread of the parent may have held it


os.register_at_fork(after_in_child=_after_fork_in_child)
