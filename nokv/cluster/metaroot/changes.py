"""Pending and finished region changes. Pure: it does no IO."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Protocol

from nokv.cluster.metaroot.events import TransitionPhase
from nokv.cluster.metaroot.ranges import RangeIndex
from nokv.errors import UsageError
from nokv.rpc.region import Peer, Region, Store

FINISHED_MAX = 1024
"""Maximum number of finished changes in the state. The oldest is dropped first, but remains in the log."""


@dataclass(frozen=True, slots=True)
class PendingPeerChange:
    """A planned membership change that has not finished. A region has at most one pending change of any kind."""

    transition_id: str
    region_id: int
    peer: Peer
    removal: bool
    target: Region


@dataclass(frozen=True, slots=True)
class PendingRangeChange:
    """A planned split or merge that has not finished.

    For a split, `target` is the parent afterwards and `other` is the new child. For a merge, `target` covers both
    ranges and `other` is the adjacent region that will disappear.
    """

    transition_id: str
    merge: bool
    target: Region
    other: Region

    @property
    def region_id(self) -> int:
        return self.target.region_id


@dataclass(frozen=True, slots=True)
class FinishedTransition:
    transition_id: str
    region_id: int
    phase: TransitionPhase
    revision: int


@dataclass(frozen=True, slots=True)
class Transition:
    """A region change as it is shown to operators.

    `revision` is the revision at which it finished, or 0 while it is pending. `target` is the descriptor that a pending
    change will produce.
    """

    transition_id: str
    kind: str
    region_id: int
    phase: TransitionPhase
    revision: int = 0
    target: Region | None = None


class RegionCatalog(Protocol):
    """The part of `RootState` that region events use. Changes go through the methods, so that they can be undone."""

    stores: dict[int, Store]
    regions: dict[int, Region]
    ranges: RangeIndex
    pending: dict[int, PendingPeerChange]
    pending_ranges: dict[int, PendingRangeChange]
    finished: dict[str, FinishedTransition]

    def put[K, V](self, mapping: dict[K, V], key: K, value: V) -> None: ...
    def put_region(self, region: Region) -> None: ...
    def finish(self, transition_id: str, region_id: int, phase: TransitionPhase, revision: int) -> None: ...


def transitions(state: RegionCatalog) -> Iterator[Transition]:
    """Yield every change in `state`: first the finished ones, oldest first, then the pending ones by region id."""
    for ended in state.finished.values():
        yield Transition(
            ended.transition_id, kind_of(ended.transition_id), ended.region_id, ended.phase, ended.revision
        )
    pending: list[Transition] = []
    for plan in state.pending.values():
        kind = "remove-peer" if plan.removal else "add-peer"
        pending.append(
            Transition(plan.transition_id, kind, plan.region_id, TransitionPhase.PLANNED, target=plan.target)
        )
    for region_id, planned in state.pending_ranges.items():
        if region_id == planned.region_id:
            kind = "merge" if planned.merge else "split"
            pending.append(
                Transition(planned.transition_id, kind, region_id, TransitionPhase.PLANNED, target=planned.target)
            )
    yield from sorted(pending, key=lambda change: (change.region_id, change.transition_id))


def kind_of(transition_id: str) -> str:
    """Return the kind of change that a transition id names, or "other" if the id has an unknown form."""
    kind = transition_id.partition("/")[0]
    return kind if kind in ("add-peer", "remove-peer", "swap-voters", "split", "merge") else "other"


def source_of_merge(change: Transition) -> int:
    """Return the id of the region that a merge removes, or 0 if `change` is not a merge."""
    match change.transition_id.split("/"):
        case ["merge", _target, source, *_] if source.isdecimal():  # as `events.merge_id` builds it
            return int(source)
    return 0


def union(one: Region, two: Region) -> tuple[bytes, bytes]:
    """Return the start and end key of two adjacent regions combined. Raises UsageError if they are not adjacent."""
    left, right = (one, two) if one.start_key < two.start_key else (two, one)
    if not left.end_key or left.end_key != right.start_key:
        raise UsageError(f"regions {one.region_id} and {two.region_id} are not neighbours")
    return left.start_key, right.end_key
