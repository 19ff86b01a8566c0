"""The entry point of `nokv`. It answers the plainest form of `nokv get` itself, and leaves all else to `main.py`.

Scripts run `nokv get KEY --db DIRECTORY` in loops, and importing click and the notations of keys would take half as
long again as the get. So this file prints the value if the command can mean nothing else and it succeeds. In any other
case it has had no effect, and the full command runs and reports the error.
"""

from __future__ import annotations

import gc
import os
import re
import select
import sys
from typing import NoReturn

from nokv.env.collector import begin_startup
from nokv.errors import NoKVError

__all__ = ["main"]

_PLAIN_KEY = r"(?a)(?!(?:hex|b64|text|typed):|0[xX])[\w/][\w/:.-]*"  # text that no notation reads as other bytes
_PLAIN_PATH = r"[^-@~:][^:]*"  # no option, named connection, home folder or address


def main() -> NoReturn:
    """Run the command of this process, and exit."""
    begin_startup()
    if _try_get(sys.argv[1:]):
        gc.freeze()  # skip the interpreter's final garbage collection, which only delays the exit
        sys.exit(0)
    from nokv.cli import main as full

    full.main()


def _try_get(words: list[str]) -> bool:
    """Print a value for a script and return True, or do nothing and return False."""
    match words:
        case ["get", key, "--db", path] | ["get", "--db", path, key]:
            pass
        case ["get", key]:
            path = os.environ.get("NOKV_DB", "")
        case _:
            return False
    if not re.fullmatch(_PLAIN_KEY, key) or not re.fullmatch(_PLAIN_PATH, path):
        return False
    if None in (sys.stdin, sys.stdout, sys.stderr) or sys.stdout.isatty():
        return False
    if not os.path.isdir(path) or os.path.exists(os.path.join(path, "cluster.json")):
        return False
    from nokv.backup.opening import open_directory, require_readable

    try:
        require_readable(path, write=False)
        with open_directory(path, write=False) as db:
            value = db.get(key.encode())
        if value is None or len(value) >= select.PIPE_BUF:  # A pipe may take only a part of a longer one.
            return False
        return os.write(sys.stdout.fileno(), value + b"\n") > len(value)
    except (NoKVError, OSError):
        return False
