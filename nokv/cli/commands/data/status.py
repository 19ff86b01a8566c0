"""`nokv status`: a short summary of a directory or of a cluster's health."""

import time
from collections.abc import Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any, NamedTuple

import click

import nokv
from nokv.cli.options import check_option
from nokv.cli.output import counted, emit, output_option, size_text
from nokv.cli.target import Target, current_admin, current_tls_dir, database_options, load_cluster
from nokv.errors import NoKVError, Unavailable

if TYPE_CHECKING:
    from nokv.admin.maintenance.reports import RootRow, StoreRow
    from nokv.cluster.clients.coordinator import CoordinatorCalls
    from nokv.local.reports import ClusterStatus
    from nokv.pb.coordinator_pb2 import CoordinatorStatusResponse


@click.command()
@database_options
@click.option(
    "--backups",
    metavar="REPOSITORY",
    envvar="NOKV_BACKUPS",
    help="Also show the age and the problems of the backups in this repository.",
)
@check_option
@output_option
def status(target: Target, backups: str | None, check: bool, output: str) -> int:
    """Print the mode and size of a directory, or the problems of a cluster and the state of its three planes.

    `nokv cluster status` also lists every process and region. The exit code is 5 if no coordinator answers at the given
    address. Other problems change it only with --check.
    """
    found = _backups(backups)
    if target.workdir is not None:
        payload = _of_directory(target.workdir)
        if backups:
            payload |= {"healthy": not found.problems, "problems": found.problems}
        emit("status", payload | found.fields, output, lambda p: _directory_text(p) + found.text)
        return int(check and bool(found.problems))

    # The text needs only the cluster's view. The JSON formats also describe one coordinator, which takes another call.
    view = cluster_view(target)
    view["problems"] = [*view["problems"], *found.problems]
    view["warnings"] = [*view["warnings"], *found.problems]
    payload = {"healthy": view["healthy"] and not found.problems, "problems": view["problems"], "next": view["next"]}
    payload |= {"warnings": view["warnings"], "root_leader": view["root_leader"]}
    payload |= {"target": f"nokv://{','.join(target.coordinators)}", "mode": "cluster"}
    payload |= {"lease": view["lease_holder"] or "", "regions": len(view["regions"]), "stores": len(view["stores"])}
    if output != "table":
        payload |= _of_coordinator(target)
    emit("status", payload | found.fields, output, lambda _: health_text(view) + found.text)
    return int(check and not payload["healthy"])


class _Backups(NamedTuple):
    """The state of a repository: as JSON fields, as lines that follow the status, and as problems."""

    fields: dict[str, object]
    text: str
    problems: list[str]


def _backups(repository: str | None) -> _Backups:
    """Describe each source's newest backup and its follower.

    A repository that cannot be read is a problem, and does not hide the status of the database.
    """
    if not repository:
        return _Backups({}, "", [])
    from nokv.backup.catalog import freshness

    try:
        found = freshness(repository)
    except (NoKVError, OSError) as error:
        return _Backups({"backup_error": str(error)}, "\nbackup     unknown", [f"the backups cannot be read: {error}"])
    ages = {name: int(time.time() - data_ms / 1000) for name, data_ms in found.newest_ms.items()}
    followers = found.followers(time.time())
    lines = [f"\nbackup     {timedelta(seconds=max(age, 0))} old, of {name}" for name, age in ages.items()]
    problems = [] if ages else [f"{repository} holds no backup"]
    for name, follower in followers.items():
        lines.append(f"\nfollower   lag of at most {timedelta(seconds=follower['lag_s'])}, of {name}")
        if follower["why"] and name not in found.rivals:
            problems.append(f"the changes of {name} are not being backed up: {follower['why']}")
    problems += [f"a restore of {name} needs --history ID, because {why}" for name, why in found.rivals.items()]
    fields: dict[str, object] = {"backup_age_s": ages, "backup_followers": followers}
    return _Backups(fields, "".join(lines) or "\nbackup     none", problems)


def _of_directory(workdir: str) -> dict[str, Any]:
    """Return the JSON fields that describe a database directory."""
    from nokv.backup.opening import open_directory

    with open_directory(workdir, write=False) as db:
        found = {"target": workdir, "mode": db.mode, "version": nokv.__version__}
        return {**found, "families": list(db.families()), "table_bytes": db.table_bytes()}


def _directory_text(payload: dict[str, Any]) -> str:
    lines = [f"PROBLEM  {problem}" for problem in payload.get("problems", ())]
    lines += [f"{name}: {payload[name]}" for name in ("target", "mode", "version")]
    lines += [f"families: {', '.join(payload['families'])}", f"tables: {size_text(payload['table_bytes'])}"]
    return "\n".join(lines)


def cluster_view(target: Target) -> ClusterStatus:
    """Return the data that `nokv cluster status` prints."""
    if target.directory is not None:
        from nokv.local.status import cluster_status

        view = cluster_status(load_cluster(target.directory), current_tls_dir())
        # Name the directory as the user did.
        return {**view, "next": [hint.at(hint.target._replace(db=target.directory)) for hint in view["next"]]}
    from nokv.admin.maintenance import views
    from nokv.local.reports import as_status

    return as_status(current_admin(target.coordinators).run(views.cluster))


def _of_coordinator(target: Target) -> dict[str, object]:
    """Return the JSON fields that describe the first coordinator that answers."""

    async def ask(coordinator: CoordinatorCalls) -> tuple[str, CoordinatorStatusResponse]:
        return coordinator.coordinators[0], await coordinator.status_message()

    try:
        address, answer = current_admin(target.coordinators).run(lambda admin: admin.ask_coordinators(ask))
    except Unavailable:  # already listed among the problems
        return {"coordinator": None, "coordinator_id": None, "lease_holder": False, "view": None}
    view = answer.view
    return {
        "coordinator": address,
        "coordinator_id": answer.coordinator_id,
        "lease_holder": answer.lease_holder,
        "view": {"degraded": view.degraded, "root_lag": view.root_lag, "revision": view.served.revision},
    }


def health_text(view: ClusterStatus) -> str:
    """Format the problems, followed by one line for each plane.

    The planes are truth (the meta-roots), control (the coordinators) and execution (the stores).
    """
    from nokv.admin.maintenance.health import risks

    def up(members: Sequence[RootRow | StoreRow], noun: str) -> str:
        return f"{sum(member['state'] == 'up' for member in members)} of {counted(len(members), noun)} up"

    lines = [f"PROBLEM  {problem}" for problem in view["problems"]] or ["healthy"]
    lines += [f"  next   {command}" for command in view["next"]]
    lines += [f"warning  {risk}" for risk in risks(view)]
    truth = f"{up(view['meta_roots'], 'meta-root')}, {view['root_leader'] or 'none'} leads"
    are_regions_known = view["regions"] or view["lease_holder"]
    regions = counted(len(view["regions"]), "region") if are_regions_known else "the regions are not known"
    lines += [
        f"truth      {truth if view['meta_roots'] else 'unknown: the meta-roots cannot be asked from here'}",
        f"control    {view['lease_holder'] or 'no coordinator'} holds the lease",
        f"execution  {up(view['stores'], 'store')}, {regions}",
    ]
    return "\n".join(lines)
