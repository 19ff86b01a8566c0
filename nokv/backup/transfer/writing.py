"""Writes rows as JSON Lines, a JSON array, CSV or TSV."""

import base64
from collections.abc import Iterable
from functools import partial
from operator import itemgetter
from typing import Protocol

from nokv._ext.text.printing import csv_rows, json_rows
from nokv.api.literal import printable_json
from nokv.api.types import Row
from nokv.backup.transfer.bulk import pages_of
from nokv.backup.transfer.cells import CellEncoder
from nokv.backup.transfer.reading import COLUMNS
from nokv.errors import PreconditionFailed


class Writable(Protocol):
    def write(self, text: str, /) -> object: ...


def write_rows(
    rows: Iterable[Row],
    stream: Writable,
    kind: str,
    *,
    expiring: bool = False,
    terminal: bool = False,
    encoder: CellEncoder | None = None,
) -> int:
    """Write the rows to `stream`, and return their number. `expiring` says that some rows may have an expiry.

    With `terminal`, control characters are written as JSON escapes or in base64, which read back to the same bytes.
    """
    if kind in ("jsonl", "json"):
        return _write_json(rows, stream, as_array=kind == "json", terminal=terminal)
    return _write_csv(rows, stream, kind, encoder or CellEncoder(), expiring=expiring, terminal=terminal)


def refuse_expiries(page: list[Row]) -> None:
    """Raise PreconditionFailed if a row expires. This is for a table whose header has no column for that."""
    if any(map(itemgetter(2), page)):
        raise PreconditionFailed("the first value that expires was written during the export", hint="run it again")


def _write_json(rows: Iterable[Row], stream: Writable, *, as_array: bool, terminal: bool) -> int:
    count = 0
    for page in pages_of(rows):
        if as_array:
            stream.write(",\n" if count else "[\n")
        text = json_rows(page, b",\n" if as_array else b"\n", binary_json)
        stream.write(printable_json(text) if terminal else text)
        if not as_array:
            stream.write("\n")
        count += len(page)
    if as_array:
        stream.write("\n]\n" if count else "[]\n")
    return count


def binary_json(value: bytes) -> str:
    return f'{{"b64": "{base64.b64encode(value).decode("ascii")}"}}'


def _write_csv(
    rows: Iterable[Row], stream: Writable, kind: str, encoder: CellEncoder, *, expiring: bool, terminal: bool
) -> int:
    tabs = kind == "tsv"
    # Without quotes in the header, a verbatim import would take the quotes around tab-separated cells for text.
    names = [f'"{name}"' if encoder.verbatim and tabs else name for name in (COLUMNS if expiring else COLUMNS[:2])]
    stream.write(("\t" if tabs else ",").join(names) + "\n")
    value_cell = partial(encoder.cell, kind=kind, terminal=terminal)

    def key_cell(key: bytes) -> str:
        return value_cell(key) or encoder.empty_key()

    count = 0
    for page in pages_of(rows):
        if not expiring:
            refuse_expiries(page)
        stream.write(csv_rows(page, key_cell, value_cell, tabs=tabs, expiring=expiring, ask_always=terminal))
        count += len(page)
    return count
