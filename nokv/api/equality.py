"""Decides whether a decoded value is the one that was encoded. Pure.

Values that `==` calls equal are the same. So are those that it calls different even from an exact copy: NaN, a time in
an hour that its zone repeats or skips, and objects that compare by identity. Records and collections that hold such
values are compared part by part.

A typed view asks for less: only the data that the value's type declares must be the same (declared.py).
"""

import dataclasses
import functools
from collections import deque
from collections.abc import Hashable, Iterable, Set
from datetime import datetime
from types import MemberDescriptorType
from typing import Any

from nokv.api.declared import Declared

COLLECTIONS = (list, tuple, deque, set, frozenset)
_ABSENT = object()
_PYDANTIC_BOOKKEEPING = "__pydantic_fields_set__"


def difference(given: Any, found: Any, declared: Declared | None = None, path: str = "value") -> str | None:
    """Return a sentence that names the first part of `given` that `found` does not preserve, or None if it has all.

    With `declared`, the parts that those annotations do not declare may differ. `path` names `given` in the result."""
    # A program's own serializer decides what is kept, so its result is not compared.
    if (declared and declared.has_serializer) or _equal(given, found):
        return None

    # `==` has found a difference, which may not be a real one. Look closer, according to the type. A branch that does
    # not return has confirmed the difference, and cannot name a smaller part.
    items = declared.items if declared else None
    if isinstance(given, datetime) and isinstance(found, datetime):
        if given.isoformat() == found.isoformat():
            return None
    elif type(given) is not type(found) and not (declared and _may_convert(given, found, declared)):
        return f"{path} would come back as {_type_name(found)}, not as {_type_name(given)}"
    elif isinstance(found, (set, frozenset)):
        if len(given) == len(found) and all(_has_same(found, item, items) for item in given):
            return None
    elif isinstance(found, COLLECTIONS):
        if len(given) == len(found):
            pairs = enumerate(zip(given, found, strict=True))
            return _first_difference((old, new, items, f"{path}[{index}]") for index, (old, new) in pairs)
    elif isinstance(given, dict):
        return _dict_difference(given, found, items, path)
    elif is_record(given):
        return _record_difference(given, found, declared, path)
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
    """Return `given == found`, or False if that comparison has no answer."""
    try:
        return bool(given == found)
    except ArithmeticError, ValueError, TypeError, RuntimeError:  # a signalling NaN, or arrays and tensors
        return False


def _may_convert(given: Any, found: Any, declared: Declared) -> bool:
    """Return True if no declared data is lost merely because `found` has another class than `given`."""
    if isinstance(given, COLLECTIONS) and isinstance(found, COLLECTIONS):
        return declared.is_collection
    if isinstance(given, dict) and isinstance(found, dict):
        return True
    return _generic_class(given) is _generic_class(found)


def _generic_class(value: object) -> type:
    """Return the class of a value, but `Page` for pydantic's subclass `Page[int]`."""
    return getattr(value, "__pydantic_generic_metadata__", {}).get("origin") or type(value)


def _first_difference(parts: Iterable[tuple[Any, Any, Declared | None, str]]) -> str | None:
    """Return the first difference among `parts`, each of which holds the arguments of `difference`."""
    for part in parts:
        if (problem := difference(*part)) is not None:
            return problem
    return None


def _has_same(items: Set[Any], wanted: Any, declared: Declared | None) -> bool:
    """Return True if a set has an item that preserves `wanted`, even if `==` denies that."""
    if isinstance(wanted, Hashable) and wanted in items:
        return True
    return any(difference(wanted, item, declared) is None for item in items)


def _dict_difference(given: dict[Any, Any], found: dict[Any, Any], items: Declared | None, path: str) -> str | None:
    if len(given) != len(found):
        return f"{path} would come back with {len(found)} items, not with {len(given)}"
    if given.keys() == found.keys():
        return _first_difference((item, found[key], items, f"{path}[{key!r:.40}]") for key, item in given.items())

    # Some keys are not equal, as NaN never is. Match the pairs by their position instead.
    for (key, item), (found_key, found_item) in zip(given.items(), found.items(), strict=True):
        place = f"{path}[{key!r:.40}]"
        parts = [(key, found_key, items, f"the key of {place}"), (item, found_item, items, place)]
        if (problem := _first_difference(parts)) is not None:
            return problem
    return None


def _record_difference(given: Any, found: Any, declared: Declared | None, path: str) -> str | None:
    """Compare two records by their declared fields, or without `declared` by all their attributes."""
    if declared is None:
        old, new = _compared_attributes(given), _compared_attributes(found)
        return _first_difference(
            (old.get(name, _ABSENT), new.get(name, _ABSENT), None, f"{path}.{name}") for name in old | new
        )
    return _first_difference(
        (getattr(given, name, _ABSENT), getattr(found, name, _ABSENT), field, f"{path}.{name}")
        for name, field in declared.fields(type(found)).items()
    )


def is_record(value: object) -> bool:
    """Return True for an object of a dataclass, of an attrs class, of a msgspec struct or of a pydantic model."""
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
