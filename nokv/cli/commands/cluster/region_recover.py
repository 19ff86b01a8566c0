"""`nokv region recover`: continue from the directory of one store, after a region has lost its majority.

This is the counterpart of TiKV's unsafe recovery. It gives up writes for good, so the command prints what each region
keeps and loses, and acts only on the plan that the operator has confirmed. `nokv.admin.maintenance.lost_regions` has
the procedure.
"""

from functools import partial
from typing import TYPE_CHECKING, Any

import click

from nokv.cli.confirm import ask_name
from nokv.cli.losses import describe, range_text, unfinished
from nokv.cli.output import emit, note, output_option, quoted
from nokv.cli.paths import complete_connections
from nokv.cli.target import POSITIVE, coordinators_of, current_admin, current_tls_dir, db_option, tls_option
from nokv.errors import UsageError
from nokv.rpc.region import region_name

if TYPE_CHECKING:
    from nokv.admin.maintenance.lost_regions import RegionGoal, RegionsRecovered

_WARNING = "Continue only if no majority can come back."
_EMPTY_WARNING = "Continue only if no disk with these keys is left. A store that returns with them will delete them."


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
    "--recreate-empty",
    is_flag=True,
    help="Also take the regions whose keys no store has any more, and make those key ranges empty.",
)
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
    recreate_empty: bool,
    addresses: tuple[str, ...],
    confirm: str,
    dry_run: bool,
    output: str,
) -> None:
    """Make a stopped store's replica the only member of its region. Writes that only the others had are lost.

    Use this only if a majority of the region's voters can never return. Choose the store with the longest log, which
    --dry-run prints for each. When you restart the store, the region serves again. `nokv region replicate` then gives
    it new replicas. A coordinator must answer, because its heartbeats show which stores still run.

    A store that was catching up still has its outdated data, and the plan says how old that is. A region of which no
    copy is left is named, and is recreated only with --recreate-empty.
    """
    from nokv.admin.maintenance.lost_regions import RegionGoal, recover_regions
    from nokv.cluster.raftstore.meta.localmeta import LocalMeta
    from nokv.local.host import open_stopped_store

    if every_region and region_ids:
        raise UsageError("--all and --region cannot be used together")
    options = [word for address in addresses for word in ("--coordinator-addr", address)]
    if tls_dir := current_tls_dir():
        options += ["--tls-dir", tls_dir]
    goal = RegionGoal(region_ids, every_region, recreate_empty, dry_run, options)

    db, store_id = open_stopped_store(workdir)
    with db:
        recorded = [] if addresses else LocalMeta(db).coordinators()
        coordinators = recorded or coordinators_of(addresses)
        if not coordinators:
            raise UsageError(
                f"{workdir} does not record its coordinators, which know what has been lost",
                hint="add --coordinator-addr HOST:PORT",
            )
        ask = partial(_confirm, goal=goal, confirm=confirm, output=output)
        report = current_admin(coordinators).run(recover_regions, db, store_id, goal, ask)

    start = f"start the store again: nokv serve --workdir {quoted(workdir)} --store-id {store_id} ..."
    result = {
        "plan": [describe(loss, store_id) for loss in report.recovered],
        "next": None if dry_run else start,
        "recreate": report.recreate,
        **unfinished(report, tls_dir, dry_run=dry_run),
    }
    emit("region-recover", result, output, _result_text)


def _confirm(plan: RegionsRecovered, *, goal: RegionGoal, confirm: str, output: str) -> bool:
    """Show the plan and, except in a dry run, have it confirmed. Return True if the user was asked.

    With JSON, the plan goes to stderr, and only if the prompt is about to refer to it.
    """
    for reason in plan.skipped.values():
        note(f"left out, because {reason}: {reason.hint}")
    if output == "table" or not (goal.dry_run or confirm):
        lines = [line for loss in plan.recovered for line in _plan_lines(describe(loss, plan.store_id))]
        click.echo("\n".join(lines), err=output != "table")
    if goal.dry_run:
        return False
    words = f"{'recreate' if goal.recreate_empty else 'recover'} {','.join(map(str, plan.named)) or 'all'}"
    warning = _EMPTY_WARNING if plan.emptied else _WARNING
    ask_name(words, confirm, "" if confirm else warning)
    return not confirm


def _plan_lines(item: dict[str, Any]) -> list[str]:
    return [region_name(item["region_id"]), f"keeps: {item['keeps']}", *(f"loses: {text}" for text in item["loses"])]


def _result_text(result: dict[str, Any]) -> str:
    lines = []
    for region in result["not_recovered"]:
        ranges = " and ".join(range_text((keys["start_key"], keys["end_key"])) for keys in region["missing"])
        name = region_name(region["region_id"])
        lines.append(f"{name} stays unavailable: no running store has {ranges}, and nor has this one")
    if result["recreate"]:
        lines += [
            "to make those keys writable again, but empty, run this while the store is stopped:",
            f"  {result['recreate']}",
        ]
    if result["next"]:
        lines.append(f"next: {result['next']}")
    if result["fill"]:
        lines += ["then fill the empty ranges from a backup:", *(f"  {step}" for step in result["fill"])]
    return "\n".join(lines)
