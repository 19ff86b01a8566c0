"""Drives the merges of neighbouring regions on this store, and makes sure that each one ends.

1. FREEZE is committed in the source's log. The source serves nothing from then on.
2. The leader waits until every replica of the source has that entry on disk.
3. MERGE is committed in the target's log. Each replica of the target takes over the source's replica on its store.
4. If the merge fails, the source's leader proposes DECLINE in the target's log, and then THAW in the source's.

The invariant is that a key is served by exactly one region at a time, although the two Raft logs know nothing of each
other. So the source stops before the target grows, and serves again only when the target's log rules the merge out.
Step 2 lets each replica of the target apply MERGE with what its own store has. This follows TiKV's PrepareMerge and
CommitMerge, except that MERGE carries no entries of the source.

One store leads both regions during a merge. If it dies or loses a leadership, the next leader of the source learns the
outcome from the target's replica on its own store.

This module also tracks the frozen regions. plans/merge.py computes the descriptors, and changes.py makes the checks
before a merge. Everything runs on one thread.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from nokv.cluster.multiraft.host import MultiRaftHost
from nokv.cluster.raft import EntryKind, LogLost
from nokv.cluster.raftstore.hosting.replicas import Replicas
from nokv.cluster.raftstore.plans.merge import (
    AbandonedMergeAction,
    Frozen,
    MergeEntry,
    MergePlan,
    MergeStep,
    RegionMerge,
    abandoned_merge_action,
    gone,
)
from nokv.cluster.raftstore.plans.split import decode_split, is_admin
from nokv.cluster.raftstore.replica.applier import AppliedMerge, Applier
from nokv.cluster.raftstore.replica.leadership import hand_over, members_seen_by, transfer_leader
from nokv.cluster.raftstore.replica.peer import ChangeDone, StorePeer
from nokv.cluster.raftstore.storage import Storage
from nokv.errors import Busy, DeadlineExceeded, Indeterminate, NoKVError, Unavailable
from nokv.rpc.region import Region

logger = logging.getLogger("nokv.raftstore")

GATHER_NS = 2_000_000_000
"""If a replica of the source does not receive FREEZE within this time, the merge is abandoned."""
CHECK_TICKS = 5
"""A frozen region whose merge is not running on this store is checked once in this many ticks."""
STEP_NS = 5_000_000_000
"""The time limit of a proposal that ends an abandoned merge."""
REQUEST_COOLDOWN_NS = 10_000_000_000
"""The pause between requests to lead a target. If it lags here, each one stops its writes for an election timeout."""
ALL_BYTES = 1 << 62
"""A limit for reading log entries that never applies."""


@dataclass(slots=True)
class _Run:
    """A merge that this store carries out."""

    merge: RegionMerge
    done: ChangeDone
    deadline_ns: int
    gather_until_ns: int = 0
    """The end of the wait for all replicas to have FREEZE. It is set when that entry is committed."""
    proposed: bool = False
    """True once MERGE is in the target's log. From then on, a failure leaves the outcome unknown."""


class _LogPosition(NamedTuple):
    """The place of an entry in the log of a region."""

    region_id: int
    log_index: int
    term: int


