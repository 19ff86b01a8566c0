"""Reads and writes rows of keys and values as JSON Lines, a JSON array, CSV or TSV. It works on text streams.

In JSON a row is `{"key": K, "value": V}`, where each is either text or `{"b64": "..."}`. The output of `nokv scan
--output jsonl` can be read too. Any other JSON value is stored as its JSON text.

A CSV file has a header that names the columns `key` and `value` in any order, followed by rows of text. Bytes that are
not UTF-8 are written as `b64:...`. Text that could be misread (`_MARKED`) gets the prefix `text:`, because a
spreadsheet, for example, evaluates a cell that begins with `=`. The reader removes `text:` only from such text, so
every value that is written reads back unchanged. Text with a formula after a separator is written as `b64:...`.
A verbatim `CellEncoder` writes all text as it is, for programs other than spreadsheets.

A value with a time to live has a third field, `expires_at_ms`, the Unix time in milliseconds at which it expires. If a
file is ambiguous, the reader stops with an error that names the line, the text, and the option that resolves it.

A file is read in parts of about BATCH_CHARACTERS. Python's cost per row determines how long an import takes, so each
part is first tried *in bulk*: one call of the parser and one comprehension, after cheap checks that the text has
nothing unusual. If that declines, the part is read *by row*. That path knows every rule and produces every error, so
the bulk path only has to be right about what it accepts.
"""

from __future__ import annotations

import base64
import csv
import io
import json
import math
import re
import shlex
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, islice
from operator import itemgetter
from typing import Any, Protocol, TextIO

from nokv.api.types import Row
from nokv.errors import UsageError
from nokv.literal import printable_json
from nokv.transfer.bad_rows import MEMORY_HINT, BadRow, shown
from nokv.transfer.json_array import JsonArray
from nokv.transfer.key_columns import KeyColumns
from nokv.transfer.long_lines import finish_line

__all__ = [
    "COLUMNS",
    "ENDINGS",
    "FORMATS",
    "KEY_COLUMN_HINT",
    "KINDS",
    "LEFT_OUT_MAX",
    "SKIPPED",
    "CellEncoder",
    "Layout",
    "NotRows",
    "Row",
    "check_sizes",
    "columns_option",
    "expiry_of",
    "kind_of",
    "read_batches",
    "read_rows",
    "write_rows",
]

FORMATS = ("jsonl", "csv")
KINDS = (*FORMATS, "tsv", "json")
COLUMNS = ("key", "value", "expires_at_ms")
SKIPPED = "-"  # in `Layout.columns`, a column that is left out
SEPARATORS = ",;\t|"
EXPIRY_MS_LIMIT = 1 << 53  # a copy of the engine's limit, because the engine is not loaded for a cluster
EXPIRY_MS_LEAST = 100_000_000_000  # March 1973; a smaller number was meant as seconds or days
KEY_BYTES_MAX = 1 << 16  # also a copy of the engine's limit
VALUE_BYTES_MAX = (1 << 30) - 1
FIELD_CHARACTERS_MAX = 2**31 - 1
CELL_CHARACTERS_MAX = 1 << 24
"""Maximum length of a cell with line breaks. Without it, an unclosed quote would swallow the rest of the file."""
BATCH_CHARACTERS = 1 << 17
BULK_LINE_CHARACTERS_MAX = KEY_BYTES_MAX // 4  # a line of this length cannot hold a key that is too long
LONG_LINE_CHARACTERS = 1 << 20
"""A longer line is read to its end only if it begins like a row. A header cannot be longer."""
TITLE_LINES_MAX = 20
"""Maximum number of lines in which a hint looks for the header, if the first line may be a title."""
HEADER_LINES_MAX = 200
"""Maximum number of lines of a header whose quoted names have line breaks."""
LEFT_OUT_MAX = 20  # maximum number of ignored JSON fields whose names are reported
KEY_COLUMN_HINT = "to store each row as JSON under some of its columns: --key-column NAME; or else: --number-rows"
_SEPARATOR_NAMES = {"\t": "tab", ",": "comma", ";": "semicolon", "|": "pipe"}
_QUOTES_HINT = "--verbatim takes quotes as text, as awk and cut write them; --quoted reads them as a spreadsheet does"

