"""Runs `nokv import` and `nokv export` in the program's own process, which is much cheaper than starting them."""

import json
import tempfile

import nokv
from nokv.cli.main import run


def command(*words):
    if status := run(list(words)):
        raise RuntimeError(f"nokv {' '.join(words)} ended with status {status}")


def imported(file, *options):
    """Import a file into a new directory, and return its pairs."""
    folder = tempfile.mkdtemp(dir=".")
    command("import", file, *options, "--db", folder)
    with nokv.open(folder) as db:
        return dict(db)


def imported_rows(file, *options):
    return [json.loads(value) for value in imported(file, *options).values()]
