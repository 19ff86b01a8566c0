"""The reads of one region, from their ReadIndex round to the answer.

A leader cannot simply answer from its own data, because another leader may have been elected and have committed
writes without its knowledge. It uses ReadIndex (Ongaro's dissertation, section 6.4): it notes its commit index, has a
quorum confirm that it still leads, and reads once it has applied that index. All reads of one flush share a round. The
answer to a write that changed nothing takes the same round, because a deposed leader could have computed it from old
data. A read passes these queues, and skips those in which it has nothing to wait for:

    queued -> _rounds -> _confirmed -> _blocked -> answer
    flush     quorum     apply         the earlier writes in `ReadRequest.behind` (request_queue.py)

From then on the replica's data is new enough, and stays so. The read may therefore be delayed or repeated without a new
round, which keeps the event loop from ever waiting. If the client has fallen behind, its reply stream holds the read
back. If the data is not in memory, another thread fetches it. A long scan goes on in later iterations, from a snapshot.

Values expire by the region's time, which is its largest applied timestamp, and never by a store's clock. Otherwise a
value could come back after a change of leader. That time stands still in a region without writes. So a read that
meets a value which has probably expired becomes *doubtful*: the leader proposes an entry that advances the region's
time to a *floor*, and repeats the read when that entry is applied.

Most gets of the newest data take a shortcut, and never come here (kv/checked_reads.py). Everything runs on the store's
thread, except where a function says otherwise.
"""

import logging
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, cast

from nokv._ext.cluster.command import pack_results
from nokv._ext.cluster.mvcc import Lifetimes
from nokv._ext.sst.residency import NotInMemory, without_waiting
from nokv.cluster.control import RangeSafePoints
from nokv.cluster.keyspace import intersection
from nokv.cluster.multiraft.host import MultiRaftHost
from nokv.cluster.mvcc import TS_MAX, MvccReader
from nokv.cluster.mvcc.counting import present_token
from nokv.cluster.mvcc.view import RegionView
from nokv.cluster.raft import ReadState
from nokv.cluster.raftstore.data.scans import ANSWER_BYTES_MAX, ASKS, answer_question, run_scan, wants_versions
from nokv.cluster.raftstore.key_loads import KeyLoad
from nokv.cluster.raftstore.meta import undated
from nokv.cluster.raftstore.meta.range_safe_points import divide
from nokv.cluster.raftstore.replica.applier import Applier
from nokv.cluster.raftstore.replica.timestamps import HeardTimestamps
from nokv.cluster.raftstore.request import ReadCommand, ReadRequest, Replies, WriteRequest, WriteState
from nokv.cluster.raftstore.runtime import Runtime
from nokv.cluster.timestamps import NONE_EXPIRES, physical_ms
from nokv.engine.server_api import may_expire
from nokv.errors import (
    AmbiguousTimestamp,
    Busy,
    DeadlineExceeded,
    EpochNotMatch,
    InvariantError,
    NoKVError,
    PreconditionFailed,
    RegionNotFound,
    Unavailable,
)
from nokv.rpc.region import Region

if TYPE_CHECKING:
    from nokv._ext.cluster.command import PackedResult

logger = logging.getLogger("nokv.raftstore")
NO_TIME_NS = 500_000_000
"""A read that needs to know the time waits this long for a coordinator."""
NEVER_MS = (1 << 64) - 1
"""The value of `Lifetimes.next_ms` if a read has found no value with a time to live."""
FOLLOWER_LAG_MAX = 1_000
"""A follower that is this many entries behind refuses at once."""
CONTINUATIONS_MAX = 64
"""Maximum number of remembered requests with which clients were told to continue. The oldest is forgotten first."""
UNCONFIRMED = "the read was confirmed"
"""Completes the error message "the deadline passed before ..."."""

RoundRequest = ReadRequest | WriteRequest
"""A request that takes a ReadIndex round: a read, or a write that has changed nothing."""
_Continuation = tuple[int, ReadCommand, int]
"""Identifies the rest of a partial answer by its timestamp, its first key and its number of keys."""
_Slices = Generator[None, None, bytes]
"""A read in progress. Each `next` does a bounded slice of its work, and the last one returns the packed results."""


