"""Derives the `Type` of stored JSON from a program's annotations. Pure.

Whatever has no exact description here is "any", which takes all JSON: a union, a record that contains itself, or a
field with its own serializer. So a class can always write to the family that it has declared. The records within such a
part are noted as its variants, so that a write can keep their unknown fields too.
"""

import collections.abc
import dataclasses
import enum
import functools
import json
import typing
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from nokv._ext.typed.kinds import Kind, Variants
from nokv.api.aliases import without_alias
from nokv.api.declared import has_serializer_method, is_serializer
from nokv.api.schema.model import DEPTH_MAX, Field, Traits, Type
from nokv.api.schema.spellings import compile_type
from nokv.api.schema.stated import (
    NO_DEFAULT,
    Stated,
    annotation_of,
    config_of,
    extra_fields,
    runs_code,
    stated_fields,
    tuple_hints,
)
from nokv.errors import UsageError

ANY = Type("any")
FIELDS_MAX = 1024
_SCALARS = {
    ("builtins", "str"): "str",
    ("builtins", "int"): "int",
    ("builtins", "float"): "float",
    ("builtins", "bool"): "bool",
    ("builtins", "bytes"): "bytes",
    ("datetime", "date"): "date",
    ("datetime", "datetime"): "datetime",
    ("datetime", "time"): "time",
    ("datetime", "timedelta"): "duration",
    ("uuid", "UUID"): "uuid",
    ("decimal", "Decimal"): "decimal",
    ("freezegun.api", "FakeDate"): "date",  # These replace the real classes while a test has frozen the clock.
    ("freezegun.api", "FakeDatetime"): "datetime",
    ("pydantic.networks", "EmailStr"): "str",
    ("pydantic.types", "AwareDatetime"): "datetime",
    ("pydantic.types", "NaiveDatetime"): "datetime",
}
_LISTS = (list, set, frozenset, collections.abc.Sequence, collections.abc.MutableSequence, collections.abc.Set)
_DICTS = (dict, collections.abc.Mapping, collections.abc.MutableMapping)
_WRAPPERS = (typing.Annotated, typing.Final, typing.Required, typing.NotRequired, typing.ReadOnly)
_EMPTY = {list: "[]", set: "[]", frozenset: "[]", tuple: "[]", dict: "{}"}
_OWN_FORMATS = {"json_encoders", "ser_json_temporal", "ser_json_bytes", "val_json_bytes", "val_temporal_unit"}
"""The settings of a pydantic model that change how its fields are written."""


class _Position(NamedTuple):
    """Where an annotation is. `enclosing` has the classes that contain it."""

    enclosing: tuple[Any, ...] = ()
    depth: int = 0
    is_variant: bool = False

    def below(self) -> _Position:
        return _Position(self.enclosing, self.depth + 1, self.is_variant)


def known_fields(annotation: Any) -> Kind | None:
    """Return the compiled type of a class's JSON, or None if it has no record whose fields could be lost.

    All views of the class get the same object, which notes whether one of them has met a field that the class lacks."""
    try:
        hash(annotation)
    except TypeError:  # `Annotated` may hold any object.
        return _compiled_fields(annotation)
    return _known_fields(annotation)


@functools.lru_cache(maxsize=1024)
def _known_fields(annotation: Any) -> Kind | None:
    return _compiled_fields(annotation)


def _compiled_fields(annotation: Any) -> Kind | None:
    found = type_of(annotation)
    return compile_type(found) if found.has_records else None


def type_of(annotation: Any) -> Type:
    """Return the type of the JSON that is written for this annotation."""
    is_pydantic = hasattr(without_alias(annotation), "model_validate_json")
    return _Walk(is_pydantic).whole_type(annotation)


def bare(annotation: Any) -> Any:
    """Return an annotation without the aliases, NewTypes and notes around it."""
    while True:
        annotation = without_alias(annotation)
        if typing.get_origin(annotation) in _WRAPPERS:
            annotation = typing.get_args(annotation)[0]
        elif isinstance(annotation, typing.NewType):
            annotation = annotation.__supertype__
        else:
            return annotation


