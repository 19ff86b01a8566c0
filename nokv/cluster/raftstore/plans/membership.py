"""Membership changes of a region, and their encoding in the context of a Raft configuration entry. Pure.

This module computes the descriptor that results from a change. The encoding is described in
docs/internals/formats/localmeta.md, "Membership change". A change names the `conf_version` that it was planned on. If
the region has another one when the entry is applied, every replica ignores the change.

A *move* takes a region to other stores, its *destination*: it adds learners there, and then makes them the voters. A
*swap* replaces several voters at once, through Raft's joint consensus, and so has a beginning and an end.
"""

import struct
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from enum import Enum

from nokv._ext.base.crc32c import crc32c
from nokv.cluster.metaroot.events import (
    PeerAdded,
    PeerAdditionPlanned,
    PeerRemovalPlanned,
    PeerRemoved,
    RootEvent,
    SwapBegun,
    SwapEnded,
    addition_id,
    removal_id,
    swap_id,
)
from nokv.cluster.raft import ConfChange, ConfChangeKind, ConfChangeTransition, ConfChangeV2, SingleChange
from nokv.errors import Corruption, PreconditionFailed
from nokv.rpc.region import Peer, PeerRole, Region, RegionState


class ChangeKind(Enum):
    ADD_LEARNER = "add-learner"
    PROMOTE = "promote"
    REMOVE = "remove"
    BEGIN_SWAP = "begin-swap"
    END_SWAP = "end-swap"


_NUMBERS = {
    ChangeKind.ADD_LEARNER: 1,
    ChangeKind.PROMOTE: 2,
    ChangeKind.REMOVE: 3,
    ChangeKind.BEGIN_SWAP: 4,
    ChangeKind.END_SWAP: 5,
}
_KINDS = {number: kind for kind, number in _NUMBERS.items()}
_RAFT_KINDS = {
    ChangeKind.ADD_LEARNER: ConfChangeKind.ADD_LEARNER,
    ChangeKind.PROMOTE: ConfChangeKind.ADD_VOTER,
    ChangeKind.REMOVE: ConfChangeKind.REMOVE,
    ChangeKind.END_SWAP: ConfChangeKind.UPDATE,
}
# The version, the kind, whether the peer votes, its id, its store, conf_version, and the lengths of two texts.
_HEAD = struct.Struct("<BBBQQQHH")
_CHECKSUM = struct.Struct("<I")
_STORE_ID = struct.Struct("<Q")
_DESTINATION_MAX = 64
_TEXT_BYTES_MAX = 4096
CAUGHT_UP_ENTRIES = 1_000
"""A member that lacks at most this many entries counts as caught up."""


