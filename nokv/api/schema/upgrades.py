"""Applies a program's upgrade functions to stored records. Pure, apart from what those functions do."""

import json
from collections.abc import Callable, Mapping
from typing import Any

from nokv._ext.typed.rows import RowCodec
from nokv.api.aliases import without_alias
from nokv.api.schema.layouts import layout_codec
from nokv.api.schema.model import SCALARS, Layout, Outdated, Type
from nokv.errors import SchemaMismatch

type Function = Callable[[Any], Any]

_decode_beginning = json.JSONDecoder().raw_decode


class Upgrade:
    """Converts records to `version`, whose class is `value` with the `layout`. `functions` has one for each later
    version."""

    def __init__(
        self, version: int, functions: Mapping[int, Function], value: Any, layout: Layout, codec: RowCodec[Any, Any]
    ) -> None:
        self.version = version
        self._functions = functions
        self._codec = codec
        self._record_of = _converter(without_alias(value)) if layout.form == "json" and value is not json else None
        self._names = frozenset(field.stored for field in layout.type.fields)
        self._former: tuple[Outdated, Callable[[bytes], Any]] | None = None

    def __call__(self, key: bytes, data: bytes, outdated: Outdated) -> bytes:
        """Return the new value of a record. An error of a function is raised as it is, with a note that names the
        record."""
        if self._former is None or self._former[0] is not outdated:
            self._former = outdated, _loader(outdated.value)
        _, load = self._former
        try:
            fields = load(data)
            for version in range(outdated.version + 1, self.version + 1):
                given = tuple(fields) if type(fields) is dict else ()
                fields = self._functions[version](fields)
        except Exception as error:
            error.add_note(f"in the upgrade of the record {self._codec.key_of(key)!r:.200}; `declare` continues there")
            raise
        try:
            record = fields if self._record_of is None else self._record_of(fields)
            if self._names and type(fields) is dict and not self._names.issuperset(fields):
                self._check_names(fields.keys() - given, record)
            return bytes(self._codec.value_bytes(record))
        except (TypeError, ValueError) as error:
            raise SchemaMismatch(
                f"the upgrade of the record {self._codec.key_of(key)!r:.200} "
                f"does not fit version {self.version}: {error}",
                hint="the function must return the new fields; correct it, and `declare` continues at that record",
            ) from None

    def _check_names(self, added: set[str], record: Any) -> None:
        """Raise ValueError if the class has ignored a field that the function has made, such as a misspelled one.

        A pydantic model may have taken a field by its name, although it stores it under an alias."""
        ignored = added - self._names - getattr(record, "model_fields_set", set())
        if ignored:
            raise ValueError(f"there is no field {min(ignored)!r}; the fields are {', '.join(sorted(self._names))}")


def _loader(layout: Layout) -> Callable[[bytes], Any]:
    """Return a function that gives the stored fields of a value, with the defaults of those that it lacks."""
    if layout.form != "json":
        return layout_codec(layout).decode
    if not any(field.default for kind in layout.type.nested() for field in kind.fields):
        return _loaded
    return lambda data: _with_defaults(layout.type, _loaded(data))


def _loaded(data: bytes) -> Any:
    """Do what `json.loads` does, in half the time if the data is UTF-8 without spaces around it."""
    try:
        text = data.decode()
        value, end = _decode_beginning(text)
    except ValueError:
        return json.loads(data)
    return value if end == len(text) else json.loads(data)


def _with_defaults(kind: Type, value: Any) -> Any:
    if kind.items is not None and isinstance(value, list):
        return [_with_defaults(kind.items, item) for item in value] if kind.items.name not in SCALARS else value
    if isinstance(value, dict):
        for field in kind.fields:
            if field.stored not in value and field.default is not None:
                value[field.stored] = json.loads(field.default)
            if field.type.name not in SCALARS and field.stored in value:
                value[field.stored] = _with_defaults(field.type, value[field.stored])
        if kind.items is not None:
            return {name: _with_defaults(kind.items, item) for name, item in value.items()}
    return value


def _converter(kind: Any) -> Callable[[Any], Any]:
    """Return a function that makes a record of fields, each of which is as JSON has it or as the class does."""
    if hasattr(kind, "model_validate_json"):
        from pydantic_core import to_json

        return lambda fields: kind.model_validate_json(to_json(fields))
    import msgspec

    def convert(fields: Any) -> Any:
        try:
            return msgspec.convert(fields, kind, strict=False, str_keys=True)
        except msgspec.ValidationError as error:
            raise ValueError(str(error)) from None

    return convert
