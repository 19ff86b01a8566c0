"""`nokv region show | split | merge | move | replicate | check`: inspect and change regions."""

from typing import TYPE_CHECKING

import click

from nokv.cli.commands.cluster.stores import progress_wait_option, replicas_option, run_repair
from nokv.cli.main import LazyGroup
from nokv.cli.notation import notation_options
from nokv.cli.options import wait_option
from nokv.cli.output import bound, counted, emit, output_option, raw_key_text, size_text
from nokv.cli.progress import ProgressLine
from nokv.cli.selection import locate
from nokv.cli.target import POSITIVE, Target, cluster_options, current_admin
from nokv.errors import NotFound, UsageError

if TYPE_CHECKING:
    from nokv.admin.maintenance.reports import Check, RegionRow

COMMANDS = {
    "list": (".cluster.routes:regions", "Alias of `nokv regions`."),
    "show": (".cluster.region:show", "Show a region's range, size, load and replicas."),
    "split": (".cluster.region:split", "Split a region in two."),
    "merge": (".cluster.region:merge", "Merge two adjacent regions."),
    "move": (".cluster.region:move", "Move a region's replicas to other stores."),
    "replicate": (".cluster.region:replicate", "Add the replicas that regions lack."),
    "check": (".cluster.region:check", "Verify that all replicas hold the same data."),
    "locks": (".cluster.locks:locks", "List the keys that transactions have locked."),
    "recover": (".cluster.region_recover:recover", "Revive a region that has lost its majority."),
}

family_option = click.option("--family", metavar="NAME", help="The column family of --key.")
routes_wait_option = click.option(
    "--wait",
    "wait_s",
    type=click.FloatRange(0),
    default=30.0,
    help="Seconds to wait until the coordinator has the new routes; 0 does not wait.",
)


@click.group("region", cls=LazyGroup, lazy=COMMANDS, hidden=("list",))
def region() -> None:
    """Inspect and change individual regions. `nokv regions` lists them all."""


@click.command()
@cluster_options
@click.option("--key", metavar="KEY", help="The first key of the new region.  [default: the middle, by size]")
@click.option(
    "--region",
    "region_id",
    type=POSITIVE,
    help="The region to split.  [default: the one that contains --key, or else the largest]",
)
@routes_wait_option
@family_option
@notation_options
@output_option
def split(
    coordinators: list[str], key: str | None, family: str | None, region_id: int | None, wait_s: float, output: str
) -> None:
    """Split a region in two, while clients keep working.

    The region keeps the keys below --key, and a new region on the same stores gets the rest. No data is moved.
    The boundary stays until `nokv region merge` removes it.
    With --family, and with neither --key nor --region, the new region begins where that family begins.
    """
    from nokv.admin.maintenance.split import split_region

    # An empty `split_key` means the middle of the region.
    if key is not None:
        split_key = _raw_key(coordinators, family, key)
        if not split_key:
            raise UsageError("--key is empty: no region begins before it")
    elif region_id is None:
        split_key = _raw_key(coordinators, family, "")  # the beginning of the family, or empty without one
    else:
        split_key = b""
    payload = current_admin(coordinators, wait_s=wait_s).run(split_region, split_key, region_id or 0)
    text = f"{_range_text(payload['region'])}\n{_range_text(payload['child'])}"
    emit("region-split", payload, output, lambda _: text)


def _raw_key(coordinators: list[str], family: str | None, text: str) -> bytes:
    """Return the raw key for `--key`. Without a family it is a raw key already, such as a bound in JSON."""
    space, key = locate(Target(None, coordinators, family), text)
    return key if family is None else space.wrap(key)


def _range_text(row: RegionRow) -> str:
    return f"region {row['id']}  [{bound(row['start_key'])}, {bound(row['end_key'])})"


@click.command()
@click.argument("region_id", metavar="[REGION]", type=POSITIVE, required=False)
@click.argument("neighbour_id", metavar="[NEIGHBOUR]", type=POSITIVE, required=False)
@cluster_options
@click.option(
    "--key",
    metavar="KEY",
    help="Merge the two regions that meet at this key, instead of naming them. The lower one keeps its id.",
)
@routes_wait_option
@family_option
@notation_options
@output_option
def merge(
    coordinators: list[str],
    region_id: int | None,
    neighbour_id: int | None,
    key: str | None,
    family: str | None,
    wait_s: float,
    output: str,
) -> None:
    """Merge two adjacent regions, while clients keep working.

    REGION keeps its id and takes over the range of NEIGHBOUR, which may be on either side. If NEIGHBOUR is on other
    stores, it is first moved to those of REGION. All stores of REGION must be up.
    """
    from nokv.admin.maintenance.merge import merge_regions, regions_at

    if key is not None and region_id is None:
        region_id, neighbour_id = current_admin(coordinators).run(regions_at, _raw_key(coordinators, family, key))
    elif key is not None or region_id is None or neighbour_id is None:
        raise UsageError("name two regions, or the key at which they meet", hint="nokv region merge 1 302")
    payload = current_admin(coordinators, wait_s=wait_s).run(merge_regions, region_id, neighbour_id)
    emit("region-merge", payload, output, lambda result: _range_text(result["region"]))


