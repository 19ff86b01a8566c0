"""Fits text and tables to the width of a terminal without dropping any content."""

import re
import shutil
import textwrap
import unicodedata
from collections.abc import Sequence

import click

from nokv.cli.theme import paint, paint_states

LAST_COLUMN_MIN = 18
"""A table is printed as records if its last column would get fewer cells than this, and needs more."""
# The label at the start of a line: a few characters before a gap, such as "warning  ", or a word such as "hint: ".
_LABEL = re.compile(r" *(?:\S.{0,14}?  +|[a-z]+: )?")


def columns() -> int:
    """Return the width of the terminal in cells, but at least 20."""
    return max(shutil.get_terminal_size().columns, 20)


def width_of(text: str) -> int:
    """Return the number of terminal cells that `text` occupies."""
    text = click.unstyle(text) if "\x1b" in text else text
    if text.isascii():
        return len(text)
    # A combining mark takes no cell, and a wide (W) or full-width (F) character takes two.
    return sum(2 if unicodedata.east_asian_width(c) in "WF" else 1 for c in text if not unicodedata.combining(c))


def padded(text: str, width: int) -> str:
    """Append spaces until `text` occupies `width` cells."""
    return text + " " * (width - width_of(text))


def cut(text: str, width: int) -> str:
    """Truncate unstyled text to `width` cells, ending it with an ellipsis if it was too wide."""
    if width_of(text) <= width:
        return text
    text = text[:width]
    while text and width_of(text) >= width:
        text = text[:-1]
    return text + "…"


def _wrapped(text: str, width: int, indent: int = 0) -> list[str]:
    return textwrap.wrap(text, width, subsequent_indent=" " * indent, break_long_words=False, break_on_hyphens=False)


def fit_text(text: str, width: int) -> str:
    """Wrap long lines, indented below their label. A line with a command is kept whole, so that it can be copied."""
    lines = []
    for line in text.split("\n"):
        # A line stays whole if it fits, if it has colour codes, or if it has a `nokv` command with an option.
        if width_of(line) <= width or "\x1b" in line or re.search(r"\bnokv [a-z].* --", line):
            lines.append(line)
        else:
            label = _LABEL.match(line)
            lines += _wrapped(line, width, label.end() if label else 0)
    return paint_states("\n".join(lines))


def fit_table(cells: Sequence[Sequence[str]], width: int) -> str:
    """Format a table whose first row is the header.

    The last column wraps. If the table is still too wide, each row is printed as a record of names and values.
    """
    widths = [max(map(width_of, column)) for column in zip(*cells, strict=True)]
    before = sum(widths[:-1]) + 2 * len(widths[:-1])  # the cells left of the last column, with gaps of two
    if before + min(widths[-1], LAST_COLUMN_MIN) > width and len(cells) > 1:
        header, *rows = cells
        return "\n".join(line for row in rows for line in _record(header, row, width))

    lines = []
    for row in cells:
        head = "".join(padded(cell, room + 2) for cell, room in zip(row[:-1], widths, strict=False))
        last_cell_lines = _wrapped(row[-1], max(width - before, 1))
        lines.append((head + ("\n" + " " * before).join(last_cell_lines)).rstrip())
    return "\n".join([paint(lines[0], "faint"), *lines[1:]])


def _record(names: Sequence[str], row: Sequence[str], width: int) -> list[str]:
    """Format one row as pairs of a name and a value, as many to a line as fit."""
    lines = [paint(f"{names[0]} {row[0]}", "accent")]
    for name, cell in zip(names[1:], row[1:], strict=True):
        if not cell:
            continue
        first, *more = _wrapped(f"{name} {cell}", width - 2, indent=2)
        field = paint(name, "faint") + first[len(name) :]
        # A field begins a new line if it is wrapped, or if it does not fit behind the previous one.
        if more or width_of(lines[-1]) + 2 + width_of(field) > width:
            lines += [f"  {line}" for line in (field, *more)]
        else:
            lines[-1] += f"  {field}"
    return lines
