"""The table of regions: a coordinator's routes, combined with the leadership that the stores report. Pure.

A store *claims* a region when its status says that it leads it.
"""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from nokv.dashboard.responses import Json, Responses, Route

__all__ = ["RegionTable", "Row", "changes", "counted"]

UNCLAIMED_MS = 500
"""Time for which a region may appear leaderless before that is reported, unless its leader's store is silent.

The stores are polled at different times, so a region that changes its leader or splits briefly appears to have none.
"""


class Row(NamedTuple):
    route: Route
    leader: int  # a store, or 0
    health: str
    """One of well, single (one replica beside empty stores), unseen (a voter runs, but cannot be reached from here),
    weak (a voter is silent), leaderless and lost (no majority)."""


class RegionTable:
    """The current rows. `rows` is replaced on any change, and shares its unchanged rows with the previous list."""

    def __init__(self) -> None:
        self.rows: list[Row] = []
        self.health: Counter[str] = Counter()  # the number of regions by `Row.health`
        self.replicas: Counter[int] = Counter()  # by store
        self.leaders: Counter[int] = Counter()  # by store
        self.spare: list[int] = []  # empty stores that could take a replica
        self.by_voters: dict[int, list[int]] = {}  # a number of voters -> the regions that have that many
        self._inputs: object = None  # everything from which `rows` was computed
        self._unclaimed: dict[int, int] = {}  # region -> time since which no store has claimed it
        self._doubts = False  # True while a region is within UNCLAIMED_MS, so that time alone may change its row

    def update(self, responses: Responses, now_ms: int) -> None:
        """Recompute the rows. This iterates over the regions only if a route, a leader or a store's state changed."""
        # 1. Collect the inputs, and stop if they are those of the last time.
        stores = responses.answering("store")
        draining = {number for number, view in responses.store_views.items() if view.drains}
        wants_one = any(coordinator.answer.replicas == 1 for coordinator in responses.answering("coordinator"))
        unseen = {store.id for store in responses.of("store") if responses.sends_heartbeats(store)}
        inputs = (responses.routes, {store.id: store.leads for store in stores}, draining, wants_one, unseen)
        if inputs == self._inputs and not self._doubts:
            return
        self._inputs = inputs
        up = {store.id for store in stores}
        before = {row.route.id: row for row in self.rows}

        # 2. Find the leaders. During a leader change two stores may claim a region. The later response is right.
        by_age = sorted(stores, key=lambda store: store.answered_ms)
        leaders = {number: store.id for store in by_age for number in store.leads}

        # 3. A region that is unclaimed for only a moment keeps its previous leader, or is left out if it is new.
        unclaimed = (route.id for route in responses.routes if route.id not in leaders)
        self._unclaimed = {number: self._unclaimed.get(number, now_ms) for number in unclaimed}
        doubtful = {number for number, since in self._unclaimed.items() if 0 <= now_ms - since < UNCLAIMED_MS}
        self._doubts = bool(doubtful)
        leaders |= {number: before[number].leader for number in doubtful & before.keys() if before[number].leader in up}
        unconfirmed = doubtful - before.keys() if before else set()

        # 4. Build the rows and their totals. An unchanged row stays the same object, which `changes` relies on.
        self.replicas = Counter(store for route in responses.routes for store in route.voters + route.learners)
        self.spare = [] if wants_one else sorted(up - self.replicas.keys() - draining)
        routes = (route for route in responses.routes if route.id not in unconfirmed)
        rows = (_row(route, leaders.get(route.id, 0), up, unseen, has_spare=bool(self.spare)) for route in routes)
        self.rows = [before[row.route.id] if before.get(row.route.id) == row else row for row in rows]
        self.health = Counter(row.health for row in self.rows)
        self.leaders = Counter(row.leader for row in self.rows)
        self.by_voters = {}
        for route in responses.routes:
            self.by_voters.setdefault(len(route.voters), []).append(route.id)

    def problems(self) -> tuple[list[str], list[str]]:
        """Return the problems that stop writes, and those that only reduce redundancy."""
        grave = {"lost": "no majority in {}", "leaderless": "no leader in {}"}
        slight = {"weak": "a replica is missing in {}", "unseen": "a replica cannot be reached from here in {}"}
        return self._describe(grave), self._describe(slight)

    def _describe(self, texts: dict[str, str]) -> list[str]:
        return [text.format(counted(self.health[name])) for name, text in texts.items() if self.health[name]]


def _row(route: Route, leader: int, up: set[int], unseen: set[int], *, has_spare: bool) -> Row:
    """Judge one region. `up` are the stores that answer, and `unseen` those that only send heartbeats."""
    hidden = len(unseen.intersection(route.voters))  # these voters run, and one of them may lead
    running = len(up.intersection(route.voters)) + hidden
    # Only a leader reports the load, so the coordinator still has the last one of a region that serves nothing.
    if 2 * running <= len(route.voters):
        return Row(route._replace(operations_per_s=0), leader=0, health="lost")
    if not leader and not hidden:
        return Row(route._replace(operations_per_s=0), leader=0, health="leaderless")
    if running < len(route.voters):
        return Row(route, leader, "weak")
    if hidden:
        return Row(route, leader, "unseen")
    return Row(route, leader, "single" if len(route.voters) == 1 and has_spare else "well")


def changes(before: list[Row] | None, now: list[Row]) -> Json:
    """Return the rows that differ from `before`, and the order of all rows if that has changed."""
    if before is now:
        return {}
    known = {row.route.id: row for row in before or ()}
    update: Json = {"rows": [row for row in now if known.get(row.route.id) is not row]}
    order = [row.route.id for row in now]
    if before is None or order != list(known):
        update["order"] = order
    return update


def counted(regions: int) -> str:
    return "1 region" if regions == 1 else f"{regions:,} regions"
