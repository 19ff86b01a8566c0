"""The read-only views of an index: `view.index(name)`, blocking and for asyncio.

An index view belongs to a view of its family, and reads through that one's handle. So `within` takes it into a
transaction, whose own writes it then shows, or into a snapshot.
"""

from __future__ import annotations  # noqa: TID251 - public signatures name types that are imported on demand

from collections.abc import Callable, Mapping
from functools import partial
from operator import methodcaller
from typing import TYPE_CHECKING, Any, Literal, Self, Unpack, overload

from nokv._ext.typed.scans import WrappedScan
from nokv.api.async_scans import BlockingTwin, DecodedScan
from nokv.api.derived import count_async_rows, count_rows
from nokv.api.questions import AsyncQuestions, Questions
from nokv.errors import UsageError

if TYPE_CHECKING:
    from nokv._ext.typed.fields import Summary
    from nokv.api.options import ScanOptions
    from nokv.api.questions import RowSource
    from nokv.api.schema.indexes import Asked, IndexCodec
    from nokv.api.schema.reading import FieldReads, Names, SummaryPlan
    from nokv.api.view import View


class _IndexView[K, V]:
    """Bounds are the indexed fields, followed by the parts of the key. A single field need not be in a tuple."""

    def __init__(self, view: View[K, V], index: IndexCodec) -> None:
        view._check_can_read("an index")
        self._raw: Any = view.raw
        self._view = view
        self._index = index

    @property
    def name(self) -> str:
        return self._index.definition.name

    def within(self, handle: object) -> Self:
        """Return this index as a transaction or a snapshot sees it."""
        view: Any = self._view
        return type(self)(view.within(handle), self._index)

    def _field_reads(self) -> FieldReads:
        return self._index.reads

    def _decoder(self, fields: Names | None, keys: bool, values: bool) -> Callable[[Any], Any]:
        codec = self._view._codec
        if not values:
            if not keys or fields is not None:
                raise UsageError("a scan without values yields the keys", hint="leave out keys= and fields=")
            return codec.key_of
        if fields is not None:
            return self._index.reads.decoder(fields, keys=keys)
        return codec.pair_of if keys else codec.value_of_pair

    def _row_source(self, start: Any, end: Any, prefix: Any, records: bool, options: Mapping[str, Any]) -> RowSource:
        asked = self._index.query(start, end, prefix, None, False, None, "whole" if records else "entries")
        return partial(self._blocking_scan, asked, options)

    def _blocking_scan(self, asked: Asked, options: Mapping[str, Any], handle: Any) -> Any:
        """Check a query against a blocking handle, and begin its scan there."""
        query, timed_bounds = asked
        if timed_bounds is not None and (check := self._index.zone_check(handle, timed_bounds, options)) is not None:
            check.run()
        return handle._scan_index(query, **options) if options else handle._scan_index(query)

    def _first_with(self, values: tuple[Any, ...]) -> Asked:
        """Return the query for the arguments of `find`."""
        if len(values) != len(self._index.definition.fields):
            raise UsageError(
                f"find takes a value for each field of the index: {', '.join(self._index.definition.fields)}"
            )
        # Many records may lack a unique value. The look-up of a missing token must not find one of them.
        names_none = values[0] is None and self._index.definition.unique and all(each is None for each in values)
        return self._index.query(None, None, values, None, False, 0 if names_none else 1, "pairs")

    def __repr__(self) -> str:
        return f"<index {self.name!r} of {self._view!r}>"


