"""plyvel's exceptions, and the translation of NoKV's errors to them."""

import builtins
from types import TracebackType
from typing import Any

from nokv.compat.order import ComparatorFailed
from nokv.errors import Closed, Corruption, Forked, NoKVError, NotFound, NotSupported, UsageError

DB_CLOSED = "Database is closed"
ITERATOR_CLOSED = "Database or iterator is closed"
SNAPSHOT_CLOSED = "Database or snapshot is closed"


class Error(Exception):
    """A generic database error. `__cause__` is the NoKV error, with its hint."""


class IOError(Error, builtins.IOError):
    """The directory is locked, or a file operation has failed."""


class CorruptionError(Error):
    """The stored bytes are wrong."""


class IteratorInvalidError(Error):
    """A raw iterator is not on an entry."""


class Translated:
    """A context manager that raises NoKV's errors as plyvel's, and a comparator's exception unchanged."""

    def __init__(self, closed: str) -> None:
        self.closed = closed  # the message for a closed handle

    def __enter__(self) -> None:
        return None

    def __exit__(self, kind: Any, error: BaseException | None, trace: TracebackType | None) -> None:
        if error is None or isinstance(error, TypeError):
            return
        if isinstance(error, ComparatorFailed):
            raise error.error from error.error.__cause__
        if isinstance(error, Forked):
            raise IOError(f"IO error: {error}") from error
        if isinstance(error, Closed):
            raise RuntimeError(self.closed) from error
        if isinstance(error, Corruption):
            raise CorruptionError(f"Corruption: {error}") from error
        if isinstance(error, NotFound):
            raise Error(f"NotFound: {error}") from error
        if isinstance(error, UsageError):
            raise Error(f"Invalid argument: {error}") from error
        if isinstance(error, NotSupported):
            raise Error(f"Not implemented: {error}") from error
        if isinstance(error, (NoKVError, OSError)):
            raise IOError(f"IO error: {error}") from error


database_errors = Translated(DB_CLOSED)
iterator_errors = Translated(ITERATOR_CLOSED)
snapshot_errors = Translated(SNAPSHOT_CLOSED)
