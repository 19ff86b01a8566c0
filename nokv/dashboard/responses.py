"""What the dashboard has last heard from each process. `client.py` writes it, and `model.py` reads it. Pure.

Everything here comes from a `Reading`, which is one result of `nokv status`, except for the stores' counters. Unlike
the status, the dashboard remembers what a process has said before it fell silent.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from nokv.admin.maintenance.facts import Facts
from nokv.dashboard.regions import Row, rows_of, with_last_known
from nokv.errors import NoKVError
from nokv.local.reports import ClusterStatus

Json = dict[str, Any]
JOINING_MS = 60_000
"""A process that has just been added counts as silent only if it has not answered within this time."""


class Reading(NamedTuple):
    """The status of the cluster, and the facts from which it was judged."""

    status: ClusterStatus
    facts: Facts
    is_disrupted: bool
    """True if some requests fail now."""


@dataclass(slots=True)
class Process:
    """One server, and the outcome of the latest request for its status."""

    id: int  # 0 for a coordinator
    address: str
    name: str
    answer: Any = None
    """The latest status message. It is kept when the process stops answering."""
    answered_ms: int = 0
    error: str = ""
    """The reason why the latest request failed, or "" if it succeeded."""
    view_ms: int = 0
    """For a coordinator, the time at which its view last applied an event of the rooted log."""
    added_ms: int = 0
    """The time at which it was added to the cluster, or 0 if the dashboard has not seen that."""
    is_joining: bool = False

    @property
    def state(self) -> str:
        return "joining" if self.is_joining else "silent" if self.error else "up"

    def hear(self, address: str, answer: Any, error: str, now_ms: int) -> None:
        self.address, self.error = address, error
        if not error:
            self.answer, self.answered_ms = answer, now_ms
        self.is_joining = bool(self.added_ms) and not self.answered_ms and now_ms - self.added_ms < JOINING_MS


@dataclass(slots=True)
class Responses:
    """The latest reading, and the processes and regions in it."""

    reading: Reading | None = None
    failure: NoKVError | None = None
    """The error of the latest attempt if no process has answered it. `reading` is older then."""
    meta_roots: list[Process] = field(default_factory=list)
    coordinators: list[Process] = field(default_factory=list)
    stores: list[Process] = field(default_factory=list)
    rows: list[Row] = field(default_factory=list)
    """In key order. The list is replaced on any change, and shares its unchanged rows with the previous one."""
    routes_ms: int = 0
    """The time at which a coordinator last gave the routes, or 0."""
    counters: dict[int, Any] = field(default_factory=dict)
    """The latest counters of each store. They are kept when it stops answering."""
    root_events: list[Json] = field(default_factory=list)
    """Events of the rooted log that the model has not processed yet. The reading already shows their effects."""
    _addresses: set[str] = field(default_factory=set)  # of all processes that a reading has ever listed

    @property
    def processes(self) -> list[Process]:
        return [*self.meta_roots, *self.coordinators, *self.stores]

    def take(self, reading: Reading, family_names: Mapping[int, str], now_ms: int) -> None:
        """Replace the processes and regions with those of a new reading."""
        self.reading, self.failure = reading, None
        facts = reading.facts

        roots = {root.id: root for root in self.meta_roots}
        self.meta_roots = []
        for root in facts.meta_roots:
            process = roots.get(root.node_id) or self._new(
                root.node_id, root.address, f"meta-root-{root.node_id}", now_ms
            )
            process.hear(root.address, root.answer, root.error, now_ms)
            self.meta_roots.append(process)

        stores = {store.id: store for store in self.stores}
        self.stores = []
        for store in facts.members():
            name = f"store-{store.store_id}"
            process = stores.get(store.store_id) or self._new(store.store_id, store.address, name, now_ms)
            process.hear(store.address, store.answer, store.error, now_ms)
            self.stores.append(process)
        self.counters = {store.id: self.counters[store.id] for store in self.stores if store.id in self.counters}

        self._take_coordinators(reading, now_ms)
        rows = rows_of(reading.status.get("regions", []), facts, family_names, self.rows)
        if any(not one.error for one in facts.coordinators):
            self.rows, self.routes_ms = rows, now_ms
        else:  # The status has only the regions of the stores that answer.
            self.rows = with_last_known(rows, self.rows)

    def _new(self, number: int, address: str, name: str, now_ms: int) -> Process:
        """Return the record of a process that the previous reading has not listed."""
        is_added = self.routes_ms > 0 and address not in self._addresses
        self._addresses.add(address)
        return Process(number, address, name, added_ms=now_ms if is_added else 0)

    def _take_coordinators(self, reading: Reading, now_ms: int) -> None:
        """A coordinator has no number. It is named by its own answer, or else by its folder or its address."""
        listed = {process["address"]: process["name"] for process in reading.status.get("processes", ())}
        known = {coordinator.address: coordinator for coordinator in self.coordinators}
        self.coordinators = []
        for one in reading.facts.coordinators:
            process = known.get(one.address) or self._new(0, one.address, listed.get(one.address, one.address), now_ms)
            if not one.error:
                process.name = one.answer.coordinator_id
                if process.answer is None or one.answer.view.served != process.answer.view.served:
                    process.view_ms = now_ms
            process.hear(one.address, one.answer, one.error, now_ms)
            self.coordinators.append(process)
        self.coordinators.sort(key=lambda process: process.name)

    def fail(self, error: NoKVError) -> None:
        """Record that the status has failed, because no process that it knows of has answered."""
        self.failure = error
        for process in self.processes:
            process.error, process.is_joining = str(error), False
        self.rows = with_last_known([], self.rows)