# A spreadsheet shows and saves a number of 12 or more digits in this form, which loses the other digits.
_SHORTENED = r"\d(?:[.,]\d{1,5})?E\+(?:1[1-9]|[2-9]\d)\Z"
# Text that begins like this is written with `text:`. It looks like an encoded cell, a formula or a shortened number, or
# a spreadsheet would drop its first character.
_MARKED = re.compile(r"b64:|text:|[=+\-@\t\r\n＝＋－＠\ufeff]|" + _SHORTENED)
_SIGNED_NUMBER = re.compile(r"[+-]\.?[0-9][0-9.,]*(?:[eE][+-]?[0-9]+)?")  # It needs no mark, despite its sign.
# The cells that the reader cannot take as they are, and passes to `_from_cell`. A key must also not be empty.
_ODD_VALUE = re.compile(r"b64:|text:|" + _SHORTENED)
_ODD_KEY = re.compile(r"b64:|text:|\ufeff|\Z|" + _SHORTENED)
# A spreadsheet may be set to split at other separators than the file's. Quotes do not prevent that, because they count
# only at the start of a cell. A negative number, as in a JSON list, is no formula.
_FORMULA = r"""(?:[ "]*[=＝]|"*[@＠]|"*[+\-＋－](?![0-9.]*(?:[eE][+-]?[0-9]+)?[\]}]*(?:[,;\t]|\Z)))"""
_INNER_FORMULA = {
    "csv": re.compile(rf"[;\t]{_FORMULA}|\n=[^=]"),
    "tsv": re.compile(rf"[,;\t]{_FORMULA}|\n=[^=]"),
}
_JSON_FIELDS = frozenset({*COLUMNS, "schema_version", "kind"})  # `nokv scan --output jsonl` adds the last two
# The names of JSON fields that probably hold an expiry. Ignoring one would make its key live forever.
_EXPIRY_FIELD = re.compile(r"(?:^|_)p?ttl|expir|^exp$|time_?to_?live", re.IGNORECASE)
# The name of an object's next field, with the punctuation around it.
_JSON_NAME = re.compile(r'\s*[{,]\s*("(?:[^"\\]|\\.)*+")\s*:\s*')
# Replacing each match by its group removes the white space outside strings.
_STRING_OR_SPACE = re.compile(r'("(?:[^"\\]|\\.)*+")|[ \t\r\n]+')
# The stream decodes each byte that is invalid in its encoding to one of these surrogates.
_INVALID_BYTE = re.compile("[\udc80-\udcff]")
_SEPARATOR_LINE = re.compile(r'"?sep=(.)"?\s*', re.IGNORECASE)  # a spreadsheet's own first line
_QUOTED_CELL = re.compile(rf'(?<![^{SEPARATORS}\r\n]) ?(?:"[^"]*"?)+')  # with any separator; it may be unclosed
_LINE_END = re.compile(r"\r\n?|\n")
_KINDS = {".csv": "csv", ".tsv": "tsv", ".tab": "tsv", ".jsonl": "jsonl", ".ndjson": "jsonl", ".json": "json"}
ENDINGS = tuple(_KINDS)


class NotRows(UsageError):
    """The text is valid, but does not have the shape of rows of keys and values."""


class Writable(Protocol):
    def write(self, text: str, /) -> object: ...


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

    def keys(self) -> KeyColumns | None:
        """Return a new KeyColumns for these options, or None if the rows are keys and values already."""
        columns = (self.key_column,) if isinstance(self.key_column, str) else self.key_column
        return KeyColumns(columns, numbered=self.number_rows) if columns or self.number_rows else None


def kind_of(path: str, beginning: str | None = None) -> str:
    """Return the format that the file's extension names, ignoring case and `.gz`, or else guess from `beginning`.

    Both kinds of JSON are found under the names of either, so `beginning` decides between them."""
    name = path.lower().removesuffix(".gz")
    kind = next((kind for ending, kind in _KINDS.items() if name.endswith(ending)), None)
    if beginning is None or kind in ("csv", "tsv"):
        return kind or "jsonl"
    if beginning.startswith("["):
        return "json"
    return "csv" if beginning and kind is None and beginning[0] != "{" else "jsonl"


def read_rows(stream: TextIO, kind: str, name: str, layout: Layout = Layout()) -> Iterator[Row]:
    """Yield (key, value, expiry or None) for each row. The stream must not translate line endings.

    A UsageError names the file and the line.
    """
    return chain.from_iterable(read_batches(stream, kind, name, layout))


def read_batches(
    stream: TextIO, kind: str, name: str, layout: Layout = Layout(), left_out: set[str] | None = None
) -> Iterator[list[Row]]:
    """Like `read_rows`, but yield batches of some thousand short rows or a few long ones.

    No row of a batch is yielded if one of them is bad. The names of JSON fields that are not stored are added to
    `left_out`.
    """
    if kind in ("jsonl", "json"):
        read = _json_batches if kind == "jsonl" else _array_batches
        for _ in range(layout.skip):
            while _is_cut(stream.readline(LONG_LINE_CHARACTERS)):  # A long line is skipped in pieces.
                continue
        return read(stream, name, layout.keys(), set() if left_out is None else left_out, layout.skip)
    return _csv_batches(stream, kind, name, layout)


def _next_lines(stream: TextIO, check_long: Callable[[str, int], None]) -> list[str]:
    """Read about BATCH_CHARACTERS of whole lines.

    `check_long(beginning, index)` may refuse a very long line before the rest of it is read.
    """
    text = stream.read(BATCH_CHARACTERS)
    tail = "" if text.endswith("\n") else stream.readline(LONG_LINE_CHARACTERS)
    lines = io.StringIO(text + tail, newline="").readlines()
    if _is_cut(tail):
        check_long(lines[-1], len(lines) - 1)
        lines[-1:] = finish_line(lines[-1], stream)
    return lines


def _is_cut(text: str) -> bool:
    """Return True if `readline(LONG_LINE_CHARACTERS)` may have returned only a part of its line."""
    return len(text) == LONG_LINE_CHARACTERS and not text.endswith("\n")


