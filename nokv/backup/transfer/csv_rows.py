"""Reads the rows of a CSV or TSV file. reading.py explains the paths "in bulk" and "by row"."""

import csv
import json
import re
from collections.abc import Iterator
from enum import Enum, auto
from itertools import chain
from typing import TextIO

from nokv._ext.text.parsing import marked_cells, split_csv
from nokv._ext.text.printing import json_objects
from nokv.api.types import Row
from nokv.backup.transfer.bad_rows import BadRow, shown
from nokv.backup.transfer.cells import ODD_KEY, ODD_VALUE, from_cell
from nokv.backup.transfer.csv_header import (
    SEPARATOR_NAMES,
    SEPARATORS,
    TableShape,
    may_be_header,
    read_table_header,
    refuse_title,
    top_lines,
)
from nokv.backup.transfer.key_columns import KeyColumns
from nokv.backup.transfer.long_lines import finish_line
from nokv.backup.transfer.reading import (
    KEY_BYTES_MAX,
    SKIPPED,
    TITLE_LINES_MAX,
    VALUE_BYTES_MAX,
    Layout,
    check_sizes,
    expiry_of,
    is_cut,
    lines_of,
    located_error,
    next_part,
    rows_of,
    utf8_of,
)

FIELD_CHARACTERS_MAX = 2**31 - 1
EXTRA_CELLS_MAX = 1 << 14  # A very long line with more cells than this beyond the columns is no row.
_MIB = 1 << 20
_QUOTES_HINT = "--verbatim takes quotes as text, as awk and cut write them; --quoted reads them as a spreadsheet does"


def csv_batches(stream: TextIO, kind: str, name: str, layout: Layout) -> Iterator[list[Row]]:
    """Read a CSV or TSV file."""
    csv.field_size_limit(FIELD_CHARACTERS_MAX)
    lines_before = 0
    long_line = 0  # the number of the last very long line
    try:
        # 1. Read the header. If there is none, the first row has been read in its place.
        table = read_table_header(top_lines(stream, name, layout), kind, name, layout)
        lines_before = table.lines_before
        if not table.columns:
            return
        part = "".join(table.lines)
        if is_cut(part):
            part = "".join(finish_line(part, stream))

        def check_long(beginning: str, index: int) -> None:
            """Refuse a very long line that has far too many cells, as a file without line breaks does."""
            nonlocal long_line
            long_line = lines_before + index + 1
            cells = beginning.rstrip(f"{table.separator} \r").count(table.separator) + 1
            # Separators may be inside a quoted cell, which opens on this line or on an earlier one of the part.
            may_be_quoted = index > 0 or '"' in beginning
            if cells > EXTRA_CELLS_MAX + len(table.columns) and not may_be_quoted:
                raise BadRow(f"at least {cells} columns instead of {len(table.columns)}", "write one row on each line")

        # 2. With key columns, almost any line passes as a header. So the rows below it must confirm that it is one.
        if table.keys is not None and not (layout.separator or layout.columns):
            part = next_part(stream, check_long)
            lines = lines_of(part)
            # A line that has the names of the key columns is the header, unless a line below it has them too.
            if not table.keys.names or any(may_be_header(line, table.keys) for line in lines[:TITLE_LINES_MAX]):
                refuse_title(table, lines, name)

        # 3. Convert the rows, beginning with the lines that were read above.
        while part := part or next_part(stream, check_long):
            batch, taken, rest = _csv_in_bulk(part, table, layout) or ([], 0, part)
            lines_before += taken
            part = ""
            if rest:
                others, taken = _csv_by_row(lines_of(rest), stream, table, layout, lines_before, name, kind)
                batch += others
                lines_before += taken
            yield batch
    except (UnicodeDecodeError, BadRow, MemoryError) as error:
        raise located_error(name, max(lines_before + 1, long_line), kind, error) from None


def _csv_in_bulk(part: str, table: TableShape, layout: Layout) -> tuple[list[Row], int, str] | None:
    """Convert the ordinary rows with which `part` begins. Return them, their number of lines and the remaining text.

    Return None if one of these rows has an error, or may be empty and so would have to be skipped."""
    text = utf8_of(part) if len(part) <= layout.cell_characters_max else None
    if text is None or not table.separator.isascii() or table.separator == " ":
        return None
    quotes = _meaning_of_quotes(table, layout) is _Quotes.ENCLOSE
    cells, size, lines = split_csv(text, ord(table.separator), len(table.columns), quotes=quotes, spaced=table.spaced)
    columns = dict(zip(table.columns, cells, strict=True))
    keys = table.keys
    key_names = ["key"] if keys is None else keys.names
    if not all(columns[key_names[0]] if key_names else cells[0]) and _has_empty_row(cells):
        return None
    try:
        rows = _pairs_in_bulk(columns, layout) if keys is None else _keyed_in_bulk(columns, len(cells[0]), keys, layout)
    except BadRow, UnicodeError:
        return None
    return None if rows is None else (rows, lines, text[size:].decode())


