"""Requests of the Redis protocol: bytes in, lists of words out. It does no IO.

Memory is taken for bytes that have arrived, and never for a length that was only announced.

docs/internals/formats/resp.md has the limits.
"""

import re

from libc.stdint cimport int64_t, uint8_t
from libc.stdlib cimport free
from libc.string cimport memchr, memmove

from nokv._ext.base.buffer cimport Buffer, append
from nokv._ext.redis.text cimport read_integer

from nokv.errors import UsageError

cdef enum:
    LINE_BYTES_MAX = 64 << 10
    WORDS_MAX = 1 << 20
    WORD_BYTES_MAX = 64 << 20
    REQUEST_BYTES_MAX = 128 << 20
    WORDS_BEFORE_LOGIN_MAX = 10
    WORD_BYTES_BEFORE_LOGIN_MAX = 16 << 10
    PEEK_BYTES_MAX = 256 << 10          # `peek` looks at this much of the input
    IDLE_BYTES_MAX = 16 << 10           # an empty buffer that is larger is freed
    CRLF_BYTES = 2
    INCOMPLETE = -1                     # the result of `line` if the end of the line has not arrived
    SIZE_UNREAD = -1                    # the value of `word_bytes` before the header of the next word is read

WORD_BYTES_LIMIT = WORD_BYTES_MAX
REQUEST_BYTES_LIMIT = REQUEST_BYTES_MAX

# A word of an inline request is a bare part, then perhaps a part in double or in single quotes, and then white space or the
# end of the line. The three groups are the bare part and the contents of the two kinds of quotes.
cdef object INLINE_WORD = re.compile(
    rb"""([^\s"']*+)(?:"((?:\\.|[^"\\])*+)"|'((?:\\'|[^'])*+)')?(?:\s+|\Z)""", re.DOTALL
)
# An escape within double quotes is a backslash, and then either x and two hexadecimal digits or any one character.
cdef object ESCAPE = re.compile(rb"\\(?:x([0-9a-fA-F]{2})|(.))", re.DOTALL)
cdef dict ESCAPED = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


class ProtocolError(UsageError):
    """The input is not a valid request, so the connection must be closed."""


