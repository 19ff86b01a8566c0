"""Reads and writes rows as Parquet, a batch at a time, with pyarrow.

A file has the columns `key` and `value`, as text or bytes, and may have `expires_at_ms`. With key columns, any table
can be read, and each of its rows becomes a JSON object (arrow_json.py). A folder is read as one table (partitions.py).
"""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import tempfile
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any, BinaryIO

from nokv.api.types import Row
from nokv.errors import PreconditionFailed, UsageError
from nokv.transfer.bad_rows import BadRow, shown
from nokv.transfer.key_columns import KeyColumns
from nokv.transfer.partitions import find_parts
from nokv.transfer.rows import COLUMNS, KEY_COLUMN_HINT, LEFT_OUT_MAX, check_sizes, expiry_of

try:
    import pyarrow
    import pyarrow.parquet
except ModuleNotFoundError:
    raise UsageError("Parquet needs pyarrow", hint="pip install 'nokv[parquet]'") from None

from nokv.transfer.arrow_json import NULL, json_cells, json_object, quote

__all__ = ["read_parquet", "read_parquet_folder", "text_columns", "write_parquet"]

READ_ROWS_MAX = 2000
READ_BYTES = 1 << 20
GROUP_ROWS_MAX = 1 << 17
GROUP_BYTES = 32 << 20
_AS_THEY_ARE = ("NONE", "STRING", "ENUM", "JSON", "BSON")
_SECONDS_END = len("2026-01-02T03:04:05")
_VARIANT = re.compile(r"group field_id=\S+ (.*) \(Variant")
_COLUMN_HINT = "the column is damaged, or pyarrow cannot read its type"
_FOLDER_HINT = (
    "a directory must hold only complete Parquet files; import other files singly, each into its own --family"
)


def read_parquet(raw: BinaryIO, name: str, keys: KeyColumns | None) -> Iterator[list[Row]]:
    """Yield batches of rows. A UsageError names the file and the row. A pipe is first copied to a temporary file."""
    with contextlib.ExitStack() as stack:
        if not raw.seekable():  # the index of the file is at its end
            piped, raw = raw, stack.enter_context(tempfile.TemporaryFile())
            shutil.copyfileobj(piped, raw)
        with _as_usage_error(name):
            file = _File(raw, name)
            _check_columns(file.names, name, keys)
            yield from file.rows(file.names, {}, keys)


def read_parquet_folder(folder: str, keys: KeyColumns | None) -> Iterator[list[Row]]:
    """Yield the rows of all files as those of one table. A column that a file lacks is null in its rows."""
    parts = find_parts(folder)
    names: dict[str, None] = {}
    for part in parts:
        with open(part.path, "rb") as raw, _as_usage_error(part.path, _FOLDER_HINT):
            names |= dict.fromkeys([*_File(raw, part.path).names, *part.cells])
    _check_columns(list(names), folder, keys)
    for part in parts:
        with open(part.path, "rb") as raw, _as_usage_error(part.path):
            cells = {name: json.dumps(cell, ensure_ascii=False) for name, cell in part.cells.items()}
            yield from _File(raw, part.path).rows(list(names), cells, keys)


