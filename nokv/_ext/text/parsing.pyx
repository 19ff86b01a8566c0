"""Splits the UTF-8 of ordinary CSV and JSON into columns of cells.

The input is hostile. These functions report no errors: they decline what they are not sure about, and the readers in
nokv/backup/transfer then parse it with Python's own modules. What they accept, those modules must read in the same way.
"""

cimport cython
from libc.stdint cimport uint8_t, uint32_t
from libc.stdlib cimport free
from libc.string cimport memchr, memcmp

from nokv._ext.base.buffer cimport Buffer
from nokv._ext.text.cells cimport add_byte, add_data, bytes_between, data_of

cdef enum:
    DEPTH_MAX = 32              # JSON that exceeds one of these limits is declined
    NAMES_MAX = 256             # in all objects that are open at one time
    NUMBER_BYTES_MAX = 100
    SHORTENED_BYTES_MAX = 40    # of a number such as 1.23457E+12, whose digits need not be ASCII

cdef struct Cursor:
    const uint8_t* pos
    const uint8_t* end

cdef struct Span:
    const uint8_t* start
    Py_ssize_t size


cdef inline int _peek(Cursor* c) noexcept:
    """Return the next byte, or -1 at the end."""
    return c.pos[0] if c.pos < c.end else -1


cdef inline bint _skip(Cursor* c, uint8_t byte) noexcept:
    """Pass the next byte and return True if it is this one."""
    if _peek(c) != byte:
        return False
    c.pos += 1
    return True


cdef inline bint _skip_line_end(Cursor* c) noexcept:
    """Pass one line break. Return False if there is none, and the text goes on."""
    cdef bint has_return = _skip(c, c'\r')
    return _skip(c, c'\n') or has_return or c.pos == c.end


# -- CSV --------------------------------------------------------------------------------------------------------------
def split_csv(bytes text not None, uint8_t separator, Py_ssize_t width, *, bint quotes, bint spaced):
    """Return the columns of the first rows, and the number of bytes and of lines that these rows take.

    The rows end before the first that is malformed or has not `width` cells. Empty lines are skipped. Without
    `quotes`, they also end before a cell that begins with a quote. With `spaced`, a cell begins after any blanks."""
    cdef Cursor c = Cursor(data_of(text), data_of(text) + len(text))
    cdef list columns = [[] for _ in range(width)]
    cdef Buffer scratch = Buffer(NULL, 0, 0)
    cdef Py_ssize_t rows = 0, lines = 0, size = 0, inner_lines, at
    try:
        while c.pos < c.end:
            inner_lines = 0
            if not _skip_line_end(&c):
                for at in range(width):
                    if at and not _skip(&c, separator):
                        break
                    while spaced and _peek(&c) == c' ':
                        c.pos += 1
                    if not _skip(&c, c'"'):
                        cell = _bare_cell(&c, separator)
                    elif not quotes or (cell := _quoted_cell(&c, &scratch, &inner_lines)) is None:
                        break
                    (<list>columns[at]).append(cell)
                else:
                    at = width
                if at < width or not _skip_line_end(&c):
                    return [column[:rows] for column in columns], size, lines
                rows += 1
            lines += 1 + inner_lines
            size = c.pos - data_of(text)
        return columns, size, lines
    finally:
        free(scratch.data)


cdef inline bytes _bare_cell(Cursor* c, uint8_t separator):
    cdef const uint8_t* start = c.pos
    cdef const uint8_t* pos = start
    while pos < c.end and pos[0] != separator and (pos[0] > c'\r' or (pos[0] != c'\n' and pos[0] != c'\r')):
        pos += 1
    c.pos = pos
    return bytes_between(start, pos)


cdef bytes _quoted_cell(Cursor* c, Buffer* scratch, Py_ssize_t* lines):
    """Return the cell that begins after a quote, or None if that is not closed. Add its line breaks to `lines`."""
    cdef const uint8_t* start
    scratch.size = 0
    while c.pos < c.end:
        start = c.pos
        while c.pos < c.end and c.pos[0] != c'"' and c.pos[0] != c'\n' and c.pos[0] != c'\r':
            c.pos += 1
        if _peek(c) != c'"':
            _skip_line_end(c)
            lines[0] += 1
            add_data(scratch, start, c.pos - start)
            continue
        add_data(scratch, start, c.pos - start)
        c.pos += 1
        if not _skip(c, c'"'):
            return bytes_between(scratch.data, scratch.data + scratch.size)
        add_byte(scratch, c'"')
    return None


def marked_cells(list cells not None):
    """Return the positions of the cells that may not stand for their own text (nokv/backup/transfer/cells.py).

    They begin with b64:, text: or a byte-order mark, or are short and have an exponent."""
    cdef list positions = []
    cdef const uint8_t* data
    cdef Py_ssize_t at, size
    for at in range(len(cells)):
        data, size = data_of(<bytes?>cells[at]), len(<bytes>cells[at])
        if (
            (size >= 4 and memcmp(data, b"b64:", 4) == 0)
            or (size >= 5 and memcmp(data, b"text:", 5) == 0)
            or (size >= 3 and memcmp(data, b"\xef\xbb\xbf", 3) == 0)
            or (size <= SHORTENED_BYTES_MAX and memchr(data, c'+', size) != NULL and b"E+" in <bytes>cells[at])
        ):
            positions.append(at)
    return positions


