"""Runs jobs atomically. This file has the common interface and the version for a directory; see also `cluster.py`.

Redis runs one command at a time on data in memory, and its clients rely on both facts: a command, a transaction or a
script is atomic, and no client waits long for another. Here the data is stored in an LSM tree, where a read may need
the disk and a collection may be larger than the memory. The problem is to keep both promises on one event loop.

The unit of work is a *job*: a function that receives a `Call` and returns a result. It may be one command, a
transaction, a script, or a piece of the gateway's own work. The call reads and writes through a *unit* of work, which
buffers all writes until the job has returned. These invariants hold:

- The writes of a job are committed together or not at all, and its submitter learns the result only afterwards.
- A job changes no data before its commit. So it can be discarded at any point, and run again from its beginning.
- The commits are serializable: no row that a writing job has read is changed by another job before it commits.

The design follows from the second invariant. A directory tries each job at once on the event loop, where nothing can
come between its reads and its commit. Nearly all jobs end there. A job that meets an obstacle raises an exception that
names it, is discarded, and runs again under better conditions:

  NotInMemory     It needs the disk. A thread loads its rows into the cache, and the job is submitted again.
  LongCommand     It touches too many rows. It runs on a thread and on a snapshot, beside the other jobs. If it
                  writes, it holds its keys meanwhile, and the heads that it has read are validated before its commit.
  KeyHeld         It would change a key of such a long write. It waits until that write has ended.
  NeedsThread     It is a slow script, which may use any key. It runs on a thread, and all other jobs wait for it.
  ExpiryBacklog   It has found a hash with many expired fields. Small jobs remove them first.

The simpler designs are too slow. A job that waits for the disk on the event loop stops every client. A thread for each
job needs locks on keys, and pays for a switch of threads even if all its rows are in memory.

RocksDB offers the same first attempt as a read with `kBlockCacheTier`, which fails instead of doing IO. The validation
of a long write is optimistic concurrency control. The BUSY error during a slow script is that of Redis.
"""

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
from typing import TYPE_CHECKING, Any, Protocol

from nokv._ext.base.batch import WriteBatch
from nokv._ext.redis.dispatch import NeedsThread
from nokv._ext.redis.keyspace import KeyHeld
from nokv._ext.redis.replies import CommandError
from nokv._ext.redis.snapshot import RowsMissing
from nokv._ext.redis.unit import LongCommand, UnitOfWork
from nokv._ext.sst.residency import NotInMemory, without_waiting
from nokv.errors import Corruption, ReadOnly
from nokv.gateways.redis.commands.registry import install_commands
from nokv.gateways.redis.core.call import Call, ExpiryBacklog
from nokv.gateways.redis.core.state import GatewayState
from nokv.gateways.redis.storage import layout
from nokv.server.cold_reads import ColdReads
from nokv.server.cooldowns import Cooldowns

if TYPE_CHECKING:
    from nokv.engine.db import DB
    from nokv.engine.handles import Snapshot


logger = logging.getLogger("nokv.redis")

BUSY = "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE."
DELETED_ONE_BY_ONE_MAX = 1000
"""A prefix with fewer rows than this has them deleted one by one, because each range delete makes reads slower."""
DELETED_PER_ITERATION_MAX = 8000
"""After deleting this many unused rows, `drop` lets the event loop serve clients."""
LOADS_MAX = 32
"""Maximum number of times that a job is discarded to load its rows. A script may find its keys one at a time."""
LOOP_NS_MAX = 5_000_000
"""A command that has run on the event loop for this long raises LongCommand."""
NO_TIME_LIMIT = -1
ROWS_PER_LOAD = 256


@dataclass(slots=True)
class Job:
    """A piece of work that runs atomically, and what a database must know to schedule it."""

    function: Callable[[Call], Any]
    """Does the work. It may run several times, and on another thread."""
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
    async def __call__[T](self, function: Callable[[Call], T]) -> T:
        """Run a short read of the snapshot. The function may run several times."""


