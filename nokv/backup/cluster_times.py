"""Checks that a timestamp which a user has given lies within the life of a cluster."""

from collections.abc import Sequence

from nokv.admin.core.admin import Admin
from nokv.admin.core.system import connect_admin
from nokv.cluster.timestamps import physical_ms
from nokv.errors import NoKVError, PreconditionFailed, UsageError
from nokv.rpc.tls import Tls

EARLIEST_MS = 1_577_836_800_000  # 2020: no cluster is older


def check_issued(at: int, now: int, coordinators: Sequence[str], tls: Tls | None) -> None:
    """Raise unless the cluster, whose present timestamp is `now`, can have issued the timestamp `at`."""
    hint = "nokv backup mark prints a timestamp that the cluster keeps for ten minutes"
    if at > now:
        raise UsageError(f"timestamp {at} is in the future: the cluster is at {now}", hint=hint)
    if physical_ms(at) < connect_admin(coordinators, tls).run(_founded_ms):
        raise PreconditionFailed(f"timestamp {at} is older than the cluster", hint=hint)


async def _founded_ms(admin: Admin) -> int:
    """Return the time of the meta-root's first event, or EARLIEST_MS if it has been trimmed or cannot be read."""

    async def first_event_ms(address: str) -> int:
        events = (await admin.root(address).read_message(1, 1)).events
        return max([EARLIEST_MS, *(event.time_ms for event in events if event.token.revision == 1)])

    try:
        status = await admin.ask_coordinators(lambda one: one.status_message())
        return await admin.first_answer([root.address for root in status.meta_roots], first_event_ms)
    except NoKVError:
        return EARLIEST_MS
