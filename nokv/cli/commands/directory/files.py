"""`nokv wal dump`, `manifest show`, `sst show` and `blob show`: print the contents of a directory's files."""

from typing import TYPE_CHECKING

import click

from nokv.api.literal import format_literal
from nokv.cli.main import LazyGroup
from nokv.cli.output import emit, emit_rows, limited, output_option, table, terminal_limit
from nokv.cli.target import db_option
from nokv.errors import UsageError

if TYPE_CHECKING:
    from nokv.engine.tools.reports import EntryRow, ManifestReport, RecordCounts, RecordRow, TableReport, ValueRow

DETAILS = ("sequence", "operations", "group", "entries", "reason", "expected", "found")
"""The optional fields of a log record, which its line shows as name=value."""
KEY_CHARACTERS = 40

workdir_option = db_option("workdir", unless=("directory",))
limit_option = click.option(
    "--limit", type=click.IntRange(0), default=0, help="Maximum number of entries; 0 means all."
)


@click.group(cls=LazyGroup, lazy={"dump": (".directory.files:dump", "Print every record, oldest first.")})
def wal() -> None:
    """Inspect the write-ahead log of a directory."""


@click.group(cls=LazyGroup, lazy={"show": (".directory.files:sst_show", "Print a table's properties or entries.")})
def sst() -> None:
    """Inspect table files (NNNNNN.sst)."""


@click.group(cls=LazyGroup, lazy={"show": (".directory.files:blob_show", "List the values in a value file.")})
def blob() -> None:
    """Inspect value files (NNNNNN.val), which hold large values."""


@click.group(
    cls=LazyGroup,
    lazy={"show": (".directory.files:manifest_show", "List the levels, tables, value files and column families.")},
    invoke_without_command=True,
)
@db_option("workdir", env=False)
@output_option
@click.pass_context
def manifest(context: click.Context, workdir: str | None, output: str) -> None:
    """Inspect the manifest of a directory. Without a subcommand, this is the same as `manifest show`."""
    if context.invoked_subcommand is None:
        show_manifest(workdir, output)


# -- wal dump ---------------------------------------------------------------------------------------------------------
@click.command("dump")
@workdir_option
@click.argument("directory", required=False, type=click.Path())
@click.option("--payload", is_flag=True, help="Also print each record's bytes in hex.")
@click.option("--counts", is_flag=True, help="Print only the number of records and bytes, by type and Raft group.")
@output_option
def dump(workdir: str | None, directory: str | None, payload: bool, counts: bool, output: str) -> None:
    """Print each record of the write-ahead log: segment, offset, type, size and a summary.

    A log that is being written is read up to its current end. For a damaged log, print what is readable in each segment
    and where the damage is, and exit with code 6.
    """
    from nokv.cluster.multiraft.inspect import describe_record
    from nokv.engine.tools.inspect import count_records, log_records
    from nokv.env.files import OsFiles

    if (workdir is None) == (directory is None):
        raise UsageError("name exactly one directory", hint="give DIR, or --db DIR")
    path = str(workdir or directory)
    records, damage = log_records(OsFiles(), path, describe=describe_record, payload=payload and not counts)
    if counts:
        emit("wal-counts", count_records(records), output, _counts_text)
    else:
        emit_rows("wal-records", records, output, _record_line)
    if damage is not None:
        raise damage


def _record_line(row: RecordRow) -> str:
    more = " ".join(f"{key}={row.get(key)}" for key in DETAILS if key in row)
    size = "-" if row["size"] is None else row["size"]
    line = f"{row['segment']:>10} {row['offset']:>10} {row['name']:<16} {size:>9} {more}".rstrip()
    return f"{line} {row['payload'].hex()}" if "payload" in row else line


def _counts_text(payload: RecordCounts) -> str:
    columns = ["name", "type", "group", "records", "bytes"]
    shown = table(columns, ([row.get(column) for column in columns] for row in payload["rows"]))
    unreadable = payload["unreadable"]
    return f"{shown}\nunreadable ranges: {unreadable}" if unreadable else shown


