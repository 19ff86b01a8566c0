"""Encodes keys of several parts so that their bytes sort as the tuples do (docs/internals/formats/typed.md).

Each part begins with a tag and says where it ends. The encoding of some leading parts is therefore a prefix of exactly
the keys that have these parts. Each key has one encoding, and the decoders refuse all other bytes.

Encoders raise TypeError, ValueError or OverflowError, and decoders ValueError. tests/model/key_parts.py is the model.
"""

cimport cython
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

from nokv._ext.typed.tokens cimport bytes_below, word_at

import datetime as dates
from operator import index

from nokv._ext.typed.rows import StartsWith, exact_int

import_datetime()

cdef enum:
    INT_BYTES_MAX = 127
    ZERO_LENGTH = 0x80                  # the length byte of the integer 0
    UUID_BYTES = 16
    EPOCH_DAY = 719163                  # the number of 1970-01-01, where 0001-01-01 is 1
    LAST_DAY = 3652059                  # the number of 9999-12-31

cdef enum:                              # the first byte of a decimal number
    NEGATIVE_INFINITY = 1
    NEGATIVE = 2
    ZERO = 3
    POSITIVE = 4
    POSITIVE_INFINITY = 5

cdef enum:
    DECIMAL_DIGITS_MAX = 1000           # and its exponent has at most this magnitude

cdef bytes INVERTED = bytes(range(255, -1, -1))     # a table for `bytes.translate`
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


cdef int tag_of(kind) except -1:
    """Return the tag of a class, or 0 if no part can have it."""
    if not isinstance(kind, type):
        return 0
    if (kind.__module__, kind.__name__) == ("uuid", "UUID"):
        return UUID
    if (kind.__module__, kind.__name__) == ("decimal", "Decimal"):
        return DECIMAL
    return TAGS.get(real_class(kind), 0)


def is_part(kind):
    """Return True if `kind` is a class that a part of a key can have."""
    return tag_of(kind) != 0


def begins_with_tag(bytes data not None):
    """Return True if the first byte of `data` is the tag of a part that `leading_parts` decodes."""
    return len(data) > 0 and data[0] in (BYTES, TEXT, INT, BOOL, FLOAT, DATE, NAIVE, AWARE, UUID)


def leading_parts(bytes data not None):
    """Decode a key of unknown types by its tags, as far as it is valid. Return each part with the offset after it.

    It stops at None and at a decimal number, because too many texts would pass for those."""
    cdef Reader reader = reader_of(data)
    cdef const uint8_t* start = reader.pos
    cdef list parts = []
    while reader.pos < reader.end and reader.pos[0] not in (NONE, DECIMAL):
        try:
            item = read_part(&reader)
        except ValueError:
            break
        parts.append((item, reader.pos - start))
    return parts


@cython.final
cdef class Part:
    """The type of one part. It is stored as the class `kind`, or as None if it `is_optional`.

    `to_stored` turns any other item than None into that class, and `from_stored` turns it back, as an enum needs."""

    def __cinit__(self, kind, *, bint is_optional=False, to_stored=None, from_stored=None, str name=None):
        self.tag = tag_of(kind)
        if self.tag == 0:
            raise TypeError(f"a part of a key cannot be a {kind!r}")
        self.kind, self.is_optional, self.to_stored, self.from_stored = real_class(kind), is_optional, to_stored, from_stored
        self.name = (name or self.kind.__name__) + (" | None" if is_optional else "")
        if self.tag == UUID:
            load_uuid()

    cdef int write(self, Writer* writer, object item) except -1:
        if item is None and self.is_optional:
            return write_byte(writer, NONE)
        return write_part(writer, self.tag, item if self.to_stored is None else self.to_stored(item))


