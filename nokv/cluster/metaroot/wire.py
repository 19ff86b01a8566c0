"""Converts the meta-root's values to and from protobuf messages and stored bytes.

Raft entries and checkpoint files are framed as follows (docs/internals/formats/root_event.md):

    u8 version | u8 content | u16 zero | u32 length | u32 crc32c(first 8 bytes + body) | body (protobuf)

All input is validated. Bad data raises `Corruption` if it comes from the log or a file, and `UsageError` if it comes
from a caller.
"""

import struct
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, fields
from typing import Any

from google.protobuf.message import DecodeError, Message

from nokv._ext.base.crc32c import crc32c
from nokv.cluster.metaroot.changes import FinishedTransition, PendingPeerChange, PendingRangeChange
from nokv.cluster.metaroot.events import (
    EVENT_CLASSES,
    Allocator,
    EventKind,
    HoldTimes,
    RootEvent,
    RootPeer,
    RootRecord,
    RootToken,
    TransitionPhase,
    version_of,
)
from nokv.cluster.metaroot.retention import check_chain
from nokv.cluster.metaroot.state import Incarnation, Lease, RootState, SealedEra
from nokv.cluster.multiraft.membership.decide import Report
from nokv.cluster.raft.types import ConfState
from nokv.errors import Corruption, EpochNotMatch, NoKVError, UsageError
from nokv.pb import meta_pb2, root_pb2
from nokv.rpc.errors import control_error_form, error_from_name
from nokv.rpc.region import Region, RegionEpoch
from nokv.rpc.region_wire import (
    checked_text,
    current_region,
    peer_from_pb,
    peer_to_pb,
    region_from_pb,
    region_to_pb,
    store_from_pb,
    store_to_pb,
)

FORMAT_VERSION = 4
"""The newest readable version. Data is written in the oldest version that has all of its features."""
CONTENT_BATCH = 1
CONTENT_CHECKPOINT = 2
_HEADER = struct.Struct("<BBHI")
_CRC = struct.Struct("<I")
HEADER_BYTES = _HEADER.size + _CRC.size

EVENTS_PER_BATCH_MAX = 1024
BATCH_BYTES_MAX = 1 << 20
CHECKPOINT_BYTES_MAX = 1 << 31
SETTLE_EVERY = 100_000
"""`StateAssembler` calls `settled` each time it has received this many more regions."""


@dataclass(slots=True)
class RootBatch:
    """The contents of one Raft entry. `proposer` and `request_id` identify the caller that waits for it."""

    proposer: int
    request_id: int
    events: list[RootEvent]
    expected_revision: int = 0
    time_ms: int = 0
    author: str = ""


@dataclass(slots=True)
class Assessment:
    """The log's verdict on a batch at position `token`.

    `verdict` is "admitted", "already" if nothing would change, or "refused", in which case `error` is set.
    """

    verdict: str
    token: RootToken
    error: NoKVError | None = None


# -- frames -----------------------------------------------------------------------------------------------------------
def _frame(content: int, body: bytes, version: int = 1) -> bytes:
    """Return `body` after its header and checksum, in the layout that the module's docstring shows."""
    head = _HEADER.pack(version, content, 0, len(body))
    return head + _CRC.pack(crc32c(body, crc32c(head))) + body


def _unframe(content: int, data: bytes, limit: int, where: str) -> bytes:
    """Return the body of a frame that must have this `content`, and at most `limit` bytes. Raises Corruption."""
    if len(data) < HEADER_BYTES:
        raise Corruption("shorter than its header", path=where, offset=0, expected=HEADER_BYTES, found=len(data))
    version, kind, zero, length = _HEADER.unpack_from(data)
    if not 1 <= version <= FORMAT_VERSION:
        raise Corruption("unknown version", path=where, offset=0, expected=f"1 to {FORMAT_VERSION}", found=version)
    if kind != content or zero:
        raise Corruption("unexpected content", path=where, offset=1, expected=content, found=kind)
    if length > limit or length != len(data) - HEADER_BYTES:
        raise Corruption("wrong length", path=where, offset=4, expected=len(data) - HEADER_BYTES, found=length)
    body = data[HEADER_BYTES:]
    (stored,) = _CRC.unpack_from(data, _HEADER.size)
    if stored != crc32c(body, crc32c(data[: _HEADER.size])):
        raise Corruption("checksum mismatch", path=where, offset=_HEADER.size)
    return body


