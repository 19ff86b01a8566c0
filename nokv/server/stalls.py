"""Notices that a server's event loop stands still, and finds out whether its disk is the cause.

The event loop syncs the Raft log itself, so a server whose disk hangs cannot answer any call. A thread therefore checks
once a second that the loop has made progress. If it has not, a second thread tries a small synced write in the server's
directory. Nothing is written while the loop runs.
"""

from __future__ import annotations

import logging
import os
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from typing import Self

__all__ = ["StallWatch"]

logger = logging.getLogger("nokv.server")

CHECK_S = 1.0
_DISK_MODULES = ("nokv.engine.wal.", "nokv.env.files")


class StallWatch:
    """Watches the thread that creates it, inside a `with` block.

    `progress()` returns a number that changes every `tick_s` seconds, or None while the server starts or stops.
    `report(text)` is called at each check during a stall. Both are called on the watching thread.
    """

    def __init__(
        self, directory: str, progress: Callable[[], int | None], tick_s: float, report: Callable[[str], None]
    ) -> None:
        self._directory = directory
        self._progress = progress
        self._report = report
        self._check_s = max(CHECK_S, 2 * tick_s)
        self._watched = threading.get_ident()
        self._ended = threading.Event()
        self._probe: threading.Thread | None = None

    def __enter__(self) -> Self:
        _start(self._run)
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()

    def _run(self) -> None:
        """Count checks instead of seconds, so that a pause of the whole process is not taken for a stall."""
        last: int | None = None
        failed_checks = 0
        since_s = 0.0
        while not self._ended.wait(self._check_s):
            progress = self._progress()
            if progress is None or progress != last:
                last = progress
                failed_checks = 0
                since_s = time.monotonic()
                continue
            failed_checks += 1
            probe_hangs = self._probe is not None and self._probe.is_alive()
            if not probe_hangs:
                self._probe = _start(self._write_to_disk)
            if failed_checks == 1:
                continue
            text = self._describe(time.monotonic() - since_s, probe_hangs=probe_hangs)
            if failed_checks == 2:
                _start(logger.warning, "this server stands still: %s", text)  # The log may be on the same disk.
            self._report(text)

    def _describe(self, seconds: float, *, probe_hangs: bool) -> str:
        frame = sys._current_frames().get(self._watched)
        place = "an unknown place" if frame is None else f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}"
        if probe_hangs or place.startswith(_DISK_MODULES):
            return f"its disk hangs, and a write to {self._directory} has been waiting for {seconds:.0f} s"
        return f"its event loop has been blocked for {seconds:.0f} s, in {place}"

    def _write_to_disk(self) -> None:
        try:
            with tempfile.TemporaryFile(dir=self._directory, buffering=0) as file:
                file.write(b"\0")
                os.fsync(file.fileno())
        except OSError as error:
            logger.warning("a test write to %s has failed: %s", self._directory, error)


def _start(work: Callable[..., object], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=work, args=arguments, name="nokv-stalls", daemon=True)
    thread.start()
    return thread
