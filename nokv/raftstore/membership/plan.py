"""Membership changes of a region, and their encoding in the context of a Raft configuration entry. Pure.

This module computes the descriptor that results from a change. The encoding is described in
docs/internals/formats/localmeta.md,
"Membership change". A change names the `conf_version` that it was planned on. If the region has another one when the
entry is applied, every replica ignores the change.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum

from nokv._ext.base.crc32c import crc32c
from nokv.errors import Corruption, PreconditionFailed
from nokv.metaroot.events import (
    PeerAdded,
    PeerAdditionPlanned,
    PeerRemovalPlanned,
    PeerRemoved,
    RootEvent,
    addition_id,
    removal_id,
)
from nokv.raft import ConfChangeKind
from nokv.region import Peer, PeerRole, Region

__all__ = [
    "HEARD_WITHIN_S",
    "ChangeKind",
    "MemberProgress",
    "MembersMissing",
    "MembershipChange",
    "check_majority",
    "decode_change",
    "encode_change",
    "plan_addition",
    "plan_promotion",
    "plan_removal",
    "successor",
]


class ChangeKind(Enum):
    ADD_LEARNER = "add-learner"
    PROMOTE = "promote"
    REMOVE = "remove"


_NUMBERS = {ChangeKind.ADD_LEARNER: 1, ChangeKind.PROMOTE: 2, ChangeKind.REMOVE: 3}
_KINDS = {number: kind for kind, number in _NUMBERS.items()}
_HEAD = struct.Struct("<BBBQQQHH")
_VERSION = 1
_TEXT_BYTES_MAX = 4096
CAUGHT_UP_ENTRIES = 1_000


@dataclass(frozen=True, slots=True)
class MembershipChange:
    """The addition, promotion or removal of one peer.

    `peer` is the peer after the change or, for a removal, before it.
    """

    kind: ChangeKind
    peer: Peer
    conf_version: int
    transition_id: str
    address: str = ""

    @property
    def conf_change_kind(self) -> ConfChangeKind:
        if self.kind is ChangeKind.REMOVE:
            return ConfChangeKind.REMOVE
        return ConfChangeKind.ADD_LEARNER if self.kind is ChangeKind.ADD_LEARNER else ConfChangeKind.ADD_VOTER

    def apply_to(self, region: Region) -> Region:
        others = tuple(peer for peer in region.peers if peer.peer_id != self.peer.peer_id)
        if self.kind is ChangeKind.REMOVE:
            return region.with_peers(others)
        if self.kind is ChangeKind.PROMOTE:  # keeps its place in the list
            return region.with_peers(tuple(self.peer if p.peer_id == self.peer.peer_id else p for p in region.peers))
        return region.with_peers((*others, self.peer))

    def planned(self, region: Region) -> RootEvent:
        target = self.apply_to(region)
        if self.kind is ChangeKind.REMOVE:
            return PeerRemovalPlanned(self.transition_id, self.peer, target)
        return PeerAdditionPlanned(self.transition_id, self.peer, target)

    def event(self, region: Region) -> RootEvent:
        """Return the terminal event of this change. `region` is the descriptor after the change."""
        region = replace(region, state=region.state.RUNNING)
        if self.kind is ChangeKind.REMOVE:
            return PeerRemoved(self.transition_id, self.peer, region)
        return PeerAdded(self.transition_id, self.peer, region)


def plan_addition(region: Region, peer: Peer, address: str = "") -> MembershipChange:
    """Plan to add `peer` as a learner. Like the other plans, this raises PreconditionFailed if it is not possible."""
    if peer.peer_id <= 0 or peer.store_id <= 0:
        raise PreconditionFailed("peer id and store id are positive numbers")
    if region.peer(peer.peer_id) is not None:
        raise PreconditionFailed(f"peer {peer.peer_id} is a member of region {region.region_id} already")
    if region.peer_on(peer.store_id) is not None:
        raise PreconditionFailed(f"store {peer.store_id} has a peer of region {region.region_id} already")
    learner = replace(peer, role=PeerRole.LEARNER)
    name = addition_id(region, learner)
    return MembershipChange(ChangeKind.ADD_LEARNER, learner, region.epoch.conf_version, name, address)


def plan_promotion(region: Region, peer_id: int) -> MembershipChange:
    """Plan to promote a learner to a voter."""
    known = _member(region, peer_id)
    if known.role is PeerRole.VOTER:
        raise PreconditionFailed(f"peer {peer_id} is a voter already")
    voter = replace(known, role=PeerRole.VOTER)
    return MembershipChange(ChangeKind.PROMOTE, voter, region.epoch.conf_version, addition_id(region, voter))


def plan_removal(region: Region, peer_id: int, *, leader_peer_id: int) -> MembershipChange:
    known = _member(region, peer_id)
    voters = [peer for peer in region.peers if peer.role is PeerRole.VOTER]
    if known.role is PeerRole.VOTER and len(voters) == 1:
        raise PreconditionFailed(f"peer {peer_id} is the only voter of region {region.region_id}")
    if peer_id == leader_peer_id:
        raise PreconditionFailed(
            f"peer {peer_id} leads region {region.region_id}", hint="transfer the leadership first"
        )
    return MembershipChange(ChangeKind.REMOVE, known, region.epoch.conf_version, removal_id(region, known))


def _member(region: Region, peer_id: int) -> Peer:
    known = region.peer(peer_id)
    if known is None:
        raise PreconditionFailed(f"peer {peer_id} is not a member of region {region.region_id}")
    return known


HEARD_WITHIN_S = 3.0
"""A newly elected leader hears from every running member within this time."""


class MembersMissing(PreconditionFailed):
    """A member that the request needs does not answer the leader, or lags behind.

    This may be temporary, because a new leader has not heard from any member yet.
    """


@dataclass(frozen=True, slots=True)
class MemberProgress:
    """The state of one member as its leader sees it. `behind` is the number of entries it has not acknowledged."""

    peer_id: int
    voter: bool
    active: bool
    behind: int

    @property
    def ready(self) -> bool:
        """True if the member is alive and has caught up far enough to take part without a delay."""
        return self.active and self.behind <= CAUGHT_UP_ENTRIES


def successor(members: Sequence[MemberProgress], leader_peer_id: int) -> int:
    """Return the peer id of the best next leader, which is the live voter that lags least, or 0 if there is none."""
    ready = [m for m in members if m.voter and m.ready and m.peer_id != leader_peer_id]
    return min(ready, key=lambda m: (m.behind, m.peer_id)).peer_id if ready else 0


def check_majority(region: Region, change: MembershipChange, members: Sequence[MemberProgress]) -> None:
    """Raise MembersMissing unless a majority of the voters after the change is alive and caught up.

    Otherwise the change would still commit, but the region could neither write nor undo the change afterwards.
    """
    known = {member.peer_id: member for member in members}
    voters = [peer for peer in change.apply_to(region).peers if peer.role is PeerRole.VOTER]
    missing = [peer for peer in voters if peer.peer_id not in known or not known[peer.peer_id].ready]
    if len(voters) - len(missing) > len(voters) // 2:
        return
    who = ", ".join(f"peer {peer.peer_id} on store {peer.store_id}" for peer in missing)
    what = f"without peer {change.peer.peer_id}" if change.kind is ChangeKind.REMOVE else "after this change"
    raise MembersMissing(
        f"region {region.region_id} would have no majority {what}: {who} "
        f"{'does' if len(missing) == 1 else 'do'} not answer or lag behind",
        hint=f"remove the missing one instead (peer {missing[0].peer_id}), or wait until it is back",
    )


def encode_change(change: MembershipChange) -> bytes:
    name, address = change.transition_id.encode(), change.address.encode()
    if len(name) > _TEXT_BYTES_MAX or len(address) > _TEXT_BYTES_MAX:
        raise PreconditionFailed("the name or address of the change is too long")
    body = (
        _HEAD.pack(
            _VERSION,
            _NUMBERS[change.kind],
            change.peer.role is PeerRole.VOTER,
            change.peer.peer_id,
            change.peer.store_id,
            change.conf_version,
            len(name),
            len(address),
        )
        + name
        + address
    )
    return body + struct.pack("<I", crc32c(body))


def decode_change(data: bytes) -> MembershipChange:
    """Decode a membership change. Raises Corruption if the bytes are malformed."""
    if len(data) < _HEAD.size + 4 or struct.unpack("<I", data[-4:])[0] != crc32c(data[:-4]):
        raise Corruption("malformed membership change")
    version, number, voter, peer_id, store_id, conf_version, name_size, address_size = _HEAD.unpack_from(data)
    if (
        version != _VERSION
        or number not in _KINDS
        or voter > 1
        or len(data) != _HEAD.size + name_size + address_size + 4
    ):
        raise Corruption("malformed membership change")
    text = data[_HEAD.size : -4]
    try:
        name, address = text[:name_size].decode(), text[name_size:].decode()
    except UnicodeDecodeError as error:
        raise Corruption("malformed membership change: not text") from error
    peer = Peer(peer_id, store_id, PeerRole.VOTER if voter else PeerRole.LEARNER)
    return MembershipChange(_KINDS[number], peer, conf_version, name, address)
