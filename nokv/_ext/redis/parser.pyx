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
    LINE_BYTES_MAX = 65536
    WORDS_MAX = 1048576
    WORD_BYTES_MAX = 67108864
    REQUEST_BYTES_MAX = 134217728
    WORDS_BEFORE_LOGIN_MAX = 10
    WORD_BYTES_BEFORE_LOGIN_MAX = 16384
    PEEK_BYTES_MAX = 262144
    IDLE_BYTES_MAX = 16384

WORD_BYTES_LIMIT = WORD_BYTES_MAX
REQUEST_BYTES_LIMIT = REQUEST_BYTES_MAX

cdef object INLINE_WORD = re.compile(
    rb"""([^\s"']*+)(?:"((?:\\.|[^"\\])*+)"|'((?:\\'|[^'])*+)')?(?:\s+|\Z)""", re.DOTALL
)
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
        except ProtocolError:           # `take` raises it when its turn has come
            pass
        return found

    cdef void release(self) noexcept:
        """Free a large buffer that is empty, so that an idle client takes little memory."""
        if self.at == self.buffer.size and self.buffer.room > IDLE_BYTES_MAX:
            free(self.buffer.data)
            self.buffer = Buffer(NULL, 0, 0)
            self.at = 0

    cdef Py_ssize_t line(self, uint8_t last, str what) except -2:
        """Return the number of bytes before `last`, or -1 if the line is incomplete. `what` names the line in an error.

        A CR must be followed by one more byte. `searched` keeps a line that arrives slowly from being searched again."""
        cdef const uint8_t* start = self.buffer.data + self.at
        cdef size_t left = self.buffer.size - self.at
        cdef const uint8_t* end = <const uint8_t*>memchr(start + self.searched, last, left - self.searched)
        cdef size_t size = left if end == NULL else <size_t>(end - start)
        if size > LINE_BYTES_MAX:
            raise ProtocolError(f"too big {what}")
        if size + (last == c'\r') >= left:
            self.searched = size
            return -1
        self.searched = 0
        return size

    cdef bint begin_request(self) except -1:
        """Read an array's header, or a whole inline request. Return False if that has not arrived yet."""
        if self.at == self.buffer.size:
            return False
        cdef const uint8_t* start = self.buffer.data + self.at
        cdef bint array = start[0] == c'*'
        cdef Py_ssize_t size = self.line(c'\r', "mbulk count string") if array else self.line(c'\n', "inline request")
        if size < 0:
            return False
        if not array:
            self.words, self.words_left = split_inline(start[:size].strip()), 0
            self.at += size + 1
            return True
        if not read_integer(start + 1, size - 1, &self.words_left) or self.words_left > WORDS_MAX:
            raise ProtocolError("invalid multibulk length")
        if self.words_left > WORDS_BEFORE_LOGIN_MAX and not self.logged_in:
            raise ProtocolError("unauthenticated multibulk length")
        self.words, self.word_bytes, self.request_bytes = [], -1, 0
        self.at += size + 2
        return True

    cdef bint read_word(self) except -1:
        """Read `$size CRLF bytes CRLF`. Return False if it is incomplete."""
        if self.at == self.buffer.size:
            return False
        cdef const uint8_t* start = self.buffer.data + self.at
        cdef Py_ssize_t size
        cdef int64_t announced = 0
        if self.word_bytes < 0:
            size = self.line(c'\r', "bulk count string")
            if size < 0:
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
            self.at += size + 2
            start += size + 2
        if <size_t>self.word_bytes + 2 > self.buffer.size - self.at:
            return False
        self.words.append(start[:self.word_bytes])
        self.at += self.word_bytes + 2
        self.word_bytes = -1
        self.words_left -= 1
        return True


def _unescaped(found):
    return bytes([int(found[1], 16)]) if found[1] else ESCAPED.get(found[2], found[2])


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