def _has_empty_row(columns: list[list[bytes]]) -> bool:
    return not all(b"".join(cells).decode().strip() for cells in zip(*columns, strict=True))


def _pairs_in_bulk(columns: dict[str, list[bytes]], layout: Layout) -> list[Row] | None:
    expiries = [expiry_of(cell.decode()) if cell else None for cell in columns.get("expires_at_ms", ())]
    if not all(columns["key"]):
        return None
    return rows_of(_decoded(columns["key"], ODD_KEY, layout), _decoded(columns["value"], ODD_VALUE, layout), expiries)


def _keyed_in_bulk(columns: dict[str, list[bytes]], count: int, keys: KeyColumns, layout: Layout) -> list[Row] | None:
    parts = [_decoded(columns[name], ODD_KEY if keys.is_text else ODD_VALUE, layout) for name in keys.names]
    if layout.columns:
        columns.pop(SKIPPED, None)
    names = [json.dumps(name, ensure_ascii=False).encode() for name in columns]
    values = json_objects(names, list(columns.values()), count)
    return rows_of(keys.keys(parts, count), values)


def _decoded(cells: list[bytes], odd: re.Pattern[str], layout: Layout) -> list[bytes]:
    """Return the bytes that the cells stand for. Those that match `odd` stand for others than their own text."""
    decoded = list(cells)
    for at in () if layout.verbatim else marked_cells(cells):
        if odd.match(text := cells[at].decode()):
            decoded[at] = from_cell(text)
    return decoded


def _csv_by_row(
    lines: list[str], stream: TextIO, table: TableShape, layout: Layout, lines_before: int, name: str, kind: str
) -> tuple[list[Row], int]:
    """Parse `lines` row by row. Return the rows and the number of lines used, as the last may continue in `stream`."""
    parser = _RowParser(lines, stream, table, layout)
    try:
        if table.keys is None:
            batch = _key_value_rows(parser, table.columns, layout)
        else:
            batch = _keyed_rows(parser, table.columns, table.keys, layout)
    except (BadRow, UnicodeError) as error:
        raise located_error(name, lines_before + parser.lines_done + 1, kind, error) from None
    return batch, parser.lines_done


def _key_value_rows(parser: _RowParser, columns: list[str], layout: Layout) -> list[Row]:
    """Convert the rows of a table that has the columns `key` and `value`."""
    key_at, value_at = columns.index("key"), columns.index("value")
    expiry_at = columns.index("expires_at_ms") if "expires_at_ms" in columns else None
    batch: list[Row] = []
    for cells in parser.rows(key_at):
        key_text, value_text = cells[key_at], cells[value_at]
        if layout.verbatim:
            key, value = key_text.encode(), value_text.encode()
        else:
            key = from_cell(key_text) if ODD_KEY.match(key_text) else key_text.encode()
            value = from_cell(value_text) if ODD_VALUE.match(value_text) else value_text.encode()
        if len(key) > KEY_BYTES_MAX or len(value) > VALUE_BYTES_MAX:  # This test saves a call for each valid row.
            check_sizes(key, value)
        batch.append((key, value, None if expiry_at is None else expiry_of(cells[expiry_at])))
    return batch


def _keyed_rows(parser: _RowParser, columns: list[str], keys: KeyColumns, layout: Layout) -> list[Row]:
    """Convert rows whose key is made of some of their cells. The value is the whole row as JSON, and never expires."""
    key_columns = [columns.index(column) for column in keys.names]
    key_at = key_columns[0] if key_columns else 0  # Numbered rows may have no key column.
    batch: list[Row] = []
    for cells in parser.rows(key_at):
        if keys.is_text:
            text = cells[key_at]
            key = from_cell(text) if not layout.verbatim and ODD_KEY.match(text) else text.encode()
        else:
            parts = [cells[at] for at in key_columns]
            if not layout.verbatim:
                parts = [from_cell(part).decode() if ODD_VALUE.match(part) else part for part in parts]
            key = keys.key(parts)
        fields = dict(zip(columns, cells, strict=True))
        if layout.columns:
            fields.pop(SKIPPED, None)
        value = json.dumps(fields, ensure_ascii=False).encode()
        if len(key) > KEY_BYTES_MAX or len(value) > VALUE_BYTES_MAX:
            check_sizes(key, value)
        batch.append((key, value, None))
    return batch