cdef class Parser:
    """The requests of one connection. Until `logged_in` is set, they must be small."""

    def __dealloc__(self):
        free(self.buffer.data)

    def __len__(self):
        return self.buffer.size - self.at

    cpdef feed(self, bytes data):
        # The parsed bytes are dropped once they are half of the buffer, so moving the others costs linear time in all.
        if self.at and self.at >= self.buffer.size - self.at:
            self.buffer.size -= self.at
            memmove(self.buffer.data, self.buffer.data + self.at, self.buffer.size)
            self.at = 0
        self.fed_bytes += len(data)
        if not append(&self.buffer, data, len(data)):
            raise MemoryError()

    cpdef list take(self):
        """Return the next complete request, which has at least one word, or None."""
        cdef list words
        while True:
            if self.words is None and not self.begin_request():
                self.release()
                return None
            while self.words_left > 0:
                if not self.read_word():
                    self.release()
                    return None
            words, self.words = self.words, None
            if words:
                return words

    def peek(self, Py_ssize_t most):
        """Return up to `most` of the next complete requests, without taking them. Stop at invalid input."""
        cdef Parser copy = Parser.__new__(Parser)
        cdef list words, found = []
        if self.words is not None or self.at == self.buffer.size:
            return found
        copy.logged_in = self.logged_in
        copy.feed(self.buffer.data[self.at:min(self.buffer.size, self.at + PEEK_BYTES_MAX)])
        try:
            while len(found) < most and (words := copy.take()) is not None:
                found.append(words)
        except ProtocolError:           # `take` raises it again when it reaches that request
            pass
        return found

    cdef void release(self) noexcept:
        """Free a large buffer that is empty, so that an idle client takes little memory."""
        if self.at == self.buffer.size and self.buffer.room > IDLE_BYTES_MAX:
            free(self.buffer.data)
            self.buffer = Buffer(NULL, 0, 0)
            self.at = 0

    cdef Py_ssize_t line(self, uint8_t last, str what) except -2:
        """Return the number of bytes before `last`, or INCOMPLETE. `what` names the line in an error.

        A CR must be followed by one more byte. `searched` keeps a line that arrives slowly from being searched again."""
        cdef const uint8_t* start = self.buffer.data + self.at
        cdef size_t left = self.buffer.size - self.at
        cdef const uint8_t* end = <const uint8_t*>memchr(start + self.searched, last, left - self.searched)
        cdef size_t size = left if end == NULL else <size_t>(end - start)
        if size > LINE_BYTES_MAX:
            raise ProtocolError(f"too big {what}")
        if size + (last == c'\r') >= left:
            self.searched = size
            return INCOMPLETE
        self.searched = 0
        return size

    cdef bint begin_request(self) except -1:
        """Read an array's header, or a whole inline request. Return False if that has not arrived yet."""
        if self.at == self.buffer.size:
            return False
        cdef const uint8_t* start = self.buffer.data + self.at
        cdef bint array = start[0] == c'*'
        cdef Py_ssize_t size = self.line(c'\r', "mbulk count string") if array else self.line(c'\n', "inline request")
        if size == INCOMPLETE:
            return False
        if not array:
            self.words = split_inline(start[:size].strip())
            self.words_left = 0
            self.at += size + 1
            return True
        if not read_integer(start + 1, size - 1, &self.words_left) or self.words_left > WORDS_MAX:
            raise ProtocolError("invalid multibulk length")
        if self.words_left > WORDS_BEFORE_LOGIN_MAX and not self.logged_in:
            raise ProtocolError("unauthenticated multibulk length")
        self.words = []
        self.word_bytes = SIZE_UNREAD
        self.request_bytes = 0
        self.at += size + CRLF_BYTES
        return True

    cdef bint read_word(self) except -1:
        """Read `$size CRLF bytes CRLF`. Return False if it is incomplete."""
        if self.at == self.buffer.size:
            return False
        cdef const uint8_t* start = self.buffer.data + self.at
        cdef Py_ssize_t size
        cdef int64_t announced = 0
        if self.word_bytes == SIZE_UNREAD:
            size = self.line(c'\r', "bulk count string")
            if size == INCOMPLETE:
                return False
            if start[0] != c'$':
                raise ProtocolError(f"expected '$', got '{chr(start[0])}'")
            if not read_integer(start + 1, size - 1, &announced) or not 0 <= announced <= WORD_BYTES_MAX:
                raise ProtocolError("invalid bulk length")
            if announced > WORD_BYTES_BEFORE_LOGIN_MAX and not self.logged_in:
                raise ProtocolError("unauthenticated bulk length")
            if announced > REQUEST_BYTES_MAX - self.request_bytes:
                raise ProtocolError("too big request")
            self.word_bytes = announced
            self.request_bytes += announced
            self.at += size + CRLF_BYTES
            start += size + CRLF_BYTES
        if <size_t>self.word_bytes + CRLF_BYTES > self.buffer.size - self.at:
            return False
        self.words.append(start[:self.word_bytes])
        self.at += self.word_bytes + CRLF_BYTES
        self.word_bytes = SIZE_UNREAD
        self.words_left -= 1
        return True


def _unescaped(found):
    hex_digits, character = found.groups()
    return bytes([int(hex_digits, 16)]) if hex_digits else ESCAPED.get(character, character)


cdef list split_inline(bytes line):
    """Split a request that is one line of words, with the quotes and escapes of redis-cli."""
    cdef list words = []
    cdef Py_ssize_t at = 0
    while at < len(line):
        found = INLINE_WORD.match(line, at)
        if found is None:
            raise ProtocolError("unbalanced quotes in request")
        bare, in_double, in_single = found.groups(b"")
        words.append(bare + ESCAPE.sub(_unescaped, in_double) + in_single.replace(b"\\'", b"'"))
        at = found.end()
    return words