class IndexView[K, V](_IndexView[K, V], Questions):
    """The records of a family in the order of an index. Entries and records come from one snapshot."""

    def _ask_stores(self, plan: SummaryPlan, start: Any, end: Any, prefix: Any, options: Mapping[str, Any]) -> Any:
        if not self._raw._can_summarize:
            return None
        query, timed_bounds = self._index.query(start, end, prefix, None, False, None, "entries")
        if timed_bounds is not None and (check := self._index.zone_check(self._raw, timed_bounds, options)):
            check.run()
        return self._raw._summarize_index(plan, query, **options)

    @overload
    def scan(
        self,
        start: Any = None,
        end: Any = None,
        *,
        prefix: Any = None,
        after: Any = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: Literal[True] = True,
        values: Literal[True] = True,
        fields: None = None,
        **options: Unpack[ScanOptions],
    ) -> WrappedScan[tuple[K, V]]: ...
    @overload
    def scan(
        self,
        start: Any = None,
        end: Any = None,
        *,
        prefix: Any = None,
        after: Any = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: Literal[True] = True,
        values: Literal[False],
        fields: None = None,
        **options: Unpack[ScanOptions],
    ) -> WrappedScan[K]: ...
    @overload
    def scan(
        self,
        start: Any = None,
        end: Any = None,
        *,
        prefix: Any = None,
        after: Any = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: Literal[False],
        values: Literal[True] = True,
        fields: None = None,
        **options: Unpack[ScanOptions],
    ) -> WrappedScan[V]: ...
    @overload
    def scan(
        self,
        start: Any = None,
        end: Any = None,
        *,
        prefix: Any = None,
        after: Any = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: Literal[True] = True,
        values: Literal[True] = True,
        fields: Names,
        **options: Unpack[ScanOptions],
    ) -> WrappedScan[tuple[K, Any]]: ...
    @overload
    def scan(
        self,
        start: Any = None,
        end: Any = None,
        *,
        prefix: Any = None,
        after: Any = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: Literal[False],
        values: Literal[True] = True,
        fields: Names,
        **options: Unpack[ScanOptions],
    ) -> WrappedScan[Any]: ...
    def scan(
        self,
        start: Any = None,
        end: Any = None,
        *,
        prefix: Any = None,
        after: Any = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: bool = True,
        values: bool = True,
        fields: Names | None = None,
        **options: Unpack[ScanOptions],
    ) -> Any:
        """Iterate over the (key, record) pairs with start <= entry < end and this prefix, as they are at the call.

        `after` continues behind one entry, and has all its fields and the parts of its key. `values=False` yields only
        keys, and reads no record. `keys=False` yields only records, and `fields` one field or a tuple in their
        place."""
        decode = self._decoder(fields, keys, values)
        asked = self._index.query(start, end, prefix, after, reverse, limit, "pairs" if values else "keys")
        found = self._blocking_scan(asked, options, self._raw)
        return WrappedScan(iter(found), found, decode)

    def count(self, start: Any = None, end: Any = None, *, prefix: Any = None, **options: Unpack[ScanOptions]) -> int:
        """Return the number of entries with start <= entry < end and this prefix. This reads no record."""
        if self._raw._can_summarize:
            total: Summary = self.summary(start=start, end=end, prefix=prefix, **options)
            return total.count
        asked = self._index.query(start, end, prefix, None, False, None, "entries")
        return count_rows(self._blocking_scan(asked, options, self._raw))

    def find(self, *values: Any, **options: Unpack[ScanOptions]) -> tuple[K, V] | None:
        """Return the key and the record that has these values in the indexed fields, or None. Of several, it is the
        first."""
        for pair in self._blocking_scan(self._first_with(values), options, self._raw):
            return self._view._codec.pair_of(pair)
        return None

    def __contains__(self, item: object) -> bool:
        """Refuse `in`, which would otherwise scan the keys, and deny a value that the index has."""
        raise UsageError("`in` does not work on an index", hint="find(...) returns None unless a record has the values")

    def __len__(self) -> int:
        return self.count()

    def __bool__(self) -> bool:
        return True  # Otherwise `if index:` would count all entries.

    def __reduce__(self) -> Any:
        """Pickle the index with the view of its family."""
        return methodcaller("index", self.name), (self._view,)

    def __iter__(self) -> WrappedScan[K]:
        return self.scan(values=False)


