"""Checks that a timestamp which a user has given lies within the life of a cluster."""

from __future__ import annotations

from collections.abc import Sequence

from nokv.cluster.clients.blocking import RootAdmin, ask_coordinators, first_answer
from nokv.cluster.timestamps import physical_ms
from nokv.errors import NoKVError, PreconditionFailed, UsageError
from nokv.rpc.tls import Tls

__all__ = ["check_issued"]

EARLIEST_MS = 1_577_836_800_000  # 2020: no cluster is older


def check_issued(at: int, now: int, coordinators: Sequence[str], tls: Tls | None) -> None:
    """Raise unless the cluster, whose present timestamp is `now`, can have issued the timestamp `at`."""
    hint = "nokv backup mark prints a timestamp that the cluster keeps for ten minutes"
    if at > now:
        raise UsageError(f"timestamp {at} is in the future: the cluster is at {now}", hint=hint)
    if physical_ms(at) < _founded_ms(coordinators, tls):
        raise PreconditionFailed(f"timestamp {at} is older than the cluster", hint=hint)


def _founded_ms(coordinators: Sequence[str], tls: Tls | None) -> int:
    """Return the time of the meta-root's first event, or EARLIEST_MS if it has been trimmed or cannot be read."""

    def first_event_ms(address: str) -> int:
        with RootAdmin(address, tls=tls) as root:
            events = root.read(1, 1).events
        return max([EARLIEST_MS, *(event.time_ms for event in events if event.token.revision == 1)])

    try:
        status = ask_coordinators(coordinators, lambda one: one.status(), tls)
        return first_answer([root.address for root in status.meta_roots], first_event_ms)
    except NoKVError:
        return EARLIEST_MS
