"""Queues for the keys on which a client's calls of `run` conflict.

Of the transactions that have read one key and write it, only one can commit. If all of them tried again after a random
pause, most attempts would be wasted, and an unlucky caller would lose many times. A call that has lost therefore queues
for the key, and only the first in the queue makes an attempt. The queues affect speed only. Any thread may use them.
"""

from __future__ import annotations

import threading
from collections import deque
from typing import Protocol

from nokv.env.locks import interrupt_safe

__all__ = ["STALL_S", "KeyQueues", "Signal"]

STALL_S = 0.25
"""A call leaves a queue that has not moved for this long, because the first call may be waiting for it."""


class Signal(Protocol):
    """An event of asyncio or of threading. It is set when its call has become the first in the queue."""

    def set(self) -> None: ...


class KeyQueues:
    """The queues of one client's tasks, or of its threads."""

    def __init__(self) -> None:
        self.queues: dict[bytes, deque[Signal]] = {}
        """Maps a raw key to the calls that wait for it. Empty queues are removed."""
        self._mutex = interrupt_safe(threading.RLock())  # a signal handler may call `run` too

    def join(self, key: bytes, signal: Signal) -> bool:
        """Add a call to the queue of `key`. Return True if it is the first."""
        with self._mutex:
            queue = self.queues.setdefault(key, deque())
            queue.append(signal)
            return queue[0] is signal

    def first(self, key: bytes) -> Signal | None:
        with self._mutex:
            queue = self.queues.get(key)
            return queue[0] if queue else None

    def leave(self, key: bytes, signal: Signal) -> None:
        with self._mutex:
            queue = self.queues.get(key)
            if queue is None or signal not in queue:  # an interrupt has come before `join`
                return
            was_first = queue[0] is signal
            queue.remove(signal)
            if not queue:
                self.queues.pop(key, None)
            elif was_first:
                queue[0].set()
