"""`nokv config check | show`: validate and print a topology file."""

from __future__ import annotations

from typing import Any

import click
import msgspec

from nokv.cli.main import LazyGroup
from nokv.cli.output import emit, output_option
from nokv.local.topology import check_processes, load_topology

__all__ = ["check", "config", "show"]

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
    found = load_topology(path)
    check_processes(found, path)
    payload: dict[str, Any] = {
        "path": path,
        "meta_roots": len(found.meta_root.peers),
        "stores": len(found.stores),
        "regions": len(found.regions),
    }
    emit(
        "config-check",
        payload,
        output,
        lambda p: f"{path}: ok, {p['meta_roots']} meta-roots, {p['stores']} stores, {p['regions']} regions",
    )


@click.command()
@file_option
@output_option
def show(path: str, output: str) -> None:
    """Print the topology with every default filled in."""
    found = load_topology(path)
    payload = msgspec.to_builtins(found)
    emit("config", payload, output, lambda p: msgspec.json.format(msgspec.json.encode(p), indent=2).decode())
