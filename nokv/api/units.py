"""Sizes and times in the forms in which programs write them: "1GB" for bytes, and a `timedelta` for seconds. Pure."""

from typing import Any

from nokv.api.numeric import python_scalar
from nokv.api.types import timedelta
from nokv.errors import UsageError

NUMBER_CHARS_MAX = 20
"""This is enough for any size of 64 bits, and keeps the float finite."""

_FACTORS = {"": 1, "b": 1}
for _power, _letter in enumerate("kmgt", 1):
    _FACTORS |= {f"{_letter}b": 1000**_power, f"{_letter}ib": 1024**_power}


def byte_count(size: Any, name: str) -> Any:
    """Return the number of bytes that a text such as "1.5 GB" stands for. Any other object is returned unchecked."""
    if not isinstance(size, str):
        return size
    text = size.strip().lower()
    number = text.rstrip("bikmgt")  # the letters of the units
    factor = _FACTORS.get(text.removeprefix(number))
    is_decimal = number.rstrip().replace(".", "", 1).isdecimal()
    if factor is None or not is_decimal or len(number) > NUMBER_CHARS_MAX:
        hint = 'give a number of bytes, or text such as "1GB" or "64MiB"'
        raise UsageError(f"{name}={size!r} is not a size", hint=hint)
    return round(float(number) * factor)


def seconds(time: Any, name: str) -> float:
    """Return a number of seconds or a `timedelta` as seconds. Raise UsageError for anything else."""
    time = python_scalar(time)
    if isinstance(time, timedelta):
        return time.total_seconds()
    is_numpy_time = getattr(getattr(time, "dtype", None), "kind", "") in ("m", "M")  # its float has any unit
    if not hasattr(time, "__float__") or isinstance(time, str) or is_numpy_time:
        raise UsageError(f"{name}={time!r} is not a time", hint="give a number of seconds, or a timedelta")
    return float(time)
