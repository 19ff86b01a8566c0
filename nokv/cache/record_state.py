"""The state of a pydantic model or a msgspec struct that its JSON leaves out, and that `==` ignores.

Programs still depend on it: `model_dump(exclude_unset=True)` asks which fields were set, and the sum of a time and a
duration depends on the time's zone. A stored record therefore has a supplement.

A record may hold thousands of objects, and a Python call for each would cost far more than their JSON. So all objects
of one class are taken apart together, into one *column* of values for each field. Annotations are not consulted,
because a `str` field may hold an enum.

There are three entry points: `supplement` and its inverse for a value, `key_json` for a key, and `changed_type` for
the result of a memoized function. A *plain* value is one that JSON has as it is, and a set is *shuffled* if its order
depends on the process's hash seed.
"""

import builtins
import contextlib
import dataclasses
import enum
import functools
import json
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime
from decimal import Decimal
from itertools import chain
from operator import attrgetter
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from nokv.api.equality import COLLECTIONS, is_record
from nokv.cache.classes import class_name

_PLAIN = frozenset({str, int, float, bool, type(None)})
_CONTAINERS = (dict, *COLLECTIONS)
# A record's field may hold a whole number in place of its declared type. It comes back as an equal number of that type.
_WIDENINGS = ((int, float), (int, Decimal))
_SETS = (set, frozenset)
_MAPPINGS = (dict, getattr(builtins, "frozendict", dict))  # Python 3.14 has no frozendict.
_UNSET = "-"  # A supplement lists a model's unset fields under this key, which cannot be the name of a field.
_fields_set = attrgetter("__pydantic_fields_set__")
_zone = attrgetter("tzinfo")


def supplement(value: Any) -> Any:
    """Return the unset fields and the time zones in `value`, or None if it has neither.

    See docs/internals/formats/cache.md.
    """
    return _build_supplement(value) if _need_supplement([value]) else None


def _need_supplement(values: list[Any]) -> bool:
    """Return True if any of these values has an unset field or a named time zone, at any depth."""
    for kind, group in _by_class(values).items():
        if issubclass(kind, datetime):
            zone_classes = set(map(type, map(_zone, group)))
            if any(issubclass(zone_class, ZoneInfo) for zone_class in zone_classes):
                return True
        elif _have_unset_fields(kind, group) or any(map(_need_supplement, _columns(kind, group))):
            return True
    return False


def _build_supplement(value: Any) -> Any:
    """Return [zone, fold] for a time, and otherwise a dict of the parts' supplements. Return None if it is empty."""
    if isinstance(value, datetime):
        zone = value.tzinfo
        return [zone.key, value.fold] if isinstance(zone, ZoneInfo) and zone.key else None
    found = {}
    for name, part in _parts(value).items():
        if type(part) not in _PLAIN and (inner := _build_supplement(part)):
            found[name] = inner
    if unset := _unset_fields(value):
        found[_UNSET] = unset
    return found or None


def with_supplement(value: Any, stored: Any) -> Any:
    """Return a freshly decoded `value` with the state that `supplement` has saved. It may be changed in place.

    Parts that the value no longer has, because its class has changed, are ignored."""
    if isinstance(stored, list):
        zone, fold = stored
        return _in_zone(value, ZoneInfo(zone), fold) if isinstance(value, datetime) else value
    if hasattr(value, "model_fields_set"):
        value.model_fields_set.difference_update(stored.get(_UNSET, ()))
        if stored.keys() == {_UNSET}:
            return value
    parts = _parts(value)
    restored = {name: with_supplement(part, stored[name]) for name, part in parts.items() if name in stored}
    replaced = {name: part for name, part in restored.items() if part is not parts[name]}
    if not replaced:
        return value
    if is_record(value):
        _set_fields(value, replaced)
        return value
    return _with_items(value, list((parts | replaced).values()))


