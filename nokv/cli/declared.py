"""Reads and prints the keys and values of a declared family by its types, without the program's classes. Pure.

Nothing is guessed here. A key is written as its value, such as `7` or `2026-03-01`, and a key of several parts as a
tuple, such as `("web", 7)`. Each part is converted by its type, so `"2026-03-01"` in a tuple may be a date.
"""

import functools
import json
import re
from collections.abc import Iterator, Sequence
from datetime import date
from typing import Any

from nokv._ext.typed.entries import Keeper
from nokv._ext.typed.parts import Parts
from nokv._ext.typed.rows import REFUSALS
from nokv.api.literal import format_literal, printable_json, quote_bytes
from nokv.api.schema.indexes import IndexCodec
from nokv.api.schema.keepers import index_places, keeper_for
from nokv.api.schema.layouts import layout_codec, layout_parts
from nokv.api.schema.model import SINGLE_VALUES, Declaration, Field, Layout, Type
from nokv.api.schema.paths import Paths
from nokv.api.schema.procedures import no_such_index
from nokv.cli.output import counted
from nokv.cli.scalars import NONE_WORDS, TEXT_TYPES, parse_scalar, scalar_json
from nokv.cluster.keytext import format_key, spelled_parts, tuple_text
from nokv.errors import UsageError

ENCODED_FORMS = ("int", "parts")
"""The forms whose stored bytes differ from the text that a user reads and writes."""

type Named = Sequence[tuple[str, Type]]
"""The parts of a key or of a bound, each with its name for messages."""


class DeclaredTypes:
    """The notation of one family. `knows_keys` and `knows_values` are false where the program has its own codec."""

    def __init__(self, family: str, declaration: Declaration) -> None:
        self.family = family
        self.declaration = declaration
        self.schema = schema = declaration.schema
        self.knows_keys = schema.key.form != "opaque"
        self.knows_values = schema.value.form != "opaque"
        self.has_encoded_keys = schema.key.form in ENCODED_FORMS
        self.has_encoded_values = schema.value.form in ENCODED_FORMS
        self._keys = _Spelling(schema.key, "key", schema.key_fields, family)
        self._values = _Spelling(schema.value, "value", (), family)

    @functools.cached_property
    def _keeper(self) -> Keeper:
        return keeper_for(self.family, self.declaration)

    def check(self, key: bytes, value: bytes) -> None:
        """Raise UsageError, which names the field, unless a record fits. Its commit would do so only later."""
        self._keeper.check(key, value)

    def fields(self) -> list[tuple[str, Field]]:
        """Return each field of the records with its path. The fields of a nested record follow it."""
        return list(_fields_in(self.schema.value.type, "")) if self.schema.value.form == "json" else []

    # -- reading ------------------------------------------------------------------------------------------------------
    def key(self, word: bytes, *, is_bound: bool = False) -> bytes:
        """Return the stored form of a key. A bound or a prefix may have only the first parts."""
        return self._keys.stored(word, is_bound=is_bound)

    def value(self, word: bytes) -> bytes:
        """Return the stored form of a value. A record is JSON, which is stored as it is written."""
        kind = self.schema.value.type
        if self.schema.value.form != "json":
            return self._values.stored(word, is_bound=False)
        if kind.name not in SINGLE_VALUES or _is_json_string(word):
            return word
        is_none = kind.is_optional and word.decode(errors="replace") in NONE_WORDS
        try:
            return scalar_json(kind, parse_scalar(kind, None if is_none else word))
        except ValueError as error:
            raise UsageError(f"a value of {self.family!r} {error}") from None

    def index(self, name: str) -> IndexCodec:
        """Return an index. Raise NotFound, with the names that exist."""
        index = self.declaration.index_named(name)
        if index is None:
            raise no_such_index(self.declaration, self.family, name)
        return IndexCodec(self.family, self.declaration, index)

    def index_bound(self, index: IndexCodec, word: bytes) -> tuple[Any, ...]:
        """Return the values of a bound of an index: its first fields, which the parts of the key may follow."""
        places = index_places(Paths(self.schema), index.definition)
        parts = [*((place.name, place.indexed_type) for place in places), *self._keys.parts]
        _, first = parts[0]
        if first.is_optional and word.decode(errors="replace") in NONE_WORDS:  # as in `patch`, even for a text
            return (None,)
        return _values_of(word, parts, f"a bound of the index {index.definition.name!r}", is_bound=True)

    # -- printing -----------------------------------------------------------------------------------------------------
    def key_text(self, key: bytes, *, limit: int = 0) -> str:
        """Format a key so that `key` reads it back. It has the signature of `format_key`."""
        return self._keys.text(key, limit) if self.knows_keys else format_key(key, limit=limit)

    def value_text(self, value: bytes, limit: int = 0) -> str:
        """Format a value on one line, without control characters. `limit` shortens a longer one."""
        if self.schema.value.form != "json":
            return self._values.text(value, limit)
        try:
            text = value.decode()
        except UnicodeDecodeError:
            return format_literal(value, limit=limit)
        if not text.isprintable():  # JSON has these three only between its tokens, and can escape any other character.
            text = printable_json(re.sub(r"[\t\r\n]", " ", text))
        return _shortened(text, len(value), limit)

    def value_for_program(self, value: bytes) -> bytes:
        """Return a value as a pipe gets it: a number or a tuple as text, and anything else as it is stored."""
        return self.value_text(value).encode() if self.has_encoded_values else value


