# cython: boundscheck=True, wraparound=True
"""The rows of a cluster's snapshot that a round has fetched so far. It is the source of that round's units.

A round trip for each row would cost far more than the commands. So a round first runs as a dry run: a row that has not
been fetched is noted and counts as absent. The caller then fetches all noted rows together and runs the round again,
until a run lacks nothing. A round that does not get there runs on a thread instead, and waits for each fetch.
"""

from bisect import bisect_left, bisect_right
from collections import namedtuple

cimport cython

from nokv._ext.redis.rows cimport part

cdef enum:
    CACHE_BYTES_MAX = 64 << 20
    ROW_BYTES = 200                     # what a cached row is assumed to take beside its key and value
    # Reading ahead is limited by a token bucket, `read_ahead_credit`, so that it wastes at most a constant factor.
    CREDIT_PER_GET = 8                  # each get adds this many tokens
    BYTES_PER_CREDIT = 1024             # reading ahead takes one token for each row, and one for this many bytes
    RANGE_GROWTH = 8                    # a scan extends a known range by this many times its rows, up to READ_AHEAD_ROWS
    SECTION_BYTES = 8                   # rows that share this many first bytes are of one sort, such as the heads of a database
    COLLECTION_BYTES = 20               # the rows of one hash, list or other collection share a section and an id

cdef Py_ssize_t READ_AHEAD_AFTER_FETCHES = 16
cdef Py_ssize_t READ_AHEAD_ROWS = 256
_KNOBS = {"READ_AHEAD_AFTER_FETCHES": <size_t>&READ_AHEAD_AFTER_FETCHES, "READ_AHEAD_ROWS": <size_t>&READ_AHEAD_ROWS}

CACHE_BYTES_LIMIT = CACHE_BYTES_MAX
Scan = namedtuple("Scan", "start end reverse limit")
cdef object UNKNOWN = object()


class RowsMissing(Exception):
    """A dry run needs a range of rows that has not been fetched."""


cdef bytes section_end(bytes key):
    """Return the smallest key above all keys of this key's section."""
    cdef bytes section = part(key, 0, SECTION_BYTES).rstrip(b"\xff")
    return section[:-1] + bytes([section[-1] + 1])


