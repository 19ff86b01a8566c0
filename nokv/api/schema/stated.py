"""Reads the fields of dataclasses, msgspec structs, pydantic models, attrs classes and TypedDicts. Pure."""

import dataclasses
import types
import typing
from typing import Any, NamedTuple

NO_DEFAULT: Any = object()


class Stated(NamedTuple):
    """A field as its class states it."""

    name: str
    stored: str
    annotation: Any
    default: Any = NO_DEFAULT
    factory: Any = None
    may_be_absent: bool = False


def stated_fields(annotation: Any, is_pydantic: bool = False) -> list[Stated] | None:
    """Return the fields of a class that is written as a JSON object, or None for any other class. `is_pydantic` says
    that it is a part of a model."""
    kind = typing.get_origin(annotation) or annotation
    stated = _class_fields(kind, is_pydantic) if isinstance(kind, type) else None
    if stated is None or not (given := _type_arguments(annotation)):
        return stated
    return [each._replace(annotation=_substituted(each.annotation, given)) for each in stated]


def _type_arguments(annotation: Any) -> dict[Any, Any]:
    """Return the type that each variable of a generic class and of its bases stands for."""
    kind = typing.get_origin(annotation) or annotation
    own = dict(zip(getattr(kind, "__parameters__", ()), typing.get_args(annotation), strict=False))
    inherited: dict[Any, Any] = {}
    for base in types.get_original_bases(kind) if isinstance(kind, type) else ():
        for variable, argument in _type_arguments(base).items():
            inherited[variable] = _substituted(argument, own)
    # Classes may share a variable. If it stands for two types, its fields take any value.
    return {variable: each for variable, each in (inherited | own).items() if inherited.get(variable, each) == each}


def _substituted(annotation: Any, given: dict[Any, Any]) -> Any:
    if isinstance(annotation, typing.TypeVar):
        return given.get(annotation, annotation)
    variables = () if typing.get_origin(annotation) is None else getattr(annotation, "__parameters__", ())
    return annotation[tuple(given.get(each, each) for each in variables)] if variables else annotation


def _class_fields(kind: Any, is_pydantic: bool) -> list[Stated] | None:
    try:
        if hasattr(kind, "model_validate_json") or (is_pydantic and hasattr(kind, "__pydantic_fields__")):
            return _model_fields(kind)
        if hasattr(kind, "__struct_fields__"):
            return _struct_fields(kind)
        if dataclasses.is_dataclass(kind):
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
    return NO_DEFAULT if default is absent else default


def _model_fields(kind: Any) -> list[Stated] | None:
    from pydantic_core import PydanticUndefined

    if getattr(kind, "__pydantic_root_model__", False) or kind.__pydantic_decorators__.model_serializers:
        return None
    return [
        Stated(
            name,
            each.serialization_alias or name,
            annotation_of(each),
            _unless(PydanticUndefined, each.default),
            each.default_factory,
        )
        for name, each in kind.__pydantic_fields__.items()
        if not each.exclude
    ]


def annotation_of(field: Any) -> Any:
    return typing.Annotated[field.annotation, *field.metadata] if field.metadata else field.annotation


def config_of(kind: Any) -> Any:
    """Return the settings of a model or of a pydantic dataclass. Other classes have none."""
    return getattr(kind, "model_config", None) or getattr(kind, "__pydantic_config__", {})


def _struct_fields(kind: Any) -> list[Stated] | None:
    import msgspec

    config = kind.__struct_config__
    if config.array_like:
        return None
    name = config.tag_field
    tag = [] if name is None else [Stated(name, name, typing.Literal[config.tag], config.tag)]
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
        default = each.default if has_constant else NO_DEFAULT
        fields.append(Stated(each.name, each.name, hints.get(each.name, Any), default, factory))
    return fields


def runs_code(kind: Any) -> bool:
    decorators = getattr(kind, "__pydantic_decorators__", None)
    if decorators is None:
        return hasattr(kind, "__post_init__") or hasattr(kind, "__attrs_post_init__")
    notes = [note for each in kind.__pydantic_fields__.values() for note in each.metadata]
    has_validators = decorators.field_validators or decorators.model_validators or decorators.validators
    changes_texts = any(name.startswith("str_") for name in config_of(kind))
    is_validated = any(type(note).__name__.endswith(("Validator", "StringConstraints")) for note in notes)
    has_post_init = getattr(kind, "__pydantic_post_init__", None) or hasattr(kind, "__post_init__")
    return bool(has_validators or has_post_init or changes_texts or is_validated)


def extra_fields(kind: Any) -> str:
    if hasattr(kind, "__struct_config__"):
        return "forbid" if kind.__struct_config__.forbid_unknown_fields else "ignore"
    return config_of(kind).get("extra") or "ignore"


def tuple_hints(kind: type) -> list[Any]:
    try:
        return list(typing.get_type_hints(kind, include_extras=True).values())
    except NameError:  # Only pydantic finds the local names of the function that has defined a class.
        return []
