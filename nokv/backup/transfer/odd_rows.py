"""Notices a row of units below the header of a CSV table, and a row of totals at its end. Pure.

Such rows are imported like any other, because they may be data. The user only gets a warning.
"""

import json
import re
from collections import deque
from collections.abc import Iterable, Iterator

from nokv.api.types import Row
from nokv.backup.transfer.bad_rows import shown

COMPARED_ROWS = 20
_NUMBER = re.compile(r"\W{0,2}\d[\d\s.,'/:TZ+-]*(?:[eE][+-]?\d+)?\W{0,2}")
"""Matches a number, a date or a time: digits with separators and an exponent, and up to two symbols on each side."""
_TOTAL = re.compile(r"(?:grand |sub)?(?:totals?|totale|totaal|sum|summe|suma|gesamt|итого|合计|合計)\W*", re.IGNORECASE)
"""Matches a word for a total in one of several languages, and any punctuation after it."""


class OddRows:
    """Keeps the first and the last rows of a table whose values are JSON objects of text cells."""

    def __init__(self) -> None:
        self._first: list[Row] = []
        self._last: deque[Row] = deque(maxlen=COMPARED_ROWS)

    def watch(self, batches: Iterable[list[Row]]) -> Iterator[list[Row]]:
        """Yield the batches unchanged, and keep the first and the last COMPARED_ROWS rows."""
        for batch in batches:
            self._first += batch[: COMPARED_ROWS - len(self._first)]
            self._last.extend(batch[-COMPARED_ROWS:])
            yield batch

    def header(self) -> list[str]:
        """Return the cells of the line that was taken as the header, or an empty list if no row follows it."""
        return [name for _key, value, _expiry in self._first[:1] for name in json.loads(value)]

    def header_looks_like_a_row(self) -> bool:
        """Return True if the header has a number above every column of numbers, of which there is at least one."""
        if not self._first:
            return False
        over_numbers = _in_columns_of_numbers(self.header(), list(map(_cells, self._first)))
        return any(over_numbers) and all(_NUMBER.fullmatch(name.strip()) for name in over_numbers)

    def warnings(self) -> Iterator[str]:
        """Yield a warning for a first or last row that does not look like the rows next to it."""
        if len(self._first) < 3:  # An odd row shows only beside at least two others.
            return
        first, *below = map(_cells, self._first)
        *above, last = map(_cells, self._last)

        # A row of units has text above columns of numbers. The last row is not compared, because it may be odd too.
        over_numbers = _in_columns_of_numbers(first, below[:-1] if len(below) > 2 else below)
        if any(over_numbers) and not any(map(_NUMBER.fullmatch, over_numbers)):
            yield f"the first row was imported, but may hold units or a second header: {shown(', '.join(first))}"

        # A row of totals begins with a word for them, or has empty cells and begins with text in a column of numbers.
        # The first of the rows above it is not compared, because it may be the row of units.
        label = next(filter(None, last), "")  # the first cell that is not empty
        is_labelled = label in _in_columns_of_numbers(last, above[1:]) and not _NUMBER.fullmatch(label)
        if _TOTAL.fullmatch(label) or (is_labelled and "" in last):
            yield f"the last row was imported, but may hold totals or a note: {shown(', '.join(last))}"


def _cells(row: Row) -> list[str]:
    _key, value, _expiry = row
    return [cell.strip() for cell in json.loads(value).values()]


def _in_columns_of_numbers(cells: list[str], others: list[list[str]]) -> list[str]:
    """Return those of `cells` whose column has numbers, and nothing else, in the other rows."""
    columns = [list(filter(None, column)) for column in zip(*others, strict=True)]
    return [cell for cell, column in zip(cells, columns, strict=True) if column and all(map(_NUMBER.fullmatch, column))]
