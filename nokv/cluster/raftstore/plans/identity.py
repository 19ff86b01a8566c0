"""The identity of a store's directory, and the decision whether it may act as the store that it names. Pure.

Each start of a store gets a rising number in the rooted truth, the incarnation, and a token that only the directory of
that start knows. The *truth* is the state that the meta-root replicates. A start has three steps:

    write the next token into the directory      durable first: the truth may grant it and the answer be lost
    ask the truth for incarnation + 1            compare-and-set: of two that start at once, one wins
    write the granted incarnation and token      from here this directory is the store

So only the directory of the newest start knows the truth's token. An empty disk, an older copy or a machine that is
switched on again does not, and may have forgotten votes and entries. Such a directory is refused while the owner of the
id runs. Otherwise it takes the id over, but its replicas do not vote until they have been rebuilt
(rebuild.py).

A copy that was made since the newest start has the right token. To recognise it, the store numbers its heartbeats, and
writes each number into the directory before it sends it. A directory is an older copy if a coordinator has seen a
higher number than it holds. Coordinators keep these numbers only in memory, so the store also takes a new token once
an hour.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import Enum

from nokv.cluster.control import StoreRecord
from nokv.rpc.region import Region, RegionEpoch

OWNER_SILENT_MS = 8_000
"""An unreachable owner counts as gone when no coordinator has heard from it for this long."""


@dataclass(frozen=True, slots=True)
class StoreIdentity:
    """A directory's identity. `next_token` was requested and may have been granted."""

    cluster_id: str = ""
    incarnation: int = 0
    token: str = ""
    next_token: str = ""

    def asking(self, token: str) -> StoreIdentity:
        """Return the identity to save before a request. It keeps an earlier token, which may have been granted."""
        return replace(self, next_token=self.next_token or token)

    def granted(self, cluster_id: str, incarnation: int) -> StoreIdentity:
        """Return the identity to save after the request was granted. The requested token becomes the current one."""
        return replace(self, cluster_id=cluster_id, incarnation=incarnation, token=self.next_token, next_token="")


class StartVerdict(Enum):
    """Whether a directory may start as the store that it names."""

    GO = "go"
    FORGOT = "forgot"  # this directory lacks a part of what the store has done
    WRONG_CLUSTER = "wrong cluster"


def judge(identity: StoreIdentity, record: StoreRecord, heartbeat_number: int = 0) -> StartVerdict:
    """Compare a directory's identity, and the number of its last heartbeat, with what the cluster remembers."""
    if identity.cluster_id and identity.cluster_id != record.cluster_id:
        return StartVerdict.WRONG_CLUSTER
    if record.incarnation and record.token not in (identity.token, identity.next_token):
        return StartVerdict.FORGOT
    if heartbeat_number < record.heartbeat_number:
        return StartVerdict.FORGOT
    return StartVerdict.GO


def in_the_way(mine: Region, known: Iterable[Region]) -> Region | None:
    """Return the cluster's region that conflicts with `mine`, which only this store has, or None.

    Such a conflict means that the two came from directories that were promoted separately.
    """
    own = mine.peers[0]
    found = None
    for region in known:
        if region.region_id == mine.region_id:
            # It is the same region if the cluster has an earlier descriptor of it, or one that lists this very peer.
            theirs = region.peer(own.peer_id)
            if region.epoch.conf_version < mine.epoch.conf_version or (theirs and theirs.store_id == own.store_id):
                return None
            found = region
        elif found is None and mine.epoch == RegionEpoch() and region.overlaps(mine):
            # A region that has never changed comes from a promotion, so no other may have its keys.
            found = region
    return found


def owner_may_live(record: StoreRecord, own_address: str, answers: bool | None) -> bool:
    """Return True if another process that owns the id may be running.

    `answers` says whether it answered at its address as that store. If it is None, the heartbeats decide.
    """
    if record.address in ("", own_address):
        return False  # at our own address we listen ourselves
    if answers is not None:
        return answers
    return record.heard_ms is not None and record.heard_ms < OWNER_SILENT_MS
