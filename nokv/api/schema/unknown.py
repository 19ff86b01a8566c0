"""Keeps the stored fields that a writer's class lacks. Pure.

The commit calls `keep_unknown` for declared families and for other views alike. It works on the bytes of the JSON, so
the fields that it keeps are not changed in any way.
"""

import json
from collections import defaultdict, deque
from collections.abc import Callable
from typing import Any

from nokv._ext.typed.kinds import Kind, Misfit, NotingDecoder, split_array, split_object
from nokv.api.schema.model import Type


def keep_unknown(known: Kind, new: bytes, old: bytes) -> bytes:
    """Return the value `new` with the fields of `old` that the class `known` lacks."""
    if not known.has_unknown(old):
        return new
    try:
        return _merged(known.type, new, old)
    except Misfit:  # One of the two is not JSON, and so has no fields.
        return new


def lacks_fields(known: Type, declared: Type) -> bool:
    """Return True if a record in `declared` has a field that the type of a class lacks."""
    if known.items is not None and declared.items is not None:
        return lacks_fields(known.items, declared.items)
    if known.name != "record":
        return False
    own = {field.stored: field.type for field in known.fields}
    return any(each.stored not in own or lacks_fields(own[each.stored], each.type) for each in declared.fields)


def decoder_for(known: Kind, decode: Callable[[bytes], Any], *, is_declared: bool) -> Callable[[bytes], Any]:
    """Return the decoder of a view whose class has the fields `known`.

    Without a declaration, only the records that are read can show that the class lacks a field. With one, a class that
    refuses unknown fields must not see those that the family has been given since."""
    if not is_declared:
        return NotingDecoder(known, decode).decode
    if all(kind.traits.extra_fields != "forbid" for kind in known.type.nested()):
        return decode
    return lambda data: decode(_known_part(known.type, data) if known.has_unknown(data) else data)


def _merged(kind: Type, new: bytes, old: bytes) -> bytes:
    if kind.name == "list" and kind.items is not None:
        new_items, old_items = split_array(new), split_array(old)
        if new_items and old_items:
            return b"[%b]" % b",".join(_merged_items(kind.items, new_items, old_items))
    if kind.name not in ("record", "dict"):
        return new
    new_fields, old_fields = split_object(new), split_object(old)
    if new_fields is None or old_fields is None:
        return new
    own = {field.stored: field.type for field in kind.fields}
    for name, stored in old_fields.items():
        inner = own.get(name, kind.items)
        if inner is not None:
            if name in new_fields:
                new_fields[name] = _merged(inner, new_fields[name], stored)
        elif kind.traits.extra_fields != "allow":  # Such a class has read the field, and has removed it on purpose.
            new_fields.setdefault(name, stored)
    return joined_object(new_fields)


def _merged_items(kind: Type, new_items: list[bytes], old_items: list[bytes]) -> list[bytes]:
    """Match the items of a list, which may have moved: first by their known fields, and the changed ones by their
    position."""
    if not any(each.name == "record" for each in kind.nested()):
        return new_items
    positions: defaultdict[str, deque[int]] = defaultdict(deque)
    for position, item in enumerate(old_items):
        positions[_identity(kind, item)].append(position)
    matches = [same.popleft() if (same := positions[_identity(kind, item)]) else None for item in new_items]
    unmatched = set(range(len(old_items))).difference(matches)
    matches = [position if match is None and position in unmatched else match for position, match in enumerate(matches)]
    pairs = zip(new_items, matches, strict=True)
    return [item if match is None else _merged(kind, item, old_items[match]) for item, match in pairs]


def _identity(kind: Type, data: bytes) -> str:
    """Return a text that is equal for values whose known fields are."""
    try:
        found = json.loads(_known_part(kind, data))
    except ValueError:
        return repr(data)
    if isinstance(found, dict):
        found = {each.stored: json.loads(each.default) for each in kind.fields if each.default is not None} | found
    return json.dumps(found, sort_keys=True)


def _known_part(kind: Type, data: bytes) -> bytes:
    if kind.name == "list" and kind.items is not None and (items := split_array(data)) is not None:
        return b"[%b]" % b",".join(_known_part(kind.items, item) for item in items)
    if kind.name not in ("record", "dict") or (fields := split_object(data)) is None:
        return data
    own = {field.stored: field.type for field in kind.fields}
    types = {name: own.get(name, kind.items) for name in fields}
    return joined_object({name: _known_part(inner, fields[name]) for name, inner in types.items() if inner is not None})


def joined_object(fields: dict[str, bytes]) -> bytes:
    members = (b"%b:%b" % (json.dumps(name, ensure_ascii=False).encode(), value) for name, value in fields.items())
    return b"{%b}" % b",".join(members)
