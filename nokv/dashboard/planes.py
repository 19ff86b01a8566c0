"""Builds the page's description of the three planes, and its assessment of the cluster's health. Pure.

The planes are *truth* (the meta-roots), *control* (the coordinators) and *execution* (the stores).
"""

from __future__ import annotations

from nokv.admin.maintenance.facts import Facts, RootFacts, StoreFacts, roots_out_of_reach, store_facts
from nokv.admin.maintenance.health import LAG_ENTRIES, Finding, Severity, cluster_findings, next_commands
from nokv.api.hints import Hint, Needs, Target, aimed
from nokv.cluster.coordinator.disks import Disk
from nokv.dashboard.regions import RegionTable
from nokv.dashboard.responses import Json, Process, Responses

__all__ = ["planes"]

PROBLEMS_MAX = 8  # the page lists no more problems than this, and no more commands


def planes(responses: Responses, regions: RegionTable, now_ms: int, target: Target) -> Json:
    """Return the page's picture of the cluster. `target` names it in suggested commands."""
    # Each leader reports how far the replicas of its regions are behind: (region, the replica's store, entries).
    lags = [
        (lag.region_id, lag.store_id, lag.entries)
        for store in responses.answering("store")
        for lag in store.answer.figures.lags
    ]
    facts = _facts(responses, regions, now_ms)
    stores = [_store(store, facts.stores[store.id], responses, regions, lags) for store in responses.of("store")]
    return {
        "now_ms": now_ms,
        "health": _health(responses, regions, stores, facts, target),
        "truth": _truth(responses),
        "control": _control(responses),
        "execution": {"members": stores, "regions": len(regions.rows), "lags": lags, "routes_ms": responses.routes_ms},
    }


def _member(process: Process) -> Json:
    """Return the fields that the page shows for a process of any plane."""
    member = {name: getattr(process, name) for name in ("id", "name", "address", "state", "error", "answered_ms")}
    return member | {"version": "" if process.answer is None else process.answer.release.version}


def _truth(responses: Responses) -> Json:
    """Describe the meta-roots and their leader."""
    members = []
    for root in responses.of("meta-root"):
        member = _member(root)
        if (status := root.answer) is not None:
            member.update(term=status.term, commit=status.commit_index, revision=status.last.revision)
            member["standing"] = status.standing
        members.append(member)
    leader = responses.root_leader()
    return {"members": members, "leader": leader and leader.name, "term": leader and leader.answer.term}


def _control(responses: Responses) -> Json:
    """Describe the coordinators and their lease."""
    members, leases = [], []
    for coordinator in responses.of("coordinator"):
        member = _member(coordinator)
        if (status := coordinator.answer) is not None:
            member.update(revision=status.view.served.revision, behind=status.view.root_lag, view=status.view.degraded)
            member["view_ms"] = coordinator.view_ms
            if status.lease.holder:
                leases.append(status.lease)
        members.append(member)

    # The newest lease that any coordinator knows is shown, even if its holder no longer answers.
    shown = None
    if leases:
        lease = max(leases, key=lambda known: (known.era, known.lease_until_ms))
        shown = {"holder": lease.holder, "era": lease.era}
        shown.update(until_ms=lease.lease_until_ms, ttl_ms=lease.lease_ttl_ms)
    holder = responses.lease_holder()
    return {"members": members, "holder": holder and holder.name, "lease": shown}


def _store(
    store: Process, facts: StoreFacts, responses: Responses, regions: RegionTable, lags: list[tuple[int, int, int]]
) -> Json:
    """Describe one store, from its own answer and from the coordinator's view of it. An unknown size is None."""
    view = responses.store_views.get(store.id)
    counters = store.answer.figures if store.answer is not None and store.answer.HasField("figures") else None
    has_disk = counters is not None and counters.disk_size_bytes > 0
    return {
        **_member(store),
        "regions": regions.replicas[store.id],
        "leads": regions.leaders[store.id],
        "lag": max((entries for _, store_id, entries in lags if store_id == store.id), default=0),
        "disk_bytes": None if counters is None else counters.disk_bytes,
        "disk_free_bytes": counters.disk_free_bytes if counters is not None and has_disk else None,
        "disk_size_bytes": counters.disk_size_bytes if counters is not None and has_disk else None,
        "memory_bytes": None if counters is None else counters.memory_bytes or None,
        "heartbeat_ms": view.last_heartbeat_ms if view is not None else 0,
        "zone": view.labels.get("zone", "") if view is not None else "",
        "drains": facts.drains,
        "still_beats": facts.sends_heartbeats,
    }


