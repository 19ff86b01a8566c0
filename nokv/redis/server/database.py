"""Runs jobs atomically. This file has the common interface and the version for a directory; see also `cluster.py`."""

from __future__ import annotations

import asyncio
import logging
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from nokv._ext.base.batch import WriteBatch
from nokv._ext.redis.dispatch import NeedsThread
from nokv._ext.redis.keyspace import KeyHeld
from nokv._ext.redis.replies import CommandError
from nokv._ext.redis.snapshot import RowsMissing
from nokv._ext.redis.step import LongCommand, Step
from nokv._ext.sst.residency import NotInMemory, without_waiting
from nokv.errors import Corruption, ReadOnly
from nokv.redis.commands.registry import install_commands
from nokv.redis.core.call import Call, ExpiryBacklog
from nokv.redis.core.state import GatewayState
from nokv.redis.storage import layout
from nokv.server.cold_reads import ColdReads
from nokv.server.cooldowns import Cooldowns

if TYPE_CHECKING:
    from nokv.engine.db import DB
    from nokv.engine.handles import Snapshot

_T = TypeVar("_T")

logger = logging.getLogger("nokv.redis")

BUSY = "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE."
DELETED_ONE_BY_ONE_MAX = 1000
DELETED_PER_ITERATION_MAX = 8000
LOADS_MAX = 32
LOOP_NS_MAX = 5_000_000
ROWS_PER_LOAD = 256


@dataclass(slots=True)
class Job:
    function: Callable[[Call], Any]
    """It may run several times, and on another thread."""
    db: int
    writes: bool
    keys: Sequence[bytes]
    """The keys that it is known to need. A cluster fetches them together."""
    done: Callable[[Any, int], None]
    """Receives the function's result or an exception, and the database that is selected afterwards."""
    may_refuse: bool = False
    """The job is a single request. It fails with BUSY rather than wait for a slow script, and may be a long command."""
    loads_left: int = LOADS_MAX
    """How often a directory may still put the job off to read from the disk. After that, it runs on a thread."""
    may_run_beside: bool = False
    """The job is one command and no script, so it can run beside other jobs while it holds its keys."""
    likely_keys: Callable[[], list[bytes]] = list
    """Returns keys that a directory should load together with the first row that the job misses."""
    is_background: bool = False
    """The job is the gateway's own work. It may need rows in many places, so a directory finds them in a dry run."""


class SnapshotReader(Protocol):
    async def __call__(self, function: Callable[[Call], _T]) -> _T:
        """Run a short read of the snapshot. The function may run several times."""


def read_each(functions: Sequence[Callable[[Call], _T]], call: Call) -> list[_T]:
    """Return the results of several reads. A dry run tries them all, so that their rows are fetched together."""
    results = []
    for function in functions:
        with suppress(RowsMissing):
            results.append(function(call))
    return results