def _located_error(name: str, line: int, kind: str, error: BaseException, text: str = "") -> UsageError:
    """Return the error for the user, with the file, the line and a hint. `text` is that of the line, if it is known."""
    hint = getattr(error, "hint", "")
    what = str(error)
    if isinstance(error, RecursionError):
        what = "too many brackets"
    elif isinstance(error, MemoryError):
        what, hint = "this row is too long for the available memory", MEMORY_HINT
    elif isinstance(error, UnicodeEncodeError):
        # The text has a surrogate, which stands for an invalid byte, or comes from a JSON escape or from UTF-16.
        if not _INVALID_BYTE.search(text or error.object):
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
    distinct: dict[str, None] = {}
    for number, name in enumerate(names, 1):
        name = " ".join(name.replace(",", " ").split())
        while name in ("", SKIPPED) or name in distinct:
            name += f"_{number}"
        distinct[name] = None
    listed = ",".join(distinct)
    return f"--columns {shlex.quote(listed) if listed.isprintable() and len(names) <= LEFT_OUT_MAX else 'NAMES'}"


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


# -- JSON -------------------------------------------------------------------------------------------------------------
def _object_without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Return a JSON object as a dict. The `json` module would silently keep the last of two fields with one name."""
    fields = dict(pairs)
    if len(fields) != len(pairs):
        names = [name for name, _ in pairs]
        twice = next(name for name in names if names.count(name) > 1)
        raise BadRow(f"the field {shown(twice)} appears twice", "keep one of them")
    return fields


# It also takes the NaN and Infinity that Python's own `json` writes.
_DECODER = json.JSONDecoder(object_pairs_hook=_object_without_duplicates)


def _as_bytes(value: Any) -> bytes | None:
    """Return the bytes that a JSON string or a {"b64": ...} object stands for, or None for any other value."""
    if isinstance(value, str):
        return value.encode("utf-8")
    if isinstance(value, dict) and isinstance(value.get("b64"), str) and value.keys() <= {"b64", "text"}:
        return _from_base64(value["b64"])
    return None


def _fields(text: str) -> Iterator[tuple[str, int]]:
    """Yield the name of each field of a JSON object and the offset of its value, without parsing ahead."""
    at = 0
    while name := _JSON_NAME.match(text, at):
        yield json.loads(name[1]), name.end()
        at = _end_of_value(text, name.end())


def _end_of_value(text: str, start: int) -> int:
    _, end = _DECODER.raw_decode(text, start)
    return end


def _field_source(text: str, name: str) -> str:
    """Return the source text of one field of a JSON object."""
    start = next(at for field, at in _fields(text) if field == name)
    return text[start : _end_of_value(text, start)]


def _json_row(row: dict[str, Any], text: str, left_out: set[str]) -> Row:
    """Convert an object with the fields `key` and `value`, which was parsed from `text`."""
    key, value = _as_bytes(row["key"]), _as_bytes(row["value"])
    if key is None:
        raise BadRow('key must be text or {"b64": "..."}', 'put it in quotes: a number 5 is "key": "5"')
    if value is None:  # The source text is stored, because a parsed number can lose digits.
        value = _field_source(text, "value").encode()
    for field in sorted(row.keys() - _JSON_FIELDS):
        if _EXPIRY_FIELD.search(field):
            raise BadRow(
                f"the field {shown(field)} would be ignored, and the key would never expire",
                "give the expiry as expires_at_ms, in Unix milliseconds, or remove the field",
            )
        if len(left_out) < LEFT_OUT_MAX:
            left_out.add(shown(field))
    return key, value, expiry_of(row.get("expires_at_ms"))


def _keyed_json_row(row: Any, text: str, keys: KeyColumns) -> Row:
    """Convert an object whose key is made of some of its fields. The value is its whole `text`."""
    if type(row) is not dict:
        raise BadRow("expected an object", _json_hint(text))
    for name in keys.names:
        if name not in row:
            hint = "--key-column takes one of: " + ", ".join(map(shown, islice(row, LEFT_OUT_MAX)))
            raise BadRow(f"expected an object with the field {shown(name)}", hint)
    cells = [row[name] for name in keys.names]
    if any(type(cell) is float for cell in cells):  # Take the source text, because a parsed number can lose digits.
        if any(type(cell) is float and math.isnan(cell) for cell in cells):
            raise BadRow("a key cannot be NaN", "fill in the missing keys, or pass --number-rows")
        cells = [_field_source(text, name) if type(row[name]) is float else row[name] for name in keys.names]
    key = _as_bytes(cells[0]) if keys.is_text else None
    return key or keys.key(cells), text.strip().encode(), None


def _any_json_row(row: Any, text: str, keys: KeyColumns | None, left_out: set[str], first_at: str) -> Row:
    """Convert one parsed row. `first_at` is the file and line if this is the first row, and is empty otherwise."""
    if keys is not None:
        key, value, expiry = _keyed_json_row(row, text, keys)
    elif type(row) is dict and "key" in row and "value" in row:
        key, value, expiry = _json_row(row, text, left_out)
    elif first_at:  # If not even the first row has this shape, the file is probably a table of another kind.
        raise NotRows(f'{first_at}: expected {{"key": ..., "value": ...}}', hint=_json_hint(text) or KEY_COLUMN_HINT)
    else:
        raise BadRow('expected {"key": ..., "value": ...}')
    check_sizes(key, value)
    return key, value, expiry


def _begins_like_a_row(beginning: str, keys: KeyColumns | None) -> bool:
    """Return True if this part of a long line opens an object that names a field of a row and is not closed yet."""
    wanted = {"key", "value"} if keys is None else set(keys.names)
    text = beginning.lstrip()
    names_field = not wanted and text.startswith("{")  # Numbered rows need no particular field.
    try:
        for field, _ in _fields(beginning):
            names_field = names_field or field in wanted
        after_object = text[_end_of_value(text, 0) :]
    except (ValueError, RecursionError):  # The text ends inside a value, as it should.
        return names_field
    return names_field and not after_object.strip()


def _from_base64(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except ValueError as error:
        hint = "text that begins with b64: is written text:b64:"
        raise BadRow(f"{shown(text)} is not base64: {error}", hint) from None


def _json_batches(
    stream: TextIO, name: str, keys: KeyColumns | None, left_out: set[str], skipped: int
) -> Iterator[list[Row]]:
    """Read JSON Lines. `skipped` is the number of lines that the caller has read already."""
    lines_before = skipped  # the lines before this part
    has_rows = False  # True once a valid row has shown that this is a file of rows
    long_line = 0  # the number of the last very long line

    def check_long(beginning: str, index: int) -> None:
        nonlocal long_line
        long_line = lines_before + index + 1
        if not _begins_like_a_row(beginning.removeprefix("\ufeff"), keys):
            field = keys.names[0] if keys and keys.names else "key"
            error_type = UsageError if has_rows or index else NotRows
            raise error_type(
                f"{name}:{long_line}: this long line does not begin like a row: {shown(beginning)}",
                hint=_json_hint(beginning) or f"write one object on each line, with its field {shown(field)} first",
            )

    try:
        while lines := _next_lines(stream, check_long):
            batch = _json_in_bulk(",".join(lines), len(lines)) if keys is None else None
            if batch is None:
                batch = _json_by_row(lines, lines_before, name, has_rows, keys, left_out)
            has_rows = has_rows or bool(batch)
            lines_before += len(lines)
            yield batch
    except (UnicodeDecodeError, BadRow, MemoryError) as error:
        raise _located_error(name, max(lines_before + 1, long_line), "jsonl", error) from None


def _array_batches(
    stream: TextIO, name: str, keys: KeyColumns | None, left_out: set[str], skipped: int
) -> Iterator[list[Row]]:
    """Read one JSON array of rows. `skipped` is the number of lines that the caller has read already."""
    array = JsonArray(stream, _DECODER, skipped)
    batch: list[Row] = []
    size = 0
    first = True
    try:
        while array.advance():
            # The bulk path must wait until the rows in `batch` have been yielded, or it would overtake them.
            if keys is None and not batch and (bulk := array.take_many(_json_in_bulk)):
                yield bulk
            else:
                row, text = array.take()
                if "\n" in text:  # indentation would take much of the space
                    text = _STRING_OR_SPACE.sub(r"\1", text)
                batch.append(_any_json_row(row, text, keys, left_out, f"{name}:{array.line}" if first else ""))
                size += len(text)
                if size >= BATCH_CHARACTERS:
                    yield batch
                    batch, size = [], 0
            first = False
    except UsageError:
        raise
    except (ValueError, RecursionError, MemoryError) as error:
        raise _located_error(name, array.line, "json", error) from None
    yield batch


def _json_in_bulk(text: str, lines: int | None = None) -> list[Row] | None:
    """Convert objects with commas between them, all at once, if they have only a text `key` and a text `value`.

    Return None for any other text, or if there is not one object for each of the `lines`."""
    count = text.count('"key"')
    if lines not in (None, count) or text.count('"value"') != count or '"expires_at_ms"' in text:
        return None
    if len(text) > BATCH_CHARACTERS + LONG_LINE_CHARACTERS:  # A very long row should not be copied once more.
        return None
    try:
        objects = json.loads(f"[{text}]")
        batch: list[Row] = [(row["key"].encode(), row["value"].encode(), None) for row in objects]
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
        return None
    # Each object has both fields. These counts show that none has a field twice, or any other field.
    if len(batch) != count or sum(map(len, objects)) != 2 * count:
        return None
    return batch if max(map(len, map(itemgetter(0), batch)), default=0) <= KEY_BYTES_MAX else None


def _json_by_row(
    lines: list[str], lines_before: int, name: str, has_rows: bool, keys: KeyColumns | None, left_out: set[str]
) -> list[Row]:
    """Convert JSON Lines one by one. `has_rows` says that an earlier part of the file had a valid row."""
    batch: list[Row] = []
    line = lines_before
    text = ""
    try:
        for line, text in enumerate(lines, lines_before + 1):
            if text.isspace():
                continue
            text = text.removeprefix("\ufeff")  # concatenated files may each have a byte order mark
            first_at = "" if has_rows or batch else f"{name}:{line}"
            batch.append(_any_json_row(_DECODER.decode(text), text, keys, left_out, first_at))
    except json.JSONDecodeError as error:
        if invalid := _INVALID_BYTE.search(text):  # the encoding may be the only problem
            encoding = UnicodeEncodeError("utf-8", text, invalid.start(), invalid.end(), "")
            raise _located_error(name, line, "jsonl", encoding, text) from None
        hint = ""
        if not has_rows and not batch:  # Before the first row, the line may be a title, or the format another one.
            hint = _skip_hint(lines[line - lines_before :], line, text) or _json_hint(text)
        broken = BadRow(f"{error.msg} at column {error.colno}", hint)
        raise _located_error(name, line, "jsonl", broken) from None
    except UsageError:
        raise
    except (ValueError, RecursionError) as error:  # UnicodeError too
        raise _located_error(name, line, "jsonl", error, text) from None
    return batch


def _skip_hint(following: Iterable[str], line: int, text: str) -> str:
    """Return a hint if JSON begins soon after the `text` of this line, which is then a comment or a title."""
    if text.lstrip()[:1] not in ("{", "["):
        for number, later in enumerate(islice(following, TITLE_LINES_MAX), line):
            if later.lstrip()[:1] in ("{", "["):
                return f"JSON begins on line {number + 1}: --skip-lines {number} leaves out the lines above it"
    return ""


def _json_hint(text: str) -> str:
    """Return a hint for a text that is not a line of JSON Lines, or "" if its beginning suggests nothing."""
    if text.lstrip().startswith("["):
        return "is it one JSON array? --format json"
    if text.strip() in ("{", '{"rows": ['):
        return "each object stands on one line: jq -c . FILE"
    return "" if text.lstrip().startswith("{") else "is it CSV? --format csv"


# -- CSV --------------------------------------------------------------------------------------------------------------
def _from_cell(text: str) -> bytes:
    """Decode a cell that matched `_ODD_KEY` or `_ODD_VALUE`, or raise an error if it is invalid."""
    if text.startswith("text:"):
        unmarked = text.removeprefix("text:")
        return (unmarked if _MARKED.match(unmarked) else text).encode()  # The writer marks no other text.
    if text.startswith("b64:"):
        return _from_base64(text.removeprefix("b64:"))
    if not text:
        raise BadRow("the key is empty", "fill it in; b64: means the empty key")
    if text[0] == "\ufeff":
        raise BadRow(f"a second file begins here: {shown(text)}", "import joined files one by one")
    raise BadRow(
        f"{shown(text)} is a long number that a spreadsheet shortened",
        "format its column as text and save it again, or take it as it is: --verbatim",
    )


def _column_names(line: str, separator: str, *, fold: bool = True) -> list[str]:
    """Return the column names in a header, without the trailing empty columns that a spreadsheet leaves."""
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
class _Table:
    """The shape of a CSV or TSV file, as its header and the user's options describe it."""

    lines: list[str]  # the lines of the first row, if they were read already
    lines_before: int  # lines before the first row
    separator: str
    columns: list[str]  # empty if the file is empty
    spaced: bool = False  # a blank after each separator, as in the header `key, value`
    quoted: bool = False  # the header has quotes, so the program that wrote the file quotes cells
    keys: KeyColumns | None = None


