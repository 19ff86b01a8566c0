"""Keeps an imported cell such as 20260314 from being read as a time in 1970. Pure.

msgspec and pydantic take any number in a field of the type `datetime` for a Unix time. A number counts as one here only
if it has as many digits as a recent Unix time. The compiled codec calls a check only for times in unusual years.

The fields of a record and of the records in its fields are checked. The items of lists and dicts are not, because that
would slow down every read of them.
"""

import json
import math
import re
import typing
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime
from functools import partial
from operator import attrgetter
from types import UnionType
from typing import Any

from nokv.api.aliases import without_alias

type TimeField = tuple[Callable[[Any], object], Callable[[bytes, Any], None]]
"""A function that gets a datetime from a record, and one that raises ValueError if the data had no time there."""
type FieldPath = tuple[str, ...]
"""The names of the fields that lead from a value to a part of it."""

UNIX_TIME_DIGITS = (9, 10, 13)
"""The lengths of the seconds from 1973 to 2286, and of the milliseconds from 2001 on."""
DEPTH_MAX = 3
"""The longest path to a field that is checked. Classes may contain each other."""


def msgspec_times(info: Any, dump: Callable[[Any], bytes]) -> tuple[TimeField, ...]:
    """Return the fields that may be datetimes, for a result of `msgspec.inspect.type_info`."""
    from msgspec import inspect as types

    def paths(kind: Any, path: FieldPath) -> Iterator[FieldPath]:
        if isinstance(kind, types.DateTimeType):
            yield path
        elif isinstance(kind, types.Metadata):
            yield from paths(kind.type, path)
        elif isinstance(kind, types.UnionType):
            for member in kind.types:
                yield from paths(member, path)
        elif len(path) < DEPTH_MAX:
            for field in getattr(kind, "fields", ()):
                yield from paths(field.type, (*path, field.name))

    return _time_fields(paths(info, ()), dump, has_attributes=isinstance(info, types.StructType | types.DataclassType))


def pydantic_times(model: Any, dump: Callable[[Any], bytes]) -> tuple[TimeField, ...]:
    """Return the fields of a pydantic model that may be datetimes."""

    def paths(annotation: Any, path: FieldPath) -> Iterator[FieldPath]:
        kind = without_alias(annotation)
        if typing.get_origin(kind) is typing.Annotated:
            yield from paths(kind.__origin__, path)
        elif isinstance(kind, UnionType):
            for member in typing.get_args(kind):
                yield from paths(member, path)
        elif fields := getattr(kind, "__pydantic_fields__", None):
            for name, field in fields.items() if len(path) < DEPTH_MAX else ():
                yield from paths(field.annotation, (*path, name))
        elif getattr(kind, "__name__", "").lower().endswith("datetime"):  # also `AwareDatetime` and its relatives
            yield path

    return _time_fields(paths(model, ()), dump, has_attributes=True)


def _time_fields(
    paths: Iterable[FieldPath], dump: Callable[[Any], bytes], *, has_attributes: bool
) -> tuple[TimeField, ...]:
    """Return a field for each path. `has_attributes` says that every value has the first name of each path."""
    getters = [
        attrgetter(path[0]) if has_attributes and len(path) == 1 else partial(_follow, path)
        for path in dict.fromkeys(paths)
    ]
    return tuple((get, partial(_check, get, dump)) for get in getters)


def _follow(path: FieldPath, value: Any) -> Any:
    """Return the part of `value` at this path, or None if it has none."""
    for name in path:
        value = value.get(name) if type(value) is dict else getattr(value, name, None)
    return value


def _check(get: Callable[[Any], Any], dump: Callable[[Any], bytes], data: bytes, record: Any) -> None:
    """Raise ValueError if the time in this field was read from a number that is no Unix time.

    The cell is found by its value. So aliases do not matter, and a validator may parse such a number as a date."""
    time = get(record)
    if b'"%b' % time.date().isoformat().encode() in data:  # It is stored as text, whatever numbers the record has too.
        return
    suspects = list(_cells_read_as(time, json.loads(data), "$"))
    # The class itself may write such a number, as a Unix time or in another field.
    if suspects and len(suspects) > len(list(_cells_read_as(time, json.loads(dump(record)), "$"))):
        place, digits = suspects[0]
        raise ValueError(f"{digits} is no Unix time, and no time in the form 2026-03-14T00:00:00 - at `{place}`")


def _cells_read_as(time: datetime, stored: Any, place: str) -> Iterator[tuple[str, str]]:
    """Yield the place and the whole part of each number that gives `time`, but has the wrong length for a Unix time."""
    if isinstance(stored, dict | list):
        for name, cell in stored.items() if isinstance(stored, dict) else enumerate(stored):
            yield from _cells_read_as(time, cell, f"{place}.{name}")
    elif number := re.fullmatch(r"\s*0*([1-9][0-9]*)(?:\.[0-9]*)?\s*", str(stored)):
        readings = float(number[0]), float(number[0]) / 1000  # in seconds and in milliseconds
        is_source = any(math.isclose(each, time.timestamp(), abs_tol=0.001) for each in readings)
        if is_source and len(number[1]) not in UNIX_TIME_DIGITS:
            yield place, number[1]
