"""The read-only views of an index: `view.index(name)`, blocking and for asyncio.

An index view belongs to a view of its family, and reads through that one's handle. So `within` takes it into a
transaction, whose own writes it then shows, or into a snapshot.
"""

from __future__ import annotations  # noqa: TID251 - public signatures name types that are imported on demand

from collections.abc import Callable, Mapping
from operator import methodcaller
from typing import TYPE_CHECKING, Any, Literal, Self, Unpack, overload

from nokv._ext.typed.scans import WrappedScan
from nokv.api.async_scans import DecodedScan
from nokv.api.derived import count_async_rows, count_rows
from nokv.api.questions import AsyncQuestions, Questions
from nokv.errors import UsageError

if TYPE_CHECKING:
    from nokv.api.options import ScanOptions
    from nokv.api.schema.indexes import IndexCodec
    from nokv.api.schema.reading import FieldReads, Names
    from nokv.api.view import View


class _IndexView[K, V]:
    """Bounds are the indexed fields, followed by the parts of the key. A single field need not be in a tuple."""

    def __init__(self, view: View[K, V], index: IndexCodec) -> None:
        view._check_can_read("an index")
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

    def _found(self, values: tuple[Any, ...]) -> tuple[Any, ...]:
        """Return the arguments of `find` as a prefix."""
        if len(values) != len(self._index.definition.fields):
            raise UsageError(
                f"find takes a value for each field of the index: {', '.join(self._index.definition.fields)}"
            )
        return values

    def __repr__(self) -> str:
        return f"<index {self.name!r} of {self._view!r}>"


class IndexView[K, V](_IndexView[K, V], Questions):
    """The records of a family in the order of an index. Entries and records come from one snapshot."""

    def _rows(
        self, bounds: tuple[Any, Any, Any, Any], reverse: bool, limit: int | None, rows: str, options: Mapping[str, Any]
    ) -> Any:
        handle = self._view.raw
        query, encoded = self._index.query(*bounds, reverse, limit, rows)
        if (check := self._index.zone_check(handle, encoded, options)) is not None:
            check.run()
        return handle._scan_index(query, **options)

    def _stored_rows(self, start: Any, end: Any, prefix: Any, records: bool, options: Mapping[str, Any]) -> Any:
        return self._rows((start, end, prefix, None), False, None, "whole" if records else "entries", options)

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
        found = self._rows((start, end, prefix, after), reverse, limit, "pairs" if values else "keys", options)
        return WrappedScan(iter(found), found, decode)

    def count(self, start: Any = None, end: Any = None, *, prefix: Any = None, **options: Unpack[ScanOptions]) -> int:
        """Return the number of entries with start <= entry < end and this prefix. This reads no record."""
        return count_rows(self._stored_rows(start, end, prefix, False, options))

    def find(self, *values: Any, **options: Unpack[ScanOptions]) -> tuple[K, V] | None:
        """Return the key and the record that has these values in the indexed fields, or None. Of several, it is the
        first."""
        for pair in self._rows((None, None, self._found(values), None), False, 1, "pairs", options):
            return self._view._codec.pair_of(pair)
        return None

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
        self,
        bounds: tuple[Any, Any, Any, Any],
        reverse: bool,
        limit: int | None,
        rows: str,
        options: Mapping[str, Any],
        decode: Callable[[Any], Any] | None = None,
    ) -> DecodedScan[Any]:
        index = self._index
        query, encoded = index.query(*bounds, reverse, limit, rows)
        check, scan = self._view.raw._checked_scan(
            lambda reader: (index.zone_check(reader, encoded, options), reader._scan_index(query, **options))
        )
        return DecodedScan(scan, decode, check)

    def _stored_rows(
        self, start: Any, end: Any, prefix: Any, records: bool, options: Mapping[str, Any]
    ) -> DecodedScan[Any]:
        return self._rows((start, end, prefix, None), False, None, "whole" if records else "entries", options)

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
        return self._rows((start, end, prefix, after), reverse, limit, "pairs" if values else "keys", options, decode)

    async def count(
        self, start: Any = None, end: Any = None, *, prefix: Any = None, **options: Unpack[ScanOptions]
    ) -> int:
        """Return the number of entries with start <= entry < end and this prefix. This reads no record."""
        return await count_async_rows(self._stored_rows(start, end, prefix, False, options))

    async def find(self, *values: Any, **options: Unpack[ScanOptions]) -> tuple[K, V] | None:
        """Return the key and the record that has these values in the indexed fields, or None. Of several, it is the
        first."""
        found = await self._rows((None, None, self._found(values), None), False, 1, "pairs", options)
        return self._view._codec.pair_of(found[0]) if found else None

    def __aiter__(self) -> DecodedScan[K]:
        return self.scan(values=False)
