"""Writes rows as Parquet, a row group at a time, with pyarrow."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from itertools import accumulate
from typing import Any, BinaryIO

from nokv._ext.text.pages import all_utf8, join_cells, page_bytes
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
    with _writer(stream, schema) as writer:
        columns: list[list[Any]] = [[] for _ in kinds]  # the arrays of the current group, one for each page

        def write_group() -> None:
            arrays = list(map(pyarrow.concat_arrays, columns))
            for column in columns:
                column.clear()
            writer.write_table(pyarrow.Table.from_arrays(arrays, schema=schema))

        for page, ends_group in _cut_into_groups(pages_of(rows)):
            for at in (0, 1):
                columns[at].append(_array(page, at, kinds[at]))
            if expiring:
                columns[2].append(pyarrow.array([expiry for _, _, expiry in page], kinds[2]))
            else:
                refuse_expiries(page)
            count += len(page)
            if ends_group:
                write_group()
        if columns[0]:
            write_group()
    return count


def write_batches(
    batches: Iterable[tuple[Any, list[int | None]]], schema: Any, expiry_column: str | None, stream: BinaryIO
) -> int:
    """Write record batches, each with the expiry times of its rows, and return the number of rows."""
    if expiry_column is not None:
        schema = schema.append(pyarrow.field(expiry_column, pyarrow.int64()))
    count = 0
    with _writer(stream, schema) as writer:
        group: list[Any] = []
        for batch, expiries in batches:
            if expiry_column is not None:
                batch = batch.append_column(expiry_column, pyarrow.array(expiries, pyarrow.int64()))
            group.append(batch)
            count += len(batch)
            if sum(map(len, group)) >= GROUP_ROWS_MAX or sum(each.nbytes for each in group) >= GROUP_BYTES:
                writer.write_table(pyarrow.Table.from_batches(group))
                group.clear()
        if group:
            writer.write_table(pyarrow.Table.from_batches(group))
    return count


def _writer(stream: BinaryIO, schema: Any) -> Any:
    return pyarrow.parquet.ParquetWriter(stream, schema, compression="zstd", write_page_checksum=True)


def _cut_into_groups(pages: Iterable[list[Row]]) -> Iterator[tuple[list[Row], bool]]:
    """Yield the pages, cut where a row group ends, and with each whether it is the last one of a full group."""
    rows_left, bytes_left = GROUP_ROWS_MAX, GROUP_BYTES
    for page in pages:
        while (size := page_bytes(page)) >= bytes_left or len(page) >= rows_left:
            sizes = list(accumulate(len(key) + len(value) for key, value, _ in page))
            end = min(bisect_left(sizes, bytes_left) + 1, rows_left)
            yield page[:end], True
            page, rows_left, bytes_left = page[end:], GROUP_ROWS_MAX, GROUP_BYTES
        if page:
            yield page, False
            rows_left, bytes_left = rows_left - len(page), bytes_left - size


def _array(page: list[Row], column: int, kind: Any) -> Any:
    """Return the keys or the values as an array. `pyarrow.array` is slower, and imports pandas if it is installed."""
    if kind == pyarrow.string() and not all_utf8(page, column):  # The data has changed since `text_columns`.
        raise PreconditionFailed("a row that is not text was written during the export", hint="run it again")
    return pyarrow.Array.from_buffers(kind, len(page), [None, *map(pyarrow.py_buffer, join_cells(page, column))])
