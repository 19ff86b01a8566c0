"""Reads rows from Parquet, a batch at a time, with pyarrow.

A file has the columns `key` and `value`, as text or bytes, and may have `expires_at_ms`. With key columns, any table
can be read, and each of its rows becomes a JSON object (arrow_json.py). A folder is read as one table (partitions.py).

Each column of a batch is first turned into the JSON text of its cells, whatever its type. The rows are then built from
these texts. Only plain text, and bytes that become a key or a value, are taken from Arrow as they are.

Parquet stores a nested column as several *leaves*, one for each scalar in it. Arrow's types lose some of what the
leaves say, such as the old timestamp type INT96, so a file keeps both descriptions of each column.
"""

import contextlib
import json
import re
import shlex
import shutil
import tempfile
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any, BinaryIO, NamedTuple

from nokv._ext.text.printing import json_objects
from nokv.api.types import Row
from nokv.backup.transfer.bad_rows import BadRow, shown
from nokv.backup.transfer.key_columns import KeyColumns
from nokv.backup.transfer.partitions import Folder, enclosing_partitions, partition_values
from nokv.backup.transfer.reading import (
    COLUMNS,
    DROP_HINT,
    KEY_COLUMN_HINT,
    NAMES_SHOWN_MAX,
    SKIPPED,
    check_sizes,
    columns_option,
    expiry_of,
    rows_of,
)
from nokv.errors import UsageError

try:
    import pyarrow
    import pyarrow.parquet
except ModuleNotFoundError:
    raise UsageError("Parquet needs pyarrow", hint="pip install pyarrow") from None

from nokv.backup.transfer.arrow_json import NULL, json_cells, plain_cells, quote
from nokv.backup.transfer.parquet_sizes import rows_per_read, small_slices

READ_ROWS_MAX = 2000
READ_BYTES = 1 << 20
_TEXT_OR_BYTES = ("NONE", "STRING", "ENUM", "JSON", "BSON")  # the logical types of byte arrays that need no conversion
_SECONDS_END = len("2026-01-02T03:04:05")
_VARIANT = re.compile(r"group field_id=\S+ (.*) \(Variant")  # a VARIANT column in the printed schema
_UNNAMED_INDEX = re.compile(r"__index_level_[0-9]+__")
_COLUMN_HINT = "the column is damaged, or pyarrow cannot read its type"
_FOLDER_HINT = "is it complete? Move a table in another format out of the directory, and import it singly"
_PANDAS_TYPES = {  # the beginnings of pandas' names for each of `partitions.TYPES`
    "str": ("unicode", "str", "large_string", "decimal"),
    "int": ("int", "uint"),
    "float": ("float", "double"),
    "bool": ("bool",),
    "datetime": ("datetime", "timestamp"),
}


@dataclass(frozen=True, slots=True)
class ReadOptions:
    """How to turn a table into rows. `partition_types` has the types that the user has chosen for columns in paths."""

    keys: KeyColumns | None  # None if the rows are keys and values already
    columns: tuple[str, ...] | None  # replaces the names of the columns that each file stores
    partition_types: dict[str, str]
    warn: Callable[[str], None]
    drop_fields: bool = False  # a column that would not be stored is left out, instead of refused
    marks_bytes: bool = False  # in the object of a row, a cell of bytes is {"b64": ...}, and not only its base64


class _Column(NamedTuple):
    position: int
    field: Any
    """Arrow's description of the column."""
    leaves: list[Any]
    """Parquet's description of its leaves."""

    def is_binary(self) -> bool:
        kind = self.field.type
        is_plain = not pyarrow.types.is_nested(kind) and self.leaves[0].logical_type.type == "NONE"
        return is_plain and "binary" in str(kind)

    def has_int96(self) -> bool:
        return any(leaf.physical_type == "INT96" for leaf in self.leaves)


