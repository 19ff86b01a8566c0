"""Gives any iterator of rows the interface of the compiled scan of a directory."""

from itertools import islice
from types import GenericAlias

from nokv.errors import UsageError

__all__ = ["WrappedScan"]


cdef class WrappedScan:
    """An iterator with `fetch`, `close` and `with`. After an error it also raises at its end.

    `source` is the scan that `items` reads, which `close` closes too."""

    cdef object items, source
    cdef str failure                    # the error that `items` has raised, or None

    def __cinit__(self, items, source=None):
        self.items, self.source = items, source

    @classmethod
    def __class_getitem__(cls, item):
        return GenericAlias(cls, item)

    def __iter__(self):
        return self

    def __next__(self):
        items = self.items              # Another thread may call `close` meanwhile.
        try:
            item = next(items, self)    # No scan yields itself, so that marks the end.
        except BaseException as error:
            self.failure = f"{type(error).__name__}: {error}"
            raise
        if item is not self:
            return item
        if self.failure is None:
            raise StopIteration
        raise UsageError(f"the scan ended with an error before ({self.failure})", hint="begin a new scan")

    def fetch(self, count):
        """Return up to `count` of the next items."""
        return list(islice(self, max(count, 0)))

    def close(self):
        """Release what the scan holds. This also happens at its end, and when it is garbage."""
        self.items = iter(())
        close = getattr(self.source, "close", None)
        if close is not None:
            close()
        self.failure = None

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.close()
