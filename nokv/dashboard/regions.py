"""The regions on the page: a coordinator's routes, with the leaders that the stores name themselves. Pure."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from nokv.dashboard.heard import Heard, Json, Route

__all__ = ["RegionTable", "Row", "changes", "counted"]

UNCLAIMED_MS = 500
"""Stores are asked at different moments, so a region that is handed over or split seems to have no leader for a while.
That is no trouble before this time has passed, unless the store of its leader is silent."""


class Row(NamedTuple):
    route: Route
    leader: int  # a store, or 0
    health: str  # well, weak (a voter is silent), leaderless, lost (no majority)


class RegionTable:
    """`rows` is replaced when a row changes, and rows that stay the same are shared with the list before."""

    def __init__(self) -> None:
        self.rows: list[Row] = []
        self.health: Counter[str] = Counter()
        self.replicas: Counter[int] = Counter()
        self.leaders: Counter[int] = Counter()
        self._inputs: object = None
        self._unclaimed: dict[int, int] = {}  # region -> since when no store says that it leads
        self._doubts = False

    def update(self, heard: Heard, now_ms: int) -> None:
        """Walks over the regions only if a route, a leader or the state of a store has changed."""
        stores = heard.answering("store")
        inputs = (heard.routes, {store.id: store.leads for store in stores})
        if inputs == self._inputs and not self._doubts:
            return
        self._inputs = inputs
        up, before = {store.id for store in stores}, {row.route.id: row for row in self.rows}
        # Two stores claim a region for a moment while it changes hands. The later answer is right.
        leaders = {number: s.id for s in sorted(stores, key=lambda s: s.answered_ms) for number in s.leads}
        self._unclaimed = {r.id: self._unclaimed.get(r.id, now_ms) for r in heard.routes if r.id not in leaders}
        doubtful = {number for number, since in self._unclaimed.items() if 0 <= now_ms - since < UNCLAIMED_MS}
        self._doubts = bool(doubtful)
        leaders |= {number: before[number].leader for number in doubtful & before.keys() if before[number].leader in up}
        unborn = doubtful - before.keys() if before else set()
        rows = (_row(route, leaders.get(route.id, 0), up) for route in heard.routes if route.id not in unborn)
        self.rows = [before[row.route.id] if before.get(row.route.id) == row else row for row in rows]
        self.health = Counter(row.health for row in self.rows)
        self.leaders = Counter(row.leader for row in self.rows)
        self.replicas = Counter(store for route in heard.routes for store in route.voters + route.learners)

    def problems(self) -> tuple[list[str], list[str]]:
        """What stops writes, and what only weakens regions."""
        texts = {"lost": "no majority in {}", "leaderless": "no leader in {}", "weak": "a replica is missing in {}"}
        found = {name: text.format(counted(self.health[name])) for name, text in texts.items() if self.health[name]}
        weak = [found.pop("weak")] if "weak" in found else []
        return list(found.values()), weak


def _row(route: Route, leader: int, up: set[int]) -> Row:
    there = len(up.intersection(route.voters))
    if 2 * there <= len(route.voters):
        return Row(route, 0, "lost")
    return Row(route, leader, "leaderless" if not leader else "weak" if there < len(route.voters) else "well")


def changes(before: list[Row] | None, now: list[Row]) -> Json:
    """What a page that has `before` needs: the rows that differ, and the order of all if that is another."""
    if before is now:
        return {}
    known = {row.route.id: row for row in before or ()}
    found: Json = {"rows": [row for row in now if known.get(row.route.id) is not row]}
    order = [row.route.id for row in now]
    if before is None or order != list(known):
        found["order"] = order
    return found


def counted(regions: int) -> str:
    return "1 region" if regions == 1 else f"{regions:,} regions"
