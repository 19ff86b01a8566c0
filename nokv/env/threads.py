"""A thread that the main thread can start without risk from Ctrl-C."""

import _thread
import contextvars
import threading
from functools import partial

from nokv.env.locks import collector_paused


class ShieldedThread(threading.Thread):
    """A thread whose `start` is moved off the main thread, where signal handlers run.

    An interrupt inside `threading.Thread.start` can leave the lock of Python's registry of threads held. Every thread
    of the process then hangs when it begins or ends. So the main thread leaves the start to a short-lived *starter*,
    and waits for it. The starter is made with `_thread`, which does not use the registry. A start therefore needs room
    for two threads.

    An interrupt ends only that wait. The caller must expect that the thread may still begin.

    This relies on private names of CPython. If one is missing, the thread starts in the ordinary way."""

    def start(self) -> None:
        if threading.get_ident() != threading.main_thread().ident or not _can_use_starter():
            super().start()
            return
        errors: list[BaseException] = []
        context = contextvars.copy_context()  # the new thread may inherit the context in which it is started
        with collector_paused:  # a finalizer on the starter could wait for a lock of the caller
            starter = _thread.start_joinable_thread(partial(context.run, self._start_here, errors))
            starter.join()
        if errors:
            raise errors.pop()
        if self.ident is None:  # the starter ran out of memory before it could record an error
            raise RuntimeError("can't start new thread")

    def _start_here(self, errors: list[BaseException]) -> None:
        try:
            super().start()
        except BaseException as error:  # `start` raises it
            errors.append(error)


def _can_use_starter() -> bool:
    """Return False if CPython lacks a name that a starter needs, or if this thread holds the lock of the registry.

    In the latter case no other thread could make a start. The caller is then a finalizer or a signal handler that has
    interrupted a function such as `threading.enumerate`."""
    lock = getattr(threading, "_active_limbo_lock", None)  # `threading` has no public way to ask this
    if lock is None or not hasattr(_thread, "start_joinable_thread"):
        return False
    return not (hasattr(lock, "_is_owned") and lock._is_owned())  # gevent puts a plain lock there
