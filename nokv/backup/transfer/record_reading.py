"""Turns the rows of a file into the records of a declared family.

The reader of each format gives every row as a JSON object of its cells. This module finds the field of each column,
converts its cells by the declared type (record_cells.py), and makes the key. So the stored records have the spellings
that a program would have written, whatever the file had.
"""

import json
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from nokv._ext.typed.entries import Keeper
from nokv._ext.typed.fields import FieldReader
from nokv.api.schema import model
from nokv.api.schema.layouts import layout_codec
from nokv.api.schema.paths import Place
from nokv.api.schema.reading import FieldReads
from nokv.api.types import Row
from nokv.backup.transfer.bad_rows import BadRow, shown
from nokv.backup.transfer.cells import ODD_KEY, ODD_VALUE, from_cell
from nokv.backup.transfer.json_rows import json_row
from nokv.backup.transfer.reading import NAMES_SHOWN_MAX, Layout, check_sizes, expiry_of, from_base64, located_error
from nokv.backup.transfer.record_cells import (
    BadCell,
    Number,
    default_of,
    embedded_json,
    expiry_column,
    holds_bytes,
    is_untyped,
    json_reader,
    parse_cells,
    quote,
    scalar_reader,
    table_columns,
)
from nokv.errors import UsageError

PLANS_MAX = 256
UUID_BYTES = 16
RAW_HINT = "--raw takes a file of stored keys and values"
_NUMBER_HINT = "an import gives no numbers: give each new row one that no record has, or call `add` in a program"
_ROW_NUMBER = "\0"  # stands for the column of a part that --number-rows fills

type Cells = dict[str, Any]


def reads_records(keeper: Keeper, *, is_keyed: bool) -> bool:
    """Return True if a file is read by the fields of this family. Otherwise its rows are stored as in any other."""
    schema = keeper.declaration.schema
    # With key columns, a value without fields is the whole row.
    return table_columns(FieldReads(schema)) is not None and (not is_keyed or bool(schema.value.type.fields))


@dataclass(frozen=True, slots=True)
class _Plan:
    """The meaning of one list of columns. `columns` has the column of each place, or None if the row lacks it."""

    columns: list[str | None]
    expiry: str | None


