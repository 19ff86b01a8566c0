"""Prepares the compiled reader for `scan(fields=)`, `summary` and `columns`, of a family or of one of its indexes.
Pure."""

import enum
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from nokv._ext.typed.fields import Column, FieldReader, Summarizer, Summary
from nokv._ext.typed.rows import RowCodec
from nokv.api.schema.keepers import index_places
from nokv.api.schema.model import SCALARS, Definition, Schema, Type
from nokv.api.schema.paths import Paths, Place
from nokv.errors import UsageError

type Names = str | Sequence[str]
type Row = Any
"""What the compiled reader takes: (key, value), (key, value, entry), or only an entry, or only a key."""

NUMBERS = ("int", "float", "decimal", "bool")
PREPARED_MAX = 256


@dataclass(frozen=True, slots=True)
class SummarySource:
    """A summary that needs none of the program's classes, so that the stores of a cluster can compute it. `enums` has
    the class of each field in `by` that is an enum, and None for the others."""

    schema: Schema
    index: Definition | None
    field: str | None
    by: tuple[str, ...]
    enums: tuple[Any, ...]


@dataclass(frozen=True, slots=True)
class SummaryPlan:
    """One kind of call of `summary`. It needs no records unless `reads_records` is true."""

    reader: FieldReader
    group_count: int | None
    """The number of fields in `by`, or None without that."""
    is_tuple: bool
    reads_records: bool
    source: SummarySource | None

    def begin(self) -> Summarizer:
        return Summarizer(self.reader, self.group_count or 0)

    def result(self, summarizer: Summarizer) -> Any:
        groups = summarizer.groups
        if self.group_count is None:
            return groups[()] if groups else Summary()
        try:
            order = sorted(groups)
        except TypeError:
            order = sorted(groups, key=_sort_key)
        if self.is_tuple and self.group_count == 1:
            return {(group,): groups[group] for group in order}
        return groups if order == list(groups) else {group: groups[group] for group in order}


def _sort_key(group: Any) -> Any:
    """Sort as the parts of a key do: None first, enums by their values, and datetimes without a time zone first."""
    if isinstance(group, tuple):
        return True, tuple(map(_sort_key, group))
    if group is None:
        return (False,)
    group = group.value if isinstance(group, enum.Enum) else group
    kind = "" if isinstance(group, (int, float)) else type(group).__name__
    return True, kind, getattr(group, "tzinfo", None) is not None, group


