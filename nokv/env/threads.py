"""A thread that the main thread can start without risk from Ctrl-C."""

from __future__ import annotations

import _thread
import contextvars
import threading
from functools import partial

__all__ = ["ShieldedThread"]


class ShieldedThread(threading.Thread):
    """A thread whose `start` never runs on the main thread, where signal handlers run.

    An interrupt inside `threading.Thread.start` can leave the lock of Python's registry of threads held. Every thread
    of the process then hangs when it begins or ends. So the main thread leaves the start to a short-lived low-level
    thread, which needs no such lock, and waits for it.

    An interrupt ends only that wait. The caller must expect that the thread may still begin."""

    def start(self) -> None:
        if threading.get_ident() != threading.main_thread().ident:
            super().start()
            return
        errors: list[BaseException] = []
        _thread.start_joinable_thread(partial(contextvars.copy_context().run, self._start_here, errors)).join()
        if errors:
            raise errors.pop()
        if self.ident is None:  # the low-level thread had no memory to begin with
            raise RuntimeError("can't start new thread")

    def _start_here(self, errors: list[BaseException]) -> None:
        try:
            super().start()
        except BaseException as error:  # `start` raises it
            errors.append(error)