class AsyncIndexView[K, V](_IndexView[K, V], AsyncQuestions):
    """The asyncio form of `IndexView`."""

    def _rows(
        self, asked: Asked, options: Mapping[str, Any], decode: Callable[[Any], Any] | None = None
    ) -> DecodedScan[Any]:
        query, timed_bounds = asked
        if timed_bounds is None:
            return DecodedScan(self._raw._scan_index(query, **options), decode)
        check, scan = self._raw._checked_scan(
            lambda reader: (self._index.zone_check(reader, timed_bounds, options), reader._scan_index(query, **options))
        )
        return DecodedScan(scan, decode, check)

    async def _ask_stores(
        self, plan: SummaryPlan, start: Any, end: Any, prefix: Any, options: Mapping[str, Any]
    ) -> Any:
        if not self._raw._can_summarize:
            return None
        query, timed_bounds = self._index.query(start, end, prefix, None, False, None, "entries")
        if timed_bounds is not None and (check := self._index.zone_check(self._raw, timed_bounds, options)):
            await check.run_async()
        return await self._raw._summarize_index(plan, query, **options)

    def _stored_rows(
        self, start: Any, end: Any, prefix: Any, records: bool, options: Mapping[str, Any]
    ) -> DecodedScan[Any]:
        asked = self._index.query(start, end, prefix, None, False, None, "whole" if records else "entries")
        return self._rows(asked, options)

    @overload
    def scan(
        self,
        start: Any = None,
        end: Any = None,
        *,
        prefix: Any = None,
        after: Any = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: Literal[True] = True,
        values: Literal[True] = True,
        fields: None = None,
        **options: Unpack[ScanOptions],
    ) -> DecodedScan[tuple[K, V]]: ...
    @overload
    def scan(
        self,
        start: Any = None,
        end: Any = None,
        *,
        prefix: Any = None,
        after: Any = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: Literal[True] = True,
        values: Literal[False],
        fields: None = None,
        **options: Unpack[ScanOptions],
    ) -> DecodedScan[K]: ...
    @overload
    def scan(
        self,
        start: Any = None,
        end: Any = None,
        *,
        prefix: Any = None,
        after: Any = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: Literal[False],
        values: Literal[True] = True,
        fields: None = None,
        **options: Unpack[ScanOptions],
    ) -> DecodedScan[V]: ...
    @overload
    def scan(
        self,
        start: Any = None,
        end: Any = None,
        *,
        prefix: Any = None,
        after: Any = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: Literal[True] = True,
        values: Literal[True] = True,
        fields: Names,
        **options: Unpack[ScanOptions],
    ) -> DecodedScan[tuple[K, Any]]: ...
    @overload
    def scan(
        self,
        start: Any = None,
        end: Any = None,
        *,
        prefix: Any = None,
        after: Any = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: Literal[False],
        values: Literal[True] = True,
        fields: Names,
        **options: Unpack[ScanOptions],
    ) -> DecodedScan[Any]: ...
    def scan(
        self,
        start: Any = None,
        end: Any = None,
        *,
        prefix: Any = None,
        after: Any = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: bool = True,
        values: bool = True,
        fields: Names | None = None,
        **options: Unpack[ScanOptions],
    ) -> Any:
        """Iterate over the (key, record) pairs with start <= entry < end and this prefix, as they are at the call.

        `after` continues behind one entry, and has all its fields and the parts of its key. `values=False` yields only
        keys, and reads no record. `keys=False` yields only records, and `fields` one field or a tuple in their
        place."""
        decode = self._decoder(fields, keys, values)
        asked = self._index.query(start, end, prefix, after, reverse, limit, "pairs" if values else "keys")
        return self._rows(asked, options, decode)

    async def count(
        self, start: Any = None, end: Any = None, *, prefix: Any = None, **options: Unpack[ScanOptions]
    ) -> int:
        """Return the number of entries with start <= entry < end and this prefix. This reads no record."""
        if self._raw._can_summarize:
            total: Summary = await self.summary(start=start, end=end, prefix=prefix, **options)
            return total.count
        if isinstance(self._raw, BlockingTwin):
            source = self._row_source(start, end, prefix, False, options)
            return await self._raw._read_blocking(lambda handle, is_cancelled: count_rows(source(handle), is_cancelled))
        return await count_async_rows(self._stored_rows(start, end, prefix, False, options))

    async def find(self, *values: Any, **options: Unpack[ScanOptions]) -> tuple[K, V] | None:
        """Return the key and the record that has these values in the indexed fields, or None. Of several, it is the
        first."""
        found = await self._rows(self._first_with(values), options)
        return self._view._codec.pair_of(found[0]) if found else None

    def __aiter__(self) -> DecodedScan[K]:
        return self.scan(values=False)
