"""`nokv cluster install | recover | reset`: the commands that run on one machine of a site, with its folder.

`recover` combines `nokv root recover` and `nokv region recover` for the last machine of a site. Both work on the
directory of a stopped server, but the second needs a running coordinator, which needs a meta-root. The command
therefore recovers the meta-root first, and stops each server only while it works on that server's directory.
"""

from __future__ import annotations

import json
import os
import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from io import StringIO
from pathlib import Path
from typing import Any, NamedTuple

import click

from nokv.api.hints import Hint, Needs
from nokv.cli.commands.cluster.local import dir_option
from nokv.cli.confirm import ask_name, confirm_option, dry_run_option, name_of
from nokv.cli.output import emit, note, output_option
from nokv.env.files import OsFiles
from nokv.errors import PreconditionFailed, UsageError
from nokv.local.cluster import LocalCluster, ProcessRecord
from nokv.rpc.folder import MEMBERS_FILE, SITE_FILE, Members, write_members

__all__ = ["install", "recover", "reset"]


@click.command()
@dir_option
def install(directory: str) -> None:
    """Install the systemd unit of a machine's folder, and start it. Run this as root.

    The servers run as the owner of the folder, with this Python. Repeat the command after an upgrade or a move.
    """
    from nokv.local.units import install_unit

    click.echo(f"installed {install_unit(LocalCluster.load(directory), note)}")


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
    meta-root and then the regions, and stops and starts the servers as it needs, even if a unit runs them. Afterwards,
    replace each lost machine with `nokv cluster replace`.
    """
    from nokv.local.machine import check_own_address, plan_machine

    machine = _machine_folder(directory)
    _check_owner(machine)
    was_running = any(record.is_running for record in machine.records)
    if not was_running:
        machine = plan_machine(directory, {}, note)
        check_own_address(machine)
    with machine.exclusive("recover.lock", "another command is recovering"):
        try:
            # The plan needs the meta-root and the coordinator. The command leaves the machine running only if it was.
            with machine.locked(wait=True):
                machine.start_all(without=[store.name for store in machine.role("store")])
            payload = _recover(machine, confirm, region_ids, recreate_empty=recreate_empty, dry_run=dry_run)
            if was_running and not dry_run:
                with machine.locked(wait=True):
                    machine.start_all()
        finally:
            if not was_running:
                with machine.locked(wait=True):
                    machine.stop_all()

    steps = [_recreate_hint(machine)] if payload["not_recovered"] else []
    steps += [region["next"] for region in payload["left_out"]]
    if not dry_run and not was_running:
        steps.append(Hint("cluster up --db {}", directory, needs=Needs.NOTHING, note="or start its unit"))
    if not payload["keeps"]:
        text = "nothing on this machine needs a recovery"
    elif dry_run:
        text = "nothing was changed"
    else:
        text = "the cluster continues on this machine, which may have the only copy of the data"
        steps.append(Hint("cluster replace SITE HOST --with NEW_HOST", needs=Needs.NOTHING, note="for each lost one"))
    for region in payload["not_recovered"]:
        region_id = region["region_id"]
        text += f"\nPROBLEM  region {region_id} stays unavailable, because no running machine has all its keys"
    for region in payload["left_out"]:
        text += f"\nPROBLEM  region {region['region_id']} stays unavailable: {region['reason']}"
    text += "".join(f"\n  next   {step}" for step in (*steps, *payload["fill"]))
    emit("cluster-recover", {**payload, "dry_run": dry_run, "next": steps}, output, lambda _: text)


def _recover(
    machine: LocalCluster, confirm: str, region_ids: tuple[int, ...], *, recreate_empty: bool, dry_run: bool
) -> dict[str, Any]:
    """Show the plan, carry it out once it is confirmed, and return it."""
    from nokv.local.host import folder_admin

    # 1. Only a working meta-root can say which regions are lost, so without one their part of the plan is general.
    root_plan = _root_plan(machine)
    needs_root = root_plan is not None
    result = _nothing_recovered()
    if needs_root and (recreate_empty or region_ids):
        option = "--recreate-empty" if recreate_empty else "--region"
        raise UsageError("it is not known yet which keys are lost", hint=f"run this without {option} first")
    if root_plan is not None:
        cluster_id = root_plan.cluster_id
        keeps = [*root_plan.keeps, "this machine's replica of each region without a majority"]
        loses = [*root_plan.loses, "the writes to those regions that only the lost machines had"]
    else:
        cluster_id = folder_admin(machine).run(lambda admin: admin.state()).status.cluster_id
        result = _recover_regions(machine, region_ids, recreate_empty=recreate_empty, dry_run=True)
        keeps, loses = _keeps_and_loses(result["plan"])
    if keeps:
        note("\n".join([f"cluster {cluster_id}", *_plan_text(keeps, loses)]))

    # 2. Each part is left out once it is done, so a repeated command continues.
    if keeps and not dry_run:
        ask_name(cluster_id, confirm, "" if confirm else "Continue only if no majority can come back.")
        if needs_root:
            _recover_root(machine)
        result = _recover_regions(machine, region_ids, recreate_empty=recreate_empty, dry_run=False)
        if needs_root and result["plan"]:
            note("\n".join(_plan_text(*_keeps_and_loses(result["plan"]))))
    unfinished = {name: result[name] for name in ("not_recovered", "left_out", "fill")}
    return {"cluster_id": cluster_id, "keeps": keeps, "loses": loses, "regions": result["plan"], **unfinished}


def _machine_folder(directory: str) -> LocalCluster:
    machine = LocalCluster.load(directory)
    if machine.machine is None or not machine.machine.topology:
        raise UsageError(f"{machine.directory} is no machine's folder", hint="run this on a machine, with --db node-N")
    return machine


def _check_owner(machine: LocalCluster) -> None:
    """Refuse to run as root in the folder of another user."""
    owner = machine.directory.stat().st_uid
    if os.geteuid() == 0 and owner != 0:
        raise PreconditionFailed(
            f"{machine.directory} belongs to another user, who could not use the files that root would write",
            hint=f"run this command with: sudo -u '#{owner}'",
        )


@contextmanager
def _stopped(machine: LocalCluster, *records: ProcessRecord, restarts: bool = True) -> Iterator[None]:
    """Keep these processes stopped during the block, even beside a supervisor.

    With `restarts`, those that were running are started again afterwards.
    """
    with machine.locked(wait=True):
        running = [record.name for record in records if machine.get(record.name).is_running]
        for record in records:
            machine.stop(record.name)
    try:
        yield
    finally:
        with machine.locked(wait=True):
            for name in reversed(running) if restarts else ():
                if not machine.get(name).is_running:
                    machine.start(name)


class _RootPlan(NamedTuple):
    """The effects of a recovery of the meta-root, as lines for the operator."""

    cluster_id: str
    keeps: list[str]
    loses: list[str]


def _root_plan(machine: LocalCluster) -> _RootPlan | None:
    """Return the plan for recovering the meta-root, or None if it needs no recovery."""
    from nokv.admin.maintenance.lost_truth import plan_from_directory
    from nokv.local.changes import root_answers
    from nokv.local.host import folder_admin

    admin = folder_admin(machine)
    for own in machine.role("meta-root"):
        status = admin.run(lambda one, address: one.root(address).status(), own.address)
        voters = [member for member in status.members if member.voter]
        reachable = [voter for voter in voters if voter.node_id == own.id or admin.run(root_answers, voter.address)]
        # An interrupted recovery has made a new peer the only voter, and the directory is not that peer yet.
        is_half_done = [voter.node_id for voter in voters] == [own.id] and voters[0].peer_id != status.peer_id
        has_majority = 2 * len(reachable) > len(voters)
        if is_half_done or (status.last_index and not has_majority):
            with _stopped(machine, own):  # It has no majority, so nothing depends on it.
                plan = plan_from_directory(own.workdir)
            return _RootPlan(plan["cluster_id"], plan["keeps"], plan["loses"])
    return None


def _recover_root(machine: LocalCluster) -> None:
    from nokv.cluster.metaroot import recovery

    (own,) = machine.role("meta-root")
    note(f"recovering {own.name}")
    # The coordinator is restarted too, because it may have seen events that are now lost.
    with _stopped(machine, *machine.role("coordinator"), own):
        recovery.recover(own.workdir, OsFiles(), directory=secrets.token_hex(8), time_ms=time.time_ns() // 1_000_000)


def _recover_regions(
    machine: LocalCluster, region_ids: tuple[int, ...], *, recreate_empty: bool, dry_run: bool
) -> dict[str, Any]:
    """Run `nokv region recover` on the machine's store for `region_ids`, or else for all, and return its JSON result.

    If the recovery fails half-way, the store stays stopped, because it must not run before that is completed.
    """
    from nokv.admin.maintenance.recovery import NoCopyLeft, NothingToRecover
    from nokv.cli.commands.cluster.region_recover import confirmation
    from nokv.cli.commands.cluster.region_recover import recover as region_recover
    from nokv.local.changes import has_majorities
    from nokv.local.host import folder_admin

    admin = folder_admin(machine)
    (store,) = machine.role("store")
    was_running = store.is_running
    if was_running and admin.run(has_majorities):
        return _nothing_recovered()  # Stopping the store needlessly could take a majority away.
    words = ["--workdir", store.workdir, "--coordinator-addr", admin.run(lambda one: one.state()).holder, "--json"]
    words += [f"--region={region_id}" for region_id in region_ids] or ["--all"]
    words += ["--recreate-empty"] if recreate_empty else []
    words += ["--dry-run"] if dry_run else ["--confirm", confirmation(region_ids, recreate_empty=recreate_empty)]
    words += ["--tls-dir", machine.client_tls_dir] if machine.client_tls_dir else []
    note(f"{'examining' if dry_run else 'recovering'} the regions of {store.name}")
    try:
        with _stopped(machine, store, restarts=dry_run), redirect_stdout(StringIO()) as printed:
            region_recover.main(words, standalone_mode=False)
    except NothingToRecover:
        return _nothing_recovered()
    except PreconditionFailed as refusal:
        with machine.locked(wait=True):
            machine.start_all(without=() if was_running else [store.name])  # A refusal comes before any change.
        if isinstance(refusal, NoCopyLeft):
            raise PreconditionFailed(str(refusal), hint=_recreate_hint(machine)) from None
        raise
    return dict(json.loads(printed.getvalue()))


def _nothing_recovered() -> dict[str, Any]:
    """Return the result of `_recover_regions` when no region needs a recovery."""
    return {"plan": [], "not_recovered": [], "left_out": [], "fill": []}


def _recreate_hint(machine: LocalCluster) -> Hint:
    return Hint(
        "cluster recover --db {} --recreate-empty",
        machine.directory,
        needs=Needs.NOTHING,
        condition="if no other disk has those keys",
        loses_data=True,
    )


def _keeps_and_loses(regions: list[dict[str, Any]]) -> tuple[list[str], list[str]]:
    keeps = [f"region {region['region_id']}: {region['keeps']}" for region in regions]
    return keeps, [f"region {region['region_id']}: {text}" for region in regions for text in region["loses"]]


def _plan_text(keeps: list[str], loses: list[str]) -> list[str]:
    return ["keeps:", *(f"  {line}" for line in keeps), "loses:", *(f"  {line}" for line in loses)]


@click.command()
@dir_option
@confirm_option
def reset(directory: str, confirm: str) -> None:
    """Make a folder of a site forget its cluster, so that it can join or found another. With SITE, all its folders.

    A machine's servers are stopped, and their data is moved to FOLDER/set-aside-TIME. Nothing is deleted. If a majority
    of the machines is reset, their cluster stops.
    """
    from nokv.local.leftovers import set_aside

    path = Path(directory)
    is_site = (path / SITE_FILE).exists()
    folders = [file.parent for file in sorted(path.glob(f"*/{MEMBERS_FILE}"))] if is_site else [path]
    described = [LocalCluster.load(folder) for folder in folders]
    for machine in described:
        if machine.outside is None or machine.promotion is not None:
            raise UsageError(f"{machine.directory} is no folder of `nokv cluster init`")
        _check_owner(machine)
    if any(machine.records for machine in described):
        effect = f"The servers of {directory} stop, and begin without their data next time."
        ask_name(name_of(directory), confirm, effect)
    for machine in described:
        if machine.records:
            with machine.locked(wait=True):
                machine.stop_all()
                workdirs = [Path(record.workdir) for record in machine.records if os.path.isdir(record.workdir)]
                note(f"the data is now in {set_aside(machine, workdirs)}")
        write_members(machine.directory, Members())
    click.echo(f"{directory} belongs to no cluster")
