"""Checks the retained rooted log against the four guarantees of the lease, and the state against the log.

Pure: it does no IO. The audit deliberately does not use `state.py`, because it would then always agree with the code
that accepted the events. It reads the records once and tracks the open era, the allocator fences and any unfinished
hand-over. If the start of the log has been discarded, the audit begins at the first lease event that remains.

An *era* is the numbered tenure of one coordinator as the lease holder, and a *seal* ends it. A *fence* is the bound
below which the holder may hand out ids or timestamps. A *hand-over* lasts from the grant after a seal until the new
holder has confirmed its fences and closed it. A *folded* record was discarded because a later one supersedes it.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field, fields

from nokv.cluster.metaroot.events import (
    Allocator,
    AllocatorFenced,
    HandoffClosed,
    HandoffConfirmed,
    HandoffReattached,
    LeaseGranted,
    LeaseReleased,
    LeaseRenewed,
    LeaseSealed,
    RootEvent,
    RootRecord,
    TruthRecovered,
)
from nokv.cluster.metaroot.state import RootState, fold
from nokv.errors import InvariantError

GUARANTEES = {
    "primacy": "one era is open at a time",
    "inheritance": "each era starts at or above what was handed out before it, and no fence goes back",
    "silence": "a sealed era performs no further action",
    "finality": "every hand-over except the newest has ended",
}


@dataclass(slots=True)
class Audit:
    """The result of an audit.

    `problems` lists the violations of each guarantee, with their revisions. `complete` is True if the records began at
    the first event of the log.
    """

    problems: dict[str, list[str]] = field(default_factory=lambda: {name: [] for name in GUARANTEES})
    complete: bool = True
    first_revision: int = 0
    last_revision: int = 0
    events: int = 0
    folded: int = 0  # the number of superseded fences and renewals that were discarded
    eras: int = 0
    handovers: int = 0
    open_handover: int = 0  # the era that is taking over now, or 0

    @property
    def holds(self) -> bool:
        return not any(self.problems.values())


def audit(records: Iterable[RootRecord]) -> Audit:
    """Check `records` against the lease guarantees. Raises InvariantError if the records have a gap."""
    auditor = _Auditor()
    for record in records:
        auditor.count(record)
        auditor.take(record.event)
    auditor.result.open_handover = auditor.taking_over
    return auditor.result


class _Auditor:
    """Tracks the lease through a sequence of records, with one method for each kind of event."""

    def __init__(self) -> None:
        self.result = Audit()
        self.revision = 0  # of the record that is being checked
        self.open_era: int | None = None  # None until it is known; 0 if no era is open
        self.confirmed = True  # False from the grant of an era until its confirmation
        self.sealed_era = 0  # the newest era that has ended, or 0
        self.taking_over = 0  # the era that was granted after a seal and has not closed its hand-over yet
        self.unended = False  # True if a successor was sealed before it closed its hand-over
        self.reattached = False  # True if the next era has taken over that unfinished hand-over
        self.fences = {Allocator.ID: 0, Allocator.TSO: 0}

    def count(self, record: RootRecord) -> None:
        """Count a record, and check that it follows the previous one."""
        result, revision = self.result, record.token.revision
        if not result.events:
            result.first_revision = revision
            result.complete = revision - record.folded == 1
            self.open_era = 0 if result.complete else None
        elif revision - record.folded != result.last_revision + 1:
            raise InvariantError(f"revision {revision} follows {result.last_revision}: the log has a gap")
        result.events += 1
        result.folded += record.folded
        result.last_revision = self.revision = revision

    def take(self, event: RootEvent) -> None:
        """Check an event against the tracked state of the lease, and update that state."""
        match event:
            case LeaseGranted():
                self.granted(event)
            case LeaseSealed():
                self.sealed(event)
            case TruthRecovered():
                self.recovered(event)
            case AllocatorFenced():
                self.fenced(event)
                self.act(event.era)
                if not self.confirmed:
                    self.problem("silence", f"era {event.era} fences before it has confirmed")
            case HandoffConfirmed():
                if not self.cover(event.id_frontier, event.tso_frontier):
                    self.problem("inheritance", f"era {event.era} starts below what was handed out before it")
                self.act(event.era)
                self.confirmed = True
            case HandoffClosed():
                self.act(event.era)
                self.closed(event)
            case HandoffReattached():
                self.act(event.era)
                self.reattached = True
            case LeaseRenewed() | LeaseReleased():
                self.act(event.era)

    def problem(self, guarantee: str, text: str) -> None:
        self.result.problems[guarantee].append(f"revision {self.revision}: {text}")

    def act(self, era: int) -> None:
        """Record a violation unless `era` is the open era.

        If the start of the log is missing, the first era that acts is taken to be the open one.
        """
        if self.open_era is None and era > self.sealed_era:
            self.open_era = era
        if era != self.open_era:
            self.problem("silence", f"era {era} acts, open is {self.open_era or 'none'}")

    def cover(self, id_fence: int, tso_fence: int) -> bool:
        """Set both fences, and return True if neither is lower than before."""
        covered = id_fence >= self.fences[Allocator.ID] and tso_fence >= self.fences[Allocator.TSO]
        self.fences = {Allocator.ID: id_fence, Allocator.TSO: tso_fence}
        return covered

    def end_era(self, era: int) -> None:
        """Note that `era` is over, and whether it leaves its own hand-over unfinished."""
        self.open_era = 0
        self.sealed_era = max(self.sealed_era, era)
        self.unended = self.unended or self.taking_over == era

    def granted(self, event: LeaseGranted) -> None:
        """Check that a new era directly follows a sealed one, and open it."""
        era, sealed, taking_over = event.era, self.sealed_era, self.taking_over
        if self.open_era:
            self.problem("primacy", f"era {era} is granted while era {self.open_era} is open")
        if sealed and era != sealed + 1:
            self.problem("primacy", f"era {era} follows era {sealed}")
        if taking_over and sealed != taking_over:
            self.problem("finality", f"the hand-over into era {taking_over} has not ended, era {era} begins")

        self.open_era = era
        self.confirmed = False
        self.taking_over = era if sealed else 0
        self.reattached = False
        self.result.eras += 1
        if sealed:
            self.result.handovers += 1

    def sealed(self, event: LeaseSealed) -> None:
        if self.open_era not in (None, event.era):
            self.problem("silence", f"era {event.era} is sealed, open is {self.open_era or 'none'}")
        if not self.cover(event.id_frontier, event.tso_frontier):
            self.problem("inheritance", f"the seal of era {event.era} covers less than it fenced")
        self.end_era(event.era)

    def recovered(self, event: TruthRecovered) -> None:
        """Check a recovery event, which ends the open era just as a seal does."""
        if not self.cover(event.id_fence, event.tso_fence):
            self.problem("inheritance", "the recovered truth starts below what was handed out before it")
        if self.open_era:
            self.end_era(self.open_era)

    def fenced(self, event: AllocatorFenced) -> None:
        if event.fence < self.fences[event.allocator]:
            self.problem("inheritance", f"the {event.allocator.value} fence goes back to {event.fence}")
        self.fences[event.allocator] = event.fence

    def closed(self, event: HandoffClosed) -> None:
        if not self.confirmed:
            self.problem("finality", f"era {event.era} closes a hand-over that it has not confirmed")
        if self.unended and not self.reattached:
            self.problem("finality", f"era {event.era} closes, and forgets the hand-over that was open before it")
        self.taking_over = 0
        self.unended = False


@dataclass(slots=True)
class Verification:
    """The result of `verify`. `differences` names the fields of the state that disagree with the log."""

    revision: int
    events: int
    differences: list[str]


def verify(records: Iterable[RootRecord], state: RootState) -> Verification:
    """Replay a complete log and compare the result with `state`.

    Raises InvariantError if the records cannot be applied.
    """
    kept = list(records)
    folded = fold(kept)
    compared = [attribute.name for attribute in fields(RootState) if attribute.compare]
    differences = [name for name in compared if getattr(folded, name) != getattr(state, name)]
    return Verification(state.last.revision, len(kept), differences)
