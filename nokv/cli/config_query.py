"""`nokv-config stores | regions | coordinator | pd | catalog`: print one part of a topology file for a script.

The format `simple` prints one line per entry with tab-separated fields, and `json` prints a list of objects. `--field`
selects a single field.
"""

import json
from collections.abc import Callable
from typing import Any, NoReturn

try:
    import click

    from nokv.local.topology import CoordinatorSection, StoreSection, Topology, load_scoped
except ModuleNotFoundError as error:
    # A missing module of NoKV itself is a bug. Any other means that the extra `server` is not installed.
    if (error.name or "").partition(".")[0] == "nokv":
        raise
    from nokv.cli.missing import exit_without_extra

    exit_without_extra("nokv-config", "server", str(error.name))

from nokv.errors import UsageError

Row = dict[str, Any]


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
def config_query() -> None:
    """Print one part of a topology file, for use in scripts."""


def _stores(topology: Topology) -> list[Row]:
    return [{"store_id": store.store_id, "addr": store.addr, "work_dir": store.work_dir} for store in topology.stores]


def _regions(topology: Topology) -> list[Row]:
    return [
        {
            "id": region.id,
            "start_key": region.start_key,
            "end_key": region.end_key,
            "peers": [f"{peer.store_id}:{peer.peer_id}" for peer in region.peers],
        }
        for region in topology.regions
    ]


def _coordinator(topology: Topology) -> list[Row]:
    return [{"addr": topology.coordinator.addr, "work_dir": topology.coordinator.work_dir}]


def _catalog(topology: Topology) -> list[Row]:
    """Return the initial replicas of each store, one row per peer."""
    return [
        {
            "store_id": peer.store_id,
            "region_id": region.id,
            "peer_id": peer.peer_id,
            "start_key": region.start_key,
            "end_key": region.end_key,
        }
        for region in topology.regions
        for peer in region.peers
    ]


def _text(value: Any) -> str:
    """Format one field for the format `simple`: a list with commas, and an empty string as "-"."""
    return ",".join(value) if isinstance(value, list) else str(value) or "-"


def _print(rows: list[Row], form: str, field: str | None) -> None:
    """Print the rows in the format `form`. With `field`, print only that field of each."""
    if field is not None:
        field = "work_dir" if field == "workdir" else field
        if rows and field not in rows[0]:
            raise UsageError(f"no field {field!r} here", hint=f"one of: {', '.join(rows[0])}")
        rows = [{field: row[field]} for row in rows]
    if form == "json":
        click.echo(json.dumps(rows if field is None else [row[field] for row in rows], indent=2))
        return
    for row in rows:
        click.echo("\t".join(_text(value) for value in row.values()))


def _command(
    name: str, rows: Callable[[Topology], list[Row]], text: str, *, only: type | None = None, hidden: bool = False
) -> None:
    """Add a subcommand that prints `rows`. `only` is the class of the section that it reads, for `load_scoped`."""

    @config_query.command(name, help=text, hidden=hidden)
    @click.option(
        "--config",
        "path",
        default="raft_config.json",
        show_default=True,
        type=click.Path(),
        help="Path of the topology file.",
    )
    @click.option(
        "--format",
        "form",
        type=click.Choice(["simple", "json"]),
        default="simple",
        show_default=True,
        help="Output format.",
    )
    @click.option(
        "--scope",
        type=click.Choice(["host", "docker"]),
        default="host",
        show_default=True,
        help="Use the host addresses or the Docker addresses from the file.",
    )
    @click.option("--field", help="Print only this field.")
    def command(path: str, form: str, scope: str, field: str | None) -> None:
        _print(rows(load_scoped(path, scope, only)), form, field)


_command("stores", _stores, "List the stores: store_id, addr, work_dir.", only=StoreSection)
_command("regions", _regions, "List the initial regions: id, start_key, end_key, peers (store:peer).")
_command("coordinator", _coordinator, "Print the coordinator: addr, work_dir.", only=CoordinatorSection)
_command("pd", _coordinator, "Alias of coordinator.", only=CoordinatorSection, hidden=True)
_command("catalog", _catalog, "List the initial replicas: store_id, region_id, peer_id, start_key, end_key.")


def run(argv: list[str] | None = None) -> int:
    """Run `nokv-config` with these arguments, or with those of the process, and return its exit code."""
    from nokv.cli.main import run_command

    return run_command(config_query, argv, "nokv-config")


def main() -> NoReturn:
    raise SystemExit(run())
