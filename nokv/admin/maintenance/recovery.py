"""`nokv region recover`, which revives regions without a majority from the directory of one stopped store.

Raft cannot change the members of a group that has lost its majority. A recovery therefore goes around it, like etcd's
`--force-new-cluster` and TiKV's unsafe recovery: it makes one replica the only member of its region, with an epoch far
beyond that of every other replica. Writes that only the lost replicas had are gone. Most of this module checks that the
loss is unavoidable: the region really has no majority, and no running store is known to have more of its data.

The rooted log says which regions exist, and heartbeats say which of their stores run. The directory only supplies the
data, because its own descriptors may be outdated: after a missed split or merge, one local replica may hold the keys of
several regions, or the reverse. A recovery is recorded in the log first, and changes the directory afterwards. If it is
interrupted in between, the same command completes it.

Besides replicas, a directory may have outdated ranges: data that the store has kept, but no longer serves.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import TYPE_CHECKING

from nokv.admin.core.admin import Admin
from nokv.admin.core.state import ClusterState
from nokv.admin.maintenance.liveness import (
    answer_of,
    has_new_heartbeat,
    running_stores,
)
from nokv.api.hints import Hint, Needs
from nokv.cluster.coordinator.repairs import USUAL_REPLICAS
from nokv.cluster.coordinator.wire import PROBLEMS_MAX
from nokv.cluster.keyspace import KeyRange, complement
from nokv.cluster.raftstore.data.outdated import key_ranges, without
from nokv.cluster.raftstore.meta.localmeta import LocalMeta
from nokv.cluster.raftstore.offline.recover import RegionLeft, adopt_regions, regions_left
from nokv.errors import PreconditionFailed, UsageError, WrongCluster
from nokv.rpc.region import EPOCH_JUMP, Peer, PeerRole, Region, RegionEpoch, region_name
from nokv.rpc.region_wire import region_from_pb

if TYPE_CHECKING:
    from nokv.engine.db import DB

REGIONS_PER_BATCH = 100
UNKNOWN_JUMPS = 16
"""The epoch of a lost region that the log lacks is taken to be at most this many jumps beyond all that it has."""


class NothingToRecover(PreconditionFailed):
    """Every region has a majority, or would have one after a start of the store."""


class NoCopyLeft(PreconditionFailed):
    """Neither the directory nor a running store has all keys of some regions, so they can only be recreated."""


@dataclass(slots=True)
class _Evidence:
    """The state of the other stores."""

    state: ClusterState
    running: set[int]
    hosted: dict[int, dict[int, Region]]
    """The regions on each store that has answered, by id."""
    led: list[tuple[int, Region]]
    """The regions that those stores lead, each with the id of its leader's store."""
    stored: dict[int, list[Region]]
    """The ranges in which each of those stores has data, whether it serves them or not."""

    def may_vote(self, region: Region, peer: Peer) -> bool:
        """Return True unless the peer's store is silent, or says that it has lost this replica."""
        if peer.store_id not in self.running:
            return False
        problems = self.state.stores[peer.store_id].problems
        if len(problems) >= PROBLEMS_MAX and peer.store_id in self.hosted:  # The list is incomplete.
            return region.region_id in self.hosted[peer.store_id]
        return not any((lost.region_id, lost.peer_id) == (region.region_id, peer.peer_id) for lost in problems)


@dataclass(slots=True)
class RecoveryPlan:
    state: ClusterState
    regions: list[Region]
    """The regions to recover, with the ranges that the rooted log has."""
    neighbours: list[Region]
    """Working regions whose replicas here are rebuilt, because this store has missed their split from `regions`."""
    lost_stores: list[int]
    skipped: dict[Region, PreconditionFailed]
    """Further regions without a majority, each with the reason why it is left to other stores."""
    gone: list[Region]
    """Further regions without a majority, with keys that neither this directory nor any running store has."""


