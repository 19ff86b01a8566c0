"""Parses and formats the points in time that `--at` accepts, and the periods of `--keep`."""

import math
import re
import time
from datetime import datetime
from decimal import Decimal

from nokv.api.durations import MILLISECOND_NS, duration_ns, parse_duration_ms
from nokv.cluster.timestamps import compose
from nokv.errors import UsageError

_NUMBER = re.compile(r"@?([0-9]{1,20}(\.[0-9]+)?)")  # a leading @ is allowed, as by `date -d`
_COMPACT_DATE = re.compile(r"20[0-9]{6}([0-9]{6})?")  # YYYYMMDD or YYYYMMDDhhmmss
_UTC = re.compile(r" ?(UTC|GMT)$")  # the only names of zones that are unambiguous
# `fromisoformat` skips some words before a zone, and takes any character for the one between date and time.
_ISO_SHAPE = re.compile(r"[0-9]{4}-?[0-9W]{2,3}-?[0-9]{0,2}([Tt _][0-9:.,]+ ?(Z|[+-][0-9:]+)?)?")
_MS_MAX = 1 << 45  # after the year 3000
_PERIOD_S_MAX = 10**12


def parse_timestamp(text: str) -> int:
    """Return the cluster timestamp of a date, a Unix time or an age such as "5m ago".

    The magnitude of a number determines its unit, and a timestamp is returned as it is. A date without a zone is local.
    """
    text = text.strip()
    try:
        if (age_ns := duration_ns(text.removeprefix("-").removesuffix(" ago"), bare_unit_ns=None)) is not None:
            ms = int(time.time() * 1000) - age_ns // MILLISECOND_NS
        elif _COMPACT_DATE.fullmatch(text):
            ms = _ms(datetime.strptime(text.ljust(14, "0"), "%Y%m%d%H%M%S"))
        elif match := _NUMBER.fullmatch(text):
            number = Decimal(match[1])
            if 10**17 <= number < 12 * 10**17:  # A timestamp. As nanoseconds, it would be before 2009.
                return int(number)
            ms = _unix_ms(number)
        elif _ISO_SHAPE.fullmatch(iso := _UTC.sub("Z", text)):
            ms = _ms(datetime.fromisoformat(iso))
        else:  # Unlike the parser of `email`, this refuses every word that it does not understand.
            ms = _ms(datetime.strptime(_UTC.sub(" Z", text), "%a, %d %b %Y %H:%M:%S %z"))
    except ValueError, OverflowError, OSError:
        ms = 0  # refused below
    if not 0 < ms < _MS_MAX:
        hint = "a timestamp of nokv backup mark, Unix seconds, 2026-03-01T14:30, 2026-03-01T14:30+01:00, or '5m ago'"
        raise UsageError(f"{text!r} is not a time", hint=hint)
    return compose(ms + 1) - 1  # the last timestamp of that millisecond


def parse_seconds(text: str) -> int:
    """Return the whole seconds of a period such as "7d", rounded up. A number needs its unit, as 7 may mean days."""
    seconds = math.ceil(parse_duration_ms(text, "the period", bare_unit_ns=None) / 1000)
    if seconds > _PERIOD_S_MAX:
        raise UsageError(f"the period {text[:40]!r} is too long", hint="write 90m, 36h, 7d or 4w")
    return seconds


def format_time(ms: int) -> str:
    """Return a Unix time in milliseconds as local time, in a form that `--at` accepts."""
    date = datetime.fromtimestamp(ms // 1000).replace(microsecond=ms % 1000 * 1000)
    return date.astimezone().isoformat(timespec="milliseconds")


def _unix_ms(number: Decimal) -> int:
    """Convert a Unix time to milliseconds. From 1974 on, the four units have magnitudes that do not overlap."""
    for limit, exponent in ((10**11, 3), (10**14, 0), (10**17, -3)):  # seconds, milliseconds, microseconds
        if number < limit:
            return int(number.scaleb(exponent))
    return int(number.scaleb(-6))  # nanoseconds


def _ms(date: datetime) -> int:
    return round(date.timestamp() * 1000)
