"""A rolling restart of a local cluster. The processes restart with the caller's release.

Etcd members and the dashboard are not restarted.
"""

from nokv.admin.core.admin import Admin
from nokv.admin.maintenance.reports import UpgradeStatus
from nokv.admin.maintenance.upgrade import prepare_restart, upgrade_status, wait_healthy
from nokv.local.departures import departed
from nokv.local.ports import Processes

ORDER = ("coordinator", "meta-root", "store")


async def rolling_restart(admin: Admin, processes: Processes) -> UpgradeStatus:
    """Restart the processes one at a time, and return their releases. An interrupt leaves them all running."""
    processes.check_may_restart()
    left = await departed(admin, processes.role("meta-root")) if processes.is_whole_cluster else set[str]()
    roots = {record.id: record.address for record in processes.role("meta-root") if record.name not in left}
    await upgrade_status(admin, roots)  # fail at once if the cluster is down
    with processes.locked():
        for name in [record.name for role in ORDER for record in processes.role(role) if record.name not in left]:
            for warning in await prepare_restart(admin, name, roots):
                admin.say(warning)
            admin.say(f"restarting {name}")
            await processes.restart(admin, name)
        await wait_healthy(admin, roots)
    return await upgrade_status(admin, roots)
