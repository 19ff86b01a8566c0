"""Turns a page of rows into text: the lines of `nokv scan`, JSON or CSV.

Each function writes the ordinary cells itself, and passes any other to a function of its caller, which knows all rules.
"""

from libc.stdint cimport uint8_t
from libc.stdlib cimport free
from libc.string cimport memchr, memcmp

from nokv._ext.base.buffer cimport Buffer
from nokv._ext.text.cells cimport add_byte, add_bytes, add_data, bytes_between, data_of, is_utf8, room_for

# A byte may be of several kinds. One pass over a cell collects those of all its bytes.
cdef enum:
    NOT_ASCII = 1
    CONTROL = 2         # below a space, or DEL
    QUOTE = 4
    BACKSLASH = 8
    NOT_BARE = 16       # a literal with this byte needs quotes
    COMMA = 32
    SEMICOLON = 64
    PLUS = 128

cdef uint8_t[256] KINDS
cdef const char* HEX_DIGITS = "0123456789abcdef"


cdef int _mark(characters, uint8_t kind) except -1:
    for byte in characters:
        KINDS[byte] |= kind
    return 0


_mark(range(0x80, 0x100), NOT_ASCII)
_mark([*range(0x20), 0x7F], CONTROL)
_mark(b'"', QUOTE)
_mark(b"\\", BACKSLASH)
_mark(b" \"'\\|>;", NOT_BARE)
_mark(b",", COMMA)
_mark(b";", SEMICOLON)
_mark(b"+", PLUS)


cdef inline uint8_t _kinds(bytes cell) noexcept:
    cdef const uint8_t* data = data_of(cell)
    cdef Py_ssize_t size = len(cell), at = 0
    cdef uint8_t kinds = 0
    while size - at >= 4:
        kinds |= KINDS[data[at]] | KINDS[data[at + 1]] | KINDS[data[at + 2]] | KINDS[data[at + 3]]
        at += 4
    while at < size:
        kinds |= KINDS[data[at]]
        at += 1
    return kinds


cdef inline bint _is_one_of(uint8_t byte, const char* characters) noexcept:
    while characters[0]:
        if <uint8_t>characters[0] == byte:
            return True
        characters += 1
    return False


cdef inline bint _begins(bytes cell, bytes prefix) noexcept:
    return len(cell) >= len(prefix) and memcmp(data_of(cell), data_of(prefix), len(prefix)) == 0


cdef inline int _add_text(Buffer* out, str text) except -1:
    return add_bytes(out, text.encode("utf-8"))


cdef inline int _add_quoted(Buffer* out, bytes cell) except -1:
    add_byte(out, c'"')
    add_bytes(out, cell)
    return add_byte(out, c'"')


cdef int _add_escaped(Buffer* out, bytes cell, bint as_json) except -1:
    """Add a cell in quotes, with the escapes of JSON, or else with those of a literal."""
    cdef const uint8_t* data = data_of(cell)
    cdef Py_ssize_t at, copied = 0
    cdef uint8_t byte
    add_byte(out, c'"')
    for at in range(len(cell)):
        byte = data[at]
        if not KINDS[byte] & (CONTROL | QUOTE | BACKSLASH) or (as_json and byte == 0x7F):
            continue
        add_data(out, data + copied, at - copied)
        copied = at + 1
        add_byte(out, c'\\')
        if byte == c'"' or byte == c'\\':
            add_byte(out, byte)
        elif byte == c'\n' or byte == c'\t' or byte == c'\r' or (as_json and (byte == c'\b' or byte == c'\f')):
            add_byte(out, (<const char*>"btn.fr")[byte - c'\b'])
        else:
            add_bytes(out, b"u00" if as_json else b"x")
            add_byte(out, HEX_DIGITS[byte >> 4])
            add_byte(out, HEX_DIGITS[byte & 15])
    add_data(out, data + copied, len(cell) - copied)
    return add_byte(out, c'"')


cdef inline str _text_of(Buffer* out):
    return (<const char*>out.data)[:out.size].decode("utf-8") if out.size else ""


