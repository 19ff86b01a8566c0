"""Appends the events of stores and operators to the rooted log. Any coordinator does that, even without the lease."""

from collections.abc import Sequence
from dataclasses import dataclass

from nokv.cluster.coordinator.follower import Freshness, LogFollower
from nokv.cluster.coordinator.roster import StoreRoster
from nokv.cluster.coordinator.view import DISCONNECTED_AFTER_NS
from nokv.cluster.metaroot.events import (
    EventKind,
    RegionBootstrapped,
    RegionPublished,
    RegionTombstoned,
    RootEvent,
    RootToken,
    StoreLost,
)
from nokv.cluster.metaroot.ports import RootLog
from nokv.cluster.metaroot.wire import Assessment
from nokv.env.ports import Clock
from nokv.errors import (
    NotFound,
    PreconditionFailed,
    UsageError,
)
from nokv.rpc.region import Region

PUBLISHABLE = frozenset(kind for kind in EventKind if kind < EventKind.LEASE_GRANTED) - {EventKind.ALLOCATOR_FENCED}
"""The events about stores and regions, which others may publish. Fences are for the lease holder alone."""


@dataclass(slots=True)
class Published:
    """The position of published events in the log. `already` is True if they were in effect before."""

    token: RootToken
    already: bool


class EventPublisher:
    """Publishes events under the name `author`, which is the coordinator's id."""

    def __init__(self, root: RootLog, follower: LogFollower, stores: StoreRoster, clock: Clock, author: str) -> None:
        self._root = root
        self._follower = follower
        self._stores = stores
        self._clock = clock
        self._author = author

    async def publish(self, events: Sequence[RootEvent], *, timeout_s: float = 4.0) -> Published:
        """Append a store's events to the rooted log. Return once they are durable and, if possible, in this view."""
        _check_publishable(events)
        appended = await self._root.append(
            events, author=self._author, time_ms=self._clock.time_ms(), timeout_s=timeout_s
        )
        token = appended.records[-1].token if appended.records else appended.state.last
        # The caller's next route read should see its own events. They are durable anyway, so a timeout is no error.
        await self._follower.until_seen(token.revision, timeout_s=0.5)
        return Published(token, appended.already)

    async def assess(self, events: Sequence[RootEvent], *, expected_revision: int = 0) -> Assessment:
        """Return what `publish` would answer, without writing anything.

        The events are checked by the meta-root itself, because this view may be outdated. Raises Unavailable if the
        meta-root is unreachable.
        """
        try:
            _check_publishable(events)
        except UsageError as error:
            return Assessment("refused", self._follower.view.served, error)
        return await self._root.assess(events, expected_revision=expected_revision, timeout_s=2.0)

    async def remove_region(self, region_id: int) -> Published:
        """Remove a region from the truth. Raises PreconditionFailed while a store with one of its replicas runs."""
        region = self._follower.view.truth.regions.get(region_id)
        if region is None:
            raise NotFound(f"no region {region_id}")
        now_ns = self._clock.monotonic_ns()
        for store_id in sorted(self._stores.started() & region.stores()):
            if (
                self._follower.view.truth.region(region_id)
                and self._stores.silent_ns(store_id, now_ns) < DISCONNECTED_AFTER_NS
            ):
                raise PreconditionFailed(
                    f"store {store_id} still serves region {region_id}, whose keys would become unreadable",
                    hint="nokv region merge gives its keys to a neighbour",
                )
        return await self.publish([RegionTombstoned(region)])

    async def recover_regions(self, regions: Sequence[Region], lost_stores: Sequence[int]) -> dict[int, int]:
        """Record the descriptors of recovered regions, and that stores are lost. Return the stores' new incarnations.

        Raises PreconditionFailed if one of these stores sends heartbeats.
        """
        if not regions or any(len(region.peers) != 1 for region in regions):
            raise UsageError("a recovery names at least one region, and each has exactly one peer")
        await self._follower.ensure(Freshness.STRONG)
        fences: list[StoreLost] = []
        for store_id in sorted(self._stores.started().intersection(lost_stores)):
            if self._stores.may_run(store_id):
                raise PreconditionFailed(f"store {store_id} may still run, so it is not lost", hint="run this again")
            # The next incarnation number fences off the store's process.
            fences.append(StoreLost(store_id, self._follower.view.truth.incarnations[store_id].number + 1))
        # A range that no region covers gets a new one. A log that was rebuilt from some of the stores has such ranges.
        known = self._follower.view.truth.regions
        events = [RegionPublished(one) if one.region_id in known else RegionBootstrapped(one) for one in regions]
        await self.publish([*fences, *events])
        return {fence.store_id: fence.incarnation for fence in fences}


def _check_publishable(events: Sequence[RootEvent]) -> None:
    for event in events:
        if event.kind not in PUBLISHABLE:
            raise UsageError(f"{event.kind.name} is not published through a coordinator")