@dataclass(slots=True)
class _Doubtful:
    """A read that has met a value whose time to live may have ended."""

    request: ReadRequest
    expires_ms: int
    """The earliest time at which one of the values that it has found expires."""
    until_ns: int
    """When the read stops waiting for the coordinator's time."""


class ReadQueue:
    """The pending reads of one region. `not_leader()` returns the error that names the current leader."""

    def __init__(
        self,
        applier: Applier,
        runtime: Runtime,
        timestamps: HeardTimestamps,
        host: MultiRaftHost,
        replies: Replies,
        not_leader: Callable[[], NoKVError],
    ) -> None:
        self.queued: list[ReadRequest] = []
        """The reads that no round covers yet."""
        self.leads = False
        """Whether this replica led at the last flush."""
        self.closed = False
        self.newest_read_ts = 0
        """The largest timestamp at which this replica has been read. It is not replicated."""
        self.doubtful: list[_Doubtful] = []
        """The reads that wait for the coordinator's time. The next flush checks whether it is known."""
        self._region_id = applier.region_id
        self._runtime = runtime
        self._timestamps = timestamps
        self._host = host
        self._applier = applier
        self._replies = replies
        self._not_leader = not_leader
        self._rounds: dict[bytes, list[RoundRequest]] = {}  # by the context of their ReadIndex
        self._confirmed: list[tuple[int, list[RoundRequest]]] = []  # (read index, reads waiting for its apply)
        self._blocked: list[ReadRequest] = []  # confirmed reads that wait for a write
        # The coordinator's newest timestamp when a doubtful read last gave up. Until a later one arrives, the
        # coordinator counts as silent, and reads do not wait for it.
        self._silent_at_ts = 0
        # The requests with which clients will ask for the rest of recent partial answers about the present.
        self._continuations: deque[_Continuation] = deque(maxlen=CONTINUATIONS_MAX)

    def requests(self) -> Iterator[RoundRequest]:
        """Yield the requests of all queues here. A read that waits for its client or the disk is in none of them."""
        for waiting in self._rounds.values():
            yield from waiting
        for _, waiting in self._confirmed:
            yield from waiting
        yield from self._blocked
        yield from self.queued
        for read in self.doubtful:
            yield read.request

    def check(self) -> None:
        """Test the invariants of the queues."""
        for request in self.requests():
            assert not request.answered
            if isinstance(request, WriteRequest):
                assert request.state is WriteState.READ_INDEX, request.state
                assert request.results
        for request in self._blocked:
            assert request.behind

    # -- into Raft ----------------------------------------------------------------------------------------------------
    def take_floor_reads(self) -> tuple[int, list[ReadRequest]]:
        """Remove the reads that need a replicated floor first, and return that floor with them.

        These are reads that must see a value expire, and reads at a new timestamp in a region that does not record its
        undated writes. Other reads only raise `newest_read_ts`.
        """
        state = self._applier.state
        floor = 0

        # 1. Remember the timestamps that are ahead of the region. If the region records its undated writes, memory is
        #    enough: the next leader gets newer timestamps from the coordinator, or records that it could not.
        ahead = []
        for request in self.queued:
            if request.read_ts > state.max_ts:
                ahead.append(request)
        if ahead:
            self.newest_read_ts = max(self.newest_read_ts, *(request.read_ts for request in ahead))
            if state.undated is None:
                floor = self.newest_read_ts
                self.queued = [request for request in self.queued if request.read_ts <= state.max_ts]
            else:
                ahead = []  # They stay queued, and need no floor.

        # 2. Add the doubtful reads whose value has certainly expired, and ask for the time on behalf of the others.
        if self.doubtful:
            newest_ts = max(self._timestamps.newest, self.newest_read_ts)
            expired = [read.request for read in self.doubtful if read.expires_ms <= physical_ms(newest_ts)]
            self.doubtful = [read for read in self.doubtful if read.expires_ms > physical_ms(newest_ts)]
            if expired:
                ahead += expired
                floor = max(floor, newest_ts)
            if self.doubtful and self._timestamps.ask is not None:
                self._timestamps.ask()
        return floor, ahead

    def ask_index(self, requests: Sequence[RoundRequest]) -> None:
        """Start one ReadIndex round for these requests."""
        if requests:
            context = self._runtime.new_id().to_bytes(8, "big")
            self._rounds[context] = [*requests]
            for tracer in self._runtime.tracers:
                tracer.read_index_asked(self._region_id, context)
            self._host.read_index(self._region_id, context)

    # -- back from Raft -----------------------------------------------------------------------------------------------
    def confirmed(self, states: list[ReadState]) -> None:
        """A quorum has confirmed the leader, so these reads run when their index is applied."""
        for tracer in self._runtime.tracers:
            tracer.read_index_confirmed(self._region_id, states)
        for state in states:
            waiting = self._rounds.pop(state.context, None)
            if waiting is None:
                continue  # The round was given up, or was not started for reads.
            lag = state.index - self._applier.readable_index
            if lag > FOLLOWER_LAG_MAX and not self.leads:
                self._replies.refuse(waiting, Busy(f"region {self._region_id}: this replica is {lag} entries behind"))
            elif lag > 0 or self._confirmed:  # Earlier rounds run first.
                self._confirmed.append((state.index, waiting))
            else:
                self.run(waiting)
        self.run_confirmed()

    def run_confirmed(self) -> None:
        """Run every confirmed read that has nothing left to wait for."""
        if self._confirmed:
            index = self._applier.readable_index
            ready = [waiting for read_index, waiting in self._confirmed if read_index <= index]
            self._confirmed = [(read_index, waiting) for read_index, waiting in self._confirmed if read_index > index]
            for waiting in ready:
                self.run(waiting)
        if self._blocked:
            blocked, self._blocked = self._blocked, []
            self.run(blocked)

    def take_queued(self) -> list[ReadRequest]:
        """Remove and return the reads that wait for a flush."""
        queued = self.queued + [read.request for read in self.doubtful]
        self.queued, self.doubtful = [], []
        return queued

    def refuse_unconfirmed(self) -> None:
        """Give up the open rounds, because the former leader may never answer them."""
        rounds, self._rounds = self._rounds, {}
        for waiting in rounds.values():
            self._replies.refuse(waiting, self._not_leader())

    def refuse_all(self) -> None:
        self.refuse_unconfirmed()
        waiting = list(self.requests())
        self._confirmed, self._blocked, self.queued, self.doubtful = [], [], [], []
        self._replies.refuse(waiting, self._not_leader())

    def expire(self, now_ns: int) -> None:
        """Refuse the reads whose deadline has passed, and run those that need not wait any longer."""
        expire = self._replies.expire
        self.queued = expire(self.queued, now_ns, "anything was proposed")
        rounds = {context: expire(waiting, now_ns, UNCONFIRMED) for context, waiting in self._rounds.items()}
        self._rounds = {context: waiting for context, waiting in rounds.items() if waiting}
        confirmed = [(index, expire(waiting, now_ns, UNCONFIRMED)) for index, waiting in self._confirmed]
        self._confirmed = [(index, waiting) for index, waiting in confirmed if waiting]
        self._blocked = expire(self._blocked, now_ns, "an earlier write had finished")
        if self._blocked:  # The writes that they wait for may just have expired.
            self.run_confirmed()
        if self.doubtful:
            self._end_doubts(now_ns)

    # -- reading ------------------------------------------------------------------------------------------------------
    def run(self, requests: Sequence[RoundRequest]) -> None:
        """Answer requests for which the leadership has been proved."""
        if not requests:
            return
        reader = self._applier.reader
        for request in requests:
            stream = request.stream
            if request.results or not isinstance(request, ReadRequest):  # its answer has only waited for this proof
                self._replies.send(request, None, request.results)
            elif request.behind and not all(write.is_settled for write in request.behind):
                self._blocked.append(request)
            elif stream is not None and stream.full:
                self._replies.outstanding -= 1  # it waits for its client, not for the region
                stream.hold(request, partial(self._resume, request))
            else:
                self._answer(reader, request)

    def _resume(self, request: ReadRequest) -> None:
        """Take a read back from the reply stream that has held it."""
        self._replies.outstanding += 1
        self._retry(request, has_room=True)

    def _retry(self, request: ReadRequest, *, has_room: bool = False) -> None:
        """Run a read that waited for its client or the disk. Its read index is applied, so any replica may answer."""
        replies = self._replies
        if self.closed:
            replies.send(request, RegionNotFound(f"region {self._region_id} has left", region_id=self._region_id))
        elif request.deadline_ns <= self._runtime.now_ns():
            replies.send(request, DeadlineExceeded("the deadline passed while waiting for the client or the disk"))
        elif not has_room:
            self.run([request])  # its client may have fallen behind meanwhile
        else:
            self._answer(self._applier.reader, request)

    def _answer(self, reader: MvccReader, request: ReadRequest) -> None:
        """Read and answer now if that is quick. Otherwise arrange for a load or a longer scan."""
        lifetimes = Lifetimes(physical_ms(request.read_ts or self._applier.state.max_ts))
        try:
            self._check(request)
            if request.missed:
                results = self._read(reader, request, lifetimes)
            else:
                results = without_waiting(self._read, reader, request, lifetimes)
        except Exception as error:
            self._failed(request, error)
        else:
            if results is None:
                self._begin_long(request, lifetimes)
            else:
                self._send(request, results, lifetimes)

    def _send(self, request: ReadRequest, results: bytes, lifetimes: Lifetimes) -> None:
        """Send the results, unless a value in them may have expired.

        A read at a timestamp is never in doubt, because its timestamp decides which values have expired. The exception
        is the rest of a partial answer, whose timestamp is only the region's time and may be far in the past.
        """
        expires_ms = lifetimes.next_ms
        if expires_ms == NEVER_MS and not request.all_gets and self._only_lasting_values(request):
            request.commit_ts = NONE_EXPIRES
        if expires_ms == NEVER_MS or not self._reads_the_present(request) or not self._may_have_expired(expires_ms):
            self._replies.send(request, None, results, request.commit_ts)
        elif request.read_ts and expires_ms <= physical_ms(self._applier.state.max_ts):
            # The value has expired, but the parts that the client has already are of an earlier time.
            message = f"region {self._region_id} has a value that has expired since timestamp {request.read_ts}"
            self._replies.send(request, AmbiguousTimestamp(message))
        else:
            self._doubt(request, expires_ms)

    def _only_lasting_values(self, request: ReadRequest) -> bool:
        """Return True if the reply to scans that have met no expiring commit may say that no value expires."""
        return not may_expire(self._applier.db) and not wants_versions(request.reads)  # Promoted values may expire too.

    def _reads_the_present(self, request: ReadRequest) -> bool:
        """Return True unless the client has chosen a timestamp. A snapshot may have that of a continuation too."""
        if not request.read_ts:
            return True
        return request.all_gets and _continuation(request.read_ts, request.reads, 0) in self._continuations

    def _failed(self, request: ReadRequest, error: Exception) -> None:
        """Load the data of a read that has missed the memory, or answer it with any other error."""
        if isinstance(error, NotInMemory):
            request.missed = True
            if request.all_gets:
                self._load_keys(request)
            else:
                self._scan_on_thread(request)
            return
        if isinstance(error, InvariantError):
            raise error  # the state of the store is wrong, so it must not write again
        if not isinstance(error, NoKVError):
            # Nothing has changed, and the client's retries would end one replica after another.
            logger.error("region %d: a read failed", self._region_id, exc_info=error)
            error = Unavailable(f"region {self._region_id}: a read failed: {type(error).__name__}: {error}")
        self._replies.send(request, error)

    def _load_keys(self, request: ReadRequest) -> None:
        """Bring the keys of gets into memory, and then run the gets again."""
        applier, keys = self._applier, cast("Sequence[bytes]", request.reads)
        load = KeyLoad(
            applier.view,
            applier.locked_keys,
            keys,
            partial(self._retry, request),
            request.deadline_ns,
            ts=request.read_ts or TS_MAX,
            bytes_max=_answer_bytes_max(request),
        )
        self._runtime.key_loads.add(load)

    def _scan_of_snapshot(self, request: ReadRequest, lifetimes: Lifetimes) -> tuple[_Slices, Callable[[], None]]:
        """Prepare a read of the current state that later entries do not affect.

        The caller ends it with the returned function, on the store's thread.
        """
        applier, dead_runs = self._applier, self._applier.dead_runs
        snapshot = applier.db.snapshot()
        view = applier.view.at(snapshot)
        fork = dead_runs.fork()

        def end() -> None:
            snapshot.close()
            dead_runs.join(fork)

        reader = MvccReader(view, applier.locked_keys.frozen(), fork)
        return _run_commands(view, reader, request, lifetimes), end

    def _scan_on_thread(self, request: ReadRequest) -> None:
        """Run a scan that needs the disk on another thread, from a snapshot of the current state, and answer it."""
        lifetimes = Lifetimes(physical_ms(request.read_ts or self._applier.state.max_ts))
        slices, end_scan = self._scan_of_snapshot(request, lifetimes)
        results = b""

        def read() -> None:
            nonlocal results
            try:
                while self._runtime.now_ns() < request.deadline_ns:
                    next(slices)
            except StopIteration as end:
                results = end.value

        def loaded() -> None:
            end_scan()
            is_full = request.stream is not None and request.stream.full
            if not results or is_full or self.closed or request.deadline_ns <= self._runtime.now_ns():
                self._retry(request)
                return
            try:
                self._check(request)  # a long scan may have missed after the region had changed
            except NoKVError as error:
                self._failed(request, error)
            else:
                self._send(request, results, lifetimes)

        self._runtime.load_pages(read, loaded)

    def _begin_long(self, request: ReadRequest, lifetimes: Lifetimes) -> None:
        """Begin a long scan again, from a snapshot, and run one slice of it at a time between other work."""
        slices, end_scan = self._scan_of_snapshot(request, lifetimes)

        def run_slice() -> bool:
            """Return True if another slice must follow."""
            try:
                if self.closed:
                    raise RegionNotFound(f"region {self._region_id} has left", region_id=self._region_id)
                if request.deadline_ns <= self._runtime.now_ns():
                    raise DeadlineExceeded("the deadline passed while a scan stepped over deleted keys")
                if request.missed:
                    next(slices)
                else:
                    without_waiting(next, slices)
                return True
            except StopIteration as end:
                self._send(request, end.value, lifetimes)
            except Exception as error:
                self._failed(request, error)
            end_scan()
            return False

        self._runtime.in_steps(run_slice)

    def _may_have_expired(self, expires_ms: int) -> bool:
        """Return True if a value that is alive by the region's time may have expired by the coordinator's."""
        if physical_ms(self.newest_read_ts) >= expires_ms:
            return True  # A read at a timestamp may have found it absent, and it must not come back.
        coordinator_is_silent = self._timestamps.newest == self._silent_at_ts
        return self._timestamps.now_ms() >= expires_ms and not coordinator_is_silent

    def _doubt(self, request: ReadRequest, expires_ms: int) -> None:
        """Put off a read until the region's time has advanced. A follower refuses it instead."""
        if self.leads:
            self.doubtful.append(_Doubtful(request, expires_ms, self._runtime.now_ns() + NO_TIME_NS))
        else:
            self._replies.send(request, self._not_leader())  # Only the leader can advance the region's time.

    def _end_doubts(self, now_ns: int) -> None:
        """Answer the reads that waited too long for the time. Nothing expires while no coordinator answers."""
        late = [read.request for read in self.doubtful if min(read.until_ns, read.request.deadline_ns) <= now_ns]
        if late:
            self.doubtful = [read for read in self.doubtful if read.request not in late]
            self._silent_at_ts = self._timestamps.newest
            in_time = self._replies.expire(late, now_ns, "the time was known")
            self.run(in_time)

    def _check(self, request: ReadRequest) -> None:
        """Raise an error if this replica cannot serve the read."""
        applier, ts = self._applier, request.read_ts
        region, state = applier.region, applier.state
        if region is None or region.epoch.version != request.range_version:
            # Another region has some of the keys by now, and what it has written may not have come here yet.
            raise EpochNotMatch(
                f"the range of region {self._region_id} has changed", regions=(region,) if region else ()
            )
        if not ts:
            return
        if ts > state.max_ts and state.undated is None:
            raise self._not_leader()  # only a leader can guarantee that nothing else commits below it
        if ts < applier.collected_ts and not _is_kept(request, region, applier.collected):
            raise PreconditionFailed(
                f"timestamp {ts} is too old: versions before {applier.collected_ts} may be gone",
                hint="take a new snapshot",
            )
        if undated.covers(state.undated, ts) and not self._reads_the_present(request):
            raise AmbiguousTimestamp(
                f"region {self._region_id} was written without a coordinator around timestamp {ts}, so it cannot tell "
                "what was visible then; take a new snapshot"
            )

    def _read(self, reader: MvccReader, request: ReadRequest, lifetimes: Lifetimes) -> bytes | None:
        """Return the packed results, or None if a scan needs more than one slice."""
        ts = request.read_ts or TS_MAX
        if request.all_gets:
            bytes_max = _answer_bytes_max(request)
            keys = cast("Sequence[bytes]", request.reads)
            values = reader.get_many(keys, ts, bytes_max=bytes_max, passing=request.passing, lifetimes=lifetimes)
            if len(values) < len(request.reads):  # The answer is full, and the client must ask for the other keys.
                request.resume_ts = request.read_ts or max(self._applier.state.max_ts, 1)  # 0 would mean the newest
                self._timestamps.pin(request.resume_ts)
                if self._reads_the_present(request):  # The timestamp is valid for this region, not for the cluster.
                    self._continuations.append(_continuation(request.resume_ts, keys, len(values)))
            return pack_results(values)
        try:
            next(_run_commands(self._applier.view, reader, request, lifetimes))
        except StopIteration as end:
            return cast("bytes", end.value)
        return None


