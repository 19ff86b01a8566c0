"""Converts what a user types for one field, or for one part of a key, by its declared type. Pure."""

import base64
import json
import math
from datetime import date, datetime, time, timedelta
from typing import Any

from nokv.api.schema.model import Type
from nokv.api.schema.spellings import convert, duration_text

NONE_WORDS = ("None", "null")
TEXT_TYPES = ("str", "bytes", "utf8")
"""The types for which every word is a value, even one of NONE_WORDS."""
_EXAMPLES = {
    "date": "2026-03-01",
    "datetime": "2026-03-01T14:30",
    "time": "14:30",
    "duration": "PT1H30M",
    "bool": "true",
}


def parse_scalar(kind: Type, data: bytes | None) -> Any:
    """Return the value of the type `kind` that `data` spells. Raise ValueError, whose text follows a field's name."""
    if data is None:
        if not kind.is_optional:
            raise ValueError(f"cannot be None, because it is {kind}")
        return None
    if kind.name in ("bytes", "utf8"):
        return data
    try:
        value = _parsed(kind.name, data.decode())
        if kind.members and value not in kind.members:
            raise ValueError
    except ValueError:
        example = f", such as {_EXAMPLES[kind.name]}" if kind.name in _EXAMPLES else ""
        raise ValueError(f"must be {kind}{example}, and not {data.decode(errors='replace')[:60]!r}") from None
    return value


def _parsed(name: str, text: str) -> Any:
    if name == "str":
        return text
    text = text.strip()
    if name == "datetime":  # Unlike stored JSON, a user may leave out the seconds or the whole time.
        return datetime.fromisoformat(text)
    if name == "time":
        return time.fromisoformat(text).isoformat()
    return convert(name, json.dumps(text).encode())


def scalar_json(kind: Type, value: Any) -> bytes:
    """Return the JSON of a result of `parse_scalar`. Raise ValueError if the type cannot store it."""
    if isinstance(value, bytes):
        try:
            value = value.decode() if kind.name == "utf8" else base64.b64encode(value).decode()
        except UnicodeDecodeError:
            raise ValueError("must be UTF-8") from None
    elif isinstance(value, date):
        value = value.isoformat()
    elif isinstance(value, timedelta):
        value = duration_text(value)
    elif isinstance(value, float) and not math.isfinite(value):
        value = repr(value)
    return json.dumps(value, ensure_ascii=False, default=str).encode()
