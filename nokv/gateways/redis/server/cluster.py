"""Runs jobs on a cluster. A *job* is a function, such as a client's command, that must run atomically.

A *row* is a key of the store, and a *head* is the row that describes one Redis key. A *unit* of work buffers the
reads and writes of one transaction, and a `Call` gives the commands access to it.

The jobs that have gathered in a queue run as one round: one after the other, in one transaction. So they never conflict
with each other, and they share the cost of a commit. Jobs that only read have their own queue, and wait for no commit.
If such a round turns out to be long, its jobs run again in a round each, beside that queue.

Rounds use snapshot isolation, in which a commit checks only the rows that it writes. A round that writes anything
therefore also writes back every head that it has read, which makes the rounds of several gateways serializable.

A read that finds a key expired is moved to the queue of writes, where it removes the key. Otherwise a transaction that
began earlier could still extend the key's life after a client has seen it gone.

A *worker* runs the rounds of one queue, one at a time. The reader and the writer are always there. A spare worker takes
jobs from the writer's queue while the writer's round is slow, so that one long script does not stop all writes.

A round that loses a conflict runs again. A long round could lose forever against short ones, so after a few conflicts
it stores a *priority request*, and other workers keep away from its rows for a while. That is only a hint: the commits
are correct whether or not a worker honours it.
"""

import asyncio
import struct
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any
from zlib import crc32

from nokv._ext.redis.dispatch import NeedsThread
from nokv._ext.redis.keyspace import WATCH_MARKERS
from nokv._ext.redis.snapshot import CACHE_BYTES_LIMIT, Scan, SnapshotRows
from nokv._ext.redis.state import Stats
from nokv._ext.redis.unit import UnitOfWork
from nokv.errors import Conflict, NotSupported, RetryError, Unavailable, UsageError
from nokv.gateways.redis.core.call import Call, ExpiryBacklog
from nokv.gateways.redis.server.database import Database, Job, SnapshotReader, read_each
from nokv.gateways.redis.storage import layout, sizes
from nokv.gateways.redis.storage.layout import PRIORITY, Pair

if TYPE_CHECKING:
    from nokv.client.aio import AsyncClient
    from nokv.client.txn.transaction import AsyncClusterTransaction


ROUND_KEYS_MAX = 1024
ROUND_BYTES_MAX = 4 << 20
"""A round takes no further job once it has this many keys, or has read and written this many bytes."""
PREFETCHED_KEY_BYTES_MAX = 4096
"""The head of a longer key is left to the unit, which knows how very long keys are stored."""
SCAN_BYTES_MAX = 16 << 20
SCANS_AT_ONCE_MAX = 128
DRY_RUNS_MAX = 8
"""A round that still lacks rows after this many runs on the event loop moves to a thread."""
ATTEMPTS_ALONE_MAX = 64
"""Maximum number of transactions that `run_alone` tries before it raises their conflict."""
CONFLICTS_S_MAX = 20.0
"""A round that has met conflicts for this long stops yielding to others, and soon fails."""
PRIORITY_AFTER_CONFLICTS = 2
"""A round stores a priority request once it has lost this many conflicts."""
PRIORITY_ATTEMPTS_MAX = 4
"""A priority request lasts for the duration of an attempt times the number of conflicts, which is capped at this."""
PRIORITY_MS_MAX = 10_000
PRIORITY_ROWS_MAX = 50_000
"""The priority request of a round that writes more rows names none, and then applies to all."""
PRIORITY_POLL_S = 0.02
_PRIORITY_HEADER = struct.Struct(f">Q{layout.ID_BYTES}sQ")
"""A priority request begins with its duration in ms, an id, and its end in Unix ms. The CRC-32 of each row follows."""
STALL_S = 0.1
"""When a round has taken this long on a thread or has yielded for this long, the spare worker takes over its queue."""
DROPPED_ONE_BY_ONE_MAX = 256
"""A prefix with fewer rows than this has them deleted in a shared batch, because a range delete takes a transaction."""
DROPPED_TOGETHER_MAX = 2048
"""Maximum number of rows that one transaction deletes."""
DROPPED_PER_KEY_MIN = 64
"""A transaction that deletes the rows of several keys gives each of them room for at least this many."""
PACED_ROUND_KEYS_MAX = 32
PACED_ROUND_S_MAX = 0.25
"""While cleaning lags, a round of writes takes this many keys, and waits at most this long for a sweeper's batch."""
_MOVED = object()  # the result of a job that moves to the queue of writes


