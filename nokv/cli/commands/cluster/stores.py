"""`nokv stores` lists the stores of a cluster, and `nokv store drain | replace | remove` take one out of service."""

from typing import TYPE_CHECKING

import click

from nokv.cli.confirm import ask_name, confirm_option, dry_run_option, wants_name
from nokv.cli.main import LazyGroup
from nokv.cli.options import wait_option
from nokv.cli.output import counted, emit, output_option, table
from nokv.cli.progress import ProgressLine
from nokv.cli.target import POSITIVE, cluster_options, current_admin, current_processes

if TYPE_CHECKING:
    from nokv.admin.maintenance.repair import Goal
    from nokv.admin.maintenance.reports import Drain, OperationRow, Repaired, Stores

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

    emit("stores", current_admin(coordinators).run(views.stores, current_processes("store")), output, _text)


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
    from nokv.admin.maintenance.retire import drain_store, follow_drain

    payload = current_admin(coordinators).run(drain_store, store_id, undo=undo)
    if follow and not payload["obstacle"]:
        with ProgressLine() as line:
            payload = current_admin(coordinators, show=line.update).run(follow_drain, payload)
    emit("store-drain", payload, output, _drain_text)
    if follow and payload["regions"] and not undo:
        click.get_current_context().exit(1)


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
    from nokv.admin.maintenance.repair import Goal
    from nokv.admin.maintenance.retire import replace_store

    def ask(effect: str) -> None:
        if wants_name(confirm):
            ask_name(f"store-{store_id}", confirm, effect)

    goal = Goal(leaving=store_id, successor=successor or 0, replicas=replicas or 0)
    with ProgressLine() as line:
        admin = current_admin(coordinators, wait_s=wait_s, say=line.say, show=line.update)
        payload = admin.run(replace_store, goal, dry_run=dry_run, confirm=ask)
    if dry_run:
        text = f"would do: {payload['effect']}"
    elif payload["removed"]:
        text = f"store {store_id} has left the cluster, and every region has {counted(payload['replicas'], 'replica')}"
    else:
        text = f"store {store_id} is empty. Stop it, then: nokv store remove {store_id}"
    emit("store-replace", payload, output, lambda _: text)


@click.command()
@click.argument("store_id", type=POSITIVE)
@cluster_options
@output_option
@confirm_option
@dry_run_option
def remove(store_id: int, confirm: str, dry_run: bool, coordinators: list[str], output: str) -> None:
    """Permanently remove a store that is stopped and has no replicas. Its id is never used again."""
    from nokv.admin.maintenance.retire import retire_store

    admin = current_admin(coordinators)
    if dry_run or wants_name(confirm):
        admin.run(retire_store, store_id, dry_run=True)  # raises before the prompt if the store cannot be removed
        effect = f"retire store {store_id} permanently; its directory can never join again"
        if dry_run:
            payload = {"store_id": store_id, "dry_run": True, "effect": effect}
            emit("store-remove", payload, output, lambda _: f"would do: {effect}")
            return
        ask_name(f"store-{store_id}", confirm, effect)
    admin.run(retire_store, store_id)
    emit("store-remove", {"store_id": store_id}, output, lambda _: f"store {store_id} has left the cluster")


def run_repair(coordinators: list[str], goal: Goal, wait_s: float) -> Repaired:
    """Run a repair to its end, and show its progress."""
    from nokv.admin.maintenance.repair import repair

    with ProgressLine() as line:
        return current_admin(coordinators, wait_s=wait_s, say=line.say, show=line.update).run(repair, goal)
