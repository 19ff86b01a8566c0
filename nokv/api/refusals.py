"""Handles the keys, values and stored rows that the codecs of a typed view refuse. Pure."""

import contextlib
import sys
from collections.abc import Callable
from typing import Any

from nokv._ext.typed.rows import REFUSALS
from nokv.api.numeric import converted, python_scalar
from nokv.errors import SchemaMismatch, UsageError

_OTHER_KIND = "`raw` reads it as bytes; keep different kinds in different families"

_CHANGED_CLASS = "give a new field a default, or convert the records through a view with their former class"
_STRICTER_CLASS = (
    "the store does not check a class's validators and constraints, and a newer program may have added members to an "
    "enum; use a class that accepts the record, or correct it with put or `nokv patch`"
)
SHOWN_CHARACTERS_MAX = 100


def abridged(item: object) -> str:
    """Return the `repr` of a key or a value for a message. If it is long, dots stand for its end."""
    text = repr(item)
    return text if len(text) <= SHOWN_CHARACTERS_MAX else text[:SHOWN_CHARACTERS_MAX] + "..."


class Refusals:
    """The slow paths of a `RowCodec` for keys that `decode_key` reads, and values of the type `value_kind`."""

    def __init__(self, decode_key: Callable[[bytes], Any], value_kind: object, *, is_declared: bool) -> None:
        self._decode_key = decode_key
        self._value_kind = value_kind
        self._is_declared = is_declared

    def encode_again(self, encode: Callable[[Any], bytes], item: object, what: str, error: Exception) -> bytes:
        """Replace numpy's scalars in a refused item, and try again. Raise UsageError if that fails too."""
        if "numpy" in sys.modules:
            with contextlib.suppress(*REFUSALS, RecursionError):
                return encode(converted(item, python_scalar))
        message = f"{abridged(item)} cannot be stored as this kind of {what}: {error}"
        raise UsageError(message, hint=f"give it the types that the view's {what}= names") from error

    def undecodable_key(self, key: bytes, error: Exception) -> SchemaMismatch:
        """Return the error for a stored key that the view's type does not fit."""
        message = f"a stored key is something else than typed() was told: {key[:40]!r} ({error})"
        return SchemaMismatch(message, hint=f"view.raw.delete({key!r}) removes the row, and {_OTHER_KIND}")

    def undecodable_value(self, key: bytes | None, data: bytes, error: Exception) -> SchemaMismatch:
        """Return the error for a stored value that the view's type does not fit. `key` is None if it is unknown."""
        place = "" if key is None else f", at the key {self._key_text(key)}"
        if _is_record_class(self._value_kind) and data.startswith((b"{", b"[")):
            name = self._value_kind.__name__ if isinstance(self._value_kind, type) else self._value_kind
            return SchemaMismatch(
                f"a stored record does not fit {name}, whose fields may have changed since: {error}{place}",
                hint=_STRICTER_CLASS if self._is_declared else _CHANGED_CLASS,
            )
        message = f"a stored value is something else than typed() was told: {data[:40]!r} ({error}){place}"
        removal = "" if key is None else f"view.raw.delete({key!r}) removes the row, and "
        return SchemaMismatch(message, hint=removal + _OTHER_KIND)

    def _key_text(self, key: bytes) -> str:
        try:
            return f"{self._decode_key(key)!r:.200}"
        except TypeError, ValueError:
            return repr(key[:200])


def _is_record_class(kind: object) -> bool:
    """Return True for a class with fields, and for a type that contains one, such as `list[Order]`."""
    marks = ("__dataclass_fields__", "__struct_fields__", "__attrs_attrs__", "model_fields", "_fields", "__total__")
    return any(hasattr(kind, mark) for mark in marks) or any(map(_is_record_class, getattr(kind, "__args__", ())))
