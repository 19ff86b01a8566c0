"""Two ways for one thread to wait for others, which a failed allocation or an interrupt cannot deadlock."""

import threading


class Wakeup:
    """A wake-up call that stays pending until the waiter takes it. Several calls before that count as one.

    This is a lock that is free while a call is pending."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()

    def is_pending(self) -> bool:
        return not self._lock.locked()

    def send(self) -> None:
        if self._lock.locked():
            try:
                self._lock.release()
            except RuntimeError:  # another thread has just sent one
                return

    def take(self, timeout_s: float | None = 0) -> bool:
        """Wait for a call and take it. Return False if none has come in time. With None, there is no time limit."""
        return self._lock.acquire(timeout=-1 if timeout_s is None else timeout_s)


class Signal:
    """Like threading.Event, for one waiter at a time.

    An Event takes its lock in Python code. If memory runs out before it releases the lock, the next `set` waits
    forever. The only lock here is that of a Wakeup, whose operations are atomic C calls."""

    def __init__(self) -> None:
        self._set = False
        self._wakes = Wakeup()

    def is_set(self) -> bool:
        return self._set

    def set(self) -> None:
        self._set = True
        self._wakes.send()

    def clear(self) -> None:
        self._set = False
        self._wakes.take()

    def wait(self, timeout_s: float) -> None:
        """Wait until the flag is set, for at most `timeout_s` seconds. A `set` that is followed by a `clear` may be
        missed."""
        if not self._set:
            self._wakes.take(timeout_s)