def read_each[T](functions: Sequence[Callable[[Call], T]], call: Call) -> list[T]:
    """Return the results of several reads. A dry run tries them all, so that their rows are fetched together."""
    results = []
    for function in functions:
        with suppress(RowsMissing):
            results.append(function(call))
    return results


class Database(ABC):
    """The store behind a gateway, which is a directory or a cluster. Call its methods only on the event loop."""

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
        # The jobs that wait for the removal of a hash's expired fields, by the database and the key of the hash.
        self._put_off_jobs: dict[tuple[int, bytes], list[Job]] = {}

    async def start(self) -> None:
        """Check the format of the data, or write the catalog if there is none."""

        def check(call: Call) -> None:
            row = call.unit.get(layout.CATALOG)
            call.spaces = layout.decode_catalog(row)
            if row is None:
                call.assign({})
            if not self.state.has_peers:  # The data may have come from a cluster, and may be promoted again.
                with suppress(Corruption):  # In a directory, that row may be a key of another program.
                    call.forget_count()

        await self.run(check)

    async def run[T](
        self, function: Callable[[Call], T], *, db: int = 0, writes: bool = True, likely_keys: Sequence[bytes] = ()
    ) -> T:
        """Run a job of the gateway itself, and return its result."""
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()

        def done(result: Any, _db: int) -> None:
            if future.cancelled():
                return
            if isinstance(result, Exception):
                future.set_exception(result)
            else:
                future.set_result(result)

        self.submit(
            Job(function, db, writes, keys=(), done=done, likely_keys=partial(list, likely_keys), is_background=True)
        )
        return await future

    async def run_all[T](self, functions: Sequence[Callable[[Call], T]]) -> list[T]:
        """Submit a job for each function, so that a cluster can run them in one round."""
        return await asyncio.gather(*(self.run(function) for function in functions))

    @abstractmethod
    def submit(self, job: Job) -> None:
        """Run a job and call its `done` exactly once. A directory may do both before this method returns."""

    @abstractmethod
    async def read_snapshot[T](self, function: Callable[[Call], T]) -> T:
        """Run a long read exactly once, on a thread, beside all other jobs. Its writes are discarded."""

    @abstractmethod
    def snapshot(self) -> AbstractAsyncContextManager[SnapshotReader]:
        """Open a snapshot for many short reads. Other jobs run between them."""

    @abstractmethod
    async def drop(self, prefix: bytes) -> None:
        """Delete rows that are no longer in use. This is not atomic."""

    async def drop_all(self, prefixes: Sequence[bytes], rows: Sequence[bytes]) -> None:
        """Drop the rows with these prefixes, and then delete `rows`, which refer to them."""
        for prefix in prefixes:
            await self.drop(prefix)
        if rows:
            await self.run(lambda call: [call.unit.put(row, None) for row in rows])

    def _put_off(self, job: Job, backlog: ExpiryBacklog) -> None:
        """Submit a job again when the expired fields of a hash are gone. Other jobs run between the removals."""

        def after_removal(outcome: bool | Exception, _db: int) -> None:
            """Receive the error of a removal, or whether more expired fields are left."""
            if isinstance(outcome, Exception):
                for waiting in self._put_off_jobs.pop((backlog.db, backlog.key)):
                    waiting.done(outcome, waiting.db)
            elif outcome is True:
                asyncio.get_running_loop().call_soon(self.submit, removal)
            else:
                for waiting in self._put_off_jobs.pop((backlog.db, backlog.key)):
                    self.submit(waiting)

        keys = [backlog.key]
        removal = Job(
            lambda call: call.remove_overdue(keys),
            db=backlog.db,
            writes=True,
            keys=keys,
            done=after_removal,
            is_background=True,
        )
        jobs = self._put_off_jobs.setdefault((backlog.db, backlog.key), [])
        jobs.append(job)
        if len(jobs) == 1:  # Later jobs share the removal that the first one starts.
            asyncio.get_running_loop().call_soon(self.submit, removal)

    @abstractmethod
    async def close(self) -> None:
        """Finish the jobs that were submitted, and close the store."""


