"""Turns pages of rows into Arrow's record batches, for `columns`, SQL and exports.

A declared type decides the type of its column, with one exception: only the data says whether datetimes have a time
zone. So the caller first shows the rows to `learn` until that is satisfied, which is usually after one page.
"""

import json
import tempfile
from collections.abc import AsyncIterable, Iterable, Iterator, Sequence
from typing import Any

from nokv._ext.typed.arrays import Array, BatchBuilder, TooLarge
from nokv._ext.typed.fields import row_bytes
from nokv.api.schema.model import Type
from nokv.api.schema.paths import Place
from nokv.api.schema.reading import FieldReads, Row
from nokv.errors import UsageError

try:
    import pyarrow as pa
except ModuleNotFoundError:
    raise UsageError("columns need pyarrow", hint="pip install pyarrow") from None

BATCH_ROWS = 1 << 15
BATCH_BYTES = 8 << 20
"""A batch ends with the page that reaches one of these sizes."""
IN_MEMORY_BYTES = 32 << 20
"""With asyncio, batches beyond this size wait in a temporary file."""
DECIMAL_DIGITS, DECIMAL_SCALE = 38, 12
AS_IT_IS_HINT = "scan(fields=...) reads every value as it is, and so does an export to JSON or CSV"

type Page = list[Row] | bytes
"""Some rows, or a packed page of them."""
type Spot = tuple[str, ...]
"""The name of a column, and those of the fields that lead to a part of it."""


class Columns:
    """The columns of one call. Without `names`, they cover the whole rows."""

    def __init__(self, reads: FieldReads, names: Sequence[str]) -> None:
        self._reads = reads
        self._places, reader = reads.plain(names)
        self._times = [spot for place in self._places for spot in _spots(place.type, (place.name,), "datetime")]
        self._has_zone: dict[Spot, bool] = {}
        self._builder = BatchBuilder(reader, [place.type for place in self._places])
        self._size = 0
        self._schema: Any = None

    @property
    def must_learn(self) -> bool:
        return len(self._has_zone) < len(self._times)

    def learn(self, rows: list[Row]) -> bool:
        """Note whether the first datetime of each field has a time zone. Return True if no field is left.

        A field that has both kinds is refused only when it is read, which a query may never do."""
        if names := list(dict.fromkeys(spot[0] for spot in self._times if spot not in self._has_zone)):
            places, reader = self._reads.plain(names)
            for place, values in zip(places, reader.lists_of(rows), strict=True):
                for spot, has_zone in _zones(place, values):
                    self._has_zone.setdefault(spot, has_zone)
        return not self.must_learn

    def select(self, names: Sequence[str]) -> Columns:
        """Return some of these columns, with the same types, for a further pass over the rows."""
        selected = Columns(self._reads, names)
        selected._has_zone = {spot: self._has_zone.get(spot, True) for spot in selected._times}
        return selected

    @property
    def schema(self) -> Any:
        if self._schema is None:
            self._has_zone = dict.fromkeys(self._times, True) | self._has_zone
            self._schema = pa.schema(
                [(place.name, self._arrow_type(place.type, (place.name,))) for place in self._places]
            )
        return self._schema

    def reader(self, pages: Iterable[Page]) -> Any:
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

    def batches(self, pages: Iterable[Page]) -> Iterator[Any]:
        for rows in pages:
            if self._add(rows):
                yield self._take()
        if self._builder.count:
            yield self._take()

    def _add(self, rows: Page) -> bool:
        """Add a page, and return True if a batch is full."""
        try:
            self._builder.add(rows)
        except TooLarge as error:
            number, value = error.args
            raise self._misfit(number, f"it is {value}") from None
        self._size += len(rows) if isinstance(rows, bytes) else row_bytes(rows)
        return self._builder.count >= BATCH_ROWS or self._size >= BATCH_BYTES

    def _take(self) -> Any:
        count, self._size = self._builder.count, 0
        arrays = [self._array(number, filled, count) for number, filled in enumerate(self._builder.take())]
        return pa.RecordBatch.from_arrays(arrays, schema=self.schema)

    def _array(self, number: int, filled: Array, count: int) -> Any:
        place, arrow_type, values = self._places[number], self.schema.field(number).type, filled.objects
        if values is None:
            if filled.has_naive:
                self._note_zone((place.name,), has_zone=False)
            if filled.has_aware:
                self._note_zone((place.name,), has_zone=True)
            return pa.Array.from_buffers(arrow_type, count, list(map(pa.py_buffer, filled.buffers)))
        for spot, has_zone in _zones(place, values):
            self._note_zone(spot, has_zone=has_zone)
        if any(kind.name == "any" or (kind.name == "record" and not kind.fields) for kind in place.type.nested()):
            values = [_with_json(place.type, value) for value in values]
        try:
            return pa.array(values, arrow_type)
        except (pa.ArrowInvalid, pa.ArrowTypeError, OverflowError, TypeError) as error:
            raise self._misfit(number, str(error)) from None

    def _misfit(self, number: int, reason: str) -> UsageError:
        field = self.schema.field(number)
        problem = f"a value of the field {field.name!r} does not fit a column of the type {field.type}: {reason:.200}"
        return UsageError(problem, hint=AS_IT_IS_HINT)

    def _note_zone(self, spot: Spot, *, has_zone: bool) -> None:
        """Raise UsageError if a column has datetimes with and without a time zone, which Arrow would silently mix."""
        if self._has_zone.setdefault(spot, has_zone) != has_zone:
            problem = f"the field {'.'.join(spot)!r} has datetimes with and without a time zone"
            raise UsageError(f"{problem}, which one column cannot hold", hint=AS_IT_IS_HINT)

    def _arrow_type(self, kind: Type, spot: Spot) -> Any:
        if kind.items is not None:
            items = self._arrow_type(kind.items, spot)
            return pa.list_(items) if kind.name == "list" else pa.map_(pa.string(), items)
        if kind.fields:
            return pa.struct([(each.name, self._arrow_type(each.type, (*spot, each.name))) for each in kind.fields])
        if kind.name == "datetime":
            return pa.timestamp("us", "UTC" if self._has_zone[spot] else None)
        if kind.name == "duration":
            return pa.duration("us")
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


def _zones(place: Place, values: list[Any]) -> Iterator[tuple[Spot, bool]]:
    """Yield the parts of a column that have datetimes, once for those with a time zone and once for those without."""
    for spot in _spots(place.type, (place.name,), "datetime"):
        for has_zone in dict.fromkeys(time.tzinfo is not None for time in _values_at(place.type, values, spot[1:])):
            yield spot, has_zone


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
