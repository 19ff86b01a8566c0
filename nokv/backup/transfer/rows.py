"""Reads and writes rows of keys and values as JSON Lines, a JSON array, CSV or TSV. It works on text streams.

This module chooses the format. json_rows.py and csv_rows.py read, writing.py writes, and cells.py encodes CSV cells.

A value with a time to live has a third field, `expires_at_ms`, the Unix time in milliseconds at which it expires. If a
file is ambiguous, the reader stops with an error that names the line, the text, and the option that resolves it.
"""

from collections.abc import Iterator
from itertools import chain
from typing import TextIO

from nokv.api.types import Row
from nokv.backup.transfer.cells import CellEncoder
from nokv.backup.transfer.reading import (
    CELL_CHARACTERS_MAX,
    COLUMNS,
    LONG_LINE_CHARACTERS,
    SKIPPED,
    Layout,
    NotRows,
    is_cut,
)
from nokv.backup.transfer.writing import write_rows

__all__ = [
    "CELL_CHARACTERS_MAX",
    "COLUMNS",
    "ENDINGS",
    "FORMATS",
    "KINDS",
    "KIND_NAMES",
    "SKIPPED",
    "CellEncoder",
    "Layout",
    "NotRows",
    "Row",
    "kind_of",
    "read_batches",
    "read_rows",
    "write_rows",
]

FORMATS = ("jsonl", "csv")
KINDS = (*FORMATS, "tsv", "json")
KIND_NAMES = {"jsonl": "JSON Lines", "csv": "CSV", "tsv": "TSV", "json": "JSON", "parquet": "Parquet"}
_KIND_BY_ENDING = {".csv": "csv", ".tsv": "tsv", ".tab": "tsv", ".jsonl": "jsonl", ".ndjson": "jsonl", ".json": "json"}
ENDINGS = tuple(_KIND_BY_ENDING)
_NO_OPTIONS = Layout()


def kind_of(path: str, beginning: str | None = None) -> str:
    """Return the format that the file's extension names, ignoring case and `.gz`, or else guess from `beginning`.

    Both kinds of JSON are found under the names of either, so `beginning` decides between them."""
    name = path.lower().removesuffix(".gz")
    kind = next((kind for ending, kind in _KIND_BY_ENDING.items() if name.endswith(ending)), None)
    if beginning is None or kind in ("csv", "tsv"):
        return kind or "jsonl"
    if beginning.startswith("["):
        return "json"
    return "csv" if beginning and kind is None and beginning[0] != "{" else "jsonl"


def read_rows(stream: TextIO, kind: str, name: str, layout: Layout = _NO_OPTIONS) -> Iterator[Row]:
    """Yield (key, value, expiry or None) for each row. The stream must not translate line endings.

    A UsageError names the file and the line.
    """
    return chain.from_iterable(read_batches(stream, kind, name, layout))


def read_batches(stream: TextIO, kind: str, name: str, layout: Layout = _NO_OPTIONS) -> Iterator[list[Row]]:
    """Like `read_rows`, but yield batches of some thousand short rows or a few long ones.

    No row of a batch is yielded if one of them is bad.
    """
    # The readers compile many patterns, so each is imported only when it is needed.
    if kind in ("jsonl", "json"):
        from nokv.backup.transfer.json_rows import array_batches, json_batches

        read = json_batches if kind == "jsonl" else array_batches
        for _ in range(layout.skip):
            while is_cut(stream.readline(LONG_LINE_CHARACTERS)):  # A long line is skipped in pieces.
                continue
        return read(stream, name, layout.keys(), layout.skip, drop_fields=layout.drop_fields)
    from nokv.backup.transfer.csv_rows import csv_batches

    return csv_batches(stream, kind, name, layout)