@contextlib.contextmanager
def _as_usage_error(name: str, hint: str = "is it complete?") -> Iterator[None]:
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
    """One Parquet file. `names` are its columns."""

    def __init__(self, raw: BinaryIO, name: str) -> None:
        self._raw, self._name = raw, name
        self._file = self._open("us")
        self._fields = list(self._file.schema_arrow)
        leaves = iter(self._file.schema)
        self._leaves = {field.name: list(islice(leaves, _count_leaves(field.type))) for field in self._fields}
        if len(self._leaves) != len(self._fields):
            raise UsageError(f"{name}: two columns have the same name", hint="rename one of them")
        if variant := _VARIANT.search(str(self._file.schema)):
            hint = "convert it to JSON with the program that wrote the file"
            raise UsageError(f"{name}: column {shown(variant[1])}: the type VARIANT cannot be read", hint=hint)
        self._indexes = self._named_ranges()
        self.names = [*self._leaves, *self._indexes]

    def rows(self, names: list[str], constants: dict[str, str], keys: KeyColumns | None) -> Iterator[list[Row]]:
        """Yield rows with the columns `names`. Those that the file lacks have the JSON text in `constants`, or null."""
        quoted, number = list(map(quote, names)), 0
        for batch, fine in self._batches():
            count = batch.num_rows
            texts = {name: [constants.get(name, NULL)] * count for name in names}
            texts |= {name: list(map(str, index[number : number + count])) for name, index in self._indexes.items()}
            for at, field in enumerate(self._fields):
                texts[field.name] = self._cells(batch.column(at), field, number)
                if fine is not None and self._has_int96(field.name):
                    finer = self._cells(fine.column(at), field, number)
                    texts[field.name] = list(map(_with_nanoseconds, texts[field.name], finer))
            wanted = [name for name in COLUMNS if name in texts] if keys is None else keys.names
            plain = {
                name: self._plain(batch, name, texts[name], parse=keys is not None or name != "value")
                for name in wanted
            }
            rows = []
            for at, cells in enumerate(zip(*texts.values(), strict=True)):
                number += 1
                try:
                    own = {name: column[at] for name, column in plain.items()}
                    rows.append(_pair(own) if keys is None else _keyed(own, json_object(quoted, cells), keys))
                    check_sizes(*rows[-1][:2])
                except BadRow as error:
                    raise UsageError(f"{self._name}: row {number}: {error}", hint=error.hint) from None
            yield rows

    def _open(self, int96_unit: str) -> Any:
        return pyarrow.parquet.ParquetFile(
            self._raw,
            buffer_size=READ_BYTES,
            pre_buffer=False,
            page_checksum_verification=True,
            coerce_int96_timestamp_unit=int96_unit,
        )

    def _has_int96(self, name: str) -> bool:
        return any(leaf.physical_type == "INT96" for leaf in self._leaves[name])

    def _batches(self) -> Iterator[tuple[Any, Any]]:
        """Yield each batch, and the same in nanoseconds if it has timestamps of the type INT96.

        Arrow reads these in microseconds or in nanoseconds, which wrap around outside the years 1677 to 2262."""
        fine = self._open("ns") if any(map(self._has_int96, self._leaves)) else None
        for group in range(self._file.num_row_groups):
            size = self._file.metadata.row_group(group)
            count = min(max(READ_BYTES * size.num_rows // max(size.total_byte_size, 1), 1), READ_ROWS_MAX)
            finer = iter(()) if fine is None else fine.iter_batches(count, [group], use_threads=False)
            try:
                for batch in self._file.iter_batches(count, [group], use_threads=False):
                    yield batch, next(finer, None)
            except (pyarrow.ArrowException, OSError):
                for name in self._leaves:  # find the column
                    with _as_usage_error(f"{self._name}: column {shown(name)}", _COLUMN_HINT):
                        deque(self._file.iter_batches(count, [group], [name], use_threads=False), 0)
                raise

    def _cells(self, column: Any, field: Any, above: int) -> list[str]:
        """Return the JSON text of each cell. `above` is the number of earlier rows, for an error."""
        try:
            return json_cells(column, field, iter(self._leaves[field.name]))
        except BadRow as error:
            if len(column) > 1:  # find the row
                for at in range(len(column)):
                    self._cells(column[at : at + 1], field, above + at)
            where = f"{self._name}: row {above + 1}, column {shown(field.name)}"
            raise UsageError(f"{where}: {error}", hint=error.hint) from None

    def _plain(self, batch: Any, name: str, texts: list[str], *, parse: bool) -> list[Any]:
        """Return the cells of a column that becomes a key, a value or an expiry. Text and bytes stay as they are.
        Other types are parsed from their JSON text, or without `parse` are that text."""
        if name in self._leaves:
            column = batch.column(name)
            leaf = self._leaves[name][0]
            is_scalar = not pyarrow.types.is_nested(column.type)
            if is_scalar and leaf.physical_type.endswith("BYTE_ARRAY") and leaf.logical_type.type in _AS_THEY_ARE:
                return list(column.to_pylist())
        return [json.loads(text) if parse or text == NULL or name not in self._leaves else text for text in texts]

    def _named_ranges(self) -> dict[str, range]:
        """Return an index of consecutive numbers that has a name, which pandas stores only in the file's metadata."""
        try:
            return {
                index["name"]: numbers
                for index in self._file.schema_arrow.pandas_metadata["index_columns"]
                if isinstance(index, dict) and isinstance(index["name"], str) and index["name"] not in self._leaves
                for numbers in [range(index["start"], index["stop"], index["step"])]
                if len(numbers) == self._file.metadata.num_rows
            }
        except (TypeError, LookupError, ValueError):  # pandas has not written the file
            return {}


def _count_leaves(kind: Any) -> int:
    kind = getattr(kind, "storage_type", kind)
    return sum(_count_leaves(kind.field(at).type) for at in range(kind.num_fields)) or 1


def _with_nanoseconds(coarse: str, fine: str) -> str:
    """Combine two readings of a cell. A timestamp is taken from `fine` unless that has wrapped around."""
    pieces = zip(coarse.split('"'), fine.split('"'), strict=True)
    return '"'.join(finer if finer[:_SECONDS_END] == piece[:_SECONDS_END] else piece for piece, finer in pieces)


def _check_columns(found: list[str], name: str, keys: KeyColumns | None) -> None:
    listed = ", ".join(map(shown, found[:LEFT_OUT_MAX]))
    if keys is None and not {"key", "value"} <= set(found) <= set(COLUMNS):
        raise UsageError(f"{name}: the columns are {listed}, not key and value", hint=KEY_COLUMN_HINT)
    for column in keys.names if keys else ():
        if column not in found:
            raise UsageError(f"{name}: there is no column {shown(column)}", hint=f"--key-column takes one of: {listed}")


def _keyed(cells: dict[str, Any], row: str, keys: KeyColumns) -> Row:
    parts = list(cells.values())
    return parts[0] if keys.is_text and isinstance(parts[0], bytes) else keys.key(parts), row.encode(), None


def _pair(cells: dict[str, Any]) -> Row:
    key, value = cells["key"], cells["value"]
    if not isinstance(key, (str, bytes)):
        raise BadRow("key must be text or bytes", "--key-column key takes other types")
    if value is None:
        raise BadRow("the value is null", "fill it in, or leave the row out")
    key, value = (cell if isinstance(cell, bytes) else str(cell).encode() for cell in (key, value))
    return key, value, expiry_of(cells.get("expires_at_ms"))


def text_columns(rows: Iterable[Row]) -> tuple[bool, bool]:
    """Return whether all keys are UTF-8, and whether all values are."""
    text = [True, True]
    for row in rows:
        for column, cell in enumerate(row[:2]):
            try:
                if text[column] and not cell.isascii():
                    cell.decode()
            except UnicodeDecodeError:
                text[column] = False
        if not any(text):
            break
    return text[0], text[1]


def write_parquet(rows: Iterable[Row], stream: BinaryIO, text: tuple[bool, bool], *, expiring: bool) -> Iterator[Row]:
    """Write the rows to `stream`, and yield each. `text` is the result of `text_columns` for them."""
    kinds = [pyarrow.string() if each else pyarrow.binary() for each in text] + [pyarrow.int64()] * expiring
    schema = pyarrow.schema(zip(COLUMNS, kinds, strict=False))
    group: list[Row] = []

    def write_group() -> None:
        try:
            columns = [pyarrow.array([row[at] for row in group], kind) for at, kind in enumerate(kinds)]
        except pyarrow.ArrowInvalid:
            raise PreconditionFailed(
                "a row that is not text was written during the export", hint="run it again"
            ) from None
        writer.write_table(pyarrow.table(columns, schema=schema))
        group.clear()

    with pyarrow.parquet.ParquetWriter(stream, schema, compression="zstd", write_page_checksum=True) as writer:
        size = 0
        for row in rows:
            group.append(row)
            size += len(row[0]) + len(row[1])
            if len(group) >= GROUP_ROWS_MAX or size >= GROUP_BYTES:
                write_group()
                size = 0
            yield row
        if group:
            write_group()
