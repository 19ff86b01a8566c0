"""`nokv cluster add | replace | remove`: change the machines of a site, in its folders and in its running cluster."""

from collections.abc import Callable
from pathlib import Path

import click

from nokv.api.hints import Hint, Needs
from nokv.cli.confirm import ask_name, confirm_option, dry_run_option, wants_name
from nokv.cli.options import wait_option
from nokv.cli.output import emit, output_option
from nokv.cli.progress import ProgressLine
from nokv.env.paths import exists, local_path
from nokv.errors import NotFound
from nokv.local.changes import SiteGoal, change_site
from nokv.local.cluster import LocalCluster
from nokv.local.host import LocalSite, folder_admin
from nokv.local.site import parse_machine
from nokv.rpc.folder import SITE_FILE

MACHINE = "HOST[,zone=NAME][,advertise=HOST]"

site_argument = click.argument("directory", metavar="SITE", type=click.Path())
change_wait_option = wait_option(
    900.0, "Give up after this many seconds without progress. The same command continues later."
)


@click.command()
@site_argument
@click.option("--host", "hosts", multiple=True, required=True, metavar=MACHINE, help="A new machine (repeatable).")
@change_wait_option
@dry_run_option
@output_option
def add(directory: str, hosts: tuple[str, ...], wait_s: float, dry_run: bool, output: str) -> None:
    """Write the folder of each new machine, and wait until it has been copied, started, and has joined.

    A machine of the site whose meta-root is no member, as after `nokv cluster recover`, is admitted again.
    """
    machines = [parse_machine(text, "--host") for text in hosts]
    _change(directory, SiteGoal(add=machines, dry_run=dry_run), wait_s, output)


@click.command()
@site_argument
@click.argument("host")
@click.option("--with", "successor", required=True, metavar=MACHINE, help="The machine that takes its place.")
@change_wait_option
@confirm_option
@dry_run_option
@output_option
def replace(directory: str, host: str, successor: str, wait_s: float, confirm: str, dry_run: bool, output: str) -> None:
    """Replace the machine HOST, whether it still runs or not. Programs keep working.

    The command writes the new machine's folder, and waits until you have copied and started it. It then moves the
    meta-root and the replicas there. An old machine that still runs stops by itself at the end.
    To correct the address of a new machine that has not joined, repeat the command with the right one.
    """
    goal = SiteGoal(add=[parse_machine(successor, "--with")], replaced=host, dry_run=dry_run, confirm=_asking(confirm))
    _change(directory, goal, wait_s, output)


@click.command()
@site_argument
@click.argument("host")
@change_wait_option
@confirm_option
@dry_run_option
@output_option
def remove(directory: str, host: str, wait_s: float, confirm: str, dry_run: bool, output: str) -> None:
    """Move the replicas of the machine HOST to the others, and remove it, whether it still runs or not.

    If it has a meta-root, another machine takes that over. You then have to copy that machine's folder again.
    """
    _change(directory, SiteGoal(removed=host, dry_run=dry_run, confirm=_asking(confirm)), wait_s, output)


def _asking(confirm: str) -> Callable[[str], None]:
    return lambda host: ask_name(host, confirm) if wants_name(confirm) else None


def _change(directory: str, goal: SiteGoal, wait_s: float, output: str) -> None:
    """Change the site in `directory`, and print the result."""
    path = Path(local_path(directory))
    if not exists(path / SITE_FILE):
        hint = Hint("cluster init {} --from FOLDER", directory, needs=Needs.NOTHING, condition="if it was lost")
        raise NotFound(f"{directory} holds no site", hint=hint)
    with ProgressLine() as line:
        admin = folder_admin(LocalCluster.load(path / "admin"), wait_s=wait_s, say=line.say, show=line.update)
        change = admin.run(change_site, LocalSite(path, line.say), goal)

    if goal.dry_run:
        text = "\n".join(f"would {step}" for step in change.plan)
    else:
        text = f"{change.left} has left the cluster, and can be switched off\n" if change.left else ""
        text += f"the machines are {', '.join(change.machines)}"
    emit(
        "cluster-change",
        {"plan": change.plan, "dry_run": goal.dry_run, "machines": change.machines},
        output,
        lambda _: text,
    )
