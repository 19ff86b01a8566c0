"""`nokv region show | split | merge | move | replicate | check | recover`: inspect and change regions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

import nokv
from nokv.cli.commands.cluster.stores import progress_wait_option, replicas_option, run_repair
from nokv.cli.confirm import ask_name
from nokv.cli.main import LazyGroup
from nokv.cli.notation import typed_option
from nokv.cli.output import bound, counted, emit, note, output_option
from nokv.cli.paths import complete_connections
from nokv.cli.progress import ProgressLine
from nokv.cli.selection import locate
from nokv.cli.target import (
    POSITIVE,
    Target,
    cluster_options,
    coordinators_of,
    current_tls,
    db_option,
    tls_option,
)
from nokv.errors import NotFound, PreconditionFailed, UsageError
from nokv.region import Region

if TYPE_CHECKING:
    from nokv.operator.reports import Check, RegionRow
    from nokv.raftstore.offline.recover import RegionLeft

__all__ = ["check", "merge", "move", "recover", "region", "replicate", "show", "split"]

COMMANDS = {
    "list": (".cluster.routes:regions", "Alias of `nokv regions`."),
    "show": (".cluster.region:show", "Show a region's range, size, load and replicas."),
    "split": (".cluster.region:split", "Split a region in two."),
    "merge": (".cluster.region:merge", "Merge two adjacent regions."),
    "move": (".cluster.region:move", "Move a region's replicas to other stores."),
    "replicate": (".cluster.region:replicate", "Add the replicas that regions lack."),
    "check": (".cluster.region:check", "Verify that all replicas hold the same data."),
    "locks": (".cluster.locks:locks", "List the keys that transactions have locked."),
    "recover": (".cluster.region:recover", "Revive a region that has lost its majority."),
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
@typed_option
@output_option
def split(
    coordinators: list[str], key: str | None, family: str | None, region_id: int | None, wait_s: float, output: str
) -> None:
    """Split a region in two, while clients keep working.

    The region keeps the keys below --key, and a new region on the same stores gets the rest. No data is moved.
    The boundary stays until `nokv region merge` removes it.
    With --family, and with neither --key nor --region, the new region begins where that family begins.
    """
    from nokv.operator.leader import Waiter
    from nokv.operator.split import split_region

    at = _raw_key(coordinators, family, key or "") if key is not None or region_id is None else b""
    if key is not None and not at:
        raise UsageError("--key is empty: no region begins before it")
    payload = split_region(coordinators, at, region_id or 0, Waiter(wait_s), current_tls())
    emit("region-split", payload, output, lambda p: "\n".join(map(_range_text, (p["region"], p["child"]))))


def _raw_key(coordinators: list[str], family: str | None, text: str) -> bytes:
    """Return the raw key for `--key`. Without a family it is a raw key already, such as a bound in JSON."""
    space, key = locate(Target(None, coordinators, family), text)
    return key if family is None else space.wrap(key)


def _range_text(one: RegionRow) -> str:
    return f"region {one['id']}  [{bound(one['start_key'])}, {bound(one['end_key'])})"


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
@typed_option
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
    from nokv.operator.leader import Waiter
    from nokv.operator.merge import merge_regions, regions_at

    if key is not None and region_id is None:
        region_id, neighbour_id = regions_at(coordinators, _raw_key(coordinators, family, key), current_tls())
    elif key is not None or region_id is None or neighbour_id is None:
        raise UsageError("name two regions, or the key at which they meet", hint="nokv region merge 1 302")
    payload = merge_regions(coordinators, region_id, neighbour_id, Waiter(wait_s), current_tls())
    emit("region-merge", payload, output, lambda p: _range_text(p["region"]))


@click.command()
@click.argument("region_id", metavar="REGION", type=POSITIVE)
@click.argument("store_ids", metavar="STORE...", type=POSITIVE, nargs=-1, required=True)
@cluster_options
@click.option(
    "--wait",
    "wait_s",
    type=click.FloatRange(0),
    default=300.0,
    show_default=True,
    help="Seconds to wait for the move while no data arrives.",
)
@output_option
def move(coordinators: list[str], region_id: int, store_ids: tuple[int, ...], wait_s: float, output: str) -> None:
    """Move REGION so that it has exactly one replica on each STORE, while clients keep working.

    The old replicas are removed once all new ones have the data. After an interrupt, the coordinator finishes the
    move. To take it back, name the old stores.
    Coordinators that run with --replicas may move the region again later to balance the stores.
    """
    from nokv.operator.health import region_json
    from nokv.operator.leader import Waiter
    from nokv.operator.move import move_region

    with ProgressLine() as line:
        moved = move_region(coordinators, region_id, set(store_ids), Waiter(wait_s), current_tls(), line.update)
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
    from nokv.operator.repair import Goal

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
    from nokv.operator.check import check_regions

    with ProgressLine() as line:
        payload = check_regions(coordinators, region_id or 0, current_tls(), line.update)
    emit("region-check", payload, output, _check_text)
    if not payload["ok"]:
        click.get_current_context().exit(1)


def _check_text(payload: Check) -> str:
    lines = []
    for one in payload["regions"]:
        replicas = one["replicas"]
        if one["state"] == "equal":
            lines.append(f"region {one['id']}  {len(replicas)} equal replicas, {replicas[0]['keys']:,} keys")
            continue
        stores = ", ".join(map(str, one["differs"]))
        lines.append(f"region {one['id']}  " + (f"differs on store {stores}" if stores else one["state"]))
        for replica in replicas:
            found = (
                replica["error"] or f"{replica['digest']}, {replica['keys']:,} keys, entry {replica['applied_index']}"
            )
            lines.append(f"  store {replica['store_id']}  {found}")
    return "\n".join(lines)


@click.command()
@click.argument("region_id", type=POSITIVE)
@cluster_options
@output_option
def show(coordinators: list[str], region_id: int, output: str) -> None:
    """Show a region's key range, size, load, leader and replicas, with their peer ids."""
    from nokv.operator import views

    found = [one for one in views.regions(coordinators, current_tls())["regions"] if one["id"] == region_id]
    if not found:
        raise NotFound(f"the cluster has no region {region_id}", hint="nokv regions")
    emit("region", found[0], output, _show_text)


