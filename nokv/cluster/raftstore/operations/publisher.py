"""Publishes a store's events to the rooted log: completed changes in order, and the plans of its leaders.

This module decides when to send and when to retry. The queue is in topology/outbox.py. The data path does not depend
on either. Everything runs on one event loop.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

from nokv.cluster.metaroot.changes import source_of_merge
from nokv.cluster.metaroot.events import (
    PeerAdditionCancelled,
    PeerRemovalCancelled,
    RegionBootstrapped,
    RegionMergeCancelled,
    RegionSplitCancelled,
    RegionSplitCommitted,
)
from nokv.cluster.raftstore.control_port import CONTROL_TIMEOUT_S, ControlPort
from nokv.cluster.raftstore.diagnostics import PublishState, TopologyOutcome
from nokv.cluster.raftstore.plans.membership import ChangeKind, MembershipChange
from nokv.cluster.raftstore.plans.merge import MergePlan
from nokv.cluster.raftstore.runtime import Runtime
from nokv.cluster.raftstore.tasks import outcome_of, wait_until
from nokv.cluster.raftstore.topology.changes import Change, RegionTopology
from nokv.cluster.raftstore.topology.outbox import EventOutbox
from nokv.errors import Busy, EpochNotMatch, Indeterminate, NoKVError, PreconditionFailed, RetryError, Unavailable
from nokv.rpc.region import Region

logger = logging.getLogger("nokv.raftstore")

CHANGE_TIMEOUT_S = 10.0
ON_REQUEST = "it was requested"
"""The reason of a change that has come through the admin service."""
PLANNED_PUBLISH_TIMEOUT_S = 2.0
PROPOSAL_SHARE = 0.9  # The rest of a timeout is left for the answer to the caller.
RETRY_MIN_S = 0.1
RETRY_MAX_S = 5.0
_ALL_REGIONS = 0  # the region id with which `planned_changes` returns the plans of every region
_Cancelled = PeerAdditionCancelled | PeerRemovalCancelled | RegionSplitCancelled | RegionMergeCancelled
_CANCELLED: dict[str, type[_Cancelled]] = {
    "add-peer": PeerAdditionCancelled,
    "remove-peer": PeerRemovalCancelled,
    "split": RegionSplitCancelled,
    "merge": RegionMergeCancelled,
}


class EventPublisher:
    """Publishes the events of one store."""

    def __init__(self, outbox: EventOutbox, topology: RegionTopology, control: ControlPort, runtime: Runtime) -> None:
        self._outbox = outbox
        self._topology = topology
        self._control = control
        self._runtime = runtime
        self._wake = asyncio.Event()
        outbox.wake = self._wake.set

    async def run(self, registered: asyncio.Event, on_born: Callable[[], Awaitable[None]]) -> None:
        """Publish the queued events in order. Each is retried until the meta-root accepts or refuses it.

        `registered` is set once the meta-root accepts events from the store. `on_born()` is awaited after it has
        recorded a region that was promoted on this store.
        """
        outbox, delay_s = self._outbox, RETRY_MIN_S
        await registered.wait()
        while True:
            pending = outbox.next()
            if pending is None:
                self._wake.clear()
                await self._wake.wait()
                continue
            try:
                async with asyncio.timeout(CONTROL_TIMEOUT_S):
                    await self._control.publish(pending.event)
            except EpochNotMatch as error:
                # Epochs only increase, so the meta-root will never accept this event. The exception is a split, which
                # may have to wait until another store publishes the merge that preceded it.
                overtaken = not isinstance(pending.event, RegionSplitCommitted)
                outbox.failed(pending, str(error), for_good=overtaken)
                if overtaken:
                    logger.info("the rooted log has passed a %s: %s", type(pending.event).__name__, error)
                    continue
            except (Unavailable, RetryError, TimeoutError) as error:
                outbox.failed(pending, str(error) or type(error).__name__, for_good=False)
            except NoKVError as error:
                logger.warning("the rooted log refuses %s: %s", pending.event, error)
                outbox.failed(pending, str(error), for_good=True)
                continue
            except Exception as error:  # a bad answer from the control plane must not stop the data path
                logger.exception("publishing %s failed in a way that is not known", pending.event)
                outbox.failed(pending, str(error) or type(error).__name__, for_good=False)
            else:
                outbox.succeeded(pending)
                delay_s = RETRY_MIN_S
                if isinstance(pending.event, RegionBootstrapped):
                    await on_born()
                continue
            # Only a failure that may be temporary gets here. The same event is tried again after a pause.
            await asyncio.sleep(delay_s)
            delay_s = min(delay_s * 2, RETRY_MAX_S)

    async def carry_out(self, change: Change, region: Region, timeout_s: float, reason: str) -> Region:
        """Publish the plan of a change of `region`, propose the change, and return the region's new descriptor.

        A change of the members goes ahead even if no coordinator answers, because the region's own log decides. A split
        or merge needs its plan, which is cancelled if it fails. The plan of a swap is its first entry. Any error
        except Indeterminate means no change. The plan and the diagnostics record the `reason`.
        """
        self._runtime.diagnostics.transition(change.transition_id, detail=reason)
        changes_range = not isinstance(change, MembershipChange)
        deadline_ns = self._runtime.now_ns() + int(timeout_s * PROPOSAL_SHARE * 1e9)
        is_swap = isinstance(change, MembershipChange) and change.kind is ChangeKind.BEGIN_SWAP
        try:
            if not is_swap:
                await self.publish_planned(change, region, needed=changes_range, reason=reason)
            timeout_ms = max((deadline_ns - self._runtime.now_ns()) // 1_000_000, 1)
            return await outcome_of(partial(self._topology.propose, change, region.region_id, timeout_ms))
        except NoKVError as error:
            if changes_range and not isinstance(error, Indeterminate):
                logger.info("region %d: %s has failed: %s", region.region_id, change.transition_id, error)
                await self._cancel(change, region.region_id)
            raise

    async def publish_planned(self, change: Change, region: Region, *, needed: bool, reason: str = "") -> None:
        """Publish the plan of a change before the change is proposed.

        A refusal is raised and stops the change. If no coordinator answers, this raises Unavailable only if the plan is
        `needed`. The plan is sent after the events that are already queued, because the meta-root refuses a plan for a
        region that it does not know yet.
        """
        diagnostics, was_refused = self._runtime.diagnostics, False
        try:
            planned = replace(change.planned(region), reason=reason)
            late = "earlier events were not published"
            await wait_until(self._runtime.clock, lambda: not len(self._outbox), PLANNED_PUBLISH_TIMEOUT_S, late)
            async with asyncio.timeout(PLANNED_PUBLISH_TIMEOUT_S):
                try:
                    await self._control.publish(planned)
                except PreconditionFailed:  # The plan that is in the way may be abandoned, or may be just ending.
                    was_refused = True
                    for one in (change.target, change.source) if isinstance(change, MergePlan) else (region,):
                        await self._take_back_plans(one.region_id)
                    await self._control.publish(planned)
        except (Unavailable, RetryError, TimeoutError) as error:
            detail = f"planned event not published: {str(error) or type(error).__name__}"
            diagnostics.transition(change.transition_id, publish=PublishState.BLOCKED, detail=detail, attempts=1)
            if needed:
                raise Unavailable(detail, hint="try again when a coordinator answers") from error
            if was_refused:  # It must not go ahead. The change that was in its way may have outdated the plan.
                raise Busy(detail) from error
        except NoKVError as error:
            diagnostics.transition(
                change.transition_id, outcome=TopologyOutcome.REJECTED, publish=PublishState.BLOCKED, detail=str(error)
            )
            if isinstance(error, PreconditionFailed) and not self._topology.changes_nothing(region.region_id):
                # A join or a division has come first. It ends by itself, so the caller may try again.
                raise Busy(str(error)) from error
            raise
        else:
            diagnostics.transition(change.transition_id, publish=PublishState.PLANNED_PUBLISHED, attempts=1)

    async def _cancel(self, change: Change, region_id: int) -> None:
        """Cancel the plan of a failed split or merge. If that fails too, the region's next change cancels it."""
        cancelled = RegionMergeCancelled if isinstance(change, MergePlan) else RegionSplitCancelled
        try:
            async with asyncio.timeout(PLANNED_PUBLISH_TIMEOUT_S):
                await self._control.publish(cancelled(change.transition_id, region_id))
        except (NoKVError, TimeoutError) as error:
            logger.info("region %d: the plan %s stays for now: %r", region_id, change.transition_id, error)

    async def _take_back_plans(self, region_id: int) -> None:
        """Cancel the abandoned plans of a region.

        A plan is abandoned when its leader died or lost the leadership before proposing it. The meta-root accepts no
        other plan for the region while it is pending.
        """
        if not self._topology.changes_nothing(region_id):
            return
        plans = [plan for plan in await self._control.planned_changes(region_id) if plan.kind in _CANCELLED]
        if not plans:  # the region may be the source of a planned merge
            all_plans = await self._control.planned_changes(_ALL_REGIONS)
            plans = [plan for plan in all_plans if source_of_merge(plan) == region_id]
        for plan in plans:
            try:
                await self._control.publish(_CANCELLED[plan.kind](plan.transition_id, plan.region_id))
            except PreconditionFailed as refusal:  # The change had been applied, and its event has come first.
                logger.debug("region %d: no plan to cancel: %s", region_id, refusal)
            else:
                logger.info("region %d: cancelled the abandoned plan %s", region_id, plan.transition_id)