def encode_batch(batch: RootBatch) -> bytes:
    """Encode a batch as a Raft entry. Raises UsageError if it is empty or too large."""
    if not 0 < len(batch.events) <= EVENTS_PER_BATCH_MAX:
        raise UsageError(f"a batch has 1 to {EVENTS_PER_BATCH_MAX} events, not {len(batch.events)}")
    message = root_pb2.RootBatch(
        proposer=batch.proposer,
        request_id=batch.request_id,
        expected_revision=batch.expected_revision,
        events=[event_to_pb(event, time_ms=batch.time_ms, author=batch.author) for event in batch.events],
    )
    body = message.SerializeToString(deterministic=True)
    if len(body) > BATCH_BYTES_MAX:
        raise UsageError(f"a batch of {len(body)} bytes; the limit is {BATCH_BYTES_MAX}")
    return _frame(CONTENT_BATCH, body, max(map(version_of, batch.events)))


def decode_batch(data: bytes, where: str = "root entry") -> RootBatch:
    """Decode a Raft entry. Raises Corruption, which names `where` as the source."""
    body = _unframe(CONTENT_BATCH, data, BATCH_BYTES_MAX, where)
    try:
        message = root_pb2.RootBatch.FromString(body)
        events = events_from_pb(message.events)
    except (DecodeError, UsageError) as error:
        raise Corruption(f"not a batch: {error}", path=where, offset=HEADER_BYTES) from error
    first = message.events[0]  # All events of a batch have the same time and author.
    return RootBatch(
        message.proposer, message.request_id, events, message.expected_revision, first.time_ms, first.author
    )


@dataclass(slots=True)
class Checkpoint:
    """The state after Raft index `index`, and the retained records for audits and subscribers."""

    index: int
    term: int
    state: RootState
    records: list[RootRecord]
    membership: ConfState | None = None
    """The Raft membership at `index`. Release 0.1.0 stores None, which means the log's initial membership."""


def encode_checkpoint(checkpoint: Checkpoint) -> bytes:
    message = root_pb2.RootCheckpoint(
        state=state_to_pb(checkpoint.state),
        events=[record_to_pb(record) for record in checkpoint.records],
        applied_index=checkpoint.index,
        applied_term=checkpoint.term,
    )
    if checkpoint.membership is not None:
        message.membership.MergeFrom(type(message.membership)(**asdict(checkpoint.membership)))
    body = message.SerializeToString(deterministic=True)
    return _frame(CONTENT_CHECKPOINT, body, checkpoint.state.log_version)


def decode_checkpoint(data: bytes, where: str = "root checkpoint") -> Checkpoint:
    """Decode and validate a checkpoint. Raises Corruption, which names `where` as the source."""
    body = _unframe(CONTENT_CHECKPOINT, data, CHECKPOINT_BYTES_MAX, where)
    try:
        message = root_pb2.RootCheckpoint.FromString(body)
        state = state_from_pb(message.state)
        records = [record_from_pb(event) for event in message.events]
        state.check()
    except (DecodeError, UsageError, AssertionError) as error:
        raise Corruption(f"not a checkpoint: {error}", path=where, offset=HEADER_BYTES) from error
    if not check_chain(records, state.last.revision):
        raise Corruption("the events do not lead up to the state", path=where, offset=HEADER_BYTES)
    if state.last.index > message.applied_index:
        raise Corruption("the state is newer than its index", path=where, offset=HEADER_BYTES)

    members = None
    if message.HasField("membership"):
        stored = message.membership
        members = ConfState(
            voters=tuple(stored.voters),
            learners=tuple(stored.learners),
            voters_outgoing=tuple(stored.voters_outgoing),
            learners_next=tuple(stored.learners_next),
            auto_leave=stored.auto_leave,
        )
    return Checkpoint(message.applied_index, message.applied_term, state, records, members)


# -- tokens and meta-roots --------------------------------------------------------------------------------------------
def token_to_pb(token: RootToken) -> meta_pb2.RootToken:
    return meta_pb2.RootToken(term=token.term, index=token.index, revision=token.revision)


def token_from_pb(message: meta_pb2.RootToken) -> RootToken:
    return RootToken(message.revision, message.term, message.index)


def root_peer_to_pb(root: RootPeer) -> root_pb2.RootPeer:
    return root_pb2.RootPeer(node_id=root.node_id, peer_id=root.peer_id, address=root.address, directory=root.directory)


