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
from libc.math cimport INFINITY, fabs, fmax, fmin, isfinite
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memcmp

from nokv._ext.typed.kinds cimport FIELDS_MAX, INTEGER, NUMBER, RECORD, Kind, span_of, trimmed
from nokv._ext.typed.numbers cimport EXACT_DIGITS_MAX, int_at, parse_integer, parse_short_number
from nokv._ext.typed.packed cimport unpack_row
from nokv._ext.typed.parts cimport Reader, Writer, begin_writer, end_writer, read_part, skip_part, write_raw
from nokv._ext.typed.tokens cimport Span, span_between, word_at

from numbers import Number

from nokv._ext.typed.kinds import Misfit
from nokv.errors import UsageError

cdef dict SOURCES = {"key": FROM_KEY, "value": FROM_VALUE, "entry": FROM_ENTRY}
cdef dict FORMS = {"json": AS_JSON, "parts": AS_PARTS, "str": AS_TEXT, "bytes": AS_BYTES, "int": AS_INT}
cdef bytes NULL_JSON = b"null"
cdef object PACKED = object()
cdef int64_t EXACT_INT_MAX = 1LL << 53      # a double holds each integer up to this size
cdef int64_t SMALL_SUM_MAX = 1LL << 61      # two numbers of this size can be added in 64 bits

cdef enum:
    RECENT_BITS = 7                         # a summarizer finds this power of two of recent groups without a dict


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
        if self.path:
            _, self.position = self.path[0]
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
            item = int_at(span.start)
        return item if self.convert is None or item is None else self.convert(item)


cdef tuple checked_path(path):
    cdef Kind record
    for record, number in path:
        if record is None or record.sort != RECORD or not 0 <= number < len(record.fields):
            raise ValueError("a step of a path is a record with the number of one of its fields")
    return tuple([tuple(step) for step in path])


