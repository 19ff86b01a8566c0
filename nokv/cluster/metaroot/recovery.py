"""Offline recovery of the rooted log after a majority of the meta-roots has lost its data. An operator starts it.

- `recover` makes one surviving directory the only voter. Its whole log counts, including uncommitted entries.
- `rebuild` needs no surviving directory. It takes the regions from the stores, and keeps the cluster id.

The other members stay in the log as *invitations*, which name a newer peer id and no directory. They do not count for a
majority, but the status misses them, and each rejoins by itself when it starts with an empty or an old directory.

Events that only the lost members had are gone. The fences therefore jump above any value that those events could have
allowed, and the coordinators' open era ends (`TruthRecovered`). A *fence* is the bound below which a coordinator may
hand out ids or timestamps, and an *era* is the tenure of one coordinator as the lease holder.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

from nokv.cluster.metaroot.checkpoints import CheckpointFiles
from nokv.cluster.metaroot.directory import INITIAL_INDEX, INITIAL_TERM, ROOT_GROUP_ID, advance, restore
from nokv.cluster.metaroot.events import (
    Allocator,
    AllocatorFenced,
    ClusterNamed,
    RegionBootstrapped,
    RootEvent,
    RootJoined,
    RootLeft,
    RootPeer,
    StoreJoined,
    StoreStarted,
    TruthRecovered,
)
from nokv.cluster.metaroot.machine import RootMachine
from nokv.cluster.metaroot.wire import RootBatch, encode_batch, encode_checkpoint
from nokv.cluster.multiraft.membership.decide import NODE_BITS
from nokv.cluster.multiraft.membership.directory import (
    Incarnations,
    MemberRecord,
    read_member,
    write_incarnations,
    write_member,
)
from nokv.cluster.multiraft.raftlog import RaftLog
from nokv.cluster.raft.types import ConfState
from nokv.cluster.timestamps import compose
from nokv.engine.directory.mode import CLUSTER, ModeRecord, read_mode, write_mode
from nokv.env.ports import Files
from nokv.errors import Locked, PreconditionFailed
from nokv.rpc.region import Region, RegionState, Store

IDS_AHEAD = 1 << 20
"""How far a recovery raises the fence of the ids."""
TIMESTAMPS_AHEAD = compose(2_400)
"""A coordinator's window. Its successor waits this long for the fence, so the cluster's time does not jump ahead."""
LEAD_MIN = 2 * TIMESTAMPS_AHEAD
"""How far the lost fence may be beyond the last known one, even if that was recorded just before the loss."""
LEAD_MAX = compose(60_000)
"""The most that a recovery adds to both the clock and the known fence. It adds this if the clock is behind."""
REJOINS_AHEAD = 16
"""How often a member may have rejoined in the events that are lost."""
GENERATIONS_BEGIN_MS = 1_577_836_800_000
"""The start of 2020. The generation of a recovery is at least the number of minutes since then."""
GENERATION_BY_CLOCK_MAX = (1 << (64 - NODE_BITS)) - (1 << 20)
"""A clock that is far ahead leaves this much room for later generations."""
EVENTS_PER_ENTRY = 8
"""The largest events are regions with 64 KiB bounds, and an entry is limited to 1 MiB."""
AUTHOR = "nokv root recover"


# -- what the stores know ---------------------------------------------------------------------------------------------
@dataclass(frozen=True, slots=True)
class StoreReport:
    """One store's report about itself. `incarnation` is 0 if it has never registered a start."""

    store: Store
    regions: tuple[Region, ...]
    cluster_id: str = ""
    incarnation: int = 0
    token: str = ""
    newest_timestamp: int = 0
    is_converted: bool = False
    heard_fence: int = 0  # the last fence of the timestamps that it has heard since its start


@dataclass(slots=True)
class Survey:
    """The newest descriptors of the regions that the stores report, and the inconsistencies among them."""

    regions: list[Region] = field(default_factory=list)
    passed_over: list[str] = field(default_factory=list)  # a line for each region that a newer one overlaps
    holes: list[tuple[bytes, bytes]] = field(default_factory=list)  # the key ranges that no region covers
    silent_stores: list[int] = field(default_factory=list)  # the stores that have a replica, but no report


def survey(reports: Sequence[StoreReport]) -> Survey:
    """Combine the reports of the stores into one set of regions.

    Between two descriptors of a region, the newer epoch wins. Between two overlapping regions, the one whose range
    changed last wins.
    """
    # Take the newest descriptor of each region.
    newest: dict[int, Region] = {}
    reported = [region for report in reports for region in report.regions]
    for region in sorted(reported, key=lambda region: (region.epoch.version, region.epoch.conf_version), reverse=True):
        newest.setdefault(region.region_id, region)

    # Keep each live region, unless one with a newer range overlaps it.
    result = Survey()
    for region in sorted(newest.values(), key=lambda region: (-region.epoch.version, region.region_id)):
        if region.state is RegionState.TOMBSTONE or not region.peers:
            continue
        overlapping = [other for other in result.regions if region.overlaps(other)]
        if overlapping:
            result.passed_over.append(
                f"region {region.region_id}: region {overlapping[0].region_id} has taken its range"
            )
        else:
            result.regions.append(region)
    result.regions.sort(key=lambda region: region.start_key)

    # Find the key ranges that no region covers.
    end = b""
    for region in result.regions:
        if region.start_key != end:
            result.holes.append((end, region.start_key))
        end = region.end_key
    if not result.regions or end:
        result.holes.append((end, b""))
    known_stores = {report.store.store_id for report in reports}
    result.silent_stores = sorted({peer.store_id for region in result.regions for peer in region.peers} - known_stores)
    return result


