"""Runs the workers of job queues."""

import contextlib
import subprocess
from pathlib import Path


@contextlib.contextmanager
def running(*command, **options):
    with subprocess.Popen(command, cwd=Path(__file__).parents[3], text=True, **options) as process:
        try:
            yield process
        finally:
            process.kill()
