"""The one reader of fields. It finds them in stored rows without making records, for indexes, `fields=`, `summary` and `columns`.

A `Column` says where one field is, and nokv/api/schema/paths.py makes it from the field's name. A `FieldReader` finds several in
one pass over a row, and stops at the last of them. Each is then a span of stored bytes, which only becomes an object if the
caller needs one.

A row is (key, value), (key, value, entry), or only an entry, which is the indexed parts followed by the key. Each call works on
one page of rows, so other threads and Ctrl-C get their turn between two pages.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.float cimport PyFloat_AS_DOUBLE
from cpython.long cimport PyLong_AsLongLongAndOverflow, PyLong_Check
from cpython.ref cimport Py_INCREF
from cpython.tuple cimport PyTuple_New, PyTuple_SET_ITEM
from cpython.unicode cimport PyUnicode_DecodeUTF8
from libc.math cimport fabs, isfinite
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memcmp

from nokv._ext.typed.kinds cimport FIELDS_MAX, RECORD, Kind, enter, has_member, span_of, take_member, trimmed
from nokv._ext.typed.parts cimport Reader, Writer, begin_writer, end_writer, read_part, skip_part, write_raw
from nokv._ext.typed.tokens cimport Members, Span, span_between

from numbers import Number

from nokv._ext.typed.kinds import Misfit

cdef dict SOURCES = {"key": FROM_KEY, "value": FROM_VALUE, "entry": FROM_ENTRY}
cdef dict FORMS = {"json": AS_JSON, "parts": AS_PARTS, "str": AS_TEXT, "bytes": AS_BYTES, "int": AS_INT}
cdef bytes NULL_JSON = b"null"
cdef int64_t SMALL_SUM_MAX = 1LL << 61      # two numbers of this size can be added in 64 bits


@cython.final
cdef class Column:
    """One field of the `source` "key", "value" or "entry", which is stored in the given `form`.

    With "parts" it is the part `position`. With "json" it is at `path`, which has the Kind of each record on the way with the
    number of its field, and has the type `kind`. If that is a list, an index takes `item_path` within each item, which leads to
    an `item_kind`. The other forms are the whole key or value. `convert` is applied to each object except None."""

    def __cinit__(self, str name, str source, str form, *, Py_ssize_t position=0, path=(), Kind kind=None, item_path=(),
                  Kind item_kind=None, convert=None):
        self.name, self.source, self.form, self.position = name, SOURCES[source], FORMS[form], position
        self.path, self.item_path = checked_path(path), checked_path(item_path)
        self.kind, self.item_kind, self.convert = kind, item_kind, convert
        if (self.form == AS_JSON) != (kind is not None) or (self.form == AS_JSON and self.source != FROM_VALUE):
            raise ValueError("only a value is JSON, and only JSON has a kind")

    cdef Span descend(self, Span span, tuple path, Py_ssize_t first) except *:
        """Follow a path from its step `first` on. Every field of a record that is None is None too."""
        cdef Kind record
        cdef Py_ssize_t at, number
        for at in range(first, len(path)):
            record, number = <tuple>path[at]
            if record.is_optional and record.is_none(span):
                return span_of(NULL_JSON)
            span = record.or_default(number, record.field_in(span, number))
        return span

    cdef object json_at(self, Kind kind, Span span):
        if span.start == PyBytes_AS_STRING(NULL_JSON):
            return None
        try:
            return kind.value(span)
        except Misfit as error:
            error.path.insert(0, self.name)
            raise

    cdef object object_at(self, Span span):
        cdef Reader reader
        cdef uint64_t bits = 0
        cdef int at
        if self.form == AS_JSON:
            item = self.json_at(self.kind, span)
        elif self.form == AS_PARTS:
            reader.pos = <const uint8_t*>span.start
            reader.end = reader.pos + span.size
            item = read_part(&reader)
        elif self.form == AS_TEXT:
            item = PyUnicode_DecodeUTF8(span.start, span.size, NULL)
        elif self.form == AS_BYTES:
            item = PyBytes_FromStringAndSize(span.start, span.size)
        elif span.size != 8:
            raise ValueError(f"{span.size} bytes, not 8")
        else:
            for at in range(8):
                bits = bits << 8 | <uint8_t>span.start[at]
            item = <int64_t>(bits - (1ULL << 63))
        return item if self.convert is None or item is None else self.convert(item)


cdef tuple checked_path(path):
    cdef Kind record
    for record, number in path:
        if record is None or record.sort != RECORD or not 0 <= number < len(record.fields):
            raise ValueError("a step of a path is a record with the number of one of its fields")
    return tuple([tuple(step) for step in path])


cdef Span parts_from(Span parts, Py_ssize_t first, Py_ssize_t count) except *:
    """Return `count` parts, beginning with the part `first`. A negative count stands for all that follows."""
    cdef Reader reader
    cdef const uint8_t* start = <const uint8_t*>parts.start
    cdef Py_ssize_t at
    reader.pos, reader.end = start, start + parts.size
    for at in range(first + max(count, 0)):
        if not skip_part(&reader):
            raise ValueError("a key has too few parts")
        if at < first:
            start = reader.pos
    return span_between(<const char*>start, <const char*>(reader.end if count < 0 else reader.pos))


@cython.final
cdef class FieldReader:
    """Reads the given columns of rows. An entry has `entry_parts` parts before its key.

    `fallback(row)` returns the same objects from the decoded record. It gets each row that the reader cannot convert, and so
    either finds the program's own reading of it or raises the view's error. With `only_falls_back` it gets all rows."""

    def __cinit__(self, columns, *, Py_ssize_t entry_parts=0, fallback=None, bint only_falls_back=False):
        cdef Column column
        self.columns = tuple([<Column?>each for each in columns])
        self.entry_parts, self.fallback, self.only_falls_back = entry_parts, fallback, only_falls_back
        if len(self.columns) > COLUMNS_MAX or None in self.columns:
            raise ValueError(f"at most {COLUMNS_MAX} fields can be read at once")
        is_wanted = bytearray(FIELDS_MAX)
        for column in self.columns:
            if column.path:
                record, number = column.path[0]
                if self.record is not None and record is not self.record:
                    raise ValueError("all paths begin at the same record")
                self.record, is_wanted[number] = record, True
        self.is_wanted, self.wanted_count = bytes(is_wanted), sum(is_wanted)

    cdef int locate(self, Span key, Span value, Span entry, Span* spans) except -1:
        """Set one span for each column. They point into the row, or into the default of a field."""
        cdef Span[FIELDS_MAX] found
        cdef Span source
        cdef Members members
        cdef Column column
        cdef Py_ssize_t at, number = -1, left = self.wanted_count
        cdef const char* is_wanted = PyBytes_AS_STRING(self.is_wanted)
        cdef bint is_none = False
        # 1. Pass over the record once, until the last field that is wanted.
        if left:
            is_none = self.record.is_optional and self.record.is_none(trimmed(value))
        if left and not is_none:
            for at in range(len(self.record.fields)):
                found[at].start = NULL
            enter(&members, trimmed(value), c"{")
            while left and has_member(&members):
                number = self.record.number_of(members.name, number + 1)
                source = take_member(&members)
                if number >= 0 and is_wanted[number] and found[number].start == NULL:
                    found[number] = source
                    left -= 1

        # 2. Go on from there for each column.
        for at in range(len(self.columns)):
            column = <Column>self.columns[at]
            source = key if column.source == FROM_KEY else value if column.source == FROM_VALUE else entry
            if column.form == AS_PARTS:
                spans[at] = parts_from(source, column.position, 1)
            elif column.form != AS_JSON:
                spans[at] = source
            elif not column.path:
                spans[at] = trimmed(source)
                if spans[at].size == 0:
                    raise Misfit("is not JSON")
            elif is_none:
                spans[at] = span_of(NULL_JSON)
            else:
                number = (<tuple>column.path[0])[1]
                spans[at] = column.descend(self.record.or_default(number, found[number]), column.path, 1)
        return 0

    cdef int locate_row(self, object row, Span* spans) except -1:
        cdef Span nothing = span_of(b"")
        if type(row) is bytes:
            return self.locate(parts_from(span_of(row), self.entry_parts, -1), nothing, span_of(row), spans)
        if type(row) is not tuple or len(<tuple>row) < 2:
            raise TypeError("a row is an entry, or a tuple of a key, a value and perhaps an entry")
        for item in <tuple>row:
            if type(item) is not bytes:
                raise TypeError("a row consists of bytes")
        if len(<tuple>row) > 2:
            nothing = span_of((<tuple>row)[2])
        return self.locate(span_of((<tuple>row)[0]), span_of((<tuple>row)[1]), nothing, spans)

    cdef tuple objects(self, object row):
        cdef Span[COLUMNS_MAX] spans
        cdef Py_ssize_t at
        cdef tuple items
        if self.only_falls_back:
            return self.fallback(row)
        try:
            self.locate_row(row, spans)
            items = PyTuple_New(len(self.columns))
            for at in range(len(self.columns)):
                item = (<Column>self.columns[at]).object_at(spans[at])
                Py_INCREF(item)             # The tuple takes this reference.
                PyTuple_SET_ITEM(items, at, item)
            return items
        except ValueError:
            if self.fallback is None:
                raise
        return self.fallback(row)

    def tuple_of(self, row):
        """Return the objects of all columns in one row."""
        return self.objects(row)

    def first_of(self, row):
        """Return the object of the first column."""
        return self.objects(row)[0]

    def first_and_rest(self, row):
        """Return the object of the first column, and a tuple of the others."""
        cdef tuple items = self.objects(row)
        return items[0], items[1:]

    def lists_of(self, list rows not None):
        """Return a list for each column, with its objects in these rows."""
        cdef list lists = [[] for _ in self.columns]
        cdef tuple items
        cdef Py_ssize_t at
        for row in rows:
            items = self.objects(row)
            for at in range(min(len(lists), len(items))):
                (<list>lists[at]).append(items[at])
        return lists


@cython.final
cdef class Summary:
    """The `count` of some rows, and the `sum`, `min`, `max` and `mean` of those values of one field that are not None.

    Without such values the sum is 0, and the others are None. Values that are no numbers have no sum and no mean."""

    cdef readonly Py_ssize_t count
    cdef readonly object min, max
    cdef Py_ssize_t value_count
    cdef int64_t small_sum              # of integers, as far as it fits
    cdef double real_sum, lost          # of floats, and the rounding errors of that (Neumaier), as in Python's `sum`
    cdef bint has_floats, has_others
    cdef object other_sum               # of everything else, or None

    cdef int add(self, object value) except -1:
        cdef int overflow = 0
        cdef int64_t number
        self.count += 1
        if value is None:
            return 0
        if self.value_count == 0:
            self.min = self.max = value
        elif value < self.min:
            self.min = value
        elif value > self.max:
            self.max = value
        self.value_count += 1

        if type(value) is float:
            return self.add_float(PyFloat_AS_DOUBLE(value))
        if PyLong_Check(value):
            number = PyLong_AsLongLongAndOverflow(value, &overflow)
            if not overflow and -SMALL_SUM_MAX < number < SMALL_SUM_MAX and -SMALL_SUM_MAX < self.small_sum < SMALL_SUM_MAX:
                self.small_sum += number
                return 0
        elif self.has_others or not isinstance(value, Number):
            self.has_others = True
            return 0
        self.other_sum = value if self.other_sum is None else self.other_sum + value
        return 0

    cdef inline int add_float(self, double real) noexcept:
        cdef double total = self.real_sum + real
        if fabs(self.real_sum) >= fabs(real):
            self.lost += (self.real_sum - total) + real
        else:
            self.lost += (real - total) + self.real_sum
        self.real_sum, self.has_floats = total, True
        return 0

    @property
    def sum(self):
        if self.has_others:
            return None
        total = self.small_sum
        if self.other_sum is not None:
            total = self.other_sum + total
        if self.has_floats:
            total += self.real_sum + self.lost if isfinite(self.lost) else self.real_sum
        return total

    @property
    def mean(self):
        return None if self.has_others or self.value_count == 0 else self.sum / self.value_count

    def __eq__(self, other):
        return self._values() == other._values() if type(other) is Summary else NotImplemented

    def __reduce__(self):
        return restored_summary, (self.count, self.value_count, self.sum, self.min, self.max)

    def _values(self):
        return self.count, self.sum, self.min, self.max, self.mean

    def __repr__(self):
        return "Summary(count={!r}, sum={!r}, min={!r}, max={!r}, mean={!r})".format(*self._values())


def restored_summary(Py_ssize_t count, Py_ssize_t value_count, total, least, greatest):
    """Return a summary of `count` rows, of which `value_count` have a value."""
    cdef Summary summary = Summary.__new__(Summary)
    summary.count, summary.value_count, summary.min, summary.max = count, value_count, least, greatest
    summary.other_sum, summary.has_others = total, total is None
    return summary


@cython.final
cdef class Summarizer:
    """Summarizes pages of rows. The first `group_count` columns of `reader` are the group, and a further one is the field.

    `groups` has a Summary for each group, by the object of its one column or else by the tuple of them."""

    cdef FieldReader reader
    cdef Py_ssize_t group_count
    cdef readonly dict groups
    cdef dict by_bytes                  # the same summaries by the stored bytes of their groups, which saves making objects

    def __cinit__(self, FieldReader reader not None, Py_ssize_t group_count):
        if not 0 <= len(reader.columns) - group_count <= 1 or group_count < 0:
            raise ValueError("a summary has the columns of its groups, and at most one more")
        self.reader, self.group_count, self.groups, self.by_bytes = reader, group_count, {}, {}

    def add(self, list rows not None):
        cdef Span[COLUMNS_MAX] spans
        cdef Writer writer
        cdef Py_ssize_t at, count = self.group_count
        cdef Column field = self.reader.columns[count] if len(self.reader.columns) > count else None
        cdef bytes last = None
        cdef Summary summary = None
        begin_writer(&writer)
        try:
            for row in rows:
                if not self.reader.only_falls_back:
                    try:
                        self.reader.locate_row(row, spans)
                        writer.size = 0
                        for at in range(count):
                            write_raw(&writer, <const uint8_t*>&spans[at].size, sizeof(Py_ssize_t))
                            write_raw(&writer, <const uint8_t*>spans[at].start, spans[at].size)
                        value = None if field is None else field.object_at(spans[count])
                        # The rows of an index come in runs of one group.
                        if last is None or len(last) != writer.size or memcmp(PyBytes_AS_STRING(last), writer.data, writer.size):
                            last, stored = None, PyBytes_FromStringAndSize(<char*>writer.data, writer.size)
                            summary = self.by_bytes.get(stored)
                            if summary is None:
                                group = tuple([(<Column>self.reader.columns[at]).object_at(spans[at]) for at in range(count)])
                                summary = self.by_bytes[stored] = self.summary_of(group)
                            last = stored
                    except ValueError:
                        if self.reader.fallback is None:
                            raise
                    else:
                        summary.add(value)
                        continue
                items = self.reader.fallback(row)
                self.summary_of(items[:count]).add(None if field is None else items[count])
        finally:
            end_writer(&writer)

    cdef Summary summary_of(self, tuple items):
        group = items[0] if len(items) == 1 else items
        summary = self.groups.get(group)
        if summary is None:
            summary = self.groups[group] = Summary.__new__(Summary)
        return summary


def row_bytes(list rows not None):
    """Return the size of the values in these rows."""
    cdef Py_ssize_t total = 0
    for row in rows:
        total += len(row if type(row) is bytes else row[1])
    return total
