"""The backend for TiKV, built on the optimistic transactions of the package `tikv-client`.

The package raises plain `Exception` for everything, so errors are told apart by their text. It panics if one of its
transactions is dropped without commit or rollback, so this module ends every transaction that it begins.
"""

import asyncio
import atexit
import contextlib
import ctypes
import math
import os
import sys
import threading
import time
import weakref
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from nokv.api.types import Timeout
from nokv.client.address import Address
from nokv.client.arguments import Write
from nokv.client.backend import RUN_AGAIN, Commit, Pair, Scan
from nokv.client.engines.base import AnswerTooLarge, EngineBackend, Entry
from nokv.client.hold import Hold
from nokv.client.readset import ReadSet
from nokv.client.routing.attempt import Again, unanswered
from nokv.client.txn.finishing import Finishing
from nokv.errors import Closed, Conflict, Unavailable, UsageError
from nokv.rpc.tls import Tls

KEY_BYTES_MAX = 4096
VALUE_BYTES_MAX = 4_000_000
"""The package accepts no answer above 4 MiB, so a larger value could be written but never read."""
MESSAGE_CHARS_MAX = 300
"""The errors of the package are cut to this length."""
EXIT_WAIT_S = 2.0
"""Maximum time for which an exiting program waits for the threads of the package."""
_CONFLICT_TEXTS = ("WriteConflict", "Failed to resolve lock")
"""These errors come from the first phase of a commit, so nothing was committed."""

_started_in: set[int] = set()  # the process in which the threads of the package run
_rolling_back: set[int] = set()  # the ids of the package's transactions whose rollback is under way
_exiting = threading.Event()


def _delivering() -> bool:
    """Return True while a thread that Python did not start hands a result to an event loop."""
    ours = {thread.ident for thread in threading.enumerate()}
    frames = [frame for ident, frame in sys._current_frames().items() if ident not in ours]
    return any(frame.f_globals.get("__package__") == "asyncio" for frame in frames)


@atexit.register
def _wait_for_the_package() -> None:
    """Wait at exit for the package's threads, which crash the process if they enter Python during its shutdown."""
    _exiting.set()
    deadline = time.monotonic() + EXIT_WAIT_S
    while os.getpid() in _started_in and (_rolling_back or _delivering()) and time.monotonic() < deadline:
        time.sleep(0.001)


class _Begun(Hold):
    """The read timestamp of a transaction, together with the package's transaction and its client."""

    transaction: Any
    tikv: Any


