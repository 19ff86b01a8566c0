"""Runs one get on this store, and reports the time of each stage.

    submit  [read index]  confirmed  [apply]  ready  [memtable, level, block]  resumed  [read]  replied

The get takes the same path as any other. A tracer sees its ReadIndex round. Its reply stream holds it back when it is
ready, as the stream of a slow client does, and the key is looked up stage by stage. Everything runs on the store's
thread.
"""

import asyncio
from collections.abc import Callable, Sequence
from time import perf_counter_ns

from nokv._ext.cluster.command import pack_gets, unpack_results
from nokv._ext.cluster.mvcc import decode_write, encode_key, versioned_key
from nokv.cluster.mvcc import FAMILY_DEFAULT, FAMILY_PLAIN, FAMILY_WRITE, TS_MAX
from nokv.cluster.raft import ReadState
from nokv.cluster.raftstore.hosting.router import Router
from nokv.cluster.raftstore.kv.admission import Admission
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.cluster.raftstore.request import KvRequest, Tracer, commands_for
from nokv.engine.tools.explain import ExplainedStep, Lookup
from nokv.errors import NoKVError
from nokv.pb import admin_pb2

PUT = 1  # the kind of an entry, and of a commit record
DEADLINE_MS = 5000


async def explain_get(
    router: Router, admission: Admission, tracers: list[Tracer], region_id: int, key: bytes
) -> admin_pb2.ExplainGetResponse:
    """Get `key` and return the stages of that get. Raises the errors of a get."""
    peer = router.hosted(region_id)
    get = _Get(peer, key)
    tracers.append(get)
    try:
        group = commands_for(peer.region, router.store_id, pack_gets([key]))
        group.deadline_ms = DEADLINE_MS
        admission.submit(group, get.reply, get)
        await get.answered.wait()
    finally:
        tracers.remove(get)
    if get.error is not None:
        raise get.error
    answer = admin_pb2.ExplainGetResponse(found=get.value is not None, value_bytes=len(get.value or b""))
    for step in get.steps:
        answer.steps.add(**step._asdict())
    answer.elapsed_ns = perf_counter_ns() - get.began_ns
    return answer


class _Get(Tracer):
    """The state of one explained get. It is also the `ReplyStream` of its request."""

    def __init__(self, peer: StorePeer, key: bytes) -> None:
        self.full = True  # This makes the replica call `hold` when the get is ready to run.
        self.unsent_bytes = 0
        self.watching = 0
        self.client = ""
        self.resumes_scans = False
        self.queues_writes = False
        self.steps: list[ExplainedStep] = []
        self.value: bytes | None = None
        self.error: NoKVError | None = None
        self.answered = asyncio.Event()
        self._peer, self._key = peer, key
        self._round: bytes | None = None  # the context of the first ReadIndex round after the submit
        self._behind = 0  # the number of entries that were not applied yet when that round was confirmed
        self.began_ns = self._last_ns = perf_counter_ns()

    def _stage(self, name: str, detail: str) -> None:
        """Record a stage that has lasted from the end of the previous one until now."""
        before, self._last_ns = self._last_ns, perf_counter_ns()
        self.steps.append(ExplainedStep(name, self._last_ns - before, detail))

    def read_index_asked(self, region_id: int, context: bytes) -> None:
        if self._round is None and region_id == self._peer.region_id:
            self._round = context

    def read_index_confirmed(self, region_id: int, states: Sequence[ReadState]) -> None:
        for state in states:
            if state.context == self._round and not self.steps:
                self._behind = max(state.index - self._peer.applied.index, 0)
                self._stage("read index", f"it still leads, at entry {state.index:,}")

    def has_given_up(self, request: KvRequest) -> bool:
        return False

    def hold(self, request: KvRequest, resume: Callable[[], None]) -> None:
        """Look the key up stage by stage, now that the get is ready to run, and then let it run."""
        self.full = False
        self._stage("apply", f"waited for {self._behind:,} more of the log" if self._behind else "nothing to wait for")
        try:
            self.steps += self._look_up()
        except NoKVError as error:  # report damage to the caller without stopping the store
            self.error = error
        self._last_ns = perf_counter_ns()
        resume()

    def _look_up(self) -> list[ExplainedStep]:
        """Return the stages in which the engine finds the key's newest commit record, and a separate value."""
        lookup = Lookup(self._peer.applier.db)
        newest = lookup.first_with_prefix(FAMILY_WRITE, encode_key(self._key), "cluster's writes")
        if newest is None or not self._peer.applier.reader.rewritten(self._key, TS_MAX):
            # The cluster has not written the key, so it may be in the data from before the directory's promotion.
            lookup.key(FAMILY_PLAIN, self._key, "promoted data")
            return lookup.steps
        _, entry_kind, record = newest
        if entry_kind == PUT:
            kind, start_ts, short_value = decode_write(record)
            if kind == PUT and short_value is None:
                lookup.key(FAMILY_DEFAULT, versioned_key(self._key, start_ts), "long values")
        return lookup.steps

    def reply(self, _request: KvRequest, error: NoKVError | None, results: bytes, _commit_ts: int) -> None:
        self._stage("read", "the get itself, after these steps")
        result = self.error or error or unpack_results(results)[0]  # The request has a single get.
        self.error = result if isinstance(result, NoKVError) else None
        self.value = result if isinstance(result, bytes) else None
        self.answered.set()
