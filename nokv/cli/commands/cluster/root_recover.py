"""`nokv root recover`: revive the meta-root after it has lost its majority, once the user has confirmed a plan."""

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from nokv.api.hints import Hint, Needs
from nokv.cli.confirm import ask_name
from nokv.cli.output import emit, output_option, quoted
from nokv.cli.target import POSITIVE, current_admin, current_tls_dir, parse_peers, tls_option
from nokv.env.paths import exists

if TYPE_CHECKING:
    from nokv.admin.maintenance.reports import RootRecovery


@click.command()
@click.option(
    "--workdir",
    type=click.Path(),
    required=True,
    help="The directory of a stopped meta-root, or with --store a new directory.",
)
@click.option(
    "--store",
    "stores",
    multiple=True,
    metavar="ID=HOST:PORT",
    help="Rebuild the metadata from the stores, if no meta-root is left. Name every store (repeatable).",
)
@click.option("--addr", metavar="HOST:PORT", help="The address on which this meta-root will listen, if it changes.")
@click.option(
    "--node-id", type=POSITIVE, default=1, show_default=True, help="With --store: the id of the new meta-root."
)
@click.option("--cluster-id", default="", help="With --store: the cluster's id, if the stores do not know it.")
@click.option("--confirm", default="", metavar="CLUSTER_ID", help="Confirm in advance by giving the cluster's id.")
@click.option("--dry-run", is_flag=True, help="Print the plan without changing anything.")
@tls_option
@output_option
def recover(
    workdir: str,
    stores: tuple[str, ...],
    addr: str | None,
    node_id: int,
    cluster_id: str,
    confirm: str,
    dry_run: bool,
    output: str,
) -> None:
    """Make one meta-root the only voter. Changes that only the others knew are lost.

    Use this only if a majority of the meta-roots can never return. They rejoin by themselves when they start again. If
    none is left, give an empty --workdir and a --store for every store, and the metadata is rebuilt from the stores.
    """
    from nokv.admin.maintenance.lost_truth import RootGoal, recover_root
    from nokv.env.files import OsFiles

    goal = RootGoal(workdir, addr or "", dry_run, parse_peers(stores, "--store"), node_id, cluster_id)
    ask = partial(_confirm, confirm=confirm, dry_run=dry_run, output=output)
    recovered = current_admin().run(recover_root, OsFiles(), goal, ask)
    plan, state = recovered.plan, recovered.state
    if state is None:
        return

    root = state.roots[plan["node_id"]]
    start = f"nokv meta-root --node-id {root.node_id} --addr {root.address} --workdir {quoted(workdir)}"
    if tls_dir := current_tls_dir():
        start += f" --tls-dir {quoted(tls_dir)}"
    steps = _steps_in_folder(workdir) or [
        start,
        "restart the coordinators and name this meta-root to them",
        f"nokv root member add ID=HOST:PORT --addr {root.address}   (for each member with a new id or address)",
    ]
    done = {"cluster_id": state.cluster_id, "revision": state.last.revision, "next": steps}
    emit("root-recover", {"plan": plan, "done": done}, output, lambda _: _done_text(done))


def _steps_in_folder(workdir: str) -> list[str]:
    """Return the next steps if `nokv cluster up` runs this meta-root, and otherwise none."""
    from nokv.local.cluster import LocalCluster

    # The directory must be that of a meta-root in the description of the folder around it.
    folder = Path(workdir).absolute().parent
    if not exists(folder / "cluster.json"):
        return []
    local = LocalCluster.load(folder)
    if not any(Path(record.workdir).name == Path(workdir).name for record in local.role("meta-root")):
        return []
    if local.outside is None:  # The whole cluster is on this machine, and only its meta-roots need a start.
        return []

    steps = [Hint("cluster up --db {}", folder, needs=Needs.NOTHING, note="stop it first if it runs")]
    if local.machine is not None and local.machine.number:  # `nokv cluster init` has made the folder
        condition = "if the regions have lost their majority too"
        steps.append(Hint("cluster recover --db {}", folder, needs=Needs.NOTHING, condition=condition, loses_data=True))
    return list(steps)


def _done_text(done: dict[str, Any]) -> str:
    lines = [f"cluster {done['cluster_id']} continues at revision {done['revision']}, with one meta-root", "next:"]
    return "\n".join([*lines, *(f"  {step}" for step in done["next"])])


def _confirm(plan: RootRecovery, confirm: str, dry_run: bool, output: str) -> None:
    """Print the plan and, except in a dry run, have it confirmed. With JSON, the prompt's text goes to stderr."""
    name = plan["cluster_id"] or "recover"
    if output == "table" or not (dry_run or confirm):
        lines = [f"cluster {plan['cluster_id'] or 'without an id'}", "keeps:", *(f"  {line}" for line in plan["keeps"])]
        click.echo("\n".join([*lines, "loses:", *(f"  {line}" for line in plan["loses"])]), err=output != "table")
    if dry_run:
        if output != "table":
            emit("root-recover", {"plan": plan}, output, str)
        return
    ask_name(name, confirm, "" if confirm else "Continue only if no majority can come back.")
