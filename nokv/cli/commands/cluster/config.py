"""`nokv config check | show`: validate and print a topology file."""

import click
import msgspec

from nokv.cli.main import LazyGroup
from nokv.cli.output import emit, output_option
from nokv.local.topology import check_processes, load_topology

COMMANDS = {
    "check": (".cluster.config:check", "Validate a topology file."),
    "show": (".cluster.config:show", "Print it with all defaults filled in."),
}


@click.group(cls=LazyGroup, lazy=COMMANDS)
def config() -> None:
    """Validate or print a topology file, such as raft_config.example.json."""


file_option = click.option("--config", "path", required=True, type=click.Path(), help="Path of the topology file.")


@click.command()
@file_option
@output_option
def check(path: str, output: str) -> None:
    """Validate a topology file. If it has a mistake, print one line and exit with code 2."""
    topology = load_topology(path)
    check_processes(topology, path)
    meta_roots, stores, regions = len(topology.meta_root.peers), len(topology.stores), len(topology.regions)
    payload = {"path": path, "meta_roots": meta_roots, "stores": stores, "regions": regions}
    text = f"{path}: ok, {meta_roots} meta-roots, {stores} stores, {regions} regions"
    emit("config-check", payload, output, lambda _: text)


@click.command()
@file_option
@output_option
def show(path: str, output: str) -> None:
    """Print the topology with every default filled in."""
    payload = msgspec.to_builtins(load_topology(path))
    emit("config", payload, output, lambda _: msgspec.json.format(msgspec.json.encode(payload), indent=2).decode())