def read_parquet(raw: BinaryIO, name: str, options: ReadOptions) -> Iterator[list[Row]]:
    """Yield batches of rows. A UsageError names the file and the row. A pipe is first copied to a temporary file."""
    with contextlib.ExitStack() as stack:
        if not raw.seekable():  # the index of the file is at its end
            copy = stack.enter_context(tempfile.TemporaryFile())
            shutil.copyfileobj(raw, copy)
            raw = copy
        with _as_usage_error(name):
            file = _File(raw, name, options.columns)
            names = _wanted_columns(file.names, file.index_names, file.pandas_types(), name, options)
            yield from file.rows(names, constants={}, options=options)


def read_parquet_folder(folder: Folder, options: ReadOptions) -> Iterator[list[Row]]:
    """Yield the rows of all files as those of one table. A column that a file lacks is null in its rows."""
    # 1. Read the schemas of all files, and collect the columns of the whole table.
    all_names: dict[str, None] = {}  # an ordered set: the columns in the order of their first appearance
    index_names: set[str] = set()
    recorded: dict[str, str] = {}  # the types that pandas has recorded
    partitions: dict[str, set[str]] = {}  # the texts of each column that only the paths hold
    first_names = None
    for part in folder.parts:
        with open(part.path, "rb") as raw, _as_usage_error(part.path, _FOLDER_HINT):
            file = _File(raw, part.path, options.columns)
        first_names = first_names or file.stored_names
        if options.columns and file.stored_names != first_names:
            raise UsageError(f"{part.path}: its columns differ from the first file's", hint="leave out --columns")
        all_names |= dict.fromkeys([*file.names, *part.cells])
        index_names |= file.index_names
        recorded |= file.pandas_types()
        for name, text in part.cells.items():
            if name not in file.names:
                seen = partitions.setdefault(name, set())
                if text is not None:
                    seen.add(text)

    # 2. Choose the columns to read, and one type for each partition column.
    names = _wanted_columns(list(all_names), index_names, recorded, folder.path, options)
    if unknown := options.partition_types.keys() - partitions.keys():
        hint = "--partition-type is for a column that only subdirectories such as year=2023 hold"
        raise UsageError(f"{folder.path}: there is no partition column {shown(min(unknown))}", hint=hint)
    values = {
        name: partition_values(name, texts, options.partition_types.get(name), recorded.get(name), options.warn)
        for name, texts in partitions.items()
    }

    # 3. Read the rows. A partition column has the same cell in all rows of a file.
    for part in folder.parts:
        with open(part.path, "rb") as raw, _as_usage_error(part.path):
            file = _File(raw, part.path, options.columns)
            cells = {
                name: json.dumps(values[name][text], ensure_ascii=False)
                for name, text in part.cells.items()
                if text is not None and name not in file.names
            }
            yield from file.rows(names, cells, options)


@contextlib.contextmanager
def _as_usage_error(name: str, hint: str = "is it complete?") -> Iterator[None]:
    """Report pyarrow's complaints about a file as UsageError. A failure of the disk or the memory stays what it is."""
    try:
        yield
    except UsageError:
        raise
    except (pyarrow.ArrowException, OSError, ValueError, OverflowError) as error:
        if getattr(error, "errno", None) or isinstance(error, MemoryError):
            raise
        cause = " ".join(str(error).split())
        raise UsageError(f"{name}: this cannot be read as Parquet: {cause!r:.200}", hint=hint) from None


