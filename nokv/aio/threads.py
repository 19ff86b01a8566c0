"""The threads behind an `AsyncDB`. A call that may wait runs on one of them while the event loop awaits its result.

- The event loop first tries a call inline (_ext/db/inline.pyx). If it needs the disk, a sync, a lock or much time, the
  loop hands it to the pool and awaits it.
- The pool runs the call. The compiled engine releases the GIL while it decodes, compresses and syncs.
- One thread reads the log for all watchers, while there are any.
- One closing thread finally waits for the pool, and then closes the database.

A write that has to wait for a transaction with priority (engine/claims.py) gives its thread back, waits on the event
loop, and is then repeated, because a few such writes would otherwise keep all reads waiting. It keeps its thread if it
cannot be repeated, or if there is only one, which promises an order. So the calls of that transaction have a pool of
their own. A cancellation ends either kind of wait, and nothing is written.

A call that is cancelled before a thread has begun it is not made. One that has begun runs to its end, and its result is
lost. If it is a write, the later calls of its task must not overtake it. Those cannot be told from the calls of other
tasks, because `wait_for` may run each call in a task of its own. So all later writes wait for it, and so do all reads,
except those that are known to concern another key. No call is made inline meanwhile. A write that reads the program's
iterator could keep them waiting forever, so it stops at the next item instead.

`close` waits for the calls that have begun, and later calls raise Closed. A host belongs to no event loop, so a
database that one loop opened (`asyncio.run`, a test's fixture) may be used and closed by the next.
"""

import asyncio
import concurrent.futures
import inspect
import os
import weakref
from annotationlib import Format
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from types import CoroutineType
from typing import Any, Concatenate, cast

from nokv._ext.base.scopes import Held, current_rank
from nokv._ext.db.inline import InlineCalls
from nokv.api.fair_queue import Ticket
from nokv.engine.claims import TASK_WRITE, TaskWrite
from nokv.engine.watch_hub import WatchHub
from nokv.errors import Closed, UsageError

Key = object
"""The only key that a call concerns, in any family, or None if it may concern several."""

_hosts: weakref.WeakSet[Host] = weakref.WeakSet()


