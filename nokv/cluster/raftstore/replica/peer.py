"""One replica of one region on this store. It connects Raft, the region's local state and the clients' requests.

Raft (nokv/cluster/raft) only agrees on a sequence of entries. A replica gives them a meaning: it turns requests into
entries, turns committed entries into data, and answers the requests. `StorePeer` delegates the requests to a
`RequestQueue` (request_queue.py) and the data to an `Applier` (applier.py). It keeps what concerns both: the replica's
role, and the changes of the region itself, which are membership changes, splits and merges. TiKV's raftstore has the
same division into a peer and an apply state machine, but runs them on different threads. Here everything runs on the
store's thread, so nothing is applied between a check and the action that depends on it.

The replica keeps these invariants:

- Only a leader that has applied an entry of its own term proposes requests (`serves_own_term`). Before that it may not
  have applied all committed entries, so it would choose timestamps and decide conflicts from old data.
- A leader waits for at most one change of its region, and calls its `done` exactly once. If the leadership or the
  deadline is lost first, the error is Indeterminate, because the entry may still be committed.
- No write is proposed behind a split or a step of a merge that is not applied yet. Its keys were checked against the
  present range, which that entry may change. The waiting writes are then refused, and clients route them again.

The replica has no loop and no timer. The MultiRaftHost calls it with the results of Raft (`GroupCallbacks`), and
`Rounds` calls `flush` and `expire`. It reports the events that concern other regions to a `ReplicaListener`. It uses
neither asyncio nor gRPC, so tests can drive it by hand.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, Protocol

from nokv.cluster.multiraft.host import MultiRaftHost
from nokv.cluster.multiraft.ports import GroupCallbacks, SnapshotPayload
from nokv.cluster.multiraft.raftlog import GroupLog
from nokv.cluster.raft import (
    Entry,
    EntryKind,
    LogLost,
    Message,
    NodeRole,
    ProposalDropped,
    RaftSnapshot,
    RawNode,
    ReadState,
    SoftState,
)
from nokv.cluster.raftstore.meta.localmeta import ApplyState
from nokv.cluster.raftstore.plans.membership import MembershipChange
from nokv.cluster.raftstore.plans.merge import MergeEntry, MergeStep, encode_merge_entry
from nokv.cluster.raftstore.plans.split import RegionSplit, encode_split, is_admin
from nokv.cluster.raftstore.replica.applier import Applied, AppliedChange, AppliedMerge, AppliedSplit, Applier
from nokv.cluster.raftstore.replica.request_queue import RequestQueue
from nokv.cluster.raftstore.replica.rounds import Rounds
from nokv.cluster.raftstore.replica.timestamps import HeardTimestamps
from nokv.cluster.raftstore.request import ReadRequest, WriteRequest
from nokv.cluster.raftstore.runtime import Runtime
from nokv.errors import Busy, EpochNotMatch, Indeterminate, NoKVError, NotLeader, PreconditionFailed, RegionNotFound
from nokv.rpc.region import Peer, Region

_LEADER, _NORMAL = NodeRole.LEADER, EntryKind.NORMAL  # Module globals are faster, and every request needs these.
SILENT_TIMEOUTS_MAX = 3
"""A learner assumes that it has lost its leader after this many election timeouts without a message."""

ChangeDone = Callable[[NoKVError | None, Region | None], None]
"""A callback `done(error, region)` that receives either an error or the descriptor after the change."""


@dataclass(slots=True)
class PendingChange:
    """A change of the region that this leader proposed. `done` is called exactly once."""

    change: MembershipChange | RegionSplit | MergeEntry
    done: ChangeDone
    deadline_ns: int


class _Stop(NamedTuple):
    """A request to call `act` when the log is applied exactly up to `log_index`."""

    log_index: int
    act: Callable[[], None]


class ReplicaListener(Protocol):
    """Receives the events of a replica that concern more than the replica itself (events.py)."""

    def applied(self, peer: StorePeer, done: Applied, /) -> None:
        """Called after entries were applied, and before their requests are answered."""

    def leadership_changed(self, peer: StorePeer, was_leader: bool, /) -> None: ...
    def change_applied(self, peer: StorePeer, applied: AppliedChange, /) -> None: ...
    def split_applied(self, peer: StorePeer, applied: AppliedSplit, /) -> None: ...
    def merge_applied(self, peer: StorePeer, applied: AppliedMerge, /) -> None: ...
    def lost(self, peer: StorePeer, error: LogLost, /) -> None:
        """Called after the Raft group was stopped, because it lacks entries or the data of a merge's source."""

    def snapshot_requested(self, peer: StorePeer, message: Message, /) -> SnapshotPayload:
        """Return the files to send with this snapshot message."""

    def snapshot_received(self, peer: StorePeer, snapshot: RaftSnapshot, /) -> None:
        """Replace the region's data with the snapshot durably, and pass the result to `peer.installed`."""


