"""`nokv regions`: list the regions of a cluster, or those in one store's directory."""

from typing import TYPE_CHECKING

import click

from nokv.cli.output import bound, emit, note, output_option, require_complete, table
from nokv.cli.selection import locate
from nokv.cli.target import Target, current_admin, current_processes, target_options
from nokv.cluster.keyspace import intersection, own_ranges
from nokv.errors import RetryError, Unavailable

if TYPE_CHECKING:
    from nokv.admin.maintenance.reports import PeerRow, RegionRow, Regions


@click.command()
@target_options
@output_option
def regions(target: Target, output: str) -> None:
    """List the regions with their key ranges, load, leaders and replicas.

    Given the directory of a store, list the regions recorded there, without a server. `nokv region show` prints the
    peer ids of a region. On a cluster, --family lists only the regions that cover that family.
    """
    missing = []
    if target.workdir is not None:
        from nokv.admin.maintenance.views import hosted_regions
        from nokv.backup.opening import open_directory

        with open_directory(target.workdir, write=False) as db:
            payload: Regions = {"source": "store-local", "workdir": target.workdir, "regions": hosted_regions(db)}
            if db.mode == "cluster":
                note("warning  this list may be out of date, because it is as of the last flush; use --db CLUSTER")
    else:
        from nokv.admin.maintenance import views

        payload = current_admin(target.coordinators).run(views.regions, current_processes("store"))
        if target.family is not None:
            try:
                payload["regions"] = _covering(target, payload["regions"])
            except (Unavailable, RetryError) as error:
                missing.append(f"all regions are listed, because the families cannot be read: {error}")
    emit("regions", payload, output, _text)
    require_complete(missing)


def _covering(target: Target, rows: list[RegionRow]) -> list[RegionRow]:
    """Return the regions of the target's family."""
    space, _ = locate(target, "", timeout_s=2.0)
    low, high = space.bounds(b"", b"")  # the raw keys of the whole family
    spans = own_ranges(low, high)
    return [row for row in rows if any(intersection(row["start_key"], row["end_key"], *span) for span in spans)]


def _text(payload: Regions) -> str:
    """Format the cluster's problems, followed by the table of regions."""
    problems = "".join(f"PROBLEM  {problem}\n" for problem in payload.get("problems", []))
    text = problems + ("\n" if problems else "") + regions_text(payload["regions"])
    if "operations" not in payload:
        return text
    from nokv.cli.commands.cluster.stores import operations_text

    return text + operations_text(payload["operations"])


def peer_text(peer: PeerRow) -> str:
    """Name a replica by its store, and say if it does not vote or does not answer."""
    remarks = []
    if not peer["voter"]:
        remarks.append("learner")
    if not peer.get("there", True):
        remarks.append("not there")
    return f"store-{peer['store_id']}" + (f" ({', '.join(remarks)})" if remarks else "")


def regions_text(rows: list[RegionRow]) -> str:
    """Format a table of regions. If any start key is not an automatic boundary, a column says why it is kept."""
    if not rows:
        return "no regions"
    columns = ["region", "start", "end", "epoch", "state", "reads/s", "writes/s", "leader", "replicas"]
    shows_boundaries = any(row["boundary"] != "automatic" for row in rows)
    if shows_boundaries:
        columns.append("start kept for")
    lines = []
    for row in rows:
        epoch = f"{row['epoch']['conf_version']}.{row['epoch']['version']}"
        leader = f"store-{row['leader']['store_id']}" if row["leader"] else "-"
        cells = [row["id"], bound(row["start_key"]), bound(row["end_key"]), epoch, row["state"]]
        cells += [_rate(row.get("reads_per_s")), _rate(row.get("writes_per_s"))]
        cells += [leader, ", ".join(map(peer_text, row["peers"]))]
        if shows_boundaries:
            cells.append("-" if row["boundary"] == "automatic" else row["boundary"])
        lines.append(cells)
    return table(columns, lines)


def _rate(per_s: int | None) -> str:
    """Format a rate, or "-" for a row from a store's directory, which records no rates."""
    return "-" if per_s is None else f"{per_s:,}"