def _read_table_header(lines: Iterator[str], kind: str, name: str, layout: Layout) -> _Table:
    """Read the header and any lines above it."""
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
        return _Table([first] if first else [], lines_before, separator, list(layout.columns), keys=keys)

    # 3. Otherwise the header is the first line that has any text in its cells.
    while first and not first.strip(' \r\n"' + SEPARATORS):
        lines_before += 1
        first = next(lines, "")
    if not first:
        return _Table([], lines_before, separators[0], [])
    if keys is not None:
        if kind == "tsv":  # Of two separators that give as many columns, the first one counts.
            separators = "".join(sorted(separators, key=lambda separator: separator != "\t"))
        header = _whole_header(first, lines, separators, keys, f"{name}:{lines_before + 1}")
        return _keyed_table("".join(header), lines_before + len(header), separators, name, keys)
    if (parsed := _key_value_header(first, separators)) is None:
        raise _no_header(first, lines, lines_before, separators, name)
    separator, names = parsed
    _check_key_value_columns(names, separator, name, lines_before + 1)
    return _Table([], lines_before + 1, separator, names, _is_spaced(first, separator), '"' in first)


def _check_key_value_columns(names: list[str], separator: str, name: str, line: int) -> None:
    """Raise UsageError if the header on `line` has a column that is unknown or repeated."""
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
    return "" if separator == "," else f" --separator {_SEPARATOR_NAMES.get(separator, shown(separator))}"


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
    quoted_cells = re.findall(rf'(?<![^{separator}])(?:"[^"]*"?)+', header)  # at the start, or after a separator
    return any(cell.count('"') % 2 for cell in quoted_cells)


