"""Builds the page's description of the three planes, and shows the verdict of the cluster's status. Pure.

The planes are *truth* (the meta-roots), *control* (the coordinators) and *execution* (the stores).
"""

from collections import Counter

from nokv.dashboard.regions import Row
from nokv.dashboard.responses import Json, Process, Responses

PROBLEMS_MAX = 8  # the page lists no more problems than this, and no more commands


class StoreTotals:
    """What each store has of the regions. It is counted only when the rows change, because they may be many."""

    def __init__(self, rows: list[Row]) -> None:
        self.rows = rows
        self.replicas = Counter(store for row in rows for store in row.route.voters + row.route.learners)
        self.leaders = Counter(row.leader for row in rows)
        self.lag = dict(sorted(lag for row in rows for lag in row.lags))  # The largest one of a store comes last.


def planes(responses: Responses, totals: StoreTotals, now_ms: int) -> Json:
    """Return the page's picture of the cluster."""
    stores = [_store(store, responses, totals) for store in responses.stores]
    return {
        "now_ms": now_ms,
        "health": _health(responses),
        "truth": _truth(responses),
        "control": _control(responses),
        "execution": {"members": stores, "regions": len(responses.rows), "routes_ms": responses.routes_ms},
    }


def _health(responses: Responses) -> Json:
    """Return the problems, the commands to run next, and a level: "unreachable", "down", "weak" or "well"."""
    up = sum(not process.error for process in responses.processes)
    counts = {"up": up, "processes": len(responses.processes)}
    if (error := responses.failure) is not None:
        return {"level": "unreachable", "problems": [str(error)], "next": [error.hint] if error.hint else [], **counts}
    assert responses.reading is not None
    status = responses.reading.status
    if not up:
        level = "unreachable"
    elif status["healthy"]:
        level = "well"
    else:
        level = "down" if responses.reading.is_disrupted else "weak"
    return {
        "level": level,
        "problems": status["problems"][:PROBLEMS_MAX],
        "next": status["next"][:PROBLEMS_MAX],
        **counts,
    }


def _member(process: Process) -> Json:
    """Return the fields that the page shows for a process of any plane."""
    member = {name: getattr(process, name) for name in ("id", "name", "address", "state", "error", "answered_ms")}
    member["is_new"] = bool(process.added_ms)
    return member | {"version": "" if process.answer is None else process.answer.release.version}


def _truth(responses: Responses) -> Json:
    """Describe the meta-roots and their leader."""
    members = []
    for root in responses.meta_roots:
        member = _member(root)
        if (status := root.answer) is not None:
            member.update(term=status.term, commit=status.commit_index, revision=status.last.revision)
            member["standing"] = status.standing
        members.append(member)
    leader = None if responses.reading is None or responses.failure else responses.reading.status["root_leader"]
    term = next((member["term"] for member in members if member["name"] == leader), None)
    return {"members": members, "leader": leader, "term": term}


def _control(responses: Responses) -> Json:
    """Describe the coordinators and their lease."""
    members, leases = [], []
    for coordinator in responses.coordinators:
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
    holder = None if responses.reading is None or responses.failure else responses.reading.status["lease_holder"]
    return {"members": members, "holder": holder, "lease": shown}


def _store(store: Process, responses: Responses, totals: StoreTotals) -> Json:
    """Describe one store. An unknown size is None."""
    assert responses.reading is not None
    facts = responses.reading.facts.stores[store.id]
    counters = responses.counters.get(store.id)
    disk = counters if counters is not None and counters.disk_size_bytes else None
    return {
        **_member(store),
        "regions": totals.replicas[store.id],
        "leads": totals.leaders[store.id],
        "lag": totals.lag.get(store.id, 0),
        "disk_bytes": None if counters is None else counters.disk_bytes,
        "disk_free_bytes": None if disk is None else disk.disk_free_bytes,
        "disk_size_bytes": None if disk is None else disk.disk_size_bytes,
        "memory_bytes": None if counters is None else counters.memory_bytes or None,
        "heartbeat_ms": facts.heard_ms,
        "zone": facts.zone,
        "drains": facts.drains,
        "still_beats": facts.sends_heartbeats,
    }
