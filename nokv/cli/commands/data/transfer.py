"""`nokv import`: store the rows of a file in a directory or a cluster.

The formats and the file handling are in `nokv.backup.transfer`.

An import checks its options and its source first, so that a mistake creates no directory. A reader for the format
then yields batches of rows. Only the whole file shows whether a key is repeated, so all rows are checked before
`_Loader` stores the first one, and a refused file changes nothing. With --keep-last, each batch is stored as it
arrives. Storing is not atomic, because a file may be larger than memory, so an error says how many rows were stored.

The rows for a declared family are converted and checked by its types (`nokv.backup.transfer.record_reading`).

A dry run has `_DryRun` in the place of the target. A foreign source is the directory of another engine: LevelDB or
RocksDB.
"""

import codecs
import io
import os
import stat
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext
from dataclasses import dataclass, replace
from operator import itemgetter
from typing import TYPE_CHECKING, Any, BinaryIO, NamedTuple

import click

from nokv._ext.text.pages import without_expiry
from nokv.api.encodings import UNKNOWN, Note, encoding_of_bytes
from nokv.api.hidden import check_not_hidden
from nokv.api.literal import format_literal
from nokv.backup.opening import require_readable
from nokv.backup.transfer.bad_rows import MEMORY_HINT, shown
from nokv.backup.transfer.bulk import BulkRows, pages_of
from nokv.backup.transfer.destination import promised_format
from nokv.backup.transfer.foreign import KINDS as FOREIGN
from nokv.backup.transfer.foreign import foreign_kind, open_foreign
from nokv.backup.transfer.key_columns import KeyColumns
from nokv.backup.transfer.odd_rows import OddRows
from nokv.backup.transfer.partitions import (
    PARQUET_MAGIC,
    TYPES,
    Folder,
    is_parquet,
    list_folder,
    refuse_part_of_logged_table,
)
from nokv.backup.transfer.repeats import RepeatedKeys
from nokv.backup.transfer.rows import (
    CELL_CHARACTERS_MAX,
    COLUMNS,
    KIND_NAMES,
    SKIPPED,
    Layout,
    Row,
    kind_of,
    read_batches,
)
from nokv.backup.transfer.spool import Spool
from nokv.cli.confirm import ask_name, confirm_option, dry_run_option, name_of, wants_name
from nokv.cli.output import counted, emit, note, output_option, quoted
from nokv.cli.progress import ProgressLine
from nokv.cli.streams import is_input_a_script
from nokv.cli.target import Target, open_data, open_target, target_options, timeout_option
from nokv.cluster.keyspace import PLAIN_NAME
from nokv.cluster.keytext import format_key
from nokv.env.text import beginning, open_text, packed_errors
from nokv.errors import NotFound, PreconditionFailed, UsageError

if TYPE_CHECKING:
    from nokv._ext.typed.entries import Keeper
    from nokv.api import Reader

SKIPPED_FILES_SHOWN = 5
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


@dataclass(frozen=True, slots=True)
class _Source:
    """A file or a directory of Parquet files, and the user's options for reading it."""

    path: str
    folder: Folder | None  # the files, if `path` is a directory
    kind: str | None  # the format that --format names; None means that it is detected
    encoding: str | None
    layout: Layout
    partition_types: dict[str, str]
    keep_last: bool  # of several rows with one key the last is kept, instead of refusing the file
    keeper: Keeper | None  # of the target, if that is a declared family
    has_fields: bool  # the columns are those of that family


def _stores_objects(layout: Layout) -> bool:
    """Return True if each row is stored whole, as a JSON object, which --key-column and --number-rows ask for."""
    return layout.keys() is not None


def _warn(text: str) -> None:
    note(f"warning  {text}")


@contextmanager
def reading(path: str) -> Iterator[tuple[BinaryIO, int | None]]:
    """Open a file, a named pipe or standard input ("-"). Yield the stream and its size, or None if that is unknown."""
    if path == "-":
        yield sys.stdin.buffer, None
        return
    with open(path, "rb") as raw:
        status = os.fstat(raw.fileno())
        yield raw, status.st_size if stat.S_ISREG(status.st_mode) else None


