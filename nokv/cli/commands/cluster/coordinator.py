"""`nokv lease`, also spelled `nokv coordinator status`: the status that each coordinator reports."""

import click

from nokv.admin.maintenance.reports import CoordinatorStatus, Leases
from nokv.admin.maintenance.views import leases
from nokv.cli.output import emit, output_option, table
from nokv.cli.target import coordinators_of, current_admin, db_option, tls_option
from nokv.errors import UsageError


@click.command()
@db_option("directory", "coordinator")
@tls_option
@output_option
def status(coordinator: tuple[str, ...], directory: str | None, output: str) -> None:
    """List the coordinators: which holds the lease, how far each lags behind the meta-root, and its read count.

    The exit code is 5 if none answers.
    """
    addresses = coordinators_of(coordinator, directory)
    if not addresses:
        raise UsageError("no coordinator to ask", hint="--db HOST:PORT, or --db DIRECTORY of a local cluster")
    emit("coordinator-status", current_admin(addresses).run(leases), output, _text)


def _text(payload: Leases) -> str:
    """Format the cluster's problems, followed by the table of coordinators."""
    problems = [f"PROBLEM  {problem}" for problem in payload["problems"]]
    columns = ["address", "coordinator", "lease", "era", "state", "lag", "regions", "stores", "reads"]
    return "\n".join([*problems, table(columns, map(_cells, payload["coordinators"]))])


def _cells(row: CoordinatorStatus) -> list[object]:
    """Return the cells of one coordinator. Protobuf leaves out a count of 0, and a silent one has no view at all."""
    view, lease = row.get("view", {}), row.get("lease", {})
    name = row.get("coordinator_id", row.get("error", "-"))
    holder = "holds it" if row.get("lease_holder") else lease.get("holder", "-")
    lag, reads = view.get("root_lag", 0), row.get("reads_served", 0)
    counts = [lag, row.get("region_count", 0), row.get("store_count", 0), reads]
    cells: list[object] = [row["address"], name, holder, lease.get("era", "-"), view.get("degraded", "-")]
    return cells + [count if view else "-" for count in counts]
