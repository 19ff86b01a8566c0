"""Encodes keys of several parts so that their bytes sort as the tuples do (docs/internals/formats/typed.md).

Each part begins with a tag and says where it ends. The encoding of some leading parts is therefore a prefix of exactly
the keys that have these parts. Each key has one encoding, and the decoders refuse all other bytes.

Encoders raise TypeError, ValueError or OverflowError, and decoders ValueError. tests/model/key_parts.py is the model.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.datetime cimport (
    PyDateTime_DATE_GET_HOUR, PyDateTime_DATE_GET_MICROSECOND, PyDateTime_DATE_GET_MINUTE, PyDateTime_DATE_GET_SECOND,
    PyDateTime_GET_DAY, PyDateTime_GET_MONTH, PyDateTime_GET_YEAR, PyDateTimeAPI, date_new, datetime_new, import_datetime,
)
from cpython.long cimport PyLong_AsLongLongAndOverflow
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from cpython.object cimport PyObject_GenericSetAttr
from cpython.ref cimport Py_INCREF
from cpython.tuple cimport PyTuple_New, PyTuple_SET_ITEM
from cpython.unicode cimport PyUnicode_AsUTF8AndSize, PyUnicode_DecodeUTF8
from libc.stdint cimport INT64_MAX, int64_t, uint8_t, uint64_t
from libc.string cimport memchr, memcpy

import datetime as dates
from operator import index

from nokv._ext.typed.rows import StartsWith, exact_int

import_datetime()

cdef enum:
    BYTES = 98                          # "b"
    TEXT = 115                          # "s"
    INT = 105                           # "i"
    BOOL = 63                           # "?"
    FLOAT = 102                         # "f"
    DATE = 100                          # "d"
    NAIVE = 110                         # "n", a datetime without a time zone; in a plan it stands for both kinds
    AWARE = 116                         # "t", a datetime with one
    UUID = 117                          # "u"

cdef enum:
    INT_BYTES_MAX = 127
    ZERO_LENGTH = 0x80                  # the length byte of the integer 0
    UUID_BYTES = 16
    SHORT_KEY_BYTES = 256               # a longer key is built on the heap
    EPOCH_DAY = 719163                  # the number of 1970-01-01, where 0001-01-01 is 1
    LAST_DAY = 3652059                  # the number of 9999-12-31

cdef uint64_t SIGN = 1ULL << 63
cdef int64_t DAY_US = 86_400_000_000

# Tests replace the module's classes to freeze the clock, so these come from the C API.
cdef object DATE_CLASS = <object>PyDateTimeAPI.DateType, DATETIME_CLASS = <object>PyDateTimeAPI.DateTimeType
cdef dict TAGS = {str: TEXT, bytes: BYTES, int: INT, bool: BOOL, float: FLOAT, DATE_CLASS: DATE, DATETIME_CLASS: NAIVE}
cdef object UTC_ZONE = dates.UTC, STARTS_WITH = StartsWith
cdef object MICROSECOND = dates.timedelta(microseconds=1)
cdef object EPOCH = DATETIME_CLASS(1970, 1, 1), EPOCH_UTC = DATETIME_CLASS(1970, 1, 1, tzinfo=UTC_ZONE)
cdef object UUID_CLASS = None, UNKNOWN_SAFETY = None


cdef int load_uuid() except -1:
    """Import `uuid` on first use, because that takes as long as opening a directory."""
    global UUID_CLASS, UNKNOWN_SAFETY
    import uuid
    UNKNOWN_SAFETY = uuid.SafeUUID.unknown
    UUID_CLASS = uuid.UUID
    return 0


cdef object real_class(kind):
    """Return the class for which `kind` stands. While a test has frozen the clock, `datetime` names a substitute."""
    if kind is dates.datetime:
        return DATETIME_CLASS
    return DATE_CLASS if kind is dates.date else kind


def is_part(kind):
    """Return True if `kind` is a type that a part of a key can have."""
    return isinstance(kind, type) and (real_class(kind) in TAGS or (kind.__module__, kind.__name__) == ("uuid", "UUID"))


def begins_with_tag(bytes data not None):
    """Return True if the first byte of `data` is the tag of a part."""
    return len(data) > 0 and data[0] in (BYTES, TEXT, INT, BOOL, FLOAT, DATE, NAIVE, AWARE, UUID)


def leading_parts(bytes data not None):
    """Decode a key of unknown types by its tags, as far as it is valid. Return each part with the offset after it."""
    cdef Reader reader = reader_of(data)
    cdef const uint8_t* start = reader.pos
    cdef list parts = []
    if UUID_CLASS is None:
        load_uuid()
    while reader.pos < reader.end:
        try:
            item = read_part(&reader)
        except ValueError:
            break
        parts.append((item, reader.pos - start))
    return parts


cdef class Parts:
    """The encoding of tuples whose items have the types `kinds`."""

    cdef bytes tags                     # the plan: one tag for each part
    cdef str names
    cdef readonly list times            # the numbers of the parts that are datetimes

    def __cinit__(self, kinds):
        kinds = [real_class(kind) for kind in kinds]
        self.tags = bytes([TAGS.get(kind, UUID) for kind in kinds])
        self.names = ", ".join([kind.__name__ for kind in kinds])
        self.times = [number for number, kind in enumerate(kinds) if kind is DATETIME_CLASS]
        if UUID in self.tags:
            load_uuid()

    def encode(self, key):
        """Encode a whole key. Raise TypeError unless it has all its parts."""
        if isinstance(key, (tuple, list)):
            items = tuple(key)
            if len(items) == len(self.tags):
                return self.encoded(items, False)
        raise TypeError(f"expected a tuple ({self.names})")

    def encode_single(self, item):
        """Encode a key that is its only part, and no tuple."""
        return self.encoded((item,), False)

    def encode_leading(self, leading):
        """Encode the first parts of a key, given as a tuple. Anything else is taken as the whole first part.

        The last of them may be a `StartsWith`."""
        return self.encoded(tuple(leading) if isinstance(leading, (tuple, list)) else (leading,), True)

    cdef bytes encoded(self, tuple items, bint is_bound):
        cdef Writer writer
        cdef Py_ssize_t number, count = len(items)
        cdef const uint8_t* tags = <const uint8_t*>PyBytes_AS_STRING(self.tags)
        if count > len(self.tags):
            raise TypeError(f"it has more parts than ({self.names})")
        writer.data, writer.size, writer.room = writer.short_key, 0, SHORT_KEY_BYTES
        try:
            for number in range(count):
                item = items[number]
                if type(item) is not STARTS_WITH:
                    write_part(&writer, tags[number], item)
                elif is_bound and number == count - 1 and tags[number] in (TEXT, BYTES):
                    write_part(&writer, tags[number], item.beginning)
                    writer.size -= 1    # Without its final zero, the part goes on in any way.
                else:
                    raise TypeError("StartsWith can only end a prefix or a bound, in a part of the type str or bytes")
            return PyBytes_FromStringAndSize(<char*>writer.data, writer.size)
        finally:
            if writer.data != writer.short_key:
                PyMem_Free(writer.data)

    def decode(self, bytes data not None):
        """Decode a whole key. Raise ValueError unless it has exactly these parts."""
        cdef Reader reader = reader_of(data)
        cdef Py_ssize_t number, count = len(self.tags)
        cdef tuple items = PyTuple_New(count)
        for number in range(count):
            item = self.read(&reader, number)
            Py_INCREF(item)             # The tuple takes this reference.
            PyTuple_SET_ITEM(items, number, item)
        if reader.pos != reader.end:
            raise ValueError(f"it has more parts than ({self.names})")
        return items

    def decode_single(self, bytes data not None):
        """Decode a result of `encode_single`."""
        cdef Reader reader = reader_of(data)
        item = self.read(&reader, 0)
        if reader.pos != reader.end:
            raise ValueError(f"it has more parts than ({self.names})")
        return item

    def find_times(self, bytes leading not None):
        """Return the offsets of the datetimes in a result of `encode_leading`."""
        cdef Reader reader = reader_of(leading)
        cdef const uint8_t* start = reader.pos
        cdef Py_ssize_t number
        cdef list offsets = []
        for number in range(len(self.tags)):
            if reader.pos == reader.end:
                break
            if reader.pos[0] in (TEXT, BYTES) and memchr(reader.pos, 0, reader.end - reader.pos) == NULL:
                break                   # a `StartsWith`
            if reader.pos[0] in (NAIVE, AWARE):
                offsets.append(reader.pos - start)
            self.read(&reader, number)
        return offsets

    cdef object read(self, Reader* reader, Py_ssize_t number):
        """Decode the next part, which must have the type of the part `number`."""
        cdef uint8_t wanted = self.tags[number]
        if reader.pos == reader.end or (NAIVE if reader.pos[0] == AWARE else reader.pos[0]) != wanted:
            raise ValueError(f"its parts are not ({self.names})")
        return read_part(reader)


# -- Encoding ----------------------------------------------------------------------------------------------------------

cdef struct Writer:
    uint8_t* data                       # `short_key`, or memory that the writer's owner frees
    Py_ssize_t size
    Py_ssize_t room
    uint8_t short_key[SHORT_KEY_BYTES]


cdef uint8_t* reserve(Writer* writer, Py_ssize_t more) except NULL:
    """Make room for `more` bytes, and return their place. The caller adds those that it uses to `size`."""
    cdef uint8_t* larger
    if more > writer.room - writer.size:
        larger = <uint8_t*>PyMem_Malloc(2 * <size_t>writer.size + more)
        if larger == NULL:
            raise MemoryError()
        memcpy(larger, writer.data, writer.size)
        if writer.data != writer.short_key:
            PyMem_Free(writer.data)
        writer.data, writer.room = larger, 2 * writer.size + more
    return writer.data + writer.size


cdef inline int write_big_endian(Writer* writer, uint64_t bits, int size) except -1:
    """Append the lowest `size` bytes of `bits`."""
    cdef uint8_t* out = reserve(writer, size)
    cdef int at
    for at in range(size):
        out[at] = <uint8_t>(bits >> (8 * (size - 1 - at)))
    writer.size += size
    return 0


cdef inline int write_byte(Writer* writer, uint8_t byte) except -1:
    return write_big_endian(writer, byte, 1)


cdef int write_bytes(Writer* writer, bytes data) except -1:
    memcpy(reserve(writer, len(data)), PyBytes_AS_STRING(data), len(data))
    writer.size += len(data)
    return 0


cdef int require(object item, object kind) except -1:
    if not isinstance(item, kind):
        raise TypeError(f"expected {kind.__name__}, not {type(item).__name__}")
    return 0


cdef int write_part(Writer* writer, uint8_t tag, object item) except -1:
    cdef const char* text
    cdef Py_ssize_t size
    if tag == NAIVE:
        return write_datetime(writer, item)
    write_byte(writer, tag)
    if tag == TEXT:
        if type(item) is not str:
            require(item, str)
        text = PyUnicode_AsUTF8AndSize(item, &size)
        return write_escaped(writer, <const uint8_t*>text, size)
    if tag == BYTES:
        if type(item) is not bytes:
            if not isinstance(item, (bytearray, memoryview)):
                require(item, bytes)
            item = bytes(item)
        return write_escaped(writer, <const uint8_t*>PyBytes_AS_STRING(item), PyBytes_GET_SIZE(item))
    if tag == INT:
        return write_int(writer, item if type(item) is int else exact_int(item))
    if tag == FLOAT:
        return write_float(writer, item)
    if tag == BOOL:
        if item not in (False, True):
            raise TypeError(f"expected bool, not {type(item).__name__}")
        return write_byte(writer, 1 if item else 0)
    if tag == DATE:
        if isinstance(item, DATETIME_CLASS):
            raise TypeError("expected date, not datetime")
        require(item, DATE_CLASS)
        return write_int(writer, item.toordinal())
    require(item, UUID_CLASS)
    return write_bytes(writer, item.int.to_bytes(UUID_BYTES))


cdef int write_escaped(Writer* writer, const uint8_t* data, Py_ssize_t size) except -1:
    """Append `data` with a zero byte at its end, and none before. The escapes for 0 and 1 keep the order."""
    cdef uint8_t* out = reserve(writer, 2 * size + 1)
    cdef Py_ssize_t at, written = 0
    for at in range(size):
        if data[at] <= 1:
            out[written] = 1
            out[written + 1] = data[at] + 1
            written += 2
        else:
            out[written] = data[at]
            written += 1
    out[written] = 0
    writer.size += written + 1
    return 0


cdef int write_int64(Writer* writer, int64_t number) except -1:
    """Append an integer as its signed length and its digits, so that a longer one sorts further from zero.

    A negative number is stored as its ones' complement, so that a larger magnitude sorts first."""
    cdef uint64_t magnitude = 0 - <uint64_t>number if number < 0 else <uint64_t>number
    cdef int size = 0
    while size < 8 and magnitude >> (8 * size):
        size += 1
    write_byte(writer, ZERO_LENGTH - size if number < 0 else ZERO_LENGTH + size)
    return write_big_endian(writer, ~magnitude if number < 0 else magnitude, size)


