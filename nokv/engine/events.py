"""Reports background errors, write stalls and recovery to the logger "nokv.engine".

A program that has configured no handler gets no output, and does not pay for importing `logging`.
"""

import _thread
import contextlib
import sys
import time

LOGGER = "nokv.engine"
INFO, WARNING, ERROR = 20, 30, 40  # the levels of `logging`
HANDLER_WAIT_S = 1.0  # the longest time that `report` waits for the handlers
REPEAT_S = 60.0  # the minimum time between two warnings of one kind


def report(level: int, path: str, text: str) -> None:
    """Log `text` about the directory `path`. The caller may hold any lock of the engine.

    A handler may write to this very database, or wait for a thread that does. It therefore runs on a thread of its own,
    for which the caller waits only briefly."""
    logging = sys.modules.get("logging")
    if not hasattr(logging, "getLogger"):  # not imported, or not yet to its end
        return
    assert logging is not None
    with contextlib.suppress(MemoryError):  # the caller may be handling that very error
        logger = logging.getLogger(LOGGER)
        if not logger.isEnabledFor(level) or not logger.hasHandlers():
            return
        # The record has the line number 0 and no exception.
        record = logger.makeRecord(LOGGER, level, __file__, 0, "%s: %s", (path, text), None)

        # The lock serves as an event: it is held until the handlers have run.
        handled = _thread.allocate_lock()
        handled.acquire()

        def handle() -> None:
            try:
                logger.handle(record)
            finally:
                handled.release()

        try:
            _thread.start_new_thread(handle, ())
        except RuntimeError:  # the interpreter is exiting, or the process may start no more threads
            handle()
        handled.acquire(timeout=HANDLER_WAIT_S)


class Repeated:
    """Reports warnings that can come many times a second, each kind at most once a minute."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._kinds: dict[str, tuple[float, int]] = {}  # when each was reported, and how often it has come since

    def warn(self, kind: str, detail: object) -> None:
        """Report a warning, or only count it if one of this kind was reported recently."""
        now = time.monotonic()
        # A new kind counts as reported long ago.
        reported, missed = self._kinds.get(kind, (now - 2 * REPEAT_S, 0))
        if now - reported < REPEAT_S:
            self._kinds[kind] = reported, missed + 1
            return
        self._kinds[kind] = now, 0
        report(WARNING, self._path, f"{kind}: {detail}" + (f" ({missed} more since the last report)" if missed else ""))
