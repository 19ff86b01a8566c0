"""`nokv export`: write the keys and values of a directory or a cluster to a file that `nokv import` reads back."""

from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING, BinaryIO, cast

import click

from nokv.api.hidden import check_not_hidden
from nokv.backup.transfer.bulk import BulkRows
from nokv.backup.transfer.destination import check_format, promised_format, writing
from nokv.backup.transfer.rows import KIND_NAMES, CellEncoder, Row, kind_of, write_rows
from nokv.cli.notation import notation_options
from nokv.cli.output import counted, note
from nokv.cli.progress import ProgressLine
from nokv.cli.selection import select
from nokv.cli.target import Target, open_target, target_options, timeout_option
from nokv.cluster.keyspace import PLAIN_NAME
from nokv.engine.directory.privacy import is_private
from nokv.errors import UsageError

if TYPE_CHECKING:
    from nokv.api.schema.reading import FieldReads


@click.command()
@click.argument("file", type=click.Path(allow_dash=True))
@target_options
@click.option("--prefix", help="Export only keys that start with this prefix.")
@click.option("--start", help="Start at this key.")
@click.option("--end", help="Stop before this key.")
@click.option("--force", is_flag=True, help="Overwrite FILE even if it is not empty.")
@click.option(
    "--format",
    "kind",
    type=click.Choice(list(KIND_NAMES)),
    help="File format.  [default: detected from the extension, or else jsonl]",
)
@click.option("--bom", is_flag=True, help="Start with a byte-order mark, so that Excel recognizes UTF-8.")
@click.option(
    "--verbatim",
    is_flag=True,
    help="Write the text of every CSV cell as it is stored. A spreadsheet may then evaluate it as a formula.",
)
@click.option("--raw", is_flag=True, help="Write the stored keys and values of a declared family, and not its fields.")
@notation_options
@timeout_option
def export(
    file: str,
    target: Target,
    prefix: str | None,
    start: str | None,
    end: str | None,
    force: bool,
    kind: str | None,
    bom: bool,
    verbatim: bool,
    raw: bool,
    timeout_s: float,
) -> None:
    """Write keys and values in key order to FILE (- for standard output), as JSON, CSV or Parquet.

    A declared family gets a column for each field and for each part of the key, with their types in Parquet.
    `nokv import` reads that into a family with the same declaration.

    A name that ends in .gz is compressed, and one that stands for another format, such as .xlsx or .zip, is refused.
    `nokv import` reads keys and values back exactly. A CSV cell that a spreadsheet would evaluate as a formula is
    prefixed with text: or written as b64:..., and a warning counts such cells. For programs other than spreadsheets,
    use --verbatim, and import such a file with --verbatim too.

    A non-empty FILE is refused without --force, and is replaced only once all rows are on disk. A named pipe or a
    device is written to directly.

    A file holds one column family. If named families have keys to export, --family must choose one, or "plain".
    """
    # 1. Turn --prefix, --start and --end into bytes. The stored keys decide whether a word is text or a typed key.
    check_not_hidden(target.family or PLAIN_NAME)
    bounds: dict[str, bytes] = {}
    if (prefix, start, end) != (None, None, None):
        with select(target, write=False, timeout_s=timeout_s) as selection:
            bounds = selection.bounds(prefix, start, end)

    # 2. Choose the format, and refuse a file name that promises one that cannot be written.
    hint = "name it .parquet, or .jsonl, .json, .csv or .tsv, each also with .gz; - writes to standard output"
    name = file.lower().removesuffix(".gz")
    kind = kind or ("parquet" if promised_format(name) == "Parquet" else kind_of(file))
    text_formats = [title for title in KIND_NAMES.values() if title != "Parquet"]
    check_format(file, ["Parquet"] if kind == "parquet" else ["gzip", *text_formats], hint=hint)
    if promised_format(name) not in (None, KIND_NAMES[kind]):
        note(f"warning  {file} gets {KIND_NAMES[kind]} despite its name; import it with --format {kind}")
    if kind == "parquet":  # A missing extra is reported before the file is created.
        from nokv.backup.transfer.parquet_writing import text_columns, write_parquet

    # 3. Write the rows.
    encoder = CellEncoder(verbatim=verbatim)
    at = None if target.family in (None, PLAIN_NAME) else 0  # A declaration and its records need one snapshot.
    with open_target(target, write=False, timeout_s=timeout_s, at=at) as db:
        if target.family is None:
            _refuse_other_families(db, bounds)
        reads = None if raw else _fields_of(db)
        if reads is not None:
            from nokv.backup.transfer.record_writing import write_record_parquet, write_records
        private = target.workdir is None or is_private(target.workdir)
        with writing(file, private=private, force=force) as stream, ProgressLine() as line:
            shows_progress = line.shown and not stream.isatty()
            total = db.estimate_bytes(**bounds) if shows_progress else 0

            def read(label: str) -> Iterator[Row]:
                return line.follow(label, db.rows(**bounds), total) if shows_progress else db.rows(**bounds)

            if kind == "parquet":
                if bom or stream.isatty():
                    raise UsageError("Parquet is not text", hint="write it to a file or a pipe, without --bom")
                binary, expiring = cast(BinaryIO, stream.stream), db.expiring(**bounds)
                if reads is not None:
                    rows = write_record_parquet(read, reads, binary, expiring=expiring)
                else:
                    # The schema comes before the rows, so a first pass finds out which columns hold only text.
                    text = text_columns(read("examined"))
                    rows = write_parquet(read("exported"), binary, text, expiring=expiring)
            else:
                stream.write("\ufeff" if bom else "")
                expiring = kind in ("csv", "tsv") and db.expiring(**bounds)  # The header needs a column for that.
                write = write_rows if reads is None else partial(write_records, reads=reads)
                rows = write(
                    read("exported"), stream, kind, expiring=expiring, terminal=stream.isatty(), encoder=encoder
                )

    # 4. Report the result, and the cells that were not written as they are stored.
    note(f"{rows} rows exported")
    if encoder.escaped:
        note(
            f"warning  wrote {counted(encoder.escaped, 'cell')} as text:... or b64:..., which a spreadsheet or an "
            "import could otherwise misread; --verbatim writes text as it is"
        )
    if encoder.binary:
        caveat = ", which a verbatim import does not decode" if verbatim else ""
        note(f"warning  wrote {counted(encoder.binary, 'cell')} of binary data as b64:...{caveat}")


def _fields_of(db: BulkRows) -> FieldReads | None:
    """Return the reader of a declared family's columns, or None if its keys and values are exported as stored."""
    if db.name == PLAIN_NAME:
        return None
    from nokv.api.schema.reading import FieldReads
    from nokv.backup.transfer.declared import keeper_of_all_records
    from nokv.backup.transfer.record_cells import table_columns

    if (keeper := keeper_of_all_records(db)) is None:
        return None
    reads = FieldReads(keeper.declaration.schema)
    if table_columns(reads) is None:
        note(f"warning  columns cannot hold the rows of {db.name}, so they are written as keys and values")
        return None
    return reads


def _refuse_other_families(db: BulkRows, bounds: dict[str, bytes]) -> None:
    """Raise UsageError if a named family has keys within `bounds`, which an export of the plain one would lack."""
    filled = [name for name in db.families() if db.family(name).has_keys(**bounds)]
    if filled:
        raise UsageError(
            f"nothing was exported, because a file holds one family, and these have keys too: {', '.join(filled)}",
            hint=f"export each with --family NAME, and the default one with --family {PLAIN_NAME}; a backup holds all",
        )