class _File:
    """One Parquet file. `names` are its columns, and `index_names` are those that hold an index of pandas."""

    def __init__(self, raw: BinaryIO, name: str, columns: tuple[str, ...] | None) -> None:
        self._raw = raw
        self._name = name
        self._file = self._open(int96_unit="us")
        schema = self._file.schema_arrow
        self.stored_names: list[str] = schema.names
        if columns is not None and len(columns) != len(schema):
            what = f"{name}: there are {len(schema)} columns, and --columns names {len(columns)}"
            raise UsageError(what, hint=f"name each, or write - to leave it out: {columns_option(schema.names)}")

        # Pair each column with its leaves, under the name that --columns gives it.
        self._columns: dict[str, _Column] = {}
        leaves = iter(self._file.schema)  # those of all columns, in order
        skipped = set()
        for at, (column, field) in enumerate(zip(columns or schema.names, schema, strict=True)):
            own_leaves = list(islice(leaves, _count_leaves(field.type)))
            if column in self._columns:
                hint = f"to rename them: {columns_option(schema.names)}"
                raise UsageError(f"{name}: two columns have the same name", hint=hint)
            if columns and column == SKIPPED:
                skipped.add(field.name)
            else:
                self._columns[column] = _Column(at, field, own_leaves)
        if variants := set(_VARIANT.findall(str(self._file.schema))) - skipped:
            hint = "convert it to JSON with the program that wrote the file"
            raise UsageError(f"{name}: column {shown(min(variants))}: the type VARIANT cannot be read", hint=hint)

        # An index of pandas that is only a range of numbers counts as a further column.
        self._indexes = self._named_ranges()
        self.names = [*self._columns, *self._indexes]
        self.index_names = {*self._indexes, *self._pandas_entries("index_columns", str)}

    def pandas_types(self) -> dict[str, str]:
        """Return the types that pandas has recorded, which include those of the partition columns."""
        types = {}
        for column in self._pandas_entries("columns", dict):
            described = column.get("numpy_type" if column.get("pandas_type") == "object" else "pandas_type")
            for kind, beginnings in _PANDAS_TYPES.items():
                if str(described).lower().startswith(beginnings):
                    types[str(column.get("name") or column.get("field_name"))] = kind
        return types

    def rows(self, names: list[str], constants: dict[str, str], options: ReadOptions) -> Iterator[list[Row]]:
        """Yield rows with the columns `names`. Those that the file lacks have the JSON text in `constants`, or null."""
        keys = options.keys
        quoted_names = [quote(name).encode() for name in names]
        number = 0  # the rows so far
        for batch, batch_in_ns in self._batches():
            # 1. Find the JSON text of every cell, or for plain text its UTF-8.
            count = batch.num_rows
            texts: dict[str, list[Any]] = {name: [constants.get(name, NULL)] * count for name in names}
            texts |= {name: list(map(str, index[number : number + count])) for name, index in self._indexes.items()}
            plain: dict[str, list[bytes]] = {}
            for name, column in self._columns.items():
                if name not in texts:
                    continue
                array = batch.column(column.position)
                if (cells := plain_cells(array, column.field, column.leaves[0], binary=keys is None)) is not None:
                    texts[name] = plain[name] = cells
                    continue
                texts[name] = self._cells(array, name, number)
                if options.marks_bytes and column.is_binary():
                    texts[name] = [text if text == NULL else f'{{"b64": {text}}}' for text in texts[name]]
                if batch_in_ns is not None and column.has_int96():
                    texts_in_ns = self._cells(batch_in_ns.column(column.position), name, number)
                    texts[name] = list(map(_with_nanoseconds, texts[name], texts_in_ns, strict=True))
            objects = [] if keys is None else json_objects(quoted_names, list(texts.values()), count)

            # 2. Build all rows at once if the key is plain text, and the value too unless it is the whole row.
            wanted = [name for name in COLUMNS if name in texts] if keys is None else keys.names
            rows = None
            if all(name in plain for name in wanted) and keys is not None:
                rows = rows_of(keys.keys([plain[name] for name in wanted], count), objects)
            elif all(name in plain for name in wanted) and "expires_at_ms" not in wanted:
                rows = rows_of(plain["key"], plain["value"])

            # 3. Otherwise build them one by one, from the Python values of the key, the value and the expiry.
            if rows is None:
                values = {
                    name: self._values(batch, name, texts[name], parse=keys is not None or name != "value")
                    for name in wanted
                }
                rows = [self._row(values, at, objects, keys, number + at + 1) for at in range(count)]
            number += count
            yield rows

    def _row(
        self, values: dict[str, list[Any]], at: int, objects: list[bytes], keys: KeyColumns | None, number: int
    ) -> Row:
        """Return the row `at` of a batch, whose `number` in the file locates an error."""
        own = {name: of_column[at] for name, of_column in values.items()}
        try:
            key, value, expiry = _pair(own) if keys is None else _keyed(own, objects[at], keys)
            check_sizes(key, value)
        except BadRow as error:
            raise UsageError(f"{self._name}: row {number}: {error}", hint=error.hint) from None
        return key, value, expiry

    def _open(self, int96_unit: str) -> Any:
        return pyarrow.parquet.ParquetFile(
            self._raw,
            buffer_size=READ_BYTES,
            pre_buffer=False,
            page_checksum_verification=True,
            coerce_int96_timestamp_unit=int96_unit,
        )

    def _batches(self) -> Iterator[tuple[Any, Any]]:
        """Yield each batch, and the same in nanoseconds if it has timestamps of the type INT96.

        Arrow reads these either in microseconds, which loses digits, or in nanoseconds, which wrap around outside the
        years 1677 to 2262. So such a file is read twice, and `_with_nanoseconds` combines the two."""
        has_int96 = any(column.has_int96() for column in self._columns.values())
        file_in_ns = self._open(int96_unit="ns") if has_int96 else None
        for group in range(self._file.num_row_groups):
            count = rows_per_read(self._raw, self._file.metadata, group, READ_ROWS_MAX)
            in_ns = iter(()) if file_in_ns is None else file_in_ns.iter_batches(count, [group], use_threads=False)
            try:
                for batch in self._file.iter_batches(count, [group], use_threads=False):
                    batch_in_ns = next(in_ns, None)
                    for rows in small_slices(batch, start=0, end=batch.num_rows):
                        yield batch[rows], None if batch_in_ns is None else batch_in_ns[rows]
            except pyarrow.ArrowException, OSError:
                # Arrow's error does not name the column, so each one is read alone until one fails.
                for name in self.stored_names:
                    with _as_usage_error(f"{self._name}: column {shown(name)}", _COLUMN_HINT):
                        deque(self._file.iter_batches(count, [group], [name], use_threads=False), maxlen=0)
                raise

    def _cells(self, array: Any, name: str, rows_before: int) -> list[str]:
        """Return the JSON text of each cell of a column's array. `rows_before` locates an error."""
        column = self._columns[name]
        try:
            return json_cells(array, column.field, iter(column.leaves))
        except BadRow as error:
            if len(array) > 1:  # The error does not name the row, so each cell is converted alone until one fails.
                for at in range(len(array)):
                    self._cells(array[at : at + 1], name, rows_before + at)
            where = f"{self._name}: row {rows_before + 1}, column {shown(name)}"
            raise UsageError(f"{where}: {error}", hint=error.hint) from None

    def _values(self, batch: Any, name: str, texts: list[str], *, parse: bool) -> list[Any]:
        """Return the cells of a column that becomes a key, a value or an expiry.

        Text and bytes stay as they are. Other types are parsed from their JSON text, or without `parse` are that text.
        """
        if (column := self._columns.get(name)) is None:  # a partition, an index, or a column of other files
            return list(map(json.loads, texts))
        array, leaf = batch.column(column.position), column.leaves[0]
        is_scalar = not pyarrow.types.is_nested(array.type)
        if is_scalar and leaf.physical_type.endswith("BYTE_ARRAY") and leaf.logical_type.type in _TEXT_OR_BYTES:
            return list(array.to_pylist())
        return [json.loads(text) if parse or text == NULL else text for text in texts]

    def _pandas_entries(self, section: str, kind: type) -> list[Any]:
        """Return the entries of one type from a list in the metadata of pandas."""
        try:
            return [entry for entry in self._file.schema_arrow.pandas_metadata[section] if isinstance(entry, kind)]
        except TypeError, LookupError, ValueError:  # pandas has not written the file
            return []

    def _named_ranges(self) -> dict[str, range]:
        """Return an index of consecutive numbers that has a name, which pandas stores only in the file's metadata."""
        ranges = {}
        try:
            for index in self._pandas_entries("index_columns", dict):
                if isinstance(index["name"], str) and index["name"] not in self._columns:
                    numbers = range(index["start"], index["stop"], index["step"])
                    if len(numbers) == self._file.metadata.num_rows:  # Another program may have changed the rows.
                        ranges[index["name"]] = numbers
        except TypeError, LookupError, ValueError:  # the metadata does not describe a range
            return {}
        return ranges


