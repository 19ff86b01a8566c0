"""Fetches the changes of a watcher from the leaders of its regions, in the background. It belongs to one event loop.

A watcher must see changes in commit order, but each region commits by itself. As in the changefeeds of TiKV and
CockroachDB, every answer of a region therefore has a *resolved timestamp*, up to which it has reported everything. A
change is released to the program only when all regions have resolved up to its timestamp (`ordering.py`).

Three kinds of tasks do the work. A *listener* keeps one request waiting at each region until its range changes. Then
the task of the *rounds* asks the other regions to resolve up to that change. The same rounds fetch a backlog page by
page, no faster than the program reads it. `_run` keeps the cluster from collecting the changes that have not been read.
docs/internals/execution.md has the store's side.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from typing import Any

from nokv._ext.base.batch import KEY_BYTES_LIMIT
from nokv.api.arguments import successor
from nokv.api.changes import Change
from nokv.client.backend import Backend
from nokv.client.forks import notice_fork
from nokv.client.keyspaces import Family, resolve
from nokv.client.txn.ordering import CHANGE_BYTES, ChangeOrder
from nokv.client.txn.readpoint import ReadPoint
from nokv.cluster.keyspace import CATALOG_KEY, KeyRange, Keyspace, own_ranges
from nokv.cluster.mvcc.changes import INDEXING, ChangePage, RawChange
from nokv.errors import (
    Closed,
    DeadlineExceeded,
    FellBehind,
    NoKVError,
    NotFound,
    NotTrusted,
    PreconditionFailed,
    RetryError,
    Unavailable,
    UsageError,
)

READY_BYTES_MAX = 8 << 20
"""The feed stops fetching at this size of unread changes, until all of them have been read."""
PAGES_BYTES = 2 << 20
"""The total size of one page from each region of a watcher, which is divided evenly among the regions."""
PAGE_BYTES_MIN = 16 << 10
"""Minimum size of a region's page, however many regions there are."""
RENEW_S = 3.0
"""The interval at which the feed asks the cluster to keep the changes after its position."""
RENEWALS_PER_ADVANCE = 5
"""After this many renewals the position moves to the present, so that a quiet range does not keep old versions."""
PAUSE_S = 0.1
"""The pause before a request is repeated that has failed or brought nothing."""
FIRST_TIMESTAMP = 1 << 56
"""The sequences of a directory are below this, and the timestamps of a cluster are above it."""

_TRANSIENT = (Unavailable, DeadlineExceeded, RetryError)
_RESUME_HINT = "watch again, then scan for the current state"


