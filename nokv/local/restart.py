"""A rolling restart of a local cluster. Its processes come back with the release of the caller. Members of etcd
and the dashboard are left as they are."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from nokv.local.cluster import LocalCluster
from nokv.local.processes import uninterrupted
from nokv.operator.leader import Waiter
from nokv.operator.upgrade import Upgrade
from nokv.rpc.tls import load_tls

__all__ = ["rolling_restart"]

ORDER = ("coordinator", "meta-root", "store")


def rolling_restart(cluster: LocalCluster, waiter: Waiter, say: Callable[[str], None]) -> dict[str, Any]:
    """Returns `Upgrade.status`. An interrupt leaves every process running."""
    roots = {record.id: record.address for record in cluster.role("meta-root")}
    upgrade = Upgrade(cluster.coordinator_addresses, load_tls(cluster.client_tls_dir), roots)
    upgrade.status()  # a cluster that is down is reported at once
    with cluster.locked():
        for name in [record.name for role in ORDER for record in cluster.role(role)]:
            for line in (*upgrade.prepare(name, waiter), f"restarting {name}"):
                say(line)
            with uninterrupted():
                cluster.stop(name)
                cluster.start(name, wait=False)
            cluster.wait_ready([name])
        upgrade.wait_healthy(waiter)
    return upgrade.status()
