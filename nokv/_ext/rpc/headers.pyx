"""Decodes HTTP/2 header blocks (HPACK, RFC 7541).

Go's gRPC clients add the timeout of each call to the dynamic table, so their blocks never repeat and each must be
decoded. The static table and the Huffman code come from the hpack package, which the tests also use as the reference.
"""

cimport cython
from cpython.unicode cimport PyUnicode_DecodeUTF8
from libc.stdint cimport int16_t, uint8_t
from libc.stdlib cimport free

from nokv._ext.base.buffer cimport Buffer, reserve
from nokv._ext.base.codec cimport Reader, left, read_byte, reader, take

from hpack import huffman_constants as huffman
from hpack.table import HeaderTable

cdef enum:
    TABLE_BYTES_MAX = 4096  # the default size of the dynamic table, which is also the most that we allow
    ENTRY_OVERHEAD = 32  # HPACK adds this to the size of each field
    END_OF_STRING = 256  # the Huffman symbol after those of the 256 bytes
    INNER_NODES = 256  # of a binary tree with 257 leaves
    INTEGER_GROUPS_MAX = 5  # the most groups of seven bits that we accept in a number

cdef enum:  # The highest set bit of a field's first byte gives its kind. The lower bits begin a number (RFC 7541, 6).
    INDEXED = 128
    LITERAL_TO_ADD = 64
    TABLE_SIZE_UPDATE = 32
    LITERAL_MASK = 15  # for a literal that is not added to the table
    HUFFMAN = 128  # in the first byte of a text

cdef int16_t _tree[INNER_NODES][2]  # the children of each inner node of the Huffman code; a leaf is -1 - symbol


cdef int _build_tree() except -1:
    cdef int nodes = 1, node, bit
    for symbol, (code, length) in enumerate(zip(huffman.REQUEST_CODES, huffman.REQUEST_CODES_LENGTH)):
        node = 0
        for shift in range(length - 1, 0, -1):
            bit = code >> shift & 1
            if not _tree[node][bit]:
                if nodes == INNER_NODES:
                    raise ImportError("the hpack package has an unknown Huffman code")
                _tree[node][bit] = nodes
                nodes += 1
            node = _tree[node][bit]
        _tree[node][code & 1] = -1 - symbol
    return 0


@cython.final
@cython.internal
cdef class _Field:
    cdef tuple pair
    cdef Py_ssize_t name_bytes, size


cdef _Field _new_field(str name, Py_ssize_t name_bytes, str value, Py_ssize_t value_bytes):
    cdef _Field field = _Field.__new__(_Field)
    field.pair = (name, value)
    field.name_bytes = name_bytes
    field.size = name_bytes + value_bytes + ENTRY_OVERHEAD
    return field


_build_tree()
cdef list _STATIC = [_new_field(n.decode(), len(n), v.decode(), len(v)) for n, v in HeaderTable.STATIC_TABLE]


cdef Py_ssize_t _integer(Reader* r, uint8_t mask) except -1:
    """Read an HPACK integer whose prefix is the bits `mask` of the next byte."""
    cdef uint8_t byte = 0
    cdef Py_ssize_t value
    cdef int group
    if not read_byte(r, &byte):
        raise ValueError("a number is missing")
    value = byte & mask
    if value < mask:
        return value
    for group in range(INTEGER_GROUPS_MAX):
        if not read_byte(r, &byte):
            raise ValueError("a number ends half-way")
        value += <Py_ssize_t>(byte & 127) << 7 * group
        if byte < 128:
            return value
    raise ValueError("a number is too long")


