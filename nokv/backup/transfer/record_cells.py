"""Converts between the cells of a file and the fields of a declared family, by their types. Pure.

A *cell* is a JSON value as `parse_cells` returns it. The readers of CSV and Parquet give their rows as JSON too, so a
number may be a text, and a list may be a text that holds JSON. Only spellings with one meaning are taken: "1,234" and
"01/02/2026" are refused with their cause.
"""

import base64
import json
import math
import re
from collections.abc import Callable, Iterable
from datetime import date, datetime, time, timedelta
from decimal import Decimal, InvalidOperation
from typing import Any
from uuid import UUID

from nokv.api.schema.model import Field, Type
from nokv.api.schema.paths import Place
from nokv.api.schema.reading import FieldReads
from nokv.api.schema.spellings import EXACT_FLOAT_MAX, convert, duration_text
from nokv.backup.transfer.bad_rows import BadRow, shown
from nokv.backup.transfer.reading import COLUMNS

quote: Callable[[str], str] = json.encoder.encode_basestring

_WHOLE = re.compile(r"[+-]?[0-9]+(?:\.(?:0{1,2}|0{4,}))?")  # Programs without nullable integers add .0.
_NUMBER = re.compile(r"[+-]?(?:(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:e[+-]?[0-9]+)?|nan|inf|infinity)", re.IGNORECASE)
_GROUPED = re.compile(r"[+-]?[0-9]+(?:[,.' \xa0\u202f][0-9]+)+")
_YEAR_FIRST = re.compile(r"([0-9]{4})([-/.])([0-9]{1,2})\2([0-9]{1,2})(?:[T ]([0-9]{1,2})(:.*))?")
_YEAR_LAST = re.compile(r"[0-9]{1,2}[-/.][0-9]{1,2}[-/.][0-9]{2,4}\b.*")
_NANOSECONDS = re.compile(r"[.,][0-9]{6}0*[1-9]")
_BOOLEANS = {"true": True, "false": False, "yes": True, "no": False, "1": True, "0": False}


class Number(str):
    """The source of a JSON number, which as a float could lose digits."""

    __slots__ = ()


parse_cells = json.JSONDecoder(parse_int=Number, parse_float=Number, parse_constant=Number).decode


class BadCell(BadRow):
    """A cell does not fit its type. `path` has the names of the fields that lead to it."""

    def __init__(self, what: str, hint: str = "") -> None:
        super().__init__(what, hint)
        self.path: list[str] = []

    def __str__(self) -> str:
        return f"the field {'.'.join(self.path)!r} {self.args[0]}"


def table_columns(reads: FieldReads) -> list[Place] | None:
    """Return the columns of a family, or None if they would not determine its rows.

    That is so if a record may be None, or if one of its fields hides a key that is not made of fields."""
    schema = reads.paths.schema
    places, _ = reads.plain(())
    has_key = bool(schema.key_fields) or any(place.source == "key" for place in places)
    return places if has_key and not (schema.value.type.is_optional and schema.value.type.fields) else None


def expiry_column(places: list[Place]) -> str:
    """Return the name of the column with the expiry times, which no field has."""
    name = COLUMNS[2]
    while any(place.name == name for place in places):
        name = f"_{name}"
    return name


def is_untyped(kind: Type) -> bool:
    return kind.name == "any" or (kind.name == "record" and not kind.fields)


def is_nested(kind: Type) -> bool:
    """Return True if a cell of a table holds this type as JSON text."""
    return kind.name in ("list", "dict", "record", "any")


def holds_bytes(place: Place) -> bool:
    """Return True for bytes that are not stored within JSON. A file has them as it has the keys of any family."""
    return place.type.name == "bytes" and place.form != "json"


# -- from objects to text ---------------------------------------------------------------------------------------------
def _time_text(moment: datetime) -> str:
    text = moment.isoformat()
    return text.removesuffix("+00:00") + "Z" if text.endswith("+00:00") else text


_TEXTS: dict[str, Callable[[Any], str]] = {
    "float": repr,
    "bool": lambda truth: "true" if truth else "false",
    "bytes": lambda data: base64.b64encode(data).decode(),
    "utf8": bytes.decode,
    "datetime": _time_text,
    "duration": duration_text,
}


def text_writer(kind: Type) -> Callable[[Any], str]:
    """Return the function that gives a value other than None as the text of a cell."""
    return json_writer(kind) if is_nested(kind) else _TEXTS.get(kind.name, str)


def json_writer(kind: Type) -> Callable[[Any], str]:
    """Return the function that gives the JSON of a value, as the reader of fields has made it."""
    write = _json_writer(kind)
    return (lambda value: "null" if value is None else write(value)) if kind.is_optional else write


