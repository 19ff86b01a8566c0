"""Takes objects of the standard types apart into plain values, and puts them together again, without pickle.

A stored name never makes this module import anything but numpy and the standard modules below. An object of the
program's own classes is restored only if the program has loaded its class (classes.py). No constructor of a named tuple
or a dataclass is called. A msgspec struct or a pydantic model is decoded by its library, which validates it.

An object becomes the name of its *family* and a list of *parts*. The family is a standard type such as "Decimal", or
"enum", "namedtuple", "dataclass", "struct" or "model". For these five, the first part is the name of the class.
A long list of objects of one dataclass has the family "dataclasses", with a *column* of values for each field.
"""

import contextlib
import enum
import functools
import sys
from collections.abc import Callable
from importlib import import_module
from itertools import chain, repeat
from operator import attrgetter
from types import MemberDescriptorType
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from nokv.cache.classes import class_name, find_class, stored_name
from nokv.errors import UsageError

if TYPE_CHECKING:
    from nokv.api.records import Functions

Parts = list[Any]
COLUMNS = "dataclasses"


class UnknownClass(UsageError):
    """A stored object belongs to a class that this process has not loaded, or whose fields have changed."""


class Use(enum.Enum):
    """The purpose for which an object is taken apart."""

    VALUE = enum.auto()
    """It must come back equal."""
    KEY = enum.auto()
    """It must come back equal, and equal objects must have the same parts."""


def _text(value: Any) -> Parts:
    return [str(value)]


def _clock(value: Any) -> Parts:
    """Return the parts of a time or a datetime."""
    return [value.replace(tzinfo=None).isoformat(), value.fold, value.tzinfo]


def _from_clock(kind: Any, text: str, fold: int, zone: Any) -> Any:
    return kind.fromisoformat(text).replace(fold=fold, tzinfo=zone)


def _call(kind: Any, *parts: Any) -> Any:
    return kind(*parts)


class _Standard(NamedTuple):
    """How a type of the standard library is stored."""

    module: str
    parts: Callable[[Any], Parts]
    make: Callable[..., Any] = _call  # it gets the type and the parts


_STANDARD = {
    "date": _Standard("datetime", _text, lambda kind, text: kind.fromisoformat(text)),
    "datetime": _Standard("datetime", _clock, _from_clock),
    "time": _Standard("datetime", _clock, _from_clock),
    "timedelta": _Standard("datetime", lambda span: [span.days, span.seconds, span.microseconds]),
    "timezone": _Standard("datetime", lambda zone: list(zone.__getinitargs__())),
    "ZoneInfo": _Standard("zoneinfo", lambda zone: [zone.key]),
    "Decimal": _Standard("decimal", _text),
    "Fraction": _Standard("fractions", lambda number: [number.numerator, number.denominator]),
    "complex": _Standard("builtins", lambda number: [number.real, number.imag]),
    "bytearray": _Standard("builtins", lambda data: [bytes(data)], lambda kind, data: kind(memoryview(data))),
    "frozendict": _Standard("builtins", lambda pairs: [dict(pairs)]),  # since Python 3.15
    "UUID": _Standard("uuid", _text),
    "PosixPath": _Standard("pathlib", _text),
    "PurePosixPath": _Standard("pathlib", _text),
    "PureWindowsPath": _Standard("pathlib", _text),
    "OrderedDict": _Standard("collections", lambda pairs: [list(pairs.items())]),
    "Counter": _Standard("collections", lambda counts: [dict(counts)]),
    "deque": _Standard("collections", lambda items: [list(items), items.maxlen]),
}

_RECORDS = ("struct", "model")  # msgspec's and pydantic's, which are stored as a typed view stores them


def describe(value: Any, use: Use = Use.VALUE, *, records: bool = True) -> tuple[str, Parts] | None:
    """Return the name and the parts from which `restore` makes `value`, or None if it cannot be taken apart.

    Without `records`, structs and models are left to the serializer."""
    if (parts := standard_parts(value)) is not None:
        return type(value).__name__, parts
    family = _family(type(value))
    if family is None or family in _STANDARD or (family in _RECORDS and not records):
        return None
    return family, _parts(value, family, use)