class Recovery:
    """The recovery from `db`, which is the open directory of the stopped store `store_id`.

    `options` are the words with which the user has named the cluster, for the hints that suggest another recovery.
    """

    def __init__(self, db: DB, store_id: int, options: Sequence[str] = ()) -> None:
        self._options = options
        self._db = db
        self._store_id = store_id
        self.replicas = regions_left(db, store_id)
        """The replicas and the outdated ranges in the directory."""
        meta = LocalMeta.find(db)
        self._gaps = [] if meta is None else meta.gaps()
        self._rebuilt_ids = set() if meta is None else {one.region_id for one in meta.lost_replicas()}
        self._sources: dict[KeyRange, list[RegionLeft]] = {}  # caches the results of `sources`
        self._by_id = {local.region.region_id: local for local in self.replicas if not local.is_outdated}

    def _replicas_of(self, region_id: int) -> list[RegionLeft]:
        """Return a list with the local replica of this region, or an empty one. An outdated range is no replica."""
        return [self._by_id[region_id]] if region_id in self._by_id else []

    def sources(self, region: Region) -> list[RegionLeft]:
        """Return the local replicas and outdated ranges that have data of the region, in the order of their keys."""
        keys = region.start_key, region.end_key
        if keys not in self._sources:
            overlapping = [local for local in self.replicas if local.region.overlaps(region)]
            self._sources[keys] = sorted(overlapping, key=lambda local: local.region.start_key)
        return self._sources[keys]

    def missing(self, region: Region) -> list[KeyRange]:
        """Return the parts of the region's range of which the directory has no data."""
        return without(key_ranges([region]), key_ranges(local.region for local in self.sources(region)))

    async def plan(self, admin: Admin, region_ids: Sequence[int] = (), *, recreate_empty: bool = False) -> RecoveryPlan:
        """Choose those of `region_ids`, or of all regions, that have no majority. Raises if there are none.

        A region of which the directory lacks some or all keys is chosen only with `recreate_empty`.
        """
        evidence = await self._evidence(admin)
        regions = [self._with_newest_members(route.region, evidence) for route in evidence.state.routes]
        regions += self._uncovered(regions)
        chosen: list[Region] = []
        gone: list[Region] = []
        skipped: dict[Region, PreconditionFailed] = {}

        # A region that the user names is recovered even from an older replica. Any obstacle to it is an error.
        for region_id in region_ids:
            named = self._named(region_id, regions, evidence, recreate_empty=recreate_empty)
            chosen += [region for region in named if region not in chosen]

        # Without names, the regions that are better recovered on another store are skipped.
        for region in () if region_ids else regions:
            if self._why_alive(region, evidence):
                continue
            lacks_keys = bool(self.missing(region))
            try:
                if lacks_keys:
                    self._check_nowhere_else(region, evidence)
                else:
                    await self._check_newest(admin, region, evidence)
            except PreconditionFailed as error:
                skipped[region] = error
                continue
            if lacks_keys and not recreate_empty:
                gone.append(region)
            else:
                chosen.append(region)

        # If nothing can be recovered here, the error names the most serious reason.
        if gone and not chosen:
            raise self.nothing_left(gone)
        if skipped and not chosen:
            raise next(iter(skipped.values()))
        if not chosen:
            raise NothingToRecover(f"{self._db.path} has no region that needs a recovery", hint="start this store")
        lost = {peer.store_id for region in chosen for peer in region.peers} - evidence.running - {self._store_id}
        neighbours = self._neighbours(chosen, regions, evidence)
        return RecoveryPlan(
            evidence.state, regions=chosen, neighbours=neighbours, lost_stores=sorted(lost), skipped=skipped, gone=gone
        )

    def nothing_left(self, regions: Sequence[Region]) -> NoCopyLeft:
        """Return the error which says that neither this directory nor a running store has all keys of `regions`."""
        lacks = []
        for region in regions:
            share = "only a part of the keys" if self.sources(region) else "no replica"
            lacks.append(f"{share} of {region_name(region.region_id)}")
        stores = sorted({peer.store_id for region in regions for peer in region.peers} - {self._store_id})
        others = ", ".join(map(str, stores))
        if not stores:
            condition = "" if all(region.peers for region in regions) else "if no other disk has these keys"
        elif len(stores) == 1:
            condition = f"if the disk of store {others} is lost too; otherwise recover there"
        else:
            condition = f"if the disks of the stores {others} are lost too; otherwise recover on one of them"
        hint = Hint(
            "region recover --db {} --recreate-empty",
            self._db.path,
            needs=Needs.NOTHING,
            condition=condition,
            loses_data=True,
        )
        named = [word for region in regions for word in ("--region", region.region_id)]
        hint = hint.followed_by([*(named if all(region.peers for region in regions) else ["--all"]), *self._options])
        return NoCopyLeft(f"{self._db.path} has {' and '.join(lacks)}, and no running store has more", hint=hint)

    async def carry_out(self, admin: Admin, plan: RecoveryPlan) -> None:
        """Record the recovery in the rooted log, change the directory, and read from each recovered region."""
        recovered = [await self._recovered(admin, plan, region) for region in plan.regions]
        lost_starts: dict[int, int] = {}
        coordinator = admin.coordinator(plan.state.holder)
        for start in range(0, len(recovered), REGIONS_PER_BATCH):
            batch = recovered[start : start + REGIONS_PER_BATCH]
            lost_starts = await coordinator.recover_regions(batch, plan.lost_stores)
        adopt_regions(self._db, self._store_id, recovered, plan.neighbours, lost_starts)

    async def _evidence(self, admin: Admin) -> _Evidence:
        """Find out which stores run and what they have. Raises unless this store is a stopped member of the cluster."""
        state = await admin.state()
        cluster_id = LocalMeta(self._db).identity().cluster_id
        if cluster_id not in ("", state.status.cluster_id):
            raise WrongCluster(
                f"{self._db.path} belongs to cluster {cluster_id}, which {state.holder} does not serve",
                hint="correct --coordinator-addr",
            )

        # Find the silent stores by their heartbeats, and ask all stores for their regions.
        members = state.members()
        silent = members.keys() - await running_stores(admin, state, members)
        answers = await admin.each(answer_of(admin, view) for view in members.values())
        state = await admin.state()
        # The calls to unreachable stores can take seconds, in which one may return. A new incarnation does not show
        # that, because another recovery gives one to each lost store.
        silent -= {store_id for store_id in silent if has_new_heartbeat(members[store_id], state.store(store_id))}

        # A store that has answered runs, whatever its heartbeats say.
        evidence = _Evidence(state, running=state.stores.keys() - silent, hosted={}, led=[], stored={})
        for answer in filter(None, answers):
            hosted = {region.region_id: region_from_pb(region) for region in answer.regions}
            evidence.running.add(answer.store_id)
            evidence.hosted[answer.store_id] = hosted
            evidence.stored[answer.store_id] = [*hosted.values(), *map(region_from_pb, answer.unserved)]
            evidence.led += [(answer.store_id, hosted[led]) for led in answer.leader_region_ids if led in hosted]

        if self._store_id not in state.stores:
            raise PreconditionFailed(
                f"the rooted log does not know store {self._store_id}",
                hint="start it once so that it registers, then stop it and run this again",
            )
        if self._store_id not in members:
            raise PreconditionFailed(f"store {self._store_id} has left the cluster for good")
        if self._store_id in evidence.running:
            raise PreconditionFailed(
                f"store {self._store_id} runs at {members[self._store_id].store.address}, on another directory",
                hint="stop it, then run this again",
            )
        return evidence

    def _uncovered(self, regions: Sequence[Region]) -> list[Region]:
        """Return regions without an id or members for the keys that none of `regions` covers.

        A rooted log that was rebuilt from some of the stores has such keys. One without any region is merely new. The
        results end at the borders of the local replicas, so that each of these can be recovered alone.
        """
        borders = sorted({key for keys in key_ranges(local.region for local in self.replicas) for key in keys})
        uncovered = []
        for low, high in complement(key_ranges(regions)) if regions else ():
            inside = [key for key in borders if low < key and (not high or key < high)]
            uncovered += [Region(0, start, end) for start, end in pairwise([low, *inside, high])]
        return uncovered

    def _with_newest_members(self, region: Region, evidence: _Evidence) -> Region:
        """Return the region with its newest known members. A leader may have died before it published a change."""
        known = [region, *(one.region for one in self._replicas_of(region.region_id))]
        known += [hosted[region.region_id] for hosted in evidence.hosted.values() if region.region_id in hosted]
        newest = max(known, key=lambda one: one.epoch.conf_version)
        epoch = replace(region.epoch, conf_version=newest.epoch.conf_version)
        return replace(region, peers=newest.peers, former_voters=newest.former_voters, epoch=epoch)

    def _named(
        self, region_id: int, regions: list[Region], evidence: _Evidence, *, recreate_empty: bool
    ) -> list[Region]:
        """Return the region `region_id` and those that share a local replica with it, if they have no majority.

        A recovery uses up a whole replica, but takes only its own keys from an outdated range. The other regions in
        that range are therefore left alone, because other stores may have newer data of them.
        """
        # 1. Find the regions that the user means: the named one, and all in the ranges of the replicas that it uses.
        named = [region for region in regions if region.region_id == region_id]
        replicas = [*self._replicas_of(region_id), *(local for region in named for local in self.sources(region))]
        used = [local.region for local in replicas if not local.is_outdated]
        if not named and not used:  # The region has been merged away, and only its outdated data still has its id.
            replicas = [local for local in self.replicas if local.region.region_id == region_id]
            used = [local.region for local in replicas]
        meant = [region for region in regions if region in named or any(map(region.overlaps, used))]

        # 2. At least one of them must need a recovery.
        lost = [region for region in meant if not self._why_alive(region, evidence)]
        if not lost and not replicas:
            raise UsageError(f"{self._db.path} has no replica of region {region_id}")
        if not lost:
            raise PreconditionFailed(
                f"{region_name(meant[0].region_id)} {self._why_alive(meant[0], evidence)}: nothing to recover",
                hint="start this store: it catches up, or is rebuilt, by itself",
            )

        # 3. Missing keys are given up only if no running store has them, and the user has agreed.
        incomplete = [region for region in lost if self.missing(region)]
        for region in incomplete:
            self._check_nowhere_else(region, evidence)
        if incomplete and not recreate_empty:
            raise self.nothing_left(incomplete)
        return lost

    def _why_alive(self, region: Region, evidence: _Evidence, *, with_this_store: bool = True) -> str:
        """Return the reason why the region needs no recovery, or "" if it needs one."""
        for store_id, led in evidence.led:
            if led.overlaps(region) and not _is_from_before_recovery(led, region):
                return f"has a leader on store {store_id}"
        present = {peer.store_id for peer in region.peers if evidence.may_vote(region, peer)}
        if with_this_store and self._would_vote(region):
            present.add(self._store_id)
        return "has a majority among this store and the running ones" if region.has_majority(present) else ""

    def _would_vote(self, region: Region) -> bool:
        """Return True if this store would vote in the region after a start."""
        replicas = [local for local in self.sources(region) if not local.is_outdated]
        if replicas:
            return not any(local.forgot or _is_from_before_recovery(local.region, region) for local in replicas)
        # In a gap it would start an empty replica, which can elect another member but cannot lead.
        is_in_gap = any(gap.contains(region.start_key) for gap in self._gaps)
        return is_in_gap and len(region.peers) > 1 and region.region_id not in self._rebuilt_ids

    def _check_nowhere_else(self, region: Region, evidence: _Evidence) -> None:
        """Raise PreconditionFailed if a running store has data that this directory lacks for the region."""
        missing = [Region(region.region_id, start, end) for start, end in self.missing(region)]
        for store_id, stored in sorted(evidence.stored.items()):
            if any(held.overlaps(keys) for held in stored for keys in missing):
                raise PreconditionFailed(
                    f"store {store_id} has keys of {region_name(region.region_id)} that {self._db.path} lacks",
                    hint=f"recover it on store {store_id}. If that lacks keys too, stop it and run this again",
                )

    async def _check_newest(self, admin: Admin, region: Region, evidence: _Evidence) -> None:
        """Raise PreconditionFailed if another store is known to have a newer replica of the region."""
        region_id = region.region_id
        named_id = region_id or self.sources(region)[0].region.region_id
        hint = f"recover it on a store with newer data, or accept the older data with --region {named_id}"

        # Without a member here, the data is left over from a removed replica. It is used until that has been replaced.
        if region.peer_on(self._store_id) is None:
            if region.peers:
                has_moved = self._was_replaced(region, evidence)
            else:  # The log does not have the region, so only this store's last descriptor says who its members were.
                has_moved = any(old.region.peer_on(self._store_id) is None for old in self.sources(region))
            if has_moved:
                raise PreconditionFailed(f"region {named_id} has moved to other stores", hint=hint)
            for peer in region.voters():  # Its store sends heartbeats, but has not said what it holds.
                if peer.store_id not in evidence.stored and evidence.may_vote(region, peer):
                    raise PreconditionFailed(f"store {peer.store_id} runs with region {region_id}", hint=hint)
            for store_id in sorted(evidence.stored):
                if self._has_later_copy(store_id, region, evidence):
                    raise PreconditionFailed(f"store {store_id} has more of region {named_id}", hint=hint)

        last_index = max((local.last_index for local in self._replicas_of(region_id)), default=0)
        for peer in region.peers:
            if region_id in evidence.hosted.get(peer.store_id, ()):
                store = admin.store(evidence.state.stores[peer.store_id].store.address)
                status = await store.region_status(region_id)
                if status.applied_index > last_index:
                    raise PreconditionFailed(f"store {peer.store_id} has more of region {region_id}", hint=hint)

    def _was_replaced(self, region: Region, evidence: _Evidence) -> bool:
        """Return True if a region without a member here has all its voters, a new voter, or was recovered elsewhere.

        The ids of the replicas that this store was rebuilding do not show that, because splits and merges change them.
        """
        status = evidence.state.status
        wanted = status.replicas or status.rooted_replicas or USUAL_REPLICAS
        earlier = [local.region for local in self.sources(region)]
        is_recovered = any(region.epoch.is_recovered_since(old.epoch) for old in earlier)
        has_new_voter = any(region.voter_stores() - old.stores() for old in earlier)
        return is_recovered or has_new_voter or len(region.voters()) >= wanted

    def _has_later_copy(self, store_id: int, region: Region, evidence: _Evidence) -> bool:
        """Return True if a running store has keys of the region, under any id, from a later epoch than this directory.

        The logs of different regions cannot be compared. Within the same epoch, a running replica counts as later.
        """
        for held in filter(region.overlaps, evidence.stored[store_id]):
            is_running = held in evidence.hosted[store_id].values()
            theirs = held.epoch.version, held.epoch.conf_version
            for local in self.sources(region):
                ours = local.region.epoch.version, local.region.epoch.conf_version
                if held.overlaps(local.region) and (theirs > ours or (theirs == ours and is_running)):
                    return True
        return False

    def _neighbours(self, chosen: list[Region], regions: list[Region], evidence: _Evidence) -> list[Region]:
        """Return the other regions in the replicas that the recovery uses up. Raises if one needs its vote.

        Their data stays as outdated ranges, so a region that has no member on this store loses nothing.
        """
        chosen_ids = {region.region_id for region in chosen}
        used = [local.region for region in chosen for local in self.sources(region) if not local.is_outdated]
        others = [region for region in regions if region.region_id not in chosen_ids]
        neighbours = [region for region in others if any(map(region.overlaps, used))]
        for region in neighbours:
            is_member = region.peer_on(self._store_id) is not None
            if is_member and not self._why_alive(region, evidence, with_this_store=False):
                raise PreconditionFailed(
                    f"the recovery would use up this store's outdated replica of region {region.region_id}, "
                    "which has no majority without it",
                    hint=f"keep this store stopped, and first recover region {region.region_id} on another one",
                )
        return neighbours

    async def _recovered(self, admin: Admin, plan: RecoveryPlan, region: Region) -> Region:
        """Return the region with this store as its only member, and an epoch that no other replica has reached."""
        sources = self.sources(region)
        # A store that starts removes a replica whose peer id the log does not list, so the local id has priority.
        replica = self._by_id.get(region.region_id)
        own = replica.peer if replica is not None and replica in sources else region.peer_on(self._store_id)
        if own is None:
            coordinator = admin.coordinator(plan.state.holder)
            own = Peer(await coordinator.alloc_id(), self._store_id)

        epochs = [region.epoch, *(local.region.epoch for local in sources)]
        jump = EPOCH_JUMP
        if not region.region_id:
            epochs += [route.region.epoch for route in plan.state.routes]
            jump += UNKNOWN_JUMPS * EPOCH_JUMP
        conf_version = max(epoch.conf_version for epoch in epochs) + jump
        version = max(epoch.version for epoch in epochs) + jump
        voter = replace(own, role=PeerRole.VOTER)
        epoch = RegionEpoch(conf_version, version)
        region_id = region.region_id or await admin.coordinator(plan.state.holder).alloc_id()
        return Region(region_id, region.start_key, region.end_key, epoch, (voter,), boundary=region.boundary)


def _is_from_before_recovery(replica: Region, region: Region) -> bool:
    """Return True if the log has recorded a recovery of `region`, of which the descriptor `replica` knows nothing."""
    # A recovery leaves one member and adds EPOCH_JUMP to the epoch. Half of that counts as such a jump.
    return len(region.peers) == 1 and region.epoch.conf_version - replica.epoch.conf_version >= EPOCH_JUMP // 2
