"""Decides what a failure of standard error or standard output means for a command."""

from __future__ import annotations

import io
import os
import select
import sys
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

__all__ = ["discard_output", "is_output_unread", "protect_standard_error"]


class _Lossy(io.FileIO):
    """A file that drops what it cannot write."""

    def write(self, data: ReadableBuffer, /) -> int:
        whole = unwritten = memoryview(data).cast("B")
        with suppress(OSError):
            while unwritten and (count := super().write(unwritten)):
                unwritten = unwritten[count:]
        return len(whole)


def protect_standard_error() -> None:
    """Make writes to the process's standard error succeed, even if it is closed, full or a pipe without a reader.

    It carries only remarks. Losing one must neither stop the work nor change the exit code, which reports any error.
    Descriptor 2 must be open (`fill_standard_descriptors`)."""
    if sys.stderr is sys.__stderr__:  # Otherwise it is protected already, or the calling program has replaced it.
        encoding = None if sys.stderr is None else sys.stderr.encoding
        file = _Lossy(2, "w", closefd=False)
        sys.stderr = io.TextIOWrapper(file, encoding or "utf-8", "backslashreplace", line_buffering=True)


def discard_output() -> None:
    """Send the rest of standard output nowhere, so that flushing it at the exit cannot fail."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)


def is_output_unread() -> bool:
    """Return True if standard output is a pipe or a socket whose reader has closed it."""
    poll = select.poll()
    poll.register(1, select.POLLOUT)
    return any(events & (select.POLLERR | select.POLLHUP) for _, events in poll.poll(0))