def root_peer_from_pb(message: root_pb2.RootPeer) -> RootPeer:
    address, directory = checked_text(message.address, "address"), checked_text(message.directory, "directory")
    return RootPeer(message.node_id, message.peer_id, address, directory)


def report_from_pb(message: root_pb2.RootStatusResponse) -> Report:
    """Convert the status of a meta-root into the report that a starting member needs."""
    members = sorted(member.node_id for member in message.members)
    roots = [root for root in message.roots if root.address or root.node_id not in members]
    return Report(
        message.node_id,
        empty=message.last_index == 0,
        leads=message.leader_id == message.node_id,
        knows_leader=bool(message.leader_id),
        copied=message.copied,
        cluster_id=message.cluster_id,
        last_index=message.last_index,
        last_term=message.last_term,
        term=message.term,
        founders={founder.node_id: founder.directory for founder in message.founders},
        roots={root.node_id: root_peer_from_pb(root) for root in roots},
        members=members,
        matches={member.peer_id: member.match_index for member in message.members if member.peer_id},
        incarnations=dict(message.incarnations),
    )


# -- events -----------------------------------------------------------------------------------------------------------
_PB_FIELDS = {
    EventKind.STORE_JOINED: "store",
    EventKind.STORE_LEFT: "store.store_id",
    EventKind.STORE_STARTED: "store.store_id start incarnation store.address",
    EventKind.STORE_LOST: "store.store_id start",
    EventKind.STORE_DRAIN_SET: "store.store_id drains",
    EventKind.CLUSTER_NAMED: "cluster_id format_v3 format_v4 format_v5",
    EventKind.REPLICAS_WANTED: "replicas",
    EventKind.ROOT_JOINED: "root",
    EventKind.ROOT_LEFT: "root.node_id",
    EventKind.TRUTH_RECOVERED: "id_frontier tso_frontier",
    EventKind.ALLOCATOR_FENCED: "allocator fence era",
    EventKind.REGION_BOOTSTRAPPED: "region",
    EventKind.REGION_PUBLISHED: "region",
    EventKind.REGION_TOMBSTONED: "region",
    EventKind.PEER_ADDITION_PLANNED: "transition_id peer region reason",
    EventKind.PEER_ADDED: "transition_id peer region",
    EventKind.PEER_ADDITION_CANCELLED: "transition_id region.region_id",
    EventKind.PEER_REMOVAL_PLANNED: "transition_id peer region reason",
    EventKind.PEER_REMOVED: "transition_id peer region",
    EventKind.PEER_REMOVAL_CANCELLED: "transition_id region.region_id",
    EventKind.SWAP_BEGUN: "transition_id region",
    EventKind.SWAP_ENDED: "transition_id region",
    EventKind.SPLIT_PLANNED: "transition_id region other reason",
    EventKind.SPLIT_COMMITTED: "transition_id region other",
    EventKind.SPLIT_CANCELLED: "transition_id region.region_id",
    EventKind.MERGE_PLANNED: "transition_id region other reason",
    EventKind.MERGE_COMMITTED: "transition_id region other",
    EventKind.MERGE_CANCELLED: "transition_id region.region_id",
    EventKind.LEASE_GRANTED: "holder address era lease_ttl_ms lease_until_ms incarnation",
    EventKind.LEASE_RENEWED: "holder era lease_ttl_ms lease_until_ms",
    EventKind.LEASE_RELEASED: "holder era",
    EventKind.LEASE_SEALED: "era id_frontier tso_frontier",
    EventKind.HANDOFF_CONFIRMED: "holder era id_frontier tso_frontier",
    EventKind.HANDOFF_CLOSED: "holder era",
    EventKind.HANDOFF_REATTACHED: "holder era",
    EventKind.HOLDS_ANNOUNCED: "era holds",
}
"""The protobuf field for each field of an event class, in the order of the class's fields."""


def _allocator_from_pb(name: str) -> Allocator:
    try:
        return Allocator(name)
    except ValueError:
        raise UsageError(f"unknown allocator {name[:64]!r}") from None


def _holds_to_pb(holds: HoldTimes) -> root_pb2.HoldTimes:
    return root_pb2.HoldTimes(readers_s=holds.readers_s, watchers_s=holds.watchers_s)


def _holds_from_pb(message: root_pb2.HoldTimes) -> HoldTimes:
    return HoldTimes(message.readers_s, message.watchers_s)