class Database(ABC):
    def __init__(self, *, has_peers: bool) -> None:
        install_commands()
        self.state = GatewayState(Random(), has_peers=has_peers)
        self.committed: Callable[[Call], None] = lambda _call: None
        """Called after each commit, before its jobs get their results."""
        self.answered: Callable[[Call], None] = lambda _call: None
        """Called after each commit, once its jobs have their results."""
        self.conflicts = 0
        self.is_busy = False
        """A script has kept all other jobs waiting for longer than `busy-reply-threshold`."""
        self.cleaning_lags = False
        """Rows become unused faster than the sweeper drops them. A cluster then slows its writers down."""
        self._put_off_jobs: dict[tuple[int, bytes], list[Job]] = {}

    async def start(self) -> None:
        """Check the format of the data, or write the catalog if there is none."""

        def check(call: Call) -> None:
            row = call.step.get(layout.CATALOG)
            call.spaces = layout.decode_catalog(row)
            if row is None:
                call.assign({})
            if not self.state.has_peers:  # The data may have come from a cluster, and may be promoted again.
                with suppress(Corruption):  # In a directory, that row may be a key of another program.
                    call.forget_count()

        await self.run(check)

    async def run(
        self, function: Callable[[Call], _T], *, db: int = 0, writes: bool = True, likely_keys: Sequence[bytes] = ()
    ) -> _T:
        """Run a job of the gateway itself, and return its result."""
        future: asyncio.Future[_T] = asyncio.get_running_loop().create_future()

        def done(result: Any, _db: int) -> None:
            if not future.cancelled():
                (future.set_exception if isinstance(result, Exception) else future.set_result)(result)

        self.submit(Job(function, db, writes, (), done, likely_keys=partial(list, likely_keys), is_background=True))
        return await future

    async def run_all(self, functions: Sequence[Callable[[Call], _T]]) -> list[_T]:
        """Submit a job for each function, so that a cluster can run them in one round."""
        return await asyncio.gather(*(self.run(function) for function in functions))

    @abstractmethod
    def submit(self, job: Job) -> None: ...

    @abstractmethod
    async def read_snapshot(self, function: Callable[[Call], _T]) -> _T:
        """Run a long read exactly once, on a thread, beside all other jobs. Its writes are discarded."""

    @abstractmethod
    def snapshot(self) -> AbstractAsyncContextManager[SnapshotReader]:
        """Hold a snapshot for many short reads. Other jobs run between them."""

    @abstractmethod
    async def drop(self, prefix: bytes) -> None:
        """Delete rows that are no longer in use. This is not atomic."""

    async def drop_all(self, prefixes: Sequence[bytes], rows: Sequence[bytes]) -> None:
        """Drop the rows with these prefixes, and then delete `rows`, which refer to them."""
        for prefix in prefixes:
            await self.drop(prefix)
        if rows:
            await self.run(lambda call: [call.step.put(row, None) for row in rows])

    def _put_off(self, job: Job, backlog: ExpiryBacklog) -> None:
        """Submit a job again when the expired fields of a hash are gone. Other jobs run between the steps of that."""

        def go_on(more: bool | Exception, _db: int) -> None:
            if more is True:
                asyncio.get_running_loop().call_soon(self.submit, step)
                return
            for waiting in self._put_off_jobs.pop((backlog.db, backlog.key)):
                if isinstance(more, Exception):
                    waiting.done(more, waiting.db)
                else:
                    self.submit(waiting)

        keys = [backlog.key]
        step = Job(lambda call: call.remove_overdue(keys), backlog.db, True, keys, go_on, is_background=True)
        (jobs := self._put_off_jobs.setdefault((backlog.db, backlog.key), [])).append(job)
        if len(jobs) == 1:
            go_on(True, backlog.db)

    @abstractmethod
    async def close(self) -> None:
        """Finish the jobs that were submitted, and close the store."""


