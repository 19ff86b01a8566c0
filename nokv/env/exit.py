"""Calls at the end of the interpreter that must come after all `atexit` functions of the program.

`atexit` calls its functions in reverse order of registration, so a library that is imported late runs early. But it
releases its arguments only when all functions have returned, and before any module is torn down. An argument's
finalizer is therefore the last thing to run while the interpreter is whole.
"""

import atexit
import threading
from collections.abc import Callable


class _Last:
    """Calls a function when it is released, if that happens at the exit. `atexit` calls `arm` first."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function
        self._due = False

    def arm(self) -> None:
        self._due = True

    def __del__(self) -> None:
        # `multiprocessing` clears the list in its children, which is not an exit. And a function that is registered
        # during the exit is released without having been called.
        if self._due or not threading.main_thread().is_alive():
            self._function()


def after_atexit(function: Callable[[], None]) -> None:
    """Call `function` when the interpreter exits, after all `atexit` functions, whenever those were registered."""
    atexit.register(_Last(function).arm)