def key_json(value: Any, data: bytes, decode: Callable[[bytes], Any]) -> bytes:
    """Return the record's JSON `data` in a form that is the same in every process, because its sets are sorted.

    In JSON, a set looks like a list, whose order must stay. So this sorts the lists that might be sets, and keeps the
    new order only where the JSON is still decoded to an equal record."""
    sets = list(_shuffled_sets([value])) if b"[" in data else []
    if not sets:
        return data
    tree = json.loads(data)

    def encode_if_equal() -> bytes | None:
        text = json.dumps(tree, separators=(",", ":")).encode()
        with contextlib.suppress(Exception):  # A validator may raise anything for a list in another order.
            if decode(text) == value:
                return text
        return None

    def sort_sets(lists: list[list[Any]]) -> None:
        """Sort the lists that stand for sets. They are tried together, because each trial decodes the whole record."""
        given = [each.copy() for each in lists]
        for each in lists:
            each.sort(key=repr)
        if lists and encode_if_equal() is None:  # Only a set stays equal in another order.
            for each, items in zip(lists, given, strict=True):
                each[:] = items
            if half := len(lists) // 2:  # Bisect, to find the real lists among them.
                sort_sets(lists[:half])
                sort_sets(lists[half:])

    # 1. Collect the lists of the JSON, by their depth.
    levels = [[tree]]
    while inner := [item for node in levels[-1] for item in _items(node) if isinstance(item, (dict, list))]:
        levels.append(inner)
    lists_by_level = [[node for node in level if isinstance(node, list)] for level in levels]

    # 2. Choose the candidates. A wrong one costs several trials, so a set is recognised by its items where possible,
    # and otherwise by its size.
    set_counts = Counter(map(_plain_items, sets))
    list_counts = Counter(map(_plain_items, chain.from_iterable(lists_by_level)))
    recognised = {items for items, count in set_counts.items() if items is not None and list_counts[items] >= count}
    sizes = {len(each) for each in sets if _plain_items(each) not in recognised}

    # 3. Sort the deepest first, because the order of a set's items depends on that of the sets inside them.
    for lists in reversed(lists_by_level):
        sort_sets([each for each in lists if len(each) in sizes or _plain_items(each) in recognised])
    return encode_if_equal() or data


def _plain_items(items: Iterable[Any]) -> frozenset[Any] | None:
    """Return the items as JSON usually has them, or None unless all are plain values or enums of such."""
    values = [item.value if isinstance(item, enum.Enum) else item for item in items]
    return frozenset(values) if _PLAIN.issuperset(map(type, values)) else None


def _shuffled_sets(values: list[Any]) -> Iterator[Any]:
    """Yield the shuffled sets in these values, at any depth."""
    for kind, group in _by_class(values).items():
        if issubclass(kind, _SETS):
            yield from filter(_is_shuffled, group)
        for column in _columns(kind, group):
            yield from _shuffled_sets(column)


def _is_shuffled(items: Any) -> bool:
    """Return True if the order of a set may differ between processes. Other sets are stored in their own order."""
    return len(items) > 1 and not all(map(_has_fixed_hash, items))


def _has_fixed_hash(item: Any) -> bool:
    return all(map(_has_fixed_hash, item)) if isinstance(item, tuple) else isinstance(item, (int, float, Decimal, UUID))


def changed_type(given: list[Any], found: list[Any]) -> str | None:
    """Return a clause that names a part of the values `given` whose type differs in `found`, or None if none does."""
    if len(given) != len(found):
        return "a collection would come back with another size"
    if list(map(type, given)) != list(map(type, found)):
        for old, new in dict.fromkeys(zip(map(type, given), map(type, found), strict=True)):
            if old is not new and (old, new) not in _WIDENINGS:
                return f"a {old.__name__} would come back as a {new.__name__}"
    found_groups = _by_class(found)
    for kind, group in _by_class(given).items():
        columns = zip(_columns(kind, group), _columns(kind, found_groups[kind]), strict=True)
        keys = [(list(chain(*group)), list(chain(*found_groups[kind])))] if issubclass(kind, _MAPPINGS) else []
        for old_column, new_column in chain(columns, keys):
            if (change := changed_type(old_column, new_column)) is not None:
                return change
    return None


def _by_class(values: list[Any]) -> dict[type, list[Any]]:
    """Return the values that are not plain, by their class."""
    kinds = set(map(type, values))
    if kinds <= _PLAIN:
        return {}
    if len(kinds) == 1:
        return {kinds.pop(): values}
    groups = defaultdict[type, list[Any]](list)
    for value in values:
        if type(value) not in _PLAIN:
            groups[type(value)].append(value)
    return groups


