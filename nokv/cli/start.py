"""The entry point of `nokv`. It runs a plain `get`, `put` or `del` on a directory, and leaves all else to `main.py`.

Scripts run these commands in loops, and importing click and the notations of keys would take half as long again as the
work. So this file does the work if the words can mean nothing else, and the full command would add no remark. In any
other case it has had no effect, and the full command runs. Errors are reported by `main.py` either way.
"""

import gc
import os
import re
import sys
from contextlib import suppress
from typing import NamedTuple, NoReturn

from nokv.env.collector import begin_startup

_ARGUMENT_COUNTS = {"get": 1, "put": 2, "del": 1, "delete": 1}
_VALUE_OPTIONS = ("--db", "--workdir", "--family")
# The beginnings of the other notations of bytes (argument_bytes.py), and of typed keys (nokv/cluster/keytext.py).
_NOTATIONS: tuple[str, ...] = ("hex:", "b64:", "text:", "typed:", "0x", "0X", "@", 'b"', '"')
_NOTATIONS += ("(", "UUID(", "date(", "datetime(", "int(", "cache(", "redis(")
_UUID_CHARACTERS = 36


class _Plain(NamedTuple):
    """A command whose key and value stand for their own text."""

    name: str
    key: bytes
    value: bytes
    path: str
    family: str | None
    raw: bool


def main() -> NoReturn:
    """Run the command of this process, and exit."""
    begin_startup()
    code = _try_plain(sys.argv[1:])
    if code is not None:
        gc.freeze()  # skip the interpreter's final garbage collection, which only delays the exit
        sys.exit(code)
    from nokv.cli import main as full

    full.main()


def _try_plain(words: list[str]) -> int | None:
    """Run a plain command and return its exit code, or do nothing and return None."""
    command = _parse(words)
    if command is None or not _is_for_a_script(command) or not _is_database_folder(command.path):
        return None
    try:
        return 0 if _run(command) else None
    except (Exception, KeyboardInterrupt) as error:  # the top level reports every error
        from nokv.cli.main import report_failure
        from nokv.cli.streams import protect_standard_error

        protect_standard_error()
        return report_failure(error, words)


def _parse(words: list[str]) -> _Plain | None:
    """Return the command, or None if it has another name, option or notation, or a mistake."""
    if not words or words[0] not in _ARGUMENT_COUNTS:
        return None
    name = words[0]
    arguments: list[str] = []
    options: dict[str, str] = {}
    remaining = iter(words[1:])
    for word in remaining:
        option, equals, text = word.partition("=")
        if option in _VALUE_OPTIONS:
            options[option] = text if equals else next(remaining, "")
        elif (name, word) == ("get", "--raw"):
            options[word] = word
        else:
            arguments.append(word)
    if len(arguments) != _ARGUMENT_COUNTS[name] or not all(options.values()) or options.keys() >= {"--db", "--workdir"}:
        return None
    if not all(arguments) or any(text.startswith(("-", *_NOTATIONS)) for text in arguments):
        return None

    # The stored rows decide about a UUID in a family. A deletion explains a *, and other tools own some binary keys.
    key, value = arguments[0], arguments[-1]
    family = options.get("--family")
    may_be_uuid = family is not None and len(key) == _UUID_CHARACTERS and key.count("-") == 4
    if may_be_uuid or "*" in key or not key.isprintable():
        return None
    path = options.get("--db") or options.get("--workdir") or os.environ.get("NOKV_DB", "")
    return _Plain(name, key.encode(), value.encode("utf-8", "surrogateescape"), path, family, raw="--raw" in options)


def _is_for_a_script(command: _Plain) -> bool:
    """Return False if a person gets more from the command than a program does, or a standard stream is closed."""
    if None in (sys.stdin, sys.stdout, sys.stderr) or os.environ.get("NOKV_AT_PROMPT"):
        return False
    return command.name == "put" or command.raw or not sys.stdout.isatty()


def _is_database_folder(path: str) -> bool:
    """Return True for a readable folder that is not a cluster, nor looks like `@NAME`, `~` or an address."""
    is_folder = bool(re.fullmatch(r"[^@~:][^:]*", path)) and os.path.isdir(path) and os.access(path, os.R_OK)
    return is_folder and not os.path.exists(os.path.join(path, "cluster.json"))


def _run(command: _Plain) -> bool:
    """Do the work. Return False if the family or the key to get is missing, for which the full command has hints."""
    from nokv.backup.opening import open_for_keys

    with open_for_keys(command.path, write=command.name != "get") as db:
        if command.family is not None and command.family not in db.families():
            return False
        data = db if command.family is None else db.family(command.family)
        if command.name == "put":
            data.put(command.key, command.value)
            return True
        if command.name != "get":
            data.delete(command.key)
            return True
        value = data.get(command.key)
    if value is None:
        return False
    unwritten = memoryview(value if command.raw else value + b"\n")
    with suppress(BrokenPipeError):  # The reader has all that it wants.
        while unwritten:
            unwritten = unwritten[os.write(sys.stdout.fileno(), unwritten) :]
    return True
