"""Reads the cluster's state for the repair commands, and decides from heartbeats which stores run.

A call that fails is no evidence against a store, because the fault may be in the operator's network or certificate.
The functions are coroutines on `Connections`, so that the simulator can run them.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from nokv.admin.maintenance.connections import Connections, connected
from nokv.admin.maintenance.facts import store_status
from nokv.cluster.control import STORE_SILENT_MS
from nokv.cluster.coordinator.follower import Freshness
from nokv.cluster.coordinator.view import Route
from nokv.cluster.metaroot.events import StoreLeft
from nokv.errors import NotFound, NotTrusted, Unavailable
from nokv.pb.admin_pb2 import ExecutionStatusResponse
from nokv.pb.coordinator_pb2 import CoordinatorStatusResponse, StoreView
from nokv.rpc.region import Region
from nokv.rpc.tls import Tls

__all__ = ["CALL_S", "ClusterState", "LivenessProbe", "has_new_heartbeat", "with_probe"]

CALL_S = 5.0
"""The timeout of each call of a repair command."""
POLL_S = 0.5
TAKE_OVER_S = 15.0
"""How long a command waits for a lease holder, provided that some coordinator answers."""
ROUTES_PER_SCAN = 2_000

_T = TypeVar("_T")


@dataclass(slots=True)
class ClusterState:
    """The answers of the lease holder at the address `holder`."""

    holder: str
    status: CoordinatorStatusResponse
    stores: dict[int, StoreView]
    routes: list[Route]

    def store(self, store_id: int) -> StoreView:
        if store_id not in self.stores:
            raise NotFound(f"no store {store_id}", hint="nokv stores")
        return self.stores[store_id]

    def members(self) -> dict[int, StoreView]:
        """Return the stores that have not been removed for good."""
        return {store_id: view for store_id, view in self.stores.items() if view.liveness != "tombstone"}

    def regions_on(self, store_id: int) -> list[Region]:
        return [route.region for route in self.routes if route.region.peer_on(store_id) is not None]


def has_new_heartbeat(then: StoreView, now: StoreView) -> bool:
    """Return True if the store has sent a heartbeat between the two views, and has not gone silent since."""
    return now.last_heartbeat_ms > then.last_heartbeat_ms and now.silent_ms < STORE_SILENT_MS


async def _blocking_sleep(seconds: float) -> None:
    time.sleep(seconds)


@dataclass(slots=True)
class LivenessProbe:
    """Finds out which stores of one cluster run. It also gives a repair command its connections and its clock."""

    connections: Connections
    coordinators: Sequence[str]
    sleep: Callable[[float], Awaitable[None]] = _blocking_sleep
    monotonic: Callable[[], float] = time.monotonic

    async def pause(self) -> None:
        await self.sleep(POLL_S)

    async def state(self) -> ClusterState:
        """Return the stores and regions as the rooted log has them now. Raises Unavailable without a lease holder."""
        holder, status = await self._holder()
        routes: list[Route] = []
        with self.connections.coordinator(holder) as coordinator:
            while True:
                start = routes[-1].region.end_key if routes else b""
                page, _ = await coordinator.scan_regions(start, limit=ROUTES_PER_SCAN, freshness=Freshness.STRONG)
                while page and routes and routes[-1].region.overlaps(page[0].region):
                    routes.pop()  # It has been merged with the first region of this page meanwhile.
                routes += page
                if len(page) < ROUTES_PER_SCAN or not page[-1].region.end_key:
                    break
            stores = (await coordinator.stores_message()).stores
        return ClusterState(holder, status, {view.store.store_id: view for view in stores}, routes)

    async def running_stores(self, state: ClusterState, store_ids: Iterable[int]) -> set[int]:
        """Return those of the stores that still send heartbeats to any coordinator.

        A store that has just died has a recent heartbeat too. This therefore waits until each store has either sent
        another one, or has been silent for STORE_SILENT_MS. A silent one may still return during that wait.
        """
        asked, running = set(store_ids), set[int]()
        first = await self._store_views(state, [state.holder, *self.coordinators])
        newest = first
        began = self.monotonic()
        waited_ms = 0.0
        while True:
            is_doubtful = False  # True if a store has neither shown that it runs, nor been silent for long enough
            for store_id in asked - running:
                # Each coordinator is compared only with itself, because it times heartbeats by its own clock. A store
                # that has reported a stall still has a process.
                pairs = [
                    (first[address][store_id], newest[address][store_id])
                    for address in newest
                    if store_id in first[address]
                ]
                # A heartbeat time of 0 means that the coordinator has heard none.
                if any(now.stall or now.last_heartbeat_ms not in (0, then.last_heartbeat_ms) for then, now in pairs):
                    running.add(store_id)
                elif any(max(now.silent_ms, waited_ms) < STORE_SILENT_MS for _, now in pairs):
                    is_doubtful = True

            if not is_doubtful:
                return running
            await self.pause()
            waited_ms = (self.monotonic() - began) * 1000
            newest = await self._store_views(state, newest)

    async def answer_of(self, view: StoreView) -> ExecutionStatusResponse | None:
        """Return the store's own status, or None if it does not answer. A refused certificate is raised."""
        try:
            with self.connections.store(view.store.address) as store:
                return await store_status(store, view.store.store_id)
        except NotTrusted:
            raise
        except Unavailable:
            return None

    async def runs(self, state: ClusterState, store_id: int) -> bool:
        """Return True if the store is a member of the cluster, and answers or sends heartbeats."""
        view = state.store(store_id)
        if view.liveness == "tombstone":
            return False
        return await self.answer_of(view) is not None or bool(await self.running_stores(state, [store_id]))

    async def publish_departure(self, state: ClusterState, store_id: int) -> None:
        """Record that the store leaves. That removes an empty store for good, and marks any other as leaving."""
        with self.connections.coordinator(state.holder) as coordinator:
            await coordinator.publish(StoreLeft(store_id))

    async def _holder(self) -> tuple[str, CoordinatorStatusResponse]:
        """Return the address and the status of the lease holder. During a takeover, wait for the new one."""
        deadline = self.monotonic() + TAKE_OVER_S
        while True:
            # 1. Ask each coordinator, and also the holder that any of them names.
            addresses = list(self.coordinators)
            errors: list[Unavailable] = []
            for address in addresses:
                try:
                    with self.connections.coordinator(address) as coordinator:
                        status = await coordinator.status_message()
                except Unavailable as error:
                    errors.append(error)
                    continue
                if status.lease_holder:
                    self.coordinators = list(dict.fromkeys([address, *self.coordinators]))
                    return address, status
                if status.lease.address and status.lease.address not in addresses:
                    # The loop also reaches this address.
                    addresses.append(status.lease.address)

            # 2. None holds the lease. Waiting makes sense only if one of them has answered.
            if len(errors) == len(addresses):
                # A refused certificate tells the user more than a silent address does.
                raise max(errors, key=lambda error: isinstance(error, NotTrusted))
            if self.monotonic() >= deadline:
                raise Unavailable(
                    "none of the coordinators that answer holds the lease",
                    hint="start a majority of the meta-roots. If that is impossible: nokv root recover --help",
                )
            await self.pause()

    async def _store_views(self, state: ClusterState, addresses: Iterable[str]) -> dict[str, dict[int, StoreView]]:
        """Return each coordinator's view of the stores. Only the lease holder has to answer."""
        views = {}
        for address in dict.fromkeys(addresses):
            try:
                with self.connections.coordinator(address) as coordinator:
                    views[address] = {view.store.store_id: view for view in (await coordinator.stores_message()).stores}
            except Unavailable:
                if address == state.holder:
                    raise
        return views


def with_probe(
    coordinators: Sequence[str], tls: Tls | None, work: Callable[[LivenessProbe], Coroutine[Any, Any, _T]]
) -> _T:
    """Run `work` on real connections, and return its result. This blocks."""
    return connected(lambda connections: work(LivenessProbe(connections, coordinators)), tls, CALL_S)
