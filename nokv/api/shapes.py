"""Decides from a type's annotations which of its values JSON is certain to preserve. Pure.

The types are taken as msgspec and pydantic have understood them. Anything that is not named here has no shape, such as
a constraint, a validator or a union of two classes. Each write of such a type is read back and compared (records.py).
"""

import dataclasses
import enum
import inspect
from collections.abc import Mapping
from datetime import date, datetime
from types import MemberDescriptorType
from typing import Any
from uuid import UUID

from nokv._ext.typed.shapes import Shape

_HEAP_TYPE = 1 << 9  # the flag of a class that a `class` statement has made
_PYDANTIC_SCALARS = {kind.__name__.lower(): kind for kind in (str, int, float, bool, date, datetime, UUID)}
_PYDANTIC_NOTES = {"type", "metadata", "ref", "microseconds_precision"}
"""The entries of a core schema that change no value which fits its shape."""
_PYDANTIC_SETTINGS = {"title", "from_attributes", "validate_by_name", "validate_by_alias", "extra_fields_behavior"}
"""The same for the configuration of a model. A model that allows extra fields is handled separately."""


class _NoShape(Exception):
    """Some values of a type may not come back as they are."""


def msgspec_shape(info: Any) -> Shape | None:
    """Return the shape of a result of `msgspec.inspect.type_info`, or None if it has none."""
    try:
        return _msgspec_shape(info, enclosing=())
    except _NoShape:
        return None


def pydantic_shape(model: Any) -> Shape | None:
    """Return the shape of a pydantic model, or None if it has none."""
    methods = (getattr(model, name) for name in ("model_dump_json", "model_validate_json"))
    if not getattr(model, "__pydantic_complete__", False) or any(
        each.__module__ != "pydantic.main" for each in methods
    ):
        return None
    try:
        return _pydantic_shape(model.__pydantic_core_schema__)
    except _NoShape:
        return None


def _msgspec_shape(info: Any, enclosing: tuple[type, ...]) -> Shape:
    """`enclosing` has the records that contain this type. One that contains itself has no shape."""
    from msgspec import inspect as types

    # msgspec's types are equal only if their constraints are.
    scalars = [(types.StrType(), str), (types.IntType(), int), (types.FloatType(), float), (types.BoolType(), bool)]
    scalars += [(types.BytesType(), bytes), (types.DateType(), date), (types.DateTimeType(), datetime)]
    for scalar, kind in (*scalars, (types.UUIDType(), UUID)):
        if info == scalar:
            return Shape(kind)

    match info:
        case types.ListType(item_type=item, min_length=None, max_length=None):
            return Shape(list, items=_msgspec_shape(item, enclosing))
        case types.VarTupleType(item_type=item, min_length=None, max_length=None):
            return Shape(tuple, items=_msgspec_shape(item, enclosing))
        case types.DictType(key_type=key, value_type=item, min_length=None, max_length=None) if key == types.StrType():
            return Shape(dict, items=_msgspec_shape(item, enclosing))
        case types.UnionType(types=(types.NoneType(), other) | (other, types.NoneType())):
            shape = _msgspec_shape(other, enclosing)
            if not _may_spell_null(shape.kind):
                return _optional(shape)
        case types.EnumType(cls=cls) if _has_fixed_members(cls):
            return Shape(cls)
        case types.StructType() | types.DataclassType() if info.cls not in enclosing:
            names = [field.name for field in info.fields]
            _require_plain_fields(info.cls, names)
            if isinstance(info, types.DataclassType) and not _is_plain_dataclass(info.cls):
                raise _NoShape
            shapes = [_msgspec_shape(field.type, (*enclosing, info.cls)) for field in info.fields]
            return Shape(info.cls, fields=zip(names, shapes, strict=True))
    raise _NoShape


def _optional(shape: Shape) -> Shape:
    return Shape(shape.kind, items=shape.items, fields=shape.fields, is_optional=True, zone=shape.zone)


def _may_spell_null(kind: type) -> bool:
    """Return True if a value may be written as the text "null", which msgspec reads as None unless it expects a str."""
    return kind is bytes or (issubclass(kind, enum.Enum) and any(str(each.value).lower() == "null" for each in kind))


def _has_fixed_members(kind: Any) -> bool:
    """Return True for an enum whose objects are all named members with a text or a small integer as their value."""
    makes_members = issubclass(kind, enum.Flag) or kind._missing_.__module__ != "enum"
    return not makes_members and any(all(Shape(base).fits(each.value) for each in kind) for base in (str, int))


def _is_plain_dataclass(kind: type) -> bool:
    """Return False for a class of attrs, which may have validators, and for a subclass of a type such as `list`."""
    has_hooks = hasattr(kind, "__attrs_attrs__") or hasattr(kind, "__getattr__")
    is_python = all(base.__flags__ & _HEAP_TYPE for base in kind.__mro__[:-1])
    return dataclasses.is_dataclass(kind) and is_python and not has_hooks


def _require_plain_fields(kind: Any, names: list[str]) -> None:
    """Raise _NoShape if any code of the class runs when an object is decoded, or when a field is read."""
    if not isinstance(kind, type) or hasattr(kind, "__post_init__") or inspect.isfunction(kind.__getattribute__):
        raise _NoShape
    for name in names:
        attribute = inspect.getattr_static(kind, name, None)
        is_computed = hasattr(type(attribute), "__get__") and not isinstance(attribute, MemberDescriptorType)
        if is_computed or name.startswith("_"):
            raise _NoShape


def _pydantic_shape(schema: Mapping[str, Any]) -> Shape:
    """Return the shape of a core schema. Validators, serializers, aliases and constraints are further entries of it."""
    from pydantic_core import TzInfo

    entries = {name for name, entry in schema.items() if entry is not False and entry is not None} - _PYDANTIC_NOTES
    match schema["type"]:
        case name if name in _PYDANTIC_SCALARS and not entries:
            return Shape(_PYDANTIC_SCALARS[name], zone=TzInfo)
        case "list" if entries == {"items_schema"}:
            return Shape(list, items=_pydantic_shape(schema["items_schema"]))
        case "dict" if entries == {"keys_schema", "values_schema"} and schema["keys_schema"] == {"type": "str"}:
            return Shape(dict, items=_pydantic_shape(schema["values_schema"]))
        case "nullable" if entries == {"schema"}:
            return _optional(_pydantic_shape(schema["schema"]))
        case "default" if entries <= {"schema", "default", "default_factory", "default_factory_takes_data"}:
            return _pydantic_shape(schema["schema"])
        case "model-field" if entries <= {"schema", "frozen"}:
            return _pydantic_shape(schema["schema"])
        case "model" if entries <= {"cls", "schema", "config", "frozen"}:
            return _model_shape(schema)
    raise _NoShape


def _model_shape(schema: Mapping[str, Any]) -> Shape:
    config, body = schema.get("config", {}), schema["schema"]
    is_plain = config.keys() <= _PYDANTIC_SETTINGS and config.get("extra_fields_behavior") != "allow"
    entries = {name for name, entry in body.items() if entry} - _PYDANTIC_NOTES
    if not is_plain or body["type"] != "model-fields" or not entries <= {"fields", "model_name"}:
        raise _NoShape
    _require_plain_fields(schema["cls"], list(body["fields"]))
    return Shape(schema["cls"], fields=[(name, _pydantic_shape(field)) for name, field in body["fields"].items()])
