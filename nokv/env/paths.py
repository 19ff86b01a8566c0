"""Interprets the paths that users give: a leading `~` is the home directory, and a server's address is not a path.

Such a name is used as it is if it exists exactly as it is written, because that folder may hold a database.
"""

import os
import re

from nokv.errors import UsageError

# A host name or an IPv6 address in brackets, and a port.
_HOST_PORT = r"([\w.-]+|\[[\w:.%]+\]):\d{1,5}"
# The texts that are taken for an address, one alternative on each line:
# 1. any URL with "://";
# 2. a URL of a known scheme with only one slash;
# 3. a "file:" URL;
# 4. several HOST:PORT with commas between them;
# 5. localhost or an IP address, with any port;
# 6. any other host, or none, with a port of three to five digits.
_ADDRESS = rf"""(?xia)[a-z][a-z0-9+.-]*://.*
    | (nokv|etcds?|tikv|rediss?|https?|s3|gs):/.*           # pathlib drops the second slash
    | file:.+
    | {_HOST_PORT}(\s*,\s*{_HOST_PORT})+
    | (localhost|\d+(\.\d+){{3}}|\[[\w:.%]+\]):\d{{1,5}}
    | [\w.-]*:[1-9]\d{{2,4}}                                # "shard:1" and "at-19:30" are ordinary names
    """


def expand_home(path: str) -> str:
    """Replace a leading `~` or `~user` by that home directory. Raise UsageError if the home directory is unknown."""
    if not path.startswith("~") or os.path.lexists(path):
        return path
    expanded = os.path.expanduser(path)
    if expanded.partition("/")[0] == "~":
        raise UsageError(f"{path}: the home directory is unknown", hint="set HOME, or give the whole path")
    return expanded


def local_path(path: str | os.PathLike[str]) -> str:
    """Return a caller's path as text that can be passed to the operating system. Raises UsageError."""
    try:
        name = os.fsdecode(os.fspath(path))
    except TypeError as error:
        raise UsageError(f"{path!r} is not a path", hint="a path is text, bytes or os.PathLike") from error
    if "\0" in name:
        raise UsageError(f"{name!r}: a path must not contain a zero byte", hint="check the path")
    if not name:
        raise UsageError("the path is empty", hint="name a directory; '.' is the current one")
    if name.startswith(":memory:"):  # also if such a folder exists, because it would keep what the caller wants gone
        raise UsageError(
            f"NoKV has no database in memory, and {name} would be a folder that keeps its data",
            hint="use a tempfile.TemporaryDirectory(); for a folder of this name, give its absolute path",
        )

    if ":" in name and re.fullmatch(_ADDRESS, name.strip().rstrip("/")) and not os.path.lexists(name):
        shown = re.sub(r"(?<=/)[^/].*@", "", name)  # without the user and password between a slash and "@"
        raise UsageError(
            f"{shown} is an address, and a local path is needed here",
            hint="nokv.connect opens an address; for a folder of this name, give its absolute path",
        )
    return expand_home(name)


def unused_path(path: str) -> str:
    """Return `path`, or PATH-2, PATH-3 and so on if it exists, so that a suggested command can create it."""
    found, number = path, 1
    while os.path.lexists(found):
        number += 1
        found = f"{path}-{number}"
    return found


def exists(path: str | os.PathLike[str]) -> bool:
    """Like `os.path.exists`, but raise PermissionError if a folder on the way hides the answer."""
    try:
        os.stat(path)
    except PermissionError:
        raise
    except OSError, ValueError:
        return False
    return True