def _separator_of(header: str, separators: str, keys: KeyColumns) -> str:
    """Return the separator with which a header has the key columns, and otherwise the most columns."""
    wanted = {column.lower() for column in keys.names}

    def fitness(separator: str) -> tuple[bool, int]:
        names = _column_names(header, separator)
        return wanted <= set(names), len(names)

    return max(separators, key=fitness)


def _keyed_table(header: str, line: int, separators: str, name: str, keys: KeyColumns) -> _Table:
    """Read the header, which ends on `line`, of a table whose rows become JSON objects. The names keep their case."""
    separator = _separator_of(header, separators, keys)
    names = _column_names(header, separator, fold=False)
    otherwise = "; if the header is further down: --skip-lines N; if there is none: --columns NAMES"
    _find_key_columns(keys, names, f"{name}:{line}", otherwise)
    if len(set(names)) != len(names):
        hint = f"to rename them: --skip-lines {line} {columns_option(names)}{_separator_option(separator)}{otherwise}"
        raise UsageError(f"{name}:{line}: two columns have the same name", hint=hint)
    return _Table([], line, separator, names, _is_spaced(header, separator), '"' in header, keys)


def _find_key_columns(keys: KeyColumns, names: list[str], where: str, otherwise: str = "") -> None:
    """Check that the key columns are among `names`. Correct the case of their names, if that is unambiguous."""
    for at, column in enumerate(keys.names):
        alike = [name for name in names if name.casefold() == column.casefold()]
        if len(alike) == 1:
            column = keys.names[at] = alike[0]
        if column not in names:
            hint = "--key-column takes one of: " + ", ".join(map(shown, names[:LEFT_OUT_MAX]))
            raise UsageError(f"{where}: there is no column {shown(column)}", hint=hint + otherwise)


