"""The table of regions: those of the cluster's status, in the form that the page shows. Pure."""

from bisect import bisect_left
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from nokv.admin.maintenance.facts import Facts
from nokv.admin.maintenance.reports import NamedRegionRow
from nokv.cluster.keytext import format_raw_key


class Route(NamedTuple):
    """A region. Its bounds are given as text and as raw keys, and its replicas as store ids."""

    id: int
    start: str
    end: str
    voters: tuple[int, ...]
    learners: tuple[int, ...]
    used_bytes: int
    operations_per_s: int
    start_hex: str
    end_hex: str


class Row(NamedTuple):
    route: Route
    leader: int  # a store, or 0
    health: str
    """One of well, single (one replica), unseen (a voter runs, but cannot be reached from here), weak (a voter is
    missing), leaderless, lost (no majority) and unknown (no process that knows it answers)."""
    lags: tuple[tuple[int, int], ...]
    """Each store whose replica is behind the leader, and the number of entries that it lacks."""


def rows_of(
    regions: Iterable[NamedRegionRow], facts: Facts, family_names: Mapping[int, str], before: list[Row]
) -> list[Row]:
    """Return the rows in key order. An unchanged row, and an unchanged list, is the same object as in `before`."""
    unseen = {store.store_id for store in facts.members() if store.sends_heartbeats}
    known = {row.route.id: row for row in before}
    found = (_row(region, unseen, family_names) for region in sorted(regions, key=lambda one: one["start_key"]))
    rows = [known[row.route.id] if known.get(row.route.id) == row else row for row in found]
    return before if rows == before else rows


def with_last_known(rows: list[Row], before: list[Row]) -> list[Row]:
    """Add the rows of `before` whose keys `rows` do not cover, marked as unknown. An unchanged list is `before`."""
    starts = [row.route.start_hex for row in rows]  # Hexadecimal keys sort as their bytes do.
    ids = {row.route.id for row in rows}

    def is_covered(route: Route) -> bool:
        beginning_below = bisect_left(starts, route.end_hex) if route.end_hex else len(rows)
        if not beginning_below:
            return False
        end = rows[beginning_below - 1].route.end_hex
        return not end or end > route.start_hex

    kept = (row for row in before if row.route.id not in ids and not is_covered(row.route))
    unknown = [row if row.health == "unknown" else row._replace(leader=0, health="unknown") for row in kept]
    merged = sorted([*rows, *unknown], key=lambda row: row.route.start_hex)
    return before if merged == before else merged


def _row(region: NamedRegionRow, unseen: set[int], family_names: Mapping[int, str]) -> Row:
    bounds, peers = (region["start_key"], region["end_key"]), region["peers"]
    start, end = (format_raw_key(key, family_names) if key else "" for key in bounds)
    voters = tuple(peer["store_id"] for peer in peers if peer["role"] != "learner")
    learners = tuple(peer["store_id"] for peer in peers if peer["role"] == "learner")
    load = region["reads_per_s"] + region["writes_per_s"]
    route = Route(region["id"], start, end, voters, learners, region["used_bytes"], load, *map(bytes.hex, bounds))
    leader = next((peer["store_id"] for peer in peers if peer["peer_id"] == region["leader_peer"]), 0)
    lags = tuple((peer["store_id"], entries) for peer in peers if (entries := peer["behind"]))
    return Row(route, leader, _label(region, voters, unseen), lags)


def _label(region: NamedRegionRow, voters: tuple[int, ...], unseen: set[int]) -> str:
    """Return the word for what the status says about a region."""
    if not region["majority"]:
        return "lost"
    if not region["leader"] and unseen.isdisjoint(voters):
        return "leaderless"
    if not all(peer["there"] for peer in region["peers"] if peer["voter"]):
        return "weak"
    if not unseen.isdisjoint(voters):
        return "unseen"
    return "single" if len(voters) == 1 else "well"


def changes(before: list[Row] | None, now: list[Row]) -> dict[str, Any]:
    """Return the rows that differ from `before`, and the order of all rows if that has changed."""
    if before is now:
        return {}
    known = {row.route.id: row for row in before or ()}
    update: dict[str, Any] = {"rows": [row for row in now if known.get(row.route.id) is not row]}
    order = [row.route.id for row in now]
    if before is None or order != list(known):
        update["order"] = order
    return update


def counted(regions: int) -> str:
    return "1 region" if regions == 1 else f"{regions:,} regions"