_CONVERSIONS: dict[str, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    "store": (store_to_pb, store_from_pb),
    "root": (root_peer_to_pb, root_peer_from_pb),
    "peer": (peer_to_pb, peer_from_pb),
    "region": (region_to_pb, region_from_pb),
    "other": (region_to_pb, region_from_pb),
    "holds": (_holds_to_pb, _holds_from_pb),
    "allocator": (lambda allocator: allocator.value, _allocator_from_pb),
}
"""The encoder and decoder of each field that is not a number or a string."""


@dataclass(frozen=True, slots=True)
class _Field:
    """Maps one field of an event class to the protobuf field `pb_name`.

    `owner` names the nested message that holds that field, or is empty if it is at the top level.
    """

    name: str
    owner: str
    pb_name: str
    to_pb: Callable[[Any], Any] | None
    from_pb: Callable[[Any], Any] | None

    def write(self, message: root_pb2.RootEvent, value: Any) -> None:
        owner = getattr(message, self.owner) if self.owner else message
        if self.to_pb is not None:
            value = self.to_pb(value)
        if isinstance(value, Message):
            getattr(owner, self.pb_name).CopyFrom(value)
        else:
            setattr(owner, self.pb_name, value)

    def read(self, message: root_pb2.RootEvent) -> Any:
        """Return the field's value from `message`. Raises UsageError if it is out of range."""
        value = getattr(getattr(message, self.owner) if self.owner else message, self.pb_name)
        if self.from_pb is not None:
            return self.from_pb(value)
        return checked_text(value, self.name) if isinstance(value, str) else value


def _fields_of(event: Any) -> tuple[_Field, ...]:
    """Pair the fields of an event class with its line in `_PB_FIELDS`."""
    mapped = []
    for field, path in zip(fields(event), _PB_FIELDS[event.kind].split(), strict=True):
        owner, _, pb_name = path.rpartition(".")
        to_pb, from_pb = _CONVERSIONS.get(path, (None, None))
        mapped.append(_Field(field.name, owner, pb_name, to_pb, from_pb))
    return tuple(mapped)


_FIELDS = {event: _fields_of(event) for event in EVENT_CLASSES.values()}


def event_to_pb(event: RootEvent, *, time_ms: int = 0, author: str = "") -> root_pb2.RootEvent:
    message = root_pb2.RootEvent(kind=int(event.kind), time_ms=time_ms, author=author)  # type: ignore[arg-type]
    for field in _FIELDS[type(event)]:
        field.write(message, getattr(event, field.name))
    return message


def event_from_pb(message: root_pb2.RootEvent) -> RootEvent:
    """Decode an event. Raises UsageError for a field out of range or an unknown kind, such as a newer release's."""
    try:
        event = EVENT_CLASSES[EventKind(message.kind)]
    except ValueError:
        raise UsageError(f"unknown kind {message.kind} of rooted event") from None
    # These are checked even if the event's class does not use them.
    for name in ("author", "transition_id", "holder"):
        checked_text(getattr(message, name), name)
    return event(*(field.read(message) for field in _FIELDS[event]))


def events_from_pb(messages: Sequence[root_pb2.RootEvent]) -> list[RootEvent]:
    """Decode the events of one batch. Raises UsageError."""
    if not 0 < len(messages) <= EVENTS_PER_BATCH_MAX:
        raise UsageError(f"a batch has 1 to {EVENTS_PER_BATCH_MAX} events, not {len(messages)}")
    return [event_from_pb(message) for message in messages]


def record_to_pb(record: RootRecord) -> root_pb2.RootEvent:
    message = event_to_pb(record.event, time_ms=record.time_ms, author=record.author)
    message.token.CopyFrom(token_to_pb(record.token))
    message.folded = record.folded
    return message


def record_from_pb(message: root_pb2.RootEvent) -> RootRecord:
    return RootRecord(
        token_from_pb(message.token), event_from_pb(message), message.time_ms, message.author, message.folded
    )


# -- the state --------------------------------------------------------------------------------------------------------
_NUMBERS = ("cluster_epoch", "membership_epoch", "id_fence", "tso_fence", "era", "replicas")
_NUMBERS_AND_FLAGS = (*_NUMBERS, "format_v3", "format_v4", "format_v5")
"""The fields of a state that have the same name and value in its protobuf message."""