def _outlines(lines: list[str]) -> dict[int, str]:
    """Return the first rows that are not empty, by the index of their first line, without the text of quoted cells."""

    def placeholder(cell: re.Match[str]) -> str:
        """Return "x" for a quoted cell with text, and a NUL for each of its line breaks."""
        return "x" + "\0" * len(_LINE_END.findall(cell[0])) if cell[0].strip(' "') else ""

    text = _QUOTED_CELL.sub(placeholder, "".join(line[:BATCH_CHARACTERS] for line in lines))
    rows = {}
    at = 0
    for row in _LINE_END.split(text, TITLE_LINES_MAX)[:TITLE_LINES_MAX]:
        if row.strip(" " + SEPARATORS):
            rows[at] = row
        at += 1 + row.count("\0")  # each stands for a line break inside a cell
    return rows


def _may_be_header(line: str, keys: KeyColumns) -> bool:
    """Return True if a line has the names of all key columns, and further cells."""
    wanted = {column.lower() for column in keys.names}
    return any(wanted < set(_column_names(line[:BATCH_CHARACTERS], separator)) for separator in SEPARATORS)


def _refuse_title(table: _Table, below: list[str], name: str) -> None:
    """Raise UsageError if the header of a table may be a title, because it lacks the separator of the rows below."""
    rows = _outlines(below)

    # 1. Find the separator that splits the most rows, and give up unless it splits half of them.
    def widths_of_split_rows(separator: str) -> dict[int, int]:
        widths = {at: len(_column_names(text, separator)) for at, text in rows.items()}
        return {at: width for at, width in widths.items() if width > 1}

    widths = max(map(widths_of_split_rows, SEPARATORS), key=len)
    if not widths or 2 * len(widths) < len(rows):
        return

    # 2. Compare the header with the first row of the usual width.
    [(usual, _)] = Counter(widths.values()).most_common(1)
    at = next(at for at, width in widths.items() if width == usual)
    if len(table.columns) == 1 or table.separator not in rows[at]:
        # If the header is right after all, its separator must be one that does not split the rows.
        absent_separator = "," if "\t" in rows[at] else "\t"
        own = table.separator if len(table.columns) > 1 else absent_separator
        skipped = table.lines_before + at
        raise UsageError(
            f"{name}:{table.lines_before}: {shown(table.columns[0])} may be a title, because line {skipped + 1} has "
            f"{usual} columns",
            hint=f"if it is: --skip-lines {skipped}; if it is the header: --separator {_SEPARATOR_NAMES.get(own, own)}",
        )


def _top_lines(stream: TextIO, name: str, layout: Layout) -> Iterator[str]:
    """Yield the lines at the top of a file, and refuse one that is too long for a header before reading all of it.

    If there is no header, only the beginning of a very long first row is yielded."""
    for number, text in enumerate(iter(lambda: stream.readline(LONG_LINE_CHARACTERS), ""), 1):
        if len(text) == LONG_LINE_CHARACTERS and layout.columns is None:
            hint = _json_hint(text) if text.lstrip()[:1] == "[" else "the first line must name the columns"
            raise NotRows(f"{name}:{number}: this line is too long for a header: {shown(text)}", hint=hint)
        yield from finish_line(text, stream) if _is_cut(text) and number <= layout.skip else [text]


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
    if hint := _skip_hint(following, number, first):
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


