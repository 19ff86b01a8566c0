"""The views of a cluster that operators see, with one function for each.

The `nokv` commands print these values as tables or JSON, and the shell runs the same commands. Keys are bytes, and
"problems" lists what is wrong in sentences. The views of the meta-root are in `truth.py`.
"""

from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING, cast

from nokv.admin.core.admin import FAILOVER_S, Admin
from nokv.admin.maintenance.facts import Facts, gather
from nokv.admin.maintenance.health import judge, region_json
from nokv.admin.maintenance.messages import message_values
from nokv.admin.maintenance.reports import (
    CoordinatorStatus,
    Execution,
    Health,
    Leases,
    NamedRegionRow,
    Overview,
    RegionRow,
    Regions,
    Stores,
)
from nokv.admin.maintenance.unfinished import is_moving, move_row
from nokv.api.hints import Target
from nokv.errors import NoKVError, NotFound, Unavailable
from nokv.rpc.region_wire import region_from_pb

if TYPE_CHECKING:
    from nokv.engine.db import DB


async def cluster(
    admin: Admin,
    *,
    stores: dict[int, str] | None = None,
    meta_roots: dict[int, str] | None = None,
    target: Target | None = None,
    stopped: Collection[int] = (),
    starting: Mapping[int, str] | None = None,
    on_judged: Callable[[Facts, Health], None] | None = None,
) -> Overview:
    """Return an overview: health, leaders, meta-roots, stores and regions. Processes are named, as in "store-1".

    `stores` and `meta_roots` map ids to addresses that are queried even if no coordinator knows them. Raises
    Unavailable if no process answers and `stores` was not given. `target` names the cluster in the suggested
    commands. `stopped` has the ids of the stores whose processes are known to have ended, and `starting` the logs of
    those that run and do not listen yet. `on_judged` receives everything from which the overview is made.
    """
    target = target or Target(",".join(admin.coordinators), str(admin.tls.directory or "") if admin.tls else "")
    facts = await gather(admin, stores, meta_roots, probe=True, stopped=stopped, all_coordinators=stores is None)
    for store in facts.stores.values():
        store.starting_log = (starting or {}).get(store.store_id, "") if store.error and not store.timed_out else ""
    health = judge(facts, target)
    if on_judged is not None:
        on_judged(facts, health)
    return overview(health)


def overview(health: Health) -> Overview:
    return {
        "healthy": health["healthy"],
        "problems": health["problems"],
        "warnings": health["warnings"],
        "next": health["next"],
        "root_leader": health["root_leader"],
        "lease_holder": health["lease_holder"],
        "meta_roots": health["meta_roots"],
        "stores": health["stores"],
        "regions": [_named(region) for region in health["regions"]],
        "operations": health["operations"],
    }


def _named(region: RegionRow) -> NamedRegionRow:
    """Replace a region's leader with its process name, which is how this view names every leader."""
    leader = region["leader"]
    return cast(NamedRegionRow, {**region, "leader": f"store-{leader['store_id']}" if leader else None})


async def _facts(admin: Admin, known_stores: dict[int, str] | None) -> Facts:
    """Ask the processes that the coordinators name. If no coordinator answers, ask `known_stores`."""
    try:
        return await gather(admin, probe=True)
    except Unavailable:
        if known_stores:
            facts = await gather(admin, known_stores)
            if any(not store.error for store in facts.stores.values()):
                return facts
        raise


async def regions(admin: Admin, known_stores: dict[int, str] | None = None) -> Regions:
    """Return the range, epoch, peers and leader of every region."""
    health = judge(await _facts(admin, known_stores))
    return {
        "source": health["source"],
        "degraded": health["degraded"],
        "problems": health["problems"],
        "regions": health["regions"],
        "operations": health["operations"],
    }


def hosted_regions(db: DB) -> list[RegionRow]:
    """Return the regions that are recorded in an open store directory, without contacting a server."""
    from nokv.cluster.raftstore.meta.localmeta import LocalMeta

    try:
        db.family("local")
    except NotFound:
        return []
    return [region_json(region) for region in LocalMeta(db).regions()]


async def stores(admin: Admin, known_stores: dict[int, str] | None = None) -> Stores:
    """Return the address, state (up, silent or offline), region counts and size of every store."""
    health = judge(await _facts(admin, known_stores))
    return {"problems": health["problems"], "stores": health["stores"], "operations": health["operations"]}


async def leases(admin: Admin) -> Leases:
    """Return each coordinator's lease, view and counters. Raises an error if none answers."""
    rows: list[CoordinatorStatus] = []
    last: NoKVError | None = None
    for address in admin.coordinators:
        try:
            coordinator = admin.coordinator(address, FAILOVER_S)
            answer = await coordinator.status_message()
            row = {"address": address, "lease_holder": answer.lease_holder, **message_values(answer)}
            rows.append(cast(CoordinatorStatus, row))
        except NoKVError as error:
            last = error
            rows.append({"address": address, "error": str(error)})
    if last is not None and all("error" in status for status in rows):
        raise last
    facts = await gather(admin, probe=True)
    missed = {coordinator.address for coordinator in facts.coordinators}  # That of a replaced machine is not.
    rows = [row for row in rows if "error" not in row or row["address"] in missed]
    return {"problems": judge(facts)["problems"], "coordinators": rows}


async def execution(admin: Admin, address: str, *, region_id: int = 0, transition: str = "") -> Execution:
    """Return one store's recent admissions and refusals, topology changes, unfinished moves and restart state."""
    store = admin.store(address)
    answer = await store.execution_status(region_id, transition)
    hosted, leads = list(map(region_from_pb, answer.regions)), list(answer.leader_region_ids)
    moves = [
        move_row(
            region,
            (await store.region_status(region.region_id)).progress if region.region_id in leads else (),
            has_leader=region.region_id not in answer.leaderless_region_ids,
        )
        for region in hosted
        if is_moving(region) and region_id in (0, region.region_id)
    ]
    leaderless = [f"region {one} has no leader" for one in answer.leaderless_region_ids]
    return {
        "address": address,
        "store_id": answer.store_id,
        "mode": answer.mode,
        "problems": [*answer.problems, *leaderless, *(move["text"] for move in moves if move["stuck"])],
        "last_admission": [
            {
                "kind": each.kind,
                "outcome": each.outcome,
                "region_id": each.region_id,
                "time_ms": each.time_ms,
                "detail": each.detail,
            }
            for each in answer.last_admission
        ],
        "waiting_writes": [
            {"region_id": each.region_id, "state": each.state, "requests": each.requests}
            for each in answer.waiting_writes
        ],
        "topology": [
            {
                "transition_id": each.transition_id,
                "kind": each.kind,
                "region_id": each.region_id,
                "outcome": each.outcome,
                "publish": each.publish,
                "publish_attempts": each.publish_attempts,
                "detail": each.detail,
                "time_ms": each.time_ms,
            }
            for each in answer.topology
        ],
        "moves": moves,
        "restart": {
            "state": answer.restart.state,
            "region_count": answer.restart.region_count,
            "raft_group_count": answer.restart.raft_group_count,
            "missing_raft_pointers": list(answer.restart.missing_raft_pointers),
            "pending_root_events": answer.restart.pending_root_events,
        },
        "regions": [
            region_json(region, region.peer_on(answer.store_id) if region.region_id in leads else None)
            for region in hosted
        ],
        "leader_region_ids": leads,
    }