# -- recovery ----------------------------------------------------------------------------------------------------------
@contextmanager
def _opened(workdir: str, files: Files) -> Iterator[RaftLog]:
    import nokv

    try:
        db = nokv.open(workdir, mode="cluster", files=files, wal_retainers=("raft",))
    except Locked:
        raise Locked(f"{workdir}: its meta-root is running", hint="stop it first") from None
    try:
        yield RaftLog.open(db._wal)
    finally:
        db.close()


def recover(workdir: str, files: Files, *, address: str = "", directory: str, time_ms: int) -> RootMachine:
    """Make the stopped meta-root in `workdir` the only voter. `directory` is a new random id. Safe to repeat."""
    record = read_mode(workdir, files)
    if record.role != "meta-root":
        raise PreconditionFailed(f"{workdir} does not belong to a meta-root")
    node_id = record.store_id
    with _opened(workdir, files) as raftlog:
        # 1. Apply the whole log. Its last entries may have been committed by the lost members.
        machine = RootMachine()
        checkpoints = CheckpointFiles(f"{workdir}/root", files)
        restored = restore(workdir, checkpoints, raftlog, machine)
        group = restored.group
        last = group.last_index()
        advance(group, machine, restored.membership, last)
        term = max(group.hard_state.term, group.term(last)) + 1

        # 2. Continue under a new peer id, without the other voters, and above the old fences.
        state = machine.state
        member = read_member(workdir, files)
        known = state.roots.get(node_id)
        peer_ids = [member.peer_id if member else node_id, *(root.peer_id for root in state.roots.values())]
        generation = _generation(max(peer_ids) >> NODE_BITS, time_ms)
        peer_id = _peer_id(node_id, generation)
        address = address or (known.address if known is not None else "")
        if not address:
            raise PreconditionFailed("the log does not say where this meta-root listens", hint="--addr HOST:PORT")
        events: list[RootEvent] = [] if state.cluster_id else [ClusterNamed(directory)]
        others = {other: root.address for other, root in state.roots.items() if root.address}
        events += [RootLeft(other) for other in others if other != node_id and others[other] == address]
        events += _members(RootPeer(node_id, peer_id, address, directory), others, generation)
        events.append(_fences(state.id_fence, _lost_fence(machine, time_ms), time_ms))
        _start_new_log(
            workdir, files, raftlog, machine, events, MemberRecord(directory, peer_id), term, last + 1, time_ms
        )
        return machine


def rebuild(
    workdir: str,
    files: Files,
    reports: Sequence[StoreReport],
    *,
    node_id: int,
    address: str,
    cluster_id: str,
    directory: str,
    time_ms: int,
    others: Mapping[int, str] | None = None,
) -> RootMachine:
    """Create a new rooted log in the empty `workdir`, with the existing cluster's id, stores and regions.

    `others` has the addresses of the lost meta-roots, which may rejoin. An interrupted call can be repeated.
    """
    # 1. Check the reports, and claim the directory.
    surveyed = survey(reports)
    if surveyed.silent_stores:
        raise PreconditionFailed(f"stores {surveyed.silent_stores} hold replicas too: name them, even if they are down")
    files.makedirs(workdir)
    claim = ModeRecord(CLUSTER, store_id=node_id, role="meta-root")
    if read_mode(workdir, files) != claim:
        if files.listdir(workdir):
            raise PreconditionFailed(f"{workdir} is not empty")
        write_mode(workdir, claim, files)

    # 2. Describe the cluster in events. The generation of the lost log is unknown, and may be ahead of the clock.
    # A coordinator converts the cluster, unless a store knows that this has happened already.
    is_converted = any(report.is_converted for report in reports)
    generation = _generation(0, time_ms) + 4 * REJOINS_AHEAD
    own = RootPeer(node_id, _peer_id(node_id, generation), address, directory)
    events: list[RootEvent] = [ClusterNamed.newest(cluster_id) if is_converted else ClusterNamed(cluster_id)]
    events += _members(own, others or {}, generation)
    for report in reports:
        store = report.store
        events.append(StoreJoined(store))
        if report.incarnation:
            events.append(StoreStarted(store.store_id, report.incarnation, report.token, store.address))
    events += [RegionBootstrapped(region) for region in surveyed.regions]

    # 3. Raise the fences above every id and timestamp that the stores know, and write the log.
    with _opened(workdir, files) as raftlog:
        if raftlog.has_group(ROOT_GROUP_ID):
            raise PreconditionFailed(f"{workdir} is not empty: it has a rooted log")
        # Until the log exists, this mark lets a server set the checkpoint aside, instead of taking it for damage.
        CheckpointFiles(f"{workdir}/root", files).set_aside()
        write_member(workdir, MemberRecord(directory, cluster_id=cluster_id), files)
        write_incarnations(workdir, Incarnations(behind=True), files)
        machine = RootMachine()
        ids = [report.store.store_id for report in reports] + [region.region_id for region in surveyed.regions]
        ids += [peer.peer_id for region in surveyed.regions for peer in region.peers]
        events.append(_fences(max(ids, default=0), _reported_fence(reports, time_ms), time_ms))
        member = MemberRecord(directory, own.peer_id)
        _start_new_log(workdir, files, raftlog, machine, events, member, INITIAL_TERM, INITIAL_INDEX + 1, time_ms)
        return machine


