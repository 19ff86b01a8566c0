"""A rolling restart of a local cluster. The processes restart with the caller's release.

Etcd members and the dashboard are not restarted.
"""

from __future__ import annotations

import sys

from nokv.admin.core.admin import Admin
from nokv.admin.maintenance.reports import UpgradeStatus
from nokv.admin.maintenance.upgrade import prepare_restart, upgrade_status, wait_healthy
from nokv.api.hints import Hint, Needs
from nokv.errors import PreconditionFailed
from nokv.local.cluster import LocalCluster
from nokv.local.departures import departed
from nokv.local.host import await_ready
from nokv.local.processes import uninterrupted

__all__ = ["rolling_restart"]

ORDER = ("coordinator", "meta-root", "store")


async def rolling_restart(admin: Admin, cluster: LocalCluster) -> UpgradeStatus:
    """Restart the processes one at a time, and return their releases. An interrupt leaves them all running."""
    cluster.check_has_processes()
    cluster.check_may_start()
    if (supervisor := cluster.supervision.supervisor()) is not None and supervisor.prefix != sys.prefix:
        hint = Hint("cluster install --db {}", cluster.directory, needs=Needs.NOTHING, note="or restart its supervisor")
        raise PreconditionFailed(f"the servers of this machine would start from {supervisor.prefix} again", hint=hint)
    left = await departed(admin, cluster) if cluster.outside is None else set[str]()
    roots = {record.id: record.address for record in cluster.role("meta-root") if record.name not in left}
    await upgrade_status(admin, roots)  # fail at once if the cluster is down
    with cluster.locked():
        for name in [record.name for role in ORDER for record in cluster.role(role) if record.name not in left]:
            for warning in await prepare_restart(admin, name, roots):
                admin.say(warning)
            admin.say(f"restarting {name}")
            with uninterrupted():
                cluster.stop(name)
                cluster.start(name, wait=False)
            await await_ready(admin, cluster, [name])
        await wait_healthy(admin, roots)
    return await upgrade_status(admin, roots)
