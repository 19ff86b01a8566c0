"""Removes a store from the cluster: first it is drained of its replicas, and then it is retired permanently."""

from __future__ import annotations

from nokv.admin.blocking import AdminClient, CoordinatorAdmin, first_answer
from nokv.errors import NotFound, PreconditionFailed
from nokv.metaroot.events import StoreLeft
from nokv.operator.facts import Facts, gather
from nokv.operator.leader import Waiter
from nokv.operator.reports import Drain
from nokv.rpc.tls import Tls

__all__ = ["drain_store", "retire_store"]


def drain_store(coordinators: list[str], store_id: int, tls: Tls | None = None, *, undo: bool = False) -> Drain:
    """Ask the store to give its replicas away or, with `undo`, to keep them.

    Returns what the store still holds, and any obstacle to draining. The store persists the request and reports it to
    each coordinator.
    """
    facts = gather(coordinators, tls=tls)
    found = facts.stores.get(store_id)
    if found is None:
        raise NotFound(f"no store {store_id}", hint="nokv stores")
    if found.error:
        raise PreconditionFailed(
            f"store {store_id} does not answer: {found.error}",
            hint=f"if it is lost: nokv store replace {store_id}",
        )
    with AdminClient(found.address, tls=tls) as store:
        answer = store.drain(undo=undo)
    staying = [one for one in facts.stores.values() if one.store_id != store_id and not one.drains and not one.error]
    replicas = max((one.replicas for one in facts.coordinators), default=0)
    obstacle = ""
    if not undo and answer.regions and not replicas:
        obstacle = "the coordinators move no replicas: start them with --replicas 3"
    elif not undo and answer.regions and len(staying) < replicas:
        obstacle = f"{len(staying)} other stores cannot hold {replicas} replicas of each region: add a store"
    return {
        "store_id": store_id,
        "drains": answer.drains,
        "regions": answer.regions,
        "used_bytes": answer.used_bytes,
        "obstacle": obstacle,
    }


def retire_store(coordinators: list[str], store_id: int, tls: Tls | None = None, *, dry_run: bool = False) -> None:
    """Remove the store permanently; its id is never reused. Raises PreconditionFailed if it runs or has replicas."""

    def publish(address: str) -> None:
        with CoordinatorAdmin(address, tls=tls) as admin:
            admin.publish(StoreLeft(store_id))

    Waiter(10.0).until(lambda: _temporary_obstacle(gather(coordinators, tls=tls), store_id))
    if not dry_run:
        first_answer(coordinators, publish)


def _temporary_obstacle(facts: Facts, store_id: int) -> str:
    """Return a temporary reason why the store cannot be retired yet, or "". A lasting reason is raised."""
    found = facts.stores.get(store_id)
    if found is None:
        raise NotFound(f"no store {store_id}", hint="nokv stores")
    moves = any(coordinator.replicas for coordinator in facts.coordinators)
    for region in facts.regions:
        leader = facts.leaders.get(region.region_id)
        newest = leader.region if leader is not None and leader.region is not None else region
        peer = newest.peer_on(store_id)
        if peer is not None:
            raise PreconditionFailed(
                f"store {store_id} has peer {peer.peer_id} of region {region.region_id}",
                hint=f"nokv store {'replace' if found.error or not moves else 'drain'} {store_id}",
            )
        if region.peer_on(store_id) is not None:
            return f"the coordinators still show store {store_id} in region {region.region_id}"
    if found.state != "tombstone" and not found.error:
        raise PreconditionFailed(f"store {store_id} runs at {found.address}", hint="stop it, then run this again")
    return ""
