"""Processor time of other processes, thread by thread, and counters of this one, from Linux's /proc."""

import contextlib
import time
from collections import Counter
from collections.abc import Iterable
from pathlib import Path


def processor_ns(pid: int) -> Counter[str]:
    """Return the processor time of the process's threads in nanoseconds, summed by thread name."""
    spent: Counter[str] = Counter()
    for task in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended meanwhile
            spent[(task / "comm").read_text().strip()] += int((task / "schedstat").read_text().split()[0])
    return spent


def total_ns(pid: int) -> int:
    return processor_ns(pid).total()


def process_seconds(pids: Iterable[int]) -> float:
    """Return the processor time of these processes together, including their threads that have ended."""
    return sum(time.clock_gettime((~pid << 3) | 2) for pid in pids)  # Linux's id of a process's CPU clock


def process_counter(file: str, name: str) -> int:
    """Return a counter from /proc/self, or 0 on a system that has none."""
    path = Path("/proc/self", file)
    lines = path.read_text().splitlines() if path.exists() else []
    return next((int(line.split()[1]) for line in lines if line.startswith(f"{name}:")), 0)