def _check_source(file: str | None, foreign: dict[str, str], *, ignore_log: bool) -> Folder | None:
    """Check that exactly one source was given and that it exists, before the target is opened.

    Return its files if it is a directory of Parquet files."""
    source_count = len(foreign) + (0 if file is None else 1)
    if source_count != 1:
        raise UsageError("import takes one source", hint="a FILE (- for standard input), or --from-leveldb DIR")
    if file == "-" and (sys.stdin is None or is_input_a_script()):
        problem = "is closed" if sys.stdin is None else "holds the rest of the script"
        raise UsageError(f"the file - stands for standard input, which {problem}", hint="name a file, or add < FILE")
    if file is None or file == "-":
        return None
    if not stat.S_ISDIR(os.stat(file).st_mode):
        if not ignore_log and is_parquet(file):
            refuse_part_of_logged_table(file)
        return None

    # The source is a directory. Only one with Parquet files can be imported as FILE.
    kind = foreign_kind(file)
    if kind is not None:
        raise UsageError(f"{file} is a {FOREIGN[kind]} database", hint=f"nokv import --from-{kind} {quoted(file)}")
    folder = list_folder(file, ignore_log=ignore_log)
    if not any(is_parquet(part.path) for part in folder.parts):
        hint = "import its files singly, each into its own --family if their keys or row numbers overlap"
        raise UsageError(f"{file} is a directory without Parquet files", hint=hint)
    if folder.skipped:
        listed = ", ".join(folder.skipped[:SKIPPED_FILES_SHOWN])
        more = ", ..." if len(folder.skipped) > SKIPPED_FILES_SHOWN else ""
        _warn(f"skipping {counted(len(folder.skipped), 'file')} without Parquet data: {listed}{more}")
    return folder


class _DryRun:
    """Replaces the target in a dry run, and counts the rows that would overwrite a different value."""

    def __init__(self, opened: ExitStack, target: Target, timeout_s: float) -> None:
        self.replaced = 0
        self._db: Reader | None = None
        self._opened, self._target, self._timeout_s = opened, target, timeout_s
        if target.workdir is not None:
            require_readable(target.workdir, write=True)
            if not os.path.exists(target.workdir) or not os.listdir(target.workdir):
                return  # The import would create the database, so no row replaces anything.
        try:
            self._db = opened.enter_context(open_data(target, write=False, timeout_s=timeout_s))
        except NotFound:
            if target.family is None:  # a missing family is fine: the import would create it
                raise

    def opened_rows(self) -> BulkRows:
        """Open the target's family, which must exist, for reading."""
        return self._opened.enter_context(open_target(self._target, write=False, timeout_s=self._timeout_s))

    def put_many(self, rows: list[Row]) -> None:
        if self._db is not None:
            for key, value, _expiry_ms in rows:
                stored = self._db.get(key)
                if stored is not None and stored != value:
                    self.replaced += 1

    def sync(self) -> None:
        """Do nothing, because nothing was written."""


class _Extent(NamedTuple):
    """What is known of the length of a source: the `size` of its open `file`, its number of `rows`, or nothing."""

    file: BinaryIO | None = None
    size: int | None = None
    rows: int = 0

    def show(self, line: ProgressLine, label: str, rows_done: int) -> None:
        if self.file is not None and self.size:
            line.update(label, self.file.tell(), self.size, rows=rows_done)
        else:
            line.update(label, rows_done, self.rows, unit="rows")


class _Loader:
    """Stores batches of rows in order, and counts the rows stored."""

    def __init__(self, db: BulkRows | _DryRun, keys: KeyColumns | None = None) -> None:
        self._keys = keys
        self._noted: set[Note] = set()
        self.rows = 0
        self.expired = 0
        self.is_dry_run = isinstance(db, _DryRun)
        self._db = db

    def store(self, batches: Iterable[list[Row]], extent: _Extent) -> None:
        with ProgressLine() as line:
            for batch in filter(None, batches):
                self._note(batch)
                self._db.put_many(batch)
                self.rows += len(batch)
                now_ms = time.time_ns() // 1_000_000
                self.expired += sum(expiry_ms <= now_ms for expiry_ms in filter(None, map(itemgetter(2), batch)))
                extent.show(line, "checked" if self.is_dry_run else "imported", self.rows)

    def _note(self, batch: list[Row]) -> None:
        """Note the encodings of the rows. Without key columns, a file may hold any bytes."""
        if isinstance(self._db, _DryRun) or UNKNOWN in self._noted:
            return
        if self._keys is not None:
            encodings = Note(self._keys.encoding, "json")
        else:
            encodings = Note(*(encoding_of_bytes(map(itemgetter(part), batch)) for part in (0, 1)))
        if encodings not in self._noted:
            self._db.note(encodings)
            self._noted.add(encodings)

    def so_far(self) -> str:
        """Describe what an import that ends now has stored."""
        if not self.rows or self.is_dry_run:
            return "nothing was stored"
        return f"the first {self.rows:,} rows are stored; importing them again does no harm"


