"""Says how the arguments of `typed` are stored, and makes codecs for a `Layout` without a program's classes. Pure."""

import enum
import json
import re
from collections.abc import Callable
from datetime import date, datetime
from typing import Any

from nokv._ext.typed.parts import Part, Parts
from nokv.api.aliases import without_alias
from nokv.api.codecs import Codec, key_codec, parts_of, tuple_items
from nokv.api.schema.classes import ANY, bare, known_fields, type_of
from nokv.api.schema.model import SCALARS, Field, Layout, Type

OPAQUE = Layout("opaque", ANY)
_PLAIN_FORMS = {str: "str", bytes: "bytes", int: "int"}
_FOLDED_IN_UNICODE_16 = re.compile(
    r"[\u0041-\u0376\u037f\u0386-\u038a\u038c\u038e-\u03a1\u03a3-\u052e\u0531-\u0556\u0587\u10a0-\u10c5\u10c7"
    r"\u10cd\u13f8-\u13fd\u1c80-\u1c89\u1c90-\u1cba\u1cbd-\u1cbf\u1e00-\u1f0f\u1f18-\u1f1d\u1f28-\u1f3f\u1f48-\u1f4d"
    r"\u1f50-\u1f56\u1f59\u1f5b\u1f5d\u1f5f-\u1f6f\u1f80-\u1fb4\u1fb6-\u1fc4\u1fc6-\u1fd3\u1fd6-\u1fdb\u1fe2-\u1fec"
    r"\u1ff2-\u1ff4\u1ff6-\u1ffc\u2126-\u2183\u24b6-\u24cf\u2c00-\u2cf2\ua640-\ua69a\ua722-\ua7cc\ua7d0\ua7d6-\ua7dc"
    r"\ua7f5\uab70-\uabbf\ufb00-\ufb06\ufb13-\ufb17\uff21-\uff3a\U00010400-\U00010427\U000104b0-\U000104d3"
    r"\U00010570-\U0001057a\U0001057c-\U0001058a\U0001058c-\U00010592\U00010594-\U00010595\U00010c80-\U00010cb2"
    r"\U00010d50-\U00010d65\U000118a0-\U000118bf\U00016e40-\U00016e5f\U0001e900-\U0001e921]+"
)
"""Runs of assigned characters that cover all those with a case folding in Unicode 16.

Unicode never changes the folding of an assigned character. Leaving later ones alone makes every Python derive the same
entry."""


def key_layout(kind: Any) -> Layout:
    """Return the layout of `typed(key=kind)`."""
    kind = bare(kind)
    if isinstance(kind, type) and kind in _PLAIN_FORMS:
        return Layout(_PLAIN_FORMS[kind], Type(_PLAIN_FORMS[kind]))
    if parts_of((kind,)) is not None:
        return Layout("parts", type_of(kind))
    return _tuple_layout(kind)


def value_layout(kind: Any) -> Layout:
    """Return the layout of `typed(value=kind)`."""
    kind = without_alias(kind)
    if isinstance(kind, type) and kind in _PLAIN_FORMS:
        return Layout(_PLAIN_FORMS[kind], Type(_PLAIN_FORMS[kind]))
    if isinstance(kind, tuple):
        return _tuple_layout(kind)
    if kind is json:
        return Layout("json", ANY)
    is_array = getattr(getattr(kind, "__origin__", kind), "__module__", "") == "numpy"
    if is_array or (hasattr(kind, "dumps") and hasattr(kind, "loads")):
        return OPAQUE
    known = known_fields(kind)  # It is made once for each class.
    return Layout("json", type_of(kind) if known is None else known.type)


def _tuple_layout(kind: Any) -> Layout:
    items = tuple_items(kind)
    if not items or parts_of(tuple(items.values())) is None:
        return OPAQUE
    fields = tuple(Field(name, name, type_of(item)) for name, item in items.items())
    return Layout("parts", Type("record", fields=fields))


def layout_codec(layout: Layout) -> Codec:
    """Return the codec of a layout that is not JSON. It takes the members of enums or their values, and returns the
    values."""
    if layout.form != "parts":
        return key_codec({"str": str, "int": int}.get(layout.form, bytes))
    parts = Parts(layout_parts(layout))
    find_times = parts.find_times if parts.times else None
    if layout.is_tuple:
        return Codec(parts.encode, parts.decode, parts.encode_leading, find_times)
    return Codec(parts.encode_single, parts.decode_single, None, find_times)


def layout_parts(layout: Layout) -> list[Part]:
    """Return the parts of a layout that has the form "parts"."""
    kinds = [each.type for each in layout.type.fields] if layout.is_tuple else [layout.type]
    return [part_for(kind, is_optional=kind.is_optional) for kind in kinds]


def part_for(kind: Type, *, is_optional: bool, casefold: bool = False) -> Part:
    """Return the part of a key that holds a scalar type. Raise ValueError for any other type."""
    if kind.name not in SCALARS:
        raise ValueError(f"{kind} is not a type of keys")
    to_stored: Callable[[Any], Any] | None = None
    from_stored: Callable[[Any], Any] | None = None
    if casefold and kind.name == "str":
        to_stored = folded
    elif kind.members:
        to_stored = from_stored = _Members(kind.members).value_of
    elif kind.name == "int":
        to_stored = None if kind.traits.origin is None else _enum_value
    return Part(_class_named(kind.name), is_optional=is_optional, to_stored=to_stored, from_stored=from_stored)


class _Members:
    def __init__(self, values: tuple[str | int, ...]) -> None:
        self._values = frozenset(values)

    def value_of(self, item: Any) -> Any:
        value = item.value if isinstance(item, enum.Enum) else item
        if value not in self._values:
            raise ValueError(f"it is none of {', '.join(sorted(map(repr, self._values))):.200}")
        return value


def _enum_value(item: Any) -> Any:
    return item.value if isinstance(item, enum.Enum) else item


def _class_named(name: str) -> type:
    if name == "uuid":
        from uuid import UUID

        return UUID
    if name == "decimal":
        from decimal import Decimal

        return Decimal
    plain = {"str": str, "int": int, "float": float, "bool": bool, "date": date, "datetime": datetime}
    return plain.get(name, bytes)


def folded(text: Any) -> Any:
    """Return a text without regard to case. Anything else is returned as it is, for its part to refuse."""
    text = _enum_value(text)
    if not isinstance(text, str):
        return text
    return text.lower() if text.isascii() else _FOLDED_IN_UNICODE_16.sub(lambda run: run[0].casefold(), text)
