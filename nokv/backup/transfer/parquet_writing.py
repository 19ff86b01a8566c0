"""Writes rows as Parquet, a row group at a time, with pyarrow."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, BinaryIO

from nokv._ext.text.pages import all_utf8, join_cells, paged
from nokv.api.types import Row
from nokv.backup.transfer.bulk import pages_of
from nokv.backup.transfer.reading import COLUMNS
from nokv.backup.transfer.writing import refuse_expiries
from nokv.errors import PreconditionFailed, UsageError

try:
    import pyarrow
    import pyarrow.parquet
except ModuleNotFoundError:
    raise UsageError("Parquet needs pyarrow", hint="pip install pyarrow") from None

__all__ = ["text_columns", "write_parquet"]

GROUP_ROWS_MAX = 1 << 17
GROUP_BYTES = 32 << 20
"""A row group is written when it has this many rows or bytes."""


def text_columns(rows: Iterable[Row]) -> tuple[bool, bool]:
    """Return whether all keys are UTF-8, and whether all values are."""
    keys_are_text = values_are_text = True
    for page in pages_of(rows):
        keys_are_text = keys_are_text and all_utf8(page, 0)
        values_are_text = values_are_text and all_utf8(page, 1)
        if not keys_are_text and not values_are_text:
            break
    return keys_are_text, values_are_text


def write_parquet(rows: Iterable[Row], stream: BinaryIO, text: tuple[bool, bool], *, expiring: bool) -> int:
    """Write the rows to `stream`, and return their number. `text` is the result of `text_columns` for them."""
    kinds = [pyarrow.string() if is_text else pyarrow.binary() for is_text in text]
    if expiring:
        kinds.append(pyarrow.int64())
    schema = pyarrow.schema(zip(COLUMNS, kinds, strict=False))
    count = 0
    with pyarrow.parquet.ParquetWriter(stream, schema, compression="zstd", write_page_checksum=True) as writer:
        for group in paged(rows, GROUP_ROWS_MAX, GROUP_BYTES):
            columns = [_array(group, at, kinds[at]) for at in (0, 1)]
            if expiring:
                columns.append(pyarrow.array([expiry for _, _, expiry in group], kinds[2]))
            else:
                refuse_expiries(group)
            count += len(group)
            group.clear()  # The arrays have the cells now.
            writer.write_table(pyarrow.Table.from_arrays(columns, schema=schema))
    return count


def _array(group: list[Row], column: int, kind: Any) -> Any:
    """Return the keys or the values as an array. `pyarrow.array` is slower, and imports pandas if it is installed."""
    if kind == pyarrow.string() and not all_utf8(group, column):  # The data has changed since `text_columns`.
        raise PreconditionFailed("a row that is not text was written during the export", hint="run it again")
    return pyarrow.Array.from_buffers(kind, len(group), [None, *map(pyarrow.py_buffer, join_cells(group, column))])
