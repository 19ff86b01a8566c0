"""Reads rows from JSON Lines or from one JSON array. reading.py explains the paths "in bulk" and "by row".

A row is `{"key": K, "value": V}`, where each is either text or `{"b64": "..."}`. The output of `nokv scan --output
jsonl` can be read too. Any other JSON value is stored as its JSON text.
"""

import json
import math
import re
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any, TextIO

from nokv._ext.text.parsing import split_json
from nokv.api.types import Row
from nokv.backup.transfer import reading
from nokv.backup.transfer.bad_rows import BadRow, shown
from nokv.backup.transfer.json_array import JsonArray
from nokv.backup.transfer.key_columns import KeyColumns
from nokv.backup.transfer.reading import (
    COLUMNS,
    DROP_HINT,
    INVALID_BYTE,
    KEY_COLUMN_HINT,
    NAMES_SHOWN_MAX,
    TITLE_LINES_MAX,
    NotRows,
    check_sizes,
    expiry_of,
    from_base64,
    lines_of,
    located_error,
    next_part,
    rows_of,
    utf8_of,
)
from nokv.errors import UsageError

_JSON_FIELDS = frozenset(COLUMNS)
_SCAN_FIELDS = _JSON_FIELDS | {"schema_version", "kind", "typed_key"}  # `nokv scan --output jsonl` adds these
_SCAN_KINDS = ("entries", "value", "values")  # the kinds of `scan` and `get`
# The names of JSON fields that probably hold an expiry. Ignoring one would make its key live forever.
_EXPIRY_FIELD = re.compile(r"(?:^|_)p?ttl|expir|^exp$|time_?to_?live", re.IGNORECASE)
# The name of an object's next field, with the punctuation around it.
_JSON_NAME = re.compile(r'\s*[{,]\s*("(?:[^"\\]|\\.)*+")\s*:\s*')
# Replacing each match by its group removes the white space outside strings.
_STRING_OR_SPACE = re.compile(r'("(?:[^"\\]|\\.)*+")|[ \t\r\n]+')


class _WrongShape(BadRow):
    """A JSON value that is not an object with the fields `key` and `value`."""

    def __init__(self, text: str) -> None:
        super().__init__('expected {"key": ..., "value": ...}')
        self._text = text

    def in_first_row(self, name: str, line: int) -> NotRows:
        """Return the error for a file whose very first row is wrong. It is probably a table of another kind."""
        return NotRows(f"{name}:{line}: {self}", hint=json_hint(self._text) or KEY_COLUMN_HINT)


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
        return from_base64(value["b64"])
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


def json_row(row: dict[str, Any], text: str, *, drop_fields: bool) -> Row:
    """Convert an object with the fields `key` and `value`, which was parsed from `text`."""
    key, value = _as_bytes(row["key"]), _as_bytes(row["value"])
    if key is None:
        raise BadRow('key must be text or {"b64": "..."}', 'put it in quotes: a number 5 is "key": "5"')
    if value is None:  # The source text is stored, because a parsed number can lose digits.
        value = _field_source(text, "value").encode()
    is_from_scan = "schema_version" in row and row.get("kind") in _SCAN_KINDS
    for field in sorted(row.keys() - (_SCAN_FIELDS if is_from_scan else _JSON_FIELDS)):
        if _EXPIRY_FIELD.search(field):
            raise BadRow(
                f"the field {shown(field)} would be ignored, and the key would never expire",
                "give the expiry as expires_at_ms, in Unix milliseconds, or remove the field",
            )
        if not drop_fields:
            raise BadRow(f"the field {shown(field)} would not be stored", DROP_HINT)
    return key, value, expiry_of(row.get("expires_at_ms"))


