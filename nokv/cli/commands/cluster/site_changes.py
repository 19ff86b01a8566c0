"""`nokv cluster add | replace | remove`: change the machines of a site, in its folders and in its running cluster.

A *site* is the directory with a folder for each machine (`nokv.local.site`). A *node* is one machine of it, and its
number is the id of its store and of its meta-root. A change has *arriving* nodes, which join the cluster or take on a
meta-root, and at most one *leaving* node.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path

import click

from nokv.api.hints import Hint, Needs
from nokv.cli.confirm import ask_name, confirm_option, dry_run_option, wants_name
from nokv.cli.options import wait_option
from nokv.cli.output import emit, note, output_option
from nokv.cli.progress import ProgressLine
from nokv.env.paths import local_path
from nokv.errors import NotFound, NotTrusted, Unavailable
from nokv.local.changes import SiteCluster, has_store
from nokv.local.cluster import Machine
from nokv.local.site import Node, Site, edit_site, load_site, parse_machine, write_site
from nokv.rpc.folder import SITE_FILE

__all__ = ["add", "remove", "replace"]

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
    change = _Change(directory, wait_s)
    machines = [parse_machine(text, "--host") for text in hosts]

    # A machine whose store was removed by hand comes back under a new number.
    gone = [
        node.machine.host
        for node in change.before.active
        if node.machine.number in change.state.stores and not (has_store(change.state, node) or node.has_meta_root)
    ]
    site = edit_site(change.before, note, machines, removed=gone)
    arriving = [site.find(machine.host) for machine in machines]

    # When a third machine comes, the second one gets a meta-root too.
    roots = {root.node_id for root in change.state.status.meta_roots}
    without_root = {number for number, view in change.state.stores.items() if view.liveness == "up"} - roots
    for node in site.active:
        if node.has_meta_root and node.machine.number in without_root and node not in arriving:
            arriving.append(node)

    change.run(site, arriving, leaving=None, dry_run=dry_run, output=output)
    if not dry_run and (outdated := change.cluster.outdated_machines(site)):
        names = " and ".join(f"node-{node.machine.number}" for node in outdated)
        note(f"regions get more replicas once you have copied {names} again, restarted there, and repeated this")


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
    """
    change = _Change(directory, wait_s)
    machine: Machine = parse_machine(successor, "--with")
    site = edit_site(change.before, note, [machine], replaced=host)
    change.run(site, [site.find(machine.host)], site.find(host), confirm=confirm, dry_run=dry_run, output=output)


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
    change = _Change(directory, wait_s)
    site = edit_site(change.before, note, removed=[host])
    leaving = site.find(host)
    successor = site.successor_of(leaving)
    arriving = [] if successor is None else [successor]
    change.run(site, arriving, leaving, confirm=confirm, dry_run=dry_run, output=output)


class _Change:
    """One run of a command: the site and its cluster as they were found, and the steps from the plan to the result."""

    def __init__(self, directory: str, wait_s: float) -> None:
        self._path = Path(local_path(directory))
        if not (self._path / SITE_FILE).exists():
            hint = Hint("cluster init {} --from FOLDER", directory, needs=Needs.NOTHING, condition="if it was lost")
            raise NotFound(f"{directory} holds no site", hint=hint)
        self.before = load_site(self._path)
        self._line = ProgressLine()
        advance = partial(self._line.update, "copying", unit="regions")
        self.cluster = SiteCluster(self._path / "admin", wait_s, self._line.say, advance)
        try:
            self.state = self.cluster.state()
        except NotTrusted:  # This kind of Unavailable is about a certificate, and is no reason for a recovery.
            raise
        except Unavailable as error:
            condition = "on a machine that is left, if most are lost for good"
            hint = Hint("cluster recover --db FOLDER", needs=Needs.NOTHING, condition=condition, loses_data=True)
            raise Unavailable(f"the cluster must run for this: {error}", hint=hint) from None

    def run(
        self,
        site: Site,
        arriving: Sequence[Node],
        leaving: Node | None,
        *,
        confirm: str = "",
        dry_run: bool,
        output: str,
    ) -> None:
        """Check and show the steps that lead to `site`, write its folders, and then change the running cluster."""
        self.cluster.check(self.state, self.before, site, leaving)
        steps = self.cluster.plan(self.state, arriving, leaving)
        payload = {"plan": steps, "dry_run": dry_run, "machines": [node.machine.host for node in site.active]}
        if dry_run:
            emit("cluster-change", payload, output, lambda _: "\n".join(f"would {step}" for step in steps))
            return

        note("\n".join(["plan:", *(f"  {step}" for step in steps)]))
        if leaving is not None and wants_name(confirm):
            ask_name(leaving.machine.host, confirm)
        write_site(self._path, site, note)
        with self._line:
            self.cluster.change(site, self._path, arriving, leaving)

        text = "" if leaving is None else f"{leaving.machine.host} has left the cluster, and can be switched off\n"
        text += f"the machines are {', '.join(node.machine.host for node in site.active)}"
        emit("cluster-change", payload, output, lambda _: text)
