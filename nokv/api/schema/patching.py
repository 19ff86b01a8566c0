"""Changes some fields of a record, for `patch`. Pure."""

import copy
import dataclasses
import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any

from nokv.api.refusals import abridged
from nokv.api.schema.classes import type_of
from nokv.api.schema.model import Type
from nokv.errors import UsageError

_INSTEAD_OF_OPTION = {
    "sync": "patch it within a transaction that has sync=True",
    "ttl": "touch changes the time to live",
    "ttl_ms": "touch changes the time to live",
}
"""The hints for options that other writes have."""


class Patcher:
    """Checks the arguments of `patch` for records of one type."""

    def __init__(self, kind: Type) -> None:
        self._kind = kind
        self._own_names = frozenset(field.name for field in kind.fields)

    def function_for(self, fields: Mapping[str, Any]) -> Callable[[Any, Mapping[str, Any]], Any]:
        """Return the function that applies these fields to a record. Raise UsageError if one does not exist."""
        if not self._own_names.issuperset(fields):
            check_fields(self._kind, fields)
        return patched


def check_fields(kind: Type, fields: Mapping[str, Any]) -> None:
    """Raise UsageError unless each name is a field of the type, or a path through its records."""
    for name in fields:
        found = kind
        for step in name.split("."):
            if found.name in ("any", "dict"):  # Only the value can tell.
                break
            if (field := found.field_named(step)) is None:
                names = ", ".join(each.name for each in found.fields)
                hint = f"the fields are {names}" if names else "patch changes records"
                if name in _INSTEAD_OF_OPTION:
                    hint += f"; {_INSTEAD_OF_OPTION[name]}"
                raise UsageError(f"there is no field {name!r}", hint=hint)
            found = field[1].type


def patched(record: Any, fields: Mapping[str, Any]) -> Any:
    """Return a copy of a record with these fields, each of which may be a path."""
    changes: dict[str, Any] = {}
    for name, value in fields.items():
        first, _, rest = name.partition(".")
        if rest:
            inner = changes[first] if first in changes else _field_of(record, first)
            if inner is None:
                raise UsageError(
                    f"the field {first!r} is None, so {name!r} cannot be set", hint=f"set {first!r} as a whole"
                )
            value = patched(inner, {rest: value})
        changes[first] = value
    if isinstance(record, dict):
        return record | changes
    try:
        return _replacer(record.__class__)(record, **changes)
    except (AttributeError, TypeError, ValueError) as error:
        raise UsageError(f"{abridged(record)} cannot be given the fields {', '.join(changes)}: {error}") from error


@functools.lru_cache(maxsize=256)
def _replacer(kind: Any) -> Callable[..., Any]:
    """Return a function like `copy.replace` for the records of a class."""
    if hasattr(kind, "model_validate"):
        described = type_of(kind).fields
        serialized = {field.name for field in described if any(each.name == "any" for each in field.type.nested())}
        return functools.partial(_validated_copy, serialized)
    if dataclasses.is_dataclass(kind):
        if getattr(kind, "__replace__", dataclasses.replace).__module__ != dataclasses.__name__:  # the class's own
            return copy.replace
        fields = dataclasses.fields(kind)
        names = [field.name for field in fields]
        if all(field.init for field in fields) and _takes(kind, names):
            return functools.partial(_constructed_copy, names)
        return _assigned_copy
    if any(not field.init or field.alias != field.name for field in getattr(kind, "__attrs_attrs__", ())):
        return _assigned_copy
    return copy.replace


def _takes(kind: Any, names: list[str]) -> bool:
    """Return True if the constructor can be called with these keywords. A dataclass may define its own."""
    try:
        inspect.signature(kind.__init__).bind(None, **dict.fromkeys(names))
    except TypeError:
        return False
    return True


def _validated_copy(serialized: set[str], model: Any, /, **changes: Any) -> Any:
    """A copy of a pydantic model would skip its validators. They take the fields with a serializer as that has written
    them, and would otherwise convert them a second time."""
    written = model.model_dump(include=serialized, by_alias=False, round_trip=True) if serialized else {}
    fields = dict(iter(model)) | written | changes
    kind: Any = type(model)
    try:
        return kind.model_validate(fields, by_alias=False, by_name=True)
    except ValueError as error:
        errors = error.errors() if hasattr(error, "errors") else []
        places = {each["loc"][:1] for each in errors if each["type"].endswith(("_type", "is_instance_of"))}
        refused = [name for name in fields if (name,) in places and name not in changes and name in kind.model_fields]
        if not refused:
            raise
    # A strict model may refuse what it holds itself, such as the value that `use_enum_values` makes of a member.
    # Only those fields are converted, because lax rules could also change the others.
    for name in refused:
        fields[name] = _adapter(kind, name).validate_python(fields[name], strict=False)
    return kind.model_validate(fields, by_alias=False, by_name=True)


@functools.lru_cache(maxsize=256)
def _adapter(kind: Any, name: str) -> Any:
    """Return a validator for the type of a model's field, without the model's configuration."""
    import pydantic

    return pydantic.TypeAdapter(kind.model_fields[name].annotation)


def _constructed_copy(names: list[str], record: Any, /, **changes: Any) -> Any:
    """Do what `copy.replace` does for a dataclass, which would examine its fields again at each call."""
    for name in names:
        if name not in changes:
            changes[name] = getattr(record, name)
    return type(record)(**changes)


def _assigned_copy(record: Any, /, **changes: Any) -> Any:
    """Make the record as a read does, because its constructor does not take every field."""
    record = copy.copy(record)
    for name, value in changes.items():
        object.__setattr__(record, name, value)
    if post_init := getattr(record, "__post_init__", None) or getattr(record, "__attrs_post_init__", None):
        post_init()
    return record


def _field_of(record: Any, name: str) -> Any:
    return record.get(name) if isinstance(record, dict) else getattr(record, name, None)
