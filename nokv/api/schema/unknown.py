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

type Labels = list[tuple[int, object]]
"""Positions in a list, each with a label that the same item has in another version of the list."""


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

    Without a declaration, only the records that are read can show that the class lacks a field. The same holds for
    the fields of variants. With a declaration, a class that refuses unknown fields must not see those that the family
    has been given since."""

    def decode_known(data: bytes) -> Any:
        return decode(_known_part(known.type, data) if known.has_unknown(data) else data)

    traits = [kind.traits for kind in known.type.nested()]
    inner = decode_known if is_declared and any(each.extra_fields == "forbid" for each in traits) else decode
    if is_declared and all(each.variants is None for each in traits):
        return inner
    return NotingDecoder(known, inner).decode


def _merged(kind: Type, new: bytes, old: bytes) -> bytes:
    kind, former = _variant(kind, new), _variant(kind, old)
    if kind is not former:  # Another member of a union has taken its place.
        return new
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
    if not kind.has_records:
        return new_items
    matches = _matches(
        [_known_value(kind, item) for item in new_items], [_known_value(kind, item) for item in old_items]
    )
    return [
        _merged(kind, item, old_items[matches[position]]) if position in matches else item
        for position, item in enumerate(new_items)
    ]


def _matches(new: list[Any], old: list[Any]) -> dict[int, int]:
    """Return the old position of each item of a list that can be recognized, by its new position.

    Equal items match wherever they are. A changed one must follow the same matched item as before. It then matches by
    its first field, or by its place if no item has come or gone there."""
    matches: dict[int, int] = {}
    for labels_of in (_contents, _first_fields, _places):
        unmatched: defaultdict[object, deque[int]] = defaultdict(deque)
        for position, label in labels_of(old, {each: each for each in matches.values()}):
            unmatched[label].append(position)
        for position, label in labels_of(new, matches):
            if unmatched[label]:
                matches[position] = unmatched[label].popleft()
    return matches


def _contents(items: list[Any], _matched: dict[int, int]) -> Labels:
    return [(position, json.dumps(item, sort_keys=True)) for position, item in enumerate(items)]


def _first_fields(items: list[Any], matched: dict[int, int]) -> Labels:
    return [
        (
            position,
            (before, repr(next(iter(item.values()), None) if isinstance(item := items[position], dict) else item)),
        )
        for before, gap in _gaps(len(items), matched).items()
        for position in gap
    ]


def _places(items: list[Any], matched: dict[int, int]) -> Labels:
    gaps = _gaps(len(items), matched).items()
    return [(position, (before, len(gap), place)) for before, gap in gaps for place, position in enumerate(gap)]


def _gaps(count: int, matched: dict[int, int]) -> dict[int, list[int]]:
    """Return the positions that have no match, by the old position of the matched item before them, or by -1."""
    gaps: dict[int, list[int]] = {}
    before = -1
    for position in range(count):
        if position in matched:
            before = matched[position]
        else:
            gaps.setdefault(before, []).append(position)
    return gaps


def _known_value(kind: Type, data: bytes) -> Any:
    """Return a value that is equal for items whose known fields are. A record has all of them, in their order."""
    kind = _variant(kind, data)
    try:
        found = json.loads(_known_part(kind, data))
    except ValueError:
        return repr(data)
    if kind.name != "record" or not isinstance(found, dict):
        return found
    return {each.stored: found.get(each.stored, json.loads(each.default or "null")) for each in kind.fields}


def _variant(kind: Type, data: bytes) -> Type:
    """Return the type of this value, if `kind` has variants and it is one of them."""
    return kind if kind.traits.variants is None else kind.traits.variants.type_of(data) or kind


def _known_part(kind: Type, data: bytes) -> bytes:
    kind = _variant(kind, data)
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