def longest_cell(list cells not None):
    """Return the length of the longest cell, or 0 if there is none."""
    cdef Py_ssize_t longest = 0
    for cell in cells:
        longest = max(longest, len(<bytes?>cell))
    return longest


# -- JSON -------------------------------------------------------------------------------------------------------------
def split_json(bytes text not None, list names not None, *, bint whole, bint in_array):
    """Return a column for each of the fields `names` of some objects, and the number of lines. Or return None.

    Each object is on a line of its own, or `in_array` has a comma between it and the next. A cell is the UTF-8 of a
    string, a str with the source of any other value, or None if the field is missing. With `whole`, a last column has
    the source of each object. Without it, an object with another field is declined."""
    cdef _JsonScanner scanner = _JsonScanner(text, names, whole, in_array)
    cdef Cursor* c = &scanner.c
    cdef Py_ssize_t lines = 0
    while c.pos < c.end:
        scanner.skip_space()
        if in_array:
            if not scanner.take_row() or not (c.pos == c.end or (_skip(c, c',') and c.pos < c.end)):
                return None
        elif not _skip_line_end(c) and not (scanner.take_row() and _skip_line_end(c)):
            return None
        lines += 1
    return scanner.columns, lines


@cython.final
cdef class _JsonScanner:
    """Checks JSON without building its values. Each method returns False to decline the text."""

    cdef bytes text
    cdef Cursor c
    cdef list wanted, columns
    cdef bint whole, in_array
    cdef Span[NAMES_MAX] names          # those of the open objects so far, to find one that is repeated
    cdef Py_ssize_t name_count
    cdef bint has_escape                # in the string that was passed last
    cdef Buffer scratch

    def __cinit__(self, bytes text, list wanted, bint whole, bint in_array):
        self.text = text
        self.c = Cursor(data_of(text), data_of(text) + len(text))
        self.wanted = [<bytes?>name for name in wanted]
        self.columns = [[] for _ in range(len(wanted) + whole)]
        self.whole = whole
        self.in_array = in_array

    def __dealloc__(self):
        free(self.scratch.data)

    cdef inline void skip_space(self) noexcept:
        cdef int byte = _peek(&self.c)
        while byte == c' ' or byte == c'\t' or (self.in_array and (byte == c'\n' or byte == c'\r')):
            self.c.pos += 1
            byte = _peek(&self.c)

    cdef bint take_row(self) except -1:
        """Pass an object and the space after it, and add a cell to each column."""
        cdef const uint8_t* start = self.c.pos
        cdef Py_ssize_t at
        for at in range(len(self.wanted)):
            (<list>self.columns[at]).append(None)
        if not _skip(&self.c, c'{') or not self.skip_object(0):
            return False
        if self.whole:
            (<list>self.columns[len(self.wanted)]).append(bytes_between(start, self.c.pos))
        self.skip_space()
        return True

    cdef bint skip_object(self, int depth) except -1:
        """Pass the rest of an object after its brace. The fields of a row, whose `depth` is 0, are kept."""
        cdef Py_ssize_t first_name = self.name_count
        cdef const uint8_t* start
        self.skip_space()
        if _skip(&self.c, c'}'):
            return True
        while True:
            if not self.skip_name(first_name):
                return False
            start = self.c.pos
            if not self.skip_value(depth + 1):
                return False
            if depth == 0 and not self.keep_field(self.names[self.name_count - 1], start):
                return False
            self.skip_space()
            if not _skip(&self.c, c','):
                self.name_count = first_name
                return _skip(&self.c, c'}')
            self.skip_space()

    cdef inline bint skip_name(self, Py_ssize_t first_name) noexcept:
        """Pass a name and its colon. The name must differ from those from `first_name` on, and have no escape."""
        cdef Span name
        cdef Py_ssize_t at
        if self.name_count == NAMES_MAX or not _skip(&self.c, c'"'):
            return False
        name.start = self.c.pos
        if not self.skip_string() or self.has_escape:
            return False
        name.size = self.c.pos - 1 - name.start
        for at in range(first_name, self.name_count):
            if self.names[at].size == name.size and memcmp(self.names[at].start, name.start, name.size) == 0:
                return False
        self.names[self.name_count] = name
        self.name_count += 1
        self.skip_space()
        if not _skip(&self.c, c':'):
            return False
        self.skip_space()
        return True

    cdef inline bint keep_field(self, Span name, const uint8_t* start) except -1:
        """Put the value that was just passed, which begins at `start`, into the column of this name."""
        cdef Py_ssize_t at
        cdef list column
        for at in range(len(self.wanted)):
            wanted = <bytes>self.wanted[at]
            if len(wanted) == name.size and memcmp(data_of(wanted), name.start, name.size) == 0:
                break
        else:
            return self.whole

        if start[0] != c'"':
            cell = (<const char*>start)[:self.c.pos - start].decode("utf-8")
        elif not self.has_escape:
            cell = bytes_between(start + 1, self.c.pos - 1)
        elif (cell := _unescaped(Cursor(start + 1, self.c.pos - 1), &self.scratch)) is None:
            return False
        column = <list>self.columns[at]
        column[len(column) - 1] = cell
        return True

    cdef bint skip_value(self, int depth) except -1:
        if _skip(&self.c, c'"'):
            return self.skip_string()
        if _skip(&self.c, c'{'):
            return depth < DEPTH_MAX and self.skip_object(depth)
        if _skip(&self.c, c'['):
            return depth < DEPTH_MAX and self.skip_list(depth)
        return (
            _skip_word(&self.c, b"true") or _skip_word(&self.c, b"false") or _skip_word(&self.c, b"null")
            or _skip_number(&self.c)
        )

    cdef bint skip_list(self, int depth) except -1:
        self.skip_space()
        if _skip(&self.c, c']'):
            return True
        while self.skip_value(depth + 1):
            self.skip_space()
            if not _skip(&self.c, c','):
                return _skip(&self.c, c']')
            self.skip_space()
        return False

    cdef inline bint skip_string(self) noexcept:
        """Pass the rest of a string after its first quote."""
        cdef Cursor c = self.c
        self.has_escape = False
        while True:
            while c.pos < c.end and c.pos[0] != c'"' and c.pos[0] != c'\\' and c.pos[0] >= c' ':
                c.pos += 1
            if not _skip(&c, c'\\'):
                break
            if _take_escape(&c) < 0:
                return False
            self.has_escape = True
        self.c = c
        return _skip(&self.c, c'"')


