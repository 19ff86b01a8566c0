"""Completes the commands in a hint with the directory or the cluster that the failed command was given.

The code that raises an error does not know how the user named the target, so it suggests `nokv regions`. That command
only works as printed once it has the user's `--db`, or one of its aliases. Pure.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence

__all__ = ["completed"]

_CLUSTER = ("--db", "--dir", "--coordinator", "--coordinator-addr", "--pd-addr", "--tls-dir")
_NEEDS = {
    r"regions|stores|(?:region|store) list|region check|upgrade enable \S+": _CLUSTER,
    r"store (?:drain|remove|replace) \d+|region replicate": _CLUSTER,
    r"cluster start \S+": ("--db", "--dir"),
    r"repair": ("--db", "--workdir"),
    r"root (?:member list|audit)": ("--addr", *_CLUSTER),
    r"import --from-\w+ .+": ("--workdir", "--family", *_CLUSTER),
}
"""Maps a command that ends a hint to the options that it takes over from the failed command."""


def completed(hint: str, words: Sequence[str]) -> str:
    """Return `hint` with the target options from `words` added to the command at its end."""
    for command, options in _NEEDS.items():
        found = re.search(rf"\bnokv (?:{command})( --db HOST:PORT)?$", hint)
        if found and (given := _given(words, options)) and (found[1] or not set(options) & set(found[0].split())):
            return f"{hint.removesuffix(found[1] or '')} {shlex.join(given)}"
    return hint


def _given(words: Sequence[str], options: Sequence[str]) -> list[str]:
    given = []
    for word, following in zip(words, [*words[1:], ""], strict=False):
        name, equals, value = word.partition("=")
        if name in options:
            given += [name, value if equals else following]
    return given