def annotation_at(record: Any, path: str) -> Any:
    """Return the annotation of a field of a record's class. Raise UsageError if it has no such field."""
    found = record
    for name in path.split("."):
        stated = {each.name: each for each in stated_fields(bare(found)) or ()}
        if name not in stated:
            raise UsageError(
                f"{record!r} has no field {path!r}", hint=f"its fields are {', '.join(stated) or 'unknown'}"
            )
        found = stated[name].annotation
    return found


class _Walk:
    """One pass over an annotation. Within variants each record is described only once, and its uses refer to that,
    because the members of a union often contain each other."""

    def __init__(self, is_pydantic: bool) -> None:
        self._is_pydantic = is_pydantic
        self._references: dict[object, Type] = {}
        self._undescribed: list[tuple[Any, Variants]] = []

    def whole_type(self, annotation: Any) -> Type:
        found = self._type_of(annotation, _Position())
        while self._undescribed:
            kind, variants = self._undescribed.pop()
            described = self._class_type(kind, _Position((kind,), is_variant=True))
            if described.has_records:
                variants.add(compile_type(described))
        return found

    def _type_of(self, annotation: Any, at: _Position) -> Type:
        if at.depth >= DEPTH_MAX or any(map(_changes_json, _notes(annotation))):
            return ANY
        kind = bare(annotation)
        origin, arguments = typing.get_origin(kind) or kind, typing.get_args(kind)

        def inner(item: Any) -> Type:
            return self._type_of(item, at.below())

        if origin is typing.Union:
            others = [each for each in arguments if each is not type(None)]
            return _optional(inner(others[0])) if len(others) == 1 else self._one_of(others, at)
        if origin is typing.Literal:
            return _enum_type([each for each in arguments if each is not None], None, is_optional=None in arguments)
        if origin in _LISTS or (origin is tuple and arguments[1:] == (...,)):
            return Type("list", items=inner(arguments[0]) if arguments else ANY, traits=Traits(origin))
        if origin is tuple:
            return self._tuple_type(arguments, at)
        if origin in _DICTS:
            if arguments and bare(arguments[0]) is not str and not at.is_variant:
                return self._one_of([kind], at)
            return Type("dict", items=inner(arguments[1]) if arguments else ANY)
        if not isinstance(origin, type):
            return ANY
        if issubclass(origin, enum.Flag):
            return Type("int", traits=Traits(origin))
        if issubclass(origin, enum.Enum):
            return _enum_type([member.value for member in origin], origin)
        if (name := _SCALARS.get((origin.__module__, origin.__name__))) is not None:
            return Type("utf8" if name == "bytes" and self._is_pydantic else name)
        if kind in at.enclosing or (at.is_variant and stated_fields(kind, self._is_pydantic) is not None):
            return self._reference_to(kind)
        return self._class_type(kind, at._replace(enclosing=(*at.enclosing, kind)))

    def _one_of(self, annotations: Sequence[Any], at: _Position) -> Type:
        return _any_of([self._type_of(each, at.below()._replace(is_variant=True)) for each in annotations])

    def _tuple_type(self, annotations: Sequence[Any], at: _Position) -> Type:
        return _any_of([Type("list", items=self._one_of(annotations, at))])

    def _reference_to(self, kind: Any) -> Type:
        name = typing.get_origin(kind) or kind, repr(typing.get_args(kind))  # The arguments may be unhashable.
        if name not in self._references:
            variants = Variants()
            self._references[name] = Type("any", traits=Traits(variants=variants))
            self._undescribed.append((kind, variants))
        return self._references[name]

    def _class_type(self, annotation: Any, at: _Position) -> Type:
        kind = typing.get_origin(annotation) or annotation
        if getattr(kind, "__pydantic_root_model__", False) and not has_serializer_method(kind, "root"):
            return self._one_of([annotation_of(kind.model_fields["root"])], at)
        if issubclass(kind, tuple) and hasattr(kind, "_fields"):  # a NamedTuple
            return self._tuple_type(tuple_hints(kind), at)
        stated = stated_fields(annotation, self._is_pydantic)
        if stated is None or len(stated) > FIELDS_MAX:
            return ANY
        if self._is_pydantic and not hasattr(kind, "__pydantic_fields__") and _has_settings(stated, at.enclosing):
            return ANY
        config = config_of(kind) if self._is_pydantic else {}
        fields = []
        for each in stated:
            found = self._type_of(each.annotation, at.below())
            has_own_format = not _OWN_FORMATS.isdisjoint(config) and found.name not in ("str", "int", "bool")
            if has_own_format or config.get("json_encoders") or has_serializer_method(kind, each.name):
                found = ANY
            elif config.get("use_enum_values") and found.items is None:
                found = dataclasses.replace(found, traits=dataclasses.replace(found.traits, origin=None))
            elif each.may_be_absent:
                found = _optional(found)
            fields.append(Field(each.name, each.stored, found, self._default_of(each, found)))
        return Type("record", fields=tuple(fields), traits=Traits(None, runs_code(kind), extra_fields(kind)))

    def _default_of(self, stated: Stated, kind: Type) -> str | None:
        """Return the JSON of a constant default or of an empty collection, or None if there is neither."""
        if stated.may_be_absent:
            return "null"
        if stated.default is NO_DEFAULT:
            return _EMPTY.get(typing.get_origin(stated.factory) or stated.factory)
        default = stated.default
        if isinstance(default, (set, frozenset)):  # The order of its items differs between processes.
            default = sorted(default, key=repr)
        try:
            plain = json.loads(self._dump()(default))
            text = json.dumps(str(default) if isinstance(default, float) and plain is None else plain)
            compile_type(kind).check(text.encode())
        except TypeError, ValueError:  # It does not have the field's type, as with `count: int = None`.
            return None
        return text

    def _dump(self) -> Callable[[Any], bytes]:
        if self._is_pydantic:
            from pydantic_core import to_json

            return functools.partial(to_json, inf_nan_mode="null")
        import msgspec

        return msgspec.json.encode