class FieldReads:
    """The readers for the rows of one `schema`, or for those of its `index`.

    `codec` decodes the rows with a program's classes. Without it, a record is read as a dict, and an enum as its
    value."""

    def __init__(
        self, schema: Schema, codec: RowCodec[Any, Any] | None = None, index: Definition | None = None
    ) -> None:
        self.paths = Paths(schema)
        self._codec = codec
        self._index = index
        self._indexed = {} if index is None else {each.name: each for each in index_places(self.paths, index)}
        self._runs_code = codec is not None and any(kind.traits.runs_code for kind in schema.value.type.nested())
        self._prepared: dict[object, Any] = {}

    def _once[T](self, prepare: Callable[..., T], *arguments: Any) -> T:
        key = prepare.__name__, arguments
        try:
            return self._prepared[key]  # type: ignore[no-any-return]
        except KeyError:
            if len(self._prepared) >= PREPARED_MAX:
                self._prepared.clear()
        except TypeError:
            if any(isinstance(each, list) for each in arguments):
                return self._once(prepare, *(tuple(each) if isinstance(each, list) else each for each in arguments))
            raise UsageError(f"fields are named by a text or a tuple of texts, not by {arguments!r:.100}") from None
        found = self._prepared[key] = prepare(*arguments)
        return found

    # -- scan(fields=) ------------------------------------------------------------------------------------------------
    def decoder(self, fields: Names, *, keys: bool) -> Callable[[Row], Any]:
        """Return a function that gives the fields of a row, or with `keys` a pair of its key and those."""
        return self._once(self._decoder, fields, keys)

    def _decoder(self, fields: Names, keys: bool) -> Callable[[Row], Any]:
        names = _names(fields)
        if not names:
            raise UsageError("fields= names no field", hint="values=False yields only the keys")
        places = [self._place(name) for name in names]
        reader = self._reader([Place("key", "key", "whole", Type("any"))] * keys + places)
        if isinstance(fields, str):
            return reader.tuple_of if keys else reader.first_of
        return reader.first_and_rest if keys else reader.tuple_of

    # -- summary ------------------------------------------------------------------------------------------------------
    def summary(self, field: str | None, by: Names | None) -> SummaryPlan:
        return self._once(self._summary, field, by)

    def _summary(self, field: str | None, by: Names | None) -> SummaryPlan:
        names = [] if by is None else _names(by)
        if field is None and self._index is None and self.paths.schema.value.type.name in NUMBERS:
            field = "value"
        places = [self._stored_near(name) for name in (names if field is None else [*names, field])]
        for place in places:
            if place.type.name in ("list", "dict", "record") and place.form != "tuple":
                raise UsageError(
                    f"the field {place.name!r} cannot be summarized or grouped, because its type is {place.type}",
                    hint="name a field inside it; an index on a list has a row for each item",
                )
        reads_records = any(place.source == "value" for place in places)
        reader = self._reader(places, has_entries=not reads_records)
        source = self._source(field, names, places, reads_records=reads_records)
        return SummaryPlan(reader, None if by is None else len(names), not isinstance(by, str), reads_records, source)

    def _source(
        self, field: str | None, by: list[str], places: list[Place], *, reads_records: bool
    ) -> SummarySource | None:
        """Return None if a summary needs the program's classes, or the records behind the entries of an index."""
        if reads_records and (self._runs_code or self._index is not None):
            return None
        for place in places:
            is_opaque = place.source == "key" and self.paths.schema.key.form == "opaque"
            if is_opaque or place.type.name not in SCALARS or place.item_path:
                return None
        enums = [place.type.traits.origin if self._codec is not None else None for place in places]
        if any(enums[len(by) :]):  # The members have their own order.
            return None
        return SummarySource(self.paths.schema, self._index, field, tuple(by), tuple(enums[: len(by)]))

    def _stored_near(self, name: str) -> Place:
        """Return the place of a field in the entries or in the key, if they have it, so that no record need be read."""
        place = self._indexed.get(name)
        if self._index is not None and place is not None:
            kind = place.indexed_type
            if not (self._index.casefold and kind.name == "str") or place.item_type is not None:
                return Place(name, "entry", "parts", kind, self._index.fields.index(name))
        return self._place(name, prefers_key=True)

    # -- columns ------------------------------------------------------------------------------------------------------
    def plain(self, names: Sequence[str]) -> tuple[list[Place], FieldReader]:
        """Return the places of these fields, or of all, and a reader that gives them without the program's classes."""
        return self._once(self._plain, tuple(names))

    def _plain(self, names: Sequence[str]) -> tuple[list[Place], FieldReader]:
        places: list[Place] = []
        for name in names or self.paths.names():
            place = self.paths.place(name)
            if place.item_path:
                raise UsageError(f"the path {name!r} leads through a list", hint="read the whole list as one column")
            parts = [f"{name}.{part.name}" for part in place.type.fields] if place.form == "tuple" else []
            places += map(self.paths.place, parts) if parts else [place]
        return places, self._reader_of([self.paths.column(place) for place in places])

    # -- readers ------------------------------------------------------------------------------------------------------
    def _place(self, name: str, *, prefers_key: bool = False) -> Place:
        value = self.paths.schema.value
        if self._codec is not None and value.type.name == "any" and name.split(".")[0] not in ("key", "value"):
            return Place(name, "value", "json", value.type)  # Only the decoded value can tell whether it has the field.
        return self.paths.place(name, prefers_key=prefers_key)

    def _reader(self, places: list[Place], *, has_entries: bool = False) -> FieldReader:
        columns = [self._column(place) for place in places]
        if self._codec is None or has_entries:
            return FieldReader(columns, entry_parts=0 if self._index is None else len(self._index.fields))
        if all(map(self._is_plain, places)):
            return self._reader_of(columns)

        # Only the program's class can make some of the objects.
        codec = self._codec
        others = FieldReader([column for column, place in zip(columns, places, strict=True) if place.source != "value"])

        def from_record(row: Row) -> tuple[Any, ...]:
            record, found = codec.value_at(row[0], row[1]), iter(others.tuple_of(row))
            return tuple(self._part_of(record, place) if place.source == "value" else next(found) for place in places)

        return FieldReader(columns, fallback=from_record, only_falls_back=True)

    def _reader_of(self, columns: list[Column]) -> FieldReader:
        """Return a reader that leaves unusual rows to the program's class, and then reads what that class would
        write."""
        direct, codec = FieldReader(columns), self._codec
        if codec is None:
            return direct

        def rewritten(row: Row) -> tuple[Any, ...]:
            key, value, *entry = row
            codec.key_of(key)  # This raises if the key is what does not fit.
            return direct.tuple_of((key, bytes(codec.value_bytes(codec.value_at(key, value))), *entry))

        return FieldReader(columns, fallback=rewritten, only_falls_back=self._runs_code)

    def _is_plain(self, place: Place) -> bool:
        """Return True if the compiled reader makes the same object as the program's class."""
        kind = place.type
        if place.source != "value" or (kind.name in SCALARS and not place.item_path):
            return True
        if kind.name != "list" or kind.items is None or place.item_path:
            return False
        return kind.traits.origin is list and kind.items.name in SCALARS and kind.items.traits.origin is None

    def _column(self, place: Place) -> Column:
        codec = self._codec
        is_whole_key = place.source == "key" and (
            place.form in ("whole", "tuple") or self.paths.schema.key.form == "opaque"
        )
        if is_whole_key and codec is not None:
            if self.paths.schema.key.form in ("str", "int"):
                return Column(place.name, "key", self.paths.schema.key.form)
            return Column(place.name, "key", "bytes", convert=codec.key_of)
        if place.form == "whole":
            return self.paths.column(replace(place, form="tuple"))
        is_enum = codec is not None and place.type.name in SCALARS
        return self.paths.column(place, place.type.traits.origin if is_enum else None)

    def _part_of(self, record: Any, place: Place) -> Any:
        steps = place.name.split(".")
        is_whole = steps[0] == "value" and self.paths.schema.value.type.field_named("value") is None
        return _followed(record, steps[is_whole:])


def _followed(value: Any, steps: list[str]) -> Any:
    for at, step in enumerate(steps):
        if isinstance(value, (list, tuple, set, frozenset)) and not hasattr(value, step):
            return value[int(step)] if step.isdigit() else [_followed(item, steps[at:]) for item in value]  # type: ignore[index]
        value = value.get(step) if isinstance(value, dict) else getattr(value, step, None)
    return value


def _names(fields: Names) -> list[str]:
    if not isinstance(fields, (str, tuple, list)):
        raise UsageError(f"fields are named by a text or a tuple of texts, not by {fields!r:.100}")
    return [fields] if isinstance(fields, str) else list(fields)