@contextmanager
def _noting(stored: Callable[[], str]) -> Iterator[None]:
    """Attach a note on the stored rows to any exception that ends the import."""
    try:
        yield
    except BaseException as error:
        error.add_note(stored())
        raise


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
    before anything is written. With --keep-last, rows are instead stored as they are read. They are durable when the
    command returns, and importing the same file again is harmless. A directory or a column family that does not exist
    is created.
    """
    # 1. Check the options and the source, before anything is created.
    foreign_options = {"leveldb": from_leveldb, "rocksdb": from_rocksdb}
    foreign = {engine: path for engine, path in foreign_options.items() if path is not None}
    folder = _check_source(file, foreign, ignore_log=ignore_table_log)
    keeper = _keeper_at(target, timeout_s)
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
    if foreign and _stores_objects(layout):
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
            scratch = None if target.workdir is None else _existing_folder(target.workdir)
            pairs = opened.enter_context(open_foreign(kind, file, scratch, column_family))
        db = _DryRun(opened, target, timeout_s) if dry_run else _destination(opened, target, timeout_s, confirm)
        if is_new and not dry_run:
            note(f"{target.workdir} is a new directory")
        if is_new and not keep_last and not isinstance(db, _DryRun):  # Nothing follows the log of this directory yet.
            db.bypass_log()
        try:
            if pairs is not None:
                rows = _import_pairs(db, pairs)
            else:
                assert file is not None
                source = _Source(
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
                rows, kind = _import_file(db, source, repeats, target.workdir)
        finally:
            with _noting(lambda: "an unknown part of the rows is stored; importing them again does no harm"):
                db.sync()  # An error reports the rows before it as stored, so they must be durable too.

    # 3. Report the result.
    _report_import(file, kind, rows, repeats, db if isinstance(db, _DryRun) else None, keeper, output)


def _report_import(
    file: str | None,
    kind: str | None,
    rows: int,
    repeats: RepeatedKeys,
    dry_run: _DryRun | None,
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
            f"with the same key, such as {_key_text(repeats.example, keeper, format_literal)}, "
            f"which leaves {counted(rows - repeats.count, 'key')}"
        )
    emit("import", payload, output, lambda _: text)


def _key_text(key: bytes, keeper: Keeper | None, undeclared: Callable[..., str]) -> str:
    if keeper is None:
        return undeclared(key, limit=80)
    from nokv.cli.declared import DeclaredTypes

    return DeclaredTypes(keeper.name, keeper.declaration).key_text(key, limit=80)


def _keeper_at(target: Target, timeout_s: float) -> Keeper | None:
    """Return the keeper of the target's family, or None if that is not declared or does not exist yet."""
    if target.family is None or target.family == PLAIN_NAME:
        return None
    check_not_hidden(target.family)
    if target.workdir is not None and not (os.path.isdir(target.workdir) and os.listdir(target.workdir)):
        return None
    from nokv.backup.transfer.declared import keeper_of

    with open_target(target._replace(family=None), write=False, timeout_s=timeout_s) as db:
        return keeper_of(db.family(target.family)) if target.family in db.families() else None


def _destination(opened: ExitStack, target: Target, timeout_s: float, confirm: str) -> BulkRows:
    """Open or create the target, and ask for confirmation if it has keys already."""
    db = opened.enter_context(open_target(target, write=True, timeout_s=timeout_s, create_family=True, create=True))
    if wants_name(confirm) and list(db.pairs(limit=1)):
        name = name_of(target.workdir or target.directory or "cluster")
        ask_name(name, confirm, f"{name} is not empty: rows replace the values of their keys. --dry-run counts them.")
    return db


