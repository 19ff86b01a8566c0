"""Chooses the automatic merges of a store, which merger.py carries out. Everything runs on one event loop.

Every region that is being written has its own Raft entries, and a transaction across regions needs locks. So written
neighbours *join* into a large region, which is divided again only to be copied. Regions without writes cost nothing,
and need no copy after an outage, so those are merged only if they are small.

Each store finds the same groups among its own replicas, and the leader of a group's first region takes in the others.
Only regions on the same stores are merged. The coordinator keeps neighbours together (coordinator/replicas.py).
"""

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from nokv.cluster.raftstore.control_port import ControlPort
from nokv.cluster.raftstore.data.sizes import region_size
from nokv.cluster.raftstore.hosting.router import Router
from nokv.cluster.raftstore.operations.merger import Merger
from nokv.cluster.raftstore.options import SizeLimits
from nokv.cluster.raftstore.peer_stores import PeerStores
from nokv.cluster.raftstore.plans.catch_up import CatchUps
from nokv.cluster.raftstore.replica.leadership import members_seen_by
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.cluster.raftstore.tasks import StoreTasks
from nokv.engine.db import DB
from nokv.errors import Busy, DeadlineExceeded, NoKVError
from nokv.rpc.region import SMALL_REGION_BYTES, Boundary, Region

logger = logging.getLogger("nokv.raftstore")

IDLE_CHECKS, WRITTEN_CHECKS = 10, 3
"""A region counts as idle or as written once this many consecutive checks have found it so."""
COOLDOWN_CHECKS = 60
"""A merge that has timed out has held up its clients, so its regions are left out of this many checks."""