def _health(responses: Responses, regions: RegionTable, stores: list[Json], facts: Facts, target: Target) -> Json:
    """Return the level, the problems and the commands to run next.

    The level is "loading", "unreachable", "down" (some client requests fail), "weak" or "well".
    """
    processes = list(responses.processes.values())
    up = sum(process.state == "up" for process in processes)
    counts = {"up": up, "processes": len(processes)}

    # 1. If no process answers, the cluster is unreachable once a request to each has failed.
    if not up:
        if not all(process.error for process in processes):
            return {"level": "loading", "problems": [], "next": [], **counts}
        errors = [f"{process.name}: {process.error.removeprefix(process.name + ': ')}" for process in processes]
        remedy = Hint("cluster up", needs=Needs.FOLDER) if responses.stopped else Hint("cluster status")
        return {"level": "unreachable", "problems": errors[:PROBLEMS_MAX], "next": [remedy.at(target)], **counts}

    # 2. Collect the findings, the gravest first. That one decides the level.
    details = [Hint("cluster status")]
    grave, slight = regions.problems()
    slight += [f"{store['name']} is {store['lag']:,} entries behind" for store in stores if store["lag"] > LAG_ENTRIES]
    findings = [Finding(Severity.STOPS, text, details) for text in grave]
    findings += cluster_findings(facts, regions.by_voters)
    findings += [Finding(Severity.WEAKENS, text, details) for text in slight]
    findings.sort(key=lambda finding: finding.severity)
    level = "well"
    if findings:
        level = "down" if findings[0].severity is Severity.STOPS else "weak"

    # 3. Starting a stopped process of a local cluster comes before any other advice.
    silent = sorted(process.name for process in processes if process.error)
    starts = [Hint("cluster start {}", name, needs=Needs.FOLDER) for name in silent if name in responses.stopped]
    problems = [finding.text for finding in findings]
    commands = aimed(starts, target) or next_commands(findings, target)
    return {"level": level, "problems": problems[:PROBLEMS_MAX], "next": commands[:PROBLEMS_MAX], **counts}


def _facts(responses: Responses, regions: RegionTable, now_ms: int) -> Facts:
    """Return the facts that `nokv cluster status` would collect, except for those about single regions."""
    facts = Facts(now_ms, probes=responses.probes, coverage=responses.coverage)

    leader = responses.root_leader()
    for process in responses.of("meta-root"):
        root = RootFacts(process.id, process.address, process.error)
        if process.state == "up":
            root.update(process.answer)
        root.leads = process is leader  # The responses have different ages, so two may claim to lead.
        facts.meta_roots.append(root)

    facts.coordinators = responses.coordinator_facts()

    # A store's facts begin with the coordinator's view, and its own answer adds to them.
    facts.stores = {number: store_facts(view) for number, view in responses.store_views.items()}
    for process in responses.of("store"):
        store = facts.stores.setdefault(process.id, StoreFacts(process.id, process.address))
        store.error, store.replica_count = process.error, regions.replicas[process.id]
        store.sends_heartbeats, store.timed_out = responses.sends_heartbeats(process), process.timed_out
        if process.state == "up":
            store.update(process.answer)
            figures = process.answer.figures
            store.disk = Disk(figures.disk_free_bytes, figures.disk_size_bytes, store.used_bytes)

    # Meta-roots that have never answered may be on another network, which is no problem of the cluster.
    if roots_out_of_reach(facts) and not any(process.answer for process in responses.of("meta-root")):
        facts.meta_roots = []
    return facts
