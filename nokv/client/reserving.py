"""Raises the counter of a family's numbers (nokv/api/schema/numbers.py) in one round of requests."""

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Any

from nokv.api.hidden import counter_key
from nokv.api.numeric import Addition
from nokv.client.backend import Backend, Scan
from nokv.client.declarations import Declarations
from nokv.cluster.keyspace import Keyspace
from nokv.errors import NotFound


async def reserve(family: Any, additions: Sequence[Addition]) -> tuple[bytes | None, list[bytes]]:
    """Let the store make these additions to the counter of a family's handle, and read the last key meanwhile.

    Return the result of `Backend.add`, and a list with the last key unless the family is empty. After a result of
    None, the caller needs a transaction."""
    backend: Backend = family.backend
    deadline = backend.deadlines.deadline(None)
    adding = asyncio.ensure_future(_add(backend, family._space, additions, deadline))
    reading = asyncio.ensure_future(_last_keys(family, deadline))
    try:
        return await asyncio.gather(adding, reading)
    finally:
        adding.cancel()
        reading.cancel()


async def _add(backend: Backend, space: Keyspace, additions: Sequence[Addition], deadline: float) -> bytes | None:
    """The counter belongs to a name, which may have passed to another family. The client either knows that, or is
    refused, because a drop raises the fence of the hidden family."""
    declarations = Declarations.of(backend)
    known = declarations.known if declarations.governs(space) else await declarations.reload(deadline)
    if known.hidden is not None and space.id in known.ids:
        key = known.hidden.wrap(counter_key(space.name))
        with contextlib.suppress(NotFound):  # The hidden family has a newer fence.
            return await backend.add(key, additions, None, deadline, known.timestamp)
    return None


async def _last_keys(family: Any, deadline: float) -> list[bytes]:
    """Return the last key in a list. The last region is tried alone first, as a scan of several needs a timestamp."""
    backend, space = family.backend, family._space
    *others, (low, high) = backend.known_parts(*space.bounds(b"", b""))
    # Unlike the handle's scan, this does not wait for recent declarations. The commit of the record checks them.
    pairs = await backend.scan_newest(Scan(low, high, reverse=True, limit=1, values=False), deadline)
    if pairs is not None and (pairs or not others):
        return [space.unwrap(key) for key, _ in pairs]
    return list(await family.scan(reverse=True, limit=1, values=False))