cdef int write_int(Writer* writer, object number) except -1:
    """Like `write_int64`, for an int of any size."""
    cdef int overflow
    cdef int64_t small = PyLong_AsLongLongAndOverflow(number, &overflow)
    if not overflow:
        return write_int64(writer, small)
    size = (number.bit_length() + 7) // 8
    if size > INT_BYTES_MAX:
        raise OverflowError(f"an integer has at most {INT_BYTES_MAX} bytes")
    write_byte(writer, ZERO_LENGTH + overflow * size)       # `overflow` is the sign
    return write_bytes(writer, (number if overflow > 0 else number + (1 << 8 * size) - 1).to_bytes(size))


cdef int write_float(Writer* writer, object item) except -1:
    cdef double number
    cdef uint64_t bits
    if isinstance(item, (str, bytes)):
        require(item, float)
    number = float(item)
    if number != number:
        raise ValueError("NaN has no place in an order")
    if type(item) is not float and <object>number != item:
        raise ValueError("no float is equal to it")
    if number == 0:
        bits = 0                        # -0.0 becomes 0.0, to which it is equal
    else:
        memcpy(&bits, &number, 8)
    # IEEE 754 sorts as bytes once the sign of a positive number, and every bit of a negative one, is inverted.
    return write_big_endian(writer, ~bits if bits & SIGN else bits ^ SIGN, 8)