cdef class Parts:
    """The encoding of tuples whose items have the types `kinds`, each of which is a class or a `Part`."""

    cdef tuple parts
    cdef str names
    cdef readonly list times            # the numbers of the parts that are datetimes

    def __cinit__(self, kinds):
        self.parts = tuple([kind if type(kind) is Part else Part(kind) for kind in kinds])
        self.names = ", ".join([(<Part>part).name for part in self.parts])
        self.times = [number for number, part in enumerate(self.parts) if (<Part>part).tag == NAIVE]

    def encode(self, key):
        """Encode a whole key. Raise TypeError unless it has all its parts."""
        if isinstance(key, (tuple, list)):
            items = tuple(key)
            if len(items) == len(self.parts):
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
        cdef Part part
        if count > len(self.parts):
            raise TypeError(f"it has more parts than ({self.names})")
        begin_writer(&writer)
        try:
            for number in range(count):
                item, part = items[number], <Part>self.parts[number]
                if type(item) is not STARTS_WITH:
                    part.write(&writer, item)
                elif is_bound and number == count - 1 and part.tag in (TEXT, BYTES) and item.beginning is not None:
                    is_converted = part.to_stored is not None and part.from_stored is None  # a beginning is no member of an enum
                    write_part(&writer, part.tag, part.to_stored(item.beginning) if is_converted else item.beginning)
                    writer.size -= 1    # Without its final zero, the part goes on in any way.
                else:
                    raise TypeError("StartsWith can only end a prefix or a bound, in a part of the type str or bytes")
            return PyBytes_FromStringAndSize(<char*>writer.data, writer.size)
        finally:
            end_writer(&writer)

    def decode(self, bytes data not None):
        """Decode a whole key. Raise ValueError unless it has exactly these parts."""
        cdef Reader reader = reader_of(data)
        cdef Py_ssize_t number, count = len(self.parts)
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

    def decode_leading(self, bytes data not None):
        """Decode the parts with which `data` begins, and ignore what follows them."""
        cdef Reader reader = reader_of(data)
        return tuple([self.read(&reader, number) for number in range(len(self.parts))])

    def has_times(self, tuple bounds not None):
        """Return True if there is a datetime in one of these results of `encode_leading`, some of which may be None."""
        for bound in bounds if self.times else ():
            if bound is not None and self.find_times(bound):
                return True
        return False

    def find_times(self, bytes leading not None):
        """Return the offsets of the datetimes in a result of `encode_leading`."""
        cdef Reader reader = reader_of(leading)
        cdef const uint8_t* start = reader.pos
        cdef Py_ssize_t number
        cdef list offsets = []
        for number in range(len(self.parts)):
            if reader.pos == reader.end:
                break
            if reader.pos[0] in (TEXT, BYTES) and memchr(reader.pos, 0, reader.end - reader.pos) == NULL:
                break                   # a `StartsWith`
            if reader.pos[0] in (NAIVE, AWARE):
                offsets.append(reader.pos - start)
            skip_part(&reader)
        return offsets

    cdef object read(self, Reader* reader, Py_ssize_t number):
        """Decode the next part, which must have the type of the part `number`."""
        cdef Part part = <Part>self.parts[number]
        if reader.pos < reader.end and reader.pos[0] == NONE and part.is_optional:
            return read_part(reader)
        if reader.pos == reader.end or (NAIVE if reader.pos[0] == AWARE else reader.pos[0]) != part.tag:
            raise ValueError(f"its parts are not ({self.names})")
        return read_part(reader) if part.from_stored is None else part.from_stored(read_part(reader))


# -- Encoding ----------------------------------------------------------------------------------------------------------

cdef void end_writer(Writer* writer) noexcept:
    if writer.data != writer.short_key:
        PyMem_Free(writer.data)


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


cdef int write_raw(Writer* writer, const uint8_t* data, Py_ssize_t size) except -1:
    memcpy(reserve(writer, size), data, size)
    writer.size += size
    return 0


cdef int write_bytes(Writer* writer, bytes data) except -1:
    return write_raw(writer, <const uint8_t*>PyBytes_AS_STRING(data), len(data))


cdef int write_text(Writer* writer, const uint8_t* data, Py_ssize_t size) except -1:
    """Append a whole part for a text that is given as UTF-8."""
    write_byte(writer, TEXT)
    return write_escaped(writer, data, size)


cdef int write_integer(Writer* writer, int64_t number) except -1:
    """Append a whole part for an integer."""
    write_byte(writer, INT)
    return write_int64(writer, number)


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
    if tag == DECIMAL:
        return write_decimal(writer, item)
    require(item, UUID_CLASS)
    return write_bytes(writer, item.int.to_bytes(UUID_BYTES))


cdef int write_escaped(Writer* writer, const uint8_t* data, Py_ssize_t size) except -1:
    """Append `data` with a zero byte at its end, and none before. The escapes for 0 and 1 keep the order."""
    cdef uint8_t* out = reserve(writer, 2 * size + 1)
    cdef Py_ssize_t at, written = 0
    while size - written >= 8 and not bytes_below(word_at(<const char*>data + written), 2):
        memcpy(out + written, data + written, 8)
        written += 8
    for at in range(written, size):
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


