"""A client's request while it is inside a store, the bookkeeping of its answer, and the observers of both."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from nokv._ext.cluster.protowire import RegionCommands
from nokv._ext.cluster.transaction import written_keys
from nokv.errors import DeadlineExceeded, NoKVError
from nokv.multiraft.raftlog import SaveItem
from nokv.mvcc.guards import Guard
from nokv.mvcc.requests import Step
from nokv.raft import ReadState
from nokv.region import Region

__all__ = ["KvRequest", "ReadCommand", "Replies", "Reply", "ReplyStream", "Scan", "Tracer", "commands_for"]

Scan = tuple[bytes, bytes, int, int]
"""A scan command: (start, end, limit, flags)."""
ReadCommand = bytes | Scan
Reply = Callable[["KvRequest", NoKVError | None, bytes, int], None]


def commands_for(region: Region, store_id: int, commands: bytes) -> RegionCommands:
    """Return the message that a client with a current route would send to this store."""
    return RegionCommands(commands, region.region_id, store_id, region.epoch.conf_version, region.epoch.version)


class ReplyStream(Protocol):
    """The destination of the answers to one client."""

    client: str
    """The name of the client, for diagnostics."""
    resumes_scans: bool
    """True if the client takes a key to continue from as the result of a scan, as it does since release 0.8.0."""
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


@dataclass(slots=True, eq=False)
class KvRequest:
    """One group of commands. `reply(request, error, results, commit_ts)` is called exactly once."""

    request_id: int
    write: bool
    commands: bytes
    reply: Reply
    deadline_ns: int
    read_ts: int = 0
    """For a read, its timestamp, or 0 for the newest data. For a write, the newest timestamp the client has seen."""
    answer_bytes_max: int = 0
    """Approximate size of a partial answer. 0 means an older client, which wants everything in one message."""
    stream: ReplyStream | None = None
    go_on_ts: int = 0
    """If the answer is partial, the timestamp at which the client must read the rest."""
    count: int = 0
    """The number of plain writes, or of the steps in a group."""
    reads: Sequence[ReadCommand] = ()
    all_gets: bool = True
    commit_ts: int = 0
    answered: bool = False
    passing: Sequence[int] = ()
    """The transactions whose locks do not block this read."""
    step: Step | None = None
    """Set if the request is a step of a transaction."""
    guard: Guard | None = None
    """If set, it runs immediately before the step, and may refuse it."""
    keys: set[bytes] | None = None
    """The cached result of `touched_keys`."""
    results: bytes = b""
    """An answer that is known already. It is sent once its entry is applied or a quorum has confirmed the leader."""
    range_version: int = 0
    """The version of the region's range against which the keys were checked."""
    arrival: int = 0
    """The position of this write in the region's order of arrival."""
    ticket: int = 0
    """The number of the timestamp gate's call that this write waits for."""
    in_log: bool = False
    """True while the write is proposed and not applied. It may take effect then even if it was answered."""
    behind: Sequence[KvRequest] = ()
    """The writes that must be settled before this read runs."""
    lock_wait: tuple[int, int] = (0, 0)
    """The start_ts of the lock that this write last met, and until when it waits for that lock."""
    missed: bool = False
    """True once it has met data that was not in memory. Its next attempt may wait for the disk, so it always ends."""
    loading: bool = False
    """True while another thread reads the keys of this step from the disk."""
    watches: bool = False
    """True if the one command in `reads` asks for the changes of its range."""
    waited_ms: int = 0
    """The time that a write has spent in the store's backlog."""

    @property
    def is_dated(self) -> bool:
        """True for a write whose commit timestamp the leader chooses."""
        return self.step is None or self.step.is_dated

    @property
    def is_settled(self) -> bool:
        """True if this write has been applied or never will be."""
        return self.answered and not self.in_log

    def touched_keys(self) -> set[bytes]:
        """Return the keys of a write."""
        if self.keys is None:
            self.keys = written_keys(self.commands) if self.step is None else set(self.step.keys)
        return self.keys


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
        for request in requests:
            if not request.answered:
                self.send(request, error)

    def expire(self, waiting: list[KvRequest], now_ns: int, before: str) -> list[KvRequest]:
        """Refuse the requests whose deadline has passed, and return the others."""
        if not waiting or not (late := [request for request in waiting if request.deadline_ns <= now_ns]):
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
