"""Finds the syncs in the product's Python source, and removes one of them from a process.

A site is named by its file, its function, and its number among that function's syncs: `env/whole.py:replacing:2`.

    WITHOUT_SYNC=SITE python -m tests.crash.syncs.sites TEST...    # runs pytest without that sync
"""

import ast
import functools
import os
import re
import sys
from importlib.machinery import SourceFileLoader
from importlib.util import find_spec
from pathlib import Path

VARIABLE = "WITHOUT_SYNC"
PACKAGE = Path(find_spec("nokv").origin).parent
# The syncs of files and directories. A call such as `db.sync()` only leads to some of these.
SYNC = re.compile(r"(sync_(dir|directory|file|data|range|folder)|(file|handle|_manifest)\.sync|os\.f(data)?sync)\(")


@functools.cache
def all_sites():
    """Return the (file, line) of each site, by its name."""
    files = sorted(PACKAGE.rglob("*.py"))
    return {name: place for file in files for name, place in _sites_of(file).items()}


def _sites_of(file):
    source, sites = file.read_text(), {}
    if not SYNC.search(source):
        return sites
    lines, tree = source.splitlines(), ast.parse(source)
    scopes = [("", tree), *((f"{node.name}.", node) for node in tree.body if isinstance(node, ast.ClassDef))]
    for prefix, scope in scopes:
        for function in (node for node in scope.body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)):
            calls = {node.lineno for node in ast.walk(function) if isinstance(node, ast.Call)}
            for number, line in enumerate(sorted(line for line in calls if SYNC.search(lines[line - 1])), 1):
                sites[f"{file.relative_to(PACKAGE)}:{prefix}{function.name}:{number}"] = str(file), line
    return sites


def remove(site):
    """Load the site's module with `pass` in its place. The site may also be given as `file:line`."""
    name, _, rest = site.partition(":")
    file = PACKAGE / name
    index = (int(rest) if rest.isdigit() else _sites_of(file)[site][1]) - 1
    lines = file.read_text().splitlines()
    lines[index] = re.sub(r"\S.*", "pass", lines[index])
    code, get_code = compile("\n".join(lines), str(file), "exec"), SourceFileLoader.get_code
    SourceFileLoader.get_code = lambda loader, module: code if loader.path == str(file) else get_code(loader, module)


if os.environ.get(VARIABLE):
    remove(os.environ[VARIABLE])

if __name__ == "__main__":
    import pytest

    # NoKV brings a plugin, so pytest would otherwise load its modules itself, with the sync.
    sys.exit(pytest.main(["--assert=plain", *sys.argv[1:]]))
