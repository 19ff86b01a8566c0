"""What the processes of a cluster have said last. `client.py` writes it and `board.py` reads it. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, NamedTuple

__all__ = ["Heard", "Json", "Process", "Route"]

Json = dict[str, Any]


@dataclass(slots=True)
class Process:
    role: str  # meta-root, coordinator, store
    id: int  # 0 for a coordinator
    address: str
    name: str
    answer: Any = None
    """Its newest status message. It stays when the process falls silent."""
    answered_ms: int = 0
    error: str = ""
    """Why the newest question got no answer."""
    leads: frozenset[int] = frozenset()
    """The regions that a store says it leads."""
    view_ms: int = 0
    """When the view of a coordinator last took in an event of the rooted log."""

    @property
    def state(self) -> str:
        return "silent" if self.error else "unknown" if self.answer is None else "up"


class Route(NamedTuple):
    """A region as a coordinator knows it. Its keys are text already, and replicas are named by their stores."""

    id: int
    start: str
    end: str
    voters: tuple[int, ...]
    learners: tuple[int, ...]
    used_bytes: int
    operations_per_s: int


@dataclass(slots=True)
class Heard:
    processes: dict[tuple[str, int | str], Process] = field(default_factory=dict)
    """By role and id. A coordinator has its address in place of an id."""
    routes: list[Route] = field(default_factory=list)
    """In the order of their keys. A change replaces the list."""
    routes_ms: int = 0
    store_views: dict[int, Any] = field(default_factory=dict)
    """What heartbeats have told a coordinator about each store."""
    root_events: list[Json] = field(default_factory=list)
    """Events of the rooted log that the board has not taken yet."""

    def of(self, role: str) -> list[Process]:
        return sorted((one for one in self.processes.values() if one.role == role), key=lambda one: (one.id, one.name))

    def answering(self, role: str) -> list[Process]:
        return [one for one in self.of(role) if one.state == "up"]

    def root_leader(self) -> Process | None:
        """The meta-root that says so itself. Of two, the one with the later term is right."""
        claiming = [one for one in self.answering("meta-root") if one.answer.leader_id == one.id]
        return max(claiming, key=lambda one: one.answer.term, default=None)

    def lease_holder(self) -> Process | None:
        claiming = [one for one in self.answering("coordinator") if one.answer.lease_holder]
        return max(claiming, key=lambda one: one.answer.lease.era, default=None)
