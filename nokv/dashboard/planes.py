"""The three planes at one moment, and the verdict on their health, as the page gets them. Pure."""

from __future__ import annotations

from nokv.dashboard.heard import Heard, Json, Process
from nokv.dashboard.regions import RegionTable
from nokv.operator.facts import CoordinatorFacts, Facts, RootFacts, roots_out_of_reach
from nokv.operator.health import LAG_ENTRIES, judge

__all__ = ["planes"]

PROBLEMS_MAX = 8


def planes(heard: Heard, regions: RegionTable, now_ms: int) -> Json:
    lags = [
        (lag.region_id, lag.store_id, lag.entries)
        for store in heard.answering("store")
        for lag in store.answer.figures.lags
    ]
    stores = [_store(store, heard, regions, lags) for store in heard.of("store")]
    return {
        "now_ms": now_ms,
        "health": _health(heard, regions, stores),
        "truth": _truth(heard),
        "control": _control(heard),
        "execution": {"members": stores, "regions": len(regions.rows), "lags": lags, "routes_ms": heard.routes_ms},
    }


def _member(process: Process) -> Json:
    return {name: getattr(process, name) for name in ("id", "name", "address", "state", "error", "answered_ms")}


def _truth(heard: Heard) -> Json:
    leader, members = heard.root_leader(), []
    for root in heard.of("meta-root"):
        members.append(_member(root))
        if (said := root.answer) is not None:
            members[-1] |= {"term": said.term, "commit": said.commit_index, "revision": said.last.revision}
            members[-1] |= {"standing": said.standing or "voter"}
    return {"members": members, "leader": leader and leader.name, "term": leader and leader.answer.term}


def _control(heard: Heard) -> Json:
    holder, members = heard.lease_holder(), []
    for coordinator in heard.of("coordinator"):
        members.append(_member(coordinator))
        if (said := coordinator.answer) is not None:
            view = said.view
            members[-1] |= {"revision": view.served.revision, "behind": view.root_lag, "view": view.degraded}
            members[-1] |= {"view_ms": coordinator.view_ms}
    leases = [one.answer.lease for one in heard.of("coordinator") if one.answer is not None and one.answer.lease.holder]
    lease = max(leases, key=lambda one: (one.era, one.lease_until_ms), default=None)
    return {
        "members": members,
        "holder": holder and holder.name,
        "lease": lease
        and {"holder": lease.holder, "era": lease.era, "until_ms": lease.lease_until_ms, "ttl_ms": lease.lease_ttl_ms},
    }


def _store(store: Process, heard: Heard, regions: RegionTable, lags: list[tuple[int, int, int]]) -> Json:
    view = heard.store_views.get(store.id)
    has_figures = store.answer is not None and store.answer.HasField("figures")
    return {
        **_member(store),
        "regions": regions.replicas[store.id],
        "leads": regions.leaders[store.id],
        "lag": max((entries for _, store_id, entries in lags if store_id == store.id), default=0),
        "disk_bytes": store.answer.figures.disk_bytes if has_figures else None,
        "heartbeat_ms": view.last_heartbeat_ms if view is not None else 0,
        "zone": view.labels.get("zone", "") if view is not None else "",
        "drains": view is not None and view.drains,
    }


def _health(heard: Heard, regions: RegionTable, stores: list[Json]) -> Json:
    """The level is loading, unreachable, down (clients miss something), weak or well."""
    processes = list(heard.processes.values())
    up = sum(one.state == "up" for one in processes)
    counts = {"up": up, "processes": len(processes)}
    if not up:
        asked = all(one.error for one in processes)
        errors = [f"{one.name}: {one.error.removeprefix(one.name + ': ')}" for one in processes if asked]
        return {"level": "unreachable" if asked else "loading", "problems": errors[:PROBLEMS_MAX], **counts}
    grave, slight = regions.problems()
    silent = [f"{store['name']} does not answer" for store in stores if store["state"] == "silent"]
    late = [f"{store['name']} is {store['lag']:,} entries behind" for store in stores if store["lag"] > LAG_ENTRIES]
    told = [f"{store.name}: {text}" for store in heard.answering("store") for text in store.answer.problems]
    problems = [*grave, *_control_problems(heard), *silent, *slight, *late, *told]
    level = "down" if grave or heard.lease_holder() is None else "weak" if problems else "well"
    return {"level": level, "problems": problems[:PROBLEMS_MAX], **counts}


def _control_problems(heard: Heard) -> list[str]:
    """Of meta-roots and coordinators, in the words of `nokv cluster status`."""
    facts, leader = Facts(0), heard.root_leader()
    for one in heard.of("meta-root"):
        root = RootFacts(one.id, one.address, one.error, one is leader)
        if one.state == "up":
            root.standing, root.reason = one.answer.standing, one.answer.reason
        facts.meta_roots.append(root)
    for one in heard.of("coordinator"):
        coordinator = CoordinatorFacts(one.address, one.error)
        if one.state == "up":
            coordinator.holder, coordinator.holder_address = one.answer.lease.holder, one.answer.lease.address
            coordinator.holds, coordinator.degraded = one.answer.lease_holder, one.answer.view.degraded
        facts.coordinators.append(coordinator)
    if roots_out_of_reach(facts) and not any(one.answer for one in heard.of("meta-root")):
        facts.meta_roots = []
    return list(judge(facts)["problems"])