def _csv_batches(stream: TextIO, kind: str, name: str, layout: Layout) -> Iterator[list[Row]]:
    """Read a CSV or TSV file."""
    csv.field_size_limit(FIELD_CHARACTERS_MAX)
    lines_before = 0
    long_line = 0  # the number of the last very long line
    try:
        # 1. Read the header. If there is none, the first row has been read in its place.
        table = _read_table_header(_top_lines(stream, name, layout), kind, name, layout)
        lines_before = table.lines_before
        if not table.columns:
            return
        lines = table.lines
        if lines and _is_cut(lines[0]):
            lines = finish_line(lines[0], stream)

        def check_long(beginning: str, index: int) -> None:
            """Refuse a very long line that has far too many cells, as a file without line breaks does."""
            nonlocal long_line
            long_line = lines_before + index + 1
            cells = beginning.rstrip(f"{table.separator} \r").count(table.separator) + 1
            if cells > BULK_LINE_CHARACTERS_MAX + len(table.columns) and not index and '"' not in beginning:
                raise BadRow(f"at least {cells} columns instead of {len(table.columns)}", "write one row on each line")

        # 2. With key columns, almost any line passes as a header. So the rows below it must confirm that it is one.
        if table.keys is not None and not (layout.separator or layout.columns):
            lines = _next_lines(stream, check_long)
            # A line that has the names of the key columns is the header, unless a line below it has them too.
            if not table.keys.names or any(_may_be_header(line, table.keys) for line in lines[:TITLE_LINES_MAX]):
                _refuse_title(table, lines, name)

        # 3. Convert the rows, beginning with the lines that were read above.
        while lines := lines or _next_lines(stream, check_long):
            batch, taken = _csv_in_bulk(lines, table, layout), len(lines)
            if batch is None:
                batch, taken = _csv_by_row(lines, stream, table, layout, lines_before, name, kind)
            lines_before += taken
            lines = []
            yield batch
    except (UnicodeDecodeError, BadRow, MemoryError) as error:
        raise _located_error(name, max(lines_before + 1, long_line), kind, error) from None


def _csv_in_bulk(lines: list[str], table: _Table, layout: Layout) -> list[Row] | None:
    """Convert lines of two unquoted text cells each, all at once. Return None for any other lines."""
    if table.keys is not None or table.columns != ["key", "value"]:
        return None
    text = "".join(lines)
    if '"' in text or max(map(len, lines)) > BULK_LINE_CHARACTERS_MAX:
        return None
    # Apart from an empty key, every cell that needs `_from_cell` contains one of these.
    if not layout.verbatim and any(part in text for part in ("text:", "b64:", "E+", "\ufeff")):
        return None
    reader = csv.reader(lines, delimiter=table.separator, skipinitialspace=table.spaced)
    try:
        batch: list[Row] = [(key.encode(), value.encode(), None) for key, value in reader]
    except (ValueError, csv.Error):
        return None
    return batch if all(map(itemgetter(0), batch)) else None  # An empty key needs an error.


def _csv_by_row(
    lines: list[str], stream: TextIO, table: _Table, layout: Layout, lines_before: int, name: str, kind: str
) -> tuple[list[Row], int]:
    """Parse `lines` row by row. Return the rows and the number of lines used, as the last may continue in `stream`."""
    lines_done = 0  # the lines of the rows that are complete
    row_source: list[str] = []  # the lines of the row that is being read

    def row_lines() -> Iterator[str]:
        """Yield lines for the parser, and stop a row whose open quote would swallow the rest of the file."""
        continued_characters = 0  # in the lines of the row after its first
        further = iter(lambda: stream.readline(layout.cell_characters_max + 1), "")
        for index, text in enumerate(chain(lines, further)):
            if index == lines_done:
                row_source.clear()
                continued_characters = 0
            else:
                continued_characters += len(text)
            row_source.append(text)
            if continued_characters > layout.cell_characters_max:
                raise BadRow(
                    f"a quote that opens here is not closed within {layout.cell_characters_max >> 20} MiB",
                    "close it; --cell-mib allows longer cells",
                )
            yield text

    # Unix tools write tab-separated files without quoting, and spreadsheets write them with it. If neither the header
    # nor an option tells which it is, quotes enclose cells, and a row that could be read both ways is an error.
    maybe_unquoted = table.separator == "\t" and not (layout.quoted or table.quoted)
    unquoted = maybe_unquoted and layout.verbatim

    # The loop below runs for each row, so the positions of the cells are found here, and it calls few functions.
    columns, keys = table.columns, table.keys
    width = len(columns)
    if keys is None:
        key_columns = [columns.index("key")]
        value_at = columns.index("value")
        expiry_at = columns.index("expires_at_ms") if "expires_at_ms" in columns else None
    else:  # The value is the whole row, which has no expiry.
        key_columns = [columns.index(column) for column in keys.names]
        value_at, expiry_at = 0, None
    key_at = key_columns[0] if key_columns else 0

    batch: list[Row] = []
    reader = csv.reader(
        row_lines(),
        delimiter=table.separator,
        strict=True,
        skipinitialspace=table.spaced,
        quotechar=None if unquoted else '"',
        quoting=csv.QUOTE_NONE if unquoted else csv.QUOTE_MINIMAL,
    )
    try:
        while lines_done < len(lines) and (cells := next(reader, None)) is not None:
            # 1. Check the shape of the row.
            if maybe_unquoted and not unquoted and _reads_both_ways(row_source, cells, table):
                raise BadRow(
                    "a cell begins with a quote, which may enclose the cell or be part of its text", _QUOTES_HINT
                )
            if len(cells) != width or not cells[key_at]:
                if not any(cell.strip() for cell in cells):
                    lines_done = reader.line_num
                    continue  # an empty row of a spreadsheet
                _fit(cells, columns, table.separator, pad=layout.pad_rows)

            # 2. Take the texts of the key and the value.
            key_text, value_text = cells[key_at], cells[value_at]
            if keys is not None:
                fields = dict(zip(columns, cells, strict=True))
                if layout.columns:
                    fields.pop(SKIPPED, None)
                value_text = json.dumps(fields, ensure_ascii=False)

            # 3. Turn them into bytes.
            if keys is not None and not keys.is_text:
                parts = [cells[at] for at in key_columns]
                if not layout.verbatim:
                    parts = [_from_cell(part).decode() if _ODD_VALUE.match(part) else part for part in parts]
                key, value = keys.key(parts), value_text.encode()
            elif layout.verbatim:
                key, value = key_text.encode(), value_text.encode()
            else:
                key = _from_cell(key_text) if _ODD_KEY.match(key_text) else key_text.encode()
                value = _from_cell(value_text) if _ODD_VALUE.match(value_text) else value_text.encode()
            if len(key) > KEY_BYTES_MAX or len(value) > VALUE_BYTES_MAX:
                check_sizes(key, value)
            batch.append((key, value, None if expiry_at is None else expiry_of(cells[expiry_at])))
            lines_done = reader.line_num
    except csv.Error as error:
        bad = _quote_error(str(error))
        if maybe_unquoted and bad.hint:
            bad.hint += "; --verbatim takes quotes as text"
        raise _located_error(name, lines_before + lines_done + 1, kind, bad) from None
    except (BadRow, UnicodeError) as error:
        raise _located_error(name, lines_before + lines_done + 1, kind, error) from None
    return batch, reader.line_num


