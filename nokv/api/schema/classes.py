"""Derives the `Type` of stored JSON from a program's annotations. Pure.

Whatever has no exact description here is "any", which takes all JSON: a union, a record that contains itself, or a
field with its own serializer. So a class can always write to the family that it has declared.
"""

import collections.abc
import dataclasses
import enum
import functools
import json
import typing
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from nokv._ext.typed.kinds import Kind
from nokv.api.aliases import without_alias
from nokv.api.declared import has_serializer_method, is_serializer
from nokv.api.schema.model import DEPTH_MAX, Field, Traits, Type
from nokv.api.schema.spellings import compile_type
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
_NO_DEFAULT: Any = object()


class Stated(NamedTuple):
    """A field as its class states it."""

    name: str
    stored: str
    annotation: Any
    default: Any = _NO_DEFAULT
    factory: Any = None
    may_be_absent: bool = False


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
    return compile_type(found) if any(each.name == "record" for each in found.nested()) else None


def type_of(annotation: Any) -> Type:
    """Return the type of the JSON that is written for this annotation."""
    is_pydantic = hasattr(without_alias(annotation), "model_validate_json")
    return _Walk(is_pydantic).type_of(annotation, enclosing=(), depth=0)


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
        stated = {each.name: each for each in _stated_fields(bare(found)) or ()}
        if name not in stated:
            raise UsageError(
                f"{record!r} has no field {path!r}", hint=f"its fields are {', '.join(stated) or 'unknown'}"
            )
        found = stated[name].annotation
    return found


class _Walk:
    def __init__(self, is_pydantic: bool) -> None:
        self._is_pydantic = is_pydantic

    def type_of(self, annotation: Any, enclosing: tuple[Any, ...], depth: int) -> Type:
        """`enclosing` has the records that contain this annotation."""
        if depth >= DEPTH_MAX or any(map(is_serializer, _notes(annotation))):
            return ANY
        kind = bare(annotation)
        origin, arguments = typing.get_origin(kind) or kind, typing.get_args(kind)

        def inner(item: Any) -> Type:
            return self.type_of(item, enclosing, depth + 1)

        if origin is typing.Union:
            others = [each for each in arguments if each is not type(None)]
            found = inner(others[0]) if len(others) == 1 else ANY
            return found if found is ANY else dataclasses.replace(found, is_optional=True)
        if origin is typing.Literal:
            return _enum_type([each for each in arguments if each is not None], None, is_optional=None in arguments)
        if origin in _LISTS or (origin is tuple and arguments[1:] == (...,)):
            return Type("list", items=inner(arguments[0]) if arguments else ANY, traits=Traits(origin))
        if origin in _DICTS:
            has_text_keys = not arguments or bare(arguments[0]) is str
            return Type("dict", items=inner(arguments[1]) if arguments else ANY) if has_text_keys else ANY
        if not isinstance(origin, type):
            return ANY
        if issubclass(origin, enum.Flag):
            return Type("int", traits=Traits(origin))
        if issubclass(origin, enum.Enum):
            return _enum_type([member.value for member in origin], origin)
        if (name := _SCALARS.get((origin.__module__, origin.__name__))) is not None:
            return Type("utf8" if name == "bytes" and self._is_pydantic else name)
        return ANY if origin in enclosing else self._record_type(origin, (*enclosing, origin), depth)

    def _record_type(self, kind: type, enclosing: tuple[Any, ...], depth: int) -> Type:
        stated = _stated_fields(kind)
        if stated is None or len(stated) > FIELDS_MAX:
            return ANY
        config = getattr(kind, "model_config", {})
        fields = []
        for each in stated:
            found = self.type_of(each.annotation, enclosing, depth + 1)
            has_own_format = not _OWN_FORMATS.isdisjoint(config) and found.name not in ("str", "int", "bool")
            if has_own_format or config.get("json_encoders") or has_serializer_method(kind, each.name):
                found = ANY
            elif config.get("use_enum_values") and found.items is None:
                found = dataclasses.replace(found, traits=dataclasses.replace(found.traits, origin=None))
            elif each.may_be_absent:
                found = dataclasses.replace(found, is_optional=found is not ANY)
            fields.append(Field(each.name, each.stored, found, self._default_of(each, found)))
        return Type("record", fields=tuple(fields), traits=Traits(None, _runs_code(kind), _extra_fields(kind)))

    def _default_of(self, stated: Stated, kind: Type) -> str | None:
        """Return the JSON of a constant default or of an empty collection, or None if there is neither."""
        if stated.may_be_absent:
            return "null"
        if stated.default is _NO_DEFAULT:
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


