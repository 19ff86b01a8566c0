"""The state of a pydantic model or a msgspec struct that its JSON leaves out, and that `==` ignores.

Programs still depend on it: `model_dump(exclude_unset=True)` asks which fields were set, and the sum of a time and a
duration depends on the time's zone. A stored record therefore has a supplement, and a memoized argument an outline.
"""

from __future__ import annotations

from collections import deque
from datetime import datetime, time
from typing import Any
from zoneinfo import ZoneInfo

from nokv.api.equality import COLLECTIONS, attributes, is_record
from nokv.cache.classes import class_name

__all__ = ["outline", "supplement", "with_supplement"]

_PLAIN = frozenset({str, int, float, bool, type(None)})
_UNSET = "-"  # No field has this name.


def supplement(value: Any) -> Any:
    """Return the unset fields and the time zones in `value`, or None if it has neither.

    See docs/internals/formats/cache.md.
    """
    if type(value) in _PLAIN:
        return None
    if isinstance(value, datetime):
        zone = value.tzinfo
        return [zone.key, value.fold] if isinstance(zone, ZoneInfo) and zone.key else None
    found = {name: inner for name, part in _parts(value).items() if (inner := supplement(part))}
    if unset := _unset_fields(value):
        found[_UNSET] = unset
    return found or None


def with_supplement(value: Any, stored: Any) -> Any:
    """Return a freshly decoded `value` with the state that `supplement` has saved. It may be changed in place.

    Parts that the value no longer has, because its class has changed, are ignored."""
    if isinstance(stored, list):
        zone, fold = stored
        return _in_zone(value, ZoneInfo(zone), fold) if isinstance(value, datetime) else value
    if hasattr(value, "model_fields_set"):
        value.model_fields_set.difference_update(stored.get(_UNSET, ()))
        if stored.keys() == {_UNSET}:
            return value
    parts = _parts(value)
    restored = {name: with_supplement(part, stored[name]) for name, part in parts.items() if name in stored}
    replaced = {name: part for name, part in restored.items() if part is not parts[name]}
    if not replaced:
        return value
    if is_record(value):
        _set_fields(value, replaced)
        return value
    return _with_items(value, list((parts | replaced).values()))


def outline(value: Any) -> Any:
    """Return plain values that differ for two arguments that have the same JSON but that a function can tell apart."""
    if type(value) in _PLAIN:
        return value  # The JSON may lack it, if the class excludes the field and has its own `==`.
    if isinstance(value, (datetime, time)):
        return repr(value)
    parts = _parts(value)
    found: list[Any] = [class_name(type(value)), [outline(part) for part in parts.values()]]
    if isinstance(value, dict):
        found.append([outline(key) for key in value])
    elif is_record(value):
        others = {name: item for name, item in getattr(value, "__dict__", {}).items() if name not in parts}
        found += [_unset_fields(value), others, getattr(value, "__pydantic_private__", None)]
    return found


def _parts(value: Any) -> dict[str, Any]:
    """Return the fields of a record by name, or the items of a collection by position."""
    if isinstance(value, dict):
        value = list(value.values())
    elif isinstance(value, (set, frozenset)):
        value = sorted(value, key=repr)  # The order of a set differs between processes.
    if isinstance(value, COLLECTIONS):
        return {str(position): item for position, item in enumerate(value)}
    for listing in ("model_fields", "__struct_fields__", "__dataclass_fields__"):
        if (names := getattr(type(value), listing, None)) is not None:
            state = vars(value) if listing == "model_fields" else attributes(value)
            return {name: state[name] for name in names if name in state}
    return {}


def _unset_fields(value: Any) -> list[str]:
    given = getattr(value, "model_fields_set", None)
    return [] if given is None else [name for name in type(value).model_fields if name not in given]


def _in_zone(time_read: datetime, zone: ZoneInfo, fold: int) -> datetime:
    """Return the same instant in `zone`. `astimezone` alone would change a clock time that the zone skips."""
    named = time_read.replace(tzinfo=zone, fold=fold)
    return named if named.utcoffset() == time_read.utcoffset() else time_read.astimezone(zone)


def _set_fields(record: Any, fields: dict[str, Any]) -> None:
    """Set fields without validation, also in a frozen record."""
    for name, item in fields.items():
        if hasattr(record, "__struct_fields__"):
            from msgspec.structs import force_setattr

            force_setattr(record, name, item)
        else:
            object.__setattr__(record, name, item)


def _with_items(collection: Any, items: list[Any]) -> Any:
    if isinstance(collection, dict):
        collection.update(zip(list(collection), items, strict=True))
        return collection
    if isinstance(collection, tuple):
        return tuple.__new__(type(collection), items)
    if isinstance(collection, deque):
        return deque(items, collection.maxlen)
    return type(collection)(items)
