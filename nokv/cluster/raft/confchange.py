"""Membership changes: their classes, their encoding in a log entry, and the computation of the next configuration.

A configuration has two voter sets, of which the second is empty outside joint consensus. It also has learners, and
`learners_next`: outgoing voters that become learners when the joint configuration ends. A simple change affects at most
one voter. Any other goes through a joint configuration, in which both halves must agree (thesis, section 4.3).

The reason is that members switch to a new configuration at different times. If the voters went from {1, 2, 3} straight
to {1, 2, 3, 4, 5}, then 1 and 2 could elect a leader under the old configuration while 3, 4 and 5 elect another under
the new one. With only one voter added or removed, every old majority shares a member with every new one (section 4.1).
In a joint configuration, each decision includes a majority of both, so it overlaps with either side.

A new member should join as a learner. As a voter with an empty log it would raise the quorum at once, but could not
help to commit anything until it has caught up (section 4.2.1).

The encoding (docs/internals/formats/conf_change.md) is a version byte (1), a transition byte, a varint count of
changes, a kind byte and a varint node id for each change, the context with a varint length, and a little-endian CRC-32
of all that. Empty data encodes the empty ConfChangeV2, which leaves the joint configuration.
"""

import enum
import zlib
from dataclasses import dataclass

from nokv._ext.base.varint import varint
from nokv.cluster.raft.errors import ConfChangeError
from nokv.cluster.raft.progress import Inflights, Progress, ProgressMap
from nokv.cluster.raft.quorum import Configuration
from nokv.cluster.raft.types import NO_NODE, ConfState, EntryKind
from nokv.errors import Corruption

_VERSION = 1
_CHANGES_MAX = 1024
_CONTEXT_MAX_BYTES = 1 << 20
_CHECKSUM_BYTES = 4
_ENCODED_BYTES_MIN = 4 + _CHECKSUM_BYTES  # the version, the transition, and two varints that are 0


class ConfChangeKind(enum.IntEnum):
    ADD_VOTER = 0
    REMOVE = 1
    UPDATE = 2
    ADD_LEARNER = 3


class ConfChangeTransition(enum.IntEnum):
    AUTO = 0
    """Use a simple change if possible, and otherwise a joint configuration that is left automatically."""
    JOINT_IMPLICIT = 1
    """Use a joint configuration that is left automatically."""
    JOINT_EXPLICIT = 2
    """Use a joint configuration that is left by proposing an empty ConfChangeV2."""


@dataclass(slots=True, frozen=True)
class SingleChange:
    """One operation on one member."""

    kind: ConfChangeKind
    node_id: int


@dataclass(slots=True, frozen=True)
class ConfChangeV2:
    """Any number of changes that take effect together. Without any, it ends the joint configuration."""

    changes: tuple[SingleChange, ...] = ()
    transition: ConfChangeTransition = ConfChangeTransition.AUTO
    context: bytes = b""

    def as_v2(self) -> ConfChangeV2:
        return self

    @property
    def entry_kind(self) -> EntryKind:
        return EntryKind.CONF_CHANGE_V2

    @property
    def leaves_joint(self) -> bool:
        return not self.changes and self.transition is ConfChangeTransition.AUTO


@dataclass(slots=True, frozen=True)
class ConfChange:
    """A single change that applies directly. Its entry has the older kind, which distinguishes it from ConfChangeV2."""

    kind: ConfChangeKind
    node_id: int
    context: bytes = b""

    def as_v2(self) -> ConfChangeV2:
        return ConfChangeV2((SingleChange(self.kind, self.node_id),), ConfChangeTransition.AUTO, self.context)

    @property
    def entry_kind(self) -> EntryKind:
        return EntryKind.CONF_CHANGE


# -- binary form ------------------------------------------------------------------------------------------------------
def _take_varint(data: bytes, position: int, end: int, field: str) -> tuple[int, int]:
    """Return the varint at `position` and the position after it. `field` names it in a Corruption."""
    value = shift = 0
    while True:
        if position >= end or shift > 63:
            raise Corruption(f"conf change: {field} is cut off or too long", offset=position)
        byte = data[position]
        position += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            if value >> 64:
                raise Corruption(f"conf change: {field} is larger than 64 bits", offset=position)
            return value, position
        shift += 7