def _existing_folder(workdir: str) -> str:
    """Return the nearest existing ancestor of `workdir`. Temporary files go there, on the disk meant for the data."""
    folder = os.path.dirname(os.path.abspath(workdir))
    while not os.path.isdir(folder):
        folder = os.path.dirname(folder)
    return folder


def _import_file(
    db: BulkRows | _DryRun, source: _Source, repeats: RepeatedKeys, workdir: str | None
) -> tuple[int, str]:
    """Import a file or a directory of Parquet files, and return the number of rows and the detected format."""
    file, layout = source.path, source.layout
    loader = _Loader(db, None if source.has_fields else layout.keys())
    odd_rows = OddRows()
    with _opened(source) as extent:
        try:
            with _noting(loader.so_far), packed_errors(file):
                kind, batches = _file_batches(extent.file, source, _warn)
                if kind in ("csv", "tsv") and _stores_objects(layout) and not source.has_fields:
                    batches = odd_rows.watch(batches)
                    if _guesses_header(layout):
                        batches = _with_header_checked(batches, odd_rows, file)
                batches = _with_keys_counted(batches, repeats, source)
                if source.keeper is not None and not source.keep_last:
                    from nokv.backup.transfer.unique_values import with_unique_values

                    stored = db.opened_rows() if isinstance(db, _DryRun) else db
                    batches = with_unique_values(batches, source.keeper, file, stored)
                if source.keep_last or loader.is_dry_run:
                    loader.store(batches, extent)
                else:
                    _check_then_store(loader, batches, source, extent, workdir)
        except MemoryError:
            refusal = UsageError(f"{file}: there is not enough memory for the next rows", hint=MEMORY_HINT)
            refusal.add_note(loader.so_far())
            raise refusal from None

    # The rows are stored. Point out what the user has probably not intended.
    if _guesses_header(layout) and (names := odd_rows.header()):
        note(f"the header is {shown(', '.join(names))}; if that is a row, import again with --columns NAMES")
    for warning in odd_rows.warnings():
        _warn(warning)
    if loader.expired:
        _warn(f"{counted(loader.expired, 'row')} had expired already, so reads do not find them")
    return loader.rows, kind


@contextmanager
def _opened(source: _Source) -> Iterator[_Extent]:
    """Open the file of a source. A directory has no single stream, and no size by which to show the progress."""
    with nullcontext((None, None)) if source.folder is not None else reading(source.path) as (raw, size):
        yield _Extent(raw, size)


def _check_then_store(
    loader: _Loader, batches: Iterable[list[Row]], source: _Source, extent: _Extent, workdir: str | None
) -> None:
    """Read all `batches`, which raises the error of any bad row, and only then store them."""
    # The rows wait on the disk that is meant for the data. A pipe cannot be read again, so all of its rows must.
    can_read_again = source.folder is not None or extent.size is not None
    with closing(Spool(workdir, optional=can_read_again)) as spool:
        checked = 0
        with ProgressLine() as line:
            for batch in batches:
                try:
                    spool.add(batch)
                except OSError as error:
                    error.add_note(f"the rows of a pipe wait in {workdir or 'TMPDIR'}, unless --keep-last is given")
                    raise
                checked += len(batch)
                extent.show(line, "checked", checked)
        if spool.is_complete:
            loader.store(spool.batches(), _Extent(rows=checked))
            return
    with _opened(source) as again:
        _kind, batches = _file_batches(again.file, source, warn=lambda _repeated: None)
        loader.store(batches, again)
    if loader.rows != checked:
        raise PreconditionFailed(f"{source.path} has changed during the import", hint="run it again")


def _with_keys_counted(batches: Iterable[list[Row]], repeats: RepeatedKeys, source: _Source) -> Iterator[list[Row]]:
    """Yield the batches, and count their repeated keys. Raise UsageError if there is one, unless it may be replaced."""

    can_add_keys = _stores_objects(source.layout) and source.keeper is None

    def check() -> None:
        if repeats.example is not None and not source.keep_last:
            unique = "add a --key-column or --number-rows to make the keys unique; " * can_add_keys
            key = _key_text(repeats.example, source.keeper, format_key)
            raise UsageError(
                f"{source.path}: several rows have the key {key}",
                hint=f"{unique}--keep-last keeps only the last row of each key",
            )

    for batch in batches:
        repeats.add(list(map(itemgetter(0), batch)))
        check()
        yield batch
    repeats.finish()
    check()


