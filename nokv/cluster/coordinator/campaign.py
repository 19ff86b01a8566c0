"""Takes, renews and releases the coordinators' lease in the rooted log.

`lease.py` decides which append is due, and `fitness.py` whether it should wait for a coordinator that more stores
reach. This module combines the two, and does the IO. An *era* is one tenure of the lease.
"""

import asyncio
import logging
from collections.abc import Sequence

from nokv.cluster.control import Reach
from nokv.cluster.coordinator.fitness import CHECK_NS, Fitness
from nokv.cluster.coordinator.follower import LogFollower
from nokv.cluster.coordinator.lease import LeaseCompetitor, LeaseStep, LeaseView, StepKind
from nokv.cluster.coordinator.roster import StoreRoster
from nokv.cluster.metaroot.events import (
    RootEvent,
)
from nokv.cluster.metaroot.ports import RootLog
from nokv.env.clock import aligned_delay_s
from nokv.env.ports import Clock
from nokv.errors import (
    NotLeader,
)

log = logging.getLogger("nokv.coordinator")


class NotLeaseHolder(NotLeader):
    """This coordinator is a standby. `address` is that of the lease holder, if it is known."""


class Campaign:
    """One coordinator's competition for the lease. Only one task may call `advance` and `append`."""

    def __init__(
        self,
        root: RootLog,
        follower: LogFollower,
        stores: StoreRoster,
        clock: Clock,
        lease: LeaseCompetitor,
        incarnation: str,
    ) -> None:
        self.lease = lease
        self.fitness = Fitness(clock.monotonic_ns(), lease.terms.ttl_ms * 1_000_000, alone=lease.take_over_own)
        self.wanted = asyncio.Event()
        """Set if an append may be due, for the lease or for anything that its holder records."""
        self._root = root
        self._follower = follower
        self._stores = stores
        self._clock = clock
        self._incarnation = incarnation
        # The view's revision when the oldest unanswered append for the lease was sent, or 0 if there is none.
        self._unanswered_revision = 0
        self._free_since_ns: int | None = None  # since when this process could have campaigned

    # -- who holds the lease ------------------------------------------------------------------------------------------
    def holds_lease(self) -> bool:
        return self.lease.serving(self._clock.monotonic_ns()) != 0

    def serving_era(self, now: int) -> int:
        """Return the era that this coordinator serves. Raises NotLeaseHolder, with the holder's address if known."""
        if era := self.lease.serving(now):
            return era
        refusal = f"{self.lease.coordinator_id} does not hold the lease"
        lease = self._follower.view.truth.lease
        if lease is None or lease.holder == self.lease.coordinator_id:
            raise NotLeaseHolder(f"{refusal}; its holder is unknown", address="")
        raise NotLeaseHolder(f"{refusal}; {lease.holder} does", address=lease.address)

    def is_named_holder(self) -> bool:
        """Return True if the log names this process as the holder, even if its lease has expired."""
        lease = self._follower.view.truth.lease
        return lease is not None and (lease.holder, lease.incarnation) == (self.lease.coordinator_id, self._incarnation)

    def claimed_reach(self) -> Reach:
        """Return how many stores reach this coordinator, for its rivals. Claim no store if it cannot compete."""
        now = self._clock.monotonic_ns()
        return self.fitness.claimed_reach(now) if self._may_compete(now) else Reach()

    # -- appending ----------------------------------------------------------------------------------------------------
    def next_step(self, now: int, *, id_start: int, ts_start: int) -> LeaseStep | None:
        """Return the step that the lease needs now, if any. The caller passes it to `append_step`.

        A new era hands out no id below `id_start`, and no timestamp below `ts_start`.
        """
        step = self.lease.decide(now, self._clock.time_ms()) if self._may_compete(now) else None
        if self._hold_back(step, now):
            return None
        if step is not None and step.kind is StepKind.CONFIRM:
            # A confirmation says where the era's ids begin, which must be above every id in the log. The answer to the
            # grant may be ahead of the tail, so wait for the view, and then decide again with its largest id.
            assert self.lease.view is not None
            if self._follower.view.served.revision < self.lease.view.revision:
                return None
            id_start = max(id_start, self._follower.view.largest_id + 1)
            step = self.lease.decide(now, self._clock.time_ms(), id_start=id_start, tso_start=ts_start)
        return step

    def refused(self) -> None:
        """Note that the log has refused an append, which is an answer too."""
        self._unanswered_revision = 0

    async def append(
        self, events: Sequence[RootEvent], *, expected_revision: int = 0, timeout_s: float | None = None
    ) -> LeaseView:
        """Append events, and return the state of the lease after them.

        The default timeout is a quarter of the lease's duration, so that a lost renewal can be retried in time.
        """
        limit = self.lease.terms.ttl_ms / 1000 / 4 if timeout_s is None else timeout_s
        appended = await self._root.append(
            events,
            expected_revision=expected_revision,
            author=self.lease.coordinator_id,
            time_ms=self._clock.time_ms(),
            timeout_s=limit,
        )
        return LeaseView.of(appended.state)

    async def append_step(self, step: LeaseStep, others: Sequence[RootEvent] = ()) -> LeaseView:
        """Append a step of the lease and `others`, and tell the competitor when it was sent and what the log answered.

        If appends arrive but their answers are lost, each renewal would keep the competitors waiting, although this
        process could not serve. Retries are therefore conditional on the revision at which the answers stopped, so
        at most one of them succeeds.
        """
        sent = self._clock.monotonic_ns()
        expected = step.expected_revision or self._unanswered_revision
        self.lease.sent(step, sent)
        self._unanswered_revision = self._unanswered_revision or self._follower.view.served.revision
        state = await self.append([*step.events, *others], expected_revision=expected)
        self._unanswered_revision = 0
        self.lease.acknowledged(step, sent)
        self.lease.observe(state, self._clock.monotonic_ns())
        if step.kind is not StepKind.RENEW:
            log.info("lease: %s era %d", step.kind.value, step.era)
        self._follower.changed.notify()
        return state

    def _hold_back(self, step: LeaseStep | None, now: int) -> bool:
        """Return True if the step has to wait, so that a coordinator that more stores reach can take the lease.

        Call this for every decision of the competitor, because it also records since when the lease has been free.
        """
        kind = None if step is None else step.kind
        if kind is not StepKind.CAMPAIGN:
            # A lease holder offers its lease to the others by putting off the renewal.
            self._free_since_ns = None
            return kind is StepKind.RENEW and not self.fitness.may_renew(self.lease.expired_for_ns(now))

        # The fewer stores reach this coordinator, the longer it leaves a free lease to the others.
        if self._free_since_ns is None:
            self._free_since_ns = now
        return not self.fitness.may_campaign(now - self._free_since_ns, self._stores.started())

    def _may_compete(self, now: int) -> bool:
        """Return False until the cluster is converted, during a cooldown after stalls, or without a meta-root."""
        if not self._follower.view.truth.is_converted:
            return False
        # A meta-root that keeps redirecting a coordinator asks to become the leader. That would be useless for a
        # coordinator that does not even receive the log.
        is_deaf = self._follower.is_cut_off(now) and not self.lease.serving(now)
        return not (is_deaf or self.fitness.cools_down(now))

    # -- fitness ------------------------------------------------------------------------------------------------------
    async def watch_fitness(self) -> None:
        """Check periodically how many stores reach this coordinator, and log each change of its problems once."""
        logged: str | None = None
        while True:
            await asyncio.sleep(aligned_delay_s(asyncio.get_running_loop().time(), CHECK_NS / 1e9))
            before = self.fitness.reach
            now = self._clock.monotonic_ns()
            if reason := self.fitness.check(now, self._stores.started(), holds_lease=self.is_named_holder()):
                log.warning("this coordinator at %s offers the lease to others, because %s", self.lease.address, reason)
            if self.fitness.reach != before:
                self.wanted.set()

            problem = self._address_problem()
            if problem and problem != logged:
                log.warning("%s; check --advertise-addr, the firewall, and the stores' --coordinator-addr", problem)
            elif logged and not problem:
                log.info("the stores reach this coordinator at %s again", self.lease.address)
            logged = problem
            self._stores.log_silence(now, is_reached=self.fitness.reach.stores > 0)

    def _address_problem(self) -> str | None:
        """Return a warning if stores fail to reach this coordinator at the address that it advertises, or None."""
        reach = self.fitness.settled_reach
        # Stores send no heartbeats while they wait for the conversion.
        if reach is None or reach.is_whole or not self._follower.view.truth.is_converted:
            return None
        who = "not every store reaches" if reach.advertised else "no store reaches"
        return f"{who} this coordinator at {self.lease.address}"
