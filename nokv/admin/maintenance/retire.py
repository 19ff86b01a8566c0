"""Removes a store from the cluster: first it is drained of its replicas, and then it is retired permanently."""

from __future__ import annotations

from nokv.admin.maintenance.liveness import ClusterState, LivenessProbe, has_new_heartbeat
from nokv.admin.maintenance.repair import default_replicas
from nokv.admin.maintenance.reports import Drain
from nokv.errors import PreconditionFailed
from nokv.pb.coordinator_pb2 import StoreView

__all__ = ["drain_store", "retire_store", "retire_unless_back"]

PUBLISHED_WITHIN_S = 3.0
"""The removal of a replica normally reaches the rooted log within this time."""


async def drain_store(probe: LivenessProbe, store_id: int, *, undo: bool = False) -> Drain:
    """Ask the store to give its replicas away or, with `undo`, to keep them.

    Returns what the store still holds, and any obstacle to draining. The store records the request in the rooted
    log, together with the record of its current start.
    """
    state = await probe.state()
    view = state.store(store_id)
    if undo and view.liveness == "offline":
        raise PreconditionFailed(
            f"store {store_id} has been replaced, which cannot be undone",
            hint="start a store with an empty directory and a new id",
        )
    if await probe.answer_of(view) is None:
        raise PreconditionFailed(
            f"store {store_id} does not answer at {view.store.address}",
            hint=f"if it is lost: nokv store replace {store_id}",
        )
    with probe.connections.store(view.store.address) as store:
        answer = await store.drain(undo=undo)
    return {
        "store_id": store_id,
        "drains": answer.drains,
        "regions": answer.regions,
        "used_bytes": answer.used_bytes,
        "obstacle": _drain_obstacle(state, store_id) if answer.regions and not undo else "",
    }


def _drain_obstacle(state: ClusterState, store_id: int) -> str:
    """Return the reason why the replicas of a store cannot move away, or ""."""
    replicas = default_replicas(state, store_id)
    others = [view for number, view in state.stores.items() if number != store_id]
    staying = sum(view.liveness == "up" and not view.drains for view in others)
    if staying < replicas:
        return f"{staying} other stores cannot hold {replicas} replicas of each region: add a store"
    return ""


async def retire_store(probe: LivenessProbe, store_id: int, *, dry_run: bool = False) -> None:
    """Remove the store permanently; its id is never reused. Raises PreconditionFailed if it runs or has replicas."""
    state, runs = await _wait_until_empty(probe, store_id)
    if runs:
        address = state.store(store_id).store.address
        raise PreconditionFailed(f"store {store_id} runs at {address}", hint="stop it, then run this again")
    if not dry_run:
        await probe.publish_departure(state, store_id)


async def retire_unless_back(probe: LivenessProbe, store_id: int) -> bool:
    """Remove a store whose replicas were rebuilt. Return False if it has come back meanwhile, and so stays."""
    state, runs = await _wait_until_empty(probe, store_id)
    if not runs:
        await probe.publish_departure(state, store_id)
    return not runs


async def _wait_until_empty(probe: LivenessProbe, store_id: int) -> tuple[ClusterState, bool]:
    """Return a state in which the store has no replica, and whether the store runs. Raises PreconditionFailed."""
    deadline = probe.monotonic() + PUBLISHED_WITHIN_S
    first = await probe.state()
    runs = await probe.runs(first, store_id)

    # The last replicas may just have been removed, so give those changes time to reach the rooted log.
    state = await probe.state()
    while state.regions_on(store_id) and probe.monotonic() < deadline:
        await probe.pause()
        state = await probe.state()
    runs = runs or _has_returned(first.store(store_id), state.store(store_id))

    if remaining := state.regions_on(store_id):
        region = remaining[0]
        peer = next(peer for peer in region.peers if peer.store_id == store_id)
        raise PreconditionFailed(
            f"store {store_id} has peer {peer.peer_id} of region {region.region_id}",
            hint=f"nokv store {'drain' if runs and state.status.replicas else 'replace'} {store_id}",
        )
    return state, runs


def _has_returned(then: StoreView, now: StoreView) -> bool:
    """Return True if the store has started between the two views, or sends heartbeats again."""
    return now.incarnation > then.incarnation or has_new_heartbeat(then, now)