@cython.final
cdef class SnapshotRows:
    """A cache of a snapshot's rows, which knows the single keys and the ranges that it has.

    `fetch(keys, scans)` fetches rows and adds them before it returns. It is None during a dry run.
    `unused_prefixes` are those of new collections, of which the snapshot has no rows."""

    cdef public object fetch
    cdef readonly list fetched_keys, fetched_scans
    cdef readonly Py_ssize_t size_bytes
    cdef readonly set unused_prefixes
    cdef dict values, missing_keys, missing_scans
    cdef set incomplete                 # the collections of the missing keys
    cdef list bounds                    # start, end, start, end, ... of the ranges whose rows are all known
    cdef list scanned                   # the keys in those ranges, sorted
    cdef Py_ssize_t fetches, read_ahead_credit

    def __cinit__(self):
        self.missing_keys = {}
        self.missing_scans = {}
        self.incomplete = set()
        self.unused_prefixes = set()
        self.read_ahead_credit = 4 * READ_AHEAD_ROWS
        self.forget()

    cdef int forget(self) except -1:
        self.values = {}
        self.bounds = []
        self.scanned = []
        self.size_bytes = 0
        self.fetched_keys = []
        self.fetched_scans = []
        return 0

    @property
    def lacks_rows(self):
        return len(self.missing_keys) + len(self.missing_scans) > 0

    def take_missing(self):
        """Return the keys and the scans that dry runs have asked for, and forget them."""
        missing = list(self.missing_keys), list(self.missing_scans)
        self.missing_keys = {}
        self.missing_scans = {}
        self.incomplete = set()
        return missing

    def get(self, bytes key not None):
        self.read_ahead_credit += CREDIT_PER_GET
        if (value := self.values.get(key, UNKNOWN)) is not UNKNOWN:
            return value
        self.prefetch((key,))
        return self.values.get(key)

    def fetched(self, bytes key not None):
        """Return the value if it is in memory, without fetching it."""
        return self.values.get(key)

    def get_many(self, keys):
        self.prefetch(keys)
        return [self.values.get(key) for key in keys]

    cpdef prefetch(self, keys):
        """Fetch those of these keys that are not known yet, or in a dry run note them as missing."""
        self.make_room()
        cdef list missing = [key for key in keys if key not in self.values and not self.is_scanned(key) and not self.is_unused(key)]
        cdef Py_ssize_t before = self.size_bytes
        if self.fetch is None:
            for key in missing:
                self.missing_keys[key] = None
                self.incomplete.add(part(key, 0, COLLECTION_BYTES))
        elif missing:
            self.fetches += 1
            if len(missing) > 1 or self.fetches <= READ_AHEAD_AFTER_FETCHES or self.read_ahead_credit <= 0:
                self.fetch(missing, [])
                return
            # A script that reads many keys one by one often needs their neighbours, too.
            self.fetch([], [Scan(missing[0], section_end(missing[0]), reverse=False, limit=READ_AHEAD_ROWS)])
            self.read_ahead_credit -= READ_AHEAD_ROWS + (self.size_bytes - before) // BYTES_PER_CREDIT

    cdef bint is_scanned(self, bytes key) except -1:
        """Return True if the key is in a known range. An odd position in `bounds` is between a start and its end."""
        return len(self.bounds) > 0 and <Py_ssize_t>bisect_right(self.bounds, key) % 2

    cdef bint is_unused(self, bytes key) except -1:
        return len(self.unused_prefixes) > 0 and part(key, 0, COLLECTION_BYTES) in self.unused_prefixes

    def scan(self, bytes start not None, bytes end not None, *, bint reverse, Py_ssize_t limit):
        """Return the first rows of a range. A dry run raises RowsMissing unless the known rows suffice."""
        cdef Py_ssize_t at, first, last, count, known
        cdef bytes low, high
        cdef list keys
        if self.is_unused(start):
            return []
        self.make_room()
        while True:
            at = bisect_left(self.bounds, end) if reverse else bisect_right(self.bounds, start)
            wanted = start, end, reverse, limit
            if at % 2:                  # the scan begins in a known range
                low, high = self.bounds[at - 1], self.bounds[at]
                first = bisect_left(self.scanned, max(low, start))
                last = bisect_left(self.scanned, min(high, end))
                if last - first >= limit or (low <= start and end <= high):
                    count = min(limit, last - first)
                    keys = self.scanned[last - count:last][::-1] if reverse else self.scanned[first:first + count]
                    return [(key, self.values[key] or b"") for key in keys]

                # Ask for the rows behind that range. Many pops of one queue extend it often, so it grows geometrically.
                known = bisect_left(self.scanned, high) - bisect_left(self.scanned, low)
                count = max(limit - (last - first), min(RANGE_GROWTH * known, <Py_ssize_t>READ_AHEAD_ROWS))
                wanted = (start, low, True, count) if reverse else (high, end, False, count)
            if self.fetch is None:
                # A missing row of the same collection may hold bounds that make this scan much cheaper.
                if wanted not in self.missing_scans and part(start, 0, COLLECTION_BYTES) not in self.incomplete:
                    self.missing_scans[Scan(*wanted)] = None
                raise RowsMissing
            self.fetch([], [Scan(*wanted)])

    def add_values(self, keys, values):
        self.fetched_keys.extend(keys)
        self.remember(zip(keys, values, strict=True))

    def add_range(self, scan, list rows not None, *, bint complete):
        """Add the result of a scan. Unless it is `complete`, nothing is known beyond its last row."""
        cdef list keys = self.scanned
        self.fetched_scans.append(scan)
        self.remember(rows)
        low, high = scan.start, scan.end
        if not complete:
            low, high = (rows[-1][0], high) if scan.reverse else (low, rows[-1][0] + b"\0")
        keys[bisect_left(keys, low):bisect_left(keys, high)] = sorted([key for key, _ in rows])

        # Merge the range into `bounds`. Each of its ends is a new bound only if it is outside the known ranges.
        first, last = bisect_left(self.bounds, low), bisect_right(self.bounds, high)
        new_start = [] if first % 2 else [low]
        new_end = [] if last % 2 else [high]
        self.bounds[first:last] = new_start + new_end

    cdef int remember(self, rows) except -1:
        cdef bytes key, value
        for key, value in rows:
            self.values[key] = value
            self.size_bytes += ROW_BYTES + len(key) + (0 if value is None else len(value))
        return 0

    cdef int make_room(self) except -1:
        """Empty a full cache. A dry run keeps it, because it could not fetch the rows again."""
        if self.fetch is not None and self.size_bytes > CACHE_BYTES_MAX:
            self.forget()
        return 0
