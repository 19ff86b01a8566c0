"""Finds the place and the type of a field by its name, and makes the compiled reader's `Column` for it. Pure.

A name is a field of the record, or a path such as "address.city". A key that is not made of fields is "key", and its
parts are "key.0", "key.1" and so on, or have the names of its NamedTuple. A value that is no record is "value".
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from nokv._ext.typed.fields import Column
from nokv._ext.typed.kinds import Kind
from nokv.api.schema.layouts import layout_codec
from nokv.api.schema.model import Layout, Schema, Type
from nokv.api.schema.spellings import compile_type
from nokv.errors import UsageError

type Path = tuple[tuple[Type, int], ...]
"""Each record on the way to a field, with the number of the field that is taken there."""


@dataclass(frozen=True, slots=True)
class Place:
    """Where a field is stored. `source`, `form` and `position` are those of a `Column`.

    `type` is optional if a record on the `path` is. If the name passes through a list of records, `type` is that list,
    and `item_path` leads from each of its items to an `item_type`. For any other list, that is the type of its
    items."""

    name: str
    source: str
    form: str
    type: Type
    position: int = 0
    path: Path = ()
    item_path: Path = ()
    item_type: Type | None = None

    @property
    def indexed_type(self) -> Type:
        """The type that an index has for this field, which for a list is that of one item."""
        return self.item_type or self.type


class Paths:
    """The fields of one schema."""

    def __init__(self, schema: Schema) -> None:
        self.schema = schema
        self._kinds: dict[int, tuple[Type, Kind]] = {}  # by the id of the type, which the entry keeps alive

    def kind_of(self, kind: Type) -> Kind:
        if id(kind) not in self._kinds:
            self._kinds[id(kind)] = kind, compile_type(kind)
        _, compiled = self._kinds[id(kind)]
        return compiled

    def names(self) -> list[str]:
        """Return the names that together cover a whole row: those of the key's parts, and those of the fields."""
        key, value = self.schema.key, self.schema.value
        fields = [each.name for each in value.type.fields] if value.form == "json" else []
        fields = fields or _part_names("value", value, taken=[])
        return fields if self.schema.key_fields else _part_names("key", key, taken=fields) + fields

    def place(self, name: str, *, prefers_key: bool = False) -> Place:
        """Return the place of a field. Raise UsageError if there is none.

        With `prefers_key`, a field that is a part of the key is taken from there."""
        if not isinstance(name, str):
            raise UsageError(f"the name of a field is a text, not {name!r}")
        schema = self.schema
        first, *rest = name.split(".")
        if prefers_key and name in schema.key_fields:
            found = _in_layout(name, "key", schema.key, [str(schema.key_fields.index(name))] * schema.key.is_tuple)
        elif schema.value.form == "json" and schema.value.type.field_named(first) is not None:
            found = _in_json(name, schema.value.type, [first, *rest])
        elif first in ("key", "value"):
            found = _in_layout(name, first, schema.key if first == "key" else schema.value, rest)
        else:
            found = None if first.isdigit() else _in_layout(name, "key", schema.key, [first, *rest])
        if found is None:
            raise UsageError(f"there is no field {name!r}", hint=f"the fields are {', '.join(self.names())}")
        return found

    def column(self, place: Place, convert: Callable[[Any], Any] | None = None, *, by_item: bool = False) -> Column:
        """Return the column that reads a place. With `by_item`, an index takes the items of a list from it."""
        if place.form == "tuple":
            layout = self.schema.key if place.source == "key" else self.schema.value
            return Column(place.name, place.source, "bytes", convert=convert or layout_codec(layout).decode)
        if place.form != "json":
            return Column(place.name, place.source, place.form, position=place.position, convert=convert)
        item_type = place.item_type if by_item else None
        return Column(
            place.name,
            place.source,
            place.form,
            path=[(self.kind_of(record), number) for record, number in place.path],
            kind=self.kind_of(place.type),
            item_path=[(self.kind_of(record), number) for record, number in place.item_path],
            item_kind=None if item_type is None else self.kind_of(item_type),
            convert=convert,
        )


def _part_names(source: str, layout: Layout, taken: list[str]) -> list[str]:
    if not layout.is_tuple:
        return [] if source in taken else [source]
    parts = [each.name for each in layout.type.fields]
    return [f"{source}.{name}" if name.isdigit() or name in taken or source == "value" else name for name in parts]


def _in_layout(name: str, source: str, layout: Layout, steps: list[str]) -> Place | None:
    if layout.form == "json":
        return _in_json(name, layout.type, steps)
    if not steps:
        if layout.form == "opaque":
            return Place(name, source, "bytes", Type("bytes"))
        return Place(name, source, "tuple" if layout.is_tuple else layout.form, layout.type)
    if layout.is_tuple and len(steps) == 1:
        for position, part in enumerate(layout.type.fields):
            if steps[0] in (part.name, str(position)):
                return Place(name, source, "parts", part.type, position)
    return None


def _in_json(name: str, root: Type, steps: list[str]) -> Place | None:
    path, kind, steps = _followed(root, steps)
    if kind.name != "list" or kind.items is None:
        return None if steps else Place(name, "value", "json", kind, path=path)
    item_path, item_type, steps = _followed(kind.items, steps)
    return None if steps else Place(name, "value", "json", kind, path=path, item_path=item_path, item_type=item_type)


def _followed(kind: Type, steps: list[str]) -> tuple[Path, Type, list[str]]:
    """Follow the steps through records. Return the path, the type that it leads to, and the steps that are left."""
    path: list[tuple[Type, int]] = []
    while steps and (found := kind.field_named(steps[0])) is not None:
        number, field = found
        path.append((kind, number))
        kind, steps = field.type, steps[1:]
    if not kind.is_optional and any(record.is_optional for record, _ in path):
        kind = replace(kind, is_optional=True)
    return tuple(path), kind, steps
