"""Runs the calls of one asyncio transaction one at a time and in their order, inline or on the threads of its host."""

import asyncio
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, cast

from nokv._ext.base.batch import FamilyRef
from nokv._ext.base.budget import WouldWait
from nokv._ext.db.inline import DEFERRED
from nokv._ext.typed.scans import WrappedScan
from nokv.aio.threads import Host
from nokv.api.types import FamilyLike

SHORT_SCAN_ROWS = 32  # a scan reads this many rows inline
SHORT_CALLS = 8  # a transaction with at most this many inline calls lets other tasks run only at its end
_NO_LOCK = nullcontext()


class TransactionCalls:
    """The calls of a transaction. Each takes the family that it uses first, and then a function and its arguments.

    A *change* reads a key and then writes it, as `pop` does. The plain writes, such as `put`, are made on the event
    loop. One that came between the two steps of a change on a thread would be lost, so it waits for that change."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._mutex = threading.Lock()
        self._changing = threading.RLock()  # A change on a thread takes this, and then the mutex.
        self._changed_keys: dict[bytes | None, int] = {}  # the number of such changes by key; None stands for any key
        self._unpaused_calls = 0

    def put_off_pauses(self) -> None:
        """Let no other task run after the next few inline calls. The transaction must be certain to end, which pauses.

        Tasks that paused in the middle of their short transactions would conflict with each other."""
        self._unpaused_calls = SHORT_CALLS

    def locked[T](self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
        """Call a function while no other call of the transaction runs."""
        with self._mutex:
            return function(*args, **kwargs)

    def attempt(self, family: FamilyLike, try_call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Make one of the host's inline attempts, unless a thread has the transaction."""
        if not _is_at_hand(family) or not self._mutex.acquire(blocking=False):
            return DEFERRED
        try:
            found = try_call(*args, **kwargs)
        finally:
            self._mutex.release()
        if self._unpaused_calls:
            self._unpaused_calls -= 1
            self._host.must_pause = False
        return found

    def end(self, try_call: Callable[[Any], Any], argument: Any) -> Any:
        """Attempt the commit or the rollback."""
        self._unpaused_calls = 0
        return self.attempt(None, try_call, argument)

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

    def writing(self, key: object) -> AbstractContextManager[object]:
        """Return the lock to hold for a plain write of `key`. Unless that is bytes, the write may concern any key."""
        keys = self._changed_keys
        if keys and (type(key) is not bytes or key in keys or None in keys):
            return self._changing
        return _NO_LOCK

    def scan(self, family: FamilyLike, begin: Callable[[], WrappedScan[Any]]) -> TransactionScan:
        """Return the source of an `AsyncScan`. `begin` starts the scan of the blocking transaction."""
        with self._mutex:
            return TransactionScan(self._mutex, begin(), begin() if _is_at_hand(family) else None)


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


def blocking_family(family: Any) -> FamilyLike:
    """Return the blocking handle of an asyncio family, by the attribute that a `WriteBatch` looks for too.

    Names, ids and blocking handles are returned as they are."""
    blocking: FamilyLike = getattr(family, "_family", family)
    return blocking


def _is_at_hand(family: FamilyLike) -> bool:
    """Return False for a family's name or id, because looking that up may take a lock."""
    return family is None or isinstance(family, FamilyRef)