@dataclass(frozen=True, slots=True)
class MembershipChange:
    """The addition, promotion or removal of one peer, or the beginning or the end of a swap of voters.

    `peer` is the peer after the change or, for a removal, before it. For a swap, it is the leader that proposes it.
    """

    kind: ChangeKind
    peer: Peer
    conf_version: int
    transition_id: str
    address: str = ""
    destination: tuple[int, ...] = ()
    """The stores that are to have the voters, for BEGIN_SWAP and for a learner that is a part of a move."""

    def entry(self, region: Region) -> ConfChange | ConfChangeV2:
        """Return the proposal for the Raft log of `region`."""
        if self.kind is not ChangeKind.BEGIN_SWAP:
            return ConfChange(_RAFT_KINDS[self.kind], self.peer.peer_id, encode_change(self))
        kinds = {PeerRole.VOTER: ConfChangeKind.ADD_VOTER, PeerRole.LEARNER: ConfChangeKind.ADD_LEARNER}
        changed = [peer for peer in self.apply_to(region).peers if peer not in region.peers]
        changes = tuple(SingleChange(kinds[peer.role], peer.peer_id) for peer in changed)
        return ConfChangeV2(changes, ConfChangeTransition.JOINT_EXPLICIT, encode_change(self))

    def removals(self, region: Region) -> list[ConfChange]:
        """Return the changes that Raft must apply after the entry. It could not take several in one simple entry."""
        gone = _demoted(region) if self.kind is ChangeKind.END_SWAP else []
        return [ConfChange(ConfChangeKind.REMOVE, peer.peer_id) for peer in gone]

    def apply_to(self, region: Region) -> Region:
        """Return the descriptor after this change. During a swap, it also names the voters of the old majority."""
        changed = region.with_peers(tuple(self._peers_after(region)))
        if self.kind is ChangeKind.BEGIN_SWAP:
            return replace(changed, destination=(), former_voters=tuple(peer.peer_id for peer in region.voters()))
        return replace(changed, destination=self._destination_of(changed), former_voters=())

    def _peers_after(self, region: Region) -> list[Peer]:
        match self.kind:
            case ChangeKind.ADD_LEARNER:
                return [*region.peers, self.peer]
            case ChangeKind.PROMOTE:
                return [self.peer if peer.peer_id == self.peer.peer_id else peer for peer in region.peers]
            case ChangeKind.REMOVE:
                return [peer for peer in region.peers if peer.peer_id != self.peer.peer_id]
            case ChangeKind.BEGIN_SWAP:
                return [
                    replace(peer, role=PeerRole.VOTER if peer.store_id in self.destination else PeerRole.LEARNER)
                    for peer in region.peers
                ]
            case ChangeKind.END_SWAP:
                return [peer for peer in region.peers if peer not in _demoted(region)]

    def _destination_of(self, changed: Region) -> tuple[int, ...]:
        """Return the destination after this change. One that leads away from the destination takes the move back."""
        voters = changed.voter_stores()
        store_id = self.peer.store_id
        has_learner = len(voters) < len(changed.peers)
        # The change begins a move of its own, or no move is under way any more.
        if self.destination or not changed.destination or not has_learner:
            return self.destination
        # Otherwise the move goes on if the change serves it. If not, the present voters become the destination, so that
        # the coordinator removes the learners that are left.
        if self.kind is ChangeKind.REMOVE:
            is_progress = self.peer.role is PeerRole.LEARNER and store_id not in changed.destination
            return changed.destination if is_progress else tuple(sorted(voters))
        return changed.destination if store_id in changed.destination else tuple(sorted(voters | {store_id}))

    def planned(self, region: Region) -> PeerAdditionPlanned | PeerRemovalPlanned:
        """Return the event that announces this change to the meta-root. `region` is the descriptor before it."""
        target = self.apply_to(region)
        if self.kind is ChangeKind.REMOVE:
            return PeerRemovalPlanned(self.transition_id, self.peer, target)
        return PeerAdditionPlanned(self.transition_id, self.peer, target)

    def event(self, region: Region) -> RootEvent:
        """Return the terminal event of this change. `region` is the descriptor after the change."""
        region = replace(region, state=RegionState.RUNNING)
        if self.kind is ChangeKind.BEGIN_SWAP:
            return SwapBegun(self.transition_id, region)
        if self.kind is ChangeKind.END_SWAP:
            return SwapEnded(self.transition_id, region)
        if self.kind is ChangeKind.REMOVE:
            return PeerRemoved(self.transition_id, self.peer, region)
        return PeerAdded(self.transition_id, self.peer, region)


def _demoted(region: Region) -> list[Peer]:
    """Return the peers that the swap under way has turned from voters into learners."""
    return [peer for peer in region.peers if peer.role is PeerRole.LEARNER and peer.peer_id in region.former_voters]


def plan_addition(region: Region, peer: Peer, address: str = "", destination: Collection[int] = ()) -> MembershipChange:
    """Plan to add `peer` as a learner. Like the other plans, this raises PreconditionFailed if it is not possible."""
    if peer.peer_id <= 0 or peer.store_id <= 0:
        raise PreconditionFailed("peer id and store id are positive numbers")
    if region.peer(peer.peer_id) is not None:
        raise PreconditionFailed(f"peer {peer.peer_id} is a member of region {region.region_id} already")
    if region.peer_on(peer.store_id) is not None:
        raise PreconditionFailed(f"store {peer.store_id} has a peer of region {region.region_id} already")
    if len(destination) > _DESTINATION_MAX or (destination and peer.store_id not in destination):
        raise PreconditionFailed(f"a move has at most {_DESTINATION_MAX} stores, including that of its new replica")
    learner = replace(peer, role=PeerRole.LEARNER)
    name = addition_id(region, learner)
    return MembershipChange(
        ChangeKind.ADD_LEARNER, learner, region.epoch.conf_version, name, address, tuple(sorted(set(destination)))
    )


