"""Encodes keys and values as CSV or TSV cells, and decodes them. Every value that is written reads back unchanged.

Bytes that are not UTF-8 are written as `b64:...`. Text that could be misread (`_MARKED`) gets the prefix `text:`,
because a spreadsheet, for example, evaluates a cell that begins with `=`. The reader removes `text:` only from such
text. Text with a formula after a separator is written as `b64:...`. A verbatim `CellEncoder` writes all text as it is,
for programs other than spreadsheets.
"""

import base64
import re

from nokv.backup.transfer.bad_rows import BadRow, shown
from nokv.backup.transfer.reading import (
    CELL_CHARACTERS_MAX,
    from_base64,
)

# A spreadsheet shows and saves a number of 12 or more digits in this form, which loses the other digits.
_SHORTENED = r"\d(?:[.,]\d{1,5})?E\+(?:1[1-9]|[2-9]\d)\Z"
# Text that begins like this is written with `text:`. It looks like an encoded cell, a formula or a shortened number, or
# a spreadsheet would drop its first character.
_MARKED = re.compile(r"b64:|text:|[=+\-@\t\r\n＝＋－＠\ufeff]|" + _SHORTENED)
_SIGNED_NUMBER = re.compile(r"[+-]\.?[0-9][0-9.,]*(?:[eE][+-]?[0-9]+)?")  # It needs no mark, despite its sign.
# The cells that the reader cannot take as they are, and passes to `from_cell`. A key must also not be empty.
ODD_VALUE = re.compile(r"b64:|text:|" + _SHORTENED)
ODD_KEY = re.compile(r"b64:|text:|\ufeff|\Z|" + _SHORTENED)

# A spreadsheet may be set to split at other separators than the file's. Quotes do not prevent that, because they count
# only at the start of a cell. So the text after a separator inside a cell must not begin like a formula either.
# Spreadsheets also accept the full-width forms of the signs.
_EQUALS_FORMULA = r'[ "]*[=＝]'
_AT_FORMULA = r'"*[@＠]'
# A sign begins no formula if only a number and closing brackets follow it up to the next separator, as in [1,-2.5e3].
_REST_OF_NUMBER = r"[0-9.]*(?:[eE][+-]?[0-9]+)?[\]}]*(?:[,;\t]|\Z)"
_SIGN_FORMULA = rf'"*[+\-＋－](?!{_REST_OF_NUMBER})'
_FORMULA = f"(?:{_EQUALS_FORMULA}|{_AT_FORMULA}|{_SIGN_FORMULA})"
# By format: a formula after a separator, or a line that begins with a single `=`.
_INNER_FORMULA = {
    "csv": re.compile(rf"[;\t]{_FORMULA}|\n=[^=]"),
    "tsv": re.compile(rf"[,;\t]{_FORMULA}|\n=[^=]"),
}


class CellEncoder:
    """Turns keys and values into CSV or TSV cells, and counts the cells that differ from what is stored."""

    def __init__(self, *, verbatim: bool = False) -> None:
        self.verbatim = verbatim
        self.escaped = 0  # cells of text, which a verbatim encoder would have left as they are
        self.binary = 0  # cells that every encoder writes in base64

    def cell(self, value: bytes, kind: str, terminal: bool) -> str:
        """Return the cell of a key or value. With `terminal`, it contains no control character but tab and newline."""
        try:
            text = value.decode("utf-8")
        except UnicodeDecodeError:
            text = None
        if text is None or "\0" in text or (terminal and not text.replace("\n", "").replace("\t", "").isprintable()):
            self.binary += 1
            return _base64_cell(value)
        if self.verbatim:
            return text
        if (
            _INNER_FORMULA[kind].search(text)
            or "\r" in text  # a CSV reader may change it
            or ("\n" in text and len(text) > CELL_CHARACTERS_MAX)  # the reader would take its quote for unclosed
            or (kind == "tsv" and "\t" in text and "\n" in text)  # its lines could pass for rows
        ):
            self.escaped += 1
            return _base64_cell(value)
        if _MARKED.match(text) and not _SIGNED_NUMBER.fullmatch(text):
            self.escaped += 1
            return f"text:{text}"
        return text

    def empty_key(self) -> str:
        """Return the cell of the empty key. The reader takes an empty cell for a mistake."""
        if self.verbatim:
            return ""
        self.escaped += 1
        return _base64_cell(b"")


def _base64_cell(value: bytes) -> str:
    return "b64:" + base64.b64encode(value).decode("ascii")


def from_cell(text: str) -> bytes:
    """Decode a cell that matched `ODD_KEY` or `ODD_VALUE`, or raise an error if it is invalid."""
    if text.startswith("text:"):
        unmarked = text.removeprefix("text:")
        return (unmarked if _MARKED.match(unmarked) else text).encode()  # The writer marks no other text.
    if text.startswith("b64:"):
        return from_base64(text.removeprefix("b64:"))
    if not text:
        raise BadRow("the key is empty", "fill it in; b64: means the empty key")
    if text[0] == "\ufeff":
        raise BadRow(f"a second file begins here: {shown(text)}", "import joined files one by one")
    raise BadRow(
        f"{shown(text)} is a long number that a spreadsheet shortened",
        "format its column as text and save it again, or take it as it is: --verbatim",
    )
