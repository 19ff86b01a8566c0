"""`nokv index add | drop | rebuild`: change the indexes of a declared family, beside its writers."""

import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import click

from nokv.api.losses import replace_hint
from nokv.api.schema import procedures
from nokv.api.schema.driving import finish
from nokv.api.schema.model import Declaration, Definition, State
from nokv.cli.main import LazyGroup
from nokv.cli.output import emit, output_option
from nokv.cli.progress import ProgressLine
from nokv.cli.selection import Selection, declared_families
from nokv.cli.target import Target, database_options, open_data, timeout_option
from nokv.cli.usage import expected_keys
from nokv.errors import Duplicate, SchemaMismatch

COMMANDS = {
    "add": (".data.index:add", "Build an index on some fields."),
    "drop": (".data.index:drop", "Remove an index."),
    "rebuild": (".data.index:rebuild", "Build indexes again from the records."),
}


@click.group(cls=LazyGroup, lazy=COMMANDS)
def index() -> None:
    """Add, drop or rebuild an index of a declared family. `nokv describe` lists them, and `scan --index` reads one."""


@click.command()
@click.argument("family")
@click.argument("name")
@click.argument("fields", metavar="FIELD...", nargs=-1, required=True)
@click.option("--unique", is_flag=True, help="Refuse two records with the same values in these fields.")
@click.option("--casefold", is_flag=True, help="Compare texts without regard to case.")
@database_options
@timeout_option
@output_option
def add(
    family: str,
    name: str,
    fields: tuple[str, ...],
    unique: bool,
    casefold: bool,
    target: Target,
    timeout_s: float,
    output: str,
) -> None:
    """Build the index NAME on these fields of FAMILY. Every program keeps it from then on.

    A FIELD may be a path such as address.city, or a list, which gets an entry for each item. After an interruption, the
    same command continues the build.
    """
    definition = Definition(name, fields, unique, casefold)
    with open_data(target, write=True, timeout_s=timeout_s) as store:
        selection = Selection(store, family)
        present = selection.declared("index add").declaration.index_named(name)
        is_new = present is None or present.state is not State.READY
        with _building(target, selection, definition, timeout_s) as progress:
            finish(procedures.add_index(store, family, definition, progress))
    text = f"built the index {name} of {family}" if is_new else f"the index {name} of {family} exists already"
    emit("index-add", {"family": family, "index": name, "built": is_new}, output, lambda _: text)


@click.command()
@click.argument("family")
@click.argument("index_name", metavar="NAME")
@database_options
@timeout_option
@output_option
def drop(family: str, index_name: str, target: Target, timeout_s: float, output: str) -> None:
    """Remove the index NAME of FAMILY, and keep the records. A program that declares it builds it at its next start."""
    with open_data(target, write=True, timeout_s=timeout_s) as store:
        Selection(store, family).declared("index drop")
        finish(procedures.drop_index(store, family, index_name))
    text = f"dropped the index {index_name} of {family}"
    emit("index-drop", {"family": family, "index": index_name}, output, lambda _: text)


@click.command()
@click.argument("family", required=False)
@click.argument("index_name", metavar="[NAME]", required=False)
@database_options
@timeout_option
@output_option
def rebuild(family: str | None, index_name: str | None, target: Target, timeout_s: float, output: str) -> None:
    """Build the index NAME of FAMILY again from the records, or all of FAMILY, or those of every family.

    Indexes are built one after the other. Each goes on answering until its successor is complete, and stays if the
    build fails. After an interruption, rebuilding that index continues its build.
    """
    rebuilt = []
    with open_data(target, write=True, timeout_s=timeout_s) as store:
        for name in declared_families(store) if family is None else [family]:
            selection = Selection(store, name)
            types = selection.declared("index rebuild")
            definitions = types.declaration.definitions()
            for definition in definitions if index_name is None else [types.index(index_name).definition]:
                with _building(target, selection, definition, timeout_s) as progress:
                    finish(procedures.rebuild_index(store, name, definition.name, progress))
                rebuilt.append({"family": name, "index": definition.name})
    text = "\n".join(f"rebuilt the index {row['index']} of {row['family']}" for row in rebuilt)
    emit("index-rebuild", {"indexes": rebuilt}, output, lambda _: text or "there is no index")


def build_command(family: str, declaration: Declaration, definition: Definition) -> str:
    """Return the command that builds an index or its successor, or continues that build."""
    if any(each.definition == definition for each in declaration.indexes_in(State.READY)):
        return shlex.join(["nokv", "index", "rebuild", family, definition.name])
    options = ["--unique"] * definition.unique + ["--casefold"] * definition.casefold
    return shlex.join(["nokv", "index", "add", family, definition.name, *definition.fields, *options])


@contextmanager
def _building(
    target: Target, selection: Selection, definition: Definition, timeout_s: float
) -> Iterator[procedures.Progress]:
    """Show the progress of one build. If it fails or is interrupted, name the command that completes the index."""
    store: Any = selection.store
    family = str(selection.family)
    command = build_command(family, selection.declared("index").declaration, definition)
    try:
        with ProgressLine() as line:
            total = expected_keys(target, selection, {}, timeout_s) if line.shown else 0
            label = f"building {definition.name} of {family}"
            line.update(label, 0, total, unit="records")
            yield lambda done: line.update(label, done, total, unit="records")
    except (Duplicate, SchemaMismatch) as error:
        declaration = finish(procedures.read_declaration(store, family))
        if declaration is not None and not declaration.outdated:
            outcome = (
                "keeps the index as it was" if definition in declaration.definitions() else "is without this index"
            )
            replace_hint(error, f"{family} {outcome}; correct the records, and then: {command}")
        raise
    except KeyboardInterrupt as stop:
        stop.add_note(f"to continue the build: {command}")
        raise
