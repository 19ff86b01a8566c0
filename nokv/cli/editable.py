"""Converts a value to the text that `nokv edit` shows, and the edited text back to a value of the same shape. Pure.

JSON is laid out token by token. Parsing and dumping it would change numbers and escapes that the user has not touched.

A shape is the kind of data that a value seems to hold, such as text, an int or a JSON object (`shapes.py`).
"""

import codecs
import json
import re

from nokv.api.literal import parse_literal, quote_bytes
from nokv.cli.shapes import BYTES, INT, JSON_SHAPES, TEXT, value_shape
from nokv.cluster.keytext import parse_typed, typed_text
from nokv.errors import UsageError

# One token of valid JSON, without the white space around it. The alternatives are, in this order: a string with its
# escapes; an empty object; an empty array; one bracket, comma or colon; and a number, true, false or null. An empty
# object or array counts as one token so that it stays on one line.
_JSON_TOKEN = re.compile(rb'"(?:[^"\\]|\\.)*+"|\{\}|\[\]|[][{},:]|[^][{},:\s]+')
_INDENT = b"  "


def to_editable(value: bytes) -> bytes:
    """Return the text to edit for a value. It always ends with a newline, as editors expect."""
    shape = value_shape(value)
    is_json = shape in JSON_SHAPES.values()
    if shape != TEXT and not is_json:
        # The value is not readable as it is. Show it as a typed value, such as int(450), or else as quoted bytes.
        return (typed_text(value) or quote_bytes(value)).encode() + b"\n"
    return laid_out(value).removesuffix(b"\n") + b"\n"


def laid_out(value: bytes) -> bytes:
    """Indent JSON that is on one line. Any other value, and JSON that has its own layout, is returned unchanged."""
    return _indented(value) if _is_one_line(value) and value_shape(value) in JSON_SHAPES.values() else value


def from_editable(edited: bytes, old: bytes) -> bytes:
    """Return the value for the edited text of `old`. Raise UsageError if it has another shape."""
    shape = value_shape(old)

    # 1. Remove what an editor may add by itself: a byte-order mark, and Windows line endings.
    edited = edited.removeprefix(codecs.BOM_UTF8)
    if b"\r" not in old:
        edited = edited.replace(b"\r\n", b"\n")

    # 2. Convert the text to a value.
    try:
        value = _parse(edited, old, shape)
    except (ValueError, RecursionError) as error:
        raise UsageError(f"the edited value is not {shape}: {error}") from None

    # 3. Check its shape. Text and binary data have no structure to lose, so they may become anything.
    may_change_shape = shape in (TEXT, BYTES)
    new_shape = value_shape(value)
    if new_shape != shape and not may_change_shape:
        raise UsageError(f"the edited value is {new_shape}, not {shape}")
    return value


def _parse(edited: bytes, old: bytes, shape: str) -> bytes:
    """Reverse `to_editable`. `shape` describes `old`. Raise ValueError if the text is not UTF-8, or not valid JSON."""
    text = edited.decode()
    if shape in JSON_SHAPES.values():
        # This only checks the syntax. Integers stay strings, because `int` refuses those with thousands of digits.
        json.loads(text, parse_int=str)
        if _is_one_line(old):
            return _on_one_line(edited, like=old)
    elif shape != TEXT:
        return _parse_word(text.strip(), shape)
    # The text is the value, except for the final newline that `to_editable` may have added.
    return edited if old.endswith(b"\n") else edited.removesuffix(b"\n")


def _parse_word(word: str, shape: str) -> bytes:
    """Parse a typed value, such as int(450), or quoted bytes. An int may also be written as bare digits."""
    is_bare_int = shape == INT and re.fullmatch(r"-?[0-9]+", word)
    typed = parse_typed(f"int({word})" if is_bare_int else word)
    return parse_literal(word) if typed is None else typed


def _is_one_line(document: bytes) -> bool:
    return b"\n" not in document.rstrip()


def _indented(document: bytes) -> bytes:
    """Lay out valid JSON with each member or element on its own line."""
    parts, depth = [], 0
    for token in _JSON_TOKEN.findall(document):
        if token in (b"}", b"]"):
            depth -= 1
            parts.append(b"\n" + _INDENT * depth)
        parts.append(b": " if token == b":" else token)
        if token in (b"{", b"["):
            depth += 1
        if token in (b"{", b"[", b","):
            parts.append(b"\n" + _INDENT * depth)
    return b"".join(parts)


def _on_one_line(document: bytes, *, like: bytes) -> bytes:
    """Remove the layout of a document. Its separators are followed by a space if `like` has such spaces."""
    is_compact = b"".join(_JSON_TOKEN.findall(like)) == like.strip()  # `like` has nothing between its tokens.
    space = b"" if is_compact else b" "
    tokens = (token + space if token in (b",", b":") else token for token in _JSON_TOKEN.findall(document))
    trailing_space = like[len(like.rstrip()) :]
    return b"".join(tokens) + trailing_space