def _continuation(ts: int, keys: Sequence[ReadCommand], answered: int) -> _Continuation:
    return ts, keys[answered], len(keys) - answered


def _is_kept(request: ReadRequest, region: Region, collected: RangeSafePoints) -> bool:
    """Return True if the sweeps have kept, for a watcher, every version that this read at a timestamp needs."""
    pieces = divide(region.start_key, region.end_key, collected)
    swept = [piece for piece in pieces if piece.after_ts > request.read_ts]
    ranges = map(_range_of, request.reads)
    return not any(intersection(low, high, piece.low, piece.high) for low, high in ranges for piece in swept)


def _range_of(command: ReadCommand) -> tuple[bytes, bytes]:
    """Return the keys [low, high) that a get or a scan reads."""
    if isinstance(command, bytes):
        return command, command + b"\0"
    low, high, _limit, _flags = command
    return low, high


def _answer_bytes_max(request: ReadRequest) -> int:
    return min(request.answer_bytes_max, ANSWER_BYTES_MAX) or ANSWER_BYTES_MAX


def _run_commands(view: RegionView, reader: MvccReader, request: ReadRequest, lifetimes: Lifetimes) -> _Slices:
    """Return the packed results of a request that has a scan. It yields whenever `run_scan` does."""
    ts = request.read_ts or TS_MAX
    resumes = request.stream is not None and request.stream.resumes_scans
    results: list[PackedResult] = []
    for command in request.reads:
        if isinstance(command, bytes):
            results.append(reader.get_many([command], ts, passing=request.passing, lifetimes=lifetimes)[0])
        else:
            slices = run_scan(view, reader, command, ts, request.passing, lifetimes, client_resumes=resumes)
            result = yield from slices
            _start, _end, _limit, flags = command
            results += answer_question(request.commands, command, result) if flags & ASKS else [result]
            if wants_versions((command,)):  # The answer carries the version token of the scan's start key.
                start_key, _ = _range_of(command)
                request.commit_ts = present_token(view, start_key, lifetimes.now_ms, ts)
    return pack_results(results)
