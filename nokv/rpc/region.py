"""Region, Peer, RegionEpoch and Store: the value types that all layers use, with the arithmetic of ranges and epochs.

`rpc/regions.py` encodes them. A region covers [start_key, end_key), and an empty key leaves that side unbounded.
"""

from collections.abc import Container
from dataclasses import dataclass, replace
from enum import Enum, IntEnum

PART_BYTES = 512 << 20
"""By default, a larger region is divided before it is copied."""
SMALL_REGION_BYTES = 32 << 20
"""Idle neighbours are merged if they have at most this size together."""
EPOCH_JUMP = 1_000
"""A recovery adds this to both parts of an epoch. It exceeds the number of changes that the rooted log can miss."""


class PeerRole(Enum):
    VOTER = "voter"
    LEARNER = "learner"


class RegionState(Enum):
    NEW = "new"
    RUNNING = "running"
    REMOVING = "removing"
    TOMBSTONE = "tombstone"


class Boundary(IntEnum):
    """Why a region begins at its start key. The numbers are stored."""

    AUTOMATIC = 0
    """A split by size or for a copy has made the boundary, and stores may remove it."""
    OPERATOR = 1
    """Only an operator removes the boundary."""
    LOAD = 2
    """The boundary stays while the regions beside it are busy."""


class StoreState(Enum):
    UP = "up"
    OFFLINE = "offline"
    TOMBSTONE = "tombstone"


@dataclass(frozen=True, slots=True)
class Peer:
    """One replica of a region. `peer_id` is its Raft id, which is never reused, and `store_id` is its store."""

    peer_id: int
    store_id: int
    role: PeerRole = PeerRole.VOTER


@dataclass(frozen=True, slots=True, order=True)
class RegionEpoch:
    """A region's epoch. `conf_version` increases with each membership change, and `version` with each range change."""

    conf_version: int = 1
    version: int = 1

    def is_recovered_since(self, earlier: RegionEpoch) -> bool:
        """Return True if this epoch is as far beyond `earlier` as a recovery takes it."""
        return min(self.conf_version - earlier.conf_version, self.version - earlier.version) >= EPOCH_JUMP // 2


@dataclass(frozen=True, slots=True)
class Region:
    """A region's descriptor: a key range, and the peers of the Raft group that replicates it."""

    region_id: int
    start_key: bytes = b""
    end_key: bytes = b""
    epoch: RegionEpoch = RegionEpoch()
    peers: tuple[Peer, ...] = ()
    state: RegionState = RegionState.RUNNING
    destination: tuple[int, ...] = ()
    """While a move copies data to its learners, the ids of the stores that are to have the voters."""
    former_voters: tuple[int, ...] = ()
    """While voters are swapped, the ids of the peers that voted before. `peers` has the new roles already."""
    boundary: Boundary = Boundary.AUTOMATIC

    def contains(self, key: bytes) -> bool:
        return self.start_key <= key and (not self.end_key or key < self.end_key)

    def overlaps(self, other: Region) -> bool:
        return (not other.end_key or self.start_key < other.end_key) and (
            not self.end_key or other.start_key < self.end_key
        )

    def has_taken_over(self, old: Region, store_id: int) -> bool:
        """Return True if a recovery on other stores has given this region keys of the replica `old` on this store."""
        is_recovered = self.epoch.version - old.epoch.version >= EPOCH_JUMP // 2  # A merge passes on only the version.
        return is_recovered and self.overlaps(old) and self.peer_on(store_id) is None

    def peer_on(self, store_id: int) -> Peer | None:
        """Return the region's peer on this store, or None. A store has at most one."""
        for peer in self.peers:
            if peer.store_id == store_id:
                return peer
        return None

    def peer(self, peer_id: int) -> Peer | None:
        for peer in self.peers:
            if peer.peer_id == peer_id:
                return peer
        return None

    def stores(self) -> frozenset[int]:
        return frozenset(peer.store_id for peer in self.peers)

    def voters(self) -> list[Peer]:
        return [peer for peer in self.peers if peer.role is PeerRole.VOTER]

    def voter_stores(self) -> frozenset[int]:
        return frozenset(peer.store_id for peer in self.peers if peer.role is PeerRole.VOTER)

    def may_have_voted(self, peer: Peer) -> bool:
        """Return True for a voter, and for a learner that a running swap has demoted."""
        return peer.role is PeerRole.VOTER or peer.peer_id in self.former_voters

    def has_majority(self, store_ids: Container[int]) -> bool:
        """Return True if these stores have a majority of the voters, and during a swap of the former voters too."""
        former = [peer.store_id for peer in self.peers if peer.peer_id in self.former_voters]
        groups = [self.voter_stores(), former] if former else [self.voter_stores()]
        return all(2 * sum(store_id in store_ids for store_id in group) > len(group) for group in groups)

    def with_peers(self, peers: tuple[Peer, ...]) -> Region:
        """Return the region after one membership change, with the new peers and the next `conf_version`."""
        epoch = replace(self.epoch, conf_version=self.epoch.conf_version + 1)
        return replace(self, peers=peers, epoch=epoch)


@dataclass(frozen=True, slots=True)
class Store:
    """The durable record of a store, which maps its id to its address.

    The facts from heartbeats are kept by the coordinator instead.
    """

    store_id: int
    address: str
    state: StoreState = StoreState.UP


def region_name(region_id: int) -> str:
    """Return the words for a region in a message. The id 0 stands for keys that the rooted log has no region for."""
    return f"region {region_id}" if region_id else "a range without a region"