cdef Py_ssize_t _expand(const uint8_t* data, Py_ssize_t size, uint8_t* out) except -1:
    """Huffman-decode `data` into `out` and return the decoded length.

    `out` must hold twice `size` bytes, which is enough because no code is shorter than five bits.
    """
    cdef Py_ssize_t at, count = 0
    cdef int node = 0, depth = 0, shift
    for at in range(size):
        for shift in range(7, -1, -1):
            node = _tree[node][data[at] >> shift & 1]
            depth += 1
            if node < 0:
                if -1 - node == END_OF_STRING:
                    raise ValueError("a text holds the end-of-string code")
                out[count] = -1 - node
                count += 1
                node = depth = 0
    # The bits after the last symbol are padding, which must be shorter than a byte and all ones.
    if depth > 7 or (depth and ~data[size - 1] & ((1 << depth) - 1)):
        raise ValueError("a text has wrong padding")
    return count


@cython.final
cdef class HeaderDecoder:
    """Decodes the header blocks of one connection, which must be passed in order.

    `bytes_max` limits the size of a block's fields, counted as HTTP/2 does.
    """

    cdef list _table  # the dynamic table, with the newest field last
    cdef Py_ssize_t _table_bytes, _table_bytes_max, _bytes_max
    cdef Buffer _scratch

    def __cinit__(self, Py_ssize_t bytes_max):
        self._table = []
        self._table_bytes_max = TABLE_BYTES_MAX
        self._bytes_max = bytes_max

    def __dealloc__(self):
        free(self._scratch.data)

    def decode(self, bytes block not None):
        """Return a list of (name, value). Raises ValueError if the block is malformed or too large.

        HTTP allows any bytes in a value. Those that are not UTF-8 become U+FFFD.
        """
        cdef Reader r = reader(block, len(block))
        cdef list headers = []
        cdef Py_ssize_t total = 0
        cdef _Field field
        while left(&r):
            if r.pos[0] & INDEXED:
                field = self._indexed(_integer(&r, INDEXED - 1))
            elif r.pos[0] & LITERAL_TO_ADD:
                field = self._literal(&r, LITERAL_TO_ADD - 1)
                self._table.append(field)
                self._table_bytes += field.size
                self._evict()
            elif r.pos[0] & TABLE_SIZE_UPDATE:
                self._table_bytes_max = _integer(&r, TABLE_SIZE_UPDATE - 1)
                if headers or self._table_bytes_max > TABLE_BYTES_MAX:
                    raise ValueError("the table's size is too large or comes too late")
                self._evict()
                continue
            else:
                field = self._literal(&r, LITERAL_MASK)
            total += field.size
            if total > self._bytes_max:
                raise ValueError(f"the fields are longer than {self._bytes_max} bytes")
            headers.append(field.pair)
        return headers

    cdef _Field _indexed(self, Py_ssize_t index):
        if not 0 < index <= len(_STATIC) + len(self._table):
            raise ValueError(f"the table has no field {index}")
        if index <= len(_STATIC):
            return _STATIC[index - 1]
        return self._table[len(_STATIC) + len(self._table) - index]

    cdef _Field _literal(self, Reader* r, uint8_t mask):
        cdef Py_ssize_t index = _integer(r, mask), name_bytes = 0, value_bytes = 0
        cdef _Field known
        if index:
            known = self._indexed(index)
            name, name_bytes = known.pair[0], known.name_bytes
        else:
            name = self._text(r, &name_bytes)
        value = self._text(r, &value_bytes)
        return _new_field(name, name_bytes, value, value_bytes)

    cdef str _text(self, Reader* r, Py_ssize_t* size):
        cdef bint is_huffman = left(r) and r.pos[0] & HUFFMAN
        size[0] = _integer(r, HUFFMAN - 1)
        cdef const uint8_t* data = take(r, size[0])
        if data == NULL:
            raise ValueError("a text ends half-way")
        if is_huffman and size[0]:
            if not reserve(&self._scratch, 2 * size[0]):
                raise MemoryError
            size[0] = _expand(data, size[0], self._scratch.data)
            data = self._scratch.data
        return PyUnicode_DecodeUTF8(<const char*>data, size[0], "replace")

    cdef int _evict(self) except -1:
        while self._table_bytes > self._table_bytes_max:
            self._table_bytes -= (<_Field>self._table.pop(0)).size
        return 0
