"""A client's request while it is inside a store, the bookkeeping of its answer, and the observers of both.

A request holds the commands of one message for one region. Each kind has a type with the fields that its path needs:

    ReadRequest     gets and scans                          replica/reads.py, kv/checked_reads.py
    WatchRequest    the changes of a range                  watch/watchers.py
    WriteRequest    puts and deletes, or *plain* writes     replica/writes.py
    StepRequest     one or several steps of transactions    replica/step_queue.py

A *step* is a command of a transaction, such as a prewrite or a commit. A write may wait in many places, so it records
its place in a `WriteState`.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import ClassVar, Protocol

from nokv._ext.cluster.protowire import RegionCommands
from nokv._ext.cluster.transaction import written_keys
from nokv.cluster.multiraft.raftlog import SaveItem
from nokv.cluster.mvcc.guards import Guard
from nokv.cluster.mvcc.requests import Step
from nokv.cluster.raft import ReadState
from nokv.errors import DeadlineExceeded, NoKVError
from nokv.rpc.region import Region

Scan = tuple[bytes, bytes, int, int]
"""A scan command: (start, end, limit, flags)."""
ReadCommand = bytes | Scan
Reply = Callable[["KvRequest", NoKVError | None, bytes, int], None]
"""A callback `reply(request, error, results, commit_ts)` that receives the answer to a request."""


def commands_for(region: Region, store_id: int, commands: bytes) -> RegionCommands:
    """Return the message that a client with a current route would send to this store."""
    return RegionCommands(commands, region.region_id, store_id, region.epoch.conf_version, region.epoch.version)


class ReplyStream(Protocol):
    """The destination of the answers to one client."""

    client: str
    """The name of the client, for diagnostics."""
    resumes_scans: bool
    """True if the client takes a key to continue from as the result of a scan. Callers of TxnKv do not."""
    queues_writes: bool
    """True if the client queues a write that a claim has refused, instead of repeating it."""
    unsent_bytes: int
    """The size of the unsent answers. A reader adds the answers that it holds back, and subtracts them to reply."""
    watching: int
    """The number of unanswered requests that wait for a change. They do not keep the store from reading others."""

    @property
    def full(self) -> bool:
        """True if no further read may run before the client has taken some answers."""
        ...

    def hold(self, request: KvRequest, resume: Callable[[], None]) -> None:
        """Call `resume` when there is room again."""
        ...

    def has_given_up(self, request: KvRequest) -> bool:
        """Return True if the client has cancelled the request, or its connection has ended."""
        ...


class WriteState(Enum):
    """The place where a write waits, in the order in which it passes them. `nokv execution` shows the values.

    The code that moves a write also sets its state, and `RequestQueue.check` tests that the two agree. A write that is
    refused before it is proposed keeps its last state.
    """

    ADMISSION = "admission"
    """The store is checking the write, which does not wait."""
    BACKLOG = "backlog"
    """The store has too many other writes under way (kv/backlog.py)."""
    CLEANUP = "cleanup"
    """A committed transaction still locks one of the keys, and the store is removing that lock (locks/cleanup.py)."""
    DIVIDED = "divided"
    """The request has become one for each of its regions, and those have the real states (kv/spanning_steps.py)."""
    TIMESTAMP = "timestamp"
    """The write waits for a call to the coordinator (replica/timestamp_gate.py)."""
    QUEUED = "queued"
    """The write waits for the next flush of its region that may propose entries."""
    EARLIER_WRITE = "earlier-write"
    """An earlier write of one of the keys is not applied yet (replica/step_queue.py)."""
    LOCK = "lock"
    """The write waits until a transaction releases one of the keys."""
    DISK = "disk"
    """Another thread reads the keys of this step from the disk (key_loads.py)."""
    PROPOSED = "proposed"
    """The write is in the Raft log and not applied. It may take effect even if it was answered with an error."""
    READ_INDEX = "read-index"
    """The write has changed nothing. Its answer waits until a quorum has confirmed the leader (replica/reads.py)."""
    ENDED = "ended"
    """The entry of the write has been applied, or never will be."""


_PROPOSED = WriteState.PROPOSED  # A module global is faster to look up than an enum member.


@dataclass(slots=True, eq=False)
class KvRequest:
    """The fields that all kinds of request share. `reply` is called exactly once."""

    # The compiled meter (nokv/_ext/rpc/metering.pyx) cannot import these classes, and tells them apart by two flags.
    write: ClassVar[bool] = False
    watches: ClassVar[bool] = False
    # Every answer carries these two numbers. `ReadRequest` makes the first a field, and `WriteRequest` the second.
    resume_ts = 0
    waited_ms = 0

    request_id: int
    commands: bytes
    reply: Reply
    deadline_ns: int
    region_id: int = 0
    """The region that the client has named, or the first of several."""
    range_version: int = 0
    """The version of the region's range against which the keys were checked."""
    stream: ReplyStream | None = None
    """The client that receives the answer. It is None for a request of the store itself."""
    answer_bytes_max: int = 0
    """Approximate size of a partial answer. 0 leaves it to the store."""
    answered: bool = field(default=False, init=False)
    results: bytes = field(default=b"", init=False)
    """An answer that is known already. It is sent once its entry is applied or a quorum has confirmed the leader."""
    commit_ts: int = field(default=0, init=False)
    """The timestamp at which a write commits. The answer to a read of a version carries the version token here."""


