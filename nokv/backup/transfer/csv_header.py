"""Finds the header of a CSV or TSV file, and derives the separator and the columns from it.

A header names the columns `key` and `value` in any order. In a *keyed* table the user has named the columns that make
the key instead, and each whole row is stored as a JSON object. Where the header is missing or doubtful, the error
suggests the options with which the file can be read. Errors begin with the parameter `name`, the file's name.
"""

import csv
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from typing import TextIO

from nokv.backup.transfer import reading
from nokv.backup.transfer.bad_rows import shown
from nokv.backup.transfer.json_rows import json_hint, skip_hint
from nokv.backup.transfer.key_columns import KeyColumns
from nokv.backup.transfer.long_lines import finish_line
from nokv.backup.transfer.reading import (
    COLUMNS,
    KEY_COLUMN_HINT,
    NAMES_SHOWN_MAX,
    SKIPPED,
    TITLE_LINES_MAX,
    Layout,
    NotRows,
    columns_option,
    is_cut,
)
from nokv.errors import UsageError

SEPARATORS = ",;\t|"
HEADER_LINES_MAX = 200
"""Maximum number of lines of a header whose quoted names have line breaks."""
SEPARATOR_NAMES = {"\t": "tab", ",": "comma", ";": "semicolon", "|": "pipe"}
_SEPARATOR_LINE = re.compile(r'"?sep=(.)"?\s*', re.IGNORECASE)  # a spreadsheet's own first line
# The text of a quoted cell: one or more quoted pieces, of which the last may be unclosed. A doubled quote ends one
# piece and begins the next. A quote has this meaning only at the start of a cell, so each use says where cells start.
_QUOTED_PIECES = r'(?:"[^"]*"?)+'
# A quoted cell if the separator is unknown. It starts a line or follows any separator, and may begin with a blank.
_QUOTED_CELL = re.compile(rf"(?:^|(?<=[{SEPARATORS}\r\n])) ?{_QUOTED_PIECES}")
_CELL_TEXT = "x"  # in an outline, stands for the text of a quoted cell
_CELL_LINE_BREAK = "\0"  # in an outline, stands for a line break inside a quoted cell
_LINE_END = re.compile(r"\r\n?|\n")


def _column_names(line: str, separator: str, *, fold: bool = True) -> list[str]:
    """Return the column names in the text of a header line, in lower case if `fold` is set.

    The trailing empty columns that a spreadsheet leaves are dropped."""
    try:
        cells = next(csv.reader([line], delimiter=separator), [])
    except csv.Error:
        return []
    names = [cell.strip().lower() if fold else cell.strip() for cell in cells]
    while names and not names[-1]:
        names.pop()
    return names


def _key_value_header(line: str, separators: str) -> tuple[str, list[str]] | None:
    """Return the separator and the column names if the line names `key` and `value`, and None otherwise."""
    for separator in separators:
        names = _column_names(line, separator)
        if "key" in names and "value" in names:
            return separator, names
    return None


@dataclass(slots=True)
class TableShape:
    """The shape of a CSV or TSV file, as its header and the user's options describe it."""

    lines: list[str]  # the lines of the first row, if they were read already
    lines_before: int  # lines before the first row
    separator: str
    columns: list[str]  # empty if the file is empty
    spaced: bool = False  # a blank after each separator, as in the header `key, value`
    quoted: bool = False  # the header has quotes, so the program that wrote the file quotes cells
    keys: KeyColumns | None = None


def read_table_header(lines: Iterator[str], kind: str, name: str, layout: Layout) -> TableShape:
    """Read the header and any lines above it. `kind` is "csv" or "tsv", and `name` is the file's name."""
    # 1. Pass over the lines that the user skips, and over a line with which a spreadsheet names its separator.
    lines_before = sum(1 for _ in islice(lines, layout.skip))
    separators = layout.separator or SEPARATORS
    first = next(lines, "")
    if marked := _SEPARATOR_LINE.fullmatch(first):
        separators = layout.separator or marked[1]
        lines_before += 1
        first = next(lines, "")

    # 2. With --columns there is no header, so `first` is the first row.
    keys = layout.keys()
    if layout.columns is not None:
        usual_separator = "\t" if kind == "tsv" else ","
        separator = separators if len(separators) == 1 else usual_separator
        if keys is not None:
            _find_key_columns(keys, [column for column in layout.columns if column != SKIPPED], "--columns")
        return TableShape([first] if first else [], lines_before, separator, list(layout.columns), keys=keys)

    # 3. Otherwise the header is the first line that has any text in its cells.
    while first and not first.strip(' \r\n"' + SEPARATORS):
        lines_before += 1
        first = next(lines, "")
    if not first:
        return TableShape([], lines_before, separators[0], columns=[])
    if keys is not None:
        if kind == "tsv":  # Of two separators that give as many columns, the first one counts.
            separators = "".join(sorted(separators, key=lambda separator: separator != "\t"))
        header = _whole_header(first, lines, separators, keys, f"{name}:{lines_before + 1}")
        return _keyed_table("".join(header), lines_before + len(header), separators, name, keys)
    if (parsed := _key_value_header(first, separators)) is None:
        raise _no_header(first, lines, lines_before, separators, name)
    separator, names = parsed
    _check_key_value_columns(names, separator, name, lines_before + 1)
    return TableShape([], lines_before + 1, separator, names, spaced=_is_spaced(first, separator), quoted='"' in first)


