"""The progress bar of a migration: the mode of the promoted directory, and the replicas that are being added.

A migration *promotes* an embedded directory to the first store of a cluster, and then adds replicas on other stores.
A new replica is first "waiting", then "copying" as a learner, and at last it "votes".
"""

from nokv.admin.promotion.status import status
from nokv.dashboard.regions import Route, Row
from nokv.dashboard.responses import Json
from nokv.errors import NoKVError

LINGER_MS = 30_000
"""Time for which a finished migration stays on the page."""
REPLICAS_SHOWN_MAX = 6


class Migration:
    """Follows a migration. `workdir` is the local directory that is being promoted, or None."""

    def __init__(self, workdir: str | None) -> None:
        self._workdir = workdir
        self._rows: list[Row] = []  # those of the previous call
        self._copying: set[tuple[int, int]] = set()  # (region, store) of each learner
        self._voting: dict[tuple[int, int], int] = {}  # (region, store) -> the time at which it got its vote
        self._running_ms = -LINGER_MS  # the last time at which a migration was seen running

    def progress(self, rows: list[Row], now_ms: int) -> Json | None:
        """Return the data for the progress bar, or None if there is nothing to show."""
        if rows is not self._rows:  # the list is replaced when a row changes
            self._follow([row.route for row in rows], now_ms)
            self._rows = rows
        self._voting = {key: since for key, since in self._voting.items() if now_ms - since < LINGER_MS}
        promotion, waiting = self._promotion()
        # A later state replaces an earlier one, because the cluster knows better than the directory's checkpoint.
        states = dict.fromkeys(waiting, "waiting") | dict.fromkeys(self._voting, "votes")
        states |= dict.fromkeys(self._copying, "copying")

        # The directory has a hint for as long as its promotion is unfinished or cannot be read.
        running = bool(self._copying or promotion.get("hint"))
        if running:
            self._running_ms = now_ms
        if not states and now_ms - self._running_ms >= LINGER_MS:
            return None

        unfinished_first = sorted(states, key=lambda replica: states[replica] == "votes")
        shown = sorted(unfinished_first[:REPLICAS_SHOWN_MAX])
        replicas = [{"region": region, "store": store, "state": states[region, store]} for region, store in shown]
        return {**promotion, "running": running, "replicas": replicas, "more": len(states) - len(shown)}

    def _follow(self, routes: list[Route], now_ms: int) -> None:
        """Record the learners, and the voters that known regions have gained since the previous routes."""
        before = {row.route.id: row.route.voters for row in self._rows}
        for route in routes:
            known = before.get(route.id, route.voters)  # the voters of a new region do not count as gained
            self._voting.update(((route.id, store), now_ms) for store in route.voters if store not in known)
        self._copying = {(route.id, store) for route in routes for store in route.learners}

    def _promotion(self) -> tuple[Json, list[tuple[int, int]]]:
        """Return the directory's mode and hint, and the replicas that its `nokv migrate expand` has yet to add."""
        if self._workdir is None:
            return {}, []
        try:
            directory = status(self._workdir)
        except (NoKVError, OSError) as error:
            return {"hint": str(error)}, []

        # The rollout is the checkpoint of `nokv migrate expand`: its targets, and how many of them are completed.
        rollout = directory.rollout
        if rollout is None or not rollout["pending"]:
            return {"mode": directory.mode, "hint": "" if directory.mode == "cluster" else directory.resume_hint}, []
        # A target is STORE:PEER@ADDRESS.
        remaining = rollout["targets"][rollout["completed"] :]
        stores = [int(store) for store, _, _ in (target.partition(":") for target in remaining)]
        hint = "If the command is interrupted, run it again: it continues where it stopped."
        return {"mode": directory.mode, "hint": hint}, [(rollout["region_id"], store) for store in stores]