class _Spelling:
    """The keys of a family, or its values if they are not JSON. `what` says which, and `names` are the key's fields."""

    def __init__(self, layout: Layout, what: str, names: Sequence[str], family: str) -> None:
        self._layout = layout
        self._what = f"a {what} of {family!r}"
        self._codec = layout_codec(layout) if layout.form in ENCODED_FORMS else None
        if layout.is_tuple:
            own = [(f"{what}.{each.name}", each.type) for each in layout.type.fields]
        else:
            own = [(what, Type("bytes") if layout.form == "opaque" else layout.type)]
        self.parts: Named = [(name, kind) for name, (_, kind) in zip(names, own, strict=True)] if names else own

    def stored(self, word: bytes, *, is_bound: bool) -> bytes:
        if self._codec is None or not word:
            return word
        values = _values_of(word, self.parts, self._what, is_bound=is_bound)
        try:
            if self._layout.form == "int":
                return self._codec.encode(values[0])
            return Parts(layout_parts(self._layout)).encode_leading(values)
        except REFUSALS as error:
            raise UsageError(f"{_shown(word)} is not {self._what}: {error}") from None

    def text(self, data: bytes, limit: int) -> str:
        if self._codec is None:
            return format_literal(data, limit=limit)
        try:
            value = self._codec.decode(data)
        except REFUSALS:
            return self._bound_text(data, limit)
        return _shortened(tuple_text(value) if self._layout.is_tuple else _single_text(value), len(data), limit)

    def _bound_text(self, data: bytes, limit: int) -> str:
        """Format bytes that are no whole key: the first parts of one, or else bytes, so that they read back."""
        if data and self._layout.is_tuple:
            try:
                leading = Parts(layout_parts(self._layout)).decode_leading(data)
                if Parts(layout_parts(self._layout)).encode_leading(leading) == data:
                    return _shortened(tuple_text(leading), len(data), limit)
            except REFUSALS:
                pass
        return _shortened(quote_bytes(data), len(data), limit) if data else '""'


def _fields_in(record: Type, outer: str) -> Iterator[tuple[str, Field]]:
    for field in record.fields:
        yield outer + field.name, field
        inner = field.type.items if field.type.name == "list" else field.type
        yield from _fields_in(inner or field.type, f"{outer}{field.name}.")


def _values_of(word: bytes, parts: Named, what: str, *, is_bound: bool) -> tuple[Any, ...]:
    """Return the values that a word spells. A word that is no tuple is the first part."""
    text = word.decode("utf-8", "surrogateescape")
    form = f"({', '.join(f'{name}: {kind}' for name, kind in parts)})"
    hint = f"it is {form}" if len(parts) > 1 else ""
    spelled = spelled_parts(text)
    if spelled is None:
        if text.startswith("(") and len(parts) > 1:
            raise UsageError(f"{_shown(word)} is not {what}: a text in a tuple needs quotes", hint=hint)
        _, first = parts[0]
        spelled = [None if text in NONE_WORDS and first.name not in TEXT_TYPES else word]
    if len(spelled) > len(parts) or (len(spelled) < len(parts) and not is_bound):
        raise UsageError(f"{_shown(word)} is not {what}: it has {counted(len(spelled), 'part')}", hint=f"it is {form}")
    values = []
    for (name, kind), data in zip(parts, spelled, strict=False):
        try:
            values.append(parse_scalar(kind, data))
        except ValueError as error:
            raise UsageError(f"{_shown(word)} is not {what}: {name} {error}", hint=hint) from None
    return tuple(values)


def _is_json_string(data: bytes) -> bool:
    try:
        return data.startswith(b'"') and isinstance(json.loads(data), str)
    except ValueError:
        return False


def _single_text(value: Any) -> str:
    """Format the only part of a key. One that could be misread as a bare word is written as a tuple of one."""
    if value is None or isinstance(value, bytes) or (isinstance(value, str) and not re.fullmatch(r"[^\W\d]\w*", value)):
        return tuple_text((value,))
    return value.isoformat() if isinstance(value, date) else str(value)


def _shortened(text: str, size: int, limit: int) -> str:
    return f"{text[:limit]}... ({size:,} bytes)" if limit and size > limit and len(text) > limit else text


def _shown(word: bytes) -> str:
    text = word.decode("utf-8", "surrogateescape")
    return text if text.isprintable() and 0 < len(text) <= 80 else format_literal(word, limit=80)
