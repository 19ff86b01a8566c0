"""Shields short operations on the main thread from exceptions that signal handlers raise.

Python runs signal handlers on the main thread between any two bytecodes, and Ctrl-C raises there. A long operation
belongs on another thread (`nokv.env.executor.Undisturbed`), but for a short one that would cost more than the work.
"""

import threading
from collections import deque
from collections.abc import Callable
from itertools import compress, starmap
from types import FrameType

from nokv._ext.threads.process import signal_module, swap_handler

_Handler = Callable[[int, FrameType | None], object]
_SIGNALS = tuple(signal_module.valid_signals())


def finish_first(step: Callable[[], None]) -> None:
    """Run `step`. Signal handlers run as usual, but their exceptions are raised only after `step` has ended."""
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
        # Most signals have no Python handler. They are skipped in C, because this loop runs in every open.
        for number in compress(_SIGNALS, map(callable, map(signal_module.getsignal, _SIGNALS))):
            handler = signal_module.getsignal(number)
            if callable(handler):
                ours = around(handler)
                replaced.append((number, handler, ours))  # first, so that an interrupt here still restores it
                swap_handler(number, ours)
        step()
    finally:
        while replaced:
            try:  # a restored handler may raise; then repeat for the remaining ones
                back = [(n, handler) for n, handler, ours in replaced if signal_module.getsignal(n) is ours]
                deque(starmap(swap_handler, back), maxlen=0)  # with no bytecode between them
                replaced = []
            except BaseException as error:
                raised.append(error)
        if raised:
            raise raised.pop(0)
