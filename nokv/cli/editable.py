"""Converts a value to the text that `nokv edit` shows, and the edited text back to a value of the same shape. Pure.

JSON is laid out token by token. Parsing and dumping it would change numbers and escapes that the user has not touched.
"""

from __future__ import annotations

import codecs
import json
import re

from nokv.cli.shapes import BYTES, INT, JSON_SHAPES, TEXT, value_shape
from nokv.errors import UsageError
from nokv.keytext import parse_typed, typed_text
from nokv.literal import parse_literal, quote_bytes

__all__ = ["from_editable", "to_editable"]

_JSON_TOKEN = re.compile(rb'"(?:[^"\\]|\\.)*+"|\{\}|\[\]|[][{},:]|[^][{},:\s]+')


def to_editable(value: bytes) -> bytes:
    shape = value_shape(value)
    if shape != TEXT and shape not in JSON_SHAPES.values():
        return (typed_text(value) or quote_bytes(value)).encode() + b"\n"
    if shape != TEXT and _is_one_line(value):
        return _indented(value) + b"\n"
    return value.removesuffix(b"\n") + b"\n"


def from_editable(edited: bytes, old: bytes) -> bytes:
    """Return the value for the edited text of `old`. Raise UsageError if it has another shape."""
    shape = value_shape(old)
    edited = edited.removeprefix(codecs.BOM_UTF8)
    if b"\r" not in old:
        edited = edited.replace(b"\r\n", b"\n")
    value = edited if old.endswith(b"\n") else edited.removesuffix(b"\n")
    try:
        word = edited.decode().strip()
        if shape in JSON_SHAPES.values():
            json.loads(edited.decode(), parse_int=str)
            value = _on_one_line(edited, like=old) if _is_one_line(old) else value
        elif shape != TEXT:
            typed = parse_typed(f"int({word})" if shape == INT and re.fullmatch(r"-?[0-9]+", word) else word)
            value = parse_literal(word) if typed is None else typed
    except (ValueError, RecursionError) as error:
        raise UsageError(f"the edited value is not {shape}: {error}") from None
    if shape not in (TEXT, BYTES, value_shape(value)):
        raise UsageError(f"the edited value is {value_shape(value)}, not {shape}")
    return value


def _is_one_line(document: bytes) -> bool:
    return b"\n" not in document.rstrip()


def _indented(document: bytes) -> bytes:
    parts, depth = [], 0
    for token in _JSON_TOKEN.findall(document):
        if token in (b"}", b"]"):
            depth -= 1
            parts.append(b"\n" + b"  " * depth)
        parts.append(b": " if token == b":" else token)
        if token in (b"{", b"[", b","):
            depth += token != b","
            parts.append(b"\n" + b"  " * depth)
    return b"".join(parts)


def _on_one_line(document: bytes, *, like: bytes) -> bytes:
    """Remove the layout of a document. Its separators are followed by a space if `like` has such spaces."""
    space = b"" if b"".join(_JSON_TOKEN.findall(like)) == like.strip() else b" "
    tokens = (token + space if token in (b",", b":") else token for token in _JSON_TOKEN.findall(document))
    return b"".join(tokens) + like[len(like.rstrip()) :]
