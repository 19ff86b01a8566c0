"""Turns a column of a Parquet file into the JSON text of each of its cells, in the forms that a typed view reads.

Times are taken as integers, because pyarrow's own conversion fails for some and depends on whether pandas is installed.

A *typed view* is the result of `db.typed`, which converts keys and values to Python types. A *leaf* is one of the
scalar columns in which Parquet stores a possibly nested column.
"""

import base64
import contextlib
import json
import math
import struct
from collections.abc import Callable, Iterator
from datetime import UTC, date, datetime, timedelta, tzinfo
from decimal import Decimal
from functools import partial
from itertools import accumulate, pairwise
from typing import Any
from uuid import UUID

import pyarrow
from pyarrow import types

from nokv._ext.text.pages import split_cells
from nokv.backup.transfer.bad_rows import BadRow, shown

NULL = "null"
quote: Callable[[str], str] = json.encoder.encode_basestring

_EPOCH = datetime(1970, 1, 1)
_NS_PER_UNIT = {"s": 10**9, "ms": 10**6, "us": 10**3, "ns": 1}
_DAY_NS = 86400 * 10**9
_FLOAT_DIGITS = 15  # A float keeps every number that has at most this many significant digits.
_INTERVAL = struct.Struct("<III")  # months, days and milliseconds
_CAST_HINT = "convert the column to text with the program that wrote the file, or leave it out"
_REFUSED_EXTENSIONS = (b"pandas.period",)  # their storage does not show their meaning


def json_cells(column: Any, field: Any, leaves: Iterator[Any]) -> list[str]:
    """Return the JSON text of each cell of an Arrow array. Raises BadRow for a type or a value that has none.

    `leaves` yields the Parquet columns that make up `field`. They have the annotations that Arrow's types lack."""
    kind = column.type
    # The name of an extension is in the type if pyarrow knows it, and otherwise in the metadata of the field.
    extension = getattr(kind, "extension_name", "").encode() or (field.metadata or {}).get(b"ARROW:extension:name")
    if extension in _REFUSED_EXTENSIONS:
        raise BadRow(f"the type {extension.decode()} has no form in JSON", _CAST_HINT)
    if isinstance(kind, pyarrow.BaseExtensionType):
        return json_cells(column.storage, field, leaves)
    if types.is_dictionary(kind):
        return json_cells(column.dictionary_decode(), field, leaves)

    # Convert the cells by their type.
    if types.is_struct(kind):
        cells = _structs(column, leaves)
    elif types.is_map(kind):
        cells = _maps(column, leaves)
    elif types.is_nested(kind):  # a list: the items of all cells are converted together, and then cut apart
        items = json_cells(column.flatten(), kind.value_field, leaves)
        ends = accumulate(length or 0 for length in column.value_lengths().to_pylist())
        cells = [_json_array(items[start:end]) for start, end in pairwise([0, *ends])]
    else:
        return _scalars(column, next(leaves))

    # The nested types have so far ignored which of their cells are null.
    if not column.null_count:
        return cells
    return [cell if valid else NULL for cell, valid in zip(cells, column.is_valid().to_pylist(), strict=True)]


def plain_cells(column: Any, field: Any, leaf: Any, *, binary: bool) -> list[bytes] | None:
    """Return the UTF-8 of each cell of a column of valid text without nulls, or None for any other column.

    With `binary`, a column of bytes is taken too."""
    kind = column.type
    is_plain = types.is_string(kind) or types.is_large_string(kind) or (binary and types.is_binary(kind))
    if not is_plain or column.null_count or leaf.logical_type.type not in ("STRING", "NONE") or not len(column):
        return None
    if b"ARROW:extension:name" in (field.metadata or {}):
        return None
    if types.is_large_string(kind):
        column = column.cast(pyarrow.string())
    try:
        column.validate(full=True)
    except pyarrow.ArrowInvalid:
        return None
    _validity, offsets, data = column.buffers()
    bounds = memoryview(offsets).cast("B")[4 * column.offset : 4 * (column.offset + len(column) + 1)].cast("i")
    return split_cells(bounds, memoryview(data or b"").cast("B"))


def _json_object(names: list[str], cells: tuple[str, ...] | list[str]) -> str:
    """Join names and cells, which both are JSON text already."""
    return "{" + ", ".join([f"{name}: {cell}" for name, cell in zip(names, cells, strict=True)]) + "}"


def _json_array(cells: list[str]) -> str:
    return "[" + ", ".join(cells) + "]"


# -- nested types -----------------------------------------------------------------------------------------------------
def _structs(column: Any, leaves: Iterator[Any]) -> list[str]:
    names = _distinct([quote(field.name) for field in column.type])
    fields = [json_cells(child, field, leaves) for child, field in zip(column.flatten(), column.type, strict=True)]
    return [_json_object(names, cells) for cells in zip(*fields, strict=True)]


def _maps(column: Any, leaves: Iterator[Any]) -> list[str]:
    """Turn each map into an object, or into a list of pairs if its keys are nested and so cannot be names."""
    kind, offsets = column.type, column.offsets.to_pylist()
    first, last = offsets[0], offsets[-1]  # The column may be a slice, whose `values` are those of the whole array.
    key_array, item_array = column.values[first:last].flatten()
    keys, items = json_cells(key_array, kind.key_field, leaves), json_cells(item_array, kind.item_field, leaves)
    spans = [slice(start - first, end - first) for start, end in pairwise(offsets)]
    if types.is_nested(kind.key_type):
        pairs = [_json_array([key, item]) for key, item in zip(keys, items, strict=True)]
        return [_json_array(pairs[span]) for span in spans]
    names = [key if key.startswith('"') else quote(key) for key in keys]
    return [_json_object(_distinct(names[span]), items[span]) for span in spans]


