"""Reads the elements of a file that is one JSON array, without holding the file in memory. Pure."""

import json
import re
from collections.abc import Callable
from typing import Any, TextIO

from nokv.backup.transfer.bad_rows import BadRow, shown
from nokv.backup.transfer.long_lines import RowSize

CHUNK_CHARACTERS = 1 << 17
TOKEN_CHARACTERS_MAX = 12  # an error this close to the end of the text may be a token that is cut off, such as "fals"
_SPACE = re.compile(r"[ \t\r\n\ufeff]*")


class JsonArray:
    """A cursor over the objects of an array. Its methods raise BadRow, and `line` then says where."""

    def __init__(self, stream: TextIO, decoder: json.JSONDecoder, lines_above: int = 0) -> None:
        self._stream = stream
        self._decoder = decoder
        self._text = ""  # the part of the file that is in memory
        self._at = 0  # the offset of the first character in it that has not been used
        self._began = 0  # the offset of the current element, or of an error
        self._lines_above = lines_above
        self._opened = False  # the opening bracket has been passed

    @property
    def line(self) -> int:
        """The number of the line of the current element or error, counted from 1."""
        return self._lines_above + self._text.count("\n", 0, self._began) + 1

    def _read_more(self) -> bool:
        """Drop the text that has been used, and at least double the rest. Return False at the end of the file."""
        self._lines_above += self._text.count("\n", 0, self._at)
        rest = self._text[self._at :]
        self._text = rest + self._stream.read(max(CHUNK_CHARACTERS, len(rest)))
        self._at = self._began = 0
        return len(self._text) > len(rest)

    def _peek(self) -> str:
        """Skip white space, and return the next character, or "" at the end of the file."""
        while True:
            space = _SPACE.match(self._text, self._at)
            assert space is not None
            self._at = self._began = space.end()
            if self._at < len(self._text) or not self._read_more():
                return self._text[self._at : self._at + 1]

    def _unexpected(self, wanted: str, hint: str) -> BadRow:
        """Return the error for a place at which `wanted` should have come."""
        if self._at == len(self._text):
            return BadRow("the file ends before its array does", "copy or download it again")
        return BadRow(f"expected {wanted}, not {shown(self._text[self._at :])}", hint)

    def advance(self) -> bool:
        """Move to the next element. Return False after the last one."""
        mark = self._peek()

        # 1. Pass the opening bracket, or the comma after the previous element.
        if not self._opened:
            if mark != "[":
                raise self._unexpected("an array", "is it JSON Lines? --format jsonl")
            self._at += 1
            mark = self._peek()
        elif mark == ",":  # An element must follow, so a closing bracket is an error below.
            self._at += 1
        elif mark != "]":
            raise self._unexpected("a comma or the end of the array", "put a comma between two rows")
        self._opened = True

        # 2. Either the array ends, and the file with it, or an object begins.
        if mark == "]":
            self._at += 1
            if self._peek():
                raise self._unexpected("the end of the file", "import joined files one by one")
            return False
        if self._peek() != "{":
            raise self._unexpected("an object", 'each element is a row, such as {"key": "a", "value": "1"}')
        return True

    def take(self) -> tuple[Any, str]:
        """Return the current element and its source text."""
        while True:
            try:
                element, self._at = self._decoder.raw_decode(self._text, self._at)
                return element, self._text[self._began : self._at]
            except json.JSONDecodeError as error:
                # An error near the end of the text, or in an open string, may only mean that more has to be read.
                is_near_end = error.pos >= len(self._text) - TOKEN_CHARACTERS_MAX
                if not is_near_end and not error.msg.startswith("Unterminated"):
                    self._began = error.pos
                    raise BadRow(f"{error.msg}: {shown(self._text[error.pos :])}", "correct the JSON") from None
                # This raises BadRow before a row that is too long fills the memory.
                RowSize().add(self._text[self._at :])
                if not self._read_more():
                    raise BadRow(f"{error.msg}, at the end of the file", "is the file complete?") from None

    def take_many[T](self, convert: Callable[[str], T | None]) -> T | None:
        """Offer `convert` the text up to the last closing brace that has been read, which often is whole elements.

        The cursor passes them unless it returns None."""
        if len(self._text) - self._at < CHUNK_CHARACTERS // 2:
            self._read_more()
        end = self._text.rfind("}", self._at) + 1  # after that brace, or 0 if there is none
        converted = convert(self._text[self._at : end]) if end else None
        if converted is not None:
            self._at = end
        return converted
