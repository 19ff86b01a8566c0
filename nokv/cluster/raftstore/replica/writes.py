"""The writes of one region on its leader: their timestamps, their Raft entries, and their answers.

    wait for a timestamp (timestamp_gate.py) -> wait for steps on the same keys (step_queue.py) -> proposed -> applied

A write commits just above the largest of three timestamps: the newest one that was committed or read in the region,
the newest one from the coordinator, and the newest one that its client has seen. The plain writes of one flush share
an entry. Each entry carries a proposal id, by which the leader finds its requests again when it is applied.

A *flush* is the point at which a region hands its queued requests to Raft, and a *step* is a command of a transaction.
A *ticket* is the number of a call to the coordinator, and is served once `gate.answered` has reached it.

While no coordinator answers, writes go on with timestamps that the leader cannot compare with those of clients. It
records the *span* of these *undated* writes in the log, so that reads inside the span can be refused (meta/undated.py).
One entry without writes, a *marker*, opens the span before the first of them. Another closes it once a coordinator has
answered a call that began after the last. Everything runs on the store's thread.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import chain
from operator import attrgetter

from nokv._ext.cluster.command import batch_proposal_id, is_part, pack_batch, pack_done
from nokv._ext.cluster.transaction import pack_records
from nokv.cluster.multiraft.host import MultiRaftHost
from nokv.cluster.mvcc.requests import Records
from nokv.cluster.raftstore.key_loads import KeyLoad
from nokv.cluster.raftstore.meta import undated
from nokv.cluster.raftstore.replica.applier import Applied, Applier
from nokv.cluster.raftstore.replica.parts import WHOLE_BYTES_MAX, cut
from nokv.cluster.raftstore.replica.step_queue import Decisions, StepQueue
from nokv.cluster.raftstore.replica.timestamp_gate import TimestampGate
from nokv.cluster.raftstore.replica.timestamps import HeardTimestamps
from nokv.cluster.raftstore.request import ReadRequest, Replies, StepRequest, WriteRequest, WriteState
from nokv.cluster.raftstore.runtime import Runtime
from nokv.errors import Indeterminate, NoKVError

ENTRY_BYTES_MAX = 4 << 20
"""The plain writes of one flush are cut into entries of about this size."""
PARTS_AHEAD_MAX = 8
"""Maximum number of parts of a large batch that are proposed and not yet applied."""
SUCCESSOR_NS = 1_000_000_000
"""After a hand-over, proposed writes wait this long for the new leader to commit them."""
CLOSE_PAUSE_NS = 50_000_000
"""The pause after Raft has dropped the entry that closes a span. A later request causes the next attempt."""
UNPROPOSED = "anything was proposed"
"""Completes the error message "the deadline passed before ..."."""
_NO_CALL = 0
"""A ticket that counts as answered without any call to the coordinator."""
_NO_SPANS = ()
"""The usual `ApplyState.undated`: the region records its spans, and has none. None means that it records none yet."""
_SEEN_TS = attrgetter("seen_ts")
# Module globals are faster to look up than enum members, and every write needs these.
_TIMESTAMP, _QUEUED = WriteState.TIMESTAMP, WriteState.QUEUED
_PROPOSED, _ENDED = WriteState.PROPOSED, WriteState.ENDED


@dataclass(slots=True)
class _Proposal:
    """The requests that wait until one batch is applied. `writes` are in their order in the batch."""

    writes: list[WriteRequest] = field(default_factory=list)
    reads: list[ReadRequest] = field(default_factory=list)


class WriteQueue:
    """The pending writes of one region.

    `wake()` asks for another flush. Only a leader that has applied an entry of its own term may call `propose`.
    """

    def __init__(
        self,
        applier: Applier,
        runtime: Runtime,
        timestamps: HeardTimestamps,
        host: MultiRaftHost,
        replies: Replies,
        wake: Callable[[], None],
    ) -> None:
        self.newest_ts = applier.state.max_ts
        """The largest timestamp that was given to a write or a read here, applied or not."""
        self.held = False
        """True while a split or merge is in the log. A write behind it could be for a key that has left by then."""
        self.steps = StepQueue(applier)
        self._region_id = applier.region_id
        self._runtime = runtime
        self._timestamps = timestamps
        self._host = host
        self._applier = applier
        self._replies = replies
        self._wake = wake
        self._arrivals = 0
        self._gated: list[WriteRequest] = []  # these wait for a timestamp
        self._plain: list[WriteRequest] = []
        self._proposed: dict[int, _Proposal] = {}
        self._parts: Iterator[bytes] | None = None  # the parts of a large batch that are not proposed yet
        self._parts_of = 0  # the proposal id of that batch
        self._parts_ahead = 0  # its parts that are proposed and not applied
        # The ticket that the closing marker waits for, or None. It must be taken after the last undated write.
        self._close_ticket: int | None = None
        self._close_from_ns = 0  # the closing marker is not proposed again before this time

    def submit(self, request: WriteRequest) -> None:
        """Queue a write for the next flush, or for the timestamp gate if it needs a newer timestamp first."""
        self._arrivals += 1
        request.arrival = self._arrivals
        gate = self._timestamps.gate
        if gate is not None and request.is_dated:
            request.ticket = gate.ticket()
            # The gate's lease may serve the ticket at once. Even then, the write must not overtake those that wait.
            if request.ticket > gate.answered or self._gated:
                request.state = _TIMESTAMP
                self._gated.append(request)
                return
        self._enqueue(request)

    def _enqueue(self, request: WriteRequest) -> None:
        request.state = _QUEUED
        if isinstance(request, StepRequest):
            self.steps.waiting.append(request)
        else:
            self._plain.append(request)

    @property
    def has_work(self) -> bool:
        """True if a flush may find something to propose."""
        steps = self.steps
        if self._gated or self._plain or steps.waiting or steps.waiting_plain or self._parts is not None:
            return True
        return self._applier.state.undated != _NO_SPANS and self._wants_close()

    @property
    def has_requests(self) -> bool:
        """True if any write is queued or in the log."""
        return bool(self._gated or self._plain or self._proposed) or self.steps.has_requests

    @property
    def has_proposals(self) -> bool:
        return bool(self._proposed)

    @property
    def sends_parts(self) -> bool:
        """True while a large batch is under way. Nothing else may come between its parts."""
        return self._parts is not None

    @property
    def accepts_entries(self) -> bool:
        """True unless the parts of a large batch, a split or a step of a merge keep other entries out of the log."""
        return self._parts is None and not self.held

    def in_log(self) -> list[WriteRequest]:
        """Return the writes that are proposed and not applied, in the order of the log."""
        return [request for proposal in self._proposed.values() for request in proposal.writes]

    def proposed_in(self, proposal_id: int) -> list[WriteRequest]:
        """Return the writes that wait for the entry with this id."""
        proposal = self._proposed.get(proposal_id)
        return [] if proposal is None else proposal.writes

    def requests(self) -> Iterator[ReadRequest | WriteRequest]:
        """Yield the writes of all queues here, and the reads that wait for an entry."""
        yield from chain(self._gated, self._plain, self.steps.requests())
        for proposal in self._proposed.values():
            yield from proposal.writes
            yield from proposal.reads

    def check(self) -> None:
        """Test that each write is in the queue that its state names, and the other invariants of the queues."""
        for request in self._gated:
            assert request.state is _TIMESTAMP, request.state
            assert not request.answered
        for request in self._plain:
            assert request.state is _QUEUED, request.state
            assert not request.answered
            assert not isinstance(request, StepRequest)
        for proposal in self._proposed.values():
            for request in proposal.writes:
                assert request.state is _PROPOSED, request.state
                assert request.commit_ts <= self.newest_ts
        assert 0 <= self._parts_ahead <= PARTS_AHEAD_MAX
        self.steps.check()

    def unsettled(self) -> list[WriteRequest]:
        """Return the writes that may still commit below a timestamp that a client already has."""
        if self._timestamps.gate is None or not self.has_requests:
            return []
        everything = chain(self._gated, self._plain, self.steps.requests(), self.in_log())
        return [request for request in everything if request.is_dated]

    # -- into Raft ----------------------------------------------------------------------------------------------------
    def propose(self, floor: int, floor_reads: list[ReadRequest]) -> list[WriteRequest]:
        """Propose every write that may go now, and return those whose answer needs no entry.

        `floor_reads` wait for an entry that advances the region's time to `floor` (reads.py). Call this only if
        `accepts_entries` is true.
        """
        gate = self._timestamps.gate
        spans = self._applier.state.undated
        if gate is not None and (self._gated or self._close_ticket is not None or spans != _NO_SPANS):
            self._pass_gate(gate)
        unchanged = self._run_steps() if self.steps.concerns(self._plain) else []
        if self._plain or floor_reads:
            self._propose_plain(floor, floor_reads)
        return unchanged

    def _pass_gate(self, gate: TimestampGate) -> None:
        """Let the writes go that have a timestamp, and the others too if they can be recorded as undated."""
        gated, spans = self._gated, self._applier.state.undated

        # 1. Count the leading writes whose call has been answered.
        ready = 0
        for request in gated:
            if request.ticket > gate.answered:
                break
            ready += 1

        # 2. Without a coordinator, the others may go too, but only once the log has an open span for them.
        if ready < len(gated) and gate.unreachable and not self._is_marking():
            if undated.is_open(spans):
                ready = len(gated)
                self._close_ticket = None  # The call that closes the span must begin after these writes.
            else:
                opens_at_ts = max(self._timestamps.lower_bound(), *map(_SEEN_TS, gated))
                self._propose_marker(undated.OPEN_ID, at_least_ts=opens_at_ts)
        for request in gated[:ready]:
            self._enqueue(request)
        del gated[:ready]

        # 3. Close the span with a fresh timestamp. The marker that only begins the recording of spans needs none.
        if self._wants_close():
            if self._close_ticket is None:
                self._close_ticket = _NO_CALL if spans is None else gate.ticket()
            if self._close_ticket <= gate.answered:
                self._propose_marker(undated.CLOSE_ID, at_least_ts=0)
        if gated or self._close_ticket is not None:
            gate.watch(self._wake)

    def _wants_close(self) -> bool:
        """Return True if a span is open, or if the region should begin to record its spans."""
        spans = self._applier.state.undated
        if spans == _NO_SPANS or (spans is not None and not undated.is_open(spans)):
            return False
        if self._timestamps.gate is None or self._applier.frozen is not None:
            return False
        return not self._is_marking() and self._runtime.now_ns() >= self._close_from_ns

    def _is_marking(self) -> bool:
        """Return True if an entry that changes the spans is under way."""
        return undated.OPEN_ID in self._proposed or undated.CLOSE_ID in self._proposed

    def _propose_marker(self, proposal_id: int, *, at_least_ts: int) -> None:
        """Propose the marker that opens or closes a span, as its reserved `proposal_id` says."""
        self._close_ticket = None
        self.newest_ts = max(self.newest_ts, self._timestamps.newest, at_least_ts)
        self._send(proposal_id, pack_batch(proposal_id, self.newest_ts, []), _Proposal())

    def pass_time(self) -> None:
        """Replicate the coordinator's time, so that values expire in a region without writes."""
        self.newest_ts = max(self.newest_ts, self._timestamps.newest)
        self._host.propose(self._region_id, pack_batch(self._runtime.new_id(), self.newest_ts, []))

    def count_versions(self, reads: list[ReadRequest]) -> None:
        """Make the region count versions. `reads` asked for versions, and run when the entry is applied."""
        self.newest_ts = max(self.newest_ts, *(request.read_ts for request in reads))
        self.steps.counts = True
        proposal_id = self._runtime.new_id()
        records = Records()
        records.count_versions()
        self._send(proposal_id, pack_records(proposal_id, self.newest_ts, records), _Proposal(reads=reads))

    def _run_steps(self) -> list[WriteRequest]:
        """Propose the steps that may go, and keep back the plain writes that must not go beside them."""
        steps, now_ns = self.steps, self._runtime.now_ns()
        self._plain = steps.release() + self._plain

        # 1. Carry out the steps, and propose their records.
        newest_ts = max(self.newest_ts, self._timestamps.newest, *map(_SEEN_TS, steps.waiting))
        decided = Decisions(newest_ts, self._timestamps.now_ms())
        if steps.waiting:
            steps.run(self.in_log(), self._plain, decided, now_ns)
            if decided.is_cut_short:
                self._wake()
        for write in decided.writes:
            self.newest_ts = max(self.newest_ts, write.ts)
            proposal_id = self._runtime.new_id()
            steps.proposed(proposal_id, write)
            self._send(proposal_id, pack_records(proposal_id, write.ts, write.records), _Proposal(write.requests))

        # 2. Take out the plain writes that must wait for a step or a lock.
        queued = len(self._plain)
        self._plain = steps.sort(self._plain, decided, now_ns)
        if steps.waiting and len(self._plain) + len(steps.waiting_plain) < queued:
            self._wake()  # a step may have waited for a plain write that has now met a lock

        # 3. Pass on the requests that need no entry now.
        for request, error in decided.failed:
            self._replies.send(request, error)
        for request in decided.missed:
            self._load(request)
        for request in decided.unchanged:
            request.state = WriteState.READ_INDEX
        return decided.unchanged

    def _load(self, request: WriteRequest) -> None:
        """Bring the keys of a step into memory, and then flush again."""
        keys = [key for key in request.touched_keys() if isinstance(key, bytes)]  # A range lock has a placeholder.

        def retry() -> None:
            request.state = _QUEUED
            self._wake()

        applier = self._applier
        self._runtime.key_loads.add(KeyLoad(applier.view, applier.locked_keys, keys, retry))

    def _propose_plain(self, floor: int, floor_reads: list[ReadRequest]) -> None:
        """Give the queued plain writes consecutive timestamps, and propose them in as few entries as possible."""
        writes, self._plain = self._plain, []
        commit_ts = max(self.newest_ts, self._timestamps.newest)
        for request in writes:
            if request.seen_ts > commit_ts:
                commit_ts = request.seen_ts

        while writes or floor_reads:  # The reads need an entry even if there are no writes.
            size = 0
            groups: list[tuple[int, bytes]] = []  # the commit timestamp and the commands of each write in the entry
            for request in writes:
                commands = request.commands
                if groups and size + len(commands) > ENTRY_BYTES_MAX:
                    break
                commit_ts += 1
                request.commit_ts = commit_ts
                request.state = _PROPOSED
                groups.append((commit_ts, commands))
                size += len(commands)
            self.newest_ts = commit_ts
            proposal_id = self._runtime.new_id()
            self._proposed[proposal_id] = _Proposal(writes[: len(groups)], floor_reads)
            writes = writes[len(groups) :]
            floor_reads = []
            if len(groups) == 1 and size > WHOLE_BYTES_MAX:
                # No other entry may come between the parts, so the remaining writes go back into the queue.
                ((_, large_commands),) = groups
                self._parts = cut(proposal_id, floor, commit_ts, large_commands)
                self._parts_of = proposal_id
                self._plain = writes
                self.propose_parts()
                return
            self._host.propose(self._region_id, pack_batch(proposal_id, floor, groups))

    def propose_parts(self) -> None:
        """Propose the next few parts of a large batch, so that heartbeats and reads go on between them."""
        while self._parts is not None and self._parts_ahead < PARTS_AHEAD_MAX:
            part = next(self._parts, None)
            if part is None:
                self._parts = None
                self._wake()  # for the requests that waited behind it
            else:
                self._parts_ahead += 1
                self._host.propose(self._region_id, part)

    def _send(self, proposal_id: int, payload: bytes, proposal: _Proposal) -> None:
        self._proposed[proposal_id] = proposal
        for request in proposal.writes:
            request.state = _PROPOSED
        self._host.propose(self._region_id, payload)

    def hold(self) -> None:
        """Keep writes out of the log until `release`, because a split or merge is being proposed."""
        self.held = True

    def release(self) -> None:
        """Let writes go on after a split or merge was applied or lost."""
        self.held = False
        self._close_ticket = None  # a merge may have brought undated writes that are newer than the ticket

    # -- back from Raft -----------------------------------------------------------------------------------------------
    def applied(self, done: Applied) -> list[ReadRequest]:
        """Answer the writes of these batches, and return the reads that waited for them."""
        if done.parts:
            self._parts_ahead = max(0, self._parts_ahead - done.parts)
        if self._applier.state.max_ts > self.newest_ts:
            self.newest_ts = self._applier.state.max_ts
        reads: list[ReadRequest] = []
        if not self._proposed:
            return reads
        for batch in done.writes:
            proposal = self._end(batch.proposal_id)
            if proposal is not None:
                for request in proposal.writes:
                    if not request.answered:
                        results = request.results or pack_done(request.count)
                        self._replies.send(request, None, results, request.commit_ts)
                reads += proposal.reads
        return reads

    def dropped(self, payload: bytes, refusal: NoKVError) -> None:
        """Refuse the requests of an entry that Raft did not take."""
        proposal_id = batch_proposal_id(payload)
        if is_part(payload):
            self._parts_ahead = max(0, self._parts_ahead - 1)
        if self._parts_of == proposal_id:
            self._parts = None  # the parts that are in the log will never be complete
        elif proposal_id == undated.OPEN_ID:
            gated, self._gated = self._gated, []  # They have neither a timestamp nor a span.
            self._replies.refuse(gated, refusal)
        elif proposal_id == undated.CLOSE_ID:
            self._close_from_ns = self._runtime.now_ns() + CLOSE_PAUSE_NS
        self._refuse(proposal_id, refusal)

    def _end(self, proposal_id: int) -> _Proposal | None:
        """Forget a proposal that is applied or never will be. Return None for an id that no request waits for."""
        self.steps.ended(proposal_id)
        proposal = self._proposed.pop(proposal_id, None)
        if proposal is not None:
            for request in proposal.writes:
                request.state = _ENDED
        return proposal

    def _refuse(self, proposal_id: int, refusal: NoKVError) -> None:
        proposal = self._end(proposal_id)
        if proposal is not None:
            self._replies.refuse([*proposal.writes, *proposal.reads], refusal)

    def take_queued(self) -> list[WriteRequest]:
        """Remove and return the writes that are not proposed."""
        queued = self._gated + self._plain + self.steps.take_all()
        self._gated, self._plain = [], []
        return queued

    def abandon(self, why: str, not_leader: NoKVError, *, stays: bool) -> None:
        """Answer the proposed requests after the leadership was lost.

        If the replica `stays`, plain writes wait a moment for the next leader to commit them. A client can repeat a
        step, so steps are answered at once.
        """
        self.steps.clear()
        unproposed_part = None if self._parts is None else next(self._parts, None)
        if unproposed_part:  # Without this part, the large batch will never be complete.
            self._refuse(self._parts_of, not_leader)
        self._parts = None
        self._parts_ahead = 0
        self.release()
        unknown = Indeterminate(f"region {self._region_id}: {why} before the write was applied")
        until_ns = self._runtime.now_ns() + SUCCESSOR_NS
        proposed, self._proposed = self._proposed, {}
        for proposal_id, proposal in proposed.items():
            self._replies.refuse(proposal.reads, not_leader)
            given_up = [request for request in proposal.writes if isinstance(request, StepRequest) or not stays]
            self._replies.refuse(given_up, unknown)
            waiting = [request for request in proposal.writes if not request.answered]
            for request in waiting:
                request.deadline_ns = min(request.deadline_ns, until_ns)
            if waiting:
                self._proposed[proposal_id] = _Proposal(waiting)

    def end_former_terms(self) -> None:
        """Answer what this replica proposed in earlier terms. It leads again and has applied an entry of its term."""
        for proposal_id in list(self._proposed):
            self._refuse(proposal_id, Indeterminate(f"region {self._region_id}: another leader came in between"))
        self.steps.begin_term(self._runtime.now_ns())

    def expire(self, now_ns: int, *, leads: bool) -> None:
        """Answer the requests whose deadline has passed. A proposed write stays, because reads must wait for it."""
        replies, steps = self._replies, self.steps
        if steps.wake_overdue(now_ns):
            self._wake()
        self._gated = replies.expire(self._gated, now_ns, "a coordinator answered")
        self._plain = replies.expire(self._plain, now_ns, UNPROPOSED)
        steps.waiting = replies.expire(steps.waiting, now_ns, UNPROPOSED)
        steps.waiting_plain = replies.expire(steps.waiting_plain, now_ns, UNPROPOSED)
        for proposal in self._proposed.values():
            proposal.reads = replies.expire(proposal.reads, now_ns, "the read was confirmed")
            for request in proposal.writes:
                if request.deadline_ns <= now_ns and not request.answered:
                    cause = "the deadline passed" if leads else f"region {self._region_id} lost its leader"
                    replies.send(request, Indeterminate(f"{cause} after the write was proposed"))
        if self._proposed and not leads and not replies.outstanding:
            self._proposed.clear()  # what another leader's log has replaced is never applied
