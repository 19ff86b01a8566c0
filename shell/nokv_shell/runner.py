"""Ctrl-C ends any command at once, whatever it waits for.

Each command runs on a thread of its own while the main thread waits: only the main thread gets the interrupt, and a
call into a library may not look for it. A command that was left alone gets KeyboardInterrupt at its next step.
"""

from __future__ import annotations

import ctypes
import threading
from collections.abc import Callable
from typing import TypeVar

__all__ = ["run_interruptibly"]

POLL_S = 0.05
_T = TypeVar("_T")


def run_interruptibly(command: Callable[[], _T]) -> _T:
    """What `command` returns or raises. KeyboardInterrupt, within an instant, if the user wants no more of it."""
    answers: list[_T] = []
    errors: list[BaseException] = []
    ended, wanted = threading.Event(), True

    def work() -> None:
        try:
            if wanted:
                answers.append(command())
        except BaseException as error:  # handed to the thread that waits
            errors.append(error)
        finally:
            ended.set()

    thread = threading.Thread(target=work, name="command", daemon=True)
    try:
        thread.start()
        while not ended.wait(POLL_S):  # a signal may have reached another thread: this one has to wake up for it
            pass
    except KeyboardInterrupt:
        wanted = False
        if thread.ident is not None:  # else it has not begun, and will see that nobody waits
            ctypes.pythonapi.PyThreadState_SetAsyncExc(
                ctypes.c_ulong(thread.ident), ctypes.py_object(KeyboardInterrupt)
            )
        raise
    if errors:
        raise errors[0]
    return answers[0]
