"""Imports from inside a clone, where the source folder shadows the installed package."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """Return a directory with a copy of the source and no compiled extensions."""
    shutil.copytree(ROOT / "nokv", tmp_path / "nokv", ignore=shutil.ignore_patterns("*.so", "*.c", "__pycache__"))
    return tmp_path


def start(clone: Path, code: str, installed: Path | None) -> subprocess.CompletedProcess[str]:
    """Run `code` in `clone` without site-packages, which may contain an editable install of this project."""
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(installed or "")}
    command = [sys.executable, "-S", "-c", code]
    return subprocess.run(command, cwd=clone, env=environment, capture_output=True, text=True)


@pytest.mark.long(ci=True)
def test_the_installed_package_takes_the_place_of_a_source_folder_that_is_not_built(clone: Path) -> None:
    done = start(clone, "import nokv; nokv.open('data').close(); print(nokv.open.__code__.co_filename)", ROOT)
    assert done.stdout.strip() == str(ROOT / "nokv" / "engine" / "opening.py"), done.stderr


def test_a_source_folder_that_is_not_built_says_what_to_do(clone: Path) -> None:
    done = start(clone, "import nokv", None)
    assert "ImportError" in done.stderr and "`pip install .` or `make build`" in done.stderr
