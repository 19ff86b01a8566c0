"""Reads from annotations which data a record declares, and so which data a typed view must preserve. Pure."""

import dataclasses
import functools
import typing
from collections.abc import Collection, Iterable, Iterator
from typing import Any

from nokv.api.aliases import without_alias

_WRAPPERS = (typing.Annotated, typing.Union, typing.Final, typing.Required, typing.NotRequired, typing.ReadOnly)
_SERIALIZERS = ("PlainSerializer", "WrapSerializer", "GetPydanticSchema")


class Declared:
    """The annotations that may apply to one part of a value. The members of a union are not told apart.

    `encoded` has the types for which an enclosing pydantic model has `json_encoders`."""

    def __init__(self, annotations: Iterable[Any], encoded: tuple[Any, ...] = ()) -> None:
        self._hints = [hint for annotation in annotations for hint in _unwrapped(annotation)]
        self._encoded = encoded
        self._fields: dict[type, dict[str, Declared]] = {}  # the results of `fields`

    @functools.cached_property
    def has_serializer(self) -> bool:
        """True if the program's own function writes this part, and so decides what is kept of it."""
        return any(hint in self._encoded or is_serializer(hint) for hint in self._hints)

    @functools.cached_property
    def is_collection(self) -> bool:
        """True if the annotation chooses the class of a collection, as `Sequence[str]` does and `Any` does not."""
        kinds = [typing.get_origin(hint) or hint for hint in self._hints]
        return any(isinstance(kind, type) and issubclass(kind, Collection) for kind in kinds)

    @functools.cached_property
    def items(self) -> Declared:
        """The annotations of a collection's keys and items."""
        annotations = self._arguments()
        for hint in self._hints:
            if isinstance(hint, type) and issubclass(hint, (tuple, dict)):  # a NamedTuple or a TypedDict
                annotations += _annotations(hint).values()
        return Declared(annotations, self._encoded)

    def fields(self, kind: type) -> dict[str, Declared]:
        """Return the fields that must be preserved if this part is a record of the class `kind`."""
        if kind not in self._fields:
            encoded = (*self._encoded, *(getattr(kind, "model_config", {}).get("json_encoders") or ()))
            # A field whose type is a TypeVar takes the arguments of the generic class, such as the int of Box[int].
            self._fields[kind] = {
                name: Declared(self._arguments() if isinstance(hints[0], typing.TypeVar) else hints, encoded)
                for name, hints in _field_hints(kind).items()
                if not has_serializer_method(kind, name)
            }
        return self._fields[kind]

    def _arguments(self) -> list[Any]:
        """Return the type arguments of all annotations, such as the str and the int of `dict[str, int]`."""
        return [argument for hint in self._hints for argument in typing.get_args(hint)]


def _unwrapped(annotation: Any) -> Iterator[Any]:
    """Yield the members of a union, the type and the metadata of `Annotated`, and the type behind an alias."""
    annotation = without_alias(annotation)
    if typing.get_origin(annotation) in _WRAPPERS:
        for argument in typing.get_args(annotation):
            yield from _unwrapped(argument)
    elif isinstance(annotation, typing.NewType):
        yield from _unwrapped(annotation.__supertype__)
    else:
        yield annotation


def _annotations(kind: type) -> dict[str, Any]:
    try:
        return typing.get_type_hints(kind, include_extras=True)
    except NameError:  # pydantic also finds the local names of the function that has defined the class
        return {}


def _field_hints(kind: Any) -> dict[str, list[Any]]:
    """Return the type and the metadata of each field, except those that the class excludes or does not compare."""
    if hasattr(kind, "model_fields"):  # pydantic
        fields = kind.model_fields.items()
        hints = {name: [field.annotation, *field.metadata] for name, field in fields if not field.exclude}
        return hints | {"model_extra": [Any]}  # the attribute that holds a model's undeclared fields
    if dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind) if field.compare]
    elif hasattr(kind, "__attrs_attrs__"):  # attrs
        names = [field.name for field in kind.__attrs_attrs__ if field.eq]
    else:  # msgspec
        names = kind.__struct_fields__
    annotations = _annotations(kind)
    return {name: [annotations.get(name, Any)] for name in names}


def is_serializer(hint: Any) -> bool:
    """Return True for the program's own serializers and pydantic types, but not for a built-in one like SecretStr."""
    if type(hint).__name__ in _SERIALIZERS:
        return True
    schema = getattr(hint, "__get_pydantic_core_schema__", None)
    return schema is not None and not schema.__module__.startswith("pydantic.")


def has_serializer_method(kind: type, field: str) -> bool:
    """Return True if a pydantic model serializes this field, or itself as a whole, with a method of its own."""
    decorators = getattr(kind, "__pydantic_decorators__", None)
    if decorators is None:
        return False
    names = {name for method in decorators.field_serializers.values() for name in method.info.fields}
    return bool(decorators.model_serializers) or field in names or "*" in names