cdef inline bint _skip_word(Cursor* c, bytes word) noexcept:
    if c.end - c.pos < len(word) or memcmp(c.pos, data_of(word), len(word)) != 0:
        return False
    c.pos += len(word)
    return True


cdef inline bint _skip_digits(Cursor* c) noexcept:
    cdef const uint8_t* start = c.pos
    while c'0' <= _peek(c) <= c'9':
        c.pos += 1
    return c.pos > start


cdef bint _skip_number(Cursor* c) noexcept:
    cdef const uint8_t* start = c.pos
    _skip(c, c'-')
    if not _skip(c, c'0') and not _skip_digits(c):
        return False
    if _skip(c, c'.') and not _skip_digits(c):
        return False
    if _skip(c, c'e') or _skip(c, c'E'):
        if not _skip(c, c'+'):
            _skip(c, c'-')
        if not _skip_digits(c):
            return False
    return c.pos - start <= NUMBER_BYTES_MAX


cdef int _take_escape(Cursor* c) noexcept:
    """Pass an escape after its backslash. Return the UTF-16 unit that it stands for, or -1 if it is malformed."""
    cdef const char* letters = "\"\\/bfnrt"
    cdef const char* meanings = "\"\\/\b\f\n\r\t"
    cdef int unit = 0, digit, at
    for at in range(8):
        if _skip(c, letters[at]):
            return meanings[at]
    if not _skip(c, c'u'):
        return -1
    for at in range(4):
        digit = _peek(c)
        if c'0' <= digit <= c'9':
            unit = unit * 16 + digit - c'0'
        elif c'a' <= digit | 0x20 <= c'f':
            unit = unit * 16 + (digit | 0x20) - c'a' + 10
        else:
            return -1
        c.pos += 1
    return unit


cdef bytes _unescaped(Cursor c, Buffer* scratch):
    """Return the UTF-8 of a checked string without its quotes, or None if it has half a surrogate pair."""
    cdef const uint8_t* backslash
    cdef int code, low
    scratch.size = 0
    while (backslash := <const uint8_t*>memchr(c.pos, c'\\', c.end - c.pos)) != NULL:
        add_data(scratch, c.pos, backslash - c.pos)
        c.pos = backslash + 1
        code = _take_escape(&c)
        if 0xD800 <= code <= 0xDFFF:
            low = _take_escape(&c) if _skip(&c, c'\\') else -1
            if code > 0xDBFF or not 0xDC00 <= low <= 0xDFFF:
                return None
            code = 0x10000 + ((code - 0xD800) << 10) + (low - 0xDC00)
        _add_utf8(scratch, code)
    add_data(scratch, c.pos, c.end - c.pos)
    return bytes_between(scratch.data, scratch.data + scratch.size)


cdef inline int _add_utf8(Buffer* out, uint32_t code) except -1:
    cdef int following = (code >= 0x80) + (code >= 0x800) + (code >= 0x10000)    # the bytes after the first
    if not following:
        return add_byte(out, code)
    add_byte(out, <uint8_t>(0xFF80 >> following) | code >> 6 * following)
    while following:
        following -= 1
        add_byte(out, 0x80 | (code >> 6 * following) & 0x3F)
    return 0
