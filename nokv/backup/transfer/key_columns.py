"""Makes the key of a row from some of its columns, for `nokv import --key-column` and `--number-rows`. Pure.

One column without a type gives its text. Any other key has the encoding of `db.typed`
(docs/internals/formats/typed.md), so `--key-column name --key-column year:int` is read with `db.typed(key=(str, int),
value=json)`.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from datetime import date, datetime
from typing import Any
from uuid import UUID

from nokv.api.codecs import key_codec
from nokv.backup.transfer.bad_rows import BadRow, shown
from nokv.errors import UsageError


def _whole_number(text: str) -> int:
    if not re.fullmatch(r"[+-]?[0-9]+(?:\.0+)?", text):  # programs without nullable integers add .0
        raise ValueError("it is not a whole number")
    digits, _, _ = text.partition(".")
    return int(digits)


# The Python type for each name of a type, and the function that parses a cell of it.
_TYPES: dict[str, tuple[type, Callable[[str], Any]]] = {
    "str": (str, str),
    "int": (int, _whole_number),
    "float": (float, float),
    "date": (date, date.fromisoformat),
    "datetime": (datetime, datetime.fromisoformat),
    "uuid": (UUID, UUID),
}


def _name_and_type(column: str) -> tuple[str, str]:
    """Split "year:int". If no known type follows the last colon, that colon is part of the name."""
    name, colon, kind = column.rpartition(":")
    return (name, kind) if colon and kind in _TYPES else (column, "str")


def _parsed(kind: str, cells: list[bytes]) -> Iterable[Any]:
    """Convert the cells of a column to the type `kind`. The iteration raises ValueError for one that is not of it."""
    if kind == "str":
        return map(bytes.decode, cells)
    if kind == "int" and all(map(bytes.isdigit, cells)):
        return map(int, cells)
    _python_type, parse = _TYPES[kind]
    return map(parse, map(str.strip, map(bytes.decode, cells)))


class KeyColumns:
    """Builds the keys of a table's rows.

    `columns` are names, each of which may end in a type, as in "year:int". `numbered` appends the row's number."""

    def __init__(self, columns: Sequence[str], *, numbered: bool = False) -> None:
        typed = [_name_and_type(column) for column in columns]
        self.names = [name for name, _ in typed]
        if len(set(self.names)) != len(self.names):
            raise UsageError("--key-column names a column twice", hint="name each column once")
        self._types = [kind for _, kind in typed]

        # A key with several parts is a tuple, and one with a single part is that part itself.
        kinds = [python_type for python_type, _parse in (_TYPES[kind] for kind in self._types)]
        if numbered:
            kinds.append(int)
        self.is_text = kinds == [str]
        """True if the key is the text of one column."""
        codec = key_codec(tuple(kinds) if len(kinds) > 1 else kinds[0])
        self.encoding = codec.encoding
        self._encode = codec.encode
        self._numbered = numbered
        self._rows = 0  # the number of rows so far

    def key(self, cells: Sequence[object]) -> bytes:
        """Return the key of the next row, given its values in the order of `names`. Raise BadRow."""
        parts = [self._part(name, kind, cell) for name, kind, cell in zip(self.names, self._types, cells, strict=True)]
        if self._numbered:
            parts.append(self._rows)
        self._rows += 1
        try:
            key = self._encode(tuple(parts) if len(parts) > 1 else parts[0])
        except UnicodeError:  # It is a ValueError, but the caller has a better message for it.
            raise
        except (ValueError, OverflowError) as error:
            raise BadRow(f"{shown(repr(parts))} cannot be a key: {error}", "choose another --key-column") from None
        if not key:
            raise BadRow(f"the key {shown(self.names[0])} is empty", "fill it in, or add --number-rows")
        return key

    def keys(self, columns: list[list[bytes]], count: int) -> list[bytes] | None:
        """Return the keys of the next `count` rows, given the UTF-8 of their cells in the order of `names`.

        Return None, and count no row, if `key` would raise an error for one of them."""
        if self.is_text:
            return columns[0] if all(columns[0]) else None
        try:
            parts: list[Iterable[Any]] = list(map(_parsed, self._types, columns, strict=False))
            if self._numbered:
                parts.append(range(self._rows, self._rows + count))
            keys = list(map(self._encode, zip(*parts, strict=True) if len(parts) > 1 else parts[0]))
        except ValueError, OverflowError:
            return None
        self._rows += count
        return keys

    @staticmethod
    def _part(name: str, kind: str, cell: object) -> Any:
        """Convert the cell of the column `name` to the type `kind`. Raise BadRow if it is not of that type."""
        if cell is None or isinstance(cell, (dict, list, bytes)):
            raise BadRow(f"the key {shown(name)} must be text or a number", "fill it in, or use --number-rows instead")
        text = cell.isoformat() if isinstance(cell, date) else str(cell)
        if isinstance(cell, bool):  # JSON spells these in lower case.
            text = text.lower()
        _python_type, parse = _TYPES[kind]
        try:
            return parse(text if kind == "str" else text.strip())
        except ValueError:
            hint = f"write it as in ISO 8601, or take it as text: {name}:str" if "date" in kind else f"try {name}:str"
            raise BadRow(f"the key {shown(name)} is not of the type {kind}: {shown(text)}", hint) from None
