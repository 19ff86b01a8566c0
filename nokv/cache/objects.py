"""Takes objects of the standard types apart into plain values, and puts them together again, without pickle.

A stored name never makes this module import anything but the standard modules below, and no constructor of the
program's classes is called. An enum, a named tuple or a dataclass is restored only if the program has loaded its class.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable
from importlib import import_module
from typing import Any, cast

from nokv.errors import UsageError

__all__ = ["UnknownClass", "class_name", "describe", "restore"]

Parts = list[Any]


class UnknownClass(UsageError):
    """A stored object belongs to a class that this process has not loaded, or whose fields have changed."""


def _text(value: Any) -> Parts:
    return [str(value)]


def _clock(value: Any) -> Parts:
    return [value.replace(tzinfo=None).isoformat(), value.fold, value.tzinfo]


def _from_clock(kind: Any, text: str, fold: int, zone: Any) -> Any:
    return kind.fromisoformat(text).replace(fold=fold, tzinfo=zone)


def _call(kind: Any, *parts: Any) -> Any:
    return kind(*parts)


# For each type: its module, the function that returns its parts, and the function that makes it from them.
_STANDARD: dict[str, tuple[str, Callable[[Any], Parts], Callable[..., Any]]] = {
    "date": ("datetime", _text, lambda kind, text: kind.fromisoformat(text)),
    "datetime": ("datetime", _clock, _from_clock),
    "time": ("datetime", _clock, _from_clock),
    "timedelta": ("datetime", lambda span: [span.days, span.seconds, span.microseconds], _call),
    "timezone": ("datetime", lambda zone: list(zone.__getinitargs__()), _call),
    "ZoneInfo": ("zoneinfo", lambda zone: [zone.key], _call),
    "Decimal": ("decimal", _text, _call),
    "Fraction": ("fractions", lambda number: [number.numerator, number.denominator], _call),
    "complex": ("builtins", lambda number: [number.real, number.imag], _call),
    "bytearray": ("builtins", lambda data: [bytes(data)], lambda kind, data: kind(memoryview(data))),
    "UUID": ("uuid", _text, _call),
    "PosixPath": ("pathlib", _text, _call),
    "PurePosixPath": ("pathlib", _text, _call),
    "PureWindowsPath": ("pathlib", _text, _call),
    "OrderedDict": ("collections", lambda pairs: [list(pairs.items())], _call),
    "Counter": ("collections", lambda counts: [dict(counts)], _call),
    "deque": ("collections", lambda items: [list(items), items.maxlen], _call),
}

# The classes that this process has stored. Those that a function has defined cannot be found through their module.
_described: weakref.WeakValueDictionary[str, type] = weakref.WeakValueDictionary()


def describe(value: Any, *, as_key: bool = False) -> tuple[str, Parts] | None:
    """Return the name and the parts from which `restore` makes `value`, or None if its type is not supported.

    In a key, only the fields of a dataclass count. A value also keeps its other attributes."""
    kind = type(value)
    standard = _STANDARD.get(kind.__name__)
    if standard is not None and kind.__module__.partition(".")[0] == standard[0]:
        return None if kind.__name__ == "ZoneInfo" and value.key is None else (kind.__name__, standard[1](value))
    if (family := _family(kind)) is None:
        return None
    _described[name := class_name(kind)] = kind
    if family == "enum":
        return family, [name, value.name] if value.name in kind.__members__ else [name, None, value.value]
    if family == "namedtuple":
        return family, [name, list(value._fields), list(value)]
    fields = _fields(kind)
    others = {} if as_key else {key: item for key, item in getattr(value, "__dict__", {}).items() if key not in fields}
    return family, [name, fields, [getattr(value, field) for field in fields], *[others] * bool(others)]


def restore(name: str, parts: Parts) -> Any:
    """Return the object that `describe` took apart. Raises UnknownClass, and errors of many types for wrong parts."""
    if (standard := _STANDARD.get(name)) is not None:
        return standard[2](getattr(import_module(standard[0]), name), *parts)
    title, *parts = parts
    kind: Any = _find_class(title)
    if not isinstance(kind, type) or _family(kind) != name:
        raise UnknownClass(f"the cache has an object of the class {title}, which is not loaded", hint="import it first")
    return _instance(name, kind, parts)


def _instance(family: str, kind: Any, parts: Parts) -> Any:
    if family == "enum":
        if parts[0] is None:
            return kind(parts[1])
        if parts[0] in kind.__members__:
            return kind[parts[0]]
    elif family == "namedtuple":
        if parts[0] == list(kind._fields) and len(parts[0]) == len(parts[1]):
            return tuple.__new__(kind, parts[1])
    elif parts[0] == _fields(kind):
        value = object.__new__(kind)
        for field, item in zip(parts[0], parts[1], strict=True):
            object.__setattr__(value, field, item)
        for others in parts[2:]:
            vars(value).update(others)
        return value
    raise UnknownClass(f"{class_name(kind)} has changed since an object of it was cached", hint="store it again")


def class_name(kind: type) -> str:
    """Return the full name of a class, which is the same in a script and in the processes that it spawns."""
    return f"{'__main__' if kind.__module__ == '__mp_main__' else kind.__module__}:{kind.__qualname__}"


def _family(kind: type) -> str | None:
    enum = sys.modules.get("enum")
    if enum is not None and issubclass(kind, enum.Enum):
        return "enum"
    if issubclass(kind, tuple) and hasattr(kind, "_fields"):
        return "namedtuple"
    # An undecorated subclass, or a subclass of a built-in type, has state that its fields do not describe.
    if "__dataclass_fields__" in vars(kind) and cast(object, kind.__new__) is object.__new__:
        return "dataclass"
    return None


def _fields(kind: type) -> list[str]:
    import dataclasses

    return [field.name for field in dataclasses.fields(kind)]


def _find_class(title: str) -> object:
    if (known := _described.get(title)) is not None:
        return known
    module, _, path = title.partition(":")
    found: object = sys.modules.get(module)
    for name in path.split("."):
        found = getattr(found, "__dict__", {}).get(name)  # `getattr` could run a module's lazy import
    return found
