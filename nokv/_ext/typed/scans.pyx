"""What the scans of all handles share: the range of a prefix, and the interface of a directory's compiled scan."""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.string cimport memcpy

from itertools import islice
from types import GenericAlias

from nokv.errors import UsageError

cdef enum:
    PAGE_ITEMS = 256
    PAGE_BYTES = 1 << 20


cpdef bytes successor(bytes prefix):
    """Return the smallest key that is greater than every key with this prefix, or None if there is none."""
    cdef const unsigned char* start = prefix
    cdef Py_ssize_t size = len(prefix)
    while size > 0 and start[size - 1] == 0xFF:
        size -= 1
    if size == 0:
        return None
    cdef bytes following = PyBytes_FromStringAndSize(NULL, size)
    (<unsigned char*>memcpy(PyBytes_AS_STRING(following), start, size))[size - 1] += 1
    return following


def narrowed(bytes first not None, bytes last, bytes prefix not None):
    """Return the part of the range first <= key < last that has this prefix. None as `last` means no upper bound."""
    cdef bytes after = successor(prefix)
    if after is not None and (last is None or after < last):
        last = after
    return first if first > prefix else prefix, last


cdef inline Py_ssize_t size_of(row) except -1:
    """Return the size of a stored key or value, or of a tuple of them."""
    cdef Py_ssize_t size = 0
    if type(row) is not tuple:
        return len(<bytes>row) if type(row) is bytes else 0
    for item in <tuple>row:
        size += len(<bytes>item) if type(item) is bytes else 0
    return size


cdef class WrappedScan:
    """An iterator with `fetch`, `close` and `with`. After an error it also raises at its end.

    `source` is the scan that `items` reads, which `close` closes too. If `decode` refuses an item, the scan goes on with the next
    one, and ends normally."""

    cdef object items, source, decode
    cdef list put_back                  # the items that a failed `fetch` has taken, with the next one last
    cdef str failure                    # the error that `items` has raised, or None

    def __cinit__(self, items, source=None, decode=None):
        self.items, self.source, self.decode = items, source, decode
        self.put_back = []

    @classmethod
    def __class_getitem__(cls, item):
        return GenericAlias(cls, item)

    def __iter__(self):
        return self

    def __next__(self):
        item = self.take()
        if item is self:
            raise StopIteration
        return item if self.decode is None else self.decode(item)

    cdef object take(self):
        """Return the next item without decoding it, or `self` at the end."""
        if self.put_back:
            return self.put_back.pop()
        items = self.items              # Another thread may call `close` meanwhile.
        try:
            item = next(items, self)    # No scan yields itself, so that marks the end.
        except BaseException as error:
            self.failure = f"{type(error).__name__}: {error}"
            raise
        if item is not self or self.failure is None:
            return item
        raise UsageError(f"the scan ended with an error before ({self.failure})", hint="begin a new scan")

    def fetch(self, count):
        """Return up to `count` of the next items. If one cannot be decoded, those before it stay for the next call."""
        cdef list taken = [], decoded = []
        if self.decode is None:
            return list(islice(self, max(count, 0)))
        for _ in range(count):
            item = self.take()
            if item is self:
                break
            try:
                decoded.append(self.decode(item))
            except BaseException:
                self.put_back += reversed(taken)
                raise
            taken.append(item)
        return decoded

    def _next_chunk(self):
        """Return the next items of a scan that decodes nothing, and whether it has ended. Their size is bounded."""
        cdef list items = []
        cdef Py_ssize_t size = 0
        while len(items) < PAGE_ITEMS and size < PAGE_BYTES:
            item = self.take()
            if item is self:
                return items, True
            items.append(item)
            size += size_of(item)
        return items, False

    def close(self):
        """Release what the scan holds. This also happens at its end, and when it is garbage."""
        self.items, self.put_back = iter(()), []
        close = getattr(self.source, "close", None)
        if close is not None:
            close()
        self.failure = None

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.close()
