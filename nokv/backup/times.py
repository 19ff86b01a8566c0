"""The spellings of a point in time that `--at` accepts."""

from __future__ import annotations

import re
import time
from datetime import datetime
from decimal import Decimal
from email.utils import parsedate_to_datetime

from nokv.errors import UsageError
from nokv.timestamps import compose

__all__ = ["format_time", "parse_seconds", "parse_timestamp"]

_UNITS_S = {"s": 1, "m": 60, "h": 3600, "d": 86400, "w": 604800}
_AGO = re.compile(r"-?([0-9]{1,9}) ?(s|secs?|seconds?|m|mins?|minutes?|h|hours?|d|days?|w|weeks?)( ago)?")
_NUMBER = re.compile(r"@?([0-9]{1,20}(\.[0-9]+)?)")
_COMPACT_DATE = re.compile(r"20[0-9]{6}([0-9]{6})?")


def parse_timestamp(text: str) -> int:
    """Return the cluster timestamp of a date, a Unix time or an age such as "5m ago". A timestamp is returned as it is.
    The magnitude of a number determines its unit. A date without a zone is local."""
    text = text.strip()
    try:
        if match := _AGO.fullmatch(text):
            ms = int((time.time() - int(match[1]) * _UNITS_S[match[2][0]]) * 1000)
        elif _COMPACT_DATE.fullmatch(text):
            ms = _ms(datetime.strptime(text.ljust(14, "0"), "%Y%m%d%H%M%S"))
        elif match := _NUMBER.fullmatch(text):
            number = Decimal(match[1])
            if 10**17 <= number < 12 * 10**17:
                return int(number)
            scale = 3 if number < 10**11 else 0 if number < 10**14 else -3 if number < 10**17 else -6
            ms = int(number.scaleb(scale))
        elif text[:4].isdigit():
            ms = _ms(datetime.fromisoformat(re.sub(r" ?UTC$", "Z", text)))
        else:
            ms = _ms(parsedate_to_datetime(text))
    except (ValueError, OverflowError, OSError):
        ms = 0
    if not 0 < ms < 1 << 45:
        hint = "a timestamp of nokv backup mark, Unix seconds, 2026-03-01T14:30, or '5m ago'"
        raise UsageError(f"{text!r} is not a time", hint=hint)
    return compose(ms + 1) - 1


def parse_seconds(text: str) -> int:
    """Return the seconds of a period such as "7d"."""
    match = _AGO.fullmatch(text.strip())
    if not match or match[3] or text.strip().startswith("-") or not 0 < int(match[1]) < 10**6:
        raise UsageError(f"{text!r} is not a period", hint="write 90m, 36h, 7d or 4w")
    return int(match[1]) * _UNITS_S[match[2][0]]


def format_time(ms: int) -> str:
    """Return a Unix time in milliseconds as local time, in a form that `--at` accepts."""
    moment = datetime.fromtimestamp(ms // 1000).replace(microsecond=ms % 1000 * 1000)
    return moment.astimezone().isoformat(timespec="milliseconds")


def _ms(moment: datetime) -> int:
    return round(moment.timestamp() * 1000)
