"""Writes rows as JSON Lines, a JSON array, CSV or TSV."""

from __future__ import annotations

import base64
import csv
import json
from collections.abc import Iterable, Iterator
from typing import Any, Protocol

from nokv.api.literal import printable_json
from nokv.api.types import Row
from nokv.backup.transfer.cells import CellEncoder
from nokv.backup.transfer.reading import (
    COLUMNS,
)
from nokv.errors import PreconditionFailed

__all__ = ["unexpected_expiry", "write_rows"]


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
) -> Iterator[Row]:
    """Write each row to `stream`, and then yield it. `expiring` says that some rows may have an expiry.

    With `terminal`, control characters are written as JSON escapes or in base64, which read back to the same bytes.
    """
    if kind in ("jsonl", "json"):
        return _write_json(rows, stream, as_array=kind == "json", terminal=terminal)
    return _write_csv(rows, stream, kind, encoder or CellEncoder(), expiring=expiring, terminal=terminal)


def unexpected_expiry() -> PreconditionFailed:
    """Return the error for a row that expires, in a table whose header has no column for that."""
    return PreconditionFailed("the first value that expires was written during the export", hint="run it again")


def _write_json(rows: Iterable[Row], stream: Writable, *, as_array: bool, terminal: bool) -> Iterator[Row]:
    before, after = ("[\n", "") if as_array else ("", "\n")  # the text around the next row
    encode = json.JSONEncoder(ensure_ascii=False).encode
    has_rows = False
    for row in rows:
        key, value, expiry = row
        fields = {"key": _to_json(key), "value": _to_json(value)}
        if expiry is not None:
            fields["expires_at_ms"] = expiry
        stream.write(before + (printable_json(encode(fields)) if terminal else encode(fields)) + after)
        has_rows = True
        if as_array:
            before = ",\n"
        yield row
    if as_array:
        stream.write("\n]\n" if has_rows else "[]\n")


def _to_json(value: bytes) -> Any:
    try:
        return value.decode("utf-8")
    except UnicodeDecodeError:
        return {"b64": base64.b64encode(value).decode("ascii")}


def _write_csv(
    rows: Iterable[Row], stream: Writable, kind: str, encoder: CellEncoder, *, expiring: bool, terminal: bool
) -> Iterator[Row]:
    separator = "\t" if kind == "tsv" else ","
    writer = csv.writer(stream, lineterminator="\n", delimiter=separator)
    quoting_writer = csv.writer(stream, lineterminator="\n", delimiter=separator, quoting=csv.QUOTE_ALL)
    # Without quotes in the header, a verbatim import would take the quotes around tab-separated cells for text.
    header_writer = quoting_writer if encoder.verbatim and kind == "tsv" else writer
    header_writer.writerow(COLUMNS if expiring else ("key", "value"))
    for row in rows:
        key, value, expiry = row
        cells = [encoder.cell(key, kind, terminal) or encoder.empty_key(), encoder.cell(value, kind, terminal)]
        if expiring:
            cells.append("" if expiry is None else str(expiry))
        elif expiry is not None:
            raise unexpected_expiry()
        if "\r" in cells[0] or "\r" in cells[1]:  # not every version of Python quotes a carriage return
            quoting_writer.writerow(cells)
        else:
            writer.writerow(cells)
        yield row
