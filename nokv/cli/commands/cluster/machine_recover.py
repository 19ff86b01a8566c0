"""`nokv cluster recover`: continue on one machine of a site, once the user has confirmed the plan."""

from functools import partial
from typing import TYPE_CHECKING, Any

import click

from nokv.api.hints import Hint, Needs
from nokv.cli.commands.cluster.local import dir_option
from nokv.cli.confirm import ask_name, dry_run_option
from nokv.cli.losses import describe, unfinished
from nokv.cli.output import emit, note, output_option
from nokv.errors import UsageError
from nokv.local.cluster import LocalCluster
from nokv.local.machine import check_own_address, check_owner, plan_machine
from nokv.rpc.region import region_name

if TYPE_CHECKING:
    from nokv.admin.maintenance.lost_regions import RegionsRecovered
    from nokv.local.recovery import MachineRecovered


@click.command()
@dir_option
@click.option(
    "--recreate-empty", is_flag=True, help="After a recovery: make the key ranges empty of which no copy is left."
)
@click.option(
    "--region",
    "region_ids",
    type=click.IntRange(min=1),
    multiple=True,
    metavar="ID",
    help="After a recovery: recover a region that was left out, from this machine's older data. Can be repeated.",
)
@click.option("--confirm", default="", metavar="CLUSTER_ID", help="Confirm in advance by giving the cluster's id.")
@dry_run_option
@output_option
def recover(
    directory: str, recreate_empty: bool, region_ids: tuple[int, ...], confirm: str, dry_run: bool, output: str
) -> None:
    """Let the cluster continue on this machine, without the writes that only the lost machines had.

    Use this only if a majority of the machines can never return, and switch those off first. The command recovers the
    meta-root, or rebuilds it if none is left, and then the regions. It stops and starts the servers as it needs, even
    if a unit runs them. Afterwards, give each lost machine a new disk, or replace it with `nokv cluster replace`.
    """
    from nokv.local.host import LocalMachine, folder_admin
    from nokv.local.recovery import MachineGoal, recover_machine, recreate_hint

    folder = LocalCluster.load(directory)
    if folder.machine is None or not folder.machine.topology:
        raise UsageError(f"{folder.directory} is no machine's folder", hint="run this on a machine, with --db node-N")
    check_owner(folder)
    folder.check_may_start()
    was_running = any(record.is_running for record in folder.records)
    if not was_running:
        folder = plan_machine(directory, {}, note)
        check_own_address(folder)

    machine = LocalMachine(folder, note)
    admin = folder_admin(folder, say=note)
    goal = MachineGoal(region_ids, recreate_empty, dry_run)
    with folder.exclusive("recover.lock", "another command is recovering"):
        report = admin.run(recover_machine, machine, goal, partial(_confirm, confirm=confirm, dry_run=dry_run))
    if report.root is not None and report.regions.recovered:
        note(_plan_text(*_of_regions(report.regions)))

    keeps, loses = _keeps_and_loses(report)
    payload: dict[str, Any] = {
        "cluster_id": report.cluster_id,
        "keeps": keeps,
        "loses": loses,
        "regions": [describe(loss, report.regions.store_id) for loss in report.regions.recovered],
        **unfinished(report.regions, folder.client_tls_dir, dry_run=dry_run),
        "dry_run": dry_run,
    }
    steps = [recreate_hint(machine)] if payload["not_recovered"] else []
    steps += [region["next"] for region in payload["left_out"]]
    if not dry_run and not was_running:
        steps.append(Hint("cluster up --db {}", directory, needs=Needs.NOTHING, note="or start its unit"))
    if report.is_needed and not dry_run:
        remark = "prints the `cluster replace` for each lost machine"
        steps.append(Hint("status --db {}", directory, needs=Needs.NOTHING, note=remark))
    emit("cluster-recover", {**payload, "next": steps}, output, _result_text)


def _confirm(plan: MachineRecovered, *, confirm: str, dry_run: bool) -> None:
    note(f"cluster {plan.cluster_id}\n{_plan_text(*_keeps_and_loses(plan))}")
    if not dry_run:
        ask_name(plan.cluster_id, confirm, "" if confirm else "Continue only if no majority can come back.")


def _keeps_and_loses(plan: MachineRecovered) -> tuple[list[str], list[str]]:
    """Describe the plan. Without a meta-root, its part about the regions is general."""
    if plan.root is None:
        return _of_regions(plan.regions)
    keeps = [*plan.root["keeps"], "this machine's replica of each region without a majority"]
    return keeps, [*plan.root["loses"], "the writes to those regions that only the lost machines had"]


def _of_regions(report: RegionsRecovered) -> tuple[list[str], list[str]]:
    regions = [describe(loss, report.store_id) for loss in report.recovered]
    keeps = [f"{region_name(region['region_id'])}: {region['keeps']}" for region in regions]
    return keeps, [f"{region_name(region['region_id'])}: {text}" for region in regions for text in region["loses"]]


def _plan_text(keeps: list[str], loses: list[str]) -> str:
    return "\n".join(["keeps:", *(f"  {line}" for line in keeps), "loses:", *(f"  {line}" for line in loses)])


def _result_text(payload: dict[str, Any]) -> str:
    if not payload["keeps"]:
        text = "nothing on this machine needs a recovery"
    elif payload["dry_run"]:
        text = "nothing was changed"
    else:
        text = "the cluster continues on this machine, which may have the only copy of the data"
    for region in payload["not_recovered"]:
        name = region_name(region["region_id"])
        text += f"\nPROBLEM  {name} stays unavailable, because no running machine has all its keys"
    for region in payload["left_out"]:
        text += f"\nPROBLEM  {region_name(region['region_id'])} stays unavailable: {region['reason']}"
    return text + "".join(f"\n  next   {step}" for step in (*payload["next"], *payload["fill"]))
