"""Decides how many rows of a Parquet file are decoded, and converted to JSON, at a time.

The size of a file says little about that of its rows: a run of equal numbers takes a few bytes, and a repeated text is
stored once. `rows_per_read` therefore counts values and looks into dictionaries before Arrow decodes a batch. It knows
only averages, so `small_slices` measures the decoded batch before each value becomes a much larger Python object.
"""

from collections.abc import Iterator
from typing import Any, BinaryIO

import pyarrow
import pyarrow.compute
import pyarrow.parquet
from pyarrow import types

BATCH_BYTES = 4 << 20
VALUE_BYTES = 64  # the memory that a value takes as a Python string, besides its text
REPEATED_BYTES_MAX = 16 << 20  # for one column of a batch, if each value were the longest of its dictionary
UNMEASURED_ROWS_MAX = 64  # for a column whose values may be much longer than their encoding
BUFFER_BYTES = 1 << 16


def rows_per_read(raw: BinaryIO, metadata: Any, group: int, rows_max: int) -> int:
    """Return the number of rows of a row group to decode at a time."""
    row_group = metadata.row_group(group)
    count = rows_max
    size = row_group.total_byte_size

    # Add up the decoded size of the group, and lower `count` for each column that may expand greatly.
    for at in range(row_group.num_columns):
        chunk = row_group.column(at)
        fixed_bytes = max(metadata.schema.column(at).length, 0)  # 0 unless the values have a fixed length
        size += chunk.num_values * (VALUE_BYTES + fixed_bytes)

        # These two encodings store repeated bytes once, so the decoded values may be far larger than the chunk.
        shares_prefixes = "DELTA_BYTE_ARRAY" in chunk.encodings
        has_dictionary = any(encoding.endswith("DICTIONARY") for encoding in chunk.encodings)
        if chunk.physical_type != "BYTE_ARRAY" or not (has_dictionary or shares_prefixes):
            continue
        # The limit for the number of rows times the longest value. It is lower if a row has several values.
        budget = REPEATED_BYTES_MAX * row_group.num_rows // max(chunk.num_values, 1)
        if min(count, row_group.num_rows) * chunk.total_uncompressed_size <= budget:
            continue  # no value is longer than its whole column
        longest = _longest_in_dictionary(raw, metadata, group, at) if has_dictionary else None
        count = min(count, budget // longest if longest else UNMEASURED_ROWS_MAX)

    fitting_rows = BATCH_BYTES * row_group.num_rows // max(size, 1)  # by the average size of a row
    return int(max(min(count, fitting_rows), 1))


def small_slices(batch: Any, start: int, end: int) -> Iterator[slice]:
    """Divide some rows of a batch into slices that take at most BATCH_BYTES as Python objects, or are one row."""
    if end - start <= 1 or sum(map(_size, batch[start:end].columns)) <= BATCH_BYTES:
        yield slice(start, end)
    else:
        middle = (start + end) // 2
        yield from small_slices(batch, start, middle)
        yield from small_slices(batch, middle, end)


def _longest_in_dictionary(raw: BinaryIO, metadata: Any, group: int, column: int) -> int | None:
    """Return the length of the longest value in a column's dictionary, or None if Arrow does not hand that out."""
    path = metadata.schema.column(column).path
    try:
        file = pyarrow.parquet.ParquetFile(
            raw, metadata=metadata, read_dictionary=[column], buffer_size=BUFFER_BYTES, pre_buffer=False
        )
        # The first row of a column is enough, because it comes with the whole dictionary.
        first_row = next(file.iter_batches(1, [group], [path], use_threads=False))
        (leaf,) = (leaf for array in first_row.columns for leaf in _leaves(array))
        if not types.is_dictionary(leaf.type):
            return None
        longest: int | None = pyarrow.compute.max(pyarrow.compute.binary_length(leaf.dictionary)).as_py()
    except pyarrow.ArrowException, OSError, ValueError, StopIteration:  # reading the rows reports any damage
        return None
    return longest


def _leaves(array: Any) -> Iterator[Any]:
    """Yield the arrays of scalar values inside a possibly nested array."""
    if isinstance(array.type, pyarrow.BaseExtensionType):
        yield from _leaves(array.storage)
    elif types.is_struct(array.type):
        for child in array.flatten():
            yield from _leaves(child)
    elif types.is_map(array.type):
        yield from _leaves(array.values[array.offsets[0].as_py() : array.offsets[-1].as_py()])
    elif types.is_nested(array.type):
        yield from _leaves(array.flatten())
    else:
        yield array


def _size(array: Any) -> int:
    """Return about how much memory the values of an array take as Python objects."""
    size = 0
    for leaf in _leaves(array):
        if types.is_dictionary(leaf.type):
            leaf = leaf.dictionary_decode()  # `rows_per_read` has bounded this
        if str(leaf.type) in ("string_view", "binary_view"):  # a slice of these reports the size of the whole
            size += sum(len(value.as_buffer()) for value in leaf if value.is_valid)
        else:
            size += leaf.nbytes
        size += VALUE_BYTES * len(leaf)
    return size