def _show_text(one: RegionRow) -> str:
    epoch, leader = one["epoch"], one["leader"]
    lines = [
        f"region  {one['id']}, {one['state']}",
        f"range   [{bound(one['start_key'])}, {bound(one['end_key'])})",
        f"size    about {one['used_bytes'] / 1e6:,.1f} MB, {one['keys']:,} keys",
        f"load    about {one['reads_per_s']:,} reads and {one['writes_per_s']:,} writes a second",
        f"epoch   {epoch['conf_version']}.{epoch['version']}",
        f"leader  {'peer {peer_id} on store {store_id}'.format(**leader) if leader else 'none'}",
    ]
    for peer in one["peers"]:
        behind = f", {peer['behind']:,} entries behind" if peer["behind"] else ""
        state = "" if peer["there"] else ", not there"
        lines.append(f"peer    {peer['peer_id']} on store {peer['store_id']}, {peer['role']}{behind}{state}")
    return "\n".join(lines)


@click.command()
@db_option("workdir", required=True, env=False, note="It belongs to the stopped store that has the replica.")
@click.option(
    "--region",
    "region_ids",
    multiple=True,
    type=POSITIVE,
    help="The region to recover (repeatable). May be omitted if the store has only one.",
)
@click.option("--all", "every_region", is_flag=True, help="Recover every region of the store that has no majority.")
@click.option(
    "--coordinator-addr",
    "addresses",
    multiple=True,
    shell_complete=complete_connections,
    metavar="HOST:PORT",
    help="A coordinator (repeatable).  [default: those with which the store last ran]",
)
@click.option(
    "--confirm",
    default="",
    metavar="WORDS",
    help="Confirm in advance by giving the words that the prompt would ask for.",
)
@click.option("--dry-run", is_flag=True, help="Print the plan without changing anything.")
@tls_option
@output_option
def recover(
    workdir: str,
    region_ids: tuple[int, ...],
    every_region: bool,
    addresses: tuple[str, ...],
    confirm: str,
    dry_run: bool,
    output: str,
) -> None:
    """Make a stopped store's replica the only member of its region. Writes that only the others had are lost.

    Use this only if a majority of the region's voters can never return. Choose the store with the longest log, which
    --dry-run prints for each. When you restart the store, the region serves again. `nokv region replicate` then gives
    it new replicas. A coordinator must answer, because its heartbeats show which stores still run.
    """
    from nokv.engine.directory.contents import require_directory
    from nokv.engine.directory.mode import read_mode
    from nokv.env.files import OsFiles
    from nokv.operator.recovery import Recovery
    from nokv.operator.witness import with_witness
    from nokv.raftstore.meta.localmeta import LocalMeta

    if every_region and region_ids:
        raise UsageError("--all and --region cannot be used together")
    files = OsFiles()
    require_directory(files, workdir)
    record = read_mode(workdir, files)
    if record.mode != "cluster" or record.role != "store":
        raise PreconditionFailed(f"{workdir} is not the directory of a store in a cluster ({record.mode})")
    with nokv.open(workdir, mode=record.mode, create=False, wal_retainers=("raft",)) as db:
        recovery = Recovery(db, record.store_id)
        region_ids = _named_regions(recovery.replicas, region_ids, workdir, every_region=every_region)
        words = "recover " + (",".join(map(str, region_ids)) or "all")
        recorded = [] if addresses else LocalMeta(db).coordinators()
        coordinators = recorded or coordinators_of(addresses)
        if not coordinators:
            raise UsageError(
                f"{workdir} does not record its coordinators, which know what has been lost",
                hint="add --coordinator-addr HOST:PORT",
            )
        chosen = with_witness(coordinators, current_tls(), lambda witness: recovery.plan(witness, region_ids))
        plan = [_plan(one, recovery.sources(one), record.store_id) for one in chosen.regions]
        for reason in chosen.skipped:
            note(f"left out, because {reason}: {reason.hint}")
        if output == "table" or not (dry_run or confirm):
            click.echo("\n".join(line for item in plan for line in _text(item)), err=output != "table")
        if not dry_run:
            ask_name(words, confirm, "" if confirm else "Continue only if no majority can come back.")
            if not confirm:  # The prompt may have been open for a long time.
                shown = chosen.regions
                chosen = with_witness(coordinators, current_tls(), lambda witness: recovery.plan(witness, region_ids))
                if chosen.regions != shown:
                    raise PreconditionFailed("the cluster has changed since this plan was made", hint="run this again")
            with_witness(coordinators, current_tls(), lambda witness: recovery.carry_out(witness, chosen))
    done = (
        None if dry_run else f"start the store again: nokv serve --workdir {workdir} --store-id {record.store_id} ..."
    )
    emit("region-recover", {"plan": plan, "next": done}, output, lambda p: f"next: {p['next']}" if p["next"] else "")