def _keyed_json_row(row: Any, text: str, keys: KeyColumns) -> Row:
    """Convert an object whose key is made of some of its fields. The value is its whole `text`."""
    if type(row) is not dict:
        raise BadRow("expected an object", json_hint(text))
    for name in keys.names:
        if name not in row:
            hint = "--key-column takes one of: " + ", ".join(map(shown, islice(row, NAMES_SHOWN_MAX)))
            raise BadRow(f"expected an object with the field {shown(name)}", hint)
    cells = [row[name] for name in keys.names]
    if any(type(cell) is float for cell in cells):  # Take the source text, because a parsed number can lose digits.
        if any(type(cell) is float and math.isnan(cell) for cell in cells):
            raise BadRow("a key cannot be NaN", "fill in the missing keys, or pass --number-rows")
        cells = [_field_source(text, name) if type(row[name]) is float else row[name] for name in keys.names]
    key = _as_bytes(cells[0]) if keys.is_text else None
    return key or keys.key(cells), text.strip().encode(), None


def _any_json_row(row: Any, text: str, keys: KeyColumns | None, *, drop_fields: bool) -> Row:
    """Convert one row, which was parsed from `text`."""
    if keys is not None:
        key, value, expiry = _keyed_json_row(row, text, keys)
    elif type(row) is dict and "key" in row and "value" in row:
        key, value, expiry = json_row(row, text, drop_fields=drop_fields)
    else:
        raise _WrongShape(text)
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
    except ValueError, RecursionError:  # The text ends inside a value, as it should.
        return names_field
    return names_field and not after_object.strip()


