"""Finds out how many processors a process may use, and how close a thread is to the time that it can get."""

import math
import os
import time
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

from nokv.env.platform import LINUX

QUOTA_READINGS = 10
"""The quota of a running process can change, so it is looked up again after this many readings of the clock."""


class BusyClock:
    """A clock in nanoseconds that runs as fast as real time while the calling thread can do no more work.

    It counts the time in which the thread runs or waits for a processor. Under a container's quota, the waiting only
    begins when the quota is nearly used up, and tells nothing about the room that is left before. The clock therefore
    runs at least as fast as the process uses its quota. The kernel keeps these counts, so only a reading costs time.

    `shares_cores` says that every process that could take over the work runs on the same cores, and would wait just as
    long. Waiting then counts only under a quota of less than a core. Always call the clock from the same thread.
    """

    def __init__(self, *, shares_cores: bool = False, root: Path = Path("/")) -> None:
        self._shares_cores = shares_cores
        self._root = root
        self._cores = math.inf
        self._readings = 0
        # The clock's value, and the kernel's counts at the last reading: the time that the thread has run, the time
        # that it has waited for a processor, and the time that the whole process has run.
        self._busy_ns = self._ran_ns = self._waited_ns = self._process_ns = 0

    def __call__(self) -> int:
        if self._readings % QUOTA_READINGS == 0:
            self._cores = _cores(self._root)
        self._readings += 1
        ran_ns, process_ns = time.thread_time_ns(), time.process_time_ns()
        fields = _read(self._root / "proc/thread-self/schedstat").split()  # the times of running and of waiting
        waited_ns = int(fields[1]) if len(fields) > 1 else self._waited_ns

        busy_ns = ran_ns - self._ran_ns
        if self._cores < 1 or not self._shares_cores:
            busy_ns += waited_ns - self._waited_ns
        # Advance by the thread's busy time, or by the process's time divided by its quota of cores if that is more.
        self._busy_ns += max(busy_ns, int((process_ns - self._process_ns) / self._cores))
        self._ran_ns, self._waited_ns, self._process_ns = ran_ns, waited_ns, process_ns
        return self._busy_ns


def usable_processors(root: Path = Path("/")) -> int:
    """Return the number of processors that this process may use, by its affinity and its control groups' quotas."""
    allowed = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return math.ceil(min(allowed, _cores(root)))


def _cores(root: Path) -> float:
    """Return the smallest quota that applies to this process, in cores. It is infinite if there is none."""
    return min(map(_quota, _control_groups(root)), default=math.inf)


def _control_groups(root: Path) -> Iterator[Path]:
    """Yield the folders of the process's control group and of its ancestors, whose quotas all apply."""
    for line in _read(root / "proc/self/cgroup").splitlines():
        # A line is ID:CONTROLLERS:PATH. Version 2 of control groups lists no controllers.
        _id, _, rest = line.partition(":")
        controllers, _, name = rest.partition(":")
        if not controllers or "cpu" in controllers.split(","):
            group = PurePosixPath(name.lstrip("/"))
            for folder in (group, *group.parents):
                yield root / "sys/fs/cgroup" / controllers / folder


def _quota(group: Path) -> float:
    """Return the number of cores that a control group of version 2 or 1 may use, which may be infinite."""
    # Both versions give a quota and its period in microseconds. "max" or "-1" in place of the quota means no limit.
    text = _read(group / "cpu.max") or f"{_read(group / 'cpu.cfs_quota_us')} {_read(group / 'cpu.cfs_period_us')}"
    numbers = [int(word) for word in text.split() if word.isdigit()]
    return numbers[0] / numbers[1] if len(numbers) == 2 and all(numbers) else math.inf


def _read(path: Path) -> str:
    """Return the text of one of the kernel's files, or "" if this system or sandbox does not offer it."""
    try:
        return path.read_text("utf-8", "surrogateescape") if LINUX else ""
    except OSError:
        return ""
