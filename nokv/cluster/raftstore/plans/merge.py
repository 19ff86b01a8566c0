"""The descriptors and Raft entries of a merge, and the rules for ending a merge that was abandoned. Pure.

The *target* keeps its id and grows. The *source* is its neighbour on either side, and ceases to exist. Each entry
(docs/internals/formats/command.md, kind 17) names both regions with the epochs that the merge was planned on. The first
three have an effect only if their region still has that epoch:

- FREEZE, in the source's log, gives the source a new range version and stops it from serving.
- MERGE, in the target's log, extends the target over both ranges and ends the source.
- DECLINE, in the target's log, gives the target a new epoch, so that MERGE can no longer have an effect.
- THAW, in the source's log, lets the source serve again. It is proposed only when the target can never apply MERGE.
"""

import struct
from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import Enum, IntEnum, auto

from nokv._ext.base.crc32c import crc32c
from nokv.cluster.metaroot.changes import union
from nokv.cluster.metaroot.events import RegionMergePlanned, merge_id
from nokv.errors import PreconditionFailed, UsageError
from nokv.rpc.region import PeerRole, Region, RegionEpoch, RegionState


class MergeStep(IntEnum):
    """The steps of a merge. The values are stored in entries of kind 17."""

    FREEZE = 2
    MERGE = 3
    DECLINE = 4
    THAW = 5


@dataclass(frozen=True, slots=True)
class RegionMerge:
    """The ids of both regions of a merge, with their epochs at the time when it was planned."""

    target_id: int
    target_epoch: RegionEpoch
    source_id: int
    source_epoch: RegionEpoch

    @property
    def transition_id(self) -> str:
        return merge_id(
            Region(self.target_id, epoch=self.target_epoch), Region(self.source_id, epoch=self.source_epoch)
        )


@dataclass(frozen=True, slots=True)
class Frozen:
    """The state of a source that has applied FREEZE. `index` and `term` locate that entry in its log."""

    merge: RegionMerge
    index: int
    term: int


@dataclass(frozen=True, slots=True)
class MergeEntry:
    """The Raft entry for one step of a merge.

    `index` and `term` are those of FREEZE. They tell a replica of the target how far to apply the source's log.
    """

    step: MergeStep
    merge: RegionMerge
    index: int = 0
    term: int = 0

    @property
    def region_id(self) -> int:
        """The id of the region in whose log this entry belongs."""
        of_source = self.step in (MergeStep.FREEZE, MergeStep.THAW)
        return self.merge.source_id if of_source else self.merge.target_id

    @property
    def transition_id(self) -> str:
        return self.merge.transition_id

    def fits(self, region: Region, frozen: Frozen | None) -> bool:
        """Return True if this entry has an effect on `region`. `frozen` is that region's own state as a source."""
        if self.step is MergeStep.THAW:
            return frozen is not None and frozen.merge == self.merge
        epoch = self.merge.source_epoch if self.step is MergeStep.FREEZE else self.merge.target_epoch
        return frozen is None and (region.region_id, region.epoch) == (self.region_id, epoch)


# -- descriptors ------------------------------------------------------------------------------------------------------
@dataclass(frozen=True, slots=True)
class MergePlan:
    """A checked plan to merge two regions, given their current descriptors.

    The constructor raises UsageError if they are not neighbours. It raises PreconditionFailed if they are on different
    stores or have a learner.
    """

    target: Region
    source: Region

    def __post_init__(self) -> None:
        target, source = self.target, self.source
        if target.region_id == source.region_id:
            raise UsageError(f"region {target.region_id} cannot be merged with itself")
        union(target, source)  # This raises UsageError unless they are neighbours.
        theirs, ours = ({peer.store_id for peer in region.peers} for region in (source, target))
        if theirs != ours:
            raise PreconditionFailed(
                f"region {target.region_id} lives on stores {_listed(ours)}, and region {source.region_id} on stores "
                f"{_listed(theirs)}",
                hint="`nokv region move` brings one of them to the stores of the other",
            )
        for region in (target, source):
            # A learner could not lead if the others died.
            if any(peer.role is PeerRole.LEARNER for peer in region.peers):
                raise PreconditionFailed(
                    f"region {region.region_id} is getting a replica, which does not vote yet",
                    hint="try again when all of its replicas vote",
                )

    @property
    def merge(self) -> RegionMerge:
        target, source = self.target, self.source
        return RegionMerge(target.region_id, target.epoch, source.region_id, source.epoch)

    @property
    def transition_id(self) -> str:
        return self.merge.transition_id

    def planned(self, _region: Region) -> RegionMergePlanned:
        return RegionMergePlanned(self.transition_id, after_merge(self.target, renewed(self.source)), self.source)


def _listed(stores: Iterable[int]) -> str:
    return ", ".join(map(str, sorted(stores)))


