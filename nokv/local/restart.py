"""A rolling restart of a local cluster. The processes restart with the caller's release.

Etcd members and the dashboard are not restarted.
"""

from __future__ import annotations

from collections.abc import Callable

from nokv.admin.maintenance.leader import Waiter
from nokv.admin.maintenance.reports import UpgradeStatus
from nokv.admin.maintenance.upgrade import Upgrade
from nokv.local.cluster import LocalCluster
from nokv.local.departures import departed
from nokv.local.processes import uninterrupted
from nokv.rpc.tls import load_tls

__all__ = ["rolling_restart"]

ORDER = ("coordinator", "meta-root", "store")


def rolling_restart(cluster: LocalCluster, waiter: Waiter, say: Callable[[str], None]) -> UpgradeStatus:
    """Restart the processes one at a time, and return `Upgrade.status()`. An interrupt leaves them all running."""
    cluster.check_has_processes()
    left = departed(cluster) if cluster.outside is None else set[str]()
    roots = {record.id: record.address for record in cluster.role("meta-root") if record.name not in left}
    upgrade = Upgrade(cluster.coordinator_addresses, load_tls(cluster.client_tls_dir), roots)
    upgrade.status()  # fail at once if the cluster is down
    with cluster.locked():
        for name in [record.name for role in ORDER for record in cluster.role(role) if record.name not in left]:
            for warning in upgrade.prepare(name, waiter):
                say(warning)
            say(f"restarting {name}")
            with uninterrupted():
                cluster.stop(name)
                cluster.start(name, wait=False)
            cluster.wait_ready([name])
        upgrade.wait_healthy(waiter)
    return upgrade.status()