class TikvBackend(EngineBackend):
    mode = "tikv"
    keeps_ttl = False
    one_key_isolation = "snapshot"  # `popitem` scans, which `commit` cannot check
    group_keys = 1024

    def __init__(self, address: Address, timeout_s: float, tls_dir: str | os.PathLike[str] | Tls | None) -> None:
        super().__init__(address, timeout_s)
        if tls_dir is not None:
            raise self._absent("tls_dir", "the package tikv-client has no TLS")
        try:
            from tikv_client.asynchronous import TransactionClient
        except ModuleNotFoundError:
            raise UsageError("tikv:// needs the package tikv-client", hint="pip install tikv-client") from None
        self._connect = TransactionClient.connect
        self._connecting = asyncio.Lock()
        self._tikv: Any = None
        self._unused: set[Any] = set()  # transactions of the package that hold no write yet
        # The set is never freed. Otherwise a program that exits with an open transaction would end in a panic.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._unused))
        self._finishing = Finishing()

    def _unconnected(self) -> TikvBackend:
        return TikvBackend(self._address, self.deadlines.timeout_s, None)

    async def close(self) -> None:
        self.deadlines.closed = True
        await self._finishing.wait()
        for transaction in list(self._unused):
            self._abandon(transaction)
        await self._finishing.wait()
        self._tikv = None

    async def _ask(self, call: Callable[[Any], Awaitable[Any]], deadline: float) -> Any:
        """Return `call(client)` for the package's client, and retry until the deadline.

        The call must change nothing.
        """
        is_forked = bool(_started_in - {os.getpid()})
        if is_forked:
            hint = 'start workers with multiprocessing.get_context("spawn")'
            raise Closed("this process was forked from one that had used tikv://", hint=hint)
        _started_in.add(os.getpid())

        async def attempt() -> Any:
            tikv = None
            try:
                async with asyncio.timeout_at(deadline):
                    async with self._connecting:
                        tikv = self._tikv = self._tikv or await self._connect(list(self._address.hosts))
                    return await call(tikv)
            except Exception as error:
                if "message length too large" in str(error) or "message larger than max" in str(error):
                    raise AnswerTooLarge(_message_of(error)) from None
                self._drop_client(tikv)
                raise Again(Unavailable(_message_of(error))) from None

        return await self._repeating(attempt, deadline)

    def _drop_client(self, tikv: Any) -> None:
        """Connect again after this client has failed, because the package never looks up a store's address twice."""
        if self._tikv is tikv:
            self._tikv = None

    # -- reads --------------------------------------------------------------------------------------------------------
    async def hold(self, deadline: float) -> Hold:
        return Hold(await self._ask(lambda tikv: tikv.current_timestamp(), deadline))

    async def _read_group(self, keys: list[bytes], read_ts: int, deadline: float) -> tuple[list[Pair], int]:
        read_ts = read_ts or (await self.hold(deadline)).timestamp
        # The second argument of the package's `snapshot` is `pessimistic`.
        return await self._ask(lambda tikv: tikv.snapshot(read_ts, False).batch_get(keys), deadline), read_ts

    async def _read_range(self, scan: Scan, read_ts: int, deadline: float) -> list[Entry]:
        # Each page gets its own snapshot object, because such an object keeps everything that it has read.
        bounds = scan.low, scan.high or None, scan.limit
        if not scan.values:
            keys = await self._ask(lambda tikv: tikv.snapshot(read_ts, False).scan_keys(*bounds), deadline)
            return [(key, b"", 0) for key in keys]
        pairs = await self._ask(lambda tikv: tikv.snapshot(read_ts, False).scan(*bounds), deadline)
        return [(key, value, 0) for key, value in pairs]

    async def get_versioned(self, key: bytes, deadline: float) -> tuple[bytes | None, int]:
        raise self._absent("get_versioned()", "read and write the key in a transaction")

    # -- writes -------------------------------------------------------------------------------------------------------
    async def write_expecting(
        self, key: bytes, value: bytes | None, expected: int, ttl_ms: int | None, deadline: float
    ) -> int:
        raise self._absent("expect", "read and write the key in a transaction")

    def _check(self, writes: Sequence[Write], expiries: Mapping[bytes, int]) -> None:
        super()._check(writes, expiries)
        for key, value in writes:
            if len(key) > KEY_BYTES_MAX:
                raise self._absent(f"a key above {KEY_BYTES_MAX:,} bytes ({key[:40]!r}...)", "use a shorter key")
            if len(value or b"") > VALUE_BYTES_MAX:
                raise self._absent(f"a value above {VALUE_BYTES_MAX:,} bytes ({key[:40]!r})", "use several keys")

    async def begin(self, deadline: float) -> Hold:
        """Begin a transaction of the package, and return a timestamp to read at.

        The package does not reveal when its transaction began. Reads use a slightly later timestamp, so TiKV's check
        for conflicts covers every write that they did not see.
        """
        hold = await self._transaction(deadline)
        now = await self.hold(deadline)
        hold.timestamp = now.timestamp
        hold.time_ms = now.time_ms
        return hold

    async def _transaction(self, deadline: float) -> _Begun:
        """Begin a transaction that is rolled back once the result is unreferenced, even if the caller was cancelled."""
        loop = asyncio.get_running_loop()

        def forgotten(transaction: Any) -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(self._abandon, transaction)

        async def begin(tikv: Any) -> _Begun:
            hold = _Begun(0)
            hold.transaction = await tikv.begin()
            hold.tikv = tikv
            self._unused.add(hold.transaction)
            weakref.finalize(hold, forgotten, hold.transaction).atexit = False
            return hold

        begun: _Begun = await self._ask(lambda tikv: asyncio.shield(begin(tikv)), deadline)
        return begun

    def _abandon(self, transaction: Any) -> None:
        """Roll back a transaction of the package in the background, unless it has been used for a commit."""
        if transaction in self._unused:
            self._unused.remove(transaction)
            self._finishing.start(self._roll_back(transaction))

    async def _roll_back(self, transaction: Any) -> None:
        _rolling_back.add(id(transaction))
        try:
            if _exiting.is_set():
                self._unused.add(transaction)  # so that it is never dropped
                return
            async with asyncio.timeout(self.deadlines.timeout_s):
                await transaction.rollback()
        except Exception as error:  # its locks expire by themselves
            raise Unavailable(_message_of(error)) from None
        finally:
            _rolling_back.discard(id(transaction))

    async def _write_group(self, writes: Sequence[Write], expiries: Mapping[bytes, int], deadline: float) -> None:
        async def attempt() -> None:
            try:
                await self._send(await self._transaction(deadline), writes, deadline)
            except Conflict as error:
                raise Again(error) from None

        await self._repeating(attempt, deadline)

    async def delete_range(self, low: bytes, high: bytes, timeout_s: Timeout) -> None:
        """Delete the keys that a scan finds, in one transaction. The timeout applies once for each group of keys."""
        hold = await self.hold(self.deadlines.deadline(timeout_s))
        if keys := await self._keys_in(low, high, hold, timeout_s):
            groups = math.ceil(len(keys) / self.group_keys)
            deadline = self.deadlines.deadline(self.deadlines.timeout(timeout_s) * groups)
            await self._write_group([(key, None) for key in keys], {}, deadline)

    async def commit(self, commit: Commit, deadline: float) -> int:
        """Commit the writes, and lock the keys that were only read, so that TiKV checks those for conflicts too."""
        assert isinstance(commit.hold, _Begun)
        self._check(commit.writes, commit.expiries)
        reads = commit.reads or ReadSet()
        if not all(read.is_empty for read in reads.ranges):
            raise self._absent(
                "a serializable transaction that scans and writes",
                'TiKV cannot check a range: read single keys, or pass isolation="snapshot"',
            )
        deleted = [key for low, high in commit.cleared for key in await self._keys_in(low, high, commit.hold)]
        writes: dict[bytes, bytes | None] = dict.fromkeys(deleted) | dict(commit.writes)
        if writes:
            # A key that cannot be written needs no lock.
            locked = [key for key in reads.values if key not in writes and 0 < len(key) <= KEY_BYTES_MAX]
            await self._send(commit.hold, list(writes.items()), deadline, locked=locked)
        return 0

    async def _send(
        self, begun: _Begun, writes: Sequence[Write], deadline: float, *, locked: Sequence[bytes] = ()
    ) -> None:
        """Commit the writes in the package's transaction. Raise Conflict or Indeterminate if that fails."""
        transaction = begun.transaction
        self.deadlines.check_open()
        self._unused.remove(transaction)
        try:
            for key, value in writes:  # these only fill the package's buffer
                await (transaction.delete(key) if value is None else transaction.put(key, value))
            if locked:
                await transaction.lock_keys(list(locked))
            self.deadlines.left(deadline)
        except BaseException:
            self._finishing.start(self._roll_back(transaction))
            raise
        try:
            async with asyncio.timeout_at(deadline):
                await asyncio.shield(transaction.commit())
        except Exception as error:
            if not any(words in str(error) for words in _CONFLICT_TEXTS):
                self._drop_client(begun.tikv)
                # Do not roll back. If the primary key is committed, that would remove the writes to the other keys.
                raise unanswered(_message_of(error)) from None
            self._finishing.start(self._roll_back(transaction))
            message = "one of its keys was written since this transaction began"
            keys = [*(key for key, _ in writes), *locked]
            raise Conflict(message, first=min(keys), end=max(keys) + b"\0", hint=RUN_AGAIN) from None


def _message_of(error: Exception) -> str:
    return f"tikv: {str(error)[:MESSAGE_CHARS_MAX] or 'no answer'}"