class Host(InlineCalls):
    """Runs the calls of one database. `closing` is None while it is open, and then the future of its `close`."""

    def __init__(self, threads: int, *, scan_bytes_max: int = 0) -> None:
        if threads < 1:
            raise UsageError(f"threads={threads}: at least one is needed")
        self.threads = threads
        self.scan_bytes_max = scan_bytes_max
        """Unless it is 0, a scan reads ahead only about this much. Measuring slows scans, so only servers set it."""
        self.pool = ThreadPoolExecutor(threads, "nokv-aio")
        self.priority_pool = ThreadPoolExecutor(threads, "nokv-aio-priority")
        self.database: Any = None
        """The blocking handle, once it is open."""
        self.watches = WatchHub()
        self.closing: concurrent.futures.Future[None] | None = None
        self.cancelled_writes: dict[concurrent.futures.Future[Any], Key] = {}
        """The cancelled writes that are still running, and their keys."""
        _hosts.add(self)

    def submit[**P, T](
        self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs
    ) -> concurrent.futures.Future[T]:
        """Hand a call to the pool, with the caller's context. Raises Closed once `close` has begun."""
        if self.closing is not None:
            raise Closed("the database is closed", hint="open it again with nokv.aio.open")
        pool = self.priority_pool if self._has_priority() else self.pool
        future = pool.submit(copy_context().run, partial(function, *args, **kwargs))
        if self.threads == 1:  # A single thread makes the calls of all tasks in their order.
            self._keep_ahead(future)
        return future

    def begin[**P, T](
        self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs
    ) -> concurrent.futures.Future[T]:
        """Begin a scan, a snapshot or a transaction on a thread. Later calls wait for it, as for a cancelled write."""
        future = self.submit(function, *args, **kwargs)
        self._keep_ahead(future)
        self.cancelled_writes[future] = None
        future.add_done_callback(lambda ended: self.cancelled_writes.pop(ended, None))
        return future

    def _has_priority(self) -> bool:
        """Return True inside a call of `run` that has priority."""
        return self.database is not None and current_rank(self.database) != 0

    def _keep_ahead(self, future: concurrent.futures.Future[Any]) -> None:
        """Make no call inline until this one has ended."""
        self.preceding.add(future)
        future.add_done_callback(self.preceding.discard)

    async def call[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a call that neither changes nor reads the current data on a thread, and return its result."""
        return await asyncio.wrap_future(self.submit(function, *args, **kwargs))

    async def read[**P, T](self, key: Key, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Like `call`, but after the cancelled writes that may change `key`."""
        if self.cancelled_writes:
            await self.after_cancelled_writes(key)
        return await self.call(function, *args, **kwargs)

    async def write[**P, T](self, key: Key, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Like `write_once`, but give the thread back while a claim holds the call back, and then repeat it."""
        # `put_many` uses an iterator up. Unless it loads in bulk, its write is one batch, which takes its place.
        has_iterator = bool(args) and isinstance(args[0], Iterator)
        is_repeatable = (self.threads > 1 or self._has_priority()) and not (has_iterator and kwargs.get("bulk"))
        call = TaskWrite(self.database, is_repeatable=is_repeatable)
        waited: Ticket | None = None
        try:
            while True:
                try:
                    return await self._write(key, call, function, *args, **kwargs)
                except Held:
                    if has_iterator:
                        rest = self.database.write, (call.batch,), {"sync": kwargs.get("sync")}
                        function, args, kwargs = cast(Any, rest)
                if waited is not None:
                    self.database._claims.leave(waited)
                waited = call.ticket
                self.database._claims.enter(self.database, waited)
                await self.database._claims.wait_async(waited)
        finally:
            if waited is not None:  # Until now the next claim has waited for this write.
                self.database._claims.leave(waited)

    async def write_once[**P, T](self, key: Key, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Like `call`, but after all cancelled writes. If this one is cancelled too, later calls wait for it."""
        return await self._write(key, TaskWrite(self.database, is_repeatable=False), function, *args, **kwargs)

    async def _write[**P, T](
        self, key: Key, call: TaskWrite, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Make the call once. It raises Held instead of waiting for a claim if it is repeatable.

        A cancellation stops the first argument if that is an iterator or a `Feed`."""
        if self.cancelled_writes:
            await self.after_cancelled_writes(None)
        feed = args[0] if args and isinstance(args[0], Feed) else None
        if args and isinstance(args[0], Iterator):
            feed = Feed(args[0])
            args = cast(Any, (feed.items(), *args[1:]))
        if feed is not None:
            call.is_aside = feed.is_reading
        context = copy_context()
        context.run(TASK_WRITE.set, call)
        future = context.run(lambda: self.submit(function, *args, **kwargs))
        try:
            return await asyncio.wrap_future(future)
        except asyncio.CancelledError:
            call.cancel()
            writes_no_more = feed is not None and feed.stop()
            if not future.cancel() and not writes_no_more and self.threads > 1:
                self._keep_ahead(future)
                self.cancelled_writes[future] = key
                future.add_done_callback(lambda ended: self.cancelled_writes.pop(ended, None))
            raise

    async def after_cancelled_writes(self, key: Key) -> None:
        """Wait for the cancelled writes that may change `key`. This needs no thread, so other reads can go on."""
        for future, written in self.cancelled_writes.copy().items():
            if key is None or written is None or key == written:
                waited = asyncio.wrap_future(future)
                waited.add_done_callback(_take_exception)
                await asyncio.wait([waited])

    async def pause(self) -> None:
        """Let other tasks run. The caller of an inline call has to await this if `must_pause` is true."""
        time_slice = self.time_slice
        if (finish := self.take_unfinished()) is not None:
            await outcome(self.submit(finish))
        else:
            await asyncio.sleep(0)
        self.end_slice(time_slice)

    async def close(self, last: Callable[[], None]) -> None:
        """Wait for the calls that have begun, and then call `last` on a thread. A second call waits for the first."""
        if self.closing is None:
            self.detach()
            closer = ThreadPoolExecutor(1, "nokv-aio-close")

            def shut() -> None:
                try:
                    self.pool.shutdown(wait=True)
                    self.priority_pool.shutdown(wait=True)
                    last()
                finally:
                    closer.shutdown(wait=False)

            self.closing = closer.submit(shut)
        await outcome(self.closing)


class Feed:
    """Passes the items of a program's iterator to a write on a thread, until that write is cancelled.

    Each side sets its own flag before it reads the other's, so at least one of them sees the other."""

    def __init__(self, source: Iterator[Any]) -> None:
        self._source = source
        self._is_stopped = False  # set by the event loop
        self._is_reading = False  # set by the thread, while it may be inside the iterator

    def stop(self) -> bool:
        """Make the write raise at its next item. Return True if it is certain to write nothing before that."""
        self._is_stopped = True
        return self._is_reading

    def is_reading(self) -> bool:
        return self._is_reading

    def items(self) -> Iterator[Any]:
        """Yield the items on the thread of the write."""
        self._is_reading = True
        if not self._is_stopped:
            for item in self._source:
                self._is_reading = False
                if self._is_stopped:
                    break
                yield item
                self._is_reading = True
                if self._is_stopped:
                    break
        self._is_reading = False
        if self._is_stopped:
            raise asyncio.CancelledError


def threaded[**P, T](
    method: Callable[Concatenate[Any, P], T], *, writes: bool = False
) -> Callable[Concatenate[Any, P], CoroutineType[Any, Any, T]]:
    """Derive a coroutine method from a blocking one, with its signature and docstring.

    It calls the method of that name of the handle `_target`, on a thread of `_host`."""

    async def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        run = self._host.write if writes else self._host.read
        result: T = await run(None, getattr(self._target, method.__name__), *args, **kwargs)
        return result

    # Let `help` and `inspect.signature` show the blocking method's parameters.
    signature = inspect.signature(method, annotation_format=Format.STRING)
    receiver, *others = signature.parameters.values()
    if not any(other.kind is other.POSITIONAL_ONLY for other in others):  # compiled methods show `self, /`
        signature = signature.replace(parameters=[receiver.replace(kind=receiver.POSITIONAL_OR_KEYWORD), *others])
    call.__name__, call.__doc__ = method.__name__, method.__doc__
    vars(call)["__signature__"] = signature
    return cast("Callable[Concatenate[Any, P], CoroutineType[Any, Any, T]]", call)


async def outcome[T](future: concurrent.futures.Future[T]) -> T:
    """Wait for the result of `future`. If the waiting task is cancelled, the call behind `future` continues."""
    waited = asyncio.wrap_future(future)
    waited.add_done_callback(_take_exception)
    await asyncio.wait([waited])  # After a cancellation, `shield` would log the exception even though it is taken.
    return waited.result()


def _take_exception(future: asyncio.Future[Any]) -> None:
    """Mark the exception as retrieved, so that asyncio does not log it after the waiting task was cancelled."""
    if not future.cancelled():
        future.exception()


def _after_fork_in_child() -> None:
    """Replace the pools and hubs, which would wait for threads that exist only in the parent."""
    for host in list(_hosts):
        host.pool = ThreadPoolExecutor(host.threads, "nokv-aio")
        host.priority_pool = ThreadPoolExecutor(host.threads, "nokv-aio-priority")
        host.watches = WatchHub()
        host.preceding.clear()
        host.cancelled_writes.clear()


os.register_at_fork(after_in_child=_after_fork_in_child)