class DirectoryDatabase(Database):
    """Each job runs at once on the event loop, so this must be the directory's only writer.

    A job with a slow script runs on a thread instead, and later jobs wait for it. A job that needs the disk
    is discarded, and runs again when another thread has loaded its rows. Other jobs do not wait for that.

    A long command also runs again on a thread, on a snapshot. If it writes, it holds its keys: jobs that would change
    them wait, and so do slow scripts and other long writes. All other jobs go on, except during its commit. A long read
    holds no keys, so it must not change any. It leaves expired keys to the sweeper."""

    def __init__(self, db: DB) -> None:
        super().__init__(has_peers=False)
        self.db = db
        self.free_space: Callable[[], bool] = lambda: False
        """Called when a commit has failed. Returns True if it has made room, so that the job should run again."""
        self._long_commands: set[asyncio.Task[None]] = set()
        self._behind_long_write: list[Job] = []
        self.slow_job: asyncio.Task[None] | None = None
        self._queue: deque[Job] = deque()
        self._cold_reads = ColdReads()
        self._missed_rows: list[bytes] = []  # they are loaded together at the end of this loop iteration
        self._missing_jobs: list[Job] = []
        self._loading = 0  # the number of jobs that wait for the disk
        self._loaded = asyncio.Event()
        self._dropped_rows = 0  # since `drop` last let other work run
        self._cooldowns = Cooldowns()

    def new_call(self) -> Call:
        call = Call(self.state, Step(self.db, time.time_ns() // 1000))
        call.may_put_off, call.loop_ns_max = True, LOOP_NS_MAX
        return call

    async def run(
        self, function: Callable[[Call], _T], *, db: int = 0, writes: bool = True, likely_keys: Sequence[bytes] = ()
    ) -> _T:
        await self._cooldowns.take()
        return await super().run(function, db=db, writes=writes, likely_keys=likely_keys)

    def submit(self, job: Job) -> None:
        if self.slow_job is not None:
            self._queue.append(job)
            return
        call = self.new_call()
        call.select(job.db)
        if not job.may_refuse:
            call.loop_ns_max = -1
        try:
            result = without_waiting(job.function, call)
        except NotInMemory:
            if job.loads_left and (job.is_background or call.step.missed_rows or call.step.missed_scan):
                self._load(job, call)
            else:
                self._leave_loop(job, LongCommand() if job.may_run_beside else NeedsThread())
        except (KeyHeld, LongCommand, NeedsThread) as reason:
            self._leave_loop(job, reason)
        except ExpiryBacklog as backlog:
            self._put_off(job, backlog)
        except Exception as error:  # the submitter of the job gets it
            job.done(error, job.db)
        else:
            self._commit(job, call, result)

    def _leave_loop(self, job: Job, reason: Exception) -> None:
        if self.state.held_keys is not None and (job.writes or not isinstance(reason, LongCommand)):
            self._behind_long_write.append(job)
        elif isinstance(reason, NeedsThread):
            self.slow_job = asyncio.create_task(self._run_on_thread(job))
        else:
            if job.writes:
                self.state.held_keys = frozenset(job.keys)
            self._long_commands.add(task := asyncio.create_task(self._run_beside(job)))
            task.add_done_callback(self._long_commands.discard)

    def _load(self, job: Job, call: Call) -> None:
        """Read what the job has missed on another thread, and then submit it again."""
        job.loads_left -= 1
        self._loading += 1
        if job.is_background:
            self._cold_reads.load(partial(self._dry_run, job), partial(self._retry, [job]))
            return
        if call.step.missed_scan is not None:
            self._cold_reads.load(partial(self._load_range, *call.step.missed_scan), partial(self._retry, [job]))
            return
        if not self._missing_jobs:
            asyncio.get_running_loop().call_soon(self._load_missed_rows)
        self._missing_jobs.append(job)
        self._missed_rows += call.step.missed_rows
        self._missed_rows += map(call.space.heads.__add__, job.likely_keys())
        job.likely_keys = list

    def _load_missed_rows(self) -> None:
        rows, jobs, self._missed_rows, self._missing_jobs = self._missed_rows, self._missing_jobs, [], []
        self._cold_reads.load(partial(self._load_rows, list(dict.fromkeys(rows))), partial(self._retry, jobs))

    def _load_rows(self, rows: list[bytes]) -> None:
        for at in range(0, len(rows), ROWS_PER_LOAD):
            self.db.get_many(rows[at : at + ROWS_PER_LOAD])

    def _load_range(self, start: bytes, end: bytes, reverse: bool, limit: int | None) -> None:
        Step(self.db, 0).scan(start, end, reverse, limit)  # a step also loads the parts of large values

    def _dry_run(self, job: Job) -> None:
        """Run a job on a snapshot and discard its writes. That brings everything which it reads into memory."""
        with self.db.snapshot() as snapshot:
            call = self._snapshot_call(snapshot, job.db)
            self._load_rows([call.space.heads + key for key in job.likely_keys()])
            job.function(call)

    def _snapshot_call(self, snapshot: Snapshot, db: int) -> Call:
        """Return a call that runs beside other jobs. It notes the heads that it reads, and ignores held keys."""
        call = Call(self.state, Step(snapshot, time.time_ns() // 1000))
        call.heads_read = {layout.CATALOG: snapshot.get(layout.CATALOG)}
        call.spaces = layout.decode_catalog(call.heads_read[layout.CATALOG])
        call.select(db)
        return call

    def _retry(self, jobs: list[Job]) -> None:
        for job in jobs:
            try:
                self.submit(job)
            except Exception:  # the other jobs must still run
                logger.exception("a job has failed after its rows were loaded")
        self._loading -= len(jobs)
        self._loaded.set()

    def _commit(self, job: Job, call: Call, result: Any, batch: WriteBatch | None = None) -> None:
        sequence = self.db.sequence
        try:
            if batch is None:
                self.state.room_bytes -= call.write_to(self.db) * (call.client is not None)
            elif len(batch):
                self.state.room_bytes -= batch.size_bytes
                self.db.write(batch)
        except Exception as error:  # the submitter of the job gets it
            disk_refused = isinstance(error, ReadOnly | OSError) and self.db.sequence == sequence
            if disk_refused and self.free_space():
                self.submit(job)
            elif disk_refused and call.needs_write and not job.writes:  # a read need not remove what has expired
                job.done(result, call.db)
            else:
                job.done(error, job.db)
            return
        self.state.spaces = call.spaces
        self.committed(call)
        job.done(result, call.db)
        self.answered(call)

    async def _run_on_thread(self, job: Job) -> None:
        call = self.new_call()
        call.select(job.db)
        call.on_thread, call.may_put_off, call.loop_ns_max = True, False, -1
        timer = asyncio.get_running_loop().call_later(self.state.settings.busy_ms / 1000, self._refuse_waiting)
        try:
            try:
                result = await asyncio.to_thread(job.function, call)
            finally:
                timer.cancel()
                self.slow_job, self.is_busy = None, False
        except Exception as error:  # the submitter of the job gets it
            job.done(error, job.db)
        else:
            self._commit(job, call, result)
        while self._queue and self.slow_job is None:
            self.submit(self._queue.popleft())

    async def _run_beside(self, job: Job) -> None:
        try:
            with self.db.snapshot() as snapshot:
                call = self._snapshot_call(snapshot, job.db)
                result, batch = await asyncio.to_thread(_run_into_batch, job, call)
                is_valid = job.writes and self._rebase(call, batch)
        except Exception as error:  # the submitter of the job gets it
            result, call, batch, is_valid = error, self.new_call(), WriteBatch(), True
            call.select(job.db)
        if not job.writes:
            self._commit(job, self._effects_of_read(call), result)
            return
        self.state.held_keys, waiting, self._behind_long_write = None, self._behind_long_write, []
        if is_valid:
            self._commit(job, call, result, batch)
        else:  # This is rare, so all other jobs may wait for the second attempt.
            self.slow_job = asyncio.create_task(self._run_on_thread(job))
        for other in waiting:
            self.submit(other)

    def _effects_of_read(self, read: Call) -> Call:
        """Return a call on the current data that has what a long read leaves behind."""
        call = self.new_call()
        call.select(read.db)
        call.client = read.client
        call.slow.extend(read.slow)
        return call

    def _rebase(self, call: Call, batch: WriteBatch) -> bool:
        """Add what others have counted since the snapshot. Return False if a key that the step has read has changed.

        Holding the keys does not prevent an eviction, an expiry, a flush, or a write of a key that SORT has found."""
        assert call.heads_read is not None
        if self.db.get_many(list(call.heads_read)) != list(call.heads_read.values()):
            return False
        for row in call.step.writes.keys() & [space.counters + call.slot for space in call.spaces]:
            values = call.step.writes[row], call.step.source.get(row), self.db.get(row)
            counts = zip(*(layout.COUNTS.unpack(value) if value else (0, 0) for value in values), strict=True)
            batch.put(row, layout.COUNTS.pack(*(written - before + now for written, before, now in counts)))
        return True

    def _refuse_waiting(self) -> None:
        self.is_busy = True
        jobs, self._queue = self._queue, deque(job for job in self._queue if not job.may_refuse)
        for job in jobs:
            if job.may_refuse:
                job.done(CommandError(BUSY), job.db)

    async def read_snapshot(self, function: Callable[[Call], _T]) -> _T:
        def read() -> _T:
            with self.db.snapshot() as snapshot:
                return function(Call(self.state, Step(snapshot, time.time_ns() // 1000)))

        return await asyncio.to_thread(read)

    async def read_on_thread(self, read: Callable[[], _T]) -> _T:
        """Run a read of the engine's tables on a thread. `close` waits for it, even if the caller was cancelled."""
        return await self._cold_reads.on_thread(read)

    @asynccontextmanager
    async def snapshot(self) -> AsyncIterator[SnapshotReader]:
        async def read(function: Callable[[Call], _T]) -> _T:
            await asyncio.sleep(0)
            await self._cooldowns.take()
            return await self._cold_reads.read(
                lambda: function(Call(self.state, Step(snapshot, time.time_ns() // 1000)))
            )

        with self.db.snapshot() as snapshot:
            yield read

    async def drop(self, prefix: bytes) -> None:
        keys = await self._cold_reads.read(
            lambda: list(self.db.scan(prefix=prefix, values=False, limit=DELETED_ONE_BY_ONE_MAX))
        )
        if len(keys) == DELETED_ONE_BY_ONE_MAX:  # range deletes make reads slower, so few rows go one by one
            self.db.delete_range(prefix=prefix)
        else:
            for key in keys:
                self.db.delete(key)
        self._dropped_rows += len(keys)
        if self._dropped_rows >= DELETED_PER_ITERATION_MAX:
            self._dropped_rows = 0
            await asyncio.sleep(0)

    async def close(self) -> None:
        while (task := self.slow_job or next(iter(self._long_commands), None)) or self._loading:
            self._loaded.clear()
            await (asyncio.wait([task]) if task else self._loaded.wait())
        await self._cold_reads.close()
        self.db.close()


def _run_into_batch(job: Job, call: Call) -> tuple[Any, WriteBatch]:
    result, batch = job.function(call), WriteBatch()
    for row, value in call.stored_writes().items() if job.writes else ():
        if value is None:
            batch.delete(row)
        else:
            batch.put(row, value)
    return result, batch
