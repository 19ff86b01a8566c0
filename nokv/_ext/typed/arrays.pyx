"""Fills the buffers of Arrow arrays from pages of rows, for `columns`, SQL and exports (nokv/api/schema/columns.py).

The reader of fields finds and converts each value, so a column has exactly what `scan(fields=)` yields. Plain texts and short
numbers go from the row to their buffer directly. Any other scalar is an object only until it has been written to its buffer.

This module does not link against Arrow. It makes the buffers that Arrow's format defines, and pyarrow wraps them without a copy.
"""

cimport cython
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_GET_SIZE, PyByteArray_Resize
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from cpython.datetime cimport (
    PyDate_Check, PyDateTime_Check, datetime_hour, datetime_microsecond, datetime_minute, datetime_second, datetime_tzinfo,
    date_day, date_month, date_year, import_datetime,
)
from cpython.unicode cimport PyUnicode_AsUTF8AndSize
from libc.stdint cimport INT32_MAX, int32_t, int64_t, uint8_t
from libc.string cimport memcmp, memcpy

from nokv._ext.typed.fields cimport AS_JSON, AS_TEXT, COLUMNS_MAX, Column, FieldReader
from nokv._ext.typed.kinds cimport span_of
from nokv._ext.typed.numbers cimport parse_integer, parse_short_number
from nokv._ext.typed.packed cimport unpack_row
from nokv._ext.typed.tokens cimport Span, skip_printable

from datetime import UTC, timedelta

import_datetime()

cdef enum Storage:
    INTEGERS
    FLOATS
    BOOLEANS
    TEXTS
    BINARIES
    DAYS
    MICROSECONDS
    OBJECTS                             # a list, which pyarrow converts

cdef enum:
    FIRST_ROWS = 64
    MEMBERS_COMPARED_MAX = 16           # The texts of a larger enum are looked up as objects.
    EPOCH_DAY = 719468                  # 1970-01-01, counted from 0000-03-01

cdef dict STORAGES = {
    "int": INTEGERS, "float": FLOATS, "bool": BOOLEANS, "str": TEXTS, "bytes": BINARIES, "utf8": BINARIES, "date": DAYS,
    "datetime": MICROSECONDS,
}
cdef object UTC_ZONE = UTC, MICROSECOND = timedelta(microseconds=1)


class TooLarge(OverflowError):
    """A value does not fit its Arrow type. The arguments are the number of its column, and the value."""


