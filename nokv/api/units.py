"""Sizes and times in the forms in which programs write them: "1GB" for bytes, and a `timedelta` for seconds. Pure."""

from typing import Any

from nokv.api.types import timedelta
from nokv.errors import UsageError

__all__ = ["byte_count", "seconds"]

_FACTORS = {"": 1, "b": 1}
for _power, _letter in enumerate("kmgt", 1):
    _FACTORS |= {f"{_letter}b": 1000**_power, f"{_letter}ib": 1024**_power}


def byte_count(size: Any, name: str) -> Any:
    """Return the bytes of a text such as "1.5 GB" or "64MiB". The caller checks anything else, which is returned."""
    if not isinstance(size, str):
        return size
    number = size.strip().lower().rstrip("bikmgt")
    factor = _FACTORS.get(size.strip().lower().removeprefix(number))
    if factor is None or not number.rstrip().replace(".", "", 1).isdecimal() or len(number) > 20:
        raise UsageError(
            f"{name}={size!r} is not a size", hint='give a number of bytes, or text such as "1GB" or "64MiB"'
        )
    return round(float(number) * factor)


def seconds(time: Any, name: str) -> float:
    """Return a number of seconds or a `timedelta` as seconds. Raise UsageError for anything else."""
    if isinstance(time, timedelta):
        return time.total_seconds()
    if not hasattr(time, "__float__") or isinstance(time, str):
        raise UsageError(f"{name}={time!r} is not a time", hint="give a number of seconds, or a timedelta")
    return float(time)
