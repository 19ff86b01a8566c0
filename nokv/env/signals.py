"""Steps of the main thread that no signal handler cuts in half.

Python runs signal handlers on the main thread, between any two of its bytecodes, and Ctrl-C raises there. A step that
takes long belongs on another thread (`nokv.env.executor.Undisturbed`), which costs more than a short one itself."""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal` without its conversions to enums, which take long
import signal
import threading
from collections import deque
from collections.abc import Callable
from itertools import compress, starmap
from types import FrameType

from nokv._ext.threads.process import swap_handler

__all__ = ["finish_first"]

_Handler = Callable[[int, FrameType | None], object]
_SIGNALS = tuple(map(int, signal.valid_signals()))


def finish_first(step: Callable[[], None]) -> None:
    """Run `step`. Handlers run when their signals come, but what they raise is raised when the step has ended."""
    if threading.get_ident() != threading.main_thread().ident:
        step()
        return
    raised: list[BaseException] = []

    def around(handler: _Handler) -> _Handler:
        def run(number: int, frame: FrameType | None) -> object:
            try:
                return handler(number, frame)
            except BaseException as error:
                raised.append(error)
                return None

        return run

    replaced: list[tuple[int, _Handler, _Handler]] = []
    try:
        # Most signals have no handler in Python. They are passed over in C, because this loop is a part of every open.
        for number in compress(_SIGNALS, map(callable, map(_signal.getsignal, _SIGNALS))):
            handler = _signal.getsignal(number)
            if callable(handler):
                replaced.append((number, handler, around(handler)))
                swap_handler(number, replaced[-1][2])
        step()
    finally:
        while replaced:
            try:  # a handler that is back already may raise: then once more, for those that are not
                back = [(n, handler) for n, handler, ours in replaced if _signal.getsignal(n) is ours]
                deque(starmap(swap_handler, back), maxlen=0)  # with no bytecode between them
                replaced = []
            except BaseException as error:
                raised.append(error)
        if raised:
            raise raised.pop(0)
