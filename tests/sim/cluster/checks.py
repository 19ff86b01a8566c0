"""The invariants of the execution plane, which are checked between two event-loop iterations of the stores.

ranges      No two leaders that a majority would confirm serve the same key.
replicas    Replicas of a region always have the same data and locks at the same applied index.
locks       A store knows of every lock that it holds. Otherwise its readers would miss the lock.
timestamps  No commit in a region is newer than the region's `max_ts`, so the next commit follows all of them.
epochs      The epoch of a region never decreases on one disk.
truth       At the end, the meta-root log has exactly the leaders' regions, and they cover every key once.
plans       No region is split or merged before the meta-root log has the plan.

`checked_commits` also checks the invariants of each commit of a client, when that commit ends.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import combinations, pairwise
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from nokv._ext.cluster.mvcc import encode_key, split_versioned_key
from nokv.client.txn.commit import Committer
from nokv.cluster.metaroot.events import (
    RegionMergeCommitted,
    RegionMergePlanned,
    RegionSplitCommitted,
    RegionSplitPlanned,
    RootRecord,
)
from nokv.cluster.mvcc import FAMILY_WRITE
from nokv.cluster.mvcc.steps import scan_locks
from nokv.cluster.raftstore.data.digest import region_digest
from nokv.rpc.region import Region, RegionState
from tests.sim.values import Violation

if TYPE_CHECKING:
    from nokv.cluster.raftstore.replica.peer import StorePeer
    from tests.sim.cluster.node import StoreProcess


@contextmanager
def checked_commits() -> Iterator[None]:
    """Call `Committer.check` after every commit that ends during the block, whatever its outcome."""
    commit = Committer.commit

    async def commit_and_check(committer: Committer, *arguments: Any) -> int:
        try:
            return await commit(committer, *arguments)
        finally:
            committer.check()

    with patch.object(Committer, "commit", commit_and_check):
        yield


def hosted(stores: list[StoreProcess]) -> list[tuple[StoreProcess, StorePeer]]:
    return [(store, peer) for store in stores for peer in store.hosted()]


def confirmed_leaders(stores: list[StoreProcess]) -> list[tuple[StoreProcess, StorePeer]]:
    """Return the leaders that have applied an entry of their term and whose majority has not moved to a later term."""
    terms = {(peer.region_id, peer.peer_id): peer.raw.state.term for _, peer in hosted(stores)}
    found = []
    for store, peer in hosted(stores):
        if not peer.serves_own_term:
            continue
        with_it = {
            each.store_id
            for each in peer.region.peers
            if terms.get((peer.region_id, each.peer_id), peer.term + 1) <= peer.term
        }
        if peer.region.has_majority(with_it):
            found.append((store, peer))
    return found


def is_absorbed(source: StorePeer, other: StorePeer) -> bool:
    """Return True if `source` refuses all requests for a merge that its own store has not applied yet."""
    is_frozen = source.applier.frozen is not None and source.requests._is_frozen
    is_later = other.region_id != source.region_id and other.region.epoch.version > source.region.epoch.version
    return is_frozen and is_later


def is_splitting(parent: StorePeer, other: StorePeer) -> bool:
    """Return True if `parent` holds back all requests until it has applied a split that it knows to be committed."""
    log = parent.raw.state.log
    is_waiting = parent.requests.unsettled_keys() is None and parent.applied.index < log.committed == log.last_index()
    is_later = other.region_id != parent.region_id and other.region.epoch.version > parent.region.epoch.version
    return is_waiting and is_later and parent.applier.frozen is None


def newest_commit(view: Any, region: Region) -> int:
    low = encode_key(region.start_key) if region.start_key else None
    high = encode_key(region.end_key) if region.end_key else None
    return max((split_versioned_key(key)[1] for key, _ in view.family(FAMILY_WRITE).scan(low, high)), default=0)


def covers_all(regions: list[Region]) -> bool:
    regions = sorted(regions, key=lambda region: region.start_key)
    return (
        bool(regions)
        and not regions[0].start_key
        and not regions[-1].end_key
        and all(left.end_key == right.start_key for left, right in pairwise(regions))
    )


class ClusterChecks:
    def __init__(self, stores: list[StoreProcess]) -> None:
        self.stores = stores
        self.digests: dict[tuple[int, int, bytes, bytes], tuple[str, str]] = {}
        self.compared = 0

    def look(self, *, replicas: bool) -> None:
        leaders = confirmed_leaders(self.stores)
        for (one, left), (other, right) in combinations(leaders, 2):
            gives_way = (is_absorbed(*pair) or is_splitting(*pair) for pair in ((left, right), (right, left)))
            if left.region.overlaps(right.region) and not any(gives_way):
                raise Violation(
                    f"{one.name} serves {left.region} in term {left.term}, {other.name} {right.region} in {right.term}"
                )
        if replicas:
            self.compare()

    def compare(self) -> None:
        """Compare the replicas' digests. They are remembered, because replicas reach an index at different times."""
        for store, peer in hosted(self.stores):
            assert store.node is not None
            region, index = peer.region, peer.applied.index
            key = (peer.region_id, index, region.start_key, region.end_key)
            locks = [key for key, _ in scan_locks(store.node.db, region.start_key, region.end_key)]
            if any(encode_key(key) not in store.node.store.storage.locked_keys for key in locks):
                raise Violation(f"{store.name} does not know that keys of region {peer.region_id} are locked: {locks}")
            committed = newest_commit(store.node.db, region)
            if committed > peer.applied.max_ts:
                raise Violation(
                    f"{store.name} has a commit at {committed} in region {peer.region_id}, which claims less"
                )
            digest = f"{region_digest(store.node.db, region, peer.applied.max_ts).digest} {locks}"
            known, who = self.digests.setdefault(key, (digest, store.name))
            self.compared += who != store.name
            if known != digest:
                raise Violation(f"region {peer.region_id} at index {index} differs between {who} and {store.name}")

    def disagreement(self, truth: dict[int, Region]) -> str:
        """Describe how the leaders' regions differ from the meta-root log, or return an empty string."""
        living = {number: region for number, region in truth.items() if region.state is not RegionState.TOMBSTONE}
        leaders = {peer.region_id: peer.region for _, peer in confirmed_leaders(self.stores)}
        if not covers_all(list(leaders.values())):
            return f"the leaders' regions do not cover all keys once: {sorted(leaders.values(), key=repr)}"
        if leaders != living:
            wrong = {n: (leaders.get(n), living.get(n)) for n in leaders | living if leaders.get(n) != living.get(n)}
            return f"leaders and truth differ: {wrong}"
        return ""

    def check_plans(self, records: Sequence[RootRecord]) -> None:
        planned: set[str] = set()
        for record in records:
            event = record.event
            if isinstance(event, (RegionSplitPlanned, RegionMergePlanned)):
                planned.add(event.transition_id)
            elif isinstance(event, (RegionSplitCommitted, RegionMergeCommitted)) and event.transition_id not in planned:
                raise Violation(f"{event.transition_id} happened before the log had a plan for it")
