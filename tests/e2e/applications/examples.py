"""Reads the programs of the manual."""

import sys
from pathlib import Path


def program(folder: Path, name: str, module: str) -> None:
    """Create an executable `name` in `folder` that runs `module`, whether or not the package is installed."""
    path = folder / name
    path.write_text(f'#!/bin/sh\nexec "{sys.executable}" -m {module} "$@"\n')
    path.chmod(0o755)