@cython.final
cdef class Array:
    """The values of one column. Writing a position again replaces it and discards what follows it."""

    cdef Storage storage
    cdef Column column
    cdef Py_ssize_t number
    cdef tuple members                  # those of an enum of texts as UTF-8, or None
    cdef bint copies_text, parses_numbers
    cdef bytearray validity, values     # `values` has the offsets of texts and binaries
    cdef bytearray data
    cdef readonly list objects
    """The values, if their type has no buffers here, and otherwise None."""
    cdef readonly bint has_naive, has_aware
    """Whether there is a datetime without a time zone, and one with it."""

    def __cinit__(self, Column column not None, Py_ssize_t number, type):
        self.column, self.number, self.storage = column, number, STORAGES.get(type.name, OBJECTS)
        self.validity, self.values, self.data = bytearray(), bytearray(sizeof(int32_t)), bytearray()
        self.objects = [] if self.storage == OBJECTS else None
        self.parses_numbers = self.storage in (INTEGERS, FLOATS) and column.form == AS_JSON and column.convert is None and not type.members
        if self.storage == TEXTS and column.convert is None and column.form in (AS_JSON, AS_TEXT):
            self.copies_text = len(type.members) <= MEMBERS_COMPARED_MAX
            self.members = tuple([member.encode() for member in type.members]) or None

    cdef int reserve(self, Py_ssize_t rows) except -1:
        if self.storage != OBJECTS:
            extend(self.validity, rows // 8 + 1)
            extend(self.values, (rows + 1) * sizeof(int64_t))
        return 0

    cdef inline int put_span(self, Py_ssize_t at, Span span) except -1:
        cdef const char* start = span.start
        cdef const char* end = start + span.size
        cdef char* values = PyByteArray_AS_STRING(self.values)
        if self.parses_numbers:
            if parse_integer(span, <int64_t*>values + at) if self.storage == INTEGERS else parse_short_number(span, <double*>values + at):
                set_bit(<uint8_t*>PyByteArray_AS_STRING(self.validity), at, True)
                return 0
        elif self.copies_text:
            if self.column.form == AS_TEXT:
                if skip_printable(start, end) == end:
                    return self.put_bytes(at, start, span.size)
            elif span.size >= 2 and start[0] == c'"' and skip_printable(start + 1, end) == end - 1 and (end - 1)[0] == c'"':
                if self.members is None or self.is_member(start + 1, span.size - 2):
                    return self.put_bytes(at, start + 1, span.size - 2)
        return self.put(at, self.column.object_at(span))

    cdef bint is_member(self, const char* text, Py_ssize_t size) noexcept:
        for member in self.members:
            if PyBytes_GET_SIZE(member) == size and memcmp(PyBytes_AS_STRING(member), text, size) == 0:
                return True
        return False

    cdef int put(self, Py_ssize_t at, object item) except -1:
        cdef char* values = PyByteArray_AS_STRING(self.values)
        cdef const char* text
        cdef Py_ssize_t size = 0
        cdef bint is_valid = item is not None
        if self.storage == OBJECTS:
            if len(self.objects) > at:
                del self.objects[at:]
            self.objects.append(item)
            return 0
        if self.storage == INTEGERS:
            try:
                (<int64_t*>values)[at] = <int64_t>item if is_valid else 0
            except OverflowError:
                raise TooLarge(self.number, item) from None
        elif self.storage == FLOATS:
            (<double*>values)[at] = <double>item if is_valid else 0
        elif self.storage == BOOLEANS:
            set_bit(<uint8_t*>values, at, item is True)
        elif self.storage == DAYS:
            (<int32_t*>values)[at] = <int32_t>day_of(item) if is_valid else 0
        elif self.storage == MICROSECONDS:
            (<int64_t*>values)[at] = self.microseconds_of(item) if is_valid else 0
        elif not is_valid:
            self.put_bytes(at, "", 0)
        elif self.storage == TEXTS:
            text = PyUnicode_AsUTF8AndSize(item, &size)
            self.put_bytes(at, text, size)
        else:
            self.put_bytes(at, PyBytes_AS_STRING(<bytes?>item), PyBytes_GET_SIZE(item))
        set_bit(<uint8_t*>PyByteArray_AS_STRING(self.validity), at, is_valid)
        return 0

    cdef int put_bytes(self, Py_ssize_t at, const char* start, Py_ssize_t size) except -1:
        cdef int32_t* offsets = <int32_t*>PyByteArray_AS_STRING(self.values)
        cdef Py_ssize_t end = offsets[at] + size
        if end > INT32_MAX:
            raise TooLarge(self.number, f"{size:,} bytes")
        if end > PyByteArray_GET_SIZE(self.data):
            extend(self.data, end + end // 2)
        memcpy(PyByteArray_AS_STRING(self.data) + offsets[at], start, size)
        offsets[at + 1] = <int32_t>end
        set_bit(<uint8_t*>PyByteArray_AS_STRING(self.validity), at, True)
        return 0

    cdef int64_t microseconds_of(self, object time) except? -1:
        """Return the time since 1970, which is in UTC if the datetime has a time zone."""
        if not PyDateTime_Check(time):
            raise TypeError(f"expected a datetime, not {time!r}")
        cdef int64_t minutes = (day_of(time) * 24 + datetime_hour(time)) * 60 + datetime_minute(time)
        cdef int64_t total = (minutes * 60 + datetime_second(time)) * 1_000_000 + datetime_microsecond(time)
        zone = datetime_tzinfo(time)
        if zone is None:
            self.has_naive = True
            return total
        self.has_aware = True
        return total if zone is UTC_ZONE else total - <int64_t>(time.utcoffset() // MICROSECOND)

    cdef int trim(self, Py_ssize_t rows) except -1:
        """Give back the room that the rows have not needed."""
        cdef Py_ssize_t size = rows * sizeof(int64_t)
        if self.storage == OBJECTS:
            del self.objects[rows:]
            return 0
        if self.storage in (TEXTS, BINARIES):
            PyByteArray_Resize(self.data, (<int32_t*>PyByteArray_AS_STRING(self.values))[rows])
            size = (rows + 1) * sizeof(int32_t)
        elif self.storage == DAYS:
            size = rows * sizeof(int32_t)
        elif self.storage == BOOLEANS:
            size = rows // 8 + 1
        del self.values[size:]
        del self.validity[rows // 8 + 1:]
        return 0

    @property
    def buffers(self):
        """The buffers in the order of Arrow's format."""
        if self.storage in (TEXTS, BINARIES):
            return [self.validity, self.values, self.data]
        return [self.validity, self.values]


@cython.final
cdef class BatchBuilder:
    """Collects rows for record batches. `types` has the `Type` of each column of `reader`."""

    cdef FieldReader reader
    cdef tuple types
    cdef list arrays
    cdef Py_ssize_t room
    cdef readonly Py_ssize_t count
    """The number of rows since the last `take`."""

    def __cinit__(self, FieldReader reader not None, types):
        self.reader, self.types = reader, tuple(types)
        if len(self.types) != len(reader.columns):
            raise ValueError("each column has one type")
        self.begin()

    cdef int begin(self) except -1:
        self.arrays = [Array(column, number, self.types[number]) for number, column in enumerate(self.reader.columns)]
        self.count = self.room = 0
        return 0

    def add(self, rows):
        """Append a list of rows, or a packed page of keys and values (packed.pxd)."""
        cdef Span[COLUMNS_MAX] spans
        cdef Span page, key, value
        if type(rows) is not bytes:
            for row in <list?>rows:
                if not self.added(row, key, value, spans):
                    self.add_unusual(row)
            return
        page = span_of(rows)
        while unpack_row(&page, &key, &value):
            if value.start == NULL:
                raise ValueError("a row of a packed page has no value")
            if not self.added(None, key, value, spans):
                self.add_unusual((key.start[:key.size], value.start[:value.size]))
        if page.size:
            raise ValueError("a packed page ends inside a row")

    cdef bint added(self, object row, Span key, Span value, Span* spans) except -1:
        """Append a row, or if that is None the one with this key and value. Return False if the fallback has to read it."""
        cdef Py_ssize_t at
        if self.count == self.room:
            for at in range(len(self.arrays)):
                (<Array>self.arrays[at]).reserve(2 * self.room + FIRST_ROWS)
            self.room = 2 * self.room + FIRST_ROWS
        if self.reader.only_falls_back:
            return False
        try:
            if row is None:
                self.reader.locate(key, value, span_of(b""), spans)
            else:
                self.reader.locate_row(row, spans)
            for at in range(len(self.arrays)):
                (<Array>self.arrays[at]).put_span(self.count, spans[at])
        except ValueError:
            if self.reader.fallback is None:
                raise
            return False
        self.count += 1
        return True

    cdef int add_unusual(self, object row) except -1:
        for array, item in zip(self.arrays, self.reader.fallback(row), strict=True):
            (<Array>array).put(self.count, item)
        self.count += 1
        return 0

    def take(self):
        """Return an `Array` of `count` rows for each column, and begin the next batch."""
        cdef Array array
        cdef list arrays = self.arrays
        cdef Py_ssize_t count = self.count
        self.begin()
        for array in arrays:
            array.trim(count)
        return arrays


cdef int extend(bytearray buffer, Py_ssize_t size) except -1:
    """Make a buffer longer. The new bytes are undefined."""
    if PyByteArray_Resize(buffer, size) < 0:
        raise MemoryError()
    return 0


cdef inline void set_bit(uint8_t* bits, Py_ssize_t at, bint is_set) noexcept:
    """Write one bit, and clear those above it in its byte."""
    cdef uint8_t below = bits[at >> 3] & ((1 << (at & 7)) - 1) if at & 7 else 0
    bits[at >> 3] = below | is_set << (at & 7)


@cython.cdivision(True)                 # No operand is negative.
cdef int64_t day_of(object date) except? -1:
    """Return the days since 1970. Years are counted from March, which puts each leap day at the end of one."""
    if not PyDate_Check(date):
        raise TypeError(f"expected a date, not {date!r}")
    cdef int64_t year = date_year(date) - (date_month(date) <= 2), month = (date_month(date) + 9) % 12
    return year * 365 + year // 4 - year // 100 + year // 400 + (153 * month + 2) // 5 + date_day(date) - 1 - EPOCH_DAY
