"""Lets a Python process that runs under valgrind's callgrind count its own instructions, in all its threads.

Callgrind writes the count since its last report into a numbered file whenever the process calls `getloadavg`, which
NoKV never does. Outside of `counting`, it does not count, and the process runs several times as fast.
"""

import contextlib
import os
import re
import subprocess
from collections.abc import Iterator

REPORT = "instructions"
HEADER_BYTES_MAX = 4096
VALGRIND = [
    "valgrind",
    "--quiet",
    "--tool=callgrind",
    "--fair-sched=yes",
    "--instr-atstart=no",
    "--dump-before=getloadavg",
    f"--callgrind-out-file={REPORT}",
]
"""The start of the command line. The reports go into the current directory, which the process must not change."""


class InstructionClock:
    """A replacement for a clock such as `time.process_time`, whose unit is one instruction. A process may have one."""

    def __init__(self) -> None:
        self._reports = 0
        self._total = 0

    def __call__(self) -> float:
        os.getloadavg()
        self._reports += 1
        with open(f"{REPORT}.{self._reports}", "rb") as report:
            summary = re.search(rb"\nsummary: (\d+)", report.read(HEADER_BYTES_MAX))
        self._total += int(summary[1])
        return self._total


@contextlib.contextmanager
def counting() -> Iterator[None]:
    def switch(state: str) -> None:
        subprocess.run(["callgrind_control", f"--instr={state}", str(os.getpid())], capture_output=True, check=True)

    switch("on")
    try:
        yield
    finally:
        switch("off")