def _stated_fields(kind: Any) -> list[Stated] | None:
    """Return the fields of a class that is written as a JSON object, or None for any other class."""
    if not isinstance(kind, type):
        return None
    try:
        if hasattr(kind, "model_validate_json"):
            return _model_fields(kind)
        if hasattr(kind, "__struct_fields__"):
            return _struct_fields(kind)
        if dataclasses.is_dataclass(kind) and not hasattr(kind, "__pydantic_fields__"):
            hints = typing.get_type_hints(kind, include_extras=True)
            return [
                Stated(
                    each.name,
                    each.name,
                    hints[each.name],
                    _unless(dataclasses.MISSING, each.default),
                    each.default_factory,
                )
                for each in dataclasses.fields(kind)
            ]
        if hasattr(kind, "__attrs_attrs__"):
            return _attrs_fields(kind)
        if hasattr(kind, "__required_keys__"):  # a TypedDict
            hints = typing.get_type_hints(kind, include_extras=True)
            return [
                Stated(name, name, hint, may_be_absent=name not in kind.__required_keys__)
                for name, hint in hints.items()
            ]
    except NameError:  # Only pydantic finds the local names of the function that has defined a class.
        return None
    return None


def _unless(absent: object, default: object) -> Any:
    return _NO_DEFAULT if default is absent else default


def _model_fields(kind: Any) -> list[Stated] | None:
    from pydantic_core import PydanticUndefined

    if kind.__pydantic_root_model__ or kind.__pydantic_decorators__.model_serializers:
        return None
    return [
        Stated(
            name,
            each.serialization_alias or name,
            typing.Annotated[each.annotation, *each.metadata] if each.metadata else each.annotation,
            _unless(PydanticUndefined, each.default),
            each.default_factory,
        )
        for name, each in kind.model_fields.items()
        if not each.exclude
    ]


def _struct_fields(kind: Any) -> list[Stated] | None:
    import msgspec

    config = kind.__struct_config__
    if config.array_like:
        return None
    tag = [] if config.tag_field is None else [Stated(config.tag_field, config.tag_field, type(config.tag), config.tag)]
    return tag + [
        Stated(
            each.name,
            each.encode_name,
            each.type,
            _unless(msgspec.NODEFAULT, each.default),
            each.default_factory,
            may_be_absent=each.default is msgspec.UNSET,
        )
        for each in msgspec.structs.fields(kind)
    ]


def _attrs_fields(kind: Any) -> list[Stated]:
    hints = typing.get_type_hints(kind, include_extras=True)
    fields = []
    for each in kind.__attrs_attrs__:
        factory = getattr(each.default, "factory", None)
        has_constant = factory is None and repr(each.default) != "NOTHING"
        default = each.default if has_constant else _NO_DEFAULT
        fields.append(Stated(each.name, each.name, hints.get(each.name, Any), default, factory))
    return fields


def _runs_code(kind: Any) -> bool:
    decorators = getattr(kind, "__pydantic_decorators__", None)
    if decorators is None:
        return hasattr(kind, "__post_init__") or hasattr(kind, "__attrs_post_init__")
    notes = [note for each in kind.model_fields.values() for note in each.metadata]
    has_validators = decorators.field_validators or decorators.model_validators or decorators.validators
    changes_texts = any(name.startswith("str_") for name in kind.model_config)
    is_validated = any(type(note).__name__.endswith(("Validator", "StringConstraints")) for note in notes)
    return bool(has_validators or kind.__pydantic_post_init__ or changes_texts or is_validated)


def _extra_fields(kind: Any) -> str:
    if hasattr(kind, "__struct_config__"):
        return "forbid" if kind.__struct_config__.forbid_unknown_fields else "ignore"
    return getattr(kind, "model_config", {}).get("extra") or "ignore"
