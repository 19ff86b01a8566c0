"""The diagnostics of the execution plane: admissions, topology transitions, and the state found at the restart.

The records are bounded and kept in memory. No decision depends on them. Everything runs on one thread.

The *execution plane* consists of the stores. An *admission* is a store's decision to accept or refuse a request. A
*transition* is a change of a region's members or range. Its *planned* event is published to the meta-root before it is
proposed, and its *terminal* event after it is applied.
"""

from collections import OrderedDict
from dataclasses import dataclass, field
from enum import Enum

from nokv.env import Clock
from nokv.errors import (
    Busy,
    DeadlineExceeded,
    EpochNotMatch,
    KeyNotInRegion,
    NoKVError,
    NotLeader,
    RegionNotFound,
    StoreNotMatch,
)

TOPOLOGY_MAX = 256
"""Maximum number of recorded transitions. The oldest one is dropped first."""


class AdmissionKind(Enum):
    READ = "read"
    WRITE = "write"
    TOPOLOGY = "topology"

    __hash__ = object.__hash__  # Enum's own is written in Python, and every request is counted by kind and outcome.


class AdmissionOutcome(Enum):
    ACCEPTED = "accepted"
    INVALID = "invalid"
    STORE_NOT_MATCH = "store-not-match"
    NOT_HOSTED = "not-hosted"
    EPOCH_MISMATCH = "epoch-mismatch"
    KEY_NOT_IN_REGION = "key-not-in-region"
    NOT_LEADER = "not-leader"
    CANCELED = "canceled"
    TIMED_OUT = "timed-out"
    QUEUE_SATURATED = "queue-saturated"

    __hash__ = object.__hash__


_ACCEPTED = AdmissionOutcome.ACCEPTED


class TopologyOutcome(Enum):
    """How far a transition has come: QUEUED, PROPOSED and then APPLIED, unless it is REJECTED or has FAILED."""

    REJECTED = "rejected"
    QUEUED = "queued"
    PROPOSED = "proposed"
    APPLIED = "applied"
    FAILED = "failed"


class PublishState(Enum):
    """What the meta-root has been told about a transition. BLOCKED means that its plan could not be published."""

    NOT_REQUIRED = "not-required"
    PLANNED_PUBLISHED = "planned-published"
    TERMINAL_PENDING = "terminal-pending"
    TERMINAL_PUBLISHED = "terminal-published"
    TERMINAL_FAILED = "terminal-failed"
    BLOCKED = "blocked"


@dataclass(slots=True)
class AdmissionRecord:
    kind: AdmissionKind
    outcome: AdmissionOutcome
    region_id: int
    time_ms: int
    detail: str = ""


@dataclass(slots=True)
class TransitionRecord:
    transition_id: str
    kind: str
    region_id: int
    outcome: TopologyOutcome
    publish: PublishState
    detail: str = ""
    time_ms: int = 0
    publish_attempts: int = 0


@dataclass(slots=True)
class RestartPosture:
    """The state that the store recovered at its start, using only `localmeta` and the Raft log."""

    region_count: int = 0
    raft_group_count: int = 0
    missing_raft_pointers: list[int] = field(default_factory=list)
    """The ids of the regions whose Raft log ends before their data."""

    @property
    def state(self) -> str:
        return "degraded" if self.missing_raft_pointers else "ready"


class Diagnostics:
    """The records of one store, which `nokv execution` shows."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.last_admission: dict[AdmissionKind, AdmissionRecord] = {}
        self.last_refusal: dict[AdmissionKind, AdmissionRecord] = {}
        self.admissions: dict[tuple[AdmissionKind, AdmissionOutcome], int] = {}
        self.topology: OrderedDict[str, TransitionRecord] = OrderedDict()
        self.restart = RestartPosture()

    def admit(self, kind: AdmissionKind, outcome: AdmissionOutcome, region_id: int, detail: str = "") -> None:
        """Count a request, and remember it as the latest of its kind."""
        last = self.last_admission.get(kind)
        if outcome is _ACCEPTED and last is not None and last.outcome is _ACCEPTED:
            # This is the usual case. Reusing the record saves an allocation for each request.
            last.region_id, last.time_ms, last.detail = region_id, self._clock.time_ms(), detail
        else:
            last = self.last_admission[kind] = AdmissionRecord(kind, outcome, region_id, self._clock.time_ms(), detail)
            if outcome is not _ACCEPTED:
                self.last_refusal[kind] = last
        key = (kind, outcome)
        self.admissions[key] = self.admissions.get(key, 0) + 1

    def transition(
        self,
        transition_id: str,
        *,
        kind: str = "",
        region_id: int = 0,
        outcome: TopologyOutcome | None = None,
        publish: PublishState | None = None,
        detail: str | None = None,
        attempts: int = 0,
    ) -> None:
        """Update the record of one transition. An argument that is None leaves its field unchanged.

        `attempts` is added to the number of attempts to publish. Only a call with a `kind` creates the record, and
        publishing does not change its time, because a new leader publishes old changes again, including those from
        before its start.
        """
        record = self.topology.get(transition_id)
        if record is None:
            if not kind:
                return
            record = TransitionRecord(transition_id, kind, region_id, TopologyOutcome.QUEUED, PublishState.NOT_REQUIRED)
            self.topology[transition_id] = record
            while len(self.topology) > TOPOLOGY_MAX:
                self.topology.popitem(last=False)
        record.kind = kind or record.kind
        record.outcome = outcome or record.outcome
        record.publish = publish or record.publish
        record.detail = record.detail if detail is None else detail
        record.publish_attempts += attempts
        if kind or outcome:
            record.time_ms = self._clock.time_ms()


_OUTCOMES: tuple[tuple[type[NoKVError], AdmissionOutcome], ...] = (
    (StoreNotMatch, AdmissionOutcome.STORE_NOT_MATCH),
    (RegionNotFound, AdmissionOutcome.NOT_HOSTED),
    (EpochNotMatch, AdmissionOutcome.EPOCH_MISMATCH),
    (KeyNotInRegion, AdmissionOutcome.KEY_NOT_IN_REGION),
    (NotLeader, AdmissionOutcome.NOT_LEADER),
    (Busy, AdmissionOutcome.QUEUE_SATURATED),
    (DeadlineExceeded, AdmissionOutcome.TIMED_OUT),
)


def admission_outcome(error: NoKVError) -> AdmissionOutcome:
    """Return the outcome under which a request that was refused with `error` is counted."""
    return next((outcome for kind, outcome in _OUTCOMES if isinstance(error, kind)), AdmissionOutcome.INVALID)