class _LongRead(Exception):
    """A round of reads needs a thread, and must leave the worker that all clients share."""


@dataclass(slots=True, eq=False)
class _Worker:
    """Runs the rounds of one queue, one at a time."""

    queue: deque[Job]
    writes: bool
    slot: bytes = b"\0"
    """Workers count keys in different rows, so that they rarely conflict over a count."""
    task: asyncio.Task[None] | None = None
    stall_timer: asyncio.TimerHandle | None = None
    honoured: bytes | None = None
    """The last priority request that this worker has made or waited for."""
    results: list[tuple[Any, int]] = field(default_factory=list)
    """For each job that the current round has run: its result, and the database that was selected afterwards."""


class _Snapshot:
    """One attempt at a transaction, with the rows that it has fetched."""

    def __init__(self, transaction: AsyncClusterTransaction) -> None:
        self.transaction = transaction
        self.rows = SnapshotRows()

    def new_unit(self) -> UnitOfWork:
        return UnitOfWork(self.rows, self.transaction.snapshot_ms() * 1000)

    async def fetch(self, keys: Sequence[bytes], scans: Sequence[Scan]) -> None:
        """Read these rows and ranges from the cluster, concurrently, and add them to `rows`."""
        if not scans:
            self.rows.add_values(keys, await self.transaction.get_many(keys))
        elif not keys and len(scans) == 1:
            await self._scan(scans[0])
        else:
            reads = [self.fetch(keys, ()), *map(self._scan, scans[:SCANS_AT_ONCE_MAX])]
            for outcome in await asyncio.gather(*reads, return_exceptions=True):
                if outcome is not None:
                    raise outcome

    async def _scan(self, scan: Scan) -> None:
        """Fetch one range. If a limit ends the scan, `rows` is told that the range may have more rows."""
        rows, size = [], 0
        async for key, value in self.transaction.scan(scan.start, scan.end, reverse=scan.reverse, limit=scan.limit):
            rows.append((key, value))
            size += len(value)
            if size > SCAN_BYTES_MAX:
                break
        self.rows.add_range(scan, rows, complete=len(rows) < scan.limit and size <= SCAN_BYTES_MAX)

    async def run[T](self, function: Callable[[bool], T], on_stall: Callable[[], None] = lambda: None) -> T:
        """Run `function(on_thread)` until it has had all the rows that it needs, and return its last result.

        It first runs as a dry run on the event loop (see `snapshot.pyx`). If that does not suffice, `on_stall` is
        called, and it runs on a thread."""
        rows = self.rows
        for _ in range(DRY_RUNS_MAX):
            try:
                on_thread = False
                result = function(on_thread)
                if not rows.lacks_rows:
                    return result
            except NeedsThread:
                break
            except Exception:  # An error caused by missing rows is void: the function runs again once they are fetched.
                if not rows.lacks_rows:
                    raise
            await self.fetch(*rows.take_missing())
            if rows.size_bytes > CACHE_BYTES_LIMIT:
                break
        on_stall()
        return await self.run_on_thread(function)

    async def run_on_thread[T](self, function: Callable[[bool], T]) -> T:
        """Run `function(True)` once on a thread, which waits for the event loop to fetch each missing row."""
        loop, rows = asyncio.get_running_loop(), self.rows
        rows.take_missing()
        rows.fetch = lambda keys, scans: asyncio.run_coroutine_threadsafe(self.fetch(keys, scans), loop).result()
        on_thread = True
        return await asyncio.to_thread(function, on_thread)

    async def record_growth(self, call: Call) -> int:
        """Add the size rows to the writes of a unit, and return how much the keys grow."""

        def compare(_on_thread: bool) -> tuple[int, list[Pair]]:
            return sizes.record_growth(self.new_unit(), call.unit.writes, call.slot)

        # Once a round has moved to a thread, its reads block, so they must not return to the event loop.
        if self.rows.fetch is not None or len(call.unit.writes) > sizes.COMPARED_AT_ONCE_MAX:
            growth, size_rows = await self.run_on_thread(compare)
        else:
            growth, size_rows = await self.run(compare)
        call.unit.moved_bytes = 0  # The size rows must not push a unit that has succeeded over its limit.
        for row, value in size_rows:
            call.unit.put(row, value)
        return growth

    async def commit(self, call: Call) -> None:
        """Copy the writes of a call into the transaction, and commit it."""
        for key, value in call.stored_writes().items():
            if value is None:
                self.transaction.delete(key)
            else:
                self.transaction.put(key, value)
        await self.transaction.commit()


