"""Lists the locks that transactions hold, over all regions."""

from __future__ import annotations

from nokv._ext.cluster.command import pack_scan
from nokv.client.routing.attempt import results_of
from nokv.client.routing.routes import Route
from nokv.client.routing.sender import Sender
from nokv.errors import Corruption
from nokv.mvcc.locks import Lock, decode_lock

__all__ = ["scan_locks"]


async def scan_locks(sender: Sender, limit: int) -> list[tuple[bytes, Lock]]:
    """Return the first `limit` locks in key order. The regions are read one after another, not at one timestamp."""
    found: list[tuple[bytes, Lock]] = []
    low = b""

    async def read(route: Route) -> bytes:
        commands = pack_scan(low, b"", limit - len(found), locks=True)
        answer = await sender.attempt(route, commands, write=False, read_ts=0, deadline=deadline)
        (result,) = results_of(answer[1], 1)
        if not isinstance(result, tuple) or (result[1] and not result[0]):
            raise Corruption("a scan of locks was answered with something else")
        pairs, more = result
        found.extend((key, decode_lock(record)) for key, record in pairs)
        return pairs[-1][0] + b"\0" if more else route.region.end_key

    while True:
        deadline = sender.deadlines.deadline(None)
        low = await sender.at(low, read, deadline)
        if not low or len(found) >= limit:
            return found