def encode_conf_change(change: ConfChange | ConfChangeV2) -> bytes:
    v2 = change.as_v2()
    if v2.leaves_joint and not v2.context:
        return b""
    out = bytearray((_VERSION, v2.transition))
    out += varint(len(v2.changes))
    for single in v2.changes:
        out.append(single.kind)
        out += varint(single.node_id)
    out += varint(len(v2.context))
    out += v2.context
    out += zlib.crc32(out).to_bytes(_CHECKSUM_BYTES, "little")
    return bytes(out)


def decode_conf_change(kind: EntryKind, data: bytes) -> ConfChange | ConfChangeV2:
    """Decode the data of a configuration entry. Raises Corruption, which names the bad field."""
    v2 = _decode_v2(data)
    if kind is EntryKind.CONF_CHANGE_V2:
        return v2
    if kind is not EntryKind.CONF_CHANGE:
        raise Corruption("conf change: the entry is of another kind", found=kind)
    if len(v2.changes) != 1:
        raise Corruption("conf change: number of changes in a simple change", expected=1, found=len(v2.changes))
    (single,) = v2.changes
    return ConfChange(single.kind, single.node_id, v2.context)


def _decode_v2(data: bytes) -> ConfChangeV2:
    """Decode the layout that the module describes. The checksum is verified before any length is trusted."""
    if not data:
        return ConfChangeV2()
    if len(data) < _ENCODED_BYTES_MIN:
        raise Corruption("conf change: shorter than the smallest one", expected=_ENCODED_BYTES_MIN, found=len(data))
    if data[0] != _VERSION:
        raise Corruption("conf change: version", offset=0, expected=_VERSION, found=data[0])
    end = len(data) - _CHECKSUM_BYTES
    found = int.from_bytes(data[end:], "little")
    expected = zlib.crc32(data[:end])
    if found != expected:
        raise Corruption("conf change: checksum", offset=end, expected=expected, found=found)

    try:
        transition = ConfChangeTransition(data[1])
    except ValueError:
        raise Corruption("conf change: transition", offset=1, found=data[1]) from None
    count, position = _take_varint(data, 2, end, "number of changes")
    if count > _CHANGES_MAX:
        raise Corruption("conf change: number of changes", offset=2, found=count)
    changes = []
    for _ in range(count):
        if position >= end:
            raise Corruption("conf change: cut off before a change", offset=position)
        try:
            kind = ConfChangeKind(data[position])
        except ValueError:
            raise Corruption("conf change: kind", offset=position, found=data[position]) from None
        node_id, position = _take_varint(data, position + 1, end, "node id")
        changes.append(SingleChange(kind, node_id))

    size, position = _take_varint(data, position, end, "context length")
    if size > _CONTEXT_MAX_BYTES or position + size != end:
        raise Corruption("conf change: context length", offset=position, expected=end - position, found=size)
    return ConfChangeV2(tuple(changes), transition, data[position:end])


_KIND_LABELS = {
    ConfChangeKind.ADD_VOTER: "add voter",
    ConfChangeKind.REMOVE: "remove member",
    ConfChangeKind.UPDATE: "update member",
    ConfChangeKind.ADD_LEARNER: "add learner",
}


def describe_conf_change(change: ConfChange | ConfChangeV2) -> str:
    """Describe a change for a log line, such as "add voter 4, remove member 1"."""
    parts = [f"{_KIND_LABELS[single.kind]} {single.node_id}" for single in change.as_v2().changes]
    return ", ".join(parts) or "end the joint membership"