# -- literals ---------------------------------------------------------------------------------------------------------
def literal_lines(list pairs not None, format_literal, *, bint keys_only):
    """Return a line for each pair, with the literals of its key and its value (nokv/api/literal.py)."""
    cdef Buffer out = Buffer(NULL, 0, 0)
    try:
        for key, value in pairs:
            _add_literal(&out, <bytes?>key, format_literal)
            if not keys_only:
                add_bytes(&out, b"  ")
                _add_literal(&out, <bytes?>value, format_literal)
            add_byte(&out, c'\n')
        return _text_of(&out)
    finally:
        free(out.data)


cdef inline int _add_literal(Buffer* out, bytes cell, format_literal) except -1:
    cdef uint8_t kinds = _kinds(cell)
    if kinds & NOT_ASCII:
        return _add_text(out, format_literal(cell))
    if kinds & (CONTROL | QUOTE | BACKSLASH):
        return _add_escaped(out, cell, as_json=False)
    if kinds & NOT_BARE or not cell:
        return _add_quoted(out, cell)
    if _may_mislead(cell):
        return _add_text(out, format_literal(cell))
    return add_bytes(out, cell)


cdef inline bint _may_mislead(bytes word) noexcept:
    """Return True if a word, which is not empty, begins like something that needs quotes."""
    cdef uint8_t first = data_of(word)[0]
    if first == c'0':
        return _begins(word, b"0x") or _begins(word, b"0X")
    if first == c'h' or first == c'b' or first == c't':
        return _begins(word, b"hex:") or _begins(word, b"b64:") or _begins(word, b"text:") or _begins(word, b"typed:")
    return _is_one_of(first, "$@-#[{")


# -- JSON -------------------------------------------------------------------------------------------------------------
def json_rows(list rows not None, bytes between not None, binary_json):
    """Return the JSON object of each row, with `between` between them. `binary_json(cell)` is for what is not UTF-8."""
    cdef Buffer out = Buffer(NULL, 0, 0)
    try:
        for key, value, expiry in rows:
            if out.size:
                add_bytes(&out, between)
            add_bytes(&out, b'{"key": ')
            _add_json(&out, <bytes?>key, binary_json)
            add_bytes(&out, b', "value": ')
            _add_json(&out, <bytes?>value, binary_json)
            if expiry is not None:
                _add_text(&out, f', "expires_at_ms": {expiry}')
            add_byte(&out, c'}')
        return _text_of(&out)
    finally:
        free(out.data)


def json_objects(list names not None, list columns not None, Py_ssize_t count):
    """Return `count` JSON objects in UTF-8, each with one cell of every column.

    A name is a JSON string in UTF-8. A cell is either bytes, which are the UTF-8 of a string, or a str of JSON."""
    cdef Buffer out = Buffer(NULL, 0, 0)
    cdef list objects = []
    cdef Py_ssize_t row, at
    if len(names) != len(columns) or any([len(<list?>column) != count for column in columns]):
        raise ValueError("each name needs a column with a cell for each row")
    try:
        for row in range(count):
            out.size = 0
            add_byte(&out, c'{')
            for at in range(len(names)):
                if at:
                    add_bytes(&out, b", ")
                add_bytes(&out, <bytes?>names[at])
                add_bytes(&out, b": ")
                cell = (<list>columns[at])[row]
                if type(cell) is bytes:
                    _add_string(&out, <bytes>cell, _kinds(<bytes>cell))
                else:
                    _add_text(&out, <str?>cell)
            add_byte(&out, c'}')
            objects.append(bytes_between(out.data, out.data + out.size))
        return objects
    finally:
        free(out.data)


cdef inline int _add_json(Buffer* out, bytes cell, binary_json) except -1:
    cdef uint8_t kinds = _kinds(cell)
    if kinds & NOT_ASCII and not is_utf8(cell):
        return _add_text(out, binary_json(cell))
    return _add_string(out, cell, kinds)


cdef inline int _add_string(Buffer* out, bytes cell, uint8_t kinds) except -1:
    if kinds & (CONTROL | QUOTE | BACKSLASH):
        return _add_escaped(out, cell, as_json=True)
    return _add_quoted(out, cell)


