"""Converts a command-line argument that is a key or a value to bytes.

An argument is UTF-8 text, because scripts pass variables that may hold anything. With `--decode`, it is written as
listings print it, or as `hex:6b6579` or `b64:a2V5`. A value of `-` stands for standard input.

A word that looks like another notation could be meant either way, and a wrong guess would change the wrong key. It is
refused until `--text` or `--decode` says which it is.
"""

import base64
import os
import shlex
import stat
import sys
from enum import Enum, auto

from nokv.api.literal import has_form, parse_literal, quote_bytes, quote_text
from nokv.cli.streams import is_input_a_script
from nokv.errors import UsageError

SHOWN_CHARACTERS_MAX = 100
"""A longer argument is shortened in an error."""
_LOOKS_ENCODED = ("hex:", "b64:", "text:", "typed:", "0x", "0X")


class Notation(Enum):
    """The way in which the keys and values of one command are written."""

    UNSTATED = auto()  # text, but a word that looks like another notation is refused
    TEXT = auto()
    ENCODED = auto()


def parse_bytes(word: str, what: str, notation: Notation) -> bytes:
    """Return the bytes of an argument, or raise UsageError. `what` names it, and only a "value" can be `-`."""
    if word == "-" and what == "value":
        return _dash_as_text() if notation is Notation.TEXT else _standard_input()
    if notation is Notation.ENCODED:
        if what == "value" and word.startswith(("hex:", "b64:")) and len(word) > 4 and not has_form(word):
            raise UsageError(f"the value {_shown(word)!r} is malformed", hint=f"for this text, write {_quoted(word)}")
        return decode_word(word)
    if notation is Notation.UNSTATED:
        _refuse_ambiguous(word, what)
    return own_bytes(word)


def own_bytes(word: str) -> bytes:
    """Return the bytes that were passed. Python decodes an argument that is not UTF-8 with surrogates."""
    return word.encode("utf-8", "surrogateescape")


def decode_word(word: str) -> bytes:
    """Return the bytes of a literal, or of a form such as `hex:00ff`. Raise UsageError if a literal is malformed."""
    if not has_form(word):
        return parse_literal(word)
    prefix, _, rest = word.partition(":")
    if prefix == "hex":
        return bytes.fromhex(rest)
    return base64.b64decode(rest) if prefix == "b64" else own_bytes(rest)


def _refuse_ambiguous(word: str, what: str) -> None:
    """Raise UsageError, with the form for each meaning, if an argument may be written in another notation."""
    shown = _shown(word)
    rest = shown.partition(":")[2]
    # Listings put quotes around some keys. A value in quotes is usually a string of JSON.
    openings = ('b"',) if what == "value" else ('b"', '"')
    if word.startswith("text:"):
        meaning, form = repr(rest), f"--decode and {_quoted(rest)}"
    elif word.startswith("typed:"):
        meaning, form = f"the typed {what} {rest}", "--decode"
    elif word.startswith(_LOOKS_ENCODED):
        meaning, form = "the bytes that it encodes", "--decode"
    elif word.startswith(openings) and word.endswith('"') and word not in openings:
        meaning, form = "what stands between its quotes, as in a listing", "--decode"
    elif word.startswith("@") and len(word) > 1:
        file = shlex.quote(shown[1:])
        meaning = "the contents of a file"
        form = f"- < {file}" if what == "value" else f"--decode and \"b64:$(base64 < {file} | tr -d '\\n')\""
    else:
        return
    hint = f"give --text for the text {shown!r}, or {form} for {meaning}"
    raise UsageError(f"the {what} {shown!r} may mean this text or {meaning}", hint=hint)


def _shown(word: str) -> str:
    return word if len(word) <= SHOWN_CHARACTERS_MAX else word[:SHOWN_CHARACTERS_MAX] + "..."


def _quoted(word: str) -> str:
    """Return the argument that stands for this text with --decode, ready for the system's shell."""
    shown = _shown(word)
    return shlex.quote(quote_text(shown) if shown.isprintable() else quote_bytes(own_bytes(shown)))


def _dash_as_text() -> bytes:
    """Return the value `-` itself. Raise UsageError if a pipe or a file seems to hold the value that is meant."""
    if sys.stdin is not None:
        mode = os.fstat(sys.stdin.fileno()).st_mode
        if stat.S_ISFIFO(mode) or (stat.S_ISREG(mode) and not sys.stdin.buffer.tell()):
            hint = "add < /dev/null for the text. For the input, give --decode instead, with the key in '\"quotes\"'"
            raise UsageError("with --text, the value - is text, but standard input has data too", hint=hint)
    return b"-"


def _standard_input() -> bytes:
    """Read a value from standard input. Raise UsageError if the input was evidently not meant for this command.

    A script whose variable holds "-" passes on its own input. That is usually empty, a file that a loop is reading,
    or the script itself.
    """
    hint = "give --text for the text, or write '' for an empty value, or - < FILE for the contents of a file"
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
