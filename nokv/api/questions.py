"""`summary` and `columns`, which the views of families and of indexes share.

Both take the stored rows page by page, and give each page to the compiled reader of fields. The view provides the rows
and the reader. These modules load it only on first use.
"""

from __future__ import annotations  # noqa: TID251 - public signatures name types that are imported on demand

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Unpack, overload

if TYPE_CHECKING:
    from nokv._ext.typed.fields import Summary
    from nokv.api.async_scans import DecodedScan
    from nokv.api.options import ScanOptions
    from nokv.api.schema.reading import FieldReads, Names

    type RecordBatchReader = Any


def pages_of(scan: Any) -> Iterator[list[Any]]:
    """Yield the items of a blocking scan in lists of a bounded size, and close it."""
    with scan:
        has_ended = False
        while not has_ended:
            page, has_ended = scan._next_chunk()
            yield page


class Questions:
    """The blocking forms."""

    __slots__ = ()

    def _field_reads(self) -> FieldReads:
        raise NotImplementedError

    def _stored_rows(self, start: Any, end: Any, prefix: Any, records: bool, options: Mapping[str, Any]) -> Any:
        """Begin a scan of rows for the compiled reader, which need not have the `records`."""
        raise NotImplementedError

    @overload
    def summary(
        self,
        field: str | None = None,
        *,
        by: None = None,
        start: Any = None,
        end: Any = None,
        prefix: Any = None,
        **options: Unpack[ScanOptions],
    ) -> Summary: ...
    @overload
    def summary(
        self,
        field: str | None = None,
        *,
        by: Names,
        start: Any = None,
        end: Any = None,
        prefix: Any = None,
        **options: Unpack[ScanOptions],
    ) -> dict[Any, Summary]: ...
    def summary(
        self,
        field: str | None = None,
        *,
        by: Names | None = None,
        start: Any = None,
        end: Any = None,
        prefix: Any = None,
        **options: Unpack[ScanOptions],
    ) -> Any:
        """Return the `count` of the rows, and the `sum`, `min`, `max` and `mean` of a field, or else of a numeric
        value.

        With `by`, which is one field or a tuple, return a dict with a summary for each group, in the order of the
        groups."""
        plan = self._field_reads().summary(field, by)
        summarizer = plan.begin()
        for page in pages_of(self._stored_rows(start, end, prefix, plan.reads_records, options)):
            summarizer.add(page)
        return plan.result(summarizer)

    def columns(
        self, *fields: str, start: Any = None, end: Any = None, prefix: Any = None, **options: Unpack[ScanOptions]
    ) -> RecordBatchReader:
        """Return these fields, or all, as a `pyarrow.RecordBatchReader` over one snapshot. DuckDB and Polars read
        it."""
        from nokv.api.schema.columns import Columns

        columns = Columns(self._field_reads(), fields)
        if columns.must_learn:
            any(map(columns.learn, pages_of(self._stored_rows(start, end, prefix, True, options))))
        return columns.reader(pages_of(self._stored_rows(start, end, prefix, True, options)))


class AsyncQuestions:
    """The forms for asyncio."""

    __slots__ = ()

    def _field_reads(self) -> FieldReads:
        raise NotImplementedError

    def _stored_rows(
        self, start: Any, end: Any, prefix: Any, records: bool, options: Mapping[str, Any]
    ) -> DecodedScan[Any]:
        """Begin a scan of rows for the compiled reader, which need not have the `records`."""
        raise NotImplementedError

    @overload
    async def summary(
        self,
        field: str | None = None,
        *,
        by: None = None,
        start: Any = None,
        end: Any = None,
        prefix: Any = None,
        **options: Unpack[ScanOptions],
    ) -> Summary: ...
    @overload
    async def summary(
        self,
        field: str | None = None,
        *,
        by: Names,
        start: Any = None,
        end: Any = None,
        prefix: Any = None,
        **options: Unpack[ScanOptions],
    ) -> dict[Any, Summary]: ...
    async def summary(
        self,
        field: str | None = None,
        *,
        by: Names | None = None,
        start: Any = None,
        end: Any = None,
        prefix: Any = None,
        **options: Unpack[ScanOptions],
    ) -> Any:
        """Return the `count` of the rows, and the `sum`, `min`, `max` and `mean` of a field, or else of a numeric
        value.

        With `by`, which is one field or a tuple, return a dict with a summary for each group, in the order of the
        groups."""
        plan = self._field_reads().summary(field, by)
        summarizer = plan.begin()
        scan = self._stored_rows(start, end, prefix, plan.reads_records, options)
        while page := await scan._next_page():
            summarizer.add(page)
        return plan.result(summarizer)

    async def columns(
        self, *fields: str, start: Any = None, end: Any = None, prefix: Any = None, **options: Unpack[ScanOptions]
    ) -> RecordBatchReader:
        """Return these fields, or all, as a `pyarrow.RecordBatchReader` over one snapshot. DuckDB and Polars read it.

        All rows are read before this returns. Those that do not fit into memory wait in a temporary file."""
        from nokv.api.schema.columns import Columns

        columns = Columns(self._field_reads(), fields)
        if columns.must_learn:
            async with self._stored_rows(start, end, prefix, True, options) as scan:
                while (page := await scan._next_page()) and not columns.learn(page):
                    pass
        return await columns.spooled(self._stored_rows(start, end, prefix, True, options)._pages())