class StorePeer(GroupCallbacks):
    """One replica of a region. A replica that another store created has no region until its first snapshot."""

    def __init__(
        self,
        raw: RawNode,
        log: GroupLog,
        applier: Applier,
        *,
        runtime: Runtime,
        timestamps: HeardTimestamps,
        host: MultiRaftHost,
        rounds: Rounds,
        address_of: Callable[[int], str],
        listener: ReplicaListener,
    ) -> None:
        self.region_id = applier.region_id
        self.peer_id = applier.peer_id
        self.raw = raw
        self.log = log
        self.applier = applier
        self.host = host
        self.removed = False
        self.is_leader = False
        self.last_index_at_start = log.last_index()
        self.commands_applied = 0
        """The number of writes that this replica has applied since its start. Empty entries do not count."""
        self.leader_commit = 0
        """The leader's commit index as of this replica's first ReadIndex round, or 0 before that has been answered."""
        self.requests = RequestQueue(applier, runtime, timestamps, host, self.not_leader, self._wake)
        self.requests.freeze(applier.frozen is not None)
        self._runtime = runtime
        self._rounds = rounds
        self._address_of = address_of
        self._listener = listener
        self._soft = SoftState(leader=0, role=NodeRole.FOLLOWER)
        self._change: PendingChange | None = None
        self._stops: list[_Stop] = []

    # -- state --------------------------------------------------------------------------------------------------------
    @property
    def hosted(self) -> bool:
        """True from the replica's first snapshot until its removal."""
        return self.applier.region is not None and not self.removed

    @property
    def region(self) -> Region:
        region = self.applier.region
        if region is None:
            raise RegionNotFound(f"region {self.region_id} waits for its first snapshot", region_id=self.region_id)
        return region

    @property
    def applied(self) -> ApplyState:
        return self.applier.state

    @property
    def applied_index(self) -> int:
        return self.applier.state.index

    @property
    def leader(self) -> Peer | None:
        region = self.applier.region
        return region.peer(self._soft.leader) if region is not None and self._soft.leader else None

    @property
    def can_ask_leader(self) -> bool:
        """True if this follower may serve reads after it has asked its leader for the read index."""
        return self.leader is not None and not self.raw.state.is_learner

    @property
    def isolated(self) -> bool:
        """True if the replica knows no leader, or is a learner whose leader has been silent for too long.

        A learner never forgets its leader, because it cannot start an election.
        """
        state = self.raw.state
        return self.leader is None or (
            state.is_learner and state.election_elapsed > SILENT_TIMEOUTS_MAX * state.config.election_ticks
        )

    @property
    def term(self) -> int:
        return self.raw.state.term

    @property
    def serves_own_term(self) -> bool:
        """True if this is a leader that has applied an entry of its own term, and so knows all committed entries."""
        return self.is_leader and self.applier.state.term == self.raw.state.term

    @property
    def waited_for(self) -> bool:
        """True if a request or a change with a deadline is pending."""
        return self.requests.outstanding > 0 or self._change is not None

    def address_of(self, peer: Peer | None) -> str:
        return "" if peer is None else self._address_of(peer.store_id)

    def not_leader(self) -> NotLeader:
        """Return the error for a request that only the leader can serve. It names the leader if one is known."""
        leader = self.leader
        if leader is None:
            message = f"region {self.region_id} has no leader now"
        else:
            message = f"peer {self.peer_id} does not lead region {self.region_id}"
        return NotLeader(message, region_id=self.region_id, leader=leader, address=self.address_of(leader))

    # -- requests -----------------------------------------------------------------------------------------------------
    def submit(self, request: ReadRequest | WriteRequest) -> None:
        """Queue a checked request for the next round. Raises Busy if the region waits to be merged."""
        self.requests.submit(request)
        self._rounds.flush_soon(self)

    def pass_time(self, at_least_ts: int = 0) -> None:
        """Advance the region's time in the next round, for values that have expired or for a watcher."""
        self.requests.pass_time(at_least_ts)
        self._rounds.flush_soon(self)

    def ask_leader_commit(self) -> None:
        """Start a ReadIndex round, whose answer sets `leader_commit`."""
        self.host.read_index(self.region_id, self._runtime.new_id().to_bytes(8, "big"))

    def flush(self) -> None:
        """Hand the requests that arrived since the last flush to Raft. This runs at the end of a loop iteration."""
        if self.serves_own_term:
            self.requests.flush()
        elif not self.is_leader:
            self.requests.flush_follower(asks=self.can_ask_leader)
        # A new leader keeps its requests queued until it has applied an entry of its own term.

    def _wake(self) -> None:
        if self.is_leader:
            self._rounds.flush_soon(self)

    def expire(self, now_ns: int) -> None:
        """Answer the requests and the pending change if their deadline has passed."""
        self.requests.expire(now_ns)
        if self.requests.reads.doubtful and self.is_leader:
            self._rounds.flush_soon(self)
        if self._change is not None and self._change.deadline_ns <= now_ns:
            self._finish_change(Indeterminate("the deadline passed after the change was proposed"), None)

    def mark_removed(self) -> None:
        self.removed = True
        self.is_leader = False

    def close(self, why: str) -> None:
        """Answer every pending request and change, because the replica is removed or the store stops."""
        self.requests.close(why)
        self._lose_change(why)

    # -- GroupCallbacks -----------------------------------------------------------------------------------------------
    def apply(self, entries: list[Entry]) -> None:
        """Apply committed entries. One that needs the disk goes back to Raft until a thread has read its keys."""
        load = self.applier.first_load(entries) if self.applier.counts_versions else None
        if load is not None:
            position, read_keys = load
            self.raw.put_back(entries[position].index)
            self._runtime.load_pages(read_keys, partial(self.host.resume, self.region_id))
            entries = entries[:position]
        self.apply_now(entries)

    def apply_now(self, entries: list[Entry]) -> None:
        """Apply committed entries, answer their requests, and then act on any changes of the region."""
        requests, tracers = self.requests, self._runtime.tracers
        while entries and not self.removed:
            # 1. Write as many entries as may share a batch. It ends at a `_Stop`, and around a step of a merge.
            later: Sequence[Entry] = ()
            if self._stops:
                entries, later = self._until_stop(entries)
            for tracer in tracers:
                tracer.applying()
            try:
                done = self.applier.apply(entries)
            except LogLost as error:  # the data of a merge's source is missing on this store
                self.host.remove_group(self.region_id)
                self.on_log_lost(error)
                return
            for tracer in tracers:
                tracer.applied()

            # 2. Answer the writes. Only then act on changes of the region, which may refuse or fail other requests.
            self._listener.applied(self, done)
            requests.applied(done)
            if done.splits or done.merges or done.changes or done.changes_without_effect or done.admins_without_effect:
                self._region_changes(done)
            if self._stops:
                self._pass_stops()
            if not (done.rest or later):
                break
            entries = [*done.rest, *later]

        # 3. Go on with the requests that have waited for these entries.
        if not self.removed:
            requests.reads.run_confirmed()
            if self.is_leader:
                self._rounds.applied(self)
                if requests.wants_flush:
                    self._rounds.flush_soon(self)

    def apply_early(self, entries: list[Entry]) -> bool:
        """Apply entries that only write data. A change of the region touches Raft logs, so it waits for their sync."""
        for entry in entries:
            if entry.kind is not _NORMAL or is_admin(entry.data):
                return False
        self.apply(entries)
        return True

    def at_index(self, index: int, act: Callable[[], None]) -> None:
        """Call `act` when the log is applied exactly up to `index`, before any later entry is applied."""
        if index <= self.applied.index:
            raise PreconditionFailed(f"region {self.region_id} has applied {self.applied.index} entries already")
        self._stops.append(_Stop(index, act))

    def _until_stop(self, entries: list[Entry]) -> tuple[list[Entry], list[Entry]]:
        """Divide `entries` into those up to the next stop and the later ones."""
        index = min(stop.log_index for stop in self._stops)
        first = [entry for entry in entries if entry.index <= index]
        if not first:  # A snapshot has taken the replica past the stop.
            return entries, []
        return first, entries[len(first) :]

    def _pass_stops(self) -> None:
        reached = [stop for stop in self._stops if stop.log_index <= self.applied.index]
        self._stops = [stop for stop in self._stops if stop.log_index > self.applied.index]
        for stop in reached:
            stop.act()

    def _region_changes(self, done: Applied) -> None:
        for split in done.splits:
            self._split_applied(split)
        for merge in done.merges:
            self._merge_applied(merge)
        for applied in done.changes:
            self._change_applied(applied)
        if done.changes_without_effect or done.admins_without_effect:
            self._check_overtaken(done.admins_without_effect)

    def on_soft_state(self, state: SoftState) -> None:
        """Take a new role or leader, and answer the requests that depended on the former one."""
        was_leader = self.is_leader
        former_leader = self._soft.leader
        self._soft = state
        self.is_leader = state.role is _LEADER and not self.removed
        if was_leader and not self.is_leader:
            self.requests.fail("leadership moved", stays=not self.removed)
            self._lose_change("leadership moved")
        elif state.leader != former_leader:
            self.requests.reads.refuse_unconfirmed()
        self._listener.leadership_changed(self, was_leader)

    def on_read_states(self, states: list[ReadState]) -> None:
        self.leader_commit = self.leader_commit or states[0].index
        self.requests.reads.confirmed(states)
        if self.requests.reads.doubtful:
            self._rounds.flush_soon(self)

    def defers_read_index(self, message: Message) -> bool:
        """Keep a follower's ReadIndex request from Raft until the writes in flight are settled, if there are any."""
        if not self.is_leader:
            return False
        is_deferred = self.requests.defer(partial(self.host.step, self.region_id, message))
        if is_deferred:
            self._rounds.flush_soon(self)
        return is_deferred

    def on_dropped(self, proposals: list[bytes]) -> None:
        if any(is_admin(payload) for payload in proposals):
            self._admin_dropped()
        self.requests.dropped(proposals, leads=self.is_leader)
        if self.requests.wants_flush and self.is_leader:
            self._rounds.flush_soon(self)  # other requests may have waited for these proposals

    def snapshot_payload(self, message: Message) -> SnapshotPayload | None:
        return self._listener.snapshot_requested(self, message)

    def on_snapshot(self, snapshot: RaftSnapshot) -> bool:
        self._listener.snapshot_received(self, snapshot)
        return True

    def installed(self, region: Region, state: ApplyState) -> None:
        """Start to host the data and the local metadata that a snapshot has brought."""
        self.applier.installed(region, state)
        self.requests.freeze(False)
        self.requests.snapshot_installed()

    def on_log_lost(self, error: LogLost) -> None:
        self._listener.lost(self, error)

    # -- changes of the region that this replica proposes as a leader -------------------------------------------------
    @property
    def pending_change(self) -> MembershipChange | RegionSplit | MergeEntry | None:
        return None if self._change is None else self._change.change

    @property
    def changes_nothing(self) -> bool:
        """True if this leader knows that no change of the region is pending, even from an earlier leader."""
        state = self.raw.state
        return (
            self.serves_own_term
            and self._change is None
            and not self.requests.writes.held
            and self.applier.frozen is None
            and not self.region.former_voters
            and state.pending_conf_index <= state.log.applied
        )

    def propose_change(self, change: MembershipChange, deadline_ns: int, done: ChangeDone) -> None:
        """Propose a validated membership change. Raises Busy while another change is in flight."""
        if not self.is_leader:
            raise self.not_leader()
        if self.applier.frozen is not None:
            raise Busy(f"region {self.region_id} is about to become a part of its neighbour")
        if self._change is not None or self.requests.writes.sends_parts or self.requests.writes.held:
            raise Busy(f"region {self.region_id}: another change is in flight")
        if not self.serves_own_term:
            raise Busy(f"region {self.region_id}: the leader is new")
        if change.conf_version != self.region.epoch.conf_version:
            raise EpochNotMatch("the membership has changed meanwhile", regions=(self.region,))
        entry = change.entry(self.region)
        self._change = PendingChange(change, done, deadline_ns)
        try:
            self.host.propose_conf_change(self.region_id, entry)
        except ProposalDropped as error:
            self._change = None
            raise Busy(f"region {self.region_id}: {error}") from error
        self._rounds.watch_deadlines(self)

    def propose_split(self, split: RegionSplit, deadline_ns: int, done: ChangeDone) -> None:
        """Propose a validated split. Writes are kept out of the log until it has been applied."""
        self._check_changes_nothing()
        if split.epoch != self.region.epoch:
            raise EpochNotMatch("the region has changed meanwhile", regions=(self.region,))
        self._propose_admin(PendingChange(split, done, deadline_ns), encode_split(split, self._runtime.new_id()))

    def propose_merge_step(self, step: MergeEntry, deadline_ns: int, done: ChangeDone) -> None:
        """Propose a step of a merge. As for a split, writes are held back until it has been applied.

        Writes that follow a merge must commit above every timestamp that the source has served.
        """
        # A thaw is the one change that a frozen region accepts, so `changes_nothing` is false for it.
        if step.step is not MergeStep.THAW:
            self._check_changes_nothing()
        elif self._change is not None or not self.serves_own_term:
            raise Busy(f"region {self.region_id}: the leader is new, or does this already")
        if not step.fits(self.region, self.applier.frozen):
            raise EpochNotMatch("the region has changed meanwhile", regions=(self.region,))
        self._propose_admin(PendingChange(step, done, deadline_ns), encode_merge_entry(step, self._runtime.new_id()))

    def _propose_admin(self, change: PendingChange, payload: bytes) -> None:
        self._change = change
        self.requests.writes.hold()
        self.host.propose(self.region_id, payload)
        self._rounds.watch_deadlines(self)

    def _check_changes_nothing(self) -> None:
        if not self.is_leader:
            raise self.not_leader()
        if not self.changes_nothing or self.requests.writes.sends_parts:
            raise Busy(f"region {self.region_id}: another change is in flight, or the leader is new")

    def _split_applied(self, applied: AppliedSplit) -> None:
        self._listener.split_applied(self, applied)
        self.requests.writes.release()
        refusal = EpochNotMatch(f"region {self.region_id} was split", regions=(applied.parent, applied.child))
        self.requests.refuse_queued(refusal)  # these were checked against the former range
        if self.pending_change == applied.split:
            self._finish_change(None, applied.parent)

    def _admin_dropped(self) -> None:
        """Fail the pending split or merge step, because Raft has dropped its proposal."""
        self.requests.writes.release()
        if isinstance(self.pending_change, (RegionSplit, MergeEntry)):
            self._finish_change(Busy(f"region {self.region_id} takes no changes now"), None)

    def _merge_applied(self, applied: AppliedMerge) -> None:
        self._listener.merge_applied(self, applied)
        requests = self.requests
        requests.writes.release()
        requests.freeze(self.applier.frozen is not None)
        if self.applier.frozen is None:  # Otherwise `freeze` has refused them.
            reason = f"region {self.region_id} has another range, or another version of it"
            requests.refuse_queued(EpochNotMatch(reason, regions=(applied.region,)))
        if self.pending_change == applied.entry:
            self._finish_change(None, applied.region)

    def _change_applied(self, applied: AppliedChange) -> None:
        self._listener.change_applied(self, applied)
        if self._change is not None and self._change.change.transition_id == applied.change.transition_id:
            self._finish_change(None, applied.region)

    def _check_overtaken(self, rejected_admins: int) -> None:
        """Fail the pending change if it can no longer take effect. Call this after the applier has rejected one."""
        change = self.pending_change
        if rejected_admins:
            self.requests.writes.release()
        if isinstance(change, (RegionSplit, MergeEntry)):
            overtaken = rejected_admins > 0
        else:
            overtaken = change is not None and change.conf_version != self.region.epoch.conf_version
        if overtaken:
            self._finish_change(PreconditionFailed("another change of the region came first"), None)

    def _lose_change(self, why: str) -> None:
        self._finish_change(Indeterminate(f"region {self.region_id}: {why} before the change was applied"), None)

    def _finish_change(self, error: NoKVError | None, region: Region | None) -> None:
        """Report the end of the pending change, if there is one. Its callback may propose the next."""
        pending, self._change = self._change, None
        if pending is not None:
            pending.done(error, region)