def _count_leaves(kind: Any) -> int:
    """Return how many leaves Parquet stores for a column of this Arrow type."""
    kind = getattr(kind, "storage_type", kind)
    return sum(_count_leaves(kind.field(at).type) for at in range(kind.num_fields)) or 1  # A scalar has no fields.


def _with_nanoseconds(coarse: str, fine: str) -> str:
    """Combine two readings of a cell. A timestamp is taken from `fine` unless that has wrapped around."""
    # A timestamp is a JSON string, so splitting at the quotes separates each one, even in a nested cell.
    pieces = zip(coarse.split('"'), fine.split('"'), strict=True)
    return '"'.join(finer if finer[:_SECONDS_END] == piece[:_SECONDS_END] else piece for piece, finer in pieces)


def _wanted_columns(
    present: list[str], index_names: set[str], recorded: dict[str, str], name: str, options: ReadOptions
) -> list[str]:
    """Check the columns of a table, and return those to read. Keys and values leave no room for an index of pandas.

    `recorded` has the types that pandas has recorded."""
    listed = ", ".join(map(shown, present[:NAMES_SHOWN_MAX]))

    # With key columns, any table will do that has them, unless it is a partition of a larger one.
    if options.keys is not None:
        table, in_path = ("", []) if name == "-" or options.drop_fields else enclosing_partitions(name)
        if lost := [column for column in in_path if column not in present]:
            hint = f"import the whole table, {shlex.quote(table)}, or leave the column out with --drop-fields"
            raise UsageError(f"{name}: the column {shown(lost[0])} of its path would not be stored", hint=hint)
        for column in options.keys.names:
            if column not in present:
                hint = f"--key-column takes one of: {listed}"
                raise UsageError(f"{name}: there is no column {shown(column)}", hint=hint)
        return present

    # Otherwise it must have `key` and `value`, and nothing else but an expiry and an index of pandas.
    others = set(present) - set(COLUMNS)
    if "key" not in present or "value" not in present or others - index_names:
        hint = f"--columns renames them or leaves some out; {KEY_COLUMN_HINT}"
        raise UsageError(f"{name}: the columns are {listed}, not key and value", hint=hint)
    for column in sorted(others):
        # Without a name, an index of whole numbers holds only the rows' positions before a filter or a sort.
        is_position = _UNNAMED_INDEX.fullmatch(column) and recorded.get(column) == "int"
        if not is_position and not options.drop_fields:
            raise UsageError(f"{name}: the index {shown(column)} of pandas would not be stored", hint=DROP_HINT)
    return [column for column in present if column in COLUMNS]


def _keyed(key_cells: dict[str, Any], row: bytes, keys: KeyColumns) -> Row:
    """Convert a row whose key is made of some of its columns. The value is the whole `row`, as JSON."""
    parts = list(key_cells.values())
    # A single column of bytes is the key as it is.
    key = parts[0] if keys.is_text and isinstance(parts[0], bytes) else keys.key(parts)
    return key, row, None


def _pair(cells: dict[str, Any]) -> Row:
    """Convert a row of a file that has the columns `key` and `value`."""
    key, value = cells["key"], cells["value"]
    if not isinstance(key, (str, bytes)):
        raise BadRow("key must be text or bytes", "--key-column key takes other types")
    if value is None:
        raise BadRow("the value is null", "fill it in, or leave the row out")
    key, value = (cell if isinstance(cell, bytes) else str(cell).encode() for cell in (key, value))
    return key, value, expiry_of(cells.get("expires_at_ms"))