def lease_to_pb(lease: Lease) -> root_pb2.RootLease:
    return root_pb2.RootLease(**asdict(lease))


def lease_from_pb(message: root_pb2.RootLease) -> Lease:
    return Lease(**_values_in(message, Lease))


def _values_in(message: Message, kind: Any) -> dict[str, Any]:
    """Return the values for a data class whose fields are numbers and strings with the same names in `message`."""
    return {field.name: getattr(message, field.name) for field in fields(kind)}


def _pending_to_pb(change: PendingPeerChange) -> root_pb2.PendingPeerChange:
    return root_pb2.PendingPeerChange(
        transition_id=change.transition_id,
        region_id=change.region_id,
        peer=peer_to_pb(change.peer),
        removal=change.removal,
        target=region_to_pb(change.target),
    )


def _pending_from_pb(message: root_pb2.PendingPeerChange) -> PendingPeerChange:
    return PendingPeerChange(
        message.transition_id,
        message.region_id,
        peer_from_pb(message.peer),
        message.removal,
        region_from_pb(message.target),
    )


def state_to_pb(state: RootState, *, catalog: bool = True) -> root_pb2.RootState:
    """Encode the state. If `catalog` is false, leave out the stores, regions, changes and meta-roots."""
    message = root_pb2.RootState(
        last=token_to_pb(state.last),
        cluster_id=state.cluster_id,
        holds=None if state.holds is None else _holds_to_pb(state.holds),
        **{name: getattr(state, name) for name in _NUMBERS_AND_FLAGS},
    )
    if state.lease is not None:
        message.lease.CopyFrom(lease_to_pb(state.lease))
    if state.sealed is not None:
        message.sealed.MergeFrom(type(message.sealed)(sealed=True, **asdict(state.sealed)))
    if catalog:
        message.regions.extend(region_to_pb(region) for region in state.regions.values())
        _catalog_to_pb(state, message)
    return message


def _catalog_to_pb(state: RootState, message: root_pb2.RootState) -> None:
    """Add everything of the catalog but its regions."""
    message.stores.extend(store_to_pb(store) for store in state.stores.values())
    message.incarnations.extend(
        root_pb2.StoreIncarnation(
            store_id=store_id, number=start.number, token=start.token, lost=start.lost, drains=start.drains
        )
        for store_id, start in state.incarnations.items()
    )
    message.roots.extend(root_peer_to_pb(root) for root in state.roots.values())
    message.pending.extend(_pending_to_pb(change) for change in state.pending.values())
    message.pending_ranges.extend(
        root_pb2.PendingRangeChange(
            transition_id=change.transition_id,
            merge=change.merge,
            target=region_to_pb(change.target),
            other=region_to_pb(change.other),
        )
        for region_id, change in state.pending_ranges.items()
        if region_id == change.region_id  # The state lists each of these changes under both of its regions.
    )
    message.finished.extend(
        root_pb2.FinishedTransition(
            transition_id=done.transition_id, region_id=done.region_id, phase=done.phase.value, revision=done.revision
        )
        for done in state.finished.values()
    )


def state_chunks(state: RootState, regions_per_chunk: int = 2000) -> Iterator[tuple[root_pb2.RootState, bool]]:
    """Encode the state lazily in messages of bounded size, and yield (message, whether more follow).

    The first message has everything, and the later ones only more regions. The state must not change meanwhile.
    """
    regions = list(state.regions.values())
    first = state_to_pb(state, catalog=False)
    _catalog_to_pb(state, first)
    first.regions.extend(region_to_pb(region) for region in regions[:regions_per_chunk])
    yield first, len(regions) > regions_per_chunk
    for start in range(regions_per_chunk, len(regions), regions_per_chunk):
        end = start + regions_per_chunk
        yield root_pb2.RootState(regions=[region_to_pb(region) for region in regions[start:end]]), end < len(regions)


