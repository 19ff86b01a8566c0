"""The requests of one region, and the order between its reads (reads.py) and its writes (writes.py).

A Raft entry or a ReadIndex round costs nearly as much for one request as for a hundred. So requests are only queued
when they arrive, and one `flush` hands all of them to Raft at the end of the event-loop iteration:

    requests of one event-loop iteration -> one entry for the writes, one ReadIndex round for the reads
    committed entries                    -> the answers
    leadership lost                      -> proposed writes wait a moment for the next leader to commit them, and are
                                            Indeterminate if it does not; everything else is NotLeader

In etcd, ReadIndex alone makes a read correct, because a write gets its revision when it is applied. Here a write gets
its commit timestamp before it is proposed, and is invisible until it is applied. A read could pass it in that gap, and
a later read at the same timestamp would see more. Two invariants close the gap:

1. A write that is proposed after a read commits above the timestamp of that read. The leader remembers the newest
   one, as CockroachDB does in its timestamp cache and TiKV in its `max_ts`.
2. A read runs only when every write in flight that may be ordered before it is *settled*: applied, or certain never to
   be. `_order_behind_writes` finds these writes.

The *region's time* is its largest applied timestamp. Where a read or a watcher needs a later one, the leader proposes
an entry without writes that advances it. A region is *frozen* while it waits to be merged, and then refuses requests.

A follower answers only reads whose client allows it. It does not know the writes in flight, so its leader delays the
answer to the ReadIndex request instead (`defer`). docs/internals/transactions.md has the whole argument.

Every request is answered exactly once. Until then it is in at most one queue, and the state of a write names that
queue. `check` tests this. Everything runs on the store's thread.
"""

from collections.abc import Callable, Sequence

from nokv.cluster.multiraft.host import MultiRaftHost
from nokv.cluster.raftstore.data.scans import wants_versions
from nokv.cluster.raftstore.replica.applier import Applied, Applier
from nokv.cluster.raftstore.replica.reads import ReadQueue, RoundRequest
from nokv.cluster.raftstore.replica.timestamps import HeardTimestamps
from nokv.cluster.raftstore.replica.writes import WriteQueue
from nokv.cluster.raftstore.request import ReadRequest, Replies, WriteRequest
from nokv.cluster.raftstore.runtime import Runtime
from nokv.errors import Busy, NoKVError

FOLLOWER_WAIT_NS = 500_000_000
"""A follower that has not heard from its leader, or not caught up, within this time refuses the read."""
DEFERRED_MAX = 1024
"""Maximum number of deferred ReadIndex requests from followers.

At this bound the oldest one is dropped, and its reads go to the leader.
"""


