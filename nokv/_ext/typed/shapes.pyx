"""Recognizes the values that JSON is known to preserve, so that a write need not read its own result back.

A `Shape` is made once from an annotation (nokv/api/shapes.py). A value fits it if each of its parts has exactly the
annotated class, and lies in the range that every JSON library reads back. A value that does not fit is not wrong: the
caller checks it by decoding it.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from cpython.datetime cimport PyDateTime_Check, PyDateTime_GET_YEAR, import_datetime
from cpython.float cimport PyFloat_AS_DOUBLE
from cpython.long cimport PyLong_AsLongLongAndOverflow
from cpython.unicode cimport PyUnicode_DATA, PyUnicode_GET_LENGTH, PyUnicode_KIND, PyUnicode_READ
from libc.math cimport isfinite

from nokv._ext.typed.numbers cimport parse_short_number
from nokv._ext.typed.rows cimport Decoder
from nokv._ext.typed.tokens cimport Span

from datetime import UTC, timedelta, timezone
from sys import intern

import_datetime()

cdef object UTC_ZONE = UTC, MINUTE = timedelta(minutes=1), ABSENT = object()

cdef enum:
    FIRST_SURROGATE = 0xD800
    LAST_SURROGATE = 0xDFFF
    # A date such as 20260314 or 202603141200 that is taken for a Unix time lies outside these years.
    FIRST_CERTAIN_YEAR = 1980
    LAST_CERTAIN_YEAR = 2286


@cython.final
cdef class Shape:
    """The exact class of a value, and the shapes of its parts.

    `items` is the shape of a list's or a tuple's items, or of the values of a dict whose keys are text. `fields` has
    the names and shapes of a record's fields. If `is_optional` is true, None fits too. `zone` is the class of the time zones
    that the library gives a datetime which it has read, so that such a record can be written again without the check."""

    cdef readonly object kind, zone
    cdef readonly Shape items
    cdef readonly tuple fields
    cdef bint is_optional

    def __cinit__(self, kind, *, Shape items=None, fields=(), bint is_optional=False, zone=timezone):
        if (items is not None) != (kind in (list, tuple, dict)):
            raise TypeError("a list, a tuple or a dict has items, and nothing else has")
        self.kind, self.items, self.is_optional, self.zone = kind, items, is_optional, zone
        self.fields = tuple([(intern(<str?>name), <Shape?>shape) for name, shape in fields])

    def fits(self, value):
        """Return True if `value` is certain to come back from JSON as it is."""
        return self.has(value)

    cdef bint has(self, object value) except -1:
        cdef int overflow
        if type(value) is not self.kind:
            return value is None and self.is_optional
        if self.kind is str:
            return is_unicode(value)
        if self.kind is int:
            PyLong_AsLongLongAndOverflow(value, &overflow)
            return not overflow
        if self.kind is float:
            return isfinite(PyFloat_AS_DOUBLE(value)) != 0
        if self.kind is dict:
            for key, item in (<dict>value).items():
                if type(key) is not str or not is_unicode(key) or not self.items.has(item):
                    return False
        elif self.items is not None:
            for item in value:
                if not self.items.has(item):
                    return False
        elif PyDateTime_Check(value):
            zone = value.tzinfo
            return zone is None or zone is UTC_ZONE or (type(zone) is self.zone and not zone.utcoffset(None) % MINUTE)
        for field in self.fields:
            if not (<Shape>(<tuple>field)[1]).has(getattr(value, (<tuple>field)[0], ABSENT)):
                return False
        return True


cdef inline bint is_unicode(str text) noexcept:
    """Return False if `text` has a surrogate, as a file name has that is not UTF-8."""
    cdef int kind = PyUnicode_KIND(text)
    cdef const void* data = PyUnicode_DATA(text)
    cdef Py_ssize_t at
    if kind > 1:
        for at in range(PyUnicode_GET_LENGTH(text)):
            if FIRST_SURROGATE <= <unsigned int>PyUnicode_READ(kind, <void*>data, at) <= LAST_SURROGATE:
                return False
    return True


@cython.final
cdef class JsonCodec(Decoder):
    """Calls a JSON library directly wherever that is enough, and otherwise the functions of nokv/api/records.py.

    `dump` and `load` are the library's functions. `checked_dump` reads its result back, and gets the values that do not
    fit `shape`, or all if that is None. `lenient_load` gets the data for which `load` raises `refusal`.

    `times` has two functions for each field that is a datetime. The first gets it from a record. The second gets the data
    and the record if the field may have been misread from a number, and raises if it was (nokv/api/unix_times.py)."""

    cdef Shape shape
    cdef object dump, load, checked_dump, lenient_load, refusal
    cdef tuple times
    cdef bint is_float

    def __cinit__(self, Shape shape, *, dump, load, checked_dump, lenient_load, refusal, tuple times not None):
        self.shape, self.times = shape, times
        self.is_float = shape is not None and shape.kind is float
        self.dump, self.load = dump, load
        self.checked_dump, self.lenient_load, self.refusal = checked_dump, lenient_load, refusal

    def encode(self, value):
        if self.shape is not None and self.shape.has(value):
            return self.dump(value)
        return self.checked_dump(value)

    cdef object decoded(self, data):
        cdef double number = 0
        if self.is_float and type(data) is bytes and parse_short_number(Span(PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data)), &number):
            return number
        record = self.loaded(data)
        for get, check in self.times:
            time = get(record)
            if PyDateTime_Check(time) and not FIRST_CERTAIN_YEAR <= PyDateTime_GET_YEAR(time) <= LAST_CERTAIN_YEAR:
                if time.tzinfo is not None:     # A Unix time is in UTC.
                    check(data, record)
        return record

    cdef inline object loaded(self, data):
        try:
            return self.load(data)
        except self.refusal:
            pass
        return self.lenient_load(data)