def standard_parts(value: Any) -> Parts | None:
    """Return the parts of an object of a standard type such as `Decimal`, or None for any other."""
    kind = type(value)
    standard = _STANDARD.get(kind.__name__)
    if standard is None or kind.__module__.partition(".")[0] != standard.module:
        return None
    if kind.__name__ == "ZoneInfo" and value.key is None:  # A zone from a file has no name.
        return None
    return standard.parts(value)


def column_parts(values: list[Any]) -> Parts | None:
    """Return the parts of the family COLUMNS for objects of one class.

    Return None unless that is a dataclass, and each object has its fields and no other attribute."""
    kind: type = type(values[0])
    if _family(kind) != "dataclass" or not (fields := _fields(kind)) or _other_attributes(kind, values):
        return None
    try:
        columns = [list(map(attrgetter(field), values)) for field in fields]
    except AttributeError:  # `describe` reports it
        return None
    return [stored_name(kind), fields, *columns]


def _other_attributes(kind: type, values: list[Any]) -> set[str]:
    """Return the names of the slots of a dataclass, and of the attributes of its objects, that are no fields."""
    others = set(chain.from_iterable(map(vars, values))) if kind.__dictoffset__ else set()
    return others.union(_slots(kind)).difference(_fields(kind))


def _from_columns(kind: type, fields: list[str], *columns: list[Any]) -> list[Any]:
    if fields != _fields(kind):
        raise _changed(kind)
    values: list[Any] = list(map(object.__new__, repeat(kind, len(columns[0]))))
    for field, column in zip(fields, columns, strict=True):
        if len(column) != len(values):
            raise ValueError("its columns differ in length")
        list(map(object.__setattr__, values, repeat(field), column))
    return values


def numpy_parts(value: Any) -> Parts | None:
    """Return the parts of the family "numpy" for a scalar of numpy, or None for a record and for any other object."""
    numpy = sys.modules.get("numpy")
    if numpy is None or not isinstance(value, numpy.generic) or value.dtype.kind == "V":
        return None
    if value.dtype.kind in "SU":
        return [value.dtype.kind, str(value) if value.dtype.kind == "U" else bytes(value)]
    # The letter tells `longlong` from `int64`, but lacks the unit of a time.
    return [value.dtype.str if value.dtype.kind in "mM" else value.dtype.char, value.tobytes()]


def _numpy_scalar(dtype: str, data: bytes | str) -> Any:
    try:
        numpy = import_module("numpy")
    except ImportError:
        raise UnknownClass("the cache has a scalar of numpy, which is not installed", hint="install numpy") from None
    if dtype in ("S", "U"):
        return numpy.dtype(dtype).type(data)
    return numpy.frombuffer(data, dtype)[0]


def _parts(value: Any, family: str, use: Use) -> Parts:
    """Return the parts of an object of one of the program's classes."""
    kind = type(value)
    name = stored_name(kind)
    if family == "enum":  # A combination of flags has no name of its own.
        return [name, value.name] if value.name in kind.__members__ else [name, None, value.value]
    if family == "namedtuple":
        return [name, list(value._fields), list(value)]
    if family == "dataclass":
        return [name, *_dataclass_parts(value, use)]
    return [name, *_record_parts(value, use)]


def _record_parts(value: Any, use: Use) -> Parts:
    """Return the JSON of a struct or a model, and the state beyond it that matters for `use`."""
    from nokv.api.records import plain_json
    from nokv.cache.record_state import key_json, supplement

    kind = type(value)
    try:
        encode, decode = _record_codec(kind)
        if (json := plain_json(value)) is not None:  # It has no sets, and no state beyond its JSON.
            return [json.decode()]
        json = encode(value)
    except (TypeError, ValueError, OverflowError) as error:
        raise UsageError(f"this {kind.__name__} cannot be cached: {error}", hint='use serializer="pickle"') from error
    if use is Use.KEY:
        return [key_json(value, json, decode).decode()]
    if state := supplement(value):
        return [json.decode(), state]
    return [json.decode()]