@dataclass(slots=True, eq=False)
class ReadRequest(KvRequest):
    """Gets and scans that read one state of a region."""

    read_ts: int = 0
    """The timestamp at which to read, or 0 for the newest data."""
    reads: Sequence[ReadCommand] = ()
    all_gets: bool = True
    passing: Sequence[int] = ()
    """The start_ts of each transaction whose locks do not block this read."""
    behind: Sequence[WriteRequest] = ()
    """The writes that must be applied, or certain never to be applied, before this read runs."""
    missed: bool = False
    """True once it has met data that was not in memory. Its next attempt may wait for the disk, so it always ends."""
    resume_ts: int = 0
    """If the answer is partial, the timestamp at which the client must read the rest."""


@dataclass(slots=True, eq=False)
class WatchRequest(ReadRequest):
    """A single scan that asks for the changes of its range up to `read_ts`, or for the next ones if that is 0.

    It is admitted like a read, but then waits with the store's watchers instead of in the queue of its region.
    """

    watches: ClassVar[bool] = True


@dataclass(slots=True, eq=False)
class WriteRequest(KvRequest):
    """Puts and deletes that commit together, outside a transaction. `StepRequest` is the other kind of write."""

    write: ClassVar[bool] = True

    seen_ts: int = 0
    """The newest timestamp that the client has seen. The write commits above it."""
    count: int = 0
    """The number of plain writes, or of the members of a `StepGroup`. Any other step has no members, so it has 0."""
    state: WriteState = WriteState.ADMISSION
    arrival: int = 0
    """The position of this write in the region's order of arrival."""
    ticket: int = 0
    """The number of the timestamp gate's call that this write waits for."""
    lock_ts: int = 0
    """The start_ts of the lock that this write has last met."""
    lock_until_ns: int = 0
    """The time at which this write stops waiting for that lock."""
    waited_ms: int = 0
    """The time that this write has spent in the store's backlog."""
    keys: set[bytes] | None = None
    """The cached result of `touched_keys`."""

    @property
    def is_dated(self) -> bool:
        """True if the leader chooses the commit timestamp."""
        return True

    @property
    def is_settled(self) -> bool:
        """True if this write has been applied or never will be."""
        return self.answered and self.state is not _PROPOSED

    def touched_keys(self) -> set[bytes]:
        """Return the keys on which this write must be ordered with other requests."""
        if self.keys is None:
            self.keys = written_keys(self.commands)
        return self.keys

    def dated_keys(self) -> Iterable[bytes]:
        """Return the keys that this dated write may give another value. A step that only commits a lock has none."""
        return self.touched_keys()


@dataclass(slots=True, eq=False, kw_only=True)
class StepRequest(WriteRequest):
    """A step of a transaction, or a `StepGroup` with the steps of several."""

    step: Step
    guard: Guard | None = field(default=None, init=False)
    """If set, it runs immediately before the step, and may refuse it."""
    missed: bool = field(default=False, init=False)
    """True once it has met data that was not in memory. Its next attempt may wait for the disk, so it always ends."""

    @property
    def is_dated(self) -> bool:
        return self.step.is_dated

    def touched_keys(self) -> set[bytes]:
        if self.keys is None:
            self.keys = set(self.step.keys)
        return self.keys

    def dated_keys(self) -> Iterable[bytes]:
        return (key for part in self.step.parts if part.is_dated for key in part.keys)


class Replies:
    """Sends the answers of one region and counts the requests that still need one."""

    __slots__ = ("outstanding",)

    def __init__(self) -> None:
        self.outstanding = 0

    def send(self, request: KvRequest, error: NoKVError | None, results: bytes = b"", commit_ts: int = 0) -> None:
        self.outstanding -= 1
        request.answered = True
        request.reply(request, error, results, commit_ts)

    def refuse(self, requests: Sequence[KvRequest], error: NoKVError) -> None:
        """Answer these requests with `error`, except those that have their answer already."""
        for request in requests:
            if not request.answered:
                self.send(request, error)

    def expire[RequestT: KvRequest](self, waiting: list[RequestT], now_ns: int, before: str) -> list[RequestT]:
        """Refuse the requests whose deadline has passed, and return the others."""
        if not waiting:
            return waiting
        late = [request for request in waiting if request.deadline_ns <= now_ns]
        if not late:
            return waiting
        self.refuse(late, DeadlineExceeded(f"the deadline passed before {before}"))
        return [request for request in waiting if request.deadline_ns > now_ns]


class Tracer:
    """An observer of requests, for profiling and `explain`. A subclass overrides the events that it needs.

    A store calls the tracers in `Runtime.tracers` on its own thread. A tracer must not raise, and must not change that
    list from within an event. While the list is empty, each point costs one empty loop."""

    def submitted(self, region_id: int, reply: Reply) -> Reply:
        """A request has arrived. Return the function that is to receive its answer."""
        return reply

    def read_index_asked(self, region_id: int, context: bytes) -> None:
        """A ReadIndex round begins for the reads that are queued."""

    def read_index_confirmed(self, region_id: int, states: Sequence[ReadState]) -> None:
        """A quorum has confirmed these rounds. Their reads have not run yet."""

    def saving(self) -> None:
        """The Raft log is about to be written."""

    def saved(self, items: Sequence[SaveItem]) -> None:
        """These items are in the Raft log, and synced if they need to be."""

    def applying(self) -> None:
        """Committed entries of one region are about to be applied."""

    def applied(self) -> None:
        """The entries have been applied. Their requests have not been answered yet."""