def _json_writer(kind: Type) -> Callable[[Any], str]:
    if is_untyped(kind):
        return json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode
    if kind.items is not None:
        item = json_writer(kind.items)
        if kind.name == "list":
            return lambda items: _array(map(item, items))
        return lambda items: _object([f"{quote(name)}:{item(value)}" for name, value in items.items()])
    if kind.fields:
        fields = [(field.name, quote(field.name), json_writer(field.type)) for field in kind.fields]
        return lambda record: _object([f"{label}:{write(record[name])}" for name, label, write in fields])
    if kind.name == "str":
        return quote
    if kind.name == "float":
        return lambda number: repr(number) if math.isfinite(number) else f'"{number}"'
    text = _TEXTS.get(kind.name, str)
    return text if kind.name in ("int", "bool") else lambda value: quote(text(value))


def _array(items: Iterable[str]) -> str:
    return "[" + ",".join(items) + "]"


def _object(members: Iterable[str]) -> str:
    return "{" + ",".join(members) + "}"


# -- from cells to objects --------------------------------------------------------------------------------------------
def _matching(pattern: re.Pattern[str], text: str) -> str:
    if pattern.fullmatch(text) is None:
        raise BadRow(
            "", "write 1234.5: with a point, and without grouping the digits" if _GROUPED.fullmatch(text) else ""
        )
    return text


def _integer(text: str) -> int:
    if text.isascii() and text.isdigit():
        return int(text)
    whole, point, fraction = text.partition(".")
    # The text "1.000" may be a thousand, but a number of JSON is not.
    _matching(_WHOLE, whole if type(text) is Number and not fraction.strip("0") else text)
    if point and abs(int(whole)) > EXACT_FLOAT_MAX:
        raise BadRow("", "it has been a float, and may have lost digits; save the column as integers or as text")
    return int(whole)


def _float(text: str) -> float:
    number = float(_matching(_NUMBER, text))
    if math.isinf(number) and "inf" not in text.lower():
        raise BadRow("", "it is too large")
    return number


def _datetime(text: str) -> datetime:
    found = _YEAR_FIRST.fullmatch(text)
    if found is None:
        cause = "the order of day and month is not known; " if _YEAR_LAST.fullmatch(text) else ""
        raise BadRow("", f"{cause}write it as 2026-03-14 or 2026-03-14T15:09:26")
    if _NANOSECONDS.search(text):
        raise BadRow("", "a datetime has no nanoseconds; round it to microseconds")
    year, _, month, day, hour, rest = found.groups()
    return datetime.fromisoformat(f"{year}-{month:0>2}-{day:0>2}" + (f"T{hour:0>2}{rest}" if hour else ""))


def _date(text: str) -> date:
    moment = _datetime(text)  # Spreadsheets and pandas have only times.
    if moment.time() != time():
        raise BadRow("", "leave out the time of day")
    return moment.date()


def _time_of_day(text: str) -> str:
    try:
        return _datetime(f"2000-01-01T{text}").timetz().isoformat()
    except ValueError:
        raise BadRow("", "write it as 15:09 or 15:09:26, with at most six digits after the point") from None


def _duration(text: str) -> timedelta:
    """Parse ISO 8601, or a number of JSON or Parquet, which counts seconds. A text such as "90" names no unit."""
    try:
        duration: timedelta = convert("duration", (text if type(text) is Number else quote(text)).encode())
    except ValueError:
        raise BadRow("", "write it in ISO 8601, such as PT90S, PT1H30M or P2D") from None
    return duration


def _boolean(text: str) -> bool:
    if (truth := _BOOLEANS.get(text.lower())) is None:
        raise BadRow("", "write true or false")
    return truth


_PARSERS: dict[str, Callable[[str], Any]] = {
    "str": str,
    "utf8": str.encode,
    "bytes": lambda text: base64.b64decode(text, validate=True),
    "int": _integer,
    "float": _float,
    "bool": _boolean,
    "date": _date,
    "datetime": _datetime,
    "time": _time_of_day,
    "duration": _duration,
    "uuid": UUID,
    "decimal": lambda text: Decimal(_matching(_NUMBER, text)),
}


def _misfit(cell: Any, kind: Type, hint: str = "") -> BadCell:
    given = "empty" if cell in (None, "") else shown(cell if isinstance(cell, str) else _source_of(cell))
    return BadCell(f"is {given}, and not {kind!s:.200}", hint)


