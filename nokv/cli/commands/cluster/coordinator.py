"""`nokv lease`, also spelled `nokv coordinator status`: the status that each coordinator reports."""

from __future__ import annotations

import click

from nokv.cli.output import emit, output_option, table
from nokv.cli.target import coordinators_of, current_tls, db_option, tls_option
from nokv.errors import UsageError
from nokv.maintenance.reports import CoordinatorStatus, Leases
from nokv.maintenance.views import leases

__all__ = ["status"]


@click.command()
@db_option("directory", "coordinator", unless=("addr",))
@click.option("--addr", multiple=True, hidden=True)  # another spelling of --coordinator
@tls_option
@output_option
def status(addr: tuple[str, ...], coordinator: tuple[str, ...], directory: str | None, output: str) -> None:
    """List the coordinators: which holds the lease, how far each lags behind the meta-root, and its read count.

    The exit code is 5 if none answers.
    """
    addresses = coordinators_of(addr + coordinator, directory)
    if not addresses:
        raise UsageError("no coordinator to ask", hint="--db HOST:PORT, or --db DIRECTORY of a local cluster")
    emit("coordinator-status", leases(addresses, current_tls()), output, _text)


def _text(payload: Leases) -> str:
    """Format the cluster's problems, followed by the table of coordinators."""
    return "\n".join([*(f"PROBLEM  {problem}" for problem in payload["problems"]), _table(payload["coordinators"])])


def _table(found: list[CoordinatorStatus]) -> str:
    rows = []
    for one in found:
        view = one.get("view", {})
        lease = one.get("lease", {})
        rows.append(
            (
                one["address"],
                one.get("coordinator_id", one.get("error", "-")),
                "holds it" if one.get("lease_holder") else lease.get("holder", "-"),
                lease.get("era", "-"),
                view.get("degraded", "-"),
                view.get("root_lag", 0) if view else "-",
                one.get("region_count", 0) if view else "-",
                one.get("store_count", 0) if view else "-",
                one.get("reads_served", 0) if view else "-",
            )
        )
    return table(["address", "coordinator", "lease", "era", "state", "lag", "regions", "stores", "reads"], rows)