# -- computing the next configuration ----------------------------------------------------------------------------------
class Changer:
    """Computes the next configuration and progress map, without modifying the ones that it was given."""

    __slots__ = ("_config", "_inflight_bytes_max", "_inflight_max", "_last_index", "_progress")

    def __init__(
        self,
        config: Configuration,
        progress: ProgressMap,
        *,
        last_index: int,
        inflight_max: int,
        inflight_bytes_max: int,
    ) -> None:
        self._config = config.copy()
        self._progress = ProgressMap(progress)
        self._last_index = last_index
        self._inflight_max = inflight_max
        self._inflight_bytes_max = inflight_bytes_max

    def apply(self, change: ConfChangeV2) -> tuple[Configuration, ProgressMap]:
        """Return the result of `change`, by the transition that it asks for. Raises ConfChangeError."""
        if change.leaves_joint:
            return self.leave_joint()
        if change.transition is ConfChangeTransition.AUTO and len(change.changes) == 1:
            return self.simple(change.changes)
        auto_leave = change.transition is not ConfChangeTransition.JOINT_EXPLICIT
        return self.enter_joint(auto_leave, change.changes)

    def enter_joint(self, auto_leave: bool, changes: tuple[SingleChange, ...]) -> tuple[Configuration, ProgressMap]:
        """Enter a joint configuration: keep the voters as the outgoing half, and change the incoming one."""
        config = self._config
        if config.is_joint:
            raise ConfChangeError("an earlier change of the membership is not finished")
        if not config.incoming:
            # An empty outgoing half would be indistinguishable from not being joint.
            raise ConfChangeError("a group without voters must get its first voter in a change of its own")
        config.outgoing = set(config.incoming)
        self._change_members(changes)
        config.auto_leave = auto_leave
        return self._checked()

    def leave_joint(self) -> tuple[Configuration, ProgressMap]:
        """Drop the outgoing half. Its voters become learners if they were demoted, and leave if they were removed."""
        config = self._config
        if not config.is_joint:
            raise ConfChangeError("there is no joint membership to end")
        for node_id in config.learners_next:
            config.learners.add(node_id)
            self._own_progress(node_id).is_learner = True
        config.learners_next = set()
        for node_id in config.outgoing:
            if node_id not in config.incoming and node_id not in config.learners:
                del self._progress[node_id]
        config.outgoing = set()
        config.auto_leave = False
        return self._checked()

    def simple(self, changes: tuple[SingleChange, ...]) -> tuple[Configuration, ProgressMap]:
        """Apply `changes` directly. At most one voter may differ, so that old and new quorums always overlap."""
        config = self._config
        if config.is_joint:
            raise ConfChangeError("the joint membership of an earlier change must end first")
        before = set(config.incoming)
        self._change_members(changes)
        if len(before ^ config.incoming) > 1:
            raise ConfChangeError("a change of several voters needs a joint membership")
        return self._checked()

    # -- helpers -------------------------------------------------------------------------------------------------------
    def _change_members(self, changes: tuple[SingleChange, ...]) -> None:
        """Apply `changes` to the incoming voters and the learners. UPDATE changes nothing that Raft knows of."""
        for change in changes:
            node_id = change.node_id
            if node_id == NO_NODE:
                continue  # a change that its proposer cancelled by zeroing the id
            if change.kind is ConfChangeKind.ADD_VOTER:
                self._make_voter(node_id)
            elif change.kind is ConfChangeKind.ADD_LEARNER:
                self._make_learner(node_id)
            elif change.kind is ConfChangeKind.REMOVE:
                self._remove(node_id)
        if not self._config.incoming:
            raise ConfChangeError("the change would leave the group without a voter")

    def _make_voter(self, node_id: int) -> None:
        """Add a voter, or promote a learner. A promoted member keeps its progress."""
        config = self._config
        if node_id not in self._progress:
            self._start_tracking(node_id, is_learner=False)
        else:
            self._own_progress(node_id).is_learner = False
            config.learners.discard(node_id)
            config.learners_next.discard(node_id)
        config.incoming.add(node_id)

    def _make_learner(self, node_id: int) -> None:
        """Add a learner, or demote a voter. A demoted member keeps its progress."""
        config = self._config
        progress = self._progress.get(node_id)
        if progress is None:
            self._start_tracking(node_id, is_learner=True)
            config.learners.add(node_id)
            return
        if progress.is_learner:
            return
        # Removing the voter may also drop its progress, so that is put back.
        self._remove(node_id)
        self._progress[node_id] = progress = progress.copy()
        if node_id in config.outgoing:
            # It still votes in the outgoing half and cannot be both, so it becomes a learner when that half is left.
            config.learners_next.add(node_id)
        else:
            progress.is_learner = True
            config.learners.add(node_id)

    def _remove(self, node_id: int) -> None:
        if node_id not in self._progress:
            return
        config = self._config
        config.incoming.discard(node_id)
        config.learners.discard(node_id)
        config.learners_next.discard(node_id)
        # An outgoing voter still counts towards the old majority, so the leader must go on replicating to it.
        if node_id not in config.outgoing:
            del self._progress[node_id]

    def _start_tracking(self, node_id: int, *, is_learner: bool) -> None:
        # `next` is the last index (at least 1), not one past it. The first probe then carries an entry, and an empty
        # member rejects it, which leads to a snapshot. The member counts as active, because check-quorum could
        # otherwise depose the leader before the member has had a chance to respond.
        self._progress[node_id] = Progress(
            match=0,
            next=max(self._last_index, 1),
            inflights=Inflights(self._inflight_max, self._inflight_bytes_max),
            is_learner=is_learner,
            recent_active=True,
        )

    def _own_progress(self, node_id: int) -> Progress:
        """Return a copy of the member's progress that may be modified. The original belongs to the caller."""
        progress = self._progress[node_id].copy()
        self._progress[node_id] = progress
        return progress

    def _checked(self) -> tuple[Configuration, ProgressMap]:
        """Return the result after asserting its invariants, above all that no member is both voter and learner."""
        config, progress = self._config, self._progress
        for node_id in config.incoming | config.outgoing | config.learners | config.learners_next:
            assert node_id in progress, f"no progress for {node_id}"
        for node_id in config.learners_next:
            assert node_id in config.outgoing, f"{node_id} is in learners_next, but not in the outgoing half"
            assert not progress[node_id].is_learner, f"{node_id} is in learners_next, but already a learner"
        for node_id in config.learners:
            assert node_id not in config.outgoing, f"{node_id} is a learner and in the outgoing half"
            assert node_id not in config.incoming, f"{node_id} is a learner and a voter"
            assert progress[node_id].is_learner, f"{node_id} is in learners, but not marked as one"
        if not config.is_joint:
            assert not config.learners_next
            assert not config.auto_leave
        return config, progress