class ClusterDatabase(Database):
    """Runs the jobs of one gateway in the transactions of a cluster, which other gateways may use at the same time."""

    def __init__(self, client: AsyncClient) -> None:
        super().__init__(has_peers=True)
        self.client = client
        self.grown_bytes = 0
        """The sum of what this gateway has added to the size rows."""
        self.on_growth: Callable[[], None] = lambda: None
        self.unrecorded_ms = 0
        """When this gateway has last committed a change of keys without a limit, and so without its size."""
        self._has_limit = False  # as the last round has seen it
        self._deleting = asyncio.Lock()

        # Random slots for the rows of counts and sizes make it unlikely that two gateways write the same ones.
        writer_slot, spare_slot, self._deleting_slot = self.state.random.sample(range(256), 3)
        self._reader = _Worker(deque(), writes=False)
        self._writer = _Worker(deque(), writes=True, slot=bytes([writer_slot]))
        self._spare = _Worker(self._writer.queue, writes=True, slot=bytes([spare_slot]))
        self._long_readers: set[_Worker] = set()
        self._stalled = False  # the writer's round is slow
        self._dropped = asyncio.Event()  # the sweeper has dropped a batch of rows since the last paced round
        self._has_watch_markers = False  # as the last round has seen it

    def submit(self, job: Job) -> None:
        """Queue a job. While the writer is stalled, the spare worker takes it from the writer's queue."""
        worker = self._writer if job.writes else self._reader
        worker.queue.append(job)
        self._start(self._spare if job.writes and self._stalled else worker)

    async def run_alone[T](self, function: Callable[[Call], T]) -> T:
        """Run a function that touches no Redis key in its own transaction, so that it waits for no round."""

        def run(snapshot: _Snapshot, on_thread: bool) -> tuple[Call, T]:
            call = Call(self.state, snapshot.new_unit())
            result = function(call)
            if call.unit.has_oversized:  # the commit may have to rewrite the catalog
                call.spaces = layout.decode_catalog(call.unit.get(layout.CATALOG))
            return call, result

        for attempts_left in reversed(range(ATTEMPTS_ALONE_MAX)):
            try:
                async with self._transaction() as transaction:
                    snapshot = _Snapshot(transaction)
                    call, result = await snapshot.run(partial(run, snapshot))
                    await self._commit_with_sizes(snapshot, call)
                break
            except Conflict:
                if not attempts_left:
                    raise
        return result

    @asynccontextmanager
    async def _transaction(self) -> AsyncIterator[AsyncClusterTransaction]:
        """Yield a transaction whose block may write beside it, and may start the tasks of other connections."""
        async with self.client.transaction(isolation="snapshot") as transaction:
            with transaction.outside():
                yield transaction

    async def _commit_with_sizes(self, snapshot: _Snapshot, call: Call) -> None:
        """Commit a call. Under `maxmemory`, the same transaction records how much its keys have grown."""
        growth = await snapshot.record_growth(call) if call.quota.bytes_max and call.unit.writes else 0
        await snapshot.commit(call)
        if growth:
            self.grown_bytes += growth
            self.on_growth()
        elif not call.quota.bytes_max and (call.changed or call.expired):
            self.unrecorded_ms = call.unit.clock_us() // 1000

    async def read_snapshot[T](self, function: Callable[[Call], T]) -> T:
        async with self._transaction() as transaction:
            snapshot = _Snapshot(transaction)
            return await snapshot.run_on_thread(lambda _on_thread: function(Call(self.state, snapshot.new_unit())))

    @asynccontextmanager
    async def snapshot(self) -> AsyncIterator[SnapshotReader]:
        async def read[T](function: Callable[[Call], T]) -> T:
            snapshot = _Snapshot(transaction)
            return await snapshot.run(lambda _on_thread: function(Call(self.state, snapshot.new_unit())))

        async with self._transaction() as transaction:
            yield read

    async def drop(self, prefix: bytes) -> None:
        await self.client.delete_range(prefix=prefix)

    async def drop_all(self, prefixes: Sequence[bytes], rows: Sequence[bytes]) -> None:
        """Delete all rows under these prefixes, and these single rows."""

        async def list_or_drop(prefix: bytes) -> list[bytes]:
            """Return the rows of a prefix if they are few. Otherwise delete them as a range, and return none."""
            found = [row async for row in self.client.scan(prefix=prefix, values=False, limit=DROPPED_ONE_BY_ONE_MAX)]
            if len(found) < DROPPED_ONE_BY_ONE_MAX:
                return found
            await self.drop(prefix)
            return []

        # 1. Under `maxmemory`, the rows of Redis keys must be subtracted from the recorded size.
        if self._has_limit:
            await self._delete_with_sizes(list(filter(sizes.belongs_to_key, prefixes)))
            prefixes = [prefix for prefix in prefixes if not sizes.belongs_to_key(prefix)]

        # 2. Drop each large prefix as a range, and collect the rows of the small ones.
        rows_by_prefix = await asyncio.gather(*map(list_or_drop, prefixes))
        doomed = [row for found in rows_by_prefix for row in found] + list(rows)

        # 3. Delete the collected rows in batches, which are halved until the store accepts them.
        rows_max = DROPPED_TOGETHER_MAX
        while doomed:
            try:
                async with self.client.write_batch() as batch:
                    for row in doomed[:rows_max]:
                        batch.delete(row)
                del doomed[:rows_max]
            except UsageError, NotSupported:  # etcd takes only small transactions
                rows_max = min(rows_max, len(doomed)) // 2
                if not rows_max:
                    raise
        self._dropped.set()

    async def _delete_with_sizes(self, prefixes: list[bytes]) -> None:
        """Delete the rows of removed keys in transactions, so that each row's size is subtracted exactly once."""

        def delete_some(ranges: list[Pair], rows_max: int, call: Call) -> list[Pair]:
            """Delete the first rows of each range, and return what is left of the ranges."""
            call.load_quota()
            call.slot = bytes([self._deleting_slot])
            reads = [partial(sizes.read_piece, start, end, rows_max // len(ranges)) for start, end in ranges]
            unfinished = []
            for (_, end), (rows, next_row) in zip(ranges, read_each(reads, call), strict=False):
                for row, _ in rows:
                    call.unit.delete(row)
                if next_row is not None:
                    unfinished.append((next_row, end))
            return unfinished

        left = list(map(layout.span, prefixes))
        rows_max = DROPPED_TOGETHER_MAX
        while left:
            # One transaction works on the first `count` ranges, and what is left of them takes their place.
            count = max(rows_max // DROPPED_PER_KEY_MIN, 1)
            try:
                async with self._deleting:  # The sweeper and an eviction would conflict over the size row.
                    left[:count] = await self.run_alone(partial(delete_some, left[:count], rows_max))
            except UsageError, NotSupported:  # etcd takes only small transactions
                rows_max //= 2
                if not rows_max:
                    raise

    async def close(self) -> None:
        # A worker may pass jobs to another one before it ends, so the workers are looked at again.
        while tasks := [
            worker.task for worker in (self._reader, self._writer, self._spare, *self._long_readers) if worker.task
        ]:
            await asyncio.gather(*tasks)
        await self.client.close()

    # -- workers ------------------------------------------------------------------------------------------------------
    def _start(self, worker: _Worker) -> None:
        if worker.task is None and worker.queue:
            worker.task = asyncio.create_task(self._run_rounds(worker))

    def _read_apart(self, job: Job) -> None:
        """Give a read a worker of its own, so that it delays no other client."""
        worker = _Worker(deque([job]), writes=False)
        self._long_readers.add(worker)
        self._start(worker)

    def _expect_stall(self, worker: _Worker) -> None:
        """Keep a round that is about to become slow from delaying the jobs behind it."""

        def open_spare() -> None:
            self._stalled = True
            self._start(self._spare)

        if worker is self._reader:
            raise _LongRead
        if worker is self._writer and worker.stall_timer is None:
            worker.stall_timer = asyncio.get_running_loop().call_later(STALL_S, open_spare)

    async def _run_rounds(self, worker: _Worker) -> None:
        """Run rounds until the worker's queue is empty. The spare worker also stops when the writer is back.

        The size of a round is halved when the store refuses it as too large, and grows by one key with each commit."""
        queue, keys_max = worker.queue, ROUND_KEYS_MAX
        try:
            while queue and (worker is not self._spare or self._stalled):
                # 1. Take the jobs of this round.
                keys_wanted = keys_max
                if worker is self._writer and self.cleaning_lags:
                    keys_wanted = min(keys_max, PACED_ROUND_KEYS_MAX)
                    with suppress(TimeoutError):
                        await asyncio.wait_for(self._dropped.wait(), PACED_ROUND_S_MAX)
                    self._dropped.clear()
                jobs, key_count = [], 0
                while queue and key_count < keys_wanted:
                    jobs.append(queue.popleft())
                    key_count += len(jobs[-1].keys) or 1

                # 2. Run and commit them.
                try:
                    call = await self._commit(worker, jobs)
                except _LongRead:
                    for job in jobs:
                        self._read_apart(job)
                    continue
                except Exception as error:  # the submitters of the jobs get it
                    if len(jobs) > 1 and isinstance(error, UsageError | NotSupported):  # too large for etcd
                        keys_max = max(min(key_count, keys_max) // 2, 1)
                        queue.extendleft(reversed(jobs))
                    else:
                        for job in jobs:
                            job.done(error, job.db)
                    continue

                # 3. Hand out the results.
                keys_max = min(keys_max + 1, ROUND_KEYS_MAX)
                self._finish(worker, jobs, call)
        finally:
            worker.task = None
            self._long_readers.discard(worker)
            if worker is self._spare:
                self._start(self._writer)

    def _finish(self, worker: _Worker, jobs: list[Job], call: Call) -> None:
        """Give the jobs of a committed round their results. Those that it did not reach return to the queue."""
        results = worker.results
        worker.results = []
        worker.queue.extendleft(reversed(jobs[len(results) :]))
        self.state.spaces = call.spaces
        self._has_limit = call.quota.bytes_max > 0
        self.state.stats.add(call.stats)
        self.committed(call)
        for job, (result, db) in zip(jobs, results, strict=False):
            if result is _MOVED:
                job.writes = True
                self.submit(job)
            elif isinstance(result, ExpiryBacklog):
                self._put_off(job, result)
            else:
                job.done(result, db)
        self.answered(call)

    # -- one round ----------------------------------------------------------------------------------------------------
    async def _commit(self, worker: _Worker, jobs: list[Job]) -> Call:
        """Run the jobs as one round, again after each conflict, and return the call that was committed."""
        keys = self._predicted_rows(worker, jobs)
        scans: list[Scan] = []
        clock = asyncio.get_running_loop().time
        deadline = clock() + CONFLICTS_S_MAX
        conflicts = 0
        requested = False  # this round has stored a priority request
        try:
            while True:
                began_s = clock()
                async with self._transaction() as transaction:
                    snapshot = _Snapshot(transaction)
                    call = None  # stays None if a conflict comes before the jobs have run
                    try:
                        await snapshot.fetch(keys, scans)
                        run = partial(self._round, worker, jobs, snapshot)
                        call = await snapshot.run(run, partial(self._expect_stall, worker))
                        # After yielding, the snapshot is old, so the round begins again without a commit.
                        has_yielded = False
                        if clock() <= deadline:
                            has_yielded = await self._yield_to_priority(worker, call)
                        if not has_yielded:
                            await self._commit_with_sizes(snapshot, call)
                            return call
                    except Conflict:  # a read can raise it, too
                        self.conflicts += 1
                        conflicts += 1
                        # Even a round whose few attempts have used up the time gets some attempts with priority.
                        if clock() > deadline and conflicts > 2 * PRIORITY_AFTER_CONFLICTS:
                            raise
                        if call is not None and conflicts >= PRIORITY_AFTER_CONFLICTS:
                            requested = True
                            duration_s = (clock() - began_s) * min(conflicts, PRIORITY_ATTEMPTS_MAX)
                            await self._request_priority(worker, call, duration_s)
                keys = list({*keys, *snapshot.rows.fetched_keys})  # the next attempt will need much the same rows
                scans = snapshot.rows.fetched_scans
        finally:
            if worker.stall_timer is not None:
                worker.stall_timer.cancel()
                worker.stall_timer = None
                self._stalled = False
            if requested:  # the next round withdraws the request
                withdraw = partial(_withdraw, worker.honoured)
                self.submit(Job(withdraw, db=0, writes=True, keys=(), done=lambda _result, _db: None))

    def _predicted_rows(self, worker: _Worker, jobs: list[Job]) -> list[bytes]:
        """Return the rows that a round is likely to read. Fetching them first usually saves it a dry run."""
        wanted = {layout.CATALOG, layout.EVENTS, layout.QUOTA}
        if worker.writes:
            wanted.update((PRIORITY, layout.WATCHED_UNTIL, layout.SCRIPT_GENERATION))
        for job in jobs:
            space = self.state.spaces[job.db]
            keys = [key for key in job.keys if len(key) <= PREFETCHED_KEY_BYTES_MAX]
            wanted.update(space.heads + key for key in keys)
            if worker.writes:
                wanted.add(space.counters + worker.slot)
            if worker.writes and self._has_limit:
                wanted.add(sizes.size_row(space.prefix, worker.slot))
            if worker.writes and self._has_watch_markers:
                wanted.update(WATCH_MARKERS + bytes([job.db]) + key for key in keys)
        return list(wanted)

    def _round(self, worker: _Worker, jobs: list[Job], snapshot: _Snapshot, on_thread: bool) -> Call:
        """Run the first jobs and set `worker.results`. The others wait for the next round if these move many bytes."""
        # 1. Load the settings that all gateways share.
        unit = snapshot.new_unit()
        call = Call(self.state, unit)
        call.spaces = layout.decode_catalog(unit.get(layout.CATALOG))
        call.events = (unit.get(layout.EVENTS) or b"").decode("latin-1")
        call.load_quota()
        call.may_put_off = True
        call.stats = Stats()  # They are added to the gateway's only if this run is the one that commits.
        call.slot = worker.slot
        call.on_thread = on_thread
        if worker.writes:
            call.heads_read = {}
            call.has_watch_markers = int.from_bytes(unit.get(layout.WATCHED_UNTIL) or b"") >= call.now_ms
            self._has_watch_markers = call.has_watch_markers

        # 2. Run the jobs. None of them may inherit the client of the one before.
        worker.results = []
        for job in jobs:
            call.select(job.db)
            call.client = None
            call.protocol = 2
            call.may_block = call.was_blocked = False
            before = call.savepoint()
            try:
                result = job.function(call)
            except Unavailable, RetryError, NeedsThread:
                raise
            except Exception as error:  # the submitter of this job gets it, and the other jobs go on
                call.roll_back(before)
                result = error
            if call.needs_write and not worker.writes:
                call.roll_back(before)
                result = _MOVED
                call.needs_write = False
            worker.results.append((result, call.db))
            if unit.moved_bytes > ROUND_BYTES_MAX:
                break

        # 3. Write back the heads that were only read, so that a concurrent change of one of them is a conflict.
        if call.heads_read and (unit.writes or call.needs_write):
            unit.moved_bytes = 0
            for row in call.heads_read.keys() - unit.writes.keys():
                unit.put(row, call.heads_read[row])
        return call

    # -- priority -----------------------------------------------------------------------------------------------------
    async def _request_priority(self, worker: _Worker, call: Call, duration_s: float) -> None:
        """Ask other workers to leave this round's rows alone, because one that keeps a key busy would always win."""
        duration_ms = min(int(duration_s * 1000) + 1, PRIORITY_MS_MAX)  # rounded up
        until_ms = call.unit.clock_us() // 1000 + duration_ms
        digests = _digests(call.unit.writes) if len(call.unit.writes) <= PRIORITY_ROWS_MAX else ()
        worker.honoured = _PRIORITY_HEADER.pack(duration_ms, self.state.new_id(), until_ms) + b"".join(digests)
        await self.client.put(PRIORITY, worker.honoured)

    async def _yield_to_priority(self, worker: _Worker, call: Call) -> bool:
        """If another worker has asked for priority on a row of this round, wait for it and return True."""
        request = call.unit.source.fetched(PRIORITY) if worker.writes and call.unit.writes else None
        if not request or request == worker.honoured or PRIORITY in call.unit.writes:
            return False

        # A short row counts as padded with zeros, which make it a request that has ended.
        duration_ms, _, until_ms = _PRIORITY_HEADER.unpack_from(request.ljust(_PRIORITY_HEADER.size, b"\0"))
        wait_ms = min(duration_ms, until_ms - call.now_ms, PRIORITY_MS_MAX)
        if wait_ms <= 0:
            return False
        # A digest may also match by chance, which only costs a needless wait.
        names_rows = len(request) > _PRIORITY_HEADER.size
        if names_rows and not any(digest in request for digest in _digests(call.unit.writes)):
            return False

        # Wait until the request ends or is withdrawn. A worker yields to each request only once.
        worker.honoured = request
        self._expect_stall(worker)
        clock = asyncio.get_running_loop().time
        until_s = clock() + wait_ms / 1000
        while (left_s := until_s - clock()) > 0:
            await asyncio.sleep(min(left_s, PRIORITY_POLL_S))
            if left_s > PRIORITY_POLL_S and await self.client.get(PRIORITY) != request:
                break
        return True


def _digests(rows: Iterable[bytes]) -> Iterable[bytes]:
    """Return the short hashes by which a priority request names rows."""
    return (crc32(row).to_bytes(4) for row in rows)


def _withdraw(request: bytes | None, call: Call) -> None:
    """Delete a priority request, unless another worker has replaced it with its own."""
    if call.unit.get(PRIORITY) == request:
        call.unit.delete(PRIORITY)
