"""Keeps an imported cell such as 20260314 from being read as a time in 1970. Pure.

msgspec and pydantic take any number in a field of the type `datetime` for a Unix time. A number counts as one here only
if it has as many digits as a recent Unix time. The compiled codec calls a check only for times in unusual years.
"""

import json
import re
from collections.abc import Callable, Iterable
from functools import partial
from operator import attrgetter, methodcaller
from typing import Any

type TimeField = tuple[Callable[[Any], object], Callable[[bytes, Any], None]]
"""A function that gets a datetime from a record, and one that raises ValueError if the data had no time there."""

UNIX_TIME_DIGITS = (9, 10, 13)
"""The lengths of the seconds from 1973 to 2286, and of the milliseconds from 2001 on."""


def msgspec_times(info: Any, dump: Callable[[Any], bytes]) -> tuple[TimeField, ...]:
    """Return the fields that may be datetimes, for a result of `msgspec.inspect.type_info`."""
    from msgspec import inspect as types

    def is_time(kind: Any) -> bool:
        if isinstance(kind, types.Metadata):
            return is_time(kind.type)
        return isinstance(kind, types.DateTimeType) or any(map(is_time, getattr(kind, "types", ())))

    if is_time(info):
        return ((lambda time: time, partial(_check, (), dump)),)
    if isinstance(info, types.NamedTupleType) or getattr(info, "array_like", False):
        return ()  # An import stores objects, and no arrays.
    getter = partial(methodcaller, "get") if isinstance(info, types.TypedDictType) else attrgetter
    fields = [field for field in getattr(info, "fields", ()) if is_time(field.type)]
    return tuple((getter(field.name), partial(_check, (field.encode_name,), dump)) for field in fields)


def pydantic_times(model: Any, dump: Callable[[Any], bytes]) -> tuple[TimeField, ...]:
    """Return the fields of a pydantic model that may be datetimes."""
    return tuple(
        (attrgetter(name), partial(_check, (name, field.alias, field.validation_alias), dump))
        for name, field in getattr(model, "model_fields", {}).items()
        if "datetime" in repr(field.annotation).lower()
    )


def _check(names: tuple[object, ...], dump: Callable[[Any], bytes], data: bytes, record: Any) -> None:
    """Raise ValueError if the field with one of these names, or else the whole value, is a number but no Unix time."""
    for name, digits in _numbers(names, data):
        # A class that writes a number itself means a Unix time.
        if len(digits) not in UNIX_TIME_DIGITS and not any(_numbers(names, dump(record))):
            place = "" if name is None else f" - at `$.{name}`"
            raise ValueError(f"{digits} is no Unix time, and no time in the form 2026-03-14T00:00:00{place}")


def _numbers(names: tuple[object, ...], data: bytes) -> Iterable[tuple[str | None, str]]:
    """Yield the name and the digits before the point of each of these cells that is a number of at least 1."""
    stored = json.loads(data)
    cells = {name: cell for name, cell in stored.items() if name in names} if type(stored) is dict else {None: stored}
    for name, cell in cells.items():
        if number := re.fullmatch(r"\s*0*([1-9][0-9]*)(?:\.[0-9]*)?\s*", str(cell)):
            yield name, number[1]
