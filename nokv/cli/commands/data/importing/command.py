"""The options of `nokv import`, its steps and its report."""

import codecs
import os
from contextlib import ExitStack, closing
from typing import TYPE_CHECKING, Any

import click

from nokv.api.literal import format_literal
from nokv.backup.transfer.foreign import open_foreign
from nokv.backup.transfer.partitions import TYPES
from nokv.backup.transfer.repeats import RepeatedKeys
from nokv.backup.transfer.rows import CELL_CHARACTERS_MAX, COLUMNS, KIND_NAMES, SKIPPED, Layout
from nokv.cli.commands.data.importing.loading import import_file, import_pairs, key_text, noting
from nokv.cli.commands.data.importing.sources import Source, check_source, stores_objects
from nokv.cli.commands.data.importing.targets import DryRun, existing_folder, keeper_at, open_destination
from nokv.cli.confirm import confirm_option, dry_run_option
from nokv.cli.output import counted, emit, note, output_option
from nokv.cli.target import Target, target_options, timeout_option
from nokv.errors import UsageError

if TYPE_CHECKING:
    from nokv._ext.typed.entries import Keeper

SEPARATOR_NAMES = {"comma": ",", "semicolon": ";", "tab": "\t", "\\t": "\t", "pipe": "|"}


def _encoding(_ctx: click.Context, _param: click.Parameter, value: str | None) -> str | None:
    """Check --encoding, and return Python's name for it."""
    if value is None:
        return None
    try:
        name = codecs.lookup(value).name
        b"a".decode(name, "ignore")  # rejects Python's bytes-to-bytes codecs
    except LookupError, UnicodeError:
        raise UsageError(
            f"unknown encoding {value!r}", hint="for example utf-8, utf-16-le, cp1252, shift_jis"
        ) from None
    return name


def _separator(_ctx: click.Context, _param: click.Parameter, value: str | None) -> str | None:
    if value is None:
        return None
    separator = SEPARATOR_NAMES.get(value, value)
    if len(separator) != 1 or separator in '"\r\n':
        raise UsageError(f"--separator takes one character, not {value!r}", hint=" | ".join(SEPARATOR_NAMES))
    return separator


def _columns(value: str | None, *, keyed: bool) -> tuple[str, ...] | None:
    """Parse --columns. Any names are allowed if the rows are `keyed`, that is, stored as JSON objects."""
    if value is None:
        return None
    names = tuple(name.strip() if keyed else name.strip().lower() for name in value.split(","))
    kept = [name for name in names if name != SKIPPED]
    hint = "for example key,value; - stands for a column to leave out: -,key,value"
    if not kept or "" in kept or len(set(kept)) != len(kept):
        raise UsageError(f"--columns {value}: each column needs a name of its own", hint=hint)
    has_key_and_value = "key" in kept and "value" in kept
    are_all_known = all(name in COLUMNS for name in kept)
    if not keyed and not (has_key_and_value and are_all_known):
        raise UsageError(
            f"--columns {value}: it names key and value once each, and may name expires_at_ms",
            hint=f"{hint}; other names need --key-column or --number-rows",
        )
    return names


def _partition_types(_ctx: click.Context, _param: click.Parameter, values: tuple[str, ...]) -> dict[str, str]:
    types = {}
    for value in values:
        name, _, kind = value.rpartition(":")
        if not name or kind not in TYPES:
            raise UsageError(f"--partition-type takes NAME:TYPE, not {value!r}", hint=" | ".join(TYPES))
        types[name] = kind
    return types