def _guesses_header(layout: Layout) -> bool:
    """Return True if nothing proves that the first line of a table is its header."""
    return not (layout.key_column or layout.columns or layout.has_header)


def _with_header_checked(batches: Iterable[list[Row]], odd_rows: OddRows, file: str) -> Iterator[list[Row]]:
    """Yield the batches. Raise UsageError if the first line, which would not be stored, looks like a row."""
    for number, batch in enumerate(filter(None, batches)):
        if number == 0 and odd_rows.header_looks_like_a_row():
            raise UsageError(
                f"{file}: the first line may be the header or a row: {shown(', '.join(odd_rows.header()))}",
                hint="if it is a row, name the columns with --columns NAMES; if it is the header, add --header",
            )
        yield batch


def _file_batches(
    raw: BinaryIO | None, source: _Source, warn: Callable[[str], None]
) -> tuple[str, Iterator[list[Row]]]:
    """Detect the format of a file, and return it with the rows to store. `raw` is None for a directory."""
    if source.keeper is None:
        return _parsed(raw, source, warn)
    from nokv.backup.transfer.record_reading import RecordReader, checked

    if not source.has_fields:
        kind, batches = _parsed(raw, source, warn)
        return kind, checked(batches, source.keeper, source.path, kind)
    as_objects = replace(source.layout, key_column=(), number_rows=True)
    kind, batches = _parsed(raw, replace(source, layout=as_objects), warn)
    return kind, RecordReader(source.keeper, source.path, kind, source.layout).batches(batches)


def _parsed(raw: BinaryIO | None, source: _Source, warn: Callable[[str], None]) -> tuple[str, Iterator[list[Row]]]:
    """Return the format of a file, and its rows as the `layout` of the source makes them."""
    file, kind, layout = source.path, source.kind, source.layout
    # Parquet or JSON can use the options below. Any other that differs from its default is only for CSV.
    has_csv_options = layout != Layout(
        columns=layout.columns,
        skip=layout.skip,
        key_column=layout.key_column,
        number_rows=layout.number_rows,
        drop_fields=layout.drop_fields,
    )
    head = raw.peek(len(PARQUET_MAGIC)) if isinstance(raw, io.BufferedReader) else b""
    looks_like_parquet = head.startswith(PARQUET_MAGIC) or promised_format(file) == "Parquet"
    if raw is None or kind == "parquet" or (kind is None and looks_like_parquet):
        from nokv.backup.transfer.parquet import ReadOptions, read_parquet, read_parquet_folder

        if has_csv_options or layout.skip or source.encoding or kind not in (None, "parquet"):
            raise UsageError("this is Parquet: --encoding, --separator, --skip-lines and the like are for text")
        options = ReadOptions(
            layout.keys(),
            layout.columns,
            source.partition_types,
            warn,
            layout.drop_fields,
            marks_bytes=source.has_fields,
        )
        if raw is not None:
            return "parquet", read_parquet(raw, file, options)
        assert source.folder is not None
        return "parquet", read_parquet_folder(source.folder, options)

    # Anything else is text, whose name or first characters show the format.
    stream = open_text(raw, file, source.encoding)
    kind = kind or kind_of(file, beginning(stream, layout.skip))
    if layout.drop_fields and kind in ("csv", "tsv") and not source.has_fields:
        raise UsageError("--drop-fields is for JSON and Parquet", hint="--columns key,-,value leaves a column out")
    if (has_csv_options or layout.columns) and kind in ("jsonl", "json"):
        raise UsageError(f"this is {KIND_NAMES[kind]}: --separator, --columns and the like are for CSV")
    return kind, read_batches(stream, kind, file, layout)


def _import_pairs(db: BulkRows | _DryRun, pairs: Iterable[tuple[bytes, bytes]]) -> int:
    """Import the pairs, and return their number."""
    loader = _Loader(db)
    with _noting(loader.so_far):
        loader.store(map(without_expiry, pages_of(pairs)), _Extent())
    return loader.rows
