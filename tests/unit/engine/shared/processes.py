"""Child processes that open a shared directory and execute the code that a test sends them."""

import ast
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from nokv.env.platform import LINUX

ENVIRONMENT = {**os.environ, "PYTHONPATH": os.pathsep.join(p for p in sys.path if p)}
SMALL: dict[str, Any] = {"write_buffer_bytes": 128 << 10, "wal_segment_bytes": 64 << 10, "l0_files_trigger": 3}
both_maintainers = pytest.mark.parametrize(
    "helper_default",
    [
        pytest.param(False, id="member"),
        pytest.param(True, id="helper", marks=[pytest.mark.e2e, pytest.mark.long(ci=True)]),
    ],
)
"""Run a test with the maintainer in the first member, and with the helper process that users get."""

needs_proc = pytest.mark.skipif(not LINUX, reason="only Linux shows this, in /proc")

PROGRAM = """
import ast, os, signal, sys, nokv
from nokv.env.clock import SystemClock
options = ast.literal_eval(sys.argv[2])
db = nokv.open(sys.argv[1], shared=True, clock=None if options.pop("helper", False) else SystemClock(), **options)
print(None, flush=True)
for line in sys.stdin:
    answer = None
    exec(ast.literal_eval(line))
    print(repr(answer), flush=True)
"""


def state_of(pid: int) -> str:
    """Return the letter that `ps` shows for the state of a process, or "" if there is no such process."""
    if not LINUX:
        answer = subprocess.run(["ps", "-o", "state=", "-p", str(pid)], capture_output=True, text=True, check=False)
        return answer.stdout.strip()[:1]
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][:1]
    except FileNotFoundError, ProcessLookupError:
        return ""


def has_ended(pid: int) -> bool:
    return state_of(pid) in ("", "Z")


class Other:
    """A child process that executes code with `db` defined, and reports the value of `answer`.

    Unless `helper=True` is passed, the process runs the maintainer itself.
    """

    def __init__(self, path: Path, **options: Any) -> None:
        self.process: Any = subprocess.Popen(
            [sys.executable, "-c", PROGRAM, str(path), repr(options)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=ENVIRONMENT,
        )
        self.pid = self.process.pid
        self.answer()

    def begin(self, code: str) -> None:
        print(repr(code), file=self.process.stdin, flush=True)

    def answer(self) -> Any:
        line = self.process.stdout.readline()
        assert line, f"the process ended with {self.process.wait()}"
        return ast.literal_eval(line)

    def run(self, code: str) -> Any:
        self.begin(code)
        return self.answer()

    def stop(self) -> None:
        self.process.send_signal(signal.SIGSTOP)
        self.wait_until_stopped()

    def wait_until_stopped(self) -> None:
        os.waitpid(self.pid, os.WUNTRACED)

    def kill(self) -> None:
        with self.process:
            self.process.kill()
