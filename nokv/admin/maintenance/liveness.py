"""Decides from heartbeats which stores run.

A call that fails is no evidence against a store, because the fault may be in the operator's network or certificate.
"""

import math
from collections.abc import Iterable

from nokv.admin.core.admin import Admin, require
from nokv.admin.core.state import ClusterState
from nokv.admin.maintenance.facts import store_status
from nokv.cluster.control import STORE_SILENT_MS
from nokv.cluster.metaroot.events import StoreLeft
from nokv.errors import NotTrusted, Unavailable
from nokv.pb.admin_pb2 import ExecutionStatusResponse
from nokv.pb.coordinator_pb2 import StoreView

POLL_S = 0.5
"""The pause between two readings of all stores or regions."""


def has_new_heartbeat(then: StoreView, now: StoreView) -> bool:
    """Return True if the store has sent a heartbeat between the two views, and has not gone silent since."""
    return now.last_heartbeat_ms > then.last_heartbeat_ms and now.silent_ms < STORE_SILENT_MS


async def running_stores(admin: Admin, state: ClusterState, store_ids: Iterable[int]) -> set[int]:
    """Return those of the stores that still send heartbeats to any coordinator.

    A store that has just died has a recent heartbeat too. This therefore waits until each store has either sent
    another one, or has been silent for STORE_SILENT_MS. A silent one may still return during that wait.
    """
    asked, running = set(store_ids), set[int]()
    first = newest = await _store_views(admin, state, [state.holder, *admin.known_coordinators])
    began = admin.now_s()

    async def decide() -> set[int]:
        nonlocal newest
        waited_ms = (admin.now_s() - began) * 1000
        newest = await _store_views(admin, state, newest)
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
        require(not is_doubtful, "a store may still send a heartbeat")
        return running

    return await admin.until(decide, wait_s=math.inf, poll_s=POLL_S, retry=())  # STORE_SILENT_MS ends the wait.


async def answer_of(admin: Admin, view: StoreView) -> ExecutionStatusResponse | None:
    """Return the store's own status, or None if it does not answer. A refused certificate is raised."""
    try:
        return await store_status(admin.store(view.store.address), view.store.store_id)
    except NotTrusted:
        raise
    except Unavailable:
        return None


async def store_runs(admin: Admin, state: ClusterState, store_id: int) -> bool:
    """Return True if the store is a member of the cluster, and answers or sends heartbeats."""
    view = state.store(store_id)
    if view.liveness == "tombstone":
        return False
    return await answer_of(admin, view) is not None or bool(await running_stores(admin, state, [store_id]))


async def publish_departure(admin: Admin, state: ClusterState, store_id: int) -> None:
    """Record that the store leaves. That removes an empty store for good, and marks any other as leaving."""
    await admin.coordinator(state.holder).publish(StoreLeft(store_id))


async def _store_views(admin: Admin, state: ClusterState, addresses: Iterable[str]) -> dict[str, dict[int, StoreView]]:
    """Return each coordinator's view of the stores. Only the lease holder has to answer."""
    views = {}

    async def ask(address: str) -> None:
        try:
            views[address] = (await admin.view(address, state.status, freshness=None)).stores
        except Unavailable:
            if address == state.holder:
                raise

    await admin.each(map(ask, dict.fromkeys(addresses)))
    return views
