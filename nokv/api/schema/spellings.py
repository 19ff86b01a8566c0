"""Converts the JSON of one scalar by its declared type, wherever the compiled reader leaves that to Python. Pure.

It takes only the spellings that msgspec and pydantic both read, so a value that has been accepted can be decoded again.
"""

import base64
import json
import re
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from typing import Any

from nokv._ext.typed.kinds import Kind
from nokv.api.schema.model import Type

_INTEGER = r"-?(?:0|[1-9][0-9]*)"
_NUMBER = _INTEGER + r"(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?"
_NOT_FINITE = ("nan", "inf", "-inf", "NaN", "Infinity", "-Infinity")
_DATE = r"[0-9]{4}-[0-9]{2}-[0-9]{2}"
_TIME_OF_DAY = r"(?:[01][0-9]|2[0-3]):[0-9]{2}:[0-9]{2}(?:\.[0-9]{1,6})?(?:Z|[-+][0-9]{2}:[0-5][0-9])?"
"""Python takes the hour 24 for the next midnight, and the JSON libraries do not."""
_DURATION = (
    r"(-?)P(?=.)(?:([0-9]{1,7})Y)?(?:([0-9]{1,9})D)?"
    r"(?:T(?=.)(?:([0-9]{1,9})H)?(?:([0-9]{1,9})M)?(?:([0-9]{1,14})(?:\.([0-9]{1,6})0*)?S)?)?"
)
"""Only pydantic reads years, but it also writes them, for 365 days each."""
_UUID = r"[0-9a-fA-F]{8}(-?)(?:[0-9a-fA-F]{4}\1){3}[0-9a-fA-F]{12}"
_BOOLEANS = {"true": True, "false": False, "1": True, "0": False}
EXACT_FLOAT_MAX = 1 << 53


def compile_type(kind: Type) -> Kind:
    return Kind(kind, convert)


def convert(name: str, data: bytes) -> Any:
    """Return the object that this JSON stands for in a field of the type `name`. Raise ValueError if there is none."""
    text = data.decode()
    if name == "any":
        return json.loads(text)
    if text.startswith('"'):
        text = json.loads(text)
    elif name == "duration":
        return _duration_of(seconds=float(_matching(_NUMBER, text)))
    elif name not in ("int", "float", "bool", "decimal"):
        raise ValueError("expected a string")
    else:
        _matching(f"{_NUMBER}|true|false", text)  # Only a string may hold "nan" or "True".
    return _CONVERTERS[name](text)


def _matching(pattern: str, text: str) -> str:
    if re.fullmatch(pattern, text) is None:
        raise ValueError("it has another form")
    return text


def _integer(text: str) -> int:
    number = int(_matching(_INTEGER + r"(?:\.0+)?", text).partition(".")[0])
    if "." in text and abs(number) > EXACT_FLOAT_MAX:
        raise ValueError("a reader would round it")
    return number


def _float(text: str) -> float:
    if text in _NOT_FINITE:
        return float(text)
    number = float(_matching(_NUMBER, text))
    if abs(number) == float("inf"):
        raise ValueError("it is too large")
    return number


def _boolean(text: str) -> bool:
    return _BOOLEANS[_matching("true|false|1|0", text.lower() if text in ("True", "False", "TRUE", "FALSE") else text)]


def _datetime(text: str) -> datetime:
    return datetime.fromisoformat(_matching(f"{_DATE}[T ]{_TIME_OF_DAY}", text))


def _time_of_day(text: str) -> str:
    """Return a text, because the time of Arrow would silently lose an offset."""
    return time.fromisoformat(_matching(_TIME_OF_DAY, text)).isoformat()


def _duration(text: str) -> timedelta:
    found = re.fullmatch(_DURATION, text)
    if found is None:
        raise ValueError("it has another form")
    sign, *numbers, fraction = found.groups("0")
    years, days, hours, minutes, seconds, microseconds = (int(sign + n) for n in (*numbers, fraction.ljust(6, "0")))
    return _duration_of(
        days=365 * years + days, hours=hours, minutes=minutes, seconds=seconds, microseconds=microseconds
    )


def _duration_of(**parts: float) -> timedelta:
    try:
        return timedelta(**parts)
    except OverflowError:
        raise ValueError("it is too long") from None


def duration_text(duration: timedelta) -> str:
    """Return a duration in ISO 8601, as msgspec writes it."""
    size = abs(duration)
    seconds = f"{size.seconds}.{size.microseconds:06}".rstrip("0").removesuffix(".")
    days = f"{size.days}D" if size.days or not size else ""
    return "-" * (duration.days < 0) + f"P{days}" + ("" if seconds == "0" else f"T{seconds}S")


def _uuid(text: str) -> Any:
    from uuid import UUID

    return UUID(_matching(_UUID, text))


def _decimal(text: str) -> Any:
    from decimal import Decimal, InvalidOperation

    try:
        return Decimal(text if text in _NOT_FINITE else _matching(_NUMBER, text))
    except InvalidOperation:
        raise ValueError("its exponent is too large") from None


_CONVERTERS: dict[str, Callable[[str], Any]] = {
    "str": str,
    "int": _integer,
    "float": _float,
    "bool": _boolean,
    "bytes": lambda text: base64.b64decode(text, validate=True),
    "utf8": str.encode,
    "date": lambda text: date.fromisoformat(_matching(_DATE, text)),
    "datetime": _datetime,
    "time": _time_of_day,
    "duration": _duration,
    "uuid": _uuid,
    "decimal": _decimal,
}
