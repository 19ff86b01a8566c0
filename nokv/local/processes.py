"""Identifies a process by pid and start time, so that a signal never reaches another process with a reused pid.

On Linux the identity is the boot id and the kernel's start tick from /proc, and signals go through a pidfd, so the
process cannot change between the check and the signal. Elsewhere it is `ps -o lstart`, checked just before the signal.
"""

import contextlib
import errno
import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterator

from nokv.env.platform import LINUX

POLL_S = 0.02
# Indexes into the result of `_stat_fields`. They are the numbers in proc_pid_stat(5) minus 3.
_STATE, _MINOR_FAULTS, _MAJOR_FAULTS, _THREADS, _START_TIME = 0, 7, 9, 17, 19


def identify(pid: int) -> str:
    """Return a string that identifies the process uniquely together with `pid`, or "" if it is gone or a zombie."""
    if pid <= 0:
        return ""
    if LINUX:
        try:
            fields = _stat_fields(pid)
            with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
                boot = file.read().strip()
        except FileNotFoundError, ProcessLookupError:
            return ""
        # The main thread of a killed process becomes a zombie while its other threads still hold its files.
        ended = fields[_STATE] in (b"Z", b"X") and int(fields[_THREADS]) <= 1
        return "" if ended else f"{boot}:{int(fields[_START_TIME])}"
    return _start_time(pid)


def page_faults(pid: int) -> int:
    """Return a number that rises while the process reads mapped files or fills its memory, or 0 if it is unknown."""
    if not LINUX:
        return 0
    try:
        fields = _stat_fields(pid)
    except FileNotFoundError, ProcessLookupError:
        return 0
    return int(fields[_MINOR_FAULTS]) + int(fields[_MAJOR_FAULTS])


def _stat_fields(pid: int) -> list[bytes]:
    """Return the fields of /proc/PID/stat after the program's name, which may contain spaces and parentheses."""
    with open(f"/proc/{pid}/stat", "rb") as file:
        _, _, after_name = file.read().rpartition(b")")
        return after_name.split()


def _start_time(pid: int) -> str:
    """Return the start time as `ps` prints it in UTC and in English, or "" if it has ended."""
    command = ["ps", "-o", "stat=", "-o", "lstart=", "-p", str(pid)]
    environment = os.environ | {"TZ": "UTC0", "LC_ALL": "C"}
    answer = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    state, _, started = answer.stdout.strip().partition(" ")
    # "Zl" is a process whose main thread has ended, while its other threads still hold its files.
    ended = state.startswith("Z") and "l" not in state
    return "" if answer.returncode or ended else " ".join(started.split())


def is_alive(pid: int, identity: str) -> bool:
    """Return True if `pid` still belongs to the process for which `identify` has returned `identity`."""
    return bool(identity) and identify(pid) == identity


def send_signal(pid: int, identity: str, number: int) -> bool:
    """Send signal `number` to exactly this process. Return False if it is gone, even if its pid was reused."""
    if pid <= 0 or not identity:
        return False
    pidfd = None  # It is opened before the identity is checked, so that both refer to the same process.
    if LINUX and hasattr(os, "pidfd_open"):
        try:
            pidfd = os.pidfd_open(pid)
        except ProcessLookupError:
            return False
        except OSError as error:
            if error.errno not in (errno.ENOSYS, errno.EPERM):  # an old kernel, or a container that forbids it
                raise

    try:
        if not is_alive(pid, identity):
            return False
        if pidfd is None:
            os.kill(pid, number)
        else:
            signal.pidfd_send_signal(pidfd, number)
    except ProcessLookupError:
        return False
    finally:
        if pidfd is not None:
            os.close(pidfd)
    return True


def wait_gone(pid: int, identity: str, timeout_s: float) -> bool:
    """Wait for the process to end, and reap it if it is our child. Return False if it still runs after `timeout_s`."""
    deadline = time.monotonic() + timeout_s
    while True:
        if pid > 0:
            with contextlib.suppress(ChildProcessError):  # not ours to reap
                os.waitpid(pid, os.WNOHANG)
        if not is_alive(pid, identity):
            return True
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_S)


def sigterm_is_interrupt() -> None:
    """Make SIGTERM raise KeyboardInterrupt, so that the same cleanup runs as after Ctrl-C."""

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    if threading.current_thread() is threading.main_thread():  # only the main thread can set handlers
        signal.signal(signal.SIGTERM, interrupt)


@contextlib.contextmanager
def hangup_blocked() -> Iterator[None]:
    """Block SIGHUP in this thread. A server that is started meanwhile inherits that, until it handles the signal."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


@contextlib.contextmanager
def uninterrupted() -> Iterator[None]:
    """Defer SIGINT and SIGTERM until the block has ended, so that starting or stopping is never left half done.

    This has no effect outside the main thread, because other threads are never interrupted.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    received: list[int] = []
    numbers = (signal.SIGINT, signal.SIGTERM)
    before = {number: signal.signal(number, lambda which, _frame: received.append(which)) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
        for which in dict.fromkeys(received):
            signal.raise_signal(which)
