"""Runs a program in another process."""

import subprocess
import sys
from pathlib import Path

from tests.support.sanitizer import without_leaks

ROOT = Path(__file__).resolve().parents[3]


def run(program: str, path: Path) -> subprocess.CompletedProcess[str]:
    """Run a program, ignoring Python's warning about forking with threads, which these tests do on purpose."""
    environment = {**without_leaks(), "PYTHONPATH": str(ROOT)}
    return subprocess.run(
        [sys.executable, "-W", "ignore::DeprecationWarning", "-c", program, str(path)],
        env=environment,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
