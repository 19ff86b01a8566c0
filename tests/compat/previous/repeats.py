"""Finds the tests of the previous release that the checkout has unchanged, and that `make test` therefore runs."""

from __future__ import annotations

import re
from pathlib import Path

IMPORT = re.compile(r"^\s*from (tests[\w.]*) import \(?\s*([\w, ]+)", re.MULTILINE)
# These helpers wait, count and set knobs. They hold no expected result, and some change with most commits.
NEUTRAL = ("tests.support", "tests.counts")


def is_unchanged(test_file: str, release: Path, checkout: Path) -> bool:
    """Return True if a file, its conftest.py files and the test modules that they import are the same in both trees.

    A module that finds other files through `__file__`, such as the manual or recorded output, counts as changed."""
    files = [Path(test_file), *(folder / "conftest.py" for folder in Path(test_file).parents)]
    for file in files:
        if not (release / file).exists():
            continue
        text = (release / file).read_text()
        if "__file__" in text or not (checkout / file).exists() or (checkout / file).read_text() != text:
            return False
        for module, names in IMPORT.findall(text):
            if not module.startswith(NEUTRAL):
                path = module.replace(".", "/")
                imported = [Path(f"{path}.py"), *(Path(path, f"{name}.py") for name in re.findall(r"\w+", names))]
                files.extend(each for each in imported if each not in files)
    return True