# -- manifest show ----------------------------------------------------------------------------------------------------
@click.command("show")
@workdir_option
@click.argument("directory", required=False, type=click.Path())
@output_option
def manifest_show(workdir: str | None, directory: str | None, output: str) -> None:
    """List the levels, tables, value files and column families in the manifest.

    If the manifest is corrupt, print the position and exit with code 6.
    """
    show_manifest(directory or workdir, output)


def show_manifest(workdir: str | None, output: str) -> None:
    from nokv.engine.tools.inspect import manifest_values
    from nokv.env.files import OsFiles

    if workdir is None:
        raise UsageError("no directory was named", hint="nokv manifest show DIR")
    emit("manifest", manifest_values(OsFiles(), workdir), output, _manifest_text)


def _manifest_text(payload: ManifestReport) -> str:
    columns = ["level", "table", "size", "entries", "smallest", "largest"]
    shown = [
        (row["level"], row["number"], row["size"], row["entries"], _key(row["smallest"]), _key(row["largest"]))
        for row in payload["tables"]
    ]
    named = ", ".join(f"{family}={number}" for family, number in payload["families"].items())
    parts = [f"{payload['path']}: {payload['edits']} edits, last sequence {payload['last_sequence']}"]
    parts += [f"families: {named}", table(columns, shown)]
    if payload["value_files"]:
        keys = ["number", "size", "records", "value_bytes", "dead_bytes"]
        cells = [[row.get(key) for key in keys] for row in payload["value_files"]]
        parts.append(table(["value file", *keys[1:]], cells))
    return "\n".join(parts)


def _key(key: bytes) -> str:
    """Format an internal key as family:key, using the syntax of `nokv.api.literal`."""
    if not key:
        return "-"
    family_id, user_key = key[0], key[1:]
    return f"{family_id}:{format_literal(user_key, limit=terminal_limit(KEY_CHARACTERS))}"


# -- sst show ---------------------------------------------------------------------------------------------------------
@click.command("show")
@click.argument("file", type=click.Path())
@click.option("--entries", is_flag=True, help="Print each entry's family, sequence number, kind, size and key.")
@click.option("--check", is_flag=True, help="Read the whole file and verify its checksums.")
@limit_option
@output_option
def sst_show(file: str, entries: bool, check: bool, limit: int, output: str) -> None:
    """Print a table's properties, or its entries. If it is corrupt, print the position and exit with code 6."""
    from nokv.engine.tools.inspect import table_entries, table_properties
    from nokv.env.files import OsFiles

    if entries:
        emit_rows("table-entries", limited(table_entries(OsFiles(), file, check=check), limit), output, _entry_line)
    else:
        emit("table", table_properties(OsFiles(), file, check=check), output, _properties_text)


def _properties_text(payload: TableReport) -> str:
    rows = [(name, _key(value) if isinstance(value, bytes) else value) for name, value in payload.items()]
    return table(["property", "value"], rows)


def _entry_line(row: EntryRow) -> str:
    line = f"{row['family']:>3} {row['sequence']:>12} {row['kind']:<18} {row['size']:>10}  {format_literal(row['key'])}"
    if "value_file" in row:
        line += f"  in {row['value_file']:06d}.val at {row['offset']}"
    return line


# -- blob show --------------------------------------------------------------------------------------------------------
@click.command("show")
@click.argument("file", type=click.Path())
@click.option("--check", is_flag=True, help="Also read each value and verify its checksum.")
@limit_option
@output_option
def blob_show(file: str, check: bool, limit: int, output: str) -> None:
    """Print each value's offset, family, sequence number, size, checksum and key.

    If the file is corrupt, print the position and exit with code 6.
    """
    from nokv.engine.tools.inspect import value_records
    from nokv.env.files import OsFiles

    rows = limited(value_records(OsFiles(), file, check=check), limit)
    emit_rows("value-records", rows, output, _value_line)


def _value_line(row: ValueRow) -> str:
    return (
        f"{row['offset']:>12} {row['family']:>3} {row['sequence']:>12} {row['size']:>10} {row['crc32c']:08x}"
        f"  {format_literal(row['key'])}"
    )
