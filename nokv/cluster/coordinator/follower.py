"""Keeps a coordinator's view in step with the rooted log, and makes reads wait until it is fresh enough.

The *tail* is the stream of the log's new records. The *view* has the state that they describe, the *truth*, and the
stores' heartbeats.
"""

import asyncio
from collections.abc import AsyncIterator
from enum import Enum

from nokv.cluster.coordinator.signal import Signal
from nokv.cluster.coordinator.view import ClusterView
from nokv.cluster.metaroot.events import (
    NO_TOKEN,
    EventKind,
    RootToken,
)
from nokv.cluster.metaroot.ports import RootLog, TailUpdate
from nokv.env.ports import Clock
from nokv.errors import (
    NoKVError,
    Unavailable,
)

ROOT_SILENCE_NS = 2_000_000_000
"""The meta-root counts as unreachable after this long without an update. The tail sends two a second."""


class Freshness(Enum):
    BEST_EFFORT = "best-effort"  # answer from the current view, and say how old it may be
    BOUNDED = "bounded"  # refuse if the meta-root is unreachable or more than `max_lag` revisions ahead
    STRONG = "strong"  # include everything that was acknowledged before the call


class CatchUp(Enum):
    """The state of this view relative to the newest token that it has heard of."""

    BOOTSTRAPPING = "bootstrapping"  # nothing is known yet
    CATCHING_UP = "catching-up"
    CURRENT = "current"
    STALLED = "stalled"  # no updates arrive, so it is unknown whether the view is behind


class LogFollower:
    """The view of one coordinator, and what is known about its age."""

    def __init__(self, root: RootLog, clock: Clock) -> None:
        self.view = ClusterView()
        self.changed = Signal()
        """Notified when the view changes. The lease and the allocators, which depend on it, use the same signal."""
        self.rebuilds = 0
        self.reads_served = 0
        self.lease_released_ns: int | None = None
        """The time at which the tail last brought the release of a lease."""
        self._root = root
        self._clock = clock
        self._heard_ns = -ROOT_SILENCE_NS  # when the tail last brought an update

    def tail(self) -> AsyncIterator[TailUpdate]:
        """Return the stream of the updates that the view lacks. The caller passes each one to `apply`."""
        return self._root.tail(self.view.served.revision if self.view.known else 0)

    def apply(self, update: TailUpdate, now_ns: int) -> None:
        """Apply an update to the view, and wake the requests that wait for it."""
        if update.state is not None:  # the whole state, instead of the next records
            self.view.reset(update.state)
        else:
            self.view.advance(update.records)
        self.view.heard_of(update.last)
        self._heard_ns = now_ns
        if any(record.event.kind is EventKind.LEASE_RELEASED for record in update.records):
            self.lease_released_ns = now_ns
        self.changed.notify()

    def rebuild(self) -> None:
        """Forget the view, including the stores' reports. The next tail begins with the whole state."""
        self.view = ClusterView()
        self.rebuilds += 1

    def silent_ns(self, now_ns: int) -> int:
        """Return the time since the last update."""
        return now_ns - self._heard_ns

    def is_cut_off(self, now_ns: int) -> bool:
        """Return True if the meta-root counts as unreachable."""
        return self.silent_ns(now_ns) > ROOT_SILENCE_NS

    def catch_up(self) -> CatchUp:
        if not self.view.known:
            return CatchUp.BOOTSTRAPPING
        if self.is_cut_off(self._clock.monotonic_ns()):
            return CatchUp.STALLED
        return CatchUp.CATCHING_UP if self.view.lag else CatchUp.CURRENT

    async def has_seen_lost_events(self) -> bool:
        """Return True if the view has stalled because the leader's log lacks its last record, as after a recovery."""
        if self.catch_up() is not CatchUp.STALLED:
            return False
        seen = self.view.served
        try:
            state = await self._root.snapshot(linearizable=True, without_catalog=True, timeout_s=1.0)
            if state.last.revision < seen.revision:
                return True
            records = await self._root.read(seen.revision, 1, timeout_s=1.0)
        except NoKVError:
            return False  # No leader answers, or the view is so old that the tail will replace it.
        return any(record.token.revision == seen.revision and record.token != seen for record in records)

    async def ensure(
        self,
        freshness: Freshness,
        *,
        at_least: RootToken = NO_TOKEN,
        max_lag: int = 0,
        timeout_s: float = 2.0,
    ) -> None:
        """Wait until the view is as fresh as requested, or raise Unavailable. It never settles for less."""
        self.reads_served += 1

        # 1. Find the revision that the view must reach. A strong read asks the meta-root for the newest one.
        needed, was_known = at_least.revision, self.view.known
        if freshness is Freshness.STRONG:
            needed = max(needed, await self._newest_revision(timeout_s))

        # 2. Wait for the first state of the log, and then for that revision.
        if not self.view.known:
            seen = await self.until_seen(max(needed, 1), timeout_s)
            # An empty log never reaches revision 1, but its state may have arrived during the wait.
            if not seen and not self.view.known:
                raise Unavailable("this coordinator has not heard from any meta-root yet")
        if freshness is Freshness.STRONG and not was_known and self.view.served.revision > needed:
            await self._newest_revision(timeout_s)  # The first state may have come from a member with a lost log.
        if self.view.served.revision < needed and not await self.until_seen(needed, timeout_s):
            raise Unavailable(f"the view is at revision {self.view.served.revision}, asked for {needed}")

        # 3. A bounded read must also know how far the view lags, and waits until that is little enough.
        if freshness is Freshness.BOUNDED:
            if self.is_cut_off(self._clock.monotonic_ns()):
                raise Unavailable("the meta-root is out of reach: a bounded read cannot tell how old it would be")
            if self.view.lag > max_lag and not await self.until_seen(self.view.current.revision - max_lag, timeout_s):
                raise Unavailable(f"the view lags {self.view.lag} revisions, more than {max_lag}")

    async def _newest_revision(self, timeout_s: float) -> int:
        """Return the meta-root's last revision. Raises Unavailable if the view has a later one, from a lost log."""
        seen = self.view.served.revision
        state = await self._root.snapshot(linearizable=True, without_catalog=True, timeout_s=timeout_s)
        if state.last.revision < seen:
            raise Unavailable("this coordinator has seen events that a recovery of the meta-roots has lost")
        self.view.heard_of(state.last)
        return state.last.revision

    async def until_seen(self, revision: int, timeout_s: float) -> bool:
        """Wait until the view has applied `revision`. Return False if the timeout passes first."""
        try:
            async with asyncio.timeout(timeout_s):
                while self.view.served.revision < revision:
                    await self.changed.wait()
        except TimeoutError:
            return False
        return True