def _dataclass_parts(value: Any, use: Use) -> Parts:
    """Return the names of the fields, their values, and a dict with the other attributes if there are any.

    A key leaves those out if it is equal to an object without them, so that equal keys name one entry."""
    kind: type = type(value)
    fields = _fields(kind)
    try:
        parts = [fields, [getattr(value, field) for field in fields]]
    except AttributeError as error:
        raise UsageError(f"this {kind.__name__} cannot be cached: {error}", hint="set all its fields") from error
    if not _other_attributes(kind, [value]):
        return parts
    from nokv.api.equality import attributes

    others = {name: item for name, item in sorted(attributes(value).items()) if name not in fields}
    if use is Use.KEY and others:
        with contextlib.suppress(AttributeError):  # the class compares one of the other attributes
            if _instance("dataclass", kind, parts) == value:
                return parts
    return [*parts, others] if others else parts


def restore(name: str, parts: Parts) -> Any:
    """Return the object that `describe` took apart. Raises UnknownClass, and errors of many types for wrong parts."""
    if (standard := _STANDARD.get(name)) is not None:
        return standard.make(getattr(import_module(standard.module), name), *parts)
    if name == "numpy":
        return _numpy_scalar(*parts)
    title, *other_parts = parts
    kind: Any = find_class(title)
    if not isinstance(kind, type) or _family(kind) != ("dataclass" if name == COLUMNS else name):
        raise UnknownClass(f"the cache has an object of the class {title}, which is not loaded", hint="import it first")
    return _from_columns(kind, *other_parts) if name == COLUMNS else _instance(name, kind, other_parts)


def _instance(family: str, kind: Any, parts: Parts) -> Any:
    """Make an object of a program's class from the result of `_parts`, without the name of the class.

    Each branch returns only if the parts still fit the class. Otherwise this raises UnknownClass."""
    if family == "enum":
        member_name = parts[0]
        if member_name is None:  # a combination of flags
            _, member_value = parts
            return kind(member_value)
        if member_name in kind.__members__:
            return kind[member_name]
    elif family == "namedtuple":
        fields, items, *_ = parts
        if fields == list(kind._fields) and len(fields) == len(items):
            return tuple.__new__(kind, items)
    elif family in _RECORDS:
        from nokv.cache.record_state import with_supplement

        json, *supplements = parts
        with contextlib.suppress(ValueError):  # the class no longer accepts this JSON
            _, decode = _record_codec(kind)
            record = decode(json.encode())
            return with_supplement(record, supplements[0]) if supplements else record
    elif parts[0] == _fields(kind):  # a dataclass
        fields, items, *other_attributes = parts
        value = object.__new__(kind)
        for field, item in zip(fields, items, strict=True):
            object.__setattr__(value, field, item)
        for others in other_attributes:
            for name, item in others.items():
                if isinstance(getattr(kind, name, None), MemberDescriptorType):  # a slot
                    object.__setattr__(value, name, item)
                else:
                    vars(value)[name] = item
        return value
    raise _changed(kind)


def _changed(kind: type) -> UnknownClass:
    return UnknownClass(f"{class_name(kind)} has changed since an object of it was cached", hint="store it again")


def _family(kind: type) -> str | None:
    """Return the word under which objects of this class are stored, or None if they need a serializer."""
    standard = _STANDARD.get(kind.__name__)
    if standard is not None and kind.__module__.partition(".")[0] == standard.module:
        return kind.__name__
    if issubclass(kind, enum.Enum):
        return "enum"
    if issubclass(kind, tuple) and hasattr(kind, "_fields"):
        return "namedtuple"
    if hasattr(kind, "__struct_fields__"):
        return "struct"
    if hasattr(kind, "model_validate_json"):
        return "model"
    # An undecorated subclass, or a subclass of a built-in type, has state that its fields do not describe.
    if "__dataclass_fields__" in vars(kind) and cast(object, kind.__new__) is object.__new__:
        return "dataclass"
    return None


@functools.lru_cache(maxsize=256)
def _fields(kind: Any) -> list[str]:
    """Return the names of a dataclass's fields. The caller must not change the list."""
    import dataclasses

    return [field.name for field in dataclasses.fields(kind)]


@functools.lru_cache(maxsize=256)
def _slots(kind: Any) -> frozenset[str]:
    members = chain.from_iterable(vars(base).items() for base in kind.__mro__)
    names = frozenset(name for name, member in members if isinstance(member, MemberDescriptorType))
    return names - {"__dict__", "__weakref__"}


def _record_codec(kind: type) -> Functions:
    from nokv.api.records import record_codec

    return cast("Functions", record_codec(kind, exact=True))