def _check_key_value_columns(names: list[str], separator: str, name: str, line: int) -> None:
    """Raise UsageError if one of the column `names` is unknown or repeated.

    The header is on line number `line` of the file `name`."""
    wanted = [column if column in COLUMNS and names.index(column) == at else SKIPPED for at, column in enumerate(names)]
    options = f"--skip-lines {line} --columns {','.join(wanted)}{_separator_option(separator)}"
    for column in names:
        where = f"{name}:{line}: the column {shown(column)}"
        if column not in COLUMNS:
            raise UsageError(f"{where} is none of {', '.join(COLUMNS)}", hint=f"to leave it out: {options}")
        if names.count(column) > 1:
            raise UsageError(f"{where} appears twice", hint=f"to keep the first: {options}")


def _is_spaced(header: str, separator: str) -> bool:
    """Return True if a header has separators, and a blank after each of them."""
    return 0 < header.count(separator) == header.count(f"{separator} ")


def _separator_option(separator: str) -> str:
    """Return the option that a hint must add to --columns, with which no header shows the separator."""
    return "" if separator == "," else f" --separator {SEPARATOR_NAMES.get(separator, shown(separator))}"


def _whole_header(first: str, lines: Iterator[str], separators: str, keys: KeyColumns, where: str) -> list[str]:
    """Return the lines of a header. There are several if a quoted name has line breaks."""
    header = [first]
    while _ends_inside_quotes("".join(header), separators, keys):
        header.append(next(lines, ""))
        if not header[-1] or len(header) > HEADER_LINES_MAX:
            hint = "close it, or replace the header: --skip-lines N --columns NAMES"
            raise UsageError(f"{where}: a quote that opens in the header is not closed", hint=hint)
    return header


def _ends_inside_quotes(header: str, separators: str, keys: KeyColumns) -> bool:
    """Return True if a cell of the header begins with a quote that is not closed."""
    separator = re.escape(_separator_of(header, separators, keys))
    # Unlike in _QUOTED_CELL, the separator is known here, so a cell starts only after it or at the header's start.
    quoted_cells = re.findall(rf"(?:^|(?<={separator})){_QUOTED_PIECES}", header)
    return any(cell.count('"') % 2 for cell in quoted_cells)


def _separator_of(header: str, separators: str, keys: KeyColumns) -> str:
    """Return the separator with which a header has the key columns, and otherwise the most columns."""
    wanted = {column.lower() for column in keys.names}

    def fitness(separator: str) -> tuple[bool, int]:
        names = _column_names(header, separator)
        return wanted <= set(names), len(names)

    return max(separators, key=fitness)


def _keyed_table(header: str, line: int, separators: str, name: str, keys: KeyColumns) -> TableShape:
    """Read the header of a keyed table. It ends on line number `line` of the file `name`. Columns keep their case."""
    separator = _separator_of(header, separators, keys)
    names = _column_names(header, separator, fold=False)
    otherwise = "; if the header is further down: --skip-lines N; if there is none: --columns NAMES"
    _find_key_columns(keys, names, f"{name}:{line}", otherwise)
    if len(set(names)) != len(names):
        options = f"--skip-lines {line} {columns_option(names)}{_separator_option(separator)}"
        hint = f"to rename them: {options}{otherwise}"
        raise UsageError(f"{name}:{line}: two columns have the same name", hint=hint)
    spaced = _is_spaced(header, separator)
    return TableShape([], line, separator, names, spaced=spaced, quoted='"' in header, keys=keys)


def _find_key_columns(keys: KeyColumns, names: list[str], where: str, otherwise: str = "") -> None:
    """Check that the key columns are among `names`. Correct the case of their names, if that is unambiguous."""
    for at, column in enumerate(keys.names):
        alike = [name for name in names if name.casefold() == column.casefold()]
        if len(alike) == 1:
            keys.names[at] = alike[0]
        elif column not in names:
            hint = "--key-column takes one of: " + ", ".join(map(shown, names[:NAMES_SHOWN_MAX]))
            raise UsageError(f"{where}: there is no column {shown(column)}", hint=hint + otherwise)


