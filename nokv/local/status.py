"""The status of a local cluster: the state of its processes, and the health that they report.

The folder of a `LocalCluster` describes either a whole cluster on this machine or, if `outside` is set, this machine's
part of a cluster on several machines. Such a cluster is a *site* if `nokv cluster init` has prepared its folders.
"""

from __future__ import annotations

from collections.abc import Callable

from nokv.admin.core.admin import Admin
from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance.conversion import is_conversion
from nokv.admin.maintenance.facts import Facts
from nokv.admin.maintenance.health import (
    IF_LOST,
    NEW_STORE,
    RECOVER_REGIONS,
    RECOVER_ROOT,
    RECREATE_REGIONS,
    START_IT,
    disruptions,
)
from nokv.admin.maintenance.reports import Health
from nokv.admin.maintenance.views import cluster
from nokv.api.hints import Hint, Needs, Target, aimed
from nokv.errors import NotTrusted, Unavailable
from nokv.local.cluster import LocalCluster
from nokv.local.departures import departed
from nokv.local.reports import ClusterStatus
from nokv.rpc.folder import OWN_FOLDER, SiteFolder, Standing, read_members
from nokv.rpc.tls import load_tls

__all__ = ["cluster_status", "folder_status", "settled_status"]

SETTLE_S = 10.0
POLL_S = 0.1

RECOVER_MACHINE = Hint(
    "cluster recover --db FOLDER",
    needs=Needs.NOTHING,
    condition="if the missing machines never come back",
    note="on a machine that is left",
    loses_data=True,
)
RECREATE_ON_MACHINE = Hint(
    "cluster recover --db FOLDER --recreate-empty",
    needs=Needs.NOTHING,
    condition=RECREATE_REGIONS.condition,
    note=RECREATE_REGIONS.note,
    loses_data=True,
)


def cluster_status(local: LocalCluster, tls_dir: str | None = None) -> ClusterStatus:
    """Run `folder_status` for a blocking caller."""
    return connect_admin().run(folder_status, local, tls_dir)


async def folder_status(
    admin: Admin,
    local: LocalCluster,
    tls_dir: str | None = None,
    on_judged: Callable[[Facts, Health], None] | None = None,
) -> ClusterStatus:
    """Return the cluster's processes, its problems, and the commands that fix them.

    A value that no process reports is None or empty. For a cluster on several machines, `tls_dir` replaces the
    folder's certificate, and so does a certificate that `admin` has. `on_judged` is as for `views.cluster`.
    """
    tls_dir = (tls_dir if local.outside is not None else None) or local.client_tls_dir
    target = Target(str(local.directory), tls_dir or "", implies_tls_dir=tls_dir == local.client_tls_dir)
    if admin.tls is None and tls_dir:
        admin = admin.with_tls(load_tls(tls_dir))
    payload: ClusterStatus = {
        "directory": str(local.directory),
        "processes": local.describe(),
        "coordinators": [record.address for record in local.role("coordinator")],
        "tls_dir": local.client_tls_dir,
        "problems": [],
        "warnings": [],
    }

    # 1. Leave out the processes that were removed from a local cluster. There can be none while all of them run.
    is_whole = local.outside is not None or all(record.is_running for record in local.records)
    left = set[str]() if is_whole else await departed(admin, local)
    members = [record for record in local.records if record.name not in left]

    # 2. Ask the cluster for its health. A local one knows its members even if no coordinator answers.
    if local.outside is not None:
        try:
            overview = await cluster(
                admin.using(coordinators=local.coordinator_addresses), target=target, on_judged=on_judged
            )
        except Unavailable as error:
            if isinstance(error, NotTrusted) or local.outside.tls_dir != OWN_FOLDER:
                raise
            folder = SiteFolder(local.directory, local.outside.coordinators)
            raise Unavailable(str(error), hint=f"start the machines. {folder.silence_hint}") from None
        payload = {**payload, **overview, "coordinators": local.coordinator_addresses}
        if local.promotion is None:  # A directory that has joined does not know how the other machines are run.
            is_site = local.outside.tls_dir == OWN_FOLDER
            payload["next"] = aimed((_for_machines(hint, is_site=is_site) for hint in payload["next"]), target)
    elif local.role("coordinator"):
        overview = await cluster(
            admin.using(coordinators=local.coordinator_addresses),
            stores={record.id: record.address for record in members if record.role == "store"},
            meta_roots={record.id: record.address for record in members if record.role == "meta-root"},
            target=target,
            stopped={record.id for record in local.role("store") if not record.is_running},
            on_judged=on_judged,
        )
        payload = {**payload, **overview}
    if local.role("etcd"):
        from nokv.local.etcd_status import etcd_status

        payload["etcd"], problems = await admin.offload(lambda: etcd_status(local.role("etcd"), admin.tls))
        payload["problems"] += problems
        payload["healthy"] = payload.get("healthy", True) and not problems

    # 3. Starting or stopping this folder's processes comes before any advice of the cluster.
    states = {record.name: record.state for record in members}
    runs = "running" in states.values()
    advice = payload.get("next", [])
    if local.machine is not None and read_members(local.directory).standing is Standing.LEFT:
        if runs:  # The machine has left its cluster, so its processes only have to be stopped.
            advice = [Hint("cluster down", needs=Needs.FOLDER, target=target, note="this machine has left the cluster")]
    elif runs:
        starts = [Hint("cluster start {}", name, needs=Needs.FOLDER) for name in states if states[name] == "dead"]
        if starts:  # If a process cannot start any more, nothing serves until the cluster is converted without it.
            advice = [*aimed(starts, target), *filter(is_conversion, advice)]
    elif states or local.outside is None:  # A client's folder has nothing to start.
        advice = [Hint("cluster up", needs=Needs.FOLDER, target=target)]
        if local.outside is None:
            payload["problems"] = ["no process of this cluster runs"]
    payload["next"] = advice
    return payload


def _for_machines(command: Hint, *, is_site: bool) -> Hint:
    """Replace advice about single servers, if `nokv cluster up` runs the machines, or `init` has prepared them."""
    if is_site and command == NEW_STORE:
        return Hint("cluster add SITE --host NEW_HOST", needs=Needs.NOTHING, note="add a machine")
    if is_site and command.words in (RECOVER_ROOT.words, RECOVER_REGIONS.words):
        return RECOVER_MACHINE
    if is_site and command.words == RECREATE_REGIONS.words:
        return RECREATE_ON_MACHINE
    if is_site and command.condition == IF_LOST and not is_conversion(command):
        return Hint("cluster replace SITE HOST --with NEW_HOST", needs=Needs.NOTHING, condition=IF_LOST)
    if command.note == START_IT:
        where = "on the machine that does not answer; if it runs, read the logs there"
        return Hint("cluster up --db FOLDER", needs=Needs.NOTHING, note=where)
    return command


def settled_status(local: LocalCluster) -> ClusterStatus:
    """Return the status as soon as the elections after a start are over, or after SETTLE_S seconds at the latest."""

    async def settle(admin: Admin) -> ClusterStatus:
        return await admin.observe(
            lambda: folder_status(admin, local), lambda now: not disruptions(now), wait_s=SETTLE_S
        )

    return connect_admin(poll_s=POLL_S).run(settle)
