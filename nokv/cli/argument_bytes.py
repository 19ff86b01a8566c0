"""Converts a command-line argument that is a key or a value to bytes.

An argument is UTF-8 text, `hex:6b6579`, `b64:a2V5`, `b"key"` or, for values only, `-` (standard input). After the
prefix `text:`, the rest is taken literally.

Scripts pass variables, whose text may begin with `0x` or `@` by chance. Other programs read these as hexadecimal and as
the name of a file. Either guess could store the wrong bytes, so such an argument is refused.
"""

from __future__ import annotations

import base64
import os
import shlex
import stat
import sys

from nokv.api.literal import parse_literal
from nokv.cli.streams import is_input_a_script
from nokv.errors import UsageError

__all__ = ["parse_bytes"]

SHOWN_CHARACTERS_MAX = 100
"""A longer argument is shortened in an error."""


def parse_bytes(text: str, what: str, *, stdin: bool = False) -> bytes:
    """Return the bytes of an argument, or raise UsageError. `what` names it, and `stdin` allows `-`."""
    _refuse_ambiguous(text, what, stdin=stdin)
    try:
        if text.startswith("hex:"):
            return bytes.fromhex(text.removeprefix("hex:"))
        if text.startswith("b64:"):
            return base64.b64decode(text.removeprefix("b64:"), validate=True)
    except ValueError as error:
        raise UsageError(f"{what} {text!r}: {error}", hint=f"write text:{text} to mean it literally") from None
    if text.startswith('b"') and text.endswith('"') and len(text) > 2:  # the form in which tables print bytes
        return parse_literal(text)
    if text == "-" and stdin:
        return _standard_input()
    # Python decodes an argument that is not UTF-8 with surrogates, and this restores its bytes.
    return text.removeprefix("text:").encode("utf-8", "surrogateescape")


def _refuse_ambiguous(text: str, what: str, *, stdin: bool) -> None:
    """Raise UsageError, with the form for each meaning, if an argument looks like 0x6b6579 or @file."""
    shown = text if len(text) <= SHOWN_CHARACTERS_MAX else text[:SHOWN_CHARACTERS_MAX] + "..."
    if text.startswith(("0x", "0X")):
        meaning, form = "bytes", shlex.quote(f"hex:{shown[2:]}")
    elif text.startswith("@") and len(text) > 1:
        file = shlex.quote(shown[1:])
        meaning, form = (
            "the contents of a file",
            f"- < {file}" if stdin else f"\"b64:$(base64 < {file} | tr -d '\\n')\"",
        )
    else:
        return
    hint = f"write {shlex.quote(f'text:{shown}')} for the text, or {form} for {meaning}"
    raise UsageError(f"the {what} {shown!r} may mean this text or {meaning}", hint=hint)


def _standard_input() -> bytes:
    """Read a value from standard input. Raise UsageError if the input was evidently not meant for this command.

    A script whose variable holds "-" passes on its own input. That is usually empty, a file that a loop is reading,
    or the script itself.
    """
    hint = "write text:- for the text, '' for an empty value, or - < FILE for the contents of a file"
    if sys.stdin is None:
        raise UsageError("the value - stands for standard input, which is closed", hint=hint)
    stream = sys.stdin.buffer
    if stream.seekable() and stream.tell():
        raise UsageError("the value - stands for standard input, which another command has begun to read", hint=hint)
    if is_input_a_script():
        raise UsageError("the value - stands for standard input, which holds the rest of the script", hint=hint)
    value = stream.read()
    if not value and not stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
        raise UsageError("the value - stands for standard input, which is empty", hint=hint)
    return value