def plan_promotion(region: Region, peer_id: int) -> MembershipChange:
    """Plan to promote a learner to a voter."""
    known = _member(region, peer_id)
    if known.role is PeerRole.VOTER:
        raise PreconditionFailed(f"peer {peer_id} is a voter already")
    voter = replace(known, role=PeerRole.VOTER)
    return MembershipChange(ChangeKind.PROMOTE, voter, region.epoch.conf_version, addition_id(region, voter))


def plan_removal(region: Region, peer_id: int, *, leader_peer_id: int) -> MembershipChange:
    known = _member(region, peer_id)
    if region.voters() == [known]:
        raise PreconditionFailed(f"peer {peer_id} is the only voter of region {region.region_id}")
    if peer_id == leader_peer_id:
        raise PreconditionFailed(
            f"peer {peer_id} leads region {region.region_id}", hint="transfer the leadership first"
        )
    return MembershipChange(ChangeKind.REMOVE, known, region.epoch.conf_version, removal_id(region, known))


def plan_swap(region: Region, store_ids: Collection[int], leader_peer_id: int) -> MembershipChange:
    """Plan to make the replicas on these stores the voters, and to remove the other voters."""
    for store_id in store_ids:
        if region.peer_on(store_id) is None:
            raise PreconditionFailed(f"store {store_id} has no replica of region {region.region_id}")
    if not store_ids or set(store_ids) == region.voter_stores():
        raise PreconditionFailed(f"a swap must change the voters of region {region.region_id}, and keep at least one")
    leader = _member(region, leader_peer_id)
    version = region.epoch.conf_version
    name = swap_id(region.region_id, version)
    destination = tuple(sorted(set(store_ids)))
    return MembershipChange(ChangeKind.BEGIN_SWAP, leader, version, name, destination=destination)


def plan_swap_end(region: Region, leader_peer_id: int) -> MembershipChange:
    """Plan to leave the joint configuration. The transition keeps the id that it got one version earlier."""
    leader = _member(region, leader_peer_id)
    version = region.epoch.conf_version
    return MembershipChange(ChangeKind.END_SWAP, leader, version, swap_id(region.region_id, version - 1))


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
    voters = change.apply_to(region).voters()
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


def _version_of(change: MembershipChange) -> int:
    """Return the lowest version of the encoding that can hold the change."""
    return 2 if change.destination or change.kind in (ChangeKind.BEGIN_SWAP, ChangeKind.END_SWAP) else 1


def encode_change(change: MembershipChange) -> bytes:
    name, address = change.transition_id.encode(), change.address.encode()
    if len(name) > _TEXT_BYTES_MAX or len(address) > _TEXT_BYTES_MAX:
        raise PreconditionFailed("the name or address of the change is too long")
    body = (
        _HEAD.pack(
            _version_of(change),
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
        + b"".join(map(_STORE_ID.pack, change.destination))
    )
    return body + _CHECKSUM.pack(crc32c(body))


def decode_change(data: bytes) -> MembershipChange:
    """Decode a membership change. Raises Corruption if the bytes are malformed."""
    body, checksum = data[: -_CHECKSUM.size], data[-_CHECKSUM.size :]
    if len(body) < _HEAD.size or checksum != _CHECKSUM.pack(crc32c(body)):
        raise Corruption("malformed membership change")
    version, number, voter, peer_id, store_id, conf_version, name_size, address_size = _HEAD.unpack_from(data)
    text_end = _HEAD.size + name_size + address_size
    stores, extra_bytes = divmod(len(body) - text_end, _STORE_ID.size)
    # The kind must be known, `voter` must be 0 or 1, and the bytes after the text must be a list of whole store ids.
    if number not in _KINDS or voter > 1 or extra_bytes or not 0 <= stores <= _DESTINATION_MAX:
        raise Corruption("malformed membership change")
    text = data[_HEAD.size : text_end]
    try:
        name, address = text[:name_size].decode(), text[name_size:].decode()
    except UnicodeDecodeError as error:
        raise Corruption("malformed membership change: not text") from error
    peer = Peer(peer_id, store_id, PeerRole.VOTER if voter else PeerRole.LEARNER)
    destination = tuple(store_id for (store_id,) in _STORE_ID.iter_unpack(body[text_end:]))
    change = MembershipChange(_KINDS[number], peer, conf_version, name, address, destination)
    if version != _version_of(change):
        raise Corruption("malformed membership change: wrong version", expected=_version_of(change), found=version)
    return change
