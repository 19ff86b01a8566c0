"""Finds the tests of the previous release that the checkout has unchanged, and that `make test` therefore runs."""

from __future__ import annotations

import ast
import re
from pathlib import Path

IMPORT = re.compile(r"^\s*from (tests[\w.]*) import \(?\s*([\w, ]+)", re.MULTILINE)
# These helpers wait, count and set knobs. They hold no expected result, and some change with most commits.
NEUTRAL = ("tests.support", "tests.counts")


def is_unchanged(test_file: str, release: Path, checkout: Path) -> bool:
    """Return True if the checkout has the code of a file, its conftest.py files and the test modules that they import.

    A file may be in another folder, and have other imports, comments and docstrings. A module that finds other files
    through `__file__`, such as the manual or recorded output, counts as changed."""
    conftests = [folder / "conftest.py" for folder in Path(test_file).parents]
    files = [Path(test_file), *(file for file in conftests if (release / file).exists())]
    for file in files:
        text = (release / file).read_text()
        namesakes = (checkout / "tests").rglob(file.name)
        if "__file__" in text or _code(text) not in (_code(path.read_text()) for path in namesakes):
            return False
        for module, names in IMPORT.findall(text):
            if not module.startswith(NEUTRAL):
                path = module.replace(".", "/")
                imported = [Path(f"{path}.py"), *(Path(path, f"{name}.py") for name in re.findall(r"\w+", names))]
                files.extend(each for each in imported if each not in files and (release / each).exists())
    return True


def _code(text: str) -> str:
    """Return a module's syntax tree as text, without its imports and docstrings."""
    tree = ast.parse(text)
    for node in ast.walk(tree):
        if isinstance(body := getattr(node, "body", None), list):
            body[:] = filter(_is_code, body)
    return ast.dump(tree)


def _is_code(statement: ast.stmt) -> bool:
    is_docstring = isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)
    return not is_docstring and not isinstance(statement, ast.Import | ast.ImportFrom)
