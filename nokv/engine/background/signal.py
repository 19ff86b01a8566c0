"""A flag that one thread waits for, and that a failed allocation cannot deadlock."""

from __future__ import annotations

import queue

__all__ = ["Signal"]


class Signal:
    """Like threading.Event, for one waiter at a time.

    An Event takes its lock in Python code. If memory runs out before it releases the lock, the next `set` waits
    forever. The only lock here is inside SimpleQueue, whose operations are atomic C calls."""

    def __init__(self) -> None:
        self._set = False
        self._wakes: queue.SimpleQueue[None] = queue.SimpleQueue()

    def is_set(self) -> bool:
        return self._set

    def set(self) -> None:
        self._set = True
        self._wakes.put(None)

    def clear(self) -> None:
        self._set = False
        while not self._wakes.empty():
            self._wakes.get_nowait()  # cannot fail, because the caller is the only waiter

    def wait(self, timeout_s: float) -> None:
        """Wait until the flag is set, for at most `timeout_s` seconds. A `set` that is followed by a `clear` may be
        missed."""
        if not self._set:
            try:
                self._wakes.get(timeout=timeout_s)
            except queue.Empty:
                return
