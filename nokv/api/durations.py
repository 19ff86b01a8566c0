"""The one syntax of durations in options and settings, such as `500ms`, `1h30m` or `4 weeks`. This module is pure."""

import re

from nokv.errors import UsageError

MILLISECOND_NS = 1_000_000
SECOND_NS = 1000 * MILLISECOND_NS
_UNITS_NS = {
    name: length_ns
    for names, length_ns in {
        "ns": 1,
        "us µs": 1000,
        "ms": MILLISECOND_NS,
        "s sec secs second seconds": SECOND_NS,
        "m min mins minute minutes": 60 * SECOND_NS,
        "h hour hours": 3600 * SECOND_NS,
        "d day days": 86400 * SECOND_NS,
        "w week weeks": 7 * 86400 * SECOND_NS,
    }.items()
    for name in names.split()
}
_NUMBER = r"[0-9]{1,20}(?:\.[0-9]{1,20})?"
_TERM = rf"({_NUMBER}) ?([a-zµ]+) ?"


def duration_ns(text: str, *, bare_unit_ns: int | None) -> int | None:
    """Return the length of a duration in nanoseconds, or None if `text` is not one.

    A duration is a sequence of decimal numbers, each with a unit. A number alone counts in `bare_unit_ns`. If that is
    None, it is not a duration."""
    text = text.strip()
    if re.fullmatch(_NUMBER, text):
        return None if bare_unit_ns is None else _times(text, bare_unit_ns)
    terms = re.findall(_TERM, text)
    if not re.fullmatch(f"(?:{_TERM})+", text) or any(unit not in _UNITS_NS for _, unit in terms):
        return None
    return sum(_times(number, _UNITS_NS[unit]) for number, unit in terms)


def parse_duration_ms(text: str, option: str, *, bare_unit_ns: int | None = SECOND_NS) -> int:
    """Return the milliseconds of a positive duration, or raise a UsageError that names `option`."""
    length_ms = round((duration_ns(text, bare_unit_ns=bare_unit_ns) or 0) / MILLISECOND_NS)
    if length_ms < 1:
        hint = "for example 500ms, 90s, 1h30m, 7d or 4w"
        raise UsageError(f"{option} {text[:40]!r} is not a positive duration", hint=hint)
    return length_ms


def _times(number: str, unit_ns: int) -> int:
    """Multiply a decimal number by a unit, without the rounding of a float."""
    whole, _, decimals = number.partition(".")
    return int(whole + decimals) * unit_ns // int("1" + "0" * len(decimals))