@click.command("import")
@click.argument("file", type=click.Path(allow_dash=True), required=False)
@target_options
@click.option(
    "--from-leveldb", metavar="DIR", type=click.Path(), help="Import this LevelDB directory instead of a file."
)
@click.option(
    "--from-rocksdb", metavar="DIR", type=click.Path(), help="Import this RocksDB directory instead of a file."
)
@click.option("--column-family", help="The RocksDB column family to import.")
@click.option(
    "--format",
    "kind",
    type=click.Choice(list(KIND_NAMES)),
    help="File format.  [default: detected from the extension, or else the content]",
)
@click.option("--encoding", callback=_encoding, help="Encoding of a file without a byte-order mark.  [default: utf-8]")
@click.option(
    "--separator",
    callback=_separator,
    help='CSV column separator: one character, or "tab".  [default: detected from the header]',
)
@click.option(
    "--columns",
    metavar="NAMES",
    help="Names for the columns of a CSV file without a header, or of a Parquet file, such as key,value. A - skips a "
    "column. Add --skip-lines 1 to replace a CSV header.",
)
@click.option(
    "--skip-lines", type=click.IntRange(0), default=0, help="Number of lines to skip at the top of a text file."
)
@click.option(
    "--verbatim", is_flag=True, help="Take every CSV cell as literal text, including b64:..., text:... and 4.9E+11."
)
@click.option(
    "--quoted",
    "quoted_cells",
    is_flag=True,
    help="Treat quotes in a TSV file as enclosing a cell, as spreadsheets write them.",
)
@click.option(
    "--key-column",
    metavar="NAME[:TYPE]",
    multiple=True,
    help="Use this column or field as the key, and store the whole row as a JSON object. Repeat it for a key of "
    "several parts. TYPE is str, int, float, date, datetime or uuid.",
)
@click.option(
    "--number-rows",
    is_flag=True,
    help="Store the whole row as a JSON object, with its number, from 0, as the key or as the last part of the key.",
)
@click.option("--raw", is_flag=True, help="Read stored keys and values, even if the family is declared.")
@click.option("--keep-last", is_flag=True, help="Keep the last of several rows with one key, instead of stopping.")
@click.option("--drop-fields", is_flag=True, help="Leave out the fields that would not be stored, instead of stopping.")
@click.option("--header", is_flag=True, help="Take the first line of a CSV file as its header, even if it has numbers.")
@click.option("--pad-rows", is_flag=True, help="Take the missing cells of a short CSV row as empty.")
@click.option(
    "--cell-mib",
    type=click.IntRange(1, 1024),
    default=CELL_CHARACTERS_MAX >> 20,
    show_default=True,
    help="Maximum size of a multi-line CSV cell, in MiB.",
)
@click.option(
    "--partition-type",
    "partition_types",
    metavar="NAME:TYPE",
    multiple=True,
    callback=_partition_types,
    help="Type of a column that subdirectories such as year=2023 hold: str, int, float, bool or datetime.",
)
@click.option(
    "--ignore-table-log",
    is_flag=True,
    help="Import all Parquet files of a Delta Lake, Iceberg or Hudi table, including deleted and replaced rows.",
)
@confirm_option
@dry_run_option
@timeout_option
@output_option
def import_(
    file: str | None,
    target: Target,
    from_leveldb: str | None,
    from_rocksdb: str | None,
    column_family: str | None,
    kind: str | None,
    encoding: str | None,
    separator: str | None,
    columns: str | None,
    skip_lines: int,
    verbatim: bool,
    quoted_cells: bool,
    key_column: tuple[str, ...],
    number_rows: bool,
    raw: bool,
    keep_last: bool,
    drop_fields: bool,
    header: bool,
    pad_rows: bool,
    cell_mib: int,
    partition_types: dict[str, str],
    ignore_table_log: bool,
    confirm: str,
    dry_run: bool,
    timeout_s: float,
    output: str,
) -> None:
    """Store every row of FILE (- for standard input), or the contents of a LevelDB or RocksDB directory.

    FILE is JSON Lines, {"key": "...", "value": "..."}, one JSON array of such objects, or CSV or Parquet with the
    columns key and value. Text may be compressed with gzip. A value that is a JSON object, list or number is stored as
    JSON text. With --key-column or --number-rows, any table or sequence of objects can be imported. A key that is not
    one column of text is encoded for `db.typed`. A directory of Parquet files is one table, to which subdirectories
    such as year=2023 add a column.

    For a declared family, FILE has a column for each field and for each part of the key, as `nokv export` writes it.
    Each cell is converted by its declared type, a missing column gets its default, and the indexes are kept.

    A CSV cell b64:... holds bytes. The prefix text: is removed if the rest starts with b64:, text: or a formula
    character (= + - @), which reverses the escaping of `nokv export`.

    The whole file is checked first. A bad row, a repeated key or a field that would not be stored stops the import
    before anything is written. With --keep-last, rows are instead stored as they are read, unless the family is
    declared. They are durable when the command returns, and importing the same file again is harmless. A directory or a
    column family that does not exist is created.
    """
    # 1. Check the options and the source, before anything is created.
    foreign_options = {"leveldb": from_leveldb, "rocksdb": from_rocksdb}
    foreign = {engine: path for engine, path in foreign_options.items() if path is not None}
    folder = check_source(file, foreign, ignore_log=ignore_table_log)
    keeper = keeper_at(target, timeout_s)
    has_fields = False
    if keeper is not None and not raw:
        from nokv.backup.transfer.record_reading import reads_records

        has_fields = reads_records(keeper, is_keyed=bool(key_column) or number_rows)
    names = _columns(columns, keyed=bool(key_column) or number_rows or has_fields)
    if partition_types and folder is None:
        raise UsageError("--partition-type is for a directory of Parquet files", hint="leave it out")
    layout = Layout(
        separator=separator,
        columns=names,
        skip=skip_lines,
        verbatim=verbatim,
        cell_characters_max=cell_mib << 20,
        key_column=key_column,
        quoted=quoted_cells,
        number_rows=number_rows,
        pad_rows=pad_rows,
        drop_fields=drop_fields,
        has_header=header,
    )
    if header and names is not None:
        raise UsageError("--header and --columns exclude each other", hint="--skip-lines 1 --columns replaces a header")
    if foreign and stores_objects(layout):
        raise UsageError("--key-column and --number-rows are for a file", hint="leave them out")
    if foreign and (kind or encoding or layout != Layout()):
        raise UsageError("--format, --encoding, --columns and the like are for a file", hint="leave them out")
    if column_family is not None and from_rocksdb is None:
        raise UsageError("--column-family is for --from-rocksdb", hint="--family NAME chooses the family to write")

    # 2. Open a foreign database first, so that one that cannot be read leaves no empty target behind. Then copy.
    is_new = target.workdir is not None and not os.path.exists(target.workdir)
    with ExitStack() as opened:
        repeats = opened.enter_context(closing(RepeatedKeys()))
        pairs = None
        if foreign:
            ((kind, file),) = foreign.items()  # The report names the engine as the format, and its path as the file.
            scratch = None if target.workdir is None else existing_folder(target.workdir)
            pairs = opened.enter_context(open_foreign(kind, file, scratch, column_family))
        db = DryRun(opened, target, timeout_s) if dry_run else open_destination(opened, target, timeout_s, confirm)
        if is_new and not dry_run:
            note(f"{target.workdir} is a new directory")
        if is_new and not keep_last and not isinstance(db, DryRun):  # Nothing follows the log of this directory yet.
            db.bypass_log()
        try:
            if pairs is not None:
                rows = import_pairs(db, pairs)
            else:
                assert file is not None
                source = Source(
                    path=file,
                    folder=folder,
                    kind=kind,
                    encoding=encoding,
                    layout=layout,
                    partition_types=partition_types,
                    keep_last=keep_last,
                    keeper=keeper,
                    has_fields=has_fields,
                )
                rows, kind = import_file(db, source, repeats, target.workdir)
        finally:
            with noting(lambda: "an unknown part of the rows is stored; importing them again does no harm"):
                db.sync()  # An error reports the rows before it as stored, so they must be durable too.

    # 3. Report the result.
    _report_import(file, kind, rows, repeats, db if isinstance(db, DryRun) else None, keeper, output)


def _report_import(
    file: str | None,
    kind: str | None,
    rows: int,
    repeats: RepeatedKeys,
    dry_run: DryRun | None,
    keeper: Keeper | None,
    output: str,
) -> None:
    """Print how many rows were imported, or would be, and how many of them have replaced others."""
    payload: dict[str, Any] = {"file": file, "format": kind, "rows": rows}
    text = f"{rows} rows imported"
    if dry_run is not None:
        payload |= {"dry_run": True, "replaced": dry_run.replaced}
        text = f"would import {rows} rows; {dry_run.replaced} of them differ from a stored value, which would be lost"
    payload |= {"keys": rows - repeats.count, "repeated": repeats.count, "repeated_key": repeats.example}
    if repeats.example is not None:
        text += (
            f"\n{counted(repeats.count, 'row')} {'would replace' if dry_run else 'replaced'} an earlier row "
            f"with the same key, such as {key_text(repeats.example, keeper, format_literal)}, "
            f"which leaves {counted(rows - repeats.count, 'key')}"
        )
    emit("import", payload, output, lambda _: text)
