"""`summary` and `columns`, which the views of families and of indexes share.

Both take the stored rows page by page, and give each page to the compiled reader of fields. The view provides the rows
and the reader. These modules load it only on first use.
"""

from __future__ import annotations  # noqa: TID251 - public signatures name types that are imported on demand

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Unpack, overload

from nokv.api.async_scans import BlockingTwin
from nokv.api.derived import never

if TYPE_CHECKING:
    from nokv._ext.typed.fields import Summary
    from nokv.api.async_scans import DecodedScan
    from nokv.api.options import ScanOptions
    from nokv.api.schema.reading import FieldReads, Names, SummaryPlan

    type RecordBatchReader = Any

type RowSource = Callable[[Any], Any]
"""Begins a scan of rows for the compiled reader on a blocking handle."""


def pages_of(scan: Any, *, may_pack: bool = False) -> Iterator[Any]:
    """Yield the items of a blocking scan in lists of a bounded size, and close it.

    With `may_pack`, the scan of a directory yields packed pages instead, which need no object for a row."""
    with scan:
        next_page = getattr(scan, "_next_packed", scan._next_chunk) if may_pack else scan._next_chunk
        has_ended = False
        while not has_ended:
            page, has_ended = next_page()
            yield page


def summarized(plan: SummaryPlan, source: RowSource, handle: Any, is_cancelled: Callable[[], bool] = never) -> Any:
    """Summarize the rows of a blocking handle. Other threads and Ctrl-C get their turn between two pages."""
    summarizer, has_ended = plan.begin(), False
    with source(handle) as scan:
        next_page = getattr(scan, "_next_packed", None) or scan._next_chunk  # A directory needs no object for a row.
        while not has_ended and not is_cancelled():
            page, has_ended = next_page()
            summarizer.add(page)
    return plan.result(summarizer)


class _Asked:
    """What the view provides."""

    __slots__ = ()
    _raw: Any

    def _field_reads(self) -> FieldReads:
        raise NotImplementedError

    def _row_source(self, start: Any, end: Any, prefix: Any, records: bool, options: Mapping[str, Any]) -> RowSource:
        """Encode a range, whose rows need not have the `records`."""
        raise NotImplementedError


class Questions(_Asked):
    """The blocking forms."""

    __slots__ = ()

    def _stored_rows(self, start: Any, end: Any, prefix: Any, records: bool, options: Mapping[str, Any]) -> Any:
        return self._row_source(start, end, prefix, records, options)(self._raw)

    def _ask_stores(self, plan: SummaryPlan, start: Any, end: Any, prefix: Any, options: Mapping[str, Any]) -> Any:
        """Return the Summarizer that the stores of a cluster have filled, or None if the handle has no such stores."""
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
        if plan.source is not None and (filled := self._ask_stores(plan, start, end, prefix, options)) is not None:
            return plan.result(filled)
        return summarized(plan, self._row_source(start, end, prefix, plan.reads_records, options), self._raw)

    def columns(
        self, *fields: str, start: Any = None, end: Any = None, prefix: Any = None, **options: Unpack[ScanOptions]
    ) -> RecordBatchReader:
        """Return these fields, or all, as a `pyarrow.RecordBatchReader` over one snapshot. DuckDB and Polars read
        it."""
        from nokv.api.schema.columns import Columns

        columns = Columns(self._field_reads(), fields)
        if columns.must_learn:
            any(map(columns.learn, pages_of(self._stored_rows(start, end, prefix, True, options))))
        return columns.reader(pages_of(self._stored_rows(start, end, prefix, True, options), may_pack=True))


class AsyncQuestions(_Asked):
    """The forms for asyncio."""

    __slots__ = ()

    def _stored_rows(
        self, start: Any, end: Any, prefix: Any, records: bool, options: Mapping[str, Any]
    ) -> DecodedScan[Any]:
        """Begin a scan of rows for the compiled reader, which need not have the `records`."""
        raise NotImplementedError

    async def _ask_stores(
        self, plan: SummaryPlan, start: Any, end: Any, prefix: Any, options: Mapping[str, Any]
    ) -> Any:
        """Return the Summarizer that the stores of a cluster have filled, or None if the handle has no such stores."""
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
        if isinstance(self._raw, BlockingTwin):
            source = self._row_source(start, end, prefix, plan.reads_records, options)
            return await self._raw._read_blocking(partial(summarized, plan, source))
        if (
            plan.source is not None
            and (filled := await self._ask_stores(plan, start, end, prefix, options)) is not None
        ):
            return plan.result(filled)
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