@click.command()
@click.argument("region_id", metavar="REGION", type=POSITIVE)
@click.argument("store_ids", metavar="STORE...", type=POSITIVE, nargs=-1, required=True)
@cluster_options
@wait_option(300.0, "Seconds to wait for the move while no data arrives.")
@output_option
def move(coordinators: list[str], region_id: int, store_ids: tuple[int, ...], wait_s: float, output: str) -> None:
    """Move REGION so that it has exactly one replica on each STORE, while clients keep working.

    The old replicas are removed once all new ones have the data. After an interrupt, the coordinator finishes the
    move. To take it back, name the old stores.
    Coordinators that run with --replicas may move the region again later to balance the stores.
    """
    from nokv.admin.maintenance.health import region_json
    from nokv.admin.maintenance.move import move_region

    with ProgressLine() as line:
        moved = current_admin(coordinators, wait_s=wait_s, show=line.update).run(move_region, region_id, set(store_ids))
    text = f"region {region_id} lives on stores {', '.join(map(str, sorted(set(store_ids))))}"
    emit("region-move", {"region": region_json(moved)}, output, lambda _: text)


@click.command()
@cluster_options
@replicas_option
@progress_wait_option
@output_option
def replicate(coordinators: list[str], replicas: int | None, wait_s: float, output: str) -> None:
    """Give every region that has too few replicas new ones on the running stores, while clients keep working.

    Without --replicas, each region gets at least three. After an interrupt, the same command resumes.
    """
    from nokv.admin.maintenance.repair import Goal

    goal = Goal(replicas=replicas or 0)
    repaired = run_repair(coordinators, goal, wait_s)
    text = f"every region has at least {counted(repaired['replicas'], 'replica')}"
    emit("region-replicate", repaired, output, lambda _: text)


@click.command()
@click.argument("region_id", metavar="[REGION]", type=POSITIVE, required=False)
@cluster_options
@output_option
def check(coordinators: list[str], region_id: int | None, output: str) -> None:
    """Verify that all replicas of REGION, or of every region, hold the same data.

    Each replica computes a digest at the same position of the region's log, while clients keep working. The exit code
    is 1 if a replica differs or could not be compared.
    """
    from nokv.admin.maintenance.check import check_regions

    with ProgressLine() as line:
        payload = current_admin(coordinators, show=line.update).run(check_regions, region_id or 0)
    emit("region-check", payload, output, _check_text)
    if not payload["ok"]:
        click.get_current_context().exit(1)


def _check_text(payload: Check) -> str:
    lines = []
    for row in payload["regions"]:
        replicas = row["replicas"]
        if row["state"] == "equal":
            lines.append(f"region {row['id']}  {len(replicas)} equal replicas, {replicas[0]['keys']:,} keys")
            continue
        stores = ", ".join(map(str, row["differs"]))
        lines.append(f"region {row['id']}  " + (f"differs on store {stores}" if stores else row["state"]))
        for replica in replicas:
            outcome = replica["error"]
            if not outcome:
                outcome = f"{replica['digest']}, {replica['keys']:,} keys, entry {replica['applied_index']}"
            lines.append(f"  store {replica['store_id']}  {outcome}")
    return "\n".join(lines)


@click.command()
@click.argument("region_id", type=POSITIVE)
@cluster_options
@output_option
def show(coordinators: list[str], region_id: int, output: str) -> None:
    """Show a region's key range, size, load, leader and replicas, with their peer ids."""
    from nokv.admin.maintenance import views

    found = [row for row in current_admin(coordinators).run(views.regions)["regions"] if row["id"] == region_id]
    if not found:
        raise NotFound(f"the cluster has no region {region_id}", hint="nokv regions")
    emit("region", found[0], output, _show_text)


def _show_text(row: RegionRow) -> str:
    epoch, leader = row["epoch"], row["leader"]
    start, end = (raw_key_text(key) if key else "-" for key in (row["start_key"], row["end_key"]))  # never shortened
    lines = [
        f"region  {row['id']}, {row['state']}",
        f"range   [{start}, {end})",
        f"size    about {size_text(row['used_bytes'])}, {row['keys']:,} keys",
        f"load    about {row['reads_per_s']:,} reads and {row['writes_per_s']:,} writes a second",
        f"epoch   {epoch['conf_version']}.{epoch['version']}",
        f"leader  {'peer {peer_id} on store {store_id}'.format(**leader) if leader else 'none'}",
    ]
    for peer in row["peers"]:
        behind = f", {peer['behind']:,} entries behind" if peer["behind"] else ""
        state = "" if peer["there"] else ", not there"
        lines.append(f"peer    {peer['peer_id']} on store {peer['store_id']}, {peer['role']}{behind}{state}")
    return "\n".join(lines)
