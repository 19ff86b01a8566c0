"""Checks the source of an import, detects its format, and reads it as batches of rows."""

import io
import os
import stat
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, BinaryIO, NamedTuple

from nokv.backup.transfer.destination import promised_format
from nokv.backup.transfer.foreign import KINDS as FOREIGN
from nokv.backup.transfer.foreign import foreign_kind
from nokv.backup.transfer.partitions import PARQUET_MAGIC, Folder, is_parquet, list_folder, refuse_part_of_logged_table
from nokv.backup.transfer.rows import KIND_NAMES, Layout, Row, kind_of, read_batches
from nokv.cli.output import counted, note, quoted
from nokv.cli.progress import ProgressLine
from nokv.cli.streams import is_input_a_script
from nokv.env.text import beginning, open_text
from nokv.errors import UsageError

if TYPE_CHECKING:
    from nokv._ext.typed.entries import Keeper

SKIPPED_FILES_SHOWN = 5


@dataclass(frozen=True, slots=True)
class Source:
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

    @property
    def has_unique_index(self) -> bool:
        return self.keeper is not None and any(plan.is_unique for plan in self.keeper.indexes)

    @property
    def skips_replaced_rows(self) -> bool:
        """True if a row that a later one replaces is never stored, because a unique index might refuse it."""
        return self.keep_last and self.has_unique_index


class Extent(NamedTuple):
    """What is known of the length of a source: the `size` of its open `file`, its number of `rows`, or nothing."""

    file: BinaryIO | None = None
    size: int | None = None
    rows: int = 0

    def show(self, line: ProgressLine, label: str, rows_done: int) -> None:
        if self.file is not None and self.size:
            line.update(label, self.file.tell(), self.size, rows=rows_done)
        else:
            line.update(label, rows_done, self.rows, unit="rows")


def stores_objects(layout: Layout) -> bool:
    """Return True if each row is stored whole, as a JSON object, which --key-column and --number-rows ask for."""
    return layout.keys() is not None


def warn(text: str) -> None:
    note(f"warning  {text}")


def check_source(file: str | None, foreign: dict[str, str], *, ignore_log: bool) -> Folder | None:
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
        warn(f"skipping {counted(len(folder.skipped), 'file')} without Parquet data: {listed}{more}")
    return folder


@contextmanager
def reading(path: str) -> Iterator[tuple[BinaryIO, int | None]]:
    """Open a file, a named pipe or standard input ("-"). Yield the stream and its size, or None if that is unknown."""
    if path == "-":
        yield sys.stdin.buffer, None
        return
    with open(path, "rb") as raw:
        status = os.fstat(raw.fileno())
        yield raw, status.st_size if stat.S_ISREG(status.st_mode) else None


@contextmanager
def open_source(source: Source) -> Iterator[Extent]:
    """Open the file of a source. A directory has no single stream, and no size by which to show the progress."""
    with nullcontext((None, None)) if source.folder is not None else reading(source.path) as (raw, size):
        yield Extent(raw, size)


def file_batches(raw: BinaryIO | None, source: Source, warn: Callable[[str], None]) -> tuple[str, Iterator[list[Row]]]:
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


def _parsed(raw: BinaryIO | None, source: Source, warn: Callable[[str], None]) -> tuple[str, Iterator[list[Row]]]:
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
