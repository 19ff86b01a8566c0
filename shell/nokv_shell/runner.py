"""Runs a command inside the shell's process, so that Ctrl-C ends it immediately, whatever it is blocked on.

Each command runs on its own thread while the main thread waits, because only the main thread receives the interrupt and
a library call may not check for it. An abandoned command gets KeyboardInterrupt when it next runs Python code.

Until then it may keep running on its thread. Its output must not appear in that of the next command, so standard output
is redirected per thread.
"""

import ctypes
import io
import sys
import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from nokv.env.threads import ShieldedThread
from nokv_shell.sinks import Sink

POLL_S = 0.05


def run_interruptibly[T](command: Callable[[], T]) -> T:
    """Call `command` and return its result. On Ctrl-C, abandon it and raise KeyboardInterrupt without delay."""
    answers: list[T] = []
    errors: list[BaseException] = []
    wanted = True  # False after Ctrl-C, so that a thread that starts late does nothing
    working = False  # True between the thread's start-up and its exit

    def work() -> None:
        nonlocal working
        try:
            working = True
            if wanted:
                answers.append(command())
        except BaseException as error:  # re-raised by the waiting thread
            errors.append(error)
        finally:
            working = False

    thread = ShieldedThread(target=work, name="command", daemon=True)
    try:
        thread.start()
        while thread.is_alive():
            thread.join(POLL_S)  # poll, because a signal delivered to another thread does not wake this one
    except KeyboardInterrupt:
        wanted = False
        # A thread that has not begun will see `wanted`. An exception in its start-up or its exit could leave Python's
        # registry of threads locked.
        if working:
            assert thread.ident is not None
            # Have the thread raise KeyboardInterrupt when it next runs Python code.
            ctypes.pythonapi.PyThreadState_SetAsyncExc(
                ctypes.c_ulong(thread.ident), ctypes.py_object(KeyboardInterrupt)
            )
        raise

    if errors:
        raise errors[0]
    return answers[0]


class _Route(threading.local):
    """The sink, which receives the output of a command, of the current thread."""

    sink: Sink | None = None


_route = _Route()


class _Router(io.TextIOBase):
    """A replacement for `sys.stdout` that writes to the current thread's sink if it has one."""

    errors = "backslashreplace"

    def __init__(self, plain: Any) -> None:
        self.plain = plain

    @property
    def encoding(self) -> str:  # type: ignore[override]
        return str(self.plain.encoding)

    @property
    def buffer(self) -> Any:
        if _route.sink is None:
            return self.plain.buffer
        return SimpleNamespace(write=lambda data: self.write(data.decode("utf-8", "surrogateescape")), flush=self.flush)

    def writable(self) -> bool:
        return True

    def isatty(self) -> bool:
        return bool(self.plain.isatty() if _route.sink is None else _route.sink.terminal)

    def fileno(self) -> int:
        return int(self.plain.fileno())

    def write(self, text: str) -> int:
        if not isinstance(text, str):
            raise TypeError("text only")
        (_route.sink or self.plain).write(text)
        return len(text)

    def flush(self) -> None:
        if _route.sink is None and not self.plain.closed:
            self.plain.flush()


def routed[T](sink: Sink, command: Callable[[], T]) -> T:
    """Call `command`, and send what it prints on this thread to `sink`."""
    if not isinstance(sys.stdout, _Router):
        sys.stdout = _Router(sys.stdout)
    _route.sink = sink
    try:
        return command()
    finally:
        _route.sink = None
