"""`nokv stores` lists the stores of a cluster, and `nokv store drain | replace | remove` take one out of service."""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING

import click

from nokv.cli.confirm import ask_name, confirm_option, dry_run_option, wants_name
from nokv.cli.main import LazyGroup
from nokv.cli.options import wait_option
from nokv.cli.output import counted, emit, note, output_option, table
from nokv.cli.progress import ProgressLine
from nokv.cli.target import POSITIVE, cluster_options, current_processes, current_tls
from nokv.errors import NotFound

if TYPE_CHECKING:
    from nokv.admin.maintenance.repair import Goal
    from nokv.admin.maintenance.reports import Drain, OperationRow, Repaired, Stores

__all__ = [
    "drain",
    "operations_text",
    "progress_wait_option",
    "remove",
    "replace",
    "replicas_option",
    "run_repair",
    "store",
    "stores",
]

FOLLOW_S = 1.0  # `drain --follow` asks for the progress this often
COMMANDS = {
    "list": (".cluster.stores:stores", "Alias of `nokv stores`."),
    "drain": (".cluster.stores:drain", "Move a store's replicas to other stores."),
    "replace": (".cluster.stores:replace", "Rebuild a lost store's replicas on other stores."),
    "remove": (".cluster.stores:remove", "Remove an empty store permanently."),
}


@click.command()
@cluster_options
@output_option
def stores(coordinators: list[str], output: str) -> None:
    """List the stores with their address, state (up, silent, unreachable, offline), regions, leaders and size."""
    from nokv.admin.maintenance import views

    emit("stores", views.stores(coordinators, current_tls(), current_processes("store")), output, _text)


def _text(payload: Stores) -> str:
    stores = payload["stores"]
    columns = ["store", "address", "state", "regions", "leads", "used"]
    has_zones = any(store["zone"] for store in stores)
    if has_zones:
        columns.append("zone")
    rows = []
    for store in stores:
        state = "drains" if store["drains"] and store["state"] == "up" else store["state"]
        used = f"{store['used_bytes'] / 1e6:,.1f} MB"
        row = [store["id"], store["address"], state, store["regions"], store["leaders"], used]
        rows.append([*row, store["zone"] or "-"] if has_zones else row)
    problems = [f"PROBLEM  {problem}" for problem in payload["problems"]]
    return "\n".join([*problems, table(columns, rows)]) + operations_text(payload["operations"])


def operations_text(operations: list[OperationRow]) -> str:
    """Format the coordinator's scheduling operations in progress. Return an empty string if there are none."""
    if not operations:
        return ""
    rows = [(row["region"], row["kind"], row["store"], f"{row['for_s']} s", row["reason"]) for row in operations]
    return "\n\n" + table(["region", "under way", "store", "for", "because"], rows)


@click.group("store", cls=LazyGroup, lazy=COMMANDS, hidden=("list",))
def store() -> None:
    """Drain a store, replace a lost one, or remove it permanently. `nokv stores` lists them all."""


@click.command()
@click.argument("store_id", type=POSITIVE)
@cluster_options
@click.option("--undo", is_flag=True, help="Stop draining. The store keeps its replicas and may receive new ones.")
@click.option(
    "--follow", is_flag=True, help="Show the progress until the store is empty. Ctrl-C does not end the drain."
)
@output_option
def drain(store_id: int, coordinators: list[str], undo: bool, follow: bool, output: str) -> None:
    """Start moving a store's replicas to other stores, and print how much it still holds.

    The store keeps serving in the meantime. With --follow, the exit code is 1 if the store cannot become empty.
    """
    from nokv.admin.maintenance.liveness import with_probe
    from nokv.admin.maintenance.retire import drain_store

    payload = with_probe(coordinators, current_tls(), lambda probe: drain_store(probe, store_id, undo=undo))
    if follow and not payload["obstacle"]:
        _follow_drain(coordinators, payload)
    emit("store-drain", payload, output, _drain_text)
    if follow and payload["regions"] and not undo:
        click.get_current_context().exit(1)


def _follow_drain(coordinators: list[str], drain: Drain) -> None:
    """Keep `drain` up to date, until the store is empty or another command has undone the drain."""
    from nokv.admin.maintenance import views

    total = 0  # the most regions that the store was seen with
    confirmed = False  # the coordinator has shown the store as draining
    with ProgressLine() as line:
        while drain["drains"] and drain["regions"]:
            total = max(total, drain["regions"])
            line.update("draining", total - drain["regions"], total, "regions")
            time.sleep(FOLLOW_S)
            rows = {row["id"]: row for row in views.stores(coordinators, current_tls())["stores"]}
            if (row := rows.get(drain["store_id"])) is None:
                raise NotFound(f"store {drain['store_id']} has been removed")
            # The coordinator learns of the drain with the store's next heartbeat. Until then, its row must not be
            # taken for an undone drain.
            confirmed = confirmed or row["drains"]
            if confirmed:
                drain.update({"drains": row["drains"], "regions": row["regions"], "used_bytes": row["used_bytes"]})


