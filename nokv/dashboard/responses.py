"""The latest response of each process of a cluster. `client.py` writes them and `model.py` reads them. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from nokv.admin.maintenance.facts import HEARTBEAT_DUE_MS, CoordinatorFacts, coordinator_facts
from nokv.admin.maintenance.probes import Probes

__all__ = ["Json", "Process", "Responses", "Route"]

Json = dict[str, Any]


@dataclass(slots=True)
class Process:
    """One server, and the outcome of the latest request for its status."""

    role: str  # meta-root, coordinator, store
    id: int  # 0 for a coordinator
    address: str
    name: str
    answer: Any = None
    """The latest status message. It is kept when the process stops answering."""
    answered_ms: int = 0
    error: str = ""
    """The reason why the latest request failed, or "" if it succeeded."""
    timed_out: bool = False
    """True if `error` is only a timeout."""
    leads: frozenset[int] = frozenset()
    """The regions that a store says it leads."""
    view_ms: int = 0
    """For a coordinator, the time at which its view last applied an event of the rooted log."""

    @property
    def state(self) -> str:
        """The state: "unknown" until the first request has ended, and then "up" or "silent"."""
        if self.error:
            return "silent"
        return "unknown" if self.answer is None else "up"


class Route(NamedTuple):
    """A region from a coordinator's view. Its keys are formatted as text, and its replicas are given as store ids."""

    id: int
    start: str
    end: str
    voters: tuple[int, ...]
    learners: tuple[int, ...]
    used_bytes: int
    operations_per_s: int


@dataclass(slots=True)
class Responses:
    """Everything that the dashboard has last heard from the cluster."""

    processes: dict[tuple[str, int | str], Process] = field(default_factory=dict)
    """Keyed by role and id. A coordinator has no id, so its address is used."""
    routes: list[Route] = field(default_factory=list)
    """In key order. The list is replaced, never modified."""
    routes_ms: int = 0
    """The time at which a coordinator last gave the routes, or 0."""
    coverage: list[str] = field(default_factory=list)
    """The places where the routes do not cover every key exactly once."""
    store_views: dict[int, Any] = field(default_factory=dict)
    """The coordinator's view of each store, from its heartbeats."""
    root_events: list[Json] = field(default_factory=list)
    """Events of the rooted log that the model has not processed yet."""
    stopped: frozenset[str] = frozenset()
    """For a local cluster, the names of the processes that are not running."""
    probes: Probes = field(default_factory=Probes)
    """The failures of the latest attempt to take a timestamp and to read."""

    def of(self, role: str) -> list[Process]:
        """Return the processes with this role, ordered by id and name."""
        members = (process for process in self.processes.values() if process.role == role)
        return sorted(members, key=lambda process: (process.id, process.name))

    def answering(self, role: str) -> list[Process]:
        """Return the processes with this role whose latest request has succeeded."""
        return [process for process in self.of(role) if process.state == "up"]

    def sends_heartbeats(self, store: Process) -> bool:
        """Return True if a store does not answer, but has sent a recent heartbeat well after its last answer."""
        view = self.store_views.get(store.id)
        if not store.error or view is None or not view.HasField("silent_ms"):
            return False
        silent_ms: int = view.silent_ms
        heartbeat_ms = self.routes_ms - silent_ms  # the view was fetched together with the routes
        return silent_ms < HEARTBEAT_DUE_MS and heartbeat_ms - store.answered_ms > HEARTBEAT_DUE_MS

    def coordinator_facts(self) -> list[CoordinatorFacts]:
        """Return the coordinators in the form that `nokv cluster status` judges."""
        return [
            coordinator_facts(process.address, process.answer)
            if process.state == "up"
            else CoordinatorFacts(process.address, process.error)
            for process in self.of("coordinator")
        ]

    def root_leader(self) -> Process | None:
        """Return the meta-root that claims to lead. If two do, the one with the higher term is right."""
        claiming = [process for process in self.answering("meta-root") if process.answer.leader_id == process.id]
        return max(claiming, key=lambda process: process.answer.term, default=None)

    def lease_holder(self) -> Process | None:
        """Return the coordinator that claims the lease. If two do, the one with the later era is right."""
        claiming = [process for process in self.answering("coordinator") if process.answer.lease_holder]
        return max(claiming, key=lambda process: process.answer.lease.era, default=None)
