"""`put_many` that happens as a whole: one plain write if one region has all its keys, else a transaction."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from nokv.client.arguments import STEP_VALUE_MAX, Ttl, check_sizes
from nokv.errors import DeadlineExceeded, NotSupported, UsageError

if TYPE_CHECKING:
    from nokv.client.base import Pair
    from nokv.client.client import AsyncClusterClient
    from nokv.client.routes import Route

__all__ = ["put_whole"]

PLAIN_BYTES_MAX = 64 << 20
"""A message of this size reaches stores of every release. Those that cannot write it at once say so."""
PLAIN_PAIRS_MAX = 250_000
"""A store applies a group without a pause, and must be back well before its followers elect another leader."""
PAIR_BYTES = 8
"""The most that a pair takes in a group beside its key and value."""


async def put_whole(client: AsyncClusterClient, pairs: Sequence[Pair], ttl: Ttl, deadline: float) -> bool:
    """False, and nothing is written, if it takes a transaction that cannot be had: a value is too large for one, or
    the cluster still has the formats of release 0.1.0. Such calls worked in groups there, and go on doing so."""
    check_sizes(pairs)
    if ttl is None and await _put_plainly(client, pairs, deadline):
        return True
    if any(len(value) > STEP_VALUE_MAX for _, value in pairs):
        return False
    try:
        await client._put_in_transaction(pairs, ttl, deadline)
    except NotSupported:
        return False
    except DeadlineExceeded as error:
        error.add_note("this put_many was a transaction; for a large load pass atomic=False, or a longer timeout_s")
        raise
    return True


async def _put_plainly(client: AsyncClusterClient, pairs: Sequence[Pair], deadline: float) -> bool:
    if (
        len(pairs) > PLAIN_PAIRS_MAX
        or sum(len(key) + len(value) + PAIR_BYTES for key, value in pairs) > PLAIN_BYTES_MAX
    ):
        return False
    first, last, written = min(pairs)[0], max(pairs)[0], False

    async def write(route: Route, _: list[int]) -> None:
        nonlocal written
        if route.region.contains(last):
            await client._write_group(route, pairs, deadline)
            written = True

    try:
        await client._everywhere([0], lambda _: first, lambda _: 0, write, deadline)
    except (NotSupported, UsageError):  # with the formats of release 0.1.0, a store refuses more than 16 MiB
        return False
    return written
