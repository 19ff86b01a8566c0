"""Recognizes the shape of a stored key or value, such as an int, a JSON object or a tuple of certain types. Pure.

A shape is a phrase for messages, and equal phrases mean equal shapes. Shapes are never stored.
"""

import json
import re
from collections import Counter
from collections.abc import Sequence

from nokv._ext.typed.parts import leading_parts
from nokv.api.literal import quote_text
from nokv.cluster.keytext import format_key, is_text, parse_typed
from nokv.errors import UsageError

TEXT = "text"
BYTES = "binary data"
INT = "an int"
JSON_SHAPES = {b"{": "a JSON object", b"[": "a JSON array", b'"': "a JSON string"}
"""The shapes of JSON by its first byte. A JSON number cannot be told from text."""


def key_shape(key: bytes) -> str:
    """Return the shape of a key: text, a tuple of certain types, an int, or else binary data."""
    if is_text(key):
        return TEXT
    parts = leading_parts(key)
    if parts:
        _, last_end = parts[-1]
        if last_end == len(key):  # The whole key consists of typed parts.
            return f"of the type ({', '.join(type(part).__name__ for part, _ in parts)})"
    if is_text(key.translate(None, b"\t\r\n")):  # It is text except for tabs and line breaks.
        return TEXT
    # An int is stored big-endian in eight bytes, plus 2**63. Only one below -2**56 begins with less than 0x7F.
    return INT if len(key) == 8 and key[0] >= 0x7F else BYTES


def value_shape(value: bytes) -> str:
    """Return the shape of a value: a kind of JSON, a pickle, or one of the shapes of keys."""
    if (shape := JSON_SHAPES.get(value.lstrip()[:1])) and _is_json(value):
        return shape
    shape = key_shape(value)
    # A pickle begins with the opcode PROTO and the number of its protocol, and ends with the opcode STOP.
    is_pickle = shape == BYTES and re.match(rb"\x80[\2-\5]", value) and value.endswith(b".")
    return "a pickle" if is_pickle else shape


def _is_json(value: bytes) -> bool:
    try:
        json.loads(value.decode(), parse_int=str)  # `int` would refuse a number with thousands of digits.
    except ValueError, RecursionError:
        return False
    return True


def shared_shape(shapes: Sequence[str]) -> str | None:
    """Return the shape that two thirds of some rows have, or None. One damaged row does not hide it."""
    return next((shape for shape, count in Counter(shapes).items() if 3 * count >= 2 * len(shapes)), None)


def respelled(data: bytes, shape: str) -> str | None:
    """Return the word that gives `data` this shape, such as `int(450)` for `450`, or None if there is none."""
    # Bytes can only be respelled as the text that shows them.
    if not is_text(data):
        return quote_text(format_key(data)) if shape == TEXT else None
    text = data.decode()

    # For JSON, repair the usual slips: single quotes, and names without quotes as in {name: 1}. Any other text can
    # still become a JSON string.
    if shape in JSON_SHAPES.values():
        with_quotes = re.sub(r"([{,]\s*)(\w+)(?=\s*:)", r'\1"\2"', text.replace("'", '"'))
        if value_shape(with_quotes.encode()) == shape:
            return with_quotes
        return quote_text(json.dumps(text, ensure_ascii=False)) if shape == JSON_SHAPES[b'"'] else None

    # For a typed shape, try each notation until one gives that shape.
    quoted = quote_text(text)
    for word in (f"int({text})", f"date({quoted})", f"datetime({quoted})", f"({text},)", f"({quoted},)", text):
        try:
            typed = parse_typed(word)
        except UsageError:  # It is no date, for example.
            continue
        if typed is not None and key_shape(typed) == shape:
            return format_key(typed)
    return None