def _optional(kind: Type) -> Type:
    return kind if kind.name == "any" else dataclasses.replace(kind, is_optional=True)


def _any_of(kinds: list[Type]) -> Type:
    """Return "any", with these types as its variants if there are records in them."""
    if not any(each.has_records for each in kinds):
        return ANY
    variants = Variants()
    for each in kinds:
        if each.has_records or each.name == "dict":
            variants.add(compile_type(each))
    return Type("any", traits=Traits(variants=variants))


def _has_settings(fields: list[Stated], enclosing: tuple[Any, ...]) -> bool:
    """Return True if pydantic may rename or reformat the fields of a plain class, which takes its model's settings."""
    settings = {name for kind in enclosing for name, value in config_of(kind).items() if value is not None}
    notes = [note for each in fields for note in (each.default, *_notes(each.annotation))]
    has_field_info = any(type(note).__name__ == "FieldInfo" and note.serialization_alias for note in notes)
    return has_field_info or "alias_generator" in settings or not _OWN_FORMATS.isdisjoint(settings)


def _changes_json(note: Any) -> bool:
    """Return True for a serializer, and for those notes of pydantic that store a value in another form."""
    is_builtin = type(note).__module__ == "pydantic.types"
    return is_serializer(note) or (is_builtin and type(note).__name__ in ("Json", "EncodedBytes", "EncodedStr"))


def _notes(annotation: Any) -> Iterator[Any]:
    """Yield the metadata of `Annotated`."""
    annotation = without_alias(annotation)
    if typing.get_origin(annotation) is typing.Annotated:
        yield from annotation.__metadata__
        yield from _notes(annotation.__origin__)


def _enum_type(values: list[Any], origin: Any, *, is_optional: bool = False) -> Type:
    for base in (str, int):
        if values and all(type(value) is base for value in values):
            is_open = origin is not None and origin._missing_.__module__ != "enum"  # It makes up further members.
            return Type(base.__name__, is_optional, members=() if is_open else tuple(values), traits=Traits(origin))
    return ANY
