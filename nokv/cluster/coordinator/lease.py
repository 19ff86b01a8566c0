"""Competes for the rooted lease. The inputs are the log's state and the time, and the output is the next append. Pure.

Only one coordinator may hand out timestamps at a time, or a later request could get an earlier timestamp. Asking the
meta-roots for each request would be too slow, so a coordinator takes a lease in the sense of Gray and Cheriton: for a
limited time it may act alone, and the others stay out until that time has passed. Each tenure is a numbered *era*. Its
number works as a fencing token, because the rooted log refuses the fences of an era that has ended.

The *rooted log* is the meta-roots' log of the cluster's metadata. A *fence* is a bound in that log, below which an era
hands out ids or timestamps.

The log orders the competitors, but has no clock and never expires a lease. A competitor ends the old era itself:

1. It *campaigns*: one batch seals the old era at its fences and grants the next era to this process.
2. It *confirms* that its own ids and timestamps begin at or above those fences. From then on it may serve.
3. It *closes* the hand-over, so that the log can forget the sealed era.
4. It *renews* the lease before its time runs out, and *releases* it when it stops cleanly.

`LeaseCompetitor` derives the next step from the log's state each time, so a step whose answer was lost needs no special
recovery. Its owner, `node.py`, does the IO:

- `observe` takes the current state of the rooted log, from the stream of its records or from an append's answer.
- `decide` returns the next step, if any: campaign (seal the old era and grant ours), confirm, close or renew.
- `sent` and `acknowledged` bracket the append of a step. Both take the local monotonic time from *before* it was sent.

Two coordinators never serve at the same time, for the following reason. A holder serves until `sent + 0.80 * ttl`,
where `sent` is when it sent the grant or renewal that is in the log. A competitor first sees that event after it was
sent, and waits `0.95 * ttl` from then. Its seal is refused if the log has moved on in the meantime
(compare-and-append). Only the *rates* of the two monotonic clocks matter, and they may differ by 15 %. Wall clocks play
no part. Even if this fails, ids and timestamps stay unique, because an era hands them out only below its fences and the
successor starts at those fences.
"""

from dataclasses import dataclass
from enum import Enum

from nokv.cluster.metaroot.events import (
    HandoffClosed,
    HandoffConfirmed,
    HandoffReattached,
    LeaseGranted,
    LeaseReleased,
    LeaseRenewed,
    LeaseSealed,
    RootEvent,
)
from nokv.cluster.metaroot.state import Lease, RootState, SealedEra

# The shares of the lease's duration for which its holder serves and a competitor waits. The gap allows for clock drift.
SERVE_PERCENT = 80
TAKEOVER_PERCENT = 95