class _RowParser:
    """Splits the lines of one part of a file into rows of cells. The last row may continue in `stream`."""

    def __init__(self, lines: list[str], stream: TextIO, table: TableShape, layout: Layout) -> None:
        self._lines = lines
        self._stream = stream
        self._table = table
        self._layout = layout
        self._row_source: list[str] = []  # the lines of the current row
        self.lines_done = 0
        """The number of lines before the current row, which locates an error in that row."""

    def rows(self, key_at: int) -> Iterator[list[str]]:
        """Yield the cells of each row, one for each column. Skip empty rows, and raise BadRow for a malformed one.

        Only a row of the wrong width, or without text in the column `key_at`, is tested for being empty."""
        table, layout = self._table, self._layout
        width, line_count = len(table.columns), len(self._lines)
        quotes = _meaning_of_quotes(table, layout)
        is_ambiguous = quotes is _Quotes.UNKNOWN
        reader = csv.reader(
            self._source_lines(),
            delimiter=table.separator,
            strict=True,
            skipinitialspace=table.spaced,
            quotechar=None if quotes is _Quotes.TEXT else '"',
            quoting=csv.QUOTE_NONE if quotes is _Quotes.TEXT else csv.QUOTE_MINIMAL,
        )
        try:
            for cells in reader:
                if is_ambiguous and _reads_both_ways(self._row_source, cells, table):
                    problem = "a cell begins with a quote, which may enclose the cell or be part of its text"
                    raise BadRow(problem, _QUOTES_HINT)
                if len(cells) == width and cells[key_at]:
                    yield cells
                elif any(cell.strip() for cell in cells):
                    _fit(cells, table.columns, table.separator, pad=layout.pad_rows)
                    yield cells
                self.lines_done = reader.line_num
                if self.lines_done >= line_count:
                    return
        except csv.Error as error:
            bad = _quote_error(str(error))
            if quotes is not _Quotes.ENCLOSE and bad.hint:
                bad.hint += "; --verbatim takes quotes as text"
            raise bad from None

    def _source_lines(self) -> Iterator[str]:
        """Yield lines for the `csv` module, and stop a row whose open quote would swallow the rest of the file."""
        characters_max = self._layout.cell_characters_max
        continued_characters = 0  # in the lines of the row after its first
        further = iter(lambda: self._stream.readline(characters_max + 1), "")
        for index, text in enumerate(chain(self._lines, further)):
            if index == self.lines_done:  # This line begins a row.
                self._row_source.clear()
                continued_characters = 0
            else:
                continued_characters += len(text)
            self._row_source.append(text)
            if continued_characters > characters_max:
                raise BadRow(
                    f"a quote that opens here is not closed within {characters_max // _MIB} MiB",
                    "close it; --cell-mib allows longer cells",
                )
            yield text


class _Quotes(Enum):
    """The meaning of a quote at the start of a cell."""

    ENCLOSE = auto()  # It encloses the cell.
    TEXT = auto()  # It is part of the cell's text.
    UNKNOWN = auto()  # It is taken to enclose the cell, but a row that could be read both ways is an error.


def _meaning_of_quotes(table: TableShape, layout: Layout) -> _Quotes:
    """Decide from the header and the options. Unix tools write TSV without quoting, and spreadsheets with it."""
    if table.separator != "\t" or layout.quoted or table.quoted:
        return _Quotes.ENCLOSE
    return _Quotes.TEXT if layout.verbatim else _Quotes.UNKNOWN


def _reads_both_ways(source: list[str], cells: list[str], table: TableShape) -> bool:
    """Return True if the lines of a tab-separated row are also valid, and different, with quotes taken as text.

    Doubled quotes inside a cell on one line are proof: only a writer that quotes cells produces them.
    """
    if '"' not in source[0]:
        return False
    split = [text.rstrip("\r\n").split("\t") for text in source]
    if len(source) > 1:  # Without quoting, each of these lines would be a row.
        return all(len(row) == len(table.columns) or row == [""] for row in split)
    [literal_cells] = split
    if len(literal_cells) != len(table.columns):  # Only the reading with quotes can be valid.
        return False
    if len(cells) != len(table.columns):  # Only the literal reading is valid, which the user must ask for.
        return True
    return any(text.startswith('"') and '"' not in cell for text, cell in zip(literal_cells, cells, strict=True))


def _fit(cells: list[str], columns: list[str], separator: str, *, pad: bool) -> None:
    """Fit a row to the number of columns, or raise an error. Spreadsheets add and drop empty cells at the end."""
    width = len(columns)
    while len(cells) > width and not cells[-1].strip():
        cells.pop()
    if pad or (len(cells) == width - 1 and columns[-1] == "expires_at_ms"):
        cells += [""] * (width - len(cells))
    if len(cells) < width:
        other = next((other for other in SEPARATORS if other != separator and other in cells[0]), None)
        question = f"is the separator another one? --separator {SEPARATOR_NAMES[other]}; " if other else ""
        raise BadRow(
            f"{len(cells)} columns instead of {width}: the row is shorter than the header, and ends before "
            + shown(columns[len(cells)]),
            question + "is the file complete? --pad-rows takes the missing cells as empty",
        )
    if len(cells) != width:
        hint = f"a {SEPARATOR_NAMES.get(separator, repr(separator))} inside a cell needs quotes around the cell"
        raise BadRow(f"{len(cells)} columns instead of {width}", hint)


def _quote_error(message: str) -> BadRow:
    """Translate a message of the `csv` module."""
    if "unexpected end of data" in message:
        return BadRow("a quote that opens here is not closed", "close it")
    if "expected after" in message:
        return BadRow("a quote ends before its cell does", 'a cell with quotes is written "5"" pipe"')
    return BadRow(message)
