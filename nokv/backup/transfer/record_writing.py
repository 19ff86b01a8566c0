"""Writes the records of a declared family as a table, with a column for each field and for each part of the key.

The columns are those of `view.columns()`. Parquet has their types. Text formats spell each value as its JSON does, and
CSV and TSV protect their cells as they do for keys and values (cells.py). record_reading.py reads all of them back.
"""

import csv
import io
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, BinaryIO

from nokv.api.literal import printable_json
from nokv.api.schema.paths import Place
from nokv.api.schema.reading import FieldReads
from nokv.api.types import Row
from nokv.backup.transfer.bulk import Pair, pages_of
from nokv.backup.transfer.cells import CellEncoder
from nokv.backup.transfer.record_cells import expiry_column, holds_bytes, is_untyped, json_writer, quote, text_writer
from nokv.backup.transfer.writing import Writable, binary_json, refuse_expiries
from nokv.errors import UsageError

_HARMLESS = ("int", "bool", "date", "datetime", "time", "uuid")
"""The types whose texts no spreadsheet takes for a formula."""


def write_records(
    rows: Iterable[Row],
    stream: Writable,
    kind: str,
    *,
    reads: FieldReads,
    expiring: bool,
    terminal: bool,
    encoder: CellEncoder,
) -> int:
    """Like `write_rows`, for the rows of a family whose fields `reads` finds."""
    places, reader = reads.plain(())
    table = _JsonTable(places, kind) if kind in ("json", "jsonl") else _CsvTable(places, kind, encoder, terminal)
    escaped = printable_json if terminal and isinstance(table, _JsonTable) else str
    stream.write(table.beginning(expiring=expiring))
    count = 0
    for page in pages_of(rows):
        lists = reader.lists_of(_pairs(page))
        columns = [list(map(write, values)) for write, values in zip(table.writers, lists, strict=True)]
        stream.write(escaped(table.text(columns, page, is_first=not count)))
        count += len(page)
    stream.write(table.ending(is_empty=not count))
    return count


def write_record_parquet(
    read: Callable[[str], Iterable[Row]], reads: FieldReads, stream: BinaryIO, *, expiring: bool
) -> int:
    """Write the rows as Parquet, and return their number. `read(label)` begins a pass over them."""
    from nokv.api.schema.columns import Columns
    from nokv.backup.transfer.parquet_writing import write_batches

    columns = Columns(reads, ())
    if columns.must_learn:
        any(map(columns.learn, map(_pairs, pages_of(read("examined")))))
    expiries: list[int | None] = []  # of the rows since the last batch

    def pages() -> Iterator[list[Pair]]:
        for page in pages_of(read("exported")):
            if expiring:
                expiries.extend([expiry for _, _, expiry in page])
            else:
                refuse_expiries(page)
            yield _pairs(page)

    def batches() -> Iterator[tuple[Any, list[int | None]]]:
        for batch in columns.batches(pages()):
            yield batch, expiries.copy()
            expiries.clear()

    places, _ = reads.plain(())
    return write_batches(batches(), columns.schema, expiry_column(places) if expiring else None, stream)


def _pairs(page: list[Row]) -> list[Pair]:
    return [(key, value) for key, value, _expiry in page]


class _JsonTable:
    def __init__(self, places: list[Place], kind: str) -> None:
        self.writers = list(map(_json_cell_writer, places))
        self._is_array = kind == "json"
        self._template = "{" + ", ".join(quote(place.name).replace("%", "%%") + ": %s" for place in places)
        self._expiry = quote(expiry_column(places))

    def beginning(self, *, expiring: bool) -> str:
        return "[" if self._is_array else ""

    def text(self, columns: list[list[str]], page: list[Row], *, is_first: bool) -> str:
        lines = [
            self._template % cells + ("}" if expiry is None else f", {self._expiry}: {expiry}}}")
            for cells, (_, _, expiry) in zip(zip(*columns, strict=True), page, strict=True)
        ]
        return ("\n" if is_first else ",\n") + ",\n".join(lines) if self._is_array else "\n".join([*lines, ""])

    def ending(self, *, is_empty: bool) -> str:
        return ("]\n" if is_empty else "\n]\n") if self._is_array else ""


def _json_cell_writer(place: Place) -> Callable[[Any], str]:
    if holds_bytes(place):
        return _bytes_json
    write = json_writer(place.type)
    if is_untyped(place.type) and not place.path:
        # A string in the column `value` holds the stored JSON, as it does in the export of any other family.
        return lambda value: quote(write(value)) if isinstance(value, str) else write(value)
    return write


def _bytes_json(data: bytes | None) -> str:
    if data is None:
        return "null"
    try:
        return quote(data.decode())
    except UnicodeDecodeError:
        return binary_json(data)


class _CsvTable:
    def __init__(self, places: list[Place], kind: str, encoder: CellEncoder, terminal: bool) -> None:
        self._places = places
        self._separator = "\t" if kind == "tsv" else ","
        self._encoder = encoder
        self._cell = partial(encoder.cell, kind=kind, terminal=terminal)
        self._is_expiring = False
        self.writers = list(map(self._writer, places))

    def _writer(self, place: Place) -> Callable[[Any], str]:
        text, cell, encoder = text_writer(place.type), self._cell, self._encoder
        if place.type.name in _HARMLESS:
            return lambda value: "" if value is None else text(value)
        is_bytes = holds_bytes(place)
        # An empty cell stands for None, and a row of empty cells is skipped.
        marks_empty = place.type.is_optional or place is self._places[0]

        def write(value: Any) -> str:
            if value is None:
                return ""
            data = value if is_bytes else text(value).encode()
            return encoder.empty_key() if marks_empty and not data else cell(data)

        return write

    def beginning(self, *, expiring: bool) -> str:
        self._is_expiring = expiring
        names = [place.name for place in self._places] + [expiry_column(self._places)] * expiring
        # Quotes in the header tell an import that those around a tab-separated cell are not its text.
        quoting = csv.QUOTE_ALL if self._separator == "\t" else csv.QUOTE_MINIMAL
        return self._lines([[self._cell(name.encode()) for name in names]], quoting)

    def text(self, columns: list[list[Any]], page: list[Row], *, is_first: bool) -> str:
        if self._places[0].type.is_optional and not all(map(any, zip(*columns, strict=True))):
            raise UsageError("a row has only None, and so would be an empty line", hint="export JSON or Parquet")
        if self._is_expiring:
            columns.append([expiry for _, _, expiry in page])
        else:
            refuse_expiries(page)
        return self._lines(zip(*columns, strict=True), csv.QUOTE_MINIMAL)

    def ending(self, *, is_empty: bool) -> str:
        return ""

    def _lines(self, rows: Iterable[Iterable[Any]], quoting: Any) -> str:
        text = io.StringIO(newline="")
        csv.writer(text, delimiter=self._separator, lineterminator="\n", quoting=quoting).writerows(rows)
        return text.getvalue()
