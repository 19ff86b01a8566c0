"""`nokv region recover`, which revives regions without a majority from the directory of one stopped store.

The rooted log says which regions exist, and heartbeats say which of their stores run. The directory only supplies the
data, because its own descriptors may be outdated. A recovery is recorded in the log first, and changes the directory
afterwards. If it is interrupted in between, the same command completes it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from nokv.coordinator.wire import PROBLEMS_MAX
from nokv.errors import NotSupported, PreconditionFailed, UsageError, WrongCluster
from nokv.metaroot.events import RegionPublished
from nokv.operator.witness import ClusterState, Witness, beats_again
from nokv.raftstore.meta.localmeta import LocalMeta
from nokv.raftstore.offline.recover import RegionLeft, adopt_regions, regions_left
from nokv.region import EPOCH_JUMP, Peer, PeerRole, Region, RegionEpoch
from nokv.rpc.regions import region_from_pb

if TYPE_CHECKING:
    from nokv.engine.db import DB

__all__ = ["Recovery", "RecoveryPlan"]

REGIONS_PER_BATCH = 100


@dataclass(slots=True)
class _Evidence:
    """The state of the other stores."""

    state: ClusterState
    running: set[int]
    hosted: dict[int, dict[int, Region]]
    """The regions on each store that has answered, by id."""
    led: list[tuple[int, Region]]
    """The regions that those stores lead, each with the id of its leader's store."""

    def may_vote(self, region: Region, peer: Peer) -> bool:
        """Return True unless the peer's store is silent, or says that it has lost this replica."""
        if peer.store_id not in self.running:
            return False
        problems = self.state.stores[peer.store_id].problems
        if len(problems) >= PROBLEMS_MAX and peer.store_id in self.hosted:  # The list is incomplete.
            return region.region_id in self.hosted[peer.store_id]
        return not any((one.region_id, one.peer_id) == (region.region_id, peer.peer_id) for one in problems)


@dataclass(slots=True)
class RecoveryPlan:
    state: ClusterState
    regions: list[Region]
    """The regions to recover, with the ranges that the rooted log has."""
    neighbours: list[Region]
    """Working regions whose replicas here are rebuilt, because this store has missed their split from `regions`."""
    lost_stores: list[int]
    skipped: list[PreconditionFailed]
    """The reasons why further regions without a majority are left to other stores."""


