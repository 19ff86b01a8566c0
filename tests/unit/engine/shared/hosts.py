"""Runs the processes that share a directory."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

from tests.unit.engine.shared.processes import ENVIRONMENT


@contextlib.contextmanager
def running(folder: Path, *words: str, **options):
    """Run a module during the block, and kill it and its children afterwards."""
    line = [sys.executable, "-m", *words]
    with subprocess.Popen(line, cwd=folder, env=ENVIRONMENT, start_new_session=True, **options) as process:
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
