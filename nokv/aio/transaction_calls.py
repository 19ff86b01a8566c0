"""Runs the calls of one asyncio transaction one at a time and in their order, inline or on the threads of its host."""

import asyncio
import threading
from collections.abc import Callable
from typing import Any, cast

from nokv._ext.base.budget import WouldWait
from nokv._ext.db.inline import DEFERRED, InlineTransactionCalls
from nokv._ext.typed.scans import WrappedScan
from nokv.aio.threads import Host
from nokv.api.types import FamilyLike

SHORT_SCAN_ROWS = 32  # a scan reads this many rows inline


class TransactionCalls(InlineTransactionCalls):
    """The calls of a transaction. Each takes the family that it uses first, and then a function and its arguments.

    A *change* reads a key and then writes it, as `pop` does. The plain writes, such as `put`, are made on the event
    loop. One that came between the two steps of a change on a thread would be lost, so it waits for that change."""

    _host: Host

    def locked[T](self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
        """Call a function while no other call of the transaction runs."""
        with self._mutex:
            return function(*args, **kwargs)

    async def change[T](
        self, family: FamilyLike, key: object, function: Callable[..., T], /, *args: Any, **kwargs: Any
    ) -> T:
        """Make a call that reads and then writes `key`. Unless that is bytes, the call may change any key."""
        found: T = self.attempt(family, self._host.try_call, function, *args, **kwargs)
        if found is not DEFERRED:
            if self._host.must_pause:
                await self._host.pause()
            return found
        is_cancelled = False

        def unless_cancelled() -> Any:
            with self._changing, self._mutex:
                return None if is_cancelled else function(*args, **kwargs)

        keys, key = self._changed_keys, key if type(key) is bytes else None
        keys[key] = keys.get(key, 0) + 1
        try:
            return cast(T, await self._host.call(unless_cancelled))
        except asyncio.CancelledError:
            is_cancelled = True  # If the call has not begun, it never will. Otherwise it runs on, so its key stays.
            raise
        finally:
            keys[key] -= not is_cancelled
            if not keys[key]:
                del keys[key]

    def scan(self, family: FamilyLike, begin: Callable[[], WrappedScan[Any]]) -> TransactionScan:
        """Return the source of an `AsyncScan`. `begin` starts the scan of the blocking transaction."""
        with self._mutex:
            return TransactionScan(self._mutex, begin(), begin() if self.is_at_hand(family) else None)


class TransactionScan:
    """A scan of a transaction, whose first rows are read inline if that is possible.

    A blocking transaction's scan cannot continue after it has been given up. So the inline attempt uses a `twin` that
    was begun at the same moment, and which replaces the scan if the attempt succeeds."""

    def __init__(self, mutex: threading.Lock, scan: WrappedScan[Any], twin: WrappedScan[Any] | None) -> None:
        self._mutex = mutex
        self._scan = scan
        self._twin = twin

    def _next_chunk(self) -> tuple[list[Any], bool]:
        twin, self._twin = self._twin, None
        if twin is None or not self._mutex.acquire(blocking=False):
            raise WouldWait
        try:
            rows = twin.fetch(SHORT_SCAN_ROWS)
        finally:
            self._mutex.release()
        self._scan = twin
        return rows, len(rows) < SHORT_SCAN_ROWS

    def fetch(self, count: int) -> list[Any]:
        with self._mutex:
            return self._scan.fetch(count)

    def close(self) -> None:
        self._scan.close()
