"""Collects helpers that have ended. A helper is an orphan, so process 1 of a container becomes its parent. If that is
an ordinary program, it does not expect such children, and each of them would stay as a zombie."""

import contextlib
import os
import time

from nokv.env.platform import LINUX

NAME = b"nokv-helper"
ENDING_S = 1.0  # how long to wait for a helper that is about to end
PAUSE_S = 0.001


def name_helper() -> None:
    """Give this process the name by which its parent tells it from the program's own children."""
    with contextlib.suppress(OSError), open("/proc/self/comm", "wb", buffering=0) as file:
        file.write(NAME)


def reap_helpers(ending: int = 0) -> None:
    """Collect the helpers among this process's children that have ended.

    `ending` is the id of a helper that is about to end and is waited for, or 0."""
    with contextlib.suppress(OSError):  # it is gone, or another process is its parent
        for _ in range(int(ENDING_S / PAUSE_S) if ending else 0):
            if not _is_helper(ending) or os.waitpid(ending, os.WNOHANG)[0]:
                break
            time.sleep(PAUSE_S)

    # WNOWAIT only looks at an ended child, so the program can still collect its own children. The search ends at
    # the first of those, because the kernel would report it again.
    with contextlib.suppress(OSError):  # there are no children
        while LINUX and (ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)):
            if not _is_helper(ended.si_pid):
                break
            os.waitpid(ended.si_pid, os.WNOHANG)


def _is_helper(pid: int) -> bool:
    with open(f"/proc/{pid}/comm", "rb") as file:
        return file.read().rstrip() == NAME