class StateAssembler:
    """Builds a state from the messages of `state_chunks` as they arrive.

    To save memory, adjacent regions share their boundary key, and equal epochs share one object. `settled` is called
    after every 100,000 regions, so that the caller can exempt these long-lived objects from garbage collection
    (`gc.freeze`).
    """

    def __init__(self, settled: Callable[[], object] = lambda: None) -> None:
        self._settled = settled
        self._reset()

    def _reset(self) -> None:
        self._head: root_pb2.RootState | None = None  # the first chunk, once it has arrived
        self._regions: dict[int, Region] = {}
        self._keys: dict[bytes, bytes] = {}
        self._epochs: dict[RegionEpoch, RegionEpoch] = {}

    def add(self, chunk: root_pb2.RootState) -> None:
        """Add the next chunk. Raises UsageError if it is invalid."""
        keys, epochs, regions = self._keys, self._epochs, self._regions
        for message in chunk.regions:
            region = region_from_pb(message)
            # `keys` has the end keys so far. Each starts at most one live region, so it can be dropped once it is used.
            start = keys.pop(region.start_key, region.start_key)
            regions[region.region_id] = Region(
                region.region_id,
                start,
                keys.setdefault(region.end_key, region.end_key),
                epochs.setdefault(region.epoch, region.epoch),
                region.peers,
                region.state,
                region.destination,
                region.former_voters,
                region.boundary,
            )
        if len(regions) // SETTLE_EVERY > (len(regions) - len(chunk.regions)) // SETTLE_EVERY:
            self._settled()
        if self._head is None:
            # The first chunk is kept for everything but its regions, which would then be in memory twice.
            self._head = chunk
            del chunk.regions[:]

    def finish(self) -> RootState:
        """Return the assembled state, and reset the assembler."""
        head, regions = self._head, self._regions
        assert head is not None
        self._reset()
        return _state_from_head(head, regions)


def state_from_pb(*chunks: root_pb2.RootState) -> RootState:
    """Decode a state from its chunks. This clears `chunks[0].regions`."""
    assembler = StateAssembler()
    for chunk in chunks:
        assembler.add(chunk)
    return assembler.finish()


def _state_from_head(message: root_pb2.RootState, regions: dict[int, Region]) -> RootState:
    """Build a state from its first chunk and the regions of all chunks. Raises UsageError."""
    pending_ranges: dict[int, PendingRangeChange] = {}
    for plan in message.pending_ranges:
        target, other = region_from_pb(plan.target), region_from_pb(plan.other)
        change = PendingRangeChange(plan.transition_id, plan.merge, target, other)
        pending_ranges[target.region_id] = pending_ranges[other.region_id] = change
    finished = {}
    for done in message.finished:
        try:
            phase = TransitionPhase(done.phase)
        except ValueError as error:
            raise UsageError(f"unknown phase of a finished transition: {error}") from None
        finished[done.transition_id] = FinishedTransition(done.transition_id, done.region_id, phase, done.revision)
    incarnations = {}
    for start in message.incarnations:
        token = checked_text(start.token, "token")
        incarnations[start.store_id] = Incarnation.of(start.number, token, lost=start.lost, drains=start.drains)
    return RootState(
        last=token_from_pb(message.last),
        lease=lease_from_pb(message.lease) if message.HasField("lease") else None,
        sealed=SealedEra(**_values_in(message.sealed, SealedEra)) if message.HasField("sealed") else None,
        stores={store.store_id: store_from_pb(store) for store in message.stores},
        regions=regions,
        pending={change.region_id: _pending_from_pb(change) for change in message.pending},
        finished=finished,
        pending_ranges=pending_ranges,
        cluster_id=checked_text(message.cluster_id, "cluster_id"),
        incarnations=incarnations,
        roots={root.node_id: root_peer_from_pb(root) for root in message.roots},
        holds=_holds_from_pb(message.holds) if message.HasField("holds") else None,
        **{name: getattr(message, name) for name in _NUMBERS_AND_FLAGS},
    )


# -- assessments -------------------------------------------------------------------------------------------------------
def assessment_to_pb(assessment: Assessment) -> root_pb2.RootAssessResponse:
    message = root_pb2.RootAssessResponse(verdict=assessment.verdict, assessed_at=token_to_pb(assessment.token))
    if assessment.error is not None:
        message.code = control_error_form(assessment.error).name
        message.reason = str(assessment.error)
        message.hint = assessment.error.hint or ""
        if isinstance(assessment.error, EpochNotMatch) and assessment.error.regions:
            message.current.CopyFrom(region_to_pb(assessment.error.regions[0]))
    return message


def assessment_from_pb(message: root_pb2.RootAssessResponse) -> Assessment:
    error = None
    if message.code:
        regions = current_region(message.current) if message.HasField("current") else ()
        error = error_from_name(message.code, message.reason, hint=message.hint, regions=regions)
    return Assessment(message.verdict, token_from_pb(message.assessed_at), error)
