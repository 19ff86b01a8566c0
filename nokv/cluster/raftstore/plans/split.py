"""Computes the descriptors that result from a split, and encodes its entry in the region's Raft log. Pure.

The region keeps its id and the keys below `key`. A new region, the child, gets the rest, with one peer on each of the
same stores. The entry (docs/internals/formats/command.md, kind 17) names the epoch that the split was planned on. If
the region has another epoch when the entry is applied, every replica ignores the split.
"""

import struct
from dataclasses import dataclass, replace

from nokv._ext.base.crc32c import crc32c
from nokv._ext.cluster.command import WRITE_KEY_MAX
from nokv.cluster.metaroot.events import RegionSplitCommitted, RegionSplitPlanned, split_id
from nokv.cluster.raft import ConfState
from nokv.errors import PreconditionFailed, UsageError
from nokv.rpc.region import Boundary, Peer, PeerRole, Region, RegionEpoch

_ADMIN_BATCH = 17
_ADMIN_KIND_BYTE = bytes([_ADMIN_BATCH])
_CODES = {Boundary.AUTOMATIC: (1, 1), Boundary.OPERATOR: (2, 6), Boundary.LOAD: (2, 7)}
"""The version and the command of the entry that makes each kind of boundary."""
_BOUNDARIES = {code: boundary for boundary, code in _CODES.items()}
# The version, the kind, the proposal's id, the command, the epoch, the child's id, its number of peers, the key's size.
_HEAD = struct.Struct("<BBQBQQQHI")
_PEER = struct.Struct("<QQ")  # the store id and the peer id
_CHECKSUM = struct.Struct("<I")
_PEERS_MAX = 1024


@dataclass(frozen=True, slots=True)
class RegionSplit:
    """A planned split of a region at `key`.

    `epoch` is the region's epoch when the split was planned. `peers` holds the (store id, peer id) pairs of the child.
    """

    region_id: int
    epoch: RegionEpoch
    key: bytes
    child_id: int
    peers: tuple[tuple[int, int], ...]
    boundary: Boundary = Boundary.AUTOMATIC

    @classmethod
    def of(cls, region: Region, key: bytes, first_id: int, boundary: Boundary = Boundary.AUTOMATIC) -> RegionSplit:
        """Plan a split of `region` at `key`. Raises UsageError if the key does not divide the region.

        The unused ids from `first_id` on go to the child and to each of its peers.
        """
        check_key(region, key)
        peers = tuple((peer.store_id, first_id + at) for at, peer in enumerate(region.peers, 1))
        return cls(region.region_id, region.epoch, key, first_id, peers, boundary)

    @property
    def transition_id(self) -> str:
        return split_id(Region(self.region_id, epoch=self.epoch), self.key)

    def apply_to(self, region: Region) -> tuple[Region, Region] | None:
        """Return the descriptors of the parent and the child, or None if the split was not planned on `region`."""
        if region.region_id != self.region_id or region.epoch != self.epoch or not divides(region, self.key):
            return None
        if self.child_id == self.region_id:
            return None
        roles = {peer.store_id: peer.role for peer in region.peers}
        if sorted(roles) != sorted(store_id for store_id, _ in self.peers):
            return None

        # Both halves get the next range version. Each peer of the child has the role of the parent's on its store.
        epoch = replace(region.epoch, version=region.epoch.version + 1)
        peers = tuple(Peer(peer_id, store_id, roles[store_id]) for store_id, peer_id in self.peers)
        child = Region(
            self.child_id,
            self.key,
            region.end_key,
            epoch,
            peers,
            destination=region.destination,
            boundary=self.boundary,
        )
        return replace(region, end_key=self.key, epoch=epoch), child

    def planned(self, region: Region) -> RegionSplitPlanned:
        """Return the event that announces this split to the meta-root. `region` is the descriptor before it."""
        halves = self.apply_to(region)
        if halves is None:
            raise PreconditionFailed(f"region {region.region_id} has changed meanwhile")
        return RegionSplitPlanned(self.transition_id, *halves)

    def event(self, parent: Region, child: Region) -> RegionSplitCommitted:
        return RegionSplitCommitted(self.transition_id, parent, child)


def divides(region: Region, key: bytes) -> bool:
    """Return True if a split at `key` leaves a non-empty range on both sides."""
    return region.start_key < key and region.contains(key)


def check_key(region: Region, key: bytes) -> None:
    """Raise UsageError unless the region can be split at `key`."""
    if len(key) > WRITE_KEY_MAX:
        raise UsageError(f"a key has at most {WRITE_KEY_MAX:,} bytes, not {len(key):,}")
    if not divides(region, key):
        where = "begins there already" if key == region.start_key else "does not hold this key"
        # Stores merge regions across any boundary that an operator has not set.
        may_go = key and key == region.start_key and region.boundary is not Boundary.OPERATOR
        advice = (
            ". To keep stores from removing this boundary, merge the regions at it and split again" if may_go else ""
        )
        raise UsageError(f"region {region.region_id} {where}: nothing to split{advice}")


def members_of(region: Region) -> ConfState:
    """Return the initial Raft membership of a group with this descriptor."""
    voters = tuple(peer.peer_id for peer in region.voters())
    learners = tuple(peer.peer_id for peer in region.peers if peer.role is PeerRole.LEARNER)
    return ConfState(voters, learners)


# -- the entry --------------------------------------------------------------------------------------------------------
def is_admin(payload: bytes) -> bool:
    """Return True if the entry is a split or a merge step instead of a batch of writes."""
    return payload[1:2] == _ADMIN_KIND_BYTE  # The kind follows the version.


def encode_split(split: RegionSplit, proposal_id: int) -> bytes:
    version, admin = _CODES[split.boundary]
    head = _HEAD.pack(
        version,
        _ADMIN_BATCH,
        proposal_id,
        admin,
        split.epoch.conf_version,
        split.epoch.version,
        split.child_id,
        len(split.peers),
        len(split.key),
    )
    body = head + b"".join(_PEER.pack(*peer) for peer in split.peers) + split.key
    return body + _CHECKSUM.pack(crc32c(body))


def decode_split(region_id: int, payload: bytes) -> RegionSplit | None:
    """Decode the Raft entry of a split. Return None if it is malformed, in which case every replica rejects it."""
    body, checksum = payload[: -_CHECKSUM.size], payload[-_CHECKSUM.size :]
    if len(body) < _HEAD.size or checksum != _CHECKSUM.pack(crc32c(body)):
        return None
    version, kind, _, admin, conf_version, range_version, child_id, count, key_size = _HEAD.unpack_from(payload)
    boundary = _BOUNDARIES.get((version, admin))
    if kind != _ADMIN_BATCH or boundary is None or not 0 < count <= _PEERS_MAX:
        return None
    key_offset = _HEAD.size + count * _PEER.size
    if key_size > WRITE_KEY_MAX or len(body) != key_offset + key_size:
        return None

    # The child needs an id, and peers with distinct ids on distinct stores. An id is never 0.
    peers = tuple(_PEER.iter_unpack(body[_HEAD.size : key_offset]))
    stores, ids = {store_id for store_id, _ in peers}, {peer_id for _, peer_id in peers}
    if len(stores) != count or len(ids) != count or 0 in ids or child_id == 0:
        return None
    key = body[key_offset:]
    return RegionSplit(region_id, RegionEpoch(conf_version, range_version), key, child_id, peers, boundary)
