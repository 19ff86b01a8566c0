"""Measures where operations spend their time on this store, during a profile.

A request passes the points below. Each point reads two clocks, and a [stage] is the time between two points:

    put    submit  [queue]  log  [log and sync]  logged  [followers]  apply  [apply]  applied  [answer]  replied
    get    submit  [queue]  ask  [followers]  confirmed  [apply]  read  [answer]  replied

The stages of an operation add up to the time from `submit` to `replied`. Everything runs on the store's thread.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial

from nokv._ext.cluster.command import batch_proposal_id, is_part
from nokv.cluster.multiraft.raftlog import SaveItem
from nokv.cluster.raft import Entry, EntryKind, ReadState
from nokv.cluster.raftstore.hosting.router import Router
from nokv.cluster.raftstore.replica.writes import WriteQueue
from nokv.cluster.raftstore.request import KvRequest, ReadRequest, Reply, StepRequest, Tracer, WriteRequest
from nokv.env.stopwatch import Instant, Passed, now
from nokv.errors import Busy, NoKVError

STAGES = {
    "put": ("queue", "log and sync", "followers", "apply", "answer"),
    "get": ("queue", "followers", "apply", "answer"),
}


class StageClock(Tracer):
    """The tracer that adds up the stages of one store's operations between `start` and `stop`."""

    def __init__(self, router: Router, tracers: list[Tracer], clock: Callable[[], Instant] = now) -> None:
        self._router = router
        self._tracers = tracers
        self._clock = clock
        self._reset()

    def _reset(self) -> None:
        self._totals = {(operation, name): Passed() for operation, names in STAGES.items() for name in names}
        self._logged: dict[KvRequest, tuple[Instant, Instant]] = {}  # the start and the end of the save of each put
        self._asked: dict[bytes, Instant] = {}  # by the context of the ReadIndex
        never: Instant = (0, 0)
        self._saving = never  # the start of the running save
        self._began = never  # the start of the running apply
        self._applied = (never, never)  # the start and the end of the last apply
        self._confirmed = (never, never)  # when the last confirmed ReadIndex round was asked for, and confirmed

    def start(self) -> None:
        """Begin a measurement. Raises Busy if one is running."""
        if self in self._tracers:
            raise Busy("another client is profiling this store")
        self._reset()
        self._tracers.append(self)

    def stop(self) -> dict[tuple[str, str], Passed]:
        """End the measurement, and return its times by operation and stage. Later calls return the same result."""
        if self in self._tracers:
            self._tracers.remove(self)
        return self._totals

    # -- the points ---------------------------------------------------------------------------------------------------
    def submitted(self, region_id: int, reply: Reply) -> Reply:
        return partial(self._reply, reply, self._clock())

    def read_index_asked(self, region_id: int, context: bytes) -> None:
        self._asked[context] = self._clock()

    def read_index_confirmed(self, region_id: int, states: Sequence[ReadState]) -> None:
        confirmed = self._clock()
        for state in states:
            self._confirmed = self._asked.pop(state.context, confirmed), confirmed

    def saving(self) -> None:
        self._saving = self._clock()

    def saved(self, items: Sequence[SaveItem]) -> None:
        logged = self._saving, self._clock()
        for group_id, _, entries, _ in items:
            peer = self._router.find(group_id)
            if peer is not None and peer.is_leader:
                self._logged |= dict.fromkeys(_puts_in(entries, peer.requests.writes), logged)

    def applying(self) -> None:
        self._began = self._clock()

    def applied(self) -> None:
        self._applied = self._began, self._clock()

    def _reply(
        self,
        inner: Reply,
        began: Instant,
        request: KvRequest,
        error: NoKVError | None,
        results: bytes,
        commit_ts: int,
    ) -> None:
        """Answer a request and count it. A write is answered right after its apply, a read after its confirmation."""
        ready = self._clock()
        inner(request, error, results, commit_ts)
        logged = self._logged.pop(request, None)
        if error is not None or self not in self._tracers:
            return
        if isinstance(request, WriteRequest) and logged is not None:
            self._add("put", request.count, began, *logged, *self._applied, self._clock())
        elif isinstance(request, ReadRequest) and request.all_gets:
            asked, confirmed = self._confirmed
            if asked >= began:  # An earlier round cannot have confirmed this read.
                self._add("get", len(request.reads), began, asked, confirmed, ready, self._clock())

    def _add(self, operation: str, count: int, *instants: Instant) -> None:
        """Count `count` operations that have passed the points of their stages at these `instants`."""
        for name, begin, end in zip(STAGES[operation], instants, instants[1:], strict=False):
            self._totals[operation, name].add(count, begin, end)


def _puts_in(entries: list[Entry], writes: WriteQueue) -> Iterator[WriteRequest]:
    """Yield the plain writes that wait for these entries. A write that is cut into parts has no single save."""
    for entry in entries:
        if entry.kind is EntryKind.NORMAL and entry.data and not is_part(entry.data):
            for request in writes.proposed_in(batch_proposal_id(entry.data)):
                if not isinstance(request, StepRequest):
                    yield request
