"""`nokv migrate status | report`: how far a promotion is, according to its directory and to the running cluster.

A rollout is a change of the region's replicas, whose progress is recorded in the promoted directory.
"""

import os
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import click

from nokv.cli.commands.directory.migrate import described_cluster, lines, members_text, recorded_coordinators
from nokv.cli.hints import completed
from nokv.cli.main import cli
from nokv.cli.options import combined
from nokv.cli.output import emit, note, output_option
from nokv.cli.target import (
    POSITIVE,
    coordinators_of,
    current_admin,
    current_coordinators,
    current_tls_dir,
    db_option,
    load_cluster,
    tls_option,
)
from nokv.errors import UsageError

if TYPE_CHECKING:
    from nokv.admin.promotion.live_view import ClusterView
    from nokv.admin.promotion.status import Status

status_options = combined(
    db_option("workdir", "directory", "coordinator"),
    click.option("--region", "region_id", type=POSITIVE, help="The region to query.  [default: that of the directory]"),
    click.option("--addr", metavar="HOST:PORT", help="Query the running store at this address."),
    tls_option,
    output_option,
)


@click.command()
@status_options
def status(output: str, **target: Any) -> None:
    """Show the directory's mode, its last checkpoint, any unfinished replica change and the command to run next.

    This works while the store is running, and then shows the cluster's view too. Given only an address, it shows that
    view alone.
    """
    result = _runnable_status(**target)
    directory_fields = ("workdir", "mode", "milestone") if result.workdir else ()
    text = lines(result.as_dict(), *directory_fields, "store_id", "region_id", "peer_id")
    if (rollout := result.rollout) is not None:
        text += f"\nrollout       {rollout['stage']} {rollout['current']}"
        if rollout["targets"]:
            text += f" ({rollout['completed']} of {len(rollout['targets'])} targets)"
    text += _view_text(result.cluster) + f"\nresume hint   {result.resume_hint}"
    emit("migrate-status", result.as_dict(), output, lambda _: text)


@click.command()
@status_options
def report(output: str, **target: Any) -> None:
    """Print the migration's stage, its readiness, the cluster's view and the next steps as one document."""
    from nokv.admin.promotion.status import report as make_report

    result = make_report(_runnable_status(**target))
    names = ("mode", "stage", "summary", "ready_for_init", "ready_for_serve")
    directory_fields = ("workdir",) if result.workdir else ()
    text = lines(result.as_dict(), *directory_fields, *names) + _view_text(result.cluster)
    steps = [result.resume_hint, *result.next_steps] if result.stage == "standalone-ready" else result.next_steps
    text += "".join(f"\nnext          {step}" for step in steps)
    emit("migrate-report", result.as_dict(), output, lambda _: text)


def _runnable_status(**target: Any) -> Status:
    """Return the status, with the cluster and the certificate added to the commands that it suggests."""
    result = _find_status(**target)
    if result.cluster is None:
        return result
    options = {"--db": ",".join(current_coordinators()), "--tls-dir": current_tls_dir()}
    words = [f"{name}={value}" for name, value in options.items() if value]
    return replace(result, resume_hint=completed(result.resume_hint, words, cli))


def _find_status(
    workdir: str | None, directory: str | None, coordinator: tuple[str, ...], addr: str | None, region_id: int | None
) -> Status:
    """Return the status of the target's directory if it has one, with the view of a running store if there is one."""
    from nokv.admin.promotion.checkpoint import Stage
    from nokv.admin.promotion.live_view import view_at, view_through
    from nokv.admin.promotion.status import status as directory_status
    from nokv.admin.promotion.status import status_of_cluster, with_view

    # 1. Find the other half of the target: the cluster of a directory, or the promoted directory of a cluster.
    beside = None if workdir is None else described_cluster(workdir)
    folder = directory if beside is None else str(beside.directory)
    cluster = None if folder is None else load_cluster(folder)  # This also selects its certificate.
    if workdir is None and cluster is not None:
        stores = [store.workdir for store in cluster.role("store")]
        # A cluster that records no promotion is represented by its first store. The file CURRENT shows that the
        # directory holds a database.
        workdirs = stores[:1] if cluster.promotion is None else [cluster.promotion.workdir]
        workdir = next((path for path in workdirs if os.path.exists(os.path.join(path, "CURRENT"))), None)
    coordinators = coordinators_of(coordinator) if cluster is None else cluster.coordinator_addresses
    if workdir is None:
        if addr is None and not coordinators:
            raise UsageError("no target was given", hint="name a directory or a cluster with --db")
        return current_admin(coordinators).run(status_of_cluster, addr, region_id)

    # 2. Read the directory. That is all, unless a store is known to run or the user has named one or its cluster.
    stored = directory_status(workdir)
    running = []
    if cluster is not None and stored.mode == "cluster":
        running = [record for record in cluster.records if record.is_running]
    names_cluster = directory is not None and stored.mode == "cluster"
    if addr is None and not running and not names_cluster:
        if region_id is not None:
            note("warning: --region has no effect, because no running store is known; name one with --addr")
        return stored
    try:
        admin = current_admin(coordinators)
    except (UsageError, OSError) as error:
        # The certificate is unusable. That is an error only if the user has asked for a particular store.
        if addr is not None:
            raise
        note(f"warning: the cluster was not asked: {error}")
        return stored

    # 3. Ask the directory's own store, and otherwise the coordinators.
    stage = stored.rollout["stage"] if stored.rollout else ""
    own = (record.address for record in running if record.role == "store" and record.id == stored.store_id)
    if store := addr or next(own, None):
        name = recorded_coordinators(workdir) if cluster is None else ",".join(coordinators)
        view = admin.run(view_at, store, region_id or stored.region_id or 1, stage, name)
        # If the region has moved to other stores, only they can describe it.
        if addr or view.error or view.local_hosted or stage in (Stage.REMOVAL_STARTED, Stage.REMOVAL_FINISHED):
            return with_view(stored, view)
    return with_view(stored, admin.run(view_through, region_id))


def _view_text(view: ClusterView | None) -> str:
    """Format the cluster's view of the region as further lines, each of which begins with a newline."""
    if view is None:
        return ""
    if view.error:
        return f"\ncluster       {view.error}"
    leader = f"peer {view.leader_peer} on store {view.leader_store}" if view.leader_peer else "none"
    return (
        f"\nleader        {leader}"
        f"\nlocal hosted  {view.local_hosted}"
        f"\nmembership    {view.membership_size}: {members_text(view.membership)}"
        f"\napplied       index {view.applied_index}, term {view.applied_term}"
        f"\nregions       {len(view.regions)} on this store, which leads {sum(row['leads'] for row in view.regions)}"
    )