@dataclass(frozen=True, slots=True)
class LeaseTerms:
    """The duration of the lease, and when to renew it.

    The holder renews when less than `renew_before_ms` of its serving time is left. That margin is kept between one and
    two thirds of the serving time.
    """

    ttl_ms: int = 10_000
    renew_before_ms: int = 3_000

    @property
    def serve_ns(self) -> int:
        """How long the holder may serve after it has sent a grant or a renewal."""
        return self.ttl_ms * 1_000_000 * SERVE_PERCENT // 100

    @property
    def renew_after_ns(self) -> int:
        """How long after a grant or a renewal the next renewal is due."""
        margin_ns = max(self.renew_before_ms * 1_000_000, self.serve_ns // 3)
        return self.serve_ns - min(margin_ns, self.serve_ns * 2 // 3)


def takeover_ns(ttl_ms: int) -> int:
    """Return how long a competitor must wait after it first saw the newest grant or renewal."""
    return ttl_ms * 1_000_000 * TAKEOVER_PERCENT // 100


@dataclass(frozen=True, slots=True)
class LeaseView:
    """The part of the rooted state that decides about the lease."""

    revision: int
    era: int
    lease: Lease | None
    sealed: SealedEra | None
    id_fence: int
    tso_fence: int

    @classmethod
    def of(cls, state: RootState) -> LeaseView:
        return cls(state.last.revision, state.era, state.lease, state.sealed, state.id_fence, state.tso_fence)


class StepKind(Enum):
    CAMPAIGN = "campaign"
    CONFIRM = "confirm"
    CLOSE = "close"
    RENEW = "renew"
    RELEASE = "release"


@dataclass(frozen=True, slots=True)
class LeaseStep:
    """The events of one append. Unless `expected_revision` is 0, the log accepts them only at that revision."""

    kind: StepKind
    era: int
    events: tuple[RootEvent, ...]
    expected_revision: int = 0


class LeaseCompetitor:
    """The state of one process in the competition for the lease. All times are its monotonic clock, in nanoseconds.

    With `take_over_own`, a lease of the same coordinator id and another incarnation is taken over without waiting. That
    is safe only if something else, such as the exclusive lock of a work directory, proves that the other process is
    dead.
    """

    def __init__(
        self,
        coordinator_id: str,
        address: str,
        incarnation: str,
        terms: LeaseTerms,
        *,
        take_over_own: bool = False,
    ) -> None:
        self.coordinator_id = coordinator_id
        self.address = address
        self.incarnation = incarnation
        self.terms = terms
        self.take_over_own = take_over_own
        self.view: LeaseView | None = None
        self._seen_revision = 0  # that of the newest grant or renewal, whichever process has sent it
        self._seen_at_ns = 0  # when this process first saw that event
        self._era = 0  # the era that we campaigned for last
        self._deadline_ns = 0  # we are the only server of `_era` until this time
        self._renew_at_ns = 0
        self._released = False  # True after `release`, which is final

    # -- the log's state ----------------------------------------------------------------------------------------------
    def observe(self, view: LeaseView, now_ns: int) -> None:
        """Record the state of the rooted log. A state that is older than the known one is ignored."""
        if self.view is not None and view.revision < self.view.revision:
            return
        self.view = view
        if view.lease is not None and view.lease.revision != self._seen_revision:
            self._seen_revision = view.lease.revision
            self._seen_at_ns = now_ns

    def _mine(self) -> Lease | None:
        """Return the open lease if this process holds it, and None otherwise."""
        lease = self.view.lease if self.view is not None else None
        if lease is None or (lease.holder, lease.incarnation) != (self.coordinator_id, self.incarnation):
            return None
        return lease

    def serving(self, now_ns: int) -> int:
        """Return the era that this process may serve at `now_ns`, or 0.

        Use the same reading of the clock for this check and for the values that are then handed out.
        """
        lease = self._mine()
        if lease is None or not lease.confirmed or lease.released or self._released or lease.era != self._era:
            return 0
        return self._era if now_ns < self._deadline_ns else 0

    def serving_for_ns(self, now_ns: int) -> int:
        """Return how much longer this process may serve without a renewal, or 0 if it does not serve."""
        return max(0, self._deadline_ns - now_ns) if self.serving(now_ns) else 0

    # -- the next step ------------------------------------------------------------------------------------------------
    def decide(self, now_ns: int, now_ms: int, *, id_start: int = 1, tso_start: int = 1) -> LeaseStep | None:
        """Return the next step to append, or None if there is nothing to do.

        A new era begins at least at `id_start` and `tso_start`. `now_ms` is recorded only for operators to read.
        """
        view = self.view
        if view is None or self._released:
            return None
        lease = view.lease
        until_ms = now_ms + self.terms.ttl_ms

        # The lease is free. The campaign is conditional on the revision, so it fails if the holder has renewed the
        # lease meanwhile, or if another competitor was faster.
        if lease is None or self._may_take(lease, now_ns):
            events: list[RootEvent] = []
            if lease is not None:
                events.append(LeaseSealed(lease.era, view.id_fence, view.tso_fence))
            era = view.era + 1
            events.append(
                LeaseGranted(self.coordinator_id, self.address, era, self.terms.ttl_ms, until_ms, self.incarnation)
            )
            return LeaseStep(StepKind.CAMPAIGN, era, tuple(events), view.revision)

        # Otherwise only the lease holder has something to do: finish the hand-over, and then keep renewing.
        if self._mine() is None or lease.era != self._era:
            return None
        if not lease.confirmed:
            confirmed = HandoffConfirmed(
                self.coordinator_id, lease.era, max(view.id_fence, id_start), max(view.tso_fence, tso_start)
            )
            return LeaseStep(StepKind.CONFIRM, lease.era, (confirmed,))
        if view.sealed is not None:
            closing: list[RootEvent] = [HandoffClosed(self.coordinator_id, lease.era)]
            if view.sealed.unended_era:  # our predecessor died during its hand-over, so end that one too
                closing.insert(0, HandoffReattached(self.coordinator_id, lease.era))
            return LeaseStep(StepKind.CLOSE, lease.era, tuple(closing))
        if now_ns >= self._renew_at_ns:
            renewed = LeaseRenewed(self.coordinator_id, lease.era, self.terms.ttl_ms, until_ms)
            return LeaseStep(StepKind.RENEW, lease.era, (renewed,))
        return None

    def _may_take(self, lease: Lease, now_ns: int) -> bool:
        """Return True if this process may seal the era of `lease` and begin a new one."""
        if self._mine() is not None and lease.era == self._era:
            # Its own era needs no successor even if its time has run out. No competitor has sealed it, so a renewal
            # lets it serve again.
            return lease.released
        if lease.released:  # its holder has stopped cleanly
            return True
        if self.take_over_own and lease.holder == self.coordinator_id:  # an earlier process, which is dead
            return True
        return now_ns >= self._seen_at_ns + takeover_ns(lease.lease_ttl_ms)

    def expired_for_ns(self, now_ns: int) -> int:
        """Return for how long competitors have been allowed to take our lease. It is negative while they must wait."""
        return now_ns - self._seen_at_ns - takeover_ns(self.terms.ttl_ms)

    def wake_at_ns(self, now_ns: int) -> int:
        """Return the time at which `decide` may return a step even if nothing new is observed."""
        lease = self.view.lease if self.view is not None else None
        if lease is None:
            return now_ns
        if self._mine() is not None:
            return self._renew_at_ns
        return self._seen_at_ns + takeover_ns(lease.lease_ttl_ms)

    def release(self) -> LeaseStep | None:
        """Stop serving at once and permanently. Return the step that spares competitors their wait, if there is one."""
        self._released = True
        lease = self._mine()
        if lease is None or lease.era != self._era:
            return None
        return LeaseStep(StepKind.RELEASE, lease.era, (LeaseReleased(self.coordinator_id, lease.era),))

    # -- the result of a step -----------------------------------------------------------------------------------------
    def sent(self, step: LeaseStep, now_ns: int) -> None:
        """Record that a step is about to be appended. Call this before the append is sent.

        A grant whose answer is lost may still succeed, and its time then counts from the first attempt.
        """
        if step.kind is StepKind.CAMPAIGN and step.era != self._era:
            self._era = step.era
            self._extend(now_ns)

    def acknowledged(self, step: LeaseStep, sent_ns: int) -> None:
        """Record that the log has the step. A renewal extends the serving time, and `observe` handles other steps."""
        if step.kind is StepKind.RENEW and step.era == self._era:
            self._extend(sent_ns)

    def _extend(self, sent_ns: int) -> None:
        self._deadline_ns = sent_ns + self.terms.serve_ns
        self._renew_at_ns = sent_ns + self.terms.renew_after_ns