def json_batches(
    stream: TextIO, name: str, keys: KeyColumns | None, skipped: int, *, drop_fields: bool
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
            error_type = NotRows if index == 0 and not has_rows else UsageError
            raise error_type(
                f"{name}:{long_line}: this long line does not begin like a row: {shown(beginning)}",
                hint=json_hint(beginning) or f"write one object on each line, with its field {shown(field)} first",
            )

    try:
        while part := next_part(stream, check_long):
            if (converted := _json_in_bulk(part, keys)) is None:
                lines = lines_of(part)
                converted = _json_by_row(lines, lines_before, name, has_rows, keys, drop_fields=drop_fields), len(lines)
            batch, taken = converted
            has_rows = has_rows or bool(batch)
            lines_before += taken
            yield batch
    except (UnicodeDecodeError, BadRow, MemoryError) as error:
        raise located_error(name, max(lines_before + 1, long_line), "jsonl", error) from None


def array_batches(
    stream: TextIO, name: str, keys: KeyColumns | None, skipped: int, *, drop_fields: bool
) -> Iterator[list[Row]]:
    """Read one JSON array of rows. `skipped` is the number of lines that the caller has read already."""
    array = JsonArray(stream, _DECODER, skipped)
    batch: list[Row] = []
    size = 0
    has_rows = False
    try:
        while array.advance():
            # The bulk path must wait until the rows in `batch` have been yielded, or it would overtake them.
            if keys is None and not batch and (bulk := array.take_many(_elements_in_bulk)):
                yield bulk
            else:
                row, text = array.take()
                if "\n" in text:  # indentation would take much of the space
                    text = _STRING_OR_SPACE.sub(r"\1", text)
                batch.append(_any_json_row(row, text, keys, drop_fields=drop_fields))
                size += len(text)
                if size >= reading.BATCH_CHARACTERS:
                    yield batch
                    batch, size = [], 0
            has_rows = True
    except UsageError:
        raise
    except (ValueError, RecursionError, MemoryError) as error:
        if isinstance(error, _WrongShape) and not has_rows:
            raise error.in_first_row(name, array.line) from None
        raise located_error(name, array.line, "json", error) from None
    yield batch


def _json_in_bulk(part: str, keys: KeyColumns | None, *, in_array: bool = False) -> tuple[list[Row], int] | None:
    """Convert JSON Lines, or objects with commas between them. Return the rows and the number of lines, or None."""
    if (text := utf8_of(part)) is None:
        return None
    names = [name.encode(errors="surrogatepass") for name in (COLUMNS if keys is None else keys.names)]
    if (split := split_json(text, names, whole=keys is not None, in_array=in_array)) is None:
        return None
    columns, lines = split
    try:
        if keys is None:
            key, value, expiry = columns
            if in_array and b"\n" in text and str in map(type, value):  # Such a value may have to lose its indentation.
                return None
            expiries = [] if expiry.count(None) == len(expiry) else list(map(_expiry_cell, expiry))
            rows = rows_of(_converted(key, _key_cell), _converted(value, _value_cell), expiries)
        else:
            *parts, objects = columns
            rows = rows_of(keys.keys([_converted(part, _part_cell) for part in parts], len(objects)), objects)
    except BadRow:
        return None
    return None if rows is None else (rows, lines)


def _elements_in_bulk(text: str) -> list[Row] | None:
    converted = _json_in_bulk(text, keys=None, in_array=True)
    return None if converted is None else converted[0]


def _converted(cells: list[Any], convert: Callable[[str], bytes | None]) -> list[bytes]:
    """Return a column of `split_json` as bytes. `convert` gets the source of each value that is not a string.

    Raise BadRow if a field is missing, or if `convert` returns None."""
    if set(map(type, cells)) <= {bytes}:
        return cells
    converted: list[Any] = [convert(cell) if type(cell) is str else cell for cell in cells]
    if None in converted:
        raise BadRow("a field is missing, or has an unusual value")
    return converted


def _key_cell(source: str) -> bytes | None:
    return _as_bytes(json.loads(source)) if source[0] == "{" and '"b64"' in source else None


def _value_cell(source: str) -> bytes | None:
    if (binary := _key_cell(source)) is not None:
        return binary
    return source.encode()


def _part_cell(source: str) -> bytes | None:
    """Return the text of a number or a boolean in a key. The parser's integer for -0 would lose its sign."""
    return None if source[0] in "{[n" or source == "-0" else source.encode()


def _expiry_cell(cell: bytes | str | None) -> int | None:
    if cell is None:
        return None
    return expiry_of(cell.decode() if isinstance(cell, bytes) else json.loads(cell))


def _json_by_row(
    lines: list[str], lines_before: int, name: str, has_rows: bool, keys: KeyColumns | None, *, drop_fields: bool
) -> list[Row]:
    """Convert JSON Lines one by one. `has_rows` says that an earlier part of the file had a valid row."""
    batch: list[Row] = []
    line = lines_before
    text = ""
    try:
        for text in lines:
            line += 1
            if text.isspace():
                continue
            text = text.removeprefix("\ufeff")  # concatenated files may each have a byte order mark
            batch.append(_any_json_row(_DECODER.decode(text), text, keys, drop_fields=drop_fields))
            has_rows = True
    except json.JSONDecodeError as error:
        if invalid := INVALID_BYTE.search(text):  # the encoding may be the only problem
            encoding = UnicodeEncodeError("utf-8", text, invalid.start(), invalid.end(), "")
            raise located_error(name, line, "jsonl", encoding, text) from None
        hint = ""
        if not has_rows:  # Before the first row, the line may be a title, or the format another one.
            hint = skip_hint(lines[line - lines_before :], line, text) or json_hint(text)
        broken = BadRow(f"{error.msg.removesuffix(' at')} at column {error.colno}", hint)
        raise located_error(name, line, "jsonl", broken) from None
    except UsageError:
        raise
    except (ValueError, RecursionError) as error:  # UnicodeError too
        if isinstance(error, _WrongShape) and not has_rows:
            raise error.in_first_row(name, line) from None
        raise located_error(name, line, "jsonl", error, text) from None
    return batch


def skip_hint(following: Iterable[str], line: int, text: str) -> str:
    """Return a hint if JSON begins soon after the `text` of this line, which is then a comment or a title."""
    if text.lstrip()[:1] not in ("{", "["):
        for number, later in enumerate(islice(following, TITLE_LINES_MAX), line):
            if later.lstrip()[:1] in ("{", "["):
                return f"JSON begins on line {number + 1}: --skip-lines {number} leaves out the lines above it"
    return ""


def json_hint(text: str) -> str:
    """Return a hint for a text that is not a line of JSON Lines, or "" if its beginning suggests nothing."""
    if text.lstrip().startswith("["):
        return "is it one JSON array? --format json"
    if text.strip() in ("{", '{"rows": ['):
        return "each object stands on one line: jq -c . FILE"
    return "" if text.lstrip().startswith("{") else "is it CSV? --format csv"
