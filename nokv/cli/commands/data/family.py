"""`nokv family create | drop`: add a column family to a directory or a cluster, or delete one."""

from contextlib import suppress

import click

from nokv.api.hidden import check_not_hidden
from nokv.cli.confirm import ask_name, confirm_option, dry_run_option, wants_name
from nokv.cli.main import LazyGroup
from nokv.cli.notation import current_types, print_by
from nokv.cli.output import emit, note, output_option
from nokv.cli.selection import Selection
from nokv.cli.target import Target, database_options, open_data, timeout_option
from nokv.engine.directory.mode import STANDALONE
from nokv.engine.keyversions import VERSIONS_FAMILY
from nokv.engine.tree.versions import RESERVED_FAMILIES
from nokv.errors import Corruption, NotSupported, UsageError

COMMANDS = {
    "create": (".data.family:create", "Create an empty column family."),
    "drop": (".data.family:drop", "Delete a column family with all its keys."),
}


@click.group(cls=LazyGroup, lazy=COMMANDS)
def family() -> None:
    """Create or drop a column family. `nokv families` lists them. etcd and TiKV have none."""


@click.command()
@click.argument("name")
@database_options
@timeout_option
@output_option
def create(name: str, target: Target, timeout_s: float, output: str) -> None:
    """Create the column family NAME, unless it exists."""
    check_not_hidden(name)
    with open_data(target, write=True, timeout_s=timeout_s) as store:
        is_directory = store.mode == STANDALONE
        if is_directory and name == VERSIONS_FAMILY:
            raise UsageError(f"a directory uses the name {name} for the versions of its keys", hint="choose another")
        is_new = name not in store.families()
        store.family(name, create=True)
    if is_new and is_directory and name in RESERVED_FAMILIES:
        note(f"a cluster uses the name {name}, so this family cannot be dropped, and its data prevents a promotion")
    text = f"created the family {name}" if is_new else f"the family {name} exists already"
    emit("family-create", {"family": name, "created": is_new}, output, lambda _: text)


@click.command()
@click.argument("family", metavar="NAME")
@database_options
@confirm_option
@dry_run_option
@timeout_option
@output_option
def drop(family: str, target: Target, confirm: str, dry_run: bool, timeout_s: float, output: str) -> None:
    """Delete the column family NAME and all its keys. On a terminal, this asks for the name again."""
    with open_data(target, write=not dry_run, timeout_s=timeout_s) as store:
        selection = Selection(store, family)
        if selection.family is None:
            raise UsageError("the plain family cannot be dropped", hint="del --prefix deletes keys")
        with suppress(Corruption, NotSupported):  # A declaration that cannot be read goes with its family.
            print_by(selection.types)
        what = family if current_types() is None else f"{family}, its declaration and its indexes,"
        if dry_run:
            text = f"would drop the family {what} with {selection.preview() or 'no keys'}"
        else:
            if wants_name(confirm):
                effect = "" if confirm else f"This drops {what} with {selection.preview() or 'no keys'}"
                ask_name(family, confirm, effect)
            store.drop_family(family)
            text = f"dropped the family {family}"
    emit("family-drop", {"family": family, "dry_run": dry_run}, output, lambda _: text)
