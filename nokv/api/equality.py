"""Decides whether a decoded value is the one that was encoded. Pure.

Values that `==` calls equal are the same. So are those that it calls different even from an exact copy: NaN, a time in
an hour that its zone repeats or skips, and objects that compare by identity. Records and collections that hold such
values are compared part by part.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Iterable
from datetime import datetime
from types import MemberDescriptorType
from typing import Any

__all__ = ["attributes", "difference"]

_ABSENT = object()
_PYDANTIC_BOOKKEEPING = "__pydantic_fields_set__"


def difference(given: Any, found: Any, path: str = "value") -> str | None:
    """Return a sentence that names the first part of `given` that `found` does not preserve, or None if it has all."""
    if _equal(given, found):
        return None
    if isinstance(given, datetime) and isinstance(found, datetime):
        if given.isoformat() == found.isoformat():
            return None
    elif type(given) is not type(found):
        return f"{path} would come back as {_type_name(found)}, not as {_type_name(given)}"
    elif isinstance(given, (list, tuple)):
        if len(given) == len(found):
            return _first((f"{path}[{at}]", item, found[at]) for at, item in enumerate(given))
    elif isinstance(given, (set, frozenset)):
        if len(given) == len(found) and all(_has_same(found, item) for item in given - found):
            return None
    elif isinstance(given, dict):
        return _dict_difference(given, found, path)
    elif _is_record(given):
        old, new = _compared_attributes(given), _compared_attributes(found)
        return _first((f"{path}.{name}", old.get(name, _ABSENT), new.get(name, _ABSENT)) for name in old | new)
    elif _is_nan(given) and _is_nan(found):
        return None
    return f"{path} would come back as {found!r:.60}"


def attributes(value: object) -> dict[str, Any]:
    """Return the attributes that are set in an object's slots and in its `__dict__`."""
    found = {}
    for base in type(value).__mro__:
        for name, member in vars(base).items():
            if isinstance(member, MemberDescriptorType) and name not in ("__dict__", "__weakref__"):
                item = getattr(value, name, _ABSENT)
                if item is not _ABSENT:
                    found[name] = item
    return found | getattr(value, "__dict__", {})


def _equal(given: Any, found: Any) -> bool:
    try:
        return bool(given == found)
    except (ArithmeticError, ValueError):  # a signalling NaN, or arrays, which have no single answer
        return False


def _first(parts: Iterable[tuple[str, Any, Any]]) -> str | None:
    for path, given, found in parts:
        if (problem := difference(given, found, path)) is not None:
            return problem
    return None


def _has_same(items: Iterable[Any], wanted: Any) -> bool:
    return any(difference(wanted, item) is None for item in items)


def _dict_difference(given: dict[Any, Any], found: dict[Any, Any], path: str) -> str | None:
    if len(given) != len(found):
        return f"{path} would come back with {len(found)} items, not with {len(given)}"
    if given.keys() == found.keys():
        return _first((f"{path}[{key!r:.40}]", item, found[key]) for key, item in given.items())
    for (key, item), (found_key, found_item) in zip(given.items(), found.items(), strict=True):
        place = f"{path}[{key!r:.40}]"
        if (problem := _first([(f"the key of {place}", key, found_key), (place, item, found_item)])) is not None:
            return problem
    return None


def _is_record(value: object) -> bool:
    marks = ("__dataclass_fields__", "__struct_fields__", "__attrs_attrs__", _PYDANTIC_BOOKKEEPING)
    return any(hasattr(value, mark) for mark in marks)


def _compared_attributes(record: Any) -> dict[str, Any]:
    """Return the state of a record, without what its class leaves out of a comparison or can compute again."""
    ignored = {_PYDANTIC_BOOKKEEPING}
    if dataclasses.is_dataclass(record):
        ignored.update(field.name for field in dataclasses.fields(record) if not field.compare)
    return {
        name: item
        for name, item in attributes(record).items()
        if name not in ignored and not isinstance(getattr(type(record), name, None), functools.cached_property)
    }


def _is_nan(value: Any) -> bool:
    return value.is_nan() is True if hasattr(value, "is_nan") else isinstance(value, float) and value != value


def _type_name(value: object) -> str:
    return "nothing" if value is _ABSENT else type(value).__name__