def restore(
    conf_state: ConfState, *, last_index: int, inflight_max: int, inflight_bytes_max: int
) -> tuple[Configuration, ProgressMap]:
    """Build the configuration and progress map for `conf_state`, using only legal changes."""
    config, progress = Configuration(), ProgressMap()

    def changer() -> Changer:
        return Changer(
            config,
            progress,
            last_index=last_index,
            inflight_max=inflight_max,
            inflight_bytes_max=inflight_bytes_max,
        )

    # A joint configuration is rebuilt the way it arose: first the outgoing voters one by one, and then one joint change
    # that replaces them with the incoming members.
    incoming = [SingleChange(ConfChangeKind.REMOVE, i) for i in conf_state.voters_outgoing]
    incoming += [SingleChange(ConfChangeKind.ADD_VOTER, i) for i in conf_state.voters]
    incoming += [SingleChange(ConfChangeKind.ADD_LEARNER, i) for i in conf_state.learners]
    incoming += [SingleChange(ConfChangeKind.ADD_LEARNER, i) for i in conf_state.learners_next]
    if not conf_state.voters_outgoing:
        for change in incoming:
            config, progress = changer().simple((change,))
        return config, progress
    for node_id in conf_state.voters_outgoing:
        config, progress = changer().simple((SingleChange(ConfChangeKind.ADD_VOTER, node_id),))
    return changer().enter_joint(conf_state.auto_leave, tuple(incoming))


def next_conf_state(conf_state: ConfState, change: ConfChangeV2) -> ConfState:
    """Return the membership after `change`, without needing a node. Raises ConfChangeError."""
    # The progress is discarded, so any index and limits will do.
    membership, progress = restore(conf_state, last_index=1, inflight_max=1, inflight_bytes_max=1)
    changer = Changer(membership, progress, last_index=1, inflight_max=1, inflight_bytes_max=1)
    changed, _ = changer.apply(change)
    return changed.conf_state()