def renewed(region: Region) -> Region:
    """Return the descriptor with the next range version, whose epoch check refuses the requests admitted earlier."""
    return replace(region, epoch=replace(region.epoch, version=region.epoch.version + 1))


def after_merge(target: Region, source: Region) -> Region:
    """Return the target's descriptor after the merge with the frozen `source`.

    Its version is above that of both regions, so it replaces either of them in any cache.
    """
    start, end = union(target, source)
    epoch = replace(target.epoch, version=max(target.epoch.version, source.epoch.version) + 1)
    lower = target if target.start_key == start else source
    return replace(target, start_key=start, end_key=end, epoch=epoch, boundary=lower.boundary)


def gone(source: Region) -> Region:
    """Return the tombstone of a region that was merged away. It names all peers, because none may come back."""
    return replace(source, state=RegionState.TOMBSTONE)


# -- abandoned merges -------------------------------------------------------------------------------------------------
class AbandonedMergeAction(Enum):
    """The action that the leader of a frozen region takes when the merge was abandoned."""

    THAW = auto()
    DECLINE = auto()
    """Propose DECLINE. The target has not decided yet, and this store leads it."""
    FOLLOW_TARGET = auto()
    """Bring the leaders of both regions to one store, preferably to the one that leads the target."""
    HAND_OVER = auto()
    """Give the leadership to another store, because this one does not know what happened to the target."""
    WAIT = auto()
    """Wait, because the target has no leader now."""


def has_passed(merge: RegionMerge, target: RegionEpoch) -> bool:
    """Return True if the target's epoch has advanced beyond the one that MERGE requires.

    A replica that advances by applying MERGE ends the source's replica on its store at the same time. So if the
    source's replica still exists there, no replica will ever apply MERGE.
    """
    old = merge.target_epoch
    return target != old and target.version >= old.version and target.conf_version >= old.conf_version


def abandoned_merge_action(
    merge: RegionMerge, target: RegionEpoch | None, *, hosted: bool, leads: bool, leader_known: bool
) -> AbandonedMergeAction:
    """Decide how to end an abandoned merge.

    `target` is the last known epoch of the target's replica on this store, or None if there never was one.
    """
    if target is not None and has_passed(merge, target):
        return AbandonedMergeAction.THAW
    if not hosted:
        return AbandonedMergeAction.HAND_OVER
    if leads:
        return AbandonedMergeAction.DECLINE
    return AbandonedMergeAction.FOLLOW_TARGET if leader_known else AbandonedMergeAction.WAIT


# -- encoding ---------------------------------------------------------------------------------------------------------
_VERSION = 1
_ADMIN_BATCH = 17
_HEAD = struct.Struct("<BBQB")  # the version, the kind, the proposal's id and the step
_CHECKSUM = struct.Struct("<I")
_BODY = struct.Struct("<QQQQQQQQ")


def encode_frozen(frozen: Frozen) -> bytes:
    merge = frozen.merge
    return _BODY.pack(
        merge.target_id,
        merge.target_epoch.conf_version,
        merge.target_epoch.version,
        merge.source_id,
        merge.source_epoch.conf_version,
        merge.source_epoch.version,
        frozen.index,
        frozen.term,
    )


def decode_frozen(body: bytes) -> Frozen:
    """Decode the result of `encode_frozen`. Raises ValueError if it is malformed."""
    if len(body) != _BODY.size:
        raise ValueError(f"a merge has {_BODY.size} bytes, not {len(body)}")
    target_id, target_conf, target_version, source_id, source_conf, source_version, index, term = _BODY.unpack(body)
    if 0 in (target_id, source_id) or target_id == source_id:
        raise ValueError("a merge needs two regions")
    merge = RegionMerge(
        target_id, RegionEpoch(target_conf, target_version), source_id, RegionEpoch(source_conf, source_version)
    )
    return Frozen(merge, index, term)


def encode_merge_entry(entry: MergeEntry, proposal_id: int) -> bytes:
    body = _HEAD.pack(_VERSION, _ADMIN_BATCH, proposal_id, entry.step)
    body += encode_frozen(Frozen(entry.merge, entry.index, entry.term))
    return body + _CHECKSUM.pack(crc32c(body))


def decode_merge_entry(payload: bytes) -> MergeEntry | None:
    """Decode the Raft entry of a merge step. Return None if the payload is not one."""
    body_end = _HEAD.size + _BODY.size
    if len(payload) != body_end + _CHECKSUM.size or payload[body_end:] != _CHECKSUM.pack(crc32c(payload[:body_end])):
        return None
    version, kind, _, number = _HEAD.unpack_from(payload)
    if (version, kind) != (_VERSION, _ADMIN_BATCH) or number not in set(MergeStep):
        return None
    try:
        found = decode_frozen(payload[_HEAD.size : body_end])
    except ValueError:
        return None
    return MergeEntry(MergeStep(number), found.merge, found.index, found.term)
