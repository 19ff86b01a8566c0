"""Decides when a leader copies a region to a member that is behind its log. Pure.

An *export* is the set of files of one snapshot. A *part* is the largest amount of data that should be sent in one
snapshot (`part_bytes`).

Invariants, which `CatchUps.check` tests:

1. A region has at most one current copy on a store, and that copy is in exactly one state.
2. A copy has an export's files exactly while it is READY or SENDING. It is SENDING exactly while they are being read.
3. Files are given up only when no transfer reads them, and each directory is given up once.
4. Few exports wait for any one store, so the disk space of exports does not grow with the data.
5. A region that is larger than a part is exported only if it cannot be divided.

The design follows from the log's budget. A leader has to keep its log from the export until the member has installed
it, and a large region takes more writes in that time than the log can hold. So such a region is divided first, and
each part is exported only shortly before its turn to be sent. TiKV avoids the problem by keeping all regions small.

              ┌──────────── DIVIDING ◄──┐ larger than a part
              ▼                         │
    ──────► WAITING ────────────────────┴──► EXPORTING ──► READY ◄──► SENDING
    Raft asks for a snapshot     its turn has come           the export is kept for retries and other members

A copy that is no longer needed has ENDED. Raft asks again after each heartbeat until it gets a snapshot, so
`request` is the only step that starts work, and nothing here needs a timer to retry. topology/exports.py does the
work, and operations/splitter.py divides the regions.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from enum import Enum

from nokv.cluster.raft import RaftSnapshot
from nokv.rpc.region import Region, RegionEpoch

UNSENT_MIN = 2
"""This many exports may always wait for one store."""
UNSENT_MAX = 32
"""This many may wait for one store as long as they total less than a part."""
MAJORITY_NS = 2_000_000_000
"""A split needs a majority. If there is none after this time, the region takes no writes, and is sent in one piece."""
DIVIDE_NS = 30_000_000_000
"""A region that could not be divided for this long, for example without a coordinator, is copied in one piece."""
SECOND_LEARNER_TICKS = 8
"""A region of two replicas waits this many ticks, so that one export also serves a second learner."""
SECOND_LEARNER_BYTES = 32 << 20
"""A region that is smaller than this does not wait for a second learner."""
WAITING_TICKS_MAX = 100
"""A copy without an export ends if Raft has not asked for it for this many ticks, because its member has gone."""
EXPORT_TICKS_MAX = 3_000
"""An export is deleted if it has not been used for this many ticks."""


class CopyState(Enum):
    WAITING = "waiting"
    DIVIDING = "dividing"
    EXPORTING = "exporting"
    READY = "ready"
    SENDING = "sending"
    ENDED = "ended"


@dataclass(frozen=True, slots=True)
class SnapshotRequest:
    """The facts about a region at the moment when Raft asks its leader for a snapshot."""

    region: Region
    applied_index: int
    following: frozenset[int]
    """The stores of the live members that can follow the leader's log, including the leader's own."""
    lagging: frozenset[int]
    """The stores of the live members that need a snapshot."""
    divide_above_bytes: int
    """A larger region is divided first. This is 0 if the parts could not join again."""
    measure: Callable[[], int]
    """Returns the size of the region. It costs too much to be called for every request."""
    now_ns: int


@dataclass(frozen=True, slots=True)
class Export:
    """The files of a snapshot. `has_links` is True if some are the leader's own tables, which not every store takes."""

    directory: str
    snapshot: RaftSnapshot
    has_links: bool


@dataclass(slots=True, eq=False)
class Copy:
    """One attempt to bring a region to the members that need it. Only `CatchUps` changes it."""

    region_id: int
    state: CopyState = CopyState.WAITING
    epoch: RegionEpoch | None = None
    """The epoch of the region when it was last measured. The export is of this epoch."""
    size_bytes: int = 0
    receivers: frozenset[int] = frozenset()
    """The stores that wait for this copy."""
    age_ticks: int = 0
    idle_ticks: int = 0
    dividing_since_ns: int = 0
    """The time of the first attempt to divide the region, or 0 if there was none since the last success."""
    is_oversized: bool = False
    cannot_be_divided: bool = False
    may_link: bool = True
    """False once a member has refused linked tables."""
    applied_index: int = 0
    """The index at which the region is exported, or 0 before the state EXPORTING."""
    export: Export | None = None
    offered_to: set[int] = field(default_factory=set)
    """The ids of the peers to which the export has been sent."""
    transfers_running: int = 0
    transfers_ended: int = 0

    @property
    def is_unsent(self) -> bool:
        """True from the start of the export until the end of its first transfer, whether that has succeeded or not.

        An export that is refused again and again must not hold up the others.
        """
        return self.applied_index > 0 and self.transfers_ended == 0


