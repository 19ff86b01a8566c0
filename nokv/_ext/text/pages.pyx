"""Groups rows into pages, and converts the cells of a page from and to the layout of an Arrow array.

A row is a tuple that begins with a key and a value in bytes.
"""

from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.stdint cimport INT32_MAX, int32_t, uint8_t
from libc.string cimport memcpy

from nokv._ext.text.cells cimport bytes_between, data_of, is_utf8

from nokv.errors import NoKVError


def paged(rows, Py_ssize_t rows_max, Py_ssize_t bytes_max):
    """Yield lists of rows, none of which is empty. Each ends with the row that reaches one of the limits.

    The rows before a NoKVError are yielded before it is raised, so a listing reaches as far as the data can be read."""
    cdef list page = []
    cdef Py_ssize_t size = 0
    try:
        for row in rows:
            page.append(row)
            size += len(row[0]) + len(row[1])
            if len(page) >= rows_max or size >= bytes_max:
                yield page
                page, size = [], 0
    except NoKVError:
        if page:
            yield page
        raise
    if page:
        yield page


def page_bytes(list page not None):
    """Return the size of the keys and values."""
    cdef Py_ssize_t size = 0
    for row in page:
        size += len(row[0]) + len(row[1])
    return size


def without_expiry(list pairs not None):
    """Return (key, value, None) for each pair."""
    return [(key, value, None) for key, value in pairs]


def lasting_pairs(rows):
    """Return (key, value) for each row (key, value, expiry) that does not expire."""
    return [(key, value) for key, value, expiry in rows if expiry is None]


def all_utf8(list page not None, Py_ssize_t column):
    """Return True if this cell of every row is valid UTF-8."""
    for row in page:
        if not is_utf8(<bytes?>row[column]):
            return False
    return True


def join_cells(list page not None, Py_ssize_t column):
    """Return the two buffers of an Arrow array with this cell of every row: its 32-bit offsets, and its data."""
    cdef list cells = [<bytes?>row[column] for row in page]
    cdef bytes offsets = PyBytes_FromStringAndSize(NULL, sizeof(int32_t) * (len(cells) + 1))
    cdef uint8_t* out = <uint8_t*>data_of(offsets)
    cdef int32_t offset = 0
    memcpy(out, &offset, sizeof(offset))
    for cell in cells:
        if len(<bytes>cell) > INT32_MAX - offset:
            raise OverflowError("the cells of one array take more than 2 GiB")
        offset += len(<bytes>cell)
        out += sizeof(offset)
        memcpy(out, &offset, sizeof(offset))
    return offsets, b"".join(cells)


def split_cells(const int32_t[::1] offsets not None, const uint8_t[::1] data not None):
    """Return the cells that are between these offsets of `data`."""
    cdef list cells = []
    cdef Py_ssize_t at, start, end
    for at in range(1, len(offsets)):
        start, end = offsets[at - 1], offsets[at]
        if not 0 <= start <= end <= len(data):
            raise ValueError("an offset is outside its array")
        cells.append(bytes_between(&data[start], &data[start] + (end - start)) if end > start else b"")
    return cells
