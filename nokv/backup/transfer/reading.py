"""The options, limits and errors that the readers of all formats share, and the reading of a file in parts.

Python's cost per row determines how long an import takes. So a reader first tries each part of about BATCH_CHARACTERS
*in bulk*: compiled code splits it into columns (nokv/_ext/text), which are then converted as a whole. What that
declines is read *by row*. That path knows every rule and produces every error, so the bulk path only has to be right
about what it accepts.
"""

import base64
import io
import re
import shlex
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import repeat
from typing import Any, TextIO

from nokv._ext.text.parsing import longest_cell
from nokv.api.types import Row
from nokv.backup.transfer.bad_rows import MEMORY_HINT, BadRow, shown
from nokv.backup.transfer.key_columns import KeyColumns
from nokv.backup.transfer.long_lines import LINE, finish_line
from nokv.errors import UsageError

COLUMNS = ("key", "value", "expires_at_ms")
SKIPPED = "-"  # in `Layout.columns`, a column that is left out
EXPIRY_MS_LIMIT = 1 << 53  # a copy of the engine's limit, because the engine is not loaded for a cluster
EXPIRY_MS_LEAST = 100_000_000_000  # March 1973; a smaller number was meant as seconds or days
KEY_BYTES_MAX = 1 << 16  # also a copy of the engine's limit
VALUE_BYTES_MAX = (1 << 30) - 1
CELL_CHARACTERS_MAX = 1 << 24
"""Maximum length of a cell with line breaks. Without it, an unclosed quote would swallow the rest of the file."""
BATCH_CHARACTERS = 1 << 17
LONG_LINE_CHARACTERS = 1 << 20
"""A longer line is read to its end only if it begins like a row. A header cannot be longer."""
TITLE_LINES_MAX = 20
"""Maximum number of lines in which a hint looks for the header, if the first line may be a title."""
NAMES_SHOWN_MAX = 20  # maximum number of fields or columns that a message lists
DROP_HINT = "--key-column key stores whole rows as JSON; --drop-fields stores only the value"
KEY_COLUMN_HINT = (
    "to store each row as JSON under some of its columns: --key-column NAME; or else: --number-rows; "
    "for records: --family NAME, once your program has declared it"
)
# The stream decodes each byte that is invalid in its encoding to one of these surrogates.
INVALID_BYTE = re.compile("[\udc80-\udcff]")


class NotRows(UsageError):
    """The text is valid, but does not have the shape of rows of keys and values."""


@dataclass(frozen=True, slots=True)
class Layout:
    """The user's options for reading a file whose layout cannot be derived from its content."""

    separator: str | None = None
    columns: tuple[str, ...] | None = None  # replaces the header; "-" marks a column to ignore
    skip: int = 0  # lines above the header, or above the first row if `columns` are given
    verbatim: bool = False  # take every cell as literal text
    cell_characters_max: int = CELL_CHARACTERS_MAX
    key_column: str | tuple[str, ...] = ()  # these columns are the key, and the whole row is the value, as JSON
    quoted: bool = False  # quotes enclose cells in a tab-separated file, as they always do in CSV
    number_rows: bool = False  # the number of the row is the key, or its last part
    pad_rows: bool = False  # the missing cells at the end of a short row are empty
    drop_fields: bool = False  # fields beside `key` and `value` are left out, instead of refused
    has_header: bool = False  # the first line is the header, even if it looks like a row

    def keys(self) -> KeyColumns | None:
        """Return a new KeyColumns for these options, or None if the rows are keys and values already."""
        columns = (self.key_column,) if isinstance(self.key_column, str) else self.key_column
        return KeyColumns(columns, numbered=self.number_rows) if columns or self.number_rows else None


def next_part(stream: TextIO, check_long: Callable[[str, int], None]) -> str:
    """Read about BATCH_CHARACTERS of whole lines.

    `check_long(beginning, index)` may refuse a very long line before the rest of it is read.
    """
    text = stream.read(BATCH_CHARACTERS)
    tail = "" if text.endswith("\n") else stream.readline(LONG_LINE_CHARACTERS)
    if not is_cut(tail):
        return text + tail
    *lines, beginning = lines_of(text + tail)
    check_long(beginning, len(lines))
    return "".join([*lines, *finish_line(beginning, stream)])


def lines_of(text: str) -> list[str]:
    """Split text into lines, which keep their endings."""
    if len(text) > BATCH_CHARACTERS + LONG_LINE_CHARACTERS:  # A StringIO would take four bytes for each character.
        return LINE.findall(text)
    return io.StringIO(text, newline="").readlines()


