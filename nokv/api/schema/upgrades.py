"""Applies a program's upgrade functions to stored records. Pure, apart from what those functions do."""

import functools
import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from nokv._ext.typed.kinds import Misfit, split_array, split_object
from nokv._ext.typed.rows import RowCodec
from nokv.api.aliases import without_alias
from nokv.api.schema.layouts import layout_codec
from nokv.api.schema.model import SCALARS, Layout, Outdated, Type
from nokv.api.schema.spellings import compile_type
from nokv.errors import SchemaMismatch

type Function = Callable[[Any], Any]

_USUAL_CLASSES: dict[str, type] = {"int": int, "float": float, "bool": bool, "decimal": str}
"""The class that each of these types has in parsed JSON, if a program has written it."""
_ANY = Type("any")
_compiled = functools.lru_cache(maxsize=64)(compile_type)


class Upgrade:
    """Converts records to `version`, whose class is `value` with the `layout`. `functions` has one for each later
    version."""

    def __init__(
        self, version: int, functions: Mapping[int, Function], value: Any, layout: Layout, codec: RowCodec[Any, Any]
    ) -> None:
        self.version = version
        self._functions = functions
        self._codec = codec
        is_record = layout.form == "json" and value is not json
        self._parse: Function
        self._record_of: Function | None
        self._parse, self._record_of = _functions_of_library(without_alias(value)) if is_record else (json.loads, None)
        self._names = frozenset(field.stored for field in layout.type.fields)

    def function_for(self, outdated: Outdated) -> Callable[[bytes, bytes], bytes]:
        """Return a function that takes a key and a value of this version, and returns the new value.

        It raises an error of the program's functions as it is, with a note that names the record."""
        load, record_of, names = _loader(outdated.value, self._parse), self._record_of, self._names
        versions, functions, codec = range(outdated.version + 1, self.version + 1), self._functions, self._codec

        def upgraded(key: bytes, data: bytes) -> bytes:
            try:
                fields = load(data)
                for version in versions:
                    given = tuple(fields) if type(fields) is dict else ()
                    fields = functions[version](fields)
            except Exception as error:
                error.add_note(f"in the upgrade of the record {codec.key_of(key)!r:.200}; `declare` continues there")
                raise
            try:
                record = fields if record_of is None else record_of(fields)
                if names and type(fields) is dict and not names.issuperset(fields):
                    self._check_names(fields.keys() - given, record)
                value = codec.value_bytes(record)
            except (TypeError, ValueError) as error:
                raise SchemaMismatch(
                    f"the upgrade of the record {codec.key_of(key)!r:.200} "
                    f"does not fit version {self.version}: {error}",
                    hint="the function must return the new fields; correct it, and `declare` continues at that record",
                ) from None
            return value if type(value) is bytes else bytes(value)

        return upgraded

    def _check_names(self, added: set[str], record: Any) -> None:
        """Raise ValueError if the class has ignored a field that the function has made, such as a misspelled one.

        A pydantic model may have taken a field by its name, although it stores it under an alias."""
        ignored = added - self._names - getattr(record, "model_fields_set", set())
        if ignored:
            raise ValueError(f"there is no field {min(ignored)!r}; the fields are {', '.join(sorted(self._names))}")


def _loader(layout: Layout, parse: Function) -> Callable[[bytes], Any]:
    """Return a function that gives the stored fields of a value, with the defaults of those that it lacks.

    They are as their class would write them, even if an import has stored "450" for 450, or "" for None."""
    if layout.form != "json":
        return layout_codec(layout).decode
    is_unusual = _unusual_test(layout.type)

    def loaded(data: bytes) -> Any:
        try:
            value = parse(data)
        except ValueError:  # An imported record may have NaN, which only Python's own parser takes.
            value = json.loads(data)
        return _respelled(layout.type, data) if is_unusual is not None and is_unusual(value) else value

    if not any(field.default for kind in layout.type.nested() for field in kind.fields):
        return loaded
    return lambda data: _with_defaults(layout.type, loaded(data))


def _unusual_test(kind: Type) -> Callable[[Any], bool] | None:
    """Return a function that tells whether parsed JSON may need `_respelled`, or None if this type never does."""
    if (usual := _USUAL_CLASSES.get(kind.name)) is not None and not kind.is_optional:
        return lambda value: type(value) is not usual
    if kind.name in ("any", "bytes", "utf8") or (kind.name == "str" and not kind.members):
        return None
    if usual is not None:
        return lambda value: value == "" or (value is not None and type(value) is not usual)
    item_test = None if kind.items is None else _unusual_test(kind.items)
    tests = [(field.stored, test) for field in kind.fields if (test := _unusual_test(field.type)) is not None]

    def is_unusual(value: Any) -> bool:
        if type(value) is dict:
            for name, test in tests:
                if name in value and test(value[name]):
                    return True
            return item_test is not None and any(map(item_test, value.values()))
        if type(value) is list:
            return item_test is not None and any(map(item_test, value))
        return bool(value == "")

    return is_unusual if tests or item_test is not None or kind.is_optional else None


def _respelled(kind: Type, data: bytes) -> Any:
    """Parse JSON, and convert its numbers, booleans and empty cells by their types."""
    if kind.name in ("record", "dict") and (members := split_object(data)) is not None:
        types = {field.stored: field.type for field in kind.fields}
        return {name: _respelled(kind.items or types.get(name, _ANY), item) for name, item in members.items()}
    if kind.items is not None and (items := split_array(data)) is not None:
        return [_respelled(kind.items, item) for item in items]
    if kind.name in _USUAL_CLASSES or data == b'""':
        with suppress(Misfit):  # The program's function may be meant to correct such a value.
            value = _compiled(kind).load(data)
            if value is None:
                return None
            if kind.name in _USUAL_CLASSES:
                return _USUAL_CLASSES[kind.name](value)
    return json.loads(data)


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


def _functions_of_library(kind: Any) -> tuple[Function, Function]:
    """Return two functions of the library that handles a class. The first parses JSON. The second makes a record of
    fields, each of which is as JSON has it or as the class does. Both raise ValueError."""
    if hasattr(kind, "model_validate_json"):
        from pydantic_core import from_json, to_json

        return from_json, lambda fields: kind.model_validate_json(to_json(fields))
    import msgspec

    return msgspec.json.decode, lambda fields: msgspec.convert(fields, kind, strict=False, str_keys=True)
