"""Lists the locks that transactions hold, over all regions."""

from typing import cast

from nokv._ext.cluster.command import pack_reads, pack_scan
from nokv.client.routing.attempt import results_of
from nokv.client.routing.routes import Route
from nokv.client.routing.sender import Sender
from nokv.cluster.mvcc.locks import SCAN_LOCK_OWNERS, Lock, decode_lock
from nokv.errors import Corruption

TS_BYTES = 8  # of a timestamp, big-endian
_NOT_A_PAGE = "a scan of locks was answered with something else"
LOCKS_PER_PAGE = 10_000


async def scan_locks(sender: Sender, limit: int | None) -> list[tuple[bytes, Lock]]:
    """Return the first `limit` locks in key order, or all. The regions are read in turn, not at one timestamp."""
    locks: list[tuple[bytes, Lock]] = []
    low = b""

    async def read(route: Route) -> bytes:
        """Collect a page of locks from `low` on. Return the key to continue at, which is empty at the end."""
        commands = pack_scan(low, b"", LOCKS_PER_PAGE if limit is None else limit - len(locks), locks=True)
        _, packed = await sender.attempt(route, commands, write=False, read_ts=0, deadline=deadline)
        (result,) = results_of(packed, 1)
        if not isinstance(result, tuple):
            raise Corruption(_NOT_A_PAGE)
        pairs, more = result
        if more and not pairs:  # Such a scan would never advance.
            raise Corruption(_NOT_A_PAGE)
        locks.extend((key, decode_lock(record)) for key, record in pairs)
        if not more:
            return route.region.end_key
        last_key, _ = pairs[-1]
        return cast(bytes, last_key) + b"\0"  # the next possible key

    while True:
        deadline = sender.deadlines.deadline(None)
        low = await sender.at(low, read, deadline)
        if not low or (limit is not None and len(locks) >= limit):
            return locks


async def lock_owners(sender: Sender) -> set[int]:
    """Return the start_ts of the transactions that have locked a key or a range. Raise unless every region answers.

    The regions are read in key order, so a lock that exists during the whole call is found despite splits and merges.
    """
    owners: set[int] = set()
    low = b""

    async def read(route: Route) -> bytes:
        """Collect the owners in the region of `low`. Return the end of that region."""
        # A scan (start, end, limit, flags). With this flag, its result is the timestamps, one after another.
        commands = pack_reads([(low, b"", 0, SCAN_LOCK_OWNERS)])
        _, packed = await sender.attempt(route, commands, write=False, read_ts=0, deadline=deadline)
        (result,) = results_of(packed, 1)
        if not isinstance(result, bytes):
            raise Corruption(_NOT_A_PAGE)
        owners.update(int.from_bytes(result[start : start + TS_BYTES]) for start in range(0, len(result), TS_BYTES))
        return route.region.end_key

    while True:
        deadline = sender.deadlines.deadline(None)
        low = await sender.at(low, read, deadline)
        if not low:
            return owners
