"""Encodes the bounds of an index, and makes the queries that handles answer with `_scan_index`. Pure."""

import functools
from collections.abc import Mapping
from typing import Any

from nokv._ext.typed.parts import Parts
from nokv._ext.typed.queries import IndexQuery, QueryMaker
from nokv._ext.typed.rows import REFUSALS, RowCodec
from nokv.api.arguments import range_after, scan_range
from nokv.api.hidden import index_prefix
from nokv.api.numeric import converted, python_scalar
from nokv.api.schema.keepers import index_parts, index_places, index_plan
from nokv.api.schema.layouts import layout_codec, layout_parts
from nokv.api.schema.model import Declaration, Schema, StoredIndex
from nokv.api.schema.paths import Paths
from nokv.api.schema.reading import FieldReads
from nokv.api.types import Range
from nokv.api.zones import ZoneCheck, ZoneRule
from nokv.errors import UsageError

type Bounds = tuple[bytes | None, ...]
"""The encoded `start`, `end`, `after` and `prefix`."""
type Asked = tuple[IndexQuery, Bounds | None]
"""A query, and its bounds if they have a datetime."""


class IndexCodec:
    """One index of a declaration. With `codec`, its rows are read with the program's classes, whose types are in
    `own`."""

    def __init__(
        self,
        family: str,
        declaration: Declaration,
        index: StoredIndex,
        own: Schema | None = None,
        codec: RowCodec[Any, Any] | None = None,
    ) -> None:
        self.definition = definition = index.definition
        self._stored = schema = declaration.schema
        self._own = own or schema
        self._codec = codec
        paths = Paths(schema)
        self.plan = index_plan(paths, definition, index_prefix(family, index.number), is_ready=True)
        parts = index_parts(index_places(paths, definition), definition)
        # A key that is no tuple of parts follows them as it is stored.
        self._encode_key = None if schema.key.form == "parts" else layout_codec(schema.key).encode
        if codec is not None and schema.key.form == "opaque":
            self._encode_key = codec.key_bytes
        self._field_count = len(parts)
        self._bound_count = len(parts) + (len(schema.key.type.fields) or 1)
        self._parts = Parts(parts if self._encode_key is not None else parts + layout_parts(schema.key))
        self._zones = ZoneRule(self._parts.find_times, self._leading)
        self.query = QueryMaker(self, self.plan, self._parts, self._bound_count).query

    @functools.cached_property
    def reads(self) -> FieldReads:
        try:
            return FieldReads(self._own, self._codec, self.definition)
        except UsageError:  # The program's class lacks an indexed field.
            return FieldReads(self._stored, self._codec, self.definition)

    def zone_check(self, handle: Any, bounds: Bounds | None, options: Mapping[str, Any]) -> ZoneCheck | None:
        """Return the check that the bounds of a query must pass against the entries of `handle`, if there are any."""
        if bounds is None:
            return None
        return self._zones.begin(_Entries(handle, self), bounds[:3], bounds[3], options)

    # -- for the QueryMaker -------------------------------------------------------------------------------------------
    @staticmethod
    def checked_range(start: bytes | None, end: bytes | None, after: bytes | None, reverse: bool, limit: Any) -> Range:
        """Return the range of encoded arguments. Raise UsageError if it is reversed, or if the limit is negative."""
        first, last = (start, end) if after is None else range_after(start, end, after, reverse)
        return scan_range(first, last, None, limit)

    def bound(self, bound: Any) -> bytes:
        """Encode a bound or a prefix. Raise UsageError if it is none."""
        try:
            return self._encoded(bound)
        except REFUSALS as error:
            try:
                return self._encoded(converted(bound, python_scalar))
            except REFUSALS:
                problem = f"{bound!r:.100} is no bound of the index {self.definition.name!r}: {error}"
                raise UsageError(problem, hint=self._what_bounds_are()) from error

    def _encoded(self, bound: Any) -> bytes:
        if self._encode_key is not None and isinstance(bound, (tuple, list)) and len(bound) == self._bound_count:
            return self._parts.encode_leading(bound[:-1]) + self._encode_key(bound[-1])
        return self._parts.encode_leading(bound)

    def whole_bound(self, after: Any) -> bytes:
        """Encode the argument `after`."""
        if not isinstance(after, (tuple, list)) or len(after) != self._bound_count:
            raise UsageError(f"after={after!r:.100} does not name one entry of the index", hint=self._what_bounds_are())
        return self.bound(after)

    def _what_bounds_are(self) -> str:
        return f"a bound has the fields {', '.join(self.definition.fields)}, and then the parts of the key"

    def _leading(self, entry: bytes) -> Any:
        return self._parts.decode_leading(entry)


class _Entries:
    """The entries of an index, as the check of time zones scans them."""

    def __init__(self, handle: Any, index: IndexCodec) -> None:
        self._handle = handle
        self._index = index

    def scan(self, start: bytes, end: bytes, *, values: bool, **options: Any) -> Any:
        return self._handle._scan_index(IndexQuery(self._index.plan, start, end, False, 1, "entries"), **options)
