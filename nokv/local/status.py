"""The status of a local cluster: the state of its processes, and the health that they report.

The folder of a `LocalCluster` describes either a whole cluster on this machine or, if `outside` is set, this machine's
part of a cluster on several machines. Such a cluster is a *site* if `nokv cluster init` has prepared its folders.
"""

from collections.abc import Callable
from contextlib import suppress

from nokv.admin.core.admin import Admin
from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance.conversion import is_conversion
from nokv.admin.maintenance.facts import Facts, NoMetaRoot
from nokv.admin.maintenance.health import IF_RETIRED, disruptions
from nokv.admin.maintenance.reports import Health
from nokv.admin.maintenance.views import cluster
from nokv.api.hints import Hint, Needs, Target, aimed
from nokv.cluster.coordinator.placement import host_of
from nokv.errors import NoKVError, NotTrusted, Unavailable
from nokv.local.advice import RESTORE_SITE, SiteNames, for_machines, for_site, recover_on
from nokv.local.cluster import DASHBOARD, START_ORDER, LocalCluster, ProcessRecord
from nokv.local.departures import departed
from nokv.local.readiness import connect_error
from nokv.local.reports import ClusterStatus
from nokv.local.site import load_site
from nokv.rpc.folder import OWN_FOLDER, SITE_FILE, SiteFolder, Standing, read_members
from nokv.rpc.tls import load_tls

SETTLE_S = 10.0
POLL_S = 0.1
LISTEN_S = 1.0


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
    left = set[str]() if is_whole else await departed(admin, local.role("meta-root"))
    members = [record for record in local.records if record.name not in left]

    # 2. Ask the cluster for its health. A local one knows its members even if no coordinator answers.
    starting = await admin.offload(lambda: _starting_stores(local))
    answering: list[str] = []  # the addresses of the coordinators

    def note_coordinators(facts: Facts, health: Health) -> None:
        answering.extend(coordinator.address for coordinator in facts.coordinators if not coordinator.error)
        if on_judged is not None:
            on_judged(facts, health)

    if local.outside is not None:
        try:
            overview = await cluster(
                admin.using(coordinators=local.coordinator_addresses),
                target=target,
                starting=starting,
                on_judged=note_coordinators,
            )
        except Unavailable as error:
            if isinstance(error, NotTrusted) or local.outside.tls_dir != OWN_FOLDER:
                raise
            folder = SiteFolder(local.directory, local.outside.coordinators)
            hint = f"start the machines. {folder.silence_hint}. After a loss: {RESTORE_SITE}"
            if isinstance(error, NoMetaRoot):  # A machine is left, and may have the data.
                hosts = [host_of(error.coordinator)] if error.coordinator else []
                hint = f"start the other machines. After a loss: {recover_on(hosts, _site_names(local))}"
            raise Unavailable(str(error), hint=hint) from None
        payload = {**payload, **overview, "coordinators": local.coordinator_addresses}
        if local.promotion is None:  # A directory that has joined does not know how the other machines are run.
            if local.outside.tls_dir == OWN_FOLDER:
                payload["next"] = aimed(for_site(payload["next"], overview, _site_names(local), answering), target)
            else:
                payload["next"] = aimed(for_machines(payload["next"]), target)
    elif local.role("coordinator"):
        overview = await cluster(
            admin.using(coordinators=local.coordinator_addresses),
            stores={record.id: record.address for record in members if record.role == "store"},
            meta_roots={record.id: record.address for record in members if record.role == "meta-root"},
            target=target,
            stopped={record.id for record in local.role("store") if not record.is_running},
            starting=starting,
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
    runs = any(record.role != DASHBOARD and states[record.name] == "running" for record in members)
    start_all = Hint("cluster up --detach", needs=Needs.FOLDER, target=target)
    advice = payload.get("next", [])
    if local.machine is not None and read_members(local.directory).standing is Standing.LEFT:
        if runs:  # The machine has left its cluster, so its processes only have to be stopped.
            advice = [Hint("cluster down", needs=Needs.FOLDER, target=target, note="this machine has left the cluster")]
    elif runs:
        down = [record for record in members if states[record.name] != "running" and _is_missed(record, payload)]
        down.sort(key=lambda record: (*START_ORDER, DASHBOARD).index(record.role))
        starts = aimed((Hint("cluster start {}", record.name, needs=Needs.FOLDER) for record in down), target)
        if _must_start_together(members, down):
            starts = [start_all]
        if starts:  # If a process cannot start any more, nothing serves until the cluster is converted without it.
            advice = [*starts, *filter(is_conversion, advice), *aimed(_retirement(local), target)]
    elif states or local.outside is None:  # A client's folder has nothing to start.
        advice = [start_all]
        if local.outside is None:
            exception = ", except for its dashboard" if "running" in states.values() else ""
            payload["problems"] = [f"no process of this cluster runs{exception}"]
    payload["next"] = advice
    return payload


def _site_names(local: LocalCluster) -> SiteNames:
    """Return the names of the site and its machines, as far as this folder of it knows them."""
    hosts = {number: host_of(address) for number, address in read_members(local.directory).meta_roots.items()}
    site = local.directory.parent
    is_inside = (site / SITE_FILE).is_file()
    if is_inside:
        with suppress(NoKVError, OSError):  # The commands that need the site say what is wrong with it.
            hosts |= {node.machine.number: node.machine.host for node in load_site(site).active}
    paths = {}
    if local.machine is not None and local.records:
        hosts[local.machine.number] = local.machine.host
        paths[local.machine.number] = str(local.directory)
    return SiteNames(str(site) if is_inside else "", hosts, paths)


def _must_start_together(members: list[ProcessRecord], down: list[ProcessRecord]) -> bool:
    """Return True if the first start would wait in vain, because its Raft group needs a further member to elect one."""
    for role in ("meta-root", "etcd"):
        size, missing = (sum(record.role == role for record in records) for records in (members, down))
        if missing and 2 * (size - missing + 1) <= size:
            return True
    return False


def _starting_stores(local: LocalCluster) -> dict[int, str]:
    """Return the logs of the folder's stores whose processes run and do not listen yet, by their ids."""
    running = [record for record in local.role("store") if record.is_running]
    return {record.id: record.log for record in running if connect_error(record.address, LISTEN_S)}


def _retirement(local: LocalCluster) -> list[Hint]:
    """Return the command that removes the coordinators which were stopped on purpose, if another one runs."""
    states = [record.state for record in local.role("coordinator")]
    if local.outside is not None or not {"running", "stopped"}.issubset(states):
        return []
    staying = len(states) - states.count("stopped")
    return [Hint("cluster up --coordinators {} --detach", staying, needs=Needs.FOLDER, condition=IF_RETIRED)]


def _is_missed(record: ProcessRecord, status: ClusterStatus) -> bool:
    """Return True if a process that does not run has died, or if the cluster has a problem while it is stopped."""
    return record.state == "dead" or (bool(status["problems"]) and record.role != DASHBOARD)


def settled_status(local: LocalCluster) -> ClusterStatus:
    """Return the status as soon as the elections after a start are over, or after SETTLE_S seconds at the latest."""

    async def settle(admin: Admin) -> ClusterStatus:
        return await admin.observe(
            lambda: folder_status(admin, local), lambda now: not disruptions(now), wait_s=SETTLE_S
        )

    return connect_admin(poll_s=POLL_S).run(settle)