class CatchUps:
    """The copies of the regions that one store leads. `part_bytes` is the size of a part."""

    def __init__(self, part_bytes: int) -> None:
        self._part_bytes = part_bytes
        self._copies: dict[int, Copy] = {}
        self._unused: list[str] = []

    def __iter__(self) -> Iterator[Copy]:
        return iter(list(self._copies.values()))

    def find(self, region_id: int) -> Copy | None:
        return self._copies.get(region_id)

    def take_unused(self) -> list[str]:
        """Return the directories of the exports that have become unused since the last call."""
        unused, self._unused = self._unused, []
        return unused

    # -- requests from Raft -------------------------------------------------------------------------------------------
    def usable_export(self, region: Region, first_index: int) -> Export | None:
        """Return the region's export, if a member that installs it can continue from the log."""
        copy = self._copies.get(region.region_id)
        if copy is None or copy.export is None:
            return None
        if copy.epoch != region.epoch or copy.applied_index + 1 < first_index:
            return None  # The region has changed since, or the log no longer has the entry that follows the export.
        copy.idle_ticks = 0
        return copy.export

    def request(self, request: SnapshotRequest) -> Copy | None:
        """Handle a request for which there is no usable export.

        Return the copy if it has just entered the state DIVIDING or EXPORTING, whose work the caller must then start.
        """
        region = request.region
        copy = self._copies.setdefault(region.region_id, Copy(region.region_id))
        if copy.state is CopyState.EXPORTING:
            return None
        if copy.export is not None:
            copy = self._start_over(copy)
        copy.receivers = request.lagging
        copy.idle_ticks = 0
        if copy.epoch != region.epoch:
            copy.epoch = region.epoch
            copy.size_bytes = request.measure()

        # 1. Wait for a division that is under way, and for the turn of this region.
        if not _may_divide(copy, request):
            copy.state = CopyState.WAITING
        if copy.state is CopyState.DIVIDING or (copy.receivers and all(map(self._has_backlog, copy.receivers))):
            return None

        # 2. Divide a large region. It may have grown while it waited.
        copy.size_bytes = request.measure()
        copy.is_oversized = 0 < request.divide_above_bytes < copy.size_bytes
        if copy.is_oversized and _may_divide(copy, request):
            copy.state = CopyState.DIVIDING
            copy.dividing_since_ns = copy.dividing_since_ns or request.now_ns
            return copy
        copy.cannot_be_divided = copy.is_oversized

        # 3. Export it. A promotion adds its two learners one after the other, so the first one waits a moment.
        is_early = len(region.peers) == 2 and copy.age_ticks < SECOND_LEARNER_TICKS
        if is_early and copy.size_bytes >= SECOND_LEARNER_BYTES:
            return None
        copy.state = CopyState.EXPORTING
        copy.applied_index = request.applied_index
        return copy

    def _has_backlog(self, store_id: int) -> bool:
        sizes = [copy.size_bytes for copy in self._copies.values() if copy.is_unsent and store_id in copy.receivers]
        return len(sizes) >= (UNSENT_MIN if sum(sizes) >= self._part_bytes else UNSENT_MAX)

    # -- results of the work ------------------------------------------------------------------------------------------
    def divided(self, copy: Copy) -> None:
        """Record that the region has become small enough. The regions that were split off get copies of their own."""
        if copy.state is CopyState.DIVIDING:
            copy.state = CopyState.WAITING
            copy.dividing_since_ns = 0

    def division_failed(self, copy: Copy, now_ns: int, *, may_retry: bool) -> None:
        """Record a failed split. The copy stays in the state DIVIDING if the caller should try again."""
        gives_up = not may_retry or now_ns - copy.dividing_since_ns >= DIVIDE_NS
        if copy.state is CopyState.DIVIDING and gives_up:
            copy.state = CopyState.WAITING
            copy.cannot_be_divided = True

    def exported(self, copy: Copy, export: Export) -> None:
        copy.state = CopyState.READY
        copy.export = export
        copy.idle_ticks = 0

    def export_failed(self, copy: Copy) -> None:
        self._start_over(copy)

    def begin_transfer(self, region_id: int, snapshot: RaftSnapshot, peer_id: int) -> Copy | None:
        """Return the copy whose export is to be sent, or None if Raft has to ask for another snapshot."""
        copy = self._copies.get(region_id)
        if copy is None or copy.export is None or copy.export.snapshot.data != snapshot.data:
            return None
        if copy.export.has_links and peer_id in copy.offered_to:
            # The peer has not taken the linked tables. It may be unable to renumber them.
            successor = self._start_over(copy)
            successor.may_link = False
            return None
        copy.offered_to.add(peer_id)
        copy.state = CopyState.SENDING
        copy.idle_ticks = 0
        copy.transfers_running += 1
        return copy

    def end_transfer(self, copy: Copy) -> None:
        copy.transfers_running -= 1
        copy.transfers_ended += 1
        if copy.state is CopyState.ENDED:
            self._release(copy)
        elif copy.transfers_running == 0:
            copy.state = CopyState.READY

    # -- the end of a copy --------------------------------------------------------------------------------------------
    def tick(self, is_needed: Callable[[Copy], bool]) -> None:
        """End the copies that no member needs, or that have been idle for too long. Call this once per Raft tick."""
        for copy in self:
            copy.age_ticks += 1
            copy.idle_ticks += 1
            if copy.state is CopyState.EXPORTING:
                continue  # It cannot be interrupted, and a second export of the region must not run beside it.
            idle_ticks_max = WAITING_TICKS_MAX if copy.export is None else EXPORT_TICKS_MAX
            if not is_needed(copy) or (copy.idle_ticks >= idle_ticks_max and copy.state is not CopyState.SENDING):
                self._end(copy)

    def _start_over(self, copy: Copy) -> Copy:
        """Replace a copy whose export is of no use. Its transfers may still be running."""
        self._end(copy)
        successor = Copy(copy.region_id, receivers=copy.receivers, size_bytes=copy.size_bytes, age_ticks=copy.age_ticks)
        self._copies[copy.region_id] = successor
        return successor

    def _end(self, copy: Copy) -> None:
        del self._copies[copy.region_id]
        copy.state = CopyState.ENDED
        self._release(copy)

    def _release(self, copy: Copy) -> None:
        if copy.export is not None and copy.transfers_running == 0:
            self._unused.append(copy.export.directory)
            copy.export = None

    def check(self) -> None:
        """Test the invariants at the top of this file. The simulators call this after every step."""
        for region_id, copy in self._copies.items():
            has_export = copy.state in (CopyState.READY, CopyState.SENDING)
            assert copy.region_id == region_id
            assert copy.state is not CopyState.ENDED
            assert (copy.export is not None) == has_export
            assert (copy.applied_index > 0) == (has_export or copy.state is CopyState.EXPORTING)
            assert (copy.transfers_running > 0) == (copy.state is CopyState.SENDING)
            assert copy.export is None or copy.export.directory not in self._unused
            assert not (copy.applied_index and copy.is_oversized) or copy.cannot_be_divided
        assert len(set(self._unused)) == len(self._unused)
        unsent = Counter(copy.receivers for copy in self._copies.values() if copy.is_unsent and copy.receivers)
        assert all(count <= UNSENT_MAX * len(receivers) for receivers, count in unsent.items())


def _may_divide(copy: Copy, request: SnapshotRequest) -> bool:
    region = request.region
    if copy.cannot_be_divided:
        return False
    if not region.destination and not all(map(region.may_have_voted, region.peers)):
        return False  # Without a recorded move, the learners of the new regions would never get their votes.
    has_waited = 0 < copy.dividing_since_ns <= request.now_ns - MAJORITY_NS
    return region.has_majority(request.following) or not has_waited