@dataclass(eq=False, repr=False, kw_only=True)
class Joiner:
    """Runs the two loops that look for neighbours to merge. `split_above_ops` is the store's option of that name."""

    db: DB
    router: Router
    catch_ups: CatchUps
    size_limits: Callable[[], SizeLimits]
    split_above_ops: int
    control: ControlPort
    peers: PeerStores
    tasks: StoreTasks
    merger: Merger

    async def merge_idle(self, after_s: float) -> None:
        """Run forever, and merge the small neighbours that have not been written or changed for `after_s`."""
        streaks = _Streaks(IDLE_CHECKS, self.catch_ups, written=False)
        while True:
            await asyncio.sleep(after_s / IDLE_CHECKS)
            streaks.check(self.router.all_hosted())
            # The result stays within a quarter of the size at which regions are split, unless splits are off.
            size_max = min(SMALL_REGION_BYTES, self.size_limits().split_bytes // 4 or SMALL_REGION_BYTES)
            await self._merge_all(streaks, size_max, "both regions are small and idle")

    async def join_written(self, after_s: float) -> None:
        """Run forever, and join the neighbours that have been written for `after_s`, with no copy beside them."""
        streaks = _Streaks(WRITTEN_CHECKS, self.catch_ups, written=True)
        while True:
            await asyncio.sleep(after_s / WRITTEN_CHECKS)
            if size_max := self.size_limits().join_bytes:
                streaks.check(self.router.all_hosted())
                await self._merge_all(streaks, size_max, "both regions are being written")

    async def _merge_all(self, streaks: _Streaks, size_max: int, reason: str) -> None:
        """Merge each run of due neighbours from its lower end, and begin a new target when one would become too large.

        Every store adds up the sizes of the whole run, also where it leads nothing, so all arrive at the same targets.
        """
        for run in _runs(streaks.due()):
            target, total = run[0], await self._size_of(run[0].region)
            for source in run[1:]:
                size = await self._size_of(source.region)
                try:
                    if total + size > size_max or await self._are_busy(target, source):
                        target, total = source, 0
                    elif _is_followed_by_all(target) and streaks.is_due(source) and _may_merge(target, source):
                        await self._check_disks(source.region)
                        await self.merger.merge(target.region_id, source.region_id, reason=reason)
                        logger.info("region %d has taken in region %d: %s", target.region_id, source.region_id, reason)
                except NoKVError as error:
                    logger.info("regions %d and %d cannot be merged now: %s", target.region_id, source.region_id, error)
                    if isinstance(error, DeadlineExceeded):
                        streaks.cool_down(run)
                    break
                total += size

    async def _check_disks(self, source: Region) -> None:
        """Raise Busy if a replica has a slow disk, because a merge stops its source until every replica has synced."""
        try:
            slow = source.stores() & await self.control.slow_stores()
        except DeadlineExceeded as error:  # No client was held up, so the regions need no cooldown.
            raise Busy(str(error)) from error
        if slow:
            raise Busy(f"store {min(slow)} has a slow disk")

    async def _size_of(self, region: Region) -> int:
        return (await self.tasks.in_thread(lambda: region_size(self.db, region))).used_bytes

    async def _are_busy(self, *neighbours: StorePeer) -> bool:
        """Return True if the regions have so much load that they might soon be split for it again."""
        if not self.split_above_ops:
            return False
        load = 0
        for peer in neighbours:
            if not (address := peer.address_of(peer.leader)):
                raise Busy(f"region {peer.region_id} has no leader now")
            async with self.peers.at(address) as leader:
                load += (await leader.region_status_message(peer.region_id)).operations_per_s
        return 2 * load > self.split_above_ops  # The load must have room to double.


class _Activity(NamedTuple):
    """The state of a replica at one check. Its applied index would also advance with the empty entries for watchers."""

    commands: int
    region: Region

    @classmethod
    def of(cls, peer: StorePeer) -> _Activity:
        return cls(peer.commands_applied, peer.region)


class _Streaks:
    """Counts the consecutive checks in which each replica was written or, unless `written`, has not changed."""

    def __init__(self, checks: int, catch_ups: CatchUps, *, written: bool) -> None:
        self._checks = checks
        self._catch_ups = catch_ups
        self._written = written
        self._seen: dict[StorePeer, _Activity] = {}
        self._counts: dict[StorePeer, int] = {}

    def check(self, hosted: Sequence[StorePeer]) -> None:
        """Compare the replicas with the previous check. One that does not continue its streak starts again from 0."""
        earlier, self._seen = self._seen, {peer: _Activity.of(peer) for peer in hosted}
        counts, self._counts = self._counts, {}
        incomplete: set[frozenset[int]] = set()  # the old and the new voters of the regions that lack a replica
        for peer, before in earlier.items():
            now = self._seen.get(peer)
            if now is None:
                continue
            was_written, was_idle = now.commands > before.commands, now == before
            continues_streak = was_written if self._written else was_idle
            if continues_streak:
                self._counts[peer] = counts.get(peer, 0) + 1
            if self._written and (self._catch_ups.find(peer.region_id) or _lacks_member(peer, before.region)):
                incomplete |= {before.region.voter_stores(), now.region.voter_stores()}
                incomplete.add(frozenset(now.region.destination))
        # The other regions of those voters may be parts that wait for their turn to be copied.
        if incomplete:
            for peer in self._counts:
                if peer.region.voter_stores() in incomplete:
                    self._counts[peer] = min(self._counts[peer], 0)  # This ends a streak, but keeps a cooldown.

    def due(self) -> list[StorePeer]:
        """Return the replicas whose streak is long enough for a merge, in the order of their keys."""
        return sorted(filter(self.is_due, self._counts), key=lambda peer: peer.region.start_key)

    def is_due(self, peer: StorePeer) -> bool:
        """Return True if the streak is long enough. An idle replica must also be unchanged since the last check."""
        return self._counts[peer] >= self._checks and (self._written or _Activity.of(peer) == self._seen[peer])

    def cool_down(self, peers: Sequence[StorePeer]) -> None:
        """Leave these replicas out of the next checks, by giving them a negative count."""
        self._counts.update(dict.fromkeys(peers, -COOLDOWN_CHECKS))


def _runs(replicas: Sequence[StorePeer]) -> Iterator[list[StorePeer]]:
    """Return the sequences in which each replica could be merged with the next, if this store leads any."""
    runs: list[list[StorePeer]] = []
    previous: StorePeer | None = None
    for peer in replicas:
        if previous is None or not _may_merge(previous, peer):
            runs.append([])
        runs[-1].append(peer)
        previous = peer
    # The last replica of a run is never a target, so leading it does not count.
    return (run for run in runs if any(peer.is_leader for peer in run[:-1]))


def _may_merge(lower: StorePeer, upper: StorePeer) -> bool:
    """Return True if the regions meet at a boundary that no operator has set, and have the same stores.

    All replicas of both must be voters.
    """
    left, right = lower.region, upper.region
    if left.end_key != right.start_key or right.boundary is Boundary.OPERATOR:
        return False
    return left.stores() == left.voter_stores() == right.voter_stores() == right.stores()


def _lacks_member(peer: StorePeer, before: Region) -> bool:
    """Return True if the region has other members than `before`, a learner, a single voter or a member that is down."""
    region = peer.region
    if region.peers != before.peers or not 1 < len(region.voters()) == len(region.peers):
        return True
    return peer.is_leader and not peer.raw.quiet and not all(member.ready for member in members_seen_by(peer))


def _is_followed_by_all(peer: StorePeer) -> bool:
    """Return True if the replica leads, and all members are alive and have its data."""
    if not peer.is_leader:
        return False
    if any(one.match + 1 < peer.log.first_index() for one in peer.raw.state.progress.values()):
        return False  # The next entry that a member needs has left the log, so it needs a snapshot.
    return all(member.ready for member in members_seen_by(peer))
