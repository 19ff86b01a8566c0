"""Removes a store from the cluster: first it is drained of its replicas, and then it is retired permanently."""

import math
from collections.abc import Callable

from nokv.admin.core.admin import Admin
from nokv.admin.core.state import ClusterState
from nokv.admin.maintenance.facts import gather
from nokv.admin.maintenance.liveness import (
    POLL_S,
    answer_of,
    has_new_heartbeat,
    publish_departure,
    store_runs,
)
from nokv.admin.maintenance.repair import Goal, check_repair, default_replicas, repair
from nokv.admin.maintenance.reports import Drain, StoreReplacement
from nokv.errors import NotFound, PreconditionFailed
from nokv.pb.coordinator_pb2 import StoreView

PUBLISHED_WITHIN_S = 3.0
"""The removal of a replica normally reaches the rooted log within this time."""
FOLLOW_S = 1.0
"""`follow_drain` asks for the progress this often."""


async def drain_store(admin: Admin, store_id: int, *, undo: bool = False) -> Drain:
    """Ask the store to give its replicas away or, with `undo`, to keep them.

    Returns what the store still holds, and any obstacle to draining. The store records the request in the rooted
    log, together with the record of its current start.
    """
    state = await admin.state()
    view = state.store(store_id)
    if undo and view.liveness == "offline":
        raise PreconditionFailed(
            f"store {store_id} has been replaced, which cannot be undone",
            hint="start a store with an empty directory and a new id",
        )
    if await answer_of(admin, view) is None:
        raise PreconditionFailed(
            f"store {store_id} does not answer at {view.store.address}",
            hint=f"if it is lost: nokv store replace {store_id}",
        )
    answer = await admin.store(view.store.address).drain(undo=undo)
    return {
        "store_id": store_id,
        "drains": answer.drains,
        "regions": answer.regions,
        "used_bytes": answer.used_bytes,
        "obstacle": _drain_obstacle(state, store_id) if answer.regions and not undo else "",
    }


async def follow_drain(admin: Admin, drain: Drain) -> Drain:
    """Show the progress of a drain, and return once the store is empty or another command has undone it."""
    drain = drain.copy()
    total = 0  # the most regions that the store was seen with
    is_confirmed = False  # True once the coordinator has shown the store as draining

    async def read() -> Drain:
        nonlocal total, is_confirmed
        store = (await gather(admin)).stores.get(drain["store_id"])
        if store is None or store.is_removed:
            raise NotFound(f"store {drain['store_id']} has been removed")
        # The coordinator learns of the drain with the store's next heartbeat. Until then, its view must not be taken
        # for an undone drain. A store that does not answer names no regions, although it may have some.
        is_confirmed = is_confirmed or store.drains
        if is_confirmed and not store.error:
            drain.update({"drains": store.drains, "regions": len(store.regions), "used_bytes": store.used_bytes})
        total = max(total, drain["regions"])
        admin.show("draining", total - drain["regions"], total, "regions")
        return drain

    def is_over(drain: Drain) -> bool:
        return not (drain["drains"] and drain["regions"])

    return drain if is_over(drain) else await admin.observe(read, is_over, wait_s=math.inf, poll_s=FOLLOW_S)


def _drain_obstacle(state: ClusterState, store_id: int) -> str:
    """Return the reason why the replicas of a store cannot move away, or ""."""
    replicas = default_replicas(state, store_id)
    others = [view for number, view in state.stores.items() if number != store_id]
    staying = sum(view.liveness == "up" and not view.drains for view in others)
    if staying < replicas:
        return f"{staying} other stores cannot hold {replicas} replicas of each region: add a store"
    return ""


async def replace_store(
    admin: Admin, goal: Goal, *, dry_run: bool = False, confirm: Callable[[str], None] = lambda _effect: None
) -> StoreReplacement:
    """Rebuild the replicas of the leaving store on others, and then retire it, unless it runs.

    `confirm` receives the effect before anything is changed, and cancels the change by raising.
    """
    store_id = goal.leaving
    state, progress = await check_repair(admin, goal)
    runs = await store_runs(admin, state, store_id)
    count = len(progress.possible)
    effect = f"rebuild the replicas of {count:,} region{'' if count == 1 else 's'} on other stores"
    if runs:
        effect += f"; store {store_id} never gets a replica again"
    else:
        effect += f", and retire store {store_id} permanently; its directory can never join again"
    if dry_run:
        return {"store_id": store_id, "dry_run": True, "effect": effect}
    confirm(effect)

    repaired = await repair(admin, goal)
    removed = not runs and await retire_unless_back(admin, store_id)
    return {"store_id": store_id, "removed": removed, "replicas": repaired["replicas"], "regions": repaired["regions"]}


async def retire_store(admin: Admin, store_id: int, *, dry_run: bool = False) -> None:
    """Remove the store permanently; its id is never reused. Raises PreconditionFailed if it runs or has replicas."""
    state, runs = await _wait_until_empty(admin, store_id)
    if runs:
        address = state.store(store_id).store.address
        raise PreconditionFailed(f"store {store_id} runs at {address}", hint="stop it, then run this again")
    if not dry_run:
        await publish_departure(admin, state, store_id)


async def retire_unless_back(admin: Admin, store_id: int) -> bool:
    """Remove a store whose replicas were rebuilt. Return False if it has come back meanwhile, and so stays."""
    state, runs = await _wait_until_empty(admin, store_id)
    if not runs:
        await publish_departure(admin, state, store_id)
    return not runs


async def _wait_until_empty(admin: Admin, store_id: int) -> tuple[ClusterState, bool]:
    """Return a state in which the store has no replica, and whether the store runs. Raises PreconditionFailed."""
    deadline = admin.now_s() + PUBLISHED_WITHIN_S
    first = await admin.state()
    runs = await store_runs(admin, first, store_id)

    # The last replicas may just have been removed, so give those changes time to reach the rooted log.
    state = await admin.observe(
        admin.state, lambda now: not now.regions_on(store_id), wait_s=deadline - admin.now_s(), poll_s=POLL_S
    )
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
