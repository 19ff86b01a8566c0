"""Turns pages of rows into Arrow's record batches, for `columns`, SQL and exports.

A declared type decides the type of its column, with one exception: only the data says whether datetimes have a time
zone. So the caller first shows the rows to `learn` until that is satisfied, which is usually after one page.
"""

import json
import tempfile
from collections.abc import AsyncIterable, Iterable, Iterator, Sequence
from typing import Any

from nokv._ext.typed.fields import row_bytes
from nokv.api.schema.model import Type
from nokv.api.schema.reading import FieldReads, Row
from nokv.errors import UsageError

try:
    import pyarrow as pa
except ModuleNotFoundError:
    raise UsageError("columns need pyarrow", hint='pip install "nokv[parquet]"') from None

BATCH_ROWS = 8192
BATCH_BYTES = 8 << 20
"""A batch ends with the page that reaches one of these sizes."""
IN_MEMORY_BYTES = 32 << 20
"""With asyncio, batches beyond this size wait in a temporary file."""
DECIMAL_DIGITS, DECIMAL_SCALE = 38, 12

type Spot = tuple[str, ...]
"""The name of a column, and those of the fields that lead to a part of it."""


class Columns:
    """The columns of one call. Without `names`, they cover the whole rows."""

    def __init__(self, reads: FieldReads, names: Sequence[str]) -> None:
        self._places, self._reader = reads.plain(names)
        self._times = [spot for place in self._places for spot in _spots(place.type, (place.name,), "datetime")]
        self._has_zone: dict[Spot, bool] = {}
        self._lists: list[list[Any]] = [[] for _ in self._places]
        self._size = 0
        self._schema: Any = None

    @property
    def must_learn(self) -> bool:
        return len(self._has_zone) < len(self._times)

    def learn(self, rows: list[Row]) -> bool:
        """Note the time zones in these rows. Return True if more rows would tell nothing more."""
        self._note_zones(self._reader.lists_of(rows))
        return not self.must_learn

    @property
    def schema(self) -> Any:
        if self._schema is None:
            self._has_zone = dict.fromkeys(self._times, True) | self._has_zone
            self._schema = pa.schema(
                [(place.name, self._arrow_type(place.type, (place.name,))) for place in self._places]
            )
        return self._schema

    def reader(self, pages: Iterable[list[Row]]) -> Any:
        """Return a RecordBatchReader that takes the pages as it needs them."""
        return pa.RecordBatchReader.from_batches(self.schema, self.batches(pages))

    async def spooled(self, pages: AsyncIterable[list[Row]]) -> Any:
        """Return a RecordBatchReader for all pages. It cannot await them later, so they are read now."""
        file = tempfile.SpooledTemporaryFile(IN_MEMORY_BYTES)  # noqa: SIM115  (the reader closes it)
        try:
            with pa.ipc.new_stream(file, self.schema) as writer:
                async for rows in pages:
                    if self._add(rows):
                        writer.write_batch(self._take())
                writer.write_batch(self._take())
            file.seek(0)
        except BaseException:
            file.close()
            raise
        return pa.RecordBatchReader.from_batches(self.schema, _stored_batches(_Closing(file)))

    def batches(self, pages: Iterable[list[Row]]) -> Iterator[Any]:
        for rows in pages:
            if self._add(rows):
                yield self._take()
        if self._lists[0]:
            yield self._take()

    def _add(self, rows: list[Row]) -> bool:
        """Add a page, and return True if a batch is full."""
        for column, more in zip(self._lists, self._reader.lists_of(rows), strict=True):
            column += more
        self._size += row_bytes(rows)
        return len(self._lists[0]) >= BATCH_ROWS or self._size >= BATCH_BYTES

    def _take(self) -> Any:
        lists, self._lists, self._size = self._lists, [[] for _ in self._places], 0
        self._note_zones(lists)
        arrays = []
        for place, values, field in zip(self._places, lists, self.schema, strict=True):
            if any(kind.name == "any" or (kind.name == "record" and not kind.fields) for kind in place.type.nested()):
                values = [_with_json(place.type, value) for value in values]
            try:
                arrays.append(pa.array(values, field.type))
            except (pa.ArrowInvalid, pa.ArrowTypeError, OverflowError) as error:
                problem = f"a value of the field {place.name!r} does not fit a column of the type {field.type}: {error}"
                raise UsageError(problem, hint="scan(fields=...) reads it as it is") from None
        return pa.RecordBatch.from_arrays(arrays, schema=self.schema)

    def _note_zones(self, lists: list[list[Any]]) -> None:
        """Raise UsageError if a column has datetimes with and without a time zone, which Arrow would silently mix."""
        for spot in self._times:
            at = next(at for at, place in enumerate(self._places) if place.name == spot[0])
            for has_zone in {
                time.tzinfo is not None for time in _values_at(self._places[at].type, lists[at], spot[1:])
            }:
                if self._has_zone.setdefault(spot, has_zone) != has_zone:
                    problem = f"the field {'.'.join(spot)!r} has datetimes with and without a time zone"
                    raise UsageError(
                        problem, hint="one column cannot hold both; scan(fields=...) reads them as they are"
                    )

    def _arrow_type(self, kind: Type, spot: Spot) -> Any:
        if kind.items is not None:
            items = self._arrow_type(kind.items, spot)
            return pa.list_(items) if kind.name == "list" else pa.map_(pa.string(), items)
        if kind.fields:
            return pa.struct([(each.name, self._arrow_type(each.type, (*spot, each.name))) for each in kind.fields])
        if kind.name == "datetime":
            return pa.timestamp("us", "UTC" if self._has_zone[spot] else None)
        if kind.name == "decimal":
            return pa.decimal128(DECIMAL_DIGITS, DECIMAL_SCALE)
        scalars = {"int": pa.int64, "float": pa.float64, "bool": pa.bool_, "date": pa.date32, "uuid": pa.uuid}
        return (scalars | {"bytes": pa.binary, "utf8": pa.binary}).get(kind.name, pa.string)()


class _Closing:
    """Closes a file when its reader has gone, even if that was never read."""

    def __init__(self, file: Any) -> None:
        self.file = file

    def __del__(self) -> None:
        self.file.close()


def _stored_batches(stored: _Closing) -> Iterator[Any]:
    yield from pa.ipc.open_stream(stored.file)


def _spots(kind: Type, spot: Spot, name: str) -> Iterator[Spot]:
    """Yield the parts of a type that have the type `name`."""
    if kind.name == name:
        yield spot
    if kind.items is not None:
        yield from _spots(kind.items, spot, name)
    for field in kind.fields:
        yield from _spots(field.type, (*spot, field.name), name)


def _values_at(kind: Type, values: list[Any], steps: Spot) -> list[Any]:
    """Return all that is at these steps within the values, except None."""
    values = [value for value in values if value is not None]
    if kind.items is not None:
        items = [item for value in values for item in (value if kind.name == "list" else value.values())]
        return _values_at(kind.items, items, steps)
    for field in kind.fields:
        if field.name == steps[0]:
            return _values_at(field.type, [value[field.name] for value in values], steps[1:])
    return values


def _with_json(kind: Type, value: Any) -> Any:
    """Return a value with JSON text in the place of each part that has no type of its own."""
    if value is None:
        return None
    if kind.items is not None:
        if kind.name == "list":
            return [_with_json(kind.items, item) for item in value]
        return {name: _with_json(kind.items, item) for name, item in value.items()}
    if kind.fields:
        return {field.name: _with_json(field.type, value[field.name]) for field in kind.fields}
    return json.dumps(value, ensure_ascii=False) if kind.name in ("any", "record") else value
