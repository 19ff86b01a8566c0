"""Replies of the Redis protocol, in RESP2 and RESP3. The Python type of a reply says how it is sent.

    bytes   bulk string      int     integer      list, tuple   array      None           null
    str     simple string    float   double       dict          map        CommandError   error

The text of a simple string or an error is Latin-1, so that it can quote any bytes of a request.
"""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcpy

from nokv._ext.base.buffer cimport Buffer, append, reserve
from nokv._ext.redis.rows cimport write_decimal

cdef enum:
    HEADER_BYTES_MAX = 24               # a type, a sign, 20 digits and CRLF
    IDLE_BYTES_MAX = 16384              # a larger buffer is freed when it has been emptied
    OUTPUT_BYTES_MAX = 553648128        # the longest string, and 16 MiB


class CommandError(Exception):
    """An error reply. Its text begins with a code, such as ERR."""


class LimitError(CommandError):
    """An error reply for a limit that Redis does not have. A script cannot catch it, and is undone."""


class Decimal(bytes):
    """A number that is already formatted. It is a double in RESP3."""


class BigNumber(bytes):
    """The digits of a big number in RESP3."""


class Members(list):
    """A set in RESP3."""


class Push(list):
    """An out-of-band message, such as one of a subscription."""


class Verbatim(bytes):
    """A verbatim string in RESP3."""


NULL_ARRAY = object()


cdef inline size_t write_header(char* out, char kind, int64_t number) noexcept nogil:
    """Write a line with a number, and return its size."""
    cdef size_t size = 1 + (number < 0)
    out[0], out[1] = kind, c'-'         # The digits of a number that is not negative overwrite the sign.
    size += write_decimal(out + size, 0 - <uint64_t>number if number < 0 else <uint64_t>number)
    memcpy(out + size, b"\r\n", 2)
    return size + 2


@cython.final
cdef class Output:
    """The replies of one connection that were not sent yet."""

    def __cinit__(self):
        self.protocol = 2

    def __dealloc__(self):
        free(self.buffer.data)

    def __len__(self):
        return self.buffer.size

    cpdef int add(self, object reply) except -1:
        """Append a reply. One that is too large is replaced by an error."""
        cdef size_t before = self.buffer.size
        try:
            self.encode(reply)
        except MemoryError:
            self.buffer.size = before
            self.encode(CommandError("ERR the command was run, but its reply is too large"))
        return 0

    cpdef bytes take(self):
        """Remove and return the encoded replies."""
        cdef bytes data = self.buffer.data[:self.buffer.size]
        self.taken_bytes += self.buffer.size
        self.buffer.size = 0
        if self.buffer.room > IDLE_BYTES_MAX:
            free(self.buffer.data)
            self.buffer = Buffer(NULL, 0, 0)
        return data

    cdef int raw(self, const char* data, size_t size) except -1:
        if not append(&self.buffer, <const uint8_t*>data, size):
            raise MemoryError()
        return 0

    cdef int header(self, char kind, int64_t number) except -1:
        if not reserve(&self.buffer, HEADER_BYTES_MAX):
            raise MemoryError()
        self.buffer.size += write_header(<char*>self.buffer.data + self.buffer.size, kind, number)
        return 0

    cdef int bulk(self, char kind, const char* data, size_t size) except -1:
        if self.buffer.size + size > OUTPUT_BYTES_MAX or not reserve(&self.buffer, HEADER_BYTES_MAX + size + 2):
            raise MemoryError()
        cdef char* out = <char*>self.buffer.data + self.buffer.size
        cdef size_t at = write_header(out, kind, size)
        self.buffer.size += at + size + 2
        memcpy(out + at, data, size)
        memcpy(out + at + size, b"\r\n", 2)
        return 0

    cdef int line(self, bytes kind, bytes text) except -1:
        """Append a reply that is one line. Line breaks in its text would end it early, so they become spaces."""
        text = kind + text.replace(b"\r", b" ").replace(b"\n", b" ") + b"\r\n"
        return self.raw(text, len(text))

    cdef int encode(self, object reply) except -1:
        """Append a reply of any type. RESP2 lacks the types of RESP3, and uses an array or a bulk string for them."""
        cdef bint resp3 = self.protocol == 3
        cdef bytes text
        kind = type(reply)
        if kind is bytes:
            return self.bulk(c'$', <bytes>reply, len(<bytes>reply))
        if kind is int or kind is bool:
            return self.header(c':', reply)
        if kind is str:
            if <str>reply == "OK":
                return self.raw(b"+OK\r\n", 5)
            return self.line(b"+", (<str>reply).encode("latin-1"))
        if reply is None or reply is NULL_ARRAY:
            return self.raw(b"_\r\n", 3) if resp3 else self.header(c'$' if reply is None else c'*', -1)
        if isinstance(reply, (list, tuple)):
            self.header(c'~' if resp3 and kind is Members else c'>' if resp3 and kind is Push else c'*', len(reply))
            for item in reply:
                if type(item) is bytes:
                    self.bulk(c'$', <bytes>item, len(<bytes>item))
                else:
                    self.encode(item)
            return 0
        if kind is dict:
            self.header(c'%' if resp3 else c'*', len(reply) * (1 if resp3 else 2))
            for name, item in (<dict>reply).items():
                self.encode(name)
                self.encode(item)
            return 0
        if kind is float:
            text = format(reply, ".17g").encode()
            return self.line(b",", text) if resp3 else self.encode(text)
        if kind is Decimal or kind is BigNumber:
            return self.line(b"," if kind is Decimal else b"(", bytes(reply)) if resp3 else self.encode(bytes(reply))
        if kind is Verbatim:
            text = b"txt:" + bytes(reply) if resp3 else bytes(reply)
            return self.bulk(c'=' if resp3 else c'$', text, len(text))
        if isinstance(reply, CommandError):
            return self.line(b"-", str(reply).encode("latin-1", "replace"))
        raise TypeError(f"{kind.__name__} is not a type of reply")