def _named_regions(
    replicas: list[RegionLeft], region_ids: tuple[int, ...], workdir: str, *, every_region: bool
) -> tuple[int, ...]:
    """Return the ids of the regions that the options mean. The result is empty for --all."""
    if not replicas and every_region:
        raise PreconditionFailed(f"{workdir} has no region that needs a recovery", hint="start this store")
    if not replicas:
        raise UsageError(f"{workdir} has no replica of any region")
    if every_region or region_ids:
        return tuple(dict.fromkeys(region_ids))
    if len(replicas) > 1:
        raise UsageError(
            f"{workdir} has replicas of {len(replicas)} regions",
            hint="name those without a majority: --region N, or --all",
        )
    return (replicas[0].region.region_id,)


def _plan(lost: Region, sources: list[RegionLeft], store_id: int) -> dict[str, Any]:
    one = max(sources, key=lambda source: source.region.region_id == lost.region_id)
    peers = [peer for peer in lost.peers if peer.store_id != store_id]
    others = ", ".join(f"peer {peer.peer_id} on store {peer.store_id}" for peer in peers)
    return {
        "region_id": lost.region_id,
        "keeps": f"the replica of store {store_id}, up to entry {one.last_index} of term {one.last_term}"
        + (f" of region {one.region.region_id}" if one.region.region_id != lost.region_id else "")
        + (f" (careful: {one.forgot})" if one.forgot else ""),
        "loses": [
            f"every write after that entry which only others had: {others or 'none'}",
            f"the membership of the others: {others or 'none'}",
        ],
    }


def _text(item: dict[str, Any]) -> list[str]:
    return [f"region {item['region_id']}", f"keeps: {item['keeps']}", *(f"loses: {text}" for text in item["loses"])]