class RecordReader:
    """Converts the rows of one file, whose format is `kind`, with the user's options in `layout`."""

    def __init__(self, keeper: Keeper, name: str, kind: str, layout: Layout) -> None:
        self._keeper = keeper
        self._name = name
        self._kind = kind
        self._layout = layout
        self._is_csv = kind in ("csv", "tsv")
        self._schema = schema = keeper.declaration.schema
        reads = FieldReads(schema)
        self._places, _ = reads.plain(())
        self._key_width = sum(place.source == "key" for place in self._places)
        self._key_fields = FieldReader([reads.paths.column(reads.paths.place(name)) for name in schema.key_fields])
        self._encode_key = _encoder(schema.key)
        self._encode_value = None if schema.value.form == "json" else _encoder(schema.value)
        self._template = "%s"
        if schema.value.type.fields:
            labels = (quote(field.stored).replace("%", "%%") for field in schema.value.type.fields)
            self._template = "{" + ",".join(f"{label}:%s" for label in labels) + "}"
        self._numbered_fields = schema.key_fields if schema.key.form == "int" else ()
        self._wanted = self._column_names()
        self._readers = list(map(self._cell_reader, self._places))
        self._plans: dict[tuple[str, ...], _Plan | None] = {}
        self._rows = 0

    def batches(self, batches: Iterable[list[Row]]) -> Iterator[list[Row]]:
        """Convert batches whose values are the cells. Raise UsageError for the first row that does not fit."""
        for batch in batches:
            rows = []
            try:
                for _number, cells, _expiry in batch:
                    rows.append(self._row(cells.decode()))
                    self._rows += 1
            except (ValueError, RecursionError, UsageError) as error:
                raise _located(self._name, self._rows + 1, self._kind, error, self._keeper.name) from None
            yield rows

    # -- columns ------------------------------------------------------------------------------------------------------
    def _column_names(self) -> list[str]:
        """Return the name under which the file has each place. --key-column and --number-rows choose those of a key."""
        names, keys = [place.name for place in self._places], self._layout.keys()
        if keys is None:
            return names
        given = keys.names + [_ROW_NUMBER] * self._layout.number_rows
        if self._schema.key_fields:
            if list(map(_folded, given)) == list(map(_folded, self._schema.key_fields)):
                return names
        elif len(given) == self._key_width:
            return given + names[self._key_width :]
        key = ", ".join(self._schema.key_fields) or self._schema.key
        raise UsageError(
            f"the key of the family {self._keeper.name!r} is {key}, which --key-column and --number-rows do not make",
            hint=f"without them, the file needs these columns: {_listed(names)}",
        )

    def _plan(self, columns: tuple[str, ...]) -> _Plan | None:
        """Match the columns of a row with the places. Return None if they are a stored key and its value."""
        if {"key", "value"} <= set(columns) and not {"key", "value"} <= set(self._wanted) and not self._layout.keys():
            return None
        names = {self._decoded(column): column for column in columns}
        wanted = [*self._wanted, expiry_column(self._places)]
        stored = [field.stored if (field := _field_of(place)) else "" for place in self._places]

        def column_of(name: str, stored_name: str) -> str | None:
            if name in names:
                return names[name]
            spellings = {_folded(name), _folded(stored_name or name)}
            alike = [column for text, column in names.items() if text not in wanted and _folded(text) in spellings]
            return alike[0] if len(alike) == 1 else None

        *found, expiry = map(column_of, wanted, [*stored, ""], strict=True)
        unknown = [column for column in columns if column not in (*found, expiry)]
        if unknown and (not self._layout.drop_fields or len(unknown) == len(columns)):
            other = "--drop-fields leaves other columns out"
            if self._is_csv and len(unknown) == len(columns):
                other = "if the header is further down: --skip-lines N; if there is none: --columns NAMES"
            raise BadRow(
                f"the column {shown(unknown[0])} is not a field of the family {self._keeper.name!r}",
                f"its columns are {_listed([name for name in self._wanted if name != _ROW_NUMBER])}; {other}",
            )
        return _Plan(found, expiry)

    def _decoded(self, text: str) -> str:
        is_marked = self._is_csv and not self._layout.verbatim and ODD_VALUE.match(text)
        return from_cell(text).decode() if is_marked else text

    # -- rows ---------------------------------------------------------------------------------------------------------
    def _row(self, text: str) -> Row:
        cells: Cells = parse_cells(text)
        columns = tuple(cells)
        try:
            plan = self._plans[columns]
        except KeyError:
            if len(self._plans) == PLANS_MAX:
                self._plans.clear()
            plan = self._plans[columns] = self._plan(columns)
        key, value, expiry = self._stored_row(cells, text) if plan is None else self._record(cells, plan)
        check_sizes(key, value)
        self._keeper.check(key, value)
        return key, value, expiry

    def _stored_row(self, cells: Cells, text: str) -> Row:
        """Convert a row that has a stored key and its value, as the export of a family without a declaration has."""
        key, value, expiry = json_row(json.loads(text), text, drop_fields=self._layout.drop_fields)
        if self._is_csv and not self._layout.verbatim:
            key = from_cell(cells["key"]) if ODD_KEY.match(cells["key"]) else key
            value = from_cell(cells["value"]) if ODD_VALUE.match(cells["value"]) else value
        return key, value, expiry

    def _record(self, cells: Cells, plan: _Plan) -> Row:
        items = []
        for place, wanted, column, read in zip(self._places, self._wanted, plan.columns, self._readers, strict=True):
            try:
                if place.name in self._numbered_fields and (column is None or cells[column] in ("", None)):
                    raise BadCell("is missing", _NUMBER_HINT)  # Its default would be the key of all such rows.
                if column is not None:
                    items.append(read(cells[column]))
                else:
                    items.append(read(Number(self._rows)) if wanted == _ROW_NUMBER else _missing(place))
            except BadRow as error:
                named = error if isinstance(error, BadCell) else BadCell(f"cannot be read: {error}", error.hint)
                named.path.insert(0, place.name)
                raise named from None
        parts, items = items[: self._key_width], items[self._key_width :]
        value = (self._template % tuple(items)).encode() if self._encode_value is None else self._encode_value(items)
        key = self._encode_key(parts or self._key_fields.tuple_of((b"", value)))
        return key, value, None if plan.expiry is None else expiry_of(cells[plan.expiry])

    def _cell_reader(self, place: Place) -> Callable[[Any], Any]:
        """Return the function that gives the JSON of a cell if the place is within JSON, and otherwise its object."""
        kind, from_parquet = place.type, self._kind == "parquet"
        takes_bytes, decodes = kind.name not in ("dict", "record", "any"), not self._layout.verbatim
        convert: Callable[[Any], Any]
        if holds_bytes(place):
            convert = scalar_reader(model.Type("utf8", kind.is_optional))
        elif place.form != "json":
            convert = scalar_reader(kind, from_parquet=from_parquet)
        elif is_untyped(kind) and (self._is_csv or not place.path):
            convert = embedded_json
        else:
            convert = json_reader(kind, from_parquet=from_parquet and kind.name != "utf8")

        def from_bytes(data: bytes) -> Any:
            if holds_bytes(place):
                return data
            if kind.name == "uuid" and len(data) == UUID_BYTES:  # a binary column without the type UUID
                return convert(data.hex())
            try:
                return convert(data.decode())
            except UnicodeDecodeError:
                raise BadCell(f"is binary, and not {kind}", RAW_HINT) from None

        def from_json(cell: Any) -> Any:
            if type(cell) is dict and takes_bytes and cell.keys() == {"b64"} and type(cell["b64"]) is str:
                is_base64 = kind.name == "bytes" and place.form == "json"
                return convert(cell["b64"]) if is_base64 else from_bytes(from_base64(cell["b64"]))
            return convert(cell)

        def from_csv(cell: str) -> Any:
            if cell:
                return from_bytes(from_cell(cell)) if decodes and ODD_VALUE.match(cell) else convert(cell)
            if kind.is_optional or is_untyped(kind):
                return convert(None)
            can_be_empty = kind.name in ("str", "bytes", "utf8") and (not kind.members or "" in kind.members)
            field = _field_of(place)
            return convert("") if can_be_empty or field is None or field.default is None else field.default

        return from_csv if self._is_csv else from_json