def _outlines(lines: list[str]) -> dict[int, str]:
    """Return the *outlines* of the first rows that are not empty, by the index of their first line.

    An outline is a row in which each quoted cell is replaced with a placeholder. A quoted cell may contain separators
    and line breaks, and a CSV parser can skip those only if it knows the separator. An outline has none of them, so
    it is a single line whose columns can be counted with each possible separator.
    """

    def placeholder(cell: re.Match[str]) -> str:
        """Keep only whether the cell is empty, and how many lines it spans, which the line numbers need."""
        if not cell[0].strip(' "'):
            return ""
        return _CELL_TEXT + _CELL_LINE_BREAK * len(_LINE_END.findall(cell[0]))

    text = _QUOTED_CELL.sub(placeholder, "".join(line[: reading.BATCH_CHARACTERS] for line in lines))
    rows = {}
    at = 0
    for row in _LINE_END.split(text, TITLE_LINES_MAX)[:TITLE_LINES_MAX]:
        if row.strip(" " + SEPARATORS):
            rows[at] = row
        at += 1 + row.count(_CELL_LINE_BREAK)
    return rows


def may_be_header(line: str, keys: KeyColumns) -> bool:
    """Return True if a line has the names of all key columns, and further cells."""
    wanted = {column.lower() for column in keys.names}
    return any(wanted < set(_column_names(line[: reading.BATCH_CHARACTERS], separator)) for separator in SEPARATORS)


def refuse_title(table: TableShape, below: list[str], name: str) -> None:
    """Raise UsageError if the line that was taken for the header may be a title, such as "Sales in 2024".

    The sign of a title is that the lines `below` it form a table with a separator that the line itself does not use.
    """
    rows = _outlines(below)

    # 1. Find the separator that splits the most rows, and give up unless it splits half of them.
    def widths_of_split_rows(separator: str) -> dict[int, int]:
        widths = {at: len(_column_names(text, separator)) for at, text in rows.items()}
        return {at: width for at, width in widths.items() if width > 1}

    widths = max(map(widths_of_split_rows, SEPARATORS), key=len)
    if not widths or 2 * len(widths) < len(rows):
        return

    # 2. Find the first row with the most common number of columns. If there is a title, this is the real header.
    rows_by_width = Counter(widths.values())
    usual_width = max(rows_by_width, key=lambda width: rows_by_width[width])
    candidate_at = next(at for at, width in widths.items() if width == usual_width)
    candidate = rows[candidate_at]

    # 3. Accept a header that has several columns, and whose separator that row uses too.
    has_one_column = len(table.columns) == 1
    if not has_one_column and table.separator in candidate:
        return

    # 4. Offer both readings. To keep a header of one column, the user must name a separator that the rows lack.
    absent_separator = "," if "\t" in candidate else "\t"
    separator = absent_separator if has_one_column else table.separator
    skipped = table.lines_before + candidate_at
    raise UsageError(
        f"{name}:{table.lines_before}: {shown(table.columns[0])} may be a title, because line {skipped + 1} has "
        f"{usual_width} columns",
        hint=f"if it is: --skip-lines {skipped}; "
        f"if it is the header: --separator {SEPARATOR_NAMES.get(separator, separator)}",
    )


def top_lines(stream: TextIO, name: str, layout: Layout) -> Iterator[str]:
    """Yield the lines at the top of a file, and refuse one that is too long for a header before reading all of it.

    If there is no header, only the beginning of a very long first row is yielded."""
    for number, text in enumerate(iter(lambda: stream.readline(reading.LONG_LINE_CHARACTERS), ""), 1):
        if len(text) == reading.LONG_LINE_CHARACTERS and layout.columns is None:
            hint = json_hint(text) if text.lstrip()[:1] == "[" else "the first line must name the columns"
            raise NotRows(f"{name}:{number}: this line is too long for a header: {shown(text)}", hint=hint)
        yield from finish_line(text, stream) if is_cut(text) and number <= layout.skip else [text]


def _no_header(first: str, lines: Iterator[str], lines_before: int, separators: str, name: str) -> UsageError:
    """Return the error for a missing header. It points to a header further down, or explains how to do without."""
    number = lines_before + 1
    following = list(islice(lines, TITLE_LINES_MAX))
    for ahead, text in enumerate(following, number + 1):
        if _key_value_header(text, separators) is not None:
            return UsageError(
                f"{name}:{number}: {shown(first.strip())} is not a header; the header is on line {ahead}",
                hint=f"--skip-lines {ahead - 1} leaves out the lines above it",
            )
    if hint := skip_hint(following, number, first):
        return UsageError(f"{name}:{number}: {shown(first.strip())} is neither a header nor JSON", hint=hint)
    if first.lstrip()[:1] in ("{", "["):
        return UsageError(
            f"{name}:{number}: this looks like JSON, not CSV",
            hint=f"is it? --format {'json' if first.lstrip().startswith('[') else 'jsonl'}",
        )
    separator = max(separators, key=lambda candidate: len(_column_names(first, candidate)))
    others = [SKIPPED] * (len(_column_names(first, separator)) - 2)
    columns = ",".join(["key", "value", *others]) + _separator_option(separator)
    return NotRows(
        f"{name}:{number}: the first line must name the columns key,value or key,value,expires_at_ms, not "
        + shown(first.strip()),
        hint=f"without a header: --columns {columns}; with another one: --skip-lines {number} as well; "
        + KEY_COLUMN_HINT,
    )