def _reads_both_ways(source: list[str], cells: list[str], table: _Table) -> bool:
    """Return True if the lines of a tab-separated row are also valid, and different, with quotes taken as text.

    Doubled quotes inside a cell on one line settle it: only a writer that quotes cells produces them.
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
        question = f"is the separator another one? --separator {_SEPARATOR_NAMES[other]}; " if other else ""
        raise BadRow(
            f"{len(cells)} columns instead of {width}: the row is shorter than the header, and ends before "
            + shown(columns[len(cells)]),
            question + "is the file complete? --pad-rows takes the missing cells as empty",
        )
    if len(cells) != width:
        hint = f"a {_SEPARATOR_NAMES.get(separator, repr(separator))} inside a cell needs quotes around the cell"
        raise BadRow(f"{len(cells)} columns instead of {width}", hint)


def _quote_error(message: str) -> BadRow:
    """Translate a message of the `csv` module."""
    if "unexpected end of data" in message:
        return BadRow("a quote that opens here is not closed", "close it")
    if "expected after" in message:
        return BadRow("a quote ends before its cell does", 'a cell with quotes is written "5"" pipe"')
    return BadRow(message)


# -- writing ----------------------------------------------------------------------------------------------------------
def _to_json(value: bytes) -> Any:
    try:
        return value.decode("utf-8")
    except UnicodeDecodeError:
        return {"b64": base64.b64encode(value).decode("ascii")}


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


def _write_json(rows: Iterable[Row], stream: Writable, *, as_array: bool, terminal: bool) -> Iterator[Row]:
    # The text before the first row, before each further one, and after each row.
    before, between, after = ("[\n", ",\n", "") if as_array else ("", "", "\n")
    encode = json.JSONEncoder(ensure_ascii=False).encode
    for row in rows:
        key, value, expiry = row
        fields = {"key": _to_json(key), "value": _to_json(value)}
        if expiry is not None:
            fields["expires_at_ms"] = expiry
        stream.write(before + (printable_json(encode(fields)) if terminal else encode(fields)) + after)
        before = between
        yield row
    if as_array:
        has_rows = before == between
        stream.write("\n]\n" if has_rows else "[]\n")


def _write_csv(
    rows: Iterable[Row], stream: Writable, kind: str, encoder: CellEncoder, *, expiring: bool, terminal: bool
) -> Iterator[Row]:
    separator = "\t" if kind == "tsv" else ","
    writer = csv.writer(stream, lineterminator="\n", delimiter=separator)
    quoting_writer = csv.writer(stream, lineterminator="\n", delimiter=separator, quoting=csv.QUOTE_ALL)
    # Without quotes in the header, a verbatim import would take the quotes around tab-separated cells for text.
    header_writer = quoting_writer if encoder.verbatim and kind == "tsv" else writer
    header_writer.writerow(COLUMNS if expiring else COLUMNS[:2])
    for row in rows:
        key, value, expiry = row
        cells = [encoder.cell(key, kind, terminal) or encoder.empty_key(), encoder.cell(value, kind, terminal)]
        if expiring:
            cells.append("" if expiry is None else str(expiry))
        if "\r" in cells[0] or "\r" in cells[1]:  # not every version of Python quotes a carriage return
            quoting_writer.writerow(cells)
        else:
            writer.writerow(cells)
        yield row
