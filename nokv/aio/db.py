"""An open directory for asyncio: `AsyncDB` has the methods of `nokv.DB` as coroutines that never block a loop.

A cancelled write has either happened completely or not at all. A cancelled `close` still closes the database.
"""

import asyncio
import contextlib
import os
import time
from collections.abc import Awaitable, Callable, Coroutine, Generator, Sequence
from functools import partial
from types import TracebackType
from typing import Any

from nokv._ext.base.batch import WriteBatch
from nokv._ext.base.scopes import Outside, Scope, check_write, current_rank
from nokv._ext.db.inline import DEFERRED
from nokv._ext.shared.db import SharedCore
from nokv.aio.handles import AsyncFamily, AsyncSnapshot, PendingSnapshot, Reads, Writes
from nokv.aio.threads import Host, threaded
from nokv.aio.transaction import AsyncTransaction, PendingTransaction
from nokv.aio.watch import AsyncWatcher
from nokv.api.declare_method import async_declare
from nokv.api.losses import check_attempts
from nokv.api.types import FamilyLike, Isolation
from nokv.engine.attempts import Attempts
from nokv.engine.db import DB
from nokv.engine.server_api import new_batch
from nokv.engine.sst.external import ExportedFile
from nokv.engine.transaction import Transaction
from nokv.env.joined import JoinedCall
from nokv.env.ports import Buffer
from nokv.errors import Conflict

INLINE_RANGES_MAX = 256  # a thread looks into the conflict of a transaction that has read more


