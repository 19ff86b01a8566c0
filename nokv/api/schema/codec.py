"""Encodes a declaration for the hidden family (docs/internals/formats/declarations.md). Pure."""

import functools
import json
from binascii import crc32
from typing import Any

from nokv.api.schema.model import (
    DEPTH_MAX,
    FORMS,
    TYPE_NAMES,
    Declaration,
    Definition,
    Field,
    Layout,
    Outdated,
    Phase,
    Schema,
    State,
    StoredIndex,
    Type,
)
from nokv.errors import Corruption, NotSupported, UsageError

FORMAT_VERSION = 1
BYTES_MAX = 1 << 20
CHECKSUM_BYTES = 4
NUMBER_MAX = (1 << 63) - 1


def encode_declaration(declaration: Declaration) -> bytes:
    """Return the stored form. Raise UsageError if it is too large."""
    body = bytes([FORMAT_VERSION]) + json.dumps(as_json(declaration), separators=(",", ":")).encode()
    if len(body) + CHECKSUM_BYTES > BYTES_MAX:
        raise UsageError(f"a declaration has at most {BYTES_MAX:,} bytes", hint="give its fields smaller defaults")
    return body + crc32(body).to_bytes(CHECKSUM_BYTES, "little")


@functools.lru_cache(maxsize=64)
def decode_declaration(data: bytes, family: str) -> Declaration:
    """Decode the declaration of `family`. Raise Corruption, or NotSupported for a newer format."""
    body, checksum = data[:-CHECKSUM_BYTES], data[-CHECKSUM_BYTES:]
    if not body or len(data) > BYTES_MAX or crc32(body).to_bytes(CHECKSUM_BYTES, "little") != checksum:
        raise damaged(family, "its length or its checksum is wrong")
    if body[0] != FORMAT_VERSION:
        message = (
            f"the declaration of the family {family!r} has format {body[0]}, and this release reads {FORMAT_VERSION}"
        )
        raise NotSupported(message, hint="upgrade NoKV")
    try:
        return _declaration(json.loads(body[1:].decode()))
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise damaged(family, f"{type(error).__name__}: {error}") from None


def damaged(family: str, problem: str) -> Corruption:
    message = f"the declaration of the family {family!r} is damaged: {problem:.200}"
    return Corruption(message, hint="restore a backup, or copy the records into another family and drop this one")


def as_json(declaration: Declaration) -> dict[str, Any]:
    """Return a declaration as the plain values that are stored."""
    schema = declaration.schema
    return {
        "version": declaration.version,
        "key": _layout_json(schema.key),
        "key_fields": schema.key_fields,
        "value": _layout_json(schema.value),
        "indexes": [
            {
                "name": index.definition.name,
                "fields": index.definition.fields,
                "unique": index.definition.unique,
                "casefold": index.definition.casefold,
                "number": index.number,
                "state": index.state,
            }
            for index in declaration.indexes
        ],
        "next_number": declaration.next_number,
        "phase": declaration.phase,
        "outdated": [
            {
                "end": None if each.end is None else each.end.hex(),
                "version": each.version,
                "value": _layout_json(each.value),
            }
            for each in declaration.outdated
        ],
        "cursor": declaration.cursor.hex(),
        "done": declaration.done,
        "revision": declaration.revision,
        "announced": declaration.announced,
        "features": declaration.features,
    }


def _layout_json(layout: Layout) -> dict[str, Any]:
    return {"form": layout.form, "type": _type_json(layout.type)}


def _type_json(kind: Type) -> dict[str, Any]:
    found: dict[str, Any] = {"name": kind.name}
    if kind.is_optional:
        found["optional"] = True
    if kind.items is not None:
        found["items"] = _type_json(kind.items)
    if kind.members:
        found["members"] = kind.members
    if kind.fields:
        found["fields"] = [
            {"name": each.name, "stored": each.stored, "type": _type_json(each.type), "default": each.default}
            for each in kind.fields
        ]
    return found


def _of[T](kind: type[T], value: object) -> T:
    """Return `value` if it has exactly this class."""
    if type(value) is not kind:
        raise TypeError(f"expected {kind.__name__}, not {type(value).__name__}")
    return value


def _number(value: object, least: int) -> int:
    number = _of(int, value)
    if not least <= number <= NUMBER_MAX:
        raise ValueError(f"{number} is out of range")
    return number


def _texts(values: object) -> tuple[str, ...]:
    return tuple(_of(str, value) for value in _of(list, values))


def _declaration(found: dict[str, Any]) -> Declaration:
    indexes = tuple(map(_index, _of(list, found["indexes"])))
    next_number = _number(found["next_number"], 1)
    numbers = {index.number for index in indexes}
    if len(numbers) < len(indexes) or max(numbers, default=0) >= next_number:
        raise ValueError("the numbers of its indexes are impossible")
    return Declaration(
        Schema(_layout(found["key"]), _layout(found["value"]), _texts(found["key_fields"])),
        version=_number(found["version"], 1),
        indexes=indexes,
        next_number=next_number,
        phase=Phase(found["phase"]),
        outdated=tuple(map(_outdated, _of(list, found["outdated"]))),
        cursor=bytes.fromhex(_of(str, found["cursor"])),
        done=_number(found["done"], 0),
        revision=_number(found["revision"], 1),
        announced=_number(found["announced"], 0),
        features=_texts(found["features"]),
    )


def _index(found: dict[str, Any]) -> StoredIndex:
    unique, casefold = _of(bool, found["unique"]), _of(bool, found["casefold"])
    definition = Definition(_of(str, found["name"]), _texts(found["fields"]), unique, casefold)
    return StoredIndex(definition, _number(found["number"], 1), State(found["state"]))


def _outdated(found: dict[str, Any]) -> Outdated:
    end = None if found["end"] is None else bytes.fromhex(_of(str, found["end"]))
    return Outdated(end, _number(found["version"], 1), _layout(found["value"]))


def _layout(found: dict[str, Any]) -> Layout:
    if found["form"] not in FORMS:
        raise ValueError(f"the form {found['form']!r} is unknown")
    return Layout(found["form"], _type(found["type"], depth=0))


def _type(found: object, depth: int) -> Type:
    stated = _of(dict, found)
    name = stated["name"]
    if name not in TYPE_NAMES or depth > DEPTH_MAX:
        raise ValueError(f"the type {name!r} is unknown, or nested too deeply")
    items = _type(stated["items"], depth + 1) if name in ("list", "dict") else None
    fields = tuple(_field(each, depth + 1) for each in _of(list, stated.get("fields", [])))
    members: tuple[Any, ...] = tuple(
        _of(str if name == "str" else int, each) for each in _of(list, stated.get("members", []))
    )
    if (fields and name != "record") or (members and name not in ("str", "int")):
        raise ValueError(f"the type {name!r} has fields or members")
    return Type(name, _of(bool, stated.get("optional", False)), items, fields, members)


def _field(found: dict[str, Any], depth: int) -> Field:
    default = None if found["default"] is None else _of(str, found["default"])
    if default is not None and default != json.dumps(json.loads(default)):
        raise ValueError("a default is not in its usual form")
    return Field(_of(str, found["name"]), _of(str, found["stored"]), _type(found["type"], depth), default)