def _distinct(names: list[str]) -> list[str]:
    if len(set(names)) != len(names):
        raise BadRow("a map or a struct has the same key twice", "keep one of them")
    return names


# -- other types ------------------------------------------------------------------------------------------------------
def _scalars(column: Any, leaf: Any) -> list[str]:
    """Return the JSON text of each cell of a column that is not nested."""
    kind = column.type
    convert = _converter(kind, leaf)
    if types.is_temporal(kind):
        column = column.view(pyarrow.int32() if kind.bit_width == 32 else pyarrow.int64())
    elif types.is_float16(kind):
        column = column.cast(pyarrow.float32())
    try:
        return [NULL if cell is None else convert(cell) for cell in column.to_pylist()]
    except OverflowError:
        raise BadRow(f"a {kind} is infinite, or outside the range that Python can hold", _CAST_HINT) from None
    except UnicodeError:
        raise BadRow("its text is not UTF-8", "write the column as binary") from None


def _converter(kind: Any, leaf: Any) -> Callable[[Any], str]:
    """Return the function that gives the JSON text of a cell that is not null."""
    annotation = leaf.logical_type.type
    if annotation == "JSON":
        return _json
    if annotation == "UUID":
        return lambda data: f'"{UUID(bytes=data)}"'
    if leaf.converted_type == "INTERVAL":
        return _interval
    if types.is_timestamp(kind):
        return partial(_timestamp, _NS_PER_UNIT[kind.unit], _zone(kind.tz) if kind.tz else None)
    if types.is_date(kind):
        per_day = 1 if types.is_date32(kind) else 86_400_000  # date64 counts milliseconds
        return lambda number: f'"{date(1970, 1, 1) + timedelta(number // per_day)}"'
    if types.is_time(kind):
        return partial(_time, _NS_PER_UNIT[kind.unit])
    if types.is_duration(kind):
        return lambda number: _duration(number * _NS_PER_UNIT[kind.unit])
    if types.is_integer(kind) or types.is_null(kind):
        return str
    if types.is_floating(kind):
        return lambda number: repr(number) if math.isfinite(number) else f'"{number}"'
    if types.is_boolean(kind):
        return lambda truth: "true" if truth else "false"
    if types.is_decimal(kind):
        return lambda number: f'"{number}"'
    if str(kind) in ("string", "large_string", "string_view"):
        return quote
    if "binary" in str(kind):
        return lambda data: f'"{base64.b64encode(data).decode()}"'
    raise BadRow(f"the type {kind} has no form in JSON", _CAST_HINT)


def _json(cell: str | bytes) -> str:
    """Check a cell of the type JSON, and return its own text, because a parsed number can lose digits."""
    text = cell if isinstance(cell, str) else cell.decode()
    try:
        json.loads(text, parse_int=str, parse_constant=int)  # int refuses NaN and Infinity, which are not JSON
    except ValueError, RecursionError:
        raise BadRow(f"{shown(text)} is not JSON", _CAST_HINT) from None
    return text.strip()


def _zone(name: str) -> tzinfo:
    with contextlib.suppress(pyarrow.ArrowException, LookupError, ValueError):  # this machine does not know the zone
        zone: tzinfo = pyarrow.scalar(0, pyarrow.timestamp("s", name)).as_py().tzinfo
        return zone
    return UTC


def _timestamp(unit_ns: int, zone: tzinfo | None, number: int) -> str:
    """Return ISO 8601. A datetime has no nanoseconds, so a column of that unit is formatted by hand, and in UTC."""
    if unit_ns == 1:
        if abs(number) == (1 << 63) - 1:  # DuckDB's infinity
            raise OverflowError
        seconds, ns = divmod(number, 10**9)
        text = (_EPOCH + timedelta(seconds=seconds)).isoformat() + (f".{ns:09d}" if ns else "")
        return f'"{text}Z"' if zone else f'"{text}"'

    moment = _EPOCH + timedelta(microseconds=number * unit_ns // 1000)
    if zone is not None:
        moment = moment.replace(tzinfo=UTC)
        with contextlib.suppress(OverflowError):  # the local time is in the year 10000
            local = moment.astimezone(zone)
            if not (local.utcoffset() or timedelta()).seconds % 60:  # RFC 3339 has no seconds in an offset
                moment = local
    return f'"{moment.isoformat()}"'


def _time(unit_ns: int, number: int) -> str:
    """Return a time of day as ISO 8601. Raise OverflowError if it is not within one day."""
    ns = number * unit_ns
    if not 0 <= ns < _DAY_NS:
        raise OverflowError
    if unit_ns == 1:
        return f'"{(_EPOCH + timedelta(seconds=ns // 10**9)).time()}.{ns % 10**9:09d}"'
    return f'"{(_EPOCH + timedelta(microseconds=ns // 1000)).time()}"'


def _duration(ns: int) -> str:
    """Return seconds as a number, or ISO 8601 if a float would lose digits."""
    timedelta(microseconds=ns // 1000)  # raises OverflowError if a typed view could not read it
    seconds = Decimal(f"{ns}e-9")
    significant_digits = len(str(abs(ns)).rstrip("0"))
    # From 10**9 seconds on, only whole seconds are written as a number.
    if significant_digits <= _FLOAT_DIGITS and (abs(ns) < 10**18 or not ns % 10**9):
        return repr(float(seconds))
    sign = "-" if ns < 0 else ""
    return f'"{sign}PT{seconds.copy_abs():f}S"'


def _interval(data: bytes) -> str:
    months, days, ms = _INTERVAL.unpack(data)
    if months:
        raise BadRow("an interval has months, which have no fixed length", _CAST_HINT)
    return _duration(days * _DAY_NS + ms * 10**6)
