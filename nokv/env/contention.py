"""Queues for the keys on which the calls of `run` conflict, in a client or in a directory for asyncio.

Of the transactions that have read one key and write it, only one can commit. If all of them tried again after a random
pause, most attempts would be wasted, and an unlucky caller would lose many times. A call that has lost therefore queues
for the key, and only the first in the queue makes an attempt. The queues affect speed only. Any thread may use them.

`run(function)` is the method of a database or a client that repeats a transaction until it commits.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections import deque
from typing import Protocol

from nokv.env.locks import interrupt_safe

__all__ = ["STALL_S", "KeyQueues", "Signal", "Turn"]

STALL_S = 0.25
"""A call leaves a queue that has not moved for this long, because the first call may be waiting for it."""


class Signal(Protocol):
    """An event of asyncio or of threading. It is set when its call has become the first in the queue."""

    def set(self) -> None: ...


class KeyQueues:
    """The queues of one handle's tasks, or of its threads."""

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
        """Return the signal of the first call in the queue of `key`, or None if no call waits for it."""
        with self._mutex:
            queue = self.queues.get(key)
            return queue[0] if queue else None

    def leave(self, key: bytes, signal: Signal) -> None:
        """Remove a call from the queue of `key`. If it was the first, wake the next one."""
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


class Turn:
    """The place of one call of `run` in the queues. The call must `leave` when it ends."""

    _place: tuple[bytes, Signal] | None = None  # the key for which the call queues, and its signal
    _stalled = False  # True once the call has left a stalled queue; it then joins no other

    def __init__(self, queues: KeyQueues) -> None:
        self._queues = queues

    @property
    def may_queue(self) -> bool:
        """True if the call is in no queue, and would join one after a conflict."""
        return self._place is None and not self._stalled

    def wait(self, key: bytes | None) -> bool:
        """Wait for the calls that have lost on `key` earlier. Return False if there are none."""
        signal = threading.Event()
        if not self._queue(key, signal):
            return False
        earlier_first = self._first()
        while not signal.wait(STALL_S) and (first := self._first()) is not earlier_first:  # the queue has moved
            earlier_first = first
        self._end_wait(signal)
        return True

    async def wait_async(self, key: bytes | None) -> bool:
        """Like `wait`, for a task."""
        signal = asyncio.Event()
        if not self._queue(key, signal):
            return False
        earlier_first = None
        while not signal.is_set() and (first := self._first()) is not earlier_first:
            earlier_first = first
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(STALL_S):
                    await signal.wait()
        self._end_wait(signal)
        return True

    def leave(self) -> None:
        """Leave the queue, if the call is in one."""
        place, self._place = self._place, None
        if place is not None:
            self._queues.leave(*place)

    def _queue(self, key: bytes | None, signal: Signal) -> bool:
        """Join the queue of `key`, unless the call is in it already. Return True if other calls come first."""
        if self._place is not None:
            queued_key, _ = self._place
            if queued_key == key:
                return False
            self.leave()
        if key is None or self._stalled:
            return False
        self._place = (key, signal)
        return not self._queues.join(key, signal)

    def _first(self) -> Signal | None:
        assert self._place is not None
        key, _ = self._place
        return self._queues.first(key)

    def _end_wait(self, signal: Signal) -> None:
        """Give up queueing if the wait has ended before this call became the first."""
        if self._first() is not signal:
            self._stalled = True
            self.leave()