cdef int write_decimal(Writer* writer, object item) except -1:
    """Append the sign, the exponent of the first digit, and the digits without the final zeros. Equal numbers get equal bytes."""
    from decimal import Decimal

    if type(item) is int:
        item = Decimal(item)
    require(item, Decimal)
    if item.is_nan():
        raise ValueError("NaN has no place in an order")
    if item.is_infinite():
        return write_byte(writer, NEGATIVE_INFINITY if item < 0 else POSITIVE_INFINITY)
    if not item:
        return write_byte(writer, ZERO)
    digits = bytes([48 + digit for digit in item.as_tuple().digits]).rstrip(b"0") + b"\0"
    if len(digits) > DECIMAL_DIGITS_MAX + 1 or abs(item.adjusted()) > DECIMAL_DIGITS_MAX:
        raise OverflowError(f"a Decimal has at most {DECIMAL_DIGITS_MAX} digits, and an exponent of at most that size")
    write_byte(writer, NEGATIVE if item < 0 else POSITIVE)
    write_int(writer, -item.adjusted() if item < 0 else item.adjusted())
    return write_bytes(writer, digits.translate(INVERTED) if item < 0 else digits)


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
    if tag == NONE:
        return None
    if tag == DECIMAL:
        return read_decimal(reader)
    if tag == UUID:
        if UUID_CLASS is None:
            load_uuid()
        # This is how pickle makes a UUID. Its constructor would take four times as long to check its arguments.
        item = UUID_CLASS.__new__(UUID_CLASS)
        PyObject_GenericSetAttr(item, "int", int.from_bytes((<const char*>take(reader, UUID_BYTES))[:UUID_BYTES]))
        PyObject_GenericSetAttr(item, "is_safe", UNKNOWN_SAFETY)
        return item
    raise ValueError("a part has an unknown tag")


cdef bint skip_part(Reader* reader) noexcept:
    cdef uint8_t sign
    if reader.pos == reader.end:
        return False
    cdef uint8_t tag = reader.pos[0]
    reader.pos += 1
    if tag == TEXT or tag == BYTES:
        return skip_through(reader, 0)
    if tag == INT or tag == DATE or tag == NAIVE or tag == AWARE:
        return skip_number(reader)
    if tag == DECIMAL:
        if reader.pos == reader.end:
            return False
        sign = reader.pos[0]
        reader.pos += 1
        return sign not in (NEGATIVE, POSITIVE) or (skip_number(reader) and skip_through(reader, 0xFF if sign == NEGATIVE else 0))
    if tag not in (NONE, BOOL, FLOAT, UUID):
        return False
    return skip_bytes(reader, 0 if tag == NONE else 1 if tag == BOOL else 8 if tag == FLOAT else UUID_BYTES)


cdef inline bint skip_bytes(Reader* reader, Py_ssize_t size) noexcept:
    if size > reader.end - reader.pos:
        return False
    reader.pos += size
    return True


cdef inline bint skip_number(Reader* reader) noexcept:
    return reader.pos < reader.end and skip_bytes(reader, 1 + abs(<int>reader.pos[0] - <int>ZERO_LENGTH))


cdef inline bint skip_through(Reader* reader, uint8_t last) noexcept:
    cdef const uint8_t* found = <const uint8_t*>memchr(reader.pos, last, reader.end - reader.pos)
    return found != NULL and skip_bytes(reader, found - reader.pos + 1)


cdef object read_decimal(Reader* reader):
    from decimal import Decimal

    cdef uint8_t sign = take(reader, 1)[0]
    cdef int64_t exponent = 0
    if sign in (NEGATIVE_INFINITY, ZERO, POSITIVE_INFINITY):
        return Decimal(0 if sign == ZERO else "-Infinity" if sign == NEGATIVE_INFINITY else "Infinity")
    if sign not in (NEGATIVE, POSITIVE) or not read_int64(reader, &exponent) or not -DECIMAL_DIGITS_MAX <= exponent <= DECIMAL_DIGITS_MAX:
        raise ValueError("a Decimal has an unknown sign, or too large an exponent")
    cdef const uint8_t* start = reader.pos
    if not skip_through(reader, 0xFF if sign == NEGATIVE else 0):
        raise ValueError("it ends inside a part")
    digits = (<const char*>start)[:reader.pos - start - 1]
    if sign == NEGATIVE:
        digits, exponent = digits.translate(INVERTED), -exponent
    if not digits.isdigit() or digits.strip(b"0") != digits or len(digits) > DECIMAL_DIGITS_MAX:
        raise ValueError("a Decimal is not in its shortest form")
    digits = digits.ljust(exponent + 1, b"0")       # 100 comes back as such, and not as 1E+2
    return Decimal((sign == NEGATIVE, [digit - 48 for digit in digits], exponent + 1 - len(digits)))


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