def _columns(kind: Any, group: list[Any]) -> list[list[Any]]:
    """Return the parts of objects of one class. Several records have a list for each field."""
    if issubclass(kind, (list, tuple)):
        return [list(chain.from_iterable(group))]
    if issubclass(kind, _SETS):
        return [list(chain.from_iterable(map(_in_stable_order, group)))]
    if issubclass(kind, _CONTAINERS + _MAPPINGS):
        return [list(chain.from_iterable(map(_items, group)))]
    names = _field_names(kind)
    if _is_model(kind):  # Reading a deprecated field as an attribute would warn.
        states = list(map(vars, group))
        columns = [[state.get(name, ...) for state in states] for name in names]
    else:
        columns = [[getattr(record, name, ...) for record in group] for name in names]
    if names and len(group) == 1:  # The fields of a single record form one column, which saves a call for each.
        return [list(chain.from_iterable(columns))]
    return columns


def _in_stable_order(items: Any) -> list[Any]:
    """Return the items of a set in an order that every process agrees on, even if they contain sets themselves."""
    return sorted(items, key=repr if _PLAIN.issuperset(map(type, items)) else _sort_key)


def _sort_key(value: Any) -> str:
    """Return a text for a value that does not depend on the order of the sets inside it."""
    columns = _columns(type(value), [value])
    if not columns:
        return repr(value)
    parts = columns[0]  # a single object has all its parts in one column
    return f"{class_name(type(value))}{list(map(_sort_key, parts))}"


def _items(collection: Any) -> Any:
    if isinstance(collection, _MAPPINGS):
        return collection.values()
    if isinstance(collection, _SETS):
        return sorted(collection, key=repr)  # The order of a set differs between processes.
    return collection


def _parts(value: Any) -> dict[str, Any]:
    """Return the fields of a record by name, or the items of a collection by position."""
    kind: type = type(value)
    if isinstance(value, _CONTAINERS):
        return {str(position): item for position, item in enumerate(_items(value))}
    if _is_model(kind):
        state = vars(value)
        return {name: state.get(name) for name in _field_names(kind)}
    return {name: getattr(value, name, None) for name in _field_names(kind)}


@functools.lru_cache(maxsize=256)
def _field_names(kind: Any) -> tuple[str, ...]:
    if hasattr(kind, "__dataclass_fields__"):
        return tuple(field.name for field in dataclasses.fields(kind))
    if hasattr(kind, "__attrs_attrs__"):
        return tuple(field.name for field in kind.__attrs_attrs__)
    return tuple(kind.model_fields if _is_model(kind) else getattr(kind, "__struct_fields__", ()))


@functools.lru_cache(maxsize=256)
def _is_model(kind: type) -> bool:
    return hasattr(kind, "model_fields_set")


def _have_unset_fields(kind: type, group: list[Any]) -> bool:
    if not _is_model(kind):
        return False
    has_all_fields = set(_field_names(kind)).issubset
    return not all(map(has_all_fields, map(_fields_set, group)))


def _unset_fields(value: Any) -> list[str]:
    kind: type = type(value)
    return [name for name in _field_names(kind) if name not in _fields_set(value)] if _is_model(kind) else []


def _in_zone(time_read: datetime, zone: ZoneInfo, fold: int) -> datetime:
    """Return the same instant in `zone`. `astimezone` alone would change a clock time that the zone skips."""
    named = time_read.replace(tzinfo=zone, fold=fold)
    return named if named.utcoffset() == time_read.utcoffset() else time_read.astimezone(zone)


def _set_fields(record: Any, fields: dict[str, Any]) -> None:
    """Set fields without validation, also in a frozen record."""
    for name, item in fields.items():
        if hasattr(record, "__struct_fields__"):
            from msgspec.structs import force_setattr

            force_setattr(record, name, item)
        else:
            object.__setattr__(record, name, item)


def _with_items(collection: Any, items: list[Any]) -> Any:
    """Return the collection with these items, or for a dict these values, in place of its own."""
    if isinstance(collection, dict):
        collection.update(zip(list(collection), items, strict=True))
        return collection
    if isinstance(collection, tuple):
        return tuple.__new__(type(collection), items)
    if isinstance(collection, deque):
        return deque(items, collection.maxlen)
    return type(collection)(items)