cdef int write_datetime(Writer* writer, object item) except -1:
    """Append the tag, and the microseconds since 1970."""
    cdef int64_t days, seconds
    if type(item) is DATETIME_CLASS:
        zone = item.tzinfo
        if zone is None or zone is UTC_ZONE:
            days = day_number(PyDateTime_GET_YEAR(item), PyDateTime_GET_MONTH(item), PyDateTime_GET_DAY(item))
            seconds = 3600 * PyDateTime_DATE_GET_HOUR(item) + 60 * PyDateTime_DATE_GET_MINUTE(item)
            seconds += PyDateTime_DATE_GET_SECOND(item) + 86_400 * (days - EPOCH_DAY)
            write_byte(writer, NAIVE if zone is None else AWARE)
            return write_int64(writer, 1_000_000 * seconds + PyDateTime_DATE_GET_MICROSECOND(item))

    # Other zones and subclasses, such as pandas' Timestamp, do their own arithmetic.
    require(item, DATETIME_CLASS)
    epoch = EPOCH if item.utcoffset() is None else EPOCH_UTC
    since = item - epoch
    microseconds = index(since // MICROSECOND)
    if (epoch + microseconds * MICROSECOND) - epoch != since:       # The sum overflows outside the years 1 to 9999.
        raise ValueError("it has a fraction of a microsecond")
    write_byte(writer, NAIVE if epoch is EPOCH else AWARE)
    return write_int(writer, microseconds)


# -- Decoding ----------------------------------------------------------------------------------------------------------

cdef struct Reader:
    const uint8_t* pos
    const uint8_t* end


cdef inline Reader reader_of(bytes data) noexcept:
    """Return a reader of `data`, which the caller keeps alive."""
    cdef Reader reader
    reader.pos = <const uint8_t*>PyBytes_AS_STRING(data)
    reader.end = reader.pos + PyBytes_GET_SIZE(data)
    return reader


cdef inline const uint8_t* take(Reader* reader, Py_ssize_t size) except NULL:
    if size > reader.end - reader.pos:
        raise ValueError("it ends inside a part")
    reader.pos += size
    return reader.pos - size


cdef inline uint64_t big_endian(const uint8_t* data, int size) noexcept:
    cdef uint64_t bits = 0
    cdef int at
    for at in range(size):
        bits = bits << 8 | data[at]
    return bits


cdef object read_part(Reader* reader):
    cdef uint8_t tag = take(reader, 1)[0]
    cdef uint8_t byte
    cdef int64_t number
    cdef Day day
    if tag == TEXT or tag == BYTES:
        return read_escaped(reader, tag == TEXT)
    if tag == INT:
        return number if read_int64(reader, &number) else read_large_int(reader)
    if tag == NAIVE or tag == AWARE:
        return read_datetime(reader, None if tag == NAIVE else UTC_ZONE)
    if tag == FLOAT:
        return read_float(reader)
    if tag == BOOL:
        byte = take(reader, 1)[0]
        if byte > 1:
            raise ValueError("a bool is neither 0 nor 1")
        return byte == 1
    if tag == DATE:
        if not read_int64(reader, &number) or not 1 <= number <= LAST_DAY:
            raise ValueError("a date is out of range")
        day = calendar_day(number)
        return date_new(day.year, day.month, day.day)
    if tag == UUID:
        # This is how pickle makes a UUID. Its constructor would take four times as long to check its arguments.
        item = UUID_CLASS.__new__(UUID_CLASS)
        PyObject_GenericSetAttr(item, "int", int.from_bytes((<const char*>take(reader, UUID_BYTES))[:UUID_BYTES]))
        PyObject_GenericSetAttr(item, "is_safe", UNKNOWN_SAFETY)
        return item
    raise ValueError("a part has an unknown tag")


cdef object read_escaped(Reader* reader, bint is_text):
    cdef const uint8_t* start = reader.pos
    cdef const uint8_t* end = start
    cdef bint has_escapes = False
    while end < reader.end and end[0] != 0:
        if end[0] == 1:
            has_escapes = True
            end += 1
            if end < reader.end and end[0] != 1 and end[0] != 2:
                raise ValueError("it has an unknown escape")
        if end < reader.end:
            end += 1
    take(reader, end - start + 1)
    if is_text and not has_escapes:
        return PyUnicode_DecodeUTF8(<const char*>start, end - start, NULL)
    content = PyBytes_FromStringAndSize(<const char*>start, end - start)
    if has_escapes:
        content = content.replace(b"\1\1", b"\0").replace(b"\1\2", b"\1")
    return content.decode() if is_text else content


cdef int read_int64(Reader* reader, int64_t* number) except -1:
    """Decode an integer and return 1. If its magnitude has more than 63 bits, consume nothing and return 0."""
    cdef Reader ahead = reader[0]
    cdef int signed_size = take(&ahead, 1)[0] - ZERO_LENGTH
    cdef int size = -signed_size if signed_size < 0 else signed_size
    cdef const uint8_t* digits = take(&ahead, size)
    cdef uint64_t magnitude
    if size > INT_BYTES_MAX or (size > 0 and digits[0] == (0xFF if signed_size < 0 else 0)):
        raise ValueError("an integer is not in its shortest form")
    if size > 8:
        return 0
    magnitude = big_endian(digits, size)
    if signed_size < 0:
        magnitude ^= ~0ULL >> (64 - 8 * size)       # undo the ones' complement
    if magnitude > <uint64_t>INT64_MAX:
        return 0
    number[0] = -<int64_t>magnitude if signed_size < 0 else <int64_t>magnitude
    reader[0] = ahead
    return 1


cdef object read_large_int(Reader* reader):
    """Decode an integer that `read_int64` has checked and left."""
    cdef int signed_size = take(reader, 1)[0] - ZERO_LENGTH
    cdef int size = -signed_size if signed_size < 0 else signed_size
    number = int.from_bytes((<const char*>take(reader, size))[:size])
    return number if signed_size > 0 else number + 1 - (1 << <object>(8 * size))


cdef object read_float(Reader* reader):
    cdef uint64_t bits = big_endian(take(reader, 8), 8)
    cdef double number
    bits = bits ^ SIGN if bits & SIGN else ~bits
    memcpy(&number, &bits, 8)
    if number != number or bits == SIGN:
        raise ValueError("a float is NaN or -0.0")
    return number


cdef object read_datetime(Reader* reader, object zone):
    cdef int64_t since, first = (1 - EPOCH_DAY) * DAY_US
    cdef int seconds
    cdef Day day
    if not read_int64(reader, &since) or not first <= since < first + LAST_DAY * DAY_US:
        raise ValueError("a date is out of range")
    since -= first                      # It is no longer negative, so C's division rounds down.
    day = calendar_day(since // DAY_US + 1)
    seconds = since % DAY_US // 1_000_000
    return datetime_new(day.year, day.month, day.day, seconds // 3600, seconds // 60 % 60, seconds % 60, since % 1_000_000, zone)


# -- The Gregorian calendar ----------------------------------------------------------------------------------------------
# Both functions count years that begin in March, so that a leap day is the last day of its year. Each five months from
# March on have 153 days.

cdef enum:
    FIRST_DAY_FROM_MARCH = 306          # the days from 0000-03-01 to 0001-01-01
    DAYS_OF_400_YEARS = 146097
    DAYS_OF_4_YEARS = 1461

cdef struct Day:
    int year
    int month
    int day


cdef inline int day_number(int year, int month, int day) noexcept:
    """Return what `date.toordinal` returns."""
    cdef int years = year - (month <= 2)
    cdef int months = (month + 9) % 12
    cdef int leap_days = years // 4 - years // 100 + years // 400
    return 365 * years + leap_days + (153 * months + 2) // 5 + day - FIRST_DAY_FROM_MARCH


cdef inline Day calendar_day(int number) noexcept:
    """Invert `day_number`. Counting in quarters of days makes all centuries, and all years, equally long."""
    cdef int quarters = 4 * (number - 1 + FIRST_DAY_FROM_MARCH) + 3
    cdef int quarters_in_century = quarters % DAYS_OF_400_YEARS | 3
    cdef int day_in_year = quarters_in_century % DAYS_OF_4_YEARS // 4
    cdef int months = (5 * day_in_year + 2) // 153
    cdef Day day
    day.day = day_in_year - (153 * months + 2) // 5 + 1
    day.month = (months + 2) % 12 + 1
    day.year = 100 * (quarters // DAYS_OF_400_YEARS) + quarters_in_century // DAYS_OF_4_YEARS + (day.month <= 2)
    return day
