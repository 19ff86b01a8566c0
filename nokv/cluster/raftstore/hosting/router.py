"""Finds the replica that serves a region on this store, and builds the errors for misrouted requests. One thread.

A peer is *hosted* if it has its region's data. A *step* is one command of a transaction, such as a prewrite.
"""

import heapq
from collections.abc import Iterator
from typing import Protocol

from nokv.cluster.mvcc.requests import Step, StepGroup
from nokv.cluster.raftstore.diagnostics import AdmissionKind, AdmissionOutcome
from nokv.cluster.raftstore.hosting.leaders import Leaders
from nokv.cluster.raftstore.meta.former_replicas import MergedRegions
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.cluster.raftstore.request import Reply, StepRequest
from nokv.cluster.raftstore.runtime import Runtime
from nokv.errors import EpochNotMatch, KeyNotInRegion, NotLeader, RegionNotFound, StoreNotMatch
from nokv.rpc.region import Region

DESCENDANTS_MAX = 64
"""Maximum number of child regions that an error lists for a caller whose route is from before some splits."""


class Epoch(Protocol):
    """The epoch that a caller knows: a `RegionEpoch`, or the request that names it."""

    @property
    def conf_version(self) -> int: ...
    @property
    def version(self) -> int: ...


class Router:
    """The replicas of one store, by region."""

    def __init__(self, store_id: int, merged: MergedRegions, runtime: Runtime) -> None:
        self.store_id = store_id
        self.leaders = Leaders(runtime.clock)
        self.closed = False
        """True once the store stops, and takes no more requests."""
        self._merged = merged
        self._runtime = runtime
        self._peers: dict[int, StorePeer] = {}
        self._children: dict[int, list[int]] = {}  # region id -> regions split from it since the store started

    def __iter__(self) -> Iterator[StorePeer]:
        return iter(list(self._peers.values()))

    def __len__(self) -> int:
        return len(self._peers)

    def add(self, peer: StorePeer) -> None:
        self._peers[peer.region_id] = peer

    def remove(self, region_id: int) -> None:
        self._peers.pop(region_id, None)

    def note_split(self, parent_id: int, child_id: int) -> None:
        """Record that the region `child_id` was split from `parent_id`."""
        children = self._children.setdefault(parent_id, [])
        children.append(child_id)
        del children[:-DESCENDANTS_MAX]

    def descendants_of(self, region_id: int) -> list[Region]:
        """Return the descriptors of up to DESCENDANTS_MAX hosted regions that descend from this one by splits."""
        found: list[Region] = []
        ids = [region_id]
        for parent_id in ids:  # The list grows during the loop, which makes this a breadth-first search.
            for child_id in reversed(self._children.get(parent_id, ())):
                peer = self._peers.get(child_id)
                if peer is not None and peer.hosted and child_id not in ids and len(found) < DESCENDANTS_MAX:
                    ids.append(child_id)
                    found.append(peer.region)
        return found

    def _split_off(self, region: Region, version: int) -> list[Region]:
        """Return the hosted regions that may have been split off `region` since it had the earlier `version`.

        The store may not remember every split, because it was restarted or has installed a snapshot. It then returns
        the nearest regions above `region` that have a later version, because a split always gives up the upper keys.
        """
        splits_since = region.epoch.version - version  # A merge also raises the version, so this is an upper bound.
        if splits_since <= len(self._children.get(region.region_id, ())):
            return self.descendants_of(region.region_id)
        newer = (peer.region for peer in self.all_hosted() if peer.region.epoch.version > version)
        above = (other for other in newer if region.end_key and other.start_key >= region.end_key)
        return heapq.nsmallest(DESCENDANTS_MAX, above, key=lambda other: other.start_key)

    def find(self, region_id: int) -> StorePeer | None:
        """Return the region's peer, even if it is still waiting for its first snapshot, or None."""
        return self._peers.get(region_id)

    def hosted(self, region_id: int) -> StorePeer:
        """Return the peer that hosts the region. Raises RegionNotFound if there is none."""
        peer = self._peers.get(region_id)
        if peer is None or not peer.hosted:
            raise self._not_hosted(region_id)
        return peer

    def leading(self, region_id: int) -> StorePeer:
        """Return the peer that leads the region. Raises RegionNotFound or NotLeader if this store has none."""
        peer = self.hosted(region_id)
        if not peer.is_leader:
            raise peer.not_leader()
        return peer

    def all_hosted(self) -> list[StorePeer]:
        return [peer for peer in self if peer.hosted]

    def node_of(self, region_id: int, peer_id: int) -> int | None:
        """Return the id of the store that hosts this member of a region, or None if it is not a known member."""
        peer = self._peers.get(region_id)
        member = peer.region.peer(peer_id) if peer is not None and peer.hosted else None
        return None if member is None else member.store_id

    def _not_hosted(self, region_id: int) -> RegionNotFound:
        return RegionNotFound(f"store {self.store_id} does not host region {region_id}", region_id=region_id)

    def _merged_or_not_hosted(self, region_id: int, version: int) -> EpochNotMatch | RegionNotFound:
        """Return the error for a region that is not here. It names the successor if a local region has absorbed it."""
        successor = self._peers.get(self._merged.successor_of(region_id))
        if successor is None or not successor.hosted:
            return self._not_hosted(region_id)
        regions = (successor.region, *self._split_off(successor.region, version))
        return EpochNotMatch(f"region {region_id} has become a part of region {successor.region_id}", regions=regions)

    def overlapping(self, region: Region) -> list[StorePeer]:
        """Return the hosted peers of other regions whose range overlaps that of `region`."""
        return [
            peer
            for peer in self._peers.values()
            if peer.hosted and peer.region_id != region.region_id and peer.region.overlaps(region)
        ]

    def check(self, region_id: int, store_id: int, epoch: Epoch, *, follower: bool = False) -> StorePeer:
        """Return the peer that may serve a request, or raise the error that redirects the caller.

        The peer must be the leader or, if `follower` is true, a voter that knows its leader. The store id, the region,
        the epoch and the leadership are checked in that order.
        """
        if store_id != self.store_id:
            raise StoreNotMatch(f"this is store {self.store_id}, not {store_id}")
        peer = self._peers.get(region_id)
        if peer is None or peer.removed or (region := peer.applier.region) is None:
            raise self._merged_or_not_hosted(region_id, epoch.version)
        local = region.epoch
        if epoch.version != local.version or epoch.conf_version != local.conf_version:
            others = self._split_off(region, epoch.version) if epoch.version < local.version else ()
            raise EpochNotMatch(
                f"region {region_id} has epoch {local.conf_version}.{local.version}, "
                f"not {epoch.conf_version}.{epoch.version}",
                regions=(region, *others),
            )
        if not peer.is_leader and not (follower and peer.can_ask_leader):
            raise peer.not_leader()
        return peer

    def submit_step(self, region_id: int, request: StepRequest) -> None:
        """Queue a decoded step at the region's leader. Raises a NoKVError if this store cannot serve it."""
        step = request.step
        if self.closed:
            raise NotLeader("the store stops", region_id=region_id)
        peer = self.leading(region_id)
        region = peer.region

        # `touched_keys` leaves out steps on which no other depends, so the first key of each member is added.
        members = step.members if isinstance(step, StepGroup) else ()
        keys = request.touched_keys().union([member.mutations[0][0] for member in members])
        if min(keys) < region.start_key or (region.end_key and max(keys) >= region.end_key):
            raise KeyNotInRegion(f"a key is not in the range of region {region_id}")

        request.count = len(members)
        request.range_version = region.epoch.version
        peer.submit(request)
        self._runtime.diagnostics.admit(AdmissionKind.WRITE, AdmissionOutcome.ACCEPTED, region_id)

    def submit_group(self, region_id: int, steps: list[Step], reply: Reply) -> None:
        """Like `submit_step`, for steps of the store itself."""
        request_id, commands = 0, b""  # No client has sent this request, so it has neither an id nor a packed form.
        request = StepRequest(
            request_id, commands, reply, self._runtime.deadline_ns(), region_id, step=StepGroup(steps)
        )
        self.submit_step(region_id, request)