class Merges:
    """The merges that this store drives, and its frozen regions, whoever drives their merges."""

    def __init__(self, storage: Storage, replicas: Replicas, now_ns: Callable[[], int]) -> None:
        self._storage = storage
        self._merged = storage.merged
        self._replicas = replicas
        self._router = replicas.router
        self._now_ns = now_ns
        self._unflushed: set[int] = set()  # sources whose merge is not flushed, so a crash would undo it
        self._frozen: dict[int, int] = {}  # region id -> ticks since it was last checked
        self._running: dict[int, _Run] = {}  # by source
        self._next_request_ns = 0  # the earliest time at which this store may ask again to lead a target

    # -- one merge, step by step --------------------------------------------------------------------------------------
    def begin(self, plan: MergePlan, deadline_ns: int, done: ChangeDone) -> None:
        """Start a merge of two regions that this store leads. Raises if nothing was proposed.

        `done(error, region)` is called once. Any error except Indeterminate means that the regions were not merged.
        """
        merge = plan.merge
        source = self._router.hosted(merge.source_id)
        run = _Run(merge, done, deadline_ns)

        def frozen(error: NoKVError | None, _region: Region | None) -> None:
            if error is not None:
                self._end(run, error)
            else:
                run.gather_until_ns = min(run.deadline_ns, self._now_ns() + GATHER_NS)
                source.host.tell_commit(merge.source_id)  # A busy leader has sent the entry only to a quorum so far.
                self._gather(run, source.host)

        source.propose_merge_step(MergeEntry(MergeStep.FREEZE, merge), run.deadline_ns, frozen)
        self._running[merge.source_id] = run

    def _gather(self, run: _Run, host: MultiRaftHost) -> None:
        """Poll until MERGE can be proposed. This does not wait for ticks, because the source is refusing writes."""
        if self._running.get(run.merge.source_id) is run and not run.proposed:
            self._go_on(run)
            host.soon(lambda: self._gather(run, host))

    def _go_on(self, run: _Run) -> None:
        """Propose MERGE if every replica of the source has FREEZE, or end the merge if it cannot succeed."""
        merge = run.merge
        source, target = self._router.find(merge.source_id), self._router.find(merge.target_id)
        if source is None or target is None or not source.serves_own_term or not target.serves_own_term:
            self._end(run, Unavailable("the leadership of one of the regions has moved"))
            return
        frozen = source.applier.frozen
        if frozen is None or frozen.merge != merge:
            self._end(run, Unavailable("the merge was cancelled meanwhile"))
            return
        followers = source.raw.status().progress  # empty if Raft already knows of another leader
        have_freeze = {peer_id for peer_id, progress in followers.items() if progress.match >= frozen.index}
        behind = [peer.store_id for peer in source.region.peers if peer.peer_id not in have_freeze]
        if behind:
            if self._now_ns() >= run.gather_until_ns:
                names = ", ".join(map(str, sorted(behind)))
                self._end(run, DeadlineExceeded(f"the replicas of region {merge.source_id} on {names} do not follow"))
            return

        step = MergeEntry(MergeStep.MERGE, merge, frozen.index, frozen.term)
        try:
            target.propose_merge_step(step, run.deadline_ns, partial(self._end, run))
        except Busy as error:  # The target cannot take the entry yet, so the next poll tries again.
            if self._now_ns() >= run.gather_until_ns:
                self._end(run, error)
        except NoKVError as error:
            self._end(run, error)
        else:
            run.proposed = True

    def _end(self, run: _Run, error: NoKVError | None, region: Region | None = None) -> None:
        """Report the outcome to the caller of `begin`, once. A source that stays frozen is left to `tick`."""
        if self._running.pop(run.merge.source_id, None) is None:
            return
        if error is not None and not run.proposed and isinstance(error, Indeterminate):
            error = Unavailable(f"regions are not merged: {error}")  # MERGE was not proposed, and never will be
        if run.merge.source_id in self._frozen:
            self._frozen[run.merge.source_id] = CHECK_TICKS  # check it at the next tick
        run.done(error, region)

    # -- frozen regions -----------------------------------------------------------------------------------------------
    def opened(self, peer: StorePeer) -> None:
        """Track a replica that was already frozen when the store stopped."""
        if peer.applier.frozen is not None:
            self._frozen[peer.region_id] = 0

    def is_frozen(self, region_id: int) -> bool:
        return region_id in self._frozen

    def tick(self) -> None:
        """Resolve abandoned merges. Call this once per Raft tick."""
        for region_id, ticks in list(self._frozen.items()):
            peer = self._router.find(region_id)
            if peer is None or peer.applier.frozen is None:
                del self._frozen[region_id]
                continue
            due = ticks >= CHECK_TICKS
            self._frozen[region_id] = 0 if due else ticks + 1
            if due and region_id not in self._running and peer.serves_own_term:
                try:
                    self._resolve_frozen(peer, peer.applier.frozen.merge)
                except NoKVError as error:  # a leader is new or a member is down; it is checked again later
                    logger.debug("region %d waits for the end of its merge: %s", region_id, error)

    def _resolve_frozen(self, source: StorePeer, merge: RegionMerge) -> None:
        """Take the next step to end an abandoned merge, based on the local state of its target."""
        target = self._router.find(merge.target_id)
        hosted = target is not None and target.hosted
        known = target.region if target is not None and hosted else self._storage.meta.region(merge.target_id)
        leader = target.leader if target is not None else None
        epoch = None if known is None else known.epoch
        leads = target is not None and target.is_leader
        deadline_ns = self._now_ns() + STEP_NS
        match abandoned_merge_action(merge, epoch, hosted=hosted, leads=leads, leader_known=leader is not None):
            case AbandonedMergeAction.THAW:
                source.propose_merge_step(MergeEntry(MergeStep.THAW, merge), deadline_ns, _ignore_result)
            case AbandonedMergeAction.DECLINE:
                assert target is not None
                target.propose_merge_step(MergeEntry(MergeStep.DECLINE, merge), deadline_ns, _ignore_result)
            case AbandonedMergeAction.FOLLOW_TARGET:
                assert target is not None and leader is not None
                self._lead_together(source, target, leader.store_id)
            case AbandonedMergeAction.HAND_OVER:
                hand_over(source, "a merge is unfinished")
            case AbandonedMergeAction.WAIT:
                pass

    def _lead_together(self, source: StorePeer, target: StorePeer, store_id: int) -> None:
        """Bring both leaderships to `store_id`, which leads the target, or to this store if the source lags there.

        A replica of the source that needs a snapshot gets none before the thaw, so waiting for it would never end.
        """
        successor = source.region.peer_on(store_id)
        caught_up = {member.peer_id for member in members_seen_by(source) if member.active and not member.behind}
        if successor is not None and successor.peer_id in caught_up:
            transfer_leader(source, successor.peer_id, "a merge is unfinished")
        elif self._now_ns() >= self._next_request_ns:
            self._next_request_ns = self._now_ns() + REQUEST_COOLDOWN_NS
            target.host.transfer_leader(target.region_id, target.peer_id, "a merge is unfinished")

    # -- applied entries ----------------------------------------------------------------------------------------------
    def applied(self, peer: StorePeer, applied: AppliedMerge) -> StorePeer | None:
        """Act on an applied step. If it has ended the source's replica, return that replica."""
        step = applied.entry
        if step.step is MergeStep.FREEZE:
            self._frozen[peer.region_id] = 0
        elif step.step is MergeStep.THAW:
            self._frozen.pop(peer.region_id, None)
            logger.info("region %d serves again: it was not merged", peer.region_id)
        elif step.step is MergeStep.MERGE:
            assert applied.source is not None
            source = self._router.find(applied.source.region_id)
            assert source is not None, "the applier has asked for it"
            self._unflushed.add(source.region_id)
            self._take_over(source, applied.source, Frozen(step.merge, step.index, step.term))
            if peer.is_leader:
                peer.host.tell_commit(peer.region_id)  # the source's other replicas can then end without delay
            return source
        return None

    def _take_over(self, source: StorePeer, region: Region, frozen: Frozen) -> None:
        """Stop the source's replica. Its log stays until the merge is flushed, because a crash would replay it."""
        self._merged.add(frozen)
        self._frozen.pop(region.region_id, None)
        self._replicas.end_peer(source, gone(region))

    def source_of(self, step: MergeEntry, /) -> Applier:
        """Return the applier of the merge's source, applied up to FREEZE. Raises LogLost if that is impossible.

        The entry in the target's log proves that FREEZE is committed, even if the source's replica has not learned that
        from Raft yet.
        """
        source = self._apply_up_to(step.merge.source_id, step.index, step.term)
        if source is None:
            raise LogLost(f"region {step.merge.source_id} has become a part of this one, and is not whole here")
        return source.applier

    def _apply_up_to(self, region_id: int, index: int, term: int) -> StorePeer | None:
        """Apply the region's log up to this committed entry, and return its local replica.

        Return None if there is no such replica, or if its log does not have the entry.
        """
        peer = self._router.find(region_id)
        if peer is None or not peer.hosted:
            # The replica may not exist yet, because its parent has not applied the split that creates it.
            split = self._unapplied_splits().get(region_id)
            if split is None:
                return None
            parent = self._apply_up_to(split.region_id, split.log_index, split.term)
            if parent is None:
                return None
            peer = self._router.find(region_id)
            if peer is None or not peer.hosted:
                return None
        applied = peer.applied.index
        if applied < index:
            log = peer.log
            if log.last_index() < index or log.term(index) != term:
                return None
            peer.raw.state.log.commit_to(index)
            peer.apply_now(log.entries(applied + 1, index + 1, ALL_BYTES))
        return None if peer.removed else peer

    def _unapplied_splits(self) -> dict[int, _LogPosition]:
        """Map each region that an unapplied split will create to the place of that split in the parent's log.

        After a crash, the engine may have gone back to before a split whose child has changed a lot since then.
        """
        found = {}
        raftlog = self._storage.raftlog
        for parent_id in set(raftlog.group_ids()) - set(raftlog.damaged()):
            if self._merged.has_ended(parent_id):
                continue
            log, parent = raftlog.group(parent_id), self._router.find(parent_id)
            applied = parent.applied.index if parent is not None else 0
            for entry in log.entries(max(log.first_index(), applied + 1), log.last_index() + 1, ALL_BYTES):
                if entry.kind is EntryKind.NORMAL and is_admin(entry.data):
                    split = decode_split(parent_id, entry.data)
                    if split is not None:
                        found[split.child_id] = _LogPosition(parent_id, entry.index, entry.term)
        return found

    # -- the logs of regions that have ended --------------------------------------------------------------------------
    def flushed(self) -> None:
        """Remove the logs of sources whose merge has been flushed. Call this after a flush, and periodically."""
        for source_id in list(self._unflushed):
            if self._storage.meta.flushed_gone(source_id):
                self._unflushed.discard(source_id)
                self._storage.raftlog.remove(source_id, sync=False)  # the next start does it again if this is lost

    # -- snapshots ----------------------------------------------------------------------------------------------------
    def replaced_by(self, merged: tuple[Frozen, ...]) -> list[StorePeer]:
        """Return the local replicas that a snapshot with these merges replaces.

        Each is first applied as far as its log allows, so that regions that were merged into it end before it does.
        """
        found = []
        unapplied = [frozen for frozen in merged if not self._merged.has_ended(frozen.merge.source_id)]
        future_children = self._unapplied_splits() if unapplied else {}
        for frozen in unapplied:
            source_id = frozen.merge.source_id
            if self._router.find(source_id) is None and source_id not in future_children:
                continue  # the region was never on this store
            self._apply_up_to(source_id, frozen.index, frozen.term)
            peer = self._router.find(source_id)
            if peer is not None and peer.hosted:
                found.append(peer)
        return found

    def installed(self, merged: tuple[Frozen, ...], replaced: list[StorePeer]) -> None:
        """Record the merges of a snapshot that is now durable, and stop the replicas that it has replaced."""
        ended = {peer.region_id: peer for peer in replaced}
        for one in merged:
            peer = ended.get(one.merge.source_id)
            if peer is None:
                self._merged.add(one)
            else:
                self._take_over(peer, peer.region, one)
                self._storage.raftlog.remove(peer.region_id)


def _ignore_result(_error: NoKVError | None, _region: Region | None) -> None:
    """Ignore the result of a proposal. The next check of the frozen region finds out what happened."""
