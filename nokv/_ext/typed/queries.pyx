"""Turns the arguments of an index's scan into a range of stored entries, and those into its rows. Pure.

Every handle reads an index with these classes. entries.pyx explains entries and claims.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize

from nokv._ext.typed.entries cimport IndexPlan
from nokv._ext.typed.kinds cimport span_of

from nokv._ext.typed.rows import REFUSALS
from nokv._ext.typed.scans import narrowed, successor
from nokv.errors import Corruption

cdef dict ROWS = {"keys": KEYS, "entries": ENTRIES, "pairs": PAIRS, "whole": WHOLE_ROWS}


@cython.final
cdef class IndexQuery:
    """The entries first <= entry < last of an index. `last` is None if there is no upper bound. `plan` is the index as its reader
    knows it, which may have been built again since, under another prefix.

    `rows` says what each entry gives: "keys", "entries", "pairs" of a key and a record, or "whole" rows that have all three."""

    def __cinit__(self, IndexPlan plan not None, bytes first not None, bytes last, bint reverse, limit, str rows):
        self.plan, self.first, self.last, self.reverse, self.limit = plan, first, last, reverse, limit
        self.rows = ROWS[rows]


@cython.final
cdef class QueryMaker:
    """Encodes the arguments of a scan of one index, whose bounds have at most `part_count` items.

    It does the usual cases itself, in which `parts` encodes a bound. `codec` is the `IndexCodec` (nokv/api/schema/indexes.py),
    which does the others and raises the errors."""

    cdef IndexPlan plan
    cdef Py_ssize_t part_count
    cdef object codec, encode_leading, has_times

    def __cinit__(self, codec, IndexPlan plan not None, parts, Py_ssize_t part_count):
        self.codec, self.plan, self.part_count = codec, plan, part_count
        self.encode_leading, self.has_times = parts.encode_leading, parts.has_times if parts.times else None

    def query(self, start, end, prefix, after, reverse, limit, str rows not None):
        """Return the query, and its encoded `start`, `end`, `after` and `prefix` if they have a datetime, or else None."""
        cdef bytes low = self.bound(start), high = self.bound(end), head = self.bound(prefix), first = low or b"", last = high
        cdef bint has_usual_limit = limit is None or (type(limit) is int and limit >= 0)
        passed = None if after is None else self.codec.whole_bound(after)
        if passed is not None or not has_usual_limit or (last is not None and first > last):
            first, last = self.codec.checked_range(low, high, passed, reverse, limit)
        if head is not None:
            first, last = narrowed(first, last, head)
        if last is not None and first > last:
            last = first
        query = IndexQuery.__new__(IndexQuery, self.plan, first, last, reverse, limit, rows)
        if self.has_times is not None and self.has_times(bounds := (low, high, passed, head)):
            return query, bounds
        return query, None

    cdef bytes bound(self, bound):
        if bound is None:
            return None
        if type(bound) is str or type(bound) is int or (type(bound) is tuple and len(<tuple>bound) < self.part_count):
            try:
                return self.encode_leading(bound)
            except REFUSALS:
                pass                    # The codec converts it, or explains the refusal.
        return self.codec.bound(bound)


@cython.final
cdef class IndexRange:
    """Turns the stored rows of one query into its result, page by page.

    The caller scans low <= key < high of the hidden family, up to `limit` rows, and with values only if the plan is unique. It
    passes each page through `entries` and `limited`. If the query `needs_records`, it reads those of `keys` in the same snapshot.
    `rows` then has the result. `left` is the number of rows that the query's limit still allows, or negative.

    If the range `is_one_claim`, a get of `low` finds all that a scan would."""

    def __cinit__(self, IndexPlan plan not None, IndexQuery query not None):
        cdef bint has_none = False
        cdef Py_ssize_t offset
        self.plan, self.query, self.limit = plan, query, query.limit
        self.needs_records = query.rows in (PAIRS, WHOLE_ROWS)
        self.left = -1 if query.limit is None else min(query.limit, 1 << 62)
        first = query.first
        if plan.is_unique:
            # A claim lacks the key of its entry, so the one at each bound is read, and then compared as a whole.
            offset = plan.key_offset(span_of(first), 0, &has_none)
            if offset >= 0 and not has_none:
                first = first[:offset]
                self.is_one_claim = query.last is not None and query.last <= successor(first)
            self.limit = query.limit and query.limit + 2
        self.low = plan.prefix + first
        self.high = plan.prefix + (b"\xff" if query.last is None else query.last)       # No part has this tag.

    cpdef list entries(self, list page):
        """Return the entries of stored rows."""
        cdef Py_ssize_t size = len(self.plan.prefix)
        if not self.plan.is_unique:
            return [tail(stored, size) for stored in page]
        entries = [tail(stored, size) + owner for stored, owner in page]
        return [entry for entry in entries if entry >= self.query.first and (self.query.last is None or entry < self.query.last)]

    cpdef list limited(self, list entries):
        """Return as many of the entries as the limit allows, and count them."""
        if self.left >= 0:
            if len(entries) > self.left:
                entries = entries[:self.left]
            self.left -= len(entries)
        return entries

    cpdef list keys(self, list entries):
        """Return the key of each entry."""
        cdef bint has_none = False
        cdef Py_ssize_t offset
        cdef list keys = []
        for entry in entries:
            offset = self.plan.key_offset(span_of(<bytes?>entry), 0, &has_none)
            if offset < 0:
                raise Corruption(f"an entry of the index {self.plan.name!r} is malformed", hint="nokv index rebuild makes it again")
            keys.append(tail(entry, offset))
        return keys

    cpdef list rows(self, list entries, list keys, list records):
        """Return the result for these entries. `keys` and `records` are None unless the query needs records.

        An entry without a record is left out. On a cluster, the two can expire a moment apart."""
        cdef Py_ssize_t at
        if not self.needs_records:
            return self.keys(entries) if self.query.rows == KEYS else entries
        if not len(entries) == len(keys) == len(records):
            raise ValueError("each entry has a key and a record")
        if self.query.rows == PAIRS:
            return [(keys[at], records[at]) for at in range(len(keys)) if records[at] is not None]
        return [(keys[at], records[at], entries[at]) for at in range(len(keys)) if records[at] is not None]


cdef inline bytes tail(bytes data, Py_ssize_t start):
    """Return `data[start:]`, without making a slice."""
    start = min(start, len(data))
    return PyBytes_FromStringAndSize(PyBytes_AS_STRING(data) + start, len(data) - start)