def _drain_text(payload: Drain) -> str:
    name, left = f"store {payload['store_id']}", counted(payload["regions"], "region")
    if not payload["drains"]:
        return f"{name} keeps its {left}"
    if not payload["regions"]:
        return f"{name} is empty. Stop it, then: nokv store remove {payload['store_id']}"
    text = f"{name} is draining: {left} left, {payload['used_bytes'] / 1e6:,.1f} MB"
    return text + (f"\nPROBLEM  {payload['obstacle']}" if payload["obstacle"] else "")


replicas_option = click.option(
    "--replicas",
    type=POSITIVE,
    metavar="N",
    help="The number of replicas of each region.  [default: that of the coordinators, or of the other regions]",
)
progress_wait_option = wait_option(300.0, "Give up if no region is finished for this many seconds.")


@click.command()
@click.argument("store_id", type=POSITIVE)
@cluster_options
@click.option(
    "--with",
    "successor",
    type=POSITIVE,
    metavar="STORE",
    help="The store that gets the replicas.  [default: the running stores with the least data]",
)
@replicas_option
@progress_wait_option
@output_option
@confirm_option
@dry_run_option
def replace(
    store_id: int,
    coordinators: list[str],
    successor: int | None,
    replicas: int | None,
    wait_s: float,
    confirm: str,
    dry_run: bool,
    output: str,
) -> None:
    """Rebuild all replicas of a lost store on other stores, and then remove it permanently.

    Clients keep working meanwhile. Regions that lack a replica for another reason get one too. After an interrupt, the
    same command resumes. A store that still runs gives its replicas away permanently, but is not removed.
    """
    from nokv.admin.maintenance.liveness import with_probe
    from nokv.admin.maintenance.repair import Goal, Repair
    from nokv.admin.maintenance.retire import retire_unless_back

    # 1. Find out what would happen, and have it confirmed. A probe asks the servers for their state.
    goal = Goal(leaving=store_id, successor=successor or 0, replicas=replicas or 0)
    tls = current_tls()
    state, progress = with_probe(coordinators, tls, lambda probe: Repair(probe, goal, wait_s, note).look())
    runs = with_probe(coordinators, tls, lambda probe: probe.runs(state, store_id))
    effect = f"rebuild the replicas of {counted(len(progress.possible), 'region')} on other stores"
    if runs:
        effect += f"; store {store_id} never gets a replica again"
    else:
        effect += f", and retire store {store_id} permanently; its directory can never join again"
    if dry_run:
        payload = {"store_id": store_id, "dry_run": True, "effect": effect}
        emit("store-replace", payload, output, lambda _: f"would do: {effect}")
        return
    if wants_name(confirm):
        ask_name(f"store-{store_id}", confirm, effect)

    # 2. Rebuild the replicas, and then retire the store, unless it runs or has come back meanwhile.
    repaired = run_repair(coordinators, goal, wait_s)
    removed = False
    if not runs:
        removed = with_probe(coordinators, tls, lambda probe: retire_unless_back(probe, store_id))
    if removed:
        text = f"store {store_id} has left the cluster, and every region has {counted(repaired['replicas'], 'replica')}"
    else:
        text = f"store {store_id} is empty. Stop it, then: nokv store remove {store_id}"
    emit("store-replace", {"store_id": store_id, "removed": removed, **repaired}, output, lambda _: text)


@click.command()
@click.argument("store_id", type=POSITIVE)
@cluster_options
@output_option
@confirm_option
@dry_run_option
def remove(store_id: int, confirm: str, dry_run: bool, coordinators: list[str], output: str) -> None:
    """Permanently remove a store that is stopped and has no replicas. Its id is never used again."""
    if dry_run or wants_name(confirm):
        _retire(coordinators, store_id, dry_run=True)  # raises before the prompt if the store cannot be removed
        effect = f"retire store {store_id} permanently; its directory can never join again"
        if dry_run:
            payload = {"store_id": store_id, "dry_run": True, "effect": effect}
            emit("store-remove", payload, output, lambda _: f"would do: {effect}")
            return
        ask_name(f"store-{store_id}", confirm, effect)
    _retire(coordinators, store_id)
    emit("store-remove", {"store_id": store_id}, output, lambda _: f"store {store_id} has left the cluster")


def run_repair(coordinators: list[str], goal: Goal, wait_s: float) -> Repaired:
    """Run a repair to its end, and show its progress."""
    from nokv.admin.maintenance.liveness import with_probe
    from nokv.admin.maintenance.repair import Repair

    with ProgressLine() as line:
        advance = partial(line.update, "copying", unit="regions")
        return with_probe(
            coordinators, current_tls(), lambda probe: Repair(probe, goal, wait_s, line.say, advance).run()
        )


def _retire(coordinators: list[str], store_id: int, *, dry_run: bool = False) -> None:
    from nokv.admin.maintenance.liveness import with_probe
    from nokv.admin.maintenance.retire import retire_store

    with_probe(coordinators, current_tls(), lambda probe: retire_store(probe, store_id, dry_run=dry_run))
