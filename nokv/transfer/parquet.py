"""Reads and writes rows as Parquet, a batch at a time, with pyarrow.

A file has the columns `key` and `value`, as text or bytes, and may have `expires_at_ms`. With key columns, any table
can be read, and each of its rows becomes a JSON object.
"""

from __future__ import annotations

import base64
import contextlib
import json
import shutil
import tempfile
from collections.abc import Iterable, Iterator
from datetime import date, time, timedelta
from decimal import Decimal
from typing import Any, BinaryIO
from uuid import UUID

from nokv.api.records import spell_floats
from nokv.api.types import Row
from nokv.errors import PreconditionFailed, UsageError
from nokv.transfer.bad_rows import BadRow, shown
from nokv.transfer.key_columns import KeyColumns
from nokv.transfer.rows import COLUMNS, KEY_COLUMN_HINT, LEFT_OUT_MAX, check_sizes, expiry_of

try:
    import pyarrow
    import pyarrow.parquet
except ModuleNotFoundError:
    raise UsageError("Parquet needs pyarrow", hint="pip install 'nokv[parquet]'") from None

__all__ = ["read_parquet", "text_columns", "write_parquet"]

READ_ROWS_MAX = 2000
READ_BYTES = 1 << 20
GROUP_ROWS_MAX = 1 << 17
GROUP_BYTES = 32 << 20


def read_parquet(raw: BinaryIO, name: str, keys: KeyColumns | None) -> Iterator[list[Row]]:
    """Yield batches of rows. A UsageError names the file and the row. A pipe is first copied to a temporary file."""
    number = 0
    with contextlib.ExitStack() as stack:
        if not raw.seekable():  # the index of the file is at its end
            piped, raw = raw, stack.enter_context(tempfile.TemporaryFile())
            shutil.copyfileobj(piped, raw)
        try:
            file = pyarrow.parquet.ParquetFile(raw, buffer_size=READ_BYTES, page_checksum_verification=True)
            _check_columns(file.schema_arrow.names, name, keys)
            for group in range(file.num_row_groups):
                size = file.metadata.row_group(group)
                count = min(max(READ_BYTES * size.num_rows // max(size.total_byte_size, 1), 1), READ_ROWS_MAX)
                for batch in file.iter_batches(count, [group], use_threads=False):
                    rows = []
                    for cells in zip(*map(_cells, batch.columns), strict=True):
                        number += 1
                        rows.append(_row(dict(zip(batch.schema.names, cells, strict=True)), keys))
                    yield rows
        except BadRow as error:
            raise UsageError(f"{name}: row {number}: {error}", hint=error.hint) from None
        except UsageError:
            raise
        except (pyarrow.ArrowException, OSError, ValueError, OverflowError) as error:
            if getattr(error, "errno", None) or isinstance(error, MemoryError):
                raise
            cause = " ".join(str(error).split())
            raise UsageError(
                f"{name}: this cannot be read as Parquet: {cause!r:.200}", hint="is it complete?"
            ) from None


def _check_columns(found: list[str], name: str, keys: KeyColumns | None) -> None:
    listed = ", ".join(map(shown, found[:LEFT_OUT_MAX]))
    if len(set(found)) != len(found):
        raise UsageError(f"{name}: two columns have the same name", hint="rename one of them")
    if keys is None and not {"key", "value"} <= set(found) <= set(COLUMNS):
        raise UsageError(f"{name}: the columns are {listed}, not key and value", hint=KEY_COLUMN_HINT)
    for column in keys.names if keys else ():
        if column not in found:
            raise UsageError(f"{name}: there is no column {shown(column)}", hint=f"--key-column takes one of: {listed}")


def _cells(column: Any) -> list[Any]:
    """Convert a column to Python's objects. Times in nanoseconds become text, because `datetime` cannot hold them."""
    kind = column.type
    if getattr(kind, "unit", None) == "ns":
        if pyarrow.types.is_timestamp(kind):
            zone = "Z" if kind.tz else ""
            texts = column.cast(pyarrow.timestamp("ns")).cast(pyarrow.string()).to_pylist()
            return [text and text.replace(" ", "T").removesuffix(".000000000") + zone for text in texts]
        if pyarrow.types.is_time(kind):
            column = column.cast(pyarrow.string())
    return list(column.to_pylist())


def _row(cells: dict[str, Any], keys: KeyColumns | None) -> Row:
    if keys is not None:
        parts = [cells[name] for name in keys.names]
        key = parts[0] if keys.is_text and isinstance(parts[0], bytes) else keys.key(parts)
        row: Row = key, _json(cells), None
    else:
        key, value = (cell.encode() if isinstance(cell, str) else cell for cell in (cells["key"], cells["value"]))
        if not isinstance(key, bytes):
            raise BadRow("key must be text or bytes", "--key-column key takes other types")
        if value is None:
            raise BadRow("the value is null", "fill it in, or leave the row out")
        row = key, value if isinstance(value, bytes) else _json(value), expiry_of(cells.get("expires_at_ms"))
    check_sizes(*row[:2])
    return row


def _plain(cell: object) -> object:
    """Return the JSON form of a cell that has none of its own. A typed view reads these forms back."""
    if isinstance(cell, (date, time)):
        return cell.isoformat()
    if isinstance(cell, bytes):
        return base64.b64encode(cell).decode()
    if isinstance(cell, timedelta):
        return cell.total_seconds()
    if isinstance(cell, (Decimal, UUID)):
        return str(cell)
    raise BadRow(f"a {type(cell).__name__} has no form in JSON", "leave its column out")


_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, default=_plain)


def _json(value: object) -> bytes:
    try:
        return _ENCODER.encode(value).encode()
    except ValueError:
        return _ENCODER.encode(spell_floats(value, [])).encode()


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
