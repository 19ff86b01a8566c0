"""Rebuilds a region from a surviving replica, when a majority of its voters is permanently lost.

Raft cannot make this decision, because it is unknown what the lost voters had acknowledged. An operator makes it, while
the store is stopped. The replica becomes the region's only voter, with an epoch far above any that the others can have
reached. It keeps its whole log, committed or not, so that as little as possible is lost. When the store starts, it
publishes the new descriptor to the meta-root. A replica that returns with the old membership learns there that it has
been removed.

The functions are synchronous, and work on the directory of a stopped store.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from nokv.errors import Corruption, NotFound, PreconditionFailed
from nokv.metaroot.events import RegionPublished
from nokv.multiraft.raftlog import RaftLog
from nokv.raft import ConfState
from nokv.raftstore.localmeta import LocalMeta
from nokv.region import Peer, PeerRole, Region, RegionState

if TYPE_CHECKING:
    from nokv.engine.db import DB

__all__ = ["CONF_VERSION_JUMP", "RegionLeft", "recover_region", "regions_left"]

CONF_VERSION_JUMP = 1_000
"""The increase of `conf_version`. It exceeds the number of membership changes that this replica can have missed."""


@dataclass(frozen=True, slots=True)
class RegionLeft:
    """A replica as it is stored in a directory.

    `last_index` is the end of its log, from which a recovered region continues. `forgot` is the reason why the replica
    does not vote, or "" if it does.
    """

    region: Region
    peer: Peer
    applied_index: int
    last_index: int
    last_term: int
    forgot: str = ""

    @property
    def others(self) -> list[Peer]:
        return [peer for peer in self.region.peers if peer.peer_id != self.peer.peer_id]


def _log_end(log: RaftLog, region_id: int, applied_index: int) -> tuple[int, int] | None:
    """Return the (index, term) of the last entry, or None if the log is missing, damaged or too short to be used."""
    if not log.has_group(region_id):
        return None
    try:
        group = log.group(region_id)
    except Corruption:
        return None
    last = group.last_index()
    return None if last < max(applied_index, group.hard_state.commit) else (last, group.term(last))


def regions_left(db: DB, store_id: int) -> list[RegionLeft]:
    """Return every replica in the directory, including lost ones."""
    meta = LocalMeta.find(db)
    if meta is None:
        return []
    log = RaftLog.open(db._wal)
    lost = {replica.region_id: replica for replica in meta.lost_replicas()}
    found = []
    for region in meta.regions():
        own, applied = region.peer_on(store_id), meta.applied(region.region_id)
        if own is None or applied is None:
            continue
        end = _log_end(log, region.region_id, applied.index) or (applied.index, applied.term)
        why = lost.get(region.region_id)
        forgot = why.reason.text if why is not None and why.peer_id == own.peer_id else ""
        found.append(RegionLeft(region, own, applied.index, *end, forgot))
    return found


def recover_region(db: DB, store_id: int, region_id: int) -> Region:
    """Make the local replica the region's only voter. The change is durable on return, and safe to repeat."""
    left = next((one for one in regions_left(db, store_id) if one.region.region_id == region_id), None)
    if left is None:
        raise NotFound(f"{db.path} has no replica of region {region_id}")
    if not left.others and not left.forgot:
        raise PreconditionFailed(f"region {region_id} has its only voter here already: start the store")
    meta, log = LocalMeta(db), RaftLog.open(db._wal)
    applied = meta.applied(region_id)
    assert applied is not None
    voter = replace(left.peer, role=PeerRole.VOTER)
    epoch = replace(left.region.epoch, conf_version=left.region.epoch.conf_version + CONF_VERSION_JUMP)
    region = replace(left.region, peers=(voter,), epoch=epoch, state=RegionState.RUNNING)
    whole = _log_end(log, region_id, applied.index) is not None
    if not whole:
        log.remove(region_id)
    state = replace(
        applied, conf_state=ConfState(voters=(voter.peer_id,)), from_snapshot=applied.from_snapshot or not whole
    )
    with meta.durably() as batch:
        meta.put_region(batch, region)
        meta.put_applied(batch, region_id, state)
        meta.put_event(batch, region, RegionPublished(region))
        meta.forget_lost(batch, region_id)
    return region
