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

    An interrupt ends only that wait. The caller must expect that the thread may still begin."""

    def start(self) -> None:
        if threading.get_ident() != threading.main_thread().ident or _holds_registry():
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


def _holds_registry() -> bool:
    """Return True if this thread holds the lock of the registry, so that no other thread could make a start.

    The caller is then a finalizer or a signal handler that has interrupted a function such as `threading.enumerate`."""
    lock = threading._active_limbo_lock  # type: ignore[attr-defined]  # `threading` has no public way to ask this
    return hasattr(lock, "_is_owned") and lock._is_owned()  # gevent puts a plain lock there