class RequestQueue:
    """The pending reads and writes of one region.

    `not_leader()` returns the error that names the current leader. `wake()` asks for a call of `flush`.
    """

    def __init__(
        self,
        applier: Applier,
        runtime: Runtime,
        timestamps: HeardTimestamps,
        host: MultiRaftHost,
        not_leader: Callable[[], NoKVError],
        wake: Callable[[], None],
    ) -> None:
        self.reads_taken = 0
        self.writes_taken = 0
        self.note: Callable[[ReadRequest | WriteRequest], None] | None = None
        """If set, it is called with every request. The splitter samples keys in this way."""
        self._replies = Replies()
        self.reads = ReadQueue(applier, runtime, timestamps, host, self._replies, not_leader)
        self.writes = WriteQueue(applier, runtime, timestamps, host, self._replies, wake)
        self._region_id = applier.region_id
        self._now_ns = runtime.now_ns
        self._applier = applier
        self._not_leader = not_leader
        self._is_frozen = False
        self._time_passes = False  # True if the next flush must propose an entry that advances the region's time
        self._uncounted: list[ReadRequest] = []  # reads of versions that wait until the region counts versions
        # For each deferred ReadIndex request of a follower: the writes that it waits for, and its continuation.
        self._deferred: list[tuple[list[WriteRequest], Callable[[], None]]] = []

    @property
    def outstanding(self) -> int:
        """The number of requests that wait for their answer."""
        return self._replies.outstanding

    def waiting_writes(self) -> list[WriteRequest]:
        """Return the writes that wait for their answer."""
        requests = [*self.writes.requests(), *self.reads.requests()]
        return [request for request in requests if isinstance(request, WriteRequest) and not request.answered]

    def check(self) -> None:
        """Test the invariants of the queues. The simulators call this after every step."""
        if not (self.outstanding or self.writes.has_requests or self.reads.queued):
            return  # Most replicas are idle at most steps.
        self.writes.check()
        self.reads.check()
        requests = [*self.writes.requests(), *self.reads.requests(), *self._uncounted]
        assert len(set(requests)) == len(requests), "a request is in two queues"
        # A read that waits for the disk, or that scans over several iterations, is outstanding but in no queue.
        assert sum(not request.answered for request in requests) <= self.outstanding
        assert len(self._deferred) <= DEFERRED_MAX

    # -- from the queue into Raft -------------------------------------------------------------------------------------
    def submit(self, request: ReadRequest | WriteRequest) -> None:
        """Queue a validated request for the next flush. Raise Busy if the region waits to be merged."""
        if self._is_frozen:
            raise self._frozen_error()
        self._replies.outstanding += 1
        if isinstance(request, WriteRequest):
            self.writes_taken += request.count or 1  # a step of a transaction counts as one
            self.writes.submit(request)
        else:
            self.reads_taken += len(request.reads)
            if not request.all_gets and not self._applier.counts_versions and wants_versions(request.reads):
                self._uncounted.append(request)
            else:
                self.reads.queued.append(request)
        if self.note is not None:
            self.note(request)

    def _frozen_error(self) -> Busy:
        return Busy(f"region {self._region_id} is about to become a part of its neighbour")

    @property
    def wants_flush(self) -> bool:
        """True if a flush may find something to do."""
        reads = self.reads
        if reads.queued or self._uncounted or self._deferred or reads.doubtful or self._time_passes:
            return True
        return self.writes.has_work

    def flush(self) -> None:
        """Hand all waiting requests to Raft. Only a leader that has applied an entry of its own term may call this."""
        reads, writes = self.reads, self.writes
        if not reads.leads:
            reads.leads = True
            writes.end_former_terms()

        # 1. Make sure that the writes of this flush commit above every timestamp that a read has named.
        #    `floor_reads` must also wait for an entry that advances the region's time to `floor` (reads.py).
        #    `doubtful` reads have met a value that may have expired, which only such an entry can decide.
        floor, floor_reads = reads.take_floor_reads() if reads.queued or reads.doubtful else (0, [])
        if floor > writes.newest_ts or reads.newest_read_ts > writes.newest_ts:
            writes.newest_ts = max(reads.newest_read_ts, floor)

        # 2. Note which of the writes in flight each read must wait for.
        new_reads, reads.queued = reads.queued, []
        if (new_reads or floor_reads or self._uncounted) and writes.has_requests:
            self._order_behind_writes(new_reads + floor_reads + self._uncounted)

        # 3. Propose the writes, and the entries that reads wait for.
        asking: Sequence[RoundRequest] = new_reads
        if writes.accepts_entries:
            if self._time_passes:
                self._time_passes = False
                writes.pass_time()
            if self._uncounted:
                uncounted, self._uncounted = self._uncounted, []
                writes.count_versions(uncounted)
            if floor_reads or writes.has_work:
                unchanged = writes.propose(floor, floor_reads)
                if unchanged:
                    asking = [*new_reads, *unchanged]
        else:
            reads.queued = floor_reads  # they wait until the log takes entries again
            writes.propose_parts()

        # 4. Have the leadership confirmed, for the reads and for the writes that have changed nothing.
        if asking:
            reads.ask_index(asking)
        if self._deferred:
            self._resume_deferred()

    def _order_behind_writes(self, reads: list[ReadRequest]) -> None:
        """Note for each read which writes it must wait for.

        A read at a timestamp waits for the entries that commit at or below it. Writes that are not proposed yet will
        commit above it. A read of the newest data waits for every earlier write of its keys, because such a write may
        be dated before a snapshot that was taken before the read.
        """
        # A read is left out if an earlier flush has ordered it, or if it only needs the leader to be confirmed.
        newest = [read for read in reads if not (read.read_ts or read.behind or read.results)]
        may_have_timestamps = len(newest) < len(reads)
        if may_have_timestamps and (in_log := self.writes.in_log()):
            for read in reads:
                if read.read_ts:
                    read.behind = [write for write in in_log if 0 < write.commit_ts <= read.read_ts]
        if newest and (unsettled := self.writes.unsettled()):
            written = set().union(*[write.touched_keys() for write in unsettled])
            for read in newest:
                if _overlaps(read, written):
                    read.behind = [write for write in unsettled if _overlaps(read, write.touched_keys())]

    def unsettled_keys(self) -> set[bytes] | None:
        """Return the keys whose newest value may depend on a write in flight, or None if that holds for all."""
        if self.writes.held or self._applier.frozen is not None:
            return None
        keys: set[bytes] = set()
        for write in self.writes.unsettled():
            keys.update(write.dated_keys())
        return keys

    def defer(self, resume: Callable[[], None]) -> bool:
        """Arrange to call `resume` when the writes in flight are settled. Return False if there are none.

        A follower's ReadIndex request names neither keys nor a timestamp, so it waits for all of these writes.
        """
        unsettled = self.writes.unsettled()
        if unsettled:
            self._deferred.append((unsettled, resume))
            del self._deferred[:-DEFERRED_MAX]
        return bool(unsettled)

    def _resume_deferred(self) -> None:
        deferred, self._deferred = self._deferred, []
        for writes, resume in deferred:
            if all(write.is_settled for write in writes):
                resume()
            else:
                self._deferred.append((writes, resume))

    def flush_follower(self, *, asks: bool) -> None:
        """Send one ReadIndex request to the leader for the waiting reads if `asks` is true, and refuse all else."""
        self.reads.leads = False
        reads: list[ReadRequest] = []
        if asks:
            reads, self.reads.queued = self.reads.queued, []
            until_ns = self._now_ns() + FOLLOWER_WAIT_NS
            for request in reads:
                request.deadline_ns = min(request.deadline_ns, until_ns)
        self.refuse_queued()
        self.reads.ask_index(reads)

    def pass_time(self, at_least_ts: int = 0) -> None:
        """Make the next flush advance the time of the region, for values that have expired or for a watcher."""
        self.reads.newest_read_ts = max(self.reads.newest_read_ts, at_least_ts)
        self._time_passes = not self._is_frozen

    def freeze(self, frozen: bool) -> None:
        """Refuse every request while the region waits to be merged."""
        if frozen == self._is_frozen:
            return
        self._is_frozen = frozen
        if frozen:
            self.refuse_queued(self._frozen_error())

    # -- results from Raft --------------------------------------------------------------------------------------------
    def applied(self, done: Applied) -> None:
        """Answer the writes of these batches, and the reads that waited for them."""
        reads = self.writes.applied(done)
        if reads:
            self.reads.run(reads)

    def snapshot_installed(self) -> None:
        """Catch up with the apply state that a snapshot has brought. It may include the index that reads wait for."""
        self.applied(Applied())
        self.reads.run_confirmed()

    def dropped(self, payloads: list[bytes], *, leads: bool) -> None:
        """Refuse the requests of entries that Raft did not take. Nothing happened, so the clients may try again."""
        why = f"region {self._region_id} takes no proposals now: too many, or its leadership moves"
        for payload in payloads:
            self.writes.dropped(payload, Busy(why) if leads else self._not_leader())

    def refuse_queued(self, refusal: NoKVError | None = None) -> None:
        """Refuse every request that has not been handed to Raft yet, with NotLeader unless `refusal` is given."""
        queued = [*self.writes.take_queued(), *self.reads.take_queued(), *self._uncounted]
        self._uncounted = []
        self._time_passes = False
        if queued:
            self._replies.refuse(queued, refusal or self._not_leader())

    def fail(self, why: str, *, stays: bool = False) -> None:
        """Fail all requests, because the replica is removed or, if it `stays`, has lost the leadership."""
        self.reads.leads = False
        self._deferred.clear()
        self.refuse_queued()
        self.reads.refuse_all()
        self.writes.abandon(why, self._not_leader(), stays=stays)

    def close(self, why: str) -> None:
        """Stop permanently. Reads that wait for a slow client are refused when they resume."""
        self.reads.closed = True
        self.fail(why)

    def expire(self, now_ns: int) -> None:
        """Answer the requests whose deadline has passed."""
        self._uncounted = self._replies.expire(self._uncounted, now_ns, "anything was proposed")
        self.writes.expire(now_ns, leads=self.reads.leads)
        self.reads.expire(now_ns)


def _overlaps(read: ReadRequest, keys: set[bytes]) -> bool:
    """Return True if one of the read's gets or scans covers one of `keys`."""
    if read.all_gets:
        return not keys.isdisjoint(read.reads)
    for command in read.reads:
        if isinstance(command, bytes):
            if command in keys:
                return True
        else:
            low, high, _, _ = command
            if any(low <= key and (not high or key < high) for key in keys):
                return True
    return False