class AsyncDB(Reads, Writes):
    """An open directory, as returned by `nokv.aio.open`. `async with` closes it."""

    _target: DB
    _kind = "store"

    declare = async_declare
    _see_declarations = threaded(DB._see_declarations)
    flush = threaded(DB.flush)
    refresh = threaded(DB.refresh)
    sync = threaded(DB.sync)
    checkpoint = threaded(DB.checkpoint)
    ingest_sst = threaded(DB.ingest_sst, writes=True)
    verify = threaded(DB.verify)
    check = threaded(DB.check)
    stats = threaded(DB.stats)

    def __init__(self, host: Host, inner: DB) -> None:
        self._host = host
        self._target = inner
        self.path = inner.path
        host.database = inner
        host.attach(inner, is_shared=isinstance(inner, SharedCore))

    def _place(self) -> tuple[DB, None]:
        return self._target, None

    async def write(self, batch: WriteBatch, *, sync: bool | None = None, log: bool = True) -> None:
        """Apply all operations of the batch atomically and in order.

        With `log=False` no WAL record is written, so the batch is durable only after a `flush`, `sync` or `close`."""
        if not log or self._host.try_write_batch(self._target.write, batch, sync) is DEFERRED:
            await self._host.write(None, self._target.write, batch, sync=sync, log=log)
        elif self._host.must_pause:
            await self._host.pause()

    def write_batch(self, sync: bool | None = None) -> BatchBlock:
        """Collect writes in an `async with` block, and apply them atomically at its end unless it raises."""
        return BatchBlock(new_batch(self._target), partial(self.write, sync=sync))

    def watch(self, *, prefix: Buffer = b"", family: FamilyLike = None, after: int | None = None) -> AsyncWatcher:
        """Return an asynchronous iterator of the changes, as `DB.watch` does."""
        return AsyncWatcher(self._target.watch(prefix=prefix, family=family, after=after), self._host.watches)

    def snapshot(self) -> AsyncSnapshot:
        """Return a view of the present state that later writes do not change."""
        inner = self._host.try_begin(self._target.snapshot)
        if inner is DEFERRED:
            return PendingSnapshot(self._host, self._host.begin(self._target.snapshot))
        return AsyncSnapshot(self._host, inner)

    def transaction(self, *, sync: bool | None = None, isolation: Isolation = None) -> AsyncTransaction:
        """Begin an optimistic, serializable transaction over all families. See `DB.transaction`."""
        begin = self._target.transaction
        inner = self._host.try_begin(begin, sync=sync, isolation=isolation)
        if inner is DEFERRED:
            return PendingTransaction(self._host, self._host.begin(begin, sync=sync, isolation=isolation))
        return AsyncTransaction(self._host, inner)

    async def run[T](
        self,
        function: Callable[[AsyncTransaction], Awaitable[T]],
        *,
        attempts_max: int = 1000,
        sync: bool | None = None,
        isolation: Isolation = None,
    ) -> T:
        """Await `function(transaction)`, commit, and return its result. After a Conflict the function runs again."""
        if attempts_max < 1:
            check_attempts(attempts_max)
        if self._host.cancelled_writes:
            await self._host.after_cancelled_writes(None)
        began_ns = time.monotonic_ns()
        attempts: Attempts | None = None  # created after the first conflict
        with Scope(self._target) as scope:
            try:
                while True:
                    inner = self._host.try_begin(self._target.transaction, sync=sync, isolation=isolation)
                    if inner is DEFERRED:
                        inner = await self._host.call(self._target.transaction, sync=sync, isolation=isolation)
                    txn = AsyncTransaction(self._host, inner)
                    txn._calls.put_off_pauses()
                    try:
                        with Scope(self._target, inner):
                            answer = await function(txn)
                        try:
                            if not inner.closed:
                                await txn.commit()
                            return answer
                        except Conflict as error:
                            attempts = attempts or self._target._attempts(attempts_max, began_ns)
                            await self._after_loss(attempts, scope, inner, error)
                    finally:
                        if not inner.closed:
                            await txn.rollback()
            finally:
                if attempts is not None:
                    self._end(attempts)

    def _end(self, attempts: Attempts) -> None:
        """End a turn and a claim. In a shared directory that takes a lock, so a thread does it while there is one."""
        if attempts.wants_priority and isinstance(self._target, SharedCore) and not self.closed:
            self._host.submit(attempts.end)
        else:
            attempts.end()

    async def _after_loss(self, attempts: Attempts, scope: Scope, txn: Transaction, error: Conflict) -> None:
        """Wait until the next attempt may begin: behind the calls that have lost on the same keys, or for priority."""
        if len(txn._loss.reads) <= INLINE_RANGES_MAX and not attempts.wants_priority:
            attempts.note_loss(txn, error)
        else:
            await self._host.call(partial(attempts.note_loss, txn, error))
        await attempts.wait_async(scope, self._host.call, asyncio.sleep)

    async def family(self, name: str, *, create: bool = False) -> AsyncFamily:
        """Return the family with this name. Raise NotFound if it does not exist, unless `create` is true."""
        inner = await self._host.read(None, self._target.family, name, create=create)
        return AsyncFamily(self._host, self._target, inner)

    def _outside(self) -> contextlib.AbstractContextManager[None]:
        return Outside()

    def _joined(self, function: Callable[[], Coroutine[Any, Any, None]]) -> Callable[[], Awaitable[None]]:
        """Return a function whose concurrent callers share one call of this one."""
        joined = JoinedCall(function, begins_at_once=True)
        # A transaction with priority must not wait for a call that its own claim may be holding back.
        return lambda: function() if current_rank(self._target) else joined()

    def _check_can_declare(self) -> None:
        self._target._check_can_declare()

    async def _hidden_family(self) -> AsyncFamily:
        check_write(self._target)
        return AsyncFamily(self._host, self._target, await self._host.read(None, self._target._hidden_family))

    async def _announce(self, family: AsyncFamily, *, outlasts_readers: bool) -> None:
        await self._host.read(None, self._target._announce, family._family, outlasts_readers=outlasts_readers)

    def families(self) -> Families:
        """Return the id of each family by its name. The result may be awaited, as on a cluster."""
        return Families(self._target.families())

    @property
    def durability(self) -> str:
        """The durability of a write without `sync=True`: "process", "interval" or "sync"."""
        return self._target.durability

    async def export_sst(
        self,
        directory: str | os.PathLike[str],
        ranges: Sequence[tuple[str, bytes | None, bytes | None]] | None = None,
        **options: Any,
    ) -> list[ExportedFile]:
        return await self._host.read(None, self._target.export_sst, directory, ranges, **options)

    @property
    def closed(self) -> bool:
        return self._host.closing is not None

    async def close(self) -> None:
        """Wait for the calls in progress and close the database. Closing twice is harmless."""
        await self._host.close(self._target.close)

    async def __aenter__(self) -> AsyncDB:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    def __reduce__(self) -> Any:
        """Pickle a read-only or shared handle, as `nokv.DB` does. Each copy has its own threads."""
        self._target.__reduce__()  # raises now if the handle cannot be pickled
        return _unpickled, (self._host.threads, self._target)

    def __repr__(self) -> str:
        return f"<nokv.aio.AsyncDB {self.path!r} {'closed' if self.closed else 'open'}>"

    # The rest of this class is generated by scripts/dev/gen_api.py. Do not edit it.
    async def drop_family(self, name: str) -> None:
        """Delete a family and everything in it. The cost does not depend on the number of its keys.

        Its name is free afterwards, and it no longer counts towards the limit of 240 families. Its handles raise
        NotFound. The disk space is freed as after `delete_range`.

        Raises NotFound if there is no such family, UsageError for the plain family, and NotSupported if the directory
        is part of a cluster. Also raises ReadOnly and Closed."""
        await self._host.write(None, self._target.drop_family, name)


def _unpickled(threads: int, inner: DB) -> AsyncDB:
    return AsyncDB(Host(threads), inner)


class Families(dict[str, int]):
    """A dict that may also be awaited."""

    def __await__(self) -> Generator[None, None, dict[str, int]]:
        yield from ()
        return dict(self)


class BatchBlock:
    """The result of `write_batch`. It writes its batch at the end of an `async with` block that does not raise."""

    def __init__(self, batch: WriteBatch, write: Callable[[WriteBatch], Awaitable[None]]) -> None:
        self._batch = batch
        self._write = write

    async def __aenter__(self) -> WriteBatch:
        return self._batch

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is None:
            await self._write(self._batch)
