"""Keeps the garbage collector from running finalizers while Python code holds a lock that other processes wait for."""

from __future__ import annotations

import contextlib
import gc
import os
from collections.abc import Iterator

__all__ = ["collector_paused"]

_pauses: set[object] = set()  # the blocks that have disabled the collector


@contextlib.contextmanager
def collector_paused() -> Iterator[None]:
    """Disable the collector until the last of these blocks has ended, unless the program has disabled it already."""
    token = object()
    try:
        if _pauses or gc.isenabled():
            _pauses.add(token)
            gc.disable()
        yield
    finally:
        if token in _pauses:
            _pauses.discard(token)
            if not _pauses:
                gc.enable()


def _after_fork_in_child() -> None:
    if _pauses:
        _pauses.clear()
        gc.enable()


os.register_at_fork(after_in_child=_after_fork_in_child)