def _encoder(layout: model.Layout) -> Callable[[Any], bytes]:
    """Return the function that encodes a key or a value from the sequence of its parts."""
    encode = layout_codec(layout).encode

    def encoded(parts: Any) -> bytes:
        try:
            return bytes(encode(tuple(parts) if layout.is_tuple else parts[0]))
        except UnicodeError:  # It is a ValueError, but the caller has a better message for it.
            raise
        except (ValueError, OverflowError) as error:
            raise BadRow(f"{shown(', '.join(map(str, parts)))} cannot be stored as {layout}: {error}") from None

    return encoded


def _field_of(place: Place) -> model.Field | None:
    """Return the field of a column, or None if it is a part of the key or the whole value."""
    return next((record.fields[number] for record, number in place.path), None)


def _missing(place: Place) -> str:
    if (field := _field_of(place)) is None:
        raise BadCell("is missing", "--key-column names the columns of the key" if place.source == "key" else "")
    return default_of(field)


def _folded(name: str) -> str:
    return "_".join(name.casefold().split())


def _listed(names: list[str]) -> str:
    return ", ".join(names[:NAMES_SHOWN_MAX]) + ", ..." * (len(names) > NAMES_SHOWN_MAX)


def _located(name: str, row: int, kind: str, error: Exception, family: str) -> UsageError:
    where = f"row {row}" + " below the header" * (kind in ("csv", "tsv"))
    if isinstance(error, (UnicodeError, RecursionError)):
        return located_error(name, f" {where}", kind, error)
    hint = getattr(error, "hint", "") or f"correct it; nokv describe {family} shows the types"
    return UsageError(f"{name}: {where}: {error}", hint=hint)


def checked(batches: Iterable[list[Row]], keeper: Keeper, name: str, kind: str) -> Iterator[list[Row]]:
    """Yield batches of stored keys and values. Raise UsageError for the first row that does not fit the family."""
    number = 0
    for batch in batches:
        for key, value, _expiry in batch:
            number += 1
            try:
                keeper.check(key, value)
            except UsageError as error:
                raise _located(name, number, kind, error, keeper.name) from None
        yield batch