class DirectoryDatabase(Database):
    """Runs the jobs of a directory. Jobs take no locks in the engine, so this must be the directory's only writer.

    At most one job writes away from the event loop. It is either `slow_job`, for which all other jobs wait, or a long
    write, whose keys are in `state.held_keys`. Jobs that would change these keys wait for it, and so do slow scripts
    and other long writes. All other jobs go on, except during its commit.

    Any number of long reads may run. They hold no keys, so they must not change any, and leave expired keys to the
    sweeper."""

    def __init__(self, db: DB) -> None:
        super().__init__(has_peers=False)
        self.db = db
        self.free_space: Callable[[], bool] = lambda: False
        """Called when a commit has failed. Returns True if it has made room, so that the job should run again."""

        # The jobs that run on threads, and those that wait for them.
        self._long_commands: set[asyncio.Task[None]] = set()
        self._behind_long_write: list[Job] = []
        self.slow_job: asyncio.Task[None] | None = None
        self._behind_slow_job: deque[Job] = deque()

        # The jobs that wait for the disk.
        self._cold_reads = ColdReads()
        self._missed_rows: list[bytes] = []  # they are loaded together at the end of this loop iteration
        self._missing_jobs: list[Job] = []
        self._loading_count = 0  # the number of jobs whose rows are not loaded yet
        self._loaded = asyncio.Event()
        self._dropped_rows = 0  # since `drop` last let other work run
        self._cooldowns = Cooldowns()

    def new_call(self) -> Call:
        """Return a call on the current data, for a job on the event loop."""
        call = Call(self.state, UnitOfWork(self.db, time.time_ns() // 1000))
        call.may_put_off = True
        call.loop_ns_max = LOOP_NS_MAX
        return call

    async def run[T](
        self, function: Callable[[Call], T], *, db: int = 0, writes: bool = True, likely_keys: Sequence[bytes] = ()
    ) -> T:
        await self._cooldowns.take()
        return await super().run(function, db=db, writes=writes, likely_keys=likely_keys)

    def submit(self, job: Job) -> None:
        if self.slow_job is not None:
            self._behind_slow_job.append(job)
            return
        call = self.new_call()
        call.select(job.db)
        if not job.may_refuse:  # Only a single request may become a long command.
            call.loop_ns_max = NO_TIME_LIMIT
        try:
            result = without_waiting(job.function, call)
        except NotInMemory:
            # Loading helps only if it is known what to load. A background job finds that out in a dry run.
            if job.loads_left and (job.is_background or call.unit.missed_rows or call.unit.missed_scan):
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
        """Start a job on a thread, or let it wait for the long write. `reason` has ended its run on the event loop."""
        is_long_read = isinstance(reason, LongCommand) and not job.writes
        if self.state.held_keys is not None and not is_long_read:
            self._behind_long_write.append(job)
        elif isinstance(reason, NeedsThread):
            self.slow_job = asyncio.create_task(self._run_on_thread(job))
        else:
            if job.writes:
                self.state.held_keys = frozenset(job.keys)
            task = asyncio.create_task(self._run_beside(job))
            self._long_commands.add(task)
            task.add_done_callback(self._long_commands.discard)

    def _load(self, job: Job, call: Call) -> None:
        """Read what the job has missed on another thread, and then submit it again."""
        job.loads_left -= 1
        self._loading_count += 1
        if job.is_background:
            self._cold_reads.load(partial(self._dry_run, job), partial(self._retry, [job]))
            return
        if call.unit.missed_scan is not None:
            self._cold_reads.load(partial(self._load_range, *call.unit.missed_scan), partial(self._retry, [job]))
            return

        # Single rows are collected until the end of this loop iteration, so that one thread loads those of all clients.
        if not self._missing_jobs:
            asyncio.get_running_loop().call_soon(self._load_missed_rows)
        self._missing_jobs.append(job)
        self._missed_rows += call.unit.missed_rows
        self._missed_rows += [call.space.heads + key for key in job.likely_keys()]
        job.likely_keys = list  # A later miss need not load them again.

    def _load_missed_rows(self) -> None:
        rows = self._missed_rows
        self._missed_rows = []
        jobs = self._missing_jobs
        self._missing_jobs = []
        self._cold_reads.load(partial(self._load_rows, list(dict.fromkeys(rows))), partial(self._retry, jobs))

    def _load_rows(self, rows: list[bytes]) -> None:
        """Read rows only to bring them into the engine's cache."""
        for at in range(0, len(rows), ROWS_PER_LOAD):
            self.db.get_many(rows[at : at + ROWS_PER_LOAD])

    def _load_range(self, start: bytes, end: bytes, reverse: bool, limit: int | None) -> None:
        # Unlike the engine's scan, that of a unit also loads the parts of large values. Its clock is not used.
        UnitOfWork(self.db, 0).scan(start, end, reverse, limit)

    def _dry_run(self, job: Job) -> None:
        """Run a job on a snapshot and discard its writes. That brings everything which it reads into memory."""
        with self.db.snapshot() as snapshot:
            call = self._snapshot_call(snapshot, job.db)
            self._load_rows([call.space.heads + key for key in job.likely_keys()])
            job.function(call)

    def _snapshot_call(self, snapshot: Snapshot, db: int) -> Call:
        """Return a call that runs beside other jobs. It notes the heads that it reads, and ignores held keys."""
        call = self._read_call(snapshot)
        call.heads_read = {layout.CATALOG: snapshot.get(layout.CATALOG)}
        call.spaces = layout.decode_catalog(call.heads_read[layout.CATALOG])
        call.select(db)
        return call

    def _read_call(self, snapshot: Snapshot) -> Call:
        return Call(self.state, UnitOfWork(snapshot, time.time_ns() // 1000))

    def _retry(self, jobs: list[Job]) -> None:
        for job in jobs:
            try:
                self.submit(job)
            except Exception:  # the other jobs must still run
                logger.exception("a job has failed after its rows were loaded")
        self._loading_count -= len(jobs)
        self._loaded.set()

    def _commit(self, job: Job, call: Call, result: Any, batch: WriteBatch | None = None) -> None:
        """Store the writes of a job, and hand it its result. A long write passes the `batch` that its thread built."""
        sequence = self.db.sequence
        try:
            if batch is None:
                written_bytes = call.write_to(self.db)
                if call.client is not None:  # The gateway's own writes, such as evictions, must not hold clients back.
                    self.state.room_bytes -= written_bytes
            elif len(batch):
                self.state.room_bytes -= batch.size_bytes
                self.db.write(batch)
        except Exception as error:  # the submitter of the job gets it
            # If the sequence number has moved, the writes are stored despite the error, and the job must not run again.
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
        """Run the slow job, and then those that have waited for it."""
        call = self.new_call()
        call.select(job.db)
        call.on_thread = True
        call.may_put_off = False
        call.loop_ns_max = NO_TIME_LIMIT
        timer = asyncio.get_running_loop().call_later(self.state.settings.busy_ms / 1000, self._refuse_waiting)
        try:
            try:
                result = await asyncio.to_thread(job.function, call)
            finally:
                timer.cancel()
                self.slow_job = None
                self.is_busy = False
        except Exception as error:  # the submitter of the job gets it
            job.done(error, job.db)
        else:
            self._commit(job, call, result)

        # One of these may become the next slow job. The others then keep their order behind it.
        while self._behind_slow_job and self.slow_job is None:
            self.submit(self._behind_slow_job.popleft())

    async def _run_beside(self, job: Job) -> None:
        """Run a long command on a thread and on a snapshot, while the event loop goes on with other jobs."""
        try:
            with self.db.snapshot() as snapshot:
                call = self._snapshot_call(snapshot, job.db)
                result, batch = await asyncio.to_thread(_run_into_batch, job, call)
                # Nothing is awaited from here to the commit, so no other job can invalidate this answer.
                is_valid = job.writes and self._rebase(call, batch)
        except Exception as error:  # The submitter of the job gets it, as the result of a call that wrote nothing.
            result = error
            is_valid = True
            call = self.new_call()
            batch = WriteBatch()
            call.select(job.db)

        if not job.writes:
            self._commit(job, self._effects_of_read(call), result)
            return

        self.state.held_keys = None
        waiting = self._behind_long_write
        self._behind_long_write = []
        if is_valid:
            self._commit(job, call, result, batch)
        else:  # This is rare, so all other jobs may wait for the second attempt.
            self.slow_job = asyncio.create_task(self._run_on_thread(job))
        for other in waiting:
            self.submit(other)

    def _effects_of_read(self, read: Call) -> Call:
        """Return a call without writes that has the client and the slow log entries of a long read."""
        call = self.new_call()
        call.select(read.db)
        call.client = read.client
        call.slow.extend(read.slow)
        return call

    def _rebase(self, call: Call, batch: WriteBatch) -> bool:
        """Bring a long write's batch up to date. Return False if a key that it has read has changed since its snapshot.

        Holding the keys does not prevent an eviction, an expiry, a flush, or a write of a key that SORT has found."""
        assert call.heads_read is not None
        if self.db.get_many(list(call.heads_read)) != list(call.heads_read.values()):
            return False

        # Other jobs have created and removed keys meanwhile. So the batch applies its own change to the current counts.
        for row in call.unit.writes.keys() & [space.counters + call.slot for space in call.spaces]:
            written, before, current = map(
                _counts, (call.unit.writes[row], call.unit.source.get(row), self.db.get(row))
            )
            rebased = (now + own - old for own, old, now in zip(written, before, current, strict=True))
            batch.put(row, layout.COUNTS.pack(*rebased))
        return True

    def _refuse_waiting(self) -> None:
        """Answer BUSY to the single requests that wait for a slow script. Other jobs go on waiting."""
        self.is_busy = True
        jobs = self._behind_slow_job
        self._behind_slow_job = deque(job for job in jobs if not job.may_refuse)
        for job in jobs:
            if job.may_refuse:
                job.done(CommandError(BUSY), job.db)

    async def read_snapshot[T](self, function: Callable[[Call], T]) -> T:
        def read() -> T:
            with self.db.snapshot() as snapshot:
                return function(self._read_call(snapshot))

        return await asyncio.to_thread(read)

    async def read_on_thread[T](self, read: Callable[[], T]) -> T:
        """Run a read of the engine's tables on a thread. `close` waits for it, even if the caller was cancelled."""
        return await self._cold_reads.on_thread(read)

    @asynccontextmanager
    async def snapshot(self) -> AsyncIterator[SnapshotReader]:
        async def read[T](function: Callable[[Call], T]) -> T:
            await asyncio.sleep(0)
            await self._cooldowns.take()
            return await self._cold_reads.read(lambda: function(self._read_call(snapshot)))

        with self.db.snapshot() as snapshot:
            yield read

    async def drop(self, prefix: bytes) -> None:
        keys = await self._cold_reads.read(
            lambda: list(self.db.scan(prefix=prefix, values=False, limit=DELETED_ONE_BY_ONE_MAX))
        )
        if len(keys) == DELETED_ONE_BY_ONE_MAX:
            self.db.delete_range(prefix=prefix)
        else:
            for key in keys:
                self.db.delete(key)
        self._dropped_rows += len(keys)
        if self._dropped_rows >= DELETED_PER_ITERATION_MAX:
            self._dropped_rows = 0
            await asyncio.sleep(0)

    async def close(self) -> None:
        # A job that ends in one of these places may start or release jobs in the others.
        while (task := self.slow_job or next(iter(self._long_commands), None)) or self._loading_count:
            self._loaded.clear()
            await (asyncio.wait([task]) if task else self._loaded.wait())
        await self._cold_reads.close()
        self.db.close()


def _run_into_batch(job: Job, call: Call) -> tuple[Any, WriteBatch]:
    """Run a long command, and return its result and its writes. The writes of a read are discarded."""
    result = job.function(call)
    batch = WriteBatch()
    if job.writes:
        for row, value in call.stored_writes().items():
            if value is None:
                batch.delete(row)
            else:
                batch.put(row, value)
    return result, batch


def _counts(value: bytes | None) -> tuple[int, ...]:
    """Decode a row of counters. Those of a missing row are zero."""
    return layout.COUNTS.unpack(value) if value else (0, 0)