def _source_of(cell: Any) -> str:
    """Return the JSON of a cell."""
    if type(cell) is Number:
        if not cell[-1].isdigit():  # Python's own JSON has NaN and Infinity, which a program could not read.
            raise BadCell(f"has {cell}, which is not JSON", "write null instead")
        return cell
    if isinstance(cell, str):
        return quote(cell)
    if isinstance(cell, list):
        return _array(map(_source_of, cell))
    if isinstance(cell, dict):
        return _object([f"{quote(name)}:{_source_of(item)}" for name, item in cell.items()])
    return json.dumps(cell)


def scalar_reader(kind: Type, *, from_parquet: bool = False) -> Callable[[Any], Any]:
    """Return the function that gives the object for a cell of a scalar type, or raises BadCell."""
    parse, members = _PARSERS[kind.name], frozenset(kind.members)
    keeps_spaces = kind.name in ("str", "utf8", "bytes")
    if from_parquet and kind.name == "decimal":
        parse = _without_padding

    def read(cell: Any) -> Any:
        text = cell
        if type(cell) is str:
            text = cell if keeps_spaces else cell.strip()
        elif type(cell) is bool:
            text = _source_of(cell) if kind.name in ("bool", "str") else None
        elif type(cell) is not Number:
            text = None
        if text is None or (not text and not keeps_spaces):
            if kind.is_optional and (cell is None or text == ""):
                return None
            raise _misfit(cell, kind)
        try:
            value = parse(text)
        except (ValueError, InvalidOperation) as error:
            raise _misfit(cell, kind, getattr(error, "hint", "")) from None
        if members and value not in members:
            raise _misfit(cell, kind)
        return value

    return read


def _without_padding(text: str) -> Decimal:
    """Parse a decimal without the zeros that fill the scale of its column."""
    number = Decimal(_matching(_NUMBER, text))
    if not number:
        return Decimal(0)
    return Decimal(text.rstrip("0").removesuffix(".")) if "." in text and "e" not in text.lower() else number


# -- from cells to stored JSON ----------------------------------------------------------------------------------------
def json_reader(kind: Type, *, from_parquet: bool) -> Callable[[Any], str]:
    """Return the function that gives the JSON to store for a cell, or raises BadCell."""
    if is_untyped(kind):
        return embedded_json if from_parquet else _source_of
    if not is_nested(kind):
        read, write = scalar_reader(kind, from_parquet=from_parquet), json_writer(kind)
        if from_parquet and kind.name == "utf8":  # Its column is binary.
            read = scalar_reader(Type("bytes", kind.is_optional))
        return lambda cell: write(read(cell))

    items = None if kind.items is None else json_reader(kind.items, from_parquet=from_parquet)
    record = _record_reader(kind, from_parquet=from_parquet)
    container: Any = list if kind.name == "list" else dict

    def read_nested(cell: Any) -> str:
        value = cell
        if type(cell) is str:
            try:
                value = parse_cells(cell)
            except ValueError:
                example = '["a", "b"]' if kind.name == "list" else '{"name": "value"}'
                raise _misfit(cell, kind, f"write it as JSON, such as {example}") from None
        if value is None and kind.is_optional:
            return "null"
        if type(value) is not container:
            raise _misfit(cell, kind)
        if items is None:
            return record(value)
        if kind.name == "list":
            return _array(map(items, value))
        return _object([f"{quote(name)}:{items(item)}" for name, item in value.items()])

    return read_nested


def embedded_json(cell: Any) -> str:
    """Return the JSON that a cell of text holds. Any other text, and any other cell, stands for itself."""
    if type(cell) is str:
        try:
            return _source_of(parse_cells(cell))
        except ValueError:
            return quote(cell)
    return _source_of(cell)


def default_of(field: Field) -> str:
    """Return the JSON for a field that a row lacks."""
    if field.default is None and not field.type.is_optional:
        raise BadCell("is missing", "it has no default, so every row needs it")
    return field.default or "null"


def _record_reader(kind: Type, *, from_parquet: bool) -> Callable[[dict[str, Any]], str]:
    fields = [(field, quote(field.stored), json_reader(field.type, from_parquet=from_parquet)) for field in kind.fields]
    names = {field.name for field in kind.fields} | {field.stored for field in kind.fields}

    def read_record(cells: dict[str, Any]) -> str:
        members = []
        name = next((name for name in cells if name not in names), None)
        try:
            if name is not None:
                raise BadCell("is not declared", "remove it")
            for field, label, read in fields:
                name = field.stored if field.stored in cells and field.name not in cells else field.name
                members.append(f"{label}:{read(cells[name]) if name in cells else default_of(field)}")
        except BadCell as error:
            error.path.insert(0, str(name))
            raise
        return _object(members)

    return read_record