# -- CSV --------------------------------------------------------------------------------------------------------------
def csv_rows(list rows not None, key_cell, value_cell, *, bint tabs, bint expiring, bint ask_always):
    """Return a line for each row, with commas or `tabs` between its cells, and with its expiry if `expiring`.

    `key_cell(key)` and `value_cell(value)` return the text of a cell that may need a mark or base64
    (nokv/backup/transfer/cells.py), or with `ask_always` that of every cell."""
    cdef Buffer out = Buffer(NULL, 0, 0)
    cdef uint8_t separator = c'\t' if tabs else c','
    cdef uint8_t key_kinds, value_kinds
    cdef bytes key, value
    cdef bint quote_all
    try:
        for row in rows:
            key, value = <bytes?>row[0], <bytes?>row[1]
            key_kinds, value_kinds = _kinds(key), _kinds(value)
            if ask_always or not key or _may_need_encoding(key, key_kinds, tabs):
                key = (<str?>key_cell(key)).encode("utf-8")
                key_kinds = _kinds(key)
            if ask_always or _may_need_encoding(value, value_kinds, tabs):
                value = (<str?>value_cell(value)).encode("utf-8")
                value_kinds = _kinds(value)

            quote_all = (key_kinds | value_kinds) & CONTROL and (_has(key, c'\r') or _has(value, c'\r'))
            _add_cell(&out, key, key_kinds, tabs, quote_all)
            add_byte(&out, separator)
            _add_cell(&out, value, value_kinds, tabs, quote_all)
            if expiring:
                add_byte(&out, separator)
                _add_cell(&out, b"" if row[2] is None else str(row[2]).encode(), 0, tabs, quote_all)
            add_byte(&out, c'\n')
        return _text_of(&out)
    finally:
        free(out.data)


cdef inline bint _has(bytes cell, uint8_t byte) noexcept:
    return memchr(data_of(cell), byte, len(cell)) != NULL


cdef inline bint _may_begin_formula(uint8_t byte) noexcept:
    """Return True for the signs of a formula, and for the first byte of their wide forms and of a byte-order mark."""
    return byte == c'=' or byte == c'+' or byte == c'-' or byte == c'@' or byte == 0xEF


cdef inline bint _may_need_encoding(bytes cell, uint8_t kinds, bint tabs) except -1:
    """Return False only for text that every encoder leaves as it is."""
    cdef const uint8_t* data = data_of(cell)
    cdef uint8_t separators = SEMICOLON | (COMMA if tabs else 0)
    cdef bint follows_separator = False
    cdef Py_ssize_t at
    if not cell:
        return False
    if kinds & CONTROL or _may_begin_formula(data[0]) or (kinds & NOT_ASCII and not is_utf8(cell)):
        return True
    if (data[0] == c'b' and _begins(cell, b"b64:")) or (data[0] == c't' and _begins(cell, b"text:")):
        return True
    if kinds & (separators | PLUS):     # Look for a formula after a separator, and for a shortened number.
        for at in range(len(cell)):
            if follows_separator and _may_begin_formula(data[at]):
                return True
            if data[at] == c'+' and at and data[at - 1] == c'E':
                return True
            if data[at] != c' ' and data[at] != c'"':
                follows_separator = KINDS[data[at]] & separators
    return False


cdef inline int _add_cell(Buffer* out, bytes cell, uint8_t kinds, bint tabs, bint quoted) except -1:
    """Add a cell, in quotes if it must be `quoted` or needs them, as Python's `csv` does."""
    cdef const uint8_t* data = data_of(cell)
    cdef uint8_t* place
    cdef Py_ssize_t at
    if not kinds & QUOTE:
        quoted = quoted or (kinds & CONTROL and (_has(cell, c'\n') or (tabs and _has(cell, c'\t'))))
        return _add_quoted(out, cell) if quoted or (kinds & COMMA and not tabs) else add_bytes(out, cell)

    add_byte(out, c'"')
    place = room_for(out, 2 * len(cell))
    for at in range(len(cell)):
        place[0] = data[at]
        place += 1
        if data[at] == c'"':
            place[0] = c'"'
            place += 1
    out.size = place - out.data
    return add_byte(out, c'"')