class ChangeFeed:
    """The changes of a prefix after the timestamp `after`, or from now on. Any thread may take them from `ready`."""

    def __init__(self, backend: Backend, family: Family, prefix: bytes, after: int | None) -> None:
        self.ready: deque[Change] = deque()
        self.closed = False
        self.deadlines = backend.deadlines
        self._backend = backend
        self._family = family
        self._prefix = prefix
        self._after = after
        self._space = backend.plain
        self._ranges: list[KeyRange] = []
        self._kept: list[KeyRange] = []  # the ranges whose versions the cluster keeps for this watcher
        if isinstance(family, Keyspace):
            self._set_ranges(family)
        self._start: ReadPoint | None = ReadPoint(backend, take=partial(backend.begin_watch, self._kept)).start()
        self._order = ChangeOrder([], after or 0)
        self._released_ts = after or 0  # raised only after the changes are in `ready`
        self._began_ts = 0  # the cluster's time when the watcher began, once that is known
        self._wanted_ts = 0  # the rounds go on until this timestamp is released
        self._ready_bytes = 0  # the size of the changes that were delivered since `ready` was last empty
        self._page_bytes = PAGE_BYTES_MIN  # until the number of regions is known
        self._delivered = 0  # the number of changes that were put into `ready`
        self._advances = 0  # the number of answers that have shown progress
        self._failure: BaseException | None = None
        self._last_error: NoKVError | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._waiting: dict[asyncio.Future[None], Callable[[], bool]] = {}  # the callers of `_until`
        self._tasks: set[asyncio.Task[None]] = set()
        self._listeners: set[asyncio.Task[None]] = set()

    @property
    def sequence(self) -> int:
        """The timestamp up to which every change has been taken from `ready`."""
        released_ts = self._released_ts
        try:
            return self.ready[0].sequence - 1
        except IndexError:  # another thread may take the last one at any time
            return released_ts

    # -- the reader's side --------------------------------------------------------------------------------------------
    def start(self) -> None:
        if self._loop is None and not self.closed:
            self._loop = asyncio.get_running_loop()
            self._backend.on_close.add(self.fail)
            self._spawn(self._run()).add_done_callback(self._fail_if_cancelled)

    async def open(self) -> None:
        """Wait for the first change, or until there is known to be none yet. Raise the error that prevents that."""
        self.deadlines.check_process()
        await self._wait_for(lambda: self._began_ts != 0)
        await self._reach(self._began_ts)

    async def wait(self, timeout_s: float | None) -> None:
        """Wait for a change or a close. If the time passes first, fetch the changes that have committed until then."""
        if timeout_s is None:
            await self._wait_for(_never)
            return
        try:
            async with asyncio.timeout(timeout_s):
                await self._wait_for(_never)
        except TimeoutError:
            await self._reach(await self._now_ts())

    async def _now_ts(self) -> int:
        return (await self._backend.begin_watch(self._kept, self._backend.deadlines.deadline(None))).timestamp

    async def _reach(self, timestamp: int) -> None:
        """Wait for a change or until this timestamp is released. The timeout counts from the last sign of progress."""
        self._wanted_ts = max(self._wanted_ts, timestamp)
        while True:
            advances = self._advances
            try:
                async with asyncio.timeout(self._backend.deadlines.timeout(None)):
                    return await self._wait_for(lambda: self._released_ts >= timestamp)
            except TimeoutError:
                if self._advances == advances:
                    cause = self._last_error or Unavailable("a region is silent")
                    raise self._backend.deadlines.too_late(cause) from None

    async def _wait_for(self, condition: Callable[[], bool]) -> None:
        """Wait for the condition, a change or a close. The changes before a failure are delivered before it."""
        self.start()
        self._wake_waiters()  # the feed may be waiting for room, or for a timestamp to resolve
        await self._until(lambda: bool(self.ready) or self.closed or self._failure is not None or condition())
        if self._failure is not None and not self.ready and not self.closed:
            raise self._failure

    def close(self) -> None:
        """Stop fetching, and end a wait. Any thread may call this."""
        self.closed = True
        notice_fork()
        if self._loop is not None and not self._loop.is_closed() and not self.deadlines.forked:
            self._loop.call_soon_threadsafe(self.fail, None)

    def fail(self, error: BaseException | None) -> None:
        """End all tasks. A reader gets `error` after the changes that are ready."""
        self._failure = self._failure or error
        self._start = None
        self._backend.on_close.discard(self.fail)
        for task in self._tasks:
            task.cancel()
        self._wake_waiters()

    # -- tasks --------------------------------------------------------------------------------------------------------
    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        self._listeners.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.fail(error)

    def _fail_if_cancelled(self, task: asyncio.Task[None]) -> None:
        """Leave no reader waiting if the program has cancelled the main task, as a shutdown does with all tasks."""
        if task.cancelled() and not self.closed:
            self.fail(Closed("the watcher's task was cancelled", hint="continue with watch(after=watcher.sequence)"))

    def _wake_waiters(self) -> None:
        """Wake the tasks whose condition holds. Call this whenever one may have changed."""
        for future, condition in self._waiting.items():
            if not future.done() and condition():
                future.set_result(None)

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            future = asyncio.get_running_loop().create_future()
            self._waiting[future] = condition
            try:
                await future
            finally:
                del self._waiting[future]

    def _has_room(self) -> bool:
        return not self.ready or self._ready_bytes < READY_BYTES_MAX

    async def _run(self) -> None:
        """Start the other tasks, and then renew the hold that keeps unread changes from being collected.

        The hold runs out if the reader stops taking changes while `ready` is full.
        """
        await self._begin()
        self._spawn(self._resolve_rounds())
        last_taken: int | None = None  # the number of changes that the reader had taken at the previous renewal
        while True:
            # Start one listener for each known region. Splits add listeners, and only this removes them after a merge.
            for task in self._listeners:
                task.cancel()
            for bounds in self._by_region(self._ranges):
                self._listeners.add(self._spawn(self._listen(*bounds)))
            for _ in range(RENEWALS_PER_ADVANCE):
                taken = self._delivered - len(self.ready)
                if taken != last_taken:
                    await self._keep_changes(self.sequence)
                elif self._has_room():  # a reader that takes nothing must not keep old versions forever
                    await self._keep_changes(self._released_ts)
                last_taken = taken
                await asyncio.sleep(RENEW_S)
            if self._has_room():
                with _ignoring_transient_errors():
                    self._want(await self._now_ts())

    async def _keep_changes(self, after_ts: int) -> None:
        with _ignoring_transient_errors():  # at worst a store reports that the position is too old
            await self._backend.renew_watch(after_ts, self._kept, RENEW_S)

    async def _begin(self) -> None:
        """Get the first timestamp, look up the family, and check that the position `after` can be resumed."""
        assert self._start is not None
        await self._start.fix()
        now_ts = (await self._start.hold()).timestamp
        self._start = None
        if self._after is not None:
            await self._check_history(self._after, now_ts)
        after_ts = now_ts if self._after is None else self._after
        self._space = await resolve(self._backend, self._family, self._backend.deadlines.deadline(None))
        await self._check_family()
        if not isinstance(self._family, Keyspace):  # the request for the first timestamp could not name the keys
            self._set_ranges(self._space)
            await self._keep_changes(after_ts)
        if self._after is not None and self._space.id:
            await self._check_same_family(self._after)
        self._order = ChangeOrder(self._ranges, after_ts)
        self._released_ts = after_ts
        self._began_ts = now_ts
        self._wake_waiters()

    def _set_ranges(self, space: Keyspace) -> None:
        """Compute the raw ranges of the prefix. A named family also needs the catalog, to notice a drop."""
        low, high = space.bounds(self._prefix, successor(self._prefix) or b"")
        if len(low) > KEY_BYTES_LIMIT:
            bytes_max = KEY_BYTES_LIMIT - (len(low) - len(self._prefix))
            raise UsageError(f"a prefix has at most {bytes_max:,} bytes in a cluster, not {len(self._prefix):,}")
        self._ranges = own_ranges(low, high)
        self._kept = [*self._ranges, (CATALOG_KEY, CATALOG_KEY + b"\0")] if space.id else self._ranges

    async def _check_same_family(self, after_ts: int) -> None:
        """Raise FellBehind if the family's name stood for another family at this position."""
        space = self._space
        try:
            catalog = await self._backend.catalog(after_ts, self._backend.deadlines.deadline(None))
        except PreconditionFailed:
            return  # The catalog of that time is gone, but the changes may still be there.
        if catalog.ids.get(space.name, space.id) != space.id:
            raise FellBehind(f"the family {space.name!r} was dropped and created again", hint=_RESUME_HINT)

    async def _check_history(self, after_ts: int, now_ts: int) -> None:
        """Raise FellBehind if the position is outside the life of this cluster."""
        if after_ts > now_ts:
            raise FellBehind(f"the sequence {after_ts} is in the future of this cluster", hint=_RESUME_HINT)
        founded_ts = await self._backend.founded_ts(self._backend.deadlines.deadline(None))
        is_of_a_directory = after_ts < FIRST_TIMESTAMP <= now_ts
        if after_ts < founded_ts or is_of_a_directory:
            raise FellBehind(
                f"the sequence {after_ts} is from before this cluster was restored or promoted", hint=_RESUME_HINT
            )

    def _by_region(self, ranges: list[KeyRange]) -> list[KeyRange]:
        return [part for bounds in ranges for part in self._backend.known_parts(*bounds)]

    async def _listen(self, low: bytes, high: bytes) -> None:
        """Keep a request waiting for the changes of a range. Leave the keys beyond its region to another listener."""
        now = asyncio.get_running_loop().time
        while True:
            await self._until(self._is_current)  # until then the rounds fetch the changes
            began_s = now()
            resolved_ts = self._order.resolved_ts(low, high)
            page = await self._fetch(low, high, until_ts=0)
            if _ends_with_region(page, high):
                self._listeners.add(self._spawn(self._listen(page.end, high)))
                high = page.end
            elif not page.changes and page.resolved_ts <= resolved_ts:
                await asyncio.sleep(began_s + PAUSE_S - now())

    def _is_current(self) -> bool:
        """Return True if no round is needed, because every change that is known of has been released."""
        return self._released_ts >= self._wanted_ts

    def _has_released(self, timestamp: int) -> bool:
        return self._released_ts >= timestamp

    def _want(self, timestamp: int) -> None:
        """Have the rounds resolve all regions up to this timestamp."""
        self._wanted_ts = max(self._wanted_ts, timestamp)
        self._wake_waiters()

    async def _resolve_rounds(self) -> None:
        """Run a round whenever a timestamp is wanted and the reader has room for more changes."""
        now = asyncio.get_running_loop().time
        while True:
            await self._until(lambda: not self._is_current() and self._has_room())
            began_s = now()
            timestamp = self._wanted_ts
            requests = await self._resolve(timestamp)
            if requests > 1 and self._has_released(timestamp) and not self._is_current():
                # A round may write an entry in every region. Under steady writes, rounds take half of the time at most.
                await asyncio.sleep(min(now() - began_s, PAUSE_S))

    async def _resolve(self, timestamp: int) -> int:
        """Fetch one page of each region that has not resolved up to `timestamp`. Return the number of requests."""
        only_first = self._order.is_within_large_commit
        parts = self._by_region(self._order.next_ranges(timestamp))

        async def ask(low: bytes, high: bytes) -> None:
            page = await self._fetch(low, high, timestamp)
            if _ends_with_region(page, high):
                tasks.append(self._spawn(ask(low, page.end)))
                if not only_first:
                    tasks.append(self._spawn(ask(page.end, high)))

        tasks: list[asyncio.Task[None]] = []
        tasks += [self._spawn(ask(*bounds)) for bounds in (parts[:1] if only_first else parts)]
        for task in tasks:  # the list grows meanwhile
            await task
        return len(tasks)

    async def _fetch(self, low: bytes, high: bytes, until_ts: int) -> ChangePage:
        """Get one page, however long that takes, and deliver the changes that it releases.

        A round passes its timestamp as `until_ts`. A listener passes 0, and the store then waits for a change.
        """
        while True:
            await self._until(self._has_room)
            after_ts = self._order.resolved_ts(low, high)
            try:
                page = await self._backend.changes(low, high, after_ts, until_ts, self._page_bytes)
                break
            except PreconditionFailed as error:
                # Other requests may have fetched the changes meanwhile, and the hold has then moved on with them.
                if self._order.resolved_ts(low, high) == after_ts:
                    raise FellBehind(f"the changes are gone: {error}", hint=_RESUME_HINT) from None
            except NotTrusted:
                raise
            except _TRANSIENT as error:
                self._last_error = error
                await asyncio.sleep(PAUSE_S)
        released_ts = self._released_ts
        self._deliver(self._order.add(low, high, page))
        if self._released_ts > released_ts:  # every region has answered, so the routes are known
            self._page_bytes = max(PAGE_BYTES_MIN, PAGES_BYTES // len(self._by_region(self._ranges)))
            self._advances += 1
        elif page.resolved_ts == INDEXING and page.end == high:  # the store is still indexing the range
            self._advances += 1

        # These changes can be released only after a round up to their timestamp.
        newest_ts = max((change.commit_ts for change in page.changes), default=0)
        self._want(newest_ts if page.end == high else max(newest_ts, page.resolved_ts))
        return page

    def _deliver(self, released: list[RawChange]) -> None:
        """Put released changes into `ready`, with the program's keys."""
        space = self._space
        _, family_end = space.bounds(b"", b"")
        if not self.ready:
            self._ready_bytes = 0
        self._delivered += len(released)
        for commit_ts, key, value, end in released:
            self._ready_bytes += CHANGE_BYTES + len(key) + len(value or b"")
            if end is None:
                self.ready.append(Change("delete" if value is None else "put", space.unwrap(key), value, commit_ts))
                continue
            own_end = None if end == family_end else space.unwrap(end)
            self.ready.append(Change("delete_range", space.unwrap(key), None, commit_ts, own_end))
            if space.id and [(key, end)] == self._ranges:  # a drop looks like a delete of the whole range
                self._spawn(self._end_if_dropped())
        self._released_ts = self._order.released_ts

    async def _check_family(self) -> None:
        if self._space.id:
            (await self._backend.catalog(0, self._backend.deadlines.deadline(None))).find(self._space.id)

    async def _end_if_dropped(self) -> None:
        """Raise NotFound after the family's last change if the family has been dropped."""
        while True:
            try:
                try:
                    return await self._check_family()
                except NotFound:
                    now_ts = await self._now_ts()
                    self._want(now_ts)
                    await self._until(partial(self._has_released, now_ts))
                    raise NotFound(f"the family {self._space.name!r} was dropped") from None
            except NotTrusted:
                raise
            except _TRANSIENT:
                await asyncio.sleep(PAUSE_S)


@contextlib.contextmanager
def _ignoring_transient_errors() -> Iterator[None]:
    """Ignore the failure of a call that is repeated later. A refused certificate would fail again, so it is raised."""
    try:
        yield
    except _TRANSIENT as error:
        if isinstance(error, NotTrusted):
            raise


def _never() -> bool:
    """The condition of a wait that only a change, a close or a failure ends."""
    return False


def _ends_with_region(page: ChangePage, high: bytes) -> bool:
    """Return True if the page only says that the range spans regions, and where the first one ends."""
    return page.end != high and not page.resolved_ts
