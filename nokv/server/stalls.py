"""Notices that a server's event loop stands still, and finds out whether its disk is the cause.

The event loop waits for a sync of the Raft log that hangs, so the server cannot answer any call. A thread therefore
checks once a second that the loop has made progress. If it has not, a second thread tries a small synced write in the
server's directory. Nothing is written while the loop runs.

A frozen file system blocks the loop in a write to the mapped log instead, where it holds the GIL, so neither thread can
run. A compiled watchdog then starts a process, which tries the same write (`report_while_disk_hangs`).
"""

import logging
import os
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from typing import Self

from nokv._ext.threads.watchdog import Watchdog
from nokv.env.threads import ShieldedThread

logger = logging.getLogger("nokv.server")

CHECK_S = 1.0
_DISK_MODULES = ("nokv.engine.wal.", "nokv.env.files")


class StallWatch:
    """Watches the thread that creates it, inside a `with` block.

    `progress()` returns a number that changes every `tick_s` seconds, or None while the server starts or stops.
    `report(text)` is called at each check during a stall. Both are called on the watching thread. `command` is the
    program that is run if that thread stands still too.
    """

    def __init__(
        self,
        directory: str,
        progress: Callable[[], int | None],
        tick_s: float,
        report: Callable[[str], None],
        command: Sequence[str],
    ) -> None:
        self._directory = directory
        self._progress = progress
        self._report = report
        self._command = tuple(map(os.fsencode, command))
        self._watchdog = Watchdog()
        self._check_s = max(CHECK_S, 2 * tick_s)
        self._watched = threading.get_ident()
        self._ended = threading.Event()
        self._probe: threading.Thread | None = None

    def __enter__(self) -> Self:
        _start(self._run)
        _start(self._watchdog.run, self._command, round(self._check_s * 1000))
        return self

    def __exit__(self, *_: object) -> None:
        self._watchdog.end()
        self._ended.set()

    def _run(self) -> None:
        """Count checks instead of seconds, so that a pause of the whole process is not taken for a stall."""
        last: int | None = None
        failed_checks = 0
        since_s = 0.0
        while not self._ended.wait(self._check_s):
            self._watchdog.feed()
            progress = self._progress()
            if progress is None or progress != last:
                last = progress
                failed_checks = 0
                since_s = time.monotonic()
                continue
            failed_checks += 1
            probe_hangs = self._probe is not None and self._probe.is_alive()
            if not probe_hangs:
                self._probe = _start(_write_to_disk, self._directory)
            if failed_checks == 1:
                continue  # The test write gets one interval before it counts as hanging.
            text = self._describe(time.monotonic() - since_s, probe_hangs=probe_hangs)
            if failed_checks == 2:
                _start(logger.warning, "this server stands still: %s", text)  # The log may be on the same disk.
            self._report(text)

    def _describe(self, seconds: float, *, probe_hangs: bool) -> str:
        frame = sys._current_frames().get(self._watched)
        place = "an unknown place" if frame is None else f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}"
        if probe_hangs or place.startswith(_DISK_MODULES):
            return _disk_hangs(self._directory, seconds)
        return f"its event loop has been blocked for {seconds:.0f} s, in {place}"


def report_while_disk_hangs(directory: str, report: Callable[[str], None]) -> None:
    """Write to `directory`, and call `report(text)` once a second until that returns or the parent process ends."""
    parent = os.getppid()
    since_s = time.monotonic()
    probe = _start(_write_to_disk, directory)
    probe.join(CHECK_S)
    while probe.is_alive() and os.getppid() == parent:
        report(_disk_hangs(directory, time.monotonic() - since_s))
        probe.join(CHECK_S)


def _disk_hangs(directory: str, seconds: float) -> str:
    return f"its disk hangs, and a write to {directory} has been waiting for {seconds:.0f} s"


def _write_to_disk(directory: str) -> None:
    try:
        with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
            file.write(b"\0")
            os.fsync(file.fileno())
    except OSError as error:
        logger.warning("a test write to %s has failed: %s", directory, error)


def _start(work: Callable[..., object], *arguments: object) -> threading.Thread:
    thread = ShieldedThread(target=work, args=arguments, name="nokv-stalls", daemon=True)
    thread.start()
    return thread