cdef inline Span parts_from(Span parts, Py_ssize_t first, Py_ssize_t count) except *:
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
            self.reads_key |= column.source == FROM_KEY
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
        cdef Column column
        cdef Py_ssize_t at
        cdef bint is_none = False
        # 1. Pass over the record once, until the last field that is wanted.
        if self.wanted_count:
            is_none = self.record.is_optional and self.record.is_none(trimmed(value))
            if not is_none:
                self.record.find_fields(value, PyBytes_AS_STRING(self.is_wanted), self.wanted_count, found)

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
            elif len(column.path) == 1 and found[column.position].start != NULL:
                spans[at] = found[column.position]
            else:
                spans[at] = column.descend(self.record.or_default(column.position, found[column.position]), column.path, 1)
        return 0

    cdef int locate_entry(self, Span entry, Span* spans) except -1:
        cdef Span nothing = span_of(b"")
        return self.locate(parts_from(entry, self.entry_parts, -1) if self.reads_key else nothing, nothing, entry, spans)

    cdef int locate_row(self, object row, Span* spans) except -1:
        cdef Span nothing = span_of(b"")
        if type(row) is bytes:
            return self.locate_entry(span_of(row), spans)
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
    cdef double least, greatest         # a number between these two cannot be a new `min` or `max`

    def __cinit__(self):
        self.least, self.greatest = INFINITY, -INFINITY

    cdef inline int add_integer(self, int64_t number) except -1:
        """Like `add`, but usually without making an object. A double must be able to hold the number."""
        if not self.least <= number <= self.greatest or not -SMALL_SUM_MAX < self.small_sum < SMALL_SUM_MAX:
            self.least, self.greatest = fmin(self.least, number), fmax(self.greatest, number)
            return self.add(number)
        self.count += 1
        self.value_count += 1
        self.small_sum += number
        return 0

    cdef inline int add_real(self, double real) except -1:
        if not self.least <= real <= self.greatest:
            self.least, self.greatest = fmin(self.least, real), fmax(self.greatest, real)
            return self.add(real)
        self.count += 1
        self.value_count += 1
        return self.add_float(real)

    cdef int add(self, object value) except -1:
        cdef int overflow = 0
        cdef int64_t number
        self.count += 1
        if value is None:
            return 0
        if self.value_count == 0:
            self.min = self.max = value
        else:
            self.widen(value, value)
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

    cdef int widen(self, least, greatest) except -1:
        """Let `min` and `max` include these values."""
        try:
            if least < self.min:
                self.min = least
            if greatest > self.max:
                self.max = greatest
        except TypeError as error:
            problem = f"the field has no minimum and maximum, because {least!r:.60} and {self.min!r:.60} cannot be compared"
            raise UsageError(problem, hint="summary(by=FIELD) counts the rows that have each value") from error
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

    def _part(self):
        """Return the arguments with which `_add_part` continues another summary with the rows of this one."""
        exact = self.small_sum if self.other_sum is None else self.other_sum + self.small_sum
        real_sum = self.real_sum if self.has_floats else None
        return self.count, self.value_count, self.min, self.max, None if self.has_others else exact, real_sum, self.lost

    def _add_part(self, Py_ssize_t count, Py_ssize_t value_count, least, greatest, exact, real_sum, double lost):
        if value_count and self.value_count:
            self.widen(least, greatest)
        elif value_count:
            self.min, self.max = least, greatest
        self.count += count
        self.value_count += value_count
        if exact is None:
            self.has_others = True
        else:
            self.other_sum = exact if self.other_sum is None else self.other_sum + exact
        if real_sum is not None:
            self.add_float(real_sum)
            self.lost += lost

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
    cdef Column field
    cdef dict by_bytes                  # (bytes, summary) by the stored bytes of a group, which saves making its objects
    cdef bint counts_runs               # it only counts, by parts of sorted keys or entries, so a group has successive rows
    cdef list recent                    # some of those pairs, by a cheap hash of their bytes

    def __cinit__(self, FieldReader reader not None, Py_ssize_t group_count):
        if not 0 <= len(reader.columns) - group_count <= 1 or group_count < 0:
            raise ValueError("a summary has the columns of its groups, and at most one more")
        self.reader, self.group_count, self.groups, self.by_bytes = reader, group_count, {}, {}
        self.field = reader.columns[group_count] if len(reader.columns) > group_count else None
        self.counts_runs = self.field is None and all([(<Column>column).form == AS_PARTS for column in reader.columns])
        self.recent = [None] * (1 << RECENT_BITS if group_count else 1)

    def add(self, rows):
        """Add a list of rows, or a packed page (packed.pxd)."""
        cdef Span[COLUMNS_MAX] spans
        cdef Span page, key, value, run = Span(NULL, 0)
        cdef Summary summary = None
        cdef Writer writer
        begin_writer(&writer)
        try:
            if type(rows) is not bytes:
                for row in <list?>rows:
                    if self.added(row, key, value, spans, &writer) is None:
                        self.add_unusual(row)
                return
            page = span_of(rows)
            while unpack_row(&page, &key, &value):
                if run.start != NULL and key.size >= run.size and memcmp(key.start, run.start, run.size) == 0:
                    summary.count += 1
                    continue
                summary, run.start = self.added(PACKED, key, value, spans, &writer), NULL
                if summary is None:
                    self.add_unusual(key.start[:key.size] if value.start == NULL else (key.start[:key.size], value.start[:value.size]))
                elif self.counts_runs and value.start == NULL:
                    run = beginning_with(key, spans, self.group_count)
            if page.size:
                raise ValueError("a packed page ends inside a row")
        finally:
            end_writer(&writer)

    cdef Summary added(self, object row, Span key, Span value, Span* spans, Writer* writer):
        """Add a row, or if that is PACKED the one with this key and value. Return its summary, or None if the fallback has
        to read it."""
        cdef Column field = self.field
        cdef Summary summary
        cdef Span span
        cdef int64_t number = 0
        cdef double real = 0
        cdef bint is_integer = False, is_real = False
        if self.reader.only_falls_back:
            return None
        item = None
        try:
            if row is not PACKED:
                self.reader.locate_row(row, spans)
            elif value.start == NULL:
                self.reader.locate_entry(key, spans)
            else:
                self.reader.locate(key, value, span_of(b""), spans)
            if field is not None:
                span = spans[self.group_count]
                if field.form == AS_JSON and field.convert is None and field.kind.members is None:
                    is_integer = field.kind.sort == INTEGER and span.size <= EXACT_DIGITS_MAX and parse_integer(span, &number)
                    is_real = field.kind.sort == NUMBER and parse_short_number(span, &real)
                elif field.form == AS_INT and field.convert is None and span.size == 8:
                    number = int_at(span.start)
                    is_integer = -EXACT_INT_MAX <= number <= EXACT_INT_MAX
                if not is_integer and not is_real:
                    item = field.object_at(span)
            summary = self.summary_at(spans, writer)
        except ValueError:
            if self.reader.fallback is None:
                raise
            return None
        if is_integer:
            summary.add_integer(number)
        elif is_real:
            summary.add_real(real)
        else:
            summary.add(item)
        return summary

    cdef int add_unusual(self, object row) except -1:
        items = self.reader.fallback(row)
        return self.summary_of(items[:self.group_count]).add(None if self.field is None else items[self.group_count])

    cdef inline Summary summary_at(self, Span* spans, Writer* writer):
        """Return the summary of the group that has these stored bytes."""
        cdef Py_ssize_t at, count = self.group_count
        cdef Span group = spans[0] if count == 1 else span_of(b"")
        if count > 1:
            writer.size = 0
            for at in range(count):
                write_raw(writer, <const uint8_t*>&spans[at].size, sizeof(Py_ssize_t))
                write_raw(writer, <const uint8_t*>spans[at].start, spans[at].size)
            group = Span(<const char*>writer.data, writer.size)
        cdef size_t slot = cheap_hash(group) >> (64 - RECENT_BITS)      # That of no bytes is 0.
        cdef tuple pair = <tuple>self.recent[slot]
        if pair is None or len(<bytes>pair[0]) != group.size or memcmp(PyBytes_AS_STRING(pair[0]), group.start, group.size):
            stored = PyBytes_FromStringAndSize(group.start, group.size)
            pair = self.by_bytes.get(stored)
            if pair is None:
                items = tuple([(<Column>self.reader.columns[at]).object_at(spans[at]) for at in range(count)])
                pair = self.by_bytes[stored] = stored, self.summary_of(items)
            self.recent[slot] = pair
        return <Summary>pair[1]

    cdef Summary summary_of(self, tuple items):
        group = items[0] if len(items) == 1 else items
        summary = self.groups.get(group)
        if summary is None:
            summary = self.groups[group] = Summary.__new__(Summary)
        return summary


cdef inline Span beginning_with(Span row, Span* spans, Py_ssize_t count) noexcept:
    """Return the shortest beginning of a key or an entry that has these parts of it."""
    cdef Py_ssize_t at, size = 0
    for at in range(count):
        size = max(size, spans[at].start + spans[at].size - row.start)
    return Span(row.start, size)


cdef inline uint64_t cheap_hash(Span span) noexcept:
    """Return a number whose highest bits depend on the first and the last eight bytes."""
    cdef uint64_t bits = 0
    cdef Py_ssize_t at
    if span.size >= 8:
        bits = word_at(span.start) * 31 + word_at(span.start + span.size - 8)
    else:
        for at in range(span.size):
            bits = bits << 8 | <uint8_t>span.start[at]
    return (bits ^ bits >> 32) * 0x9E3779B97F4A7C15ULL


def row_bytes(list rows not None):
    """Return the size of the values in these rows."""
    cdef Py_ssize_t total = 0
    for row in rows:
        total += len(row if type(row) is bytes else row[1])
    return total