def utf8_of(part: str) -> bytes | None:
    """Return a part for the bulk path, or None if it has an invalid byte, or a row that is too long to be copied."""
    if len(part) > BATCH_CHARACTERS + LONG_LINE_CHARACTERS:
        return None
    try:
        return part.encode()
    except UnicodeEncodeError:
        return None


def rows_of(keys: list[bytes] | None, values: list[bytes], expiries: Iterable[int | None] = ()) -> list[Row] | None:
    """Return the rows with these columns, or None if there are no `keys`, or if a key or a value is too long."""
    if keys is None or longest_cell(keys) > KEY_BYTES_MAX or longest_cell(values) > VALUE_BYTES_MAX:
        return None
    return list(zip(keys, values, expiries or repeat(None), strict=False))


def is_cut(text: str) -> bool:
    """Return True if `readline(LONG_LINE_CHARACTERS)` may have returned only a part of its line."""
    return len(text) == LONG_LINE_CHARACTERS and not text.endswith("\n")


def located_error(name: str, line: int | str, kind: str, error: BaseException, text: str = "") -> UsageError:
    """Return the error for the user, with the file, the line and a hint. `text` is the line's text, if it is known."""
    hint = getattr(error, "hint", "")
    what = str(error)
    if isinstance(error, RecursionError):
        what = "too many brackets"
    elif isinstance(error, MemoryError):
        what, hint = "this row is too long for the available memory", MEMORY_HINT
    elif isinstance(error, UnicodeEncodeError):
        # The text has a surrogate, which stands for an invalid byte, or comes from a JSON escape or from UTF-16.
        if not INVALID_BYTE.search(text or error.object):
            what = "half a character (a surrogate without its other half): the text was cut inside an emoji"
            hint = "write the whole character, or take the half out"
        else:
            what = f"this is not UTF-8: {shown(error.object[max(error.start - 10, 0) : error.start + 10])}"
            hint = "--encoding names another one, for example cp1252"
    elif isinstance(error, UnicodeError):
        what, hint = f"this is not text: {error}", "--encoding names its encoding"
    return UsageError(f"{name}:{line}: {what}", hint=hint or f"is it {kind}? --format says what it is")


def check_sizes(key: bytes, value: bytes) -> None:
    if len(key) > KEY_BYTES_MAX:
        raise BadRow(f"a key of {len(key)} bytes is too long (at most {KEY_BYTES_MAX})", "shorten the key")
    if len(value) > VALUE_BYTES_MAX:
        hint = "cut it into several keys"
        raise BadRow(f"a value of {len(value)} bytes is too long (at most {VALUE_BYTES_MAX})", hint)


def columns_option(names: list[str]) -> str:
    """Return the option --columns for a hint, with a number added to each name that is empty or repeated."""
    distinct: dict[str, None] = {}  # an ordered set
    for number, name in enumerate(names, 1):
        name = " ".join(name.replace(",", " ").split())
        while name in ("", SKIPPED) or name in distinct:
            name += f"_{number}"
        distinct[name] = None
    listed = ",".join(distinct)
    return f"--columns {shlex.quote(listed) if listed.isprintable() and len(names) <= NAMES_SHOWN_MAX else 'NAMES'}"


def expiry_of(value: Any) -> int | None:
    """Parse `expires_at_ms` from a cell or a JSON value. Common mistakes, such as dates, get their own errors."""
    if value is None or (isinstance(value, str) and not value.strip()):
        return None
    what = "expires_at_ms must be Unix time in milliseconds"
    given = shown(value) if isinstance(value, str) else repr(value)
    if isinstance(value, str):
        text = value.strip()
        if re.match(r"\d(?:[.,]\d+)?E\+\d+\Z", text, re.IGNORECASE):
            raise BadRow(f"{what}, and {given} lost its last digits", "format the column as a number without decimals")
        if re.fullmatch(r"[0-9]+(?:\.0+)?", text):  # programs without nullable integers add .0
            value = int(text.partition(".")[0])
        elif re.match(r"\d{1,4}[-./]\d{1,2}[-./]\d{1,4}", text):
            raise BadRow(f"{what}, and {given} is a date", "for example 1790000000000")
    elif isinstance(value, float) and value.is_integer():
        value = int(value)
    if type(value) is not int or not 0 < value <= EXPIRY_MS_LIMIT:
        raise BadRow(f"{what}, not {given}", "for example 1790000000000")
    if value < EXPIRY_MS_LEAST:
        raise BadRow(f"{what}, and {given} is too small for it", "seconds take three more zeros, as in 1790000000000")
    return value


def from_base64(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except ValueError as error:
        hint = "text that begins with b64: is written text:b64:"
        raise BadRow(f"{shown(text)} is not base64: {error}", hint) from None