class Recovery:
    """The recovery from `db`, which is the open directory of the stopped store `store_id`."""

    def __init__(self, db: DB, store_id: int) -> None:
        self._db = db
        self._store_id = store_id
        self.replicas = regions_left(db, store_id)

    def sources(self, region: Region) -> list[RegionLeft]:
        """Return the local replicas that have data of the region, in the order of their keys."""
        found = [one for one in self.replicas if one.region.overlaps(region)]
        return sorted(found, key=lambda one: one.region.start_key)

    async def plan(self, witness: Witness, region_ids: Sequence[int] = ()) -> RecoveryPlan:
        """Choose those of `region_ids`, or of all regions, that have no majority. Raises if there are none."""
        evidence = await self._evidence(witness)
        regions = [route.region for route in evidence.state.routes if self.sources(route.region)]
        regions = [self._with_newest_members(region, evidence) for region in regions]
        chosen: list[Region] = []
        skipped: list[PreconditionFailed] = []
        for region_id in region_ids:
            chosen += [one for one in self._named(region_id, regions, evidence) if one not in chosen]
        for region in () if region_ids else regions:
            if self._why_alive(region, evidence):
                continue
            try:
                self._check_covered(region)
                await self._check_newest(witness, region, evidence)
            except PreconditionFailed as error:
                skipped.append(error)
            else:
                chosen.append(region)
        if skipped and not chosen:
            raise skipped[0]
        if not chosen:
            raise PreconditionFailed(f"{self._db.path} has no region that needs a recovery", hint="start this store")
        lost = {peer.store_id for region in chosen for peer in region.peers} - evidence.running - {self._store_id}
        return RecoveryPlan(evidence.state, chosen, self._neighbours(chosen, regions, evidence), sorted(lost), skipped)

    async def carry_out(self, witness: Witness, plan: RecoveryPlan) -> None:
        """Record the recovery in the rooted log, change the directory, and read from each recovered region."""
        recovered = [await self._recovered(witness, plan, region) for region in plan.regions]
        lost_starts: dict[int, int] = {}
        with witness.connections.coordinator(plan.state.holder) as coordinator:
            for at in range(0, len(recovered), REGIONS_PER_BATCH):
                batch = recovered[at : at + REGIONS_PER_BATCH]
                try:
                    lost_starts = await coordinator.recover_regions(batch, plan.lost_stores)
                except NotSupported:  # Release 0.5.0 fences a lost store only when that starts.
                    await coordinator.publish_all([RegionPublished(region) for region in batch])
        adopt_regions(self._db, self._store_id, recovered, plan.neighbours, lost_starts)

    async def _evidence(self, witness: Witness) -> _Evidence:
        state = await witness.state()
        cluster_id = LocalMeta(self._db).identity().cluster_id
        if cluster_id not in ("", state.status.cluster_id):
            raise WrongCluster(
                f"{self._db.path} belongs to cluster {cluster_id}, which {state.holder} does not serve",
                hint="correct --coordinator-addr",
            )
        members = {number: view for number, view in state.stores.items() if view.liveness != "tombstone"}
        silent = members.keys() - await witness.beating(state, members)
        answers = await witness.connections.each(witness.answer_of(view) for view in members.values())
        state = await witness.state()
        # The calls to unreachable stores can take seconds, in which one may return. A new incarnation does not show
        # that, because another recovery gives one to each lost store.
        silent -= {one for one in silent if beats_again(members[one], state.store(one))}
        evidence = _Evidence(state, state.stores.keys() - silent, {}, [])
        for answer in filter(None, answers):
            hosted = {one.region_id: region_from_pb(one) for one in answer.regions}
            evidence.running.add(answer.store_id)
            evidence.hosted[answer.store_id] = hosted
            evidence.led += [(answer.store_id, hosted[one]) for one in answer.leader_region_ids if one in hosted]
        if self._store_id not in members:
            raise PreconditionFailed(f"store {self._store_id} has left the cluster for good")
        if self._store_id in evidence.running:
            raise PreconditionFailed(
                f"store {self._store_id} runs at {members[self._store_id].store.address}, on another directory",
                hint="stop it, then run this again",
            )
        return evidence

    def _with_newest_members(self, region: Region, evidence: _Evidence) -> Region:
        """Return the region with its newest known members. A leader may have died before it published a change."""
        known = [region, *(one.region for one in self.replicas if one.region.region_id == region.region_id)]
        known += [hosted[region.region_id] for hosted in evidence.hosted.values() if region.region_id in hosted]
        newest = max(known, key=lambda one: one.epoch.conf_version)
        epoch = replace(region.epoch, conf_version=newest.epoch.conf_version)
        return replace(region, peers=newest.peers, former_voters=newest.former_voters, epoch=epoch)

    def _named(self, region_id: int, regions: list[Region], evidence: _Evidence) -> list[Region]:
        """Return the regions without a majority that share a local replica with the region `region_id`."""
        replicas = [one for one in self.replicas if one.region.region_id == region_id]
        replicas += [one for region in regions if region.region_id == region_id for one in self.sources(region)]
        meant = [region for region in regions if any(region.overlaps(one.region) for one in replicas)]
        if not meant:
            raise UsageError(f"{self._db.path} has no replica of region {region_id}")
        lost = [region for region in meant if not self._why_alive(region, evidence)]
        if not lost:
            raise PreconditionFailed(
                f"region {meant[0].region_id} {self._why_alive(meant[0], evidence)}: nothing to recover",
                hint="start this store: it catches up, or is rebuilt, by itself",
            )
        for region in lost:
            self._check_covered(region)
        return lost

    def _why_alive(self, region: Region, evidence: _Evidence, *, with_this_store: bool = True) -> str:
        """Return the reason why the region needs no recovery, or "" if it needs one."""
        for store_id, led in evidence.led:
            if led.overlaps(region) and not _is_from_before_recovery(led, region):
                return f"has a leader on store {store_id}"
        present = {peer.store_id for peer in region.peers if evidence.may_vote(region, peer)}
        is_intact = not any(one.forgot or _is_from_before_recovery(one.region, region) for one in self.sources(region))
        if with_this_store and is_intact:
            present.add(self._store_id)
        return "has a majority among this store and the running ones" if region.has_majority(present) else ""

    def _check_covered(self, region: Region) -> None:
        reached = region.start_key
        for one in self.sources(region):
            if one.region.contains(reached):
                reached = one.region.end_key
                if not reached or not region.contains(reached):
                    return
        raise PreconditionFailed(
            f"{self._db.path} has only a part of the keys of region {region.region_id}",
            hint="recover it on another store",
        )

    async def _check_newest(self, witness: Witness, region: Region, evidence: _Evidence) -> None:
        """Raise PreconditionFailed if another store is known to have a newer replica of the region."""
        region_id = region.region_id
        hint = f"recover it there, or accept the older data with --region {region_id}"
        if region.peer_on(self._store_id) is None:
            raise PreconditionFailed(f"region {region_id} has moved to other stores", hint=hint)
        last_index = max((one.last_index for one in self.replicas if one.region.region_id == region_id), default=0)
        for peer in region.peers:
            if region_id in evidence.hosted.get(peer.store_id, ()):
                with witness.connections.store(evidence.state.stores[peer.store_id].store.address) as store:
                    status = await store.region_status(region_id)
                if status.applied_index > last_index:
                    raise PreconditionFailed(f"store {peer.store_id} has more of region {region_id}", hint=hint)

    def _neighbours(self, chosen: list[Region], regions: list[Region], evidence: _Evidence) -> list[Region]:
        """Return the other regions in the replicas that the recovery uses up. Raises if one needs its replica."""
        chosen_ids = {region.region_id for region in chosen}
        used = [one.region for region in chosen for one in self.sources(region)]
        neighbours = [one for one in regions if one.region_id not in chosen_ids and any(map(one.overlaps, used))]
        for region in neighbours:
            if not self._why_alive(region, evidence, with_this_store=False):
                raise PreconditionFailed(
                    f"the recovery would use up this store's outdated replica of region {region.region_id}, "
                    "which has no majority without it",
                    hint=f"keep this store stopped, and first recover region {region.region_id} on another one",
                )
        return neighbours

    async def _recovered(self, witness: Witness, plan: RecoveryPlan, region: Region) -> Region:
        """Return the region with this store as its only member, and an epoch that no other replica has reached."""
        sources = self.sources(region)
        own = region.peer_on(self._store_id)
        # A store that starts deletes a replica whose peer id the log does not list, so the local id has priority.
        own = next((one.peer for one in sources if one.region.region_id == region.region_id), own)
        if own is None:
            with witness.connections.coordinator(plan.state.holder) as coordinator:
                own = Peer(await coordinator.alloc_id(), self._store_id)
        epochs = [region.epoch, *(one.region.epoch for one in sources)]
        conf_version = max(epoch.conf_version for epoch in epochs) + EPOCH_JUMP
        version = max(epoch.version for epoch in epochs) + EPOCH_JUMP
        voter = replace(own, role=PeerRole.VOTER)
        epoch = RegionEpoch(conf_version, version)
        return Region(region.region_id, region.start_key, region.end_key, epoch, (voter,), boundary=region.boundary)


def _is_from_before_recovery(replica: Region, region: Region) -> bool:
    """Return True if the log has recorded a recovery of `region`, of which the descriptor `replica` knows nothing."""
    return len(region.peers) == 1 and region.epoch.conf_version - replica.epoch.conf_version >= EPOCH_JUMP // 2
