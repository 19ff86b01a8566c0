"""Parses a history. Each line of JSON is one operation, with its call and return times, arguments and results."""

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from math import isfinite
from typing import Any, NoReturn, TypeGuard

from nokv.errors import UsageError

LINE_SHOWN_MAX = 200
AROUND_MAX = 8
"""A finding shows at most this many overlapping operations, and half as many that ended before."""


@dataclass(slots=True)
class Record:
    """One operation. `line` is its line number, `text` that line, and `fields` the parsed JSON object."""

    line: int
    call: float
    ret: float | None
    """The time at which the operation returned, or None if it was never acknowledged."""
    process: Any
    fields: dict[str, Any]
    failed: bool = False
    """True if the operation certainly did not happen."""
    text: str = ""


@dataclass(slots=True)
class Finding:
    """A violation. `line` is the line of the operation, `what` describes it, and `near` holds related lines."""

    line: int
    what: str
    near: list[tuple[int, str]] = field(default_factory=list)


def read_records(lines: Iterable[str]) -> list[Record]:
    """Parse the lines that are not blank. Raise UsageError, naming the line, if one is malformed."""
    return [_record(number, text.strip()) for number, text in enumerate(lines, 1) if text.strip()]


def _record(number: int, text: str) -> Record:
    try:
        fields = json.loads(text)
    except ValueError as error:
        raise UsageError(f"line {number} is not JSON: {error}") from None
    if not isinstance(fields, dict):
        raise UsageError(f"line {number} is not a JSON object")
    call, ret = fields.get("call"), fields.get("return")
    if not is_number(call):
        raise UsageError(f'line {number} needs "call", a number: when the operation began')
    if ret is not None and (not is_number(ret) or ret < call):
        raise UsageError(f'line {number}: "return" must be a number not below "call", or null for an unknown outcome')
    return Record(number, call, ret, fields.get("process"), fields, failed=bool(fields.get("failed")), text=text)


def is_number(value: Any) -> TypeGuard[float]:
    """Return True for a finite JSON number. Python's booleans are integers, but do not count."""
    return isinstance(value, (int, float)) and not isinstance(value, bool) and isfinite(value)


def malformed(record: Record, what: str) -> NoReturn:
    raise UsageError(f"line {record.line}: {what}")


def needed(record: Record, name: str) -> Any:
    """Return a field of the record. Raise UsageError if it is missing."""
    if name not in record.fields:
        malformed(record, f'"{name}" is missing')
    return record.fields[name]


def said(record: Record) -> tuple[int, str]:
    """Return the record's line number and its text, shortened for display."""
    text = record.text
    return record.line, text if len(text) <= LINE_SHOWN_MAX else text[: LINE_SHOWN_MAX - 1] + "…"


def around(records: Sequence[Record], middle: Record) -> list[tuple[int, str]]:
    """Return the lines of operations that overlap `middle` or ended just before it, in the order of their calls."""
    end = middle.ret if middle.ret is not None else float("inf")
    together = [other for other in records if other.call <= end and (other.ret is None or other.ret >= middle.call)]
    before = [other for other in records if other.ret is not None and other.ret < middle.call]
    before.sort(key=lambda other: other.ret or 0.0)
    just_before = before[-AROUND_MAX // 2 :]
    # `middle` may be among `together` already, and is shown only once.
    near = {id(other): other for other in (*just_before, *together[:AROUND_MAX], middle)}
    return [said(other) for other in sorted(near.values(), key=lambda other: (other.call, other.line))]