def _generation(known: int, time_ms: int) -> int:
    """Return the high bits of the peer ids after a recovery, given the highest ones that the log knows.

    A member yields to a log that has a higher peer id for it. The clock only orders recoveries that know nothing of
    each other, so that the members of the earlier one yield to the later one.
    """
    minutes = (time_ms - GENERATIONS_BEGIN_MS) // 60_000
    return max(known + REJOINS_AHEAD, min(minutes, GENERATION_BY_CLOCK_MAX))


def _peer_id(node_id: int, generation: int) -> int:
    return generation << NODE_BITS | node_id


def _members(own: RootPeer, others: Mapping[int, str], generation: int) -> list[RootEvent]:
    """Return the events that record the only voter, and invite the other members."""
    invited = [
        RootPeer(node_id, _peer_id(node_id, generation), address, directory="")
        for node_id, address in sorted(others.items())
        if node_id != own.node_id and address != own.address
    ]
    return [RootJoined(root) for root in (own, *invited)]


def _lost_fence(machine: RootMachine, time_ms: int) -> int:
    """Return the fence that the lost events may have reached, even in a cluster whose time is ahead of the clock.

    The cluster's time has advanced by no more than the time since the last fence that the log knows. A clock that is
    before that record cannot measure this time."""
    known = machine.state.tso_fence
    reached = known + TIMESTAMPS_AHEAD
    for record in machine.records:
        if isinstance(record.event, AllocatorFenced) and record.event.allocator is Allocator.TSO and record.time_ms:
            passed_ms = time_ms - record.time_ms
            reached = record.event.fence + (max(compose(passed_ms), LEAD_MIN) if passed_ms >= 0 else LEAD_MAX)
    return min(max(reached, known + 1), max(known, compose(time_ms)) + LEAD_MAX)


def _reported_fence(reports: Sequence[StoreReport], time_ms: int) -> int:
    """Like `_lost_fence`, from what the stores know. Readers may have had later timestamps than any commit."""
    committed = max((report.newest_timestamp for report in reports), default=0)
    if heard := max((report.heard_fence for report in reports), default=0):
        return max(committed, heard) + LEAD_MIN
    return committed + (LEAD_MAX if committed > compose(time_ms) else TIMESTAMPS_AHEAD)


def _fences(id_fence: int, tso_fence: int, time_ms: int) -> TruthRecovered:
    """Return the event that raises both fences above anything that the lost events could have allowed."""
    return TruthRecovered(id_fence + IDS_AHEAD, max(tso_fence, compose(time_ms) + TIMESTAMPS_AHEAD))


def _start_new_log(
    workdir: str,
    files: Files,
    raftlog: RaftLog,
    machine: RootMachine,
    events: Sequence[RootEvent],
    member: MemberRecord,
    term: int,
    index: int,
    time_ms: int,
) -> None:
    """Apply `events` as the last entries of the old log, write a checkpoint, and start a new log after it.

    The first of these entries gets `term` and `index`. `member` is the only voter of the new log.
    """
    for start in range(0, len(events), EVENTS_PER_ENTRY):
        part = list(events[start : start + EVENTS_PER_ENTRY])
        # No caller waits for these entries, so their proposer and request id have no meaning.
        batch = RootBatch(proposer=1, request_id=start, events=part, time_ms=time_ms, author=AUTHOR)
        outcome = machine.apply_entry(term, index, encode_batch(batch))
        if outcome is not None and outcome.error is not None:
            raise outcome.error
        index += 1

    membership = ConfState(voters=(member.peer_id,))
    checkpoint = machine.checkpoint()
    checkpoint.membership = membership
    # The checkpoint counts as an installed snapshot, so `recover` can be repeated after a crash at any later step.
    CheckpointFiles(f"{workdir}/root", files).write(checkpoint.index, encode_checkpoint(checkpoint), installed=True)
    group = raftlog.group(ROOT_GROUP_ID)
    if raftlog.has_group(ROOT_GROUP_ID):
        group.recover_applied(checkpoint.index, checkpoint.term, membership, from_snapshot=True)
    else:
        group.initialise(checkpoint.index, checkpoint.term, membership)
    write_incarnations(workdir, Incarnations(), files)  # They describe the directory ids of the old log.
    write_member(workdir, member, files)
