"""`nokv describe | patch`: show the declaration of a family, and change fields of one of its records."""

import dataclasses
import json
from typing import Any

import click

from nokv.api.hidden import index_prefix
from nokv.api.literal import printable
from nokv.api.schema.model import Declaration, Field, Phase, State
from nokv.cli.commands.data.index import build_command
from nokv.cli.commands.data.space import ESTIMATED, aligned, exact_option, usage_cells
from nokv.cli.confirm import dry_run_option
from nokv.cli.declared import DeclaredTypes
from nokv.cli.notation import current_notation, key_fields, notation_options, value_text
from nokv.cli.output import counted, emit, output_option, table
from nokv.cli.patches import parse_assignments, patched
from nokv.cli.selection import Selection, declared_families, select
from nokv.cli.target import Target, database_options, target_options, timeout_option
from nokv.cli.usage import measure_entries
from nokv.errors import UsageError

Row = dict[str, Any]


@click.command()
@click.argument("family", required=False)
@database_options
@exact_option
@timeout_option
@output_option
def describe(family: str | None, target: Target, exact: bool, timeout_s: float, output: str) -> None:
    """Show the key, the fields and the indexes of a declared FAMILY, or of all that are declared.

    Each index has its state and its size. An unfinished build or upgrade is shown with the command that continues it.
    """
    with select(target, write=False, timeout_s=timeout_s) as whole:
        store = whole.store
        rows = []
        for name in declared_families(store) if family is None else [family]:
            types = Selection(store, name).declared("describe")
            rows.append({**_description(types), "indexes": _indexes(target, store, types, timeout_s, exact=exact)})
    emit("describe", {"families": rows}, output, _text)


def _description(types: DeclaredTypes) -> Row:
    declaration, schema = types.declaration, types.schema
    return {
        "name": types.family,
        "version": declaration.version,
        "key": str(schema.key),
        "key_fields": list(schema.key_fields),
        "value": str(schema.value),
        "fields": [_field_row(path, field) for path, field in types.fields()],
        "unfinished": _unfinished(types.family, declaration),
    }


def _field_row(path: str, field: Field) -> Row:
    kind = field.type
    text = str(kind)
    if kind.name == "record" or (kind.name == "list" and kind.items is not None and kind.items.name == "record"):
        text = ("record" if kind.name == "record" else "list[record]") + " | None" * kind.is_optional
    row = {"name": path, "stored_as": field.stored, "type": text}
    return row if field.default is None else {**row, "default": json.loads(field.default)}


def _unfinished(family: str, declaration: Declaration) -> Row | None:
    """Describe the work that is running or has been interrupted, if there is any."""
    if declaration.outdated:
        oldest = min(each.version for each in declaration.outdated)
        work, what = "upgrade", f"the upgrade from version {oldest} to {declaration.version}"
        next_step = f"start the program of version {declaration.version}; until then, nothing can be put"
    elif declaration.phase is Phase.ADOPTING:
        work, what, next_step = "adoption", "the check of the existing records", "start the program that declares it"
    elif building := declaration.indexes_in(State.BUILDING):
        work, what = "build", f"the build of {', '.join(index.definition.name for index in building)}"
        next_step = build_command(family, declaration, building[0].definition)
    else:
        return None
    return {"work": work, "description": what, "records_done": declaration.done, "next": next_step}


def _indexes(target: Target, store: Any, types: DeclaredTypes, timeout_s: float, *, exact: bool) -> list[Row]:
    rows = []
    for index in types.declaration.indexes_in(State.BUILDING, State.READY):
        usage = measure_entries(target, store, index_prefix(types.family, index.number), timeout_s, exact=exact)
        size = {"entries": round(usage.keys), "bytes": round(usage.size), "exact": usage.exact}
        rows.append({**dataclasses.asdict(index.definition), "state": index.state.value, **size})
    return rows


def _text(payload: Row) -> str:
    return "\n\n".join(map(_family_text, payload["families"])) or "no family is declared"


def _family_text(family: Row) -> str:
    names = ", ".join(family["key_fields"])
    lines = [f"family   {family['name']}", f"version  {family['version']}", f"key      {names or family['key']}"]
    if not family["fields"]:
        lines.append(f"value    {family['value']}")
    if (work := family["unfinished"]) is not None:
        lines.append(f"warning  {work['description']} is unfinished, after {counted(work['records_done'], 'record')}")
        lines.append(f"next     {work['next']}")
    parts = ["\n".join(map(printable, lines))]
    if family["fields"]:
        parts.append(table(["field", "type", "default"], map(_field_cells, family["fields"])))
    if indexes := family["indexes"]:
        sizes = [["", *usage_cells(row["entries"], row["bytes"], exact=row["exact"])] for row in indexes]
        (_, *size_head), *sizes = aligned([["", "entries", "size"], *sizes])
        rows = [[*_index_cells(row), *size[1:]] for row, size in zip(indexes, sizes, strict=True)]
        estimated = "" if all(row["exact"] for row in indexes) else f"\n{ESTIMATED}"
        parts.append(table(["index", "fields", "state", *size_head], rows) + estimated)
    return "\n\n".join(parts)


def _field_cells(row: Row) -> list[str]:
    is_renamed = row["name"].rpartition(".")[2] != row["stored_as"]
    name = row["name"] + f" (stored as {row['stored_as']})" * is_renamed
    return [name, row["type"], json.dumps(row["default"], ensure_ascii=False) if "default" in row else ""]


def _index_cells(row: Row) -> list[str]:
    traits = ", ".join(name for name in ("unique", "casefold") if row[name])
    return [row["name"], ", ".join(row["fields"]) + (f" ({traits})" if traits else ""), row["state"]]


@click.command()
@click.argument("key")
@click.argument("changes", metavar="FIELD=VALUE...", nargs=-1, required=True)
@target_options
@dry_run_option
@notation_options
@timeout_option
@output_option
def patch(key: str, changes: tuple[str, ...], target: Target, dry_run: bool, timeout_s: float, output: str) -> None:
    """Change fields of the record KEY in a declared family atomically, and print the result.

    The record keeps its other fields and its expiry. Each VALUE is converted by the type of its FIELD, which may be a
    path such as address.city. A list or a record is JSON, and None or null empties an optional field. The exit code is
    3 if the key does not exist.
    """
    with select(target, write=not dry_run, timeout_s=timeout_s) as selection:
        wanted = selection.written_key(key)
        types = selection.declared("patch")
        if types.schema.value.form != "json" or types.schema.value.type.name not in ("record", "dict", "any"):
            problem = f"the values of {types.family!r} have no fields, because they are {types.schema.value}"
            raise UsageError(problem, hint="put --keep-ttl replaces a value")
        assignments = parse_assignments(types.schema.value.type, changes, current_notation())

        def change(_key: bytes, old: bytes | None) -> tuple[bytes, bytes]:
            if old is None:
                raise selection.missing(wanted)
            new = patched(old, assignments)
            types.check(wanted, new)
            return new, new

        if dry_run:
            record, _ = change(wanted, selection.data.get(wanted))
        else:
            record = selection.data._modify(wanted, change)
    if output == "table":  # `emit` would wrap the line, even inside a string.
        click.echo("would store " * dry_run + value_text(record))
    else:
        emit("patch", {**key_fields()(wanted), "value": record, "dry_run": dry_run}, output, str)
